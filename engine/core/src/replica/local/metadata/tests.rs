//! Tests [`Metadata`] on a simulated metadata file that contains only the completed writes. Whatever the store reports
//! as durable must be readable from that file.
//!
//! Concurrent writes complete in any order, as with io_uring. No write is torn here; the tests of `meta` cover torn
//! writes.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::meta::{GROUP_BITS, META_GROUP_LEN, SuperblockCopy, blank};
use crate::types::{Epoch, Geometry};

/// A `Metadata` with its simulated file and its writes in flight.
pub(in crate::replica) struct Rig {
    pub(in crate::replica) metadata: Metadata,
    pub(in crate::replica) flights: Vec<MetaIo>,
    file: BTreeMap<u64, Vec<u8>>,
    slots: Vec<ReplicaSlot>,
}

impl Rig {
    /// The metadata of a new replica: all bitmaps are clear and already in the file.
    pub(in crate::replica) fn new(geometry: Geometry, slots: &[ReplicaSlot]) -> Self {
        let others: Vec<_> = slots.iter().map(|slot| (*slot, Epoch(0))).collect();
        let mut image = Image::fresh(blank(ReplicaSlot(7), geometry), &others, true);
        let file = image.encode_all().collect();
        Self { metadata: Metadata::new(image), flights: Vec::new(), file, slots: slots.to_vec() }
    }

    /// Reads the file, as a restart at this moment would.
    pub(in crate::replica) fn read(&self) -> Image {
        let mut read_at = |offset: u64, buffer: &mut [u8]| {
            for (at, piece) in
                (offset..).step_by(META_GROUP_LEN).zip(buffer.as_chunks_mut::<META_GROUP_LEN>().0)
            {
                match self.file.get(&at) {
                    Some(bytes) => piece.copy_from_slice(bytes),
                    None => piece.fill(0),
                }
            }
            Ok::<_, !>(())
        };
        let image = Image::read(&mut read_at, &self.slots).unwrap();
        assert_eq!((image.trust, image.damaged_pages), (SuperblockTrust::Sound, 0));
        image
    }

    /// Submits the next write, if any, and checks that no other write of that group or of the superblock is in flight.
    pub(in crate::replica) fn poll(&mut self) -> bool {
        let Some(io) = self.metadata.poll_io() else { return false };
        let same = |other: &MetaIo| match (other.what, io.what) {
            (MetaWrite::Group(a), MetaWrite::Group(b)) => a == b,
            (a, b) => !matches!(a, MetaWrite::Group(_)) && !matches!(b, MetaWrite::Group(_)),
        };
        assert!(!self.flights.iter().any(same), "two writes of one place at once: {:?}", io.what);
        self.flights.push(io);
        true
    }

    /// Completes the write at index `at` of `flights`.
    pub(in crate::replica) fn complete(&mut self, at: usize) {
        let MetaIo { what, offset, bytes } = self.flights.remove(at);
        self.file.insert(offset, bytes);
        self.flights.extend(self.metadata.handle_done(what));
    }

    /// Submits and completes all requested writes.
    pub(in crate::replica) fn settle(&mut self) {
        while self.poll() || !self.flights.is_empty() {
            if let Some(last) = self.flights.len().checked_sub(1) {
                self.complete(last);
            }
        }
    }

    /// Crashes and reopens the store. A write in flight reaches the file only if `lands` returns true for its index.
    pub(in crate::replica) fn restart(&mut self, mut lands: impl FnMut(usize) -> bool) {
        for (at, io) in std::mem::take(&mut self.flights).into_iter().enumerate() {
            if lands(at) {
                self.file.insert(io.offset, io.bytes);
            }
        }
        self.metadata = Metadata::new(self.read());
    }
}

const SLOTS: [ReplicaSlot; 2] = [ReplicaSlot(1), ReplicaSlot(4)];
const GROUP: u64 = GROUP_BITS as u64;

/// A geometry whose intent map has two groups. Its dirty bitmaps have more.
fn geometry() -> Geometry {
    Geometry::new((GROUP + 9) * 65_536, 4096, 65_536).unwrap()
}

/// The bits of an area that the tests change: a few on either side of its first group boundaries.
fn bits_of(area: u8) -> Vec<u64> {
    let borders = if area == 0 { vec![0, GROUP] } else { vec![0, GROUP, 2 * GROUP] };
    borders.into_iter().flat_map(|border: u64| border.saturating_sub(2)..border + 3).collect()
}

fn area_of(number: u8) -> Area {
    if number == 0 { Area::Intent } else { Area::Dirty(ReplicaSlot(number - 1)) }
}

