//! Disk requests from issue to completion, with what goes wrong in between.

use blkrepl_core::replica::{
    Digest, DiskDone, DiskErrorKind, DiskOp, DiskOpId, DiskRequest, DiskResult, Stretch, SumValues, SumsOp,
};
use blkrepl_core::types::{BlockIndex, BlockRange, ConfigView, NodeId, STORE_START, SumKind};

use crate::clock::{Time, US};
use crate::content::{ROT, SECTOR, SECTORS, Tags, at, differ, hashes, sum};
use crate::disk::{Disk, uses_store};
use crate::node::Pending;
use crate::outcome::Invariant;
use crate::world::{NodeEvent, World};

pub(crate) fn written(op: &DiskOp) -> Option<BlockRange> {
    match op {
        DiskOp::Write { blocks, .. } | DiskOp::Zero { blocks, .. } => Some(*blocks),
        _ => None,
    }
}

/// The blocks that a request reads, one by one.
fn read(op: &DiskOp) -> Vec<BlockRange> {
    let single = |start| BlockRange { start, count: 1 };
    match op {
        DiskOp::Read { blocks, .. } => blocks.iter().map(single).collect(),
        DiskOp::FillEdges { blocks, head, tail, .. } => {
            let first = single(blocks.start);
            let last = single(BlockIndex(blocks.end() - 1));
            let read = [(*head > 0).then_some(first), (*tail > 0).then_some(last)];
            read.into_iter().flatten().collect()
        }
        _ => Vec::new(),
    }
}

/// The blocks for which a request that failed did so: those that it could not read, or all that it was to write.
fn refused(disk: &Disk, op: &DiskOp) -> Vec<BlockRange> {
    read(op).into_iter().filter(|block| !disk.is_readable(*block)).chain(written(op)).collect()
}

/// The sums of the blocks that a request writes or reads.
fn sums_of(disk: &Disk, pending: &Pending) -> SumValues {
    let on_disk =
        || Tags::new(read(&pending.request.op).into_iter().flat_map(|block| disk.read(block)).collect());
    let of_kind = |kind: &SumKind| {
        let tags = pending.tags.clone().unwrap_or_else(on_disk);
        Vec::from_iter(tags.chunks(at(SECTORS)).map(|block| sum(*kind, block)))
    };
    pending.request.wants.iter().flat_map(of_kind).collect()
}

impl World {
    fn disk_latency(&mut self, id: NodeId, op: &DiskOp) -> Time {
        let max = self.shape.disk_max;
        let base = match op {
            DiskOp::ZeroBuffer { .. } | DiskOp::SumsOf(_) => return US,
            DiskOp::Flush | DiskOp::Sums { op: SumsOp::Flush, .. } => self.rng.skewed(50 * US, max * 3),
            DiskOp::MetaWrite { .. } => self.rng.skewed(30 * US, max * 2),
            _ => self.rng.skewed(15 * US, max),
        };
        let now = self.now;
        let defects = &self.node_ref(id).disk.defects;
        let slow = if now < defects.slow_until { base * defects.slow_factor } else { base };
        slow + defects.hang_until.saturating_sub(now)
    }

    pub(crate) fn disk_starts(&mut self, id: NodeId, request: DiskRequest) {
        if let Some(blocks) = written(&request.op) {
            let pending = &self.node_ref(id).pending;
            let other = pending.iter().find(|p| written(&p.request.op).is_some_and(|b| b.overlaps(&blocks)));
            if let Some(other) = other {
                let text =
                    format!("{id} has two disk writes on one block: {:?} and {request:?}", other.request);
                return self.broke(Invariant::OneDiskWrite, text);
            }
            let disk = &self.node_ref(id).disk;
            let makes_room = matches!(request.op, DiskOp::Zero { .. }) && disk.is_beyond(blocks);
            if !makes_room && !disk.intends(blocks) && !self.is_repair(id, &request.op) {
                let text = format!("{id} writes {blocks:?}, which its intent map does not durably name");
                return self.broke(Invariant::IntentFirst, text);
            }
        }
        self.follow_sums(id, &request, None);
        let latency = self.disk_latency(id, &request.op);
        let n = self.node(id);
        let mut tags = None;
        let mut snapshot = None;
        match &request.op {
            DiskOp::Write { buf, .. } => {
                n.retain(*buf);
                tags = Some(n.tags(*buf));
            }
            DiskOp::FillEdges { buf, .. } => n.retain(*buf),
            DiskOp::SumsOf(content) => tags = Some(n.tags(content.buf)),
            DiskOp::Flush => snapshot = Some(n.disk.snapshot()),
            _ => {}
        }
        let op = request.id;
        n.pending.push(Pending { request, tags, snapshot });
        self.at_node(latency, id, NodeEvent::Disk(op));
    }

