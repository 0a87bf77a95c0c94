//! Which nodes this node trusts, and how it proves its own identity.
//!
//! Another node is admitted if the cluster's authority has certified it under its id, and its key is the one that the
//! cluster has for that id. A node accepts TLS as soon as it has the authority. Once the cluster requires TLS, the node
//! dials with TLS and accepts nothing else. The key alone is enough if one end is vote-only, and so has no certificate,
//! and also once the authority has been replaced.
//!
//! ```text
//! files     keys and members on disk
//! held      the keys that it has, and its certificate
//! control   the control plane's connections
//! enrol     how a node gets the authority and the newest members
//! upkeep    renews the certificate, and looks after the members
//! ```

pub mod control;
pub mod enrol;
pub mod files;
mod held;
pub mod upkeep;

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::Context;
use blkrepl_api::security::NodeTlsView;
use blkrepl_cluster::ClusterState;
use blkrepl_cluster::security::Security;
use blkrepl_core::types::{Fingerprint, NodeId};
use blkrepl_host::config::NodeConfig;
use blkrepl_host::config::address::is_loopback;
use blkrepl_host::config::tls::TlsConfig;
use blkrepl_host::sync::lock;
use blkrepl_tls::{Channel, Expect, Identity, Proof, Protection, Purpose, TlsError, TlsStream, kernel};
use tokio::net::TcpStream;
use tokio::sync::{Notify, SetOnce, watch};

use crate::peers::refusals::RefusalCounts;
use files::{Files, Members};
pub(crate) use held::Credentials;

/// What to do when the keys are lost.
const RESTORE: &str =
    "restore the node's directory `tls`, or type `blkrepl node rejoin NAME` on another node";

/// A node's TLS identity and the keys that it trusts. It opens and authenticates the connections to other nodes.
pub struct Trust {
    config: NodeConfig,
    files: Files,
    /// Refused connections, counted by reason.
    pub refusals: Arc<RefusalCounts>,
    state: SetOnce<watch::Receiver<Arc<ClusterState>>>,
    held: Mutex<Option<Arc<Credentials>>>,
    /// The members as read from the files, or as received from another node.
    told: Mutex<Option<Members>>,
    /// Held while the node changes its certificate authorities or renews its certificate.
    adopting: tokio::sync::Mutex<()>,
    /// Notified to refresh the list of cluster members, for example when an unknown node connects.
    unknown: Notify,
    /// Another node has said that this one was removed.
    removed: watch::Sender<bool>,
    /// NBD listens where other machines reach it.
    nbd_is_outside: AtomicBool,
    kernel_failed: AtomicBool,
    kernel_sessions: AtomicU64,
}

/// A node's identity, as proved in a TLS handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Certified {
    node: NodeId,
    key: Fingerprint,
}

/// What an incoming connection is allowed to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The connection may send requests.
    Member,
    /// The connecting node may be told that it was removed, and nothing else.
    Removed,
    /// The connection is closed.
    Refused,
}

/// A connection with another node, after the TLS handshake if there was one.
pub enum PeerConnection {
    /// Without TLS.
    Plain(TcpStream),
    /// With TLS, after the handshake.
    Tls(TlsStream<TcpStream>),
}

impl Trust {
    /// Reads the node's keys, if it has any.
    ///
    /// # Errors
    /// A file is missing or damaged.
    pub fn open(config: &NodeConfig) -> anyhow::Result<Arc<Self>> {
        let trust = Self {
            config: config.clone(),
            files: Files::of(&config.dir),
            refusals: Arc::default(),
            state: SetOnce::new(),
            held: Mutex::default(),
            told: Mutex::default(),
            adopting: tokio::sync::Mutex::default(),
            unknown: Notify::new(),
            removed: watch::Sender::new(false),
            nbd_is_outside: AtomicBool::new(false),
            kernel_failed: AtomicBool::new(false),
            kernel_sessions: AtomicU64::new(0),
        };
        if trust.files.is_retired() {
            trust.delete_keys();
            anyhow::bail!(blkrepl_raft::removed(config.id));
        }
        if let Some((key, authorities, members)) = trust.files.load().context(RESTORE)? {
            trust.hold(authorities.with_certificates()?, Arc::new(key))?;
            *lock(&trust.told) = Some(members);
        }
        Ok(Arc::new(trust))
    }

