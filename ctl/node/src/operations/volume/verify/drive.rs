//! Drives verification runs: one task for each volume whose record shows a run in progress.
//!
//! On the primary, the task has the core verify one pass after another, and adds the findings to the record. On another
//! node, the task waits to become primary, and meanwhile makes sure that the primary knows of the run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_api::verify::{FlawWord, RangeView, RunState, SpaceProgress, VerifyRun};
use blkrepl_cluster::VolumeRecord;
use blkrepl_core::replica::{Flaw, FlawedRange, Verified, VerifyMode};
use blkrepl_core::types::{BlockIndex, BlockRange, BlockSet, Geometry, Reign, STORE_START, VolumeId};
use blkrepl_host::task::JoinSet;
use blkrepl_membership::cluster::calls;
use blkrepl_membership::events::wall_seconds;
use blkrepl_replicas::volumes::verify::allocation::to_read;
use tokio::time::{Instant, sleep, timeout};

use super::{
    RECORD_TIMEOUT, call_replicas, catch_up, change, check_in_sync, keep, publish, replica_here, shape,
    take_turn,
};
use crate::operations::Operations;

/// Interval at which progress without findings is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// Pause before a blocked run is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often a secondary's node sends its record of a running verification to the primary, which may not have it.
const REMIND_INTERVAL: Duration = Duration::from_secs(10);
/// A pass that takes this long is reported as waiting for a disk.
const PASS_TIMEOUT: Duration = Duration::from_secs(15);

/// Drives the verifications, and begins those that checksums need. Runs until the task is dropped.
pub(crate) async fn follow(ops: Arc<Operations>) {
    tokio::join!(follow_runs(Arc::clone(&ops)), super::checksums::cover(&ops));
}

/// Starts a task for each running verification, and drops the records of replicas that are gone.
async fn follow_runs(ops: Arc<Operations>) {
    let mut states = ops.cluster.control.cluster_state();
    let records = &ops.verifications;
    let mut tasks = JoinSet::new();
    let mut driven = BTreeSet::new();
    loop {
        let state = states.borrow_and_update().clone();
        // Do nothing until this incarnation is registered: an older state may lack a volume, whose record would then be
        // deleted.
        if state.is_newest(ops.cluster.me()) {
            for id in records.volumes().into_iter() {
                if replica_here(&ops.cluster, &state, id).is_err() {
                    records.forget(id).await;
                } else if records.runs(id) && driven.insert(id) {
                    tasks.spawn(drive(Arc::clone(&ops), id));
                }
            }
        }
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            () = records.changed.notified() => {}
            Some(Ok(id)) = tasks.join_next() => { driven.remove(&id); }
        }
    }
}

async fn drive(ops: Arc<Operations>, id: VolumeId) -> VolumeId {
    let mut driver = Driver { ops: Arc::clone(&ops), id, caught_up: None, saved: Instant::now() };
    while ops.verifications.runs(id) {
        let primary = ops.state().volumes.get(&id).and_then(|volume| volume.primary);
        if primary == Some(ops.cluster.me()) {
            if let Err(refusal) = driver.step().await {
                ops.verifications.note_wait(id, &refusal.text);
                sleep(RETRY_INTERVAL).await;
            }
            continue;
        }
        if let (Some(primary), Some(record)) = (primary, ops.verifications.get(id))
            && let Ok(answer) = ops
                .cluster
                .call(
                    primary.node,
                    calls::VerifyKeep { volume: id, record: Box::new(record) },
                    RECORD_TIMEOUT,
                )
                .await
        {
            keep(&ops, id, answer).await;
        }
        if !ops.cluster.wait_for(id, REMIND_INTERVAL, |volume| volume.primary != primary).await {
            // `wait_for` returns at once when the node stops, so pause to avoid a busy loop.
            sleep(RETRY_INTERVAL).await;
        }
    }
    id
}

/// Notes that a run has verified all blocks before `until`. Returns true if nothing is left.
fn advance(run: &mut VerifyRun, geometry: &Geometry, until: u64) -> bool {
    let block_size = u64::from(geometry.block_size());
    run.done_bytes = until.min(geometry.blocks()) * block_size;
    run.total_bytes = geometry.size();
    let done_bytes = until.saturating_sub(STORE_START) * block_size;
    run.snapshot_space = geometry.store().map(|store| SpaceProgress { done_bytes, total_bytes: store.size });
    run.done_bytes == run.total_bytes && geometry.store().is_none_or(|store| done_bytes >= store.size)
}

struct Driver {
    ops: Arc<Operations>,
    id: VolumeId,
    /// The reign in which this node has fetched the newest record.
    caught_up: Option<Reign>,
    saved: Instant,
}

