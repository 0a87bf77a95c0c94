//! Finds the holes in the data object, with `SEEK_HOLE` and `SEEK_DATA` of lseek(2).
//!
//! io_uring has no such operation, and lseek may block: it may read the disk, and on ext4 it waits while a hole is
//! being punched, which in turn waits for writes in flight. A separate thread therefore searches, and wakes the
//! volume when it has the result. The search thread starts with the first search and ends when the volume is
//! idle. If the search thread hangs, only searches hang.
//!
//! The search runs only on file systems whose `SEEK_HOLE` is known to account for recent writes. On other file systems,
//! on a block device, and when lseek fails, all blocks are reported as data. lseek moves the file position, which is
//! harmless: all other I/O gives an explicit offset.
//!
//! Invariant: a block is reported as a hole only if the whole block is a hole and lies before the end of the file.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use blkrepl_core::replica::{DiskDone, DiskOpId, DiskResult, Stretch};
use blkrepl_core::types::BlockRange;
use rustix::fs::SeekFrom;

/// File systems whose reports of holes are trusted: ext4 (and ext2 and ext3), XFS, btrfs, tmpfs.
const TRUSTED: [rustix::fs::FsWord; 4] =
    [libc::EXT4_SUPER_MAGIC, libc::XFS_SUPER_MAGIC, libc::BTRFS_SUPER_MAGIC, libc::TMPFS_MAGIC];

/// A request to find the holes in one block range.
struct HoleSearch {
    id: DiskOpId,
    blocks: BlockRange,
    max: usize,
}

/// Wakes the volume, so that it polls for results.
pub(super) type Waker = Arc<dyn Fn() + Send + Sync>;

/// Searches one file for holes, on a separate thread.
pub(super) struct Searcher {
    file: Rc<OwnedFd>,
    block: u64,
    waker: Waker,
    /// The queue to the search thread. `None` while there is no such thread, also if it could not be started.
    jobs: Option<Sender<HoleSearch>>,
    answers: (Sender<DiskDone>, Receiver<DiskDone>),
    /// The number of searches whose result [`Self::poll`] has not returned yet.
    waiting: usize,
}

impl Searcher {
    /// Creates a searcher that calls `waker` whenever a result is ready. `block` is the block size in bytes.
    pub(super) fn new(file: Rc<OwnedFd>, block: u64, waker: Waker) -> Self {
        Self { file, block, waker, jobs: None, answers: channel(), waiting: 0 }
    }

    /// Begins a search for at most `max` stretches of data or holes; [`Self::poll`] returns the result.
    pub(super) fn start(&mut self, id: DiskOpId, blocks: BlockRange, max: usize) {
        self.waiting += 1;
        if self.jobs.is_none() {
            self.jobs = self.make_thread();
        }
        let job = HoleSearch { id, blocks, max };
        let refused = match &self.jobs {
            Some(jobs) => jobs.send(job).err().map(|error| error.0),
            None => Some(job),
        };
        if let Some(job) = refused {
            self.jobs = None;
            let done = DiskDone::new(id, Ok(DiskResult::Extents(all_data(job.blocks))));
            self.answers.0.send(done).expect("the receiver lives as long as this");
            (self.waker)();
        }
    }

    /// The result of the next finished search, if any.
    pub(super) fn poll(&mut self) -> Option<DiskDone> {
        if self.waiting == 0 {
            return None;
        }
        let answer = self.answers.1.try_recv().ok()?;
        self.waiting -= 1;
        Some(answer)
    }

    /// Ends the search thread, once it has finished its searches.
    pub(super) fn rest(&mut self) {
        self.jobs = None;
    }

    fn make_thread(&self) -> Option<Sender<HoleSearch>> {
        let (jobs, queue) = channel::<HoleSearch>();
        let block = self.block;
        let answers = self.answers.0.clone();
        let waker = Arc::clone(&self.waker);
        let search = |file: OwnedFd| {
            move || {
                let trusted = is_trusted(&file);
                // The search thread ends when the `Searcher` closes the job channel.
                while let Ok(HoleSearch { id, blocks, max }) = queue.recv() {
                    let found = if trusted { stretches(&file, block, blocks, max) } else { None };
                    let found = found.unwrap_or_else(|| all_data(blocks));
                    if answers.send(DiskDone::new(id, Ok(DiskResult::Extents(found)))).is_err() {
                        return;
                    }
                    waker();
                }
            }
        };
        let thread = std::thread::Builder::new().name("blkrepl-holes".into());
        match self.file.try_clone().and_then(|file| thread.spawn(search(file))) {
            Ok(_detached) => Some(jobs),
            Err(error) => {
                tracing::warn!(%error, "cannot start a thread to search for holes, so all blocks are reported as data");
                None
            }
        }
    }
}

fn is_trusted(file: &OwnedFd) -> bool {
    let system = rustix::fs::fstatfs(file);
    system.is_ok_and(|system| TRUSTED.contains(&system.f_type))
}

/// True if zeroing a range of the file at `path` frees its space, because its file system is known to punch holes.
/// False for a block device, and for an unknown file system.
#[must_use]
pub fn makes_holes(path: &Path) -> bool {
    let open = std::fs::File::open(path);
    open.is_ok_and(|file| file.metadata().is_ok_and(|meta| meta.is_file()) && is_trusted(&file.into()))
}

