//! What this node remembers of a replica's metadata, in its own directory and not on the replica's disk: how often it
//! was written. A disk that was set back to an earlier state (by a hypervisor, LVM or ZFS) was written less often, and
//! so gives itself away.
//!
//! A write is durable first, then it is remembered. A stop in between leaves a number here that is too low, which costs
//! nothing; one that is too high would have a good copy compared. So the number of a replica that is made anew goes
//! before its metadata.
//!
//! The number with which a run begins is not remembered: if the disk was set back, only the first superblock of the run
//! says so there, and until that is durable the higher number is needed.
//!
//! A file of its own beside the control store, not a table in it: a store that fails a write is not trusted again, and
//! votes are not to wait for this.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use blkrepl_engine::durable;
use blkrepl_engine::reactor::VolumeHooks;
use blkrepl_engine::replica::Event;
use blkrepl_engine::types::{Epoch, NodeId, Proposal, ReplicaStatus, VolumeId, Written};

/// Time until the number is remembered for the first time, twice as long each time after that.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest time between a write and when it is remembered.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// No epoch is remembered here: the number is forgotten before the metadata is made anew.
fn written(writes: u64, boot: u64) -> Written {
    Written { boot, epoch: Epoch(u64::MAX), writes }
}

/// Where the number of one replica is kept.
#[derive(Clone, Debug)]
pub(super) struct Memory {
    path: PathBuf,
}

impl Memory {
    /// Of a volume, in the node's directory.
    pub(super) fn new(dir: &Path, volume: &str) -> Self {
        Self { path: dir.join(format!("{volume}.writes")) }
    }

    /// What is remembered of the replica of this volume; nothing if that is damaged.
    pub(super) fn read(&self, volume: VolumeId) -> Option<Written> {
        let text = fs::read_to_string(&self.path).ok()?;
        let [of, writes, boot] = text.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let of = VolumeId(u128::from_str_radix(of, 16).ok()?);
        let newest = written(writes.parse().ok()?, boot.parse().ok()?);
        (of == volume).then_some(newest)
    }

    /// To be called before metadata is made anew, which is written less often than the old.
    ///
    /// # Errors
    /// The file system's.
    pub(super) fn forget(&self) -> io::Result<()> {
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
            tracing::warn!(file = %self.path.display(), %error, "a disk that is set back may go unnoticed");
        }
        done.is_ok()
    }
}

/// Remembers the number of a replica that runs, until it is dropped. That waits until the last number is remembered.
pub(super) struct Keeper {
    end: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Keeper {
    /// `writes` counts while the replica runs, which it does not yet; `boot` is this run's.
    pub(super) fn start(
        memory: Memory,
        volume: VolumeId,
        boot: u64,
        writes: Arc<AtomicU64>,
    ) -> io::Result<Self> {
        let (end, ended) = channel::<()>();
        // The first write of a run is its superblock.
        let mut known = writes.load(Ordering::Relaxed);
        let keep = move || {
            let mut pause = PAUSE_MIN;
            loop {
                let more = matches!(ended.recv_timeout(pause), Err(RecvTimeoutError::Timeout));
                pause = (pause * 2).min(PAUSE_MAX);
                let now = writes.load(Ordering::Relaxed);
                if known != now && memory.write(volume, written(now, boot)) {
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

impl Drop for Keeper {
    fn drop(&mut self) {
        drop(self.end.take());
        if let Some(thread) = self.thread.take() {
            // It has said what went wrong.
            let _ended = thread.join();
        }
    }
}

/// Hooks that keep a [`Keeper`] for as long as the volume's thread has its files: it is dropped before the volume
/// counts as stopped.
pub(super) struct Kept<H> {
    pub(super) hooks: Box<H>,
    pub(super) _keeper: Keeper,
}

impl<H: VolumeHooks> VolumeHooks for Kept<H> {
    fn propose(&mut self, proposal: Proposal) {
        self.hooks.propose(proposal);
    }
    fn event(&mut self, event: Event) {
        self.hooks.event(event);
    }
    fn session_lost(&mut self, node: NodeId) {
        self.hooks.session_lost(node);
    }
    fn status_changed(&mut self, status: Arc<ReplicaStatus>) {
        self.hooks.status_changed(status);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_number_is_remembered_until_it_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let memory = Memory::new(dir.path(), "vol0");
        assert_eq!(memory.read(VolumeId(7)), None);
        let writes = Arc::new(AtomicU64::new(3));
        let keeper = Keeper::start(memory.clone(), VolumeId(7), 2, Arc::clone(&writes)).unwrap();
        writes.store(u64::MAX, Ordering::Relaxed);
        drop(keeper);
        assert_eq!(memory.read(VolumeId(7)), Some(written(u64::MAX, 2)));
        assert_eq!(memory.read(VolumeId(8)), None, "of another volume that had this name");
        fs::write(&memory.path, "7 x 2").unwrap();
        assert_eq!(memory.read(VolumeId(7)), None);
        memory.forget().unwrap();
        memory.forget().unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_run_that_wrote_nothing_leaves_the_number_of_the_one_before() {
        let dir = tempfile::tempdir().unwrap();
        let memory = Memory::new(dir.path(), "vol0");
        let before = written(9, 1);
        assert!(memory.write(VolumeId(7), before));
        drop(Keeper::start(memory.clone(), VolumeId(7), 2, Arc::new(AtomicU64::new(3))).unwrap());
        assert_eq!(memory.read(VolumeId(7)), Some(before), "the disk was set back, and does not say so yet");
    }
}
