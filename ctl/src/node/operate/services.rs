//! What operators ask for about services.

use std::sync::Arc;

use blkrepl_engine::control::names::known_ips;
use blkrepl_engine::control::service::{Service, ServiceOp};
use blkrepl_engine::control::{ClusterOp, ClusterState, Level};
use blkrepl_engine::types::NodeId;

use super::{CALL_TIMEOUT, NodeCall, call, check_level, find, find_node, no_quorum, status, submit};
use crate::admin::events::NewEvent;
use crate::admin::services::{ServiceAction, ServiceView, not_found};
use crate::admin::{Done, Refusal, RefusalKind};
use crate::config::check_name;
use crate::node::daemon::Node;
use crate::node::services::has_lease;
use crate::node::status::node_name;

/// The services, unless this node is cut off: then what it knows of them is wrong.
pub(super) async fn list(node: &Node) -> Result<Vec<ServiceView>, Refusal> {
    if !has_lease(node)
        && let Some(why) = no_quorum(node).await
    {
        let name = &node.config.name;
        return Err(
            RefusalKind::NoQuorum.with(format!("{name} runs no service, and cannot know who does: {why}"))
        );
    }
    Ok(ServiceView::all(&node.state()))
}

pub(super) async fn change(node: &Arc<Node>, service: &str, action: ServiceAction) -> Result<Done, Refusal> {
    let state = node.state();
    check(&state, service, &action)?;
    let name = service.to_owned();
    let (op, what) = match action {
        ServiceAction::Create { spec, stopped } => {
            (ServiceOp::Create { name, spec, enabled: !stopped }, "is created")
        }
        ServiceAction::Update(spec) => (ServiceOp::Update { name, spec }, "is updated"),
        ServiceAction::Delete => (ServiceOp::Delete { name }, "is deleted"),
        ServiceAction::Start => (ServiceOp::Enable { name, enabled: true }, "is to run"),
        ServiceAction::Stop => (ServiceOp::Enable { name, enabled: false }, "is to stop"),
        ServiceAction::Pause => (ServiceOp::Pause { name, paused: true }, "is paused"),
        ServiceAction::Resume => (ServiceOp::Pause { name, paused: false }, "is supervised again"),
        ServiceAction::Reset => (ServiceOp::Reset { name }, "has no failures on record"),
        ServiceAction::Move(to) => {
            let to = find_node(&state, &to)?;
            // It is not stopped for a node that cannot take it.
            call(node, to, NodeCall::Replicas, CALL_TIMEOUT).await?;
            (ServiceOp::Move { name, to }, "is to move")
        }
    };
    submit(node, ClusterOp::Service(op)).await?;
    let text = format!("service {service} {what}");
    node.events.record(None, NewEvent::new("service_changed", text.clone()));
    Ok(Done::of_cluster(text))
}

/// The refusals that have a kind.
fn check(state: &ClusterState, name: &str, action: &ServiceAction) -> Result<(), Refusal> {
    check_level(state, Level::SERVICES, "run services")?;
    let services = &state.services.by_name;
    if !matches!(action, ServiceAction::Create { .. }) && !services.contains_key(name) {
        return Err(not_found(name, services.keys()));
    }
    if let ServiceAction::Create { spec, .. } | ServiceAction::Update(spec) = action {
        check_name(name).and_then(|()| spec.validate()).map_err(|why| RefusalKind::Invalid.with(why))?;
        spec.volumes.iter().try_for_each(|used| find(state, &used.name).map(drop))?;
        spec.nodes.iter().try_for_each(|node| find_node(state, node).map(drop))?;
        for node in state.nodes.values() {
            // An address for NBD may be one that moves with a service.
            let own = [known_ips(&node.addrs.control), known_ips(&node.addrs.peer)].concat();
            if let Some(address) = spec.addresses.iter().find(|address| own.contains(&address.ip)) {
                let text =
                    format!("{} is the address of {}; a service needs one of its own", address.ip, node.name);
                return Err(RefusalKind::InUse.with(text));
            }
        }
    }
    Ok(())
}

/// Lets a new node run the services that name the node which it replaces.
pub(super) async fn pass_on(node: &Node, old: &str, new: &str) -> Result<(), Refusal> {
    for (name, service) in &node.state().services.by_name {
        let names = |wanted: &str| service.spec.nodes.iter().any(|name| name == wanted);
        if names(old) && !names(new) {
            let mut spec = Box::new(service.spec.clone());
            spec.nodes.push(new.into());
            submit(node, ClusterOp::Service(ServiceOp::Update { name: name.clone(), spec })).await?;
        }
    }
    Ok(())
}

/// After a volume's primary has changed, says what that means to a service that uses the volume. `blkrepl move db` is
/// easily typed for `blkrepl service move db`.
pub(super) fn remark(state: &ClusterState, mut done: Done) -> Done {
    let Some(volume) = done.volume.as_ref() else { return done };
    let uses = |service: &Service| service.spec.volumes.iter().any(|used| used.name == *volume);
    for (name, _, run) in state.services.runs().filter(|(_, service, _)| uses(service)) {
        let on = node_name(state, run.node);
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

/// What [`move_off`] would do, a line for each service. Fails if no other node may run one of them.
pub(super) fn plan_move_off(state: &ClusterState, from: NodeId) -> Result<Vec<String>, Refusal> {
    let may_go =
        |name: &str| state.hosts_of_group(name).iter().any(|to| *to != from && state.does_full_part(*to));
    let names = state.services.runs_on(from).map(|(name, ..)| name.as_str());
    let (going, stuck): (Vec<_>, Vec<_>) = names.partition(|name| may_go(name));
    if !stuck.is_empty() {
        return Err(no_taker(&stuck, &state.node_label(from)));
    }
    Ok(going.iter().map(|name| format!("service {name} would move to another node")).collect())
}

/// One step of moving the services off a node. `None` when it runs none.
pub(super) async fn move_off(node: &Arc<Node>, from: NodeId) -> Result<Option<Done>, Refusal> {
    let state = node.state();
    let label = state.node_label(from);
    let mut stuck = Vec::new();
    for (name, service, run) in state.services.runs_on(from) {
        let going = Done::of_cluster(format!("service {name} leaves {label}")).going();
        if !service.paused && (run.ending.is_some() || service.incoming.is_some()) {
            return Ok(Some(going));
        }
        let nodes = status(node).await.nodes;
        let can_take = |to: &NodeId| {
            // A live migration that failed would fail again, for ever.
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
                submit(node, ClusterOp::Service(ServiceOp::Move { name: name.clone(), to })).await?;
                return Ok(Some(going));
            }
            None => stuck.push(name.as_str()),
        }
    }
    if stuck.is_empty() {
        // What cannot start elsewhere comes back, so the node is free only when all have arrived.
        let on_its_way = state.services.by_name.iter().find(|(name, service)| {
            !service.is_up()
                && service.history.iter().any(|past| past.node == label)
                && (service.run.is_some() && !service.paused || state.starts_on(name).is_ok())
        });
        return Ok(
            on_its_way.map(|(name, _)| Done::of_cluster(format!("service {name} starts elsewhere")).going())
        );
    }
    Err(no_taker(&stuck, &label))
}

fn no_taker(stuck: &[&str], label: &str) -> Refusal {
    RefusalKind::InUse.with(format!(
        "no other node can take over {} from {label}. See `blkrepl service show`, move or stop what is left, and \
         repeat the command",
        stuck.join(", ")
    ))
}
