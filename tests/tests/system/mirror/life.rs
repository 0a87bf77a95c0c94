//! What operators do with a mirror, and the failures of single nodes.

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::mount::{self, SmallDisk};
use blkrepl_tests::proc::refused;
use blkrepl_tests::report::skipped;
use blkrepl_tests::sites::{Site, VOLUMES};
use blkrepl_tests::status::{self, items};
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{MIB, Model, wait_finding, with_sites};

const NEAR: Site = Site::NEAR_ALONE;
const FAR: Site = Site::FAR_ALONE;

fn check_closed(fleet: &Fleet, site: Site, words: &str) -> Result<()> {
    let client = Link::connect(&site.targets(fleet, "db")[0], FAILOVER_LIMIT);
    let written = client.map_err(|why| anyhow!("{why}")).and_then(|mut client| client.write(0, &[9; 4096]));
    ensure!(written.is_err(), "db admits a writer");
    let why = site.must(fleet, "why db")?.stdout;
    ensure!(why.contains(words), "{why}");
    Ok(())
}

/// Pauses the mirror at its source. A pass that has begun may still cut its point after the command has answered. The
/// standby hears of the pause only between two passes.
fn pause(fleet: &Fleet, source: Site, standby: Site) -> Result<()> {
    source.must(fleet, "mirror pause shop")?;
    standby.wait(fleet, "the pause", |mirror| mirror["is_paused"] == true).map(drop)
}

#[test]
fn a_mirror_is_made_changed_and_deleted() {
    with_sites("mirror_life", [NEAR, FAR], 8 * MIB, |fleet| {
        let mut model = Model::blank(8 * MIB);
        model.fill(fleet, NEAR, 2 * MIB)?;
        refused(&NEAR.ask(fleet, "mirror create shop --volumes db,nothing")?, &["nothing"])?;
        refused(&FAR.ask(fleet, "mirror join blkrepl-mirror-AAAA")?, &["no token"])?;
        let token = NEAR.mirror_to(fleet, FAR, "--every 1s", "")?;
        refused(&NEAR.ask(fleet, &format!("mirror join {token}"))?, &["other site"])?;
        refused(&NEAR.ask(fleet, "mirror create other --volumes wal")?, &["belongs to mirror shop"])?;
        FAR.must(fleet, &format!("mirror join {token}"))?;
        model.check_arrives(fleet, FAR)?;
        let received = FAR.counter(fleet, "received_bytes")?;
        ensure!(received < 5 * MIB as u64, "holes were sent: {received} bytes");
        check_closed(fleet, FAR, "standby")?;
        for site in [NEAR, FAR] {
            refused(&site.ask(fleet, "volume delete db --yes")?, &["mirror shop"])?;
            for line in ["status", "why db", "mirror list", "mirror show shop"] {
                let said = site.must(fleet, line)?.stdout;
                ensure!(said.contains("shop"), "{line}: {said}");
            }
        }

        // The standby's history stays, and a rehearsal writes to its own copies.
        FAR.must(fleet, "snapshot create db,wal@monday")?;
        let monday = model.clone();
        FAR.must(fleet, "mirror test shop")?;
        let job = &fleet.json(FAR.asked(), "job list")?[0];
        ensure!(job["command"] == "mirror test shop" && job["state"] == "done", "{job}");
        refused(&FAR.ask(fleet, "mirror test shop")?, &["db-test exists"])?;
        model.check(fleet, FAR, "-test")?;
        FAR.connect(fleet, "db-test")?.write(0, &[7; 4096])?;
        refused(&FAR.ask(fleet, "volume resize db --size 12MiB")?, &["at the source"])?;
        let backup = format!("backup db,wal --to {}", fleet.home("backup").display());
        refused(&FAR.ask(fleet, &backup)?, &["leaves backups to the source"])?;
        FAR.must(fleet, &format!("{backup} --every 1d"))?;
        NEAR.must(fleet, "volume resize db --size 12MiB")?;
        model.content[0].resize(12 * MIB, 0);
        model.fill(fleet, NEAR, MIB)?;
        model.check_arrives(fleet, FAR)?;
        monday.check(fleet, FAR, "@monday")?;

        // A rollback at the source is a change like any other.
        NEAR.must(fleet, "snapshot create db,wal@undo")?;
        model.clone().fill(fleet, NEAR, MIB)?;
        FAR.wait_caught_up(fleet)?;
        NEAR.must(fleet, "snapshot rollback db,wal@undo --yes")?;
        model.check_arrives(fleet, FAR)?;
        refused(&FAR.ask(fleet, "snapshot rollback db,wal@monday --yes")?, &["mirror"])?;

        // Settings reach the other site, and both sites say when the copy is too old.
        FAR.must(fleet, "mirror set shop --alert-after 4s")?;
        FAR.must(fleet, "mirror pause shop")?;
        NEAR.wait(fleet, "the pause", |mirror| mirror["is_paused"] == true && mirror["pass"].is_null())?;
        let paused = model.clone();
        model.fill(fleet, NEAR, MIB)?;
        [NEAR, FAR].iter().try_for_each(|site| wait_finding(fleet, *site, "mirror_behind", true))?;
        paused.check_recovery(fleet, FAR)?;
        NEAR.must(fleet, "mirror resume shop")?;
        NEAR.must(fleet, "mirror set shop --alert-after 1m")?;
        model.check_arrives(fleet, FAR)?;

        pause(fleet, NEAR, FAR)?;
        for site in [FAR, NEAR] {
            if site == NEAR {
                site.wait(fleet, "the news", |mirror| {
                    mirror["link"]["failure"].to_string().contains("deleted")
                })?;
            }
            site.must(fleet, "mirror delete shop --yes")?;
            model.check(fleet, site, "")?;
            let left = site.must(fleet, "snapshot list")?.stdout;
            ensure!(!left.contains("mirror"), "points of the mirror are left: {left}");
        }
        Ok(())
    });
}

