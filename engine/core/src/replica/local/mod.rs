//! What a replica has in every role: its config, its disk and metadata, its sessions, and the queue of outputs.
//!
//! The code of each role is given a [`Local`] beside the role's own state. Nothing here uses a role's state.
//!
//! | file | concern |
//! |---|---|
//! | `disk`, `flusher`, `range_lock`, `ids` | disk operations in flight, shared flushes, locks on blocks |
//! | `ailment` | disk errors that may pass |
//! | `metadata`, `superblock` | the metadata, the order of its writes, and what the superblock records |
//! | `intent`, `marks`, `suspects` | the intent map and the dirty bitmaps |
//! | `changes` | the store and the change map, which snapshots need |
//! | `checksums` | turning checksums on and off, and reporting what they find |
//! | `recent` | when the marks of the recent map are forgotten |
//! | `sessions` | the sessions to the other replicas |
//! | `force`, `stop_phase` | a forced promotion or a clean stop that is under way |

mod ailment;
mod changes;
mod checksums;
pub(super) mod disk;
pub(super) mod flusher;
pub(super) mod force;
pub(super) mod ids;
mod intent;
pub(super) mod marks;
pub(super) mod metadata;
pub(super) mod range_lock;
mod recent;
mod sessions;
pub(super) mod stop_phase;
mod superblock;
pub(super) mod suspects;

use std::collections::VecDeque;
use std::time::Duration;

use self::ailment::Ailment;
use self::disk::DiskBook;
use self::flusher::Flusher;
use self::force::PendingForce;
use self::intent::IntentBook;
use self::metadata::Metadata;
use self::recent::Forgetting;
use self::stop_phase::Stop;
use self::suspects::Suspects;
use super::io::{Boot, ClientOp, ClientRequest, Event, Failure, Lease, Output};
use super::peer::Peer;
use super::sums::Sums;
use crate::meta::CHAIN_MAX;
use crate::mutation::{Mutation, mutated};
use crate::small_map::SmallMap;
use crate::types::{
    CHANGE_SLOT, ConfigView, Epoch, Geometry, Incarnation, LogIndex, Member, Nanos, NodeId, ProposalId,
    Reign, ReplicaSlot, SlotSet, SuperblockTrust, VolumeSettings,
};
use crate::wire::{BaseContent, BufId, Payload, PeerMsg, SessionId};

/// The most characters of a failure reason that are sent to peers. At up to 4 bytes each, they fit the limit of 1024
/// bytes.
const REASON_CHARS_MAX: usize = 256;
/// While data is being written, the superblock is rewritten at this interval, so that the metadata's write count rises.
const RECORD_INTERVAL: Duration = Duration::from_secs(10);

