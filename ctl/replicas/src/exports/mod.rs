//! The NBD exports of this node: every volume that it serves at the moment, and the snapshots of these volumes.
//!
//! A volume that this node does not serve is refused with a text that names the primary and its address. A volume that
//! another client host has attached is refused with a text that names that host. Admitted connections go straight to
//! the volume's reactor; no request is seen here.
//!
//! A client with a certificate sees the volumes that it is allowed. Without a certificate, a local client sees all
//! volumes if its user is permitted, and a remote client does if the config says `insecure`. A client that may use a
//! volume may read its snapshots.

pub mod attachments;
pub mod client_host;
pub(crate) mod local_users;
mod snapshots;
mod tcp_owner;

use std::fmt::Display;
use std::sync::{Arc, OnceLock};

use blkrepl_cluster::fill::EXPORT_MARK;
use blkrepl_cluster::security::Owner;
use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_core::types::Fingerprint;
use blkrepl_host::config::live::LiveConfig;
use blkrepl_host::config::tls::NbdTls;
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::events::wall_seconds;
use blkrepl_membership::peers::tls::Trust;
use blkrepl_nbd::{
    Admitting, Applicant, ClientOrigin, ExportInfo, ExportRefusal, Exports, LocalSocket, Looking,
    ReplicaAddress, Replies, TlsPolicy, split_export,
};
use blkrepl_snapshots::PointId;
use blkrepl_tls::{Proof, TlsError};

use crate::volumes::Volumes;
use attachments::{Attachments, revocation};
use local_users::{LocalClient, LocalUsers};
use snapshots::Bitmaps;

/// The exports of a node. Until the node has started, every volume is refused, so that the sockets can be bound (and a
/// port in use be found) before anything else is started.
pub struct NodeExports {
    started: Arc<OnceLock<Started>>,
    trust: Arc<Trust>,
    users: Arc<LocalUsers>,
    /// The certificate key of the client that these exports are offered to; `Ok(None)` if it has shown no certificate.
    /// The error says why the client is refused.
    key: Result<Option<Fingerprint>, ExportRefusal>,
    /// Why the client, a user of this machine, is not served without a certificate.
    stranger: Option<String>,
    /// The client, if it is on this machine.
    local: Option<Arc<LocalClient>>,
}

/// The parts that exist once the control plane runs.
struct Started {
    cluster: Arc<Cluster>,
    volumes: Arc<Volumes>,
    attachments: Arc<Attachments>,
    bitmaps: Bitmaps,
}

impl NodeExports {
    /// The exports as a client without TLS sees them.
    pub fn new(trust: Arc<Trust>, config: &Arc<LiveConfig>) -> Self {
        Self {
            started: Arc::default(),
            trust,
            users: Arc::new(LocalUsers::new(config)),
            key: Ok(None),
            stranger: None,
            local: None,
        }
    }

    fn view(
        &self,
        key: Result<Option<Fingerprint>, ExportRefusal>,
        stranger: Option<String>,
        local: Option<Arc<LocalClient>>,
    ) -> Arc<dyn Exports> {
        let started = Arc::clone(&self.started);
        let trust = Arc::clone(&self.trust);
        let users = Arc::clone(&self.users);
        Arc::new(Self { started, trust, users, key, stranger, local })
    }

    /// Starts to offer the volumes to clients.
    pub fn start(&self, cluster: Arc<Cluster>, volumes: Arc<Volumes>, attachments: Arc<Attachments>) {
        if self.started.set(Started { cluster, volumes, attachments, bitmaps: Bitmaps::default() }).is_err() {
            tracing::error!("the exports were started twice");
        }
    }

    /// Closes the connections that lose their right without a change of the cluster state, until the task is dropped.
    pub async fn follow_rights(self: Arc<Self>, attachments: Arc<Attachments>) {
        tokio::join!(
            revocation::follow_expiries(&attachments),
            revocation::follow_local_users(&attachments, &self.users, &self.trust)
        );
    }

    /// The client, if it is served because of its user.
    fn local_user(&self) -> Option<Arc<LocalClient>> {
        if self.key().is_some() { None } else { self.local.clone() }
    }

    fn running(&self) -> Result<&Started, ExportRefusal> {
        let node = self
            .started
            .get()
            .ok_or_else(|| ExportRefusal::Policy("this node is starting; try again".into()))?;
        if node.cluster.is_stopping() {
            return Err(ExportRefusal::Shutdown);
        }
        Ok(node)
    }

