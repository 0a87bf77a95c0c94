//! Plain data types that all parts of the engine share: ids, numbers with a unit, the committed configuration of a
//! volume ([`ConfigView`]), and the changes that a replica asks the control plane to commit ([`Proposal`]).
//!
//! Nothing here does I/O, reads a clock or draws a random number. The control plane and `replica` exchange only these
//! types.

mod block_set;
mod checksums;
mod config;
mod extent;
mod fingerprint;
mod geometry;
mod ids;
pub mod later;
mod proposal;
mod status;
mod store;

pub use block_set::BlockSet;
pub use checksums::{BlockSums, ChecksumStatus, DamageCounts, Sum, SumKind, ZERO_BLOCK_CRC};
pub use config::{
    ConfigView, ConfiguredReplica, Durability, LineageFork, Member, VolumeSettings, shared_epoch,
};
pub use extent::Extent;
pub use fingerprint::Fingerprint;
pub use geometry::{
    BLOCK_SIZE_DEFAULT, BlockIndex, BlockRange, ByteRange, Geometry, GeometryError, REGION_SIZE_DEFAULT,
    RegionIndex, VOLUME_SIZE_MAX,
};
pub use ids::{
    ClusterId, Epoch, Incarnation, LineageId, LogIndex, Nanos, NodeId, REPLICAS_MAX, Reign, ReplicaSlot,
    SlotSet, VolumeId,
};
pub use proposal::{Proposal, ProposalId, ProposalKind, ProposalOutcome};
pub use status::{
    FailureCause, Growth, Health, PeerStatus, ReplicaReport, ReplicaState, ReplicaStatus, ResyncClaim,
    ResyncProgress, ResyncWait, Role, SuperblockTrust, WINDOW_SHARES, Written,
};
pub use store::{CHANGE_SLOT, STORE_OFFSET, STORE_START, STORE_UNIT, Store, StoreGrowth};
