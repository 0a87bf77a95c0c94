//! `blkrepl volume on`.

use std::path::PathBuf;

use blkrepl_disks::inspect;
use blkrepl_host::args::path;
use blkrepl_host::config::{self, CONFIG_DEFAULT};
use clap::Args;
use serde_json::json;

use crate::help::examples;
use crate::run::Invocation;

/// Print the volume whose replica is on a disk of this machine.
///
/// The udev rule runs this command. It needs no running node. The exit code is 1 if the disk holds no replica.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Find out which volume uses /dev/sdb", "blkrepl volume on /dev/sdb"),
]))]
pub(crate) struct VolumeOnArgs {
    /// The disk, such as /dev/sdb.
    #[arg(value_parser = path())]
    device: PathBuf,
    /// Config file of this machine's node.
    #[arg(long, value_name = "FILE", default_value = CONFIG_DEFAULT, value_parser = path())]
    config: PathBuf,
}

impl VolumeOnArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let config = config::load(&self.config)?;
        let volume = inspect::volume_on(&config, &self.device)?;
        invocation.print(&json!({"volume": volume}), || volume.clone())
    }
}
