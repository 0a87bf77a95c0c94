//! A volume grows on devices. One without the room is refused before anything has changed.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

use anyhow::ensure;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::disk::LoopDisk;
use blkrepl_tests::proc::refused;
use blkrepl_tests::report::skipped;
use blkrepl_tests::resize::{check_new_space, resize, resize_at_last};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, files, scenario};

const SIZE: u64 = 64 << 20;
const GROWN: u64 = 160 << 20;
const BLOCK: u64 = 4096;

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
    let options = ClusterOptions { data_paths, ..ClusterOptions::sized(SIZE) };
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
