//! Machines that join with a wrong token or address, and are corrected.

use std::fs;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::refused;
use blkrepl_tests::proxy::{Proxy, Traffic};
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;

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

fn token(fleet: &Fleet, node: &str) -> Result<String> {
    let added = wait_for("a token", FAILOVER_LIMIT, || fleet.ask("db1", &["node", "add", node])?.ok())?;
    Ok(added.stdout.trim().into())
}

#[test]
fn a_wrong_address_uses_no_token_up_and_a_join_can_be_corrected() {
    with_fleet("corrected_joins", |fleet| {
        fleet.found("db1")?;
        let first = token(fleet, "db2")?;
        let home = fleet.home("db2").display().to_string();
        let config = fleet.home("db2").join("node.toml").display().to_string();
        let at = |fleet: &Fleet, first: &[&str], listen: &str| {
            fleet.run(&[first, &["--listen", listen, "--dir", &home, "--config", &config]].concat())
        };
        for command in [&["join", &first][..], &["init", "--name", "db2"]] {
            // Reserved for documents, so no machine has it.
            refused(&at(fleet, command, "192.0.2.1")?, &["no address of this machine", "ip -brief address"])?;
            refused(&at(fleet, command, "127.255.255.255")?, &["no address of this machine"])?;
        }
        let listen = fleet.address("db2");
        let taken = fleet.home("db1").display().to_string();
        let in_use =
            fleet.run(&["join", &first, "--listen", &listen, "--dir", &taken, "--config", &config])?;
        refused(&in_use, &[&taken])?;
        refused(&at(fleet, &["join", &first], &fleet.address("db1"))?, &["db1 runs at", "still valid"])?;
        ensure!(!fleet.home("db2").join("node.toml").exists(), "a refused join left its config behind");

        // The cluster does not answer, and later the operator takes a new token.
        fleet.end("db1", Signal::TERM)?;
        refused(&fleet.set_up("db2", &["join", &first])?, &["same command again"])?;
        fleet.serve("db1")?;
        let file = fleet.home("token");
        fs::write(&file, format!("\u{feff}{}\r\n", token(fleet, "db2")?))?;
        let join = ["join", "--token-file", &file.to_string_lossy()];
        at(fleet, &join, &fleet.address("db9"))?.ok()?;

        // That address was a mistake.
        refused(&fleet.set_up("db2", &join)?, &[&fleet.address("db9"), "node remove db2 --lost"])?;
        fleet.ask("db1", &["node", "remove", "db2", "--lost"])?.ok()?;
        fs::write(&file, token(fleet, "db2")?)?;
        fleet.set_up("db2", &join)?.ok()?;
        ensure!(fs::read_to_string(&config)?.contains(&format!("{}:", fleet.address("db2"))), "it stayed");
        fleet.serve("db2")?;
        fleet.wait_part("db2")?;
        fleet.spread("db1", "db2")
    });
}

#[test]
fn a_node_behind_forwarded_ports_is_reached_at_the_address_that_it_advertises() {
    with_fleet("advertised_join", |fleet| {
        fleet.found("db1")?;
        let inner = fleet.address("db2");
        let outer = fleet.address("router9");
        let forward = |traffic, port: u16| {
            Proxy::start(
                "router",
                traffic,
                format!("{outer}:{port}").parse()?,
                format!("{inner}:{port}").parse()?,
                1,
            )
        };
        let router = [forward(Traffic::Control, 7100)?, forward(Traffic::Peer, 7200)?];
        fleet.set_up("db2", &["join", &token(fleet, "db2")?, "--advertise", &outer])?.ok()?;
        fleet.serve("db2")?;
        fleet.wait_part("db2")?;
        fleet.spread("db1", "db2")?;
        for port in &router {
            ensure!(port.connections() > 0, "db1 does not use the forwarded port {}", port.at());
        }
        fleet.compare("db1", "db2")
    });
}

#[test]
fn a_node_that_the_cluster_does_not_reach_says_so() {
    with_fleet("unreached_join", |fleet| {
        fleet.set_up("db1", &["init", "--name", "db1"])?.ok()?;
        fleet.serve("db1")?;
        // Nothing forwards this address, so the node reaches the cluster and is not reached, as behind a firewall.
        let outer = fleet.address("router9");
        fleet.set_up("db2", &["join", &token(fleet, "db2")?, "--advertise", &outer])?.ok()?;
        fleet.serve("db2")?;
        wait_for("db2 to answer", FAILOVER_LIMIT, || fleet.status("db2"))?;
        let reason = format!("db2 has joined, but the cluster has not reached it at {outer}:7100");
        for (line, succeeds) in
            [("status", true), ("doctor", false), ("check", false), ("promote vol0", false)]
        {
            let done = fleet.ask("db2", &line.split(' ').collect::<Vec<_>>())?;
            let text = done.text().split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(text.contains(&reason) && !text.contains("founder"), "{line}: {text}");
            ensure!((done.code() == 0) == succeeds, "{line}: {text}");
        }
        let from = format!("{outer}:7100").parse()?;
        let to = format!("{}:7100", fleet.address("db2")).parse()?;
        let _router = Proxy::start("router", Traffic::Control, from, to, 1)?;
        fleet.wait_part("db2")?;
        let status = fleet.ask("db2", &["status"])?.stdout;
        ensure!(!status.contains("has joined"), "{status}");
        Ok(())
    });
}
