//! Chunks: the pieces in which a resync compares and copies.
//!
//! A chunk holds the range lock of its blocks in shared mode, from before it reads them until the target has answered.
//! No client write can come in between, so the chunk copies the newest content [R21]. If a write waits and the target
//! does not answer, the chunk is abandoned (`stall_limit.rs`). Blocks that an intent map marks are compared by hash
//! first, and only those that differ are sent. All-zero blocks are sent as a range, without content. Blocks that
//! fail their checksum are never sent [C6].

use std::time::Duration;

use super::turn::chunks_of;
use super::{ChunkRequest, ResyncTarget, TargetPhase};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{Digest, DiskErrorKind, DiskOp, DiskResult, Event, TICK};
use crate::replica::local::Local;
use crate::replica::local::disk::{DiskPurpose, PrimaryIo};
use crate::replica::local::ids::ChunkId;
use crate::replica::local::range_lock::LockId;
use crate::replica::primary::repair::{Cause, READ_AGAIN_MAX};
use crate::replica::primary::{LockOwner, Primary};
use crate::replica::walker::{CHUNK_BLOCKS, Pace, Room, lock_chunk};
use crate::types::{BlockIndex, BlockRange, BlockSums, Nanos, NodeId};
use crate::wire::{Payload, PeerMsg};

/// A run of blocks that a resync is comparing or copying, under one range lock.
#[derive(Debug)]
pub(crate) struct Chunk {
    /// The blocks that this chunk is responsible for.
    pub(crate) range: BlockRange,
    /// The blocks that the range lock covers: `range`, as it was before the chunk shrank.
    pub(crate) locked: BlockRange,
    lock: LockId,
    granted: bool,
    /// The part of `range` that is compared or copied.
    blocks: BlockRange,
    compare: bool,
    /// The content that was read for the comparison, kept for copying, and whether it is all zeroes.
    payload: Option<(Payload, bool)>,
    /// The number of this chunk's `Copy` and `CopyZero` requests that the target has yet to acknowledge.
    left: usize,
    /// How many heals were begun for the chunk's blocks.
    heals: usize,
    /// Since when a client write has been waiting for this chunk's range lock.
    pub(crate) wanted: Option<Nanos>,
}

impl Chunk {
    fn read(&self, local: &mut Local, node: NodeId, id: ChunkId) {
        let digest = if self.compare { Digest::Hashes } else { Digest::ForPeer };
        let purpose = DiskPurpose::Primary(PrimaryIo::Chunk(node, id));
        local.put_disk(DiskOp::Read { blocks: self.blocks, digest }, purpose, None);
    }
}

impl ResyncTarget {
    /// The first run in `from..end`, at most a chunk long, that the target lacks and that no chunk or live write
    /// covers.
    fn lacking_run(&self, local: &Local, mut from: u64, end: u64) -> Option<BlockRange> {
        let bitmap = local.metadata.dirty(self.slot)?;
        let start = loop {
            let block = bitmap.next_set(from).filter(|block| *block < end)?;
            if let Some(chunk) = self.walker.chunks.values().find(|c| c.range.contains(BlockIndex(block))) {
                from = chunk.range.end();
            } else if self.live.contains_key(&block) {
                from = block + 1;
            } else {
                break block;
            }
        };
        let region = local.geometry.regions_of(BlockRange::between(start, start + 1)).next()?;
        let region_end = local.geometry.blocks_of_region(region).end();
        let next_chunk = self.walker.chunks.values().map(|c| c.range.start.0).filter(|s| *s > start).min();
        let most = if self.one_by_one.contains(BlockIndex(start)) { 1 } else { CHUNK_BLOCKS };
        let limit = end.min(start + most).min(region_end).min(next_chunk.unwrap_or(u64::MAX));
        let brought = |block: &u64| !bitmap.get(*block) || self.live.contains_key(block);
        Some(BlockRange::between(start, (start + 1..limit).find(brought).unwrap_or(limit)))
    }
}

impl Primary {
    /// Begins chunks until the limit on chunks in flight is reached.
    pub(super) fn pump_chunks(&mut self, local: &mut Local, node: NodeId) {
        while let Some(range) = self.awaited_range(local, node) {
            self.begin_chunk(local, node, range);
        }
        let Room { mut chunks, mut blocks } = self.room(local, node).unwrap_or_default();
        while chunks > 0 && blocks > 0 {
            let Some(range) = self.next_range(local, node) else { return };
            // The blocks of a split chunk count as one chunk. Otherwise the floor would fall to one block per tick.
            let split = self.targets[&node].one_by_one;
            if !split.contains(range.start) || range.end() == split.end() {
                chunks -= 1;
            }
            self.begin_chunk(local, node, range);
            blocks = blocks.saturating_sub(range.count);
        }
    }

