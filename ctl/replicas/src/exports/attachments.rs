//! Decides which client host may write to each volume that this node is primary of, and tracks the clients'
//! connections.
//!
//! A volume is attached to one client host at a time, unless it is shared. The attachment is in the cluster state, so
//! that it outlives the primary; the connections are tracked here. Only clients that may write are attached. A kernel
//! client may write from its handshake on, because it cannot be told anything later. A program that understands
//! structured replies (qemu, libnbd's tools) is attached at its first write, unless it is a known writer, and is
//! admitted read-only while another host has the volume. The first write of a tenure (a period in which only one host
//! may write, or the volume is shared) also needs the cluster's agreement, from any client. Rules kept:
//! - a connection that may write is handed to the volume's reactor, or its first write is released, only while the
//!   locally applied cluster state admits its client; when that ends, the connection is closed before any other
//!   client's connection is handed over;
//! - an attachment ends when the client, or its machine, has ended its last writable connection to the primary; if the
//!   primary closed the connection or went away itself, the attachment waits [`ATTACHMENT_GRACE`] for its client, here
//!   or at the next primary;
//! - a change that may still be in flight never ends an attachment that its client has come back to;
//! - changes of one volume's attachment are proposed one at a time (`gate`), so that a leaving client and an arriving
//!   client do not overtake each other.
//!
//! This module never reads a request, and never decides which node is primary.
//!
//! [`ATTACHMENT_GRACE`]: connected::ATTACHMENT_GRACE

mod connected;
pub mod grants;
pub mod revocation;
pub mod rollback;
pub mod standby;
pub mod sweep;
pub mod twins;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_api::events::EventKind;
use blkrepl_cluster::mirrors::Role;
use blkrepl_cluster::security::{Access, Owner};
use blkrepl_cluster::{Applied, Attachment, ClusterOp, ClusterState, VolumeRecord};
use blkrepl_core::types::{Member, VolumeId};
use blkrepl_host::sync::lock;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::ReadingHosts;
use blkrepl_membership::events::{EventLog, NewEvent, wall_seconds};
use blkrepl_nbd::{
    Admission, Applicant, Attached, ConnectionLimits, ExportRefusal, Grant, Replies, WriteGate,
};
use blkrepl_raft::SubmitError;
use blkrepl_reactor::{ClientKey, CloseReason, NegotiatedClient, Permission, VOLUME_CONNECTIONS_MAX};
use blkrepl_snapshots::{ChangeSet, PointId};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::exports::client_host::applicant_name;
use crate::volumes::Volumes;
use connected::{ClientConnection, Connected, Serves};

/// How long a new client waits for the previous client's last connection to end before it is refused. The previous
/// client may have hung up a moment ago.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which a waiting client's admission is retried.
const HOLDER_INTERVAL: Duration = Duration::from_millis(20);
/// Pause before retrying to attach a client at its first write, if the cluster could not commit the attachment.
const AGREE_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for a committed attachment to be applied to this node's cluster state.
const STATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The connections of every volume that is or was served here.
pub struct Attachments {
    cluster: Arc<Cluster>,
    volumes: Arc<Volumes>,
    events: Arc<EventLog>,
    connected: Mutex<BTreeMap<VolumeId, Connected>>,
    /// The volumes that have connections, or that no cluster state has been applied to. Locked after `connected`.
    watched: Mutex<BTreeSet<VolumeId>>,
    keys: AtomicU64,
    /// Wakes the sweep when a client has to be recorded as attached.
    unrecorded: Notify,
}

impl Attachments {
    /// The attachments of a node that has no client yet.
    pub fn new(cluster: Arc<Cluster>, volumes: Arc<Volumes>, events: Arc<EventLog>) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            volumes,
            events,
            connected: Default::default(),
            watched: Default::default(),
            keys: Default::default(),
            unrecorded: Default::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Connected>> {
        lock(&self.connected)
    }

