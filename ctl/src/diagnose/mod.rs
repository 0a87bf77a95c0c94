//! The commands that explain and change nothing: `why`, `doctor` and `config check` (docs/diagnosis.md).
//!
//! Nodes measure, and `doctor` judges here: so the same rules hold for a machine whose node does not run.

mod cluster;
mod finding;
mod machine;
mod report;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use blkrepl_engine::control::NodeKind;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::admin::client::{ANSWER_TIMEOUT, AskError, ask};
use crate::admin::facts::{Facts, Module, Survey};
use crate::admin::why::{self, WhyView};
use crate::admin::{Refusal, RefusalKind, Request};
use crate::config::{self, ConfigError};
use crate::map::CONFIG_DEFAULT;
use crate::node::examine;
use crate::process::args::path;
use finding::{Check, Finding, Findings, Severity};
pub use report::Report;

/// `blkrepl why`.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// Name of the volume.
    pub volume: String,
    /// Name of the one node to explain [default: all].
    pub node: Option<String>,
}

/// `blkrepl doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Config file of this machine's node, used if no node answers [default: /etc/blkrepl/node.toml].
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub config: Option<PathBuf>,
}

/// `blkrepl config ...`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Read a config file as `serve` does, and say what is wrong with it. Changes nothing, and asks no node.
    Check {
        /// The file.
        #[arg(value_parser = path(), default_value = CONFIG_DEFAULT)]
        file: PathBuf,
    },
}

/// What a command has to say.
pub struct Told<T> {
    /// For programs.
    pub value: T,
    /// For people.
    pub text: String,
    /// Why the command fails after it has said that.
    pub failure: Option<String>,
}

/// `why`.
///
/// # Errors
/// The node does not answer, or knows no such volume or node.
pub fn why(admin: &Path, args: &WhyArgs) -> Result<Told<WhyView>, Refusal> {
    let request = Request::Why { volume: args.volume.clone(), node: args.node.clone() };
    let value = ask(admin, &request, ANSWER_TIMEOUT)?;
    Ok(Told { text: why::render(&value), value, failure: None })
}

/// `doctor`.
///
/// # Errors
/// The caller is no operator of the node.
pub fn doctor(admin: &Path, args: &DoctorArgs) -> anyhow::Result<Told<Report>> {
    let survey = |socket: &Path| ask::<Survey>(socket, &Request::Doctor {}, ANSWER_TIMEOUT);
    let mut answer = survey(admin);
    let file = args.config.as_deref().unwrap_or(Path::new(CONFIG_DEFAULT));
    let config = (args.config.is_some() || file.exists()).then(|| config::load(file));
    if let (Err(AskError::Connect { .. }), Some(Ok(config))) = (&answer, &config) {
        answer = survey(&config.admin);
    }
    let report = match answer.map_err(Refusal::from) {
        Ok(survey) => of_cluster(survey),
        Err(refusal) if refusal.kind == RefusalKind::Denied => return Err(refusal.into()),
        Err(refusal) => of_this_machine(&refusal, config)?,
    };
    let problems = report.count(Severity::Problem);
    let failure = (problems > 0).then(|| format!("problems found: {problems}; mend them, and ask again"));
    Ok(Told { text: report.text(), value: report, failure })
}

fn of_cluster(mut survey: Survey) -> Report {
    // This process sees the modules that a node's sandbox hides.
    if let Some(here) = survey.nodes.iter_mut().find(|facts| facts.node == survey.status.asked) {
        for (name, found) in [("nbd", &mut here.kernel.nbd), ("tls", &mut here.kernel.tls)] {
            if *found == Module::Unknown {
                *found = examine::module(name);
            }
        }
    }
    Report::new(Some(survey.status.asked.clone()), cluster::judge(&survey), survey.nodes)
}

fn of_this_machine(
    why: &Refusal,
    config: Option<Result<config::NodeConfig, ConfigError>>,
) -> anyhow::Result<Report> {
    let mut found = Findings::default();
    let config = config.map(|read| {
        let refused = |error: ConfigError| {
            found.problem(Check::Config, error.to_string(), "mend the file; `blkrepl config check` tries it");
        };
        read.map_err(refused).ok()
    });
    let text = format!("only this machine was examined: {why}");
    match (why.kind, &config) {
        (RefusalKind::Unreachable, None) => {
            let fix = "set one up with `blkrepl init` or `join`, or name its file with --config";
            found.note(
                Check::Nodes,
                format!("this machine has no node: {CONFIG_DEFAULT} does not exist"),
                fix,
            );
        }
        (RefusalKind::Unreachable | RefusalKind::Uncertain, _) => {
            let fix =
                "`systemctl restart blkrepl` starts the node; `journalctl -u blkrepl` tells why it ended";
            found.problem(Check::Nodes, text, fix);
        }
        _ => found.warning(Check::Versions, text, "restart the node, so that it runs this release"),
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let facts = runtime.block_on(examine::machine(config.flatten(), None));
    let facts: Facts = facts.context("cannot start a thread; raise the limit of processes (`ulimit -u`)")?;
    machine::judge(&facts, &machine::Use::default(), &mut found);
    Ok(Report::new(None, found, vec![facts]))
}

/// `config check --json`.
#[derive(Debug, Serialize)]
pub struct Checked {
    file: PathBuf,
    id: u64,
    node: String,
    kind: &'static str,
    dir: PathBuf,
    findings: Vec<Finding>,
}

/// `config check`.
///
/// # Errors
/// `serve` would refuse the file.
pub fn config(command: &ConfigCommand) -> Result<Told<Checked>, Refusal> {
    let ConfigCommand::Check { file } = command;
    let config = config::load(file).map_err(|error| match error {
        ConfigError::Read { ref source, .. } => match source.kind() {
            std::io::ErrorKind::NotFound => RefusalKind::NotFound.with(error.to_string()),
            std::io::ErrorKind::PermissionDenied => RefusalKind::Denied.with(error.to_string()),
            _ => error.to_string().into(),
        },
        _ => RefusalKind::Invalid.with(error.to_string()),
    })?;
    check_addresses(&config)?;
    let mut found = Findings::default();
    machine::config(&examine::of_file(&config), &mut found);
    let (node, kind, findings) = (config.name, config.kind.word(), found.into_sorted());
    let mut text = format!(
        "{} is valid: {kind} node {node} with id {}, at {}, in {}\n",
        config.file.display(),
        config.id.0,
        config.control,
        config.dir.display()
    );
    text.extend(findings.iter().map(Finding::to_string));
    let value = Checked { file: config.file, id: config.id.0, node, kind, dir: config.dir, findings };
    Ok(Told { value, text, failure: None })
}

/// `serve` finds this out only when it listens.
fn check_addresses(config: &config::NodeConfig) -> Result<(), Refusal> {
    let mut all = vec![("control", Some(&config.control)), ("http", config.http.as_ref())];
    if config.kind == NodeKind::Data {
        all.extend([("peer", Some(&config.peer)), ("nbd_tcp", config.nbd_tcp.as_ref())]);
    }
    let mut taken = BTreeMap::new();
    for (key, address) in all.into_iter().filter_map(|(key, address)| Some((key, address?))) {
        if let Some(other) = taken.insert(address.as_str(), key) {
            let file = config.file.display();
            return Err(RefusalKind::Invalid.with(format!(
                "config file {file}: listen.{other} and listen.{key} are both {address}; give each a port of its own"
            )));
        }
    }
    Ok(())
}
