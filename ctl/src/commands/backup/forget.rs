//! `blkrepl backup forget`.

use std::path::PathBuf;

use blkrepl_api::request;
use blkrepl_host::args::path;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Stop expecting backups of a volume.
///
/// The status no longer shows the volume's last backup, and health no longer warns of a failed or missing one. No file
/// is deleted.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("Expect no more backups of vol0", "blkrepl backup forget vol0")]))]
pub(crate) struct BackupForgetArgs {
    /// Name of the volume.
    volume: String,
    /// Forget only the backups in this directory.
    #[arg(long, value_name = "DIR", value_parser = path())]
    to: Option<PathBuf>,
}

impl BackupForgetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let place = self.to.as_deref().map(super::record::place);
        invocation.change(&request::BackupForget { volume: self.volume.clone(), place })
    }
}
