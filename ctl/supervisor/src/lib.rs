//! `blkrepl supervise`: runs the services of one node, and ends them when their lease expires [R28].
//!
//! The supervisor is a separate process, so that services outlive a restart of the node and end when the node stays
//! down. The node starts the supervisor when there is a run, and the supervisor exits when the last run has ended.
//!
//! ```text
//! exchange   the two files through which node and supervisor talk
//! job        one run: what its threads share, and the only way to start a program for it
//! runner     a thread that starts, watches and stops a run in order
//! fence      a thread that ends a run by force
//! freeze     threads that freeze a run for a snapshot, and thaw it
//! volumes, relay, address, domain, steps, unit, ocf   the parts of a service
//! file_systems, eviction                              checks its file systems; takes a busy one from its users
//! step_name                                           what a step is called in the reason for a failure
//! paths                                               where its programs find its volumes
//! neighbours                                          probes for an address, and announces it
//! cgroup, watchdog, kernel                            what the kernel does for all this
//! ```
//!
//! The loop here only compares times and feeds the watchdog. It waits for no program, no disk and no log.

#![deny(unsafe_code)]

mod address;
mod cgroup;
mod domain;
mod eviction;
pub mod exchange;
mod fence;
mod file_systems;
mod freeze;
mod job;
#[allow(unsafe_code, reason = "calls of the kernel that rustix has no safe form of")]
mod kernel;
mod neighbours;
mod ocf;
mod paths;
mod relay;
mod runner;
mod step_name;
mod steps;
mod unit;
mod volumes;
pub mod watchdog;

use std::collections::BTreeMap;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use blkrepl_cluster::service::{FENCE_TIME, Phase, Progress};
use blkrepl_core::types::{LogIndex, Nanos};
use blkrepl_host::memory;
use blkrepl_host::node_dir::DirLock;
use blkrepl_reactor::boot_time;

use cgroup::Cgroup;
use exchange::{Exchange, LOCK_FILE, Order, Orders, RunRecord};
use job::Job;
use watchdog::Watchdog;

/// The interval at which the supervisor reads its orders and checks its deadlines.
pub const TICK: Duration = Duration::from_millis(50);
/// The longest time for a forced end of a run whose lease is still valid. After that, the watchdog resets the machine.
const FORCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Supervises the runs that a node has ordered in the exchange directory `dir`, until no run is left.
///
/// # Errors
/// Another supervisor runs in `dir`, or the exchange files cannot be read.
pub fn run(dir: &Path) -> Result<()> {
    let _lock = DirLock::take(dir, LOCK_FILE, "supervisor")?;
    memory::hold_for_block_io();
    // Clear the I/O flusher flag, which the service's programs would inherit. Ignore a failure: a process that lacks
    // the privilege to clear the flag could not have set it either.
    let _unset = rustix::process::configure_io_flusher_behavior(false);
    let exchange = Exchange::at(dir);
    let orders = exchange.orders()?.context("there are no orders; only a node starts this command")?;
    let saved = exchange.records()?;
    let cgroups = cgroup::leave_node();
    let mut supervisor = Supervisor {
        freezes: freeze::listen(&exchange),
        exchange,
        orders,
        cgroups,
        runs: BTreeMap::new(),
        saved,
        watchdog: None,
        inherits: false,
    };
    supervisor.adopt();
    while supervisor.turn() {
        std::thread::sleep(TICK);
    }
    Ok(())
}

struct Supervisor {
    exchange: Exchange,
    orders: Orders,
    /// Where the node asks for a freeze.
    freezes: Option<UnixListener>,
    /// Where the control groups of runs are, or why there are none.
    cgroups: Result<PathBuf>,
    runs: BTreeMap<LogIndex, Supervised>,
    /// The records as last written to `records.json`, which the node reads.
    saved: Vec<RunRecord>,
    /// The watchdog. It is armed while any run has neither ended nor been fenced.
    watchdog: Option<Watchdog>,
    /// An earlier supervisor may have left the watchdog armed.
    inherits: bool,
}

struct Supervised {
    job: Arc<Job>,
    /// The end of the run's service lease.
    until: Nanos,
    /// When the fence began to end the run by force.
    forced: Option<Nanos>,
}

impl Supervised {
    /// The time by which the run must be fenced; otherwise the watchdog resets the machine.
    fn deadline(&self) -> Nanos {
        let deadline = self.until.after(FENCE_TIME);
        self.forced.map_or(deadline, |since| deadline.min(since.after(FORCE_TIMEOUT)))
    }
}

impl Supervisor {
    /// Takes over the records of an earlier supervisor. The exact state of its unfinished runs is unknown, so each of
    /// them is aborted.
    fn adopt(&mut self) {
        for record in self.saved.clone() {
            let job = self.add(record);
            freeze::thaw_leftovers(&self.exchange, &job);
            if !job.has_ended() {
                self.inherits = true;
                let reason = "its supervisor died";
                job.report(Progress::Failed(reason.into()));
                job.abort(reason);
            }
        }
    }

