//! Plans, timers and readers in one directory leave each other alone.

use std::time::{SystemTime, UNIX_EPOCH};

use blkrepl_tests::proc::refused;
use blkrepl_tests::status::ask;

use super::*;

fn owned(dir: &Path, owner: &str) -> Result<usize> {
    Ok(listed(dir)?.iter().filter(|backup| backup["owner"] == owner).count())
}

#[test]
fn a_rule_removes_only_its_owners_backups_and_a_changed_one_waits_for_a_yes() {
    with_backups("backup_owners", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        let of_plan = || owned(dir, "plan vol0");
        must("backup plan vol0 --to DIR --keep 99x1s")?;
        wait_until("three backups", SYNC_LIMIT, || of_plan().is_ok_and(|count| count >= 3))?;
        must("backup plan vol0 --every 366d")?;
        must("backup vol0 --to DIR --keep 1x1s --every 1d")?;
        let count = of_plan()?;
        must("backup vol0 --to DIR --keep 1x1s")?;
        ensure!(count >= 3 && of_plan()? == count && owned(dir, "timer 1d")? == 1, "{:?}", listed(dir)?);
        std::os::unix::fs::symlink(dir, top.join("link"))?;
        let file = top.join("cluster.toml");
        for (to, why) in [("link", "only one plan"), ("no/such", "above it is missing")] {
            let to = top.join(to);
            for flag in [" --dry-run", ""] {
                let line = format!("backup plan other --volumes vol0 --to DIR{flag}");
                refused(&finish(command(cluster, "n1", &to, &line))?, &[why])?;
            }
            fs::write(&file, format!("[backup.other]\nvolumes = 'vol0'\nto = '{}'", to.display()))?;
            refused(&finish(command(cluster, "n1", &file, "apply DIR --dry-run"))?, &[why])?;
        }

        for flag in [" --dry-run", ""] {
            let told = must(&format!("backup plan vol0 --keep 1x1s{flag}"))?;
            ensure!(text(&told["text"]).contains(&format!("REMOVES {} of", count - 1)), "{told}");
        }
        must("backup plan vol0 --off")?;
        let told = must("backup plan vol0 --to DIR --keep 1x1s --yes --dry-run")?;
        ensure!(text(&told["text"]).contains(&format!("would remove {} of", count - 1)), "{told}");
        must("backup plan vol0 --to DIR --keep 1x1s --every 366d")?;
        let advice = findings(cluster, &["backup_rule_changed"])?.remove(0)["advice"].take();
        let (keep, remove) = text(&advice).split_once(", and").context("one way")?;
        follow(cluster, keep)?;
        findings(cluster, &[])?;
        must("backup plan vol0 --keep 1x1s")?;
        findings(cluster, &["backup_rule_changed"])?;
        ensure!(of_plan()? == count, "backups were removed without a yes");
        follow(cluster, remove)?;
        findings(cluster, &[])?;
        ensure!(of_plan()? == 1 && listed(dir)?.len() == 3, "{:?}", listed(dir)?);

        let file = file_of(&must("backup list vol0")?["backups"][0]).to_owned();
        for line in
            ["check vol0", "pin vol0 FILE", "pin vol0 FILE --off", "choose vol0 FILE", "delete vol0 FILE"]
        {
            must(&format!("backup {}", line.replace("FILE", &file)))?;
        }
        must("restore --from vol0 --as copy").map(drop)
    });
}

#[test]
fn a_restore_and_a_check_neither_wait_for_a_backup_nor_hold_one_up() {
    with_backups("backup_readers", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let line = |line: &str| command(cluster, "n1", dir, line);
        let mut model = Model::blank("vol0", MIB, 1);
        model.change(cluster, &[(0, MIB)], &[])?;
        json(line("backup vol0 --to DIR"))?;
        let old = model.content.clone();
        model.touch(cluster)?;
        let backup = Held::before_copying(line("backup vol0 --to DIR --full --keep 1x1s --yes"), top)?;
        json(line("backup check DIR"))?;
        let restore = Held::before_copying(line("restore --from DIR --as copy"), top)?;
        backup.release()?;
        ensure!(listed(dir)?.len() == 1, "the restored backup has not expired");
        restore.release()?;
        check_volume(cluster, "copy", &old)?;
        json(line("backup vol0 --to DIR")).and_then(|_| check_no_remains(dir))
    });
}

