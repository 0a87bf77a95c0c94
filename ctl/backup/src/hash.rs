//! The hash of a volume's content: the XOR of the BLAKE3 hashes of all blocks that are not zero, each keyed with its
//! offset.
//!
//! So an increment updates the hash from the blocks that it replaces, and neither holes, nor growth, nor the way in
//! which files divide the content change it. It finds accidents; it is no protection against forgery.

use std::ops::BitXor;

use blkrepl_core::zeroes::is_zero;
use serde::{Deserialize, Serialize};

/// The unit of the hash in bytes, which is the block size of all volumes.
pub(crate) const BLOCK: u64 = 4096;

/// The hash of a block, of a volume's content or of a file. The default is the hash of zeroes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ContentHash([u8; 32]);

impl ContentHash {
    /// The hash of each block of `data`, which lies at `offset`.
    pub(crate) fn of_blocks(offset: u64, data: &[u8]) -> impl Iterator<Item = Self> + '_ {
        data.chunks(BLOCK as usize).zip((offset..).step_by(BLOCK as usize)).map(|(block, offset)| {
            let mut key = [0; 32];
            key[..8].copy_from_slice(&offset.to_le_bytes());
            if is_zero(block) { Self::default() } else { blake3::keyed_hash(&key, block).into() }
        })
    }
}

/// Adds blocks to a hash, or takes them out if they were added before.
impl BitXor for ContentHash {
    type Output = Self;

    fn bitxor(self, other: Self) -> Self {
        Self(std::array::from_fn(|at| self.0[at] ^ other.0[at]))
    }
}

impl From<blake3::Hash> for ContentHash {
    fn from(hash: blake3::Hash) -> Self {
        Self(hash.into())
    }
}

impl From<[u8; 32]> for ContentHash {
    fn from(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

impl From<ContentHash> for [u8; 32] {
    fn from(hash: ContentHash) -> Self {
        hash.0
    }
}

impl From<ContentHash> for String {
    fn from(hash: ContentHash) -> Self {
        blake3::Hash::from(hash.0).to_hex().as_str().into()
    }
}

impl TryFrom<String> for ContentHash {
    type Error = blake3::HexError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        blake3::Hash::from_hex(text).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(pieces: &[(u64, &[u8])]) -> ContentHash {
        let hashes = pieces.iter().flat_map(|(offset, blocks)| ContentHash::of_blocks(*offset, blocks));
        hashes.fold(ContentHash::default(), BitXor::bitxor)
    }

    #[test]
    fn the_hash_depends_on_content_and_place_alone() {
        let a = &[1; 4096][..];
        let b = &[2; 4096][..];
        let whole = of(&[(0, &[a, &[0; 4096], b].concat())]);
        assert_eq!(whole, of(&[(8192, b), (0, a)]));
        assert_eq!(whole, of(&[(0, b), (8192, b), (0, b), (0, a)]));
        assert_ne!(whole, of(&[(0, b), (8192, a)]));
        assert_ne!(of(&[(0, a), (4096, a)]), ContentHash::default());
        assert_eq!(ContentHash::try_from(String::from(whole)).unwrap(), whole);
    }

    /// Manifests hold such hashes, so the definition must never change.
    #[test]
    fn the_hash_of_one_block_is_its_keyed_blake3() {
        let mut key = [0; 32];
        key[1] = 0x10;
        let expected = blake3::keyed_hash(&key, &[7; 4096]).to_hex();
        assert_eq!(String::from(of(&[(4096, &[7; 4096])])), expected.as_str());
    }
}
