//! The role of a secondary or resync target: it executes the requests that the primary sends.
//!
//! - Only the named primary of the current reign is obeyed. A sender of an older reign is sent the config known here,
//!   so that an old primary learns that it has been replaced.
//! - For a write, the secondary marks the blocks dirty for the missing replicas, makes its intent bit durable, waits
//!   for the disk lock, writes, and then acknowledges [R7, R12].
//! - A repair sets no intent bit and no dirty bit, because it gives this copy what the other replicas already hold.
//!   With an intent bit, a failover would copy the region's remaining bad blocks to the good copy.
//! - A new session or reign first discards the previous session's or reign's requests that have not begun. Operations
//!   already in the kernel finish under their disk locks before the new reign is confirmed [R7, R11].

mod checksums;
mod join;

use std::collections::VecDeque;

use self::join::{Joining, ResyncRequest};
use super::io::{Digest, DiskErrorKind, DiskOp, DiskResult, Mismatch, Output};
use super::local::Local;
use super::local::disk::{DiskLockOwner, DiskPurpose};
use super::local::flusher::FlushTicket;
use super::local::ids::IncomingId;
use super::local::marks::DRAIN_TIME;
use super::local::range_lock::LockId;
use super::sums::SumsTicket;
use crate::mutation::{Mutation, mutated};
use crate::rising_map::RisingMap;
use crate::types::{BlockRange, BlockSums, LogIndex, Reign, STORE_START, SlotSet, Sum};
use crate::wire::{
    BlockHash, Payload, PeerMsg, REPAIR, RunsKind, SessionId, UNCHECKED, VERIFYING, VERSION_WITH_ACK_RUNS,
    VERSION_WITH_STABLE_ACKS, WriteSeq,
};

/// Most runs (32 MiB) in which an intent map is reported to a new primary, which cannot serve until it has them. A more
/// scattered map is coarsened, so the report then includes some regions that are not set.
const INTENT_RUNS_MAX: usize = 1 << 21;

/// A peer's request that this replica has to execute on its disk.
#[derive(Debug)]
enum IncomingWork {
    Write { seq: WriteSeq, payload: Option<Payload>, durable: bool },
    Copy { id: u64, payload: Option<Payload> },
    Compare { id: u64, hashes: Vec<BlockHash> },
    Read { id: u64 },
    Sums { id: u64 },
    Bad { id: u64, sums: Vec<Sum> },
}

impl IncomingWork {
    fn writes(&self) -> bool {
        matches!(self, Self::Write { .. } | Self::Copy { .. })
    }

    fn needs_intent(&self) -> bool {
        self.writes() && !matches!(self, Self::Copy { id, .. } if is_repair(*id))
    }
}

fn is_repair(request: u64) -> bool {
    request & REPAIR != 0
}

#[derive(Debug)]
struct Incoming {
    session: SessionId,
    reign: Reign,
    blocks: BlockRange,
    work: IncomingWork,
    lock: LockId,
    granted: bool,
    started: bool,
    /// The bad blocks that a copy overwrites.
    healed: Vec<BlockRange>,
}

/// What a replica keeps in order to follow a primary.
#[derive(Debug, Default)]
pub(super) struct Secondary {
    next: u64,
    incoming: RisingMap<IncomingId, Incoming>,
    /// A `Takeover` that is confirmed once the earlier disk operations have completed and the config is durable.
    takeover: Option<(SessionId, Reign)>,
    /// The session and reign of the last confirmed `Takeover`. Only requests that match both are executed.
    pub(super) confirmed: Option<(SessionId, Reign)>,
    /// Answers that are held until the superblock that records the config is durable.
    answers: VecDeque<(SessionId, Reign, PeerMsg)>,
    flushes: VecDeque<(SessionId, Reign, u64, FlushTicket)>,
    /// The repairs and `CopyBad` requests that are answered when their sums are stable.
    saving: Vec<(SessionId, Reign, u64, Option<SumsTicket>)>,
    /// The primary has announced that the writes of this reign up to this number are stable on the whole ack set.
    pub(super) stable: Option<WriteSeq>,
    joining: Joining,
}

impl Secondary {
    /// True if any request of the primary still waits to be submitted to the disk.
    pub(super) fn has_waiting_work(&self) -> bool {
        self.incoming.values().any(|incoming| !incoming.started)
    }

