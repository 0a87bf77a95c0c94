//! What a new copier does first: it reads the catalog and the table, and goes on with a rollback.
//!
//! What it reads may come from a write that the last primary left unanswered, and that a power loss would take away
//! again. So it flushes before it relies on anything [P5].

use std::collections::VecDeque;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::zeroes::is_zero;

use crate::catalog::Catalog;
use crate::interface::{Notice, Output, PointKind};
use crate::layout::{BLOCK, BLOCK_ENTRIES, Layout, SECTION_SLOTS};
use crate::state::{Loaded, Work};
use crate::table::{ContentHash, Entry, Kind, PAGE_ENTRIES, PAGE_LEN, decode_page};
use crate::tasks::Shared;

/// The number of sections of the table that are read at one time.
const SECTIONS_AHEAD: usize = 8;

impl Shared {
    /// The first task of a session.
    pub(crate) async fn load(self) {
        let catalog = self.read_catalog().await;
        self.settle().await;
        // If the catalog names no snapshot, clients need not wait for the table.
        self.with(|state| {
            (state.layout.chunk, state.next_number) = (catalog.chunk.into(), catalog.next_number);
            state.loaded = Loaded::Catalog;
            state.table.resize(state.layout.slots());
            state.follow_points();
        });
        let (damaged, provisional) = self.read_table().await;
        for (slot, entry, hash) in &provisional {
            let kind = self.judge(*slot, *entry, *hash).await;
            self.with(|state| state.table.load(*slot, Entry { kind, ..*entry }));
        }
        self.settle().await;
        if !damaged.is_empty() {
            self.drop_snapshots().await;
        }
        // The verdict on a provisional entry is stored before a write can change its chunk or its slot.
        self.write_entries(damaged.into_iter().chain(provisional.iter().map(|(slot, ..)| *slot))).await;
        self.with(|state| state.loaded = Loaded::All);
        self.roll_back().await;
    }

    async fn settle(&self) {
        if !mutated(Mutation::P5) {
            self.flush().await;
        }
    }

    pub(crate) fn damage(&self, text: String) {
        self.with(|state| state.output(Output::Notice(Notice::Damaged(text))));
    }

    /// Reads both copies of the catalog, and makes the older or damaged copy equal to the other.
    async fn read_catalog(&self) -> Catalog {
        let (store, empty) = self.with(|state| (state.layout.store.id, state.catalog.clone()));
        let (mut copies, mut is_blank) = ([None, None], [false; 2]);
        for (copy, found) in copies.iter_mut().enumerate() {
            let mut bytes = self.read(Layout::catalog(copy), BLOCK).await;
            is_blank[copy] = bytes.as_deref().is_some_and(is_zero);
            if let Some(len) = bytes.as_deref().map(Catalog::len_of).filter(|len| *len > BLOCK) {
                bytes = self.read(Layout::catalog(copy), len).await;
            }
            *found = bytes.and_then(|bytes| Catalog::decode(&bytes, store));
        }
        let newest = copies.iter().flatten().max_by_key(|catalog| catalog.sequence).cloned();
        // The second copy is blank until the first catalog has been written whole.
        if newest.is_none() && !is_blank[1] {
            self.damage(
                "both copies of the list of snapshots are damaged, so all snapshots and bookmarks are lost"
                    .into(),
            );
        }
        let catalog = newest.unwrap_or(empty);
        // If a write fails from here on, the store is not given up in the middle of a rollback [P8].
        self.with(|state| state.catalog = catalog.clone());
        if is_blank != [true; 2] && copies[0] != copies[1] || copies == [None, None] && !is_blank[1] {
            self.settle().await;
            for copy in [0, 1].into_iter().filter(|copy| copies[*copy].as_ref() != Some(&catalog)) {
                self.write_catalog(&catalog, copy).await;
            }
        }
        catalog
    }

