//! The source's side of resync: what a returning replica lacks, and the way to its join.
//!
//! A returning replica has three outcomes: a known set, everything, or refused. The set is the primary's
//! bitmap for it united with both sides' intent regions (and, for foreign writes of another lineage, with
//! its own bitmaps). Order of a join: set empty, enter the ack set, the target flushes, the
//! primary's bitmaps are copied to it, then it is proposed [R4, R12].
//!
//! Client writes go to the target live and set its bit; only a copy or a write that is still the newest for
//! its block clears the bit [R21]: `live` holds, per block, the number of the newest write under way.
//!
//! A target that is slower than the clients would never be done: what they write faster than it answers is left
//! for later, round after round. In the second round it enters the ack set with what is left: from there on clients
//! wait for it and nothing is added.
//!
//! The same machinery makes the members of the set equal after a promotion [R11]. Nobody is resynced before that.

use std::collections::BTreeMap;

use crate::mutation::{Mutation, mutated};
use crate::types::{
    BlockRange, ConfigView, Epoch, Incarnation, Member, Nanos, NodeId, RegionIndex, Reign, ReplicaSlot,
    ResyncProgress, ResyncWait, SuperblockTrust,
};
use crate::wire::{BaseContent, PeerMsg, PeerReport, RunsKind, WriteSeq};

use crate::meta::PagedBitmap;

use super::Replica;
use super::chunk::{Chunk, ChunkId};
use super::hold::Hold;
use super::io::{Event, Output};
use super::primary::IS_PRIMARY;
use super::suspects::Suspect;

/// Of live writes a target may leave this many resync windows unanswered before further ones are not sent to
/// it (their bits stay set): 32 MiB unless the window is set. Inside the ack set there is no such limit: it is
/// waited for.
const LIVE_WINDOWS_MAX: u64 = 8;

/// A target for which the cursor came round so often, and found something left behind, is waited for. Once is
/// no sign yet: a chunk leaves behind what lies after a block that a client's write brought meanwhile.
const ROUNDS_MAX: u32 = 2;

/// The reign in which a volume is created.
const FIRST_REIGN: Reign = Reign(1);

/// Where a target stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetPhase {
    /// Its inconsistent mark is being made durable.
    Preparing,
    /// Blocks are compared and copied.
    Copying,
    /// In the ack set; older live writes are still under way.
    Draining,
    /// It flushes, with the bitmaps.
    Flushing(u64),
    /// May be proposed.
    Ready,
    /// Its join is proposed.
    Proposed,
}

/// What the target was asked and has not answered.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) chunk: ChunkId,
    pub(super) blocks: BlockRange,
    /// A comparison; else a copy.
    pub(super) compare: bool,
    pub(super) asked: Nanos,
}

/// A replica that is being resynced, or a member being reconciled.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) incarnation: Incarnation,
    pub(super) slot: ReplicaSlot,
    pub(super) member: bool,
    pub(super) phase: TargetPhase,
    everything: bool,
    /// Regions whose bits may say too much: compared before they are copied.
    compare: Suspect,
    pub(super) cursor: u64,
    /// How often the cursor has come round to a block that was left behind.
    pub(super) rounds: u32,
    /// The last blocks that it lacked and that could not be read here.
    pub(super) unreadable: Option<BlockRange>,
    pub(super) chunks: BTreeMap<ChunkId, Chunk>,
    /// When the last one began, and how many requests of clients were answered by then.
    pub(super) chunk_begun: (Nanos, u64),
    pub(super) requests: BTreeMap<u64, Request>,
    /// What it was asked and nobody waits for any more, and since when. The answers count for nothing; until they
    /// have come it is asked nothing new.
    pub(super) owed: BTreeMap<u64, Nanos>,
    pub(super) live: BTreeMap<u64, WriteSeq>,
    /// Live writes that it has not answered, and when they were sent.
    pub(super) unanswered: BTreeMap<WriteSeq, (BlockRange, Nanos)>,
    unanswered_bytes: u64,
    /// It has to have every write up to this one before it is asked to flush for its join.
    joins_after: WriteSeq,
    /// It gets no live writes until it has answered those under way; then it enters the ack set.
    pub(super) catching_up: bool,
    /// What was to be one chunk and kept a client waiting, or could not be read.
    pub(super) one_by_one: BlockRange,
    /// How often it was taken out of the ack set again because clients waited for it.
    pub(super) let_go: u32,
    /// It goes on where an earlier run of it stopped.
    resumed: bool,
    pub(super) progress: ResyncProgress,
    speed: (Nanos, u64),
    /// A chunk could not be read here: wait before the next try.
    pub(super) paused_until: Nanos,
}

