//! Sums up similar events of many volumes, so that the death of one node floods neither the history nor the outbox.
//!
//! In a cluster with many volumes, the first [`ALIKE_MAX`] similar events are told at once. The others are counted.
//! When the burst is over, the last of them is told, with their number.

use serde::{Deserialize, Serialize};

use super::ClusterState;
use super::findings::ALIKE_MAX;
use super::history::{Entry, EntryKind};
use super::notices::Notice;
use crate::level::Level;

/// A burst is over after so many milliseconds without an event.
const QUIET_MS: u64 = 5000;
/// A burst is over after so many milliseconds at the latest.
const LENGTH_MS_MAX: u64 = 60_000;
/// The entries that one cause, such as a failure or a drain, gives to each volume of a node.
const IN_BULK: [EntryKind; 6] = [
    EntryKind::Failover,
    EntryKind::Moved,
    EntryKind::Degraded,
    EntryKind::InSync,
    EntryKind::ReplicaAdded,
    EntryKind::ReplicaRemoved,
];

/// The events of volumes since the last quiet time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Burst {
    /// The time of the first event, in milliseconds since 1970; `None` until its command has ended.
    first_ms: Option<u64>,
    /// The same for the last event.
    last_ms: Option<u64>,
    /// The last event of each sort, with the number of such events; the newest comes last.
    sorts: Vec<(Event, usize)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Event {
    Entry(Entry),
    Notice(Notice),
}

impl Event {
    fn is_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Entry(a), Self::Entry(b)) => (a.kind, &a.node) == (b.kind, &b.node),
            (Self::Notice(a), Self::Notice(b)) => (a.kind, a.finding) == (b.kind, b.finding),
            _ => false,
        }
    }
}

impl Burst {
    /// True if no event is counted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sorts.is_empty()
    }

    /// True if events wait to be told, and any command with this time would tell them.
    #[must_use]
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.is_over(now_ms) && self.sorts.iter().any(|(_, count)| *count > ALIKE_MAX)
    }

    fn is_over(&self, now_ms: u64) -> bool {
        // The clock may have been set back, or be that of a new leader.
        let is_past = |time: Option<u64>, ms| time.is_some_and(|time| now_ms.abs_diff(time) >= ms);
        is_past(self.last_ms, QUIET_MS) || is_past(self.first_ms, LENGTH_MS_MAX)
    }
}

impl ClusterState {
    /// True if similar events and findings of volumes are summed up.
    #[must_use]
    pub fn has_many_volumes(&self) -> bool {
        self.level >= Level::MANY_VOLUMES && self.volumes.len() > crate::listing::FEW_VOLUMES_MAX
    }

    /// Appends an entry to the history, unless it is only counted.
    pub(crate) fn note(&mut self, entry: Entry) {
        if IN_BULK.contains(&entry.kind) { self.count(Event::Entry(entry)) } else { self.history.push(entry) }
    }

    /// Queues a notice about one volume, unless it is only counted.
    pub(crate) fn notify_of_volume(&mut self, notice: Notice) {
        if self.outbox.is_some() {
            self.count(Event::Notice(notice));
        }
    }

    fn count(&mut self, event: Event) {
        if self.has_many_volumes() {
            let sorts = &mut self.burst.sorts;
            let known = sorts.iter().position(|(last, _)| last.is_like(&event));
            let count = known.map_or(0, |at| sorts.remove(at).1).saturating_add(1);
            sorts.push((event.clone(), count));
            self.burst.last_ms = None;
            if count > ALIKE_MAX {
                return;
            }
        }
        self.tell(event, "");
    }

    fn tell(&mut self, event: Event, more: &str) {
        match (event, &mut self.outbox) {
            (Event::Entry(entry), _) => self.history.push(Entry { text: entry.text + more, ..entry }),
            (Event::Notice(notice), Some(outbox)) => {
                outbox.push(Notice { text: notice.text + more, ..notice })
            }
            (Event::Notice(_), None) => {}
        }
    }

    /// Runs after each command that has a time. If the burst is over, tells what was only counted.
    pub(crate) fn end_burst(&mut self, now_ms: u64) {
        if self.burst.is_empty() {
            return;
        }
        self.burst.first_ms.get_or_insert(now_ms);
        self.burst.last_ms.get_or_insert(now_ms);
        if !self.burst.is_over(now_ms) {
            return;
        }
        for (event, count) in std::mem::take(&mut self.burst).sorts {
            match count.saturating_sub(ALIKE_MAX) {
                0 => {}
                1 => self.tell(event, ""),
                2 => self.tell(event, "; 1 more such event"),
                untold => self.tell(event, &format!("; {} more such events", untold - 1)),
            }
        }
    }
}
