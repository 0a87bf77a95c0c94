//! The commands that change the cluster state, and their results. Plain data.
//!
//! Every command has a request id; a command that is retried under its id has no second effect. Every
//! command that changes a volume names the epoch it expects (compare-and-set).

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{
    ClusterId, Epoch, Fingerprint, Geometry, Incarnation, LineageId, LogIndex, Member, NodeId, Proposal,
    ProposalKind, VolumeId, VolumeSettings, Written,
};

use super::codec;
use super::level::Level;
use super::notice::NoticeOp;
use super::rpc::COMMAND_BYTES_MAX;
use super::security::SecurityOp;
use super::service::ServiceOp;
use super::state::{Attachment, Duty, NodeAddrs, NodeKind, NodeRecord, StoreId};

/// Names one request for good: who asks, in which run, and a number that it never uses twice. Requests of
/// a replica (proposals) count by volume, apart from those of the node itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The node that asks.
    pub node: NodeId,
    /// The run of its process.
    pub incarnation: Incarnation,
    /// The replica that asks, if it is one.
    pub volume: Option<VolumeId>,
    /// Counts within the above.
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

/// A leadership: one win of one election. Unlike a Raft term alone it is unique, and still it fences
/// nothing but the leader's own proposals (data is fenced by reign).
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
    /// Its id.
    pub request: RequestId,
    /// Applies only if the entry was written under this leadership. Set by the leader for everything that
    /// it judged by its lease table: the judgement holds for that table alone [R1].
    pub only_under: Option<Leadership>,
    /// The change.
    pub op: ClusterOp,
}

/// Why a cluster refuses what some of its nodes may not know.
pub(super) const NOT_YET: &str =
    "the cluster does not use this feature yet; install this release on every node, and try again";

impl Command {
    /// Why this must not go into the log of a cluster at `level`. A node that cannot read an entry gets none of those
    /// behind it either.
    pub(super) fn unfit(&self, level: Level) -> Option<String> {
        if !codec::named_len(self).is_ok_and(|len| len <= COMMAND_BYTES_MAX) {
            return Some(format!("the request is larger than {COMMAND_BYTES_MAX} bytes"));
        }
        let raises = matches!(self.op, ClusterOp::RaiseLevel(_));
        let early = level < self.op.level() || level == Level::FIRST && !raises && !codec::is_compact(self);
        early.then(|| NOT_YET.into())
    }
}

/// Space and metadata that a member has ready for a larger volume [R25].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    /// The member.
    pub member: Member,
    /// Bytes it is ready for.
    pub size: u64,
}

