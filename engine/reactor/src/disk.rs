//! Carries out the core's disk operations on the data object, the store, their metadata files and their sums.
//!
//! One [`DiskOp`] becomes one or more ring operations. A short read or write is continued. If the file system refuses
//! O_DIRECT, the file is switched to buffered I/O with a warning. If it cannot punch holes, zeroes are written instead.
//! Each operation completes exactly once, however late. No operation is cancelled, and none is retried after an I/O
//! error, not even a flush.
//!
//! Invariants: an operation holds its buffers from start to end. A request for blocks outside the volume, for unaligned
//! metadata or with too short a buffer is a bug in the core, and makes the volume fail.
//!
//! Never does: ordering operations against each other (the core waits for completions), caching.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use blkrepl_core::meta::{DataIdentity, Layout, META_GROUP_LEN, Part, STORE_META_START, SUPERBLOCKS_END};
use blkrepl_core::replica::{
    Digest, DiskDone, DiskErrorKind, DiskOp, DiskOpId, DiskRequest, DiskResult, SumValues, SumsOp,
};
use blkrepl_core::rising_map::RisingMap;
use blkrepl_core::tally::Histogram;
use blkrepl_core::types::{BlockRange, Geometry, Nanos, STORE_OFFSET, STORE_START, Store, SumKind};
use blkrepl_core::wire::BufId;
use blkrepl_storage::{OpenFile, OpenStore, STORE_HEADER_LEN, VolumeFiles};
use rustix::fs::{AtFlags, FileType, OFlags, StatxFlags};

use crate::buffers::Buffers;
use crate::digests::{read_result, sums_of};
use crate::extend::Extender;
use crate::holes::{Searcher, Waker};
use crate::memory::ALIGN;
use crate::meters::Meters;
use crate::ring::{Io, RingToken, Span};
use crate::store::{StoreDone, StoreJob, StoreKeeper};
use crate::sums::{SumsJob, SumsKeeper};

/// Bytes of zeroes written at a time where holes cannot be punched.
const ZERO_CHUNK: usize = 1 << 20;

pub(super) const TRUNCATED: &str = "the file is shorter than the volume, something truncated it while in use; \
    replace this replica";

/// An open file or device.
struct Object {
    file: Rc<OwnedFd>,
    path: PathBuf,
    /// O_DIRECT is on.
    direct: bool,
    /// True until the file system has refused to punch a hole.
    punch: bool,
    /// The file is on tmpfs, so a flush never blocks.
    in_memory: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DiskFile {
    Data,
    Meta,
    Store,
    StoreMeta,
    Sums(Part),
}

/// The open files of a store.
struct StoreObjects {
    object: Object,
    meta: Object,
    identity: DataIdentity,
    /// A write to the object may not be stable yet. The copier's writes are, so a flush seldom has to include the
    /// store.
    is_unflushed: bool,
}

/// The open files of a replica.
struct Objects {
    data: Object,
    meta: Object,
    store: Option<StoreObjects>,
    sums: [Option<Object>; 2],
}

impl StoreObjects {
    fn new(open: OpenStore) -> Self {
        let mut object = Object::new(open.object);
        // A hole in the file would give up reserved space.
        object.punch = rustix::fs::fstat(&*object.file)
            .is_ok_and(|found| FileType::from_raw_mode(found.st_mode).is_block_device());
        Self { object, meta: Object::new(open.meta), identity: open.identity, is_unflushed: true }
    }
}

impl Objects {
    /// Another descriptor of a part's file of sums, if there is that file.
    fn copy_of_sums(&self, part: Part) -> Option<std::io::Result<OwnedFd>> {
        self.sums[part as usize].as_ref().map(|sums| sums.file.try_clone())
    }

