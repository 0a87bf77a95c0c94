//! The commands that change the cluster state, and their results. Plain data.
//!
//! Every command has a request id; a command that is retried under its id has no second effect. Every command that
//! changes a volume's config names the epoch it expects (compare-and-set).

use std::time::Duration;

use blkrepl_core::types::{
    ClusterId, Epoch, Fingerprint, Geometry, Incarnation, LineageId, LogIndex, Member, NodeId, Proposal,
    ProposalKind, Store, VolumeId, VolumeSettings, Written,
};
use blkrepl_snapshots::PointId;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::level::Level;
use crate::refused::Refused;
use crate::state::backups::BackupOp;
use crate::state::fill::Fill;
use crate::state::findings::HealthOp;
use crate::state::grants::GrantOp;
use crate::state::history::Report;
use crate::state::jobs::{JobOp, Task};
use crate::state::labels::LabelOp;
use crate::state::life::LifeOp;
use crate::state::mirrors::MirrorOp;
use crate::state::notices::NoticeOp;
use crate::state::placement::PlacementOp;
use crate::state::plans::PlanOp;
use crate::state::pools::PoolOp;
pub use crate::state::requests::{Applied, RequestId};
use crate::state::schedules::ScheduleOp;
use crate::state::security::SecurityOp;
use crate::state::services::op::ServiceOp;
use crate::state::{Attachment, DatabaseId, Duty, NodeAddrs, NodeKind, NodeRecord};

/// Maximum size of a command in bytes, encoded as JSON, so that a full batch of log entries fits into one message.
pub const COMMAND_BYTES_MAX: usize = 64 << 10;
/// Maximum number of log entries in one message.
pub const ENTRIES_PER_MESSAGE_MAX: u64 = 32;
/// The advice in error messages about a node whose store is lost or refused.
pub const REJOIN: &str = "let the node rejoin: type `blkrepl node rejoin NAME` on another node";

/// One node's time as Raft leader, identified by the term and the node. Unlike the term alone, the pair is unique. It
/// fences only the leader's own proposals; the data path is fenced by the reign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Leadership {
    /// Raft term.
    pub term: u64,
    /// The leader.
    pub node: NodeId,
}

/// A request to change the cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The request id, by which a retry is recognized.
    pub request: RequestId,
    /// The command applies only if its log entry was written under this leadership. The leader sets this on every
    /// command that it decided from its lease table, because the decision is valid for that table only [R1].
    pub only_under: Option<Leadership>,
    /// The change.
    pub op: ClusterOp,
    /// When the leader wrote the command to its log, in milliseconds since 1970. Only the history uses this time, and a
    /// command without one leaves no entry there.
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<u64>,
}

impl Command {
    /// A command as any node submits it.
    #[must_use]
    pub fn new(request: RequestId, op: ClusterOp) -> Self {
        Self { request, only_under: None, op, time_ms: None }
    }

    /// The command with its time, if a cluster at `level` has a history once the command is applied.
    #[must_use]
    pub fn timed(self, level: Level, time_ms: u64) -> Self {
        let level = if let ClusterOp::RaiseLevel(next) = self.op { next } else { level };
        Self { time_ms: (level >= Level::HEALTH).then_some(time_ms), ..self }
    }

    /// The size of the command in bytes, encoded as JSON.
    #[must_use]
    pub fn size(&self) -> usize {
        codec::named_len(self).unwrap_or(usize::MAX)
    }

    /// Why this command must not enter the log of a cluster at `level`: it is too large, or needs a higher level.
    /// `None` if the command is acceptable. A node that cannot decode one entry would not receive the later entries
    /// either.
    pub fn unfit(&self, level: Level) -> Option<Refused> {
        if self.size() > COMMAND_BYTES_MAX {
            return Some(Refused::Invalid(format!("the request is larger than {COMMAND_BYTES_MAX} bytes")));
        }
        let raises = matches!(self.op, ClusterOp::RaiseLevel(_));
        let early = level < self.op.level() || level == Level::FIRST && !raises && !codec::is_compact(self);
        early.then_some(Refused::NeedsLevel)
    }
}

