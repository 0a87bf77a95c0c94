//! What a starting replica reads from its file of sums: the record. Its layout is written down here a second time,
//! after docs/internals/checksums.md.

use blkrepl_core::meta::{Image, Part, sums_file_len};
use blkrepl_core::replica::{Boot, Replica, SumsContext};
use blkrepl_core::types::{Epoch, Member, Nanos};

use crate::Verdict;
use crate::input::{Input, put};
use crate::meta::VOLUME;
use crate::seeds::{Seed, superblock};

const GENERATION: u64 = 5;
/// The numbers of a record that come before its runs.
const FIELDS: usize = 8;

/// Both copies of a record. Control byte: bit 0 makes the magic and the checksum good, bit 7 chooses version 2, and the
/// other bits cut the file short; then the record from its ninth byte on. Holds: a replica starts on whatever is
/// accepted, and reports it.
pub fn sums_record(data: &[u8]) -> Verdict {
    let mut input = Input::new(data);
    let control = input.u8();
    let mut record = vec![0; 32 << 10];
    put(&mut record, 8, input.rest());
    if control & 1 != 0 {
        let number = |at: usize| usize::from(u16::from_le_bytes([record[at], record[at + 1]]));
        let (magic, more) = if control & 128 == 0 { (*b"BRsr", 0) } else { (*b"BRs2", 1) };
        let end = (8 + 8 * FIELDS + 16 * (number(8) + number(16) + more)).min(record.len());
        let covered = [&VOLUME.0.to_le_bytes()[..], &GENERATION.to_le_bytes(), &[0; 8], &record[8..end]];
        let crc = crc32fast::hash(&covered.concat());
        put(&mut record, 0, [magic, crc.to_le_bytes()].as_flattened());
    }
    let mut image = Image::fresh(superblock(1), &[], true);
    image.superblock.sums.begin(Part::Volume, GENERATION, Epoch(1));
    let len =
        sums_file_len(image.superblock.geometry.blocks()).saturating_sub(u64::from(control >> 1 & 63) << 14);
    let mut read = |_, into: &mut [u8]| {
        into.copy_from_slice(&record);
        Ok::<_, !>(())
    };
    if !image.read_sums(Part::Volume, len, &mut read) {
        return Verdict::Refused;
    }
    let me = Member { node: image.superblock.node, incarnation: image.superblock.current };
    let sums = SumsContext::default();
    let now = Nanos(1);
    let boot = Boot {
        me,
        os_boot: 1,
        image,
        data_replaced: false,
        failed: None,
        writes_through: false,
        intent_keep: Default::default(),
        sums,
        now,
    };
    let status = Replica::new(boot).status().checksums;
    assert!(status.is_none_or(|status| status.uncovered <= status.blocks));
    Verdict::Accepted
}

pub(crate) fn seeds() -> Vec<Seed> {
    let record = |control: u8, numbers: &[u64]| {
        [control].into_iter().chain(numbers.iter().flat_map(|number| number.to_le_bytes())).collect()
    };
    let len = sums_file_len(superblock(1).geometry.blocks());
    vec![
        ("new", record(1, &[0, 0, 0, len])),
        ("with-runs", record(1, &[2, 1, 4000, len, 3, 1, 0, 1_700_000_000, 5, 1, 9, 2, 0, 4000])),
        ("hashed", record(129, &[1, 0, 0, len, 0, 0, 0, 0, 5, 1, 100, 3900])),
        ("refused-cut-off", record(3, &[0, 0, 0, len])),
        ("refused-run-outside", record(1, &[1, 0, 0, len, 0, 0, 0, 0, u64::MAX, 2])),
        ("refused-checksum", record(0, &[0, 0, 0, len])),
    ]
}
