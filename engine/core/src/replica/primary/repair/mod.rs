//! Mends blocks that the primary cannot read [R20], or that are wrong there (docs/internals/checksums.md).
//!
//! Requests, resyncs and verifications only report a range. A *job* locks that range, reads it, asks the other
//! replicas, chooses, fetches, writes, and lets the request that waits for it go on.
//!
//! | file | concern |
//! |---|---|
//! | `job` | the state of a job |
//! | `judge` | the next step for a piece of the range |
//! | `remedy` | which copy of a block is right, as a pure function |
//! | `copies` | the questions to other replicas, and the write of what they send |
//! | `sweep` | jobs for the blocks in doubt, and for those that an operator accepts |

mod copies;
mod job;
mod judge;
mod remedy;
mod sweep;

use std::collections::BTreeMap;

pub(super) use self::job::Cause;
use self::job::{Job, OwnCopy, Piece, Step};
pub(super) use self::sweep::Sweep;
use super::{LockOwner, Primary, Stage};
use crate::replica::io::{ClientOp, Digest, DiskOp, Event, Flaw};
use crate::replica::local::Local;
use crate::replica::local::disk::{DiskPurpose, PrimaryIo};
use crate::replica::local::ids::{JobId, OpId};
use crate::types::{BlockRange, Nanos, NodeId};
use crate::wire::Payload;

/// How often blocks may fail again after their repair, before the disk counts as one that loses what is written.
pub(super) const READ_AGAIN_MAX: usize = 3;
/// The primary hands its role over when so many more requests have needed another member's copy than have not.
const STRIKES_MAX: u32 = 1024;

/// The jobs of a primary.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    jobs: BTreeMap<JobId, Job>,
    /// Rises with each request that has needed another member's copy, and falls with each read that has not.
    strikes: u32,
}

impl Repairs {
    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// The number of jobs that have asked for their lock.
    pub(super) fn started(&self) -> usize {
        self.jobs.values().filter(|job| job.lock.is_some()).count()
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = BlockRange> {
        self.jobs.values().map(|job| job.blocks)
    }

    /// True while a job for exactly these blocks runs for which no request waits.
    pub(super) fn has(&self, blocks: BlockRange) -> bool {
        self.jobs.values().any(|job| job.waiter.is_none() && job.blocks == blocks)
    }

    /// When the oldest question was sent that `node` has not answered.
    pub(super) fn asked(&self, node: NodeId) -> Option<Nanos> {
        self.jobs.values().filter_map(|job| job.waits_for(node)).min()
    }

    pub(super) fn note_good_read(&mut self) {
        self.strikes = self.strikes.saturating_sub(1);
    }

    fn job(&mut self, id: JobId) -> &mut Job {
        self.jobs.get_mut(&id).expect("a job exists until it ends")
    }

    fn add(&mut self, local: &mut Local, job: Job) -> JobId {
        let id = JobId(local.request_id());
        self.jobs.insert(id, job);
        id
    }
}

impl Primary {
    /// True if a job without a request may begin. It needs no lease. It may write, so none begins once the requests
    /// have drained.
    pub(super) fn may_repair(&self, local: &Local) -> bool {
        let works = local.config_usable() && local.failure.is_none() && local.stop.may_serve();
        self.serving() && works && self.handover.lets_requests_run()
    }

    /// Begins a job for which no request waits. It asks for its lock before any request that starts later.
    pub(super) fn repair(&mut self, local: &mut Local, blocks: BlockRange, cause: Cause) -> JobId {
        let id = self.repairs.add(local, Job::new(blocks, cause));
        self.advance_job(local, id);
        id
    }

    /// The same if there is a member to fetch from, and no such job runs already.
    pub(super) fn repair_from_member(&mut self, local: &mut Local, blocks: BlockRange, cause: Cause) {
        if !self.acks.is_empty() && !self.repairs.has(blocks) {
            self.repair(local, blocks, cause);
        }
    }

    /// Begins a job for a bad block, which tries `content` if no replica has a remedy.
    pub(crate) fn offer(&mut self, local: &mut Local, block: BlockRange, content: Payload) {
        let fits = content.len == local.geometry.block_size() && block.start.0 < local.geometry.blocks();
        if !(fits && local.sums.is_given_up(block) && self.may_repair(local) && self.handover.is_none()) {
            return local.release(content.buf);
        }
        let id = self.repairs.add(local, Job { content: Some(content), ..Job::new(block, Cause::Suspect) });
        self.advance_job(local, id);
    }

    /// Makes a request wait until the `pieces` that it has read are mended. A write lends the job its lock, and so
    /// keeps its place among the writes. The job of a read waits for the exclusive lock.
    pub(super) fn report_flaw(
        &mut self,
        local: &mut Local,
        waiter: OpId,
        pieces: Vec<BlockRange>,
        flaw: Flaw,
    ) {
        let op = self.ops.get_mut(&waiter).expect("a request that has read exists");
        let cause = match flaw {
            _ if usize::from(op.tries) > READ_AGAIN_MAX => Cause::NotKept,
            Flaw::Unreadable if pieces.len() == 1 => Cause::Unreadable,
            _ => Cause::Suspect,
        };
        op.stage = Stage::Repair;
        op.tries += 1;
        let job =
            Job { waiter: Some(waiter), lock: op.lock.take(), later: pieces, ..Job::new(op.blocks, cause) };
        let id = self.repairs.add(local, job);
        if op.request.op == ClientOp::Read { self.lock_job(local, id) } else { self.job_granted(local, id) }
    }

