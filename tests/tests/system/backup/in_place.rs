//! `restore --in-place`.

use blkrepl_tests::proc::refused;
use blkrepl_tests::status;
use rustix::process::Signal;
use serde_json::json;

use super::*;

const RESTORE: &str = "restore --from DIR --in-place";

#[test]
fn only_the_differences_are_written_and_the_former_content_stays() {
    with_backups("backup_in_place", ClusterOptions::sized(16 * MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("shop");
        let [mut db, mut wal] = open_shop(cluster)?;
        let must = |line: &str| json(command(cluster, "n2", dir, line));
        must("volume set vol0 --snapshot-space 8MiB")?;
        must("backup vol0,wal --to DIR")?;
        let old_db = db.content.clone();
        let old_wal = [wal.content.clone(), vec![0; MIB]].concat();
        must("volume resize wal --size 2MiB")?;
        wal.content.resize(2 * MIB, 0);
        wal.change(cluster, &[(BLOCK, 512), (MIB - BLOCK, 2 * BLOCK)], &[(8 * BLOCK, BLOCK)])?;
        db.change(cluster, &Vec::from_iter((0..16).map(|at| (at * MIB, MIB))), &[])?;
        let id = must("volume show wal")?["id"].clone();
        must(&format!("{RESTORE} --dry-run"))?;
        refused(&finish(command(cluster, "n2", dir, &format!("{RESTORE} --copies 1")))?, &["settings"])?;
        let restored = must(RESTORE)?;
        ensure!(text(&restored["text"]).contains("wal in place: 16 KiB of"), "{restored}");
        for (model, old) in [(&db, &old_db), (&wal, &old_wal)] {
            check_volume(cluster, model.name, old)?;
            check_volume(
                cluster,
                &format!("{}@{}", model.name, text(&restored["volumes"][0]["before"])),
                &model.content,
            )?;
        }
        let now = must("volume show wal")?;
        let next = must("backup vol0,wal --to DIR")?;
        ensure!(now["id"] == id && now["checksums"] == true && now["labels"]["app"] == "shop", "{now}");
        ensure!(next["volumes"][0]["changed_bytes"] == 0 && next["volumes"][0]["base"].is_string(), "{next}");

        must("backup wal --to DIR")?;
        refused(&finish(command(cluster, "n2", dir, RESTORE))?, &["also uses volume vol0"])?;
        must("service delete shop")?;
        must("volume rename wal --to log")?;
        must(&format!("volume create wal --size {}", 2 * MIB))?;
        let mut stranger = Model::blank("wal", 2 * MIB, 9);
        stranger.touch(cluster)?;
        ensure!(must(RESTORE)?["volumes"][0]["as"] == "log", "a name was taken for an identity");
        let point = must("why log")?["recovery"]["data_ruined"]["point"].clone();
        ensure!(point["kind"] == "backup", "what a restore has replaced is advised: {point}");
        shell(cluster, "n2", top, text(&point["command"]))?.ok()?;
        let absent = format!("{RESTORE} --at 2200-01-01T00:00:00Z --exactly");
        refused(&finish(command(cluster, "n2", dir, &absent))?, &["no backup of"])?;
        must("volume delete log")?;
        refused(&finish(command(cluster, "n2", dir, RESTORE))?, &["another volume named wal"])?;
        check_volume(cluster, "wal", &stranger.content)
    });
}

