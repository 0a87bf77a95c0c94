//! Feature levels: the features that all nodes of a cluster agree to use, so that nodes of two releases can share the
//! cluster.
//!
//! The level is part of the cluster state. It starts at [`Level::FIRST`], at which only the first release's state,
//! commands and messages are used. The leader raises it as soon as every node supports a higher level
//! ([`ClusterOp::RaiseLevel`]); it never falls. Below the level that introduces a field, the field must keep its
//! default, and no decision may read it. The command that raises the level gives the field its first value, the same on
//! every node.
//!
//! To add state, a command or a message: mark the new fields and variants with `codec::later`, add a level, give the
//! state its first value in `apply/level.rs`, and use the new parts only from that level on.
//!
//! [`ClusterOp::RaiseLevel`]: crate::command::ClusterOp::RaiseLevel

use std::fmt;

use blkrepl_core::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::database_id::DatabaseId;
use crate::refused::Refused;

/// A feature level that this release knows. Decoding a higher level is an error, because this release would drop the
/// state that belongs to that level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Level(u32);

impl Level {
    /// The features of the first release, which does not know about levels.
    pub const FIRST: Self = Self(0);
    /// Volumes count [tenures](crate::state::Tenure) of client hosts. A new primary serves while it compares the
    /// regions marked in the intent map, so the default limit on marked regions is higher.
    pub const TENURES: Self = Self(1);
    /// Nodes join by invitation and can be replaced. An odd number of nodes votes, and a cluster may have more than 16
    /// nodes. A primary can drop a replica from its volume, and replica slots are reused.
    pub const REPLACING: Self = Self(2);
    /// The cluster runs services, and sends notifications.
    pub const SERVICES: Self = Self(3);
    /// Nodes and clients have keys, and speak TLS.
    pub const SECURITY: Self = Self(4);
    /// The cluster records how often each replica's metadata was written. Nodes can rejoin under their ids, or be
    /// vote-only. Tokens can be revoked, the certificate authority can be replaced, and failures of services age out.
    pub const REJOINING: Self = Self(5);
    /// The cluster records its findings and its history. Nodes have pools and second addresses. There is a maintenance
    /// mode, and a service can run on every node.
    pub const HEALTH: Self = Self(6);
    /// Volumes have stores, in which they keep snapshots and bookmarks.
    pub const SNAPSHOTS: Self = Self(7);
    /// Volumes are mirrored to another cluster.
    pub const MIRRORS: Self = Self(8);
    /// A node's sentry tells the other nodes that the node's process has ended.
    pub const SENTRIES: Self = Self(9);
    /// A cluster may have thousands of volumes, and volumes have labels.
    pub const MANY_VOLUMES: Self = Self(10);
    /// Volumes have checksums at rest.
    pub const CHECKSUMS: Self = Self(11);
    /// A node that was away removes the files of its former replicas, also if no command has placed them.
    pub const LEFTOVERS: Self = Self(12);
    /// An operator chooses which state of a mirror's standby counts, and a superseded site stops its services.
    pub const MIRROR_CHOICES: Self = Self::LEFTOVERS;
    /// Stores keep stretches of zeroes and pinned snapshots, and grow by themselves.
    pub const STORE_2: Self = Self::LEFTOVERS;
    /// Checksums at rest are hashes.
    pub const HASHES: Self = Self::LEFTOVERS;
    /// The sites of a mirror exchange their findings, heal each other, and can be compared.
    pub const MIRROR_CARE: Self = Self::LEFTOVERS;
    /// A refusal, and the reason for the end of a service's run, are values and not only sentences.
    pub const REASONS: Self = Self::LEFTOVERS;
    /// A volume is created or changed in one commit, and records its fill. Creations take turns, and claim room.
    pub const SPECS: Self = Self::LEFTOVERS;
    /// The cluster runs backups and records each target, schedules follow services, and volumes are restored in place.
    pub const PLANS: Self = Self::LEFTOVERS;
    /// A lease that was shortened stops delaying failovers.
    pub const SHORTER_LEASES: Self = Self::LEFTOVERS;
    /// Volumes have grants, nodes have zones, and replicas move between nodes.
    pub const FLEET: Self = Self::LEFTOVERS;
    /// The cluster records who has issued each client's certificate, and findings about shared certificates.
    pub const ISSUERS: Self = Self(13);
    /// The standby of a mirror records by which point the source can prove that it has not gone back in time.
    pub const MIRROR_PROOFS: Self = Self::ISSUERS;
    /// A request may name a volume by its id.
    pub const VOLUME_IDS: Self = Self::ISSUERS;
    /// A volume remembers its provisioner when that client is removed.
    pub const FORMER_OWNERS: Self = Self::ISSUERS;
    /// Volumes record their wishes, and the leader carries out jobs.
    pub const JOBS: Self = Self::ISSUERS;
    /// Backups have owners and branches, and the cluster remembers protection that is gone.
    pub const BRANCHES: Self = Self::ISSUERS;
    /// The highest feature level that this release knows.
    pub const NEWEST: Self = Self::ISSUERS;
}