    /// Asks for the exclusive lock, in place of the lock that the job has. Requests that already wait go first.
    fn lock_job(&mut self, local: &mut Local, id: JobId) {
        let job = self.repairs.job(id);
        let blocks = job.blocks;
        let let_in = job.lock.map(|lock| self.locks.release(lock)).unwrap_or_default();
        let (lock, granted) = self.locks.acquire(blocks, true, LockOwner::Job(id));
        job.lock = Some(lock);
        job.step = Step::Lock;
        // A write that goes first may mend the blocks.
        if !granted && job.cause == Cause::Unreadable {
            job.cause = Cause::Suspect;
        }
        let_in.into_iter().for_each(|owner| self.range_granted(local, owner));
        if granted { self.job_granted(local, id) } else { self.waits_for_range(local, blocks) }
    }

    pub(super) fn job_granted(&mut self, local: &mut Local, id: JobId) {
        let Some(job) = self.repairs.jobs.get_mut(&id) else { return };
        let own = match job.cause {
            Cause::Suspect | Cause::Accepted => return self.next_piece(local, id),
            Cause::Unreadable | Cause::NotKept => OwnCopy::Unreadable,
            Cause::Outvoted(majority) => OwnCopy::Overruled(majority),
        };
        job.piece = Piece::new(job.later.pop().expect("a job has blocks"), own);
        job.step = Step::Judge;
        self.advance_job(local, id);
    }

    /// Reads the next piece. After the last one, has the list of bad blocks saved [C7].
    fn next_piece(&mut self, local: &mut Local, id: JobId) {
        let job = self.repairs.job(id);
        if let Some(blocks) = job.later.pop() {
            job.piece = Piece::new(blocks, OwnCopy::Unreadable);
            job.step = Step::Read;
            return read(local, id, blocks, Digest::Sums);
        }
        job.step = Step::Save(if job.has_condemned { local.sums.save(job.blocks) } else { None });
        self.advance_job(local, id);
    }

    pub(crate) fn pump_repairs(&mut self, local: &mut Local) {
        if !self.repairs.is_empty() {
            Vec::from_iter(self.repairs.jobs.keys().copied())
                .into_iter()
                .for_each(|id| self.advance_job(local, id));
        }
    }

    /// Takes the steps of a job that need no waiting.
    fn advance_job(&mut self, local: &mut Local, id: JobId) {
        let Some(job) = self.repairs.jobs.get(&id) else { return };
        if local.failure.is_some() {
            return;
        }
        match job.step {
            Step::Queued if self.may_repair(local) => self.lock_job(local, id),
            Step::Judge => self.judge(local, id),
            Step::Fetch(node, asked) if !self.awaits(local, job, node, asked) => {
                self.repairs.job(id).pass_over(node, |_| true);
                self.judge(local, id);
            }
            Step::Save(ticket) if ticket.is_none_or(|ticket| local.sums.redeemed(ticket)) => {
                self.end_job(local, id, None);
            }
            _ => {}
        }
    }

    /// Gives the lock to the request that waits, which fails, tries again, or is answered with `content`.
    fn end_job(&mut self, local: &mut Local, id: JobId, content: Option<Payload>) {
        let job = self.repairs.jobs.remove(&id).expect("a job ends once");
        local.release_payload(job.content);
        let Some(waiter) = job.waiter else {
            let let_in = job.lock.map(|lock| self.locks.release(lock)).unwrap_or_default();
            return let_in.into_iter().for_each(|owner| self.range_granted(local, owner));
        };
        let op = self.ops.get_mut(&waiter).expect("a request outlasts its job");
        op.lock = job.lock;
        match (job.error, content) {
            (Some(error), _) => return self.finish(local, waiter, Err(error)),
            (None, Some(content)) => self.answer_read(local, waiter, content, false),
            (None, None) if op.request.op == ClientOp::Read => self.begin_read(local, waiter),
            (None, None) => self.fill_partial_blocks(local, waiter),
        }
        job.source.into_iter().for_each(|source| self.strike(local, source));
    }

    /// Counts a request that has needed the copy on `source`. A disk that is wrong everywhere makes each read a repair,
    /// so its replica hands the role over. It stays a member, because it may hold the only good copy of some block.
    fn strike(&mut self, local: &mut Local, source: NodeId) {
        self.repairs.strikes = self.repairs.strikes.saturating_add(1);
        if self.repairs.strikes >= STRIKES_MAX
            && let Some(member) = local.config.as_ref().and_then(|config| config.member(source))
            && self.is_well(local, source)
            && self.start_handover(local, Some(member)).is_ok()
        {
            self.repairs.strikes = 0;
            local.event(Event::StoppedServing(format!(
                "it hands the role to {source}, because most reads of its disk fail or are wrong; check that disk, \
                 and run `blkrepl volume verify`"
            )));
        }
    }

    #[cfg(test)]
    pub(crate) fn strikes(&self) -> u32 {
        self.repairs.strikes
    }

    pub(super) fn drop_jobs(&mut self, local: &mut Local) {
        for job in std::mem::take(&mut self.repairs.jobs).into_values() {
            local.release_payload(job.content);
            job.lock.into_iter().for_each(|lock| self.drop_range_lock(local, lock));
        }
    }
}

fn read(local: &mut Local, id: JobId, blocks: BlockRange, digest: Digest) {
    local.put_disk(DiskOp::Read { blocks, digest }, DiskPurpose::Primary(PrimaryIo::Repair(id)), None);
}