/// The part of a replica that does not depend on its role.
#[derive(Debug)]
pub(super) struct Local {
    pub(super) me: Member,
    pub(super) os_boot: u128,
    pub(super) slot: ReplicaSlot,
    pub(super) geometry: Geometry,
    pub(super) now: Nanos,
    pub(super) config: Option<ConfigView>,
    /// Superblock version that must be durable before the config is used [R16].
    pub(super) config_version: u64,
    /// The superblock version that records this incarnation. Until that version is durable, the replica must not report
    /// that it still holds the content that it had as a member [R6].
    pub(super) opened_version: u64,
    pub(super) lease: Option<Lease>,
    pub(super) metadata: Metadata,
    pub(super) intents: IntentBook,
    intent_keep: Duration,
    /// When a client's write last began.
    last_write: Option<Nanos>,
    /// The bitmaps and sums were saved in the pause since then.
    is_pause_saved: bool,
    pub(super) suspects: Suspects,
    pub(super) sums: Sums,
    forgetting: Forgetting,
    /// Until this time, a drain of the intent map goes on whenever sums have become stable [C1].
    pub(super) drains_until: Nanos,
    pub(super) disk: DiskBook,
    /// See [`Boot::writes_through`].
    writes_through: bool,
    pub(super) flusher: Flusher,
    pub(super) peers: SmallMap<NodeId, Peer>,
    /// The resyncs that have a turn, by target, with their shares of the window. `None`: all have a whole window.
    pub(super) turns: Option<Vec<(NodeId, u8)>>,
    pub(super) stop: Stop,
    pub(super) pending_force: Option<PendingForce>,
    pub(super) failure: Option<Failure>,
    /// Never present together with `failure`.
    pub(super) ailment: Option<Ailment>,
    /// The error that a client has last got for a write, and when.
    pub(super) refusal: Option<(super::io::DiskErrorKind, Nanos)>,
    /// The id of a store that this replica cannot make or write, and that it gives up if it is primary.
    pub(super) broken_store: Option<u64>,
    /// How many repairs of a verification have marked the change map.
    pub(super) repairs: u64,
    /// This copy was a member when it was opened, or has been resynced or forcibly promoted since. If false, an in-sync
    /// set that names this incarnation means an earlier copy, which has been recreated.
    pub(super) belongs: bool,
    pub(super) was_clean: bool,
    /// The superblock had never recorded a config when this replica was opened, so the copy had neither served clients
    /// nor been the source of a resync.
    pub(super) never_served: bool,
    pub(super) same_os_boot: bool,
    /// The machine is known to have rebooted between this copy's last membership and this start.
    pub(super) has_rebooted: bool,
    /// This incarnation was a member before it opened the replica, so that membership has not ended in a crash.
    pub(super) is_reopened: bool,
    pub(super) writes_acked: u64,
    pub(super) next_proposal: ProposalId,
    pub(super) next_request: u64,
    pub(super) next_tick: Nanos,
    /// When a client, a peer or a config last gave this replica work.
    pub(super) last_active: Nanos,
    /// When this replica last went on after it had stood still, and how long that had lasted.
    pub(super) standstill: Option<(Nanos, Duration)>,
    /// Every data write that began before this time has been followed by a metadata write; see `tick_store`.
    pub(super) recorded: Nanos,
    /// An input since the last `maintain` did more than advance a client request, so `maintain` must run all its steps.
    pub(super) news: bool,
    pub(super) out: VecDeque<Output>,
}

impl Local {
    /// Takes over the metadata, and records this start in the superblock.
    pub(super) fn new(mut boot: Boot) -> Self {
        if boot.image.store.is_none() {
            boot.image.forget_store();
        }
        let sums = boot.image.take_sums(boot.data_replaced);
        let superblock = &boot.image.superblock;
        let slot = superblock.slot;
        let geometry = superblock.geometry;
        let was_clean =
            superblock.clean.is_some_and(|c| c.epoch == superblock.epoch && superblock.member.is_some());
        let same_os_boot = superblock.os_boot == boot.os_boot;
        let has_rebooted = !same_os_boot && superblock.os_boot != 0;
        let is_reopened = superblock.member == Some(boot.me.incarnation);
        let notes = boot.image.notes.clone();
        let mut metadata = Metadata::new(boot.image);
        let intents = IntentBook::new(&metadata);
        if boot.data_replaced && !mutated(Mutation::R15) {
            metadata.change_superblock(|sb| {
                sb.member = None;
                sb.chain.clear();
                // The content belongs to no epoch: if it is promoted by force, it shares nothing with the old lineage
                // [R17].
                sb.epoch = Epoch(0);
                sb.base = BaseContent::Unknown;
                // An unfinished resync wrote to the old data object, so it cannot be resumed on this one.
                sb.inconsistent = None;
            });
        }
        let never_served = metadata.superblock().base == BaseContent::Zero;
        let belongs = metadata.superblock().member.is_some();
        let mut local = Self {
            me: boot.me,
            os_boot: boot.os_boot,
            slot,
            geometry,
            now: boot.now,
            config: None,
            config_version: 0,
            opened_version: 0,
            lease: None,
            metadata,
            intents,
            intent_keep: boot.intent_keep,
            last_write: None,
            is_pause_saved: false,
            suspects: Suspects::default(),
            sums: Sums::new(boot.sums, boot.now),
            forgetting: Forgetting::default(),
            drains_until: boot.now,
            disk: DiskBook::new(!was_clean && !has_rebooted),
            writes_through: boot.writes_through,
            flusher: Flusher::new(),
            peers: SmallMap::default(),
            turns: None,
            stop: Stop::No,
            pending_force: None,
            failure: None,
            ailment: None,
            refusal: None,
            broken_store: None,
            repairs: 0,
            belongs,
            was_clean,
            never_served,
            same_os_boot,
            has_rebooted,
            is_reopened,
            writes_acked: 0,
            // Start the ids at the current time. One incarnation may open a replica more than once (when it is
            // recreated), and the control plane treats a known id as a retry: it would return the older proposal's
            // outcome.
            next_proposal: ProposalId(boot.now.0.max(1)),
            next_request: 1,
            next_tick: boot.now,
            last_active: boot.now,
            standstill: None,
            recorded: boot.now,
            news: true,
            out: VecDeque::new(),
        };
        local.open_sums(sums);
        local.record_start();
        for note in notes {
            local.event(Event::MetadataDamaged(note));
        }
        if let Some(reason) = boot.failed {
            local.fail(Failure::of_content(reason));
        }
        local
    }