impl Target {
    pub(super) fn in_ack_set(&self) -> bool {
        let early = matches!(self.phase, TargetPhase::Preparing | TargetPhase::Copying);
        self.member || !(early || mutated(Mutation::R4))
    }

    /// Counts blocks that it holds now. What an earlier run brought is found equal at many times the speed of
    /// copying: it was no part of what is left to do.
    pub(super) fn count_progress(&mut self, bytes: u64, brought: bool) {
        if self.resumed && !brought {
            self.progress.total_bytes = self.progress.total_bytes.saturating_sub(bytes);
        } else {
            self.progress.done_bytes += bytes;
        }
    }

    pub(super) fn compares(&self, region: RegionIndex) -> bool {
        self.everything || self.member || self.compare.contains(region)
    }

    /// Takes an answer to a question of this kind; an answer to another is none, and one that nobody waits for any
    /// more says only that the target is back.
    pub(super) fn answered(&mut self, request: u64, compare: bool) -> Option<Request> {
        self.owed.remove(&request);
        self.requests.get(&request).filter(|r| r.compare == compare)?;
        self.requests.remove(&request)
    }

    /// What it still lacks shrinks only if clients wait for it. A block that can't be read is no reason for that:
    /// waiting does not bring it.
    fn must_be_waited_for(&self) -> bool {
        self.rounds >= ROUNDS_MAX && self.unreadable.is_none() && !self.member
    }

    fn copies(&self) -> bool {
        self.phase != TargetPhase::Preparing
    }
}

/// What to do with a returning replica.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The primary's bitmap for it says what it lacks.
    Known { foreign: bool, reason: &'static str },
    /// Nothing can be relied on.
    Everything { foreign: bool, reason: &'static str },
    /// Not a replica of this history.
    Refused(String),
}

/// What the source knows of its own doings towards a returning replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Remembered {
    /// The bitmap for it names every block ever written, because nothing was ever copied to it.
    pub(super) untouched: bool,
    /// It has copied to it since it was opened, so the bitmap in memory says what is left of that resync. The one
    /// on the disk need not: that everything is to be copied is not saved before copying begins.
    pub(super) copied_to: bool,
}

/// True if a resync of this source into the replica was cut off. A source that was opened anew in its run has the
/// same name, and has forgotten.
fn is_resumed(report: &PeerReport, me: Member, config: &ConfigView, copied_to: bool) -> bool {
    let ours = report.inconsistent.is_some_and(|mark| mark.reign == config.reign && mark.source == me);
    ours && copied_to
}

