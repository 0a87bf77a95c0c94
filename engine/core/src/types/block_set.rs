//! A set of blocks that is kept as runs, for sets that consist of few ranges.

use std::collections::BTreeMap;

use super::BlockRange;

/// A set of blocks. Memory and time grow with the number of its runs, not of its blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockSet {
    /// The end of each run, by its start. No two runs touch.
    runs: BTreeMap<u64, u64>,
    count: u64,
}

impl BlockSet {
    /// The number of blocks.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// True if the set has no block.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The runs, ascending.
    pub fn runs(&self) -> impl ExactSizeIterator<Item = BlockRange> + use<'_> {
        self.runs.iter().map(|(start, end)| BlockRange::between(*start, *end))
    }

    /// The parts of `blocks` that are in the set, descending.
    pub fn within(&self, blocks: BlockRange) -> impl Iterator<Item = BlockRange> + use<'_> {
        let runs = self.runs.range(..blocks.end()).rev().take_while(move |(_, end)| **end > blocks.start.0);
        runs.map(move |(start, end)| BlockRange::between(blocks.start.0.max(*start), blocks.end().min(*end)))
    }

    /// True if any of `blocks` is in the set.
    #[must_use]
    pub fn overlaps(&self, blocks: BlockRange) -> bool {
        !self.is_empty() && self.within(blocks).next().is_some()
    }

    /// Adds blocks.
    pub fn insert(&mut self, blocks: BlockRange) {
        if blocks.count == 0 {
            return;
        }
        self.remove(blocks);
        let before = self.runs.range(..blocks.start.0).next_back().filter(|(_, end)| **end == blocks.start.0);
        let start = before.map_or(blocks.start.0, |(start, _)| *start);
        let end = self.runs.remove(&blocks.end()).unwrap_or(blocks.end());
        self.runs.insert(start, end);
        self.count += blocks.count;
    }

    /// Removes blocks, and returns how many of them were in the set.
    pub fn remove(&mut self, blocks: BlockRange) -> u64 {
        let before = self.count;
        while let Some((&start, &end)) = self.runs.range(..blocks.end()).next_back()
            && end > blocks.start.0
            && blocks.count > 0
        {
            self.runs.remove(&start);
            let rests = [(start, blocks.start.0), (blocks.end(), end)];
            self.runs.extend(rests.into_iter().filter(|(start, end)| start < end));
            self.count -= end.min(blocks.end()) - start.max(blocks.start.0);
        }
        before - self.count
    }
}

impl Extend<BlockRange> for BlockSet {
    fn extend<I: IntoIterator<Item = BlockRange>>(&mut self, runs: I) {
        runs.into_iter().for_each(|run| self.insert(run));
    }
}

impl FromIterator<BlockRange> for BlockSet {
    fn from_iter<I: IntoIterator<Item = BlockRange>>(runs: I) -> Self {
        let mut set = Self::default();
        set.extend(runs);
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_set_of_numbers(steps in prop::collection::vec((any::<bool>(), 0u64..60, 0u64..12), 0..40)) {
            let mut set = BlockSet::default();
            let mut model = BTreeSet::new();
            for (inserts, start, count) in steps {
                let blocks = BlockRange::between(start, start + count);
                let known = model.range(start..start + count).count() as u64;
                prop_assert_eq!(set.within(blocks).map(|run| run.count).sum::<u64>(), known);
                if inserts {
                    set.insert(blocks);
                    model.extend(start..start + count);
                } else {
                    prop_assert_eq!(set.remove(blocks), known);
                    model.retain(|block| !(start..start + count).contains(block));
                }
                let runs: Vec<_> = set.runs().collect();
                prop_assert!(runs.windows(2).all(|pair| pair[0].end() < pair[1].start.0));
                prop_assert!(runs.iter().flat_map(BlockRange::iter).map(|block| block.0).eq(model.iter().copied()));
                prop_assert_eq!(set.count(), model.len() as u64);
            }
        }
    }
}
