//! The sans-IO replication core: one [`Replica`] per volume and node.
//!
//! It has four kinds of methods and no others:
//! - getters ([`Replica::status`], [`Replica::serving`], ...);
//! - inputs: `handle_client`, `handle_disk`, `handle_peer`, `handle_config`, `handle_lease`, `handle_end`,
//!   `handle_proposal`, `handle_tick`, `set_resync_turns`, `allow_hashes`, each with `now`, read by the driver after
//!   the completion was reaped [R27];
//! - operator commands: [`Replica::begin_move`], [`Replica::begin_demote`], [`Replica::begin_removal`],
//!   [`Replica::begin_force`], [`Replica::begin_grow`], [`Replica::begin_verify`], [`Replica::begin_accept`],
//!   [`Replica::offer`], [`Replica::begin_stop`];
//! - outputs: [`Replica::poll_output`] until `None`, [`Replica::end_batch`], and [`Replica::poll_deadline`].
//!
//! It has no clock, socket, file, thread or randomness of its own, and payload bytes never pass
//! through it. After every batch of inputs it runs `maintain`, a fixed list of cheap idempotent steps, and then
//! checks its invariants.
//!
//! A replica consists of the state that it has in every role, and of the state of each role. The files of this folder
//! receive the inputs, and pass each input to its role. A folder uses only `io` and the folders below it in this table;
//! `primary` and `secondary` do not use each other.
//!
//! | file or folder | concern |
//! |---|---|
//! | `commands`, `completions`, `messages`, `config` | inputs from operators, the disk, peers and the control plane |
//! | `grow`, `stop`, `idle`, `status` | in every role: a larger volume, a clean stop, no ticks while idle, status |
//! | `ailing` | in every role: how a series of disk errors ends |
//! | `store_room`, `copier_port` | for snapshots: the life of the store, and what the copier may ask |
//! | `primary/` | client requests, takeover, handover, the in-sync set, resync and verification |
//! | `secondary/` | carrying out what the primary sends, as a member or as the target of a resync |
//! | `walker/` | background work on blocks, in chunks, within the clients' latency budget |
//! | `local/` | what every role uses: config, disk, metadata, sessions, outputs |
//! | `sums/`, `sums_cache` | checksums at rest, and the memory that the replicas of a node share for them |
//! | `recent_map` | the blocks whose sums may be unsaved, in memory that outlasts the process |
//! | `peer/` | what is known of one other replica |
//! | `stall`, `zeroing` | tells a disk that hangs from a disk that is slow; paces the zeroing of new space |
//! | `io` | inputs and outputs, as plain data |

// Lengths are bounded by Geometry and PAYLOAD_BYTES_MAX; a silent truncation would corrupt data.
#![deny(clippy::cast_possible_truncation)]

mod ailing;
mod commands;
mod completions;
mod config;
mod copier_port;
mod error;
mod grow;
mod idle;
pub mod io;
mod local;
mod messages;
#[cfg(test)]
mod model;
mod peer;
mod primary;
mod recent_map;
mod secondary;
mod stall;
mod status;
mod stop;
mod store_room;
mod sums;
mod sums_cache;
#[cfg(test)]
mod testing;
mod walker;
mod zeroing;

use self::grow::GrowthProgress;
use self::local::Local;
use self::peer::PeerSession;
use self::primary::Primary;
use self::secondary::Secondary;
use self::store_room::StoreRoom;
use crate::types::{ConfigView, Member, Nanos, NodeId, ProposalId, ProposalOutcome, Reign};

pub use copier_port::Served;
pub use error::CommandError;
pub use io::{
    Boot, ClientError, ClientInput, ClientOp, ClientRequest, ConnId, Cookie, Digest, DiskDone, DiskErrorKind,
    DiskOp, DiskOpId, DiskRequest, DiskResult, EXTENTS_MAX, Event, Flaw, FlawedRange, HANDOVER_TIMEOUT,
    Lease, Mismatch, Output, PeerInput, ReplyData, Stretch, SumValues, SumsContext, SumsOp, TICK, Verified,
    VerifyMode,
};
pub use primary::inspect::{Holder, StoreHold};
pub use recent_map::RecentMemory;
pub use sums_cache::SumsCache;
pub use walker::CHUNK_BLOCKS;

/// The state machine of one replica of one volume. It does no I/O: a driver feeds it inputs and polls its outputs.
#[derive(Debug)]
pub struct Replica {
    local: Local,
    /// Present from the config that makes this replica primary until the config that ends that reign.
    primary: Option<Box<Primary>>,
    /// Present on a primary too: disk writes that it began as a secondary still have to complete [R7].
    secondary: Secondary,
    growing: GrowthProgress,
    room: StoreRoom,
    /// An input has come since `maintain` last ran.
    is_batch_open: bool,
}

/// The most dirty bitmap groups that a tick writes, while no request is running, only to save cleared bits.
const CLEARED_GROUPS_PER_TICK: usize = 4;

