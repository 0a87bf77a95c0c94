//! The commands of docs/how-to/backup.md, and that of the timer's unit with the page's settings.

use std::fs;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::ClusterOptions;
use blkrepl_tests::binary::workspace;
use blkrepl_tests::cluster::SYNC_LIMIT;
use serde_json::Value;

use super::{MIB, Model, check_volume, listed, text, with_backups};

#[test]
fn the_commands_of_the_guide_and_of_the_timer_work() {
    with_backups("backup_manual", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let page = fs::read_to_string(workspace().join("docs/how-to/backup.md"))?;
        let unit = fs::read_to_string(workspace().join("ctl/dist/blkrepl-backup@.service"))?;
        for volume in ["db", "wal"] {
            cluster.create_volume(volume, MIB as u64, &["n1", "n2"])?;
        }
        cluster.wait_volumes_in_sync("n1", &["db", "wal"], SYNC_LIMIT)?;
        let mut model = Model::blank("db", MIB, 5);
        model.touch(cluster)?;
        let shell = |node: &str, script: &str| -> Result<()> {
            let script = script.replace("/mnt/backup", ".").replace("/usr/bin/blkrepl", "blkrepl");
            super::shell(cluster, node, top, &script)?.ok().map(drop)
        };

        let key =
            |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).context("the unit lacks a key");
        let settings = page.lines().filter(|line| line.starts_with("TO=") || line.starts_with("OPTIONS="));
        let settings = Vec::from_iter(settings).join("\n");
        let timer =
            format!("{}\n{settings}\n{}", key("Environment=")?.replace("%i", "db"), key("ExecStart=")?);
        ["n3", "n2", "n1"].iter().try_for_each(|node| shell(node, &timer))?;
        ensure!(listed(&top.join("db"))?.len() == 1, "each node has made a backup");

        // That backup becomes yesterday's. A manifest of format 1 has no hash that would forbid it.
        let manifest = top.join("db/manifest.json");
        let mut aged: Value = serde_json::from_slice(&fs::read(&manifest)?)?;
        aged["images"][0]["time"] = (aged["images"][0]["time"].as_u64().context("no time")? - 86_400).into();
        aged["format"] = 1.into();
        aged["sum"] = Value::Null;
        fs::remove_file(top.join("db/manifest-copy.json"))?;
        fs::write(&manifest, aged.to_string())?;
        let yesterday = model.content.clone();
        model.touch(cluster)?;

        let is_run = |line: &&str| {
            ["backup ", "restore ", "why"].iter().any(|verb| line.starts_with(&format!("blkrepl {verb}")))
        };
        let page = page.replace("db@2026-03-01T02-00-03Z.qcow2", text(&aged["images"][0]["file"]));
        // `guest::recovery` has the new machine.
        let sections = page.split("\n## ").filter(|section| !section.starts_with("The cluster is lost"));
        sections.flat_map(str::lines).filter(is_run).try_for_each(|line| shell("n2", line))?;
        // If midnight has passed meanwhile, yesterday is the day of the newer backup.
        let day = std::time::UNIX_EPOCH.elapsed()?.as_secs() / 86_400;
        let is_same_day = aged["images"][0]["time"].as_u64().map(|time| time / 86_400 + 1) == Some(day);
        if is_same_day { check_volume(cluster, "db-yesterday", &yesterday) } else { Ok(()) }
    });
}
