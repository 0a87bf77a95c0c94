//! Whom this node trusts, and how it proves who it is.
//!
//! Another node is let in if the cluster's authority has certified it under its id, and its key is the one that the
//! cluster has for that id. A node takes TLS as soon as it has the authority. Once the cluster requires TLS, it dials
//! with TLS and takes nothing else.
//!
//! ```text
//! files     keys and members on disk
//! control   the control plane's connections
//! enrol     how a node gets the authority and the newest members
//! upkeep    renews the certificate, and looks after the members
//! ```

pub mod control;
pub mod enrol;
pub mod files;
pub mod upkeep;

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use blkrepl_engine::control::ClusterState;
use blkrepl_engine::control::security::Security;
use blkrepl_engine::tls::{
    self, Authority, Certificate, Channel, Expect, Identity, Key, Proof, Protection, Purpose, Subject,
    TlsError, TlsStream, kernel,
};
use blkrepl_engine::types::{Fingerprint, NodeId};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};

use super::refusals::Refusals;
use crate::admin::security::NodeTlsView;
use crate::config::NodeConfig;
use crate::config::address::{host_of, is_loopback};
use crate::config::tls::TlsConfig;
use files::{Files, Members};

/// What to do when the keys are lost.
const RESTORE: &str = "restore the node's directory `tls`, or replace the node (`blkrepl node replace`)";

/// A clock that shows less than this, the beginning of 2026, has not been set.
const CLOCK_MIN: Duration = Duration::from_secs(1_767_225_600);

/// See the module's head.
pub struct Trust {
    config: NodeConfig,
    files: Files,
    /// Who was turned away.
    pub refusals: Arc<Refusals>,
    state: OnceLock<watch::Receiver<Arc<ClusterState>>>,
    held: Mutex<Option<Arc<Held>>>,
    /// From the files, or from another node.
    told: Mutex<Option<Members>>,
    /// Held while the node takes another authority.
    adopting: tokio::sync::Mutex<()>,
    /// A node has shown up that is not known here.
    unknown: Notify,
    /// NBD listens where other machines reach it.
    nbd_is_outside: AtomicBool,
    kernel_failed: AtomicBool,
    kernel_sessions: AtomicU64,
}

/// The keys, and the present certificate.
pub struct Held {
    /// The cluster's authority.
    pub authority: Arc<Authority>,
    key: Arc<Key>,
    certificate: Certificate,
    identity: Identity,
    issued: SystemTime,
}

/// A node by its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Certified {
    node: NodeId,
    key: Fingerprint,
}

/// What a connection is worth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It may speak.
    Member,
    /// Its node may be told that it was removed, and nothing else.
    Removed,
    /// It is closed.
    Refused,
}