/// Judges what a returning replica says of itself against the committed config. Both replicas'
/// metadata never decide who copies from whom: the config does.
pub(super) fn judge(
    report: &PeerReport,
    node: NodeId,
    me: Member,
    config: &ConfigView,
    remembered: Remembered,
) -> Verdict {
    let Remembered { untouched, copied_to } = remembered;
    let blank = report.member.is_none() && report.inconsistent.is_none();
    // A later lineage may have started from an older epoch than an earlier one did.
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
        return Verdict::Refused(format!(
            "its content is of lineage {}, which the history of this volume does not know; if it may be thrown away, \
             remove its data and metadata files and restart the node",
            report.lineage
        ));
    };
    if report.trust != SuperblockTrust::Sound {
        return Verdict::Everything { foreign, reason: "its superblock is damaged" };
    }
    let resumed = is_resumed(report, me, config, copied_to);
    let last_member = config.replica(node).and_then(|r| r.last_member);
    if common == Some(Epoch(0)) && !resumed {
        // The copy that the lineage went on from was never in sync, so no bitmap says what it lacks [R17].
        return Verdict::Everything {
            foreign,
            reason: "the present lineage began from a copy that shares nothing",
        };
    }
    match (report.member, report.base) {
        (Some(member), _) if Some(member) == last_member => {
            Verdict::Known { foreign, reason: "it was in sync before" }
        }
        (Some(_), _) => Verdict::Everything { foreign, reason: "it is not the copy that was last in sync" },
        (None, _) if resumed => Verdict::Known { foreign, reason: "its resync goes on" },
        (None, BaseContent::Zero) if last_member.is_none() && untouched => {
            Verdict::Known { foreign, reason: "it is new and all zeroes" }
        }
        // What was copied to the disk that it had before is in no bitmap any more.
        (None, BaseContent::Zero) if last_member.is_none() => {
            Verdict::Everything { foreign, reason: "it is new, and what it lacks is not on record" }
        }
        (None, BaseContent::Zero) => Verdict::Everything { foreign, reason: "its disk was replaced" },
        (None, _) => Verdict::Everything { foreign, reason: "what it holds is not known" },
    }
}

impl Replica {
    /// Begins what can begin, moves on what can move on.
    pub(super) fn pump_resync(&mut self) {
        let Some(primary) = &self.primary else { return };
        if self.failure.is_some() {
            return;
        }
        if primary.serving() && !primary.unequal.is_empty() {
            self.compare_members(); // one may have lost its session
        } else if primary.serving() {
            let waiting = |n: &NodeId| !primary.acks.contains_key(n) && !primary.targets.contains_key(n);
            let new: Vec<NodeId> = self.peers.keys().copied().filter(waiting).collect();
            for node in new {
                self.begin_resync(node);
            }
        }
        self.give_way();
        let primary = self.primary.as_ref().expect(IS_PRIMARY);
        for node in primary.targets.keys().copied().collect::<Vec<NodeId>>() {
            self.pump_chunks(node);
            self.pump_phase(node);
        }
        self.plan_to_give_way();
    }

    /// After a promotion: makes a member's content equal in all regions that either intent map names.
    pub(super) fn reconcile(&mut self, node: NodeId) {
        let known = self.primary.as_ref().is_some_and(|p| p.targets.contains_key(&node));
        if known || self.reported_session(node).is_none() || self.failure.is_some() {
            return;
        }
        self.add_target(node, true, false, TargetPhase::Copying);
        self.pump_phase(node);
    }

    fn begin_resync(&mut self, node: NodeId) {
        let Some(session) = self.reported_session(node) else { return };
        let (config, peer) = (self.config.as_ref().expect("a primary has a config"), &self.peers[&node]);
        let (Some(report), None) = (peer.report, &peer.refused) else { return };
        if !self.may_be_resynced(node) {
            return;
        }
        // Only the first primary, in its first run, knows that nobody else has copied anything to it; and one
        // that was opened anew in that run has forgotten what it copied itself.
        let copied_to = peer.copied_to;
        let untouched = config.reign == FIRST_REIGN && self.never_served && !copied_to;
        let verdict = judge(&report, node, self.me, config, Remembered { untouched, copied_to });
        let resumed = is_resumed(&report, self.me, config, copied_to);
        let (epoch, reign) = (config.epoch, config.reign);
        let (everything, foreign, reason) = match verdict {
            Verdict::Known { foreign, reason } => (false, foreign, reason),
            Verdict::Everything { foreign, reason } => (true, foreign, reason),
            Verdict::Refused(reason) => {
                if let Some(peer) = self.peers.get_mut(&node) {
                    peer.refused = Some(reason.clone());
                }
                return self.event(Event::Refused { node, reason });
            }
        };
        // The bitmap of an added replica names blocks that were never written. Copied as they come, the zeroes
        // between the others would take space there.
        let slot = self.peers[&node].slot;
        if report.base == BaseContent::Zero && self.dirty_bytes(node) == self.geometry.size() {
            self.suspects.suspect_all(slot);
        }
        self.add_target(node, false, everything, TargetPhase::Preparing);
        if let Some(target) = self.primary.as_mut().and_then(|p| p.targets.get_mut(&node)) {
            target.resumed = resumed;
        }
        self.event(Event::ResyncStarted { node, bytes: self.dirty_bytes(node), reason: reason.into() });
        self.send(session, PeerMsg::ResyncStart { reign, epoch, send_foreign: foreign, everything });
    }

