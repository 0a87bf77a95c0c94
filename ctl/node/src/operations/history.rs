//! This node's part in the cluster's history: it reports the commands that were typed here, and answers `history`.
//!
//! The node's ring of events is the queue. So a command neither waits for its entry nor depends on it, and what was
//! typed without a quorum is reported when the quorum is back.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_api::events::{EventKind, EventRecord};
use blkrepl_api::history::{HistoryView, events_after};
use blkrepl_cluster::history::{Entry, EntryKind, Report};
use blkrepl_cluster::{ClusterOp, Level};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::lookup::check_level;
use blkrepl_membership::events::EventLog;
use blkrepl_raft::SubmitError;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Most entries in one report, so that the report fits into a command.
const REPORT_ENTRIES_MAX: usize = 32;
/// Pause before a report that could not be committed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a reader of the history, or the node's stop, waits for the reports that are under way.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Reports this node's events to the history, and reads the history.
pub(crate) struct Historian {
    cluster: Arc<Cluster>,
    events: Arc<EventLog>,
    /// Number of the last event that was reported, or that is not for the history.
    passed: watch::Sender<u64>,
}

impl Historian {
    pub(crate) fn new(cluster: &Arc<Cluster>, events: &Arc<EventLog>) -> Arc<Self> {
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            events: Arc::clone(events),
            passed: watch::Sender::new(0),
        })
    }

    /// Reports new events, until the task is dropped.
    pub(crate) async fn report(self: Arc<Self>) {
        let mut news = self.events.watch();
        let mut passed = 0;
        while news.wait_for(|last| *last > passed).await.is_ok() {
            let mut entries = Vec::new();
            let mut last = passed;
            for event in self.events.after(passed) {
                last = event.seq;
                entries.extend(entry(event).map(|entry| (last, entry)));
                if entries.len() == REPORT_ENTRIES_MAX {
                    break;
                }
            }
            if entries.is_empty() || self.commit(entries).await {
                passed = last;
                self.passed.send_replace(passed);
            } else {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// False if the entries have to be tried again. A refusal is final: a vote-only witness may commit nothing.
    async fn commit(&self, entries: Vec<(u64, Entry)>) -> bool {
        let op = ClusterOp::History(Report { by: self.cluster.me(), entries });
        self.can_commit() && !matches!(self.cluster.control.submit(op).await, Err(SubmitError::Unknown(_)))
    }

    /// Without the lease as a sign of a quorum, a leader that is cut off would fill its log with attempts.
    fn can_commit(&self) -> bool {
        self.cluster.state().level >= Level::HEALTH && self.cluster.has_lease()
    }

    /// Waits briefly until the events so far are in the history, if they can be committed.
    pub(crate) async fn catch_up(&self) {
        let last = *self.events.watch().borrow();
        let mut passed = self.passed.subscribe();
        if self.can_commit() {
            let _late = timeout(REPORT_TIMEOUT, passed.wait_for(|passed| *passed >= last)).await;
        }
    }

    /// The entries with a number above `after`, among them the command that has just ended on this node.
    pub(crate) async fn read(&self, after: u64) -> Result<HistoryView, Refusal> {
        self.cluster.check_reached().await?;
        check_level(&self.cluster.state(), Level::HEALTH, "keep a history")?;
        self.catch_up().await;
        let events = events_after(&self.cluster.state().history, after);
        Ok(HistoryView { current: self.cluster.has_service_lease(), events })
    }
}

/// The entry for an event, if the cluster state does not show what the event tells.
fn entry(event: EventRecord) -> Option<Entry> {
    let kind = match event.kind {
        EventKind::Command => EntryKind::Command,
        EventKind::Stopping => EntryKind::Stopping,
        EventKind::RestoreWaits => EntryKind::RestoreWaits,
        // These happen only to a volume with snapshot space, so every node knows the kinds.
        EventKind::SnapshotEvicted => EntryKind::SnapshotEvicted,
        EventKind::SnapshotsDamaged => EntryKind::SnapshotsDamaged,
        EventKind::RolledBack => EntryKind::RolledBack,
        EventKind::RollbackIncomplete => EntryKind::RollbackIncomplete,
        _ => return None,
    };
    let volume = if matches!(kind, EntryKind::Command | EntryKind::Stopping) { None } else { event.volume };
    let name = event.data.get("user").and_then(|user| user.as_str()).map(str::to_owned).or(volume);
    Some(Entry { time_ms: event.time_ms, kind, node: event.node, name, text: event.text }.trimmed())
}
