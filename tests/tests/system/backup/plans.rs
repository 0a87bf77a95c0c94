//! The backups that the cluster runs, and what health says of each target.

use blkrepl_tests::proc::refused;
use blkrepl_tests::services::with_hosts;

use super::*;

/// A plan that is not due again during a test.
const RARELY: &str = "--every 366d";

#[test]
fn a_plan_outlives_the_node_that_runs_it_and_prunes_only_its_own_backups() {
    with_backups("backup_plan", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let dir = &top.join("db");
        let mut model = Model::blank("vol0", MIB, 1);
        let manual = json(command(cluster, "n1", dir, "backup vol0 --to DIR"))?;
        model.change(cluster, &[(0, MIB)], &[])?;
        let made = json(command(cluster, "n3", dir, "backup plan vol0 --to DIR --keep 2x2s --rate 300KB"))?;
        ensure!(text(&made["text"]).contains("n1, n2, n3 can"), "{made}");
        let is_partial = |entry: fs::DirEntry| entry.file_name().to_string_lossy().ends_with("qcow2.partial");
        wait_until("a backup to begin", SYNC_LIMIT, || {
            fs::read_dir(dir).is_ok_and(|all| all.flatten().any(is_partial))
        })?;
        let runner = cluster.wait_primary(FAILOVER_LIMIT)?;
        cluster.kill(&runner)?;
        let first = wait_for("a backup", SYNC_LIMIT, || listed(dir)?.get(1).cloned().context("none"))?;
        check_file(dir, file_of(&first), &model.content)?;
        cluster.restart(&runner)?;
        wait_until("pruning", SYNC_LIMIT, || {
            listed(dir).is_ok_and(|all| all.iter().all(|it| it["id"] != first["id"]))
        })?;
        cluster.must(&format!("backup plan vol0 {RARELY}"))?;
        let run = json(command(cluster, "n2", dir, "backup run vol0"))?;
        ensure!(items(&run[0]["pruned"]).is_empty(), "{run}");
        findings(cluster, &[])?;
        ensure!(listed(dir)?[0]["id"] == manual["id"], "the manual backup is gone");
        refused(&cluster.cli("n1", &["backup", "forget", "vol0"])?, &["plan vol0 --off"])?;
        let history = cluster.cli("n3", &["events"])?.ok()?.stdout;
        ensure!(history.matches("snapshot_create ").count() <= 3, "jobs fill the history: {history}");
        // The killed primary may have left the writer attached.
        cluster.cli("n1", &["detach", "vol0", "--client", &runner])?;
        json(command(
            cluster,
            "n1",
            dir,
            &format!("restore --from DIR --at {} --in-place", file_of(&manual)),
        ))?;
        wait_for("a backup of the restored volume", SYNC_LIMIT, || {
            check_file(dir, file_of(listed(dir)?.last().context("none")?), &vec![0; MIB])
        })?;
        wait_for("no remains", SYNC_LIMIT, || check_no_remains(dir))
    });
}

#[test]
fn health_tells_of_a_target_that_rots_is_emptied_or_is_not_mounted() {
    with_backups("backup_plan_health", ClusterOptions::sized(MIB as u64).long_lease(), |cluster, top| {
        let dir = &top.join("db");
        let mut model = Model::blank("vol0", MIB, 1);
        let must = |line: &str| json(command(cluster, "n1", dir, line));
        model.change(cluster, &[(0, MIB / 4)], &[])?;
        ensure!(
            must("why vol0")?["recovery"]["is_unprotected"] == true && findings(cluster, &[])?.is_empty()
        );
        must("backup require on")?;
        findings(cluster, &["unprotected"])?;
        let plan = format!("backup plan vol0 --to DIR {RARELY} --check-every 2s");
        must(&plan)?;
        findings(cluster, &[])?;
        let first = listed(dir)?.remove(0);
        let why = must("why vol0")?;
        let point = &why["recovery"]["data_ruined"]["point"];
        ensure!(point["time"] == first["time"] && point["proven_age_s"].is_u64(), "{why}");

        spoil(&dir.join(file_of(&first)), &model.content)?;
        findings(cluster, &["backup_damaged"])?;
        check_file(dir, file_of(&listed(dir)?[1]), &model.content)?;
        must(&format!("backup delete DIR {}", file_of(&first)))?;
        findings(cluster, &[])?;

        let lock = fs::File::open(dir.join("lock"))?;
        lock.lock()?;
        fs::rename(dir, top.join("away")).and_then(|()| fs::create_dir(dir))?;
        drop(lock);
        must(&plan)?;
        let failed = wait_for("the reason", SYNC_LIMIT, || {
            let failed = findings(cluster, &["backup_failed"])?.remove(0);
            ensure!(text(&failed["text"]).contains("--replaced`"), "{failed}");
            Ok(failed)
        })?;
        refused(&finish(command(cluster, "n2", dir, "backup vol0 --to DIR"))?, &["mount it"])?;
        ensure!(fs::read_dir(dir)?.next().is_none(), "something was written to the empty mount point");
        must("backup plan vol0 --check-every 7d")?;
        follow(cluster, text(&failed["text"]))?;
        findings(cluster, &[])?;

        // No check is due.
        let base = listed(dir)?.remove(0);
        spoil(&dir.join(file_of(&base)), &model.content)?;
        check_file(dir, file_of(&must("backup run vol0")?[0]), &model.content)?;
        must(&format!("backup delete DIR {}", file_of(&base)))?;
        findings(cluster, &[])?;

        shell(cluster, "n1", dir, "flock lock find . -type f ! -name lock ! -name '.*' -delete")?.ok()?;
        must("backup run vol0")?;
        follow(cluster, text(&findings(cluster, &["backup_damaged"])?[0]["advice"]))?;
        findings(cluster, &[]).map(drop)
    });
}

