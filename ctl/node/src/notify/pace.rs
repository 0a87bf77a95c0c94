//! When a node may send: the limit of the rate, the pauses after failures, and whose turn it is. Time is passed in.

use std::time::Duration;

use blkrepl_cluster::notify::{INTERVAL_DEFAULT, Queue, Settings};
use blkrepl_core::types::NodeId;
use tokio::time::Instant;

use crate::notify::send::SEND_TIMEOUT;

/// Messages that a quiet channel may send without a pause.
const BURST: f64 = 10.0;
/// The shortest delay before a node claims a channel. Events within this delay go into one message, and the claim's
/// Raft commit does not compete with a failover.
const GATHER: Duration = Duration::from_millis(500);
/// Each node waits this much longer to claim a channel than the node before it.
const STAGGER: Duration = Duration::from_millis(250);
/// How long a node waits for another node's claim (its right to send on a channel) to be released. After that, it
/// assumes that the holder is dead, and claims the channel itself.
const CLAIM_TIMEOUT: Duration = SEND_TIMEOUT.saturating_add(Duration::from_secs(10));

/// The rate limit of notifications, as a leaky bucket.
#[derive(Default)]
pub(super) struct Rate(Option<(Instant, f64)>);

impl Rate {
    fn level(&self, settings: &Settings, now: Instant) -> f64 {
        let interval = f64::from(settings.interval.unwrap_or(INTERVAL_DEFAULT));
        self.0.map_or(0.0, |(at, level)| (level - (now - at).as_secs_f64() / interval).max(0.0))
    }

    pub(super) fn count(&mut self, settings: &Settings, now: Instant) {
        self.0 = Some((now, (self.level(settings, now) + 1.0).min(BURST)));
    }

    pub(super) fn allows(&self, settings: &Settings, now: Instant) -> bool {
        self.level(settings, now) <= BURST - 1.0
    }
}

/// The pause before the next try after `failures` failures.
pub(super) fn backoff(failures: u32) -> Duration {
    (GATHER * (1 << failures.min(7))).min(Duration::from_secs(60))
}

/// How long the node `me` waits before it claims a channel. The delays are staggered in order of node id. The last
/// sender has the shortest delay, or the node after it if the last attempt to send failed.
pub(super) fn takeover_delay(queue: &Queue, nodes: impl Iterator<Item = NodeId>, me: NodeId) -> Duration {
    let first = queue.sender.map_or(0, |node| node.0.wrapping_add(u64::from(queue.failures > 0)));
    let ahead = nodes.filter(|node| node.0.wrapping_sub(first) < me.0.wrapping_sub(first));
    let pause = if queue.claimed { CLAIM_TIMEOUT } else { backoff(queue.failures) };
    pause + ahead.map(|_| STAGGER).sum::<Duration>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_followed_by_one_message_an_interval() {
        let mut rate = Rate::default();
        let settings = Settings::default();
        let start = Instant::now();
        let mut sent_at = |seconds| {
            let now = start + Duration::from_secs(seconds);
            (0..99).map_while(|_| rate.allows(&settings, now).then(|| rate.count(&settings, now))).count()
        };
        assert_eq!([0, 59, 60, 119, 180, 9999].map(&mut sent_at), [10, 0, 1, 0, 2, 10]);
    }

    #[test]
    fn the_sender_stays_until_it_fails_or_is_silent() {
        let nodes = [1, 2, 5].map(NodeId);
        let waits = |failures, claimed| {
            let queue = Queue { sender: Some(NodeId(2)), failures, claimed, ..Queue::default() };
            nodes.map(|me| takeover_delay(&queue, nodes.into_iter(), me).as_millis())
        };
        assert_eq!(waits(0, false), [1000, 500, 750]);
        assert_eq!(waits(1, false), [1250, 1500, 1000]);
        assert_eq!(waits(u32::MAX, false), [60_250, 60_500, 60_000]);
        assert_eq!(waits(0, true), [30_500, 30_000, 30_250]);
    }
}