    pub(super) fn uses_store(&self) -> bool {
        self.incoming.values().any(|incoming| incoming.blocks.start.0 >= STORE_START)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.incoming.is_empty()
    }
}

impl Secondary {
    /// Handles a message from the primary of the current reign.
    pub(super) fn primary_msg(&mut self, local: &mut Local, session: SessionId, reign: Reign, msg: PeerMsg) {
        if local.stop.is_closing() {
            return local.release_msg(msg); // nothing may be written after the final flush of a stop
        }
        if let PeerMsg::Takeover { .. } = msg {
            self.takeover = Some((session, reign));
            self.confirmed = None;
            self.discard_all_incoming(local);
            return;
        }
        if self.confirmed != Some((session, reign)) {
            return local.release_msg(msg); // not confirmed yet: the primary resends it after the report
        }
        if let Some(answer) = answer_without_store(local, reign, &msg) {
            local.release_msg(msg);
            return self.answers.push_back((session, reign, answer));
        }
        if !is_sound(local, &msg) {
            let reason = "a message names blocks outside the volume or a payload of the wrong length";
            local.release_msg(msg);
            local.out.push_back(Output::CloseSession(session, reason.into()));
            return;
        }
        self.obey(local, session, reign, msg);
    }

    fn obey(&mut self, local: &mut Local, session: SessionId, reign: Reign, msg: PeerMsg) {
        match msg {
            PeerMsg::Intend { blocks, .. } if blocks.end() <= local.geometry.blocks() => {
                local.intend_write(blocks);
                local.intents.end(&local.metadata, blocks, None, false);
            }
            PeerMsg::Write { seq, blocks, durable, missing, config, payload, .. } => {
                mark_for(local, blocks, missing, config);
                let work = IncomingWork::Write { seq, payload: Some(payload), durable };
                self.incoming(local, session, reign, blocks, work);
            }
            PeerMsg::Zero { seq, blocks, durable, missing, config, .. } => {
                mark_for(local, blocks, missing, config);
                let work = IncomingWork::Write { seq, payload: None, durable };
                self.incoming(local, session, reign, blocks, work);
            }
            PeerMsg::Copy { id, blocks, payload, .. } => {
                mark_copied(local, id, blocks);
                self.incoming(
                    local,
                    session,
                    reign,
                    blocks,
                    IncomingWork::Copy { id, payload: Some(payload) },
                );
            }
            PeerMsg::CopyZero { id, blocks, .. } => {
                mark_copied(local, id, blocks);
                self.incoming(local, session, reign, blocks, IncomingWork::Copy { id, payload: None });
            }
            PeerMsg::Compare { id, blocks, hashes, .. } => {
                self.incoming(local, session, reign, blocks, IncomingWork::Compare { id, hashes });
            }
            PeerMsg::ReadRequest { id, .. } if !holds_the_content(local) => {
                local.send(session, PeerMsg::ReadReply { reign, id, payload: None });
            }
            PeerMsg::ReadRequest { id, blocks, .. } => {
                self.incoming(local, session, reign, blocks, IncomingWork::Read { id });
            }
            PeerMsg::SumsRequest { id, blocks, .. } if !holds_the_content(local) => {
                local.send(session, checksums::nothing_to_say(reign, id, blocks));
            }
            PeerMsg::SumsRequest { id, blocks, .. } => {
                self.incoming(local, session, reign, blocks, IncomingWork::Sums { id });
            }
            PeerMsg::CopyBad { id, blocks, sums, .. } => {
                self.incoming(local, session, reign, blocks, IncomingWork::Bad { id, sums });
            }
            PeerMsg::Flush { id, .. } => {
                let ticket = local.flusher.request();
                self.flushes.push_back((session, reign, id, ticket));
            }
            PeerMsg::Stable { through, drain, .. } => {
                self.stable = self.stable.max(Some(through));
                if drain {
                    local.drains_until = local.now.after(DRAIN_TIME);
                }
                // Normally the next tick clears intent bits, because scanning a large map after each flush would cost
                // too much.
                if drain || local.intents_over_limit() {
                    self.clear_intents(local, drain);
                }
            }
            PeerMsg::ResyncStart { epoch, send_foreign, everything, .. } => {
                self.resync_asked(local, ResyncRequest { session, reign, epoch, send_foreign, everything });
            }
            PeerMsg::JoinFlush { id, through, .. } => {
                self.join_flush_asked(local, session, reign, id, through)
            }
            other => local.release_msg(other),
        }
    }

