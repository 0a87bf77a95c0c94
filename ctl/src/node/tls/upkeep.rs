//! What a node with TLS does by itself: it renews its certificate, enters the keys of a new cluster in cluster state,
//! and asks about nodes that it does not know.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::security::{Security, SecurityOp};
use blkrepl_engine::control::{ClusterOp, Level};
use tokio::time::sleep;

use super::Trust;
use crate::node::daemon::Node;
use crate::process::task;

/// Longest time between two looks at the certificate. A clock that is set may make it invalid at once.
const LOOK_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Shortest time between two rounds of questions about the members.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two tries to enter the keys.
const ENTER_PAUSE: Duration = Duration::from_millis(50);

/// Runs until the task is dropped.
pub async fn run(node: Arc<Node>) {
    tokio::join!(renew(&node.trust), enter_keys(&node), ask_about_unknown(&node.trust));
}

/// A certificate is renewed after a third of its life. Connections that are open go on.
async fn renew(trust: &Trust) {
    let period = trust.config.tls.certificate_lifetime / 3;
    let (mut saved, mut warned) = (false, false);
    loop {
        if let Some(held) =
            trust.held().filter(|held| held.issued.elapsed().map_or(true, |age| age >= period))
        {
            match trust.hold(Arc::clone(&held.authority), Arc::clone(&held.key)) {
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

async fn ask_about_unknown(trust: &Trust) {
    loop {
        trust.unknown.notified().await;
        if let Err(error) = trust.refresh_members().await {
            tracing::warn!("cannot ask for the cluster's members: {error:#}");
        }
        sleep(REFRESH_PAUSE).await;
    }
}

impl Trust {
    /// Writes the present certificate for other programs of this machine.
    pub(super) async fn save_certificates(&self) -> anyhow::Result<()> {
        let Some(held) = self.held() else { return Ok(()) };
        let (files, authority) = (self.files.clone(), held.authority.certificate().to_pem());
        task::spawn_blocking(move || files.save_certificates(&authority, &held.certificate.to_pem())).await?
    }
}
