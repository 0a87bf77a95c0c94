//! What follows from `after`, `with`, `nodes` and failures: where a service may run, and what it waits for.

use std::collections::BTreeMap;

use blkrepl_core::types::NodeId;

use crate::refused::Refused;
use crate::state::mirrors::Mirror;
use crate::state::services::every_node::base_name;
use crate::state::services::record::{Service, Services};
use crate::state::{ClusterState, Duty, VolumeRecord};

/// Services by name.
pub(super) type ServiceGroup<'s> = BTreeMap<&'s String, &'s Service>;

impl Services {
    /// The service `name` and all services that can be reached from it over `edges`.
    fn reach<'s>(
        &'s self,
        name: &str,
        edges: impl Iterator<Item = (&'s String, &'s String)>,
    ) -> ServiceGroup<'s> {
        let mut next: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
        edges.for_each(|(from, to)| next.entry(from).or_default().push(to));
        let mut found: ServiceGroup<'_> = self.named(name).into_iter().collect();
        let mut open: Vec<_> = found.keys().copied().collect();
        while let Some(from) = open.pop() {
            let reached = next.remove(from).into_iter().flatten().filter_map(|to| self.named(to));
            open.extend(
                reached.filter(|(to, service)| found.insert(to, service).is_none()).map(|(to, _)| to),
            );
        }
        found
    }

    /// The services that must run on the same node as `name`, including `name` itself.
    #[must_use]
    pub fn group(&self, name: &str) -> ServiceGroup<'_> {
        let pairs =
            self.by_name.iter().flat_map(|(a, service)| service.spec.with.iter().map(move |b| (a, b)));
        self.reach(name, pairs.flat_map(|(a, b)| [(a, b), (b, a)]))
    }

    /// The service `name` and all services that start after it, directly or not.
    pub(crate) fn downstream(&self, name: &str) -> ServiceGroup<'_> {
        let edges =
            self.described().flat_map(|(then, s)| s.spec.after.iter().map(move |first| (first, then)));
        self.reach(name, edges)
    }

    /// The first service that starts after `name` and has yet to stop, if any. Paused services do not count. An
    /// instance waits only for the services on its own node.
    #[must_use]
    pub(crate) fn running_after(&self, name: &str) -> Option<&String> {
        let only_on = self.by_name.get(name).and_then(|first| first.only_on);
        let name = base_name(name);
        let holds_up = |s: &Service| {
            s.run.as_ref().is_some_and(|run| only_on.is_none_or(|node| node == run.node))
                && !s.paused
                && s.spec.after.iter().any(|n| n == name)
        };
        self.by_name.iter().find(|(_, service)| holds_up(service)).map(|(name, _)| name)
    }

    /// The first service in the `after` list of `service` that is not up, if any. A service that runs on every node has
    /// to be up on the node `on` or, without one, on any node.
    pub(crate) fn missing_before<'s>(&self, service: &'s Service, on: Option<NodeId>) -> Option<&'s String> {
        let counts = |first: &Service| first.is_up() && (on.is_none() || first.only_on == on);
        service.spec.after.iter().find(|name| match self.by_name.get(*name) {
            Some(first) => !first.is_up(),
            None => !self.instances(name).any(|(_, first)| counts(first)),
        })
    }
}

impl ClusterState {
    /// The volumes that a service uses, leaving out any that do not exist.
    pub fn volumes_of(&self, service: &Service) -> impl Iterator<Item = &VolumeRecord> {
        service.spec.volumes.iter().filter_map(|used| self.volume_by_name(&used.name))
    }

    /// The mirror, with its name, that keeps a service or one in its `after` list from starting. Such a service is down
    /// on purpose.
    #[must_use]
    pub fn held_back_by(&self, name: &str) -> Option<(&str, &Mirror)> {
        if self.mirrors.is_empty() {
            return None;
        }
        let held = self
            .services
            .by_name
            .iter()
            .filter_map(|(other, service)| Some((other, self.mirror_holding(service)?)));
        let mut held = held.filter(|(other, _)| {
            *other == name || self.services.downstream(other).keys().any(|n| *n == name)
        });
        held.next().map(|(_, mirror)| mirror)
    }

    /// True if `node` may run `service`, whether or not the node is alive.
    #[must_use]
    pub(crate) fn may_run(&self, service: &Service, node: NodeId) -> bool {
        self.is_meant_for(service, node) && !service.is_barred(node) && self.lacks_on(service, node).is_none()
    }

    /// True if `node` is one of the service's nodes and runs services, whatever has failed there.
    #[must_use]
    pub fn is_meant_for(&self, service: &Service, node: NodeId) -> bool {
        let listed = &service.spec.nodes;
        self.services.hosts.contains(&node)
            && service.only_on.is_none_or(|own| own == node)
            && !(service.spec.every_node && self.duties.get(&node) == Some(&Duty::Leaving))
            && self.nodes.get(&node).is_some_and(|node| listed.is_empty() || listed.contains(&node.name))
    }

