//! Protection that belongs to a service, and the way back after the cluster is lost.

use std::time::{SystemTime, UNIX_EPOCH};

use blkrepl_tests::proc::refused;

use super::*;

#[test]
fn half_a_service_is_a_finding_and_protection_follows_the_service() {
    with_backups("backup_service", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let dir = &top.join("shop");
        open_shop(cluster)?;
        json(command(cluster, "n1", dir, "backup plan shop --volumes vol0 --to DIR --freeze"))?;
        json(command(cluster, "n3", dir, "snapshot schedule vol0 --keep 2x1d"))?;
        let half = findings(cluster, &["half_protected"])?.remove(0);
        ensure!(text(&half["text"]).matches("lacks wal").count() == 2, "{half}");
        ensure!(cluster.must("why shop")?["recovery"]["data_ruined"]["level"] == "bad");
        follow(cluster, text(&half["advice"]))?;
        findings(cluster, &[])?;

        cluster.must(&format!("volume create logs --size {MIB} --label app=logs"))?;
        describe_shop(cluster, "update", &["logs", "vol0", "wal"])?;
        json(command(cluster, "n1", &top.join("all"), "backup plan all --label app=logs --to DIR"))?;
        follow(cluster, text(&findings(cluster, &["half_protected"])?[0]["advice"]))?;
        findings(cluster, &[])?;
        for dir in [dir, &top.join("all/shop")] {
            ensure!(
                listed(dir)?.last().is_some_and(|last| items(&last["volumes"]).len() == 3),
                "{:?}",
                listed(dir)
            );
        }
        let last = listed(&top.join("all/shop"))?.pop().context("no backup")?;
        let order = Vec::from_iter(items(&last["volumes"]).iter().map(|image| text(&image["volume"])));
        ensure!(order == ["logs", "vol0", "wal"], "the service has another order: {last}");
        ensure!(items(&cluster.must("snapshot schedule")?[0]["volumes"]).len() == 3);
        let again = shell(cluster, "n1", top, "blkrepl export | blkrepl apply - --delete")?.ok()?.stdout;
        ensure!(again.contains("Nothing to change"), "{again}");

        cluster.must("backup plan all --off")?;
        describe_shop(cluster, "update", &["vol0", "wal"])?;
        let lost = findings(cluster, &["protection_lost"])?.remove(0);
        let advice = text(&lost["advice"]);
        ensure!(advice.contains("backup plan logs ") && advice.contains("schedule logs --keep"), "{lost}");
        Ok(())
    });
}

#[test]
fn a_lost_service_comes_back_by_one_command_and_also_after_apply() {
    with_backups("backup_lost", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let dir = &top.join("shop");
        let models = open_shop(cluster)?;
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        let script = |script: &str| Ok::<_, anyhow::Error>(shell(cluster, "n1", top, script)?.ok()?.stdout);
        let check = || models.iter().try_for_each(|model| check_volume(cluster, model.name, &model.content));
        let lose = || {
            must("service delete shop")?;
            models.iter().try_for_each(|it| {
                wait_for(it.name, SYNC_LIMIT, || must(&format!("volume delete {}", it.name))).map(drop)
            })
        };
        must("snapshot schedule --service shop --keep 2x1d")?;
        must("backup plan shop --to DIR --at 02:00 --keep 7x1d --rate 50MB --no-compress")?;
        findings(cluster, &[])?;
        describe_shop(cluster, "update", &["wal", "vol0"])?;
        wait_until("a backup with the changed service", SYNC_LIMIT, || {
            listed(dir).is_ok_and(|all| all.len() > 1)
        })?;
        let exported = script("blkrepl export | tee cluster.toml")?;
        refused(&finish(command(cluster, "n1", dir, "restore --from DIR"))?, &["has data", "--in-place"])?;

        lose()?;
        let restored = must("restore --from DIR")?;
        follow(cluster, text(&restored["text"]).lines().last().unwrap_or_default())?;
        check()?;
        ensure!(script("blkrepl export")? == exported, "{exported} has become {}", script("blkrepl export")?);
        findings(cluster, &[])?;

        lose()?;
        // The file is from before the volumes grew.
        script("sed -i 's/^size = .*/size = \"512KiB\"/' cluster.toml && blkrepl apply cluster.toml")?;
        let failed = findings(cluster, &["backup_failed"])?.remove(0);
        ensure!(text(&failed["text"]).contains("wal is empty"), "{failed}");
        // As a timer would.
        must("backup vol0,wal --to DIR --every 1h")?;
        // A backup reads the snapshots of the empty volumes all through the restore.
        let reader = Held::before_copying(command(cluster, "n1", dir, "backup vol0,wal --to DIR"), top)?;
        must("restore --from DIR")?;
        reader.release()?;
        check()?;
        let why = must("why shop")?;
        for point in items(&why["recovery"]["points"]).iter().filter(|point| point["kind"] == "snapshot") {
            check_volume(cluster, &format!("vol0@{}", text(&point["name"])), &models[0].content)?;
        }
        findings(cluster, &[])?;
        must("restore --from DIR --volume vol0 --as copy")?;
        check_volume(cluster, "copy", &models[0].content)?;
        cluster.wait_volumes_in_sync("n1", &["vol0", "wal"], SYNC_LIMIT)
    });
}

