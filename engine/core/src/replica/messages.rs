//! Handles the start and end of sessions, and routes each message from a peer to the primary or the secondary role.
//!
//! A secondary accepts requests only from the primary that the config names, and only for the current reign. A primary
//! accepts answers only for its own reign, and only from the incarnation that the config or a resync names [R2, R10].

use super::Replica;
use super::io::{Event, Output, PeerInput};
use super::peer::{Peer, PeerSession};
use crate::types::{NodeId, Reign, ReplicaSlot};
use crate::wire::{PeerMsg, Run, RunsKind, STOPPING, SessionId};

/// A session is closed after this many peer timeouts of silence. A silent member is removed after one timeout, so the
/// factor is larger: otherwise a reconnect could postpone the removal.
const HUNG_FACTOR: u32 = 2;

impl Replica {
    pub(super) fn session_up(&mut self, node: NodeId, session: PeerSession) {
        let now = self.local.now;
        let Some(peer) = self.local.peers.get_mut(&node) else {
            let reason = format!("{node} is no replica of this volume in the config known here");
            self.local.out.push_back(Output::CloseSession(session.id, reason));
            return;
        };
        if let Some(old) = peer.session {
            self.session_down(old.id);
        }
        let peer = self.local.peers.get_mut(&node).expect("the end of a session leaves its replica known");
        peer.reset(now);
        // Forget an announced stop: a replica that was stopped and recreated reconnects with the same incarnation.
        peer.stopping = None;
        peer.session = Some(session);
        self.local.event(Event::Session { node, up: true });
        self.local.introduce(node, self.own_reign());
    }

    pub(super) fn session_down(&mut self, session: SessionId) {
        let Some(node) = self.local.node_of(session) else { return };
        self.local.reset_session(node);
        self.secondary.discard_incoming(&mut self.local, session);
        if let Some(primary) = &mut self.primary {
            primary.drop_target(&mut self.local, node);
        }
        self.local.event(Event::Session { node, up: false });
    }

    pub(super) fn peer_msg(&mut self, session: SessionId, msg: PeerMsg) {
        let Some(node) = self.local.node_of(session) else {
            return self.local.release_msg(msg);
        };
        if let Some(peer) = self.local.peers.get_mut(&node) {
            peer.last_heard = self.local.now;
            if is_answer(&msg) {
                peer.echo.moves(self.local.now);
                peer.stall.answer();
            }
        }
        match msg {
            PeerMsg::Config(config) => self.adopt_config(*config),
            PeerMsg::Ping => self.pinged(session, node),
            PeerMsg::Pong => self.local.pong(node),
            PeerMsg::Failed { reason, .. } if reason == STOPPING => {
                self.local.peer_stops(node);
                // Each bit that is set at the peer's removal costs its resync a comparison.
                if !self.local.stop.is_closing() {
                    self.clear_intents(true);
                }
            }
            PeerMsg::Failed { reason, .. } => self.peer_failed(node, reason),
            msg @ (PeerMsg::Takeover { .. }
            | PeerMsg::Intend { .. }
            | PeerMsg::Write { .. }
            | PeerMsg::Zero { .. }
            | PeerMsg::Flush { .. }
            | PeerMsg::Stable { .. }
            | PeerMsg::ResyncStart { .. }
            | PeerMsg::Compare { .. }
            | PeerMsg::Copy { .. }
            | PeerMsg::CopyZero { .. }
            | PeerMsg::JoinFlush { .. }
            | PeerMsg::SumsRequest { .. }
            | PeerMsg::CopyBad { .. }
            | PeerMsg::ReadRequest { .. }) => self.follow_msg(session, node, msg),
            PeerMsg::Runs { reign, kind, runs, last } => {
                self.runs_msg(session, node, (reign, kind), runs, last)
            }
            msg => match &mut self.primary {
                Some(primary) => primary.answer_msg(&mut self.local, node, msg),
                None => self.local.release_msg(msg),
            },
        }
    }

    /// True if this replica is a secondary, `reign` is current, and the session to `node` comes from the config's
    /// primary.
    fn obeys(&self, node: NodeId, reign: Reign) -> bool {
        let Some(config) = &self.local.config else { return false };
        self.primary.is_none()
            && reign == config.reign
            && config.primary.is_some_and(|p| self.local.speaks_for(node, p))
    }

