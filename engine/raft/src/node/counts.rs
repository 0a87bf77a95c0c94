//! Counters of the control plane, for monitoring. No decision depends on them.

use std::collections::BTreeMap;

use blkrepl_core::tally::Durations;
use blkrepl_core::types::{Member, VolumeId};

use super::Control;

/// The values of a node's control-plane counters at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The Raft term: each election adds one, whether or not a candidate wins it.
    pub term: u64,
    /// A histogram of the database's flush times since the node started, with one sample per write transaction.
    pub flushes: Durations,
    /// Per volume, the unplanned changes of primary that made this incarnation the primary.
    pub failovers: BTreeMap<VolumeId, u64>,
}

impl Control {
    /// The current values of this node's counters. Does not wait for the disk or the network.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let inner = self.inner();
        let term = inner.raft.metrics().borrow().current_term;
        let Some(database) = inner.database() else { return Counts { term, ..Counts::default() } };
        let me = Member { node: inner.me, incarnation: inner.incarnation };
        Counts { term, flushes: database.flush_times(), failovers: database.failovers().to(me) }
    }
}
