//! Who calls on the admin socket, and what that caller may do (docs/access.md).
//!
//! The kernel says who calls. Root and the node's own user are known without a name service, which may hang.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use serde_json::Value;
use tokio::net::UnixStream;
use tokio::time::Instant;

use super::events::EventRecord;
use super::services::{ServiceState, ServiceView};
use super::{Refusal, RefusalKind, Reply, Request, StatusView};
use crate::config::admin::AdminConfig;
use crate::process::kernel::peer_groups;
use crate::process::task;

/// How long the name service is waited for, and how long its answer about the group holds.
const NAMES_PATIENCE: Duration = Duration::from_secs(1);
/// Each request of a user who may change nothing delays the next one of all such users by so much,
const PACE_PER_REQUEST: Duration = Duration::from_millis(10);
/// and each byte of its answer by so much: 4 MB a second. The thread that answers also keeps the leases.
const PACE_PER_BYTE: Duration = Duration::from_nanos(250);
/// Stands for what a program has said.
const WITHHELD: &str = "(only operators see why)";
/// How those reasons for the end of a run begin that the cluster gives. A supervisor's may quote a program.
const PLAIN_REASONS: [&str; 4] = ["moved to ", "migrated live", "its node was ", "stopped by an operator"];
/// Events that quote a program after their first colon.
const QUOTING_EVENTS: [&str; 4] = ["notify_failed", "service_failed", "service_stopped", "service_migration"];

/// The process at the other end, as it was when it connected.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Its effective user.
    pub uid: u32,
    /// Its id; 0 if it lives in another namespace.
    pub pid: i32,
    /// Its effective and its supplementary groups.
    pub groups: Vec<u32>,
}

impl Caller {
    /// Asks the kernel.
    ///
    /// # Errors
    /// The kernel does not say.
    pub fn of(stream: &UnixStream) -> io::Result<Self> {
        let peer = stream.peer_cred()?;
        // Fewer groups give no more rights, and root must not depend on them.
        let mut groups = peer_groups(stream).unwrap_or_default();
        groups.push(peer.gid());
        Ok(Self { uid: peer.uid(), pid: peer.pid().unwrap_or(0), groups })
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "uid {}, pid {}", self.uid, self.pid)
    }
}

/// What a caller may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rights {
    /// Every request is refused.
    Nothing,
    /// What [`only_looks`], without secrets.
    Look,
    /// Everything: an operator.
    Change,
}

/// The requests that change nothing and hold no secret after [`without_secrets`]. All others need an operator.
pub fn only_looks(request: &Request) -> bool {
    matches!(
        request,
        Request::Status {}
            | Request::PatientStatus { .. }
            | Request::Why { .. }
            | Request::Services {}
            | Request::Events { .. }
            | Request::Clients {}
            | Request::VerifyShow { .. }
    )
}