    /// How many chunks may begin now for this target. The turn's part of the resync window limits the chunks in flight,
    /// and so does the latency budget while the primary serves.
    fn room(&self, local: &Local, node: NodeId) -> Option<Room> {
        let target = self.targets.get(&node)?;
        let window = chunks_of(target.shares(local, node), local.chunk_window());
        let phase = matches!(target.phase, TargetPhase::Copying | TargetPhase::Draining);
        if !phase || window == 0 || local.now < target.paused_until || !target.owed.is_empty() {
            return None;
        }
        let limit = if self.serving() { self.budget.limit(window) } else { window };
        target.walker.room(local.now, &self.budget, limit, window)
    }

    /// The next blocks to compare for a client read that waits until they are equal on all members. The range may
    /// extend past the read, and is compared at once, regardless of the latency budget [R11].
    fn awaited_range(&self, local: &Local, node: NodeId) -> Option<BlockRange> {
        let target = self.targets.get(&node).filter(|t| t.member && local.now >= t.paused_until);
        let target = target.filter(|t| t.walker.chunks.len() < local.chunk_window())?;
        let blocks = self.unequal_reads.iter().filter_map(|id| self.ops.get(id)).map(|op| op.blocks);
        let first = blocks
            .filter_map(|blocks| target.lacking_run(local, blocks.start.0, blocks.end()))
            .map(|run| run.start.0)
            .next()?;
        target.lacking_run(local, first, self.inspections.compared_end(local))
    }

    /// The next blocks that the target lacks and that no chunk or live write covers. The search wraps around once.
    fn next_range(&mut self, local: &Local, node: NodeId) -> Option<BlockRange> {
        let target = self.targets.get(&node)?;
        let ahead = target.lacking_run(local, target.cursor, self.inspections.compared_end(local));
        let range = ahead.or_else(|| target.lacking_run(local, 0, target.cursor))?;
        let target = self.targets.get_mut(&node)?;
        target.cursor = range.end();
        target.rounds += u32::from(ahead.is_none());
        Some(range)
    }

    fn begin_chunk(&mut self, local: &mut Local, node: NodeId, range: BlockRange) {
        let region = local.geometry.regions_of(range).next();
        let id = ChunkId(local.request_id());
        let target = self.targets.get_mut(&node).expect("a replica in resync is a target");
        debug_assert!(range.count > 0 && local.geometry.contains_blocks(range), "a chunk of {range:?}");
        debug_assert!(
            target.walker.chunks.values().all(|c| !c.range.overlaps(&range)),
            "two chunks of one target overlap"
        );
        let locked = if mutated(Mutation::CopyOvertakesWrite) { BlockRange::default() } else { range };
        let (lock, granted) = lock_chunk(&mut self.locks, locked, LockOwner::Chunk(node, id));
        let compare = region.is_some_and(|r| target.compares(r));
        let chunk = Chunk {
            range,
            locked: range,
            lock,
            granted: false,
            blocks: range,
            compare,
            payload: None,
            left: 0,
            heals: 0,
            wanted: None,
        };
        target.walker.begin(id, chunk, Pace::at(local.now, &self.budget));
        if granted {
            self.chunk_granted(local, node, id);
        }
    }

    /// Called when a chunk gets its range lock: reads the first run of its blocks that is still dirty.
    pub(crate) fn chunk_granted(&mut self, local: &mut Local, node: NodeId, id: ChunkId) {
        // The target may be gone: the chunks of a dropped target release their locks one by one, which may grant a lock
        // to another of these chunks. Ignore such a grant.
        let Some(target) = self.targets.get_mut(&node) else { return };
        let bitmap = local.metadata.dirty(target.slot).expect("a target has a bitmap");
        let chunk = target.walker.chunks.get_mut(&id).expect("a chunk that has ended waits for no lock");
        debug_assert!(!chunk.granted, "a chunk is granted its range lock twice");
        chunk.granted = true;
        let start = bitmap.next_set(chunk.range.start.0).filter(|b| *b < chunk.range.end());
        let Some(start) = start else {
            return self.end_chunk(local, node, id); // client writes have delivered all these blocks meanwhile
        };
        let end = bitmap.next_clear(start).unwrap_or(u64::MAX).min(chunk.range.end());
        chunk.blocks = BlockRange::between(start, end);
        chunk.read(local, node, id);
    }