#[test]
fn a_timer_that_stops_beside_a_plan_is_overdue_until_it_is_forgotten() {
    with_backups("backup_late_timer", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        must("backup plan vol0 --to DIR --every 366d")?;
        findings(cluster, &[])?;
        // A timer's record is all that the cluster knows of it.
        for days_ago in [21, 14] {
            let time = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() - days_ago * 86_400;
            let request = serde_json::json!({
                "op": "backup_record", "volume": "vol0", "time": time, "place": dir, "due_within": 7 * 86_400
            });
            ask::<Value>(&cluster.node("n1")?.admin, &request)?;
        }
        must("backup run vol0")?;
        let late = findings(cluster, &["backup_overdue"])?.remove(0);
        ensure!(text(&late["text"]).contains("the timer that backs volume vol0 up"), "{late}");
        follow(cluster, text(&late["advice"]))?;
        findings(cluster, &[])?;
        refused(&finish(command(cluster, "n1", dir, "backup forget vol0 --to DIR"))?, &["--off"])
    });
}

#[test]
fn after_a_swap_of_names_a_restore_names_the_directory_of_the_present_volume() {
    with_backups("backup_swapped", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("gold");
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        for name in ["blue", "green"] {
            must(&format!("volume create {name} --size {MIB} --label tier=gold"))?;
        }
        let typo = must("backup plan gold --label tier=Gold --to DIR --every 366d")?;
        ensure!(typo.to_string().contains("has tier=gold"), "{typo}");
        findings(cluster, &["backup_plan_empty"])?;
        must("backup plan gold --label tier=gold")?;
        findings(cluster, &[])?;
        must("backup plan gold --off")?;
        for (from, to) in [("blue", "old"), ("green", "blue")] {
            wait_for("the name", SYNC_LIMIT, || must(&format!("volume rename {from} --to {to}")))?;
        }
        let restore = finish(command(cluster, "n1", &dir.join("blue"), "restore --from DIR --in-place"))?;
        refused(&restore, &["a former volume blue", "was named green", "gold/green"])
    });
}

#[test]
fn a_directory_that_hangs_holds_up_no_other_of_its_plan() {
    with_backups("backup_rota", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("gold");
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        must(&format!("volume create a --size {MIB} --label tier=gold"))?;
        must("volume set vol0 --label tier=gold")?;
        fs::create_dir_all(dir.join("a"))?;
        let lock = fs::File::create(dir.join("a/lock"))?;
        lock.lock()?;
        must("backup plan gold --label tier=gold --to DIR --every 366d")?;
        wait_until("a backup", SYNC_LIMIT, || listed(&dir.join("vol0")).is_ok_and(|all| !all.is_empty()))?;
        drop(lock);
        findings(cluster, &[])?;
        ensure!(
            items(&must("backup check gold")?).len() == 2
                && items(&must("backup list gold/a")?["backups"]).len() == 1
        );
        refused(&finish(command(cluster, "n1", dir, "restore --from gold --as copy"))?, &["gold/a"])?;
        must("restore --from gold --volume a --as copy")?;

        must("volume rename a --to old")?;
        must("volume rename copy --to a")?;
        let advice = findings(cluster, &["protection_lost"])?.remove(0)["advice"].take();
        follow(cluster, text(&advice).split(';').next().unwrap_or_default())?;
        findings(cluster, &[]).map(drop)
    });
}

#[test]
fn a_command_with_more_volumes_is_another_owner_and_a_name_means_its_present_volume() {
    with_backups("backup_groups", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        let mut model = Model::blank("vol0", MIB, 1);
        must("volume create wal --size 1MiB")?;
        (0..3).try_for_each(|_| must("backup vol0 --to DIR --keep 99x1s").map(drop))?;
        must("backup vol0,wal --to DIR --keep 1x1s")?;
        ensure!(listed(dir)?.len() == 4, "{:?}", listed(dir)?);
        let by_hand = must("backup vol0 --to DIR")?;
        must("backup vol0 --to DIR --keep 1x1s --yes")?;
        ensure!(listed(dir)?.iter().any(|it| it["id"] == by_hand["id"]), "a script has removed {by_hand}");

        model.touch(cluster)?;
        must("restore --from DIR --volume vol0 --as new")?;
        let jobs = must("job list")?;
        let typed = text(&items(&jobs)[0]["command"]);
        ensure!(typed.contains(" --exactly --volume vol0 --as new --from '"), "{typed}");
        wait_for("the name", SYNC_LIMIT, || must("volume rename vol0 --to old"))?;
        wait_for("the name", SYNC_LIMIT, || must("volume rename new --to vol0"))?;
        must("restore --from DIR --volume vol0 --in-place")?;
        check_volume(cluster, "old", &model.content)
    });
}