    fn incoming(
        &mut self,
        local: &mut Local,
        session: SessionId,
        reign: Reign,
        blocks: BlockRange,
        mut work: IncomingWork,
    ) {
        debug_assert!(local.geometry.contains_blocks(blocks), "unchecked blocks of a peer reach the disk");
        if let IncomingWork::Write { durable, .. } = &mut work {
            *durable |= local.writes_through(blocks);
        }
        let id = IncomingId(self.next);
        self.next += 1;
        let exclusive = work.writes();
        // Queue for the disk lock on arrival, so that overlapping requests keep their order.
        let (lock, granted) = local.disk.lock(blocks, exclusive, DiskLockOwner::Incoming(id));
        if matches!(work, IncomingWork::Write { .. }) {
            local.intend_write(blocks);
        } else if work.needs_intent() {
            local.intents.begin(&mut local.metadata, blocks, local.now);
        }
        let incoming =
            Incoming { session, reign, blocks, work, lock, granted, started: false, healed: Vec::new() };
        self.incoming.insert(id, incoming);
        self.try_start(local, id);
    }

    pub(super) fn incoming_granted(&mut self, local: &mut Local, id: IncomingId) {
        if let Some(incoming) = self.incoming.get_mut(&id) {
            incoming.granted = true;
            self.try_start(local, id);
        }
    }

    /// Starts each waiting request that has its disk lock, if its intent bits and the superblock are durable by now.
    pub(super) fn intents_changed(&mut self, local: &mut Local) {
        let waiting: Vec<_> = self.incoming.iter().filter(|(_, i)| !i.started).map(|(id, _)| id).collect();
        for id in waiting {
            self.try_start(local, id);
        }
    }

    fn try_start(&mut self, local: &mut Local, id: IncomingId) {
        let superblock = local.config_durable();
        let incoming = self.incoming.get_mut(&id).expect("what waits to begin exists");
        let covered =
            !incoming.work.needs_intent() || local.intents.durable(&local.metadata, incoming.blocks);
        if incoming.started || !incoming.granted || !covered || !superblock {
            return;
        }
        incoming.started = true;
        let blocks = incoming.blocks;
        let lock = incoming.lock;
        if matches!(incoming.work, IncomingWork::Copy { .. }) {
            incoming.healed = local.sums.bad_within(blocks);
        }
        let op = match &incoming.work {
            IncomingWork::Write { payload: Some(p), durable, .. } => {
                DiskOp::Write { blocks, buf: p.buf, durable: *durable }
            }
            IncomingWork::Write { payload: None, durable, .. } => DiskOp::Zero { blocks, durable: *durable },
            IncomingWork::Copy { id, payload } => {
                let durable = is_repair(*id) && local.sums.keeps(blocks);
                payload.map_or(DiskOp::Zero { blocks, durable }, |p| DiskOp::Write {
                    blocks,
                    buf: p.buf,
                    durable,
                })
            }
            IncomingWork::Compare { .. } => DiskOp::Read { blocks, digest: Digest::Hashes },
            IncomingWork::Read { .. } => DiskOp::Read { blocks, digest: Digest::ForPeer },
            IncomingWork::Sums { .. } | IncomingWork::Bad { .. } => {
                DiskOp::Read { blocks, digest: Digest::Sums }
            }
        };
        local.put_disk(op, DiskPurpose::Incoming(id), Some(lock));
    }