#[test]
fn each_directory_of_a_timer_has_its_own_record() {
    with_backups("backup_targets", ClusterOptions::sized(MIB as u64), |cluster, top| {
        let far = &top.join("far");
        let mut model = Model::blank("vol0", MIB, 1);
        let timer = |node| finish(command(cluster, node, far, "backup vol0 --to DIR --every 1d"));
        model.change(cluster, &[(0, MIB / 4)], &[])?;
        ["n1", "n2"].into_iter().try_for_each(|node| timer(node)?.ok().map(drop))?;
        fs::rename(far, top.join("away"))?;
        ["n1", "n2"].into_iter().try_for_each(|node| refused(&timer(node)?, &["had backups", "mount it"]))?;
        let near = json(command(cluster, "n1", &top.join("near"), "backup vol0 --to DIR"))?;
        follow(cluster, text(&findings(cluster, &["backup_failed"])?[0]["advice"]))?;
        timer("n1")?.ok()?;
        findings(cluster, &[])?;

        let file = top.join("near").join(file_of(&near));
        let hidden = top.join("hidden");
        let in_near = |line| command(cluster, "n1", &top.join("near"), line);
        for restores in [false, true] {
            fs::rename(&file, &hidden)?;
            if restores {
                refused(&finish(in_near("restore --from DIR --as copy"))?, &["is missing"])?;
            } else {
                json(in_near("backup list DIR"))?;
            }
            findings(cluster, &["backup_damaged"])?;
            fs::rename(&hidden, &file)?;
            json(in_near("backup check DIR"))?;
            findings(cluster, &[])?;
        }
        spoil(&file, &model.content)?;
        refused(
            &finish(command(cluster, "n2", &top.join("far/../near/"), "backup check DIR"))?,
            &["1 of 1"],
        )?;
        findings(cluster, &["backup_damaged"])?;
        fs::write(top.join("away/.blkrepl-target"), "0".repeat(32))?;
        fs::create_dir(top.join("away/db"))?;
        for dir in ["away", "away/db"] {
            let backup = command(cluster, "n1", &top.join(dir), "backup vol0 --to DIR");
            refused(&finish(backup)?, &["another cluster's target"])?;
        }
        // Such a name was no command in release 0.4.0.
        cluster.must(&format!("volume create run --size {MIB} --replicas n1"))?;
        json(command(cluster, "n1", &top.join("run"), "backup run --to DIR")).map(drop)
    });
}

#[test]
fn an_operator_who_is_not_root_backs_up_and_restores_on_a_node_that_is_not_primary() {
    with_hosts("backup_operator", ClusterOptions::sized(4 * MIB as u64).long_lease(), |hosts| {
        let dir = hosts.cluster.dir().to_owned();
        let node = hosts.cluster.secondary()?;
        let entry = hosts.cluster.node(&node)?;
        let mut model = Model::blank("vol0", 4 * MIB, 1);
        model.change(hosts.cluster, &[(0, 4 * MIB)], &[])?;
        fs::write(&entry.config, fs::read_to_string(&entry.config)? + "[admin]\ngroup = 'daemon'\n")?;
        hosts.cluster.cli(&node, &["config", "reload"])?.ok()?;
        // Others may be unable to reach the build.
        fs::copy(blkrepl()?, dir.join("blkrepl"))?;
        let dir = dir.display();
        let admin = entry.admin.display();
        let operator = format!(
            "cd {dir}/own && setpriv --reuid=54321 --regid=1 --clear-groups ../blkrepl --admin {admin}"
        );
        hosts.sh(&node, &format!("install -d -o 54321 {dir}/own && {operator} backup vol0 --to db"))?;
        fs::set_permissions(&entry.config, fs::Permissions::from_mode(0o600))?;
        Model::blank("vol0", 4 * MIB, 2).change(hosts.cluster, &[(0, 4 * MIB)], &[])?;
        hosts.sh(&node, &format!("{operator} restore --from db --in-place"))?;
        check_volume(hosts.cluster, "vol0", &model.content)
    });
}
