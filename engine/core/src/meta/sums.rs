//! The bytes of a file of sums: two copies of a *record*, and then one sum for each block, in groups of pages.
//!
//! docs/internals/checksums.md specifies the layout. Blocks are counted from the start of the volume, or of the store.

use super::image::ReadAt;
use super::layout::{META_GROUP_LEN, META_PAGE_LEN};
use crate::types::{BlockRange, BlockSet, DamageCounts, Sum, VolumeId};

/// The number of sums in a page.
pub(crate) const PAGE_SUMS: usize = (META_PAGE_LEN - 8) / 4;
/// The number of sums in a group of pages, which is read and written as a whole.
pub(crate) const GROUP_SUMS: usize = PAGE_SUMS * (META_GROUP_LEN / META_PAGE_LEN);
/// The most runs of bad blocks that a record lists.
pub const BAD_RUNS_MAX: usize = 1536;
/// The most runs of uncovered blocks that a record lists. Further runs are merged into the last one.
const UNCOVERED_RUNS_MAX: usize = 500;
/// The room for one copy of the record, in bytes.
pub(crate) const RECORD_ROOM: u64 = 32 << 10;
/// The file offset of the first group.
pub const SUMS_START: u64 = 2 * RECORD_ROOM;

const PAGE_MAGIC: [u8; 4] = *b"BRsm";
const RECORD_MAGIC: [u8; 4] = *b"BRsr";
/// The magic of version 2, which has one more run after the others.
const HASHED_MAGIC: [u8; 4] = *b"BRs2";
/// The numbers of a record that come before its runs.
const RECORD_FIELDS: usize = 8;

const _: () =
    assert!((8 + 8 * RECORD_FIELDS + 16 * (BAD_RUNS_MAX + UNCOVERED_RUNS_MAX + 1)) as u64 <= RECORD_ROOM);

/// The sums of one group.
pub(crate) type GroupSums = [Sum; GROUP_SUMS];

/// The file offset of a group.
pub(crate) fn group_offset(group: u64) -> u64 {
    SUMS_START + group * META_GROUP_LEN as u64
}

/// The length of a file with the sums of so many blocks.
#[must_use]
pub fn sums_file_len(blocks: u64) -> u64 {
    group_offset(blocks.div_ceil(GROUP_SUMS as u64))
}

/// Identifies one file of sums. Each checksum in the file covers it, so that no page of another file fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SumsFileId {
    pub(crate) volume: VolumeId,
    /// The number that the superblock records for the file.
    pub(crate) generation: u64,
}

/// The first content of the groups of a file. Every page is written when the file is made or extended, so that a page
/// of zero bytes can only be damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SumsFill {
    id: SumsFileId,
    blank_from: u64,
}

impl SumsFill {
    /// For a file in which the blocks from `blank_from` on hold zeroes, and the others have no sum.
    #[must_use]
    pub fn new(volume: VolumeId, generation: u64, blank_from: u64) -> Self {
        Self { id: SumsFileId { volume, generation }, blank_from }
    }

    pub(crate) fn sums(&self, group: u64) -> Box<GroupSums> {
        let unknown = self.blank_from.saturating_sub(group * GROUP_SUMS as u64);
        let mut sums = Box::new([Sum::ZEROES; GROUP_SUMS]);
        sums[..usize::try_from(unknown).map_or(GROUP_SUMS, |n| n.min(GROUP_SUMS))].fill(Sum::UNKNOWN);
        sums
    }

    /// The bytes of the groups between two file offsets, each of which is [`SUMS_START`] plus whole groups.
    #[must_use]
    pub fn bytes(&self, from: u64, to: u64) -> Vec<u8> {
        let [first, end] = [from, to].map(|at| (at - SUMS_START) / META_GROUP_LEN as u64);
        let mut out = Vec::new();
        (first..end).for_each(|group| self.id.encode_group(group, &self.sums(group), &mut out));
        out
    }
}