#[test]
fn a_plan_that_a_file_renames_does_not_take_an_empty_mount_point() {
    with_backups("backup_renamed_plan", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let run = |line: &str| finish(command(cluster, "n1", dir, line));
        run("backup plan vol0 --to DIR --every 366d")?.ok()?;
        findings(cluster, &[])?;
        fs::rename(dir, top.join("share")).and_then(|()| fs::create_dir(dir))?;
        let file = top.join("cluster.toml");
        fs::write(
            &file,
            cluster.cli("n1", &["export"])?.stdout.replace("[backup.vol0]", "[backup.nightly]"),
        )?;
        finish(command(cluster, "n1", &file, "apply DIR --delete --yes"))?.ok()?;
        refused(&run("backup run nightly")?, &["lacks the plan's mark"])?;
        fs::remove_dir(dir).and_then(|()| fs::rename(top.join("share"), dir))?;
        run("backup run nightly")?.ok()?;
        ensure!(owned(dir, "plan vol0")? == 0 && owned(dir, "plan nightly")? > 0, "{:?}", listed(dir)?);
        Ok(())
    });
}

#[test]
fn the_first_rule_gives_notice_and_the_file_of_a_removed_backup_stands_for_no_other() {
    with_backups("backup_first_rule", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let run = |line: &str| finish(command(cluster, "n1", dir, line));
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        must("backup vol0 --to DIR --pin")?;
        let plain = must("backup vol0 --to DIR")?;
        let first = must("backup vol0 --to DIR --keep 1x1s")?;
        ensure!(first["waiting"] == serde_json::json!([plain["time"]]) && listed(dir)?.len() == 3, "{first}");
        must("backup vol0 --to DIR --keep 1x1s --yes")?;
        refused(
            &run(&format!("restore --from DIR --at {} --exactly --as copy", file_of(&plain)))?,
            &["has no backup"],
        )?;

        for (every, is_told) in [("1d", false), ("12h", true)] {
            let told = must(&format!("backup vol0 --to DIR --every {every}"))?;
            ensure!(text(&told["text"]).contains("a timer with another --every") == is_told, "{told}");
        }

        must("volume create wal --size 1MiB")?;
        let told = must("backup vol0,wal --to DIR --every 12h")?;
        ensure!(text(&told["text"]).contains("or other volumes"), "{told}");

        // A directory whose newest backup is lost together with the manifest has gone back in time.
        let newest = must("backup vol0 --to DIR")?;
        let lost = ["", ".json", ".sums"].map(|ending| format!("{}{ending}", file_of(&newest)));
        for name in lost.iter().map(String::as_str).chain(["manifest.json", "manifest-copy.json"]) {
            fs::remove_file(dir.join(name))?;
        }
        must("backup vol0 --to DIR")?;
        let health = cluster.cli("n1", &["health"])?.stdout;
        ensure!(health.contains("backups or pins have vanished"), "{health}");
        Ok(())
    });
}

#[test]
fn a_volume_that_is_missing_from_its_group_comes_back_with_its_protection() {
    with_backups("backup_missing_one", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let run = |line: &str| finish(command(cluster, "n1", dir, line));
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        must("volume create wal --size 1MiB")?;
        let mut models = [Model::blank("vol0", MIB, 1), Model::blank("wal", MIB, 2)];
        models.iter_mut().try_for_each(|model| model.touch(cluster))?;
        must("snapshot schedule vol0,wal --keep 3x1d")?;
        must("backup plan shop --volumes vol0,wal --to DIR --every 366d")?;
        let saved = must("backup run shop")?;
        wait_for("the deletion", SYNC_LIMIT, || must("volume delete wal --yes"))?;
        refused(&run("restore --from shop")?, &["add --volume wal"])?;
        must(&format!("restore --from shop --at {} --in-place", file_of(&saved[0])))?;
        models.iter().try_for_each(|model| check_volume(cluster, model.name, &model.content))?;
        let advice = findings(cluster, &["protection_lost"])?.remove(0)["advice"].take();
        ensure!(text(&advice).contains("schedule vol0,wal --keep 3x1d"), "{advice}");
        follow(cluster, text(&advice).split(';').next().unwrap_or_default())?;
        findings(cluster, &[]).map(drop)
    });
}

