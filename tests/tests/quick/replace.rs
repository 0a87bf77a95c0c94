//! A cluster that changes while it serves: machines join, are replaced for good, are drained and leave; replicas come
//! and go.

use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, STOP_LIMIT, SYNC_LIMIT};
use blkrepl_tests::fleet::{SIZE, VOLUME, with_fleet};
use blkrepl_tests::report::{human, measured, skipped_part};
use blkrepl_tests::status::Status;
use blkrepl_tests::verify::{Verifier, VerifierOptions, connect_any};
use blkrepl_tests::wait::{self, wait_for};
use rustix::process::Signal;

/// The longest pause of a client while nothing fails.
const PAUSE_MAX: Duration = Duration::from_secs(1);

fn names(status: &Status) -> Vec<&str> {
    status.nodes.iter().filter_map(|node| node["name"].as_str()).collect()
}

/// From one server to three, then each machine dies for good and is replaced; under load all the time.
#[test]
fn one_server_becomes_three_and_none_of_them_is_left_in_the_end() {
    with_fleet("replace_all", |fleet| {
        fleet.found("db1")?;
        let mut verifier =
            Verifier::new(fleet.targets(&["db1", "db2", "db4", "db5"]), VerifierOptions::default());
        let load = verifier.start();
        load.wait_progress(200, FAILOVER_LIMIT)?;
        fleet.join("db2", "db1", &[])?;
        fleet.ask("db1", &["volume", "add-replica", VOLUME, "--on", "db2"])?.ok()?;
        fleet.join("wit3", "db1", &["--witness"])?;
        load.wait_progress(200, FAILOVER_LIMIT)?;
        let grown = load.stop()?;
        measured("replace", &format!("clients stalled {} while machines joined", human(grown.stall_max)));
        ensure!(
            grown.stall_max < PAUSE_MAX,
            "clients waited for {:?} though nothing failed",
            grown.stall_max
        );

        let load = verifier.start();
        for (old, new, asked, kind) in [
            ("db1", "db4", "db2", &[][..]),
            ("wit3", "wit6", "db2", &["--witness"][..]),
            ("db2", "db5", "db4", &[][..]),
        ] {
            load.wait_progress(200, FAILOVER_LIMIT)?;
            fleet.destroy(old)?;
            fleet.join(new, asked, kind)?;
            let refused = fleet.ask(asked, &["node", "replace", old, "--by", new])?;
            ensure!(refused.code() == 1 && refused.stderr.contains("--lost"), "{}", refused.text());
            fleet.ask(asked, &["node", "replace", old, "--by", new, "--lost"])?.ok()?;
            load.wait_progress(200, FAILOVER_LIMIT)?;
        }
        load.stop()?;
        let status = fleet.status("db4")?;
        ensure!(names(&status) == ["db4", "wit6", "db5"], "nodes are {:?}", names(&status));
        let voters = status.nodes.iter().filter(|node| node["votes"] == true).count();
        ensure!(voters == 3, "{voters} nodes vote");
        wait_for("both copies in sync", SYNC_LIMIT, || fleet.status("db5")?.volume(VOLUME)?.all_in_sync())?;
        verifier.verify()?;
        fleet.compare("db4", "db5")
    });
}

