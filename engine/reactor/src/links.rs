//! The sockets of one reactor's links, and the frames that have come over them. The [`Switchboard`] decides which
//! session uses which link.
//!
//! A link is always read, so a slow volume does not hold up the others on it.
//!
//! Never does: opening connections, or looking into frames.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

use blkrepl_core::link::{Batch, Detour, FarEnd, Lane, Route, Switchboard};
use blkrepl_core::types::{Member, Nanos};
use blkrepl_core::wire::{BufId, SIGNAL_LEN, SessionId, Signal};
use blkrepl_tls::{Channel, Protection};

use crate::error::ConnectionError;
use crate::ring::{Hold, Io, Owner, RingCompletion, RingToken};
use crate::socket::{Broken, Socket};
use crate::staging::STAGING_LEN;

/// While this many bytes wait to be sent on a link, its sessions use their own connections.
const BACKLOG_MAX: usize = 512 << 10;
/// Most bytes that have arrived for a session and wait for earlier frames on its own connection.
const WAITING_MAX: usize = 64 << 20;

/// A number for a reactor, a link or a channel. None is given out twice in a process.
fn fresh_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn far_end(member: Member, socket: &Channel) -> FarEnd {
    let mut path = DefaultHasher::new();
    rustix::net::getpeername(&socket.fd).ok().flatten().hash(&mut path);
    FarEnd { member, is_plain: matches!(socket.protection, Protection::None), path: path.finish() }
}

/// What a link has brought for one session.
struct Arrivals {
    owner: Owner,
    session: SessionId,
    /// Whole frames. The session has taken the first `taken` bytes.
    bytes: Vec<u8>,
    taken: usize,
    broken: Option<Broken>,
}

impl Arrivals {
    fn add(&mut self, frames: &[u8]) {
        if self.bytes.len() + frames.len() <= WAITING_MAX && self.broken.is_none() {
            self.bytes.extend_from_slice(frames);
        } else {
            let reason = "its own connection lags too far behind the link".into();
            self.broken.get_or_insert(Broken { reason, refusal: None });
        }
    }
}

/// All links of a reactor.
pub(super) struct Links {
    pub(super) board: Switchboard,
    sockets: BTreeMap<u64, Socket>,
    /// By channel.
    arrivals: BTreeMap<u64, Arrivals>,
    to_flush: Vec<u64>,
    /// The sessions for which frames have arrived, or whose link has ended.
    news: Vec<(Owner, SessionId)>,
    pub(super) io: Io,
}

/// What sessions call.
impl Links {
    /// Gives a session its channel.
    pub(super) fn open(&mut self, owner: Owner, session: SessionId, peer: Member, socket: &Channel) -> u64 {
        let channel = fresh_number();
        self.board.open(channel, far_end(peer, socket));
        self.arrivals.insert(channel, Arrivals { owner, session, bytes: Vec::new(), taken: 0, broken: None });
        channel
    }

    pub(super) fn leave(&mut self, channel: u64) {
        self.board.leave(channel);
        self.arrivals.remove(&channel);
    }

    fn arrivals(&mut self, channel: u64) -> &mut Arrivals {
        self.arrivals.get_mut(&channel).expect("a channel is used only while it is open")
    }

    pub(super) fn route(&mut self, detour: &mut Detour, batch: Batch) -> Route {
        let keeps_up =
            |id| self.sockets.get(&id).is_some_and(|link| link.outgoing.queued_len() < BACKLOG_MAX);
        detour.route(&mut self.board, batch, keeps_up)
    }

    /// Queues the `len` bytes of frames that `write` appends. If the link has ended, so does the session.
    pub(super) fn carry(
        &mut self,
        Lane { link, channel }: Lane,
        len: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.queue(link, |out| {
            Signal::Frames { channel, len }.encode(out);
            write(out);
        });
    }

    /// Lets `take` read from the front of the bytes that have arrived for a channel. `take` returns how many it has
    /// read.
    pub(super) fn take<T>(
        &mut self,
        channel: u64,
        take: impl FnOnce(&[u8]) -> Result<(usize, T), ConnectionError>,
    ) -> Result<T, ConnectionError> {
        let arrivals = self.arrivals(channel);
        let (len, result) = take(&arrivals.bytes[arrivals.taken..])?;
        arrivals.taken += len;
        if arrivals.taken == arrivals.bytes.len() {
            arrivals.bytes.clear();
            arrivals.bytes.shrink_to(STAGING_LEN);
            arrivals.taken = 0;
        }
        Ok(result)
    }

    /// Why the session of this channel has to end, if it has to.
    pub(super) fn broken(&mut self, channel: u64) -> Option<Broken> {
        self.arrivals(channel).broken.take()
    }

    /// Takes over a connection that is past its handshake. `reactor`: the other node's, if this node has dialed.
    pub(super) fn add(&mut self, member: Member, reactor: Option<u64>, socket: Channel) {
        let id = fresh_number();
        if !self.board.add(id, far_end(member, &socket), reactor) {
            return;
        }
        tracing::info!(node = %member.node, link = id, "several volumes share a link for their small writes");
        let mut socket = Socket::new(&mut self.io, socket);
        socket.receive(&mut self.io, None, STAGING_LEN, RingToken::LinkReceive(id));
        self.sockets.insert(id, socket);
    }

