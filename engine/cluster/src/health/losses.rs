//! What stops if one node or one zone dies now.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::{NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::forecast::{Forecast, Scene, is_quorum};
use crate::service::Service;
use crate::state::{NodeKind, NodeRecord, VolumeRecord};

/// The most nodes of which a text says why they cannot take a service.
const NODES_NAMED_MAX: usize = 3;

/// The loss of each node or zone that runs, by its name.
pub type Losses = BTreeMap<String, Loss>;

/// What stops for good if one node or zone dies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Loss {
    /// The quorum is lost, so everything stops. The other fields say what would stop even with a quorum.
    pub quorum: bool,
    /// The volumes that no replica can take over, sorted.
    pub volumes: Vec<String>,
    /// The services that no node can take over, each with the reason.
    pub services: BTreeMap<String, String>,
}

fn has_member_on(volume: &VolumeRecord, nodes: &BTreeSet<NodeId>) -> bool {
    volume.in_sync.iter().any(|member| nodes.contains(&member.node))
}

impl Scene {
    /// Forecasts the death of each node that runs. What is down anyway is no loss. Empty without a quorum.
    #[must_use]
    pub fn losses(&self) -> Losses {
        self.losses_of(self.state.nodes.values().map(|node| (node.name.as_str(), [node.id].into())).collect())
    }

    /// The same for each zone.
    #[must_use]
    pub fn zone_losses(&self) -> Losses {
        self.losses_of(self.state.nodes_by_zone())
    }

    fn losses_of(&self, mut groups: BTreeMap<&str, BTreeSet<NodeId>>) -> Losses {
        groups.retain(|_, nodes| !nodes.is_disjoint(&self.present));
        if groups.is_empty() || !self.has_quorum() {
            return Losses::new();
        }
        let alike = self.alike();
        let few = self.only(alike.keys().copied());
        let before = few.forecast();
        let loss = |dead: &BTreeSet<NodeId>| {
            let there = few.state.volumes.values().filter(|volume| has_member_on(volume, dead));
            let (mut loss, stopped) = few.only(there.map(|volume| volume.id)).loss(&before, dead);
            loss.volumes =
                stopped.iter().flat_map(|id| &alike[id]).map(|volume| volume.name.clone()).collect();
            loss.volumes.sort();
            loss
        };
        groups.into_iter().map(|(name, nodes)| (name.into(), loss(&nodes))).collect()
    }

    /// The loss of some nodes without its volumes, and the ids of these.
    fn loss(&self, before: &Forecast, dead: &BTreeSet<NodeId>) -> (Loss, Vec<VolumeId>) {
        let votes = self.voters.intersection(&self.present).filter(|node| !dead.contains(node)).count();
        let mut loss = Loss { quorum: !is_quorum(votes, self.voters.len()), ..Loss::default() };
        let is_used = self.state.volumes.values().any(|volume| has_member_on(volume, dead))
            || [&self.state, &before.state]
                .iter()
                .any(|state| state.services.runs().any(|(.., run)| dead.contains(&run.node)));
        if !is_used {
            return (loss, Vec::new());
        }
        let mut scene = self.without_all(dead);
        // Assume a quorum, so that a missing witness does not hide a missing standby.
        scene.voters.clone_from(&scene.present);
        let after = scene.forecast();
        let volumes = self.state.volumes.values();
        let stopped = volumes.filter(|v| before.server(v.id).is_some() && after.server(v.id).is_none());
        let services = &self.state.services;
        let is_lost = |instance: &Service| instance.only_on.is_some_and(|node| dead.contains(&node));
        // A service that runs on every node loses its instance on the dead node. That counts only for the last one.
        for name in services.every_node.keys() {
            let mut running =
                services.instances(name).filter(|(name, one)| self.runs(before, name, one)).peekable();
            if running.peek().is_some() && running.all(|(_, one)| is_lost(one)) {
                loss.services.insert(name.clone(), "it runs on no other node".into());
            }
        }
        for (name, service) in services.by_name.iter().filter(|(_, service)| !is_lost(service)) {
            if self.runs(before, name, service) && !scene.runs(&after, name, service) {
                loss.services.insert(name.clone(), scene.obstacle(&after, name, service, dead));
            }
        }
        (loss, stopped.map(|volume| volume.id).collect())
    }

    /// True if the service runs at the end of a forecast, and its volumes are served. A retry on a node that is barred
    /// now does not count, because the forecast assumes that every start succeeds.
    fn runs(&self, end: &Forecast, name: &str, service: &Service) -> bool {
        let run = end.state.services.by_name.get(name).and_then(|after| after.run.as_ref());
        run.is_some_and(|run| self.present.contains(&run.node) && !service.is_barred(run.node))
            && end.has_quorum
            && end.state.volumes_of(service).all(|volume| end.server(volume.id).is_some())
    }

    /// Why a service does not run after the death of the nodes `dead`.
    fn obstacle(&self, end: &Forecast, name: &str, service: &Service, dead: &BTreeSet<NodeId>) -> String {
        if let Some(volume) = end.state.volumes_of(service).find(|volume| end.server(volume.id).is_none()) {
            return format!("its volume {} would not be served", volume.name);
        }
        if service.paused {
            return "it is paused".into();
        }
        if self.state.services.maintenance.is_some() {
            return "maintenance mode is on".into();
        }
        if let Some(first) = end.state.services.missing_before(service, service.only_on)
            && service.only_on.is_some()
        {
            return format!("it starts after service {first}, which would not run");
        }
        let hosts = &self.state.services.hosts;
        let listed = &service.spec.nodes;
        let is_candidate = |node: &&NodeRecord| match listed.is_empty() {
            true => node.kind == NodeKind::Data || hosts.contains(&node.id),
            false => listed.contains(&node.name),
        };
        let unfit = |node: &NodeRecord| {
            let why = if !self.present.contains(&node.id) {
                "does not answer"
            } else if !self.reports.contains_key(&node.id) {
                "gets no lease"
            } else if !hosts.contains(&node.id) {
                "has no [services] in node.toml, or no free watchdog"
            } else if service.is_barred(node.id) {
                "is barred, because the service failed there"
            } else {
                return None;
            };
            Some(format!("{} {why}", node.name))
        };
        let others = self.state.nodes.values().filter(|node| !dead.contains(&node.id)).filter(is_candidate);
        match others.map(unfit).collect::<Option<Vec<_>>>() {
            Some(all) if all.is_empty() && listed.is_empty() => "there is no other data node".into(),
            Some(all) if all.is_empty() => "its `nodes` name no other node".into(),
            Some(all) => all[..all.len().min(NODES_NAMED_MAX)].join("; "),
            None => end
                .state
                .starts_on(name)
                .map_or_else(|why| why.to_string(), |_| "no live node may run it".into()),
        }
    }
}
