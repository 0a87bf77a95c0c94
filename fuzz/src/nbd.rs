//! What an NBD client sends: the negotiation, then request headers.

use std::sync::Arc;

use blkrepl_core::types::Extent;
use blkrepl_core::wire::Run;
use blkrepl_nbd::negotiate::{
    Negotiation, NegotiationStatus, OPTION_BYTES_MAX, OPTION_DRAIN_MAX, Terms, Want,
};
use blkrepl_nbd::proto::{
    EXPORT_NAME_ZEROES, EXTENDED_REPLY_LEN, EXTENDED_REQUEST_LEN, ExtendedRequestHeader, GREETING_LEN,
    NBD_CMD_DISC, NBD_CMD_FLAG_PAYLOAD_LEN, NBD_CMD_WRITE, NBD_EXTENDED_REPLY_MAGIC,
    NBD_EXTENDED_REQUEST_MAGIC, NBD_REP_MAGIC, NBD_REPLY_FLAG_DONE, NBD_REPLY_TYPE_BLOCK_STATUS,
    NBD_REPLY_TYPE_BLOCK_STATUS_EXT, NBD_REPLY_TYPE_ERROR, NBD_REPLY_TYPE_OFFSET_DATA, NBD_REQUEST_MAGIC,
    NBD_STRUCTURED_REPLY_MAGIC, OPTION_REPLY_HEADER_LEN, REQUEST_LEN, RequestHeader, STRING_BYTES_MAX,
    STRUCTURED_REPLY_LEN, decode_simple_reply,
};
use blkrepl_nbd::{
    Admitting, BITMAPS_MAX, ClientOrigin, Contexts, ExportInfo, ExportRefusal, Exports, Grant, MetaContext,
    Replies, Session, SnapshotInfo, TlsPolicy,
};
use blkrepl_reactor::client::{ClientFrame, ClientProtocol, ClientReply, FrontOp, FrontRequest};
use blkrepl_snapshots::{ChangeSet, PointId};

use crate::Verdict;
use crate::input::Input;

/// More than the server ever answers to one option of a node with few volumes.
const ANSWER_BYTES_MAX: usize = 16 << 10;

/// The room that the reactor has for the reply to a block status request.
const STATUS_BYTES_MAX: usize = 12 << 10;

/// Size of the first export, in bytes.
pub(crate) const EXPORT_SIZE: u64 = 1 << 30;

/// The volumes of a node, and six snapshots of each.
struct Shelf(Vec<ExportInfo>);

impl Shelf {
    fn new(count: u8) -> Self {
        let volume = |n: u8| ExportInfo::new(format!("vol{n}"), EXPORT_SIZE << n);
        let snapshot = |n: u8, id: u128| {
            let older = (0..id).map(|id| (format!("p{id}"), PointId(id))).collect();
            ExportInfo::of_snapshot(
                format!("vol{n}@p{id}"),
                EXPORT_SIZE,
                SnapshotInfo { id: PointId(id), older },
            )
        };
        let snapshots = (0..count).flat_map(|n| (0..6).map(move |id| snapshot(n, id)));
        Self((0..count).map(volume).chain(snapshots).collect())
    }

    fn names(&self, is_meant: impl Fn(&ExportInfo) -> bool) -> Vec<String> {
        self.0.iter().filter(|export| is_meant(export)).map(|export| export.name.clone()).collect()
    }
}

impl Exports for Shelf {
    fn list(&self) -> Vec<String> {
        self.names(|export| export.snapshot.is_none())
    }

    fn snapshots(&self, volume: &str) -> Vec<String> {
        self.names(|export| export.snapshot.is_some() && export.name.starts_with(volume))
    }

    fn open(&self, name: &str) -> Result<ExportInfo, ExportRefusal> {
        match name {
            "policy" => Err(ExportRefusal::Policy(format!("{name} is not served here"))),
            "shutdown" => Err(ExportRefusal::Shutdown),
            _ => self
                .0
                .iter()
                .find(|export| export.name == name)
                .cloned()
                .ok_or_else(|| ExportRefusal::Unknown(format!("no volume {name}; choose another name"))),
        }
    }

    fn admit(&self, name: &str, _: ClientOrigin) -> Admitting {
        panic!("a negotiation admitted a client to {name}, which is for the server to do");
    }
}

