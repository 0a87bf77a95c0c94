//! The page on `[listen] http` (docs/watching.md): its files, and the readings that it asks for.
//!
//! One task reads the cluster, for the history and when a viewer waits; connections only take what it has published.
//! So any number of viewers costs the cluster what one does, and a viewer who leaves breaks nothing off. Anybody may
//! ask: all is cleaned as for a user who only looks, and nothing is told of commands or notifications.

mod history;
mod route;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Serialize;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::daemon::Node;
use super::http::{Answer, JSON, NOT_FOUND, OK, UNAVAILABLE};
use super::operate;
use crate::admin::access::{Rights, clean_service, event_for};
use crate::admin::events::{EventRecord, wall_ms};
use crate::admin::overview::Overview;
use crate::admin::overview::journal::{Entry, Journal};
use crate::admin::overview::load::Meter;
use history::History;
pub use route::Target;
use route::{answer, refusal};

/// How long a reading is given to all who ask.
const FRESH: Duration = Duration::from_secs(2);
/// How long a viewer waits for a reading.
const PATIENCE: Duration = Duration::from_secs(4);
/// Lines of events.
const EVENTS_SHOWN: usize = 40;

/// What all viewers share.
#[derive(Default)]
pub struct Page {
    /// The last reading as JSON, and when it was complete.
    latest: watch::Sender<Option<(Instant, Arc<str>)>>,
    wanted: Notify,
    history: Mutex<History>,
}

/// `/page/now`.
#[derive(Serialize)]
struct Now {
    time_ms: u64,
    #[serde(flatten)]
    overview: Overview,
    events: Vec<Entry>,
}

impl Page {
    /// Reads the cluster until the task is dropped.
    pub async fn follow(self: Arc<Self>, node: Arc<Node>) {
        let (mut meter, mut journal, mut seen) = (Meter::default(), Journal::default(), 0);
        let mut due = Instant::now();
        loop {
            let mut status = operate::status(&node).await;
            status.services.iter_mut().for_each(clean_service);
            let (at, time_ms) = (Instant::now(), wall_ms());
            if at >= due {
                self.history().sample(&status, at.into_std());
                due = (due + history::STEP).max(at + history::STEP / 2);
            }
            while let events @ [.., last] = node.events.after(seen).as_slice() {
                seen = last.seq;
                events.iter().cloned().filter_map(public).for_each(|event| journal.add(event));
            }
            journal.compare(&status, time_ms);
            let overview = Overview::of(&status, &meter.read(&status, at.into_std()));
            let now = Now { time_ms, overview, events: journal.last(EVENTS_SHOWN, None) };
            self.latest.send_replace(serde_json::to_string(&now).ok().map(|json| (at, json.into())));
            // Whoever asked during this reading has got it.
            let _served = timeout(Duration::ZERO, self.wanted.notified()).await;
            sleep(FRESH).await;
            let _wanted_or_due = timeout_at(due, self.wanted.notified()).await;
        }
    }

    pub(super) async fn answer(&self, target: &Target) -> Answer {
        let json = |json| answer(OK, JSON, json);
        match target {
            Target::File { kind, content } => answer(OK, kind, Arc::from(*content)),
            Target::Now => {
                self.now().await.map(json).unwrap_or_else(|| {
                    refusal(UNAVAILABLE, "this node is slow to read the cluster; ask again")
                })
            }
            Target::History(volume) => {
                self.history().json(volume.as_deref()).map(json).unwrap_or_else(|| {
                    refusal(NOT_FOUND, "no history is kept of such a volume; see /page/now")
                })
            }
        }
    }

    async fn now(&self) -> Option<Arc<str>> {
        let mut latest = self.latest.subscribe();
        if latest.borrow().as_ref().is_none_or(|(at, _)| at.elapsed() >= FRESH) {
            self.wanted.notify_one();
            timeout(PATIENCE, latest.changed()).await.ok()?.ok()?;
        }
        latest.borrow().as_ref().map(|(_, json)| Arc::clone(json))
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An event as anybody may see it, if at all.
fn public(event: EventRecord) -> Option<EventRecord> {
    let is_private = event.kind == "command" || event.kind.starts_with("notif");
    (!is_private).then(|| event_for(Rights::Look, event))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::overview::testing::event;

    #[test]
    fn commands_notifications_and_what_programs_said_are_kept_from_the_page() {
        for kind in ["command", "notified", "notify_failed"] {
            assert_eq!(public(event(kind, None, "anything")), None, "{kind}");
        }
        let failed = public(event("service_failed", None, "service db has failed: password s3cret")).unwrap();
        assert!(failed.text.starts_with("service db has failed") && !failed.text.contains("s3cret"));
    }
}
