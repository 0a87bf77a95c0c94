//! The two parts of a replica's blocks: those of the volume, and those of its store.

use crate::types::{BlockRange, Geometry, STORE_START};

/// Names one of the two parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The blocks of the volume.
    Volume,
    /// The blocks of its store.
    Store,
}

impl Part {
    /// Both parts, in the order of their blocks.
    pub const ALL: [Self; 2] = [Self::Volume, Self::Store];

    /// The part that has `blocks`, and their numbers counted from the start of that part.
    #[must_use]
    pub fn of(blocks: BlockRange) -> (Self, BlockRange) {
        match blocks.start.0.checked_sub(STORE_START) {
            Some(start) => (Self::Store, BlockRange::between(start, start + blocks.count)),
            None => (Self::Volume, blocks),
        }
    }

    /// The counterpart of [`Part::of`].
    pub(crate) fn absolute(self, blocks: BlockRange) -> BlockRange {
        let base = self as u64 * STORE_START;
        BlockRange::between(base + blocks.start.0, base + blocks.end())
    }

    /// All blocks that the part can ever have.
    pub(crate) fn span(self) -> BlockRange {
        self.absolute(BlockRange::between(0, STORE_START))
    }

    /// The number of blocks in this part of a volume.
    #[must_use]
    pub fn blocks(self, geometry: &Geometry) -> u64 {
        match self {
            Self::Volume => geometry.blocks(),
            Self::Store => geometry.store_blocks().map_or(0, |blocks| blocks.count),
        }
    }
}
