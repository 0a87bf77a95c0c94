//! How long clients wait when the primary dies, beside the length of the lease, which is most of it: real processes
//! with the default timing, a verifying load, kill -9 of the node with its sentry, and of the node alone. Fails if a
//! failover takes twice as long as a lease: the promised 3 s of 1.5 s. Prints what the nodes hold in memory, too.
//!
//! `cargo bench --profile dist -p blkrepl-benches --bench failover`; `-- --test` makes no difference.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::report::{human, measured};
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::{Cluster, ClusterOptions};

const SIZE: u64 = 64 << 20;
/// The default of `lease_ms`; given all the same, as it is compared with.
const LEASE: Duration = Duration::from_millis(1500);
/// Most time without an answer, in leases.
const LEASES_MAX: f64 = 2.0;
/// Failovers; the middle one counts, so that one hiccup of the machine does not.
const ROUNDS: usize = 3;

fn main() -> ExitCode {
    blkrepl_benches::exit_code("failover", run())
}

fn run() -> Result<()> {
    let lease_ms = Some(u64::try_from(LEASE.as_millis())?);
    let mut cluster = Cluster::start(ClusterOptions { lease_ms, ..ClusterOptions::dev(SIZE) })?;
    let mut verifier =
        Verifier::new(cluster.targets()?, VerifierOptions { eases: false, ..VerifierOptions::default() });
    let (mut outages, mut announced) = (Vec::new(), Vec::new());
    for leaves_sentry in [false, true].repeat(ROUNDS) {
        let load = verifier.start();
        load.wait_progress(300, FAILOVER_LIMIT)?;
        let victim = cluster.wait_primary(FAILOVER_LIMIT)?;
        if leaves_sentry { cluster.kill_process(&victim) } else { cluster.kill(&victim) }?;
        load.wait_progress(300, FAILOVER_LIMIT)?;
        if leaves_sentry { &mut announced } else { &mut outages }.push(load.stop()?.stall_max);
        cluster.restart(&victim)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        verifier.verify()?;
    }
    for node in cluster.nodes()? {
        let mib = cluster.memory(&node.name)?.resident as f64 / f64::from(1 << 20);
        measured("resident", &format!("{} ({}): {mib:.1} MiB (aim for a witness: 30)", node.name, node.kind));
    }
    cluster.stop()?;
    let announced: Vec<String> = announced.into_iter().map(human).collect();
    measured("failover", &format!("without an answer when only the process dies: {}", announced.join(", ")));
    outages.sort_unstable();
    let leases = outages[ROUNDS / 2].as_secs_f64() / LEASE.as_secs_f64();
    let all: Vec<String> = outages.into_iter().map(human).collect();
    measured("failover", &format!("{leases:.2} leases without an answer ({})", all.join(", ")));
    ensure!(leases <= LEASES_MAX, "a failover takes {leases:.2} leases, at most {LEASES_MAX} are promised");
    Ok(())
}
