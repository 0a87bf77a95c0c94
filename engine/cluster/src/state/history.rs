//! The cluster's history: its last entries, in the order in which they were committed.
//!
//! The state is copied for each command, so copies share their entries. The store writes each entry once, apart from
//! the rest of the state.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use blkrepl_core::types::{Member, NodeId};
use serde::{Deserialize, Serialize};

use super::NAME_LEN_MAX;
use super::findings::FindingKind;
use crate::refused::Refused;

/// Most entries that the history keeps.
pub const ENTRIES_MAX: usize = 2000;
/// Most bytes of names and texts in all entries together.
pub const BYTES_MAX: usize = 192 << 10;
/// Longest text of an entry, in bytes.
pub const TEXT_BYTES_MAX: usize = 500;

/// What an entry is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "docs/reference/cli.md has the table")]
pub enum EntryKind {
    Command,
    LevelRaised,
    Recovered,
    Started,
    Stopping,
    NodeJoined,
    NodeRemoved,
    NodeDrained,
    NodeUndrained,
    Created,
    Deleted,
    Renamed,
    MirrorChanged,
    Resized,
    ReplicaAdded,
    ReplicaRemoved,
    RestoreWaits,
    Failover,
    Moved,
    Promoted,
    Demoted,
    Degraded,
    InSync,
    ServiceChanged,
    ServiceStarted,
    ServiceStopped,
    ServiceFailed,
    FindingBegun(FindingKind),
    FindingEnded(FindingKind),
    SnapshotSpaceChanged,
    SnapshotsLost,
    SnapshotEvicted,
    SnapshotsDamaged,
    RolledBack,
    RollbackIncomplete,
}

/// One entry. It holds names and no ids, because it outlives the nodes, volumes and services that it names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Milliseconds since 1970, by the clock of the leader, or of the node that reported the entry.
    pub time_ms: u64,
    /// What the entry is about.
    pub kind: EntryKind,
    /// The node that is concerned, or else the node that asked for the change.
    pub node: String,
    /// The volume, service or user that is concerned, depending on the kind.
    pub name: Option<String>,
    /// One line for people.
    pub text: String,
}

impl Entry {
    /// The entry with its names and its text cut to their limits, and without control characters.
    #[must_use]
    pub fn trimmed(self) -> Self {
        let line = |text: &str, max| text[..text.floor_char_boundary(max)].replace(char::is_control, " ");
        Self {
            node: line(&self.node, NAME_LEN_MAX),
            name: self.name.as_deref().map(|name| line(name, NAME_LEN_MAX)),
            text: line(&self.text, TEXT_BYTES_MAX),
            ..self
        }
    }

    fn bytes(&self) -> usize {
        self.node.len() + self.name.as_ref().map_or(0, String::len) + self.text.len()
    }
}

/// Entries that only one node knows, such as the commands that were typed there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The node.
    pub by: Member,
    /// Each entry with a serial number that grows within the node's incarnation, so that a repeated report has no
    /// effect.
    pub entries: Vec<(u64, Entry)>,
}

/// The last entries. They are numbered from 1, without gaps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Number of the newest entry.
    last: u64,
    /// Oldest first.
    entries: Arc<VecDeque<Arc<Entry>>>,
    /// Boot counter and serial number of the last entry that each node has reported.
    reported: BTreeMap<NodeId, (u64, u64)>,
}

impl History {
    /// True if there has never been an entry.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.last == 0
    }

    /// Number of the newest entry that was dropped; 0 if none was.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.last.saturating_sub(self.entries.len() as u64)
    }

    /// The entries with a number above `after`, oldest first, each with its number.
    pub fn after(&self, after: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let known = usize::try_from(after.saturating_sub(self.dropped())).unwrap_or(usize::MAX);
        let dropped = self.dropped();
        self.entries
            .iter()
            .enumerate()
            .skip(known)
            .map(move |(at, entry)| (dropped + at as u64 + 1, &**entry))
    }

    /// Appends an entry, and drops the oldest entries that exceed a limit.
    pub fn push(&mut self, entry: Entry) {
        let Some(last) = self.last.checked_add(1) else { return };
        self.last = last;
        let entries = Arc::make_mut(&mut self.entries);
        entries.push_back(Arc::new(entry.trimmed()));
        let mut bytes: usize = entries.iter().map(|entry| entry.bytes()).sum();
        while (entries.len() > ENTRIES_MAX || bytes > BYTES_MAX)
            && let Some(oldest) = entries.pop_front()
        {
            bytes -= oldest.bytes();
        }
    }

    /// Appends the entries of a report that are new. `node` is the name of the reporting node.
    pub(crate) fn add_report(&mut self, node: &str, Report { by, entries }: Report) {
        for (serial, entry) in entries {
            let mark = (by.incarnation.boot, serial);
            if self.reported.get(&by.node).is_none_or(|last| *last < mark) {
                self.reported.insert(by.node, mark);
                self.push(Entry { node: node.into(), ..entry });
            }
        }
    }

    /// Forgets how far the nodes have reported, except for the nodes that `stays` selects.
    pub fn keep_nodes(&mut self, stays: impl Fn(NodeId) -> bool) {
        self.reported.retain(|node, _| stays(*node));
    }

    /// Replaces the entries, and keeps the number of the newest. For the store, which keeps the entries apart.
    pub fn set_entries(&mut self, entries: Vec<Entry>) {
        self.entries = Arc::new(entries.into_iter().map(Arc::new).collect());
    }

    pub(super) fn check(&self) -> Result<(), Refused> {
        if self.entries.len() > ENTRIES_MAX || self.entries.len() as u64 > self.last {
            return Err(Refused::Invalid("the history has too many entries".into()));
        }
        Ok(())
    }
}
