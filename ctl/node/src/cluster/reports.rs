//! What a node reports about its own replicas, to `status` and to other nodes.

use std::collections::BTreeMap;

use blkrepl_api::Traffic;
use blkrepl_api::paths::RouteView;
use blkrepl_api::protection::PointsSummary;
use blkrepl_api::security::NodeTlsView;
use blkrepl_api::verify::{Summary, Version};
use blkrepl_cluster::mirrors::Role;
use blkrepl_core::tally::Histogram;
use blkrepl_core::types::{NodeId, ReplicaStatus, VolumeId};
use blkrepl_disks::pool::capacity::Capacity;
use blkrepl_mirror::Report;
use blkrepl_reactor::Meters;
use serde::{Deserialize, Serialize};

/// A node's status report on its replica of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnReplica {
    pub volume: VolumeId,
    /// The replica's status; `None` if it does not run.
    pub status: Option<ReplicaStatus>,
    /// Why the replica does not run.
    pub failure: Option<String>,
    /// Counters of the clients' requests; `None` if the replica does not run, or its node runs an earlier release.
    #[serde(default)]
    pub traffic: Option<Traffic>,
    /// What the snapshot space holds; only from a primary that has read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub points: Option<PointsSummary>,
}

impl OwnReplica {
    /// The report of a replica that does not run.
    pub(crate) fn idle(volume: VolumeId, failure: Option<String>) -> Self {
        Self { volume, status: None, failure, traffic: None, points: None }
    }

    /// The report of a replica that runs, or has run.
    pub(crate) fn running(
        volume: VolumeId,
        status: ReplicaStatus,
        failure: Option<String>,
        meters: &Meters,
    ) -> Self {
        let [reads, writes, flushes] = [&meters.reads, &meters.writes, &meters.flushes].map(Histogram::read);
        let traffic = Traffic {
            reads: reads.count(),
            writes: writes.count(),
            flushes: flushes.count(),
            read_bytes: meters.read_bytes.get(),
            written_bytes: meters.written_bytes.get(),
            read_us: reads.sum_ns / 1000,
            write_us: writes.sum_ns / 1000,
            flush_us: flushes.sum_ns / 1000,
        };
        Self { volume, status: Some(status), failure, traffic: Some(traffic), points: None }
    }
}

/// A node's status report on all its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnReplicas {
    /// One report for each replica on the node.
    pub replicas: Vec<OwnReplica>,
    /// The node's summaries of the verifications of its volumes.
    #[serde(default)]
    pub verified: Vec<(VolumeId, Version, Summary)>,
    /// The node's storage, and where its replicas lie; `None` from a node of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<Capacity>,
    /// From the Raft leader: why volumes without a live primary stay without one.
    pub blocked: Vec<(VolumeId, String)>,
    /// Nodes that are refused because of their release, with the reason, as far as this node knows.
    #[serde(default)]
    pub refused: BTreeMap<NodeId, String>,
    /// Counters of the node's NBD clients since its start, by name; empty from a node of an earlier release.
    #[serde(default)]
    pub clients: BTreeMap<String, u64>,
    /// The flush latency of the node's control store, in milliseconds; `None` if it is not known.
    #[serde(default)]
    pub flush_ms: Option<u64>,
    /// The node's TLS status; `None` from a node of an earlier release.
    #[serde(default)]
    pub tls: Option<NodeTlsView>,
    /// Refused connections since the node's start, counted by reason.
    #[serde(default)]
    pub refusals: BTreeMap<String, u64>,
    /// The node's paths to the nodes that have a second address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteView>,
    /// Whether the node has a lease; `None` from a node of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_lease: Option<bool>,
    /// What the node knows of the links of mirrors, by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, LinkReport>,
}

/// What a node knows of the link of a mirror. It is lost when the node stops.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LinkReport {
    /// The number of the session that runs on the node.
    pub session: Option<u64>,
    /// The congestion control of that session's connection.
    pub congestion: Option<String>,
    /// When the node's last session or attempt has failed, in milliseconds since 1970, and why.
    pub failure: Option<(u64, String)>,
    /// From the leader: the role that does not end, and why.
    pub stuck: Option<(Role, String)>,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub report: Report,
}

impl OwnReplicas {
    pub(crate) fn of(&self, volume: VolumeId) -> Option<&OwnReplica> {
        self.replicas.iter().find(|r| r.volume == volume)
    }
}
