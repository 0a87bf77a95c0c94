//! A rollback writes to a volume, so it takes its turn like a client host: only while no other host uses the volume,
//! and in a tenure of its own. A device that was away then learns that its cache is out of date.

use std::sync::Arc;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::mirrors::ROLLBACK_CLIENT;
use blkrepl_cluster::{Refused, User, VolumeRecord};
use blkrepl_core::types::VolumeId;
use tokio::time::Instant;

use super::{Attachments, HOLDER_INTERVAL, HOLDER_TIMEOUT, attach_op, change, detach};

/// Fails if a client host may write to a volume that is served here, or may come back to write.
pub async fn check_unused(attachments: &Attachments, volume: VolumeId) -> Result<(), Refusal> {
    // The client may have hung up a moment ago.
    let give_up = Instant::now() + HOLDER_TIMEOUT;
    loop {
        match unused(attachments, volume) {
            Err(refusal) if refusal.kind == RefusalKind::InUse && Instant::now() < give_up => {
                tokio::time::sleep(HOLDER_INTERVAL).await;
            }
            result => return result.map(drop),
        }
    }
}

/// Begins a new tenure, and then runs `begin`, which records the rollback. No client is admitted in between, because
/// it would cache the old content in a tenure that stays valid.
pub async fn in_new_tenure(
    attachments: &Attachments,
    volume: VolumeId,
    begin: impl Future<Output = Result<(), Refusal>>,
) -> Result<(), Refusal> {
    let gate = attachments.of(volume, |connected| Arc::clone(&connected.gate));
    let _turn = gate.lock().await;
    let uncertain = |refusal: Refusal| RefusalKind::Uncertain.with(refusal.text);
    attachments.follow(&attachments.cluster.state(), volume);
    let record = unused(attachments, volume)?;
    if let Some(left) = &record.attached {
        detach(attachments, &record, left).await.map_err(uncertain)?;
    }
    let attach = attach_op(&record, ROLLBACK_CLIENT, attachments.cluster.me(), None, true);
    let attached = change(attachments, attach).await;
    // From here on the attachment stands in nobody's way, whether or not it was made and whether or not it ends below.
    attachments.of(volume, |connected| connected.never_came(ROLLBACK_CLIENT, Instant::now()));
    attached.map_err(uncertain)?;
    if let Some(own) = &unused(attachments, volume)?.attached {
        detach(attachments, &record, own).await.map_err(uncertain)?;
    }
    begin.await
}

/// The record of a volume that is served here and that no client uses.
fn unused(attachments: &Attachments, volume: VolumeId) -> Result<VolumeRecord, Refusal> {
    let state = attachments.cluster.state();
    let record = state.volumes.get(&volume).filter(|v| v.primary == Some(attachments.cluster.me()));
    let record = record
        .ok_or_else(|| RefusalKind::Unreachable.with("the volume is not served; see `blkrepl status`"))?;
    // A reader has no tenure, so it would never learn that its cache is out of date.
    if let Some(host) = record.grants.as_ref().and_then(|grants| grants.readers.first()) {
        let name = &record.name;
        return Err(RefusalKind::InUse.with(format!(
            "{host} has a read-only grant of volume {name}; type `blkrepl volume deactivate {name}` there, or \
             `blkrepl volume grant {name} --release {host}`"
        )));
    }
    let user = attachments.of(volume, |connected| {
        let stays = |holder: &&str| *holder != ROLLBACK_CLIENT && !connected.is_over(holder, Instant::now());
        record.holder().filter(stays).or(connected.users().next()).map(str::to_owned)
    });
    let in_use = |host| Refused::InUse { volume: record.name.clone(), by: User::Client(host) }.into();
    user.map_or_else(|| Ok(record.clone()), |host| Err(in_use(host)))
}
