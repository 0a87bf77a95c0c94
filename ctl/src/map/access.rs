//! How this machine reaches the NBD ports of a cluster: whether a connection has TLS, and with which certificate.
//!
//! A folder that the operator names is used for every connection, and there is no way back to plain text. A node's own
//! certificate is used towards other machines, from the moment that the node has one, where the kernel can take the
//! keys. Elsewhere plain text is tried, and the server decides. Never does: passing a device's bytes on.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use blkrepl_engine::tls::{self, Identity, Protection, Purpose};
use blkrepl_nbd::{
    ClientOptions, ExportFacts, Membership, NbdError, Negotiation, RefusalKind, Target, WithoutTls,
};

use super::kernel_tls::{self, KernelTls};
use crate::config::NodeConfig;
use crate::config::tls::NbdTls;

/// After so long a server that demanded TLS is asked in plain text again: its config may have changed.
const DEMAND_HOLDS: Duration = Duration::from_secs(60);

/// See the module's head. Clones share what they have learnt; the default has no certificate.
#[derive(Clone, Debug, Default)]
pub struct Access(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    folder: Folder,
    /// What was read last: a failover must not depend on the folder, whose disk may be what has failed.
    identity: Mutex<Option<Identity>>,
    kernel: KernelTls,
    /// Servers that refused plain text, and when.
    demands: Mutex<BTreeMap<String, Instant>>,
}

#[derive(Debug, Default)]
enum Folder {
    #[default]
    None,
    /// The operator's.
    Given(PathBuf),
    /// That of this machine's node, which may not exist yet; and what becomes of a server without TLS.
    Own(PathBuf, WithoutTls),
}

/// A connection that the kernel's NBD client can take.
#[derive(Debug)]
pub struct Link {
    /// The socket, past its negotiation.
    pub connection: OwnedFd,
    /// What the server says of the volume.
    pub facts: ExportFacts,
    /// The kernel encrypts it.
    pub encrypted: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn demands_tls<T>(answer: &Result<T, NbdError>) -> bool {
    matches!(answer, Err(NbdError::Refused { kind: RefusalKind::TlsRequired, .. }))
}

impl Access {
    fn of(folder: Folder) -> Self {
        Self(Arc::new(Shared { folder, ..Shared::default() }))
    }

    /// Always with TLS, and the certificates in this folder.
    ///
    /// # Errors
    /// A file is not usable, or the kernel cannot take the keys.
    pub fn with_folder(dir: &Path) -> Result<Self> {
        let access = Self::of(Folder::Given(std::path::absolute(dir)?));
        access.identity().context("--tls-certificates")?;
        if let Some(lack) = access.0.kernel.lack() {
            bail!("{lack}");
        }
        Ok(access)
    }

    /// As the node of this machine.
    pub fn of_node(config: &NodeConfig) -> Self {
        // Whoever stands in between could refuse TLS in the server's name.
        let without = if config.tls.nbd == NbdTls::Require { WithoutTls::Fail } else { WithoutTls::GoOn };
        Self::of(Folder::Own(config.dir.join("tls"), without))
    }

    /// The folder that the operator named.
    pub fn given_folder(&self) -> Option<&Path> {
        if let Folder::Given(dir) = &self.0.folder { Some(dir) } else { None }
    }

