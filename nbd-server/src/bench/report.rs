//! The results of a run, as plain numbers without formatting.

use std::time::Duration;

use hdrhistogram::Histogram;

/// The results of a benchmark run. They do not include the warm-up.
#[derive(Clone, Debug, PartialEq)]
pub struct BenchReport {
    /// The number of completed operations. With `flush_after_write`, a write and its flush count as one.
    pub operations: u64,
    /// The number of completed operations that were reads.
    pub reads: u64,
    /// The duration of the measurement.
    pub time: Duration,
    /// Bytes read and written.
    pub bytes: u64,
    /// Size of the tested area in bytes.
    pub area: u64,
    /// Latency of all operations.
    pub latency: LatencyReport,
    /// Latency of the reads, if there were any.
    pub read_latency: Option<LatencyReport>,
    /// Latency of the writes, if there were any.
    pub write_latency: Option<LatencyReport>,
    /// CPU time that the server's processes used during the measurement. `None` if no process ids were given.
    pub server_cpu: Option<Duration>,
}

/// Latency statistics of one kind of operation, in nanoseconds, with three significant digits.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LatencyReport {
    /// The arithmetic mean.
    pub mean_ns: f64,
    /// The median.
    pub p50_ns: u64,
    /// The 90th percentile.
    pub p90_ns: u64,
    /// The 99th percentile.
    pub p99_ns: u64,
    /// The 99.9th percentile.
    pub p999_ns: u64,
    /// The maximum.
    pub max_ns: u64,
}

impl LatencyReport {
    pub(super) fn of(histogram: &Histogram<u64>) -> Self {
        Self {
            mean_ns: histogram.mean(),
            p50_ns: histogram.value_at_quantile(0.5),
            p90_ns: histogram.value_at_quantile(0.9),
            p99_ns: histogram.value_at_quantile(0.99),
            p999_ns: histogram.value_at_quantile(0.999),
            max_ns: histogram.max(),
        }
    }
}

impl BenchReport {
    /// Operations per second.
    #[must_use]
    pub fn iops(&self) -> f64 {
        self.operations as f64 / self.seconds()
    }

    /// Throughput in megabytes (10^6 bytes) per second.
    #[must_use]
    pub fn megabytes_per_second(&self) -> f64 {
        self.bytes as f64 / 1e6 / self.seconds()
    }

    /// CPU time of the server per operation, in microseconds.
    #[must_use]
    pub fn server_cpu_us(&self) -> Option<f64> {
        if self.operations == 0 {
            return None;
        }
        let cpu = self.server_cpu?;
        Some(cpu.as_secs_f64() * 1e6 / self.operations as f64)
    }

    fn seconds(&self) -> f64 {
        self.time.as_secs_f64().max(1e-9)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_follow_from_counts_and_time() {
        let report = BenchReport {
            operations: 1000,
            reads: 0,
            time: Duration::from_secs(2),
            bytes: 4_000_000,
            area: 1 << 20,
            latency: LatencyReport::default(),
            read_latency: None,
            write_latency: None,
            server_cpu: Some(Duration::from_millis(5)),
        };
        assert_eq!(report.iops(), 500.0);
        assert_eq!(report.megabytes_per_second(), 2.0);
        assert_eq!(report.server_cpu_us(), Some(5.0));
        assert_eq!(BenchReport { operations: 0, ..report }.server_cpu_us(), None);
    }
}
