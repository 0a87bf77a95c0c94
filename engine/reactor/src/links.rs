//! The links of one reactor: connections to other nodes' reactors, each of which carries the small frames of many
//! sessions. One send and one receive then serve all volumes that had something to say in a turn.
//!
//! Each session keeps its own connection, and uses a link only as `detour.rs` decides. A session is bound to at most
//! one link in its life, and ends with that link, because frames may have been lost on it.
//!
//! A link is always read, so a slow volume does not hold up the others on it.
//!
//! Never does: opening connections, or looking into frames.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blkrepl_core::types::{Member, Nanos, NodeId};
use blkrepl_core::wire::{BufId, SIGNAL_LEN, SessionId, Signal};
use blkrepl_tls::{Channel, Protection};
use rustix::net::SocketAddrAny;

use crate::error::ConnectionError;
use crate::ring::{Hold, Io, Owner, RingCompletion, RingToken};
use crate::socket::{Broken, Socket};
use crate::staging::STAGING_LEN;

/// Most links of one reactor. A further link is closed at once, and its sessions do without.
const LINKS_MAX: usize = 256;
/// While this many bytes wait to be sent on a link, its sessions use their own connections.
const BACKLOG_MAX: usize = 512 << 10;
/// Most bytes that have arrived for a session and wait for earlier frames on its own connection.
const WAITING_MAX: usize = 64 << 20;
/// How often each end of a link sends [`Signal::Alive`], and checks the link.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A link is closed when this many checks in a row have found that nothing has arrived, or that no session is bound.
const CHECKS_MAX: u8 = 4;
/// The least time between two dials for the same link.
const DIAL_INTERVAL: Duration = Duration::from_secs(1);
/// Sessions to a node count as crowded for this many turns after two of them have sent in the same turn.
const CROWDED_TURNS: u64 = 16;

/// A number for a reactor, a link or a channel. None is given out twice in a process, so a late signal never reaches
/// another session.
fn fresh_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// What is at the other end of a connection.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct FarEnd {
    member: Member,
    is_plain: bool,
    /// Tells the two network paths to a node apart, on the side that has dialed.
    address: Option<SocketAddrAny>,
}

impl FarEnd {
    pub(super) fn of(member: Member, socket: &Channel) -> Self {
        let address = rustix::net::getpeername(&socket.fd).ok().flatten();
        Self { member, is_plain: matches!(socket.protection, Protection::None), address }
    }
}

struct Link {
    far: FarEnd,
    /// The reactor at the other end, if this node has dialed.
    reactor: Option<u64>,
    socket: Socket,
    /// Checks in a row that found that nothing had arrived, and that found no session.
    silent: u8,
    unused: u8,
}

/// This node's end of one session.
struct ChannelState {
    owner: Owner,
    session: SessionId,
    far: FarEnd,
    link: Option<u64>,
    /// The other node's channel, once that node has bound it to the link.
    theirs: Option<u64>,
    /// Whole frames that have come over the link. The session has taken the first `taken` bytes.
    arrived: Vec<u8>,
    taken: usize,
    broken: Option<Broken>,
}

/// When the sessions to one node have last sent a small batch, and when two of them did, as numbers of turns.
#[derive(Default)]
struct Crowd {
    last: u64,
    crowded: Option<u64>,
}

/// All links of a reactor, and the channels of its sessions.
pub(super) struct Links {
    reactor: u64,
    links: BTreeMap<u64, Link>,
    channels: BTreeMap<u64, ChannelState>,
    crowds: BTreeMap<NodeId, Crowd>,
    turn: u64,
    /// The links that were dialed lately: to whom, to which reactor, and when.
    dials: Vec<(FarEnd, u64, Nanos)>,
    to_flush: Vec<u64>,
    /// The sessions for which frames have arrived, or whose link has ended.
    news: Vec<(Owner, SessionId)>,
    check_at: Nanos,
    pub(super) io: Io,
}

/// What sessions call.
impl Links {
    /// Gives a session its channel.
    pub(super) fn open(&mut self, owner: Owner, session: SessionId, far: FarEnd) -> u64 {
        let (channel, arrived) = (fresh_number(), Vec::new());
        let state =
            ChannelState { owner, session, far, link: None, theirs: None, arrived, taken: 0, broken: None };
        self.channels.insert(channel, state);
        channel
    }

    pub(super) fn leave(&mut self, channel: u64) {
        self.channels.remove(&channel);
    }

    fn state(&mut self, channel: u64) -> &mut ChannelState {
        self.channels.get_mut(&channel).expect("a channel is used only while it is open")
    }

    /// The signal that invites the other node to bind this channel.
    pub(super) fn offer(&self, channel: u64) -> Signal {
        Signal::Offer { channel, reactor: self.reactor }
    }

