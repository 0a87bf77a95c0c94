//! `blkrepl volume activate` and `blkrepl volume deactivate`.

use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use blkrepl_api::Done;
use blkrepl_api::time::seconds;
use blkrepl_device::activation::{self, Purpose, last_use};
use clap::Args;
use serde_json::json;

use crate::help::examples;
use crate::run::Invocation;

#[derive(Debug, Args)]
struct Volumes {
    /// Names of volumes, or of snapshots such as vm1@monday.
    #[arg(value_name = "VOLUME", required = true, value_delimiter = ',')]
    volumes: Vec<String>,
    /// How long to wait for the node, the quorum and a silent host.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = seconds(1..=86_400))]
    timeout: u64,
}

impl Volumes {
    fn deadline(&self) -> Instant {
        Instant::now() + Duration::from_secs(self.timeout)
    }
}

/// Take volumes for a guest on this machine, and map them as /dev/blkrepl/NAME.
///
/// Another host loses a volume if its device is idle, or if that host is silent. If it uses the volume, the command
/// fails, and activates none. The command needs root and a data node on this machine, and is safe to repeat.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Get the disks of a guest ready", "blkrepl volume activate vm1 vm1-data"),
    ("The same while the guest migrates here from n1", "blkrepl volume activate vm1 vm1-data --from n1"),
]))]
pub(crate) struct VolumeActivateArgs {
    #[command(flatten)]
    which: Volumes,
    /// For a live migration: share the volumes with this node, until either machine deactivates them.
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Only read, as many hosts may do with a template.
    #[arg(long)]
    read_only: bool,
    /// The driver: nbd or ublk [default: that of the present device, or else nbd].
    #[arg(long, value_name = "DRIVER")]
    via: Option<blkrepl_cluster::Via>,
    /// Declare that the volumes match a domain's saved memory, so that libvirt may restore it here.
    #[arg(long, conflicts_with_all = ["from", "read_only"])]
    for_restore: bool,
}

impl VolumeActivateArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        let disks = Vec::from_iter(self.which.volumes.iter().map(|name| (name.clone(), self.read_only)));
        let purpose = Purpose {
            domain: None,
            via: self.via,
            incoming: self.from.clone().map(Some),
            deadline: self.which.deadline(),
        };
        let links = activation::activate(invocation, &disks, &purpose)?;
        last_use::note(
            invocation,
            &disks,
            if self.for_restore { SystemTime::UNIX_EPOCH } else { SystemTime::now() },
        );
        invocation.print(&json!({"devices": links}), || {
            links.iter().map(|link| format!("{}\n", link.display())).collect()
        })
    }
}

/// Remove the devices of activated volumes, and give their grants back.
///
/// A device that is open for writing is refused. A read-only device stays while it is open.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("After the guest has stopped or migrated away", "blkrepl volume deactivate vm1 vm1-data"),
]))]
pub(crate) struct VolumeDeactivateArgs {
    #[command(flatten)]
    which: Volumes,
    /// Also take the volumes from other hosts that are idle or silent, as before a rollback.
    #[arg(long)]
    everywhere: bool,
}

impl VolumeDeactivateArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        let volumes = &self.which.volumes;
        let deadline = self.which.deadline();
        let results = Vec::from_iter(volumes.iter().map(|name| {
            if self.everywhere {
                activation::deactivate_everywhere(invocation, name, deadline)
            } else {
                activation::deactivate(invocation, name, None)
            }
        }));
        results.into_iter().collect::<Result<()>>()?;
        let place = if self.everywhere { "all hosts" } else { "this machine" };
        let done = Done::of_cluster(format!("deactivated on {place}: {}", volumes.join(", ")));
        invocation.print(&done, || done.text.clone())
    }
}
