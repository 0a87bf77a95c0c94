//! Links that are slow, down or dialled from the source; first copies; other releases.

use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::fleet::with_fleet;
use blkrepl_tests::plan::BRIEF_INTENTS;
use blkrepl_tests::proc::{self, refused};
use blkrepl_tests::proxy::Condition;
use blkrepl_tests::released::{Release, with_released_program};
use blkrepl_tests::report::skipped;
use blkrepl_tests::sites::{CONTROL_PORT, Site};
use rustix::process::Signal;
use serde_json::Value;

use super::{Gate, MIB, Model, with_sites};

const NEAR: Site = Site::NEAR_ALONE;
const FAR: Site = Site::FAR_ALONE;

#[test]
fn a_first_copy_resumes_and_a_link_that_is_down_or_slow_costs_only_age() {
    with_fleet("mirror_link", |fleet| {
        // After a crash, the marked regions count as changed.
        fleet.more_config = BRIEF_INTENTS;
        NEAR.found(fleet).and_then(|()| FAR.found(fleet))?;
        NEAR.create_volumes(fleet, 32 * MIB as u64)?;
        let mut model = Model::blank(32 * MIB);
        let gate = Gate::to(fleet, NEAR)?;
        model.fill(fleet, NEAR, 32 * MIB)?;
        gate.open(Condition { rate: 8 * MIB as u64, ..Condition::default() });
        NEAR.mirror_to(fleet, FAR, &format!("--every 1s --address {}", gate.0.at()), "")?;
        FAR.wait(fleet, "half of the copy", |mirror| {
            mirror["link"]["received_bytes"].as_u64() > Some(36 << 20)
        })?;
        NEAR.kill(fleet)?;
        NEAR.start(fleet)?;
        model.check_arrives(fleet, FAR)?;
        let received = FAR.counter(fleet, "received_bytes")?;
        ensure!(received < 70 << 20, "the first copy of 64 MiB has taken {received} bytes");

        // However often a block changes while the link is down, it is sent once, and takes no space at the source.
        gate.cut();
        NEAR.wait(fleet, "the cut", |mirror| mirror["link"]["node"].is_null())?;
        let whole = model.clone();
        let received = FAR.counter(fleet, "received_bytes")?;
        (0..20).try_for_each(|_| model.fill(fleet, NEAR, MIB))?;
        let changed = model.touch(fleet, NEAR, 512)? + 2 * MIB as u64;
        whole.check_recovery(fleet, FAR)?;
        gate.open(Condition::default());
        model.check_arrives(fleet, FAR)?;
        let sent = FAR.counter(fleet, "received_bytes")? - received;
        ensure!(sent * 100 <= changed * 105, "{sent} bytes were sent for {changed}");

        // The client overwrites all there is, several times in one pass. The source's space does not hold that.
        NEAR.must(fleet, "mirror set shop --rate 1MiB")?;
        for _ in 0..4 {
            model.fill(fleet, NEAR, 32 * MIB)?;
            std::thread::sleep(Duration::from_secs(1));
        }
        NEAR.must(fleet, "mirror set shop --rate none")?;
        model.check_arrives(fleet, FAR)
    });
}

#[test]
fn a_source_behind_nat_dials_and_starts_from_a_backup_that_was_carried() {
    const NAME: &str = "mirror_carried";
    if let Some(reason) = proc::missing(&["qemu-img", "qemu-nbd"]) {
        return skipped(NAME, &reason);
    }
    with_sites(NAME, [NEAR, FAR], 16 * MIB, |fleet| {
        let mut model = Model::blank(16 * MIB);
        let disk = fleet.home("disk").display().to_string();
        model.fill(fleet, NEAR, 16 * MIB)?;
        NEAR.must(fleet, &format!("backup db,wal --to {disk}"))?;
        let changed = model.touch(fleet, NEAR, 128)?;
        FAR.must(fleet, &format!("restore --from {disk} --as db,wal"))?;

        let create = format!(
            "mirror create shop --volumes db,wal --every 1s --dial {}:{CONTROL_PORT}",
            fleet.address("far4")
        );
        let token = NEAR.must(fleet, &create)?.stdout;
        refused(&FAR.ask(fleet, &format!("mirror join {token}"))?, &["--reuse"])?;
        FAR.must(fleet, &format!("mirror join {token} --reuse"))?;
        model.check_arrives(fleet, FAR)?;
        let mirror = FAR.mirror(fleet)?;
        let received = FAR.counter(fleet, "received_bytes")?;
        ensure!(mirror["dials"][0].is_null() && received < 2 * changed, "for {changed} bytes: {mirror}");
        Ok(())
    });
}

#[test]
fn a_far_site_of_a_release_without_mirrors_is_named_as_such() {
    const NAME: &str = "mirror_released";
    with_released_program(Release::SECOND, NAME, |program| {
        with_fleet(NAME, |fleet| {
            NEAR.found(fleet)?;
            NEAR.create_volumes(fleet, MIB as u64)?;
            let home = fleet.home("far4").display().to_string();
            let address = fleet.address("far4");
            let old = |line: String| {
                let mut command = Command::new(program);
                command.args(line.split(' ')).args(["--config", &format!("{home}/node.toml")]);
                command
            };
            proc::run(&mut old(format!("init --name far4 --listen {address} --dir {home}")), COMMAND_LIMIT)?
                .ok()?;
            let mut node = proc::Proc::spawn("far4", &mut old("serve".into()), &fleet.home("far4.log"))?;
            NEAR.must(
                fleet,
                &format!("mirror create shop --volumes db,wal --dial {address}:{CONTROL_PORT}"),
            )?;
            let says_so =
                |mirror: &Value| mirror["link"]["failure"].to_string().contains("release without mirrors");
            NEAR.wait(fleet, "the reason", says_so)?;
            ensure!(node.exited()?.is_none(), "the old node has ended: {}", node.output());
            node.end(Signal::TERM, COMMAND_LIMIT).map(drop)
        });
        Ok(())
    });
}

#[test]
fn the_age_is_right_at_both_sites_although_their_clocks_differ() {
    const NAME: &str = "mirror_clocks";
    if let Some(reason) = proc::missing(&["faketime"]) {
        return skipped(NAME, &reason);
    }
    with_sites(NAME, [NEAR, FAR], MIB, |fleet| {
        // The program `faketime` would stand between us and the node, so only its variables are taken.
        let library =
            proc::run_ok("faketime", &["-f", "+0", "printenv", "LD_PRELOAD"], COMMAND_LIMIT)?.stdout;
        fleet.end("near1", Signal::TERM)?;
        let mut serve = Command::new(blkrepl()?);
        serve.envs([
            ("LD_PRELOAD", library.trim()),
            ("FAKETIME", "+2h"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ]);
        serve.arg("serve").arg("--config").arg(fleet.home("near1").join("node.toml"));
        let node = proc::Proc::spawn("near1", &mut serve, &fleet.home("near1.log"))?;
        fleet.running.insert("near1".into(), node);
        NEAR.wait_in_sync(fleet)?;
        NEAR.mirror_to(fleet, FAR, "--every 1h", "")?;
        let is_some_seconds_old =
            |mirror: &Value| matches!(mirror["recovery"]["age_s"].as_u64(), Some(3..600));
        let [near, far] =
            [NEAR, FAR].map(|site| site.wait(fleet, "an age of some seconds", is_some_seconds_old));
        let near = near?["recovery"]["time"].as_u64();
        let far = far?["recovery"]["time"].as_u64();
        ensure!(near > far.map(|far| far + 7000), "the clocks do not differ: {near:?} and {far:?}");
        Ok(())
    });
}
