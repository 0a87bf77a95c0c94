//! The audit line that an operator's command leaves in the log and the events: user, command and outcome
//! (docs/how-to/security.md).
//!
//! The line never holds a secret: it has only the fields of [`Request::audited_fields`], and only the kind of a
//! refusal.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_api::events::EventKind;
use blkrepl_api::security::ClientRole;
use blkrepl_api::{Refusal, Reply, Request, word};
use blkrepl_host::sync::lock;
use blkrepl_membership::access::Caller;
use blkrepl_membership::events::{EventLog, NewEvent};
use serde_json::{Value, json};

/// Most characters logged of one field.
const FIELD_CHARS_MAX: usize = 200;
/// The actions on a service whose only argument is a node.
const NAMES_A_NODE: [&str; 2] = ["move", "reset_on"];
/// Most multi-step commands that are tracked at once.
const STEPPING_MAX: usize = 128;
/// If the next step of a multi-step command comes later than this, it is logged as a new command.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Who has sent a request.
#[derive(Clone)]
pub(crate) enum Sender {
    /// A process of this machine.
    Local(Caller),
    /// A client, with its name.
    Remote(String, ClientRole, SocketAddr),
}

impl Sender {
    /// A script requests each step of a command from a new process.
    fn is_same_user(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Local(one), Self::Local(other)) => one.uid == other.uid,
            (Self::Remote(one, ..), Self::Remote(other, ..)) => one == other,
            _ => false,
        }
    }
}

/// Writes audit lines.
pub(crate) struct Audit {
    events: Arc<EventLog>,
    /// Multi-step commands in progress: sender, request, and the time of the last step.
    stepping: Mutex<VecDeque<(Sender, Request, Instant)>>,
}

/// A command in progress. Dropping the entry writes the audit line, so a command is logged even if the node stops
/// before the command ends.
pub(crate) struct AuditEntry<'a> {
    audit: &'a Audit,
    caller: &'a Sender,
    user: Option<String>,
    request: &'a Request,
    /// The outcome to log; `None` for an intermediate step, which is not logged.
    outcome: Option<String>,
    is_further_step: bool,
}

impl Audit {
    /// Audit lines are recorded in `events`, which also writes them to the log.
    pub(crate) fn new(events: Arc<EventLog>) -> Self {
        Self { events, stepping: Mutex::default() }
    }

    /// Records a request that the sender's role forbids. The cluster's history does not get it, or a client without any
    /// right could push all else out of it.
    pub(crate) fn deny(&self, caller: &Sender, request: &Request) {
        self.record(EventKind::Denied, caller, None, request, "denied");
    }

    fn record(&self, kind: EventKind, caller: &Sender, user: Option<&str>, request: &Request, outcome: &str) {
        let (user, whence, more) = match caller {
            Sender::Local(it) => (user, it.to_string(), [("uid", json!(it.uid)), ("pid", json!(it.pid))]),
            Sender::Remote(name, role, from) => {
                let more = [("role", json!(role)), ("address", json!(from.ip()))];
                (Some(name.as_str()), format!("{} at {}", word(role), from.ip()), more)
            }
        };
        let who = user.unwrap_or("a user without a name");
        let what = describe(request);
        let mut event = NewEvent::new(kind, format!("{who} ({whence}): {what}: {outcome}"));
        let data = [("user", json!(user)), ("command", json!(what)), ("outcome", json!(outcome))];
        event.data.extend(data.into_iter().chain(more).map(|(key, value)| (key.to_owned(), value)));
        self.events.record(None, event);
    }

    /// Starts the audit entry of a command that is about to run. `user` is the caller's user name.
    pub(crate) fn begin<'a>(
        &'a self,
        caller: &'a Sender,
        user: Option<String>,
        request: &'a Request,
    ) -> AuditEntry<'a> {
        let mut stepping = lock(&self.stepping);
        stepping.retain(|(_, _, at)| at.elapsed() < STEP_TIMEOUT);
        let earlier = stepping.iter().position(|(by, asked, _)| by.is_same_user(caller) && asked == request);
        let is_further_step = earlier.and_then(|at| stepping.remove(at)).is_some();
        AuditEntry { audit: self, caller, user, request, outcome: Some("cut_short".into()), is_further_step }
    }
}

impl AuditEntry<'_> {
    /// The name of the user or client, or else the user's number.
    pub(crate) fn user(&self) -> String {
        match self.caller {
            Sender::Local(caller) => self.user.clone().unwrap_or_else(|| format!("uid {}", caller.uid)),
            Sender::Remote(name, ..) => name.clone(),
        }
    }

    /// Sets the outcome from the command's reply, and writes the line.
    pub(crate) fn end(mut self, reply: &Reply) {
        self.outcome = match reply {
            Reply::Ok(done) if done["again"] == true => {
                let mut stepping = lock(&self.audit.stepping);
                if stepping.len() == STEPPING_MAX {
                    stepping.pop_front();
                }
                stepping.push_back((self.caller.clone(), self.request.clone(), Instant::now()));
                (!self.is_further_step).then(|| "begun".into())
            }
            Reply::Ok(_) => Some("done".into()),
            Reply::Error(refusal) => Some(word(Refusal::from(refusal.clone()).kind)),
        };
    }
}

