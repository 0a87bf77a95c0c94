//! Rights that can be withheld or taken back: of a witness that only votes, of a token, of an authority.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::fleet::{Fleet, VOLUME, with_fleet};
use blkrepl_tests::proc::refused;
use blkrepl_tests::verify::{Verifier, VerifierOptions, connect_any};
use blkrepl_tests::wait::wait_for;
use blkrepl_tls::{CA_CERT, CA_KEY};
use rustix::process::Signal;
use serde_json::Value;

use super::{authority, node};

const LIMIT: Duration = Duration::from_secs(20);

/// db1 and db2 with a replica of each volume, and wit3, which only votes.
fn found(fleet: &mut Fleet) -> Result<()> {
    fleet.found("db1")?;
    fleet.join("db2", "db1", &[])?;
    fleet.spread("db1", "db2")?;
    fleet.join("wit3", "db1", &["--vote-only"])?;
    fleet.wait_whole("db1").map(drop)
}

fn keys(fleet: &Fleet, node: &str) -> Result<Vec<String>> {
    let names =
        fs::read_dir(fleet.home(node).join("tls"))?.map(|entry| Ok(entry?.file_name().display().to_string()));
    let mut names = names.collect::<Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

#[test]
fn a_witness_that_only_votes_has_no_authority_changes_nothing_and_still_decides() {
    with_fleet("security_vote_only", |fleet| {
        found(fleet)?;
        ensure!(keys(fleet, "wit3")? == ["members.json", "server-key.pem"], "{:?}", keys(fleet, "wit3")?);
        let status = fleet.wait_whole("wit3")?;
        ensure!(node(&status, "wit3")?["vote_only"] == true, "{:?}", status.nodes);
        for words in ["demote vol0", "node add db9", "service create x --start exec:true", "secure --rotate"]
        {
            refused(&fleet.ask("wit3", &words.split(' ').collect::<Vec<_>>())?, &["only votes"])?;
        }
        fleet.ask("wit3", &["why", VOLUME])?.ok()?;
        for (dead, other) in [("db1", "db2"), ("db2", "db1")] {
            fleet.end("wit3", Signal::KILL)?;
            fleet.serve("wit3")?;
            fleet.wait_whole("wit3")?;
            fleet.end(dead, Signal::KILL)?;
            connect_any(&fleet.targets(&[other]), FAILOVER_LIMIT)?.write(0, &[1; 4096])?;
            fleet.serve(dead)?;
            fleet.wait_whole(other)?;
        }

        // What db2 has missed, the witness has and may not pass on.
        fleet.end("db2", Signal::TERM)?;
        wait_for("a change", FAILOVER_LIMIT, || fleet.ask("db1", &["node", "add", "db9"])?.ok())?;
        fleet.end("db1", Signal::KILL)?;
        fleet.serve("db2")?;
        for words in [&["status"][..], &["why", VOLUME]] {
            wait_for("the reason", FAILOVER_LIMIT, || {
                let said = fleet.ask("db2", words)?.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
                ensure!(said.contains("wit3 has seen changes") && said.contains("Start db1"), "{said}");
                Ok(())
            })?;
        }
        fleet.serve("db1")?;
        fleet.wait_whole("db1")?;

        // It learns of its removal afterwards, and has no certificate to ask with.
        let config = fleet.home("wit3").join("node.toml").display().to_string();
        fleet.end("wit3", Signal::TERM)?;
        refused(&fleet.run(&["uninit", "--config", &config])?, &["db1, db2", "--force"])?;
        fleet.ask("db1", &["node", "remove", "wit3", "--lost"])?.ok()?;
        for _ in 0..2 {
            refused(&fleet.run(&["serve", "--config", &config])?, &["was removed", "blkrepl uninit"])?;
            ensure!(keys(fleet, "wit3")? == ["removed"], "it keeps {:?}", keys(fleet, "wit3")?);
        }
        fleet.run(&["uninit", "--config", &config])?.ok()?;
        fleet.join("wit3", "db2", &["--vote-only"])?;
        fleet.wait_whole("db1").map(drop)
    });
}

#[test]
fn tokens_are_listed_and_revoked_and_a_node_with_data_is_not_undone() {
    with_fleet("security_revoked", |fleet| {
        fleet.found("db1")?;
        let token = fleet.ask("db1", &["node", "add", "db2"])?.ok()?.stdout;
        fleet.ask("db1", &["node", "add", "wit3", "--vote-only", "--valid", "2d"])?.ok()?;
        let listed = |fleet: &Fleet| -> Result<Vec<Value>> {
            Ok(serde_json::from_str(&fleet.ask("db1", &["--json", "node", "tokens"])?.ok()?.stdout)?)
        };
        let all = listed(fleet)?;
        ensure!(all.len() == 2 && all[0]["issued_by"] == "db1" && all[1]["vote_only"] == true, "{all:?}");
        fleet.ask("db1", &["node", "revoke", "db2"])?.ok()?;
        refused(&fleet.set_up("db2", &["join", token.trim()])?, &["revoked"])?;
        refused(&fleet.ask("db1", &["node", "revoke", "db9"])?, &["no token"])?;
        ensure!(listed(fleet)?.len() == 1, "{:?}", listed(fleet)?);

        let uninit = |fleet: &Fleet, node: &str| {
            fleet.run(&[
                "uninit",
                "--force",
                "--config",
                &fleet.home(node).join("node.toml").to_string_lossy(),
            ])
        };
        refused(&uninit(fleet, "db1")?, &["locked out"])?;
        fleet.set_up("db2", &["init", "--name", "db2"])?.ok()?;
        uninit(fleet, "db2")?.ok()?;
        fleet.join("db2", "db1", &[])?;
        fleet.end("db1", Signal::TERM)?;
        refused(&uninit(fleet, "db1")?, &["holds a replica", "nothing was changed"])
    });
}

#[test]
fn the_authority_is_replaced_under_load_and_clients_get_their_time() {
    with_fleet("security_rotate", |fleet| {
        found(fleet)?;
        let add = |fleet: &Fleet, name: &str, dir: &str, more: &[&str]| {
            let dir = fleet.home(dir).display().to_string();
            fleet.ask("db2", &[&["client", "add", name, "--dir", &dir], more].concat())?.ok().map(drop)
        };
        let connect = |fleet: &Fleet, dir: &str| {
            let host = fleet.address("db1");
            let dir = fleet.home(dir);
            Link::connect(&format!("nbds://{host}/{VOLUME}?tls-certificates={}", dir.display()), LIMIT)
                .map(drop)
        };
        for name in ["web", "idle"] {
            add(fleet, name, name, &["--volume", VOLUME])?;
        }
        let old = authority(&fleet.home("db1"))?.key().fingerprint();
        fleet.end("db2", Signal::TERM)?;
        refused(&fleet.ask("db1", &["secure", "--rotate"])?, &["db2", "repeat"])?;
        fleet.serve("db2")?;
        fleet.wait_whole("db1")?;

        let mut verifier = Verifier::new(fleet.targets(&["db1", "db2"]), VerifierOptions::default());
        let load = verifier.start();
        refused(&fleet.ask("db1", &["secure", "--rotate"])?, &["idle, web", "--replace"])?;
        fleet.end("db2", Signal::KILL)?;
        // That state may last for days.
        let token =
            wait_for("a token", FAILOVER_LIMIT, || fleet.ask("db1", &["node", "rejoin", "db2"])?.ok())?
                .stdout;
        fleet.set_up("db2", &["join", token.trim()])?.ok()?;
        fleet.serve("db2")?;
        fleet.wait_whole("db1")?;
        wait_for("a new certificate", FAILOVER_LIMIT, || add(fleet, "web", "new", &["--replace"]))?;
        connect(fleet, "new").and(connect(fleet, "idle")).context("while both count")?;
        refused(&fleet.ask("db2", &["secure", "--rotate"])?, &["old one: idle."])?;
        load.wait_progress(100, FAILOVER_LIMIT)?;
        fleet.ask("db2", &["secure", "--rotate", "--force"])?.ok()?;
        load.wait_progress(100, FAILOVER_LIMIT)?;
        load.stop()?;
        let listed = fleet.ask("db2", &["client", "list"])?.ok()?.stdout;
        ensure!(listed.matches("with the old authority").count() == 1, "{listed}");

        let new = authority(&fleet.home("db1"))?.key().fingerprint();
        ensure!(new != old && authority(&fleet.home("db2"))?.key().fingerprint() == new, "the old one stays");
        ensure!(!keys(fleet, "wit3")?.contains(&CA_KEY.into()), "the witness has got the authority");
        for dir in ["new", "idle"] {
            fs::copy(fleet.home("db1/tls").join(CA_CERT), fleet.home(dir).join(CA_CERT))?;
        }
        connect(fleet, "new")?;
        ensure!(connect(fleet, "idle").is_err(), "the old authority still counts");
        for node in ["db1", "db2", "wit3"] {
            fleet.end(node, Signal::KILL)?;
            fleet.serve(node)?;
        }
        fleet.wait_whole("db2")?;
        fleet.join("db4", "db2", &[])?;
        verifier.verify()
    });
}
