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
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fs, io};

use blkrepl_core::replica::Event;
use blkrepl_core::types::{Epoch, NodeId, Proposal, ReplicaStatus, VolumeId, Written};
use blkrepl_reactor::VolumeHooks;
use blkrepl_snapshots::Notice;
use blkrepl_storage::durable;

/// Delay before the count is first recorded. The delay doubles each time after that.
const RECORD_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Longest delay between a metadata write and its recording.
const RECORD_INTERVAL_MAX: Duration = Duration::from_secs(10);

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
        match fs::remove_file(&self.path) {
            Ok(()) => durable::sync_directory_of(&self.path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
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

/// A thread that records a running replica's write count. Dropping this value waits until the last count is recorded.
pub(crate) struct WriteCountThread {
    end: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl WriteCountThread {
    /// Starts the recording thread; call this before the replica runs. `writes` is the replica's counter, and `boot` is
    /// this incarnation's boot counter.
    pub(crate) fn start(
        write_count: WriteCountFile,
        volume: VolumeId,
        boot: u64,
        writes: Arc<AtomicU64>,
    ) -> io::Result<Self> {
        let (end, ended) = channel::<()>();
        // Record only counts above the starting count, which stems from before this incarnation. The count first rises
        // when this incarnation writes its superblock.
        let mut known = writes.load(Ordering::Relaxed);
        let keep = move || {
            let mut pause = RECORD_INTERVAL_MIN;
            loop {
                let more = matches!(ended.recv_timeout(pause), Err(RecvTimeoutError::Timeout));
                pause = (pause * 2).min(RECORD_INTERVAL_MAX);
                let now = writes.load(Ordering::Relaxed);
                if known != now && write_count.write(volume, written(now, boot)) {
                    known = now;
                }
                if !more {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name("writes".into()).spawn(keep)?;
        Ok(Self { end: Some(end), thread: Some(thread) })
    }
}

impl Drop for WriteCountThread {
    fn drop(&mut self) {
        drop(self.end.take());
        if let Some(thread) = self.thread.take() {
            // The thread has logged any error itself.
            let _ended = thread.join();
        }
    }
}

/// Hooks that own a [`WriteCountThread`] while the volume's thread has its files open. The `WriteCountThread` is
/// dropped before the volume counts as stopped.
pub(crate) struct HooksWithWriteCount<H> {
    pub(crate) hooks: Box<H>,
    pub(crate) _thread: WriteCountThread,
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_number_is_remembered_until_it_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let write_count = WriteCountFile::new(dir.path(), "vol0");
        assert_eq!(write_count.read(VolumeId(7)), None);
        let writes = Arc::new(AtomicU64::new(3));
        let thread =
            WriteCountThread::start(write_count.clone(), VolumeId(7), 2, Arc::clone(&writes)).unwrap();
        writes.store(u64::MAX, Ordering::Relaxed);
        drop(thread);
        assert_eq!(write_count.read(VolumeId(7)), Some(written(u64::MAX, 2)));
        assert_eq!(write_count.read(VolumeId(8)), None, "of another volume that had this name");
        fs::write(&write_count.path, "7 x 2").unwrap();
        assert_eq!(write_count.read(VolumeId(7)), None);
        write_count.forget().unwrap();
        write_count.forget().unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_run_that_wrote_nothing_leaves_the_number_of_the_one_before() {
        let dir = tempfile::tempdir().unwrap();
        let write_count = WriteCountFile::new(dir.path(), "vol0");
        let before = written(9, 1);
        assert!(write_count.write(VolumeId(7), before));
        drop(
            WriteCountThread::start(write_count.clone(), VolumeId(7), 2, Arc::new(AtomicU64::new(3)))
                .unwrap(),
        );
        assert_eq!(
            write_count.read(VolumeId(7)),
            Some(before),
            "the disk was set back, and does not say so yet"
        );
    }
}
