//! `blkrepl volume detach`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Detach a client host from a volume, so that another host may attach.
///
/// The node closes the connections of the detached host, and refuses that host for 10 seconds. A host with a grant
/// loses the grant, and stays locked out.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Take vol0 away from the host n1", "blkrepl volume detach vol0 --client n1"),
    ("The short form, for the volume 'data'", "blkrepl detach data --client n1"),
]))]
pub(crate) struct VolumeDetachArgs {
    #[command(flatten)]
    request: request::Detach,
}

impl VolumeDetachArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
