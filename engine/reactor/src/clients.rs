//! Client connections: requests in, answers out.
//!
//! A connection has one receive in flight at a time. Headers are parsed in place, and a write's payload lands at its
//! offset within whole blocks of an aligned buffer. Replies are queued and sent with one `sendmsg` per turn. Reading
//! stops (back-pressure, never loss) while the connection's window of unanswered requests is full, or while the
//! volume's limit on *client bytes* (memory for client requests) or the connection's share of them ([`fair`]) is
//! reached.
//!
//! Rules enforced here:
//!
//! - When a client shuts down, its connection is closed at once and its unread requests are dropped.
//! - A connection that the reactor has not read for `unread_max` is closed, unless it belongs to a client session
//!   [R24].
//! - No request of a closed connection reaches the core [R23].
//! - A client stalls if it does not read its replies, or does not send the payload that it announced. Its connection is
//!   closed after a quarter of `unread_max` if another connection waits for client bytes, and otherwise after
//!   [`OWED_LIMITS`] times `unread_max`.
//!
//! Never does: deciding when or whether a request is answered (the core does), or speaking a protocol (a
//! [`ClientProtocol`] does).

mod in_flight;
mod lane;
mod sharing;
mod timeouts;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::{ClientError, ClientOp, ClientRequest, ConnId, Cookie, EXTENTS_MAX, ReplyData};
use blkrepl_core::rising_map::RisingMap;
use blkrepl_core::small_map::SmallMap;
use blkrepl_core::types::{ByteRange, Extent, Geometry, Nanos};
use blkrepl_core::wire::{BufId, Payload};
use rustix::event::{PollFd, PollFlags};

use crate::buffers::Account;
use crate::client::{
    ClientFrame, ClientGuard, ClientKey, ClientProtocol, ClientReply, ClientSession, CloseReason, FrontOp,
    FrontRequest, NegotiatedClient, Permission,
};
use crate::error::ConnectionError;
use crate::fair;
use crate::meters::Meters;
use crate::outgoing::OutgoingMessage;
use crate::ring::{Io, RingToken, Span};
use crate::sessions::ClientSessions;
use crate::socket::{Broken, Socket};
use crate::staging::{SHARED_LEN, STAGING_LEN};
use crate::ublk::{Lane, Queues};
use sharing::Shares;

/// Most client connections of one volume; further connections are closed at once.
pub const CONNECTIONS_MAX: usize = 1024;
/// Longest read or write in bytes.
pub(super) const CLIENT_LEN_MAX: u64 = 32 << 20;
/// A trim or write-zeroes request is passed to the core in pieces of at most this many bytes, one after the other.
const ZERO_PIECE_LEN: u64 = 32 << 20;
/// Zeroes that must be allocated (`no_hole`) are written in pieces of this many bytes, one after the other.
const FILL_PIECE_LEN: u64 = 1 << 20;
/// Upper bound on the length of a block status reply in bytes: [`EXTENTS_MAX`] extents of 16 bytes for each of two
/// metadata contexts, plus headers.
const STATUS_LEN_MAX: u64 = 12 << 10;
/// A client counts as stalled if it transfers fewer bytes than this within a quarter of `unread_max`, while it is in
/// the middle of sending a request or has replies to read.
const STALL_LEN: usize = 64 << 10;
/// A client that stalls for this many times `unread_max` is closed even if no other connection waits for memory. The
/// same limit applies to a client that does not send the rest of a header.
const OWED_LIMITS: u32 = 3;
/// While a volume has more connections than this, each uses only [`SHARED_LEN`] bytes of its staging buffer.
const WHOLE_STAGING_MAX: usize = 16;
/// Longest header of a client protocol.
const HEADER_LEN_MAX: usize = 4096;

const _: () = assert!(HEADER_LEN_MAX * 2 <= SHARED_LEN && SHARED_LEN <= STAGING_LEN);
const _: () = assert!(EXTENTS_MAX as u64 * 2 * 16 + 1024 <= STATUS_LEN_MAX);

/// What a connection is receiving, or waiting for.
enum ConnectionState {
    /// Waits for the next request header.
    Header,
    /// A write, trim or zero request waits until the protocol permits the client to change the volume. `asked`: the
    /// protocol has answered `Pending`, and `resume_client` has not been called since.
    Asking { request: FrontRequest, asked: bool },
    /// A request waits until client bytes (memory for its payload or its reply) can be reserved.
    Waiting(FrontRequest),
    /// The payload of a write: `got` bytes of it are in `buf`.
    Payload { request: FrontRequest, buf: BufId, got: usize },
    /// The payload of a refused request: `left` bytes are still to be discarded.
    Draining { request: FrontRequest, left: u64 },
    /// The client has sent a disconnect request. The connection is closed when all replies are sent.
    Finishing,
}

