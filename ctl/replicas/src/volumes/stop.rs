//! The clean stop of all replicas.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_disks::files;
use blkrepl_host::sync::lock;
use blkrepl_host::task;

use super::{SlotPhase, Volumes};

/// How long the replicas get for a clean stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// What each replica adds to that time, because the replicas share their disks and the Raft log.
const STOP_TIMEOUT_EACH: Duration = Duration::from_millis(20);
/// How many replicas are sealed at the same time.
const SEALING_MAX: usize = 8;
/// How many of the replicas that have not stopped are named.
const NAMED_MAX: usize = 10;

impl Volumes {
    /// Stops every replica cleanly.
    ///
    /// # Errors
    /// Names the volumes that did not stop in time.
    pub async fn stop(&self) -> anyhow::Result<()> {
        self.cluster.begin_stop();
        let mut running = Vec::new();
        for (&id, slot) in self.lock().iter() {
            if let SlotPhase::Running(replica) = &slot.phase {
                replica.end();
                running.push((id, slot.name.clone(), slot.home.clone(), replica.handle.clone()));
            }
        }
        let limit = STOP_TIMEOUT + STOP_TIMEOUT_EACH * u32::try_from(running.len()).unwrap_or(u32::MAX);
        let end = Instant::now() + limit;
        let lanes = running.len().min(SEALING_MAX);
        let left = Arc::new(Mutex::new(running.into_iter()));
        let lane = |_| {
            let left = Arc::clone(&left);
            let config = Arc::clone(&self.cluster.config);
            task::spawn_blocking(move || {
                let mut late = Vec::new();
                for (id, name, home, handle) in std::iter::from_fn(|| lock(&left).next()) {
                    if !handle.wait_stopped(end.saturating_duration_since(Instant::now())) {
                        late.push(name);
                    } else if let Err(error) = files::seal(&files::Place::of(&config, &home, id)) {
                        tracing::debug!(volume = name, %error, "closed without a seal");
                    }
                }
                late
            })
        };
        let mut late = Vec::new();
        for lane in (0..lanes).map(lane).collect::<Vec<_>>() {
            late.extend(lane.await.unwrap_or_default());
        }
        late.sort();
        let more = late.split_off(late.len().min(NAMED_MAX)).len();
        anyhow::ensure!(
            late.is_empty(),
            "{}{} did not stop within {} s and was left; nothing acknowledged is lost, its next start takes longer",
            late.join(", "),
            if more > 0 { format!(" and {more} more") } else { String::new() },
            limit.as_secs()
        );
        Ok(())
    }
}
