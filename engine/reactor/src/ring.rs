//! The io_uring ring and every operation that goes through it.
//!
//! All `unsafe` code that hands memory to the kernel is here. It is sound because each operation has a slot that
//! holds everything the operation points at, from the push until the completion is reaped. The slot owns a message or
//! an eventfd counter, and has a reference to a buffer and to the file descriptor. No operation is ever cancelled; an
//! operation on a socket ends when the socket is shut down. All volumes of a reactor share one ring, and each has an
//! [`Io`] of its own on it. If an [`Io`] is dropped while it has operations in the kernel, the ring and the memory are
//! leaked rather than freed.
//!
//! Invariants: every pushed operation completes exactly once; `user_data` is the slot's index, and a
//! slot is reused only after its completion was reaped. Timers and ublk's fetches have no slot: they point at nothing
//! once the kernel has taken them, and end with the ring.
//!
//! Never does: deciding anything. It knows no blocks, clients or peers.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use blkrepl_core::replica::{ConnId, DiskOpId};
use blkrepl_core::types::Nanos;
use blkrepl_core::wire::{BufId, SessionId};
use io_uring::squeue::Entry;
use io_uring::{IoUring, Probe, cqueue, opcode, types};

use crate::alarm::{Alarm, WakePlan};
use crate::buffers::Buffers;
use crate::clock::boot_time;
use crate::error::ReactorError;
use crate::memory::{MemoryPool, PIECE_LEN};
use crate::outgoing::OutgoingMessage;

/// The default number of entries in a ring's submission queue.
pub(super) const RING_ENTRIES: u32 = 256;
/// Size of the completion queue, as a multiple of the size of the submission queue.
const COMPLETIONS_PER_ENTRY: u32 = 16;
/// `IORING_RECVSEND_POLL_FIRST`: the kernel waits until the socket is readable before it attempts the receive.
const POLL_FIRST: u16 = 1;
/// The `user_data` of timers. Other operations use their index in `operations`, which is never this large.
const TIMER: u64 = u64::MAX;
/// Marks the `user_data` of a fetch from a ublk queue. The index of the device and the tag are in the lower bits.
const FETCH: u64 = 1 << 62;

/// The limit on the kernel's worker threads for disk I/O, once volumes share a ring. The kernel's default is four for
/// each processor, and the hanging requests of one volume could occupy them all. The kernel starts a worker only while
/// all others are blocked.
const SHARED_WORKERS_MAX: u32 = 16384;

/// The number of an [`Io`] among those on its ring. It is reused only when that `Io` has nothing left in the kernel.
pub(super) type Owner = usize;

/// Says what an operation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RingToken {
    /// The read of the eventfd: another thread has queued a command, or has finished searching the data object for
    /// holes or extending it.
    Wake,
    /// Part of a disk operation.
    Disk(DiskOpId),
    /// Bytes from a client.
    ClientReceive(ConnId),
    /// Bytes to a client.
    ClientSend(ConnId),
    /// A client has shut down its side [R24].
    ClientGone(ConnId),
    /// Bytes from a peer.
    PeerReceive(SessionId),
    /// Bytes to a peer.
    PeerSend(SessionId),
    /// Bytes from a link.
    LinkReceive(u64),
    /// Bytes to a link.
    LinkSend(u64),
    /// No operation of the kernel: frames for this session have come over its link, or that link has ended.
    Carried(SessionId),
    /// Something has happened to the queue of a ublk device.
    Queue(QueueEvent),
    /// No operation of the kernel: the queue of this connection has new requests.
    Queued(ConnId),
}

/// What an operation of a ublk queue is for: the device's index, and a serial number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueEvent {
    /// A fetch, with its tag.
    Fetched(u32, u16),
    Caller(u32, u32),
    Order(u32, u32),
    Relayed(u32, u32),
}

/// Memory that an operation in the kernel points at.
pub(super) enum Hold {
    /// The operation points at no memory.
    Nothing,
    /// One reference to a buffer.
    Buffer(BufId),
    /// A message that is being sent, which holds references to its buffers.
    Message(Box<OutgoingMessage>),
    /// The counter that is read from an eventfd.
    Word(#[expect(dead_code, reason = "owned so that the kernel can write to it")] Box<u64>),
}

/// A reaped completion. The receiver owns the memory in `hold`.
pub(super) struct RingCompletion {
    /// The [`Io`] that has pushed the operation.
    pub(super) owner: Owner,
    /// What the operation is for.
    pub(super) token: RingToken,
    /// As the system call would have returned it: a count, or a negated error number.
    pub(super) result: i32,
    /// The memory that was kept alive for the operation.
    pub(super) hold: Hold,
    /// For a receive: the socket holds more data. Kernels before 5.19 do not report this.
    pub(super) more: bool,
}

impl RingCompletion {
    /// A completion without a result or memory.
    pub(super) fn bare(owner: Owner, token: RingToken) -> Self {
        Self { owner, token, result: 0, hold: Hold::Nothing, more: false }
    }
}

struct RingOperation {
    owner: Owner,
    token: RingToken,
    hold: Hold,
    /// Keeps the descriptor open, so that its number is not reused.
    _file: Rc<OwnedFd>,
}

/// A range of bytes in a buffer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) buf: BufId,
    /// Offset in the buffer, in bytes.
    pub(super) start: usize,
    /// Length in bytes.
    pub(super) len: usize,
}

