//! `blkrepl service set`.

use blkrepl_api::Refusal;
use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action;
use super::spec::{SpecArgs, SpecFlags};
use crate::help::examples;
use crate::run::Invocation;

/// Change parts of a service's description, or replace all of it with --file.
///
/// Without --file, a part that you do not name keeps its value, and its default does not apply. While the service runs,
/// only --on, --restarts, the commands around a snapshot and the timeouts can change.
///
/// A service whose node is taken out of --on moves to another node.
///
/// An option that takes a list replaces the whole list, and `--on ''` empties the list of nodes. To remove a part such
/// as the check, use --file.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Give web more time to stop", "blkrepl service set web --stop-timeout 5m"),
    ("Apply a description that you have edited", "blkrepl service set web --file web.toml"),
]))]
pub(crate) struct ServiceSetArgs {
    /// Name of the service.
    name: String,
    #[command(flatten)]
    spec: SpecArgs,
}

impl ServiceSetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let Some(flags) = self.spec.flags() else {
            return action::send(invocation, &self.name, &ServiceAction::Update(self.spec.read()?), false);
        };
        if *flags == SpecFlags::default() {
            let text = "name at least one part to change, or give --file; see `blkrepl service set --help`";
            return Err(Refusal::invalid(text).into());
        }
        let all = action::all(invocation)?;
        let spec = action::spec_of(action::find(&all, &self.name)?)?.clone();
        action::send(invocation, &self.name, &ServiceAction::Update(flags.applied_to(spec)?), false)
    }
}
