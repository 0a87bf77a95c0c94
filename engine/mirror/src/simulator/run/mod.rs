//! One run: clients, an operator and faults at random, and then a calm in which the standby has to catch up.

mod scenes;

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};

use blkrepl_cluster::mirrors::{
    Adjustment, Change, Dials, FarSite, Mirror, MirrorSettings, Pairing, Role, Start,
};
use blkrepl_core::types::VolumeId;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

use super::link::{End, Wire};
use super::node::{Node, nodes_of};
use super::volume::Volume;
use super::world::{Cluster, FIRST_BLOCKS, World, index_of};
use crate::{Knock, Release, TroubleKind, accept, attend, dial, hash_of};

const STORMY_STEPS: usize = 6000;
/// The calm has rounds of so many steps, before each of which the operator mends the roles.
const CALM_ROUND_STEPS: usize = 1500;
const CALM_ROUNDS_MAX: usize = 8;
/// The most volumes of the mirror.
const VOLUMES_MAX: usize = 3;
const STANDBY: Role = Role::Standby { has_handed: false };

struct Task {
    site: usize,
    is_session: bool,
    /// The task is not run before this step, like a node that is frozen or cut off.
    frozen_until: usize,
    future: Pin<Box<dyn Future<Output = ()>>>,
}

struct Run {
    world: Rc<RefCell<World>>,
    tasks: Vec<Task>,
    wire: Rc<RefCell<Wire>>,
    step: usize,
    /// Replicas are promoted by force, stores are lost, and sites are set back to an image.
    damages: bool,
    /// The operator changes the volumes of the mirror, and restores them in place.
    rearranges: bool,
}

fn cluster(volumes: usize, role: Role, far: FarSite) -> Cluster {
    let settings = MirrorSettings::every(3);
    let record = Mirror::new(1, (0..volumes as u128).map(VolumeId).collect(), settings, far, role);
    let mut volume = Volume::default();
    volume.fail_over(1);
    volume.grow(FIRST_BLOCKS);
    let log = vec![Some(Mirror { is_blank: role == STANDBY, ..record })];
    Cluster { log, volumes: vec![volume; volumes], ..Cluster::default() }
}

/// If the standby has stopped the passes, the operator chooses the source's data [P26].
fn give_up(world: &mut World, site: usize) {
    let cluster = &world.sites[site];
    let has_stopped = cluster.report.trouble.as_ref().is_some_and(|why| why.kind == TroubleKind::Diverged);
    if let Some(recovery) = cluster.record().and_then(|record| record.recovery)
        && has_stopped
    {
        world.require(world.was_damaged(), "the standby stops the passes without a cause");
        let _may_be_refused = world.commit(site, Change::GiveUp(recovery.point));
    }
}

/// Two sites that have not met yet.
fn start(seed: u64) -> Run {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let volumes = 1 + rng.next_u32() as usize % 2;
    let failing = rng.next_u64() % 6;
    let damages = rng.next_u32() % 2 == 0;
    let invited = Some(Pairing::Invited { hash: hash_of(9), expires: u64::MAX });
    let sites = [
        cluster(volumes, Role::Source, FarSite { nodes: Vec::new(), dials: Dials::Never, pairing: invited }),
        cluster(
            volumes,
            STANDBY,
            FarSite {
                nodes: nodes_of(0),
                dials: Dials::Nodes,
                pairing: Some(Pairing::Joining { secret: 9 }),
            },
        ),
    ];
    let world = Rc::new(RefCell::new(World::new(rng, sites)));
    world.borrow_mut().failing = failing;
    world.borrow_mut().is_level_held = seed.is_multiple_of(5);
    Run {
        world,
        tasks: Vec::new(),
        wire: Rc::default(),
        step: 0,
        damages,
        rearranges: seed.is_multiple_of(2),
    }
}

/// Runs a seed, and returns the world as it was at the end, or at the first violation.
pub(super) fn run(seed: u64) -> World {
    let mut run = start(seed);
    while run.step < STORMY_STEPS && run.is_clean() {
        run.disturb();
        run.advance();
    }
    run.calm();
    let Run { world, tasks, .. } = run;
    drop(tasks);
    Rc::into_inner(world).unwrap().into_inner()
}

impl Run {
    fn is_clean(&self) -> bool {
        self.world.borrow().violation.is_none()
    }

