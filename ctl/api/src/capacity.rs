//! How many bytes of volumes fit into a pool, when each volume has several copies.

use blkrepl_cluster::planner::{Capacity, spread};
use serde::{Deserialize, Serialize};

use crate::NodeView;
use crate::storage::Room;

/// The room of a pool, in bytes of volumes. If it has fewer `nodes` than copies, a volume counts with a copy on each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CapacityView {
    /// The nodes that can take a replica now.
    pub nodes: usize,
    /// What the pool holds when it is empty.
    pub size_bytes: u64,
    /// What can still be written to new volumes.
    pub free_bytes: u64,
    /// The new volumes that fit together, without overbooking the pool beyond its limit.
    pub available_bytes: u64,
    /// The largest such volume.
    pub largest_bytes: u64,
}

impl From<Capacity> for CapacityView {
    fn from(Capacity { nodes, size, free, available, largest }: Capacity) -> Self {
        Self { nodes, size_bytes: size, free_bytes: free, available_bytes: available, largest_bytes: largest }
    }
}

impl CapacityView {
    /// What the disks of these nodes hold, whether or not they may get replicas. Without a `pool`, a node
    /// offers its pool, or else its directory.
    pub fn of_disks(nodes: &[NodeView], pool: Option<&str>, copies: u8) -> Self {
        let rooms = Vec::from_iter(nodes.iter().filter_map(|node| {
            let fits = node.storage.iter().filter(|it| pool.is_none() || it.pool.as_deref() == pool);
            fits.max_by_key(|it| it.pool.is_some())?.room
        }));
        let of = |bytes: fn(&Room) -> u64| {
            spread(rooms.iter().map(bytes).collect(), rooms.len().min(copies.into()))
        };
        let (available_bytes, largest_bytes) = of(|room| room.unpromised().try_into().unwrap_or(0));
        Self {
            nodes: rooms.len(),
            size_bytes: of(|room| room.size_bytes).0,
            free_bytes: of(|room| room.free_bytes).0,
            available_bytes,
            largest_bytes,
        }
    }
}
