//! What the primary does about a disk that hangs while another replica's disk works.
//!
//! A member whose disk hangs is removed (`membership`). A primary whose own disk hangs hands its role over:
//!
//! 1. It sends a `Flush` to the members, as a *probe*.
//! 2. A member answers promptly. That shows that its disk works, and that every acknowledged write is stable there, so
//!    this member may become the only member [R9].
//! 3. The primary stops serving and answering, and proposes the handover. It serves again only if the proposal has
//!    failed or is void [R18].

use std::time::Duration;

use super::Primary;
use super::handover::Handover;
use crate::replica::io::Event;
use crate::replica::local::Local;
use crate::replica::peer::LateAnswer;
use crate::replica::stall::{CEILING_FACTOR, Owes, is_long_zero};
use crate::types::{Nanos, NodeId, ProposalKind};
use crate::wire::PeerMsg;

/// A flush that was sent to find a member whose disk works.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    id: u64,
    sent: Nanos,
    /// The count of acknowledged writes when the probe was sent. The probe covers no later write.
    writes_acked: u64,
}

/// The time within which a node that works answers a ping or a probe.
fn prompt(local: &Local) -> Duration {
    local.settings().peer_timeout / 4
}

impl Primary {
    /// Counts the stalls of the members' disks, and sends a probe if the local disk hangs.
    pub(crate) fn tick_hangs(&mut self, local: &mut Local) {
        let now = local.now;
        let peer_timeout = local.settings().peer_timeout;
        for node in local.peers.keys().copied().collect::<Vec<NodeId>>() {
            let owes = self.owes(local, node);
            local.peers.get_mut(&node).into_iter().for_each(|peer| peer.stall.tick(now, owes, peer_timeout));
        }
        if !self.wants_successor(local) {
            self.probe = None;
        } else if self.probe.is_none_or(|probe| now.since(probe.sent) >= peer_timeout * CEILING_FACTOR) {
            let reign = self.reign;
            let id = local.request_id();
            self.probe = Some(Probe { id, sent: now, writes_acked: local.writes_acked });
            for member in local.other_members() {
                let session =
                    if local.stays(member) { self.reported_session(local, member.node) } else { None };
                session.into_iter().for_each(|session| local.send(session, PeerMsg::Flush { reign, id }));
            }
        }
    }

    /// Which writes and flushes of clients wait for the disk of `node`.
    fn owes(&self, local: &Local, node: NodeId) -> Owes {
        let writes = || self.parts.values().filter(|part| part.waiting.contains(node));
        let flush = self.round.as_ref().filter(|round| round.waiting.contains(node));
        let answers_pings = self.reported_session(local, node).is_some()
            && local.peers[&node].echo.unanswered(local.now) < prompt(local);
        let is_long =
            writes().any(|part| part.payload.is_none() && is_long_zero(part.blocks, local.geometry));
        if writes().next().is_none() && flush.is_none() || is_long {
            Owes::Nothing
        } else if !answers_pings {
            Owes::Unknown
        } else if writes().any(|part| part.local_done)
            || flush.is_some_and(|f| local.flusher.redeemed(f.local))
        {
            Owes::Alone
        } else {
            Owes::Shared
        }
    }

    /// Why the member on `node` should be removed because its disk hangs, if it should.
    pub(super) fn hangs(&self, local: &Local, node: NodeId) -> Option<String> {
        let stall = &local.peers.get(&node)?.stall;
        let floor = local.settings().peer_timeout * 3 / 4;
        (stall.is_hang(local.now, floor) && self.owes(local, node) == Owes::Alone).then(|| {
            let ms = stall.present().as_millis();
            format!("its disk has answered nothing for {ms} ms, far longer than it usually takes")
        })
    }

    /// Called when the removal of `node` is proposed. If its disk answers soon after all, it was only slow, and gets
    /// more time from then on.
    pub(super) fn expect_late_answer(&self, local: &mut Local, node: NodeId) {
        let is_flush = self.round.as_ref().is_some_and(|round| round.waiting.contains(node));
        let now = local.now;
        let hangs = self.hangs(local, node).is_some();
        if let Some(peer) = local.peers.get_mut(&node)
            && hangs
        {
            peer.late = Some(LateAnswer { since: now.before(peer.stall.present()), is_flush });
        }
    }

    /// True if clients wait for the local disk, which hangs, and nothing else keeps this primary from handing over.
    fn wants_successor(&self, local: &Local) -> bool {
        let may_propose = local.config_usable() && local.now >= self.retry_after;
        let works = local.failure.is_none() && local.stop.is_no();
        self.has_requests() && local.disk_hangs() && works && may_propose && self.free_to_change().is_ok()
    }

    /// Handles a `FlushAck`: if it answers the probe in time, hands the primary role to the member on `node`.
    pub(super) fn probe_answered(&mut self, local: &mut Local, node: NodeId, id: u64) {
        let Some(probe) = self.probe.take_if(|probe| probe.id == id) else { return };
        // A late answer may mean that both disks hung together. The next tick then sends another probe.
        let works = local.now.since(probe.sent) <= prompt(local)
            && self.parts.values().all(|part| !part.waiting.contains(node));
        let successor = local.other_members().into_iter().find(|m| m.node == node && local.stays(*m));
        if let Some(successor) = successor
            && works
            && probe.writes_acked == local.writes_acked
            && self.wants_successor(local)
        {
            let reason =
                format!("its disk hangs while the disk of {node} answers, so it hands the role over");
            local.event(Event::StoppedServing(reason));
            self.handover = Handover::Proposed;
            self.propose(local, ProposalKind::HandOver(successor));
        }
    }
}
