//! A cluster that changes while it serves: machines join, are replaced for good, are drained and leave; replicas come
//! and go.

use std::process::Command;

use anyhow::{Context, anyhow, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::fleet::{Fleet, SIZE, VOLUME, with_fleet};
use blkrepl_tests::neighbours;
use blkrepl_tests::proc::{Proc, refused};
use blkrepl_tests::report::{human, measured};
use blkrepl_tests::status::{Status, VolumeStatus};
use blkrepl_tests::verify::{Verifier, VerifierOptions, connect_any};
use blkrepl_tests::wait::{self, wait_for};
use rustix::process::Signal;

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
        fleet.spread("db1", "db2")?;
        fleet.join("wit3", "db1", &["--witness"])?;
        load.wait_progress(200, FAILOVER_LIMIT)?;
        let grown = load.stop()?;
        measured("replace", &format!("clients stalled {} while machines joined", human(grown.stall_max)));
        // Either would have been a pause, though nothing failed.
        ensure!(
            grown.connects == VerifierOptions::default().workers,
            "clients had to connect again: {grown:?}"
        );
        let events = fleet.ask("db1", &["events", "--json"])?.ok()?.stdout;
        ensure!(!events.contains("lease_lost"), "db1 has lost its lease: {events}");

        let load = verifier.start();
        for (old, new, asked, kind) in [
            ("db1", "db4", "db2", &[][..]),
            ("wit3", "wit6", "db2", &["--witness"][..]),
            ("db2", "db5", "db4", &[][..]),
        ] {
            load.wait_progress(200, FAILOVER_LIMIT)?;
            fleet.wait_whole(asked)?;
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
        fleet.wait_whole("db5")?;
        verifier.verify()?;
        fleet.compare("db4", "db5")
    });
}

