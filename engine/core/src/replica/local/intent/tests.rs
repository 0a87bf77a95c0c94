//! Tests [`IntentBook`] against a model with a simulated metadata file. After every step, including a crash, two
//! conditions must hold on disk: the intent bits of every launched write are set, and every block that a missing
//! replica lacks is covered by a dirty bit or an intent bit.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::super::metadata::tests::Rig;
use super::*;
use crate::types::ReplicaSlot;

const REGIONS: u64 = 6;
const PER: u64 = 16;
/// The last region is a partial one.
const BLOCKS: u64 = REGIONS * PER - 6;
const SLOTS: [ReplicaSlot; 2] = [ReplicaSlot(0), ReplicaSlot(5)];

fn geometry() -> Geometry {
    Geometry::new(BLOCKS * 4096, 4096, 65_536).unwrap()
}

#[derive(Clone, Debug)]
enum Step {
    /// A write begins, with this first block and block count.
    Begin(u64, u64),
    /// If its intent bits are durable, a write is launched and marked dirty for the missing replicas.
    Launch(prop::sample::Index),
    /// A write ends. The flags say whether it ran in this reign, and whether the replica was outside the in-sync set.
    End(prop::sample::Index, bool, bool),
    /// A resync has copied a block range (start, count) to the replica with this index in `SLOTS`.
    Settle(usize, u64, u64),
    /// All set intent regions are marked dirty for the replica with this index in `SLOTS`.
    MarkSet(usize),
    /// Calls `clear_idle`. All but the last `stable` writes are stable, and a region is idle after `idle` steps.
    Clear {
        stable: Option<u64>,
        idle: u64,
        keep: usize,
    },
    EnterReign,
    Joined,
    Poll,
    Done(prop::sample::Index),
    Crash(u8),
}

fn step() -> impl Strategy<Value = Step> {
    let index = any::<prop::sample::Index>;
    let range = || (0..BLOCKS, 1..40u64).prop_map(|(start, count)| (start, count.min(BLOCKS - start)));
    prop_oneof![
        6 => range().prop_map(|(start, count)| Step::Begin(start, count)),
        6 => index().prop_map(Step::Launch),
        6 => (index(), prop::bool::weighted(0.8), prop::bool::weighted(0.2))
            .prop_map(|(at, here, outside)| Step::End(at, here, outside)),
        2 => (0..2usize, range()).prop_map(|(slot, (start, count))| Step::Settle(slot, start, count)),
        1 => (0..2usize).prop_map(Step::MarkSet),
        6 => (prop::option::weighted(0.9, 0u64..6), 0u64..12, 0usize..8)
            .prop_map(|(stable, idle, keep)| Step::Clear { stable, idle, keep }),
        1 => Just(Step::EnterReign),
        1 => Just(Step::Joined),
        10 => Just(Step::Poll),
        10 => index().prop_map(Step::Done),
        1 => any::<u8>().prop_map(Step::Crash),
    ]
}

#[derive(Clone, Debug, Default)]
struct Seen {
    in_flight: u32,
    last: Option<u64>,
    outside: bool,
    touched: u64,
}

impl Seen {
    fn may_go(&self, stable: Option<u64>) -> bool {
        self.in_flight == 0 && !self.outside && stable.is_some_and(|stable| self.last.unwrap_or(0) <= stable)
    }
}

struct Write {
    blocks: BlockRange,
    launched: bool,
}

struct Model {
    rig: Rig,
    book: IntentBook,
    set: BTreeMap<u64, Seen>,
    writes: Vec<Write>,
    /// For each replica in `SLOTS`, the blocks that it lacks.
    lacking: [BTreeSet<u64>; 2],
    seq: u64,
    now: u64,
    /// When the last write began.
    begun: u64,
}

fn regions_of(blocks: BlockRange) -> BTreeSet<u64> {
    blocks.iter().map(|block| block.0 / PER).collect()
}

impl Model {
    fn new() -> Self {
        let rig = Rig::new(geometry(), &SLOTS);
        let book = IntentBook::new(&rig.metadata);
        let set = BTreeMap::new();
        let writes = Vec::new();
        let lacking = Default::default();
        Self { rig, book, set, writes, lacking, seq: 0, now: 0, begun: 0 }
    }

    fn mark(&mut self, slot: usize, blocks: BlockRange) {
        self.rig.metadata.dirty_mut(SLOTS[slot]).unwrap().set_range(blocks.start.0, blocks.count);
        self.lacking[slot].extend(blocks.iter().map(|block| block.0));
    }