    /// Handles the disk result of a request from the primary. Returns an error if a write failed, which then gets no
    /// answer.
    pub(super) fn incoming_done(
        &mut self,
        local: &mut Local,
        id: IncomingId,
        result: Result<DiskResult, DiskErrorKind>,
        checks: &[BlockSums],
    ) -> Result<(), DiskErrorKind> {
        let incoming = self.incoming.remove(&id).expect("something begun stays until it completes");
        debug_assert!(incoming.started && incoming.granted, "a disk operation ran without its disk lock");
        let Incoming { session, reign, blocks, work, healed, .. } = incoming;
        let same_reign = reign == local.reign();
        let outside = !local.is_member();
        let answer = match work {
            IncomingWork::Write { seq, payload, durable } => {
                local.intents.end(&local.metadata, blocks, same_reign.then_some(seq), outside);
                local.release_payload(payload);
                result?;
                self.acknowledge(local, (session, reign), seq, durable);
                return Ok(());
            }
            IncomingWork::Copy { id, payload } => {
                if !is_repair(id) {
                    local.intents.end(&local.metadata, blocks, None, outside);
                }
                local.release_payload(payload);
                result?;
                healed.into_iter().for_each(|blocks| local.report_mismatch(blocks, Mismatch::Healed));
                // No intent bit would put a repaired block in doubt after a crash, so its sum has to be stable [C8].
                if let Some(ticket) = is_repair(id).then(|| local.sums.save(blocks)).flatten() {
                    self.saving.push((session, reign, id, Some(ticket)));
                    return Ok(());
                }
                PeerMsg::CopyAck { reign, id }
            }
            IncomingWork::Compare { id, .. } if id & VERIFYING != 0 && result.is_err() => {
                PeerMsg::ReadReply { reign, id, payload: None }
            }
            IncomingWork::Compare { id, hashes } => {
                // Blocks that cannot be read here are reported as different, so that the primary sends a good copy.
                let differ: Vec<bool> = match &result {
                    Ok(DiskResult::Read { hashes: mine, .. }) => {
                        hashes.iter().zip(mine).map(|(a, b)| a != b).collect()
                    }
                    _ => vec![true; hashes.len()],
                };
                local.discard_read(result);
                checksums::compared(local, blocks, checks, &differ);
                PeerMsg::CompareResult { reign, id, differ }
            }
            IncomingWork::Sums { id } => {
                local.discard_read(result);
                PeerMsg::SumsReply { reign, id, same_boot: local.same_os_boot, sums: checks.to_vec() }
            }
            IncomingWork::Bad { id, sums } => {
                local.discard_read(result);
                self.saving.push((session, reign, id, checksums::take_sums(local, blocks, checks, &sums)?));
                return Ok(());
            }
            IncomingWork::Read { id } if id & UNCHECKED == 0 && checks.iter().any(BlockSums::fails) => {
                local.discard_read(result);
                PeerMsg::ReadReply { reign, id, payload: None }
            }
            IncomingWork::Read { id } => {
                self.read_for_repair_done(local, session, reign, id, result);
                return Ok(());
            }
        };
        self.answers.push_back((session, reign, answer));
        Ok(())
    }

    /// Queues the answer to a write, if possible as a part of the answer before.
    fn acknowledge(
        &mut self,
        local: &Local,
        (session, reign): (SessionId, Reign),
        seq: WriteSeq,
        durable: bool,
    ) {
        let is_stable = durable && local.speaks(session, VERSION_WITH_STABLE_ACKS);
        match self.answers.back_mut() {
            Some((to, of, PeerMsg::WriteAck { seq: first, more, stable, .. }))
                if (*to, *of, *stable) == (session, reign, is_stable)
                    && *more < u8::MAX
                    && seq.0.checked_sub(first.0) == Some(u64::from(*more) + 1)
                    && local.speaks(session, VERSION_WITH_ACK_RUNS) =>
            {
                *more += 1;
            }
            _ => self.answers.push_back((
                session,
                reign,
                PeerMsg::WriteAck { reign, seq, more: 0, stable: is_stable },
            )),
        }
    }

    fn read_for_repair_done(
        &self,
        local: &mut Local,
        session: SessionId,
        reign: Reign,
        id: u64,
        result: Result<DiskResult, DiskErrorKind>,
    ) {
        let payload = match result {
            // A failed replica sends no content, because its disk may have lost acknowledged writes.
            result if local.failure.is_some() => {
                local.discard_read(result);
                None
            }
            Ok(DiskResult::Read { payload, .. }) => Some(payload),
            _ => None,
        };
        if self.confirmed == Some((session, reign)) {
            local.send(session, PeerMsg::ReadReply { reign, id, payload });
        }
        local.release_payload(payload);
    }

