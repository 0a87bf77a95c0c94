//! A job's questions to the other replicas, and the write of the content that it gets.

use std::time::Duration;

use super::job::{Answer, Asked, Cause, Job, OwnCopy, Piece, Step};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{ClientError, ClientOp, DiskOp, Event, Mismatch};
use crate::replica::local::Local;
use crate::replica::local::disk::{DiskPurpose, Summed};
use crate::replica::local::ids::JobId;
use crate::replica::primary::{Primary, Reach};
use crate::types::{BlockSums, NodeId, Sum};
use crate::wire::{Payload, PeerMsg, SessionId, UNCHECKED};

/// How long a job waits for the answer of a replica outside the ack set. For a block in doubt, it also waits until so
/// long after the start of the reign for such a replica to connect [C3].
pub(super) const OUTSIDER_TIMEOUT: Duration = Duration::from_secs(2);

impl Piece {
    /// Where content with this sum is written for block `n`, and what becomes of the block. Content that has the
    /// recorded sum sets no intent bit, so that a crash puts no further blocks in doubt. Other replicas may lack any
    /// other content. So may one that was resynced while the block was bad [C9].
    pub(super) fn treatment(&self, local: &Local, n: usize, sum: Sum) -> (Reach, Mismatch) {
        let is_known = sum == self.checks()[n].stored && !local.sums.is_given_up(self.block(n));
        (
            if is_known { Reach::HereUnmarked } else { Reach::Everywhere },
            if local.sums.is_in_doubt(self.block(n).start.0) { Mismatch::Settled } else { Mismatch::Healed },
        )
    }
}

impl Job {
    /// Has the sums of the content computed.
    pub(super) fn prove(&mut self, local: &mut Local, id: JobId, from: Option<NodeId>) {
        self.step = Step::Prove(from);
        let content = self.content.expect("only content is proven");
        local.put_disk(DiskOp::SumsOf(content), DiskPurpose::SumsOf(Summed::Remedy(id)), None);
    }
}

impl Primary {
    /// True if the answer to this question still counts.
    pub(super) fn awaits(&self, local: &Local, job: &Job, node: NodeId, asked: Asked) -> bool {
        let hears_outsider = job.piece.goes_by_sums() && local.now.since(asked.since) < OUTSIDER_TIMEOUT;
        (self.acks.contains_key(&node) || hears_outsider)
            && self.reported_session(local, node) == Some(asked.session)
    }

    /// Asks each connected replica that has not been asked in its present session.
    pub(super) fn ask_for_sums(&mut self, local: &mut Local, id: JobId) {
        for node in Vec::from_iter(local.peers.keys().copied()) {
            let session = self.reported_session(local, node);
            let piece = &mut self.repairs.job(id).piece;
            if piece.asked.get(&node).map(|(asked, _)| asked.session) == session {
                continue;
            }
            piece.asked.remove(&node);
            if let Some(session) = session {
                let request = local.request_id();
                piece.asked.insert(node, (Asked { session, request, since: local.now }, None));
                local.send(
                    session,
                    PeerMsg::SumsRequest { reign: self.reign, id: request, blocks: piece.blocks },
                );
            }
        }
    }

    /// Handles a `SumsReply`. An empty list means that the replica cannot read all blocks of the piece.
    pub(crate) fn sums_answered(
        &mut self,
        local: &mut Local,
        node: NodeId,
        request: u64,
        same_boot: bool,
        mut sums: Vec<BlockSums>,
    ) {
        let is_meant =
            |job: &Job| job.piece.asked.get(&node).is_some_and(|(asked, _)| asked.request == request);
        let Some((&id, job)) = self.repairs.jobs.iter_mut().find(|(_, job)| is_meant(job)) else { return };
        if sums.len() != job.piece.checks().len() {
            if matches!(job.step, Step::Judge) && job.halve() {
                return self.next_piece(local, id);
            }
            sums = vec![BlockSums::NOTHING; job.piece.checks().len()];
        }
        job.piece.asked.entry(node).and_modify(|(_, answer)| *answer = Some(Answer { same_boot, sums }));
    }

    /// Asks a replica for the content of the run.
    pub(super) fn fetch(&mut self, local: &mut Local, id: JobId, node: NodeId, session: SessionId) {
        let job = self.repairs.job(id);
        let request = local.request_id() | if job.piece.goes_by_sums() { UNCHECKED } else { 0 };
        job.step = Step::Fetch(node, Asked { session, request, since: local.now });
        local.send(session, PeerMsg::ReadRequest { reign: self.reign, id: request, blocks: job.piece.run() });
    }

