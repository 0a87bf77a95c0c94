//! `volume set`: changes a volume's settings, sharing, clients and labels. These are separate commits, so all are
//! checked before the first commit. If a later commit still fails, the refusal says what was changed.

use std::sync::Arc;

use blkrepl_api::checksums::{blocks, switch_word};
use blkrepl_api::events::EventKind;
use blkrepl_api::request::VolumeSet;
use blkrepl_api::{Done, Refusal, RefusalKind, SettingsChange, SettingsView, SharingWord};
use blkrepl_cluster::{ClusterOp, ClusterState, Level};

use super::{clients, labels, restore};
use crate::cluster::lookup::{check_level, find_volume};
use crate::events::NewEvent;
use crate::operations::Operations;
use crate::operations::outcome::{CHANGE_TIMEOUT, done, not_shown};
use crate::operations::security::certificates;
use crate::operations::status::partial_status;

/// Changes a volume's settings and, if given, its sharing and its allowed clients. Fails if another change of the
/// volume came first.
pub(crate) async fn set(ops: &Arc<Operations>, request: &VolumeSet) -> Result<Done, Refusal> {
    let VolumeSet { volume: name, labels: change, .. } = request;
    if change.is_empty() {
        return set_all_but_labels(ops, request).await;
    }
    if !request.changes_more_than_labels() {
        return labels::set(&ops.cluster, name, change).await;
    }
    labels::checked(&ops.state(), name, change)?;
    labels::set_after(&ops.cluster, name, change, set_all_but_labels(ops, request).await?).await
}

async fn set_all_but_labels(ops: &Arc<Operations>, request: &VolumeSet) -> Result<Done, Refusal> {
    let Some(seconds) = request.restore_after_s else { return set_others(ops, request).await };
    let (state, name) = (ops.state(), &request.volume);
    check_level(&state, Level::HEALTH, "restore copies")?;
    ops.cluster.judge(ClusterOp::Pool(restore::op(find_volume(&state, name)?.id, seconds)))?;
    if request.change == SettingsChange::default() && request.sharing.is_none() && request.allow.is_none() {
        return restore::set(ops, name, seconds).await;
    }
    let set = set_others(ops, request).await?;
    let but = |why| format!("{}. --restore-after was not changed: {why}", set.text);
    let restores = restore::set(ops, name, seconds).await.map_err(|refusal| refusal.reworded(but))?;
    Ok(Done { text: format!("{}; {}", set.text, restores.text), ..restores })
}

async fn set_others(ops: &Arc<Operations>, request: &VolumeSet) -> Result<Done, Refusal> {
    let VolumeSet { volume: ref name, change, sharing, ref allow, .. } = *request;
    let Some(clients) = allow.clone() else { return set_and_share(ops, name, change, sharing).await };
    certificates::check_clients(ops, clients.keys()).await?;
    if change == SettingsChange::default() && sharing.is_none() {
        return certificates::allow(&ops.cluster, name, clients).await;
    }
    let set = set_and_share(ops, name, change, sharing).await?;
    let but = |why| format!("{}. Its clients were not changed: {why}", set.text);
    let allowed =
        certificates::allow(&ops.cluster, name, clients).await.map_err(|refusal| refusal.reworded(but))?;
    Ok(Done { text: format!("{}; {}", set.text, allowed.text), ..allowed })
}

async fn set_and_share(
    ops: &Arc<Operations>,
    name: &str,
    change: SettingsChange,
    sharing: Option<SharingWord>,
) -> Result<Done, Refusal> {
    // Validate the settings, then change the sharing, and commit the settings last. Sharing may be refused because of
    // connected clients, whereas valid settings are not, so such a refusal leaves everything unchanged.
    check_checksums(ops, name, change).await?;
    let op = command(&ops.state(), name, change)?;
    let changes_settings = op.is_some();
    op.map_or(Ok(()), |op| ops.cluster.judge(op))?;
    let Some(sharing) = sharing else { return set_settings(ops, name, change).await };
    let shared = clients::share(ops, name, sharing).await?;
    if !changes_settings {
        return ops.cluster.check_current().await.map(|()| shared);
    }
    let set = set_settings(ops, name, change).await;
    let but = |why| format!("{}. Its settings were not changed: {why}", shared.text);
    let set = set.map_err(|refusal| refusal.reworded(but))?;
    Ok(Done { text: format!("{}; {}", set.text, shared.text), ..set })
}

async fn set_settings(ops: &Arc<Operations>, name: &str, change: SettingsChange) -> Result<Done, Refusal> {
    let state = ops.state();
    let record = find_volume(&state, name)?;
    let (id, settings) = (record.id, change.of(record.settings));
    let Some(op) = command(&state, name, change)? else {
        ops.cluster.check_current().await?;
        return Ok(done(&ops.cluster, id, format!("volume {name} has these settings already")));
    };
    ops.cluster.submit(op).await?;
    if !ops.cluster.wait_for(id, CHANGE_TIMEOUT, |v| v.settings == settings).await {
        return Err(not_shown(name, "the change of settings"));
    }
    let (view, checksums) = (SettingsView::from(settings), switch_word(settings.checksums));
    let mut text = format!("volume {name} has its new settings: {view}, checksums {checksums}");
    if settings.checksums && !record.settings.checksums {
        text += &format!(
            "; a verification computes them while all replicas are in sync, and `blkrepl volume show {name}` tells \
             how far it is"
        );
    }
    ops.events.record(Some(name), NewEvent::new(EventKind::SettingsChanged, text.clone()));
    Ok(done(&ops.cluster, id, text))
}

/// Fails if checksums cannot be turned on yet, or if turning them off would make bad blocks readable unnoticed.
async fn check_checksums(ops: &Arc<Operations>, name: &str, change: SettingsChange) -> Result<(), Refusal> {
    let state = ops.state();
    let record = find_volume(&state, name)?;
    if change.checksums == Some(true) {
        check_level(&state, Level::CHECKSUMS, "keep checksums")?;
    }
    if change.checksums != Some(false) || !record.settings.checksums {
        return Ok(());
    }
    let status = partial_status(ops, &[record.id]).await;
    let volumes = status.volumes.iter().filter(|volume| volume.name == name);
    for volume in volumes {
        for replica in volume.replicas.iter().filter(|replica| volume.in_sync.contains(&replica.node)) {
            let (node, bad) = (&replica.node, replica.checksums.as_ref().map(|sums| sums.bad_blocks));
            let Some(bad) = bad else {
                let text = format!(
                    "{node} does not say whether volume {name} has bad blocks; try again when it runs"
                );
                return Err(RefusalKind::NotInSync.with(text));
            };
            if bad > 0 {
                return Err(RefusalKind::Invalid.with(bad_blocks_text(name, node, bad)));
            }
        }
    }
    Ok(())
}

/// Why a replica with bad blocks cannot do without its checksums.
pub(super) fn bad_blocks_text(name: &str, node: &str, count: u64) -> String {
    format!(
        "volume {name} on {node} has no good copy of {}, and would serve wrong content without checksums. Run `blkrepl \
         volume verify {name}`; overwrite what stays bad, or add `--accept`",
        blocks(count)
    )
}

/// The command that makes the change; `None` if the volume has these settings already.
fn command(state: &ClusterState, name: &str, change: SettingsChange) -> Result<Option<ClusterOp>, Refusal> {
    let record = find_volume(state, name)?;
    let (volume, expected_epoch, settings) = (record.id, record.epoch, change.of(record.settings));
    let op = ClusterOp::ChangeSettings { volume, expected_epoch, settings };
    Ok((settings != record.settings).then_some(op))
}
