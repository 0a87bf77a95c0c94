//! What follows from `after`, `with`, `nodes` and failures: where a service may run, and what it waits for.

use std::collections::BTreeMap;

use crate::types::NodeId;

use super::super::state::{ClusterState, VolumeRecord};
use super::record::{Service, Services};

impl Services {
    /// A service and all that it reaches over `leads`, which says whether one service leads to another.
    fn reach(
        &self,
        name: &str,
        leads: impl Fn((&String, &Service), (&String, &Service)) -> bool,
    ) -> BTreeMap<&String, &Service> {
        let mut open: Vec<_> = self.by_name.get_key_value(name).into_iter().collect();
        let mut found: BTreeMap<_, _> = open.iter().copied().collect();
        while let Some(from) = open.pop() {
            open.extend(
                self.by_name.iter().filter(|to| leads(from, *to) && found.insert(to.0, to.1).is_none()),
            );
        }
        found
    }

    /// The services that run on one node with this one, which is among them.
    #[must_use]
    pub fn group(&self, name: &str) -> BTreeMap<&String, &Service> {
        self.reach(name, |a, b| a.1.spec.with.contains(b.0) || b.1.spec.with.contains(a.0))
    }

    /// This service and all that start after it, directly or not.
    pub(in super::super) fn downstream(&self, name: &str) -> BTreeMap<&String, &Service> {
        self.reach(name, |first, then| then.1.spec.after.contains(first.0))
    }

    /// A service after this one that has yet to stop. One that is paused is not waited for.
    #[must_use]
    pub fn running_after(&self, name: &str) -> Option<&String> {
        let holds_up = |s: &Service| s.run.is_some() && !s.paused && s.spec.after.iter().any(|n| n == name);
        self.by_name.iter().find(|(_, service)| holds_up(service)).map(|(name, _)| name)
    }

    /// A service before this one that is not up.
    pub(in super::super) fn missing_before<'s>(&self, service: &'s Service) -> Option<&'s String> {
        service.spec.after.iter().find(|name| !self.by_name.get(*name).is_some_and(Service::is_up))
    }
}

impl ClusterState {
    /// The volumes of a service, as far as they exist.
    pub fn volumes_of(&self, service: &Service) -> impl Iterator<Item = &VolumeRecord> {
        service.spec.volumes.iter().filter_map(|used| self.volume_by_name(&used.name))
    }

    /// True if a node may run a service, whether it is alive or not.
    #[must_use]
    pub fn may_run(&self, service: &Service, node: NodeId) -> bool {
        let listed = &service.spec.nodes;
        self.services.hosts.contains(&node)
            && !service.is_barred(node)
            && self.nodes.get(&node).is_some_and(|node| listed.is_empty() || listed.contains(&node.name))
    }

    /// The nodes that may run a service, and all of its group that is to run.
    #[must_use]
    pub fn hosts_of_group(&self, name: &str) -> Vec<NodeId> {
        let mut group = self.services.group(name);
        group.retain(|other, member| member.enabled || *other == name);
        let suits = |node: &NodeId| group.values().all(|member| self.may_run(member, *node));
        self.services.hosts.iter().copied().filter(suits).collect()
    }

    /// True if a service waits because it may not run where its group is, and nothing of that is paused.
    pub(in super::super) fn must_regroup(&self, name: &str) -> bool {
        let waits = |service: &&Service| service.enabled && service.run.is_none() && !service.stranded;
        let Some(service) = self.services.by_name.get(name).filter(waits) else { return false };
        let group = self.services.group(name);
        let mut runs = group.values().filter_map(|member| member.run.as_ref());
        runs.any(|run| run.ending.is_none() && !self.may_run(service, run.node))
            && group.values().all(|member| !member.paused)
    }

    /// True if a service stays down because it failed on every node that may run it with its group.
    #[must_use]
    pub fn has_given_up(&self, service: &Service) -> bool {
        service.enabled
            && service.run.is_none()
            && service.failures.values().any(|failures| failures.barred)
            && (service.stranded || !self.services.hosts.iter().any(|node| self.may_run(service, *node)))
    }

    /// The nodes on which a service can start now, if they are alive.
    ///
    /// # Errors
    /// Why it cannot start anywhere.
    pub fn starts_on(&self, name: &str) -> Result<Vec<NodeId>, String> {
        let services = &self.services;
        let service = services.by_name.get(name).ok_or("it does not exist")?;
        if service.run.is_some() || !service.enabled {
            return Err("it is not to be started".into());
        }
        if service.paused {
            return Err(format!("it is paused; `blkrepl service resume {name}` ends that"));
        }
        let mut nodes: Vec<_> =
            services.hosts.iter().copied().filter(|node| self.may_run(service, *node)).collect();
        if nodes.is_empty() && self.has_given_up(service) {
            return Err(format!(
                "it failed too often on every node; mend the cause, then `blkrepl service reset {name}`"
            ));
        }

        if nodes.is_empty() {
            return Err("none of its nodes runs services; each needs [services] in node.toml".into());
        }
        if let Some(before) = services.missing_before(service) {
            return Err(format!("service {before} has to run first"));
        }
        if let Some(after) = services.running_after(name) {
            return Err(format!("service {after} has to stop first"));
        }
        for (other, run) in services.group(name).iter().filter_map(|(n, s)| Some((n, s.run.as_ref()?))) {
            nodes.retain(|node| *node == run.node && run.ending.is_none());
            if nodes.is_empty() {
                let node = self.node_label(run.node);
                return Err(if service.stranded {
                    format!(
                        "it may not run on {node}, where {other} is; `blkrepl service reset {name}` tries again"
                    )
                } else {
                    format!("service {other} has to leave {node} first")
                });
            }
        }
        for used in &service.spec.volumes {
            let volume = self.volume_by_name(&used.name).filter(|volume| volume.primary.is_some());
            let volume = volume.ok_or_else(|| format!("volume {} has no primary", used.name))?;
            let Some(holder) = volume.holder() else { continue };
            let held_by = self.node_by_name(holder).map(|node| node.id);
            // What its last run left attached is taken away. Any other client stays undisturbed.
            if held_by.is_none() || held_by != service.former {
                nodes.retain(|node| Some(*node) == held_by);
            }
            if nodes.is_empty() {
                return Err(format!("volume {} is attached by {holder}; end that client", used.name));
            }
        }
        Ok(nodes)
    }
}