    fn below(&self, limit: usize) -> usize {
        self.world.borrow_mut().below(limit)
    }

    fn spawn(&mut self, site: usize, is_session: bool, future: impl Future<Output = ()> + 'static) {
        self.tasks.push(Task { site, is_session, frozen_until: 0, future: Box::pin(future) });
    }

    fn connect(&mut self) {
        let dialling = self.below(2);
        self.wire = Rc::default();
        for site in 0..2 {
            let node = Node::new(&self.world, site);
            let mut end = End { wire: Rc::clone(&self.wire), site };
            let key = nodes_of(1 - site)[0].key;
            let world = Rc::clone(&self.world);
            self.spawn(site, true, async move {
                let trouble = if site == dialling {
                    dial(&node, &mut end, key, drop).await
                } else {
                    accept(&node, &mut end, key, &Knock { mirror: 1, release: Release::ours() }, drop).await
                };
                let mut world = world.borrow_mut();
                world.require(!trouble.text.contains("breaks the protocol"), &trouble.text);
                world.note(site, format_args!("ends a session: {trouble}"));
            });
        }
    }

    /// Starts what the nodes would start, and runs one task for one step.
    fn advance(&mut self) {
        self.step += 1;
        let step = self.step;
        let site = self.below(2);
        let runs = |tasks: &[Task], is_session, site| {
            tasks
                .iter()
                .any(|task| (task.is_session, task.site) == (is_session, site) && task.frozen_until <= step)
        };
        if !runs(&self.tasks, true, site) && self.below(10) == 0 {
            self.connect();
        }
        let is_steady = matches!(self.world.borrow().sites[site].role(), Some(Role::Source | STANDBY));
        if !is_steady && !runs(&self.tasks, false, site) && self.below(10) == 0 {
            let node = Node::new(&self.world, site);
            self.spawn(site, false, async move { drop(attend(&node).await) });
        }
        let passed = self.below(150);
        self.world.borrow_mut().now += passed as u64;
        let at = self.below(self.tasks.len().max(1));
        if let Some(task) = self.tasks.get_mut(at).filter(|task| task.frozen_until <= step)
            && task.future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
        {
            self.tasks.remove(at);
        }
        self.world.borrow_mut().check();
    }

    fn disturb(&mut self) {
        let site = self.below(2);
        let task = self.below(self.tasks.len().max(1));
        match self.below(6000) {
            0..500 => self.use_volumes(site),
            500..560 => self.operate(site),
            560..568 => self.wire.borrow_mut().cut(self.below(4)),
            568..572 if task < self.tasks.len() => drop(self.tasks.remove(task)),
            572..584 if task < self.tasks.len() => {
                self.tasks[task].frozen_until = self.step + self.below(500)
            }
            584..600 => self.strike(site, self.below(if self.damages { 16 } else { 9 })),
            600..612 if self.damages => self.set_back(site),
            612..640 => give_up(&mut self.world.borrow_mut(), site),
            640..644 => self.rot(site),
            644..656 if self.rearranges => self.change_volumes(site),
            656..672 if self.rearranges => self.restore(site),
            672..800 => self.world.borrow_mut().sites[site].set_unfinished(Vec::new()),
            800..950 if self.damages && !self.rearranges && self.is_loose(site) => self.strike(site, 9),
            _ => {}
        }
    }

    /// A client comes, writes, or leaves.
    fn use_volumes(&self, site: usize) {
        let world = &mut *self.world.borrow_mut();
        let choice = world.below(20);
        let volume = index_of(world.any_volume(site));
        let block = world.below(100);
        let value = world.below(1000);
        let cluster = &mut world.sites[site];
        match choice {
            _ if !cluster.is_used => cluster.is_used = cluster.role() == Some(Role::Source),
            0..2 => {
                cluster.volumes.iter_mut().for_each(Volume::flush);
                cluster.is_used = false;
            }
            _ => {
                let volume = &mut cluster.volumes[volume];
                volume.write(block % volume.live.len(), value.saturating_sub(150) as u32);
            }
        }
    }