    /// Runs `body` on the connections of a volume, with the lock held.
    fn of<R>(&self, volume: VolumeId, body: impl FnOnce(&mut Connected) -> R) -> R {
        let mut volumes = self.lock();
        let connected = volumes.entry(volume).or_default();
        // Before `body` reads the cluster state, so that `follow_all` cannot miss a connection that `body` adds.
        lock(&self.watched).insert(volume);
        let result = body(connected);
        if connected.is_empty() && connected.has_record {
            lock(&self.watched).remove(&volume);
        }
        result
    }

    /// The client hosts that may write to a volume over connections to this node.
    pub fn writers(&self, volume: VolumeId) -> Vec<String> {
        let volumes = self.lock();
        let writers = volumes.get(&volume).map(Connected::writers).unwrap_or_default();
        writers.into_iter().map(str::to_owned).collect()
    }

    /// All client hosts that are connected to a volume on this node.
    pub fn clients(&self, volume: VolumeId) -> Vec<String> {
        let volumes = self.lock();
        let clients = volumes.get(&volume).map(Connected::clients).unwrap_or_default();
        clients.into_iter().map(str::to_owned).collect()
    }

    /// Who reads a volume on this node, and who reads any of its snapshots or `only` one.
    pub fn reading_hosts(&self, volume: VolumeId, only: Option<PointId>) -> ReadingHosts {
        let is_served = self.volumes.serves(volume) == Some(true);
        self.of(volume, |connected| ReadingHosts {
            all: connected.clients().into_iter().map(str::to_owned).collect(),
            of_snapshots: connected.snapshot_readers(only),
            of_volume: Some(connected.live_clients()),
            is_complete: is_served && connected.is_complete(Instant::now()),
        })
    }

    /// Applies a new cluster state, in which the volumes `changed` differ from the state of the last call: closes the
    /// connections of clients that the state no longer admits.
    pub fn follow_all(&self, state: &ClusterState, changed: &BTreeSet<VolumeId>) {
        // Whom a volume admits also depends on certificates and mirrors.
        let watched = lock(&self.watched).clone();
        changed.union(&watched).for_each(|id| self.follow(state, *id));
    }

    /// Applies a cluster state to one volume.
    fn follow(&self, state: &ClusterState, id: VolumeId) {
        let record = state.volumes.get(&id);
        let mut volumes = self.lock();
        let connected = volumes.entry(id).or_default();
        let wall = wall_seconds();
        let mut keys = connected.revoke(|c| !c.is_allowed(state, id, wall));
        keys.extend(connected.follow(record, self.cluster.me(), Instant::now()));
        if record.is_some_and(|v| connected.unrecorded(v).is_some()) {
            self.unrecorded.notify_one();
        }
        if connected.is_empty() {
            lock(&self.watched).remove(&id);
            if record.is_none() {
                volumes.remove(&id);
            }
        }
        drop(volumes);
        if !keys.is_empty()
            && let Some(handle) = self.volumes.handle(id)
        {
            handle.end_clients(keys);
        }
    }

    /// Closes all connections of a client, and refuses the client for a while. Returns false if it has no connections.
    pub fn dismiss(&self, volume: VolumeId, client: &str) -> bool {
        let keys = self.of(volume, |connected| connected.dismiss(client, Instant::now()));
        let any = !keys.is_empty();
        if let Some(handle) = self.volumes.handle(volume)
            && any
        {
            handle.end_clients(keys);
        }
        any
    }

    /// Registers a connection, if the cluster state allows its client the access that the connection needs.
    fn register(&self, volume: VolumeId, mut connection: ClientConnection) -> Option<ClientKey> {
        self.of(volume, |connected| {
            // Read the state with the lock held, so that any later change finds the connection registered.
            let state = self.cluster.state();
            if !connection.is_allowed(&state, volume, wall_seconds()) {
                return None;
            }
            let record = state.volumes.get(&volume)?;
            if connection.writes {
                connection.tenure =
                    record.lets_in(&connection.client).then(|| record.tenure_of(&connection.client))?;
            }
            let key = ClientKey(self.keys.fetch_add(1, Ordering::Relaxed));
            connected.add(key, connection);
            Some(key)
        })
    }

