//! The two sites, and the checks of what they commit.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_cluster::mirrors::{Change, Mirror, Role, Start, Step};
use blkrepl_core::types::VolumeId;
use blkrepl_snapshots::PointId;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::Rng as _;

use super::volume::{Volume, trimmed};
use crate::{Report, Result, TroubleKind};

/// The size of a new volume.
pub(super) const FIRST_BLOCKS: usize = 5;
/// Keeps the ids of the volumes that the two sites add apart.
const IDS_PER_SITE: usize = 1 << 16;

/// The place of a volume in [`Cluster::volumes`].
pub(super) fn index_of(id: VolumeId) -> usize {
    id.0 as usize % IDS_PER_SITE
}

/// The content of all volumes of a site.
pub(super) type Content = Vec<Vec<u32>>;

#[derive(Default)]
pub(super) struct Cluster {
    /// The record after each committed change; `None` once the mirror is deleted.
    pub(super) log: Vec<Option<Mirror>>,
    /// All volumes, also those that are not in the mirror.
    pub(super) volumes: Vec<Volume>,
    /// A replica of each volume that is out of date.
    pub(super) stale: BTreeMap<usize, Volume>,
    /// An image of the whole site, to which it may be set back.
    pub(super) image: Option<(Mirror, Vec<Volume>)>,
    /// A client is attached.
    pub(super) is_used: bool,
    pub(super) report: Report,
    /// Since the role last changed, a replica was promoted by force or a store was lost.
    pub(super) is_damaged: bool,
    /// The same at any time, or the site was set back.
    pub(super) was_damaged: bool,
}

pub(super) struct World {
    pub(super) rng: Xoshiro256PlusPlus,
    /// Milliseconds.
    pub(super) now: u64,
    pub(super) sites: [Cluster; 2],
    /// How many of a thousand calls fail.
    pub(super) failing: u64,
    /// The sites are below the feature level at which a position holds a voucher.
    pub(super) is_level_held: bool,
    /// The content at each cut, and its time in seconds.
    pub(super) cuts: BTreeMap<PointId, (Content, u64)>,
    /// For each cut, the points in the past of each volume.
    pub(super) pasts: BTreeMap<PointId, Vec<BTreeSet<PointId>>>,
    /// The points that were cut while a volume was unfinished.
    pub(super) half_restored: BTreeSet<PointId>,
    /// The content of the site that has last handed over, unless that was damaged.
    handed: Option<Content>,
    /// An operator has promoted a site by force, and no site has followed since.
    is_forced: bool,
    /// The sites have had a common point, and nothing has happened that may take it away.
    pub(super) has_common: bool,
    pub(super) violation: Option<String>,
    pub(super) trace: Vec<String>,
    pub(super) coverage: BTreeMap<&'static str, u64>,
}

impl Cluster {
    pub(super) fn record(&self) -> Option<&Mirror> {
        self.log.last()?.as_ref()
    }

    pub(super) fn role(&self) -> Option<Role> {
        self.record().map(|record| record.role)
    }

    pub(super) fn of(&self, ids: &[VolumeId]) -> impl Iterator<Item = &Volume> {
        ids.iter().map(|id| &self.volumes[index_of(*id)])
    }

    /// The volumes of the mirror; at a standby, those of the recovery point.
    pub(super) fn mirrored(&self) -> impl Iterator<Item = &Volume> {
        self.record().into_iter().flat_map(|record| self.of(&record.volumes))
    }

    pub(super) fn content_of(&self, ids: &[VolumeId]) -> Content {
        self.of(ids).map(|volume| trimmed(&volume.live)).collect()
    }

    pub(super) fn content(&self) -> Content {
        self.mirrored().map(|volume| trimmed(&volume.live)).collect()
    }

    /// Commits which volumes a command is overwriting, if the role admits a writer.
    pub(super) fn set_unfinished(&mut self, volumes: Vec<VolumeId>) {
        let changes = |record: &&Mirror| record.role.keeps_writers() && record.roster.unfinished != volumes;
        if let Some(mut record) = self.record().filter(changes).cloned() {
            record.note_unfinished(volumes);
            self.log.push(Some(record));
        }
    }

    /// The content of a snapshot that all volumes have.
    pub(super) fn snapshot(&self, id: PointId) -> Option<Content> {
        self.mirrored().map(|volume| Some(trimmed(volume.find(id)?.content.as_ref()?))).collect()
    }

    pub(super) fn recovery(&self) -> Option<Content> {
        self.snapshot(self.record()?.recovery?.point)
    }
}

