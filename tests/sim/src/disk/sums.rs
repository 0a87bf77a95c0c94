//! The two files of sums on a node's disk: the real bytes, behind a volatile cache of pages.

use std::collections::BTreeMap;

use blkrepl_core::meta::{Image, META_PAGE_LEN, Part, SUMS_START};
use blkrepl_core::replica::{DiskResult, SumsOp};

use super::{Disk, IS_THERE};
use crate::content::at;
use crate::rng::Rng;

/// One file of sums.
#[derive(Clone, Debug)]
pub(super) struct SumsFile {
    /// What a read gives.
    bytes: Vec<u8>,
    /// The pages that may not be stable, by their offsets, with their stable content.
    cached: BTreeMap<usize, Vec<u8>>,
    /// A bit of the file has flipped, so sums may be unknown without the replica having noticed yet.
    has_rotted: bool,
}

impl SumsFile {
    /// Writes those pages of `bytes` for which `lands` says so.
    fn write(&mut self, offset: u64, bytes: &[u8], durable: bool, mut lands: impl FnMut() -> bool) {
        for (from, page) in (at(offset)..).step_by(META_PAGE_LEN).zip(bytes.chunks(META_PAGE_LEN)) {
            let place = &mut self.bytes[from..][..META_PAGE_LEN];
            if !lands() {
                continue;
            }
            if durable {
                self.cached.remove(&from);
            } else {
                self.cached.entry(from).or_insert_with(|| place.to_vec());
            }
            place.copy_from_slice(page);
        }
    }

    pub(super) fn lose_cache(&mut self, keep: u64, rng: &mut Rng) {
        for (from, stable) in std::mem::take(&mut self.cached) {
            if !rng.chance(keep) {
                self.bytes[from..][..META_PAGE_LEN].copy_from_slice(&stable);
            }
        }
    }
}

impl Disk {
    /// An operation on a file of sums has completed.
    pub(crate) fn sums_op(&mut self, part: Part, op: &SumsOp) -> DiskResult {
        let file = &mut self.sums[part as usize];
        match op {
            SumsOp::Create { len, head, fill } => {
                let mut bytes = head.clone();
                bytes.resize(at(SUMS_START), 0);
                bytes.extend(fill.bytes(SUMS_START, *len));
                *file = Some(SumsFile { bytes, cached: BTreeMap::new(), has_rotted: false });
            }
            SumsOp::Remove => *file = None,
            SumsOp::Extend { from, len, fill } => {
                let file = file.as_mut().expect(IS_THERE);
                file.bytes.resize(file.bytes.len().max(at(*len)), 0);
                file.write(*from, &fill.bytes(*from, *len), true, || true);
            }
            SumsOp::Read { offset, len } => {
                return DiskResult::Bytes(
                    file.as_ref().expect(IS_THERE).bytes[at(*offset)..][..*len].to_vec(),
                );
            }
            SumsOp::Write { offset, bytes, durable } => {
                file.as_mut().expect(IS_THERE).write(*offset, bytes, *durable, || true);
            }
            SumsOp::Flush => file.as_mut().expect(IS_THERE).cached.clear(),
        }
        DiskResult::Done
    }

    /// An operation on a file of sums was in flight at a crash. Some pages of a write land, and perhaps a change of
    /// the file's length.
    pub(crate) fn land_sums_op(&mut self, part: Part, op: &SumsOp, rng: &mut Rng) {
        let keep = rng.below(1001);
        match (op, &mut self.sums[part as usize]) {
            (SumsOp::Write { offset, bytes, .. }, Some(file)) => {
                file.write(*offset, bytes, false, || rng.chance(keep));
            }
            (SumsOp::Create { .. } | SumsOp::Extend { .. } | SumsOp::Remove, _) if rng.chance(keep) => {
                self.sums_op(part, op);
            }
            _ => {}
        }
    }

    /// Flips a bit or zeroes a page, in a copy of the record or in the first group. False if there is no such file.
    pub(crate) fn rot_sums(&mut self, part: Part, rng: &mut Rng) -> bool {
        let Some(file) = &mut self.sums[part as usize] else { return false };
        let start = rng.pick(&[0, SUMS_START / 2, SUMS_START, SUMS_START, SUMS_START + 512]);
        if rng.chance(300) {
            file.bytes[at(start)..][..META_PAGE_LEN].fill(0);
        } else {
            file.bytes[at(start + rng.below(64))] ^= 1 << rng.below(8);
        }
        file.has_rotted = true;
        true
    }

    pub(crate) fn have_sums_rotted(&self) -> bool {
        self.sums.iter().flatten().any(|file| file.has_rotted)
    }

    /// Adds the files of sums to an image, and removes those that it has no use for.
    pub(crate) fn read_sums(&mut self, image: &mut Image) {
        for (part, file) in Part::ALL.into_iter().zip(&mut self.sums) {
            file.take_if(|file| {
                !image.read_sums(part, file.bytes.len() as u64, &mut Self::reader(&file.bytes))
            });
        }
    }
}
