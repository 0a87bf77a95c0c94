//! Locks on block ranges, granted in the order of arrival.
//!
//! This structure implements two locks. The primary's *range lock* is exclusive for client writes and read repairs, and
//! shared for client reads, resync and verification. Every replica's *disk lock* allows one disk write per block at a
//! time, and is released only when the kernel completes the write [R7].
//!
//! Invariants:
//! - no two granted entries conflict;
//! - an entry never passes an earlier conflicting entry, waiting or granted: no entry starves, and overlapping requests
//!   start in arrival order.
//!
//! The common case, a range that overlaps no other, takes constant time. A table counts the locked blocks by the low
//! bits of their numbers, and the entries are scanned only if a count shows a possible overlap. Memory is allocated
//! only when the number of entries reaches a new maximum.

use crate::types::BlockRange;

/// The number of counters in the table that detects possible overlaps.
const PLACES: usize = 4096;
/// A range of more blocks than this is not counted in the table. While such an entry exists, every new lock scans all
/// entries.
const COUNTED_MAX: u64 = 256;

/// The id of one lock request, granted or waiting; never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LockId {
    number: u64,
    at: u32,
}

#[derive(Debug)]
struct LockEntry<O> {
    number: u64,
    range: BlockRange,
    exclusive: bool,
    granted: bool,
    owner: O,
}

impl<O> LockEntry<O> {
    fn conflicts(&self, range: &BlockRange, exclusive: bool) -> bool {
        (self.exclusive || exclusive) && self.range.overlaps(range)
    }
}

/// The lock table. `O` identifies the owner of an entry, so that the caller can resume the owner after a grant.
#[derive(Debug)]
pub(crate) struct RangeLocks<O> {
    next: u64,
    /// The granted and waiting lock requests, unordered. The indices in `vacant` are free for reuse.
    entries: Vec<Option<LockEntry<O>>>,
    vacant: Vec<u32>,
    waiting: usize,
    /// Counter `n` is the number of blocks in all entries whose block number modulo `PLACES` is `n`.
    counts: Box<[u32]>,
    /// The number of entries longer than `COUNTED_MAX` blocks, which `counts` omits.
    uncounted: usize,
}

/// The indices into `counts` for the blocks of `range`; `None` if the range is longer than `COUNTED_MAX`.
fn places(range: &BlockRange) -> Option<impl Iterator<Item = usize> + use<>> {
    let start = range.start.0;
    let count = range.count;
    let place = move |n: u64| usize::try_from((start + n) % PLACES as u64).unwrap_or(0);
    (count <= COUNTED_MAX).then(|| (0..count).map(place))
}

impl<O: Copy> RangeLocks<O> {
    pub(crate) fn new() -> Self {
        Self {
            next: 1,
            entries: Vec::new(),
            vacant: Vec::new(),
            waiting: 0,
            counts: vec![0; PLACES].into_boxed_slice(),
            uncounted: 0,
        }
    }

    /// Requests a lock on `range`. Returns its id, and true if the lock is granted at once.
    pub(crate) fn acquire(&mut self, range: BlockRange, exclusive: bool, owner: O) -> (LockId, bool) {
        let granted = !self.may_overlap(&range) || !self.all().any(|e| e.conflicts(&range, exclusive));
        debug_assert!(!granted || !self.is_held(&range, exclusive), "two locks on one block [R7]");
        let number = self.next;
        self.next += 1;
        self.count(&range, true);
        self.waiting += usize::from(!granted);
        let entry = Some(LockEntry { number, range, exclusive, granted, owner });
        let at = if let Some(at) = self.vacant.pop() {
            self.entries[at as usize] = entry;
            at
        } else {
            self.entries.push(entry);
            u32::try_from(self.entries.len() - 1).expect("fewer than 2^32 locks at once")
        };
        (LockId { number, at }, granted)
    }