    fn operate(&self, site: usize) {
        let world = &mut *self.world.borrow_mut();
        let pause =
            |is_paused| Change::Adjust(Adjustment { is_paused: Some(is_paused), ..Adjustment::default() });
        let change = match world.below(40) {
            0..5 => Change::Leave,
            5..7 => Change::Stay,
            7..9 if world.sites[site].recovery().is_some()
                || world.sites[site].role() == Some(Role::Superseded) =>
            {
                Change::Promote
            }
            9..25 => Change::Yield,
            25 => pause(true),
            26..34 => pause(false),
            34..37 => Change::Compare { repairs: world.chance(500), time: 0 },
            37 => Change::StopComparing,
            _ => {
                let volume = index_of(world.any_volume(site));
                let volume = &mut world.sites[site].volumes[volume];
                return volume.grow(8.min(volume.live.len() + 1));
            }
        };
        let _may_be_refused = world.commit(site, change);
    }

    /// Adds, drops or replaces a volume, reorders them, or takes a change back.
    fn change_volumes(&self, site: usize) {
        let world = &mut *self.world.borrow_mut();
        let is_free = |record: &&Mirror| record.role == Role::Source && record.roster.unfinished.is_empty();
        let Some(record) = world.sites[site].record().filter(is_free).cloned() else { return };
        let at = world.below(record.volumes.len());
        let mut volumes = record.volumes;
        match world.below(8) {
            0..2 if volumes.len() < VOLUMES_MAX => volumes.insert(at, world.new_volume(site)),
            0..4 if volumes.len() > 1 => _ = volumes.remove(at),
            4 => volumes.rotate_left(1),
            5..7 if !record.roster.former.is_empty() => {
                volumes = record.roster.former.iter().take(volumes.len()).map(|(_, id)| *id).collect();
            }
            _ => volumes[at] = world.new_volume(site),
        }
        let _may_be_refused = world.commit(site, Change::SetVolumes { volumes, service: None });
    }

    /// A command begins to overwrite a volume of the source.
    fn restore(&self, site: usize) {
        let world = &mut *self.world.borrow_mut();
        let id = world.any_volume(site);
        let value = world.below(1000);
        let cluster = &mut world.sites[site];
        if cluster.role() == Some(Role::Source) {
            cluster.set_unfinished(vec![id]);
            cluster.volumes[index_of(id)].write(0, value as u32);
            cluster.volumes[index_of(id)].flush();
            world.note(site, format_args!("restores {id:?}"));
            world.cover("volume restored");
        }
    }

    /// True if the far site may have blocks that were written here after the point of its position [P22].
    fn is_loose(&self, site: usize) -> bool {
        let world = self.world.borrow();
        let Some(Mirror { position: Some(at), common, .. }) = world.sites[1 - site].record() else {
            return false;
        };
        common.is_none_or(|common| at.start != Start::Base(common.far))
    }

    /// A fault within a site. From the kind 9 on, it may destroy data.
    fn strike(&mut self, site: usize, kind: usize) {
        let world = &mut *self.world.borrow_mut();
        let at = index_of(world.any_volume(site));
        let lineage = world.rng.next_u32().into();
        let mut keeps = world.rng.next_u64();
        let cluster = &mut world.sites[site];
        let applied = cluster.log.len();
        let volume = &mut cluster.volumes[at];
        let (what, damages) = match kind {
            0..3 => ("a failover", {
                volume.fail_over(applied);
                false
            }),
            3..5 => ("a full store", {
                volume.drop_transient();
                false
            }),
            5..9 => {
                self.tasks.retain(|task| task.site != site);
                for volume in &mut cluster.volumes {
                    volume.fail_over(applied);
                    volume.lose_cache(|| {
                        keeps = keeps.rotate_left(1);
                        keeps & 1 == 1
                    });
                    volume.changed.insert(0); // an intent region [P9]
                }
                ("a power loss", false)
            }
            15 => ("a lost store", {
                volume.points.clear();
                true
            }),
            _ => match cluster.stale.remove(&at) {
                None => ("a replica is out of sync", {
                    cluster.stale.insert(at, volume.clone());
                    false
                }),
                Some(mut stale) => {
                    stale.lineage = lineage;
                    stale.reign = volume.reign;
                    stale.grow(volume.live.len());
                    stale.fail_over(applied);
                    *volume = stale;
                    ("a replica is promoted by force", true)
                }
            },
        };
        cluster.is_damaged |= damages;
        cluster.was_damaged |= damages;
        world.note(site, format_args!("volume {at}: {what}"));
    }

