//! The envelope around every control-plane value on disk or on the wire: a version byte, the body's length, a CRC-32,
//! the body. No other module names the serialization formats. Lengths are checked before anything is allocated,
//! checksums before anything is decoded.
//!
//! The version says how the body is written:
//!
//! - [`COMPACT`]: bincode, fields by position. The first release reads only this format, so its fields never change.
//! - [`NAMED`]: JSON, fields by their name. A reader ignores a field that it does not know and takes the default for
//!   one that is missing.
//!
//! A value gets a compact body if that format can represent it, else a named body. A field added after the first
//! release is marked `#[serde(default, with = "codec::later")]`: while the field has its default, the first release can
//! read the value. So code that sets such a field decides which release the other nodes need; see
//! [`level`](crate::level).

use bincode::Options;
pub use blkrepl_core::types::later;
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// The version byte of an envelope whose body is compact: bincode, with fields by position.
pub const COMPACT: u8 = 2;
/// The version byte of an envelope whose body is named: JSON, with fields by name.
pub const NAMED: u8 = 3;
/// Bytes in front of the body.
pub const HEADER_LEN: usize = 9;
/// Longest body, in bytes.
pub const BODY_LEN_MAX: usize = 4 << 20;
/// Longest named body that holds a cluster state, in bytes. Such a body never travels as one message.
pub const STATE_LEN_MAX: usize = 512 << 20;

/// Why a value cannot be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The input is shorter than a header, or the body's length differs from the length in the header.
    #[error("control message is cut off: {have} bytes of {want}")]
    Short {
        /// Bytes available.
        have: usize,
        /// Bytes wanted.
        want: usize,
    },
    /// The version byte is unknown to this release.
    #[error(
        "control message has version {0}, this node reads {COMPACT} and {NAMED}; install the release that the other \
         nodes run"
    )]
    Version(u8),
    /// The body is longer than [`BODY_LEN_MAX`].
    #[error("control message of {0} bytes exceeds {BODY_LEN_MAX}")]
    TooLong(usize),
    /// The checksum does not match.
    #[error("control message is damaged: its checksum does not match")]
    Checksum,
    /// The body is not a value of the type wanted.
    #[error("control message does not decode: {0}")]
    Body(String),
}

/// The header of an envelope, with a known version and a length within the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Length of the body in bytes, at most [`BODY_LEN_MAX`].
    pub len: usize,
    version: u8,
    crc: u32,
}

fn compact() -> impl Options {
    bincode::DefaultOptions::new()
        .with_fixint_encoding()
        .with_limit(BODY_LEN_MAX as u64)
        .reject_trailing_bytes()
}

/// The CRC-32 of an envelope, over `prefix` (the header's version and length) and the body.
#[must_use]
pub fn checksum(prefix: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(prefix);
    hasher.update(body);
    hasher.finalize()
}

/// Encodes a value with its envelope, in the oldest format that can represent it, so that older releases can read it.
///
/// # Errors
/// [`CodecError::TooLong`] or [`CodecError::Body`] if the value does not fit the envelope.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    encode_within(BODY_LEN_MAX, value)
}

/// As [`encode`], for a value that holds a cluster state.
///
/// # Errors
/// As [`encode`].
pub fn encode_state<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    encode_within(STATE_LEN_MAX, value)
}

fn encode_within<T: Serialize>(max: usize, value: &T) -> Result<Vec<u8>, CodecError> {
    seal(COMPACT, max, value).or_else(|e| match e {
        CodecError::Body(_) => seal(NAMED, max, value),
        e => Err(e),
    })
}

/// True if the first release can read the value.
pub(crate) fn is_compact<T: Serialize>(value: &T) -> bool {
    encode_as(COMPACT, value).is_ok()
}

/// Length of the value when encoded with a named (JSON) body. Size limits use this length, because any value is encoded
/// that way when it shares a message with a value that needs a named body.
///
/// # Errors
/// As [`encode`].
pub(super) fn named_len<T: Serialize>(value: &T) -> Result<usize, CodecError> {
    encode_as(NAMED, value).map(|bytes| bytes.len())
}

/// As [`encode`], but the caller chooses the format: `version` is [`COMPACT`] or [`NAMED`].
///
/// # Errors
/// As [`encode`].
pub fn encode_as<T: Serialize>(version: u8, value: &T) -> Result<Vec<u8>, CodecError> {
    seal(version, BODY_LEN_MAX, value)
}

fn seal<T: Serialize>(version: u8, max: usize, value: &T) -> Result<Vec<u8>, CodecError> {
    let mut out = vec![0; HEADER_LEN];
    if version == COMPACT {
        // Measure without the size limit: `encode` would mistake that error for a value that needs a named body.
        let len = compact().with_no_limit().serialized_size(value);
        let len = usize::try_from(len.map_err(|e| CodecError::Body(e.to_string()))?).unwrap_or(usize::MAX);
        if len > BODY_LEN_MAX {
            return Err(CodecError::TooLong(len));
        }
        out.reserve_exact(len);
        compact().serialize_into(&mut out, value).map_err(|e| CodecError::Body(e.to_string()))?;
    } else {
        serde_json::to_writer(&mut out, value).map_err(|e| CodecError::Body(e.to_string()))?;
    }
    let (header, body) = out.split_at_mut(HEADER_LEN);
    if body.len() > max {
        return Err(CodecError::TooLong(body.len()));
    }
    let len = u32::try_from(body.len()).map_err(|_| CodecError::TooLong(body.len()))?;
    header[0] = version;
    header[1..5].copy_from_slice(&len.to_le_bytes());
    let crc = checksum(&header[..5], body);
    header[5..9].copy_from_slice(&crc.to_le_bytes());
    Ok(out)
}