    fn get(&mut self, file: DiskFile) -> &mut Object {
        match (file, &mut self.store) {
            (DiskFile::Data, _) => &mut self.data,
            (DiskFile::Meta, _) => &mut self.meta,
            (DiskFile::Store, Some(store)) => &mut store.object,
            (DiskFile::StoreMeta, Some(store)) => &mut store.meta,
            (DiskFile::Sums(part), _) => {
                self.sums[part as usize].as_mut().expect("a file of sums exists while it is used")
            }
            (_, None) => panic!("disk operation on a store that does not exist"),
        }
    }
}

/// A read or write between a buffer and the data object or the metadata file.
struct Transfer {
    target: DiskFile,
    /// Byte offset in the file or device.
    at: u64,
    span: Span,
    done: usize,
    /// `None` for a read, `Some(durable)` for a write.
    write: Option<bool>,
    /// Whether the transfer was last submitted with O_DIRECT.
    direct: bool,
}

/// The outcome of one step of an operation.
enum StepOutcome {
    /// The operation has more to do, and must be submitted again.
    Again,
    /// The operation has succeeded.
    Finished,
    Failed(DiskErrorKind),
}

enum DiskOperation {
    Read {
        transfer: Transfer,
        digest: Digest,
    },
    Edges(Edges),
    Write(Transfer),
    Zero(Zero),
    /// Flushes the data object, and then the store if the second field is true.
    Flush(DiskFile, bool),
}

impl DiskOperation {
    fn file(&self) -> DiskFile {
        match self {
            Self::Read { transfer, .. } | Self::Write(transfer) | Self::Edges(Edges { transfer, .. }) => {
                transfer.target
            }
            Self::Zero(Zero { target, .. }) | Self::Flush(target, _) => *target,
        }
    }

    /// The sums of the blocks that the operation has read or written. They come from the reactor's own buffers, which
    /// no client can change.
    fn sums(&self, wants: &[SumKind], buffers: &mut Buffers, block: usize) -> SumValues {
        match self {
            Self::Read { transfer, .. } | Self::Write(transfer) if wants == [SumKind::Hash] => {
                SumValues::from(&buffers.hashes(transfer.span.buf)[..transfer.span.len / block])
            }
            Self::Read { transfer, .. } | Self::Write(transfer) => {
                sums_of(wants, buffers.bytes(transfer.span.buf)[..transfer.span.len].chunks(block))
            }
            Self::Edges(edges) => {
                let bounce = buffers.bytes(edges.transfer.span.buf);
                let last_end = edges.last_end(block);
                let read =
                    [(edges.head, &bounce[..block]), (edges.tail, &bounce[last_end - block..last_end])];
                sums_of(wants, read.into_iter().filter(|(edge, _)| *edge > 0).map(|(_, bytes)| bytes))
            }
            Self::Zero(_) | Self::Flush(..) => SumValues::new(),
        }
    }

    fn histogram<'m>(&self, meters: &'m Meters) -> Option<&'m Histogram> {
        match (self, self.file()) {
            (Self::Edges(_), _) | (_, DiskFile::Sums(_)) => None,
            (_, DiskFile::Meta | DiskFile::StoreMeta) => Some(&meters.metadata_writes),
            (Self::Read { .. }, _) => Some(&meters.disk_reads),
            (Self::Write(_) | Self::Zero(_), _) => Some(&meters.disk_writes),
            (Self::Flush(..), _) => Some(&meters.disk_flushes),
        }
    }

    fn uses_store(&self) -> bool {
        matches!(self.file(), DiskFile::Store | DiskFile::StoreMeta) || matches!(self, Self::Flush(_, true))
    }
}

/// Fills the unwritten head and tail of a partial-block write: reads the first and the last block into a bounce buffer,
/// and copies the missing bytes from there.
struct Edges {
    buf: BufId,
    blocks: BlockRange,
    head: usize,
    tail: usize,
    transfer: Transfer,
    /// The last block still needs a read of its own.
    last_pending: bool,
}

struct Zero {
    target: DiskFile,
    at: u64,
    len: u64,
    durable: bool,
    step: ZeroStep,
}

enum ZeroStep {
    Punch,
    /// Writing zeroes, chunk by chunk; `done` bytes were written by the chunks before this one.
    Write {
        transfer: Transfer,
        done: u64,
    },
    Flush,
}

static META_WRITES: AtomicU64 = AtomicU64::new(0);

/// The sum of the metadata writes that all replicas in this process have counted. While it stays the same, so does the
/// count of each replica.
pub fn meta_writes() -> u64 {
    META_WRITES.load(Ordering::Acquire)
}

/// Counts the durable writes of superblock and intent map, as [`Image::writes`](blkrepl_core::meta::Image::writes)
/// does.
pub(super) struct MetaWrites {
    total: Arc<AtomicU64>,
    layout: Layout,
    /// One of the two superblock copies has been written, and the other not yet.
    half: bool,
}

impl MetaWrites {
    pub(super) fn new(layout: Layout, total: Arc<AtomicU64>) -> Self {
        Self { total, layout, half: false }
    }