    /// Discards the requests of an ended session that have not begun.
    pub(super) fn discard_incoming(&mut self, local: &mut Local, session: SessionId) {
        self.discard_where(local, |i| i.session == session);
        self.flushes.retain(|f| f.0 != session);
        self.answers.retain(|a| a.0 != session);
        self.saving.retain(|s| s.0 != session);
        if self.takeover.is_some_and(|t| t.0 == session) {
            self.takeover = None;
        }
        if self.confirmed.is_some_and(|c| c.0 == session) {
            self.confirmed = None;
            self.joining = Joining::default();
        }
    }

    pub(super) fn discard_all_incoming(&mut self, local: &mut Local) {
        self.discard_where(local, |_| true);
        self.flushes.clear();
        self.answers.clear();
        self.saving.clear();
        self.joining = Joining::default();
    }

    fn discard_where(&mut self, local: &mut Local, which: impl Fn(&Incoming) -> bool) {
        let ids: Vec<_> =
            self.incoming.iter().filter(|(_, i)| !i.started && which(i)).map(|(id, _)| id).collect();
        let mut locks = Vec::new();
        for id in ids {
            let incoming = self.incoming.remove(&id).expect("what waits to begin exists");
            locks.push(incoming.lock);
            if incoming.work.needs_intent() {
                local.intents.end(&local.metadata, incoming.blocks, None, false);
            }
            match incoming.work {
                IncomingWork::Write { payload, .. } | IncomingWork::Copy { payload, .. } => {
                    local.release_payload(payload)
                }
                IncomingWork::Compare { .. }
                | IncomingWork::Read { .. }
                | IncomingWork::Sums { .. }
                | IncomingWork::Bad { .. } => {}
            }
        }
        for lock in locks {
            for owner in local.disk.locks.release(lock) {
                debug_assert!(
                    matches!(owner, DiskLockOwner::Incoming(_)),
                    "a primary's write waited for a secondary's"
                );
                if let DiskLockOwner::Incoming(id) = owner {
                    self.incoming_granted(local, id);
                }
            }
        }
    }

    pub(super) fn pump(&mut self, local: &mut Local) {
        if local.failure.is_some() {
            return;
        }
        self.confirm_takeover(local);
        let is_saved = |ticket: Option<SumsTicket>| ticket.is_none_or(|ticket| local.sums.redeemed(ticket));
        for (session, reign, id, _) in self.saving.extract_if(.., |(.., ticket)| is_saved(*ticket)) {
            self.answers.push_back((session, reign, PeerMsg::CopyAck { reign, id }));
        }
        while !self.answers.is_empty()
            && local.config_durable()
            && let Some((session, reign, answer)) = self.answers.pop_front()
        {
            if self.confirmed == Some((session, reign)) {
                local.send(session, answer);
            }
        }
        // Flush tickets are redeemed in order, so only the oldest ticket needs checking.
        while let Some((session, reign, id, ticket)) = self.flushes.front().copied()
            && local.flusher.redeemed(ticket)
        {
            self.flushes.pop_front();
            if self.confirmed == Some((session, reign)) {
                local.send(session, PeerMsg::FlushAck { reign, id });
            }
        }
        self.pump_joining(local);
    }

    /// Answers a `Takeover` with this replica's report, once all disk writes of older reigns have completed [R7, R11].
    fn confirm_takeover(&mut self, local: &mut Local) {
        let Some((session, reign)) = self.takeover else { return };
        if !local.disk.quiet() || !local.config_durable() {
            return;
        }
        self.takeover = None;
        if reign != local.reign() {
            return;
        }
        self.confirmed = Some((session, reign));
        let report = local.peer_report();
        local.send(session, PeerMsg::Report { reign, report });
        let runs = local.metadata.intent().coarse_runs(INTENT_RUNS_MAX);
        local.send_runs(session, reign, RunsKind::Intent, &runs);
    }

    /// Clears the intent regions whose writes the primary has announced as stable [R5].
    pub(super) fn clear_intents(&self, local: &mut Local, drain: bool) {
        local.clear_stable_intents(self.stable, local.intents_over_limit(), drain);
    }
}

