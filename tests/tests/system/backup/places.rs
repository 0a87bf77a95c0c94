//! Places that are not what they seem: remote ones, one whose lock is lost, one without its mount, one with the name
//! of a plan, and another one each night.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::mount::{self, SmallDisk};
use blkrepl_tests::proc::refused;
use blkrepl_tests::report::skipped;
use blkrepl_tests::status::{ask, text};
use blkrepl_tests::{Cluster, ClusterOptions};
use serde_json::{Value, json};

use super::{
    Held, MIB, Model, check_file, check_no_remains, command, file_of, findings, finish, json, listed, points,
    shell, with_backups,
};

const BACKUP: &str = "backup vol0 --to DIR";
const DAY: u64 = 86_400;

#[test]
fn a_remote_place_is_refused_and_a_local_one_of_that_name_is_not() {
    with_backups("backup_remote", ClusterOptions::sized(MIB as u64), |cluster, top| {
        refuses_remote_places(cluster, top)?;
        // An earlier release has made such a folder, and the timer still names it.
        shell(cluster, "n1", top, "blkrepl backup vol0 --to ./s3:shop --every 1d")?.ok()?;
        refused(&shell(cluster, "n1", top, "blkrepl backup vol0 --to s3:shop --every 1d")?, &["./s3:shop"])?;
        findings(cluster, &["backup_failed"])?;
        let check = shell(cluster, "n1", top, "blkrepl backup check s3:shop")?;
        ensure!(check.code() == 2 && check.stderr.contains("nothing has uploaded it"), "{}", check.text());
        let script = "blkrepl backup check ./s3:shop; blkrepl backup forget vol0 --to s3:shop";
        shell(cluster, "n1", top, script)?.ok()?;
        findings(cluster, &[]).map(drop)
    });
}

fn refuses_remote_places(cluster: &Cluster, top: &Path) -> Result<()> {
    for line in [
        "backup vol0 --to s3:shop",
        "backup vol0 --to s3://shop/db",
        "backup plan vol0 --to vault:db",
        "backup list vault:db",
        "restore --from s3://shop/db",
        "snapshot send vol0@one --to root@nas:one.stream",
        "snapshot receive copy --from nas:one.stream",
        "support-bundle --output nas:bundle.tar.gz",
        "client add web --dir web:certificates",
    ] {
        let done = shell(cluster, "n1", top, &format!("blkrepl {line}"))?;
        ensure!(
            done.code() != 0 && done.stderr.contains("looks like a remote place"),
            "{line}: {}",
            done.text()
        );
        ensure!(fs::read_dir(top)?.next().is_none(), "{line} has made a file");
    }
    let script =
        r#"printf '[backup.db]\nvolumes = ["vol0"]\nto = "//no-such-server/db"\n' | blkrepl apply -"#;
    refused(&shell(cluster, "n1", top, script)?, &["looks like a remote place"])
}

#[test]
fn a_backup_that_has_lost_its_lock_leaves_the_next_one_and_its_bookmark_alone() {
    with_backups("backup_lost_lock", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let dir = &top.join("vol0");
        let mut model = Model::blank("vol0", MIB, 7);
        model.touch(cluster)?;
        let mut late = Held::before_copying(command(cluster, "n1", dir, BACKUP), top)?;
        fs::remove_file(dir.join("lock"))?;
        model.touch(cluster)?;
        let next = json(command(cluster, "n2", dir, BACKUP))?;
        fs::write(late.gate.join("open"), "")?;
        let code = late.process.wait(SYNC_LIMIT)?.code();
        ensure!(listed(dir)?.len() == 1, "the later backup is gone");
        check_file(dir, file_of(&next), &model.content)?;
        check_no_remains(dir)?;
        ensure!(points(cluster, "vol0")? == ["bookmark"], "the later backup has lost its bookmark");
        let said = late.process.output();
        ensure!(code == Some(1) && said.contains("has lost its lock"), "{said}");
        Ok(())
    });
}

#[test]
fn a_tool_may_record_another_archive_each_night() {
    with_backups("backup_archives", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        let record = |days_ago: u64| {
            let place = format!("s3://shop/db-{}.tar", 9 - days_ago);
            let time = now - days_ago * DAY;
            let request = json!({
                "op": "backup_record", "volume": "vol0", "time": time, "place": place, "due_within": DAY
            });
            ask::<Value>(&cluster.node("n1")?.admin, &request)
        };
        record(3)?;
        record(2)?;
        findings(cluster, &["backup_overdue"])?;
        record(0)?;
        findings(cluster, &[])?;
        shell(cluster, "n1", top, "blkrepl backup forget vol0 --to s3://shop/db-9.tar")?.ok()?;
        findings(cluster, &["backup_overdue"]).map(drop)
    });
}

