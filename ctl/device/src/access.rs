//! How this machine reaches the NBD ports of a cluster: whether a connection has TLS, and with which certificate.
//!
//! A certificate folder that the operator names is used for every connection, with no fallback to plain text. A node's
//! own certificate is used towards other machines as soon as the node has one, provided that kernel TLS works.
//! Otherwise plain text is tried. Where TLS is needed and the kernel cannot do it, a thread of this process relays the
//! device's data, so that device pauses while it has no keeper.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use blkrepl_host::config::NodeConfig;
use blkrepl_host::config::tls::NbdTls;
use blkrepl_host::sync::lock;
use blkrepl_nbd::device::write_through;
use blkrepl_nbd::keepalive::{self, KeepaliveTimeouts};
use blkrepl_nbd::{
    ClientNegotiation, ClientOptions, ExportFacts, Membership, NbdError, OptionErrorKind, ServerAddress,
    WithoutTls,
};
use blkrepl_reactor::ClientSession;
use blkrepl_tls::{Identity, Protection, Purpose};
use rustix::net::sockopt;

use crate::nbd::kernel_tls::{self, KernelTls};
use crate::record::Encryptor;

/// After this time, plain text is tried again with a server that demanded TLS: its config may have changed.
const PLAIN_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The send buffer of a Unix socket, which the kernel doubles. With the default, the sender and the node take turns
/// five times within one request of 1 MiB. TCP sizes its buffer by itself.
const SEND_BUFFER_LEN: usize = 2 << 20;
/// TCP keepalive for the connection to the primary. It is short, so that the kernel itself soon detects a dead machine:
/// the device may have no keeper.
const PRIMARY_KEEPALIVE: KeepaliveTimeouts = KeepaliveTimeouts {
    probe_idle: Duration::from_secs(1),
    probe_interval: Duration::from_secs(1),
    probes: 2,
    gone_after: Duration::from_secs(3),
};

/// Opens NBD connections, with TLS where it applies. Clones share their cached state; the default has no certificate.
#[derive(Clone, Debug, Default)]
pub struct NbdAccess(Arc<SharedAccess>, Wishes);

/// What an operator has said about the connections of a device.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wishes {
    pub only_reads: bool,
    pub shuns_kernel_tls: bool,
    pub writes_through: bool,
}

#[derive(Debug, Default)]
struct SharedAccess {
    folder: Folder,
    /// The certificates that were read last. They are cached so that a failover works even if the disk with the
    /// certificate folder has failed.
    identity: Mutex<Option<Identity>>,
    kernel: KernelTls,
    /// Servers that refused plain text, and when.
    demands: Mutex<BTreeMap<String, Instant>>,
}

#[derive(Debug, Default)]
enum Folder {
    #[default]
    None,
    /// The folder from `--tls-certificates`.
    Given(PathBuf),
    /// The folder of this machine's node, which may not exist yet, and the policy for a server without TLS.
    Own(PathBuf, WithoutTls),
}

/// A connection that the kernel's NBD client can take.
#[derive(Debug)]
pub(crate) struct DeviceConnection {
    /// The socket, past its negotiation.
    pub connection: OwnedFd,
    /// What the server reported about the volume during the negotiation.
    pub facts: ExportFacts,
    /// What encrypts the connection.
    pub encrypted: Option<Encryptor>,
}

fn demands_tls<T>(answer: &Result<T, NbdError>) -> bool {
    matches!(answer, Err(NbdError::Refused { kind: OptionErrorKind::TlsRequired, .. }))
}

impl NbdAccess {
    fn of(folder: Folder) -> Self {
        Self(Arc::new(SharedAccess { folder, ..SharedAccess::default() }), Wishes::default())
    }

    pub(crate) fn with(self, wishes: Wishes) -> Self {
        Self(self.0, wishes)
    }

    /// Uses TLS for every connection, with the certificates in `dir`.
    ///
    /// # Errors
    /// A certificate or key file is not usable.
    pub fn with_folder(dir: &Path) -> Result<Self> {
        let access = Self::of(Folder::Given(std::path::absolute(dir)?));
        access.identity().context("--tls-certificates")?;
        Ok(access)
    }

    /// Uses the certificate and TLS policy of this machine's node.
    pub fn of_node(config: &NodeConfig) -> Self {
        // Allow no fallback if TLS is required: a man in the middle could refuse TLS in the server's name.
        let without = if config.tls.nbd == NbdTls::Require { WithoutTls::Fail } else { WithoutTls::GoOn };
        Self::of(Folder::Own(config.dir.join("tls"), without))
    }

    /// The certificate folder from `--tls-certificates`, if that option was given.
    pub(crate) fn given_folder(&self) -> Option<&Path> {
        if let Folder::Given(dir) = &self.0.folder { Some(dir) } else { None }
    }

