//! Protection that belongs to a service, and the way back after the cluster is lost.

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
        findings(cluster, &["half_protected"])?;
        cluster.must("volume set vol0 --label app=logs")?;
        cluster.must("volume set wal --label app=logs")?;
        findings(cluster, &[])?;
        for dir in [dir, &top.join("all/shop")] {
            ensure!(
                listed(dir)?.last().is_some_and(|last| items(&last["volumes"]).len() == 3),
                "{:?}",
                listed(dir)
            );
        }
        ensure!(items(&cluster.must("snapshot schedule")?[0]["volumes"]).len() == 3);
        let again = shell(cluster, "n1", top, "blkrepl export | blkrepl apply - --delete")?.ok()?.stdout;
        ensure!(again.contains("Nothing to change"), "{again}");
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