    /// Makes the cluster state the source of trusted keys, and checks this node's keys and TLS settings against it.
    ///
    /// # Errors
    /// The node lacks its keys, or would serve other machines without TLS although its config forbids that.
    pub fn follow(
        &self,
        state: watch::Receiver<Arc<ClusterState>>,
        nbd_is_outside: bool,
    ) -> anyhow::Result<()> {
        let _set_before = self.state.set(state);
        self.nbd_is_outside.store(nbd_is_outside, Ordering::Relaxed);
        let config = &self.config;
        let held = self.held();
        let fits = |known: &Security| {
            held.as_ref().is_some_and(|held| {
                let mut named = [Some(known.authority), known.next].into_iter().flatten();
                let has_authority = named.any(|key| held.authority(key).is_some());
                let is_known = known.nodes.get(&config.id).is_none_or(|own| *own == held.key.fingerprint());
                is_known && (has_authority || held.present().is_none())
            })
        };
        anyhow::ensure!(
            self.known(|known| !known.required || fits(known)) != Some(false),
            "the cluster uses TLS, and {} lacks the keys of {}: {RESTORE}",
            self.files.dir().display(),
            config.name
        );
        let open = self.insecure();
        anyhow::ensure!(
            open.is_empty() || config.tls.insecure,
            "other machines would reach {} without TLS: add `insecure = true` to [tls] in {}, start the node, and type \
             `blkrepl secure`",
            open.join(" and "),
            config.file.display()
        );
        if !open.is_empty() {
            tracing::warn!("other machines reach {} without TLS; see `blkrepl status`", open.join(" and "));
        }
        Ok(())
    }

    /// Replaces the members that were read from the files, in a process that has no cluster state.
    pub(crate) fn rely_on(&self, members: Option<Members>) {
        let mut told = lock(&self.told);
        *told = members.or(told.take());
    }

    /// Deletes the keys of a node that was removed.
    pub fn delete_keys(&self) {
        if !self.files.dir().exists() {
            return;
        }
        match self.files.retire() {
            Ok(()) => tracing::info!("this node was removed, and has deleted its keys"),
            Err(error) => tracing::warn!("this node was removed, and may still have keys: {error:#}"),
        }
    }

    /// Whether another node has reported that this vote-only node was removed from the cluster.
    pub fn was_removed(&self) -> bool {
        *self.removed.borrow()
    }

    /// Waits until another node says that this node was removed.
    pub async fn told_of_removal(&self) {
        let _sender_is_here = self.removed.subscribe().wait_for(|removed| *removed).await.is_ok();
    }

    /// True if `node` is a vote-only node.
    pub fn only_votes(&self, node: NodeId) -> bool {
        self.known(|known| known.vote_only.contains(&node)) == Some(true)
    }

    /// True if the user of a local client without a certificate is checked.
    pub fn checks_local_users(&self) -> bool {
        self.known(|known| known.checks_local_users) == Some(true)
    }

    /// True if this node and `other` authenticate each other by key alone, without certificates: one of them is
    /// vote-only, or the authority has been replaced.
    fn goes_by_key(&self, other: NodeId) -> bool {
        self.only_votes(other)
            || self.only_votes(self.config.id)
            || self.known(|known| known.rotated) == Some(true)
    }

    /// The node that a TLS handshake has proved the peer to be.
    ///
    /// # Errors
    /// The peer's certificate is not valid, or is a client's.
    pub fn certified(&self, proof: Proof) -> Result<Certified, TlsError> {
        let by_key = |key| {
            let owner =
                self.known(|known| known.nodes.iter().find(|(_, known)| **known == key).map(|(id, _)| *id));
            owner.flatten().filter(|node| self.goes_by_key(*node))
        };
        let node = match proof.certified {
            Err(foreign @ TlsError::Foreign(_)) => Some(proof.key.and_then(by_key).ok_or(foreign)?),
            certified => certified?,
        };
        let certified = node.zip(proof.key).map(|(node, key)| Certified { node, key });
        certified.ok_or_else(|| TlsError::WrongName("a node".into()))
    }

