//! Operators' requests about clients: ending an attachment, and making a volume shared or exclusive.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::{Done, Refusal, RefusalKind, SharingWord};
use blkrepl_cluster::{CLIENT_LEN_MAX, ClusterOp, VolumeRecord};

use crate::cluster::Cluster;
use crate::cluster::calls::{self, Handler};
use crate::cluster::lookup::find_volume;
use crate::cluster::rpc::CALL_TIMEOUT;
use crate::events::NewEvent;
use crate::operations::Operations;
use crate::operations::outcome::done;

/// Ends the attachment of a client host, and its connections. The client may reconnect later. A client that shares the
/// volume, or has only read so far, has no attachment, and only the primary knows of it.
pub(crate) async fn detach(ops: &Arc<Operations>, name: &str, client: &str) -> Result<Done, Refusal> {
    let state = ops.state();
    let record = find_volume(&state, name)?;
    let id = record.id;
    if client.len() > CLIENT_LEN_MAX {
        let text = format!("no client's name has more than {CLIENT_LEN_MAX} bytes; see `blkrepl status`");
        return Err(RefusalKind::NotFound.with(text));
    }
    let op = ClusterOp::Evict { volume: id, client: client.to_owned() };
    let mut text =
        format!("volume {name} is no longer attached by {client}; the primary closes its connections");
    if let Err(refusal) = ops.cluster.submit(op).await {
        let certain = refusal.kind != RefusalKind::Uncertain;
        let Some(primary) = record.primary.filter(|_| certain) else { return Err(refusal) };
        let dismissal = calls::Dismiss { volume: id, client: client.to_owned() };
        if ops.cluster.call(primary.node, dismissal, CALL_TIMEOUT).await.is_err() {
            return Err(refusal);
        }
        text = format!("the connections of {client} to volume {name} are closed");
    }
    ops.events.record(Some(name), NewEvent::new(EventKind::Detached, text.clone()));
    Ok(done(&ops.cluster, id, text))
}

/// Makes a volume shared, or exclusive. On an exclusive volume the connected client host, if any, stays.
pub(crate) async fn share(ops: &Arc<Operations>, name: &str, sharing: SharingWord) -> Result<Done, Refusal> {
    let state = ops.state();
    let record = find_volume(&state, name)?;
    let shared = sharing == SharingWord::Shared;
    let text = if shared {
        format!("volume {name} is shared: any number of client hosts may write to it")
    } else {
        format!("volume {name} is exclusive: one client host at a time may be attached")
    };
    if record.shared && !shared {
        check_alone(&ops.cluster, record).await?;
    }
    if record.shared != shared {
        let op = ClusterOp::Share { volume: record.id, shared };
        ops.cluster.submit(op).await?;
        ops.events.record(Some(name), NewEvent::new(EventKind::SharingChanged, text.clone()));
    }
    Ok(done(&ops.cluster, record.id, text))
}

/// Fails if more than one client host is connected for writing, so that becoming exclusive cuts no client off.
async fn check_alone(cluster: &Cluster, record: &VolumeRecord) -> Result<(), Refusal> {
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

/// Makes a newly created volume shared if `sharing` asks for that, and joins the two results.
pub(crate) async fn and_share(
    ops: &Arc<Operations>,
    volume: &str,
    created: Result<Done, Refusal>,
    sharing: SharingWord,
) -> Result<Done, Refusal> {
    let created = created?;
    if sharing == SharingWord::Exclusive || created.again {
        return Ok(created);
    }
    let shared = share(ops, volume, sharing).await;
    let but = |why| format!("{}. Its sharing was not changed: {why}", created.text);
    let shared = shared.map_err(|refusal| refusal.reworded(but))?;
    Ok(Done { text: format!("{}; {}", created.text, shared.text), ..shared })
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
        Err(format!("{client} is not connected to {}", self.config.name).into())
    }
}
