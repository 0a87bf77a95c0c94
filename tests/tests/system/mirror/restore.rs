//! Backups and a mirror of the same volumes.

use blkrepl_tests::proc::{missing, refused};
use blkrepl_tests::report::skipped;
use blkrepl_tests::status::{items, text};
use serde_json::Value;

use super::*;

const NAME: &str = "mirror_restore";

#[test]
fn a_restore_in_place_reaches_the_standby_and_the_plan_follows_a_switch() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped(NAME, &reason);
    }
    let near = Site::NEAR_ALONE;
    let far = Site::FAR_ALONE;
    with_sites(NAME, [near, far], 4 * MIB, |fleet| {
        let mut model = Model::blank(4 * MIB);
        let dir = fleet.home("backups").display().to_string();
        model.fill(fleet, near, 4 * MIB)?;
        near.mirror_to(fleet, far, "--every 1s", "--checksums on")?;
        for site in [near, far] {
            site.must(fleet, &format!("backup plan shop --volumes db,wal --to {dir} --every 366d"))?;
            wait_finding(fleet, site, "backup_missing", false)?;
            let file = fleet.home("cluster.toml");
            std::fs::write(&file, site.must(fleet, "export")?.stdout)?;
            let again = site.must(fleet, &format!("apply {} --delete", file.display()))?.stdout;
            ensure!(again.trim() == "Nothing to change.", "{again}");
        }
        let good = model.clone();
        model.touch(fleet, near, 4)?;
        model.check_arrives(fleet, far)?;
        let restore = format!("restore --from {dir} --in-place");
        let sent = near.counter(fleet, "sent_bytes")?;
        refused(&far.ask(fleet, &restore)?, &["restore at the source"])?;
        near.must(fleet, &restore)?;
        good.check_arrives(fleet, far)?;
        ensure!(near.counter(fleet, "sent_bytes")? - sent < MIB as u64, "unchanged blocks were sent");

        near.must(fleet, "mirror switch shop --yes")?;
        far.wait_role(fleet, "source")?;
        wait_finding(fleet, far, "backup_missing", false)?;
        model.touch(fleet, far, 4)?;
        far.must(fleet, &restore)?;
        good.check(fleet, far, "")
    });
}

#[test]
fn the_first_restore_in_a_new_cluster_requires_backups_again_and_a_later_one_does_not() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped("restore_required", &reason);
    }
    let lost = Site::NEAR_ALONE;
    let new = Site::FAR_ALONE;
    with_sites("restore_required", [lost, new], MIB, |fleet| {
        lost.must(fleet, "backup require on")?;
        for (volume, is_required) in [("db", true), ("wal", false)] {
            let dir = fleet.home(volume).display().to_string();
            lost.must(fleet, &format!("backup {volume} --to {dir}"))?;
            new.must(fleet, &format!("restore --from {dir}"))?;
            let status: Value = serde_json::from_str(&new.must(fleet, "status --json")?.stdout)?;
            ensure!((status["requires_backups"] == true) == is_required, "{status}");
            new.must(fleet, "backup require off")?;
        }
        Ok(())
    });
}

