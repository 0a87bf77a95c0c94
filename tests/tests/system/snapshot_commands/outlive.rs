//! Snapshots keep their content through everything that a volume outlives.

use anyhow::{Context, Result};
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::json;

use super::{MIB, check, request_at, write};

/// The volume `db` as it should be, and each of its snapshots.
struct Expected {
    live: Vec<u8>,
    snapshots: Vec<(String, Vec<u8>)>,
}

impl Expected {
    /// Takes a snapshot through `asked`, overwrites a part of what all snapshots hold, and compares everything.
    fn step(&mut self, fleet: &Fleet, asked: &str, name: &str) -> Result<()> {
        let export = format!("db@{name}");
        let nodes = ["db1", "db2", "db4"];
        fleet.ask(asked, &["snapshot", "create", &export])?.ok()?;
        self.snapshots.push((export, self.live.clone()));
        let round = self.snapshots.len();
        let live = fleet.targets_of("db", &nodes);
        write(&live, &mut self.live, round * 100 * 1024, MIB / 2, u8::try_from(round)?)?;
        for (export, image) in &self.snapshots {
            check(&fleet.targets_of(export, &nodes), image).with_context(|| format!("at the step {name}"))?;
        }
        check(&live, &self.live)
    }
}

fn move_to(fleet: &Fleet, node: &str) -> Result<()> {
    fleet.wait_whole(node)?;
    wait_for("a move", FAILOVER_LIMIT, || fleet.ask(node, &["move", "db", "--to", node])?.ok()).map(drop)
}

#[test]
fn snapshots_outlive_failover_resync_resize_a_replaced_node_and_a_crash_of_all() {
    with_fleet("snapshots_outlive", |fleet| {
        fleet.set_up("db1", &["init", "--name", "db1"])?.ok()?;
        fleet.serve("db1")?;
        fleet.join("db2", "db1", &[])?;
        fleet.join("wit3", "db1", &["--witness"])?;
        // A healthy primary must stay while the test reads and writes, also on a busy machine.
        let admin = fleet.home("db1").join("admin.sock");
        let lease = json!({"op": "set_lease", "ms": 4000});
        wait_for("a long lease", FAILOVER_LIMIT, || request_at(&admin, &lease))?;
        // The one client counts as another host on each node.
        let create =
            ["volume", "create", "db", "--size", "2MiB", "--replicas", "db1,db2", "--sharing", "shared"];
        wait_for("a volume", FAILOVER_LIMIT, || fleet.ask("db1", &create)?.ok())?;
        move_to(fleet, "db1")?;
        let mut db = Expected { live: vec![0; 2 * MIB], snapshots: Vec::new() };
        write(&fleet.targets_of("db", &["db1", "db2"]), &mut db.live, 0, MIB, 99)?;
        db.step(fleet, "db2", "first")?;

        // The command is typed before the cluster has another primary.
        fleet.wait_whole("db1")?;
        fleet.end("db1", Signal::KILL)?;
        db.step(fleet, "wit3", "failover")?;

        // Only the resync has brought db1 the last snapshot.
        fleet.serve("db1")?;
        move_to(fleet, "db1")?;
        db.step(fleet, "db1", "resync")?;

        fleet.wait_whole("db1")?;
        fleet.ask("db1", &["volume", "resize", "db", "--size", "3MiB"])?.ok()?;
        db.live.resize(3 * MIB, 0);
        db.step(fleet, "db2", "resize")?;

        fleet.wait_whole("db1")?;
        fleet.join("db4", "db1", &[])?;
        fleet.ask("db1", &["node", "replace", "db2", "--by", "db4"])?.ok()?;
        fleet.running.remove("db2");
        move_to(fleet, "db4")?;
        db.step(fleet, "db1", "replaced")?;

        fleet.wait_whole("db1")?;
        let all = ["db1", "db4", "wit3"];
        fleet.running.values_mut().try_for_each(|node| node.signal(Signal::STOP))?;
        all.iter().try_for_each(|node| fleet.end(node, Signal::KILL))?;
        all.iter().try_for_each(|node| fleet.serve(node))?;
        fleet.wait_whole("db1")?;
        db.step(fleet, "db4", "crash")
    });
}
