//! The primary's side of a resync: it determines what a returning replica lacks, copies that, and leads to the join.
//!
//! A returning replica has three outcomes: a known set of blocks is resynced, everything is resynced, or the replica is
//! refused. The known set is the primary's dirty bitmap for the replica, plus the intent regions of both sides. If the
//! replica has foreign writes (of another lineage), its own dirty bitmaps are added. A join has this order: no block is
//! left to copy, the target enters the ack set, it gets the primary's bitmaps, it flushes, and its join is proposed
//! [R4, R12].
//!
//! The primary sends client writes to the target as *live writes*, and sets their dirty bits. Only the answer to the
//! newest copy or write of a block clears that block's bit [R21]. `live` maps each such block to its newest write.
//!
//! A target that is slower than the clients would never finish, because the writes that it cannot keep up with stay
//! dirty for the next *round*, that is, the next sweep over the dirty bitmap. So once the sweep has restarted
//! `ROUNDS_MAX` times, the target enters the ack set although dirty blocks are left. From then on clients wait for the
//! target, and no more dirty blocks are added.
//!
//! The same code makes the members equal after a promotion [R11]. No resync begins until all members are equal.

mod backlog;
mod chunk;
mod stall_limit;
mod turn;

use std::collections::BTreeMap;

use self::backlog::Backlog;
use self::chunk::Chunk;
use super::Primary;
use super::handover::Handover;
use crate::meta::SplitBitmap;
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{Event, Output};
use crate::replica::local::Local;
use crate::replica::local::ids::ChunkId;
use crate::replica::local::suspects::Suspect;
use crate::replica::walker::{Pace, Walker};
use crate::types::{
    BlockRange, ConfigView, Epoch, Incarnation, Member, Nanos, NodeId, RegionIndex, Reign, ReplicaSlot,
    ResyncProgress, ResyncWait, SuperblockTrust,
};
use crate::wire::{BaseContent, PeerMsg, PeerReport, RunsKind, SessionId, WriteSeq};

/// After this many further rounds over the dirty bitmap, the target is due to enter the ack set, so that client writes
/// wait for it. One round does not show that the target falls behind: a chunk ends early at a block that a client write
/// has delivered in the meantime, and leaves its remaining blocks to the next round.
const ROUNDS_MAX: u32 = 2;

/// The reign in which a volume is created.
const FIRST_REIGN: Reign = Reign(1);

/// The phase of a resync target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetPhase {
    /// The primary waits until the target has made its inconsistent mark durable.
    Preparing,
    /// Blocks are compared and copied.
    Copying,
    /// The target is in the ack set, but has not received all its dirty blocks and earlier live writes yet.
    Draining,
    /// The target flushes its data and saves the bitmaps. Holds the id of the `JoinFlush`.
    Flushing(u64),
    /// The target has flushed, so its join may be proposed.
    Ready,
    /// The target's join is proposed.
    Proposed,
}

/// A compare or copy request that the resync target has not answered yet.
#[derive(Debug)]
pub(crate) struct ChunkRequest {
    pub(super) chunk: ChunkId,
    pub(crate) blocks: BlockRange,
    /// True for a compare request, false for a copy.
    pub(super) compare: bool,
    pub(crate) asked: Nanos,
}