/// The negotiation. Control byte: number of volumes of the node, modulo 4; with 4 TLS is offered, with 8 required.
/// Then what the client sends. Holds: the server wants no more than its limits, answers in whole replies of bounded
/// length, and admits no client without TLS where TLS is required.
pub fn nbd_negotiation(data: &[u8]) -> Verdict {
    let mut input = Input::new(data);
    let control = input.u8();
    let exports = Shelf::new(control % 4);
    let policy =
        TlsPolicy { identity: (control & 12 != 0).then(crate::tls::node), required: control & 8 != 0 };
    let mut has_tls = false;
    let mut out = Vec::new();
    let mut negotiation = Negotiation::new(ClientOrigin::Unix, &mut out).with_tls(&policy);
    assert_eq!(out.len(), GREETING_LEN);
    loop {
        out.clear();
        let mut progress = match negotiation.wants() {
            Want::Bytes(len) => {
                assert!((1..=OPTION_BYTES_MAX as usize).contains(&len), "{len} bytes wanted");
                let Some(bytes) = input.exactly(len) else { return Verdict::Refused };
                negotiation.advance(bytes, &exports, &mut out)
            }
            Want::Discard(len) => {
                assert!((1..=OPTION_DRAIN_MAX).contains(&len), "{len} bytes to be thrown away");
                // Short of them the client would have hung up; what follows is more interesting.
                input.take(len as usize);
                negotiation.advance(&[], &exports, &mut out)
            }
        };
        if let NegotiationStatus::Admit(info) = &progress {
            assert!(out.is_empty(), "an answer before the admission");
            assert!(has_tls || !policy.required, "an admission without TLS");
            let since = negotiation.since(info);
            let is_older = |id: &PointId| info.snapshot.as_ref().is_some_and(|snapshot| *id < snapshot.id);
            assert!(since.len() <= BITMAPS_MAX && since.iter().all(is_older), "the bitmaps {since:?}");
            // A volume whose name has an even length is admitted, and a snapshot of the first volume.
            let refusal = || ExportRefusal::Policy(format!("{} is attached by another client", info.name));
            let is_welcome = info.name.len() % 2 == 0 || info.name.starts_with("vol0@");
            let admitted = is_welcome.then(Grant::default).ok_or_else(refusal);
            progress = negotiation.admitted(admitted, &mut out);
        }
        assert!(out.len() <= ANSWER_BYTES_MAX, "an answer of {} bytes", out.len());
        match progress {
            NegotiationStatus::Admit(_) => panic!("an admission was asked for twice"),
            NegotiationStatus::Continue => check_replies(&out),
            NegotiationStatus::StartTls => {
                assert!(
                    policy.identity.is_some() && !std::mem::replace(&mut has_tls, true),
                    "TLS begins once"
                );
                assert_eq!(
                    negotiation.applicant(),
                    Negotiation::new(ClientOrigin::Unix, &mut Vec::new()).applicant()
                );
                check_replies(&out);
            }
            NegotiationStatus::Transmission(Terms { export: info, replies, contexts, .. }) => {
                assert!(replies != Replies::Simple || contexts.is_empty(), "contexts need chunks");
                assert_eq!(exports.open(&info.name).as_ref(), Ok(&info));
                // The answer to NBD_OPT_EXPORT_NAME has a form of its own.
                if ![10, 10 + EXPORT_NAME_ZEROES].contains(&out.len()) {
                    check_replies(&out);
                }
                return Verdict::Accepted;
            }
            NegotiationStatus::Close(reason) => {
                check_replies(&out);
                assert!(!reason.to_string().is_empty());
                return Verdict::Refused;
            }
        }
    }
}

fn check_replies(mut out: &[u8]) {
    while !out.is_empty() {
        let (head, rest) = out.split_at_checked(OPTION_REPLY_HEADER_LEN).expect("a whole reply header");
        assert_eq!(head[..8], NBD_REP_MAGIC.to_be_bytes());
        let len = u32::from_be_bytes([head[16], head[17], head[18], head[19]]) as usize;
        assert!(len <= 2 + STRING_BYTES_MAX, "a reply of {len} bytes");
        out = rest.get(len..).expect("as many bytes as the reply's header says");
    }
}

