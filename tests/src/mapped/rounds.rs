//! Rounds of failures under a mapped file system with databases: the primary is killed, moved, restarted cleanly, the
//! keeper is killed and started again. What holds after each: everything goes on; after all: nothing that was reported
//! is lost, no layer was told of an error, both replicas are equal.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::device::check_kernel_log;
use super::{Load, Mapped, MappedFs};
use crate::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use crate::mount::FileSystem;
use crate::report::{human, measured, step};
use crate::{Cluster, ClusterOptions, evidence};

const SIZE: u64 = 384 << 20;
/// Time without a keeper.
const UNKEPT: Duration = Duration::from_millis(500);

/// What is done in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// SIGKILL to the primary.
    Kill,
    /// A planned change of primary.
    Move,
    /// SIGKILL to the keeper, and another one.
    Keeper,
    /// A clean stop and start of a node, primary and secondary in turn.
    Reboot,
    /// A change of primary while the device has no keeper process.
    Unkept,
}

const FAULTS: [Fault; 5] = [Fault::Kill, Fault::Move, Fault::Keeper, Fault::Reboot, Fault::Unkept];

/// Does `count` rounds of each fault with a file system of this kind, and prints the pauses.
///
/// # Errors
/// What did not hold.
pub fn run(kind: FileSystem, count: u32) -> Result<()> {
    under_load(kind, |name, cluster, mapped, load| faults(name, count, cluster, mapped, load))
}

/// In a slow machine, the usual leases and peer timeouts would end, and a resync would yield to every request.
pub(super) fn start_cluster(size: u64) -> Result<Cluster> {
    if !super::is_slow() {
        return Cluster::start(ClusterOptions::sized(size));
    }
    let cluster = Cluster::start(ClusterOptions::sized(size).long_lease().brief_intents())?;
    cluster.must("volume set vol0 --resync-latency 1s --peer-timeout 5s").map(|_| cluster)
}

/// Runs `faults` while the databases work, and checks everything afterwards.
pub(super) fn under_load(
    kind: FileSystem,
    faults: impl FnOnce(&str, &mut Cluster, &mut Mapped, &Load) -> Result<()>,
) -> Result<()> {
    let name = format!("vm_map {}", kind.name());
    let mut cluster = start_cluster(SIZE)?;
    crate::proc::run_ok("chmod", &["755".as_ref(), cluster.dir().as_os_str()], SYNC_LIMIT)?;
    let scratch = cluster.dir().join("scratch");
    std::fs::create_dir_all(&scratch)?;
    let mut mapped = Mapped::start(&cluster.dir().join("n1/node.toml"), cluster.dir())?;
    MappedFs::format(kind, mapped.device())?;
    let at = Path::new("/mnt/mapped");
    let fs = MappedFs::mount(kind, mapped.device(), at)?;
    let load = Load::start(at, &scratch)?;
    step(&name, "PostgreSQL, SQLite and a writer run on the mapped volume");
    if let Err(reason) = faults(&name, &mut cluster, &mut mapped, &load) {
        // Before anything is ended, and then everything that waits for the device: it would wait for ever.
        let kept = evidence::keep(&name.replace(' ', "_"), Some(&cluster), &format!("{reason:#}"));
        let after = [kept.err(), mapped.give_up().err()].into_iter().flatten();
        return Err(after.fold(reason, |reason, also| reason.context(format!("and then: {also:#}"))));
    }
    let reported = load.end()?;
    fs.check()?;
    mapped.unmap()?;
    check_kernel_log()?;
    cluster.wait_in_sync(SYNC_LIMIT)?;
    cluster.compare_replicas()?;
    measured(&name, &format!("{reported} transactions reported committed, all there; replicas equal"));
    Ok(())
}

fn faults(name: &str, count: u32, cluster: &mut Cluster, mapped: &mut Mapped, load: &Load) -> Result<()> {
    for fault in FAULTS {
        let mut pauses = Vec::new();
        for number in 0..count {
            load.longest_pause()?;
            let done = act(fault, number, cluster, mapped);
            done.with_context(|| format!("{fault:?} {number}; the keeper said: {}", mapped.said()))?;
            load.wait_progress().with_context(|| format!("{fault:?} {number}: {}", mapped.said()))?;
            pauses.push(load.longest_pause()?);
            wait_resynced(cluster)?;
        }
        pauses.sort_unstable();
        let median = pauses[pauses.len() / 2];
        let longest = pauses[pauses.len() - 1];
        let pauses = format!("pause {} at the median, {} at most", human(median), human(longest));
        measured(name, &format!("{fault:?} x {count}: {pauses}"));
    }
    Ok(())
}

/// Waits for as long as the resync advances. mkfs has marked every region, so the first resync compares the whole
/// volume, and an emulated machine on a busy host does that at 3 MB/s.
fn wait_resynced(cluster: &Cluster) -> Result<()> {
    let mut before = None;
    loop {
        let Err(reason) = cluster.wait_in_sync(SYNC_LIMIT) else { return Ok(()) };
        let replicas = cluster.volume_status()?.replicas;
        let done = replicas.iter().find_map(|replica| replica.resync.as_ref()?["done_bytes"].as_u64());
        if done <= before {
            return cluster.volume_status()?.all_in_sync().context(reason);
        }
        before = done;
    }
}

fn act(fault: Fault, number: u32, cluster: &mut Cluster, mapped: &mut Mapped) -> Result<()> {
    let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
    let other = cluster.secondary()?;
    match fault {
        Fault::Kill => {
            cluster.kill(&primary)?;
            ensure!(cluster.wait_primary(FAILOVER_LIMIT)? == other, "another node takes over");
            cluster.restart(&primary)
        }
        Fault::Move => cluster.cli(&primary, &["move", "vol0", "--to", &other])?.ok().map(drop),
        Fault::Keeper => {
            mapped.abandon()?;
            std::thread::sleep(UNKEPT);
            mapped.keep()
        }
        Fault::Reboot => {
            let node = if number.is_multiple_of(2) { &primary } else { &other };
            cluster.stop_node(node)?;
            cluster.wait_primary(FAILOVER_LIMIT)?;
            cluster.restart(node)
        }
        Fault::Unkept => {
            mapped.abandon()?;
            cluster.cli(&primary, &["move", "vol0", "--to", &other])?.ok()?;
            std::thread::sleep(UNKEPT);
            mapped.keep()
        }
    }
}
