//! Reserves, enlarges and gives up the snapshot space (the *store*) of a volume.
//!
//! A reservation goes like a resize: every node checks for room, then all replicas prepare the store, then the cluster
//! commits it. So the command may be interrupted and repeated at any point. `replica` is the part of each node, and
//! `growth` enlarges a space that fills up.

mod growth;
mod replica;
mod reports;

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::SnapshotSpace;
use blkrepl_api::size::bytes;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::{ClusterOp, Level, VolumeRecord};
use blkrepl_core::types::{Geometry, Member, NodeId, STORE_UNIT, Store, VolumeId};
use blkrepl_host::task;
use blkrepl_membership::cluster::calls;
use blkrepl_membership::cluster::calls::payload::SpaceStep;
use blkrepl_membership::cluster::lookup::{check_level, find_volume};
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;
use blkrepl_membership::events::NewEvent;
use blkrepl_snapshots::{Inventory, PointKind, STORE_SIZE_MIN};

use super::retry::retried;
use crate::operations::outcome::{CHANGE_TIMEOUT, done, not_shown};
use crate::operations::poll::Tries;
use crate::operations::{Operations, pools};
pub(crate) use growth::{grow_on_wish, set_limit};
pub(crate) use replica::Preparations;
use reports::Reports;

/// How long one request waits for replicas to get ready. The caller then repeats the request, and shows the progress.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the replicas are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The first snapshot space is a fiftieth of the volume. Below this size it is enough to rewrite the whole volume.
const USUAL_SIZE_MIN: u64 = 256 << 20;
/// How many names of points a message lists.
const NAMES_MAX: usize = 5;

/// `volume set --snapshot-space`.
pub(crate) async fn set(ops: &Arc<Operations>, request: &SnapshotSpace) -> Result<Done, Refusal> {
    let SnapshotSpace { volume: ref name, size, dry_run } = *request;
    let state = ops.state();
    let record = find_volume(&state, name)?;
    if size == 0 {
        record.check_not_retired().and(state.check_not_copied(record.id, None))?;
        return retried(&ops.cluster, name, || give_up(ops, name, dry_run)).await;
    }
    if dry_run || size_of(record) > 0 || state.level < Level::STORE_2 {
        return reserve_or_plan(ops, record, Some(size), dry_run).await;
    }
    // The size that an operator gives a new space is its limit, too. A repeated command could not tell that afterwards.
    reserve_or_plan(ops, record, Some(size), true).await?;
    if record.store_limit.is_none() {
        growth::commit_limit(ops, record, Some(size)).await?;
    }
    let reserved = reserve_or_plan(ops, record, Some(size), false).await;
    let has_failed = reserved.as_ref().is_err_and(|why| why.kind != RefusalKind::Uncertain);
    if has_failed && record.store_limit.is_none() {
        growth::commit_limit(ops, record, None).await?;
    }
    reserved
}

/// Sees to it that a volume has `size` bytes of snapshot space. `None`: what it has, or else what suits the volume and
/// its disks. The result has `again` set while replicas prepare.
pub(crate) async fn reserve(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
    size: Option<u64>,
) -> Result<Done, Refusal> {
    reserve_or_plan(ops, record, size, false).await
}

async fn reserve_or_plan(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
    wanted: Option<u64>,
    dry_run: bool,
) -> Result<Done, Refusal> {
    let id = record.id;
    let name = &record.name;
    let old = size_of(record);
    check_level(&ops.state(), Level::SNAPSHOTS, "keep snapshots")?;
    if wanted.is_none() && old > 0 {
        return Ok(done(&ops.cluster, id, format!("volume {name} has {} of snapshot space", bytes(old))));
    }
    let wanted = wanted.map(|size| check_size(name, old, size)).transpose()?;
    let nodes: Vec<NodeId> = record.replicas.iter().map(|replica| replica.node).collect();
    if wanted == Some(old) {
        ops.cluster.check_current().await?;
        let places = Reports::gather(ops, record, &nodes, SpaceStep::Look).await.places(old);
        let text = format!("volume {name} has {} of snapshot space already{places}", bytes(old));
        return Ok(done(&ops.cluster, id, text));
    }
    let usual = usual_size(record.geometry.size()).min(record.store_limit.unwrap_or(u64::MAX));
    let trial = set_store(record, wanted.unwrap_or(usual), record.in_sync.clone());
    ops.cluster.judge(trial)?;
    ops.cluster.check_quorum().await?;
    let looked = Reports::gather(ops, record, &nodes, SpaceStep::Look).await;
    // A reservation that is under way keeps its size, although it has changed the room.
    let size = wanted.or_else(|| looked.pending().max()).unwrap_or_else(|| usual.min(looked.modest()));
    looked.check(size, wanted.is_none())?;
    if dry_run {
        let text =
            format!("volume {name} would have {} of snapshot space{}", bytes(size), looked.places(size));
        return Ok(done(&ops.cluster, id, text));
    }
    // Leave out the nodes that are away, or each step would wait for them.
    let nodes = looked.answered();
    if let Some(left) = prepare_or_cancel(ops, record, &nodes, size, wanted.is_none()).await? {
        let text = format!("volume {name} gets {} of snapshot space: {left}", bytes(size));
        return Ok(done(&ops.cluster, id, text).going());
    }
    let mut text = tell_reserved(ops, id, &nodes, old).await? + &looked.absent();
    if wanted.is_none() && size < usual {
        text += ". There is little room, so that is less than usual";
    }
    if let Some(now) = ops.state().volumes.get(&id)
        && old == 0
        && ops.state().level >= Level::STORE_2
    {
        text += &format!(
            ". It {}; `blkrepl volume set {name} --snapshot-limit` changes that",
            growth::words(now)
        );
    }
    Ok(changed(ops, id, name, text))
}

