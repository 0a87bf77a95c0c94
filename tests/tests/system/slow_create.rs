//! `volume create` on a node whose file system hangs: a large volume gets more time, and a creation that ran out of
//! time leaves no files and needs no restart.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::{COMMAND_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::mount::{self, SmallDisk};
use blkrepl_tests::proc::{self, run_ok};
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{ClusterOptions, with_cluster};

const NAME: &str = "slow_create";
/// Longer than a small volume may take.
const HANG: Duration = Duration::from_secs(12);

/// Whatever writes to the file system hangs until this is dropped.
struct Frozen<'a>(&'a Path);

impl<'a> Frozen<'a> {
    fn new(at: &'a Path) -> Result<Self> {
        run_ok("fsfreeze", &["--freeze".as_ref(), at.as_os_str()], COMMAND_LIMIT).map(|_| Self(at))
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _unmounted_next = run_ok("fsfreeze", &["--unfreeze".as_ref(), self.0.as_os_str()], COMMAND_LIMIT);
    }
}

#[test]
fn a_large_volume_gets_more_time_and_a_creation_that_timed_out_leaves_nothing() -> Result<()> {
    if let Some(reason) = mount::unavailable().or_else(|| proc::missing(&["fsfreeze"])) {
        skipped(NAME, &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    // From this size on ext4 has blocks of 4 KiB, and with them files of terabytes.
    let disk = SmallDisk::mount(&scratch.path().join("image"), 512 << 20, &scratch.path().join("disk"))?;
    let data = disk.path().join("vol0.data");
    let data_paths = [("n2".to_owned(), data.clone())].into();
    let options = ClusterOptions { data_paths, create_volume: false, ..ClusterOptions::sized(1 << 20) };
    with_cluster(NAME, options, |cluster| {
        cluster.wait_formed()?;
        let create =
            |size| cluster.cli("n1", &["volume", "create", "vol0", "--size", size, "--replicas", "n2"]);
        let frozen = Frozen::new(disk.path())?;
        let untouched = disk.path().metadata()?.modified()?;
        let late = create("1MiB")?;
        ensure!(late.code() != 0 && late.stderr.contains("n2"), "{}", late.text());
        drop(frozen);
        wait_for("the late files to come and go", SYNC_LIMIT, || {
            let touched = disk.path().metadata()?.modified()? > untouched;
            ensure!(touched && !data.exists(), "made: {touched}");
            Ok(())
        })?;

        let frozen = Frozen::new(disk.path())?;
        std::thread::scope(|scope| {
            scope.spawn(move || {
                std::thread::sleep(HANG);
                drop(frozen);
            });
            create("3TiB")?.ok()
        })?;
        cluster.cli("n1", &["volume", "delete", "vol0", "--yes"])?.ok()?;
        // The replica first finishes its 3 GiB of checksums, which may take longer than the command waits.
        wait_for("the removal of the files", SYNC_LIMIT, || cluster.check_without_vol0())
    });
    Ok(())
}
