//! One volume's part in its reactor's event loop: take completions, feed the core, carry out the core's outputs.
//!
//! The `now` for each input of the core is read after that input's completion was reaped [R27]. The completions of a
//! turn share one reading of the clock, and one batch of the core.
//!
//! Within a turn, the volume first closes the clients that have shut down [R24]. Then it handles the mailbox (which
//! brings new connections), the other completions in their order, and the tick. Finally it submits all replies and
//! frames together.
//!
//! If the core breaks an invariant (or the ring fails), the volume stops: it answers no more requests, closes every
//! socket, and its last status says that it is unhealthy and why. The other volumes of the process go on.
//!
//! Never does: blocking calls, or deciding anything about replication.

mod life;
mod snapshots;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::{
    CHUNK_BLOCKS, ClientError, ClientInput, ClientOp, ClientRequest, ConnId, Cookie, DiskDone, DiskResult,
    Output, PeerInput, ReplyData,
};
use blkrepl_core::types::{Nanos, ReplicaStatus};
use blkrepl_core::wire::{Established, SessionId};
use blkrepl_snapshots::{Copier, Ticket};
use blkrepl_storage::VolumeFiles;
use blkrepl_tls::Channel;

use crate::client::{ClientKey, CloseReason, NegotiatedClient};
use crate::clients::{Clients, Parsed};
use crate::clock::boot_time;
use crate::core::Core;
use crate::disk::Disk;
use crate::handle::{
    DialLink, ReactorOptions, Shared, SnapshotReply, VerifyReply, VolumeCommand, VolumeHooks,
};
use crate::links::Links;
use crate::meters::Stopwatch;
use crate::peers::PeerSessions;
use crate::ring::{Hold, Io, RingCompletion, RingToken};
use crate::socket::{Broken, prepare_socket};
use crate::ublk::Queues;
pub(super) use life::{Needs, Tenant, guarded};

/// Minimum interval between status updates, unless role, serving, health, state, epoch or the number of bad blocks
/// change, a verification pass ends, or the volume becomes idle.
const STATUS_INTERVAL: Duration = Duration::from_millis(50);

/// After a request has ended a rest, the timers that are overdue wait so long, to keep out of that request's way.
const WAKING_TIME: Duration = Duration::from_millis(5);

/// Once a turn of the reactor has lasted this long, each volume hashes only [`CHUNK_BLOCKS`] in it. Hashing a
/// whole resync window at once can take a starved reactor longer than the peer timeout, and then no resync ever ends.
pub(super) const HASHING_TIME: Duration = Duration::from_millis(5);

/// The files, hooks and options that a volume starts with.
pub(super) struct VolumeParts {
    pub(super) files: VolumeFiles,
    pub(super) hooks: Box<dyn VolumeHooks>,
    pub(super) shared: Arc<Shared>,
    pub(super) options: ReactorOptions,
}

/// An input for the core that has arisen while the core's outputs were carried out.
enum Input {
    /// The next piece of a request.
    Request(ClientRequest),
    Closed(ConnId),
    Down(SessionId),
}

/// The last published status, and whether a newer status is due.
struct StatusBoard {
    last: Arc<ReplicaStatus>,
    at: Nanos,
    /// The status may have changed since it was last published.
    touched: bool,
    /// Role, health or serving may have changed, so the status must be checked before the event loop waits again.
    urgent: bool,
}

/// A running volume, owned by its reactor's thread.
pub(super) struct Volume<C> {
    core: C,
    copier: Copier,
    /// The callbacks for the commands that the copier has not answered yet.
    tickets: BTreeMap<Ticket, SnapshotReply>,
    next_ticket: u64,
    io: Io,
    disk: Disk,
    clients: Clients,
    peers: PeerSessions,
    watch: Stopwatch,
    hooks: Box<dyn VolumeHooks>,
    shared: Arc<Shared>,
    pending: VecDeque<Input>,
    board: StatusBoard,
    stopped: bool,
    /// The callback for the verification pass in progress.
    verifying: Option<VerifyReply>,
    /// The volume was idle when the reactor began to wait.
    rests: bool,
    /// When a completion last ended a rest.
    woke: Nanos,
    /// The time of the next tick, as of when the reactor began to wait.
    due: Option<Nanos>,
    /// When the event loop last began to wait. Used only by the deliberate fault `Mutation::R27` [R27].
    began: Nanos,
}

