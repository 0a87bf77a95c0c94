//! The clients connected to one volume on its primary, which of them may write, and whether an attachment is over.
//!
//! Pure: cluster state and time come with each call. A client *holds* the volume while it has a connection that may
//! write. Kernel clients and known writers have such a connection from their handshake on, others from their first
//! write on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::security::Access;
use blkrepl_cluster::{Attachment, ClusterState, VolumeRecord};
use blkrepl_core::types::{Fingerprint, LogIndex, Member, Reign, VolumeId};
use blkrepl_nbd::ClientOrigin;
use blkrepl_reactor::{ClientKey, CloseReason};
use blkrepl_snapshots::PointId;
use tokio::time::Instant;

use crate::exports::local_users::LocalClient;

/// How long a disconnected client stays attached, so that it can reconnect, after the primary has changed, has
/// restarted, or has closed the client's connections.
pub(super) const ATTACHMENT_GRACE: Duration = Duration::from_secs(60);
/// How long a client is refused after an operator has ended its connections. A live client reconnects at once, so the
/// pause lets the volume's intended next client connect first.
const DISMISSED_PAUSE: Duration = Duration::from_secs(10);
/// How long other clients wait for a client session that reconnects, because it has to learn its tenure or was cut off.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The clients of one volume.
#[derive(Default)]
pub(super) struct Connected {
    connections: BTreeMap<ClientKey, ClientConnection>,
    /// The reign in which this node is primary, and since when.
    reign: Option<(Reign, Instant)>,
    /// When a device last lost its connection, or could not have made one.
    pub(super) interrupted: Option<Instant>,
    /// The client whose last writable connection ended in this reign, and the time at which its attachment is over.
    ended: Option<(String, Instant)>,
    /// The evicted client in the last cluster state that `follow` saw. Used to detect a new eviction.
    evicted: Option<String>,
    /// The last client whose connections an operator ended, and the time until which it is refused.
    dismissed: Option<(String, Instant)>,
    /// The last client session that was admitted for writing, and the name of its client.
    session: Option<(u128, String)>,
    /// The client session that reconnects to learn its tenure. No other client has written since.
    returning: Option<Returning>,
    /// `follow` has seen a tenure (a numbered period of write access) in the volume's record. Used to detect the first
    /// tenure: a volume has none while the cluster has nodes of the first release.
    counted: bool,
    /// The last cluster state that `follow` saw has the volume.
    pub(super) has_record: bool,
    /// A detach was proposed, and may still take effect. So the next writer of an exclusive volume is attached through
    /// Raft again, even if the cluster state still shows it as attached.
    pub(super) in_doubt: bool,
    /// The client that the last `attached` event named.
    pub(super) told: Option<String>,
    /// The pair of hosts that may write, by its number, and when each host was last seen with a connection.
    pair: Option<(u64, [Instant; 2])>,
    /// Held while an attachment is changed.
    pub(super) gate: Arc<tokio::sync::Mutex<()>>,
}

/// A client session that is expected to reconnect.
struct Returning {
    client: String,
    session: u128,
    /// The number of the tenure (period of write access) that was sent to the session on its old connection, if any.
    mine: Option<u64>,
    /// Until when other clients wait for the session.
    until: Instant,
}

/// One NBD connection of a client to the volume.
#[derive(Clone, Debug)]
pub(super) struct ClientConnection {
    pub(super) client: String,
    /// The client session that the connection belongs to.
    pub(super) session: Option<u128>,
    /// The number of the tenure (period of write access) that was sent to the client on this connection.
    pub(super) tenure: Option<u64>,
    /// The connection may write.
    pub(super) writes: bool,
    /// The connection was admitted read-only, and may never write.
    pub(super) only_reads: bool,
    /// Another client was admitted for writing after this connection began, so what it has read may be out of date.
    pub(super) outdated: bool,
    /// The connection may no longer be served, and is being closed.
    pub(super) revoked: bool,
    /// The key of the client's certificate, and the access that this key must be allowed.
    pub(super) needs: Option<(Fingerprint, Access)>,
    /// Where the connection comes from and when it was admitted, unless it can only read.
    pub(super) origin: Option<(ClientOrigin, Instant)>,
    /// The client, if it is served as a user of this machine.
    pub(super) user: Option<Arc<LocalClient>>,
    pub(super) serves: Serves,
}

