//! The memory behind the buffers of all volumes of one reactor, in size classes.
//!
//! Part of the memory is one large mapping, the *arena*, divided into pieces of [`PIECE_LEN`] bytes. A piece is
//! registered with io_uring only when a disk operation first uses it, because registered memory is resident, and an
//! idle reactor should not use as much memory as a busy reactor. Free memory outside the arena that stays unused for a
//! while is returned to the system ([`MemoryPool::trim`]).
//!
//! Large buffers use huge pages, if the system has them: a huge page reaches a device as one segment and is pinned by
//! one reference, whereas 1 MiB in small pages takes 256 segments and 256 references. Small buffers share the arena's
//! first [`SMALL_LEN`] bytes, in small pages, so that a reactor that is idle or transfers only small blocks uses no
//! huge page.
//!
//! Never does: counting references, or limiting a volume (`buffers.rs` does both).

use std::ops::Range;
use std::ptr::NonNull;
use std::time::Duration;

use blkrepl_core::wire::PAYLOAD_BYTES_MAX;
use rustix::mm::{Advice, MapFlags, ProtFlags};

/// Alignment of every buffer in bytes; enough for O_DIRECT on every usual device.
pub(super) const ALIGN: usize = 4096;
/// Limit on the bytes of free buffers kept for reuse. Beyond it, a freed buffer outside the arena is unmapped at once.
const FREE_BYTES_MAX: usize = 64 << 20;
/// The largest size class that is a power of two. One further class has the size of the largest payload.
const CLASS_POW2_MAX: usize = 32 << 20;
/// Number of size classes: 4 KiB, 8 KiB, .. 32 MiB, and the largest payload.
const CLASSES: usize = (CLASS_POW2_MAX / ALIGN).trailing_zeros() as usize + 2;
/// Buffers up to this size come from the arena, until the arena is used up.
const ARENA_BUFFER_MAX: usize = 256 << 10;
/// Size of the pieces in which the arena is registered with io_uring. No buffer spans two pieces.
pub(super) const PIECE_LEN: usize = ARENA_BUFFER_MAX;
/// Size of a huge page in bytes.
const HUGE_LEN: usize = 2 << 20;
/// Length of the first part of the arena, which uses small pages. The rest of the arena uses huge pages.
const SMALL_LEN: usize = HUGE_LEN;
/// Interval between calls of [`MemoryPool::trim`], which unmaps the memory that has been free since the call before.
pub(super) const TRIM_INTERVAL: Duration = Duration::from_secs(2);

/// Buffers of at least this size prefer the arena's huge pages, and smaller buffers prefer its small pages.
const HUGE_MIN: usize = 64 << 10;

const _: () = assert!(PAYLOAD_BYTES_MAX as usize >= CLASS_POW2_MAX);
const _: () = assert!((PAYLOAD_BYTES_MAX as usize).is_multiple_of(ALIGN));

/// The mapped, initialised memory of one buffer.
#[derive(Debug)]
pub(super) struct MappedPiece {
    pub(super) start: NonNull<u8>,
    /// Length in bytes, which is that of the buffer's size class.
    len: usize,
    /// The piece of the arena that contains this memory, if any. Arena memory is never unmapped on its own.
    pub(super) piece: Option<u16>,
}

impl MappedPiece {
    /// Maps memory of which no page is resident yet.
    pub(super) fn untouched(len: usize) -> Self {
        let len = class_len(class_of(len));
        Self { start: map(len), len, piece: None }
    }
}

/// The arena and the free memory of one reactor.
#[derive(Debug)]
pub(super) struct MemoryPool {
    free: [Vec<MappedPiece>; CLASSES],
    free_bytes: usize,
    /// Bytes of free buffers outside the arena. `spare_min` is their minimum since the last [`MemoryPool::trim`].
    spare: usize,
    spare_min: usize,
    arena: Option<Arena>,
}

#[derive(Debug)]
struct Arena {
    start: NonNull<u8>,
    len: usize,
    /// The byte ranges, in small pages and in huge pages, that have not been handed out yet.
    small: Range<usize>,
    large: Range<usize>,
}

impl Arena {
    /// Maps an arena of `len` bytes, and asks for huge pages after the first [`SMALL_LEN`] bytes.
    fn new(len: usize) -> Self {
        let start = map_for_huge_pages(len);
        let middle = len.min(SMALL_LEN);
        // SAFETY: the range lies within the mapping that was just made.
        unsafe { prefer_huge_pages(start.add(middle), len - middle) };
        Self { start, len, small: 0..middle, large: middle..len }
    }