    fn add(&mut self, record: RunRecord) -> Arc<Job> {
        let Order { run, service, .. } = &record.order;
        let name = format!("{}-{service}-{run}", self.exchange.name());
        let run = *run;
        // If control groups are unavailable, no run starts. The job then gets a placeholder path in the exchange
        // directory, where no control group exists.
        let base = self.cgroups.as_deref().unwrap_or(self.exchange.dir());
        let job = Arc::new(Job::new(record, self.orders.own_node.clone(), Cgroup::at(base.join(name))));
        let is_ordered = self.orders.runs.iter().any(|order| order.run == run);
        let until = if is_ordered { self.orders.until } else { Nanos(0) };
        self.runs.insert(run, Supervised { job: Arc::clone(&job), until, forced: None });
        job
    }

    fn arm(&mut self) -> Result<()> {
        if let (None, Some(path)) = (&self.watchdog, &self.orders.own_node.watchdog) {
            self.watchdog = Some(Watchdog::arm(path)?);
        }
        Ok(())
    }

    /// One iteration of the supervisor's loop. Returns false when nothing is left to do.
    fn turn(&mut self) -> bool {
        // If the orders cannot be read, the old orders stay in force, and their lease runs out.
        if let Ok(Some(orders)) = self.exchange.orders() {
            self.orders = orders;
        }
        self.enforce();
        let new: Vec<_> =
            self.orders.runs.iter().filter(|o| !self.runs.contains_key(&o.run)).cloned().collect();
        new.into_iter().for_each(|order| self.begin(order));
        while let Some(Ok((stream, _))) = self.freezes.as_ref().map(UnixListener::accept) {
            let jobs = self.runs.values().map(|run| Arc::clone(&run.job)).collect();
            freeze::serve(stream, self.exchange.clone(), jobs);
        }
        let is_busy = self.runs.values().any(|run| !run.job.has_ended());
        let deadline =
            self.runs.values().filter(|run| !run.job.is_harmless()).map(Supervised::deadline).min();
        // Opening the watchdog feeds it, so do not open an inherited watchdog while that would delay a reset that is
        // due.
        if self.inherits && deadline.is_none_or(|deadline| watchdog::fires_by(boot_time(), deadline)) {
            self.inherits = false;
            let _never_armed = self.arm();
        }
        match deadline {
            Some(deadline) => self.watchdog.iter().for_each(|watchdog| watchdog.feed(deadline)),
            None => self.watchdog.take().into_iter().for_each(Watchdog::disarm),
        }
        self.save().is_err() && self.exchange.dir().exists() || is_busy
    }

    /// Passes the current orders to the runs, and fences each run that is aborted or has lost its lease.
    fn enforce(&mut self) {
        let orders = &self.orders;
        let now = boot_time();
        let by_run: BTreeMap<_, _> = orders.runs.iter().map(|order| (order.run, order)).collect();
        self.runs.retain(|id, run| {
            let order = by_run.get(id);
            if run.job.has_ended() {
                // Keep an ended run until the cluster withdraws its order, so that the run never starts twice.
                return order.is_some();
            }
            match order {
                Some(order) => {
                    run.until = run.until.max(orders.until);
                    run.job.follow(order);
                }
                None => run.job.abort("the cluster has taken it away"),
            }
            if now >= run.until {
                run.job.abort("its node lost the lease");
            }
            if run.job.aborted().is_some() && run.forced.is_none() {
                let job = Arc::clone(&run.job);
                run.forced = std::thread::Builder::new().spawn(move || fence::end(&job)).ok().map(|_| now);
            }
            true
        });
    }

    fn begin(&mut self, order: Order) {
        let id = order.run;
        let phase = order.phase;
        if phase == Phase::Starting && (self.inherits || !has_time_to_start(self.orders.until)) {
            return;
        }
        let job = self.add(RunRecord { order, progress: Vec::new() });
        if phase != Phase::Starting {
            return job.report(Progress::Aborted("its machine restarted".into()));
        }
        // Save the record before starting: if this supervisor dies, the next supervisor has to know what to end.
        if self.save().is_err() {
            return drop(self.runs.remove(&id));
        }
        let runner = Arc::clone(&job);
        let begun = self
            .cgroups
            .as_ref()
            .map(drop)
            .map_err(|error| anyhow!("{error:#}"))
            .and_then(|()| self.arm())
            .and_then(|()| Ok(std::thread::Builder::new().spawn(move || runner::run(&runner))?));
        if let Err(error) = begun {
            job.refuse(format!("{error:#}"));
        }
    }

    fn save(&mut self) -> Result<()> {
        let records: Vec<_> = self.runs.values().map(|run| run.job.record()).collect();
        if records != self.saved {
            self.exchange.write_records(&records)?;
            self.saved = records;
        }
        Ok(())
    }
}

/// True if a watchdog that is armed now would fire in time for a service lease that ends at `until`.
#[must_use]
pub fn has_time_to_start(until: Nanos) -> bool {
    watchdog::fires_by(boot_time(), until.after(FENCE_TIME))
}
