//! `snapshot rollback`: checks all volumes, says what is discarded, and has each primary record the rollback. From then
//! on, whichever node is primary finishes it.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::SnapshotRollback;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::{PointId, PointKind, PointView, VolumeSnapshots, check_one_instant, text};
use blkrepl_api::verify::date;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::state::backups::BackupOp;
use blkrepl_cluster::{ClusterOp, Level, User, VolumeRecord};
use blkrepl_host::random::random_id;
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_membership::events::NewEvent;

use super::find_volumes;
use super::list::{snapshots_of, written_since};
use super::primary::on_all;
use crate::operations::Operations;
use crate::operations::outcome::done;

/// Begins a rollback. May be repeated: a volume that is on its way to the snapshot goes on.
pub(crate) async fn rollback(ops: &Arc<Operations>, request: &SnapshotRollback) -> Result<Done, Refusal> {
    let state = ops.state();
    let volumes = find_volumes(&state, &request.volumes, &request.name)?;
    volumes.iter().try_for_each(|volume| volume.check_not_retired())?;
    if let Some(why) = volumes.iter().find_map(|volume| state.mirror_bars(volume.id)) {
        return Err(RefusalKind::InUse.with(why));
    }
    let all = snapshots_of(ops, &volumes).await?;
    let mut targets = Vec::new();
    let mut to_begin = Vec::new();
    for (&volume, snapshots) in volumes.iter().zip(&all) {
        match &snapshots.rollback {
            Some(other) if other.name != request.name || other.is_stuck => {
                return Err(RefusalKind::InUse.with(text::rollback(&volume.name, other)));
            }
            Some(_) => {}
            None => to_begin.push(volume),
        }
        targets.push((volume.name.as_str(), snapshots.snapshot(&request.name)?));
    }
    check_one_instant(&targets)?;
    let target = targets[0].1;
    // A service waits for an unfinished volume.
    for volume in to_begin.iter().filter(|volume| volume.before_restore().is_none()) {
        state.check_users(volume, |user| matches!(user, User::RunningService(_)))?;
    }
    ops.cluster.check_quorum().await?;
    on_all(ops, &to_begin, SnapshotStep::CheckUnused).await?;
    let mut lines = Vec::new();
    for (at, snapshots) in all.iter().enumerate() {
        lines.push(match &snapshots.rollback {
            Some(under_way) => text::rollback(&snapshots.volume, under_way),
            None => {
                let written = written_since(ops, volumes[at], target.id).await?;
                plan(snapshots, targets[at].1, written, request.dry_run)
            }
        });
    }
    if usize::from(target.group) > volumes.len() {
        lines.push(format!(
            "the snapshot was made of {} volumes at one instant, and those that are not named stay as they are",
            target.group
        ));
    }
    if request.dry_run {
        let size = (!to_begin.is_empty()).then_some(target.size);
        return Ok(Done { size, ..done(&ops.cluster, volumes[0].id, lines.join("\n")) });
    }
    if let Err(refusal) = on_all(ops, &to_begin, SnapshotStep::Rollback(target.id)).await {
        let advice =
            "Other volumes may have begun their rollback: repeat the command before you use any of them";
        return Err(refusal.reworded(|why| if volumes.len() > 1 { format!("{why}. {advice}") } else { why }));
    }
    // The rollback keeps clients out from now on, and ends in a whole state. If it undoes a restore, the volume no
    // longer goes on from the restored backup.
    let undoes =
        |volume: &VolumeRecord| volume.fill.iter().any(|fill| fill.before.as_ref() == Some(&target.name));
    for volume in volumes.iter().filter(|volume| volume.before_restore().is_some() || undoes(volume)) {
        let unfinished = volume.unfinished().map(|fill| fill.source);
        ops.cluster.submit(ClusterOp::SetFill { volume: volume.id, unfinished, fill: None }).await?;
    }
    // A backup is due when the rollback has ended, because the newest one holds what the operator has rejected.
    if state.level >= Level::BRANCHES {
        let id = PointId(random_id().map_err(Refusal::failed)?);
        for volume in volumes.iter().filter(|volume| state.ancestry.contains_key(&volume.id)) {
            ops.cluster.submit(ClusterOp::Backup(BackupOp::RolledBack { volume: volume.id, id })).await?;
        }
    }
    for (snapshots, line) in all.iter().zip(&lines).filter(|(snapshots, _)| snapshots.rollback.is_none()) {
        ops.events.record(Some(&snapshots.volume), NewEvent::new(EventKind::RollbackStarted, line.clone()));
    }
    Ok(done(&ops.cluster, volumes[0].id, lines.join("\n")))
}

