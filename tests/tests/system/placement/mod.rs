//! Zones, and the commands that move replicas and primaries.

mod nine;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::disk::{self, Device, Sickness};
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::refused;
use blkrepl_tests::report::skipped;
use blkrepl_tests::status::{self, Status, VolumeStatus, items, text};
use blkrepl_tests::verify::{Verifier, VerifierOptions, connect_any};
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};

/// The flags of a volume whose client may use the socket of any node, and whose replicas outlast a busy machine.
const VOLUME: &str = "--size 1MiB --sharing shared --peer-timeout 3s";

fn writer(fleet: &Fleet, volume: &str, nodes: &[&str], pause_ms: u64) -> Verifier {
    let pause = Duration::from_millis(pause_ms);
    let usual = VerifierOptions::default();
    let small =
        VerifierOptions { shared_units: 8, private_units: 56, request_units_max: 2, trims: false, ..usual };
    Verifier::new(
        fleet.targets_of(volume, nodes),
        VerifierOptions { workers: 1, depth: 1, pause, eases: false, ..small },
    )
}

/// Waits until n1 sees all replicas in sync, and all that `holds` checks.
fn settled(fleet: &Fleet, holds: impl Fn(&Status) -> Result<()>) -> Result<Status> {
    wait_for("the cluster to settle", SYNC_LIMIT, || {
        let status = fleet.status("n1")?;
        status.volumes.iter().try_for_each(VolumeStatus::all_in_sync)?;
        holds(&status).map(|()| status)
    })
}

fn lies_on(fleet: &Fleet, volume: &str, nodes: &[&str]) -> Result<Status> {
    settled(fleet, |status| {
        ensure!(status.volume(volume)?.in_sync == nodes, "{:?}", status.volume(volume));
        Ok(())
    })
}

/// Waits until the findings about zones are exactly these.
fn zone_findings(fleet: &Fleet, kinds: &[&str]) -> Result<Status> {
    settled(fleet, |status| {
        let all = items(&status.more["health"]["findings"]).iter().map(|it| text(&it["kind"]));
        let found = Vec::from_iter(
            all.filter(|kind| ["zone", "node_down", "witness"].iter().any(|word| kind.contains(word))),
        );
        ensure!(found == kinds, "{found:?}");
        Ok(())
    })
}

#[test]
fn two_rooms_and_a_witness_survive_the_loss_of_the_larger_room() {
    with_fleet("two_rooms", |fleet| {
        let nodes = ["n1", "n2", "n3"];
        fleet.found_empty(&nodes)?;
        fleet.json("n1", "cluster lease 4s")?;
        fleet.json("n1", &format!("volume create db {VOLUME} --replicas n2,n3"))?;
        fleet.json("n1", "node set n2,n3 --zone a")?;
        refused(&fleet.typed("n1", "node set n1 --zone A")?, &["has a zone a"])?;
        refused(&fleet.typed("n1", "node set n1,n7 --zone b")?, &["n7"])?;
        zone_findings(fleet, &["zone_quorum", "one_zone", "no_zone"])?;
        fleet.json("n1", "node set n1 --zone b")?;
        fleet.join("w4", "n1", &["--vote-only"])?;
        fleet.json("n1", "node set w4 --zone c")?;
        zone_findings(fleet, &["one_zone"])?;
        for (replicas, is_told) in [(["n2", "n3"], true), (["n1", "n3"], false)] {
            let request = json!({"op": "volume_create", "volume": "new", "size": 1 << 20, "replicas": replicas,
                "dry_run": true});
            let said = status::ask::<Value>(&fleet.home("n1/admin.sock"), &request)?;
            ensure!(text(&said["text"]).contains("All its copies are in one zone") == is_told, "{said}");
        }
        let made = fleet.json("n2", &format!("volume create new {VOLUME} --copies 2 --near n3"))?;
        ensure!(text(&made["text"]).contains("on n3 and n1"), "{made}");

        let mut verifier = writer(fleet, "db", &nodes, 5);
        let load = verifier.start();
        let plan = fleet.json("n2", "rebalance --dry-run")?;
        ensure!(text(&plan["text"]).contains("replica of db from n3 to n1"), "{plan}");
        lies_on(fleet, "db", &["n2", "n3"])?;
        fleet.json("n2", "rebalance")?;
        zone_findings(fleet, &[])?;
        let why = fleet.json("n1", "why db")?;
        ensure!(why["if_zone_dies"]["a"]["served_by"] == "n1", "{why}");
        ["n2", "n3"].iter().try_for_each(|node| fleet.end(node, Signal::KILL))?;
        load.wait_progress(20, FAILOVER_LIMIT)?;
        load.stop()?;
        verifier.verify()
    });
}

