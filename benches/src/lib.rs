//! What the benches share, and the programs that measure blkrepl: [`floor`], [`compare`], [`connections`],
//! [`fair`], [`scale`] and [`vm_compare`]; [`cores`] are what the bench of pieces drives.
//!
//! Here: a cluster of real processes with small, large and fresh volumes, the loads of the
//! criterion benches, and the table of their results. The volume with one replica runs the same code with
//! replication off; its lead over the replicated one is what replication costs. Nothing here judges a number.

pub mod compare;
pub mod connections;
pub mod cores;
pub mod fair;
pub mod floor;
pub mod mirror;
pub mod scale;
pub mod snapshots;
pub mod vm_compare;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_nbd::NbdUri;
use blkrepl_nbd::bench::{BenchOptions, Pattern, TIME_MAX, Workload, run};
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::{Cluster, ClusterOptions};

use scale::bed::PRIMARY;

/// Bytes of a small volume.
const SMALL: u64 = 128 << 20;
/// Bytes of a large volume, if there is room.
const LARGE: u64 = 16 << 30;
/// Bytes of every volume in a smoke test.
const SMOKE: u64 = 32 << 20;
/// Longest time for the operations of one sample.
const SAMPLE_LIMIT: Duration = Duration::from_secs(600);

/// The cluster that is measured.
pub struct Fixture {
    cluster: Cluster,
}

/// A volume of the fixture. All but the fresh one are filled before anything is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Volume {
    /// Small, two replicas.
    Replicated,
    /// Small, one replica.
    Alone,
    /// Large, two replicas.
    Large,
    /// Large and sparse, two replicas.
    Fresh,
}

impl Volume {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Replicated, Self::Alone, Self::Large, Self::Fresh];

    /// Its name, also in names of benches.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Replicated => "replicated",
            Self::Alone => "alone",
            Self::Large => "large",
            Self::Fresh => "fresh",
        }
    }

    /// Whether the load is measured here. Large writes would fill the fresh volume within seconds.
    #[must_use]
    pub fn takes(self, load: Load) -> bool {
        self != Self::Fresh || load.len == 4096
    }
}

/// Writes of one size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    /// For names of benches.
    pub name: &'static str,
    /// Bytes per request.
    pub len: u32,
    /// Where they go.
    pub pattern: Pattern,
}

impl Load {
    /// The loads of the table.
    pub const ALL: [Self; 3] = [
        Self { name: "4k_random", len: 4096, pattern: Pattern::Random },
        Self { name: "64k_random", len: 64 << 10, pattern: Pattern::Random },
        Self { name: "1m_sequential", len: 1 << 20, pattern: Pattern::Sequential },
    ];
    /// Requests in flight.
    pub const DEPTHS: [usize; 4] = [1, 8, 32, 128];
}

impl Fixture {
    /// Starts the cluster, creates the volumes and fills them. For a smoke test all volumes are tiny.
    ///
    /// # Errors
    /// Where the cluster does not come up.
    pub fn start(smoke: bool) -> Result<Self> {
        let cluster =
            Cluster::start(ClusterOptions { create_volume: false, ..ClusterOptions::plain(SMALL, 2) })?;
        // Two large volumes have four copies; a fifth of the room stays free.
        let fits = (compare::room(cluster.dir())? / 5) >> 20 << 20;
        let (small, large) = if smoke { (SMOKE, SMOKE) } else { (SMALL, fits.clamp(SMALL, LARGE)) };
        let fixture = Self { cluster };
        for volume in Volume::ALL {
            let size = if matches!(volume, Volume::Large | Volume::Fresh) { large } else { small };
            let replicas = if volume == Volume::Alone { &[PRIMARY][..] } else { &[PRIMARY, "n2"] };
            println!("volume {}: {} MiB", volume.word(), size >> 20);
            fixture.cluster.create_volume(volume.word(), size, replicas)?;
            fixture.cluster.wait_volumes_in_sync(PRIMARY, &[volume.word()], SYNC_LIMIT)?;
            if volume != Volume::Fresh {
                compare::fill(&fixture.uri(volume)?, size)?;
            }
        }
        Ok(fixture)
    }

    fn uri(&self, volume: Volume) -> Result<NbdUri> {
        let uri: NbdUri = self.cluster.node(PRIMARY)?.tcp()?.parse()?;
        Ok(NbdUri { export: volume.word().to_owned(), ..uri })
    }

