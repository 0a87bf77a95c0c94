//! The catalog: the list of a volume's points, in memory and as bytes. It is the truth about which points exist.

use blkrepl_core::types::VOLUME_SIZE_MAX;

use crate::interface::{NAME_LEN_MAX, Origin, POINTS_MAX, Point, PointId, PointKind, UNFINISHED_SUFFIX};
use crate::layout::{BLOCK, CHUNK_LEN};

const MAGIC: [u8; 8] = *b"BRpoints";
/// Set in the kind of a pinned point. Only a catalog with such a point has version 2.
const PINNED: u8 = 0x80;
/// Magic, checksum and length.
const HEAD_LEN: usize = 16;
/// No catalog is longer, in bytes.
pub(crate) const CATALOG_LEN_MAX: usize = 64 << 10;
const KINDS: [PointKind; 3] = [PointKind::Snapshot, PointKind::Bookmark, PointKind::Evicted];
const ORIGINS: [Origin; 5] =
    [Origin::Manual, Origin::Schedule, Origin::Backup, Origin::Received, Origin::Mirror];

/// A change set in the store. The default is the empty set, which takes no slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredSet {
    /// The number in the entries of its slots.
    pub(crate) number: u32,
    pub(crate) crc: u32,
    /// The length of its encoding in bytes.
    pub(crate) len: u64,
    /// How many blocks it has.
    pub(crate) blocks: u64,
}

/// One point of the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// Rises from point to point, and is never reused [P6].
    pub(crate) number: u32,
    pub(crate) point: Point,
    /// The blocks written between the previous point and this point; `None` stands for all blocks.
    pub(crate) set: Option<StoredSet>,
}

/// The list of a volume's points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Catalog {
    /// Counts the changes of the catalog.
    pub(crate) sequence: u64,
    pub(crate) chunk: u32,
    /// Above the number of every point and change set so far.
    pub(crate) next_number: u32,
    /// The number of the snapshot to which the volume is being rolled back [P8].
    pub(crate) rollback: Option<u32>,
    /// The points, oldest first.
    pub(crate) records: Vec<Record>,
    /// The blocks written between the newest point and a later point that has been deleted. The change map has only
    /// the blocks written since that later point. `None` stands for all blocks.
    pub(crate) tail: Option<StoredSet>,
}

fn checksum(store: u64, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&store.to_le_bytes());
    hasher.update(body);
    hasher.finalize()
}

fn put_set(out: &mut Vec<u8>, set: Option<StoredSet>) {
    let StoredSet { number, crc, len, blocks } = set.unwrap_or_default();
    out.push(set.is_some().into());
    out.extend([number, crc].map(u32::to_le_bytes).as_flattened());
    out.extend([len, blocks].map(u64::to_le_bytes).as_flattened());
}

fn position<T: PartialEq>(all: &[T], one: &T) -> u8 {
    all.iter().position(|known| known == one).expect("every variant is listed") as u8
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn set(&mut self) -> Option<Option<StoredSet>> {
        let [is_known] = self.array()?;
        let set = StoredSet { number: self.u32()?, crc: self.u32()?, len: self.u64()?, blocks: self.u64()? };
        Some((is_known != 0).then_some(set))
    }

    fn record(&mut self) -> Option<Record> {
        let number = self.u32()?;
        let id = PointId(u128::from_le_bytes(self.array()?));
        let time = self.u64()?;
        let size = self.u64()?;
        let group = u16::from_le_bytes(self.array()?);
        let set = self.set()?;
        let [kind, origin, name_len] = self.array()?;
        let is_pinned = kind & PINNED != 0;
        let [kind, origin, name_len] = [kind & !PINNED, origin, name_len].map(usize::from);
        let name = std::str::from_utf8(self.0.split_off(..name_len)?).ok()?.to_owned();
        let origin = *ORIGINS.get(origin)?;
        let kind = *KINDS.get(kind)?;
        let point = Point { id, name, time, origin, group, kind, size, is_pinned };
        let is_valid =
            (1..=NAME_LEN_MAX).contains(&name_len) && size <= VOLUME_SIZE_MAX && size.is_multiple_of(BLOCK);
        is_valid.then_some(Record { number, point, set })
    }
}

impl Catalog {
    pub(crate) fn empty(chunk: u32) -> Self {
        let tail = Some(StoredSet::default());
        Self { sequence: 0, chunk, next_number: 1, rollback: None, records: Vec::new(), tail }
    }

