//! The primary's part in snapshots: it passes the change map on, and gives up a store that is broken.

use super::Primary;
use crate::meta::coarse_runs;
use crate::mutation::{Mutation, mutated};
use crate::replica::local::Local;
use crate::replica::local::metadata::RUNS_MAX;
use crate::types::{BlockRange, CHANGE_SLOT, Nanos, ProposalKind, STORE_START};
use crate::wire::{PeerMsg, Run, RunsKind, SessionId};

/// The most runs that replace the change map. They travel in one message, so that a replica takes all or none.
const REPLACING_RUNS_MAX: usize = 32_768;

impl Primary {
    pub(crate) fn writing_since(&self) -> Option<Nanos> {
        self.ops
            .values()
            .find(|op| op.changes_content() && op.blocks.start.0 < STORE_START)
            .map(|op| op.arrived)
    }

    pub(crate) fn uses_store(&self) -> bool {
        self.ops
            .values()
            .map(|op| op.blocks)
            .chain(self.repairs.ranges())
            .any(|blocks| blocks.start.0 >= STORE_START)
    }

    pub(crate) fn may_cut(&self, local: &Local) -> bool {
        self.may_start(local) && (self.unequal.is_empty() || mutated(Mutation::P10))
    }

    pub(crate) fn lacks_replica(&self, local: &Local) -> bool {
        local.peers.keys().any(|node| self.reported_session(local, *node).is_none())
    }

    /// A replica that misses the message keeps a larger map, which only enlarges an increment.
    pub(crate) fn replace_changes(&self, local: &mut Local, runs: &[Run]) {
        let runs = coarse_runs(runs.iter().copied(), local.geometry.blocks(), REPLACING_RUNS_MAX);
        local.replace_changes(&runs);
        self.send_to_acks(
            local,
            &PeerMsg::Runs { reign: self.reign, kind: RunsKind::Changes, runs, last: true },
        );
    }

    /// Gives a joiner the change map in place of its own [P11].
    pub(super) fn send_changes(&self, local: &mut Local, session: SessionId) {
        let map = if local.snapshot_store().is_some() { local.metadata.dirty(CHANGE_SLOT) } else { None };
        let Some(runs) = map.map(|map| map.coarse_runs(RUNS_MAX)) else { return };
        local.send_runs(session, self.reign, RunsKind::Changes, &[]);
        local.send_runs(session, self.reign, RunsKind::Dirty(CHANGE_SLOT), &runs);
    }

    /// Marks blocks that a verification repairs in every change map, because a backup may hold their flaw [P16].
    pub(super) fn mark_repair(&self, local: &mut Local, blocks: BlockRange) {
        if local.snapshot_store().is_none() || blocks.start.0 >= STORE_START || mutated(Mutation::P16) {
            return;
        }
        let runs = vec![Run { start: blocks.start.0, count: blocks.count }];
        local.repairs += 1;
        local.add_changes(&runs);
        let kind = RunsKind::Dirty(CHANGE_SLOT);
        self.send_to_acks(local, &PeerMsg::Runs { reign: self.reign, kind, runs, last: true });
    }

    /// Proposes to give the store up, if it is broken. The live volume comes first, and cannot wait for the store.
    pub(super) fn drops_store(&mut self, local: &mut Local) -> bool {
        let broken = local.broken_store.filter(|id| local.named_store().is_some_and(|named| named.id == *id));
        let Some(id) = broken else {
            return false;
        };
        if local.failure.is_some() || !self.handover.is_none() {
            return false;
        }
        self.propose(local, ProposalKind::DropStore(id));
        true
    }
}
