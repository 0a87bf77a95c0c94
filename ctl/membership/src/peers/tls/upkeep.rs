//! The TLS maintenance task of a node: it renews its certificate, enters the keys of a new cluster in cluster state,
//! switches to the next authority, and asks about nodes that it does not know.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::security::{Security, SecurityOp};
use blkrepl_cluster::{ClusterOp, Level};
use tokio::time::sleep;

use super::Trust;
use crate::cluster::Cluster;

/// Longest time between two checks of the certificate. Setting the clock may make the certificate invalid at once.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Shortest time between two refreshes of the list of cluster members.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two attempts to record the founders' keys in the cluster state.
const ENTER_INTERVAL: Duration = Duration::from_millis(50);

/// Keeps this node's certificate, its authorities and the known node keys up to date, until the task is dropped.
pub async fn run(cluster: Arc<Cluster>, trust: Arc<Trust>) {
    tokio::join!(
        renew(&trust),
        enter_keys(&cluster, &trust),
        switch(&cluster, &trust),
        ask_whether_removed(&cluster, &trust),
        ask_about_unknown(&trust)
    );
}

/// Renews the node's certificate whenever a third of its lifetime has passed. Open connections are not affected.
async fn renew(trust: &Trust) {
    let period = trust.config.tls.certificate_lifetime / 3;
    let mut saved = false;
    let mut warned = false;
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
            if let Some(error) = result.err()
                && !warned
            {
                tracing::warn!("{error:#}; `blkrepl map` needs it, so it is tried again");
            }
            warned = !saved;
        }
        drop(turn);
        sleep(CHECK_INTERVAL_MAX.min(period / 4)).await;
    }
}

/// Has the first leader record the founders' keys in the cluster state. Until then the keys exist only in the founders'
/// files.
async fn enter_keys(cluster: &Cluster, trust: &Trust) {
    let mut states = cluster.control.cluster_state();
    while let Some(members) = trust.members().filter(|members| members.cluster.is_none()) {
        if states.wait_for(|state| state.level >= Level::SECURITY).await.is_err() {
            return;
        }
        if cluster.control.leader() == Some(cluster.config.id) && cluster.state().security.is_none() {
            let Security { authority, required, nodes, .. } = members.security;
            let op = ClusterOp::Security(SecurityOp::Begin { authority, nodes, required });
            if let Err(error) = cluster.control.submit(op).await {
                tracing::warn!("cannot enter the nodes' keys in cluster state: {error}");
                sleep(CHECK_INTERVAL_MAX).await;
            }
        }
        sleep(ENTER_INTERVAL).await;
    }
}

/// Drops the old authority as soon as the cluster state names the next one as the present authority.
async fn switch(cluster: &Cluster, trust: &Trust) {
    let mut states = cluster.control.cluster_state();
    loop {
        let next = trust.held().and_then(|held| held.next());
        if next.is_some()
            && next == trust.known(|known| known.authority)
            && let Err(error) = trust.adopt([]).await
        {
            tracing::warn!("cannot switch to the cluster's new authority: {error:#}");
            sleep(CHECK_INTERVAL_MAX).await;
        } else if states.changed().await.is_err() {
            return;
        }
    }
}

/// On a vote-only node without a lease, keeps asking the other nodes whether this node was removed. The control plane
/// tells a removed node itself only if it has a certificate, which a vote-only node lacks.
async fn ask_whether_removed(cluster: &Cluster, trust: &Trust) {
    while trust.only_votes(cluster.config.id) {
        sleep(REFRESH_INTERVAL * 2).await;
        if !cluster.has_lease() {
            trust.unknown.notify_one();
        }
    }
}

async fn ask_about_unknown(trust: &Trust) {
    loop {
        trust.unknown.notified().await;
        if let Err(error) = trust.refresh_members().await {
            tracing::warn!("cannot ask for the cluster's members: {error:#}");
        }
        sleep(REFRESH_INTERVAL).await;
    }
}
