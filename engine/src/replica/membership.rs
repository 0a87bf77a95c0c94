//! Who is in sync: what the primary proposes, and what it does while it does not know the outcome.
//!
//! - Nobody but the primary proposes a change of membership [R9].
//! - A member is proposed for removal only after this replica has flushed everything that it acknowledged
//!   itself; from before that flush until the fate is known, a write is stable before it is acknowledged if
//!   this replica would be alone [R9, R14].
//! - The ack set holds every replica of any in-sync set that is or could be committed: a joiner enters
//!   before its join is proposed and leaves only when that proposal is known to have failed; a lost member
//!   leaves only when its removal is committed.
//! - One proposal at a time; one of unknown fate is put out again under the same id.

use std::time::Duration;

use crate::mutation::{Mutation, mutated};
use crate::types::{ConfigView, Member, Nanos, NodeId, Proposal, ProposalId, ProposalKind, ProposalOutcome};
use crate::wire::STOPPING;

use super::Replica;
use super::flusher::FlushTicket;
use super::io::Event;
use super::primary::{IS_PRIMARY, Pending, Phase, Primary};
use super::resync::Target;

/// A write that a member leaves unanswered for this many peer time-outs makes it slow. More than one,
/// because a disk may stall for longer than a link may be silent. Half as many for each time that it failed its
/// clients lately, but no fewer than the least.
const SLOW_FACTOR: u32 = 8;
const SLOW_FACTOR_MIN: u32 = 2;
/// How long a member that stops stays in the set.
const STOPPING_GRACE: Duration = Duration::from_millis(250);
/// Wait before a refused or unknown proposal is followed by another.
const RETRY: Duration = Duration::from_millis(200);
/// Why a primary has a config: one made it primary, and only a newer one takes its place.
const HAS_CONFIG: &str = "a primary has a config";

/// A removal being prepared.
#[derive(Debug)]
pub(super) struct Removal {
    member: Member,
    /// An operator wants its replica out of the volume, too, whether it works or not.
    replica: bool,
    /// Everything acknowledged here is stable once this is redeemed.
    flush: FlushTicket,
}

impl Primary {
    /// The member that is leaving the set, or may be.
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

impl Replica {
    /// Begins to take the member on `node` out of the in-sync set and its replica out of the volume, in one change
    /// [R9]. That it has happened shows as a config. If another change comes first, it has to be asked for again.
    ///
    /// # Errors
    /// A sentence that says why this can't be done now.
    pub fn begin_removal(&mut self, now: Nanos, node: NodeId) -> Result<(), String> {
        self.advance(now, true);
        self.free_to_change()?;
        if node == self.me.node {
            return Err(format!("{node} is primary; move the role to another member first"));
        }
        let member = self.config.as_ref().and_then(|c| c.member(node));
        let member =
            member.ok_or_else(|| format!("{node} is not in sync, so nothing is asked of the primary"))?;
        self.begin_to_remove(member, true, "an operator takes its replica out of the volume".into());
        self.maintain();
        Ok(())
    }

    fn begin_to_remove(&mut self, member: Member, replica: bool, reason: String) {
        self.event(Event::Removing { node: member.node, reason });
        let flush = self.flusher.request();
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        primary.removal = Some(Removal { member, replica, flush });
    }

    /// Computes anew who must commit a write.
    pub(super) fn refresh_acks(&mut self) {
        let others = self.other_members();
        let Some(primary) = &mut self.primary else { return };
        let joining = primary.member_joining().filter(|_| !mutated(Mutation::R4));
        let leaving = primary.member_leaving().filter(|_| mutated(Mutation::RemoveBeforeCommit));
        let entered = primary.targets.iter().filter(|(_, t)| t.in_ack_set());
        primary.acks = entered
            .map(|(node, t)| (*node, t.incarnation))
            .chain(joining.map(|m| (m.node, m.incarnation)))
            .chain(others.iter().filter(|m| Some(**m) != leaving).map(|m| (m.node, m.incarnation)))
            .collect();
        self.retain_waiting();
        self.ask_for_waiting_repairs();
    }

    /// Still primary in the same reign; something else changed.
    pub(super) fn config_changed_as_primary(&mut self, old: Option<&ConfigView>) {
        let config = self.config.clone().expect(HAS_CONFIG);
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        // The epoch moved on: whatever was proposed under the old one has happened, or never will.
        if primary.pending.as_ref().is_some_and(|p| p.proposal.expected_epoch < config.epoch) {
            primary.pending = None;
        }
        primary.unequal.retain(|node| config.member(*node).is_some());
        primary.more_equal = true;
        // Whoever has joined may clear its intents, also when nothing is written any more [R5].
        primary.clearable_untold = true;
        if let Some(removal) = primary.removal.take_if(|r| !config.in_sync.contains(&r.member)) {
            debug_assert!(old.is_some_and(|o| o.in_sync.contains(&removal.member)));
        }
        self.targets_after_config(&config);
        self.hold_after_config();
        self.refresh_acks();
        for session in self.sessions() {
            self.send(session, crate::wire::PeerMsg::Config(Box::new(config.clone())));
        }
        let left = |m: &&Member| m.node != self.me.node && !config.in_sync.contains(m);
        let left: Vec<Member> =
            old.map(|o| o.in_sync.iter().filter(left).copied().collect()).unwrap_or_default();
        left.into_iter().for_each(|member| self.ask_anew(member));
    }