/// An io_uring instance, and the table of its operations in flight.
struct Ring {
    uring: IoUring,
    operations: Vec<Option<RingOperation>>,
    vacant: Vec<u32>,
    /// Entries that are not in the submission queue yet.
    backlog: VecDeque<Entry>,
    /// For each owner, the number of its operations whose completion has not been reaped.
    in_kernel: Vec<usize>,
    vacant_owners: Vec<Owner>,
    /// The kernel supports `IORING_RECVSEND_POLL_FIRST`, and reports after a receive whether the socket holds more
    /// data.
    poll_first: bool,
    alarm: Alarm,
    /// The expiry time of the timers. The kernel reads it when it consumes a timer's entry.
    alarm_time: Box<types::Timespec>,
    /// Declared after `uring` and therefore dropped after it, because the arena is registered with the ring.
    memory: Rc<RefCell<MemoryPool>>,
    /// For each piece of the buffer arena, whether it is registered with io_uring as a fixed buffer.
    registered: Vec<bool>,
    /// The kernel has refused to register buffers with io_uring, so no more pieces of the arena are registered.
    refused: bool,
}

/// One volume's use of a ring, and the buffers of its operations. The reactor has one, too, with which it waits.
pub(super) struct Io {
    ring: ManuallyDrop<Rc<RefCell<Ring>>>,
    owner: Owner,
    pub(super) buffers: ManuallyDrop<Buffers>,
    /// When the volume has last read the clock.
    pub(super) now: Nanos,
}

/// Sets up a ring. Uses `SUBMIT_ALL`, `SINGLE_ISSUER` and `DEFER_TASKRUN` if the kernel supports all three.
fn build(entries: u32) -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder.dontfork().setup_clamp().setup_cqsize(entries.saturating_mul(COMPLETIONS_PER_ENTRY));
    let mut single = builder.clone();
    single.setup_submit_all().setup_single_issuer().setup_defer_taskrun();
    match single.build(entries) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => builder.build(entries),
        other => other,
    }
}

/// True if a seccomp filter applies to this thread.
fn is_filtered() -> bool {
    let status = std::fs::read("/proc/thread-self/status").unwrap_or_default();
    status.split(|byte| *byte == b'\n').any(|line| line == b"Seccomp:\t2")
}

fn setup_error(error: io::Error) -> ReactorError {
    match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => ReactorError::Forbidden(error),
        // Podman's seccomp filter returns ENOSYS, as if the kernel had no io_uring.
        Some(libc::ENOSYS) if is_filtered() => ReactorError::Forbidden(error),
        Some(libc::ENOSYS) => ReactorError::Unsupported("it has no io_uring".into()),
        Some(libc::ENOMEM) => ReactorError::Memory(error),
        _ => ReactorError::Io { action: "setting up an io_uring ring", source: error },
    }
}

/// Asks the kernel which io_uring operations it supports.
fn probe_operations(ring: &IoUring) -> Result<Probe, ReactorError> {
    let mut probe = Probe::new();
    ring.submitter()
        .register_probe(&mut probe)
        .map_err(|source| ReactorError::Io { action: "asking io_uring what it can do", source })?;
    Ok(probe)
}

/// Names of the operations that a volume needs and this kernel lacks.
fn missing_operations(probe: &Probe) -> Vec<&'static str> {
    let needed = [
        ("READ", opcode::Read::CODE),
        ("WRITE", opcode::Write::CODE),
        ("READ_FIXED", opcode::ReadFixed::CODE),
        ("WRITE_FIXED", opcode::WriteFixed::CODE),
        ("FSYNC", opcode::Fsync::CODE),
        ("FALLOCATE", opcode::Fallocate::CODE),
        ("RECV", opcode::Recv::CODE),
        ("SEND", opcode::Send::CODE),
        ("SENDMSG", opcode::SendMsg::CODE),
        ("POLL_ADD", opcode::PollAdd::CODE),
        ("TIMEOUT", opcode::Timeout::CODE),
    ];
    needed.iter().filter(|(_, code)| !probe.is_supported(*code)).map(|(name, _)| *name).collect()
}

/// Checks that this process may use io_uring and that the kernel has what a volume needs.
///
/// # Errors
/// What prevents the use of io_uring, and how to allow it.
pub fn probe() -> Result<(), ReactorError> {
    Ring::new(8, 0).map(drop)
}