    /// True of a write that changes only what a disk has falsified, in a run with verifications or checksums. Repairs
    /// and heals set no intent bit, so that a failover cannot reverse them.
    fn is_repair(&self, id: NodeId, op: &DiskOp) -> bool {
        let n = self.node_ref(id);
        let held = written(op).map(|blocks| n.disk.read(blocks)).unwrap_or_default();
        let tags =
            if let DiskOp::Write { buf, .. } = op { n.tags(*buf) } else { Tags::new(vec![0; held.len()]) };
        let repairs = self.snapshots.has_verified() || self.options.checksums;
        repairs && !held.iter().zip(tags.iter()).any(|(old, new)| differ(*old, *new))
    }

    pub(crate) fn disk_done(&mut self, id: NodeId, op: DiskOpId) {
        if self.node_ref(id).waits_for_store(op) {
            return self.at_node(100 * US, id, NodeEvent::Disk(op));
        }
        let Some(pending) = self.node(id).take_pending(op) else { return };
        self.trace.mix(&[8, id.0, op.0]);
        if self.options.checksums {
            read(&pending.request.op).into_iter().for_each(|block| self.disk_reads(id, block));
        }
        let result = self.carry_out(id, &pending);
        self.follow_sums(id, &pending.request, Some(result.is_ok()));
        let n = self.node(id);
        let sums = sums_of(&n.disk, &pending);
        if let DiskOp::Write { buf, .. } | DiskOp::FillEdges { buf, .. } = &pending.request.op {
            n.release(*buf);
        }
        let failed = result.is_err();
        if failed {
            self.note(id, format_args!("disk: {:?} fails: {result:?}", pending.request.op));
            let now = self.now;
            let op = &pending.request.op;
            self.node(id).driver.store_failed |= uses_store(op) || matches!(op, DiskOp::ProvideStore { .. });
            let disk = &mut self.node(id).disk;
            for blocks in refused(disk, &pending.request.op) {
                disk.refuses(blocks, now);
            }
        }
        let must_go_on = result.as_ref().is_err_and(|kind| self.must_outlast(id, &pending.request.op, *kind));
        self.input(id, |r, now| r.handle_disk(now, DiskDone { id: op, result, sums }));
        if must_go_on && self.node_ref(id).has_failed() {
            let text = format!("{id} is in sync, and gives up because of {:?}", pending.request.op);
            self.broke(Invariant::MembersHoldOut, text);
        }
        if failed {
            self.report(id);
        }
    }

    /// True if an error of this request must not fail the replica: a write of a member that runs on [R36].
    fn must_outlast(&self, id: NodeId, op: &DiskOp, kind: DiskErrorKind) -> bool {
        let n = self.node_ref(id);
        let Some(replica) = n.replica.as_ref().filter(|replica| !replica.stopping()) else { return false };
        let is_member =
            |config: &ConfigView| config.in_sync.contains(&n.me()) && config.geometry == replica.geometry();
        let writes = written(op).is_some()
            || matches!(op, DiskOp::MetaWrite { .. } | DiskOp::Sums { op: SumsOp::Write { .. }, .. });
        let is_durable =
            matches!(op, DiskOp::Write { durable: true, .. } | DiskOp::Zero { durable: true, .. });
        let is_alone = replica.config().is_some_and(|config| config.in_sync.len() == 1);
        let may_be_a_flush = is_durable && kind == DiskErrorKind::Io && !is_alone;
        writes && !may_be_a_flush && !n.has_failed() && replica.config().is_some_and(is_member)
    }

