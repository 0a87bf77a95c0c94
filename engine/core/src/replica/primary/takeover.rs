//! Becoming primary.
//!
//! A new primary serves no request, not even a read, until three conditions hold. Every other member has confirmed the
//! new reign, and so refuses the old reign, or has been removed [R11]. The primary has flushed the writes that it
//! acknowledged as a secondary [R9, R14]. The superblock that records the new reign is durable [R16].
//!
//! From then on it serves, and compares itself with each member in all regions that either intent map marks. A block is
//! not read before it is equal on all members, because a client could otherwise see data that the next primary does not
//! have. A read of a block that has not been compared yet has that block compared first. A write need not wait, because
//! it makes its blocks equal. No intent is cleared until all members are equal [R5].

use super::{Primary, TakeoverPhase};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::Event;
use crate::replica::local::Local;
use crate::types::{BlockRange, NodeId};

impl Primary {
    /// Begins the reign: sends `Takeover` to every connected replica.
    pub(crate) fn take_over(&mut self, local: &mut Local) {
        debug_assert!(!self.serving() && self.ops.is_empty(), "a reign begins with no requests");
        let reign = self.reign;
        // In any intent region, another replica may lack a write that is here, or hold a write that is not [R3].
        local.mark_intents_for_all();
        self.refresh_acks(local);
        let regions = local.metadata.intent().count();
        local.event(Event::TookOver { reign, regions });
        for node in local.peers.keys().copied().collect::<Vec<NodeId>>() {
            if let Some(peer) = local.peers.get_mut(&node) {
                peer.forget_report();
            }
            local.introduce(node, Some(reign));
        }
    }

    pub(crate) fn pump_takeover(&mut self, local: &mut Local) {
        let usable = local.config_usable();
        let TakeoverPhase::TakingOver { flush, .. } = &mut self.phase else { return };
        // Disk writes of older reigns must complete before the flush and the comparison [R7].
        if flush.is_none() {
            if !local.disk.quiet() || local.failure.is_some() {
                return;
            }
            *flush = Some(local.flusher.request());
            return;
        }
        let flushed = flush.is_some_and(|ticket| mutated(Mutation::R9) || local.flusher.redeemed(ticket));
        if !flushed || !usable {
            return;
        }
        self.compare_members(local);
        if mutated(Mutation::R11) {
            self.unequal.clear();
        }
        if self.unequal.iter().any(|node| !self.targets.contains_key(node)) {
            return; // a member has not confirmed the reign yet
        }
        self.phase = TakeoverPhase::Serving;
        let reign = self.reign;
        local.event(Event::Serving { reign });
    }

    /// Begins to compare with each member that follows this reign and may differ.
    pub(super) fn compare_members(&mut self, local: &mut Local) {
        for node in self.unequal.iter().copied().collect::<Vec<NodeId>>() {
            self.reconcile(local, node);
        }
    }

    /// The member now holds the same content as this replica, so it is no longer a target, and the writes sent to it
    /// are no longer tracked per block.
    pub(super) fn made_equal(&mut self, local: &mut Local, node: NodeId) {
        self.unequal.remove(&node);
        self.more_equal = true;
        self.drop_target(local, node);
    }

    /// True if another member may have different content in any of `blocks` [R11].
    pub(super) fn may_differ(&self, local: &Local, blocks: BlockRange) -> bool {
        if mutated(Mutation::ReadBeforeEqual) {
            return false;
        }
        self.unequal.iter().any(|node| local.lacks_any(*node, blocks))
    }

    /// Called when a peer's report is complete. A replica of the ack set is sent its unanswered requests again.
    pub(super) fn peer_reported(&mut self, local: &mut Local, node: NodeId) {
        self.clearable_untold = true;
        let waited_for = self.serving() && self.acks.contains_key(&node);
        if waited_for && self.reported_session(local, node).is_some() {
            self.resend_parts(local, node);
        }
    }
}
