//! The machines and the target. The steps of a backup are those of `ctl/cli/src/commands/backup`, without the files.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::backups::{AncestryView, Deed, Fork, MirrorTerm, Restored};
use blkrepl_api::plans::{PlanSettings, is_due};
use blkrepl_api::snapshots::{PointId, dated_name};
use blkrepl_cluster::Retention;
use blkrepl_cluster::state::ancestry::{Ancestry, Latest};
use blkrepl_cluster::state::backups::{Failure, Target as Record};
use blkrepl_core::types::LineageId;

use super::Checked;
use crate::base::{self, Obstacle, Wish};
use crate::history::{Bookmark, Evidence, History};
use crate::holding::Survey;
use crate::keeping::{Pruning, Terms};
use crate::listing::{Faults, Listing, Mark, Surroundings};
use crate::manifest::{Backup, Format, Image, Manifest, Owner};
use crate::subject::Subject;

pub(super) const HOUR: u64 = 3600;
pub(super) const DAY: u64 = 24 * HOUR;
const VOLUME: &str = "v00";
pub(super) const PLAN: &str = "db";
pub(super) const PLACE: &str = "/mnt/backup";
/// The length of a full image. An increment has the length 1.
const FULL_BYTES: u64 = 40;

/// A cluster with one volume. A copy of this value is an image of its machines.
#[derive(Clone)]
pub(super) struct Machine {
    /// 0 or 1.
    pub(super) site: usize,
    pub(super) is_source: bool,
    pub(super) era: u64,
    pub(super) takeover_era: Option<u64>,
    /// What the far site has last told of its backups.
    pub(super) far: Latest,
    /// The last instant that the volume's content goes on from, as an index of [`World::parents`].
    pub(super) content: usize,
    pub(super) bookmarks: Vec<Bookmark>,
    pub(super) ancestry: Ancestry,
    /// What tells the volume's last restore from others.
    last_restore: Option<String>,
    pub(super) lineage: LineageId,
    pub(super) record: Record,
    /// The serial that the directory had when a plan last left it.
    pub(super) serial_of_former_plan: Option<u64>,
    /// The serial that the directory really had at the last look.
    seen_serial: u64,
    /// A look has met an earlier state of the directory, and no check has accepted that.
    pub(super) owes_check: bool,
    pub(super) plan: PlanSettings,
    pub(super) consent: Option<u64>,
    /// The rule of its timer, which fires once a day; `None` if it has no timer.
    pub(super) timer: Option<Retention>,
    /// How far its clock is ahead, in seconds.
    pub(super) skew: i64,
}

/// The directory. A copy of this value is a backup of the storage.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) manifest: Manifest,
    pub(super) faults: Faults,
}

/// A backup whose writer hangs.
#[derive(Clone)]
pub(super) struct Begun {
    machine: usize,
    image: Image,
    closes: Vec<String>,
    serial: u64,
}

/// Where a backup is cut short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mishap {
    /// The writer hangs while it copies, and loses its lock.
    Hangs,
    /// The writer is killed after the manifest has the backup, and before the cluster learns of it.
    Killed,
}

#[derive(Clone)]
pub(super) struct World {
    pub(super) now: u64,
    pub(super) random: u64,
    /// The machines that run. The first two are the sites, and a third is an image that was booted beside them.
    pub(super) machines: Vec<Machine>,
    pub(super) target: Target,
    pub(super) capacity: u64,
    /// All releases read the third format.
    pub(super) may_record: bool,
    /// The volume also has backups in another directory.
    pub(super) has_other_directory: bool,
    /// The name of the volume at each site.
    pub(super) names: [&'static str; 2],
    pub(super) hanging: Option<Begun>,
    pub(super) saved_machines: Vec<Machine>,
    pub(super) saved_target: Option<Target>,
    /// For each instant, the one that it goes on from. A backup's id is its instant.
    pub(super) parents: Vec<usize>,
    /// For each instant of a restore, the content that an operator has overwritten on purpose.
    pub(super) overwritten: BTreeMap<usize, usize>,
    /// Who has really made each backup; `None` if that is not recorded.
    pub(super) makers: BTreeMap<PointId, Option<Owner>>,
    pub(super) log: Vec<String>,
    pub(super) reached: BTreeMap<&'static str, u64>,
}

impl Machine {
    pub(super) fn clock(&self, now: u64) -> u64 {
        now.saturating_add_signed(self.skew)
    }

    pub(super) fn volume_id(&self) -> String {
        format!("volume-{}", self.site)
    }