/// A replica that is being resynced, or a member that is being compared after a takeover.
#[derive(Debug)]
pub(crate) struct ResyncTarget {
    pub(crate) incarnation: Incarnation,
    pub(crate) slot: ReplicaSlot,
    pub(crate) member: bool,
    pub(super) phase: TargetPhase,
    everything: bool,
    /// Regions whose dirty bits may mark blocks that are equal. They are compared before they are copied.
    compare: Suspect,
    pub(super) cursor: u64,
    /// How often `cursor` has wrapped around and found dirty blocks again, or the target had to catch up.
    pub(crate) rounds: u32,
    /// The most recent range that the target lacks and that the primary could not read from its own disk.
    pub(super) unreadable: Option<BlockRange>,
    pub(super) walker: Walker<Chunk>,
    pub(super) requests: BTreeMap<u64, ChunkRequest>,
    /// Abandoned requests that the target has not answered, by id, with their times. The answers are ignored, but the
    /// target gets no new chunks until they have arrived.
    pub(super) owed: BTreeMap<u64, Nanos>,
    pub(super) live: BTreeMap<u64, WriteSeq>,
    backlog: Backlog,
    /// The target must acknowledge every write up to this number before it is asked to flush for its join.
    joins_after: WriteSeq,
    /// The target answers too slowly to enter the ack set. No further client writes are forwarded to it until it has
    /// caught up with those in flight.
    pub(super) catching_up: bool,
    /// The blocks of a chunk that stalled a client or could not be read. They are copied one at a time.
    pub(super) one_by_one: BlockRange,
    /// How often the target was removed from the ack set because it kept clients waiting.
    pub(super) let_go: u32,
    /// This resync continues an interrupted resync.
    resumed: bool,
    pub(crate) progress: ResyncProgress,
    /// How many runs of blocks were copied or found equal.
    steps: u64,
    speed: (Nanos, u64),
    /// After a read error on the primary, no new chunk begins before this time.
    pub(crate) paused_until: Nanos,
}

impl ResyncTarget {
    pub(super) fn in_ack_set(&self) -> bool {
        let early = matches!(self.phase, TargetPhase::Preparing | TargetPhase::Copying);
        self.member || !(early || mutated(Mutation::R4))
    }

    /// Counts blocks that the target now holds. In a resumed resync, blocks that were already copied are found equal
    /// much faster than copying, so they are taken off the total instead of counting as progress.
    pub(super) fn count_progress(&mut self, bytes: u64, brought: bool) {
        self.steps += 1;
        if self.resumed && !brought {
            self.progress.total_bytes = self.progress.total_bytes.saturating_sub(bytes);
        } else {
            self.progress.done_bytes += bytes;
        }
    }

    pub(super) fn compares(&self, region: RegionIndex) -> bool {
        self.everything || self.member || self.compare.contains(region)
    }

    /// Takes the open request that an answer belongs to. Returns `None` if the answer is of the wrong kind, or if the
    /// request was abandoned, in which case the answer only shows that the target responds again.
    pub(crate) fn answered(&mut self, request: u64, compare: bool) -> Option<ChunkRequest> {
        self.owed.remove(&request);
        self.requests.get(&request).filter(|r| r.compare == compare)?;
        self.requests.remove(&request)
    }

    /// True if the resync does not converge, so that client writes must wait for the target: dirty blocks remain after
    /// `ROUNDS_MAX` rounds. False for a member, and if the primary could not read a block that the target lacks,
    /// because waiting would not deliver that block.
    fn must_be_waited_for(&self) -> bool {
        self.rounds >= ROUNDS_MAX && self.unreadable.is_none() && !self.member
    }

    fn copies(&self) -> bool {
        self.phase != TargetPhase::Preparing
    }
}

/// What to do with a returning replica.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ResyncScope {
    /// Resync the blocks that the primary's dirty bitmap and the intent maps mark.
    Known { foreign: bool, reason: &'static str },
    /// Compare the whole volume, because no bitmap tells what the replica lacks.
    Everything { foreign: bool, reason: &'static str },
    /// Do not resync: the replica's lineage is not in the volume's history.
    Refused(String),
}

/// What the source remembers about its own earlier resyncs of a returning replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResyncHistory {
    /// No resync has ever copied to the replica, so its dirty bitmap marks every block that was ever written.
    pub(crate) untouched: bool,
    /// The source has copied to the replica since the source was opened, so the dirty bitmap in memory says what is
    /// left of that resync. The bitmap on disk may not, because a decision to copy everything is not saved before
    /// copying begins.
    pub(crate) copied_to: bool,
}

