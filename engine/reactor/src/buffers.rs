//! Aligned, pooled, reference-counted buffers: every byte of block content lives in one of them.
//!
//! A [`BufId`] is the index of a slot. Each holder of a buffer counts as one reference: the core (from the input that
//! names the buffer to its `Release`), every disk operation, every queued send, and every operation that the kernel has
//! not yet completed. Memory returns to the pool only when the last reference is released, so an operation that never
//! completes keeps its buffer allocated forever.
//!
//! The memory of client requests (the *client bytes*) is limited: [`Buffers::reserve`] refuses to exceed
//! [`BUFFER_BYTES_MAX`] (except for one small request per connection, [`Buffers::reserve_beyond`]), and the caller then
//! stops reading from clients (back-pressure, never loss). An [`Account`] records how much each connection holds.
//! Operations of the replica itself (resync, repair, metadata, peers) are bounded by the core and may always allocate.
//!
//! Never does: I/O, or interpreting the bytes. A new buffer holds old block content or zeroes, and never uninitialised
//! memory.

use std::cell::RefCell;
use std::rc::Rc;

use blkrepl_core::wire::{BufId, Payload};

use crate::digests::block_sum;
use crate::memory::{ALIGN, MappedPiece, MemoryPool};

/// Limit on the memory for client requests (payload of writes, data of reads) per volume, in bytes.
pub(super) const BUFFER_BYTES_MAX: u64 = 256 << 20;

#[derive(Debug)]
struct BufferSlot {
    memory: MappedPiece,
    /// Requested length in bytes. The rest of `memory` is never touched.
    len: usize,
    references: u32,
    /// Client bytes that are released together with this buffer. They are charged to `account`.
    charge: u64,
    account: Account,
}

/// The account to which one connection's client bytes (memory for its requests) are charged. The account outlives the
/// connection until all those bytes are released.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Account(u32);

#[derive(Clone, Copy, Debug, Default)]
struct Balance {
    bytes: u64,
    /// The connection is gone: the account can be reused as soon as `bytes` is zero.
    closed: bool,
}

/// All buffers of one volume.
#[derive(Debug)]
pub(super) struct Buffers {
    slots: Vec<Option<BufferSlot>>,
    /// For each slot, the hashes of its blocks; empty until they are needed.
    hashes: Vec<Vec<u32>>,
    vacant: Vec<u32>,
    client_bytes: u64,
    accounts: Vec<Balance>,
    vacant_accounts: Vec<u32>,
    memory: Rc<RefCell<MemoryPool>>,
}

impl Buffers {
    /// Creates an empty set of buffers, which takes its memory from the reactor's pool.
    pub(super) fn of(memory: Rc<RefCell<MemoryPool>>) -> Self {
        Self {
            slots: Default::default(),
            hashes: Default::default(),
            vacant: Default::default(),
            client_bytes: 0,
            accounts: Default::default(),
            vacant_accounts: Default::default(),
            memory,
        }
    }

    /// Like [`Self::of`], with a pool of its own.
    #[cfg(test)]
    pub(super) fn new(arena_len: usize) -> Self {
        Self::of(Rc::new(RefCell::new(MemoryPool::new(arena_len))))
    }

    /// Allocates a buffer of `len` bytes, at most one payload. The caller holds its only reference.
    pub(super) fn alloc(&mut self, len: usize) -> BufId {
        let memory = self.memory.borrow_mut().take(len);
        self.occupy(memory, len)
    }

    fn occupy(&mut self, memory: MappedPiece, len: usize) -> BufId {
        let slot = BufferSlot { memory, len, references: 1, charge: 0, account: Account::default() };
        if let Some(index) = self.vacant.pop() {
            self.slots[index as usize] = Some(slot);
            self.hashes[index as usize].clear();
            return BufId(index);
        }
        self.slots.push(Some(slot));
        self.hashes.push(Vec::new());
        BufId(u32::try_from(self.slots.len() - 1).expect("fewer than 2^32 buffers at once"))
    }

    /// Allocates a buffer that lives as long as a connection. It lies outside the arena, in small pages, so that only
    /// the pages that were touched are resident.
    pub(super) fn alloc_lasting(&mut self, len: usize) -> BufId {
        self.occupy(MappedPiece::untouched(len), len)
    }

    fn slot(&self, id: BufId) -> &BufferSlot {
        self.slots.get(id.0 as usize).and_then(Option::as_ref).unwrap_or_else(|| {
            panic!("{id:?} is not in use: it was released once too often or never given out")
        })
    }

    fn slot_mut(&mut self, id: BufId) -> &mut BufferSlot {
        self.slots.get_mut(id.0 as usize).and_then(Option::as_mut).unwrap_or_else(|| {
            panic!("{id:?} is not in use: it was released once too often or never given out")
        })
    }