impl Ring {
    /// Creates a ring, and checks that the kernel supports all that a volume needs. Only the calling thread may use the
    /// ring. Each piece of the arena of `arena_len` bytes is registered at its first use, if the system allows that.
    fn new(entries: u32, arena_len: usize) -> Result<Self, ReactorError> {
        let uring = build(entries).map_err(setup_error)?;
        if !uring.params().is_feature_ext_arg() || !uring.params().is_feature_nodrop() {
            return Err(ReactorError::Unsupported("its io_uring cannot wait with a time-out".into()));
        }
        let probe = probe_operations(&uring)?;
        let missing = missing_operations(&probe);
        if !missing.is_empty() {
            return Err(ReactorError::Unsupported(format!("its io_uring lacks {}", missing.join(", "))));
        }
        let memory = MemoryPool::new(arena_len);
        let pieces = memory.pieces();
        let mut refused = false;
        if pieces > 0
            && let Err(error) = uring.submitter().register_buffers_sparse(u32::from(pieces))
        {
            // Linux before 5.19 has no sparse buffer tables.
            tracing::warn!(%error, "buffers are not registered with io_uring (a little slower)");
            refused = true;
        }
        let registered = vec![false; usize::from(pieces)];
        Ok(Self {
            uring,
            operations: Vec::new(),
            vacant: Vec::new(),
            backlog: VecDeque::new(),
            in_kernel: Vec::new(),
            vacant_owners: Vec::new(),
            // POLL_FIRST needs Linux 5.19, but cannot be probed. SEND_ZC can be probed, and implies Linux 6.0.
            poll_first: probe.is_supported(opcode::SendZc::CODE),
            alarm: Alarm::new(),
            alarm_time: Box::default(),
            memory: Rc::new(RefCell::new(memory)),
            registered,
            refused,
        })
    }

    /// The registered-buffer index of a piece of the arena. Registers the piece at its first use.
    fn index_of(&mut self, piece: Option<u16>) -> Option<u16> {
        let piece = piece?;
        let known = self.registered[usize::from(piece)] || (!self.refused && self.register(piece));
        known.then_some(piece)
    }

    /// Registers a piece of the arena with io_uring as a fixed buffer. After one refusal, no further piece is tried.
    #[cold]
    fn register(&mut self, piece: u16) -> bool {
        let region = libc::iovec { iov_base: self.memory.borrow().piece(piece).cast(), iov_len: PIECE_LEN };
        // SAFETY: the arena stays mapped until `memory` is dropped, which is after the ring.
        let done =
            unsafe { self.uring.submitter().register_buffers_update(u32::from(piece), &[region], None) };
        match done {
            Ok(()) => self.registered[usize::from(piece)] = true,
            Err(error) => {
                self.refused = true;
                tracing::warn!(
                    %error, bytes = self.registered.iter().filter(|known| **known).count() * PIECE_LEN,
                    "no more buffers are registered with io_uring (a little slower): raise RLIMIT_MEMLOCK \
                     (`ulimit -l`, or LimitMEMLOCK= in the systemd unit) to change that"
                );
            }
        }
        !self.refused
    }

    /// Queues an entry; it goes to the kernel with the next submit. `hold` and `file` must own everything
    /// that the entry points at.
    fn push(&mut self, owner: Owner, entry: Entry, token: RingToken, hold: Hold, file: &Rc<OwnedFd>) {
        let is_send = matches!(hold, Hold::Message(_));
        let operation = Some(RingOperation { owner, token, hold, _file: Rc::clone(file) });
        let index = match self.vacant.pop() {
            Some(index) => {
                self.operations[index as usize] = operation;
                index
            }
            None => {
                self.operations.push(operation);
                u32::try_from(self.operations.len() - 1).expect("fewer than 2^32 operations at once")
            }
        };
        self.in_kernel[owner] += 1;
        let entry = entry.user_data(u64::from(index));
        // Sends go first, so that the other end works while the kernel submits to the disk. A socket has only one.
        if is_send { self.backlog.push_front(entry) } else { self.backlog.push_back(entry) }
    }

    /// Makes a wait for `want` completions end at `deadline`: sets timers, or returns a timeout for the wait.
    fn limit(&mut self, want: usize, deadline: Nanos) -> Option<Duration> {
        match self.alarm.plan(want, deadline) {
            WakePlan::Timeout => Some(deadline.since(boot_time())),
            WakePlan::Timers(more) => {
                self.set_timers(more);
                None
            }
        }
    }

    fn set_timers(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        let at = self.alarm.at().0;
        let nanos =
            u32::try_from(at % 1_000_000_000).expect("less than a second of nanoseconds fits 32 bits");
        // Overwriting is safe: timer entries that still wait in the backlog have the same expiry time.
        *self.alarm_time = types::Timespec::new().sec(at / 1_000_000_000).nsec(nanos);
        for _ in 0..count {
            let entry = opcode::Timeout::new(&raw const *self.alarm_time)
                .flags(types::TimeoutFlags::ABS | types::TimeoutFlags::BOOTTIME);
            self.backlog.push_back(entry.build().user_data(TIMER));
        }
    }