    /// The running node, unless this client is refused.
    fn node(&self) -> Result<&Started, ExportRefusal> {
        let node = self.running()?;
        match (self.key.clone()?, &self.stranger) {
            (None, Some(why)) if self.trust.checks_local_users() => {
                Err(self.refuse("local_user", "on this machine", why.clone()))
            }
            _ => Ok(node),
        }
    }

    fn key(&self) -> Option<Fingerprint> {
        self.key.as_ref().ok().copied().flatten()
    }

    /// Counts and logs a refusal.
    fn refuse(&self, reason: &'static str, client: impl Display, why: String) -> ExportRefusal {
        self.trust.refusals.note(reason, format_args!("NBD client {client}: {why}"));
        ExportRefusal::Policy(why)
    }

    /// The key of a client that has completed the TLS handshake; `None` if it needs no certificate and has shown none.
    fn identify(&self, peer: ClientOrigin, proof: Proof) -> Result<Option<Fingerprint>, ExportRefusal> {
        let named = match proof.certified {
            Ok(named) => named,
            Err(TlsError::NoCertificate) if !self.tls(peer).required => return Ok(None),
            Err(error) => {
                let why = format!("{error}; `blkrepl client add` on a node makes a certificate");
                return Err(self.refuse(error.reason().unwrap_or("bad_handshake"), peer, why));
            }
        };
        let state = self.running()?.cluster.state();
        match (proof.key.and_then(|key| state.security.as_ref()?.owner(key)), named) {
            (Some(Owner::Client(name, client)), None) if client.has_expired(wall_seconds()) => Err(
                self.refuse("expired_certificate", peer, format!("the certificate of {name} has expired"))
            ),
            (Some(Owner::Client(..)), None) => Ok(proof.key),
            (Some(Owner::Node(owner)), Some(named)) if owner == named => Ok(proof.key),
            (None, Some(node)) if state.retired.contains(&node) => {
                Err(self.refuse("removed_node", peer, format!("{node} was removed from the cluster")))
            }
            (None, None) => {
                let why = "this certificate was removed or replaced; see `blkrepl client list` on a node";
                Err(self.refuse("removed_client", peer, why.into()))
            }
            _ => Err(self.refuse(
                "wrong_name",
                peer,
                "this certificate's key is not known under its name".into(),
            )),
        }
    }

    /// The volumes that the client may use.
    fn allowed<'a>(&self, state: &'a ClusterState) -> Vec<&'a VolumeRecord> {
        state.volumes.values().filter(|volume| self.may_use(state, volume)).collect()
    }

    fn may_use(&self, state: &ClusterState, volume: &VolumeRecord) -> bool {
        self.key().is_none_or(|key| state.access(key, volume.id, wall_seconds()).is_some())
    }

    /// The volume of an export. A volume that is being filled has only the export of its fill.
    fn find<'a>(&self, state: &'a ClusterState, export: &str) -> Result<&'a VolumeRecord, ExportRefusal> {
        let volume = self.find_allowed(state, export.split(EXPORT_MARK).next().unwrap_or(export))?;
        if volume.unfinished().is_none_or(|fill| fill.export(&volume.name) != export) {
            volume.check_finished().map_err(|why| ExportRefusal::Policy(why.to_string()))?;
            if export.contains(EXPORT_MARK) {
                return Err(ExportRefusal::Policy(format!("volume {} is not being filled", volume.name)));
            }
        }
        Ok(volume)
    }

    /// As [`Self::find`], for an export that may be a snapshot. These stay readable during a restore in place, and in a
    /// retired volume.
    fn find_any<'a>(&self, state: &'a ClusterState, export: &str) -> Result<&'a VolumeRecord, ExportRefusal> {
        let (name, snapshot) = split_export(export);
        if snapshot.is_some()
            && state
                .volume_by_name(name)
                .is_some_and(|it| it.before_restore().is_some() || it.life.retired.is_some())
        {
            return self.find_allowed(state, name);
        }
        self.find(state, name)
    }

    fn find_allowed<'a>(
        &self,
        state: &'a ClusterState,
        name: &str,
    ) -> Result<&'a VolumeRecord, ExportRefusal> {
        let found = match name {
            "" => match self.allowed(state)[..] {
                [only] => Some(only),
                ref all => {
                    return Err(ExportRefusal::Unknown(format!(
                        "there are {} volumes: name one of them",
                        all.len()
                    )));
                }
            },
            _ => state.volume_by_name(name).filter(|volume| self.may_use(state, volume)),
        };
        found.ok_or_else(|| match self.key().and_then(|key| state.security.as_ref()?.owner(key)) {
            // Do not reveal to the client whether such a volume exists.
            Some(Owner::Client(client, _)) => {
                let why =
                    format!("{client} may use no volume named {name:?}; see `blkrepl client list` on a node");
                self.refuse("volume_not_allowed", client, why)
            }
            _ => {
                ExportRefusal::Unknown(format!("no volume is named '{name}': look at `blkrepl volume list`"))
            }
        })
    }
}

