//! Handles operators' requests about services.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::services::{ServiceAction, ServiceView, not_found};
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::service::{Service, ServiceOp, base_name};
use blkrepl_cluster::{ClusterOp, ClusterState, Duty, Level};
use blkrepl_core::types::NodeId;
use blkrepl_host::config::check_name;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::lookup::{check_level, find_node, find_volume};
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;
use blkrepl_membership::events::NewEvent;
use blkrepl_raft::names::known_ips;

use super::Operations;
use super::status::partial_status;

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

/// Adds the node `new` to the `nodes` of each service that lists the node `old`.
pub(crate) async fn pass_on(cluster: &Cluster, old: &str, new: &str) -> Result<(), Refusal> {
    for (name, service) in cluster.state().services.described() {
        let names = |wanted: &str| service.spec.nodes.iter().any(|name| name == wanted);
        if names(old) && !names(new) {
            let mut spec = Box::new(service.spec.clone());
            spec.nodes.push(new.into());
            cluster.submit(ClusterOp::Service(ServiceOp::Update { name: name.clone(), spec })).await?;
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

/// Fails if maintenance mode keeps a service from leaving the node `from`.
pub(crate) fn check_may_leave(state: &ClusterState, from: NodeId) -> Result<(), Refusal> {
    let has_to_move = state.services.runs_on(from).any(|(_, service, _)| service.only_on.is_none());
    let refusal = if has_to_move { state.services.check_no_maintenance().err() } else { None };
    refusal.map_or(Ok(()), |why| Err(RefusalKind::InUse.with(why.to_string())))
}

/// What [`move_off`] would do, a line for each service. Fails if no other node may run one of them.
pub(crate) fn plan_move_off(state: &ClusterState, from: NodeId) -> Result<Vec<String>, Refusal> {
    let may_go =
        |name: &str| state.hosts_of_group(name).iter().any(|to| *to != from && state.does_full_part(*to));
    check_may_leave(state, from)?;
    let movable = state.services.runs_on(from).filter(|(_, service, _)| service.only_on.is_none());
    let names = movable.map(|(name, ..)| name.as_str());
    let (going, stuck): (Vec<_>, Vec<_>) = names.partition(|name| may_go(name));
    if !stuck.is_empty() {
        return Err(no_taker(&stuck, &state.node_label(from)));
    }
    Ok(going.iter().map(|name| format!("service {name} would move to another node")).collect())
}

/// Takes one step of moving the services off the node `from`. Returns `None` when that node runs no service, and no
/// service that has left it is still starting. A service that runs on every node stays, unless the node leaves the
/// cluster.
pub(crate) async fn move_off(ops: &Arc<Operations>, from: NodeId) -> Result<Option<Done>, Refusal> {
    let state = ops.state();
    let label = state.node_label(from);
    let mut stuck = Vec::new();
    check_may_leave(&state, from)?;
    for (name, service, run) in state.services.runs_on(from) {
        if service.only_on.is_some() {
            if state.duties.get(&from) != Some(&Duty::Leaving) {
                continue;
            }
            if state.services.leaves_alone(service) {
                return Err(RefusalKind::InUse.with(format!(
                    "service {name} has to stop, but is in maintenance; end that, and repeat the command"
                )));
            }
            return Ok(Some(waiting_for(&ops.cluster, &state, name, service).await));
        }
        if !service.paused && (run.ending.is_some() || service.incoming.is_some()) {
            return Ok(Some(waiting_for(&ops.cluster, &state, name, service).await));
        }
        let nodes = partial_status(ops, &[]).await.nodes;
        let can_take = |to: &NodeId| {
            // Skip a target to which a live migration has already failed, or the drain would retry it for ever.
            let has_failed = service.spec.migrate.is_some()
                && service.history.iter().any(|past| {
                    past.started.is_none()
                        && past.ended.is_none_or(|at| Some(at) >= run.started)
                        && past.node == state.node_label(*to)
                });
            *to != from
                && state.does_full_part(*to)
                && !has_failed
                && nodes.iter().any(|n| n.id == to.0 && n.reachable)
        };
        let merit = |to: &NodeId| {
            let copies = state.volumes_of(service).filter(|volume| volume.member(*to).is_some()).count();
            (copies, std::cmp::Reverse(state.services.runs_on(*to).count()))
        };
        match state.hosts_of_group(name).into_iter().filter(can_take).max_by_key(merit) {
            Some(to) => {
                ops.cluster.submit(ClusterOp::Service(ServiceOp::Move { name: name.clone(), to })).await?;
                return Ok(Some(Done::of_cluster(format!("service {name} leaves {label}")).going()));
            }
            None => stuck.push(name.as_str()),
        }
    }
    if stuck.is_empty() {
        // A service that cannot start elsewhere comes back, so the node is free only when all its services are up
        // elsewhere.
        let on_its_way = state.services.by_name.iter().find(|(name, service)| {
            !service.is_up()
                && service.only_on.is_none()
                && service.history.iter().any(|past| past.node == label)
                && (service.run.is_some() && !state.services.leaves_alone(service)
                    || state.starts_on(name).is_ok())
        });
        let Some((name, service)) = on_its_way else { return Ok(None) };
        return Ok(Some(waiting_for(&ops.cluster, &state, name, service).await));
    }
    Err(no_taker(&stuck, &label))
}

/// The progress message of a command that waits for a service. It mentions a missing quorum, without which the
/// service's state cannot change.
async fn waiting_for(cluster: &Cluster, state: &ClusterState, name: &str, service: &Service) -> Done {
    let quorum = cluster.missing_quorum().await.map_or_else(String::new, |why| format!("; {why}"));
    Done::of_cluster(ServiceView::of(state, name, service).sentence() + &quorum).going()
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

fn no_taker(stuck: &[&str], label: &str) -> Refusal {
    RefusalKind::InUse.with(format!(
        "no other node can take over {} from {label}. See `blkrepl service show`, move or stop what is left, and \
         repeat the command",
        stuck.join(", ")
    ))
}
