//! Which users of this machine are served over NBD without a certificate: the node's operators, and the users that its
//! config names.
//!
//! A unix socket reports its peer's user. A TCP socket does not, but the kernel lists the owner of the other end.

use std::sync::Arc;

use blkrepl_api::Refusal;
use blkrepl_host::config::live::LiveConfig;
use blkrepl_host::task;
use blkrepl_nbd::LocalSocket;
use tokio::net::TcpStream;

use super::tcp_owner::TcpOwners;
use crate::access::{AccessGate, Caller, Rights};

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

    /// Checks the user at the other end of a local socket.
    ///
    /// # Errors
    /// Why that user is not served, and what to do.
    pub(crate) async fn check(&self, socket: LocalSocket<'_>) -> Result<(), Refusal> {
        let caller = match socket {
            LocalSocket::Unix(stream) => Caller::of(stream).ok(),
            LocalSocket::Tcp(stream) => self.caller_of(stream).await,
        };
        let caller = caller.ok_or("the kernel does not say which user has connected; use a certificate")?;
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

    async fn caller_of(&self, stream: &TcpStream) -> Option<Caller> {
        let (client, server) = (stream.peer_addr().ok()?, stream.local_addr().ok()?);
        let mut owners = Arc::clone(&self.owners).lock_owned().await;
        let uid = task::spawn_blocking(move || owners.find(client, server));
        Some(self.operators.caller_with(uid.await.ok()??).await)
    }
}
