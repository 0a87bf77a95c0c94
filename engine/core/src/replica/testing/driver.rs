//! Carries out a replica's disk operations on its test disk.

use super::super::io::{Digest, DiskDone, DiskErrorKind, DiskOp, DiskRequest, DiskResult};
use super::history::mixed;
use super::world::{BLOCK, Node, World};
use crate::types::{BlockIndex, Nanos, NodeId, SumKind, ZERO_BLOCK_CRC};
use crate::wire::Payload;

/// Marks the tags of blocks that end in their own CRC-32, and so all have the same CRC.
pub(super) const ENDS_IN_CRC: u64 = 1 << 59;

/// Stands for the CRC-32 of blocks with these tags.
fn crc_of(tags: &[u64]) -> u32 {
    fold(17, tags.iter().map(|tag| if tag & ENDS_IN_CRC == 0 { *tag } else { ENDS_IN_CRC }), tags == [0])
}

fn fold(start: u32, tags: impl Iterator<Item = u64>, is_zero_block: bool) -> u32 {
    let step =
        |sum: u32, tag: u64| sum.wrapping_mul(31).wrapping_add(u32::try_from(tag % 0xffff_fffb).unwrap());
    if is_zero_block { ZERO_BLOCK_CRC } else { tags.fold(start, step) }
}

impl Node {
    /// The sums of the blocks that an operation is about to read or write.
    fn sums(&self, op: &DiskOp, kind: SumKind) -> Vec<u32> {
        let on_disk = |block: u64| self.disk.data[usize::try_from(block).unwrap()];
        let tags = match op {
            DiskOp::Read { blocks, .. } => blocks.iter().map(|block| on_disk(block.0)).collect(),
            DiskOp::Write { buf, .. } | DiskOp::SumsOf(Payload { buf, .. }) => self.bufs[&buf.0].tags.clone(),
            DiskOp::FillEdges { blocks, head, tail, .. } => {
                let edges = [(*head, blocks.start.0), (*tail, blocks.end() - 1)];
                edges.into_iter().filter(|(edge, _)| *edge > 0).map(|(_, block)| on_disk(block)).collect()
            }
            other => panic!("{other:?} has no sums"),
        };
        let of = |tag: u64| match kind {
            SumKind::Crc => crc_of(&[tag]),
            SumKind::Hash => fold(0x5bd1_e995, [tag].into_iter(), tag == 0),
        };
        tags.into_iter().map(of).collect()
    }
}

impl World {
    pub(super) fn land(&mut self, id: NodeId, op: &DiskOp) {
        let n = self.nodes.get_mut(&id).unwrap();
        let (blocks, tags, durable) = match op {
            DiskOp::Write { blocks, buf, durable } => (*blocks, n.bufs[&buf.0].tags.clone(), *durable),
            DiskOp::Zero { blocks, durable } => {
                (*blocks, vec![0; usize::try_from(blocks.count).unwrap()], *durable)
            }
            _ => return,
        };
        for (block, tag) in blocks.iter().zip(tags) {
            let at = usize::try_from(block.0).unwrap();
            n.disk.data[at] = tag;
            if durable {
                n.disk.stable[at] = tag;
            }
        }
    }

    /// Completes the `at`-th disk request in flight.
    pub(in crate::replica) fn complete_disk(&mut self, id: NodeId, at: usize) {
        let n = self.nodes.get_mut(&id).unwrap();
        let DiskRequest { id: op_id, op, wants } = n.pending.remove(at).expect("a request in flight");
        let sums = wants.iter().flat_map(|kind| n.sums(&op, *kind)).collect();
        let result = self.carry_out(id, &op);
        let n = self.nodes.get_mut(&id).unwrap();
        if let DiskOp::Write { buf, .. }
        | DiskOp::FillEdges { buf, .. }
        | DiskOp::SumsOf(Payload { buf, .. }) = op
        {
            Self::release(n, buf);
        }
        let now = Nanos(self.now);
        self.replica(id).handle_disk(now, DiskDone { id: op_id, result, sums });
        self.collect(id);
    }

