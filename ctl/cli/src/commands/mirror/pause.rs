//! `blkrepl mirror pause`.

use blkrepl_api::request::MirrorSet;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Send nothing until `mirror resume`. The far site keeps its copy, which ages.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("Keep the link free for a while", "blkrepl mirror pause shop")]))]
pub(crate) struct MirrorPauseArgs {
    /// Name of the mirror.
    mirror: String,
}

impl MirrorPauseArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&MirrorSet {
            mirror: self.mirror.clone(),
            paused: Some(true),
            ..MirrorSet::default()
        })
    }
}
