//! The requests and replies of the admin socket about services. Documented in docs/how-to/services.md.

mod every_node;

use std::net::IpAddr;

use blkrepl_cluster::ClusterState;
use blkrepl_cluster::service::{Author, PastRun, Phase, Service, ServiceSpec};
use blkrepl_core::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::events::format_wall;
use crate::table::table;
use crate::{Refusal, RefusalKind};

/// An operator's action on a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ServiceAction {
    /// Create the service.
    Create {
        /// The service's description.
        spec: Box<ServiceSpec>,
        /// Do not start the service.
        #[serde(default)]
        stopped: bool,
    },
    /// Replace the service's description.
    Update(Box<ServiceSpec>),
    /// Delete the service.
    Delete,
    /// Start the service, and keep it running.
    Start,
    /// Stop the service.
    Stop,
    /// Stop the service, and then start it again.
    Restart,
    /// Move the service to the named node.
    Move(String),
    /// Begin maintenance.
    Pause,
    /// End maintenance.
    Resume,
    /// Clear the service's failure counts.
    Reset,
    /// Clear the service's failure count on the named node.
    ResetOn(String),
}

/// The state of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ServiceState {
    /// The service is disabled, and does not run.
    Stopped,
    /// The service is enabled, but is not placed on any node.
    Waiting,
    /// A node is starting the service.
    Starting,
    /// The service has passed its first health check.
    Running,
    /// The service runs, and is migrating live to another node.
    Migrating,
    /// The service's run is ending.
    Stopping,
    /// The service failed too often on every node.
    Failed,
}

impl ServiceState {
    fn word(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The status of one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceView {
    /// Its name.
    pub name: String,
    /// Its state.
    pub state: ServiceState,
    /// Name of the node that runs the service; `null` for a service that runs on every node.
    pub node: Option<String>,
    /// The IP address or host name of `node`, at which the other nodes reach it.
    #[serde(default)]
    pub node_address: Option<String>,
    /// Names of its volumes.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// The IP addresses that move with the service.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// The nodes that may run the service with its group, whether or not they are alive.
    #[serde(default)]
    pub possible_nodes: Vec<String>,
    /// Only for a service that runs on every node: its state on each node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instances: Option<Vec<InstanceView>>,
    /// When the current run finished starting, in seconds since 1970.
    pub since: Option<u64>,
    /// It is in maintenance.
    pub paused: bool,
    /// The whole cluster is in maintenance mode.
    #[serde(default)]
    pub maintenance: bool,
    /// Why it waits, stops or has failed.
    pub reason: Option<String>,
    /// Who has worded the reason of a service that stops, if the cluster has recorded that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<Author>,
    /// Its failures since the last reset.
    pub failures: Vec<FailuresView>,
    /// Its past runs, newest first.
    pub history: Vec<PastRun>,
    /// Its description. Commands may hold passwords, so only the admin socket returns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<ServiceSpec>,
}

/// The status, on one node, of a service that runs on every node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct InstanceView {
    /// The node.
    pub node: String,
    /// The node's IP address or host name.
    pub node_address: Option<String>,
    /// The state of the service on that node.
    pub state: ServiceState,
    /// When the run on that node finished starting, in seconds since 1970.
    pub since: Option<u64>,
    /// Why the service waits, stops or has failed on that node.
    pub reason: Option<String>,
    /// As [`ServiceView::author`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<Author>,
    /// The last run on that node that has ended was ended by force.
    pub forced: bool,
}

/// The failures of a service on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FailuresView {
    /// The node.
    pub node: String,
    /// The number of failures.
    pub count: u32,
    /// The node may not run the service until an operator or the leader clears these failures.
    pub barred: bool,
}