    /// Fails if one more read-only connection would take a place that is kept for writers, at the node or the volume.
    fn check_place_to_read(&self, volume: VolumeId, client: &str) -> Result<(), ExportRefusal> {
        let volumes = self.lock();
        let of_node = volumes.values().flat_map(Connected::readers);
        check_share(of_node, client, self.cluster.config.nbd.connections, "here")?;
        let of_volume = volumes.get(&volume).into_iter().flat_map(Connected::readers);
        let limits = ConnectionLimits { all: VOLUME_CONNECTIONS_MAX, per_client: VOLUME_CONNECTIONS_MAX };
        check_share(of_volume, client, limits, "this volume")
    }

    /// A copy of the connection `key`; `None` if it has been closed or revoked.
    fn connection(&self, volume: VolumeId, key: ClientKey) -> Option<ClientConnection> {
        self.of(volume, |connected| connected.get(key).cloned())
    }
}

/// Fails if `client` may not be one more of the `readers`. The read-only connections of one client may use half of the
/// limit for a client, and those of all clients three quarters of the whole limit.
fn check_share<'a>(
    readers: impl Iterator<Item = &'a str>,
    client: &str,
    limits: ConnectionLimits,
    what: &str,
) -> Result<(), ExportRefusal> {
    let (own, all) = readers.fold((0, 0), |(own, all), it| (own + usize::from(it == client), all + 1));
    let own_max = limits.per_client.div_ceil(2);
    let all_max = limits.all - limits.all / 4;
    let why = if own >= own_max {
        format!("{client} has {own_max} connections that only read {what}; close one of them first")
    } else if all >= all_max {
        format!("{all_max} connections only read {what}, and the other places are kept for writers")
    } else {
        return Ok(());
    };
    Err(ExportRefusal::Policy(why))
}

/// The right of one connection of a client to be served, from its admission to its end.
pub(crate) struct Ticket {
    attachments: Arc<Attachments>,
    volume: VolumeId,
    key: ClientKey,
    grant: Grant,
    /// Consulted before the first write, if the connection was not admitted as a writer, or this tenure has no write
    /// yet.
    write_request: Option<Arc<WriteRequest>>,
    /// The snapshot that the connection reads; `None` for the live volume.
    snapshot: Option<PointId>,
    /// The snapshot that the connection's writes must not evict.
    spares: Option<PointId>,
    /// The dirty bitmaps of that snapshot which the client has chosen.
    changes: Vec<Arc<ChangeSet>>,
    /// How the connection ends, as far as is known.
    end: CloseReason,
}

impl Admission for Ticket {
    fn grant(&self) -> Grant {
        self.grant.clone()
    }

    fn gate(&self) -> Option<Arc<dyn WriteGate>> {
        self.write_request.clone().map(|write_request| write_request as Arc<dyn WriteGate>)
    }

    fn changes(&self) -> Vec<Arc<ChangeSet>> {
        self.changes.clone()
    }

    fn attach(mut self: Box<Self>, client: Attached) {
        let attachments = Arc::clone(&self.attachments);
        let volume = self.volume;
        let key = self.key;
        // From here on, a ticket that is dropped without a reason from the reactor counts as closed by the server, so
        // the attachment keeps its grace period.
        self.end = CloseReason::Server;
        // Connections are revoked on this same thread. So a revocation has either happened before this check, or comes
        // after the reactor has got the connection, and can close it there.
        let serves = !attachments.cluster.is_stopping() && attachments.connection(volume, key).is_some();
        let handle = if serves { attachments.volumes.handle(volume) } else { None };
        let Some(handle) = handle else {
            // Dropping the connection closes it. When the client reconnects, it learns which node serves the volume.
            return tracing::debug!(peer = client.peer, "the volume went away");
        };
        let Attached { socket, protocol, session, peer } = client;
        let connection = self.grant.read_only.as_ref().and_then(|_| attachments.connection(volume, key));
        let reader = connection.map(|connection| connection.client);
        let snapshot = self.snapshot;
        let spares = self.spares;
        let mut ticket = self;
        let guard = Box::new(move |end| {
            ticket.end = end;
            drop(ticket);
        });
        handle.client_connected(NegotiatedClient {
            key,
            socket,
            protocol,
            session,
            name: peer,
            reader,
            snapshot,
            spares,
            guard,
        });
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let key = self.key;
        let end = self.end;
        self.attachments.of(self.volume, |connected| connected.remove(key, end, Instant::now()));
    }
}

