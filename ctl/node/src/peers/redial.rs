//! Keeps the peer sessions of one volume up: which peers this node dials, and when it redials.
//!
//! One task per peer with a higher node id. It dials until a session is up, then sleeps until the reactor says that the
//! session is lost. A peer that refuses or does not answer is tried again with a growing pause; the reason is logged
//! when it changes, not each time.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};

use blkrepl_api::Refusal;
use blkrepl_cluster::ClusterState;
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_core::wire::Established;
use blkrepl_host::task;
use blkrepl_reactor::VolumeHandle;
use blkrepl_tls::{Channel, Protection};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::tls::Trust;
use crate::cluster::Cluster;
use crate::peers::session::{self, REDIAL_INTERVAL_MAX, REDIAL_INTERVAL_MIN};

/// The dialing tasks of one volume. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Redial(Arc<DialerState>);

struct DialerState {
    cluster: Arc<Cluster>,
    trust: Arc<Trust>,
    volume: VolumeId,
    handle: VolumeHandle,
    tasks: Mutex<BTreeMap<NodeId, (Arc<Notify>, AbortHandle)>>,
}

impl Redial {
    /// Dials no peer until [`follow`](Self::follow) names the replicas.
    pub(crate) fn start(
        cluster: Arc<Cluster>,
        trust: Arc<Trust>,
        volume: VolumeId,
        handle: VolumeHandle,
    ) -> Self {
        Self(Arc::new(DialerState { cluster, trust, volume, handle, tasks: Mutex::default() }))
    }

    /// Dials the replicas that cluster state names (those with a higher node id), and no others.
    pub(crate) fn follow(&self, state: &ClusterState) {
        let me = self.0.cluster.config.id;
        let Some(record) = state.volumes.get(&self.0.volume) else { return };
        let mut tasks = self.0.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        for peer in record.replicas.iter().map(|r| r.node).filter(|&n| n > me) {
            tasks.entry(peer).or_insert_with(|| {
                let lost = Arc::new(Notify::new());
                let task = task::spawn(Arc::clone(&self.0).keep_up(peer, Arc::clone(&lost)));
                (lost, task.abort_handle())
            });
        }
        tasks.retain(|peer, (_, task)| {
            let keep = record.replica(*peer).is_some();
            if !keep {
                task.abort();
            }
            keep
        });
    }

    /// Tells the dialing task that its session to `node` has ended, so that it redials.
    pub(crate) fn lost(&self, node: NodeId) {
        let tasks = self.0.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((lost, _)) = tasks.get(&node) {
            lost.notify_one();
        }
    }

    /// Stops all dialing tasks.
    pub(crate) fn end(&self) {
        let tasks = self.0.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        tasks.values().for_each(|(_, task)| task.abort());
    }
}

impl DialerState {
    async fn keep_up(self: Arc<Self>, peer: NodeId, lost: Arc<Notify>) {
        let mut pause = REDIAL_INTERVAL_MIN;
        let mut said = String::new();
        loop {
            match self.dial(peer).await {
                Ok((established, socket, plain)) => {
                    self.handle.peer_connected(established.node, established.incarnation, socket);
                    (pause, said) = (REDIAL_INTERVAL_MIN, String::new());
                    tokio::select! {
                        () = lost.notified() => {}
                        () = self.end_when_secured(plain) => {}
                    }
                    // Pause before redialing, so that a peer that closes every session does not keep both ends busy.
                    tokio::time::sleep(REDIAL_INTERVAL_MIN).await;
                }
                Err(reason) => {
                    if reason.text != said {
                        let state = self.cluster.state();
                        let volume = state.volumes.get(&self.volume).map(|volume| volume.name.as_str());
                        tracing::info!(volume, "no session to {}: {reason}", state.node_label(peer));
                        said = reason.text;
                    }
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(REDIAL_INTERVAL_MAX);
                }
            }
        }
    }

    /// Shuts down a session without TLS once the cluster requires TLS. Never returns: the reactor reports the session's
    /// end.
    async fn end_when_secured(&self, plain: Option<OwnedFd>) {
        let mut states = self.cluster.control.cluster_state();
        if let Some(socket) = plain
            && states.wait_for(|_| self.trust.is_required()).await.is_ok()
        {
            let _gone = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
        }
        std::future::pending().await
    }

    /// Opens a session to `peer`. For a session without TLS, also returns a duplicate of the socket, with which the
    /// session is shut down once the cluster requires TLS.
    async fn dial(&self, peer: NodeId) -> Result<(Established, Channel, Option<OwnedFd>), Refusal> {
        let state = self.cluster.state();
        let record = state.nodes.get(&peer).ok_or("the node is not in the cluster")?;
        let local =
            session::local_end(self.cluster.me(), &state, self.volume).ok_or("the cluster is not formed")?;
        let (established, socket) =
            session::dial(&self.trust, &record.addrs.peer, &local, peer).await.map_err(|e| e.to_string())?;
        session::check_incarnation(&self.cluster.state(), established.node, established.incarnation)?;
        let plain = matches!(socket.protection, Protection::None).then(|| socket.fd.try_clone());
        Ok((established, socket, plain.transpose().map_err(|e| e.to_string())?))
    }
}
