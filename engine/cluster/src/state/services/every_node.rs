//! Services that run on every node.
//!
//! The cluster keeps such a service as a description that never runs, and derives an *instance* from it for each node.
//! An instance is an ordinary service named `NAME@NODE` that only its own node may run. So runs, leases, failures and
//! restarts need no rules of their own, and [R28] holds for each instance.

use blkrepl_core::types::NodeId;

use super::record::{Service, Services};

/// The name of the service that `name` is an instance of; any other name is returned unchanged.
#[must_use]
pub fn base_name(name: &str) -> &str {
    name.split_once('@').map_or(name, |(base, _)| base)
}

impl Services {
    /// The services as operators have described them: without instances, and with the services that run on every node.
    pub fn described(&self) -> impl Iterator<Item = (&String, &Service)> {
        self.by_name.iter().filter(|(_, service)| service.only_on.is_none()).chain(&self.every_node)
    }

    /// The service or instance that has this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<(&String, &Service)> {
        self.by_name.get_key_value(name).or_else(|| self.every_node.get_key_value(name))
    }

    /// The instances of the service `name`; none unless it runs on every node.
    pub fn instances<'s>(&'s self, name: &str) -> impl Iterator<Item = (&'s String, &'s Service)> + use<'s> {
        // `A` is the character after `@`.
        self.by_name.range(format!("{name}@")..format!("{name}A"))
    }

    /// The service `name` or, if it runs on every node, its instance on `node`.
    #[must_use]
    pub fn as_seen_on(&self, name: &str, node: NodeId) -> Option<&Service> {
        let instance = || self.instances(name).map(|(_, one)| one).find(|one| one.only_on == Some(node));
        self.by_name.get(name).or_else(instance)
    }

    /// The service `name` with its instances.
    pub(crate) fn parts_mut(&mut self, name: &str) -> Vec<&mut Service> {
        let all = self.by_name.iter_mut().chain(&mut self.every_node);
        all.filter(|(other, _)| base_name(other) == name).map(|(_, service)| service).collect()
    }

    /// The number that [`SERVICES_MAX`](super::SERVICES_MAX) limits.
    pub(crate) fn count(&self) -> usize {
        self.by_name.len() + self.every_node.len()
    }
}
