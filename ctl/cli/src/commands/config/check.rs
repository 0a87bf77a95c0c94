//! `blkrepl config check`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::NodeKind;
use blkrepl_host::args::path;
use blkrepl_host::config::{self, CONFIG_DEFAULT, ConfigError};
use clap::Args;
use serde::Serialize;

use crate::commands::doctor::{Finding, config_findings};
use crate::help::examples;
use crate::run::Invocation;

/// Read a config file as `serve` does, and say what is wrong with it.
///
/// The command changes nothing, and needs no running node.
///
/// The exit code is 1 if the file is invalid.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Check the config file before you restart the node", "blkrepl config check /etc/blkrepl/node.toml"),
]))]
pub(crate) struct ConfigCheckArgs {
    /// The config file.
    #[arg(value_parser = path(), default_value = CONFIG_DEFAULT)]
    file: PathBuf,
}

impl ConfigCheckArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let config = config::load(&self.file).map_err(|error| match error {
            ConfigError::Read { ref source, .. } => match source.kind() {
                std::io::ErrorKind::NotFound => RefusalKind::NotFound.with(error.to_string()),
                std::io::ErrorKind::PermissionDenied => RefusalKind::Denied.with(error.to_string()),
                _ => Refusal::failed(error.to_string()),
            },
            _ => Refusal::invalid(error.to_string()),
        })?;
        check_addresses(&config)?;
        let findings = config_findings(&config);
        let node = config.name;
        let kind = config.kind.word();
        let mut text = format!(
            "{} is valid: {kind} node {node} with id {}, at {}, in {}\n",
            config.file.display(),
            config.id.0,
            config.control,
            config.dir.display()
        );
        text.extend(findings.iter().map(Finding::to_string));
        let value = Checked { file: config.file, id: config.id.0, node, kind, dir: config.dir, findings };
        invocation.print(&value, || text)
    }
}

/// `config check --json`.
#[derive(Debug, Serialize)]
struct Checked {
    file: PathBuf,
    id: u64,
    node: String,
    kind: &'static str,
    dir: PathBuf,
    findings: Vec<Finding>,
}

/// Refuses two listeners with the same address, which `serve` would notice only when it binds them.
fn check_addresses(config: &config::NodeConfig) -> Result<(), Refusal> {
    let mut all = vec![("control", Some(&config.control)), ("http", config.http.as_ref())];
    if config.kind == NodeKind::Data {
        all.extend([("peer", Some(&config.peer)), ("nbd_tcp", config.nbd_tcp.as_ref())]);
    }
    let mut taken = BTreeMap::new();
    for (key, address) in all.into_iter().filter_map(|(key, address)| Some((key, address?))) {
        if let Some(other) = taken.insert(address.as_str(), key) {
            let file = config.file.display();
            return Err(Refusal::invalid(format!(
                "config file {file}: listen.{other} and listen.{key} are both {address}; give each a port of its own"
            )));
        }
    }
    Ok(())
}
