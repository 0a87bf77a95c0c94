//! `blkrepl volume watch`.

use blkrepl_api::changes::{QUIET_INTERVAL, VolumeChange};
use blkrepl_api::client::AdminClient;
use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::{Invocation, write_out};

/// Print a line of JSON for each volume, and then for each change.
///
/// The command fails when the asked node stops, or loses its quorum.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("Follow the volumes of one driver", "blkrepl volume watch --label driver=csi")]))]
pub(crate) struct VolumeWatchArgs {
    #[command(flatten)]
    request: request::VolumeWatch,
}

impl VolumeWatchArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let mut client = AdminClient::connect(&invocation.socket, QUIET_INTERVAL * 4)?;
        client.send_with_kinds(&self.request.clone().into())?;
        while let Some(change) = client.receive::<VolumeChange>()? {
            write_out(&(serde_json::to_string(&change)? + "\n"))?;
        }
        anyhow::bail!("the node has stopped, or this client has lost its role; repeat the command")
    }
}