impl Replica {
    /// Starts a replica from its metadata. The replica has no role until a config arrives.
    #[must_use]
    pub fn new(boot: Boot) -> Self {
        let local = Local::new(boot);
        let growing = GrowthProgress::new(local.geometry);
        let room = StoreRoom::new(local.geometry.store(), local.metadata.superblock().store_mark.identity);
        let mut replica = Self {
            local,
            primary: None,
            secondary: Secondary::default(),
            growing,
            room,
            is_batch_open: false,
        };
        replica.maintain();
        replica
    }

    /// Handles a client's request, or the end of its connection.
    pub fn handle_client(&mut self, now: Nanos, input: ClientInput) {
        self.advance(now, matches!(input, ClientInput::Closed(_)));
        self.local.last_active = now;
        match (input, &mut self.primary) {
            (ClientInput::Request(request), Some(primary)) => {
                primary.client_request(&mut self.local, request);
            }
            (ClientInput::Request(request), None) => self.local.refuse_request(&request),
            (ClientInput::Closed(conn), Some(primary)) => primary.client_closed(&mut self.local, conn),
            (ClientInput::Closed(_), None) => {}
        }
        self.maintain_soon();
    }

    /// Handles the completion of a disk operation.
    pub fn handle_disk(&mut self, now: Nanos, done: DiskDone) {
        self.advance(now, false);
        self.disk_done(done);
        self.maintain_soon();
    }

    /// Notes that the disk has answered a read, whose completion follows when the driver has hashed the blocks. That
    /// wait does not count toward the disk timeout.
    pub fn handle_unhashed(&mut self, id: DiskOpId) {
        self.local.disk.mark_answered(id);
    }

    /// Handles a message from a peer, or the start or end of a session.
    pub fn handle_peer(&mut self, now: Nanos, input: PeerInput) {
        self.advance(now, !input.is_routine());
        if !input.keeps_alive(self.local.slot) {
            self.local.last_active = now;
        }
        match input {
            PeerInput::Up { session, node, incarnation, version } => {
                self.session_up(node, PeerSession { id: session, incarnation, version })
            }
            PeerInput::Down(session) => self.session_down(session),
            PeerInput::Msg(session, msg) => self.peer_msg(session, msg),
        }
        self.maintain_soon();
    }

    /// Handles a committed config from the control plane.
    pub fn handle_config(&mut self, now: Nanos, config: ConfigView) {
        self.advance(now, true);
        self.adopt_config(config);
        self.maintain();
    }

    /// Handles the grant or renewal of the lease for this volume.
    pub fn handle_lease(&mut self, now: Nanos, lease: Lease) {
        self.advance(now, true);
        self.local.lease = Some(lease);
        self.maintain();
    }

    /// Handles the outcome of a proposal that this replica made.
    pub fn handle_proposal(&mut self, now: Nanos, id: ProposalId, outcome: ProposalOutcome) {
        self.advance(now, true);
        if let Some(primary) = &mut self.primary {
            primary.proposal_outcome(&mut self.local, id, outcome);
        }
        self.maintain();
    }

    /// Handles the report of a peer's kernel that the peer's process has ended, so that no request waits for that peer.
    pub fn handle_end(&mut self, now: Nanos, ended: Member) {
        self.advance(now, true);
        if let Some(peer) = self.local.peers.get_mut(&ended.node) {
            peer.ended = Some(ended.incarnation);
        }
        self.maintain();
    }

    /// Sets which resyncs from this replica may run: each target's node, with its shares of the resync window, out of
    /// [`WINDOW_SHARES`](crate::types::WINDOW_SHARES). Until the first call, every resync has a whole window.
    pub fn set_resync_turns(&mut self, now: Nanos, turns: Vec<(NodeId, u8)>) {
        self.advance(now, true);
        self.local.turns = Some(turns);
        self.maintain();
    }

    /// Makes this replica record hashes as its sums, because every node of the cluster knows them [C13].
    pub fn allow_hashes(&mut self, now: Nanos) {
        self.advance(now, true);
        self.local.sums.allow_hashes();
        self.maintain();
    }

    /// Runs the timers. The driver must call this at the time that [`Replica::poll_deadline`] returns.
    pub fn handle_tick(&mut self, now: Nanos) {
        self.advance(now, true);
        if self.local.next_tick <= now {
            self.local.next_tick = now.after(TICK);
            self.tick();
        }
        self.maintain();
    }

    /// Does what the requests, completions and messages since the last call have made possible. The driver must call
    /// this before it waits. Returns false if there was nothing to do; otherwise there may be new outputs.
    pub fn end_batch(&mut self) -> bool {
        let was_open = self.is_batch_open;
        if was_open {
            self.maintain();
        }
        was_open
    }

    /// Takes the next action for the driver to perform, if there is one.
    #[inline]
    pub fn poll_output(&mut self) -> Option<Output> {
        self.local.out.pop_front()
    }

    /// When the driver must call `handle_tick` next; `None` if no tick is needed.
    #[must_use]
    pub fn poll_deadline(&self) -> Option<Nanos> {
        if self.is_idle() {
            return self.next_idle_tick();
        }
        let stall_deadline = if self.local.failure.is_none() {
            self.primary.as_ref().and_then(|p| p.stall_deadline)
        } else {
            None
        };
        Some(stall_deadline.map_or(self.local.next_tick, |at| at.min(self.local.next_tick)))
    }

