//! Records how often a replica's metadata was written, in the node's directory rather than on the replica's disk. A
//! disk that was rolled back (by a hypervisor, LVM or ZFS) shows a lower count, and is detected that way.
//!
//! A write becomes durable first, and is recorded afterwards. A crash in between leaves a count here that is too low,
//! which is harmless. A count that is too high would cause a full comparison of a good copy, so the count is removed
//! before a replica's metadata is recreated.
//!
//! The count with which an incarnation starts is not recorded. If the disk was rolled back, the disk records that only
//! in the incarnation's first superblock, and until that superblock is durable the old, higher count is needed.
//!
//! The count is in a separate file rather than in the control store: a store that fails a write is not trusted again,
//! and Raft votes must not wait for these writes.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fs, io};

use blkrepl_core::replica::Event;
use blkrepl_core::types::{Epoch, NodeId, Proposal, ReplicaStatus, VolumeId, Written};
use blkrepl_host::sync::lock;
use blkrepl_reactor::VolumeHooks;
use blkrepl_snapshots::Notice;
use blkrepl_storage::durable;

/// Builds a `Written` with the highest epoch, so that the count applies to metadata of any epoch. That is safe because
/// the count is removed before the metadata is recreated.
fn written(writes: u64, boot: u64) -> Written {
    Written { boot, epoch: Epoch(u64::MAX), writes }
}

/// The file that records the write count of one replica.
#[derive(Clone, Debug)]
pub(crate) struct WriteCountFile {
    path: PathBuf,
}

impl WriteCountFile {
    /// The record of a volume in the node's directory `dir`.
    pub(crate) fn new(dir: &Path, volume: &str) -> Self {
        Self { path: dir.join(format!("{volume}.writes")) }
    }

    /// The recorded count of this volume's replica; `None` if the record is missing, damaged or another volume's.
    pub(crate) fn read(&self, volume: VolumeId) -> Option<Written> {
        let text = fs::read_to_string(&self.path).ok()?;
        let [of, writes, boot] = text.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let of = VolumeId(u128::from_str_radix(of, 16).ok()?);
        let newest = written(writes.parse().ok()?, boot.parse().ok()?);
        (of == volume).then_some(newest)
    }

    /// Removes the count. Call this before metadata is recreated, because the new metadata has a lower count.
    ///
    /// # Errors
    /// An error of the file system.
    pub(crate) fn forget(&self) -> io::Result<()> {
        durable::remove(&self.path)
    }

    fn write(&self, volume: VolumeId, newest: Written) -> bool {
        let Written { writes, boot, .. } = newest;
        let done = durable::replace(&self.path, format!("{:032x} {writes} {boot}\n", volume.0).as_bytes());
        if let Err(error) = &done {
            tracing::warn!(
                file = %self.path.display(),
                %error,
                "cannot record the number of metadata writes, so a rollback of the disk may go unnoticed"
            );
        }
        done.is_ok()
    }
}

/// The write count of an open replica, and its record in the node's directory.
pub struct WriteCount {
    file: WriteCountFile,
    volume: VolumeId,
    /// The boot counter of this incarnation.
    boot: u64,
    now: Arc<AtomicU64>,
    /// The count with which the replica began to run, which stems from before this incarnation.
    first: AtomicU64,
    /// The count that was recorded last, or else `first`.
    recorded: AtomicU64,
    /// Whether the replica runs; at other times its metadata may be recreated. Held while the file is written.
    runs: Mutex<bool>,
}

impl WriteCount {
    pub(crate) fn new(file: WriteCountFile, volume: VolumeId, boot: u64, now: Arc<AtomicU64>) -> Self {
        Self {
            file,
            volume,
            boot,
            now,
            first: Default::default(),
            recorded: Default::default(),
            runs: Default::default(),
        }
    }

    /// Notes the starting count; call this before the replica runs. The count first rises when this incarnation writes
    /// its superblock.
    pub(crate) fn begin(&self) {
        let first = self.now.load(Ordering::Relaxed);
        self.first.store(first, Ordering::Relaxed);
        self.recorded.store(first, Ordering::Relaxed);
        *self.runs() = true;
    }

