//! Changes of a mirror's volumes, and the services at both sites.

use std::fs;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::refused;
use blkrepl_tests::report::skipped;
use blkrepl_tests::services;
use blkrepl_tests::sites::Site;
use blkrepl_tests::status::{self, text};
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::manual::{init, wait_service};
use super::{BLOCK, MIB, Model, wait_finding, with_sites};

const NEAR: Site = Site::NEAR_ALONE;
const FAR: Site = Site::FAR_ALONE;

/// Creates a volume that begins with `content`.
fn create(fleet: &Fleet, site: Site, volume: &str, content: &[u8]) -> Result<()> {
    site.must(fleet, &format!("volume create {volume} --size 4MiB --sharing shared"))?;
    let mut client = site.connect(fleet, volume)?;
    client.write(0, content)?;
    client.flush()?;
    Ok(())
}

fn check(fleet: &Fleet, site: Site, volume: &str, content: &[u8]) -> Result<()> {
    ensure!(site.connect(fleet, volume)?.read(0, content.len() as u32)? == content, "{volume} differs");
    Ok(())
}

/// Waits until both sites have ended a change, and the standby has these volumes.
fn wait_volumes(fleet: &Fleet, volumes: &[&str]) -> Result<()> {
    FAR.wait(fleet, "the new volumes", |mirror| mirror["volumes"] == json!(volumes))?;
    let has_ended = |mirror: &Value| mirror["change"].is_null() && mirror["link"]["node"].is_string();
    NEAR.wait(fleet, "the end of the change", has_ended).map(drop)
}

/// Waits until a command prints these words.
fn wait_says(fleet: &Fleet, site: Site, line: &str, words: &str) -> Result<()> {
    wait_for(words, SYNC_LIMIT, || {
        let said = site.ask(fleet, line)?.text();
        ensure!(said.contains(words), "{said}");
        Ok(())
    })
}

#[test]
fn only_new_volumes_are_copied_and_no_other_volume_of_the_standby_is_touched() {
    with_sites("mirror_volumes", [NEAR, FAR], 4 * MIB, |fleet| {
        let mut model = Model::blank(4 * MIB);
        model.fill(fleet, NEAR, 2 * MIB)?;
        NEAR.mirror_to(fleet, FAR, "--every 1h", "--sharing shared --checksums on")?;
        NEAR.wait(fleet, "the first copy", |mirror| mirror["recovery"].is_object())?;
        create(fleet, NEAR, "logs", &[1; BLOCK])?;
        create(fleet, NEAR, "mail", &[2; BLOCK])?;
        create(fleet, FAR, "mail", &[3; BLOCK])?;
        refused(&FAR.ask(fleet, "mirror set shop --volumes db,mail")?, &["only the source"])?;

        let before = FAR.counter(fleet, "received_bytes")?;
        NEAR.must(fleet, "mirror set shop --volumes logs,wal,mail")?;
        let stuck = NEAR.wait(fleet, "advice", |mirror| text(&mirror["trouble"]).contains("named mail"))?;
        wait_finding(fleet, FAR, "mirror_incomplete", true)?;
        refused(&NEAR.ask(fleet, "mirror switch shop --yes")?, &["adds logs,mail and drops db"])?;
        FAR.kill(fleet).and_then(|()| FAR.start(fleet))?;
        let advice = text(&stuck["trouble"]).split('`').nth(1).context("no command is advised")?;
        let label = advice.rsplit(' ').next().unwrap_or_default();
        let file = fleet.home(FAR.0[0]).join("precious");
        let node = FAR.0[0];
        fs::write(&file, vec![4; MIB])?;
        FAR.must(fleet, "snapshot create mail@kept")?;
        let adopt = format!("create other --adopt {node}:{}", file.display());
        for line in ["set mail", "create other --from mail@kept", &adopt] {
            refused(&FAR.ask(fleet, &format!("volume {line} --label {label}"))?, &["would overwrite"])?;
        }
        FAR.must(fleet, advice.trim_start_matches("blkrepl "))?;
        wait_volumes(fleet, &["logs", "wal", "mail-2"])?;
        let received = FAR.counter(fleet, "received_bytes")?;
        ensure!(received < before / 8, "{received} bytes were sent again");

        NEAR.must(fleet, "mirror switch shop --yes")?;
        model.check(fleet, FAR, "")?;
        for (volume, byte) in [("logs", 1), ("mail-2", 2), ("mail", 3)] {
            check(fleet, FAR, volume, &[byte; BLOCK])?;
        }
        for site in [NEAR, FAR] {
            let points = site.must(fleet, "snapshot list db")?.stdout;
            ensure!(!points.contains("mirror-"), "{points}");
        }
        Ok(())
    });
}