impl<C: Core> Volume<C> {
    /// Creates the core, and publishes the first status.
    pub(super) fn new(
        make_core: impl FnOnce(Nanos) -> C,
        parts: VolumeParts,
        mut io: Io,
        links: Rc<RefCell<Links>>,
        queues: Rc<RefCell<Queues>>,
    ) -> Self {
        let VolumeParts { files, mut hooks, shared, options } = parts;
        let mailbox = Arc::clone(&shared);
        let disk = Disk::new(files, Arc::new(move || mailbox.wake()), Arc::clone(&shared.meters));
        let now = boot_time();
        io.now = now;
        let core = make_core(now);
        let last = Arc::new(core.status());
        shared.publish(Arc::clone(&last));
        hooks.status_changed(Arc::clone(&last));
        Self {
            core,
            copier: Copier::default(),
            tickets: BTreeMap::new(),
            next_ticket: 0,
            io,
            clients: Clients::new(
                disk.geometry(),
                options.unread_max,
                options.idle_max,
                Arc::clone(&shared.meters),
                queues,
            ),
            peers: PeerSessions::new(disk.geometry(), links),
            watch: Stopwatch::new(Arc::clone(&shared.meters)),
            disk,
            hooks,
            shared,
            pending: VecDeque::new(),
            board: StatusBoard { last, at: now, touched: true, urgent: true },
            stopped: false,
            verifying: None,
            rests: false,
            woke: Nanos(0),
            due: None,
            began: now,
        }
    }

    /// One turn: handles the volume's completions, and submits what follows from them. `woken`: another thread or the
    /// volume's timer has asked for this turn. `reaped`: a time after the completions were reaped.
    fn turn(&mut self, done: &mut Vec<RingCompletion>, woken: bool, reaped: Nanos) -> Needs {
        self.set_time(reaped);
        self.handle(done, woken);
        if woken && self.due.is_some_and(|at| at <= boot_time()) {
            self.tick();
        }
        if self.disk.last_unhashed().is_some() {
            self.hash_until(reaped.after(HASHING_TIME));
        }
        self.pump_copier();
        let now = self.io.now;
        let quiet = self.clients.flush(&mut self.io) + self.peers.flush(&mut self.io);
        let quiet = if self.clients.any_waiting() { 0 } else { quiet };
        let has_rested = std::mem::replace(&mut self.rests, self.core.is_idle());
        if has_rested && !self.rests && !woken {
            // The request is submitted first. A decisive change of the status follows in the next turn.
            self.woke = now;
            self.board.at = now;
            self.board.touched = true;
        } else {
            self.publish(now, self.rests);
        }
        let awake = self.woke.after(WAKING_TIME);
        let of_core = self.core.poll_deadline();
        let others = self.other_deadline();
        self.due = Nanos::earlier(of_core, others).map(|due| due.max(awake));
        if mutated(Mutation::R27) {
            self.began = boot_time();
        }
        if self.rests {
            self.shared.rest();
            self.disk.rest();
        }
        let only_pings = self.rests && !self.core.keeps_intents();
        let (deadline, ping) = if only_pings { (others, of_core) } else { (self.due, None) };
        Needs { quiet, deadline, rests: self.rests, ping }
    }

    /// Hashes the reads of a resync or a verification, and leaves to the next turn what remains at `end`.
    #[cold]
    fn hash_until(&mut self, end: Nanos) {
        // Blocks count, not reads: scattered blocks come in small reads, and must not get a smaller share.
        let mut blocks = 0;
        while let Some(done) = self.disk.hash_next(&mut self.io) {
            if let Ok(DiskResult::Read { hashes, .. }) = &done.result {
                blocks += hashes.len() as u64;
            }
            self.give_done(done);
            self.settle();
            if blocks >= CHUNK_BLOCKS && self.disk.last_unhashed().is_some() && boot_time() >= end {
                self.shared.wake();
                break;
            }
        }
        self.end_batch();
    }