/// True if a resync from this source into the replica was interrupted and can be resumed. The replica's inconsistent
/// mark must name this source and reign. `copied_to` must be true too: a source that was reopened in the same
/// incarnation still matches the mark, but has lost its dirty bitmap in memory.
fn is_resumed(report: &PeerReport, me: Member, config: &ConfigView, copied_to: bool) -> bool {
    let ours = report.inconsistent.is_some_and(|mark| mark.reign == config.reign && mark.source == me);
    ours && copied_to
}

/// Checks a returning replica's report against the committed config. The config, never the replicas' metadata, decides
/// the direction of the copy.
pub(crate) fn judge(
    report: &PeerReport,
    node: NodeId,
    me: Member,
    config: &ConfigView,
    history: ResyncHistory,
) -> ResyncScope {
    let ResyncHistory { untouched, copied_to } = history;
    let blank = report.member.is_none() && report.inconsistent.is_none();
    // The replica shares content with the current lineage only up to the lowest fork epoch since its own lineage. That
    // need not be the first fork: a later lineage may have started from an older epoch.
    let forks = config.history.iter().skip_while(|f| f.lineage != report.lineage).map(|f| f.fork_epoch);
    let mut common = None;
    let foreign = if report.lineage == config.lineage || report.trust == SuperblockTrust::None {
        false
    } else if let Some(epoch) = forks.min() {
        common = Some(epoch);
        report.epoch > epoch
    } else if blank && report.base == BaseContent::Zero {
        false
    } else {
        return ResyncScope::Refused(format!(
            "its content is of lineage {}, which the history of this volume does not know; if it may be thrown away, \
             remove its data and metadata files and restart the node",
            report.lineage
        ));
    };
    if report.trust != SuperblockTrust::Sound {
        return ResyncScope::Everything { foreign, reason: "its superblock is damaged" };
    }
    let resumed = is_resumed(report, me, config, copied_to);
    let last_member = config.replica(node).and_then(|r| r.last_member);
    if common == Some(Epoch(0)) && !resumed {
        // The current lineage began from a copy that was never in sync, so no bitmap tells the differences [R17].
        return ResyncScope::Everything {
            foreign,
            reason: "the present lineage began from a copy that shares nothing",
        };
    }
    match (report.member, report.base) {
        (Some(member), _) if Some(member) == last_member => {
            ResyncScope::Known { foreign, reason: "it was in sync before" }
        }
        (Some(_), _) => {
            ResyncScope::Everything { foreign, reason: "it is not the copy that was last in sync" }
        }
        (None, _) if resumed => ResyncScope::Known { foreign, reason: "its resync goes on" },
        (None, BaseContent::Zero) if last_member.is_none() && untouched => {
            ResyncScope::Known { foreign, reason: "it is new and all zeroes" }
        }
        // Blocks may have been copied to an earlier disk of this replica, and no bitmap marks them any more.
        (None, BaseContent::Zero) if last_member.is_none() => {
            ResyncScope::Everything { foreign, reason: "it is new, and what it lacks is not on record" }
        }
        (None, BaseContent::Zero) => ResyncScope::Everything { foreign, reason: "its disk was replaced" },
        (None, _) => ResyncScope::Everything { foreign, reason: "what it holds is not known" },
    }
}

impl ResyncTarget {
    /// Reports unreadable blocks that keep a running resync from finishing.
    pub(crate) fn obstacle(&self, local: &Local) -> Option<ResyncWait> {
        let blocks = self.unreadable?;
        let bitmap = local.metadata.dirty(self.slot)?;
        let block = bitmap.next_set(blocks.start.0).filter(|block| *block < blocks.end())?;
        let size = u64::from(local.geometry.block_size());
        let len = (blocks.end() - block) * size;
        let offset = block * size;
        let reason = format!(
            "the primary cannot read {len} bytes at offset {offset} of the volume; a client's write there mends them"
        );
        Some(ResyncWait { reason, seconds_left: None, ahead: None })
    }
}