#[test]
fn a_standby_backs_up_its_own_volume_which_returns_to_its_provisioner() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped("mirror_own", &reason);
    }
    let near = Site::NEAR_ALONE;
    let far = Site::FAR_ALONE;
    with_sites("mirror_own", [near, far], MIB, |fleet| {
        let dir = fleet.home("backups").display().to_string();
        near.must(fleet, &format!("client add ci --role provisioner --dir {}", fleet.home("ci").display()))?;
        near.must(fleet, "volume create files --size 1MiB")?;
        near.must(fleet, "volume set files --owner ci")?;
        near.must(fleet, &format!("backup plan night --volumes db,wal,files --to {dir} --every 366d"))?;
        wait_finding(fleet, near, "backup_missing", false)?;
        near.mirror_to(fleet, far, "--every 1s", "")?;
        wait_for("the switch", SYNC_LIMIT, || near.must(fleet, "mirror switch shop --yes"))?;
        near.wait_role(fleet, "standby")?;
        let taken: Value = serde_json::from_str(&near.must(fleet, "backup run night --json")?.stdout)?;
        let files = Vec::from_iter(items(&taken[0]["volumes"]).iter().map(|image| text(&image["file"])));
        ensure!(matches!(files[..], [only] if only.starts_with("files@")), "{taken}");

        wait_for("the deletion", SYNC_LIMIT, || near.must(fleet, "volume delete files --yes"))?;
        near.must(fleet, &format!("restore --from {dir} --volume files"))?;
        let file = near.must(fleet, "export")?.stdout;
        ensure!(file.contains(r#"owns = ["files"]"#), "{file}");
        Ok(())
    });
}

#[test]
fn a_plan_by_label_shares_the_far_sites_target_and_only_lacks_the_labels_after_a_switch() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped("mirror_label", &reason);
    }
    let near = Site::NEAR_ALONE;
    let far = Site::FAR_ALONE;
    with_sites("mirror_label", [near, far], MIB, |fleet| {
        let plan =
            format!("backup plan gold --label tier=gold --to {} --every 366d", fleet.home("gold").display());
        let labels = ["db", "wal"].map(|volume| format!("volume set {volume} --label tier=gold"));
        labels.iter().try_for_each(|line| near.must(fleet, line).map(drop))?;
        near.must(fleet, &plan)?;
        near.mirror_to(fleet, far, "--every 1s", "")?;
        wait_finding(fleet, near, "backup_missing", false)?;
        far.must(fleet, &plan)?;
        wait_for("the switch", SYNC_LIMIT, || near.must(fleet, "mirror switch shop --yes"))?;
        far.wait_role(fleet, "source")?;
        wait_finding(fleet, far, "protection_lost", true)?;
        let health = far.ask(fleet, "health")?.stdout;
        for line in &labels {
            ensure!(health.contains(&format!("`blkrepl {line}`")), "{health}");
            far.must(fleet, line)?;
        }
        wait_finding(fleet, far, "protection_lost", false)?;
        far.must(fleet, "backup run gold").map(drop)
    });
}

#[test]
fn a_site_that_is_the_source_again_backs_up_what_the_far_site_has_restored() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped("mirror_back", &reason);
    }
    let near = Site::NEAR_ALONE;
    let far = Site::FAR_ALONE;
    with_sites("mirror_back", [near, far], MIB, |fleet| {
        let mut model = Model::blank(MIB);
        let dir = fleet.home("backups").display().to_string();
        let backups = || {
            let list = near.must(fleet, &format!("backup list {dir} --json"))?.stdout;
            anyhow::Ok(items(&serde_json::from_str::<Value>(&list)?["backups"]).to_vec())
        };
        model.fill(fleet, near, MIB)?;
        near.must(fleet, &format!("backup plan shop --volumes db,wal --to {dir} --every 366d"))?;
        wait_finding(fleet, near, "backup_missing", false)?;
        let first = backups()?.remove(0);
        let good = model.clone();
        near.mirror_to(fleet, far, "--every 1s", "")?;
        model.check_arrives(fleet, far)?;
        far.must(fleet, &format!("backup plan shop --volumes db,wal --to {dir} --every 366d"))?;
        wait_for("the switch", SYNC_LIMIT, || near.must(fleet, "mirror switch shop --yes"))?;
        far.wait_role(fleet, "source")?;
        wait_finding(fleet, far, "backup_missing", false)?;
        model.touch(fleet, far, 4)?;
        far.must(fleet, "backup run shop")?;
        // Without a plan, no backup follows the restore at this site.
        far.must(fleet, "backup plan shop --off")?;
        // The near site's only backup is older than the mirror, and the far site is no stranger all the same.
        near.must(fleet, &format!("restore --from {dir} --as db-1,wal-1 --dry-run"))?;

        let file = text(&first["volumes"][0]["file"]);
        far.must(fleet, &format!("restore --from {dir} --at {file} --in-place"))?;
        let before = backups()?.len();
        wait_for("the switch back", SYNC_LIMIT, || far.must(fleet, "mirror switch shop --yes"))?;
        wait_for("a backup", SYNC_LIMIT, || {
            ensure!(backups()?.len() > before, "none was made");
            Ok(())
        })?;
        near.must(fleet, &format!("restore --from {dir} --as db-2,wal-2"))?;
        good.check(fleet, near, "-2")
    });
}

