//! What the copier needs of a primary beyond reads and writes: the change map, and the right moment for a point.
//!
//! The copier (crate `blkrepl-snapshots`) reads and writes the store as a client does, at offsets from
//! [`STORE_OFFSET`](crate::types::STORE_OFFSET).

use super::Replica;
use crate::types::{BlockRange, ByteRange, CHANGE_SLOT, Nanos, Reign, Store};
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
        let store = self.local.snapshot_store().filter(|_| self.local.failure.is_none());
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
            .store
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

    /// The number of members beside this replica.
    #[must_use]
    pub fn other_members(&self) -> usize {
        self.local.other_members().len()
    }

    /// True if the volume has a replica that this primary cannot ask now.
    #[must_use]
    pub fn lacks_replica(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.lacks_replica(&self.local))
    }

    /// Overwrites blocks of the store on this primary with those of the other member number `nth`, because the copier
    /// has found them damaged [P14]. A read that is asked for later waits for that.
    pub fn refetch(&mut self, now: Nanos, bytes: ByteRange, nth: usize) {
        self.advance(now, true);
        if let Some((primary, member)) = self.primary.as_mut().zip(self.local.other_members().get(nth)) {
            primary.refetch(&mut self.local, bytes, member.node);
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
