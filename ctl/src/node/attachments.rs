//! Which client host may write to each volume that this node is primary of, and its connections.
//!
//! A volume is attached to one client host at a time, unless it is shared. Who that is stands in cluster state, so
//! that it outlives the primary; the connections stand here. Only who may write is attached. A kernel client may from
//! its handshake on: it cannot be told anything later. A program that understands replies in chunks (qemu, those of
//! libnbd) is attached with its first write, unless it is known as a writer, and let in to read while another host has
//! the volume. The first write of a tenure is asked for, too, whoever writes it. Rules kept:
//! - a connection that may write is handed to the volume's reactor, or a first write of one let go, only while cluster
//!   state, as applied here, lets its client in; when it does no more, the connection is closed before any other
//!   client's is handed over;
//! - an attachment ends when the last connection of its client that may write has ended on the primary by the client's
//!   doing, or its machine's; when the primary closed it, or went itself, it waits [`ATTACHMENT_GRACE`] for its client,
//!   here or at the next primary;
//! - a change that may still be on its way ends no attachment that its client has come back to;
//! - changes of one volume's attachment are asked for one after the other (`gate`), so that a client that leaves and
//!   one that comes do not overtake each other.
//!
//! Never does: reading a request, or deciding who is primary.
//!
//! [`ATTACHMENT_GRACE`]: connected::ATTACHMENT_GRACE

mod connected;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use blkrepl_engine::control::security::{Access, Owner};
use blkrepl_engine::control::{Applied, Attachment, ClusterOp, ClusterState, SubmitError, VolumeRecord};
use blkrepl_engine::reactor::{ClientKey, End, NewClient, Permission};
use blkrepl_engine::types::{Member, VolumeId};
use blkrepl_nbd::{Admission, Applicant, Attached, ConnectionLimits, ExportRefusal, Gate, Grant, Replies};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::client_host::applicant_name;
use super::daemon::Node;
use crate::admin::events::NewEvent;
use connected::{Connected, Connection};

/// How long a client waits for the last connection of the one before it to end, before it is refused: that one may
/// have hung up a moment ago.
const HOLDER_PATIENCE: Duration = Duration::from_millis(500);
/// How often a client that waits looks again.
const HOLDER_POLL: Duration = Duration::from_millis(20);
/// How often a first write is asked for again that could not be agreed on.
const AGREE_PAUSE: Duration = Duration::from_millis(200);
/// How long the state that shows an attachment may take to arrive here after its outcome.
const STATE_PATIENCE: Duration = Duration::from_secs(5);
/// How long an attachment whose client is gone stays on record while nobody else comes: a client that comes and goes is
/// not agreed on each time.
const DETACH_DELAY: Duration = Duration::from_secs(3);
/// How often attachments whose client is gone are looked for.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The connections of every volume that is or was served here.
#[derive(Default)]
pub struct Attachments {
    volumes: Mutex<BTreeMap<VolumeId, Connected>>,
    keys: AtomicU64,
    /// A client is to be recorded as attached.
    unrecorded: Notify,
}