    /// Reads the certificates, and falls back to those read last; `None` if there never were any.
    fn identity(&self) -> Result<Option<Identity>, NbdError> {
        let read = match &self.0.folder {
            Folder::None => return Ok(None),
            Folder::Own(dir, _) if !dir.join(blkrepl_tls::SERVER_CERT).exists() => Ok(None),
            Folder::Given(dir) | Folder::Own(dir, _) => Identity::from_dir(dir).map(Some),
        };
        let mut last = lock(&self.0.identity);
        match read {
            Ok(Some(identity)) => *last = Some(identity),
            Err(error) if last.is_none() => return Err(error.into()),
            _ => {}
        }
        Ok(last.clone())
    }

    /// Chooses the TLS identity for a connection; `None`: the connection stays in plain text. `is_possible` tells
    /// whether the caller can use TLS, and is called only if its result matters.
    ///
    /// # Errors
    /// The certificates cannot be read, and none are cached.
    pub fn choose(
        &self,
        is_local: bool,
        is_possible: impl FnOnce() -> bool,
    ) -> Result<Option<(Identity, WithoutTls)>, NbdError> {
        Ok(match self.0.folder {
            Folder::Given(_) => self.identity()?.map(|identity| (identity, WithoutTls::Fail)),
            Folder::Own(_, without) if !is_local => match self.identity()? {
                Some(identity) if is_possible() => Some((identity, without)),
                _ => None,
            },
            Folder::Own(..) | Folder::None => None,
        })
    }

    /// Connects to a server, and starts TLS if [`Self::choose`] returns an identity.
    ///
    /// # Errors
    /// The connection, the NBD greeting or the TLS handshake fails.
    pub fn open(
        &self,
        target: &ServerAddress,
        options: ClientOptions,
        purpose: Purpose,
        is_possible: impl FnOnce() -> bool,
    ) -> Result<ClientNegotiation, NbdError> {
        let plain = ClientNegotiation::open(target, options)?;
        match self.choose(plain.is_local(), is_possible)? {
            Some((identity, without)) => plain.start_tls(&identity, purpose, target.host(), without),
            None => Ok(plain),
        }
    }

    /// Sends a query to a server. The first attempt connects as a device would, which reveals early whether a device
    /// could connect. If the server demands TLS, the query is repeated over TLS in userspace, which needs no kernel
    /// support.
    ///
    /// # Errors
    /// The connection or the query fails.
    pub(crate) fn ask<T>(
        &self,
        target: &ServerAddress,
        options: ClientOptions,
        query: impl Fn(ClientNegotiation) -> Result<T, NbdError>,
    ) -> Result<T, NbdError> {
        let name = target.to_string();
        if lock(&self.0.demands).get(&name).is_none_or(|since| since.elapsed() >= PLAIN_RETRY_INTERVAL) {
            let answer = self.open(target, options, Purpose::Plain, || self.prefers_tls()).and_then(&query);
            if !demands_tls(&answer) {
                if answer.is_ok() {
                    lock(&self.0.demands).remove(&name);
                }
                return answer;
            }
            lock(&self.0.demands).insert(name, Instant::now());
        }
        self.open(target, options, Purpose::Plain, || true).and_then(query)
    }

    /// Opens a connection for the kernel's NBD client.
    ///
    /// # Errors
    /// The connection or the negotiation fails. If the server demands TLS and this machine cannot provide it, the error
    /// says what to do.
    pub(crate) fn link(
        &self,
        target: &ServerAddress,
        volume: &str,
        session: ClientSession,
        tenure: Option<u64>,
        options: ClientOptions,
    ) -> Result<DeviceConnection, NbdError> {
        let membership = Membership { session: Some(session), tenure, only_reads: self.1.only_reads };
        let mut link = self.try_link(target, volume, membership, options, false);
        if demands_tls(&link) {
            if let Some(message) = self.obstacle() {
                return Err(NbdError::Refused { kind: OptionErrorKind::TlsRequired, message });
            }
            link = self.try_link(target, volume, membership, options, true);
        }
        let link = link?;
        if self.1.writes_through
            && !write_through(&link.connection).map_err(|error| NbdError::Disconnected(error.to_string()))?
        {
            let message = "this node is too old for --write-through; upgrade it".into();
            return Err(NbdError::Refused { kind: OptionErrorKind::Unsupported, message });
        }
        if matches!(target, ServerAddress::Tcp { .. }) && link.encrypted != Some(Encryptor::Keeper) {
            keepalive::watch(&link.connection, PRIMARY_KEEPALIVE)
                .map_err(|error| NbdError::Disconnected(error.to_string()))?;
        } else if sockopt::set_socket_send_buffer_size_force(&link.connection, SEND_BUFFER_LEN).is_err() {
            // Without CAP_NET_ADMIN, the kernel grants at most twice `net.core.wmem_max`.
            let _only_slower = sockopt::set_socket_send_buffer_size(&link.connection, SEND_BUFFER_LEN);
        }
        Ok(link)
    }