/// A request that was passed to the core, whole or piece by piece.
struct ActiveRequest {
    front: FrontRequest,
    /// Bytes of the memory limit that this request has reserved for its reply or current piece, and must give back.
    reserved: u64,
    /// The buffer of zeroes that is being written for this request. The request holds a reference to it.
    piece: Option<BufId>,
    /// For a trim or write-zeroes request in pieces: the bytes that remain after the piece that the core is working on.
    rest: u64,
    /// When the request was first passed to the core.
    began: Nanos,
}

struct Connection {
    key: ClientKey,
    socket: Socket,
    /// The way from a ublk queue, and the number of answers to that queue that still count as `unanswered`.
    lane: Option<Rc<Lane>>,
    lane_answers: u32,
    protocol: Box<dyn ClientProtocol>,
    session: Option<ClientSession>,
    name: String,
    /// The client's name, if the client may only read ([`NegotiatedClient::reader`]).
    reader: Option<String>,
    state: ConnectionState,
    requests: RisingMap<Cookie, ActiveRequest>,
    /// The protocol has confirmed that the client may change the volume.
    may_change: bool,
    /// The account to which this connection's client bytes are charged.
    account: Account,
    /// The number of requests that have been parsed, and whose reply has not been sent completely.
    unanswered: u32,
    next_cookie: u64,
    /// When the reactor stopped reading this connection.
    unread_since: Option<Nanos>,
    /// The start of the current stall: since then the client has left a request partly sent or replies unread, and has
    /// transferred less than [`STALL_LEN`].
    owes_since: Option<Nanos>,
    /// Bytes transferred in either direction since `owes_since`.
    moved: usize,
    /// When the client last sent something, or read a reply.
    active_at: Nanos,
    /// Called when the connection ends.
    guard: ClientGuard,
}

/// The result of parsing a connection's received bytes.
#[derive(Debug)]
pub(super) enum Parsed {
    /// A request for the core.
    Request(ClientRequest),
    /// The connection is to be closed, for this reason.
    Close(CloseReason, String),
}

/// All client connections of one volume.
pub(super) struct Clients {
    geometry: Geometry,
    unread_max: Duration,
    idle_max: Option<Duration>,
    /// When to check next for idle connections, if `idle_max` is set.
    idle_check: Nanos,
    /// The number of connections with unanswered requests.
    busy: usize,
    connections: SmallMap<ConnId, Connection>,
    next_conn: u64,
    sessions: ClientSessions,
    /// Connections that wait for client bytes, in the order in which they began to wait.
    waiting: VecDeque<ConnId>,
    /// Connections with replies to send, each listed once. A listed connection may have been closed since.
    to_flush: Vec<ConnId>,
    /// Scratch space for encoding the reply to a block status request.
    status: Vec<u8>,
    meters: Arc<Meters>,
    queues: Rc<RefCell<Queues>>,
}

impl Clients {
    /// Creates an empty set of connections. `unread_max` limits how long the reactor may leave a connection unread, and
    /// `idle_max` how long a client may send no request.
    pub(super) fn new(
        geometry: Geometry,
        unread_max: Duration,
        idle_max: Option<Duration>,
        meters: Arc<Meters>,
        queues: Rc<RefCell<Queues>>,
    ) -> Self {
        Self {
            geometry,
            unread_max,
            idle_max,
            idle_check: Nanos(0),
            busy: 0,
            connections: SmallMap::default(),
            next_conn: 1,
            sessions: ClientSessions::default(),
            waiting: VecDeque::new(),
            to_flush: Vec::new(),
            status: Vec::new(),
            queues,
            meters,
        }
    }

    /// Raises the limit for request offsets after the data object has been extended. The volume's committed size, and
    /// the size that each client negotiated, are checked elsewhere.
    pub(super) fn grow(&mut self, geometry: Geometry) {
        self.geometry = geometry;
    }

