//! A node's disk: data with a volatile cache, metadata as the real bytes, and everything that can go wrong
//! with them.
//!
//! What completed is visible; what was flushed, or written durably, survives a power cut, of the rest any
//! sectors do. A request in flight at a crash lands whole, in part (512 bytes are whole), or not at all. A
//! flush makes stable what had completed when it was issued, and nothing more.
//!
//! Never decides when something happens; the world does.

mod store;
mod sums;

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::meta::{
    Area, DataIdentity, Image, Layout, META_PAGE_LEN, PagedBitmap, STORE_META_START, SUPERBLOCK_LEN,
    SUPERBLOCKS_END, Superblock, SuperblockCopy,
};
use blkrepl_core::replica::DiskResult;
use blkrepl_core::types::{
    BlockRange, ConfiguredReplica, Epoch, Geometry, ReplicaSlot, STORE_START, VolumeId,
};

pub(crate) use self::store::uses_store;
use self::store::{STORE_SECTOR, StoreObject};
use self::sums::SumsFile;
use crate::clock::Time;
use crate::content::{ANYTHING, ROT, SECTORS, at, stale, unmarked};
use crate::rng::Rng;

const IS_THERE: &str = "the core uses only what its disk has";

/// What is wrong with a disk at present.
#[derive(Clone, Debug, Default)]
pub(crate) struct Defects {
    pub(crate) slow_until: Time,
    pub(crate) slow_factor: u64,
    /// Requests issued before this hang until then.
    pub(crate) hang_until: Time,
    pub(crate) full_until: Time,
    /// Until then the store can be neither made nor written.
    pub(crate) store_broken_until: Time,
    pub(crate) write_errors: u32,
    pub(crate) flush_errors: u32,
    pub(crate) lost_writes: u32,
    pub(crate) misdirected: u32,
}

/// One sector of the data object or of the store.
#[derive(Clone, Copy, Debug, Default)]
struct Sector {
    /// What a read gives.
    seen: u64,
    /// What a power cut leaves for certain.
    stable: u64,
    version: u64,
    stable_version: u64,
}

/// What a flush found completed.
pub(crate) type Snapshot = Vec<(u64, u64, u64)>;

/// A node's simulated disk: data behind a volatile cache, metadata as real bytes, and their faults.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    /// What the superblock says.
    geometry: Geometry,
    store_identity: Option<DataIdentity>,
    layout: Layout,
    volume: VolumeId,
    sectors: Vec<Sector>,
    store: Option<StoreObject>,
    sums: [Option<SumsFile>; 2],
    /// The sectors that may not be stable.
    cached: BTreeSet<u64>,
    version: u64,
    /// Empty if there are no files.
    meta: Vec<u8>,
    /// Sectors that cannot be read.
    pub(crate) bad: BTreeSet<u64>,
    /// Per block: when a request on it failed last.
    refused: BTreeMap<u64, Time>,
    /// The blocks that have ever held falsified content.
    falsified: BTreeSet<u64>,
    pub(crate) identity: DataIdentity,
    pub(crate) defects: Defects,
    /// Regions that the intent map on the disk names.
    intent: u64,
}

impl Disk {
    /// A disk without files.
    pub(crate) fn blank(geometry: Geometry, volume: VolumeId, identity: DataIdentity) -> Self {
        Self {
            geometry,
            store_identity: None,
            layout: Layout::new(&geometry),
            volume,
            sectors: vec![Sector::default(); at(geometry.blocks() * SECTORS)],
            store: None,
            sums: [None, None],
            falsified: BTreeSet::new(),
            cached: BTreeSet::new(),
            version: 0,
            meta: Vec::new(),
            bad: BTreeSet::new(),
            refused: BTreeMap::new(),
            identity,
            defects: Defects::default(),
            intent: u64::MAX,
        }
    }

    pub(crate) fn has_files(&self) -> bool {
        !self.meta.is_empty()
    }

