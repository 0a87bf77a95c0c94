//! Turns: a resync begins, and begins chunks, only while its node lets it.
//!
//! The primary publishes a [`ResyncClaim`] for each resync that has blocks left, and the node answers with
//! [`Replica::set_resync_turns`](crate::replica::Replica::set_resync_turns). A resync that waits for its first turn has
//! sent nothing, so its target keeps its older, consistent content. A resync that loses its turn finishes the chunks in
//! flight, and still gets the clients' writes. In neither case does the target owe an answer, so no timeout runs.
//!
//! Nothing that a client may wait for needs a turn [R35]: neither the comparison of the members after a promotion, nor
//! a target in the ack set. Nor does a resync that has nothing to compare or copy.

use super::{ResyncScope, ResyncTarget, TargetPhase};
use crate::mutation::{Mutation, mutated};
use crate::replica::local::Local;
use crate::replica::primary::Primary;
use crate::types::{NodeId, ResyncClaim, WINDOW_SHARES};

impl Local {
    /// The shares of the resync window that the node grants to the resync of `node`; 0 if it has no turn.
    pub(super) fn turn(&self, node: NodeId) -> u8 {
        let Some(turns) = &self.turns else { return WINDOW_SHARES };
        turns.iter().find(|(target, _)| *target == node).map_or(0, |(_, shares)| *shares)
    }

    /// True if a resync of `node` with this scope would find nothing to compare or copy.
    pub(super) fn lacks_nothing(&self, node: NodeId, scope: &ResyncScope) -> bool {
        matches!(scope, ResyncScope::Known { .. })
            && self.dirty_bytes(node) == 0
            && self.metadata.intent().is_empty()
            && self.peers[&node].intents.is_empty()
    }

    /// An estimate of the bytes that a resync of `node` would compare or copy. A block that several maps mark counts
    /// several times.
    fn bytes_to_resync(&self, node: NodeId, scope: &ResyncScope) -> u64 {
        let dirty = self.dirty_bytes(node);
        let most = self.geometry.size().max(dirty);
        if !matches!(scope, ResyncScope::Known { .. }) {
            return most;
        }
        let theirs = self.peers[&node].intents.iter().map(|run| run.count);
        let regions = theirs.fold(self.metadata.intent().count(), u64::saturating_add);
        let region = self.geometry.blocks_of_regions(0, 1).count * u64::from(self.geometry.block_size());
        regions.saturating_mul(region).saturating_add(dirty).min(most)
    }
}

impl ResyncTarget {
    /// The shares of the resync window that this target may use now.
    pub(super) fn shares(&self, local: &Local, node: NodeId) -> u8 {
        match local.turn(node) {
            shares if mutated(Mutation::R35) => shares,
            _ if self.member => WINDOW_SHARES,
            shares => shares.max(u8::from(self.in_ack_set())),
        }
    }
}

/// The chunks in flight that `shares` of a `window` allow.
pub(super) fn chunks_of(shares: u8, window: usize) -> usize {
    window.saturating_mul(usize::from(shares)).div_ceil(usize::from(WINDOW_SHARES))
}

impl Primary {
    /// What the resync of `node` asks of the node's queue; `None` if no resync is due, or if it has no blocks left.
    pub(crate) fn resync_claim(&self, local: &Local, node: NodeId) -> Option<ResyncClaim> {
        if local.failure.is_some() {
            return None;
        }
        let copies = local.config.as_ref()?.in_sync.len();
        let Some(target) = self.targets.get(&node) else {
            let (_, scope) = self.due_resync(local, node)?;
            if matches!(scope, ResyncScope::Refused(_)) || local.lacks_nothing(node, &scope) {
                return None;
            }
            let bytes_left = local.bytes_to_resync(node, &scope);
            return Some(ResyncClaim { copies, bytes_left, usable_shares: WINDOW_SHARES, steps: 0 });
        };
        let on_their_way = target.live.len() as u64 * u64::from(local.geometry.block_size());
        let bytes_left = local.dirty_bytes(node).saturating_sub(on_their_way);
        let is_copying =
            matches!(target.phase, TargetPhase::Preparing | TargetPhase::Copying | TargetPhase::Draining);
        if target.member || !is_copying || bytes_left == 0 {
            return None;
        }
        // The volume's own latency budget may allow less than a window. The other resyncs can have the rest.
        let window = local.chunk_window();
        let suffices = |shares: &u8| chunks_of(*shares, window) >= self.budget.limit(window);
        let usable_shares = (1..WINDOW_SHARES).find(suffices).unwrap_or(WINDOW_SHARES);
        Some(ResyncClaim { copies, bytes_left, usable_shares, steps: target.steps })
    }

    /// True if the resync of `node` may begin no chunk for lack of a turn.
    pub(crate) fn lacks_turn(&self, local: &Local, node: NodeId) -> bool {
        self.targets.get(&node).map_or(local.turn(node), |target| target.shares(local, node)) == 0
    }
}