    /// Connections whose client has shut down. This polls the sockets directly, because the ring's completions for them
    /// may not have been reaped yet [R24].
    pub(super) fn gone(&self) -> Vec<ConnId> {
        if mutated(Mutation::R24) {
            return Vec::new();
        }
        let watched = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
        let mut fds: Vec<_> =
            self.connections.values().map(|c| PollFd::new(&**c.socket.fd(), PollFlags::RDHUP)).collect();
        let now = rustix::time::Timespec { tv_sec: 0, tv_nsec: 0 };
        if let Err(error) = rustix::event::poll(&mut fds, Some(&now)) {
            tracing::warn!(%error, "poll of client connections failed");
            return Vec::new();
        }
        let states = self.connections.keys().zip(&fds);
        states.filter(|(_, fd)| fd.revents().intersects(watched)).map(|(id, _)| *id).collect()
    }

    /// The connections that a new connection of `session` replaces: the session's connections of earlier generations,
    /// and connections of another session from the same host that the reactor has not read for `unread_max`, as after a
    /// forced unmap and a new map [R24]. `None` if the client has already replaced the new connection too.
    pub(super) fn replaced_by(
        &mut self,
        session: ClientSession,
        name: &str,
        now: Nanos,
    ) -> Option<Vec<ConnId>> {
        if mutated(Mutation::R24) {
            return Some(Vec::new());
        }
        let stale = |c: &Connection| {
            let unread = c.unread_since.is_some_and(|since| since.after(self.unread_max) <= now);
            unread && host_of(&c.name) == host_of(name)
        };
        let given_up = |c: &Connection| match c.session {
            Some(s) if s.id == session.id => s.generation < session.generation,
            Some(_) => stale(c),
            None => false,
        };
        let given_up = self.select(given_up);
        self.sessions.join(session).then_some(given_up)
    }

    /// Takes over a negotiated connection. Closes it and returns `None` if the volume already has [`CONNECTIONS_MAX`].
    pub(super) fn add(&mut self, io: &mut Io, client: NegotiatedClient) -> Option<ConnId> {
        let NegotiatedClient { key, socket, mut protocol, session, name, reader, guard, .. } = client;
        if self.connections.len() >= CONNECTIONS_MAX {
            // Debug level only: the protocol logs this with a rate limit, as it does all client misbehaviour.
            tracing::debug!(client = name, max = CONNECTIONS_MAX, "too many client connections: refused");
            protocol.closed(CloseReason::Full);
            return None;
        }
        let conn = ConnId(self.next_conn);
        self.next_conn += 1;
        let socket = Socket::new(io, socket);
        io.watch_shutdown(socket.fd(), RingToken::ClientGone(conn));
        let connection = Connection {
            key,
            socket,
            protocol,
            session,
            name,
            reader,
            guard,
            state: ConnectionState::Header,
            requests: RisingMap::new(),
            may_change: false,
            lane: None,
            lane_answers: 0,
            account: io.buffers.open_account(),
            unanswered: 0,
            next_cookie: 1,
            unread_since: None,
            owes_since: None,
            moved: 0,
            active_at: Nanos(0),
        };
        self.connections.insert(conn, connection);
        Some(conn)
    }

    /// Lets a connection that waits for a pending write permission ask its protocol again.
    pub(super) fn resume(&mut self, conn: ConnId) {
        if let Some(Connection { state: ConnectionState::Asking { asked, .. }, .. }) =
            self.connections.get_mut(&conn)
        {
            *asked = false;
        }
    }

    /// The open connections.
    pub(super) fn all(&self) -> Vec<ConnId> {
        self.connections.keys().copied().collect()
    }

    /// Closes a connection, and drops its unread requests and unsent replies. False if it is not open.
    pub(super) fn close(&mut self, io: &mut Io, conn: ConnId, end: CloseReason, reason: &str) -> bool {
        let Some(mut connection) = self.connections.remove(&conn) else { return false };
        // After an orderly shutdown `getpeername` still works. It fails if the connection broke.
        let broke =
            end == CloseReason::Client && rustix::net::getpeername(&**connection.socket.fd()).is_err();
        let end = if broke { CloseReason::Lost } else { end };
        tracing::debug!(client = connection.name, reason, "client connection closed");
        connection.protocol.closed(end);
        let buffers = &mut *io.buffers;
        if let ConnectionState::Payload { buf, .. } = connection.state {
            buffers.release(buf);
        }
        for request in connection.requests.values() {
            match request.piece {
                // The core may still be writing this buffer, so its bytes count until it is released.
                Some(piece) => {
                    buffers.charge(piece, connection.account, request.reserved);
                    buffers.release(piece);
                }
                None => buffers.unreserve(connection.account, request.reserved),
            }
        }
        connection.socket.close(buffers);
        buffers.close_account(connection.account);
        self.busy -= usize::from(connection.unanswered > 0);
        self.waiting.retain(|id| *id != conn);
        (connection.guard)(end);
        true
    }

