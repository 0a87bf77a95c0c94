//! `blkrepl volume set`.

use blkrepl_api::{RefusalKind, SettingsChange, request};
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Change settings of a volume, also while it is in use.
///
/// Settings that you do not name stay as they are. A time without a unit is in milliseconds.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    (
        "Let a resync go faster, at the cost of clients",
        "blkrepl volume set vol0 --resync-latency 20ms --resync-window 16MiB",
    ),
    ("Wait longer for a replica on a slow link", "blkrepl volume set vol0 --peer-timeout 2s"),
    ("Restore a copy elsewhere if its node stays away", "blkrepl volume set vol0 --restore-after 30m"),
]))]
pub(crate) struct VolumeSetArgs {
    #[command(flatten)]
    request: request::VolumeSet,
}

impl VolumeSetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        if self.request.change == SettingsChange::default()
            && self.request.sharing.is_none()
            && self.request.allow.is_none()
            && self.request.restore_after_s.is_none()
        {
            let text = "name at least one setting to change; see `blkrepl volume set --help`";
            return Err(RefusalKind::Invalid.with(text).into());
        }
        invocation.change(&self.request)
    }
}