impl ServiceView {
    /// The views of all services in the cluster state, sorted by name.
    pub fn all(state: &ClusterState) -> Vec<Self> {
        let mut all: Vec<_> =
            state.services.described().map(|(name, one)| Self::of(state, name, one)).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// The view of one service.
    pub fn of(cluster: &ClusterState, name: &str, service: &Service) -> Self {
        let view = Self::of_one(cluster, name, service);
        if !cluster.services.every_node.contains_key(name) {
            return view;
        }
        let instances = cluster.services.instances(name);
        let views =
            instances.filter_map(|(name, one)| Some((one.only_on?, Self::of_one(cluster, name, one))));
        every_node::sum_up(cluster, service, view, &views.collect::<Vec<_>>())
    }

    /// The view of a service that runs on one node, or of an instance.
    fn of_one(cluster: &ClusterState, name: &str, service: &Service) -> Self {
        let run = service.run.as_ref();
        let waits = || {
            // List all nodes on which the service could start: the cluster state does not say which are alive.
            let needs = |nodes: Vec<_>| {
                let nodes: Vec<String> = nodes.into_iter().map(|node| cluster.node_label(node)).collect();
                let volumes =
                    if service.spec.volumes.is_empty() { "" } else { ", and a live primary for each volume" };
                let starts =
                    format!("it starts as soon as it has a live node ({}){volumes}", nodes.join(" or "));
                match cluster.barred_nodes(service).join(" and ") {
                    barred if barred.is_empty() => starts,
                    barred => format!(
                        "it failed too often on {barred}; mend the cause, then `blkrepl service reset {name}` tries \
                         there again. Otherwise {starts}"
                    ),
                }
            };
            Some(cluster.starts_on(name).map_or_else(|why| why.to_string(), needs))
        };
        let (state, reason) = match run {
            None if !service.enabled => (ServiceState::Stopped, None),
            None if let Some((mirror, held)) = cluster.held_back_by(name) => {
                (ServiceState::Stopped, Some(held.role.sentence(mirror)))
            }
            None if cluster.has_given_up(service) => (ServiceState::Failed, waits()),
            None => (ServiceState::Waiting, waits()),
            Some(run) if run.ending.is_some() => (ServiceState::Stopping, run.ending.clone()),
            Some(_) if service.incoming.is_some() => (ServiceState::Migrating, None),
            Some(run) if run.phase == Phase::Running => (ServiceState::Running, None),
            Some(_) if service.is_up() => (ServiceState::Migrating, None),
            Some(_) => (ServiceState::Starting, None),
        };
        let failures = service.failures.iter().map(|(node, failures)| FailuresView {
            node: cluster.node_label(*node),
            count: failures.count,
            barred: failures.barred,
        });
        Self {
            name: name.into(),
            state,
            node: run.map(|run| cluster.node_label(run.node)),
            node_address: run.and_then(|run| address_of(cluster, run.node)),
            volumes: service.spec.volumes.iter().map(|used| used.name.clone()).collect(),
            addresses: service.spec.addresses.iter().map(|address| address.ip).collect(),
            possible_nodes: cluster
                .hosts_of_group(name)
                .into_iter()
                .map(|id| cluster.node_label(id))
                .collect(),
            instances: None,
            since: run.and_then(|run| run.started),
            paused: service.paused,
            maintenance: cluster.services.maintenance.is_some(),
            reason,
            author: run.and_then(|run| run.author),
            failures: failures.collect(),
            history: service.history.iter().cloned().collect(),
            spec: Some(service.spec.clone()),
        }
    }

    /// Its state in a word.
    pub fn word(&self) -> String {
        self.state.word()
    }

    /// The nodes on which the service starts, runs or stops.
    pub fn nodes(&self) -> Vec<&str> {
        use ServiceState as S;
        let busy = self
            .instances
            .iter()
            .flatten()
            .filter(|one| matches!(one.state, S::Starting | S::Running | S::Stopping));
        self.node.iter().chain(busy.map(|one| &one.node)).map(String::as_str).collect()
    }

    /// One instance of this service as a service of its own, named `NAME@NODE`. Its history tells only whether the last
    /// run was ended by force.
    pub(crate) fn part(&self, instance: &InstanceView) -> Self {
        let InstanceView { node, state, reason, author, forced, .. } = instance.clone();
        let last = PastRun {
            node: node.clone(),
            started: None,
            ended: None,
            reason: String::new(),
            forced,
            author: None,
        };
        let name = format!("{}@{node}", self.name);
        let node = Some(node);
        let history = vec![last];
        Self { name, state, node, reason, author, history, paused: false, instances: None, ..self.clone() }
    }

    /// [`Self::nodes`] as text; `None` if there are none.
    pub fn place(&self) -> Option<String> {
        Some(self.nodes().join(", ")).filter(|nodes| !nodes.is_empty())
    }

    /// The service's state, node and reason as one sentence, for a command that waits for the service.
    pub fn sentence(&self) -> String {
        let node = self.place().map_or_else(String::new, |node| format!(" on {node}"));
        let reason = self.reason.as_ref().map_or_else(String::new, |reason| format!(": {reason}"));
        format!("service {} is {}{node}{reason}", self.name, self.word())
    }
}

/// The host part of a node's control address.
fn address_of(cluster: &ClusterState, node: NodeId) -> Option<String> {
    let (host, _port) = cluster.nodes.get(&node)?.addrs.control.rsplit_once(':')?;
    Some(host.trim_matches(['[', ']']).into())
}

/// The line that reminds of maintenance mode, which began at `since`.
pub fn maintenance_line(since: u64) -> String {
    format!(
        "maintenance mode is on since {} UTC: no service is checked, restarted or moved; `blkrepl maintenance off` \
         ends that",
        time(Some(since))
    )
}

/// The refusal for an unknown service name, which lists the `known` names.
pub fn not_found<'a>(name: &str, known: impl Iterator<Item = &'a String>) -> Refusal {
    let known = known.map(String::as_str).collect::<Vec<_>>().join(", ");
    let others =
        if known.is_empty() { " none yet (blkrepl service create)".into() } else { format!(": {known}") };
    RefusalKind::NotFound.with(format!("no service is named '{name}'; there are{others}"))
}

