//! The snapshots of a group are of one instant.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Result, anyhow, ensure};
use blkrepl_tests::cluster::{Cluster, FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::scenario::with_cluster;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_until;

use super::{BLOCK, MIB, options, says};

const SNAPSHOTS: usize = 12;

/// Counts upwards as a database would: each number goes to the log, and only then to the tables.
fn count(log: &[String], tables: &[String], written: &AtomicU64, ends: &AtomicBool) -> Result<()> {
    let mut links = [connect_any(log, FAILOVER_LIMIT)?, connect_any(tables, FAILOVER_LIMIT)?];
    while !ends.load(Ordering::Relaxed) {
        let block = (written.load(Ordering::Relaxed) + 1).to_le_bytes().repeat(BLOCK / 8);
        links.iter_mut().try_for_each(|link| link.write(0, &block))?;
        written.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

fn number_in(cluster: &Cluster, export: &str) -> Result<u64> {
    let bytes = connect_any(&cluster.targets_of(export)?, FAILOVER_LIMIT)?.read(0, 8)?;
    Ok(u64::from_le_bytes(bytes[..].try_into()?))
}

#[test]
fn p12_no_snapshot_of_a_group_has_a_write_whose_predecessor_another_lacks() {
    with_cluster("snapshot_group", options(MIB), |cluster| {
        cluster.create_volume("wal", MIB as u64, &["n2", "n1"])?;
        cluster.wait_volumes_in_sync("n1", &["vol0", "wal"], SYNC_LIMIT)?;
        says(cluster, "n3", "snapshot create vol0,wal@empty", &["snapshot space"])?;
        let log = cluster.targets_of("wal")?;
        let tables = cluster.targets()?;
        let written = AtomicU64::new(0);
        let ends = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| count(&log, &tables, &written, &ends));
            let taken = (0..SNAPSHOTS).try_for_each(|round| {
                let before = written.load(Ordering::Relaxed);
                wait_until("writes", FAILOVER_LIMIT, || written.load(Ordering::Relaxed) > before + 1)?;
                // The asked node reaches the volume that it serves sooner than the other.
                let node = ["n1", "n2", "n3"][round % 3];
                let volumes = ["vol0,wal", "wal,vol0"][round % 2];
                says(cluster, node, &format!("snapshot create {volumes}@s{round}"), &[])
            });
            ends.store(true, Ordering::Relaxed);
            writer.join().map_err(|_| anyhow!("the writer panicked"))?.and(taken)
        })?;
        let mut before = 0;
        for round in 0..SNAPSHOTS {
            let logged = number_in(cluster, &format!("wal@s{round}"))?;
            let stored = number_in(cluster, &format!("vol0@s{round}"))?;
            ensure!(
                [stored, stored + 1].contains(&logged),
                "s{round}: the log has {logged}, the tables {stored}"
            );
            ensure!(stored > before, "s{round} has {stored}, and its predecessor {before}");
            before = stored;
        }

        says(cluster, "n3", "snapshot rollback vol0@s0 --dry-run", &["made of 2 volumes"])?;
        says(cluster, "n3", "snapshot rollback vol0,wal@s0", &["rolled volumes vol0, wal back to s0"])?;
        for volume in ["vol0", "wal"] {
            ensure!(
                number_in(cluster, volume)? == number_in(cluster, &format!("{volume}@s0"))?,
                "{volume} differs"
            );
        }
        Ok(())
    });
}