    /// Makes the files of a new replica.
    pub(crate) fn make_files(&mut self, superblock: Superblock, others: &[(ReplicaSlot, Epoch)]) {
        self.geometry = superblock.geometry;
        self.layout = superblock.layout();
        self.meta = vec![0; at(self.layout.file_len())];
        self.sectors = vec![Sector::default(); at(self.geometry.blocks() * SECTORS)];
        self.store = None;
        self.sums = [None, None];
        self.bad.clear();
        let mut image = Image::fresh(Superblock { identity: self.identity, ..superblock }, others, true);
        for (offset, bytes) in image.encode_all() {
            self.meta[at(offset)..][..bytes.len()].copy_from_slice(&bytes);
        }
        self.reread_intent();
    }

    /// The data object is another one from here on, the metadata stays.
    pub(crate) fn replace_data(&mut self) {
        self.identity.0[1] = self.identity.0[1].wrapping_add(1);
        self.version += 1;
        let version = self.version;
        self.sectors.fill(Sector { version, stable_version: version, ..Sector::default() });
        self.bad.clear();
    }

    /// The data object becomes longer. That of every second node is a device, which holds anything there.
    pub(crate) fn extend(&mut self, to: Geometry) -> DiskResult {
        let zero = self.identity.0[0] % 2 == 1;
        let tag = if zero { 0 } else { ANYTHING };
        let new = Sector { seen: tag, stable: tag, ..Sector::default() };
        self.sectors.resize(self.sectors.len().max(at(to.blocks() * SECTORS)), new);
        DiskResult::Extended { identity: self.identity, zero }
    }

    // Data.

    fn span(blocks: BlockRange) -> std::ops::Range<u64> {
        blocks.start.0 * SECTORS..blocks.end() * SECTORS
    }

    /// Sectors of the volume as large as the replica knows it.
    pub(crate) fn sectors(&self) -> u64 {
        self.geometry.blocks() * SECTORS
    }

    fn sector(&self, sector: u64) -> Option<&Sector> {
        match sector.checked_sub(STORE_SECTOR) {
            None => self.sectors.get(at(sector)),
            Some(sector) => self.store.as_ref()?.sectors.get(at(sector)),
        }
    }

    fn sector_mut(&mut self, sector: u64) -> Option<&mut Sector> {
        match sector.checked_sub(STORE_SECTOR) {
            None => self.sectors.get_mut(at(sector)),
            Some(sector) => self.store.as_mut()?.sectors.get_mut(at(sector)),
        }
    }

    /// What a sector reads as.
    pub(crate) fn seen(&self, sector: u64) -> u64 {
        self.sector(sector).map_or(ANYTHING, |s| s.seen)
    }

    /// What a power cut would leave of it for certain.
    pub(crate) fn stable(&self, sector: u64) -> u64 {
        self.sector(sector).map_or(ANYTHING, |s| s.stable)
    }

    pub(crate) fn is_readable(&self, blocks: BlockRange) -> bool {
        self.bad.range(Self::span(blocks)).next().is_none()
    }

    /// A request failed on these blocks.
    pub(crate) fn refuses(&mut self, blocks: BlockRange, now: Time) {
        self.refused.extend(blocks.iter().map(|block| (block.0, now)));
    }

    /// When a request on the block last failed, if one has failed since then.
    pub(crate) fn refused_at(&self, block: u64, since: Time) -> Option<Time> {
        self.refused.get(&block).copied().filter(|at| *at >= since)
    }

    pub(crate) fn read(&self, blocks: BlockRange) -> Vec<u64> {
        Self::span(blocks).map(|sector| self.sector(sector).expect(IS_THERE).seen).collect()
    }

    fn put(&mut self, sector: u64, tag: u64, durable: bool) {
        self.version += 1;
        let version = self.version;
        let s = self.sector_mut(sector).expect(IS_THERE);
        s.seen = tag;
        s.version = version;
        if durable {
            s.stable = tag;
            s.stable_version = version;
        } else {
            self.cached.insert(sector);
        }
        self.bad.remove(&sector);
        if tag & ROT != 0 {
            self.falsified.insert(sector / SECTORS);
        }
    }

    /// A write has completed. `tags`: `None` for zeroes.
    pub(crate) fn write(&mut self, blocks: BlockRange, tags: Option<&[u64]>, durable: bool) {
        for (n, sector) in Self::span(blocks).enumerate() {
            self.put(sector, tags.map_or(0, |t| t[n]), durable);
        }
    }

