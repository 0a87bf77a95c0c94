//! This node's event log: a bounded ring buffer for `blkrepl events --local` and the demo.
//!
//! Holds the last [`EVENTS_MAX`] events of this run in memory; never writes to disk, never blocks the
//! thread that records one for longer than a short lock. Sequence numbers start at 1 with each run of
//! the process, grow by one, and are never reused within a run. A follower that falls behind the ring
//! sees a gap in the sequence numbers, nothing else.

use std::collections::VecDeque;
use std::sync::Mutex;

use blkrepl_api::checksums::BadRange;
use blkrepl_api::events::{EventKind, EventRecord, wall_ms};
use blkrepl_api::overview::Severity;
use blkrepl_core::replica::{Event, Mismatch};
use blkrepl_core::types::BlockRange;
use blkrepl_host::sync::lock;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

/// Capacity of the ring buffer. When the buffer is full, a new event replaces the oldest event.
pub const EVENTS_MAX: usize = 10_000;
/// The most events that one call of [`EventLog::after`] returns.
pub const EVENTS_BATCH_MAX: usize = 1000;

/// An event that is not yet recorded in the ring.
#[derive(Clone, Debug, PartialEq)]
pub struct NewEvent {
    /// What has happened.
    pub kind: EventKind,
    /// Description for people.
    pub text: String,
    /// Structured details; the keys depend on the kind.
    pub data: Map<String, Value>,
}

impl NewEvent {
    /// An event without `data`.
    pub fn new(kind: EventKind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into(), data: Map::new() }
    }

    fn with(kind: EventKind, text: String, data: Value) -> Self {
        let data = match data {
            Value::Object(map) => map,
            _ => Map::new(),
        };
        Self { kind, text, data }
    }
}

/// The ring buffer of events, shared by the whole process.
pub struct EventLog {
    node: String,
    ring: Mutex<VecDeque<EventRecord>>,
    last: watch::Sender<u64>,
}

impl EventLog {
    /// An empty ring for the node of this name.
    pub fn new(node: &str) -> Self {
        Self {
            node: node.to_string(),
            ring: Mutex::new(VecDeque::with_capacity(64)),
            last: watch::Sender::new(0),
        }
    }

    /// Records an event and logs it.
    pub fn record(&self, volume: Option<&str>, happening: NewEvent) {
        let NewEvent { kind, text, data } = happening;
        let word = kind.word();
        match kind.level() {
            Severity::Bad => tracing::error!(volume, kind = word, "{text}"),
            Severity::Warn => tracing::warn!(volume, kind = word, "{text}"),
            _ => tracing::info!(volume, kind = word, "{text}"),
        }
        let seq = {
            let mut ring = lock(&self.ring);
            let seq = *self.last.borrow() + 1;
            if ring.len() == EVENTS_MAX {
                ring.pop_front();
            }
            ring.push_back(EventRecord {
                seq,
                time_ms: wall_ms(),
                node: self.node.clone(),
                volume: volume.map(str::to_string),
                kind,
                text,
                data,
            });
            // Inside the lock, so that sequence numbers are handed out in ring order.
            self.last.send_replace(seq);
            seq
        };
        debug_assert!(seq > 0, "sequence numbers start at 1");
    }

    /// Up to [`EVENTS_BATCH_MAX`] events with a sequence number above `after`, oldest first.
    pub fn after(&self, after: u64) -> Vec<EventRecord> {
        let ring = lock(&self.ring);
        ring.range(ring.partition_point(|event| event.seq <= after)..)
            .take(EVENTS_BATCH_MAX)
            .cloned()
            .collect()
    }

    /// A receiver of the newest event's sequence number, which changes whenever an event is recorded.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.last.subscribe()
    }
}

