//! `blkrepl mirror list`.

use blkrepl_api::mirrors;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// List the mirrors, with this site's role and the age of the standby's copy.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("List the mirrors", "blkrepl mirror list")]))]
pub(crate) struct MirrorListArgs {}

impl MirrorListArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let all = invocation.partial_status(&[])?.mirrors;
        invocation.print(&all, || mirrors::list(&all))
    }
}
