//! `blkrepl volume list`.

use blkrepl_api::filter::VolumeFilter;
use blkrepl_api::render;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// List the volumes.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("List the volumes", "blkrepl volume list"),
    ("List those whose name begins with vol", "blkrepl volume list 'vol*'"),
    ("List those of one application that need attention", "blkrepl volume list --label app=shop --trouble"),
]))]
pub(crate) struct VolumeListArgs {
    #[command(flatten)]
    filter: VolumeFilter,
}

impl VolumeListArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let mut view = invocation.status()?;
        self.filter.check(&view)?;
        self.filter.apply(&mut view);
        invocation.print(&view.volumes, || render::volumes(&view.volumes))
    }
}
