//! `blkrepl volume create`.

use anyhow::bail;
use blkrepl_api::client::{ANSWER_TIMEOUT, time_to_create};
use blkrepl_api::size::parse_volume_size;
use blkrepl_api::{Durability, NodePath, Refusal, SharingWord, request};
use blkrepl_host::args::durability;
use blkrepl_host::config;
use clap::{Args, ValueHint};

use super::content::{ContentArgs, Wanted};
use crate::help::examples;
use crate::run::Invocation;

/// Create a volume filled with zeroes, with a file system, or from the content of an existing disk.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Create a volume with a replica on each data node", "blkrepl volume create data --size 10GiB"),
    ("Create a volume with n2 as its primary", "blkrepl volume create logs --size 2GiB --replicas n2,n1"),
    ("Keep two copies, on the nodes with the most room", "blkrepl volume create mail --size 1GiB --copies 2"),
    (
        "Create a volume with a file system that holds a copy of a directory",
        "blkrepl volume create www --size 20GiB --fs xfs --from-dir /srv/www",
    ),
    (
        "Replicate a disk of n1 that holds data to a disk of n2",
        "blkrepl volume create db --adopt n1:/dev/vg0/db --disk n2:/dev/vg0/db",
    ),
]))]
pub(crate) struct VolumeCreateArgs {
    /// Name of the new volume.
    #[arg(value_hint = ValueHint::Other)]
    volume: String,
    /// Size, such as 512MiB, 1.5TiB, 10GB (powers of 1000) or a number of bytes. With a unit it is rounded up to
    /// whole blocks of 4096 bytes.
    #[arg(long, value_parser = parse_volume_size, required_unless_present = "adopt")]
    size: Option<u64>,
    /// Turn an existing file or disk of this node into the volume, in place. Its content and size stay.
    #[arg(long, value_name = "NODE:PATH")]
    adopt: Option<NodePath>,
    /// The file or disk for the replica of a node, in place of a pool. May be repeated.
    #[arg(long, value_name = "NODE:PATH")]
    disk: Vec<NodePath>,
    /// The pool for the replicas [default: each node's only pool; without a pool, a file in the node's directory].
    #[arg(long)]
    pool: Option<String>,
    /// Keep this many replicas, on the data nodes with the most room.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["adopt", "replicas"])]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=8))]
    copies: Option<u8>,
    /// The nodes that hold a replica, separated by commas, at most 8. The first node becomes primary [default: all data
    /// nodes].
    #[arg(long, value_delimiter = ',', value_parser = parse_listed)]
    replicas: Vec<String>,
    /// When a write is on stable storage.
    #[arg(long, value_parser = durability(), default_value = "flush")]
    durability: Durability,
    /// How many client hosts may be attached at once.
    #[arg(long, value_enum, default_value_t = SharingWord::Exclusive)]
    sharing: SharingWord,
    /// Overwrite the data that the disk or files of this node already hold. Without this option, a node that finds data
    /// there refuses. May be repeated.
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = parse_listed)]
    overwrite: Vec<String>,
    #[command(flatten)]
    content: ContentArgs,
}

impl VolumeCreateArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        config::check_name(&self.volume).map_err(Refusal::invalid)?;
        let (volume, replicas, overwrite) =
            (self.volume.clone(), self.replicas.clone(), self.overwrite.clone());
        let (size, durability, sharing) = (self.size.unwrap_or_default(), self.durability, self.sharing);
        let Some(adopt) = self.adopt.clone() else {
            let (pool, disks, copies) = (self.pool.clone(), self.disk.clone(), self.copies);
            let request = request::VolumeCreate {
                volume,
                size,
                replicas,
                durability,
                sharing,
                overwrite,
                pool,
                disks,
                copies,
            };
            // The extra time counts twice: the node first creates the metadata, and then opens it.
            let timeout = ANSWER_TIMEOUT + time_to_create(size) * 2;
            let create = || {
                let created = invocation.finish(&request.into(), timeout, None);
                created.map_err(|error| error.downcast::<Refusal>().unwrap_or_else(Refusal::failed))
            };
            return self.content.run(invocation, &Wanted { name: &self.volume, size, sharing }, create);
        };
        let (disks, pool) = (self.disk.clone(), self.pool.clone());
        let adoption = request::VolumeAdopt {
            volume,
            adopt,
            disks,
            size,
            replicas,
            durability,
            sharing,
            overwrite,
            pool,
        };
        invocation.change_reading_disks(&self.volume, &adoption)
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
        let args: super::VolumeCreateArgs = parsed(&["v", "--size", "1MiB", "--replicas", "n1, n2"]);
        assert_eq!(args.replicas, ["n1", "n2"]);
        assert_eq!(args.size, Some(1 << 20));
    }
}
