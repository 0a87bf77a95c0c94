//! Keeps the cluster's record of a directory true, so that health can judge by it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use blkrepl_api::backups::{Holding, OpenFork, TargetStatus, place_of};
use blkrepl_api::health::quoted;
use blkrepl_api::storage::StorageKind;
use blkrepl_api::when;
use blkrepl_api::{Refusal, StatusView, VolumeView, client, request};
use blkrepl_backup::{Directory, Evidence, Findings, History, Survey};
use blkrepl_cluster::Level;
use blkrepl_disks::{backup_target, boot_mounts};
use blkrepl_host::errors::with_next_step;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::{console, mounts};

use super::evidence;
use super::points::{impatient, patiently};
use super::siblings::{self, Trails};
use crate::run::Invocation;

/// The most volumes in one request.
const HOLDINGS_MAX: usize = 16;

/// The record of some volumes in one directory.
pub(super) struct Record<'a> {
    invocation: &'a Invocation,
    interrupt: &'a Interrupt,
    status: &'a StatusView,
    volumes: Vec<&'a VolumeView>,
    path: &'a Path,
    place: String,
    /// What a plan's job has found in all directories of its target.
    trails: Option<&'a Trails>,
    /// Backups that have vanished are no longer a finding.
    accepts_loss: bool,
    /// What the cluster has from this node, by the id of each volume.
    told: RefCell<BTreeMap<String, Holding>>,
    /// What this command has last found, by the id of each volume. It is newer than the status.
    found: RefCell<BTreeMap<String, Holding>>,
}

/// A path as the cluster state has it.
pub(super) fn place(path: &Path) -> String {
    place_of(&std::path::absolute(path).unwrap_or_else(|_| path.into()).to_string_lossy())
}

/// Tells the cluster of this machine, if there is one, what a command has found or left in the directory at `path`.
/// Without a `directory`, there is none. `findings` are those of an operator's check, which accepts that backups have
/// vanished. Returns true if they have, and that is not accepted.
pub(super) fn update(
    invocation: &Invocation,
    path: &Path,
    directory: Option<&Directory>,
    findings: Option<&Findings>,
) -> bool {
    let Ok(status) = client::status(&invocation.socket) else { return false };
    let names =
        Vec::from_iter(status.volumes.iter().filter(|it| it.backup.is_some()).map(|it| it.name.clone()));
    // These commands need no cluster, so they wait for none.
    let impatient = impatient();
    let mut record = Record::of(invocation, &status, &names, path, &impatient);
    // Another node may have another directory at this path.
    let id = directory.map(|directory| &directory.manifest().id);
    let is_it = |known: &TargetStatus| {
        known.seen_by.contains(&status.asked)
            || id.is_some() && [None, id].contains(&known.holding.directory.as_ref())
    };
    record.volumes =
        record.volumes.iter().copied().filter(|volume| record.known(volume).is_some_and(is_it)).collect();
    match directory {
        Some(directory) => {
            record.accepts_loss = findings.is_some();
            record.holdings(directory, findings);
        }
        None => record.failure(&anyhow::anyhow!("{} has no backups on {}", record.place, status.asked), None),
    }
    record.has_gone_back()
}

impl<'a> Record<'a> {
    pub(super) fn of(
        invocation: &'a Invocation,
        status: &'a StatusView,
        names: &[String],
        path: &'a Path,
        interrupt: &'a Interrupt,
    ) -> Self {
        let volumes = Vec::from_iter(names.iter().filter_map(|name| status.volume(name)));
        let targets = || volumes.iter().flat_map(|volume| volume.targets());
        let mut place = place(path);
        // The record may have another spelling. Only a target with this manifest is looked at, because others may hang.
        if targets().all(|target| target.place != place)
            && let Ok(directory) = Directory::for_reading(path, interrupt)
            && let Some(same) = targets().find(|target| {
                target.holding.directory.as_ref() == Some(&directory.manifest().id)
                    && Path::new(&target.place).canonicalize().is_ok_and(|real| real == directory.path())
            })
        {
            place.clone_from(&same.place);
        }
        let record = Self {
            invocation,
            interrupt,
            status,
            volumes,
            path,
            place,
            trails: None,
            accepts_loss: false,
            told: RefCell::default(),
            found: RefCell::default(),
        };
        for volume in &record.volumes {
            let seen = record.known(volume).filter(|known| known.seen_by.contains(&status.asked));
            record.told.borrow_mut().extend(seen.map(|known| (volume.id.clone(), known.holding.clone())));
        }
        record
    }

