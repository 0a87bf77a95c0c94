//! `blkrepl mirror show`.

use clap::Args;

use super::wait::find;
use crate::help::examples;
use crate::run::Invocation;

/// Show a mirror: the roles, the recovery point, the link and the pass that is under way.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("See how old the far site's copy is", "blkrepl mirror show shop")]))]
pub(crate) struct MirrorShowArgs {
    /// Name of the mirror.
    mirror: String,
}

impl MirrorShowArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let view = find(invocation, &self.mirror)?;
        invocation.print(&view, || view.text())
    }
}
