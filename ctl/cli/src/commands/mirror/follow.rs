//! `blkrepl mirror follow`.

use blkrepl_api::mirrors::MirrorRole;
use blkrepl_api::request;
use clap::Args;

use super::wait::{self, Stand};
use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};

/// Make this site the standby, after the far site has taken over.
///
/// The services that use the volumes stop here. The volumes' content is kept as a snapshot, so that you can still get
/// the writes that never reached the far site. Then this site receives only the blocks that differ.
///
/// At a standby that has stopped the passes because the source may have older data, the command lets the passes go on.
/// The standby's data is kept as a snapshot then, too.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("See what this site would give up", "blkrepl mirror follow shop --dry-run"),
    ("Follow the site that has taken over", "blkrepl mirror follow shop"),
]))]
pub(crate) struct MirrorFollowArgs {
    /// Name of the mirror.
    mirror: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl MirrorFollowArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let name = &self.mirror;
        let request = self
            .confirm
            .confirmed(invocation, |dry_run| request::MirrorFollow { mirror: name.clone(), dry_run })?;
        if request.dry_run {
            return invocation.change(&request);
        }
        wait::until(invocation, name, &invocation.ask(&request)?, |view| match view.map(|view| view.role) {
            Some(MirrorRole::Standby | MirrorRole::HandedOver) => Ok(Stand::Ended(format!(
                "this site is the standby of mirror {name}; `blkrepl mirror show {name}` shows how it catches up"
            ))),
            // A service may take long to stop.
            Some(MirrorRole::Yielding) => Ok(Stand::Going),
            _ => Err(wait::overtaken(name, view)),
        })
    }
}