impl World {
    pub(super) fn new(rng: Xoshiro256PlusPlus, sites: [Cluster; 2]) -> Self {
        let now = 1_000_000;
        let failing = 0;
        let is_forced = false;
        let has_common = false;
        Self {
            rng,
            now,
            sites,
            failing,
            is_level_held: false,
            cuts: Default::default(),
            pasts: Default::default(),
            half_restored: BTreeSet::new(),
            handed: Default::default(),
            is_forced,
            has_common,
            violation: Default::default(),
            trace: Default::default(),
            coverage: Default::default(),
        }
    }

    pub(super) fn was_damaged(&self) -> bool {
        self.sites.iter().any(|site| site.was_damaged)
    }

    /// A site has gone back to before a change of roles. Until the sites meet, it cannot know of that change.
    pub(super) fn forget_roles(&mut self) {
        self.is_forced = true;
        self.handed = None;
    }

    pub(super) fn below(&mut self, limit: usize) -> usize {
        (self.rng.next_u64() % limit as u64) as usize
    }

    /// One of the volumes that belong to the mirror at a site.
    pub(super) fn any_volume(&mut self, site: usize) -> VolumeId {
        let owned = Vec::from_iter(self.sites[site].record().unwrap().owned());
        owned[self.below(owned.len())]
    }

    /// Creates a volume with some content.
    pub(super) fn new_volume(&mut self, site: usize) -> VolumeId {
        let mut volume = Volume::default();
        volume.fail_over(self.sites[site].log.len());
        volume.grow(FIRST_BLOCKS);
        (0..3).for_each(|_| volume.write(self.below(FIRST_BLOCKS), self.below(1000) as u32));
        volume.flush();
        self.sites[site].volumes.push(volume);
        VolumeId((site * IDS_PER_SITE + self.sites[site].volumes.len() - 1) as u128)
    }

    pub(super) fn chance(&mut self, permille: u64) -> bool {
        self.rng.next_u64() % 1000 < permille
    }

    pub(super) fn note(&mut self, site: usize, what: impl std::fmt::Display) {
        self.trace.push(format!("{:9} {} {what}", self.now, ["A", "B"][site]));
    }

    pub(super) fn cover(&mut self, what: &'static str) {
        *self.coverage.entry(what).or_default() += 1;
    }

    pub(super) fn require(&mut self, holds: bool, what: &str) {
        if !holds {
            self.violation.get_or_insert_with(|| what.to_owned());
        }
    }

    /// Commits a change at a site, as the cluster would.
    pub(super) fn commit(&mut self, site: usize, change: Change) -> Result<()> {
        let refused = |why: &dyn std::fmt::Display| TroubleKind::Site.with(why);
        let before = self.sites[site].record().ok_or_else(|| refused(&"deleted"))?.clone();
        if change == Change::Close && self.sites[site].is_used {
            return Err(refused(&"in use"));
        }
        let after = before.changed("shop", change.clone()).map_err(|why| refused(&why))?;
        match &change {
            Change::Step { step: Step::Hear { .. }, .. } => {}
            Change::Begin { session, .. } => self.note(site, format_args!("begins session {session}")),
            change => self.note(site, format_args!("{change:?}")),
        }
        self.check_change(site, &before, &change);
        let cluster = &mut self.sites[site];
        cluster.is_damaged &= after.as_ref().is_some_and(|after| after.role == before.role);
        cluster.log.push(after);
        Ok(())
    }

    fn check_change(&mut self, site: usize, before: &Mirror, change: &Change) {
        let own = self.sites[site].content();
        let is_damaged = self.sites[site].is_damaged;
        match change {
            Change::Promote if before.role != Role::Promoting => {
                self.is_forced = true;
                self.handed = None;
                self.cover("forced promotion");
                if !before.roster.next.is_empty() {
                    self.cover("promotion during a change");
                }
            }
            Change::Follow { recovery, .. } => {
                self.require(
                    is_damaged || !before.roster.unfinished.is_empty() || self.cuts[&recovery.point].0 == own,
                    "what is given up is not kept",
                );
                self.cover("follow");
            }
            Change::RolledBack { .. } => {
                let promised = before.recovery.map(|recovery| self.cuts[&recovery.point].0.clone());
                let is_whole = promised.is_none_or(|content| content == own) || is_damaged;
                let was_lost = before.role == Role::Dissolving && self.sites[site].was_damaged;
                self.require(
                    is_whole || was_lost,
                    "the volumes are opened without the content of the recovery point",
                );
                if before.role == Role::Dissolving {
                    self.cover("deletion");
                }
            }
            Change::GiveUp(_) => self.cover("recovery point given up"),
            Change::Step { step, .. } => self.check_step(site, before, step),
            _ => {}
        }
    }

