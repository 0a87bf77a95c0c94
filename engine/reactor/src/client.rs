//! The interface between the reactor and a client protocol.
//!
//! The reactor owns the sockets, the buffers and the order of requests; a protocol (NBD lives in its own package) only
//! turns header bytes into [`FrontRequest`]s and results into reply headers. A [`ClientProtocol`] is one connection's
//! codec: pure, no I/O, no clock. The codec never sees payload bytes, and stores no request: the reactor passes the
//! request in again when it asks for the reply.
//!
//! Invariants:
//! - Every [`ClientFrame::Request`] is answered by exactly one reply, in any order, or the connection closes.
//! - Exactly `payload` bytes follow the header of a request on the connection: the data of a write, or bytes to discard
//!   if the request carries an error.

use blkrepl_core::replica::ClientError;
use blkrepl_core::types::Extent;
use blkrepl_snapshots::PointId;
use blkrepl_tls::Channel;

/// The codec of one client connection that is past its negotiation.
pub trait ClientProtocol: Send {
    /// Length in bytes of the next request header, from 1 to 4096 (NBD with simple replies: 28). The value must not
    /// change before the next [`parse`](Self::parse).
    fn header_len(&self) -> usize;

    /// Parses one request header. `header` is exactly [`header_len`](Self::header_len) bytes long. Must not panic on
    /// any input.
    fn parse(&mut self, header: &[u8]) -> ClientFrame;

    /// True if the client understands a reply that reports a read as all zeroes, without data
    /// ([`ClientReply::Zeroes`]).
    fn can_say_zeroes(&self) -> bool {
        false
    }

    /// Whether the client may change the volume. The reactor asks before each write, trim or zero request, until the
    /// answer is [`Permission::Given`]. After [`Permission::Pending`], the reactor asks again at each
    /// [`resume_client`](crate::VolumeHandle::resume_client).
    fn may_change(&mut self) -> Permission {
        Permission::Given
    }

    /// The ublk queue that the client has offered with its last request, which was parsed as a [`FrontOp::Cache`].
    fn take_offer(&mut self) -> Option<(QueueOffer, RelayCodec)> {
        None
    }

    /// Applies the connection's terms to a request from its ublk queue, as [`parse`](Self::parse) does to a header.
    fn vet(&self, request: FrontRequest) -> FrontRequest {
        FrontRequest { error: Some(ClientError::Unsupported), ..request }
    }

    /// Appends the reply to one request to `out`: the whole reply, or for a read the part before the data.
    fn reply(&mut self, request: &FrontRequest, answer: ClientReply<'_>, out: &mut Vec<u8>);

    /// Reports that the connection is closed. This is the last call. The protocol is dropped right afterwards, when all
    /// that remains of the connection is memory that the kernel may still be using.
    fn closed(&mut self, _end: CloseReason) {}
}

/// The client's side of a protocol. The data of a write follows its request, and that of a successful read its reply.
#[derive(Clone, Copy, Debug)]
pub struct RelayCodec {
    /// Appends the header of a request.
    pub put_request: fn(&FrontRequest, &mut Vec<u8>),
    /// The length of a reply's header.
    pub reply_len: usize,
    /// The handle in such a header, and whether the request has succeeded; `None` if it is malformed.
    pub parse_reply: fn(&[u8]) -> Option<(u64, bool)>,
}

/// A keeper's question to the primary: if you run on my machine, call me for orders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueOffer {
    /// N in /dev/ublkbN.
    pub index: u32,
    /// Names the abstract socket at which the keeper listens.
    pub address: u64,
    /// The caller's first words. Any local user can see the address.
    pub password: u64,
}

/// Whether a client may change the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// The client may change the volume until its connection ends.
    Given,
    /// The reactor refuses this request, and asks again for the next request that would change the volume.
    Denied,
    /// The decision is pending. The connection is not read until [`resume_client`](crate::VolumeHandle::resume_client)
    /// reports that there is a decision.
    Pending,
}

/// Identifies the client session of a connection. A client session consists of the successive connections that one
/// client opens for one device. On a new connection, the client replays the requests that were unanswered on the
/// connections that it abandoned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClientSession {
    /// A random id of the session, chosen by the client.
    pub id: u128,
    /// Increases whenever the client opens new connections to replace those that it has abandoned.
    pub generation: u64,
}

/// Why a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The client closed the connection, or sent a disconnect request.
    Client,
    /// The connection broke: the client abandoned it, or is gone.
    Lost,
    /// The client broke the protocol, as [`ClientProtocol::parse`] found.
    Violation,
    /// The reactor has not read from the connection for too long, so the requests in its socket may be stale [R24].
    Unread,
    /// The client does not read its replies, or does not send the rest of a request.
    Stalled,
    /// The client sent no request for too long.
    Idle,
    /// The volume has reached its limit on client connections.
    Full,
    /// The client has opened a new connection to replace this one.
    Replaced,
    /// The server closes the connection, for example because the volume stops or another node becomes its primary.
    Server,
}

