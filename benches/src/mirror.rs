//! A mirror over a link with 100 ms, 0.1 % loss and 100 Mbit/s: the bytes that it sends, the share of the link that it
//! fills, and what its passes cost pgbench at the source.

use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Result, bail};
use blkrepl_tests::bits::Random;
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::long_link::{self, LongLink};
use blkrepl_tests::netns::Bridge;
use blkrepl_tests::pgbench::{self, Shop};
use blkrepl_tests::sites::Site;
use clap::Parser;

const NEAR: Site = Site::NEAR;
const FAR: Site = Site::FAR_ALONE;
const BLOCK: u64 = 4096;
/// The bytes that change before each measured pass.
const CHANGED: u64 = 256 << 20;

/// What a mirror sends over a long link, and what it costs PostgreSQL. Needs root, wirefilter and nbdfuse.
#[derive(Debug, Parser)]
pub struct Options {
    /// Size of each of the two volumes in MiB.
    #[arg(long, default_value_t = 16384, value_parser = clap::value_parser!(u64).range(2048..=1 << 26))]
    size: u64,
    /// Minutes of pgbench with a pass in each. A minute with the mirror paused comes before and after each; 0 skips
    /// pgbench.
    #[arg(long, default_value_t = 5)]
    pgbench: u64,
}

/// Writes [`CHANGED`] bytes of noise, in `pieces` that are spread evenly over `db`.
fn change(fleet: &Fleet, pieces: u64, seed: u64) -> Result<()> {
    let mut client = NEAR.connect(fleet, "db")?;
    let mut random = Random::new(seed);
    let len = CHANGED / pieces;
    let stride = client.size() / pieces;
    for piece in 0..pieces {
        let at = piece * stride + random.below((stride - len) / BLOCK + 1) * BLOCK;
        client.write(at, &random.bytes(len as usize))?;
    }
    client.flush()
}

/// Lets a paused mirror send what has changed, pauses it again, and prints what that took.
fn measure_pass(fleet: &Fleet, what: &str) -> Result<()> {
    let second = UNIX_EPOCH.elapsed()?.as_secs();
    let begun = Instant::now();
    let received = FAR.counter(fleet, "received_bytes")?;
    NEAR.must(fleet, "mirror resume shop")?;
    // The pause may have stopped an earlier pass, which ends first.
    FAR.wait(fleet, "a pass", |mirror| mirror["recovery"]["time"].as_u64() >= Some(second))?;
    let time = begun.elapsed().as_secs_f64();
    let sent = FAR.counter(fleet, "received_bytes")? - received;
    NEAR.must(fleet, "mirror pause shop")?;
    let times = sent as f64 / CHANGED as f64;
    let share = sent as f64 / time / long_link::RATE as f64;
    println!("{what}: sent {times:.3} times the changes in {time:.1} s, which is {share:.2} of the link");
    Ok(())
}

fn measure_pgbench(fleet: &Fleet, minutes: u64) -> Result<()> {
    let dir = scratch_dir()?;
    std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755))?;
    let shop = Shop::create(dir.path(), [NEAR.served(fleet, "db")?, NEAR.served(fleet, "wal")?], 20)?;
    NEAR.must(fleet, "mirror resume shop")?;
    FAR.wait_caught_up(fleet)?;
    NEAR.must(fleet, "mirror pause shop")?;
    NEAR.must(fleet, "mirror set shop --every 1m")?;
    let mut with = Vec::new();
    let mut without = Vec::new();
    for _ in 0..minutes {
        without.push(pgbench::rate(shop.server(), 60)?);
        // The pass begins at once, and brings the minute before.
        NEAR.must(fleet, "mirror resume shop")?;
        with.push(pgbench::rate(shop.server(), 59)?);
        NEAR.must(fleet, "mirror pause shop")?;
    }
    without.push(pgbench::rate(shop.server(), 60)?);
    let mean = |rates: &[f64]| rates.iter().sum::<f64>() / rates.len() as f64;
    println!(
        "pgbench: {with:.0?} tps with passes, {without:.0?} between them: {:.2}",
        mean(&with) / mean(&without)
    );
    Ok(())
}

/// Measures, and prints the figures.
///
/// # Errors
/// A node or a client fails.
pub fn run(options: &Options) -> Result<()> {
    if let Some(reason) = long_link::unavailable().or_else(pgbench::unavailable) {
        bail!("{reason}");
    }
    let mut fleet = Fleet::new()?;
    let bridge = Bridge::new(4)?;
    let _link = LongLink::new(&bridge, 4, &fleet.home("link.log"))?;
    fleet.bridge = Some(bridge);
    [NEAR, FAR].iter().try_for_each(|site| site.found(&mut fleet))?;
    NEAR.create_volumes(&fleet, options.size << 20)?;
    NEAR.mirror_to(&fleet, FAR, "--every 5s", "")?;
    FAR.wait_caught_up(&fleet)?;
    NEAR.must(&fleet, "mirror pause shop")?;
    for (seed, (what, len)) in (1..).zip([("pieces of 1 MiB", 1 << 20), ("single blocks", BLOCK)]) {
        // Then the next pass is due.
        std::thread::sleep(Duration::from_secs(5));
        change(&fleet, CHANGED / len, seed)?;
        measure_pass(&fleet, what)?;
    }
    if options.pgbench > 0 {
        measure_pgbench(&fleet, options.pgbench)?;
    }
    Ok(())
}