/// The changes. The first release knows them by their place, so new ones come last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterOp {
    /// The first command of a cluster.
    InitCluster {
        /// The new cluster.
        cluster: ClusterId,
        /// Length of leases.
        lease: Duration,
        /// The founders.
        nodes: Vec<NodeRecord>,
    },
    /// A node's process started. A newer run replaces the older one; nothing else does [R2, R10].
    Register {
        /// The node.
        node: NodeId,
        /// Its new run.
        incarnation: Incarnation,
        /// Hash of the operating system's boot id.
        os_boot: u128,
        /// Where it is reached from now on.
        addrs: NodeAddrs,
    },
    /// Admit a node. It votes as soon as the leader has changed the membership.
    AddNode(NodeRecord),
    /// Take a node out. It must hold no replica.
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
        /// Sizes.
        geometry: Geometry,
        /// Settings.
        settings: VolumeSettings,
        /// Nodes that hold a replica, `first` among them.
        replicas: Vec<NodeId>,
        /// The first member and primary.
        first: Member,
        /// The first lineage.
        lineage: LineageId,
        /// Its [home](super::state::VolumeRecord::home()), if that is not its name.
        #[serde(default, with = "codec::later")]
        home: Option<String>,
    },
    /// Forget a volume. The data stays where it is.
    DeleteVolume {
        /// The volume.
        volume: VolumeId,
        /// Compare-and-set.
        expected_epoch: Epoch,
    },
    /// Add an empty replica; it is resynced.
    AddReplica {
        /// The volume.
        volume: VolumeId,
        /// Compare-and-set.
        expected_epoch: Epoch,
        /// A data node.
        node: NodeId,
    },
    /// Take a replica out. It must not be in the in-sync set.
    RemoveReplica {
        /// The volume.
        volume: VolumeId,
        /// Compare-and-set.
        expected_epoch: Epoch,
        /// The node that holds it.
        node: NodeId,
    },
    /// A primary's proposal [R9].
    Propose(Proposal),
    /// Give the primary role to a member whose named run is alive.
    Promote {
        /// The volume.
        volume: VolumeId,
        /// Compare-and-set.
        expected_epoch: Epoch,
        /// The member.
        to: Member,
        /// An operator asks (else the failover controller).
        operator: bool,
    },
    /// Give the primary role to the new run of a member after every member restarted [R6].
    PromoteRestarted {
        /// The volume.
        volume: VolumeId,
        /// Compare-and-set.
        expected_epoch: Epoch,
        /// The node with its newest run.
        to: Member,
        /// An operator asks (else the failover controller).
        operator: bool,
    },
    /// An operator's choice of a replica that need not be in sync. Starts a new lineage.
    ForcePromote {
        /// The volume.
        volume: VolumeId,
        /// Compare-and-set.
        expected_epoch: Epoch,
        /// The node with its newest run.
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
        /// Compare-and-set.
        expected_epoch: Epoch,
        /// New size in bytes.
        size: u64,
        /// What each member is ready for [R25].
        prepared: Vec<Prepared>,
    },
    /// Change a volume's settings.
    ChangeSettings {
        /// The volume.
        volume: VolumeId,
        /// Compare-and-set.
        expected_epoch: Epoch,
        /// New settings.
        settings: VolumeSettings,
    },
    /// Attach a volume to a client host, as its primary asks before it lets that client in. Expects no epoch: who
    /// is primary and who is attached is what it compares, and no config changes.
    Attach {
        /// The volume.
        volume: VolumeId,
        /// The client host.
        client: String,
        /// The primary.
        by: Member,
        /// The tenure to which the client's connection belongs, if it says so: compare-and-set.
        #[serde(default, with = "codec::later")]
        tenure: Option<u64>,
        /// It is about to write, and not only there: what clients of earlier tenures hold is out of date from now on.
        #[serde(default, with = "codec::later")]
        writes: bool,
    },
    /// End the attachment of a client host whose end the primary has seen. Expects no epoch, as [`Self::Attach`].
    Detach {
        /// The volume.
        volume: VolumeId,
        /// The attachment. One that the client has come back to since is another.
        attachment: Attachment,
        /// The primary.
        by: Member,
    },
    /// End the attachment of a client host, as an operator asks.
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
        /// Several.
        shared: bool,
    },
    /// Change the length of leases.
    SetLease {
        /// New length.
        lease: Duration,
    },
    /// Use what this feature level has from here on. Proposed by the leader once every node knows it; a release that
    /// does not know it cannot read the command.
    RaiseLevel(#[serde(with = "codec::later")] Level),
    /// Keep a place for a node. An earlier invitation of that name ends, and so do those that are over by now.
    Invite {
        /// Its name.
        name: String,
        /// What it will be for.
        kind: NodeKind,
        /// What the secret of its token hashes to.
        key: u128,
        /// Seconds since 1970.
        now: u64,
        /// When the token ends, likewise.
        expires: u64,
        /// It will [only vote](super::state::ClusterState::only_votes).
        #[serde(default, with = "codec::later", skip_serializing_if = "std::ops::Not::not")]
        vote_only: bool,
    },
    /// Admit a node that was invited. Its invitation ends with that.
    Admit {
        /// The id that it was given.
        node: NodeId,
        /// What the secret of its token hashes to.
        key: u128,
        /// Identity of its Raft state.
        store: StoreId,
        /// Where it is reached.
        addrs: NodeAddrs,
        /// The key that it has shown, in a cluster with TLS.
        #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
        public_key: Option<Fingerprint>,
    },
    /// Say which part a node does; `None`: its full part.
    SetDuty {
        /// The node.
        node: NodeId,
        /// What it does.
        duty: Option<Duty>,
    },
    /// Give a volume that nobody uses another name. Expects no epoch: the name is what it compares, and no config
    /// changes.
    RenameVolume {
        /// The volume.
        volume: VolumeId,
        /// Its name until now.
        from: String,
        /// Its name from then on.
        to: String,
    },
    /// A change of services.
    Service(#[serde(with = "codec::later::variant")] ServiceOp),
    /// A change of notifications.
    Notice(#[serde(with = "codec::later::variant")] NoticeOp),
    /// A change of who is let in.
    Security(#[serde(with = "codec::later::variant")] SecurityOp),
    /// A node says how often the metadata of its replicas was written [R29].
    Wrote {
        /// The node, with its newest run.
        by: Member,
        /// The replicas whose counts have changed.
        replicas: Vec<(VolumeId, Written)>,
    },
    /// Let a node come back with a new store, by [`Self::Admit`]. The invitation ends if the old store starts again.
    InviteAgain {
        /// The node.
        node: NodeId,
        /// What the secret of its token hashes to.
        key: u128,
        /// When the token ends, in seconds since 1970.
        expires: u64,
    },
    /// End an invitation.
    Revoke {
        /// The id that it keeps.
        node: NodeId,
    },
}

impl ClusterOp {
    /// The feature level from which on every node knows it, where its bytes do not tell.
    fn level(&self) -> Level {
        match self {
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
            Self::Security(_) => Level::SECURITY,
            _ => Level::FIRST,
        }
    }

    /// The volume whose primary this may change and the epoch it expects; `None` for everything else.
    /// Such a command is proposed only while the old primary's leases exclude the volume [R1].
    #[must_use]
    pub fn changes_primary(&self) -> Option<(VolumeId, Epoch)> {
        use ProposalKind as K;
        match self {
            Self::Promote { volume, expected_epoch, .. }
            | Self::PromoteRestarted { volume, expected_epoch, .. }
            | Self::ForcePromote { volume, expected_epoch, .. } => Some((*volume, *expected_epoch)),
            Self::Propose(p) => match p.kind {
                K::Move(_) | K::Demote | K::HandOver(_) => Some((p.volume, p.expected_epoch)),
                K::Remove(_) | K::Join(_) | K::Bump | K::Drop(_) => None,
            },
            _ => None,
        }
    }

    /// True if somebody other than the primary itself takes the role away: proposed only once the
    /// primary's lease is over [R1].
    #[must_use]
    pub fn needs_lease_over(&self) -> bool {
        matches!(self, Self::Promote { .. } | Self::PromoteRestarted { .. } | Self::ForcePromote { .. })
    }
}

/// What applying a command did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// It took effect (or had, under the same request id).
    Done {
        /// Log index at which it took effect.
        index: LogIndex,
        /// The volume's epoch after it, for commands about a volume that still exists.
        epoch: Option<Epoch>,
    },
    /// It had no effect and never will have under this request id. The text says why.
    Refused(String),
}

impl Applied {
    /// True if it took effect.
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

#[cfg(test)]
mod tests {
    use super::super::fixture::{VOL, member};
    use super::super::rpc::ENTRIES_PER_MESSAGE_MAX;
    use super::*;
    use crate::types::ProposalId;

    fn command(op: ClusterOp) -> Command {
        let request =
            RequestId { node: NodeId(1), incarnation: Incarnation::default(), volume: None, number: 1 };
        Command { request, only_under: None, op }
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
        assert!(attach("host", Some(3)).unfit(Level::FIRST).is_some_and(|why| why.contains("every node")));
        assert_eq!(attach("host", Some(3)).unfit(Level::TENURES), None);
        assert_eq!(command(ClusterOp::RaiseLevel(Level::TENURES)).unfit(Level::FIRST), None);
        // Not even a body with names is read by a node that does not know the variant.
        let drop = command(ClusterOp::Propose(Proposal {
            id: ProposalId(1),
            volume: VOL,
            expected_epoch: Epoch(2),
            by: member(1, 1),
            kind: ProposalKind::Drop(member(2, 1)),
        }));
        for level in [Level::FIRST, Level::TENURES] {
            assert!(drop.unfit(level).is_some_and(|why| why.contains("every node")));
        }
        assert_eq!(drop.unfit(Level::REPLACING), None);
        assert!(!codec::is_compact(&drop));
        let rename = command(ClusterOp::RenameVolume { volume: VOL, from: "a".into(), to: "b".into() });
        assert!(rename.unfit(Level::TENURES).is_some() && rename.unfit(Level::REPLACING).is_none());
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
