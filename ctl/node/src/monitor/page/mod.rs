//! The web page on `[listen] http` (docs/how-to/monitoring.md): its static files, and the cluster status that it polls.
//!
//! One task reads the cluster, for the history and when a viewer waits; connections only take what it has published.
//! Any number of viewers thus costs the cluster no more than one viewer, and a viewer who leaves interrupts nothing.
//! The page has no authentication: its data is filtered as for a read-only user, and commands and notifications are
//! left out.

mod history;
mod route;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blkrepl_api::StatusView;
use blkrepl_api::events::{EventKind, EventRecord, wall_ms};
use blkrepl_api::history::events_after;
use blkrepl_api::overview::Overview;
use blkrepl_api::overview::journal::{Journal, JournalLine};
use blkrepl_api::overview::load::Meter;
use blkrepl_api::recovery::Recovery;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::access::Rights;
use blkrepl_membership::access::redact::{clean_service, event_for};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::events::EventLog;
use serde::Serialize;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::response::{HttpResponse, JSON, NOT_FOUND, OK, UNAVAILABLE};
use crate::operations::Operations;
use crate::operations::status::status;
use history::History;
pub(crate) use route::PagePart;
use route::{answer, refusal};

/// How long the cluster status is cached for all viewers.
const CACHE_AGE_MAX: Duration = Duration::from_secs(2);
/// How long a viewer waits for a fresh cluster status.
const READING_TIMEOUT: Duration = Duration::from_secs(4);
/// For how many services and volumes the page says what a disaster leaves.
const RECOVERY_SHOWN: usize = 64;
/// How many events the page shows.
const EVENTS_SHOWN: usize = 40;

/// The cached cluster status and load history, shared by all viewers of the web page.
#[derive(Default)]
pub(crate) struct Page {
    /// The latest cluster status as JSON, and the time at which it was collected.
    latest: watch::Sender<Option<(Instant, Arc<str>)>>,
    wanted: Notify,
    history: Mutex<History>,
}

/// The JSON body of `/page/now`: the cluster overview and recent events.
#[derive(Serialize)]
struct Now {
    time_ms: u64,
    #[serde(flatten)]
    overview: Overview,
    /// Those that are least safe come first.
    recovery: Vec<Recovery>,
    /// How many more there are.
    recovery_left_out: usize,
    events: Vec<JournalLine>,
}

impl Page {
    /// Polls the cluster status for the page's viewers and for the load history, until the task is dropped.
    pub(crate) async fn follow(
        self: Arc<Self>,
        cluster: Arc<Cluster>,
        operations: Arc<Operations>,
        log: Arc<EventLog>,
    ) {
        let mut meter = Meter::default();
        let mut journal = Journal::default();
        let mut seen = 0;
        let mut due = Instant::now();
        let mut last_entry = 0;
        loop {
            let mut status = status(&operations).await;
            status.services.iter_mut().for_each(clean_service);
            let at = Instant::now();
            let time_ms = wall_ms();
            if at >= due {
                self.history().sample(&status, at.into_std());
                due = (due + history::STEP).max(at + history::STEP / 2);
            }
            let entries = events_after(&cluster.state().history, last_entry);
            last_entry = entries.last().map_or(last_entry, |entry| entry.seq);
            entries.into_iter().filter_map(public).for_each(|entry| journal.add_history(entry));
            while let events @ [.., last] = log.after(seen).as_slice() {
                seen = last.seq;
                events.iter().cloned().filter_map(public).for_each(|event| journal.add(event));
            }
            journal.compare(&status, time_ms);
            let overview = Overview::of(&status, &meter.read(&status, at.into_std()));
            let (recovery, recovery_left_out) =
                task::compute(status.volumes.len() > RECOVERY_SHOWN, move || least_safe(&status)).await;
            let now = Now {
                time_ms,
                overview,
                recovery,
                recovery_left_out,
                events: journal.last(EVENTS_SHOWN, None),
            };
            self.latest.send_replace(serde_json::to_string(&now).ok().map(|json| (at, json.into())));
            // Discard a wake-up that arrived during this reading: the viewer that sent it has just got this reading.
            let _served = timeout(Duration::ZERO, self.wanted.notified()).await;
            sleep(CACHE_AGE_MAX).await;
            let _wanted_or_due = timeout_at(due, self.wanted.notified()).await;
        }
    }

    pub(super) async fn answer(&self, target: &PagePart) -> HttpResponse {
        let json = |json| answer(OK, JSON, json);
        match target {
            PagePart::File { kind, content } => answer(OK, kind, Arc::from(*content)),
            PagePart::Now => {
                self.now().await.map(json).unwrap_or_else(|| {
                    refusal(UNAVAILABLE, "this node is slow to read the cluster; ask again")
                })
            }
            PagePart::History(volume) => {
                self.history().json(volume.as_deref()).map(json).unwrap_or_else(|| {
                    refusal(NOT_FOUND, "no history is kept of such a volume; see /page/now")
                })
            }
        }
    }

    async fn now(&self) -> Option<Arc<str>> {
        let mut latest = self.latest.subscribe();
        if latest.borrow().as_ref().is_none_or(|(at, _)| at.elapsed() >= CACHE_AGE_MAX) {
            self.wanted.notify_one();
            timeout(READING_TIMEOUT, latest.changed()).await.ok()?.ok()?;
        }
        latest.borrow().as_ref().map(|(_, json)| Arc::clone(json))
    }

    fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }
}

/// The answers that the page shows, and how many others there are.
fn least_safe(status: &StatusView) -> (Vec<Recovery>, usize) {
    let mut all = Recovery::all(status);
    all.sort_by_key(|one| {
        std::cmp::Reverse((one.data_ruined.level, one.is_unprotected, one.site_lost.level))
    });
    let left_out = all.drain(all.len().min(RECOVERY_SHOWN)..).len();
    (all, left_out)
}

/// An event as filtered for unauthenticated viewers; `None` if it is private.
fn public(event: EventRecord) -> Option<EventRecord> {
    let is_private = matches!(
        event.kind,
        EventKind::Command | EventKind::Denied | EventKind::Notified | EventKind::NotifyFailed
    );
    (!is_private).then(|| event_for(Rights::Look, event))
}

#[cfg(test)]
mod tests {
    use blkrepl_api::fixture::event;

    use super::*;

    #[test]
    fn commands_notifications_and_what_programs_said_are_kept_from_the_page() {
        for kind in ["command", "notified", "notify_failed"] {
            assert_eq!(public(event(kind, None, "anything")), None, "{kind}");
        }
        let failed = public(event("service_failed", None, "service db has failed: password s3cret")).unwrap();
        assert!(failed.text.starts_with("service db has failed") && !failed.text.contains("s3cret"));
    }
}
