//! The commands about services: of operators, of nodes and of the leader.

use blkrepl_core::types::{LogIndex, Member, NodeId};
use serde::{Deserialize, Serialize};

use super::spec::ServiceSpec;

/// A change of services. `name` is that of the service, `run` the id of one of its runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum ServiceOp {
    /// A new service, which starts if it is `enabled`.
    Create { name: String, spec: Box<ServiceSpec>, enabled: bool },
    /// Replace the service's description.
    Update { name: String, spec: Box<ServiceSpec> },
    /// Delete a service that does not run.
    Delete { name: String },
    /// Start or stop the service.
    Enable { name: String, enabled: bool },
    /// Begin or end maintenance.
    Pause { name: String, paused: bool },
    /// Forget the service's failures.
    Reset { name: String },
    /// Move the service to `to`, together with the services that must run on the same node.
    Move { name: String, to: NodeId },
    /// A node reports whether it offers to run services.
    Offer { by: Member, offers: bool },
    /// A node reports how many seconds its watchdog may need beyond [`FENCE_TIME`](super::FENCE_TIME) to reset the
    /// machine [R28].
    SlowFence { by: Member, seconds: u8 },
    /// A node reports the progress of one of its runs, at `time` in seconds since 1970. Repeating the report changes
    /// nothing.
    Report { name: String, run: LogIndex, by: Member, time: u64, progress: Progress },
    /// The leader assigns the service to a node.
    Assign { name: String, node: NodeId },
    /// The leader moves the group of service `name` (the services that must run on one node with it) to `to`, because
    /// `name` may not run on the group's present node.
    Regroup { name: String, to: NodeId },
    /// The leader has found no live node to which it could move the group of a waiting service. The group stays where
    /// it is, even if a suitable node returns later.
    Strand { name: String },
    /// The leader ends a run whose service lease is over. The command applies only if its log entry was written under
    /// the leadership that made this decision [R28].
    Lapse { name: String, run: LogIndex },
    /// The leader lets these nodes try the service again. Each node comes with the failure count that the leader saw.
    /// `aged`: the failures are old, and are forgotten.
    Forgive { name: String, nodes: Vec<(NodeId, u32)>, aged: bool },
    /// Forget the service's failures on one node.
    ResetOn { name: String, node: NodeId },
    /// Begin maintenance mode for the whole cluster at `since`, in seconds since 1970, or end it with `None`.
    Maintenance { since: Option<u64> },
}

impl ServiceOp {
    /// True if the command has a part that needs [`Level::SNAPSHOTS`](crate::level::Level::SNAPSHOTS).
    #[must_use]
    pub fn has_snapshot_hooks(&self) -> bool {
        matches!(self, Self::Create { spec, .. } | Self::Update { spec, .. } if !spec.snapshot.is_unused())
    }

    /// True if the command asks for ublk, which needs [`Level::FLEET`](crate::level::Level::FLEET).
    #[must_use]
    pub fn asks_for_ublk(&self) -> bool {
        matches!(self, Self::Create { spec, .. } | Self::Update { spec, .. } if !spec.via.is_nbd())
    }

    /// True if only a cluster at [`Level::HEALTH`](crate::level::Level::HEALTH) can read and apply the command.
    #[must_use]
    pub fn needs_health_level(&self) -> bool {
        match self {
            Self::Create { spec, .. } | Self::Update { spec, .. } => spec.needs_health_level(),
            other => matches!(other, Self::ResetOn { .. } | Self::Maintenance { .. }),
        }
    }
}

/// What a node reports of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Progress {
    /// The target node of a live migration has attached the volumes, and is ready to receive the virtual machine.
    Prepared,
    /// The service has started, and has passed its first health check.
    Started,
    /// The run has failed, and waits to be stopped.
    Failed(String),
    /// The live migration to the run with this id has failed.
    NotMigrated(LogIndex, String),
    /// The virtual machine runs on the target node, and nothing of this run is left on the source node.
    Migrated,
    /// The run was stopped in an orderly way, and nothing of it is left.
    Stopped,
    /// The run ended before it had changed anything on its node.
    Unstarted,
    /// The run was ended by force or from outside, and nothing of it still runs. This does not count as a failure of
    /// the service.
    Aborted(String),
}

impl Progress {
    /// True if this report ends the run.
    #[must_use]
    pub fn is_end(&self) -> bool {
        matches!(self, Self::Migrated | Self::Stopped | Self::Unstarted | Self::Aborted(_))
    }
}
