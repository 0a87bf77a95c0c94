//! Removes text that may hold a password from services and events, for callers who are not operators.

use blkrepl_api::events::{EventKind, EventRecord};
use blkrepl_api::services::{ServiceState, ServiceView};
use blkrepl_cluster::older;
use blkrepl_cluster::quote::{before_quote, quoting};
use blkrepl_cluster::service::Author;

use super::Rights;

/// Replaces text that may quote a program's output.
const WITHHELD: &str = "(only operators see why)";

/// Events that may [quote](quoting) a program.
const QUOTING_EVENTS: [EventKind; 4] = [
    EventKind::NotifyFailed,
    EventKind::ServiceFailed,
    EventKind::ServiceStopped,
    EventKind::ServiceMigration,
];

/// Removes a service's commands and the output of failed programs, since both may hold passwords.
pub fn clean_service(service: &mut ServiceView) {
    service.spec = None;
    let instances =
        service.instances.iter_mut().flatten().map(|one| (one.state, &mut one.reason, one.author));
    let all = instances.chain([(service.state, &mut service.reason, service.author)]);
    let stopping = all.filter(|(state, ..)| *state == ServiceState::Stopping);
    let stopping = stopping.filter_map(|(_, reason, author)| Some((reason.as_mut()?, author)));
    // The supervisor adds its own reason to that of a run which it ends by force.
    let past = (service.history.iter_mut())
        .map(|run| (&mut run.reason, if run.forced { Some(Author::Supervisor) } else { run.author }));
    for (reason, author) in past.chain(stopping) {
        if author.unwrap_or_else(|| older::author(reason)) == Author::Supervisor {
            *reason = WITHHELD.into();
        }
    }
}

/// Returns the event without quoted program output.
pub fn clean_event(event: EventRecord) -> EventRecord {
    event_for(Rights::Look, event)
}

/// Returns the event as a caller with these rights may see it: only operators see quoted program output.
pub fn event_for(rights: Rights, mut event: EventRecord) -> EventRecord {
    if rights != Rights::Change
        && QUOTING_EVENTS.contains(&event.kind)
        && let Some(what) = before_quote(&event.text)
    {
        event.text = quoting(what, WITHHELD);
    }
    event
}
