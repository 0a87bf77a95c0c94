//! What the primary does when its own disk refuses a write [R36].
//!
//! The write waits, with its range lock. If another member commits it, the primary hands its role to that member, and
//! the client sends the write again. If the other members cannot write either, they are removed, and the client gets
//! the error as from a plain disk. All other requests go on meanwhile.

use super::Primary;
use super::handover::Handover;
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{ClientError, DiskErrorKind, Event};
use crate::replica::local::Local;
use crate::types::{Member, ProposalKind};
use crate::wire::WriteSeq;

impl Primary {
    /// True if no other replica could take over. A replica whose join is proposed could.
    pub(super) fn is_last(&self, local: &Local) -> bool {
        local.is_only_member() && self.member_joining().is_none() || mutated(Mutation::FailedTellsClients)
    }

    /// Handles the error of the local write of part `seq`.
    pub(super) fn write_refused(&mut self, local: &mut Local, seq: WriteSeq, kind: DiskErrorKind) {
        if self.is_last(local) {
            return self.tell_refusal(local, seq, kind);
        }
        self.refused.push((seq, kind));
        local.ail(kind, kind.of_writing("data"));
    }

    /// Ends the refused writes once no other member is left. True while some of them wait.
    pub(crate) fn pump_refused(&mut self, local: &mut Local) -> bool {
        if self.is_last(local) {
            for (seq, kind) in std::mem::take(&mut self.refused) {
                self.tell_refusal(local, seq, kind);
            }
        }
        !self.refused.is_empty()
    }

    /// Gives the client the error. The content of the blocks is then undefined. A resync target may have received the
    /// write and had its dirty bits cleared for it, so its resync restarts with these blocks marked dirty.
    fn tell_refusal(&mut self, local: &mut Local, seq: WriteSeq, kind: DiskErrorKind) {
        local.refusal = Some((kind, local.now));
        self.drop_all_targets(local);
        let part = self.parts.get_mut(&seq).expect("a write in flight exists");
        part.local_done = true;
        part.is_volatile = true;
        part.waiting.clear();
        let blocks = part.blocks;
        let error = match kind {
            DiskErrorKind::NoSpace => ClientError::NoSpace,
            DiskErrorKind::Io => ClientError::Io,
        };
        if let Some(op) = self.ops.get_mut(&part.op) {
            op.error = Some(error);
        }
        local.mark_missing(blocks);
        self.part_progress(local, seq);
    }

    /// True while this replica ails, and a member lacks a flush before it may become the only member [R9]. No flush
    /// counts while the members are unequal.
    pub(super) fn must_flush_to_yield(&self, local: &Local) -> bool {
        local.ailment.is_some() && !self.acks.is_empty() && self.unequal.is_empty() && !self.is_all_stable()
    }

    /// If this replica ails, proposes that a member takes over which has committed all refused writes. True if there is
    /// such a member. The primary serves again only if the proposal has failed or is void [R18].
    pub(super) fn yields(&mut self, local: &mut Local) -> bool {
        let Some(ailment) = local.ailment.as_ref() else {
            return false;
        };
        if self.must_flush_to_yield(local) {
            return false;
        }
        let lacks = |member: &Member| {
            self.refused.iter().any(|(seq, _)| self.parts[seq].waiting.contains(member.node))
        };
        let successor = local.other_members().into_iter().find(|m| self.is_well(local, m.node) && !lacks(m));
        let Some(successor) = successor else { return false };
        let reason = format!("it hands the role to {}, because {}", successor.node, ailment.reason.text);
        local.event(Event::StoppedServing(reason));
        self.removal = None;
        self.handover = Handover::Proposed;
        self.propose(local, ProposalKind::HandOver(successor));
        true
    }
}
