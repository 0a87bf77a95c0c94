//! Identifies a user of this machine, and decides what that user may do (docs/how-to/security.md).
//!
//! The kernel supplies the caller's credentials. Root and the node's own user are recognised without a name service,
//! which may hang.

pub mod redact;
pub mod secrets;

use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_host::config::admin::AdminConfig;
use blkrepl_host::kernel::peer_groups;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use tokio::net::UnixStream;
use tokio::time::Instant;

/// Timeout of a name service lookup, and how long the id of the admin group is cached.
pub const NAMES_TIMEOUT: Duration = Duration::from_secs(1);
/// Each request of a non-operator delays the next request of all non-operators by this time.
const PACE_PER_REQUEST: Duration = Duration::from_millis(10);
/// Each byte of a reply to a non-operator adds this delay, which allows 4 MB a second. The limits exist because the
/// thread that answers also maintains the leases.
const PACE_PER_BYTE: Duration = Duration::from_nanos(250);

/// The peer process of a connection, with the credentials that it had when it connected.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The effective user id of the process.
    pub uid: u32,
    /// The process id; 0 if the process is in another PID namespace.
    pub pid: i32,
    /// The effective and the supplementary group ids of the process.
    pub groups: Vec<u32>,
}

impl Caller {
    /// Reads the peer's credentials from the socket.
    ///
    /// # Errors
    /// The kernel does not return the credentials.
    pub fn of(stream: &UnixStream) -> io::Result<Self> {
        let peer = stream.peer_cred()?;
        // Ignoring an error is safe, since fewer groups give no more rights. Root's access must not depend on this
        // call.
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

/// What a caller may do, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rights {
    /// Every request is refused.
    Nothing,
    /// Only read-only requests, with secrets removed from the replies.
    Look,
    /// Every request is allowed: the caller is an operator.
    Change,
}

/// What the name service said about a group.
struct GroupLookup {
    name: String,
    gid: Option<u32>,
    asked: Instant,
}

/// Decides each caller's rights, and rate-limits non-operators.
pub struct AccessGate {
    /// Returns the section `[admin]`, which a reload may change.
    config: Box<dyn Fn() -> AdminConfig + Send + Sync>,
    own_uid: u32,
    /// The last lookup of the admin group.
    group: Mutex<Option<GroupLookup>>,
    /// Held during a name service lookup, so that a hung name service blocks only one thread.
    asking: Arc<tokio::sync::Mutex<()>>,
    /// The earliest time at which the next request of a non-operator is served.
    due: Mutex<Instant>,
    tell: Box<dyn Fn(String) + Send + Sync>,
}

impl AccessGate {
    /// Creates a gate that reports every refusal to `tell`.
    pub fn new(
        config: impl Fn() -> AdminConfig + Send + Sync + 'static,
        tell: impl Fn(String) + Send + Sync + 'static,
    ) -> Self {
        Self {
            config: Box::new(config),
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

    /// The cached id of the group `name`, and the time of its lookup.
    fn known_group(&self, name: &str) -> (Option<u32>, Option<Instant>) {
        let known = lock(&self.group);
        known
            .as_ref()
            .filter(|group| group.name == name)
            .map_or((None, None), |group| (group.gid, Some(group.asked)))
    }

    /// A caller's rights according to the cached group id, without a new lookup.
    pub fn known_rights(&self, caller: &Caller) -> Rights {
        let config = (self.config)();
        let is_member = self.known_group(&config.group).0.is_some_and(|gid| caller.groups.contains(&gid));
        match (self.is_owner(caller) || is_member, config.others_may_look) {
            (true, _) => Rights::Change,
            (false, true) => Rights::Look,
            (false, false) => Rights::Nothing,
        }
    }

    /// A caller's rights. Refreshes the cached group id, because the group may be created or removed while the node
    /// runs.
    pub async fn rights(&self, caller: &Caller) -> Rights {
        let name = (self.config)().group;
        let is_stale = self.known_group(&name).1.is_none_or(|asked| asked.elapsed() >= NAMES_TIMEOUT);
        if is_stale && !self.is_owner(caller) && !name.is_empty() {
            let wanted = name.clone();
            let found =
                self.ask_names(move || uzers::get_group_by_name(&wanted).map(|group| group.gid())).await;
            let gid = found.unwrap_or_else(|| self.known_group(&name).0);
            *lock(&self.group) = Some(GroupLookup { name, gid, asked: Instant::now() });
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

    /// Builds a caller when the kernel gives only the uid. The user's groups come from the name service.
    pub async fn caller_with(&self, uid: u32) -> Caller {
        let mut caller = Caller { uid, pid: 0, groups: Vec::new() };
        if !self.is_owner(&caller) {
            let groups = self.ask_names(move || uzers::get_user_by_uid(uid)?.groups()).await.flatten();
            caller.groups.extend(groups.iter().flatten().map(uzers::Group::gid));
        }
        caller
    }

    /// Runs a name service lookup on a blocking thread; `None` on timeout.
    async fn ask_names<T: Send + 'static>(&self, ask: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let asked = async {
            let turn = Arc::clone(&self.asking).lock_owned().await;
            let in_turn = move || {
                let _turn = turn;
                ask()
            };
            task::spawn_blocking(in_turn).await.ok()
        };
        tokio::time::timeout(NAMES_TIMEOUT, asked).await.ok().flatten()
    }

    /// Waits until the rate limit admits the next request of a non-operator.
    pub async fn wait_turn(&self) {
        loop {
            let due = *lock(&self.due);
            if due <= Instant::now() {
                return self.delay(PACE_PER_REQUEST);
            }
            tokio::time::sleep_until(due).await;
        }
    }

    /// Charges a reply of `bytes` bytes to the rate limit of non-operators.
    pub fn answered(&self, bytes: usize) {
        self.delay(PACE_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX));
    }

    fn delay(&self, by: Duration) {
        let mut due = lock(&self.due);
        *due = Instant::now().max(*due) + by;
    }

    /// Reports a denied request, and returns the refusal for the caller.
    pub fn refuse(&self, caller: &Caller, what: &str) -> Refusal {
        (self.tell)(format!("{caller} on the admin socket: {what}"));
        let config = (self.config)();
        let operator = match config.group.as_str() {
            "" => "ask as root".into(),
            group => format!("ask as root, or join group {group} and log in again"),
        };
        let uid = caller.uid;
        RefusalKind::Denied.with(match config.others_may_look {
            true => format!("uid {uid} may only look at this node; {operator}"),
            false => format!(
                "uid {uid} may not use this node; {operator}. `others_may_look = true` under [admin] in node.toml \
                 lets every user look"
            ),
        })
    }
}