    fn plan_terms(&self) -> Terms {
        Terms {
            owner: Owner::Plan(PLAN.into()),
            keep: self.plan.keep.clone(),
            consent: self.consent,
            every_s: Some(self.plan.interval()),
            has_plan: true,
        }
    }
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let machine = |site| Machine {
            site,
            is_source: site == 0,
            era: 0,
            takeover_era: None,
            far: Latest::default(),
            content: 0,
            bookmarks: Vec::new(),
            ancestry: Ancestry::default(),
            last_restore: None,
            lineage: LineageId(0),
            record: Record::default(),
            serial_of_former_plan: None,
            seen_serial: 0,
            owes_check: false,
            plan: PlanSettings {
                every_s: Some(if seed.is_multiple_of(4) { 6 * HOUR } else { DAY }),
                keep: "7x1d,4x1w".parse().ok(),
                full_every_s: (seed.is_multiple_of(3)).then_some(7 * DAY),
                ..PlanSettings::default()
            },
            consent: None,
            timer: None,
            skew: 0,
        };
        Self {
            now: 20_000 * DAY,
            random: seed << 32,
            machines: vec![machine(0), machine(1)],
            target: Target { manifest: Manifest::new(1), faults: Faults::default() },
            capacity: u64::MAX,
            may_record: seed.is_multiple_of(2),
            has_other_directory: seed.is_multiple_of(4),
            names: [VOLUME, if seed % 8 == 2 { "far" } else { VOLUME }],
            hanging: None,
            saved_machines: Vec::new(),
            saved_target: None,
            parents: vec![0],
            overwritten: BTreeMap::new(),
            makers: BTreeMap::new(),
            log: Vec::new(),
            reached: BTreeMap::new(),
        }
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.random += 1;
        u64::from_le_bytes(blake3::hash(&self.random.to_le_bytes()).as_bytes().as_chunks().0[0]) % bound
    }

    pub(super) fn reach(&mut self, what: &'static str) {
        *self.reached.entry(what).or_default() += 1;
    }

    pub(super) fn tell(&mut self, text: impl std::fmt::Display) {
        self.log.push(format!("{}: {text}", dated_name(self.now)));
    }

