//! What a backup and a restore cost in a directory with 10,000 backups, against one with 10.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use blkrepl_nbd::bench::{BenchOptions, run};
use serde_json::Value;

use super::ScaleOptions;
use super::bed::{Bed, PRIMARY};
use super::report::Report;
use super::volumes::LIMIT;
use super::written::LOADS;
use crate::compare::{fill, median};

const VOLUME: &str = "db";
/// Rounds over both directories, so that other work of the machine falls on both alike.
const ROUNDS: u64 = 7;
/// How long a client writes between two backups.
const WRITING: Duration = Duration::from_millis(100);

pub(super) fn measure(options: &ScaleOptions, report: &mut Report) -> Result<()> {
    let size = options.size.unwrap_or(if options.quick { 16 << 20 } else { 1 << 30 });
    let counts = [10, if options.quick { 100 } else { 10_000 }];
    let bed = Bed::start(&options.dir, 2)?;
    let target = bed.volume(VOLUME, size, &["n1", "n2"])?;
    let timed = |line: String| {
        let begun = Instant::now();
        bed.cluster.cli_within(PRIMARY, &Vec::from_iter(line.split(' ')), LIMIT)?.ok()?;
        anyhow::Ok(begun.elapsed().as_secs_f64())
    };
    let dirs = counts.map(|count| bed.cluster.dir().join(format!("backups-{count}")));
    // Each backup makes one older backup expire.
    let back_up =
        |at: usize| timed(format!("backup {VOLUME} --to {} --keep {}x1s", dirs[at].display(), counts[at]));
    for (at, dir) in dirs.iter().enumerate() {
        back_up(at)?;
        multiply(dir, counts[at] - 1)?;
    }
    fill(&target.uri, size)?;
    let mut times = [(); 4].map(|()| Vec::new());
    for round in 0..=ROUNDS {
        run(&target.uri, &BenchOptions { seed: round, ..target.options(LOADS[1].1, 16, WRITING) })?;
        for (at, dir) in dirs.iter().enumerate() {
            // Two backups in one directory do not share a second.
            std::thread::sleep(Duration::from_secs(1));
            let backup = back_up(at)?;
            let restore = timed(format!("restore --from {} --as copy", dir.display()))?;
            timed("volume delete copy --yes".into())?;
            // The first round writes the labels, and all data.
            times[at].extend((round > 0).then_some(backup));
            times[2 + at].extend((round > 0).then_some(restore));
        }
    }
    let times = times.map(|times| median(times).unwrap_or(f64::NAN));
    for (what, [few, many]) in [("a backup", [times[0], times[1]]), ("a restore", [times[2], times[3]])] {
        report.number(&format!("{what} beside {} backups", counts[0]), few, "s");
        report.number(&format!("{what} beside {} backups", counts[1]), many, "s");
        report.number(&format!("{what}, ratio"), many / few, "");
    }
    bed.stop()
}

/// Puts `count` older copies of its only backup into a directory. Real ones would take a second each. The manifest gets
/// the format that has no hash, and the next backup raises it again.
fn multiply(dir: &Path, count: u64) -> Result<()> {
    let path = dir.join("manifest.json");
    let mut manifest: Value = serde_json::from_slice(&fs::read(&path)?)?;
    let real = manifest["images"][0].clone();
    let file = real["file"].as_str().context("no file")?;
    let time = real["time"].as_u64().context("no time")?;
    let mut images = Vec::new();
    for number in 0..count {
        let mut image = real.clone();
        let name = format!("{VOLUME}@2000-01-01T00-00-00Z-{number:08x}.qcow2");
        for ending in ["", ".sums"] {
            fs::hard_link(dir.join(format!("{file}{ending}")), dir.join(format!("{name}{ending}")))?;
        }
        image["file"] = name.into();
        image["id"] = format!("{number:032x}").into();
        image["time"] = (time - 3600 * (count - number)).into();
        images.push(image);
    }
    images.push(real);
    manifest["images"] = images.into();
    manifest["format"] = 1.into();
    manifest["sum"] = Value::Null;
    fs::remove_file(dir.join("manifest-copy.json"))?;
    Ok(fs::write(path, manifest.to_string())?)
}
