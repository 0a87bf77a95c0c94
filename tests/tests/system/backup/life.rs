//! Backups of a group through trims, a resize and pruning, and what `check` and `restore` say of damage.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::proc::refused;
use blkrepl_tests::{Cluster, ClusterOptions};
use serde_json::Value;

use super::{
    BLOCK, MIB, Model, check_file, check_no_remains, check_volume, command, file_of, finish, items, json,
    listed, offline, points, text, with_backups,
};

const BOTH: &str = "backup vol0,wal --to DIR";

#[test]
fn a_group_is_backed_up_pruned_checked_and_restored() {
    with_backups("backup_life", ClusterOptions::sized(4 * MIB as u64), |cluster, top| {
        cluster.create_volume("wal", MIB as u64, &["n2", "n1"])?;
        cluster.wait_volumes_in_sync("n1", &["wal"], SYNC_LIMIT)?;
        let mut db = Model::blank("vol0", 4 * MIB, 2);
        let mut wal = Model::blank("wal", MIB, 3);
        let dir = &top.join("shop");
        let other = &top.join("other");
        let mut taken = Vec::new();
        for round in 0..5 {
            match round {
                0 => db.change(cluster, &[(0, 3 * MIB)], &[])?,
                1 => {
                    db.change(cluster, &[(BLOCK, BLOCK)], &[(3 * BLOCK, BLOCK), (MIB, MIB), (3 * MIB, MIB)])?
                }
                2 => {
                    // A second directory has a bookmark of its own.
                    json(command(cluster, "n2", other, "backup vol0 --to DIR"))?;
                    cluster.cli("n1", &["volume", "resize", "vol0", "--size", "6148KiB"])?.ok()?;
                    db.content.resize(6 * MIB + BLOCK, 0);
                    db.change(cluster, &[(6 * MIB, BLOCK), (MIB + BLOCK, BLOCK)], &[])?;
                }
                3 => {}
                _ => db.change(cluster, &[(5 * MIB, BLOCK)], &[(0, 2 * BLOCK)])?,
            }
            wal.touch(cluster)?;
            let backup = json(command(cluster, "n1", dir, BOTH))?;
            let is_full = |image: &Value| image["base"].is_null();
            ensure!(items(&backup["volumes"]).iter().all(|image| is_full(image) == (round == 0)), "{backup}");
            let changed = [3 * MIB, MIB + 2 * BLOCK, 2 * BLOCK, 0, 3 * BLOCK][round];
            ensure!(backup["volumes"][0]["changed_bytes"] == changed, "round {round}: {backup}");
            ensure!(round == 0 || backup["volumes"][0]["file_bytes"].as_u64() < Some(64 << 10), "{backup}");
            taken.push((backup, db.content.clone(), wal.content.clone()));
        }
        let again = json(command(cluster, "n2", other, "backup vol0 --to DIR"))?;
        ensure!(again["volumes"][0]["base"].is_string(), "the other directory has lost its base: {again}");
        ensure!(points(cluster, "vol0")? == ["bookmark"; 2] && points(cluster, "wal")? == ["bookmark"]);
        let check_kept = |count: usize| -> Result<()> {
            finish(offline(dir, "backup check DIR"))?.ok()?;
            let kept = listed(dir)?;
            let mut known =
                taken.iter().filter(|(backup, ..)| kept.iter().any(|kept| kept["id"] == backup["id"]));
            ensure!(known.clone().count() == count, "{kept:?}");
            known.try_for_each(|(backup, db, wal)| {
                check_file(dir, file_of(backup), db)?;
                check_file(dir, text(&backup["volumes"][1]["file"]), wal)
            })
        };
        check_kept(5)?;

        json(command(cluster, "n1", dir, &format!("{BOTH} --keep 5x1s --yes")))?;
        check_kept(4)?;
        // The first and the newest backup stay.
        wal.touch(cluster)?;
        json(command(cluster, "n1", dir, &format!("{BOTH} --keep 9x10y --yes")))?;
        let kept = listed(dir)?;
        ensure!(kept[0]["id"] == taken[1].0["id"] && kept.len() < 4, "{kept:?}");
        let newest = kept.last().context("no backup")?;
        ensure!(newest["volumes"][0]["hash"] == taken[4].0["volumes"][0]["hash"], "{newest}");
        check_file(dir, file_of(newest), &db.content)?;
        finish(offline(dir, "backup check DIR"))?.ok()?;
        check_no_remains(dir)?;

        let restore = |rest: &str| finish(command(cluster, "n2", dir, &format!("restore --from DIR {rest}")));
        refused(&restore("--as one")?, &["one name for each of vol0,wal"])?;
        refused(&restore("--as new,wal")?, &["'wal' exists"])?;
        refused(&restore("--volume logs --as new")?, &["no backup of logs"])?;
        refused(&restore("--at 2001-02-03 --as a,b")?, &["up to 2001-02-03 23:59:59 UTC", "the oldest"])?;
        let said =
            restore(&format!("--volume wal,vol0 --at {} --as wal2,db2", file_of(&taken[3].0)))?.ok()?;
        ensure!(said.stderr.contains("the backup that --at names is gone"), "{}", said.text());
        check_volume(cluster, "db2", &taken[1].1)?;
        check_volume(cluster, "wal2", &taken[1].2)?;

        damage_is_found(cluster, dir, newest, &wal)?;
        pruning_spares_the_last_intact_backup(cluster, &top.join("rotten"), &mut wal)?;

        // The bookmark of the other directory is lost.
        let view = json(command(cluster, "n1", dir, "snapshot list vol0"))?;
        let name = text(&view["volumes"][0]["points"][0]["name"]);
        cluster.cli("n1", &["snapshot", "delete", &format!("vol0@{name}")])?.ok()?;
        let full = json(command(cluster, "n2", other, "backup vol0 --to DIR --keep 1x1s --yes"))?;
        ensure!(text(&full["volumes"][0]["why"]).contains("no longer has the bookmark"), "{full}");
        ensure!(items(&full["pruned"]).len() == 2, "{full}");
        check_file(other, file_of(&full), &db.content)?;
        check_no_remains(other)
    });
}

