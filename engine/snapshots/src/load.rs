//! What a new copier does first: it reads the catalog and the table, and goes on with a rollback.
//!
//! What it reads may come from a write that the last primary left unanswered, and that a power loss would take away
//! again. So it flushes before it relies on anything [P5].

use std::collections::VecDeque;

use blkrepl_core::mutation::{Mutation, mutated};

use crate::catalog::Catalog;
use crate::interface::{Notice, Output, PointKind};
use crate::keep::is_zero;
use crate::layout::{BLOCK, BLOCK_ENTRIES, Layout, SECTION_SLOTS};
use crate::state::{Loaded, Work};
use crate::table::{PAGE_ENTRIES, PAGE_LEN, decode_page};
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
            (state.catalog, state.loaded) = (catalog, Loaded::Catalog);
            state.table.resize(state.layout.slots());
            state.follow_points();
        });
        let damaged = self.read_table().await;
        self.settle().await;
        if !damaged.is_empty() {
            self.drop_snapshots().await;
            self.write_entries(damaged).await;
        }
        self.with(|state| state.loaded = Loaded::All);
        self.roll_back().await;
    }

    async fn settle(&self) {
        if !mutated(Mutation::P5) {
            self.flush().await;
        }
    }

    fn damage(&self, text: String) {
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
        if is_blank != [true; 2] && copies[0] != copies[1] || copies == [None, None] && !is_blank[1] {
            self.settle().await;
            for copy in [0, 1].into_iter().filter(|copy| copies[*copy].as_ref() != Some(&catalog)) {
                self.write_catalog(&catalog, copy).await;
            }
        }
        catalog
    }

    /// Reads the table. Returns a slot of each page that is damaged.
    async fn read_table(&self) -> Vec<u32> {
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
        let mut damaged = Vec::new();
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
                    for (slot, entry) in (page * PAGE_ENTRIES..).zip(entries.unwrap_or_default()) {
                        // An entry may span a point that never reached the catalog. No later point may take its
                        // number [P6].
                        if !mutated(Mutation::P6) {
                            state.next_number = state.next_number.max(entry.last.saturating_add(1));
                        }
                        state.table.load(slot, entry);
                    }
                }
            });
            self.breathe().await;
        }
        damaged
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