impl Driver {
    /// Verifies one pass. The error says what the run is waiting for.
    async fn step(&mut self) -> Result<(), Refusal> {
        let ops = Arc::clone(&self.ops);
        let (_turn, volume) = take_turn(&ops, self.id).await?;
        check_in_sync(&ops.state(), &volume)?;
        if self.caught_up != Some(volume.reign) {
            catch_up(&ops, &volume).await?;
            self.caught_up = Some(volume.reign);
        }
        let before = ops.verifications.get(self.id);
        let run = before.as_ref().map(|record| record.run.clone());
        let Some(mut run) = run.filter(|run| run.state == RunState::Running) else { return Ok(()) };
        let mut is_news = true;
        let mut interrupted = None;
        if run.by_majority && shape(&volume).has_votes() {
            run.repair_from = Some(ops.config.name.clone());
        }
        if let Some(source) = run.repair_from.as_ref().filter(|source| **source != ops.config.name) {
            // Stop the repair: continuing from this primary would overwrite the copy that the operator chose as the
            // source.
            let again = format!("`blkrepl volume verify {} --repair --from {source}` goes on", volume.name);
            run.state = RunState::Stopped;
            run.note = Some(format!("{source} is not primary any more; {again}"));
        } else {
            let pass = self.pass(&volume, &run).await?;
            let is_whole = advance(&mut run, &volume.geometry, pass.until);
            let is_only_read = volume.replicas.len() == 1 && !volume.settings.checksums;
            run.note = is_only_read.then(|| "it has one replica, which was only read".into());
            run.add(pass.findings.iter().map(|finding| self.range(&volume, finding)).collect());
            if is_whole {
                run.state = RunState::Finished;
            }
            is_news = run.state == RunState::Finished || !pass.findings.is_empty();
            interrupted = pass.interrupted;
        }
        change(&ops, &volume, before.as_ref(), VerifyRun { updated: wall_seconds(), ..run });
        if is_news || interrupted.is_some() || self.saved.elapsed() >= SAVE_INTERVAL {
            publish(&ops, &volume).await;
            self.saved = Instant::now();
        }
        interrupted.map_or(Ok(()), |why| Err(Refusal::failed(why)))
    }

    /// The next blocks to read, and the block at which they end. Blocks of the volume that are holes in every copy
    /// count as verified. The snapshot space comes after the volume, and has no holes.
    async fn next_blocks(&self, volume: &VolumeRecord, run: &VerifyRun) -> (Vec<BlockRange>, u64) {
        let end = volume.geometry.blocks();
        let block_size = u64::from(volume.geometry.block_size());
        let from = run.done_bytes / block_size;
        if let Some(store) = volume.geometry.store_blocks()
            && from >= end
        {
            let done = run.snapshot_space.unwrap_or_default().done_bytes / block_size;
            let rest = BlockRange::between(store.start.0 + done.min(store.count - 1), store.end());
            return (vec![rest], store.end());
        }
        let call = calls::VerifyAllocation { volume: self.id, from: from.min(end - 1) };
        let blocks = BlockRange::between(call.from, end);
        let answers = call_replicas(&self.ops.cluster, volume, call).await;
        let (mut ranges, until) = to_read(blocks, answers.into_values().map(Result::ok).collect());
        if volume.settings.checksums {
            // The core checks the holes between its ranges against their checksums, so the ranges must enclose them.
            let ends = [blocks.start, BlockIndex(until - 1)].map(BlockIndex::range);
            ranges = ranges.into_iter().chain(ends).collect::<BlockSet>().runs().collect();
        }
        (ranges, until)
    }

    /// Verifies the next blocks.
    async fn pass(&self, volume: &VolumeRecord, run: &VerifyRun) -> Result<Verified, Refusal> {
        let ops = &self.ops;
        let (ranges, until) = self.next_blocks(volume, run).await;
        let last = ranges.last().map_or(0, BlockRange::end);
        let gone = || Refusal::failed(format!("the volume does not run on {}", ops.config.name));
        let (reply, mut ended) = tokio::sync::oneshot::channel();
        let mode = match run.repair_from {
            None => VerifyMode::Look,
            Some(_) if run.by_majority => VerifyMode::Majority,
            Some(_) => VerifyMode::Primary,
        };
        ops.volumes.handle(self.id).ok_or_else(gone)?.verify(ranges, mode, move |pass| {
            let _stopping = reply.send(pass);
        });
        let pass = if let Ok(pass) = timeout(PASS_TIMEOUT, &mut ended).await {
            pass
        } else {
            ops.verifications.note_wait(self.id, "a disk is slow to answer");
            ended.await
        };
        let pass = pass.map_err(|_| gone())??;
        Ok(if pass.until >= last { Verified { until, ..pass } } else { pass })
    }

    fn range(&self, volume: &VolumeRecord, finding: &FlawedRange) -> RangeView {
        let blocks = finding.blocks;
        let block_size = u64::from(volume.geometry.block_size());
        let in_store = blocks.start.0.checked_sub(STORE_START);
        RangeView {
            offset: in_store.unwrap_or(blocks.start.0) * block_size,
            length: blocks.count * block_size,
            in_snapshot_space: in_store.is_some(),
            node: self.ops.state().node_label(finding.node),
            flaw: match finding.flaw {
                Flaw::Differs => FlawWord::Differs,
                Flaw::Unreadable => FlawWord::Unreadable,
                Flaw::Corrupt => FlawWord::Corrupt,
            },
            primary: self.ops.config.name.clone(),
            repaired: finding.repaired,
        }
    }
}
