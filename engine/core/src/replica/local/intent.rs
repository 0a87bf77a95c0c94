//! The intent map: the regions in which this replica may differ from other replicas because of recent writes.
//!
//! Invariants:
//! - no block is written or sent before its region's bit is durable on this replica (design invariant 5).
//!   [`IntentBook::begin`] sets the bits, and [`IntentBook::durable`] tells when they are durable;
//! - only [`IntentBook::clear_idle`] clears a bit. It and its caller ensure [R5]: this replica is a member, the whole
//!   ack set has flushed, and the dirty bitmaps for all missing replicas are durable. The region's sums are stable
//!   too, and no block is in doubt [C1];
//! - a bit is cleared in memory first. If the bit is set again, [`Metadata`] orders that metadata write after the
//!   write that cleared the bit [R22].
//!
//! The time of a region's last write is tracked roughly, in generations called *ages*: a set region is *young* if it
//! was written to since the current age began, and *old* otherwise. Only regions whose bits are being saved have their
//! own entries. All young regions share one summary of their writes, and all old regions share another. So the map
//! costs two bits per region, however many are set, and a write costs one lookup.

use std::collections::BTreeMap;

use super::metadata::{MetaTicket, Metadata};
use crate::meta::SplitBitmap;
use crate::mutation::{Mutation, mutated};
use crate::replica::sums::{Sums, SumsTicket};
use crate::types::{BlockRange, Geometry, Nanos, RegionIndex};
use crate::wire::{Run, WriteSeq};

/// Most regions that are cleared in one step, so that clearing does not delay requests for long.
const CLEARS_MAX: u64 = 16_384;
/// The most regions whose bits are set together with that of the region before.
const AHEAD_MAX: u64 = 31;
/// The number of counters for the writes in flight.
const PLACES: usize = 2048;

fn place(region: u64) -> usize {
    usize::try_from(region % PLACES as u64).unwrap_or(0)
}

/// A summary of the writes to a group of regions.
#[derive(Clone, Copy, Debug, Default)]
struct Writes {
    /// The sequence number of the last write in this reign. `None`: no write has a number of this reign, so the reign's
    /// first flush covers them all.
    last: Option<WriteSeq>,
    /// Some writes arrived while this replica was outside the in-sync set, so no write counts as stable until this
    /// replica has joined.
    outside: bool,
    /// When the last write began.
    begun: Nanos,
}

impl Writes {
    fn add(&mut self, other: Self) {
        self.last = self.last.max(other.last);
        self.outside |= other.outside;
        self.begun = self.begun.max(other.begun);
    }

    /// True if all these writes are stable on the whole ack set, given that the writes up to `stable` are.
    fn covered(&self, stable: Option<WriteSeq>) -> bool {
        mutated(Mutation::R5) || !self.outside && stable.is_some_and(|s| self.last.unwrap_or_default() <= s)
    }
}

/// Regions whose intent bits are cleared once the missing replicas' dirty bitmaps and the sums are durable for them.
#[derive(Debug)]
struct Clearing {
    regions: Vec<Run>,
    tickets: Vec<MetaTicket>,
    sums: Vec<SumsTicket>,
}

/// Tracks the writes to the regions of the intent map, to decide when a bit is durable and when it may be cleared.
#[derive(Debug)]
pub(crate) struct IntentBook {
    geometry: Geometry,
    /// Counter `n` is the number of writes in flight in the regions whose number modulo `PLACES` is `n`. A region that
    /// shares the counter of a busy one is only cleared later.
    in_flight: Box<[u32]>,
    /// The regions whose bits may not be durable yet.
    unsaved: BTreeMap<RegionIndex, MetaTicket>,
    /// The set regions that are young: written to in the current age (see the module comment). Kept only in memory.
    young: SplitBitmap,
    /// The summary of the writes since the current age began.
    recent: Writes,
    /// The summary of the writes of all earlier ages.
    earlier: Writes,
    /// When the current age began.
    since: Nanos,
    clearing: Option<Clearing>,
    /// The region at which the search for old regions to clear continues in this age.
    hand: u64,
    /// How often a write found a region's bit already set.
    pub(crate) hits: u64,
    /// How often a write found a region's bit clear.
    pub(crate) misses: u64,
}