/// An admitted client's request for permission to write. The request attaches the client, unless another client is
/// attached. Once the request is granted, data that clients of earlier tenures have cached is out of date.
struct WriteRequest {
    attachments: Arc<Attachments>,
    volume: VolumeId,
    key: ClientKey,
    /// The runtime that runs the request, because the thread that serves the client must not wait.
    runtime: tokio::runtime::Handle,
    /// The answer; `None` until the request is made.
    answer: Arc<Mutex<Option<Permission>>>,
}

impl fmt::Debug for WriteRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteRequest")
            .field("key", &self.key)
            .field("answer", &self.answer)
            .finish_non_exhaustive()
    }
}

impl WriteGate for WriteRequest {
    fn may_change(&self) -> Permission {
        let mut answer = lock(&self.answer);
        match *answer {
            // Forget a denial, so that the next write asks again: the answer may have changed by then.
            Some(Permission::Denied) => answer.take().unwrap_or(Permission::Denied),
            Some(known) => known,
            None => {
                *answer = Some(Permission::Pending);
                let attachments = Arc::clone(&self.attachments);
                let volume = self.volume;
                let key = self.key;
                let told = Arc::clone(&self.answer);
                self.runtime.spawn(async move {
                    let given = claim(&attachments, volume, key).await;
                    let said = if given { Permission::Given } else { Permission::Denied };
                    *lock(&told) = Some(said);
                    if let Some(handle) = attachments.volumes.handle(volume) {
                        handle.resume_client(key);
                    }
                });
                Permission::Pending
            }
        }
    }
}

/// Why a client is limited to reading by its certificate or by its own request; `None` if it is not.
fn is_reader(state: &ClusterState, volume: VolumeId, applicant: Applicant) -> Option<String> {
    let access = applicant.key.and_then(|key| state.access(key, volume, wall_seconds()));
    if access == Some(Access::ReadOnly) {
        return Some("its client is allowed no more".into());
    }
    applicant.only_reads.then(|| "its client asked for no more".into())
}

/// Why a client is denied write access.
enum Denial {
    /// Another client has the volume, or this client was evicted. Both may change.
    Held(WaitReply),
    /// The attachment cannot be decided, the client's tenure is over, or the volume is gone.
    Away(ExportRefusal),
}

/// The answer to a client that has to wait for another client.
struct WaitReply {
    why: String,
    /// The name under which the client may be admitted read-only instead. Set only while the attached client is
    /// connected.
    reader: Option<String>,
    /// Answer at once, without waiting for the attached client to leave. Set if this client already has a connection
    /// without write permission, or must reconnect because what it has read may be out of date.
    at_once: bool,
}

/// Admits a client for writing, or read-only if its request or certificate limits it to reading. If another host stays
/// attached, the client is admitted read-only or refused.
///
/// # Errors
/// The reason for the refusal: which client has the volume, or that this cannot be decided.
pub(crate) async fn admit(
    attachments: &Arc<Attachments>,
    volume: VolumeId,
    applicant: Applicant,
) -> Result<Ticket, ExportRefusal> {
    grants::reach_reign(attachments, volume).await?;
    if let Some(session) = applicant.session.filter(|session| session.id == standby::MIRROR_SESSION) {
        return standby::admit(attachments, volume, applicant, session.generation).await;
    }
    let state = attachments.cluster.state();
    let is_standby = state.mirror_of(volume).is_some_and(|(_, mirror)| mirror.role.is_standby());
    if is_standby && let Some(why) = state.mirror_bars(volume) {
        return Err(ExportRefusal::Policy(why));
    }
    if let Some(why) = grants::only_reads(attachments, &state, volume, applicant) {
        return admit_reader(attachments, volume, applicant, Serves::Granted, why);
    }
    if let Some(why) = is_reader(&state, volume, applicant) {
        return admit_reader(attachments, volume, applicant, Serves::Live, why);
    }
    let give_up = Instant::now() + HOLDER_TIMEOUT;
    loop {
        match try_admit(attachments, volume, applicant).await {
            Ok(ticket) => return Ok(ticket),
            Err(Denial::Away(refusal)) => return Err(refusal),
            Err(Denial::Held(held)) if Instant::now() < give_up && !held.at_once => {
                tokio::time::sleep(HOLDER_INTERVAL).await;
            }
            Err(Denial::Held(WaitReply { why, reader: Some(client), .. })) => {
                return let_read(attachments, volume, applicant, Serves::Live, client, why);
            }
            Err(Denial::Held(held)) => return Err(ExportRefusal::Policy(held.why)),
        }
    }
}