    /// Handles a chunk of which some blocks fail their checksum. They are healed first. If some still fail, the chunk
    /// shrinks to its leading good blocks, or to its leading bad blocks, for which the target gets only the sums [C9].
    pub(crate) fn chunk_fails(&mut self, local: &mut Local, node: NodeId, id: ChunkId, checks: &[BlockSums]) {
        let may_heal = self.may_repair(local);
        let drains = !self.handover.is_none();
        let Some(target) = self.targets.get_mut(&node) else { return };
        let Some(chunk) = target.walker.chunks.get_mut(&id) else { return };
        let blocks = chunk.blocks;
        let good = checks.iter().take_while(|check| !check.fails()).count();
        let is_bad = |(block, check): &(BlockIndex, &BlockSums)| {
            check.fails() && local.sums.is_given_up(block.range())
        };
        let sums: Vec<_> =
            blocks.iter().zip(checks).take_while(is_bad).map(|(_, check)| check.stored).collect();
        if chunk.heals > 0 && good + sums.len() > 0 {
            let blocks = BlockRange { start: blocks.start, count: (good + sums.len()) as u64 };
            chunk.range = blocks;
            chunk.blocks = blocks;
            chunk.left = 1;
            target.cursor = target.cursor.min(blocks.end());
            if good > 0 {
                return chunk.read(local, node, id);
            }
            let reign = self.reign;
            return self.ask_target(local, node, id, blocks, |id| PeerMsg::CopyBad {
                reign,
                id,
                blocks,
                sums,
            });
        }
        if chunk.heals > READ_AGAIN_MAX {
            return self.chunk_unreadable(local, node, id, DiskErrorKind::Io);
        }
        // A handover waits for heals, and only the requests that compare with a member wait for chunks.
        if !may_heal || drains && !target.member {
            target.paused_until = local.now.after(TICK);
            target.cursor = blocks.start.0;
            return self.end_chunk(local, node, id);
        }
        // The heal queues behind the chunk's lock, and the chunk's new lock behind the heal.
        let range = chunk.locked;
        self.repair(local, blocks, Cause::Suspect);
        let (lock, granted) = lock_chunk(&mut self.locks, range, LockOwner::Chunk(node, id));
        debug_assert!(!granted, "a chunk overtakes its heal");
        let chunk = self.chunk(node, id).expect("beginning a heal ends no chunk");
        chunk.granted = false;
        chunk.wanted = None;
        chunk.heals += 1;
        let old = std::mem::replace(&mut chunk.lock, lock);
        for owner in self.locks.release(old) {
            self.range_granted(local, owner);
        }
    }

    pub(crate) fn chunk_read(
        &mut self,
        local: &mut Local,
        node: NodeId,
        id: ChunkId,
        result: Result<DiskResult, DiskErrorKind>,
    ) {
        let Some((compare, blocks)) = self.chunk(node, id).map(|c| (c.compare, c.blocks)) else {
            return local.discard_read(result);
        };
        match result {
            Ok(DiskResult::Read { payload, hashes, all_zero }) if compare => {
                assert_eq!(hashes.len() as u64, blocks.count, "a hash per block");
                if let Some(chunk) = self.chunk(node, id) {
                    chunk.payload = Some((payload, all_zero));
                }
                let reign = local.reign();
                self.ask_target(local, node, id, blocks, |request| PeerMsg::Compare {
                    reign,
                    id: request,
                    blocks,
                    hashes,
                });
            }
            Ok(DiskResult::Read { payload, all_zero, .. }) => {
                if let Some(chunk) = self.chunk(node, id) {
                    chunk.left = 1;
                }
                self.copy(local, node, id, blocks, payload, all_zero);
                local.release(payload.buf);
            }
            Ok(other) => panic!("a read completed with {other:?}"),
            Err(kind) => self.chunk_unreadable(local, node, id, kind),
        }
    }

