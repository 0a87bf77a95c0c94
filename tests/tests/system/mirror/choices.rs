//! A mirror overwrites no newer or only data without an operator's choice, and keeps what the choice overwrites.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::proc::refused;
use blkrepl_tests::sites::Site;
use blkrepl_tests::status;
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{MIB, Model, wait_finding, with_sites};

const NEAR: Site = Site::NEAR_ALONE;
const FAR: Site = Site::FAR_ALONE;

/// Copies the files of a stopped machine. Those that exist keep their identity, as on a disk that is set back.
fn copy_machine(fleet: &Fleet, from: &str, to: &str) -> Result<()> {
    let mut copy = Command::new("cp");
    ensure!(copy.arg("-aT").args([fleet.home(from), fleet.home(to)]).status()?.success(), "cp has failed");
    Ok(())
}

/// The `@NAME` of the snapshot of both volumes that a command has named.
fn kept(said: &str) -> Result<&str> {
    let name =
        said.split_whitespace().find_map(|word| word.strip_prefix("db,wal").filter(|at| at.starts_with('@')));
    Ok(name.with_context(|| format!("no snapshot is named: {said}"))?.trim_end_matches([';', '.']))
}

/// Boots the source from an image that lacks the standby's last writes. Returns the content of each site.
fn go_back_in_time(fleet: &mut Fleet) -> Result<[Model; 2]> {
    let mut old = Model::blank(4 * MIB);
    old.fill(fleet, NEAR, MIB)?;
    NEAR.mirror_to(fleet, FAR, "--every 1s", "")?;
    FAR.wait_caught_up(fleet)?;
    NEAR.kill(fleet)?;
    copy_machine(fleet, "near1", "image")?;
    NEAR.start(fleet)?;
    let mut new = old.clone();
    new.fill(fleet, NEAR, 2 * MIB)?;
    FAR.wait_caught_up(fleet)?;
    NEAR.kill(fleet)?;
    copy_machine(fleet, "image", "near1")?;
    NEAR.start(fleet)?;
    old.check(fleet, NEAR, "")?;
    [FAR, NEAR].iter().try_for_each(|site| wait_finding(fleet, *site, "mirror_diverged", true))?;
    new.check_recovery(fleet, FAR)?;
    Ok([old, new])
}

#[test]
fn p26_a_standby_with_the_newer_data_stops_the_passes_and_can_be_promoted() {
    with_sites("mirror_back_promote", [NEAR, FAR], 4 * MIB, |fleet| {
        let [old, new] = go_back_in_time(fleet)?;
        refused(&NEAR.ask(fleet, "mirror switch shop --yes")?, &["cannot be switched"])?;
        FAR.must(fleet, "mirror takeover shop --force --yes")?;
        new.check(fleet, FAR, "")?;
        NEAR.wait_role(fleet, "superseded")?;
        let said = NEAR.must(fleet, "mirror follow shop --yes")?.text();
        new.check_arrives(fleet, NEAR)?;
        old.check(fleet, NEAR, kept(&said)?)?;
        [FAR, NEAR].iter().try_for_each(|site| wait_finding(fleet, *site, "mirror_diverged", false))
    });
}

#[test]
fn p26_a_standby_that_follows_an_older_source_keeps_its_data_as_a_snapshot() {
    with_sites("mirror_back_follow", [NEAR, FAR], 4 * MIB, |fleet| {
        let [old, new] = go_back_in_time(fleet)?;
        FAR.must(fleet, "mirror follow shop --dry-run")?;
        ensure!(FAR.mirror(fleet)?["recovery"]["is_given_up"] == false, "a dry run has chosen");
        let said = FAR.must(fleet, "mirror follow shop --yes")?.text();
        FAR.must(fleet, "mirror follow shop --yes")?;
        old.check_arrives(fleet, FAR)?;
        new.check(fleet, FAR, kept(&said)?)?;
        [FAR, NEAR].iter().try_for_each(|site| wait_finding(fleet, *site, "mirror_diverged", false))
    });
}