impl Primary {
    /// Begins the resyncs and comparisons that are due, and advances those that are running.
    pub(crate) fn pump_resync(&mut self, local: &mut Local) {
        if local.failure.is_some() {
            return;
        }
        if self.serving() && !self.unequal.is_empty() {
            self.compare_members(local); // a comparison stops when its session is lost
        } else {
            let new: Vec<NodeId> =
                local.peers.keys().copied().filter(|n| self.may_resync(local, *n)).collect();
            for node in new {
                self.begin_resync(local, node);
            }
        }
        self.enforce_stall_limit(local);
        for node in self.targets.keys().copied().collect::<Vec<NodeId>>() {
            self.pump_chunks(local, node);
            self.pump_phase(local, node);
        }
        self.set_stall_deadline(local);
    }

    /// After a promotion, begins to make the member on `node` equal in all regions that either intent map marks.
    pub(super) fn reconcile(&mut self, local: &mut Local, node: NodeId) {
        let known = self.targets.contains_key(&node);
        if known || self.reported_session(local, node).is_none() || local.failure.is_some() {
            return;
        }
        self.add_target(local, node, true, false, TargetPhase::Copying);
        self.pump_phase(local, node);
    }

    /// True if all members are equal, the store is not held, and `node` is neither in the ack set nor being resynced.
    fn may_resync(&self, local: &Local, node: NodeId) -> bool {
        let is_outside = !self.acks.contains_key(&node) && !self.targets.contains_key(&node);
        self.serving() && self.unequal.is_empty() && is_outside && !self.inspections.holds_resyncs(local)
    }

    /// The session and the scope of a resync of `node` that needs nothing but a turn to begin.
    fn due_resync(&self, local: &Local, node: NodeId) -> Option<(SessionId, ResyncScope)> {
        if !self.may_resync(local, node) {
            return None;
        }
        let session = self.reported_session(local, node)?;
        let config = local.config.as_ref().expect("a primary has a config");
        let peer = &local.peers[&node];
        if peer.refused.is_some() || !local.may_be_resynced(node) {
            return None;
        }
        let report = peer.report?;
        // Only the first primary, in its first incarnation, knows that no other source has copied to the replica. If
        // that primary was reopened, it has forgotten even its own resyncs of the replica.
        let copied_to = peer.copied_to;
        let untouched = config.reign == FIRST_REIGN && local.never_served && !copied_to;
        Some((session, judge(&report, node, local.me, config, ResyncHistory { untouched, copied_to })))
    }

    fn begin_resync(&mut self, local: &mut Local, node: NodeId) {
        let Some((session, verdict)) = self.due_resync(local, node) else { return };
        let config = local.config.as_ref().expect("a primary has a config");
        let peer = &local.peers[&node];
        let report = peer.report.expect("a resync is due only after a report");
        let resumed = is_resumed(&report, local.me, config, peer.copied_to);
        let must_wait = local.turn(node) == 0 && !local.lacks_nothing(node, &verdict);
        let epoch = config.epoch;
        let reign = config.reign;
        let (everything, foreign, reason) = match verdict {
            ResyncScope::Known { foreign, reason } => (false, foreign, reason),
            ResyncScope::Everything { foreign, reason } => (true, foreign, reason),
            ResyncScope::Refused(reason) => {
                if let Some(peer) = local.peers.get_mut(&node) {
                    peer.refused = Some(reason.clone());
                }
                return local.event(Event::Refused { node, reason });
            }
        };
        if must_wait {
            return;
        }
        // The bitmap of an added replica also marks blocks that were never written. Compare first: copied unchecked,
        // the zero blocks between data blocks would take up space on the target.
        let slot = local.peers[&node].slot;
        if report.base == BaseContent::Zero && local.dirty_bytes(node) >= local.geometry.size() {
            local.suspects.suspect_all(slot);
        }
        self.add_target(local, node, false, everything, TargetPhase::Preparing);
        if let Some(target) = self.targets.get_mut(&node) {
            target.resumed = resumed;
        }
        local.event(Event::ResyncStarted { node, bytes: local.dirty_bytes(node), reason: reason.into() });
        local.send(session, PeerMsg::ResyncStart { reign, epoch, send_foreign: foreign, everything });
    }