/// A cluster moves to another network without a pause that a client would take for a failure.
#[test]
fn all_three_machines_get_new_addresses_one_after_the_other() {
    with_fleet("new_addresses", |fleet| {
        fleet.found_three()?;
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

        // A node that restarts finds the others at their new addresses, and takes over from a node that dies.
        let load = verifier.start();
        let primary = fleet.status("wit3")?.volume(VOLUME)?.primary.clone().context("no primary")?;
        fleet.end(&primary, Signal::KILL)?;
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
        fleet.spread("db1", "db2")?;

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
        fleet.end("db1", Signal::TERM)?;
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

#[test]
fn a_node_with_five_volumes_is_drained_replaced_and_removed_each_by_one_command() {
    with_fleet("five_volumes", |fleet| {
        fleet.found_three()?;
        let must = |fleet: &Fleet, line: &str| fleet.ask("wit3", &line.split(' ').collect::<Vec<_>>())?.ok();
        // Only the commands may move a primary. A disk that stalls for a whole lease would move them too.
        must(fleet, "cluster lease 10s")?;
        must(fleet, "volume create x --size 1MiB --replicas db1,db2")?;
        must(fleet, "volume create y --size 5MiB --replicas db1,db2")?;
        // All five have their primary there, and their replicas on these.
        let all_are = |fleet: &Fleet, primary: &str, replicas: &[&str]| {
            let volumes = fleet.status(primary)?.volumes;
            let is_so = |v: &VolumeStatus| {
                v.primary.as_deref() == Some(primary) && v.replicas.iter().map(|r| &r.node).eq(replicas)
            };
            ensure!(volumes.len() == 5 && volumes.iter().all(is_so), "{volumes:#?}");
            Ok(())
        };
        fleet.wait_whole("db1")?;
        let mut verifier = Verifier::new(fleet.targets(&["db1", "db2", "db4"]), VerifierOptions::default());
        let load = verifier.start();
        load.wait_progress(200, FAILOVER_LIMIT)?;

        let said = must(fleet, "node drain db1 --dry-run")?.stdout;
        ensure!(said.contains("would move to db2") && said.contains("db1 would serve nothing"), "{said}");
        ensure!(!must(fleet, "status")?.stdout.contains("drained"));
        let said = fleet.typed("db1", "node remove wit3 --dry-run")?.ok()?.stdout;
        ensure!(said.contains("After that: The cluster has two nodes"), "{said}");
        must(fleet, "node drain db1")?;
        wait_for("db2 to serve all", FAILOVER_LIMIT, || all_are(fleet, "db2", &["db1", "db2"]))?;
        must(fleet, "node undrain db1")?;
        let said = must(fleet, "node undrain wit3")?.stdout;
        ensure!(said.contains("as a witness, it serves no volumes"), "{said}");
        must(fleet, "node drain db2")?;
        fleet.join("db4", "db1", &[])?;
        must(fleet, "node replace db1 --by db4")?;
        wait_for("db4 to serve all", FAILOVER_LIMIT, || all_are(fleet, "db4", &["db2", "db4"]))?;
        load.wait_progress(200, FAILOVER_LIMIT)?;
        load.stop()?;
        fleet.wait_whole("db4")?;
        fleet.compare("db2", "db4")?;

        // A node that has to stay for one volume keeps its replicas of the others.
        for place in ["a", "b", "c"] {
            must(fleet, &format!("volume create {place} --size 1MiB --replicas db4"))?;
            refused(&fleet.ask("wit3", &["node", "remove", "db4"])?, &["last good copy of volume", place])?;
            must(fleet, &format!("volume delete {place}"))?;
        }
        wait_for("all to be as before", FAILOVER_LIMIT, || all_are(fleet, "db4", &["db2", "db4"]))?;
        let load = verifier.start();
        let removed = must(fleet, "node remove db4")?;
        let warning = removed.stdout.split_once("only one copy of ").context("no word of single copies")?.1;
        ensure!(warning.contains(", x, y;"), "{}", removed.text());
        wait_for("db2 to be alone", FAILOVER_LIMIT, || all_are(fleet, "db2", &["db2"]))?;
        load.wait_progress(200, FAILOVER_LIMIT)?;
        load.stop()?;
        verifier.verify()?;
        neighbours::check_served(|volume| connect_any(&fleet.targets_of(volume, &["db2"]), FAILOVER_LIMIT))
    });
}

#[test]
fn a_volume_that_is_lost_with_its_node_holds_up_no_other() {
    with_fleet("held_up", |fleet| {
        fleet.found_three()?;
        let ask = |fleet: &Fleet, line: &str| fleet.ask("db2", &line.split(' ').collect::<Vec<_>>());
        for volume in ["a", "b"] {
            ask(fleet, &format!("volume create {volume} --size 1MiB --replicas db1"))?.ok()?;
        }
        refused(&ask(fleet, "volume delete a --lost")?, &["db1 answers"])?;
        fleet.destroy("db1")?;
        fleet.join("db4", "db2", &[])?;
        let held = ask(fleet, "node replace db1 --by db4 --lost")?;
        refused(&held, &["volume delete a --lost", "Also held up: b"])?;
        for volume in fleet.status("db2")?.volumes {
            // An empty replica of a lost volume could be promoted.
            let nodes = if volume.name.len() == 1 { &["db1"][..] } else { &["db2", "db4"] };
            ensure!(volume.replicas.iter().map(|r| &r.node).eq(nodes), "{volume:#?}");
        }
        for volume in ["a", "b"] {
            refused(&ask(fleet, &format!("volume delete {volume}"))?, &["add --lost"])?;
            ask(fleet, &format!("volume delete {volume} --lost"))?.ok()?;
        }
        let replaced = ask(fleet, "node replace db1 --by db4 --lost")?.ok()?;
        ensure!(!replaced.stdout.contains("only one copy"), "{}", replaced.text());
        fleet.wait_whole("db2")?;
        fleet.compare("db2", "db4")
    });
}

#[test]
fn a_drain_goes_round_a_node_that_has_just_died() {
    with_fleet("drain_beside_death", |fleet| {
        fleet.found_three()?;
        fleet.join("db4", "db1", &[])?;
        let must = |fleet: &Fleet, line: &str| fleet.ask("wit3", &line.split(' ').collect::<Vec<_>>())?.ok();
        let primary = |fleet: &Fleet, volume: &str| -> anyhow::Result<String> {
            fleet.status("db1")?.volume(volume)?.primary.clone().context("no primary")
        };
        must(fleet, "volume create x --size 1MiB --replicas db1,db4")?;
        fleet.wait_whole("db1")?;
        fleet.end("db4", Signal::KILL)?;
        let mut drain = Command::new(blkrepl()?);
        drain.arg("--admin").arg(fleet.home("db1").join("admin.sock")).args(["node", "drain", "db1"]);
        let mut drain = Proc::spawn("drain", &mut drain, &fleet.home("drain.log"))?;
        wait_for("all volumes but x to move", SYNC_LIMIT, || {
            let said = drain.output();
            let why =
                "serves x: no other replica is in sync yet; volume x is copied to db4: waits, db4 does not";
            ensure!(said.contains(why), "{said}");
            Ok(())
        })?;
        fleet.serve("db4")?;
        drain.wait(SYNC_LIMIT)?;
        ensure!(drain.output().contains("db1 serves nothing"), "{}", drain.output());
        ensure!(primary(fleet, "x")? == "db4", "x has not moved");

        must(fleet, "volume create y --size 1MiB")?;
        wait_for("a new volume to start on a node that is not drained", FAILOVER_LIMIT, || {
            ensure!(primary(fleet, "y")? == "db2", "y is elsewhere");
            Ok(())
        })
    });
}

#[test]
fn a_new_replica_names_the_node_that_it_waits_for() {
    with_fleet("replica_waits", |fleet| {
        fleet.found_three()?;
        fleet.end("db2", Signal::KILL)?;
        connect_any(&fleet.targets(&["db1"]), FAILOVER_LIMIT)?.write(0, &[7; 4096])?;
        // As when the command was cut short, and is typed again.
        let mut add = Command::new(blkrepl()?);
        add.arg("--admin").arg(fleet.home("db1").join("admin.sock"));
        add.args(["volume", "add-replica", VOLUME, "--on", "db2"]);
        let mut add = Proc::spawn("add", &mut add, &fleet.home("add.log"))?;
        wait_for("the obstacle", SYNC_LIMIT, || {
            add.output().find("db2 does not answer; start it").with_context(|| add.output())
        })?;
        fleet.serve("db2")?;
        ensure!(add.wait(SYNC_LIMIT)?.success(), "{}", add.output());
        fleet.compare_volume(VOLUME, "db1", "db2")
    });
}

#[test]
fn a_volume_is_deleted_only_when_nobody_uses_it() {
    with_fleet("delete_volume", |fleet| {
        fleet.found("db1")?;
        let mut link = connect_any(&fleet.targets(&["db1"]), FAILOVER_LIMIT)?;
        link.write(0, &[7; 4096])?;
        let refused = fleet.ask("db1", &["volume", "delete", VOLUME])?;
        ensure!(refused.code() == 1 && refused.stderr.contains("db1 uses volume"), "{}", refused.text());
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