    /// The first service in the `after` list of `service` that runs on every node, but may not run on `node`.
    pub(crate) fn lacks_on<'s>(&self, service: &'s Service, node: NodeId) -> Option<&'s String> {
        let is_able = |first: &Service| self.is_meant_for(first, node) && !first.is_barred(node);
        let mut firsts =
            service.spec.after.iter().filter(|name| self.services.every_node.contains_key(*name));
        firsts.find(|name| !self.services.as_seen_on(name, node).is_some_and(is_able))
    }

    /// The nodes that may run both the service and every enabled service of its group.
    #[must_use]
    pub fn hosts_of_group(&self, name: &str) -> Vec<NodeId> {
        self.hosts_of(name, &self.services.group(name))
    }

    /// As [`Self::hosts_of_group`], for a caller that already has the `group`.
    pub(super) fn hosts_of(&self, name: &str, group: &ServiceGroup<'_>) -> Vec<NodeId> {
        let members = || group.iter().filter(|(other, member)| member.enabled || **other == name);
        let suits = |node: &NodeId| members().all(|(_, member)| self.may_run(member, *node));
        self.services.hosts.iter().copied().filter(suits).collect()
    }

    /// True if a service cannot start because it may not run on the node where its group runs, so the group has to
    /// move. False if the service is already marked as stranded, or a service of the group is paused.
    pub(crate) fn must_regroup(&self, name: &str, group: &ServiceGroup<'_>) -> bool {
        let waits = |service: &&Service| service.enabled && service.run.is_none() && !service.stranded;
        let Some(service) = self.services.by_name.get(name).filter(waits) else { return false };
        let mut runs = group.values().filter_map(|member| member.run.as_ref());
        runs.any(|run| run.ending.is_none() && !self.may_run(service, run.node))
            && group.values().all(|member| !self.services.leaves_alone(member))
    }

    /// True if a service stays down because it failed on every node that may run it with its group.
    #[must_use]
    pub fn has_given_up(&self, service: &Service) -> bool {
        service.enabled
            && service.run.is_none()
            && service.failures.values().any(|failures| failures.barred)
            && (service.stranded || !self.services.hosts.iter().any(|node| self.may_run(service, *node)))
    }

    /// The names of the nodes on which a service has failed too often.
    #[must_use]
    pub fn barred_nodes(&self, service: &Service) -> Vec<String> {
        service
            .failures
            .keys()
            .filter(|node| service.is_barred(**node))
            .map(|node| self.node_label(*node))
            .collect()
    }

    /// The nodes on which a service can start now, if they are alive.
    ///
    /// # Errors
    /// Why it cannot start anywhere.
    pub fn starts_on(&self, name: &str) -> Result<Vec<NodeId>, Refused> {
        self.starts_with(name, &self.services.group(name))
    }

    /// As [`Self::starts_on`], for a caller that already has the `group`.
    pub(super) fn starts_with(&self, name: &str, group: &ServiceGroup<'_>) -> Result<Vec<NodeId>, Refused> {
        let services = &self.services;
        let service =
            services.by_name.get(name).ok_or_else(|| Refused::WrongState("it does not exist".into()))?;
        if service.run.is_some() || !service.enabled {
            return Err(Refused::WrongState("it is not to be started".into()));
        }
        if service.paused {
            let name = base_name(name);
            return Err(Refused::WrongState(format!(
                "it is paused for maintenance; `blkrepl maintenance off {name}` ends that"
            )));
        }
        services.check_no_maintenance()?;
        self.volumes_of(service).try_for_each(|volume| volume.check_finished())?;
        if let Some((name, mirror)) = self.mirror_holding(service) {
            return Err(Refused::WrongState(mirror.role.sentence(name)));
        }
        let mut nodes: Vec<_> =
            services.hosts.iter().copied().filter(|node| self.may_run(service, *node)).collect();
        if nodes.is_empty() && self.has_given_up(service) {
            return Err(Refused::WrongState(format!(
                "it failed too often on {}, no other node may run it, and it is tried again slowly; mend the cause, \
                 then `blkrepl service reset {name}` tries at once",
                self.barred_nodes(service).join(" and ")
            )));
        }
        if nodes.is_empty() {
            let mut own = services.hosts.iter().filter(|node| self.is_meant_for(service, **node));
            if let Some((first, node)) = own.find_map(|node| Some((self.lacks_on(service, *node)?, *node))) {
                return Err(Refused::WrongState(format!(
                    "service {first} has to run on {} first",
                    self.node_label(node)
                )));
            }
            return Err(Refused::WrongState(
                "none of its nodes runs services; each needs [services] in node.toml, and a free watchdog"
                    .into(),
            ));
        }
        if let Some(before) = services.missing_before(service, service.only_on) {
            return Err(Refused::WrongState(format!("service {before} has to run first")));
        }
        if let Some(after) = services.running_after(name) {
            return Err(Refused::WrongState(format!("service {after} has to stop first")));
        }
        for (other, run) in group.iter().filter_map(|(n, s)| Some((n, s.run.as_ref()?))) {
            nodes.retain(|node| *node == run.node && run.ending.is_none());
            if nodes.is_empty() {
                let node = self.node_label(run.node);
                return Err(if service.stranded {
                    Refused::WrongState(format!(
                        "it may not run on {node}, where {other} is; `blkrepl service reset {name}` tries again"
                    ))
                } else {
                    Refused::WrongState(format!("service {other} has to leave {node} first"))
                });
            }
        }
        for used in &service.spec.volumes {
            let volume = self.volume_by_name(&used.name).filter(|volume| volume.primary.is_some());
            let volume =
                volume.ok_or_else(|| Refused::WrongState(format!("volume {} has no primary", used.name)))?;
            let Some(holder) = volume.holder() else { continue };
            let held_by = self.node_by_name(holder).map(|node| node.id);
            // An attachment that the service's last run left behind will be evicted. Any other client stays attached,
            // so the service can start only on that client's node.
            if held_by.is_none() || held_by != service.former {
                nodes.retain(|node| Some(*node) == held_by);
            }
            if nodes.is_empty() {
                return Err(Refused::WrongState(format!(
                    "volume {} is attached by {holder}; end that client",
                    used.name
                )));
            }
        }
        Ok(nodes)
    }
}
