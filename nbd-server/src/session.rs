//! The transmission phase of one connection: request headers in, reply headers out.
//!
//! Pure: no I/O, no payload bytes, no stored requests. The codec checks each request header against the export, so a
//! request that it passes on without an error lies within the export. Refusing a request never closes the connection.
//! Only two errors close the connection: a wrong magic, because then no later byte can be trusted, and a payload of
//! 4 GiB or more, which no client sends on purpose.

use std::sync::Arc;

use blkrepl_core::replica::{ClientError, EXTENTS_MAX};
use blkrepl_core::types::Extent;
use blkrepl_reactor::client::{
    ClientFrame, ClientProtocol, ClientReply, CloseReason, FrontOp, FrontRequest, Permission,
};
use blkrepl_reactor::ublk::{QueueOffer, RelayCodec};
use blkrepl_snapshots::ChangeSet;
use thiserror::Error;

use crate::changes;
use crate::context::{Contexts, Descriptors};
use crate::export::{ExportInfo, Replies, WriteGate};
use crate::misbehaviour::Guest;
use crate::negotiate::Terms;
use crate::proto::{
    self, EXTENDED_REQUEST_LEN, ExtendedRequestHeader as Header, NbdErrno, REQUEST_LEN, RequestHeader,
};

/// Flags of the last chunk of a reply.
const LAST: u16 = proto::NBD_REPLY_FLAG_DONE;
/// Longest extent in a 32-bit block status descriptor: the largest `u32` that is a multiple of every minimum block size
/// (up to 64 KiB).
const DESCRIPTOR_LEN_MAX: u32 = u32::MAX - 0xffff;
/// The descriptors of all contexts in one reply take at most this many bytes, for which the reactor has room.
const DESCRIPTOR_BYTES_MAX: usize = 2 * 16 * EXTENTS_MAX;

/// The NBD codec of one connection in the transmission phase.
///
/// With structured replies, a read is answered by one chunk with all its data, and an error by a chunk with a text. A
/// success without data is answered by a simple reply, as the specification allows. With extended headers, every reply
/// consists of chunks. A block status reply has one chunk for each metadata context.
#[derive(Clone, Debug)]
pub struct Session {
    size: u64,
    min_block: u32,
    max_payload: u32,
    read_only: bool,
    fast_zero: bool,
    replies: Replies,
    contexts: Contexts,
    /// The changes that the selected dirty bitmaps tell, in the order of their ids.
    changes: Vec<Arc<ChangeSet>>,
    /// The connection's slot and misbehaviour recorder; `None` if the connection is not counted.
    guest: Option<Arc<Guest>>,
    /// The gate to ask before the client changes the volume; `None` if the client needs no permission.
    gate: Option<Arc<dyn WriteGate>>,
    /// The client's device declares no write cache, and so sends neither flushes nor FUA.
    writes_through: bool,
    offer: Option<QueueOffer>,
}

/// Why bytes are not the header of a request.
#[derive(Debug, Error)]
enum HeaderError {
    #[error("request header of {found} bytes instead of {wanted}")]
    Length { found: usize, wanted: usize },
    #[error(
        "request begins with {found:#010x} instead of {magic:#010x}; the client is out of step with the stream"
    )]
    Magic { found: u32, magic: u32 },
}

impl Session {
    /// Creates a codec for `export`, as it was announced to the client, with the negotiated form of replies.
    #[must_use]
    pub fn new(export: &ExportInfo, replies: Replies) -> Self {
        Self {
            size: export.size,
            min_block: export.min_block.max(1),
            max_payload: export.max_payload,
            read_only: export.is_read_only(),
            fast_zero: export.fast_zero,
            replies,
            contexts: Contexts::NONE,
            changes: Vec::new(),
            guest: None,
            gate: None,
            writes_through: false,
            offer: None,
        }
    }

    /// Creates a codec for the export, form of replies and metadata contexts that a negotiation has agreed on.
    #[must_use]
    pub fn on(terms: &Terms) -> Self {
        Self::new(&terms.export, terms.replies).with_contexts(terms.contexts)
    }

