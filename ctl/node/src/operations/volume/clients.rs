//! Operators' requests about clients: ending an attachment, and who is connected.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::grants::GrantOp;
use blkrepl_cluster::{CLIENT_LEN_MAX, ClusterOp, VolumeRecord};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::find_volume;
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;
use blkrepl_membership::events::NewEvent;

use crate::operations::Operations;
use crate::operations::outcome::done;

/// Ends the attachment of a client host, and its connections. The client loses its grant, or else may reconnect later.
/// A client that shares the volume, or has only read so far, has no attachment, and only the primary knows of it.
pub(crate) async fn detach(ops: &Arc<Operations>, name: &str, client: &str) -> Result<Done, Refusal> {
    let state = ops.state();
    let record = find_volume(&state, name)?;
    let id = record.id;
    if client.len() > CLIENT_LEN_MAX {
        let text = format!("no client's name has more than {CLIENT_LEN_MAX} bytes; see `blkrepl status`");
        return Err(RefusalKind::NotFound.with(text));
    }
    if record.grant_of(client).is_some() && record.unfinished().is_none() {
        return super::grant::change(ops, record, GrantOp::Release(client.into())).await;
    }
    let op = ClusterOp::Evict { volume: id, client: client.to_owned() };
    let mut text =
        format!("volume {name} is no longer attached by {client}; the primary closes its connections");
    if let Err(refusal) = ops.cluster.submit(op).await {
        let certain = refusal.kind != RefusalKind::Uncertain;
        let Some(primary) = record.primary else { return Err(refusal) };
        if !certain {
            return Err(refusal);
        }
        let dismissal = calls::Dismiss { volume: id, client: client.to_owned() };
        if ops.cluster.call(primary.node, dismissal, CALL_TIMEOUT).await.is_err() {
            return Err(refusal);
        }
        text = format!("the connections of {client} to volume {name} are closed");
    }
    ops.events.record(Some(name), NewEvent::new(EventKind::Detached, text.clone()));
    Ok(done(&ops.cluster, id, text))
}

/// Fails if more than one client host is connected for writing, so that becoming exclusive cuts no client off.
pub(super) async fn check_alone(cluster: &Cluster, record: &VolumeRecord) -> Result<(), Refusal> {
    let Some(primary) = record.primary else { return Ok(()) };
    // A primary of an earlier release cannot answer this, and a dead primary has no clients.
    let asked = cluster.call(primary.node, calls::Writers { volume: record.id }, CALL_TIMEOUT).await;
    let Ok(writers) = asked else { return Ok(()) };
    let Some((last, others)) = writers.split_last().filter(|(_, others)| !others.is_empty()) else {
        return Ok(());
    };
    Err(RefusalKind::InUse.with(format!(
        "volume {name} stays shared: {} and {last} are connected to it. End the clients on all but one of these \
         hosts, and repeat the command. For a host that is gone or hangs: `blkrepl detach {name} --client HOST`",
        others.join(", "),
        name = record.name,
    )))
}

impl Handler<calls::Writers> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Writers) -> Result<Vec<String>, Refusal> {
        Ok(self.attachments.writers(call.volume))
    }
}

impl Handler<calls::Clients> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Clients) -> Result<Vec<String>, Refusal> {
        Ok(self.attachments.clients(call.volume))
    }
}

impl Handler<calls::Dismiss> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Dismiss) -> Result<(), Refusal> {
        let calls::Dismiss { volume, client } = call;
        if self.attachments.dismiss(volume, &client) {
            return Ok(());
        }
        Err(Refusal::failed(format!("{client} is not connected to {}", self.config.name)))
    }
}
