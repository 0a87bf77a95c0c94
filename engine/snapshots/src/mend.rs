//! Puts a good catalog and table together from the copies that the replicas have [P14].
//!
//! A new copier first *screens* its own copy, while the core copies nothing of the store to another replica. Then it
//! reads the store in the ordinary way. That read may still fail, and only then does the copier wait for a replica.

use blkrepl_core::replica::{Holder, StoreHold};
use blkrepl_core::types::NodeId;
use blkrepl_core::zeroes::is_zero;

use crate::catalog::Catalog;
use crate::layout::{BLOCK, BLOCK_ENTRIES, Layout, SECTION_SLOTS};
use crate::state::{Action, Work};
use crate::table::{PAGE_ENTRIES, PAGE_LEN, correct_bit, is_intact};
use crate::tasks::Shared;

/// The pages in one block of the table.
const BLOCK_PAGES: u32 = BLOCK_ENTRIES / PAGE_ENTRIES;
/// Stands for the bytes that cannot be read. No page of these bytes is intact.
pub(crate) const UNREADABLE: u8 = 0xff;

/// The two copies of the catalog, as one replica has them.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    pub(crate) found: [Option<Catalog>; 2],
    pub(crate) is_blank: [bool; 2],
    has_read_failed: bool,
}

impl Copies {
    pub(crate) fn newest(&self) -> Option<&Catalog> {
        self.found.iter().flatten().max_by_key(|catalog| catalog.sequence)
    }

    /// The second copy is blank until the first catalog has been written whole.
    pub(crate) fn is_lost(&self) -> bool {
        self.newest().is_none() && !self.is_blank[1]
    }
}

/// True if all pages in `bytes`, which are this block of the table, are intact.
pub(crate) fn is_whole(bytes: &[u8], block: u32, store: u64) -> bool {
    let mut pages = (block * BLOCK_PAGES..).zip(bytes.as_chunks::<PAGE_LEN>().0);
    pages.all(|(page, bytes)| is_intact(bytes, page, store))
}

/// Replaces each damaged page in `bytes`, which are this block of the table, if `other` has that page intact.
fn take_pages(bytes: &mut [u8], other: &[u8], block: u32, store: u64) {
    let pairs = bytes.as_chunks_mut::<PAGE_LEN>().0.iter_mut().zip(other.as_chunks::<PAGE_LEN>().0);
    for (page, (own, other)) in (block * BLOCK_PAGES..).zip(pairs) {
        if !is_intact(own, page, store) && is_intact(other, page, store) {
            *own = *other;
        }
    }
}

/// The positions of the pages in `bytes`, which are this block of the table, that are intact and not blank.
fn written_pages(bytes: &[u8], block: u32, store: u64) -> impl Iterator<Item = usize> {
    let pages = (block * BLOCK_PAGES..).zip(bytes.as_chunks::<PAGE_LEN>().0).enumerate();
    pages
        .filter(move |(_, (page, bytes))| !is_zero(*bytes) && is_intact(bytes, *page, store))
        .map(|(at, _)| at)
}

/// The first block of the table, and the number of its blocks, for each section of a store with so many slots.
pub(crate) fn sections(slots: u32) -> impl Iterator<Item = (u32, u64)> {
    let section = move |first: u32| {
        (first / BLOCK_ENTRIES, u64::from(SECTION_SLOTS.min(slots - first).div_ceil(BLOCK_ENTRIES)))
    };
    (0..slots).step_by(SECTION_SLOTS as usize).map(section)
}

impl Shared {
    /// Mends this replica's catalog and table as far as that needs no wait. Then the members may be compared.
    pub(crate) async fn screen(&self) {
        let copies = self.find_catalog(Some(Holder::Own), false).await;
        let hold = match copies.newest().filter(|catalog| catalog.snapshots().next().is_some()) {
            Some(catalog) => {
                self.with(|state| state.layout.chunk = catalog.chunk.into());
                self.screen_table().await;
                StoreHold::Resyncs
            }
            None if copies.is_lost() => StoreHold::Resyncs,
            // Only snapshots are worth holding a resync back.
            None => StoreHold::Nothing,
        };
        self.with(|state| state.actions.push_back(Action::RelaxHold(hold)));
    }

    async fn screen_table(&self) {
        let own = Some(Holder::Own);
        let layout = self.with(|state| state.layout);
        for (first, count) in sections(layout.slots()) {
            let read = self.read_copy(own, layout.table_block(first), count * BLOCK).await;
            let mut bytes = read.unwrap_or_else(|| vec![UNREADABLE; (count * BLOCK) as usize]);
            for (block, bytes) in (first..).zip(bytes.chunks_mut(BLOCK as usize)) {
                if self.mend_block(block, bytes, own, false).await && is_whole(bytes, block, layout.store.id)
                {
                    let write = Work::Write { bytes: bytes.to_vec(), fua: true };
                    self.stored([self.ask(layout.table_block(block), write)]).await;
                }
            }
        }
    }

