//! The rates of plain loads in each state of a volume, the pause of a cut, and the same first writes on qcow2.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use blkrepl_nbd::bench::{self, BenchOptions, Pattern, Spread};
use blkrepl_nbd::{ClientOptions, NbdClient, NbdUri, Request};
use blkrepl_tests::cluster::{COMMAND_LIMIT, scratch_dir};
use blkrepl_tests::proc::{self, Proc};
use blkrepl_tests::wait::wait_until;

use super::{Bed, MIB, Options, fill, writes};

/// The area whose chunks are all copied, for that state and for its baseline.
const COPIED: u64 = 256 * MIB;
/// The name, the pattern, the request size, the depth, and whether a flush follows each write. The last
/// job leaves the most unflushed.
const JOBS: [(&str, Pattern, u32, usize, bool); 5] = [
    ("randwrite-4k-d1", Pattern::Random, 4096, 1, false),
    ("writeflush-4k-d1", Pattern::Random, 4096, 1, true),
    ("randwrite-4k-d32", Pattern::Random, 4096, 32, false),
    ("seqflush-1m-d4", Pattern::Sequential, 1 << 20, 4, true),
    ("seqwrite-1m-d4", Pattern::Sequential, 1 << 20, 4, false),
];

/// For each job and column, the figure of each round.
#[derive(Default)]
struct Table(BTreeMap<(usize, &'static str), Vec<f64>>);

fn median(figures: &mut [f64]) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

impl Table {
    fn add(&mut self, job: usize, column: &'static str, figure: f64) {
        self.0.entry((job, column)).or_default().push(figure);
    }

    fn print(&mut self) {
        for ((job, column), figures) in &mut self.0 {
            let median = median(figures);
            let least = figures[0];
            let most = figures[figures.len() - 1];
            println!("{:18} {column:22} {median:9.2}   ({least:.2} to {most:.2})", JOBS[*job].0);
        }
    }
}

fn rate(uri: &NbdUri, job: usize, area: Option<u64>, seed: u64, time: Duration) -> Result<f64> {
    let (_, pattern, len, depth, flushes) = JOBS[job];
    let mut options = BenchOptions { area, seed, time, ..writes(pattern, len, depth) };
    options.job.flush_after_write = flushes;
    // The first flush of a job would also pay for the writes of the job before.
    options.warm_up = if flushes && pattern == Pattern::Sequential { time / 2 } else { Duration::ZERO };
    Ok(bench::run(uri, &options)?.iops())
}

/// Writes once to each MiB, because the first write to a region after an idle second costs more in every state.
fn warm(bed: &Bed) -> Result<()> {
    let regions = bed.cluster.size() / MIB;
    let area = Some(regions * 4096);
    let spread = Some(Spread { piece: 4096, distance: MIB });
    let options =
        BenchOptions { area, spread, count: Some(regions), ..writes(Pattern::Sequential, 4096, 64) };
    Ok(bench::run(&bed.uri, &options).map(drop)?)
}

/// The longest wait of a lone writer, in ms, while `act` runs once.
fn longest_wait(bed: &Bed, act: impl FnOnce() -> Result<()> + Send) -> Result<f64> {
    let mut client = NbdClient::connect(&bed.uri, ClientOptions::default())?;
    let mut write = || {
        let begun = Instant::now();
        client.call(Request::Write { offset: 0, data: &[1; 4096], fua: false })?;
        anyhow::Ok(begun.elapsed())
    };
    write()?; // attaches the client
    std::thread::scope(|scope| {
        let typed = scope.spawn(act);
        let mut longest = Duration::ZERO;
        while !typed.is_finished() {
            longest = longest.max(write()?);
        }
        typed.join().ok().context("the command has panicked")??;
        Ok(longest.as_secs_f64() * 1e3)
    })
}

pub(super) fn measure(bed: &Bed, options: &Options) -> Result<()> {
    let mut table = Table::default();
    let mut waits = BTreeMap::<_, Vec<f64>>::new();
    let flush =
        || Ok(NbdClient::connect(&bed.uri, ClientOptions::default())?.call(Request::Flush).map(drop)?);
    let mut note_wait = |when, wait| waits.entry(when).or_default().push(wait);
    for round in 0..options.rounds {
        let mut seeds = 100 * round..;
        let mut rate = |job, area| rate(&bed.uri, job, area, seeds.next().unwrap_or(0), options.seconds);
        warm(bed)?;
        let mut plain = Vec::new();
        for job in 0..JOBS.len() {
            plain.push((rate(job, None)?, rate(job, Some(COPIED))?));
            table.add(job, "plain, per second", plain[job].0);
        }
        note_wait("another client flushes, after heavy writing", longest_wait(bed, flush)?);
        bed.type_in("snapshot create VOL@mark --bookmark")?;
        warm(bed)?;
        for (job, (plain, _)) in plain.iter().enumerate() {
            table.add(job, "bookmark only", rate(job, None)? / plain);
        }
        let wait = longest_wait(bed, || bed.type_in("snapshot create VOL@copied"))?;
        note_wait("a snapshot is taken, after heavy writing", wait);
        fill(&bed.uri, COPIED)?;
        for (job, (_, plain)) in plain.iter().enumerate() {
            table.add(job, "chunks copied", rate(job, Some(COPIED))? / plain);
        }
        bed.type_in("snapshot delete VOL@copied")?;
        flush()?;
        let wait = longest_wait(bed, || bed.type_in("snapshot create VOL@calm"))?;
        note_wait("a snapshot is taken, after a flush", wait);
        bed.type_in("snapshot delete VOL@calm")?;
        warm(bed)?;
        for (job, (plain, _)) in plain.iter().enumerate() {
            bed.type_in("snapshot create VOL@first")?;
            table.add(job, "first writes", rate(job, None)? / plain);
            bed.type_in("snapshot delete VOL@first")?;
        }
        bed.type_in("volume set VOL --snapshot-space none")?;
    }
    println!("blkrepl with two replicas of {} MiB: medians of {} rounds", options.size, options.rounds);
    table.print();
    for (when, waits) in &mut waits {
        println!("longest wait of a lone writer while {when}: {:.1} ms {waits:.1?}", median(waits));
    }
    Ok(())
}

/// First writes to a new qcow2 overlay on `data`, against the same writes to `data` itself. qemu-nbd serves both.
pub(super) fn measure_qcow2(data: &Path, options: &Options) -> Result<()> {
    if let Some(reason) = proc::missing(&["qemu-img", "qemu-nbd"]) {
        println!("no figures for qcow2: {reason}");
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let mut table = Table::default();
    let overlay = scratch.path().join("overlay.qcow2");
    let socket = scratch.path().join("nbd.sock");
    let uri: NbdUri = format!("nbd+unix:///?socket={}", socket.display()).parse()?;
    let served = |image: &Path, format: &str, job, seed| {
        let mut command = Command::new("qemu-nbd");
        command
            .args(["--format", format, "--aio=io_uring", "--cache=none", "--socket"])
            .arg(&socket)
            .arg(image);
        let mut server = Proc::spawn("qemu-nbd", &mut command, &scratch.path().join("qemu-nbd.log"))?;
        wait_until("qemu-nbd to listen", COMMAND_LIMIT, || socket.exists())?;
        let rate = rate(&uri, job, None, seed, options.seconds)?;
        server.wait(COMMAND_LIMIT)?; // it ends with its client
        anyhow::Ok(rate)
    };
    for (seed, job) in (0..options.rounds).flat_map(|round| (0..JOBS.len()).map(move |job| (round, job))) {
        let plain = served(data, "raw", job, seed)?;
        let mut create = Command::new("qemu-img");
        proc::run(
            create.args(["create", "-f", "qcow2", "-F", "raw", "-b"]).arg(data).arg(&overlay),
            COMMAND_LIMIT,
        )?
        .ok()?;
        table.add(job, "plain, per second", plain);
        table.add(job, "first writes", served(&overlay, "qcow2", job, seed)? / plain);
    }
    println!("qemu-nbd with one copy, and a qcow2 overlay as its snapshot");
    table.print();
    Ok(())
}
