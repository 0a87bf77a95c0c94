//! Capacity: the pools and file systems of a node, and where each replica lies.

use blkrepl_cluster::pools::{Backing, PoolLimits};
use serde::{Deserialize, Serialize};

use crate::keywords::is_off;
use crate::refusal::Refusal;
use crate::size::bytes;

/// From this fill level on, the metadata of a thin pool counts as about to run out.
const METADATA_PERCENT_MAX: u8 = 90;

/// The kind of a node's storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum StorageKind {
    /// A directory with sparse files.
    Dir,
    /// A volume group of LVM.
    Lvm,
    /// A thin pool of LVM.
    LvmThin,
}

/// A pool of a node, or another of its file systems that holds replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageView {
    /// The pool's name; `null` for a file system that is no pool.
    pub pool: Option<String>,
    /// `dir`, `lvm` or `lvm_thin`.
    pub kind: StorageKind,
    /// The directory, the volume group, or `GROUP/THIN`.
    pub path: String,
    /// Its size and what is left of it; `null` if that is not known.
    pub room: Option<Room>,
    /// Why the node cannot use or measure it.
    pub error: Option<String>,
    /// The limits of a pool; absent if they are the default.
    #[serde(default, skip_serializing_if = "PoolLimits::is_default")]
    pub limits: PoolLimits,
    /// `pool empty` has emptied the pool, so the cluster puts no replica there; absent if not.
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub emptied: bool,
    /// Only if several pools of the node lie on one file system: its device number. These pools share their room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_system: Option<u64>,
}

/// The size of a pool or file system, and what is left of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Room {
    /// Bytes in all.
    pub size_bytes: u64,
    /// Bytes that are free now.
    pub free_bytes: u64,
    /// Bytes that the replicas there will take in addition, once all their blocks are written. In a thin pool, this
    /// includes logical volumes that are no replicas.
    pub promised_bytes: u64,
    /// How full the metadata of a thin pool is.
    pub metadata_percent: Option<u8>,
}

/// Where a replica lies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlaceView {
    /// Its file or disk.
    pub path: String,
    /// Its pool; `null` if it is in none.
    pub pool: Option<String>,
    /// Bytes that it takes now, with its snapshot space; `null` if that is not known.
    pub taken_bytes: Option<u64>,
    /// A file of the running replica was deleted, replaced or truncated.
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub deleted: bool,
}

/// One node's pool, as `pool list --json` prints it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStorage {
    /// The node's name.
    pub node: String,
    /// The pool.
    #[serde(flatten)]
    pub storage: StorageView,
}

impl Room {
    /// What stays free when all blocks of all replicas are written. Negative if they would not fit.
    pub fn unpromised(self) -> i128 {
        i128::from(self.free_bytes) - i128::from(self.promised_bytes)
    }
}

impl StorageView {
    /// Storage that has not been measured.
    pub fn unmeasured(pool: Option<&str>, backing: &Backing) -> Self {
        let kind = match backing {
            Backing::Dir(_) => StorageKind::Dir,
            Backing::Lvm { thin: None, .. } => StorageKind::Lvm,
            Backing::Lvm { thin: Some(_), .. } => StorageKind::LvmThin,
        };
        Self {
            pool: pool.map(Into::into),
            kind,
            path: backing.to_string(),
            room: None,
            error: None,
            file_system: None,
            limits: PoolLimits::default(),
            emptied: false,
        }
    }

    /// Why writes to the replicas here could fail for lack of room; `None` if they cannot, as far as is known.
    pub fn shortage(&self) -> Option<String> {
        let label = self.label();
        let room = self.room?;
        if let Some(percent) = room.metadata_percent.filter(|percent| *percent >= METADATA_PERCENT_MAX) {
            return Some(format!("the metadata of {label} is {percent}% full"));
        }
        let free = bytes(room.free_bytes);
        let promised = bytes(room.promised_bytes);
        (room.unpromised() < 0)
            .then(|| format!("{label} has {free} free, and its volumes may grow by {promised}"))
    }

    /// How full a pool is, if it is nearly full. Even replicas that are written in full need room for snapshots. Only a
    /// volume group of plain logical volumes is meant to be used up.
    pub fn fullness(&self) -> Option<String> {
        if self.pool.is_none() || self.kind == StorageKind::Lvm {
            return None;
        }
        let room = self.room?;
        let percent = room.size_bytes.saturating_sub(room.free_bytes) / room.size_bytes.div_ceil(100).max(1);
        (percent >= self.limits.warn_percent.into())
            .then(|| format!("{} is {percent}% full, with {} free", self.label(), bytes(room.free_bytes)))
    }

    /// `pool fast`, or the directory if this is no pool.
    pub fn label(&self) -> String {
        self.pool.as_ref().map_or_else(|| self.path.clone(), |pool| format!("pool {pool}"))
    }
}

/// Parses a share such as `85%`. The sign is needed, because a bare number may be meant as a factor.
///
/// # Errors
/// The text is no share.
pub fn parse_percent(text: &str) -> Result<u32, Refusal> {
    let percent = text.trim().strip_suffix('%').and_then(|number| number.trim().parse().ok());
    percent
        .filter(|percent| *percent > 0)
        .ok_or_else(|| Refusal::invalid("give a whole number above 0 with %, such as 85% or 200%"))
}

/// As [`parse_percent`], and `none` is 0.
///
/// # Errors
/// The text is neither.
pub fn parse_overbook(text: &str) -> Result<u32, Refusal> {
    if is_off(text) {
        Ok(0)
    } else {
        parse_percent(text).map_err(|why| why.reworded(|text| format!("{text}, or none")))
    }
}

/// The limits of a pool in words.
pub fn limits_text(PoolLimits { overbook_percent, warn_percent }: PoolLimits) -> String {
    let most =
        if overbook_percent == 0 { "any size".into() } else { format!("{overbook_percent}% of its size") };
    format!("its volumes may add up to {most}, and health warns when it is {warn_percent}% full")
}
