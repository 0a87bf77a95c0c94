//! The sessions to the other replicas: which peers are connected, what is sent on a new session, and when a resync may
//! use a session.

use std::time::Duration;

use super::Local;
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{Event, TICK};
use crate::replica::peer::backoff::Backoff;
use crate::replica::peer::keepalive::padding;
use crate::types::{Member, Nanos, NodeId, Reign, ResyncWait};
use crate::wire::{PeerMsg, Run, RunsKind, SessionId};

/// The reason reported for not resyncing over a session that drops large packets.
const NARROW: &str = "small packets reach it and large ones do not, so no resync begins: compare the MTU of both ends \
                      and of what lies between";

/// Most runs in one message.
const RUNS_PER_MSG: usize = 32_768;

impl Local {
    pub(crate) fn sessions(&self) -> Vec<SessionId> {
        self.peers.values().filter_map(|p| p.session.map(|s| s.id)).collect()
    }

    pub(crate) fn node_of(&self, session: SessionId) -> Option<NodeId> {
        self.peers.iter().find(|(_, p)| p.session.is_some_and(|s| s.id == session)).map(|(n, _)| *n)
    }

    /// True if the session has at least this protocol version.
    pub(crate) fn speaks(&self, session: SessionId, version: u16) -> bool {
        let mut sessions = self.peers.values().filter_map(|peer| peer.session);
        sessions.any(|known| known.id == session && known.version >= version)
    }

    /// The node and incarnation at the other end of the session to `node`, if that session is up.
    pub(crate) fn session_member(&self, node: NodeId) -> Option<Member> {
        let session = self.peers.get(&node)?.session?;
        Some(Member { node, incarnation: session.incarnation })
    }

    /// The time since this incarnation of the peer announced a clean stop, if it did.
    pub(crate) fn stopping_for(&self, member: Member) -> Option<Duration> {
        let (run, since) = self.peers.get(&member.node)?.stopping?;
        (run == member.incarnation).then(|| self.now.since(since))
    }