    /// Unites the set: the own bitmap, and both sides' intent regions. A member that was compared before, in this
    /// reign, and lost its session, lacks what is left in the bitmap.
    fn add_target(&mut self, node: NodeId, member: bool, everything: bool, phase: TargetPhase) {
        let peer = &self.peers[&node];
        let (slot, theirs) = (peer.slot, peer.intents.clone());
        let incarnation = peer.session.expect("a target has a session").incarnation;
        let geometry = self.geometry;
        let goes_on = member && self.primary.as_ref().is_some_and(|primary| primary.serving());
        let mut intents = self.store.intent().clone();
        if goes_on {
            intents.clear_all();
        } else {
            let regions = intents.len();
            for run in theirs.iter().filter(|run| run.start < regions) {
                intents.set_range(run.start, run.count.min(regions - run.start));
            }
        }
        let mut compare = self.suspects.of(slot);
        compare.add(&intents);
        let bitmap = self.store.dirty_mut(slot).expect("every other replica of the config has a bitmap");
        if everything {
            bitmap.set_all();
        }
        for run in intents.runs(0) {
            let blocks = geometry.blocks_of_regions(run.start, run.count);
            bitmap.set_range(blocks.start.0, blocks.count);
        }
        let total_bytes = bitmap.count() * u64::from(geometry.block_size());
        let target = Target {
            incarnation,
            slot,
            member,
            phase,
            everything,
            compare,
            cursor: 0,
            rounds: 0,
            unreadable: None,
            chunks: BTreeMap::new(),
            chunk_begun: (self.now, self.primary.as_ref().map_or(0, |primary| primary.budget.served())),
            requests: BTreeMap::new(),
            owed: BTreeMap::new(),
            live: BTreeMap::new(),
            unanswered: BTreeMap::new(),
            unanswered_bytes: 0,
            joins_after: WriteSeq(0),
            catching_up: false,
            one_by_one: BlockRange::default(),
            let_go: 0,
            resumed: false,
            progress: ResyncProgress { total_bytes, ..ResyncProgress::default() },
            speed: (self.now, 0),
            paused_until: self.now,
        };
        if let Some(primary) = &mut self.primary {
            primary.budget.begin(self.now);
            primary.targets.insert(node, target);
        }
    }

    /// The target's mark is durable; foreign runs, if any, have come.
    pub(super) fn target_ready(&mut self, node: NodeId) {
        let Some(target) = self.primary.as_mut().and_then(|p| p.targets.get_mut(&node)) else { return };
        if target.phase != TargetPhase::Preparing {
            return;
        }
        target.phase = TargetPhase::Copying;
        let slot = target.slot;
        let blocks = self.geometry.blocks();
        let peer = self.peers.get_mut(&node).expect("a target is a known replica");
        peer.copied_to = true;
        let foreign = std::mem::take(&mut peer.foreign);
        if foreign.is_empty() {
            return;
        }
        let bitmap = self.store.dirty_mut(slot).expect("every other replica of the config has a bitmap");
        let mut count = 0;
        for run in foreign.iter().filter(|r| r.start < blocks) {
            let len = run.count.min(blocks - run.start);
            count += len;
            bitmap.set_range(run.start, len);
        }
        let total_bytes = bitmap.count() * u64::from(self.geometry.block_size());
        if let Some(target) = self.primary.as_mut().and_then(|p| p.targets.get_mut(&node)) {
            target.progress.total_bytes = total_bytes;
        }
        let bytes = count * u64::from(self.geometry.block_size());
        self.event(Event::Discarding { node, bytes });
    }