#[derive(Clone, Debug)]
enum Step {
    /// Sets `count` of the area's test bits (see `bits_of`) to `to`, starting at index `from`.
    Change {
        area: u8,
        from: prop::sample::Index,
        count: usize,
        to: bool,
    },
    SaveIntent(prop::sample::Index),
    SaveDirty(ReplicaSlot, prop::sample::Index, u64),
    SaveAll,
    SaveCleared(usize),
    /// The slot is given to another replica.
    GiveOut(ReplicaSlot),
    Poll,
    Done(prop::sample::Index),
    Restart(u8),
}

fn step() -> impl Strategy<Value = Step> {
    let any_index = any::<prop::sample::Index>;
    let slot = || prop::sample::select(SLOTS.to_vec());
    let area = prop::sample::select(vec![0u8, SLOTS[0].0 + 1, SLOTS[1].0 + 1]);
    prop_oneof![
        8 => (area, any_index(), 1usize..6, any::<bool>())
            .prop_map(|(area, from, count, to)| Step::Change { area, from, count, to }),
        2 => any_index().prop_map(Step::SaveIntent),
        3 => (slot(), any_index(), 1..2 * GROUP).prop_map(|(slot, at, count)| Step::SaveDirty(slot, at, count)),
        1 => Just(Step::SaveAll),
        1 => (1usize..4).prop_map(Step::SaveCleared),
        6 => Just(Step::Poll),
        6 => any_index().prop_map(Step::Done),
        1 => any::<u8>().prop_map(Step::Restart),
    ]
}

fn step_with_new_replicas() -> impl Strategy<Value = Step> {
    prop_oneof![30 => step(), 1 => prop::sample::select(SLOTS.to_vec()).prop_map(Step::GiveOut)]
}

/// What must be on disk once `ticket` is redeemed: the group's bits at the time of the request, except those changed
/// since.
struct Promise {
    ticket: MetaTicket,
    bits: BTreeMap<u64, bool>,
    /// Clear bits must be on disk, too. If false, only set bits are checked.
    exact: bool,
}

struct Model {
    rig: Rig,
    /// For each slot, the epoch at which it was last assigned to a replica.
    since: BTreeMap<ReplicaSlot, Epoch>,
    memory: BTreeMap<(u8, u64), bool>,
    promises: Vec<Promise>,
}

impl Model {
    fn new() -> Self {
        let areas = [0, SLOTS[0].0 + 1, SLOTS[1].0 + 1];
        let memory = areas.iter().flat_map(|a| bits_of(*a).into_iter().map(|bit| ((*a, bit), false)));
        let since = SLOTS.map(|slot| (slot, Epoch(0))).into();
        Self { rig: Rig::new(geometry(), &SLOTS), since, memory: memory.collect(), promises: Vec::new() }
    }

    fn bits_in(&self, key: GroupKey) -> BTreeMap<u64, bool> {
        let here = |(area, bit): &(u8, u64)| *area == key.area && bit / GROUP == u64::from(key.group);
        self.memory.iter().filter(|(at, _)| here(at)).map(|((_, bit), set)| (*bit, *set)).collect()
    }

    /// Records that `ticket` promises the group's current bits. Without a ticket, checks that they are on disk already.
    fn promised(&mut self, key: GroupKey, ticket: Option<MetaTicket>, exact: bool) {
        let bits = self.bits_in(key);
        match ticket {
            Some(ticket) => self.promises.push(Promise { ticket, bits, exact }),
            None => self.expect_on_disk(&self.rig.read(), key.area, &bits, exact),
        }
    }

    fn expect_on_disk(&self, image: &Image, area: u8, bits: &BTreeMap<u64, bool>, exact: bool) {
        let slot = ReplicaSlot(area.saturating_sub(1));
        let map = if area == 0 { &image.intent } else { &image.dirty[&slot] };
        // A bitmap on disk that still belongs to the slot's previous replica counts as all-set.
        let of_another = area > 0 && map.since() < self.since[&slot];
        for (bit, set) in bits.iter().filter(|(_, set)| exact || **set) {
            assert_eq!(map.get(*bit) || of_another, *set, "bit {bit} of the {}", area_of(area));
        }
    }

    fn change(&mut self, area: u8, bits: &[u64], to: bool) {
        for bit in bits.iter().copied() {
            let metadata = &mut self.rig.metadata;
            let map = if area == 0 {
                metadata.intent_mut()
            } else {
                metadata.dirty_mut(ReplicaSlot(area - 1)).unwrap()
            };
            let map = &mut map.volume;
            let changed = if to { map.set(bit) } else { map.clear(bit) };
            let before = self.memory.insert((area, bit), to).unwrap();
            assert_eq!(changed, before != to);
            if changed {
                for promise in self.promises.iter_mut().filter(|p| p.ticket.key.area == area) {
                    promise.bits.remove(&bit);
                }
            }
        }
    }