#[test]
fn p41_a_source_that_boots_from_an_image_of_its_first_copy_leaves_no_later_write_at_the_standby() {
    with_sites("mirror_back_first_copy", [NEAR, FAR], 4 * MIB, |fleet| {
        let mut old = Model::blank(4 * MIB);
        old.fill(fleet, NEAR, 4 * MIB)?;
        NEAR.mirror_to(fleet, FAR, "--every 1s --rate 1MiB", "")?;
        let pause_after = |fleet: &Fleet, bytes: u64| {
            FAR.wait(fleet, "a part of the copy", |mirror| {
                mirror["link"]["received_bytes"].as_u64() > Some(bytes)
            })?;
            NEAR.must(fleet, "mirror pause shop")?;
            FAR.wait(fleet, "the pause", |mirror| mirror["pass"].is_null()).map(drop)
        };
        pause_after(fleet, 1 << 19)?;
        // After a crash, the busy regions would count as changed, and be sent again.
        fleet.end("near1", Signal::TERM)?;
        copy_machine(fleet, "near1", "image")?;
        NEAR.start(fleet)?;
        old.clone().fill(fleet, NEAR, 4 * MIB)?;
        let received = FAR.counter(fleet, "received_bytes")?;
        NEAR.must(fleet, "mirror resume shop")?;
        pause_after(fleet, received + (2 << 20))?;
        NEAR.kill(fleet)?;
        copy_machine(fleet, "image", "near1")?;
        NEAR.start(fleet)?;
        NEAR.must(fleet, "mirror set shop --rate none")?;
        // The standby's version of this setting is the newer one.
        FAR.must(fleet, "mirror resume shop")?;
        old.check_arrives(fleet, FAR)
    });
}

/// The first site is rebuilt empty, and the commands that have set it up are repeated.
#[test]
fn volumes_that_are_reused_keep_their_content_as_a_snapshot() {
    with_sites("mirror_reuse", [NEAR, FAR], 4 * MIB, |fleet| {
        FAR.create_volumes(fleet, 4 * MIB as u64)?;
        let mut only = Model::blank(4 * MIB);
        only.fill(fleet, FAR, 4 * MIB)?;
        let token = NEAR.must(fleet, "mirror create shop --volumes db,wal --every 1s")?.stdout;
        refused(
            &FAR.ask(fleet, &format!("mirror join {token}"))?,
            &["--reuse", "`blkrepl mirror create` here"],
        )?;
        let said = FAR.must(fleet, &format!("mirror join {token} --reuse"))?.text();
        Model::blank(4 * MIB).check_arrives(fleet, FAR)?;
        FAR.must(fleet, &format!("mirror takeover shop --to db,wal{} --force --yes", kept(&said)?))?;
        only.check(fleet, FAR, "")
    });
}

#[test]
fn a_promotion_goes_to_any_whole_state_and_keeps_the_newest() {
    with_sites("mirror_promote_to", [NEAR, FAR], 4 * MIB, |fleet| {
        let mut monday = Model::blank(4 * MIB);
        monday.fill(fleet, NEAR, MIB)?;
        NEAR.mirror_to(fleet, FAR, "--every 1s", "")?;
        FAR.wait_caught_up(fleet)?;
        FAR.must(fleet, "snapshot create db,wal@monday")?;
        let mut tuesday = monday.clone();
        tuesday.fill(fleet, NEAR, MIB)?;
        FAR.wait_caught_up(fleet)?;
        NEAR.kill(fleet)?;
        refused(
            &FAR.ask(fleet, "mirror takeover shop --to sunday --force --yes")?,
            &["sunday", "snapshot list"],
        )?;
        refused(&FAR.ask(fleet, "mirror takeover shop --to monday")?, &["snapshot monday", "--force"])?;
        ensure!(
            !FAR.must(fleet, "snapshot list")?.stdout.contains("before-"),
            "a refusal has changed something"
        );
        let said = FAR.must(fleet, "mirror takeover shop --to monday --force --yes")?.text();
        monday.check(fleet, FAR, "")?;
        NEAR.start(fleet)?;
        NEAR.wait_role(fleet, "superseded")?;
        NEAR.must(fleet, "mirror follow shop --yes")?;
        monday.check_arrives(fleet, NEAR)?;
        tuesday.check(fleet, FAR, kept(&said)?)
    });
}

