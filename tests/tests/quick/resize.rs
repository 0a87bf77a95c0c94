//! A volume grows under its clients: with a replica away, with a node killed in the middle. New space reads as
//! zeroes, what was written stays, and nothing is copied for it. Devices: `system::resize`.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::bits::Random;
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::depth;
use blkrepl_tests::proc::{Proc, refused};
use blkrepl_tests::report::step;
use blkrepl_tests::resize::{check_new_space, resize, resize_at_last};
use blkrepl_tests::status::numbers_named;
use blkrepl_tests::verify::{Verifier, VerifierOptions, connect_any};
use blkrepl_tests::{Cluster, ClusterOptions, files, with_cluster};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 64 * MIB;
const GROWN: u64 = 160 * MIB;
const BLOCK: u64 = 4096;

fn compare(cluster: &Cluster, size: u64) -> Result<()> {
    let nodes = cluster.data_nodes()?;
    files::compare(nodes[0].data()?, nodes[1].data()?, size)
}

#[test]
fn a_volume_grows_under_load_and_nothing_is_copied() {
    with_cluster("resize_under_load", ClusterOptions::sized(SIZE), |cluster| {
        let mut old_space = Verifier::new(cluster.targets()?, VerifierOptions::default());
        let load = old_space.start();
        load.wait_progress(500, FAILOVER_LIMIT)?;
        refused(&resize(cluster, SIZE / 2)?, &["only grows"])?;
        let before = cluster.volume_status()?;
        ensure!(before.size == SIZE, "a refused command changed the size");
        let done = resize_at_last(cluster, GROWN)?;
        step("resize_under_load", done.stdout.trim());
        check_new_space(cluster, SIZE, GROWN)?;
        let after = cluster.wait_in_sync(SYNC_LIMIT)?;
        ensure!(
            (&after.primary, after.size) == (&before.primary, GROWN),
            "more than the size changed: {after:?}"
        );
        ensure!(resize(cluster, GROWN)?.ok()?.stdout.contains("already"), "the same size again is no error");

        let offset = GROWN - VerifierOptions::default().len();
        let mut new_space =
            Verifier::new(cluster.targets()?, VerifierOptions { offset, ..Default::default() });
        let more = new_space.start();
        more.wait_progress(500, FAILOVER_LIMIT)?;
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        cluster.kill(&primary)?;
        more.wait_progress(500, FAILOVER_LIMIT)?;
        cluster.restart(&primary)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        more.stop()?;
        load.stop()?;
        new_space.verify()?;
        old_space.verify()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        compare(cluster, GROWN)
    });
}

#[test]
fn a_replica_that_was_away_grows_when_it_is_back() {
    with_cluster("resize_away", ClusterOptions::sized(SIZE), |cluster| {
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        let away = cluster.secondary()?;
        cluster.kill(&away)?;
        cluster.wait_removed(&primary, &["vol0"], &away, FAILOVER_LIMIT)?;
        let done = resize_at_last(cluster, GROWN)?;
        ensure!(done.stdout.contains(&away) && done.stdout.contains("grows when"), "{}", done.stdout);
        check_new_space(cluster, SIZE, GROWN)?;
        let mut link = connect_any(&cluster.targets()?, FAILOVER_LIMIT)?;
        for offset in [0, SIZE, GROWN - BLOCK] {
            link.write(offset, &[0x5a; BLOCK as usize])?;
        }
        link.flush()?;
        // The intent map is cleared lazily: what it still names counts as changed, so let it settle.
        std::thread::sleep(Duration::from_secs(3));
        cluster.restart(&away)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let moved: u64 = cluster
            .volume_events(&primary)?
            .iter()
            .flat_map(|event| numbers_named(event, "moved_bytes"))
            .sum();
        ensure!(moved < MIB, "{moved} bytes moved for three blocks");
        // It knows the new space itself.
        cluster.kill(&primary)?;
        let mut link = connect_any(&cluster.targets()?, FAILOVER_LIMIT)?;
        ensure!(link.read(GROWN - BLOCK, BLOCK as u32)? == [0x5a; BLOCK as usize], "the last block is lost");
        cluster.restart(&primary)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        compare(cluster, GROWN)
    });
}

#[test]
fn a_command_that_a_crash_cuts_short_is_repeated() {
    let mut random = Random::new(depth::seed());
    with_cluster("resize_crash", ClusterOptions::sized(SIZE), |cluster| {
        let mut verifier = Verifier::new(cluster.targets()?, VerifierOptions::default());
        let load = verifier.start();
        let mut size = SIZE;
        let mut cut_short = 0;
        // Where a crash hits is up to the machine, too. So it goes on until two have hit.
        for round in 0..60 {
            if round >= 6 && cut_short >= 2 {
                break;
            }
            size += (1 + random.below(8)) * MIB;
            let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
            let other = cluster.secondary()?;
            let (victim, asked) = [(&primary, &other), (&other, &primary), (&primary, &primary)][round % 3];
            let mut command = Command::new(blkrepl()?);
            command.arg("--admin").arg(cluster.node(asked)?.admin);
            command.args(["volume", "resize", "vol0", "--size", &size.to_string()]);
            let log = cluster.dir().join(format!("resize{round}.log"));
            let mut command = Proc::spawn("resize", &mut command, &log)?;
            // No condition to wait for: a crash may come at any moment.
            std::thread::sleep(Duration::from_millis(random.below(80)));
            cluster.kill(victim)?;
            let has_failed = !command.wait(COMMAND_LIMIT)?.success();
            cut_short += u32::from(has_failed && !command.output().contains("cannot reach a node"));
            cluster.restart(victim)?;
            resize_at_last(cluster, size)?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
            check_new_space(cluster, size - BLOCK, size)?;
        }
        ensure!(cut_short >= 2, "{cut_short} commands were cut short");
        load.stop()?;
        verifier.verify()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        compare(cluster, size)
    });
}
