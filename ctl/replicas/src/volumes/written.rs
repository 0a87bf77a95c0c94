//! Records how often the metadata of each replica here was written [R29], in the node's directory and in the cluster
//! state. A machine that is restored from a snapshot loses that count with its disks, but the other nodes keep it.
//!
//! Each note in the state is an entry of the Raft log, so notes are rate-limited: a burst, and then one every few
//! seconds.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blkrepl_cluster::{ClusterOp, Level};
use blkrepl_core::types::{LogIndex, VolumeId, Written};
use blkrepl_disks::files::WriteCount;
use blkrepl_host::task;
use blkrepl_reactor::meta_writes;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{ReplicaEntry, SlotPhase, Volumes};
use crate::crowd;

/// Interval at which the replicas' counts of metadata writes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause between two notes (`ClusterOp::Wrote` commands) while the counts of metadata writes keep changing.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// How many `ClusterOp::Wrote` commands may be sent in a burst, without `NOTE_INTERVAL` between them.
const BURST_MAX: u32 = 10;
/// How long a stopping node waits for the cluster to record its final counts of metadata writes.
const LAST_NOTE_TIMEOUT: Duration = Duration::from_millis(500);
/// The most replicas in one command, whose size is limited.
const REPLICAS_PER_NOTE_MAX: usize = 256;
/// Delay until the counts are recorded in the node's directory after a replica has started. It doubles each time.
const RECORD_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The longest such delay.
const RECORD_INTERVAL_MAX: Duration = Duration::from_secs(10);

impl Volumes {
    /// Records the counts that have changed in the node's directory, until the task is dropped. A replica that stops
    /// records its last count itself.
    pub async fn record_writes(self: Arc<Self>) {
        let mut pause = RECORD_INTERVAL_MAX;
        loop {
            pause = (pause * 2).min(RECORD_INTERVAL_MAX);
            if timeout(pause, self.opened.notified()).await.is_ok() {
                pause = RECORD_INTERVAL_MIN;
                sleep(pause).await;
            }
            let due = self.unrecorded_counts();
            if !due.is_empty() {
                let _logged = task::spawn_blocking(move || due.iter().for_each(|count| count.record())).await;
            }
        }
    }

    fn unrecorded_counts(&self) -> Vec<Arc<WriteCount>> {
        let due = |slot: &ReplicaEntry| match &slot.phase {
            SlotPhase::Running(running) if running.count.is_due() => Some(Arc::clone(&running.count)),
            _ => None,
        };
        self.lock().values().filter_map(due).collect()
    }

    /// Records the replicas' counts of metadata writes in the cluster state, at a limited rate, until the task is
    /// dropped.
    pub async fn note_writes(self: Arc<Self>) {
        // Rate limiter: the time at which the notes so far would have been sent at one per `NOTE_INTERVAL`.
        let mut paid = Instant::now();
        // The log index, the writes and the openings at which there was last nothing to note.
        let mut settled = (LogIndex(0), 0, 0);
        loop {
            sleep(POLL_INTERVAL).await;
            let now = (self.cluster.state().applied, meta_writes(), self.openings.load(Ordering::Relaxed));
            let replicas = if now == settled { Vec::new() } else { self.not_noted() };
            if replicas.is_empty() {
                settled = now;
            } else if self.note(replicas).await {
                paid = paid.max(Instant::now()) + NOTE_INTERVAL;
                sleep_until(paid.checked_sub(NOTE_INTERVAL * BURST_MAX).unwrap_or_else(Instant::now)).await;
            }
        }
    }

    /// Records the final counts after the replicas have stopped. Gives up after a short timeout, as there may be no
    /// quorum.
    pub async fn note_last_writes(&self) {
        let _without_a_quorum = timeout(LAST_NOTE_TIMEOUT, self.note(self.not_noted())).await;
    }

    /// Submits counts of metadata writes. Returns true if the cluster accepted them.
    async fn note(&self, replicas: Vec<(VolumeId, Written)>) -> bool {
        let submit = |some: &[_]| {
            let control = self.cluster.control.clone();
            let by = self.cluster.me();
            let replicas = some.to_vec();
            async move { control.submit(ClusterOp::Wrote { by, replicas }).await.is_ok() }
        };
        let notes: Vec<_> = replicas.chunks(REPLICAS_PER_NOTE_MAX).map(submit).collect();
        crowd::run(notes).await.contains(&true)
    }

    fn not_noted(&self) -> Vec<(VolumeId, Written)> {
        let state = self.cluster.state();
        let me = self.cluster.me();
        if state.level < Level::REJOINING {
            return Vec::new();
        }
        let volumes = self.lock();
        let counts = volumes.iter().filter_map(|(&id, slot)| {
            let SlotPhase::Running(running) = &slot.phase else { return None };
            // Read the count before the epoch, so that the epoch is no older than that of any counted write.
            let writes = running.count.get()?;
            let record = state.volumes.get(&id).filter(|record| record.replica(me.node).is_some())?;
            let epoch = running.handle.status().epoch.max(record.epoch);
            let written = Written { boot: me.incarnation.boot, epoch, writes };
            (state.written(id, me.node) < Some(written)).then_some((id, written))
        });
        counts.collect()
    }
}
