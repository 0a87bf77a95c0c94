//! pgbench after a snapshot, against pgbench before it and after the snapshot space has been given up.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::mount::{self, Mount};
use blkrepl_tests::postgres::{self, Postgres};
use blkrepl_tests::proc::run;

use super::Bed;

/// The scale of pgbench's tables: 750 MiB, far more than the server's buffers.
const SCALE: &str = "--scale=50";
const LOAD_LIMIT: Duration = Duration::from_secs(900);

/// The transactions per second.
fn pgbench(server: &Postgres, seconds: u64) -> Result<f64> {
    let mut command = server.client("pgbench");
    command.args(["--no-vacuum", "--client=8", &format!("--time={}", seconds.max(1)), "postgres"]);
    let said = run(&mut command, LOAD_LIMIT + Duration::from_secs(seconds))?.ok()?.text();
    let rate = said.split("tps = ").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok());
    rate.with_context(|| format!("pgbench names no rate: {said}"))
}

pub(super) fn measure(bed: &Bed, seconds: u64) -> Result<()> {
    if let Some(reason) = mount::unavailable().or_else(postgres::unavailable) {
        bail!("pgbench cannot run: {reason}; --pgbench 0 leaves it out");
    }
    let scratch = scratch_dir()?;
    std::fs::set_permissions(scratch.path(), PermissionsExt::from_mode(0o755))?;
    let (mut disk, root) = (Mount::attach(scratch.path(), &bed.uri.to_string())?, scratch.path().join("mnt"));
    disk.format()?;
    disk.mount(&root)?;
    Postgres::init(&root.join("pg"))?;
    let server = Postgres::start(&root.join("pg"), &scratch.path().join("run"))?;
    run(server.client("pgbench").args(["--initialize", "--quiet", SCALE, "postgres"]), LOAD_LIMIT)?.ok()?;

    let before = pgbench(&server, seconds / 10)?;
    bed.type_in("snapshot create VOL@pgbench")?;
    let with = pgbench(&server, seconds)?;
    let listed = bed.cluster.cli(&bed.primary, &["snapshot", "list", "--json"])?.ok()?.text();
    ensure!(!listed.contains("evicted"), "the snapshot was evicted; use a larger --size");
    bed.type_in("volume set VOL --snapshot-space none")?;
    let after = pgbench(&server, seconds / 10)?;
    let ratio = 2.0 * with / (before + after);
    println!(
        "pgbench: {before:.0} tps before, {with:.0} for {seconds} s after a snapshot, \
         {after:.0} without again: {ratio:.2}"
    );
    server.stop()?;
    disk.detach()
}