    /// Takes memory for a buffer of one of the size classes. `None` if the arena is used up, or `len` exceeds
    /// [`ARENA_BUFFER_MAX`]. If the buffer does not fit into the rest of the current piece, that rest stays unused.
    fn take(&mut self, len: usize) -> Option<MappedPiece> {
        if len > ARENA_BUFFER_MAX {
            return None;
        }
        let first = &mut self.small;
        let second = &mut self.large;
        let (first, second) = if len < HUGE_MIN { (first, second) } else { (second, first) };
        let start = cut(first, len).or_else(|| cut(second, len))?;
        let piece = Some(u16::try_from(start / PIECE_LEN).expect("an arena of fewer than 2^16 pieces"));
        // SAFETY: `start + len` stays within the arena's one mapping.
        let start = unsafe { self.start.add(start) };
        Some(MappedPiece { start, len, piece })
    }
}

/// Removes `len` bytes from the front of the free range `left`, and returns their offset. Skips to the next piece of
/// the arena if the bytes would span two pieces. `None` if `left` is too short.
fn cut(left: &mut Range<usize>, len: usize) -> Option<usize> {
    let of_piece = PIECE_LEN - left.start % PIECE_LEN;
    let start = if len <= of_piece { left.start } else { left.start + of_piece };
    if start + len > left.end {
        return None;
    }
    left.start = start + len;
    Some(start)
}

/// The index of the smallest size class that holds `len` bytes.
fn class_of(len: usize) -> usize {
    assert!(len <= PAYLOAD_BYTES_MAX as usize, "buffer of {len} bytes asked for, the largest is a payload");
    if len > CLASS_POW2_MAX {
        return CLASSES - 1;
    }
    (len.max(ALIGN).next_power_of_two() / ALIGN).trailing_zeros() as usize
}

/// Size in bytes of the buffers of a class.
fn class_len(class: usize) -> usize {
    if class == CLASSES - 1 { PAYLOAD_BYTES_MAX as usize } else { ALIGN << class }
}

/// Maps `len` bytes of zeroes. A failure ends the process, like a failed heap allocation, because the replica could not
/// continue anyway.
fn map(len: usize) -> NonNull<u8> {
    // SAFETY: an anonymous private mapping at an address of the kernel's choice touches no memory in use.
    let start = unsafe {
        rustix::mm::mmap_anonymous(
            std::ptr::null_mut(),
            len,
            ProtFlags::READ | ProtFlags::WRITE,
            MapFlags::PRIVATE | MapFlags::NORESERVE,
        )
    };
    match start.map(|p| NonNull::new(p.cast::<u8>())) {
        Ok(Some(start)) => start,
        _ => std::alloc::handle_alloc_error(
            std::alloc::Layout::from_size_align(len, ALIGN).expect("buffer sizes are small and aligned"),
        ),
    }
}

/// Like [`map`], but aligned to a huge page.
fn map_for_huge_pages(len: usize) -> NonNull<u8> {
    let whole = map(len + HUGE_LEN);
    let before = whole.as_ptr().align_offset(HUGE_LEN);
    // SAFETY: `before` is less than a huge page, so both addresses lie within the mapping that was just made.
    let (start, end) = unsafe { (whole.add(before), whole.add(before + len)) };
    if before > 0 {
        unmap(whole, before);
    }
    unmap(end, HUGE_LEN - before);
    start
}

/// Asks for huge pages. If the system has none, the range stays in small pages.
///
/// # Safety
/// The range must be a mapping that belongs to the caller alone.
unsafe fn prefer_huge_pages(start: NonNull<u8>, len: usize) {
    // SAFETY: as the caller has promised; this advice changes no content.
    let advised = unsafe { rustix::mm::madvise(start.as_ptr().cast(), len, Advice::LinuxHugepage) };
    if let Err(error) = advised {
        tracing::debug!(%error, "no huge pages for large buffers");
    }
}

/// Unmaps all or part of a mapping that [`map`] returned.
fn unmap(start: NonNull<u8>, len: usize) {
    // SAFETY: the range is (a part of) an earlier mapping, and its owner has just released it.
    let result = unsafe { rustix::mm::munmap(start.as_ptr().cast(), len) };
    debug_assert!(result.is_ok(), "munmap of a buffer failed: {result:?}");
}

impl MemoryPool {
    /// Creates an empty pool. `arena_len` is the arena's size in bytes, rounded down to whole pieces; 0 means no arena.
    pub(super) fn new(arena_len: usize) -> Self {
        let len = arena_len / PIECE_LEN * PIECE_LEN;
        let arena = (len > 0).then(|| Arena::new(len));
        Self { free: std::array::from_fn(|_| Vec::new()), free_bytes: 0, spare: 0, spare_min: 0, arena }
    }

