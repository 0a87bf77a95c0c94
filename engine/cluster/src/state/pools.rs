//! Pools, and where the replicas lie that a command has placed. A node that was away learns from this what it has to
//! make and to remove. It never removes anything merely because the cluster state does not mention it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use blkrepl_core::types::{Epoch, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::refused::Refused;
use crate::shared::Shared;
use crate::shared_map::SharedMap;

/// Maximum number of pools of one node.
pub const POOLS_MAX: usize = 8;
/// Longest path of a pool's directory, or of a disk that a command names, in bytes.
pub const PATH_LEN_MAX: usize = 200;
/// Maximum number of creations that are under way at once.
pub const RESERVATIONS_MAX: usize = 16;
/// Maximum number of [leftovers](Leftover). The storage of further replicas has to be removed by hand.
pub const LEFTOVERS_MAX: usize = 8192;
/// The same below [`Level::MANY_VOLUMES`](crate::Level::MANY_VOLUMES).
pub(crate) const FIRST_LEFTOVERS_MAX: usize = 256;
/// The shortest and the longest time, in seconds, after which a volume's copies can be restored.
pub const RESTORE_AFTER_S: std::ops::RangeInclusive<u64> = 5..=30 * 24 * 3600;
/// Longest name of a volume group or thin pool. With it, a replica's name still fits the device mapper's limit.
const LVM_NAME_LEN_MAX: usize = 48;

/// The storage of a pool.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Backing {
    /// A directory. Each replica is a sparse file.
    Dir(String),
    /// A volume group of LVM. Each replica is a logical volume.
    Lvm {
        /// The volume group.
        group: String,
        /// The thin pool in that group, if the logical volumes are thin.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        thin: Option<String>,
    },
}

impl Backing {
    /// Checks the path or the names, which become arguments of programs.
    ///
    /// # Errors
    /// Says what is allowed.
    pub fn check(&self) -> Result<(), Refused> {
        let (group, thin) = match self {
            Self::Dir(path) => return check_path(path),
            Self::Lvm { group, thin } => (group, thin),
        };
        let is_name = |name: &String| {
            let is_good = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '_' | '.' | '-');
            (1..=LVM_NAME_LEN_MAX).contains(&name.len())
                && name.chars().all(is_good)
                && !name.starts_with(['-', '.'])
        };
        if is_name(group) && thin.iter().all(is_name) {
            return Ok(());
        }
        Err(Refused::Invalid(format!(
            "name a volume group such as vg0, or a thin pool such as vg0/thin, each with at most {LVM_NAME_LEN_MAX} of \
             A-Z a-z 0-9 + _ . -"
        )))
    }

    /// Whether the replicas are thin logical volumes.
    #[must_use]
    pub fn is_thin_lvm(&self) -> bool {
        matches!(self, Self::Lvm { thin: Some(_), .. })
    }
}

impl fmt::Display for Backing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dir(name) | Self::Lvm { group: name, thin: None } => f.write_str(name),
            Self::Lvm { group, thin: Some(thin) } => write!(f, "{group}/{thin}"),
        }
    }
}

/// Checks that `node`, which has these `pools`, can get the pool `name`. A pool that the node has already is no
/// obstacle, so that the command can be repeated.
///
/// # Errors
/// Another pool has that name or that storage, or the node has its maximum of pools.
pub fn check_new_pool<'a>(
    node: &str,
    pools: impl Iterator<Item = (&'a String, &'a Backing)>,
    name: &str,
    backing: &Backing,
) -> Result<(), Refused> {
    let others = Vec::from_iter(pools.filter(|(other, has)| *other != name || *has != backing));
    if let Some((other, has)) = others.iter().find(|(other, has)| *other == name || *has == backing) {
        return Err(Refused::Exists(format!("{node} has the pool {other} on {has} already")));
    }
    if others.len() >= POOLS_MAX {
        return Err(Refused::NoRoom(format!("{node} has its maximum of {POOLS_MAX} pools")));
    }
    Ok(())
}

fn check_path(path: &str) -> Result<(), Refused> {
    if path.starts_with('/') && path.len() <= PATH_LEN_MAX && !path.contains(char::is_control) {
        return Ok(());
    }
    Err(Refused::Invalid(format!("name the whole path, from /, with at most {PATH_LEN_MAX} bytes")))
}

