//! The interface through which other threads talk to a volume.
//!
//! A [`VolumeHandle`] puts commands into a mailbox and wakes the volume through its reactor's inbox. The volume takes
//! all commands at each wake-up. The mailbox's lock is held only briefly, and never during a wait. Commands come from
//! the control plane and from negotiated connections, not from individual requests. The number of client connections in
//! the mailbox is limited, because anybody on the network can cause these commands.
//!
//! A lease does not wake an idle volume. The lease stays in the mailbox, and the volume reads the mailbox first when
//! something else wakes it.
//!
//! Never does: waiting for the reactor (except in [`VolumeHandle::wait_stopped`]).

use std::collections::VecDeque;
use std::num::NonZero;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use blkrepl_core::replica::{CommandError, Event, Lease, Verified, VerifyMode};
use blkrepl_core::types::{
    BlockIndex, BlockRange, ConfigView, LogIndex, Member, Nanos, NodeId, Proposal, ProposalId,
    ProposalOutcome, ReplicaReport, ReplicaStatus, Store,
};
use blkrepl_core::wire::Established;
use blkrepl_snapshots::{Answer, Command, Inventory, Notice, SnapshotError};
use blkrepl_tls::Channel;

use crate::client::{ClientKey, CloseReason, NegotiatedClient};
use crate::clock::boot_time;
use crate::inbox::{Inbox, lock};
use crate::meters::Meters;
use crate::ring::Owner;

/// Most client connections that wait in the mailbox; further connections are closed unanswered.
pub const CONNECTIONS_WAITING_MAX: usize = 256;
/// How long the reactor may leave a client connection unread before it closes the connection [R24]. This is less than
/// the 30 s after which NBD clients commonly time a request out. Connections of a client session are exempt.
pub const UNREAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes of buffers that are registered with the ring, if the limit on locked memory allows.
const REGISTERED_BYTES: usize = 16 << 20;

/// Callbacks from a volume to the rest of its node. They run on the reactor's thread, so they must never block: they
/// may, for example, send on a channel or set a flag. Only dropping the hooks may block.
pub trait VolumeHooks: Send + 'static {
    /// Submits a proposal to the control plane; the outcome comes back through [`VolumeHandle::proposal_outcome`].
    fn propose(&mut self, proposal: Proposal);
    /// Reports an event of the core.
    fn event(&mut self, event: Event);
    /// Reports that the session to `node` has ended and has not been replaced, so that the node can reconnect.
    fn session_lost(&mut self, node: NodeId);
    /// Reports that TLS rejected data on a connection, and that the connection is closed. `reason` names the metric
    /// that counts such failures, and `text` describes this failure.
    fn refused(&mut self, reason: &'static str, text: &str);
    /// Reports that the volume has published a changed status.
    fn status_changed(&mut self, status: Arc<ReplicaStatus>);
    /// Reports what has happened to the volume's snapshots without a command.
    fn snapshot_notice(&mut self, _notice: Notice) {}
    /// True once every node of the cluster reads version 2 of the store.
    fn has_store_2(&self) -> bool {
        false
    }
}

/// Settings of a volume, and of the reactor that runs it.
#[derive(Clone, Debug)]
pub struct ReactorOptions {
    /// The volume's name, for logs.
    pub name: String,
    /// The number of entries in the ring's submission queue.
    pub ring_entries: u32,
    /// Bytes of buffers to register with the ring; 0: none.
    pub registered_bytes: usize,
    /// Most reactors for the volumes on the same disks. `None`: one for each processor.
    pub reactors_max: Option<NonZero<usize>>,
    /// How long the reactor may leave a client connection without a client session unread before it closes the
    /// connection [R24].
    pub unread_max: Duration,
    /// How long a client connection may be idle, with nothing in flight, before it is closed. `None`: for ever.
    pub idle_max: Option<Duration>,
}

impl ReactorOptions {
    /// The defaults, for a volume of this name.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ring_entries: crate::ring::RING_ENTRIES,
            registered_bytes: REGISTERED_BYTES,
            reactors_max: None,
            unread_max: UNREAD_TIMEOUT,
            idle_max: None,
        }
    }
}