/// The answer to a request for blocks of a store that this replica has given up. The primary learns of that later, or
/// is ending the requests that it had begun.
fn answer_without_store(local: &Local, reign: Reign, msg: &PeerMsg) -> Option<PeerMsg> {
    let is_gone = |blocks: &BlockRange| blocks.start.0 >= STORE_START && local.snapshot_store().is_none();
    match msg {
        PeerMsg::Write { seq, blocks, .. } | PeerMsg::Zero { seq, blocks, .. } if is_gone(blocks) => {
            Some(PeerMsg::WriteAck { reign, seq: *seq, more: 0, stable: false })
        }
        PeerMsg::Copy { id, blocks, .. }
        | PeerMsg::CopyZero { id, blocks, .. }
        | PeerMsg::CopyBad { id, blocks, .. }
            if is_gone(blocks) =>
        {
            Some(PeerMsg::CopyAck { reign, id: *id })
        }
        PeerMsg::Compare { id, blocks, hashes, .. } if is_gone(blocks) => {
            Some(PeerMsg::CompareResult { reign, id: *id, differ: vec![false; hashes.len()] })
        }
        PeerMsg::ReadRequest { id, blocks, .. } if is_gone(blocks) => {
            Some(PeerMsg::ReadReply { reign, id: *id, payload: None })
        }
        PeerMsg::SumsRequest { id, blocks, .. } if is_gone(blocks) => {
            Some(checksums::nothing_to_say(reign, *id, *blocks))
        }
        _ => None,
    }
}

/// Checks the bounds that the wire decoder cannot check, because it does not know the volume's size.
fn is_sound(local: &Local, msg: &PeerMsg) -> bool {
    let bytes = |count: u64| count * u64::from(local.geometry.block_size());
    match msg {
        PeerMsg::Write { blocks, payload, .. } | PeerMsg::Copy { blocks, payload, .. } => {
            local.geometry.contains_blocks(*blocks) && bytes(blocks.count) == u64::from(payload.len)
        }
        PeerMsg::Zero { blocks, .. } | PeerMsg::CopyZero { blocks, .. } => {
            local.geometry.contains_blocks(*blocks)
        }
        PeerMsg::ReadRequest { blocks, .. }
        | PeerMsg::SumsRequest { blocks, .. }
        | PeerMsg::CopyBad { blocks, .. } => {
            local.geometry.contains_blocks(*blocks)
                && bytes(blocks.count) <= u64::from(crate::wire::PAYLOAD_BYTES_MAX)
        }
        PeerMsg::Compare { blocks, hashes, .. } => {
            local.geometry.contains_blocks(*blocks)
                && blocks.count == hashes.len() as u64
                && bytes(blocks.count) <= u64::from(crate::wire::PAYLOAD_BYTES_MAX)
        }
        _ => true,
    }
}

/// Marks the blocks as dirty for the replicas that the primary names as missing, and also for those missing in this
/// replica's config if that is newer. An extra mark costs only a comparison, but a missing mark loses a block
/// [R12].
fn mark_for(local: &mut Local, blocks: BlockRange, missing: SlotSet, config: LogIndex) {
    if mutated(Mutation::R12) {
        return;
    }
    let newer = if local.config_index() > config { local.missing_slots() } else { SlotSet::default() };
    for slot in missing.union(newer).iter().filter(|slot| *slot != local.slot) {
        if let Some(bitmap) = local.metadata.dirty_mut(slot) {
            bitmap.set_range(blocks.start.0, blocks.count);
        }
    }
}

/// On a member, marks the blocks of a `Copy` or `CopyZero` as dirty for the missing replicas: the message may arrive
/// after a replica was removed, and that replica lacks the blocks too [R12]. A replica outside the in-sync set marks
/// nothing, because it gets the primary's dirty bitmaps when it joins.
fn mark_copied(local: &mut Local, request: u64, blocks: BlockRange) {
    if local.is_member() && !is_repair(request) {
        local.mark_missing(blocks);
    }
}

/// True if this copy holds volume content, as a past or present member or as a resync target. A copy that was recreated
/// while its incarnation was about to join holds none. The primary may still ask such a copy for blocks during a read
/// repair, and would mistake blank blocks for the content [R10, R20].
fn holds_the_content(local: &Local) -> bool {
    local.belongs || local.metadata.superblock().inconsistent.is_some()
}