    fn mark_set(&mut self, slot: usize) {
        for region in self.rig.metadata.intent_regions().collect::<Vec<_>>() {
            let blocks = geometry().blocks_of_region(region);
            self.rig.metadata.dirty_mut(SLOTS[slot]).unwrap().set_range(blocks.start.0, blocks.count);
            if self.book.durable(&self.rig.metadata, blocks) {
                self.lacking[slot].extend(blocks.iter().map(|block| block.0));
            }
        }
        self.book.reconsider_clears();
    }

    fn begin(&mut self, blocks: BlockRange) {
        let new = regions_of(blocks).into_iter().filter(|r| !self.set.contains_key(r)).count();
        assert_eq!(self.book.new_regions(&self.rig.metadata, blocks), new);
        self.book.begin(&mut self.rig.metadata, blocks, Nanos(self.now));
        self.begun = self.now;
        for region in regions_of(blocks) {
            let seen = self.set.entry(region).or_default();
            seen.in_flight += 1;
            seen.touched = self.now;
        }
        self.writes.push(Write { blocks, launched: false });
    }

    fn launch(&mut self, at: usize) {
        let blocks = self.writes[at].blocks;
        if self.book.durable(&self.rig.metadata, blocks) {
            self.writes[at].launched = true;
            self.mark(0, blocks);
            self.mark(1, blocks);
        }
    }

    fn end(&mut self, at: usize, here: bool, outside: bool) {
        let Write { blocks, launched } = self.writes.remove(at);
        self.seq += u64::from(launched);
        let written = (launched && here).then_some(self.seq);
        self.book.end(&self.rig.metadata, blocks, written.map(WriteSeq), outside);
        for region in regions_of(blocks) {
            let seen = self.set.get_mut(&region).unwrap();
            seen.in_flight -= 1;
            seen.last = seen.last.max(written);
            seen.outside |= outside;
        }
    }

    /// Calls `clear_idle`, and checks the result. A cleared region must have no write in flight, must be stable, and
    /// must be idle or in excess of `keep`. If all regions qualify, at least one must be cleared.
    fn clear(&mut self, back: Option<u64>, idle: u64, keep: usize) {
        let stable = back.map(|back| self.seq.saturating_sub(back));
        let idle_before = self.now.saturating_sub(idle);
        let is_idle = |seen: &Seen| seen.touched <= idle_before;
        let excess = self.set.len().saturating_sub(keep);
        let all_may_go = self.set.values().all(|seen| seen.may_go(stable));
        let all_idle = self.begun <= idle_before;
        let wants = self.book.wants_flush(&self.rig.metadata, stable.map(WriteSeq), Nanos(idle_before));
        assert!(!wants || !all_may_go || self.seq > stable.unwrap_or(0), "a flush for what is stable");
        // A flush cannot free regions that were written while the replica was outside the in-sync set.
        let waits = |seen: &Seen| !seen.may_go(stable) && seen.in_flight == 0 && !seen.outside;
        let unflushed = self.set.values().any(waits);
        assert!(wants || !all_idle || !unflushed, "nothing is flushed, and nothing can go");
        // `free`: no metadata write is outstanding, so `clear_idle` has no ticket to wait for.
        let free = self.rig.flights.is_empty()
            && self.rig.metadata.intent().volume.unsaved_groups().next().is_none()
            && SLOTS.iter().all(|slot| !self.rig.metadata.dirty(*slot).unwrap().volume.has_unsaved_sets(0));
        let metadata = &mut self.rig.metadata;
        let before = Nanos(idle_before);
        let mut sums = Sums::new(Default::default(), before);
        self.book.clear_idle(
            metadata,
            &mut sums,
            stable.map(WriteSeq),
            before,
            keep as u64,
            |metadata, blocks| SLOTS.iter().flat_map(|slot| metadata.save_dirty(*slot, blocks)).collect(),
        );
        let left: BTreeSet<u64> = self.rig.metadata.intent_regions().map(|r| r.0).collect();
        let gone = self.set.iter().filter(|(region, _)| !left.contains(region)).map(|(_, seen)| seen);
        assert!(gone.clone().all(|seen| seen.may_go(stable)));
        assert!(gone.clone().filter(|seen| !is_idle(seen)).count() <= excess);
        let must = free && all_may_go && stable == Some(self.seq) && (all_idle || excess > 0);
        assert!(!must || self.set.is_empty() || gone.count() > 0, "nothing went of {:?}", self.set);
        self.set.retain(|region, _| left.contains(region));
    }

    /// Crashes and restarts: reloads the metadata, and marks every set region as dirty for all other replicas [R3].
    fn crash(&mut self, lands: u8) {
        self.rig.restart(|at| lands & (1 << (at % 8)) != 0);
        self.book = IntentBook::new(&self.rig.metadata);
        self.writes.clear();
        self.seq = 0;
        self.begun = 0;
        self.set = BTreeMap::new();
        self.set.extend(self.rig.metadata.intent_regions().map(|r| (r.0, Seen::default())));
        self.mark_set(0);
        self.mark_set(1);
    }