/// A callback that gets the answer to an operator's command. Called once, and must not block the reactor.
pub type CommandReply = Box<dyn FnOnce(Result<(), CommandError>) + Send>;

/// A callback that gets the answer to [`VolumeHandle::begin_force`]. Called once, and must not block the reactor.
pub type ForceReply = Box<dyn FnOnce(Result<ReplicaReport, CommandError>) + Send>;

/// A callback that gets the answer to [`VolumeHandle::verify`]. Must not block the reactor.
pub(super) type VerifyReply = Box<dyn FnOnce(Result<Verified, CommandError>) + Send>;

/// Gets the bad blocks that are being accepted.
pub(super) type AcceptReply = Box<dyn FnOnce(Result<Vec<BlockRange>, CommandError>) + Send>;

/// A callback that gets the answer to [`VolumeHandle::snapshots`]. Must not block the reactor.
pub(super) type SnapshotReply = Box<dyn FnOnce(Result<Answer, SnapshotError>) + Send>;

/// A callback that begins to dial a link to the node at the other end of a session, on the same network path, and later
/// hands it to [`VolumeHandle::link_connected`]. Must not block the reactor.
pub type DialLink = Box<dyn Fn() + Send>;

/// What other threads ask of a volume.
pub(super) enum VolumeCommand {
    Config(Box<ConfigView>),
    Lease(Lease),
    Proposal(ProposalId, ProposalOutcome),
    Peer(Established, Channel, Option<DialLink>),
    Link(Established, Channel),
    Client(Box<NegotiatedClient>),
    EndClients(Vec<ClientKey>),
    ResumeClient(ClientKey),
    Move(NodeId, CommandReply),
    Demote(CommandReply),
    Removal(NodeId, CommandReply),
    Force(bool, ForceReply),
    EndForce,
    ResyncTurns(Vec<(NodeId, u8)>),
    Grow(u64, CommandReply),
    Store(Option<Store>, CommandReply),
    Snapshots(Command, SnapshotReply),
    Verify(Vec<BlockRange>, VerifyMode, VerifyReply),
    Accept(AcceptReply),
    Offer(BlockIndex, Vec<u8>),
    AllowHashes,
    Ended(Member),
    Stop,
}

#[derive(Default)]
struct Mailbox {
    commands: VecDeque<VolumeCommand>,
    clients: usize,
    /// The volume is idle. A lease need not wake it, because it reads the mailbox after any wake-up.
    is_idle: bool,
    /// The log index of the last config that was queued.
    config: Option<LogIndex>,
    /// `AllowHashes` was queued.
    may_hash: bool,
    /// The expiry time of the last lease that was queued.
    lease_until: Nanos,
    /// The volume accepts no more commands.
    closed: bool,
}

/// The state that a volume shares with its [`VolumeHandle`]s.
pub(super) struct Shared {
    name: String,
    mailbox: Mutex<Mailbox>,
    status: Mutex<Option<Arc<ReplicaStatus>>>,
    inventory: Mutex<Option<Arc<Inventory>>>,
    stopped: Mutex<bool>,
    stopped_changed: Condvar,
    inbox: Arc<Inbox>,
    /// The volume's number in its reactor.
    owner: Owner,
    pub(super) meters: Arc<Meters>,
}