    /// The position of the point with this id.
    pub(crate) fn find(&self, id: PointId) -> Option<usize> {
        self.records.iter().position(|record| record.point.id == id)
    }

    /// The points, oldest first.
    pub fn points(&self) -> impl Iterator<Item = &Point> {
        self.records.iter().map(|record| &record.point)
    }

    pub(crate) fn snapshots(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.records.iter().filter(|record| record.point.kind == PointKind::Snapshot)
    }

    /// The number of the snapshot that has the last whole state during a `snapshot receive`, which marks its work with
    /// a bookmark.
    pub(crate) fn before_receive(&self) -> Option<u32> {
        let last = self.records.iter().rfind(|record| record.point.origin == Origin::Received)?;
        let before = self.snapshots().rfind(|record| record.number < last.number);
        let is_mark = last.point.kind == PointKind::Bookmark && last.point.name.ends_with(UNFINISHED_SUFFIX);
        if is_mark { before.map(|record| record.number) } else { None }
    }

    /// The point to which the volume is being rolled back.
    pub(crate) fn rollback_target(&self) -> Option<&Record> {
        self.records.iter().find(|record| Some(record.number) == self.rollback)
    }

    /// The bytes of one copy, in whole blocks, for the store with the id `store`.
    #[must_use]
    pub fn encode(&self, store: u64) -> Vec<u8> {
        let mut out = vec![0; HEAD_LEN];
        let count = self.records.len() as u32;
        let version = 1 + u32::from(self.records.iter().any(|record| record.point.is_pinned));
        let numbers = [version, self.chunk, self.next_number, self.rollback.unwrap_or(0), count];
        out.extend(numbers.map(u32::to_le_bytes).as_flattened());
        out.extend(self.sequence.to_le_bytes());
        put_set(&mut out, self.tail);
        for Record { number, point, set } in &self.records {
            out.extend(number.to_le_bytes());
            out.extend(point.id.0.to_le_bytes());
            out.extend([point.time, point.size].map(u64::to_le_bytes).as_flattened());
            out.extend(point.group.to_le_bytes());
            put_set(&mut out, *set);
            out.extend([
                position(&KINDS, &point.kind) | if point.is_pinned { PINNED } else { 0 },
                position(&ORIGINS, &point.origin),
                point.name.len() as u8,
            ]);
            out.extend(point.name.as_bytes());
        }
        let head = [checksum(store, &out[HEAD_LEN..]), out.len() as u32].map(u32::to_le_bytes);
        out[..HEAD_LEN].copy_from_slice(&[&MAGIC[..], head.as_flattened()].concat());
        out.resize(out.len().next_multiple_of(BLOCK as usize), 0);
        out
    }

    /// The length in whole blocks of the copy that begins with `first_block`.
    pub(crate) fn len_of(first_block: &[u8]) -> u64 {
        let len = first_block.get(12..).and_then(|rest| Reader(rest).u32()).unwrap_or(0);
        u64::from(len).clamp(1, CATALOG_LEN_MAX as u64).next_multiple_of(BLOCK)
    }

    /// Reads one copy; `None` if it is blank, damaged, or of another store.
    #[must_use]
    pub fn decode(bytes: &[u8], store: u64) -> Option<Self> {
        let mut head = Reader(bytes);
        let magic = head.array()?;
        let crc = head.u32()?;
        let len = head.u32()? as usize;
        let body = bytes.get(HEAD_LEN..len).filter(|body| magic == MAGIC && crc == checksum(store, body))?;
        let mut from = Reader(body);
        let version = from.u32()?;
        let chunk = from.u32()?;
        let next_number = from.u32()?;
        let rollback = Some(from.u32()?).filter(|number| *number != 0);
        let count = from.u32()? as usize;
        let sequence = from.u64()?;
        let tail = from.set()?;
        let is_chunk = chunk.is_power_of_two() && (CHUNK_LEN.0..=CHUNK_LEN.1).contains(&chunk);
        if !(1..=2).contains(&version)
            || !is_chunk
            || count > POINTS_MAX
            || sequence == u64::MAX
            || next_number == 0
        {
            return None;
        }
        let records: Vec<Record> = (0..count).map(|_| from.record()).collect::<Option<_>>()?;
        let numbers = [0].into_iter().chain(records.iter().map(|record| record.number)).chain([next_number]);
        let is_sorted = numbers.is_sorted_by(|a, b| a < b);
        let catalog = Self { sequence, chunk, next_number, rollback, records, tail };
        (is_sorted && rollback.is_some() == catalog.rollback_target().is_some()).then_some(catalog)
    }
}