#[test]
fn switches_and_the_end_of_the_mirror_keep_one_branch() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped("mirror_one_branch", &reason);
    }
    let near = Site::NEAR_ALONE;
    let far = Site::FAR_ALONE;
    with_sites("mirror_one_branch", [near, far], MIB, |fleet| {
        let dir = fleet.home("backups").display().to_string();
        let back_up = format!("backup db,wal --to {dir}");
        near.mirror_to(fleet, far, "--every 1s", "")?;
        Model::blank(MIB).check_arrives(fleet, far)?;
        for site in [near, far] {
            wait_for("the backup", SYNC_LIMIT, || site.must(fleet, &back_up))?;
            wait_for("the switch", SYNC_LIMIT, || site.must(fleet, "mirror switch shop --yes"))?;
            site.wait_role(fleet, "standby")?;
            let told = site.must(fleet, &format!("restore --from {dir} --as db-1,wal-1 --dry-run"))?.stderr;
            ensure!(told.contains("THESE BACKUPS HAVE ENDED"), "{told}");
        }
        wait_for("the end", SYNC_LIMIT, || near.must(fleet, "mirror delete shop --yes"))?;
        near.must(fleet, &back_up)?;
        let list = near.must(fleet, &format!("backup list {dir}"))?.stdout;
        ensure!(!list.contains("branch") && !list.contains("another volume"), "{list}");
        Ok(())
    });
}

#[test]
fn only_the_far_site_shares_a_target_and_an_old_source_forks_its_backups() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped("mirror_forks", &reason);
    }
    let near = Site::NEAR_ALONE;
    let far = Site::FAR_ALONE;
    with_sites("mirror_forks", [near, far], MIB, |fleet| {
        let mut model = Model::blank(MIB);
        let [dir, strange] = ["backups", "strange"].map(|name| fleet.home(name).display().to_string());
        let plan = |to: &str| format!("backup plan shop --volumes db,wal --to {to} --every 366d");
        model.fill(fleet, near, MIB)?;
        near.mirror_to(fleet, far, "--every 1s", "")?;
        std::fs::create_dir(&strange)?;
        std::fs::write(format!("{strange}/.blkrepl-target"), "0".repeat(32))?;
        let told = near.must(fleet, &plan(&strange))?.stdout;
        ensure!(told.contains("another cluster's target"), "{told}");
        near.must(fleet, &plan(&dir))?;
        wait_finding(fleet, near, "backup_failed", false)?;
        wait_finding(fleet, near, "backup_missing", false)?;
        model.check_arrives(fleet, far)?;

        near.kill(fleet)?;
        far.must(fleet, "mirror takeover shop --force --yes")?;
        wait_finding(fleet, far, "protection_lost", true)?;
        model.touch(fleet, far, 4)?;
        far.must(fleet, &plan(&dir))?;
        for kind in ["protection_lost", "backup_missing", "backups_forked"] {
            wait_finding(fleet, far, kind, false)?;
        }
        // The old source does not learn of the takeover.
        far.kill(fleet)?;
        near.start(fleet)?;
        near.must(fleet, "backup run shop")?;
        wait_finding(fleet, near, "backups_forked", true)?;
        near.kill(fleet)?;
        far.start(fleet)?;
        wait_finding(fleet, far, "backups_forked", true)?;
        refused(&far.ask(fleet, "restore --from shop --in-place")?, &["have forked"])?;
        let health = far.ask(fleet, "health")?.stdout;
        let choose = health.split('`').find_map(|part| part.strip_prefix("blkrepl backup choose"));
        far.must(fleet, &format!("backup choose{}", choose.unwrap_or_default()))?;
        wait_finding(fleet, far, "backups_forked", false)?;
        far.must(fleet, "restore --from shop --as db-2,wal-2")?;
        model.check(fleet, far, "-2")
    });
}

#[test]
fn a_standby_that_ends_its_mirror_keeps_out_of_the_shared_target_and_lacks_protection() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped("mirror_ended", &reason);
    }
    let near = Site::NEAR_ALONE;
    let far = Site::FAR_ALONE;
    with_sites("mirror_ended", [near, far], MIB, |fleet| {
        let plan = format!(
            "backup plan shop --volumes db,wal --to {} --every 366d",
            fleet.home("backups").display()
        );
        near.must(fleet, "snapshot schedule db --keep 2x1d")?;
        near.must(fleet, &plan)?;
        near.mirror_to(fleet, far, "--every 1s", "")?;
        Model::blank(MIB).check_arrives(fleet, far)?;
        far.must(fleet, &plan)?;
        near.kill(fleet)?;
        wait_for("the end", SYNC_LIMIT, || far.must(fleet, "mirror delete shop --yes"))?;
        wait_finding(fleet, far, "protection_lost", true)?;
        refused(&far.ask(fleet, "backup run shop")?, &["another cluster's target", "--replaced"])?;
        far.must(fleet, "backup plan shop --replaced")?;
        far.must(fleet, "backup run shop").map(drop)
    });
}

