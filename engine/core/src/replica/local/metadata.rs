//! The replica's metadata in memory, and the order in which it reaches the disk.
//!
//! The two copies of the superblock are written one after the other, so that a torn write never damages both. A version
//! counts as durable when both copies are written. Each bitmap group has at most one write in flight, so that a bit
//! which is cleared and set again reaches the disk in that order [R22]. [`Metadata::save`] requests a group's write,
//! and returns a [`MetaTicket`] that tells when the group is durable.
//!
//! [`super::intent`] and the rest of the core decide which bits are set and cleared.

use std::collections::{BTreeMap, BTreeSet};

use crate::meta::{Area, Image, PagedBitmap, Part, STORE_META_START, SplitBitmap, StoreShape, Superblock};
use crate::mutation::{Mutation, mutated};
use crate::types::{BlockRange, CHANGE_SLOT, Epoch, ReplicaSlot, Store, SuperblockTrust};
use crate::wire::Run;

/// Most runs per TiB of volume in a block list that is sent to a peer: 2 MiB of memory, against 32 MiB for the bitmap.
const RUNS_PER_TIB: usize = 1 << 17;
/// log2 of the blocks of a TiB.
const TIB_SHIFT: u32 = 28;
/// Most runs in any block list. The receiver refuses a longer list.
pub(crate) const RUNS_MAX: usize = 1 << 22;

/// Most group writes in flight. Many may be queued: there is one group per 120 MiB of volume for each replica.
const GROUPS_IN_FLIGHT_MAX: usize = 256;

/// Identifies one group of one bitmap. The sort order puts the intent map's groups first, so they are written first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupKey {
    area: u8,
    /// 0 for the volume's part of the bitmap; for the store's part, [`Metadata::stores`] of its time.
    store: u32,
    group: u32,
}

impl GroupKey {
    pub(super) fn is_intent(self) -> bool {
        self.area == 0
    }
}

/// A handle for waiting on a group write. It is *redeemed* once the group is durable as it was when the ticket was
/// made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MetaTicket {
    key: GroupKey,
    number: u64,
}

/// A metadata write to submit.
#[derive(Debug)]
pub(crate) struct MetaIo {
    pub(super) what: MetaWrite,
    pub(crate) offset: u64,
    pub(super) bytes: Vec<u8>,
}

/// Identifies a metadata write when it completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetaWrite {
    Superblock { version: u64, second: bool },
    Group(GroupKey),
}

#[derive(Debug, Default)]
struct GroupState {
    encoded: u64,
    durable: u64,
    in_flight: bool,
}

/// The superblock, intent map and dirty bitmaps in memory, and the state of their writes to disk.
#[derive(Debug)]
pub(crate) struct Metadata {
    superblock: Superblock,
    pub(crate) trust: SuperblockTrust,
    version: u64,
    durable: u64,
    /// While a superblock update is in flight: its version, and the offset and bytes of its second copy.
    flight: Option<(u64, (u64, Vec<u8>))>,
    /// The superblock is not written before these group writes are durable.
    superblock_after: Vec<MetaTicket>,
    intent: SplitBitmap,
    dirty: BTreeMap<ReplicaSlot, SplitBitmap>,
    /// Present while the bitmaps have parts for a store.
    shape: Option<StoreShape>,
    /// One more than the number of stores that were dropped since the start.
    stores: u32,
    groups: BTreeMap<GroupKey, GroupState>,
    wanted: BTreeSet<GroupKey>,
    /// The number of group writes in flight.
    in_flight: usize,
    pub(super) damaged_pages: u32,
}

