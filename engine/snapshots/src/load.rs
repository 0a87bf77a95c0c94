//! What a new copier does first: it reads the catalog and the table, and goes on with a rollback.
//!
//! What it reads may come from a write that the last primary left unanswered, and that a power loss would take away
//! again. So it flushes before it relies on anything [P5].

use std::collections::VecDeque;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::{Holder, StoreHold};

use crate::catalog::Catalog;
use crate::interface::{Notice, Output, PointKind};
use crate::layout::{BLOCK, BLOCK_ENTRIES};
use crate::mend::{UNREADABLE, sections};
use crate::state::{Action, Loaded, Work};
use crate::table::{ContentHash, Entry, Kind, PAGE_ENTRIES, PAGE_LEN, decode_page};
use crate::tasks::Shared;

/// The number of sections of the table that are read at one time.
const SECTIONS_AHEAD: usize = 8;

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
        self.screen().await;
        let catalog = self.read_catalog().await;
        self.settle().await;
        // If the catalog names no snapshot, clients need not wait for the table.
        self.with(|state| {
            state.layout.chunk = catalog.chunk.into();
            state.next_number = catalog.next_number;
            state.loaded = Loaded::Catalog;
            state.table.resize(state.layout.slots());
            state.follow_points();
        });
        // Only snapshots are worth a wait.
        let may_wait = catalog.snapshots().next().is_some();
        let Found { damaged, is_page_lost, provisional } = self.read_table(may_wait).await;
        for (slot, entry, hash) in &provisional {
            let kind = self.judge(*slot, *entry, *hash).await;
            self.with(|state| state.table.load(*slot, Entry { kind, ..*entry }));
        }
        self.with(|state| state.actions.push_back(Action::RelaxHold(StoreHold::Nothing)));
        self.settle().await;
        if is_page_lost {
            self.drop_snapshots().await;
        }
        // The verdict on a provisional entry is stored before a write can change its chunk or its slot.
        self.write_entries(damaged.into_iter().chain(provisional.iter().map(|(slot, ..)| *slot))).await;
        self.with(|state| {
            state.loaded = Loaded::All;
            state.searching_since = None;
        });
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

    /// Reads the catalog, and makes the older or damaged copy equal to the other.
    async fn read_catalog(&self) -> Catalog {
        let copies = self.find_catalog(None, true).await;
        if copies.is_lost() {
            self.damage(
                "both copies of the list of snapshots are damaged, so all snapshots and bookmarks are lost"
                    .into(),
            );
        }
        let catalog = self.with(|state| {
            let empty = || Catalog::empty(state.layout.chunk as u32);
            state.catalog = copies.newest().cloned().unwrap_or_else(empty);
            state.catalog.clone()
        });
        if copies.found[0] != copies.found[1] || copies.is_lost() {
            self.settle().await;
            for copy in [0, 1].into_iter().filter(|copy| copies.found[*copy].as_ref() != Some(&catalog)) {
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
        let offset = u64::from(entry.chunk) * layout.chunk;
        loop {
            let others = self.others().await;
            let in_slot = is_whole(self.read(layout.slot(slot), layout.chunk).await);
            if in_slot == Some(true) || mutated(Mutation::ProvisionalEntryTrusted) {
                return Kind::Content;
            }
            let in_volume = is_whole(self.read(offset, layout.chunk.min(size.saturating_sub(offset))).await);
            match (in_slot, in_volume) {
                (_, Some(true)) => return Kind::Free,
                // The write has started, so the slot was stable. It may become readable again.
                (None, Some(false)) => return Kind::Content,
                _ => {}
            }
            let mut has_read_failed = in_volume.is_none();
            for node in &others.nodes {
                let theirs =
                    self.read_copy(Some(Holder::Other(*node)), layout.slot(slot), layout.chunk).await;
                has_read_failed |= theirs.is_none();
                if let Some(content) = theirs.filter(|content| ContentHash::of(content) == hash) {
                    self.write_slots([(slot, &content[..])].into_iter(), true).await;
                    return Kind::Content;
                }
            }
            if !self.look_again(&others, has_read_failed).await {
                return Kind::Unreadable;
            }
        }
    }

    /// Reads the table, and loads its entries except the provisional ones.
    async fn read_table(&self, may_wait: bool) -> Found {
        let (layout, slots) = self.with(|state| (state.layout, state.table.slots));
        let ask =
            |(block, count)| (block, count, self.ask(layout.table_block(block), Work::Read(count * BLOCK)));
        let mut sections = sections(slots).map(ask);
        let mut ahead: VecDeque<_> = sections.by_ref().take(SECTIONS_AHEAD).collect();
        let mut found = Found::default();
        while let Some((first_block, count, asked)) = ahead.pop_front() {
            ahead.extend(sections.next());
            let unreadable = || vec![UNREADABLE; (count * BLOCK) as usize];
            let mut bytes = self.bytes(asked).await.unwrap_or_else(unreadable);
            for (block, bytes) in (first_block..).zip(bytes.chunks_mut(BLOCK as usize)) {
                if self.mend_block(block, bytes, None, may_wait).await {
                    found.damaged.push(block * BLOCK_ENTRIES);
                }
            }
            let first = first_block * BLOCK_ENTRIES;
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
                        let hash = if slot < slots && state.table.is_live(entry) { hash } else { None };
                        match hash {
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