/// Admits a client to a snapshot of a volume, whoever has the volume. `changes`: the dirty bitmaps that it has chosen.
///
/// # Errors
/// An operator has sent the client away, or too many connections only read.
pub(crate) fn admit_to_snapshot(
    attachments: &Arc<Attachments>,
    volume: VolumeId,
    applicant: Applicant,
    snapshot: PointId,
    changes: Vec<Arc<ChangeSet>>,
) -> Result<Ticket, ExportRefusal> {
    let mut ticket =
        admit_reader(attachments, volume, applicant, Serves::Snapshot(snapshot), "it is a snapshot".into())?;
    ticket.snapshot = Some(snapshot);
    ticket.changes = changes;
    Ok(ticket)
}

/// Admits a client that cannot write in any case, for the reason `why`.
fn admit_reader(
    attachments: &Arc<Attachments>,
    volume: VolumeId,
    applicant: Applicant,
    serves: Serves,
    why: String,
) -> Result<Ticket, ExportRefusal> {
    let state = attachments.cluster.state();
    let Some(record) = state.volumes.get(&volume) else {
        return Err(ExportRefusal::Unknown("the volume is gone".into()));
    };
    let client = applicant_name(&state, record, attachments.cluster.config.id, applicant);
    if let Some(why) = attachments.of(volume, |connected| connected.pause(record, &client, Instant::now())) {
        return Err(ExportRefusal::Policy(why));
    }
    let_read(attachments, volume, applicant, serves, client, why)
}

/// Admits a client read-only, and tells it why.
fn let_read(
    attachments: &Arc<Attachments>,
    volume: VolumeId,
    applicant: Applicant,
    serves: Serves,
    client: String,
    why: String,
) -> Result<Ticket, ExportRefusal> {
    attachments.check_place_to_read(volume, &client)?;
    let session = applicant.session.map(|session| session.id);
    let needs = applicant.key.map(|key| (key, Access::ReadOnly));
    let key = attachments.register(
        volume,
        ClientConnection { needs, serves, only_reads: true, ..ClientConnection::new(client, session, false) },
    );
    let key = key.ok_or_else(|| ExportRefusal::Unknown("the volume is gone".into()))?;
    let grant = Grant { read_only: Some(why), ..Grant::default() };
    Ok(Ticket::new(attachments, volume, key, grant, None))
}

impl Ticket {
    fn new(
        attachments: &Arc<Attachments>,
        volume: VolumeId,
        key: ClientKey,
        grant: Grant,
        write_request: Option<Arc<WriteRequest>>,
    ) -> Self {
        // `end` starts as `Client`: until the connection is handed over to the reactor, only the client can end it.
        Self {
            attachments: Arc::clone(attachments),
            volume,
            key,
            grant,
            write_request,
            snapshot: None,
            spares: None,
            changes: Vec::new(),
            end: CloseReason::Client,
        }
    }
}

/// Why a client that connects now would be admitted read-only. `None` if it may write, or would be refused.
pub fn only_reads(
    attachments: &Attachments,
    state: &ClusterState,
    record: &VolumeRecord,
    applicant: Applicant,
) -> Option<String> {
    if let Some(why) = grants::only_reads(attachments, state, record.id, applicant)
        .or_else(|| is_reader(state, record.id, applicant))
    {
        return Some(why);
    }
    match judge(attachments, state, record, applicant) {
        Err(Denial::Held(WaitReply { why, reader: Some(_), .. })) => Some(why),
        _ => None,
    }
}