    /// What the slot of a provisional entry holds. If the copy was cut short, its write has not started, so the live
    /// volume still has the chunk [P3].
    async fn judge(&self, slot: u32, entry: Entry, hash: ContentHash) -> Kind {
        let (layout, size) = self.with(|state| (state.layout, state.view.volume_size));
        let is_whole = |bytes: Option<Vec<u8>>| bytes.map(|bytes| ContentHash::of(&bytes) == hash);
        let in_slot = is_whole(self.read(layout.slot(slot), layout.chunk).await);
        if in_slot == Some(true) || mutated(Mutation::ProvisionalEntryTrusted) {
            return Kind::Content;
        }
        let offset = u64::from(entry.chunk) * layout.chunk;
        match (in_slot, is_whole(self.read(offset, layout.chunk.min(size.saturating_sub(offset))).await)) {
            (_, Some(true)) => Kind::Free,
            // The write has started, so the slot was stable. It may become readable again.
            (None, Some(false)) => Kind::Content,
            _ => Kind::Unreadable,
        }
    }

    /// Reads the table. Returns a slot of each page that is damaged, and the provisional entries that are live. These
    /// entries are not loaded.
    async fn read_table(&self) -> (Vec<u32>, Vec<(u32, Entry, ContentHash)>) {
        let (layout, slots) = self.with(|state| (state.layout, state.table.slots));
        let blocks_from = |first: u32| SECTION_SLOTS.min(slots - first).div_ceil(BLOCK_ENTRIES);
        let ask = |first| {
            self.ask(
                layout.table_block(first / BLOCK_ENTRIES),
                Work::Read(u64::from(blocks_from(first)) * BLOCK),
            )
        };
        let mut sections = (0..slots).step_by(SECTION_SLOTS as usize).map(|first| (first, ask(first)));
        let mut ahead: VecDeque<_> = sections.by_ref().take(SECTIONS_AHEAD).collect();
        let (mut damaged, mut provisional) = (Vec::new(), Vec::new());
        while let Some((first, asked)) = ahead.pop_front() {
            ahead.extend(sections.next());
            let unreadable = || vec![0xff; blocks_from(first) as usize * BLOCK as usize];
            let bytes = self.bytes(asked).await.unwrap_or_else(unreadable);
            self.with(|state| {
                for (page, bytes) in (first / PAGE_ENTRIES..).zip(bytes.as_chunks::<PAGE_LEN>().0) {
                    let entries = decode_page(bytes, page, layout.store.id);
                    if entries.is_none() && !mutated(Mutation::P14) {
                        damaged.push(page * PAGE_ENTRIES);
                    }
                    for (slot, (entry, hash)) in (page * PAGE_ENTRIES..).zip(entries.unwrap_or_default()) {
                        // An entry may span a point that never reached the catalog. No later point may take its
                        // number [P6].
                        if !mutated(Mutation::P6) {
                            state.next_number = state.next_number.max(entry.last.saturating_add(1));
                        }
                        match hash.filter(|_| slot < slots && state.table.is_live(entry)) {
                            Some(hash) => provisional.push((slot, entry, hash)),
                            None => state.table.load(slot, entry),
                        }
                    }
                }
            });
            self.breathe().await;
        }
        (damaged, provisional)
    }

    /// Makes all snapshots bookmarks, because any of them may have had a chunk in a damaged page [P14].
    async fn drop_snapshots(&self) {
        let lost = self.commit(|_, catalog| {
            let names: Vec<String> = catalog.snapshots().map(|record| record.point.name.clone()).collect();
            let snapshots =
                catalog.records.iter_mut().filter(|record| record.point.kind == PointKind::Snapshot);
            snapshots.for_each(|record| record.point.kind = PointKind::Evicted);
            Some(names).filter(|names| !names.is_empty())
        });
        if let Some(names) = lost.await {
            self.damage(format!(
                "the snapshot space is damaged, so only bookmarks remain of {}",
                names.join(", ")
            ));
        }
    }
}
