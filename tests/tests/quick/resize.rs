//! A volume grows under its clients: with a replica away, with a node killed in the middle, on files and on devices.
//! New space reads as zeroes, what was written stays, nothing is copied for it, and a disk without the room is refused
//! before anything has changed.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::bits::{Random, fresh_seed};
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::disk::LoopDisk;
use blkrepl_tests::proc::{Finished, Proc, refused};
use blkrepl_tests::report::{measured, skipped, step};
use blkrepl_tests::status::numbers_named;
use blkrepl_tests::verify::{Verifier, VerifierOptions, connect_any};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, files, scenario, with_cluster};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 64 * MIB;
const GROWN: u64 = 160 * MIB;
const BLOCK: u64 = 4096;

fn resize(cluster: &Cluster, size: u64) -> Result<Finished> {
    let node = cluster.wait_primary(FAILOVER_LIMIT)?;
    cluster.cli(&node, &["volume", "resize", "vol0", "--size", &size.to_string()])
}

/// Repeats the command while a node that is needed is away or has not heard of the others yet.
fn resize_at_last(cluster: &Cluster, size: u64) -> Result<Finished> {
    wait_for("a larger volume", SYNC_LIMIT, || resize(cluster, size)?.ok())
}

fn compare(cluster: &Cluster, size: u64) -> Result<()> {
    let nodes = cluster.data_nodes()?;
    files::compare(nodes[0].data()?, nodes[1].data()?, size)
}

/// A client that connects now has all of it, zeroes first.
fn check_new_space(cluster: &Cluster, from: u64, to: u64) -> Result<()> {
    let mut link = connect_any(&cluster.targets()?, FAILOVER_LIMIT)?;
    ensure!(link.size() == to, "the export has {} bytes, not {to}", link.size());
    for offset in [from, to - BLOCK] {
        ensure!(link.read(offset, BLOCK as u32)?.iter().all(|byte| *byte == 0), "no zeroes at {offset}");
    }
    Ok(())
}

#[test]
fn a_volume_grows_under_load_and_nothing_is_copied() {
    with_cluster("resize_under_load", ClusterOptions::quick(SIZE), |cluster| {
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
    with_cluster("resize_away", ClusterOptions::quick(SIZE), |cluster| {
        let (primary, away) = (cluster.wait_primary(FAILOVER_LIMIT)?, cluster.secondary()?);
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
        let moved: u64 =
            cluster.events(&primary)?.iter().flat_map(|event| numbers_named(event, "moved_bytes")).sum();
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
    let mut random = Random::new(fresh_seed());
    with_cluster("resize_crash", ClusterOptions::quick(SIZE), |cluster| {
        let mut verifier = Verifier::new(cluster.targets()?, VerifierOptions::default());
        let load = verifier.start();
        let (mut size, mut cut_short) = (SIZE, 0);
        for round in 0..6 {
            size += (1 + random.below(32)) * MIB;
            let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
            let other = cluster.secondary()?;
            // The command is given to the one that stays.
            let (victim, stays) = if round % 2 == 0 { (&primary, &other) } else { (&other, &primary) };
            let mut command = Command::new(blkrepl()?);
            command.arg("--admin").arg(cluster.node(stays)?.admin);
            command.args(["volume", "resize", "vol0", "--size", &size.to_string()]);
            let log = cluster.dir().join(format!("resize{round}.log"));
            let mut command = Proc::spawn("resize", &mut command, &log)?;
            // No condition to wait for: a crash may come at any moment.
            std::thread::sleep(Duration::from_millis(random.below(80)));
            cluster.kill(victim)?;
            cut_short += u32::from(!command.wait(COMMAND_LIMIT)?.success());
            cluster.restart(victim)?;
            resize_at_last(cluster, size)?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
            check_new_space(cluster, size - BLOCK, size)?;
        }
        measured("resize_crash", &format!("{cut_short} of 6 commands were cut short"));
        load.stop()?;
        verifier.verify()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        compare(cluster, size)
    });
}

/// A device holds anything behind the volume. It is enlarged first, on every node.
#[test]
fn devices_have_to_have_the_room_and_read_as_zeroes() {
    let name = "resize_devices";
    if let Some(reason) = LoopDisk::unavailable() {
        return skipped(name, &reason);
    }
    // They go after the cluster, which has them open.
    let dir = scratch_dir().expect("a directory for disks");
    let disks = ["n1", "n2"].map(|node| LoopDisk::new(dir.path(), node, SIZE).expect("a disk"));
    let path = |disk: &LoopDisk| disk.device().expect("it has a number");
    let data_paths = [("n1".to_owned(), path(&disks[0])), ("n2".to_owned(), path(&disks[1]))].into();
    let options = ClusterOptions { data_paths, ..ClusterOptions::by_hand(SIZE, 2) };
    scenario(
        name,
        || Cluster::prepare(options),
        |cluster| {
            cluster.start_all()?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
            let shown = [&disks[0], &disks[1]].map(|disk| path(disk).display().to_string());
            wait_for("a refusal that names both devices", FAILOVER_LIMIT, || {
                refused(
                    &resize(cluster, GROWN)?,
                    &[&shown[0], &shown[1], "enlarge it first", "keeps its size"],
                )
            })?;
            disks[0].extend(GROWN)?;
            let done = resize(cluster, GROWN)?;
            refused(&done, &[&shown[1]])?;
            ensure!(!done.stderr.contains(&shown[0]), "{}", done.stderr);
            disks[1].extend(GROWN)?;
            for disk in &disks {
                let device = OpenOptions::new().write(true).open(disk.device()?)?;
                for offset in [SIZE, GROWN - BLOCK] {
                    device.write_all_at(&[0x77; BLOCK as usize], offset)?;
                }
                device.sync_all()?;
            }
            resize_at_last(cluster, GROWN)?;
            check_new_space(cluster, SIZE, GROWN)?;
            cluster.stop_node("n2")?;
            cluster.restart("n2")?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
            cluster.stop()?;
            files::compare(disks[0].image(), disks[1].image(), GROWN)
        },
    );
}
