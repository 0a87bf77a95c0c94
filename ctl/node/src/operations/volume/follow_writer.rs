//! The setting follow-writer: a node takes the primary role of the volumes that a client on its machine writes to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::VolumeRecord;
use blkrepl_core::types::VolumeId;
use blkrepl_replicas::crowd;
use tokio::time::{Instant, sleep};

use crate::operations::Operations;
use crate::operations::volume::handover::do_move;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The first and the longest pause after a try. It doubles, because a disk that is at fault gives the role away again.
const RETRY_INTERVAL: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3600));

/// Runs until the task is dropped.
pub(crate) async fn follow(ops: Arc<Operations>) {
    let mut tries = BTreeMap::<VolumeId, (Instant, Duration)>::new();
    let mut states = ops.cluster.control.cluster_state();
    loop {
        sleep(POLL_INTERVAL).await;
        let state = Arc::clone(&states.borrow_and_update());
        let me = ops.cluster.me();
        let is_wanted = |it: &&VolumeRecord| it.follows_writer && state.node_of_writer(it) == Some(me.node);
        tries.retain(|id, (at, _)| {
            state.volumes.get(id).filter(is_wanted).is_some() && at.elapsed() < RETRY_INTERVAL.1
        });
        let mut due = Vec::from_iter(state.volumes.values().filter(is_wanted));
        due.retain(|it| it.primary != Some(me) && it.in_sync.contains(&me) && it.relocation.is_none());
        if due.is_empty() || !state.does_full_part(me.node) || ops.cluster.is_stopping() {
            if states.changed().await.is_err() {
                return;
            }
            continue;
        }
        due.retain(|it| tries.get(&it.id).is_none_or(|(at, pause)| at.elapsed() >= *pause));
        let job = |record: &VolumeRecord| {
            let ops = Arc::clone(&ops);
            let primary = record.primary?;
            let record = record.clone();
            let pause = tries.get(&record.id).map_or(RETRY_INTERVAL.0, |(_, pause)| *pause * 2);
            tries.insert(record.id, (Instant::now(), pause));
            Some(async move { do_move(&ops, &record, primary, me.node).await })
        };
        let jobs = due.into_iter().filter_map(job).collect();
        let failures = crowd::run(jobs).await.into_iter().filter_map(Result::err);
        failures.for_each(|why| tracing::info!("a primary cannot follow its writer yet: {why}"));
    }
}
