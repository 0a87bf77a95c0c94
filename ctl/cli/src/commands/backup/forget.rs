//! `blkrepl backup forget`.

use std::path::{Path, PathBuf};

use blkrepl_api::request;
use blkrepl_host::args::any_path;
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
    #[arg(long, value_name = "DIR", value_parser = any_path())]
    to: Option<PathBuf>,
}

impl BackupForgetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let place = self.to.as_deref().map(|to| self.place(invocation, to)).transpose()?;
        invocation.change(&request::BackupForget { volume: self.volume.clone(), place })
    }

    /// Another backup tool may have recorded any text, such as a URL.
    fn place(&self, invocation: &Invocation, to: &Path) -> anyhow::Result<String> {
        let text = to.to_string_lossy();
        let status = invocation.partial_status(&[&self.volume])?;
        let is_recorded =
            status.volume(&self.volume).is_some_and(|it| it.targets().iter().any(|it| it.place == text));
        if is_recorded {
            return Ok(text.into());
        }
        Ok(super::record::place(&super::named::one(invocation, to, std::slice::from_ref(&self.volume))?))
    }
}