/// What a connection serves.
#[derive(Clone, Copy, Debug)]
pub(super) enum Serves {
    Live,
    /// The live volume, read-only, for as long as the client has a grant.
    Granted,
    Snapshot(PointId),
    /// The live volume of a standby, to the mirror's session with this number.
    Mirror(u64),
}

impl ClientConnection {
    /// A connection that has just been admitted.
    pub(super) fn new(client: String, session: Option<u128>, writes: bool) -> Self {
        Self {
            client,
            session,
            tenure: None,
            writes,
            only_reads: false,
            outdated: false,
            revoked: false,
            needs: None,
            origin: None,
            user: None,
            serves: Serves::Live,
        }
    }

    /// True if the connection has no certificate, or its certificate still allows the access that it was admitted for,
    /// and if the volume's grants and its role in a mirror allow the connection. `wall`: the seconds since 1970.
    pub(super) fn is_allowed(&self, state: &ClusterState, volume: VolumeId, wall: u64) -> bool {
        let record = state.volumes.get(&volume);
        let fits_grants = record.is_none_or(|record| match self.serves {
            Serves::Live => self.only_reads || record.grant_bars(&self.client).is_none(),
            Serves::Granted => record.grants.is_none() || record.grant_of(&self.client).is_some(),
            Serves::Snapshot(_) | Serves::Mirror(_) => true,
        });
        let mirror = state.mirror_of(volume).map(|(_, mirror)| mirror);
        let fits_role = match self.serves {
            Serves::Live | Serves::Granted => {
                mirror.is_none_or(|m| !m.role.is_standby() && (!self.writes || m.role.keeps_writers()))
            }
            Serves::Snapshot(_) => true,
            Serves::Mirror(session) => mirror.is_some_and(|mirror| mirror.admits_session(session)),
        };
        fits_grants
            && fits_role
            && self.needs.is_none_or(|(key, needed)| state.access(key, volume, wall) >= Some(needed))
    }

    /// True if a writing client session must reconnect to learn the volume's current tenure. Otherwise its device would
    /// later name an outdated tenure, or none, and be judged wrongly. There are three cases:
    /// - A newer tenure has begun while the client stayed connected, as when the volume becomes shared.
    /// - The volume has just got its first tenure (`first`).
    /// - Sharing has ended, so the remaining writer needs a tenure of its own.
    fn has_to_learn(&self, record: &VolumeRecord, first: bool) -> bool {
        let Some((present, _)) = record.tenure.as_ref().zip(self.session) else {
            return false;
        };
        if !self.writes {
            return false;
        }
        let unclaimed = !record.shared && present.client.is_none();
        self.tenure.map_or(first, |mine| mine < present.number || (unclaimed && mine == present.number))
    }
}