    fn take(&mut self, step: Step) {
        self.now += 1;
        let blocks = |start, count| BlockRange::between(start, start + count);
        match step {
            Step::Begin(start, count) => self.begin(blocks(start, count)),
            Step::Launch(at) if !self.writes.is_empty() => self.launch(at.index(self.writes.len())),
            Step::End(at, here, outside) if !self.writes.is_empty() => {
                self.end(at.index(self.writes.len()), here, outside);
            }
            Step::Settle(slot, start, count) => {
                self.rig.metadata.dirty_mut(SLOTS[slot]).unwrap().clear_range(start, count);
                self.lacking[slot].retain(|block| !(start..start + count).contains(block));
            }
            Step::MarkSet(slot) => self.mark_set(slot),
            Step::Clear { stable, idle, keep } => self.clear(stable, idle, keep),
            Step::EnterReign => {
                self.book.enter_reign();
                self.seq = 0;
                self.set.values_mut().for_each(|seen| seen.last = None);
            }
            Step::Joined => {
                self.book.joined(WriteSeq(self.seq));
                for seen in self.set.values_mut().filter(|seen| seen.outside) {
                    seen.outside = false;
                    seen.last = seen.last.max(Some(self.seq));
                }
            }
            Step::Poll => {
                self.rig.poll();
            }
            Step::Done(at) if !self.rig.flights.is_empty() => {
                self.rig.complete(at.index(self.rig.flights.len()));
            }
            Step::Crash(lands) => self.crash(lands),
            Step::Launch(_) | Step::End(..) | Step::Done(_) => {}
        }
    }

    fn check(&self) {
        let disk = self.rig.read();
        assert!(self.book.is_consistent(&self.rig.metadata));
        assert_eq!(self.rig.metadata.intent_regions().map(|r| r.0).collect::<Vec<_>>(), self.keys());
        // The intent bits of every launched write are on disk (design invariant 5).
        for write in self.writes.iter().filter(|w| w.launched) {
            for region in regions_of(write.blocks) {
                assert!(disk.intent.get(region), "a write to region {region} was let go without its intent");
            }
        }
        // On disk, a dirty bit or an intent bit covers every block that a replica lacks [R3, R5, R12].
        for (slot, lacking) in SLOTS.iter().zip(&self.lacking) {
            for block in lacking {
                let known = disk.dirty[slot].get(*block) || disk.intent.get(block / PER);
                assert!(known, "block {block} that {slot:?} lacks is in no map on disk");
            }
        }
    }

    fn keys(&self) -> Vec<u64> {
        self.set.keys().copied().collect()
    }
}

#[test]
fn a_region_that_shares_the_counter_of_a_busy_one_keeps_no_other_bit_set() {
    let far = PLACES as u64;
    let mut rig = Rig::new(Geometry::new((far + 1) * PER * 4096, 4096, 65_536).unwrap(), &SLOTS);
    let mut book = IntentBook::new(&rig.metadata);
    let mut sums = Sums::new(Default::default(), Nanos(0));
    book.begin(&mut rig.metadata, BlockRange::between(0, 1), Nanos(0));
    for region in [far, 1] {
        let blocks = BlockRange::between(region * PER, region * PER + 1);
        book.begin(&mut rig.metadata, blocks, Nanos(0));
        rig.settle();
        book.end(&rig.metadata, blocks, None, false);
        for _ in 0..2 {
            book.clear_idle(&mut rig.metadata, &mut sums, Some(WriteSeq(0)), Nanos(1), u64::MAX, |_, _| {
                Vec::new()
            });
        }
    }
    assert_eq!(Vec::from_iter(rig.metadata.intent_regions().map(|region| region.0)), [0, far]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn r3_r5_r12_r22_what_a_crash_leaves_names_all_that_others_may_lack(
        steps in prop::collection::vec(step(), 1..90),
    ) {
        let mut model = Model::new();
        for step in steps {
            model.take(step);
            model.check();
        }
        // Once all writes have ended and are stable, the intent map must become empty, in memory and on disk.
        while !model.writes.is_empty() {
            model.end(0, true, false);
        }
        model.take(Step::Joined);
        for _ in 0..6 {
            model.take(Step::Clear { stable: Some(0), idle: 0, keep: 0 });
            model.rig.settle();
            model.check();
        }
        prop_assert_eq!(model.keys(), Vec::<u64>::new());
        prop_assert_eq!(model.rig.read().intent.count(), 0);
    }
}
