//! Changes of the in-sync set: what the primary proposes, and what it does while the outcome is unknown.
//!
//! - Only the primary proposes a change of membership [R9].
//! - The primary proposes a member's removal only after it has flushed its own disk. If the removal would leave it as
//!   the only member, then from before that flush until the outcome is known it makes each write stable before it
//!   acknowledges the write [R9, R14].
//! - The ack set holds every replica of any in-sync set that is or could be committed: a joiner enters
//!   before its join is proposed and leaves only when that proposal is known to have failed; a lost member
//!   leaves only when its removal is committed.
//! - There is one proposal at a time. A proposal with an unknown outcome is resubmitted under the same id.

use std::time::Duration;

use super::resync::ResyncTarget;
use super::{PendingProposal, Primary, TakeoverPhase};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{Event, Failure, Output};
use crate::replica::local::Local;
use crate::replica::local::flusher::FlushTicket;
use crate::replica::stall::CEILING_FACTOR;
use crate::types::{ConfigView, Member, Nanos, NodeId, Proposal, ProposalId, ProposalKind, ProposalOutcome};
use crate::wire::{PeerMsg, STOPPING};

/// A member that leaves a request unanswered for `CEILING_FACTOR` peer timeouts is removed as slow, whatever is usual
/// for its disk. That factor is halved for each time that the member recently stalled clients, down to this one.
const SLOW_FACTOR_MIN: u32 = 2;
/// How long a member that has announced its stop stays in the in-sync set before the primary removes it.
const STOPPING_GRACE: Duration = Duration::from_millis(250);
/// The delay before the next proposal, after a proposal was refused or its outcome was unknown.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Why a primary always has a config: a config made it primary, and is only ever replaced by a newer config.
const HAS_CONFIG: &str = "a primary has a config";

/// A removal being prepared.
#[derive(Debug)]
pub(super) struct Removal {
    member: Member,
    /// An operator also wants the member's replica removed from the volume, whether the member is healthy or not.
    replica: bool,
    /// The local flush that must complete before the removal is proposed [R9].
    flush: FlushTicket,
}

impl Primary {
    /// The member whose removal is being prepared or has been proposed.
    pub(super) fn member_leaving(&self) -> Option<Member> {
        let pending = self.pending.as_ref().and_then(|p| match p.proposal.kind {
            ProposalKind::Remove(member) | ProposalKind::Drop(member) => Some(member),
            _ => None,
        });
        pending.or(self.removal.as_ref().map(|r| r.member))
    }

    pub(super) fn member_joining(&self) -> Option<Member> {
        self.pending.as_ref().and_then(|p| match p.proposal.kind {
            ProposalKind::Join(member) => Some(member),
            _ => None,
        })
    }
}

impl Primary {
    pub(crate) fn begin_to_remove(
        &mut self,
        local: &mut Local,
        member: Member,
        replica: bool,
        reason: String,
    ) {
        debug_assert!(
            self.removal.is_none() && self.pending.is_none(),
            "two changes of the in-sync set at once"
        );
        debug_assert_ne!(member.node, local.me.node, "a primary removes itself");
        local.event(Event::Removing { node: member.node, reason });
        let flush = local.flusher.request();
        self.removal = Some(Removal { member, replica, flush });
    }

    /// Recomputes the ack set.
    pub(super) fn refresh_acks(&mut self, local: &mut Local) {
        let others = local.other_members();
        let joining = if mutated(Mutation::R4) { None } else { self.member_joining() };
        let leaving = if mutated(Mutation::RemoveBeforeCommit) { self.member_leaving() } else { None };
        let entered = self.targets.iter().filter(|(_, t)| t.in_ack_set());
        self.acks = entered
            .map(|(node, t)| (*node, t.incarnation))
            .chain(joining.map(|m| (m.node, m.incarnation)))
            .chain(others.iter().filter(|m| Some(**m) != leaving).map(|m| (m.node, m.incarnation)))
            .collect();
        self.retain_waiting(local);
    }