    /// A hash of the authority and of all nodes' keys. For this node itself, it uses the key that the node really
    /// holds, not the recorded one. So if all nodes report the same digest, none has a wrong key for another node.
    pub fn digest(&self) -> Option<String> {
        let own = self.held()?.key.fingerprint();
        self.known(|known| {
            let mut digest = blake3::Hasher::new();
            digest.update(&known.authority.0);
            for (id, key) in &known.nodes {
                digest.update(&id.0.to_le_bytes()).update(if *id == self.config.id {
                    &own.0
                } else {
                    &key.0
                });
            }
            digest.finalize().to_hex().to_string()
        })
    }

    /// The section `[tls]` of `node.toml`.
    pub fn config(&self) -> &TlsConfig {
        &self.config.tls
    }

    /// This node's key, authorities and certificate; `None` if the node has not been set up for TLS.
    pub fn held(&self) -> Option<Arc<Credentials>> {
        lock(&self.held).clone()
    }

    /// The identity that this node presents in a TLS handshake; `None` if the node has not been set up for TLS.
    pub fn identity(&self) -> Option<Identity> {
        self.held().map(|held| held.identity.clone())
    }

    fn state(&self) -> Option<Arc<ClusterState>> {
        self.state.get().map(|state| state.borrow().clone())
    }

    /// The cluster state, unless the list of members from the files or from another node is newer. Log indexes are
    /// compared only within one cluster id, because a recovery starts a cluster with a new id.
    fn newer_state(&self) -> Option<Arc<ClusterState>> {
        let state = self.state().filter(|state| state.security.is_some())?;
        let is_behind = |told: &Members| told.cluster == state.cluster && told.index > state.applied;
        (!lock(&self.told).as_ref().is_some_and(is_behind)).then_some(state)
    }

    /// Applies `look` to the newest keys that this node knows of.
    fn known<R>(&self, look: impl FnOnce(&Security) -> R) -> Option<R> {
        match self.newer_state() {
            Some(state) => state.security.as_ref().map(look),
            None => lock(&self.told).as_ref().map(|told| look(&told.security)),
        }
    }

    /// The newest list of cluster nodes, with their keys and addresses, that this node has.
    fn members(&self) -> Option<Members> {
        self.newer_state().map_or_else(|| lock(&self.told).clone(), |state| Members::of(&state))
    }

    /// Whether the cluster requires TLS between its nodes.
    pub fn is_required(&self) -> bool {
        self.known(|known| known.required) == Some(true)
    }

    /// Sets up an outgoing connection to a node, with TLS if the cluster requires it.
    ///
    /// # Errors
    /// The handshake failed, or the other end is not that node.
    pub async fn dial(
        &self,
        socket: TcpStream,
        node: NodeId,
        purpose: Purpose,
    ) -> Result<PeerConnection, TlsError> {
        if !self.is_required() {
            return Ok(PeerConnection::Plain(socket));
        }
        let identity = self.identity().ok_or_else(|| TlsError::Material(format!("no keys: {RESTORE}")))?;
        let Some(key) = self.known(|known| known.nodes.get(&node).copied()).flatten() else {
            self.unknown.notify_one();
            return Err(TlsError::Material(format!("the key of {node} is not known here")));
        };
        let expected = if self.goes_by_key(node) { Expect::Key(key) } else { Expect::Node(node, key) };
        let connected = blkrepl_tls::connect(socket, &identity, purpose, expected).await;
        connected
            .map(PeerConnection::Tls)
            .inspect_err(|error| self.refused(format_args!("the process at the address of {node}"), error))
    }

