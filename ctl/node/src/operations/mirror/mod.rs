//! Mirrors: the operators' requests, and the node's side of the protocol in `blkrepl-mirror`.
//!
//! ```text
//! setup     create, token, join and set
//! promotion promote
//! roles     switch, follow and delete
//! verify    verify
//! states    a standby's whole states, and the snapshots that keep what a choice overwrites
//! runner    dials, accepts and runs the sessions; on the leader, attends to changes of role
//! site      this cluster, as the protocol sees it
//! answer    a primary's side of the calls that `site` makes
//! volume    a session's NBD connection to a primary
//! link      a session's connection to the far site
//! links     what this node knows of each mirror's link
//! ```

mod answer;
mod link;
mod links;
pub(crate) mod promotion;
pub(crate) mod roles;
pub(crate) mod runner;
pub(crate) mod setup;
mod site;
mod states;
pub(crate) mod verify;
mod volume;

use std::time::Duration;

use blkrepl_api::mirrors::no_such_mirror;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::mirrors::{Change, Mirror, MirrorOp};
use blkrepl_cluster::{Applied, ClusterOp, ClusterState, VolumeRecord};

pub(super) use self::answer::PagedChanges;
pub(super) use self::links::Links;
use crate::cluster::Cluster;

/// How long a committed change may take to show on this node.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

fn find<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Mirror, Refusal> {
    state.mirrors.get(name).ok_or_else(|| no_such_mirror(name, state.mirrors.keys().map(String::as_str)))
}

fn volumes_of<'a>(state: &'a ClusterState, mirror: &Mirror) -> Vec<&'a VolumeRecord> {
    mirror.volumes.iter().filter_map(|id| state.volumes.get(id)).collect()
}

/// Commits a command about a mirror, and waits until this node has applied it.
async fn submit(cluster: &Cluster, op: MirrorOp) -> Result<(), Refusal> {
    match cluster.submit(ClusterOp::Mirror(op)).await? {
        Applied::Done { index, .. } if cluster.applied(index, APPLY_TIMEOUT).await => Ok(()),
        _ => Err(RefusalKind::Uncertain.with("the change of the mirror does not show on this node yet")),
    }
}

async fn commit(cluster: &Cluster, id: u128, change: Change) -> Result<(), Refusal> {
    submit(cluster, MirrorOp::Change { id, change: Box::new(change) }).await
}
