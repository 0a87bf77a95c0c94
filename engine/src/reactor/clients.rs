//! Client connections: requests in, answers out.
//!
//! A connection is read one receive at a time; headers are parsed in place, a write's payload lands at
//! its offset within whole blocks of an aligned buffer, answers gather and leave with one `sendmsg` per
//! turn. Reading stops (back-pressure, never loss) while the connection's window of requests is unanswered, or
//! the volume's bound on client bytes or the connection's share of them ([`fair`]) is reached.
//!
//! Rules kept here: a client that has shut down is gone at once, and what it sent and nobody read is
//! dropped; a connection that stays unread too long is closed [R24]; nothing of a closed connection is
//! delivered afterwards [R23]; a client that takes no answers, or does not send the payload that it
//! announced, keeps its share of the client bytes only as long as nobody else waits for them, and its connection
//! for [`OWED_LIMITS`] unread times.
//!
//! Never does: deciding when or whether a request is answered (the core's), or speaking a protocol (a
//! [`ClientProtocol`]'s).

mod sharing;
mod timing;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};

use crate::mutation::{Mutation, mutated};
use crate::replica::{ClientError, ClientOp, ClientRequest, ConnId, Cookie, EXTENTS_MAX, ReplyData};
use crate::rising_map::RisingMap;
use crate::types::{ByteRange, Extent, Geometry, Nanos};
use crate::wire::{BufId, Payload};

use super::buffers::Account;
use super::client::{
    Answer, ClientFrame, ClientProtocol, ClientSession, End, FrontOp, FrontRequest, Permission,
};
use super::fair;
use super::handle::{ClientGuard, ClientKey, NewClient};
use super::outgoing::Message;
use super::ring::{Io, Span, Token};
use super::sessions::ClientSessions;
use super::socket::{Broken, Socket};
use super::staging::{SHARED_LEN, STAGING_LEN};
use sharing::Shares;

/// Most client connections of one volume; further ones are closed at once.
pub(super) const CONNECTIONS_MAX: usize = 1024;
/// Longest read or write in bytes.
pub(super) const CLIENT_LEN_MAX: u64 = 32 << 20;
/// A longer trim or write-zeroes is given to the core in pieces of this many bytes, one after the other.
const ZERO_PIECE_LEN: u64 = 32 << 20;
/// Zeroes that are to take their space are written in pieces of this many bytes, one after the other.
const FILL_PIECE_LEN: u64 = 1 << 20;
/// Longest answer to a request for the block status, in bytes: [`EXTENTS_MAX`] extents in two contexts, 16 bytes
/// each, and what goes before them.
const STATUS_LEN_MAX: u64 = 12 << 10;
/// A client that moves fewer bytes than this within a quarter of the longest unread time, while it owes a
/// payload or answers wait for it, counts as stalled.
const STALL_LEN: usize = 64 << 10;
/// One that does so for this many times the longest unread time is closed, whether anybody waits or not, and so is
/// one that does not send the rest of a header.
const OWED_LIMITS: u32 = 3;
/// While a volume has more connections than this, each uses [`SHARED_LEN`] of its staging buffer only.
const WHOLE_STAGING_MAX: usize = 16;
/// Longest header of a client protocol.
const HEADER_LEN_MAX: usize = 4096;

const _: () = assert!(HEADER_LEN_MAX * 2 <= SHARED_LEN && SHARED_LEN <= STAGING_LEN);
const _: () = assert!(EXTENTS_MAX as u64 * 2 * 16 + 1024 <= STATUS_LEN_MAX);

/// What a connection is in the middle of.
enum State {
    /// The next header.
    Header,
    /// A request that changes the volume, of a client of which it is not known whether it may. `asked`: the answer is
    /// to come, and is heard in its turn among what else is ordered.
    Asking { request: FrontRequest, asked: bool },
    /// A request whose answer or payload waits for its share of the client bytes.
    Waiting(FrontRequest),
    /// The payload of a write: `got` bytes of it are in `buf`.
    Payload { request: FrontRequest, buf: BufId, got: usize },
    /// The payload of a request that is refused: `left` bytes are still to be thrown away.
    Draining { request: FrontRequest, left: u64 },
    /// The client said that it sends nothing more.
    Finishing,
}