/// What a rollback of one volume costs, in words. `written` are the bytes written since the snapshot.
fn plan(snapshots: &VolumeSnapshots, target: &PointView, written: u64, is_dry: bool) -> String {
    let mut line = format!(
        "volume {} {} to {} of {}, which discards the {} written since",
        snapshots.volume,
        if is_dry { "would return" } else { "returns" },
        target.name,
        date(target.time),
        bytes(written)
    );
    if let Some(lost) = target.lost_bytes {
        line += &format!(
            ". The snapshot is DAMAGED: {} of it cannot be read, and will not be restored",
            bytes(lost)
        );
    }
    let endangered = endangered(snapshots, target, written);
    if !endangered.is_empty() {
        line += &format!(
            ". The snapshot space is too small to keep all other snapshots. Unless it grows, these may be evicted: {}",
            endangered.join(", ")
        );
        let pinned =
            snapshots.points.iter().filter(|point| point.is_pinned && endangered.contains(&&*point.name));
        for point in pinned {
            line += &format!(". {} is PINNED, and is evicted all the same if a disk is full", point.name);
        }
    }
    line
}

/// The snapshots that a rollback to `target` may evict, in the order in which they would go.
///
/// The newest snapshot needs a copy of each chunk that was written between `target` and itself, unless it has one.
/// `written` are the bytes written since `target`.
fn endangered<'a>(snapshots: &'a VolumeSnapshots, target: &PointView, written: u64) -> Vec<&'a str> {
    let kept = || snapshots.points.iter().filter(|point| point.kind == PointKind::Snapshot);
    let Some(newest) = kept().next_back() else { return Vec::new() };
    let between = snapshots.points.iter().rev().skip_while(|point| point.id != newest.id);
    let changed = between.take_while(|point| point.id != target.id).filter_map(|point| point.changed_bytes);
    // What `target` keeps tells of whole chunks, but not of its zeroes.
    let copies = target.kept_bytes.saturating_sub(newest.kept_bytes).max(changed.sum::<u64>().min(written));
    if copies == 0 {
        return Vec::new();
    }
    let mut lacking = (snapshots.used_bytes + copies).saturating_sub(snapshots.room_bytes);
    let mut names = Vec::new();
    let in_order = kept().filter(|point| !point.is_pinned).chain(kept().filter(|point| point.is_pinned));
    for point in in_order.filter(|point| point.id != target.id) {
        if lacking == 0 {
            break;
        }
        names.push(point.name.as_str());
        lacking = lacking.saturating_sub(point.own_bytes);
    }
    names
}

#[cfg(test)]
mod tests {
    use blkrepl_snapshots::Origin;

    use super::*;

    #[test]
    fn the_oldest_other_snapshots_are_named_if_the_copies_do_not_fit() {
        let point = |(id, name, own_bytes, kept_bytes): (u128, &str, u64, u64)| PointView {
            name: name.into(),
            id: PointId(id),
            time: 0,
            kind: PointKind::Snapshot,
            is_pinned: false,
            origin: Origin::Manual,
            group: 1,
            size: 4096,
            own_bytes,
            kept_bytes,
            changed_bytes: None,
            lost_bytes: None,
            group_volumes: Vec::new(),
        };
        let points = [(1, "a", 10, 50), (2, "b", 30, 40), (3, "c", 0, 10)].map(point).to_vec();
        let named = |target: usize, room_bytes| {
            let all =
                VolumeSnapshots { points: points.clone(), used_bytes: 50, room_bytes, ..Default::default() };
            endangered(&all, &points[target], 50).join(",")
        };
        assert_eq!([80, 70, 69].map(|room| named(1, room)), ["", "a", "a,c"]);
        assert_eq!(named(2, 50), "", "a rollback to the newest snapshot copies nothing");
    }
}