fn time(seconds: Option<u64>) -> String {
    seconds
        .map_or_else(|| "-".into(), |s| format_wall(s.saturating_mul(1000)).trim_end_matches(".000").into())
}

/// `blkrepl service list`.
pub fn list(services: &[ServiceView]) -> String {
    if services.is_empty() {
        return "No services. Make one with: blkrepl service create NAME --file service.toml\n".into();
    }
    let row = |s: &ServiceView| {
        let failure = |f: &FailuresView| {
            format!("{} on {}{}", f.count, f.node, if f.barred { " (barred)" } else { "" })
        };
        vec![
            s.name.clone(),
            s.word()
                + if s.paused {
                    ", paused"
                } else if s.maintenance {
                    ", maintenance"
                } else {
                    ""
                },
            s.place().unwrap_or_else(|| "-".into()),
            time(s.since),
            if s.failures.is_empty() {
                "-".into()
            } else {
                s.failures.iter().map(failure).collect::<Vec<_>>().join(", ")
            },
        ]
    };
    let rows: Vec<_> = services.iter().map(row).collect();
    let mut out = table(&["SERVICE", "STATE", "NODE", "SINCE (UTC)", "FAILURES"], &rows);
    out.extend(services.iter().filter_map(|s| Some(format!("  {}: {}\n", s.name, s.reason.as_ref()?))));
    out
}

/// `blkrepl service show`.
pub fn show(service: &ServiceView) -> String {
    let mut out = list(std::slice::from_ref(service));
    if let Some(instances) = service.instances.as_ref().filter(|all| !all.is_empty()) {
        let row = |one: &InstanceView| {
            vec![
                one.node.clone(),
                one.node_address.clone().unwrap_or_default(),
                one.state.word(),
                time(one.since),
            ]
        };
        let rows: Vec<_> = instances.iter().map(row).collect();
        out = out + "\n" + &table(&["NODE", "ADDRESS", "STATE", "SINCE (UTC)"], &rows);
    }
    if let Some(spec) = &service.spec {
        let owner =
            service.node.iter().zip(&service.node_address).map(|(node, at)| format!("{node} at {at}"));
        let hooks = [("before", &spec.snapshot.before), ("after", &spec.snapshot.after)];
        let lists = [
            ("runs on", if spec.every_node { vec!["every node".into()] } else { owner.collect() }),
            ("has", spec.resources().collect()),
            ("start", spec.start.iter().map(ToString::to_string).collect()),
            (
                "snapshot",
                hooks.iter().filter_map(|(key, hook)| Some(format!("{key}: {}", hook.as_ref()?))).collect(),
            ),
            ("nodes", spec.nodes.clone()),
            ("after", spec.after.clone()),
            ("with", spec.with.clone()),
            ("restarts", vec![format!("{} within an hour", spec.restarts)]),
        ];
        out.push('\n');
        let filled = lists.iter().filter(|(_, values)| !values.is_empty());
        out.extend(filled.map(|(key, values)| format!("{key:<10}{}\n", values.join(", "))));
    }
    if !service.history.is_empty() {
        let row =
            |run: &PastRun| vec![run.node.clone(), time(run.started), time(run.ended), run.reason.clone()];
        let rows: Vec<_> = service.history.iter().map(row).collect();
        out = out + "\n" + &table(&["RAN ON", "FROM", "TO", "WHY IT ENDED"], &rows);
    }
    out
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::fixture::Cluster;
    use blkrepl_cluster::service::Failures;
    use blkrepl_core::types::NodeId;

    use super::*;

    #[test]
    fn a_service_that_waits_names_the_nodes_that_it_is_barred_from() {
        let mut state = Cluster::pair().state;
        let failures = [(NodeId(1), Failures { count: 4, barred: true })].into();
        state.services.by_name.insert("db".into(), Service { enabled: true, failures, ..Service::default() });
        // A node that has died still counts as a host; a node that was stopped does not.
        for (hosts, rest) in [(&[1, 2][..], "a live node (n2)"), (&[1], "no other node may run it")] {
            state.services.hosts = hosts.iter().copied().map(NodeId).collect();
            let reason = ServiceView::all(&state).remove(0).reason.unwrap();
            assert!(reason.starts_with("it failed too often on n1") && reason.contains(rest), "{reason}");
            assert!(
                reason.contains("blkrepl service reset db") && !reason.contains("every node"),
                "{reason}"
            );
        }
    }
}