#[test]
fn a_token_admits_one_site_and_a_new_token_replaces_it() {
    with_sites("mirror_tokens", [NEAR, FAR], 4 * MIB, |fleet| {
        let mut model = Model::blank(4 * MIB);
        let third = Site(&["other7"]);
        model.fill(fleet, NEAR, MIB)?;
        third.found(fleet)?;
        let token = NEAR.mirror_to(fleet, FAR, "--every 1s", "")?;
        refused(&third.ask(fleet, &format!("mirror join {token}"))?, &["no valid token"])?;
        ensure!(third.mirror(fleet)?["recovery"].is_null(), "a used token has opened the mirror");

        let token = NEAR.must(fleet, "mirror token shop")?.stdout;
        FAR.must(fleet, &format!("mirror join {token}"))?;
        third.must(fleet, "mirror delete shop --yes")?;
        refused(&third.ask(fleet, &format!("mirror join {token} --reuse"))?, &["--replace"])?;
        let made = NEAR.must(fleet, "mirror token shop --replace")?;
        ensure!(made.stderr.contains("replaces the far site (far4)"), "{}", made.stderr);
        let token = made.stdout + " --reuse";
        third.must(fleet, &format!("mirror join {token}"))?;
        model.check_arrives(fleet, third)?;
        FAR.wait(fleet, "the refusal", |mirror| mirror["link"]["failure"].to_string().contains("not known"))?;
        Ok(())
    });
}

#[test]
fn a_pass_goes_on_when_either_primary_dies_in_its_middle() {
    let near = Site::NEAR;
    let far = Site::FAR;
    with_sites("mirror_failovers", [near, far], 16 * MIB, |fleet| {
        let mut model = Model::blank(16 * MIB);
        near.mirror_to(fleet, far, "--every 1s --rate 2MiB", "")?;
        far.wait_in_sync(fleet)?;
        for site in [near, far] {
            far.wait_caught_up(fleet)?;
            pause(fleet, near, far)?;
            let whole = model.clone();
            model.fill(fleet, near, 6 * MIB)?;
            near.must(fleet, "mirror resume shop")?;
            far.wait(fleet, "a part of the pass", |mirror| mirror["pass"]["done_bytes"].as_u64() > Some(0))?;
            far.must(fleet, "snapshot create db,wal@middle")?;
            let primary = fleet.status(site.asked())?.volume("db")?.primary.clone().context("no primary")?;
            fleet.end(&primary, Signal::KILL)?;
            // On a busy machine, the pass may have ended before that snapshot.
            whole.check(fleet, far, "@middle").or_else(|_| model.check(fleet, far, "@middle"))?;
            model.check_arrives(fleet, far)?;
            fleet.serve(&primary)?;
            site.wait_in_sync(fleet)?;
            far.must(fleet, "snapshot delete db,wal@middle --yes")?;
        }
        far.wait_in_sync(fleet)?;
        ["db", "wal"].iter().try_for_each(|volume| fleet.compare_volume(volume, "far4", "far5"))
    });
}

