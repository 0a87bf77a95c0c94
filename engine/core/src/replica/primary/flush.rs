//! Flushes of the whole ack set: for a client's FLUSH, and in the background so that intent bits can be cleared.
//!
//! A flush *round* makes all writes stable that were committed before the round began, on the primary and on the whole
//! ack set. Client flushes that arrive during a round share the next round. After a round, the primary sends `Stable`
//! to the ack set, so that these replicas can clear intent bits [R5].
//!
//! A client's flush needs no round if every committed write is stable already [R32]: because the write was durable, or
//! because each replica has said so in its acknowledgement.

use super::node_set::NodeSet;
use super::{FlushRound, Primary, Stage};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::ReplyData;
use crate::replica::local::Local;
use crate::replica::local::ids::OpId;
use crate::types::NodeId;
use crate::wire::{PeerMsg, VERSION_WITH_INTEND};

impl Primary {
    /// True if every committed write is known to be stable on the whole ack set [R32].
    pub(super) fn is_all_stable(&self) -> bool {
        self.volatile_flushed == Some(self.volatile)
    }

    /// Answers a client's flush at once, or has it wait for the first round that covers the committed writes.
    pub(super) fn begin_flush(&mut self, local: &mut Local, id: OpId) {
        self.habit.flush_starts();
        if self.is_all_stable() {
            return self.finish(local, id, Ok(ReplyData::None));
        }
        match self.round.as_mut().filter(|round| round.equal && round.volatile == self.volatile) {
            Some(round) => round.ops.push(id),
            None => self.flush_queue.push(id),
        }
    }

    pub(crate) fn pump_flush(&mut self, local: &mut Local) {
        self.pump_solo(local);
        self.pump_round(local);
        self.start_round(local);
    }

    fn pump_solo(&mut self, local: &mut Local) {
        if self.solo_queue.is_empty() {
            return;
        }
        let flusher = &local.flusher;
        let ops = &self.ops;
        let stable = |id: &OpId| match ops.get(id).map(|op| op.stage) {
            Some(Stage::Solo(ticket)) => flusher.redeemed(ticket),
            _ => false,
        };
        let done: Vec<OpId> = self.solo_queue.iter().copied().filter(stable).collect();
        if done.is_empty() {
            return;
        }
        self.solo_queue.retain(|id| !done.contains(id));
        for id in done {
            self.finish(local, id, Ok(ReplyData::None));
        }
    }

    fn pump_round(&mut self, local: &mut Local) {
        let ended =
            self.round.as_ref().is_some_and(|r| r.waiting.is_empty() && local.flusher.redeemed(r.local));
        if !ended {
            return;
        }
        let mut round = self.round.take().expect("checked above");
        debug_assert!(self.stable <= Some(round.through), "a round covers less than an earlier one");
        self.stable = self.stable.max(Some(round.through));
        if round.equal {
            self.volatile_flushed = Some(round.volatile);
            self.clearable = self.stable;
            self.clearable_untold = true;
        }
        for id in round.ops.drain(..) {
            self.finish(local, id, Ok(ReplyData::None));
        }
        self.spare_queue = round.ops;
        // Clear intent bits now only if a write is blocked by `intent_regions_max`. Otherwise the next tick clears
        // them, because scanning a large map after each flush would cost too much.
        if self.intent_full {
            self.clear_intents(local, false);
        }
        // While a write is blocked by `intent_regions_max`, ask for another round: the regions that must be cleared may
        // have been written after this round began.
        self.flush_wanted |= self.intent_full;
    }

    /// Sends a deferred `Stable` to the ack set, together with the next flush or tick. The message only lets intents be
    /// cleared, which is not urgent, and sent alone it would wake every member once more per round.
    fn tell_untold(&mut self, local: &mut Local) {
        if self.clearable_untold {
            self.tell_stable(local, false);
        }
    }

    /// Sends `Stable` to the ack set, with the write number up to which intent bits may be cleared.
    pub(super) fn tell_stable(&mut self, local: &mut Local, drain: bool) {
        self.clearable_untold = false;
        let Some(through) = self.clearable else { return };
        let reign = self.reign;
        self.send_to_acks(local, &PeerMsg::Stable { reign, through, drain });
    }

    /// Sends `msg` to each replica of the ack set that has confirmed this reign, and knows such messages.
    pub(super) fn send_to_acks(&self, local: &mut Local, msg: &PeerMsg) {
        for node in self.acks.keys() {
            if let Some(session) = self.reported_session(local, *node)
                && (!matches!(msg, PeerMsg::Intend { .. }) || local.speaks(session, VERSION_WITH_INTEND))
            {
                local.send(session, msg.clone());
            }
        }
    }

    fn start_round(&mut self, local: &mut Local) {
        if local.failure.is_some() {
            return;
        }
        if !self.serving() || self.round.is_some() {
            return;
        }
        let through = self.committed_through();
        let equal = self.unequal.is_empty() || mutated(Mutation::ClearBeforeEqual);
        // If no client waits for a flush, skip a round that would make no further write stable.
        self.flush_wanted &= self.flushed() != Some(through);
        if self.flush_queue.is_empty() && !self.flush_wanted && !self.must_flush_to_yield(local) {
            return;
        }
        self.flush_wanted = false;
        let spare = std::mem::take(&mut self.spare_queue);
        let ops = std::mem::replace(&mut self.flush_queue, spare);
        let locally = mutated(Mutation::FlushOnlyLocally);
        let waiting = if locally { NodeSet::default() } else { self.acks.keys().copied().collect() };
        let reign = self.reign;
        let id = local.request_id();
        let ticket = local.flusher.request();
        let now = local.now;
        let volatile = self.volatile;
        self.round =
            Some(FlushRound { id, through, volatile, local: ticket, started: now, waiting, ops, equal });
        self.tell_untold(local);
        self.send_to_acks(local, &PeerMsg::Flush { reign, id });
    }

    pub(super) fn flush_acked(&mut self, node: NodeId, id: u64) {
        let round = self.round.as_mut();
        if let Some(round) = round.filter(|r| r.id == id) {
            round.waiting.remove(node);
        }
    }

    /// Clears the intent regions whose writes are stable on members that are all equal [R5].
    pub(crate) fn clear_intents(&self, local: &mut Local, drain: bool) {
        local.clear_stable_intents(self.clearable, self.intent_full, drain);
    }

    /// Asks for a background flush round, if that would let the intent bits of idle regions be cleared.
    pub(crate) fn tick_flush(&mut self, local: &mut Local) {
        self.tell_untold(local);
        let unflushed = local.intents.wants_flush(&local.metadata, self.clearable, local.flush_before());
        self.flush_wanted |= unflushed && self.serving() && self.unequal.is_empty();
    }

    /// Asks for a flush round if any write is not stable yet. True once no request is under way and every write is
    /// stable.
    pub(crate) fn drain_for_stop(&mut self) -> bool {
        let flushed = self.flushed() == Some(self.last_seq()) || !self.serving();
        self.flush_wanted |= !flushed;
        self.started() == 0 && self.parts.is_empty() && flushed
    }
}