/// Converts an event of the replication core to a readable event. `name` looks up a node's name.
pub fn describe(event: &Event, name: impl Fn(blkrepl_core::types::NodeId) -> String) -> NewEvent {
    match event {
        Event::ConfigFollowed { epoch, reign } => NewEvent::with(
            EventKind::ConfigFollowed,
            format!("follows epoch {epoch}, primary term {reign}"),
            json!({"epoch": epoch.0, "reign": reign.0}),
        ),
        Event::TookOver { reign, regions } => NewEvent::with(
            EventKind::TookOver,
            format!("takes over in primary term {reign}; {regions} intent regions to compare"),
            json!({"reign": reign.0, "regions": regions}),
        ),
        Event::Serving { reign } => NewEvent::with(
            EventKind::Serving,
            format!("serves clients in primary term {reign}"),
            json!({"reign": reign.0}),
        ),
        Event::StoppedServing(reason) => {
            NewEvent::new(EventKind::StoppedServing, format!("serves clients no longer: {reason}"))
        }
        Event::Session { node, up } => NewEvent::with(
            EventKind::Session,
            format!("session to {} is {}", name(*node), if *up { "up" } else { "down" }),
            json!({"peer": name(*node), "up": up}),
        ),
        Event::Removing { node, reason } => NewEvent::with(
            EventKind::Removing,
            format!("proposes to take {} out of the in-sync set: {reason}", name(*node)),
            json!({"peer": name(*node)}),
        ),
        Event::ResyncStarted { node, bytes, reason } => NewEvent::with(
            EventKind::ResyncStarted,
            format!("resync of {} begins: {bytes} bytes in the set ({reason})", name(*node)),
            json!({"peer": name(*node), "bytes": bytes, "reason": reason}),
        ),
        Event::Discarding { node, bytes } => NewEvent::with(
            EventKind::Discarding,
            format!("{} holds writes of another lineage: up to {bytes} bytes are thrown away", name(*node)),
            json!({"peer": name(*node), "bytes": bytes}),
        ),
        Event::ResyncFinished { node, progress } => NewEvent::with(
            EventKind::ResyncFinished,
            format!(
                "resync of {} is done: {} of {} bytes compared or copied, {} bytes moved",
                name(*node),
                progress.done_bytes,
                progress.total_bytes,
                progress.moved_bytes
            ),
            json!({
                "peer": name(*node),
                "done_bytes": progress.done_bytes,
                "total_bytes": progress.total_bytes,
                "moved_bytes": progress.moved_bytes,
            }),
        ),
        Event::Refused { node, reason } => NewEvent::with(
            EventKind::Refused,
            format!("refuses {}: {reason}", name(*node)),
            json!({"peer": name(*node)}),
        ),
        Event::Repaired { blocks } => NewEvent::with(
            EventKind::Repaired,
            format!(
                "{} blocks from block {} could not be read; rewritten from a peer",
                blocks.count, blocks.start.0
            ),
            json!({"start": blocks.start.0, "count": blocks.count}),
        ),
        Event::Mismatch { blocks, outcome } => mismatch(*blocks, *outcome),
        Event::Grown { size } => NewEvent::with(
            EventKind::Grown,
            format!("the volume has {size} bytes from here on"),
            json!({"size": size}),
        ),
        Event::Failed(reason) => NewEvent::new(EventKind::Failed, format!("this replica failed: {reason}")),
        Event::Ailing(why) => NewEvent::new(
            EventKind::DiskErrors,
            format!("requests may wait until the disk works again: {why}"),
        ),
        Event::MetadataDamaged(what) => {
            NewEvent::new(EventKind::MetadataDamaged, format!("damaged metadata: {what}"))
        }
        other => NewEvent::new(EventKind::Other, format!("{other:?}")),
    }
}

/// True for what every crash brings about, and no operator has to know.
pub fn is_routine(event: &Event) -> bool {
    matches!(event, Event::Mismatch { outcome: Mismatch::Settled | Mismatch::Adopted, .. })
}

fn mismatch(blocks: BlockRange, outcome: Mismatch) -> NewEvent {
    let (kind, fate) = match outcome {
        Mismatch::Healed => (EventKind::Repaired, "healed from another replica"),
        Mismatch::Bad => {
            (EventKind::BadBlocks, "no replica has a good copy, so reading there is an I/O error")
        }
        Mismatch::Accepted => (EventKind::BlocksAccepted, "accepted by an operator"),
        Mismatch::Settled | Mismatch::Adopted => (EventKind::Other, "it was being written at a crash"),
    };
    let range = BadRange::from(blocks);
    let text = format!("wrong checksum in {} bytes at {}; {fate}", range.length, range.place());
    NewEvent::with(kind, text, json!({"start": blocks.start.0, "count": blocks.count}))
}

/// Seconds since 1970.
pub fn wall_seconds() -> u64 {
    wall_ms() / 1000
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::{NodeId, ResyncProgress};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_ring_keeps_the_newest_and_never_reuses_a_number() {
        let log = EventLog::new("n1");
        for i in 0..EVENTS_MAX + 5 {
            log.record(Some("vol0"), NewEvent::new(EventKind::Session, format!("{i}")));
        }
        let first = log.after(0);
        assert_eq!(first.len(), EVENTS_BATCH_MAX);
        assert_eq!(first[0].seq, 6);
        let last = (EVENTS_MAX + 5) as u64;
        assert_eq!(log.after(last - 1).iter().map(|e| e.seq).collect::<Vec<_>>(), [last]);
        assert_eq!(*log.watch().borrow(), last);
    }

    #[test]
    fn numbers_of_a_resync_are_in_the_data() {
        let progress = ResyncProgress { done_bytes: 8, total_bytes: 9, moved_bytes: 4, bytes_per_s: 1 };
        let h = describe(&Event::ResyncFinished { node: NodeId(2), progress }, |n| format!("n{}", n.0));
        assert_eq!(h.kind, EventKind::ResyncFinished);
        assert_eq!(h.data["moved_bytes"], 4);
        assert_eq!(h.data["peer"], "n2");
    }

    proptest! {
        #[test]
        fn batches_give_each_event_once_and_in_order(count in 0..2500u64, after in 0..3000u64) {
            let log = EventLog::new("n1");
            for n in 0..count {
                log.record(None, NewEvent::new(EventKind::Session, n.to_string()));
            }
            let mut seen = Vec::new();
            let mut from = after;
            loop {
                let batch = log.after(from);
                prop_assert!(batch.len() <= EVENTS_BATCH_MAX);
                let Some(last) = batch.last() else { break };
                from = last.seq;
                seen.extend(batch);
            }
            let (numbers, texts): (Vec<_>, Vec<_>) = seen.into_iter().map(|e| (e.seq, e.text)).unzip();
            let expected: Vec<_> = (after + 1..=count).collect();
            let expected_texts: Vec<_> = expected.iter().map(|seq| (seq - 1).to_string()).collect();
            prop_assert_eq!(numbers, expected);
            prop_assert_eq!(texts, expected_texts);
        }
    }
}
