//! Why a replica refuses an operator's command.

use thiserror::Error;

use crate::types::{GeometryError, NodeId};

/// Why a replica refuses an operator's command. The text is shown to the operator.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CommandError {
    /// A store is to be prepared while the volume has another.
    #[error("the volume has been given snapshot space meanwhile; try again")]
    OtherStore,
    /// The command needs the primary.
    #[error("this node is not primary")]
    NotPrimary,
    /// The takeover has not finished.
    #[error("this node has only just become primary and does not serve yet; try again")]
    TakingOver,
    /// The primary holds requests back, or is stopping.
    #[error("the primary does not serve")]
    NotServing,
    /// A handover, removal or proposal is in progress.
    #[error("another change of this volume is under way; try again")]
    Busy,
    /// The target of a move is not a member.
    #[error("{0} is not in sync; wait until its resync has ended")]
    SuccessorNotInSync(NodeId),
    /// The target of a move is this node.
    #[error("{0} is already primary")]
    SuccessorIsPrimary(NodeId),
    /// The target of a move has no session with the primary.
    #[error("{0} is not connected")]
    SuccessorNotConnected(NodeId),
    /// The replica to remove is the primary.
    #[error("{0} is primary; move the role to another member first")]
    RemovesPrimary(NodeId),
    /// The replica to remove is not in the in-sync set.
    #[error("{0} is not in sync, so nothing is asked of the primary")]
    RemovesNoMember(NodeId),
    /// The members are still being made equal after a takeover. A verification would report the old primary's
    /// unfinished writes as differences.
    #[error("the copies are still being made equal after a change of primary")]
    Reconciling,
    /// A verification needs every replica in sync.
    #[error("a replica is not in sync")]
    ReplicaNotInSync,
    /// A verification needs a session with every replica.
    #[error("a replica is not connected")]
    ReplicaNotConnected,
    /// The ranges of a verification pass are invalid.
    #[error("the blocks to verify are out of order, or not in the volume yet")]
    BadRanges,
    /// Only one verification pass runs at a time.
    #[error("earlier blocks are still being verified")]
    Verifying,
    /// The replica has failed for this reason.
    #[error("it failed: {0}")]
    Failed(String),
    /// The replica of the volume with this name no longer runs.
    #[error("volume {0} is stopped on this node; start the node again")]
    Stopped(String),
    /// A forced promotion found the copy in the middle of a resync.
    #[error(
        "a resync into it began and did not end: its content is a mix of old and new and no state that the volume \
         ever had; only if no other copy is left, add --discard-inconsistent"
    )]
    Inconsistent,
    /// The volume cannot have the requested size.
    #[error(transparent)]
    Size(#[from] GeometryError),
}
