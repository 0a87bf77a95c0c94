//! Clones that the nodes make themselves. The request creates the volume with an unfinished fill, which holds the job.
//! Whichever node is the clone's primary works on it.

pub(crate) mod job;

use std::sync::Arc;

use blkrepl_api::request::VolumeCreate;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::fill::{CopyJob, Fill};
use blkrepl_cluster::life::LifeOp;
use blkrepl_cluster::{ClusterOp, ClusterState, Level, NodeKind, VolumeRecord};
use blkrepl_membership::cluster::lookup::{check_level, find_volume};
use blkrepl_snapshots::PointId;
use blkrepl_transfer::{copy_of, member_id};

use super::outcome::done;
use super::status::partial_status;
use super::volume::begin::clone_job;
use super::volume::users::{LEAVING_TIMEOUT, check_unused};
use super::volume::{create, room};
use super::{Operations, pools, snapshot};

/// Creates a volume, which is a clone if the request names a source.
pub(crate) async fn create(ops: &Arc<Operations>, request: &VolumeCreate) -> Result<Done, Refusal> {
    let Some(from) = &request.from else { return create::create(ops, request).await };
    let (why, fill, bytes) = match with_job(ops, request, from).await {
        Ok(wanted) => match create_where_it_fits(ops, &wanted, from).await {
            Err(why) if why.kind == RefusalKind::Exists => (why, wanted.fill, wanted.fill_bytes),
            result => return result,
        },
        Err(why) if why.kind == RefusalKind::NotFound => (why, None, None),
        Err(why) => return Err(why),
    };
    join(ops, request, from, fill, bytes).await?.ok_or(why)
}

/// Without `--copies` or `--replicas`, a clone lies on all data nodes. If one of them lacks room, the clone gets the
/// copies of its source instead.
async fn create_where_it_fits(
    ops: &Arc<Operations>,
    wanted: &VolumeCreate,
    from: &str,
) -> Result<Done, Refusal> {
    let is_everywhere = wanted.copies.is_none() && wanted.replicas.is_empty() && wanted.disks.is_empty();
    match create::create(ops, wanted).await {
        Err(why) if is_everywhere && why.kind == RefusalKind::NoRoom => {
            let state = ops.state();
            let source = state.volume_by_name(from.split_once('@').map_or(from, |(name, _)| name));
            let (Some(source), None) = (source, state.volume_by_name(&wanted.volume)) else {
                return Err(why);
            };
            let copies = state.wish(source).copies.try_into().ok();
            create::create(ops, &VolumeCreate { copies, ..wanted.clone() }).await.map_err(|_| why)
        }
        result => result,
    }
}

async fn with_job(
    ops: &Arc<Operations>,
    request: &VolumeCreate,
    from: &str,
) -> Result<VolumeCreate, Refusal> {
    let state = ops.state();
    check_level(&state, Level::FLEET, "make a clone by itself")?;
    let (name, point) = from.split_once('@').map_or((from, None), |(name, point)| (name, Some(point)));
    let source = find_volume(&state, name)?;
    let mut job = CopyJob { volume: source.id.to_string(), is_live: point.is_none(), ..CopyJob::default() };
    let (id, size) = if let Some(point) = point {
        let lists = snapshot::snapshots_of(ops, &[source]).await?;
        let point = lists[0].snapshot(point)?;
        job.point = Some(point.id);
        (if point.group > 1 { member_id(point.id, &job.volume) } else { point.id }, point.size)
    } else {
        source.check_finished()?;
        state.mirror_bars(source.id).map_or(Ok(()), |why| Err(RefusalKind::InUse.with(why)))?;
        (member_id(PointId(0), &job.volume), source.geometry.size())
    };
    if (1..size).contains(&request.size) && state.volume_by_name(&request.volume).is_none() {
        return Err(Refusal::invalid(format!(
            "{from} has {size} bytes, and a copy cannot be smaller; leave --size out"
        )));
    }
    let blank = source.life.blank || job.point.is_some_and(|id| source.life.blank_snapshots.contains(&id));
    let is_to_fill = |it: &VolumeRecord| it.unfinished().is_some() && it.copy_job().is_none();
    let fill_bytes = match request.fill_bytes {
        None if state.volume_by_name(&request.volume).is_none_or(is_to_fill) => {
            data_of(ops, source, job.is_live).await
        }
        counted => counted,
    };
    let original = (state.level >= Level::BRANCHES).then(|| job.volume.clone());
    let job = Some(Box::new(job));
    let (pool, copies) = inherited(&state, source, request);
    Ok(VolumeCreate {
        size: request.size.max(size),
        blank,
        fill_bytes,
        pool,
        copies,
        fill: Some(Fill { job, original, ..Fill::new(id, copy_of(from)) }),
        ..request.clone()
    })
}

