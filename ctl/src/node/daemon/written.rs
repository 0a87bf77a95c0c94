//! Has the cluster note how often the metadata of each replica here was written [R29]. A machine that is restored as a
//! whole forgets that with its disks, and the other nodes do not.
//!
//! A note is an entry of the Raft log. So a burst of them is allowed, and then one every few seconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blkrepl_engine::control::{ClusterOp, Level};
use blkrepl_engine::types::{VolumeId, Written};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Node, Phase};

/// Pause between two looks at the counts.
const LOOK_PAUSE: Duration = Duration::from_millis(250);
/// Pause between two notes while the counts keep changing.
const NOTE_PAUSE: Duration = Duration::from_secs(5);
/// So many notes may follow each other faster.
const BURST: u32 = 10;
/// How long a node that stops waits for its last note.
const LAST_PATIENCE: Duration = Duration::from_millis(500);

/// The durable writes of one replica's metadata.
pub(super) struct Count {
    now: Arc<AtomicU64>,
    /// Never noted: if the disk was set back, only the first superblock of this run says so there.
    at_opening: u64,
}

impl Count {
    /// Of a replica that does not run yet.
    pub(super) fn new(now: Arc<AtomicU64>) -> Self {
        Self { at_opening: now.load(Ordering::Relaxed), now }
    }
}

impl Node {
    /// Sends notes until the task is dropped.
    pub async fn note_writes(self: Arc<Self>) {
        // When the notes so far would be over at the slow pace.
        let mut paid = Instant::now();
        loop {
            sleep(LOOK_PAUSE).await;
            if self.note().await {
                paid = paid.max(Instant::now()) + NOTE_PAUSE;
                sleep_until(paid.checked_sub(NOTE_PAUSE * BURST).unwrap_or_else(Instant::now)).await;
            }
        }
    }

    /// Sends the note of replicas that have stopped, if that is quick.
    pub async fn note_last_writes(&self) {
        let _without_a_quorum = timeout(LAST_PATIENCE, self.note()).await;
    }

    /// True if the cluster has taken a note.
    async fn note(&self) -> bool {
        let replicas = self.not_noted();
        !replicas.is_empty()
            && self.control.submit(ClusterOp::Wrote { by: self.me(), replicas }).await.is_ok()
    }

    fn not_noted(&self) -> Vec<(VolumeId, Written)> {
        let (state, me) = (self.state(), self.me());
        if state.level < Level::REJOINING {
            return Vec::new();
        }
        let volumes = self.lock();
        let counts = volumes.iter().filter_map(|(&id, slot)| {
            let Phase::Running(running) = &slot.phase else { return None };
            // Before the epoch, which then is no older than that of any write that is counted.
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