    /// Makes `load` over TCP.
    ///
    /// # Errors
    /// If no node serves the volume.
    pub fn runner(&self, volume: Volume, load: Load, depth: usize) -> Result<Runner> {
        Ok(Runner { uri: self.uri(volume)?, load, depth })
    }

    /// Stops the cluster.
    ///
    /// # Errors
    /// If it does not stop cleanly.
    pub fn stop(mut self) -> Result<()> {
        self.cluster.stop().context("stop the cluster")
    }
}

/// Makes requests, on a connection of their own each time.
pub struct Runner {
    uri: NbdUri,
    load: Load,
    depth: usize,
}

impl Runner {
    /// The time that `count` requests take, with so many in flight as there are to be.
    ///
    /// # Errors
    /// If the connection ends or a request fails: a bench of errors would mean nothing.
    pub fn run(&self, count: u64) -> Result<Duration> {
        let Load { pattern, len, .. } = self.load;
        let job = Workload { pattern, read_percent: 0, block_size: len, ..Workload::default() };
        let options = BenchOptions {
            warm_up: Duration::ZERO,
            time: SAMPLE_LIMIT,
            count: Some(count),
            // Other blocks in each sample: the same ones would be neither fresh nor a large area.
            seed: getrandom::u64()?,
            destroys_data: true,
            ..BenchOptions::new(job, self.depth)
        };
        let report = run(&self.uri, &options)?;
        // The last receive may have brought more answers than were asked for.
        Ok(report.time.mul_f64(count as f64 / report.operations.max(1) as f64))
    }
}

/// One row of the table.
#[derive(Clone, Debug)]
pub struct Row {
    /// The load.
    pub load: Load,
    /// Requests in flight.
    pub depth: usize,
    /// The volume.
    pub volume: Volume,
    /// Requests made in all.
    pub requests: u64,
    /// Time they took in all.
    pub time: Duration,
}

/// A measured time from a command line.
///
/// # Errors
/// If it is no number, nothing, or longer than the load generator runs.
pub fn seconds(text: &str) -> Result<Duration, String> {
    let time = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    time.filter(|time| !time.is_zero() && *time <= TIME_MAX)
        .ok_or_else(|| format!("not a number of seconds above 0 and up to {}", TIME_MAX.as_secs()))
}

/// Whether a name is among those that were asked for: it has one of the words in it, or there are none.
pub(crate) fn is_chosen(name: &str, only: &[impl AsRef<str>]) -> bool {
    only.is_empty() || only.iter().any(|word| name.contains(word.as_ref()))
}

/// How a program that measures ends; the reason of a failure goes to standard error.
pub fn exit_code(program: &str, result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("{program}: {reason:#}");
            ExitCode::FAILURE
        }
    }
}

/// All results as one table.
#[must_use]
pub fn table(rows: &[Row]) -> String {
    let mut text = format!(
        "{:<14} {:>5} {:<12} {:>10} {:>12} {:>12} {:>10}\n",
        "load", "depth", "volume", "requests", "requests/s", "MB/s", "us each"
    );
    for row in rows.iter().filter(|row| row.requests > 0) {
        let seconds = row.time.as_secs_f64().max(1e-9);
        let rate = row.requests as f64 / seconds;
        text += &format!(
            "{:<14} {:>5} {:<12} {:>10} {:>12.0} {:>12.1} {:>10.1}\n",
            row.load.name,
            row.depth,
            row.volume.word(),
            row.requests,
            rate,
            rate * f64::from(row.load.len) / 1e6,
            seconds * 1e6 / row.requests as f64
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_are_a_time_that_can_be_measured() {
        assert_eq!(seconds("0.5"), Ok(Duration::from_millis(500)));
        for wrong in ["", "x", "0", "-1", "nan", "inf", "1e9"] {
            assert!(seconds(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_table_has_one_line_per_row_that_ran() {
        let row = |requests| Row {
            load: Load::ALL[0],
            depth: 1,
            volume: Volume::Replicated,
            requests,
            time: Duration::from_secs(2),
        };
        let text = table(&[row(1000), row(0)]);
        assert_eq!(text.lines().count(), 2);
        assert!(text.contains("500") && text.contains("2000.0"), "{text}");
    }
}