#[test]
fn a_standby_whose_outdated_replica_survives_is_promoted_to_the_state_of_that_replica() {
    let far = Site::FAR;
    with_sites("mirror_outdated", [NEAR, far], 4 * MIB, |fleet| {
        let mut old = Model::blank(4 * MIB);
        old.fill(fleet, NEAR, MIB)?;
        NEAR.mirror_to(fleet, far, "--every 1s", "")?;
        far.wait_in_sync(fleet)?;
        far.wait_caught_up(fleet)?;
        Site(&["far5"]).kill(fleet)?;
        old.clone().fill(fleet, NEAR, 2 * MIB)?;
        far.wait_caught_up(fleet)?;
        Site(&["near1", "far4"]).kill(fleet)?;
        fleet.serve("far5")?;
        for volume in ["db", "wal"] {
            let force = ["promote", volume, "--force"];
            wait_for("a forced promotion", FAILOVER_LIMIT, || fleet.ask("far5", &force)?.ok())?;
        }
        let said = far.must(fleet, "mirror takeover shop --force --yes")?.text();
        ensure!(said.contains("has no recovery point"), "{said}");
        old.check(fleet, far, "")
    });
}

#[test]
fn a_mirror_can_be_deleted_after_the_only_copy_of_its_standby_is_lost() {
    with_sites("mirror_lost", [NEAR, FAR], 4 * MIB, |fleet| {
        NEAR.mirror_to(fleet, FAR, "--every 1s", "")?;
        FAR.wait_caught_up(fleet)?;
        FAR.kill(fleet)?;
        fs::remove_file(fleet.home("far4/db.data"))?;
        fleet.serve("far4")?;
        fleet.wait_part("far4")?;
        let said = FAR.must(fleet, "mirror delete shop --lost --yes")?.text();
        ensure!(said.contains("half a pass"), "{said}");
        ensure!(FAR.mirror(fleet).is_err(), "the mirror is still there");
        FAR.must(fleet, "volume delete wal --yes").map(drop)
    });
}

#[test]
fn a_site_whose_role_changes_is_closed_to_commands() {
    with_sites("mirror_closed", [NEAR, FAR], 4 * MIB, |fleet| {
        let mut model = Model::blank(4 * MIB);
        NEAR.mirror_to(fleet, FAR, "--every 1s", "")?;
        NEAR.wait_caught_up(fleet)?;
        NEAR.must(fleet, "mirror set shop --rate 10KB")?;
        NEAR.wait_caught_up(fleet)?;
        model.fill(fleet, NEAR, MIB)?;
        let switch = json!({"op": "mirror_switch", "mirror": "shop"});
        status::ask::<Value>(&fleet.home("near1").join("admin.sock"), &switch)?;
        refused(&NEAR.ask(fleet, "volume resize db --size 8MiB")?, &["role in mirror shop changes"])?;
        NEAR.must(fleet, "mirror switch shop --cancel")?;
        NEAR.must(fleet, "volume resize db --size 8MiB").map(drop)
    });
}

/// As after ransomware at the source.
#[test]
fn a_standby_keeps_its_history_while_its_disk_has_room() {
    with_sites("mirror_history", [NEAR, FAR], 4 * MIB, |fleet| {
        let mut model = Model::blank(4 * MIB);
        let mut days = Vec::new();
        NEAR.mirror_to(fleet, FAR, "--every 1s", "")?;
        for day in 0..5 {
            model.fill(fleet, NEAR, 4 * MIB)?;
            FAR.wait_caught_up(fleet)?;
            FAR.must(fleet, &format!("snapshot create db,wal@day{day}"))?;
            days.push(model.clone());
        }
        (0..).zip(&days).try_for_each(|(day, model)| model.check(fleet, FAR, &format!("@day{day}")))
    });
}