/// A connection with another node whose beginning is over.
pub enum Link {
    /// Without TLS.
    Plain(TcpStream),
    /// With it.
    Tls(TlsStream<TcpStream>),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
            state: OnceLock::new(),
            held: Mutex::default(),
            told: Mutex::default(),
            adopting: tokio::sync::Mutex::default(),
            unknown: Notify::new(),
            nbd_is_outside: AtomicBool::new(false),
            kernel_failed: AtomicBool::new(false),
            kernel_sessions: AtomicU64::new(0),
        };
        if let Some((key, authority, members)) = trust.files.load().context(RESTORE)? {
            trust.hold(Arc::new(Authority::new(authority)?), Arc::new(key))?;
            *lock(&trust.told) = Some(members);
        }
        Ok(Arc::new(trust))
    }

    /// Goes by this cluster state from now on, and checks that the node can work with it.
    ///
    /// # Errors
    /// It lacks its keys, or its config forbids what it would have to do.
    pub fn follow(
        &self,
        state: watch::Receiver<Arc<ClusterState>>,
        nbd_is_outside: bool,
    ) -> anyhow::Result<()> {
        self.state.get_or_init(|| state);
        self.nbd_is_outside.store(nbd_is_outside, Ordering::Relaxed);
        let (config, held) = (&self.config, self.held());
        let held = held.map(|held| (held.authority.key().fingerprint(), held.key.fingerprint()));
        let fits = |known: &Security| {
            let own = known.nodes.get(&config.id);
            held.is_some_and(|(authority, key)| {
                authority == known.authority && own.is_none_or(|own| *own == key)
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

    /// Issues this node a new certificate.
    fn hold(&self, authority: Arc<Authority>, key: Arc<Key>) -> Result<(), TlsError> {
        let config = &self.config;
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let own = config.founders.iter().filter(|founder| founder.id == config.id);
        let own = own.flat_map(|founder| [founder.control.host(), host_of(&founder.nbd)]);
        let listens = config.nbd_tcp.iter().filter(|nbd| !nbd.is_unspecified()).map(|nbd| nbd.host());
        let given = config.tls.names.iter().map(String::as_str);
        let always = [config.name.as_str(), &machine, "localhost", "127.0.0.1", "::1"];
        let mut hosts: Vec<String> = own.chain(listens).chain(given).chain(always).map(Into::into).collect();
        hosts.sort();
        hosts.dedup();
        let issued = SystemTime::now();
        let subject = Subject::Node { id: config.id, name: &config.name, hosts: &hosts };
        let certificate = authority.issue(subject, &key, self.end_of(issued))?;
        let identity = Identity::new(authority.certificate(), &certificate, &key)?;
        *lock(&self.held) = Some(Arc::new(Held { authority, key, certificate, identity, issued }));
        Ok(())
    }

    /// When a certificate ends that is issued at this time. Without a clock it does not: the other nodes would take it
    /// for expired. It is renewed as soon as the clock is set.
    fn end_of(&self, issued: SystemTime) -> Option<SystemTime> {
        (issued >= UNIX_EPOCH + CLOCK_MIN).then(|| issued + self.config.tls.certificate_lifetime)
    }

    /// Stands for all keys that this node goes by, with the one that it really has as its own. If every node says the
    /// same, none was deceived about another's.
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

    /// What `node.toml` says.
    pub fn config(&self) -> &TlsConfig {
        &self.config.tls
    }

    /// The keys, if the node has an authority.
    pub fn held(&self) -> Option<Arc<Held>> {
        lock(&self.held).clone()
    }

    /// What this node presents, if it has an authority.
    pub fn identity(&self) -> Option<Identity> {
        self.held().map(|held| held.identity.clone())
    }

    fn state(&self) -> Option<Arc<ClusterState>> {
        self.state.get().map(|state| state.borrow().clone())
    }

    /// Cluster state, unless this node was told of newer members. A recovery begins a cluster with another id.
    fn newer_state(&self) -> Option<Arc<ClusterState>> {
        let state = self.state().filter(|state| state.security.is_some())?;
        let is_behind = |told: &Members| told.cluster == state.cluster && told.index > state.applied;
        (!lock(&self.told).as_ref().is_some_and(is_behind)).then_some(state)
    }

    /// Looks at the newest keys that this node knows of.
    fn known<R>(&self, look: impl FnOnce(&Security) -> R) -> Option<R> {
        match self.newer_state() {
            Some(state) => state.security.as_ref().map(look),
            None => lock(&self.told).as_ref().map(|told| look(&told.security)),
        }
    }

    /// The newest members that this node knows of.
    fn members(&self) -> Option<Members> {
        self.newer_state().map_or_else(|| lock(&self.told).clone(), |state| Members::of(&state))
    }

    /// Nodes speak TLS only.
    pub fn is_required(&self) -> bool {
        self.known(|known| known.required) == Some(true)
    }

    /// Begins a connection to a node.
    ///
    /// # Errors
    /// The handshake failed, or somebody else is there.
    pub async fn dial(&self, socket: TcpStream, node: NodeId, purpose: Purpose) -> Result<Link, TlsError> {
        if !self.is_required() {
            return Ok(Link::Plain(socket));
        }
        let identity = self.identity().ok_or_else(|| TlsError::Material(format!("no keys: {RESTORE}")))?;
        let Some(key) = self.known(|known| known.nodes.get(&node).copied()).flatten() else {
            self.unknown.notify_one();
            return Err(TlsError::Material(format!("the key of {node} is not known here")));
        };
        let connected = tls::connect(socket, &identity, purpose, Expect::Node(node, key)).await;
        connected
            .map(Link::Tls)
            .inspect_err(|error| self.refused(format_args!("whoever answers for {node}"), error))
    }

    /// Begins a connection from another machine. Nothing may be read from it before its proof, or the lack of one, is
    /// judged.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn answer(
        &self,
        socket: TcpStream,
        purpose: Purpose,
    ) -> Result<(Link, Option<Proof>), TlsError> {
        let mut first = [0];
        if socket.peek(&mut first).await? == 0 {
            return Err(TlsError::Io(std::io::ErrorKind::UnexpectedEof.into()));
        }
        match self.identity().filter(|_| tls::begins_handshake(first[0])) {
            Some(identity) => {
                let (stream, proof) = tls::accept(socket, &identity, purpose).await?;
                Ok((Link::Tls(stream), Some(proof)))
            }
            None => Ok((Link::Plain(socket), None)),
        }
    }

    /// Counts and logs what TLS has refused, if the other end is at fault.
    pub fn refused(&self, who: impl Display, error: &TlsError) {
        match error.reason() {
            Some(reason) => self.refusals.note(reason, format_args!("{who}: {error}")),
            None => tracing::debug!("no connection with {who}: {error}"),
        }
    }

    /// Judges a connection that speaks as `claimed`, if it has said so yet. `shown`: `None` without TLS. Counts and
    /// logs a refusal.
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
                refuse("wrong_name", &format_args!("its certificate names {node}, which has another key"))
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
                         \"A node that was away\" in docs/security.md"
                    ),
                )
            }
        }
    }

    /// What a new session between replicas is for.
    pub fn peer_purpose(&self) -> Purpose {
        let may = self.config.tls.kernel && !self.kernel_failed.load(Ordering::Relaxed);
        Purpose::Peer { kernel: may && self.held().is_some() && kernel::is_loaded() }
    }

    /// Makes a connection ready for the reactor, which takes blocking sockets.
    ///
    /// # Errors
    /// It cannot be used.
    pub fn hand_over(&self, link: Link, purpose: Purpose) -> Result<Channel, TlsError> {
        let (socket, records) = match link {
            Link::Plain(socket) => (socket, None),
            Link::Tls(stream) => stream.into_parts().map(|(socket, records)| (socket, Some(records)))?,
        };
        let socket = socket.into_std()?;
        socket.set_nonblocking(false)?;
        let mut channel = Channel::from(socket);
        channel.protection = match records {
            None => Protection::None,
            Some(records) if purpose == (Purpose::Peer { kernel: true }) => {
                kernel::install(std::os::fd::AsFd::as_fd(&channel.fd), &records).inspect_err(|error| {
                    // A connection that is gone already says nothing about the kernel.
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
        let (config, plain) = (&self.config, !self.is_required());
        let nbd = self.nbd_is_outside.load(Ordering::Relaxed) && config.tls.admits_plain_clients();
        let open = [
            ("listen.control", plain && !is_loopback(config.control.host())),
            ("listen.peer", plain && !is_loopback(config.peer.host())),
            ("listen.nbd_tcp", nbd),
            ("listen.http", config.http.as_ref().is_some_and(|http| !is_loopback(http.host()))),
        ];
        open.into_iter().filter_map(|(key, is_open)| is_open.then_some(key)).collect()
    }

    /// For `status`.
    pub fn view(&self) -> NodeTlsView {
        let held = self.held();
        let ends = held.as_ref().and_then(|held| self.end_of(held.issued));
        NodeTlsView {
            key: held.map(|held| held.key.fingerprint().to_string()),
            certificate_ends: ends.map(|end| humantime::format_rfc3339_seconds(end).to_string()),
            insecure: self.insecure().into_iter().map(Into::into).collect(),
            kernel_sessions: self.kernel_sessions.load(Ordering::Relaxed),
        }
    }
}

impl Certified {
    /// The node that a proof names.
    ///
    /// # Errors
    /// Its certificate is not valid, or is a client's.
    pub fn of(proof: Proof) -> Result<Self, TlsError> {
        let certified = proof.certified?.zip(proof.key).map(|(node, key)| Self { node, key });
        certified.ok_or_else(|| TlsError::WrongName("a node".into()))
    }
}

impl Link {
    /// Its bytes.
    pub fn stream(&mut self) -> &mut dyn blkrepl_engine::control::Stream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node as `init` leaves it.
    pub(super) fn founder() -> (tempfile::TempDir, Arc<Trust>) {
        let dir = tempfile::tempdir().unwrap();
        files::found(&[(NodeId(1), Files::of(dir.path()))]).unwrap();
        let text = "[node]\nid = 1\nname = 'n'\nkind = 'data'\n[listen]\ncontrol = 'localhost:1'\npeer = 'localhost:2'";
        let trust = Trust::open(&crate::config::parse(&dir.path().join("node.toml"), text).unwrap()).unwrap();
        (dir, trust)
    }

    #[test]
    fn a_node_without_a_clock_issues_no_certificate_that_has_expired() {
        let (trust, now) = (founder().1, SystemTime::now());
        assert_eq!(trust.end_of(UNIX_EPOCH + Duration::from_secs(20)), None);
        assert_eq!(trust.end_of(now), Some(now + Duration::from_secs(365 * 24 * 3600)));
    }

    #[tokio::test]
    async fn a_node_takes_no_authority_but_the_one_of_its_cluster() {
        let (_dir, trust) = founder();
        let before = trust.held().unwrap().authority.key().fingerprint();
        trust.adopt(Key::new().unwrap()).await.unwrap_err();
        assert_eq!(trust.files.load().unwrap().unwrap().1.fingerprint(), before);
    }

    #[test]
    fn the_digest_has_the_key_that_a_node_really_has_and_those_that_it_believes() {
        let trust = founder().1;
        let (before, other) = (trust.digest(), Key::new().unwrap().fingerprint());
        lock(&trust.told).as_mut().unwrap().security.nodes.insert(NodeId(1), other);
        assert_eq!(trust.digest(), before);
        lock(&trust.told).as_mut().unwrap().security.nodes.insert(NodeId(2), other);
        assert_ne!(trust.digest(), before);
    }
}