    /// Adds a reference.
    pub(super) fn retain(&mut self, id: BufId) {
        self.slot_mut(id).references += 1;
    }

    /// Drops a reference. The last reference returns the memory to the pool.
    pub(super) fn release(&mut self, id: BufId) {
        let slot = self.slot_mut(id);
        slot.references -= 1;
        if slot.references > 0 {
            return;
        }
        let slot = self.slots[id.0 as usize].take().expect("was found in use just above");
        self.vacant.push(id.0);
        if slot.charge > 0 {
            self.unreserve(slot.account, slot.charge);
        }
        self.memory.borrow_mut().give_back(slot.memory);
    }

    /// The buffer's length in bytes.
    pub(super) fn len(&self, id: BufId) -> usize {
        self.slot(id).len
    }

    /// The buffer's content.
    pub(super) fn bytes(&self, id: BufId) -> &[u8] {
        let slot = self.slot(id);
        // SAFETY: the memory is mapped, initialised and at least `len` long as long as the slot is in
        // use. The kernel writes only into buffers (or parts) that no holder reads before the completion.
        unsafe { std::slice::from_raw_parts(slot.memory.start.as_ptr(), slot.len) }
    }

    /// The whole buffer as the core names it.
    pub(super) fn payload(&self, id: BufId) -> Payload {
        Payload::new(id, u32::try_from(self.len(id)).expect("a buffer is at most one payload long"))
    }

    /// The hash of each block of a buffer that is completely filled. A frame's check value and the sums on disk both
    /// need them, and they are computed once.
    pub(super) fn hashes(&mut self, id: BufId) -> &[u32] {
        if self.hashes[id.0 as usize].is_empty() {
            let mut hashes = std::mem::take(&mut self.hashes[id.0 as usize]);
            hashes.extend(self.bytes(id).chunks(ALIGN).map(block_sum));
            self.hashes[id.0 as usize] = hashes;
        }
        &self.hashes[id.0 as usize]
    }

    /// The buffer's content, for writing.
    pub(super) fn bytes_mut(&mut self, id: BufId) -> &mut [u8] {
        self.hashes[id.0 as usize].clear();
        let slot = self.slot_mut(id);
        // SAFETY: as in `bytes`; `&mut self` excludes every other slice, and distinct slots never share memory.
        unsafe { std::slice::from_raw_parts_mut(slot.memory.start.as_ptr(), slot.len) }
    }

    /// Checks that the buffer has `len` bytes at `offset`. Returns their address, and their piece of the arena.
    pub(super) fn address(&self, id: BufId, offset: usize, len: usize) -> (*mut u8, Option<u16>) {
        let slot = self.slot(id);
        assert!(
            offset.checked_add(len).is_some_and(|end| end <= slot.len),
            "{len} bytes at {offset} of a buffer of {} bytes",
            slot.len
        );
        // SAFETY: `offset` lies within the mapping, as was just checked.
        let start = unsafe { slot.memory.start.as_ptr().add(offset) };
        (start, slot.memory.piece)
    }

    /// Copies `len` bytes from offset `start` of the buffer `from` to offset `at` of the buffer `to`.
    pub(super) fn copy(&mut self, from: BufId, start: usize, len: usize, to: BufId, at: usize) {
        assert_ne!(from, to, "copies go from one buffer to another");
        let source = self.address(from, start, len).0;
        let target = self.address(to, at, len).0;
        self.hashes[to.0 as usize].clear();
        // SAFETY: both ranges were checked, and the memory of two slots in use never overlaps.
        unsafe { std::ptr::copy_nonoverlapping(source.cast_const(), target, len) };
    }

    /// Opens an account for a new connection, with a balance of zero.
    pub(super) fn open_account(&mut self) -> Account {
        if let Some(index) = self.vacant_accounts.pop() {
            self.accounts[index as usize] = Balance::default();
            return Account(index);
        }
        self.accounts.push(Balance::default());
        Account(u32::try_from(self.accounts.len() - 1).expect("fewer than 2^32 connections at once"))
    }

    /// Closes an account when its connection ends. The bytes that it holds still count until they are released.
    pub(super) fn close_account(&mut self, account: Account) {
        let held = &mut self.accounts[account.0 as usize];
        held.closed = true;
        if held.bytes == 0 {
            self.vacant_accounts.push(account.0);
        }
    }

    /// Client bytes that an account holds.
    pub(super) fn held(&self, account: Account) -> u64 {
        self.accounts[account.0 as usize].bytes
    }

    /// Reserves client bytes. Returns false, and reserves nothing, if that would exceed [`BUFFER_BYTES_MAX`].
    pub(super) fn reserve(&mut self, account: Account, bytes: u64) -> bool {
        if bytes > self.client_bytes_free() {
            return false;
        }
        self.reserve_beyond(account, bytes);
        true
    }