    /// Handles a completed receive. `brought` is the buffer, the kernel's result, and whether the socket holds more
    /// data. The caller then calls [`Self::next`].
    ///
    /// # Errors
    /// The reason for which the connection is to be closed.
    pub(super) fn received(
        &mut self,
        io: &mut Io,
        conn: ConnId,
        brought: (BufId, i32, bool),
    ) -> Result<(), Broken> {
        let Some(connection) = self.connections.get_mut(&conn) else { return Ok(()) };
        let received = connection.socket.received(&mut io.buffers, brought, "the client closed it")?;
        connection.moved += received.len;
        if let ConnectionState::Payload { got, .. } = &mut connection.state
            && received.direct
        {
            *got += received.len;
        }
        Ok(())
    }

    /// Parses the bytes received so far. `None` if more bytes are needed or the connection must wait.
    pub(super) fn next(&mut self, io: &mut Io, conn: ConnId) -> Option<Parsed> {
        loop {
            let connection = self.connections.get_mut(&conn)?;
            connection.active_at = io.now;
            match connection.state {
                ConnectionState::Header => {
                    if !connection.has_room(self.busy) {
                        return None;
                    }
                    match connection.parse(io)? {
                        ClientFrame::Violation(text) => {
                            return Some(Parsed::Close(CloseReason::Violation, text));
                        }
                        ClientFrame::Disconnect => connection.state = ConnectionState::Finishing,
                        ClientFrame::Request(request) => {
                            self.busy += usize::from(connection.unanswered == 0);
                            connection.unanswered += 1;
                            if request.op == FrontOp::Cache {
                                self.take_offer(io, conn);
                            }
                            if let Some(next) = self.begin(conn, request) {
                                return Some(next);
                            }
                        }
                    }
                }
                ConnectionState::Asking { asked: true, .. } => return None,
                ConnectionState::Asking { request, .. } => match connection.protocol.may_change() {
                    Permission::Pending => {
                        connection.state = ConnectionState::Asking { request, asked: true }
                    }
                    Permission::Denied => {
                        connection.refuse(FrontRequest { error: Some(ClientError::Denied), ..request });
                    }
                    Permission::Given => {
                        connection.may_change = true;
                        connection.state = ConnectionState::Header;
                        if let Some(next) = self.begin(conn, request) {
                            return Some(next);
                        }
                    }
                },
                ConnectionState::Waiting(request) => {
                    if !self.admit(io, conn, request) {
                        return None;
                    }
                    // If the next request has to wait too, its waiting time starts from zero.
                    let connection = self.connections.get_mut(&conn)?;
                    connection.unread_since = None;
                    match request.op {
                        FrontOp::Read => return self.start(conn, request, ClientOp::Read),
                        FrontOp::BlockStatus => {
                            let max = if request.one { 1 } else { EXTENTS_MAX };
                            return self.start(conn, request, ClientOp::Extents { max });
                        }
                        FrontOp::WriteZeroes => return self.start_fill(io, conn, request),
                        _ => {}
                    }
                }
                ConnectionState::Payload { request, .. } => {
                    return self.go_on_with_payload(io, conn, request);
                }
                ConnectionState::Draining { request, left } => {
                    let now =
                        connection.socket.staging.len().min(usize::try_from(left).unwrap_or(usize::MAX));
                    connection.socket.staging.consume(now);
                    let left = left - now as u64;
                    connection.state = ConnectionState::Draining { request, left };
                    if left > 0 {
                        return None;
                    }
                    connection.state = ConnectionState::Header;
                    let error = request.error.unwrap_or(ClientError::Invalid);
                    connection.answer(request, ClientReply::Error(error));
                    connection.list(conn, &mut self.to_flush);
                }
                ConnectionState::Finishing => {
                    let done = connection.unanswered == 0 && connection.socket.outgoing.is_idle();
                    return done
                        .then(|| Parsed::Close(CloseReason::Client, "the client disconnected".into()));
                }
            }
        }
    }

