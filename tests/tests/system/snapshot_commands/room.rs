//! Snapshots outlive what needs no room, and use the room that the disks have.

use anyhow::ensure;
use blkrepl_tests::client::Request;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::scenario::with_cluster;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;

use super::{MIB, check, listed, options, points, says, write};

const SIZE: usize = 48 * MIB;

#[test]
fn a_new_space_keeps_the_limit_none_that_is_given_with_it() {
    with_cluster("snapshot_no_limit", options(SIZE), |cluster| {
        cluster.wait_in_sync(SYNC_LIMIT)?;
        wait_for("the feature level", FAILOVER_LIMIT, || {
            says(cluster, "n1", "volume set vol0 --snapshot-space 8MiB --snapshot-limit none", &[])
        })?;
        let exported = cluster.cli("n1", &["export"])?.ok()?.stdout;
        ensure!(exported.contains("snapshot_limit = \"none\""), "{exported}");
        Ok(())
    });
}

#[test]
fn snapshots_outlive_zeroes_and_trims_and_their_space_grows_before_one_is_evicted() {
    with_cluster("snapshot_room", options(SIZE), |cluster| {
        cluster.wait_in_sync(SYNC_LIMIT)?;
        wait_for("the feature level", FAILOVER_LIMIT, || {
            says(cluster, "n1", "volume set vol0 --snapshot-limit none", &[])
        })?;
        let live = cluster.targets_of("vol0")?;
        let mut image = vec![0; SIZE];
        let space = || anyhow::Ok(listed(cluster, "n2", "vol0")?["space_bytes"].as_u64().unwrap_or(0) >> 20);
        let has = |name: &str, image: &[u8]| check(&cluster.targets_of(&format!("vol0@{name}"))?, image);
        write(&live, &mut image, 0, MIB, 1)?;
        says(cluster, "n1", "volume set vol0 --snapshot-space 8MiB", &["grows only for pinned snapshots"])?;
        says(cluster, "n1", "snapshot create vol0@a", &[])?;
        let a = image.clone();
        write(&live, &mut image, 0, SIZE, 2)?;
        has("a", &a)?;

        says(cluster, "n1", "snapshot create vol0@b", &[])?;
        let b = image.clone();
        let trim =
            || connect_any(&live, FAILOVER_LIMIT)?.call(&Request::Trim { offset: 0, len: SIZE as u32 });
        ensure!(trim().is_err(), "a trim has succeeded without room for its content");
        has("b", &b)?;
        ensure!(space()? == 8, "the space has grown beyond its limit");

        says(cluster, "n2", "volume set vol0 --snapshot-limit 20MiB", &["grows up to 20 MiB"])?;
        write(&live, &mut image, 0, 12 * MIB, 3)?;
        has("a", &a)?;
        ensure!(space()? == 20, "the space has {} MiB", space()?);
        says(cluster, "n1", "export", &["snapshot_space = \"20MiB\""])?;

        says(cluster, "n2", "snapshot pin vol0@b", &["is pinned"])?;
        write(&live, &mut image, 0, SIZE, 4)?;
        ensure!(points(cluster, "n2", "vol0")? == ["a:evicted", "b:snapshot"] && space()? > 48);
        says(cluster, "n1", "move vol0 --to n2", &[])?;
        says(cluster, "n1", "snapshot list", &["snapshot,pinned"])?;
        has("b", &b)?;
        check(&live, &image)?;

        says(cluster, "n1", "volume set vol0 --snapshot-limit none", &[])?;
        says(cluster, "n1", "snapshot create vol0@c", &[])?;
        trim()?;
        check(&live, &vec![0; SIZE])?;
        ensure!(points(cluster, "n2", "vol0")? == ["a:evicted", "b:snapshot", "c:snapshot"]);
        has("c", &image)
    });
}