/// Decides about callers.
pub struct Gate {
    config: AdminConfig,
    own_uid: u32,
    /// The id of the group, and when it was asked for.
    group: Mutex<(Option<u32>, Option<Instant>)>,
    /// Held while the name service is asked, so that one that hangs takes one thread.
    asking: Arc<tokio::sync::Mutex<()>>,
    /// When the next request of a user who may change nothing is due.
    due: Mutex<Instant>,
    tell: Box<dyn Fn(String) + Send + Sync>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Gate {
    /// `tell` hears of every refusal.
    pub fn new(config: AdminConfig, tell: impl Fn(String) + Send + Sync + 'static) -> Self {
        Self {
            config,
            own_uid: rustix::process::geteuid().as_raw(),
            group: Mutex::default(),
            asking: Arc::default(),
            due: Mutex::new(Instant::now()),
            tell: Box::new(tell),
        }
    }

    fn is_owner(&self, caller: &Caller) -> bool {
        caller.uid == 0 || caller.uid == self.own_uid
    }

    /// A caller's rights, by what the name service said last.
    pub fn known_rights(&self, caller: &Caller) -> Rights {
        let is_member = lock(&self.group).0.is_some_and(|gid| caller.groups.contains(&gid));
        match (self.is_owner(caller) || is_member, self.config.others_may_look) {
            (true, _) => Rights::Change,
            (false, true) => Rights::Look,
            (false, false) => Rights::Nothing,
        }
    }

    /// A caller's rights. The group may be made or removed while the node runs.
    pub async fn rights(&self, caller: &Caller) -> Rights {
        let is_stale = lock(&self.group).1.is_none_or(|asked| asked.elapsed() >= NAMES_PATIENCE);
        if is_stale && !self.is_owner(caller) && !self.config.group.is_empty() {
            let name = self.config.group.clone();
            let found =
                self.ask_names(move || uzers::get_group_by_name(&name).map(|group| group.gid())).await;
            let mut group = lock(&self.group);
            *group = (found.unwrap_or(group.0), Some(Instant::now()));
        }
        self.known_rights(caller)
    }

    /// The name of a caller's user, if it has one.
    pub async fn user_name(&self, caller: &Caller) -> Option<String> {
        let uid = caller.uid;
        if uid == 0 {
            return Some("root".into());
        }
        let user = self.ask_names(move || uzers::get_user_by_uid(uid)).await??;
        Some(user.name().to_string_lossy().into_owned())
    }

    /// A caller of whom the kernel names only the user. The name service says which groups that one is in.
    pub async fn caller_with(&self, uid: u32) -> Caller {
        let mut caller = Caller { uid, pid: 0, groups: Vec::new() };
        if !self.is_owner(&caller) {
            let groups = self.ask_names(move || uzers::get_user_by_uid(uid)?.groups()).await.flatten();
            caller.groups.extend(groups.iter().flatten().map(uzers::Group::gid));
        }
        caller
    }

    /// `None`: no answer in time.
    async fn ask_names<T: Send + 'static>(&self, ask: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let asked = async {
            let turn = Arc::clone(&self.asking).lock_owned().await;
            let in_turn = move || {
                let _turn = turn;
                ask()
            };
            task::spawn_blocking(in_turn).await.ok()
        };
        tokio::time::timeout(NAMES_PATIENCE, asked).await.ok().flatten()
    }

    /// Waits until a user who may change nothing is served again.
    pub async fn wait_turn(&self) {
        loop {
            let due = *lock(&self.due);
            if due <= Instant::now() {
                return self.delay(PACE_PER_REQUEST);
            }
            tokio::time::sleep_until(due).await;
        }
    }

    /// Such a user has got an answer of so many bytes.
    pub fn answered(&self, bytes: usize) {
        self.delay(PACE_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX));
    }

    fn delay(&self, by: Duration) {
        let mut due = lock(&self.due);
        *due = Instant::now().max(*due) + by;
    }

    /// Refuses what a caller asks, and tells of it.
    pub fn refuse(&self, caller: &Caller, what: &str) -> Refusal {
        (self.tell)(format!("{caller} on the admin socket: {what}"));
        let operator = match self.config.group.as_str() {
            "" => "ask as root".into(),
            group => format!("ask as root, or join group {group} and log in again"),
        };
        let uid = caller.uid;
        RefusalKind::Denied.with(match self.config.others_may_look {
            true => format!("uid {uid} may only look at this node; {operator}"),
            false => format!(
                "uid {uid} may not use this node; {operator}. `others_may_look = true` under [admin] in node.toml \
                 lets every user look"
            ),
        })
    }
}

/// The answer to a request that [`only_looks`], for a caller who is no operator.
pub fn without_secrets(request: &Request, reply: Reply) -> Reply {
    let Reply::Ok(value) = reply else { return reply };
    let clean = |value: Value| match request {
        Request::Status {} | Request::PatientStatus { .. } => {
            let mut status: StatusView = serde_json::from_value(value)?;
            status.services.iter_mut().for_each(clean_service);
            serde_json::to_value(status)
        }
        Request::Services {} => {
            let mut services: Vec<ServiceView> = serde_json::from_value(value)?;
            services.iter_mut().for_each(clean_service);
            serde_json::to_value(services)
        }
        _ => Ok(value),
    };
    clean(value).map_or_else(|_| RefusalKind::Denied.with("only operators see this answer").into(), Reply::Ok)
}

/// Commands may hold passwords, and so may what a failed program has said.
pub fn clean_service(service: &mut ServiceView) {
    service.spec = None;
    let stopping = service.reason.as_mut().filter(|_| service.state == ServiceState::Stopping);
    // Why force was needed is the supervisor's word, too.
    let past = service.history.iter_mut().map(|run| (&mut run.reason, run.forced));
    for (reason, forced) in past.chain(stopping.map(|reason| (reason, false))) {
        if forced || !PLAIN_REASONS.iter().any(|plain| reason.starts_with(plain)) {
            *reason = WITHHELD.into();
        }
    }
}

/// An event for a caller with these rights.
pub fn event_for(rights: Rights, mut event: EventRecord) -> EventRecord {
    if rights != Rights::Change
        && QUOTING_EVENTS.contains(&event.kind.as_str())
        && let Some((what, _)) = event.text.split_once(": ")
    {
        event.text = format!("{what}: {WITHHELD}");
    }
    event
}