    /// What a resync that has begun cannot get past.
    pub(super) fn obstacle(&self, target: &Target) -> Option<ResyncWait> {
        let (blocks, bitmap) = (target.unreadable?, self.store.dirty(target.slot)?);
        let block = bitmap.next_set(blocks.start.0).filter(|block| *block < blocks.end())?;
        let size = u64::from(self.geometry.block_size());
        let (len, offset) = ((blocks.end() - block) * size, block * size);
        let reason = format!(
            "the primary cannot read {len} bytes at offset {offset} of the volume; a client's write there mends them"
        );
        Some(ResyncWait { reason, seconds_left: None })
    }

    pub(super) fn dirty_bytes(&self, node: NodeId) -> u64 {
        let bitmap = self.peers.get(&node).and_then(|p| self.store.dirty(p.slot));
        bitmap.map_or(0, |b| b.count() * u64::from(self.geometry.block_size()))
    }

    /// Sends a client's write to a target while it is being resynced.
    pub(super) fn send_live(&mut self, seq: WriteSeq, node: NodeId) {
        let block_size = u64::from(self.geometry.block_size());
        let room_max = u64::from(self.settings().resync_window_bytes) * LIVE_WINDOWS_MAX;
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        let (now, waited_for) = (self.now, primary.acks.contains_key(&node));
        let target = primary.targets.get_mut(&node).expect("a replica in resync is a target");
        let blocks = primary.parts[&seq].blocks;
        let bytes = blocks.count * block_size;
        let room = target.unanswered_bytes + bytes <= room_max;
        let send = waited_for || (target.copies() && room && !target.catching_up);
        if !send || !self.send_part(seq, node) {
            // An older write under way is no longer the newest for its blocks: its answer clears nothing [R21].
            return self.forget_live(node, blocks);
        }
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        let target = primary.targets.get_mut(&node).expect("a replica in resync is a target");
        target.unanswered.insert(seq, (blocks, now));
        target.unanswered_bytes += bytes;
        // A member lacks few of them, whoever is outside the set all.
        let lacking = self.store.dirty(target.slot);
        for block in blocks.iter().filter(|block| lacking.is_some_and(|bitmap| bitmap.get(block.0))) {
            target.live.insert(block.0, seq);
        }
    }

    /// A write is about to be sent that covers these blocks. A replica that is about to join, and lacks one of them,
    /// has nothing of what was acknowledged there before it has this write [R4].
    pub(super) fn joiners_need(&mut self, seq: WriteSeq, blocks: BlockRange) {
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        for target in primary.targets.values_mut().filter(|t| t.phase == TargetPhase::Draining) {
            let Some(bitmap) = self.store.dirty(target.slot) else { continue };
            if blocks.iter().any(|block| bitmap.get(block.0) && !target.live.contains_key(&block.0)) {
                target.joins_after = seq;
            }
        }
    }

    fn forget_live(&mut self, node: NodeId, blocks: BlockRange) {
        if mutated(Mutation::R21) {
            return;
        }
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        let target = primary.targets.get_mut(&node).expect("a replica in resync is a target");
        let gone: Vec<u64> = target.live.range(blocks.start.0..blocks.end()).map(|(b, _)| *b).collect();
        for block in gone {
            target.live.remove(&block);
        }
    }

    /// A target has committed a live write: its bit goes where that write is still the newest [R21].
    pub(super) fn live_acked(&mut self, node: NodeId, seq: WriteSeq) {
        let block_size = u64::from(self.geometry.block_size());
        let Some(target) = self.primary.as_mut().and_then(|p| p.targets.get_mut(&node)) else { return };
        let Some((blocks, _)) = target.unanswered.remove(&seq) else { return };
        target.unanswered_bytes -= blocks.count * block_size;
        let newest: Vec<u64> = target
            .live
            .range(blocks.start.0..blocks.end())
            .filter(|(_, newest)| **newest == seq || mutated(Mutation::R21))
            .map(|(block, _)| *block)
            .collect();
        let slot = target.slot;
        for block in newest {
            target.live.remove(&block);
            if let Some(bitmap) = self.store.dirty_mut(slot) {
                bitmap.clear(block);
            }
        }
        if let Some(primary) = &mut self.primary {
            primary.more_equal = true;
        }
    }

