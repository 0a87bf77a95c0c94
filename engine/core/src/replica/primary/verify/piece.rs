//! One piece of a verification: its steps, what their answers prove, and which repairs follow.

use std::collections::{BTreeMap, VecDeque};

use crate::mutation::{Mutation, mutated};
use crate::replica::io::{Flaw, FlawedRange, VerifyMode};
use crate::replica::local::Local;
use crate::replica::local::flusher::FlushTicket;
use crate::replica::local::range_lock::LockId;
use crate::replica::primary::node_set::NodeSet;
use crate::replica::sums::SumsTicket;
use crate::types::{BlockIndex, BlockRange, BlockSums, NodeId, Sum};

/// The most repair attempts per piece. The first attempt can restore a block on the primary, and the second attempt can
/// then copy that block to members.
const REPAIRS_MAX: u8 = 2;

#[derive(Clone, Copy, Debug)]
pub(super) enum VerifyStep {
    /// Compares by hash. With `probe`, the members are also asked for the content or its sums, which shows whether they
    /// can read it, and whether it passes there.
    Compare {
        blocks: BlockRange,
        probe: bool,
    },
    Copy {
        blocks: BlockRange,
        to: NodeId,
    },
    /// Repairs blocks that are unreadable on the primary, by fetching them from a member [R20].
    Mend(BlockRange),
    /// Heals blocks that fail their checksum on the primary.
    Heal(BlockRange),
    /// A comparison in which the members also send their content, to find a majority.
    Vote(BlockRange),
    /// Overwrites the primary's blocks with the content of one of these members.
    Take(BlockRange, NodeSet),
    Flush,
}

/// The kind of a verification request to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VerifyQuery {
    Compare,
    Probe,
    /// The member has sent its content for a vote, and the sums of that content are being computed.
    Ballot,
    Copy,
    Flush,
}

/// A verification step in progress.
#[derive(Debug)]
pub(super) struct RunningStep {
    pub(super) step: VerifyStep,
    /// The range lock, waited for or held, until the local read completes.
    pub(super) lock: Option<LockId>,
    pub(super) flush: Option<FlushTicket>,
    pub(super) sums: Option<SumsTicket>,
    pub(super) open: BTreeMap<u64, (NodeId, VerifyQuery)>,
    pub(super) differ: BTreeMap<NodeId, Vec<bool>>,
    pub(super) unreadable: Vec<NodeId>,
    /// The sums of the content that members have sent for a vote.
    pub(super) ballots: BTreeMap<NodeId, Vec<u32>>,
    /// The results of each block's check, on the primary and on the members that were probed.
    pub(super) checks: BTreeMap<NodeId, Vec<BlockSums>>,
}

impl RunningStep {
    fn check(&self, node: NodeId, n: usize) -> BlockSums {
        self.checks.get(&node).and_then(|checks| checks.get(n)).copied().unwrap_or(BlockSums::NOTHING)
    }

    /// The members that differ from the primary in the `n`-th block.
    fn differing(&self, n: usize) -> impl Iterator<Item = NodeId> {
        self.differ.iter().filter(move |(_, flags)| flags[n]).map(|(node, _)| *node)
    }

    /// Gives the primary the sums that it lacks, for the blocks in which all members agree [C12].
    pub(super) fn fill_sums(&self, local: &mut Local, blocks: BlockRange) {
        let checks = self.checks.get(&local.me.node).into_iter().flatten();
        for (n, (block, check)) in blocks.iter().zip(checks).enumerate() {
            if check.stored == Sum::UNKNOWN && (self.differing(n).next().is_none() || mutated(Mutation::C12))
            {
                local.sums.fill(block.range(), check.found);
            }
        }
    }
}

/// What decides about the repairs of a pass.
#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    pub(super) me: NodeId,
    pub(super) mode: VerifyMode,
    pub(super) replicas: usize,
    pub(super) has_checksums: bool,
}

impl Policy {
    /// How many agreeing members overrule the primary: more than half of all replicas, and only in mode `Majority`.
    fn quorum(self) -> usize {
        if self.mode == VerifyMode::Majority { self.replicas / 2 + 1 } else { usize::MAX }
    }

