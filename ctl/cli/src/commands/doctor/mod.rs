//! `blkrepl doctor` (docs/how-to/troubleshooting.md).
//!
//! Nodes only measure, and `doctor` judges in the command's process. So the same rules apply to a machine whose node is
//! not running.

mod cluster;
mod devices;
mod finding;
mod machine;
mod report;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use anyhow::Context;
use blkrepl_api::client::{ANSWER_TIMEOUT, ClientError, ask};
use blkrepl_api::facts::{Facts, Module, Survey};
use blkrepl_api::{Refusal, RefusalKind, request};
use blkrepl_host::args::path;
use blkrepl_host::config::{self, CONFIG_DEFAULT, ConfigError};
use blkrepl_membership::machine as inspection;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;
pub(super) use finding::Finding;
use finding::{Findings, Severity, Subject};
use report::Report;

/// Examine the setup of the machines, and say what to fix.
///
/// The command looks at kernels, limits, clocks, disks, the network and the config files. The exit code is 1 if it
/// finds a problem.
///
/// Only operators may run the command, and a vote-only witness refuses it. It writes nothing to a replica. It finds
/// dropped large packets only between control addresses. To check kernel modules that are not loaded, run it on each
/// machine.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Examine the cluster", "blkrepl doctor"),
]))]
pub(crate) struct DoctorArgs {
    /// Config file of this machine's node, used if no node answers [default: /etc/blkrepl/node.toml].
    #[arg(long, value_name = "FILE", value_parser = path())]
    config: Option<PathBuf>,
}

impl DoctorArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let survey = |socket: &Path| ask(socket, &request::Doctor {}, ANSWER_TIMEOUT);
        let mut answer = survey(&invocation.socket);
        let file = self.config.as_deref().unwrap_or(Path::new(CONFIG_DEFAULT));
        let config = (self.config.is_some() || file.exists()).then(|| config::load(file));
        if let (Err(ClientError::Connect { .. }), Some(Ok(config))) = (&answer, &config) {
            answer = survey(&config.admin);
        }
        let report = match answer.map_err(Refusal::from) {
            Ok(survey) => of_cluster(survey),
            Err(refusal) if refusal.kind == RefusalKind::Denied => return Err(refusal.into()),
            Err(refusal) => of_this_machine(&refusal, config)?,
        };
        let problems = report.count(Severity::Problem);
        // Problems decide the exit code also if the reader of the report has gone (`| head`).
        let printed = invocation.print(&report, || report.text());
        anyhow::ensure!(
            problems == 0,
            "problems found: {problems}; fix them, and run `blkrepl doctor` again"
        );
        printed
    }
}

/// The report as text and as JSON, for a support bundle.
pub(super) fn judged(
    survey: Result<Survey, Refusal>,
    config: Option<Result<config::NodeConfig, ConfigError>>,
) -> anyhow::Result<(String, serde_json::Value)> {
    let report = survey.map_or_else(|why| of_this_machine(&why, config), |survey| Ok(of_cluster(survey)))?;
    Ok((report.text(), serde_json::to_value(report)?))
}

fn of_cluster(mut survey: Survey) -> Report {
    // The asked node's sandbox may hide the module directory, but this process, on the same machine, can read it.
    if let Some(here) = survey.nodes.iter_mut().find(|facts| facts.node == survey.status.asked) {
        for (name, found) in [("nbd", &mut here.kernel.nbd), ("tls", &mut here.kernel.tls)] {
            if *found == Module::Unknown {
                *found = inspection::module(name);
            }
        }
    }
    let mut found = cluster::judge(&survey);
    let asked = survey.status.nodes.iter().find(|node| node.name == survey.status.asked);
    devices::judge(&mut found, asked.map_or(&[], |node| &node.troubled_devices));
    Report::new(Some(survey.status.asked.clone()), found, survey.nodes)
}

fn of_this_machine(
    why: &Refusal,
    config: Option<Result<config::NodeConfig, ConfigError>>,
) -> anyhow::Result<Report> {
    let mut found = Findings::default();
    devices::judge(&mut found, &[]);
    let config = config.map(|read| {
        let refused = |error: ConfigError| {
            found.problem(
                Subject::Config,
                error.to_string(),
                "correct the file; `blkrepl config check` checks it",
            );
        };
        read.map_err(refused).ok()
    });
    let text = format!("only this machine was examined: {why}");
    match (why.kind, &config) {
        (RefusalKind::Unreachable, None) => {
            let fix = "set one up with `blkrepl init` or `join`, or name its file with --config";
            found.note(
                Subject::Nodes,
                format!("this machine has no node: {CONFIG_DEFAULT} does not exist"),
                fix,
            );
        }
        (RefusalKind::Unreachable | RefusalKind::Uncertain, _) => {
            let fix =
                "`systemctl restart blkrepl` starts the node; `journalctl -u blkrepl` tells why it ended";
            found.problem(Subject::Nodes, text, fix);
        }
        _ => found.warning(Subject::Versions, text, "restart the node, so that it runs this release"),
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let facts = runtime.block_on(inspection::machine(config.flatten(), None));
    let facts: Facts = facts.context("cannot start a thread; raise the limit of processes (`ulimit -u`)")?;
    machine::judge(&facts, &machine::MachineUse::default(), &mut found);
    Ok(Report::new(None, found, vec![facts]))
}

/// What `doctor` would find in this config file.
pub(super) fn config_findings(config: &config::NodeConfig) -> Vec<Finding> {
    let mut found = Findings::default();
    machine::config(&inspection::of_file(config), &mut found);
    found.into_sorted()
}