    /// The order of a join [R4].
    fn pump_phase(&mut self, node: NodeId) {
        let primary = self.primary.as_ref().expect(IS_PRIMARY);
        let target = primary.targets.get(&node).expect("a replica in resync is a target");
        let dirty = self.store.dirty(target.slot).map_or(0, PagedBitmap::count);
        let last = primary.last_seq();
        let under_way = if target.member { 0 } else { target.live.len() as u64 };
        let brought = target.chunks.is_empty() && dirty == under_way;
        let brought = brought || (mutated(Mutation::JoinBeforeResyncEnds) && !target.member);
        match target.phase {
            TargetPhase::Copying if brought && target.member => self.made_equal(node),
            // Every block it lacks is in a write on its way, or it falls behind: from here on each write waits
            // for it.
            TargetPhase::Copying if brought || target.must_be_waited_for() => self.enter_ack_set(node),
            TargetPhase::Copying if target.catching_up => self.caught_up(node),
            TargetPhase::Draining => {
                let after = target.joins_after;
                let missing = target.unanswered.keys().next().is_some_and(|first| *first <= after);
                if !missing && brought {
                    self.flush_joiner(node, last);
                }
            }
            _ => {}
        }
    }

    fn set_phase(&mut self, node: NodeId, phase: TargetPhase) {
        if let Some(target) = self.primary.as_mut().and_then(|p| p.targets.get_mut(&node)) {
            target.phase = phase;
        }
    }

    /// Lets clients wait for the target from here on, once it answers as fast as they are to be served. Until then
    /// it gets nothing new.
    fn enter_ack_set(&mut self, node: NodeId) {
        let budget = self.settings().resync_latency_budget;
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        let last = primary.last_seq();
        if let Some(target) = primary.targets.get_mut(&node) {
            target.catching_up = !target.keeps_up(self.now, budget);
            if target.catching_up {
                return;
            }
            target.joins_after = last;
            target.phase = TargetPhase::Draining;
        }
        self.refresh_acks();
        self.pump_phase(node);
    }

    /// A target that was to catch up has done so, and lacks what was written meanwhile: one round more.
    fn caught_up(&mut self, node: NodeId) {
        let budget = self.settings().resync_latency_budget;
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        let target = primary.targets.get_mut(&node).expect("a replica in resync is a target");
        if target.keeps_up(self.now, budget) {
            target.catching_up = false;
            target.rounds += 1;
        }
    }

    /// Copies the bitmaps for all other missing replicas and asks for a flush [R12].
    fn flush_joiner(&mut self, node: NodeId, through: WriteSeq) {
        let Some(session) = self.reported_session(node) else { return };
        let reign = self.reign();
        let joiner = self.peers.get(&node).map(|p| p.slot);
        let wanted = |s: &ReplicaSlot| Some(*s) != joiner && !mutated(Mutation::R12);
        for slot in self.missing_slots().iter().filter(wanted) {
            let runs = self.store.dirty_runs(slot);
            self.send_runs(session, reign, RunsKind::Dirty(slot), &runs);
        }
        let id = self.request_id();
        self.set_phase(node, TargetPhase::Flushing(id));
        self.send(session, PeerMsg::JoinFlush { reign, id, through });
    }

    pub(super) fn join_flushed(&mut self, node: NodeId, id: u64) {
        if let Some(target) = self.primary.as_mut().and_then(|p| p.targets.get_mut(&node)) {
            target.owed.remove(&id);
        }
        let phase = self.primary.as_ref().and_then(|p| p.targets.get(&node)).map(|t| t.phase);
        if phase == Some(TargetPhase::Flushing(id)) {
            self.set_phase(node, TargetPhase::Ready);
        }
    }