    /// Number of pieces of the arena.
    pub(super) fn pieces(&self) -> u16 {
        let pieces = self.arena.as_ref().map_or(0, |arena| arena.len / PIECE_LEN);
        u16::try_from(pieces).expect("an arena of fewer than 2^16 pieces")
    }

    /// The address of a piece of the arena, for registering its [`PIECE_LEN`] bytes with io_uring.
    pub(super) fn piece(&self, piece: u16) -> *mut u8 {
        assert!(piece < self.pieces(), "piece {piece} of {}", self.pieces());
        let arena = self.arena.as_ref().expect("an arena has pieces");
        // SAFETY: the piece lies within the arena's one mapping, as was just checked.
        unsafe { arena.start.add(usize::from(piece) * PIECE_LEN) }.as_ptr()
    }

    /// Takes memory of at least `len` bytes, until the caller gives it back.
    pub(super) fn take(&mut self, len: usize) -> MappedPiece {
        let class = class_of(len);
        let Some(memory) = self.free[class].pop() else { return self.fresh(class_len(class)) };
        self.taken(&memory);
        memory
    }

    fn fresh(&mut self, len: usize) -> MappedPiece {
        if let Some(memory) = self.arena.as_mut().and_then(|arena| arena.take(len)) {
            return memory;
        }
        if len <= ARENA_BUFFER_MAX {
            return MappedPiece { start: map(len), len, piece: None };
        }
        let whole = len.max(HUGE_LEN);
        let start = map_for_huge_pages(whole);
        // SAFETY: the range was just mapped.
        unsafe { prefer_huge_pages(start, whole) };
        // The rest of the huge page goes to the free list, for later buffers of this class.
        for at in (len..whole).step_by(len) {
            // SAFETY: the class's size divides that of a huge page, so the part lies within the mapping.
            let start = unsafe { start.add(at) };
            self.give_back(MappedPiece { start, len, piece: None });
        }
        MappedPiece { start, len, piece: None }
    }

    /// Updates the counts of free bytes when `memory` leaves the free list.
    fn taken(&mut self, memory: &MappedPiece) {
        self.free_bytes -= memory.len;
        if memory.piece.is_none() {
            self.spare -= memory.len;
            self.spare_min = self.spare_min.min(self.spare);
        }
    }

    /// Unmaps the memory outside the arena that has been free ever since the last call. A reactor that becomes idle
    /// thus keeps none of this memory, and a busy reactor keeps what it reuses.
    pub(super) fn trim(&mut self) {
        let mut unused = self.spare_min;
        for class in (0..CLASSES).rev() {
            let mut at = self.free[class].len();
            while at > 0 && unused >= class_len(class) {
                at -= 1;
                if self.free[class][at].piece.is_none() {
                    let memory = self.free[class].swap_remove(at);
                    unused -= memory.len;
                    self.taken(&memory);
                    unmap(memory.start, memory.len);
                }
            }
        }
        self.spare_min = self.spare;
    }

    /// True if there is free memory outside the arena, which a later [`Self::trim`] may unmap.
    pub(super) fn has_spare(&self) -> bool {
        self.spare > 0
    }

    /// Takes back memory that nothing points at any more.
    pub(super) fn give_back(&mut self, memory: MappedPiece) {
        if memory.piece.is_none() {
            if self.free_bytes + memory.len > FREE_BYTES_MAX {
                unmap(memory.start, memory.len);
                return;
            }
            self.spare += memory.len;
        }
        self.free_bytes += memory.len;
        self.free[class_of(memory.len)].push(memory);
    }
}