/// Rounds a size up, and refuses one that the store of `old` bytes cannot get.
fn check_size(name: &str, old: u64, size: u64) -> Result<u64, Refusal> {
    let size = size.checked_next_multiple_of(STORE_UNIT).unwrap_or(size);
    if size < old {
        return Err(Refusal::invalid(format!(
            "volume {name} has {} of snapshot space, which cannot shrink. For less, first give it up with all \
             snapshots and bookmarks (`blkrepl volume set {name} --snapshot-space none`), then reserve the new size",
            bytes(old)
        )));
    }
    if size < STORE_SIZE_MIN {
        let least = bytes(STORE_SIZE_MIN);
        return Err(Refusal::invalid(format!("snapshot space is at least {least}; name a larger size")));
    }
    Ok(size)
}

/// The snapshot space for a volume of `size` bytes, where there is room.
fn usual_size(size: u64) -> u64 {
    let whole = size + size / 4 + STORE_SIZE_MIN;
    (size / 50).max(whole.min(USUAL_SIZE_MIN)).next_multiple_of(STORE_UNIT)
}

/// The snapshot space in which one snapshot can keep the whole volume.
pub(crate) fn whole_size(record: &VolumeRecord) -> u64 {
    let size = record.geometry.size();
    (size + size / 4 + 2 * STORE_SIZE_MIN).next_multiple_of(STORE_UNIT)
}

/// For the result of a resize: a sentence, with a full stop before it, if the snapshot space is under half the usual.
pub(super) fn remark_if_small(name: &str, geometry: &Geometry) -> String {
    let usual = usual_size(geometry.size());
    geometry.store().filter(|store| store.size < usual / 2).map_or_else(String::new, |store| {
        format!(
            ". Its snapshot space of {} is small for this size; to enlarge it: `blkrepl volume set {name} \
             --snapshot-space {}`",
            bytes(store.size),
            bytes(usual).replace(' ', "")
        )
    })
}

fn size_of(record: &VolumeRecord) -> u64 {
    record.geometry.store_size()
}

/// The volume's store with `size` bytes. The id of a new store follows from the volume's config, so that a repeated
/// command continues the same preparation. Only one store can be committed in an epoch, so no id is used twice.
fn store_of(record: &VolumeRecord, size: u64) -> Store {
    let fresh = ((record.id.0 ^ record.lineage.0) as u64).wrapping_add(record.epoch.0) | (1 << 63);
    Store { id: record.geometry.store().map_or(fresh, |store| store.id), size }
}

fn set_store(record: &VolumeRecord, size: u64, prepared: Vec<Member>) -> ClusterOp {
    let store = (size > 0).then(|| store_of(record, size));
    ClusterOp::SetStore { volume: record.id, expected_epoch: record.epoch, store, prepared }
}

fn gone() -> Refusal {
    RefusalKind::NotFound.with("the volume was deleted meanwhile")
}

/// As [`prepare`]. After a failure the replicas free what they took.
async fn prepare_or_cancel(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
    nodes: &[NodeId],
    size: u64,
    any_size: bool,
) -> Result<Option<String>, Refusal> {
    let prepared = prepare(ops, record, nodes, size, any_size).await;
    if prepared.as_ref().is_err_and(|refusal| refusal.kind != RefusalKind::Uncertain) {
        Reports::gather(ops, record, nodes, SpaceStep::Cancel(size)).await;
    }
    prepared
}

