//! What the cluster state remembers of a request, so that a retried command has no second effect.

use std::fmt;

use blkrepl_core::types::{Epoch, Incarnation, LogIndex, NodeId, Proposal, VolumeId};
use serde::{Deserialize, Serialize};

use crate::refused::Refused;

/// The unique id of a request: the node that asks, its incarnation, and a number that is never used twice. A replica's
/// requests (proposals) are numbered per volume, separately from the node's own requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The node that asks.
    pub node: NodeId,
    /// The incarnation of that node.
    pub incarnation: Incarnation,
    /// The volume whose replica asks; `None` for a request of the node itself.
    pub volume: Option<VolumeId>,
    /// Sequence number within this node, incarnation and volume.
    pub number: u64,
}

impl RequestId {
    /// The id of a replica's proposal.
    #[must_use]
    pub fn of_proposal(proposal: &Proposal) -> Self {
        Self {
            node: proposal.by.node,
            incarnation: proposal.by.incarnation,
            volume: Some(proposal.volume),
            number: proposal.id.0,
        }
    }
}

/// What applying a command did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// The command took effect, now or earlier under the same request id.
    Done {
        /// Log index at which it took effect.
        index: LogIndex,
        /// The volume's epoch after the command, for commands about a volume that still exists.
        epoch: Option<Epoch>,
    },
    /// The command had no effect, and never will have under this request id.
    Refused(Refused),
}

impl Applied {
    /// True if the command took effect.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self, Self::Done { .. })
    }
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done { index, epoch: Some(epoch) } => write!(f, "done at index {index}, epoch {epoch}"),
            Self::Done { index, epoch: None } => write!(f, "done at index {index}"),
            Self::Refused(why) => write!(f, "refused: {why}"),
        }
    }
}
