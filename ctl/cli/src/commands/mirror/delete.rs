//! `blkrepl mirror delete`.

use blkrepl_api::request;
use clap::Args;

use super::wait::{self, Stand};
use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};

/// End a mirror at this site. The volumes stay, and are ordinary volumes afterwards.
///
/// At the standby, the volumes return to the recovery point first, and their services stay stopped. Type the command
/// at both sites.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("End a mirror without asking", "blkrepl mirror delete shop --yes")]))]
pub(crate) struct MirrorDeleteArgs {
    /// Name of the mirror.
    mirror: String,
    /// A volume is lost: end the mirror at once, and leave the other volumes as they are, perhaps with half a pass.
    #[arg(long)]
    lost: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl MirrorDeleteArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let name = &self.mirror;
        let request = self.confirm.confirmed(invocation, |dry_run| request::MirrorDelete {
            mirror: name.clone(),
            lost: self.lost,
            dry_run,
        })?;
        if request.dry_run {
            return invocation.change(&request);
        }
        wait::until(invocation, name, &invocation.ask(&request)?, |view| {
            Ok(view.map_or_else(
                || Stand::Ended(format!("mirror {name} is deleted at this site")),
                wait::locally,
            ))
        })
    }
}