/// Has the replicas on `nodes` prepare a store of `size` bytes, and then commits it. Returns the progress if that takes
/// longer than one request. `any_size`: the store of another command will do as well.
async fn prepare(
    ops: &Arc<Operations>,
    before: &VolumeRecord,
    nodes: &[NodeId],
    size: u64,
    any_size: bool,
) -> Result<Option<String>, Refusal> {
    let tries = Tries::within(READY_TIMEOUT, POLL_INTERVAL);
    let enough = if any_size { 1 } else { size };
    let id = before.id;
    let store_id = |record: &VolumeRecord| record.geometry.store().map(|store| store.id);
    let mut step: fn(Store) -> SpaceStep = SpaceStep::Begin;
    loop {
        let state = ops.state();
        let record = state.volumes.get(&id).ok_or_else(gone)?;
        if store_id(before).is_some() && store_id(record) != store_id(before) {
            return Err(Refusal::failed(format!(
                "the snapshot space of volume {} was given up meanwhile",
                record.name
            )));
        }
        if size_of(record) >= enough {
            return Ok(None);
        }
        let store = store_of(record, size);
        let asked = Reports::gather(ops, record, nodes, step(store)).await;
        step = SpaceStep::GoOn;
        if ops.state().volumes.get(&id).is_none_or(|now| now.epoch != record.epoch) && tries.has_time() {
            continue;
        }
        if let Some(other) = asked.pending().find(|pending| *pending != size) {
            let text = format!("another command is reserving {} for it", bytes(other));
            let refusal = || format!("volume {} keeps its snapshot space: {text}", record.name);
            return if any_size { Ok(Some(text)) } else { Err(RefusalKind::InUse.with(refusal())) };
        }
        asked.check(size, false)?;
        let left = match asked.left(store) {
            Some(left) => left,
            None => match ops.cluster.submit(set_store(record, size, asked.prepared(store))).await {
                Ok(_) if ops.cluster.wait_for(id, CHANGE_TIMEOUT, |v| v.epoch > record.epoch).await => {
                    return Ok(None);
                }
                Ok(_) => return Err(not_shown(&record.name, "the snapshot space")),
                Err(Refusal { kind: RefusalKind::Overtaken, .. }) if tries.has_time() => {
                    "the volume is changing".into()
                }
                Err(Refusal { kind: RefusalKind::Overtaken, .. }) => {
                    asked.check_none_restarted()?;
                    "the volume is changing".into()
                }
                Err(refusal) => return Err(refusal),
            },
        };
        if !tries.again().await {
            return Ok(Some(left));
        }
    }
}

/// Waits until the primary can take snapshots, and says what the volume has now, and where.
async fn tell_reserved(
    ops: &Arc<Operations>,
    id: VolumeId,
    nodes: &[NodeId],
    old: u64,
) -> Result<String, Refusal> {
    inventory(ops, id).await;
    let state = ops.state();
    let record = state.volumes.get(&id).ok_or_else(gone)?;
    let name = &record.name;
    let size = size_of(record);
    if size == 0 {
        return Err(Refusal::failed(format!(
            "the snapshot space of volume {name} was given up at once; see `blkrepl events`"
        )));
    }
    let before = if old == 0 { String::new() } else { format!(" (before: {})", bytes(old)) };
    let places = Reports::gather(ops, record, nodes, SpaceStep::Look).await.places(size);
    Ok(format!("reserved {} of snapshot space for volume {name}{before}{places}", bytes(size)))
}

/// The points of a volume, as soon as its primary has read them; `None` if no primary tells them in time.
pub(super) async fn inventory(ops: &Operations, volume: VolumeId) -> Option<Inventory> {
    let tries = Tries::within(CALL_TIMEOUT, POLL_INTERVAL);
    loop {
        let state = ops.state();
        let primary = state.volumes.get(&volume).filter(|record| size_of(record) > 0)?.primary?;
        let answer = ops.cluster.call(primary.node, calls::SnapshotInventory { volume }, CALL_TIMEOUT).await;
        if answer.is_ok() || !tries.again().await {
            return answer.ok();
        }
    }
}

/// Records a change of the space as an event, and has `status` show the room that is left.
fn changed(ops: &Arc<Operations>, id: VolumeId, name: &str, text: String) -> Done {
    let state = ops.state();
    let measuring = Arc::clone(ops);
    let replicas = state.volumes.get(&id).into_iter().flat_map(|record| &record.replicas);
    let nodes: Vec<NodeId> = replicas.map(|replica| replica.node).collect();
    task::spawn(async move { pools::measure(&measuring, &nodes, state.applied).await });
    ops.events.record(Some(name), NewEvent::new(EventKind::SettingsChanged, text.clone()));
    done(&ops.cluster, id, text)
}

