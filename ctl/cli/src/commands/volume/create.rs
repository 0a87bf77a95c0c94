//! `blkrepl volume create`.

use blkrepl_api::size::parse_volume_size;
use blkrepl_api::{NodePath, Refusal, request};
use blkrepl_host::config;
use clap::{Args, ValueHint};

use super::clone;
use super::content::ContentArgs;
use super::placement::PlacementArgs;
use crate::help::examples;
use crate::run::Invocation;

/// Create a volume: empty, with a file system, from a snapshot, or from an existing disk.
///
/// If the first node's replica is a disk that you provide, the disk's content becomes the volume's content. The size of
/// an adopted disk must be a multiple of 4096 bytes, unless its ext4 or XFS ends before the partial block.
///
/// The metadata needs 70 MiB per TiB for each other replica, and checksums need about 1 GiB per TiB. Less free space
/// than the volume's size is only a warning for data files, because they are sparse.
///
/// A snapshot also fills an existing volume that is empty, has no snapshot made by hand, and matches the options. With
/// --from or --fs, --if-missing requires that the volume was made from the same source; later writes do not count.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Create a volume with a replica on each data node", "blkrepl volume create data --size 10GiB"),
    ("Create a volume with n2 as its primary", "blkrepl volume create logs --size 2GiB --replicas n2,n1"),
    ("Create a volume without checksums", "blkrepl volume create pg --size 1GiB --checksums off"),
    ("Keep two copies, on the nodes with the most room", "blkrepl volume create mail --size 1GiB --copies 2"),
    (
        "Create a volume with a file system that holds a copy of a directory",
        "blkrepl volume create www --size 20GiB --fs xfs --from-dir /srv/www",
    ),
    ("Create a volume that holds a copy of a snapshot", "blkrepl volume create trial --from vol0@monday"),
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
    #[arg(long, value_parser = parse_volume_size, required_unless_present_any = ["adopt", "from"])]
    size: Option<u64>,
    /// Turn an existing file or disk of this node into the volume, in place. Its content and size stay.
    #[arg(long, value_name = "NODE:PATH", conflicts_with = "copies")]
    adopt: Option<NodePath>,
    /// Fill the volume with a copy of a snapshot, such as db@monday, or of another volume at one instant. The volume
    /// gets the source's size, or a larger --size.
    #[arg(long, value_name = "VOLUME@NAME", conflicts_with_all = ["adopt", "fs", "from_dir"])]
    from: Option<String>,
    /// With --from: return when the nodes have begun to copy.
    #[arg(long, requires = "from")]
    no_wait: bool,
    /// Record that a driver may format the volume, until `blkrepl volume formatted`.
    #[arg(long, conflicts_with_all = ["from", "adopt", "fs", "from_dir"])]
    blank: bool,
    #[command(flatten)]
    placement: PlacementArgs,
    #[command(flatten)]
    content: ContentArgs,
}

impl VolumeCreateArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        config::check_name(&self.volume).map_err(Refusal::invalid)?;
        let mut request = self.placement.request(&self.volume, self.size.unwrap_or_default());
        request.blank = self.blank;
        match (&self.from, self.adopt.clone()) {
            (Some(from), _) if self.no_wait => {
                invocation.change(&request::VolumeCreate { from: Some(from.clone()), ..request })
            }
            (Some(from), _) => clone::create(invocation, &self.placement, request, from),
            (None, Some(adopt)) => {
                invocation.change_reading_disks(&self.volume, &request::VolumeAdopt { adopt, new: request })
            }
            (None, None) => self.content.run(invocation, &request),
        }
    }
}
