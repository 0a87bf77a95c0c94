//! The resync target's side: the inconsistent mark before the first copy, and the last steps before a
//! join.
//!
//! A replica outside the in-sync set clears no intent bits. The blocks copied to it may still be in a volatile cache,
//! and only its intent map records which regions a power loss could affect [R5].

use super::Secondary;
use crate::replica::io::Output;
use crate::replica::local::Local;
use crate::replica::local::flusher::FlushTicket;
use crate::replica::local::metadata::MetaTicket;
use crate::types::{CHANGE_SLOT, Epoch, Member, Reign, ReplicaSlot, STORE_START, SuperblockTrust};
use crate::wire::{BaseContent, InconsistentMark, PeerMsg, Run, RunsKind, SessionId, WriteSeq};

/// The state of a resync target while it prepares for the resync, and while it prepares for its join.
#[derive(Debug, Default)]
pub(super) struct Joining {
    /// A pending `ResyncReady`: its session, its reign, the superblock version that must be durable before it is sent,
    /// and whether to first report the blocks that may hold writes of an abandoned lineage (`RunsKind::Foreign`).
    preparing: Option<(SessionId, Reign, u64, bool)>,
    /// A resync request that waits while a forced promotion of this copy is pending.
    postponed: Option<ResyncRequest>,
    flush: Option<JoinFlush>,
    /// From `JoinFlush`: once the join commits, the blocks received in the resync count as writes with this number.
    pub(crate) through: Option<WriteSeq>,
}

/// A resync that the primary asks for.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResyncRequest {
    pub(crate) session: SessionId,
    pub(crate) reign: Reign,
    pub(crate) epoch: Epoch,
    pub(super) send_foreign: bool,
    pub(crate) everything: bool,
}

#[derive(Debug)]
struct JoinFlush {
    session: SessionId,
    reign: Reign,
    id: u64,
    data: FlushTicket,
    bitmaps: Vec<MetaTicket>,
}

impl Secondary {
    pub(super) fn resync_asked(&mut self, local: &mut Local, asked: ResyncRequest) {
        let ResyncRequest { session, reign, epoch, send_foreign, everything } = asked;
        let Some(source) = local.config.as_ref().and_then(|c| c.primary) else { return };
        // Only a replica outside the in-sync set gets an inconsistent mark. A member is compared without that mark.
        if local.is_member() {
            return;
        }
        if local.awaits_force() {
            self.joining.postponed = Some(asked);
            return;
        }
        let mark = InconsistentMark { epoch, reign, source };
        let version = local.metadata.change_superblock(|sb| {
            sb.inconsistent = Some(mark);
            sb.clean = None;
            if everything {
                sb.member = None;
                sb.chain.clear();
                sb.epoch = Epoch(0);
                sb.base = BaseContent::Unknown;
            }
        });
        if everything {
            // The superblock no longer claims any content, so rewriting both copies makes even a doubtful superblock
            // sound.
            local.metadata.trust = SuperblockTrust::Sound;
            local.metadata.rewrite_superblock();
        }
        self.joining.preparing = Some((session, reign, version, send_foreign));
    }

    pub(super) fn pump_joining(&mut self, local: &mut Local) {
        if let Some(asked) = self.joining.postponed
            && !local.awaits_force()
        {
            self.joining.postponed = None;
            self.resync_asked(local, asked);
        }
        self.pump_preparing(local);
        let Some(flush) = &self.joining.flush else { return };
        let ready =
            local.flusher.redeemed(flush.data) && flush.bitmaps.iter().all(|t| local.metadata.redeemed(*t));
        if ready {
            let session = flush.session;
            let reign = flush.reign;
            let id = flush.id;
            self.joining.flush = None;
            local.belongs = true;
            local.send(session, PeerMsg::JoinFlushAck { reign, id });
        }
    }

    fn pump_preparing(&mut self, local: &mut Local) {
        let Some((session, reign, version, foreign)) = self.joining.preparing else { return };
        // Accept no resync while a disk request has been in flight for longer than `disk_timeout` [R7].
        let overdue = local.disk.overdue(local.now, local.settings().disk_timeout);
        if !local.metadata.superblock_durable(version) || overdue {
            return;
        }
        self.joining.preparing = None;
        if foreign {
            let runs = local.metadata.dirty_for_anyone();
            local.send_runs(session, reign, RunsKind::Foreign, &runs);
        }
        local.send(session, PeerMsg::ResyncReady { reign });
    }

    pub(super) fn join_flush_asked(
        &mut self,
        local: &mut Local,
        session: SessionId,
        reign: Reign,
        id: u64,
        through: WriteSeq,
    ) {
        let bitmaps = local.metadata.save_all();
        let data = local.flusher.request();
        self.joining.through = Some(through);
        self.joining.flush = Some(JoinFlush { session, reign, id, data, bitmaps });
    }

    /// The join is committed: clears the dirty bitmaps for the members, which lack nothing.
    pub(crate) fn has_joined(&mut self, local: &mut Local, members: &[Member]) {
        let through = self.joining.through.take().unwrap_or_default();
        local.intents.joined(through);
        let config = local.config.as_ref().expect("a member has a config");
        let slots: Vec<ReplicaSlot> = members.iter().filter_map(|m| config.slot(m.node)).collect();
        for slot in slots {
            if let Some(bitmap) = local.metadata.dirty_mut(slot) {
                bitmap.clear_all();
                local.suspects.clear(slot);
            }
        }
    }

    /// Merges runs of the primary's dirty bitmap for a missing replica into this replica's bitmap for that slot [R12].
    pub(crate) fn dirty_runs(
        &self,
        local: &mut Local,
        session: SessionId,

        reign: Reign,
        slot: ReplicaSlot,
        runs: &[Run],
    ) {
        if self.confirmed != Some((session, reign)) || slot == local.slot {
            return;
        }
        // The primary may still have a store that this replica has given up.
        let is_inside = |run: &Run| {
            run.start >= STORE_START || run.start.saturating_add(run.count) <= local.geometry.blocks()
        };
        if !runs.iter().all(is_inside) {
            let reason = "a bitmap names blocks outside the volume".to_owned();
            return local.out.push_back(Output::CloseSession(session, reason));
        }
        if slot == CHANGE_SLOT && local.snapshot_store().is_some() {
            return local.add_changes(runs);
        }
        let Some(bitmap) = local.metadata.dirty_mut(slot) else { return };
        runs.iter().for_each(|run| bitmap.set_range(run.start, run.count));
        local.suspects.suspect_all(slot);
    }
}
