//! Backups and restores that are interrupted, killed, out of room, overtaken by a failover, or run twice at once.

use std::path::Path;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::disk::Tmpfs;
use blkrepl_tests::proc::{Proc, is_root, refused};
use blkrepl_tests::report::skipped_part;
use blkrepl_tests::wait::{wait_for, wait_until};
use blkrepl_tests::{Cluster, ClusterOptions};
use rustix::process::Signal;

use super::{
    Held, MIB, Model, check_file, check_no_remains, check_volume, command, file_of, finish, json, listed,
    offline, points, with_backups,
};

const BACKUP: &str = "backup vol0 --to DIR";

#[test]
fn a_run_that_is_cut_short_leaves_the_chain_whole() {
    with_backups("backup_mishaps", ClusterOptions::sized(8 * MIB as u64), |cluster, top| {
        let dir = &top.join("vol0");
        let mut model = Model::blank("vol0", 8 * MIB, 4);
        refused(
            &finish(command(cluster, "n1", &dir.join("below"), BACKUP))?,
            &["directory above it is missing"],
        )?;
        refused(
            &finish(command(cluster, "n1", dir, "backup vol9 --to DIR"))?,
            &["no volume is named 'vol9'"],
        )?;
        refused(&finish(offline(top, "backup list DIR"))?, &["no directory of backups"])?;
        model.change(cluster, &[(0, MIB)], &[])?;
        let first = json(command(cluster, "n1", dir, BACKUP))?;
        model.touch(cluster)?;

        let mut held = Held::before_copying(command(cluster, "n1", dir, BACKUP), top)?;
        ensure!(held.process.end(Signal::INT, SYNC_LIMIT)?.code() == Some(1), "{}", held.process.output());
        ensure!(points(cluster, "vol0")? == ["bookmark"], "Ctrl-C has left a snapshot");
        check_no_remains(dir)?;
        wait_finding(cluster, true)?;

        Held::before_copying(command(cluster, "n1", dir, BACKUP), top)?
            .process
            .end(Signal::KILL, SYNC_LIMIT)?;
        ensure!(points(cluster, "vol0")? == ["bookmark", "snapshot"] && listed(dir)?.len() == 1);
        finish(offline(dir, "backup check DIR"))?.ok()?;

        // The next run removes the remains. Its primary dies, and the same timer fires on another node.
        let timed = format!("{BACKUP} --every 1d");
        let held = Held::before_copying(command(cluster, "n3", dir, &timed), top)?;
        let content = model.content.clone();
        let secondary = cluster.secondary()?;
        let mut second =
            Proc::spawn("second", &mut command(cluster, &secondary, dir, &timed)?, &top.join("log"))?;
        wait_until("the second run to wait", SYNC_LIMIT, || second.output().contains("waiting for another"))?;
        model.change(cluster, &[(0, MIB)], &[])?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        cluster.kill(&primary)?;
        held.release()?;
        ensure!(
            second.wait(SYNC_LIMIT)?.success() && second.output().contains("no backup is due"),
            "{}",
            second.output()
        );
        cluster.restart(&primary)?;
        let backups = listed(dir)?;
        ensure!(backups.len() == 2 && backups[1]["volumes"][0]["base"] == file_of(&first), "{backups:?}");
        check_file(dir, file_of(&backups[1]), &content)?;
        ensure!(points(cluster, "vol0")? == ["bookmark"], "the remains of the killed run stay");
        check_no_remains(dir)?;
        wait_finding(cluster, false)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;

        restores_are_cut_short(cluster, dir, top, &content)?;
        if is_root() {
            return the_disk_fills(cluster, top, &mut model);
        }
        skipped_part("backup_mishaps", "a disk that fills needs root");
        Ok(())
    });
}

/// Waits until health says, or does not say, that the last backup has failed.
fn wait_finding(cluster: &Cluster, is_expected: bool) -> Result<()> {
    wait_for("the finding", FAILOVER_LIMIT, || {
        let health = cluster.cli("n3", &["health", "--json"])?.ok()?.stdout;
        ensure!(health.contains("backup_failed") == is_expected, "{health}");
        Ok(())
    })
}

fn restores_are_cut_short(cluster: &Cluster, dir: &Path, top: &Path, content: &[u8]) -> Result<()> {
    let restore = || command(cluster, "n3", dir, "restore --from DIR --as copy");
    let copies = || -> Result<Vec<String>> {
        let names = cluster.status_of("n3")?.volumes.into_iter().map(|volume| volume.name);
        Ok(names.filter(|name| name.starts_with("copy")).collect())
    };
    Held::before_copying(restore(), top)?.process.end(Signal::INT, SYNC_LIMIT)?;
    ensure!(copies()?.is_empty(), "Ctrl-C has left {:?}", copies()?);
    Held::before_copying(restore(), top)?.process.end(Signal::KILL, SYNC_LIMIT)?;
    ensure!(cluster.cli("n3", &["volume", "show", "copy"])?.stdout.contains("NOT FINISHED"));
    finish(restore())?.ok()?;
    ensure!(copies()? == ["copy"], "{:?}", copies()?);
    check_volume(cluster, "copy", content)
}

fn the_disk_fills(cluster: &Cluster, top: &Path, model: &mut Model) -> Result<()> {
    let disk = Tmpfs::mount(&top.join("small"))?;
    let dir = &disk.path().join("vol0");
    json(command(cluster, "n1", dir, BACKUP))?;
    let spare = disk.path().join("spare");
    std::fs::write(&spare, vec![1; 2 * MIB])?;
    disk.fill()?;
    std::fs::remove_file(spare)?;
    model.change(cluster, &[(2 * MIB, 6 * MIB)], &[])?;
    refused(&finish(command(cluster, "n1", dir, BACKUP))?, &["No space left", "free some space"])?;
    ensure!(points(cluster, "vol0")? == ["bookmark"; 2], "the full disk has left a snapshot");
    check_no_remains(dir)?;
    model.change(cluster, &[], &[(2 * MIB, 6 * MIB)])?;
    let next = json(command(cluster, "n1", dir, BACKUP))?;
    ensure!(next["volumes"][0]["base"].is_string(), "{next}");
    disk.fill()?;
    finish(offline(dir, &format!("backup delete DIR {}", file_of(&next))))?.ok()?;
    finish(offline(dir, "backup check DIR"))?.ok()?;
    check_no_remains(dir)
}
