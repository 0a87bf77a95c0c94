//! Tells a disk that hangs from a disk that is slow, by what that disk usually takes.
//!
//! A *stall* is a time in which a disk has requests and answers none of them. A busy disk with a long queue does not
//! stall, because it keeps answering. Stalls are counted in ticks, so they cost a request next to nothing, and a pause
//! of this process counts as one tick only.
//!
//! A stall decides only when a member is removed or a primary hands over, never what is acknowledged.

use std::time::Duration;

use super::io::TICK;
use crate::types::{BlockRange, Geometry, Nanos};

/// No disk gets more than this many peer timeouts for a request that clients wait for.
pub(super) const CEILING_FACTOR: u32 = 8;
/// A disk hangs when it stalls this many times as long as it usually does.
const USUAL_FACTOR: u32 = 5;
/// A stall of this many peer timeouts was a hang. It does not count as usual, so the next hang is noticed as quickly.
const HANG_FACTOR: u32 = 4;
/// What is usual for a disk is known after it has answered in this many ticks.
const SAMPLES_MIN: u32 = 40;
/// The longest stall counts half after each period of this length.
const HALF_LIFE: Duration = Duration::from_secs(600);

/// Zeroing more bytes than this may take long on a healthy disk.
const QUICK_ZERO_BYTES_MAX: u64 = 4 << 20;

/// True if a healthy disk may need long to zero `blocks`.
pub(super) fn is_long_zero(blocks: BlockRange, geometry: Geometry) -> bool {
    blocks.count > QUICK_ZERO_BYTES_MAX / u64::from(geometry.block_size())
}

/// The present stall of one disk, and its longest recent stall.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stall {
    has_answered: bool,
    present: Duration,
    /// The part of `present` in which the other disk had not finished the same requests either.
    shared: Duration,
    /// The longest recent stall, and when it ended.
    longest: (Duration, Nanos),
    samples: u32,
}

/// What a disk has to do at a tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owes {
    /// It has no request, or has one that may take long, such as zeroing a large range.
    Nothing,
    /// It has requests that no other disk has finished.
    Shared,
    /// It has requests, and only this disk is waited for.
    Alone,
    /// It may have requests, but its node does not answer pings, so the disk need not be the cause.
    Unknown,
}

impl Stall {
    /// Records that the disk has answered a request.
    pub(super) fn answer(&mut self) {
        self.has_answered = true;
    }

    /// The length of the present stall.
    pub(super) fn present(&self) -> Duration {
        self.present
    }

    /// Forgets the present stall, because its requests are no longer waited for.
    pub(super) fn end(&mut self) {
        self.present = Duration::ZERO;
        self.shared = Duration::ZERO;
    }

    pub(super) fn tick(&mut self, now: Nanos, owes: Owes, peer_timeout: Duration) {
        if std::mem::take(&mut self.has_answered) {
            self.samples = self.samples.saturating_add(1);
            self.learn(now, self.present, peer_timeout);
            return self.end();
        }
        match owes {
            Owes::Nothing => self.end(),
            Owes::Shared => {
                self.present += TICK;
                self.shared += TICK;
            }
            Owes::Alone => self.present += TICK,
            Owes::Unknown => {}
        }
    }

    /// Records a stall that has ended.
    pub(super) fn learn(&mut self, now: Nanos, stall: Duration, peer_timeout: Duration) {
        if stall >= self.usual(now) && stall < peer_timeout * HANG_FACTOR {
            self.longest = (stall, now);
        }
    }

    fn usual(&self, now: Nanos) -> Duration {
        let (stall, at) = self.longest;
        let halvings = u32::try_from(now.since(at).as_secs() / HALF_LIFE.as_secs()).unwrap_or(u32::MAX);
        1u32.checked_shl(halvings).map_or(Duration::ZERO, |divisor| stall / divisor)
    }

    /// True if the present stall has lasted for `floor`, and is far longer than both the usual stall and the time that
    /// the other disk took for the same requests. Never true while too little is known of the disk.
    pub(super) fn is_hang(&self, now: Nanos, floor: Duration) -> bool {
        let limit = (self.usual(now).max(self.shared) * USUAL_FACTOR).max(floor);
        self.samples >= SAMPLES_MIN && !self.has_answered && self.present >= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const START: Nanos = Nanos(1);

    fn known() -> Stall {
        let mut stall = Stall::default();
        for _ in 0..SAMPLES_MIN {
            stall.answer();
            stall.tick(START, Owes::Nothing, SECOND);
        }
        stall
    }

    /// Milliseconds after which a stall counts as a hang, with a floor of one second.
    fn limit(mut stall: Stall, now: Nanos) -> Option<u128> {
        (0..1000).find_map(|_| {
            stall.tick(now, Owes::Alone, SECOND);
            stall.is_hang(now, SECOND).then(|| stall.present().as_millis())
        })
    }

    #[test]
    fn the_limit_follows_the_longest_recent_stall() {
        assert_eq!(limit(Stall::default(), START), None);
        let mut stall = known();
        assert_eq!(limit(stall, START), Some(1000));
        for ms in [800, 100, 4000] {
            stall.learn(START, Duration::from_millis(ms), SECOND);
        }
        let limits = [0, 1, 2, 1000].map(|periods| limit(stall, START.after(HALF_LIFE * periods)));
        assert_eq!(limits, [4000, 2000, 1000, 1000].map(Some));
    }

    #[test]
    fn only_time_that_the_disk_alone_is_to_blame_for_makes_a_hang() {
        for (owes, expected) in [(Owes::Shared, 10_000), (Owes::Unknown, 1000), (Owes::Nothing, 1000)] {
            let mut stall = known();
            (0..40).for_each(|_| stall.tick(START, owes, SECOND));
            assert!(!stall.is_hang(START, SECOND), "{owes:?}");
            assert_eq!(limit(stall, START), Some(expected), "{owes:?}");
        }
    }
}