    fn try_link(
        &self,
        target: &ServerAddress,
        volume: &str,
        membership: Membership,
        options: ClientOptions,
        needs_tls: bool,
    ) -> Result<DeviceConnection, NbdError> {
        let mut open = ClientNegotiation::open(target, options)?;
        if let Some((identity, without)) = self.choose(open.is_local(), || needs_tls || self.prefers_tls())? {
            let relays = self.1.shuns_kernel_tls || !self.0.kernel.works();
            let purpose = if relays { Purpose::Plain } else { Purpose::Device };
            open = open.start_tls(&identity, purpose, target.host(), without)?;
            if relays && open.has_tls() {
                let (connection, facts) = open.hand_over_relayed(volume, membership, PRIMARY_KEEPALIVE)?;
                return Ok(DeviceConnection { connection, facts, encrypted: Some(Encryptor::Keeper) });
            }
        }
        let (channel, facts) = open.hand_over(volume, membership)?;
        let Protection::Records(records) = channel.protection else {
            return Ok(DeviceConnection { connection: channel.fd, facts, encrypted: None });
        };
        blkrepl_tls::kernel::install(channel.fd.as_fd(), &records).map_err(|error| {
            NbdError::Tls(format!("{}; map with --no-kernel-tls", kernel_tls::lack(&error)))
        })?;
        Ok(DeviceConnection { connection: channel.fd, facts, encrypted: Some(Encryptor::Kernel) })
    }

    /// True if a node's certificate is used also towards a server that takes plain text.
    fn prefers_tls(&self) -> bool {
        self.1.shuns_kernel_tls
            || matches!(self.0.folder, Folder::Own(_, WithoutTls::Fail))
            || self.0.kernel.works()
    }

    /// Why a device cannot use TLS on this machine; `None` if it can.
    fn obstacle(&self) -> Option<String> {
        match (self.identity(), &self.0.folder) {
            (Ok(Some(_)), _) => None,
            (Err(error), _) => Some(error.to_string()),
            (Ok(None), Folder::Own(dir, _)) => {
                Some(format!("this machine's node has no certificate in {} yet", dir.display()))
            }
            (Ok(None), _) => Some(
                "this machine needs a certificate: `blkrepl client add` writes a folder on a node, and `blkrepl map \
                 --tls-certificates DIR` takes it"
                    .to_owned(),
            ),
        }
    }

    /// A warning if some of the nodes queried so far demand TLS that a device cannot use here, so that a failover to
    /// them would stall.
    pub(crate) fn warning(&self) -> Option<String> {
        let demanding: Vec<String> = lock(&self.0.demands).keys().cloned().collect();
        let obstacle = if demanding.is_empty() { None } else { self.obstacle() }?;
        Some(format!(
            "a failover to {} would wait, since only TLS is taken there: {obstacle}",
            demanding.join(" or ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use blkrepl_core::types::NodeId;
    use blkrepl_tls::{Authority, Key, Subject};

    use super::*;

    fn write_certificates(dir: &Path) {
        let authority = Authority::new(Key::new().unwrap()).unwrap();
        let key = Key::new().unwrap();
        let own =
            authority.issue(Subject::Node { id: NodeId(1), name: "n1", hosts: &[] }, &key, None).unwrap();
        fs::write(dir.join(blkrepl_tls::CA_CERT), authority.certificate().to_pem()).unwrap();
        fs::write(dir.join(blkrepl_tls::SERVER_KEY), key.to_pem()).unwrap();
        fs::write(dir.join(blkrepl_tls::SERVER_CERT), own.to_pem()).unwrap();
    }

    fn choice(access: &NbdAccess, is_local: bool, is_possible: bool) -> Option<WithoutTls> {
        access.choose(is_local, || is_possible).unwrap().map(|(_, without)| without)
    }

    #[test]
    fn a_folder_that_was_named_leaves_no_choice() {
        let dir = tempfile::tempdir().unwrap();
        let error = format!("{:#}", NbdAccess::with_folder(dir.path()).unwrap_err());
        assert!(error.contains("--tls-certificates") && error.contains(blkrepl_tls::CA_CERT), "{error}");
        let access = NbdAccess::of(Folder::Given(dir.path().into()));
        assert!(access.choose(true, || false).is_err());
        write_certificates(dir.path());
        assert_eq!(choice(&access, true, false), Some(WithoutTls::Fail));
    }

    #[test]
    fn a_node_uses_its_certificate_towards_other_machines_once_it_has_one() {
        let dir = tempfile::tempdir().unwrap();
        let access = NbdAccess::of(Folder::Own(dir.path().into(), WithoutTls::GoOn));
        assert_eq!(choice(&access, false, true), None);
        write_certificates(dir.path());
        assert_eq!(choice(&access, false, true), Some(WithoutTls::GoOn));
        assert_eq!(choice(&access, true, true), None);
        assert_eq!(choice(&access, false, false), None);
    }

    #[test]
    fn a_folder_that_breaks_leaves_what_was_read_before() {
        let dir = tempfile::tempdir().unwrap();
        write_certificates(dir.path());
        let access = NbdAccess::of(Folder::Own(dir.path().into(), WithoutTls::Fail));
        assert_eq!(choice(&access, false, true), Some(WithoutTls::Fail));
        fs::write(dir.path().join(blkrepl_tls::SERVER_KEY), "").unwrap();
        assert_eq!(choice(&access, false, true), Some(WithoutTls::Fail));
        drop(dir);
        assert_eq!(choice(&access, false, true), Some(WithoutTls::Fail));
    }
}
