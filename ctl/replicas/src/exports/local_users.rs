//! Which users of this machine are served over NBD without a certificate: the node's operators, and the users that its
//! config names.
//!
//! A unix socket reports its peer's user. A TCP socket does not, but the kernel lists the owner of the other end.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use blkrepl_api::Refusal;
use blkrepl_host::config::live::LiveConfig;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::access::{AccessGate, Caller, Rights};
use blkrepl_nbd::LocalSocket;

use super::tcp_owner::TcpOwners;

/// The other end of a local connection.
#[derive(Debug)]
enum OtherEnd {
    Process(Caller),
    Tcp { client: SocketAddr, server: SocketAddr },
}

/// The keys of `node.toml` that say which users are served.
#[derive(Debug)]
struct Rules {
    users: Vec<String>,
    group: String,
}

/// A client on this machine. Its user can be checked for as long as its connection is open.
#[derive(Debug)]
pub(crate) struct LocalClient {
    /// `None` if the kernel does not tell.
    end: Option<OtherEnd>,
    /// The rules under which it has last passed the check.
    passed: Mutex<Option<Rules>>,
}

impl LocalClient {
    pub(crate) fn of(socket: LocalSocket<'_>) -> Self {
        let end = match socket {
            LocalSocket::Unix(stream) => Caller::of(stream).ok().map(OtherEnd::Process),
            LocalSocket::Tcp(stream) => {
                let ends = stream.peer_addr().ok().zip(stream.local_addr().ok());
                ends.map(|(client, server)| OtherEnd::Tcp { client, server })
            }
        };
        Self { end, passed: Mutex::default() }
    }
}

/// Decides which users of this machine may use NBD without a certificate.
pub(crate) struct LocalUsers {
    operators: AccessGate,
    config: Arc<LiveConfig>,
    /// Held during a search, so that many connections occupy only one thread.
    owners: Arc<tokio::sync::Mutex<TcpOwners>>,
}

impl LocalUsers {
    /// The permitted users according to a node's config.
    pub(crate) fn new(config: &Arc<LiveConfig>) -> Self {
        let live = Arc::clone(config);
        Self {
            operators: AccessGate::new(move || live.admin_access.clone(), drop),
            config: Arc::clone(config),
            owners: Arc::default(),
        }
    }

    /// The rules that apply while local users are checked.
    fn rules(&self) -> Rules {
        Rules { users: self.config.local_users.clone(), group: self.config.admin_access.group.clone() }
    }

    /// True if a client has not been checked since the rules last changed.
    pub(crate) fn is_due(&self, client: &LocalClient) -> bool {
        let is_present = |rules: &Rules| {
            rules.users == self.config.local_users && rules.group == self.config.admin_access.group
        };
        !lock(&client.passed).as_ref().is_some_and(is_present)
    }

    /// Checks the user of a client.
    ///
    /// # Errors
    /// Why that user is not served, and what to do.
    pub(crate) async fn check(&self, client: &LocalClient) -> Result<(), Refusal> {
        let rules = self.rules();
        self.check_user(client).await?;
        *lock(&client.passed) = Some(rules);
        Ok(())
    }

    async fn check_user(&self, client: &LocalClient) -> Result<(), Refusal> {
        let caller = match &client.end {
            Some(OtherEnd::Process(caller)) => Some(caller.clone()),
            Some(OtherEnd::Tcp { client, server }) => self.caller_of(*client, *server).await,
            None => None,
        };
        let caller = caller.ok_or_else(|| {
            Refusal::failed("the kernel does not say which user has connected; use a certificate")
        })?;
        let uid = caller.uid.to_string();
        if self.config.local_users.contains(&uid) || self.operators.rights(&caller).await == Rights::Change {
            return Ok(());
        }
        let user = self.operators.user_name(&caller).await.unwrap_or(uid);
        if self.config.local_users.contains(&user) {
            return Ok(());
        }
        let group = &self.config.admin_access.group;
        let group = if group.is_empty() { String::new() } else { format!(" or to group {group}") };
        Err(Refusal::failed(format!(
            "user {user} needs a certificate (`blkrepl client add`); or add the user to `local_users` under [nbd] in \
             node.toml{group}"
        )))
    }

    async fn caller_of(&self, client: SocketAddr, server: SocketAddr) -> Option<Caller> {
        let mut owners = Arc::clone(&self.owners).lock_owned().await;
        let uid = task::spawn_blocking(move || owners.find(client, server));
        Some(self.operators.caller_with(uid.await.ok()??).await)
    }
}
