//! Writes per second against the area that is written to, up to a whole volume, every block of which was written
//! before: no load pays for space.

use anyhow::{Context, Result, ensure};
use blkrepl_nbd::bench::{BenchOptions, Workload, run};
use blkrepl_tests::status::numbers_named;

use super::bed::{Bed, PRIMARY, WRITES};
use super::chart::{Axis, Chart};
use super::report::Report;
use super::{GIB, ScaleOptions};
use crate::compare::{fill, median, room};

const VOLUME: &str = "written";
/// The smallest area.
const AREA_MIN: u64 = 128 << 20;
/// The largest volume that is tried.
const SIZE_MAX: u64 = 64 * GIB;
/// Rounds over all areas, so that what else the machine does falls on all of them alike.
const ROUNDS: u32 = 3;

/// The loads: name, job, requests in flight.
pub(super) const LOADS: [(&str, Workload, usize); 4] = [
    ("1 in flight", WRITES, 1),
    ("32 in flight", WRITES, 32),
    ("1 in flight, each flushed", Workload { flush_after_write: true, ..WRITES }, 1),
    ("16 in flight, each flushed", Workload { flush_after_write: true, ..WRITES }, 16),
];

pub(super) fn measure(options: &ScaleOptions, report: &mut Report) -> Result<()> {
    let size = size_that_fits(options, 2)?;
    println!("a volume of {} MiB", size >> 20);
    let bed = Bed::start(&options.dir, 2)?;
    let target = bed.volume(VOLUME, size, &["n1", "n2"])?;
    fill(&target.uri, size)?;
    let areas: Vec<u64> = std::iter::successors(Some(AREA_MIN), |area| Some(area * 2))
        .take_while(|area| *area <= size)
        .collect();
    let mut chart = Chart::new(
        "written-area",
        "4 KiB random writes: how many a second",
        Axis::bytes("area written to"),
        Axis::log("writes per second"),
    );
    for (name, job, depth) in LOADS {
        let mut rates = vec![Vec::new(); areas.len()];
        for _ in 0..ROUNDS {
            for (area, rates) in areas.iter().zip(&mut rates) {
                let load = target.options(job, depth, options.time / ROUNDS);
                rates.push(run(&target.uri, &BenchOptions { area: Some(*area), ..load })?.iops());
            }
        }
        let rates: Vec<f64> = rates.into_iter().filter_map(median).collect();
        areas.iter().zip(&rates).for_each(|(area, rate)| chart.point(name, *area as f64, *rate));
        let first = rates.first().context("no area")?;
        let last = rates.last().context("no area")?;
        report.number(&format!("{name}: the whole volume against {} MiB", AREA_MIN >> 20), last / first, "");
    }
    report.chart(chart);
    let status = bed.cluster.cli(PRIMARY, &["status", "--json"])?.ok()?;
    let seen = serde_json::from_str(&status.stdout)?;
    for (name, field) in
        [("intents that were set", "intent_hits"), ("intents that had to be", "intent_misses")]
    {
        let count = numbers_named(&seen, field).into_iter().max().unwrap_or_default();
        report.number(name, count as f64, "");
    }
    bed.stop()
}

/// The size that was asked for, or the largest power of two of which so many copies fit, with some room to spare.
pub(super) fn size_that_fits(options: &ScaleOptions, copies: u64) -> Result<u64> {
    let room = room(&options.dir)? / 5 * 4 / copies;
    if let Some(size) = options.size.or(options.quick.then_some(GIB)) {
        ensure!(size <= room, "no room for {copies} copies of {} MiB; lower --size", size >> 20);
        return Ok(size);
    }
    let fits = |size: &u64| *size <= room;
    let sizes = std::iter::successors(Some(SIZE_MAX), |size| Some(size / 2));
    sizes
        .take_while(|size| *size >= AREA_MIN)
        .find(fits)
        .with_context(|| format!("no room for {copies} copies of 128 MiB"))
}
