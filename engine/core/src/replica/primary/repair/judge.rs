//! Decides the next step for a piece. It runs again after each input until it can decide.
//!
//! Blocks that fail their sums get the remedy that the other replicas' sums allow. Without a remedy, a block in doubt
//! is adopted [C3], and any other block is listed as bad [C7]. An unreadable piece gets the content of a member [R20].

use std::task::Poll;

use super::copies::OUTSIDER_TIMEOUT;
use super::job::{Cause, Job, OwnCopy, Piece, Step};
use super::read;
use super::remedy::{self, Remedy, Standing, Testimony};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{ClientError, Digest, DiskErrorKind, DiskResult, Mismatch};
use crate::replica::local::Local;
use crate::replica::local::ids::JobId;
use crate::replica::primary::{Primary, Reach};
use crate::replica::walker::CHUNK_BLOCKS;
use crate::types::{BlockRange, BlockSums, NodeId, STORE_START, Sum, SuperblockTrust};

impl Primary {
    /// Handles a local read of a job.
    pub(crate) fn job_has_read(
        &mut self,
        local: &mut Local,
        id: JobId,
        result: Result<DiskResult, DiskErrorKind>,
        checks: &[BlockSums],
    ) {
        let Some(job) = self.repairs.jobs.get_mut(&id) else {
            return local.discard_read(result);
        };
        if local.failure.is_some() {
            return local.discard_read(result);
        }
        let failing = checks.iter().position(BlockSums::fails).zip(checks.iter().rposition(BlockSums::fails));
        match (job.step, result) {
            (Step::Accept, Ok(DiskResult::Read { payload, .. })) => {
                job.content = Some(payload);
                return self.write_run(local, id, Reach::Everywhere, Some(Mismatch::Accepted));
            }
            (Step::Accept, _) => job.cause = Cause::Suspect,
            (_, Err(_)) => {}
            (_, result) => {
                local.discard_read(result);
                let Some((first, last)) = failing else { return self.next_piece(local, id) };
                let blocks = BlockRange::between(job.piece.block(first).start.0, job.piece.block(last).end());
                let sums = checks[first..=last].to_vec();
                let generation = local.sums.generation(blocks);
                job.piece = Piece::new(blocks, OwnCopy::Checked { sums, generation });
            }
        }
        job.step = Step::Judge;
        self.judge(local, id);
    }

    pub(super) fn judge(&mut self, local: &mut Local, id: JobId) {
        let job = self.repairs.job(id);
        match job.piece.own {
            _ if job.cause == Cause::NotKept => self.judge_disk(local, id),
            OwnCopy::Unreadable | OwnCopy::Overruled(_) => self.find_member(local, id),
            OwnCopy::Checked { generation, .. } => {
                let is_void = generation.is_none() || generation != local.sums.generation(job.piece.blocks);
                if is_void || self.judge_blocks(local, id).is_ready() {
                    self.next_piece(local, id);
                }
            }
        }
    }

    /// A disk that loses what is written is as bad as one that cannot be written, so another member takes over. The
    /// last member must not be one that has failed [R36].
    fn judge_disk(&mut self, local: &mut Local, id: JobId) {
        if local.is_only_member() {
            self.give_up(local, id);
        } else if !self.may_be_alone(local) {
            let why = "a block that was rewritten cannot be read again; the role is handed over, mend the disk and \
                       restart the node, it will be resynced";
            self.fail(local, DiskErrorKind::Io.failure(why.to_string()));
        }
    }

