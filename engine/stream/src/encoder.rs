//! Makes a stream.

use zstd::bulk::Compressor;

use crate::header::Header;
use crate::record::{Cursor, Kind, RecordHead, Run};
use crate::{Flaw, StreamError};

/// zstd's default level.
const LEVEL: i32 = 3;

/// Appends the parts of a stream to a buffer, which the caller may empty between two calls.
pub struct Encoder {
    cursor: Cursor,
    hasher: blake3::Hasher,
    compressor: Compressor<'static>,
}

impl Encoder {
    /// Begins a stream with its header.
    ///
    /// # Errors
    /// A field of the header is out of range.
    pub fn new(header: &Header, out: &mut Vec<u8>) -> Result<Self, StreamError> {
        let bytes = header.encode()?;
        let mut hasher = blake3::Hasher::new();
        let compressor = Compressor::new(LEVEL).map_err(|_| StreamError::Unfit("zstd does not start"))?;
        hasher.update(&bytes);
        out.extend_from_slice(&bytes);
        Ok(Self { cursor: Cursor::new(header), hasher, compressor })
    }

    /// Adds a run. Runs come in ascending order, and those of a full stream leave no gap.
    ///
    /// # Errors
    /// The run may not come next.
    pub fn run(&mut self, run: &Run, out: &mut Vec<u8>) -> Result<(), StreamError> {
        let Run::Data { offset, data } = run else {
            return self.record(Kind::Zeroes, run.offset(), run.size(), &[], out);
        };
        let packed = self.compressor.compress(data).map_err(|_| StreamError::Unfit("zstd fails"))?;
        if packed.len() < data.len() {
            self.record(Kind::Compressed, *offset, run.size(), &packed, out)
        } else {
            self.record(Kind::Plain, *offset, run.size(), data, out)
        }
    }

    /// Ends the stream with its hash.
    ///
    /// # Errors
    /// A full stream has not reached the end of the volume.
    pub fn finish(mut self, out: &mut Vec<u8>) -> Result<(), StreamError> {
        let hash = self.hasher.finalize();
        let size = self.cursor.size;
        self.record(Kind::End, size, 0, hash.as_bytes(), out)
    }

    fn record(
        &mut self,
        kind: Kind,
        offset: u64,
        len: u64,
        payload: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        let payload_len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        let head = RecordHead { kind, offset, len, payload_len, payload_crc: crc32fast::hash(payload) };
        self.cursor.pass(&head).map_err(Flaw::unfit)?;
        for part in [&head.encode()[..], payload] {
            self.hasher.update(part);
            out.extend_from_slice(part);
        }
        Ok(())
    }
}
