//! `blkrepl service create`.

use blkrepl_api::services::ServiceAction;
use blkrepl_api::{Differences, Done};
use clap::{Args, ValueHint};

use super::action;
use super::print::keys;
use super::spec::SpecArgs;
use crate::help::examples;
use crate::run::Invocation;

/// Create a service and start it.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    (
        "Run PostgreSQL on the volume db",
        "blkrepl service create db --volume db --mount /srv/db --start postgresql@15-main",
    ),
    (
        "Define a service with an IP address, and do not start it yet",
        "blkrepl service create web --address 10.0.0.100/24 --start nginx --stopped",
    ),
]))]
pub(crate) struct ServiceCreateArgs {
    /// Name of the service.
    #[arg(value_hint = ValueHint::Other)]
    name: String,
    /// Return as soon as the cluster has accepted the command.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    spec: SpecArgs,
    /// Do not start the service.
    #[arg(long)]
    stopped: bool,
    /// Succeed, and change nothing, if the service exists with this description.
    #[arg(long)]
    if_missing: bool,
}

impl ServiceCreateArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let spec = self.spec.read()?;
        let all = if self.if_missing {
            invocation.catch_up_or_fail().and_then(|()| action::all(invocation))?
        } else {
            Vec::new()
        };
        if let Ok(service) = action::find(&all, &self.name) {
            let mut found = Differences::default();
            for ((key, has), (_, wanted)) in keys(action::spec_of(service)?).into_iter().zip(keys(&spec)) {
                found.add(key, has, Some(wanted), |value| {
                    value.map_or("unset".into(), |value| value.to_string())
                });
            }
            found.check("service", &self.name)?;
            let done = Done::of_cluster(format!("service {} exists already", self.name));
            return invocation.print(&done, || done.text.clone());
        }
        let create = ServiceAction::Create { spec, stopped: self.stopped };
        action::send(invocation, &self.name, &create, !self.no_wait && !self.stopped)
    }
}