    /// Counts a completed durable write of `len` bytes at offset `at` of the metadata file. The two superblock copies
    /// count as one write. A write of several bitmap groups at once only prepares for a larger volume, and does not
    /// count.
    pub(super) fn count(&mut self, at: u64, len: usize) {
        if at < SUPERBLOCKS_END {
            self.half = !self.half;
        }
        let of_intents = self.layout.is_intent(at) && len == META_GROUP_LEN;
        if (at < SUPERBLOCKS_END && !self.half) || of_intents {
            self.total.fetch_add(1, Ordering::Relaxed);
            META_WRITES.fetch_add(1, Ordering::Release);
        }
    }
}

/// An operation from its start to its completion.
struct Running {
    operation: DiskOperation,
    /// The kinds of sums that its completion carries.
    wants: &'static [SumKind],
    began: Nanos,
}

/// Runs the disk operations of one volume.
pub(super) struct Disk {
    objects: Objects,
    keeper: StoreKeeper,
    sums_keeper: SumsKeeper,
    /// A new store, or with `None` a removal, that waits until no operation uses the old store.
    replacing: Option<(DiskOpId, Option<Store>)>,
    geometry: Geometry,
    operations: RisingMap<DiskOpId, Running>,
    finished: VecDeque<DiskDone>,
    /// Reads that have their content, and wait for [`Self::hash_next`].
    unhashed: VecDeque<DiskOpId>,
    searcher: Searcher,
    extender: Extender,
    writes: MetaWrites,
    meters: Arc<Meters>,
}

impl Object {
    fn new(open: OpenFile) -> Self {
        Self {
            file: Rc::new(open.fd),
            path: open.path,
            direct: open.direct,
            punch: true,
            in_memory: open.in_memory,
        }
    }

    /// Logs a failed system call and classifies its error. `what` names the call in the log.
    fn failure(&self, error: i32, what: &str, at: u64) -> DiskErrorKind {
        let source = std::io::Error::from_raw_os_error(error);
        tracing::error!(file = %self.path.display(), offset = at, error = %source, "{what} failed");
        kind_of(&source)
    }

    /// True for a regular file of fewer bytes. It asks no server or device, so a disk that hangs does not block it.
    fn is_shorter_than(&self, len: u64) -> bool {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let found = rustix::fs::statx(&*self.file, c"", flags, StatxFlags::TYPE | StatxFlags::SIZE);
        found.is_ok_and(|it| FileType::from_raw_mode(it.stx_mode.into()).is_file() && it.stx_size < len)
    }

    /// Switches the file from O_DIRECT to buffered I/O, and logs a warning.
    fn give_up_direct(&mut self) {
        if !self.direct {
            return;
        }
        self.direct = false;
        let result = rustix::fs::fcntl_getfl(&*self.file)
            .and_then(|flags| rustix::fs::fcntl_setfl(&*self.file, flags - OFlags::DIRECT));
        tracing::warn!(
            file = %self.path.display(), ?result,
            "the file system refuses O_DIRECT for this request: going on with buffered I/O (correct, but slower)"
        );
    }
}

impl Transfer {
    fn new(target: DiskFile, at: u64, span: Span, write: Option<bool>) -> Self {
        Self { target, at, span, done: 0, write, direct: false }
    }

    /// Submits the part of the transfer that is not done yet.
    fn issue(&mut self, object: &Object, io: &mut Io, token: RingToken) {
        self.direct = object.direct;
        let rest =
            Span { buf: self.span.buf, start: self.span.start + self.done, len: self.span.len - self.done };
        let at = self.at + self.done as u64;
        match self.write {
            Some(durable) => io.write(&object.file, rest, at, durable, token),
            None => io.read(&object.file, rest, at, token),
        }
    }

    fn complete(&mut self, object: &mut Object, result: i32) -> StepOutcome {
        let what = if self.write.is_some() { "write" } else { "read" };
        let Ok(count) = usize::try_from(result) else {
            return match -result {
                libc::EINTR | libc::EAGAIN => StepOutcome::Again,
                libc::EINVAL if self.direct => {
                    object.give_up_direct();
                    StepOutcome::Again
                }
                error => StepOutcome::Failed(object.failure(error, what, self.at + self.done as u64)),
            };
        };
        // A short transfer may end in the middle of a sector, but O_DIRECT can continue only at an aligned offset.
        let reached = self.done + count;
        let next = if self.direct && reached < self.span.len { reached / ALIGN * ALIGN } else { reached };
        if next == self.done {
            tracing::error!(
                file = %object.path.display(), offset = self.at + reached as u64,
                missing = self.span.len - reached,
                "{what} ended early: {TRUNCATED}"
            );
            return StepOutcome::Failed(DiskErrorKind::Io);
        }
        self.done = next;
        if self.done == self.span.len { StepOutcome::Finished } else { StepOutcome::Again }
    }
}

