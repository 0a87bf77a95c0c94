//! The state of one job. It works on one piece of its range at a time. A piece that no disk can read whole is halved,
//! down to single blocks, because each block may be readable on another disk.

use std::collections::BTreeMap;

use crate::replica::io::{ClientError, Mismatch};
use crate::replica::local::ids::OpId;
use crate::replica::local::range_lock::LockId;
use crate::replica::primary::node_set::NodeSet;
use crate::replica::sums::SumsTicket;
use crate::types::{BlockIndex, BlockRange, BlockSums, Nanos, NodeId, Sum};
use crate::wire::{Payload, SessionId};

/// Why blocks are to be mended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica::primary) enum Cause {
    /// Some of them may be unreadable, or may fail their sums.
    Suspect,
    /// The same, and an operator accepts those that no replica can heal.
    Accepted,
    /// A read of them has just failed.
    Unreadable,
    /// They have failed again after each repair.
    NotKept,
    /// A verification has found the right content on these members. A client's write that gets the lock first is not
    /// undone, because they have that write when they are asked.
    Outvoted(NodeSet),
}

/// What is known of the primary's copy of a piece.
#[derive(Debug)]
pub(super) enum OwnCopy {
    Unreadable,
    /// The content of these members is to replace it.
    Overruled(NodeSet),
    /// The results of its check, which are void once the table of this generation is gone.
    Checked {
        sums: Vec<BlockSums>,
        generation: Option<u64>,
    },
}

/// A question to another replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    pub(super) session: SessionId,
    pub(super) request: u64,
    pub(super) since: Nanos,
}

/// What another replica has said about the blocks of a piece.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) same_boot: bool,
    pub(super) sums: Vec<BlockSums>,
}

/// The blocks that are judged together.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) blocks: BlockRange,
    pub(super) own: OwnCopy,
    /// The number of its blocks that are done.
    pub(super) next: usize,
    /// The right sums of the blocks from `next` on that are being replaced.
    pub(super) wanted: Vec<Sum>,
    pub(super) asked: BTreeMap<NodeId, (Asked, Option<Answer>)>,
    /// The replicas that cannot supply all of it.
    pub(super) refused: NodeSet,
}

impl Piece {
    pub(super) fn new(blocks: BlockRange, own: OwnCopy) -> Self {
        Self {
            blocks,
            own,
            next: Default::default(),
            wanted: Default::default(),
            asked: Default::default(),
            refused: Default::default(),
        }
    }

    /// The results of the check; none if the primary's content does not count.
    pub(super) fn checks(&self) -> &[BlockSums] {
        if let OwnCopy::Checked { sums, .. } = &self.own { sums } else { &[] }
    }

    /// True if sums choose and prove its new content. Otherwise it gets the content of a member, as that member checks
    /// it.
    pub(super) fn goes_by_sums(&self) -> bool {
        !self.checks().is_empty()
    }

    pub(super) fn block(&self, n: usize) -> BlockRange {
        BlockIndex(self.blocks.start.0 + n as u64).range()
    }

    /// The blocks that are being replaced.
    pub(super) fn run(&self) -> BlockRange {
        let count = if self.goes_by_sums() { self.wanted.len() as u64 } else { self.blocks.count };
        BlockRange { count, ..self.block(self.next) }
    }
}

/// What a job waits for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// For the primary to be able to write.
    Queued,
    Lock,
    /// For the local read of the piece.
    Read,
    /// For the other replicas to answer or to connect.
    Judge,
    /// For the content of the run.
    Fetch(NodeId, Asked),
    /// For the sums of the content, which comes from this node, or else from outside the cluster.
    Prove(Option<NodeId>),
    /// For the local read of a block that is accepted as it is.
    Accept,
    /// For the write of the run, with what that means for blocks that have failed their sums.
    Write(Option<Mismatch>),
    /// For the list of bad blocks to be stable.
    Save(Option<SumsTicket>),
}

/// A repair in progress.
#[derive(Debug)]
pub(super) struct Job {
    /// The range of its lock.
    pub(super) blocks: BlockRange,
    pub(super) cause: Cause,
    pub(super) waiter: Option<OpId>,
    pub(super) lock: Option<LockId>,
    pub(super) step: Step,
    pub(super) piece: Piece,
    /// A stack of the pieces that come afterwards.
    pub(super) later: Vec<BlockRange>,
    /// What was fetched, read or offered for the run.
    pub(super) content: Option<Payload>,
    /// The replica that has last sent content.
    pub(super) source: Option<NodeId>,
    pub(super) has_condemned: bool,
    /// What the waiter is told, because a block could not be mended.
    pub(super) error: Option<ClientError>,
}

impl Job {
    pub(super) fn new(blocks: BlockRange, cause: Cause) -> Self {
        let step = Step::Queued;
        let piece = Piece::new(blocks, OwnCopy::Unreadable);
        let later = vec![blocks];
        Self {
            blocks,
            cause,
            waiter: Default::default(),
            lock: Default::default(),
            step,
            piece,
            later,
            content: Default::default(),
            source: Default::default(),
            has_condemned: Default::default(),
            error: Default::default(),
        }
    }

    /// When the question was sent that `node` has not answered yet.
    pub(super) fn waits_for(&self, node: NodeId) -> Option<Nanos> {
        match (self.step, self.piece.asked.get(&node)) {
            (Step::Fetch(from, asked), _) if from == node => Some(asked.since),
            (Step::Judge, Some((asked, None))) => Some(asked.since),
            _ => None,
        }
    }

    /// Queues what is left of the piece in two halves. False for a piece of one block.
    pub(super) fn halve(&mut self) -> bool {
        let start = self.piece.block(self.piece.next).start.0;
        let end = self.piece.blocks.end();
        if self.piece.blocks.count > 1 {
            let middle = start.midpoint(end + 1);
            self.later.extend((middle < end).then(|| BlockRange::between(middle, end)));
            self.later.push(BlockRange::between(start, middle));
        }
        self.piece.blocks.count > 1
    }

    /// Forgets what `node` has said about each block of the run that `is_meant`, and has the run judged again.
    pub(super) fn pass_over(&mut self, node: NodeId, is_meant: impl Fn(usize) -> bool) {
        let Piece { asked, wanted, next, .. } = &mut self.piece;
        if let Some((_, Some(answer))) = asked.get_mut(&node) {
            (0..wanted.len())
                .filter(|n| is_meant(*n))
                .for_each(|n| answer.sums[*next + n] = BlockSums::NOTHING);
        }
        self.step = Step::Judge;
    }

    /// Notes that a block is listed as bad.
    pub(super) fn note_bad(&mut self) {
        self.has_condemned = true;
        self.error = Some(ClientError::Io);
    }
}
