//! How long clients wait for a replica that is not in sync.
//!
//! Such a replica can stall clients in two ways: a chunk of its resync holds the range lock that a write needs, or the
//! replica is in the ack set because it is about to join. Both end once a client has waited for longer than the
//! volume's latency budget:
//! - The chunk is abandoned. Its blocks stay dirty and its answer is ignored. Its copy cannot overtake the write,
//!   because the write follows on the same session and waits for the same disk lock on the target [R7, R21]. The
//!   chunk's blocks are then copied one by one: the write has delivered its own blocks, and no client waits for the
//!   others.
//! - The joiner leaves the ack set, which is allowed as long as its join is not proposed [R4]. The blocks that it has
//!   not acknowledged stay dirty.
//!
//! The target then gets no new chunks until it has answered the abandoned requests, and no client waits for these
//! answers. So a hung target delays clients by one latency budget. A joiner that is only slow gets twice the time at
//! its next try, so that its resync can end. That try begins once the joiner has answered everything, because further
//! rounds would not help a target that has fallen behind. After [`JOIN_TRIES_MAX`] tries it gets a backoff, like any
//! replica that stalled clients.

use std::time::Duration;

use super::chunk::Chunk;
use super::{ResyncTarget, TargetPhase};
use crate::replica::local::Local;
use crate::replica::local::ids::ChunkId;
use crate::replica::primary::Primary;
use crate::types::{BlockRange, Nanos, NodeId};

/// How often a joiner may keep clients waiting before its resync is stopped. The last try allows 32 times the latency
/// budget.
const JOIN_TRIES_MAX: u32 = 6;

impl ResyncTarget {
    /// True if the target has no overdue answers, so that a client would wait for only one round trip.
    pub(super) fn keeps_up(&self, now: Nanos, budget: Duration) -> bool {
        let oldest = self.backlog.oldest().map(|(_, sent)| sent);
        let late =
            if self.catching_up { oldest.is_some() } else { oldest.is_some_and(|at| now.since(at) > budget) };
        self.owed.is_empty() && !late
    }

    /// The deadline at which a chunk that blocks a client write is abandoned.
    fn chunk_due(&self, id: ChunkId, chunk: &Chunk, budget: Duration) -> Option<Nanos> {
        let asked = self.requests.values().filter(|r| r.chunk == id).map(|r| r.asked).min()?;
        let stall_limit = if self.owed.is_empty() { budget } else { Duration::ZERO };
        Some(chunk.wanted?.max(asked).after(stall_limit))
    }

    /// True if the target is in the ack set but may still leave it, because its join is not proposed yet.
    fn may_be_let_go(&self) -> bool {
        let waited_for =
            matches!(self.phase, TargetPhase::Draining | TargetPhase::Flushing(_) | TargetPhase::Ready);
        waited_for && !self.member
    }
}

impl Primary {
    /// The deadline at which a joiner that keeps clients waiting leaves the ack set.
    fn joiner_due(&self, node: NodeId, budget: Duration) -> Option<Nanos> {
        let target = self.targets.get(&node).filter(|t| t.may_be_let_go())?;
        if self.repairs.asked(node).is_some() {
            return None; // a repair waits for the joiner, which may have the only good copy
        }
        let write = self.parts.values().find(|part| part.waiting.contains(node)).map(|part| part.started);
        let asked = !self.flush_queue.is_empty();
        let round = self.round.as_ref().filter(|r| r.waiting.contains(node) && (asked || !r.ops.is_empty()));
        let waits = [write, round.map(|r| r.started)];
        Some(waits.into_iter().flatten().min()?.after(budget.saturating_mul(1 << target.let_go)))
    }
}

impl Primary {
    /// Notes that a client request waits for the range lock of these blocks, in each resync chunk that overlaps them.
    pub(crate) fn waits_for_range(&mut self, local: &Local, blocks: BlockRange) {
        let now = local.now;
        let chunks =
            self.targets.values_mut().filter(|t| !t.member).flat_map(|t| t.walker.chunks.values_mut());
        for chunk in chunks.filter(|c| c.locked.overlaps(&blocks)) {
            chunk.wanted.get_or_insert(now);
        }
    }

    /// Abandons each chunk whose deadline has passed, and removes each joiner whose deadline has passed from the ack
    /// set.
    pub(super) fn enforce_stall_limit(&mut self, local: &mut Local) {
        let now = local.now;
        let budget = local.settings().resync_latency_budget;
        if self.stall_deadline.is_none_or(|at| now < at) {
            return;
        }
        let is_due = |due: Option<Nanos>| due.is_some_and(|at| at <= now);
        let mut chunks = Vec::new();
        for (node, target) in &self.targets {
            let due = target.walker.chunks.iter().filter(|(id, c)| is_due(target.chunk_due(**id, c, budget)));
            chunks.extend(due.map(|(id, _)| (*node, *id)));
        }
        let due = |node: &NodeId| is_due(self.joiner_due(*node, budget));
        let joiners: Vec<NodeId> = self.targets.keys().copied().filter(due).collect();
        for (node, id) in chunks {
            self.abandon_chunk(local, node, id);
        }
        for node in joiners {
            self.let_joiner_go(local, node);
        }
    }

    fn abandon_chunk(&mut self, local: &mut Local, node: NodeId, id: ChunkId) {
        let target = self.targets.get_mut(&node).expect("a replica in resync is a target");
        let asked =
            target.requests.iter().filter(|(_, r)| r.chunk == id).map(|(request, r)| (*request, r.asked));
        target.owed.extend(asked);
        if let Some(chunk) = target.walker.chunks.get(&id).filter(|c| c.range.count > 1) {
            target.one_by_one = chunk.range;
            target.cursor = chunk.range.start.0;
        }
        self.end_chunk(local, node, id);
    }

    fn let_joiner_go(&mut self, local: &mut Local, node: NodeId) {
        let now = local.now;
        let target = self.targets.get_mut(&node).expect("a replica in resync is a target");
        debug_assert!(
            target.may_be_let_go(),
            "a replica leaves the ack set although its join may commit [R4]"
        );
        target.let_go += 1;
        if target.let_go >= JOIN_TRIES_MAX {
            return self.stop_resync(local, node, "each write or flush would wait for it for too long");
        }
        if let TargetPhase::Flushing(id) = target.phase {
            target.owed.insert(id, now);
        }
        target.phase = TargetPhase::Copying;
        self.refresh_acks(local);
    }

    /// Sets `stall_deadline` to the earliest deadline of a chunk or joiner.
    pub(super) fn set_stall_deadline(&mut self, local: &Local) {
        let budget = local.settings().resync_latency_budget;
        let chunks =
            self.targets.values().flat_map(|t| t.walker.chunks.iter().map(move |(id, c)| (t, *id, c)));
        let chunks = chunks.filter_map(|(t, id, chunk)| t.chunk_due(id, chunk, budget));
        let joiners = self.targets.keys().filter_map(|node| self.joiner_due(*node, budget));
        self.stall_deadline = chunks.chain(joiners).min();
    }
}
