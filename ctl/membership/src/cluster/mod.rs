//! This node's access to the cluster: the replicated state, the lease, commands to Raft, and calls to other nodes.

pub mod asker;
pub mod calls;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
pub mod lookup;
pub mod meant;
pub mod pages;
mod quorum;
pub mod reports;
pub mod rpc;
mod submit;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use blkrepl_api::devices::DeviceTrouble;
use blkrepl_cluster::service::lease_end;
use blkrepl_cluster::{ClusterState, LeaseSnapshot, VolumeRecord};
use blkrepl_core::types::{Incarnation, LogIndex, Member, VolumeId};
use blkrepl_host::config::live::LiveConfig;
use blkrepl_raft::{Control, boot_time};

use crate::paths::Paths;
use calls::Responder;

/// How long to wait for a newly started incarnation to be registered. An election may have to come first.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's handle on the cluster state, its lease, Raft and the other nodes.
pub struct Cluster {
    /// This node's `node.toml`.
    pub config: Arc<LiveConfig>,
    /// The running Raft node.
    pub control: Control,
    /// Which of its two addresses another node is reached at.
    pub paths: Paths,
    /// The sentry ends again and again, or cannot be started.
    pub lacks_sentry: AtomicBool,
    /// Why nothing can be written to the node's directory.
    pub dir_fault: Mutex<Option<String>>,
    /// The devices of this machine that need an operator.
    pub troubled_devices: Mutex<Vec<DeviceTrouble>>,
    stopping: AtomicBool,
    last_probe: quorum::LastProbe,
    /// Answers the calls to this node. Weak, because the responder holds the cluster.
    responder: OnceLock<Weak<dyn Responder>>,
}

impl Cluster {
    /// True while this node does the leader's periodic work.
    pub fn leads(&self) -> bool {
        self.control.leader() == Some(self.config.id) && self.has_lease() && !self.is_stopping()
    }

    /// A handle that answers no call of another node before [`Self::set_responder`].
    pub fn new(config: Arc<LiveConfig>, control: Control, paths: Paths) -> Arc<Self> {
        Arc::new(Self {
            config,
            control,
            paths,
            lacks_sentry: AtomicBool::new(false),
            dir_fault: Mutex::default(),
            troubled_devices: Mutex::default(),
            stopping: AtomicBool::new(false),
            last_probe: quorum::LastProbe::default(),
            responder: OnceLock::new(),
        })
    }

    /// This node's id and incarnation.
    pub fn me(&self) -> Member {
        Member { node: self.config.id, incarnation: self.incarnation() }
    }

    /// The incarnation of this process.
    pub fn incarnation(&self) -> Incarnation {
        self.control.incarnation()
    }

    /// Cluster state as applied here.
    pub fn state(&self) -> Arc<ClusterState> {
        self.control.cluster_state().borrow().clone()
    }

    /// Waits until the entry at a log index is applied here; false if that takes longer than `limit`.
    pub async fn applied(&self, index: LogIndex, limit: Duration) -> bool {
        let mut states = self.control.cluster_state();
        let shown = states.wait_for(|state| state.applied >= index);
        matches!(tokio::time::timeout(limit, shown).await, Ok(Ok(_)))
    }

    /// Waits a limited time until the cluster state records the incarnation `run`, or a newer one. A node answers
    /// requests before its incarnation is recorded, but until then the cluster refuses any command that names that
    /// incarnation.
    pub async fn wait_registered(&self, run: Member) {
        let mut states = self.control.cluster_state();
        let known = states.wait_for(|state| state.newest(run.node) >= Some(run.incarnation));
        let _refused_later = tokio::time::timeout(REGISTER_TIMEOUT, known).await;
    }

    /// Whether this node holds a valid lease.
    pub fn has_lease(&self) -> bool {
        self.control.leases().borrow().until > boot_time()
    }

    /// Whether this node has begun to stop.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Gives cluster state and lease to `act`, now and whenever one of them changes, until the control plane ends.
    pub async fn at_each_change(&self, mut act: impl FnMut(&Arc<ClusterState>, &LeaseSnapshot)) {
        let mut states = self.control.cluster_state();
        let mut leases = self.control.leases();
        loop {
            // Read the lease before the state, so that the state is at least as new as the lease.
            let lease = leases.borrow_and_update().clone();
            let state = states.borrow_and_update().clone();
            act(&state, &lease);
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                changed = leases.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Waits until the volume's record in the local cluster state satisfies `shown`; false if that takes longer than
    /// `limit`.
    pub async fn wait_for(
        &self,
        volume: VolumeId,
        limit: Duration,
        mut shown: impl FnMut(&VolumeRecord) -> bool,
    ) -> bool {
        let mut states = self.control.cluster_state();
        let wait = states.wait_for(|s| s.volumes.get(&volume).is_some_and(&mut shown));
        matches!(tokio::time::timeout(limit, wait).await, Ok(Ok(_)))
    }

    /// Whether this node holds a valid service lease. If so, its copy of the services' state is at most a few seconds
    /// old.
    pub fn has_service_lease(&self) -> bool {
        lease_end(&self.control.leases().borrow()).is_some_and(|end| boot_time() < end)
    }

    /// Marks the node as stopping: [`Self::is_stopping`] returns true from then on.
    pub fn begin_stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }
}
