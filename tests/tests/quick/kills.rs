//! kill -9 of the primary, of the secondary, of the witness, each under a verifying write load: no
//! acknowledged write lost, no torn block, replicas byte-identical after resync, the former primary
//! stays secondary.

use std::time::Instant;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::report::{human, measured, step};
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::{Cluster, ClusterOptions, depth, with_cluster};

const SIZE: u64 = 64 << 20;

/// Kills the node that `victim` picks, in the middle of a load, round after round.
fn kill_rounds(name: &str, options: ClusterOptions, victim: fn(&Cluster) -> Result<String>) {
    with_cluster(name, options, |cluster| {
        let area = VerifierOptions { unit_len: 4096, ..Default::default() };
        let partial = VerifierOptions {
            unit_len: 512,
            workers: 2,
            request_units_max: 20,
            offset: area.len().next_multiple_of(1 << 20),
            ..Default::default()
        };
        let mut verifiers =
            [Verifier::new(cluster.targets()?, area), Verifier::new(cluster.targets()?, partial)];
        for round in 1..=depth::rounds(6) {
            one_round(name, cluster, &mut verifiers, victim(cluster)?, round % 2 == 0)
                .map_err(|reason| reason.context(format!("round {round}")))?;
        }
        Ok(())
    });
}

fn one_round(
    name: &str,
    cluster: &mut Cluster,
    verifiers: &mut [Verifier; 2],
    victim: String,
    leaves_sentry: bool,
) -> Result<()> {
    let before = cluster.volume_status()?;
    let was_primary = before.primary.as_deref() == Some(&victim);
    let [whole, partial] = verifiers;
    let load = whole.start();
    let partial_load = partial.start();
    load.wait_progress(300, FAILOVER_LIMIT)?;
    partial_load.wait_progress(100, FAILOVER_LIMIT)?;

    let killed = Instant::now();
    if leaves_sentry { cluster.kill_process(&victim) } else { cluster.kill(&victim) }?;
    load.wait_progress(200, FAILOVER_LIMIT)?;
    partial_load.wait_progress(50, FAILOVER_LIMIT)?;
    let back_in_service = killed.elapsed();
    cluster.restart(&victim)?;
    load.wait_progress(300, FAILOVER_LIMIT)?;

    // The resync has to end under load, too.
    let synced = cluster.wait_in_sync(SYNC_LIMIT)?;
    let report = load.stop()?;
    let partial_report = partial_load.stop()?;
    if was_primary {
        cluster.check_role_not_taken_back(&victim, &synced)?;
    } else {
        ensure!(
            synced.primary == before.primary,
            "the primary moved from {:?} to {:?}",
            before.primary,
            synced.primary
        );
    }
    whole.verify()?;
    partial.verify()?;
    cluster.wait_in_sync(SYNC_LIMIT)?;
    cluster.compare_replicas()?;
    let outage = report.stall_max.max(partial_report.stall_max);
    step(name, &format!("{victim} killed, {} acknowledged, {} unknown", report.acked, report.unknown));
    measured(name, &format!("outage {}, 200 more requests after {}", human(outage), human(back_in_service)));
    Ok(())
}

#[test]
fn primary_killed_under_load() {
    kill_rounds("kill_primary", ClusterOptions::sized(SIZE), |cluster| cluster.wait_primary(FAILOVER_LIMIT));
}

#[test]
fn secondary_killed_under_load() {
    kill_rounds("kill_secondary", ClusterOptions::sized(SIZE).long_lease(), Cluster::secondary);
}

#[test]
fn witness_killed_under_load() {
    kill_rounds("kill_witness", ClusterOptions::sized(SIZE).long_lease(), Cluster::witness);
}