impl Disk {
    /// Takes over the open files. `waker` wakes the volume so that it calls [`Self::poll_done`] again.
    pub(super) fn new(files: VolumeFiles, waker: Waker, meters: Arc<Meters>) -> Self {
        let data = Object::new(files.data);
        let block = u64::from(files.geometry.block_size());
        let meta = Object::new(files.meta);
        let object = (Rc::clone(&data.file), data.path.clone());
        let its_meta = Rc::clone(&meta.file);
        let extender = Extender::new(object, its_meta, files.layout, Arc::clone(&waker));
        let keeper = StoreKeeper::new(files.store_place, Arc::clone(&waker));
        let sums_keeper = SumsKeeper::new(meta.path.clone(), Arc::clone(&waker));
        let searcher = Searcher::new(Rc::clone(&data.file), block, waker);
        let store = if files.store.is_some() { files.geometry.store() } else { None };
        Self {
            geometry: files.geometry.with_store(store),
            objects: Objects {
                data,
                meta,
                store: files.store.map(StoreObjects::new),
                sums: files.sums.map(|file| file.map(Object::new)),
            },
            keeper,
            sums_keeper,
            replacing: None,
            operations: RisingMap::new(),
            finished: VecDeque::new(),
            unhashed: VecDeque::new(),
            searcher,
            extender,
            writes: MetaWrites::new(files.layout, files.writes),
            meters,
        }
    }

    /// The volume's geometry as the files were opened, or as they were last extended.
    pub(super) fn geometry(&self) -> Geometry {
        self.geometry
    }

    /// Gives up what an idle volume does not need.
    pub(super) fn rest(&mut self) {
        self.searcher.rest();
    }

    /// The next completion that has not come through the ring.
    pub(super) fn poll_done(&mut self) -> Option<DiskDone> {
        let done = self.finished.pop_front().or_else(|| self.searcher.poll());
        done.or_else(|| self.poll_store()).or_else(|| self.poll_sums()).or_else(|| {
            let (done, room) = self.extender.poll()?;
            self.geometry = room.unwrap_or(self.geometry).with_store(self.geometry.store());
            Some(done)
        })
    }

    fn poll_sums(&mut self) -> Option<DiskDone> {
        let (done, opened) = self.sums_keeper.poll()?;
        if let Some((part, file)) = opened {
            self.objects.sums[part as usize] = Some(Object::new(file));
        }
        Some(done)
    }

    /// Returns the operation for the ring, or begins a job that changes the file as a whole.
    fn start_sums(&mut self, io: &mut Io, id: DiskOpId, part: Part, op: SumsOp) -> Option<DiskOperation> {
        let file = DiskFile::Sums(part);
        let job = match op {
            SumsOp::Read { offset, len } => {
                let span = Span { buf: io.buffers.alloc(len), start: 0, len };
                return Some(DiskOperation::Read {
                    transfer: Transfer::new(file, offset, span, None),
                    digest: Digest::None,
                });
            }
            SumsOp::Write { offset, bytes, durable } => {
                return Some(DiskOperation::Write(groups_write(io, file, offset, &bytes, durable)));
            }
            SumsOp::Flush => return Some(DiskOperation::Flush(file, false)),
            SumsOp::Extend { from, len, fill } => SumsJob::Extend { from, len, fill },
            SumsOp::Create { len, head, fill } => SumsJob::Create { len, head, fill },
            SumsOp::Remove => SumsJob::Remove,
        };
        self.objects.sums[part as usize].take_if(|_| !matches!(job, SumsJob::Extend { .. }));
        self.sums_keeper.start(id, part, job);
        None
    }

    /// Replaces or removes the store once it is unused, and returns the result of any change of the store.
    fn poll_store(&mut self) -> Option<DiskDone> {
        let operations = &self.operations;
        if let Some((id, to)) =
            self.replacing.take_if(|_| !operations.values().any(|running| running.operation.uses_store()))
        {
            self.objects.store = None;
            self.geometry = self.geometry.with_store(None);
            let meta = &self.objects.meta.file;
            let layout = self.writes.layout.grown(&self.geometry);
            let create = |to| Ok(StoreJob::Create { to, meta: meta.try_clone()?, layout });
            self.keeper.start(id, self.geometry, to.map_or(Ok(StoreJob::Remove), create));
        }
        let StoreDone { done, opened, ready } = self.keeper.poll()?;
        self.objects.store = opened.map(StoreObjects::new).or(self.objects.store.take());
        self.geometry = self.geometry.with_store(ready.or(self.geometry.store()));
        Some(done)
    }

