//! The requests of one queue. Each has a *tag*, for which the holder keeps a fetch in the kernel while it is free.
//!
//! A request's data stays in the kernel until the answer (`UBLK_F_USER_COPY`). So a queue needs no buffers, and an
//! unanswered request can take another route at any time.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::ptr::null_mut;

use rustix::io::Errno;
use rustix::mm::{MapFlags, ProtFlags};

use super::{DEPTH, REQUEST_LEN_MAX, SECTOR_SHIFT, opcode};
use crate::client::{FrontOp, FrontRequest};
use crate::ring::Io;

const FETCH_REQ: u32 = 0x20;
const COMMIT_AND_FETCH_REQ: u32 = 0x21;
const F_FUA: u32 = 1 << 13;
const F_NOUNMAP: u32 = 1 << 15;
/// Where the data of tag 0 lies in /dev/ublkcN, and the distance between two tags.
const DATA_START: u64 = 0x8000_0000;
const DATA_STRIDE: u64 = 1 << 25;
const DESCRIPTORS_LEN: usize = DEPTH as usize * size_of::<Descriptor>();
/// In one turn, a reactor takes no further request after so many bytes. A full queue has 128 MiB, and the reactor
/// answers no peer while it copies.
const TURN_LEN: u64 = 1 << 20;
/// The tag of the completion that gives the queue another turn.
const NEXT_TURN: u16 = u16::MAX;

/// `ublksrv_io_desc`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Descriptor {
    op_flags: u32,
    sectors: u32,
    start: u64,
    address: u64,
}

impl Descriptor {
    fn request(self, tag: u16) -> Option<FrontRequest> {
        let offset = self.start << SECTOR_SHIFT;
        let len = u64::from(self.sectors) << SECTOR_SHIFT;
        let (op, offset, len) = match self.op_flags & 0xff {
            0 | 1 if len == 0 || len > REQUEST_LEN_MAX.into() => return None,
            0 => (FrontOp::Read, offset, len),
            1 => (FrontOp::Write, offset, len),
            2 => (FrontOp::Flush, 0, 0),
            3 => (FrontOp::Trim, offset, len),
            5 => (FrontOp::WriteZeroes, offset, len),
            _ => return None,
        };
        let fua = self.op_flags & F_FUA != 0;
        let no_hole = op == FrontOp::WriteZeroes && self.op_flags & F_NOUNMAP != 0;
        Some(FrontRequest {
            handle: tag.into(),
            op,
            offset,
            len,
            payload: 0,
            fua,
            no_hole,
            one: false,
            error: None,
        })
    }
}

/// The bytes that are copied for a request.
fn data_len(request: &FrontRequest) -> u64 {
    if request.op.carries_data() { request.len } else { 0 }
}

pub(crate) struct Tags {
    io: Io,
    index: u32,
    pub(super) file: OwnedFd,
    /// The kernel's table, mapped. Null only while the queue is being adopted.
    descriptors: *const Descriptor,
    /// Requests that are not on the route yet.
    waiting: VecDeque<FrontRequest>,
    /// By tag, the requests that are on the route.
    taken: Vec<Option<FrontRequest>>,
    /// The number of fetches in the kernel, or on their way there.
    pub(super) fetching: u16,
    /// The bytes of the requests that were taken in this turn.
    turn_len: u64,
}

impl Tags {
    fn new(io: Io, index: u32, file: OwnedFd) -> Self {
        let waiting = VecDeque::with_capacity(DEPTH.into());
        let taken = vec![None; DEPTH.into()];
        Self { io, index, file, descriptors: null_mut(), waiting, taken, fetching: 0, turn_len: 0 }
    }

    /// Makes the calling thread the holder.
    ///
    /// Linux 6.12 cannot recover a queue whose holder was killed between two of its first fetches, or between the
    /// mapping and those fetches. So they go first, in one system call. After a later
    /// failure, the thread has the queue but cannot serve it, which `NOTRECOVERABLE` says.
    pub(super) fn adopt(mut io: Io, index: u32, file: OwnedFd) -> Result<Self, Errno> {
        io.keep_mounts();
        if io.submit()? < DEPTH.into() {
            return Err(Errno::NOSPC);
        }
        let mut tags = Self::new(io, index, file);
        (0..DEPTH).for_each(|tag| tags.fetch(FETCH_REQ, tag, 0));
        let _the_next_turn_submits_them = tags.io.submit();
        // SAFETY: a new mapping, at an address that the kernel chooses.
        let table = unsafe {
            rustix::mm::mmap(null_mut(), DESCRIPTORS_LEN, ProtFlags::READ, MapFlags::SHARED, &tags.file, 0)
        };
        tags.descriptors = table.map_err(|_| Errno::NOTRECOVERABLE)?.cast();
        Ok(tags)
    }

    fn fetch(&mut self, command: u32, tag: u16, result: i32) {
        // `ublksrv_io_cmd`, for queue 0 and without an address.
        let mut argument = [0; 16];
        argument[2..4].copy_from_slice(&tag.to_ne_bytes());
        argument[4..8].copy_from_slice(&result.to_ne_bytes());
        self.fetching += 1;
        self.io.fetch(&self.file, opcode(command, 16), argument, (self.index, tag));
    }

