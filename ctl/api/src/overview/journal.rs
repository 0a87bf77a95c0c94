//! A short summary of recent events.
//!
//! The journal merges the cluster's history, the asked node's own events, and the changes between one status and the
//! next. What the history tells is not told a second time. Similar events of many volumes are merged into one line.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use serde::Serialize;
use serde_json::Map;

use super::Severity;
use crate::StatusView;
use crate::events::{EventKind, EventRecord};

/// Maximum number of events in the journal. When the journal is full, the oldest event is dropped.
const KEPT_MAX: usize = 2000;
/// Similar events of several volumes are merged if they lie within this many milliseconds.
const TOGETHER_MS: u64 = 10_000;

/// One line of the event summary: an event, or similar events of several volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct JournalLine {
    /// Wall clock, milliseconds since 1970.
    pub time_ms: u64,
    /// The severity of the event.
    pub level: Severity,
    /// The volume that the text is about.
    pub volume: Option<String>,
    /// Number of other volumes whose similar events were merged into this line.
    pub others: usize,
    /// What happened.
    pub text: String,
}

/// Where an event of the journal comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    History,
    Node,
}

/// Collects the cluster's history, a node's recent events and the changes between its status readings.
#[derive(Debug, Default)]
pub struct Journal {
    /// Sorted by time.
    events: VecDeque<(Source, EventRecord)>,
    /// Whether each node was reachable in the previous status.
    answered: BTreeMap<String, bool>,
    /// The primary of each volume in the previous status, by volume id.
    primaries: BTreeMap<String, Option<String>>,
}

impl Journal {
    /// Adds an event of the asked node, unless the history tells of it.
    pub fn add(&mut self, event: EventRecord) {
        // This event accompanies every other change, and adds no information.
        if event.kind == EventKind::ConfigFollowed {
            return;
        }
        let mut near = self.events.range(self.around(event.time_ms));
        if !near.any(|(source, entry)| *source == Source::History && tells(entry, &event)) {
            self.insert(Source::Node, event);
        }
    }

    /// Adds an entry of the cluster's history, in place of the node's events that tell the same.
    pub fn add_history(&mut self, entry: EventRecord) {
        for at in self.around(entry.time_ms).rev() {
            if matches!(&self.events[at], (Source::Node, event) if tells(&entry, event)) {
                self.events.remove(at);
            }
        }
        self.insert(Source::History, entry);
    }

    /// The positions of the events that lie within [`TOGETHER_MS`] of a time.
    fn around(&self, time_ms: u64) -> Range<usize> {
        let before = |time_ms| self.events.partition_point(|(_, event)| event.time_ms < time_ms);
        before(time_ms.saturating_sub(TOGETHER_MS))..before(time_ms.saturating_add(TOGETHER_MS))
    }

    fn insert(&mut self, source: Source, event: EventRecord) {
        let at = self.events.partition_point(|(_, other)| other.time_ms <= event.time_ms);
        self.events.insert(at, (source, event));
        if self.events.len() > KEPT_MAX {
            self.events.pop_front();
        }
    }

    /// Adds an event for each change of a node's reachability or of a volume's primary since the previous status.
    pub fn compare(&mut self, status: &StatusView, time_ms: u64) {
        let mut changes = Vec::new();
        for node in &status.nodes {
            match (self.answered.get(&node.name), node.reachable) {
                (Some(true), false) => {
                    changes.push((EventKind::Silent, None, &node.name, "does not answer".into()))
                }
                (Some(false), true) => {
                    changes.push((EventKind::Answers, None, &node.name, "answers again".into()))
                }
                _ => {}
            }
        }
        for volume in &status.volumes {
            if let (Some(Some(before)), Some(now)) = (self.primaries.get(&volume.id), &volume.primary)
                && before != now
            {
                let what = format!("is primary in place of {before}");
                changes.push((EventKind::NewPrimary, Some(volume.name.clone()), now, what));
            }
        }
        for (kind, volume, peer, what) in changes {
            let data = Map::from_iter([("peer".to_owned(), peer.as_str().into())]);
            let node = status.asked.clone();
            let text = format!("{peer} {what}");
            self.add(EventRecord { seq: 0, time_ms, node, volume, kind, text, data });
        }
        self.answered = status.nodes.iter().map(|node| (node.name.clone(), node.reachable)).collect();
        self.primaries = status.volumes.iter().map(|v| (v.id.clone(), v.primary.clone())).collect();
    }

