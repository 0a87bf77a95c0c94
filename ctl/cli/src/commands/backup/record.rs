//! Keeps the cluster's record of a directory true, so that health can judge by it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use blkrepl_api::backups::{Holding, TargetStatus, place_of};
use blkrepl_api::health::quoted;
use blkrepl_api::when;
use blkrepl_api::{StatusView, VolumeView, client, request};
use blkrepl_backup::{Directory, Findings, Survey};
use blkrepl_cluster::Level;
use blkrepl_disks::{backup_target, boot_mounts};
use blkrepl_host::errors::with_next_step;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::{console, mounts};

use super::points::patiently;
use crate::run::Invocation;

/// The most volumes in one request.
const HOLDINGS_MAX: usize = 16;
const VANISHED: &str = "the earlier backups have vanished";

/// The record of some volumes in one directory.
pub(super) struct Record<'a> {
    invocation: &'a Invocation,
    interrupt: &'a Interrupt,
    status: &'a StatusView,
    volumes: Vec<&'a VolumeView>,
    path: &'a Path,
    place: String,
    /// What the cluster has from this node, by the id of each volume.
    told: RefCell<BTreeMap<String, Holding>>,
}

/// A path as the cluster state has it.
pub(super) fn place(path: &Path) -> String {
    place_of(&std::path::absolute(path).unwrap_or_else(|_| path.into()).to_string_lossy())
}

/// An interrupt that ends every wait at once.
pub(super) fn impatient() -> Interrupt {
    let interrupt = Interrupt::default();
    interrupt.set();
    interrupt
}

/// Tells the cluster of this machine, if there is one, what a command has found or left in the directory at `path`.
/// Without a `directory`, there is none.
pub(super) fn update(
    invocation: &Invocation,
    path: &Path,
    directory: Option<&Directory>,
    findings: Option<&Findings>,
) {
    let Ok(status) = client::status(&invocation.socket) else { return };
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
        Some(directory) => record.holdings(directory, findings),
        None => record.failure(&anyhow::anyhow!("{} has no backups on {}", record.place, status.asked), None),
    }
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
            && let Ok(directory) = Directory::for_listing(path)
            && let Some(same) = targets().find(|target| {
                target.holding.directory.as_ref() == Some(&directory.manifest().id)
                    && Path::new(&target.place).canonicalize().is_ok_and(|real| real == directory.path())
            })
        {
            place.clone_from(&same.place);
        }
        let record = Self { invocation, interrupt, status, volumes, path, place, told: RefCell::default() };
        for volume in &record.volumes {
            let seen = record.known(volume).filter(|known| known.seen_by.contains(&status.asked));
            record.told.borrow_mut().extend(seen.map(|known| (volume.id.clone(), known.holding.clone())));
        }
        record
    }

    fn known(&self, volume: &'a VolumeView) -> Option<&'a TargetStatus> {
        volume.targets().iter().find(|target| target.place == self.place)
    }

    /// Fails if a backup would begin a new directory where regular backups should be, as in an empty mount point.
    pub(super) fn check_there(&self, is_regular: bool) -> Result<()> {
        let place = &self.place;
        let is_absent = Directory::is_absent(self.path);
        boot_mounts::check_mounted(Path::new(place))?;
        let above =
            Path::new(place).ancestors().find_map(|above| above.canonicalize().ok()).unwrap_or_default();
        let mount = mounts::at(&mounts::own(), &above).map(|mount| mount.at.display().to_string());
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
        }
        Ok(())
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

    /// Records what the directory holds, unless the cluster knows that. `findings` are those of a check just now.
    pub(super) fn holdings(&self, directory: &Directory, findings: Option<&Findings>) {
        let survey = Survey::new(directory, findings, when::now());
        if directory.check_current().is_err() {
            // The command that has changed the directory tells the cluster.
            return;
        }
        let mut news = Vec::new();
        if self.status.feature_level >= Level::PLANS.into() {
            for volume in self.volumes.iter() {
                let mut holding = survey.holding(&volume.id);
                // A timer may have several disks at one path in turn.
                if let Some(TargetStatus { plan: Some(_), holding: known, .. }) = self.known(volume) {
                    let is_other =
                        known.count > 0 && known.directory.is_some() && known.directory != holding.directory;
                    holding.has_vanished = is_other || known.has_vanished && findings.is_none();
                    holding.damage = holding.damage.or(holding.has_vanished.then(|| VANISHED.into()));
                }
                if self.told.borrow_mut().insert(volume.id.clone(), holding.clone()).as_ref()
                    != Some(&holding)
                {
                    news.push((volume.id.clone(), holding));
                }
            }
        }
        for holdings in news.chunks(HOLDINGS_MAX) {
            let request = request::BackupFound {
                place: self.place.clone(),
                holdings: holdings.iter().cloned().collect(),
            };
            if let Err(refusal) = patiently(self.interrupt, || self.invocation.ask(&request)) {
                return console::err(format_args!(
                    "health will not know what {} holds: {refusal}",
                    self.place
                ));
            }
        }
    }

    /// Reads all backups again if that was last done `interval_s` ago, and records the result.
    pub(super) fn check_if_due(&self, directory: Directory, interval_s: u64) -> Result<()> {
        if !Survey::new(&directory, None, when::now()).is_check_due(interval_s, when::now()) {
            return Ok(());
        }
        self.check(directory)?.note_check(when::now())
    }

    /// The same if something has written to a file, so that no new backup rests on what that has spoiled. Returns the
    /// directory, which `open` opens for writing again after a check.
    pub(super) fn check_if_touched(
        &self,
        directory: Directory,
        open: impl FnOnce() -> Result<Directory>,
    ) -> Result<Directory> {
        if !directory.is_touched() {
            return Ok(directory);
        }
        // On a full disk, pruning has to come first.
        self.check(directory)?.note_check(when::now()).unwrap_or_else(console::err);
        open()
    }

    /// Exchanges the lock for the shared one, so that no restore has to wait for the check.
    fn check(&self, directory: Directory) -> Result<Directory> {
        drop(directory);
        let directory = Directory::for_reading(self.path, self.interrupt)?;
        let findings = blkrepl_backup::check(&directory).context("the backups could not be checked")?;
        findings.files.iter().for_each(console::err);
        self.holdings(&directory, Some(&findings));
        Ok(directory)
    }
}