/// Space and metadata that a member has ready for a larger volume [R25].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    /// The member.
    pub member: Member,
    /// The volume size, in bytes, for which the member has space and metadata.
    pub size: u64,
}

/// The changes to the cluster state. The first release decodes variants by position, so new variants go last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterOp {
    /// The first command of a cluster.
    InitCluster {
        /// The new cluster.
        cluster: ClusterId,
        /// Length of leases.
        lease: Duration,
        /// The nodes that the cluster starts with.
        nodes: Vec<NodeRecord>,
    },
    /// A node's process has started. Only a newer incarnation replaces the registered incarnation [R2, R10].
    Register {
        /// The node.
        node: NodeId,
        /// Its new incarnation.
        incarnation: Incarnation,
        /// Hash of the operating system's boot id.
        os_boot: u128,
        /// The node's addresses from now on.
        addrs: NodeAddrs,
    },
    /// Add a node without an invitation; refused in a cluster with TLS. The leader then adds the node to the Raft
    /// group.
    AddNode(NodeRecord),
    /// Remove a node from the cluster. The node must hold no replica and run no service.
    RemoveNode {
        /// The node.
        node: NodeId,
    },
    /// Make a volume. It starts with one member.
    CreateVolume {
        /// Its id.
        id: VolumeId,
        /// Its name.
        name: String,
        /// Volume size, block size and region size.
        geometry: Geometry,
        /// Settings.
        settings: VolumeSettings,
        /// Nodes that hold a replica, `first` among them.
        replicas: Vec<NodeId>,
        /// The first member and primary.
        first: Member,
        /// The first lineage.
        lineage: LineageId,
        /// The [stem of its file names](crate::state::VolumeRecord::file_stem()), if that differs from its name.
        #[serde(default, with = "codec::later")]
        home: Option<String>,
    },
    /// Remove a volume from the cluster state.
    DeleteVolume {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless the volume is at this epoch.
        expected_epoch: Epoch,
        /// Replicas without a site become [leftovers](crate::pools::Leftover), too.
        #[serde(default, with = "codec::later")]
        clears: bool,
    },
    /// Add an empty replica; it is resynced.
    AddReplica {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless the volume is at this epoch.
        expected_epoch: Epoch,
        /// A data node.
        node: NodeId,
    },
    /// Remove a replica from its volume. The replica must not be in the in-sync set.
    RemoveReplica {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless the volume is at this epoch.
        expected_epoch: Epoch,
        /// The node that holds the replica.
        node: NodeId,
    },
    /// A change that the primary proposes, such as adding or removing a member, or a move [R9].
    Propose(Proposal),
    /// Give the primary role to a member that still runs as the incarnation that the in-sync set names.
    Promote {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless the volume is at this epoch.
        expected_epoch: Epoch,
        /// The member.
        to: Member,
        /// True if an operator asks, false if the failover controller does.
        operator: bool,
    },
    /// Give the primary role to the new incarnation of a member, after every member has restarted [R6].
    PromoteRestarted {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless the volume is at this epoch.
        expected_epoch: Epoch,
        /// The node with its newest incarnation.
        to: Member,
        /// True if an operator asks, false if the failover controller does.
        operator: bool,
    },
    /// A forced promotion: an operator makes a replica primary that need not be in sync. Starts a new lineage.
    ForcePromote {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless the volume is at this epoch.
        expected_epoch: Epoch,
        /// The node with its newest incarnation.
        to: Member,
        /// The new lineage.
        lineage: LineageId,
        /// Last epoch of the old lineage that `to` holds.
        fork_epoch: Epoch,
    },
    /// Grow a volume.
    Resize {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless the volume is at this epoch.
        expected_epoch: Epoch,
        /// New size in bytes.
        size: u64,
        /// The size that each member has prepared [R25].
        prepared: Vec<Prepared>,
    },
    /// Change a volume's settings.
    ChangeSettings {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless the volume is at this epoch.
        expected_epoch: Epoch,
        /// New settings.
        settings: VolumeSettings,
    },
    /// Attach a volume to a client host. The primary requests this before it admits the client. Expects no epoch: the
    /// command checks the current primary and attachment instead, and changes no config.
    Attach {
        /// The volume.
        volume: VolumeId,
        /// The client host.
        client: String,
        /// The primary.
        by: Member,
        /// The [tenure](crate::state::Tenure) in which the client was connected before, if it names one. The command is
        /// refused if another host may have written since.
        #[serde(default, with = "codec::later")]
        tenure: Option<u64>,
        /// The client is about to write, not just connect: from now on, data cached by clients of earlier tenures is
        /// out of date.
        #[serde(default, with = "codec::later")]
        writes: bool,
    },
    /// End an attachment after the primary has seen the client host leave. Expects no epoch, like [`Self::Attach`].
    Detach {
        /// The volume.
        volume: VolumeId,
        /// The attachment to end. If the client has attached again since, the current attachment differs and stays.
        attachment: Attachment,
        /// The primary.
        by: Member,
    },
    /// End the attachment of a client host at an operator's request (`blkrepl detach`).
    Evict {
        /// The volume.
        volume: VolumeId,
        /// The client host.
        client: String,
    },
    /// Allow several client hosts at once, or one only.
    Share {
        /// The volume.
        volume: VolumeId,
        /// True to allow several client hosts.
        shared: bool,
    },
    /// Change the length of leases.
    SetLease {
        /// New length.
        lease: Duration,
    },
    /// Enable the features of this level. The leader proposes this once every node supports the level; a release that
    /// does not support it cannot read the command.
    RaiseLevel(#[serde(with = "codec::later")] Level),
    /// Reserve an id and a name for a new node. Also drops an earlier invitation with that name, and all expired
    /// invitations.
    Invite {
        /// The new node's name.
        name: String,
        /// Data node or witness.
        kind: NodeKind,
        /// Hash of the join token's secret.
        key: u128,
        /// The current time, in seconds since 1970.
        now: u64,
        /// When the token expires, in seconds since 1970.
        expires: u64,
        /// The new node will be a witness that [only votes](crate::state::ClusterState::only_votes).
        #[serde(default, with = "codec::later", skip_serializing_if = "std::ops::Not::not")]
        vote_only: bool,
    },
    /// Admit a node that was invited. This uses up its invitation.
    Admit {
        /// The node id that the invitation reserves.
        node: NodeId,
        /// Hash of the join token's secret.
        key: u128,
        /// The id of the new node's Raft database.
        #[serde(rename = "store")]
        database: DatabaseId,
        /// The node's addresses.
        addrs: NodeAddrs,
        /// The fingerprint of the public key that the node presented; `None` without TLS.
        #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
        public_key: Option<Fingerprint>,
    },
    /// Mark a node as drained or leaving, or return it to normal operation.
    SetDuty {
        /// The node.
        node: NodeId,
        /// The new duty; `None` for normal operation.
        duty: Option<Duty>,
    },
    /// Rename a volume that is not in use. Expects no epoch: the command checks the old name instead, and changes no
    /// config.
    RenameVolume {
        /// The volume.
        volume: VolumeId,
        /// The volume's current name.
        from: String,
        /// The volume's new name.
        to: String,
    },
    /// A change of services.
    Service(#[serde(with = "codec::later::variant")] ServiceOp),
    /// A change of notifications.
    Notice(#[serde(with = "codec::later::variant")] NoticeOp),
    /// A change of keys, clients or access rights.
    Security(#[serde(with = "codec::later::variant")] SecurityOp),
    /// A node reports how often the metadata of its replicas was written [R29].
    Wrote {
        /// The node, with its newest incarnation.
        by: Member,
        /// The replicas whose counts have changed.
        replicas: Vec<(VolumeId, Written)>,
    },
    /// Invite an existing node to rejoin with a new store; [`Self::Admit`] completes the rejoin. The invitation ends if
    /// the node starts from its old store again.
    InviteAgain {
        /// The node.
        node: NodeId,
        /// Hash of the join token's secret.
        key: u128,
        /// When the token expires, in seconds since 1970.
        expires: u64,
    },
    /// End an invitation.
    Revoke {
        /// The node id that the invitation reserves.
        node: NodeId,
    },
    /// A change of the findings on record, or of the accepted risks.
    Health(#[serde(with = "codec::later::variant")] HealthOp),
    /// A node adds entries to the history.
    History(#[serde(with = "codec::later::variant")] Report),
    /// A change of pools, or of the sites of replicas.
    Pool(#[serde(with = "codec::later::variant")] PoolOp),
    /// Gives a volume a store for its snapshots, enlarges the store, or gives it up with all snapshots [R25].
    SetStore {
        /// The volume.
        volume: VolumeId,
        /// Compare-and-set.
        expected_epoch: Epoch,
        /// The store from now on.
        #[serde(with = "codec::later::variant")]
        store: Option<Store>,
        /// The members that have prepared it.
        prepared: Vec<Member>,
    },
    /// A change of snapshot schedules.
    Schedule(#[serde(with = "codec::later::variant")] ScheduleOp),
    /// A change of the record of backups.
    Backup(#[serde(with = "codec::later::variant")] BackupOp),
    /// A change of mirrors.
    Mirror(#[serde(with = "codec::later::variant")] MirrorOp),
    /// A change of a volume's labels.
    Label(#[serde(with = "codec::later::variant")] LabelOp),
    /// Commands that the leader writes to the log as one entry, so that they share its flushes. Each has its own
    /// request id and its own result, and they take effect in order. Whoever applies the log unpacks the entry.
    Batch(#[serde(with = "codec::later::variant")] Vec<Command>),
    /// Sets or lifts the [limit of a volume's store](crate::state::VolumeRecord::store_limit). Changes no config.
    LimitStore {
        /// The volume.
        volume: VolumeId,
        /// The limit from now on.
        #[serde(with = "codec::later::variant")]
        limit: Option<u64>,
    },
    /// Begins, finishes or withdraws the fill of a volume. Changes no config.
    SetFill {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless this is the source of the volume's unfinished fill.
        #[serde(with = "codec::later::variant")]
        unfinished: Option<PointId>,
        /// The fill from now on.
        fill: Option<Fill>,
    },
    /// Operations that [describe volumes](Self::describes_a_volume), and take effect in order: all of them, or none.
    Together(#[serde(with = "codec::later::variant")] Vec<Self>),
    /// A change of backup plans.
    Plan(#[serde(with = "codec::later::variant")] PlanOp),
    /// All leases from before the last change of their length are over, and so are the services that ran under them.
    ForgetLongLeases {
        /// Compare-and-set: that change, as the state has named it when the wait began.
        #[serde(with = "codec::later::variant")]
        changed: Option<LogIndex>,
    },
    /// A change of a volume's grants.
    Grant {
        /// The volume.
        volume: VolumeId,
        /// The change.
        #[serde(with = "codec::later::variant")]
        op: GrantOp,
    },
    /// A change of zones or placement.
    Placement(#[serde(with = "codec::later::variant")] PlacementOp),
    /// A change of what a driver records about a volume.
    Life(VolumeId, #[serde(with = "codec::later::variant")] LifeOp),
    /// A change of the jobs.
    Job(#[serde(with = "codec::later::variant")] JobOp),
}

impl ClusterOp {
    /// The lowest feature level at which this command is allowed. `Command::unfit` also checks the command's encoding.
    pub(crate) fn level(&self) -> Level {
        match self {
            Self::Register { addrs, .. }
            | Self::Admit { addrs, .. }
            | Self::AddNode(NodeRecord { addrs, .. })
                if !addrs.second.is_empty() =>
            {
                Level::HEALTH
            }
            Self::CreateVolume { settings, .. } | Self::ChangeSettings { settings, .. }
                if settings.checksums =>
            {
                Level::CHECKSUMS
            }
            Self::Schedule(ScheduleOp::Set(schedule)) if schedule.service.is_some() => Level::PLANS,
            Self::Schedule(_) => Level::SNAPSHOTS,
            Self::Service(op) if op.asks_for_ublk() => Level::FLEET,
            Self::Service(op) if op.has_snapshot_hooks() => Level::SNAPSHOTS,
            Self::Service(op) if op.needs_health_level() => Level::HEALTH,
            Self::Wrote { .. }
            | Self::InviteAgain { .. }
            | Self::Revoke { .. }
            | Self::Invite { vote_only: true, .. }
            | Self::Service(ServiceOp::Forgive { .. } | ServiceOp::SlowFence { .. })
            | Self::Security(
                SecurityOp::CheckLocalUsers | SecurityOp::Rotate(_) | SecurityOp::Switch { .. },
            ) => Level::REJOINING,
            Self::Invite { .. } | Self::Admit { .. } | Self::SetDuty { .. } | Self::RenameVolume { .. } => {
                Level::REPLACING
            }
            Self::CreateVolume { home: Some(_), .. } => Level::REPLACING,
            Self::Propose(Proposal { kind: ProposalKind::Drop(_), .. }) => Level::REPLACING,
            Self::Service(_) | Self::Notice(_) => Level::SERVICES,
            Self::Security(SecurityOp::AddClient { client, .. }) if client.issuer.is_some() => Level::ISSUERS,
            Self::Security(SecurityOp::AddClient { client, .. }) if client.role.is_some() => Level::FLEET,
            Self::Security(SecurityOp::LowerRole(..)) => Level::JOBS,
            Self::Security(_) => Level::SECURITY,
            Self::Health(op) => op.level(),
            Self::Backup(op) => op.level(),
            Self::Plan(PlanOp::Replace(..)) => Level::BRANCHES,
            Self::Plan(_) => Level::PLANS,
            Self::Grant { .. } | Self::Life(..) => Level::FLEET,
            Self::Placement(op) => op.level(),
            Self::Job(_) => Level::JOBS,
            Self::ForgetLongLeases { .. } => Level::SHORTER_LEASES,
            Self::Mirror(MirrorOp::Change { change, .. }) => change.level(),
            Self::Mirror(_) => Level::MIRRORS,
            Self::Label(_) | Self::Batch(_) => Level::MANY_VOLUMES,
            Self::DeleteVolume { clears: true, .. } => Level::LEFTOVERS,
            Self::LimitStore { .. } => Level::STORE_2,
            Self::SetFill { .. } | Self::Together(_) | Self::Pool(PoolOp::Limit { .. }) => Level::SPECS,
            Self::History(_) => Level::HEALTH,
            Self::Pool(_) => Level::HEALTH,
            Self::SetStore { .. } | Self::Propose(Proposal { kind: ProposalKind::DropStore(_), .. }) => {
                Level::SNAPSHOTS
            }
            Self::InitCluster { .. }
            | Self::Register { .. }
            | Self::AddNode(_)
            | Self::RemoveNode { .. }
            | Self::CreateVolume { .. }
            | Self::DeleteVolume { .. }
            | Self::AddReplica { .. }
            | Self::RemoveReplica { .. }
            | Self::Propose(_)
            | Self::Promote { .. }
            | Self::PromoteRestarted { .. }
            | Self::ForcePromote { .. }
            | Self::Resize { .. }
            | Self::ChangeSettings { .. }
            | Self::Attach { .. }
            | Self::Detach { .. }
            | Self::Evict { .. }
            | Self::Share { .. }
            | Self::SetLease { .. }
            | Self::RaiseLevel(_) => Level::FIRST,
        }
    }

    /// True if the operation may be part of [`Self::Together`]. The leader has nothing to check for these.
    pub(crate) fn describes_a_volume(&self) -> bool {
        matches!(
            self,
            Self::CreateVolume { .. }
                | Self::ChangeSettings { .. }
                | Self::SetStore { .. }
                | Self::LimitStore { .. }
                | Self::SetFill { .. }
                | Self::Share { .. }
                | Self::Label(_)
                | Self::Security(SecurityOp::Allow { .. })
                | Self::Pool(PoolOp::RestoreAfter { .. })
                | Self::Life(..)
        ) || matches!(self, Self::Placement(op) if op.describes_a_volume())
            || matches!(self, Self::Job(JobOp::Begin(order)) if matches!(order.task, Task::Clone(_)))
    }

    /// True if the command may be part of a [batch](Self::Batch): many of its kind can be due at once, and it does not
    /// use its log index as an id, as the start of a service's run does.
    #[must_use]
    pub fn may_share_entry(&self) -> bool {
        matches!(
            self,
            Self::Propose(_)
                | Self::Promote { .. }
                | Self::PromoteRestarted { .. }
                | Self::CreateVolume { .. }
                | Self::DeleteVolume { .. }
                | Self::AddReplica { .. }
                | Self::RemoveReplica { .. }
                | Self::ChangeSettings { .. }
                | Self::Attach { .. }
                | Self::Detach { .. }
                | Self::Grant { .. }
                | Self::Wrote { .. }
                | Self::Pool(_)
                | Self::Placement(PlacementOp::Relocate { .. })
                | Self::Backup(_)
                | Self::Label(_)
                | Self::Together(_)
                | Self::Service(ServiceOp::Report { .. } | ServiceOp::Lapse { .. })
        )
    }

    /// The volume whose primary this command may change, and the epoch that the command expects; `None` for other
    /// commands. The leader proposes such a command only while it excludes the volume from the old primary's lease
    /// [R1].
    #[must_use]
    pub fn changes_primary(&self) -> Option<(VolumeId, Epoch)> {
        self.primary_change().map(|(volume, epoch, _)| (volume, epoch))
    }

    /// True if the command takes the role from the primary without the primary's consent. Such a command is proposed
    /// only once the primary's lease is over [R1].
    #[must_use]
    pub fn needs_lease_over(&self) -> bool {
        matches!(self.primary_change(), Some((_, _, Consent::Without)))
    }

    fn primary_change(&self) -> Option<(VolumeId, Epoch, Consent)> {
        use ProposalKind as K;
        match self {
            Self::Promote { volume, expected_epoch, .. }
            | Self::PromoteRestarted { volume, expected_epoch, .. }
            | Self::ForcePromote { volume, expected_epoch, .. } => {
                Some((*volume, *expected_epoch, Consent::Without))
            }
            Self::Propose(p) => match p.kind {
                K::Move(_) | K::Demote | K::HandOver(_) => Some((p.volume, p.expected_epoch, Consent::With)),
                K::Remove(_) | K::Join(_) | K::Bump | K::Drop(_) | K::DropStore(_) => None,
            },
            Self::InitCluster { .. }
            | Self::Register { .. }
            | Self::AddNode(_)
            | Self::RemoveNode { .. }
            | Self::CreateVolume { .. }
            | Self::DeleteVolume { .. }
            | Self::AddReplica { .. }
            | Self::RemoveReplica { .. }
            | Self::Resize { .. }
            | Self::ChangeSettings { .. }
            | Self::Attach { .. }
            | Self::Detach { .. }
            | Self::Evict { .. }
            | Self::Share { .. }
            | Self::SetLease { .. }
            | Self::RaiseLevel(_)
            | Self::Invite { .. }
            | Self::Admit { .. }
            | Self::SetDuty { .. }
            | Self::RenameVolume { .. }
            | Self::SetStore { .. }
            | Self::Service(_)
            | Self::Pool(_)
            | Self::Schedule(_)
            | Self::Plan(_)
            | Self::ForgetLongLeases { .. }
            | Self::Placement(_)
            | Self::Job(_)
            | Self::Life(..)
            | Self::Grant { .. }
            | Self::Notice(_)
            | Self::Backup(_)
            | Self::Mirror(_)
            | Self::Label(_)
            | Self::Batch(_)
            | Self::LimitStore { .. }
            | Self::SetFill { .. }
            | Self::Together(_)
            | Self::Health(_)
            | Self::History(_)
            | Self::Security(_)
            | Self::Wrote { .. }
            | Self::InviteAgain { .. }
            | Self::Revoke { .. } => None,
        }
    }
}

/// Whether the old primary has agreed to a change of primary.
enum Consent {
    With,
    Without,
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::ProposalId;

    use super::*;
    use crate::fixture::{VOL, member};

    fn command(op: ClusterOp) -> Command {
        let request =
            RequestId { node: NodeId(1), incarnation: Incarnation::default(), volume: None, number: 1 };
        Command::new(request, op)
    }

    fn attach(client: &str, tenure: Option<u64>) -> Command {
        command(ClusterOp::Attach {
            volume: VOL,
            client: client.into(),
            by: member(1, 1),
            tenure,
            writes: false,
        })
    }

    #[test]
    fn what_the_first_release_cannot_read_waits_for_the_level() {
        assert_eq!(attach("host", None).unfit(Level::FIRST), None);
        assert!(attach("host", Some(3)).unfit(Level::FIRST).is_some_and(|why| why == Refused::NeedsLevel));
        assert_eq!(attach("host", Some(3)).unfit(Level::TENURES), None);
        assert_eq!(command(ClusterOp::RaiseLevel(Level::TENURES)).unfit(Level::FIRST), None);
        let settings = VolumeSettings { checksums: true, ..VolumeSettings::default() };
        let turn_on =
            command(ClusterOp::ChangeSettings { volume: VolumeId(7), expected_epoch: Epoch(1), settings });
        assert!(turn_on.unfit(Level::MANY_VOLUMES).is_some() && turn_on.unfit(Level::CHECKSUMS).is_none());
        // A node that does not know an enum variant cannot decode it, not even from a named (JSON) body.
        let drop = command(ClusterOp::Propose(Proposal {
            id: ProposalId(1),
            volume: VOL,
            expected_epoch: Epoch(2),
            by: member(1, 1),
            kind: ProposalKind::Drop(member(2, 1)),
        }));
        for level in [Level::FIRST, Level::TENURES] {
            assert!(drop.unfit(level).is_some_and(|why| why == Refused::NeedsLevel));
        }
        assert_eq!(drop.unfit(Level::REPLACING), None);
        assert!(!codec::is_compact(&drop));
        let rename = command(ClusterOp::RenameVolume { volume: VOL, from: "a".into(), to: "b".into() });
        assert!(rename.unfit(Level::TENURES).is_some() && rename.unfit(Level::REPLACING).is_none());
        let maintenance = command(ClusterOp::Service(ServiceOp::Maintenance { since: None }));
        assert!(maintenance.unfit(Level::REJOINING).is_some() && maintenance.unfit(Level::HEALTH).is_none());
    }

    #[test]
    fn a_second_address_is_registered_only_once_every_node_keeps_it() {
        let addrs = NodeAddrs { second: "10.1.0.1".into(), ..NodeAddrs::default() };
        let Member { node, incarnation } = member(1, 1);
        let register = command(ClusterOp::Register { node, incarnation, os_boot: 1, addrs });
        assert!(register.unfit(Level::REJOINING).is_some() && register.unfit(Level::HEALTH).is_none());
    }

    #[test]
    fn a_command_gets_a_time_only_where_every_node_knows_that_field() {
        let time = |command: Command, level| command.timed(level, 5).time_ms;
        assert_eq!(time(attach("host", None), Level::REJOINING), None);
        assert_eq!(time(attach("host", None), Level::HEALTH), Some(5));
        assert_eq!(time(command(ClusterOp::RaiseLevel(Level::REJOINING)), Level::FIRST), None);
        assert_eq!(time(command(ClusterOp::RaiseLevel(Level::HEALTH)), Level::FIRST), Some(5));
    }

    #[test]
    fn as_many_commands_as_a_message_takes_fit_it_however_they_are_written() {
        let fits = |len| attach(&"\u{1}".repeat(len), None).unfit(Level::NEWEST).is_none();
        let longest = (0..COMMAND_BYTES_MAX).collect::<Vec<_>>().partition_point(|len| fits(*len)) - 1;
        assert!(longest > 10_000, "{longest}");
        let commands = vec![attach(&"\u{1}".repeat(longest), Some(1)); ENTRIES_PER_MESSAGE_MAX as usize];
        assert!(codec::encode(&commands).unwrap().len() < codec::BODY_LEN_MAX / 4 * 3);
    }
}