    pub(super) fn queue(&mut self, id: u64, write: impl FnOnce(&mut Vec<u8>)) {
        let Some(socket) = self.sockets.get_mut(&id) else { return };
        socket.outgoing.push_head(write);
        if socket.list() {
            self.to_flush.push(id);
        }
    }
}

/// What the reactor calls.
impl Links {
    pub(super) fn new(io: Io) -> Self {
        Self {
            board: Switchboard::new(fresh_number()),
            sockets: Default::default(),
            arrivals: Default::default(),
            to_flush: Default::default(),
            news: Default::default(),
            io,
        }
    }

    /// Ends a turn: submits what is queued. Returns the number of sends that complete at once.
    pub(super) fn flush(&mut self) -> usize {
        self.board.end_turn();
        let mut quiet = 0;
        for id in self.to_flush.drain(..) {
            let Some(socket) = self.sockets.get_mut(&id) else { continue };
            quiet += usize::from(socket.send(&mut self.io, RingToken::LinkSend(id)) == Some(true));
        }
        quiet
    }

    /// Handles the completion of a link's receive or send.
    pub(super) fn complete(&mut self, RingCompletion { token, result, hold, more, .. }: RingCompletion) {
        let (id, outcome) = match (token, hold) {
            (RingToken::LinkReceive(id), Hold::Buffer(buf)) => {
                let received = self.received(id, (buf, result, more));
                self.io.buffers.release(buf);
                (id, received)
            }
            (RingToken::LinkSend(id), Hold::Message(mut message)) => {
                let Some(socket) = self.sockets.get_mut(&id) else {
                    return message.abandon(&mut self.io.buffers);
                };
                let sent = socket.sent(&mut self.io, message, result, token);
                self.queue(id, |_| ());
                (id, sent.map(drop).map_err(Broken::from))
            }
            (token, _) => panic!("the completion of {token:?} is not for a link"),
        };
        if let Err(broken) = outcome {
            self.close(id, broken);
        }
    }

    fn received(&mut self, id: u64, brought: (BufId, i32, bool)) -> Result<(), Broken> {
        let Some(socket) = self.sockets.get_mut(&id) else { return Ok(()) };
        socket.received(&mut self.io.buffers, brought, "the peer closed the connection")?;
        self.board.hear(id);
        while let Some((head, rest)) = socket.staging.bytes(&self.io.buffers).split_first_chunk() {
            let mut used = SIGNAL_LEN;
            match Signal::decode(head).map_err(ConnectionError::from)? {
                Signal::Frames { channel, len } => {
                    let Some(frames) = rest.get(..len) else { break };
                    used += len;
                    let arrivals = self.arrivals.get_mut(&channel);
                    if let Some(arrivals) = arrivals
                        && self.board.is_bound(id, channel)
                    {
                        arrivals.add(frames);
                        self.news.push((arrivals.owner, arrivals.session));
                    }
                }
                Signal::Bind { channel, own } => {
                    if let Some(answer) = self.board.handle_bind(id, channel, own) {
                        socket.outgoing.push_head(|out| answer.encode(out));
                        self.to_flush.extend(socket.list().then_some(id));
                    }
                }
                Signal::Alive => {}
                other => return Err(ConnectionError::Misplaced(other).into()),
            }
            socket.staging.consume(used);
        }
        socket.receive(&mut self.io, None, STAGING_LEN, RingToken::LinkReceive(id));
        Ok(())
    }

    /// Closes a link, and tells its sessions that they have to end.
    fn close(&mut self, id: u64, Broken { reason, mut refusal }: Broken) {
        let Some(socket) = self.sockets.remove(&id) else { return };
        tracing::debug!(link = id, reason, "a link is closed");
        socket.close(&mut self.io.buffers);
        for channel in self.board.close(id) {
            let reason = format!("its link, which several volumes share, has ended: {reason}");
            let arrivals = self.arrivals(channel);
            arrivals.broken = Some(Broken { reason, refusal: refusal.take() });
            let news = (arrivals.owner, arrivals.session);
            self.news.push(news);
        }
    }

    pub(super) fn close_all(&mut self) {
        while let Some(&id) = self.sockets.keys().next() {
            self.close(id, Broken { reason: "the reactor ends".into(), refusal: None });
        }
    }

    /// Keeps the links alive, and closes those that are silent or unused.
    pub(super) fn check(&mut self, now: Nanos) {
        for (id, verdict) in self.board.check(now) {
            match verdict {
                None => self.queue(id, |out| Signal::Alive.encode(out)),
                Some(reason) => self.close(id, Broken { reason: reason.into(), refusal: None }),
            }
        }
    }

    /// Takes the list of sessions for which frames have arrived, or whose link has ended.
    pub(super) fn news(&mut self) -> impl Iterator<Item = (Owner, SessionId)> {
        self.news.drain(..)
    }
}
