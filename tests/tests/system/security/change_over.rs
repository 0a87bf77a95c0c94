//! `blkrepl secure`: a cluster without TLS changes over while it serves.

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::refused;
use blkrepl_tests::report::{human, measured};
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};

use super::node;
use super::nodes::{answers_plain, first_message};

/// Whether each port of n2 answers without TLS.
fn plain_ports(cluster: &Cluster) -> Result<Vec<bool>> {
    let status = cluster.status_of("n2")?;
    let answers = |port| {
        answers_plain(node(&status, "n2")?[port].as_str().context("an address")?, &first_message(port, 1))
    };
    ["control", "peer"].into_iter().map(answers).collect()
}

fn sessions(cluster: &Cluster) -> Result<usize> {
    let events = cluster.volume_events("n2")?;
    Ok(events.iter().filter(|event| event["text"] == "session to n1 is up").count())
}

#[test]
fn a_cluster_changes_over_under_load_also_after_a_try_that_failed() {
    with_cluster("security_change_over", ClusterOptions::sized(16 << 20).listed().in_memory(), |cluster| {
        ensure!(
            cluster.cli("n1", &["status"])?.ok()?.stdout.contains("`blkrepl secure`"),
            "status is silent"
        );
        ensure!(plain_ports(cluster)? == [true; 2], "it is secured already");
        let dir = cluster.dir().join("early").to_string_lossy().into_owned();
        refused(
            &cluster.cli("n1", &["client", "add", "db", "--volume", "vol0", "--dir", &dir])?,
            &["blkrepl secure"],
        )?;
        cluster.stop_node("n3")?;
        refused(&cluster.cli("n1", &["secure"])?, &["n3", "repeat"])?;
        cluster.restart("n3")?;
        // It has a key, and cannot write the authority down.
        let in_the_way = cluster.dir().join("n3/tls/ca-key.pem");
        std::fs::create_dir_all(&in_the_way)?;
        wait_for("n3 to be asked", FAILOVER_LIMIT, || {
            refused(&cluster.cli("n1", &["secure"])?, &["ca-key.pem"])
        })?;
        refused(&cluster.cli("n1", &["node", "add", "n4"])?, &["blkrepl secure"])?;
        std::fs::remove_dir(&in_the_way)?;

        let before = sessions(cluster)?;
        let epoch = cluster.wait_in_sync(SYNC_LIMIT)?.epoch;
        let mut verifier = Verifier::new(cluster.targets()?, VerifierOptions::default());
        let load = verifier.start();
        load.wait_progress(200, FAILOVER_LIMIT)?;
        cluster.cli("n2", &["secure"])?.ok()?;
        wait_for("the session without TLS to be replaced", FAILOVER_LIMIT, || {
            ensure!(sessions(cluster)? > before, "it goes on");
            Ok(())
        })?;
        ensure!(plain_ports(cluster)? == [false; 2], "plain text is still answered");
        load.wait_progress(200, FAILOVER_LIMIT)?;
        let report = load.stop()?;
        measured("security_change_over", &format!("longest pause of a client {}", human(report.stall_max)));
        ensure!(cluster.wait_in_sync(SYNC_LIMIT)?.epoch == epoch, "a replica has left the in-sync set");
        cluster.cli("n3", &["secure", "--local-users"])?.ok()?;
        ensure!(!cluster.cli("n3", &["status"])?.ok()?.stdout.contains("insecure"), "status still warns");
        ensure!(cluster.cli("n3", &["secure"])?.ok()?.stdout.contains("already"), "it is done again");
        let digest = |node| Ok::<_, anyhow::Error>(cluster.status_of(node)?.more["tls"]["digest"].clone());
        ensure!(
            digest("n1")?.is_string() && digest("n1")? == digest("n3")?,
            "the nodes differ in their keys"
        );
        cluster.stop()?;
        cluster.start_all()?;
        ensure!(plain_ports(cluster)? == [false; 2], "a restart has ended it");
        verifier.verify()?;
        cluster.compare_replicas()
    });
}