/// Decides whether a connecting client may write. Returns the client's name, its tenure, and whether it is attached at
/// once rather than at its first write.
fn judge(
    attachments: &Attachments,
    state: &ClusterState,
    record: &VolumeRecord,
    applicant: Applicant,
) -> Result<(String, Option<u64>, bool), Denial> {
    let session = applicant.session.map(|session| session.id);
    let host = applicant_name(state, record, attachments.cluster.config.id, applicant);
    // A client without structured replies (the kernel) must be attached at once: it cannot be told later that it may
    // only read.
    let can_wait = applicant.replies != Replies::Simple;
    attachments.of(record.id, |connected| {
        let client = connected.name(record, session, applicant.tenure, host);
        let tenure = connected.tenure(record, session, applicant.tenure);
        // Data cached in an earlier tenure is stale, whichever client has the volume now. Clients of a shared volume
        // have to handle that themselves.
        let named = if record.shared { None } else { tenure };
        if let Some(why) = named.and_then(|mine| record.outlived(&client, mine)) {
            return Err(Denial::Away(ExportRefusal::Tenure(why)));
        }
        if let Some(why) = record.grant_bars(&client) {
            return Err(Denial::Away(ExportRefusal::Policy(why)));
        }
        let returns = tenure.is_some() || connected.holds(&client);
        if let Some(why) = mirror_bars(state, record, &client, returns) {
            return Err(Denial::Held(WaitReply { why, reader: can_wait.then_some(client), at_once: true }));
        }
        let now = Instant::now();
        if let Some(why) = connected.refusal(record, &client, now) {
            let may_read = can_wait && connected.pause(record, &client, now).is_none();
            let at_work = may_read && record.holder().is_some_and(|holder| connected.holds(holder));
            let at_once = at_work && connected.reads(&client);
            return Err(Denial::Held(WaitReply { why, reader: at_work.then_some(client), at_once }));
        }
        // A client that reconnects to its existing attachment is a writer at once, even if it does not write for a
        // while.
        let comes_back = record.lets_in(&client) && (record.admits_several() || !connected.holds(&client));
        let holds = !can_wait || comes_back || is_known_writer(state, record, &client, applicant);
        Ok((client, tenure, holds))
    })
}

/// Why the volume's mirror does not let `client` write. `returns`: the client is connected, or its device was. A
/// superseded site asks for that, because an attachment may be on record from before the disaster.
fn mirror_bars(state: &ClusterState, record: &VolumeRecord, client: &str, returns: bool) -> Option<String> {
    let role = state.mirror_of(record.id)?.1.role;
    let stays = !record.shared
        && record.lets_in(client)
        && role.keeps_writers()
        && (returns || role != Role::Superseded);
    if stays { None } else { state.mirror_bars(record.id) }
}

/// True if the client was the last to write to the volume, or has a client certificate. Such a client is attached at
/// once, because it may be a booting guest that has only read so far.
fn is_known_writer(state: &ClusterState, record: &VolumeRecord, client: &str, applicant: Applicant) -> bool {
    let owner = applicant.key.and_then(|key| state.security.as_ref()?.owner(key));
    let wrote_last = record.tenure.as_ref().is_some_and(|tenure| tenure.client.as_deref() == Some(client));
    matches!(owner, Some(Owner::Client(..))) || (wrote_last && !record.is_unwritten())
}