impl Shared {
    pub(super) fn new(name: &str, inbox: Arc<Inbox>, owner: Owner) -> Self {
        Self {
            name: name.to_owned(),
            mailbox: Mutex::default(),
            status: Mutex::new(None),
            inventory: Mutex::new(None),
            stopped: Mutex::new(false),
            stopped_changed: Condvar::new(),
            inbox,
            owner,
            meters: Arc::default(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Makes the reactor give the volume a turn.
    pub(super) fn wake(&self) {
        self.inbox.wake(self.owner);
    }

    /// Marks the volume as idle: leases do not wake it until it next calls [`Self::take`].
    pub(super) fn rest(&self) {
        lock(&self.mailbox).is_idle = true;
    }

    /// Takes everything in the mailbox.
    pub(super) fn take(&self) -> VecDeque<VolumeCommand> {
        let mut mailbox = lock(&self.mailbox);
        mailbox.clients = 0;
        mailbox.is_idle = false;
        std::mem::take(&mut mailbox.commands)
    }

    /// Closes the mailbox: queued commands are refused or dropped, and so are all later commands.
    pub(super) fn close(&self) {
        let left = {
            let mut mailbox = lock(&self.mailbox);
            mailbox.closed = true;
            std::mem::take(&mut mailbox.commands)
        };
        left.into_iter().for_each(|command| refuse(command, &self.name, CloseReason::Server));
    }

    /// Closes the mailbox, and wakes the callers of [`VolumeHandle::wait_stopped`]. Called after the volume's files are
    /// dropped.
    pub(super) fn ended(&self) {
        self.close();
        *lock(&self.stopped) = true;
        self.stopped_changed.notify_all();
    }

    /// Stores the status that [`VolumeHandle::status`] returns.
    pub(super) fn publish(&self, status: Arc<ReplicaStatus>) {
        *lock(&self.status) = Some(status);
    }

    /// Stores what [`VolumeHandle::inventory`] returns.
    pub(super) fn publish_inventory(&self, inventory: Option<Arc<Inventory>>) {
        *lock(&self.inventory) = inventory;
    }

    /// The published status.
    pub(super) fn status(&self) -> Option<Arc<ReplicaStatus>> {
        lock(&self.status).clone()
    }
}

/// Refuses a command that the volume will not carry out. Connections are closed by being dropped.
fn refuse(command: VolumeCommand, name: &str, end: CloseReason) {
    let stopped = CommandError::Stopped(name.to_owned());
    match command {
        VolumeCommand::Move(_, reply)
        | VolumeCommand::Demote(reply)
        | VolumeCommand::Removal(_, reply)
        | VolumeCommand::Store(_, reply)
        | VolumeCommand::Grow(_, reply) => reply(Err(stopped)),
        VolumeCommand::Snapshots(_, reply) => reply(Err(SnapshotError::NoStore)),
        VolumeCommand::Force(_, reply) => reply(Err(stopped)),
        VolumeCommand::Verify(_, _, reply) => reply(Err(stopped)),
        VolumeCommand::Client(mut client) => client.protocol.closed(end),
        _ => {}
    }
}

/// A handle to a volume that runs in a reactor. Cheap to clone. Dropping all handles does not stop the volume.
#[derive(Clone)]
pub struct VolumeHandle {
    pub(super) shared: Arc<Shared>,
}

impl std::fmt::Debug for VolumeHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VolumeHandle").field("name", &self.shared.name).finish_non_exhaustive()
    }
}

impl VolumeHandle {
    fn send(&self, command: VolumeCommand) {
        let is_client = matches!(command, VolumeCommand::Client(_));
        let refused = {
            let mut mailbox = lock(&self.shared.mailbox);
            if mailbox.closed || (is_client && mailbox.clients >= CONNECTIONS_WAITING_MAX) {
                Some((command, if mailbox.closed { CloseReason::Server } else { CloseReason::Full }))
            } else {
                mailbox.clients += usize::from(is_client);
                mailbox.commands.push_back(command);
                None
            }
        };
        match refused {
            Some((command, end)) => refuse(command, &self.shared.name, end),
            None => self.shared.wake(),
        }
    }

    /// Delivers a config that was committed and applied on this node. Configs may repeat, but must come in order. Only
    /// a new config wakes the volume.
    pub fn config(&self, config: ConfigView) {
        if lock(&self.shared.mailbox).config.replace(config.index) != Some(config.index) {
            self.send(VolumeCommand::Config(Box::new(config)));
        }
    }

    /// Delivers a lease that was granted to this node and covers this volume.
    pub fn lease(&self, lease: Lease) {
        let mut mailbox = lock(&self.shared.mailbox);
        mailbox.lease_until = lease.until;
        if mailbox.is_idle {
            mailbox.commands.pop_back_if(|last| matches!(last, VolumeCommand::Lease(_)));
            return mailbox.commands.push_back(VolumeCommand::Lease(lease));
        }
        drop(mailbox);
        self.send(VolumeCommand::Lease(lease));
    }

    /// Delivers the outcome of a proposal. The config that reflects the proposal must have been delivered before.
    pub fn proposal_outcome(&self, id: ProposalId, outcome: ProposalOutcome) {
        self.send(VolumeCommand::Proposal(id, outcome));
    }

