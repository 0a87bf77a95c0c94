//! Serves the requests of the admin socket to clients with a role, over TLS on the control port.
//!
//! A certificate only proves a key. The cluster state says at each request whose key that is, and with which role.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, UNIX_EPOCH};

use blkrepl_api::{Refusal, Request};
use blkrepl_cluster::security::{ClientRole, Owner};
use blkrepl_core::types::Fingerprint;
use blkrepl_membership::access::Rights;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::asker::{self, NoRole, RoleClient};
use blkrepl_membership::descriptors;
use blkrepl_membership::peers::tls::Trust;
use blkrepl_membership::peers::tls::control::RemoteClient;
use blkrepl_nbd::keepalive;
use tokio::io::BufReader;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::audit::Sender;
use super::server::{
    AdminServer, CHECK_INTERVAL, CONNECTIONS_MAX, OTHERS_MAX, Places, not_understood, read_line,
    read_request, with_kind,
};

/// How long a client without a role has to ask, so that it can be told why it is refused.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(1);
/// Heartbeats are answered together at this interval, so that the next ones also arrive together. Waking the thread for
/// each would cost more than the answers. Other clients cannot delay a heartbeat.
const BEAT_INTERVAL: Duration = Duration::from_millis(50);

/// Serves until the task is dropped.
pub(crate) async fn serve(
    mut clients: mpsc::Receiver<RemoteClient>,
    server: Arc<AdminServer>,
    cluster: Arc<Cluster>,
    trust: Arc<Trust>,
) {
    let mut open = BTreeMap::<String, Places>::new();
    while let Some(client) = clients.recv().await {
        let name = match cluster.state().security.as_ref().and_then(|security| security.owner(client.key)) {
            Some(Owner::Client(name, _)) => name.to_owned(),
            _ => String::new(),
        };
        let holder = Holder {
            cluster: Arc::clone(&cluster),
            trust: Arc::clone(&trust),
            name,
            key: client.key,
            is_certified: client.is_certified,
        };
        let most = if holder.role().is_ok_and(|role| role != ClientRole::Host) {
            CONNECTIONS_MAX
        } else {
            OTHERS_MAX
        };
        open.retain(|_, places| !places.is_empty());
        let places = open.entry(holder.name.clone()).or_default();
        let socket = client.stream.socket();
        if socket.as_raw_fd() <= descriptors::highest_for_clients()
            && keepalive::watch(socket, keepalive::CLIENTS).is_ok()
            && places.make_room(most)
        {
            places.serve(|busy| holder.connection(Arc::clone(&server), client, busy));
        }
    }
}

fn until_beat() -> Duration {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    BEAT_INTERVAL - Duration::from_nanos((now % BEAT_INTERVAL.subsec_nanos()).into())
}

/// The holder of a key.
struct Holder {
    cluster: Arc<Cluster>,
    trust: Arc<Trust>,
    /// Empty if no client has the key.
    name: String,
    key: Fingerprint,
    is_certified: bool,
}

impl Holder {
    /// Its present role.
    fn role(&self) -> Result<ClientRole, NoRole> {
        match asker::role_of(&self.cluster.state(), &self.name, self.key) {
            Ok(_) if !self.is_certified => Err(NoRole::FOREIGN),
            role => role,
        }
    }

    async fn connection(
        self,
        server: Arc<AdminServer>,
        client: RemoteClient,
        busy: Arc<AtomicBool>,
    ) -> std::io::Result<()> {
        let (read, mut write) = tokio::io::split(client.stream);
        let from = client.from;
        let mut read = BufReader::new(read);
        let mut has_greeted = false;
        let newest_node = || self.cluster.state().nodes.keys().last().copied();
        let greeted_with = newest_node();
        let refuse = |lack: NoRole| {
            self.trust.refusals.note(lack.reason, format_args!("{from}: its certificate {}", lack.why));
            Refusal::from(lack)
        };
        if let Err(why) = self.role().map_err(refuse) {
            let line = timeout(REFUSED_TIMEOUT, read_line(&mut read)).await??.unwrap_or_default();
            return server
                .send(Rights::Nothing, with_kind(read_request(&line).1, why.into()), &mut write)
                .await;
        }
        while let Some(line) = read_line(&mut read).await? {
            let (request, kinds) = read_request(&line);
            let role = match self.role().map_err(refuse) {
                Ok(role) => role,
                Err(why) => {
                    return server.send(Rights::Nothing, with_kind(kinds, why.into()), &mut write).await;
                }
            };
            let rights = match role {
                ClientRole::Viewer | ClientRole::Host => Rights::Look,
                ClientRole::Provisioner | ClientRole::Operator => Rights::Change,
            };
            let asker = RoleClient { name: self.name.clone(), key: self.key, role, from };
            let sender = Sender::Remote(self.name.clone(), role, from);
            let request = request.map_err(|error| not_understood(&error));
            let request = request.and_then(|request| self.admit(&server, &sender, role, request));
            match request {
                // A host learns of new nodes only from a greeting, so it has to connect again.
                Ok(Request::Heartbeat(_)) if newest_node() != greeted_with => return Ok(()),
                Ok(Request::Heartbeat(_)) => sleep(until_beat()).await,
                Ok(Request::Hello(_)) if !has_greeted => has_greeted = true,
                Ok(_) if rights == Rights::Change => {}
                _ => server.gate.wait_turn().await,
            }
            let reply = match request {
                Ok(request) if request.is_stream() => {
                    tokio::select! {
                        end = asker::with(asker, server.stream(&request, rights, &mut read, &mut write)) => return end,
                        () = self.loses(role) => return Ok(()),
                    }
                }
                Ok(request) => asker::with(asker, server.answer(&sender, rights, &request, &busy)).await,
                Err(why) => why.into(),
            };
            server.send(rights, with_kind(kinds, reply), &mut write).await?;
        }
        Ok(())
    }

    /// The request as it is carried out, if the role allows it.
    fn admit(
        &self,
        server: &AdminServer,
        sender: &Sender,
        role: ClientRole,
        mut request: Request,
    ) -> Result<Request, Refusal> {
        request.check_role(&self.name, role).inspect_err(|why| {
            self.trust.refusals.note("admin_denied", format_args!("a request of {}: {why}", self.name));
            server.audit.deny(sender, &request);
        })?;
        if let (Request::VolumeCreate(new), ClientRole::Provisioner) = (&mut request, role) {
            new.spec.owner = Some(self.name.clone());
        }
        Ok(request)
    }

    async fn loses(&self, role: ClientRole) {
        while self.role() == Ok(role) {
            sleep(CHECK_INTERVAL).await;
        }
    }
}
