//! How long clients wait when the primary dies, beside the length of the lease, which is most of it: real processes
//! with the default timing, a verifying load, kill -9 of the node with its sentry, and of the node alone. Fails if a
//! failover takes twice as long as a lease: the promised 3 s of 1.5 s. Prints what the nodes hold in memory, too.
//!
//! `cargo bench --profile dist -p blkrepl-benches --bench failover`; `-- --test` makes no difference.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::report::{human, measured};
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::wait::wait_for;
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

/// Makes a data node the primary that `leads` the control plane, or one that does not.
fn place_primary(cluster: &mut Cluster, leads: bool) -> Result<()> {
    wait_for("a fitting primary", SYNC_LIMIT, || {
        let leader = cluster.must("status")?["leader"].as_str().context("no leader")?.to_owned();
        let Some(to) = ["n1", "n2"].into_iter().find(|node| (*node == leader) == leads) else {
            cluster.stop_node(&leader)?;
            std::thread::sleep(LEASE);
            cluster.restart(&leader)?;
            bail!("the witness leads");
        };
        cluster.cli(to, &["move", cluster.volume(), "--to", to])?.ok().map(drop)
    })
}

fn run() -> Result<()> {
    let lease_ms = Some(u64::try_from(LEASE.as_millis())?);
    let mut cluster = Cluster::start(ClusterOptions { lease_ms, ..ClusterOptions::dev(SIZE) })?;
    let mut verifier =
        Verifier::new(cluster.targets()?, VerifierOptions { eases: false, ..VerifierOptions::default() });
    let mut outages = Vec::new();
    let mut announced = Vec::new();
    let mut elected = Vec::new();
    for (leaves_sentry, leads) in [(false, false), (true, false), (true, true)].repeat(ROUNDS) {
        if leaves_sentry {
            place_primary(&mut cluster, leads)?;
        }
        let load = verifier.start();
        load.wait_progress(300, FAILOVER_LIMIT)?;
        let victim = cluster.wait_primary(FAILOVER_LIMIT)?;
        if leaves_sentry { cluster.kill_process(&victim) } else { cluster.kill(&victim) }?;
        load.wait_progress(300, FAILOVER_LIMIT)?;
        let waits = match (leaves_sentry, leads) {
            (false, _) => &mut outages,
            (true, false) => &mut announced,
            (true, true) => &mut elected,
        };
        waits.push(load.stop()?.stall_max);
        cluster.restart(&victim)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        verifier.verify()?;
    }
    for node in cluster.nodes()? {
        let mib = cluster.memory(&node.name)?.resident as f64 / f64::from(1 << 20);
        measured("resident", &format!("{} ({}): {mib:.1} MiB (aim for a witness: 30)", node.name, node.kind));
    }
    cluster.stop()?;
    for (whose, waits) in [("only the", announced), ("the leader's", elected)] {
        let waits = Vec::from_iter(waits.into_iter().map(human)).join(", ");
        measured("failover", &format!("without an answer when {whose} process dies: {waits}"));
    }
    outages.sort_unstable();
    let leases = outages[ROUNDS / 2].as_secs_f64() / LEASE.as_secs_f64();
    let all: Vec<String> = outages.into_iter().map(human).collect();
    measured("failover", &format!("{leases:.2} leases without an answer ({})", all.join(", ")));
    ensure!(leases <= LEASES_MAX, "a failover takes {leases:.2} leases, at most {LEASES_MAX} are promised");
    Ok(())
}
