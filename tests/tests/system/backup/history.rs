//! A machine or a target goes back in time, and the other one notices.

use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::proc::{refused, run_ok};

use super::*;

/// Copies the files of `from` over those of `to`, as the restore of a disk image does.
fn copy(from: &Path, to: &Path) -> Result<()> {
    run_ok("cp", &[Path::new("-aT"), from, to], COMMAND_LIMIT).map(drop)
}

/// Whether a plan's job runs for the node with this `admin` socket.
fn has_job(admin: &Path) -> bool {
    let start = format!("\0--admin\0{}\0backup\0run\0--job\0", admin.display());
    let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.any(|it| fs::read_to_string(it.path().join("cmdline")).is_ok_and(|line| line.contains(&start)))
}

/// Stops all nodes, gives `work` the directory and the name of each, and starts them again.
fn while_stopped(cluster: &mut Cluster, work: impl Fn(&Path, &str) -> Result<()>) -> Result<()> {
    let names = Vec::from_iter(cluster.nodes()?.into_iter().map(|node| node.name));
    cluster.kill_at_once(&names)?;
    for node in cluster.nodes()? {
        // A job outlives its node by seconds, but not its machine.
        wait_until("the end of the node's job", SYNC_LIMIT, || !has_job(&node.admin))?;
        work(node.config.parent().context("no directory")?, &node.name)?;
    }
    names.iter().try_for_each(|name| cluster.restart(name))?;
    cluster.wait_in_sync(SYNC_LIMIT).map(drop)
}

#[test]
fn a_cluster_that_boots_from_an_older_image_destroys_no_backup_and_asks() {
    with_backups("backup_history", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let mut model = Model::blank("vol0", MIB, 1);
        let back_up =
            |cluster: &Cluster| json(command(cluster, "n1", dir, "backup vol0 --to DIR --keep 1x1s"));
        let go_back =
            |cluster: &mut Cluster| while_stopped(cluster, |home, name| copy(&top.join(name), home));
        model.change(cluster, &[(0, MIB)], &[])?;
        back_up(cluster)?;
        let stale = model.content.clone();
        while_stopped(cluster, |home, name| copy(home, &top.join(name)))?;
        model.touch(cluster)?;
        let real = back_up(cluster)?;

        go_back(cluster)?;
        check_volume(cluster, "vol0", &stale)?;
        let forked = back_up(cluster)?;
        ensure!(text(&forked["text"]).contains("DOES NOT GO ON FROM"), "{forked}");
        back_up(cluster)?;
        ensure!(listed(dir)?.len() == 2 && listed(dir)?[0]["id"] == real["id"], "{:?}", listed(dir)?);
        refused(
            &finish(command(cluster, "n1", dir, "restore --from DIR --in-place"))?,
            &["forked", file_of(&real)],
        )?;
        let advice = findings(cluster, &["backups_forked"])?.remove(0)["advice"].take();
        let (choose, restore) = text(&advice).split_once(';').context("one way")?;
        follow(cluster, restore)?;
        check_volume(cluster, "vol0", &model.content)?;
        findings(cluster, &[])?;
        let next = back_up(cluster)?;
        ensure!(items(&next["pruned"]) == [real["time"].clone()] && listed(dir)?.len() == 2, "{next}");

        // The operator changes their mind, but the volume has the data of the other branch.
        follow(cluster, choose)?;
        let advice = findings(cluster, &["backups_forked"])?.remove(0)["advice"].take();
        follow(cluster, text(&advice).split(';').next().unwrap_or_default())?;
        findings(cluster, &[])?;
        let told = json(command(cluster, "n1", dir, "restore --from DIR --as copy --dry-run"))?;
        ensure!(told["id"] == next["id"], "{told}");
        Ok(())
    });
}

