//! Sets of the bytes of a volume.

use std::ops::Range;

/// Ascending ranges of bytes that do not touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(Vec<Range<u64>>);

impl Ranges {
    /// The ranges, in ascending order.
    pub fn all(&self) -> &[Range<u64>] {
        &self.0
    }

    /// True if there is no byte.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of bytes.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|range| range.end - range.start).sum()
    }

    /// The parts of `range` that are not in the set.
    pub(crate) fn gaps(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> + '_ {
        let Range { start: mut at, end } = range;
        let from = self.0[self.0.partition_point(|own| own.end <= at)..].iter();
        let covered = from.take_while(move |own| own.start < end).cloned().chain(std::iter::once(end..end));
        covered.map(move |own| std::mem::replace(&mut at, own.end)..own.start).filter(|gap| !gap.is_empty())
    }
}

/// The ranges may come in any order, and may overlap.
impl FromIterator<Range<u64>> for Ranges {
    fn from_iter<T: IntoIterator<Item = Range<u64>>>(ranges: T) -> Self {
        let mut all = Vec::from_iter(ranges.into_iter().filter(|range| !range.is_empty()));
        all.sort_by_key(|range| range.start);
        all.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            if touches {
                last.end = last.end.max(next.end);
            }
            touches
        });
        Self(all)
    }
}

/// Divides a range into parts of at most `len` bytes.
pub(crate) fn divided(range: Range<u64>, len: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(len as usize).map(move |start| start..end.min(start + len))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_gaps_are_the_bytes_that_no_range_has(ranges: Vec<(u8, u8)>, start: u8, end: u8) {
            let range = |(at, len): (u8, u8)| u64::from(at)..u64::from(at) + u64::from(len % 8);
            let ranges = Vec::from_iter(ranges.into_iter().map(range));
            let set = Ranges::from_iter(ranges.clone());
            let asked = u64::from(start)..u64::from(end);
            prop_assert!(set.all().windows(2).all(|pair| pair[0].end < pair[1].start));
            let free = asked.clone().filter(|byte| !ranges.iter().any(|range| range.contains(byte)));
            prop_assert_eq!(Vec::from_iter(set.gaps(asked).flatten()), Vec::from_iter(free));
        }
    }
}