    /// Handles a new config in which this replica is still primary in the same reign.
    pub(crate) fn config_changed_as_primary(&mut self, local: &mut Local, old: Option<&ConfigView>) {
        let config = local.config.clone().expect(HAS_CONFIG);
        // A proposal that expected an older epoch has either committed or can never commit.
        if self.pending.as_ref().is_some_and(|p| p.proposal.expected_epoch < config.epoch) {
            self.pending = None;
        }
        self.unequal.retain(|node| config.member(*node).is_some());
        self.more_equal = true;
        // Send `Stable` again, so that a new member can clear its intents even if no further write comes [R5].
        self.clearable_untold = true;
        if let Some(removal) = self.removal.take_if(|r| !config.in_sync.contains(&r.member)) {
            debug_assert!(old.is_some_and(|o| o.in_sync.contains(&removal.member)));
        }
        let has_new_size = old.is_some_and(|old| old.geometry != config.geometry);
        self.targets_after_config(local, &config, has_new_size);
        self.handover_after_config(local);
        self.refresh_acks(local);
        for session in local.sessions() {
            local.send(session, PeerMsg::Config(Box::new(config.clone())));
        }
        let left = |m: &&Member| m.node != local.me.node && !config.in_sync.contains(m);
        let left: Vec<Member> =
            old.map(|o| o.in_sync.iter().filter(left).copied().collect()).unwrap_or_default();
        left.into_iter().for_each(|member| self.ask_anew(local, member));
    }

    /// Asks a removed member for a new report, because its last report describes its state before it joined.
    fn ask_anew(&self, local: &mut Local, member: Member) {
        let reign = local.reign();
        if local.session_member(member.node) != Some(member) {
            return;
        }
        let peer = local.peers.get_mut(&member.node).expect("a session is one of a peer");
        peer.forget_report();
        if let Some(session) = peer.session {
            local.send(session.id, PeerMsg::Takeover { reign });
        }
    }

    pub(crate) fn pump_membership(&mut self, local: &mut Local) {
        if self.pending.is_some() {
            return self.repeat_pending(local);
        }
        if local.now < self.retry_after || self.drops_store(local) || !local.config_usable() {
            return;
        }
        if local.failure.is_some() {
            return self.hand_over(local);
        }
        if self.yields(local) {
            return;
        }
        self.removal.take_if(|removal| local.counts_on(removal.member));
        if let Some(removal) = &self.removal {
            let member = removal.member;
            let replica = removal.replica;
            // Do not drop a replica from the volume while a read repair waits for its answer: that replica may hold the
            // only good copy of the block.
            let mends = replica && self.repairs.asked(member.node).is_some();
            if !mends && local.flusher.redeemed(removal.flush) || mutated(Mutation::R9) {
                self.removal_flushed(local, member, replica);
            }
            return;
        }
        let mut spare = local.other_members().into_iter().filter(|m| !local.counts_on(*m));
        let gone = spare.find_map(|m| self.gone(local, m).map(|reason| (m, reason)));
        if let Some((member, reason)) = gone {
            return self.begin_to_remove(local, member, false, reason);
        }
        if !self.handover.is_none() {
            return;
        }
        if let Some(member) = self.target_to_propose() {
            self.propose(local, ProposalKind::Join(member));
            self.refresh_acks(local);
        }
    }

    fn removal_flushed(&mut self, local: &mut Local, member: Member, replica: bool) {
        self.removal = None;
        if replica || self.gone(local, member).is_some() {
            self.expect_late_answer(local, member.node);
            self.propose(
                local,
                if replica { ProposalKind::Drop(member) } else { ProposalKind::Remove(member) },
            );
            if mutated(Mutation::RemoveBeforeCommit) {
                self.refresh_acks(local);
            }
        }
    }

    /// True if `node` follows this reign, has not failed, and is not stopping.
    pub(super) fn is_well(&self, local: &Local, node: NodeId) -> bool {
        let stays = |member| local.stopping_for(member).is_none();
        self.reported_session(local, node).is_some() && local.session_member(node).is_some_and(stays)
    }

