//! Events, which `kubectl describe` shows. An object has one for each reason, with the newest text.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use blkrepl_host::sync::lock;
use serde_json::{Value, json};

use super::objects::{Kind, Machine, Object};
use super::{Kube, unless_overtaken};
use crate::names::{self, DRIVER};

const EVENTS: Kind = Kind { group: "", name: "Event", plural: "events" };
/// An Event is sent again after this time: with the same text, and with another.
const REPEAT_INTERVAL: (Duration, Duration) = (Duration::from_secs(120), Duration::from_secs(5));

static SENT: Mutex<BTreeMap<String, (Instant, String)>> = Mutex::new(BTreeMap::new());

/// The object of an Event.
#[derive(Clone)]
pub(crate) struct About(Value);

impl About {
    pub(crate) fn of<T: Object>(object: &T) -> Self {
        if T::KIND.name == Machine::KIND.name {
            return Self::machine(object.name());
        }
        let meta = object.meta();
        let kind = T::KIND;
        Self(json!({
            "apiVersion": kind.api_version(), "kind": kind.name,
            "namespace": meta.namespace, "name": meta.name, "uid": meta.uid,
        }))
    }

    /// kubectl finds the Events of a machine by its name in place of its UID.
    pub(crate) fn machine(name: &str) -> Self {
        Self(json!({"apiVersion": "v1", "kind": Machine::KIND.name, "name": name, "uid": name}))
    }
}

impl Kube {
    pub(crate) fn warn(&self, about: &About, reason: &str, text: &str) {
        self.event(about, "Warning", reason, text);
    }

    pub(crate) fn tell(&self, about: &About, reason: &str, text: &str) {
        self.event(about, "Normal", reason, text);
    }

    fn event(&self, About(about): &About, level: &str, reason: &str, text: &str) {
        let name = names::hashed(&format!("blkrepl-{reason}-{}", about["uid"]).to_lowercase());
        let mut sent = lock(&SENT);
        let wait = |old: &str| if old == text { REPEAT_INTERVAL.0 } else { REPEAT_INTERVAL.1 };
        if sent.get(&name).is_some_and(|(at, old)| at.elapsed() < wait(old)) {
            return;
        }
        sent.retain(|_, (at, _)| at.elapsed() < REPEAT_INTERVAL.0);
        sent.insert(name.clone(), (Instant::now(), text.into()));
        drop(sent);
        tracing::info!("{reason} of {}: {text}", about["name"]);
        let namespace = about["namespace"].as_str().filter(|it| !it.is_empty()).unwrap_or("default");
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let event = json!({
            "metadata": {"name": name}, "involvedObject": about, "source": {"component": DRIVER}, "count": 1,
            "type": level, "reason": reason, "message": text, "firstTimestamp": now, "lastTimestamp": now,
        });
        let made = unless_overtaken(self.send("POST", &EVENTS.path(namespace, ""), &event)).transpose();
        if let Err(why) = made.unwrap_or_else(|| self.send("PATCH", &EVENTS.path(namespace, &name), &event)) {
            lock(&SENT).insert(name, (Instant::now(), String::new()));
            tracing::warn!("that Event is not recorded: {why:#}");
        }
    }
}