    /// Validates a new request and sets the connection's next state. Returns the request if it can go to the core at
    /// once, that is, a permitted trim or hole punch, or a flush.
    fn begin(&mut self, conn: ConnId, request: FrontRequest) -> Option<Parsed> {
        let range = ByteRange { offset: request.offset, len: request.len };
        let valid = match request.op {
            FrontOp::Flush => true,
            // An empty request is valid at any offset.
            _ if request.len == 0 => true,
            _ => {
                self.geometry.contains(range) && !(request.op.carries_data() && request.len > CLIENT_LEN_MAX)
            }
        };
        let connection = self.connections.get_mut(&conn)?;
        if request.error.is_some() || !valid {
            connection.refuse(request);
            return None;
        }
        if request.op.changes() && !connection.may_change {
            connection.state = ConnectionState::Asking { request, asked: false };
            return None;
        }
        match request.op {
            FrontOp::Flush => {
                let flush = FrontRequest { offset: 0, len: 0, ..request };
                Some(connection.hand_over(conn, flush, ClientOp::Flush, 0, 0))
            }
            FrontOp::Trim | FrontOp::WriteZeroes if request.len > 0 && !request.fills() => {
                let rest = range.len.saturating_sub(ZERO_PIECE_LEN);
                Some(connection.hand_over(conn, request, ClientOp::Zero, 0, rest))
            }
            FrontOp::Read | FrontOp::Write | FrontOp::BlockStatus | FrontOp::WriteZeroes
                if request.len > 0 =>
            {
                connection.state = ConnectionState::Waiting(request);
                None
            }
            // If the protocol lets an empty block status request pass, the request is answered with an error.
            FrontOp::BlockStatus => {
                connection.answer(request, ClientReply::Error(ClientError::Invalid));
                connection.list(conn, &mut self.to_flush);
                None
            }
            FrontOp::Cache | FrontOp::Trim | FrontOp::WriteZeroes | FrontOp::Read | FrontOp::Write => {
                connection.answer(request, ClientReply::Done);
                connection.list(conn, &mut self.to_flush);
                None
            }
        }
    }

    /// The client bytes that a request needs: for a read or write, the whole blocks that it touches. For zeroes that
    /// are written out, the blocks of the first piece suffice, because all later pieces are block-aligned.
    fn share(&self, request: FrontRequest) -> u64 {
        if request.op == FrontOp::BlockStatus {
            return STATUS_LEN_MAX;
        }
        let len = if request.fills() { request.len.min(FILL_PIECE_LEN) } else { request.len };
        let range = ByteRange { offset: request.offset, len };
        self.geometry.blocks_of(range).count * u64::from(self.geometry.block_size())
    }

    /// Reserves buffer memory for a request. Returns false, and queues the connection, if the request must wait.
    fn admit(&mut self, io: &mut Io, conn: ConnId, request: FrontRequest) -> bool {
        let len = self.share(request);
        let Some(connection) = self.connections.get(&conn) else { return false };
        let account = connection.account;
        let in_turn = self.first_in_turn(io).is_none_or(|(first, _)| first == conn);
        if fair::is_first_and_small(io.buffers.held(account), len) {
            io.buffers.reserve_beyond(account, len);
        } else if !in_turn
            || !Shares::of(self, io).allow(connection, len)
            || !io.buffers.reserve(account, len)
        {
            if !self.waiting.contains(&conn) {
                self.waiting.push_back(conn);
            }
            return false;
        }
        self.waiting.retain(|id| *id != conn);
        if request.op == FrontOp::Write {
            let buf = io.buffers.alloc(usize::try_from(len).expect("a write fits one payload"));
            io.buffers.charge(buf, account, len);
            let connection = self.connections.get_mut(&conn).expect("admitted while it is open");
            connection
                .socket
                .staging
                .expect_body(usize::try_from(request.len).expect("a write fits one payload"));
            connection.state = ConnectionState::Payload { request, buf, got: 0 };
        }
        true
    }

    fn start(&mut self, conn: ConnId, request: FrontRequest, op: ClientOp) -> Option<Parsed> {
        let reserved = self.share(request);
        let connection = self.connections.get_mut(&conn)?;
        connection.state = ConnectionState::Header;
        Some(connection.hand_over(conn, request, op, reserved, 0))
    }

    /// Starts a write-zeroes request whose space must be allocated (`no_hole`).
    fn start_fill(&mut self, io: &mut Io, conn: ConnId, request: FrontRequest) -> Option<Parsed> {
        let reserved = self.share(request);
        let block = u64::from(self.geometry.block_size());
        // The first piece ends at a block boundary, unless it is the only piece.
        let first = request.len.min(FILL_PIECE_LEN - request.offset % block);
        let piece = ByteRange { offset: request.offset, len: first };
        let op = ClientOp::Write(zero_payload(io, self.geometry, piece));
        let connection = self.connections.get_mut(&conn)?;
        connection.state = ConnectionState::Header;
        Some(connection.hand_over(conn, request, op, reserved, request.len - first))
    }