    /// The earliest timer of the copier, the clients or the status.
    fn other_deadline(&self) -> Option<Nanos> {
        let status = self.board.touched.then(|| self.board.at.after(STATUS_INTERVAL));
        [self.copier.poll_deadline(), self.clients.deadline(&self.io), status]
            .into_iter()
            .fold(None, Nanos::earlier)
    }

    /// Handles the completions of one turn. A lease renewal does not wake an idle volume, so such a volume reads its
    /// mailbox even if it was not `woken`.
    fn handle(&mut self, done: &mut Vec<RingCompletion>, woken: bool) {
        for completion in done.iter() {
            if let RingToken::ClientGone(conn) = completion.token {
                self.close_client(conn, CloseReason::Client, "the client has shut down");
                self.settle();
            }
        }
        if woken || self.rests {
            for command in self.shared.take() {
                self.command(command);
            }
        }
        for completion in done.drain(..) {
            self.complete(completion);
        }
        self.end_batch();
    }

    /// Lets the core act on the inputs so far. Goes on with what follows from that without the kernel: the disk
    /// operations that need no ring, and the connections that waited for memory.
    fn end_batch(&mut self) {
        loop {
            self.settle();
            if self.core.end_batch() {
                continue;
            }
            if let Some(done) = self.disk.poll_done() {
                self.input_time();
                self.give_done(done);
            } else if let Some(conn) = self.clients.first_waiting(&self.io) {
                self.pump_client(conn);
            } else {
                return;
            }
        }
    }

    fn complete(&mut self, completion: RingCompletion) {
        let RingCompletion { token, result, hold, more, .. } = completion;
        match (token, hold) {
            (RingToken::ClientGone(_), _) => {}
            (RingToken::Queued(conn), _) => self.pump_client(conn),
            (RingToken::Disk(id), hold) => {
                if let Hold::Buffer(buf) = hold {
                    self.io.buffers.release(buf);
                }
                if let Some(done) = self.disk.complete(&mut self.io, id, result) {
                    self.give_done(done);
                } else if self.disk.last_unhashed() == Some(id) {
                    self.core.handle_unhashed(id);
                }
                self.settle();
            }
            (RingToken::ClientReceive(conn), Hold::Buffer(buf)) => {
                let received = self.clients.received(&mut self.io, conn, (buf, result, more));
                self.io.buffers.release(buf);
                match received {
                    Ok(()) => self.pump_client(conn),
                    Err(broken) => {
                        self.count(&broken);
                        self.close_client(conn, CloseReason::Client, &broken.reason);
                    }
                }
                self.settle();
            }
            (RingToken::ClientSend(conn), Hold::Message(message)) => {
                match self.clients.sent(&mut self.io, conn, message, result) {
                    Ok(()) => self.pump_client(conn),
                    Err(reason) => self.close_client(conn, CloseReason::Client, &reason.to_string()),
                }
                self.settle();
            }
            (RingToken::PeerReceive(session), Hold::Buffer(buf)) => {
                let received = self.peers.received(&mut self.io, session, (buf, result, more));
                self.io.buffers.release(buf);
                self.go_on(session, received.err());
            }
            (RingToken::Carried(session), _) => self.go_on(session, self.peers.broken(session)),
            (RingToken::PeerSend(session), Hold::Message(message)) => {
                if let Err(reason) = self.peers.sent(&mut self.io, session, message, result) {
                    self.close_session(session, &reason.to_string());
                    self.settle();
                }
            }
            (token, _) => panic!("the completion of {token:?} holds something else than it was given"),
        }
    }

    /// Feeds the core what has arrived for a session, or ends the session if it is `broken`.
    fn go_on(&mut self, session: SessionId, broken: Option<Broken>) {
        match broken {
            None => self.pump_peer(session),
            Some(broken) => {
                self.count(&broken);
                self.close_session(session, &broken.reason);
            }
        }
        self.settle();
    }

    fn count(&mut self, broken: &Broken) {
        if let Some(reason) = broken.refusal {
            self.hooks.refused(reason, &broken.reason);
        }
    }

