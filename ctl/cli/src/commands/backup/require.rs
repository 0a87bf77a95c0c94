//! `blkrepl backup require`.

use blkrepl_api::checksums::parse_switch;
use blkrepl_api::request;
use clap::{ArgAction, Args};

use crate::help::examples;
use crate::run::Invocation;

/// Have health warn of each volume that no plan or timer backs up.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("Warn of unprotected volumes", "blkrepl backup require on")]))]
pub(crate) struct BackupRequireArgs {
    /// `on` or `off`. A new cluster has `off`.
    #[arg(value_name = "on|off", value_parser = parse_switch, action = ArgAction::Set)]
    on: bool,
}

impl BackupRequireArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&request::BackupRequire { on: self.on })
    }
}
