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
//! provide   creates a standby's copy of a volume that the source has added
//! answer    a primary's side of the calls that `site` makes
//! volume    a session's NBD connection to a primary
//! link      a session's connection to the far site
//! links     what this node knows of each mirror's link
//! ```

mod answer;
mod link;
mod links;
pub(crate) mod promotion;
mod provide;
pub(crate) mod roles;
pub(crate) mod runner;
pub(crate) mod setup;
mod site;
mod states;
pub(crate) mod verify;
mod volume;

use blkrepl_api::Refusal;
use blkrepl_api::mirrors::no_such_mirror;
use blkrepl_cluster::mirrors::{Change, Mirror, MirrorOp};
use blkrepl_cluster::{ClusterOp, ClusterState, VolumeRecord};
use blkrepl_membership::cluster::Cluster;

pub(super) use self::answer::PagedChanges;
pub(super) use self::links::Links;

pub(super) fn find<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Mirror, Refusal> {
    state.mirrors.get(name).ok_or_else(|| no_such_mirror(name, state.mirrors.keys().map(String::as_str)))
}

fn volumes_of<'a>(state: &'a ClusterState, mirror: &Mirror) -> Vec<&'a VolumeRecord> {
    mirror.volumes.iter().filter_map(|id| state.volumes.get(id)).collect()
}

fn changing(id: u128, change: Change) -> ClusterOp {
    ClusterOp::Mirror(MirrorOp::Change { id, change: Box::new(change) })
}

async fn commit(cluster: &Cluster, id: u128, change: Change) -> Result<(), Refusal> {
    cluster.submit(changing(id, change)).await.map(drop)
}