/// Makes the backups in a directory those of a cluster that is neither site.
fn as_third_cluster(dir: &std::path::Path) -> Result<()> {
    for path in std::fs::read_dir(dir)?.flatten().map(|entry| entry.path()) {
        if path.to_string_lossy().ends_with(".qcow2.json") {
            let json = std::fs::read_to_string(&path)?;
            let label: Value = serde_json::from_str(&json)?;
            let json = json.replace(text(&label["image"]["descent"]["site"]), &"3".repeat(32));
            let sum =
                blake3::hash(json.trim_end().replace(&format!(r#""sum":{},"#, label["sum"]), "").as_bytes());
            std::fs::write(&path, json.replace(text(&label["sum"]), &sum.to_hex()))?;
        }
    }
    Ok(["manifest.json", "manifest-copy.json"]
        .iter()
        .try_for_each(|name| std::fs::remove_file(dir.join(name)))?)
}

#[test]
fn a_switch_misses_each_plan_and_the_group_of_a_schedule_and_an_abandoned_volume_leaves_the_target() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped("mirror_guards", &reason);
    }
    let near = Site::NEAR_ALONE;
    let far = Site::FAR_ALONE;
    with_sites("mirror_guards", [near, far], MIB, |fleet| {
        let [local, offsite] = ["local", "offsite"].map(|name| fleet.home(name).display().to_string());
        let plan = |name, volumes, to: &str| {
            format!("backup plan {name} --volumes {volumes} --to {to} --every 366d")
        };
        near.must(fleet, &(plan("local", "db,wal", &local) + " --keep 3x1y"))?;
        near.must(fleet, &plan("offsite", "db", &offsite))?;
        near.must(fleet, "snapshot schedule db,wal --keep 2x1d")?;
        let timed = fleet.home("timed").display().to_string();
        near.must(fleet, &format!("backup wal --to {timed} --every 1d"))?;
        far.must(fleet, "volume create own --size 1MiB")?;
        refused(&far.ask(fleet, &plan("own", "own", &timed))?, &["backups of another cluster"])?;
        let file = fleet.home("plan.toml");
        std::fs::write(&file, format!("[backup.own]\nvolumes = [\"own\"]\nto = \"{timed}\"\n"))?;
        refused(&far.ask(fleet, &format!("apply {}", file.display()))?, &["backups of another cluster"])?;
        let strangers = fleet.home("strangers").display().to_string();
        far.must(fleet, &format!("backup own --to {strangers}"))?;
        near.mirror_to(fleet, far, "--every 1s", "")?;
        Model::blank(MIB).check_arrives(fleet, far)?;
        wait_for("the far site's id", SYNC_LIMIT, || {
            far.must(fleet, &(plan("timed", "wal", &timed) + " --dry-run"))
        })?;
        as_third_cluster(&fleet.home("strangers"))?;
        refused(&near.ask(fleet, &plan("third", "db", &strangers))?, &["backups of another cluster"])?;
        wait_for("the switch", SYNC_LIMIT, || near.must(fleet, "mirror switch shop --yes"))?;
        wait_finding(fleet, far, "protection_lost", true)?;
        let health = far.ask(fleet, "health")?.stdout;
        for advice in ["--to DIR --every 366d --keep 3x1y`", "`blkrepl snapshot schedule db,wal --keep 2x1d`"]
        {
            ensure!(health.contains(advice), "{health}");
        }
        far.must(fleet, "snapshot schedule db,wal --keep 2x1d")?;
        far.must(fleet, &plan("local", "db,wal", &local))?;
        let health = far.ask(fleet, "health")?.stdout;
        ensure!(health.contains("backups by several plans"), "{health}");
        far.must(fleet, &plan("offsite", "db", &offsite))?;
        wait_finding(fleet, far, "protection_lost", false)?;

        wait_for("the switch back", SYNC_LIMIT, || far.must(fleet, "mirror switch shop --yes"))?;
        wait_for("a smaller mirror", SYNC_LIMIT, || near.must(fleet, "mirror set shop --volumes wal"))?;
        wait_for("the refusal", SYNC_LIMIT, || {
            refused(&far.ask(fleet, "backup run offsite")?, &["another cluster's target"])
        })
    });
}