    /// Hands over a connection to a peer that has completed its handshake, so that the next byte starts a frame. The
    /// connection replaces any older session to the same node. The volume switches non-blocking mode off and
    /// TCP_NODELAY on.
    pub fn peer_connected(&self, peer: Established, socket: impl Into<Channel>) {
        self.send(VolumeCommand::Peer(peer, socket.into(), None));
    }

    /// Like [`Self::peer_connected`], for a connection that this node has dialed.
    pub fn peer_dialed(&self, peer: Established, socket: impl Into<Channel>, dial_link: DialLink) {
        self.send(VolumeCommand::Peer(peer, socket.into(), Some(dial_link)));
    }

    /// Hands the volume's reactor a connection that has completed the handshake of a link.
    pub fn link_connected(&self, peer: Established, socket: impl Into<Channel>) {
        self.send(VolumeCommand::Link(peer, socket.into()));
    }

    /// Hands over a negotiated client connection. It is closed unanswered if there are too many connections.
    pub fn client_connected(&self, client: NegotiatedClient) {
        self.send(VolumeCommand::Client(Box::new(client)));
    }

    /// Closes these connections without answering, including any that was handed over earlier and still waits in the
    /// mailbox. Requests that the volume has already taken from them may still be carried out, but before any
    /// overlapping request of a connection that is handed over later.
    pub fn end_clients(&self, clients: Vec<ClientKey>) {
        self.send(VolumeCommand::EndClients(clients));
    }

    /// Reports that it has been decided whether this client may change the volume
    /// ([`Permission::Pending`](crate::client::Permission::Pending)). If its connection is open, reading resumes.
    pub fn resume_client(&self, client: ClientKey) {
        self.send(VolumeCommand::ResumeClient(client));
    }

    /// Begins to hand the primary role to `to`. `reply` tells whether the move began; the config shows when it is
    /// complete.
    pub fn begin_move(&self, to: NodeId, reply: impl FnOnce(Result<(), CommandError>) + Send + 'static) {
        self.send(VolumeCommand::Move(to, Box::new(reply)));
    }

    /// Begins to give the primary role up. `reply` as in [`Self::begin_move`].
    pub fn begin_demote(&self, reply: impl FnOnce(Result<(), CommandError>) + Send + 'static) {
        self.send(VolumeCommand::Demote(Box::new(reply)));
    }

    /// Begins to remove the member on `node` from the in-sync set and its replica from the volume, in one change. Call
    /// it on the primary. `reply` as in [`Self::begin_move`]. If another change commits first, the removal is void.
    pub fn begin_removal(&self, node: NodeId, reply: impl FnOnce(Result<(), CommandError>) + Send + 'static) {
        self.send(VolumeCommand::Removal(node, Box::new(reply)));
    }

    /// Keeps this replica unchanged, for 30 s at most, for a forced promotion that is about to be proposed. `reply`
    /// gets the replica's state, or why it cannot be promoted. `discard_inconsistent`: also accept a replica whose
    /// resync is unfinished.
    pub fn begin_force(
        &self,
        discard_inconsistent: bool,
        reply: impl FnOnce(Result<ReplicaReport, CommandError>) + Send + 'static,
    ) {
        self.send(VolumeCommand::Force(discard_inconsistent, Box::new(reply)));
    }

    /// Reports that the forced promotion was refused, so that resyncs may begin again.
    pub fn end_force(&self) {
        self.send(VolumeCommand::EndForce);
    }

    /// Begins to prepare the replicas for the volume's growth to `size` bytes. `reply` tells whether the preparation
    /// began, and the status shows its progress.
    pub fn begin_grow(&self, size: u64, reply: impl FnOnce(Result<(), CommandError>) + Send + 'static) {
        self.send(VolumeCommand::Grow(size, Box::new(reply)));
    }

    /// Begins to prepare this replica for a new or larger store; `None` ends a preparation that is not committed.
    /// `reply` tells whether the preparation began, and the status shows its progress.
    pub fn begin_store(
        &self,
        store: Option<Store>,
        reply: impl FnOnce(Result<(), CommandError>) + Send + 'static,
    ) {
        self.send(VolumeCommand::Store(store, Box::new(reply)));
    }