#[test]
fn half_a_pass_is_undone_in_a_volume_that_leaves_and_by_a_promotion_during_a_change() {
    with_sites("mirror_half_changed", [NEAR, FAR], 4 * MIB, |fleet| {
        let mut model = Model::blank(4 * MIB);
        model.fill(fleet, NEAR, MIB)?;
        NEAR.mirror_to(fleet, FAR, "--every 1h", "--sharing shared")?;
        NEAR.wait(fleet, "the first copy", |mirror| mirror["recovery"].is_object())?;
        let old = model.clone();
        model.fill(fleet, NEAR, 4 * MIB)?;
        NEAR.must(fleet, "mirror set shop --every 1s --rate 700KB")?;
        FAR.wait(fleet, "half a pass", |mirror| mirror["pass"]["done_bytes"].as_u64() > Some(0))?;
        NEAR.must(fleet, "mirror set shop --volumes wal --rate none")?;
        wait_volumes(fleet, &["wal"])?;
        check(fleet, FAR, "db", &old.content[0])?;

        create(fleet, NEAR, "logs", &model.content[0][..MIB])?;
        NEAR.must(fleet, "mirror set shop --rate 20KB")?;
        NEAR.must(fleet, "mirror set shop --volumes wal,logs")?;
        FAR.wait(fleet, "the copy of logs", |mirror| mirror["joining"][0] == "logs")?;
        NEAR.kill(fleet)?;
        let said = FAR.must(fleet, "mirror takeover shop --force --yes")?.text();
        ensure!(said.contains("has NOT arrived (adds logs)"), "{said}");
        check(fleet, FAR, "wal", &model.content[1])?;
        wait_finding(fleet, FAR, "unfinished", true)?;

        FAR.must(fleet, "mirror set shop --rate none")?;
        NEAR.start(fleet)?;
        NEAR.wait_role(fleet, "superseded")?;
        NEAR.must(fleet, "mirror follow shop --yes")?;
        NEAR.wait(fleet, "the volumes of the new source", |mirror| mirror["volumes"] == json!(["wal"]))?;
        check(fleet, NEAR, "logs", &model.content[0][..MIB])
    });
}

/// Begins or ends a fill, as a restore does.
fn fill(fleet: &Fleet, volume: &str, is_finished: bool) -> Result<()> {
    let socket = fleet.home(NEAR.asked()).join("admin.sock");
    let source = format!("{:032x}", 7);
    let request = json!({
        "op": "volume_fill", "volume": volume, "id": fleet.status(NEAR.asked())?.volume(volume)?.more["id"],
        "unfinished": is_finished.then_some(&source),
        "fill": {"source": source, "what": "a backup", "is_finished": is_finished},
    });
    status::ask::<Value>(&socket, &request).map(drop)
}

#[test]
fn a_switch_leaves_no_service_running_nowhere_or_twice_and_the_mirror_follows_its_service() {
    const NAME: &str = "mirror_services";
    if let Some(reason) = services::unavailable() {
        return skipped(NAME, &reason);
    }
    with_fleet(NAME, |fleet| {
        [NEAR, FAR].iter().try_for_each(|site| init(fleet, site.asked()))?;
        let file = fleet.home("pg.toml");
        fs::write(&file, "volumes = [{ name = 'db' }]\nmap = false\nstart = 'daemon:exec sleep 900'\n")?;
        let describe = format!("service create pg --file {}", file.display());
        create(fleet, NEAR, "db", &[1; BLOCK])?;
        create(fleet, NEAR, "yesterday", &[2; BLOCK])?;
        NEAR.must(fleet, &describe)?;
        let token = NEAR.must(fleet, "mirror create shop --service pg --every 1s")?.stdout;
        FAR.must(fleet, &format!("mirror join {token} --sharing shared"))?;
        NEAR.wait_caught_up(fleet)?;
        refused(&NEAR.ask(fleet, "mirror switch shop --yes")?, &["run nowhere", "--despite-services"])?;
        wait_says(fleet, NEAR, "mirror switch shop --dry-run --despite-services", "does not have it")?;
        wait_says(fleet, FAR, "mirror takeover shop --dry-run", "service pg would run nowhere")?;
        wait_says(fleet, FAR, "mirror show shop", "pg on db")?;
        [NEAR, FAR].iter().try_for_each(|site| wait_finding(fleet, *site, "mirror_services", true))?;
        FAR.must(fleet, "health accept mirror_services shop")?;
        FAR.must(fleet, &describe)?;
        for name in [" pg", ""] {
            FAR.must(fleet, &format!("maintenance on{name}"))?;
            wait_says(
                fleet,
                FAR,
                "mirror takeover shop --dry-run",
                &format!("`blkrepl maintenance off{name}`"),
            )?;
            FAR.must(fleet, &format!("maintenance off{name}"))?;
        }
        wait_finding(fleet, NEAR, "mirror_services", false)?;

        for line in ["mirror set shop --volumes db", "service stop pg", "service set pg --volume yesterday"] {
            NEAR.must(fleet, line)?;
        }
        refused(&NEAR.ask(fleet, "mirror switch shop --yes")?, &["both sites", "set shop --service pg"])?;

        fill(fleet, "yesterday", false)?;
        for line in [
            "service set pg --volume db",
            "mirror set shop --service pg",
            "service set pg --volume yesterday",
        ] {
            NEAR.must(fleet, line)?;
        }
        FAR.wait(fleet, "a wait", |mirror| {
            mirror["waits"].is_string() && mirror["joining"][0] == "yesterday"
        })?;
        refused(&NEAR.ask(fleet, "mirror switch shop --yes")?, &["yesterday is unfinished"])?;
        ensure!(FAR.mirror(fleet)?["volumes"] == json!(["db"]), "an unfinished volume has arrived");
        fill(fleet, "yesterday", true)?;
        NEAR.must(fleet, "service start pg")?;
        wait_volumes(fleet, &["yesterday"])?;
        refused(&NEAR.ask(fleet, "mirror switch shop --yes")?, &["service set pg --volume yesterday"])?;
        wait_service(fleet, FAR, "stopped")?;
        FAR.must(fleet, "service set pg --volume yesterday")?;
        FAR.must(fleet, "service start pg")?;
        NEAR.must(fleet, "mirror switch shop --yes")?;
        wait_service(fleet, FAR, "running").and_then(|()| wait_service(fleet, NEAR, "stopped"))?;
        check(fleet, FAR, "yesterday", &[2; BLOCK])?;
        ensure!(FAR.mirror(fleet)?["service"] == "pg", "the new source follows no service");
        wait_finding(fleet, NEAR, "mirror_services", false)?;
        FAR.must(fleet, "service stop pg")?;
        [NEAR, FAR].iter().try_for_each(|site| fleet.end(site.asked(), Signal::TERM))
    });
}