    /// Sets the metadata contexts that the client has chosen. With simple replies, which cannot carry a block status,
    /// the set stays empty.
    #[must_use]
    pub fn with_contexts(mut self, contexts: Contexts) -> Self {
        self.contexts = if self.replies == Replies::Simple { Contexts::NONE } else { contexts };
        self
    }

    /// Sets the changes for the dirty bitmaps that the client has chosen, at most [`BITMAPS_MAX`](crate::BITMAPS_MAX).
    #[must_use]
    pub fn with_changes(mut self, changes: Vec<Arc<ChangeSet>>) -> Self {
        self.changes = if self.replies == Replies::Simple { Vec::new() } else { changes };
        self
    }

    /// Makes the session count the client's mistakes, and free the connection's slot when it is dropped.
    #[must_use]
    pub(crate) fn with_guest(mut self, guest: Guest) -> Self {
        self.guest = Some(Arc::new(guest));
        self
    }

    /// Sets the gate to ask before the client changes the volume.
    #[must_use]
    pub(crate) fn with_gate(mut self, gate: Option<Arc<dyn WriteGate>>) -> Self {
        self.gate = gate;
        self
    }

    /// Decodes a compact or extended request header, whichever was negotiated.
    fn decode(&self, header: &[u8]) -> Result<Header, HeaderError> {
        let wrong_len = |_| HeaderError::Length { found: header.len(), wanted: self.header_len() };
        let (decoded, magic) = if self.replies == Replies::Extended {
            let bytes = <&[u8; EXTENDED_REQUEST_LEN]>::try_from(header).map_err(wrong_len)?;
            (Header::decode(bytes), proto::NBD_EXTENDED_REQUEST_MAGIC)
        } else {
            let bytes = <&[u8; REQUEST_LEN]>::try_from(header).map_err(wrong_len)?;
            (RequestHeader::decode(bytes).map(Header::from), proto::NBD_REQUEST_MAGIC)
        };
        decoded.map_err(|found| HeaderError::Magic { found, magic })
    }

    fn frame(&mut self, header: &Header) -> ClientFrame {
        if header.command == proto::NBD_CMD_DISC {
            return ClientFrame::Disconnect;
        }
        if header.flags == proto::BLKREPL_COMMAND_FLAGS && self.obey(header) {
            return ClientFrame::Request(FrontRequest {
                op: FrontOp::Cache,
                offset: 0,
                error: None,
                ..unknown(header, 0)
            });
        }
        let payload = self.payload(header);
        if payload > u64::from(u32::MAX) {
            return ClientFrame::Violation(format!(
                "a request with {payload} bytes of payload; none may have more than {}",
                u32::MAX
            ));
        }
        ClientFrame::Request(self.request(header, payload))
    }

    /// Carries out a command of blkrepl's own. False for any other command.
    #[cold]
    fn obey(&mut self, header: &Header) -> bool {
        match (header.command, header.len.try_into(), self.replies) {
            (proto::NBD_CMD_BLKREPL_WRITE_THROUGH, _, Replies::Simple) => self.writes_through = true,
            (proto::NBD_CMD_BLKREPL_QUEUE, Ok(index), Replies::Simple) => {
                self.offer = Some(QueueOffer { index, address: header.handle, password: header.offset });
            }
            _ => return false,
        }
        true
    }

    /// The number of payload bytes after the header. A write always has a payload. With extended headers, so has any
    /// request with `NBD_CMD_FLAG_PAYLOAD_LEN`. An extended write should have that flag too, but qemu's client omits
    /// it.
    fn payload(&self, header: &Header) -> u64 {
        let announced =
            self.replies == Replies::Extended && header.flags & proto::NBD_CMD_FLAG_PAYLOAD_LEN != 0;
        if announced || header.command == proto::NBD_CMD_WRITE { header.len } else { 0 }
    }

