//! What the control plane has counted, for monitoring. Nothing is decided by it.

use std::collections::BTreeMap;

use crate::tally::Durations;
use crate::types::{Member, VolumeId};

use super::Control;

/// See the module's head.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The Raft term: each election adds one, whether anybody wins it or not.
    pub term: u64,
    /// For each write to the store since the start: its time for one flush.
    pub flushes: Durations,
    /// Unplanned changes of primary since the start that gave a volume to this run.
    pub failovers: BTreeMap<VolumeId, u64>,
}

impl Control {
    /// The counts of this node. Waits for nothing.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let inner = self.inner();
        let term = inner.raft.metrics().borrow().current_term;
        let Some(store) = inner.store() else { return Counts { term, ..Counts::default() } };
        let me = Member { node: inner.me, incarnation: inner.incarnation };
        Counts { term, flushes: store.flush_times(), failovers: store.failovers().to(me) }
    }
}
