//! Proposals: the config changes that a primary asks the control plane to commit. Each proposal names the epoch that it
//! expects, and is refused if the volume has another epoch.

use serde::{Deserialize, Serialize};

use super::{Epoch, Member, VolumeId, later};

/// The number of a proposal; it rises within one incarnation. The control plane recognizes a retry by this number and
/// the proposing member, and does not apply the proposal twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProposalId(pub u64);

/// A change of one volume's config that the replica `by` asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The number of this proposal among those of `by`.
    pub id: ProposalId,
    /// The volume.
    pub volume: VolumeId,
    /// Compare-and-set: applies only if this is the volume's current epoch.
    pub expected_epoch: Epoch,
    /// The proposer, which must be the primary that the config names.
    pub by: Member,
    /// The change.
    pub kind: ProposalKind,
}

/// The kinds of change that a primary may propose [R9].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalKind {
    /// Take a member out of the in-sync set.
    Remove(Member),
    /// Put a replica that finished resync into the in-sync set.
    Join(Member),
    /// Hand the primary role to a member; the proposer stays in sync. Before it proposes this, the proposer has stopped
    /// serving, drained its requests and flushed [R18].
    Move(Member),
    /// Give up the primary role, leaving the volume without a primary until an operator promotes one. The proposer has
    /// stopped serving, drained and flushed.
    Demote,
    /// The proposer's disk failed or hangs: hand the role to a member and leave the in-sync set.
    HandOver(Member),
    /// Only increment the epoch, so that no other proposal that expects the current epoch can commit [R18].
    Bump,
    /// Remove a member from the in-sync set, and its replica from the volume. The first release lacks this variant.
    Drop(#[serde(with = "later::variant")] Member),
    /// Give up the store with this id, and all snapshots, because the primary cannot make or write it.
    DropStore(#[serde(with = "later::variant")] u64),
}

/// What became of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// The proposal was committed and applied. The replica receives the resulting config as a separate input.
    Applied,
    /// The proposal was refused, because the epoch has changed or it breaks a rule. It will never take effect.
    Refused(String),
    /// The outcome is unknown, because no quorum answered in time. The proposal may still take effect.
    Unknown,
}