async fn try_admit(
    attachments: &Arc<Attachments>,
    volume: VolumeId,
    applicant: Applicant,
) -> Result<Ticket, Denial> {
    let gate = attachments.of(volume, |connected| Arc::clone(&connected.gate));
    let _turn = gate.lock().await;
    let state = attachments.cluster.state();
    // Enforce the applied state before admitting another client.
    attachments.follow(&state, volume);
    let record = find(&state, volume)?;
    let (client, tenure, writes) = judge(attachments, &state, record, applicant)?;
    let session = applicant.session.map(|session| session.id);
    if writes {
        settle_on(attachments, record, &client, tenure, false).await?;
    }
    let needs = applicant.key.map(|key| (key, Access::ReadWrite));
    let origin = Some((applicant.peer, Instant::now()));
    let connection =
        ClientConnection { needs, origin, ..ClientConnection::new(client.clone(), session, writes) };
    let Some(key) = attachments.register(volume, connection) else {
        let why = format!("volume {} was detached from {client} just now", record.name);
        return Err(Denial::Held(WaitReply { why, reader: None, at_once: false }));
    };
    let unwritten =
        || attachments.cluster.state().volumes.get(&volume).is_some_and(VolumeRecord::is_unwritten);
    let write_request = (!writes || unwritten()).then(|| {
        let attachments = Arc::clone(attachments);
        let runtime = tokio::runtime::Handle::current();
        Arc::new(WriteRequest { attachments, volume, key, runtime, answer: Arc::default() })
    });
    let tenure = attachments.connection(volume, key).and_then(|connection| connection.tenure);
    Ok(Ticket::new(attachments, volume, key, Grant { tenure, read_only: None }, write_request))
}

fn find(state: &ClusterState, volume: VolumeId) -> Result<&VolumeRecord, Denial> {
    let gone = || Denial::Away(ExportRefusal::Unknown("the volume is gone".into()));
    state.volumes.get(&volume).ok_or_else(gone)
}

/// Attaches a client that is allowed to write, unless it is attached already or the volume needs no attachment.
/// `writes`: the client is about to write.
async fn settle_on(
    attachments: &Attachments,
    record: &VolumeRecord,
    client: &str,
    tenure: Option<u64>,
    writes: bool,
) -> Result<(), Denial> {
    let in_doubt = attachments.of(record.id, |connected| connected.in_doubt);
    let is_first = writes && record.is_unwritten();
    if !record.lets_in(client) || is_first || (in_doubt && !record.admits_several()) {
        let attached = attach(attachments, record, client, tenure, writes).await;
        attached.map_err(|why| Denial::Away(ExportRefusal::Policy(why.text)))?;
        attachments.follow(&attachments.cluster.state(), record.id);
    }
    Ok(())
}

/// Asks for write permission for an admitted connection. Returns true if the connection may write from now on.
async fn claim(attachments: &Arc<Attachments>, volume: VolumeId, key: ClientKey) -> bool {
    let give_up = Instant::now() + HOLDER_TIMEOUT;
    loop {
        match try_claim(attachments, volume, key).await {
            Ok(()) => return true,
            Err(Denial::Held(held)) if Instant::now() < give_up && !held.at_once => {
                tokio::time::sleep(HOLDER_INTERVAL).await;
            }
            Err(Denial::Held(held)) => {
                tracing::info!("a client that was let in before may not write now: {}", held.why);
                return false;
            }
            // Retry without a deadline here: the connection is closed if its write waits too long [R24], and that ends
            // this loop.
            Err(Denial::Away(_)) if attachments.connection(volume, key).is_some() => {
                tokio::time::sleep(AGREE_INTERVAL).await;
            }
            Err(Denial::Away(_)) => return false,
        }
    }
}

async fn try_claim(attachments: &Attachments, volume: VolumeId, key: ClientKey) -> Result<(), Denial> {
    let gate = attachments.of(volume, |connected| Arc::clone(&connected.gate));
    let _turn = gate.lock().await;
    let state = attachments.cluster.state();
    attachments.follow(&state, volume);
    let record = find(&state, volume)?;
    let gone = || Denial::Away(ExportRefusal::Policy("its connection is closed".into()));
    let connection = attachments.connection(volume, key).ok_or_else(gone)?;
    // A connection that was admitted as a writer also gets here, before the first write of its tenure. Only a
    // connection that has so far been a reader can be outdated.
    let client = connection.client;
    let outdated = connection.outdated && !connection.writes;
    let held = |why| Denial::Held(WaitReply { why, reader: None, at_once: outdated });
    if outdated && !record.admits_several() {
        return Err(held(format!(
            "another client host was let in to write to volume {} since {client} connected; what {client} has read may \
             be out of date, so it has to connect again",
            record.name
        )));
    }
    let refusal = attachments.of(volume, |connected| connected.refusal(record, &client, Instant::now()));
    refusal.or_else(|| mirror_bars(&state, record, &client, true)).map_or(Ok(()), |why| Err(held(why)))?;
    settle_on(attachments, record, &client, None, true).await?;
    let may = attachments.of(volume, |connected| {
        // Read the state with the lock held, so that any later change of the state finds this connection as a writer.
        let state = attachments.cluster.state();
        state.volumes.get(&volume).is_some_and(|v| v.lets_in(&client)) && connected.let_write(key)
    });
    if may { Ok(()) } else { Err(held(format!("volume {} was detached just now", record.name))) }
}

