//! The end of a run by force, on a thread of its own [R28]. It goes by the description alone, so it also ends what an
//! earlier supervisor started.
//!
//! Addresses go before the unmount, which may wait for memory to be written and harms no other node.

use std::time::{Duration, Instant};

use anyhow::Result;
use blkrepl_engine::control::service::Progress;
use rustix::net::{Shutdown, shutdown};

use super::cgroup::Cgroup;
use super::job::{Job, TOOLS};
use super::{TICK, address, domain, unit, volumes};

/// How long a killed tool may be inside a call that still adds an address or a device.
const TOOLS_LIMIT: Duration = Duration::from_millis(300);
/// How long killed programs are waited for before their file systems are taken from under them.
const EXIT_LIMIT: Duration = Duration::from_secs(20);
/// The highest that `nice` has.
const PRIORITY: i32 = -20;

pub(super) fn end(job: &Job) {
    let reason = job.aborted().unwrap_or_default();
    if job.cgroup.exists() {
        // This thread and its tools go before a busy service. Linux keeps a priority for each thread.
        let _as_before = rustix::process::setpriority_process(None, PRIORITY);
        let begun = Instant::now();
        let mut told = false;
        // The watchdog ends this if it takes too long.
        while let Err(error) = silence(job) {
            if !std::mem::replace(&mut told, true) {
                tracing::error!(service = job.name(), "cannot be ended yet: {error:#}");
            }
            std::thread::sleep(TICK);
        }
        job.set_fenced();
        tracing::warn!(
            service = job.name(),
            took_ms = begun.elapsed().as_millis(),
            "ended by force: {reason}"
        );
        wait_empty(&job.cgroup, EXIT_LIMIT);
        domain::clear(job.spec());
        volumes::clear(job.spec());
        job.cgroup.remove();
    }
    job.report(Progress::Aborted(reason));
}

/// Ends all that another node could notice. A part that fails does not keep the others alive.
fn silence(job: &Job) -> Result<()> {
    let spec = job.spec();
    let connections = volumes::connections(job);
    let mut results = vec![job.cgroup.kill(), domain::kill(spec)];
    for connection in connections {
        let _not_connected = shutdown(connection, Shutdown::Both);
    }
    for group in [TOOLS, volumes::KEEPERS] {
        wait_empty(&job.cgroup.child(group), TOOLS_LIMIT);
    }
    let units: Vec<_> = spec.units().collect();
    results.extend([unit::kill(&units), address::remove(spec), volumes::cut(spec)]);
    results.into_iter().collect()
}

fn wait_empty(cgroup: &Cgroup, limit: Duration) {
    let begun = Instant::now();
    while cgroup.is_populated() && begun.elapsed() < limit {
        std::thread::sleep(TICK / 10);
    }
}
