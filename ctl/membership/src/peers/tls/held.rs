//! The keys that a node has, and the certificate that it issues itself with them.
//!
//! While the certificate authority is being replaced, a node holds two authorities, and trusts both. The node presents
//! a certificate of the present authority until the cluster state says that only the next authority is trusted.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use blkrepl_core::types::Fingerprint;
use blkrepl_host::config::address::host_of;
use blkrepl_host::task;
use blkrepl_tls::{Authority, Certificate, Identity, Key, Subject, TlsError};

use super::files::Authorities;
use super::{Trust, lock};

/// A clock that shows a time before this, the beginning of 2026, has not been set.
const CLOCK_MIN: Duration = Duration::from_secs(1_767_225_600);

impl Authorities<Key> {
    /// Derives the certificate of each authority from its key.
    pub(super) fn with_certificates(self) -> Result<Authorities<Arc<Authority>>, TlsError> {
        self.try_map(|key| Authority::new(key).map(Arc::new))
    }
}

/// A node's key, its authorities, and the certificate that it has issued itself.
pub struct Credentials {
    pub(super) authorities: Authorities<Arc<Authority>>,
    pub(super) key: Arc<Key>,
    /// `None` if the node only votes.
    certificate: Option<Certificate>,
    pub(super) identity: Identity,
    pub(super) issued: SystemTime,
}

impl Credentials {
    /// The authority with this key, if the node has it.
    pub fn authority(&self, key: Fingerprint) -> Option<&Arc<Authority>> {
        self.authorities.all().find(|authority| authority.key().fingerprint() == key)
    }

    /// The authority that has signed the node's certificate; `None` if the node only votes.
    pub fn present(&self) -> Option<Fingerprint> {
        self.authorities.present.as_ref().map(|authority| authority.key().fingerprint())
    }

    /// The authority that is about to replace the present one.
    pub fn next(&self) -> Option<Fingerprint> {
        self.authorities.next.as_ref().map(|authority| authority.key().fingerprint())
    }

    /// The certificates of both authorities, as `ca-cert.pem` holds them.
    pub fn trusted(&self) -> String {
        self.authorities.all().map(|authority| authority.certificate().to_pem()).collect()
    }
}

impl Trust {
    /// Makes `key` and `authorities` this node's credentials, with a new certificate from the present authority.
    /// Without such an authority, the node identifies itself by its key alone.
    pub(super) fn hold(
        &self,
        authorities: Authorities<Arc<Authority>>,
        key: Arc<Key>,
    ) -> Result<(), TlsError> {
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
        *lock(&self.held) = Some(Arc::new(Credentials { authorities, key, certificate, identity, issued }));
        Ok(())
    }

    /// Names and addresses under which clients reach this node.
    fn hosts(&self) -> Vec<String> {
        let config = &self.config;
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let own = config.founders.iter().filter(|founder| founder.id == config.id);
        let own = own.flat_map(|founder| [founder.control.host(), host_of(&founder.nbd)]);
        let listens = config.nbd_tcp.iter().filter(|nbd| !nbd.is_unspecified()).map(|nbd| nbd.host());
        let given = config.tls.names.iter().map(String::as_str).chain(config.second.as_deref().map(host_of));
        let always = [config.name.as_str(), &machine, "localhost", "127.0.0.1", "::1"];
        let mut hosts: Vec<String> = own.chain(listens).chain(given).chain(always).map(Into::into).collect();
        hosts.sort();
        hosts.dedup();
        hosts
    }

    /// When a certificate that is issued at this time expires. If the clock is not set, it never expires, because the
    /// other nodes would otherwise take it for expired. It is renewed as soon as the clock is set.
    pub(super) fn end_of(&self, issued: SystemTime) -> Option<SystemTime> {
        (issued >= UNIX_EPOCH + CLOCK_MIN).then(|| issued + self.config.tls.certificate_lifetime)
    }

    /// Makes this node hold exactly the authorities that the cluster names, taken from its current authorities and from
    /// `offered`.
    ///
    /// # Errors
    /// The present authority is not among them, or none of `offered` is named; a file cannot be written.
    pub async fn adopt(&self, offered: impl IntoIterator<Item = Key>) -> anyhow::Result<()> {
        const OVERTAKEN: &str = "another `blkrepl secure` came first";
        let offered: Vec<Key> = offered.into_iter().collect();
        let _turn = self.adopting.lock().await;
        let members = self.members().context(OVERTAKEN)?;
        let held = self.held();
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
            Authorities { present: Some(present?.context("this node lacks the authority")?), next: next? };
        let files = self.files.clone();
        let key = self.key().await?;
        let save = move || files.save(&keys, &members).map(|()| keys);
        self.hold(task::spawn_blocking(save).await??.with_certificates()?, Arc::new(key))?;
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
        let trust = founder().1;
        let now = SystemTime::now();
        assert_eq!(trust.end_of(UNIX_EPOCH + Duration::from_secs(20)), None);
        assert_eq!(trust.end_of(now), Some(now + Duration::from_secs(365 * 24 * 3600)));
    }
}
