//! The table, which says what each slot of the store holds: in memory, and as pages in the store.
//!
//! An entry is *live* while its span has the number of a snapshot, or of a change set, that exists. The slot of any
//! other entry is free. So one change of the catalog frees all slots of a snapshot, and no entry has to be written.
//!
//! Entries are found through a hash of their chunk, with a chain of slots for each bucket. A slot that was ever used
//! takes 24 bytes of memory. The entries for stretches of zeroes are found through [`Stretches`] instead.
//!
//! An entry that is written together with its slot is *provisional*: a power loss may keep the entry and not the slot.
//! So in the store it carries a hash of the slot's content, until its block of the table is written again [P3].

use std::collections::BTreeMap;
use std::ops::Range;

use crate::layout::BLOCK_ENTRIES;
use crate::stretches::{Stretches, ZONE_CHUNKS};

/// A page is as long as what a disk writes atomically, so a torn write leaves each page old or new.
pub(crate) const PAGE_LEN: usize = 512;
const PAGE_HEAD_LEN: usize = 32;
pub(crate) const PAGE_ENTRIES: u32 = 30;
const MAGIC: [u8; 4] = *b"BRtb";
/// Set in the kind of a provisional entry. The other bits are the hash.
const PROVISIONAL: u32 = 1 << 31;

/// The hash of a chunk, without the zeroes that pad it. It is no CRC, because all blocks that end with a CRC of their
/// own have the same CRC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentHash(u32);

impl ContentHash {
    pub(crate) fn of(content: &[u8]) -> Self {
        let len = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let hash = blake3::hash(&content[..len]);
        Self(u32::from_le_bytes(hash.as_bytes().as_chunks().0[0]) | PROVISIONAL)
    }
}

/// An entry as the store has it, with the hash if the entry is provisional.
pub(crate) type StoredEntry = (Entry, Option<ContentHash>);

/// What a slot holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    Free,
    /// The old content of a chunk.
    Content,
    /// Nothing: the chunk held only zeroes.
    Zeroes,
    /// Nothing: no replica could read the chunk.
    Unreadable,
    /// A piece of a change set.
    Changes,
    /// Nothing: the chunk and some that follow held only zeroes.
    Stretch,
    /// The slot is being written. In the store it is still free.
    Reserved,
}

/// The entry of one slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The chunk of the volume, or the piece of the change set.
    pub(crate) chunk: u32,
    /// With `last`, the *span*: the numbers of the snapshots that read this slot, or the number of the change set.
    pub(crate) first: u32,
    pub(crate) last: u32,
    pub(crate) kind: Kind,
    /// The number of chunks that a stretch has after its first.
    pub(crate) more: u16,
}

impl Entry {
    fn chunks(self) -> Range<u64> {
        self.chunk.into()..u64::from(self.chunk) + u64::from(self.more) + 1
    }

    fn is_chained(self) -> bool {
        self.span().is_some() && self.kind != Kind::Stretch
    }

    fn span(self) -> Option<Span> {
        let is_set = self.kind == Kind::Changes;
        let is_lost = self.kind == Kind::Unreadable;
        let span = Span { is_set, is_lost, first: self.first, last: self.last };
        (!matches!(self.kind, Kind::Free | Kind::Reserved)).then_some(span)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    is_set: bool,
    is_lost: bool,
    first: u32,
    last: u32,
}

/// The numbers of the snapshots and of the change sets that exist, each in ascending order.
#[derive(Debug, Default)]
pub(crate) struct Live {
    pub(crate) snapshots: Vec<u32>,
    pub(crate) sets: Vec<u32>,
}

impl Live {
    /// The positions of the numbers that lie in the span.
    fn within(&self, span: Span) -> Range<usize> {
        let numbers = if span.is_set { &self.sets } else { &self.snapshots };
        numbers.partition_point(|n| *n < span.first)..numbers.partition_point(|n| *n <= span.last)
    }

