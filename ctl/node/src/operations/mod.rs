//! Carries out the requests of operators, and the calls of other nodes. The file of an operation holds both the calling
//! side and the handlers of its calls.
//!
//! The node whose admin socket was asked leads the operation. Where a step has to happen on another node (a move
//! starts at the primary; a new volume's first files are created on its first member), it calls that node. Every check
//! here only gives a better answer sooner: the control plane and the core check again and have the last word.

pub(crate) mod backup;
pub(crate) mod blank;
pub(crate) mod clone;
pub(crate) mod doctor;
pub(crate) mod events;
mod failover;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod hosts;
pub(crate) mod lease;
pub(crate) mod log;
pub(crate) mod maintenance;
pub(crate) mod mirror;
pub(crate) mod node;
pub(crate) mod notify;
pub(crate) mod order;
pub(crate) mod outcome;
mod poll;
pub(crate) mod pools;
pub(crate) mod reload;
pub(crate) mod retire;
pub(crate) mod security;
pub(crate) mod senders;
pub(crate) mod services;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod volume;
pub(crate) mod why;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use blkrepl_api::Refusal;
use blkrepl_cluster::ClusterState;
use blkrepl_core::types::VolumeId;
use blkrepl_host::config::live::LiveConfig;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::reports::{OwnReplica, OwnReplicas};
use blkrepl_membership::events::EventLog;
use blkrepl_membership::peers::tls::Trust;
use blkrepl_nbd::Misbehaviour;
use blkrepl_replicas::exports::attachments::{Attachments, revocation, twins};
use blkrepl_replicas::volumes::Volumes;
use blkrepl_replicas::volumes::verify::Verifications;

use crate::backups::jobs::Jobs;
use crate::notify::Notifier;

/// The parts of the node that the operations use. The fields are private, so the modules above `operations` can use
/// this struct only to run an operation. A function that needs only the cluster takes a [`Cluster`] instead.
pub(crate) struct Operations {
    config: Arc<LiveConfig>,
    cluster: Arc<Cluster>,
    trust: Arc<Trust>,
    events: Arc<EventLog>,
    volumes: Arc<Volumes>,
    verifications: Verifications,
    reservations: volume::reservation::Reservations,
    preparations: volume::snapshot_space::Preparations,
    holds: snapshot::Holds,
    heartbeats: hosts::Heartbeats,
    senders: senders::Senders,
    backup_jobs: Arc<Jobs>,
    links: mirror::Links,
    paged_changes: mirror::PagedChanges,
    attachments: Arc<Attachments>,
    notifier: Arc<Notifier>,
    foresight: status::foresight::Foresight,
    freezes: snapshot::freeze::Freezes,
    /// While this node leads: what the volumes wait for that differ from their wishes.
    pub(crate) waits: Mutex<Vec<(VolumeId, String)>>,
    /// Counters of the NBD clients' connections and errors; `None` on a witness.
    clients: Option<Arc<Misbehaviour>>,
}

impl Operations {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        trust: &Arc<Trust>,
        events: &Arc<EventLog>,
        volumes: &Arc<Volumes>,
        attachments: &Arc<Attachments>,
        notifier: &Arc<Notifier>,
        clients: Option<Arc<Misbehaviour>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: Arc::clone(&cluster.config),
            cluster: Arc::clone(cluster),
            trust: Arc::clone(trust),
            events: Arc::clone(events),
            volumes: Arc::clone(volumes),
            verifications: Verifications::load(&cluster.config.dir),
            reservations: volume::reservation::Reservations::default(),
            preparations: volume::snapshot_space::Preparations::default(),
            holds: snapshot::Holds::default(),
            heartbeats: hosts::Heartbeats::default(),
            senders: senders::Senders::default(),
            backup_jobs: Jobs::new(),
            links: mirror::Links::default(),
            paged_changes: mirror::PagedChanges::default(),
            attachments: Arc::clone(attachments),
            notifier: Arc::clone(notifier),
            foresight: status::foresight::Foresight::default(),
            freezes: snapshot::freeze::Freezes::default(),
            waits: Mutex::default(),
            clients,
        })
    }

    /// The cluster state as applied here.
    fn state(&self) -> Arc<ClusterState> {
        self.cluster.state()
    }

    /// This node's report on all its replicas.
    pub(crate) fn own_replicas(&self) -> OwnReplicas {
        let mut own = self.report_with(self.volumes.reports(|_| true));
        own.sort();
        own
    }

    /// This node's report on its replicas of these volumes.
    fn own_replicas_of(&self, volumes: &BTreeSet<VolumeId>) -> OwnReplicas {
        let mut own = self.report_with(self.volumes.reports(|volume| volumes.contains(volume)));
        own.keep(volumes);
        own
    }

    fn report_with(&self, replicas: Vec<OwnReplica>) -> OwnReplicas {
        let control = &self.cluster.control;
        let flush = control.flush_time();
        OwnReplicas {
            replicas,
            run: Some(self.cluster.incarnation()),
            lacks_sentry: self.cluster.lacks_sentry.load(Ordering::Relaxed),
            dir_fault: lock(&self.cluster.dir_fault).clone(),
            troubled_devices: lock(&self.cluster.troubled_devices).clone(),
            expired_clients: revocation::expired_clients(&self.attachments),
            shared_certificates: twins::shared_certificates(&self.attachments),
            capacity: Some(self.volumes.capacity()),
            blocked: control.leader_view().map(|v| v.blocked.into_iter().collect()).unwrap_or_default(),
            waits: lock(&self.waits).clone(),
            refused: control.refused(),
            clients: self.clients.as_ref().map(|clients| clients.counts()).unwrap_or_default(),
            flush_ms: if flush.is_zero() { None } else { u64::try_from(flush.as_millis()).ok() },
            tls: Some(self.trust.view()),
            refusals: self.trust.refusals.counts(),
            routes: self.cluster.paths.views(),
            has_lease: Some(self.cluster.has_lease()),
            links: self.links.reports(&self.state()),
            verified: self.verifications.summaries(),
        }
    }

    /// Runs `work` on a thread that may block.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let ops = Arc::clone(self);
        let done = task::spawn_blocking(move || work(&ops)).await;
        done.unwrap_or_else(|_| Err(Refusal::failed(format!("{} panicked; see its log", self.config.name))))
    }
}
