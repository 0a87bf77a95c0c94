//! The *stream*: a snapshot, or what has changed between two points, as a sequence of bytes. This crate does no I/O.
//!
//! ```text
//! header    what the stream holds: the point, its base, the size of the volume
//! record    a run of data or of zeroes, and the bytes that introduce it
//! encoder   makes a stream
//! parser    checks a stream, and takes it apart
//! ```
//!
//! `docs/internals/stream-format.md` specifies the bytes.

#![forbid(unsafe_code)]

mod encoder;
mod header;
mod parser;
mod record;
#[cfg(test)]
mod tests;

pub use encoder::Encoder;
pub use header::{Base, HEADER_LEN, Header};
pub use parser::{Item, Parser};
pub use record::{BLOCK_LEN, DATA_LEN_MAX, RECORD_HEAD_LEN, Run};
use thiserror::Error;

/// Why bytes are not a stream, or why a stream cannot be made.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StreamError {
    /// There are no bytes at all.
    #[error("the stream is empty")]
    Empty,
    /// The bytes do not begin as a stream does.
    #[error("this is not a stream of `blkrepl snapshot send`")]
    Foreign,
    /// The stream has a version that this release does not know.
    #[error("the stream has format {0}, which this release cannot read; upgrade blkrepl")]
    Version(u32),
    /// The bytes end too early, after this many.
    #[error("the stream is cut off after {0} bytes")]
    Cut(u64),
    /// A part of the stream breaks the format.
    #[error("the stream is damaged at byte {at}: {what}")]
    Damaged {
        /// Where the part begins.
        at: u64,
        /// What is wrong with it.
        what: &'static str,
    },
    /// More bytes follow the end, which is at this position.
    #[error("the stream ends at byte {0}, but more follows; receive one stream at a time")]
    Surplus(u64),
    /// The encoder was given something that a stream cannot hold.
    #[error("cannot make the stream: {0}")]
    Unfit(&'static str),
}

/// A rule of the format that a header or a record breaks.
struct Flaw(&'static str);

impl Flaw {
    /// The error of the parser, for the part that begins at this byte.
    fn at(self, at: u64) -> StreamError {
        StreamError::Damaged { at, what: self.0 }
    }

    /// The error of the encoder.
    fn unfit(self) -> StreamError {
        StreamError::Unfit(self.0)
    }
}

/// The `N` bytes at `at` of a header or of a record's head.
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|i| bytes[at + i])
}

/// Puts the checksum of all other bytes into the last four.
fn seal(bytes: &mut [u8]) {
    let (fields, sum) = bytes.split_at_mut(bytes.len() - 4);
    sum.copy_from_slice(&crc32fast::hash(fields).to_le_bytes());
}

fn is_sealed(bytes: &[u8]) -> bool {
    bytes.split_last_chunk().is_some_and(|(fields, sum)| crc32fast::hash(fields) == u32::from_le_bytes(*sum))
}