    fn check_step(&mut self, site: usize, before: &Mirror, step: &Step) {
        match step {
            Step::Arrive { recovery, common, .. } => {
                let (own, _) = &self.cuts[&recovery.point];
                let (far, time) = &self.cuts[&common.far];
                let is_equal = own == far;
                let is_as_young = recovery.time <= *time;
                self.require(is_equal, "the recovery point is a state that the source never had");
                self.require(is_as_young, "the recovery point is older than it says");
                self.require(
                    !self.half_restored.contains(&common.far),
                    "the recovery point is half restored",
                );
                before.joining().for_each(|_| self.cover("volume joins"));
                for id in before.leaving() {
                    let volume = &self.sites[site].volumes[index_of(id)];
                    let whole = before.recovery.and_then(|old| volume.find(old.point)?.content.as_ref());
                    let is_whole = whole.is_none_or(|whole| trimmed(whole) == trimmed(&volume.live));
                    self.require(
                        is_whole || self.sites[site].is_damaged,
                        "a volume leaves the mirror with half a pass",
                    );
                    self.cover("volume leaves");
                }
                self.has_common = true;
                self.cover("exact pass");
            }
            Step::Advance(position) => {
                let is_unknown = position.start == Start::Unknown;
                self.require(
                    !is_unknown || !self.has_common || self.was_damaged(),
                    "the common point was lost",
                );
                let common =
                    if before.recovery.is_some_and(|at| !at.is_given_up) { before.common } else { None };
                let descends = common.zip(position.pass).is_none_or(|(common, pass)| {
                    let mut pasts = self.pasts[&pass.point].iter().zip(before.carried());
                    pasts.all(|(past, (_, id))| past.contains(&common.far) || !before.volumes.contains(&id))
                });
                self.require(descends, "a pass overwrites a recovery point that the source has lost");
                if position
                    .voucher
                    .zip(position.pass)
                    .is_some_and(|(voucher, pass)| voucher.point != pass.point)
                {
                    self.cover("voucher cut");
                }
                let goes_on = |pass| before.position.as_ref().is_some_and(|old| old.pass == Some(pass));
                self.cover(match (position.start, position.pass) {
                    (_, None) => "loose pass",
                    (_, Some(pass)) if goes_on(pass) && pass.cursor.block > 0 => "pass resumed",
                    (Start::Common { .. }, _) => "pass from a common point",
                    (Start::Unknown, _) => "pass that compares everything",
                    _ => "position",
                });
            }
            Step::Hand { recovery, common } => {
                let is_equal = self.cuts[&recovery.point].0 == self.cuts[&common.far].0;
                self.require(is_equal, "a switch loses writes");
                self.handed =
                    if self.sites[site].is_damaged { None } else { Some(self.sites[site].content()) };
            }
            Step::Compared(comparison) => {
                let is_clean = comparison.differing + comparison.unreadable == 0;
                self.require(is_clean || self.was_damaged(), "a comparison reports blocks that are right");
                self.cover(if comparison.is_running() { "comparison goes on" } else { "comparison ends" });
            }
            Step::TakeOver { .. } => {
                let taken = before.recovery.map(|recovery| &self.cuts[&recovery.point].0);
                let is_equal = self.handed.as_ref().is_none_or(|handed| taken == Some(handed));
                self.require(is_equal, "the far site takes over an older state");
                self.cover("switch");
            }
            _ => {}
        }
    }

    /// What must hold at every moment.
    pub(super) fn check(&mut self) {
        let writers = self.sites.iter().filter(|site| site.role().is_some_and(Role::keeps_writers)).count();
        self.require(writers < 2 || self.is_forced, "both sites admit writers, and nobody has forced that");
        for site in 0..2 {
            let cluster = &self.sites[site];
            let named = cluster.record().and_then(|record| record.recovery);
            let has =
                |point| cluster.mirrored().all(|v| v.find(point).is_some_and(|held| held.content.is_some()));
            let is_kept = named.is_none_or(|recovery| has(recovery.point)) || cluster.was_damaged;
            let is_tidy =
                cluster.mirrored().all(|v| v.points.iter().filter(|point| point.is_mirrors).count() < 20);
            let is_in_its_era = cluster.record().is_none_or(|record| {
                record.comparison.as_ref().is_none_or(|last| !last.is_running() || last.era >= record.era)
            });
            self.require(is_in_its_era, "a comparison outlasts a change of roles");
            self.require(is_kept, "the snapshot of the recovery point is gone");
            self.require(is_tidy, "points pile up");
        }
    }
}
