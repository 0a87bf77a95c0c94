//! Which links a reactor has, and which session is bound to which link.
//!
//! The driver numbers the links, and each session's end, which is a *channel*. It must give no number out twice, so
//! that a late signal never reaches another session. A channel is bound to at most one link in its life, and its
//! session ends with that link, because frames may have been lost on it [R34].

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::{Member, Nanos, NodeId};
use crate::wire::Signal;

/// Most links of one reactor. A further link is refused, and its sessions do without.
const LINKS_MAX: usize = 256;
/// How often each end of a link sends [`Signal::Alive`], and checks the link.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A link is closed when this many checks in a row have found that nothing has arrived, or that no session is bound.
const CHECKS_MAX: u8 = 4;
/// The least time between two dials for the same link.
const DIAL_INTERVAL: Duration = Duration::from_secs(1);
/// Sessions to a node count as crowded for this many turns after two of them have sent in the same turn.
const CROWDED_TURNS: u64 = 16;

/// What is at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FarEnd {
    /// The process.
    pub member: Member,
    /// The connection has no TLS.
    pub is_plain: bool,
    /// A number that tells the two network paths to a node apart, on the side that has dialed.
    pub path: u64,
}

/// Where a session's frames go on their detour. The link may have ended since the session was bound to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lane {
    /// The link.
    pub link: u64,
    /// The other node's channel.
    pub channel: u64,
}

#[derive(Debug)]
struct Link {
    far: FarEnd,
    /// The reactor at the other end, if this node has dialed.
    reactor: Option<u64>,
    /// Checks in a row that found that nothing had arrived, and that found no session.
    silent: u8,
    unused: u8,
}

#[derive(Debug)]
struct Channel {
    far: FarEnd,
    link: Option<u64>,
    /// The other node's channel, once that node has bound it to the link.
    theirs: Option<u64>,
}

/// When the sessions to one node have last sent a small batch, and when two of them did, as numbers of turns.
#[derive(Debug, Default)]
struct Crowd {
    last: u64,
    crowded: Option<u64>,
}

/// The links and channels of one reactor.
#[derive(Debug)]
pub struct Switchboard {
    reactor: u64,
    links: BTreeMap<u64, Link>,
    channels: BTreeMap<u64, Channel>,
    crowds: BTreeMap<NodeId, Crowd>,
    turn: u64,
    /// The links that were dialed lately: to whom, to which reactor, and when.
    dials: Vec<(FarEnd, u64, Nanos)>,
    check_at: Nanos,
}

impl Switchboard {
    /// `reactor`: a number that no other reactor of the process has.
    #[must_use]
    pub fn new(reactor: u64) -> Self {
        Self {
            reactor,
            links: Default::default(),
            channels: Default::default(),
            crowds: Default::default(),
            turn: 1,
            dials: Default::default(),
            check_at: Nanos(0),
        }
    }

    /// A session begins.
    pub fn open(&mut self, channel: u64, far: FarEnd) {
        self.channels.insert(channel, Channel { far, link: None, theirs: None });
    }

    /// A session has ended.
    pub fn leave(&mut self, channel: u64) {
        self.channels.remove(&channel);
    }

    /// True if the driver is to dial the link that [`Route::Dial`](super::Route::Dial) has asked for. False while
    /// another session's dial for the same link may be under way.
    pub fn may_dial(&mut self, channel: u64, reactor: u64, now: Nanos) -> bool {
        let Some(&Channel { far, .. }) = self.channels.get(&channel) else { return false };
        self.dials.retain(|(.., at)| now.since(*at) < DIAL_INTERVAL);
        let is_new = !self.dials.iter().any(|(to, known, _)| (*to, *known) == (far, reactor));
        if is_new {
            self.dials.push((far, reactor, now));
        }
        is_new
    }

    /// A link is past its handshake. `reactor`: the other node's, if this node has dialed. False if the driver is to
    /// close the link, because there are too many.
    pub fn add(&mut self, link: u64, far: FarEnd, reactor: Option<u64>) -> bool {
        let has_room = self.links.len() < LINKS_MAX;
        if has_room {
            self.links.insert(link, Link { far, reactor, silent: 0, unused: 0 });
        }
        has_room
    }

    /// Something has arrived on a link.
    pub fn hear(&mut self, link: u64) {
        self.links.entry(link).and_modify(|link| link.silent = 0);
    }

    /// True if frames that arrive on `link` are for `channel`. If not, their session has ended here [R7].
    #[must_use]
    pub fn is_bound(&self, link: u64, channel: u64) -> bool {
        self.channels.get(&channel).is_some_and(|state| state.link == Some(link))
    }

    /// Handles the other node's [`Signal::Bind`], and returns the answer, if it asks for one. Only the process at the
    /// other end of the session can bind the channel, and only to a link with the same protection.
    pub fn handle_bind(&mut self, link: u64, channel: u64, theirs: u64) -> Option<Signal> {
        let far = self.links.get(&link)?.far;
        let state = self.channels.get_mut(&channel)?;
        let is_same = (state.far.member, state.far.is_plain) == (far.member, far.is_plain);
        if !is_same || state.theirs.is_some() || state.link.is_some_and(|own| own != link) {
            return None;
        }
        state.theirs = Some(theirs);
        state.link.replace(link).is_none().then_some(Signal::Bind { channel: theirs, own: channel })
    }

    /// A link has ended. Returns the channels whose sessions have to end [R34].
    pub fn close(&mut self, link: u64) -> Vec<u64> {
        self.links.remove(&link);
        self.channels.iter().filter(|(_, state)| state.link == Some(link)).map(|(id, _)| *id).collect()
    }

    /// The reactor has routed the batches of one turn.
    pub fn end_turn(&mut self) {
        self.turn += 1;
    }

    /// When [`Self::check`] has work.
    #[must_use]
    pub fn deadline(&self) -> Option<Nanos> {
        (!self.links.is_empty()).then_some(self.check_at)
    }

    /// If the check is due, returns each link, with the reason if it is to be closed. The others get [`Signal::Alive`].
    #[inline]
    pub fn check(&mut self, now: Nanos) -> Vec<(u64, Option<&'static str>)> {
        if self.deadline().is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.check_at = now.after(CHECK_INTERVAL);
        for link in self.links.values_mut() {
            link.silent += 1;
            link.unused += 1;
        }
        for id in self.channels.values().filter_map(|state| state.link) {
            self.links.entry(id).and_modify(|link| link.unused = 0);
        }
        let verdict = |link: &Link| match (link.silent, link.unused) {
            (CHECKS_MAX.., _) => Some("nothing arrives on it"),
            (_, CHECKS_MAX..) => Some("no session uses it"),
            _ => None,
        };
        self.links.iter().map(|(id, link)| (*id, verdict(link))).collect()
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

    /// True once this node has chosen a link for the channel.
    pub(super) fn has_link(&self, channel: u64) -> bool {
        self.channels.get(&channel).is_some_and(|state| state.link.is_some())
    }

    /// Chooses the link to the other node's `reactor` for a channel. `None` if there is no such link yet.
    pub(super) fn bind(&mut self, channel: u64, reactor: u64) -> Option<u64> {
        let state = self.channels.get_mut(&channel)?;
        let fits = self.links.iter().find(|(_, link)| link.far == state.far && link.reactor == Some(reactor));
        state.link = fits.map(|(id, _)| *id);
        state.link
    }

    /// The channel's lane, once both nodes have bound the channel.
    pub(super) fn lane(&self, channel: u64) -> Option<Lane> {
        let state = self.channels.get(&channel)?;
        Some(Lane { link: state.link?, channel: state.theirs? })
    }
}
