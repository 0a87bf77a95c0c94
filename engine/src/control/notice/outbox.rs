//! The notices that wait, and how far each channel has sent them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::types::{LogIndex, Member, NodeId};

use super::{Channel, Notice, Settings, TEXT_BYTES_MAX, line};

/// Most bytes of waiting notices, as cluster state stores them.
const NOTICES_BYTES_MAX: usize = 80_000;

/// What cluster state holds while notifications are configured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outbox {
    /// Where notices go.
    pub settings: Settings,
    /// Log index at which notifications were turned on. The numbers of notices count from there.
    pub since: LogIndex,
    /// Number of the newest notice.
    pub last: u64,
    /// What some channel has yet to send, by number. A gap shows where a notice was dropped.
    pub notices: BTreeMap<u64, Notice>,
    /// One for each configured channel.
    pub queues: BTreeMap<Channel, Queue>,
    /// Boot counter and serial of each node's last post.
    pub(super) posted: BTreeMap<NodeId, (u64, u64)>,
}

/// How far one channel is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    /// Number of the last notice that it has sent.
    pub sent: u64,
    /// Log index of the last claim or release.
    pub turn: LogIndex,
    /// The node of the last claim.
    pub sender: Option<NodeId>,
    /// That node is still sending.
    pub claimed: bool,
    /// Failed tries in a row.
    pub failures: u32,
    /// Why the last try failed.
    pub failure: Option<String>,
}

impl Queue {
    pub(super) fn release(&mut self, result: Result<u64, String>) {
        self.claimed = false;
        match result {
            Ok(sent) => (self.sent, self.failures, self.failure) = (self.sent.max(sent), 0, None),
            Err(why) => {
                self.failures = self.failures.saturating_add(1);
                self.failure = Some(line(&why, TEXT_BYTES_MAX));
            }
        }
    }
}

impl Outbox {
    pub(super) fn new(since: LogIndex) -> Self {
        Self { since, ..Self::default() }
    }

    /// The notices that a channel has yet to send, oldest first.
    pub fn waiting(&self, queue: &Queue) -> impl Iterator<Item = (&u64, &Notice)> {
        self.notices.range((Bound::Excluded(queue.sent), Bound::Unbounded))
    }

    pub(super) fn configure(&mut self, settings: Settings, index: LogIndex) {
        let mut before = std::mem::take(&mut self.queues);
        for channel in settings.channels() {
            let new = Queue { sent: self.last, turn: index, ..Queue::default() };
            let queue = before.remove(&channel).unwrap_or(new);
            self.queues.insert(channel, Queue { failures: 0, failure: None, ..queue });
        }
        self.settings = settings;
        self.forget_sent();
    }

    pub(super) fn next_turn(
        &mut self,
        channel: Channel,
        turn: LogIndex,
        next: LogIndex,
    ) -> Result<&mut Queue, String> {
        let queue = self.queues.get_mut(&channel).filter(|queue| queue.turn == turn);
        let queue = queue.ok_or("that turn is over")?;
        queue.turn = next;
        Ok(queue)
    }

    pub(super) fn forget_sent(&mut self) {
        self.notices.retain(|number, _| self.queues.values().any(|queue| queue.sent < *number));
    }

    /// After a recovery the other nodes are gone, and new ones get their ids.
    pub(in super::super) fn forget_nodes(&mut self) {
        self.posted.clear();
        self.queues.values_mut().for_each(|queue| queue.claimed = false);
    }

    pub(super) fn post(&mut self, by: Member, serial: u64, notice: &Notice) {
        let mark = (by.incarnation.boot, serial);
        if self.posted.get(&by.node).is_none_or(|last| *last < mark) {
            self.posted.insert(by.node, mark);
            self.push(Notice::new(notice.kind, &notice.name, &notice.text, notice.time));
        }
    }

    pub(super) fn push(&mut self, notice: Notice) {
        // JSON doubles a quote.
        let bytes = |notice: &Notice| 2 * (notice.name.len() + notice.text.len()) + 100;
        while self.notices.values().chain([&notice]).map(bytes).sum::<usize>() > NOTICES_BYTES_MAX
            && let Some(number) = self.least_needed()
        {
            self.notices.remove(&number);
        }
        self.last = self.last.saturating_add(1);
        self.notices.insert(self.last, notice);
    }

    /// First one that another channel has sent, then one that a later one repeats, then the mildest, then the oldest.
    fn least_needed(&self) -> Option<u64> {
        let mut later = BTreeSet::new();
        let needs = self.notices.iter().rev().map(|(number, notice)| {
            let is_unsent = self.queues.values().all(|queue| queue.sent < *number);
            (is_unsent, later.insert((notice.kind, &notice.name)), notice.kind, *number)
        });
        needs.min().map(|(.., number)| number)
    }
}
