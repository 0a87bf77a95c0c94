//! The header of a stream.

use blkrepl_core::types::VOLUME_SIZE_MAX;
use blkrepl_snapshots::PointId;

use crate::record::BLOCK_LEN;
use crate::{Flaw, StreamError, field, is_sealed, seal};

/// Length of the header in bytes.
pub const HEADER_LEN: usize = 192;
pub(crate) const MAGIC: [u8; 8] = *b"BLKRSTRM";
const VERSION: u32 = 1;
const NAME_LEN: usize = 64;
/// The last second of the year 9999. No later time can be printed.
const TIME_MAX: u64 = 253_402_300_799;

/// What a stream holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The id of the snapshot.
    pub id: PointId,
    /// Its name.
    pub name: String,
    /// When it was made, in seconds since 1970.
    pub time: u64,
    /// The size of the volume at that instant, in bytes.
    pub size: u64,
    /// The older point, if the stream is an increment.
    pub base: Option<Base>,
}

/// The point on which an increment builds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    /// Its id.
    pub id: PointId,
    /// Its name at the sender. It serves only in messages.
    pub name: String,
}

fn is_name(name: &str) -> bool {
    (1..=NAME_LEN).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The text of a field without the zeroes that pad it.
fn name_at(bytes: &[u8], at: usize) -> String {
    String::from_utf8_lossy(&bytes[at..at + NAME_LEN]).trim_end_matches('\0').to_owned()
}

impl Header {
    fn check(&self) -> Result<(), Flaw> {
        if !is_name(&self.name) || self.base.as_ref().is_some_and(|base| !is_name(&base.name)) {
            Err(Flaw("a name is not valid"))
        } else if self.size == 0 || self.size > VOLUME_SIZE_MAX || !self.size.is_multiple_of(BLOCK_LEN) {
            Err(Flaw("no volume has that size"))
        } else if self.time > TIME_MAX {
            Err(Flaw("the time is out of range"))
        } else if self.base.as_ref().is_some_and(|base| base.id == self.id) {
            Err(Flaw("the snapshot is its own base"))
        } else {
            Ok(())
        }
    }

    pub(crate) fn encode(&self) -> Result<[u8; HEADER_LEN], StreamError> {
        self.check().map_err(Flaw::unfit)?;
        let mut bytes = [0; HEADER_LEN];
        let mut put = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        put(0, &MAGIC);
        put(8, &VERSION.to_le_bytes());
        put(12, &self.size.to_le_bytes());
        put(20, &self.time.to_le_bytes());
        put(28, &self.id.0.to_le_bytes());
        put(44, self.name.as_bytes());
        if let Some(base) = &self.base {
            put(108, &base.id.0.to_le_bytes());
            put(124, base.name.as_bytes());
        }
        seal(&mut bytes);
        Ok(bytes)
    }

    /// Decodes [`HEADER_LEN`] bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, StreamError> {
        if !bytes.starts_with(&MAGIC) {
            return Err(StreamError::Foreign);
        }
        if !is_sealed(bytes) {
            return Err(Flaw("the checksum of the header is wrong").at(0));
        }
        let version = u32::from_le_bytes(field(bytes, 8));
        if version != VERSION {
            return Err(StreamError::Version(version));
        }
        let base = Base { id: PointId(u128::from_le_bytes(field(bytes, 108))), name: name_at(bytes, 124) };
        let header = Self {
            size: u64::from_le_bytes(field(bytes, 12)),
            time: u64::from_le_bytes(field(bytes, 20)),
            id: PointId(u128::from_le_bytes(field(bytes, 28))),
            name: name_at(bytes, 44),
            base: (base.id.0 != 0 || !base.name.is_empty()).then_some(base),
        };
        header.check().map_err(|flaw| flaw.at(0))?;
        Ok(header)
    }
}
