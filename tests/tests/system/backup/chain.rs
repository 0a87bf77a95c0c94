//! A long chain of increments with a failover before each.

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::report::measured;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions};

use super::{
    BLOCK, MIB, Model, check_file, check_volume, command, file_of, finish, json, offline, points, time_of,
    with_backups,
};

const SIZE: usize = 8 * MIB;
const INCREMENTS: usize = 20;
/// Single blocks, spread over the whole volume, so that larger clusters would multiply the size of an increment.
const CHANGED_BLOCKS: usize = 200;

/// Kills the primary or moves its role, and waits until the other node serves.
fn fail_over(cluster: &mut Cluster, kills: bool) -> Result<()> {
    cluster.wait_in_sync(SYNC_LIMIT)?;
    let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
    let secondary = cluster.secondary()?;
    if !kills {
        let line = ["move", "vol0", "--to", &secondary];
        return wait_for("the move", SYNC_LIMIT, || cluster.cli("n3", &line)?.ok().map(drop));
    }
    cluster.kill(&primary)?;
    wait_for("the other node to serve", SYNC_LIMIT, || {
        ensure!(cluster.wait_primary(FAILOVER_LIMIT)? != primary, "{primary} is still primary");
        Ok(())
    })?;
    cluster.restart(&primary)
}

#[test]
fn twenty_increments_with_a_failover_before_each_restore_byte_for_byte() {
    let options = ClusterOptions::sized(SIZE as u64).in_memory();
    with_backups("backup_chain", options, |cluster, top| {
        let dir = &top.join("vol0");
        let mut model = Model::blank("vol0", SIZE, 1);
        model.change(cluster, &[(0, 3 * MIB), (5 * MIB, MIB)], &[])?;
        let mut taken =
            vec![(json(command(cluster, "n3", dir, "backup vol0 --to DIR"))?, model.content.clone())];
        let mut worst = 0;
        for round in 0..INCREMENTS {
            let stride = SIZE / BLOCK / CHANGED_BLOCKS;
            let blocks =
                (0..CHANGED_BLOCKS).map(|at| at * stride + model.random.below(stride as u64) as usize);
            let written = Vec::from_iter(blocks.map(|block| (block * BLOCK, BLOCK)));
            model.change(cluster, &written, &[(round * 97 * BLOCK, 5 * BLOCK)])?;
            fail_over(cluster, round % 2 == 0)?;
            let backup = json(command(cluster, "n3", dir, "backup vol0 --to DIR"))?;
            let previous = file_of(&taken[round].0);
            ensure!(
                backup["volumes"][0]["base"] == previous,
                "round {round} does not rest on {previous}: {backup}"
            );
            let stored = std::fs::metadata(dir.join(file_of(&backup)))?.len() as usize;
            ensure!(stored * 10 <= CHANGED_BLOCKS * BLOCK * 11, "round {round} has stored {stored} bytes");
            worst = worst.max(stored);
            taken.push((backup, model.content.clone()));
        }
        let ratio = worst as f64 / (CHANGED_BLOCKS * BLOCK) as f64;
        measured("backup_chain", &format!("the largest increment has {ratio:.3} times the changed blocks"));
        ensure!(points(cluster, "vol0")? == ["bookmark"], "more than one bookmark is left");

        // The names of the backing files are relative.
        let moved = &top.join("moved");
        std::fs::rename(dir, moved)?;
        taken.iter().try_for_each(|(backup, content)| check_file(moved, file_of(backup), content))?;
        finish(offline(moved, "backup check DIR"))?.ok()?;

        let options = ClusterOptions { neighbours: false, ..ClusterOptions::sized(MIB as u64) };
        let mut new = Cluster::start(options)?;
        finish(command(&new, "n2", moved, "restore --from DIR --as newest"))?.ok()?;
        check_volume(&new, "newest", &model.content)?;
        let (backup, content) = &taken[INCREMENTS / 2];
        finish(command(
            &new,
            "n3",
            moved,
            &format!("restore --from DIR --at {} --as middle", time_of(backup)),
        ))?
        .ok()?;
        check_volume(&new, "middle", content)?;
        new.stop()
    });
}
