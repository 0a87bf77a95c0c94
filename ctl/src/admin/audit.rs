//! The line that an operator's command leaves in log and events: who, what, and the outcome (docs/access.md).
//!
//! Never holds a secret. Of a request only the fields of [`TOLD`] appear, and of a refusal only its kind.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::access::{Caller, only_looks};
use super::events::{EventLog, NewEvent};
use super::{Refusal, Reply, Request};

/// Fields of requests that hold no secret, in the order in which they are told.
const TOLD: &[&str] = &[
    "volume",
    "node",
    "name",
    "action",
    "client",
    "to",
    "on",
    "by",
    "size",
    "adopt",
    "disks",
    "replicas",
    "durability",
    "sharing",
    "change",
    "allow",
    "volumes",
    "valid_s",
    "replace",
    "ms",
    "levels",
    "for_s",
    "witness",
    "overwrite",
    "as_file",
    "copy_differing",
    "force",
    "lost",
    "dry_run",
    "discard_data",
    "discard_differing",
    "discard_inconsistent",
    "compare",
    "to_drbd",
    "repair",
    "from",
    "restart",
    "max_age_s",
];
/// Characters of one field that are told.
const FIELD_CHARS_MAX: usize = 200;
/// Commands in steps that are remembered.
const STEPPING_MAX: usize = 128;
/// A command whose next step takes longer to come counts as a new one.
const STEP_PATIENCE: Duration = Duration::from_secs(30);

/// Writes the lines.
pub struct Audit {
    events: Arc<EventLog>,
    /// Commands that have begun: user, request, and the time of the last step.
    stepping: Mutex<VecDeque<(u32, Request, Instant)>>,
}

/// A command under way. Its line is written when this is dropped, so also when the node stops meanwhile.
pub struct Entry<'a> {
    audit: &'a Audit,
    caller: &'a Caller,
    user: Option<String>,
    request: &'a Request,
    /// `None`: a further step, which leaves no line.
    outcome: Option<String>,
    is_further_step: bool,
}

/// Whether a request leaves a line.
pub fn is_command(request: &Request) -> bool {
    !only_looks(request)
        && !matches!(
            request,
            Request::NotifyShow {}
                | Request::Tokens {}
                | Request::Doctor {}
                | Request::Log { levels: None, .. }
        )
}

impl Audit {
    /// Lines go to these events, and so to the log.
    pub fn new(events: Arc<EventLog>) -> Self {
        Self { events, stepping: Mutex::default() }
    }

    /// A command is about to be carried out. `user` is the name of the caller's user.
    pub fn begin<'a>(&'a self, caller: &'a Caller, user: Option<String>, request: &'a Request) -> Entry<'a> {
        let mut stepping = self.stepping.lock().unwrap_or_else(PoisonError::into_inner);
        stepping.retain(|(_, _, at)| at.elapsed() < STEP_PATIENCE);
        // A script asks for each step from another process.
        let earlier = stepping.iter().position(|(uid, asked, _)| *uid == caller.uid && asked == request);
        let is_further_step = earlier.and_then(|at| stepping.remove(at)).is_some();
        Entry { audit: self, caller, user, request, outcome: Some("cut_short".into()), is_further_step }
    }
}

impl Entry<'_> {
    /// The command has this answer.
    pub fn end(mut self, reply: &Reply) {
        self.outcome = match reply {
            Reply::Ok(done) if done["again"] == true => {
                let mut stepping = self.audit.stepping.lock().unwrap_or_else(PoisonError::into_inner);
                if stepping.len() == STEPPING_MAX {
                    stepping.pop_front();
                }
                stepping.push_back((self.caller.uid, self.request.clone(), Instant::now()));
                (!self.is_further_step).then(|| "begun".into())
            }
            Reply::Ok(_) => Some("done".into()),
            Reply::Error(refusal) => {
                Some(json!(Refusal::from(refusal.clone()).kind).as_str().unwrap_or("failed").into())
            }
        };
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        let Some(outcome) = self.outcome.take() else { return };
        let (caller, what) = (self.caller, describe(self.request));
        let user = self.user.as_deref().unwrap_or("a user without a name");
        let mut event = NewEvent::new("command", format!("{user} ({caller}): {what}: {outcome}"));
        let data = [
            ("user", json!(self.user)),
            ("uid", json!(caller.uid)),
            ("pid", json!(caller.pid)),
            ("command", json!(what)),
            ("outcome", json!(outcome)),
        ];
        event.data.extend(data.map(|(key, value)| (key.to_owned(), value)));
        self.audit.events.record(None, event);
    }
}

/// A request in one line, such as `move volume="db" to="n2"`. Values are JSON, so that none can break the line.
pub fn describe(request: &Request) -> String {
    let fields = serde_json::to_value(request).unwrap_or_default();
    let mut text = fields["op"].as_str().unwrap_or_default().to_owned();
    for &name in TOLD {
        let value = match &fields[name] {
            Value::Null | Value::Bool(false) => continue,
            Value::Array(list) if list.is_empty() => continue,
            // The description of a service has commands.
            Value::Object(action) if name == "action" && !action.contains_key("move") => {
                json!(action.keys().next())
            }
            value => value.clone(),
        };
        text += &format!(" {name}=");
        text.extend(value.to_string().chars().take(FIELD_CHARS_MAX));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::RefusalKind;

    #[test]
    fn a_request_is_told_in_one_short_line() {
        let told = |request: Value| describe(&serde_json::from_value(request).unwrap());
        assert_eq!(
            told(json!({"op": "promote", "volume": "a\nb", "force": true})),
            r#"promote volume="a\nb" force=true"#
        );
        assert_eq!(
            told(json!({"op": "service", "name": "db", "action": {"move": "n2"}})),
            r#"service name="db" action={"move":"n2"}"#
        );
        assert!(told(json!({"op": "demote", "volume": "v".repeat(60_000)})).len() < 2 * FIELD_CHARS_MAX);
    }

    #[test]
    fn steps_leave_a_line_at_the_beginning_and_one_at_the_end() {
        let events = Arc::new(EventLog::new("n1"));
        let audit = Audit::new(Arc::clone(&events));
        let request = Request::NodeDrain { node: "n2".into() };
        let caller = |uid, pid| Caller { uid, pid, groups: Vec::new() };
        let step = |uid, pid, reply: &Reply| audit.begin(&caller(uid, pid), None, &request).end(reply);
        let again = Reply::Ok(json!({"again": true}));
        (0..50).for_each(|pid| step(5, pid, &again));
        step(6, 1, &again);
        step(5, 1, &Reply::Ok(json!({})));
        step(6, 1, &RefusalKind::InUse.with("a secret").into());
        step(5, 1, &again);
        drop(audit.begin(&caller(5, 1), None, &request));
        let line = |e: &super::super::events::EventRecord| format!("{} {}", e.data["uid"], e.data["outcome"]);
        let lines: Vec<_> = events.after(0).iter().map(line).map(|line| line.replace('"', "")).collect();
        assert_eq!(lines, ["5 begun", "6 begun", "5 done", "6 in_use", "5 begun", "5 cut_short"]);
    }
}