    /// Removes a granted or waiting entry. Returns the owners that are granted their locks as a result, in order.
    pub(crate) fn release(&mut self, id: LockId) -> Vec<O> {
        let place = &mut self.entries[id.at as usize];
        let Some(gone) = place.take_if(|e| e.number == id.number) else {
            panic!("range lock {id:?} released twice");
        };
        self.vacant.push(id.at);
        self.count(&gone.range, false);
        self.waiting -= usize::from(!gone.granted);
        if self.waiting == 0 {
            return Vec::new();
        }
        let waits = |e: &&LockEntry<O>| !e.granted && e.number > gone.number;
        let mut waiting: Vec<(u64, usize)> = self
            .entries
            .iter()
            .enumerate()
            .filter_map(|(at, e)| Some((at, e.as_ref().filter(waits)?)))
            .filter(|(_, e)| e.conflicts(&gone.range, gone.exclusive))
            .map(|(at, e)| (e.number, at))
            .collect();
        waiting.sort_unstable();
        waiting.into_iter().filter_map(|(_, at)| self.let_in(at)).collect()
    }

    /// Grants the lock to the waiting entry at index `at`, unless an earlier entry conflicts. Returns the new holder.
    fn let_in(&mut self, at: usize) -> Option<O> {
        let entry = self.entries[at].as_ref()?;
        let earlier = |e: &&LockEntry<O>| e.number < entry.number;
        if self.all().filter(earlier).any(|e| e.conflicts(&entry.range, entry.exclusive)) {
            return None;
        }
        debug_assert!(!self.is_held(&entry.range, entry.exclusive), "two locks on one block [R7]");
        let entry = self.entries[at].as_mut()?;
        debug_assert!(!entry.granted, "a lock is granted twice");
        entry.granted = true;
        self.waiting -= 1;
        Some(entry.owner)
    }

