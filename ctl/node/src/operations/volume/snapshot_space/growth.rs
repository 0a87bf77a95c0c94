//! Enlarges the snapshot space of a volume when its copier wishes that, up to the limit that an operator has set.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_api::events::EventKind;
use blkrepl_api::request::SnapshotLimit;
use blkrepl_api::size::bytes;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::{ClusterOp, Level, VolumeRecord};
use blkrepl_core::types::{STORE_UNIT, VolumeId};
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::calls::payload::SpaceStep;
use blkrepl_membership::cluster::lookup::{check_level, find_volume};
use blkrepl_membership::events::NewEvent;
use blkrepl_snapshots::{Command, RoomNeed, RoomWish, STORE_SIZE_MIN};

use super::reports::Reports;
use super::{changed, prepare_or_cancel, size_of, whole_size};
use crate::operations::Operations;
use crate::operations::outcome::{CHANGE_TIMEOUT, done, not_shown};
use crate::operations::poll::Tries;

/// How long the replicas may prepare. The writes of ordinary clients do not wait so long.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a failure is taken for one that passes, as when a member has just died.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The volumes whose last wish has ended in a failure.
type Failures = Mutex<BTreeSet<VolumeId>>;

/// Answers the wishes of the primaries on this node. Runs until the task is dropped.
pub(crate) async fn grow_on_wish(ops: Arc<Operations>) {
    let failures = Arc::<Failures>::default();
    loop {
        for (volume, wish) in ops.volumes.wishes.take().await {
            task::spawn(answer(Arc::clone(&ops), Arc::clone(&failures), volume, wish));
        }
    }
}

async fn answer(ops: Arc<Operations>, failures: Arc<Failures>, volume: VolumeId, wish: RoomWish) {
    // Writes do not wait again for a failure that has lasted before.
    let begun = Instant::now();
    let tries = Tries::within(FAILURE_TIMEOUT, RETRY_INTERVAL);
    let may_pass = !lock(&failures).remove(&volume);
    let command = loop {
        let state = ops.state();
        let Some(record) = state.volumes.get(&volume).filter(|record| size_of(record) == wish.size) else {
            return;
        };
        let is_primary = record.primary == Some(ops.cluster.me());
        match step(&ops, record, wish).await {
            Ok(true) if begun.elapsed() < PREPARE_TIMEOUT => {}
            Err(_) if is_primary && may_pass && tries.again().await => {}
            Ok(true) => break Command::PostponeRoom(wish),
            Ok(false) => break Command::RefuseRoom(wish),
            Err(why) => {
                tracing::warn!(volume = record.name, "the snapshot space cannot grow: {why}");
                lock(&failures).insert(volume);
                let is_full = why.kind == RefusalKind::NoRoom;
                break if is_full { Command::RefuseRoom(wish) } else { Command::PostponeRoom(wish) };
            }
        }
    };
    if let Some(handle) = ops.volumes.handle(volume) {
        handle.snapshots(command, drop);
    }
}

/// The size up to which the space of a volume grows for `need`, where the disks have room.
fn limit(record: &VolumeRecord, level: Level, need: RoomNeed) -> u64 {
    // At an older level the size that an operator has chosen is the limit.
    let limit = if level < Level::STORE_2 { 0 } else { record.store_limit.unwrap_or(u64::MAX) };
    match need {
        RoomNeed::Writes => limit,
        RoomNeed::Transfer => limit.max(whole_size(record)),
        RoomNeed::Pin => u64::MAX,
    }
}

/// Takes a step towards a larger space. False if the limit or the free room allows none.
async fn step(ops: &Arc<Operations>, record: &VolumeRecord, wish: RoomWish) -> Result<bool, Refusal> {
    let limit = limit(record, ops.state().level, wish.need);
    if limit <= wish.size {
        return Ok(false);
    }
    let nodes = Vec::from_iter(record.replicas.iter().map(|replica| replica.node));
    let looked = Reports::gather(ops, record, &nodes, SpaceStep::Look).await.without_unfit();
    // A reservation that is under way keeps its size.
    let size = looked.pending().max();
    let affordable = looked.affordable(wish.need == RoomNeed::Pin);
    let size = size.unwrap_or_else(|| next_size(wish.size).min(limit).min(affordable));
    if size <= wish.size {
        return looked.check(0, false).map(|()| false);
    }
    looked.check(size, false)?;
    if prepare_or_cancel(ops, record, &looked.answered(), size, false).await?.is_none() {
        let name = &record.name;
        changed(
            ops,
            record.id,
            name,
            format!("the snapshot space of volume {name} has grown to {}", bytes(size)),
        );
    }
    Ok(true)
}

