//! The first superblock of a replica.

use blkrepl_core::meta::{DataIdentity, Superblock};
use blkrepl_core::types::{ClusterId, Epoch, Geometry, LineageId, Member, Reign, ReplicaSlot, VolumeId};
use blkrepl_core::wire::BaseContent;

/// A replica whose metadata is about to be created.
#[derive(Clone, Copy, Debug)]
pub struct NewReplica {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The id of the volume.
    pub volume: VolumeId,
    /// The volume's size, block size and region size.
    pub geometry: Geometry,
    /// The volume's current lineage.
    pub lineage: LineageId,
    /// The replica's slot in the volume's config.
    pub slot: ReplicaSlot,
    /// This node and its incarnation.
    pub me: Member,
    /// The boot id of the operating system.
    pub os_boot: u128,
}

impl NewReplica {
    /// The superblock of a replica that has never been a member, and so cannot take over [R6].
    #[must_use]
    pub fn superblock_of_non_member(&self) -> Superblock {
        Superblock {
            cluster: self.cluster,
            volume: self.volume,
            node: self.me.node,
            slot: self.slot,
            // The replica makes a store when it sees one in the config.
            geometry: self.geometry.with_store(None),
            grown_from: None,
            store_mark: Default::default(),
            sums: Default::default(),
            seq: 0,
            epoch: Epoch(0),
            reign: Reign(0),
            lineage: self.lineage,
            member: None,
            current: self.me.incarnation,
            chain: Vec::new(),
            os_boot: self.os_boot,
            inconsistent: None,
            base: BaseContent::Zero,
            identity: DataIdentity::default(),
            clean: None,
        }
    }

    /// The superblock of the first member of a volume whose creation Raft has not committed yet. It already records the
    /// membership, so that the replica can become primary even if the node crashes right after the commit [R6].
    #[must_use]
    pub fn superblock_of_first_member(&self) -> Superblock {
        let member = Some(self.me.incarnation);
        Superblock { epoch: Epoch(1), reign: Reign(1), member, ..self.superblock_of_non_member() }
    }
}
