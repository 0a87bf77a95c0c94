//! Leases: a primary's time-bounded right to serve [R1]. The leader's side is [`LeaseTable`], the node's
//! side [`NodeLease`]; both are pure and get the time passed in. Why it is safe:
//!
//! 1. The node counts a lease from when it *sent* the request. The leader counts from when it granted the lease,
//!    which is later, and adds 1 % for clock drift. So the lease ends at the node before it ends at the leader.
//! 2. The leader grants only after it confirmed its leadership with a quorum after the request arrived. So
//!    every lease that an older leader granted was requested before the new leader won its election, and
//!    is over once the new leader has waited the longest lease that may still run; see [`Shortening`].
//! 3. To replace a primary, the leader first excludes the volume from that node's grants. Then, under the same
//!    lock, it checks that the last lease that covered the volume is over, unless the primary has agreed. Then it
//!    proposes the change. The exclusion is lifted only when the entry was applied or can never take effect.
//! 4. A grant names an applied index at or after every change whose exclusion was lifted, and the node uses
//!    the grant only once it has applied that index itself. So the node never serves by a config that the
//!    leader has already seen replaced.
//! 5. A process that has ended serves nothing, so its lease need not run out [R33].
//!
//! Neither side reads a clock, nor decides who becomes primary.

mod leader;
mod node;
mod shortening;
#[cfg(test)]
mod tests;

use std::time::Duration;

use blkrepl_core::types::{Incarnation, LogIndex, Nanos, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

pub use leader::{ExclusionId, LeaseTable, Standing};
pub use node::{LeaseSnapshot, NodeLease};
pub use shortening::Shortening;

/// How long the leader waits for a lease of this length: with 1 % on top, for clocks that drift.
#[must_use]
pub fn with_drift(length: Duration) -> Duration {
    length + length / 100
}

/// Moves the end of a lease back by `by`. A lease that has then expired at `now` gets the end 0.
#[cfg(feature = "fixture")]
fn older_until(until: Nanos, now: Nanos, by: Duration) -> Nanos {
    Some(until.before(by)).filter(|until| *until > now).unwrap_or_default()
}

/// The leader's answer to a renewal.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseGrant {
    /// The node that may use the lease.
    pub node: NodeId,
    /// The incarnation that may use the lease.
    pub incarnation: Incarnation,
    /// Identifies the renewal request that this grant answers.
    pub nonce: u64,
    /// The length of the lease, counted from when the node sent its request.
    pub length: Duration,
    /// Volumes that the lease does not cover.
    pub excluded: Vec<VolumeId>,
    /// The node may use the lease only once it has applied this log index.
    pub applied: LogIndex,
}

/// What the leader knows of a node's lease, for status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseView {
    /// The node.
    pub node: NodeId,
    /// The incarnation that holds the lease.
    pub incarnation: Incarnation,
    /// The time from which the leader treats the lease as expired.
    pub until: Nanos,
}