    fn extend_store(&mut self, id: DiskOpId, to: Store) {
        let StoreObjects { object, meta, identity, .. } =
            self.objects.store.as_ref().expect("only a store grows");
        let files = object.file.try_clone().and_then(|object| Ok((object, meta.file.try_clone()?)));
        let job = files.map(|(object, meta)| StoreJob::Extend { to, object, meta, identity: *identity });
        self.keeper.start(id, self.geometry, job);
    }

    /// The file that holds `blocks`, and their byte offset and length there. Panics if there are no such blocks.
    fn place(&self, blocks: BlockRange) -> (DiskFile, u64, u64) {
        assert!(self.geometry.contains_blocks(blocks), "disk operation outside the volume: {blocks:?}");
        let bytes = self.geometry.bytes_of(blocks);
        if blocks.start.0 < STORE_START {
            return (DiskFile::Data, bytes.offset, bytes.len);
        }
        (DiskFile::Store, bytes.offset - STORE_OFFSET + STORE_HEADER_LEN, bytes.len)
    }

    /// Like [`Self::place`], but returns the length as a `usize`, for use as a buffer length.
    fn place_in_buffer(&self, blocks: BlockRange) -> (DiskFile, u64, usize) {
        let (file, at, len) = self.place(blocks);
        (file, at, usize::try_from(len).expect("addresses have 64 bits here"))
    }

    /// True if something has truncated the data file, and this write of the last block would give it its length back.
    /// Nothing would show then that the blocks in between are lost.
    fn would_hide_truncation(&self, op: &DiskOp) -> bool {
        let (DiskOp::Write { blocks, .. } | DiskOp::Zero { blocks, .. }) = op else { return false };
        blocks.end() == self.geometry.blocks() && self.objects.data.is_shorter_than(self.geometry.size())
    }

    /// Starts an operation.
    pub(super) fn start(&mut self, io: &mut Io, request: DiskRequest) {
        let id = request.id;
        if self.would_hide_truncation(&request.op) {
            tracing::error!(file = %self.objects.data.path.display(), "write refused: {TRUNCATED}");
            return self.finished.push_back(DiskDone::new(id, Err(DiskErrorKind::Io)));
        }
        let operation = match request.op {
            DiskOp::Read { blocks, digest } => {
                let (file, at, len) = self.place_in_buffer(blocks);
                let span = Span { buf: io.buffers.alloc(len), start: 0, len };
                DiskOperation::Read { transfer: Transfer::new(file, at, span, None), digest }
            }
            DiskOp::FillEdges { buf, blocks, head, tail } => {
                if head == 0 && tail == 0 {
                    return self.finished.push_back(DiskDone::new(id, Ok(DiskResult::Done)));
                }
                DiskOperation::Edges(self.edges(io, buf, blocks, head as usize, tail as usize))
            }
            DiskOp::SumsOf(content) => {
                let blocks = io.buffers.bytes(content.buf)[..content.len as usize].chunks(ALIGN);
                let sums = sums_of(request.wants, blocks);
                return self.finished.push_back(DiskDone { id, result: Ok(DiskResult::Done), sums });
            }
            DiskOp::ZeroBuffer { len } => {
                let buf = io.buffers.alloc(len as usize);
                io.buffers.bytes_mut(buf).fill(0);
                let result = read_result(io.buffers.payload(buf), io.buffers.bytes(buf), Digest::None);
                self.finished.push_back(DiskDone::new(id, Ok(result)));
                return;
            }
            DiskOp::Write { blocks, buf, durable } => {
                let (file, at, len) = self.place_in_buffer(blocks);
                io.buffers.retain(buf);
                let span = Span { buf, start: 0, len };
                DiskOperation::Write(Transfer::new(file, at, span, Some(durable)))
            }
            DiskOp::Zero { blocks, durable } => {
                let (target, at, len) = self.place(blocks);
                let zero = Zero { target, at, len, durable, step: ZeroStep::Punch };
                DiskOperation::Zero(if self.objects.get(target).punch { zero } else { zero.by_writing(io) })
            }
            DiskOp::Extents { blocks, max } => {
                let _checked = self.place(blocks);
                return self.searcher.start(id, blocks, max);
            }
            DiskOp::Extend { from, to } => {
                return self.extender.start(id, from, to, self.objects.copy_of_sums(Part::Volume));
            }
            DiskOp::ProvideStore { from: Some(_), to } => return self.extend_store(id, to),
            DiskOp::ProvideStore { from: None, to } => return self.replacing = Some((id, Some(to))),
            DiskOp::RemoveStore => return self.replacing = Some((id, None)),
            DiskOp::Flush => {
                let store = if self.replacing.is_none() { self.objects.store.as_mut() } else { None };
                DiskOperation::Flush(
                    DiskFile::Data,
                    store.is_some_and(|store| std::mem::take(&mut store.is_unflushed)),
                )
            }
            DiskOp::MetaWrite { offset, bytes } => {
                let in_store = offset.checked_sub(STORE_META_START).map(|at| (DiskFile::StoreMeta, at));
                let (file, at) = in_store.unwrap_or((DiskFile::Meta, offset));
                DiskOperation::Write(groups_write(io, file, at, &bytes, true))
            }
            DiskOp::Sums { part, op } => {
                let Some(operation) = self.start_sums(io, id, part, op) else { return };
                operation
            }
        };
        self.operations.insert(id, Running { operation, wants: request.wants, began: io.now });
        self.issue(io, id);
    }

