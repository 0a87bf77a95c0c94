//! Snapshots as NBD exports: what the usual tools see of them, who may read them, and that a database starts from each.

mod database;
mod tools;

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_nbd::{ClientNegotiation, ClientOptions, NbdClient, NbdUri};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::proc::{Finished, run};
use blkrepl_tests::status;
use blkrepl_tests::wait::wait_for;

const LIMIT: Duration = Duration::from_secs(180);
const OPTIONS: ClientOptions = ClientOptions { connect_timeout: LIMIT, io_timeout: LIMIT };
/// The node that takes the commands. It holds no data, so it outlives the faults of the others.
const WITNESS: &str = "wit3";

/// The command `blkrepl LINE`.
fn command(fleet: &Fleet, line: &str) -> Result<Command> {
    let mut command = Command::new(blkrepl()?);
    command.arg("--admin").arg(fleet.home(WITNESS).join("admin.sock")).args(line.split(' '));
    Ok(command)
}

/// Runs a command that must succeed.
fn must(fleet: &Fleet, line: &str) -> Result<Finished> {
    run(&mut command(fleet, line)?, LIMIT)?.ok()
}

/// Sets up the data nodes db1 and db2 and the witness, with volumes that are given by name, size and snapshot space.
/// Their primary is db1.
fn found(fleet: &mut Fleet, volumes: &[(&str, &str, &str)]) -> Result<()> {
    fleet.set_up("db1", &["init", "--name", "db1"])?.ok()?;
    fleet.serve("db1")?;
    fleet.join("db2", "db1", &[])?;
    fleet.join(WITNESS, "db1", &["--witness"])?;
    fleet.wait_whole(WITNESS)?;
    // The clients here do not follow a primary, so a healthy one must keep its lease on a busy machine.
    let lease = serde_json::json!({"op": "set_lease", "ms": 4000});
    status::ask::<serde_json::Value>(&fleet.home("db1").join("admin.sock"), &lease)?;
    for (volume, size, space) in volumes {
        // Each node counts as a machine of its own, and the one client here reaches them all.
        must(fleet, &format!("volume create {volume} --size {size} --sharing shared"))?;
        fleet.wait_whole(WITNESS)?;
        // On a busy machine, a resync would yield to the clients for minutes.
        must(fleet, &format!("volume set {volume} --resync-latency 2s"))?;
        must(fleet, &format!("volume set {volume} --snapshot-space {space}"))?;
        move_to(fleet, volume, "db1")?;
    }
    Ok(())
}

fn primary(fleet: &Fleet, volume: &str) -> Result<String> {
    fleet.status(WITNESS)?.volume(volume)?.primary.clone().context("no primary")
}

fn move_to(fleet: &Fleet, volume: &str, node: &str) -> Result<()> {
    wait_for("the replicas to be in sync", SYNC_LIMIT, || {
        fleet.status(WITNESS)?.volume(volume)?.all_in_sync()
    })?;
    if primary(fleet, volume)? != node {
        must(fleet, &format!("move {volume} --to {node}"))?;
    }
    Ok(())
}

/// The address of a volume or snapshot at the unix socket of a node.
fn address(fleet: &Fleet, export: &str, node: &str) -> String {
    fleet.targets_of(export, &[node]).remove(0)
}

/// The address of a volume or snapshot at its primary, as soon as that serves it.
fn served(fleet: &Fleet, export: &str) -> Result<String> {
    wait_for(&format!("a node to serve {export}"), FAILOVER_LIMIT, || {
        let address = address(fleet, export, &primary(fleet, blkrepl_nbd::split_export(export).0)?);
        ensure!(blkrepl_nbd::size_of(&address.parse()?, OPTIONS)? > 0, "{export} is empty");
        Ok(address)
    })
}

/// A client that reads an export, and may ask what has changed `since` a point.
fn reader(address: &str, since: Option<&str>) -> Result<NbdClient> {
    let uri: NbdUri = address.parse()?;
    Ok(ClientNegotiation::to(&uri, OPTIONS)?.into_reader(&uri.export, since, OPTIONS)?)
}