    /// The target whose join is to be proposed next, then counted as proposed.
    pub(super) fn target_to_propose(&mut self) -> Option<Member> {
        let primary = self.primary.as_mut().filter(|p| p.serving())?;
        let (node, target) = primary.targets.iter_mut().find(|(_, t)| t.phase == TargetPhase::Ready)?;
        target.phase = TargetPhase::Proposed;
        Some(Member { node: *node, incarnation: target.incarnation })
    }

    pub(super) fn join_refused(&mut self, node: NodeId) {
        let phase = self.primary.as_ref().and_then(|p| p.targets.get(&node)).map(|t| t.phase);
        if phase == Some(TargetPhase::Proposed) {
            self.set_phase(node, TargetPhase::Ready);
        }
    }

    /// A newer config: who joined is a target no more; who was proposed under the old epoch is again.
    pub(super) fn targets_after_config(&mut self, config: &ConfigView) {
        let primary = self.primary.as_ref().expect(IS_PRIMARY);
        let nodes: Vec<(NodeId, Incarnation, bool)> =
            primary.targets.iter().map(|(n, t)| (*n, t.incarnation, t.member)).collect();
        for (node, incarnation, member) in nodes {
            let is_member = config.in_sync.contains(&Member { node, incarnation });
            if is_member && !member {
                let progress = self.primary.as_ref().map(|p| p.targets[&node].progress);
                self.drop_target(node);
                if mutated(Mutation::FailBack) {
                    self.give_role_back(Member { node, incarnation });
                }
                if let Some(progress) = progress {
                    self.event(Event::ResyncFinished { node, progress });
                }
            } else if member && !is_member {
                self.drop_target(node);
            } else {
                self.join_refused(node);
            }
        }
    }

    /// Only for the mutation that fails back: moves the role to whoever has just joined.
    fn give_role_back(&mut self, to: Member) {
        let since = self.now;
        if let Some(primary) = self.primary.as_mut().filter(|p| p.hold.is_none()) {
            primary.hold = Hold::Draining { to: Some(to), since };
        }
    }

    /// Ends a resync or reconciliation: what it had under way is forgotten, its bits stay.
    pub(super) fn drop_target(&mut self, node: NodeId) {
        let Some(target) = self.primary.as_mut().and_then(|p| p.targets.remove(&node)) else { return };
        for chunk in target.chunks.into_values() {
            self.drop_chunk(chunk);
        }
        self.refresh_acks();
    }

    pub(super) fn drop_all_targets(&mut self) {
        let nodes: Vec<NodeId> =
            self.primary.as_ref().map(|p| p.targets.keys().copied().collect()).unwrap_or_default();
        for node in nodes {
            self.drop_target(node);
        }
    }

    /// A target that has fallen silent or hangs is let go with its session; when it is back, and has waited, its
    /// resync goes on where it stopped. Whoever is proposed for
    /// the set stays until that is decided.
    fn end_stuck_targets(&mut self) {
        let Some(primary) = &self.primary else { return };
        let undecided = |t: &Target| !t.member && t.phase != TargetPhase::Proposed;
        let nodes: Vec<NodeId> =
            primary.targets.iter().filter(|(_, t)| undecided(t)).map(|(node, _)| *node).collect();
        for node in nodes {
            if let Some(reason) = self.unresponsive(node) {
                self.stop_resync(node, &reason);
            }
        }
    }

    /// Ends a resync because clients wait for the target. It goes on with the next session, after a while.
    pub(super) fn stop_resync(&mut self, node: NodeId, reason: &str) {
        let session = self.peers[&node].session.expect("a target has a session");
        self.has_failed_clients(Member { node, incarnation: session.incarnation });
        self.session_down(session.id);
        self.out.push_back(Output::CloseSession(session.id, format!("its resync stops: {reason}")));
    }

    /// Measures the speed of each resync, once a second.
    pub(super) fn tick_resync(&mut self) {
        self.end_stuck_targets();
        let (now, window) = (self.now, self.chunk_window());
        let Some(primary) = &mut self.primary else { return };
        if primary.has_budgeted_work() {
            primary.budget.tick(now, window, !primary.ops.is_empty());
        }
        for target in primary.targets.values_mut() {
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
