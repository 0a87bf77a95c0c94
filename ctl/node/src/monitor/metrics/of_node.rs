//! The metrics that concern no volume: control plane, clients, certificates, services and events.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use blkrepl_api::paths::PathState;
use blkrepl_api::services::{ServiceState, ServiceView};
use blkrepl_api::word;
use blkrepl_cluster::ClusterState;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::reports::OwnReplicas;
use blkrepl_membership::events::{EVENTS_BATCH_MAX, EventLog};
use blkrepl_raft::Counts;

use super::sheet::Sheet;

const SERVICE_STATES: [ServiceState; 7] = [
    ServiceState::Stopped,
    ServiceState::Waiting,
    ServiceState::Starting,
    ServiceState::Running,
    ServiceState::Migrating,
    ServiceState::Stopping,
    ServiceState::Failed,
];

pub(super) fn fill(
    sheet: &mut Sheet,
    cluster: &Cluster,
    state: &ClusterState,
    own: &OwnReplicas,
    counts: &Counts,
) {
    let cluster_id = state.cluster.map(|id| id.to_string()).unwrap_or_default();
    let info = [
        ("kind", cluster.config.kind.word()),
        ("version", env!("CARGO_PKG_VERSION")),
        ("cluster_id", &cluster_id),
    ];
    sheet.flag("node_info", &info, true, "What this node is; always 1.");
    sheet.counter(
        "node_starts",
        &[],
        cluster.incarnation().boot as f64,
        "Starts of this node's process, ever.",
    );
    control_plane(sheet, cluster, counts);
    paths(sheet, own);
    clients(sheet, own);
    certificates(sheet, state, own);
    services(sheet, state, &cluster.config.name);
}

fn control_plane(sheet: &mut Sheet, cluster: &Cluster, counts: &Counts) {
    sheet.flag(
        "lease_valid",
        &[],
        cluster.has_service_lease(),
        "1 if a quorum has confirmed this node's right to serve.",
    );
    sheet.flag(
        "leader",
        &[],
        cluster.control.leader() == Some(cluster.config.id),
        "1 if this node leads the cluster.",
    );
    let help = "Elections of a leader in this cluster, ever, as far as this node knows: its Raft term.";
    sheet.counter("elections", &[], counts.term as f64, help);
    let help = "Time for a flush of the cluster state; one observation for each write to it.";
    sheet.histogram("control_flush_duration_seconds", &[], counts.flushes, help);
    let help = "Median of the cluster state's last nine flush times, however long ago.";
    sheet.gauge("control_flush_recent_seconds", &[], cluster.control.flush_time().as_secs_f64(), help);
}

fn paths(sheet: &mut Sheet, own: &OwnReplicas) {
    for route in &own.routes {
        let carries = word(route.carries);
        for (name, path) in ["preferred", "fallback"].into_iter().zip(route.paths()) {
            let labels = [("peer", route.to.as_str()), ("carries", carries.as_str()), ("path", name)];
            let help = "1 if this path to a node with two addresses works steadily.";
            sheet.flag("path_up", &labels, path.state == PathState::Up, help);
            sheet.flag(
                "path_in_use",
                &labels,
                path.address == route.in_use(),
                "1 if the traffic takes this path.",
            );
        }
    }
}

fn clients(sheet: &mut Sheet, own: &OwnReplicas) {
    for (kind, count) in &own.clients {
        let count = *count as f64;
        match kind.as_str() {
            "open" => sheet.gauge("nbd_connections", &[], count, "Open connections of NBD clients."),
            "accepted" => {
                sheet.counter("nbd_accepted", &[], count, "Connections of NBD clients that were accepted.")
            }
            _ => {
                let help =
                    "NBD requests that failed, and connections that were refused or closed for a fault.";
                sheet.counter("nbd_errors", &[("kind", kind)], count, help);
            }
        }
    }
    for (reason, count) in &own.refusals {
        let help = "Nodes, clients and users that were turned away.";
        sheet.counter("refusals", &[("reason", reason)], *count as f64, help);
    }
}

fn certificates(sheet: &mut Sheet, state: &ClusterState, own: &OwnReplicas) {
    let text = own.tls.as_ref().and_then(|tls| tls.certificate_ends.as_deref());
    if let Some(end) =
        text.and_then(|end| humantime::parse_rfc3339(end).ok()?.duration_since(UNIX_EPOCH).ok())
    {
        let help = "When this node's certificate ends, unless it is renewed.";
        sheet.gauge("node_certificate_expiry_timestamp_seconds", &[], end.as_secs_f64(), help);
    }
    for (name, client) in state.security.iter().flat_map(|security| &security.clients) {
        if let Some(end) = client.expires {
            let help = "When a client's certificate ends.";
            sheet.gauge("client_certificate_expiry_timestamp_seconds", &[("client", name)], end as f64, help);
        }
    }
}

fn services(sheet: &mut Sheet, state: &ClusterState, me: &str) {
    for view in ServiceView::all(state) {
        let service = ("service", view.name.as_str());
        for state in SERVICE_STATES {
            let help = "1 for the state that a service is in.";
            sheet.flag("service_state", &[service, ("state", &word(state))], view.state == state, help);
        }
        sheet.flag("service_here", &[service], view.nodes().contains(&me), "1 if this node has a service.");
        let failures = view.failures.iter().map(|failures| f64::from(failures.count)).fold(0.0, |a, b| a + b);
        sheet.gauge(
            "service_failures",
            &[service],
            failures,
            "Failures of a service on record, on all nodes.",
        );
    }
}

/// The node's events, counted by kind as they are read from its ring.
#[derive(Default)]
pub(super) struct EventCounts {
    read: u64,
    by_kind: BTreeMap<String, u64>,
}

impl EventCounts {
    pub(super) fn fill(&mut self, sheet: &mut Sheet, events: &EventLog) {
        let mut count = EVENTS_BATCH_MAX;
        while count == EVENTS_BATCH_MAX {
            let batch = events.after(self.read);
            count = batch.len();
            for event in batch {
                self.read = event.seq;
                *self.by_kind.entry(event.kind.into()).or_default() += 1;
            }
        }
        for (kind, count) in &self.by_kind {
            sheet.counter(
                "events",
                &[("kind", kind)],
                *count as f64,
                "What `blkrepl events --local` shows on this node.",
            );
        }
    }
}