/// A request that the core has (or had a piece of).
struct Request {
    front: FrontRequest,
    /// Client bytes reserved for its answer, or for its pieces one after the other, which no buffer carries.
    reserved: u64,
    /// The zeroes that are written for it at the moment, which it holds, too.
    piece: Option<BufId>,
    /// Of a long zero request: bytes after the piece that the core has.
    rest: u64,
    /// When the core got it.
    began: Option<Nanos>,
}

struct Connection {
    key: ClientKey,
    socket: Socket,
    protocol: Box<dyn ClientProtocol>,
    session: Option<ClientSession>,
    name: String,
    /// As [`NewClient::reader`].
    reader: Option<String>,
    state: State,
    requests: RisingMap<Cookie, Request>,
    /// Its client may change the volume, as far as was asked.
    may_change: bool,
    /// Whose client bytes are its own.
    account: Account,
    /// Requests read whose answer is not yet sent whole.
    unanswered: u32,
    next_cookie: u64,
    /// Since when it is not read.
    unread_since: Option<Nanos>,
    /// Since when the client owes the rest of a request or does not take its answers, and has moved less than
    /// [`STALL_LEN`].
    owes_since: Option<Nanos>,
    /// Bytes moved in either direction since then.
    moved: usize,
    /// When it last sent something, or took an answer.
    active_at: Nanos,
    /// Hears of its end.
    guard: ClientGuard,
}

/// What a connection comes up with.
#[derive(Debug)]
pub(super) enum Next {
    /// A request for the core.
    Request(ClientRequest),
    /// The connection is to be closed, for this reason.
    Close(End, String),
}

/// All client connections of one volume.
pub(super) struct Clients {
    geometry: Geometry,
    unread_max: Duration,
    idle_max: Option<Duration>,
    /// When idle connections are looked for next, if they are.
    idle_check: Nanos,
    /// Connections with requests that are not answered.
    busy: usize,
    connections: BTreeMap<ConnId, Connection>,
    next_conn: u64,
    sessions: ClientSessions,
    /// Connections that wait for client bytes, in the order in which they began to.
    waiting: VecDeque<ConnId>,
    /// Connections with something to send, each once; some may be closed by now.
    to_flush: Vec<ConnId>,
    /// The answer to a request for the block status, while it is made.
    status: Vec<u8>,
}

impl Clients {
    /// None yet. `unread_max`: how long a connection may stay unread; `idle_max`: how long it may ask nothing.
    pub(super) fn new(geometry: Geometry, unread_max: Duration, idle_max: Option<Duration>) -> Self {
        Self {
            geometry,
            unread_max,
            idle_max,
            idle_check: Nanos(0),
            busy: 0,
            connections: BTreeMap::new(),
            next_conn: 1,
            sessions: ClientSessions::default(),
            waiting: VecDeque::new(),
            to_flush: Vec::new(),
            status: Vec::new(),
        }
    }

    /// There is room for a larger volume. What it has, and what each client was told, is judged elsewhere.
    pub(super) fn grow(&mut self, geometry: Geometry) {
        self.geometry = geometry;
    }

    /// Connections whose client has shut down, by a look at the sockets themselves: what the ring will
    /// report of them may not have been reaped yet [R24].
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

    /// The connections that a client gave up when it opened one of this session: those of earlier generations, and
    /// those of another session from the same host that have been unread for long, as it was unmapped by force and
    /// mapped again [R24]. `None` if the client has given up that one itself by now.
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