#[test]
fn a_site_that_returns_after_a_promotion_waits_for_its_operator() {
    with_sites("mirror_split", [NEAR, FAR], 32 * MIB, |fleet| {
        let mut model = Model::blank(32 * MIB);
        model.fill(fleet, NEAR, 32 * MIB)?;
        NEAR.mirror_to(fleet, FAR, "--every 1s", "")?;
        refused(&NEAR.ask(fleet, "mirror follow shop --yes")?, &["takeover"])?;
        FAR.wait_caught_up(fleet)?;
        pause(fleet, NEAR, FAR)?;
        let mut lost = model.clone();
        lost.draws += 1000;
        let unsent = lost.touch(fleet, NEAR, 128)?;
        // The source dies when `db` has the pass, and `wal` has not.
        let half = FAR.counter(fleet, "received_bytes")? + unsent / 2;
        NEAR.must(fleet, "mirror set shop --rate 128KiB")?;
        NEAR.must(fleet, "mirror resume shop")?;
        FAR.wait(fleet, "half a pass", |mirror| mirror["link"]["received_bytes"].as_u64() > Some(half))?;
        // The standby dies first, so only its record tells what is missing.
        FAR.kill(fleet)?;
        NEAR.kill(fleet)?;
        FAR.start(fleet)?;

        refused(&FAR.ask(fleet, "mirror takeover shop")?, &["--force", "had not sent 1"])?;
        FAR.must(fleet, "mirror takeover shop --force --yes")?;
        FAR.must(fleet, "mirror takeover shop --force --yes")?;
        model.check(fleet, FAR, "")?;
        let written = model.touch(fleet, FAR, 128)?;
        FAR.must(fleet, "mirror set shop --rate none")?;

        NEAR.start(fleet)?;
        NEAR.wait_role(fleet, "superseded")?;
        check_closed(fleet, NEAR, "has taken over")?;
        wait_finding(fleet, NEAR, "mirror_split", true)?;
        wait_finding(fleet, FAR, "mirror_incomplete", true)?;
        let said = NEAR.must(fleet, "mirror follow shop --yes")?.text();
        let kept = said.split("db,wal").nth(1).and_then(|rest| rest.split_whitespace().next());
        model.check_arrives(fleet, NEAR)?;
        lost.check(fleet, NEAR, kept.with_context(|| format!("no snapshot is named: {said}"))?)?;
        let received = NEAR.counter(fleet, "received_bytes")?;
        ensure!(received < 2 * (unsent + written), "{received} bytes for {unsent} and {written}");
        wait_finding(fleet, FAR, "mirror_incomplete", false)
    });
}