    /// Gives a command about snapshots to the primary. `reply` is called once.
    pub fn snapshots(
        &self,
        command: Command,
        reply: impl FnOnce(Result<Answer, SnapshotError>) + Send + 'static,
    ) {
        self.send(VolumeCommand::Snapshots(command, Box::new(reply)));
    }

    /// The snapshots and bookmarks of the volume: at most 50 ms old, and never older than the answer to a command.
    /// `None` unless this replica is primary and has read its store.
    #[must_use]
    pub fn inventory(&self) -> Option<Arc<Inventory>> {
        lock(&self.shared.inventory).clone()
    }

    /// Compares blocks with the other members for a second or so, and repairs them as `mode` says. Call it on the
    /// primary. `reply` gets the result, or why the pass cannot begin; `reply` is dropped without a call if the volume
    /// stops during the pass.
    pub fn verify(
        &self,
        ranges: Vec<BlockRange>,
        mode: VerifyMode,
        reply: impl FnOnce(Result<Verified, CommandError>) + Send + 'static,
    ) {
        self.send(VolumeCommand::Verify(ranges, mode, Box::new(reply)));
    }

    /// Begins to make the content of the primary's bad blocks the volume's content. `reply` gets these blocks.
    pub fn accept(&self, reply: impl FnOnce(Result<Vec<BlockRange>, CommandError>) + Send + 'static) {
        self.send(VolumeCommand::Accept(Box::new(reply)));
    }

    /// Offers the primary the content of one bad block. The block is healed if the content has the recorded sum.
    pub fn offer(&self, block: BlockIndex, content: Vec<u8>) {
        self.send(VolumeCommand::Offer(block, content));
    }

    /// Tells the replica that the process of a peer has ended.
    pub fn peer_ended(&self, ended: Member) {
        self.send(VolumeCommand::Ended(ended));
    }

    /// Lets the replica record hashes as its sums. Only the first call wakes the volume.
    pub fn allow_hashes(&self) {
        if !std::mem::replace(&mut lock(&self.shared.mailbox).may_hash, true) {
            self.send(VolumeCommand::AllowHashes);
        }
    }

    /// Sets which resyncs of this volume may run: each target's node, with its shares of the resync window. Until the
    /// first call, every resync may run.
    pub fn set_resync_turns(&self, turns: Vec<(NodeId, u8)>) {
        self.send(VolumeCommand::ResyncTurns(turns));
    }

    /// Begins a clean stop: flush, mark clean, close everything.
    pub fn stop(&self) {
        self.send(VolumeCommand::Stop);
    }

    /// The latest published status: at most 50 ms old, and never older than the last change of role, health
    /// or serving.
    #[must_use]
    pub fn status(&self) -> Arc<ReplicaStatus> {
        let status = self.shared.status().expect("published before the handle is given out");
        let mailbox = lock(&self.shared.mailbox);
        // An idle volume does not wake when the lease expires, so the published status may still say that
        // the volume is served.
        let lapsed = status.serving && mailbox.is_idle && mailbox.lease_until <= boot_time();
        drop(mailbox);
        if lapsed { Arc::new(ReplicaStatus { serving: false, ..(*status).clone() }) } else { status }
    }

    /// The volume's live counters and histograms.
    #[must_use]
    pub fn meters(&self) -> &Arc<Meters> {
        &self.shared.meters
    }

    /// True once the volume has ended: stopped cleanly, or failed (then the status says why).
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        *lock(&self.shared.stopped)
    }

    /// Waits until the volume has ended, and returns false if that takes longer than `limit`. The volume's
    /// files are then closed and unlocked, unless I/O on them still hangs in the kernel. Blocks, so do not call it from
    /// async code.
    #[must_use]
    pub fn wait_stopped(&self, limit: Duration) -> bool {
        let end = Instant::now() + limit;
        let mut stopped = lock(&self.shared.stopped);
        while !*stopped {
            let Some(left) = end.checked_duration_since(Instant::now()) else { return false };
            let waited = self.shared.stopped_changed.wait_timeout(stopped, left);
            stopped = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        true
    }
}