    /// Moves entries from the backlog into the submission queue, until the queue is full or the backlog is empty.
    fn fill(&mut self) {
        let mut queue = self.uring.submission();
        while let Some(entry) = self.backlog.front() {
            // SAFETY: everything that the entry points at is owned by its operation in `operations`, which
            // is kept until the completion is reaped, and leaked if the ring is dropped before that. A timer's
            // entry points at `alarm_time`, which lives as long as the ring.
            if unsafe { queue.push(entry) }.is_err() {
                return;
            }
            self.backlog.pop_front();
        }
    }

    /// Submits all queued entries, and waits until `want` operations have completed or `timeout` has passed.
    fn submit_and_wait(&mut self, want: usize, timeout: Option<Duration>) -> io::Result<()> {
        self.fill();
        while !self.backlog.is_empty() {
            match self.uring.submit() {
                Ok(_) => self.fill(),
                // The kernel takes no more entries until completions are reaped, so return without waiting.
                Err(e) if matches!(e.raw_os_error(), Some(libc::EBUSY | libc::EAGAIN)) => return Ok(()),
                Err(e) if e.raw_os_error() == Some(libc::EINTR) => {}
                Err(e) => return Err(e),
            }
        }
        let waited = match timeout {
            None => self.uring.submit_and_wait(want),
            Some(limit) => {
                let time = types::Timespec::new().sec(limit.as_secs()).nsec(limit.subsec_nanos());
                let args = types::SubmitArgs::new().timespec(&time);
                self.uring.submitter().submit_with_args(want, &args)
            }
        };
        match waited {
            Ok(_) => Ok(()),
            Err(e)
                if matches!(
                    e.raw_os_error(),
                    Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN)
                ) =>
            {
                Ok(())
            }
            Err(e) => Err(e),
        }
    }

    /// Appends the available completions to `out`, except those of timers.
    fn reap(&mut self, out: &mut Vec<RingCompletion>) {
        for entry in self.uring.completion() {
            if entry.user_data() == TIMER {
                self.alarm.ended(entry.result());
                continue;
            }
            if entry.user_data() & FETCH != 0 {
                let event = QueueEvent::Fetched((entry.user_data() >> 16) as u32, entry.user_data() as u16);
                out.push(RingCompletion {
                    result: entry.result(),
                    ..RingCompletion::bare(0, RingToken::Queue(event))
                });
                continue;
            }
            let index = usize::try_from(entry.user_data()).expect("user data is a slot index");
            let operation = self.operations[index].take().expect("an operation completes only once");
            self.vacant.push(u32::try_from(index).expect("slot indices fit 32 bits"));
            self.in_kernel[operation.owner] -= 1;
            out.push(RingCompletion {
                owner: operation.owner,
                token: operation.token,
                result: entry.result(),
                hold: operation.hold,
                more: cqueue::sock_nonempty(entry.flags()),
            });
        }
    }
}

#[expect(clippy::needless_pass_by_ref_mut, reason = "the shared ring changes")]
impl Io {
    /// Creates a ring with an arena of `arena_len` bytes for buffers.
    pub(super) fn new(entries: u32, arena_len: usize) -> Result<Self, ReactorError> {
        Ok(Self::on(Rc::new(RefCell::new(Ring::new(entries, arena_len)?))))
    }

    /// Another user of the same ring and the same memory.
    pub(super) fn share(&self) -> Self {
        Self::on(Rc::clone(&self.ring))
    }

    fn on(shared: Rc<RefCell<Ring>>) -> Self {
        let mut ring = shared.borrow_mut();
        let owner = ring.vacant_owners.pop().unwrap_or(ring.in_kernel.len());
        if owner == ring.in_kernel.len() {
            ring.in_kernel.push(0);
        }
        let buffers = ManuallyDrop::new(Buffers::of(Rc::clone(&ring.memory)));
        drop(ring);
        Self { ring: ManuallyDrop::new(shared), owner, buffers, now: Nanos(0) }
    }

    /// The `owner` in the completions of this user's operations.
    pub(super) fn owner(&self) -> Owner {
        self.owner
    }

    /// The memory behind the buffers of all users of the ring.
    pub(super) fn memory(&self) -> Rc<RefCell<MemoryPool>> {
        Rc::clone(&self.ring.borrow().memory)
    }

    /// Raises the limit on the kernel's worker threads to [`SHARED_WORKERS_MAX`]. Linux before 5.15 refuses that.
    pub(super) fn allow_more_workers(&self) -> io::Result<()> {
        self.ring.borrow().uring.submitter().register_iowq_max_workers(&mut [SHARED_WORKERS_MAX, 0])
    }

