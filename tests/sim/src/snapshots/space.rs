//! The operator reserves, enlarges and gives up the store, as `ctl/node/src/operations/volume` does it.

use blkrepl_cluster::ClusterOp;
use blkrepl_core::types::{Member, NodeId, STORE_UNIT, Store};
use blkrepl_snapshots::Command;

use crate::clock::{S, Time};
use crate::world::World;

/// How long the operator waits for the replicas.
const PREPARE_TIMEOUT: Time = 3 * S;
/// The smallest store has 32 slots, so that snapshots are evicted. The largest has 64 regions.
const STORE_UNITS: (u64, u64) = (2, 4);

impl World {
    /// Begins to reserve a store, or to enlarge the one that there is.
    pub(super) fn want_space(&mut self) {
        let store = match self.geometry().store() {
            Some(store) => Store { size: store.size + STORE_UNIT, ..store },
            None => Store { id: self.snapshots.rng.next(), size: STORE_UNITS.0 * STORE_UNIT },
        };
        if self.snapshots.wanted.is_none() && store.size <= STORE_UNITS.1 * STORE_UNIT {
            self.note("OPERATOR", format_args!("wants {store:?}"));
            self.snapshots.wanted = Some((store, self.now + PREPARE_TIMEOUT));
        }
    }

    /// Enlarges the store now and then if the copier wishes that, and else refuses.
    pub(super) fn answer_wish(&mut self, id: NodeId, may_enlarge: bool) {
        let Some(wish) = self.node_ref(id).driver.wish else { return };
        let has_not_grown = self.geometry().store().is_some_and(|store| store.size == wish.size);
        if may_enlarge && has_not_grown && self.snapshots.rng.chance(100) {
            self.want_space();
        }
        if self.snapshots.wanted.is_none() {
            self.node(id).driver.wish = None;
            self.command(id, Command::RefuseRoom(wish));
        }
    }

    /// Has every replica that runs prepare the wanted store, and commits the store once the members are ready.
    pub(super) fn reserve_space(&mut self) {
        let (Some((store, by)), Some(v)) = (self.snapshots.wanted, self.volume().cloned()) else { return };
        let is_over = self.now > by;
        if is_over || v.geometry.store() == Some(store) {
            self.snapshots.wanted = None;
        }
        if v.geometry.store() == Some(store) {
            return self.stats.saw(if store.size > STORE_UNITS.0 * STORE_UNIT {
                "store enlarged"
            } else {
                "store reserved"
            });
        }
        let answering: Vec<NodeId> = self.ids().filter(|id| self.answers(*id)).collect();
        for id in answering {
            self.input(id, |r, now| _ = r.begin_store(now, (!is_over).then_some(store)));
        }
        let prepared: Vec<Member> = v.in_sync.iter().filter(|m| self.is_ready(**m, store)).copied().collect();
        // The cluster refuses what comes too early.
        if !is_over && (prepared.len() == v.in_sync.len() || self.snapshots.rng.chance(50)) {
            let op = ClusterOp::SetStore {
                volume: self.volume_id,
                expected_epoch: v.epoch,
                store: Some(store),
                prepared,
            };
            self.submit_anywhere("set store", op);
        }
    }

    fn is_ready(&self, member: Member, store: Store) -> bool {
        let n = self.node_ref(member.node);
        let replica = if self.answers(member.node) && n.me() == member { n.replica.as_ref() } else { None };
        replica
            .and_then(|replica| replica.status().store_growth.ready)
            .is_some_and(|ready| ready.covers(store))
    }

    pub(super) fn give_up_space(&mut self) {
        let Some(expected_epoch) = self.volume().map(|v| v.epoch) else { return };
        self.snapshots.wanted = None;
        self.stats.saw("store given up");
        let op =
            ClusterOp::SetStore { volume: self.volume_id, expected_epoch, store: None, prepared: Vec::new() };
        self.submit_anywhere("give up store", op);
    }
}
