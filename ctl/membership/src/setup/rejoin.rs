//! Rejoins a restored or reinstalled machine to its cluster: with a new database and a new key, under the old
//! name and id, and with the replicas that it has.
//!
//! Database and key are made in a directory of their own, and take the place of the old ones only once the cluster has
//! admitted them. So a token that is refused changes nothing.

use std::fs;
use std::path::Path;

use anyhow::{Context, bail};
use blkrepl_host::config;
use blkrepl_host::node_dir::{DirLock, PID_FILE};
use blkrepl_raft::ControlError;
use blkrepl_raft::join::{self, Token};
use blkrepl_storage::durable;

use super::COMPARE_FILE;
use super::{NodeLayout, SetUp, ask, check_own, text, write};
use crate::peers::tls::files::Files;

/// The prefix of the staging directory's name. The rest of the name is derived from the token.
const STAGE: &str = "rejoin.";

/// Lets a machine rejoin. An existing config stays as it is. `starts`: how often the node has started so far.
/// `compare`: data that has lost its metadata is to be compared with its volume. May be repeated after it was cut
/// short.
///
/// # Errors
/// The node runs here, or the config is another node's; the cluster does not answer, or refuses.
pub fn rejoin(
    token: &Token,
    starts: u64,
    layout: &NodeLayout<'_>,
    compare: bool,
    key: Option<&blkrepl_tls::Key>,
) -> anyhow::Result<SetUp> {
    let file = layout.config.display();
    let new = match (layout.config.exists(), layout.listen) {
        (true, _) => None,
        (false, "") => bail!("there is no {file}; restore it, or give this machine's address with --listen"),
        (false, _) => Some(text(layout, token.node, &token.name, token.kind, token.authority.is_some())?),
    };
    let config = match &new {
        Some(text) => config::parse(&std::path::absolute(layout.config)?, text)?,
        None => config::load(layout.config)?,
    };
    if (config.id, &config.name, config.kind) != (token.node, &token.name, token.kind) {
        bail!("{file} is that of {}, and the token is for {}; nothing was changed", config.name, token.name);
    }
    let host = config.control.host();
    if config.control.at(layout.listen).is_ok_and(|given| given != config.control) {
        bail!("{file} has the address {host}; leave --listen out, or change the address there first");
    }
    let has = |second| {
        config.second.as_deref().is_some_and(|has| config.control.at(has) == config.control.at(second))
    };
    if let Some(second) = layout.second.filter(|second| !has(second)) {
        bail!(
            "{file} stays as it is; leave --second out, or write `second = \"{second}\"` into its [listen] first"
        );
    }
    check_own(host).with_context(|| format!("{} cannot listen as {file} says", config.name))?;
    durable::create_dir_all(&config.dir)
        .with_context(|| format!("cannot create {}", config.dir.display()))?;
    let _lock = DirLock::take(&config.dir, PID_FILE, "join")?;
    let stage = config.dir.join(format!("{STAGE}{:016x}", join::key_of(token.secret) >> 64));
    durable::create_dir_all(&stage).with_context(|| format!("cannot create {}", stage.display()))?;
    let database = match join::init_joining(&stage, config.id, token.cluster, starts) {
        Err(ControlError::Exists(_)) => join::database_of(&stage, config.id, token.cluster),
        made => made,
    }?;
    key.iter().try_for_each(|key| Files::of(&stage).set_key(key))?;
    if let Err(refusal) = ask(token, &config, database, &Files::of(&stage))? {
        remove_stage(&stage).with_context(|| format!("cannot remove {}", stage.display()))?;
        bail!("{refusal}");
    }
    new.iter().try_for_each(|text| write(layout.config, text))?;
    if compare {
        write(&config.dir.join(COMPARE_FILE), "")?;
    }
    Files::of(&config.dir).copy_from(&Files::of(&stage))?;
    join::replace_database(&config.dir, &stage)?;
    remove_stages(&config.dir).with_context(|| format!("cannot remove {}", stage.display()))?;
    Ok(SetUp::new(&config, database.to_string(), format!("{} has rejoined", config.name)))
}

/// Removes a staging directory so that a power cut does not bring its keys back.
fn remove_stage(stage: &Path) -> std::io::Result<()> {
    fs::remove_dir_all(stage)?;
    durable::sync_directory_of(stage)
}

/// Removes all staging directories, including those of earlier tokens, which may hold the authority's key.
fn remove_stages(dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let is_token = |rest: &str| rest.len() == 16 && u64::from_str_radix(rest, 16).is_ok();
        let is_stage =
            entry.file_name().to_str().and_then(|name| name.strip_prefix(STAGE)).is_some_and(is_token);
        if is_stage && entry.file_type()?.is_dir() {
            remove_stage(&entry.path())?;
        }
    }
    Ok(())
}