    fn edges(&self, io: &mut Io, buf: BufId, blocks: BlockRange, head: usize, tail: usize) -> Edges {
        let (file, at, len) = self.place_in_buffer(blocks);
        let block = self.geometry.block_size() as usize;
        assert!(head < block && tail < block && head + tail < len, "edges {head} and {tail} of {len} bytes");
        assert!(file == DiskFile::Data, "the store is written in whole blocks");
        assert!(io.buffers.len(buf) >= len, "a buffer shorter than its blocks");
        io.buffers.retain(buf);
        let bounce = io.buffers.alloc(2 * block);
        // A block that the write covers whole is not read, because it may be unreadable.
        let (first_at, first_len, start, last_pending) = if blocks.count <= 2 && head > 0 && tail > 0 {
            (at, len, 0, false)
        } else if head > 0 {
            (at, block, 0, tail > 0)
        } else {
            (at + (len - block) as u64, block, block, false)
        };
        let span = Span { buf: bounce, start, len: first_len };
        let transfer = Transfer::new(DiskFile::Data, first_at, span, None);
        Edges { buf, blocks, head, tail, transfer, last_pending }
    }

    /// Hands the current step of an operation to the kernel.
    fn issue(&mut self, io: &mut Io, id: DiskOpId) {
        let token = RingToken::Disk(id);
        let Running { operation, .. } = self.operations.get_mut(&id).expect("issued only while it is known");
        let object = self.objects.get(operation.file());
        match operation {
            DiskOperation::Read { transfer, .. }
            | DiskOperation::Write(transfer)
            | DiskOperation::Edges(Edges { transfer, .. })
            | DiskOperation::Zero(Zero { step: ZeroStep::Write { transfer, .. }, .. }) => {
                transfer.issue(object, io, token);
            }
            DiskOperation::Zero(Zero { at, len, step: ZeroStep::Punch, .. }) => {
                io.punch(&object.file, *at, *len, token);
            }
            DiskOperation::Zero(Zero { step: ZeroStep::Flush, .. }) | DiskOperation::Flush(..) => {
                if !object.in_memory {
                    return io.flush(&object.file, token);
                }
                // A flush on tmpfs never blocks. The ring would hand it to a worker thread, and that takes many times
                // longer than the system call.
                let result =
                    rustix::fs::fdatasync(&*object.file).map_or_else(|error| -error.raw_os_error(), |()| 0);
                let done = self.complete(io, id, result);
                self.finished.extend(done);
            }
        }
    }

