//! Checksums at rest as plain data: the sum of a block, and what a replica reports about its sums.

use serde::{Deserialize, Serialize};

use super::BlockRange;

/// The value of a block of zeroes in each [`SumKind`]: its CRC-32.
pub const ZERO_BLOCK_CRC: u32 = 0xc71c_0011;

/// How the sum of a block is computed. A sum does not say of which kind it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SumKind {
    /// The CRC-32, as releases before feature level 12 record it. All blocks that end in their own CRC-32 share one.
    Crc,
    /// The low half of XXH3-64, or [`ZERO_BLOCK_CRC`] for zeroes.
    Hash,
}

/// What a replica records of a block's content: a value of one [`SumKind`], or one of two special values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sum(pub u32);

impl Sum {
    /// Nothing is recorded, so any content is accepted.
    pub const UNKNOWN: Self = Self(0);
    /// No content has this sum.
    pub const NO_MATCH: Self = Self(1);
    /// The sum of a block of zeroes.
    pub const ZEROES: Self = Self::of(ZERO_BLOCK_CRC);

    /// The sum of a block with this CRC or hash. The two that are special values share the sum 2.
    #[must_use]
    pub const fn of(value: u32) -> Self {
        Self(if value < 2 { 2 } else { value })
    }
}

/// The result of checking one block on one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BlockSums {
    /// The sum of the content that the disk has returned.
    pub found: Sum,
    /// The sum that the replica has recorded.
    pub stored: Sum,
}

impl BlockSums {
    /// Stands for a block about which a replica can say nothing.
    pub const NOTHING: Self = Self { found: Sum::NO_MATCH, stored: Sum::UNKNOWN };

    /// True if the content is what was recorded. A block with an unknown sum neither passes nor fails.
    #[must_use]
    pub fn passes(&self) -> bool {
        self.found == self.stored
    }

    /// True if the content is not what was recorded.
    #[must_use]
    pub fn fails(&self) -> bool {
        self.stored != Sum::UNKNOWN && self.found != self.stored
    }
}

/// What a replica's checksums have found since they were turned on, in blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamageCounts {
    /// Blocks that failed their checksum because of this replica's disk.
    pub damaged: u64,
    /// Blocks that were made right with the help of another replica.
    pub healed: u64,
    /// Blocks that were written shortly before a crash, and were kept although no replica could vouch for them.
    pub adopted: u64,
    /// When the last damaged block was found, in seconds since 1970; 0 if none was found.
    pub damaged_at: u64,
}

/// What a replica reports about its checksums.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumStatus {
    /// The blocks of the volume and of its store.
    pub blocks: u64,
    /// How many of these blocks may have no sum.
    pub uncovered: u64,
    /// How many blocks may still have a CRC as their sum, although the replica records hashes [C13].
    #[serde(default)]
    pub unconverted: u64,
    /// The blocks that are in doubt since an unclean start [C2].
    pub in_doubt: u64,
    /// The blocks that fail their checksum, and that no replica has healed yet [C7].
    pub bad: u64,
    /// The first runs of these blocks.
    pub bad_runs: Vec<BlockRange>,
    /// What was found so far.
    pub counts: DamageCounts,
    /// Why the replica cannot keep checksums.
    pub trouble: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeroes_have_their_crc_and_no_content_has_a_special_sum() {
        assert_eq!(crc32fast::hash(&[0; 4096]), ZERO_BLOCK_CRC);
        for crc in [0, 1, 2, u32::MAX] {
            assert!(![Sum::UNKNOWN, Sum::NO_MATCH].contains(&Sum::of(crc)));
        }
    }
}