    /// Feeds the core what a client has sent, then starts the next receive.
    fn pump_client(&mut self, conn: ConnId) {
        while let Some(next) = self.clients.next(&mut self.io, conn) {
            match next {
                Parsed::Request(request) => self.give_client(ClientInput::Request(request)),
                Parsed::Close(end, reason) => self.close_client(conn, end, &reason),
            }
            self.settle();
        }
        self.clients.arm(&mut self.io, conn);
    }

    /// Feeds the core what a peer has sent, then starts the next receive.
    fn pump_peer(&mut self, session: SessionId) {
        loop {
            match self.peers.next(&mut self.io, session) {
                Ok(Some(message)) => {
                    self.watch.received(self.io.now, &message);
                    self.board.touched = true;
                    self.core.handle_peer(self.io.now, PeerInput::Msg(session, message));
                }
                Ok(None) => break,
                Err(error) => {
                    let reason = error.to_string();
                    tracing::warn!(volume = self.shared.name(), reason, "a peer's frame is not accepted");
                    self.close_session(session, &reason);
                }
            }
            self.settle();
        }
        self.peers.arm(&mut self.io, session);
    }

    fn command(&mut self, command: VolumeCommand) {
        self.board.urgent = true;
        let now = self.input_time();
        match command {
            VolumeCommand::Config(config) => {
                self.peers.set_timeout(config.settings.peer_timeout);
                self.core.handle_config(now, *config);
            }
            VolumeCommand::Lease(lease) => self.core.handle_lease(now, lease),
            VolumeCommand::Proposal(id, outcome) => self.core.handle_proposal(now, id, outcome),
            VolumeCommand::Peer(peer, socket, dial) => self.add_peer(peer, socket, dial),
            VolumeCommand::Link(peer, socket) => match prepare_socket(&socket.fd) {
                Ok(()) => self.peers.add_link(peer, socket),
                Err(error) => {
                    tracing::warn!(node = %peer.node, %error, "link refused: its socket cannot be used")
                }
            },
            VolumeCommand::Client(client) => self.add_client(*client),
            VolumeCommand::EndClients(keys) => self.end_clients(&keys),
            VolumeCommand::ResumeClient(key) => {
                for conn in self.clients.named(&[key]) {
                    self.clients.resume(conn);
                    self.pump_client(conn);
                }
            }
            VolumeCommand::Move(to, reply) => reply(self.core.begin_move(now, to)),
            VolumeCommand::Demote(reply) => reply(self.core.begin_demote(now)),
            VolumeCommand::Removal(node, reply) => reply(self.core.begin_removal(now, node)),
            VolumeCommand::Force(discard, reply) => reply(self.core.begin_force(now, discard)),
            VolumeCommand::EndForce => self.core.end_force(now),
            VolumeCommand::ResyncTurns(turns) => self.core.set_resync_turns(now, turns),
            VolumeCommand::Grow(size, reply) => reply(self.core.begin_grow(now, size)),
            VolumeCommand::Store(store, reply) => reply(self.core.begin_store(now, store)),
            VolumeCommand::Snapshots(command, reply) => self.snapshot_command(now, command, reply),
            VolumeCommand::Verify(ranges, mode, reply) => match self.core.begin_verify(now, ranges, mode) {
                Ok(()) => self.verifying = Some(reply),
                Err(why) => reply(Err(why)),
            },
            VolumeCommand::Accept(reply) => reply(self.core.begin_accept(now)),
            VolumeCommand::Offer(block, bytes) => {
                let content = blkrepl_snapshots::Memory::put(&mut *self.io.buffers, &bytes);
                self.core.offer(now, block, content);
            }
            VolumeCommand::AllowHashes => self.core.allow_hashes(now),
            VolumeCommand::Ended(ended) => self.core.handle_end(now, ended),
            VolumeCommand::Stop => self.core.begin_stop(now),
        }
        self.settle();
    }

    fn end_clients(&mut self, keys: &[ClientKey]) {
        for conn in self.clients.named(keys) {
            self.close_client(conn, CloseReason::Server, "its attachment was ended");
        }
    }

