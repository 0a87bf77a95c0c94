//! `blkrepl map`.

use blkrepl_device::MapArgs;
use blkrepl_host::log;
use clap::Args;

use crate::help::examples;

/// Map a volume or a snapshot as a block device of this machine.
///
/// The command needs root. It keeps running, and keeps the device connected to the primary, until `blkrepl unmap` or
/// SIGTERM.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("On a node of the cluster, map vol0 as /dev/nbd0", "blkrepl map vol0 /dev/nbd0"),
    ("Map a snapshot, read-only", "blkrepl map vol0@monday"),
    (
        "On another machine, with the directory that `blkrepl client add` wrote",
        "blkrepl map vol0 --node 10.0.0.1:10809 --tls-certificates web1",
    ),
]))]
pub(crate) struct MapCommand {
    #[command(flatten)]
    args: MapArgs,
}

impl MapCommand {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        log::set_up("info");
        blkrepl_device::map(&self.args)
    }
}