    async fn read_copies(&self, holder: Option<Holder>) -> Copies {
        let store = self.with(|state| state.layout.store.id);
        let mut copies = Copies::default();
        for copy in [0, 1] {
            let mut bytes = self.read_copy(holder, Layout::catalog(copy), BLOCK).await;
            copies.is_blank[copy] = bytes.as_deref().is_some_and(is_zero);
            if let Some(len) = bytes.as_deref().map(Catalog::len_of).filter(|len| *len > BLOCK) {
                bytes = self.read_copy(holder, Layout::catalog(copy), len).await;
            }
            copies.has_read_failed |= bytes.is_none();
            copies.found[copy] = bytes.and_then(|bytes| Catalog::decode(&bytes, store));
        }
        copies
    }

    /// Reads both copies of the catalog as `own` has them. If both are damaged, they get another replica's catalog.
    pub(crate) async fn find_catalog(&self, own: Option<Holder>, may_wait: bool) -> Copies {
        loop {
            let others = self.others().await;
            let copies = self.read_copies(own).await;
            // If a write fails from here on, the store is not given up in the middle of a rollback [P8].
            if let Some(catalog) = copies.newest() {
                self.with(|state| state.catalog = catalog.clone());
            }
            if !copies.is_lost() {
                return copies;
            }
            let mut has_read_failed = copies.has_read_failed;
            for node in &others.nodes {
                let theirs = self.read_copies(Some(Holder::Other(*node))).await;
                has_read_failed |= theirs.has_read_failed;
                if let Some(catalog) = theirs.newest()
                    && !self.is_made_later(own, *node, catalog).await
                {
                    self.with(|state| state.catalog = catalog.clone());
                    for copy in [0, 1] {
                        self.write_catalog(catalog, copy).await;
                    }
                    return Copies { found: [0, 1].map(|_| Some(catalog.clone())), ..Copies::default() };
                }
            }
            if !may_wait || !self.look_again(&others, has_read_failed).await {
                return copies;
            }
        }
    }

    /// True if this replica has lost the store that `catalog` of `node` describes, and has made a blank one since. With
    /// that catalog, the snapshots would seem to share all their chunks with the live volume.
    ///
    /// A page that was written once is never blank again, and the lowest slots are used first.
    async fn is_made_later(&self, own: Option<Holder>, node: NodeId, catalog: &Catalog) -> bool {
        let layout = Layout { chunk: catalog.chunk.into(), ..self.with(|state| state.layout) };
        let store = layout.store.id;
        for (first, count) in sections(layout.slots()) {
            let theirs =
                self.read_copy(Some(Holder::Other(node)), layout.table_block(first), count * BLOCK).await;
            for (block, theirs) in (first..).zip(theirs.unwrap_or_default().chunks(BLOCK as usize)) {
                if written_pages(theirs, block, store).next().is_none() {
                    continue;
                }
                let Some(ours) = self.read_copy(own, layout.table_block(block), BLOCK).await else {
                    continue;
                };
                if written_pages(&ours, block, store).next().is_some() {
                    return false;
                }
                let pages = ours.as_chunks::<PAGE_LEN>().0;
                if written_pages(theirs, block, store)
                    .any(|at| pages.get(at).is_some_and(|page| is_zero(page)))
                {
                    return true;
                }
            }
        }
        false
    }

    /// Replaces the damaged pages in `bytes`, which are a block of the table as `own` has it, as far as that is
    /// possible. Returns true if the block has to be written again.
    pub(crate) async fn mend_block(
        &self,
        block: u32,
        bytes: &mut [u8],
        own: Option<Holder>,
        may_wait: bool,
    ) -> bool {
        let layout = self.with(|state| state.layout);
        let offset = layout.table_block(block);
        let store = layout.store.id;
        while !is_whole(bytes, block, store) {
            let others = self.others().await;
            // One block that cannot be read fails the read of its whole section.
            let again = self.read_copy(own, offset, BLOCK).await;
            let mut has_read_failed = again.is_none();
            if let Some(again) = again.as_ref().filter(|again| is_whole(again, block, store)) {
                bytes.copy_from_slice(again);
                return false;
            }
            for holder in others.nodes.iter().map(|node| Some(Holder::Other(*node))) {
                let theirs = self.read_copy(holder, offset, BLOCK).await;
                let catalog = self.read_copies(holder).await;
                has_read_failed |= theirs.is_none() || catalog.has_read_failed;
                // A replica that has lost its store has made a blank one, whose pages look as if never written.
                if let (Some(theirs), Some(_)) = (theirs, catalog.newest()) {
                    take_pages(bytes, &theirs, block, store);
                }
            }
            if let Some(mut again) = again {
                for (page, bytes) in (block * BLOCK_PAGES..).zip(again.as_chunks_mut::<PAGE_LEN>().0) {
                    correct_bit(bytes, page, store);
                }
                take_pages(bytes, &again, block, store);
            }
            if is_whole(bytes, block, store) || !may_wait || !self.look_again(&others, has_read_failed).await
            {
                return true;
            }
        }
        false
    }
}