/// Ends the current holder's attachment, if any, attaches `client`, and waits until both changes are applied here.
/// `tenure`: the tenure that the client names, if any. `writes`: the client is about to write.
async fn attach(
    attachments: &Attachments,
    record: &VolumeRecord,
    client: &str,
    tenure: Option<u64>,
    writes: bool,
) -> Result<(), Refusal> {
    if let Some(holder) = record.attached.as_ref().filter(|held| held.client != client) {
        detach(attachments, record, holder).await?;
    }
    let attached =
        change(attachments, attach_op(record, client, attachments.cluster.me(), tenure, writes)).await;
    let told = attachments.of(record.id, |connected| {
        match attached {
            // Any earlier change that is still in flight can no longer take effect.
            Ok(()) => connected.in_doubt = false,
            // The attachment may have been committed anyway; other clients must not wait for this client then.
            Err(_) => connected.never_came(client, Instant::now()),
        }
        connected.told.replace(client.to_owned())
    });
    // Record the event once per client, so that a client that keeps reconnecting does not flood the events.
    if attached.is_ok() && told.as_deref() != Some(client) {
        let text = format!("attached by {client}");
        attachments.events.record(Some(&record.name), NewEvent::new(EventKind::Attached, text));
    }
    attached
}

/// Builds the `Attach` command. Nodes of the first release cannot decode a command that mentions tenures, so a cluster
/// with such nodes has no tenures.
fn attach_op(
    record: &VolumeRecord,
    client: &str,
    by: Member,
    tenure: Option<u64>,
    writes: bool,
) -> ClusterOp {
    let counted = record.tenure.is_some();
    let tenure = if counted { tenure } else { None };
    let writes = writes && counted;
    ClusterOp::Attach { volume: record.id, client: client.to_owned(), by, tenure, writes }
}

async fn detach(
    attachments: &Attachments,
    record: &VolumeRecord,
    attachment: &Attachment,
) -> Result<(), Refusal> {
    let op =
        ClusterOp::Detach { volume: record.id, attachment: attachment.clone(), by: attachments.cluster.me() };
    attachments.of(record.id, |connected| connected.in_doubt = true);
    let detached = change(attachments, op).await;
    if detached.is_ok() {
        attachments.of(record.id, |connected| connected.in_doubt = false);
    }
    detached
}

/// Commits a command, and waits until it is applied on this node.
async fn change(attachments: &Attachments, op: ClusterOp) -> Result<(), Refusal> {
    let index = match attachments.cluster.control.submit(op).await {
        Ok(Applied::Done { index, .. }) => index,
        Ok(Applied::Refused(why)) | Err(SubmitError::Refused(why)) => return Err(why.into()),
        Err(error) => {
            return Err(Refusal::failed(format!("the attachment cannot be agreed on: {error}; try again")));
        }
    };
    if !attachments.cluster.applied(index, STATE_TIMEOUT).await {
        return Err(Refusal::failed("the attachment does not show here yet; try again"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use blkrepl_membership::cluster::fixture::{record, tenure};

    use super::*;

    #[test]
    fn a_tenure_is_told_of_only_where_all_nodes_know_tenures() {
        for present in [None, Some(tenure(4, None))] {
            let record = VolumeRecord { tenure: present, ..record() };
            let op = attach_op(&record, "a", record.primary.unwrap(), Some(4), true);
            let ClusterOp::Attach { tenure, writes, .. } = op else { panic!("another command") };
            let present = record.tenure.map(|present| present.number);
            assert_eq!((tenure, writes), (present, present.is_some()));
        }
    }
}
