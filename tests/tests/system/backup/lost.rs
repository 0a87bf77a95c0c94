//! All copies of a volume are lost, and the advised restore brings it back.

use blkrepl_tests::proc::refused;

use super::*;

/// The restore that `why` advises. It is the only command that `why` advises for its candidates, too.
fn advised(cluster: &Cluster, node: &str) -> Result<String> {
    wait_for("the advice", SYNC_LIMIT, || {
        let why = json(command(cluster, node, cluster.dir(), "why vol0"))?;
        ensure!(!why["nodes"].to_string().contains("--force`"), "{why}");
        let line = text(&why["reason"]).split('`').find(|part| part.starts_with("blkrepl restore"));
        line.map(String::from).with_context(|| why.to_string())
    })
}

#[test]
fn a_volume_whose_files_are_all_gone_is_restored_in_place_and_keeps_its_plan() {
    with_backups("backup_lost_files", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let dir = &top.join("db");
        let mut model = Model::blank("vol0", MIB, 1);
        model.change(cluster, &[(0, MIB)], &[])?;
        json(command(cluster, "n1", dir, "backup plan vol0 --to DIR --every 366d"))?;
        findings(cluster, &[])?;
        for keeps_metadata in [false, true] {
            cluster.kill_at_once(&["n1".into(), "n2".into()])?;
            for node in cluster.data_nodes()? {
                let data = node.data.context("no data file")?;
                let endings = if keeps_metadata { &["data"][..] } else { &["data", "meta", "store"] };
                endings.iter().for_each(|ending| _ = fs::remove_file(data.with_extension(ending)));
                cluster.restart(&node.name)?;
            }
            let line = advised(cluster, "n3")?;
            let plain = shell(cluster, "n1", top, &line.replace(" --lost", ""))?;
            if keeps_metadata {
                refused(&plain, &["still has files", "--lost"])?;
                shell(cluster, "n1", top, &line)?.ok()?;
            } else {
                plain.ok()?;
            }
            cluster.wait_in_sync(SYNC_LIMIT)?;
            check_volume(cluster, "vol0", &model.content)?;
            let count = 2 + usize::from(keeps_metadata);
            wait_until("the next backup", SYNC_LIMIT, || listed(dir).is_ok_and(|all| all.len() == count))?;
            findings(cluster, &[])?;
        }
        Ok(())
    });
}

#[test]
fn a_volume_whose_only_node_is_dead_is_restored_on_another_and_that_node_follows() {
    with_backups("backup_lost_node", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let dir = &top.join("db");
        let mut model = Model::blank("vol0", MIB, 1);
        cluster.must("move vol0 --to n2")?;
        cluster.must("volume remove-replica vol0 --on n1 --yes")?;
        model.change(cluster, &[(0, MIB)], &[])?;
        json(command(cluster, "n2", dir, "backup vol0 --to DIR"))?;
        let good = model.content.clone();
        model.touch(cluster)?;
        cluster.kill("n2")?;
        let line = advised(cluster, "n1")?;
        refused(&shell(cluster, "n1", top, &line.replace(" --lost", ""))?, &["may have newer data on n2"])?;
        shell(cluster, "n1", top, &line)?.ok()?;
        check_volume(cluster, "vol0", &good)?;
        cluster.restart("n2")?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas().and_then(|()| check_volume(cluster, "vol0", &good))
    });
}

#[test]
fn a_restore_that_has_waited_for_a_forced_promotion_begins_no_fork() {
    with_backups("backup_forced", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let dir = &top.join("db");
        let mut model = Model::blank("vol0", MIB, 1);
        cluster.kill("n2")?;
        model.touch(cluster)?;
        json(command(cluster, "n1", dir, "backup vol0 --to DIR"))?;
        cluster.kill("n1")?;
        cluster.restart("n2")?;
        wait_for("a quorum", SYNC_LIMIT, || json(command(cluster, "n2", dir, "backup require off")))?;
        let mut restore = command(cluster, "n2", dir, "restore --from DIR --in-place")?;
        let mut restore = Proc::spawn("restore", &mut restore, &top.join("log"))?;
        wait_until("the wait", SYNC_LIMIT, || restore.output().contains("waiting: the primary"))
            .with_context(|| restore.output())?;
        wait_for("the promotion", SYNC_LIMIT, || json(command(cluster, "n2", dir, "promote vol0 --force")))?;
        ensure!(restore.wait(SYNC_LIMIT)?.success(), "{}", restore.output());
        check_volume(cluster, "vol0", &model.content)?;
        let next = json(command(cluster, "n2", dir, "backup vol0 --to DIR"))?;
        ensure!(!text(&next["text"]).contains("DOES NOT GO ON"), "{next}");
        Ok(())
    });
}

