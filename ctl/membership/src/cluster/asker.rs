//! The client with a role for which a request runs. A host or provisioner sees only its own volumes.
//!
//! The client belongs to the request's task, so every lookup of a name checks it. One check at the start would not do,
//! because the name can pass to another client's volume while the request waits.

use std::net::SocketAddr;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::security::ClientRole;
use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_core::types::Fingerprint;

use crate::events::wall_seconds;

tokio::task_local! {
    static CLIENT: RoleClient;
}

/// A client that has sent a request from another machine.
#[derive(Clone)]
pub struct RoleClient {
    /// The client's name in the cluster state.
    pub name: String,
    /// The key of its certificate.
    pub key: Fingerprint,
    /// The role with which the request was admitted.
    pub role: ClientRole,
    /// The client's end of the connection.
    pub from: SocketAddr,
}

/// Why a certificate gives no role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoRole {
    /// The reason as the node counts it.
    pub reason: &'static str,
    /// Completes "this certificate".
    pub why: &'static str,
}

impl NoRole {
    /// No authority that this node trusts vouches for the certificate now.
    pub const FOREIGN: Self =
        Self { reason: "foreign_certificate", why: "has expired, or is of an earlier authority" };
}

impl From<NoRole> for Refusal {
    fn from(NoRole { why, .. }: NoRole) -> Self {
        RefusalKind::Denied.with(format!("this certificate {why}; see `blkrepl client list` on a node"))
    }
}

/// The present role of the client `name`, if it still has this key.
pub fn role_of(state: &ClusterState, name: &str, key: Fingerprint) -> Result<ClientRole, NoRole> {
    let removed = NoRole { reason: "removed_client", why: "was removed or replaced" };
    let security = state.security.as_ref().ok_or(removed)?;
    let client = security.clients.get(name).filter(|client| client.key == key).ok_or(removed)?;
    if client.has_expired(wall_seconds()) {
        return Err(NoRole { reason: "expired_certificate", why: "has expired" });
    }
    if security.has_shut_out(client) {
        return Err(NoRole::FOREIGN);
    }
    client.role.ok_or(NoRole { reason: "wrong_name", why: "has no role" })
}

/// Runs `work` for a client.
pub async fn with<T>(client: RoleClient, work: impl Future<Output = T>) -> T {
    CLIENT.scope(client, work).await
}

/// The client of the present request; `None` if the request came over the admin socket.
pub fn client() -> Option<RoleClient> {
    CLIENT.try_with(Clone::clone).ok()
}

/// The client of the present request, unless it sees all volumes.
pub fn current() -> Option<RoleClient> {
    client().filter(|client| matches!(client.role, ClientRole::Host | ClientRole::Provisioner))
}

/// Fails if the client of the present request has lost the role with which the request was admitted.
pub fn check_role(state: &ClusterState) -> Result<(), Refusal> {
    let Some(RoleClient { name, key, role, .. }) = client() else { return Ok(()) };
    if role_of(state, &name, key)? != role {
        return Err(
            RefusalKind::Denied.with(format!("{name} has got another role; see `blkrepl client list`"))
        );
    }
    Ok(())
}

/// True unless the present request is from a client that may not know of this volume.
pub fn sees(volume: &VolumeRecord) -> bool {
    let sees = |client: &RoleClient| match client.role {
        ClientRole::Host => volume.grant_of(&client.name).is_some(),
        ClientRole::Provisioner => volume.life.owner.as_ref() == Some(&client.name),
        ClientRole::Viewer | ClientRole::Operator => true,
    };
    CLIENT.try_with(sees).unwrap_or(true)
}