#[test]
fn an_older_image_notices_the_backups_in_the_directory_to_which_its_volume_has_moved() {
    with_backups("backup_moved", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let target = &top.join("gold");
        let must = |cluster: &Cluster, line: &str| json(command(cluster, "n1", target, line));
        let restore = |cluster: &Cluster, name: &str| {
            finish(command(cluster, "n1", &target.join(name), "restore --from DIR --as copy --dry-run"))
        };
        // Returns the two ways of the advice.
        let go_back = |cluster: &mut Cluster| {
            while_stopped(cluster, |home, name| copy(&top.join(name), home))?;
            must(cluster, "backup run gold")?;
            let advice = findings(cluster, &["backups_forked"])?.remove(0)["advice"].take();
            anyhow::Ok(Vec::from_iter(text(&advice).split(';').map(String::from)))
        };
        let move_to = |cluster: &Cluster, name: &str| {
            fs::write(top.join("service.toml"), "start = ['exec:true']\n[[volumes]]\nname = 'vol0'\n")?;
            let line = format!("service create {name} --file DIR --stopped");
            json(command(cluster, "n1", &top.join("service.toml"), &line))?;
            // While a job of the plan holds the lock of the former directory, its branch cannot be marked as left.
            wait_for("a backup of the service", SYNC_LIMIT, || {
                must(cluster, "backup run gold")?;
                restore(cluster, name)?.ok()
            })?;
            findings(cluster, &[]).map(drop)
        };
        let mut model = Model::blank("vol0", MIB, 1);
        model.change(cluster, &[(0, MIB)], &[])?;
        must(cluster, "volume set vol0 --label tier=gold")?;
        must(cluster, "backup plan gold --label tier=gold --to DIR --every 366d")?;
        let first = &target.join("vol0");
        wait_until("a backup", SYNC_LIMIT, || listed(first).is_ok_and(|all| !all.is_empty()))?;
        findings(cluster, &[])?;
        // Otherwise the image has the client on record, and a restore waits a minute for it.
        wait_until("the client to leave", SYNC_LIMIT, || {
            must(cluster, "status vol0").is_ok_and(|status| status["volumes"][0]["attached"].is_null())
        })?;
        while_stopped(cluster, |home, name| copy(home, &top.join(name)))?;
        model.touch(cluster)?;
        move_to(cluster, "shop")?;
        refused(&restore(cluster, "vol0")?, &["A NEWER BACKUP", "gold/shop"])?;

        let ways = go_back(cluster)?;
        refused(&restore(cluster, "shop")?, &["have forked", "gold/vol0"])?;
        refused(&restore(cluster, "vol0")?, &["have forked", "gold/shop"])?;
        wait_for("the restore", SYNC_LIMIT, || follow(cluster, &ways[1]))?;
        check_volume(cluster, "vol0", &model.content)?;
        findings(cluster, &[])?;
        restore(cluster, "vol0")?.ok()?;

        // This time, the operator keeps what the image has.
        while_stopped(cluster, |home, name| copy(home, &top.join(name)))?;
        move_to(cluster, "store")?;
        let ways = go_back(cluster)?;
        follow(cluster, &ways[0])?;
        findings(cluster, &[])?;
        restore(cluster, "vol0")?.ok().map(drop)
    });
}

