//! Records in the cluster state how often the metadata of each replica here was written [R29]. A machine that is
//! restored from a snapshot loses that count with its disks, but the other nodes keep it.
//!
//! Each such note is an entry of the Raft log, so notes are rate-limited: a burst, and then one every few seconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blkrepl_cluster::{ClusterOp, Level};
use blkrepl_core::types::{VolumeId, Written};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{SlotPhase, Volumes};

/// Interval at which the replicas' counts of metadata writes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause between two notes (`ClusterOp::Wrote` commands) while the counts of metadata writes keep changing.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// How many `ClusterOp::Wrote` commands may be sent in a burst, without `NOTE_INTERVAL` between them.
const BURST_MAX: u32 = 10;
/// How long a stopping node waits for the cluster to record its final counts of metadata writes.
const LAST_NOTE_TIMEOUT: Duration = Duration::from_millis(500);

/// Counts the durable writes of one replica's metadata.
pub(super) struct Count {
    now: Arc<AtomicU64>,
    /// The count when the replica was opened. This value is never reported to the cluster: if the disk was rolled back,
    /// the report would replace the cluster's evidence of the rollback, and the disk itself records the rollback only
    /// once this incarnation has written its first superblock.
    at_opening: u64,
}

impl Count {
    /// Starts counting for a replica that does not run yet.
    pub(super) fn new(now: Arc<AtomicU64>) -> Self {
        Self { at_opening: now.load(Ordering::Relaxed), now }
    }
}

impl Volumes {
    /// Records the replicas' counts of metadata writes in the cluster state, at a limited rate, until the task is
    /// dropped.
    pub(crate) async fn note_writes(self: Arc<Self>) {
        // Rate limiter: the time at which the notes so far would have been sent at one per `NOTE_INTERVAL`.
        let mut paid = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            if self.note().await {
                paid = paid.max(Instant::now()) + NOTE_INTERVAL;
                sleep_until(paid.checked_sub(NOTE_INTERVAL * BURST_MAX).unwrap_or_else(Instant::now)).await;
            }
        }
    }

    /// Records the final counts after the replicas have stopped. Gives up after a short timeout, as there may be no
    /// quorum.
    pub(crate) async fn note_last_writes(&self) {
        let _without_a_quorum = timeout(LAST_NOTE_TIMEOUT, self.note()).await;
    }

    /// Submits the changed counts of metadata writes. Returns true if there were any, and the cluster accepted them.
    async fn note(&self) -> bool {
        let replicas = self.not_noted();
        !replicas.is_empty()
            && self.cluster.control.submit(ClusterOp::Wrote { by: self.cluster.me(), replicas }).await.is_ok()
    }

    fn not_noted(&self) -> Vec<(VolumeId, Written)> {
        let (state, me) = (self.cluster.state(), self.cluster.me());
        if state.level < Level::REJOINING {
            return Vec::new();
        }
        let volumes = self.lock();
        let counts = volumes.iter().filter_map(|(&id, slot)| {
            let SlotPhase::Running(running) = &slot.phase else { return None };
            // Read the count before the epoch, so that the epoch is no older than that of any counted write.
            let writes = running.count.now.load(Ordering::Relaxed);
            let record = state.volumes.get(&id).filter(|record| record.replica(me.node).is_some())?;
            let epoch = running.handle.status().epoch.max(record.epoch);
            let written = Written { boot: me.incarnation.boot, epoch, writes };
            let is_new = state.written(id, me.node) < Some(written);
            (is_new && writes != running.count.at_opening).then_some((id, written))
        });
        counts.collect()
    }
}