    /// Handles a `ReadReply`.
    pub(crate) fn fetched(
        &mut self,
        local: &mut Local,
        node: NodeId,
        request: u64,
        payload: Option<Payload>,
    ) {
        let is_meant = |job: &Job| match job.step {
            Step::Fetch(_, asked) => asked.request == request && self.awaits(local, job, node, asked),
            _ => false,
        };
        let found = self.repairs.jobs.iter().find(|(_, job)| is_meant(job) && local.failure.is_none());
        let Some((&id, _)) = found else { return local.release_payload(payload) };
        let job = self.repairs.job(id);
        let len = local.geometry.bytes_of(job.piece.run()).len;
        let Some(payload) = payload.filter(|payload| u64::from(payload.len) == len) else {
            local.release_payload(payload);
            // The replica has read the run a moment ago, so it may still have a part of it.
            if job.piece.wanted.len() > 1 && job.halve() {
                return self.next_piece(local, id);
            }
            job.piece.refused.insert(node);
            return job.pass_over(node, |_| true);
        };
        local.release_payload(job.content.replace(payload));
        job.source = Some(node);
        match (&job.piece.own, job.cause) {
            (OwnCopy::Checked { .. }, _) => job.prove(local, id, Some(node)),
            // With an intent bit, the next resync would copy the region's other wrong blocks to the good replicas.
            (_, Cause::Outvoted(_)) => self.write_run(local, id, Reach::HereUnmarked, None),
            _ => self.write_run(local, id, Reach::Here, None),
        }
    }

    /// Handles the sums of the content that was fetched or offered: those of one kind, and then the other [C5, C15].
    pub(crate) fn remedy_summed(&mut self, local: &mut Local, id: JobId, values: &[u32]) {
        let Some(job) = self.repairs.jobs.get_mut(&id) else { return };
        if local.failure.is_some() {
            return;
        }
        let Step::Prove(from) = job.step else {
            unreachable!("a job has asked for sums during {:?}", job.step)
        };
        let wanted = &job.piece.wanted;
        let is_wrong =
            |n| values.iter().skip(n).step_by(wanted.len()).all(|value| Sum::of(*value) != wanted[n]);
        let wrong = Vec::from_iter((0..wanted.len()).map(is_wrong));
        if wrong.contains(&true) && (from.is_some() || !mutated(Mutation::C15)) {
            local.release_payload(job.content.take());
            job.step = Step::Judge;
            // These blocks have changed on that disk since they were read. Perhaps another replica has them.
            return from.into_iter().for_each(|node| job.pass_over(node, |n| wrong[n]));
        }
        let (reach, outcome) = job.piece.treatment(local, job.piece.next, wanted[0]);
        // What a crash has left is no fault of the disk.
        job.source.take_if(|_| outcome == Mismatch::Settled);
        job.piece.run().iter().for_each(|block| local.sums.count_damage(block.range(), local.now));
        self.write_run(local, id, reach, Some(outcome));
    }

    pub(super) fn write_run(
        &mut self,
        local: &mut Local,
        id: JobId,
        reach: Reach,
        outcome: Option<Mismatch>,
    ) {
        let job = self.repairs.job(id);
        job.step = Step::Write(outcome);
        let blocks = job.piece.run();
        let content = job.content.expect("only content is written");
        if reach == Reach::Everywhere {
            self.mark_repair(local, blocks);
        }
        self.write_for(local, id, blocks, content, reach);
    }

    /// Called when the write of the run is committed, or has failed on the only member.
    pub(crate) fn job_has_written(&mut self, local: &mut Local, id: JobId, error: Option<ClientError>) {
        let job = self.repairs.job(id);
        let Step::Write(outcome) = job.step else { unreachable!("a job has written during {:?}", job.step) };
        let blocks = job.piece.run();
        let content = job.content.take();
        match (outcome, error) {
            (Some(outcome), None) => local.report_mismatch(blocks, outcome),
            (Some(_), Some(_)) => {
                blocks
                    .iter()
                    .zip(&job.piece.wanted)
                    .for_each(|(block, sum)| local.sums.condemn(block.range(), *sum));
                job.note_bad();
            }
            (None, Some(_)) => job.error = error,
            (None, None) if matches!(job.cause, Cause::Outvoted(_)) => {}
            (None, None) => {
                local.event(Event::Repaired { blocks });
                // A disk that has failed a read may take long to fail the next one.
                if blocks == job.blocks
                    && job.waiter.is_some_and(|op| self.ops[&op].request.op == ClientOp::Read)
                {
                    return self.end_job(local, id, content);
                }
            }
        }
        local.release_payload(content);
        job.piece.next += job.piece.wanted.len();
        job.step = Step::Judge;
        if job.piece.next < job.piece.checks().len() {
            self.advance_job(local, id)
        } else {
            self.next_piece(local, id)
        }
    }
}