impl IntentBook {
    /// Starts from the intent map as read from disk. Every set region counts as durable and old.
    pub(crate) fn new(metadata: &Metadata) -> Self {
        let mut young = metadata.intent().clone();
        young.clear_all();
        Self {
            geometry: metadata.superblock().geometry,
            in_flight: vec![0; PLACES].into(),
            unsaved: BTreeMap::new(),
            young,
            recent: Writes::default(),
            earlier: Writes::default(),
            since: Nanos(0),
            clearing: None,
            hand: 0,
            hits: 0,
            misses: 0,
        }
    }

    /// Adopts the new geometry from `store`, after the intent map has grown, or has gained or lost its second part.
    pub(crate) fn resize(&mut self, metadata: &Metadata) {
        self.geometry = metadata.superblock().geometry;
        let before = std::mem::replace(&mut self.young, metadata.intent().clone());
        self.young.clear_all();
        before.runs().for_each(|run| self.young.set_range(run.start, run.count));
        self.unsaved.retain(|region, _| metadata.intent().get(region.0));
        self.clearing = None;
    }

    /// When the last write began; zero if there was none since the start.
    pub(crate) fn touched(&self) -> Nanos {
        self.recent.begun.max(self.earlier.begun)
    }

    /// Registers a write to `blocks`: sets the intent bits of its regions, and requests a metadata write for new bits.
    /// Returns true if there are new bits.
    pub(crate) fn begin(&mut self, metadata: &mut Metadata, blocks: BlockRange, now: Nanos) -> bool {
        self.recent.begun = now;
        let misses_before = self.misses;
        for index in self.geometry.regions_of(blocks) {
            self.in_flight[place(index.0)] += 1;
            if metadata.intent().get(index.0) {
                self.hits += 1;
                self.young.set(index.0);
            } else {
                self.misses += 1;
                self.set(metadata, index);
            }
        }
        self.misses > misses_before
    }

    fn set(&mut self, metadata: &mut Metadata, index: RegionIndex) {
        let before = mutated(Mutation::R22).then(|| metadata.save_intent(index.0));
        metadata.intent_mut().set(index.0);
        let own = metadata.save_intent(index.0);
        self.unsaved.insert(index, before.filter(|ticket| !metadata.redeemed(*ticket)).unwrap_or(own));
        self.young.set(index.0);
    }

    /// Sets the bits that the next writes are likely to need, if `blocks` continue a sequence. The copier fills a store
    /// in ascending order. In the volume, a write must enter its last region from the one before. It then sets as many
    /// bits ahead as are set right behind it, while the map stays within `max`.
    pub(super) fn set_ahead(&mut self, metadata: &mut Metadata, blocks: BlockRange, max: u64) {
        let per_region = self.geometry.blocks_per_region();
        let last = (blocks.end() - 1) / per_region;
        let (part, count) = match self.geometry.store_blocks().filter(|all| all.overlaps(&blocks)) {
            Some(all) => (all, AHEAD_MAX),
            // The blocks may be those of a store that is being given up.
            None if blocks.start.0 > last * per_region || blocks.end() > self.geometry.blocks() => return,
            None => {
                let behind =
                    (last.saturating_sub(AHEAD_MAX)..last).rev().take_while(|at| metadata.intent().get(*at));
                (
                    self.geometry.all(),
                    (behind.count() as u64).min(max.saturating_sub(metadata.intent().count())),
                )
            }
        };
        let end = part.end().min(blocks.end() + count * per_region);
        for index in self.geometry.regions_of(BlockRange::between(blocks.end(), end)) {
            if !metadata.intent().get(index.0) {
                self.set(metadata, index);
            }
        }
    }

    /// How many clear intent bits a write to `blocks` would set.
    pub(crate) fn new_regions(&self, metadata: &Metadata, blocks: BlockRange) -> usize {
        self.geometry.regions_of(blocks).filter(|r| !metadata.intent().get(r.0)).count()
    }

