//! Compares another node's clocks with this one's.
//!
//! The other node reads its clocks at some time during a call. So half of the call's time bounds the error, however
//! busy the machines are.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blkrepl_api::facts::{Clock, micros};
use blkrepl_core::types::NodeId;
use blkrepl_membership::cluster::calls::payload::ClockReading;
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_raft::boot_time;

use super::ECHO_TIMEOUT;

/// Calls per sample. The fastest call is used.
const CALLS: usize = 3;
/// Time between the two samples from which the drift is computed.
const SPAN: Duration = Duration::from_secs(1);

pub(super) fn read_clocks() -> ClockReading {
    let date = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    ClockReading { date_us: micros(date), boot_us: boot_time().0 / 1000 }
}

/// Another node's clock reading, between this node's readings before and after the call.
#[derive(Clone, Copy)]
struct Sample {
    before: ClockReading,
    theirs: ClockReading,
    after: ClockReading,
}

impl Sample {
    fn error_us(&self) -> f64 {
        self.after.boot_us.saturating_sub(self.before.boot_us) as f64 / 2.0
    }

    /// How far one of the other node's clocks is ahead.
    fn ahead_us(&self, clock: fn(ClockReading) -> u64) -> f64 {
        clock(self.theirs) as f64 - clock(self.before) as f64 - self.error_us()
    }
}

/// Measures the offset and drift of another node's clocks against this node's; `None` if that node does not answer.
pub(super) async fn compare(cluster: &Cluster, other: NodeId) -> Option<Clock> {
    if other == cluster.config.id {
        return Some(Clock::default());
    }
    let first = sample(cluster, other).await?;
    tokio::time::sleep(SPAN).await;
    Some(between(first, sample(cluster, other).await?))
}

async fn sample(cluster: &Cluster, other: NodeId) -> Option<Sample> {
    let mut samples = Vec::new();
    for _ in 0..CALLS {
        let before = read_clocks();
        let Ok((theirs, _)) =
            cluster.call(other, calls::DoctorTime { echo: String::new() }, ECHO_TIMEOUT).await
        else {
            break;
        };
        samples.push(Sample { before, theirs, after: read_clocks() });
    }
    samples.into_iter().min_by(|a, b| a.error_us().total_cmp(&b.error_us()))
}

fn between(first: Sample, last: Sample) -> Clock {
    let span = last.before.boot_us.saturating_sub(first.after.boot_us).max(1) as f64;
    let gained = last.ahead_us(|clocks| clocks.boot_us) - first.ahead_us(|clocks| clocks.boot_us);
    Clock {
        offset_ms: last.ahead_us(|clocks| clocks.date_us) / 1000.0,
        offset_error_ms: last.error_us() / 1000.0,
        drift_percent: 100.0 * gained / span,
        drift_error_percent: 100.0 * (first.error_us() + last.error_us()) / span,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_true_values_lie_within_the_errors_whenever_the_other_node_reads_its_clocks() {
        let ours = |us: u64| ClockReading { date_us: 1_000_000_000 + us, boot_us: us };
        // The other node's wall clock is 5 s ahead, and its lease clock runs 2 % fast.
        let theirs = |us: u64| ClockReading { date_us: 1_005_000_000 + us, boot_us: 777 + us + us / 50 };
        let call =
            |at: u64, read| Sample { before: ours(at), theirs: theirs(at + read), after: ours(at + 2000) };
        for (first, last) in [(0, 2000), (2000, 0), (1000, 1000)] {
            let clock = between(call(0, first), call(1_002_000, last));
            assert_eq!((clock.offset_error_ms, clock.drift_error_percent), (1.0, 0.2));
            assert!((clock.offset_ms - 5000.0).abs() <= 1.0, "{clock:?}");
            assert!((clock.drift_percent - 2.0).abs() <= 0.21, "{clock:?}");
        }
    }
}
