//! pgbench after a snapshot, against pgbench before it and after the snapshot space has been given up.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::mount::Mount;
use blkrepl_tests::pgbench;
use blkrepl_tests::postgres::Postgres;
use blkrepl_tests::proc::run;

use super::Bed;

/// The scale of pgbench's tables: 750 MiB, far more than the server's buffers.
const SCALE: &str = "--scale=50";
const LOAD_LIMIT: Duration = Duration::from_secs(900);

pub(super) fn measure(bed: &Bed, seconds: u64) -> Result<()> {
    if let Some(reason) = pgbench::unavailable() {
        bail!("pgbench cannot run: {reason}; --pgbench 0 leaves it out");
    }
    let scratch = scratch_dir()?;
    std::fs::set_permissions(scratch.path(), PermissionsExt::from_mode(0o755))?;
    let mut disk = Mount::attach(scratch.path(), &bed.uri.to_string())?;
    let root = scratch.path().join("mnt");
    disk.format()?;
    disk.mount(&root)?;
    Postgres::init(&root.join("pg"))?;
    let server = Postgres::start(&root.join("pg"), &scratch.path().join("run"))?;
    run(server.client("pgbench").args(["--initialize", "--quiet", SCALE, "postgres"]), LOAD_LIMIT)?.ok()?;

    let before = pgbench::rate(&server, seconds / 10)?;
    bed.type_in("snapshot create VOL@pgbench")?;
    let with = pgbench::rate(&server, seconds)?;
    let listed = bed.cluster.cli(&bed.primary, &["snapshot", "list", "--json"])?.ok()?.text();
    ensure!(!listed.contains("evicted"), "the snapshot was evicted; use a larger --size");
    bed.type_in("volume set VOL --snapshot-space none")?;
    let after = pgbench::rate(&server, seconds / 10)?;
    let ratio = 2.0 * with / (before + after);
    println!(
        "pgbench: {before:.0} tps before, {with:.0} for {seconds} s after a snapshot, \
         {after:.0} without again: {ratio:.2}"
    );
    server.stop()?;
    disk.detach()
}