    /// Counts a small batch of frames for `node`. True if several sessions to that node send at the same time.
    pub(super) fn is_crowded(&mut self, node: NodeId) -> bool {
        let crowd = self.crowds.entry(node).or_default();
        if std::mem::replace(&mut crowd.last, self.turn) == self.turn {
            crowd.crowded = Some(self.turn);
        }
        crowd.crowded.is_some_and(|turn| self.turn - turn < CROWDED_TURNS)
    }

    /// Binds a channel to the channel `theirs` of the other node's `reactor`, unless it is bound. True if there is no
    /// link for that yet, and the caller is to dial one.
    pub(super) fn bind(&mut self, channel: u64, (theirs, reactor): (u64, u64), now: Nanos) -> bool {
        let state = self.channels.get_mut(&channel).filter(|state| state.link.is_none());
        let Some(state) = state else { return false };
        let fits = self.links.iter().find(|(_, link)| link.far == state.far && link.reactor == Some(reactor));
        if let Some((&id, _)) = fits {
            state.link = Some(id);
            self.queue(id, |out| Signal::Bind { channel: theirs, own: channel }.encode(out));
            return false;
        }
        self.dials.retain(|(.., at)| now.since(*at) < DIAL_INTERVAL);
        let is_new = !self.dials.iter().any(|(far, to, _)| *far == state.far && *to == reactor);
        if is_new {
            self.dials.push((state.far.clone(), reactor, now));
        }
        is_new
    }

    /// True if both nodes have bound this channel to a link that keeps up with what is sent on it.
    pub(super) fn has_room(&self, channel: u64) -> bool {
        let bound = self.channels.get(&channel).filter(|state| state.theirs.is_some());
        let link = bound.and_then(|state| self.links.get(&state.link?));
        link.is_some_and(|link| link.socket.outgoing.queued_len() < BACKLOG_MAX)
    }

    /// Queues the `len` bytes of frames that `write` appends. If the link has ended, so does the session.
    pub(super) fn carry(&mut self, channel: u64, len: usize, write: impl FnOnce(&mut Vec<u8>)) {
        let &mut ChannelState { link: Some(id), theirs: Some(channel), .. } = self.state(channel) else {
            return;
        };
        self.queue(id, |out| {
            Signal::Frames { channel, len }.encode(out);
            write(out);
        });
    }

    /// Lets `take` read from the front of the bytes that have arrived for a channel. `take` returns how many it has
    /// read.
    pub(super) fn take<T>(&mut self, channel: u64, take: impl FnOnce(&[u8]) -> (usize, T)) -> T {
        let state = self.state(channel);
        let (len, result) = take(&state.arrived[state.taken..]);
        state.taken += len;
        if state.taken == state.arrived.len() {
            state.arrived.clear();
            state.arrived.shrink_to(STAGING_LEN);
            state.taken = 0;
        }
        result
    }

    /// Why the session of this channel has to end, if it has to.
    pub(super) fn broken(&mut self, channel: u64) -> Option<Broken> {
        self.state(channel).broken.take()
    }

    /// Takes over a connection that is past its handshake. `reactor`: the other node's, if this node has dialed.
    pub(super) fn add(&mut self, member: Member, reactor: Option<u64>, socket: Channel) {
        if self.links.len() >= LINKS_MAX {
            return;
        }
        let (id, far, mut socket) =
            (fresh_number(), FarEnd::of(member, &socket), Socket::new(&mut self.io, socket));
        tracing::info!(node = %member.node, "several volumes share a link for their small writes");
        socket.receive(&mut self.io, None, STAGING_LEN, RingToken::LinkReceive(id));
        self.links.insert(id, Link { far, reactor, socket, silent: 0, unused: 0 });
    }

    fn queue(&mut self, id: u64, write: impl FnOnce(&mut Vec<u8>)) {
        let Some(link) = self.links.get_mut(&id) else { return };
        link.socket.outgoing.push_head(write);
        if link.socket.list() {
            self.to_flush.push(id);
        }
    }
}

/// What the reactor calls.
impl Links {
    pub(super) fn new(io: Io) -> Self {
        let (links, channels, crowds, dials, to_flush, news) = Default::default();
        Self {
            reactor: fresh_number(),
            links,
            channels,
            crowds,
            turn: 1,
            dials,
            to_flush,
            news,
            check_at: Nanos(0),
            io,
        }
    }