    /// Handles a read error at the source: leaves the dirty bits set, reports the error, repairs the blocks from
    /// another member [R20], and retries later. If the target is a member that is being compared, no repair is
    /// possible, because each member may still hold different content. Then this replica ails, so that another member
    /// becomes primary [R36].
    fn chunk_unreadable(&mut self, local: &mut Local, node: NodeId, id: ChunkId, kind: DiskErrorKind) {
        let until = local.now.after(Duration::from_secs(1));
        let target = self.targets.get_mut(&node).expect("a replica in resync is a target");
        if target.member {
            target.paused_until = until;
            let what = "a block that has to be compared with the other members can't be read";
            local.ail(
                kind,
                kind.failure(format!(
                    "{what}: {kind}; mend the disk and restart the node, it will be resynced"
                )),
            );
            return self.end_chunk(local, node, id);
        }
        let blocks = target.walker.chunks[&id].blocks;
        target.paused_until = until;
        target.unreadable = Some(blocks);
        if blocks.count > 1 {
            // The next round copies these blocks singly, so that the readable ones get through.
            target.one_by_one = blocks;
        }
        let first = blocks.start.0;
        let last = blocks.end() - 1;
        let reason =
            format!("its resync waits: blocks {first} to {last} can't be read at the source ({kind})");
        local.event(Event::Refused { node, reason });
        self.end_chunk(local, node, id);
        self.repair_from_member(local, blocks, Cause::Suspect);
    }

    fn chunk(&mut self, node: NodeId, id: ChunkId) -> Option<&mut Chunk> {
        self.targets.get_mut(&node)?.walker.chunks.get_mut(&id)
    }

    fn ask_target(
        &mut self,
        local: &mut Local,
        node: NodeId,
        id: ChunkId,
        blocks: BlockRange,
        msg: impl FnOnce(u64) -> PeerMsg,
    ) {
        let Some(session) = self.reported_session(local, node) else { return };
        let request = local.request_id();
        let asked = local.now;
        let msg = msg(request);
        if let Some(target) = self.targets.get_mut(&node) {
            let compare = matches!(msg, PeerMsg::Compare { .. });
            target.requests.insert(request, ChunkRequest { chunk: id, blocks, compare, asked });
        }
        local.send(session, msg);
    }

    fn copy(
        &mut self,
        local: &mut Local,
        node: NodeId,
        id: ChunkId,
        blocks: BlockRange,
        payload: Payload,
        all_zero: bool,
    ) {
        let reign = local.reign();
        if all_zero {
            self.ask_target(local, node, id, blocks, |request| PeerMsg::CopyZero {
                reign,
                id: request,
                blocks,
            });
            return;
        }
        if let Some(target) = self.targets.get_mut(&node) {
            target.progress.moved_bytes += u64::from(payload.len);
        }
        self.ask_target(local, node, id, blocks, |request| PeerMsg::Copy {
            reign,
            id: request,
            blocks,
            payload,
        });
    }

    /// Handles a `CompareResult`: clears the dirty bits of equal blocks, and copies the blocks that differ.
    pub(crate) fn compared(&mut self, local: &mut Local, node: NodeId, request: u64, differ: &[bool]) {
        let Some(target) = self.targets.get_mut(&node) else { return };
        let Some(ChunkRequest { chunk: id, blocks, .. }) = target.answered(request, true) else { return };
        if blocks.count != differ.len() as u64 {
            return self.drop_target(local, node); // the answer has the wrong length: restart the resync
        }
        let runs = runs_of(blocks, differ, true);
        for equal in runs_of(blocks, differ, false) {
            self.settled(local, node, equal, false);
        }
        let chunk = self.chunk(node, id).expect("a question is forgotten with its chunk");
        chunk.left = runs.len();
        let payload = chunk.payload.take();
        let whole = runs.as_slice() == [blocks];
        match payload {
            Some((payload, all_zero)) if whole => {
                self.copy(local, node, id, blocks, payload, all_zero);
                local.release(payload.buf);
            }
            payload => {
                if let Some((payload, _)) = payload {
                    local.release(payload.buf);
                }
                for run in &runs {
                    let op = DiskOp::Read { blocks: *run, digest: Digest::ForPeer };
                    local.put_disk(op, DiskPurpose::Primary(PrimaryIo::ChunkRun(node, id, *run)), None);
                }
            }
        }
        if runs.is_empty() {
            self.end_chunk(local, node, id);
        }
    }

    pub(crate) fn chunk_run_read(
        &mut self,
        local: &mut Local,
        node: NodeId,
        id: ChunkId,
        run: BlockRange,
        result: Result<DiskResult, DiskErrorKind>,
    ) {
        if self.chunk(node, id).is_none() {
            return local.discard_read(result);
        }
        match result {
            Ok(DiskResult::Read { payload, all_zero, .. }) => {
                self.copy(local, node, id, run, payload, all_zero);
                local.release(payload.buf);
            }
            Ok(other) => panic!("a read completed with {other:?}"),
            Err(kind) => self.chunk_unreadable(local, node, id, kind),
        }
    }