    /// Marks what the last incarnation may have left unequal, and records this incarnation in the superblock.
    fn record_start(&mut self) {
        for slot in self.metadata.slots() {
            if self.metadata.dirty(slot).is_some_and(|b| !b.is_empty()) {
                self.suspects.suspect_all(slot);
            }
        }
        self.mark_intents_for_all();
        // The change map lacks the bits that were only in memory when the last incarnation ended [P9].
        if self.snapshot_store().is_some() && !mutated(Mutation::P9) {
            self.metadata.mark_intents(CHANGE_SLOT);
        }
        // The clean mark is durably removed before the first data write: no data is written until the superblock
        // version of the first config or resync mark is durable, and that version includes this change. A doubtful
        // superblock is left as it is until it matches the committed config [R16].
        if self.metadata.trust == SuperblockTrust::Sound {
            let me = self.me.incarnation;
            self.config_version = self.metadata.change_superblock(|sb| {
                sb.clean = None;
                sb.current = me;
                sb.chain.push(me);
                let excess = sb.chain.len().saturating_sub(CHAIN_MAX);
                sb.chain.drain(..excess);
            });
            self.opened_version = self.config_version;
        }
    }

    /// Rewrites the superblock periodically while data is written. A rolled-back disk is detected by the count of its
    /// metadata writes, and writes to regions whose intent bit is already set would not raise that count.
    pub(super) fn tick_store(&mut self) {
        let works = self.stop.is_no() && self.failure.is_none();
        if !works || self.now.since(self.recorded) < RECORD_INTERVAL {
            return;
        }
        if self.intents.touched() >= self.recorded {
            self.metadata.rewrite_superblock();
        }
        self.recorded = self.now;
    }

    pub(super) fn pump_store(&mut self) {
        while let Some(io) = self.metadata.poll_io() {
            self.put_meta(io);
        }
    }

    pub(super) fn send(&mut self, session: SessionId, msg: PeerMsg) {
        let keeps_alive = matches!(msg, PeerMsg::Ping | PeerMsg::Pong);
        if !keeps_alive && crate::mutation::drops_frame() {
            return;
        }
        self.out.push_back(Output::Send(session, msg));
    }

    pub(super) fn release(&mut self, buf: BufId) {
        self.out.push_back(Output::Release(buf));
    }

    pub(super) fn event(&mut self, event: Event) {
        self.out.push_back(Output::Event(event));
    }

    pub(super) fn request_id(&mut self) -> u64 {
        let id = self.next_request;
        self.next_request += 1;
        id
    }

    pub(super) fn settings(&self) -> VolumeSettings {
        self.config.as_ref().map(|c| c.settings).unwrap_or_default()
    }

    pub(super) fn reign(&self) -> Reign {
        self.config.as_ref().map(|c| c.reign).unwrap_or_default()
    }

    /// True if `member` names both this node and its current incarnation [R2].
    pub(super) fn is_me(&self, member: Member) -> bool {
        member == self.me || (mutated(Mutation::R2) && member.node == self.me.node)
    }