#[test]
fn a_copy_is_restored_while_the_first_data_node_is_dead() {
    with_backups("backup_first_dead", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let dir = &top.join("db");
        let mut model = Model::blank("vol0", MIB, 1);
        model.touch(cluster)?;
        json(command(cluster, "n1", dir, "backup vol0 --to DIR"))?;
        cluster.kill("n1")?;
        wait_for("the refusal", FAILOVER_LIMIT, || {
            refused(
                &finish(command(cluster, "n2", dir, "volume create new --size 1MiB"))?,
                &["first in --replicas"],
            )
        })?;
        json(command(cluster, "n2", dir, "restore --from DIR --as copy"))?;
        check_volume(cluster, "copy", &model.content)
    });
}

#[test]
fn a_lost_volume_is_restored_although_its_service_is_enabled() {
    with_backups("backup_lost_served", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let mut model = Model::blank("vol0", MIB, 1);
        cluster.must("move vol0 --to n2")?;
        cluster.must("volume remove-replica vol0 --on n1 --yes")?;
        model.change(cluster, &[(0, MIB)], &[])?;
        json(command(cluster, "n2", &top.join("db"), "backup vol0 --to DIR"))?;
        describe_shop(cluster, "create --stopped", &["vol0"])?;
        // No node runs services, so the service stays enabled and waits.
        let start = serde_json::json!({"op": "service", "name": "shop", "action": "start"});
        blkrepl_tests::status::ask::<Value>(&cluster.node("n1")?.admin, &start)?;
        cluster.kill("n2")?;
        let restored = shell(cluster, "n1", top, &advised(cluster, "n1")?)?;
        ensure!(restored.stderr.contains("stopping service shop"), "{}", restored.stderr);
        ensure!(restored.stdout.contains("vol0 in place"), "{}", restored.stderr);
        check_volume(cluster, "vol0", &model.content)
    });
}

#[test]
fn the_newest_backup_of_a_lost_volume_outlasts_the_restore_of_an_older_one() {
    with_backups("backup_lost_older", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let dir = &top.join("db");
        cluster.must("move vol0 --to n2")?;
        cluster.must("volume remove-replica vol0 --on n1 --yes")?;
        let back_up =
            |cluster: &Cluster, node| json(command(cluster, node, dir, "backup vol0 --to DIR --keep 7x1y"));
        let [first, newest] = [back_up(cluster, "n2")?, back_up(cluster, "n2")?];
        cluster.kill("n2")?;
        advised(cluster, "n1")?;
        json(command(
            cluster,
            "n1",
            dir,
            &format!("restore --from DIR --at {} --in-place --lost", file_of(&first)),
        ))?;
        back_up(cluster, "n1")?;
        ensure!(listed(dir)?.iter().any(|backup| backup["id"] == newest["id"]), "{:?}", listed(dir)?);
        findings(cluster, &[]).map(drop)
    });
}

#[test]
fn a_lost_volume_grows_to_the_size_of_its_backup() {
    with_backups("backup_lost_small", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let run = |cluster: &Cluster, line: &str| finish(command(cluster, "n1", &top.join("db"), line));
        cluster.must("volume create large --size 2MiB")?;
        let mut model = Model::blank("large", 2 * MIB, 1);
        model.change(cluster, &[(MIB, MIB)], &[])?;
        run(cluster, "backup large --to DIR")?.ok()?;
        cluster.kill_at_once(&["n1".into(), "n2".into()])?;
        for node in cluster.data_nodes()? {
            fs::remove_file(node.data.context("no data file")?)?;
            cluster.restart(&node.name)?;
        }
        wait_for("the restore", SYNC_LIMIT, || {
            run(cluster, "restore --from DIR --as vol0 --in-place --lost")?.ok()
        })?;
        check_volume(cluster, "vol0", &model.content)
    });
}

#[test]
fn a_restore_leaves_a_volume_alone_whose_pools_only_lack_their_mounts() {
    with_backups("backup_lost_mounts", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let run = |cluster: &Cluster, line: &str| finish(command(cluster, "n1", &top.join("db"), line));
        let pool = cluster.dir().join("pool");
        let away = cluster.dir().join("away");
        fs::create_dir(&pool)?;
        cluster.must(&format!("pool add fast --on n1 --dir {}", pool.display()))?;
        cluster.must("volume create db --size 1MiB --replicas n1 --pool fast")?;
        run(cluster, "backup db --to DIR")?.ok()?;
        let mut model = Model::blank("db", MIB, 1);
        model.touch(cluster)?;
        cluster.kill_at_once(&["n1".into()])?;
        fs::rename(&pool, &away)?;
        fs::create_dir(&pool)?;
        cluster.restart("n1")?;
        wait_for("the refusal", SYNC_LIMIT, || {
            refused(&run(cluster, "restore --from DIR --in-place --lost")?, &[".blkrepl-pool"])
        })?;
        cluster.kill_at_once(&["n1".into()])?;
        fs::rename(&away, &pool)?;
        cluster.restart("n1")?;
        wait_for("the data", SYNC_LIMIT, || check_volume(cluster, "db", &model.content))
    });
}