/// Splits `blocks` of the file at `path` into at most `max` stretches of data or holes, from the first block on.
/// `block` is the block size in bytes. Blocks the calling thread.
#[must_use]
pub fn stretches_of(path: &Path, block: u64, blocks: BlockRange, max: usize) -> Vec<Stretch> {
    let file = path.is_file().then(|| std::fs::File::open(path).ok()).flatten().map(OwnedFd::from);
    let found = file.filter(is_trusted).and_then(|file| stretches(&file, block, blocks, max));
    found.unwrap_or_else(|| all_data(blocks))
}

/// Reports all of `blocks` as data. This is the result when holes cannot be detected.
fn all_data(blocks: BlockRange) -> Vec<Stretch> {
    vec![Stretch { count: blocks.count, hole: false }]
}

/// Splits `blocks` into at most `max` stretches, from the first block on. `None` if the file's size is unknown.
fn stretches(file: &OwnedFd, block: u64, blocks: BlockRange, max: usize) -> Option<Vec<Stretch>> {
    let size = u64::try_from(rustix::fs::fstat(file).ok()?.st_size).ok()?;
    let mut holes = Holes { seek: |to| seek(file, to), size, block, at: blocks.start.0 * block };
    let end = blocks.end() * block;
    let mut found: Vec<Stretch> = Vec::new();
    while holes.at < end && found.len() < max {
        let begin = holes.at;
        let hole = holes.go_on(end);
        let count = (holes.at - begin) / block;
        match found.last_mut() {
            Some(last) if last.hole == hole => last.count += count,
            _ => found.push(Stretch { count, hole }),
        }
    }
    Some(found)
}

/// Seeks to the next data or hole, and returns its offset. [`None`] if there is none before the end of the file.
fn seek(file: &OwnedFd, to: SeekFrom) -> Result<Option<u64>, rustix::io::Errno> {
    match rustix::fs::seek(file, to) {
        Ok(at) => Ok(Some(at)),
        Err(rustix::io::Errno::NXIO) => Ok(None),
        Err(error) => Err(error),
    }
}

/// A cursor that scans a file for holes and data.
struct Holes<S> {
    seek: S,
    /// The file's size in bytes. Anything beyond it cannot be read, and does not count as a hole.
    size: u64,
    block: u64,
    /// The current byte offset, a multiple of the block size.
    at: u64,
}

impl<S: Fn(SeekFrom) -> Result<Option<u64>, rustix::io::Errno>> Holes<S> {
    /// Advances to the end of the hole or data at the current offset: by at least one block, and at most to `end` (a
    /// block boundary). Returns true for a hole.
    fn go_on(&mut self, end: u64) -> bool {
        let begin = self.at;
        let readable = self.size / self.block * self.block;
        // A block that holds any data counts as data, and so does a block for which the seek fails.
        let data = match (self.seek)(SeekFrom::Data(begin)) {
            Ok(Some(at)) => at / self.block * self.block,
            Ok(None) => readable,
            Err(_) => begin,
        };
        let data = data.min(readable).min(end);
        if data > begin {
            self.at = data;
            return true;
        }
        let hole = match (self.seek)(SeekFrom::Hole(begin)) {
            Ok(Some(at)) => at,
            Ok(None) | Err(_) => end,
        };
        // The block in which the hole begins counts as data, and so does the current block in any case.
        self.at = hole.min(end).next_multiple_of(self.block).clamp(begin + self.block, end);
        false
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A model of lseek on a file with the content `bytes`, in which each zero byte is a hole.
    fn model(bytes: &[u8], to: SeekFrom) -> Option<u64> {
        let (from, data) = match to {
            SeekFrom::Data(at) => (at, true),
            SeekFrom::Hole(at) => (at, false),
            other => panic!("{other:?}"),
        };
        let len = bytes.len() as u64;
        if from >= len {
            return None;
        }
        let found = (from..len).find(|at| (bytes[*at as usize] != 0) == data);
        if data { found } else { Some(found.unwrap_or(len)) }
    }

    proptest! {
        /// Uses blocks of 4 bytes, and a file with random holes that may end before the searched range does.
        #[test]
        fn only_whole_blocks_of_holes_before_the_end_of_the_file_are_holes(
            bytes in prop::collection::vec(prop_oneof![3 => Just(0u8), 1 => Just(1u8)], 0..80),
            start in 0u64..10, count in 1u64..20, broken in prop::bool::weighted(0.1),
        ) {
            let seek = |to| if broken { Err(rustix::io::Errno::IO) } else { Ok(model(&bytes, to)) };
            let mut holes = Holes { seek, size: bytes.len() as u64, block: 4, at: start * 4 };
            let end = (start + count) * 4;
            while holes.at < end {
                let begin = holes.at;
                let hole = holes.go_on(end);
                prop_assert!(holes.at > begin && holes.at <= end && holes.at % 4 == 0);
                for block in (begin..holes.at).step_by(4) {
                    let content = bytes.get(block as usize..block as usize + 4);
                    let is_hole = content.is_some_and(|b| b == [0; 4]);
                    prop_assert!(!hole || is_hole, "block at {} is called a hole", block);
                }
                prop_assert!(!(broken && hole));
            }
        }
    }

    #[test]
    fn a_file_system_that_is_not_known_is_not_asked() {
        let proc = OwnedFd::from(std::fs::File::open("/proc/self/status").unwrap());
        assert!(!is_trusted(&proc) && !makes_holes(Path::new("/proc/self/status")));
        assert!(!makes_holes(Path::new("/dev/null")) && !makes_holes(Path::new("/nowhere")));
    }
}