    /// What this run of a replica said of itself was true before it joined. Now that it has left it is judged by
    /// what it says from here on.
    fn ask_anew(&mut self, member: Member) {
        let reign = self.reign();
        if self.session_member(member.node) != Some(member) {
            return;
        }
        let peer = self.peers.get_mut(&member.node).expect("a session is one of a peer");
        peer.forget_report();
        if let Some(session) = peer.session {
            self.send(session.id, crate::wire::PeerMsg::Takeover { reign });
        }
    }

    pub(super) fn tick_primary(&mut self) {
        self.tick_resync();
    }

    pub(super) fn pump_membership(&mut self) {
        let Some(primary) = &self.primary else { return };
        if primary.pending.is_some() {
            return self.repeat_pending();
        }
        if self.now < primary.retry_after || !self.config_usable() {
            return;
        }
        if self.failure.is_some() {
            return self.hand_over();
        }
        if let Some(removal) = &primary.removal {
            let (member, replica) = (removal.member, removal.replica);
            // The copy that goes may be the only good one of a block that is being mended.
            let mends = replica && primary.repair_asked(member.node).is_some();
            if !mends && self.flusher.redeemed(removal.flush) || mutated(Mutation::R9) {
                self.removal_flushed(member, replica);
            }
            return;
        }
        let gone = self.other_members().into_iter().find_map(|m| self.gone(m).map(|reason| (m, reason)));
        if let Some((member, reason)) = gone {
            return self.begin_to_remove(member, false, reason);
        }
        if !primary.hold.is_none() {
            return;
        }
        if let Some(member) = self.target_to_propose() {
            self.propose(ProposalKind::Join(member));
            self.refresh_acks();
        }
    }

    fn removal_flushed(&mut self, member: Member, replica: bool) {
        self.primary.as_mut().expect(IS_PRIMARY).removal = None;
        if replica || self.gone(member).is_some() {
            self.propose(if replica { ProposalKind::Drop(member) } else { ProposalKind::Remove(member) });
            if mutated(Mutation::RemoveBeforeCommit) {
                self.refresh_acks();
            }
        }
    }

    /// True if `node` is a member that follows this reign, and nothing speaks for its removal.
    pub(super) fn is_well(&self, node: NodeId) -> bool {
        let stays = |member| self.stopping_for(member).is_none();
        self.reported_session(node).is_some() && self.session_member(node).is_some_and(stays)
    }

    /// Why a member should be removed, if it should.
    fn gone(&self, member: Member) -> Option<String> {
        let limit = self.settings().peer_timeout;
        let peer = self.peers.get(&member.node)?;
        if let Some(reason) = &peer.failed {
            return Some(format!("it failed: {reason}"));
        }
        // Whoever stops, too, has no use for a smaller set. So a member gets a moment, in which it goes on
        // answering: when all nodes are stopped at once, each of them may come back first [R6].
        if self.stop.is_no() && self.stopping_for(member).is_some_and(|time| time >= STOPPING_GRACE) {
            return Some(STOPPING.into());
        }
        match peer.session {
            Some(session)
                if session.incarnation != member.incarnation && !mutated(Mutation::RestartedInSync) =>
            {
                Some("it restarted".into())
            }
            Some(_) => self.unresponsive(member.node),
            // A closed connection is a stronger sign than silence; half the time to come back.
            None if self.now.since(peer.down_since) >= limit / 2 => {
                Some(format!("no connection for {} ms", (limit / 2).as_millis()))
            }
            None => None,
        }
    }

    /// Why a connected replica holds up what waits for it, if it does: it is silent, or it answers pings
    /// and nothing else.
    pub(super) fn unresponsive(&self, node: NodeId) -> Option<String> {
        let limit = self.settings().peer_timeout;
        let peer = self.peers.get(&node)?;
        if peer.silence(self.now) >= limit {
            return Some(format!("nothing heard of it for {} ms", limit.as_millis()));
        }
        // Less than the time after which a deaf end closes the session, which would hide that from here.
        let deaf = peer.echo.unanswered(self.now);
        if deaf >= limit * 3 / 2 {
            return Some(format!(
                "what is sent to it has not arrived for {} ms, and what it sends does; if small packets pass and \
                 large ones do not, look at the MTU of both ends and of what lies between",
                deaf.as_millis()
            ));
        }
        let primary = self.primary.as_ref()?;
        let write = primary.parts.values().find(|p| p.waiting.contains(node)).map(|p| p.started);
        let flush = primary.round.as_ref().filter(|r| r.waiting.contains(node)).map(|r| r.started);
        let target = primary.targets.get(&node);
        let asked = |t: &Target| t.requests.values().map(|r| r.asked).chain(t.owed.values().copied()).min();
        let request = target.and_then(asked);
        // `down_since` is when the session came up, if there is one.
        let call = match primary.phase {
            _ if peer.reported == Some(primary.reign) => None,
            Phase::TakingOver { since, .. } => Some(since.max(peer.down_since)),
            Phase::Serving => primary.unequal.contains(&node).then_some(peer.down_since),
        };
        let asked = [
            (write, "a write"),
            (flush, "a flush"),
            (request, "a block to compare or copy"),
            (call, "a take-over"),
            (primary.repair_asked(node), "a block to mend another"),
        ];
        let (since, what) = asked.into_iter().filter_map(|(at, what)| Some((at?, what))).min()?;
        let waited = self.now.since(since);
        let factor =
            SLOW_FACTOR.checked_shr(peer.backoff.failures(self.now)).unwrap_or(0).max(SLOW_FACTOR_MIN);
        (waited >= limit * factor).then(|| format!("{what} unanswered for {} ms", waited.as_millis()))
    }