    fn go_on_with_payload(&mut self, io: &mut Io, conn: ConnId, request: FrontRequest) -> Option<Parsed> {
        let block = u64::from(self.geometry.block_size());
        let skip = usize::try_from(request.offset % block).expect("less than a block");
        let connection = self.connections.get_mut(&conn)?;
        let ConnectionState::Payload { buf, got, .. } = connection.state else { return None };
        let len = usize::try_from(request.len).expect("a write fits one payload");
        if let Some(lane) = connection.lane() {
            let to = &mut io.buffers.bytes_mut(buf)[skip..][..len];
            if lane.with(|tags| tags.copy_out(request.handle, to)) != Some(true) {
                return Some(Parsed::Close(CloseReason::Lost, "its ublk queue has gone".into()));
            }
        } else {
            let got = got + connection.socket.staging.move_to(&mut io.buffers, len - got, buf, skip + got);
            if got < len {
                connection.state = ConnectionState::Payload { request, buf, got };
                return None;
            }
        }
        connection.state = ConnectionState::Header;
        let payload = io.buffers.payload(buf);
        Some(connection.hand_over(conn, request, ClientOp::Write(payload), 0, 0))
    }

    /// Queues the reply to a request that the core has completed. If the request is a trim or write-zeroes with pieces
    /// left, returns the next piece for the core instead.
    pub(super) fn reply(
        &mut self,
        io: &mut Io,
        conn: ConnId,
        cookie: Cookie,
        result: Result<ReplyData, ClientError>,
    ) -> Option<ClientRequest> {
        let connection = self.connections.get_mut(&conn)?;
        let Some(request) = connection.requests.get_mut(&cookie) else {
            panic!("the core answers a request twice or one that it never had: {conn:?} {cookie:?}");
        };
        if let Some(piece) = request.piece.take() {
            io.buffers.release(piece);
        }
        if request.rest > 0 && result.is_ok() {
            let fills = request.front.fills();
            let done = request.front.len - request.rest;
            let len = request.rest.min(if fills { FILL_PIECE_LEN } else { ZERO_PIECE_LEN });
            request.rest -= len;
            let offset = request.front.offset + done;
            let fua = request.front.fua;
            let op = if fills {
                let payload = zero_payload(io, self.geometry, ByteRange { offset, len });
                request.piece = Some(payload.buf);
                ClientOp::Write(payload)
            } else {
                ClientOp::Zero
            };
            return Some(ClientRequest { conn, cookie, op, offset, len, fua });
        }
        let request = connection.requests.remove(&cookie).expect("was found just above");
        let front = request.front;
        let reserved = request.reserved;
        self.meters.answered(&front, io.now.since(request.began), result.is_ok());
        match result {
            Ok(ReplyData::Read { buf, skip, len, zero }) => {
                assert_eq!((front.op, u64::from(len)), (FrontOp::Read, front.len), "read data as asked for");
                if connection
                    .answer_lane(&front, Some(&io.buffers.bytes(buf)[skip as usize..][..len as usize]))
                {
                    io.buffers.unreserve(connection.account, reserved);
                } else if zero && connection.protocol.can_say_zeroes() {
                    io.buffers.unreserve(connection.account, reserved);
                    connection.answer(front, ClientReply::Zeroes);
                } else {
                    io.buffers.charge(buf, connection.account, reserved);
                    connection.answer(front, ClientReply::Data);
                    connection.socket.outgoing.push_buffer(&mut io.buffers, buf, skip as usize, len as usize);
                }
            }
            Ok(ReplyData::Extents(extents)) => {
                assert_eq!(front.op, FrontOp::BlockStatus, "extents for a request that asked for them");
                connection.answer_extents(io, &mut self.status, front, reserved, &extents);
            }
            Ok(ReplyData::None) => {
                assert!(!front.op.wants_data(), "{:?} is answered with data", front.op);
                io.buffers.unreserve(connection.account, reserved);
                connection.answer(front, ClientReply::Done);
            }
            Err(error) => {
                io.buffers.unreserve(connection.account, reserved);
                connection.answer(front, ClientReply::Error(error));
            }
        }
        connection.list(conn, &mut self.to_flush);
        None
    }