/// Where a command has placed a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Location {
    /// In a pool. The node makes, extends and removes the file or logical volume.
    Pool {
        /// The pool's name.
        name: String,
        /// The pool's storage.
        backing: Backing,
    },
    /// On a file or disk that an operator named. It stays when the replica goes.
    Disk(String),
}

impl Location {
    /// Checks the path or the names.
    ///
    /// # Errors
    /// Says what is allowed.
    pub fn check(&self) -> Result<(), Refused> {
        match self {
            Self::Pool { backing, .. } => backing.check(),
            Self::Disk(path) => check_path(path),
        }
    }

    /// The pool's storage, if the location is in a pool.
    #[must_use]
    pub fn backing(&self) -> Option<&Backing> {
        match self {
            Self::Pool { backing, .. } => Some(backing),
            Self::Disk(_) => None,
        }
    }

    /// The pool's name, if the location is in a pool.
    #[must_use]
    pub fn pool(&self) -> Option<&str> {
        match self {
            Self::Pool { name, .. } => Some(name),
            Self::Disk(_) => None,
        }
    }

    /// Whether the replica is a logical volume that its node makes.
    #[must_use]
    pub fn is_lvm(&self) -> bool {
        matches!(self.backing(), Some(Backing::Lvm { .. }))
    }
}

/// The locations of one volume's replicas. A replica without a location lies where the config of its node says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The [stem of the volume's file names](super::VolumeRecord::file_stem()).
    pub home: String,
    /// The locations, by node.
    #[serde(rename = "sites")]
    pub locations: BTreeMap<NodeId, Location>,
    /// While the volume does not exist yet: the node that leads its creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserved_by: Option<NodeId>,
}

/// A replica that no longer exists, until its node has cleared its storage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftover {
    /// The node.
    pub node: NodeId,
    /// The volume, which may be deleted.
    pub volume: VolumeId,
    /// The stem of the volume's file names.
    pub home: String,
    /// Where the replica was; `None`: where its node's config or records say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "site")]
    pub location: Option<Location>,
}

/// A volume's wish that a copy on a node that stays away is restored on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuild {
    /// How long a node has to be away, in seconds.
    pub after_s: u64,
    /// While a copy is being restored: the node that is away, and the node that has the new replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub under_way: Option<(NodeId, NodeId)>,
}

/// What an operator allows the pools of one name, on each of their nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct PoolLimits {
    /// The sizes of a pool's volumes may add up to this share of the pool's size; 0: to any.
    pub overbook_percent: u32,
    /// From this fill level on, health warns.
    pub warn_percent: u32,
}

/// The default of [`PoolLimits::warn_percent`].
pub(crate) const WARN_PERCENT: u32 = 90;

impl Default for PoolLimits {
    fn default() -> Self {
        Self { overbook_percent: 0, warn_percent: WARN_PERCENT }
    }
}

impl PoolLimits {
    /// True if no limit was changed.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The most bytes that the replicas in a pool of `size` bytes may add up to; `None` without a limit.
    #[must_use]
    pub fn most_booked(self, size: u64) -> Option<u64> {
        let most = u128::from(size) * u128::from(self.overbook_percent) / 100;
        (self.overbook_percent > 0).then(|| u64::try_from(most).unwrap_or(u64::MAX))
    }

    /// Checks the range of the fill level.
    ///
    /// # Errors
    /// Says what is allowed.
    pub fn check(self) -> Result<(), Refused> {
        let wrong = || Refused::Invalid("a pool can warn at a fill level of 1% to 100%".into());
        (1..=100).contains(&self.warn_percent).then_some(()).ok_or_else(wrong)
    }
}

/// The pools of all nodes, and the locations of replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pools {
    /// The pools of each node, by name.
    pub by_node: BTreeMap<NodeId, BTreeMap<String, Backing>>,
    /// The volumes that have a replica with a location.
    pub placed: SharedMap<VolumeId, Placement>,
    /// What nodes still have to clear.
    pub leftovers: Shared<Vec<Leftover>>,
    /// The latest creations that were given up, at most [`RESERVATIONS_MAX`]. These volumes can no longer be created,
    /// because their storage may be gone.
    pub abandoned: VecDeque<VolumeId>,
    /// The volumes whose copies are restored automatically.
    #[serde(rename = "restores")]
    pub rebuilds: SharedMap<VolumeId, Rebuild>,
    /// The limits that are not the default, by the name of their pools.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, PoolLimits>,
    /// The nodes that have lost their last pool, while other nodes have pools. Their own directories were never meant
    /// for replicas.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub given_up: BTreeSet<NodeId>,
}