    /// The number of this user's operations whose completion has not been reaped. Timers do not count.
    pub(super) fn in_kernel(&self) -> usize {
        self.ring.borrow().in_kernel[self.owner]
    }

    /// Submits the pushed operations, waits for one completion or the timeout, and appends all completions to `out`.
    #[cfg(test)]
    pub(super) fn turn(
        &mut self,
        timeout: Option<Duration>,
        out: &mut Vec<RingCompletion>,
    ) -> io::Result<()> {
        let mut ring = self.ring.borrow_mut();
        ring.submit_and_wait(1, timeout)?;
        ring.reap(out);
        Ok(())
    }

    /// Submits the operations of all users of the ring, waits for a completion or the deadline, and appends all
    /// completions to `out`. The first `quiet` completions do not end the wait: they belong to sends that complete on
    /// submission and cause no further work.
    pub(super) fn enter_beyond(
        &mut self,
        quiet: usize,
        deadline: Option<Nanos>,
        out: &mut Vec<RingCompletion>,
    ) -> io::Result<()> {
        let mut ring = self.ring.borrow_mut();
        let want = 1 + quiet;
        let timeout = deadline.and_then(|at| ring.limit(want, at));
        ring.submit_and_wait(want, timeout)?;
        ring.reap(out);
        Ok(())
    }

    /// Reads from `file` at byte `at` into a span.
    pub(super) fn read(&mut self, file: &Rc<OwnedFd>, span: Span, at: u64, token: RingToken) {
        let (start, piece) = self.buffers.address(span.buf, span.start, span.len);
        let fd = types::Fd(file.as_raw_fd());
        let len = span_len(span);
        let entry = if let Some(index) = self.ring.borrow_mut().index_of(piece) {
            opcode::ReadFixed::new(fd, start, len, index).offset(at).build()
        } else {
            opcode::Read::new(fd, start, len).offset(at).build()
        };
        self.push_held(entry, token, span.buf, file);
    }

    /// Writes a span to `file` at byte `at`. With `durable`, the write completes only when the data is on stable
    /// storage.
    pub(super) fn write(&mut self, file: &Rc<OwnedFd>, span: Span, at: u64, durable: bool, token: RingToken) {
        let (start, piece) = self.buffers.address(span.buf, span.start, span.len);
        let fd = types::Fd(file.as_raw_fd());
        let len = span_len(span);
        let flags = if durable { libc::RWF_DSYNC } else { 0 };
        let start = start.cast_const();
        let entry = if let Some(index) = self.ring.borrow_mut().index_of(piece) {
            opcode::WriteFixed::new(fd, start, len, index).offset(at).rw_flags(flags).build()
        } else {
            opcode::Write::new(fd, start, len).offset(at).rw_flags(flags).build()
        };
        self.push_held(entry, token, span.buf, file);
    }

    /// Flushes the data of `file` (fdatasync).
    pub(super) fn flush(&mut self, file: &Rc<OwnedFd>, token: RingToken) {
        let entry =
            opcode::Fsync::new(types::Fd(file.as_raw_fd())).flags(types::FsyncFlags::DATASYNC).build();
        self.push(entry, token, Hold::Nothing, file);
    }

    /// Punches a hole of `len` bytes at offset `at`, so that the range reads as zeroes and its space is freed.
    pub(super) fn punch(&mut self, file: &Rc<OwnedFd>, at: u64, len: u64, token: RingToken) {
        let entry = opcode::Fallocate::new(types::Fd(file.as_raw_fd()), len)
            .offset(at)
            .mode(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE)
            .build();
        self.push(entry, token, Hold::Nothing, file);
    }

    /// Receives the available bytes into a span. Pass `empty` if the socket probably has no data yet, so that the
    /// kernel polls before it attempts the receive.
    pub(super) fn receive(&mut self, socket: &Rc<OwnedFd>, span: Span, empty: bool, token: RingToken) {
        let (start, _) = self.buffers.address(span.buf, span.start, span.len);
        let ioprio = if empty && self.ring.borrow().poll_first { POLL_FIRST } else { 0 };
        let entry = opcode::Recv::new(types::Fd(socket.as_raw_fd()), start, span_len(span)).ioprio(ioprio);
        self.push_held(entry.build(), token, span.buf, socket);
    }

    /// Sends the unsent bytes of a message. The completion gives the message back in its `hold`. `all`: complete only
    /// when the socket has taken all submitted bytes (`MSG_WAITALL`).
    pub(super) fn send(
        &mut self,
        socket: &Rc<OwnedFd>,
        mut message: Box<OutgoingMessage>,
        all: bool,
        token: RingToken,
    ) {
        let flags = libc::MSG_NOSIGNAL | if all { libc::MSG_WAITALL } else { 0 };
        let fd = types::Fd(socket.as_raw_fd());
        let header = message.prepare(&self.buffers);
        // A plain send spares the kernel the import of a header and its vector.
        let entry = match message.single_part() {
            Some((start, len)) => opcode::Send::new(fd, start, len).flags(flags).build(),
            None => opcode::SendMsg::new(fd, header).flags(flags as u32).build(),
        };
        self.push(entry, token, Hold::Message(message), socket);
    }

