//! The flags that say where a new volume lies and how it is used, for every command that creates one.

use anyhow::bail;
use blkrepl_api::labels::{Labels, parse_new};
use blkrepl_api::{Durability, NodePath, VolumeSpec, request};
use blkrepl_host::args::durability;
use clap::Args;

#[derive(Clone, Debug, Args)]
pub(crate) struct PlacementArgs {
    /// The file or disk for the replica of a node, in place of a pool. May be repeated.
    #[arg(long, value_name = "NODE:PATH")]
    pub(crate) disk: Vec<NodePath>,
    /// The pool for the replicas [default: each node's only pool; without a pool, a file in the node's directory].
    #[arg(long)]
    pool: Option<String>,
    /// Keep this many replicas, in different zones, on the data nodes with the most room.
    #[arg(long, value_name = "COUNT", conflicts_with = "replicas")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=8))]
    copies: Option<u8>,
    /// With --copies: begin with as few replicas as this, if too few nodes can take one now. The cluster adds the
    /// others as soon as it can.
    #[arg(long, value_name = "COUNT", requires = "copies", conflicts_with = "replicas")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=8))]
    min_copies: Option<u8>,
    /// With --copies: put the primary on the machine of this host, if a data node there can take it.
    #[arg(long, value_name = "HOST", requires = "copies", conflicts_with = "replicas")]
    #[arg(value_hint = clap::ValueHint::Hostname)]
    near: Option<String>,
    /// The nodes that hold a replica, separated by commas, at most 8. The first node becomes primary [default: all data
    /// nodes].
    #[arg(long, value_delimiter = ',', value_parser = parse_listed)]
    replicas: Vec<String>,
    /// When a write is on stable storage [default: flush; in a restore, what the backup describes].
    #[arg(long, value_parser = durability(), ignore_case = true)]
    pub(crate) durability: Option<Durability>,
    /// Overwrite the data that the disk or files of this node already hold. Without this option, a node that finds data
    /// there refuses. May be repeated.
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = parse_listed)]
    overwrite: Vec<String>,
    /// Give the volume a label. May be repeated.
    #[arg(long, short, value_name = "KEY=VALUE", alias = "labels", value_parser = parse_new)]
    label: Vec<Labels>,
    /// Succeed, and change nothing, if the volume exists and has all that this command names.
    #[arg(long)]
    pub(crate) if_missing: bool,
    /// Copy a volume, a snapshot or a backup although its data seems not to fit, as on a disk that compresses.
    #[arg(long)]
    pub(crate) no_room_check: bool,
    #[command(flatten)]
    spec: VolumeSpec,
}

impl PlacementArgs {
    /// The request for a volume with this name and size.
    pub(crate) fn request(&self, volume: &str, size: u64) -> request::VolumeCreate {
        let mut spec = self.spec.clone();
        spec.labels =
            self.label.iter().flatten().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
        request::VolumeCreate {
            volume: volume.into(),
            size,
            replicas: self.replicas.clone(),
            durability: self.durability.unwrap_or_default(),
            checksums: spec.change.checksums.take(),
            spec,
            overwrite: self.overwrite.clone(),
            pool: self.pool.clone(),
            disks: self.disk.clone(),
            copies: self.copies,
            min_copies: self.min_copies,
            near: self.near.clone(),
            if_missing: self.if_missing,
            ..Default::default()
        }
    }

    /// The request for a volume that is to be filled with as many bytes as `count` finds.
    pub(crate) fn request_with_data(
        &self,
        volume: &str,
        size: u64,
        count: impl FnOnce() -> anyhow::Result<u64>,
    ) -> anyhow::Result<request::VolumeCreate> {
        let fill_bytes = (!self.no_room_check).then(count).transpose()?;
        Ok(request::VolumeCreate { fill_bytes, ..self.request(volume, size) })
    }
}

/// Parses one name of a comma-separated list. Spaces around it are allowed, as in `n1, n2`.
fn parse_listed(text: &str) -> anyhow::Result<String> {
    let name = text.trim();
    if name.is_empty() || name.contains(char::is_whitespace) {
        bail!("names are separated by commas, such as n1,n2");
    }
    Ok(name.into())
}

#[cfg(test)]
mod tests {
    use crate::commands::parsed;

    #[test]
    fn replicas_are_separated_by_commas() {
        let args: super::PlacementArgs = parsed(&["--replicas", "n1, n2"]);
        assert_eq!(args.replicas, ["n1", "n2"]);
    }
}
