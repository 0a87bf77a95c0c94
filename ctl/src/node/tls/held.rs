//! The keys that a node has, and the certificate that it issues itself with them.
//!
//! While the authority is being replaced a node has two, and trusts both. It shows a certificate of the present one
//! until cluster state says that the next one alone counts.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use blkrepl_engine::tls::{Authority, Certificate, Identity, Key, Subject, TlsError};
use blkrepl_engine::types::Fingerprint;

use super::files::AuthorityKeys;
use super::{Trust, lock};
use crate::config::address::host_of;
use crate::process::task;

/// A clock that shows less than this, the beginning of 2026, has not been set.
const CLOCK_MIN: Duration = Duration::from_secs(1_767_225_600);

/// The authorities of [`AuthorityKeys`].
#[derive(Clone)]
pub(super) struct Authorities {
    pub(super) present: Option<Arc<Authority>>,
    pub(super) next: Option<Arc<Authority>>,
}

impl Authorities {
    pub(super) fn new(keys: AuthorityKeys) -> Result<Self, TlsError> {
        let authority = |key: Option<Key>| key.map(|key| Authority::new(key).map(Arc::new)).transpose();
        Ok(Self { present: authority(keys.present)?, next: authority(keys.next)? })
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Authority>> {
        self.present.iter().chain(&self.next)
    }
}

/// See the module's head.
pub struct Held {
    pub(super) authorities: Authorities,
    pub(super) key: Arc<Key>,
    /// `None` if the node only votes.
    certificate: Option<Certificate>,
    pub(super) identity: Identity,
    pub(super) issued: SystemTime,
}

impl Held {
    /// The authority with this key, if the node has it.
    pub fn authority(&self, key: Fingerprint) -> Option<&Arc<Authority>> {
        self.authorities.all().find(|authority| authority.key().fingerprint() == key)
    }

    /// The authority that has signed the node's certificate; `None` if the node only votes.
    pub fn present(&self) -> Option<Fingerprint> {
        self.authorities.present.as_ref().map(|authority| authority.key().fingerprint())
    }

    /// The one that is about to replace it.
    pub fn next(&self) -> Option<Fingerprint> {
        self.authorities.next.as_ref().map(|authority| authority.key().fingerprint())
    }

    /// The certificates of both, as `ca-cert.pem` holds them.
    pub fn trusted(&self) -> String {
        self.authorities.all().map(|authority| authority.certificate().to_pem()).collect()
    }
}

impl Trust {
    /// Issues this node a new certificate, if it has an authority.
    pub(super) fn hold(&self, authorities: Authorities, key: Arc<Key>) -> Result<(), TlsError> {
        let issued = SystemTime::now();
        let (certificate, identity) = match &authorities.present {
            None => (None, Identity::bare(&key)?),
            Some(authority) => {
                let subject =
                    Subject::Node { id: self.config.id, name: &self.config.name, hosts: &self.hosts() };
                let certificate = authority.issue(subject, &key, self.end_of(issued))?;
                let mut identity = Identity::new(authority.certificate(), &certificate, &key)?;
                if let Some(next) = &authorities.next {
                    identity = identity.trusting(next.certificate())?;
                }
                (Some(certificate), identity)
            }
        };
        *lock(&self.held) = Some(Arc::new(Held { authorities, key, certificate, identity, issued }));
        Ok(())
    }

    /// Names and addresses under which clients reach this node.
    fn hosts(&self) -> Vec<String> {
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
        hosts
    }

    /// When a certificate ends that is issued at this time. Without a clock it does not: the other nodes would take it
    /// for expired. It is renewed as soon as the clock is set.
    pub(super) fn end_of(&self, issued: SystemTime) -> Option<SystemTime> {
        (issued >= UNIX_EPOCH + CLOCK_MIN).then(|| issued + self.config.tls.certificate_lifetime)
    }

    /// From now on this node has the authorities that the cluster names, and no other: of those that it has, and of
    /// `offered`.
    ///
    /// # Errors
    /// The present one is not among them, or none of `offered` is named; a file cannot be written.
    pub async fn adopt(&self, offered: impl IntoIterator<Item = Key>) -> anyhow::Result<()> {
        const OVERTAKEN: &str = "another `blkrepl secure` came first";
        let offered: Vec<Key> = offered.into_iter().collect();
        let _turn = self.adopting.lock().await;
        let (members, held) = (self.members().context(OVERTAKEN)?, self.held());
        let named = [Some(members.security.authority), members.security.next];
        let is_named = |key: &Key| named.contains(&Some(key.fingerprint()));
        anyhow::ensure!(offered.is_empty() || offered.iter().any(is_named), OVERTAKEN);
        let own = held.iter().flat_map(|held| held.authorities.all()).map(|authority| authority.key());
        let all: Vec<&Key> = offered.iter().chain(own).collect();
        let [present, next] = named.map(|name| {
            let found = all.iter().find(|key| Some(key.fingerprint()) == name);
            found.map(|key| Key::from_pem(&key.to_pem())).transpose()
        });
        let keys =
            AuthorityKeys { present: Some(present?.context("this node lacks the authority")?), next: next? };
        let (files, key) = (self.files.clone(), self.key().await?);
        let save = move || files.save(&keys, &members).map(|()| keys);
        self.hold(Authorities::new(task::spawn_blocking(save).await??)?, Arc::new(key))?;
        self.save_certificates().await
    }

    /// Writes the present certificate for other programs of this machine.
    pub(super) async fn save_certificates(&self) -> anyhow::Result<()> {
        let Some(held) = self.held() else { return Ok(()) };
        let Some(own) = held.certificate.as_ref().map(Certificate::to_pem) else { return Ok(()) };
        let files = self.files.clone();
        task::spawn_blocking(move || files.save_certificates(&held.trusted(), &own)).await?
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::founder;
    use super::*;

    #[test]
    fn a_node_without_a_clock_issues_no_certificate_that_has_expired() {
        let (trust, now) = (founder().1, SystemTime::now());
        assert_eq!(trust.end_of(UNIX_EPOCH + Duration::from_secs(20)), None);
        assert_eq!(trust.end_of(now), Some(now + Duration::from_secs(365 * 24 * 3600)));
    }
}
