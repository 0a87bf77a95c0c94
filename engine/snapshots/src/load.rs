//! What a new copier does first: it reads the catalog and the table, and goes on with a rollback.
//!
//! What it reads may come from a write that the last primary left unanswered, and that a power loss would take away
//! again. So it flushes before it relies on anything [P5].

use std::collections::VecDeque;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{ByteRange, Nanos};
use blkrepl_core::zeroes::is_zero;

use crate::catalog::{CATALOG_LEN_MAX, Catalog};
use crate::elsewhere::{AWAY_TIMEOUT, Search};
use crate::interface::{Notice, Output, PointKind};
use crate::layout::{BLOCK, BLOCK_ENTRIES, Layout, SECTION_SLOTS};
use crate::state::{Loaded, Work};
use crate::table::{ContentHash, Entry, Kind, PAGE_ENTRIES, PAGE_LEN, decode_page, is_intact};
use crate::tasks::Shared;

/// The number of sections of the table that are read at one time.
const SECTIONS_AHEAD: usize = 8;
/// The pages in one block of the table.
const BLOCK_PAGES: u32 = BLOCK_ENTRIES / PAGE_ENTRIES;

/// What a new copier has found in the table, beside the entries that it has loaded.
#[derive(Default)]
struct Found {
    /// A slot of each block that has to be written again, because a page of it was damaged on this replica.
    damaged: Vec<u32>,
    /// No replica has one of these pages.
    is_page_lost: bool,
    /// The provisional entries that are live.
    provisional: Vec<(u32, Entry, ContentHash)>,
}

