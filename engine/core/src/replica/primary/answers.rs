//! Routes the answers of other replicas, and the results of the local disk, to the primary's code that waits for them.

use super::Primary;
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{DiskErrorKind, DiskResult, Output};
use crate::replica::local::Local;
use crate::replica::local::disk::PrimaryIo;
use crate::replica::local::metadata::RUNS_MAX;
use crate::types::{BlockSums, NodeId};
use crate::wire::{PeerMsg, Run, RunsKind, SessionId};

impl Primary {
    /// Handles the result of a disk operation that a primary asked for, in this reign or in an earlier one.
    /// `checks` is what the layer of sums says about the blocks that were read.
    pub(crate) fn disk_done(
        &mut self,
        local: &mut Local,
        purpose: PrimaryIo,
        result: Result<DiskResult, DiskErrorKind>,
        checks: &[BlockSums],
    ) {
        let is_unchecked = mutated(Mutation::C6)
            && matches!(purpose, PrimaryIo::Chunk(..) | PrimaryIo::ChunkRun(..) | PrimaryIo::Piece(_));
        let checks = if is_unchecked { &[] } else { checks };
        let fails = checks.iter().any(BlockSums::fails);
        match purpose {
            PrimaryIo::ClientRead(op) => self.client_read_done(local, op, result, fails),
            PrimaryIo::Repair(job) => self.job_has_read(local, job, result, checks),
            PrimaryIo::Inspection(op) => self.own_copy_read(local, op, result),
            PrimaryIo::Extents(op) => self.extents_done(local, op, result),
            PrimaryIo::ZeroBuffer(op, part) => self.zero_buffer_done(local, op, part, result),
            PrimaryIo::FillEdges(op, part) => self.edges_filled(local, op, part, result, fails),
            PrimaryIo::LocalWrite(seq) => self.local_write_done(local, seq, result),
            // A failed replica may read data that is older than what it acknowledged, so it sends no copies.
            PrimaryIo::Chunk(..) | PrimaryIo::ChunkRun(..) if local.failure.is_some() => {
                local.discard_read(result)
            }
            PrimaryIo::Piece(id) => self.piece_read(local, id, result, checks),
            PrimaryIo::Chunk(node, chunk) if fails => {
                local.discard_read(result);
                self.chunk_fails(local, node, chunk, checks);
            }
            // The blocks have passed a moment ago. They stay dirty, and the next round heals them.
            PrimaryIo::ChunkRun(node, chunk, _) if fails => {
                local.discard_read(result);
                self.end_chunk(local, node, chunk);
            }
            PrimaryIo::Chunk(node, chunk) => self.chunk_read(local, node, chunk, result),
            PrimaryIo::ChunkRun(node, chunk, run) => self.chunk_run_read(local, node, chunk, run, result),
        }
    }

    /// The session to `node`, if that peer has confirmed the current reign and has not failed. For a replica of the ack
    /// set, the session must also come from the incarnation that the ack set names.
    pub(super) fn reported_session(&self, local: &Local, node: NodeId) -> Option<SessionId> {
        let peer = local.peers.get(&node)?;
        let session = peer.session?;
        let counts = match self.acks.get(&node) {
            Some(incarnation) => {
                *incarnation == session.incarnation
                    || mutated(Mutation::R10)
                    || mutated(Mutation::RestartedInSync)
            }
            None => true,
        };
        (peer.reported == Some(self.reign) && peer.failed.is_none() && counts).then_some(session.id)
    }

    /// Handles a peer's answer. Answers that carry another reign are ignored [R2, R10].
    pub(crate) fn answer_msg(&mut self, local: &mut Local, node: NodeId, msg: PeerMsg) {
        let reign = match &msg {
            PeerMsg::Report { reign, .. }
            | PeerMsg::WriteAck { reign, .. }
            | PeerMsg::FlushAck { reign, .. }
            | PeerMsg::ResyncReady { reign }
            | PeerMsg::CompareResult { reign, .. }
            | PeerMsg::CopyAck { reign, .. }
            | PeerMsg::JoinFlushAck { reign, .. }
            | PeerMsg::SumsReply { reign, .. }
            | PeerMsg::ReadReply { reign, .. } => *reign,
            _ => return local.release_msg(msg),
        };
        if self.reign != reign {
            return local.release_msg(msg);
        }
        let now = local.now;
        let peer_timeout = local.settings().peer_timeout;
        if let Some(peer) = local.peers.get_mut(&node) {
            peer.note_late_answer(now, &msg, peer_timeout);
        }
        if let PeerMsg::Report { report, .. } = msg {
            self.drop_target(local, node); // a new report voids the requests sent to this peer before
            if let Some(peer) = local.peers.get_mut(&node) {
                peer.forget_report();
                peer.report = Some(report);
            }
            return;
        }
        if self.reported_session(local, node).is_none() || self.verify_answered(local, node, &msg) {
            return local.release_msg(msg);
        }
        match msg {
            PeerMsg::WriteAck { seq, more, stable, .. } => {
                seq.and(more).for_each(|seq| self.write_acked(local, node, seq, stable))
            }
            PeerMsg::FlushAck { id, .. } => {
                self.flush_acked(node, id);
                self.probe_answered(local, node, id);
            }
            PeerMsg::ResyncReady { .. } => self.target_ready(local, node),
            PeerMsg::CompareResult { id, differ, .. } => self.compared(local, node, id, &differ),
            PeerMsg::CopyAck { id, .. } => self.copied(local, node, id),
            PeerMsg::JoinFlushAck { id, .. } => self.join_flushed(node, id),
            PeerMsg::SumsReply { id, same_boot, sums, .. } => {
                self.sums_answered(local, node, id, same_boot, sums)
            }
            PeerMsg::ReadReply { id, payload, .. } => match self.inspection_of(node, id) {
                Some(op) => self.end_inspection(local, op, payload),
                None => self.fetched(local, node, id, payload),
            },
            other => local.release_msg(other),
        }
    }

    /// Collects a peer's intent runs or foreign runs. The last message of the intent runs completes the peer's report.
    pub(crate) fn report_runs(
        &mut self,
        local: &mut Local,
        session: SessionId,
        node: NodeId,
        kind: RunsKind,
        runs: Vec<Run>,
        last: bool,
    ) {
        let Some(peer) = local.peers.get_mut(&node).filter(|p| p.report.is_some()) else { return };
        let list = if kind == RunsKind::Intent { &mut peer.intents } else { &mut peer.foreign };
        list.extend(runs);
        if list.len() > RUNS_MAX {
            let reason = format!("a list of more than {RUNS_MAX} runs");
            local.out.push_back(Output::CloseSession(session, reason));
            return;
        }
        if last && kind == RunsKind::Intent {
            peer.reported = Some(self.reign);
            self.peer_reported(local, node);
        }
    }
}
