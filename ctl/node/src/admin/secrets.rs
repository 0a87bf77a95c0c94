//! Redacts the replies to callers who are not operators.

use blkrepl_api::services::ServiceView;
use blkrepl_api::{RefusalKind, Reply, Secrets, StatusView};
use serde_json::Value;

use crate::access::redact::clean_service;

/// Removes `secrets` from a reply.
pub fn without(secrets: Secrets, reply: Reply) -> Reply {
    let Reply::Ok(value) = reply else { return reply };
    let clean = |value: Value| match secrets {
        Secrets::InStatus => {
            let mut status: StatusView = serde_json::from_value(value)?;
            status.services.iter_mut().for_each(clean_service);
            serde_json::to_value(status)
        }
        Secrets::InServices => {
            let mut services: Vec<ServiceView> = serde_json::from_value(value)?;
            services.iter_mut().for_each(clean_service);
            serde_json::to_value(services)
        }
        Secrets::Nowhere => Ok(value),
    };
    clean(value).map_or_else(|_| RefusalKind::Denied.with("only operators see this answer").into(), Reply::Ok)
}
