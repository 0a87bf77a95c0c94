//! A set of changed blocks, in memory and as bytes.
//!
//! The set is a bitmap in *pages* of 32,768 blocks, and only pages with a set bit exist. A page is encoded as its
//! number (4 bytes), a count of runs (2), and either these runs (first block and length less one, 2 bytes each) or, if
//! the count is 0, its 4096 bytes of bits.

use std::collections::BTreeMap;

use blkrepl_core::wire::Run;

const PAGE_WORDS: usize = 512;
const PAGE_BITS: u64 = 64 * PAGE_WORDS as u64;
/// With more runs, the bits of a page are shorter than its runs.
const PAGE_RUNS_MAX: usize = 1023;

type Page = [u64; PAGE_WORDS];

/// A set of blocks of 4096 bytes. It takes at most 33 MiB for each TiB of volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeSet {
    pages: BTreeMap<u64, Box<Page>>,
    /// Every block below this one is in the set.
    all_below: u64,
}

/// The first bit of a page at or after `from` that has the value `set`.
fn next_in(page: &Page, from: u64, set: bool) -> Option<u64> {
    let first = (from / 64) as usize;
    page.iter().enumerate().skip(first).find_map(|(at, word)| {
        let bits = if set { *word } else { !*word };
        let bits = if at == first { bits & (u64::MAX << (from % 64)) } else { bits };
        (bits != 0).then(|| at as u64 * 64 + u64::from(bits.trailing_zeros()))
    })
}

impl ChangeSet {
    /// The set of all blocks of a volume that has `blocks` of them.
    #[must_use]
    pub fn everything(blocks: u64) -> Self {
        Self { pages: BTreeMap::new(), all_below: blocks }
    }

    /// Adds a run of blocks.
    pub fn insert(&mut self, run: Run) {
        let mut at = run.start.max(self.all_below);
        let end = run.start + run.count;
        if run.start <= self.all_below && run.count >= PAGE_BITS {
            self.all_below = self.all_below.max(end);
            return;
        }
        while at < end {
            let number = at / PAGE_BITS;
            let page = self.pages.entry(number).or_insert_with(|| Box::new([0; PAGE_WORDS]));
            while at < end.min((number + 1) * PAGE_BITS) {
                let count = (end - at).min(64 - at % 64);
                page[(at % PAGE_BITS / 64) as usize] |= (u64::MAX >> (64 - count)) << (at % 64);
                at += count;
            }
        }
    }

    /// True if the set has this block.
    #[must_use]
    pub fn contains(&self, block: u64) -> bool {
        let has = |page: &Page| page[(block % PAGE_BITS / 64) as usize] >> (block % 64) & 1 == 1;
        block < self.all_below || self.pages.get(&(block / PAGE_BITS)).is_some_and(|page| has(page))
    }

    /// The first block of the set at or after `from`.
    #[must_use]
    pub fn next_changed(&self, from: u64) -> Option<u64> {
        if from < self.all_below {
            return Some(from);
        }
        self.pages.range(from / PAGE_BITS..).find_map(|(number, page)| {
            let base = number * PAGE_BITS;
            Some(base + next_in(page, from.saturating_sub(base), true)?)
        })
    }

    /// The first block at or after `from` that is not in the set.
    #[must_use]
    pub fn next_unchanged(&self, from: u64) -> u64 {
        let mut at = from.max(self.all_below);
        while let Some(page) = self.pages.get(&(at / PAGE_BITS)) {
            let base = at / PAGE_BITS * PAGE_BITS;
            match next_in(page, at - base, false) {
                Some(bit) => return base + bit,
                None => at = base + PAGE_BITS,
            }
        }
        at
    }

