//! Sums up the instances of a service that runs on every node in one view.

use std::cmp::Reverse;

use blkrepl_cluster::ClusterState;
use blkrepl_cluster::service::{HISTORY_MAX, Service};
use blkrepl_core::types::NodeId;

use super::{InstanceView, ServiceState as S, ServiceView, address_of};

/// The service has the first of these states that one of its instances has.
const PRECEDENCE: [S; 6] = [S::Stopping, S::Starting, S::Running, S::Failed, S::Waiting, S::Stopped];

/// Completes `view`, which shows only the description of `service`, with the views of the instances.
pub(super) fn sum_up(
    cluster: &ClusterState,
    service: &Service,
    view: ServiceView,
    instances: &[(NodeId, ServiceView)],
) -> ServiceView {
    let views = || instances.iter().map(|(_, one)| one);
    let state =
        PRECEDENCE.into_iter().find(|state| views().any(|one| one.state == *state)).unwrap_or(view.state);
    let stopping = views().find(|one| one.state == S::Stopping);
    let reason = match state {
        // This reason may quote a program. It is withheld from other users in this state only.
        S::Stopping => stopping.and_then(|one| one.reason.clone()),
        S::Stopped => views().find_map(|one| one.reason.clone()),
        _ => why_missing(cluster, service, instances),
    };
    let mut history: Vec<_> = views().flat_map(|one| one.history.clone()).collect();
    history.sort_by_key(|run| Reverse(run.ended.or(run.started)));
    history.truncate(HISTORY_MAX);
    let instance = |(node, one): &(NodeId, ServiceView)| InstanceView {
        node: cluster.node_label(*node),
        node_address: address_of(cluster, *node),
        state: one.state,
        since: one.since,
        reason: one.reason.clone(),
        author: one.author,
        forced: one.history.first().is_some_and(|run| run.forced),
    };
    ServiceView {
        state,
        reason,
        author: stopping.and_then(|one| one.author),
        history,
        since: views().filter_map(|one| one.since).min(),
        failures: views().flat_map(|one| one.failures.clone()).collect(),
        instances: Some(instances.iter().map(instance).collect()),
        ..view
    }
}

/// Says on which of its nodes the service does not run, and why.
fn why_missing(
    cluster: &ClusterState,
    service: &Service,
    instances: &[(NodeId, ServiceView)],
) -> Option<String> {
    let mut nodes =
        cluster.services.hosts.iter().filter(|node| cluster.is_meant_for(service, **node)).peekable();
    if nodes.peek().is_none() {
        return Some(
            "none of its nodes runs services; each needs [services] in node.toml, and a free watchdog".into(),
        );
    }
    let mut by_reason: Vec<(String, Vec<String>)> = Vec::new();
    for node in nodes {
        let why = match instances.iter().find(|(own, _)| own == node) {
            Some((_, one)) if matches!(one.state, S::Waiting | S::Failed) => {
                one.reason.clone().unwrap_or_default()
            }
            Some(_) => continue,
            None => format!("the cluster has its maximum of {} services", cluster.services_max()),
        };
        match by_reason.iter_mut().find(|(known, _)| *known == why) {
            Some((_, names)) => names.push(cluster.node_label(*node)),
            None => by_reason.push((why, vec![cluster.node_label(*node)])),
        }
    }
    let parts: Vec<_> =
        by_reason.iter().map(|(why, names)| format!("not on {}: {why}", names.join(", "))).collect();
    (!parts.is_empty()).then(|| parts.join(". "))
}