impl Metadata {
    pub(crate) fn new(image: Image) -> Self {
        let mut this = Self {
            superblock: image.superblock,
            trust: image.trust,
            version: 0,
            durable: 0,
            flight: None,
            superblock_after: Vec::new(),
            intent: SplitBitmap::new(image.intent),
            dirty: image.dirty.into_iter().map(|(slot, bitmap)| (slot, SplitBitmap::new(bitmap))).collect(),
            shape: None,
            stores: 1,
            groups: BTreeMap::new(),
            wanted: BTreeSet::new(),
            in_flight: 0,
            damaged_pages: image.damaged_pages,
        };
        if let (Some(store), Some(parts)) = (this.superblock.geometry.store(), image.store) {
            let shape = this.begin_store(store);
            this.intent.put_store(&shape, parts.intent);
            for (slot, part) in parts.dirty {
                this.dirty.entry(slot).and_modify(|bitmap| bitmap.put_store(&shape, part));
            }
        }
        this
    }

    /// Notes the shape of the store's bitmaps, and makes sure that there is a change map.
    fn begin_store(&mut self, store: Store) -> StoreShape {
        self.keep_dirty(CHANGE_SLOT, Epoch(0));
        *self.shape.insert(StoreShape::new(self.superblock.volume, &self.superblock.geometry, store))
    }

    /// Adds clear bits for a new store, or for the new space of a larger store. `written` lists the dirty bitmaps whose
    /// new groups are on disk, as those of the intent map are.
    pub(crate) fn take_store(&mut self, store: Store, written: &[(ReplicaSlot, Epoch)]) {
        let shape = self.begin_store(store);
        let dirty = self.dirty.iter_mut().filter(|(slot, _)| **slot != CHANGE_SLOT);
        let dirty = dirty.map(|(slot, bitmap)| (written.contains(&(*slot, bitmap.volume.since())), bitmap));
        for (is_written, bitmap) in dirty.chain([(true, &mut self.intent)]) {
            let area = bitmap.volume.area();
            let since = bitmap.volume.since();
            match bitmap.part_mut(Part::Store) {
                Some(part) => part.grow(&shape.layout, is_written && part.since() == since),
                None => bitmap.put_store(
                    &shape,
                    PagedBitmap::prepared(area, shape.salt, &shape.layout, since, is_written),
                ),
            }
        }
    }

    /// Forgets the bits of the store. Nothing waits for their writes any more.
    pub(crate) fn drop_store(&mut self) {
        self.dirty.values_mut().chain([&mut self.intent]).for_each(SplitBitmap::drop_store);
        self.wanted.retain(|key| key.store == 0);
        self.groups.retain(|key, state| key.store == 0 || state.in_flight);
        self.shape = None;
        self.stores += 1;
    }

    fn key(&self, bitmap: &PagedBitmap, part: Part, group: u32) -> GroupKey {
        GroupKey {
            area: bitmap.area().number(),
            store: if part == Part::Store { self.stores } else { 0 },
            group,
        }
    }

    pub(crate) fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// Applies `change` to the superblock in memory, and returns the version to pass to `superblock_durable`. If
    /// nothing changes, no write is scheduled and the current version is returned.
    pub(crate) fn change_superblock(&mut self, change: impl FnOnce(&mut Superblock)) -> u64 {
        let before = self.superblock.clone();
        change(&mut self.superblock);
        if self.superblock != before {
            self.version += 1;
        }
        self.version
    }

    /// Delays further superblock writes until the group writes of `tickets` are durable.
    pub(crate) fn hold_superblock_until(&mut self, tickets: Vec<MetaTicket>) {
        self.superblock_after.extend(tickets);
    }

    /// Writes the superblock again even if it did not change: to repair a bad copy, or to raise the write count.
    pub(crate) fn rewrite_superblock(&mut self) -> u64 {
        self.version += 1;
        self.version
    }

    /// True if this version of the superblock is on both copies.
    pub(crate) fn superblock_durable(&self, version: u64) -> bool {
        self.durable >= version
    }

    pub(crate) fn intent(&self) -> &SplitBitmap {
        &self.intent
    }

