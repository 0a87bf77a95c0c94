//! The operator's commands to a replica. A command that is refused returns its error at once.

use super::Replica;
use super::io::VerifyMode;
use super::local::force::PendingForce;
use crate::replica::error::CommandError;
use crate::types::{BlockIndex, BlockRange, Epoch, Member, Nanos, NodeId, ReplicaReport};
use crate::wire::Payload;

impl Replica {
    /// Begins to hand the primary role to the member on `to`. The move is complete when a config names the new primary.
    ///
    /// # Errors
    /// Why the move cannot begin.
    pub fn begin_move(&mut self, now: Nanos, to: NodeId) -> Result<(), CommandError> {
        self.advance(now, true);
        let member = self
            .local
            .config
            .as_ref()
            .and_then(|c| c.member(to))
            .ok_or(CommandError::SuccessorNotInSync(to))?;
        if member == self.local.me {
            return Err(CommandError::SuccessorIsPrimary(to));
        }
        if self.local.session_member(to) != Some(member) {
            return Err(CommandError::SuccessorNotConnected(to));
        }
        self.begin_handover(Some(member))
    }

    /// Begins to give the primary role up without a successor.
    ///
    /// # Errors
    /// Why the demotion cannot begin.
    pub fn begin_demote(&mut self, now: Nanos) -> Result<(), CommandError> {
        self.advance(now, true);
        self.begin_handover(None)
    }

    fn begin_handover(&mut self, to: Option<Member>) -> Result<(), CommandError> {
        let primary = self.primary.as_mut().ok_or(CommandError::NotPrimary)?;
        primary.start_handover(&self.local, to)?;
        self.maintain();
        Ok(())
    }

    /// Begins to remove the member on `node` from the in-sync set and its replica from the volume, in one change [R9].
    /// The removal is complete when a config without that replica arrives. If another change commits first, the caller
    /// must request the removal again.
    ///
    /// # Errors
    /// Why the removal cannot begin.
    pub fn begin_removal(&mut self, now: Nanos, node: NodeId) -> Result<(), CommandError> {
        self.advance(now, true);
        let primary = self.primary.as_mut().ok_or(CommandError::NotPrimary)?;
        primary.free_to_change()?;
        if node == self.local.me.node {
            return Err(CommandError::RemovesPrimary(node));
        }
        let member = self.local.config.as_ref().and_then(|c| c.member(node));
        let member = member.ok_or(CommandError::RemovesNoMember(node))?;
        primary.begin_to_remove(
            &mut self.local,
            member,
            true,
            "an operator takes its replica out of the volume".into(),
        );
        self.maintain();
        Ok(())
    }

    /// Begins a verification pass over `ranges`, which must be ascending. The pass ends with
    /// [`Output::Verified`](super::Output::Verified). It begins no new work after a second, so it may cover only the
    /// first part of the ranges.
    ///
    /// # Errors
    /// Why the pass cannot begin.
    pub fn begin_verify(
        &mut self,
        now: Nanos,
        ranges: Vec<BlockRange>,
        mode: VerifyMode,
    ) -> Result<(), CommandError> {
        self.advance(now, true);
        let primary = self.primary.as_mut().ok_or(CommandError::NotServing)?;
        primary.begin_pass(&self.local, ranges, mode)?;
        self.maintain();
        Ok(())
    }

    /// Begins to make the present content of the primary's bad blocks the volume's content, unless another replica can
    /// heal them. Returns these blocks. The work is over when [`Replica::status`] no longer counts them as bad.
    ///
    /// # Errors
    /// If this replica does not serve.
    pub fn begin_accept(&mut self, now: Nanos) -> Result<Vec<BlockRange>, CommandError> {
        self.advance(now, true);
        let blocks = self.primary.as_mut().ok_or(CommandError::NotServing)?.accept(&self.local)?;
        self.maintain();
        Ok(blocks)
    }

    /// Offers the content of a bad block, which comes from outside the cluster. The block is healed if the content has
    /// the recorded sum [C15]. The buffer belongs to the core from now on.
    pub fn offer(&mut self, now: Nanos, block: BlockIndex, content: Payload) {
        self.advance(now, true);
        match &mut self.primary {
            Some(primary) => primary.offer(&mut self.local, BlockRange { start: block, count: 1 }, content),
            None => self.local.release(content.buf),
        }
        self.maintain();
    }

    /// Suspends new resyncs into this copy for a forced promotion, and returns the copy's report.
    /// `discard_inconsistent` also accepts a copy whose resync did not finish. The suspension ends with
    /// [`Self::end_force`], with a newer epoch, or after 30 s.
    ///
    /// # Errors
    /// Why this copy cannot be promoted.
    pub fn begin_force(
        &mut self,
        now: Nanos,
        discard_inconsistent: bool,
    ) -> Result<ReplicaReport, CommandError> {
        self.advance(now, true);
        if let Some(failure) = self.local.failure.as_ref().map(|why| &why.text) {
            return Err(CommandError::Failed(failure.clone()));
        }
        let report = self.report();
        if report.inconsistent && !discard_inconsistent {
            return Err(CommandError::Inconsistent);
        }
        let epoch = self.local.config.as_ref().map_or(Epoch(0), |c| c.epoch);
        self.local.pending_force = Some(PendingForce { epoch, since: now, discard_inconsistent });
        self.maintain();
        Ok(report)
    }

    /// Reports that the forced promotion was refused, so resyncs may begin again.
    pub fn end_force(&mut self, now: Nanos) {
        self.advance(now, true);
        self.local.pending_force = None;
        self.maintain();
    }
}
