//! The commands about services: of operators, of nodes and of the leader.

use serde::{Deserialize, Serialize};

use crate::types::{LogIndex, Member, NodeId};

use super::spec::ServiceSpec;

/// A change of services. `name` is that of the service, `run` the id of one of its runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum ServiceOp {
    /// A new service, which starts if it is `enabled`.
    Create { name: String, spec: Box<ServiceSpec>, enabled: bool },
    /// Another description.
    Update { name: String, spec: Box<ServiceSpec> },
    /// Forget a service that does not run.
    Delete { name: String },
    /// Start or stop it.
    Enable { name: String, enabled: bool },
    /// Begin or end maintenance.
    Pause { name: String, paused: bool },
    /// Forget its failures.
    Reset { name: String },
    /// Move it, with its group.
    Move { name: String, to: NodeId },
    /// A node says whether it runs services.
    Offer { by: Member, offers: bool },
    /// A node says by how many seconds its watchdog may be later than [`FENCE_TIME`](super::FENCE_TIME) [R28].
    SlowFence { by: Member, seconds: u8 },
    /// A node says how far a run of its own is, at `time` in seconds since 1970. Saying it again changes nothing.
    Report { name: String, run: LogIndex, by: Member, time: u64, progress: Progress },
    /// The leader gives it to a node.
    Assign { name: String, node: NodeId },
    /// The leader moves the group of a service that may not run where the group is.
    Regroup { name: String, to: NodeId },
    /// The leader finds no live node for that. The group stays, also when one returns.
    Strand { name: String },
    /// The leader ends a run whose service lease is over. Holds only under the leadership that judged so [R28].
    Lapse { name: String, run: LogIndex },
    /// The leader lets these nodes try again, each with the count of failures that it has seen. `aged`: the failures
    /// are old, and are forgotten.
    Forgive { name: String, nodes: Vec<(NodeId, u32)>, aged: bool },
}

/// What a node reports of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Progress {
    /// The target of a live migration has its volumes.
    Prepared,
    /// It has passed its first check.
    Started,
    /// It has failed, and waits to be stopped.
    Failed(String),
    /// The live migration to the run with this id has failed.
    NotMigrated(LogIndex, String),
    /// The domain runs at the target, and nothing of the run is left.
    Migrated,
    /// It was stopped in order, and nothing of it is left.
    Stopped,
    /// It ended before it had touched anything.
    Unstarted,
    /// It was ended by force or from outside, and nothing of it runs. That is no failure of the service.
    Aborted(String),
}

impl Progress {
    /// The run is over with this.
    #[must_use]
    pub fn is_end(&self) -> bool {
        matches!(self, Self::Migrated | Self::Stopped | Self::Unstarted | Self::Aborted(_))
    }
}