impl Drop for MemoryPool {
    fn drop(&mut self) {
        for memory in self.free.iter_mut().flat_map(std::mem::take).filter(|m| m.piece.is_none()) {
            unmap(memory.start, memory.len);
        }
        if let Some(arena) = self.arena.take() {
            unmap(arena.start, arena.len);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use blkrepl_core::wire::BufId;

    use super::*;
    use crate::buffers::Buffers;

    fn pooled(arena_len: usize) -> (Buffers, Rc<RefCell<MemoryPool>>) {
        let pool = Rc::new(RefCell::new(MemoryPool::new(arena_len)));
        (Buffers::of(Rc::clone(&pool)), pool)
    }

    #[test]
    fn classes_cover_every_length_up_to_the_largest_payload() {
        for len in [0, 1, 4096, 4097, 65536, CLASS_POW2_MAX, CLASS_POW2_MAX + 1, PAYLOAD_BYTES_MAX as usize] {
            assert!(class_len(class_of(len)) >= len, "{len}");
            assert_eq!(class_of(class_len(class_of(len))), class_of(len));
        }
    }

    #[test]
    fn small_buffers_come_from_the_arena_until_it_is_used_up() {
        let mut buffers = Buffers::new(ARENA_BUFFER_MAX);
        let a = buffers.alloc(ARENA_BUFFER_MAX);
        let b = buffers.alloc(4096);
        assert_eq!(buffers.address(a, 0, 1).1, Some(0));
        assert_eq!(buffers.address(b, 0, 1).1, None);
        buffers.release(a);
        let c = buffers.alloc(ARENA_BUFFER_MAX);
        assert_eq!(buffers.address(c, 0, 1).1, Some(0), "arena memory is reused");
    }

    #[test]
    fn a_buffer_lies_in_one_piece_of_the_arena() {
        let (mut buffers, pool) = pooled(3 * PIECE_LEN + 1);
        assert_eq!(pool.borrow().pieces(), 3);
        let pieces = [4096, PIECE_LEN, 4096, 8192, PIECE_LEN].map(|len| {
            let buf = buffers.alloc(len);
            let (start, piece) = buffers.address(buf, 0, len);
            if let Some(piece) = piece {
                let first = pool.borrow().piece(piece) as usize;
                assert!(start as usize >= first && start as usize + len <= first + PIECE_LEN, "{len}");
            }
            piece
        });
        assert_eq!(pieces, [Some(0), Some(1), Some(2), Some(2), None]);
    }

    #[test]
    fn large_buffers_have_the_huge_pages_and_small_ones_keep_out_of_them() {
        let mut buffers = Buffers::new(SMALL_LEN + 2 * PIECE_LEN);
        let mut piece = |len| {
            let buf = buffers.alloc(len);
            buffers.address(buf, 0, len).1
        };
        let large = u16::try_from(SMALL_LEN / PIECE_LEN).unwrap();
        assert_eq!([4096, HUGE_MIN / 2].map(&mut piece), [Some(0), Some(0)]);
        assert_eq!([HUGE_MIN, PIECE_LEN].map(&mut piece), [Some(large), Some(large + 1)]);
        assert_eq!(piece(PIECE_LEN), Some(1), "small pages are better than none");
        let lasting = buffers.alloc_lasting(PIECE_LEN);
        assert_eq!(buffers.address(lasting, 0, 1).1, None);
    }

    #[test]
    fn a_huge_page_is_shared_and_given_back_in_parts() {
        let (mut buffers, pool) = pooled(0);
        let len = HUGE_LEN / 4;
        let four: [BufId; 4] = std::array::from_fn(|_| buffers.alloc(len));
        let at = four.map(|buf| buffers.address(buf, 0, len).0 as usize);
        let first = at.into_iter().min().unwrap();
        assert!(first.is_multiple_of(HUGE_LEN) && at.iter().all(|at| *at < first + HUGE_LEN), "{at:x?}");
        assert_eq!(pool.borrow().spare, 0);
        let [kept, other @ ..] = four;
        buffers.bytes_mut(kept).fill(7);
        other.into_iter().for_each(|buf| buffers.release(buf));
        pool.borrow_mut().trim();
        pool.borrow_mut().trim();
        assert!(!pool.borrow().has_spare(), "the parts that are free have gone");
        assert!(buffers.bytes(kept).iter().all(|byte| *byte == 7));
        let whole = buffers.alloc(HUGE_LEN);
        assert!((buffers.address(whole, 0, 1).0 as usize).is_multiple_of(HUGE_LEN));
    }

    #[test]
    fn what_was_of_no_use_between_two_trims_goes_back_to_the_system() {
        let (mut buffers, pool) = pooled(PIECE_LEN);
        let kept = buffers.alloc(PIECE_LEN);
        let all: Vec<BufId> = (0..8).map(|_| buffers.alloc(1 << 20)).collect();
        all.into_iter().for_each(|buf| buffers.release(buf));
        buffers.release(kept);
        assert_eq!(pool.borrow().spare, 8 << 20);
        // The first trim unmaps nothing, because all eight buffers have been in use since the pool was created.
        pool.borrow_mut().trim();
        assert_eq!(pool.borrow().spare, 8 << 20);
        let three: Vec<BufId> = (0..3).map(|_| buffers.alloc(1 << 20)).collect();
        three.into_iter().for_each(|buf| buffers.release(buf));
        pool.borrow_mut().trim();
        assert_eq!(pool.borrow().spare, 3 << 20);
        pool.borrow_mut().trim();
        assert!(!pool.borrow().has_spare());
        assert_eq!(pool.borrow().free_bytes, PIECE_LEN, "the arena stays");
    }
}