    fn request(&self, header: &Header, payload: u64) -> FrontRequest {
        let op = match header.command {
            proto::NBD_CMD_READ => FrontOp::Read,
            proto::NBD_CMD_WRITE => FrontOp::Write,
            proto::NBD_CMD_FLUSH => FrontOp::Flush,
            proto::NBD_CMD_TRIM => FrontOp::Trim,
            proto::NBD_CMD_WRITE_ZEROES => FrontOp::WriteZeroes,
            proto::NBD_CMD_CACHE => FrontOp::Cache,
            proto::NBD_CMD_BLOCK_STATUS => FrontOp::BlockStatus,
            _ => return unknown(header, payload),
        };
        FrontRequest {
            handle: header.handle,
            op,
            offset: header.offset,
            len: header.len,
            payload,
            fua: header.flags & proto::NBD_CMD_FLAG_FUA != 0 || self.writes_through,
            no_hole: op == FrontOp::WriteZeroes && header.flags & proto::NBD_CMD_FLAG_NO_HOLE != 0,
            one: op == FrontOp::BlockStatus && header.flags & proto::NBD_CMD_FLAG_REQ_ONE != 0,
            error: self.check(op, header).err(),
        }
    }

    fn check(&self, op: FrontOp, header: &Header) -> Result<(), ClientError> {
        if header.flags & !self.flags_of(op) != 0 {
            return Err(ClientError::Invalid);
        }
        if op == FrontOp::Flush {
            // The specification reserves the offset and length of a flush, so both must be 0.
            return if header.offset == 0 && header.len == 0 { Ok(()) } else { Err(ClientError::Invalid) };
        }
        if op == FrontOp::BlockStatus && self.contexts.is_empty() && self.changes.is_empty() {
            return Err(ClientError::Invalid);
        }
        if self.read_only && matches!(op, FrontOp::Write | FrontOp::Trim | FrontOp::WriteZeroes) {
            return Err(ClientError::Invalid);
        }
        // The specification leaves a length of 0 undefined, except that the server should not disconnect. Such a
        // request is refused, so that no client mistakes an empty write with FUA for a flush.
        let align = u64::from(self.min_block);
        if header.len == 0 || !header.offset.is_multiple_of(align) || !header.len.is_multiple_of(align) {
            return Err(ClientError::Invalid);
        }
        if op.carries_data() && header.len > u64::from(self.max_payload) {
            return Err(ClientError::Invalid);
        }
        let inside = header.offset.checked_add(header.len).is_some_and(|end| end <= self.size);
        // With NO_HOLE the zeroes are written out like any data, so FAST_ZERO cannot be honoured.
        let insists = header.flags & proto::NBD_CMD_FLAG_FAST_ZERO != 0;
        match op {
            _ if inside && insists && header.flags & proto::NBD_CMD_FLAG_NO_HOLE != 0 => {
                Err(ClientError::Unsupported)
            }
            _ if inside => Ok(()),
            FrontOp::Write | FrontOp::WriteZeroes => Err(ClientError::NoSpace),
            _ => Err(ClientError::Invalid),
        }
    }

    /// The command flags that are allowed for `op`, given the negotiated form of replies.
    fn flags_of(&self, op: FrontOp) -> u16 {
        let own = match op {
            FrontOp::WriteZeroes if self.fast_zero => {
                proto::NBD_CMD_FLAG_NO_HOLE | proto::NBD_CMD_FLAG_FAST_ZERO
            }
            FrontOp::WriteZeroes => proto::NBD_CMD_FLAG_NO_HOLE,
            FrontOp::Read if self.replies != Replies::Simple => proto::NBD_CMD_FLAG_DF,
            FrontOp::Write if self.replies == Replies::Extended => proto::NBD_CMD_FLAG_PAYLOAD_LEN,
            FrontOp::BlockStatus => proto::NBD_CMD_FLAG_REQ_ONE,
            _ => 0,
        };
        proto::NBD_CMD_FLAG_FUA | own
    }