    /// Some sectors of a write land. What a write that fails leaves behind is taken to be as durable as the
    /// write was to be.
    pub(crate) fn write_some(
        &mut self,
        blocks: BlockRange,
        tags: Option<&[u64]>,
        durable: bool,
        rng: &mut Rng,
    ) {
        let keep = rng.below(1001);
        for (n, sector) in Self::span(blocks).enumerate() {
            if rng.chance(keep) {
                self.put(sector, tags.map_or(0, |t| t[n]), durable);
            }
        }
    }

    /// The disk says that it wrote, and did not. With `keeps_crc`, the old content has its old CRC.
    pub(crate) fn lose_write(&mut self, blocks: BlockRange, durable: bool, keeps_crc: bool) {
        for sector in Self::span(blocks) {
            let old = self.seen(sector);
            self.put(sector, if keeps_crc { stale(old) } else { old | ROT }, durable);
        }
    }

    /// The disk writes to `target` what was meant for other blocks.
    pub(crate) fn misdirect(&mut self, target: BlockRange, tags: Option<&[u64]>, durable: bool) {
        for (n, sector) in Self::span(target).enumerate() {
            self.put(sector, unmarked(tags.map_or(0, |t| t[n])) | ROT, durable);
        }
    }

    /// The replica keeps what it holds in these blocks, though the volume's content is another [C9].
    pub(crate) fn mark_stale(&mut self, blocks: BlockRange) {
        self.falsified.extend(blocks.iter().map(|block| block.0));
        for sector in Self::span(blocks) {
            if let Some(s) = self.sector_mut(sector) {
                s.seen = stale(s.seen);
                s.stable = stale(s.stable);
            }
        }
    }

    /// True if the disk has ever falsified the block or failed on it.
    pub(crate) fn has_harmed(&self, block: u64) -> bool {
        self.falsified.contains(&block) || self.refused.contains_key(&block)
    }

    /// True if the disk has never falsified a block or failed on one.
    pub(crate) fn is_blameless(&self) -> bool {
        self.falsified.is_empty() && self.refused.is_empty()
    }

    /// The blocks that hold falsified content now.
    pub(crate) fn wrong_blocks(&self) -> impl Iterator<Item = u64> {
        self.falsified.iter().copied().filter(|block| self.is_wrong(*block))
    }

    pub(crate) fn is_wrong(&self, block: u64) -> bool {
        self.block(block).any(|tag| tag & ROT != 0)
    }

    /// What the sectors of a block read as.
    pub(crate) fn block(&self, block: u64) -> impl Iterator<Item = u64> {
        (block * SECTORS..(block + 1) * SECTORS).map(|sector| self.seen(sector))
    }

    /// Data decays on the disk.
    pub(crate) fn rot(&mut self, sector: u64) {
        let s = self.sector_mut(sector).expect(IS_THERE);
        s.seen = unmarked(s.seen) | ROT;
        s.stable = unmarked(s.stable) | ROT;
        self.falsified.insert(sector / SECTORS);
    }

    /// What a flush that is issued now is to make stable.
    pub(crate) fn snapshot(&mut self) -> Snapshot {
        let dirty = |n: &u64| {
            self.sector(*n).filter(|s| s.version != s.stable_version).map(|s| (*n, s.seen, s.version))
        };
        let snapshot: Snapshot = self.cached.iter().filter_map(dirty).collect();
        self.cached = snapshot.iter().map(|(sector, ..)| *sector).collect();
        snapshot
    }

    /// The flush has completed.
    pub(crate) fn flushed(&mut self, snapshot: &Snapshot) {
        for (sector, tag, version) in snapshot {
            if let Some(s) = self.sector_mut(*sector).filter(|s| s.stable_version < *version) {
                s.stable = *tag;
                s.stable_version = *version;
            }
        }
    }

    /// The power goes: of what was not stable, some is gone.
    pub(crate) fn lose_cache(&mut self, rng: &mut Rng) {
        let keep = [0, 500, 1000, rng.below(1001)][at(rng.below(4))];
        for s in self.sectors.iter_mut().chain(self.store.iter_mut().flat_map(|object| &mut object.sectors)) {
            if s.version != s.stable_version {
                if rng.chance(keep) {
                    s.stable = s.seen;
                } else {
                    s.seen = s.stable;
                }
                s.version = s.stable_version;
            }
        }
        self.sums.iter_mut().flatten().for_each(|file| file.lose_cache(keep, rng));
    }

