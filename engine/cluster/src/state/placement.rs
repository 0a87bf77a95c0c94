//! Zones, and what else decides where replicas and primaries go.
//!
//! A *zone* is a set of nodes that can fail together. The nodes without a zone count as one more zone.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::{Epoch, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use super::pools::Location;
use super::wish::Wish;
use super::{ClusterState, VolumeRecord};
use crate::level::Level;

/// What stands for the zone of the nodes that have none. No zone has this name.
pub const NO_ZONE: &str = "none";

/// A change of placement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacementOp {
    /// Puts nodes into a zone, or into [`NO_ZONE`].
    Zone(Vec<NodeId>, String),
    /// Sets [`VolumeRecord::follows_writer`].
    FollowWriter(VolumeId, bool),
    /// Adds a replica, and records the [`Relocation`].
    Relocate {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless the volume is at this epoch.
        expected_epoch: Epoch,
        /// The node whose replica is to go.
        from: NodeId,
        /// The node of the new replica.
        to: NodeId,
        /// The location there; `None`: where the node's config says.
        #[serde(rename = "site")]
        location: Option<Location>,
    },
    /// Sets the wish of a volume.
    Wish(VolumeId, Wish),
    /// Changes the number of copies and the named nodes in that wish. It removes no replica, so the number cannot go
    /// below theirs, and each named node needs one.
    Copies(VolumeId, usize, BTreeSet<NodeId>),
    /// Sets the pool in that wish. It moves no replica.
    Pool(VolumeId, String),
}

impl PlacementOp {
    /// The feature level that the operation needs.
    pub(crate) fn level(&self) -> Level {
        match self {
            Self::Zone(..) | Self::FollowWriter(..) | Self::Relocate { .. } => Level::FLEET,
            Self::Wish(..) | Self::Copies(..) | Self::Pool(..) => Level::JOBS,
        }
    }

    /// True if the operation sets an option of a volume, and so may be committed together with its other settings.
    pub(crate) fn describes_a_volume(&self) -> bool {
        match self {
            Self::FollowWriter(..) | Self::Wish(..) | Self::Copies(..) | Self::Pool(..) => true,
            Self::Zone(..) | Self::Relocate { .. } => false,
        }
    }
}

/// A replica that is to go once a new one is in sync. The removal of any replica ends the relocation, so that it never
/// leaves fewer copies than an operator has counted on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relocation {
    /// The node whose replica is to go.
    pub from: NodeId,
    /// The node of the new replica.
    pub to: NodeId,
    /// An operator no longer wants the move. So the new replica goes instead, as long as the old one is sound.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_called_off: bool,
}

impl ClusterState {
    /// The zone of a node.
    #[must_use]
    pub fn zone_of(&self, node: NodeId) -> &str {
        self.zones.get(&node).map_or(NO_ZONE, String::as_str)
    }

    /// The nodes of each zone; empty if all nodes are in one zone.
    #[must_use]
    pub fn nodes_by_zone(&self) -> BTreeMap<&str, BTreeSet<NodeId>> {
        let mut all = BTreeMap::<_, BTreeSet<_>>::new();
        self.nodes.keys().for_each(|node| _ = all.entry(self.zone_of(*node)).or_default().insert(*node));
        if all.len() > 1 { all } else { BTreeMap::new() }
    }

    /// How many of `others` are in the zone of `node`.
    #[must_use]
    pub fn zone_mates(&self, node: NodeId, others: impl IntoIterator<Item = NodeId>) -> usize {
        others.into_iter().filter(|other| self.zone_of(*other) == self.zone_of(node)).count()
    }

    /// The node on whose machine the only host runs that may write to a volume.
    #[must_use]
    pub fn node_of_writer(&self, volume: &VolumeRecord) -> Option<NodeId> {
        let host = match volume.grants.as_ref().map(|grants| &grants.writers[..]) {
            Some([only]) => only,
            Some(_) => return None,
            None => volume.holder()?,
        };
        self.node_of_host(host)
    }

    /// The node on the machine of a client host.
    #[must_use]
    pub fn node_of_host(&self, host: &str) -> Option<NodeId> {
        Some(
            self.node_by_name(host)
                .or_else(|| self.node_by_name(host.strip_suffix(super::grants::HOST_SUFFIX)?))?
                .id,
        )
    }

    /// Among equally fit members, the one with the lowest rank becomes primary. Each volume has an order of its own, so
    /// that the volumes of one node spread over the others, and a forecast need not know the other volumes. A replica
    /// whose file was deleted comes last.
    #[must_use]
    pub fn successor_rank(&self, volume: &VolumeRecord, node: NodeId) -> u64 {
        if self.has_lost_file(volume.id, node) {
            return u64::MAX;
        }
        if self.level < Level::FLEET {
            return node.0;
        }
        let stir = |value: u64| (value ^ value >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        stir(stir(u64::from(crc32fast::hash(volume.file_stem().as_bytes())) << 32 ^ node.0))
    }
}
