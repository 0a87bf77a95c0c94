//! The work on the clones whose primary is here. A job is an NBD client of both volumes, on a thread of its own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::request::{SnapshotCreate, VolumeFill};
use blkrepl_api::snapshots::PointView;
use blkrepl_api::{Admin, Refusal, RefusalKind};
use blkrepl_cluster::fill::{CopyJob, Fill};
use blkrepl_cluster::life::LifeOp;
use blkrepl_cluster::{ClusterOp, ClusterState, VolumeRecord};
use blkrepl_core::types::VolumeId;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::task;
use blkrepl_snapshots::{PointId, PointKind};
use blkrepl_transfer::{PointReader, Run, VolumeWriter};
use tokio::runtime::Handle;

use crate::operations::poll::until_done;
use crate::operations::volume::fill;
use crate::operations::{Operations, snapshot};

/// How often a job records its progress.
const RECORD_INTERVAL: Duration = Duration::from_secs(5);

/// True if the next step of a clone copies data; `None` if the volume has no job.
pub(crate) fn has_to_copy(record: &VolumeRecord) -> Option<bool> {
    let job = record.copy_job()?;
    Some(
        job.point.is_some()
            && (job.done_bytes < record.geometry.size() || job.lineage != record.lineage.to_string()),
    )
}

/// Takes the next step of a clone. If it `is_last` and fails, the clone is given up.
pub(crate) async fn run(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
    is_last: bool,
    interrupt: &Interrupt,
) -> Result<(), Refusal> {
    let id = record.id;
    let Some(job) = record.copy_job() else { return Ok(()) };
    let result = step(ops, record, job, interrupt).await;
    let now = || ops.state().volumes.get(&id).and_then(|it| it.copy_job().cloned());
    if let Err(why) = &result {
        tracing::info!(volume = %record.name, "the copy has to wait: {why}");
        if is_last && now().as_ref() == Some(job) {
            let _tried_again =
                note(ops, id, CopyJob { failure: Some(why.text.clone()), ..job.clone() }).await;
        }
    }
    if now().is_none() {
        drop_snapshot(ops, id, job).await;
    }
    result
}

/// Makes the snapshot, copies, or finishes the volume: whichever is next.
async fn step(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
    job: &CopyJob,
    interrupt: &Interrupt,
) -> Result<(), Refusal> {
    let id = record.id;
    let lineage = record.lineage.to_string();
    let mut job = CopyJob {
        done_bytes: if job.lineage == lineage { job.done_bytes } else { 0 },
        lineage,
        ..job.clone()
    };
    evict_other(ops, id).await?;
    if job.done_bytes == record.geometry.size() {
        drop_snapshot(ops, id, &job).await;
        return finish(ops, record, interrupt).await;
    }
    let state = ops.state();
    let gone = || RefusalKind::NotFound.with("its source was deleted or evicted");
    let source = source_of(&state, &job).ok_or_else(gone)?;
    if job.point.is_none() {
        job.point = Some(PointId(id.0));
        let volumes = vec![source.name.clone()];
        let name = format!("clone-{:.8}", id.to_string());
        let request = SnapshotCreate { volumes, name, pin: true, id: job.point, ..SnapshotCreate::default() };
        until_done(|| async { Ok(snapshot::create(ops, &request).await?.again) }).await?;
        return note(ops, id, job).await;
    }
    let mut points = snapshot::snapshots_of(ops, &[source]).await?.into_iter().flat_map(|list| list.points);
    let point =
        points.find(|it| Some(it.id) == job.point && it.kind == PointKind::Snapshot).ok_or_else(gone)?;
    if point.size > record.geometry.size() {
        return Err(Refusal::invalid("its source has grown meanwhile"));
    }
    let ops = Arc::clone(ops);
    let record = record.clone();
    let source = source.name.clone();
    let interrupt = interrupt.clone();
    let copied = task::spawn_blocking(move || copy(&ops, &record, &job, (&source, &point), &interrupt)).await;
    copied.map_err(Refusal::failed)?.map_err(|error| Refusal::failed(format!("{error:#}")))
}