    /// The own disk failed: a connected member takes over, if there is one.
    fn hand_over(&mut self) {
        let connected = |m: &Member| {
            self.session_member(m.node) == Some(*m)
                && self.peers.get(&m.node).is_some_and(|p| p.failed.is_none())
        };
        if let Some(member) = self.other_members().into_iter().find(connected) {
            self.propose(ProposalKind::HandOver(member));
        }
    }

    pub(super) fn primary_failed(&mut self) {
        if let Some(primary) = &mut self.primary {
            primary.removal = None;
            self.event(Event::StoppedServing("this replica failed".into()));
        }
    }

    /// Puts a proposal out under the present epoch.
    pub(super) fn propose(&mut self, kind: ProposalKind) {
        let config = self.config.as_ref().expect(HAS_CONFIG);
        let id = self.next_proposal;
        let proposal =
            Proposal { id, volume: config.volume, expected_epoch: config.epoch, by: self.me, kind };
        self.next_proposal = ProposalId(id.0 + 1);
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        assert!(primary.pending.is_none(), "two proposals at once");
        primary.pending = Some(Pending { proposal, again: None });
        self.out.push_back(super::Output::Propose(proposal));
    }

    fn repeat_pending(&mut self) {
        let (now, failed) = (self.now, self.failure.is_some());
        let Some(primary) = &mut self.primary else { return };
        let Some(pending) = primary.pending.as_mut().filter(|p| p.again.is_some_and(|at| at <= now)) else {
            return;
        };
        pending.again = None;
        let proposal = pending.proposal;
        if failed && matches!(proposal.kind, ProposalKind::Drop(_)) {
            // The copy that was to go is needed now. Under the same epoch only one of the two takes effect.
            primary.pending = None;
            return self.propose(ProposalKind::Bump);
        }
        self.out.push_back(super::Output::Propose(proposal));
    }

    pub(super) fn proposal_outcome(&mut self, id: ProposalId, outcome: ProposalOutcome) {
        let retry: Nanos = self.now.after(RETRY);
        let Some(primary) = &mut self.primary else { return };
        let Some(pending) = primary.pending.as_mut().filter(|p| p.proposal.id == id) else { return };
        match outcome {
            // The config that shows it comes separately, and ends the wait.
            ProposalOutcome::Applied => {}
            // Under another epoch its config ends the wait; under this one the change that it shall void
            // may still come, and nothing is served until it can't [R18].
            ProposalOutcome::Refused(_) if pending.proposal.kind == ProposalKind::Bump => {
                pending.again = Some(retry);
            }
            ProposalOutcome::Refused(reason) => {
                let kind = pending.proposal.kind;
                primary.pending = None;
                primary.retry_after = retry;
                self.proposal_refused(kind, &reason);
                self.refresh_acks();
            }
            ProposalOutcome::Unknown => {
                let kind = pending.proposal.kind;
                pending.again = Some(retry);
                self.proposal_unknown(kind);
            }
        }
    }

    fn proposal_refused(&mut self, kind: ProposalKind, reason: &str) {
        match kind {
            ProposalKind::Join(member) => self.join_refused(member.node),
            ProposalKind::Move(_) | ProposalKind::Demote => self.resume(reason),
            ProposalKind::Remove(_)
            | ProposalKind::Drop(_)
            | ProposalKind::HandOver(_)
            | ProposalKind::Bump => {}
        }
    }

    /// Only for the mutation that takes an unknown fate for a failure.
    fn give_planned_change_up(&mut self) {
        if let Some(primary) = &mut self.primary {
            primary.pending = None;
        }
        self.resume("its fate is not known");
    }

    /// A planned change whose fate is unknown is voided: an epoch bump under the same expected epoch
    /// commits only if it does not, and the other way round [R18].
    fn proposal_unknown(&mut self, kind: ProposalKind) {
        if matches!(kind, ProposalKind::Move(_) | ProposalKind::Demote) {
            if mutated(Mutation::R18) {
                return self.give_planned_change_up();
            }
            self.primary.as_mut().expect(IS_PRIMARY).pending = None;
            self.propose(ProposalKind::Bump);
        }
    }
}