    /// Handles a `CopyAck`: clears the dirty bits of the copied blocks, and ends the chunk after its last copy.
    pub(crate) fn copied(&mut self, local: &mut Local, node: NodeId, request: u64) {
        let Some(target) = self.targets.get_mut(&node) else { return };
        let Some(ChunkRequest { chunk: id, blocks, .. }) = target.answered(request, false) else { return };
        self.settled(local, node, blocks, true);
        let chunk = self.chunk(node, id).expect("a question is forgotten with its chunk");
        debug_assert!(chunk.granted && chunk.left > 0, "a copy was open that its chunk does not count");
        chunk.left -= 1;
        if chunk.left == 0 {
            self.end_chunk(local, node, id);
        }
    }

    /// Clears the dirty bits of blocks whose newest content the target now holds, as the range lock guarantees.
    /// `brought` is true if the blocks were copied, and false if they were found equal.
    fn settled(&mut self, local: &mut Local, node: NodeId, blocks: BlockRange, brought: bool) {
        let block_size = u64::from(local.geometry.block_size());
        let target = self.targets.get_mut(&node).expect("a replica in resync is a target");
        let older: Vec<u64> = target.live.range(blocks.start.0..blocks.end()).map(|(b, _)| *b).collect();
        for block in older {
            target.live.remove(&block);
        }
        target.count_progress(blocks.count * block_size, brought);
        let slot = target.slot;
        if let Some(bitmap) = local.metadata.dirty_mut(slot) {
            bitmap.clear_range(blocks.start.0, blocks.count);
        }
        self.more_equal = true;
    }

    pub(crate) fn end_chunk(&mut self, local: &mut Local, node: NodeId, id: ChunkId) {
        let Some(target) = self.targets.get_mut(&node) else { return };
        let Some(chunk) = target.walker.chunks.remove(&id) else { return };
        target.requests.retain(|_, request| request.chunk != id);
        self.drop_chunk(local, chunk);
    }

    /// Releases a chunk's buffer and range lock. A copy that is still in flight cannot overtake a later message to the
    /// target, because both use the same session.
    pub(super) fn drop_chunk(&mut self, local: &mut Local, chunk: Chunk) {
        if let Some((payload, _)) = chunk.payload {
            local.release(payload.buf);
        }
        for owner in self.locks.release(chunk.lock) {
            self.range_granted(local, owner);
        }
    }
}

/// The runs of blocks whose flag is `want`.
fn runs_of(blocks: BlockRange, flags: &[bool], want: bool) -> Vec<BlockRange> {
    let mut runs: Vec<BlockRange> = Vec::new();
    for (block, flag) in blocks.iter().zip(flags) {
        if *flag != want {
            continue;
        }
        match runs.last_mut() {
            Some(run) if run.end() == block.0 => run.count += 1,
            _ => runs.push(BlockRange { start: block, count: 1 }),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The runs for each flag value are maximal, and contain exactly the blocks with that value.
        #[test]
        fn runs_name_each_block_once_by_its_flag(
            start in 0u64..100, flags in prop::collection::vec(any::<bool>(), 0..70),
        ) {
            let blocks = BlockRange::between(start, start + flags.len() as u64);
            for want in [true, false] {
                let runs = runs_of(blocks, &flags, want);
                let named: Vec<u64> = runs.iter().flat_map(|run| run.iter().map(|b| b.0)).collect();
                let expected: Vec<u64> =
                    blocks.iter().zip(&flags).filter(|(_, f)| **f == want).map(|(b, _)| b.0).collect();
                prop_assert_eq!(named, expected);
                prop_assert!(runs.windows(2).all(|pair| pair[0].end() < pair[1].start.0), "{:?}", runs);
            }
        }
    }

    #[test]
    fn runs_split_a_range_by_its_flags() {
        let blocks = BlockRange::between(10, 15);
        let flags = [true, true, false, true, false];
        assert_eq!(runs_of(blocks, &flags, true), [BlockRange::between(10, 12), BlockRange::between(13, 14)]);
        assert_eq!(
            runs_of(blocks, &flags, false),
            [BlockRange::between(12, 13), BlockRange::between(14, 15)]
        );
    }
}