    /// Completes when the other side of a socket has shut down, or the socket fails [R24].
    pub(super) fn watch_shutdown(&mut self, socket: &Rc<OwnedFd>, token: RingToken) {
        self.poll(socket, libc::POLLRDHUP, token);
    }

    /// Completes when a socket has something to read or accept, or has ended. The result has the events of `poll`.
    pub(super) fn watch_input(&mut self, socket: &Rc<OwnedFd>, token: RingToken) {
        self.poll(socket, libc::POLLIN, token);
    }

    fn poll(&mut self, socket: &Rc<OwnedFd>, events: i16, token: RingToken) {
        let entry =
            opcode::PollAdd::new(types::Fd(socket.as_raw_fd()), events.cast_unsigned().into()).build();
        self.push(entry, token, Hold::Nothing, socket);
    }

    /// Sends a command to a ublk queue. It completes with the next request for the tag; until then, keep `file` open.
    pub(super) fn fetch(&mut self, file: &OwnedFd, command: u32, argument: [u8; 16], of: (u32, u16)) {
        self.push_fetch(
            opcode::UringCmd16::new(types::Fd(file.as_raw_fd()), command).cmd(argument).build(),
            of,
        );
    }

    /// Completes like a fetch, but in the next turn, and without a request.
    pub(super) fn fetch_nothing(&mut self, of: (u32, u16)) {
        self.push_fetch(opcode::Nop::new().build(), of);
    }

    fn push_fetch(&mut self, entry: Entry, (index, tag): (u32, u16)) {
        let entry = entry.user_data(FETCH | u64::from(index) << 16 | u64::from(tag));
        self.ring.borrow_mut().backlog.push_front(entry);
    }

    /// Keeps the mount namespace until all operations of the ring have ended. Otherwise the ring's thread may unmount
    /// its own ublk device as it dies, while Linux 6.12 waits for that thread to cancel the operations.
    pub(super) fn keep_mounts(&self) {
        let _keeps_them_already = std::fs::File::open("/proc/self/ns/mnt")
            .and_then(|mounts| self.ring.borrow().uring.submitter().register_files(&[mounts.as_raw_fd()]));
    }

    /// Submits all operations of the ring without waiting. Returns how many more fit into the next system call.
    pub(super) fn submit(&mut self) -> rustix::io::Result<usize> {
        let mut ring = self.ring.borrow_mut();
        ring.submit_and_wait(0, None).map_err(|_| rustix::io::Errno::IO)?;
        let behind = ring.backlog.len();
        let queue = ring.uring.submission();
        Ok((queue.capacity() - queue.len()).saturating_sub(behind))
    }

    /// Reads an eventfd: completes when another thread has written to it, and resets its counter.
    pub(super) fn await_event(&mut self, event: &Rc<OwnedFd>, token: RingToken) {
        let mut word = Box::new(0_u64);
        let target = (&raw mut *word).cast::<u8>();
        let entry = opcode::Read::new(types::Fd(event.as_raw_fd()), target, 8).build();
        self.push(entry, token, Hold::Word(word), event);
    }

    fn push(&mut self, entry: Entry, token: RingToken, hold: Hold, file: &Rc<OwnedFd>) {
        self.ring.borrow_mut().push(self.owner, entry, token, hold, file);
    }

    fn push_held(&mut self, entry: Entry, token: RingToken, buf: BufId, file: &Rc<OwnedFd>) {
        self.buffers.retain(buf);
        self.push(entry, token, Hold::Buffer(buf), file);
    }
}

fn span_len(span: Span) -> u32 {
    u32::try_from(span.len).expect("a buffer is at most one payload long")
}