    /// A standby finds that it has no good copy of a block.
    fn rot(&self, site: usize) {
        let world = &mut *self.world.borrow_mut();
        let volume = index_of(world.any_volume(site));
        let block = world.below(FIRST_BLOCKS);
        if world.sites[site].role() == Some(STANDBY) {
            world.sites[site].volumes[volume].bad.insert(block);
            world.note(site, format_args!("volume {volume}: block {block} rots"));
            world.cover("rot");
        }
    }

    /// Makes an image of a site, or boots the site from the image, unless that is from before the sites met.
    fn set_back(&mut self, site: usize) {
        let world = &mut *self.world.borrow_mut();
        let cluster = &mut world.sites[site];
        let Some(now) = cluster.record().filter(|now| matches!(now.role, Role::Source | STANDBY)).cloned()
        else {
            return;
        };
        let fits = |(then, _): &(Mirror, _)| then.far == now.far;
        let Some((record, mut volumes)) = cluster.image.take().filter(fits) else {
            cluster.image = Some((now, cluster.volumes.clone()));
            return;
        };
        self.tasks.retain(|task| task.site != site);
        let is_other_era = record.era != now.era;
        cluster.log.push(Some(record));
        volumes.iter_mut().for_each(|volume| volume.fail_over(cluster.log.len()));
        let log = std::mem::take(&mut cluster.log);
        *cluster = Cluster { log, volumes, is_damaged: true, was_damaged: true, ..Cluster::default() };
        if is_other_era {
            world.forget_roles();
            world.cover("site set back to another era");
        }
        world.note(site, "is set back to an image");
        world.cover("site set back");
    }

    /// The operator gives the mirror one source again.
    fn mend_roles(&self) {
        let world = &mut *self.world.borrow_mut();
        for site in 0..2 {
            let resume = Change::Adjust(Adjustment { is_paused: Some(false), ..Adjustment::default() });
            world.commit(site, resume).unwrap();
            world.sites[site].is_used = false;
            give_up(world, site);
            let far = &world.sites[1 - site];
            let is_stuck = far.role() == Some(Role::Promoting) && far.recovery().is_none();
            let era_of = |site: &Cluster| site.record().map(|record| record.era);
            let is_behind = era_of(far) < era_of(&world.sites[site])
                && world.sites[site].role().is_some_and(Role::is_standby);
            let far_leads = !is_stuck
                && !is_behind
                && matches!(far.role(), Some(Role::Source | Role::Leaving { .. } | Role::Promoting));
            let change = match world.sites[site].role() {
                Some(Role::Superseded) if far_leads => Change::Yield,
                Some(Role::Superseded) => Change::Promote,
                Some(Role::Standby { .. }) if !far_leads && world.sites[site].recovery().is_some() => {
                    Change::Promote
                }
                _ => continue,
            };
            world.commit(site, change).unwrap();
        }
    }

    /// The standby, if it has the content of the source.
    fn caught_up(&self) -> Option<usize> {
        let sites = &self.world.borrow().sites;
        (0..2).find(|site| {
            let standby = &sites[*site];
            let source = &sites[1 - site];
            (standby.role(), source.role()) == (Some(STANDBY), Some(Role::Source))
                && standby.recovery() == Some(source.content())
                && standby.mirrored().all(|volume| volume.bad.is_empty())
                && standby.record().zip(source.record()).is_some_and(|(standby, source)| {
                    let keys = |record: &Mirror| record.keyed().into_iter().map(|(key, _)| key);
                    standby.roster.next.is_empty()
                        && source.roster.former.is_empty()
                        && keys(standby).eq(keys(source))
                })
        })
    }

    fn run_for(&mut self, steps: usize, is_done: impl Fn(&Self) -> bool) {
        let end = self.step + steps;
        while self.step < end && self.is_clean() && (!self.step.is_multiple_of(50) || !is_done(self)) {
            self.advance();
        }
    }

