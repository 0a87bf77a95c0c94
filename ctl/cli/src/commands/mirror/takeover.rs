//! `blkrepl mirror takeover`.

use blkrepl_api::mirrors::MirrorRole;
use blkrepl_api::request;
use clap::{Args, ValueHint};

use super::wait::{self, Stand};
use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};

/// Make this site the source, because the far site is gone.
///
/// The volumes return to the recovery point, and their services start. What the far site has written since is missing;
/// the command says up to when the data is. It needs nothing from the far site. If that site works, use `mirror switch`
/// there instead.
///
/// With --to, the recovery point stays as a pinned snapshot.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("See what a takeover would lose", "blkrepl mirror takeover shop --dry-run"),
    ("Take over after a disaster", "blkrepl mirror takeover shop --force"),
    ("Take over with the data of Monday", "blkrepl mirror takeover shop --to monday --force"),
]))]
pub(crate) struct MirrorTakeoverArgs {
    /// Name of the mirror.
    mirror: String,
    /// Return to this snapshot of the standby [default: the recovery point, or else the newest snapshot].
    #[arg(long, value_name = "SNAPSHOT", value_hint = ValueHint::Other)]
    to: Option<String>,
    /// Accept the loss of the writes after the recovery point.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl MirrorTakeoverArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let name = &self.mirror;
        let force = self.force;
        let request =
            |dry_run| request::MirrorPromote { mirror: name.clone(), to: self.to.clone(), force, dry_run };
        // Without --force the node refuses, so there is nothing to confirm.
        let request = if force {
            self.confirm.confirmed(invocation, request)?
        } else {
            request(self.confirm.is_dry_run())
        };
        if request.dry_run {
            return invocation.change(&request);
        }
        wait::until(invocation, name, &invocation.ask(&request)?, |view| {
            match view.map(|view| (view.role, view)) {
                Some((MirrorRole::Source, _)) => {
                    Ok(Stand::Ended(format!("this site is the source of mirror {name}")))
                }
                Some((MirrorRole::Promoting, view)) => Ok(wait::locally(view)),
                _ => Err(wait::overtaken(name, view)),
            }
        })
    }
}
