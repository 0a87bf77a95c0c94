//! How this machine reaches the NBD ports of a cluster: whether a connection has TLS, and with which certificate.
//!
//! A certificate folder that the operator names is used for every connection, with no fallback to plain text. A node's
//! own certificate is used towards other machines as soon as the node has one, provided that kernel TLS works.
//! Otherwise plain text is tried, and the server may refuse it. This module never relays a device's data.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use blkrepl_host::config::NodeConfig;
use blkrepl_host::config::tls::NbdTls;
use blkrepl_nbd::{
    ClientNegotiation, ClientOptions, ExportFacts, Membership, NbdError, OptionErrorKind, ServerAddress,
    WithoutTls,
};
use blkrepl_tls::{Identity, Protection, Purpose};

use crate::nbd::kernel_tls::{self, KernelTls};

/// After this time, plain text is tried again with a server that demanded TLS: its config may have changed.
const PLAIN_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Opens NBD connections, with TLS where it applies. Clones share their cached state; the default has no certificate.
#[derive(Clone, Debug, Default)]
pub struct NbdAccess(Arc<SharedAccess>);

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
    /// The kernel encrypts the connection.
    pub encrypted: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn demands_tls<T>(answer: &Result<T, NbdError>) -> bool {
    matches!(answer, Err(NbdError::Refused { kind: OptionErrorKind::TlsRequired, .. }))
}

impl NbdAccess {
    fn of(folder: Folder) -> Self {
        Self(Arc::new(SharedAccess { folder, ..SharedAccess::default() }))
    }

    /// Uses TLS for every connection, with the certificates in `dir`.
    ///
    /// # Errors
    /// A certificate or key file is not usable, or kernel TLS is not available.
    pub(crate) fn with_folder(dir: &Path) -> Result<Self> {
        let access = Self::of(Folder::Given(std::path::absolute(dir)?));
        access.identity().context("--tls-certificates")?;
        if let Some(lack) = access.0.kernel.lack() {
            bail!("{lack}");
        }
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
            Folder::Own(_, without) if !is_local => {
                self.identity()?.filter(|_| is_possible()).map(|identity| (identity, without))
            }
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
            let answer = self.open(target, options, Purpose::Plain, || self.has_kernel()).and_then(&query);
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

    /// Opens a connection for the kernel's NBD client. With TLS, the session keys are installed in the socket (kernel
    /// TLS).
    ///
    /// # Errors
    /// The connection or the negotiation fails. If the server demands TLS and this machine cannot provide it, the error
    /// says what to do.
    pub(crate) fn link(
        &self,
        target: &ServerAddress,
        volume: &str,
        membership: Membership,
        options: ClientOptions,
    ) -> Result<DeviceConnection, NbdError> {
        let open = self.open(target, options, Purpose::Device, || self.has_kernel())?;
        let granted = open.hand_over(volume, membership);
        if demands_tls(&granted) {
            let message = self.obstacle().unwrap_or_else(|| "the node takes only TLS".to_owned());
            return Err(NbdError::Refused { kind: OptionErrorKind::TlsRequired, message });
        }
        let (channel, facts) = granted?;
        let Protection::Records(records) = channel.protection else {
            return Ok(DeviceConnection { connection: channel.fd, facts, encrypted: false });
        };
        blkrepl_tls::kernel::install(channel.fd.as_fd(), &records)
            .map_err(|error| NbdError::Tls(kernel_tls::advice(&error)))?;
        Ok(DeviceConnection { connection: channel.fd, facts, encrypted: true })
    }

    fn has_kernel(&self) -> bool {
        self.0.kernel.lack().is_none()
    }

    /// Why a device cannot use TLS on this machine; `None` if it can.
    fn obstacle(&self) -> Option<String> {
        match (self.identity(), &self.0.folder) {
            (Ok(Some(_)), _) => self.0.kernel.lack(),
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
        let (authority, key) = (Authority::new(Key::new().unwrap()).unwrap(), Key::new().unwrap());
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
