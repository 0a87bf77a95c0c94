//! The JSON of calls and answers. Nodes of earlier releases share the cluster, so variants and fields are only ever
//! added. The table in the parent module says what each call means.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use blkrepl_api::checksums::BadRange;
use blkrepl_api::events::EventRecord;
use blkrepl_api::facts::Facts;
use blkrepl_api::request::Verify;
use blkrepl_api::storage::{Room, StorageView};
use blkrepl_api::{Refusal, RefusalBody};
use blkrepl_cluster::pools::Backing;
use blkrepl_cluster::{DatabaseId, NodeAddrs};
use blkrepl_core::types::{LineageId, LogIndex, Member, NodeId, VolumeId};
use blkrepl_disks::drbd::{Parting, Side};
use blkrepl_disks::files::NewVolume;
use blkrepl_disks::inspect::Inspection;
use blkrepl_disks::size::AdoptedSize;
use blkrepl_snapshots::{Inventory, PointId};
use blkrepl_supervisor::exchange::{FreezeAnswer, FreezeStep};
use serde::{Deserialize, Serialize};

use super::payload::{
    Allocation, ClockReading, Granted, Growing, JobState, Keys, Location, NodeStanding, ReadingHosts,
    Remains, Renewal, ResizeStep, SendersByHost, SharedHosts, SnapshotStep, SpaceReport, SpaceStep, Stored,
    TurnWish, VerifyRecord,
};
use crate::cluster::reports::OwnReplicas;

#[derive(Serialize, Deserialize)]
pub enum NodeCall {
    Replicas,
    ReplicasOf(NodeId),
    ReportPage {
        of: NodeId,
        volumes: Vec<VolumeId>,
    },
    Standing,
    Serves(VolumeId),
    LeadersIndex,
    Doctor(DoctorCall),
    Events,
    Move {
        volume: VolumeId,
        to: NodeId,
    },
    Demote {
        volume: VolumeId,
    },
    Examine {
        new: Box<NewVolume>,
        overwrite: bool,
    },
    AskTurn(Box<TurnWish>),
    EndTurn {
        ticket: u128,
        pauses: bool,
    },
    ClaimRoom {
        volume: String,
        pool: Option<String>,
        size: u64,
        bytes: u64,
    },
    Adopt(AdoptCall),
    Release(ReleaseCall),
    Prepare(Box<NewVolume>),
    Discard(Box<NewVolume>),
    Writers {
        volume: VolumeId,
    },
    Dismiss {
        volume: VolumeId,
        client: String,
    },
    Heartbeats(BTreeSet<String>),
    BeatSenders(SendersByHost),
    Fence {
        volume: VolumeId,
        index: LogIndex,
    },
    Enforce(LogIndex),
    Vacate {
        volume: VolumeId,
    },
    Deactivate {
        volume: VolumeId,
        only: Option<String>,
    },
    Readers {
        volume: VolumeId,
        only: Option<PointId>,
    },
    Admit {
        node: NodeId,
        secret: u128,
        #[serde(rename = "store")]
        database: DatabaseId,
        addrs: NodeAddrs,
    },
    Drop {
        volume: VolumeId,
        node: NodeId,
    },
    Grow {
        volume: VolumeId,
        size: u64,
        task: ResizeStep,
    },
    Reserve {
        volume: VolumeId,
        known: LogIndex,
        step: SpaceStep,
    },
    Verify(VolumeId, VerifyCall),
    Snapshot(VolumeId, SnapshotCall),
    Stored(VolumeId),
    Freeze(u128, FreezeStep),
    AcceptPool(Backing),
    Measure(LogIndex),
    ZeroFirst(Box<NewVolume>),
    ResyncRoom {
        source: NodeId,
    },
    Keys,
    Enrol {
        from: NodeId,
        index: LogIndex,
    },
    BackupJob {
        plan: String,
        starts: bool,
    },
    FindTarget(String),
    Renew {
        volume: VolumeId,
        discards: bool,
        step: Renewal,
    },
}

impl NodeCall {
    /// True if the call is read-only and cheap.
    pub(crate) fn only_looks(&self) -> bool {
        matches!(
            self,
            Self::Replicas
                | Self::ReplicasOf(_)
                | Self::ReportPage { .. }
                | Self::Serves(_)
                | Self::Standing
                | Self::LeadersIndex
        ) || matches!(self, Self::Heartbeats(hosts) if hosts.is_empty())
            || matches!(self, Self::BeatSenders(hosts) if hosts.is_empty())
    }
}