impl Shared {
    /// The first task of a session.
    pub(crate) async fn load(self) {
        let until = self.now().after(AWAY_TIMEOUT);
        let catalog = self.read_catalog(until).await;
        self.settle().await;
        // If the catalog names no snapshot, clients need not wait for the table.
        self.with(|state| {
            (state.layout.chunk, state.next_number) = (catalog.chunk.into(), catalog.next_number);
            state.loaded = Loaded::Catalog;
            state.table.resize(state.layout.slots());
            state.follow_points();
        });
        // Only snapshots are worth a wait.
        let until = if catalog.snapshots().next().is_some() { until } else { Nanos(0) };
        let Found { damaged, is_page_lost, provisional } = self.read_table(until).await;
        for (slot, entry, hash) in &provisional {
            let kind = self.judge(*slot, *entry, *hash).await;
            self.with(|state| state.table.load(*slot, Entry { kind, ..*entry }));
        }
        self.settle().await;
        if is_page_lost {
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

    /// Both copies of the catalog, whether each is blank, and whether one is unreadable.
    async fn read_copies(&self, store: u64) -> ([Option<Catalog>; 2], [bool; 2], bool) {
        let (mut copies, mut is_blank, mut is_unreadable) = ([None, None], [false; 2], false);
        for (copy, found) in copies.iter_mut().enumerate() {
            let mut bytes = self.read(Layout::catalog(copy), BLOCK).await;
            is_blank[copy] = bytes.as_deref().is_some_and(is_zero);
            if let Some(len) = bytes.as_deref().map(Catalog::len_of).filter(|len| *len > BLOCK) {
                bytes = self.read(Layout::catalog(copy), len).await;
            }
            is_unreadable |= bytes.is_none();
            *found = bytes.and_then(|bytes| Catalog::decode(&bytes, store));
        }
        (copies, is_blank, is_unreadable)
    }

    /// Reads the catalog, and makes the older or damaged copy equal to the other. Waits for no replica after `until`.
    async fn read_catalog(&self, until: Nanos) -> Catalog {
        let (store, empty) = self.with(|state| (state.layout.store.id, state.catalog.clone()));
        let places =
            [0, 1].map(|copy| ByteRange { offset: Layout::catalog(copy), len: CATALOG_LEN_MAX as u64 });
        let mut search = Search::new(until);
        let (copies, is_blank) = loop {
            let (copies, is_blank, is_unreadable) = self.read_copies(store).await;
            let is_lost = copies == [None, None] && !is_blank[1];
            if !is_lost || !self.try_elsewhere(&mut search, &places, is_unreadable).await {
                break (copies, is_blank);
            }
        };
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
        let (place, offset) = (
            ByteRange { offset: layout.slot(slot), len: layout.chunk },
            u64::from(entry.chunk) * layout.chunk,
        );
        let mut search = Search::new(Nanos(0));
        loop {
            let in_slot = is_whole(self.read(place.offset, place.len).await);
            if in_slot == Some(true) || mutated(Mutation::ProvisionalEntryTrusted) {
                return Kind::Content;
            }
            match (in_slot, is_whole(self.read(offset, layout.chunk.min(size.saturating_sub(offset))).await))
            {
                (_, Some(true)) => return Kind::Free,
                // The write has started, so the slot was stable. It may become readable again.
                (None, Some(false)) => return Kind::Content,
                _ if self.try_elsewhere(&mut search, &[place], false).await => {}
                _ => return Kind::Unreadable,
            }
        }
    }

    /// Replaces each damaged page in `bytes`, which are a block of the table, by that of a replica which has it whole.
    async fn mend_block(&self, block: u32, bytes: &mut [u8], until: Nanos) {
        let layout = self.with(|state| state.layout);
        let (place, mut search) =
            (ByteRange { offset: layout.table_block(block), len: BLOCK }, Search::new(until));
        let is_whole = |page: u32, bytes: &[u8; PAGE_LEN]| is_intact(bytes, page, layout.store.id);
        loop {
            let (read, mut is_mended) = (self.read(place.offset, place.len).await, true);
            let mut others = read.iter().flat_map(|read| read.as_chunks::<PAGE_LEN>().0);
            for (page, own) in (block * BLOCK_PAGES..).zip(bytes.as_chunks_mut::<PAGE_LEN>().0) {
                if let Some(other) = others.next().filter(|_| !is_whole(page, own)) {
                    *own = *other;
                }
                is_mended &= is_whole(page, own);
            }
            if is_mended || !self.try_elsewhere(&mut search, &[place], read.is_none()).await {
                return;
            }
        }
    }

    /// Reads the table, and loads its entries except the provisional ones. Waits for no replica after `until`.
    async fn read_table(&self, until: Nanos) -> Found {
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
        let mut found = Found::default();
        while let Some((first, asked)) = ahead.pop_front() {
            ahead.extend(sections.next());
            let unreadable = || vec![0xff; blocks_from(first) as usize * BLOCK as usize];
            let read = self.bytes(asked).await;
            let (was_read, mut bytes) = (read.is_some(), read.unwrap_or_else(unreadable));
            for (block, bytes) in (first / BLOCK_ENTRIES..).zip(bytes.chunks_mut(BLOCK as usize)) {
                let is_whole = |bytes: &[u8]| {
                    let mut pages = (block * BLOCK_PAGES..).zip(bytes.as_chunks::<PAGE_LEN>().0);
                    pages.all(|(page, bytes)| is_intact(bytes, page, layout.store.id))
                };
                if !is_whole(bytes) {
                    self.mend_block(block, bytes, until).await;
                    // One block that cannot be read fails the read of its whole section.
                    found.damaged.extend(was_read.then_some(block * BLOCK_ENTRIES));
                }
            }
            self.with(|state| {
                for (page, bytes) in (first / PAGE_ENTRIES..).zip(bytes.as_chunks::<PAGE_LEN>().0) {
                    let entries = decode_page(bytes, page, layout.store.id);
                    if entries.is_none() && !mutated(Mutation::P14) {
                        found.is_page_lost = true;
                        found.damaged.push(page * PAGE_ENTRIES);
                    }
                    for (slot, (entry, hash)) in (page * PAGE_ENTRIES..).zip(entries.unwrap_or_default()) {
                        // An entry may span a point that never reached the catalog. No later point may take its
                        // number [P6].
                        if !mutated(Mutation::P6) {
                            state.next_number = state.next_number.max(entry.last.saturating_add(1));
                        }
                        match hash.filter(|_| slot < slots && state.table.is_live(entry)) {
                            Some(hash) => found.provisional.push((slot, entry, hash)),
                            None => state.table.load(slot, entry),
                        }
                    }
                }
            });
            self.breathe().await;
        }
        found
    }

    /// Makes all snapshots bookmarks, because any of them may have had a chunk in a lost page [P14].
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