impl From<Level> for u32 {
    fn from(level: Level) -> Self {
        level.0
    }
}

impl TryFrom<u32> for Level {
    type Error = Refused;

    fn try_from(level: u32) -> Result<Self, Refused> {
        if level > Self::NEWEST.0 {
            return Err(Refused::Invalid(format!(
                "the cluster uses feature level {level}, and this release knows {} at most; install the release that \
                 the other nodes run",
                Self::NEWEST
            )));
        }
        Ok(Self(level))
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The range of feature levels that a node's release supports. Plain numbers, because another release may name levels
/// that this release does not know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Speaks {
    /// The lowest level that the release can run at.
    pub oldest: u32,
    /// The highest level that the release knows.
    pub newest: u32,
}

impl Speaks {
    /// The first release.
    pub const FIRST: Self = Self { oldest: 0, newest: 0 };
    /// This release.
    pub const OURS: Self = Self { oldest: Level::FIRST.0, newest: Level::NEWEST.0 };

    /// Why `node`, which supports this range, cannot take part at `level`.
    pub fn refusal(self, node: &str, level: Level) -> Option<String> {
        let Self { oldest, newest } = self;
        if newest < level.0 {
            return Some(format!(
                "the release on {node} is too old: it knows feature level {newest} at most, and the cluster uses \
                 {level}; install the release that the other nodes run"
            ));
        }
        (oldest > level.0).then(|| {
            format!(
                "the release on {node} is too new: it needs feature level {oldest}, and the cluster uses {level}; \
                 upgrade every node to a release in between first"
            )
        })
    }

    /// Encodes the range for a greeting: an `Identify` request that carries the range in its `to` field, as a database
    /// id under node id 0, which no node has. The first release can decode such a request, and leaves `to` empty in its
    /// own `Identify` requests.
    pub fn as_addressee(self) -> (NodeId, DatabaseId) {
        (NodeId(0), DatabaseId(u128::from(self.oldest) << 32 | u128::from(self.newest)))
    }

    /// The inverse of [`Self::as_addressee`]. `None` if the `to` field names a real node, or holds no range.
    pub fn from_addressee((node, database): (NodeId, DatabaseId)) -> Option<Self> {
        let [oldest, newest] =
            [database.0 >> 32, database.0 & 0xffff_ffff].map(|level| u32::try_from(level).ok());
        (node == NodeId(0)).then_some(Self { oldest: oldest?, newest: newest? })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_release_takes_part_at_the_levels_that_it_speaks() {
        let speaks = |oldest, newest| Speaks { oldest, newest };
        assert_eq!(Speaks::OURS.refusal("n2", Level::NEWEST), None);
        assert_eq!(Speaks::FIRST.refusal("n2", Level::FIRST), None);
        assert!(Speaks::FIRST.refusal("n2", Level::TENURES).is_some_and(|why| why.contains("n2 is too old")));
        assert_eq!(speaks(1, 9).refusal("n2", Level::TENURES), None);
        assert!(speaks(2, 9).refusal("n2", Level::TENURES).is_some_and(|why| why.contains("n2 is too new")));
    }

    #[test]
    fn a_level_of_a_later_release_is_not_read() {
        let read = |level: u32| serde_json::from_str::<Level>(&level.to_string()).map_err(|e| e.to_string());
        assert_eq!(read(1), Ok(Level::TENURES));
        let later = u32::from(Level::NEWEST) + 1;
        assert!(read(later).is_err_and(|why| why.contains(&format!("uses feature level {later}"))));
    }

    proptest! {
        #[test]
        fn a_greeting_says_what_its_sender_speaks(oldest in any::<u32>(), newest in any::<u32>()) {
            let speaks = Speaks { oldest, newest };
            prop_assert_eq!(Speaks::from_addressee(speaks.as_addressee()), Some(speaks));
        }
    }
}