    /// Reserves client bytes without checking [`BUFFER_BYTES_MAX`]. The caller must bound these requests in another
    /// way.
    pub(super) fn reserve_beyond(&mut self, account: Account, bytes: u64) {
        self.client_bytes += bytes;
        self.accounts[account.0 as usize].bytes += bytes;
    }

    /// Releases reserved client bytes.
    pub(super) fn unreserve(&mut self, account: Account, bytes: u64) {
        let less = |held: u64| held.checked_sub(bytes).expect("only what was reserved is given back");
        self.client_bytes = less(self.client_bytes);
        let held = &mut self.accounts[account.0 as usize];
        held.bytes = less(held.bytes);
        if held.closed && held.bytes == 0 && bytes > 0 {
            self.vacant_accounts.push(account.0);
        }
    }

    /// Attaches reserved client bytes to a buffer, so that freeing the buffer also releases the reservation. All
    /// charges of one buffer must come from the same account.
    pub(super) fn charge(&mut self, id: BufId, account: Account, bytes: u64) {
        let slot = self.slot_mut(id);
        assert!(slot.charge == 0 || slot.account == account, "{id:?} is charged to two accounts");
        slot.charge += bytes;
        slot.account = account;
    }

    /// Client bytes that can still be reserved.
    pub(super) fn client_bytes_free(&self) -> u64 {
        BUFFER_BYTES_MAX.saturating_sub(self.client_bytes)
    }

    /// Client bytes that are reserved.
    #[cfg(test)]
    pub(super) fn client_bytes(&self) -> u64 {
        self.client_bytes
    }

    /// Buffers in use.
    #[cfg(test)]
    pub(super) fn in_use(&self) -> usize {
        self.slots.len() - self.vacant.len()
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        let mut pool = self.memory.borrow_mut();
        self.slots.drain(..).flatten().for_each(|slot| pool.give_back(slot.memory));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::ALIGN;

    #[test]
    fn memory_is_aligned_and_reused_only_after_the_last_holder() {
        let mut buffers = Buffers::new(0);
        let a = buffers.alloc(4096);
        let (start, _) = buffers.address(a, 0, 4096);
        assert!((start as usize).is_multiple_of(ALIGN));
        buffers.retain(a);
        buffers.release(a);
        let b = buffers.alloc(4096);
        assert_ne!(buffers.address(b, 0, 1).0, start, "a holder is left");
        buffers.release(a);
        let c = buffers.alloc(100);
        assert_eq!(buffers.address(c, 0, 1).0, start);
        assert_eq!(buffers.len(c), 100);
        assert_eq!(buffers.in_use(), 2);
    }

    #[test]
    fn the_client_bound_is_kept_and_given_back_with_the_buffer() {
        let mut buffers = Buffers::new(0);
        let one = buffers.open_account();
        let other = buffers.open_account();
        assert!(buffers.reserve(one, BUFFER_BYTES_MAX));
        assert!(!buffers.reserve(other, 1));
        let a = buffers.alloc(4096);
        buffers.charge(a, one, BUFFER_BYTES_MAX);
        buffers.release(a);
        assert_eq!(buffers.client_bytes(), 0);
        assert!(buffers.reserve(other, 1));
        assert_eq!((buffers.held(one), buffers.held(other)), (0, 1));
    }

    #[test]
    fn an_account_is_used_again_only_when_it_holds_nothing() {
        let mut buffers = Buffers::new(0);
        let one = buffers.open_account();
        assert!(buffers.reserve(one, 10));
        buffers.close_account(one);
        let two = buffers.open_account();
        assert_ne!(one, two, "something of it is still held");
        buffers.unreserve(one, 10);
        assert_eq!((buffers.open_account(), buffers.held(one)), (one, 0));
        buffers.close_account(two);
        assert_eq!(buffers.open_account(), two);
    }

    #[test]
    fn the_memory_of_a_stopped_volume_goes_to_the_others_and_its_limit_does_not() {
        let pool = Rc::new(RefCell::new(MemoryPool::new(0)));
        let mut one = Buffers::of(Rc::clone(&pool));
        let mut other = Buffers::of(pool);
        let account = one.open_account();
        let buf = one.alloc(4096);
        assert!(one.reserve(account, BUFFER_BYTES_MAX));
        assert_eq!(other.client_bytes_free(), BUFFER_BYTES_MAX);
        let start = one.address(buf, 0, 1).0;
        drop(one);
        let next = other.alloc(4096);
        assert_eq!(other.address(next, 0, 1).0, start);
    }

    #[test]
    #[should_panic(expected = "released once too often")]
    fn a_release_too_many_is_a_broken_invariant() {
        let mut buffers = Buffers::new(0);
        let a = buffers.alloc(1);
        buffers.release(a);
        buffers.release(a);
    }
}