    /// Fetches the whole piece from the next replica of the ack set that may have it. Waits for one that is only
    /// disconnected, until it reconnects or is removed.
    fn find_member(&mut self, local: &mut Local, id: JobId) {
        let Job { piece, waiter, .. } = &self.repairs.jobs[&id];
        let may_have = |node: &NodeId| {
            // A joiner may still have old content. Of unequal members, only a client's write may choose one [R11].
            let joins = self.targets.get(node).is_some_and(|target| !target.member);
            !(piece.refused.contains(*node)
                || matches!(piece.own, OwnCopy::Overruled(by) if !by.contains(*node))
                || joins && local.lacks_any(*node, piece.blocks)
                || waiter.is_none() && self.may_differ(local, piece.blocks))
        };
        let candidates = Vec::from_iter(self.acks.keys().copied().filter(may_have));
        let is_hopeless = waiter.is_some() && self.acks.is_empty();
        match candidates.iter().find_map(|node| Some((*node, self.reported_session(local, *node)?))) {
            Some((node, session)) => self.fetch(local, id, node, session),
            None if !candidates.is_empty() => {}
            None if !is_hopeless && self.repairs.job(id).halve() => self.next_piece(local, id),
            None => self.give_up(local, id),
        }
    }

    /// No replica can supply the piece. A client is told so only when the answer can be sent at once, because a replica
    /// that has the blocks may join. The lock stays meanwhile, so that no later write can mend the blocks first.
    fn give_up(&mut self, local: &mut Local, id: JobId) {
        let may_answer = self.may_answer(local);
        let job = self.repairs.job(id);
        if job.waiter.is_some() {
            if !may_answer {
                return;
            }
            job.later = Vec::new();
            job.error = Some(ClientError::Io);
        } else if matches!(job.piece.own, OwnCopy::Unreadable)
            && local.sums.is_in_doubt(job.piece.blocks.start.0)
        {
            local.sums.settle(job.piece.blocks, Sum::UNKNOWN);
        }
        self.next_piece(local, id);
    }

    /// Judges the blocks of the piece that fail, in their order.
    fn judge_blocks(&mut self, local: &mut Local, id: JobId) -> Poll<()> {
        self.ask_for_sums(local, id);
        loop {
            let piece = &self.repairs.job(id).piece;
            let Some(own) = piece.checks().get(piece.next) else { return Poll::Ready(()) };
            if own.fails() {
                std::task::ready!(self.judge_block(local, id));
            }
            self.repairs.job(id).piece.next += 1;
        }
    }

    /// The remedy for block `n` of the piece, unless a replica that counts has yet to answer.
    fn remedy(&self, local: &Local, job: &Job, n: usize) -> Poll<Option<Remedy>> {
        let block = job.piece.block(n);
        let is_in_doubt = local.sums.is_in_doubt(block.start.0);
        let mut heard = Vec::new();
        let mut may_hear_more = false;
        for &node in local.peers.keys() {
            match job.piece.asked.get(&node) {
                Some((_, Some(answer))) => {
                    let sums = answer.sums[n];
                    let standing = self.standing(local, node, block, sums.found, answer.same_boot);
                    heard.push(Testimony { node, standing, sums });
                }
                _ if self.acks.contains_key(&node) => return Poll::Pending,
                Some((asked, None)) => may_hear_more |= self.awaits(local, job, node, *asked),
                None => may_hear_more |= is_in_doubt && local.now.since(self.began) < OUTSIDER_TIMEOUT,
            }
        }
        let own = job.piece.checks()[n];
        match remedy::find(own, is_in_doubt, &heard) {
            None if may_hear_more => Poll::Pending,
            // Offered content is tried first, because a fetch would replace it.
            None if job.content.is_none() => Poll::Ready(remedy::try_other_kind(own, is_in_doubt, &heard)),
            remedy => Poll::Ready(remedy),
        }
    }

