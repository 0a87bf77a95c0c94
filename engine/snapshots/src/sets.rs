//! Reads the change map, and reads and writes the change sets in the store.
//!
//! A change set may have 33 MiB for each TiB of volume, so all of this goes in slices, between which clients are
//! served.

use crate::catalog::StoredSet;
use crate::change_set::ChangeSet;
use crate::layout::BLOCK;
use crate::table::{Entry, Kind};
use crate::tasks::Shared;

/// The most runs of the change map that are read at a time.
pub(crate) const RUNS_PER_SLICE: usize = 1 << 15;
/// The most pages of a change set that are encoded or decoded at a time.
const PAGES_PER_SLICE: u32 = 64;
/// The most slots of a change set that are written at a time.
const SLOTS_PER_SLICE: usize = 64;

impl Shared {
    /// The change map. Only its first slice is as of this instant; the others may have later writes, too.
    pub(crate) async fn change_map(&self) -> ChangeSet {
        let mut set = ChangeSet::default();
        let mut from = 0;
        loop {
            let runs = self.changes(from).await;
            runs.iter().for_each(|run| set.insert(*run));
            let Some(last) = runs.get(RUNS_PER_SLICE - 1) else { return set };
            from = last.start + last.count;
            self.breathe().await;
        }
    }

    /// `set` together with the sets in the store; `None`, which stands for all blocks, if one of these is unknown or
    /// damaged [P14].
    pub(crate) async fn union(&self, mut set: ChangeSet, stored: &[Option<StoredSet>]) -> Option<ChangeSet> {
        for stored in stored.iter().copied().collect::<Option<Vec<_>>>()? {
            let bytes = self.read_set(stored).await?;
            let mut rest = &bytes[..];
            let blocks = self.with(|state| state.view.volume_size / BLOCK);
            for page in 1.. {
                if rest.is_empty() {
                    break;
                }
                rest = set.decode_page(rest, blocks)?;
                if page % PAGES_PER_SLICE == 0 {
                    self.breathe().await;
                }
            }
        }
        Some(set)
    }

    async fn read_set(&self, stored: StoredSet) -> Option<Vec<u8>> {
        let layout = self.with(|state| state.layout);
        let mut bytes = Vec::new();
        let mut crc = crc32fast::Hasher::new();
        for piece in 0..u32::try_from(stored.len.div_ceil(layout.chunk)).ok()? {
            let slot = self.with(|state| state.table.find_piece(piece, stored.number))?;
            let len = layout.chunk.min(stored.len - bytes.len() as u64);
            let content = self.read(layout.slot(slot), len).await?;
            crc.update(&content);
            bytes.extend(content);
        }
        (crc.finalize() == stored.crc).then_some(bytes)
    }

    /// Writes a change set. Its slots are kept until `new_set` is cleared. `None` if there is no room for it.
    pub(crate) async fn write_set(&self, set: &ChangeSet) -> Option<StoredSet> {
        let mut bytes = Vec::new();
        let mut from = 0;
        let mut blocks = 0;
        for page in 1.. {
            let Some((next, count)) = set.encode_page(from, &mut bytes) else { break };
            from = next;
            blocks += count;
            if page % PAGES_PER_SLICE == 0 {
                self.breathe().await;
            }
        }
        let chunk_len = self.with(|state| state.layout.chunk as usize);
        let count = bytes.len().div_ceil(chunk_len);
        let number = self.with(|state| {
            let fits = state.table.used as usize + count <= state.table.slots as usize;
            let number = state.take_number();
            state.new_set = if fits { number } else { None };
            state.follow_points();
            state.new_set
        })?;
        let slots = self.reserve(count).await;
        let mut crc = crc32fast::Hasher::new();
        for (slots, bytes) in slots.chunks(SLOTS_PER_SLICE).zip(bytes.chunks(SLOTS_PER_SLICE * chunk_len)) {
            crc.update(bytes);
            self.write_slots(slots.iter().copied().zip(bytes.chunks(chunk_len)), true).await;
        }
        self.with(|state| {
            for (chunk, slot) in (0..).zip(&slots) {
                state
                    .table
                    .fill(*slot, Entry { chunk, first: number, last: number, kind: Kind::Changes, more: 0 });
            }
        });
        self.write_entries(slots).await;
        Some(StoredSet { number, crc: crc.finalize(), len: bytes.len() as u64, blocks })
    }
}