impl Drop for AuditEntry<'_> {
    fn drop(&mut self) {
        let Some(outcome) = self.outcome.take() else { return };
        self.audit.record(EventKind::Command, self.caller, self.user.as_deref(), self.request, &outcome);
    }
}

/// A request in one line, such as `move volume="db" to="n2"`. Values are JSON, so that none can break the line.
pub(crate) fn describe(request: &Request) -> String {
    let fields = serde_json::to_value(request).unwrap_or_default();
    let mut text = fields["op"].as_str().unwrap_or_default().to_owned();
    for name in request.audited_fields() {
        let value = match &fields[name] {
            // A flag that is not set is left out, but turning something off is the command itself.
            Value::Bool(false) if name != "on" && !turns_off(request, &fields, name) => continue,
            Value::Null => continue,
            Value::Object(change) if change.is_empty() => continue,
            Value::Array(list) if list.is_empty() => continue,
            // Of an action, log only its name and its node: a service description contains commands, which may hold
            // passwords.
            Value::Object(action)
                if name == "action" && !NAMES_A_NODE.iter().any(|key| action.contains_key(*key)) =>
            {
                json!(action.keys().next())
            }
            value => value.clone(),
        };
        text += &format!(" {name}=");
        text.extend(value.to_string().chars().take(FIELD_CHARS_MAX));
    }
    text
}

/// True if the request would be another one without the field `name`, which is false.
fn turns_off(request: &Request, fields: &Value, name: &str) -> bool {
    let mut rest = fields.as_object().cloned().unwrap_or_default();
    rest.remove(name);
    serde_json::from_value::<Request>(rest.into()).is_ok_and(|without| without != *request)
}

#[cfg(test)]
mod tests {
    use blkrepl_api::{RefusalKind, request};
    use blkrepl_cluster::notify::Settings;

    use super::*;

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
        assert_eq!(
            told(json!({"op": "service", "name": "db", "action": {"reset_on": "n2"}})),
            r#"service name="db" action={"reset_on":"n2"}"#
        );
        assert_eq!(told(json!({"op": "maintenance", "on": false})), "maintenance on=false");
        assert!(told(json!({"op": "demote", "volume": "v".repeat(60_000)})).len() < 2 * FIELD_CHARS_MAX);
    }

    #[test]
    fn a_field_that_may_hold_a_password_is_left_out() {
        let settings = Settings { command: Some("mail --password secret".into()), ..Settings::default() };
        assert_eq!(describe(&request::NotifySet { settings: Box::new(settings) }.into()), "notify_set");
    }

    #[test]
    fn what_is_turned_off_is_shown_and_a_flag_that_is_not_set_is_not() {
        let line = |json| describe(&serde_json::from_value(json).unwrap());
        let set = json!({"op": "volume_set", "volume": "v", "follow_writer": false});
        assert_eq!(line(set), r#"volume_set volume="v" follow_writer=false"#);
        assert_eq!(line(json!({"op": "promote", "volume": "v", "force": false})), r#"promote volume="v""#);
    }

    #[test]
    fn steps_leave_a_line_at_the_beginning_and_one_at_the_end() {
        let events = Arc::new(EventLog::new("n1"));
        let audit = Audit::new(Arc::clone(&events));
        let request =
            Request::NodeDrain(request::NodeDrain { node: "n2".into(), force: false, dry_run: false });
        let caller = |uid, pid| Sender::Local(Caller { uid, pid, groups: Vec::new() });
        let step = |uid, pid, reply: &Reply| audit.begin(&caller(uid, pid), None, &request).end(reply);
        let again = Reply::Ok(json!({"again": true}));
        (0..50).for_each(|pid| step(5, pid, &again));
        step(6, 1, &again);
        step(5, 1, &Reply::Ok(json!({})));
        step(6, 1, &RefusalKind::InUse.with("a secret").into());
        step(5, 1, &again);
        drop(audit.begin(&caller(5, 1), None, &request));
        let line = |e: &blkrepl_api::events::EventRecord| format!("{} {}", e.data["uid"], e.data["outcome"]);
        let lines: Vec<_> = events.after(0).iter().map(line).map(|line| line.replace('"', "")).collect();
        assert_eq!(lines, ["5 begun", "6 begun", "5 done", "6 in_use", "5 begun", "5 cut_short"]);
    }
}
