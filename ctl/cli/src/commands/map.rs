//! `blkrepl map`.

use blkrepl_device::MapArgs;
use blkrepl_host::log;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Map a volume or a snapshot as a block device of this machine.
///
/// The command needs root. It keeps running, and keeps the device connected to the primary, until `blkrepl unmap` or
/// SIGTERM.
///
/// Starting `map` again gives the device a new connection and the new options. Certificates are read for each
/// connection; if they are broken, the last good certificate is used.
///
/// Unmap first to change --via, --write-through or --block-size. The block size is 512, 1024, 2048 or 4096. A write of
/// only a part of 4096 bytes costs a read.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("On a node of the cluster, map vol0 as /dev/nbd0", "blkrepl map vol0 /dev/nbd0"),
    ("The same with ublk", "blkrepl map vol0 --via ublk"),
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
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        log::set_up("info");
        blkrepl_device::map(&self.args, |mapped| {
            // The device needs its keeper, also if the reader of the output has exited.
            let _unread = invocation.print(mapped, || mapped.to_string());
        })
    }
}