    fn carry_out(&mut self, id: NodeId, pending: &Pending) -> Result<DiskResult, DiskErrorKind> {
        match &pending.request.op {
            DiskOp::Read { blocks, digest } => {
                let n = self.node(id);
                if !n.disk.is_readable(*blocks) {
                    self.disk_withholds(id, *blocks);
                    return Err(DiskErrorKind::Io);
                }
                let tags = Tags::new(n.disk.read(*blocks));
                let all_zero = tags.iter().all(|t| *t == 0);
                let hashes = if *digest == Digest::Hashes { hashes(&tags) } else { Vec::new() };
                self.disk_gives(id, *blocks, &tags);
                let payload = self.node(id).new_buf(tags);
                Ok(DiskResult::Read { payload, all_zero, hashes })
            }
            DiskOp::FillEdges { buf, blocks, head, tail } => self.fill(id, *buf, *blocks, (*head, *tail)),
            DiskOp::SumsOf(_) => Ok(DiskResult::Done),
            DiskOp::ZeroBuffer { len } => {
                let tags = Tags::new(vec![0; at(u64::from(*len) / SECTOR)]);
                let payload = self.node(id).new_buf(tags);
                Ok(DiskResult::Read { payload, all_zero: true, hashes: Vec::new() })
            }
            DiskOp::Write { blocks, durable, .. } | DiskOp::Zero { blocks, durable } => {
                self.write_data(id, *blocks, pending.tags.as_ref().map(|t| t.as_slice()), *durable)
            }
            DiskOp::Extents { blocks, .. } => {
                let disk = &self.node(id).disk;
                let tags = disk.read(*blocks);
                let zero = tags.chunks(at(SECTORS)).map(|block| block.iter().all(|t| *t == 0));
                // What is bad takes space.
                let good = blocks.iter().map(|start| disk.is_readable(BlockRange { start, count: 1 }));
                let holes: Vec<bool> = zero.zip(good).map(|(zero, good)| zero && good).collect();
                let runs = holes.chunk_by(|a, b| a == b);
                let found = runs.map(|run| Stretch { count: run.len() as u64, hole: run[0] }).collect();
                Ok(DiskResult::Extents(found))
            }
            DiskOp::Extend { to, .. } => {
                let now = self.now;
                let disk = &mut self.node(id).disk;
                if disk.defects.full_until > now {
                    return Err(DiskErrorKind::NoSpace);
                }
                Ok(disk.extend(*to))
            }
            DiskOp::ProvideStore { from, to } => {
                let now = self.now;
                let disk = &mut self.node(id).disk;
                if disk.defects.full_until > now || disk.defects.store_broken_until > now {
                    return Err(DiskErrorKind::NoSpace);
                }
                Ok(disk.provide_store(from.is_none(), *to))
            }
            DiskOp::RemoveStore => {
                self.node(id).disk.remove_store();
                Ok(DiskResult::Done)
            }
            DiskOp::Flush => self.flush(id, pending),
            DiskOp::Sums { part, op } => {
                let now = self.now;
                let disk = &mut self.node(id).disk;
                let needs_room =
                    matches!(op, SumsOp::Create { .. } | SumsOp::Extend { .. } | SumsOp::Write { .. });
                if needs_room && disk.defects.full_until > now {
                    return Err(DiskErrorKind::NoSpace);
                }
                Ok(disk.sums_op(*part, op))
            }
            DiskOp::MetaWrite { offset, bytes } => {
                let now = self.now;
                let n = self.node(id);
                if n.disk.defects.full_until > now {
                    return Err(DiskErrorKind::NoSpace);
                }
                n.disk.write_meta(*offset, bytes);
                if Disk::is_superblock(*offset) {
                    n.superblocks = n.disk.superblocks();
                }
                Ok(DiskResult::Done)
            }
        }
    }