    pub(super) fn listing(&self) -> Listing<'_> {
        Listing::of(&self.target.manifest, &self.target.faults, self.may_record)
    }

    pub(super) fn used(&self) -> u64 {
        self.target.manifest.images.iter().map(|image| image.file_bytes).sum()
    }

    fn survey(&self, at: usize) -> Survey<'_> {
        let around =
            Surroundings { room: Some(self.capacity.saturating_sub(self.used())), ..Surroundings::default() };
        Survey::new(self.listing(), around, self.machines[at].clock(self.now))
    }

    fn evidence(&self, at: usize) -> Evidence {
        let machine = &self.machines[at];
        let directory = &self.target.manifest.id;
        let record = AncestryView {
            id: machine.volume_id(),
            name: self.names[machine.site].into(),
            site: format!("site-{}", machine.site),
            made: machine.ancestry.made(directory, machine.lineage).to_vec(),
            restored: machine.ancestry.restored(directory, machine.lineage).cloned(),
            last_restore: machine.last_restore.clone(),
            last_rollback: None,
            has_restored_as_source: machine.ancestry.has_restored_as_source,
            predecessors: Vec::new(),
            mirror: Some(MirrorTerm { volume: "mirror".into(), era: machine.era }),
            takeover_era: machine.takeover_era,
            far_site: Some(format!("site-{}", 1 - machine.site)),
            far: machine.far.clone(),
            is_suspended: !machine.is_source,
            may_record: self.may_record,
            serial: machine.serial_of_former_plan,
            mounts: BTreeSet::new(),
        };
        Evidence { record, bookmarks: machine.bookmarks.clone() }
    }

    /// Changes the manifest as a writer does.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Manifest)) {
        let manifest = &mut self.target.manifest;
        change(manifest);
        manifest.settle(if self.may_record { Format::Third } else { Format::Second });
        manifest.number_in_memory();
    }

    pub(super) fn delete_unneeded(&mut self) {
        let gone = Vec::from_iter(self.target.manifest.unneeded().into_iter().cloned());
        if !gone.is_empty() {
            gone.iter().for_each(|image| _ = self.target.faults.marks.remove(&image.file));
            self.change(|manifest| manifest.forget(&gone));
        }
    }

    /// Tells a machine's cluster what the target holds. An operator's check `accepts` that backups have vanished.
    pub(super) fn look(&mut self, at: usize, accepts: bool) {
        let evidence = [self.evidence(at)];
        let mut holding = self.survey(at).holding(&evidence[0], &evidence);
        Survey::compare(&mut holding, Some(&self.machines[at].record.holding), &evidence[0], true);
        if accepts && holding.has_vanished {
            let now = self.machines[at].clock(self.now);
            self.change(|manifest| manifest.restart_rules(now));
            holding = self.survey(at).holding(&evidence[0], &evidence);
        }
        let machine = &mut self.machines[at];
        machine.record.holding = holding;
        let serial = self.target.manifest.serial;
        machine.owes_check = !accepts && (machine.owes_check || serial < machine.seen_serial);
        machine.seen_serial = serial;
    }

    /// A turn of a machine's plan.
    pub(super) fn turn(&mut self, at: usize, mishap: Option<Mishap>) -> Checked {
        self.look(at, false);
        let machine = &self.machines[at];
        let terms = machine.plan_terms();
        let last = self.survey(at).last_lasting(&[self.evidence(at)], &terms).map(Backup::time);
        if is_due(&machine.plan, last, machine.clock(self.now)) {
            let every_s = Some(machine.plan.interval());
            self.back_up(at, terms.owner.clone(), Some(&terms), every_s, mishap)?;
        } else {
            self.machines[at].record.failed = None;
            self.prune(at, &terms)?;
        }
        self.look(at, false);
        Ok(())
    }

    /// Makes a backup, and prunes. False if there was no room.
    pub(super) fn back_up(
        &mut self,
        at: usize,
        owner: Owner,
        terms: Option<&Terms>,
        every_s: Option<u64>,
        mishap: Option<Mishap>,
    ) -> Result<bool, super::Violation> {
        terms.iter().try_for_each(|terms| self.prune(at, terms))?;
        self.delete_unneeded();
        let Some(begun) = self.begin(at, owner, every_s) else {
            self.reach("no room");
            let failure = Failure {
                time: self.machines[at].clock(self.now),
                why: "no room".into(),
                is_repeated: false,
            };
            self.machines[at].record.failed = Some(failure);
            return Ok(false);
        };
        if mishap == Some(Mishap::Hangs) {
            self.hanging = Some(begun);
        } else if self.end(&begun) && mishap.is_none() {
            self.note(&begun);
            terms.iter().try_for_each(|terms| self.prune(at, terms))?;
        }
        Ok(true)
    }

    fn begin(&mut self, at: usize, owner: Owner, every_s: Option<u64>) -> Option<Begun> {
        let manifest = &self.target.manifest;
        // The time names a backup.
        while manifest.images.iter().any(|image| image.time == self.machines[at].clock(self.now)) {
            self.now += 1;
        }
        let evidence = self.evidence(at);
        let machine = &self.machines[at];
        let id = PointId(self.parents.len() as u128);
        let time = machine.clock(self.now);
        let mut image = Image::new(self.names[machine.site], &machine.volume_id(), id, time, 0);
        image.file = format!("{}@{}-{}.qcow2", image.volume, dated_name(time), id.0);
        image.every_s = every_s;
        image.restore.clone_from(&machine.last_restore);
        image.owner = Some(owner.clone());
        let course = History::of(manifest).course(&evidence);
        let closes = course.stamp(&evidence, &mut image);
        let room = self.capacity.saturating_sub(self.used());
        let wish = Wish { is_full: false, full_every_s: machine.plan.full_every(), room: Some(room) };
        let has_bookmark = |id| machine.bookmarks.iter().any(|mark| mark.id == id);
        let open = |chain: &[&Image]| {
            let is_marked = chain.iter().any(|image| self.target.faults.marks.contains_key(&image.file));
            Ok(if is_marked {
                Err(crate::Damage("marked".into()))
            } else {
                Ok(chain[chain.len() - 1].file.clone())
            })
        };
        let (base, why) = base::choose(manifest, &image, wish, has_bookmark, open).unwrap();
        image.puts_off_full = matches!(why, Some(Obstacle::NoRoom(_)));
        image.base = base;
        let file_bytes = if image.base.is_some() { 1 } else { FULL_BYTES };
        if file_bytes > room {
            return None;
        }
        let forks = course.head.is_none() && !course.rivals.is_empty();
        let text = format!("machine {at} begins {} for {owner}, in branch {}", image.file, image.branch());
        self.tell(text);
        [(forks, "fork"), (image.puts_off_full, "full put off")]
            .iter()
            .filter(|it| it.0)
            .for_each(|it| self.reach(it.1));
        let machine = &mut self.machines[at];
        self.parents.push(std::mem::replace(&mut machine.content, id.0 as usize));
        machine.bookmarks.push(Bookmark { id, time, is_own: true });
        self.makers.insert(id, self.may_record.then_some(owner));
        self.change(|manifest| manifest.add(image.clone()));
        let image = Image { kept: true, file_bytes, full_bytes: FULL_BYTES, ..image };
        Some(Begun { machine: at, image, closes, serial: self.target.manifest.serial })
    }

    /// Ends a backup, unless another writer has changed the manifest.
    pub(super) fn end(&mut self, begun: &Begun) -> bool {
        let manifest = &self.target.manifest;
        let is_current =
            manifest.serial == begun.serial && manifest.images.last().map(|it| it.id) == Some(begun.image.id);
        if is_current {
            self.change(|manifest| manifest.finish(std::slice::from_ref(&begun.image), &begun.closes));
        } else {
            self.reach("lost lock");
        }
        is_current
    }

    /// Tells the cluster of a backup, and deletes the bookmarks that no later backup needs.
    pub(super) fn note(&mut self, begun: &Begun) {
        let manifest = &self.target.manifest;
        let machine = &mut self.machines[begun.machine];
        let needed = base::bookmarks(manifest, begun.image.id);
        machine.bookmarks.retain(|mark| needed.contains(&mark.id));
        machine.record.failed = None;
        if self.may_record {
            machine.ancestry.note(manifest.id.clone(), machine.lineage, Deed::Made(begun.image.id));
        }
    }

    fn prune(&mut self, at: usize, terms: &Terms) -> Checked {
        if self.machines[at].record.holding.has_vanished {
            if self.target.manifest.prunes() {
                let now = self.machines[at].clock(self.now);
                self.change(|manifest| manifest.restart_rules(now));
            }
            return Ok(());
        }
        let pruning =
            Pruning::of(&self.listing(), terms, &[self.evidence(at)], self.machines[at].clock(self.now));
        if !pruning.waiting.is_empty() {
            self.reach("grace");
        }
        if pruning.changes(&self.target.manifest) {
            let before = self.target.manifest.clone();
            self.change(|manifest| pruning.apply(manifest));
            self.check_removals(&before, at, terms)?;
        }
        self.delete_unneeded();
        Ok(())
    }

    /// What `blkrepl restore` takes. The error has the candidates of several branches.
    pub(super) fn chosen(&self, until: Option<u64>) -> Result<Option<Image>, Vec<String>> {
        let all = self.listing().backups;
        // An operator may know the volume by the name that it has at either site.
        let named = all.get(self.parents.len() % all.len().max(1)).map(|backup| backup.0[0].volume.clone());
        let subjects = Subject::all(&all, named.as_slice());
        let chosen = History::of(&self.target.manifest).choose(&all, &subjects, until);
        let files = |all: Vec<Backup<'_>>| Vec::from_iter(all.iter().map(|backup| backup.0[0].file.clone()));
        Ok(chosen.map_err(files)?.map(|backup| backup.0[0].clone()))
    }

    /// Restores a backup in place. A restore that finds the target `is_busy` leaves the manifest alone.
    pub(super) fn restore(&mut self, at: usize, image: &Image, is_busy: bool) {
        self.tell(format_args!("machine {at} restores {}", image.file));
        let history = History::of(&self.target.manifest);
        let restored = history.restore(image, image.id);
        let machine = &mut self.machines[at];
        self.overwritten
            .insert(self.parents.len(), std::mem::replace(&mut machine.content, self.parents.len()));
        machine.last_restore = Some(machine.content.to_string());
        self.parents.push(image.id.0 as usize);
        machine.ancestry.note(self.target.manifest.id.clone(), machine.lineage, Deed::Restored(restored));
        if !is_busy {
            self.change(|manifest| manifest.choose_branches(std::slice::from_ref(&image.file)));
        }
    }

    /// Restores the content of an image from another directory. This directory then has the only copy of what was
    /// overwritten.
    pub(super) fn restore_elsewhere(&mut self, at: usize, image: &Image) {
        self.tell(format_args!("machine {at} restores {} from another directory", image.file));
        self.reach("restore elsewhere");
        let other = Some(Fork { branch: "other".into(), number: 1 });
        let restored = Restored { source: image.id, image: other, heads: vec![PointId(u128::MAX)] };
        let machine = &mut self.machines[at];
        machine.content = self.parents.len();
        machine.last_restore = Some(machine.content.to_string());
        self.parents.push(image.id.0 as usize);
        machine.ancestry.note("other".into(), machine.lineage, Deed::Restored(restored));
    }

    /// Deletes a backup by its name.
    pub(super) fn delete(&mut self, id: PointId) {
        let listed = BTreeSet::from_iter(self.listing().backups.into_iter().map(Backup::id));
        self.change(|manifest| manifest.delete(&listed, &[id]));
        self.delete_unneeded();
    }

    /// A check finds a file damaged, and with it all that rest on it.
    pub(super) fn damage(&mut self, file: &str) {
        let Target { manifest, faults } = &mut self.target;
        for image in &manifest.images {
            if image.file == file || image.base.as_ref().is_some_and(|base| faults.marks.contains_key(base)) {
                faults.marks.insert(image.file.clone(), Mark::Damaged);
            }
        }
    }
}
