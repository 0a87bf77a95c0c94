//! What the planner asks the runner to do.

use std::collections::BTreeMap;
use std::time::Duration;

use blkrepl_core::types::{NodeId, VolumeId};

use super::ledger::whole_size;
use super::memory::Obstacle;
use crate::command::ClusterOp;
use crate::level::Level;
use crate::state::jobs::{JobOp, OwnSnapshot};
use crate::state::placement::PlacementOp;
use crate::state::pools::{Location, PoolOp};
use crate::state::{ClusterState, VolumeRecord};

/// One change. It is taken only while it [holds](Decision::holds).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds a replica.
    Add(Addition),
    /// Moves the primary's role.
    HandOver {
        /// The volume.
        volume: VolumeId,
        /// The node of a member.
        to: NodeId,
    },
    /// Removes a replica that is not the primary.
    Remove {
        /// The volume.
        volume: VolumeId,
        /// The replica's node.
        node: NodeId,
        /// The replica goes even if it may be the only right copy.
        discards_differing: bool,
    },
    /// Commits a command for the job with this id.
    Commit(u64, Box<ClusterOp>),
    /// Deletes the snapshot of the job with this id.
    DeleteSnapshot(u64, OwnSnapshot),
}

/// A new replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addition {
    /// The volume.
    pub volume: VolumeId,
    /// The node.
    pub node: NodeId,
    /// The pool; `None`: the usual one of the node.
    pub pool: Option<String>,
    /// The file or disk, which takes precedence.
    pub disk: Option<String>,
    /// The replica may be a file in the node's directory.
    pub as_file: bool,
    /// Why the volume gets it.
    pub purpose: Purpose,
}

/// Why a volume gets a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It has fewer than it wishes for.
    Missing,
    /// The replica on this node is lost.
    Rebuild(NodeId),
    /// The replica on this node moves to a place that the planner has chosen.
    Move(NodeId),
    /// An operator replaces this node.
    Inherit(NodeId),
}

impl Purpose {
    /// The node whose replica is replaced.
    #[must_use]
    pub fn replaces(self) -> Option<NodeId> {
        match self {
            Self::Missing => None,
            Self::Rebuild(node) | Self::Move(node) | Self::Inherit(node) => Some(node),
        }
    }

    /// The command that adds the replica on `node`, in the oldest form that records this purpose.
    #[must_use]
    pub fn command(
        self,
        state: &ClusterState,
        record: &VolumeRecord,
        node: NodeId,
        location: Option<Location>,
    ) -> ClusterOp {
        let volume = record.id;
        let expected_epoch = record.epoch;
        let instead_of = match self {
            Self::Move(from) | Self::Inherit(from) if state.level >= Level::FLEET => {
                return ClusterOp::Placement(PlacementOp::Relocate {
                    volume,
                    expected_epoch,
                    from,
                    to: node,
                    location,
                });
            }
            Self::Rebuild(lost) => Some(lost),
            _ if location.is_none() => return ClusterOp::AddReplica { volume, expected_epoch, node },
            _ => None,
        };
        ClusterOp::Pool(PoolOp::AddReplica { volume, expected_epoch, node, location, instead_of })
    }
}

/// Why a step has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The node of a new replica cannot take it, but another node may.
    OfNode(Obstacle),
    /// Any other reason.
    Other(Obstacle),
}

/// What a volume that differs from its wish waits for [L6].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The reason in words.
    pub text: String,
    /// A lost copy cannot be rebuilt.
    pub blocks_rebuild: bool,
}

/// The result of one decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// What to do now. Each volume has at most one step, and the steps do not depend on each other.
    pub steps: Vec<Step>,
    /// What to record about the jobs.
    pub reports: Vec<JobOp>,
    /// What the volumes wait for.
    pub waits: BTreeMap<VolumeId, Wait>,
    /// When to decide again; `None`: only after the state has changed.
    pub pause: Option<Duration>,
}

impl Step {
    /// The volume that it changes.
    #[must_use]
    pub fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::Add(Addition { volume, .. })
            | Self::HandOver { volume, .. }
            | Self::Remove { volume, .. } => Some(*volume),
            Self::Commit(..) | Self::DeleteSnapshot(..) => None,
        }
    }
}

impl Decision {
    /// False if something has come between this decision, which was made in the state `then`, and one of its steps.
    #[must_use]
    pub fn holds(&self, step: &Step, then: &ClusterState, now: &ClusterState) -> bool {
        let epoch = |state: &ClusterState| Some(state.volumes.get(&step.volume()?)?.epoch);
        let has_ended = |id: u64| now.jobs.get(id).is_some_and(|job| job.end.is_some());
        // Only the job that removes a node may lower the number of copies.
        let has_lost_removal = then.jobs.removals().any(|(job, _)| has_ended(job.id));
        match step {
            Step::Commit(job, _) => !has_ended(*job),
            // A new job may have made another snapshot of that name.
            Step::DeleteSnapshot(..) => now.jobs.last_id == then.jobs.last_id,
            _ if epoch(then) != epoch(now) || has_lost_removal => false,
            Step::Add(new) if !matches!(new.purpose, Purpose::Inherit(_)) => {
                let limits =
                    |state: &ClusterState| new.pool.as_deref().map(|pool| state.pools.limits_of(pool));
                now.does_full_part(new.node)
                    && limits(then) == limits(now)
                    && !self.has_filled(new.node, then, now)
            }
            _ => true,
        }
    }

    /// True if a volume has come to a node or has grown there, other than by a step of this decision [L2].
    fn has_filled(&self, node: NodeId, then: &ClusterState, now: &ClusterState) -> bool {
        let is_own = |id| {
            self.steps
                .iter()
                .any(|step| matches!(step, Step::Add(new) if (new.volume, new.node) == (id, node)))
        };
        let is_here = |volume: &&VolumeRecord| volume.replica(node).is_some();
        now.volumes.differences(&then.volumes).any(|(id, old, new)| {
            let counted = old.filter(|old| is_here(old) || is_own(*id));
            new.filter(is_here).map(whole_size) > counted.map(whole_size)
        })
    }
}