/// Steps are small enough for writes to wait for one, and few enough not to fill the history.
fn next_size(size: u64) -> u64 {
    (size + (size / 2).clamp(16 << 20, 1 << 30).max(size / 16)).next_multiple_of(STORE_UNIT)
}

/// Says how far the space of a volume grows, such as "grows up to 4 GiB".
pub(super) fn words(record: &VolumeRecord) -> String {
    match record.store_limit {
        None => "grows while the disks have room".into(),
        Some(limit) if limit > size_of(record) => format!("grows up to {}", bytes(limit)),
        Some(_) => "grows only for pinned snapshots".into(),
    }
}

pub(super) async fn commit_limit(
    ops: &Operations,
    record: &VolumeRecord,
    limit: Option<u64>,
) -> Result<(), Refusal> {
    ops.cluster.submit(ClusterOp::LimitStore { volume: record.id, limit }).await?;
    let is_shown = ops.cluster.wait_for(record.id, CHANGE_TIMEOUT, |now| now.store_limit == limit).await;
    is_shown.then_some(()).ok_or_else(|| not_shown(&record.name, "the limit of the snapshot space"))
}

/// `volume set --snapshot-limit`.
pub(crate) async fn set_limit(ops: &Arc<Operations>, request: &SnapshotLimit) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.volume;
    let record = find_volume(&state, name)?;
    check_level(&state, Level::STORE_2, "let snapshot space grow")?;
    let limit = Some(request.size).filter(|size| *size > 0);
    if limit.is_some_and(|limit| limit < STORE_SIZE_MIN) {
        let least = bytes(STORE_SIZE_MIN);
        return Err(Refusal::invalid(format!("snapshot space is at least {least}; name a larger limit")));
    }
    let limit = limit.map(|limit| limit.checked_next_multiple_of(STORE_UNIT).unwrap_or(limit));
    let text = format!(
        "the snapshot space of volume {name} {}",
        words(&VolumeRecord { store_limit: limit, ..record.clone() })
    );
    if request.dry_run {
        return Ok(done(&ops.cluster, record.id, format!("from then on, {text}")));
    }
    commit_limit(ops, record, limit).await?;
    if record.store_limit != limit {
        ops.events.record(Some(name), NewEvent::new(EventKind::SettingsChanged, text.clone()));
    }
    Ok(done(&ops.cluster, record.id, text))
}

#[cfg(test)]
mod tests {
    use blkrepl_membership::cluster::fixture::record;

    use super::*;

    #[test]
    fn a_transfer_passes_the_limit_only_as_far_as_its_last_whole_state_could() {
        let limits = |store_limit, level| {
            let record = VolumeRecord { store_limit, ..record() };
            [RoomNeed::Writes, RoomNeed::Transfer, RoomNeed::Pin].map(|need| limit(&record, level, need))
        };
        let whole = whole_size(&record());
        assert_eq!(limits(None, Level::STORE_2), [u64::MAX; 3]);
        assert_eq!(limits(Some(STORE_SIZE_MIN), Level::STORE_2), [STORE_SIZE_MIN, whole, u64::MAX]);
        assert_eq!(limits(Some(2 * whole), Level::STORE_2), [2 * whole, 2 * whole, u64::MAX]);
        assert_eq!(limits(None, Level::SNAPSHOTS)[..2], [0, whole]);
    }

    #[test]
    fn a_small_space_grows_by_half_and_a_large_one_by_a_sixteenth() {
        let sizes = [8, 256, 4 << 10, 64 << 10].map(|mib| next_size(mib << 20) >> 20);
        assert_eq!(sizes, [24, 384, 5 << 10, 68 << 10]);
    }
}