    /// The peer announces a clean stop. It keeps answering until it is removed from the in-sync set or has stopped.
    pub(crate) fn peer_stops(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            // Keep the time of the first announcement: the peer repeats the announcement at the end of its stop.
            peer.stopping = peer.stopping.or(peer.session.map(|s| (s.incarnation, self.now)));
            peer.backoff = Backoff::default();
        }
    }

    /// Sends a peer this replica's config, any failure or ailment, and a ping. A primary, which passes `own_reign`,
    /// adds `Takeover`.
    pub(crate) fn introduce(&mut self, node: NodeId, own_reign: Option<Reign>) {
        let Some(session) = self.peers.get(&node).and_then(|p| p.session) else { return };
        if let Some(config) = self.config.clone() {
            self.send(session.id, PeerMsg::Config(Box::new(config)));
        }
        if let Some(reign) = own_reign {
            self.send(session.id, PeerMsg::Takeover { reign });
        }
        let failure = self
            .failure
            .as_ref()
            .or(self.ailment.as_ref().map(|ailment| &ailment.reason))
            .map(|why| &*why.text);
        if let Some(reason) = failure.map(super::for_peers) {
            let reign = self.reign();
            self.send(session.id, PeerMsg::Failed { reign, reason });
        }
        self.ping(node, own_reign);
    }

    /// Pings a peer. A primary, which gives `own_reign`, sends a full-size frame ahead of the ping from time to time.
    pub(crate) fn ping(&mut self, node: NodeId, own_reign: Option<Reign>) {
        let now = self.now;
        let peer = self.peers.get_mut(&node).expect("only a known replica is asked");
        let session = peer.session.expect("only a connected replica is asked");
        let slot = peer.slot;
        let full_size = peer.echo.wants_full_size(now);
        peer.last_sent = now;
        peer.echo.sends(now, own_reign.is_some() && full_size);
        if let Some(reign) = own_reign
            && full_size
        {
            self.send(session.id, padding(reign, slot));
        }
        self.send(session.id, PeerMsg::Ping);
    }

    /// The peer has answered a ping.
    pub(crate) fn pong(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            self.news |= peer.echo.hears(); // the first proof that large frames arrive allows a resync
        }
    }

    /// Sends a list of runs in messages of at most `RUNS_PER_MSG` runs. The final message has `last` set.
    pub(crate) fn send_runs(&mut self, session: SessionId, reign: Reign, kind: RunsKind, runs: &[Run]) {
        let mut chunks = runs.chunks(RUNS_PER_MSG).peekable();
        if chunks.peek().is_none() {
            self.send(session, PeerMsg::Runs { reign, kind, runs: Vec::new(), last: true });
        }
        while let Some(chunk) = chunks.next() {
            let last = chunks.peek().is_none();
            self.send(session, PeerMsg::Runs { reign, kind, runs: chunk.to_vec(), last });
        }
    }

    /// True if the session to `node` is up, and its other end is `member` with the same incarnation [R2].
    pub(crate) fn speaks_for(&self, node: NodeId, member: Member) -> bool {
        let of = self.session_member(node);
        of == Some(member) || (mutated(Mutation::R2) && of.is_some_and(|m| m.node == member.node))
    }

    /// True if the member is connected, has not failed, and is not stopping.
    pub(crate) fn stays(&self, member: Member) -> bool {
        let works = self.peers.get(&member.node).is_some_and(|p| p.failed.is_none());
        self.session_member(member.node) == Some(member) && works && self.stopping_for(member).is_none()
    }

    /// Notes that this replica has stood still, if an input at `now` comes long after a tick was due.
    pub(crate) fn note_standstill(&mut self, now: Nanos) {
        let gap = now.since(self.now);
        if gap >= TICK * 3 && gap >= self.settings().peer_timeout / 2 {
            self.standstill = Some((now, gap));
        }
    }

    /// How long this replica has stood still, if that ended within the last peer timeout.
    fn recent_standstill(&self) -> Option<Duration> {
        let (ended, gap) = self.standstill?;
        (self.now.since(ended) < self.settings().peer_timeout).then_some(gap)
    }

    /// The reason to give for a peer that has not answered in time. It is not the peer's fault if this replica has
    /// just stood still.
    pub(crate) fn blame(&self, reason: String) -> String {
        self.recent_standstill().map_or(reason, |gap| {
            format!(
                "this node stood still for {} ms (paused, or overloaded), and lost touch with it",
                gap.as_millis()
            )
        })
    }

    /// Delays the next resync of a replica that stalled clients until it was removed, or that hung during its resync.
    pub(crate) fn has_failed_clients(&mut self, member: Member, is_primary: bool) {
        if self.recent_standstill().is_some() {
            return;
        }
        let now = self.now;
        let first = self.settings().peer_timeout;
        let Some(peer) = self.peers.get_mut(&member.node) else { return };
        peer.backoff.failed(now, member.incarnation, first);
        let failures = peer.backoff.failures(now);
        let run = peer.session.map_or(member.incarnation, |s| s.incarnation);
        let pause = peer.backoff.left(now, run).unwrap_or_default();
        if is_primary && peer.session.is_some() {
            let times = if failures == 1 { "once".to_string() } else { format!("{failures} times") };
            let reason = format!(
                "it held up clients {times} lately, so its next resync waits {} ms; an orderly restart of its node \
                 ends that",
                pause.as_millis()
            );
            self.event(Event::Refused { node: member.node, reason });
        }
    }

    /// Why the primary does not yet resync a connected replica, for the status output.
    pub(crate) fn resync_wait(&self, node: NodeId) -> Option<ResyncWait> {
        let member = self.session_member(node)?;
        let peer = &self.peers[&node];
        let pause = peer.backoff.left(self.now, member.incarnation);
        let reason = if pause.is_some() {
            "it held up clients"
        } else if !peer.echo.carries_writes() && (peer.narrow || peer.sends_but_misses_full_size()) {
            "no large packet has reached it yet: if that lasts, compare the MTU of both machines and of all between"
        } else if !peer.echo.carries_writes() {
            "it has not answered yet"
        } else if self.stopping_for(member).is_some() {
            "its node is stopping"
        } else {
            return None;
        };
        Some(ResyncWait {
            reason: reason.into(),
            seconds_left: pause.map(|left| left.as_secs() + u64::from(left.subsec_nanos() > 0)),
            ahead: None,
        })
    }

    /// True if a resync of a connected replica may begin: its backoff is over, full-size frames reach it, and it is not
    /// stopping.
    pub(crate) fn may_be_resynced(&self, node: NodeId) -> bool {
        let Some(member) = self.session_member(node) else { return false };
        let peer = &self.peers[&node];
        let waits = peer.backoff.left(self.now, member.incarnation).is_some();
        peer.echo.carries_writes() && !waits && self.stopping_for(member).is_none()
    }

    /// Forgets the session to `node` and the peer's report. Emits an event if the path seems to drop large packets.
    pub(crate) fn reset_session(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let before = peer.narrow;
        peer.reset(self.now);
        if peer.narrow && !before {
            self.event(Event::Refused { node, reason: NARROW.into() });
        }
    }
}
