//! The effects that follow each step automatically, and the checks of the invariants.
//!
//! Four things happen as early as possible, because that is the hardest case for the invariants: the primary answers
//! as soon as it may, a client reads whenever it can, a client flushes whenever that takes no round, and a new primary
//! serves as soon as it may.

use super::action::Without;
use super::state::{Broken, Pending, Phase, Proposal, State, Target, Write, bit, nodes_of};
use super::step::{Bounds, has_lease, may_be_alone};

impl Bounds {
    /// Applies the automatic effects of a step, and then checks the invariants.
    pub(super) fn settle(&self, s: &mut State) {
        for n in 0..self.nodes {
            self.refuse_void(s, n);
            if s.node(n).primary.phase > Phase::Secondary {
                self.enter_targets(s, n);
                self.serve(s, n);
                self.answer(s, n);
            }
        }
        excuse(s);
        let broken = self.broken(s);
        s.world.broken = s.world.broken.or(broken);
    }

    /// Refuses a proposal that expects another epoch or names an ended incarnation, and tells the proposer
    /// (`engine/cluster/src/apply/volumes.rs`: `expect`, `check_newest`).
    fn refuse_void(&self, s: &mut State, n: u8) {
        let void = match s.node(n).proposal {
            Proposal::None => false,
            Proposal::Remove { by_run, epoch, .. } => epoch != s.committed.epoch || by_run != s.node(n).run,
            Proposal::Join { node, run, by_run, epoch } => {
                epoch != s.committed.epoch || by_run != s.node(n).run || run != s.node(node).run
            }
        };
        let committed = s.committed.epoch;
        let node = s.node_mut(n);
        if void {
            node.proposal = Proposal::None;
        }
        let knows_all = node.config.epoch == committed;
        if knows_all && node.proposal == Proposal::None && node.primary.pending != Pending::None {
            if let Pending::Join(f) = std::mem::take(&mut node.primary.pending) {
                let target = &mut node.primary.targets[usize::from(f)];
                if *target == Target::Proposed {
                    *target = Target::Ready;
                }
            }
            self.retain_waiting(node, n);
        }
    }

    /// A target that lacks nothing, or whose last block is on its way, enters the ack set
    /// (`primary/resync/mod.rs::enter_ack_set`) [R4].
    fn enter_targets(&self, s: &mut State, p: u8) {
        if self.lacks(Without::R4Entering) {
            return;
        }
        let node = s.node_mut(p);
        let lacking = node.dirty & !node.live();
        for (f, target) in (0..).zip(&mut node.primary.targets) {
            let lacks = lacking & bit(f) != 0;
            if *target == Target::Copying && (!lacks || self.lacks(Without::R4Set)) {
                *target = Target::Entered;
            }
        }
    }

    /// Lets a new primary serve once it has flushed and all members follow it (`primary/takeover.rs::pump_takeover`)
    /// [R11].
    fn serve(&self, s: &mut State, p: u8) {
        let node = s.node_mut(p);
        let follow = node.primary.unequal & !node.primary.links == 0;
        if node.primary.phase == Phase::Flushed && (follow || self.lacks(Without::R11)) {
            node.primary.phase = Phase::Serving;
            node.primary.unstable = true;
            node.primary.volatile = self.answers_early() && !self.lacks(Without::R32Reign);
        }
    }

    /// Answers the write and the flush if they are complete and the lease is valid (`primary/client.rs::release_held`).
    fn answer(&self, s: &mut State, p: u8) {
        if !has_lease(s, p) {
            return;
        }
        let node = s.node_mut(p);
        let write = node.primary.write;
        let stable = write.durable || !may_be_alone(node, p) || self.lacks(Without::R14);
        let mut acked = 0;
        if write.id > 0 && write.local_done && write.waits == 0 && stable {
            nodes_of(write.live).for_each(|f| node.primary.owed[usize::from(f)] = write.id);
            node.primary.write = Write::default();
            node.primary.volatile |= write.volatile;
            node.primary.round.covers_all &= !write.volatile;
            acked = write.id;
        }
        let round = node.primary.round;
        let mut flushed = 0;
        if round.on && round.waits == 0 {
            node.primary.round = Default::default();
            node.primary.volatile &= !round.covers_all;
            flushed = round.through;
        }
        let is_all_stable = node.primary.phase == Phase::Serving && !node.primary.volatile;
        s.world.acked = s.world.acked.max(acked);
        if self.answers_early() && is_all_stable {
            flushed = s.world.acked; // `primary/flush.rs::begin_flush` [R32]
        }
        s.world.seen = s.world.seen.max(acked);
        s.world.flushed = s.world.flushed.max(flushed);
    }

    fn broken(&self, s: &mut State) -> Option<Broken> {
        for n in nodes_of(s.committed.members()).filter(|n| s.alive(&s.committed, *n)) {
            if s.node(n).data < s.world.acked {
                return Some(Broken::LostOnMember);
            }
            for other in nodes_of(bit(self.nodes) - 1) {
                if !self.visible_only && differ_unknown(s, n, other) {
                    return Some(Broken::UnknownDifference);
                }
            }
        }
        self.read(s)
    }

    /// A client reads whenever it can (`primary/client.rs::lock_range`, `primary/read.rs::begin_read`) [R8, R11].
    fn read(&self, s: &mut State) -> Option<Broken> {
        let p = s.committed.primary;
        let node = s.node(p);
        let waits = node.primary.write.id > 0 && !self.lacks(Without::R8);
        let waits = waits || !(self.equal(node) || self.lacks(Without::R11Read));
        if node.primary.phase < Phase::Serving || !has_lease(s, p) || waits {
            return None;
        }
        let content = node.data;
        let world = &mut s.world;
        if content < world.flushed {
            return Some(Broken::FlushedLost);
        } else if content < world.acked {
            return Some(Broken::AckedLost);
        } else if content < world.seen {
            return Some(Broken::ReadWentBack);
        }
        world.seen = content;
        None
    }
}

/// True if invariant 6 is broken: two replicas differ, and neither an intent bit nor the member's dirty bit records
/// that.
fn differ_unknown(s: &State, member: u8, other: u8) -> bool {
    let a = s.node(member);
    let b = s.node(other);
    a.data != b.data && !a.intent && !b.intent && a.dirty & bit(other) == 0
}

/// Allows unflushed writes to be lost if all members have failed and at least one has lost power. This does not apply
/// to an in-sync set of one member, whose failure is a single failure.
fn excuse(s: &mut State) {
    let members = s.committed.members();
    let all_failed = nodes_of(members).all(|n| !s.alive(&s.committed, n));
    let power_lost = nodes_of(members).any(|n| s.node(n).power_lost);
    let several = members.count_ones() > 1 || s.world.restarted;
    if all_failed && power_lost && several {
        s.world.acked = s.world.flushed;
        s.world.seen = s.world.flushed;
    }
}
