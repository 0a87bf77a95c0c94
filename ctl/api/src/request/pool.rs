//! Requests about pools.

use blkrepl_cluster::pools::Backing;
use clap::{Args, ValueHint};
use serde::{Deserialize, Serialize};

use crate::Refusal;

use crate::storage::{parse_overbook, parse_percent};

/// Give nodes a pool, in which they make the storage for new replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PoolAdd {
    /// Name of the pool. Pools of different nodes may have the same name.
    #[arg(value_hint = ValueHint::Other)]
    pub pool: String,
    /// The data nodes that get the pool, separated by commas.
    #[arg(long = "on", alias = "node", value_name = "NODE,...", value_delimiter = ',', required = true)]
    pub nodes: Vec<String>,
    /// Keep replicas as sparse files in this directory, which has to exist.
    #[arg(long, value_name = "DIR", required_unless_present = "lvm")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    /// Keep replicas as logical volumes in this volume group of LVM, or in this thin pool.
    #[arg(long, value_name = "VG[/THIN]", conflicts_with = "dir")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lvm: Option<String>,
    /// The nodes have this pool already, but its file system was replaced; the replicas that it has lost are copied
    /// again. Without this option, a directory that has lost its mark counts as not mounted.
    #[arg(long, requires = "dir")]
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub replaced: bool,
}

impl PoolAdd {
    /// The storage that the request names.
    ///
    /// # Errors
    /// It names none, or both kinds, or the path or a name is malformed.
    pub fn backing(&self) -> Result<Backing, Refusal> {
        let backing = match (&self.dir, &self.lvm) {
            (Some(dir), None) if dir.len() > 1 => Backing::Dir(dir.trim_end_matches('/').into()),
            (Some(dir), None) => Backing::Dir(dir.clone()),
            (None, Some(lvm)) => {
                let lvm = lvm.strip_prefix("/dev/").unwrap_or(lvm);
                let (group, thin) =
                    lvm.split_once('/').map_or((lvm, None), |(group, thin)| (group, Some(thin)));
                Backing::Lvm { group: group.into(), thin: thin.map(Into::into) }
            }
            _ => return Err(Refusal::invalid("a pool is either a directory (--dir) or on LVM (--lvm)")),
        };
        backing.check().map_err(Refusal::invalid)?;
        Ok(backing)
    }
}

/// Change the limits of a pool; what is not named stays.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PoolSet {
    /// Name of the pool.
    pub pool: String,
    /// The share of the pool's size up to which the sizes of its volumes may add, such as 200% [initially: none].
    #[arg(long = "overbook", value_name = "PERCENT|none", value_parser = parse_overbook)]
    #[arg(required_unless_present = "warn_percent")]
    #[serde(default)]
    pub overbook_percent: Option<u32>,
    /// The fill level from which health warns [initially: 90%].
    #[arg(long = "warn-at", value_name = "PERCENT", value_parser = parse_percent)]
    #[serde(default)]
    pub warn_percent: Option<u32>,
}

/// Forget a pool that holds no replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PoolRemove {
    /// Name of the pool.
    pub pool: String,
    /// The nodes that lose the pool, separated by commas [default: all that have it].
    #[arg(long = "on", alias = "node", value_name = "NODE,...", value_delimiter = ',')]
    #[serde(default)]
    pub nodes: Vec<String>,
}

/// Ask how much room new volumes would find.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PoolRoom {
    /// The pool; `null`: where `volume_create` puts a volume without one.
    pub pool: Option<String>,
    /// The copies of each volume.
    pub copies: u8,
}