#[test]
fn a_new_plan_does_not_take_the_empty_mount_point_of_a_former_one() {
    const NAME: &str = "backup_former_mount";
    if let Some(reason) = mount::unavailable() {
        return skipped(NAME, &reason);
    }
    with_backups(NAME, ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let point = top.with_file_name("share");
        let share = SmallDisk::mount(&top.with_file_name("image"), 16 * MIB as u64, &point)?;
        let plan = |below: &str, flag: &str| {
            finish(command(
                cluster,
                "n1",
                &point.join(below),
                &format!("backup plan vol0 --to DIR --every 366d{flag}"),
            ))
        };
        plan("db", "")?.ok()?;
        findings(cluster, &[])?;
        json(command(cluster, "n1", top, "backup plan vol0 --off"))?;
        drop(share);
        for (below, flag) in [("db", ""), ("db", " --dry-run"), ("other", ""), ("db", " --replaced")] {
            refused(&plan(below, flag)?, &["was a mount point", "--replaced"])?;
        }
        ensure!(fs::read_dir(&point)?.next().is_none(), "something was written to the empty mount point");
        plan("db", " --replaced --yes")?.ok()?;
        findings(cluster, &[]).map(drop)
    });
}

#[test]
fn a_timer_does_not_take_the_empty_mount_point_of_a_disk_that_is_forgotten() {
    const NAME: &str = "backup_forgotten_mount";
    if let Some(reason) = mount::unavailable() {
        return skipped(NAME, &reason);
    }
    with_backups(NAME, ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let point = top.with_file_name("share");
        let run = |line: &str| finish(command(cluster, "n1", &point.join("db"), line));
        let timer = "backup vol0 --to DIR --every 1d";
        for image in ["first", "second"] {
            let disk = SmallDisk::mount(&top.with_file_name(image), 16 * MIB as u64, &point)?;
            run(timer)?.ok()?;
            findings(cluster, &[])?;
            drop(disk);
            run("backup forget vol0 --to DIR")?.ok()?;
            refused(&run(timer)?, &["was a mount point", "without --every"])?;
            findings(cluster, &["backup_failed"])?;
        }
        let by_hand = run(BACKUP)?.ok()?.stderr;
        ensure!(by_hand.contains("GOES TO THE DISK BELOW"), "{by_hand}");
        run(timer)?.ok().map(drop)
    });
}

#[test]
fn a_directory_with_the_name_of_a_plan_is_not_taken_silently() {
    with_backups("backup_namesake", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        json(command(cluster, "n1", &top.join("target"), "backup plan vol0 --to DIR --every 366d"))?;
        findings(cluster, &[])?;
        let told = |script| anyhow::Ok(shell(cluster, "n1", top, script)?.ok()?.stderr);
        told("blkrepl backup vol0 --to vol0 && test ! -e vol0")?;
        ensure!(listed(&top.join("target"))?.len() == 2, "the plan's directory lacks the backup");
        let copy = told("cp -a target vol0 && blkrepl backup list vol0")?;
        ensure!(copy.contains("not the plan vol0"), "{copy}");
        let written = told("mkdir vol0/more && blkrepl backup vol0 --to vol0/more")?;
        ensure!(written.contains("not the plan vol0"), "{written}");
        let spelled = told("blkrepl backup list ./vol0")?;
        ensure!(!spelled.contains("not the plan"), "{spelled}");
        json(command(cluster, "n1", &top.join("all"), "backup plan gold --label a=b --to DIR --every 366d"))?;
        refused(&shell(cluster, "n1", top, "blkrepl backup vol0 --to gold")?, &["no directory for vol0"])?;
        told("blkrepl volume set vol0 --label a=b && blkrepl backup vol0 --to gold")?;
        let by_hand = listed(&top.join("all/vol0"))?.iter().filter(|it| it["owner"] != "plan gold").count();
        ensure!(by_hand == 1, "{:?}", listed(&top.join("all/vol0")));
        Ok(())
    });
}

#[test]
fn the_own_directory_of_one_node_hides_neither_the_damage_nor_the_backups_of_another() {
    with_backups("backup_own_dirs", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        // The link stands for the disk of the node that is asked.
        let on = |node: &str, line: &str| {
            let script = format!("mkdir -p {node} && ln -sfn {node} disk && blkrepl {line}");
            shell(cluster, node, top, &script)
        };
        let told = |node, line| anyhow::Ok(on(node, line)?.ok()?.stderr);
        Model::blank("vol0", MIB, 7).touch(cluster)?;
        told("n2", "backup vol0 --to disk/db")?;
        fs::write(top.join("n2/db").join(file_of(&listed(&top.join("n2/db"))?[0])), "torn")?;
        ensure!(on("n2", "backup check disk/db")?.code() == 1);
        told("n1", "backup vol0 --to disk/db")?;
        let damaged = findings(cluster, &["backup_damaged"])?.remove(0);
        ensure!(text(&damaged["advice"]).contains(" on n2 "), "{damaged}");
        let why = on("n2", "why vol0")?.stdout;
        ensure!(why.contains("disk/db on n1 of"), "{why}");
        Ok(())
    });
}

#[test]
fn a_new_plan_stays_out_of_a_strangers_directory_and_tells_what_no_rule_removes() {
    with_backups("backup_inside", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let ask = |line: &str| finish(command(cluster, "n1", &top.join("db"), line));
        let create = "volume create db --size 1MiB --replicas n1";
        for line in [create, "backup db --to DIR", "volume delete db --yes", create] {
            ask(line)?.ok()?;
        }
        fs::write(top.join(".blkrepl-target"), "0".repeat(32))?;
        refused(&ask("backup plan db --to DIR")?, &["part of another cluster's target", "--replaced"])?;
        let told = ask("backup plan db --to DIR --replaced")?.ok()?.stdout;
        ensure!(told.contains("NO RULE REMOVES 1 of the backups"), "{told}");
        Ok(())
    });
}
