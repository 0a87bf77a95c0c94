//! Handover: the primary gives up its role as planned, for a move, a demote or a stop of its node.
//!
//! The primary stops serving, drains, flushes, and only then proposes; it serves again only after the
//! proposal is known to have failed, or after an epoch bump of its own has voided it [R18]. Requests that
//! arrive meanwhile are held; the change of reign drops them and closes their connections [R23].

use std::time::Duration;

use super::Primary;
use crate::replica::error::CommandError;
use crate::replica::io::{Event, HANDOVER_TIMEOUT};
use crate::replica::local::Local;
use crate::types::{Member, Nanos, ProposalKind};

/// How long a move waits for this replica's intent map to be cleared: an empty map makes the takeover quick.
const CLEAR_TIMEOUT: Duration = Duration::from_millis(150);

/// The phase of a handover. The primary starts no client request during a handover.
#[derive(Debug)]
pub(super) enum Handover {
    None,
    Draining {
        to: Option<Member>,
        since: Nanos,
    },
    Flushing {
        to: Option<Member>,
        since: Nanos,
    },
    Clearing {
        to: Option<Member>,
        until: Nanos,
    },
    /// The handover is proposed, or an epoch bump is proposed to cancel it.
    Proposed,
}

impl Handover {
    pub(crate) fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// True until the requests have drained.
    pub(super) fn lets_requests_run(&self) -> bool {
        matches!(self, Self::None | Self::Draining { .. })
    }

    pub(super) fn is_proposed(&self) -> bool {
        matches!(self, Self::Proposed)
    }
}

impl Primary {
    /// Stops serving, and begins to hand the primary role to the member `to`, or to demote if `to` is `None`.
    pub(crate) fn start_handover(&mut self, local: &Local, to: Option<Member>) -> Result<(), CommandError> {
        self.free_to_change()?;
        self.handover = Handover::Draining { to, since: local.now };
        Ok(())
    }

    /// Refuses a planned change unless this primary serves and no other change is under way.
    pub(crate) fn free_to_change(&self) -> Result<(), CommandError> {
        if !self.serving() {
            return Err(CommandError::TakingOver);
        }
        if !self.handover.is_none() || self.pending.is_some() || self.removal.is_some() {
            return Err(CommandError::Busy);
        }
        Ok(())
    }

    pub(crate) fn pump_handover(&mut self, local: &mut Local) {
        match self.handover {
            Handover::None | Handover::Proposed => {}
            Handover::Draining { to, since } | Handover::Flushing { to, since } => {
                if local.now.since(since) > HANDOVER_TIMEOUT || local.failure.is_some() {
                    return self.resume(local, "requests did not drain in time");
                }
                let drained = self.started() == 0 && self.held.is_empty() && self.parts.is_empty();
                if drained && self.flushed() == Some(self.last_seq()) {
                    // No intent bit is cleared while members may differ, so do not wait in that case. The next primary
                    // compares the regions that stay set.
                    let wait = if self.unequal.is_empty() { CLEAR_TIMEOUT } else { Duration::ZERO };
                    let until = local.now.after(wait);
                    self.handover = Handover::Clearing { to, until };
                    self.tell_stable(local, true);
                } else if drained {
                    self.handover = Handover::Flushing { to, since };
                    self.flush_wanted = true;
                    self.pump_flush(local);
                }
            }
            Handover::Clearing { to, until } => {
                self.clear_intents(local, true);
                let busy = self.pending.is_some();
                if (!local.metadata.intent().is_empty() && local.now < until) || busy {
                    return;
                }
                self.handover = Handover::Proposed;
                self.propose(local, to.map_or(ProposalKind::Demote, ProposalKind::Move));
            }
        }
    }

    /// Abandons the handover, if there is one, so that this primary serves again.
    pub(super) fn resume(&mut self, local: &mut Local, reason: &str) {
        if !self.handover.is_none() {
            self.handover = Handover::None;
            local.event(Event::StoppedServing(format!(
                "the planned change was given up ({reason}); serving again"
            )));
        }
    }

    /// Resumes serving if a newer epoch of the same reign has voided the proposed move or demotion.
    pub(super) fn handover_after_config(&mut self, local: &mut Local) {
        if self.handover.is_proposed() && self.pending.is_none() {
            self.resume(local, "another change came first");
        }
    }

    /// For a stop: starts or continues a handover to a member that keeps running. Returns false if there is no such
    /// member.
    pub(crate) fn hands_over(&mut self, local: &mut Local) -> bool {
        let successor = local.other_members().into_iter().find(|m| local.stays(*m));
        let pending = self.pending.as_ref().map(|p| p.proposal.kind);
        let to = match (&self.handover, pending) {
            (
                Handover::Draining { to, .. } | Handover::Flushing { to, .. } | Handover::Clearing { to, .. },
                _,
            ) => *to,
            (Handover::Proposed, Some(ProposalKind::Move(to))) => Some(to),
            _ => None,
        };
        if to.is_some_and(|to| !local.stays(to)) {
            if self.handover.is_proposed() {
                return false; // the proposed successor is gone, and this replica no longer serves
            }
            self.handover = Handover::None;
        }
        if successor.is_some() && self.handover.is_none() {
            // This fails if another change is under way, and is then retried after that change.
            let _later = self.start_handover(local, successor);
            self.pump_handover(local);
        }
        successor.is_some()
    }
}