    /// True if the cache holds blocks that are not stable.
    pub(crate) fn has_unflushed(&self) -> bool {
        let mut sectors = self.sectors.iter().chain(self.store.iter().flat_map(|object| &object.sectors));
        sectors.any(|s| s.version != s.stable_version)
    }

    // Metadata.

    /// A metadata write has completed: it is durable.
    pub(crate) fn write_meta(&mut self, offset: u64, bytes: &[u8]) {
        self.meta_mut(offset, bytes.len()).copy_from_slice(bytes);
        self.has_written_meta(offset);
    }

    /// So many bytes of one of the two metadata files, which grows to hold them.
    fn meta_mut(&mut self, offset: u64, len: usize) -> &mut [u8] {
        let (file, from) = match offset.checked_sub(STORE_META_START) {
            None => (&mut self.meta, at(offset)),
            Some(offset) => (&mut self.store.as_mut().expect(IS_THERE).meta, at(offset)),
        };
        file.resize(file.len().max(from + len), 0);
        &mut file[from..from + len]
    }

    fn has_written_meta(&mut self, offset: u64) {
        if Self::is_superblock(offset) {
            let known = self.superblocks().into_iter().flatten().max_by_key(|superblock| superblock.seq);
            let is_news = |new: &Superblock| {
                new.geometry != self.geometry || Some(new.store_mark.identity) != self.store_identity
            };
            if let Some(grown) = known.filter(is_news) {
                self.geometry = grown.geometry;
                self.layout = grown.layout();
                self.store_identity = Some(grown.store_mark.identity);
                self.reread_intent();
                self.reread_store_intent();
            }
        } else if offset >= STORE_META_START {
            self.reread_store_intent();
        } else if self.layout.is_intent(offset) {
            self.reread_intent();
        }
    }

    /// Some pages of a metadata write land.
    pub(crate) fn write_some_meta(&mut self, offset: u64, bytes: &[u8], rng: &mut Rng) {
        let keep = rng.below(1001);
        let place = self.meta_mut(offset, bytes.len());
        for (n, page) in bytes.chunks(META_PAGE_LEN).enumerate() {
            if rng.chance(keep) {
                place[n * META_PAGE_LEN..][..page.len()].copy_from_slice(page);
            }
        }
        self.has_written_meta(offset);
    }

    /// Metadata decays on the disk: one bit of the page at `offset`.
    pub(crate) fn rot_meta(&mut self, offset: u64, rng: &mut Rng) {
        let at = at(offset + rng.below(META_PAGE_LEN as u64));
        if let Some(byte) = self.meta.get_mut(at) {
            *byte ^= 1 << rng.below(8);
        }
        self.reread_intent();
    }

    /// Length of the metadata file.
    pub(crate) fn meta_len(&self) -> u64 {
        self.meta.len() as u64
    }

    fn reader(meta: &[u8]) -> impl FnMut(u64, &mut [u8]) -> Result<(), !> {
        move |offset, out| {
            let from = at(offset).min(meta.len());
            let there = (meta.len() - from).min(out.len());
            out[..there].copy_from_slice(&meta[from..from + there]);
            out[there..].fill(0);
            Ok(())
        }
    }

    fn reread_intent(&mut self) {
        self.intent = Self::regions(&self.bitmap(Area::Intent, self.geometry.regions()));
    }

    fn regions(bits: &PagedBitmap) -> u64 {
        assert!(bits.len() <= 64, "a volume or store of the simulator has at most 64 regions");
        (0..bits.len()).filter(|r| bits.get(*r)).fold(0, |set, r| set | 1 << r)
    }

    fn bitmap(&self, area: Area, bits: u64) -> PagedBitmap {
        let mut read = Self::reader(&self.meta);
        let Ok((bitmap, _)) = PagedBitmap::decode(area, bits, self.volume, &self.layout, &mut read);
        bitmap
    }

    /// True if the intent map on the disk names the region of a block.
    pub(crate) fn intends_block(&self, block: u64) -> bool {
        let (intent, block) = match block.checked_sub(STORE_START) {
            None => (self.intent, block),
            Some(block) => (self.store.as_ref().map_or(0, |object| object.intent), block),
        };
        !self.has_files() || intent >> (block / self.geometry.blocks_per_region()) & 1 == 1
    }

