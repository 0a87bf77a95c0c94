//! Replaces the cluster's authority while volumes are in use.
//!
//! First every node gets the next authority and trusts both. Then clients get certificates of the next authority. Then
//! only the next authority is trusted. The command resumes where an earlier try has ended.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::issued::Issued;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::security::{Security, SecurityOp};
use blkrepl_cluster::{ClusterOp, Level};
use blkrepl_core::types::NodeId;
use blkrepl_membership::cluster::lookup::check_level;
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_membership::events::{NewEvent, wall_seconds};
use blkrepl_tls::Key;

use super::confirm::confirm;
use super::{absent, all_keys, failed, secured, settled};
use crate::operations::Operations;

/// Replaces the certificate authority. `force`: do so even if clients still have certificates of the old authority.
pub(crate) async fn rotate(ops: &Arc<Operations>, force: bool) -> Result<Done, Refusal> {
    secured(ops).await?;
    let state = settled(ops, Level::REJOINING).await;
    check_level(&state, Level::REJOINING, "replace the authority")?;
    let all = all_keys(&ops.cluster, &state).await?;
    let named = state.security.as_ref().and_then(|security| security.next);
    let begun = named.zip(all.iter().find(|(_, keys)| keys.next == named).map(|(id, _)| *id));
    let (next, holder) = match begun {
        Some(begun) => begun,
        None => {
            let key = Key::new().map_err(failed)?;
            let next = key.fingerprint();
            ops.cluster.submit(ClusterOp::Security(SecurityOp::Rotate(next))).await?;
            ops.trust.adopt([key]).await.map_err(failed)?;
            (next, ops.config.id)
        }
    };
    spread(&ops.cluster, holder).await?;
    let state = ops.state();
    let behind: Vec<&str> = state.security.iter().flat_map(Security::clients_left_behind).collect();
    let behind = behind.join(", ");
    if !behind.is_empty() && !force {
        return Err(RefusalKind::InUse.with(format!(
            "the nodes trust the new authority beside the old one. These clients have certificates of the old one: \
             {behind}. Give each a new one with `blkrepl client add NAME --replace`, and repeat the command. With \
             --force they are shut out"
        )));
    }
    ops.cluster.submit(ClusterOp::Security(SecurityOp::Switch { next, force })).await?;
    let mut text = format!("the authority is {next} now, and no node trusts the old one");
    ops.events.record(None, NewEvent::new(EventKind::AuthorityReplaced, text.clone()));
    // A failure is harmless: a node that is unreachable switches by itself when it is back.
    if let Err(refusal) = spread(&ops.cluster, holder).await {
        tracing::info!("not every node has confirmed the new authority: {refusal}");
    }
    if !behind.is_empty() {
        text += &format!("\nshut out until they get new certificates: {behind}");
        let mut lines = confirm(ops, |_| true).await;
        // An operator may have used the old certificate to get certificates of the new authority.
        lines
            .extend(Issued::by_lapsed_operators(&ops.state(), wall_seconds()).iter().flat_map(Issued::lines));
        for line in lines {
            text += &format!("\n{line}");
        }
    }
    if state.security.as_ref().is_some_and(|security| !security.clients.is_empty()) {
        let file = ops.config.dir.join("tls/ca-cert.pem");
        text +=
            &format!("\nclients trust the old one until you copy {} into their directories", file.display());
    }
    Ok(Done::of_cluster(text))
}

/// Has each node fetch, from the node `from`, the certificate authorities that the cluster state names.
async fn spread(cluster: &Cluster, from: NodeId) -> Result<(), Refusal> {
    let state = cluster.state();
    for &id in state.nodes.keys().filter(|id| !state.only_votes(**id)) {
        let enrolled = cluster.call(id, calls::Enrol { from, index: state.applied }, CALL_TIMEOUT).await;
        enrolled.map_err(|error| absent(cluster, id, error))?;
    }
    Ok(())
}
