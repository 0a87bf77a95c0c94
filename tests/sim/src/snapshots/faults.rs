//! The faults that strike only a store. The atlas holds none of them back, since the live volume never depends on one.

use blkrepl_core::types::NodeId;

use super::checks::DIRECTORY_BLOCKS;
use crate::clock::{MS, S};
use crate::content::SECTORS;
use crate::fault::FaultKind;
use crate::rng::Rng;
use crate::world::World;

/// The first sector of each copy of the catalog, and of the table.
pub(super) const DIRECTORY_SECTORS: [u64; 3] = [0, 512, 1024];

impl World {
    pub(crate) fn strike_store(&mut self, kind: FaultKind, id: NodeId, rng: &mut Rng) -> bool {
        let now = self.now;
        let sectors = self.node_ref(id).disk.store_sectors();
        if kind == FaultKind::StoreError {
            self.node(id).disk.defects.store_broken_until = now + rng.skewed(10 * MS, 5 * S);
            return true;
        }
        if sectors.is_empty() {
            return false;
        }
        // Where something is: most of the catalog's and the table's room is never used, and low slots are used first.
        let slot = DIRECTORY_BLOCKS * SECTORS + rng.below(512);
        let sector = sectors.start + if rng.chance(400) { rng.pick(&DIRECTORY_SECTORS) } else { slot };
        match kind {
            FaultKind::StoreRot => self.node(id).disk.rot(sector),
            FaultKind::StoreReadError => self.node(id).disk.bad.extend(sector..sector + rng.between(1, 12)),
            _ => {
                self.crash(id, rng.chance(500));
                self.node(id).disk.remove_store();
                self.snapshots.lost_stores.insert(id, self.node_ref(id).incarnation.boot);
                self.start_later(id, rng.skewed(10 * MS, 8 * S));
            }
        }
        true
    }
}
