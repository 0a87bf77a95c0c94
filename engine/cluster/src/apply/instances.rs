//! Gives each service that runs on every node its instances, as nodes come and go.

use crate::refused::Refused;
use crate::service::{Service, ServiceSpec};
use crate::state::ClusterState;

/// Checks the parts of a description that concern services on every node.
pub(super) fn check(state: &ClusterState, name: &str, spec: &ServiceSpec) -> Result<(), Refused> {
    let services = &state.services;
    if let Some(other) = spec.with.iter().find(|other| services.every_node.contains_key(*other)) {
        return Err(Refused::Invalid(format!(
            "service {other} runs on every node; name it in `after` alone, which then holds on each node"
        )));
    }
    if !spec.every_node {
        return Ok(());
    }
    if let Some((other, _)) =
        services.described().find(|(_, other)| other.spec.with.iter().any(|n| n == name))
    {
        return Err(Refused::Busy(format!("service {other} names {name} in `with`; update it first")));
    }
    let service = Service { spec: spec.clone(), ..Service::default() };
    let wanted = 1 + services.hosts.iter().filter(|node| state.is_meant_for(&service, **node)).count();
    let has = usize::from(services.named(name).is_some()) + services.instances(name).count();
    let max = state.services_max();
    if services.count() - has + wanted > max {
        return Err(Refused::NoRoom(format!(
            "the cluster may have {max} services, and this one counts as {wanted}; name fewer `nodes`, or \
             delete a service"
        )));
    }
    Ok(())
}

/// Removes the instances that have stopped on nodes that are no longer theirs, and adds the missing instances as far as
/// [`ClusterState::services_max`] allows.
pub(super) fn adjust(state: &mut ClusterState) {
    let is_over = |service: &Service| {
        service.run.is_none() && service.only_on.is_some_and(|node| !state.is_meant_for(service, node))
    };
    let over = state.services.by_name.iter().filter(|(_, service)| is_over(service));
    for name in over.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        state.services.by_name.remove(&name);
    }
    let services = &state.services;
    let all =
        services.every_node.iter().flat_map(|whole| services.hosts.iter().map(move |node| (whole, *node)));
    let missing = all
        .filter(|((name, whole), node)| {
            state.is_meant_for(whole, *node) && services.as_seen_on(name, *node).is_none()
        })
        .take(state.services_max().saturating_sub(services.count()))
        .map(|((name, whole), node)| {
            (format!("{name}@{}", state.node_label(node)), Service { only_on: Some(node), ..whole.clone() })
        });
    let missing: Vec<_> = missing.collect();
    state.services.by_name.extend(missing);
}
