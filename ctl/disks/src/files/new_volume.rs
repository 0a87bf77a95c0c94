//! A volume whose files are created before the cluster state knows the volume.

use std::collections::BTreeMap;

use blkrepl_cluster::pools::Location;
use blkrepl_core::types::{
    ClusterId, Epoch, Geometry, LineageId, LogIndex, Member, NodeId, ReplicaSlot, VolumeId,
};
use blkrepl_host::config::NodeConfig;
use blkrepl_storage::{Expected, LOCK_WAIT_DEFAULT, NewReplica};
use serde::{Deserialize, Serialize};

use super::open::make_directories;
use super::remove::remove_made;
use crate::error::FilesError;
use crate::place::Place;

/// A volume about to be created.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewVolume {
    /// The volume's id.
    pub id: VolumeId,
    /// The volume's name.
    pub name: String,
    /// The sizes of the volume, of its blocks and of its regions.
    pub geometry: Geometry,
    /// The nodes that get a replica, in ascending order of id.
    pub replicas: Vec<NodeId>,
    /// The volume's first lineage.
    pub lineage: LineageId,
    /// Whether the volume adopts the content of an existing file or disk on its first member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adopted: bool,
    /// The name of the volume's files, if it differs from the volume's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<String>,
    /// The locations that the command has chosen, by node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "sites")]
    pub locations: BTreeMap<NodeId, Location>,
    /// The log index that a node's state has to reach first, so that it knows the reservations and leftovers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known: Option<LogIndex>,
}

impl NewVolume {
    /// The name of the volume's files on every node.
    pub fn file_stem(&self) -> &str {
        self.home.as_deref().unwrap_or(&self.name)
    }

    /// Where the volume's files lie on the node with this config.
    pub fn place(&self, config: &NodeConfig) -> Place {
        Place::of(config, self.file_stem(), self.id).called(config, &self.name)
    }
}

/// Makes the files of a volume that is about to be created, with `me` as its first member, and closes them
/// again. A logical volume in a pool must have been zeroed.
///
/// # Errors
/// [`FilesError`].
pub fn create_first(
    place: &Place,
    new: &NewVolume,
    cluster: ClusterId,
    me: Member,
    os_boot: u128,
) -> Result<(), FilesError> {
    if new.adopted && !place.is_given {
        let name = &place.name;
        return Err(FilesError::Unfit(format!("another volume {name} is being created here; try again")));
    }
    // Assign the slots in the order of the nodes, as the cluster does when it commits the volume.
    let slots = (0u8..).map(ReplicaSlot).zip(&new.replicas);
    let slot = slots.clone().find(|(_, n)| **n == me.node).ok_or(FilesError::NotHere)?.0;
    let others = slots.filter(|(_, n)| **n != me.node);
    let others: Vec<_> = others.map(|(slot, _)| (slot, Epoch(0))).collect();
    let NewVolume { id: volume, geometry, lineage, .. } = *new;
    let replica = NewReplica { cluster, volume, geometry, lineage, slot, me, os_boot };
    let superblock = replica.superblock_of_first_member();
    make_directories(place)?;
    if new.adopted {
        blkrepl_storage::adopt(&place.paths, superblock, &others, LOCK_WAIT_DEFAULT)?;
    } else if new.locations.get(&me.node).is_some_and(Location::is_lvm) {
        blkrepl_storage::create_on_zeroes(&place.paths, superblock, &others, LOCK_WAIT_DEFAULT)?;
    } else {
        blkrepl_storage::create(&place.paths, superblock, &others, true, LOCK_WAIT_DEFAULT)?;
    }
    Ok(())
}

/// Removes the files that [`create_first`] made for a volume that will never exist. Files of another volume
/// stay: one of the same name may have been created meanwhile.
///
/// # Errors
/// [`FilesError`].
pub fn remove_first(place: &Place, new: &NewVolume, me: NodeId) -> Result<(), FilesError> {
    let slots = (0u8..).map(ReplicaSlot).zip(&new.replicas);
    let expected = Expected {
        cluster: None,
        volume: new.id,
        node: me,
        geometry: new.geometry,
        other_slots: slots.filter(|(_, n)| **n != me).map(|(s, _)| s).collect(),
    };
    remove_made(place, &expected)
}