#[test]
fn a_rollback_or_a_lost_bookmark_asks_nothing_and_a_target_that_goes_back_is_noticed() {
    with_backups("backup_target_back", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        let mut model = Model::blank("vol0", MIB, 1);
        must("snapshot create vol0@blank")?;
        model.touch(cluster)?;
        must("backup vol0 --to DIR")?;
        copy(dir, &top.join("old"))?;
        wait_for("the rollback", SYNC_LIMIT, || must("snapshot rollback vol0@blank --yes"))?;
        must("backup vol0 --to DIR")?;
        must("volume set vol0 --snapshot-space none --yes")?;
        must("backup vol0 --to DIR")?;
        findings(cluster, &[])?;

        fs::remove_dir_all(dir).and_then(|()| fs::rename(top.join("old"), dir))?;
        must("backup vol0 --to DIR")?;
        follow(
            cluster,
            text(&findings(cluster, &["backup_damaged"])?[0]["advice"]).split(';').next().unwrap_or_default(),
        )?;
        findings(cluster, &[])?;

        let newest = must("backup vol0 --to DIR")?;
        copy(dir, &top.join("old"))?;
        must(&format!("backup pin DIR {}", file_of(&newest)))?;
        fs::remove_dir_all(dir).and_then(|()| fs::rename(top.join("old"), dir))?;
        let next = must("backup vol0 --to DIR --keep 1x1s")?;
        ensure!(items(&next["pruned"]).is_empty(), "a lost pin has cost a backup: {next}");
        findings(cluster, &["backup_damaged"])?;
        let told = finish(command(cluster, "n1", dir, "backup check DIR"))?.ok()?.stderr;
        ensure!(told.contains("PINS HAVE VANISHED"), "{told}");

        ["manifest.json", "manifest-copy.json"]
            .iter()
            .try_for_each(|name| fs::remove_file(dir.join(name)))?;
        ensure!(listed(dir)?.len() == 4, "the images are ignored");
        let next = must("backup vol0 --to DIR")?;
        ensure!(next["volumes"][0]["base"].is_string(), "{next}");
        findings(cluster, &[]).and_then(|_| check_no_remains(dir))
    });
}

#[test]
fn a_name_goes_to_another_volume_only_if_the_cluster_knows_both() {
    with_backups("backup_names_back", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let must = |cluster: &Cluster, line: &str| json(command(cluster, "n1", dir, line));
        let has_forked = |cluster: &Cluster| {
            must(cluster, "backup x --to DIR")
                .map(|backup| text(&backup["text"]).contains("DOES NOT GO ON FROM"))
        };
        must(cluster, "volume create x --size 1MiB")?;
        while_stopped(cluster, |home, name| copy(home, &top.join(name)))?;
        for name in ["first", "second"] {
            wait_for("the name", SYNC_LIMIT, || must(cluster, &format!("volume rename x --to {name}")))?;
            must(cluster, "volume create x --size 1MiB")?;
            ensure!(!has_forked(cluster)?);
        }
        let rename = |cluster: &Cluster, from: &str, to: &str| {
            wait_for("the name", SYNC_LIMIT, || must(cluster, &format!("volume rename {from} --to {to}")))
        };
        rename(cluster, "x", "third")?;
        rename(cluster, "second", "x")?;
        ensure!(!has_forked(cluster)?, "a volume that gets its name back has not gone back in time");
        while_stopped(cluster, |home, name| {
            // The image may be older than the count of writes.
            let _absent = fs::remove_file(home.join("x.writes"));
            copy(&top.join(name), home)
        })?;
        ensure!(has_forked(cluster)?);
        Ok(())
    });
}

#[test]
fn a_restore_does_not_pass_over_an_image_that_an_older_manifest_lacks() {
    with_backups("backup_unlisted", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let run = |dir: &Path, line: &str| finish(command(cluster, "n1", dir, line));
        let manifests = ["manifest.json", "manifest-copy.json"];
        run(dir, "backup vol0 --to DIR")?.ok()?;
        let old = fs::read(dir.join(manifests[0]))?;
        let mut model = Model::blank("vol0", MIB, 1);
        model.touch(cluster)?;
        let newer = json(command(cluster, "n1", dir, "backup vol0 --to DIR"))?;
        manifests.iter().try_for_each(|name| fs::write(dir.join(name), &old))?;
        let line = format!("restore --from DIR --at {} --as copy", file_of(&newer));
        refused(&run(dir, &line)?, &["is not in the manifest"])?;
        let told = run(dir, "restore --from DIR --as copy --dry-run")?.ok()?;
        ensure!(told.stderr.contains("is not in the manifest"), "{}", told.text());
        manifests.iter().try_for_each(|name| fs::remove_file(dir.join(name)))?;
        run(dir, &line)?.ok()?;
        check_volume(cluster, "copy", &model.content)
    });
}