    fn calm(&mut self) {
        self.world.borrow_mut().failing = 0;
        self.world.borrow_mut().sites.iter_mut().for_each(|site| site.set_unfinished(Vec::new()));
        self.tasks.iter_mut().for_each(|task| task.frozen_until = 0);
        for _ in 0..CALM_ROUNDS_MAX {
            self.run_for(CALM_ROUND_STEPS, |run| run.caught_up().is_some());
            if let Some(standby) = self.caught_up()
                && self.is_clean()
            {
                self.world.borrow_mut().cover("caught up");
                self.decay(standby);
                return self.delete(standby);
            }
            self.mend_roles();
        }
        // Without a whole state at either site, only deleting the mirror opens the volumes.
        let world = &mut *self.world.borrow_mut();
        let is_lost = world
            .sites
            .iter()
            .all(|site| site.role().is_some_and(Role::is_standby) && site.recovery().is_none());
        // The operator of a standby without a whole state is told to begin again, if the source is of an earlier era.
        let must_rejoin = world.sites.iter().any(|site| {
            let trouble = site.report.trouble.as_ref();
            site.recovery().is_none() && trouble.is_some_and(|why| why.text.contains("join it again"))
        });
        world.require((is_lost || must_rejoin) && world.was_damaged(), "the standby does not catch up");
    }

    /// Blocks rot at both sites, with and without an error. The source heals itself, and one comparison the rest.
    fn decay(&mut self, standby: usize) {
        self.mend_roles();
        let world = Rc::clone(&self.world);
        let is_unchanged = |run: &Self| {
            let sites = &run.world.borrow().sites;
            let common = sites[standby].record().and_then(|record| record.common);
            let common =
                common.filter(|common| sites[standby].mirrored().all(|v| v.find(common.own).is_some()));
            let is_so = |volume: &Volume| volume.changes(common?.far, None).map(|changed| changed.is_empty());
            sites[1 - standby]
                .mirrored()
                .all(|volume| is_so(volume) == Some(true) && volume.marked.is_empty())
        };
        self.run_for(CALM_ROUND_STEPS, is_unchanged);
        if !is_unchanged(self) || self.caught_up() != Some(standby) {
            return;
        }
        let ids = world.borrow().sites.each_ref().map(|site| site.record().unwrap().volumes.clone());
        let place = self.below(ids[0].len());
        let first = self.below(FIRST_BLOCKS);
        let at = ids.map(|ids| index_of(ids[place]));
        let volume = at[1 - standby];
        let is_gone = |run: &Self, site: usize| {
            let volume = &run.world.borrow().sites[site].volumes[at[site]];
            volume.lost.is_empty() && volume.wrong.is_empty()
        };
        world.borrow_mut().sites[1 - standby].volumes[volume].lost.insert(first);
        self.run_for(CALM_ROUND_STEPS, |run| is_gone(run, 1 - standby));
        let is_healed = is_gone(self, 1 - standby);
        world.borrow_mut().require(is_healed, "the source is not healed");

        let site = self.below(2);
        let asked = Change::Compare { repairs: true, time: 0 };
        let runs = |run: &Self| {
            let sites = &run.world.borrow().sites;
            let [own, far] =
                sites.each_ref().map(|site| site.record().and_then(|record| record.comparison.as_ref()));
            own != far || own.is_some_and(|comparison| comparison.is_running())
        };
        self.run_for(CALM_ROUND_STEPS, |run| !runs(run));
        world.borrow_mut().sites[standby].volumes[at[standby]].wrong.insert((first + 1) % FIRST_BLOCKS);
        world.borrow_mut().commit(site, asked).unwrap();
        // A failover loses the marks of a repair.
        let is_marked = |run: &Self| !run.world.borrow().sites[1 - standby].volumes[volume].marked.is_empty();
        for _ in 0..CALM_ROUND_STEPS {
            if !is_marked(self) {
                self.advance();
            }
        }
        let applied = world.borrow().sites[1 - standby].log.len();
        world.borrow_mut().sites[1 - standby].volumes[volume].fail_over(applied);
        self.run_for(2 * CALM_ROUND_STEPS, |run| is_gone(run, standby) && !runs(run));
        let is_healed = is_gone(self, standby) && !runs(self);
        world.borrow_mut().require(is_healed, "a comparison leaves a wrong block at the standby");
        world.borrow_mut().cover("healed at both sites");
    }

    /// Deletes the mirror at the standby, perhaps in the middle of a pass.
    fn delete(&mut self, standby: usize) {
        (0..20).for_each(|_| self.use_volumes(1 - standby));
        let steps = self.below(200);
        self.run_for(steps, |_| false);
        self.world.borrow_mut().commit(standby, Change::Delete).unwrap();
        let is_gone = |run: &Self| run.world.borrow().sites[standby].record().is_none();
        self.run_for(CALM_ROUND_STEPS, is_gone);
        let is_gone = is_gone(self);
        self.world.borrow_mut().require(is_gone, "the mirror is not deleted");
    }
}