    /// Adds a target, and marks the intent regions of both sides in its dirty bitmap. A member whose comparison in this
    /// reign was interrupted by a lost session lacks only what is left in the bitmap.
    fn add_target(
        &mut self,
        local: &mut Local,
        node: NodeId,
        member: bool,
        everything: bool,
        phase: TargetPhase,
    ) {
        debug_assert!(
            !self.targets.contains_key(&node),
            "a second resync of {node} would leak the locks of the first"
        );
        let peer = &local.peers[&node];
        let slot = peer.slot;
        let theirs = peer.intents.clone();
        let incarnation = peer.session.expect("a target has a session").incarnation;
        let geometry = local.geometry;
        let goes_on = member && self.serving();
        let mut intents = local.metadata.intent().clone();
        if goes_on {
            intents.clear_all();
        } else {
            theirs.iter().for_each(|run| intents.set_range(run.start, run.count));
        }
        let mut compare = local.suspects.of(slot);
        compare.add(&intents);
        let bitmap = local.metadata.dirty_mut(slot).expect("every other replica of the config has a bitmap");
        if everything {
            bitmap.set_all();
        }
        for run in intents.runs() {
            let blocks = geometry.blocks_of_regions(run.start, run.count);
            bitmap.set_range(blocks.start.0, blocks.count);
        }
        let total_bytes = bitmap.count() * u64::from(geometry.block_size());
        let target = ResyncTarget {
            incarnation,
            slot,
            member,
            phase,
            everything,
            compare,
            cursor: 0,
            rounds: 0,
            unreadable: None,
            walker: Walker::new(Some(Pace::at(local.now, &self.budget))),
            requests: BTreeMap::new(),
            owed: BTreeMap::new(),
            live: BTreeMap::new(),
            backlog: Backlog::new(),
            joins_after: WriteSeq(0),
            catching_up: false,
            one_by_one: BlockRange::default(),
            let_go: 0,
            resumed: false,
            progress: ResyncProgress { total_bytes, ..ResyncProgress::default() },
            steps: 0,
            speed: (local.now, 0),
            paused_until: local.now,
        };
        self.budget.begin(local.now);
        self.targets.insert(node, target);
    }

    /// Handles `ResyncReady`: starts copying, and marks the blocks of any foreign writes that the target reported as
    /// dirty.
    pub(super) fn target_ready(&mut self, local: &mut Local, node: NodeId) {
        let Some(target) = self.targets.get_mut(&node) else { return };
        if target.phase != TargetPhase::Preparing {
            return;
        }
        target.phase = TargetPhase::Copying;
        let slot = target.slot;
        let blocks = local.geometry.end();
        let peer = local.peers.get_mut(&node).expect("a target is a known replica");
        peer.copied_to = true;
        let foreign = std::mem::take(&mut peer.foreign);
        if foreign.is_empty() {
            return;
        }
        let bitmap = local.metadata.dirty_mut(slot).expect("every other replica of the config has a bitmap");
        let mut count = 0;
        for run in foreign.iter().filter(|r| r.start < blocks) {
            let len = run.count.min(blocks - run.start);
            count += len;
            bitmap.set_range(run.start, len);
        }
        let total_bytes = bitmap.count() * u64::from(local.geometry.block_size());
        if let Some(target) = self.targets.get_mut(&node) {
            target.progress.total_bytes = total_bytes;
        }
        let bytes = count * u64::from(local.geometry.block_size());
        local.event(Event::Discarding { node, bytes });
    }