#[test]
fn a_restore_from_one_directory_costs_another_directory_not_its_newest_backup() {
    with_backups("backup_two_places", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let [weekly, hourly] = ["weekly", "hourly"].map(|name| top.join(name));
        let must = |dir: &Path, line: &str| json(command(cluster, "n1", dir, line));
        let prune = || must(&hourly, "backup vol0 --to DIR --keep 1x366d --yes");
        let mut model = Model::blank("vol0", MIB, 1);
        must(&weekly, "backup vol0 --to DIR")?;
        prune()?;
        model.change(cluster, &[(0, MIB / 2)], &[])?;
        prune()?;
        let newest = listed(&hourly)?.last().map(|backup| file_of(backup).to_owned()).context("no backup")?;
        must(&weekly, "restore --from DIR --in-place --yes")?;
        prune()?;
        prune()?;
        check_file(&hourly, &newest, &model.content)?;
        ensure!(listed(&hourly)?.iter().any(|backup| file_of(backup) == newest), "{newest} has expired");
        must(&hourly, "restore --from DIR --as copy")?;
        check_volume(cluster, "copy", &vec![0; MIB])?;
        findings(cluster, &[]).map(drop)
    });
}

#[test]
fn a_script_that_is_given_an_older_copy_of_its_directory_removes_nothing() {
    with_backups("backup_older_script", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let [dir, older] = ["db", "older"].map(|name| top.join(name));
        let must = |dir: &Path, line: &str| json(command(cluster, "n1", dir, line));
        (0..2).try_for_each(|_| must(&dir, "backup vol0 --to DIR").map(drop))?;
        run_ok("cp", &["-aT".as_ref(), &*dir, &older], COMMAND_LIMIT)?;
        must(&dir, &format!("backup pin DIR {}", file_of(&listed(&dir)?[1])))?;
        must(&older, "backup vol0 --to DIR --keep 1x366d --yes")?;
        ensure!(listed(&older)?.len() == 3, "a lost pin has cost a backup");
        findings(cluster, &["backup_damaged"]).map(drop)
    });
}

#[test]
fn a_plan_that_is_given_an_older_copy_of_its_directory_removes_nothing() {
    with_backups("backup_older_copy", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let [dir, older] = ["db", "older"].map(|name| top.join(name));
        let must = |dir: &Path, line: &str| json(command(cluster, "n1", dir, line));
        must(&dir, "backup plan vol0 --to DIR --every 1s")?;
        wait_until("two backups", SYNC_LIMIT, || listed(&dir).is_ok_and(|all| all.len() > 1))?;
        must(&dir, "backup plan vol0 --every 366d")?;
        must(&dir, "backup run vol0")?;
        run_ok("flock", &[&*dir.join("lock"), "cp".as_ref(), "-aT".as_ref(), &dir, &older], COMMAND_LIMIT)?;
        let pin = format!("backup pin DIR {}", file_of(&listed(&dir)?[1]));
        must(&dir, &pin)?;
        must(&dir, "backup plan vol0 --off")?;
        fs::remove_dir_all(&dir)?;

        let before = listed(&older)?.len();
        must(&older, "backup plan vol0 --to DIR --keep 1x366d --every 366d --yes")?;
        findings(cluster, &["backup_damaged"])?;
        must(&older, &pin)?;
        ensure!(listed(&older)?.len() >= before, "a lost pin has cost a backup");
        must(&older, "backup check DIR")?;
        wait_for("the end of the finding", SYNC_LIMIT, || {
            let health = cluster.cli("n1", &["--json", "health"])?.text();
            ensure!(!health.contains("backup_damaged"), "{health}");
            Ok(())
        })
    });
}