/// Harms the increment of wal in the newest backup.
fn damage_is_found(cluster: &Cluster, dir: &Path, newest: &Value, wal: &Model) -> Result<()> {
    let file = text(&newest["volumes"][1]["file"]);
    let path = dir.join(file);
    let whole = fs::read(dir.join(file))?;
    let is_of_wal =
        |block: &[u8]| block != [0; BLOCK] && wal.content.chunks(BLOCK).any(|known| known == block);
    let data = whole.chunks(BLOCK).position(is_of_wal).context("the increment has no data")? * BLOCK;
    let harmed = fs::File::options().write(true).open(&path)?;
    let check = |words: &str| -> Result<()> {
        let said = finish(offline(dir, "backup check DIR --json"))?;
        let view: Value = serde_json::from_str(&said.stdout)?;
        let images = items(&view["backups"]).iter().flat_map(|backup| items(&backup["volumes"]));
        let damaged = Vec::from_iter(images.filter(|image| image["problem"].is_string()));
        let is_named =
            damaged.len() == 1 && damaged[0]["file"] == file && text(&damaged[0]["problem"]).contains(words);
        ensure!(said.code() == 1 && is_named, "{words}: {}", said.text());
        // The first volume is whole, and is not restored without the second.
        refused(&finish(command(cluster, "n1", dir, "restore --from DIR --as bad1,bad2"))?, &[words])?;
        let volumes = cluster.status_of("n1")?.volumes;
        ensure!(volumes.iter().all(|volume| !volume.name.starts_with("bad")), "a volume is left");
        Ok(())
    };
    harmed.write_all_at(&[!whole[data]], data as u64)?;
    check("does not have its hash")?;
    let rest =
        json(command(cluster, "n1", dir, "restore --from DIR --volume wal --as rest --despite-damage"))?;
    let lost = &rest["volumes"][0]["lost"];
    let mut left = wal.content.clone();
    let at =
        left.chunks(BLOCK).position(|block| *block == whole[data..data + BLOCK]).context("no block")? * BLOCK;
    ensure!(*lost == serde_json::json!([{"offset": at, "bytes": BLOCK}]), "{rest}");
    ensure!(text(&rest["text"]).contains(&format!("rest IS NOT WHOLE: {file} is damaged")), "{rest}");
    left[at..at + BLOCK].fill(0);
    check_volume(cluster, "rest", &left)?;
    // A check that cannot look leaves the marks as they are.
    let mut blind = offline(dir, "backup check DIR")?;
    blind.env("TMPDIR", dir.join("nowhere"));
    refused(&finish(Ok(blind))?, &["the backups were not checked"])?;
    let problems = listed(dir)?
        .iter()
        .flat_map(|backup| items(&backup["volumes"]))
        .filter(|image| image["problem"].is_string())
        .count();
    ensure!(problems == 1, "{problems} backups count as damaged");
    harmed.set_len(data as u64)?;
    check("truncated")?;
    fs::remove_file(&path)?;
    check("missing")?;
    let next = json(command(cluster, "n1", dir, BOTH))?;
    let db = &next["volumes"][0];
    let log = &next["volumes"][1];
    ensure!(
        db["base"].is_string() && log["base"].is_null() && text(&log["why"]).contains("missing"),
        "{next}"
    );
    check_file(dir, text(&log["file"]), &wal.content)?;

    // Only a check finds a flipped byte, and the next backup heeds it.
    flip(&dir.join(text(&log["file"])), wal)?;
    ensure!(finish(offline(dir, "backup check DIR"))?.code() == 1);
    let log = json(command(cluster, "n1", dir, BOTH))?["volumes"][1].take();
    ensure!(log["base"].is_null() && text(&log["why"]).contains("has found"), "{log}");
    check_file(dir, text(&log["file"]), &wal.content)
}

/// Flips a bit of the volume's data in a file.
fn flip(path: &Path, volume: &Model) -> Result<()> {
    let mut content = fs::read(path)?;
    let is_data = |block: &&mut [u8]| {
        **block != [0; BLOCK] && volume.content.chunks(BLOCK).any(|known| known == *block)
    };
    content.chunks_mut(BLOCK).find(is_data).context("the file has no data")?[0] ^= 1;
    Ok(fs::write(path, content)?)
}

fn pruning_spares_the_last_intact_backup(cluster: &Cluster, dir: &Path, wal: &mut Model) -> Result<()> {
    json(command(cluster, "n1", dir, "backup wal --to DIR"))?;
    wal.change(cluster, &[(0, BLOCK)], &[])?;
    flip(&dir.join(file_of(&json(command(cluster, "n1", dir, "backup wal --to DIR"))?)), wal)?;
    let next = json(command(cluster, "n1", dir, "backup wal --to DIR --keep 1x1s --yes"))?;
    ensure!(text(&next["volumes"][0]["why"]).contains("has found"), "{next}");
    check_file(dir, file_of(&next), &wal.content)?;
    check_no_remains(dir)
}