impl Drop for Io {
    fn drop(&mut self) {
        if self.in_kernel() > 0 {
            // The kernel may still write to the buffers, so they and the ring are leaked for the rest of the process.
            tracing::error!(
                operations = self.in_kernel(),
                "a reactor ends with operations that the kernel has not completed; their memory is kept"
            );
            return;
        }
        self.ring.borrow_mut().vacant_owners.push(self.owner);
        // SAFETY: neither the ring nor the buffers are used again.
        unsafe {
            ManuallyDrop::drop(&mut self.ring);
            ManuallyDrop::drop(&mut self.buffers);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::outgoing::Outgoing;

    fn turn(io: &mut Io, limit: Duration) -> Vec<RingCompletion> {
        let mut out = Vec::new();
        io.turn(Some(limit), &mut out).unwrap();
        out
    }

    #[test]
    fn a_hung_operation_keeps_its_buffer_until_the_kernel_is_done() {
        let mut io = Io::new(8, 0).unwrap();
        let (here, mut there) = UnixStream::pair().unwrap();
        let here = Rc::new(OwnedFd::from(here));
        let buf = io.buffers.alloc(4096);
        let (start, _) = io.buffers.address(buf, 0, 1);
        io.receive(&here, Span { buf, start: 0, len: 4096 }, false, RingToken::Wake);
        io.buffers.release(buf);
        assert!(turn(&mut io, Duration::from_millis(20)).is_empty());
        let other = io.buffers.alloc(4096);
        assert_ne!(io.buffers.address(other, 0, 1).0, start);
        there.write_all(b"late").unwrap();
        let done = turn(&mut io, Duration::from_secs(5));
        assert_eq!((done.len(), done[0].result), (1, 4));
        let Hold::Buffer(held) = done[0].hold else { panic!("the completion returns the buffer") };
        assert_eq!(&io.buffers.bytes(held)[..4], b"late");
        io.buffers.release(held);
        assert_eq!(io.buffers.in_use(), 1);
    }

    #[test]
    fn more_operations_than_entries_all_complete() {
        let mut io = Io::new(2, 0).unwrap();
        let (here, there) = UnixStream::pair().unwrap();
        let here = Rc::new(OwnedFd::from(here));
        for _ in 0..100 {
            io.watch_shutdown(&here, RingToken::Wake);
        }
        drop(there);
        let mut done = Vec::new();
        while done.len() < 100 {
            io.turn(Some(Duration::from_secs(5)), &mut done).unwrap();
        }
        assert_eq!(io.in_kernel(), 0);
    }

    #[test]
    fn a_wait_goes_beyond_sends_that_complete_at_once() {
        let mut io = Io::new(8, 0).unwrap();
        let (here, mut there) = UnixStream::pair().unwrap();
        let here = Rc::new(OwnedFd::from(here));
        let buf = io.buffers.alloc(4096);
        let mut queue = Outgoing::new();
        queue.push_head(|out| out.extend_from_slice(b"out"));
        let message = queue.take().unwrap();
        assert!(message.leaves_at_once());
        io.receive(&here, Span { buf, start: 0, len: 4096 }, true, RingToken::ClientReceive(ConnId(1)));
        io.send(&here, message, true, RingToken::ClientSend(ConnId(1)));
        let answer = std::thread::spawn(move || {
            let mut bytes = [0; 3];
            there.read_exact(&mut bytes).unwrap();
            there.write_all(&bytes).unwrap();
        });
        let mut done = Vec::new();
        io.enter_beyond(1, Some(within(Duration::from_secs(60))), &mut done).unwrap();
        answer.join().unwrap();
        assert_eq!(
            done.iter().map(|d| d.result).collect::<Vec<_>>(),
            [3, 3],
            "the send and the answer to it"
        );
        // The deadline still ends a wait that gets too few completions. This wait uses a timeout, because the timers of
        // the first wait are still pending and expire too late.
        queue.on_sent(message_of(&mut done), 3, &mut io.buffers);
        queue.push_head(|out| out.extend_from_slice(b"out"));
        io.send(&here, queue.take().unwrap(), true, RingToken::ClientSend(ConnId(1)));
        done.clear();
        io.enter_beyond(1, Some(within(Duration::from_millis(20))), &mut done).unwrap();
        assert_eq!(done.len(), 1);
    }

    fn within(limit: Duration) -> Nanos {
        boot_time().after(limit)
    }

    #[test]
    fn timers_end_a_wait_for_several_and_are_set_again() {
        let mut io = Io::new(8, 0).unwrap();
        let mut done = Vec::new();
        for want in [3, 1, 4, 9] {
            let deadline = within(Duration::from_millis(20));
            // The timers of one deadline may complete separately, so loop until none is pending.
            while boot_time() < deadline || !io.ring.borrow().alarm.is_idle() {
                io.enter_beyond(want - 1, Some(deadline), &mut done).unwrap();
            }
            assert!(done.is_empty(), "a timer is nobody's completion");
        }
        assert_eq!(io.in_kernel(), 0);
    }

    #[test]
    fn a_ring_with_timers_in_it_is_given_up() {
        let mut io = Io::new(8, 0).unwrap();
        let (here, mut there) = UnixStream::pair().unwrap();
        let here = Rc::new(OwnedFd::from(here));
        io.watch_shutdown(&here, RingToken::Wake);
        there.shutdown(std::net::Shutdown::Both).unwrap();
        let mut done = Vec::new();
        io.enter_beyond(0, Some(within(Duration::from_secs(3600))), &mut done).unwrap();
        assert_eq!((done.len(), io.in_kernel()), (1, 0), "a timer keeps nobody from stopping");
        drop(io);
        assert_eq!(there.read(&mut [0; 1]).unwrap(), 0);
    }

    fn message_of(done: &mut Vec<RingCompletion>) -> Box<OutgoingMessage> {
        let mut holds = done.drain(..).map(|d| d.hold);
        holds.find_map(|h| if let Hold::Message(m) = h { Some(m) } else { None }).expect("a message was sent")
    }

    /// Without CAP_IPC_LOCK, buffers beyond RLIMIT_MEMLOCK cannot be registered. I/O on these buffers must still work.
    #[test]
    fn a_low_limit_on_locked_memory_only_costs_the_registration() {
        fn give_up_ipc_lock() {
            const VERSION_3: u32 = 0x2008_0522;
            const CAP_IPC_LOCK: u32 = 14;
            let mut head = [VERSION_3, 0];
            let mut sets = [0_u32; 6];
            // SAFETY: plain capget and capset of this thread, with structures of the version's size.
            unsafe {
                assert_eq!(libc::syscall(libc::SYS_capget, head.as_mut_ptr(), sets.as_mut_ptr()), 0);
                sets[0] &= !(1 << CAP_IPC_LOCK);
                assert_eq!(libc::syscall(libc::SYS_capset, head.as_mut_ptr(), sets.as_ptr()), 0);
            }
        }
        let works = std::thread::spawn(|| {
            give_up_ipc_lock();
            let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock).current;
            let len = 64 << 20;
            let mut io = Io::new(8, len).unwrap();
            let zero = Rc::new(OwnedFd::from(std::fs::File::open("/dev/zero").unwrap()));
            for _ in 0..len / PIECE_LEN {
                let buf = io.buffers.alloc(PIECE_LEN);
                io.read(&zero, Span { buf, start: 0, len: 4096 }, 0, RingToken::Wake);
                assert_eq!(turn(&mut io, Duration::from_secs(5))[0].result, 4096);
            }
            let registered = io.ring.borrow().registered.iter().filter(|known| **known).count() * PIECE_LEN;
            if limit.is_some_and(|limit| limit < len as u64) {
                assert!(registered as u64 <= limit.unwrap(), "more was registered than the limit allows");
            } else {
                let name = "a_low_limit_on_locked_memory_only_costs_the_registration";
                let reason = format!("the limit on locked memory is {limit:?}, higher than tested");
                blkrepl_testkit::report::skipped_part(name, &reason);
            }
        });
        works.join().unwrap();
    }

    #[test]
    fn only_what_is_used_is_registered() {
        let mut io = Io::new(8, 4 * PIECE_LEN).unwrap();
        let zero = Rc::new(OwnedFd::from(std::fs::File::open("/dev/zero").unwrap()));
        assert_eq!(io.ring.borrow().registered, [false; 4]);
        for _ in 0..2 {
            let buf = io.buffers.alloc(4096);
            io.read(&zero, Span { buf, start: 0, len: 4096 }, 0, RingToken::Wake);
            assert_eq!(turn(&mut io, Duration::from_secs(5))[0].result, 4096);
        }
        assert_eq!(io.ring.borrow().registered, [!io.ring.borrow().refused, false, false, false]);
        // Without CAP_IPC_LOCK, all rings of a user share one limit, and the tests beside this one may have used it up.
        if io.ring.borrow().refused {
            let reason = "the limit on locked memory is used up";
            blkrepl_testkit::report::skipped_part("only_what_is_used_is_registered", reason);
        }
    }

    /// A seccomp filter on one thread makes `io_uring_setup` fail, as it does on a host that forbids io_uring.
    #[test]
    fn a_kernel_that_forbids_io_uring_is_reported_with_what_to_do() {
        fn forbid_io_uring_setup(answer: i32) {
            let load_number = libc::sock_filter { code: 0x20, jt: 0, jf: 0, k: 0 };
            let is_setup = libc::sock_filter { code: 0x15, jt: 0, jf: 1, k: libc::SYS_io_uring_setup as u32 };
            let refuse = libc::sock_filter {
                code: 0x06,
                jt: 0,
                jf: 0,
                k: libc::SECCOMP_RET_ERRNO | answer.cast_unsigned(),
            };
            let allow = libc::sock_filter { code: 0x06, jt: 0, jf: 0, k: libc::SECCOMP_RET_ALLOW };
            let mut filter = [load_number, is_setup, refuse, allow];
            let program = libc::sock_fprog { len: 4, filter: filter.as_mut_ptr() };
            // SAFETY: plain prctl calls for this thread; `program` outlives the call that reads it.
            unsafe {
                assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
                let mode = libc::SECCOMP_MODE_FILTER;
                assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program), 0);
            }
        }
        for answer in [libc::EPERM, libc::ENOSYS] {
            let refused = std::thread::spawn(move || {
                forbid_io_uring_setup(answer);
                probe().unwrap_err()
            });
            let error = refused.join().unwrap();
            assert!(matches!(error, ReactorError::Forbidden(_)), "{error}");
            assert!(error.to_string().contains("kernel.io_uring_disabled=0"));
            assert!(error.to_string().contains("seccomp"));
        }
    }
}
