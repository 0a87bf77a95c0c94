//! A *comparison* reads all blocks at both sites of a mirror. Either site may begin or stop one, and the source carries
//! it out. Both sites keep the greater of the two records that they know, so a comparison outlasts nodes and sessions.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::record::Cursor;

/// The most ranges that a comparison lists.
pub const FLAWS_MAX: usize = 16;

/// The newest comparison of a mirror. The order of the fields decides which of two records is the greater.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Comparison {
    /// Counts the comparisons.
    pub number: u64,
    /// Where the sites differ, the standby gets the source's blocks.
    pub repairs: bool,
    /// Whether it has ended.
    pub state: ComparisonState,
    /// The era in which it was asked for. It stops with that era, so that a repair never changes its direction.
    pub era: u64,
    /// The next block.
    pub cursor: Cursor,
    /// When it last went on, in seconds since 1970.
    pub time: u64,
    /// The blocks before the cursor.
    pub done: u64,
    /// The blocks in which the sites still differ.
    pub differing: u64,
    /// The blocks that the source cannot read, and that the standby could not heal.
    pub unreadable: u64,
    /// The blocks that were made right, at either site.
    pub repaired: u64,
    /// The first ranges of the blocks that differ or are unreadable.
    pub flaws: Vec<Flaw>,
}

/// Whether a comparison has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ComparisonState {
    /// It goes on whenever the link is up.
    #[default]
    Running,
    /// An operator has stopped it, or the sites have changed their roles or volumes.
    Stopped,
    /// It has reached the end of the last volume.
    Finished,
}

/// Adjacent blocks that a comparison has left flawed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flaw {
    /// The first block.
    pub start: Cursor,
    /// The number of blocks.
    pub count: u64,
    /// The source cannot read them. Otherwise they differ.
    pub is_unreadable: bool,
}

impl Comparison {
    /// The comparison after an operator has asked for one. A running comparison goes on if it does what is asked.
    pub(super) fn asked(last: Option<Self>, repairs: bool, era: u64, time: u64) -> Self {
        let number = last.as_ref().map_or(0, |last| last.number).saturating_add(1);
        let running = last.filter(|last| last.is_running() && last.repairs >= repairs);
        running.unwrap_or_else(|| Self { number, repairs, era, time, ..Self::default() })
    }

    pub(super) fn stop(&mut self) {
        self.state = self.state.max(ComparisonState::Stopped);
    }

    /// Stops it, because the mirror's volumes change. `moved` gives the new place of each volume that stays.
    pub(super) fn rearrange(&mut self, moved: impl Fn(usize) -> Option<usize>) {
        self.number = self.number.saturating_add(1);
        self.state = ComparisonState::Stopped;
        self.flaws.retain_mut(|flaw| {
            let total = if flaw.is_unreadable { &mut self.unreadable } else { &mut self.differing };
            let place = moved(flaw.start.volume);
            match place {
                Some(place) => flaw.start.volume = place,
                None => *total = total.saturating_sub(flaw.count),
            }
            place.is_some()
        });
    }

    /// True until it has ended.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.state == ComparisonState::Running
    }

    /// Counts blocks of the volume at the cursor that stay flawed.
    pub fn note(&mut self, blocks: &Range<u64>, is_unreadable: bool) {
        let start = Cursor { block: blocks.start, ..self.cursor };
        let count = blocks.end - blocks.start;
        let total = if is_unreadable { &mut self.unreadable } else { &mut self.differing };
        *total = total.saturating_add(count);
        self.flaws.push(Flaw { start, count, is_unreadable });
        self.flaws.truncate(FLAWS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_request_joins_the_running_comparison_unless_only_it_repairs() {
        let first =
            Comparison { cursor: Cursor { volume: 1, block: 9 }, ..Comparison::asked(None, false, 0, 5) };
        assert_eq!(Comparison::asked(Some(first.clone()), false, 0, 6), first);
        let repair = Comparison::asked(Some(first.clone()), true, 0, 6);
        assert!(repair > first && repair.cursor == Cursor::default());
        assert_eq!(Comparison::asked(Some(repair.clone()), false, 0, 7), repair);
        let stopped =
            Comparison { state: ComparisonState::Stopped, cursor: Cursor::default(), ..first.clone() };
        assert!(stopped > first, "a stop at the standby counts, although the source has come further");
        assert!(Comparison::asked(Some(stopped.clone()), false, 0, 1) > stopped);
    }
}