impl Attachments {
    /// None yet.
    pub fn new() -> Self {
        Self::default()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Connected>> {
        self.volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Does something with the clients of a volume.
    fn of<R>(&self, volume: VolumeId, body: impl FnOnce(&mut Connected) -> R) -> R {
        body(self.lock().entry(volume).or_default())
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

    /// Follows cluster state: closes the connections of clients that may not be served any more.
    pub fn follow(&self, node: &Node, state: &ClusterState) {
        let (me, now) = (node.me(), Instant::now());
        let mut unwanted = Vec::new();
        {
            let mut volumes = self.lock();
            volumes.retain(|id, connected| state.volumes.contains_key(id) || !connected.is_empty());
            for &id in state.volumes.keys() {
                volumes.entry(id).or_default();
            }
            for (&id, connected) in volumes.iter_mut() {
                let record = state.volumes.get(&id);
                let mut keys = connected.revoke(|c| !c.is_allowed(state, id));
                keys.extend(connected.follow(record, me, now));
                if !keys.is_empty() {
                    unwanted.push((id, keys));
                }
                if record.is_some_and(|v| connected.unrecorded(v).is_some()) {
                    self.unrecorded.notify_one();
                }
            }
        }
        for (id, keys) in unwanted {
            if let Some(handle) = node.handle(id) {
                handle.end_clients(keys);
            }
        }
    }

    /// Closes all connections of a client, and does not let it in again for a while. False if there are none.
    pub fn dismiss(&self, node: &Node, volume: VolumeId, client: &str) -> bool {
        let keys = self.of(volume, |connected| connected.dismiss(client, Instant::now()));
        let any = !keys.is_empty();
        if let Some(handle) = node.handle(volume).filter(|_| any) {
            handle.end_clients(keys);
        }
        any
    }

    /// Registers a connection, if cluster state lets its client in for what it is to do.
    fn register(&self, node: &Node, volume: VolumeId, mut connection: Connection) -> Option<ClientKey> {
        self.of(volume, |connected| {
            // Read with the lock held: a change that comes later finds the connection here.
            let state = node.state();
            let record = state.volumes.get(&volume).filter(|_| connection.is_allowed(&state, volume))?;
            if connection.writes {
                connection.tenure =
                    record.lets_in(&connection.client).then(|| record.tenure_of(&connection.client))?;
            }
            let key = ClientKey(self.keys.fetch_add(1, Ordering::Relaxed));
            connected.add(key, connection);
            Some(key)
        })
    }

    /// Fails unless there is a place for one more connection that may only read. One client gets half of the places of
    /// a host, and all of them three quarters of the node's: the rest is for those who write.
    fn check_place_to_read(&self, client: &str, limits: ConnectionLimits) -> Result<(), String> {
        let volumes = self.lock();
        let readers = || volumes.values().flat_map(Connected::readers);
        let (own_max, all_max) = (limits.per_client.div_ceil(2), limits.all - limits.all / 4);
        if readers().filter(|reader| *reader == client).count() >= own_max {
            return Err(format!(
                "{client} has {own_max} connections that only read; close one of them first"
            ));
        }
        if readers().count() >= all_max {
            return Err(format!(
                "{all_max} connections only read here, and the other places are kept for writers"
            ));
        }
        Ok(())
    }

    /// A connection that may still be served.
    fn connection(&self, volume: VolumeId, key: ClientKey) -> Option<Connection> {
        self.of(volume, |connected| connected.get(key).cloned())
    }
}

/// The right of one connection of a client to be served, from its admission to its end.
struct Ticket {
    node: Arc<Node>,
    volume: VolumeId,
    key: ClientKey,
    grant: Grant,
    /// Asked before its first write, if it was not let in to write, or nobody wrote in this tenure yet.
    wish: Option<Arc<Wish>>,
    /// How it ends, as far as is known.
    end: End,
}

impl Admission for Ticket {
    fn grant(&self) -> Grant {
        self.grant.clone()
    }

    fn gate(&self) -> Option<Arc<dyn Gate>> {
        self.wish.clone().map(|wish| wish as Arc<dyn Gate>)
    }

    fn attach(mut self: Box<Self>, client: Attached) {
        let (node, volume, key) = (Arc::clone(&self.node), self.volume, self.key);
        // Dropped untold, it says nothing of the client.
        self.end = End::Server;
        // What revokes it runs on this thread, too: either it did so before, or it finds the connection there.
        let serves = !node.is_stopping() && node.attachments.connection(volume, key).is_some();
        let Some(handle) = node.handle(volume).filter(|_| serves) else {
            // Dropping the connection closes it; the client finds out where the volume went.
            return tracing::debug!(peer = client.peer, "the volume went away");
        };
        let Attached { socket, protocol, session, peer } = client;
        let connection = self.grant.read_only.as_ref().and_then(|_| node.attachments.connection(volume, key));
        let reader = connection.map(|connection| connection.client);
        let mut ticket = self;
        let guard = Box::new(move |end| {
            ticket.end = end;
            drop(ticket);
        });
        handle.client_connected(NewClient { key, socket, protocol, session, name: peer, reader, guard });
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let (key, end) = (self.key, self.end);
        self.node.attachments.of(self.volume, |connected| connected.remove(key, end, Instant::now()));
    }
}

/// The wish of a client that was let in to change the volume: it is attached then, unless another one is, and what
/// clients of earlier tenures hold is out of date.
struct Wish {
    node: Arc<Node>,
    volume: VolumeId,
    key: ClientKey,
    /// Where it is asked about; the client's thread must not wait.
    runtime: tokio::runtime::Handle,
    /// What was said, if it was asked about.
    answer: Arc<Mutex<Option<Permission>>>,
}

impl fmt::Debug for Wish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wish").field("key", &self.key).field("answer", &self.answer).finish_non_exhaustive()
    }
}

impl Gate for Wish {
    fn may_change(&self) -> Permission {
        let mut answer = self.answer.lock().unwrap_or_else(PoisonError::into_inner);
        match *answer {
            // Asked again the next time: it may have changed by then.
            Some(Permission::Denied) => answer.take().unwrap_or(Permission::Denied),
            Some(known) => known,
            None => {
                *answer = Some(Permission::Pending);
                let (node, volume, key) = (Arc::clone(&self.node), self.volume, self.key);
                let told = Arc::clone(&self.answer);
                self.runtime.spawn(async move {
                    let given = claim(&node, volume, key).await;
                    let said = if given { Permission::Given } else { Permission::Denied };
                    *told.lock().unwrap_or_else(PoisonError::into_inner) = Some(said);
                    if let Some(handle) = node.handle(volume) {
                        handle.resume_client(key);
                    }
                });
                Permission::Pending
            }
        }
    }
}

/// Why a client may only read, whoever else is there.
fn is_reader(state: &ClusterState, volume: VolumeId, applicant: Applicant) -> Option<String> {
    let access = applicant.key.and_then(|key| state.security.as_ref()?.access(key, volume));
    if access == Some(Access::ReadOnly) {
        return Some("its client is allowed no more".into());
    }
    applicant.only_reads.then(|| "its client asked for no more".into())
}

/// Why a client may not write.
enum Turned {
    /// Another client has the volume, or it was evicted: that may change.
    Held(Held),
    /// Nobody can say, or there is nothing to write to.
    Away(ExportRefusal),
}

/// What a client learns that has to wait for another one.
struct Held {
    why: String,
    /// As whom it may read meanwhile, because the other one is at work.
    reader: Option<String>,
    /// Waiting a moment changes nothing: it reads already, or what it has read is out of date.
    at_once: bool,
}

/// Lets a client in: to write, unless another one has the volume; to read, if that is enough for it.
///
/// # Errors
/// Why not: who has it, or that nobody can say.
pub async fn admit(
    node: &Arc<Node>,
    volume: VolumeId,
    applicant: Applicant,
) -> Result<Box<dyn Admission>, ExportRefusal> {
    let state = node.state();
    if let Some(why) = is_reader(&state, volume, applicant) {
        let Some(record) = state.volumes.get(&volume) else {
            return Err(ExportRefusal::Unknown("the volume is gone".into()));
        };
        let client = applicant_name(&state, record, node.config.id, applicant);
        if let Some(why) =
            node.attachments.of(volume, |connected| connected.pause(record, &client, Instant::now()))
        {
            return Err(ExportRefusal::Policy(why));
        }
        return let_read(node, volume, applicant, client, why);
    }
    let give_up = Instant::now() + HOLDER_PATIENCE;
    loop {
        match try_admit(node, volume, applicant).await {
            Ok(ticket) => return Ok(Box::new(ticket)),
            Err(Turned::Away(refusal)) => return Err(refusal),
            Err(Turned::Held(held)) if Instant::now() < give_up && !held.at_once => {
                tokio::time::sleep(HOLDER_POLL).await;
            }
            Err(Turned::Held(Held { why, reader: Some(client), .. })) => {
                return let_read(node, volume, applicant, client, why);
            }
            Err(Turned::Held(held)) => return Err(ExportRefusal::Policy(held.why)),
        }
    }
}

/// Lets a client in that may only read, and is told why.
fn let_read(
    node: &Arc<Node>,
    volume: VolumeId,
    applicant: Applicant,
    client: String,
    why: String,
) -> Result<Box<dyn Admission>, ExportRefusal> {
    node.attachments
        .check_place_to_read(&client, node.config.nbd.connections)
        .map_err(ExportRefusal::Policy)?;
    let session = applicant.session.map(|session| session.id);
    let needs = applicant.key.map(|key| (key, Access::ReadOnly));
    let key = node.attachments.register(
        node,
        volume,
        Connection { needs, only_reads: true, ..Connection::new(client, session, false) },
    );
    let key = key.ok_or_else(|| ExportRefusal::Unknown("the volume is gone".into()))?;
    let grant = Grant { read_only: Some(why), ..Grant::default() };
    Ok(Box::new(Ticket::new(node, volume, key, grant, None)))
}

impl Ticket {
    fn new(
        node: &Arc<Node>,
        volume: VolumeId,
        key: ClientKey,
        grant: Grant,
        wish: Option<Arc<Wish>>,
    ) -> Self {
        // Until it is handed over, only its client ends it.
        Self { node: Arc::clone(node), volume, key, grant, wish, end: End::Client }
    }
}

/// Why a client that comes now would be let in to read and not to write. `None`: it may write, or is refused.
pub fn only_reads(
    node: &Node,
    state: &ClusterState,
    record: &VolumeRecord,
    applicant: Applicant,
) -> Option<String> {
    if let Some(why) = is_reader(state, record.id, applicant) {
        return Some(why);
    }
    match judge(node, state, record, applicant) {
        Err(Turned::Held(Held { why, reader: Some(_), .. })) => Some(why),
        _ => None,
    }
}

/// Who a client is that comes now, the tenure that it belongs to, and whether it holds the volume from the beginning.
fn judge(
    node: &Node,
    state: &ClusterState,
    record: &VolumeRecord,
    applicant: Applicant,
) -> Result<(String, Option<u64>, bool), Turned> {
    let session = applicant.session.map(|session| session.id);
    let host = applicant_name(state, record, node.config.id, applicant);
    // Nobody can tell a kernel that it may only read when it has a device that it may write to.
    let can_wait = applicant.replies != Replies::Simple;
    node.attachments.of(record.id, |connected| {
        let client = connected.name(record, session, applicant.tenure, host);
        let tenure = connected.tenure(record, session, applicant.tenure);
        // What it holds of an earlier tenure is old, whoever has the volume now. Who shares it knows better.
        let named = tenure.filter(|_| !record.shared);
        if let Some(why) = named.and_then(|mine| record.outlived(&client, mine)) {
            return Err(Turned::Away(ExportRefusal::Tenure(why)));
        }
        let now = Instant::now();
        if let Some(why) = connected.refusal(record, &client, now) {
            let may_read = can_wait && connected.pause(record, &client, now).is_none();
            let at_work = may_read && record.holder().is_some_and(|holder| connected.holds(holder));
            let at_once = at_work && connected.reads(&client);
            return Err(Turned::Held(Held { why, reader: at_work.then_some(client), at_once }));
        }
        // One that comes back to its attachment goes on to hold it, whether it writes soon or not.
        let comes_back = record.lets_in(&client) && (record.shared || !connected.holds(&client));
        let holds = !can_wait || comes_back || is_known_writer(state, record, &client, applicant);
        Ok((client, tenure, holds))
    })
}

/// True of a client that has written to the volume last, or whose certificate is for writing it. It may be a guest that
/// boots, and has only read so far.
fn is_known_writer(state: &ClusterState, record: &VolumeRecord, client: &str, applicant: Applicant) -> bool {
    let owner = applicant.key.and_then(|key| state.security.as_ref()?.owner(key));
    let wrote_last = record.tenure.as_ref().is_some_and(|tenure| tenure.client.as_deref() == Some(client));
    matches!(owner, Some(Owner::Client(..))) || (wrote_last && !record.is_unwritten())
}

async fn try_admit(node: &Arc<Node>, volume: VolumeId, applicant: Applicant) -> Result<Ticket, Turned> {
    let gate = node.attachments.of(volume, |connected| Arc::clone(&connected.gate));
    let _turn = gate.lock().await;
    let state = node.state();
    // What was applied is enforced before anybody else is let in.
    node.attachments.follow(node, &state);
    let record = find(&state, volume)?;
    let (client, tenure, writes) = judge(node, &state, record, applicant)?;
    let session = applicant.session.map(|session| session.id);
    if writes {
        settle_on(node, record, &client, tenure, false).await?;
    }
    let needs = applicant.key.map(|key| (key, Access::ReadWrite));
    let connection = Connection { needs, ..Connection::new(client.clone(), session, writes) };
    let Some(key) = node.attachments.register(node, volume, connection) else {
        let why = format!("volume {} was detached from {client} just now", record.name);
        return Err(Turned::Held(Held { why, reader: None, at_once: false }));
    };
    let unwritten = || node.state().volumes.get(&volume).is_some_and(VolumeRecord::is_unwritten);
    let wish = (!writes || unwritten()).then(|| {
        let (node, runtime) = (Arc::clone(node), tokio::runtime::Handle::current());
        Arc::new(Wish { node, volume, key, runtime, answer: Arc::default() })
    });
    let tenure = node.attachments.connection(volume, key).and_then(|connection| connection.tenure);
    Ok(Ticket::new(node, volume, key, Grant { tenure, read_only: None }, wish))
}

fn find(state: &ClusterState, volume: VolumeId) -> Result<&VolumeRecord, Turned> {
    let gone = || Turned::Away(ExportRefusal::Unknown("the volume is gone".into()));
    state.volumes.get(&volume).ok_or_else(gone)
}

/// Has a client attached that may write as things are, unless it is, or nobody has to be. `writes`: it is about to.
async fn settle_on(
    node: &Node,
    record: &VolumeRecord,
    client: &str,
    tenure: Option<u64>,
    writes: bool,
) -> Result<(), Turned> {
    let in_doubt = node.attachments.of(record.id, |connected| connected.in_doubt);
    let is_first = writes && record.is_unwritten();
    if !record.lets_in(client) || is_first || (in_doubt && !record.shared) {
        let attached = attach(node, record, client, tenure, writes).await;
        attached.map_err(|why| Turned::Away(ExportRefusal::Policy(why)))?;
        node.attachments.follow(node, &node.state());
    }
    Ok(())
}

/// Asks for a connection that was let in whether it may write. True: it may from now on.
async fn claim(node: &Arc<Node>, volume: VolumeId, key: ClientKey) -> bool {
    let give_up = Instant::now() + HOLDER_PATIENCE;
    loop {
        match try_claim(node, volume, key).await {
            Ok(()) => return true,
            Err(Turned::Held(held)) if Instant::now() < give_up && !held.at_once => {
                tokio::time::sleep(HOLDER_POLL).await;
            }
            Err(Turned::Held(held)) => {
                tracing::info!("a client that was let in before may not write now: {}", held.why);
                return false;
            }
            // Its connection is closed when that takes too long [R24].
            Err(Turned::Away(_)) if node.attachments.connection(volume, key).is_some() => {
                tokio::time::sleep(AGREE_PAUSE).await;
            }
            Err(Turned::Away(_)) => return false,
        }
    }
}

async fn try_claim(node: &Node, volume: VolumeId, key: ClientKey) -> Result<(), Turned> {
    let gate = node.attachments.of(volume, |connected| Arc::clone(&connected.gate));
    let _turn = gate.lock().await;
    let state = node.state();
    node.attachments.follow(node, &state);
    let record = find(&state, volume)?;
    let gone = || Turned::Away(ExportRefusal::Policy("its connection is closed".into()));
    let connection = node.attachments.connection(volume, key).ok_or_else(gone)?;
    // One that may write already has to ask in a new tenure all the same.
    let (client, outdated) = (connection.client, connection.outdated && !connection.writes);
    let held = |why| Turned::Held(Held { why, reader: None, at_once: outdated });
    if outdated && !record.shared {
        return Err(held(format!(
            "another client host was let in to write to volume {} since {client} connected; what {client} has read may \
             be out of date, so it has to connect again",
            record.name
        )));
    }
    let refusal = node.attachments.of(volume, |connected| connected.refusal(record, &client, Instant::now()));
    refusal.map_or(Ok(()), |why| Err(held(why)))?;
    settle_on(node, record, &client, None, true).await?;
    let may = node.attachments.of(volume, |connected| {
        // Read with the lock held, as when a connection is registered.
        let state = node.state();
        state.volumes.get(&volume).is_some_and(|v| v.lets_in(&client)) && connected.let_write(key)
    });
    if may { Ok(()) } else { Err(held(format!("volume {} was detached just now", record.name))) }
}

/// Asks for an attachment, for that of its holder to be ended first, and waits until both show here. `tenure`: the one
/// that the client belongs to, if it says so. `writes`: it is about to.
async fn attach(
    node: &Node,
    record: &VolumeRecord,
    client: &str,
    tenure: Option<u64>,
    writes: bool,
) -> Result<(), String> {
    if let Some(holder) = record.attached.as_ref().filter(|held| held.client != client) {
        detach(node, record, holder).await?;
    }
    let attached = change(node, attach_op(record, client, node.me(), tenure, writes)).await;
    let told = node.attachments.of(record.id, |connected| {
        match attached {
            // Whatever was on its way before comes too late now.
            Ok(()) => connected.in_doubt = false,
            // It may have been agreed on all the same; then nobody is to wait for this client.
            Err(_) => connected.never_came(client, Instant::now()),
        }
        connected.told.replace(client.to_owned())
    });
    // Once for each client: one that comes and goes all day must not be all that the events tell.
    if attached.is_ok() && told.as_deref() != Some(client) {
        let text = format!("attached by {client}");
        node.events.record(Some(&record.name), NewEvent::new("attached", text));
    }
    attached
}

/// Nodes of the first release cannot read a command that tells of tenures; with them there are none.
fn attach_op(
    record: &VolumeRecord,
    client: &str,
    by: Member,
    tenure: Option<u64>,
    writes: bool,
) -> ClusterOp {
    let counted = record.tenure.is_some();
    let (tenure, writes) = (tenure.filter(|_| counted), writes && counted);
    ClusterOp::Attach { volume: record.id, client: client.to_owned(), by, tenure, writes }
}

async fn detach(node: &Node, record: &VolumeRecord, attachment: &Attachment) -> Result<(), String> {
    let op = ClusterOp::Detach { volume: record.id, attachment: attachment.clone(), by: node.me() };
    node.attachments.of(record.id, |connected| connected.in_doubt = true);
    let detached = change(node, op).await;
    if detached.is_ok() {
        node.attachments.of(record.id, |connected| connected.in_doubt = false);
    }
    detached
}

/// Has a command applied, here too.
async fn change(node: &Node, op: ClusterOp) -> Result<(), String> {
    let index = match node.control.submit(op).await {
        Ok(Applied::Done { index, .. }) => index,
        Ok(Applied::Refused(why)) | Err(SubmitError::Refused(why)) => return Err(why),
        Err(error) => return Err(format!("the attachment cannot be agreed on: {error}; try again")),
    };
    if !node.applied(index, STATE_PATIENCE).await {
        return Err("the attachment does not show here yet; try again".to_string());
    }
    Ok(())
}

/// Brings what is on record of a volume served here in line with who is connected: ends the attachment of a client that
/// has been gone for a while (if another client comes sooner, that one has it ended), and records the one that was left
/// when the volume was shared no more.
async fn settle(node: &Node, volume: VolumeId) {
    let gate = node.attachments.of(volume, |connected| Arc::clone(&connected.gate));
    let _turn = gate.lock().await;
    let (state, me) = (node.state(), node.me());
    let Some(record) = state.volumes.get(&volume).filter(|v| v.primary == Some(me)) else { return };
    if node.is_stopping() {
        return;
    }
    // Who has to learn its tenure is recorded when it is back.
    node.attachments.follow(node, &state);
    let Some(attachment) = &record.attached else {
        let alone = node.attachments.of(volume, |connected| connected.unrecorded(record).map(str::to_owned));
        if let Some(client) = alone
            && let Err(why) = attach(node, record, &client, None, true).await
        {
            tracing::debug!(volume = record.name, client, "an attachment cannot be recorded yet: {why}");
        }
        return;
    };
    let Some(before) = Instant::now().checked_sub(DETACH_DELAY) else { return };
    if !node.attachments.of(volume, |connected| connected.is_over(&attachment.client, before)) {
        return;
    }
    // Asked for again by the next sweep: without a quorum, or by another primary.
    if let Err(why) = detach(node, record, attachment).await {
        tracing::debug!(
            volume = record.name,
            client = attachment.client,
            "an attachment cannot end yet: {why}"
        );
    }
}

/// Keeps what is on record of attachments in line with who is connected, until the task is dropped.
pub async fn sweep(node: Arc<Node>) {
    let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = node.attachments.unrecorded.notified() => {}
        }
        let state = node.state();
        for record in state.volumes.values().filter(|v| !v.shared && v.primary == Some(node.me())) {
            settle(&node, record.id).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_engine::control::Tenure;

    use super::*;
    use crate::node::status::tests::record;

    #[test]
    fn a_tenure_is_told_of_only_where_all_nodes_know_tenures() {
        for present in [None, Some(Tenure { number: 4, client: None, written: 4 })] {
            let record = VolumeRecord { tenure: present, ..record() };
            let op = attach_op(&record, "a", record.primary.unwrap(), Some(4), true);
            let ClusterOp::Attach { tenure, writes, .. } = op else { panic!("another command") };
            let present = record.tenure.map(|present| present.number);
            assert_eq!((tenure, writes), (present, present.is_some()));
        }
    }
}