    fn save_dirty(&mut self, slot: ReplicaSlot, at: prop::sample::Index, count: u64) {
        let used = bits_of(slot.0 + 1);
        let start = used[at.index(used.len())];
        let end = (start + count).min(geometry().blocks());
        let tickets = self.rig.metadata.save_dirty(slot, BlockRange::between(start, end));
        for group in start / GROUP..=(end - 1) / GROUP {
            let key = GroupKey { store: 0, area: slot.0 + 1, group: u32::try_from(group).unwrap() };
            let ticket = tickets.iter().copied().find(|t| t.key == key);
            self.promised(key, ticket, false);
        }
    }

    fn save_all(&mut self) {
        let tickets = self.rig.metadata.save_all();
        for area in [0, SLOTS[0].0 + 1, SLOTS[1].0 + 1] {
            let groups: BTreeSet<u64> = bits_of(area).iter().map(|bit| bit / GROUP).collect();
            for group in groups {
                let key = GroupKey { store: 0, area, group: u32::try_from(group).unwrap() };
                // A group that changed while its write is in flight has two tickets. The later ticket covers all its
                // bits.
                let ticket = tickets.iter().copied().filter(|t| t.key == key).max_by_key(|t| t.number);
                self.promised(key, ticket, true);
            }
        }
    }

