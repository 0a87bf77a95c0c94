//! Hashes find the lost writes that the CRCs of b9e88f4 miss, also in a volume that has begun with CRCs.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};
use blkrepl_tests::Cluster;
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::released::{NODES, Release, with_released};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;

use super::default::has_checksums;
use super::{LIMIT, scrub, sums, turn_on};

const BLOCKS: u32 = 32;

/// Blocks that each end in their own CRC-32, as the pages of some databases do.
fn pages(version: u32) -> Vec<u8> {
    let page = |number: u32| {
        let body = (version * BLOCKS + number).to_le_bytes().repeat(1023);
        [&body[..], &crc32fast::hash(&body).to_le_bytes()].concat()
    };
    (0..BLOCKS).flat_map(page).collect()
}

fn write(cluster: &Cluster, offset: u64, bytes: &[u8]) -> Result<()> {
    let mut client = connect_any(&cluster.targets()?, LIMIT)?;
    client.write(offset, bytes)?;
    client.flush()
}

/// Puts `stale` on the primary's disk, and checks that a client reads `right` all the same.
fn check_healed(cluster: &Cluster, offset: u64, stale: &[u8], right: &[u8]) -> Result<()> {
    let primary = cluster.wait_primary(LIMIT)?;
    let file = OpenOptions::new().write(true).open(cluster.node(&primary)?.data()?)?;
    file.write_all_at(stale, offset)?;
    file.sync_all()?;
    let read = connect_any(&cluster.targets()?, LIMIT)?.read(offset, right.len() as u32)?;
    ensure!(read == right, "wrong blocks are served at {offset}");
    Ok(())
}

#[test]
fn a_volume_of_the_third_release_stays_covered_while_its_crcs_become_hashes() {
    with_released(Release::THIRD, "checksums_kinds", |cluster, _| {
        let far = 8 << 20;
        let noise = vec![0x5a; pages(0).len()];
        turn_on(cluster)?;
        let covered = cluster.must("volume verify vol0 --status")?["version"].clone();
        [0, far].into_iter().try_for_each(|offset| write(cluster, offset, &pages(1)))?;
        // The witness comes last, so the feature level rises while nothing happens to the volume.
        for node in NODES {
            cluster.stop_node(node)?;
            cluster.install(node, None);
            cluster.restart(node)?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
            if node == "n2" {
                check_healed(cluster, far, &noise, &pages(1))?;
                cluster.must("volume create mixed --size 1MiB")?;
                ensure!(
                    !has_checksums(cluster, "mixed")?,
                    "the default has changed before the upgrade's end"
                );
            }
        }
        wait_for("the conversion", LIMIT, || {
            ensure!(
                cluster.volume_status()?.more.get("verify").is_some_and(|run| run["state"] == "finished")
            );
            ensure!(
                cluster.must("volume verify vol0 --status")?["version"] != covered,
                "no further run has ended"
            );
            for node in ["n1", "n2"] {
                let sums = sums(cluster, node)?;
                assert_eq!(sums["covered_bytes"], sums["total_bytes"]);
                ensure!(sums["unconverted_bytes"] == 0, "{node} has {sums}");
            }
            Ok(())
        })?;
        // The first write was made with CRCs, and the second is made with hashes.
        check_healed(cluster, 0, &pages(0), &pages(1))?;
        write(cluster, far, &pages(2))?;
        check_healed(cluster, far, &pages(1), &pages(2))?;
        scrub(cluster).map(drop)
    });
}