    /// Fetches the next block from `node`, together with the blocks after it that need the same treatment.
    fn fetch_run(&mut self, local: &mut Local, id: JobId, node: NodeId, sum: Sum) {
        let job @ Job { piece, .. } = &self.repairs.jobs[&id];
        let first = piece.treatment(local, piece.next, sum);
        let alike = |n: usize| match piece.checks().get(n)?.fails().then(|| self.remedy(local, job, n))? {
            Poll::Ready(Some(Remedy::Fetch(from, sum))) if from == node => {
                (piece.treatment(local, n, sum) == first).then_some(sum)
            }
            _ => None,
        };
        let wanted = (0..CHUNK_BLOCKS).zip(piece.next..).map_while(|(_, n)| alike(n)).collect();
        let session = piece.asked[&node].0.session;
        self.repairs.job(id).piece.wanted = wanted;
        self.fetch(local, id, node, session);
    }

    /// Judges the next block, which fails.
    fn judge_block(&mut self, local: &mut Local, id: JobId) -> Poll<()> {
        let job = &self.repairs.jobs[&id];
        let remedy = std::task::ready!(self.remedy(local, job, job.piece.next));
        let n = job.piece.next;
        let block = job.piece.block(n);
        let own = job.piece.checks()[n];
        let job = self.repairs.job(id);
        let is_in_doubt = local.sums.is_in_doubt(block.start.0);
        // With a full list of bad blocks, a block in doubt may have been bad before the crash [C7].
        let may_adopt = is_in_doubt && !local.sums.is_given_up(block);
        match remedy {
            Some(Remedy::Fetch(node, sum)) => self.fetch_run(local, id, node, sum),
            None if job.content.is_some() && !is_in_doubt => {
                job.piece.wanted = vec![own.stored];
                job.prove(local, id, None);
            }
            None if job.cause == Cause::Accepted && !may_adopt => {
                job.step = Step::Accept;
                job.piece.wanted = vec![own.found];
                read(local, id, block, Digest::ForPeer);
            }
            None if !may_adopt => {
                local.sums.count_damage(block, local.now);
                if !local.sums.is_given_up(block) {
                    local.report_mismatch(block, Mismatch::Bad);
                }
                if !mutated(Mutation::C7) {
                    // The sum of a block in doubt may be that of older content.
                    local.sums.condemn(block, if is_in_doubt { Sum::NO_MATCH } else { own.stored });
                }
                job.note_bad();
                return Poll::Ready(());
            }
            Some(Remedy::Keep) | None => {
                let mut answers = job.piece.asked.values().flat_map(|(_, answer)| answer);
                let is_agreed = answers.any(|answer| answer.sums[n].found == own.found);
                let outcome = if is_agreed { Mismatch::Settled } else { Mismatch::Adopted };
                local.sums.count_damage(block, local.now);
                local.report_mismatch(block, if is_in_doubt { outcome } else { Mismatch::Healed });
                local.sums.settle(block, own.found);
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }

    /// What the replica on `node` is to this primary. `same_boot`: its machine has kept its caches since it was last a
    /// member.
    fn standing(
        &self,
        local: &Local,
        node: NodeId,
        block: BlockRange,
        found: Sum,
        same_boot: bool,
    ) -> Standing {
        let config = local.config.as_ref().expect("a primary has a config");
        if config.member(node).is_some() {
            return Standing::Member;
        }
        // A superblock records only the epochs in which its replica was a member. The epoch before the reign is the
        // last one before this replica took over alone.
        let was_member = local.peers[&node].report.is_some_and(|report| {
            report.trust == SuperblockTrust::Sound
                && report.lineage == config.lineage
                && report.member.is_some()
                && report.epoch.0.checked_add(1) == Some(self.reign.0)
        });
        // If only the other machine has lost its cache, its content may be older than what was acknowledged.
        let lacks_block = local.lacks_any(node, block);
        // A replica that has lost its store has made a blank one, whose zeroes pass there.
        let may_be_blank = block.start.0 >= STORE_START && found == Sum::ZEROES;
        let all_crashed = was_member && !local.is_reopened;
        if all_crashed && !may_be_blank && (same_boot || local.has_rebooted) && !mutated(Mutation::C3) {
            Standing::MemberAtCrash { lacks_block }
        } else {
            Standing::Outsider { lacks_block }
        }
    }
}