/// The pool and the number of copies of a clone. It gets the pool of its source, if the nodes that it needs have that
/// pool. If it would lie on all data nodes, and only some have the pool, it also gets the copies of its source.
fn inherited(
    state: &ClusterState,
    source: &VolumeRecord,
    request: &VolumeCreate,
) -> (Option<String>, Option<u8>) {
    let as_asked = (request.pool.clone(), request.copies);
    let is_open =
        request.pool.is_none() && request.disks.is_empty() && state.volume_by_name(&request.volume).is_none();
    let (true, Some(pool)) = (is_open, state.shared_pool(source)) else { return as_asked };
    let mut nodes = Vec::from_iter(state.nodes.values().filter(|node| node.kind == NodeKind::Data));
    nodes.retain(|node| request.replicas.is_empty() || request.replicas.contains(&node.name));
    let having = nodes.iter().filter(|node| state.pools.of(node.id).any(|(name, _)| name == pool)).count();
    if having >= request.copies.map_or(nodes.len(), usize::from) {
        (Some(pool.into()), request.copies)
    } else if request.copies.is_none() && request.replicas.is_empty() {
        (Some(pool.into()), state.wish(source).copies.min(having).try_into().ok())
    } else {
        as_asked
    }
}

/// The bytes that a copy takes, by what the source's primary takes now. A snapshot may also have blocks in the snapshot
/// space. `None` if the primary does not say, or lies on a whole disk.
async fn data_of(ops: &Arc<Operations>, source: &VolumeRecord, is_live: bool) -> Option<u64> {
    pools::measure(ops, &[source.primary?.node], ops.state().applied).await;
    let taken = room::taken_by_primary(&ops.cluster, source).await?;
    let store = if is_live { source.geometry.store_size() } else { 0 };
    Some(taken.saturating_sub(store).min(source.geometry.size()))
}

/// Answers a repeated request, and begins a job again that was given up. `None` if another volume has the name.
/// `new` is the fill that the request would have now, with so many `bytes` of data. Of a source that is gone, only the
/// name can be compared.
async fn join(
    ops: &Arc<Operations>,
    wanted: &VolumeCreate,
    from: &str,
    new: Option<Fill>,
    bytes: Option<u64>,
) -> Result<Option<Done>, Refusal> {
    let state = ops.state();
    let name = &wanted.volume;
    let source = new.as_ref().map(|fill| fill.source);
    let Ok(record) = find_volume(&state, name) else { return Ok(None) };
    let is_own = |fill: &&Fill| match source {
        Some(source) => fill.source == source && (!fill.is_finished || wanted.if_missing),
        None => fill.is_finished && wanted.if_missing && fill.what == copy_of(from),
    };
    let Some(fill) = record.fill.as_ref().filter(is_own) else { return Ok(None) };
    partial_status(ops, &[record.id]).await.volumes.iter().try_for_each(|view| wanted.check_same(view))?;
    if !fill.is_finished && record.copy_job().is_none() && !wanted.dry_run {
        check_unused(&ops.cluster, record, |_| false, LEAVING_TIMEOUT).await?;
        room::claim_for(&ops.cluster, record, record.geometry.size(), bytes.unwrap_or(0)).await?;
        let fill = ClusterOp::SetFill { volume: record.id, unfinished: source, fill: new };
        ops.cluster
            .submit_together([fill].into_iter().chain(clone_job(&state, wanted, record.id)).collect())
            .await?;
    }
    Ok(Some(done(
        &ops.cluster,
        record.id,
        format!("volume {name} exists already, and began as {}", fill.what),
    )))
}

/// Ends the job of a volume that is to be deleted, if it has one.
pub(super) async fn stop(ops: &Arc<Operations>, record: &VolumeRecord) -> Result<(), Refusal> {
    let Some(job) = record.unfinished().and_then(|fill| fill.job.as_ref()) else { return Ok(()) };
    ops.cluster.submit(ClusterOp::Life(record.id, LifeOp::StopCopy)).await?;
    job::evict_other(ops, record.id).await?;
    let _refuses_the_deletion = check_unused(&ops.cluster, record, |_| false, LEAVING_TIMEOUT).await;
    job::drop_snapshot(ops, record.id, job).await;
    Ok(())
}
