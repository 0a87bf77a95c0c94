//! Makes a message of a frame whose bytes have all arrived. No message is made unless both checksums match.

use blkrepl_core::wire::{
    Body, BodyLen, BufId, FRAME_HEADER_LEN, FrameHeader, Payload, PeerMsg, decode_header,
};

use crate::buffers::Buffers;
use crate::error::ConnectionError;

/// The message of a frame whose body is not block content.
pub(super) fn with_inline(header: FrameHeader, bytes: Vec<u8>) -> Result<PeerMsg, ConnectionError> {
    Ok(header.into_message(if bytes.is_empty() { Body::None } else { Body::Inline(bytes) })?)
}

/// The message of a frame whose block content fills `buf`. The message takes over the reference to the buffer.
pub(super) fn with_content(
    header: FrameHeader,
    buf: BufId,
    buffers: &mut Buffers,
) -> Result<PeerMsg, ConnectionError> {
    let crc = crc32fast::hash(buffers.bytes(buf));
    let len = u32::try_from(buffers.len(buf)).expect("the header bounds the content to one payload");
    Ok(header.into_message(Body::Bulk(Payload { buf, len, crc })).inspect_err(|_| buffers.release(buf))?)
}

/// The length and the message of the frame at the front of `bytes`, which must hold the whole frame.
pub(super) fn whole_frame(bytes: &[u8], buffers: &mut Buffers) -> Result<(usize, PeerMsg), ConnectionError> {
    let (head, rest) = bytes.split_first_chunk::<FRAME_HEADER_LEN>().ok_or(ConnectionError::CutFrame)?;
    let header = decode_header(head)?;
    let body = |len: u32| rest.get(..len as usize).ok_or(ConnectionError::CutFrame);
    let (len, message) = match header.body_len() {
        BodyLen::None => (0, with_inline(header, Vec::new())?),
        BodyLen::Inline(len) => (len, with_inline(header, body(len)?.to_vec())?),
        BodyLen::Bulk(len) => {
            let (content, buf) = (body(len)?, buffers.alloc(len as usize));
            buffers.bytes_mut(buf).copy_from_slice(content);
            (len, with_content(header, buf, buffers)?)
        }
    };
    Ok((FRAME_HEADER_LEN + len as usize, message))
}
