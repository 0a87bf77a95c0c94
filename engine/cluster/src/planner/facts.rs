//! What the nodes report, as plain data.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::{Epoch, NodeId, VolumeId};

use crate::refusal::Refusal;

/// A node, with one of its pools or else its directory.
pub type Place = (NodeId, Option<String>);

/// What a node has measured of a place, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// All bytes.
    pub size: u64,
    /// The bytes that are free now.
    pub free: u64,
    /// What the replicas there take in addition, once all their blocks are written.
    pub promised: u64,
    /// The places of a node that have the same number here lie on one file system, and so share their room.
    pub file_system: Option<u64>,
}

/// For each node that has answered: the room of each place, or why the node cannot use it.
pub type Rooms = BTreeMap<NodeId, Vec<(Option<String>, Result<Room, Refusal>)>>;

/// How a replica is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// It is a member, and its node answers.
    InSync,
    /// It needs a resync, which may or may not advance.
    Behind {
        /// The bytes that the present resync has compared or copied.
        done: u64,
        /// The bytes that it lacks, if they are known.
        lacks: Option<u64>,
    },
    /// Its resync waits for other resyncs.
    Queued,
    /// It cannot be used, for this reason.
    Failed(String),
    /// Its node does not answer.
    Away,
}

impl Condition {
    /// True if it is away or has failed.
    pub(super) fn is_down(&self) -> bool {
        matches!(self, Self::Away | Self::Failed(_))
    }
}

/// What the nodes say of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeFacts {
    /// The epoch that these facts belong to.
    pub epoch: Epoch,
    /// Its primary serves it.
    pub is_served: bool,
    /// The bytes that a new replica takes at once, if they are known.
    pub data: Option<u64>,
    /// The condition of each replica.
    pub replicas: BTreeMap<NodeId, Condition>,
    /// The nodes whose replica lies on a disk of its own.
    pub own_disks: BTreeSet<NodeId>,
}

/// Which facts the next decision needs. The cheap ones about the nodes are always gathered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The volumes whose facts are needed.
    pub volumes: BTreeSet<VolumeId>,
    /// Those of all volumes are needed.
    pub all_volumes: bool,
    /// The nodes have to measure their room.
    pub rooms: bool,
}

/// The answer to [`Needs`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// The nodes that answer.
    pub answering: BTreeSet<NodeId>,
    /// The nodes that vote.
    pub voters: BTreeSet<NodeId>,
    /// The volumes that were asked for.
    pub volumes: BTreeMap<VolumeId, VolumeFacts>,
    /// All volumes were asked for.
    pub has_all_volumes: bool,
    /// The room, which counts at least the replicas of the state; `None` if it was not asked for.
    pub rooms: Option<Rooms>,
}