    /// True of blocks that are made ready for a larger volume, or for a new or larger store.
    pub(crate) fn is_beyond(&self, blocks: BlockRange) -> bool {
        // If only one copy had the larger size, and has rotted, the replica grows once more.
        let readable = self.superblocks().into_iter().flatten().max_by_key(|superblock| superblock.seq);
        blocks.start.0 >= readable.map_or(self.geometry, |superblock| superblock.geometry).blocks()
            && !self.store_sectors().contains(&(blocks.start.0 * SECTORS))
    }

    /// True if the intent map on the disk covers all of the blocks.
    pub(crate) fn intends(&self, blocks: BlockRange) -> bool {
        blocks.iter().all(|block| self.intends_block(block.0))
    }

    /// The on-disk dirty bitmap for a replica, as seen by a reader that knows since when the replica has its slot.
    pub(crate) fn dirty(&self, replica: &ConfiguredReplica) -> PagedBitmap {
        Self::for_replica(self.bitmap(Area::Dirty(replica.slot), self.geometry.blocks()), replica)
    }

    fn for_replica(mut bitmap: PagedBitmap, replica: &ConfiguredReplica) -> PagedBitmap {
        if bitmap.since() < replica.since {
            bitmap.begin_anew(replica.since);
        }
        bitmap
    }

    /// The metadata as the next run of the process finds it.
    pub(crate) fn image(&self, others: &[ReplicaSlot]) -> Result<Image, String> {
        Image::read_written(&mut Self::reader(&self.meta), others, |_| true).map_err(|e| e.to_string())
    }

    /// Both copies of the superblock, as far as they can be read.
    pub(crate) fn superblocks(&self) -> [Option<Superblock>; 2] {
        [SuperblockCopy::A, SuperblockCopy::B].map(|copy| {
            let bytes = self.meta.get(at(copy.offset())..at(copy.offset()) + SUPERBLOCK_LEN)?;
            Superblock::decode(bytes, copy).ok()
        })
    }

    /// True if a metadata write goes to the superblock.
    pub(crate) fn is_superblock(offset: u64) -> bool {
        offset < SUPERBLOCKS_END
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk() -> Disk {
        Disk::blank(Geometry::new(32 * 4096, 4096, 65536).unwrap(), VolumeId(9), DataIdentity([1; 32]))
    }

    fn block(n: u64) -> BlockRange {
        BlockRange::between(n, n + 1)
    }

    #[test]
    fn a_flush_covers_what_had_completed_when_it_was_issued() {
        let mut disk = disk();
        disk.write(block(0), Some(&[1; 8]), false);
        let snapshot = disk.snapshot();
        disk.write(block(0), Some(&[2; 8]), false);
        disk.flushed(&snapshot);
        assert_eq!((disk.seen(0), disk.stable(0)), (2, 1));
        disk.write(block(1), Some(&[3; 8]), true);
        assert_eq!(disk.stable(8), 3);
    }

    #[test]
    fn an_older_flush_does_not_undo_a_durable_write() {
        let mut disk = disk();
        disk.write(block(0), Some(&[1; 8]), false);
        let snapshot = disk.snapshot();
        disk.write(block(0), Some(&[2; 8]), true);
        disk.flushed(&snapshot);
        assert_eq!(disk.stable(0), 2);
    }

    #[test]
    fn a_power_cut_leaves_each_sector_as_it_was_or_as_it_is() {
        let mut rng = Rng::new(5);
        for _ in 0..50 {
            let mut disk = disk();
            disk.write(block(0), Some(&[7; 8]), false);
            disk.lose_cache(&mut rng);
            for sector in 0..8 {
                assert!([0, 7].contains(&disk.seen(sector)));
                assert_eq!(disk.seen(sector), disk.stable(sector));
            }
        }
    }

    #[test]
    fn falsified_content_is_marked_until_it_is_overwritten() {
        let mut disk = disk();
        disk.write(block(0), Some(&[7; 8]), true);
        disk.lose_write(block(0), false, false);
        assert_eq!(disk.seen(0), 7 | ROT);
        disk.write(block(0), Some(&[8; 8]), false);
        assert_eq!(disk.seen(0), 8);
    }
}