impl Pools {
    /// True if pools have never been used.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// The pools of a node, by name.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = (&String, &Backing)> {
        self.by_node.get(&node).into_iter().flatten()
    }

    /// The limits of the pools with this name.
    #[must_use]
    pub fn limits_of(&self, pool: &str) -> PoolLimits {
        self.limits.get(pool).copied().unwrap_or_default()
    }

    /// The location of a replica.
    #[must_use]
    pub fn location(&self, volume: VolumeId, node: NodeId) -> Option<&Location> {
        self.placed.get(&volume)?.locations.get(&node)
    }

    /// The locations of all replicas of a volume.
    pub fn locations(&self, volume: VolumeId) -> impl Iterator<Item = &Location> {
        self.placed.get(&volume).into_iter().flat_map(|placement| placement.locations.values())
    }

    /// What a node still has to clear of its replica of a volume.
    #[must_use]
    pub fn leftover(&self, volume: VolumeId, node: NodeId) -> Option<&Leftover> {
        self.leftovers.iter().find(|left| (left.volume, left.node) == (volume, node))
    }

    /// Keeps only what concerns `node` and the volumes that still `exist`, for a cluster that is recovered from that
    /// node. Nothing becomes a leftover: a creation may have succeeded without that node's knowledge.
    pub fn keep_only(&mut self, node: NodeId, exist: impl Fn(&VolumeId) -> bool) {
        self.by_node.retain(|of, _| *of == node);
        self.given_up.clear();
        self.leftovers.retain(|left| left.node == node);
        self.placed.values_mut().for_each(|placement| placement.locations.retain(|of, _| *of == node));
        self.placed.retain(|volume, placement| exist(volume) && !placement.locations.is_empty());
        self.rebuilds.values_mut().for_each(|rebuild| rebuild.under_way = None);
        self.rebuilds.retain(|volume, _| exist(volume));
    }

    /// Checks a state that arrives from outside.
    pub(super) fn check(&self) -> Result<(), Refused> {
        self.by_node.values().flat_map(BTreeMap::values).try_for_each(Backing::check)?;
        let placed = self.placed.values().flat_map(|placement| placement.locations.values());
        placed.chain(self.leftovers.iter().flat_map(|left| &left.location)).try_for_each(Location::check)
    }
}

/// A change of pools or locations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolOp {
    /// Give nodes a pool.
    Add {
        /// The pool's name.
        name: String,
        /// Data nodes.
        nodes: Vec<NodeId>,
        /// The pool's storage, which has the same name on each of them.
        backing: Backing,
    },
    /// Forget a pool that holds no replica, and its leftovers.
    Remove {
        /// The pool's name.
        name: String,
        /// The nodes that lose the pool.
        nodes: Vec<NodeId>,
    },
    /// Choose the locations of a volume that is about to be created. Gives up any other creation with the same `home`.
    Reserve {
        /// The volume.
        volume: VolumeId,
        /// The stem of its file names.
        home: String,
        /// The locations, by node.
        #[serde(rename = "sites")]
        locations: BTreeMap<NodeId, Location>,
    },
    /// Give up the creation of a volume. Has no effect if the volume exists.
    Abandon {
        /// The volume.
        volume: VolumeId,
    },
    /// Add an empty replica at a location.
    AddReplica {
        /// The volume.
        volume: VolumeId,
        /// The command is refused unless the volume is at this epoch.
        expected_epoch: Epoch,
        /// A data node.
        node: NodeId,
        /// The location; `None`: where the node's config says.
        #[serde(rename = "site")]
        location: Option<Location>,
        /// The node whose copy the new replica [restores](Restore).
        instead_of: Option<NodeId>,
    },
    /// The node that sends this has cleared its leftover of a volume.
    Cleared {
        /// The volume.
        volume: VolumeId,
    },
    /// Have a volume's copies restored, or end that.
    RestoreAfter {
        /// The volume.
        volume: VolumeId,
        /// How long a node has to be away, in seconds; `None`: never.
        seconds: Option<u64>,
    },
    /// Change the limits of the pools with one name.
    Limit {
        /// The pools' name.
        name: String,
        /// The limits from now on.
        limits: PoolLimits,
    },
}
