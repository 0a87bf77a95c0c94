//! Keeps the peer sessions of one volume up: which peers this node dials, and when it redials.
//!
//! One task per peer with a higher node id. It dials until a session is up, then sleeps until the reactor says that the
//! session is lost, or until another path to the peer is in use. A peer that refuses or does not answer is tried again
//! with a growing pause; the reason is logged when it changes, not each time. The dials of all volumes take turns
//! in the [`Dialer`].

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use blkrepl_api::paths::Carries;
use blkrepl_cluster::ClusterState;
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_core::wire::Established;
use blkrepl_host::sync::lock;
use blkrepl_reactor::VolumeHandle;
use blkrepl_tls::{Channel, Protection};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::dialer::{DialError, Dialer};
use super::tls::Trust;
use crate::cluster::Cluster;
use crate::paths::Chosen;
use crate::peers::session::{self, REDIAL_INTERVAL_MAX, REDIAL_INTERVAL_MIN};

/// The dialing tasks of one volume. Cheap to clone.
#[derive(Clone)]
pub struct Redial(Arc<DialerState>);

struct DialerState {
    cluster: Arc<Cluster>,
    trust: Arc<Trust>,
    dialer: Arc<Dialer>,
    volume: VolumeId,
    handle: VolumeHandle,
    tasks: Mutex<BTreeMap<NodeId, (Arc<Notify>, AbortHandle)>>,
}

impl Redial {
    /// Dials no peer until [`follow`](Self::follow) names the replicas.
    pub fn start(
        cluster: Arc<Cluster>,
        trust: Arc<Trust>,
        dialer: Arc<Dialer>,
        volume: VolumeId,
        handle: VolumeHandle,
    ) -> Self {
        Self(Arc::new(DialerState { cluster, trust, dialer, volume, handle, tasks: Mutex::default() }))
    }

