//! Whether a session carries what is sent on it: pings, and what their answers say.
//!
//! A session goes silent when its other end is gone or hangs. It may also be deaf: what the other end says
//! arrives, and nothing that is sent to it does. That is how a path looks that loses large packets, since a
//! connection delivers nothing past what is lost. Pings and their answers keep their order, so counting both
//! tells how old the oldest unanswered one is.
//!
//! A primary sends a frame of full size ahead of a ping now and then ([`padding`]): the answer proves that writes
//! would arrive, too. No resync begins on a session that has not proven it.

use std::time::Duration;

use crate::types::{Nanos, NodeId, Reign, ReplicaSlot};
use crate::wire::{PeerMsg, Run, RunsKind, SessionId};

use super::Replica;
use super::io::Output;

/// A session silent for this many peer time-outs is ended. More than one, so that a member's removal, due
/// after one, is not put off by a reconnect.
const HUNG_FACTOR: u32 = 2;
/// How often a ping of full size is sent to prove a path that has worked.
pub(super) const FULL_SIZE_EVERY: Duration = Duration::from_secs(10);
/// Runs in a frame of full size: 16 KiB, more than any packet of a network between machines holds.
const PADDING_RUNS: u64 = 1024;

/// What was asked of a session, and answered.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Echo {
    sent: u64,
    heard: u64,
    /// Of the pings without an answer, one of the oldest: its number, and when it was sent.
    watched: Option<(u64, Nanos)>,
    /// The last ping of full size: its number, and when it was sent.
    full_size: Option<(u64, Nanos)>,
    proven: bool,
}

impl Echo {
    /// Frames of full size arrive at the other end.
    pub(super) fn carries_writes(&self) -> bool {
        self.proven
    }

    /// A ping has no answer yet.
    pub(super) fn waits(&self) -> bool {
        self.heard < self.sent
    }

    /// How long the other end has owed an answer to a ping.
    pub(super) fn unanswered(&self, now: Nanos) -> Duration {
        self.watched.map_or(Duration::ZERO, |(_, at)| now.since(at))
    }

    /// No frame of full size is known to have arrived, and one has been on its way for so long.
    pub(super) fn unproven(&self, now: Nanos) -> Duration {
        self.full_size.filter(|_| !self.proven).map_or(Duration::ZERO, |(_, at)| now.since(at))
    }

    /// An answer to something else has arrived: what was sent to the other end arrives, and pings queue behind it.
    pub(super) fn moves(&mut self, now: Nanos) {
        if let Some((_, since)) = &mut self.watched {
            *since = now;
        }
    }

    fn sends(&mut self, now: Nanos, full_size: bool) {
        self.sent += 1;
        self.watched = self.watched.or(Some((self.sent, now)));
        if full_size {
            self.full_size = Some((self.sent, now));
        }
    }

    /// True if that is the first proof that writes would arrive.
    fn hears(&mut self) -> bool {
        self.heard += 1;
        self.watched = self.watched.filter(|(number, _)| *number > self.heard);
        let proves = !self.proven && self.full_size.is_some_and(|(number, _)| number <= self.heard);
        self.proven |= proves;
        proves
    }

    fn wants_full_size(&self, now: Nanos) -> bool {
        self.full_size.is_none_or(|(_, at)| now.since(at) >= FULL_SIZE_EVERY)
    }
}

/// A frame of full size that says nothing: a bitmap for the replica that gets it. A replica keeps none for itself,
/// so every version ignores it.
fn padding(reign: Reign, of: ReplicaSlot) -> PeerMsg {
    let runs = (0..PADDING_RUNS).map(|n| Run { start: 2 * n, count: 1 }).collect();
    PeerMsg::Runs { reign, kind: RunsKind::Dirty(of), runs, last: true }
}

impl Replica {
    /// Asks a peer whether it hears this replica; as a primary, with a frame of full size now and then.
    pub(super) fn ping(&mut self, node: NodeId) {
        let (now, reign) = (self.now, self.primary.as_ref().map(|p| p.reign));
        let peer = self.peers.get_mut(&node).expect("only a known replica is asked");
        let session = peer.session.expect("only a connected replica is asked");
        let (slot, full_size) = (peer.slot, peer.echo.wants_full_size(now));
        peer.last_sent = now;
        peer.echo.sends(now, reign.is_some() && full_size);
        if let Some(reign) = reign.filter(|_| full_size) {
            self.send(session.id, padding(reign, slot));
        }
        self.send(session.id, PeerMsg::Ping);
    }

    /// Answers a ping. A secondary at rest needs none of its own then.
    pub(super) fn pinged(&mut self, session: SessionId, node: NodeId) {
        self.send(session, PeerMsg::Pong);
        if self.primary.is_none()
            && self.rests()
            && let Some(peer) = self.peers.get_mut(&node)
        {
            peer.last_sent = self.now;
        }
    }

    /// The peer has answered a ping.
    pub(super) fn pong(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            self.news |= peer.echo.hears(); // a resync may begin
        }
    }

    /// Keeps silent sessions known to be alive, and ends those that stay silent: whoever hangs behind one
    /// is not connected, whatever its socket says.
    pub(super) fn tick_peers(&mut self) {
        let limit = self.settings().peer_timeout;
        let (now, every) = (self.now, self.ping_pause(self.rests()));
        let hung = self.peers.values().filter(|peer| peer.silence(now) >= limit * HUNG_FACTOR);
        let hung: Vec<_> = hung.filter_map(|peer| peer.session).collect();
        for session in hung {
            self.session_down(session.id);
            let reason = format!("nothing heard for {} ms", (limit * HUNG_FACTOR).as_millis());
            self.out.push_back(Output::CloseSession(session.id, reason));
        }
        let due = |(_, peer): &(&NodeId, &super::peer::Peer)| {
            peer.session.is_some() && now.since(peer.last_sent) >= every
        };
        let due: Vec<NodeId> = self.peers.iter().filter(due).map(|(node, _)| *node).collect();
        due.into_iter().for_each(|node| self.ping(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Nanos {
        Nanos(millis * 1_000_000)
    }

    #[test]
    fn an_answer_settles_the_pings_up_to_it_and_no_later_one() {
        let mut echo = Echo::default();
        echo.sends(at(0), false);
        echo.sends(at(250), true);
        assert_eq!(echo.unanswered(at(300)), Duration::from_millis(300));
        assert!(!echo.hears(), "the answer was to the small one");
        assert_eq!(echo.unproven(at(300)), Duration::from_millis(50));
        echo.sends(at(500), false);
        assert_eq!(echo.unanswered(at(600)), Duration::from_millis(100));
        assert!(echo.hears() && echo.carries_writes());
        assert_eq!(echo.unproven(at(900)), Duration::ZERO);
    }

    #[test]
    fn a_ping_that_waits_behind_answered_writes_makes_nobody_deaf() {
        let mut echo = Echo::default();
        echo.sends(at(0), false);
        for millis in (100..=5000).step_by(100) {
            echo.moves(at(millis));
        }
        assert_eq!(echo.unanswered(at(5100)), Duration::from_millis(100));
    }
}