    /// Sends a client's write to a target while it is being resynced.
    pub(super) fn send_live(&mut self, local: &mut Local, seq: WriteSeq, node: NodeId) {
        let window = u64::from(local.settings().resync_window_bytes / local.geometry.block_size());
        let waited_for = self.acks.contains_key(&node);
        let target = self.targets.get_mut(&node).expect("a replica in resync is a target");
        let blocks = self.parts[&seq].blocks;
        let room = target.backlog.has_room(blocks, window);
        let send = waited_for || (target.copies() && room && !target.catching_up);
        if !send || !self.send_part(local, seq, node) {
            // This write is not sent, so the answer to an older write must not clear the dirty bits of these blocks
            // [R21].
            return self.forget_live(node, blocks);
        }
        let target = self.targets.get_mut(&node).expect("a replica in resync is a target");
        target.backlog.sent(seq, blocks, local.now);
        // Track only the dirty blocks of the write: few for a member, all for a replica outside the in-sync set.
        let lacking = local.metadata.dirty(target.slot);
        for block in blocks.iter().filter(|block| lacking.is_some_and(|bitmap| bitmap.get(block.0))) {
            target.live.insert(block.0, seq);
        }
    }

    /// Called before write `seq` to `blocks` is sent. A joiner that lacks one of these blocks has none of the data that
    /// was acknowledged for that block, so it must have this write before it joins [R4].
    pub(super) fn joiners_need(&mut self, local: &Local, seq: WriteSeq, blocks: BlockRange) {
        for target in self.targets.values_mut().filter(|t| t.phase == TargetPhase::Draining) {
            let Some(bitmap) = local.metadata.dirty(target.slot) else { continue };
            if blocks.iter().any(|block| bitmap.get(block.0) && !target.live.contains_key(&block.0)) {
                target.joins_after = seq;
            }
        }
    }

    fn forget_live(&mut self, node: NodeId, blocks: BlockRange) {
        if mutated(Mutation::R21) {
            return;
        }
        let target = self.targets.get_mut(&node).expect("a replica in resync is a target");
        let gone: Vec<u64> = target.live.range(blocks.start.0..blocks.end()).map(|(b, _)| *b).collect();
        for block in gone {
            target.live.remove(&block);
        }
    }

    /// A target has committed a live write: clears the dirty bit of each block for which that write is still the newest
    /// [R21].
    pub(super) fn live_acked(&mut self, local: &mut Local, node: NodeId, seq: WriteSeq) {
        let budget = local.settings().resync_latency_budget;
        let Some(target) = self.targets.get_mut(&node) else { return };
        let Some(blocks) = target.backlog.answered(seq, local.now, budget) else { return };
        let newest: Vec<u64> = target
            .live
            .range(blocks.start.0..blocks.end())
            .filter(|(_, newest)| **newest == seq || mutated(Mutation::R21))
            .map(|(block, _)| *block)
            .collect();
        let slot = target.slot;
        for block in newest {
            target.live.remove(&block);
            if let Some(bitmap) = local.metadata.dirty_mut(slot) {
                bitmap.clear(block);
            }
        }
        self.more_equal = true;
    }

    /// Advances a target through the phases of a join [R4].
    fn pump_phase(&mut self, local: &mut Local, node: NodeId) {
        let target = self.targets.get(&node).expect("a replica in resync is a target");
        let dirty = local.metadata.dirty(target.slot).map_or(0, SplitBitmap::count);
        let last = self.last_seq();
        let under_way = if target.member { 0 } else { target.live.len() as u64 };
        let brought = target.walker.chunks.is_empty() && dirty == under_way;
        let brought = brought || (mutated(Mutation::JoinBeforeResyncEnds) && !target.member);
        let falls_behind = target.must_be_waited_for() && local.turn(node) > 0;
        match target.phase {
            TargetPhase::Copying if brought && target.member => self.made_equal(local, node),
            // Live writes in flight cover every block that the target lacks, or the target cannot catch up. In both
            // cases each further write must wait for the target.
            TargetPhase::Copying if brought || falls_behind => self.enter_ack_set(local, node),
            TargetPhase::Copying if target.catching_up => self.caught_up(local, node),
            TargetPhase::Draining => {
                let after = target.joins_after;
                let missing = target.backlog.oldest().is_some_and(|(first, _)| first <= after);
                if !missing && brought {
                    self.flush_joiner(local, node, last);
                }
            }
            _ => {}
        }
    }