    fn has(&self, entry: Entry) -> bool {
        entry.span().is_some_and(|span| !self.within(span).is_empty())
    }
}

/// The entries of all slots.
#[derive(Debug, Default)]
pub(crate) struct Table {
    /// Slots beyond the end are free.
    entries: Vec<Entry>,
    /// For each bucket its first slot, and for each slot the next slot of its bucket: the slot plus one, or 0.
    heads: Vec<u32>,
    links: Vec<u32>,
    pub(crate) stretches: Stretches,
    /// The slots of stretches that a longer one has replaced. The store still has their entries.
    pub(crate) replaced: Vec<u32>,
    /// What the store is told of the reserved slots that are written together with their entries.
    announced: BTreeMap<u32, StoredEntry>,
    live: Live,
    /// The number of live entries with each span.
    spans: BTreeMap<Span, u32>,
    pub(crate) slots: u32,
    /// The slots with a live entry, and those that a task has been promised.
    pub(crate) used: u32,
    /// Where the search for free slots goes on.
    cursor: u32,
}

impl Table {
    /// Follows the size of the store.
    pub(crate) fn resize(&mut self, slots: u32) {
        self.slots = slots;
        if self.heads.len() * 4 <= slots as usize {
            self.heads = vec![0; slots as usize | 1];
            (0..self.entries.len() as u32).for_each(|slot| self.link(slot));
        }
    }

    fn bucket(&self, chunk: u32) -> usize {
        chunk as usize % self.heads.len()
    }

    fn link(&mut self, slot: u32) {
        let entry = self.entries[slot as usize];
        if entry.is_chained() {
            let bucket = self.bucket(entry.chunk);
            self.links[slot as usize] = std::mem::replace(&mut self.heads[bucket], slot + 1);
        }
    }

    fn unlink(&mut self, slot: u32) {
        let entry = self.entries[slot as usize];
        if !entry.is_chained() {
            return;
        }
        let bucket = self.bucket(entry.chunk);
        let next = self.links[slot as usize];
        match self.chain(entry.chunk).take_while(|other| *other != slot).last() {
            Some(before) => self.links[before as usize] = next,
            None => self.heads[bucket] = next,
        }
    }

    fn chain(&self, chunk: u32) -> impl Iterator<Item = u32> {
        let first = self.heads[self.bucket(chunk)].checked_sub(1);
        std::iter::successors(first, |slot| self.links[*slot as usize].checked_sub(1))
    }

    fn replace(&mut self, slot: u32, entry: Entry) {
        if self.entries.len() <= slot as usize {
            self.entries.resize(slot as usize + 1, Entry::default());
            self.links.resize(slot as usize + 1, 0);
        }
        self.unlink(slot);
        self.entries[slot as usize] = entry;
        self.link(slot);
    }

    /// Frees the slots that the points of `live` do not need.
    pub(crate) fn set_live(&mut self, live: Live) {
        let dead = self.spans.extract_if(.., |span, _| live.within(*span).is_empty());
        let freed: u32 = dead.map(|(_, count)| count).sum();
        self.live = live;
        self.used -= freed;
        if freed > 0 {
            self.stretches.retain(|slot| self.live.has(self.entries[slot as usize]));
            self.cursor = 0; // reusing the lowest slots keeps the table short
        }
    }

    /// Fills in an entry that was read from the store, if it is live.
    pub(crate) fn load(&mut self, slot: u32, entry: Entry) {
        if slot < self.slots && self.live.has(entry) {
            self.used += 1;
            self.fill(slot, entry);
        }
    }

    /// Reserves free slots until `slots` has `count`, but looks at no more than `steps` slots. The caller has added
    /// `count` to `used`, so there are enough.
    pub(crate) fn reserve(&mut self, slots: &mut Vec<u32>, count: usize, steps: u32) {
        for _ in 0..steps {
            if slots.len() == count {
                return;
            }
            let slot = self.cursor;
            self.cursor = (slot + 1) % self.slots;
            if self.is_free(slot) {
                self.replace(slot, Entry { kind: Kind::Reserved, ..Entry::default() });
                slots.push(slot);
            }
        }
    }

    pub(crate) fn is_free(&self, slot: u32) -> bool {
        let entry = self.entry(slot);
        slot < self.slots && entry.kind != Kind::Reserved && !self.live.has(entry)
    }

    /// Has the blocks of the table name the entry of a reserved slot from now on. Readers find it only after
    /// [`Self::fill`].
    pub(crate) fn announce(&mut self, slot: u32, entry: StoredEntry) {
        self.announced.insert(slot, entry);
    }

    /// Withdraws what was announced for a slot, and returns it.
    pub(crate) fn take_announced(&mut self, slot: u32) -> Option<Entry> {
        self.announced.remove(&slot).map(|(entry, _)| entry)
    }

    /// True if a snapshot or a change set needs this entry.
    pub(crate) fn is_live(&self, entry: Entry) -> bool {
        self.live.has(entry)
    }