#[test]
fn replicas_leave_a_pool_a_node_and_a_dead_disk_with_their_snapshots() {
    with_fleet("emptying", |fleet| {
        let nodes = ["n1", "n2", "n3"];
        fleet.found_empty(&nodes)?;
        fleet.json("n1", "cluster lease 4s")?;
        for pool in ["slow", "fast"] {
            fs::create_dir(fleet.home(pool))?;
            fleet
                .json("n1", &format!("pool add {pool} --on n1,n2,n3 --dir {}", fleet.home(pool).display()))?;
        }
        fleet.json("n1", &format!("volume create db {VOLUME} --replicas n1,n2 --pool slow"))?;
        fleet.json("n1", &format!("volume create all {VOLUME} --pool slow"))?;
        lies_on(fleet, "db", &["n1", "n2"])?;
        connect_any(&fleet.targets_of("db", &nodes), FAILOVER_LIMIT)?.write(1 << 19, &[7; 4096])?;
        fleet.json("n1", "snapshot create db@one")?;
        let mut verifier = writer(fleet, "db", &nodes, 5);
        let load = verifier.start();
        refused(&fleet.typed("n1", "node empty n2")?, &["no node can take a replica of all"])?;
        refused(&fleet.typed("n1", "pool empty slow --into quick")?, &["has no pool quick"])?;
        ensure!(fleet.json("n1", "node show n2")?["duty"].is_null(), "a refusal has drained the node");
        fleet.json("n1", "volume delete all")?;
        fleet.json("n3", "pool empty slow --into fast")?;
        fleet.json("n3", "pool remove slow")?;
        lies_on(fleet, "db", &["n1", "n3"])?;

        // A command that ends after it has drained the node and added the replica.
        for _ in 0..2 {
            let request = json!({"op": "node_empty", "node": "n3"});
            status::ask::<Value>(&fleet.home("n1/admin.sock"), &request)?;
        }
        let status = lies_on(fleet, "db", &["n1", "n2"])?;
        fleet.json("n1", "node undrain n3")?;

        fleet.end("n2", Signal::TERM)?;
        fs::remove_file(text(&status.volume("db")?.replica("n2")?.more["place"]["path"]))?;
        fleet.serve("n2")?;
        wait_for("the failure", FAILOVER_LIMIT, || {
            fleet.status("n2")?.volume("db")?.replica("n2")?.failure.clone().context("there is none")
        })?;
        fleet.json("n1", "volume set db --restore-after 5s")?;
        lies_on(fleet, "db", &["n1", "n3"])?;
        load.stop()?;
        verifier.verify()?;

        fleet.json("n1", "volume set db --sharing exclusive --follow-writer on")?;
        fleet.json("n1", "volume grant db --to n1")?;
        fleet.json("n1", "volume grant db --to n3 --from n1")?;
        let mut snapshot = connect_any(&fleet.targets_of("db@one", &["n3"]), FAILOVER_LIMIT)?;
        ensure!(snapshot.read(1 << 19, 4096)? == [7; 4096] && snapshot.read(0, 1 << 18)? == [0; 1 << 18]);
        Ok(())
    });
}

#[test]
fn a_node_with_an_unreadable_disk_can_be_emptied_and_the_good_one_cannot() -> Result<()> {
    const BAD: u64 = 1 << 15;
    if let Some(reason) = disk::unavailable() {
        skipped("emptying_bad", &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let device = Device::new(scratch.path(), "data", 1 << 20, 1)?;
    with_fleet("emptying_bad", |fleet| {
        fleet.found_empty(&["n1", "n2", "n3"])?;
        fleet.json("n1", "cluster lease 4s")?;
        // With checksums, the verification would write the block again.
        let disk = format!("--disk n2:{} --checksums off", device.path().display());
        fleet.json("n1", &format!("volume create db {VOLUME} --replicas n1,n2 {disk}"))?;
        lies_on(fleet, "db", &["n1", "n2"])?;
        connect_any(&fleet.targets_of("db", &["n1"]), FAILOVER_LIMIT)?.write(0, &[7; 1 << 16])?;
        let _sick = device.sicken(Sickness { bad_byte: Some(BAD), ..Sickness::default() });
        let found = fleet.typed("n1", "volume verify db --json")?;
        let run = &serde_json::from_str::<Value>(&found.stdout)?["run"];
        let lost = json!([{
            "offset": BAD, "length": 4096, "node": "n2", "flaw": "unreadable", "primary": "n1", "repaired": false,
        }]);
        ensure!(
            found.code() == 1 && run["ranges"] == lost && run["unreadable_bytes"] == 4096,
            "{}",
            found.text()
        );
        refused(&fleet.typed("n1", "volume remove-replica db --on n1")?, &["--discard-differing"])?;
        refused(&fleet.typed("n1", "node empty n2")?, &["Give that node a pool", "in its node.toml\n"])?;
        fs::create_dir(fleet.home("spare"))?;
        fleet.json("n1", &format!("pool add spare --on n3 --dir {}", fleet.home("spare").display()))?;
        fleet.json("n1", "node empty n2 --into spare")?;
        fleet.json("n1", "volume verify db").map(drop)
    });
    Ok(())
}
