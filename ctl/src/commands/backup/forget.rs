//! `blkrepl backup forget`.

use blkrepl_api::request;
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
    #[command(flatten)]
    request: request::BackupForget,
}

impl BackupForgetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