    /// The set regions of the intent map.
    #[cfg(test)]
    pub(super) fn intent_regions(&self) -> impl Iterator<Item = crate::types::RegionIndex> + use<'_> {
        self.intent.runs().flat_map(|run| run.start..run.start + run.count).map(crate::types::RegionIndex)
    }

    pub(crate) fn intent_mut(&mut self) -> &mut SplitBitmap {
        &mut self.intent
    }

    pub(crate) fn dirty(&self, slot: ReplicaSlot) -> Option<&SplitBitmap> {
        self.dirty.get(&slot)
    }

    pub(crate) fn dirty_mut(&mut self, slot: ReplicaSlot) -> Option<&mut SplitBitmap> {
        self.dirty.get_mut(&slot)
    }

    /// The most runs in a block list for this volume: [`RUNS_PER_TIB`] times (whole TiB + 1), up to [`RUNS_MAX`].
    fn runs_max(&self) -> usize {
        let blocks = self.superblock.geometry.blocks();
        let max =
            usize::try_from((blocks >> TIB_SHIFT) + 1).unwrap_or(usize::MAX).saturating_mul(RUNS_PER_TIB);
        max.min(RUNS_MAX)
    }

    /// The blocks that the replica in `slot` lacks, as runs. If there are too many runs, they are widened and merged.
    pub(crate) fn dirty_runs(&self, slot: ReplicaSlot) -> Vec<Run> {
        self.dirty.get(&slot).map_or_else(Vec::new, |bitmap| bitmap.coarse_runs(self.runs_max()))
    }

    /// The blocks that any other replica lacks according to the bitmaps here, possibly coarsened. After a forced
    /// promotion, a resync must overwrite the blocks that this replica wrote and the promoted replica lacked. The
    /// promoted replica need not be the source of this resync, so the result is the union of all bitmaps [R17].
    pub(crate) fn dirty_for_anyone(&self) -> Vec<Run> {
        let mut slots = self.dirty.keys().filter(|slot| **slot != CHANGE_SLOT || self.shape.is_none());
        let Some(mut union) = slots.next().map(|slot| self.dirty[slot].clone()) else { return Vec::new() };
        slots.flat_map(|slot| self.dirty_runs(*slot)).for_each(|run| union.set_range(run.start, run.count));
        union.coarse_runs(self.runs_max())
    }

    /// Ensures a dirty bitmap for the replica that was given `slot` at epoch `since`. A replica that is new to the
    /// volume lacks every block, whatever the bitmap says about the slot's previous replica. In that case the bitmap is
    /// reset, and true is returned [R12].
    pub(crate) fn keep_dirty(&mut self, slot: ReplicaSlot, since: Epoch) -> bool {
        let Superblock { geometry, volume, .. } = self.superblock;
        let layout = self.superblock.layout();
        let area = Area::Dirty(slot);
        let bitmap = self.dirty.entry(slot).or_insert_with(|| {
            let mut bitmap =
                SplitBitmap::new(PagedBitmap::new_full(area, geometry.blocks(), volume, &layout));
            if let Some(shape) = &self.shape {
                bitmap.put_store(
                    shape,
                    PagedBitmap::new_full(area, shape.bits(area), shape.salt, &shape.layout),
                );
            }
            bitmap
        });
        // Reset the bitmap only if it belongs to an earlier replica in this slot. A bitmap with a later `since` is
        // kept: it comes from a newer config that this replica followed before.
        !mutated(Mutation::OldBitmapKept) && bitmap.begin_anew(since)
    }

    pub(crate) fn slots(&self) -> Vec<ReplicaSlot> {
        self.dirty.keys().copied().collect()
    }

    /// The slots that have a dirty bitmap, each with the epoch at which its replica got the slot.
    pub(crate) fn slots_given(&self) -> Vec<(ReplicaSlot, Epoch)> {
        self.dirty.iter().map(|(slot, bitmap)| (*slot, bitmap.volume.since())).collect()
    }

    /// Asks for the intent group of `region` to be written; see [`MetaTicket`].
    pub(super) fn save_intent(&mut self, region: u64) -> MetaTicket {
        let (part, group, bitmap) =
            self.intent.groups_of(region, 1).next().expect("a region has an intent bit");
        self.save(self.key(bitmap, part, group), bitmap.is_group_unsaved(group))
    }

    /// Clears regions of the intent map and asks for that to be written.
    pub(crate) fn clear_intents(&mut self, regions: Run) {
        self.intent.clear_range(regions.start, regions.count);
        let groups = self.intent.groups_of(regions.start, regions.count);
        let keys: Vec<_> = groups.map(|(part, group, bitmap)| self.key(bitmap, part, group)).collect();
        self.wanted.extend(keys);
    }

    /// A bitmap of the blocks in the set intent regions. It is never saved.
    pub(super) fn intent_blocks(&self) -> SplitBitmap {
        let Superblock { geometry, volume, .. } = self.superblock;
        let layout = self.superblock.layout();
        let area = Area::Dirty(ReplicaSlot(0));
        let mut bitmap = SplitBitmap::new(PagedBitmap::new_clear(area, geometry.blocks(), volume, &layout));
        if let Some(shape) = &self.shape {
            bitmap
                .put_store(shape, PagedBitmap::new_clear(area, shape.bits(area), shape.salt, &shape.layout));
        }
        for run in self.intent.runs() {
            let blocks = geometry.blocks_of_regions(run.start, run.count);
            bitmap.set_range(blocks.start.0, blocks.count);
        }
        bitmap
    }

    /// Marks all blocks of the set intent regions in the dirty bitmap for `slot`.
    pub(super) fn mark_intents(&mut self, slot: ReplicaSlot) {
        let Some(bitmap) = self.dirty.get_mut(&slot) else { return };
        for run in self.intent.runs() {
            let blocks = self.superblock.geometry.blocks_of_regions(run.start, run.count);
            bitmap.set_range(blocks.start.0, blocks.count);
        }
    }

    /// Requests that the set bits of the dirty bitmap for `slot` become durable in the groups that cover `blocks`, and
    /// returns the unredeemed tickets. Cleared bits need not be saved yet: an extra bit costs only a comparison.
    pub(super) fn save_dirty(&mut self, slot: ReplicaSlot, blocks: BlockRange) -> Vec<MetaTicket> {
        let groups =
            self.dirty.get(&slot).into_iter().flat_map(|b| b.groups_of(blocks.start.0, blocks.count));
        let groups: Vec<_> =
            groups.map(|(part, at, b)| (self.key(b, part, at), b.has_unsaved_sets(at))).collect();
        let tickets = groups.into_iter().map(|(key, unsaved)| self.save(key, unsaved));
        let tickets: Vec<_> = tickets.collect();
        tickets.into_iter().filter(|t| !self.redeemed(*t)).collect()
    }

    /// Requests the write of every unsaved group of all bitmaps, and returns the tickets to wait for.
    pub(crate) fn save_all(&mut self) -> Vec<MetaTicket> {
        let parts = [&self.intent].into_iter().chain(self.dirty.values()).flat_map(SplitBitmap::parts);
        let groups =
            parts.flat_map(|(part, _, bitmap)| bitmap.unsaved_groups().map(move |at| (part, at, bitmap)));
        let keys: Vec<GroupKey> = groups.map(|(part, group, bitmap)| self.key(bitmap, part, group)).collect();
        let mut tickets: Vec<_> = keys.into_iter().map(|key| self.save(key, true)).collect();
        // Also wait for the group writes that are already in flight.
        tickets.extend(
            self.groups
                .iter()
                .filter(|(_, g)| g.in_flight)
                .map(|(key, g)| MetaTicket { key: *key, number: g.encoded }),
        );
        tickets
    }

    /// Queues up to `count` groups that differ from the disk only by cleared bits. No request waits for these writes,
    /// but stale bits on disk make a resync after a restart longer.
    pub(crate) fn save_cleared(&mut self, count: usize) {
        let keys: Vec<GroupKey> = self.unsaved_clears().take(count).collect();
        self.wanted.extend(keys);
    }

    /// True if [`Self::save_cleared`] has something left to save.
    pub(crate) fn has_unsaved_clears(&self) -> bool {
        self.unsaved_clears().next().is_some()
    }

    fn unsaved_clears(&self) -> impl Iterator<Item = GroupKey> {
        self.dirty.values().flat_map(SplitBitmap::parts).flat_map(move |(part, _, bitmap)| {
            let groups = bitmap.unsaved_groups().filter(|group| !bitmap.has_unsaved_sets(*group));
            groups.map(move |group| self.key(bitmap, part, group))
        })
    }

    fn save(&mut self, key: GroupKey, unsaved: bool) -> MetaTicket {
        let encoded = self.groups.get(&key).map_or(0, |g| g.encoded);
        if unsaved {
            self.wanted.insert(key);
            MetaTicket { key, number: encoded + 1 }
        } else {
            MetaTicket { key, number: encoded }
        }
    }

    /// True if the group write that `ticket` waits for is durable.
    pub(crate) fn redeemed(&self, ticket: MetaTicket) -> bool {
        self.is_dropped(ticket.key) || self.groups.get(&ticket.key).map_or(0, |g| g.durable) >= ticket.number
    }

    /// True of a group of a store that was given up.
    pub(super) fn is_dropped(&self, key: GroupKey) -> bool {
        key.store != 0 && key.store != self.stores
    }

    /// The next metadata write to submit, if there is one.
    pub(super) fn poll_io(&mut self) -> Option<MetaIo> {
        if let Some(io) = self.poll_superblock() {
            return Some(io);
        }
        if self.wanted.is_empty() || self.in_flight >= GROUPS_IN_FLIGHT_MAX {
            return None;
        }
        let key = *self.wanted.iter().find(|key| !self.groups.get(key).is_some_and(|g| g.in_flight))?;
        self.in_flight += 1;
        self.wanted.remove(&key);
        let bitmap = if key.is_intent() {
            &mut self.intent
        } else {
            let slot = ReplicaSlot(key.area - 1);
            self.dirty.get_mut(&slot).expect("a group is only wanted of a bitmap that exists")
        };
        let (part, start) = if key.store == 0 { (Part::Volume, 0) } else { (Part::Store, STORE_META_START) };
        let part = bitmap.part_mut(part).expect("a group is only wanted of a store that exists");
        let (offset, bytes) = part.encode_group(key.group);
        let state = self.groups.entry(key).or_default();
        debug_assert!(
            !state.in_flight,
            "two writes of group {key:?} could reach the disk in either order [R22]"
        );
        state.encoded += 1;
        state.in_flight = true;
        Some(MetaIo { what: MetaWrite::Group(key), offset: start + offset, bytes })
    }

    fn poll_superblock(&mut self) -> Option<MetaIo> {
        if self.flight.is_some() || self.durable >= self.version {
            return None;
        }
        if self.superblock_after.iter().any(|ticket| !self.redeemed(*ticket)) {
            return None;
        }
        self.superblock_after.clear();
        let version = self.version;
        let [(offset, bytes), second] = self.superblock.advance();
        self.flight = Some((version, second));
        let what = MetaWrite::Superblock { version, second: false };
        Some(MetaIo { what, offset, bytes })
    }

    /// Records that a metadata write has completed. After the first superblock copy, returns the write of the second.
    pub(crate) fn handle_done(&mut self, what: MetaWrite) -> Option<MetaIo> {
        match what {
            MetaWrite::Superblock { version, second: false } => {
                let (flight, second) = self.flight.clone().expect("superblock completion without a write");
                assert_eq!(flight, version, "superblock copies of two versions mixed");
                let what = MetaWrite::Superblock { version, second: true };
                Some(MetaIo { what, offset: second.0, bytes: second.1 })
            }
            MetaWrite::Superblock { version, second: true } => {
                debug_assert!(version > self.durable, "an older superblock was written over a newer one");
                self.flight = None;
                self.durable = version;
                None
            }
            MetaWrite::Group(key) => {
                let state = self.groups.get_mut(&key).expect("completion of a group never written");
                assert!(state.in_flight, "group {key:?} completed twice");
                state.in_flight = false;
                state.durable = state.encoded;
                self.in_flight -= 1;
                None
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
