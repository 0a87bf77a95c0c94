//! `secure`: the change-over of a cluster to TLS.

pub(crate) mod certificates;
pub(crate) mod confirm;
pub(crate) mod rotate;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::security::{Owner, SecurityOp};
use blkrepl_cluster::{ClusterOp, ClusterState, Level};
use blkrepl_core::types::{Fingerprint, NodeId};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::Keys;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::check_level;
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};
use blkrepl_membership::events::NewEvent;
use blkrepl_tls::Key;

use super::Operations;

/// How long to wait for a newly started cluster to reach its feature level and record its keys.
const START_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn failed(error: impl std::fmt::Display) -> Refusal {
    Refusal::failed(format!("{error:#}"))
}

/// Waits until a newly founded cluster is at `level` and has recorded its keys, and returns the cluster state. After a
/// timeout it returns the state as it is, and the caller reports what is missing.
pub(crate) async fn settled(ops: &Operations, level: Level) -> Arc<ClusterState> {
    let has_keys = ops.trust.is_required();
    let mut states = ops.cluster.control.cluster_state();
    let ready = states.wait_for(|state| state.level >= level && (!has_keys || state.security.is_some()));
    let _in_time = tokio::time::timeout(START_TIMEOUT, ready).await.is_ok();
    ops.state()
}

/// The refusal for the operator when a call to the node `id` about its keys or certificate authorities has failed.
fn absent(cluster: &Cluster, id: NodeId, error: CallError) -> Refusal {
    let name = cluster.state().node_label(id);
    Refusal::from(error).reworded(|why| {
        format!("every node has to take part, and {name} does not: {why}; mend that and repeat")
    })
}

/// Fails if a node or client other than `name` has this key.
pub(crate) fn check_key_unused(state: &ClusterState, key: Fingerprint, name: &str) -> Result<(), Refusal> {
    let owner = match state.security.as_ref().and_then(|security| security.owner(key)) {
        Some(Owner::Node(id)) => state.node_label(id),
        Some(Owner::Client(client, _)) => client.into(),
        None => return Ok(()),
    };
    let text = || format!("{owner} has this key; each machine needs its own");
    (owner == name).then_some(()).ok_or_else(|| RefusalKind::Exists.with(text()))
}

/// The keys of each node, except vote-only nodes.
pub(crate) async fn all_keys(
    cluster: &Cluster,
    state: &ClusterState,
) -> Result<BTreeMap<NodeId, Keys>, Refusal> {
    let mut all = BTreeMap::new();
    for &id in state.nodes.keys().filter(|id| !state.only_votes(**id)) {
        let keys = cluster.call(id, calls::ShowKeys {}, CALL_TIMEOUT).await;
        all.insert(id, keys.map_err(|error| absent(cluster, id, error))?);
    }
    Ok(all)
}

/// Turns on the check of local users: a node then serves a local NBD client without a certificate only if the client's
/// user is permitted.
pub(crate) async fn check_local_users(ops: &Arc<Operations>) -> Result<Done, Refusal> {
    check_level(&*settled(ops, Level::REJOINING).await, Level::REJOINING, "tell local users apart")?;
    secure(ops).await?;
    if !ops.trust.checks_local_users() {
        ops.cluster.submit(ClusterOp::Security(SecurityOp::CheckLocalUsers)).await?;
    }
    let text = "without a certificate, a node serves only its operators, and the users in `nbd.local_users` of its \
                node.toml. Within seconds it closes the connections of all other users";
    Ok(Done::of_cluster(text.into()))
}

/// Switches the cluster to TLS: gives every node a key and the certificate authority, and then requires TLS between the
/// nodes. Resumes an interrupted attempt.
pub(crate) async fn secure(ops: &Arc<Operations>) -> Result<Done, Refusal> {
    let state = settled(ops, Level::SECURITY).await;
    if ops.trust.is_required() {
        return Ok(Done::of_cluster("the nodes use TLS already".into()));
    }
    check_level(&state, Level::SECURITY, "use TLS")?;
    let all = all_keys(&ops.cluster, &state).await?;
    let nodes: BTreeMap<NodeId, Fingerprint> = all.iter().map(|(id, keys)| (*id, keys.own)).collect();
    let begun = state.security.as_ref().filter(|begun| begun.nodes == nodes).and_then(|begun| {
        let holder = all.iter().find(|(_, keys)| keys.authority == Some(begun.authority))?;
        Some((begun.authority, *holder.0))
    });
    let (authority, holder) = match begun {
        Some(begun) => begun,
        None => {
            let key = Key::new().map_err(failed)?;
            let authority = key.fingerprint();
            ops.cluster
                .submit(ClusterOp::Security(SecurityOp::Begin { authority, nodes, required: false }))
                .await?;
            ops.trust.adopt([key]).await.map_err(failed)?;
            (authority, ops.config.id)
        }
    };
    let index = ops.state().applied;
    for (&id, _) in all.iter().filter(|(id, keys)| **id != holder && keys.authority != Some(authority)) {
        let enrolled = ops.cluster.call(id, calls::Enrol { from: holder, index }, CALL_TIMEOUT).await;
        enrolled.map_err(|error| absent(&ops.cluster, id, error))?;
    }
    ops.cluster.submit(ClusterOp::Security(SecurityOp::Require(authority))).await?;
    let text = format!("the nodes use TLS with each other, under the authority {authority}");
    ops.events.record(None, NewEvent::new(EventKind::Secured, text.clone()));
    Ok(Done::of_cluster(format!("{text}\n`blkrepl status` shows where clients are still served without TLS")))
}

/// Returns the cluster state, or fails if the cluster does not use TLS.
pub(crate) async fn secured(ops: &Operations) -> Result<Arc<ClusterState>, Refusal> {
    if !ops.trust.is_required() {
        return Err(
            RefusalKind::Unsupported.with("the cluster does not use TLS; type `blkrepl secure` first")
        );
    }
    Ok(settled(ops, Level::SECURITY).await)
}

impl Handler<calls::ShowKeys> for Operations {
    async fn handle(self: &Arc<Self>, _: calls::ShowKeys) -> Result<Keys, Refusal> {
        let own = self.trust.key().await.map_err(failed)?.fingerprint();
        let (authority, next) =
            self.trust.held().map(|held| (held.present(), held.next())).unwrap_or_default();
        Ok(Keys { own, authority, next })
    }
}

impl Handler<calls::Enrol> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Enrol) -> Result<(), Refusal> {
        let calls::Enrol { from, index } = call;
        if !self.cluster.applied(index, CALL_TIMEOUT / 2).await {
            return Err(RefusalKind::Unreachable.with("it lags behind the cluster"));
        }
        let has = |key| self.trust.held().is_some_and(|held| held.authority(key).is_some());
        let has_all =
            self.state().security.as_ref().is_some_and(|now| has(now.authority) && now.next.is_none_or(has));
        if has_all { self.trust.adopt([]).await } else { self.trust.fetch_authority(from).await }
            .map_err(failed)
    }
}
