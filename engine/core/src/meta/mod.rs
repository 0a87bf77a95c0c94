//! Metadata of one replica: superblock, intent map, dirty bitmaps and checksums - in memory and as bytes.
//!
//! This module does no I/O, and uses no clock, random number or thread. The caller passes in the bytes that it has
//! read, and performs the writes that the module returns. Each write is a multiple of 4 KiB at a 4 KiB offset.
//! docs/internals/metadata-format.md specifies the byte layout and explains it.
//!
//! Invariants that the module holds:
//! - Damage never clears a bit: a page that fails its checks reads as all bits set (design invariant 9).
//! - After a torn write, each page has its old content, has its new content, or is damaged and reads as all bits set.
//! - Nothing read from disk can panic or size an allocation: sizes come from a checked [`Geometry`].
//!
//! What the caller must ensure:
//! - **One write per group at a time.** After [`PagedBitmap::encode_group`], the caller encodes the same group again
//!   only when that write has completed. Otherwise two writes could go to the same slot, and the older write could
//!   reach the disk last.
//! - **A superblock's second copy is written only when the first is durable** [R16].
//! - A new metadata file contains only zeroes before the writes of [`Image::encode_all`].
//!
//! [`Geometry`]: crate::types::Geometry

#![deny(clippy::cast_possible_truncation)]

mod bitmap;
mod bitmap_disk;
mod coarse;
mod group;
mod grow;
mod image;
mod layout;
mod page;
mod part;
mod split;
mod sums;
mod superblock;

pub use bitmap::{PagedBitmap, RunOutside};
pub(crate) use coarse::coarse_runs;
pub use grow::GrowthWrites;
pub use image::{Image, ImageError, ReadAt, StoreImage};
pub use layout::{Area, AreaLayout, GROUP_BITS, Layout, META_GROUP_LEN, META_PAGE_LEN, PAGES_PER_GROUP};
pub use part::Part;
pub use split::STORE_META_START;
pub(crate) use split::{SplitBitmap, StoreShape};
pub use sums::{BAD_RUNS_MAX, SUMS_START, SumsFill, SumsImage, sums_file_len};
pub(crate) use sums::{GROUP_SUMS, GroupSums, PAGE_SUMS, RECORD_ROOM, SumsFileId, SumsRecord, group_offset};
pub(crate) use superblock::CHAIN_MAX;
#[cfg(test)]
pub(crate) use superblock::tests::blank;
pub use superblock::{
    CleanMark, DataIdentity, SUPERBLOCK_LEN, SUPERBLOCK_VERSION, SUPERBLOCKS_END, StoreMark, SumsMark,
    Superblock, SuperblockCopy, SuperblockError, read_pair,
};