impl SumsFileId {
    /// The first 8 bytes of a page or record at `offset`, whose other bytes are `body`.
    fn head(self, magic: [u8; 4], offset: u64, body: &[u8]) -> [u8; 8] {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.volume.0.to_le_bytes());
        hasher.update([self.generation, offset].map(u64::to_le_bytes).as_flattened());
        hasher.update(body);
        let mut head = [0; 8];
        head.copy_from_slice([magic, hasher.finalize().to_le_bytes()].as_flattened());
        head
    }

    /// Appends the bytes of a group to `out`.
    pub(crate) fn encode_group(self, group: u64, sums: &GroupSums, out: &mut Vec<u8>) {
        for (offset, sums) in (group_offset(group)..).step_by(META_PAGE_LEN).zip(sums.chunks(PAGE_SUMS)) {
            let mut body = [[0; 4]; PAGE_SUMS];
            body.iter_mut().zip(sums).for_each(|(bytes, sum)| *bytes = sum.0.to_le_bytes());
            out.extend_from_slice(&self.head(PAGE_MAGIC, offset, body.as_flattened()));
            out.extend_from_slice(body.as_flattened());
        }
    }

    /// Reads the page that lies at `offset`. Returns false, and leaves `sums` alone, if the page is damaged.
    pub(crate) fn decode_page(self, offset: u64, page: &[u8], sums: &mut [Sum]) -> bool {
        match page.split_first_chunk::<8>() {
            Some((head, body)) if *head == self.head(PAGE_MAGIC, offset, body) => {
                sums.iter_mut()
                    .zip(body.as_chunks().0)
                    .for_each(|(sum, bytes)| *sum = Sum(u32::from_le_bytes(*bytes)));
                true
            }
            _ => false,
        }
    }
}

/// What a file of sums says about itself, and about the blocks that need attention.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SumsRecord {
    /// The blocks from here on held zeroes when the file was made, or when the volume grew. See [`SumsFill`].
    pub(crate) blank_from: u64,
    /// So many bytes of the file have been filled. It may be longer, and is shorter only if it was cut off.
    pub(crate) file_len: u64,
    pub(crate) counts: DamageCounts,
    /// The blocks that are known to fail their sum, and are therefore never in doubt [C7].
    pub(crate) bad: BlockSet,
    /// The blocks that may have no sum.
    pub(crate) uncovered: BlockSet,
    /// The blocks whose sums may still be CRCs. `None` until the replica records hashes [C13].
    pub(crate) unconverted: Option<BlockSet>,
}

impl SumsRecord {
    /// The record of a new file.
    pub(crate) fn of_new_file(blank_from: u64, file_len: u64) -> Self {
        let uncovered = [BlockRange::between(0, blank_from)].into_iter().collect();
        Self { blank_from, file_len, uncovered, ..Self::default() }
    }

    /// The bytes of one copy, in whole groups.
    pub(crate) fn encode(&self, id: SumsFileId) -> Vec<u8> {
        let bad: Vec<BlockRange> = self.bad.runs().take(BAD_RUNS_MAX).collect();
        let mut uncovered: Vec<BlockRange> = self.uncovered.runs().take(UNCOVERED_RUNS_MAX).collect();
        if let (Some(last), Some(end)) = (uncovered.last_mut(), self.uncovered.runs().last()) {
            last.count = end.end() - last.start.0;
        }
        let DamageCounts { damaged, healed, adopted, damaged_at } = self.counts;
        let fields: [u64; RECORD_FIELDS] = [
            bad.len() as u64,
            uncovered.len() as u64,
            self.blank_from,
            self.file_len,
            damaged,
            healed,
            adopted,
            damaged_at,
        ];
        let span = |set: &BlockSet| {
            let ends = set.runs().next().zip(set.runs().last());
            ends.map_or(BlockRange::between(0, 0), |(first, last)| {
                BlockRange::between(first.start.0, last.end())
            })
        };
        let unconverted = self.unconverted.as_ref().map(span);
        let magic = if unconverted.is_some() { HASHED_MAGIC } else { RECORD_MAGIC };
        let runs = bad.iter().chain(&uncovered).chain(&unconverted).flat_map(|run| [run.start.0, run.count]);
        let body: Vec<u8> = fields.into_iter().chain(runs).flat_map(u64::to_le_bytes).collect();
        let mut bytes = [&id.head(magic, 0, &body)[..], &body].concat();
        bytes.resize(bytes.len().next_multiple_of(META_GROUP_LEN), 0);
        bytes
    }