    /// Gives a reserved slot its entry. An entry that is not live frees the slot.
    pub(crate) fn fill(&mut self, slot: u32, entry: Entry) {
        self.replace(slot, entry);
        let span = if self.live.has(entry) { entry.span() } else { None };
        match span {
            Some(span) => *self.spans.entry(span).or_default() += 1,
            None => self.used -= 1,
        }
        if entry.kind == Kind::Stretch && self.live.has(entry) {
            self.stretches
                .insert(entry.chunks(), entry.last, slot)
                .into_iter()
                .for_each(|slot| self.free(slot));
        }
    }

    /// Frees the slot of a live stretch.
    fn free(&mut self, slot: u32) {
        let span = std::mem::take(&mut self.entries[slot as usize]).span().expect("a stretch has a span");
        *self.spans.entry(span).or_default() -= 1;
        self.used -= 1;
        self.replaced.push(slot);
    }

    pub(crate) fn entry(&self, slot: u32) -> Entry {
        self.entries.get(slot as usize).copied().unwrap_or_default()
    }

    /// All slots from this one on are free.
    pub(crate) fn end(&self) -> u32 {
        self.entries.len() as u32
    }

    /// The slot from which snapshot `number` reads `chunk`; `None` if the snapshot reads the live volume there.
    pub(crate) fn find(&self, chunk: u64, number: u32) -> Option<(u32, Kind)> {
        let mut entries = self.chain(chunk as u32).map(|slot| (slot, self.entries[slot as usize]));
        let spans = |e: &Entry| e.kind != Kind::Changes && (e.first..=e.last).contains(&number);
        let own = entries.find(|(_, e)| u64::from(e.chunk) == chunk && spans(e));
        own.map(|(slot, entry)| (slot, entry.kind))
            .or_else(|| Some((self.stretches.find(chunk, number)?, Kind::Stretch)))
    }

    /// The slot with a piece of change set `number`.
    pub(crate) fn find_piece(&self, piece: u32, number: u32) -> Option<u32> {
        let wanted = Entry { chunk: piece, first: number, last: number, kind: Kind::Changes, more: 0 };
        self.chain(piece).find(|slot| self.entries[*slot as usize] == wanted)
    }

    /// The entry that keeps `chunk` for all snapshots that still read it from the live volume, if there are any.
    pub(crate) fn entry_for(&self, chunk: u64, kind: Kind) -> Option<Entry> {
        let entries = self.chain(chunk as u32).map(|slot| self.entries[slot as usize]);
        let kept =
            entries.filter(|e| u64::from(e.chunk) == chunk && e.kind != Kind::Changes).map(|e| e.last).max();
        let first = self.first_above(kept.max(self.stretches.last_over(&(chunk..chunk + 1))))?;
        Some(Entry { chunk: chunk as u32, first, last: *self.live.snapshots.last()?, kind, more: 0 })
    }

    /// The entry for `chunks`, which lie in one zone and were zeroes after snapshot `last` was cut, if one is needed.
    pub(crate) fn stretch_for(&self, chunks: Range<u64>, last: u32) -> Option<Entry> {
        let chunks = self.stretches.joined(chunks, last);
        let first = self.first_above(self.stretches.last_over(&chunks)).filter(|first| *first <= last)?;
        let more = (chunks.end - chunks.start - 1) as u16;
        Some(Entry { chunk: chunks.start as u32, first, last, kind: Kind::Stretch, more })
    }

    fn first_above(&self, number: Option<u32>) -> Option<u32> {
        self.live.snapshots.iter().copied().find(|live| Some(*live) > number)
    }

    /// For each snapshot, the number of slots that it alone needs, and the number that it needs at all.
    pub(crate) fn usage(&self) -> BTreeMap<u32, (u32, u32)> {
        let numbers = &self.live.snapshots;
        let mut own = vec![0; numbers.len()];
        let mut steps = vec![0_i64; numbers.len() + 1];
        for (span, count) in self.spans.iter().filter(|(span, _)| !span.is_set) {
            let readers = self.live.within(*span);
            own[readers.start] += if readers.len() == 1 { *count } else { 0 };
            steps[readers.start] += i64::from(*count);
            steps[readers.end] -= i64::from(*count);
        }
        let kept = steps.into_iter().scan(0, |sum, step| Some(std::mem::replace(sum, *sum + step) + step));
        numbers.iter().copied().zip(own.into_iter().zip(kept.map(|kept| kept as u32))).collect()
    }

