//! Nine nodes in three zones hold 300 volumes under writers. Each zone is lost in turn, and a tenth node joins.

use std::time::Instant;

use blkrepl_tests::proc::{Proc, kill_sentry};
use blkrepl_tests::report::measured;

use super::*;

const NODES: [&str; 10] = ["n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8", "n9", "n10"];
const VOLUMES: usize = 300;
const ZONES: [&str; 3] = ["a", "b", "c"];

fn lost_leases(fleet: &Fleet, nodes: &[&str]) -> Result<Vec<usize>> {
    let of = |node: &&str| {
        let log = fleet.running.get(*node).context("it does not run")?.output();
        Ok(log.matches("lease_lost").count())
    };
    nodes.iter().map(of).collect()
}

fn lose_zone(fleet: &mut Fleet, zone: &str, lost: &[&str], writers: &mut [Verifier]) -> Result<()> {
    let others = Vec::from_iter(NODES[..9].iter().copied().filter(|node| !lost.contains(node)));
    zone_findings(fleet, &[])?;
    let server = |at| Ok(fleet.json("n1", &format!("why v{at}"))?["if_zone_dies"][zone]["served_by"].clone());
    let predicted = (0..VOLUMES).map(server).collect::<Result<Vec<_>>>()?;
    let loads = Vec::from_iter(writers.iter_mut().map(Verifier::start));
    let all_write = || {
        let before = Vec::from_iter(loads.iter().map(|load| load.acked()));
        wait_for("all writers", SYNC_LIMIT, || {
            loads
                .iter()
                .zip(&before)
                .all(|(load, acked)| load.acked() > acked + 1)
                .then_some(())
                .context("one waits")
        })
    };
    all_write()?;
    // As in a power cut, no sentry tells of the end.
    for node in lost {
        fleet.running.get_mut(*node).context("it does not run")?.signal(Signal::STOP)?;
    }
    lost.iter().try_for_each(|node| kill_sentry(fleet.running[*node].pid()))?;
    lost.iter().try_for_each(|node| fleet.end(node, Signal::KILL))?;
    all_write()?;
    let is_as_predicted = |status: Status| {
        predicted.iter().enumerate().try_for_each(|(at, server)| {
            ensure!(
                status.volume(&format!("v{at}"))?.primary.as_deref() == server.as_str(),
                "v{at} is not on {server}"
            );
            Ok(())
        })
    };
    is_as_predicted(fleet.status(others[0])?)?;
    let before = lost_leases(fleet, &others)?;
    lost.iter().try_for_each(|node| fleet.serve(node))?;
    is_as_predicted(zone_findings(fleet, &[])?).context("after the return")?;
    loads.iter().for_each(|load| load.halt());
    let stalls = loads.into_iter().map(|load| Ok(load.stop()?.stall_max)).collect::<Result<Vec<_>>>()?;
    measured(
        "placement",
        &format!(
            "zone {zone} is lost: the longest wait is {:.1?}",
            stalls.iter().max().context("no writer")?
        ),
    );
    ensure!(lost_leases(fleet, &others)? == before, "a healthy node has lost its lease at the return");
    writers.iter_mut().try_for_each(Verifier::verify)
}

fn grow(fleet: &mut Fleet, writers: &mut [Verifier]) -> Result<()> {
    fleet.join("n10", "n1", &[])?;
    fleet.json("n1", "node set n10 --zone a")?;
    let loads = Vec::from_iter(writers.iter_mut().map(Verifier::start));
    let begun = Instant::now();
    let mut command = std::process::Command::new(blkrepl_tests::binary::blkrepl()?);
    command.arg("--admin").arg(fleet.home("n2/admin.sock")).arg("rebalance");
    let mut rebalance = Proc::spawn("rebalance", &mut command, &fleet.home("rebalance.log"))?;
    let mut fewest = 2;
    let end = wait_for("the end of the command", 4 * SYNC_LIMIT, || {
        fewest = fleet.status("n1")?.volumes.iter().map(|it| it.in_sync.len()).fold(fewest, usize::min);
        rebalance.wait(Duration::from_millis(500))
    })?;
    ensure!(end.success() && fewest == 2, "{fewest} copies; {}", rebalance.output());
    let all = zone_findings(fleet, &[])?.volumes;
    let replicas = NODES.map(|node| all.iter().filter(|it| it.replica(node).is_ok()).count());
    let primaries = NODES.map(|node| all.iter().filter(|it| it.primary.as_deref() == Some(node)).count());
    let result = format!("after {:.0?}: replicas {replicas:?}, primaries {primaries:?}", begun.elapsed());
    measured("placement", &result);
    for (counts, sum) in [(replicas, 2 * VOLUMES), (primaries, VOLUMES)] {
        ensure!(
            counts.iter().sum::<usize>() == sum && counts.iter().all(|n| n * NODES.len() * 10 < sum * 11),
            result
        );
    }
    loads.iter().for_each(|load| load.halt());
    loads.into_iter().try_for_each(|load| load.stop().map(drop))?;
    writers.iter_mut().try_for_each(Verifier::verify)
}

#[test]
fn each_zone_is_lost_in_turn_and_a_tenth_node_gets_its_share() {
    with_fleet("nine_nodes", |fleet| {
        fleet.found_empty(&NODES[..9])?;
        for (zone, nodes) in ZONES.iter().zip(NODES.chunks(3)) {
            fleet.json("n1", &format!("node set {} --zone {zone}", nodes.join(",")))?;
        }
        let mut writers = Vec::new();
        for at in 0..VOLUMES {
            fleet.json("n1", &format!("volume create v{at} --size 1MiB --sharing shared --copies 2"))?;
            writers.push(writer(fleet, &format!("v{at}"), &NODES, 500));
        }
        for (zone, nodes) in ZONES.iter().zip(NODES.chunks(3)) {
            lose_zone(fleet, zone, nodes, &mut writers).with_context(|| format!("zone {zone}"))?;
        }
        grow(fleet, &mut writers)
    });
}