/// Why a volume or its snapshot is refused here: which node is primary, and at what address.
fn refusal(state: &ClusterState, v: &VolumeRecord, snapshot: Option<&str>, my_name: &str) -> String {
    let Some(primary) = v.primary else {
        return format!("volume {} has no primary (demoted by an operator); promote a node first", v.name);
    };
    let name = state.node_label(primary.node);
    if name == my_name {
        return format!("{name} is primary of volume {} but does not serve it yet; try again", v.name);
    }
    let nbd = state.nodes.get(&primary.node).map_or("", |n| n.addrs.nbd.as_str());
    let export = snapshot.map_or_else(|| v.name.clone(), |snapshot| format!("{}@{snapshot}", v.name));
    let place = if nbd.is_empty() { String::new() } else { format!(" at nbd://{nbd}/{export}") };
    format!("{my_name} is not primary of volume {}; {name} is: connect there{place}", v.name)
}

impl Exports for NodeExports {
    fn tls(&self, peer: ClientOrigin) -> TlsPolicy {
        let config = self.trust.config();
        TlsPolicy {
            identity: if config.nbd == NbdTls::Off { None } else { self.trust.identity() },
            required: peer.elsewhere().is_some() && !config.admits_plain_clients(),
        }
    }

    fn for_client(&self, peer: ClientOrigin, proof: Proof) -> Option<Arc<dyn Exports>> {
        Some(self.view(self.identify(peer, proof), self.stranger.clone(), self.local.clone()))
    }

    fn for_local<'a>(&'a self, socket: LocalSocket<'a>) -> Looking<'a> {
        Box::pin(async move {
            // Until the node has started, always check the user: the cluster state may be newer than the node's TLS
            // files.
            let is_checked = self.started.get().is_none() || self.trust.checks_local_users();
            let client = Arc::new(LocalClient::of(socket));
            let refusal = if is_checked { self.users.check(&client).await.err() } else { None };
            Some(self.view(Ok(None), refusal.map(|why| why.text), Some(client)))
        })
    }

    fn tls_failed(&self, peer: ClientOrigin, error: &TlsError) {
        self.trust.refused(format_args!("NBD client {peer}"), error);
    }

    fn list(&self) -> Vec<String> {
        let Ok(node) = self.node() else { return Vec::new() };
        let state = node.cluster.state();
        let mut volumes = self.allowed(&state);
        volumes.retain(|volume| volume.check_finished().is_ok());
        // `nbdinfo --list` opens each export, and fails at the first refusal, so list only the volumes whose primary is
        // here. A node that is primary of no volume lists all of them, and the refusal then names the primary.
        let is_here =
            |v: &&VolumeRecord| v.primary.is_some_and(|primary| primary.node == node.cluster.config.id);
        if volumes.iter().any(is_here) {
            volumes.retain(is_here);
        }
        let mut names: Vec<String> = volumes.iter().map(|v| v.name.clone()).collect();
        names.sort();
        names
    }

    fn snapshots(&self, volume: &str) -> Vec<String> {
        let inventory = self.node().ok().and_then(|node| {
            let id = self.find(&node.cluster.state(), volume).ok()?.id;
            node.volumes.handle(id)?.inventory()
        });
        inventory.map(|inventory| snapshots::names(volume, &inventory)).unwrap_or_default()
    }

