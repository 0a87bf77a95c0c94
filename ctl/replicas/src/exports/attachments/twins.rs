//! Notices a certificate that may write to a volume from two machines. Most clients send no heartbeats, so their
//! connections are the only sign.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use blkrepl_api::security::SharedCertificate;
use blkrepl_cluster::security::Owner;
use blkrepl_core::types::Fingerprint;
use blkrepl_nbd::ClientOrigin;
use blkrepl_nbd::keepalive::GONE_AFTER;
use tokio::time::Instant;

use super::Attachments;
use super::connected::{ClientConnection, Connected};

/// How long two connections must be open side by side. The kernel has ended that of a former address by then.
const OVERLAP_MIN: Duration = GONE_AFTER.saturating_add(Duration::from_secs(15));

/// What the writable connections of one program have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Writer {
    key: Fingerprint,
    remote: IpAddr,
    local: IpAddr,
    session: Option<u128>,
}

impl Writer {
    fn of(connection: &ClientConnection, now: Instant) -> Option<Self> {
        let (ClientOrigin::Tcp { remote, local }, since) = connection.origin? else { return None };
        let (key, _) = connection.needs?;
        let counts = connection.writes && now >= since + OVERLAP_MIN;
        counts.then_some(Self { key, remote: remote.to_canonical(), local, session: connection.session })
    }

    /// Each device has its own session, and keeps it when it changes its path.
    fn is_other_device(&self, other: &Self) -> bool {
        self.session.zip(other.session).is_some_and(|(one, other)| one != other)
    }

    /// One machine that uses both paths has two addresses, but also reaches two addresses of the node.
    fn is_twin(&self, other: &Self) -> bool {
        let is_elsewhere = self.key == other.key && self.remote != other.remote;
        is_elsewhere && (self.local == other.local || self.is_other_device(other))
    }
}

/// Two writers of a volume that have one key, and seem to be on two machines. Two devices come first.
fn twins(connected: &Connected, now: Instant) -> Option<(Writer, Writer)> {
    let writers = BTreeSet::from_iter(connected.all().filter_map(|connection| Writer::of(connection, now)));
    let pairs = writers.iter().flat_map(|one| writers.range(..one).map(move |other| (*one, *other)));
    pairs.filter(|(one, other)| one.is_twin(other)).max_by_key(|(one, other)| one.is_other_device(other))
}

/// The certificates that may write from several addresses to a volume on this node. A shared volume expects that.
pub fn shared_certificates(attachments: &Attachments) -> Vec<SharedCertificate> {
    let state = attachments.cluster.state();
    let now = Instant::now();
    let volumes = attachments.lock();
    let found = volumes.iter().filter_map(|(id, connected)| {
        let record = state.volumes.get(id).filter(|record| !record.shared)?;
        let (one, other) = twins(connected, now)?;
        let Owner::Client(client, _) = state.security.as_ref()?.owner(one.key)? else { return None };
        Some(SharedCertificate {
            client: client.into(),
            addresses: [one.remote.to_string(), other.remote.to_string()].into(),
            volume: Some(record.name.clone()),
            is_certain: one.is_other_device(&other),
        })
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::security::Access;
    use blkrepl_reactor::ClientKey;

    use super::*;

    /// Judges a second connection beside one with the key 1 and the session 1, from the address 7 to the address 1.
    /// Returns whether it is certain that they are twins, if they seem to be.
    fn beside(key: u8, [remote, local]: [u8; 2], session: Option<u128>, age: Duration) -> Option<bool> {
        let begun = Instant::now();
        let mut connected = Connected::default();
        for (at, key, remote, local, session) in [(0, 1, 7, 1, Some(1)), (1, key, remote, local, session)] {
            let origin =
                ClientOrigin::Tcp { remote: [10, 0, 0, remote].into(), local: [10, 0, 0, local].into() };
            let connection = ClientConnection {
                needs: Some((Fingerprint([key; 32]), Access::ReadWrite)),
                origin: Some((origin, begun + OVERLAP_MIN * at)),
                ..ClientConnection::new("web".into(), session, true)
            };
            connected.add(ClientKey(at.into()), connection);
        }
        twins(&connected, begun + OVERLAP_MIN + age).map(|(one, other)| one.is_other_device(&other))
    }

    #[test]
    fn two_devices_are_certain_and_two_addresses_are_suspect() {
        assert_eq!(beside(1, [8, 1], Some(2), OVERLAP_MIN), Some(true));
        assert_eq!(beside(1, [8, 2], Some(2), OVERLAP_MIN), Some(true));
        assert_eq!(beside(1, [8, 1], None, OVERLAP_MIN), Some(false));
    }

    #[test]
    fn one_machine_may_restart_change_its_address_or_use_two_paths() {
        assert_eq!(beside(1, [7, 1], Some(2), OVERLAP_MIN), None);
        assert_eq!(beside(1, [8, 1], Some(2), GONE_AFTER), None);
        assert_eq!(beside(1, [8, 2], None, OVERLAP_MIN), None);
        assert_eq!(beside(2, [8, 1], Some(2), OVERLAP_MIN), None, "a pair of hosts has two keys");
    }
}