    /// True if the bit of every region of `blocks` is durable.
    pub(crate) fn durable(&self, metadata: &Metadata, blocks: BlockRange) -> bool {
        let durable =
            |index: &RegionIndex| self.unsaved.get(index).is_none_or(|ticket| metadata.redeemed(*ticket));
        self.geometry.regions_of(blocks).all(|index| metadata.intent().get(index.0) && durable(&index))
    }

    /// Ends a write that `begin` registered. `written` is the write's sequence number, if it was executed in the
    /// current reign. `outside` is true if this replica executed the write while it was not a member.
    pub(crate) fn end(
        &mut self,
        metadata: &Metadata,
        blocks: BlockRange,
        written: Option<WriteSeq>,
        outside: bool,
    ) {
        for index in self.geometry.regions_of(blocks) {
            let count = &mut self.in_flight[place(index.0)];
            *count = count.checked_sub(1).expect("a write ends once");
            if self.unsaved.get(&index).is_some_and(|ticket| metadata.redeemed(*ticket)) {
                self.unsaved.remove(&index);
            }
            // A new age may have begun during the write.
            self.young.set(index.0);
        }
        self.recent.add(Writes { last: written, outside, begun: self.earlier.begun });
    }

    /// A new reign restarts the write sequence numbers, so all set regions count as written before the reign's first
    /// write.
    pub(crate) fn enter_reign(&mut self) {
        self.recent.last = None;
        self.earlier.last = None;
        self.clearing = None;
    }

    /// Abandons a pending clearing of intent bits, so that the next attempt also waits until the newly set dirty bits
    /// for a missing replica are durable [R12].
    pub(super) fn reconsider_clears(&mut self) {
        self.clearing = None;
    }

    /// This replica has joined: the writes that it received during the resync count as having the number `through`.
    pub(crate) fn joined(&mut self, through: WriteSeq) {
        for writes in [&mut self.recent, &mut self.earlier] {
            if std::mem::take(&mut writes.outside) {
                writes.last = writes.last.max(Some(through));
            }
        }
    }

    /// True if a flush would allow clearing idle regions that `stable` does not cover yet.
    pub(crate) fn wants_flush(
        &self,
        metadata: &Metadata,
        stable: Option<WriteSeq>,
        idle_before: Nanos,
    ) -> bool {
        let wants =
            |any: bool, writes: &Writes| any && writes.begun <= idle_before && !writes.covered(stable);
        // A young region may also hold writes of an earlier age.
        let any_young = !self.young.is_empty();
        let any_earlier = self.old_count(metadata) > 0 || any_young && self.earlier.last.is_some();
        wants(any_young, &self.recent) || wants(any_earlier, &self.earlier)
    }

    fn old_count(&self, metadata: &Metadata) -> u64 {
        metadata.intent().count() - self.young.count()
    }

    /// Begins a new age, in which all set regions count as old.
    fn begin_age(&mut self) {
        let young = std::mem::take(&mut self.recent);
        self.earlier.add(young);
        self.young.clear_all();
        self.since = young.begun;
        self.hand = 0;
        self.clearing = None;
    }