    /// Takes over a negotiated connection. `None` if there are too many.
    pub(super) fn add(&mut self, io: &mut Io, client: NewClient) -> Option<ConnId> {
        let NewClient { key, socket, mut protocol, session, name, reader, guard } = client;
        if self.connections.len() >= CONNECTIONS_MAX {
            // The protocol tells of it, as of all that clients do wrong: not as often as they do it.
            tracing::debug!(client = name, max = CONNECTIONS_MAX, "too many client connections: refused");
            protocol.closed(End::Full);
            return None;
        }
        let conn = ConnId(self.next_conn);
        self.next_conn += 1;
        let socket = Socket::new(io, socket);
        io.watch_shutdown(socket.fd(), Token::ClientGone(conn));
        let connection = Connection {
            key,
            socket,
            protocol,
            session,
            name,
            reader,
            guard,
            state: State::Header,
            requests: RisingMap::new(),
            may_change: false,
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

    /// The open ones of these connections.
    pub(super) fn named(&self, keys: &[ClientKey]) -> Vec<ConnId> {
        self.connections.iter().filter(|(_, c)| keys.contains(&c.key)).map(|(id, _)| *id).collect()
    }

    /// There is an answer to whether the client of this connection may change the volume.
    pub(super) fn resume(&mut self, conn: ConnId) {
        if let Some(Connection { state: State::Asking { asked, .. }, .. }) = self.connections.get_mut(&conn) {
            *asked = false;
        }
    }

    /// The open connections.
    pub(super) fn all(&self) -> Vec<ConnId> {
        self.connections.keys().copied().collect()
    }

    /// Closes a connection: what it sent is dropped, what it would be sent too. False if it is not open.
    pub(super) fn close(&mut self, io: &mut Io, conn: ConnId, end: End, reason: &str) -> bool {
        let Some(mut connection) = self.connections.remove(&conn) else { return false };
        // One that was shut down in order still says whom it led to.
        let broke = end == End::Client && rustix::net::getpeername(&**connection.socket.fd()).is_err();
        let end = if broke { End::Lost } else { end };
        tracing::debug!(client = connection.name, reason, "client connection closed");
        connection.protocol.closed(end);
        let buffers = &mut *io.buffers;
        if let State::Payload { buf, .. } = connection.state {
            buffers.release(buf);
        }
        for request in connection.requests.values() {
            match request.piece {
                // The core may still write it: its bytes count until it is given back.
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

    /// Takes what a receive brought: its buffer, its result, and whether there is more. The caller then asks
    /// [`Self::next`].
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
        if let State::Payload { got, .. } = &mut connection.state
            && received.direct
        {
            *got += received.len;
        }
        Ok(())
    }

    /// What the bytes received so far come to; `None` if more is needed or it must wait.
    pub(super) fn next(&mut self, io: &mut Io, conn: ConnId) -> Option<Next> {
        loop {
            let connection = self.connections.get_mut(&conn)?;
            match connection.state {
                State::Header => {
                    if connection.unanswered >= fair::window(self.busy) {
                        return None;
                    }
                    match connection.parse(io)? {
                        ClientFrame::Violation(text) => {
                            return Some(Next::Close(End::Violation, text));
                        }
                        ClientFrame::Disconnect => connection.state = State::Finishing,
                        ClientFrame::Request(request) => {
                            self.busy += usize::from(connection.unanswered == 0);
                            connection.unanswered += 1;
                            if let Some(next) = self.begin(conn, request) {
                                return Some(next);
                            }
                        }
                    }
                }
                State::Asking { asked: true, .. } => return None,
                State::Asking { request, .. } => match connection.protocol.may_change() {
                    Permission::Pending => connection.state = State::Asking { request, asked: true },
                    Permission::Denied => {
                        connection.refuse(FrontRequest { error: Some(ClientError::Denied), ..request });
                    }
                    Permission::Given => {
                        connection.may_change = true;
                        connection.state = State::Header;
                        if let Some(next) = self.begin(conn, request) {
                            return Some(next);
                        }
                    }
                },
                State::Waiting(request) => {
                    if !self.admit(io, conn, request) {
                        return None;
                    }
                    // What comes next waits for itself.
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
                State::Payload { request, .. } => return self.go_on_with_payload(io, conn, request),
                State::Draining { request, left } => {
                    let now =
                        connection.socket.staging.len().min(usize::try_from(left).unwrap_or(usize::MAX));
                    connection.socket.staging.consume(now);
                    let left = left - now as u64;
                    connection.state = State::Draining { request, left };
                    if left > 0 {
                        return None;
                    }
                    connection.state = State::Header;
                    let error = request.error.unwrap_or(ClientError::Invalid);
                    connection.answer(request, Answer::Error(error));
                    connection.list(conn, &mut self.to_flush);
                }
                State::Finishing => {
                    let done = connection.unanswered == 0 && connection.socket.outgoing.is_idle();
                    return done.then(|| Next::Close(End::Client, "the client disconnected".into()));
                }
            }
        }
    }

    /// Judges a fresh request and sets what comes next; a request without payload or reservation is
    /// returned at once.
    fn begin(&mut self, conn: ConnId, request: FrontRequest) -> Option<Next> {
        let range = ByteRange { offset: request.offset, len: request.len };
        let carries_data = matches!(request.op, FrontOp::Read | FrontOp::Write);
        let valid = match request.op {
            FrontOp::Flush => true,
            // Nothing to do is done at once, wherever it is.
            _ if request.len == 0 => true,
            _ => self.geometry.contains(range) && !(carries_data && request.len > CLIENT_LEN_MAX),
        };
        let connection = self.connections.get_mut(&conn)?;
        if request.error.is_some() || !valid {
            connection.refuse(request);
            return None;
        }
        if request.op.changes() && !connection.may_change {
            connection.state = State::Asking { request, asked: false };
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
                connection.state = State::Waiting(request);
                None
            }
            // A protocol that lets a request for the status of nothing pass gets an answer, if no good one.
            FrontOp::BlockStatus => {
                connection.answer(request, Answer::Error(ClientError::Invalid));
                connection.list(conn, &mut self.to_flush);
                None
            }
            FrontOp::Cache | FrontOp::Trim | FrontOp::WriteZeroes | FrontOp::Read | FrontOp::Write => {
                connection.answer(request, Answer::Done);
                connection.list(conn, &mut self.to_flush);
                None
            }
        }
    }

    /// The share of the client bytes that a request needs: for a read or write the whole blocks that it touches,
    /// for zeroes to be written those of the first piece, after which all others begin at whole blocks.
    fn share(&self, request: FrontRequest) -> u64 {
        if request.op == FrontOp::BlockStatus {
            return STATUS_LEN_MAX;
        }
        let len = if request.fills() { request.len.min(FILL_PIECE_LEN) } else { request.len };
        let range = ByteRange { offset: request.offset, len };
        self.geometry.blocks_of(range).count * u64::from(self.geometry.block_size())
    }

    /// Reserves the client bytes of a request, in turn. False: wait.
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
            connection.state = State::Payload { request, buf, got: 0 };
        }
        true
    }

    fn start(&mut self, conn: ConnId, request: FrontRequest, op: ClientOp) -> Option<Next> {
        let reserved = self.share(request);
        let connection = self.connections.get_mut(&conn)?;
        connection.state = State::Header;
        Some(connection.hand_over(conn, request, op, reserved, 0))
    }

    /// Begins to write zeroes that are to take their space.
    fn start_fill(&mut self, io: &mut Io, conn: ConnId, request: FrontRequest) -> Option<Next> {
        let reserved = self.share(request);
        let block = u64::from(self.geometry.block_size());
        // The first piece ends with a block, unless it is the only one.
        let first = request.len.min(FILL_PIECE_LEN - request.offset % block);
        let piece = ByteRange { offset: request.offset, len: first };
        let op = ClientOp::Write(zero_payload(io, self.geometry, piece));
        let connection = self.connections.get_mut(&conn)?;
        connection.state = State::Header;
        Some(connection.hand_over(conn, request, op, reserved, request.len - first))
    }

    fn go_on_with_payload(&mut self, io: &mut Io, conn: ConnId, request: FrontRequest) -> Option<Next> {
        let block = u64::from(self.geometry.block_size());
        let skip = usize::try_from(request.offset % block).expect("less than a block");
        let connection = self.connections.get_mut(&conn)?;
        let State::Payload { buf, ref mut got, .. } = connection.state else { return None };
        let len = usize::try_from(request.len).expect("a write fits one payload");
        *got += connection.socket.staging.move_to(&mut io.buffers, len - *got, buf, skip + *got);
        if *got < len {
            return None;
        }
        connection.state = State::Header;
        let aligned = skip == 0 && request.len.is_multiple_of(block);
        let content = io.buffers.bytes(buf);
        let payload = Payload {
            buf,
            len: u32::try_from(content.len()).expect("a write fits one payload"),
            crc: if aligned { crc32fast::hash(content) } else { 0 },
        };
        Some(connection.hand_over(conn, request, ClientOp::Write(payload), 0, 0))
    }

    /// Answers a request that the core is done with. For a long zero request, returns the next piece.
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
            let (offset, fua) = (request.front.offset + done, request.front.fua);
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
        let (front, reserved) = (request.front, request.reserved);
        match result {
            Ok(ReplyData::Read { buf, skip, len, zero }) => {
                assert_eq!((front.op, u64::from(len)), (FrontOp::Read, front.len), "read data as asked for");
                if zero && connection.protocol.can_say_zeroes() {
                    io.buffers.unreserve(connection.account, reserved);
                    connection.answer(front, Answer::Zeroes);
                } else {
                    io.buffers.charge(buf, connection.account, reserved);
                    connection.answer(front, Answer::Data);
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
                connection.answer(front, Answer::Done);
            }
            Err(error) => {
                io.buffers.unreserve(connection.account, reserved);
                connection.answer(front, Answer::Error(error));
            }
        }
        connection.list(conn, &mut self.to_flush);
        None
    }

    /// Takes back what a send left of its message.
    ///
    /// # Errors
    /// The reason for which the connection is to be closed.
    pub(super) fn sent(
        &mut self,
        io: &mut Io,
        conn: ConnId,
        mut message: Box<Message>,
        result: i32,
    ) -> Result<(), String> {
        let Some(connection) = self.connections.get_mut(&conn) else {
            message.abandon(&mut io.buffers);
            return Ok(());
        };
        let sent = connection.socket.sent(io, message, result, Token::ClientSend(conn))?;
        connection.moved += sent.len;
        connection.unanswered -= sent.answers;
        self.busy -= usize::from(sent.answers > 0 && connection.unanswered == 0);
        if sent.whole {
            connection.list(conn, &mut self.to_flush);
        }
        Ok(())
    }

    /// Hands the gathered answers to the kernel. Returns how many completions will come of that at once, and
    /// lead to nothing but memory given back: their connections are read.
    pub(super) fn flush(&mut self, io: &mut Io, now: Nanos) -> usize {
        let mut quiet = 0;
        for conn in self.to_flush.drain(..) {
            let Some(connection) = self.connections.get_mut(&conn) else { continue };
            if let Some(at_once) = connection.socket.send(io, Token::ClientSend(conn)) {
                // No completion may ever come of this one.
                connection.note_debt(now);
                quiet += usize::from(connection.socket.is_receiving() && at_once);
            }
        }
        quiet
    }

    /// Reads on, if the connection is to be read and is not being read; else notes since when it is not.
    pub(super) fn arm(&mut self, io: &mut Io, conn: ConnId, now: Nanos) {
        let block = self.geometry.block_size() as usize;
        let shared = self.connections.len() > WHOLE_STAGING_MAX;
        let staged_max = if shared { SHARED_LEN } else { STAGING_LEN };
        let Some(connection) = self.connections.get_mut(&conn) else { return };
        connection.note_debt(now);
        connection.active_at = now;
        let direct = match connection.state {
            State::Header if connection.unanswered < fair::window(self.busy) => None,
            State::Draining { .. } => None,
            State::Payload { request, buf, got } => {
                let left = usize::try_from(request.len).expect("a write fits one payload") - got;
                let skip = request.offset as usize % block;
                connection.socket.staging.bypass(left).then_some(Span { buf, start: skip + got, len: left })
            }
            State::Header | State::Asking { .. } | State::Waiting(_) | State::Finishing => {
                connection.unread_since.get_or_insert(now);
                return;
            }
        };
        connection.unread_since = None;
        connection.socket.receive(io, direct, staged_max, Token::ClientReceive(conn));
    }

    /// A connection waits for memory.
    pub(super) fn any_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The connection whose turn it is to wait for client bytes, if they suffice now.
    pub(super) fn first_waiting(&self, io: &Io) -> Option<ConnId> {
        let (conn, len) = self.first_in_turn(io)?;
        (len <= io.buffers.client_bytes_free()).then_some(conn)
    }

    /// When the next connection will have been unread, stalled, or perhaps idle, for too long.
    pub(super) fn deadline(&self, io: &Io) -> Option<Nanos> {
        let (mut unread, mut owing): (Option<Nanos>, Option<Nanos>) = (None, None);
        let earlier = |a: Option<Nanos>, b: Option<Nanos>| a.into_iter().chain(b).min();
        for connection in self.connections.values() {
            unread = earlier(unread, connection.stale_since());
            owing = earlier(owing, connection.owes_since);
        }
        let unread = unread.map(|at| at.after(self.unread_max));
        let owed = owing.map(|at| at.after(self.owed_max()));
        let stalled = self.waiting_since(io).and_then(|waiting| {
            let holding = self.connections.values().filter(|c| c.holds_up());
            let owing = holding.filter_map(|c| c.owes_since).min()?;
            Some(owing.max(waiting).after(self.stall_max()))
        });
        let idle = (self.idle_max.is_some() && !self.connections.is_empty()).then_some(self.idle_check);
        [unread, owed, stalled, idle].into_iter().flatten().min()
    }

    /// Connections that hold up others: somebody has waited for client bytes for a while, and for as long
    /// these have not taken their answers or sent the payload that they announced. Closing them gives the
    /// bytes back before those who wait are unread for too long themselves.
    pub(super) fn stalled(&self, io: &Io, now: Nanos) -> Vec<ConnId> {
        let over = |since: Nanos| since.after(self.stall_max()) <= now;
        if !self.waiting_since(io).is_some_and(over) {
            return Vec::new();
        }
        self.select(|c| c.holds_up() && c.owes_since.is_some_and(over))
    }

    /// Connections that have asked nothing for too long, with nothing in flight. They are searched a few times in
    /// that time.
    pub(super) fn idle(&mut self, now: Nanos) -> Vec<ConnId> {
        let Some(idle_max) = self.idle_max else { return Vec::new() };
        if now < self.idle_check {
            return Vec::new();
        }
        self.idle_check = now.after(idle_max / 4);
        self.select(|c| {
            matches!(c.state, State::Header) && c.unanswered == 0 && c.active_at.after(idle_max) <= now
        })
    }

    fn select(&self, is_meant: impl Fn(&Connection) -> bool) -> Vec<ConnId> {
        self.connections.iter().filter(|(_, c)| is_meant(c)).map(|(id, _)| *id).collect()
    }

    /// Since when the first in turn waits for client bytes.
    fn waiting_since(&self, io: &Io) -> Option<Nanos> {
        let (conn, _) = self.first_in_turn(io)?;
        self.connections.get(&conn)?.unread_since
    }

    fn owed_max(&self) -> Duration {
        self.unread_max * OWED_LIMITS
    }

    fn stall_max(&self) -> Duration {
        self.unread_max / 4
    }

    /// Connections that have been unread for too long [R24], or whose clients have owed something for so long that
    /// they are given up, whoever waits.
    pub(super) fn expired(&self, now: Nanos) -> Vec<(ConnId, End)> {
        let over = |since: Option<Nanos>, limit| since.is_some_and(|since: Nanos| since.after(limit) <= now);
        let end = |c: &Connection| {
            if over(c.stale_since(), self.unread_max) && !mutated(Mutation::R24) {
                return Some(End::Unread);
            }
            over(c.owes_since, self.owed_max()).then_some(End::Stalled)
        };
        self.connections.iter().filter_map(|(id, c)| Some((*id, end(c)?))).collect()
    }

    /// Nothing is left to send.
    pub(super) fn is_idle(&self) -> bool {
        self.connections.values().all(|c| c.socket.outgoing.is_idle())
    }
}

/// The address of a client without its port.
fn host_of(name: &str) -> &str {
    name.rsplit_once(':').map_or(name, |(host, _)| host)
}

/// Zeroes for a write: a buffer of the whole blocks that it touches, one reference for the core and one for the
/// request.
fn zero_payload(io: &mut Io, geometry: Geometry, bytes: ByteRange) -> Payload {
    let blocks = geometry.bytes_of(geometry.blocks_of(bytes)).len;
    let len = usize::try_from(blocks).expect("a piece fits one payload");
    let buf = io.buffers.alloc(len);
    let content = &mut io.buffers.bytes_mut(buf)[..len];
    content.fill(0);
    let crc = crc32fast::hash(content);
    io.buffers.retain(buf);
    Payload { buf, len: u32::try_from(len).expect("a piece fits one payload"), crc }
}

impl Connection {
    /// Since when what lies unread may grow stale. Not that of a client session: nothing of it starts once the client
    /// has sent it again, however late that is.
    fn stale_since(&self) -> Option<Nanos> {
        self.unread_since.filter(|_| self.session.is_none())
    }

    /// Puts it on the list of those with something to send.
    fn list(&mut self, conn: ConnId, to_flush: &mut Vec<ConnId>) {
        if self.socket.list() {
            to_flush.push(conn);
        }
    }

    /// It may hold client bytes that its client does not let go of.
    fn holds_up(&self) -> bool {
        matches!(self.state, State::Payload { .. }) || !self.socket.outgoing.is_idle()
    }

    /// The client has begun a request, and the rest is to come.
    fn is_amid_request(&self) -> bool {
        match self.state {
            State::Header => (1..self.protocol.header_len()).contains(&self.socket.staging.len()),
            State::Payload { .. } | State::Draining { .. } => true,
            State::Asking { .. } | State::Waiting(_) | State::Finishing => false,
        }
    }

    /// Notes since when the client has owed something without getting on with it.
    fn note_debt(&mut self, now: Nanos) {
        if !self.is_amid_request() && self.socket.outgoing.is_idle() {
            self.owes_since = None;
        } else if self.owes_since.is_none() || self.moved >= STALL_LEN {
            self.owes_since = Some(now);
            self.moved = 0;
        }
    }

    /// Has the payload of a request thrown away, and then the request answered with its error.
    fn refuse(&mut self, request: FrontRequest) {
        self.socket.staging.expect_body(0); // what is thrown away has no buffer of its own
        self.state = State::Draining { request, left: request.payload };
    }

    /// Parses one header, if it is there whole.
    fn parse(&mut self, io: &Io) -> Option<ClientFrame> {
        let len = self.protocol.header_len();
        assert!((1..=HEADER_LEN_MAX).contains(&len), "a client protocol announces a header of {len} bytes");
        let frame = self.protocol.parse(self.socket.staging.bytes(&io.buffers).get(..len)?);
        self.socket.staging.consume(len);
        Some(frame)
    }

    /// Remembers a request and makes the core's form of it.
    fn hand_over(
        &mut self,
        conn: ConnId,
        front: FrontRequest,
        op: ClientOp,
        reserved: u64,
        rest: u64,
    ) -> Next {
        let cookie = Cookie(self.next_cookie);
        self.next_cookie += 1;
        let piece = match op {
            ClientOp::Write(payload) if front.fills() => Some(payload.buf),
            _ => None,
        };
        self.requests.insert(cookie, Request { front, reserved, piece, rest, began: None });
        let len = front.len - rest;
        Next::Request(ClientRequest { conn, cookie, op, offset: front.offset, len, fua: front.fua })
    }

    /// Appends an answer, or what goes before the data of one.
    fn answer(&mut self, front: FrontRequest, answer: Answer<'_>) {
        let protocol = &mut self.protocol;
        self.socket.outgoing.push_head(|out| protocol.reply(&front, answer, out));
        self.socket.outgoing.count_answer();
    }

    /// Appends the answer to a request for the block status, in a buffer that carries its share of the client
    /// bytes until it is sent. `scratch` is empty before and after.
    fn answer_extents(
        &mut self,
        io: &mut Io,
        scratch: &mut Vec<u8>,
        front: FrontRequest,
        reserved: u64,
        extents: &[Extent],
    ) {
        self.protocol.reply(&front, Answer::Extents(extents), scratch);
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
