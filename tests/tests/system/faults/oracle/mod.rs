//! Knows what each volume, snapshot, backup, clone and recovery point may contain.
//!
//! One client writes to a [`Group`] of volumes, and its [`timeline`] has every state that the group may have had. A
//! snapshot, a backup or a recovery point must be one of the states from the time in which it was made. From its first
//! reading on, it must not change in a single byte. A copy must equal its original.

mod timeline;
mod writer;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context, Result};
use blkrepl_tests::bits::mix;

pub(crate) use self::timeline::Image;
use self::timeline::Timeline;
use self::writer::Running;
pub(crate) use self::writer::{MayBeFull, Trouble, connect, read_all};
use super::locked;

/// A snapshot that the operator has made and not deleted.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) name: String,
    /// One for each volume of its group.
    pub(crate) images: Vec<Image>,
}

/// Volumes that have one client, and whose snapshots are of one instant.
pub(crate) struct Group {
    pub(crate) volumes: &'static [&'static str],
    /// Held by a play that takes the volumes from their client.
    pub(crate) turn: Mutex<()>,
    /// A play that uses a snapshot takes it out of this list meanwhile.
    pub(crate) snapshots: Mutex<Vec<Snapshot>>,
    /// The points and backups that were read, by their ids and the places of their volumes.
    seen: Mutex<BTreeMap<(String, usize), Image>>,
    /// The step in which the last audit began. What that audit has not seen is not older.
    audited: AtomicUsize,
    timeline: Arc<Mutex<Timeline>>,
    writer: Mutex<Option<Running>>,
    seed: u64,
}

impl Group {
    /// A group of blank volumes.
    pub(crate) fn new(volumes: &'static [&'static str], seed: u64) -> Self {
        Self {
            volumes,
            turn: Mutex::default(),
            snapshots: Mutex::default(),
            seen: Mutex::default(),
            audited: AtomicUsize::new(0),
            timeline: Arc::new(Mutex::new(Timeline::new(volumes.len()))),
            writer: Mutex::default(),
            seed,
        }
    }

    /// Its volumes as commands take them, such as `db,wal`.
    pub(crate) fn names(&self) -> String {
        self.volumes.join(",")
    }

    pub(crate) fn timeline(&self) -> MutexGuard<'_, Timeline> {
        locked(&self.timeline)
    }

    /// The present step.
    pub(crate) fn now(&self) -> usize {
        self.timeline().now()
    }

    /// The steps from the beginning of the last audit until now.
    pub(crate) fn since_audit(&self) -> RangeInclusive<usize> {
        self.audited.load(Ordering::SeqCst)..=self.now()
    }

    pub(crate) fn note_audit(&self, began: usize) {
        self.audited.store(began, Ordering::SeqCst);
    }

    /// Fails unless the images of all volumes are a state that the group had in one of these steps.
    pub(crate) fn check(&self, images: &[Image], steps: RangeInclusive<usize>) -> Result<()> {
        self.timeline().check(&Vec::from_iter(images.iter().cloned().enumerate()), steps)
    }

    /// Checks a point or a backup by its id: against `steps` at first, and from then on against that first reading.
    pub(crate) fn check_point(
        &self,
        id: &str,
        images: &[(usize, Image)],
        steps: RangeInclusive<usize>,
    ) -> Result<()> {
        let mut seen = locked(&self.seen);
        let mut new = Vec::new();
        for (volume, image) in images {
            match seen.get(&(id.to_owned(), *volume)) {
                Some(first) => image.check_equals(first).context(self.volumes[*volume])?,
                None => new.push((*volume, image.clone())),
            }
        }
        self.timeline().check(&new, steps)?;
        seen.extend(new.into_iter().map(|(volume, image)| ((id.to_owned(), volume), image)));
        Ok(())
    }

    /// Starts the client, which first checks the volumes. `targets` has the addresses of each volume.
    pub(crate) fn start(&self, targets: Vec<Vec<String>>, may_be_full: MayBeFull) {
        let seed = mix(self.seed ^ self.now() as u64);
        *locked(&self.writer) = Some(Running::start(Arc::clone(&self.timeline), targets, may_be_full, seed));
    }

    /// Waits until the client has flushed and left.
    pub(crate) fn stop(&self) -> Result<()> {
        let writer = locked(&self.writer).take();
        writer.map_or(Ok(()), Running::stop).with_context(|| format!("the client of {}", self.names()))
    }

    pub(crate) fn is_stopped(&self) -> bool {
        locked(&self.writer).is_none()
    }

    /// How often the client has flushed. Fails if it has found something.
    pub(crate) fn flushes(&self) -> Result<u64> {
        let flushes = locked(&self.writer).as_mut().map_or(Ok(0), Running::flushes);
        flushes.with_context(|| format!("the client of {}", self.names()))
    }
}