    fn fill(
        &mut self,
        id: NodeId,
        buf: blkrepl_core::wire::BufId,
        blocks: BlockRange,
        (head, tail): (u32, u32),
    ) -> Result<DiskResult, DiskErrorKind> {
        let sectors = |bytes: u32| u64::from(bytes) / SECTOR;
        let head = sectors(head);
        let tail = sectors(tail);
        let n = self.node(id);
        let single = |b: BlockIndex| BlockRange { start: b, count: 1 };
        let first = blocks.start;
        let last = BlockIndex(blocks.end() - 1);
        if (head > 0 && !n.disk.is_readable(single(first))) || (tail > 0 && !n.disk.is_readable(single(last)))
        {
            return Err(DiskErrorKind::Io);
        }
        let begin = blocks.start.0 * SECTORS;
        let end = blocks.end() * SECTORS;
        let front: Vec<u64> = (begin..begin + head).map(|s| n.disk.seen(s)).collect();
        let back: Vec<u64> = (end - tail..end).map(|s| n.disk.seen(s)).collect();
        let tags = n.tags_mut(buf);
        let len = tags.len();
        tags[..front.len()].copy_from_slice(&front);
        tags[len - back.len()..].copy_from_slice(&back);
        Ok(DiskResult::Done)
    }

    fn write_data(
        &mut self,
        id: NodeId,
        blocks: BlockRange,
        tags: Option<&[u64]>,
        durable: bool,
    ) -> Result<DiskResult, DiskErrorKind> {
        let now = self.now;
        let mut rng = self.rng.fork();
        let total = self.shape.geometry.blocks();
        let keeps_crc = self.options.checksums;
        let disk = &mut self.node(id).disk;
        if disk.defects.full_until > now && rng.chance(700) {
            disk.write_some(blocks, tags, durable, &mut rng);
            return Err(DiskErrorKind::NoSpace);
        }
        if disk.defects.store_broken_until > now && blocks.start.0 >= STORE_START {
            disk.write_some(blocks, tags, durable, &mut rng);
            return Err(DiskErrorKind::Io);
        }
        if disk.defects.write_errors > 0 {
            disk.defects.write_errors -= 1;
            disk.write_some(blocks, tags, durable, &mut rng);
            return Err(DiskErrorKind::Io);
        }
        if disk.defects.lost_writes > 0 {
            disk.defects.lost_writes -= 1;
            disk.lose_write(blocks, durable, keeps_crc);
        } else if disk.defects.misdirected > 0 && blocks.count * 2 <= total {
            disk.defects.misdirected -= 1;
            let to = rng.below(total - blocks.count + 1);
            let target = BlockRange::between(to, to + blocks.count);
            disk.lose_write(blocks, durable, keeps_crc);
            if !target.overlaps(&blocks) {
                disk.misdirect(target, tags, durable);
            }
        } else {
            disk.write(blocks, tags, durable);
            self.checksums.end_doubt(blocks);
        }
        debug_assert!(tags.is_none_or(|t| t.iter().all(|t| *t != u64::MAX >> 1 || t & ROT != 0)));
        Ok(DiskResult::Done)
    }

    fn flush(&mut self, id: NodeId, pending: &Pending) -> Result<DiskResult, DiskErrorKind> {
        let mut rng = self.rng.fork();
        let n = self.node(id);
        if n.disk.defects.flush_errors > 0 {
            n.disk.defects.flush_errors -= 1;
            // The kernel may have dropped what it could not write.
            if n.disk.has_unflushed() {
                n.lost_boot = n.incarnation.boot;
            }
            n.disk.lose_cache(&mut rng);
            self.copies_changed();
            return Err(DiskErrorKind::Io);
        }
        if let Some(snapshot) = &pending.snapshot {
            n.disk.flushed(snapshot);
        }
        Ok(DiskResult::Done)
    }
}