    /// The blocks of the set at or after `from`, as maximal runs in ascending order.
    pub fn runs(&self, from: u64) -> impl Iterator<Item = Run> + use<'_> {
        let mut at = from;
        std::iter::from_fn(move || {
            let start = self.next_changed(at)?;
            at = self.next_unchanged(start);
            Some(Run { start, count: at - start })
        })
    }

    /// Appends the encoding of the first page at or after block `from` that has blocks in the set. Returns the block
    /// after that page and the number of its blocks in the set, or `None` if there is no such page.
    pub(crate) fn encode_page(&self, from: u64, out: &mut Vec<u8>) -> Option<(u64, u64)> {
        let number = self.next_changed(from)? / PAGE_BITS;
        let base = number * PAGE_BITS;
        let mut page = self.pages.get(&number).map_or([0; PAGE_WORDS], |page| **page);
        for (at, word) in page.iter_mut().enumerate() {
            let below = self.all_below.saturating_sub(base + at as u64 * 64).min(64);
            *word |= u64::MAX.checked_shr(64 - below as u32).unwrap_or(0);
        }
        let mut runs = Vec::new();
        let mut at = 0;
        while let Some(start) = next_in(&page, at, true)
            && runs.len() <= PAGE_RUNS_MAX
        {
            at = next_in(&page, start, false).unwrap_or(PAGE_BITS);
            runs.push([start as u16, (at - start - 1) as u16]);
        }
        out.extend((number as u32).to_le_bytes());
        if runs.len() <= PAGE_RUNS_MAX {
            out.extend((runs.len() as u16).to_le_bytes());
            out.extend(runs.as_flattened().iter().flat_map(|half| half.to_le_bytes()));
        } else {
            out.extend([0, 0]);
            out.extend_from_slice(page.map(u64::to_le_bytes).as_flattened());
        }
        Some((base + PAGE_BITS, page.iter().map(|word| u64::from(word.count_ones())).sum()))
    }

    /// Encodes the pages that have blocks in `blocks`, until there are at least `len` bytes. Returns the bytes, and the
    /// block from which a further call has to go on.
    #[must_use]
    pub fn encode_pages(&self, blocks: std::ops::Range<u64>, len: usize) -> (Vec<u8>, Option<u64>) {
        let mut bytes = Vec::new();
        let mut from = blocks.start;
        while self.next_changed(from).is_some_and(|block| block < blocks.end) {
            if bytes.len() >= len {
                return (bytes, Some(from));
            }
            from = self.encode_page(from, &mut bytes).map_or(blocks.end, |(next, _)| next);
        }
        (bytes, None)
    }

    /// Adds the pages that [`Self::encode_pages`] has made. `None` as for [`Self::decode_page`].
    pub fn decode_pages(&mut self, mut bytes: &[u8], blocks: u64) -> Option<()> {
        while !bytes.is_empty() {
            bytes = self.decode_page(bytes, blocks)?;
        }
        Some(())
    }

    /// Adds the page that `bytes` begin with, and returns the bytes after it. `None` if the page is malformed, or
    /// begins beyond a volume of `blocks` blocks.
    pub fn decode_page<'a>(&mut self, bytes: &'a [u8], blocks: u64) -> Option<&'a [u8]> {
        let (number, bytes) = bytes.split_first_chunk()?;
        let (runs, bytes) = bytes.split_first_chunk()?;
        let number = u64::from(u32::from_le_bytes(*number));
        let runs = u16::from_le_bytes(*runs);
        let base = Some(number * PAGE_BITS).filter(|base| *base < blocks)?;
        let (body, rest) =
            bytes.split_at_checked(if runs == 0 { 8 * PAGE_WORDS } else { 4 * usize::from(runs) })?;
        if runs == 0 {
            let page = self.pages.entry(number).or_insert_with(|| Box::new([0; PAGE_WORDS]));
            page.iter_mut()
                .zip(body.as_chunks().0)
                .for_each(|(word, bits)| *word |= u64::from_le_bytes(*bits));
            return Some(rest);
        }
        for &[a, b, c, d] in body.as_chunks().0 {
            let start = u64::from(u16::from_le_bytes([a, b]));
            let count = u64::from(u16::from_le_bytes([c, d])) + 1;
            if start + count > PAGE_BITS {
                return None;
            }
            self.insert(Run { start: base + start, count });
        }
        Some(rest)
    }
}
