//! Planned switches: no acknowledged write is lost, and there are never two writers.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::depth;
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::proc::{Proc, refused};
use blkrepl_tests::proxy::Condition;
use blkrepl_tests::sites::{Site, VOLUMES};
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::wait::wait_for;
use serde_json::Value;

use super::{BLOCK, Gate, MIB, Model, with_sites};

/// The client that [`with_intruder`] runs. Returns how many writes it has made.
fn intrude(targets: &[String], at: u64, is_over: &AtomicBool) -> Result<u64> {
    let mut acked = 0;
    let mut sent = 0;
    let begun = Instant::now();
    for target in
        targets.iter().cycle().take_while(|_| !is_over.load(SeqCst) && begun.elapsed() < 20 * SYNC_LIMIT)
    {
        std::thread::sleep(Duration::from_millis(20));
        let Ok(mut client) = Link::connect(target, FAILOVER_LIMIT) else { continue };
        let Ok(block) = client.read(at, BLOCK as u32) else { continue };
        let found = u64::from_le_bytes(*block.first_chunk().context("a short read")?);
        ensure!((acked..=sent).contains(&found), "{target} has write {found}, and {acked} was acknowledged");
        sent += 1;
        if client.write(at, &sent.to_le_bytes().repeat(BLOCK / 8)).is_ok() {
            acked = sent;
        }
    }
    Ok(acked)
}

/// Runs `body` beside a client that tries both sites in turn, all the time. Wherever it is admitted, it must find its
/// last write in the block at byte `at` of `db`, and it writes the next. So it notices a second writable site.
fn with_intruder(
    fleet: &Fleet,
    sites: [Site; 2],
    at: usize,
    body: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let targets = sites.map(|site| site.targets(fleet, "db")).concat();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let intruder = scope.spawn(|| intrude(&targets, at as u64, &is_over));
        let done = body();
        is_over.store(true, SeqCst);
        let writes = intruder.join().ok().context("the intruder has panicked")??;
        done?;
        ensure!(writes > 0, "the intruder was never admitted");
        Ok(())
    })
}

/// Switches away from a site. The command is refused while the intruder is connected, or the link is not up yet.
fn switch(fleet: &Fleet, from: Site) -> Result<()> {
    wait_for("a switch", SYNC_LIMIT, || from.must(fleet, "mirror switch shop --yes")).map(drop)
}

#[test]
fn ten_switches_there_and_back_lose_no_acknowledged_write() {
    let sites = [Site::NEAR, Site::FAR_ALONE];
    with_sites("mirror_switches", sites, 8 * MIB, |fleet| {
        sites[0].mirror_to(fleet, sites[1], "--every 1s", "--sharing shared")?;
        sites[0].wait_caught_up(fleet)?;
        let options = VerifierOptions {
            workers: 2,
            shared_units: 256,
            private_units: 256,
            ..VerifierOptions::default()
        };
        let verifier =
            |volume| Verifier::new(sites.map(|site| site.targets(fleet, volume)).concat(), options.clone());
        let mut verifiers = VOLUMES.map(verifier);
        with_intruder(fleet, sites, 7 * MIB, || {
            for round in 0..depth::rounds(20) {
                let from = sites[round as usize % 2];
                let loads = verifiers.each_mut().map(Verifier::start);
                loads.iter().try_for_each(|load| load.wait_progress(200, FAILOVER_LIMIT))?;
                if round == 0 {
                    refused(&from.ask(fleet, "mirror switch shop --yes")?, &["uses volume db"])?;
                }
                loads.into_iter().try_for_each(|load| load.stop().map(drop))?;
                switch(fleet, from)?;
                verifiers
                    .iter_mut()
                    .try_for_each(Verifier::verify)
                    .with_context(|| format!("switch {round}"))?;
            }
            Ok(())
        })
    });
}

