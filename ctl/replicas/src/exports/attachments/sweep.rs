//! Keeps the recorded attachments in line with the clients that are connected.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::VolumeRecord;
use blkrepl_core::types::VolumeId;
use blkrepl_host::sync::lock;
use tokio::time::Instant;

use super::{Attachments, HOLDER_TIMEOUT, attach, detach, grants};
use crate::crowd;
use crate::selection::Selection;

/// How long an attachment stays on record after its client has gone, unless another client arrives. A client that
/// reconnects often thus does not need a Raft commit each time.
const DETACH_DELAY: Duration = Duration::from_secs(3);
/// Interval of the search for attachments whose client is gone.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Reconciles the recorded attachment of a volume served here with its connections. Ends the attachment of a client
/// that has been gone for `delay` (another client that arrives sooner ends it itself), and attaches the one writer that
/// was left when the volume stopped being shared.
async fn settle(attachments: &Attachments, volume: VolumeId, delay: Duration) {
    let gate = attachments.of(volume, |connected| Arc::clone(&connected.gate));
    let _turn = gate.lock().await;
    let state = attachments.cluster.state();
    let me = attachments.cluster.me();
    let Some(record) = state.volumes.get(&volume).filter(|v| v.primary == Some(me)) else { return };
    if attachments.cluster.is_stopping() {
        return;
    }
    // First close the connections that must reconnect to learn their tenure. Such a client is attached when it is back.
    attachments.follow(&state, volume);
    let Some(attachment) = &record.attached else {
        let alone = attachments.of(volume, |connected| connected.unrecorded(record).map(str::to_owned));
        if let Some(client) = alone
            && let Err(why) = attach(attachments, record, &client, None, true).await
        {
            tracing::debug!(volume = record.name, client, "an attachment cannot be recorded yet: {why}");
        }
        return;
    };
    let Some(before) = Instant::now().checked_sub(delay) else { return };
    if !attachments.of(volume, |connected| connected.is_over(&attachment.client, before)) {
        return;
    }
    // If this fails, as without a quorum, the next sweep retries it, here or on another primary.
    if let Err(why) = detach(attachments, record, attachment).await {
        tracing::debug!(
            volume = record.name,
            client = attachment.client,
            "an attachment cannot end yet: {why}"
        );
    }
}

/// Keeps the recorded attachments in line with the connected clients, until the task is dropped.
pub async fn sweep(attachments: Arc<Attachments>) {
    let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
    let mut attached = Selection::default();
    let mut paired = Selection::default();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = attachments.unrecorded.notified() => {}
        }
        settle_all(&attachments, &mut attached, DETACH_DELAY).await;
        grants::end_lapsed_pairs(&attachments, &mut paired).await;
    }
}

/// Notes when this node is a primary that does not serve. [`sweep`] would miss that while it waits for a quorum.
pub async fn note_pauses(attachments: Arc<Attachments>) {
    let mut primaries = Selection::default();
    let me = attachments.cluster.me();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        for &id in primaries.of(&attachments.cluster.state(), |volume| volume.primary == Some(me)) {
            if attachments.volumes.serves(id) != Some(true) {
                attachments.of(id, |connected| connected.interrupted = Some(Instant::now()));
            }
        }
    }
}

/// Settles the volumes that are `attached`, or have a connection.
async fn settle_all(attachments: &Arc<Attachments>, attached: &mut Selection, delay: Duration) {
    let state = attachments.cluster.state();
    let me = attachments.cluster.me();
    let mut ids = lock(&attachments.watched).clone();
    ids.extend(attached.of(&state, |volume| volume.primary == Some(me) && volume.attached.is_some()));
    let before = Instant::now().checked_sub(delay);
    let is_due = |record: &&VolumeRecord| {
        attachments.of(record.id, |connected| match &record.attached {
            Some(attachment) => before.is_some_and(|before| connected.is_over(&attachment.client, before)),
            None => connected.unrecorded(record).is_some(),
        })
    };
    let records = ids.iter().filter_map(|id| state.volumes.get(id));
    let due = records.filter(|v| !v.shared && v.primary == Some(me)).filter(is_due);
    let job = |record: &VolumeRecord| {
        let attachments = Arc::clone(attachments);
        let volume = record.id;
        async move { settle(&attachments, volume, delay).await }
    };
    let jobs: Vec<_> = due.map(job).collect();
    crowd::run(jobs).await;
}

/// Before this node stops: ends the attachments whose clients have just gone. The next primary could not tell that
/// they have, and would keep other hosts out, and the volume from being deleted, for a minute.
pub async fn end_left(attachments: &Arc<Attachments>) {
    let attached = &mut Selection::default();
    let _without_a_quorum =
        tokio::time::timeout(HOLDER_TIMEOUT, settle_all(attachments, attached, Duration::ZERO)).await;
}

/// The same for one volume, before this node gives up its role as the primary.
pub async fn end_left_of(attachments: &Arc<Attachments>, volume: VolumeId) {
    let attachments = Arc::clone(attachments);
    let settled =
        blkrepl_host::task::spawn(async move { settle(&attachments, volume, Duration::ZERO).await });
    let _without_a_quorum = tokio::time::timeout(HOLDER_TIMEOUT, settled).await;
}
