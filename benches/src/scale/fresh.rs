//! What the first write to a block costs: sparse files, allocated files, and files that were written before.

use std::fs::File;

use anyhow::{Context, Result};
use blkrepl_nbd::bench::{BenchOptions, run};
use rustix::fs::{FallocateFlags, fallocate};

use super::ScaleOptions;
use super::bed::Bed;
use super::report::Report;
use super::written::{LOADS, size_that_fits};
use crate::compare::{fill, median, touch};

const ALLOCATED: &str = "allocated";
const FULL: &str = "full";
const VOLUMES: [&str; 3] = ["sparse", ALLOCATED, FULL];
/// Rounds over all volumes, so that other work of the machine falls on all of them alike.
const ROUNDS: u32 = 5;

pub(super) fn measure(options: &ScaleOptions, report: &mut Report) -> Result<()> {
    let size = size_that_fits(options, 2 * VOLUMES.len() as u64)?;
    println!("volumes of {} MiB", size >> 20);
    let bed = Bed::start(&options.dir, 2)?;
    let targets = VOLUMES.iter().map(|name| bed.volume(name, size, &["n1", "n2"]));
    let targets = targets.collect::<Result<Vec<_>>>()?;
    allocate(&bed, size)?;
    fill(&bed.target(FULL, size)?.uri, size)?;
    let mut seed = 0;
    for (name, job, depth) in LOADS {
        let mut rates = vec![Vec::new(); targets.len()];
        for _ in 0..ROUNDS {
            // The same seed would write to the same blocks again.
            seed += 1;
            for (target, rates) in targets.iter().zip(&mut rates) {
                touch(&target.uri, size)?;
                let load = BenchOptions { seed, ..target.options(job, depth, options.time / ROUNDS) };
                rates.push(run(&target.uri, &load)?.iops());
            }
        }
        for (volume, rate) in VOLUMES.iter().zip(rates.into_iter().filter_map(median)) {
            report.number(&format!("{name}, {volume}"), rate, "writes a second");
        }
    }
    bed.stop()
}

/// Allocates the data files of [`ALLOCATED`] without writing to them.
fn allocate(bed: &Bed, size: u64) -> Result<()> {
    for node in bed.cluster.data_nodes()? {
        let path =
            node.data.context("a data node names no data file")?.with_file_name(format!("{ALLOCATED}.data"));
        let file = File::options().write(true).open(&path);
        file.and_then(|file| Ok(fallocate(file, FallocateFlags::empty(), 0, size)?))
            .with_context(|| format!("allocate {}", path.display()))?;
    }
    Ok(())
}