    /// True if the config's in-sync set names this node with its current incarnation.
    pub(super) fn is_member(&self) -> bool {
        self.config.as_ref().is_some_and(|c| c.in_sync.contains(&self.me))
    }

    /// True if the committed config names this incarnation as the only member.
    pub(super) fn is_only_member(&self) -> bool {
        self.config.as_ref().is_some_and(|c| c.in_sync == [self.me])
    }

    /// True if there is a config and the superblock that records it is durable. Only then may the replica use a new
    /// reign, epoch or lineage [R16].
    pub(super) fn config_usable(&self) -> bool {
        self.config.is_some() && self.config_durable()
    }

    /// True if both superblock copies record the current config, and the replica has grown to the config's size [R16].
    pub(super) fn config_durable(&self) -> bool {
        let durable = mutated(Mutation::R16) || self.metadata.superblock_durable(self.config_version);
        durable && !self.must_grow()
    }

    pub(super) fn lease_valid(&self) -> bool {
        self.lease.is_some_and(|l| self.now < l.until)
    }

    /// The slots of the missing replicas: all other replicas that the config does not name as members.
    pub(super) fn missing_slots(&self) -> SlotSet {
        let mut missing = SlotSet::default();
        let Some(config) = &self.config else { return missing };
        for replica in &config.replicas {
            if replica.node != self.me.node && config.member(replica.node).is_none() {
                missing.insert(replica.slot);
            }
        }
        missing
    }

    /// Marks this replica as failed until the node restarts, and tells the peers. Returns false if the replica had
    /// already failed.
    pub(super) fn fail(&mut self, reason: Failure) -> bool {
        if self.failure.is_some() {
            return false;
        }
        self.event(Event::Failed(reason.text.clone()));
        self.tell_failure(&reason.text);
        self.failure = Some(reason);
        self.ailment = None;
        true
    }

    fn tell_failure(&mut self, reason: &str) {
        let reign = self.reign();
        for session in self.sessions() {
            self.send(session, PeerMsg::Failed { reign, reason: for_peers(reason) });
        }
    }

    pub(super) fn incarnation(&self) -> Incarnation {
        self.me.incarnation
    }

    /// Discards a request and closes the client connections, because this replica is not primary.
    pub(super) fn refuse_request(&mut self, request: &ClientRequest) {
        self.request_id();
        self.release_request(request);
        self.out.push_back(Output::CloseClients("this node is not primary".into()));
    }

    /// True if the config names space that this replica does not use yet, of the volume or of its store.
    pub(super) fn must_grow(&self) -> bool {
        self.is_too_small() || self.lacks_store()
    }

    /// True if the config's volume size is larger than the size that this replica uses.
    pub(super) fn is_too_small(&self) -> bool {
        self.config.as_ref().is_some_and(|config| config.geometry.size() > self.geometry.size())
    }

    pub(super) fn release_request(&mut self, request: &ClientRequest) {
        if let ClientOp::Write(payload) = request.op {
            self.release(payload.buf);
        }
    }

    /// Releases the buffer of a message that is discarded.
    pub(super) fn release_msg(&mut self, mut msg: PeerMsg) {
        self.release_payload(msg.content_mut().copied());
    }

    pub(super) fn release_payload(&mut self, payload: Option<Payload>) {
        if let Some(payload) = payload {
            self.release(payload.buf);
        }
    }

    /// Members other than this replica.
    pub(super) fn other_members(&self) -> Vec<Member> {
        let members = self.config.as_ref().map(|c| c.in_sync.clone()).unwrap_or_default();
        members.into_iter().filter(|m| m.node != self.me.node).collect()
    }

    /// The Raft log index of this replica's config; 0 without a config.
    pub(super) fn config_index(&self) -> LogIndex {
        self.config.as_ref().map_or(LogIndex(0), |c| c.index)
    }
}

/// Truncates a reason, at a character boundary, to the length that a message may carry.
fn for_peers(reason: &str) -> String {
    reason.chars().take(REASON_CHARS_MAX).collect()
}