    /// True if a flaw is repaired, in a block in which `against` members differ from the primary.
    fn repairs(self, flaw: Flaw, against: usize) -> bool {
        match self.mode {
            VerifyMode::Look => self.has_checksums && flaw != Flaw::Differs,
            VerifyMode::Majority if self.has_checksums => {
                flaw != Flaw::Differs || 2 * against != self.replicas
            }
            VerifyMode::Majority | VerifyMode::Primary => true,
        }
    }
}

/// The flaws found, by replica and block.
type Flaws = BTreeMap<(NodeId, u64), Flaw>;

/// A range of at most one chunk that is being verified. Its steps run one at a time.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) blocks: BlockRange,
    pub(super) doing: Option<RunningStep>,
    pub(super) steps: VecDeque<VerifyStep>,
    /// What the last comparison found.
    flaws: Flaws,
    /// What the comparisons before a repair found.
    earlier: Flaws,
    /// For each block without a sum on the primary: the members on which other content passes.
    vouched: BTreeMap<u64, NodeSet>,
    repairs: u8,
}

impl Piece {
    pub(super) fn new(blocks: BlockRange) -> Self {
        let steps = [VerifyStep::Compare { blocks, probe: false }].into();
        Self {
            blocks,
            doing: None,
            steps,
            flaws: Default::default(),
            earlier: Default::default(),
            vouched: Default::default(),
            repairs: 0,
        }
    }

    /// Evaluates the answers to a comparison: records the flaws that they prove, or queues a more precise comparison.
    pub(super) fn judge(&mut self, blocks: BlockRange, probed: bool, policy: Policy, done: &RunningStep) {
        let unreadable = !done.unreadable.is_empty();
        if unreadable && blocks.count > 1 {
            let alone = blocks.iter().map(BlockIndex::range);
            return self.steps.extend(alone.map(|blocks| VerifyStep::Compare { blocks, probe: true }));
        }
        let needs_probe =
            |flags: &Vec<bool>| !flags.contains(&false) || policy.has_checksums && flags.contains(&true);
        if !probed && done.differ.values().any(needs_probe) {
            return self.steps.push_back(VerifyStep::Compare { blocks, probe: true });
        }
        for (n, block) in blocks.iter().enumerate() {
            self.judge_block(block.0, n, policy.me, done);
        }
        self.flaws.extend(done.unreadable.iter().map(|node| ((*node, blocks.start.0), Flaw::Unreadable)));
    }

    /// Names the wrong copies of the `n`-th block of a comparison, as far as checksums can.
    fn judge_block(&mut self, block: u64, n: usize, me: NodeId, done: &RunningStep) {
        let own = done.check(me, n);
        let passing: NodeSet = done.differing(n).filter(|node| done.check(*node, n).passes()).collect();
        let is_vouched_against = own.stored == Sum::UNKNOWN && !passing.is_empty();
        if is_vouched_against {
            self.vouched.insert(block, passing);
        }
        let is_wrong = own.fails() || is_vouched_against;
        if is_wrong {
            self.flaws.insert((me, block), Flaw::Corrupt);
        }
        for node in done.differing(n) {
            if done.check(node, n).fails() || own.passes() && !passing.contains(node) {
                self.flaws.insert((node, block), Flaw::Corrupt);
            } else if !is_wrong {
                self.flaws.insert((node, block), Flaw::Differs);
            }
        }
    }

    /// Evaluates a vote: a quorum of members that agree overrules the primary. Without such a majority for the whole
    /// range, each block gets its own vote.
    pub(super) fn count_votes(&mut self, blocks: BlockRange, policy: Policy, done: &RunningStep) {
        let mut parties: BTreeMap<&[u32], Vec<NodeId>> = BTreeMap::new();
        for (node, sums) in &done.ballots {
            if done.differ.get(node).is_some_and(|flags| flags.iter().all(|differs| *differs)) {
                parties.entry(sums).or_default().push(*node);
            }
        }
        if let Some(majority) = parties.into_values().find(|party| party.len() >= policy.quorum()) {
            self.steps.push_front(VerifyStep::Take(blocks, majority.into_iter().collect()));
            self.earlier.extend(blocks.iter().map(|block| ((policy.me, block.0), Flaw::Differs)));
        } else if blocks.count > 1 {
            blocks.iter().for_each(|block| self.steps.push_front(VerifyStep::Vote(block.range())));
        }
    }