    fn errno(&self, error: ClientError, op: FrontOp) -> NbdErrno {
        let writes = matches!(op, FrontOp::Write | FrontOp::Trim | FrontOp::WriteZeroes);
        match error {
            // On a read-only export, `check` refuses every change as invalid. The client gets EPERM for that.
            ClientError::Invalid if writes && self.read_only => NbdErrno::Perm,
            error => NbdErrno::of(error),
        }
    }

    /// Appends a structured or extended chunk header, whichever was negotiated. `flags` is [`LAST`], or 0 if more
    /// chunks follow. `len` is the length of the chunk's payload in bytes.
    fn put_chunk(&self, request: &FrontRequest, flags: u16, kind: u16, len: u32, out: &mut Vec<u8>) {
        if self.replies == Replies::Extended {
            let handle = request.handle;
            let offset = request.offset;
            let len = u64::from(len);
            out.extend_from_slice(&proto::encode_extended_chunk(flags, kind, handle, offset, len));
        } else {
            out.extend_from_slice(&proto::encode_chunk(flags, kind, request.handle, len));
        }
    }

    /// Appends the header and offset of the single chunk that carries a read's data. The reactor sends the data.
    fn put_data_header(&self, request: &FrontRequest, out: &mut Vec<u8>) {
        let len = 8 + payload_len(request); // the offset, and the data
        self.put_chunk(request, LAST, proto::NBD_REPLY_TYPE_OFFSET_DATA, len, out);
        out.extend_from_slice(&request.offset.to_be_bytes());
    }

    /// Appends the reply to a read that returned only zeroes: one hole chunk.
    fn put_hole(&self, request: &FrontRequest, out: &mut Vec<u8>) {
        self.put_chunk(request, LAST, proto::NBD_REPLY_TYPE_OFFSET_HOLE, 8 + 4, out);
        out.extend_from_slice(&request.offset.to_be_bytes());
        out.extend_from_slice(&payload_len(request).to_be_bytes());
    }

    /// Appends the reply to a block status request: one chunk for each selected metadata context.
    fn put_status(&self, request: &FrontRequest, extents: &[Extent], out: &mut Vec<u8>) {
        let extended = self.replies == Replies::Extended;
        let (longest, descriptor_len) =
            if extended { (u64::MAX, 16) } else { (u64::from(DESCRIPTOR_LEN_MAX), 8) };
        let count = self.contexts.iter().count() + self.changes.len();
        let wanted = if request.one { 1 } else { DESCRIPTOR_BYTES_MAX / descriptor_len / count.max(1) };
        let flags = |index: usize| if index + 1 == count { LAST } else { 0 };
        for (index, context) in self.contexts.iter().enumerate() {
            let descriptors = Descriptors::new(context, extents, request.len, longest);
            self.put_context(request, context.id(), flags(index), descriptors.take(wanted), out);
        }
        for (index, set) in self.changes.iter().enumerate() {
            let descriptors = changes::descriptors(set, request.offset, request.len, longest);
            let flags = flags(count - self.changes.len() + index);
            self.put_context(request, changes::id(index), flags, descriptors.take(wanted), out);
        }
    }

    fn put_context(
        &self,
        request: &FrontRequest,
        id: u32,
        flags: u16,
        descriptors: impl Iterator<Item = (u64, u32)>,
        out: &mut Vec<u8>,
    ) {
        let extended = self.replies == Replies::Extended;
        let descriptors: Vec<(u64, u32)> = descriptors.collect();
        let count = u32::try_from(descriptors.len()).expect("some hundreds of extents at most");
        if extended {
            let kind = proto::NBD_REPLY_TYPE_BLOCK_STATUS_EXT;
            self.put_chunk(request, flags, kind, 4 + 4 + 16 * count, out);
            out.extend_from_slice(&id.to_be_bytes());
            out.extend_from_slice(&count.to_be_bytes());
            for (len, state) in descriptors {
                out.extend_from_slice(&len.to_be_bytes());
                out.extend_from_slice(&u64::from(state).to_be_bytes());
            }
            return;
        }
        self.put_chunk(request, flags, proto::NBD_REPLY_TYPE_BLOCK_STATUS, 4 + 8 * count, out);
        out.extend_from_slice(&id.to_be_bytes());
        for (len, state) in descriptors {
            let len = u32::try_from(len).expect("a descriptor is cut to what 32 bits can say");
            out.extend_from_slice(&len.to_be_bytes());
            out.extend_from_slice(&state.to_be_bytes());
        }
    }

