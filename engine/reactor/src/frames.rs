//! Makes a message of a frame whose bytes have all arrived. No message is made unless both checksums match.

use blkrepl_core::wire::{
    Body, BodyLen, BufId, FRAME_HEADER_LEN, FrameHeader, Payload, PeerMsg, VERSION_WITH_HASHES, decode_header,
};

use crate::buffers::Buffers;
use crate::error::ConnectionError;

/// The check value of the block content in `buf`, on a session of this protocol version. The factor is odd, so the
/// value changes with each single hash.
pub(super) fn check_of(buf: BufId, version: u16, buffers: &mut Buffers) -> u32 {
    if version < VERSION_WITH_HASHES {
        return crc32fast::hash(buffers.bytes(buf));
    }
    buffers.hashes(buf).iter().fold(0, |check, hash| check.wrapping_mul(0x9e37_79b3).wrapping_add(*hash))
}

/// The message of a frame whose body is not block content.
pub(super) fn with_inline(header: FrameHeader, bytes: Vec<u8>) -> Result<PeerMsg, ConnectionError> {
    Ok(header.into_message(if bytes.is_empty() { Body::None } else { Body::Inline(bytes) })?)
}

/// The message of a frame whose block content fills `buf`. The message takes over the reference to the buffer.
pub(super) fn with_content(
    header: FrameHeader,
    buf: BufId,
    version: u16,
    buffers: &mut Buffers,
) -> Result<PeerMsg, ConnectionError> {
    let payload = Payload { check: check_of(buf, version, buffers), ..buffers.payload(buf) };
    Ok(header.into_message(Body::Bulk(payload)).inspect_err(|_| buffers.release(buf))?)
}

/// The length and the message of the frame at the front of `bytes`, which must hold the whole frame.
pub(super) fn whole_frame(
    bytes: &[u8],
    version: u16,
    buffers: &mut Buffers,
) -> Result<(usize, PeerMsg), ConnectionError> {
    let (head, rest) = bytes.split_first_chunk::<FRAME_HEADER_LEN>().ok_or(ConnectionError::CutFrame)?;
    let header = decode_header(head)?;
    let body = |len: u32| rest.get(..len as usize).ok_or(ConnectionError::CutFrame);
    let (len, message) = match header.body_len() {
        BodyLen::None => (0, with_inline(header, Vec::new())?),
        BodyLen::Inline(len) => (len, with_inline(header, body(len)?.to_vec())?),
        BodyLen::Bulk(len) => {
            let content = body(len)?;
            let buf = buffers.alloc(len as usize);
            buffers.bytes_mut(buf).copy_from_slice(content);
            (len, with_content(header, buf, version, buffers)?)
        }
    };
    Ok((FRAME_HEADER_LEN + len as usize, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes of these blocks are fixed by the test in `digests.rs`.
    #[test]
    fn the_check_value_follows_the_content_and_the_order_of_the_blocks() {
        let block = |fill: u8| [&[fill; 4092][..], &crc32fast::hash(&[fill; 4092]).to_le_bytes()].concat();
        let mut buffers = Buffers::new(0);
        let buf = buffers.alloc(8192);
        for (fills, check) in [([1, 2], 0xdb14_6c3a), ([2, 1], 0xf03b_972e)] {
            let content = fills.map(block).concat();
            buffers.bytes_mut(buf).copy_from_slice(&content);
            assert_eq!(
                [5, 6].map(|version| check_of(buf, version, &mut buffers)),
                [crc32fast::hash(&content), check]
            );
        }
    }
}
