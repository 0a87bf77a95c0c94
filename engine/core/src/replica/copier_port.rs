//! What the copier needs of a primary beyond reads and writes: the change map, and the right moment for a point.
//!
//! The copier (crate `blkrepl-snapshots`) reads and writes the store as a client does, at offsets from
//! [`STORE_OFFSET`](crate::types::STORE_OFFSET).

use super::Replica;
use super::io::ClientRequest;
use super::primary::inspect::{Holder, StoreHold};
use crate::types::{BlockRange, CHANGE_SLOT, Nanos, NodeId, Reign, Store};
use crate::wire::Run;

/// The store of a volume whose primary this replica is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Served {
    /// The reign of this primary.
    pub reign: Reign,
    /// The store; `None` if the volume has none, or if this replica has failed.
    pub store: Option<Store>,
    /// The size of the volume in bytes.
    pub size: u64,
}

impl Replica {
    /// The store that a copier is to work on; `None` unless this replica is primary.
    #[must_use]
    pub fn served(&self) -> Option<Served> {
        let store = if self.local.failure.is_none() { self.local.snapshot_store() } else { None };
        Some(Served { reign: self.own_reign()?, store, size: self.local.geometry.size() })
    }

    /// When the oldest write to the volume's own blocks arrived that has not ended, even if its client is gone [P1].
    #[must_use]
    pub fn writing_since(&self) -> Option<Nanos> {
        self.primary.as_ref()?.writing_since()
    }

    /// True if this primary may start requests, and all members hold the same content [P10].
    #[must_use]
    pub fn may_cut(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.may_cut(&self.local))
    }

    /// The first `max` runs of the change map at or after block `from`.
    #[must_use]
    pub fn changes(&self, from: u64, max: usize) -> Vec<Run> {
        self.local
            .metadata
            .dirty(CHANGE_SLOT)
            .map_or_else(Vec::new, |map| map.volume.runs(from).take(max).collect())
    }

    /// Counts the repairs that have marked the change map. Such marks do not come from the copier's writes [P16].
    #[must_use]
    pub fn repairs(&self) -> u64 {
        self.local.repairs
    }

    /// Replaces the change map by `runs`, which must be ascending, here and on the whole ack set [P11].
    pub fn replace_changes(&mut self, now: Nanos, runs: &[Run]) {
        self.advance(now, true);
        if let Some(primary) = &self.primary {
            primary.replace_changes(&mut self.local, runs);
        }
        self.maintain();
    }

    /// The blocks of the volume and of its store that no replica could heal, ascending [C7].
    #[must_use]
    pub fn bad_blocks(&self) -> Vec<BlockRange> {
        self.local.sums.bad_runs().collect()
    }

    /// The other replicas that have every write to the store that a copier has seen succeed.
    #[must_use]
    pub fn current_stores(&self) -> Vec<NodeId> {
        let is_current =
            |node: &NodeId| self.primary.as_ref().is_some_and(|p| p.has_current_store(&self.local, *node));
        self.local.peers.keys().copied().filter(is_current).collect()
    }

    /// True if the volume has a replica that this primary cannot ask now.
    #[must_use]
    pub fn lacks_replica(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.lacks_replica(&self.local))
    }

    /// Takes a read of the store that is answered with the copy of one replica. The read waits for no comparison, and
    /// mends nothing. The primary's own copy is returned even if it fails its checksums.
    pub fn inspect(&mut self, now: Nanos, request: ClientRequest, holder: Holder) {
        self.advance(now, true);
        self.local.last_active = now;
        match &mut self.primary {
            Some(primary) => primary.inspect(&mut self.local, request, holder),
            None => self.local.refuse_request(&request),
        }
        self.maintain();
    }

    /// Has the primary hold back no more than `hold`.
    pub fn relax_store_hold(&mut self, now: Nanos, hold: StoreHold) {
        self.advance(now, true);
        if let Some(primary) = &mut self.primary {
            primary.relax_store_hold(hold);
        }
        self.maintain();
    }

    /// Has the primary propose that the volume gives its store up, because the store cannot be written.
    pub fn give_up_store(&mut self, now: Nanos) {
        self.advance(now, true);
        self.local.broken_store = self.local.snapshot_store().map(|store| store.id);
        self.maintain();
    }
}
