//! `blkrepl uninit`: undoes `init` or `join` on a stopped node that holds no data.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, bail};
use blkrepl_host::config::NodeConfig;
use blkrepl_host::node_dir::{DirLock, PID_FILE};
use blkrepl_raft::{ControlError, join};
use blkrepl_storage::durable;

use super::extras;
use crate::peers::tls::files::Files;

/// Removes the node's database and keys, and moves its config aside. Returns a text that says what was done. `force`:
/// even if the cluster may need the node's vote.
///
/// # Errors
/// The node runs, holds a replica, or still belongs to a cluster with others; a file cannot be removed.
pub fn uninit(config: &NodeConfig, force: bool) -> anyhow::Result<String> {
    let name = &config.name;
    let keys = Files::of(&config.dir);
    let _lock = config.dir.exists().then(|| DirLock::take(&config.dir, PID_FILE, "uninit")).transpose()?;
    if let Some(meta) = metadata(config)?.first() {
        let advice = if keys.is_retired() {
            "The node was removed before it could delete its replicas. Move their files away, or delete them"
        } else {
            "Remove the replica with `blkrepl volume remove-replica` or `blkrepl volume delete`, or move its files away"
        };
        bail!("{name} holds a replica, whose metadata is {}; nothing was changed. {advice}", meta.display());
    }
    let remove = format!("`blkrepl node remove {name}`");
    match join::other_nodes(&config.dir, config.id) {
        _ if force || keys.is_retired() => {}
        Ok(others) if others.is_empty() => {}
        Err(ControlError::Missing(_)) => {}
        Ok(others) => bail!(
            "{name} belongs to a cluster with {}, which may need its vote. Start it, and type {remove} on one of \
             them. If it was removed, or that cluster is gone, add --force",
            others.join(", ")
        ),
        Err(error) => bail!("{error}. To remove this node's cluster state all the same, add --force"),
    }
    let never_ran = join::is_unused(&config.dir, config.id) && config.id.0 != 1;
    let remark = extras::undo(config)?;
    keys.remove()?;
    join::remove_database(&config.dir)?;
    let file = config.file.display();
    let old = durable::with_suffix(&config.file, ".old");
    durable::rename(&config.file, &old).with_context(|| format!("cannot rename {file}"))?;
    let mut text =
        format!("this machine has no node any more; the config of {name} is {} now{remark}", old.display());
    if never_ran {
        text += &format!("\nif a cluster lists {name}, type `blkrepl node remove {name} --lost` there");
    }
    Ok(text)
}

/// The metadata files of the node's replicas.
fn metadata(config: &NodeConfig) -> anyhow::Result<Vec<PathBuf>> {
    let mut found: Vec<PathBuf> = config.volumes.keys().map(|volume| config.volume_paths(volume).1).collect();
    if config.dir.exists() {
        let fail = || format!("cannot read {}", config.dir.display());
        for entry in fs::read_dir(&config.dir).with_context(fail)? {
            found.extend(
                Some(entry.with_context(fail)?.path())
                    .filter(|path| path.extension().is_some_and(|end| end == "meta")),
            );
        }
    }
    found.retain(|path| path.try_exists().unwrap_or(true));
    Ok(found)
}
