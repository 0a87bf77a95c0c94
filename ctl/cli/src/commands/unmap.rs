//! `blkrepl unmap`.

use blkrepl_device::UnmapArgs;
use blkrepl_host::log;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Remove the block device of a volume from this machine.
///
/// A device that is in use is refused. During a shut-down, the command instead waits up to 10 minutes for systemd's
/// services. It then sends SIGTERM to the device's users, SIGKILL 90 seconds later, and unmounts the file system. It
/// leaves the devices of the cluster's services to their node.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Remove the device of vol0, after you have unmounted it", "blkrepl unmap vol0"),
]))]
pub(crate) struct UnmapCommand {
    #[command(flatten)]
    args: UnmapArgs,
}

impl UnmapCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        log::set_up("warn");
        let done = blkrepl_device::unmap(&self.args)?;
        invocation.print(&done, || done.text.clone())
    }
}