fn copy(
    ops: &Operations,
    record: &VolumeRecord,
    job: &CopyJob,
    (source, point): (&str, &PointView),
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    let admin = Admin::new(ops.config.admin.clone());
    let size = record.geometry.size();
    let mut reader = PointReader::open(&admin, source, point, None, interrupt)?;
    reader.skip_to(job.done_bytes);
    let mut writer = VolumeWriter::to_fill(&admin, &export_of(record), size, interrupt)?;
    let mut recorded = Instant::now();
    let reach =
        |done_bytes| Handle::current().block_on(note(ops, record.id, CopyJob { done_bytes, ..job.clone() }));
    while let Some(run) = reader.next_run()? {
        if recorded.elapsed() >= RECORD_INTERVAL {
            writer.flush()?;
            recorded = reach(run.offset()).map(|()| Instant::now())?;
        }
        writer.write(run)?;
    }
    writer.write(Run::Zeroes { offset: point.size, len: size - point.size })?;
    writer.flush()?;
    Ok(reach(size)?)
}

async fn finish(ops: &Arc<Operations>, record: &VolumeRecord, interrupt: &Interrupt) -> Result<(), Refusal> {
    let fill = record.fill.clone().map(|fill| Fill { is_finished: true, job: None, ..fill });
    let volume = record.name.clone();
    let unfinished = fill.as_ref().map(|fill| fill.source);
    let request = VolumeFill { volume, id: record.id.to_string(), unfinished, fill, fill_bytes: None };
    let result = fill::set(ops, &request).await;
    if result.as_ref().is_err_and(|why| why.kind == RefusalKind::InUse) {
        // After a restart, this node's own attachment lasts a minute, unless it comes back and leaves.
        let admin = Admin::new(ops.config.admin.clone());
        let export = export_of(record);
        let interrupt = interrupt.clone();
        let _ends_by_itself =
            task::spawn_blocking(move || VolumeWriter::open(&admin, &export, &interrupt).is_ok()).await;
    }
    result.map(drop)
}

fn export_of(record: &VolumeRecord) -> String {
    record.fill.as_ref().map_or_else(String::new, |fill| fill.export(&record.name))
}

async fn note(ops: &Operations, id: VolumeId, job: CopyJob) -> Result<(), Refusal> {
    ops.cluster.submit(ClusterOp::Life(id, LifeOp::Copy(ops.cluster.me(), job))).await.map(drop)
}

fn source_of<'a>(state: &'a ClusterState, job: &CopyJob) -> Option<&'a VolumeRecord> {
    state.volumes.get(&VolumeId(u128::from_str_radix(&job.volume, 16).ok()?))
}

/// Ends the attachment of a former primary's job, which would last a minute.
pub(super) async fn evict_other(ops: &Operations, volume: VolumeId) -> Result<(), Refusal> {
    let state = ops.state();
    if let Some(record) = state.volumes.get(&volume).filter(|it| it.unfinished().is_some())
        && let Some(host) = record.holder()
        && record.primary.is_none_or(|primary| state.node_label(primary.node) != host)
    {
        ops.cluster.submit(ClusterOp::Evict { volume, client: host.into() }).await?;
    }
    Ok(())
}

/// Deletes the snapshot of a clone whose copy was given up.
pub(crate) async fn tidy(ops: &Operations, id: VolumeId) {
    if let Some(job) = ops.state().volumes.get(&id).and_then(|it| it.unfinished()?.job.clone()) {
        drop_snapshot(ops, id, &job).await;
    }
}

/// Deletes the snapshot that the job of the clone `id` has made, if any.
pub(super) async fn drop_snapshot(ops: &Operations, id: VolumeId, job: &CopyJob) {
    if let Some(source) =
        source_of(&ops.state(), job).filter(|it| job.is_live && it.geometry.store().is_some())
        && let Err(why) = snapshot::remove(&ops.cluster, &[source], PointId(id.0), false).await
    {
        tracing::warn!(volume = %source.name, "delete the snapshot clone-{:.8} by hand: {why}", id.to_string());
    }
}
