//! Removes text that may hold a password from services and events, for callers who are not operators.

use blkrepl_api::events::{EventKind, EventRecord};
use blkrepl_api::services::{ServiceState, ServiceView};

use super::Rights;

/// Replaces text that may quote a program's output.
const WITHHELD: &str = "(only operators see why)";

/// Prefixes of the reasons that the cluster itself gives for the end of a run. Any user may see these; a reason from a
/// supervisor may quote a program.
const PLAIN_REASONS: [&str; 6] =
    ["moved to ", "migrated live", "its node was ", "stopped by an operator", "mirror ", "this site is "];

/// Events that quote a program after their first colon.
const QUOTING_EVENTS: [EventKind; 4] = [
    EventKind::NotifyFailed,
    EventKind::ServiceFailed,
    EventKind::ServiceStopped,
    EventKind::ServiceMigration,
];

/// Removes a service's commands and the output of failed programs, since both may hold passwords.
pub(crate) fn clean_service(service: &mut ServiceView) {
    service.spec = None;
    let stopping = service.reason.as_mut().filter(|_| service.state == ServiceState::Stopping);
    let instances = service.instances.iter_mut().flatten().filter(|one| one.state == ServiceState::Stopping);
    let stopping = stopping.into_iter().chain(instances.filter_map(|one| one.reason.as_mut()));
    // The reason for a forced end also comes from the supervisor, so it may quote a program.
    let past = service.history.iter_mut().map(|run| (&mut run.reason, run.forced));
    for (reason, forced) in past.chain(stopping.map(|reason| (reason, false))) {
        if forced || !PLAIN_REASONS.iter().any(|plain| reason.starts_with(plain)) {
            *reason = WITHHELD.into();
        }
    }
}

/// Returns the event without quoted program output.
pub fn clean_event(event: EventRecord) -> EventRecord {
    event_for(Rights::Look, event)
}

/// Returns the event as a caller with these rights may see it: only operators see quoted program output.
pub(crate) fn event_for(rights: Rights, mut event: EventRecord) -> EventRecord {
    if rights != Rights::Change
        && QUOTING_EVENTS.contains(&event.kind)
        && let Some((what, _)) = event.text.split_once(": ")
    {
        event.text = format!("{what}: {WITHHELD}");
    }
    event
}