    /// Queues the steps that repair the flaws found, if the policy allows any. A block in which a quorum of members
    /// differs gets a vote instead of a copy. A block that is corrupt on the primary is healed before it is copied.
    pub(super) fn plan_repair(&mut self, policy: Policy) {
        let me = policy.me;
        let mut against = BTreeMap::<u64, usize>::new();
        for ((_, block), _) in self.flaws.iter().filter(|(_, flaw)| **flaw == Flaw::Differs) {
            *against.entry(*block).or_default() += 1;
        }
        let mut flaws = self.flaws.clone();
        flaws.retain(|(_, block), flaw| policy.repairs(*flaw, against.get(block).copied().unwrap_or(0)));
        if flaws.is_empty() || self.repairs >= REPAIRS_MAX {
            return;
        }
        let disputed = against.into_iter().filter(|(_, count)| *count >= policy.quorum());
        let disputed: Flaws = disputed.map(|(block, _)| ((me, block), Flaw::Differs)).collect();
        flaws.retain(|(_, block), _| !disputed.contains_key(&(me, *block)));
        self.steps.extend(findings(&disputed, false).into_iter().map(|run| VerifyStep::Vote(run.blocks)));
        self.earlier.extend(&flaws);
        let is_corrupt_here = |block: u64| self.flaws.get(&(me, block)) == Some(&Flaw::Corrupt);
        flaws.retain(|(node, block), _| {
            !is_corrupt_here(*block) || *node == me && !self.vouched.contains_key(block)
        });
        for (block, members) in std::mem::take(&mut self.vouched) {
            self.steps.push_back(VerifyStep::Take(BlockIndex(block).range(), members));
        }
        for FlawedRange { node, blocks, flaw, .. } in findings(&flaws, false) {
            self.steps.push_back(match flaw {
                _ if node != me => VerifyStep::Copy { blocks, to: node },
                Flaw::Corrupt => VerifyStep::Heal(blocks),
                Flaw::Differs | Flaw::Unreadable => VerifyStep::Mend(blocks),
            });
        }
        self.steps.extend([VerifyStep::Flush, VerifyStep::Compare { blocks: self.blocks, probe: false }]);
        self.flaws.clear();
        self.repairs += 1;
    }

    pub(super) fn into_findings(mut self, me: NodeId) -> Vec<FlawedRange> {
        // An earlier flaw does not count as repaired if the block is still flawed on that replica or on the primary: a
        // block that the primary cannot read was not compared with any member.
        let stays =
            |(node, block): (NodeId, u64)| [node, me].iter().any(|n| self.flaws.contains_key(&(*n, block)));
        // If the primary was outvoted but did not get the majority's content, the members are reported as differing.
        let is_disputed = |block: u64| self.flaws.keys().any(|(_, at)| *at == block);
        self.earlier.retain(|&(node, block), flaw| {
            !(stays((node, block)) || (node == me && *flaw == Flaw::Differs && is_disputed(block)))
        });
        [findings(&self.earlier, true), findings(&self.flaws, false)].concat()
    }
}

fn findings(flaws: &Flaws, repaired: bool) -> Vec<FlawedRange> {
    let mut all: Vec<FlawedRange> = Vec::new();
    for (&(node, block), &flaw) in flaws {
        match all.last_mut() {
            Some(last) if (last.node, last.flaw, last.blocks.end()) == (node, flaw, block) => {
                last.blocks.count += 1
            }
            _ => all.push(FlawedRange { node, blocks: BlockIndex(block).range(), flaw, repaired }),
        }
    }
    all
}
