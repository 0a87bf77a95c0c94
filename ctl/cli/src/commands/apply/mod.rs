//! `blkrepl apply` (docs/how-to/apply.md).
//!
//! The command keeps no record of its progress. `plan` compares the file with what the cluster has now, so a run that
//! was cut short continues when it is repeated. `model` tries changes without the cluster, `report` shows the
//! difference, and `step` makes the changes. `owners` spares what a driver manages. The other modules each add the
//! steps for one kind of table to a `draft`.

mod backups;
mod clients;
mod draft;
mod mirrors;
mod model;
mod notify;
mod owners;
mod plan;
mod pools;
mod report;
mod risks;
mod schedules;
mod services;
mod snapshot_space;
mod step;
#[cfg(test)]
mod tests;
mod volumes;
mod zones;

use std::path::PathBuf;

use blkrepl_api::remote::Folder;
use blkrepl_api::request::Hello;
use blkrepl_host::args::{local_path, path};
use blkrepl_host::console;
use clap::Args;

use super::cluster_file::present::Present;
use super::cluster_file::read;
use crate::commands::backup::outlook;
use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};
use draft::{Options, Plan};

/// Make the cluster match a file that `export` has printed.
///
/// The command checks the whole file, shows the difference, and then makes the changes. On a terminal it asks before it
/// deletes something or interrupts a service. If it was cut short, repeat it.
///
/// A file that would stop or start a service in maintenance is refused. Two services cannot swap an address, a volume
/// or a unit in one run. Ctrl-C waits until restarted services run again; a second Ctrl-C may leave them stopped. For a
/// new mirror, `blkrepl mirror token` prints the token.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show what would change", "blkrepl apply cluster.toml --dry-run"),
    ("Create and change what the file describes", "blkrepl apply cluster.toml"),
    ("Also delete what the file does not name", "blkrepl apply cluster.toml --delete --yes"),
]))]
pub(crate) struct ApplyArgs {
    /// The cluster file, or - for standard input.
    #[arg(value_parser = path())]
    file: PathBuf,
    /// Delete the pools, volumes, replicas, services, schedules, backup plans, mirrors, clients, notification settings
    /// and accepted risks that the file does not name. The volumes of a provisioner, of Kubernetes and of Proxmox stay.
    #[arg(long)]
    delete: bool,
    /// Write the certificate and key of each new client to DIR/CLIENT.
    #[arg(long, value_name = "DIR", value_parser = local_path(), default_value = ".")]
    client_dir: PathBuf,
    /// Do not wait until the services have started.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl ApplyArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let (wanted, places) = read::load(&self.file)?;
        let client_dir = std::path::absolute(&self.client_dir)?;
        let options = Options {
            deletes: self.delete,
            is_dry_run: self.confirm.is_dry_run(),
            waits: !self.no_wait,
            client_dir,
        };
        let present = Present::certain(invocation)?;
        let Plan { mut report, trials, mut steps } = Plan::new(&wanted, places, &present, &options)?;
        if Folder::of(&invocation.socket).is_some() {
            // A node of an earlier release does not tell the name.
            step::fit_to_client(&mut steps, &invocation.ask(&Hello {})?.client.unwrap_or_default())?;
        }
        for trial in &trials {
            step::try_out(invocation, trial)?;
        }
        for (name, plan) in &wanted.plans {
            if present.setup.plans.get(name).is_none_or(|old| old.settings.to != plan.settings.to) {
                outlook::check_free(invocation, plan)?;
            }
        }
        // Not `Invocation::print`: a reader that has gone, as with `| head`, must not end the command half way.
        let tell = |text: &str| if invocation.json { console::err(text) } else { console::out(text) };
        tell(report.text().trim_end());
        if !steps.is_empty() {
            if self.confirm.is_dry_run() {
                tell("\nNothing was changed, because of --dry-run.");
            } else {
                if report.needs_consent() {
                    self.confirm.consent("\nThis deletes something, or interrupts a service.")?;
                }
                tell("");
                step::take_all(invocation, &steps, &tell)?;
                report.applied = true;
            }
        }
        if invocation.json { invocation.print(&report, String::new) } else { Ok(()) }
    }
}
