//! What a node with TLS does by itself: it renews its certificate, enters the keys of a new cluster in cluster state,
//! switches to the next authority, and asks about nodes that it does not know.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::security::{Security, SecurityOp};
use blkrepl_engine::control::{ClusterOp, Level};
use tokio::time::sleep;

use super::Trust;
use crate::node::daemon::Node;

/// Longest time between two looks at the certificate. A clock that is set may make it invalid at once.
const LOOK_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Shortest time between two rounds of questions about the members.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two tries to enter the keys.
const ENTER_PAUSE: Duration = Duration::from_millis(50);

/// Runs until the task is dropped.
pub async fn run(node: Arc<Node>) {
    tokio::join!(
        renew(&node.trust),
        enter_keys(&node),
        switch(&node),
        ask_whether_removed(&node),
        ask_about_unknown(&node.trust)
    );
}

/// A certificate is renewed after a third of its life. Connections that are open go on.
async fn renew(trust: &Trust) {
    let period = trust.config.tls.certificate_lifetime / 3;
    let (mut saved, mut warned) = (false, false);
    loop {
        let turn = trust.adopting.lock().await;
        if let Some(held) =
            trust.held().filter(|held| held.issued.elapsed().map_or(true, |age| age >= period))
        {
            match trust.hold(held.authorities.clone(), Arc::clone(&held.key)) {
                Ok(()) => tracing::info!("renewed the node's certificate"),
                Err(error) => tracing::warn!("cannot renew the node's certificate: {error}"),
            }
            saved = false;
        }
        if !saved {
            let result = trust.save_certificates().await;
            saved = result.is_ok();
            if let Some(error) = result.err().filter(|_| !warned) {
                tracing::warn!("{error:#}; `blkrepl map` needs it, so it is tried again");
            }
            warned = !saved;
        }
        drop(turn);
        sleep(LOOK_PAUSE_MAX.min(period / 4)).await;
    }
}

/// The founders of a cluster with TLS have their keys before there is a cluster state. Its leader enters them.
async fn enter_keys(node: &Node) {
    let mut states = node.control.cluster_state();
    while let Some(members) = node.trust.members().filter(|members| members.cluster.is_none()) {
        if states.wait_for(|state| state.level >= Level::SECURITY).await.is_err() {
            return;
        }
        if node.control.leader() == Some(node.config.id) && node.state().security.is_none() {
            let Security { authority, required, nodes, .. } = members.security;
            let op = ClusterOp::Security(SecurityOp::Begin { authority, nodes, required });
            if let Err(error) = node.control.submit(op).await {
                tracing::warn!("cannot enter the nodes' keys in cluster state: {error}");
                sleep(LOOK_PAUSE_MAX).await;
            }
        }
        sleep(ENTER_PAUSE).await;
    }
}

/// Gives the old authority up as soon as the next one alone counts.
async fn switch(node: &Node) {
    let mut states = node.control.cluster_state();
    loop {
        let next = node.trust.held().and_then(|held| held.next());
        if next.is_some()
            && next == node.trust.known(|known| known.authority)
            && let Err(error) = node.trust.adopt([]).await
        {
            tracing::warn!("cannot switch to the cluster's new authority: {error:#}");
            sleep(LOOK_PAUSE_MAX).await;
        } else if states.changed().await.is_err() {
            return;
        }
    }
}

/// The control plane tells a removed node so by its certificate. One that only votes has none, and has to ask.
async fn ask_whether_removed(node: &Node) {
    while node.trust.only_votes(node.config.id) {
        sleep(REFRESH_PAUSE * 2).await;
        if !node.has_lease() {
            node.trust.unknown.notify_one();
        }
    }
}

async fn ask_about_unknown(trust: &Trust) {
    loop {
        trust.unknown.notified().await;
        if let Err(error) = trust.refresh_members().await {
            tracing::warn!("cannot ask for the cluster's members: {error:#}");
        }
        sleep(REFRESH_PAUSE).await;
    }
}