/// Requests. Control byte: bit 0 read-only, bit 1 blocks of 512 bytes, bit 2 small payloads, bit 3 structured
/// replies, bit 4 extended headers, bit 5 `base:allocation`, bit 6 `blkrepl:dirty`, bit 7 makes the magic of
/// every header good; then headers, each followed by its payload if it has one. Holds: what passes lies within
/// the export, and each request has a reply of its own.
pub fn nbd_requests(data: &[u8]) -> Verdict {
    let mut input = Input::new(data);
    let control = input.u8();
    let mut export = ExportInfo::new("vol0", EXPORT_SIZE);
    export.read_only = control & 1 != 0;
    export.min_block = if control & 2 != 0 { 512 } else { 1 };
    export.max_payload = if control & 4 != 0 { 8192 } else { export.max_payload };
    let replies = match control & 24 {
        0 => Replies::Simple,
        8 => Replies::Structured,
        _ => Replies::Extended,
    };
    let bits = [(32, MetaContext::Allocation), (64, MetaContext::Dirty)];
    let contexts: Contexts =
        bits.into_iter().filter(|(bit, _)| control & bit != 0).map(|(_, context)| context).collect();
    // A read-only export without `blkrepl:dirty` is a snapshot, with as many dirty bitmaps as one client may have.
    let bitmaps = if control & 65 == 1 { BITMAPS_MAX } else { 0 };
    let ids: Vec<u32> = contexts.iter().map(MetaContext::id).chain((3..).take(bitmaps)).collect();
    let changes = (0..bitmaps as u64).map(changes_of).collect();
    let mut session = Session::new(&export, replies).with_contexts(contexts).with_changes(changes);
    let mut accepted = false;
    while !input.is_empty() {
        let Some(sent) = next_header(&mut input, &mut session, replies, control & 0x80 != 0) else { break };
        let (sent, request) = sent;
        assert_eq!((request.handle, request.offset), (sent.handle, sent.offset));
        let announced = replies == Replies::Extended && sent.flags & NBD_CMD_FLAG_PAYLOAD_LEN != 0;
        let follows = announced || sent.command == NBD_CMD_WRITE;
        assert_eq!(request.payload, if follows { sent.len } else { 0 }, "what follows the header");
        input.take(usize::try_from(request.payload).expect("a payload has a length of 32 bits"));
        if request.error.is_none() {
            accepted = true;
            check_accepted(&request, &export);
        }
        let mut out = Vec::new();
        if request.error.is_none() && request.op == FrontOp::BlockStatus {
            assert!(replies != Replies::Simple && !ids.is_empty());
            session.reply(&request, ClientReply::Extents(&extents_of(&request)), &mut out);
            check_status(&out, &request, replies, &ids);
            continue;
        }
        let done = if request.op == FrontOp::Read { ClientReply::Data } else { ClientReply::Done };
        session.reply(&request, request.error.map_or(done, ClientReply::Error), &mut out);
        check_reply(&out, &request, replies);
    }
    Verdict::of(accepted)
}

/// Takes a header and has it read; `None` at the end of the connection.
fn next_header(
    input: &mut Input<'_>,
    session: &mut Session,
    replies: Replies,
    good_magic: bool,
) -> Option<(ExtendedRequestHeader, FrontRequest)> {
    let extended = replies == Replies::Extended;
    let (len, magic) = if extended {
        (EXTENDED_REQUEST_LEN, NBD_EXTENDED_REQUEST_MAGIC)
    } else {
        (REQUEST_LEN, NBD_REQUEST_MAGIC)
    };
    assert_eq!(session.header_len(), len);
    let mut header = [0; EXTENDED_REQUEST_LEN];
    let taken = input.take(len);
    header[..taken.len()].copy_from_slice(taken);
    if taken.len() < len {
        assert!(matches!(session.parse(taken), ClientFrame::Violation(_)));
    }
    if good_magic {
        header[..4].copy_from_slice(&magic.to_be_bytes());
    }
    let sent = if extended {
        ExtendedRequestHeader::decode(&header)
    } else {
        let compact = header[..REQUEST_LEN].try_into().expect("the length of a compact header");
        RequestHeader::decode(compact).map(ExtendedRequestHeader::from)
    };
    match session.parse(&header[..len]) {
        ClientFrame::Request(request) => Some((sent.expect("a request has a good header"), request)),
        ClientFrame::Disconnect => {
            assert_eq!(sent.expect("a request has a good header").command, NBD_CMD_DISC);
            None
        }
        ClientFrame::Violation(text) => {
            let flood = sent.is_ok_and(|sent| extended && sent.len > u64::from(u32::MAX));
            assert!((sent.is_err() || flood) && !text.is_empty());
            None
        }
    }
}

fn check_accepted(request: &FrontRequest, export: &ExportInfo) {
    assert!(request.offset.checked_add(request.len).is_some_and(|end| end <= export.size));
    assert!(request.len > 0 || request.op == FrontOp::Flush);
    assert!(
        !export.read_only || !matches!(request.op, FrontOp::Write | FrontOp::Trim | FrontOp::WriteZeroes)
    );
    let carries_data = matches!(request.op, FrontOp::Read | FrontOp::Write);
    assert!(!carries_data || request.len <= u64::from(export.max_payload));
    assert_eq!(request.payload, if request.op == FrontOp::Write { request.len } else { 0 });
}