    /// Has [`Self::holdings`] look for forks with these trails.
    pub(super) fn among(self, trails: &'a Trails) -> Self {
        Self { trails: Some(trails), ..self }
    }

    fn known(&self, volume: &'a VolumeView) -> Option<&'a TargetStatus> {
        volume.targets().iter().find(|target| target.place == self.place)
    }

    /// Whether the cluster knows of backups in the directory.
    pub(super) fn is_known(&self) -> bool {
        self.volumes.iter().any(|volume| self.known(volume).is_some_and(|known| known.holding.count > 0))
    }

    /// Whether [`Self::holdings`] has found that the directory has lost backups or pins since the last check.
    pub(super) fn has_gone_back(&self) -> bool {
        self.found.borrow().values().any(|holding| holding.has_vanished)
    }

    /// Whether a plan backs one of the volumes up to the directory.
    pub(super) fn has_plan(&self) -> bool {
        self.volumes.iter().any(|volume| self.known(volume).is_some_and(|known| known.plan.is_some()))
    }

    /// The bytes that backups leave free, if the asked node has replicas on the directory's file system.
    pub(super) fn reserve(&self, directory: &Directory) -> u64 {
        let mounts = mounts::own();
        let device = |path: &Path| mounts::at(&mounts, path).map(|mount| &mount.number);
        let own = device(directory.path());
        let node = self.status.nodes.iter().find(|node| node.name == self.status.asked);
        let real = |path: &str| Path::new(path).canonicalize().unwrap_or_else(|_| path.into());
        let dirs = node.iter().flat_map(|node| &node.storage).filter(|it| it.kind == StorageKind::Dir);
        let rooms =
            dirs.filter(|it| own.is_some() && device(&real(&it.path)) == own).filter_map(|it| it.room);
        let taken =
            || directory.manifest().images.iter().map(|image| image.file_bytes).fold(0, u64::saturating_add);
        rooms.max_by_key(|room| room.promised_bytes).map_or(0, |room| blkrepl_backup::reserve(room, taken()))
    }

    /// Fails if a backup would begin a new directory where regular backups should be, as in an empty mount point.
    pub(super) fn check_there(&self, is_regular: bool) -> Result<()> {
        let place = &self.place;
        let is_absent = Directory::is_absent(self.path);
        boot_mounts::check_mounted(Path::new(place))?;
        let mount = mount_of(place);
        if is_absent {
            for volume in self.volumes.iter() {
                let Some(known) = self.known(volume).filter(|known| known.holding.directory.is_some()) else {
                    continue;
                };
                if let Some(plan) = &known.plan {
                    bail!(
                        "{place} lacks the backups of plan {plan}; mount it, or see what `blkrepl backup run \
                         {plan}` says"
                    );
                }
                // Nodes that do not share the directory each begin their own, and so may a command by hand.
                let was_here = known.seen_by.contains(&self.status.asked)
                    && (is_regular || known.runs.interval_s.is_some());
                if was_here || known.holding.mount != mount {
                    bail!(
                        "{place} had backups, and has none now; mount it, or to start again type `blkrepl backup \
                         forget {} --to {}`",
                        volume.name,
                        quoted(place)
                    );
                }
            }
            if let Some(point) = self.lacking_mount()? {
                let text = format!("{} was a mount point with backups, and is none now", point.display());
                ensure!(
                    !is_regular,
                    "{text}. Mount the storage first. To use the disk below it, make one backup there without --every"
                );
                console::err(format_args!("THIS BACKUP GOES TO THE DISK BELOW: {text}"));
            }
        }
        Ok(())
    }

    /// The empty mount point in which the directory would lie, if the volumes have had backups below it.
    fn lacking_mount(&self) -> Result<Option<PathBuf>> {
        if self.status.feature_level < Level::BRANCHES.into() {
            return Ok(None);
        }
        let known = evidence::ancestry(self.invocation, &self.volumes, "", self.interrupt)?;
        let points = BTreeSet::from_iter(known.into_iter().flat_map(|it| it.mounts).map(PathBuf::from));
        backup_target::lacking_mount(Path::new(&self.place), &points)
            .with_context(|| format!("cannot read {}", self.place))
    }

    /// Fails if a plan of another cluster backs up there, so that a rehearsal adds nothing to the real backups.
    pub(super) fn check_own(&self) -> Result<()> {
        let cluster = self.status.cluster.as_ref().and_then(|id| u128::from_str_radix(id, 16).ok());
        let (Some(cluster), Ok(path)) = (cluster, self.path.canonicalize()) else { return Ok(()) };
        let mut known = self.volumes.iter().filter_map(|volume| self.known(volume));
        // A plan for a label has its directories below the target.
        let depth = if known.any(|known| known.holding.directory.is_some()) { 1 } else { 2 };
        for target in path.ancestors().take(depth) {
            let Some(mark) = backup_target::foreign_mark(target, cluster) else { continue };
            // The sites of a mirror share a mark.
            let plans = self.invocation.ask(&request::BackupPlans { name: None })?;
            if plans.iter().all(|plan| plan.mark != mark) {
                bail!(
                    "{} is another cluster's target; choose another directory, or take this one over with `blkrepl \
                     backup plan` and --replaced",
                    target.display()
                );
            }
        }
        Ok(())
    }

    /// Records a backup of this time. `every_s` is the interval of its timer.
    pub(super) fn success(&self, time: u64, every_s: Option<u64>) {
        self.told.take();
        for request in self.runs(time, None, every_s) {
            if let Err(refusal) = patiently(self.interrupt, || self.invocation.ask(&request)) {
                return console::err(format_args!("the status will not show this backup: {refusal}"));
            }
        }
    }

    /// Ends a failure on record, if [`Self::holdings`] has found a whole backup of all volumes.
    pub(super) fn recovery(&self) {
        let told = self.told.take();
        let is_common = |time: &&u64| told.values().all(|holding| holding.times.contains(time));
        if let Some(time) = told.values().next().and_then(|first| first.times.iter().rfind(is_common)) {
            self.success(*time, None);
        }
    }

    pub(super) fn failure(&self, error: &anyhow::Error, every_s: Option<u64>) {
        for request in self.runs(when::now(), Some(with_next_step(error)), every_s) {
            // The command is about to print a reason of its own, which may be that the cluster cannot be reached.
            let _told_if_possible = self.invocation.ask(&request);
        }
    }

    fn runs(
        &self,
        time: u64,
        failure: Option<String>,
        every_s: Option<u64>,
    ) -> impl Iterator<Item = request::BackupRecord> {
        self.volumes.iter().map(move |volume| request::BackupRecord {
            volume: volume.name.clone(),
            time,
            place: self.place.clone(),
            failure: failure.clone(),
            due_within: every_s.map(Duration::from_secs),
        })
    }

    /// Records what the directory holds, unless the cluster knows that. `findings` are those of a check just now, which
    /// a read-only directory does not remember.
    pub(super) fn holdings(&self, directory: &Directory, findings: Option<&Findings>) {
        if self.status.feature_level < Level::PLANS.into() {
            return;
        }
        let evidence = match self.evidence(directory) {
            Ok(evidence) => evidence,
            Err(refusal) => return self.untold(&refusal),
        };
        let mut listing = directory.listing();
        let mut around = directory.surroundings(self.reserve(directory));
        if let Some(findings) = findings {
            listing.problems =
                findings.losses.iter().map(|(file, loss)| (&**file, loss.why.clone())).collect();
            around.checked = Some(when::now());
        }
        let survey = Survey::new(listing, around, when::now());
        if directory.check_current().is_err() {
            // The command that has changed the directory tells the cluster.
            return;
        }
        let mut news = Vec::new();
        for (volume, own) in self.volumes.iter().zip(&evidence) {
            let mut holding = survey.holding(own, &evidence);
            if !own.record.is_suspended {
                let elsewhere = self.fork_elsewhere(volume, directory, survey.history(), own);
                holding.fork = holding.fork.or(elsewhere.map(Box::new));
            }
            if !self.accepts_loss {
                let known = self.known(volume);
                let has_plan = known.is_some_and(|known| known.plan.is_some());
                let found = self.found.borrow();
                let before = found.get(&volume.id).or(known.map(|known| &known.holding));
                Survey::compare(&mut holding, before, own, has_plan);
            }
            self.found.borrow_mut().insert(volume.id.clone(), holding.clone());
            holding.fit_to(Level::try_from(self.status.feature_level).unwrap_or(Level::NEWEST));
            if self.told.borrow_mut().insert(volume.id.clone(), holding.clone()).as_ref() != Some(&holding) {
                news.push((volume.id.clone(), holding));
            }
        }
        for holdings in news.chunks(HOLDINGS_MAX) {
            let request = request::BackupFound {
                place: self.place.clone(),
                holdings: holdings.iter().cloned().collect(),
            };
            if let Err(refusal) = patiently(self.interrupt, || self.invocation.ask(&request)) {
                return self.untold(&refusal);
            }
        }
    }

    /// The fork with a branch in another directory of the plan. Without a job's trails, only the fork on record is
    /// looked at again.
    fn fork_elsewhere(
        &self,
        volume: &'a VolumeView,
        directory: &Directory,
        history: &History<'_>,
        evidence: &Evidence,
    ) -> Option<OpenFork> {
        let known = self.known(volume).and_then(|known| known.holding.fork.as_deref());
        let scanned = self.trails.iter().flat_map(|trails| trails.of(volume, directory)).map(place);
        let mut fork = None;
        for place in BTreeSet::from_iter(scanned.chain(known.and_then(|known| known.other_place.clone()))) {
            let own = history.course(evidence).head;
            let found = siblings::visit(self.invocation, self.status, volume, own, &place, self.interrupt);
            // A directory that cannot be read ends no fork.
            let before = || known.filter(|known| known.other_place.as_ref() == Some(&place)).cloned();
            fork = fork.or(found.unwrap_or_else(|_| before()));
        }
        fork
    }

    /// Checks the directory if something has written to one of its files, because no new backup may rest on a damaged
    /// file. A check that fails stops nothing: on a full disk, pruning has to go on.
    pub(super) fn check_touched(&self, directory: &Directory) {
        if directory.is_touched() {
            let names = Vec::from_iter(self.volumes.iter().map(|volume| volume.name.clone()));
            check(self.invocation, &names, self.path, self.interrupt).unwrap_or_else(console::err);
        }
    }

    fn untold(&self, refusal: &Refusal) {
        console::err(format_args!("health will not know what {} holds: {refusal}", self.place));
    }

    /// Asks for a volume's bookmarks only if the cluster's record does not show that it goes on from a branch.
    fn evidence(&self, directory: &Directory) -> Result<Vec<Evidence>, Refusal> {
        let Self { invocation, interrupt, .. } = *self;
        let mut all = evidence::on_record(invocation, self.status, &self.volumes, directory, interrupt)?;
        let history = History::of(directory.manifest());
        for one in all.iter_mut().filter(|one| !one.record.is_suspended && history.course(one).head.is_none())
        {
            let _not_served = evidence::add_bookmarks(invocation, one, directory, &impatient());
        }
        Ok(all)
    }
}

/// Reads all backups at `path` again, and records the result for the volumes with these names. Backups may be made
/// meanwhile.
pub(super) fn check(
    invocation: &Invocation,
    names: &[String],
    path: &Path,
    interrupt: &Interrupt,
) -> Result<()> {
    let directory = Directory::for_reading(path, interrupt)?;
    let findings = blkrepl_backup::check(&directory).context("the backups could not be checked")?;
    findings.files.iter().for_each(console::err);
    let noted = directory.note_check(when::now());
    // Only now, because the check may have taken hours.
    let status = invocation.partial_status(&Vec::from_iter(names.iter().map(String::as_str)))?;
    Record::of(invocation, &status, names, path, interrupt).holdings(&directory.reloaded()?, Some(&findings));
    noted
}

/// Whether a file was neither written nor checked in the last `interval_s`.
pub(super) fn is_check_due(directory: &Directory, interval_s: u64) -> bool {
    Survey::new(directory.listing(), directory.surroundings(0), when::now()).is_check_due(interval_s)
}

/// The mount point below which a place lies, or would lie.
pub(super) fn mount_of(place: &str) -> Option<String> {
    let real = boot_mounts::real_path(Path::new(place));
    mounts::at(&mounts::own(), &real).map(|mount| mount.at.display().to_string())
}