    /// Handles a completed send, and sends the rest of its message, if any.
    ///
    /// # Errors
    /// The reason for which the connection is to be closed.
    pub(super) fn sent(
        &mut self,
        io: &mut Io,
        conn: ConnId,
        mut message: Box<OutgoingMessage>,
        result: i32,
    ) -> Result<(), ConnectionError> {
        let Some(connection) = self.connections.get_mut(&conn) else {
            message.abandon(&mut io.buffers);
            return Ok(());
        };
        let sent = connection.socket.sent(io, message, result, RingToken::ClientSend(conn))?;
        connection.moved += sent.len;
        connection.unanswered -= sent.answers;
        self.busy -= usize::from(sent.answers > 0 && connection.unanswered == 0);
        if sent.whole {
            connection.list(conn, &mut self.to_flush);
        }
        Ok(())
    }

    /// Submits the queued replies. Returns the number of quiet sends, whose completion need not wake the event loop:
    /// they are small enough to complete at once, and their connection already has a receive in flight.
    pub(super) fn flush(&mut self, io: &mut Io) -> usize {
        let mut quiet = 0;
        for conn in self.to_flush.drain(..) {
            let Some(connection) = self.connections.get_mut(&conn) else { continue };
            if connection.lane_answers > 0 {
                connection.unanswered -= std::mem::take(&mut connection.lane_answers);
                self.busy -= usize::from(connection.unanswered == 0);
            }
            if let Some(at_once) = connection.socket.send(io, RingToken::ClientSend(conn)) {
                // This send may never complete, so start the stall timer now.
                connection.note_debt(io.now);
                quiet += usize::from(connection.socket.is_receiving() && at_once);
            }
        }
        quiet
    }

    /// Starts a receive if the connection should be read and has none in flight. If the connection should not be read,
    /// records when reading stopped.
    pub(super) fn arm(&mut self, io: &mut Io, conn: ConnId) {
        let block = self.geometry.block_size() as usize;
        let shared = self.connections.len() > WHOLE_STAGING_MAX;
        let staged_max = if shared { SHARED_LEN } else { STAGING_LEN };
        let Some(connection) = self.connections.get_mut(&conn) else { return };
        connection.note_debt(io.now);
        let direct = match connection.state {
            ConnectionState::Header if connection.has_room(self.busy) => None,
            ConnectionState::Draining { .. } => None,
            ConnectionState::Payload { request, buf, got } => {
                let left = usize::try_from(request.len).expect("a write fits one payload") - got;
                let skip = request.offset as usize % block;
                connection.socket.staging.bypass(left).then_some(Span { buf, start: skip + got, len: left })
            }
            ConnectionState::Header
            | ConnectionState::Asking { .. }
            | ConnectionState::Waiting(_)
            | ConnectionState::Finishing => {
                connection.unread_since.get_or_insert(io.now);
                return;
            }
        };
        connection.unread_since = None;
        connection.socket.receive(io, direct, staged_max, RingToken::ClientReceive(conn));
    }

    /// True if any connection waits for client bytes (memory for a request).
    pub(super) fn any_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The next connection in line for client bytes, if enough bytes for its request are free now.
    pub(super) fn first_waiting(&self, io: &Io) -> Option<ConnId> {
        let (conn, len) = self.first_in_turn(io)?;
        (len <= io.buffers.client_bytes_free()).then_some(conn)
    }

    fn select(&self, is_meant: impl Fn(&Connection) -> bool) -> Vec<ConnId> {
        self.connections.iter().filter(|(_, c)| is_meant(c)).map(|(id, _)| *id).collect()
    }

    /// True if no connection has anything left to send.
    pub(super) fn is_idle(&self) -> bool {
        self.connections.values().all(|c| c.socket.outgoing.is_idle())
    }
}

/// The address of a client without its port.
fn host_of(name: &str) -> &str {
    name.rsplit_once(':').map_or(name, |(host, _)| host)
}

/// Allocates the payload for a write of zeroes to `bytes`, extended to whole blocks. The buffer has two references: one
/// for the core, and one for the [`ActiveRequest`].
fn zero_payload(io: &mut Io, geometry: Geometry, bytes: ByteRange) -> Payload {
    let blocks = geometry.bytes_of(geometry.blocks_of(bytes)).len;
    let len = usize::try_from(blocks).expect("a piece fits one payload");
    let buf = io.buffers.alloc(len);
    io.buffers.bytes_mut(buf).fill(0);
    io.buffers.retain(buf);
    io.buffers.payload(buf)
}

impl Connection {
    /// Since when the reactor has not read the connection, for the timeout on stale requests. `None` for a connection
    /// of a client session, which needs no timeout: the reactor closes it as soon as the client's next connection
    /// arrives.
    fn stale_since(&self) -> Option<Nanos> {
        if self.session.is_none() { self.unread_since } else { None }
    }

