//! An operator on a bad night. Verifying clients write to three volumes, while a seeded script gives command after
//! command, and kills, stops, pauses and cuts off nodes meanwhile. No write is lost, and each command succeeds or is
//! refused for a true reason ([`operator`]).
//!
//! It goes through all [`script::PLAYS`] in a drawn order, again and again for `BLKREPL_SOAK_SECONDS` (60).

mod faults;
mod operator;
mod script;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::depth;
use blkrepl_tests::fleet::{Fleet, volumes, with_fleet};
use blkrepl_tests::netns::{self, Bridge};
use blkrepl_tests::report::{measured, skipped};
use blkrepl_tests::verify::{Running, Verifier, VerifierOptions};

use self::operator::Operator;

const NAME: &str = "soak";
/// Three of them are in the cluster at a time, and a fourth while one is replaced.
const MACHINES: [&str; 5] = ["db1", "db2", "db3", "db4", "db5"];

fn verifier(fleet: &Fleet, volume: &str, seed: u64) -> Verifier {
    let options = VerifierOptions {
        seed,
        workers: 2,
        shared_units: 64,
        private_units: 96,
        // Behind what the neighbours were given.
        offset: 1 << 20,
        pause: Duration::from_millis(3),
        answer_limit: Duration::from_secs(4),
        connect_limit: Duration::from_millis(700),
        ..VerifierOptions::default()
    };
    Verifier::new(fleet.targets_of(volume, &MACHINES), options)
}

/// Three data nodes. Each volume has two replicas and a primary of its own.
fn found(fleet: &mut Fleet) -> Result<()> {
    fleet.bridge = Some(Bridge::new(MACHINES.len().try_into()?)?);
    fleet.found("db1")?;
    fleet.join("db2", "db1", &[])?;
    fleet.join("db3", "db1", &[])?;
    for ((volume, _), (second, primary)) in volumes().zip([("db2", "db2"), ("db3", "db3"), ("db2", "db1")]) {
        fleet.ask("db1", &["volume", "add-replica", volume, "--on", second])?.ok()?;
        fleet.ask("db1", &["move", volume, "--to", primary])?.ok()?;
    }
    Ok(())
}

fn round(operator: &mut Operator<'_>, verifiers: &mut [Verifier]) -> Result<()> {
    let loads: Vec<Running<'_>> = verifiers.iter_mut().map(Verifier::start).collect();
    let mut plays = script::PLAYS.to_vec();
    while !plays.is_empty() {
        let play = plays.swap_remove(operator.draw(plays.len()));
        play(operator)?;
        loads.iter().try_for_each(|load| load.wait_progress(10, SYNC_LIMIT))?;
    }
    for load in loads {
        load.wait_progress(10, FAILOVER_LIMIT)?;
        load.stop()?;
    }
    verifiers.iter_mut().try_for_each(Verifier::verify)?;
    for volume in operator.settle()?.volumes {
        for pair in volume.replicas.windows(2) {
            operator.fleet.compare_volume(&volume.name, &pair[0].node, &pair[1].node)?;
        }
    }
    Ok(())
}

#[test]
fn every_command_is_done_or_truly_refused_among_faults() -> Result<()> {
    if let Some(reason) = netns::unavailable() {
        skipped(NAME, &reason);
        return Ok(());
    }
    let time =
        Duration::from_secs(std::env::var("BLKREPL_SOAK_SECONDS").map_or(Ok(60), |text| text.parse())?);
    let seed = depth::seed();
    with_fleet(NAME, |fleet| {
        found(fleet)?;
        let mut verifiers: Vec<Verifier> =
            (seed..).zip(volumes()).map(|(seed, (volume, _))| verifier(fleet, volume, seed)).collect();
        let mut operator = Operator::new(fleet, seed)?;
        let begun = Instant::now();
        while begun.elapsed() < time {
            round(&mut operator, &mut verifiers)
                .with_context(|| format!("seed {seed}:\n{}", operator.story()))?;
        }
        let counts = operator.counts;
        measured(NAME, &format!("seed {seed}: {counts:?} in {} s", begun.elapsed().as_secs()));
        ensure!(counts.faults > 0, "no fault has struck");
        Ok(())
    });
    Ok(())
}
