//! What an operator on another machine has issued does not outlast that operator unnoticed.

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::remote::{add, typed};
use blkrepl_tests::wait::wait_for;

use super::revocations::{add_with, found};

/// The operator alice issues the provisioner ci, and is replaced, expires and is removed. Each step has to name ci
/// with these words.
fn each_end_of_an_operator_names(fleet: &Fleet, words: &str) -> Result<()> {
    add(fleet, "alice", "operator")?;
    add_with(fleet, "web", "--volume db")?;
    typed(fleet, "alice", &format!("client add ci --role provisioner --dir {}", fleet.home("ci").display()))?
        .ok()?;
    let replace = format!("client add alice --replace --valid 1s --dir {}", fleet.home("alice").display());
    let said = fleet.typed("n1", &replace)?.ok()?.stdout;
    ensure!(said.contains(words), "{said}");
    wait_for("the finding", SYNC_LIMIT, || {
        let said = fleet.typed("n1", "health")?.stdout;
        ensure!(said.contains("the certificate of alice has ended") && said.contains("lasts: ci"), "{said}");
        Ok(())
    })?;
    let said = fleet.typed("n1", "client remove alice")?.ok()?.stdout;
    ensure!(said.contains(words), "{said}");
    ensure!(!fleet.typed("n1", "health")?.stdout.contains("alice"));
    let said = fleet.typed("n1", "client remove web")?.ok()?.stdout;
    ensure!(said == "client web is shut out\n", "{said}");
    typed(fleet, "ci", "status")?.ok().map(drop)
}

#[test]
fn the_certificates_of_an_operator_are_named_when_it_is_replaced_expires_or_is_removed() {
    with_fleet("issuer_recorded", |fleet| {
        found(fleet, &["n1"])?;
        each_end_of_an_operator_names(fleet, "alice has issued these certificates, which stay valid: ci;")?;
        let listed = fleet.typed("n1", "client list")?.ok()?.stdout;
        ensure!(listed.contains("alice (removed)"), "{listed}");
        Ok(())
    });
}

#[test]
fn a_cluster_that_is_held_at_level_12_names_every_certificate_that_may_be_the_operators() {
    with_fleet("issuer_unrecorded", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        let config = fleet.home("n1/node.toml");
        let text = std::fs::read_to_string(&config)?;
        std::fs::write(&config, text.replace("[node]", "[node]\nfeature_level_max = 12"))?;
        fleet.serve("n1")?;
        wait_for("the feature level", SYNC_LIMIT, || {
            fleet.json("n1", "volume create db --size 1MiB --blank")
        })?;
        each_end_of_an_operator_names(
            fleet,
            "alice may have issued these certificates, which stay valid: ci, web;",
        )?;
        ensure!(fleet.json("n1", "client list")?[0]["issued_by"].is_null(), "level 12 has a later field");
        Ok(())
    });
}