    /// True if the window has room for a further request. The window of a ublk queue is its depth.
    fn has_room(&self, busy: usize) -> bool {
        self.unanswered < fair::window(busy) || self.lane().is_some()
    }

    /// Adds the connection to `to_flush`, unless it is already listed.
    fn list(&mut self, conn: ConnId, to_flush: &mut Vec<ConnId>) {
        if self.socket.list() {
            to_flush.push(conn);
        }
    }

    /// True if the connection may hold buffer memory that is freed only when the client sends a payload or reads.
    fn holds_up(&self) -> bool {
        matches!(self.state, ConnectionState::Payload { .. }) || !self.socket.outgoing.is_idle()
    }

    /// True if the client has sent only part of a request's header or payload.
    fn is_amid_request(&self) -> bool {
        match self.state {
            ConnectionState::Header => (1..self.protocol.header_len()).contains(&self.socket.staging.len()),
            ConnectionState::Payload { .. } | ConnectionState::Draining { .. } => true,
            ConnectionState::Asking { .. } | ConnectionState::Waiting(_) | ConnectionState::Finishing => {
                false
            }
        }
    }

    /// Updates `owes_since`: starts or clears the stall timer, or restarts it after enough progress.
    fn note_debt(&mut self, now: Nanos) {
        if !self.is_amid_request() && self.socket.outgoing.is_idle() {
            self.owes_since = None;
        } else if self.owes_since.is_none() || self.moved >= STALL_LEN {
            self.owes_since = Some(now);
            self.moved = 0;
        }
    }

    /// Discards the payload of a request, and then answers the request with its error.
    fn refuse(&mut self, request: FrontRequest) {
        self.socket.staging.expect_body(0); // a discarded payload needs no buffer
        self.state = ConnectionState::Draining { request, left: request.payload };
    }

    /// Parses one header, if all of it has arrived.
    fn parse(&mut self, io: &Io) -> Option<ClientFrame> {
        if let Some(lane) = self.lane() {
            return self.next_of(lane);
        }
        let len = self.protocol.header_len();
        assert!((1..=HEADER_LEN_MAX).contains(&len), "a client protocol announces a header of {len} bytes");
        let frame = self.protocol.parse(self.socket.staging.bytes(&io.buffers).get(..len)?);
        self.socket.staging.consume(len);
        Some(frame)
    }

    /// Records a request as in flight, and converts it into a request for the core.
    fn hand_over(
        &mut self,
        conn: ConnId,
        front: FrontRequest,
        op: ClientOp,
        reserved: u64,
        rest: u64,
    ) -> Parsed {
        let cookie = Cookie(self.next_cookie);
        self.next_cookie += 1;
        let piece = match op {
            ClientOp::Write(payload) if front.fills() => Some(payload.buf),
            _ => None,
        };
        self.requests.insert(cookie, ActiveRequest { front, reserved, piece, rest, began: self.active_at });
        let len = front.len - rest;
        Parsed::Request(ClientRequest { conn, cookie, op, offset: front.offset, len, fua: front.fua })
    }

    /// Queues a reply. For a read, queues only the reply header, and the caller appends the data.
    fn answer(&mut self, front: FrontRequest, answer: ClientReply<'_>) {
        if self.answer_lane(&front, matches!(answer, ClientReply::Done).then_some(&[])) {
            return;
        }
        let protocol = &mut self.protocol;
        self.socket.outgoing.push_head(|out| protocol.reply(&front, answer, out));
        self.socket.outgoing.count_answer();
    }

    /// Queues the reply to a block status request, in a buffer to which the reserved client bytes are charged until the
    /// reply is sent. `scratch` is empty before and after.
    fn answer_extents(
        &mut self,
        io: &mut Io,
        scratch: &mut Vec<u8>,
        front: FrontRequest,
        reserved: u64,
        extents: &[Extent],
    ) {
        self.protocol.reply(&front, ClientReply::Extents(extents), scratch);
        assert!(scratch.len() as u64 <= STATUS_LEN_MAX, "a block status of {} bytes", scratch.len());
        let buf = io.buffers.alloc(scratch.len());
        io.buffers.charge(buf, self.account, reserved);
        io.buffers.bytes_mut(buf)[..scratch.len()].copy_from_slice(scratch);
        self.socket.outgoing.push_buffer(&mut io.buffers, buf, 0, scratch.len());
        self.socket.outgoing.count_answer();
        io.buffers.release(buf);
        scratch.clear();
    }
}