#[test]
fn a_restore_takes_no_half_of_a_group_unasked_and_advises_the_plan_of_the_restored_volume() {
    with_backups("backup_half_group", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let run = |line: &str| finish(command(cluster, "n1", dir, line));
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        must("volume create wal --size 1MiB")?;
        must("backup plan shop --volumes vol0,wal --to DIR --every 366d")?;
        findings(cluster, &[])?;
        must("backup vol0 --to shop")?;
        refused(&run("restore --from shop --in-place --yes")?, &["only vol0", "--volume vol0,wal"])?;

        wait_for("the deletion", SYNC_LIMIT, || must("volume delete wal --yes"))?;
        must("backup run shop")?;
        let told = run("restore --from shop --volume wal")?.ok()?.stdout;
        ensure!(told.contains("`blkrepl backup plan shop --volumes vol0,wal`"), "{told}");
        follow(cluster, &told)?;
        findings(cluster, &[]).map(drop)
    });
}

#[test]
fn a_backup_without_a_plan_does_not_rest_on_a_file_that_was_written_to() {
    with_backups("backup_written_to", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let take = || json(command(cluster, "n1", dir, "backup vol0 --to DIR --no-compress"));
        let mut model = Model::blank("vol0", MIB, 1);
        model.change(cluster, &[(0, BLOCK)], &[])?;
        spoil(&dir.join(file_of(&take()?)), &model.content)?;
        check_file(dir, file_of(&take()?), &model.content)?;
        findings(cluster, &["backup_damaged"]).map(drop)
    });
}

#[test]
fn two_scripts_keep_their_own_backups_and_a_restore_keeps_the_newest() {
    with_backups("backup_two_scripts", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        for keep in ["1x1s", "9x1w", "1x1s", "1x1s", "9x1w", "1x1s"] {
            must(&format!("backup vol0 --to DIR --keep {keep}"))?;
        }
        ensure!((owned(dir, "script 9x1w")?, owned(dir, "by hand")?) == (2, 1), "{:?}", listed(dir)?);

        let before = listed(dir)?;
        for rule in ["--keep 9x1w ", ""] {
            let told = must(&format!("backup vol0 --to DIR {rule}--dry-run"))?;
            ensure!(text(&told["text"]).contains("would remove none") && listed(dir)? == before, "{told}");
        }
        for (volume, to, why) in [("vol1", dir, "vol1"), ("vol0", &top.join("a/b"), "above it is missing")] {
            let line = format!("backup {volume} --to DIR --dry-run");
            refused(&finish(command(cluster, "n1", to, &line))?, &[why])?;
        }

        let all = listed(dir)?;
        must(&format!("restore --from DIR --at {} --in-place", file_of(&all[0])))?;
        must("backup vol0 --to DIR --keep 1x1s")?;
        ensure!(listed(dir)?.iter().any(|it| it["id"] == all[2]["id"]), "{:?}", listed(dir)?);
        findings(cluster, &[]).map(drop)
    });
}

#[test]
fn a_timer_that_makes_no_backup_still_ends_the_wait_of_another_nodes_shorter_rule() {
    with_backups("backup_two_timers", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let timer = |keep: &str| {
            json(command(cluster, "n1", dir, &format!("backup vol0 --to DIR --every 1d --keep {keep}")))
        };
        timer("9x1s")?;
        let rule = || {
            anyhow::Ok(
                serde_json::from_slice::<Value>(&fs::read(dir.join("manifest.json"))?)?["rules"][0].take(),
            )
        };
        // A restore makes the next backup due.
        json(command(cluster, "n1", dir, "restore --from DIR --in-place"))?;
        timer("1x1s")?;
        ensure!(rule()?["next"].is_object(), "{}", rule()?);
        ensure!(timer("9x1s")?["skipped"] == true && rule()?["next"].is_null(), "{}", rule()?);
        Ok(())
    });
}

#[test]
fn the_undoing_of_a_restore_makes_a_backup_due_and_so_does_any_rollback() {
    with_backups("backup_undone", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        let has =
            |count| wait_until("a backup", SYNC_LIMIT, || listed(dir).is_ok_and(|all| all.len() == count));
        let newest_has = |content: &[u8]| {
            wait_for("a backup", SYNC_LIMIT, || {
                check_file(dir, file_of(listed(dir)?.last().context("no backup")?), content)
            })
        };
        must("backup plan vol0 --to DIR --every 366d")?;
        has(1)?;
        must("snapshot create vol0@blank")?;
        let mut model = Model::blank("vol0", MIB, 1);
        model.touch(cluster)?;
        let restored = must("restore --from vol0 --in-place")?;
        has(2)?;
        must(&format!("snapshot rollback vol0@{} --yes", text(&restored["volumes"][0]["before"])))?;
        newest_has(&model.content)?;
        must("restore --from vol0 --as copy")?;
        check_volume(cluster, "copy", &model.content)?;
        wait_for("the rollback", SYNC_LIMIT, || must("snapshot rollback vol0@blank --yes"))?;
        newest_has(&vec![0; MIB])
    });
}