    /// Sets up an incoming connection. The caller must check its proof, or the lack of one, before reading from it.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn answer(
        &self,
        socket: TcpStream,
        purpose: Purpose,
    ) -> Result<(PeerConnection, Option<Proof>), TlsError> {
        let mut first = [0];
        if socket.peek(&mut first).await? == 0 {
            return Err(TlsError::Io(std::io::ErrorKind::UnexpectedEof.into()));
        }
        let identity = if blkrepl_tls::begins_handshake(first[0]) { self.identity() } else { None };
        match identity {
            Some(identity) => {
                let (stream, proof) = blkrepl_tls::accept(socket, &identity, purpose).await?;
                Ok((PeerConnection::Tls(stream), Some(proof)))
            }
            None => Ok((PeerConnection::Plain(socket), None)),
        }
    }

    /// Counts and logs a TLS error as a refusal, if the other end is at fault.
    pub fn refused(&self, who: impl Display, error: &TlsError) {
        // Have the list of members refreshed: the peer may have joined or rejoined while this node was away.
        if matches!(error, TlsError::Foreign(_) | TlsError::WrongName(_)) {
            self.unknown.notify_one();
        }
        match error.reason() {
            Some(reason) => self.refusals.note(reason, format_args!("{who}: {error}")),
            None => tracing::debug!("no connection with {who}: {error}"),
        }
    }

    /// Decides what a connection may do, and counts and logs a refusal. `shown`: its certified identity, `None` without
    /// TLS. `claimed`: the node that it claims to be, if it has said so yet.
    pub fn judge(&self, shown: Option<Certified>, claimed: Option<NodeId>, from: impl Display) -> Standing {
        let refuse = |reason, why: &dyn Display| {
            self.refusals.note(reason, format_args!("{from}: {why}"));
            Standing::Refused
        };
        let Some(Certified { node, key }) = shown else {
            return if self.is_required() {
                refuse("plain_text", &"it does not speak TLS")
            } else {
                Standing::Member
            };
        };
        if let Some(other) = claimed.filter(|claimed| *claimed != node) {
            return refuse(
                "wrong_name",
                &format_args!("it has the certificate of {node}, and speaks as {other}"),
            );
        }
        match self.known(|known| known.nodes.get(&node).copied()).flatten() {
            Some(known) if known == key => Standing::Member,
            Some(_) => {
                self.unknown.notify_one();
                let hint = "if that node has rejoined and this one was restored, this one has to rejoin, too";
                refuse(
                    "wrong_name",
                    &format_args!("its certificate names {node}, which has another key; {hint}"),
                )
            }
            None if self.state().is_some_and(|state| state.retired.contains(&node)) => {
                refuse("removed_node", &format_args!("{node} was removed from the cluster"));
                Standing::Removed
            }
            None => {
                self.unknown.notify_one();
                refuse(
                    "unknown_node",
                    &format_args!(
                        "{node} is not known here; the other nodes are asked about it. If this goes on, see \
                         \"A node that was away\" in docs/how-to/security.md"
                    ),
                )
            }
        }
    }

    /// The TLS purpose of a new session between replicas, which says whether to use kernel TLS.
    pub(crate) fn peer_purpose(&self) -> Purpose {
        let may = self.config.tls.kernel && !self.kernel_failed.load(Ordering::Relaxed);
        Purpose::Peer { kernel: may && self.held().is_some() && kernel::is_loaded() }
    }

    /// Converts a connection to the blocking socket that the reactor takes, and installs kernel TLS if `purpose` asks
    /// for it.
    ///
    /// # Errors
    /// The socket cannot be converted, or the kernel refuses the keys.
    pub fn hand_over(&self, link: PeerConnection, purpose: Purpose) -> Result<Channel, TlsError> {
        let (socket, records) = match link {
            PeerConnection::Plain(socket) => (socket, None),
            PeerConnection::Tls(stream) => {
                stream.into_parts().map(|(socket, records)| (socket, Some(records)))?
            }
        };
        let socket = socket.into_std()?;
        socket.set_nonblocking(false)?;
        let mut channel = Channel::from(socket);
        channel.protection = match records {
            None => Protection::None,
            Some(records) if purpose == (Purpose::Peer { kernel: true }) => {
                kernel::install(std::os::fd::AsFd::as_fd(&channel.fd), &records).inspect_err(|error| {
                    // Stop using kernel TLS after an error, unless the error only means that the connection is gone.
                    if error.kind() != std::io::ErrorKind::NotConnected {
                        self.kernel_failed.store(true, Ordering::Relaxed);
                        tracing::warn!(
                            "kernel TLS does not work here ({error}); the node encrypts by itself"
                        );
                    }
                })?;
                self.kernel_sessions.fetch_add(1, Ordering::Relaxed);
                Protection::Kernel
            }
            Some(records) => Protection::Records(Box::new(records)),
        };
        Ok(channel)
    }

    /// The keys of `[listen]` whose addresses serve other machines without TLS.
    fn insecure(&self) -> Vec<&'static str> {
        let config = &self.config;
        let plain = !self.is_required();
        let nbd = self.nbd_is_outside.load(Ordering::Relaxed) && config.tls.admits_plain_clients();
        let open = [
            ("listen.control", plain && !is_loopback(config.control.host())),
            ("listen.peer", plain && !is_loopback(config.peer.host())),
            ("listen.nbd_tcp", nbd),
            ("listen.http", config.http.as_ref().is_some_and(|http| !is_loopback(http.host()))),
        ];
        open.into_iter().filter_map(|(key, is_open)| is_open.then_some(key)).collect()
    }

    /// This node's TLS state, for `status`.
    pub fn view(&self) -> NodeTlsView {
        let held = self.held();
        let ends =
            held.as_ref().filter(|held| held.present().is_some()).and_then(|held| self.end_of(held.issued));
        NodeTlsView {
            key: held.map(|held| held.key.fingerprint().to_string()),
            certificate_ends: ends.map(|end| humantime::format_rfc3339_seconds(end).to_string()),
            insecure: self.insecure().into_iter().map(Into::into).collect(),
            kernel_sessions: self.kernel_sessions.load(Ordering::Relaxed),
        }
    }
}