/// The result of a request, for the protocol to encode as a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientReply<'a> {
    /// The request succeeded, and the reply carries no data.
    Done,
    /// A read succeeded. The reactor sends the requested bytes directly after the reply header.
    Data,
    /// A read returned only zeroes, and the reply says so without data. Used only if [`ClientProtocol::can_say_zeroes`]
    /// is true.
    Zeroes,
    /// The result of a [`FrontOp::BlockStatus`]: at least one extent, none of them empty. The extents are contiguous,
    /// begin at the request's offset, and do not reach beyond the request's end.
    Extents(&'a [Extent]),
    /// The request was refused, or failed.
    Error(ClientError),
}

/// The result of parsing a request header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientFrame {
    /// A request.
    Request(FrontRequest),
    /// The client will send no more requests. The reactor answers the requests in flight, and then closes the
    /// connection.
    Disconnect,
    /// The header violates the protocol, so no later byte can be trusted. The reactor closes the connection at once,
    /// without a reply. The text describes the violation, for the log.
    Violation(String),
}

/// One request of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrontRequest {
    /// The client's opaque id of the request. A client may reuse an id as soon as its request is answered.
    pub handle: u64,
    /// The operation.
    pub op: FrontOp,
    /// Byte offset in the volume; 0 for a flush.
    pub offset: u64,
    /// Length in bytes; 0 for a flush. The protocol's payload limit applies only to reads and writes without an
    /// `error`. Other requests may be as long as the volume.
    pub len: u64,
    /// Bytes that follow the header: `len` for a write, and 0 for other requests. If the request carries an `error`,
    /// any number of bytes may follow, and they are discarded.
    pub payload: u64,
    /// Force unit access: the change must be on stable storage on every replica of the ack set before the reply.
    pub fua: bool,
    /// For [`FrontOp::WriteZeroes`]: allocate space for the zeroes instead of punching a hole.
    pub no_hole: bool,
    /// For [`FrontOp::BlockStatus`]: the client wants only the first extent, so the protocol reports no others.
    pub one: bool,
    /// Set if the protocol has already refused the request. The reactor only discards the payload, and then replies
    /// with this error.
    pub error: Option<ClientError>,
}

/// The operation that a client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrontOp {
    /// Reads the range.
    Read,
    /// Writes the payload to the range.
    Write,
    /// Makes all writes durable that have been acknowledged so far, on any connection.
    Flush,
    /// Discards the range, which then reads as zeroes.
    Trim,
    /// Writes zeroes to the range.
    WriteZeroes,
    /// A hint that the range will be read soon. There is no cache to fill, so nothing is done.
    Cache,
    /// Asks which parts of the range are holes, and which parts are dirty (not yet on every replica).
    BlockStatus,
}

impl FrontRequest {
    /// True for a write-zeroes request that must allocate space, and is therefore carried out as writes of zeroes.
    pub(super) fn fills(&self) -> bool {
        self.op == FrontOp::WriteZeroes && self.no_hole
    }
}

impl FrontOp {
    /// True if the bytes of the range travel with the request or with its reply.
    pub fn carries_data(self) -> bool {
        matches!(self, Self::Read | Self::Write)
    }

    /// True if the operation changes the volume.
    pub(super) fn changes(self) -> bool {
        matches!(self, Self::Write | Self::Trim | Self::WriteZeroes)
    }

    /// True if the reply carries data or extents.
    pub(super) fn wants_data(self) -> bool {
        matches!(self, Self::Read | Self::BlockStatus)
    }
}

/// Identifies a client connection. The caller that hands the connection to the volume chooses the key, and never reuses
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientKey(pub u64);

/// A callback that learns how a client connection ended. Called on the reactor's thread: must not wait.
pub type ClientGuard = Box<dyn FnOnce(CloseReason) + Send>;

/// A client connection that has completed its negotiation, ready to be handed to a volume.
pub struct NegotiatedClient {
    /// Identifies the connection in [`VolumeHandle::end_clients`](crate::VolumeHandle::end_clients).
    pub key: ClientKey,
    /// The TCP or Unix socket. The next byte to be read from it starts a request of `protocol`.
    pub socket: Channel,
    /// The codec that parses the connection's requests and encodes its replies.
    pub protocol: Box<dyn ClientProtocol>,
    /// The client session that the connection belongs to, if any.
    pub session: Option<ClientSession>,
    /// The client's address, for logs.
    pub name: String,
    /// The client's name, if the client may only read. All connections with this name share one limit on buffer memory.
    pub reader: Option<String>,
    /// The snapshot that the connection reads, instead of the live volume.
    pub snapshot: Option<PointId>,
    /// A snapshot that the connection's writes must not evict. They fail for lack of space instead.
    pub spares: Option<PointId>,
    /// Called with the reason when the connection is over, that is, when the volume takes no more requests from it.
    /// Dropped without a call if the volume refuses the connection, or stops before it has taken the connection.
    pub guard: ClientGuard,
}
