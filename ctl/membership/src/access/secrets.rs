//! Redacts the replies to callers who are not operators.

use blkrepl_api::history::HistoryView;
use blkrepl_api::services::ServiceView;
use blkrepl_api::{RefusalKind, Reply, Secrets};
use serde_json::{Map, Value};

use super::Rights;
use super::redact::{clean_service, event_for};

/// Removes `secrets` from a reply.
pub fn without(secrets: Secrets, reply: Reply) -> Reply {
    let Reply::Ok(value) = reply else { return reply };
    let clean = |value: Value| match secrets {
        Secrets::InStatus => {
            // Only the services are read, because the volumes may be thousands.
            let mut status: Map<String, Value> = match value {
                Value::Object(status) => status,
                other => serde_json::from_value(other)?,
            };
            let services = clean_services(status.remove("services").unwrap_or_default())?;
            status.insert("services".into(), services);
            Ok(status.into())
        }
        Secrets::InServices => clean_services(value),
        Secrets::InHistory => {
            let history: HistoryView = serde_json::from_value(value)?;
            let events = history.events.into_iter().map(|event| event_for(Rights::Look, event)).collect();
            serde_json::to_value(HistoryView { events, ..history })
        }
        Secrets::Nowhere => Ok(value),
    };
    clean(value).map_or_else(|_| RefusalKind::Denied.with("only operators see this answer").into(), Reply::Ok)
}

fn clean_services(value: Value) -> serde_json::Result<Value> {
    let mut services: Vec<ServiceView> = serde_json::from_value(value)?;
    services.iter_mut().for_each(clean_service);
    serde_json::to_value(services)
}

#[cfg(test)]
mod tests {
    use blkrepl_api::fixture::event;
    use blkrepl_api::{Policy, Request, request};

    use super::*;

    #[test]
    fn the_history_is_shown_without_what_programs_said() {
        let Policy::Look(secrets) = Request::from(request::History { after: 0 }).policy() else {
            panic!("others may not read the history")
        };
        let events =
            ["service_failed", "service_stopped"].map(|kind| event(kind, None, "service db: s3cret"));
        let history = serde_json::to_value(HistoryView { current: true, events: events.into() }).unwrap();
        let shown = serde_json::to_string(&without(secrets, Reply::Ok(history))).unwrap();
        assert!(shown.contains("service db") && !shown.contains("s3cret"), "{shown}");
    }
}
