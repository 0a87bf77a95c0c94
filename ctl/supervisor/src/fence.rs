//! The fence: ends a run by force, on a thread of its own [R28]. It relies only on the service's description, so it
//! also ends what an earlier supervisor started.
//!
//! Addresses are removed before the unmount, because the unmount may wait for writeback, and a remaining mount harms no
//! other node.

use std::time::{Duration, Instant};

use anyhow::Result;
use blkrepl_cluster::service::Progress;
use rustix::net::{Shutdown, shutdown};

use crate::cgroup::Cgroup;
use crate::job::{Job, KEEPERS, TOOLS};
use crate::{TICK, address, domain, ocf, unit, volumes};

/// How long the fence waits for killed tools and keepers to exit. A killed process may be inside a system call that
/// still adds an address or a device.
const TOOLS_EXIT_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the fence waits for killed programs to exit before it unmounts their file systems.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause before resource agents that have failed to stop are called again.
const AGENT_INTERVAL: Duration = Duration::from_millis(500);
/// The highest priority, as a nice value.
const PRIORITY: i32 = -20;

pub(super) fn end(job: &Job) {
    let reason = job.aborted().unwrap_or_default();
    if job.cgroup.exists() {
        // Run this thread and its tools ahead of a busy service. On Linux the priority is per thread.
        let _as_before = rustix::process::setpriority_process(None, PRIORITY);
        let begun = Instant::now();
        let mut told = false;
        // If this loop takes too long, the watchdog resets the machine.
        while let Err(error) = silence(job) {
            if !std::mem::replace(&mut told, true) {
                tracing::error!(service = job.name(), "the service cannot be ended yet: {error:#}");
            }
            std::thread::sleep(TICK);
        }
        stop_agents(job);
        job.set_fenced();
        tracing::warn!(
            service = job.name(),
            took_ms = begun.elapsed().as_millis(),
            "ended by force: {reason}"
        );
        // The abort ends a freeze. A file system that is unmounted while frozen would keep its device for ever.
        let fenced = Instant::now();
        while job.may_be_frozen() && fenced.elapsed() < EXIT_TIMEOUT {
            std::thread::sleep(TICK);
        }
        volumes::thaw(job.spec());
        wait_empty(&job.cgroup, EXIT_TIMEOUT);
        domain::clear(job.spec());
        volumes::clear(job.spec());
        job.cgroup.remove();
    }
    job.report(Progress::Aborted(reason));
}

/// Cuts the run off from its volumes and the network: kills its processes, removes its addresses, and disconnects its
/// devices. If one step fails, the other steps still run.
fn silence(job: &Job) -> Result<()> {
    let spec = job.spec();
    let connections = volumes::connections(job);
    let mut results = vec![job.cgroup.kill(), domain::kill(spec)];
    for connection in connections {
        let _not_connected = shutdown(connection, Shutdown::Both);
    }
    for group in [TOOLS, KEEPERS] {
        wait_empty(&job.cgroup.child(group), TOOLS_EXIT_TIMEOUT);
    }
    let units: Vec<_> = spec.units().collect();
    results.extend([unit::kill(&units), address::remove(spec), volumes::cut(spec)]);
    results.into_iter().collect()
}

/// Calls `stop` of each resource agent that the run has started, until all have succeeded. If that takes too long, the
/// watchdog resets the machine: only the agent can end what it started outside the run's control group.
fn stop_agents(job: &Job) {
    let mut left: Vec<_> = ocf::agents(job).rev().filter(ocf::Agent::is_started).collect();
    let mut told = false;
    while !left.is_empty() {
        wait_empty(&job.cgroup, TOOLS_EXIT_TIMEOUT);
        left.retain(|agent| {
            let Err(error) = agent.stop_aborted() else { return false };
            if !told {
                tracing::error!(service = job.name(), "the service cannot be ended yet: {error:#}");
            }
            true
        });
        if !left.is_empty() {
            told = true;
            std::thread::sleep(AGENT_INTERVAL);
        }
    }
}

fn wait_empty(cgroup: &Cgroup, timeout: Duration) {
    let begun = Instant::now();
    while cgroup.is_populated() && begun.elapsed() < timeout {
        std::thread::sleep(TICK / 10);
    }
}