impl Connected {
    /// True if the volume has no connections.
    pub(super) fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }

    /// The connection `key`, unless it has been revoked.
    pub(super) fn get(&self, key: ClientKey) -> Option<&ClientConnection> {
        self.connections.get(&key).filter(|connection| !connection.revoked)
    }

    /// Notes the local user for whose sake the connection `key` is served.
    pub(super) fn set_user(&mut self, key: ClientKey, user: Arc<LocalClient>) {
        if let Some(connection) = self.connections.get_mut(&key) {
            connection.user = Some(user);
        }
    }

    /// The connections that have not been revoked.
    pub(super) fn all(&self) -> impl Iterator<Item = &ClientConnection> {
        self.connections.values().filter(|connection| !connection.revoked)
    }

    /// Whether `client` has a connection that may write.
    pub(super) fn holds(&self, client: &str) -> bool {
        self.all().any(|c| c.writes && c.client == client)
    }

    /// Whether `client` has a connection without write permission.
    pub(super) fn reads(&self, client: &str) -> bool {
        self.all().any(|c| !c.writes && c.client == client)
    }

    /// The client of each connection that may never write.
    pub(super) fn readers(&self) -> impl Iterator<Item = &str> {
        self.all().filter(|c| c.only_reads).map(|c| c.client.as_str())
    }

    /// The client of each connection that may write, or may ask to.
    pub(super) fn users(&self) -> impl Iterator<Item = &str> {
        self.all().filter(|c| !c.only_reads).map(|c| c.client.as_str())
    }

    /// The clients that may write.
    pub(super) fn writers(&self) -> BTreeSet<&str> {
        self.all().filter(|c| c.writes).map(|c| c.client.as_str()).collect()
    }

    pub(super) fn clients(&self) -> BTreeSet<&str> {
        self.all().map(|c| c.client.as_str()).collect()
    }

    /// The clients that have a connection to the live volume.
    pub(super) fn live_clients(&self) -> BTreeSet<String> {
        self.all().filter(|c| !matches!(c.serves, Serves::Snapshot(_))).map(|c| c.client.clone()).collect()
    }

    /// The clients that read this snapshot, or any.
    pub(super) fn snapshot_readers(&self, only: Option<PointId>) -> BTreeSet<String> {
        let reads = |serves| matches!(serves, Serves::Snapshot(id) if only.is_none_or(|only| only == id));
        self.all().filter(|c| reads(c.serves)).map(|c| c.client.clone()).collect()
    }

    /// True if every device has had the time to connect to this primary.
    pub(super) fn is_complete(&self, now: Instant) -> bool {
        let is_over = |since| now >= since + RETURN_TIMEOUT;
        self.reign.is_some_and(|(_, since)| is_over(since)) && self.interrupted.is_none_or(is_over)
    }

    /// The name of a client that connects from `host`. A client keeps the name under which its session was admitted, or
    /// the name of its tenure's owner, whatever its address is now. A grant never rests on what a client claims.
    pub(super) fn name(
        &self,
        record: &VolumeRecord,
        session: Option<u128>,
        tenure: Option<u64>,
        host: String,
    ) -> String {
        if record.grants.is_some() {
            return host;
        }
        let of_session = self.session.as_ref().filter(|(id, _)| session == Some(*id)).map(|(_, name)| name);
        let present = record.tenure.as_ref().filter(|present| tenure == Some(present.number));
        let of_tenure = present.and_then(|present| present.client.as_ref());
        match (of_session.filter(|name| record.holder() == Some(name.as_str())), of_tenure) {
            (Some(name), _) | (None, Some(name)) => name.clone(),
            (None, None) => host,
        }
    }

    /// The number of the tenure (a period in which one host may write, or the volume is shared) for a new connection.
    /// Normally this is `mine`, the number that the client sent. If `follow` disconnected this session to tell it a new
    /// number, it is the volume's current number.
    pub(super) fn tenure(
        &self,
        record: &VolumeRecord,
        session: Option<u128>,
        mine: Option<u64>,
    ) -> Option<u64> {
        let returns = |r: &Returning| session == Some(r.session) && mine == r.mine;
        let present =
            if self.returning.as_ref().is_some_and(returns) { record.tenure.as_ref() } else { None };
        present.map(|present| present.number).or(mine)
    }

    /// True if the attachment of `client` is over: the client left while this node was primary, or did not return in
    /// time.
    pub(super) fn is_over(&self, client: &str, now: Instant) -> bool {
        let went = match &self.ended {
            Some((ended, over)) if ended == client => now >= *over,
            _ => self.reign.is_some_and(|(_, since)| now >= since + ATTACHMENT_GRACE),
        };
        went && !self.holds(client)
    }

    /// True if the reactor may still take a write from a connection that is revoked.
    pub(super) fn is_closing_writers(&self) -> bool {
        self.connections.values().any(|c| c.revoked && c.writes)
    }

    /// The number of a pair, and its host that has had no connection for a minute in which the volume was served. Call
    /// this every few seconds.
    pub(super) fn lapsed(
        &mut self,
        record: &VolumeRecord,
        is_served: bool,
        now: Instant,
    ) -> Option<(u64, String)> {
        let (hosts, number) = record.pair().zip(record.tenure.as_ref()?.lent)?;
        let before =
            self.pair.filter(|(known, _)| *known == number && is_served).map_or([now; 2], |(_, seen)| seen);
        let seen = [0, 1].map(|at| if self.users().any(|user| user == hosts[at]) { now } else { before[at] });
        self.pair = Some((number, seen));
        let absent = usize::from(seen[1] <= seen[0]);
        (now >= seen[absent] + ATTACHMENT_GRACE).then(|| (number, hosts[absent].clone()))
    }

    /// The only writer of an exclusive volume, if no attachment is recorded for it yet. That happens when sharing ends.
    pub(super) fn unrecorded(&self, record: &VolumeRecord) -> Option<&str> {
        let is_free = !record.admits_several() && record.attached.is_none() && record.evicted.is_none();
        let mut writers = self.writers();
        let writer = writers.pop_first();
        if is_free && writers.is_empty() { writer } else { None }
    }

    /// Applies the volume's current cluster state. Revokes the connections that may no longer be served, or that must
    /// reconnect to learn their tenure, and returns their keys.
    pub(super) fn follow(
        &mut self,
        record: Option<&VolumeRecord>,
        me: Member,
        now: Instant,
    ) -> Vec<ClientKey> {
        self.has_record = record.is_some();
        let reign = record.filter(|v| v.primary == Some(me)).map(|v| v.reign);
        if self.reign.map(|(known, _)| known) != reign {
            self.reign = reign.map(|reign| (reign, now));
            self.ended = None;
            self.returning = None;
            self.pair = None;
        }
        let evicted = record.and_then(|v| v.evicted.as_deref());
        let newly = evicted.filter(|client| self.evicted.as_deref() != Some(*client));
        if let Some(client) = newly {
            self.dismissed = Some((client.to_owned(), now + DISMISSED_PAUSE));
        }
        self.evicted = evicted.map(str::to_owned);
        let alone = record.and_then(|v| self.unrecorded(v)).map(str::to_owned);
        let stays = |c: &ClientConnection| match record {
            Some(v) if c.writes => v.lets_in(&c.client) || alone.as_ref() == Some(&c.client),
            Some(_) => newly != Some(&c.client),
            None => false,
        };
        let counted = record.is_some_and(|v| v.tenure.is_some());
        let first = counted && !std::mem::replace(&mut self.counted, counted);
        let has_to_learn = |c: &ClientConnection| record.is_some_and(|v| c.has_to_learn(v, first));
        let learner =
            if self.writers().len() == 1 { self.all().find(|c| stays(c) && has_to_learn(c)) } else { None };
        let returning = learner.and_then(|c| {
            let client = c.client.clone();
            let until = now + RETURN_TIMEOUT;
            Some(Returning { client, session: c.session?, mine: c.tenure, until })
        });
        if let Some(Returning { client, .. }) = &returning {
            // The server closes this connection, so the client's attachment gets the full grace period.
            self.ended = Some((client.clone(), now + ATTACHMENT_GRACE));
        }
        self.returning = returning.or(self.returning.take());
        self.revoke(|c| !stays(c) || has_to_learn(c))
    }

    /// Revokes the connections that `goes` selects, and returns their keys.
    pub(super) fn revoke(&mut self, goes: impl Fn(&ClientConnection) -> bool) -> Vec<ClientKey> {
        let unwanted = self.connections.iter_mut().filter(|(_, c)| !c.revoked && goes(c));
        unwanted
            .map(|(key, connection)| {
                connection.revoked = true;
                *key
            })
            .collect()
    }

    /// Revokes all connections of a client, writable or not, at an operator's request. Returns their keys.
    pub(super) fn dismiss(&mut self, client: &str, now: Instant) -> Vec<ClientKey> {
        let keys = self.revoke(|c| c.client == client);
        if !keys.is_empty() {
            self.dismissed = Some((client.to_owned(), now + DISMISSED_PAUSE));
        }
        keys
    }

    /// Why a client that an operator has disconnected is still refused; `None` if it may connect.
    pub(super) fn pause(&self, record: &VolumeRecord, client: &str, now: Instant) -> Option<String> {
        let (_, until) = self.dismissed.as_ref().filter(|(sent, until)| sent == client && now < *until)?;
        Some(format!(
            "volume {} was detached from {client} by an operator; {client} may attach it again in {} s",
            record.name,
            (*until - now).as_secs() + 1
        ))
    }

    /// Why a client may not write now; `None` if it may.
    pub(super) fn refusal(&self, record: &VolumeRecord, client: &str, now: Instant) -> Option<String> {
        if record.grant_of(client) == Some(Access::ReadWrite) && record.unfinished().is_none() {
            return None;
        }
        let held = match record.holder() {
            _ if record.lets_in(client) => None,
            Some(holder) if self.is_over(holder, now) => None,
            Some(_) => record.refusal(client),
            None => {
                let returning = self.returning.as_ref().filter(|r| now < r.until).map(|r| r.client.as_str());
                self.unrecorded(record).or(returning).and_then(|alone| {
                    let attached = Some(Attachment { client: alone.to_owned(), index: LogIndex(0) });
                    VolumeRecord { attached, ..record.clone() }.refusal(client)
                })
            }
        };
        held.or_else(|| self.pause(record, client, now))
    }

    /// Notes that `client` was refused because the attempt to attach it had an unknown outcome. If that attachment was
    /// committed after all, other clients need not wait for `client` to connect.
    pub(super) fn never_came(&mut self, client: &str, now: Instant) {
        if !self.holds(client) {
            self.ended = Some((client.to_owned(), now));
        }
    }

    pub(super) fn add(&mut self, key: ClientKey, connection: ClientConnection) {
        let writes = connection.writes;
        self.connections.insert(key, ClientConnection { writes: false, ..connection });
        if writes {
            self.let_write(key);
        }
    }

    /// Lets a connection write from now on. Returns false if the connection is unknown or revoked.
    pub(super) fn let_write(&mut self, key: ClientKey) -> bool {
        let found = self.connections.get_mut(&key).filter(|c| !c.revoked);
        let Some(ClientConnection { client, session, writes, .. }) = found else { return false };
        *writes = true;
        let client = client.clone();
        let session = *session;
        self.connections.values_mut().filter(|c| c.client != client).for_each(|c| c.outdated = true);
        self.ended = self.ended.take().filter(|(ended, _)| *ended != client);
        self.returning = self.returning.take().filter(|r| r.client == client);
        self.session = session.map(|id| (id, client)).or(self.session.take());
        true
    }

    /// Forgets a connection. If its client has no other writable connection, the attachment is over: at once, or after
    /// a grace period if the client may reconnect.
    pub(super) fn remove(&mut self, key: ClientKey, end: CloseReason, now: Instant) {
        let Some(connection) = self.connections.remove(&key) else { return };
        if connection.session.is_some() && !reconnect_timeout(end, true).is_zero() {
            self.interrupted = Some(now);
        }
        if connection.writes && !connection.revoked && !self.holds(&connection.client) {
            let over = now + reconnect_timeout(end, connection.session.is_some());
            self.ended = Some((connection.client, over));
        }
    }
}