    fn set_phase(&mut self, node: NodeId, phase: TargetPhase) {
        if let Some(target) = self.targets.get_mut(&node) {
            target.phase = phase;
        }
    }

    /// Puts the target into the ack set, once it answers within the latency budget. Until then it gets no new live
    /// writes.
    fn enter_ack_set(&mut self, local: &mut Local, node: NodeId) {
        let budget = local.settings().resync_latency_budget;
        let last = self.last_seq();
        if let Some(target) = self.targets.get_mut(&node) {
            target.catching_up = !target.keeps_up(local.now, budget);
            if target.catching_up {
                return;
            }
            target.joins_after = last;
            target.phase = TargetPhase::Draining;
        }
        self.refresh_acks(local);
        self.pump_phase(local, node);
    }

    /// Once the target has caught up, begins another round for the blocks that were written in the meantime.
    fn caught_up(&mut self, local: &Local, node: NodeId) {
        let budget = local.settings().resync_latency_budget;
        let target = self.targets.get_mut(&node).expect("a replica in resync is a target");
        if target.keeps_up(local.now, budget) {
            target.catching_up = false;
            target.rounds += 1;
        }
    }

    /// Sends a joiner the dirty bitmaps for all other missing replicas, followed by `JoinFlush` [R12].
    fn flush_joiner(&mut self, local: &mut Local, node: NodeId, through: WriteSeq) {
        let Some(session) = self.reported_session(local, node) else { return };
        let reign = local.reign();
        let joiner = local.peers.get(&node).map(|p| p.slot);
        let wanted = |s: &ReplicaSlot| Some(*s) != joiner && !mutated(Mutation::R12);
        for slot in local.missing_slots().iter().filter(wanted) {
            let runs = local.metadata.dirty_runs(slot);
            local.send_runs(session, reign, RunsKind::Dirty(slot), &runs);
        }
        self.send_changes(local, session);
        let id = local.request_id();
        self.set_phase(node, TargetPhase::Flushing(id));
        local.send(session, PeerMsg::JoinFlush { reign, id, through });
    }

    pub(super) fn join_flushed(&mut self, node: NodeId, id: u64) {
        if let Some(target) = self.targets.get_mut(&node) {
            target.owed.remove(&id);
        }
        let phase = self.targets.get(&node).map(|t| t.phase);
        if phase == Some(TargetPhase::Flushing(id)) {
            self.set_phase(node, TargetPhase::Ready);
        }
    }

    /// Returns a target that is ready to join, and marks its join as proposed.
    pub(super) fn target_to_propose(&mut self) -> Option<Member> {
        if !self.serving() {
            return None;
        }
        let (node, target) = self.targets.iter_mut().find(|(_, t)| t.phase == TargetPhase::Ready)?;
        debug_assert!(!target.member, "a member is proposed to join");
        target.phase = TargetPhase::Proposed;
        Some(Member { node: *node, incarnation: target.incarnation })
    }

    pub(super) fn join_refused(&mut self, node: NodeId) {
        let phase = self.targets.get(&node).map(|t| t.phase);
        if phase == Some(TargetPhase::Proposed) {
            self.set_phase(node, TargetPhase::Ready);
        }
    }