/// Gives up the store, with all points.
async fn give_up(ops: &Arc<Operations>, name: &str, dry_run: bool) -> Result<Done, Refusal> {
    let state = ops.state();
    let record = find_volume(&state, name)?;
    let id = record.id;
    let size = size_of(record);
    if size == 0 {
        ops.cluster.check_current().await?;
        return Ok(done(&ops.cluster, id, format!("volume {name} has no snapshot space")));
    }
    let op = set_store(record, 0, Vec::new());
    ops.cluster.judge(op.clone())?;
    ops.cluster.check_quorum().await?;
    let mut loss =
        format!("its {} of snapshot space{}", bytes(size), loss(name, inventory(ops, id).await.as_ref())?);
    if state.schedule_of(id).is_some() {
        loss +=
            ". Its schedule reserves new space for the next snapshot; see `blkrepl snapshot schedule --help`";
    }
    if dry_run {
        let text = format!("volume {name} would lose {loss}");
        return Ok(Done { size: Some(size), ..done(&ops.cluster, id, text) });
    }
    let lift = record.store_limit.map(|_| ClusterOp::LimitStore { volume: id, limit: None });
    ops.cluster.submit_together([op].into_iter().chain(lift).collect()).await?;
    Ok(changed(ops, id, name, format!("volume {name} has given up {loss}")))
}

/// What goes with the store, as the end of a sentence. Fails during a rollback, which would stay half done.
fn loss(name: &str, inventory: Option<&Inventory>) -> Result<String, Refusal> {
    let Some(Inventory { points, rollback, .. }) = inventory else {
        return Ok(", with all snapshots and bookmarks; no primary answers to list them".into());
    };
    let mut text = String::new();
    for (noun, keeps_content) in [("snapshot", true), ("bookmark", false)] {
        let meant =
            points.iter().filter(|listed| (listed.point.kind == PointKind::Snapshot) == keeps_content);
        let mut names: Vec<&str> = meant.rev().map(|listed| listed.point.name.as_str()).collect();
        let count = names.len();
        let word = if text.is_empty() { ", with" } else { " and" };
        if count > NAMES_MAX {
            names.truncate(NAMES_MAX);
            names.push("...");
        }
        if count > 0 {
            text +=
                &format!("{word} {count} {noun}{} ({})", if count == 1 { "" } else { "s" }, names.join(", "));
        }
    }
    text += if points.is_empty() { ", which holds no snapshot" } else { ". Its next backup is a full one" };
    match rollback {
        None => Ok(text),
        Some(rollback) if rollback.is_stuck => Ok(format!(
            "{text}. The rollback to {} stays half done, so restore the volume from a backup",
            rollback.name
        )),
        Some(rollback) => Err(RefusalKind::InUse.with(format!(
            "volume {name} is being rolled back to {}, which needs its snapshot space; wait until that has ended",
            rollback.name
        ))),
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::Epoch;
    use blkrepl_membership::cluster::fixture::record;
    use blkrepl_snapshots::Rollback;

    use super::*;

    #[test]
    fn the_usual_space_is_a_fiftieth_and_more_for_a_small_volume() {
        let sizes = [1, 64, 1 << 10, 100 << 10].map(|mib| usual_size(mib << 20) >> 20);
        assert_eq!(sizes, [10, 88, 256, 2 << 10]);
    }

    #[test]
    fn a_repeated_command_prepares_the_same_store_and_a_later_one_another() {
        let first = record();
        let later = VolumeRecord { epoch: Epoch(99), ..record() };
        assert_eq!(store_of(&first, STORE_SIZE_MIN), store_of(&record(), STORE_SIZE_MIN));
        assert_ne!(store_of(&first, STORE_SIZE_MIN).id, store_of(&later, STORE_SIZE_MIN).id);
    }

    #[test]
    fn only_a_rollback_that_cannot_end_lets_the_space_go() {
        let during = |is_stuck| {
            let rollback = Rollback { name: "mon".into(), done_bytes: 0, total_bytes: 1, is_stuck };
            loss("db", Some(&Inventory { rollback: Some(rollback), ..Inventory::default() }))
        };
        assert_eq!(during(false).unwrap_err().kind, RefusalKind::InUse);
        assert!(during(true).unwrap().contains("stays half done"));
    }
}