    fn restart(&mut self, lands: u8) {
        self.rig.restart(|at| lands & (1 << (at % 8)) != 0);
        self.promises.clear();
        for (slot, since) in &self.since {
            self.rig.metadata.keep_dirty(*slot, *since);
        }
        let metadata = &self.rig.metadata;
        for ((area, bit), set) in &mut self.memory {
            let map =
                if *area == 0 { metadata.intent() } else { metadata.dirty(ReplicaSlot(*area - 1)).unwrap() };
            *set = map.get(*bit);
        }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Change { area, from, count, to } => {
                let used = bits_of(area);
                let from = from.index(used.len());
                self.change(area, &used[from..used.len().min(from + count)], to);
            }
            Step::SaveIntent(at) => {
                let used = bits_of(0);
                let region = used[at.index(used.len())];
                let ticket = self.rig.metadata.save_intent(region);
                self.promised(ticket.key, Some(ticket), true);
            }
            Step::SaveDirty(slot, at, count) => self.save_dirty(slot, at, count),
            Step::SaveAll => self.save_all(),
            Step::SaveCleared(count) => self.rig.metadata.save_cleared(count),
            Step::GiveOut(slot) => {
                let since = self.since[&slot].next();
                self.since.insert(slot, since);
                assert!(
                    self.rig.metadata.keep_dirty(slot, since) && !self.rig.metadata.keep_dirty(slot, since)
                );
                let area = slot.0 + 1;
                self.memory.iter_mut().filter(|((at, _), _)| *at == area).for_each(|(_, set)| *set = true);
                for promise in self.promises.iter_mut().filter(|p| p.ticket.key.area == area) {
                    promise.bits.retain(|_, set| *set);
                }
            }
            Step::Poll => {
                self.rig.poll();
            }
            Step::Done(at) if !self.rig.flights.is_empty() => {
                self.rig.complete(at.index(self.rig.flights.len()))
            }
            Step::Done(_) => {}
            Step::Restart(lands) => self.restart(lands),
        }
    }

    /// Checks that the file contains the promised bits of every redeemed ticket.
    fn check(&self) {
        let kept = |p: &&Promise| self.rig.metadata.redeemed(p.ticket);
        if self.promises.iter().any(|p| kept(&p)) {
            let image = self.rig.read();
            for promise in self.promises.iter().filter(kept) {
                self.expect_on_disk(&image, promise.ticket.key.area, &promise.bits, promise.exact);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    /// Bits are changed and saved at random, writes complete in any order, and the store restarts. A redeemed ticket
    /// must mean that its bits are in the file, and every ticket must be redeemed eventually [R22].
    #[test]
    fn what_a_redeemed_ticket_stands_for_is_on_the_disk(
        steps in prop::collection::vec(step_with_new_replicas(), 1..60)
    ) {
        let mut model = Model::new();
        for step in steps {
            model.take(step);
            model.check();
        }
        model.save_all();
        model.rig.settle();
        prop_assert!(model.promises.iter().all(|p| model.rig.metadata.redeemed(p.ticket)));
        model.check();
        prop_assert_eq!(model.rig.metadata.intent().volume.first_unsaved(0), None);
    }

    /// Cleared bits that no request waits for still reach the disk eventually.
    #[test]
    fn clears_alone_are_saved_bit_by_bit(steps in prop::collection::vec(step(), 1..40), count in 1usize..3) {
        let mut model = Model::new();
        for step in steps {
            model.take(step);
        }
        model.save_all();
        model.rig.settle();
        let area = SLOTS[0].0 + 1;
        model.change(area, &bits_of(area), false);
        for _ in 0..3 {
            model.rig.metadata.save_cleared(count);
            model.rig.settle();
        }
        prop_assert_eq!(model.rig.read().dirty[&SLOTS[0]].count(), 0);
        prop_assert_eq!(model.rig.metadata.dirty(SLOTS[0]).unwrap().volume.first_unsaved(0), None);
    }

    /// At any moment, the superblock on disk is valid, and no older than the last version reported as durable [R16].
    #[test]
    fn r16_a_durable_superblock_is_what_a_start_reads(steps in prop::collection::vec(0u8..6, 1..60)) {
        let mut rig = Rig::new(geometry(), &SLOTS);
        // The epoch in each superblock version.
        let mut epochs = BTreeMap::from([(0u64, Epoch(1))]);
        for step in steps {
            match step {
                0 => {
                    let epoch = rig.metadata.superblock().epoch.next();
                    let version = rig.metadata.change_superblock(|sb| sb.epoch = epoch);
                    prop_assert!(epochs.insert(version, epoch).is_none(), "a change is a new version");
                }
                1 => {
                    let version = rig.metadata.change_superblock(|_| {});
                    prop_assert_eq!(epochs.last_key_value(), Some((&version, &rig.metadata.superblock().epoch)));
                }
                2 => {
                    let version = rig.metadata.rewrite_superblock();
                    epochs.insert(version, rig.metadata.superblock().epoch);
                }
                3 => {
                    rig.metadata.intent_mut().set(5);
                    rig.metadata.save_intent(5);
                }
                4 => {
                    rig.poll();
                }
                _ => if !rig.flights.is_empty() {
                    rig.complete(0);
                },
            }
            let read = rig.read().superblock.epoch;
            let durable = epochs.iter().filter(|(version, _)| rig.metadata.superblock_durable(**version));
            let newest = durable.map(|(_, epoch)| *epoch).max().unwrap();
            prop_assert!(newest <= read && read <= rig.metadata.superblock().epoch, "{newest} {read}");
            for copy in [SuperblockCopy::A, SuperblockCopy::B] {
                let held = Superblock::decode(&rig.file[&copy.offset()], copy).unwrap();
                prop_assert!(newest <= held.epoch, "copy {copy} holds {}, {newest} is durable", held.epoch);
            }
        }
        rig.settle();
        prop_assert!(epochs.keys().all(|version| rig.metadata.superblock_durable(*version)));
        prop_assert_eq!(rig.read().superblock.epoch, rig.metadata.superblock().epoch);
    }

    /// `dirty_for_anyone` returns the union of all dirty bitmaps, as maximal runs.
    #[test]
    fn what_anyone_lacks_is_the_union_of_the_bitmaps(
        ranges in prop::collection::vec((prop::sample::select(SLOTS.to_vec()), 0u64..60, 1u64..12), 0..10),
        added in any::<bool>(),
    ) {
        let mut rig = Rig::new(Geometry::new(64 * 4096, 4096, 65_536).unwrap(), &SLOTS);
        let mut lacking = BTreeSet::new();
        for (slot, start, count) in ranges {
            let count = count.min(64 - start);
            rig.metadata.dirty_mut(slot).unwrap().set_range(start, count);
            lacking.extend(start..start + count);
        }
        // `keep_dirty` leaves an existing replica's bitmap unchanged, and sets all bits for a new replica.
        rig.metadata.keep_dirty(SLOTS[0], Epoch(0));
        if added {
            rig.metadata.keep_dirty(ReplicaSlot(6), Epoch(0));
            lacking.extend(0..64);
        }
        let runs = rig.metadata.dirty_for_anyone();
        let named: Vec<u64> = runs.iter().flat_map(|run| run.start..run.start + run.count).collect();
        prop_assert_eq!(named, lacking.into_iter().collect::<Vec<_>>());
        prop_assert!(runs.windows(2).all(|pair| pair[0].start + pair[0].count < pair[1].start), "{:?}", runs);
    }
}
