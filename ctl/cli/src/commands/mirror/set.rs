//! `blkrepl mirror set`.

use blkrepl_api::request;
use blkrepl_api::snapshots::parse_volumes;
use blkrepl_api::time::interval;
use blkrepl_host::config::address::Address;
use clap::{ArgGroup, Args};

use super::flags::{PaceArgs, texts};
use crate::help::examples;
use crate::run::Invocation;

/// Change the settings of a mirror, at either site, or its volumes, at the source.
///
/// The standby creates the new volumes by itself, and only these are copied. A volume that leaves the mirror stays at
/// both sites.
///
/// A volume that leaves before its first copy has ended admits no client at the standby; delete it there.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Leave most of the link to others", "blkrepl mirror set shop --rate 20Mbit"),
    ("Add the volume logs", "blkrepl mirror set shop --volumes db,wal,logs"),
]))]
#[command(group(ArgGroup::new("settings").required(true).multiple(true)
    .args(["volumes", "service", "every", "alert_after", "rate", "dial", "no_dial"])))]
pub(crate) struct MirrorSetArgs {
    /// Name of the mirror.
    mirror: String,
    /// All volumes that the mirror is to have, separated by commas. It then follows no service.
    #[arg(long, value_name = "VOLUMES")]
    volumes: Option<String>,
    /// Mirror the volumes of this service, and follow when they change.
    #[arg(long, value_name = "SERVICE", conflicts_with = "volumes")]
    service: Option<String>,
    /// How often the changes are sent.
    #[arg(long, value_name = "TIME", value_parser = interval(1))]
    every: Option<u64>,
    #[command(flatten)]
    pace: PaceArgs,
    /// Where this site dials the control port of a node at the far site. May be repeated.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    dial: Vec<Address>,
    /// Do not dial, and wait for the far site to do so.
    #[arg(long, conflicts_with = "dial")]
    no_dial: bool,
}

impl MirrorSetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&request::MirrorSet {
            mirror: self.mirror.clone(),
            volumes: self.volumes.as_deref().map(parse_volumes).transpose()?,
            service: self.service.clone(),
            every_s: self.every,
            alert_after_s: self.pace.alert_after,
            rate: self.pace.rate,
            paused: None,
            dial: (self.no_dial || !self.dial.is_empty()).then(|| texts(&self.dial)),
        })
    }
}
