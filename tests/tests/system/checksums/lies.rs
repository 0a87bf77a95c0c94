//! Under a verifying load, each replica's disk in turn flips bits, loses writes and misplaces writes. The wrong blocks
//! then meet a failover, a move or a resync. No client reads a wrong byte, and a scrub leaves both copies right.

use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::{SYNC_LIMIT, scratch_dir};
use blkrepl_tests::disk::{self, Device, Disk};
use blkrepl_tests::report::{measured, skipped};
use blkrepl_tests::verify::{Running, Verifier, VerifierOptions};
use blkrepl_tests::wait::{wait_for, wait_until};
use blkrepl_tests::{Cluster, ClusterOptions, depth, with_cluster};

use super::{LIMIT, run, scrub, sums, turn_on};

const NAME: &str = "checksums_lies";
const SIZE: u64 = 32 << 20;
const NODES: [&str; 2] = ["n1", "n2"];
const LIES_PER_ROUND: u64 = 250;

fn falsify(disk: &Disk, load: &Running<'_>, span: u64) -> Result<()> {
    let goal = disk.counts().falsified + LIES_PER_ROUND;
    disk.falsify(LIES_PER_ROUND, span);
    wait_until("the falsified writes", LIMIT, || {
        load.wait_progress(1, LIMIT).is_err() || disk.counts().falsified == goal
    })?;
    ensure!(disk.counts().falsified == goal, "the load has ended");
    Ok(())
}

fn make_primary(cluster: &Cluster, node: &str) -> Result<()> {
    wait_for("the move", LIMIT, || run(cluster, node, &format!("move vol0 --to {node}"), 0).map(drop))
}

fn kill_and_return(cluster: &mut Cluster, node: &str, load: &Running<'_>) -> Result<()> {
    cluster.kill(node)?;
    load.wait_progress(100, LIMIT)?;
    cluster.restart(node)
}

fn round(cluster: &mut Cluster, verifier: &mut Verifier, devices: &[Device], number: u64) -> Result<()> {
    let side = usize::from((number + number / 4) % 2 == 1);
    let liar = NODES[side];
    let honest = NODES[1 - side];
    let span = verifier.len();
    let load = verifier.start();
    make_primary(cluster, if number % 4 < 2 { liar } else { honest })?;
    falsify(devices[side].disk(), &load, span)?;
    // In every second round the wrong copy is alone for a while, and is then the source of a resync.
    let is_left_alone = number % 2 == 1;
    match number % 4 {
        0 => kill_and_return(cluster, liar, &load)?,
        2 => make_primary(cluster, liar)?,
        _ => kill_and_return(cluster, honest, &load)?,
    }
    cluster.wait_in_sync(SYNC_LIMIT)?;
    load.wait_progress(200, LIMIT)?;
    let errors = load.stop_with_errors()?.errors;
    let is_expected = |error: &String| is_left_alone && error.starts_with("Read");
    ensure!(errors.iter().all(is_expected), "round {number}: {errors:?}");
    scrub(cluster)?;
    cluster.compare_replicas()?;
    verifier.verify()
}

#[test]
fn a_thousand_falsified_writes_reach_no_client() -> Result<()> {
    if let Some(reason) = disk::unavailable() {
        skipped(NAME, &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let devices =
        NODES.iter().zip(depth::seed()..).map(|(node, seed)| Device::new(scratch.path(), node, SIZE, seed));
    let devices = devices.collect::<Result<Vec<_>>>()?;
    let data_paths =
        NODES.iter().zip(&devices).map(|(node, device)| ((*node).into(), device.path())).collect();
    // The copy that is right must stay a member while the other disk lies.
    let options =
        ClusterOptions { data_paths, neighbours: false, ..ClusterOptions::sized(SIZE).long_lease() };
    with_cluster(NAME, options, |cluster| {
        turn_on(cluster)?;
        let area =
            VerifierOptions { pause: Duration::from_millis(4), request_units_max: 8, ..Default::default() };
        let mut verifier = Verifier::new(cluster.targets()?, area);
        for number in 0..depth::rounds(4) {
            round(cluster, &mut verifier, &devices, number)?;
        }
        for (node, device) in NODES.iter().zip(&devices) {
            let lies = device.disk().counts().falsified;
            let sums = sums(cluster, node)?;
            ensure!(sums["healed_blocks"].as_u64() > Some(0) && sums["bad_blocks"] == 0, "{node} has {sums}");
            measured(
                NAME,
                &format!("{node}: {lies} writes falsified, {} blocks healed", sums["healed_blocks"]),
            );
        }
        Ok(())
    });
    Ok(())
}
