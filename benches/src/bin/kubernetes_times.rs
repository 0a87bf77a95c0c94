//! `kubernetes_times`: installation, many claims, the cost of idle volumes, and the failover of PostgreSQL.
//!
//! `cargo run --profile dist -p blkrepl-benches --bin kubernetes_times`

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use blkrepl_tests::binary::optimised;
use blkrepl_tests::kubernetes::{Kubernetes, claim, database, pod, unavailable};
use clap::Parser;
use serde_json::json;

const CLAIMS: &str = "persistentvolumeclaims";
const IDLE_SECONDS: u32 = 30;
/// Prints the KiB and the clock ticks of blkrepl's processes on a machine. Shared pages count in part.
const USAGE: &str = r"for pid in $(pgrep blkrepl); do
    echo $(awk '/^Pss:/ { print $2 }' /proc/$pid/smaps_rollup) $(cut -d ' ' -f 14-17 /proc/$pid/stat)
done | awk '{ memory += $1; ticks += $2 + $3 + $4 + $5 } END { print memory, ticks }'";

/// Times blkrepl on a Kubernetes with three machines. Needs root, and the programs that `tests/run` installs in PATH.
#[derive(Debug, Parser)]
struct Options {
    /// How often the database's machine is killed.
    #[arg(long, default_value_t = 20)]
    rounds: u32,
    /// The program blkrepl-csi [default: it is built].
    #[arg(long)]
    driver: Option<PathBuf>,
}

fn timed(what: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let begun = Instant::now();
    work().map(|()| println!("{what}: {:.1} s", begun.elapsed().as_secs_f64()))
}

fn idle(cluster: &Kubernetes) -> Result<()> {
    let usage = |machine| -> Result<Vec<f64>> {
        cluster.on(machine, USAGE)?.split(' ').map(|it| Ok(it.parse()?)).collect()
    };
    cluster.until_whole()?;
    sleep(Duration::from_secs(IDLE_SECONDS.into()));
    let before = ["m1", "m2", "m3"].map(|machine| (machine, usage(machine)));
    sleep(Duration::from_secs(IDLE_SECONDS.into()));
    for (machine, before) in before {
        let after = usage(machine)?;
        let percent = (after[1] - before?[1]) / f64::from(IDLE_SECONDS);
        println!(
            "{machine}, idle with 100 replicas: {:.0} MiB, {percent:.1} % of a processor",
            after[0] / 1024.0
        );
    }
    Ok(())
}

fn main() -> Result<()> {
    let options = Options::parse();
    if let Some(reason) = unavailable() {
        bail!(reason);
    }
    let driver = options.driver.map_or_else(|| optimised("blkrepl-csi", "blkrepl-csi"), Ok)?;
    let mut cluster = Kubernetes::start(&driver.canonicalize()?, 3)?;
    timed("helm install, until a pod has written", || {
        cluster.install("").and_then(|()| cluster.create(CLAIMS, &claim("first", &json!({}))))?;
        cluster.create("pods", &pod("first", "m1", "first", "date >/data/a; sync /data/a; echo written"))?;
        cluster.until_said("first", "written")
    })?;
    cluster.delete(&["pods/first", &format!("{CLAIMS}/first")]).and_then(|()| cluster.until_whole())?;
    cluster.create_class("three", &json!({"copies": "3"}))?;
    let more = json!({"storageClassName": "three", "resources": {"requests": {"storage": "100Mi"}}});
    for mut names in [0..50, 50..100] {
        timed("50 claims, until all are bound", || {
            names.try_for_each(|name| cluster.create(CLAIMS, &claim(&format!("c{name}"), &more)))?;
            cluster.until("the claims", || {
                Ok(cluster.list(CLAIMS)?.iter().all(|it| it["status"]["phase"] == "Bound"))
            })
        })?;
    }
    idle(&cluster)?;
    database::create(&cluster)?;
    for _ in 0..options.rounds {
        let machine = cluster.machine_of(database::POD)?;
        let role = if cluster.blkrepl("m1", "status")?["leader"] == *machine { "leader" } else { "follower" };
        let took = database::lose_machine(&mut cluster)?.as_secs_f64();
        println!("{machine}, a {role}, is killed, until PostgreSQL commits with all its rows: {took:.1} s");
    }
    cluster.check_sysctls()
}
