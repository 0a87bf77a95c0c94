//! The queued notices, and how far each channel has sent them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use blkrepl_core::types::{LogIndex, Member, NodeId};
use serde::{Deserialize, Serialize};

use super::{Notice, NotifyChannel, Settings, TEXT_BYTES_MAX, line};
use crate::refused::Refused;

/// Maximum total size of the queued notices, in bytes of JSON.
const NOTICES_BYTES_MAX: usize = 80_000;

/// The notification settings and the queue of unsent notices. Exists while notifications are configured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outbox {
    /// Where notices go.
    pub settings: Settings,
    /// Log index at which notifications were turned on. Notice numbers start at 1 each time they are turned on.
    pub since: LogIndex,
    /// Number of the newest notice.
    pub last: u64,
    /// The notices that at least one channel has yet to send, by number. A gap shows where a notice was dropped.
    pub notices: BTreeMap<u64, Notice>,
    /// The progress of each configured channel.
    pub queues: BTreeMap<NotifyChannel, Queue>,
    /// Boot counter and serial number of each node's last `NoticeOp::Post`, to recognise a repeated command.
    pub(crate) posted: BTreeMap<NodeId, (u64, u64)>,
}

/// The progress of one channel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    /// Number of the last notice that was sent over this channel.
    pub sent: u64,
    /// Log index at which a node last claimed this channel for sending, or released it. The next claim or release must
    /// name this index.
    pub turn: LogIndex,
    /// The node that last claimed the channel.
    pub sender: Option<NodeId>,
    /// True while `sender` holds its claim, that is, while it is sending.
    pub claimed: bool,
    /// Failed tries in a row.
    pub failures: u32,
    /// Why the last try failed.
    pub failure: Option<String>,
}

impl Queue {
    pub(crate) fn release(&mut self, result: Result<u64, String>) {
        self.claimed = false;
        match result {
            Ok(sent) => {
                self.sent = self.sent.max(sent);
                self.failures = 0;
                self.failure = None;
            }
            Err(why) => {
                self.failures = self.failures.saturating_add(1);
                self.failure = Some(line(&why, TEXT_BYTES_MAX));
            }
        }
    }
}

impl Outbox {
    pub(crate) fn new(since: LogIndex) -> Self {
        Self { since, ..Self::default() }
    }

    /// The notices that a channel has yet to send, oldest first.
    pub fn waiting(&self, queue: &Queue) -> impl Iterator<Item = (&u64, &Notice)> {
        self.notices.range((Bound::Excluded(queue.sent), Bound::Unbounded))
    }

    pub(crate) fn configure(&mut self, settings: Settings, index: LogIndex) {
        let mut before = std::mem::take(&mut self.queues);
        for channel in settings.channels() {
            let new = Queue { sent: self.last, turn: index, ..Queue::default() };
            let queue = before.remove(&channel).unwrap_or(new);
            self.queues.insert(channel, Queue { failures: 0, failure: None, ..queue });
        }
        self.settings = settings;
        self.forget_sent();
    }

    pub(crate) fn next_turn(
        &mut self,
        channel: NotifyChannel,
        turn: LogIndex,
        next: LogIndex,
    ) -> Result<&mut Queue, Refused> {
        let queue = self.queues.get_mut(&channel).filter(|queue| queue.turn == turn);
        let queue = queue.ok_or_else(|| Refused::WrongState("that turn is over".into()))?;
        queue.turn = next;
        Ok(queue)
    }

    pub(crate) fn forget_sent(&mut self) {
        self.notices.retain(|number, _| self.queues.values().any(|queue| queue.sent < *number));
    }

    /// Clears what the outbox records about nodes: their last posts and their claims. For a cluster recovery, after
    /// which the other nodes are gone and new nodes get their ids.
    pub fn forget_nodes(&mut self) {
        self.posted.clear();
        self.queues.values_mut().for_each(|queue| queue.claimed = false);
    }

    pub(crate) fn post(&mut self, by: Member, serial: u64, notice: &Notice) {
        let mark = (by.incarnation.boot, serial);
        if self.posted.get(&by.node).is_none_or(|last| *last < mark) {
            self.posted.insert(by.node, mark);
            self.push(Notice::new(notice.kind, &notice.name, &notice.text, notice.time));
        }
    }

    pub(crate) fn push(&mut self, notice: Notice) {
        // An upper bound: escaping a quote in JSON doubles its size.
        let bytes = |notice: &Notice| 2 * (notice.name.len() + notice.text.len()) + 100;
        while self.notices.values().chain([&notice]).map(bytes).sum::<usize>() > NOTICES_BYTES_MAX
            && let Some(number) = self.least_needed()
        {
            self.notices.remove(&number);
        }
        self.last = self.last.saturating_add(1);
        self.notices.insert(self.last, notice);
    }

    /// The notice to drop first. Prefers a notice that some channel has sent, then a notice that a later notice
    /// repeats, then the least severe kind, then the oldest notice.
    fn least_needed(&self) -> Option<u64> {
        let mut later = BTreeSet::new();
        let needs = self.notices.iter().rev().map(|(number, notice)| {
            let is_unsent = self.queues.values().all(|queue| queue.sent < *number);
            (is_unsent, later.insert((notice.kind, notice.finding, &notice.name)), notice.kind, *number)
        });
        needs.min().map(|(.., number)| number)
    }
}