/// A cluster moves to another network without a pause that a client would take for a failure.
#[test]
fn all_three_machines_get_new_addresses_one_after_the_other() {
    with_fleet("new_addresses", |fleet| {
        fleet.found("db1")?;
        fleet.join("db2", "db1", &[])?;
        fleet.ask("db1", &["volume", "add-replica", VOLUME, "--on", "db2"])?.ok()?;
        fleet.join("wit3", "db1", &["--witness"])?;
        fleet.wait_whole("db1")?;
        let mut verifier = Verifier::new(fleet.targets(&["db1", "db2"]), VerifierOptions::default());
        let load = verifier.start();
        for (node, asked) in [("db1", "db2"), ("wit3", "db1"), ("db2", "db1")] {
            load.wait_progress(200, FAILOVER_LIMIT)?;
            let address = fleet.readdress(node)?;
            wait_for("the new address to be known", FAILOVER_LIMIT, || {
                let status = fleet.status(asked)?;
                let moved = status.nodes.iter().find(|n| n["name"] == node);
                let control = moved.and_then(|n| n["control"].as_str()).unwrap_or_default();
                ensure!(control.starts_with(&address), "{node} is looked for at {control}");
                Ok(())
            })?;
            fleet.wait_whole(asked)?;
        }
        load.wait_progress(200, FAILOVER_LIMIT)?;
        let moved = load.stop()?;
        measured("replace", &format!("clients stalled {} while machines moved", human(moved.stall_max)));

        // Whoever starts again finds the others where they are now, and takes over from one that dies.
        let load = verifier.start();
        let primary = fleet.status("wit3")?.volume(VOLUME)?.primary.clone().context("no primary")?;
        fleet
            .running
            .remove(&primary)
            .ok_or_else(|| anyhow!("{primary} does not run"))?
            .end(Signal::KILL, STOP_LIMIT)?;
        load.wait_progress(200, FAILOVER_LIMIT)?;
        fleet.serve(&primary)?;
        fleet.wait_whole("wit3")?;
        load.stop()?;
        verifier.verify()?;
        fleet.compare("db1", "db2")
    });
}

#[test]
fn a_node_is_drained_and_removed_and_told_so_when_it_comes_back() {
    with_fleet("drain_remove", |fleet| {
        fleet.found("db1")?;
        fleet.join("db2", "db1", &[])?;
        fleet.join("db3", "db1", &[])?;
        let last = fleet.ask("db2", &["node", "remove", "db1"])?;
        ensure!(last.code() == 1 && last.stderr.contains("last good copy"), "{}", last.text());
        let alive = fleet.ask("db2", &["node", "remove", "db1", "--lost"])?;
        ensure!(alive.code() == 1 && alive.stderr.contains("db1 answers"), "{}", alive.text());
        fleet.ask("db1", &["volume", "add-replica", VOLUME, "--on", "db2"])?.ok()?;

        let mut verifier = Verifier::new(fleet.targets(&["db1", "db2"]), VerifierOptions::default());
        let load = verifier.start();
        load.wait_progress(200, FAILOVER_LIMIT)?;
        fleet.ask("db1", &["node", "drain", "db1"])?.ok()?;
        let status = fleet.status("db2")?;
        ensure!(status.volume(VOLUME)?.primary.as_deref() == Some("db2"), "the drained node is primary");
        ensure!(status.nodes[0]["duty"] == "drained", "{:?}", status.nodes[0]);
        fleet.ask("db1", &["node", "undrain", "db1"])?.ok()?;
        load.wait_progress(200, FAILOVER_LIMIT)?;

        // It is away while it is removed.
        fleet
            .running
            .remove("db1")
            .ok_or_else(|| anyhow!("db1 does not run"))?
            .end(Signal::TERM, STOP_LIMIT)?;
        let two = fleet.ask("db2", &["node", "remove", "db1", "--lost"])?.ok()?;
        ensure!(two.stdout.contains("has two nodes"), "{}", two.text());
        load.stop()?;
        fleet.serve("db1")?;
        let mut returned = fleet.running.remove("db1").ok_or_else(|| anyhow!("db1 does not run"))?;
        returned.wait(FAILOVER_LIMIT)?;
        let said = returned.output();
        ensure!(said.contains("was removed from the cluster") && said.contains("blkrepl join"), "{said}");
        verifier.verify()?;
        let one = fleet.ask("db2", &["node", "remove", "db3"])?.ok()?;
        ensure!(one.stdout.contains("db2 is the only node"), "{}", one.text());
        Ok(())
    });
}

