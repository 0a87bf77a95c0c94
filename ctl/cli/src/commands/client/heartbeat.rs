//! `blkrepl client heartbeat`.

use std::thread::sleep;
use std::time::Duration;

use blkrepl_api::{RefusalKind, heartbeat};
use blkrepl_host::progress::ProgressLine;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Tell the cluster every second that this host runs.
///
/// The command needs the folder of a client with the role host, and runs until it is ended.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Do what blkrepl-host.service does", "blkrepl client heartbeat --admin /etc/blkrepl/host"),
]))]
pub(crate) struct HeartbeatArgs {}

impl HeartbeatArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let mut progress = ProgressLine::default();
        loop {
            match heartbeat::beat(&invocation.socket) {
                Ok(()) => progress
                    .tell("connects again: the node has stopped or has no quorum, or a node has joined"),
                Err(why) if matches!(why.kind, RefusalKind::Denied | RefusalKind::Invalid) => {
                    return Err(why.into());
                }
                Err(why) => progress.tell(&why.text),
            }
            sleep(RETRY_INTERVAL);
        }
    }
}