    /// Handles the ring's completion of one step of an operation. The caller has released the ring's buffer reference.
    /// Returns the result after the last step, unless that is left to [`Self::hash_next`].
    pub(super) fn complete(&mut self, io: &mut Io, id: DiskOpId, result: i32) -> Option<DiskDone> {
        let block = self.geometry.block_size() as usize;
        let Running { operation, began, .. } =
            self.operations.get_mut(&id).expect("only known operations are in the kernel");
        let object = self.objects.get(operation.file());
        let step = match operation {
            DiskOperation::Read { transfer, .. } | DiskOperation::Write(transfer) => {
                transfer.complete(object, result)
            }
            DiskOperation::Edges(edges) => match edges.transfer.complete(object, result) {
                StepOutcome::Finished if edges.last_pending => edges.go_to_last(block),
                step => step,
            },
            DiskOperation::Zero(zero) => zero.complete(object, io, result),
            DiskOperation::Flush(..) if result < 0 => {
                StepOutcome::Failed(object.failure(-result, "flush", 0))
            }
            DiskOperation::Flush(_, false) => StepOutcome::Finished,
            DiskOperation::Flush(_, true) => {
                *operation = DiskOperation::Flush(DiskFile::Store, false);
                StepOutcome::Again
            }
        };
        let failed = match step {
            StepOutcome::Again => {
                self.issue(io, id);
                return None;
            }
            StepOutcome::Finished => None,
            StepOutcome::Failed(kind) => Some(kind),
        };
        if let Some(histogram) = operation.histogram(&self.meters) {
            histogram.record(io.now.since(*began));
        }
        if failed.is_none() && matches!(operation, DiskOperation::Read { digest: Digest::Hashes, .. }) {
            self.unhashed.push_back(id);
            return None;
        }
        Some(self.finish(io, id, failed))
    }

    /// The newest read that [`Self::complete`] has left to [`Self::hash_next`].
    pub(super) fn last_unhashed(&self) -> Option<DiskOpId> {
        self.unhashed.back().copied()
    }

    /// Completes the oldest read that lacks only its [`Digest::Hashes`]. Hashing is slow, so the caller picks the time.
    pub(super) fn hash_next(&mut self, io: &mut Io) -> Option<DiskDone> {
        let id = self.unhashed.pop_front()?;
        Some(self.finish(io, id, None))
    }

    /// Ends an operation: releases its buffers or passes them to the core.
    fn finish(&mut self, io: &mut Io, id: DiskOpId, failed: Option<DiskErrorKind>) -> DiskDone {
        let block = self.geometry.block_size() as usize;
        let Running { operation, wants, .. } =
            self.operations.remove(&id).expect("an operation finishes once");
        if let DiskOperation::Write(Transfer { target: DiskFile::Store, write: Some(false), .. })
        | DiskOperation::Zero(Zero { target: DiskFile::Store, durable: false, .. }) = operation
        {
            self.objects.store.iter_mut().for_each(|store| store.is_unflushed = true);
        }
        let buffers = &mut *io.buffers;
        let has_sums = !wants.is_empty() && failed.is_none();
        let sums = if has_sums { operation.sums(wants, buffers, block) } else { SumValues::new() };
        let done = match operation {
            DiskOperation::Read { transfer: Transfer { target: DiskFile::Sums(_), span, .. }, .. } => {
                let bytes = buffers.bytes(span.buf)[..span.len].to_vec();
                buffers.release(span.buf);
                DiskResult::Bytes(bytes)
            }
            DiskOperation::Read { transfer, digest } => {
                let buf = transfer.span.buf;
                if failed.is_some() {
                    buffers.release(buf);
                    DiskResult::Done
                } else {
                    // The core takes over this operation's reference to the buffer.
                    read_result(buffers.payload(buf), buffers.bytes(buf), digest)
                }
            }
            DiskOperation::Edges(edges) => {
                if failed.is_none() {
                    edges.copy(buffers, block);
                }
                buffers.release(edges.transfer.span.buf);
                buffers.release(edges.buf);
                DiskResult::Done
            }
            DiskOperation::Write(transfer)
            | DiskOperation::Zero(Zero { step: ZeroStep::Write { transfer, .. }, .. }) => {
                if transfer.target == DiskFile::Meta && failed.is_none() {
                    self.writes.count(transfer.at, transfer.span.len);
                }
                buffers.release(transfer.span.buf);
                DiskResult::Done
            }
            DiskOperation::Zero(_) | DiskOperation::Flush(..) => DiskResult::Done,
        };
        DiskDone { id, result: failed.map_or(Ok(done), Err), sums }
    }
}

impl Edges {
    /// Sets up the read of the last block, after the first block has been read.
    fn go_to_last(&mut self, block: usize) -> StepOutcome {
        self.last_pending = false;
        let at = (self.blocks.end() - 1) * block as u64;
        let span = Span { buf: self.transfer.span.buf, start: block, len: block };
        self.transfer = Transfer::new(DiskFile::Data, at, span, None);
        StepOutcome::Again
    }