/// True if a switch has come at least to a step. It gets the mirror at the old source, and at the old standby before
/// the switch and now.
type HasCome = fn(&Value, &Value, &Value) -> bool;

const STEPS: [(&str, HasCome); 5] = [
    ("the writers leave", |old, _, _| old["role"] != "source"),
    ("the last pass is under way", |_, then, new| {
        new["link"]["received_bytes"].as_u64()
            > then["link"]["received_bytes"].as_u64().map(|bytes| bytes + 500_000)
    }),
    ("the last pass has arrived", |_, then, new| new["recovery"]["snapshot"] != then["recovery"]["snapshot"]),
    ("the old source has handed over", |old, _, _| old["role"] == "handed_over" || old["role"] == "standby"),
    ("the far site takes over", |_, _, new| new["role"] != "standby"),
];

#[test]
fn a_switch_whose_link_is_cut_at_any_step_has_one_writer_at_most_and_ends_when_repeated() {
    let sites = [Site::NEAR_ALONE, Site::FAR_ALONE];
    with_sites("mirror_cut_switches", sites, 8 * MIB, |fleet| {
        let mut model = Model::blank(4 * MIB);
        let gate = Gate::to(fleet, sites[0])?;
        // So slow that the test sees each step.
        let slow =
            Condition { delay: Duration::from_millis(100), rate: 4 * MIB as u64, ..Condition::default() };
        gate.open(slow);
        sites[0].mirror_to(
            fleet,
            sites[1],
            &format!("--every 1h --address {}", gate.0.at()),
            "--sharing shared",
        )?;
        let mut cut_at = |[from, to]: [Site; 2], has_come: HasCome| {
            from.wait(fleet, "the link", |mirror| {
                mirror["far_role"] == "standby" && mirror["recovery"].is_object()
            })?;
            model.fill(fleet, from, MIB)?;
            let then = to.mirror(fleet)?;
            let mut typed = None::<Proc>;
            let deadline = Instant::now() + SYNC_LIMIT;
            while !has_come(&from.mirror(fleet)?, &then, &to.mirror(fleet)?) {
                ensure!(Instant::now() < deadline, "it has not come so far: {}", from.mirror(fleet)?);
                if typed.as_mut().is_none_or(|typed| !matches!(typed.exited(), Ok(None))) {
                    let mut command = Command::new(blkrepl()?);
                    command.env("BLKREPL_ADMIN", fleet.home(from.asked()).join("admin.sock"));
                    let command = command.args(["mirror", "switch", "shop", "--yes"]);
                    typed = Some(Proc::spawn("mirror switch", command, &fleet.home("switch.log"))?);
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            gate.cut();
            drop(typed);
            std::thread::sleep(Duration::from_secs(1));
            let roles = [from.mirror(fleet)?["role"].clone(), to.mirror(fleet)?["role"].clone()];
            ensure!(roles[0] != "source", "the roles are {roles:?}");
            anyhow::Ok(model.clone())
        };
        let check = |model: Model, site: Site| {
            let same = |(volume, content): (&&str, &Vec<u8>)| {
                ensure!(
                    site.connect(fleet, volume)?.read(0, MIB as u32)? == content[..MIB],
                    "{volume} differs"
                );
                Ok(())
            };
            VOLUMES.iter().zip(&model.content).try_for_each(same)
        };
        with_intruder(fleet, sites, 7 * MIB, || {
            let model = cut_at(sites, STEPS[1].1)?;
            sites[0].must(fleet, "mirror switch shop --cancel --yes")?;
            check(model, sites[0]).context("after a cancelled switch")?;
            gate.open(slow);
            for (round, (step, has_come)) in STEPS.into_iter().enumerate() {
                let [from, to] = [sites[round % 2], sites[1 - round % 2]];
                let model = cut_at([from, to], has_come).context(step)?;
                gate.open(slow);
                switch(fleet, from).and_then(|()| check(model, to)).context(step)?;
            }
            Ok(())
        })
    });
}
