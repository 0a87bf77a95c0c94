//! `blkrepl mirror resume`.

use blkrepl_api::request::MirrorSet;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Let a paused mirror go on. It sends only what has changed.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("Go on after a pause", "blkrepl mirror resume shop")]))]
pub(crate) struct MirrorResumeArgs {
    /// Name of the mirror.
    mirror: String,
}

impl MirrorResumeArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&MirrorSet {
            mirror: self.mirror.clone(),
            paused: Some(false),
            ..MirrorSet::default()
        })
    }
}