    fn open(&self, name: &str) -> Result<ExportInfo, ExportRefusal> {
        let node = self.node()?;
        let state = node.cluster.state();
        let volume = self.find_any(&state, name)?;
        let (name, snapshot) = split_export(name);
        let handle = node.volumes.handle(volume.id).filter(|handle| !handle.is_stopped());
        let served = handle.map(|handle| (handle.status(), handle)).filter(|(status, _)| status.serving);
        let Some((served, handle)) = served else {
            return Err(ExportRefusal::Policy(refusal(&state, volume, snapshot, &node.cluster.config.name)));
        };
        if let Some(snapshot) = snapshot {
            return snapshots::open(volume, &handle, snapshot);
        }
        snapshots::check_no_rollback(&volume.name, handle.inventory().as_deref())?;
        let nature = node.volumes.nature(volume.id);
        Ok(ExportInfo {
            rotational: nature.is_some_and(|nature| nature.rotational),
            // A replica on a device writes zeroes for a trim, so `mkfs` or `fstrim` would fill a thin pool.
            trims: !state
                .pools
                .locations(volume.id)
                .any(|location| location.backing().is_some_and(|b| b.is_thin_lvm())),
            lineage: Some(volume.lineage.0),
            fast_zero: nature.is_some_and(|nature| nature.makes_holes),
            // Use the replica's size: the cluster state may show a larger size before the volume's thread has it.
            ..ExportInfo::new(
                if name.is_empty() { &volume.name } else { name }.to_owned(),
                served.growth.size,
            )
        })
    }

    fn places(&self, name: &str) -> Result<Vec<ReplicaAddress>, ExportRefusal> {
        let state = self.node()?.cluster.state();
        let volume = self.find_any(&state, name)?;
        let nodes = volume.replicas.iter().filter_map(|replica| state.nodes.get(&replica.node));
        let placed = nodes.filter(|node| !node.addrs.nbd.is_empty());
        let is_primary = |id| volume.primary.is_some_and(|primary| primary.node == id);
        // A client that is known by its address alone would be another client host on the second network.
        let keeps_its_name = self.key().is_some() || !self.trust.config().admits_plain_clients();
        Ok(placed
            .map(|n| ReplicaAddress {
                address: n.addrs.nbd.clone(),
                fallback: if keeps_its_name { n.addrs.other(&n.addrs.nbd) } else { None },
                primary: is_primary(n.id),
            })
            .collect())
    }

    fn only_reads(&self, name: &str, client: Applicant) -> Option<String> {
        let node = self.node().ok()?;
        let state = node.cluster.state();
        attachments::only_reads(
            &node.attachments,
            &state,
            self.find(&state, name).ok()?,
            Applicant { key: self.key(), ..client },
        )
    }

    fn admit(&self, name: &str, peer: ClientOrigin) -> Admitting {
        let replies = Replies::Simple;
        self.admit_as(
            name,
            Applicant { peer, replies, session: None, tenure: None, only_reads: false, key: None },
        )
    }

    fn admit_as(&self, name: &str, client: Applicant) -> Admitting {
        let client = Applicant { key: self.key(), ..client };
        let admitting = self.node().and_then(|node| {
            let volume = self.find(&node.cluster.state(), name)?.id;
            let attachments = Arc::clone(&node.attachments);
            let user = self.local_user();
            // Run the admission as its own task, so that a client that hangs up does not leave it half done.
            Ok(task::spawn(async move {
                attachments::admit(&attachments, volume, client).await.map(|ticket| ticket.for_user(user))
            }))
        });
        Box::pin(async move {
            let ended =
                |error| ExportRefusal::Policy(format!("the admission did not end: {error}; try again"));
            admitting?.await.map_err(ended)?
        })
    }

    fn admit_to_snapshot(
        &self,
        name: &str,
        snapshot: PointId,
        since: &[PointId],
        client: Applicant,
    ) -> Admitting {
        let client = Applicant { key: self.key(), ..client };
        let volume = self.node().and_then(|node| Ok(self.find_any(&node.cluster.state(), name)?.id));
        let started = Arc::clone(&self.started);
        let since = since.to_vec();
        let user = self.local_user();
        Box::pin(async move {
            let gone = || ExportRefusal::Policy("the volume has stopped on this node; try again".into());
            let volume = volume?;
            let node = started.get().ok_or_else(gone)?;
            let handle = node.volumes.handle(volume).ok_or_else(gone)?;
            let mut changes = Vec::new();
            for since in since {
                changes.push(node.bitmaps.get(volume, &handle, since, snapshot).await?);
            }
            let ticket =
                attachments::admit_to_snapshot(&node.attachments, volume, client, snapshot, changes)?;
            Ok(ticket.for_user(user))
        })
    }
}
