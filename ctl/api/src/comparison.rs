//! The comparison of a mirror's sites, as the status shows it, and its texts.

use blkrepl_cluster::ClusterState;
pub use blkrepl_cluster::mirrors::ComparisonState;
use blkrepl_cluster::mirrors::{Comparison, Flaw, Mirror};
use blkrepl_core::types::BLOCK_SIZE_DEFAULT;
use serde::{Deserialize, Serialize};

use crate::size::bytes;
use crate::table::{table, word};
use crate::verify::{FlawWord, date};

/// The newest comparison of a mirror's sites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ComparisonView {
    /// Counts the comparisons of the mirror.
    pub number: u64,
    /// Whether it has ended.
    pub state: ComparisonState,
    /// Where the sites differ, the standby gets the source's blocks.
    pub repairs: bool,
    /// When it last went on, in seconds since 1970.
    pub updated: u64,
    /// The bytes that were compared.
    pub done_bytes: u64,
    /// The size of all volumes.
    pub total_bytes: u64,
    /// The bytes in which the sites still differ.
    pub differing_bytes: u64,
    /// The bytes that the source cannot read, and that the standby could not heal.
    pub unreadable_bytes: u64,
    /// The bytes that were made right, at either site.
    pub repaired_bytes: u64,
    /// The first ranges that differ or are unreadable.
    pub ranges: Vec<FlawedRange>,
}

/// Adjacent blocks that a comparison has left flawed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FlawedRange {
    /// The name of the volume at this site.
    pub volume: String,
    /// First byte.
    pub offset: u64,
    /// Bytes.
    pub length: u64,
    /// `differs`, or `unreadable` at the source.
    pub flaw: FlawWord,
}

impl ComparisonView {
    /// The view of a mirror's comparison.
    pub fn of(comparison: &Comparison, state: &ClusterState, mirror: &Mirror) -> Self {
        let len = |blocks: u64| blocks.saturating_mul(BLOCK_SIZE_DEFAULT.into());
        let volumes = Vec::from_iter(mirror.volumes.iter().filter_map(|id| state.volumes.get(id)));
        let range = |flaw: &Flaw| {
            Some(FlawedRange {
                volume: volumes.get(flaw.start.volume)?.name.clone(),
                offset: len(flaw.start.block),
                length: len(flaw.count),
                flaw: if flaw.is_unreadable { FlawWord::Unreadable } else { FlawWord::Differs },
            })
        };
        Self {
            number: comparison.number,
            state: comparison.state,
            repairs: comparison.repairs,
            updated: comparison.time,
            done_bytes: len(comparison.done),
            total_bytes: volumes.iter().map(|volume| volume.geometry.size()).sum(),
            differing_bytes: len(comparison.differing),
            unreadable_bytes: len(comparison.unreadable),
            repaired_bytes: len(comparison.repaired),
            ranges: comparison.flaws.iter().filter_map(range).collect(),
        }
    }

    /// True until it has ended.
    pub fn is_running(&self) -> bool {
        self.state == ComparisonState::Running
    }

    /// Such as "2 GiB finished at 2026-03-08T01:12:40Z: 4 KiB differ".
    pub fn words(&self) -> String {
        let counts = [
            (self.differing_bytes, "differ"),
            (self.unreadable_bytes, "unreadable at the source"),
            (self.repaired_bytes, "repaired"),
        ];
        let found =
            counts.iter().filter(|(len, _)| *len > 0).map(|(len, what)| format!("{} {what}", bytes(*len)));
        let found = Some(Vec::from_iter(found).join(", ")).filter(|found| !found.is_empty());
        let done = bytes(self.done_bytes);
        let total = bytes(self.total_bytes);
        let time = date(self.updated);
        let how_far = match self.state {
            ComparisonState::Running => format!("running, at {done} of {total}"),
            ComparisonState::Stopped => format!("stopped at {done} of {total}"),
            ComparisonState::Finished => format!("{done} finished at {time}"),
        };
        format!("{how_far}: {}", found.as_deref().unwrap_or("no difference"))
    }

    /// The result of `mirror verify`, with its ranges.
    pub fn text(&self, mirror: &str) -> String {
        let row = |range: &FlawedRange| {
            vec![range.volume.clone(), range.offset.to_string(), range.length.to_string(), word(range.flaw)]
        };
        let rows = Vec::from_iter(self.ranges.iter().map(row));
        let ranges = if rows.is_empty() {
            String::new()
        } else {
            table(&["VOLUME", "OFFSET", "BYTES", "FINDING"], &rows)
        };
        format!("comparison of mirror {mirror}: {}\n{ranges}", self.words())
    }

    /// What to do about the blocks that differ, if there are any.
    pub fn advice(&self, mirror: &str) -> Option<String> {
        (self.differing_bytes > 0).then(|| {
            format!(
                "no checksum shows which site is right; check the data at the source, and compare it \
                 with a copy from `blkrepl mirror test {mirror}` at the standby. If the source is right, `blkrepl \
                 mirror verify {mirror} --repair` gives the standby its blocks"
            )
        })
    }
}
