//! The hash of a volume's content: the XOR of the BLAKE3 hashes of all blocks that are not zero, each keyed with its
//! offset.
//!
//! So an increment updates the hash from the blocks that it replaces, and neither holes, nor growth, nor the way in
//! which files divide the content change it. It finds accidents; it is no protection against forgery.

use serde::{Deserialize, Serialize};

/// The unit of the hash, which is the block size of all volumes.
pub(crate) const BLOCK_BYTES: usize = 4096;
/// A block of zeroes.
pub(crate) static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The default is the hash of a volume that holds only zeroes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ContentHash(u128, u128);

impl ContentHash {
    /// Adds the blocks at `offset` to the hash, or takes them out if they were added before.
    pub(crate) fn toggle(&mut self, offset: u64, blocks: &[u8]) {
        for (block, offset) in blocks.chunks(BLOCK_BYTES).zip((offset..).step_by(BLOCK_BYTES)) {
            if block != ZEROES {
                let mut key = [0; 32];
                key[..8].copy_from_slice(&offset.to_le_bytes());
                let Self(high, low) = blake3::keyed_hash(&key, block).into();
                *self = Self(self.0 ^ high, self.1 ^ low);
            }
        }
    }
}

impl From<blake3::Hash> for ContentHash {
    fn from(hash: blake3::Hash) -> Self {
        let (halves, _) = hash.as_bytes().as_chunks::<16>();
        Self(u128::from_be_bytes(halves[0]), u128::from_be_bytes(halves[1]))
    }
}

impl From<ContentHash> for String {
    fn from(ContentHash(high, low): ContentHash) -> Self {
        format!("{high:032x}{low:032x}")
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
        let mut hash = ContentHash::default();
        pieces.iter().for_each(|(offset, blocks)| hash.toggle(*offset, blocks));
        hash
    }

    #[test]
    fn the_hash_depends_on_content_and_place_alone() {
        let (a, b) = (&[1; BLOCK_BYTES][..], &[2; BLOCK_BYTES][..]);
        let whole = of(&[(0, &[a, &ZEROES, b].concat())]);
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
