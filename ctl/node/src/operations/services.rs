//! Handles operators' requests about services.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::services::{ServiceAction, ServiceView, not_found};
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::service::{Service, ServiceOp, base_name};
use blkrepl_cluster::{ClusterOp, ClusterState, Level};
use blkrepl_host::config::check_name;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::lookup::{check_level, find_node, find_volume};
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;
use blkrepl_membership::events::NewEvent;
use blkrepl_raft::names::known_ips;

use super::Operations;

/// The services, unless this node is cut off: its view of them is then out of date.
pub(crate) async fn list(cluster: &Cluster) -> Result<Vec<ServiceView>, Refusal> {
    if !cluster.has_service_lease()
        && let Some(why) = cluster.no_quorum().await
    {
        let name = &cluster.config.name;
        return Err(
            RefusalKind::NoQuorum.with(format!("{name} runs no service, and cannot know who does: {why}"))
        );
    }
    Ok(ServiceView::all(&cluster.state()))
}

pub(crate) async fn change(
    ops: &Arc<Operations>,
    service: &str,
    action: ServiceAction,
) -> Result<Done, Refusal> {
    let state = ops.state();
    let (service, action) = match (service.split_once('@'), action) {
        // Messages name the instances of a service that runs on every node as NAME@NODE.
        (Some((service, node)), ServiceAction::Reset) => (service, ServiceAction::ResetOn(node.into())),
        (_, action) => (service, action),
    };
    check(&state, service, &action)?;
    let name = service.to_owned();
    let on = if let ServiceAction::ResetOn(node) = &action { format!(" for {node}") } else { String::new() };
    let (op, what) = match action {
        ServiceAction::Create { spec, stopped } => {
            (ServiceOp::Create { name, spec, enabled: !stopped }, "is created")
        }
        ServiceAction::Update(spec) => (ServiceOp::Update { name, spec }, "is updated"),
        ServiceAction::Delete => (ServiceOp::Delete { name }, "is deleted"),
        ServiceAction::Start => (ServiceOp::Enable { name, enabled: true }, "is to run"),
        ServiceAction::Stop => (ServiceOp::Enable { name, enabled: false }, "is to stop"),
        ServiceAction::Restart => {
            // Disabling marks the run to end, and enabling does not undo that. So enable at once: a caller that
            // goes away while the service stops then cannot leave the service stopped.
            ops.cluster
                .submit(ClusterOp::Service(ServiceOp::Enable { name: name.clone(), enabled: false }))
                .await?;
            (ServiceOp::Enable { name, enabled: true }, "is to restart")
        }
        ServiceAction::Pause => (ServiceOp::Pause { name, paused: true }, "is paused for maintenance"),
        ServiceAction::Resume if state.services.maintenance.is_some() => {
            (ServiceOp::Pause { name, paused: false }, "is supervised again after `blkrepl maintenance off`")
        }
        ServiceAction::Resume => (ServiceOp::Pause { name, paused: false }, "is supervised again"),
        ServiceAction::Reset => (ServiceOp::Reset { name }, "has no failures on record"),
        ServiceAction::ResetOn(node) => {
            check_level(&state, Level::HEALTH, "reset a service on one node")?;
            (ServiceOp::ResetOn { name, node: find_node(&state, &node)? }, "has no failures on record")
        }
        ServiceAction::Move(to) => {
            let to = find_node(&state, &to)?;
            // Probe the target first, so that the service is not stopped for a node that cannot take it.
            ops.cluster.probe(to, CALL_TIMEOUT).await?;
            (ServiceOp::Move { name, to }, "is to move")
        }
    };
    ops.cluster.submit(ClusterOp::Service(op)).await?;
    let text = format!("service {service} {what}{on}");
    ops.events.record(None, NewEvent::new(EventKind::ServiceChanged, text.clone()));
    Ok(Done::of_cluster(text))
}

/// Checks a request early, so that its refusal has a specific [`RefusalKind`].
fn check(state: &ClusterState, name: &str, action: &ServiceAction) -> Result<(), Refusal> {
    check_level(state, Level::SERVICES, "run services")?;
    let services = &state.services;
    let whole = base_name(name);
    if whole != name && services.every_node.contains_key(whole) {
        let text = format!(
            "{name} is a part of service {whole}; name that service. Its `nodes` can leave a node out"
        );
        return Err(Refusal::invalid(text));
    }
    if !matches!(action, ServiceAction::Create { .. }) && services.named(name).is_none() {
        return Err(not_found(name, services.described().map(|(name, _)| name)));
    }
    if let ServiceAction::Create { spec, .. } | ServiceAction::Update(spec) = action {
        check_name(name).map_err(Refusal::invalid)?;
        spec.validate().map_err(Refusal::invalid)?;
        spec.needed_levels().try_for_each(|(level, what)| check_level(state, level, what))?;
        spec.volumes.iter().try_for_each(|used| find_volume(state, &used.name).map(drop))?;
        spec.nodes.iter().try_for_each(|node| find_node(state, node).map(drop))?;
        for node in state.nodes.values() {
            // The NBD address is left out, because it may be a floating address that moves with a service.
            let second = node.addrs.other(&node.addrs.control).unwrap_or_default();
            let own =
                [known_ips(&node.addrs.control), known_ips(&node.addrs.peer), known_ips(&second)].concat();
            if let Some(address) = spec.addresses.iter().find(|address| own.contains(&address.ip)) {
                let text =
                    format!("{} is the address of {}; a service needs one of its own", address.ip, node.name);
                return Err(RefusalKind::InUse.with(text));
            }
        }
    }
    Ok(())
}

/// Adds a remark to the result of a change of primary if a service uses the volume from another node. The operator may
/// have typed `blkrepl move db` and meant `blkrepl service move db`.
pub(crate) fn remark(state: &ClusterState, mut done: Done) -> Done {
    let Some(volume) = done.volume.as_ref() else { return done };
    let uses = |service: &Service| service.spec.volumes.iter().any(|used| used.name == *volume);
    for (name, _, run) in state.services.runs().filter(|(_, service, _)| uses(service)) {
        let on = state.node_label(run.node);
        done.text += &match &done.primary {
            Some(primary) if *primary == on => continue,
            Some(primary) => format!(
                ". Service {name} stays on {on}, and reaches the volume over the network; `blkrepl service move {name} \
                 --to {primary}` moves the service"
            ),
            None => format!(". Service {name} on {on} uses the volume, and waits for it"),
        };
    }
    done
}

/// A sentence for each service whose last run was on this node, and was ended by force.
pub(crate) fn forced_on(state: &ClusterState, node: &str) -> String {
    let sentences = state.services.by_name.iter().filter_map(|(name, service)| {
        service.history.front().filter(|run| run.forced && run.node == node)?;
        Some(format!(
            ". The last run of service {name} on {node} was ended by force; see `blkrepl service show {name}`"
        ))
    });
    sentences.collect()
}
