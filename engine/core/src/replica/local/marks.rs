//! Marks blocks in the dirty bitmaps for missing replicas [R3, R12], and clears intent bits once those dirty bits are
//! durable [R5].

use std::time::Duration;

use super::Local;
use crate::mutation::{Mutation, mutated};
use crate::types::{BlockRange, CHANGE_SLOT, Nanos, NodeId, ReplicaSlot};
use crate::wire::WriteSeq;

/// After this time without any write to the volume, its writes are flushed. Unless a client has written within
/// [`Boot::intent_keep`](crate::replica::Boot::intent_keep), the intent map is then cleared.
const INTENT_IDLE: Duration = Duration::from_millis(1000);
/// While the volume is being written, a region is cleared only after one to two times this period without a write to
/// it. With a shorter period, random writes to a large volume would often wait for a metadata write. With a longer
/// period, more would be compared after a crash.
const INTENT_IDLE_BUSY: Duration = Duration::from_secs(60);
/// The longest pause through which the only member keeps its intent bits, if it has checksums. After a power loss, no
/// other replica could say whether a block of a marked region has rotted [C18].
const INTENT_KEEP_ALONE: Duration = Duration::from_secs(10);
/// A secondary that is told to drain its intent map keeps trying for so long, while it waits for its sums [C1].
pub(crate) const DRAIN_TIME: Duration = Duration::from_secs(1);

impl Local {
    /// Marks all blocks of the set intent regions as dirty for every other replica [R3]. The change map is left alone,
    /// so that a failover does not enlarge the next increment.
    pub(crate) fn mark_intents_for_all(&mut self) {
        if mutated(Mutation::R3) {
            return;
        }
        for slot in self.metadata.slots() {
            if slot != CHANGE_SLOT || self.snapshot_store().is_none() {
                self.mark_intents_for(slot);
            }
        }
    }

    /// Marks all blocks of the set intent regions as dirty for the replica in `slot` [R3, R12].
    pub(crate) fn mark_intents_for(&mut self, slot: ReplicaSlot) {
        self.metadata.mark_intents(slot);
        self.suspects.add(slot, self.metadata.intent());
        self.intents.reconsider_clears();
    }

    /// Marks `blocks` as dirty for every replica outside the in-sync set [R12], and in the change map.
    pub(crate) fn mark_missing(&mut self, blocks: BlockRange) {
        for slot in self.marked_slots().iter() {
            // A replica that is just being added has no bitmap yet. Its first bitmap marks every block.
            if let Some(bitmap) = self.metadata.dirty_mut(slot) {
                bitmap.set_range(blocks.start.0, blocks.count);
            }
        }
    }

    /// True if the dirty bitmap for `node` marks any of `blocks`.
    pub(crate) fn lacks_any(&self, node: NodeId, blocks: BlockRange) -> bool {
        let bitmap = self.peers.get(&node).and_then(|peer| self.metadata.dirty(peer.slot));
        let next = bitmap.and_then(|bitmap| bitmap.next_set(blocks.start.0));
        next.is_some_and(|block| block < blocks.end())
    }

    pub(crate) fn dirty_bytes(&self, node: NodeId) -> u64 {
        let bitmap = self.peers.get(&node).and_then(|p| self.metadata.dirty(p.slot));
        bitmap.map_or(0, |b| b.count() * u64::from(self.geometry.block_size()))
    }

    /// Registers a client's write in the intent map. Returns true if that sets new bits.
    pub(crate) fn intend_write(&mut self, blocks: BlockRange) -> bool {
        self.last_write = Some(self.now);
        self.is_pause_saved = false;
        let is_new = self.intents.begin(&mut self.metadata, blocks, self.now);
        if is_new {
            let max = self.settings().intent_regions_max.into();
            self.intents.set_ahead(&mut self.metadata, blocks, max);
        }
        is_new
    }

    /// When the intent map is cleared if no client writes again, if that lies in the future.
    pub(crate) fn keeps_intents_until(&self) -> Option<Nanos> {
        let mut keep = self.intent_keep;
        if self.settings().checksums && self.is_only_member() && !mutated(Mutation::C18) {
            keep = keep.min(INTENT_KEEP_ALONE);
        }
        Some(self.last_write?.after(keep)).filter(|until| self.now < *until)
    }

    /// The time before which a region's last write must lie for the region to be flushed without a client's request.
    pub(crate) fn flush_before(&self) -> Nanos {
        let busy = self.now.since(self.intents.touched()) < INTENT_IDLE;
        let idle = if busy { INTENT_IDLE_BUSY } else { INTENT_IDLE };
        self.now.before(idle)
    }

    /// The time before which a region's last write must lie for its bit to be cleared.
    fn clear_before(&self) -> Nanos {
        match self.keeps_intents_until() {
            Some(_) => self.now.before(self.intent_keep.max(INTENT_IDLE_BUSY)),
            None => self.flush_before(),
        }
    }

    /// Saves what the clearing of the kept bits would wait for, so that a move or a stop can clear them at once.
    fn save_in_pause(&mut self) {
        let is_pause =
            self.keeps_intents_until().is_some() && self.now.since(self.intents.touched()) >= INTENT_IDLE;
        if is_pause && !std::mem::replace(&mut self.is_pause_saved, true) {
            _ = (self.metadata.save_all(), self.sums.save_all());
        }
    }

    /// Clears the intent bits that are no longer needed [R5]. This requires that this replica is a member, that its
    /// superblock records the config [R16], that the region's writes are stable on the ack set, and that the missing
    /// replicas' dirty bitmaps are durable. Normally only idle regions are cleared. `room_wanted` (the map has reached
    /// `intent_regions_max`) also clears some recently written regions, and `drain` treats every region as idle.
    pub(crate) fn clear_stable_intents(&mut self, stable: Option<WriteSeq>, room_wanted: bool, drain: bool) {
        if !self.is_member() || !self.config_usable() || self.failure.is_some() {
            return;
        }
        let max = self.settings().intent_regions_max;
        self.last_write.take_if(|_| drain);
        self.save_in_pause();
        let idle_before = if drain { self.now } else { self.clear_before() };
        // At `intent_regions_max`, clear down to three quarters of that limit, and at least one region. Otherwise keep
        // the recently written regions: clearing them would only make the next write wait.
        let keep_max = if room_wanted { u64::from(max.saturating_sub((max / 4).max(1))) } else { u64::MAX };
        let missing = self.marked_slots();
        loop {
            let more = self.intents.clear_idle(
                &mut self.metadata,
                &mut self.sums,
                stable,
                idle_before,
                keep_max,
                |metadata, blocks| {
                    missing.iter().flat_map(|slot| metadata.save_dirty(slot, blocks)).collect()
                },
            );
            // A drain clears batch after batch, because the next primary would have to compare each region left set.
            if !drain || !more {
                return;
            }
        }
    }

    /// True if a write to `blocks` needs a new bit in a full map. No limit applies while blocks are in doubt, because
    /// no bit is cleared then [C1].
    #[inline]
    pub(crate) fn lacks_intent_room(&self, blocks: BlockRange) -> bool {
        self.metadata.intent().count() >= u64::from(self.settings().intent_regions_max)
            && !self.sums.has_doubt()
            && self.intents.new_regions(&self.metadata, blocks) > 0
    }

    pub(crate) fn intents_over_limit(&self) -> bool {
        self.metadata.intent().count() > u64::from(self.settings().intent_regions_max)
    }
}