    fn carry_out(&mut self, id: NodeId, op: &DiskOp) -> Result<DiskResult, DiskErrorKind> {
        if let DiskOp::Write { blocks, .. } | DiskOp::Zero { blocks, .. } = op
            && blocks.end() <= self.replica(id).geometry().blocks()
        {
            self.check_write_is_intended(id, *blocks);
        }
        let n = self.nodes.get_mut(&id).unwrap();
        match op {
            DiskOp::Read { blocks, digest } => {
                let is_merged = n.disk.merges_badly && blocks.count > 1 && *digest == Digest::Hashes;
                if is_merged || blocks.iter().any(|b| n.disk.bad.contains(&b.0)) {
                    return Err(DiskErrorKind::Io);
                }
                let at = usize::try_from(blocks.start.0).unwrap();
                let tags = n.disk.data[at..][..usize::try_from(blocks.count).unwrap()].to_vec();
                let hashes = if *digest == Digest::Hashes {
                    tags.iter().map(|t| u128::from(*t).to_le_bytes()).collect()
                } else {
                    vec![]
                };
                let all_zero = tags.iter().all(|t| *t == 0);
                let payload = Self::new_buf(n, tags);
                Ok(DiskResult::Read { payload, all_zero, hashes })
            }
            DiskOp::FillEdges { buf, blocks, head, tail } => {
                let tags = &mut n.bufs.get_mut(&buf.0).unwrap().tags;
                for (edge, block) in [(*head, blocks.start.0), (*tail, blocks.end() - 1)] {
                    if edge > 0 && n.disk.bad.contains(&block) {
                        return Err(DiskErrorKind::Io);
                    }
                    if edge > 0 {
                        let old = n.disk.data[usize::try_from(block).unwrap()];
                        let tag = &mut tags[usize::try_from(block - blocks.start.0).unwrap()];
                        *tag = mixed(old, *tag);
                    }
                }
                Ok(DiskResult::Done)
            }
            DiskOp::SumsOf(_) => Ok(DiskResult::Done),
            DiskOp::ZeroBuffer { len } => {
                let tags = vec![0; usize::try_from(u64::from(*len) / BLOCK).unwrap()];
                let payload = Self::new_buf(n, tags);
                Ok(DiskResult::Read { payload, all_zero: true, hashes: vec![] })
            }
            DiskOp::Write { blocks, .. } | DiskOp::Zero { blocks, .. } => {
                if n.disk.write_error {
                    return Err(DiskErrorKind::Io);
                }
                let is_hole = |block: BlockIndex| n.disk.data[usize::try_from(block.0).unwrap()] == 0;
                if n.disk.lacks_blocks && matches!(op, DiskOp::Write { .. }) && blocks.iter().any(is_hole) {
                    return Err(DiskErrorKind::NoSpace);
                }
                let for_good = n.disk.bad_for_good;
                n.disk.bad.retain(|b| for_good || !blocks.contains(BlockIndex(*b)));
                self.land(id, op);
                Ok(DiskResult::Done)
            }
            DiskOp::Extents { blocks, .. } => Ok(DiskResult::Extents(n.disk.stretches(*blocks))),
            DiskOp::ProvideStore { .. } | DiskOp::RemoveStore => Err(DiskErrorKind::NoSpace),
            DiskOp::Extend { from, to } => n.disk.extend(from / BLOCK, to.blocks()),
            DiskOp::Flush => {
                if n.disk.flush_error {
                    return Err(DiskErrorKind::Io);
                }
                n.disk.stable = n.disk.data.clone();
                Ok(DiskResult::Done)
            }
            DiskOp::Sums { op, .. } => n.disk.sums_op(op),
            DiskOp::MetaWrite { .. } if n.disk.meta_error => Err(DiskErrorKind::Io),
            DiskOp::MetaWrite { offset, bytes } => {
                n.disk.write_meta(*offset, bytes);
                Ok(DiskResult::Done)
            }
        }
    }
}