    /// Dials the replicas that cluster state names (those with a higher node id), and no others.
    pub fn follow(&self, state: &ClusterState) {
        let me = self.0.cluster.config.id;
        let Some(record) = state.volumes.get(&self.0.volume) else { return };
        let mut tasks = lock(&self.0.tasks);
        for peer in record.replicas.iter().map(|r| r.node).filter(|&n| n > me) {
            tasks.entry(peer).or_insert_with(|| {
                let lost = Arc::new(Notify::new());
                let task = self.0.dialer.runtime.spawn(Arc::clone(&self.0).keep_up(peer, Arc::clone(&lost)));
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
    pub fn lost(&self, node: NodeId) {
        let tasks = lock(&self.0.tasks);
        if let Some((lost, _)) = tasks.get(&node) {
            lost.notify_one();
        }
    }

    /// Stops all dialing tasks.
    pub fn end(&self) {
        let tasks = lock(&self.0.tasks);
        tasks.values().for_each(|(_, task)| task.abort());
    }
}

impl DialerState {
    async fn keep_up(self: Arc<Self>, peer: NodeId, lost: Arc<Notify>) {
        let mut pause = REDIAL_INTERVAL_MIN;
        // Why the peer has refused the last dial.
        let mut refused = None;
        // The last session still runs, on a path that is no longer in use. It stays until a new one replaces it.
        let mut replaces = false;
        loop {
            let chosen = self.choose(peer);
            let dialled = tokio::select! {
                dialled = self.dial(peer, &chosen.address, replaces, refused.is_some()) => dialled,
                () = chosen.outdated() => continue,
            };
            match dialled {
                Ok((established, socket, copy)) => {
                    let is_plain = matches!(socket.protection, Protection::None);
                    self.hand_over(established, socket, &chosen.address);
                    pause = REDIAL_INTERVAL_MIN;
                    refused = None;
                    let successor = if replaces { copy.as_ref() } else { None };
                    replaces = tokio::select! {
                        () = end_of_session(&lost, successor) => false,
                        () = self.end_when_secured(if is_plain { copy.as_ref() } else { None }) => false,
                        () = chosen.outdated() => true,
                    };
                    if !replaces {
                        // Pause before redialing, so that a peer that closes every session does not keep both ends
                        // busy.
                        tokio::time::sleep(REDIAL_INTERVAL_MIN).await;
                    }
                }
                Err(error) => {
                    let before = refused.take();
                    let news = match error {
                        DialError::Unanswered(news) => news,
                        DialError::Refused(why) => {
                            refused = Some(why);
                            if refused == before { None } else { refused.clone() }
                        }
                    };
                    if let Some(reason) = news {
                        let state = self.cluster.state();
                        let volume = state.volumes.get(&self.volume).map(|volume| volume.name.as_str());
                        tracing::info!(volume, "no session to {}: {reason}", state.node_label(peer));
                    }
                    let _in_time = tokio::time::timeout(pause, chosen.outdated()).await;
                    pause = (pause * 2).min(REDIAL_INTERVAL_MAX);
                }
            }
        }
    }

    /// Gives the reactor the session, and a way to dial a link on the same path.
    fn hand_over(&self, peer: Established, socket: Channel, address: &str) {
        match session::local_end(self.cluster.me(), &self.cluster.state(), self.volume) {
            Some(local) => {
                let dial_link = super::link::dialer(&self.trust, &self.handle, address, &local, peer.node);
                self.handle.peer_dialed(peer, socket, dial_link);
            }
            None => self.handle.peer_connected(peer, socket),
        }
    }

    /// The path on which `peer` is dialed now.
    fn choose(&self, peer: NodeId) -> Chosen {
        let state = self.cluster.state();
        let preferred = state.nodes.get(&peer).map_or("", |record| &record.addrs.peer);
        self.cluster.paths.choose(peer, Carries::Replication, preferred)
    }

    /// Shuts down a session without TLS once the cluster requires TLS. Never returns: the reactor reports the session's
    /// end.
    async fn end_when_secured(&self, plain: Option<&OwnedFd>) {
        let mut states = self.cluster.control.cluster_state();
        if let Some(socket) = plain {
            let _watching = self.dialer.watching.lock().await;
            if states.wait_for(|_| self.trust.is_required()).await.is_ok() {
                let _gone = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
            }
        }
        std::future::pending().await
    }

    /// Opens a session to `peer`. Also returns a duplicate of the socket if the session `replaces` another one, or has
    /// no TLS.
    async fn dial(
        &self,
        peer: NodeId,
        address: &str,
        replaces: bool,
        was_refused: bool,
    ) -> Result<(Established, Channel, Option<OwnedFd>), DialError> {
        let refused = |why: &str| DialError::Refused(why.into());
        let local = {
            let state = self.cluster.state();
            state.nodes.get(&peer).ok_or_else(|| refused("the node is not in the cluster"))?;
            session::local_end(self.cluster.me(), &state, self.volume)
        };
        let local = local.ok_or_else(|| refused("the cluster is not formed"))?;
        let dial = || session::dial(&self.trust, address, &local, peer);
        let (established, socket) = self.dialer.in_turn(address, was_refused, dial).await?;
        session::check_incarnation(&self.cluster.state(), established.node, established.incarnation)
            .map_err(|why| refused(&why.text))?;
        let copy = (replaces || matches!(socket.protection, Protection::None)).then(|| socket.fd.try_clone());
        Ok((established, socket, copy.transpose().map_err(|error| refused(&error.to_string()))?))
    }
}

/// Waits until the reactor reports the end of the session. If the session is the `successor` of another one, a
/// report may be about that other session, which the peer closes. The reactor shuts a socket down before it reports.
async fn end_of_session(lost: &Notify, successor: Option<&OwnedFd>) {
    lost.notified().await;
    let is_open = |socket: &OwnedFd| {
        let mut asked = [PollFd::new(socket, PollFlags::RDHUP)];
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut asked, Some(&at_once)) == Ok(0)
    };
    while successor.is_some_and(is_open) {
        lost.notified().await;
    }
}
