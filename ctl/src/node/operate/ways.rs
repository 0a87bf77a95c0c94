//! By which way `promote` makes a node primary. Pure: the command goes it, and `why` tells it.

use blkrepl_engine::control::{ClusterState, VolumeRecord};
use blkrepl_engine::types::{Member, NodeId, ReplicaReport};

/// How one run of a node can become primary of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// Not at all: it holds no replica.
    NoReplica,
    /// It is primary.
    Already,
    /// It is in sync, and this primary hands over.
    Move(Member),
    /// It is in sync, and there is no primary.
    Vacant,
    /// Every member has restarted, and it was one. It needs [`continues`], too [R6].
    Restarted,
    /// Only by force.
    Force,
}

impl Way {
    pub(super) fn of(state: &ClusterState, record: &VolumeRecord, run: Member) -> Self {
        if record.replica(run.node).is_none() {
            Self::NoReplica
        } else if record.primary == Some(run) {
            Self::Already
        } else if record.in_sync.contains(&run) {
            record.primary.map_or(Self::Vacant, Self::Move)
        } else if record.member(run.node).is_some() && record.in_sync.iter().all(|m| state.has_restarted(*m))
        {
            Self::Restarted
        } else {
            Self::Force
        }
    }
}

/// A replica that restarted continues from where the config says [R6].
pub(super) fn continues(record: &VolumeRecord, node: NodeId, report: &ReplicaReport) -> bool {
    !report.inconsistent && report.member == record.member(node).map(|m| m.incarnation)
}