    /// The number of chunks that could not be read when they were to be kept for snapshot `number`.
    pub(crate) fn lost(&self, number: u32) -> u32 {
        let lost = Span { is_set: false, is_lost: true, first: 0, last: 0 };
        let spans = self.spans.range(lost..Span { is_set: true, is_lost: false, ..lost });
        spans.filter(|(span, _)| (span.first..=span.last).contains(&number)).map(|(_, count)| count).sum()
    }

    /// The bytes of the table's block with this number, for the store with the id `store`.
    pub(crate) fn encode_block(&self, block: u32, store: u64) -> Vec<u8> {
        let pages = BLOCK_ENTRIES / PAGE_ENTRIES;
        let mut out = Vec::with_capacity(pages as usize * PAGE_LEN);
        for page in block * pages..(block + 1) * pages {
            let at = out.len();
            out.extend(MAGIC);
            out.resize(at + PAGE_HEAD_LEN, 0);
            for slot in page * PAGE_ENTRIES..(page + 1) * PAGE_ENTRIES {
                let (Entry { chunk, first, last, kind, more }, hash) = match self.entry(slot) {
                    Entry { kind: Kind::Reserved, .. } => {
                        self.announced.get(&slot).copied().unwrap_or_default()
                    }
                    entry => (entry, None),
                };
                out.extend(
                    [chunk, first, last, hash.map_or(kind as u32 | u32::from(more) << 8, |hash| hash.0)]
                        .map(u32::to_le_bytes)
                        .as_flattened(),
                );
            }
            let crc = checksum(&out[at..], page, store);
            out[at + 4..at + 8].copy_from_slice(&crc.to_le_bytes());
        }
        out
    }
}

/// The checksum of a page. It covers the page's number and store, so that a page in the wrong place is damage.
fn checksum(bytes: &[u8], page: u32, store: u64) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&store.to_le_bytes());
    hasher.update(&page.to_le_bytes());
    hasher.update(&bytes[8..]);
    hasher.finalize()
}

/// True if the table's page with the number `page` was never written, or passes its checksum.
pub(crate) fn is_intact(bytes: &[u8; PAGE_LEN], page: u32, store: u64) -> bool {
    *bytes == [0; PAGE_LEN]
        || bytes[..4] == MAGIC && bytes[4..8] == checksum(bytes, page, store).to_le_bytes()
}

/// Makes a damaged page intact if one flipped bit is all that is wrong with it. Two intact pages differ in at least
/// four bits, because of their checksums, so no other page is as near.
pub(crate) fn correct_bit(bytes: &mut [u8; PAGE_LEN], page: u32, store: u64) {
    let head = u32::from_le_bytes(bytes.as_chunks().0[0]);
    let is_near = [0, u32::from_le_bytes(MAGIC)].iter().any(|right| (head ^ right).count_ones() <= 1);
    if !is_near || is_intact(bytes, page, store) {
        return;
    }
    for bit in 0..PAGE_LEN * 8 {
        bytes[bit / 8] ^= 1 << (bit % 8);
        if is_intact(bytes, page, store) {
            return;
        }
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}

/// The entries of the table's page with the number `page`; none if it was never written, and `None` if it is damaged.
#[must_use]
pub fn decode_page(bytes: &[u8; PAGE_LEN], page: u32, store: u64) -> Option<Vec<StoredEntry>> {
    if *bytes == [0; PAGE_LEN] {
        return Some(Vec::new());
    }
    if !is_intact(bytes, page, store) {
        return None;
    }
    let entry = |fields: &[[u8; 4]; 4]| {
        let [chunk, first, last, kind] = fields.map(u32::from_le_bytes);
        let hash = (kind & PROVISIONAL != 0).then_some(ContentHash(kind));
        let kinds = [Kind::Free, Kind::Content, Kind::Zeroes, Kind::Unreadable, Kind::Changes, Kind::Stretch];
        let (kind, more) = match hash {
            Some(_) => (Kind::Content, 0),
            None => (*kinds.get(kind as usize & 0xff)?, u16::try_from(kind >> 8).ok()?),
        };
        let more_max =
            if kind == Kind::Stretch { ZONE_CHUNKS - 1 - u64::from(chunk) % ZONE_CHUNKS } else { 0 };
        (first <= last && u64::from(more) <= more_max)
            .then_some((Entry { chunk, first, last, kind, more }, hash))
    };
    bytes[PAGE_HEAD_LEN..].as_chunks::<4>().0.as_chunks::<4>().0.iter().map(entry).collect()
}