#[test]
fn a_damaged_backup_changes_nothing_and_a_killed_restore_is_repeated_or_given_up() {
    with_backups("backup_in_place_cut", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("shop");
        let mut models = open_shop(cluster)?;
        let first = json(command(cluster, "n1", dir, "backup vol0,wal --to DIR"))?;
        let old = models.each_ref().map(|model| model.content.clone());
        let mut change =
            || models.iter_mut().try_for_each(|model| model.change(cluster, &[(0, 2 * BLOCK)], &[]));
        change()?;
        let second = json(command(cluster, "n1", dir, "backup vol0,wal --to DIR"))?;
        spoil(&dir.join(text(&second["volumes"][1]["file"])), &models[1].content)?;
        models.iter_mut().try_for_each(|model| model.touch(cluster))?;
        let check = |suffix: &str| {
            models
                .iter()
                .try_for_each(|it| check_volume(cluster, &format!("{}{suffix}", it.name), &it.content))
        };
        refused(&finish(command(cluster, "n1", dir, RESTORE))?, &["damaged", "Nothing was changed"])?;
        check("")?;
        ensure!(points(cluster, "vol0")? == ["bookmark"], "a snapshot is left");
        findings(cluster, &["backup_damaged"])?;
        json(command(cluster, "n1", dir, &format!("backup delete DIR {}", file_of(&second))))?;

        // Each volume is compared, and then each is written. So vol0 is restored now, and wal is not.
        let kill = || {
            Held::before_file(4, command(cluster, "n1", dir, RESTORE), top)?
                .process
                .end(Signal::KILL, SYNC_LIMIT)?;
            wait_for("both findings", SYNC_LIMIT, || {
                Some(findings(cluster, &["unfinished"])?).filter(|all| all.len() == 2).context("one")
            })
        };
        let left = kill()?;
        refused(&cluster.cli("n1", &["snapshot", "create", "vol0@half"])?, &["not finished", "health"])?;
        follow(cluster, text(&left[0]["advice"]))?;
        check("")?;
        kill()?;
        let restored = json(command(cluster, "n2", dir, RESTORE))?;
        ensure!(restored["id"] == first["id"], "{restored}");
        models.iter().zip(&old).try_for_each(|(model, old)| check_volume(cluster, model.name, old))?;
        check(&format!("@{}", text(&restored["volumes"][0]["before"])))
    });
}

#[test]
fn a_restore_outlives_its_terminal_and_its_job_starts_the_service_of_a_killed_one() {
    with_backups("backup_in_place_job", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("shop");
        let mut models = open_shop(cluster)?;
        json(command(cluster, "n1", dir, "backup vol0,wal --to DIR"))?;
        let old = models[0].content.clone();
        models[0].touch(cluster)?;
        cluster.must("service start shop --no-wait")?;
        // With this flag, the command itself starts the service only at its end.
        let line = format!("{RESTORE} --despite-damage");
        let begin = |cluster: &Cluster, node| Held::before_copying(command(cluster, node, dir, &line), top);
        let last_is = |cluster: &Cluster, state: &str, service_is_stopped: bool| {
            wait_for(state, SYNC_LIMIT, || {
                let job = items(&cluster.must("job list")?).last().cloned().context("no job")?;
                let service = cluster.must("service show shop")?;
                let is_right = job["state"] == state && (service["state"] == "stopped") == service_is_stopped;
                ensure!(is_right, "{job} {service}");
                Ok(job)
            })
        };

        begin(cluster, "n1")?.process.end(Signal::KILL, SYNC_LIMIT)?;
        ensure!(last_is(cluster, "running", true)?["stopped"][0] == "shop");
        ensure!(cluster.must("export")?["service"]["shop"]["stopped"].is_null());
        let leader = text(&cluster.status_of("n1")?.more["leader"]).to_owned();
        cluster.kill(&leader).and_then(|()| cluster.restart(&leader))?;
        // After a failover, the attachment of the killed command would last a minute.
        wait_for("no attachment", SYNC_LIMIT, || {
            let is_attached = cluster.must("volume show vol0")?["attached"] == "n1";
            if is_attached { cluster.must("volume detach vol0 --client n1").map(drop) } else { Ok(()) }
        })?;
        last_is(cluster, "failed", false)?;
        cluster.wait_volumes_in_sync("n1", &["vol0", "wal"], SYNC_LIMIT)?;

        let mut held = begin(cluster, "n2")?;
        cluster.must("job cancel 2")?;
        ensure!(
            !held.process.wait(SYNC_LIMIT)?.success()
                && held.process.output().contains("job 2 was cancelled")
        );
        last_is(cluster, "cancelled", false)?;

        let mut held = begin(cluster, "n2")?;
        held.process.signal(Signal::HUP)?;
        cluster.must("service stop shop")?;
        held.release()?;
        last_is(cluster, "done", true)?;

        // A cancelled command deletes its new volumes, but not one that a later command fills.
        let mut held =
            Held::before_copying(command(cluster, "n2", dir, "restore --from DIR --as new,log"), top)?;
        held.process.signal(Signal::STOP)?;
        let later = json!({"op": "job_begin", "command": "restore", "fills": ["new"]});
        status::ask::<Value>(&cluster.node("n2")?.admin, &later)?;
        cluster.must("job cancel 4")?;
        held.process.signal(Signal::CONT)?;
        ensure!(!held.process.wait(SYNC_LIMIT)?.success(), "{}", held.process.output());
        cluster.must("volume show new")?;
        check_volume(cluster, "vol0", &old)
    });
}