#[test]
fn a_restore_takes_no_directory_that_its_volume_has_left_or_that_has_gone_back() {
    with_backups("backup_left", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("gold");
        let ask = |line: &str| finish(command(cluster, "n1", dir, line));
        let script = |script: &str| shell(cluster, "n1", dir, script);
        let has = |name: &str| {
            wait_until("a backup", SYNC_LIMIT, || listed(&dir.join(name)).is_ok_and(|all| !all.is_empty()))?;
            findings(cluster, &[])
        };
        let mut model = Model::blank("vol0", MIB, 1);
        cluster.must("volume set vol0 --label tier=gold")?;
        ask("backup plan gold --label tier=gold --to DIR --every 366d")?.ok()?;
        has("vol0")?;
        let stale = listed(&dir.join("vol0"))?.remove(0);
        let now = || SystemTime::now().duration_since(UNIX_EPOCH).ok().map(|now| now.as_secs());
        wait_until("the next second", SYNC_LIMIT, || now() > stale["time"].as_u64())?;
        model.touch(cluster)?;
        describe_shop(cluster, "create --stopped", &["vol0"])?;
        has("shop")?;
        refused(
            &ask("restore --from gold/vol0 --in-place")?,
            &["NEWER BACKUP", "gold/shop", file_of(&stale)],
        )?;
        refused(&ask("restore --from DIR --volume vol0 --as copy")?, &["gold/shop", "gold/vol0"])?;
        // No cluster has this copy on record.
        refused(&script("cp -a . ../copy; blkrepl restore --from ../copy/vol0 --as copy")?, &["copy/shop"])?;
        ask(&format!("restore --from gold/vol0 --at {} --as copy", file_of(&stale)))?.ok()?;
        ask(&format!("backup pin gold {}", file_of(&stale)))?.ok()?;

        script("blkrepl backup run gold; flock shop/lock cp ../copy/shop/manifest*.json shop")?.ok()?;
        refused(&ask("restore --from gold/shop --in-place")?, &["NEWER BACKUP", "gone back in time"])?;
        check_volume(cluster, "vol0", &model.content)
    });
}

#[test]
fn a_restore_finds_the_newer_directory_of_a_renamed_volume_without_a_record() {
    with_backups("backup_renamed", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let script = |script: &str| shell(cluster, "n1", top, script);
        script(
            "blkrepl backup vol0 --to vol0; blkrepl volume rename vol0 --to db; sleep 1; blkrepl backup db --to db; \
             blkrepl volume delete db --yes; printf %032d 0 >.blkrepl-target",
        )?
        .ok()?;
        refused(&script("blkrepl restore --from vol0 --as copy")?, &["NEWER BACKUP", "/db"])
    });
}

#[test]
fn a_service_that_is_pointed_at_restored_copies_keeps_its_protection_and_its_way_back() {
    with_backups("backup_pointed", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("shop");
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        let has =
            |count| wait_until("a backup", SYNC_LIMIT, || listed(dir).is_ok_and(|all| all.len() == count));
        open_shop(cluster)?;
        must("snapshot schedule --service shop --keep 3x1d")?;
        must("backup plan shop --to DIR --every 366d")?;
        has(1)?;
        must("restore --from shop --volume vol0,wal --as db2,wal2")?;
        describe_shop(cluster, "update", &["db2", "wal2"])?;
        has(2)?;
        findings(cluster, &[])?;
        let first = format!(" --at {}", file_of(&listed(dir)?[0]));
        let advice = "--volume vol0,wal --as db2,wal2";
        refused(
            &finish(command(cluster, "n1", dir, &format!("restore --from shop --in-place{first}")))?,
            &[advice],
        )?;
        for (at, volumes) in [
            (String::new(), ["db2", "wal2"]),
            (format!("{first} {advice}"), ["db2", "wal2"]),
            (format!("{first} --volume vol0,wal"), ["vol0", "wal"]),
        ] {
            let told = must(&format!("restore --from shop --in-place --dry-run{at}"))?;
            let names = BTreeSet::from_iter(items(&told["volumes"]).iter().map(|volume| text(&volume["as"])));
            ensure!(names == volumes.into(), "{told}");
        }
        Ok(())
    });
}

#[test]
fn a_restore_outwaits_the_attachment_that_a_stopped_service_has_left() {
    with_backups("backup_attached", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        json(command(cluster, "n1", dir, "backup vol0 --to DIR"))?;
        describe_shop(cluster, "create --stopped", &["vol0"])?;
        // No node runs services, so the service stays enabled and waits.
        let start = serde_json::json!({"op": "service", "name": "shop", "action": "start"});
        blkrepl_tests::status::ask::<Value>(&cluster.node("n1")?.admin, &start)?;
        // It stands in for the attachment that lasts a minute after the primary has died.
        let client = connect_any(&cluster.targets_of("vol0")?, FAILOVER_LIMIT)?;
        let mut restore = command(cluster, "n1", dir, "restore --from DIR --in-place")?;
        let restore = Proc::spawn("restore", &mut restore, &top.join("log"))?;
        let says = |words| wait_until(words, SYNC_LIMIT, || restore.output().contains(words));
        says("waiting until the last client")?;
        drop(client);
        says("vol0 in place")
    });
}