    fn add_client(&mut self, mut client: NegotiatedClient) {
        if let Err(error) = prepare_socket(&client.socket.fd) {
            tracing::warn!(client = client.name, %error, "client connection refused: its socket cannot be used");
            return;
        }
        // First close the connections that their clients have shut down. Otherwise a stale write in a reconnecting
        // client's old connection could overwrite what the client writes on its new connection [R24].
        for conn in self.clients.gone() {
            self.close_client(conn, CloseReason::Client, "the client has shut down");
        }
        if let Some(session) = client.session {
            let Some(replaced) = self.clients.replaced_by(session, &client.name, boot_time()) else {
                tracing::debug!(
                    client = client.name,
                    "client connection refused: a newer connection of its client has replaced it"
                );
                return client.protocol.closed(CloseReason::Replaced);
            };
            for conn in replaced {
                self.close_client(
                    conn,
                    CloseReason::Replaced,
                    "its client has opened another one in its place",
                );
            }
        }
        self.settle();
        let snapshot = client.snapshot;
        let spares = client.spares;
        if let Some(conn) = self.clients.add(&mut self.io, client) {
            snapshot.into_iter().for_each(|id| self.copier.open_reader(conn, id));
            spares.into_iter().for_each(|id| self.copier.spare(conn, id));
            self.pump_client(conn);
        }
    }

    fn add_peer(&mut self, peer: Established, socket: Channel, dial: Option<DialLink>) {
        let Established { version, node, incarnation } = peer;
        if let Err(error) = prepare_socket(&socket.fd) {
            tracing::warn!(%node, %error, "peer connection refused: its socket cannot be used");
            self.hooks.session_lost(node);
            return;
        }
        if let Some(old) = self.peers.session_to(node) {
            if let Some(newer) = self.peers.incarnation(old).filter(|known| *known > incarnation) {
                tracing::warn!(%node, %incarnation, %newer, "refused a connection from an earlier start of a peer");
                return;
            }
            // The core must get `Down` for the old session before it gets `Up` for the new session.
            tracing::debug!(%node, "peer session replaced by a newer one");
            self.peers.close(&mut self.io, old);
            self.pending.push_back(Input::Down(old));
            self.settle();
        }
        let session = self.peers.add(&mut self.io, peer, socket, dial);
        self.core.handle_peer(self.io.now, PeerInput::Up { session, node, incarnation, version });
        self.settle();
        self.peers.arm(&mut self.io, session);
    }

    fn close_client(&mut self, conn: ConnId, end: CloseReason, reason: &str) {
        if self.clients.close(&mut self.io, conn, end, reason) {
            self.pending.push_back(Input::Closed(conn));
        }
    }

    fn close_session(&mut self, session: SessionId, reason: &str) {
        if let Some(node) = self.peers.close(&mut self.io, session) {
            tracing::info!(volume = self.shared.name(), %node, reason, "peer session ended");
            self.board.urgent = true;
            self.pending.push_back(Input::Down(session));
            self.hooks.session_lost(node);
        }
    }

    /// Gives the core the next piece of a request, unless its connection has been closed meanwhile [R23].
    fn give_piece(&mut self, request: ClientRequest) {
        if self.clients.is_open(request.conn) {
            self.give_client(ClientInput::Request(request));
        } else if let ClientOp::Write(payload) = request.op {
            self.io.buffers.release(payload.buf);
        }
    }

    fn give_done(&mut self, done: DiskDone) {
        self.board.touched = true;
        if let Err(kind) = done.result {
            self.board.urgent = true;
            self.shared.meters.disk_failed(kind);
        }
        if matches!(done.result, Ok(DiskResult::Extended { .. })) {
            self.clients.grow(self.disk.geometry());
            self.peers.grow(self.disk.geometry());
        }
        self.core.handle_disk(self.io.now, done);
    }

    /// Carries out all outputs of the core, and feeds the core the pending inputs, until none of either is left.
    fn settle(&mut self) {
        loop {
            while let Some(output) = self.core.poll_output() {
                self.perform(output);
            }
            match self.pending.pop_front() {
                None => return,
                Some(Input::Request(request)) => self.give_piece(request),
                Some(Input::Closed(conn)) => self.give_client(ClientInput::Closed(conn)),
                Some(Input::Down(session)) => {
                    self.watch.session_ends();
                    self.core.handle_peer(self.io.now, PeerInput::Down(session));
                }
            }
            self.board.touched = true;
        }
    }