    fn put_error(&self, request: &FrontRequest, error: NbdErrno, out: &mut Vec<u8>) {
        if self.replies == Replies::Simple {
            out.extend_from_slice(&proto::encode_simple_reply(Some(error), request.handle));
            return;
        }
        let text = error.to_string();
        let len = u16::try_from(text.len()).expect("a text of ours has some tens of bytes");
        self.put_chunk(request, LAST, proto::NBD_REPLY_TYPE_ERROR, 4 + 2 + u32::from(len), out);
        out.extend_from_slice(&error.code().to_be_bytes());
        out.extend_from_slice(&len.to_be_bytes());
        out.extend_from_slice(text.as_bytes());
    }
}

/// Represents an unknown command as a refused request, whose payload the reactor discards. Its `op` is only a
/// placeholder.
fn unknown(header: &Header, payload: u64) -> FrontRequest {
    FrontRequest {
        handle: header.handle,
        op: FrontOp::Flush,
        offset: header.offset,
        len: 0,
        payload,
        fua: false,
        no_hole: false,
        one: false,
        error: Some(ClientError::Invalid),
    }
}

fn payload_len(request: &FrontRequest) -> u32 {
    u32::try_from(request.len).expect("a read fits one payload")
}

impl ClientProtocol for Session {
    fn header_len(&self) -> usize {
        match self.replies {
            Replies::Extended => EXTENDED_REQUEST_LEN,
            Replies::Simple | Replies::Structured => REQUEST_LEN,
        }
    }

    fn parse(&mut self, header: &[u8]) -> ClientFrame {
        let frame = match self.decode(header) {
            Ok(header) => self.frame(&header),
            Err(error) => ClientFrame::Violation(error.to_string()),
        };
        if let (ClientFrame::Violation(text), Some(guest)) = (&frame, &self.guest) {
            guest.broke_protocol(text);
        }
        frame
    }

    fn take_offer(&mut self) -> Option<(QueueOffer, RelayCodec)> {
        self.offer.take().zip(Some(crate::device::RELAY))
    }

    fn vet(&self, request: FrontRequest) -> FrontRequest {
        self.request(&crate::device::header_of(&request).into(), 0)
    }

    fn closed(&mut self, end: CloseReason) {
        if let Some(guest) = &self.guest {
            guest.was_closed(end);
        }
    }

    fn may_change(&mut self) -> Permission {
        self.gate.as_ref().map_or(Permission::Given, |gate| gate.may_change())
    }

    fn can_say_zeroes(&self) -> bool {
        self.replies != Replies::Simple
    }

    fn reply(&mut self, request: &FrontRequest, answer: ClientReply<'_>, out: &mut Vec<u8>) {
        match answer {
            ClientReply::Error(error) => {
                let error = self.errno(error, request.op);
                if let Some(guest) = &self.guest {
                    guest.was_refused(request, error);
                }
                self.put_error(request, error, out);
            }
            ClientReply::Data if self.replies != Replies::Simple => self.put_data_header(request, out),
            ClientReply::Zeroes => self.put_hole(request, out),
            ClientReply::Extents(extents) => self.put_status(request, extents, out),
            ClientReply::Done if self.replies == Replies::Extended => {
                self.put_chunk(request, LAST, proto::NBD_REPLY_TYPE_NONE, 0, out);
            }
            ClientReply::Done | ClientReply::Data => {
                out.extend_from_slice(&proto::encode_simple_reply(None, request.handle));
            }
        }
    }
}

#[cfg(test)]
mod tests;
