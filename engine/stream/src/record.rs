//! The records of a stream: their content, their heads, and the order in which they may come.

use crate::header::Header;
use crate::{Flaw, field, is_sealed, seal};

/// Every run begins and ends at a multiple of this many bytes.
pub const BLOCK_LEN: u64 = 4096;
/// The most data in one record, in bytes.
pub const DATA_LEN_MAX: usize = 1 << 20;
/// Length of a record's head in bytes.
pub const RECORD_HEAD_LEN: usize = 32;

/// The content of a range of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Run {
    /// Up to [`DATA_LEN_MAX`] bytes.
    Data {
        /// Byte offset in the volume.
        offset: u64,
        /// The content.
        data: Vec<u8>,
    },
    /// Any number of zeroes. They replace what the range held before.
    Zeroes {
        /// Byte offset in the volume.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
}

impl Run {
    /// The offset of the first byte.
    #[must_use]
    pub fn offset(&self) -> u64 {
        match self {
            Self::Data { offset, .. } | Self::Zeroes { offset, .. } => *offset,
        }
    }

    /// Length in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        match self {
            Self::Data { data, .. } => data.len() as u64,
            Self::Zeroes { len, .. } => *len,
        }
    }

    /// The offset after the last byte.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.offset() + self.size()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Plain = 1,
    Compressed = 2,
    Zeroes = 3,
    End = 4,
}

/// What precedes a record's payload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordHead {
    pub(crate) kind: Kind,
    pub(crate) offset: u64,
    pub(crate) len: u64,
    pub(crate) payload_len: u32,
    pub(crate) payload_crc: u32,
}

impl RecordHead {
    pub(crate) fn encode(&self) -> [u8; RECORD_HEAD_LEN] {
        let mut bytes = [0; RECORD_HEAD_LEN];
        bytes[..4].copy_from_slice(&(self.kind as u32).to_le_bytes());
        bytes[4..12].copy_from_slice(&self.offset.to_le_bytes());
        bytes[12..20].copy_from_slice(&self.len.to_le_bytes());
        bytes[20..24].copy_from_slice(&self.payload_len.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.payload_crc.to_le_bytes());
        seal(&mut bytes);
        bytes
    }

    /// Decodes [`RECORD_HEAD_LEN`] bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Flaw> {
        if !is_sealed(bytes) {
            return Err(Flaw("the checksum of a record's head is wrong"));
        }
        let number = u32::from_le_bytes(field(bytes, 0));
        let kinds = [Kind::Plain, Kind::Compressed, Kind::Zeroes, Kind::End];
        Ok(Self {
            kind: kinds
                .into_iter()
                .find(|kind| *kind as u32 == number)
                .ok_or(Flaw("a record is of no known kind"))?,
            offset: u64::from_le_bytes(field(bytes, 4)),
            len: u64::from_le_bytes(field(bytes, 12)),
            payload_len: u32::from_le_bytes(field(bytes, 20)),
            payload_crc: u32::from_le_bytes(field(bytes, 24)),
        })
    }
}

/// How far the records have come in the volume. Encoder and parser judge each record with it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cursor {
    next: u64,
    pub(crate) size: u64,
    is_full: bool,
}

impl Cursor {
    pub(crate) fn new(header: &Header) -> Self {
        Self { next: 0, size: header.size, is_full: header.base.is_none() }
    }

    /// Moves past a record, if that record may come next.
    pub(crate) fn pass(&mut self, head: &RecordHead) -> Result<(), Flaw> {
        let payload_len = u64::from(head.payload_len);
        let holds_data = head.len <= DATA_LEN_MAX as u64;
        let fits = match head.kind {
            Kind::Plain => holds_data && payload_len == head.len && head.len > 0,
            Kind::Compressed => holds_data && (1..head.len).contains(&payload_len),
            Kind::Zeroes => payload_len == 0 && head.payload_crc == 0 && head.len > 0,
            Kind::End => payload_len == blake3::OUT_LEN as u64 && head.offset == self.size,
        };
        if !fits {
            return Err(Flaw("the lengths of a record do not fit its kind"));
        }
        let end = head.offset.checked_add(head.len).filter(|end| *end <= self.size);
        let end = end.ok_or(Flaw("a record lies beyond the end of the volume"))?;
        if !(head.offset | head.len).is_multiple_of(BLOCK_LEN) {
            return Err(Flaw("a record does not consist of whole blocks"));
        }
        if head.offset < self.next {
            return Err(Flaw("the records are out of order"));
        }
        if self.is_full && head.offset > self.next {
            return Err(Flaw("a part of the volume is missing"));
        }
        self.next = end;
        Ok(())
    }
}