    /// Ends a turn: submits what is queued. Returns the number of sends that complete at once.
    pub(super) fn flush(&mut self) -> usize {
        self.turn += 1;
        let mut quiet = 0;
        for id in self.to_flush.drain(..) {
            let Some(link) = self.links.get_mut(&id) else { continue };
            quiet += usize::from(link.socket.send(&mut self.io, RingToken::LinkSend(id)) == Some(true));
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
                let Some(link) = self.links.get_mut(&id) else {
                    return message.abandon(&mut self.io.buffers);
                };
                let sent = link.socket.sent(&mut self.io, message, result, token);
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
        let Some(link) = self.links.get_mut(&id) else { return Ok(()) };
        link.socket.received(&mut self.io.buffers, brought, "the peer closed the connection")?;
        link.silent = 0;
        while let Some((head, rest)) = link.socket.staging.bytes(&self.io.buffers).split_first_chunk() {
            let mut used = SIGNAL_LEN;
            match Signal::decode(head).map_err(ConnectionError::from)? {
                Signal::Frames { channel, len } => {
                    let Some(frames) = rest.get(..len) else { break };
                    used += len;
                    // Without the channel, the session has ended here [R7].
                    if let Some(state) =
                        self.channels.get_mut(&channel).filter(|state| state.link == Some(id))
                    {
                        state.arrive(frames);
                        self.news.push((state.owner, state.session));
                    }
                }
                Signal::Bind { channel, own } => {
                    let answers =
                        self.channels.get_mut(&channel).is_some_and(|state| state.bind(id, link, own));
                    if answers {
                        link.socket
                            .outgoing
                            .push_head(|out| Signal::Bind { channel: own, own: channel }.encode(out));
                        self.to_flush.extend(link.socket.list().then_some(id));
                    }
                }
                Signal::Alive => {}
                other => return Err(ConnectionError::Misplaced(other).into()),
            }
            link.socket.staging.consume(used);
        }
        link.socket.receive(&mut self.io, None, STAGING_LEN, RingToken::LinkReceive(id));
        Ok(())
    }

    /// Closes a link, and tells its sessions that they have to end.
    fn close(&mut self, id: u64, Broken { reason, mut refusal }: Broken) {
        let Some(link) = self.links.remove(&id) else { return };
        tracing::debug!(node = %link.far.member.node, reason, "a link is closed");
        link.socket.close(&mut self.io.buffers);
        for state in self.channels.values_mut().filter(|state| state.link == Some(id)) {
            let reason = format!("its link, which several volumes share, has ended: {reason}");
            state.broken = Some(Broken { reason, refusal: refusal.take() });
            self.news.push((state.owner, state.session));
        }
    }

    pub(super) fn close_all(&mut self) {
        std::mem::take(&mut self.links)
            .into_values()
            .for_each(|link| link.socket.close(&mut self.io.buffers));
    }

    /// When [`Self::check`] has work.
    pub(super) fn deadline(&self) -> Option<Nanos> {
        (!self.links.is_empty()).then_some(self.check_at)
    }

    /// Keeps the links alive, and closes those that are silent or unused.
    pub(super) fn check(&mut self, now: Nanos) {
        if self.deadline().is_none_or(|at| now < at) {
            return;
        }
        self.check_at = now.after(CHECK_INTERVAL);
        self.links
            .values_mut()
            .for_each(|link| (link.silent, link.unused) = (link.silent + 1, link.unused + 1));
        for id in self.channels.values().filter_map(|state| state.link) {
            self.links.entry(id).and_modify(|link| link.unused = 0);
        }
        let states: Vec<_> = self.links.iter().map(|(id, link)| (*id, link.silent, link.unused)).collect();
        for (id, silent, unused) in states {
            if silent.max(unused) < CHECKS_MAX {
                self.queue(id, |out| Signal::Alive.encode(out));
            } else {
                let reason = if silent < CHECKS_MAX { "no session uses it" } else { "nothing arrives on it" };
                self.close(id, Broken { reason: reason.into(), refusal: None });
            }
        }
    }

    /// Takes the list of sessions for which frames have arrived, or whose link has ended.
    pub(super) fn news(&mut self) -> impl Iterator<Item = (Owner, SessionId)> {
        self.news.drain(..)
    }
}

impl ChannelState {
    fn arrive(&mut self, frames: &[u8]) {
        if self.arrived.len() + frames.len() <= WAITING_MAX && self.broken.is_none() {
            self.arrived.extend_from_slice(frames);
        } else {
            let reason = "its own connection lags too far behind the link".into();
            self.broken.get_or_insert(Broken { reason, refusal: None });
        }
    }

    /// Handles the other node's [`Signal::Bind`] on the link `id`. True if the signal asks for an answer. Only the
    /// process at the other end of the session can bind the channel, and only to a link with the same protection.
    fn bind(&mut self, id: u64, link: &Link, theirs: u64) -> bool {
        let is_same = (self.far.member, self.far.is_plain) == (link.far.member, link.far.is_plain);
        let asks = self.link.is_none();
        if !is_same || self.theirs.is_some() || (!asks && self.link != Some(id)) {
            return false;
        }
        (self.link, self.theirs) = (Some(id), Some(theirs));
        asks
    }
}
