//! The snapshots and bookmarks that backups leave in a volume. Their names tell to which directory they belong.

use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

use anyhow::Result;
use blkrepl_api::snapshots::{Origin, PointId, PointKind, PointView};
use blkrepl_api::when;
use blkrepl_api::{Refusal, RefusalKind, request, retry};
use blkrepl_host::errors::with_next_step;
use blkrepl_host::progress::ProgressLine;
use blkrepl_host::random::random_id;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{go_on, points_of};

use crate::run::Invocation;
use blkrepl_backup::Directory;

/// How long a request is repeated while the cluster has a failover, or the asked node restarts.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two steps of a snapshot.
const STEP_INTERVAL: Duration = Duration::from_millis(200);
/// The most points of other directories that a volume keeps. A directory that is given up leaves its bookmark behind.
const OTHERS_MAX: usize = 31;
/// A snapshot of another directory that is older than this, in seconds, was left by a backup that was killed.
const ABANDONED_AGE_MIN: u64 = 7 * 86_400;

/// An interrupt that ends every wait at once.
pub(super) fn impatient() -> Interrupt {
    let interrupt = Interrupt::default();
    interrupt.set();
    interrupt
}

/// Repeats a request that may be repeated, as long as its refusal is temporary.
pub(super) fn patiently<T>(
    interrupt: &Interrupt,
    ask: impl Fn() -> Result<T, Refusal>,
) -> Result<T, Refusal> {
    let give_up = Instant::now() + FAILOVER_TIMEOUT;
    let mut progress = ProgressLine::default();
    let goes_on = |refusal: &Refusal| {
        let waits = Instant::now() < give_up && !interrupt.is_set();
        if waits {
            progress.tell(&format!("waiting: {refusal}"));
        }
        waits
    };
    retry::as_long_as(goes_on, ask)
}

/// How the names of a directory's points begin.
pub(super) fn prefix(directory: &Directory) -> String {
    // With the path in it, the copy of a directory does not remove the bookmark of the original.
    let identity = [directory.manifest().id.as_bytes(), directory.path().as_os_str().as_bytes()].concat();
    format!("backup-{}-", &blake3::hash(&identity).to_hex()[..8])
}

/// The points of one directory in some volumes.
pub(super) struct Points<'a> {
    invocation: &'a Invocation,
    interrupt: &'a Interrupt,
    volumes: &'a [String],
    prefix: String,
}

impl<'a> Points<'a> {
    pub(super) fn of(
        invocation: &'a Invocation,
        directory: &Directory,
        volumes: &'a [String],
        interrupt: &'a Interrupt,
    ) -> Self {
        Self { invocation, interrupt, volumes, prefix: prefix(directory) }
    }

    /// Takes a snapshot of all volumes at one instant, and returns its name.
    pub(super) fn snapshot(&self, freeze: bool) -> Result<String> {
        let id = PointId(random_id()?);
        let request = request::SnapshotCreate {
            volumes: self.volumes.to_vec(),
            name: format!("{}{:08x}", self.prefix, id.0 >> 96),
            freeze,
            origin: Origin::Backup,
            id: Some(id),
            ..Default::default()
        };
        let mut progress = ProgressLine::default();
        loop {
            go_on(self.interrupt)?;
            let done = patiently(self.interrupt, || self.invocation.ask(&request))?;
            if !done.again {
                return Ok(request.name);
            }
            progress.tell(&done.text);
            std::thread::sleep(STEP_INTERVAL);
        }
    }

    /// Leaves each volume the bookmark of the newest backup which it has, and those that a frequent schedule needs.
    /// All other points of this directory go, also what earlier runs have left.
    pub(super) fn tidy(&self, directory: &Directory) -> Result<(), Refusal> {
        self.volumes.iter().try_for_each(|volume| self.tidy_volume(directory, volume))
    }

    fn tidy_volume(&self, directory: &Directory, volume: &str) -> Result<(), Refusal> {
        let points = patiently(self.interrupt, || points_of(self.invocation, volume))?.points;
        // After a lost lock, the points of the next backup would look like remains. Later ones are not in this list.
        directory.check_current().map_err(|error| RefusalKind::Overtaken.with(with_next_step(&error)))?;
        let newest_first = points.iter().rev().filter(|point| point.origin == Origin::Backup);
        let (own, others): (Vec<&PointView>, Vec<_>) =
            newest_first.partition(|point| point.name.starts_with(&self.prefix));
        let is_backed_up = |id| directory.manifest().images.iter().any(|image| image.kept && image.id == id);
        let newest = own.iter().map(|point| point.id).find(|id| is_backed_up(*id));
        let needed = newest.map(|id| blkrepl_backup::bookmarks(directory.manifest(), id)).unwrap_or_default();
        for point in own {
            if !needed.contains(&point.id) || point.kind == PointKind::Snapshot {
                self.delete(volume, point, needed.contains(&point.id))?;
            }
        }
        for (newer, point) in others.into_iter().enumerate() {
            let is_abandoned = point.kind == PointKind::Snapshot
                && when::now().saturating_sub(point.time) > ABANDONED_AGE_MIN;
            if newer >= OTHERS_MAX || is_abandoned {
                self.delete(volume, point, newer < OTHERS_MAX)?;
            }
        }
        Ok(())
    }

    fn delete(&self, volume: &str, point: &PointView, keep_bookmark: bool) -> Result<(), Refusal> {
        let volumes = vec![volume.to_owned()];
        let name = point.name.clone();
        let request = request::SnapshotDelete { volumes, name, keep_bookmark, dry_run: false };
        match patiently(self.interrupt, || self.invocation.ask(&request)) {
            Err(refusal) if refusal.kind != RefusalKind::NotFound => Err(refusal),
            _ => Ok(()),
        }
    }
}