#[derive(Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "an answer is unpacked as soon as it arrives")]
pub enum NodeAnswer {
    Ok,
    Replicas(OwnReplicas),
    Standing(Box<NodeStanding>),
    Serves(Option<bool>),
    Index(Option<LogIndex>),
    Doctor(DoctorAnswer),
    Events(Vec<EventRecord>),
    Found(Inspection),
    Turn(Option<Granted>),
    Adopted(AdoptAnswer),
    Released(ReleaseAnswer),
    Prepared(Member),
    Writers(Vec<String>),
    Readers(ReadingHosts),
    Silent(BTreeMap<String, u64>),
    SharedHosts(SharedHosts),
    Enforced(bool),
    Admitted(String),
    Growing(Box<Growing>),
    Space(Box<SpaceReport>),
    Verify(Result<VerifyAnswer, Refusal>),
    Snapshot(Result<SnapshotAnswer, Refusal>),
    Stored(Stored),
    Frozen(FreezeAnswer),
    Room(Room),
    Storage(Vec<StorageView>),
    Zeroed(Option<u64>),
    Shares(u32),
    Keys(Keys),
    Job(JobState),
    Refused(RefusalBody),
}

/// The variant of [`NodeAnswer`] that carries the refusal of a call. A node that does not know the call always answers
/// [`NodeAnswer::Refused`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RefusalForm {
    /// [`NodeAnswer::Refused`], so the caller cannot tell a refused call from an unknown call.
    Plain,
    /// No variant: a node that knows the call never refuses it.
    Never,
    InAdopted,
    InReleased,
    InVerify,
    InSnapshot,
}

impl RefusalForm {
    pub(crate) fn answer(self, refusal: Refusal) -> NodeAnswer {
        match self {
            Self::Plain | Self::Never => NodeAnswer::Refused(refusal.into()),
            Self::InAdopted => NodeAnswer::Adopted(AdoptAnswer::Refused(refusal)),
            Self::InReleased => NodeAnswer::Released(ReleaseAnswer::Refused(refusal)),
            Self::InVerify => NodeAnswer::Verify(Err(refusal)),
            Self::InSnapshot => NodeAnswer::Snapshot(Err(refusal)),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub enum DoctorCall {
    Facts,
    Time(String),
}

#[derive(Serialize, Deserialize)]
pub enum DoctorAnswer {
    Facts(Result<Box<Facts>, String>),
    Time(ClockReading, String),
}

#[derive(Serialize, Deserialize)]
pub enum AdoptCall {
    Measure(String, PathBuf),
    Look(Box<Location>),
    Hash(Box<Location>, u64, u64, u64),
    Take(Box<Location>, Option<Side>, bool),
    Undo(Box<NewVolume>),
}

#[derive(Serialize, Deserialize)]
pub enum AdoptAnswer {
    Measured(AdoptedSize, PathBuf),
    Found(Inspection),
    Hashes(Vec<String>),
    Done,
    Refused(Refusal),
}

#[derive(Serialize, Deserialize)]
pub enum ReleaseCall {
    Clients(VolumeId),
    Look(VolumeId),
    Leave(VolumeId, Parting),
    Remains(String),
    Return(String, VolumeId, LogIndex),
}

#[derive(Serialize, Deserialize)]
pub enum ReleaseAnswer {
    Clients(Vec<String>),
    Replica { returns: bool },
    Remains(Option<Remains>),
    Done,
    Refused(Refusal),
}

#[derive(Serialize, Deserialize)]
pub enum SnapshotCall {
    Inventory,
    Changes(PointId),
    Change(SnapshotStep),
    Points(LogIndex),
    Pages { asker: u128, since: PointId, until: Option<PointId>, from: u64 },
    Check(PointId, u32),
}

#[derive(Serialize, Deserialize)]
pub enum SnapshotAnswer {
    Inventory(Inventory),
    Bytes(u64),
    Points(LineageId, u64, Inventory),
    Pages(String, Option<u64>),
    Checked(u64, Option<u32>),
    Done,
}

#[derive(Serialize, Deserialize)]
pub enum VerifyCall {
    Begin(Verify),
    Stop,
    Show,
    Keep(Box<VerifyRecord>),
    Allocation(u64),
    Accept,
}

#[derive(Serialize, Deserialize)]
pub enum VerifyAnswer {
    Record(Option<Box<VerifyRecord>>),
    Allocation(Allocation),
    Accepted(Vec<BadRange>),
}
