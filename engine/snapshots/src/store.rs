//! The writes to the store: slots, the table and the catalog. Each is stable on every member when it returns,
//! unless it serves only the transient point.

use std::collections::BTreeSet;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::StoreHold;

use crate::catalog::Catalog;
use crate::interface::{Notice, Output};
use crate::layout::{BLOCK, BLOCK_ENTRIES, Layout, SECTION_SLOTS};
use crate::state::{Action, State, Work};
use crate::tasks::{Asked, Shared};

/// The most slots that are searched for free ones before the clients are served again.
const SEARCH_STEPS_MAX: u32 = 1 << 16;
/// The slots that are primed at one time, in bytes.
const PRIME_LEN: u64 = 512 << 10;
/// The longest write to adjacent slots, in bytes.
const WRITE_LEN_MAX: usize = 1 << 20;

impl Shared {
    /// Has the store given up, and never returns: the session ends with the store. Until a rollback has ended, the
    /// store stays and so does the volume's refusal of clients, because they would get half of the rollback [P8].
    pub(crate) async fn give_up<R>(&self) -> R {
        if !self.with(|state| std::mem::replace(&mut state.is_broken, true)) {
            self.with(|state| state.actions.push_back(Action::RelaxHold(StoreHold::Nothing)));
            self.until(|state| state.catalog.rollback.is_none().then_some(())).await;
            self.with(|state| {
                state.actions.extend([Action::GiveUp, Action::Output(Output::Notice(Notice::GivenUp))])
            });
        }
        std::future::pending().await
    }

    /// Waits for writes to the store. An error is final, because the session has repeated the write for a while.
    pub(crate) async fn stored(&self, writes: impl IntoIterator<Item = Asked>) {
        for write in writes {
            if self.reply(write).await.is_err() {
                self.give_up::<()>().await;
            }
        }
    }

    pub(crate) async fn flush(&self) {
        self.stored([self.ask(0, Work::Flush)]).await;
    }

    /// Reserves `count` slots. The caller has just seen that so many are free.
    pub(crate) async fn reserve(&self, count: usize) -> Vec<u32> {
        let mut slots = Vec::with_capacity(count);
        self.with(|state| state.table.used += count as u32);
        loop {
            self.with(|state| state.table.reserve(&mut slots, count, SEARCH_STEPS_MAX));
            if slots.len() == count {
                return slots;
            }
            self.breathe().await;
        }
    }

    /// Writes the content of slots, which is padded with zeroes.
    pub(crate) async fn write_slots<'a>(&self, contents: impl Iterator<Item = (u32, &'a [u8])>, fua: bool) {
        let layout = self.with(|state| state.layout);
        let mut writes: Vec<(u64, Vec<u8>)> = Vec::new();
        for (slot, content) in contents {
            let offset = layout.slot(slot);
            let goes_on = |(at, bytes): &(u64, Vec<u8>)| {
                at + bytes.len() as u64 == offset && bytes.len() < WRITE_LEN_MAX
            };
            if !writes.last().is_some_and(goes_on) {
                writes.push((offset, Vec::new()));
            }
            let (_, bytes) = writes.last_mut().expect("a write was just begun");
            bytes.extend_from_slice(content);
            bytes.resize(bytes.len().next_multiple_of(layout.chunk as usize), 0);
        }
        let asked = writes.into_iter().map(|(offset, bytes)| self.ask(offset, Work::Write { bytes, fua }));
        self.stored(asked.collect::<Vec<_>>()).await;
    }

    /// Writes the blocks of the table that have the entries of `slots`.
    pub(crate) async fn write_entries(&self, slots: impl IntoIterator<Item = u32>) {
        self.stored(self.ask_entries(slots)).await;
    }

    /// Begins these writes, and those that confirm provisional entries or clear replaced ones. The core keeps two
    /// writes of one block in order, and the later write has the entries of the earlier one.
    pub(crate) fn ask_entries(&self, slots: impl IntoIterator<Item = u32>) -> Vec<Asked> {
        let mut blocks: BTreeSet<u32> = self.with(|state| std::mem::take(&mut state.unconfirmed));
        let replaced = self.with(|state| std::mem::take(&mut state.table.replaced));
        blocks.extend(slots.into_iter().chain(replaced).map(|slot| slot / BLOCK_ENTRIES));
        let ask = |block| {
            let encoded =
                |s: &mut State| (s.layout.table_block(block), s.table.encode_block(block, s.layout.store.id));
            let (offset, bytes) = self.with(encoded);
            self.ask(offset, Work::Write { bytes, fua: !mutated(Mutation::P3) })
        };
        blocks.into_iter().map(ask).collect()
    }

    /// Writes zeroes to the slots that will be used next, if they may never have been written. A file system has to
    /// commit its own metadata with the first write to reserved space, and now does that once for many small copies.
    pub(crate) async fn prime_slots(&self) {
        let range = self.with(|state| {
            let end = state.table.end();
            let slots = state.table.slots;
            let count = ((PRIME_LEN / state.layout.chunk) as u32).min(slots / 16);
            let from = state.primed.max(end);
            let until = (from + count).min(slots).min((from + 1).next_multiple_of(SECTION_SLOTS));
            (from < end + count / 2 && from < until).then(|| {
                state.primed = until;
                (state.layout.slot(from), u64::from(until - from) * state.layout.chunk)
            })
        });
        // A task that reserves one of these slots later writes it later.
        let zeroes =
            |(offset, len)| self.ask(offset, Work::Write { bytes: vec![0; len as usize], fua: true });
        self.stored(range.map(zeroes)).await;
    }

    /// Overwrites the bad blocks of free slots, which would otherwise count as bad until the slots are used again.
    pub(crate) async fn mend_free_slots(self) {
        // A task that reserves one of these slots later writes it later.
        let zeroes = |offset| self.ask(offset, Work::Write { bytes: vec![0; BLOCK as usize], fua: true });
        for write in Vec::from_iter(self.with(|state| state.free_bad()).into_iter().map(zeroes)) {
            let _stays_bad = self.reply(write).await;
        }
    }

    pub(crate) async fn write_catalog(&self, catalog: &Catalog, copy: usize) {
        let bytes = catalog.encode(self.with(|state| state.layout.store.id));
        self.stored([self.ask(Layout::catalog(copy), Work::Write { bytes, fua: true })]).await;
    }

    /// Changes the catalog, unless `change` returns `None` when its turn has come. The change takes effect when both
    /// copies have it. Until then the slots of a dropped snapshot stay in use, and its chunks are copied [P4].
    pub(crate) async fn commit<R>(
        &self,
        change: impl FnOnce(&State, &mut Catalog) -> Option<R>,
    ) -> Option<R> {
        self.until(|state| (!state.is_committing).then_some(())).await;
        let (catalog, result) = self.with(|state| {
            let mut catalog = state.catalog.clone();
            let result = change(state, &mut catalog)?;
            catalog.sequence += 1;
            catalog.next_number = state.next_number;
            state.is_committing = true;
            if mutated(Mutation::P4) {
                state.catalog = catalog.clone();
                state.follow_points();
            }
            Some((catalog, result))
        })?;
        // One copy after the other, so that a torn write leaves one whole.
        for copy in [0, 1] {
            self.write_catalog(&catalog, copy).await;
        }
        self.with(|state| {
            state.catalog = catalog;
            state.is_committing = false;
            state.follow_points();
        });
        Some(result)
    }
}