/// Parses a header, and checks its version and length.
///
/// # Errors
/// [`CodecError::Version`] or [`CodecError::TooLong`].
pub fn decode_header(header: &[u8; HEADER_LEN]) -> Result<Header, CodecError> {
    header_within(BODY_LEN_MAX, header)
}

fn header_within(max: usize, header: &[u8; HEADER_LEN]) -> Result<Header, CodecError> {
    let version = header[0];
    if ![COMPACT, NAMED].contains(&version) {
        return Err(CodecError::Version(version));
    }
    let len = u32::from_le_bytes([header[1], header[2], header[3], header[4]]);
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    if len > max {
        return Err(CodecError::TooLong(len));
    }
    Ok(Header { len, version, crc: u32::from_le_bytes([header[5], header[6], header[7], header[8]]) })
}

/// Decodes the body that belongs to `header`.
///
/// # Errors
/// The body has the wrong length or checksum, or is not a value of type `T`.
pub fn decode_body<T: DeserializeOwned>(header: Header, body: &[u8]) -> Result<T, CodecError> {
    if body.len() != header.len {
        return Err(CodecError::Short { have: body.len(), want: header.len });
    }
    let mut prefix = [header.version, 0, 0, 0, 0];
    let len = u32::try_from(header.len).map_err(|_| CodecError::TooLong(header.len))?;
    prefix[1..5].copy_from_slice(&len.to_le_bytes());
    if checksum(&prefix, body) != header.crc {
        return Err(CodecError::Checksum);
    }
    if header.version == COMPACT {
        compact().deserialize(body).map_err(|e| CodecError::Body(e.to_string()))
    } else {
        serde_json::from_slice(body).map_err(|e| CodecError::Body(e.to_string()))
    }
}

/// Decodes a value with its envelope.
///
/// # Errors
/// The header is invalid, or the body has the wrong length or checksum, or is not a value of type `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    decode_within(BODY_LEN_MAX, bytes)
}

/// As [`decode`], for a value that holds a cluster state.
///
/// # Errors
/// As [`decode`].
pub fn decode_state<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    decode_within(STATE_LEN_MAX, bytes)
}

fn decode_within<T: DeserializeOwned>(max: usize, bytes: &[u8]) -> Result<T, CodecError> {
    let Some((header, body)) = bytes.split_first_chunk::<HEADER_LEN>() else {
        return Err(CodecError::Short { have: bytes.len(), want: HEADER_LEN });
    };
    decode_body(header_within(max, header)?, body)
}

/// Serde for byte strings. A named body stores them as text, one character per byte, because a list of numbers is four
/// times as long. A compact body stores them as an ordinary list.
pub mod bytes {
    use serde::de::{Deserialize, Error};
    use serde::{Deserializer, Serializer};

    /// Writes the bytes as one string in a named body, and as a list in a compact body.
    pub fn serialize<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
        if out.is_human_readable() {
            out.collect_str(&bytes.iter().copied().map(char::from).collect::<String>())
        } else {
            out.serialize_bytes(bytes)
        }
    }

    /// The counterpart of `serialize`.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        if !from.is_human_readable() {
            return <&[u8]>::deserialize(from).map(<[u8]>::to_vec);
        }
        let text = String::deserialize(from)?;
        text.chars().map(|c| u8::try_from(c).map_err(|_| D::Error::custom("not a byte"))).collect()
    }
}
#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_value_comes_back_and_no_damaged_byte_passes() {
        let value = (7u64, String::from("vol0"), vec![1u8, 2, 3]);
        let bytes = encode(&value).unwrap();
        assert_eq!(decode::<(u64, String, Vec<u8>)>(&bytes).unwrap(), value);
        for i in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[i] ^= 0x10;
            assert!(decode::<(u64, String, Vec<u8>)>(&bad).is_err(), "byte {i}");
        }
        for cut in 0..bytes.len() {
            assert!(decode::<(u64, String, Vec<u8>)>(&bytes[..cut]).is_err());
        }
    }

    #[test]
    fn compact_bytes_are_written_as_a_list_is() {
        #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
        struct Bytes(#[serde(with = "bytes")] Vec<u8>);
        let list = encode(&vec![1_u8, 2, 255]).unwrap();
        assert_eq!(encode(&Bytes(vec![1, 2, 255])).unwrap(), list);
        assert_eq!(decode(&list), Ok(Bytes(vec![1, 2, 255])));
        assert!(decode::<Bytes>(&encode(&u64::MAX).unwrap()).is_err(), "a length without its bytes");
    }

    #[test]
    fn a_hostile_length_is_refused_before_it_is_allocated() {
        let mut header = [COMPACT, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0];
        assert!(matches!(decode_header(&header), Err(CodecError::TooLong(_))));
        header[0] = 9;
        assert!(matches!(decode_header(&header), Err(CodecError::Version(9))));
        // A vector that claims 2^64 - 1 elements, with a valid checksum.
        let mut body = vec![0xff; 8];
        let mut bytes = encode(&0u64).unwrap();
        bytes.truncate(HEADER_LEN);
        let crc = checksum(&bytes[..5], &body);
        bytes[5..9].copy_from_slice(&crc.to_le_bytes());
        bytes.append(&mut body);
        assert!(matches!(decode::<Vec<u8>>(&bytes), Err(CodecError::Body(_))));
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode::<crate::command::Command>(&bytes);
        }
    }
}