/// How long other clients wait for a client whose connection ended with `end`. `session`: the connection belonged to a
/// client session.
fn reconnect_timeout(end: CloseReason, session: bool) -> Duration {
    match end {
        // A mapped device that has lost its connection reconnects as soon as it can, so a short wait is enough.
        CloseReason::Lost if session => RETURN_TIMEOUT,
        CloseReason::Client | CloseReason::Lost | CloseReason::Violation | CloseReason::Idle => {
            Duration::ZERO
        }
        // The client may still be alive, and reconnect.
        CloseReason::Unread
        | CloseReason::Stalled
        | CloseReason::Full
        | CloseReason::Replaced
        | CloseReason::Server => ATTACHMENT_GRACE,
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_membership::cluster::fixture::{record, tenure};

    use super::*;

    /// Builds a `Connected` with one writable connection for each pair of key and client.
    fn connected(connections: &[(u64, &str)]) -> Connected {
        let mut t = Connected::default();
        connections.iter().for_each(|(key, client)| join(&mut t, *key, client, true));
        t
    }

    fn join(t: &mut Connected, key: u64, client: &str, writes: bool) {
        t.add(ClientKey(key), ClientConnection::new(client.into(), None, writes));
    }

    fn held_by(client: Option<&str>) -> VolumeRecord {
        let attached = client.map(|client| Attachment { client: client.into(), index: LogIndex(3) });
        VolumeRecord { attached, ..record() }
    }

    /// The primary of [`record`].
    fn me() -> Member {
        record().primary.unwrap()
    }

    #[test]
    fn an_attachment_is_over_when_its_client_went_from_this_primary() {
        let now = Instant::now();
        let mut t = connected(&[(1, "a"), (2, "a")]);
        t.follow(Some(&held_by(Some("a"))), me(), now);
        t.remove(ClientKey(1), CloseReason::Client, now);
        assert!(!t.is_over("a", now), "another connection of it is there");
        t.remove(ClientKey(2), CloseReason::Client, now);
        assert!(t.is_over("a", now));
        assert!(!t.is_over("b", now));
    }

    #[test]
    fn an_attachment_waits_for_its_client_after_a_change_of_primary_but_not_for_ever() {
        let now = Instant::now();
        let mut t = connected(&[(1, "a")]);
        let mut v = held_by(Some("a"));
        t.follow(Some(&v), me(), now);
        t.remove(ClientKey(1), CloseReason::Client, now);
        v.primary = None;
        t.follow(Some(&v), me(), now);
        assert!(
            !t.is_over("a", now + 2 * ATTACHMENT_GRACE),
            "a node that is not primary waits for no client"
        );
        v.primary = Some(me());
        v.reign = Reign(9);
        t.follow(Some(&v), me(), now);
        assert!(!t.is_over("a", now), "its end was that of the primary before");
        assert!(t.is_over("a", now + ATTACHMENT_GRACE));
        // Following the same reign again does not restart the grace period.
        t.follow(Some(&v), me(), now + ATTACHMENT_GRACE);
        assert!(t.is_over("a", now + ATTACHMENT_GRACE));
        join(&mut t, 3, "a", true);
        assert!(!t.is_over("a", now + ATTACHMENT_GRACE), "it came back");
    }

    #[test]
    fn connections_that_the_server_closed_say_nothing_of_their_client() {
        let now = Instant::now();
        for (end, over_at_once) in
            [(CloseReason::Client, true), (CloseReason::Server, false), (CloseReason::Unread, false)]
        {
            let mut t = connected(&[(1, "a"), (2, "a")]);
            t.remove(ClientKey(1), end, now);
            assert!(!t.is_over("a", now), "one is left");
            t.remove(ClientKey(2), end, now);
            assert_eq!((t.is_over("a", now), t.is_over("a", now + ATTACHMENT_GRACE)), (over_at_once, true));
        }
    }

    /// The device's machine lost the network for a moment. Another client that is waiting must not take the volume
    /// before the device has reconnected.
    #[test]
    fn a_device_that_was_cut_off_is_waited_for_a_moment() {
        let now = Instant::now();
        for (session, end, over_at_once) in [
            (Some(7), CloseReason::Lost, false),
            (Some(7), CloseReason::Client, true),
            (None, CloseReason::Lost, true),
        ] {
            let mut t = Connected::default();
            t.add(ClientKey(1), ClientConnection::new("a".into(), session, true));
            t.remove(ClientKey(1), end, now);
            assert_eq!(
                t.refusal(&held_by(Some("a")), "b", now).is_none(),
                over_at_once,
                "{session:?} {end:?}"
            );
            assert!(t.is_over("a", now + RETURN_TIMEOUT));
        }
    }

    #[test]
    fn who_only_reads_holds_nothing_and_is_not_sent_away_for_others() {
        let now = Instant::now();
        let mut t = connected(&[(1, "a")]);
        join(&mut t, 2, "a", false);
        join(&mut t, 3, "b", false);
        let v = held_by(Some("a"));
        assert_eq!(t.follow(Some(&v), me(), now), []);
        t.remove(ClientKey(1), CloseReason::Client, now);
        assert!(t.is_over("a", now), "what it reads on another connection does not count");
        assert_eq!(t.refusal(&v, "b", now), None);
        assert_eq!(t.follow(Some(&held_by(Some("b"))), me(), now), []);
        assert!(t.let_write(ClientKey(3)) && t.holds("b") && !t.let_write(ClientKey(9)));
    }

    #[test]
    fn a_client_that_an_operator_evicted_is_let_in_again_after_a_pause() {
        let now = Instant::now();
        for connections in [&[(1, "a"), (2, "a")][..], &[]] {
            let mut t = connected(connections);
            join(&mut t, 8, "a", false);
            join(&mut t, 9, "b", false);
            assert_eq!(t.follow(Some(&held_by(Some("a"))), me(), now), []);
            let v = VolumeRecord { evicted: Some("a".into()), ..held_by(None) };
            assert_eq!(t.follow(Some(&v), me(), now).len(), connections.len() + 1, "what it reads, too");
            join(&mut t, 10, "a", false);
            assert_eq!(t.follow(Some(&v), me(), now), [], "once");
            assert!(t.refusal(&v, "a", now).is_some_and(|why| why.contains("detached from a")));
            assert_eq!(t.refusal(&v, "b", now), None);
            assert_eq!(t.refusal(&v, "a", now + DISMISSED_PAUSE), None);
            // Client b attaches and leaves, and then client a is evicted a second time.
            t.follow(Some(&held_by(Some("b"))), me(), now);
            assert_eq!(t.follow(Some(&v), me(), now), [ClientKey(10)]);
        }
    }

    /// Neither a reader nor a client of a shared volume has an attachment that the operator could end.
    #[test]
    fn an_operator_sends_away_who_is_not_attached() {
        let now = Instant::now();
        let shared = VolumeRecord { shared: true, ..record() };
        for (record, writes) in [(shared, true), (record(), false)] {
            let mut t = Connected::default();
            join(&mut t, 1, "a", writes);
            join(&mut t, 2, "b", writes);
            assert_eq!(t.dismiss("c", now), []);
            assert_eq!((t.dismiss("a", now), t.dismiss("a", now)), (vec![ClientKey(1)], vec![]));
            assert!(t.refusal(&record, "a", now).is_some_and(|why| why.contains("detached from a")));
            assert_eq!((t.refusal(&record, "b", now), t.follow(Some(&record), me(), now)), (None, vec![]));
            assert_eq!(t.refusal(&record, "a", now + DISMISSED_PAUSE), None);
        }
    }

    #[test]
    fn one_client_of_a_volume_that_is_shared_no_more_goes_on_and_keeps_the_others_out() {
        let now = Instant::now();
        let mut t = connected(&[(1, "a"), (2, "a")]);
        join(&mut t, 3, "b", false);
        let shared = VolumeRecord { shared: true, ..record() };
        assert_eq!((t.follow(Some(&shared), me(), now), t.unrecorded(&shared)), (vec![], None));
        assert_eq!((t.follow(Some(&record()), me(), now), t.unrecorded(&record())), (vec![], Some("a")));
        assert!(t.refusal(&record(), "b", now).is_some_and(|why| why.contains("attached by a")));
        assert_eq!((t.refusal(&record(), "a", now), t.unrecorded(&held_by(Some("a")))), (None, None));
    }

    #[test]
    fn several_clients_of_a_volume_that_is_shared_no_more_have_to_come_again() {
        let now = Instant::now();
        let mut t = connected(&[(1, "a"), (2, "b")]);
        assert_eq!(t.follow(Some(&VolumeRecord { shared: true, ..record() }), me(), now), []);
        assert_eq!(t.follow(Some(&record()), me(), now).len(), 2);
        assert_eq!((t.refusal(&record(), "a", now), t.refusal(&record(), "b", now)), (None, None));
    }

    #[test]
    fn devices_get_time_to_return_after_a_failover_and_a_lost_connection() {
        let mut t = Connected::default();
        let mut now = Instant::now();
        t.follow(Some(&record()), me(), now);
        assert!(!t.is_complete(now + RETURN_TIMEOUT / 2));
        for (session, end, returns) in [
            (Some(7), CloseReason::Lost, true),
            (Some(7), CloseReason::Client, false),
            (None, CloseReason::Lost, false),
        ] {
            now += RETURN_TIMEOUT;
            assert!(t.is_complete(now));
            t.add(ClientKey(1), ClientConnection::new("a".into(), session, false));
            t.remove(ClientKey(1), end, now);
            assert_eq!(t.is_complete(now + RETURN_TIMEOUT / 2), !returns);
        }
    }

    /// When a device reconnects, it names the tenure that it was last told, and is refused for good if that tenure is
    /// over.
    #[test]
    fn a_client_session_connects_anew_when_a_tenure_begins_without_it() {
        let now = Instant::now();
        let tenure = |number, client| Some(tenure(number, client));
        let alone = VolumeRecord { tenure: tenure(4, Some("a")), ..held_by(Some("a")) };
        let shared = VolumeRecord { shared: true, tenure: tenure(5, None), ..record() };
        let exclusive = VolumeRecord { shared: false, ..shared.clone() };
        let come = |t: &mut Connected, key, mine| {
            t.add(
                ClientKey(key),
                ClientConnection { tenure: Some(mine), ..ClientConnection::new("a".into(), Some(7), true) },
            );
        };
        let mut t = connected(&[(1, "a")]);
        come(&mut t, 2, 4);
        assert_eq!(t.follow(Some(&alone), me(), now), []);
        assert_eq!(t.follow(Some(&shared), me(), now), [ClientKey(2)], "others learn nothing");
        t.remove(ClientKey(1), CloseReason::Client, now);
        // Sharing ended before the session was back, and no client has written since.
        assert_eq!(t.tenure(&exclusive, Some(7), Some(4)), Some(5));
        assert!(t.refusal(&exclusive, "b", now).is_some() && t.refusal(&exclusive, "a", now).is_none());
        assert_eq!(t.refusal(&exclusive, "b", now + RETURN_TIMEOUT), None);
        come(&mut t, 3, 5);
        assert_eq!(t.follow(Some(&shared), me(), now), [], "once");
        assert_eq!(
            t.follow(Some(&exclusive), me(), now),
            [ClientKey(3)],
            "it is to have a tenure of its own"
        );
        join(&mut t, 4, "b", true);
        assert_eq!(t.tenure(&exclusive, Some(7), Some(4)), Some(4), "another one may have written");
    }

    /// Otherwise the device would name no tenure at its next reconnect, and would be admitted with stale cached data
    /// even after other hosts have written.
    #[test]
    fn a_client_session_connects_anew_when_a_volume_gets_its_first_tenure() {
        let now = Instant::now();
        let mut t = Connected::default();
        let before = held_by(Some("a"));
        t.follow(Some(&before), me(), now);
        t.add(ClientKey(1), ClientConnection::new("a".into(), Some(7), true));
        t.add(ClientKey(2), ClientConnection::new("a".into(), None, true));
        assert_eq!(t.follow(Some(&before), me(), now), []);
        let counted = VolumeRecord { tenure: Some(tenure(1, Some("a"))), ..before };
        let later = now + ATTACHMENT_GRACE;
        assert_eq!(t.follow(Some(&counted), me(), later), [ClientKey(1)]);
        t.remove(ClientKey(1), CloseReason::Server, later);
        t.remove(ClientKey(2), CloseReason::Server, later);
        assert!(t.refusal(&counted, "b", later).is_some(), "it is on its way");
        assert_eq!(t.tenure(&counted, Some(7), None), Some(1));
        let told = ClientConnection { tenure: Some(1), ..ClientConnection::new("a".into(), Some(7), true) };
        t.add(ClientKey(3), told);
        assert_eq!(t.follow(Some(&counted), me(), later), [], "once");
    }

    #[test]
    fn who_was_there_before_another_one_wrote_is_out_of_date() {
        let mut t = Connected::default();
        [(1, "a"), (2, "b"), (3, "b")].iter().for_each(|(key, client)| join(&mut t, *key, client, false));
        assert!(t.let_write(ClientKey(2)));
        t.remove(ClientKey(2), CloseReason::Client, Instant::now());
        join(&mut t, 4, "a", false);
        assert_eq!([1, 3, 4].map(|key| t.get(ClientKey(key)).unwrap().outdated), [true, false, false]);
    }

    #[test]
    fn another_client_is_refused_until_the_one_before_is_over() {
        let now = Instant::now();
        let mut t = connected(&[(1, "a")]);
        let v = held_by(Some("a"));
        t.follow(Some(&v), me(), now);
        assert_eq!(t.refusal(&v, "a", now), None);
        assert!(t.refusal(&v, "b", now).is_some_and(|why| why.contains("attached by a")));
        t.remove(ClientKey(1), CloseReason::Server, now);
        assert!(t.refusal(&v, "b", now).is_some(), "it may come back");
        join(&mut t, 2, "a", true);
        t.remove(ClientKey(2), CloseReason::Client, now);
        assert_eq!(t.refusal(&v, "b", now), None);
    }

    #[test]
    fn a_session_is_its_client_wherever_it_comes_from_as_long_as_nobody_else_is_attached() {
        let mut t = Connected::default();
        t.add(ClientKey(1), ClientConnection::new("a".into(), Some(7), true));
        let name = |t: &Connected, holder, session| t.name(&held_by(holder), session, None, "new".into());
        assert_eq!(name(&t, Some("a"), Some(7)), "a");
        t.remove(ClientKey(1), CloseReason::Server, Instant::now());
        assert_eq!(name(&t, Some("a"), Some(7)), "a", "also when its connections are gone");
        for (holder, session) in
            [(Some("a"), Some(8)), (Some("a"), None), (Some("b"), Some(7)), (None, Some(7))]
        {
            assert_eq!(name(&t, holder, session), "new", "{holder:?} {session:?}");
        }
    }

    /// This also holds on a new primary, which has never seen the client's session.
    #[test]
    fn who_belongs_to_the_present_tenure_is_the_client_whose_it_is() {
        let name = |mine, client: Option<&str>| {
            let present = Some(tenure(5, client));
            let v = VolumeRecord { tenure: present, ..held_by(client) };
            Connected::default().name(&v, Some(7), mine, "new".into())
        };
        assert_eq!(name(Some(5), Some("a")), "a");
        for (tenure, client) in [(Some(4), Some("a")), (None, Some("a")), (Some(5), None)] {
            assert_eq!(name(tenure, client), "new", "{tenure:?} {client:?}");
        }
    }
}
