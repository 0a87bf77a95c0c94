//! `blkrepl mapped`.

use blkrepl_device::MappedArgs;
use clap::Args;
use serde_json::json;

use crate::help::examples;
use crate::run::Invocation;

/// List the volumes that are mapped on this machine.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("List the devices, with their volumes and primaries", "blkrepl mapped"),
]))]
pub(crate) struct MappedCommand {
    #[command(flatten)]
    args: MappedArgs,
}

impl MappedCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        if let Some(device) = &self.args.volume_of {
            let volume = blkrepl_device::volume_of(device)?;
            return invocation.print(&json!({"volume": volume}), || volume.clone());
        }
        let all = blkrepl_device::mapped()?;
        invocation.print(&all, || {
            let lost = Vec::from_iter(blkrepl_device::trouble::lost().map(|sign| sign.trouble));
            blkrepl_device::table(&all, &lost)
        })
    }
}
