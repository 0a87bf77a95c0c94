//! What a node reports about its own replicas, to `status` and to other nodes.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::Traffic;
use blkrepl_api::devices::DeviceTrouble;
use blkrepl_api::paths::RouteView;
use blkrepl_api::protection::PointsSummary;
use blkrepl_api::security::{NodeTlsView, SharedCertificate};
use blkrepl_api::storage::PlaceView;
use blkrepl_api::verify::{Summary, Version};
use blkrepl_cluster::mirrors::Role;
use blkrepl_core::tally::Histogram;
use blkrepl_core::types::{Incarnation, NodeId, ReplicaStatus, VolumeId};
use blkrepl_disks::pool::capacity::Capacity;
use blkrepl_mirror::Report;
use blkrepl_reactor::Meters;
use serde::{Deserialize, Serialize};

/// A node's status report on its replica of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnReplica {
    /// The replica's volume.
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
    /// True if the replica runs on new files, which have got no data yet.
    pub fn is_blank(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.is_blank)
    }

    /// The report of a replica that does not run.
    pub fn idle(volume: VolumeId, failure: Option<String>) -> Self {
        Self { volume, status: None, failure, traffic: None, points: None }
    }

    /// The report of a replica that runs, or has run.
    pub fn running(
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

/// A node's status report on itself, and on all or some of its replicas. Look-ups need it [sorted](Self::sort).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnReplicas {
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
    /// From the Raft leader: what the volumes wait for that differ from their wishes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waits: Vec<(VolumeId, String)>,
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
    /// The node's incarnation, which may not be registered yet; `None` from a node of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<Incarnation>,
    /// The node's sentry ends again and again, or cannot be started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_sentry: bool,
    /// Why nothing can be written to the node's directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dir_fault: Option<String>,
    /// The devices of the node's machine that need an operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub troubled_devices: Vec<DeviceTrouble>,
    /// The clients whose certificate has expired, and that still have an NBD connection to the node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub expired_clients: BTreeSet<String>,
    /// The certificates that may write to a volume on the node from several addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_certificates: Vec<SharedCertificate>,
}

/// What a node knows of the link of a mirror. It is lost when the node stops.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    /// The number of the session that runs on the node.
    pub session: Option<u64>,
    /// The congestion control of that session's connection.
    pub congestion: Option<String>,
    /// When the node's last session or attempt has failed, in milliseconds since 1970, and why.
    pub failure: Option<(u64, String)>,
    /// From the leader: the role that does not end, and why.
    pub stuck: Option<(Role, String)>,
    /// Bytes sent to the far site.
    pub sent_bytes: u64,
    /// Bytes received from the far site.
    pub received_bytes: u64,
    /// What the mirror's protocol reports.
    pub report: Report,
    /// The age of the recovery point, if the node knows one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age: Option<RecoveryAge>,
}

/// The age of a recovery point, as a node has measured it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryAge {
    /// The time that the mirror's record gives the point.
    pub time: u64,
    /// The age in seconds.
    pub age_s: u64,
    /// For how many of these seconds the node has known the point. The rest is by the wall clock.
    pub watched_s: u64,
}

impl OwnReplicas {
    /// The report on this volume's replica.
    pub fn of(&self, volume: VolumeId) -> Option<&OwnReplica> {
        find(&self.replicas, volume, |replica| replica.volume)
    }

    /// Where this volume's replica lies.
    pub fn place(&self, volume: VolumeId) -> Option<&PlaceView> {
        find(&self.capacity.as_ref()?.places, volume, |place| place.0).map(|(_, place)| place)
    }

    /// The version and the summary of this volume's verification record.
    pub fn verification(&self, volume: VolumeId) -> Option<&(VolumeId, Version, Summary)> {
        find(&self.verified, volume, |verified| verified.0)
    }

    /// Why this volume is blocked on the node, if it is.
    pub fn why_blocked(&self, volume: VolumeId) -> Option<&String> {
        find(&self.blocked, volume, |blocked| blocked.0).map(|(_, why)| why)
    }

    /// What this volume waits for, if the node leads and the volume differs from its wish.
    pub fn waits_of(&self, volume: VolumeId) -> Option<&String> {
        find(&self.waits, volume, |wait| wait.0).map(|(_, what)| what)
    }

    /// Sorts the lists by volume.
    pub fn sort(&mut self) {
        self.replicas.sort_by_key(|replica| replica.volume);
        self.verified.sort_by_key(|verified| verified.0);
        self.blocked.sort_by_key(|blocked| blocked.0);
        self.waits.sort_by_key(|wait| wait.0);
        self.capacity.iter_mut().for_each(|capacity| capacity.places.sort_by_key(|place| place.0));
    }

    /// Drops what is said about the replicas of other volumes.
    pub fn keep(&mut self, volumes: &BTreeSet<VolumeId>) {
        self.replicas.retain(|replica| volumes.contains(&replica.volume));
        self.blocked.retain(|blocked| volumes.contains(&blocked.0));
        self.waits.retain(|wait| volumes.contains(&wait.0));
        self.verified.retain(|verified| volumes.contains(&verified.0));
        self.capacity.iter_mut().for_each(|all| all.places.retain(|place| volumes.contains(&place.0)));
    }

    /// Adds the replicas of a further report of the same node.
    pub(super) fn append(&mut self, page: Self) {
        self.replicas.extend(page.replicas);
        self.blocked.extend(page.blocked);
        self.waits.extend(page.waits);
        self.verified.extend(page.verified);
        if let Some((all, page)) = self.capacity.as_mut().zip(page.capacity) {
            all.places.extend(page.places);
        }
    }
}

fn find<T>(sorted: &[T], volume: VolumeId, key: impl Fn(&T) -> VolumeId) -> Option<&T> {
    sorted.get(sorted.partition_point(|one| key(one) < volume)).filter(|one| key(one) == volume)
}