    /// Takes the result of a fetch. False if the kernel has ended the queue.
    pub(super) fn fetched(&mut self, tag: u16, result: i32) -> bool {
        self.fetching = self.fetching.saturating_sub(1);
        if result < 0 || tag >= DEPTH {
            return tag == NEXT_TURN;
        }
        // SAFETY: the table has `DEPTH` entries, and the kernel leaves this one alone until its answer.
        match unsafe { self.descriptors.add(tag.into()).read_volatile() }.request(tag) {
            Some(request) => self.waiting.push_back(request),
            None => self.fetch(COMMIT_AND_FETCH_REQ, tag, -libc::EIO),
        }
        true
    }

    /// The next request for the route. Its handle is its tag.
    pub(super) fn take(&mut self) -> Option<FrontRequest> {
        let request = self.waiting.pop_front()?;
        self.taken[request.handle as usize] = Some(request);
        Some(request)
    }

    /// Call this after the completions of a turn, for [`Self::take_in_turn`].
    pub(super) fn begin_turn(&mut self) {
        self.turn_len = 0;
    }

    /// Like [`Self::take`], but leaves the requests beyond [`TURN_LEN`] to another turn, which it asks for.
    pub(crate) fn take_in_turn(&mut self) -> Option<FrontRequest> {
        if self.turn_len >= TURN_LEN {
            return None;
        }
        let request = self.take()?;
        self.turn_len += data_len(&request);
        if self.turn_len >= TURN_LEN && !self.waiting.is_empty() {
            self.fetching += 1;
            self.io.fetch_nothing((self.index, NEXT_TURN));
        }
        Some(request)
    }

    pub(super) fn taken(&self, handle: u64) -> Option<FrontRequest> {
        *self.taken.get(usize::try_from(handle).ok()?)?
    }

    /// Has all unanswered requests wait for the next route.
    pub(super) fn recall(&mut self) {
        self.waiting.extend(self.taken.iter_mut().filter_map(Option::take));
    }

    fn place(&self, handle: u64) -> Option<u64> {
        self.taken(handle).map(|_| DATA_START + handle * DATA_STRIDE)
    }

    /// Copies the data of a write. False if that fails.
    pub(crate) fn copy_out(&self, handle: u64, to: &mut [u8]) -> bool {
        let len = to.len();
        self.place(handle).is_some_and(|place| rustix::io::pread(&self.file, to, place) == Ok(len))
    }

    /// Copies data into a read, from its byte `at` on. False if that fails.
    pub(crate) fn copy_in(&self, handle: u64, at: u64, from: &[u8]) -> bool {
        self.place(handle)
            .is_some_and(|place| rustix::io::pwrite(&self.file, from, place + at) == Ok(from.len()))
    }

    pub(crate) fn answer(&mut self, handle: u64, is_done: bool) {
        let Some(request) = self.taken(handle) else { return };
        self.taken[handle as usize] = None;
        let moved = data_len(&request) as i32;
        self.fetch(COMMIT_AND_FETCH_REQ, handle as u16, if is_done { moved } else { -libc::EIO });
    }
}

impl Drop for Tags {
    fn drop(&mut self) {
        if !self.descriptors.is_null() {
            // SAFETY: this is the mapping of `adopt`, and nothing refers to it any more.
            let _stays_mapped =
                unsafe { rustix::mm::munmap(self.descriptors.cast_mut().cast(), DESCRIPTORS_LEN) };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::ring::{QueueEvent, RingToken};

    #[test]
    fn a_full_queue_of_large_requests_is_taken_in_turns_that_it_asks_for() {
        let read = 0;
        let write = 1;
        let trim = 3;
        for (op_flags, sectors, per_turn) in
            [(write, 2048, 1), (read, 512, 4), (write, 8, 128), (trim, 2048, 128)]
        {
            let mut tags = Tags::new(Io::new(8, 0).unwrap(), 7, tempfile::tempfile().unwrap().into());
            let descriptor = Descriptor { op_flags, sectors, start: 0, address: 0 };
            tags.waiting.extend((0..DEPTH).filter_map(|tag| descriptor.request(tag)));
            for later_turns in (0..usize::from(DEPTH) / per_turn).rev() {
                tags.begin_turn();
                assert_eq!(std::iter::from_fn(|| tags.take_in_turn()).count(), per_turn);
                if later_turns > 0 {
                    let mut done = Vec::new();
                    tags.io.turn(Some(Duration::from_secs(5)), &mut done).unwrap();
                    assert_eq!(done[0].token, RingToken::Queue(QueueEvent::Fetched(7, NEXT_TURN)));
                    assert!(tags.fetched(NEXT_TURN, done[0].result));
                }
                assert_eq!(tags.fetching, 0);
            }
        }
    }

    #[test]
    fn a_descriptor_keeps_its_flags_and_sizes_no_buffer_beyond_the_limit() {
        let of = |op_flags, sectors, start| {
            let request = Descriptor { op_flags, sectors, start, address: 0 }.request(3)?;
            Some((request.op, request.offset, request.len, request.fua, request.no_hole))
        };
        assert_eq!(of(1 | F_FUA, 8, 2), Some((FrontOp::Write, 1024, 4096, true, false)));
        assert_eq!(of(2, 0, u64::MAX), Some((FrontOp::Flush, 0, 0, false, false)));
        assert_eq!(of(5 | F_NOUNMAP, 1 << 21, 0), Some((FrontOp::WriteZeroes, 0, 1 << 30, false, true)));
        assert_eq!([of(1, 2049, 0), of(0, 0, 0), of(13, 8, 0)], [None; 3]);
    }
}