/// Its 8 bitmap slots are no limit.
#[test]
fn a_volume_gets_its_replicas_replaced_a_hundred_times() {
    with_fleet("hundred_replicas", |fleet| {
        fleet.found("db1")?;
        fleet.join("db2", "db1", &[])?;
        fleet.join("db3", "db1", &[])?;
        let mut link = connect_any(&fleet.targets(&["db1"]), FAILOVER_LIMIT)?;
        let (mut first, mut last) = (Duration::ZERO, Duration::ZERO);
        for round in 0..100u64 {
            let (new, old) = if round % 2 == 0 { ("db2", "db3") } else { ("db3", "db2") };
            link.write(round % 64 * 4096, &[round as u8; 4096])?;
            let begun = std::time::Instant::now();
            fleet.ask("db1", &["volume", "add-replica", VOLUME, "--on", new])?.ok()?;
            fleet.ask("db1", &["volume", "remove-replica", VOLUME, "--on", old])?.ok()?;
            last = begun.elapsed();
            if round == 0 {
                first = last;
            }
            wait::wait_until("the old files to go", SYNC_LIMIT, || {
                !fleet.home(old).join(format!("{VOLUME}.data")).exists()
            })?;
        }
        measured(
            "replace",
            &format!("the first replica took {}, the hundredth {}", human(first), human(last)),
        );
        let most = first * 5 + Duration::from_secs(1);
        ensure!(last <= most, "the hundredth replica took {last:?}, the first {first:?}");
        link.flush()?;
        fleet.compare("db1", "db3")
    });
}

#[test]
fn a_volume_is_deleted_only_when_nobody_uses_it() {
    with_fleet("delete_volume", |fleet| {
        fleet.found("db1")?;
        let mut link = connect_any(&fleet.targets(&["db1"]), FAILOVER_LIMIT)?;
        link.write(0, &[7; 4096])?;
        let refused = fleet.ask("db1", &["volume", "delete", VOLUME])?;
        ensure!(refused.code() == 1 && refused.stderr.contains("in use by"), "{}", refused.text());
        drop(link);
        wait_for("the volume to be free", FAILOVER_LIMIT, || {
            fleet.ask("db1", &["volume", "delete", VOLUME])?.ok()
        })?;
        wait::wait_until("its files to go", SYNC_LIMIT, || {
            !fleet.home("db1").join(format!("{VOLUME}.data")).exists()
        })?;
        // The name is free again, and what was there is not.
        let size = SIZE.to_string();
        fleet.ask("db1", &["volume", "create", VOLUME, "--size", &size])?.ok()?;
        let mut link = connect_any(&fleet.targets(&["db1"]), FAILOVER_LIMIT)?;
        ensure!(link.read(0, 4096)? == [0; 4096], "the new volume holds the old one's content");
        Ok(())
    });
}

/// Both who founds a cluster and who joins it.
#[test]
fn a_machine_is_set_up_by_its_host_name_or_by_ipv6() {
    for listen in ["localhost", "[::1]"] {
        if let Err(error) = TcpListener::bind(format!("{listen}:0")) {
            skipped_part("replace", &format!("nobody can listen on {listen}: {error}"));
            continue;
        }
        for node in ["db1", "db2"] {
            with_fleet("listen", |fleet| {
                fleet.elsewhere = Some((node, listen));
                fleet.found("db1")?;
                fleet.join("db2", "db1", &[])?;
                fleet.ask("db1", &["volume", "add-replica", VOLUME, "--on", "db2"])?.ok()?;
                Ok(())
            });
        }
    }
}

#[test]
fn what_cannot_join_is_told_why() {
    with_fleet("refused_joins", |fleet| {
        fleet.found("db1")?;
        let token = fleet.ask("db1", &["node", "add", "db2"])?.ok()?.stdout;
        let later = fleet.ask("db1", &["node", "add", "db2"])?.ok()?.stdout;
        let old = fleet.set_up("db2", &["join", token.trim()])?;
        ensure!(old.code() == 1 && old.stderr.contains("used up"), "{}", old.text());
        ensure!(!fleet.home("db2").join("node.toml").exists(), "a refused join left its config behind");
        // Cut short after it was let in, and typed again.
        fleet.set_up("db2", &["join", later.trim()])?.ok()?;
        fleet.set_up("db2", &["join", later.trim()])?.ok()?;
        let twice = fleet.set_up("db3", &["join", later.trim()])?;
        ensure!(twice.code() == 1 && twice.stderr.contains("used up"), "{}", twice.text());
        let nonsense = fleet.set_up("db3", &["join", "blkrepl-abc"])?;
        ensure!(nonsense.code() == 2 && nonsense.stderr.contains("node add"), "{}", nonsense.text());
        let again = fleet.set_up("db1", &["init", "--name", "db1"])?;
        ensure!(again.code() == 1 && again.stderr.contains("exists"), "{}", again.text());
        Ok(())
    });
}