    /// The certificates as they are now, else as they were; `None` if there never were any.
    fn identity(&self) -> Result<Option<Identity>, NbdError> {
        let read = match &self.0.folder {
            Folder::None => return Ok(None),
            Folder::Own(dir, _) if !dir.join(tls::SERVER_CERT).exists() => Ok(None),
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

    /// With what a connection is to start TLS; `None`: it stays plain. `is_possible` is asked only if it matters.
    ///
    /// # Errors
    /// The certificates cannot be read, and never could.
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

    /// Greets a server, and starts TLS if that is the choice.
    ///
    /// # Errors
    /// What went wrong on the way.
    pub fn open(
        &self,
        target: &Target,
        options: ClientOptions,
        purpose: Purpose,
        is_possible: impl FnOnce() -> bool,
    ) -> Result<Negotiation, NbdError> {
        let plain = Negotiation::open(target, options)?;
        match self.choose(plain.is_local(), is_possible)? {
            Some((identity, without)) => plain.start_tls(&identity, purpose, target.host(), without),
            None => Ok(plain),
        }
    }

    /// Asks a server something. It begins as a device's connection would, and so finds out early whether one could be
    /// had. A question needs no kernel, so it is answered in either case.
    ///
    /// # Errors
    /// What went wrong on the way.
    pub fn ask<T>(
        &self,
        target: &Target,
        options: ClientOptions,
        question: impl Fn(Negotiation) -> Result<T, NbdError>,
    ) -> Result<T, NbdError> {
        let name = target.to_string();
        if lock(&self.0.demands).get(&name).is_none_or(|since| since.elapsed() >= DEMAND_HOLDS) {
            let answer = self.open(target, options, Purpose::Plain, || self.has_kernel()).and_then(&question);
            if !demands_tls(&answer) {
                if answer.is_ok() {
                    lock(&self.0.demands).remove(&name);
                }
                return answer;
            }
            lock(&self.0.demands).insert(name, Instant::now());
        }
        self.open(target, options, Purpose::Plain, || true).and_then(question)
    }

    /// Connects for a device, and gives the kernel the keys.
    ///
    /// # Errors
    /// What went wrong on the way. If the server demands TLS that cannot be had, it says what to do.
    pub fn link(
        &self,
        target: &Target,
        volume: &str,
        membership: Membership,
        options: ClientOptions,
    ) -> Result<Link, NbdError> {
        let open = self.open(target, options, Purpose::Device, || self.has_kernel())?;
        let granted = open.hand_over(volume, membership);
        if demands_tls(&granted) {
            let message = self.obstacle().unwrap_or_else(|| "the node takes only TLS".to_owned());
            return Err(NbdError::Refused { kind: RefusalKind::TlsRequired, message });
        }
        let (channel, facts) = granted?;
        let Protection::Records(records) = channel.protection else {
            return Ok(Link { connection: channel.fd, facts, encrypted: false });
        };
        tls::kernel::install(channel.fd.as_fd(), &records)
            .map_err(|error| NbdError::Tls(kernel_tls::advice(&error)))?;
        Ok(Link { connection: channel.fd, facts, encrypted: true })
    }

    fn has_kernel(&self) -> bool {
        self.0.kernel.lack().is_none()
    }

    /// What keeps a device from TLS.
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

    /// Why the device could not follow its volume to some of the nodes that were asked so far.
    pub fn warning(&self) -> Option<String> {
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

    use blkrepl_engine::tls::{Authority, Key, Subject};
    use blkrepl_engine::types::NodeId;

    use super::*;

    fn write_certificates(dir: &Path) {
        let (authority, key) = (Authority::new(Key::new().unwrap()).unwrap(), Key::new().unwrap());
        let own =
            authority.issue(Subject::Node { id: NodeId(1), name: "n1", hosts: &[] }, &key, None).unwrap();
        fs::write(dir.join(tls::CA_CERT), authority.certificate().to_pem()).unwrap();
        fs::write(dir.join(tls::SERVER_KEY), key.to_pem()).unwrap();
        fs::write(dir.join(tls::SERVER_CERT), own.to_pem()).unwrap();
    }

    fn choice(access: &Access, is_local: bool, is_possible: bool) -> Option<WithoutTls> {
        access.choose(is_local, || is_possible).unwrap().map(|(_, without)| without)
    }

    #[test]
    fn a_folder_that_was_named_leaves_no_choice() {
        let dir = tempfile::tempdir().unwrap();
        let error = format!("{:#}", Access::with_folder(dir.path()).unwrap_err());
        assert!(error.contains("--tls-certificates") && error.contains(tls::CA_CERT), "{error}");
        let access = Access::of(Folder::Given(dir.path().into()));
        assert!(access.choose(true, || false).is_err());
        write_certificates(dir.path());
        assert_eq!(choice(&access, true, false), Some(WithoutTls::Fail));
    }

    #[test]
    fn a_node_uses_its_certificate_towards_other_machines_once_it_has_one() {
        let dir = tempfile::tempdir().unwrap();
        let access = Access::of(Folder::Own(dir.path().into(), WithoutTls::GoOn));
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
        let access = Access::of(Folder::Own(dir.path().into(), WithoutTls::Fail));
        assert_eq!(choice(&access, false, true), Some(WithoutTls::Fail));
        fs::write(dir.path().join(tls::SERVER_KEY), "").unwrap();
        assert_eq!(choice(&access, false, true), Some(WithoutTls::Fail));
        drop(dir);
        assert_eq!(choice(&access, false, true), Some(WithoutTls::Fail));
    }
}