    /// The last `count` lines, newest first; with `volume`, only the lines of that volume.
    pub fn last(&self, count: usize, volume: Option<&str>) -> Vec<JournalLine> {
        let mut lines: Vec<Vec<&EventRecord>> = Vec::new();
        let events = self.events.iter().rev().map(|(_, event)| event);
        for event in events.filter(|e| volume.is_none() || e.volume.as_deref() == volume) {
            let takes = |line: &&mut Vec<&EventRecord>| {
                are_alike(line[0], event) && line.iter().all(|other| other.volume != event.volume)
            };
            let has_room = lines.len() < count;
            match lines.iter_mut().find(takes) {
                Some(line) => line.push(event),
                None if has_room => lines.push(vec![event]),
                None => {}
            }
        }
        let entry = |line: Vec<&EventRecord>| JournalLine {
            time_ms: line[0].time_ms,
            level: level(line[0]),
            volume: line[0].volume.clone(),
            others: line.len() - 1,
            text: line[0].text.clone(),
        };
        lines.into_iter().map(entry).collect()
    }
}

/// True if an entry of the history tells what an event of about the same time does.
fn tells(entry: &EventRecord, event: &EventRecord) -> bool {
    use EventKind as K;
    entry.volume == event.volume
        && match &event.kind {
            K::NewPrimary => {
                matches!(entry.kind, K::Failover | K::Moved | K::Promoted)
                    && event.data.get("peer").and_then(|peer| peer.as_str()) == Some(entry.node.as_str())
            }
            // The node tells when its process began, and the history when the cluster heard of that.
            K::Started => false,
            K::Command | K::ServiceChanged => entry.kind == event.kind && event.text.starts_with(&entry.text),
            kind => entry.kind == *kind && entry.data.get("service") == event.data.get("service"),
        }
}

fn are_alike(one: &EventRecord, other: &EventRecord) -> bool {
    one.time_ms.abs_diff(other.time_ms) <= TOGETHER_MS
        && (&one.kind, &one.node) == (&other.kind, &other.node)
        && one.volume.is_some() == other.volume.is_some()
        && ["peer", "up", "finding"].iter().all(|key| one.data.get(*key) == other.data.get(*key))
}

fn level(event: &EventRecord) -> Severity {
    let is_down = event.kind == EventKind::Session && event.data.get("up").is_some_and(|up| *up == false);
    if is_down { Severity::Warn } else { event.kind.level() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, event, fail_over};

    #[test]
    fn the_failover_of_fifty_volumes_is_two_lines_also_without_an_event() {
        let mut journal = Journal::default();
        let mut status = cluster(50);
        journal.compare(&status, 1000);
        assert_eq!(journal.last(9, None), []);
        fail_over(&mut status);
        journal.compare(&status, 2000);
        journal.compare(&status, 3000);
        let lines: Vec<_> = journal.last(9, None).into_iter().map(|line| (line.others, line.text)).collect();
        assert_eq!(lines, [(49, "n2 is primary in place of n1".into()), (0, "n1 does not answer".into())]);
        let own = journal.last(9, Some("v07"));
        assert_eq!((own.len(), own[0].others, own[0].volume.as_deref()), (1, 0, Some("v07")));
    }

    #[test]
    fn what_the_history_tells_is_told_once_and_in_the_order_of_time() {
        for history_first in [true, false] {
            let mut journal = Journal::default();
            let mut status = cluster(1);
            let volume = status.volumes[0].name.clone();
            let entry = |time_ms, kind| EventRecord { time_ms, ..event(kind, Some(&volume), kind) };
            let history = |journal: &mut Journal| {
                [entry(5, "created"), entry(59_000, "failover")]
                    .into_iter()
                    .for_each(|e| journal.add_history(e));
            };
            if history_first {
                history(&mut journal);
            }
            journal.add(entry(30_000, "session"));
            journal.compare(&status, 50_000);
            fail_over(&mut status);
            journal.compare(&status, 60_000);
            if !history_first {
                history(&mut journal);
            }
            let texts: Vec<_> = journal.last(9, None).into_iter().map(|line| line.text).collect();
            assert_eq!(texts, ["n1 does not answer", "failover", "session", "created"]);
        }
    }

    #[test]
    fn what_the_log_warns_of_is_a_warning_here() {
        for kind in ["lease_lost", "copies_differ"] {
            assert_eq!(level(&event(kind, None, "it happened")), Severity::Warn, "{kind}");
        }
    }

    #[test]
    fn what_repeats_or_lies_apart_is_not_folded_and_memory_is_bounded() {
        let mut journal = Journal::default();
        for (time_ms, volume) in [(0, "a"), (20_000, "b"), (20_001, "b")] {
            journal.add(EventRecord { time_ms, ..event("failed", Some(volume), "it failed") });
        }
        assert_eq!(journal.last(9, None).len(), 3);
        (0..2 * KEPT_MAX).for_each(|_| journal.add(event("started", None, "again")));
        assert_eq!((journal.events.len(), journal.last(9, None).len()), (KEPT_MAX, 9));
    }
}
