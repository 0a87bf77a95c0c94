//! `hang`: how long a client waits in 40 s in which one replica's disk hangs three times for 9 s. The client sends one
//! write of 4 KiB and a flush at a time, as a database does, and follows the primary. Needs root and FUSE.
//!
//! `cargo run --profile dist -p blkrepl-benches --bin hang`

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use blkrepl_tests::cluster::{SYNC_LIMIT, scratch_dir};
use blkrepl_tests::disk::{self, Device, Sickness};
use blkrepl_tests::report::{human, measured};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::{Cluster, ClusterOptions};

const SIZE: u64 = 64 << 20;
const HANGS: u32 = 3;
const HANG: Duration = Duration::from_secs(9);
/// The time before each hang.
const CALM: Duration = Duration::from_millis(4333);
/// A write with its flush that takes longer than this counts as a wait.
const NOTICED: Duration = Duration::from_millis(100);

fn main() -> ExitCode {
    blkrepl_benches::exit_code("hang", run())
}

fn run() -> Result<()> {
    if let Some(reason) = disk::unavailable() {
        bail!(reason);
    }
    for (sick, role) in [(1, "secondary"), (0, "primary")] {
        let scratch = scratch_dir()?;
        let device = Device::new(scratch.path(), "data", SIZE, 1)?;
        let mut cluster = Cluster::prepare_wired(ClusterOptions::plain(SIZE, 2), |plans| {
            plans[sick].data_path = Some(device.path());
            Ok(())
        })?;
        cluster.start_all()?;
        let targets = cluster.targets()?;
        let waits = std::thread::scope(|scope| {
            let hangs = scope.spawn(|| {
                for _ in 0..HANGS {
                    std::thread::sleep(CALM);
                    let _hang = device.sicken(Sickness { hung: true, ..Sickness::default() });
                    std::thread::sleep(HANG);
                }
            });
            commit_until(&targets, || hangs.is_finished())
        })?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.stop()?;
        let each: Vec<String> = waits.iter().copied().map(human).collect();
        let all = human(waits.iter().sum());
        measured("hang", &format!("disk of the first {role}: {all} of waiting in all ({})", each.join(", ")));
    }
    Ok(())
}

/// Writes and flushes until `is_over`, and returns the waits that a user would notice.
fn commit_until(targets: &[String], is_over: impl Fn() -> bool) -> Result<Vec<Duration>> {
    let mut link = connect_any(targets, SYNC_LIMIT)?;
    let mut waits = Vec::new();
    for offset in (0..SIZE).step_by(4096).cycle().take_while(|_| !is_over()) {
        let begun = Instant::now();
        if link.write(offset, &[7; 4096]).and_then(|()| link.flush()).is_err() {
            link = connect_any(targets, SYNC_LIMIT)?;
            link.write(offset, &[7; 4096]).and_then(|()| link.flush())?;
        }
        waits.extend(Some(begun.elapsed()).filter(|took| *took > NOTICED));
    }
    Ok(waits)
}