    /// Advances the time to that of an input. `news` is true if the input is more than a request's ordinary progress.
    fn advance(&mut self, now: Nanos, news: bool) {
        self.local.news |= news;
        if now == self.local.now {
            return;
        }
        assert!(now >= self.local.now, "time went back from {} to {}", self.local.now.0, now.0);
        if self.is_idle() {
            self.excuse_silence(now);
        } else {
            self.local.note_standstill(now);
        }
        self.local.now = now;
    }

    fn tick(&mut self) {
        self.tick_peers();
        self.tick_intents();
        self.local.tick_disk();
        if let Some(primary) = &mut self.primary {
            primary.tick_hangs(&mut self.local);
            primary.tick_resync(&mut self.local);
        }
        self.local.tick_recent();
        self.local.tick_store();
        let rests = self.has_rested();
        self.local.sums.tick(self.local.now, rests);
    }

    /// Lets the ordinary progress of many requests share one run of `maintain`.
    fn maintain_soon(&mut self) {
        if self.local.news { self.maintain() } else { self.is_batch_open = true }
    }

    /// Runs the fixed list of steps. Each step is idempotent, and cheap when it has nothing to do.
    ///
    /// While requests make ordinary progress on a volume that is in sync and whose in-sync set is not about to change,
    /// the steps for membership, resyncs and planned changes are skipped. These steps run after any input of another
    /// kind, including each tick, so that no step can be forgotten.
    fn maintain(&mut self) {
        self.is_batch_open = false;
        self.release_completions();
        let news = std::mem::take(&mut self.local.news) || self.is_changing();
        if news {
            self.pump_ailment();
            self.local.follow_sums(false);
            self.secondary.intents_changed(&mut self.local);
        }
        self.secondary.pump(&mut self.local);
        if let Some(primary) = &mut self.primary {
            if news {
                primary.pump_takeover(&mut self.local);
                primary.pump_intent_queue(&mut self.local);
                primary.pump_inspections(&mut self.local);
            }
            primary.pump_repairs(&mut self.local);
            primary.pump_clients(&mut self.local);
            primary.pump_flush(&mut self.local);
            if news {
                primary.pump_membership(&mut self.local);
                primary.pump_resync(&mut self.local);
                primary.pump_verify(&mut self.local);
                primary.pump_sweep(&mut self.local);
            }
        }
        if news {
            self.pump_growing();
            self.pump_store_room();
            if let Some(primary) = &mut self.primary {
                primary.pump_handover(&mut self.local);
            }
            self.pump_stop();
        }
        self.local.pump_flusher();
        self.local.pump_store();
        self.local.pump_sums();
        if let Some(primary) = &mut self.primary {
            primary.release_held(&mut self.local);
        }
        self.check_invariants();
    }

    /// True while a role, the in-sync set or a replica's state is changing. Any input may then advance that change.
    fn is_changing(&self) -> bool {
        self.local.failure.is_some()
            || self.local.ailment.is_some()
            || !self.local.stop.is_no()
            || self.primary.as_ref().is_some_and(|primary| primary.is_changing())
    }

    /// Asserts the invariants that are cheap to check. Most of the checks run only in debug builds.
    fn check_invariants(&self) {
        debug_assert!(self.local.intents.is_consistent(&self.local.metadata), "intent map and book differ");
        if let Some(primary) = &self.primary {
            primary.check_invariants(&self.local);
            debug_assert!(
                !self.secondary.has_waiting_work(),
                "a primary still has work of its predecessor to begin"
            );
        }
    }

    /// Fails this replica, whatever its role.
    fn fail(&mut self, reason: io::Failure) {
        match &mut self.primary {
            Some(primary) => primary.fail(&mut self.local, reason),
            None => _ = self.local.fail(reason),
        }
    }

    /// The reign of this replica, if it is primary.
    fn own_reign(&self) -> Option<Reign> {
        self.primary.as_ref().map(|primary| primary.reign)
    }

    /// Requests a flush for idle intent regions, clears the stable regions, and saves some cleared dirty bits.
    fn tick_intents(&mut self) {
        if let Some(primary) = &mut self.primary {
            primary.tick_flush(&mut self.local);
        }
        if self.local.is_member() {
            self.clear_intents(false);
        }
        let idle = self.primary.as_ref().is_none_or(|p| !p.has_requests()) && self.secondary.is_idle();
        if idle && self.local.failure.is_none() {
            self.local.metadata.save_cleared(CLEARED_GROUPS_PER_TICK);
        }
    }

    /// Clears the intent regions that are stable as far as this replica's role knows [R5].
    fn clear_intents(&mut self, drain: bool) {
        match &self.primary {
            Some(primary) => primary.clear_intents(&mut self.local, drain),
            None => self.secondary.clear_intents(&mut self.local, drain),
        }
    }
}