    /// Where the last block ends in the bounce buffer. If the range is a single block whose head is filled, the block
    /// is in the first half. Otherwise the last block is in the second half.
    fn last_end(&self, block: usize) -> usize {
        if self.blocks.count == 1 && self.head > 0 { block } else { 2 * block }
    }

    /// Copies head and tail from the bounce buffer into the write's buffer.
    fn copy(&self, buffers: &mut Buffers, block: usize) {
        let len = usize::try_from(self.blocks.count).expect("a buffer's blocks") * block;
        let bounce = self.transfer.span.buf;
        let head: Vec<u8> = buffers.bytes(bounce)[..self.head].to_vec();
        let last_end = self.last_end(block);
        let tail: Vec<u8> = buffers.bytes(bounce)[last_end - self.tail..last_end].to_vec();
        let target = &mut buffers.bytes_mut(self.buf)[..len];
        target[..self.head].copy_from_slice(&head);
        target[len - self.tail..].copy_from_slice(&tail);
    }
}

impl Zero {
    /// Makes the operation write zeroes instead of punching a hole.
    fn by_writing(mut self, io: &mut Io) -> Self {
        self.step = self.write_step(io);
        self
    }

    fn write_step(&self, io: &mut Io) -> ZeroStep {
        let len = usize::try_from(self.len).map_or(ZERO_CHUNK, |len| len.min(ZERO_CHUNK));
        let buf = io.buffers.alloc(len);
        io.buffers.bytes_mut(buf).fill(0);
        let span = Span { buf, start: 0, len };
        ZeroStep::Write { transfer: Transfer::new(self.target, self.at, span, Some(self.durable)), done: 0 }
    }

    fn complete(&mut self, data: &mut Object, io: &mut Io, result: i32) -> StepOutcome {
        match &mut self.step {
            ZeroStep::Punch => match -result {
                libc::EINTR | libc::EAGAIN => StepOutcome::Again,
                libc::EOPNOTSUPP | libc::ENOSYS | libc::ENODEV => {
                    if data.punch {
                        tracing::info!(
                            file = %data.path.display(),
                            "holes cannot be punched here: zeroes are written instead, trim gives up no space"
                        );
                    }
                    data.punch = false;
                    self.step = self.write_step(io);
                    StepOutcome::Again
                }
                error if error > 0 => StepOutcome::Failed(data.failure(error, "punching a hole", self.at)),
                _ if self.durable => {
                    self.step = ZeroStep::Flush;
                    StepOutcome::Again
                }
                _ => StepOutcome::Finished,
            },
            ZeroStep::Write { transfer, done } => match transfer.complete(data, result) {
                StepOutcome::Finished => {
                    *done += transfer.span.len as u64;
                    let left = self.len - *done;
                    if left == 0 {
                        return StepOutcome::Finished;
                    }
                    transfer.at = self.at + *done;
                    transfer.done = 0;
                    transfer.span.len =
                        usize::try_from(left).map_or(transfer.span.len, |l| l.min(transfer.span.len));
                    StepOutcome::Again
                }
                step => step,
            },
            ZeroStep::Flush if result < 0 => {
                // Whatever the cause, this flush may have lost other writes, which a lack of space does not imply.
                data.failure(-result, "flush after punching a hole", self.at);
                StepOutcome::Failed(DiskErrorKind::Io)
            }
            ZeroStep::Flush => StepOutcome::Finished,
        }
    }
}

/// Maps a system error to the core's kind of disk error.
pub(super) fn kind_of(error: &std::io::Error) -> DiskErrorKind {
    use std::io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    match error.kind() {
        StorageFull | QuotaExceeded | FileTooLarge => DiskErrorKind::NoSpace,
        _ => DiskErrorKind::Io,
    }
}

/// Copies `bytes` into an aligned buffer, and returns a write of that buffer to a file of metadata or sums.
fn groups_write(io: &mut Io, file: DiskFile, offset: u64, bytes: &[u8], durable: bool) -> Transfer {
    assert!(
        offset.is_multiple_of(ALIGN as u64) && bytes.len().is_multiple_of(ALIGN) && !bytes.is_empty(),
        "metadata is written in whole groups, not {} bytes at {offset}",
        bytes.len()
    );
    let buf = io.buffers.alloc(bytes.len());
    io.buffers.bytes_mut(buf).copy_from_slice(bytes);
    Transfer::new(file, offset, Span { buf, start: 0, len: bytes.len() }, Some(durable))
}