    /// Reads one copy; `None` if it is damaged, belongs to another file, or names a block from `end` on.
    fn decode(id: SumsFileId, bytes: &[u8], end: u64) -> Option<Self> {
        let (head, body) = bytes.split_first_chunk::<8>()?;
        let (fields, rest) = body.as_chunks::<8>().0.split_first_chunk::<RECORD_FIELDS>()?;
        let [bad, uncovered, blank_from, file_len, damaged, healed, adopted, damaged_at] =
            fields.map(u64::from_le_bytes);
        let is_hashed = head.starts_with(&HASHED_MAGIC);
        let listed = usize::try_from(bad.checked_add(uncovered)?).ok()?;
        let runs = rest.as_chunks::<2>().0.get(..listed.checked_add(is_hashed.into())?)?;
        let magic = if is_hashed { HASHED_MAGIC } else { RECORD_MAGIC };
        if *head != id.head(magic, 0, &body[..8 * RECORD_FIELDS + 16 * runs.len()]) {
            return None;
        }
        let set = |runs: &[[[u8; 8]; 2]]| -> Option<BlockSet> {
            let run = |[start, count]: [u64; 2]| {
                Some(BlockRange::between(start, start.checked_add(count).filter(|last| *last <= end)?))
            };
            runs.iter().map(|pair| run(pair.map(u64::from_le_bytes))).collect()
        };
        let (runs, unconverted) = runs.split_at(listed);
        let unconverted = is_hashed.then_some(set(unconverted)?);
        let (bad, uncovered) = runs.split_at(usize::try_from(bad).ok()?);
        let counts = DamageCounts { damaged, healed, adopted, damaged_at };
        Some(Self { blank_from, file_len, counts, bad: set(bad)?, uncovered: set(uncovered)?, unconverted })
    }
}

/// A file of sums as a replica finds it when it starts.
#[derive(Clone, Debug)]
pub struct SumsImage {
    pub(crate) record: SumsRecord,
    /// The two copies of the record are valid and equal.
    pub(crate) is_whole: bool,
}

impl SumsImage {
    /// Reads the record of a file with `file_len` bytes. `None` if the file is of no use.
    pub(super) fn read<E>(id: SumsFileId, file_len: u64, read_at: ReadAt<'_, E>) -> Option<Self> {
        let end =
            (file_len.checked_sub(SUMS_START)? / META_GROUP_LEN as u64).checked_mul(GROUP_SUMS as u64)?;
        let mut bytes = vec![0; usize::try_from(RECORD_ROOM).ok()?];
        let [first, second] = [0, RECORD_ROOM].map(|offset| {
            read_at(offset, &mut bytes).ok()?;
            SumsRecord::decode(id, &bytes, end)
        });
        let is_whole = first == second;
        let is_length =
            |len: u64| (SUMS_START..=file_len).contains(&len) && len.is_multiple_of(META_GROUP_LEN as u64);
        // The first copy is written first, so it is never the older one.
        let record = first.or(second).filter(|record| is_length(record.file_len))?;
        Some(Self { record, is_whole })
    }
}

#[cfg(test)]
mod tests {
    use proptest::option::of;
    use proptest::prelude::*;

    use super::*;

