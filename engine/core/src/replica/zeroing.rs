//! Zeroes new space on a device, which may hold old data there, in requests that leave the disk to the clients too.

use std::time::Duration;

use super::io::DiskOp;
use crate::types::{BlockRange, Nanos};

/// Blocks zeroed by one request: the initial, minimum and maximum count.
const BLOCKS: (u64, u64, u64) = (4096, 256, 1 << 18);
/// The shortest and the longest time that one request should take.
const TIME: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(200));

/// The progress in zeroing a range of blocks. One request is in flight at a time.
#[derive(Debug)]
pub(super) struct Zeroing {
    next: u64,
    end: u64,
    count: u64,
    asked: Option<Nanos>,
    not_before: Nanos,
}

impl Zeroing {
    pub(super) fn new(blocks: BlockRange, now: Nanos) -> Self {
        Self { next: blocks.start.0, end: blocks.end(), count: BLOCKS.0, asked: None, not_before: now }
    }

    fn piece(&self) -> BlockRange {
        BlockRange::between(self.next, self.end.min(self.next + self.count))
    }

    /// The next request, if it is due.
    pub(super) fn poll(&mut self, now: Nanos) -> Option<DiskOp> {
        (self.asked.is_none() && self.not_before <= now).then(|| {
            self.asked = Some(now);
            DiskOp::Zero { blocks: self.piece(), durable: false }
        })
    }

    /// Handles the end of a request, and returns the number of its blocks. Half of the disk's time is left to the
    /// clients, unless the replica `hurries`, because it executes no requests until it is prepared.
    pub(super) fn advance(&mut self, now: Nanos, hurries: bool) -> u64 {
        let took = now.since(self.asked.take().unwrap_or(now));
        let piece = self.piece();
        self.next = piece.end();
        self.count = match took {
            took if took < TIME.0 => (self.count * 2).min(BLOCKS.2),
            took if took > TIME.1 => (self.count / 2).max(BLOCKS.1),
            _ => self.count,
        };
        self.not_before = if hurries { now } else { now.after(took) };
        piece.count
    }

    pub(super) fn is_done(&self) -> bool {
        self.next == self.end
    }
}