    /// Why a member should be removed, if it should.
    fn gone(&self, local: &Local, member: Member) -> Option<String> {
        let limit = local.settings().peer_timeout;
        let peer = local.peers.get(&member.node)?;
        if let Some(reason) = &peer.failed {
            return Some(format!("it failed: {reason}"));
        }
        // A primary that is stopping too gains nothing from a smaller in-sync set. So a stopping member gets a grace
        // period, in which it keeps answering. If all nodes are stopped at once, all replicas then stay members, and
        // any node may come back first [R6].
        if local.stop.is_no() && local.stopping_for(member).is_some_and(|time| time >= STOPPING_GRACE) {
            return Some(STOPPING.into());
        }
        if local.stop.is_no()
            && peer.ended == Some(member.incarnation)
            && local.stopping_for(member).is_none()
        {
            return Some("its process has ended".into());
        }
        let late = match peer.session {
            Some(session)
                if session.incarnation != member.incarnation && !mutated(Mutation::RestartedInSync) =>
            {
                return Some("it restarted".into());
            }
            Some(_) => self.unresponsive(local, member.node).or_else(|| self.hangs(local, member.node)),
            // A closed connection is a stronger sign than silence, so the peer gets only half the timeout to reconnect.
            None if local.now.since(peer.down_since) >= limit / 2 => {
                Some(format!("no connection for {} ms", (limit / 2).as_millis()))
            }
            None => None,
        };
        late.map(|reason| local.blame(reason))
    }

    /// Why a connected replica counts as unresponsive, if it does: it is silent, does not answer pings, or leaves a
    /// request unanswered.
    pub(super) fn unresponsive(&self, local: &Local, node: NodeId) -> Option<String> {
        let limit = local.settings().peer_timeout;
        let peer = local.peers.get(&node)?;
        if peer.silence(local.now) >= limit {
            return Some(format!("nothing heard of it for {} ms", limit.as_millis()));
        }
        // A peer that receives nothing closes the session after two peer timeouts. This limit is shorter, so that the
        // primary reports the real cause instead of a closed session.
        let deaf = peer.echo.unanswered(local.now);
        if deaf >= limit * 3 / 2 {
            return Some(format!(
                "what is sent to it has not arrived for {} ms, and what it sends does; if small packets pass and \
                 large ones do not, look at the MTU of both ends and of what lies between",
                deaf.as_millis()
            ));
        }
        let write = self.parts.values().find(|p| p.waiting.contains(node)).map(|p| p.started);
        let flush = self.round.as_ref().filter(|r| r.waiting.contains(node)).map(|r| r.started);
        let target = self.targets.get(&node);
        let asked =
            |t: &ResyncTarget| t.requests.values().map(|r| r.asked).chain(t.owed.values().copied()).min();
        let request = target.and_then(asked);
        // While a session is up, `down_since` is when that session came up.
        let call = match self.phase {
            _ if peer.reported == Some(self.reign) => None,
            TakeoverPhase::TakingOver { since, .. } => Some(since.max(peer.down_since)),
            TakeoverPhase::Serving => self.unequal.contains(&node).then_some(peer.down_since),
        };
        let asked = [
            (write, "a write"),
            (flush, "a flush"),
            (request, "a block to compare or copy"),
            (call, "a take-over"),
            (self.repairs.asked(node), "a block to mend another"),
            (self.inspections.asked(node), "a block of the snapshot space"),
        ];
        let (since, what) = asked.into_iter().filter_map(|(at, what)| Some((at?, what))).min()?;
        let waited = local.now.since(since);
        let factor =
            CEILING_FACTOR.checked_shr(peer.backoff.failures(local.now)).unwrap_or(0).max(SLOW_FACTOR_MIN);
        (waited >= limit * factor).then(|| format!("{what} unanswered for {} ms", waited.as_millis()))
    }

    /// Proposes that a connected member takes over from this failed primary, if there is such a member.
    fn hand_over(&mut self, local: &mut Local) {
        let connected = |m: &Member| {
            local.session_member(m.node) == Some(*m)
                && local.peers.get(&m.node).is_some_and(|p| p.failed.is_none())
        };
        if let Some(member) = local.other_members().into_iter().find(connected) {
            self.propose(local, ProposalKind::HandOver(member));
        }
    }