    const ID: SumsFileId = SumsFileId { volume: VolumeId(9), generation: 5 };

    fn read(id: SumsFileId, file: &[u8], file_len: u64) -> Option<SumsImage> {
        SumsImage::read(id, file_len, &mut |offset, out: &mut [u8]| {
            out.copy_from_slice(&file[usize::try_from(offset).unwrap()..][..out.len()]);
            Ok::<(), ()>(())
        })
    }

    fn file_with(record: &SumsRecord) -> Vec<u8> {
        let mut copy = record.encode(ID);
        copy.resize(usize::try_from(RECORD_ROOM).unwrap(), 0);
        copy.repeat(2)
    }

    fn scattered(runs: u64) -> BlockSet {
        (0..runs).map(|n| BlockRange::between(2 * n, 2 * n + 1)).collect()
    }

    proptest! {
        #[test]
        fn a_page_is_valid_only_unchanged_in_its_place_and_file(bit in 0..META_PAGE_LEN * 8, seed in any::<u32>()) {
            let sums: GroupSums = std::array::from_fn(|n| Sum(seed ^ u32::try_from(n).unwrap()));
            let mut bytes = Vec::new();
            let mut found = [Sum::UNKNOWN; PAGE_SUMS];
            ID.encode_group(3, &sums, &mut bytes);
            prop_assert_eq!(bytes.len(), META_GROUP_LEN);
            let page = &mut bytes[META_PAGE_LEN..2 * META_PAGE_LEN];
            let at = group_offset(3) + 512;
            prop_assert!(ID.decode_page(at, page, &mut found));
            prop_assert_eq!(&found[..], &sums[PAGE_SUMS..2 * PAGE_SUMS]);
            prop_assert!(!ID.decode_page(at + 512, page, &mut found) && !ID.decode_page(at, &[0; 512], &mut found));
            let other = SumsFileId { generation: 6, ..ID };
            prop_assert!(!other.decode_page(at, page, &mut found));
            page[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(!ID.decode_page(at, page, &mut found));
        }

        #[test]
        fn either_copy_of_a_record_is_enough(bit in 0usize..136 * 8, copy in 0usize..2, spans in of(0u64..2)) {
            let file_len = sums_file_len(5000);
            let counts = DamageCounts { damaged: 4, healed: 3, adopted: 2, damaged_at: 1 };
            let bad = scattered(3);
            let uncovered = scattered(1);
            let unconverted = spans.map(scattered);
            let record = SumsRecord { blank_from: 7, file_len, counts, bad, uncovered, unconverted };
            let mut file = file_with(&record);
            prop_assert!(read(ID, &file, file_len).is_some_and(|image| image.is_whole));
            prop_assert!(read(ID, &file, file_len - 4096).is_none(), "a file that was cut off");
            let other = SumsFileId { generation: 6, ..ID };
            prop_assert!(read(other, &file, file_len).is_none());
            let half = file.len() / 2;
            file[copy * half + bit / 8] ^= 1 << (bit % 8);
            let image = read(ID, &file, file_len).unwrap();
            prop_assert_eq!((image.record, image.is_whole), (record, false));
        }
    }

    #[test]
    fn a_record_with_too_many_runs_fits_and_leaves_no_uncovered_block_out() {
        let file_len = sums_file_len(1 << 20);
        let record = SumsRecord {
            file_len,
            bad: scattered(9000),
            uncovered: scattered(9000),
            unconverted: Some(scattered(9000)),
            ..SumsRecord::default()
        };
        assert!(record.encode(ID).len() as u64 <= RECORD_ROOM);
        let read = read(ID, &file_with(&record), file_len).unwrap().record;
        assert_eq!(read.bad, scattered(BAD_RUNS_MAX as u64));
        assert_eq!(read.unconverted.map(|span| span.count()), Some(17_999));
        assert!(record.uncovered.runs().all(|run| read.uncovered.overlaps(run)));
    }
}
