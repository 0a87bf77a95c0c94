//! `init` and `join` with `--if-missing`, on a machine that has a node already.

use std::path::Path;

use blkrepl_api::{Differences, word};
use blkrepl_host::config::{self, NodeConfig};
use blkrepl_raft::join::{self, Token};

use super::{Extras, NodeLayout, SetUp, host_name, text};

/// What a command says about its node.
pub enum Wanted<'a> {
    /// `init`, perhaps with a name.
    First(Option<&'a str>),
    /// `join`. There is no token if `node add --if-missing` has found the node in the cluster.
    Joined(Option<&'a Token>),
}

/// True if the node's directory has a database.
pub fn has_database(config: &NodeConfig) -> bool {
    config.dir.join("control.redb").exists()
}

/// The answer for a machine whose node is as the command describes it; `None` if the command has work to do. Starts
/// the node if that is asked for.
///
/// # Errors
/// The node differs, or does not start.
pub fn existing(
    layout: &NodeLayout<'_>,
    wanted: &Wanted<'_>,
    extras: Extras,
) -> anyhow::Result<Option<SetUp>> {
    if !layout.config.exists() {
        return Ok(None);
    }
    let has = config::load(layout.config)?;
    let (token, name) = match *wanted {
        Wanted::First(name) => (None, name.map_or_else(host_name, str::to_owned)),
        Wanted::Joined(token) => (token, token.map_or(&has.name, |token| &token.name).clone()),
    };
    anyhow::ensure!(
        token.is_some() || has_database(&has),
        "{} exists, but {} has no cluster state; mount the file system of that directory. \
         Only if this node never ran, remove it with `blkrepl uninit`",
        has.file.display(),
        has.dir.display()
    );
    // A `join` that was cut short goes on.
    if !has_database(&has) || token.is_some() && join::is_unused(&has.dir, has.id) {
        return Ok(None);
    }
    let (id, kind) = token.map_or((has.id, has.kind), |token| (token.node, token.kind));
    let has_tls = token.is_none_or(|token| token.authority.is_some());
    let new = config::parse(&has.file, &text(layout, id, &name, kind, has_tls)?)?;
    let mut found = Differences::default();
    let mut compare = |what, of: fn(&NodeConfig) -> String| found.add(what, &has, Some(&new), of);
    compare("the name", |node| node.name.clone());
    compare("the id", |node| node.id.0.to_string());
    compare("the kind", |node| word(node.kind));
    compare("--dir", |node| node.dir.display().to_string());
    compare("--listen", |node| node.control.to_string());
    compare("the address", |node| node.addrs().control);
    compare("--second", |node| node.second.clone().unwrap_or_else(|| "none".into()));
    compare("--insecure", |node| node.tls.admits_plain_clients().to_string());
    found.add("--services", has.services.is_some(), extras.services.then_some(true), |is| is.to_string());
    found.check("node", &has.name)?;
    let set_up = || Ok(found_as_it_is(&has, layout.config));
    Extras { services: false, ..extras }.around(layout.config, set_up).map(Some)
}

/// The answer of a command that has changed nothing. The database may be in use, so its id is not read.
pub fn found_as_it_is(node: &NodeConfig, file: &Path) -> SetUp {
    let text = format!("{} exists already", node.name);
    SetUp {
        node: node.name.clone(),
        dir: node.dir.clone(),
        config: file.into(),
        database: String::new(),
        text,
        outcome: None,
        remarks: Vec::new(),
    }
}