impl Certified {
    /// The node that the certificate names.
    pub fn node(self) -> NodeId {
        self.node
    }
}

impl PeerConnection {
    /// The connection's byte stream.
    pub fn stream(&mut self) -> &mut dyn blkrepl_raft::Stream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream,
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_tls::Key;

    use super::*;

    /// The directory and the `Trust` of a node right after `init`.
    pub(super) fn founder() -> (tempfile::TempDir, Arc<Trust>) {
        let dir = tempfile::tempdir().unwrap();
        files::found(&[(NodeId(1), Files::of(dir.path()))]).unwrap();
        let text = "[node]\nid = 1\nname = 'n'\nkind = 'data'\n[listen]\ncontrol = 'localhost:1'\npeer = 'localhost:2'";
        let trust =
            Trust::open(&blkrepl_host::config::parse(&dir.path().join("node.toml"), text).unwrap()).unwrap();
        (dir, trust)
    }

    #[tokio::test]
    async fn a_node_takes_no_authority_but_the_one_of_its_cluster() {
        let (_dir, trust) = founder();
        let before = trust.held().unwrap().present();
        trust.adopt([Key::new().unwrap()]).await.unwrap_err();
        assert_eq!(trust.files.load().unwrap().unwrap().1.present.map(|key| key.fingerprint()), before);
    }

    #[test]
    fn the_digest_has_the_key_that_a_node_really_has_and_those_that_it_believes() {
        let trust = founder().1;
        let before = trust.digest();
        let other = Key::new().unwrap().fingerprint();
        lock(&trust.told).as_mut().unwrap().security.nodes.insert(NodeId(1), other);
        assert_eq!(trust.digest(), before);
        lock(&trust.told).as_mut().unwrap().security.nodes.insert(NodeId(2), other);
        assert_ne!(trust.digest(), before);
    }
}