    fn perform(&mut self, output: Output) {
        match output {
            Output::Disk(request) => self.disk.start(&mut self.io, request),
            Output::Send(session, mut message) => {
                self.watch.sent(self.io.now, &message);
                self.peers.send(&mut self.io, session, &mut message);
            }
            Output::Reply { conn, cookie, result } if Copier::owns(conn) => {
                self.copier.handle_reply(conn, cookie, result, &*self.io.buffers);
            }
            Output::Reply { conn, cookie, result } => self.answer_client(conn, cookie, result),
            Output::Release(buf) => self.io.buffers.release(buf),
            Output::Propose(proposal) => {
                self.board.urgent = true;
                self.hooks.propose(proposal);
            }
            Output::CloseSession(session, reason) => self.close_session(session, &reason),
            Output::CloseClients(reason) => {
                self.board.urgent = true;
                for conn in self.clients.all() {
                    self.close_client(conn, CloseReason::Server, &reason);
                }
            }
            Output::Event(event) => {
                self.board.urgent = true;
                self.hooks.event(event);
            }
            Output::Verified(verified) => {
                // An operator who gets the result may ask for the status next.
                self.board.touched = true;
                self.publish(self.io.now, true);
                if let Some(reply) = self.verifying.take() {
                    reply(Ok(verified));
                }
            }
            Output::Stopped => self.stopped = true,
        }
    }

    fn answer_client(&mut self, conn: ConnId, cookie: Cookie, result: Result<ReplyData, ClientError>) {
        if let Some(piece) = self.clients.reply(&mut self.io, conn, cookie, result) {
            self.pending.push_back(Input::Request(piece));
        }
    }

    /// Reads the clock for an input that has not come through the ring. Call it after that input was taken [R27].
    fn input_time(&mut self) -> Nanos {
        self.set_time(boot_time());
        self.io.now
    }

    fn set_time(&mut self, now: Nanos) {
        self.io.now = self.io.now.max(if mutated(Mutation::R27) { self.began } else { now });
    }

    /// Runs the timeouts and periodic work. Called when the time in `due` has passed.
    fn tick(&mut self) {
        let now = self.input_time();
        for (conn, end) in self.clients.expired(now) {
            let reason = match end {
                CloseReason::Unread => "it stayed unread for too long, so that what it holds may be stale",
                _ => "it took no answers, or did not send the rest of a request, for too long",
            };
            self.close_client(conn, end, reason);
        }
        for conn in self.clients.stalled(&self.io, now) {
            let reason = "it takes no answers or sends no payload, and others wait for its memory";
            self.close_client(conn, CloseReason::Stalled, reason);
        }
        for conn in self.clients.idle(now) {
            self.close_client(conn, CloseReason::Idle, "it asked nothing for too long");
        }
        if self.core.poll_deadline().is_some_and(|at| at <= now) {
            self.board.touched = true;
            self.board.urgent = true;
            self.core.handle_tick(now);
        }
        self.end_batch();
    }

    /// Publishes the status if it changed: at most once per [`STATUS_INTERVAL`], unless the change is decisive or the
    /// caller needs it `at_once`.
    fn publish(&mut self, now: Nanos, at_once: bool) {
        let board = &mut self.board;
        let due = board.touched && (at_once || board.at.after(STATUS_INTERVAL) <= now);
        if !due && !board.urgent {
            return;
        }
        board.urgent = false;
        let status = self.core.status();
        let last = &board.last;
        let gist = |it: &ReplicaStatus| {
            (it.role, it.serving, it.state, it.epoch, it.checksums.as_ref().map(|sums| sums.bad))
        };
        let decisive = gist(&status) != gist(last) || status.health != last.health;
        if !decisive && !due {
            board.touched = true;
            return;
        }
        board.touched = false;
        board.at = now;
        self.clients.meter_held();
        self.shared.publish_inventory(self.copier.inventory());
        if status != **last {
            board.last = Arc::new(status);
            self.shared.publish(Arc::clone(&board.last));
            self.hooks.status_changed(Arc::clone(&board.last));
        }
    }
}