    /// Clears the bits of old regions that have no write in flight and whose writes are all stable on the ack set. If
    /// no write to an old region began after `idle_before`, all old regions are cleared; otherwise only enough to bring
    /// the number of set bits down to `keep_max`. One call clears a limited batch, and returns true if another call may
    /// clear more at once. `save_bitmaps` requests that the missing replicas' dirty bitmaps become durable for some
    /// blocks, and returns the unredeemed tickets. The bits are cleared when all tickets are redeemed.
    pub(super) fn clear_idle(
        &mut self,
        metadata: &mut Metadata,
        sums: &mut Sums,
        stable: Option<WriteSeq>,
        idle_before: Nanos,
        keep_max: u64,
        save_bitmaps: impl FnMut(&mut Metadata, BlockRange) -> Vec<MetaTicket>,
    ) -> bool {
        self.unsaved.retain(|_, ticket| !metadata.redeemed(*ticket));
        debug_assert!(self.young.count() <= metadata.intent().count(), "a young region is not set");
        let excess = metadata.intent().count().saturating_sub(keep_max);
        let over = self.old_count(metadata) == 0 && (excess > 0 || self.since <= idle_before);
        if over && !self.young.is_empty() {
            self.begin_age();
        }
        let mut room = if self.earlier.begun <= idle_before { CLEARS_MAX } else { excess.min(CLEARS_MAX) };
        if room == 0 || !self.earlier.covered(stable) || sums.has_doubt() {
            return false;
        }
        let begun = self.clearing.take();
        let any_old = |run: &Run| self.next_old(metadata, run.start, run.start + run.count, 1).is_some();
        let begun = begun.filter(|clearing| clearing.regions.iter().any(any_old));
        let mut clearing = begun.unwrap_or_else(|| self.next_clearing(metadata, sums, room, save_bitmaps));
        clearing.tickets.retain(|ticket| !metadata.redeemed(*ticket) && !mutated(Mutation::R5));
        clearing.sums.retain(|ticket| !sums.redeemed(*ticket));
        if !clearing.tickets.is_empty() || !clearing.sums.is_empty() {
            self.clearing = Some(clearing);
            return false;
        }
        // Old regions that share the counter of a busy region must not keep the others from growing old.
        if clearing.regions.is_empty() && self.since <= idle_before && !self.young.is_empty() {
            self.begin_age();
        }
        for regions in &clearing.regions {
            // Skip the regions that were written to while the dirty bitmaps were being saved.
            let mut at = regions.start;
            let end = regions.start + regions.count;
            while let Some(old) = self.next_old(metadata, at, end, room) {
                metadata.clear_intents(old);
                at = old.start + old.count;
                room -= old.count;
            }
        }
        !clearing.regions.is_empty()
    }

    /// Picks up to `room` old regions to clear, and requests that their dirty bitmaps and sums be saved. The search
    /// starts at `hand` and skips regions with a write in flight. If it finds nothing, it starts again at region 0.
    fn next_clearing(
        &mut self,
        metadata: &mut Metadata,
        sums: &mut Sums,
        mut room: u64,
        mut save_bitmaps: impl FnMut(&mut Metadata, BlockRange) -> Vec<MetaTicket>,
    ) -> Clearing {
        let mut regions = Vec::new();
        let mut tickets = Vec::new();
        let mut sums_tickets = Vec::new();
        for from in [self.hand, 0] {
            self.hand = from;
            while let Some(run) = self.next_old(metadata, self.hand, self.young.end(), room) {
                let blocks = self.geometry.blocks_of_regions(run.start, run.count);
                tickets.extend(save_bitmaps(metadata, blocks));
                sums_tickets.extend(sums.save_for_clearing(blocks));
                room -= run.count;
                self.hand = run.start + run.count;
                regions.push(run);
            }
            if !regions.is_empty() {
                break;
            }
        }
        sums_tickets.dedup();
        Clearing { regions, tickets, sums: sums_tickets }
    }

    /// The next run of at most `max` old regions in `from..end` that have no write in flight.
    fn next_old(&self, metadata: &Metadata, from: u64, end: u64, max: u64) -> Option<Run> {
        let is_written_to =
            |region| self.in_flight[place(region)] > 0 || self.unsaved.contains_key(&RegionIndex(region));
        let mut start = from;
        loop {
            start = metadata.intent().next_set(start).filter(|at| *at < end && max > 0)?;
            let old = self.young.next_clear(start)?;
            if old == start && !is_written_to(start) {
                break;
            }
            start = old.max(start + 1);
        }
        let is_old = |at: &u64| metadata.intent().get(*at) && !self.young.get(*at) && !is_written_to(*at);
        let more = (start + 1..end.min(start + max)).take_while(is_old).count();
        Some(Run { start, count: 1 + more as u64 })
    }

    /// Checks, for an assertion, that every unsaved region is set, and that no more regions are young than are set.
    pub(crate) fn is_consistent(&self, metadata: &Metadata) -> bool {
        self.young.count() <= metadata.intent().count()
            && self.unsaved.keys().all(|index| metadata.intent().get(index.0))
    }
}

#[cfg(test)]
mod tests;