    /// Updates the targets for a newer config: a replica that joined is no longer a target, and a join that was
    /// proposed under the old epoch is proposed again.
    ///
    /// If the volume or its store `has_new_size`, only the members had to be ready for that [R25]. So each joiner has
    /// to answer another `JoinFlush`, which it gets after the config, and does not answer unless it is ready.
    pub(super) fn targets_after_config(
        &mut self,
        local: &mut Local,
        config: &ConfigView,
        has_new_size: bool,
    ) {
        use TargetPhase::{Draining, Flushing, Proposed, Ready};
        let nodes: Vec<(NodeId, Incarnation, bool)> =
            self.targets.iter().map(|(n, t)| (*n, t.incarnation, t.member)).collect();
        for (node, incarnation, member) in nodes {
            let is_member = config.in_sync.contains(&Member { node, incarnation });
            if is_member && !member {
                let progress = self.targets[&node].progress;
                self.drop_target(local, node);
                if mutated(Mutation::FailBack) {
                    self.give_role_back(local, Member { node, incarnation });
                }
                local.event(Event::ResyncFinished { node, progress });
            } else if member && !is_member {
                self.drop_target(local, node);
            } else if has_new_size && matches!(self.targets[&node].phase, Flushing(_) | Ready | Proposed) {
                self.set_phase(node, Draining);
            } else {
                self.join_refused(node);
            }
        }
    }

    /// A deliberate bug for tests (`Mutation::FailBack`): moves the primary role to the replica that has just joined.
    fn give_role_back(&mut self, local: &Local, to: Member) {
        let since = local.now;
        if self.handover.is_none() {
            self.handover = Handover::Draining { to: Some(to), since };
        }
    }

    /// Ends the resync or comparison of `node`. Its chunks in flight are dropped, and its dirty bits stay set.
    pub(crate) fn drop_target(&mut self, local: &mut Local, node: NodeId) {
        let Some(target) = self.targets.remove(&node) else { return };
        for chunk in target.walker.chunks.into_values() {
            self.drop_chunk(local, chunk);
        }
        self.refresh_acks(local);
    }

    pub(crate) fn drop_all_targets(&mut self, local: &mut Local) {
        let nodes: Vec<NodeId> = self.targets.keys().copied().collect();
        for node in nodes {
            self.drop_target(local, node);
        }
    }

    /// Stops the resync and closes the session of each target that is silent or hangs. After it reconnects and its
    /// backoff is over, the resync continues where it stopped. A target whose join is proposed stays until the outcome
    /// is known.
    fn end_stuck_targets(&mut self, local: &mut Local) {
        let undecided = |t: &ResyncTarget| !t.member && t.phase != TargetPhase::Proposed;
        let nodes: Vec<NodeId> =
            self.targets.iter().filter(|(_, t)| undecided(t)).map(|(node, _)| *node).collect();
        for node in nodes {
            if let Some(reason) = self.unresponsive(local, node).map(|reason| local.blame(reason)) {
                self.stop_resync(local, node, &reason);
            }
        }
    }

    /// Stops the resync of a target that stalls clients, and closes its session. The resync resumes after a backoff.
    fn stop_resync(&mut self, local: &mut Local, node: NodeId, reason: &str) {
        let session = local.peers[&node].session.expect("a target has a session");
        local.has_failed_clients(Member { node, incarnation: session.incarnation }, true);
        // Closing the session needs no cleanup in `Secondary`: a serving primary has no requests from another replica.
        local.reset_session(node);
        self.drop_target(local, node);
        local.event(Event::Session { node, up: false });
        local.out.push_back(Output::CloseSession(session.id, format!("its resync stops: {reason}")));
    }

    /// Stops stuck resyncs, adjusts the latency budget's limit, and measures the speed of each resync once a second.
    pub(crate) fn tick_resync(&mut self, local: &mut Local) {
        self.end_stuck_targets(local);
        let now = local.now;
        let window = local.chunk_window();
        if self.has_budgeted_work() {
            let is_busy = self.has_requests();
            self.budget.tick(now, window, is_busy);
        }
        for target in self.targets.values_mut() {
            let elapsed = now.since(target.speed.0);
            if elapsed.as_millis() >= 1000 {
                let done = target.progress.done_bytes - target.speed.1;
                let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
                target.progress.bytes_per_s = done.saturating_mul(1000) / millis;
                target.speed = (now, target.progress.done_bytes);
            }
        }
    }
}