#[test]
fn a_standby_without_room_keeps_its_recovery_point_and_goes_on_when_it_has_room() {
    const NAME: &str = "mirror_no_room";
    if let Some(reason) = mount::unavailable() {
        return skipped(NAME, &reason);
    }
    with_sites(NAME, [NEAR, FAR], 32 * MIB, |fleet| {
        let mut model = Model::blank(32 * MIB);
        let place = fleet.home("small");
        let _disk = SmallDisk::mount(&fleet.home("small.img"), 400 << 20, &place)?;
        FAR.must(fleet, &format!("pool add small --on far4 --dir {}", place.display()))?;
        for volume in VOLUMES {
            FAR.must(fleet, &format!("volume create {volume} --size 32MiB --pool small"))?;
            FAR.must(fleet, &format!("volume set {volume} --snapshot-space 16MiB"))?;
        }
        model.fill(fleet, NEAR, 4 * MIB)?;
        NEAR.mirror_to(fleet, FAR, "--every 1s", "--reuse")?;
        FAR.wait_caught_up(fleet)?;
        pause(fleet, NEAR, FAR)?;
        let whole = model.clone();
        let ballast = place.join("ballast");
        ensure!(std::fs::write(&ballast, vec![1; 400 * MIB]).is_err(), "the disk is not full");
        model.fill(fleet, NEAR, 32 * MIB)?;
        NEAR.must(fleet, "mirror resume shop")?;
        [NEAR, FAR].iter().try_for_each(|site| wait_finding(fleet, *site, "mirror_blocked", true))?;
        whole.check_recovery(fleet, FAR)?;
        std::fs::remove_file(ballast)?;
        model.check_arrives(fleet, FAR)?;
        let events = NEAR.must(fleet, "events")?.stdout;
        ensure!(events.contains("no room for the pass"), "the source has not heard why: {events}");
        FAR.kill(fleet)
    });
}

/// The space of `db` has a limit, and that of `wal` has none.
#[test]
fn a_pass_that_outgrows_the_snapshot_space_evicts_none_of_the_standbys_snapshots() {
    with_sites("mirror_history", [NEAR, FAR], 12 * MIB, |fleet| {
        let mut model = Model::blank(12 * MIB);
        for volume in VOLUMES {
            FAR.must(fleet, &format!("volume create {volume} --size 12MiB"))?;
            FAR.must(fleet, &format!("volume set {volume} --snapshot-space 8MiB"))?;
        }
        FAR.must(fleet, "volume set wal --snapshot-limit none")?;
        model.fill(fleet, NEAR, 12 * MIB)?;
        NEAR.mirror_to(fleet, FAR, "--every 1s", "--reuse")?;
        let mut kept = Vec::new();
        for name in ["@monday", "@tuesday"] {
            FAR.wait_caught_up(fleet)?;
            FAR.must(fleet, &format!("snapshot create db,wal{name}"))?;
            kept.push((name, model.clone()));
            model.touch(fleet, NEAR, 8)?;
        }
        pause(fleet, NEAR, FAR)?;
        model.fill(fleet, NEAR, 12 * MIB)?;
        NEAR.must(fleet, "mirror resume shop")?;
        model.check_arrives(fleet, FAR)?;
        kept.iter().try_for_each(|(name, content)| content.check(fleet, FAR, name))
    });
}

#[test]
fn a_rehearsal_outlives_its_command_and_the_leader() {
    with_sites("mirror_rehearsal", [NEAR, FAR], 2 * MIB, |fleet| {
        let mut model = Model::blank(2 * MIB);
        model.fill(fleet, NEAR, MIB)?;
        NEAR.mirror_to(fleet, FAR, "--every 1s", "")?;
        FAR.wait_caught_up(fleet)?;
        // The steps of a command that is killed as soon as its copies have begun.
        let begin = json!({"op": "job_begin", "command": "mirror test shop", "fills": ["db-test", "wal-test"],
            "snapshot": "db,wal@mirror-test"});
        status::ask::<Value>(&fleet.home(FAR.asked()).join("admin.sock"), &begin)?;
        FAR.must(fleet, "snapshot create db,wal@mirror-test")?;
        for name in VOLUMES {
            FAR.must(fleet, &format!("volume create {name}-test --from {name}@mirror-test --no-wait"))?;
        }
        FAR.kill(fleet).and_then(|()| FAR.start(fleet))?;
        wait_for("the end of three jobs", SYNC_LIMIT, || {
            let jobs = fleet.json(FAR.asked(), "job list")?;
            ensure!(items(&jobs).iter().filter(|job| job["state"] == "done").count() == 3, "{jobs}");
            Ok(())
        })?;
        let listed = FAR.must(fleet, "snapshot list db")?.stdout;
        ensure!(!listed.contains("mirror-test"), "{listed}");
        model.check(fleet, FAR, "-test")
    });
}
