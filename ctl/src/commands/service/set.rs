//! `blkrepl service set`.

use blkrepl_api::Refusal;
use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action;
use super::spec::SpecFlags;
use crate::help::examples;
use crate::run::Invocation;

/// Change the named parts of a service's description, and keep the others.
///
/// The defaults of the options apply only to `create` and `update`. While the service runs, only --nodes, --restarts
/// and the timeouts can change. A service whose node is taken out of --nodes moves to another node.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Give web more time to stop", "blkrepl service set web --stop-timeout 5m"),
]))]
pub(crate) struct ServiceSetArgs {
    /// Name of the service.
    name: String,
    #[command(flatten)]
    flags: SpecFlags,
}

impl ServiceSetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        if self.flags == SpecFlags::default() {
            let text = "name at least one part to change; see `blkrepl service set --help`";
            return Err(Refusal::invalid(text).into());
        }
        let all = action::all(invocation)?;
        let spec = action::spec_of(action::find(&all, &self.name)?)?.clone();
        action::send(invocation, &self.name, &ServiceAction::Update(self.flags.applied_to(spec)?), false)
    }
}