    /// The count, once this incarnation has written. The starting count is never given out: if the disk was rolled
    /// back, it would replace the evidence of that, which the disk itself has only from its next superblock on.
    pub fn get(&self) -> Option<u64> {
        Some(self.now.load(Ordering::Relaxed)).filter(|now| *now != self.first.load(Ordering::Relaxed))
    }

    /// True if [`Self::record`] has something to write. Never blocks.
    pub fn is_due(&self) -> bool {
        self.now.load(Ordering::Relaxed) != self.recorded.load(Ordering::Relaxed)
    }

    /// Records the count, if it has changed and the replica still runs.
    pub fn record(&self) {
        self.record_and(true);
    }

    fn record_and(&self, goes_on: bool) {
        let mut runs = self.runs();
        let now = self.now.load(Ordering::Relaxed);
        let is_new = now != self.recorded.load(Ordering::Relaxed);
        if *runs && is_new && self.file.write(self.volume, written(now, self.boot)) {
            self.recorded.store(now, Ordering::Relaxed);
        }
        *runs &= goes_on;
    }

    fn runs(&self) -> MutexGuard<'_, bool> {
        lock(&self.runs)
    }
}

/// Hooks that record the last count when they are dropped, which is before the volume counts as stopped.
pub(crate) struct HooksWithWriteCount<H> {
    pub(crate) hooks: Box<H>,
    pub(crate) count: Arc<WriteCount>,
}

impl<H> Drop for HooksWithWriteCount<H> {
    fn drop(&mut self) {
        self.count.record_and(false);
    }
}

impl<H: VolumeHooks> VolumeHooks for HooksWithWriteCount<H> {
    fn propose(&mut self, proposal: Proposal) {
        self.hooks.propose(proposal);
    }
    fn event(&mut self, event: Event) {
        self.hooks.event(event);
    }
    fn session_lost(&mut self, node: NodeId) {
        self.hooks.session_lost(node);
    }
    fn refused(&mut self, reason: &'static str, text: &str) {
        self.hooks.refused(reason, text);
    }
    fn status_changed(&mut self, status: Arc<ReplicaStatus>) {
        self.hooks.status_changed(status);
    }
    fn snapshot_notice(&mut self, notice: Notice) {
        self.hooks.snapshot_notice(notice);
    }
    fn has_store_2(&self) -> bool {
        self.hooks.has_store_2()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running(file: &WriteCountFile, writes: &Arc<AtomicU64>) -> HooksWithWriteCount<()> {
        let count = Arc::new(WriteCount::new(file.clone(), VolumeId(7), 2, Arc::clone(writes)));
        count.begin();
        HooksWithWriteCount { hooks: Box::new(()), count }
    }

    #[test]
    fn the_last_number_is_remembered_until_it_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let write_count = WriteCountFile::new(dir.path(), "vol0");
        assert_eq!(write_count.read(VolumeId(7)), None);
        let writes = Arc::new(AtomicU64::new(3));
        let hooks = running(&write_count, &writes);
        let count = Arc::clone(&hooks.count);
        writes.store(4, Ordering::Relaxed);
        assert!(count.is_due());
        count.record();
        assert_eq!((write_count.read(VolumeId(7)), count.is_due()), (Some(written(4, 2)), false));
        writes.store(u64::MAX, Ordering::Relaxed);
        drop(hooks);
        assert_eq!(write_count.read(VolumeId(7)), Some(written(u64::MAX, 2)));
        assert_eq!(write_count.read(VolumeId(8)), None, "of another volume that had this name");
        fs::write(&write_count.path, "7 x 2").unwrap();
        assert_eq!(write_count.read(VolumeId(7)), None);
        write_count.forget().unwrap();
        write_count.forget().unwrap();
        writes.store(5, Ordering::Relaxed);
        // The replica has stopped, and its metadata may have been recreated.
        count.record();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_run_that_wrote_nothing_leaves_the_number_of_the_one_before() {
        let dir = tempfile::tempdir().unwrap();
        let write_count = WriteCountFile::new(dir.path(), "vol0");
        let before = written(9, 1);
        assert!(write_count.write(VolumeId(7), before));
        let hooks = running(&write_count, &Arc::new(AtomicU64::new(3)));
        assert_eq!(hooks.count.get(), None);
        drop(hooks);
        assert_eq!(
            write_count.read(VolumeId(7)),
            Some(before),
            "the disk was set back, and does not say so yet"
        );
    }
}
