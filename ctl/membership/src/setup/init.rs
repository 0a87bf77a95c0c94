//! `blkrepl init` and `blkrepl cluster recover`: offline operations on the Raft database of a stopped node.
//!
//! Making the database is an explicit step, because a node that finds its database missing must never quietly
//! make a new one: it would vote a second time [R13]. A forced recovery makes this node the sole voter of
//! a new cluster and starts a new lineage for every volume [R17, R19].

use anyhow::{Context, bail};
use blkrepl_cluster::DatabaseId;
use blkrepl_host::config::NodeConfig;
use blkrepl_host::node_dir::{DirLock, PID_FILE};
use blkrepl_raft::ControlError;
use blkrepl_storage::durable;
use serde::Serialize;

use super::set_back::Admitted;
use crate::events::wall_seconds;

/// Creates a node's database, and returns the database's id.
///
/// # Errors
/// A database exists already, the node is running, or the directory cannot be used.
pub fn create(config: &NodeConfig) -> anyhow::Result<String> {
    durable::create_dir_all(&config.dir)
        .with_context(|| format!("cannot create {}", config.dir.display()))?;
    let lock = DirLock::take(&config.dir, PID_FILE, "init")?;
    let database: DatabaseId = blkrepl_raft::init(&config.dir, config.id)?;
    drop(lock);
    Ok(database.to_string())
}

/// Makes the database if the directory holds none (for `dev`, whose directory is its own).
///
/// # Errors
/// As [`create`].
pub fn ensure(config: &NodeConfig) -> anyhow::Result<()> {
    match create(config) {
        Err(error) if !matches!(error.downcast_ref(), Some(ControlError::Exists(_))) => Err(error),
        _ => Ok(()),
    }
}

/// The result of `blkrepl cluster recover`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Recovered {
    /// The new cluster's id.
    pub cluster: String,
    /// Volumes of the new cluster.
    pub volumes: Vec<String>,
    /// Volumes whose replica here was not in sync. Only a forced promotion makes such a replica primary.
    pub not_in_sync: Vec<String>,
    /// Volumes without a replica here, which the new cluster does not know.
    pub dropped: Vec<String>,
    /// Nodes that belonged to the old cluster and are refused from now on.
    pub nodes_lost: Vec<String>,
    /// The rights that the new cluster gives, and that the old one may have revoked without this node's knowledge.
    pub admitted: Admitted,
    /// A summary for the operator.
    pub text: String,
}

/// Makes this node the sole voter of a new cluster.
///
/// # Errors
/// `force` is not given, the database was rolled back and `rolled_back` does not say so, the node runs,
/// or its database cannot be used.
pub fn recover(config: &NodeConfig, force: bool, rolled_back: bool) -> anyhow::Result<Recovered> {
    if !rolled_back && blkrepl_raft::join::was_refused(&config.dir, config.id) {
        bail!(
            "{} was restored or cloned, so another node has newer data; recover the cluster on that node. If this old \
             state is all that is left, add --force --rolled-back",
            config.name
        );
    }
    if !force {
        bail!(
            "this makes {} the sole voter of a new cluster and starts new lineages: what only other nodes \
            hold is given up, and they are refused from then on. If they are gone for good, add --force",
            config.name
        );
    }
    let lock = DirLock::take(&config.dir, PID_FILE, "recover")?;
    let report = blkrepl_raft::recover_force(&config.dir, config.id)?;
    drop(lock);
    let mut text = format!(
        "{} is the sole voter of the new cluster {}; start it with: blkrepl serve --config {}",
        config.name,
        report.cluster,
        config.file.display()
    );
    let volumes: Vec<String> = report.volumes.iter().map(|v| v.name.clone()).collect();
    let not_in_sync: Vec<String> =
        report.volumes.iter().filter(|v| !v.was_in_sync).map(|v| v.name.clone()).collect();
    let dropped: Vec<String> = report.dropped.into_iter().map(|(_, name)| name).collect();
    let nodes_lost: Vec<String> = report.nodes_lost.into_iter().map(|(_, name)| name).collect();
    for (names, what) in [
        (
            &not_in_sync,
            "not in sync here: what it lacks is lost, and `blkrepl promote VOL --force` makes it primary",
        ),
        (&dropped, "without a replica here, and forgotten"),
        (&nodes_lost, "no longer of this cluster, and refused"),
    ] {
        if !names.is_empty() {
            text.push_str(&format!("\n  {}: {what}", names.join(", ")));
        }
    }
    let admitted = Admitted::by(&report.state, wall_seconds());
    text += &format!("\n{}", admitted.lines().join("\n  "));
    Ok(Recovered {
        cluster: report.cluster.to_string(),
        volumes,
        not_in_sync,
        dropped,
        nodes_lost,
        admitted,
        text,
    })
}
