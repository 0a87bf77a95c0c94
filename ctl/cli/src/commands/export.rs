//! `blkrepl export`.

use std::collections::BTreeMap;

use clap::Args;
use toml::Table;

use super::cluster_file::Volume;
use super::cluster_file::present::Present;
use super::cluster_file::print::{self, Section};
use crate::help::examples;
use crate::run::Invocation;

/// Print the setup of the cluster as TOML.
///
/// The output describes pools, volumes, services, snapshot schedules, backup plans, mirrors, clients, notifications
/// and accepted risks, and `blkrepl apply` reads it. It holds neither data nor keys. It does show the commands of
/// services and notifications, so keep passwords out of those.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Save the setup, to edit it or to keep it in git", "blkrepl export > cluster.toml"),
]))]
pub(crate) struct ExportArgs {
    /// Also print the webhook's URL and token, and the mail password.
    #[arg(long)]
    secrets: bool,
}

impl ExportArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let present = Present::certain(invocation)?;
        let layout = present.setup.volumes.clone();
        let mut setup = present.wished();
        if invocation.json {
            // Programs read here where the replicas lie.
            for (name, volume) in layout {
                setup
                    .volumes
                    .entry(name)
                    .and_modify(|wished| *wished = Volume { copies: wished.copies, ..volume });
            }
        }
        if !self.secrets {
            setup.hide_secrets();
        }
        let sections = print::sections(&setup);
        invocation.print(&nested(&sections), || print::text(&sections))
    }
}

/// The tables as TOML nests them, for `--json`.
fn nested(sections: &[Section]) -> BTreeMap<&'static str, Table> {
    let mut all = BTreeMap::<_, Table>::new();
    for section in sections {
        let of_kind = all.entry(section.kind).or_default();
        match &section.name {
            Some(name) => drop(of_kind.insert(name.clone(), section.table().into())),
            None => *of_kind = section.table(),
        }
    }
    all
}
