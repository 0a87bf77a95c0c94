//! Rates and mean latencies, from the counters of one status and the next.
//!
//! Each replica counts the client requests that it answered as primary, since its process started. So each replica's
//! counters are compared with its own last reading, and a volume's load is the sum over its replicas: a move loses no
//! counts. What is not known is `None`, never zero.

use std::collections::BTreeMap;
use std::time::Instant;

use serde::ser::{Serialize, Serializer};

use crate::{StatusView, Traffic};

/// Client load per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Load {
    /// Reads, writes and flushes.
    pub requests: [f32; 3],
    /// Bytes read and written.
    pub bytes: [f32; 2],
    /// Microseconds that the reads, writes and flushes took together.
    pub spent_us: [f32; 3],
}

impl Load {
    /// The names of [`Self::figures`].
    pub const NAMES: [&str; 8] =
        ["reads", "writes", "flushes", "read_bytes", "written_bytes", "read_us", "write_us", "flush_us"];

    /// The load between two readings; `None` if a counter decreased, which means that it was reset.
    fn between(before: &Traffic, now: &Traffic, seconds: f32) -> Option<Self> {
        let rate = |of: fn(&Traffic) -> u64| Some(of(now).checked_sub(of(before))? as f32 / seconds);
        (seconds > 0.0).then_some(Self {
            requests: [rate(|t| t.reads)?, rate(|t| t.writes)?, rate(|t| t.flushes)?],
            bytes: [rate(|t| t.read_bytes)?, rate(|t| t.written_bytes)?],
            spent_us: [rate(|t| t.read_us)?, rate(|t| t.write_us)?, rate(|t| t.flush_us)?],
        })
    }

    /// The sum of the loads; `None` if there are none.
    pub fn sum(loads: impl IntoIterator<Item = Self>) -> Option<Self> {
        loads.into_iter().reduce(|a, b| Self {
            requests: std::array::from_fn(|i| a.requests[i] + b.requests[i]),
            bytes: std::array::from_fn(|i| a.bytes[i] + b.bytes[i]),
            spent_us: std::array::from_fn(|i| a.spent_us[i] + b.spent_us[i]),
        })
    }

    /// Requests of all kinds.
    pub fn all_requests(&self) -> f32 {
        self.requests.iter().sum()
    }

    /// Mean microseconds of a read, a write and a flush; `None` for a kind of request that did not occur.
    pub fn latencies(&self) -> [Option<f32>; 3] {
        std::array::from_fn(|i| (self.requests[i] > 0.0).then(|| self.spent_us[i] / self.requests[i]))
    }

    /// Rates and latencies, rounded to a tenth.
    pub fn figures(&self) -> [Option<f32>; 8] {
        let [reads, writes, flushes] = self.requests.map(Some);
        let [read, written] = self.bytes.map(Some);
        let [read_us, write_us, flush_us] = self.latencies();
        [reads, writes, flushes, read, written, read_us, write_us, flush_us]
            .map(|figure| figure.map(|figure| (figure * 10.0).round() / 10.0))
    }
}

impl Serialize for Load {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(Self::NAMES.into_iter().zip(self.figures()))
    }
}

/// The client load of each volume for which it is known, by volume id.
pub type Loads = BTreeMap<String, Load>;

/// Computes loads from successive traffic counters. Keeps the last sample of each replica.
#[derive(Debug, Default)]
pub struct Meter {
    /// The last traffic sample of each replica, by volume id and node name.
    last: BTreeMap<(String, String), TrafficSample>,
}

#[derive(Clone, Copy, Debug)]
struct TrafficSample {
    at: Instant,
    boot: u64,
    traffic: Traffic,
}

impl Meter {
    /// The loads since the last call.
    pub fn read(&mut self, status: &StatusView, at: Instant) -> Loads {
        let mut earlier = std::mem::take(&mut self.last);
        let mut loads = Loads::new();
        for volume in &status.volumes {
            let mut parts = Vec::new();
            let mut is_known = volume.primary.is_none();
            for replica in &volume.replicas {
                let key = (volume.id.clone(), replica.node.clone());
                let boot = status.nodes.iter().find(|node| node.name == replica.node).map_or(0, |n| n.boot);
                let before = earlier.remove(&key);
                let now = replica.traffic.map(|traffic| TrafficSample { at, boot, traffic });
                if let Some(load) = before.zip(now).and_then(|(before, now)| now.since(&before)) {
                    parts.push(load);
                    is_known |= volume.primary.as_ref() == Some(&replica.node);
                }
                // If a node did not answer, keep its previous reading for the next comparison.
                self.last.extend(now.or(before).map(|reading| (key, reading)));
            }
            if is_known {
                loads.extend(Load::sum(parts).map(|load| (volume.id.clone(), load)));
            }
        }
        loads
    }
}

impl TrafficSample {
    fn since(&self, before: &Self) -> Option<Load> {
        let seconds = self.at.saturating_duration_since(before.at).as_secs_f32();
        if self.boot == before.boot { Load::between(&before.traffic, &self.traffic, seconds) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::fixture::{cluster, fail_over};

    /// Reads `status` at a second, with so many writes of 500 us counted on n1 and n2.
    fn meter() -> impl FnMut(&StatusView, u64, [Option<u64>; 2]) -> Option<Load> {
        let mut meter = Meter::default();
        let start = Instant::now();
        move |status, second, writes| {
            let mut status = status.clone();
            for (replica, writes) in status.volumes[0].replicas.iter_mut().zip(writes) {
                replica.traffic = writes.map(|writes| Traffic {
                    writes,
                    written_bytes: writes * 4096,
                    write_us: writes * 500,
                    ..Traffic::default()
                });
            }
            meter.read(&status, start + Duration::from_secs(second)).into_values().next()
        }
    }

    #[test]
    fn two_readings_give_rates_and_means() {
        let mut read = meter();
        let status = cluster(1);
        assert_eq!(read(&status, 0, [Some(1000), Some(0)]), None);
        let load = read(&status, 2, [Some(1200), Some(0)]).unwrap();
        assert_eq!((load.requests, load.bytes), ([0.0, 100.0, 0.0], [0.0, 409_600.0]));
        assert_eq!(load.latencies(), [None, Some(500.0), None]);
        assert_eq!(read(&status, 2, [Some(1300), Some(0)]), None, "no time has passed");
    }

    #[test]
    fn a_move_loses_nothing_and_a_failover_invents_nothing() {
        let mut read = meter();
        let mut status = cluster(1);
        read(&status, 0, [Some(1000), Some(70_000)]);
        status.volumes[0].primary = Some("n2".into());
        assert_eq!(read(&status, 1, [Some(1030), Some(70_020)]).unwrap().all_requests(), 50.0);
        fail_over(&mut status);
        assert_eq!(read(&status, 2, [None, Some(70_030)]).unwrap().all_requests(), 10.0);
    }

    #[test]
    fn a_silent_or_restarted_primary_has_no_load_rather_than_a_wrong_one() {
        let mut read = meter();
        let mut status = cluster(1);
        read(&status, 0, [Some(1000), Some(0)]);
        assert_eq!(read(&status, 1, [None, Some(0)]), None);
        assert_eq!(read(&status, 2, [Some(1200), Some(0)]).unwrap().all_requests(), 100.0);
        assert_eq!(read(&status, 3, [Some(5), Some(0)]), None, "the counters fell");
        status.nodes[0].boot += 1;
        assert_eq!(read(&status, 4, [Some(50), Some(0)]), None, "another process counts");
        assert_eq!(read(&status, 5, [Some(60), Some(0)]).unwrap().all_requests(), 10.0);
    }
}
