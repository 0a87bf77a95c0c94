//! Which backups a directory keeps: those of a namesake, pinned and manual ones, and none that are deleted.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use blkrepl_tests::ClusterOptions;
use blkrepl_tests::proc::refused;
use serde_json::Value;

use super::{
    MIB, Model, check_no_remains, check_volume, command, file_of, finish, json, listed, offline, text,
    time_of, with_backups,
};

fn ids(backups: &[Value]) -> Vec<&str> {
    backups.iter().map(|backup| text(&backup["id"])).collect()
}

#[test]
fn only_an_operator_removes_the_backups_of_a_namesake_and_pinned_or_manual_ones() {
    with_backups("backup_keeping", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let dir = &top.join("db");
        let mut model = Model::blank("db", MIB, 6);
        let back_up = |flags: &str| json(command(cluster, "n1", dir, &format!("backup db --to DIR {flags}")));
        let check = |wanted: &[&Value]| -> Result<()> {
            let found = listed(dir)?;
            let wanted = Vec::from_iter(wanted.iter().copied().cloned());
            ensure!(ids(&found) == ids(&wanted), "{found:?}");
            check_no_remains(dir)
        };
        cluster.create_volume("db", MIB as u64, &["n1"])?;
        model.change(cluster, &[(0, MIB)], &[])?;
        let begun = Instant::now();
        let real = back_up("--every 1d --rate 1MiB --no-compress")?;
        ensure!(begun.elapsed() >= Duration::from_secs(1), "--rate has no effect");

        cluster.must("volume rename db --to old")?;
        let renamed = json(command(cluster, "n1", dir, "backup old --to DIR"))?;
        ensure!(renamed["volumes"][0]["base"] == file_of(&real), "{renamed}");
        cluster.create_volume("db", MIB as u64, &["n1"])?;
        let first = back_up("--every 1d --keep 1x1s --pin")?;
        ensure!(text(&first["volumes"][0]["why"]).contains("of another volume named db"), "{first}");
        let manual = back_up("--full-every 1s")?;
        ensure!(text(&manual["volumes"][0]["why"]).contains("the last full image is of"), "{manual}");
        let last = back_up("--every 3d --keep 1x1s")?;
        check(&[&real, &renamed, &first, &manual, &last])?;
        let told = json(command(cluster, "n1", dir, "restore --from DIR --volume db --as copy --dry-run"))?;
        ensure!(told["id"] == real["id"], "the backup of an empty namesake is chosen: {told}");
        let list = finish(offline(dir, "backup list DIR"))?.stdout;
        ensure!(list.contains("also has backups of another volume named db"), "{list}");

        let change = |line: &str| finish(offline(dir, &format!("backup {line}")));
        refused(&change(&format!("delete DIR {} {}", file_of(&real), file_of(&first)))?, &["is pinned"])?;
        refused(&change(&format!("delete DIR {}", &time_of(&real)[..10]))?, &["no backup is named"])?;
        change(&format!("delete DIR {} --dry-run", file_of(&manual)))?.ok()?;
        change(&format!("pin DIR {} --off", time_of(&first)))?.ok()?;
        change(&format!("pin DIR {}", text(&manual["id"])))?.ok()?;
        let newest = back_up("--keep 1x1s")?;
        check(&[&real, &renamed, &first, &manual, &last, &newest])?;
        change(&format!("delete DIR {} {}", file_of(&first), file_of(&last)))?.ok()?;
        check(&[&real, &renamed, &manual, &newest])?;
        let deleted = change(&format!("delete DIR {}", file_of(&real)))?.ok()?.stdout;
        ensure!(deleted.contains("other backups rest on them"), "{deleted}");
        check(&[&renamed, &manual, &newest])?;
        finish(command(cluster, "n1", dir, "restore --from DIR --volume old --as copy --at now"))?.ok()?;
        check_volume(cluster, "copy", &model.content)?;
        refused(&change(&format!("delete DIR /{}", file_of(&renamed)))?, &["no backup is named"])?;
        let deleted = change(&format!("delete DIR {}", file_of(&renamed)))?.ok()?.stdout;
        ensure!(deleted.contains("leaves no whole backup of that volume old"), "{deleted}");
        check(&[&manual, &newest])
    });
}