    /// Passes a request to the secondary role if it comes from the primary of the current reign, and drops it otherwise
    /// [R2].
    fn follow_msg(&mut self, session: SessionId, node: NodeId, msg: PeerMsg) {
        let reign = match &msg {
            PeerMsg::Takeover { reign }
            | PeerMsg::Intend { reign, .. }
            | PeerMsg::Write { reign, .. }
            | PeerMsg::Zero { reign, .. }
            | PeerMsg::Flush { reign, .. }
            | PeerMsg::Stable { reign, .. }
            | PeerMsg::ResyncStart { reign, .. }
            | PeerMsg::Compare { reign, .. }
            | PeerMsg::Copy { reign, .. }
            | PeerMsg::CopyZero { reign, .. }
            | PeerMsg::JoinFlush { reign, .. }
            | PeerMsg::SumsRequest { reign, .. }
            | PeerMsg::CopyBad { reign, .. }
            | PeerMsg::ReadRequest { reign, .. } => *reign,
            _ => return self.local.release_msg(msg),
        };
        if !self.obeys(node, reign) || self.local.failure.is_some() {
            self.local.release_msg(msg);
            if let Some(config) = self.local.config.clone().filter(|c| c.reign > reign) {
                self.local.send(session, PeerMsg::Config(Box::new(config)));
            }
            return;
        }
        self.secondary.primary_msg(&mut self.local, session, reign, msg);
    }

    fn runs_msg(
        &mut self,
        session: SessionId,
        node: NodeId,
        (reign, kind): (Reign, RunsKind),
        runs: Vec<Run>,
        last: bool,
    ) {
        if kind == RunsKind::Changes {
            if self.obeys(node, reign) && self.secondary.confirmed == Some((session, reign)) {
                self.local.replace_changes(&runs);
            }
        } else if let RunsKind::Dirty(slot) = kind {
            if self.obeys(node, reign) {
                self.secondary.dirty_runs(&mut self.local, session, reign, slot, &runs);
            }
        } else if let Some(primary) = self.primary.as_mut().filter(|p| p.reign == reign) {
            primary.report_runs(&mut self.local, session, node, kind, runs, last);
        }
    }

    fn peer_failed(&mut self, node: NodeId, reason: String) {
        if let Some(peer) = self.local.peers.get_mut(&node) {
            peer.failed = Some(reason);
        }
        if let Some(primary) = &mut self.primary {
            primary.drop_target(&mut self.local, node);
        }
    }

    /// Answers a ping. An idle secondary then postpones its own next ping.
    fn pinged(&mut self, session: SessionId, node: NodeId) {
        self.local.send(session, PeerMsg::Pong);
        if self.primary.is_none()
            && self.is_idle()
            && let Some(peer) = self.local.peers.get_mut(&node)
        {
            peer.last_sent = self.local.now;
        }
    }

    /// Sends the pings that are due, and closes sessions that stay silent: a hung peer counts as disconnected, even if
    /// its socket is still open.
    pub(super) fn tick_peers(&mut self) {
        let limit = self.local.settings().peer_timeout;
        let now = self.local.now;
        let every = self.ping_interval(self.is_idle());
        let hung = self.local.peers.values().filter(|peer| peer.silence(now) >= limit * HUNG_FACTOR);
        let hung: Vec<_> = hung.filter_map(|peer| peer.session).collect();
        for session in hung {
            self.session_down(session.id);
            let reason =
                self.local.blame(format!("nothing heard for {} ms", (limit * HUNG_FACTOR).as_millis()));
            self.local.out.push_back(Output::CloseSession(session.id, reason));
        }
        let due = |(_, peer): &(&NodeId, &Peer)| peer.session.is_some() && now.since(peer.last_sent) >= every;
        let due: Vec<NodeId> = self.local.peers.iter().filter(due).map(|(node, _)| *node).collect();
        let own_reign = self.own_reign();
        due.into_iter().for_each(|node| self.local.ping(node, own_reign));
    }
}

impl PeerInput {
    /// True for a ping, a pong or a padding frame. `own` is the receiver's slot, which identifies padding.
    pub(super) fn keeps_alive(&self, own: ReplicaSlot) -> bool {
        match self {
            Self::Msg(_, PeerMsg::Ping | PeerMsg::Pong) => true,
            Self::Msg(_, PeerMsg::Runs { kind, .. }) => *kind == RunsKind::Dirty(own),
            _ => false,
        }
    }

    /// True if the input only advances an ordinary client request, or is a ping or pong.
    pub(super) fn is_routine(&self) -> bool {
        use PeerMsg::{Flush, FlushAck, Intend, Ping, Pong, Stable, Write, WriteAck};
        matches!(
            self,
            Self::Msg(
                _,
                Intend { .. }
                    | Write { .. }
                    | WriteAck { .. }
                    | Flush { .. }
                    | FlushAck { .. }
                    | Stable { .. }
                    | Ping
                    | Pong
            )
        )
    }
}

/// True if the message acknowledges a request, which shows that this replica's messages reach the peer.
fn is_answer(msg: &PeerMsg) -> bool {
    use PeerMsg::{CompareResult, CopyAck, FlushAck, WriteAck};
    matches!(msg, WriteAck { .. } | CopyAck { .. } | CompareResult { .. } | FlushAck { .. })
}
