//! Volumes that share a reactor and a link keep their data apart, and keep it through the death of either node.

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::wait::wait_until;
use blkrepl_tests::{Cluster, ClusterOptions, depth, with_cluster};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

const SIZE: u64 = 8 << 20;
const VOLUMES: [&str; 5] = ["a", "b", "c", "d", "mixed"];

fn links(cluster: &Cluster, node: &str) -> usize {
    cluster.log(node).matches("several volumes share a link").count()
}

/// Small writes, which take the link. Those of the volume `mixed` are sometimes too large for it.
fn verifier(cluster: &Cluster, volume: &str, number: u64) -> Result<Verifier> {
    let usual = VerifierOptions::default();
    let request_units_max = if volume == "mixed" { 9 } else { 1 };
    let options = VerifierOptions {
        seed: usual.seed + number,
        workers: 1,
        depth: 2,
        request_units_max,
        eases: false,
        ..usual
    };
    Ok(Verifier::new(cluster.targets_of(volume)?, options))
}

#[test]
fn small_writes_of_several_volumes_share_a_link_and_survive_kills() {
    // The nodes inherit one processor, so each of them has one reactor on any machine.
    let mut one = CpuSet::new();
    one.set(sched_getcpu());
    sched_setaffinity(None, &one).unwrap();
    with_cluster("shared_sends", ClusterOptions::sized(SIZE).long_lease().in_memory(), |cluster| {
        let mut verifiers = Vec::new();
        for (number, volume) in (0..).zip(VOLUMES) {
            cluster.create_volume(volume, SIZE, &["n1", "n2"])?;
            verifiers.push(verifier(cluster, volume, number)?);
        }
        for (killed, other) in [("n2", "n1"), ("n1", "n2")].repeat(depth::rounds(1).try_into()?) {
            cluster.wait_volumes_in_sync(other, &VOLUMES, SYNC_LIMIT)?;
            let before = links(cluster, other);
            let loads: Vec<_> = verifiers.iter_mut().map(Verifier::start).collect();
            wait_until("a link", SYNC_LIMIT, || links(cluster, other) > before)?;
            loads.iter().try_for_each(|load| load.wait_progress(300, FAILOVER_LIMIT))?;
            let log = cluster.log(other);
            ensure!(!log.contains("frame is not accepted"), "{other} has refused a frame");
            cluster.kill_process(killed)?;
            loads.iter().try_for_each(|load| load.wait_progress(30, FAILOVER_LIMIT))?;
            loads.into_iter().try_for_each(|load| load.stop().map(drop))?;
            cluster.restart(killed)?;
            verifiers.iter_mut().try_for_each(Verifier::verify)?;
        }
        cluster.wait_volumes_in_sync("n1", &VOLUMES, SYNC_LIMIT)?;
        VOLUMES.iter().try_for_each(|volume| cluster.cli("n1", &["volume", "verify", volume])?.ok().map(drop))
    });
}
