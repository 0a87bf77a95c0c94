//! `volume verify` on the admin socket: what is asked for, how a run stands, and the same in words (docs/verify.md).

use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::VolumeView;
use crate::process::size::bytes;
use crate::process::table::table;

/// The last second that has a date with four digits.
const TIME_MAX: u64 = 253_402_300_799;

/// What begins a run, or goes on with one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wanted {
    /// Name of the volume.
    pub volume: String,
    /// Make the copies equal.
    #[serde(default)]
    pub repair: bool,
    /// Name of the node whose copy is right, and which becomes primary for that; `null`: the majority's copy, and
    /// the primary's where there is a tie.
    #[serde(default)]
    pub from: Option<String>,
    /// Begin at the first block, whatever an earlier run has done.
    #[serde(default)]
    pub restart: bool,
    /// A run that has ended within so many seconds is the answer.
    #[serde(default)]
    pub max_age_s: Option<u64>,
}

/// Orders the reports on one volume: the reign of the primary that made one, and its number there.
pub type Version = (u64, u64);

/// Where a run stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    /// It goes on whenever all replicas are in sync.
    Running,
    /// It goes on when it is asked for again.
    Stopped,
    /// It has reached the end of the volume.
    Finished,
}

/// What is wrong with a range of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlawWord {
    /// It is not what the primary holds. Of the primary: not what the majority holds.
    Differs,
    /// The disk reports an error for it.
    Unreadable,
}

/// Adjacent blocks of one copy with the same flaw.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeView {
    /// First byte.
    pub offset: u64,
    /// Bytes.
    pub length: u64,
    /// Name of the copy's node.
    pub node: String,
    /// What was found.
    pub flaw: FlawWord,
    /// Name of the node that was primary then.
    pub primary: String,
    /// It is gone, on stable storage.
    pub repaired: bool,
}

/// Bytes with a flaw, added up over the copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// They still differ.
    pub differing_bytes: u64,
    /// They are still unreadable.
    pub unreadable_bytes: u64,
    /// They were either, and are repaired.
    pub repaired_bytes: u64,
}

/// One verification of a volume, from its first block to its last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Where it stands.
    pub state: RunState,
    /// What it waits for, or why it was stopped.
    pub note: Option<String>,
    /// Name of the node whose copy the others get; `null`: nothing is written.
    pub repair_from: Option<String>,
    /// More than half of the replicas overrule that node, which is whichever is primary.
    #[serde(default)]
    pub by_majority: bool,
    /// Seconds since 1970 of its beginning.
    pub started: u64,
    /// The same of its last progress, or its end.
    pub updated: u64,
    /// All before this byte is done.
    pub done_bytes: u64,
    /// Bytes of the volume.
    pub total_bytes: u64,
    /// All that it has found.
    #[serde(flatten)]
    pub found: Found,
    /// The first of the ranges, ascending.
    pub ranges: Vec<RangeView>,
    /// There are more than these.
    pub more_ranges: bool,
}

/// The result of the last run that finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Last {
    /// Seconds since 1970 of its end.
    pub time: u64,
    /// What it found.
    #[serde(flatten)]
    pub found: Found,
}

/// What `volume verify --json` prints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyView {
    /// Name of the volume.
    pub volume: String,
    /// Rises with each change.
    pub version: Version,
    /// The newest run; `null`: there never was one.
    pub run: Option<Run>,
}

/// What `status` says of a volume that was verified, or is being.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Of the newest run.
    pub state: RunState,
    /// How far that is.
    pub done_bytes: u64,
    /// What it has found so far.
    #[serde(default)]
    pub found: Found,
    /// `null`: none has finished yet.
    pub last: Option<Last>,
}

impl Summary {
    /// The last run that finished has left something wrong.
    pub fn copies_differ(&self) -> bool {
        self.last.is_some_and(|last| last.found.remains())
    }

    /// What the newest run has left wrong, or else the last one that finished.
    pub fn flaws(&self) -> Option<Found> {
        [Some(self.found), self.last.map(|last| last.found)].into_iter().flatten().find(Found::remains)
    }
}

impl VolumeView {
    /// Its last verification has left something wrong.
    pub fn copies_differ(&self) -> bool {
        self.verify.is_some_and(|verify| verify.copies_differ())
    }
}

impl Found {
    /// Something is still wrong.
    pub fn remains(&self) -> bool {
        self.differing_bytes > 0 || self.unreadable_bytes > 0
    }

    /// In a few words.
    pub fn words(&self) -> String {
        let amounts = [
            (self.differing_bytes, "different"),
            (self.unreadable_bytes, "unreadable"),
            (self.repaired_bytes, "repaired"),
        ];
        let some = amounts.iter().filter(|(amount, _)| *amount > 0);
        let words: Vec<String> = some.map(|(amount, word)| format!("{} {word}", bytes(*amount))).collect();
        if words.is_empty() { "no difference".into() } else { words.join(", ") }
    }
}

impl Run {
    /// In one line.
    pub fn line(&self) -> String {
        let what = match &self.repair_from {
            None => "verification".into(),
            Some(_) if self.by_majority => "repair by majority".into(),
            Some(node) => format!("repair from {node}"),
        };
        let (done, total) = (self.done_bytes, self.total_bytes);
        let far = format!("{} of {} ({} %)", bytes(done), bytes(total), percent(done, total));
        let state = match self.state {
            RunState::Running => format!("is at {far}"),
            RunState::Stopped => format!("was stopped at {far}"),
            RunState::Finished => format!("of {} finished at {}", bytes(total), date(self.updated)),
        };
        let note = self.note.as_ref().map(|note| format!("; {note}")).unwrap_or_default();
        format!("{what} {state}: {}{note}", self.found.words())
    }
}

impl VerifyView {
    /// For people, with the ranges.
    pub fn text(&self) -> String {
        let Some(run) = &self.run else { return format!("{}: never verified\n", self.volume) };
        let mut out = format!("{}: {}\n", self.volume, run.line());
        let row = |range: &RangeView| {
            let flaw = match range.flaw {
                FlawWord::Differs if range.node == range.primary => "differs from the majority".into(),
                FlawWord::Differs => format!("differs from {}", range.primary),
                FlawWord::Unreadable => "unreadable".into(),
            };
            let flaw = if range.repaired { format!("repaired ({flaw})") } else { flaw };
            vec![format!("  {}", range.offset), range.length.to_string(), range.node.clone(), flaw]
        };
        if !run.ranges.is_empty() {
            let rows: Vec<_> = run.ranges.iter().map(row).collect();
            out += &table(&["  OFFSET", "BYTES", "NODE", "FINDING"], &rows);
        }
        if run.more_ranges {
            out += "  further ranges are counted, but not listed\n";
        }
        out
    }
}

impl Summary {
    /// The line of `status`, for a volume of `size` bytes.
    pub fn line(&self, size: u64) -> String {
        let last = self.last.map(|last| format!("verified at {}: {}", date(last.time), last.found.words()));
        let now = match self.state {
            RunState::Running => Some("is"),
            RunState::Stopped => Some("was stopped"),
            RunState::Finished => None,
        };
        let now = now.map(|state| format!("a verification {state} at {} %", percent(self.done_bytes, size)));
        last.into_iter().chain(now).collect::<Vec<_>>().join("; ")
    }
}

fn percent(done: u64, total: u64) -> u64 {
    (done.saturating_mul(100) / total.max(1)).min(100)
}

/// Seconds since 1970, as a date and time in UTC.
pub fn date(seconds: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(TIME_MAX))).to_string()
}