    /// Submits a proposal under the current epoch.
    pub(super) fn propose(&mut self, local: &mut Local, kind: ProposalKind) {
        let config = local.config.as_ref().expect(HAS_CONFIG);
        let id = local.next_proposal;
        let proposal =
            Proposal { id, volume: config.volume, expected_epoch: config.epoch, by: local.me, kind };
        local.next_proposal = ProposalId(id.0 + 1);
        assert!(self.pending.is_none(), "two proposals at once");
        self.pending = Some(PendingProposal { proposal, again: None });
        local.out.push_back(Output::Propose(proposal));
    }

    fn repeat_pending(&mut self, local: &mut Local) {
        let now = local.now;
        let failed = local.failure.is_some() || local.ailment.is_some();
        let Some(pending) = self.pending.as_mut().filter(|p| p.again.is_some_and(|at| at <= now)) else {
            return;
        };
        pending.again = None;
        let proposal = pending.proposal;
        if failed && matches!(proposal.kind, ProposalKind::Drop(_)) {
            // This replica has failed or ails, so the copy that was to be dropped is needed. An epoch bump voids the
            // drop: only one proposal per epoch takes effect.
            self.pending = None;
            return self.propose(local, ProposalKind::Bump);
        }
        local.out.push_back(Output::Propose(proposal));
    }

    pub(crate) fn proposal_outcome(&mut self, local: &mut Local, id: ProposalId, outcome: ProposalOutcome) {
        let retry: Nanos = local.now.after(RETRY_INTERVAL);
        let Some(pending) = self.pending.as_mut().filter(|p| p.proposal.id == id) else { return };
        match outcome {
            // The resulting config arrives separately, and clears `pending`.
            ProposalOutcome::Applied => {}
            // If the epoch has changed, the new config clears `pending`. Otherwise the change that the bump should void
            // may still commit, so retry the bump and serve nothing until then [R18].
            ProposalOutcome::Refused(_) if pending.proposal.kind == ProposalKind::Bump => {
                pending.again = Some(retry);
            }
            ProposalOutcome::Refused(reason) => {
                let kind = pending.proposal.kind;
                self.pending = None;
                self.retry_after = retry;
                self.proposal_refused(local, kind, &reason);
                self.refresh_acks(local);
            }
            ProposalOutcome::Unknown => {
                let kind = pending.proposal.kind;
                pending.again = Some(retry);
                self.proposal_unknown(local, kind);
            }
        }
    }

    fn proposal_refused(&mut self, local: &mut Local, kind: ProposalKind, reason: &str) {
        match kind {
            ProposalKind::Join(member) => self.join_refused(member.node),
            ProposalKind::Move(_) | ProposalKind::Demote | ProposalKind::HandOver(_) => {
                self.resume(local, reason);
            }
            ProposalKind::Remove(_)
            | ProposalKind::Drop(_)
            | ProposalKind::DropStore(_)
            | ProposalKind::Bump => {}
        }
    }

    /// A deliberate bug for tests (`Mutation::R18`): resumes serving although the move or demotion may still commit.
    fn give_planned_change_up(&mut self, local: &mut Local) {
        self.pending = None;
        self.resume(local, "its fate is not known");
    }

    /// Voids a planned change whose outcome is unknown, by proposing an epoch bump under the same expected epoch. Only
    /// one of the two can commit [R18].
    fn proposal_unknown(&mut self, local: &mut Local, kind: ProposalKind) {
        // A primary that has failed never serves again, so it repeats its proposal instead.
        let may_resume = matches!(kind, ProposalKind::HandOver(_)) && local.failure.is_none();
        if may_resume || matches!(kind, ProposalKind::Move(_) | ProposalKind::Demote) {
            if mutated(Mutation::R18) {
                return self.give_planned_change_up(local);
            }
            self.pending = None;
            self.propose(local, ProposalKind::Bump);
        }
    }

    /// Fails this replica, which then hands its role over. A removal that it was preparing is not proposed.
    pub(crate) fn fail(&mut self, local: &mut Local, reason: Failure) {
        if local.fail(reason) {
            self.removal = None;
            local.event(Event::StoppedServing("this replica failed".into()));
        }
    }
}