/// Holds: whole replies of the form that was agreed to, of the request's handle, the last of which says so.
fn check_reply(out: &[u8], request: &FrontRequest, replies: Replies) {
    if let (Ok(simple), true) = (out.try_into(), replies != Replies::Extended) {
        let (error, handle) = decode_simple_reply(simple).expect("a reply begins with its magic");
        assert!(replies == Replies::Simple || error.is_none() && request.op != FrontOp::Read);
        assert_eq!((error.is_some(), handle), (request.error.is_some(), request.handle));
        return;
    }
    let (header_len, magic) = match replies {
        Replies::Simple => panic!("{} bytes are no simple reply", out.len()),
        Replies::Structured => (STRUCTURED_REPLY_LEN, NBD_STRUCTURED_REPLY_MAGIC),
        Replies::Extended => (EXTENDED_REPLY_LEN, NBD_EXTENDED_REPLY_MAGIC),
    };
    let (head, payload) = out.split_at_checked(header_len).expect("a whole chunk header");
    let number = |at: usize| u16::from_be_bytes([head[at], head[at + 1]]);
    let wide = |at: usize| u64::from_be_bytes(head[at..at + 8].try_into().expect("8 bytes"));
    assert_eq!(head[..4], magic.to_be_bytes());
    assert_eq!((number(4), wide(8)), (NBD_REPLY_FLAG_DONE, request.handle));
    let len = if replies == Replies::Extended {
        assert_eq!(wide(16), request.offset);
        wide(24)
    } else {
        u64::from(u32::from_be_bytes([head[16], head[17], head[18], head[19]]))
    };
    let data = if number(6) == NBD_REPLY_TYPE_OFFSET_DATA { request.len } else { 0 };
    assert_eq!(len, payload.len() as u64 + data);
    assert_eq!(number(6) == NBD_REPLY_TYPE_ERROR, request.error.is_some());
}

/// Extents for a request, as the core makes them: as many and of such states as its numbers say.
fn extents_of(request: &FrontRequest) -> Vec<Extent> {
    let count = request.handle % 300 + 1;
    let piece = (request.len / count).max(1);
    let mut left = request.len;
    let mut extents = Vec::new();
    for n in 0..count.min(left) {
        let len = piece.min(left);
        let state = request.handle >> (n % 60);
        left -= len;
        extents.push(Extent { len, hole: state & 1 != 0, dirty: state & 2 != 0 });
    }
    extents
}

/// A set of 300 times `n` runs of `n` blocks.
fn changes_of(n: u64) -> Arc<ChangeSet> {
    let mut changes = ChangeSet::default();
    (0..300 * n).for_each(|run| changes.insert(Run { start: run * 5 * n, count: n }));
    Arc::new(changes)
}

/// Holds: a chunk for each context, in their order, with descriptors that lie within the request.
fn check_status(mut out: &[u8], request: &FrontRequest, replies: Replies, ids: &[u32]) {
    assert!(out.len() <= STATUS_BYTES_MAX, "a block status of {} bytes", out.len());
    let extended = replies == Replies::Extended;
    let (header_len, head_len, descriptor_len, kind) = if extended {
        (EXTENDED_REPLY_LEN, 8, 16, NBD_REPLY_TYPE_BLOCK_STATUS_EXT)
    } else {
        (STRUCTURED_REPLY_LEN, 4, 8, NBD_REPLY_TYPE_BLOCK_STATUS)
    };
    let number = |bytes: &[u8]| bytes.iter().fold(0_u64, |number, byte| number << 8 | u64::from(*byte));
    for id in ids {
        let (head, rest) = out.split_at_checked(header_len).expect("a whole chunk header");
        assert_eq!(number(&head[6..8]), u64::from(kind));
        assert_eq!(number(&head[8..16]), request.handle);
        let len = number(&head[header_len - if extended { 8 } else { 4 }..]);
        let (payload, rest) = rest.split_at_checked(len as usize).expect("a whole chunk");
        assert_eq!(head[5] == 1, rest.is_empty(), "the last chunk says so");
        assert_eq!(number(&payload[..4]), u64::from(*id));
        let descriptors = payload[head_len..].chunks(descriptor_len);
        assert!(descriptors.len() > 0 && (!request.one || descriptors.len() == 1));
        let lens = descriptors.map(|descriptor| number(&descriptor[..descriptor_len / 2]));
        let total = lens.inspect(|len| assert!(*len > 0)).sum::<u64>();
        assert!(total <= request.len, "{total} bytes for a request of {}", request.len);
        out = rest;
    }
    assert!(out.is_empty());
}
