//! A disk with a volatile cache: what completed is visible, what was flushed (or written durably)
//! survives power loss. Metadata writes are durable on completion; one in flight at a crash lands whole,
//! in part (per 512-byte page), or not at all.

use std::collections::BTreeMap;

use crate::meta::{DataIdentity, SUMS_START};
use crate::types::{BlockIndex, BlockRange};

use super::super::io::{DiskErrorKind, DiskResult, Stretch, SumsOp};
use super::Rng;

#[derive(Debug, Clone)]
pub(in crate::replica) struct TestDisk {
    pub(in crate::replica) data: Vec<u64>,
    pub(in crate::replica) stable: Vec<u64>,
    pub(in crate::replica) meta: BTreeMap<u64, Vec<u8>>,
    /// The file of sums, and what a power loss leaves of it for certain.
    pub(in crate::replica) sums: Vec<u8>,
    pub(in crate::replica) stable_sums: Vec<u8>,
    /// Blocks that can't be read.
    pub(in crate::replica) bad: Vec<u64>,
    /// Writing the blocks in `bad` does not make them readable.
    pub(in crate::replica) bad_for_good: bool,
    /// Reads of several blocks for their hashes fail, as if each were merged with the read of a bad sector.
    pub(in crate::replica) merges_badly: bool,
    pub(in crate::replica) write_error: bool,
    pub(in crate::replica) flush_error: bool,
    pub(in crate::replica) meta_error: bool,
    /// The disk is a block device, so the space beyond the volume's end contains garbage instead of zeroes.
    pub(in crate::replica) is_device: bool,
    /// There is no room for a larger volume.
    pub(in crate::replica) is_full: bool,
    /// There is no room for data in a block that holds zeroes.
    pub(in crate::replica) lacks_blocks: bool,
}

impl TestDisk {
    pub(in crate::replica) fn new(blocks: u64) -> Self {
        let blocks = usize::try_from(blocks).unwrap();
        Self {
            data: vec![0; blocks],
            stable: vec![0; blocks],
            meta: BTreeMap::new(),
            sums: Vec::new(),
            stable_sums: Vec::new(),
            bad: Vec::new(),
            bad_for_good: false,
            merges_badly: false,
            write_error: false,
            flush_error: false,
            meta_error: false,
            is_device: false,
            is_full: false,
            lacks_blocks: false,
        }
    }

    /// Extends the data object from `from` to `to` blocks.
    pub(super) fn extend(&mut self, from: u64, to: u64) -> Result<DiskResult, DiskErrorKind> {
        let from = usize::try_from(from).unwrap();
        let to = usize::try_from(to).unwrap();
        if self.is_full {
            return Err(DiskErrorKind::NoSpace);
        }
        let anything = if self.is_device { 0xdead } else { 0 };
        assert!(
            self.is_device || self.data[from..].iter().all(|tag| *tag == 0),
            "written to behind the volume"
        );
        for tags in [&mut self.data, &mut self.stable] {
            tags.resize(to.max(tags.len()), anything);
        }
        Ok(DiskResult::Extended { identity: DataIdentity([0; 32]), zero: !self.is_device })
    }

    pub(super) fn sums_op(&mut self, op: &SumsOp) -> Result<DiskResult, DiskErrorKind> {
        let at = |offset: &u64| usize::try_from(*offset).unwrap();
        match op {
            SumsOp::Create { .. } | SumsOp::Extend { .. } if self.is_full => {
                return Err(DiskErrorKind::NoSpace);
            }
            SumsOp::Create { len, head, fill } => {
                self.sums.clone_from(head);
                self.sums.resize(at(&SUMS_START), 0);
                self.sums.extend(fill.bytes(SUMS_START, *len));
            }
            SumsOp::Extend { from, len, fill } => _ = self.sums.splice(at(from).., fill.bytes(*from, *len)),
            SumsOp::Remove => self.sums.clear(),
            SumsOp::Read { offset, len } => {
                return Ok(DiskResult::Bytes(self.sums[at(offset)..][..*len].to_vec()));
            }
            SumsOp::Write { .. } if self.meta_error => return Err(DiskErrorKind::Io),
            SumsOp::Write { offset, bytes, durable } => {
                self.sums[at(offset)..][..bytes.len()].copy_from_slice(bytes);
                if *durable {
                    self.stable_sums[at(offset)..][..bytes.len()].copy_from_slice(bytes);
                }
                return Ok(DiskResult::Done);
            }
            SumsOp::Flush => {}
        }
        self.stable_sums.clone_from(&self.sums);
        Ok(DiskResult::Done)
    }

    pub(in crate::replica) fn write_meta(&mut self, offset: u64, bytes: &[u8]) {
        assert_eq!((offset % 4096, bytes.len() % 4096), (0, 0), "metadata writes are aligned");
        for (n, group) in bytes.chunks(4096).enumerate() {
            self.meta.insert(offset + n as u64 * 4096, group.to_vec());
        }
    }

    /// Simulates a crash during a metadata write: each 512-byte page is written or not, at random.
    pub(in crate::replica) fn tear_meta(&mut self, offset: u64, bytes: &[u8], rng: &mut Rng) {
        let old = self.meta.get(&offset).cloned().unwrap_or_else(|| vec![0; 4096]);
        let mut new = old;
        for page in 0..8 {
            if rng.chance(50) {
                new[page * 512..][..512].copy_from_slice(&bytes[page * 512..][..512]);
            }
        }
        self.meta.insert(offset, new);
    }

    pub(in crate::replica) fn read_meta(&self, offset: u64, out: &mut [u8]) {
        assert_eq!((offset % 4096, out.len() % 4096), (0, 0), "metadata reads are aligned");
        for (n, group) in out.chunks_mut(4096).enumerate() {
            match self.meta.get(&(offset + n as u64 * 4096)) {
                Some(written) => group.copy_from_slice(written),
                None => group.fill(0),
            }
        }
    }

    /// The holes and data in `blocks`. A block is a hole if it is zero and readable.
    pub(in crate::replica) fn stretches(&self, blocks: BlockRange) -> Vec<Stretch> {
        let hole = |b: BlockIndex| self.data[usize::try_from(b.0).unwrap()] == 0 && !self.bad.contains(&b.0);
        let holes: Vec<bool> = blocks.iter().map(hole).collect();
        let runs = holes.chunk_by(|a, b| a == b);
        runs.map(|run| Stretch { count: run.len() as u64, hole: run[0] }).collect()
    }

    /// Simulates a power loss: each unflushed block either keeps its new content or reverts, at random.
    pub(in crate::replica) fn lose_power(&mut self, rng: &mut Rng) {
        for (page, stable) in self.sums.chunks_mut(512).zip(self.stable_sums.chunks(512)) {
            if page != stable && rng.chance(50) {
                page.copy_from_slice(stable);
            }
        }
        self.stable_sums.clone_from(&self.sums);
        for n in 0..self.data.len() {
            if self.data[n] != self.stable[n] {
                if rng.chance(50) {
                    self.data[n] = self.stable[n];
                } else {
                    self.stable[n] = self.data[n];
                }
            }
        }
    }
}