    /// True if no lock is held or waited for.
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.len() == self.vacant.len()
    }

    /// True if a granted entry conflicts with a lock on `range`.
    fn is_held(&self, range: &BlockRange, exclusive: bool) -> bool {
        self.all().any(|e| e.granted && e.conflicts(range, exclusive))
    }

    fn all(&self) -> impl Iterator<Item = &LockEntry<O>> {
        self.entries.iter().flatten()
    }

    /// False only if no entry overlaps `range`.
    fn may_overlap(&self, range: &BlockRange) -> bool {
        self.uncounted > 0 || places(range).is_none_or(|mut places| places.any(|n| self.counts[n] > 0))
    }

    fn count(&mut self, range: &BlockRange, enters: bool) {
        match places(range) {
            Some(places) if enters => places.for_each(|n| self.counts[n] += 1),
            Some(places) => places.for_each(|n| self.counts[n] -= 1),
            None if enters => self.uncounted += 1,
            None => self.uncounted -= 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn range(start: u64, end: u64) -> BlockRange {
        BlockRange::between(start, end)
    }

    impl<O: Copy> RangeLocks<O> {
        /// True if no two granted entries conflict, and the counters match the entries.
        fn is_consistent(&self) -> bool {
            let granted = || self.all().filter(|e| e.granted);
            let apart = granted()
                .enumerate()
                .all(|(n, a)| granted().skip(n + 1).all(|b| !a.conflicts(&b.range, b.exclusive)));
            let long = self.all().filter(|e| e.range.count > COUNTED_MAX).count();
            let blocks: u64 = self.all().map(|e| e.range.count).filter(|count| *count <= COUNTED_MAX).sum();
            apart
                && self.waiting == self.all().filter(|e| !e.granted).count()
                && self.uncounted == long
                && self.counts.iter().map(|n| u64::from(*n)).sum::<u64>() == blocks
        }
    }

    #[test]
    fn readers_share_and_a_writer_waits_for_all_of_them() {
        let mut locks = RangeLocks::new();
        let (a, granted_a) = locks.acquire(range(0, 4), false, 'a');
        let (b, granted_b) = locks.acquire(range(2, 6), false, 'b');
        let (_, granted_w) = locks.acquire(range(3, 4), true, 'w');
        assert!(granted_a && granted_b && !granted_w);
        assert!(locks.release(a).is_empty());
        assert_eq!(locks.release(b), ['w']);
    }

    #[test]
    fn a_later_reader_does_not_pass_a_waiting_writer() {
        let mut locks = RangeLocks::new();
        let (a, _) = locks.acquire(range(0, 4), false, 'a');
        let (w, _) = locks.acquire(range(0, 4), true, 'w');
        let (_, granted) = locks.acquire(range(0, 4), false, 'r');
        assert!(!granted, "a reader that passes a writer starves it");
        assert_eq!(locks.release(a), ['w']);
        assert_eq!(locks.release(w), ['r']);
    }

    #[test]
    fn leaving_the_queue_lets_those_behind_in() {
        let mut locks = RangeLocks::new();
        let (_, _) = locks.acquire(range(0, 2), true, 'a');
        let (b, _) = locks.acquire(range(0, 8), true, 'b');
        let (_, granted) = locks.acquire(range(4, 8), true, 'c');
        assert!(!granted);
        assert_eq!(locks.release(b), ['c']);
    }

    proptest! {
        #[test]
        fn grants_are_exclusive_fair_and_nobody_is_forgotten(
            steps in prop::collection::vec((0u64..12, 1u64..6, any::<bool>(), 0usize..8), 1..80)
        ) {
            let mut locks = RangeLocks::new();
            let mut held: Vec<(LockId, u32)> = Vec::new();
            let mut waiting: Vec<(LockId, u32)> = Vec::new();
            for (n, (start, len, exclusive, drop_at)) in steps.into_iter().enumerate() {
                let owner = u32::try_from(n).unwrap();
                let (id, granted) = locks.acquire(range(start, start + len), exclusive, owner);
                if granted { held.push((id, owner)); } else { waiting.push((id, owner)); }
                prop_assert!(locks.is_consistent());
                if drop_at < held.len() {
                    let (id, _) = held.remove(drop_at);
                    for owner in locks.release(id) {
                        let at = waiting.iter().position(|w| w.1 == owner).unwrap();
                        held.push(waiting.remove(at));
                    }
                }
            }
            while let Some((id, _)) = held.pop() {
                for owner in locks.release(id) {
                    let at = waiting.iter().position(|w| w.1 == owner).unwrap();
                    held.push(waiting.remove(at));
                }
                prop_assert!(locks.is_consistent());
            }
            prop_assert!(waiting.is_empty() && locks.is_empty());
        }

        /// The lock table must grant the same locks as a plain list that is scanned in full for each request.
        #[test]
        fn it_grants_what_a_list_of_all_entries_grants(
            steps in prop::collection::vec(
                (0u64..40, 0u64..3, prop_oneof![1u64..6, 250u64..260, 4000u64..5000], any::<bool>(),
                 any::<prop::sample::Index>(), 0u8..5),
                1..80
            )
        ) {
            let mut locks = RangeLocks::new();
            // Each entry is (lock id, range, exclusive, granted), oldest first.
            let mut model: Vec<(LockId, BlockRange, bool, bool)> = Vec::new();
            let conflict = |a: &(LockId, BlockRange, bool, bool), range: &BlockRange, exclusive: bool| {
                (a.2 || exclusive) && a.1.overlaps(range)
            };
            for (start, wrap, len, exclusive, which, kind) in steps {
                if kind > 1 || model.is_empty() {
                    let start = start + wrap * PLACES as u64;
                    let range = range(start, start + len);
                    let free = !model.iter().any(|e| conflict(e, &range, exclusive));
                    let (id, granted) = locks.acquire(range, exclusive, start);
                    prop_assert_eq!(granted, free);
                    model.push((id, range, exclusive, granted));
                } else {
                    let gone = model.remove(which.index(model.len()));
                    let mut expected = Vec::new();
                    for n in 0..model.len() {
                        let entry = model[n];
                        if !entry.3 && !model[..n].iter().any(|e| conflict(e, &entry.1, entry.2)) {
                            model[n].3 = true;
                            expected.push(entry.1.start.0);
                        }
                    }
                    prop_assert_eq!(locks.release(gone.0), expected);
                }
                prop_assert!(locks.is_consistent());
            }
        }
    }
}
