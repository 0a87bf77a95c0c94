//! The whole metadata of one replica, either newly created or read from a file. The caller does the I/O.
//!
//! A new image is written with the superblock last. So an interrupted creation leaves no superblock, and incomplete
//! metadata is never mistaken for valid metadata.

use std::collections::BTreeMap;

use thiserror::Error;

use super::bitmap::PagedBitmap;
use super::layout::{Area, AreaLayout, Layout};
use super::part::Part;
use super::split::StoreShape;
use super::sums::{SumsFileId, SumsImage};
use super::superblock::{SUPERBLOCK_LEN, Superblock, SuperblockCopy, SuperblockError, read_pair};
use crate::mutation::{Mutation, mutated};
use crate::types::{CHANGE_SLOT, Epoch, ReplicaSlot, SlotSet, SuperblockTrust, Written};

/// Reads from a metadata file: fills the buffer from the offset given, with zeroes for what lies beyond
/// the file's end. Offsets and lengths are multiples of 4096; a length is 1 MiB at most.
pub type ReadAt<'a, E> = &'a mut (dyn FnMut(u64, &mut [u8]) -> Result<(), E> + 'a);

/// Why an image could not be read.
#[derive(Debug, Error)]
pub enum ImageError<E> {
    /// The superblock cannot be used.
    #[error(transparent)]
    Superblock(#[from] SuperblockError),
    /// The reader failed.
    #[error("cannot read the {what} from the metadata file; check the disk that holds it")]
    Read {
        /// What was being read.
        what: String,
        /// The reader's error.
        source: E,
    },
}

/// The parts of the intent map and of the dirty bitmaps that cover the store.
#[derive(Clone, Debug)]
pub struct StoreImage {
    pub(crate) intent: PagedBitmap,
    pub(crate) dirty: BTreeMap<ReplicaSlot, PagedBitmap>,
}

/// All metadata of one replica.
#[derive(Clone, Debug)]
pub struct Image {
    /// The superblock: the newer of the valid copies.
    pub superblock: Superblock,
    /// How far the superblock can be trusted [R16]; never [`SuperblockTrust::None`].
    pub trust: SuperblockTrust,
    /// The intent map.
    pub intent: PagedBitmap,
    /// The dirty bitmaps for other replicas.
    pub dirty: BTreeMap<ReplicaSlot, PagedBitmap>,
    /// The bitmaps of the store, once [`Image::read_store`] has read them. Without them, the store counts as lost.
    pub store: Option<StoreImage>,
    /// Each part's file of sums, once [`Image::read_sums`] has found it usable. Without it, the sums count as lost.
    pub sums: [Option<SumsImage>; 2],
    /// The number of bitmap pages that were found damaged, and whose bits therefore count as set.
    pub damaged_pages: u32,
    /// Descriptions of the damage that was found, for the log; one line each.
    pub notes: Vec<String>,
}

impl Image {
    /// Creates the metadata of a new replica in memory; [`Image::encode_all`] returns the writes that store it. The
    /// intent map is clear. The dirty bitmaps are clear if all replicas are known to contain only zeroes (`base_zero`),
    /// and all-set otherwise. `others` lists the slot of each other replica, and the epoch at which it got that slot.
    ///
    /// # Panics
    /// If a slot is out of range.
    #[must_use]
    pub fn fresh(superblock: Superblock, others: &[(ReplicaSlot, Epoch)], base_zero: bool) -> Self {
        let layout = superblock.layout();
        let volume = superblock.volume;
        let regions = superblock.geometry.regions();
        let blocks = superblock.geometry.blocks();
        let make = if base_zero { PagedBitmap::new_clear } else { PagedBitmap::new_full };
        let bitmap_for = |(slot, since): &(ReplicaSlot, Epoch)| {
            let mut bitmap = make(Area::Dirty(*slot), blocks, volume, &layout);
            bitmap.since = *since;
            (*slot, bitmap)
        };
        let dirty = others.iter().map(bitmap_for).collect();
        Self {
            trust: SuperblockTrust::Sound,
            intent: PagedBitmap::new_clear(Area::Intent, regions, volume, &layout),
            dirty,
            store: None,
            sums: [None, None],
            damaged_pages: 0,
            notes: Vec::new(),
            superblock,
        }
    }

    /// Reads all metadata, with the dirty bitmaps for the replicas in `slots`. The caller must check that the metadata
    /// belongs to the right cluster, volume, node and data object.
    ///
    /// A damaged page reads as all bits set, and its group counts as unsaved: these bits are durable only after the
    /// group has been written again.
    ///
    /// # Errors
    /// [`ImageError::Superblock`] if no copy of the superblock can be used, [`ImageError::Read`] if
    /// `read_at` failed.
    ///
    /// # Panics
    /// If a slot is out of range.
    pub fn read<E>(read_at: ReadAt<'_, E>, slots: &[ReplicaSlot]) -> Result<Self, ImageError<E>> {
        Self::read_written(read_at, slots, |_| false)
    }

    /// Like [`Image::read`], but also reads every other dirty bitmap that was ever written. The config with which a
    /// replica is opened may be older than configs that it followed before, and a bitmap that was not read here would
    /// count as never written when a replica is later added in that slot. `may_hold` tells whether an area may have
    /// been written to.
    ///
    /// # Errors
    /// As [`Image::read`].
    ///
    /// # Panics
    /// As [`Image::read`].
    pub fn read_written<E>(
        read_at: ReadAt<'_, E>,
        slots: &[ReplicaSlot],
        may_hold: impl Fn(AreaLayout) -> bool,
    ) -> Result<Self, ImageError<E>> {
        let (mut superblock, trust, note) = read_superblock(read_at)?;
        // Decided here, since a broken seal clears the clean mark later. What has changed at rest is not in doubt.
        superblock.sums.is_settled &= superblock.clean.is_some();
        let layout = superblock.layout();
        let volume = superblock.volume;
        let regions = superblock.geometry.regions();
        let blocks = superblock.geometry.blocks();
        let mut notes: Vec<String> = note.into_iter().collect();
        let mut damaged_pages = 0_u32;
        let mut read = |area: Area, bits: u64| {
            let (bitmap, damaged) = PagedBitmap::decode(area, bits, volume, &layout, read_at)
                .map_err(|source| ImageError::Read { what: area.to_string(), source })?;
            if damaged > 0 {
                notes.push(format!("{area}: {damaged} damaged page(s) read all-set"));
                damaged_pages = damaged_pages.saturating_add(damaged);
            }
            Ok::<_, ImageError<E>>(bitmap)
        };
        let intent = read(Area::Intent, regions)?;
        let mut dirty = BTreeMap::new();
        for slot in slots {
            dirty.insert(*slot, read(Area::Dirty(*slot), blocks)?);
        }
        for slot in SlotSet(u8::MAX).iter().filter(|slot| !slots.contains(slot)) {
            let area = Area::Dirty(slot);
            if may_hold(layout.area(area)) {
                let bitmap = read(area, blocks)?;
                if bitmap.writes() > 0 {
                    dirty.insert(slot, bitmap);
                }
            }
        }
        Ok(Self { superblock, trust, intent, dirty, store: None, sums: [None, None], damaged_pages, notes })
    }

    /// Reads the bitmaps of the store that the superblock names, if it names one, from the store's metadata file.
    ///
    /// # Errors
    /// Only those of `read_at`.
    pub fn read_store<E>(&mut self, read_at: ReadAt<'_, E>) -> Result<(), E> {
        let Some(store) = self.superblock.geometry.store() else { return Ok(()) };
        let shape = StoreShape::new(self.superblock.volume, &self.superblock.geometry, store);
        let mut read = |area: Area| {
            let (bitmap, damaged) =
                PagedBitmap::decode(area, shape.bits(area), shape.salt, &shape.layout, read_at)?;
            if damaged > 0 {
                self.notes
                    .push(format!("{area} of the snapshot space: {damaged} damaged page(s) read all-set"));
                self.damaged_pages = self.damaged_pages.saturating_add(damaged);
            }
            Ok(bitmap)
        };
        let intent = read(Area::Intent)?;
        let slots = self.dirty.keys().filter(|slot| **slot != CHANGE_SLOT);
        let dirty = slots.map(|slot| Ok((*slot, read(Area::Dirty(*slot))?))).collect::<Result<_, E>>()?;
        self.store = Some(StoreImage { intent, dirty });
        Ok(())
    }

    /// Reads the record of a part's file of sums, which has `file_len` bytes. Returns true if the file is usable.
    pub fn read_sums<E>(&mut self, part: Part, file_len: u64, read_at: ReadAt<'_, E>) -> bool {
        let id =
            SumsFileId { volume: self.superblock.volume, generation: self.superblock.sums.generation(part) };
        self.sums[part as usize] =
            if id.generation != 0 { SumsImage::read(id, file_len, read_at) } else { None };
        self.sums[part as usize].is_some()
    }

    /// Takes the files of sums that still apply, and removes the others from the superblock in memory. The replica
    /// begins those anew, without any sum.
    pub(crate) fn take_sums(&mut self, is_data_replaced: bool) -> [Option<SumsImage>; 2] {
        Part::ALL.map(|part| {
            let applies = self.superblock.sums.generation(part) != 0 && !is_data_replaced;
            let image = self.sums[part as usize].take();
            let image = if applies { image } else { None };
            if image.is_none() {
                self.superblock.sums.end(part);
            }
            if image.is_none() && applies {
                self.notes.push("a file of checksums is missing or damaged, and is made anew".into());
            }
            image
        })
    }

    /// Treats the store as lost. The replica makes it anew, and a resync fills it. If all members have restarted, a
    /// failover prefers any other member [R6].
    pub fn forget_store(&mut self) {
        if self.superblock.geometry.store().is_some() {
            self.superblock.set_store(None);
            self.store = None;
            self.superblock.clean = None;
            self.superblock.os_boot = 0;
        }
    }

    /// Returns the writes that store the whole image, in order: both slots of every bitmap group, then the two copies
    /// of the superblock. The file must contain only zeroes beforehand. All groups must be durable before the first
    /// superblock copy is written, and that copy before the second. The superblock writes are those with an offset
    /// below [`SUPERBLOCKS_END`].
    ///
    /// Each call increments the superblock's sequence number.
    ///
    /// [`SUPERBLOCKS_END`]: super::SUPERBLOCKS_END
    pub fn encode_all(&mut self) -> impl Iterator<Item = (u64, Vec<u8>)> + use<'_> {
        let superblocks = self.superblock.advance();
        let bitmaps = std::iter::once(&mut self.intent).chain(self.dirty.values_mut());
        let groups = bitmaps.flat_map(|bitmap| {
            (0..bitmap.groups()).flat_map(|group| [group, group]).map(move |group| bitmap.encode_group(group))
        });
        groups.chain(superblocks)
    }

    /// The write count of the superblock and the intent map. It only grows, unless the file is rolled back to an
    /// earlier state.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.superblock.seq.saturating_add(self.intent.writes())
    }

    /// True if this metadata was rolled back, that is, if it is older than `before`. Recreated metadata also has a
    /// lower write count, but is told apart because a later incarnation wrote it, or because it joined at a later
    /// epoch.
    #[must_use]
    pub fn went_back(&self, before: &Written) -> bool {
        let Superblock { current, epoch, .. } = self.superblock;
        let is_older = self.writes() < before.writes && current.boot <= before.boot && epoch <= before.epoch;
        is_older && !mutated(Mutation::R29)
    }

    /// The positions of the bitmaps in the metadata file.
    #[must_use]
    pub fn layout(&self) -> Layout {
        self.superblock.layout()
    }
}

fn read_superblock<E>(
    read_at: ReadAt<'_, E>,
) -> Result<(Superblock, SuperblockTrust, Option<String>), ImageError<E>> {
    let mut copies = [[0; SUPERBLOCK_LEN]; 2];
    for (copy, bytes) in [SuperblockCopy::A, SuperblockCopy::B].into_iter().zip(&mut copies) {
        read_at(copy.offset(), bytes)
            .map_err(|source| ImageError::Read { what: format!("superblock copy {copy}"), source })?;
    }
    Ok(read_pair(&copies[0], &copies[1])?)
}

#[cfg(test)]
mod tests;
