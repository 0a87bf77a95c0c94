//! `blkrepl mirror switch`.

use blkrepl_api::mirrors::{MirrorRole, MirrorView};
use blkrepl_api::{Refusal, request};
use clap::Args;

use super::wait::{self, Stand};
use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};

/// Make the far site the source, without losing a write. Type it at the source.
///
/// The services that use the volumes stop here, the rest is sent, and the services of the far site start. This site is
/// the standby afterwards. If the link fails meanwhile, both sites refuse writes, and the switch goes on when the
/// link is back.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Move the work to the far site", "blkrepl mirror switch shop"),
    ("Give up a switch that waits for the link", "blkrepl mirror switch shop --cancel"),
]))]
pub(crate) struct MirrorSwitchArgs {
    /// Name of the mirror.
    mirror: String,
    /// Give up a switch that has not ended, and stay the source.
    #[arg(long)]
    cancel: bool,
    /// Switch although a service would then run nowhere, at both sites, or on other volumes.
    #[arg(long, conflicts_with = "cancel")]
    despite_services: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl MirrorSwitchArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let mirror = &self.mirror;
        let cancel = self.cancel;
        let request = self.confirm.confirmed(invocation, |dry_run| request::MirrorSwitch {
            mirror: mirror.clone(),
            cancel,
            despite_services: self.despite_services,
            dry_run,
        })?;
        if cancel || request.dry_run {
            return invocation.change(&request);
        }
        wait::until(invocation, mirror, &invocation.ask(&request)?, |view| self.judge(view))
    }

    fn judge(&self, view: Option<&MirrorView>) -> Result<Stand, Refusal> {
        let name = &self.mirror;
        let roles = [MirrorRole::Leaving, MirrorRole::HandedOver, MirrorRole::Standby];
        let view =
            view.filter(|view| roles.contains(&view.role)).ok_or_else(|| wait::overtaken(name, view))?;
        let held = |why: String| Stand::Held(format!("the switch of mirror {name} has not ended: {why}"));
        Ok(match (view.role, &view.link.node, view.refusal()) {
            (MirrorRole::Standby, ..) => Stand::Ended(format!("the far site is the source of mirror {name}")),
            (_, None, _) => held(format!("the link is {}", view.link_words())),
            (_, _, Some(why)) => held(why.clone()),
            _ => Stand::Going,
        })
    }
}
