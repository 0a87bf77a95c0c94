//! The orderly life of a run, on a thread of its own: start, watch, stop. This thread may block anywhere, because
//! safety is the fence's job.

use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_cluster::service::{Probe, Progress};
use blkrepl_device::shutdown;

use crate::file_systems::FileSystems;
use crate::job::{Job, Timeout};
use crate::steps::Steps;
use crate::volumes::{self, VolumeAccess};
use crate::{TICK, address, domain, ocf, unit};

/// Minimum timeout for unmounting, in milliseconds. It overrides a shorter `stop_timeout`, which is meant for the
/// service's programs.
const UNMOUNT_TIMEOUT_MS_MIN: u64 = 30_000;
/// Timeout for a thaw and the two hooks of a snapshot, in milliseconds.
const THAW_TIMEOUT_MS: u64 = 90_000;
/// A systemd that hangs delays the report of a failure by so much.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn run(job: &Arc<Job>) {
    let due = Instant::now() + Duration::from_millis(job.order(|order| order.pause_ms));
    if !idle(job, || Instant::now() >= due && !job.order(|order| order.held)) {
        return job.report(Progress::Unstarted);
    }
    // Refuse resources that already exist here: they are not this run's, and the stop would remove them.
    let free = volumes::check_free(job.spec())
        .and_then(|()| address::check_free(job.spec()))
        .and_then(|()| unit::check_free(job))
        .and_then(|()| ocf::agents(job).try_for_each(|agent| agent.check_installed()))
        .and_then(|()| domain::check_free(job.spec()))
        .and_then(|()| job.unless_aborted(|| job.cgroup.create()));
    if let Err(error) = free {
        return job.refuse(format!("{error:#}"));
    }
    let mut runner = Runner {
        job,
        volumes: Default::default(),
        file_systems: Default::default(),
        steps: Default::default(),
    };
    let end = runner.start().and_then(|()| runner.watch()).unwrap_or_else(|error| {
        // Report no failure during a shutdown: the machine ends programs itself, and its node is about to hand the
        // service over.
        if !job.is_ending() && !shutdown::is_under_way_within(SYSTEMD_TIMEOUT) {
            job.report(Progress::Failed(format!("{error:#}")));
        }
        // Wait for the order to stop: the services that start after this one have to stop first.
        idle(job, || false);
        Progress::Stopped
    });
    match runner.stop() {
        Ok(None) => job.report(end),
        Ok(Some(forced)) => job.report(Progress::Aborted(forced)),
        Err(error) => job.abort(&format!("it could not be stopped in order: {error:#}")),
    }
}

/// Waits, without a timeout, until `is_over` returns true or the run is ending. Returns false if the run is ending.
fn idle(job: &Job, is_over: impl Fn() -> bool) -> bool {
    while !job.is_ending() && !is_over() {
        std::thread::sleep(TICK);
    }
    !job.is_ending()
}

/// Waits for the end of a snapshot's freeze and hooks. The order to stop or to migrate has cut the freeze short.
fn wait_thawed(job: &Job) -> Result<()> {
    job.wait(Timeout::firm(THAW_TIMEOUT_MS), || Ok((!job.may_be_frozen()).then_some(())))
        .context("it is frozen for a snapshot")
}

struct Runner<'j> {
    job: &'j Arc<Job>,
    volumes: VolumeAccess,
    file_systems: FileSystems,
    steps: Steps,
}

impl Runner<'_> {
    fn start(&mut self) -> Result<()> {
        let job = self.job;
        let mut timeout = Timeout::of_start();
        self.volumes.attach(job, timeout)?;
        if job.order(|order| order.incoming) {
            job.report(Progress::Prepared);
            ensure!(idle(job, || !job.order(|order| order.incoming || order.held)), "the migration is over");
            timeout = Timeout::of_start();
        }
        address::add(job, timeout)?;
        domain::start(job, timeout)?;
        self.steps.start(job, timeout)?;
        // Retry only the service's own check, which may take a while to pass. Any other failure ends the start at once.
        job.retry(timeout, || match self.processes_run().and_then(|()| self.parts_are_up()) {
            Ok(()) => probe(job).map(Ok),
            broken => Ok(broken),
        })??;
        job.report(Progress::Started);
        Ok(())
    }

    /// Checks that the run's processes are alive, without running any tool.
    fn processes_run(&mut self) -> Result<()> {
        self.volumes.are_kept().and_then(|()| domain::runs(self.job.spec())).and_then(|()| self.steps.run())
    }

    fn parts_are_up(&mut self) -> Result<()> {
        let spec = self.job.spec();
        self.file_systems.check(spec)?;
        address::check(spec)?;
        domain::check(spec)?;
        spec.units().try_for_each(unit::check)?;
        ocf::agents(self.job).try_for_each(|agent| agent.monitor())
    }

    /// Runs the periodic checks until the run is ordered to stop or has migrated, and returns which of the two
    /// happened. Fails if the service fails.
    fn watch(&mut self) -> Result<Progress> {
        let job = self.job;
        let check = &self.job.spec().check;
        let mut checked = Instant::now();
        let mut misses = 0;
        let mut tried = None;
        let is_paused = || job.order(|order| order.paused);
        while !job.is_ending() {
            if is_paused() {
                // The node does not stop a paused service at a shutdown of the machine, so allow `blkrepl unmap` to
                // unmount it.
                volumes::reserve(job, false)?;
                idle(job, || !is_paused());
                volumes::reserve(job, true)?;
                misses = 0;
                continue;
            }
            if let Some((run, node)) = job.order(|order| order.migrate_to.clone())
                && tried.replace(run) != Some(run)
            {
                // A guest that migrates while it is frozen would never be thawed.
                match wait_thawed(job).and_then(|()| domain::migrate(job, run, &node)) {
                    Ok(()) => return Ok(Progress::Migrated),
                    Err(error) => {
                        job.report(Progress::NotMigrated(run, format!("no live migration: {error:#}")))
                    }
                }
            }
            self.processes_run()?;
            if checked.elapsed() >= Duration::from_millis(check.every_ms) && !job.may_be_frozen() {
                match self.parts_are_up().and_then(|()| probe(job)) {
                    // A check that writes hangs during a freeze.
                    Err(_) if job.may_be_frozen() => {}
                    Err(error) if !is_paused() => {
                        misses += 1;
                        if misses >= check.tries {
                            return Err(error);
                        }
                    }
                    _ => misses = 0,
                }
                checked = Instant::now();
            }
            std::thread::sleep(TICK);
        }
        Ok(Progress::Stopped)
    }

    /// Stops the run in order, and returns a message if a part had to be ended by force. The volumes are flushed and
    /// unmounted in either case.
    fn stop(mut self) -> Result<Option<String>> {
        let job = self.job;
        let timeout_ms = self.job.order(|order| order.spec.stop_timeout_ms);
        job.unless_aborted(|| Ok(()))?;
        wait_thawed(job)?;
        volumes::thaw(job.spec());
        let timeout = Timeout::firm(timeout_ms);
        let killed = self.steps.stop(job, timeout)?;
        let switched_off = domain::stop(job, timeout)?;
        job.unless_aborted(|| Ok(()))?;
        address::remove(job.spec())?;
        let timeout = Timeout::firm(timeout_ms.max(UNMOUNT_TIMEOUT_MS_MIN));
        self.volumes.detach(job, timeout)?;
        job.cgroup.kill()?;
        job.wait_empty(timeout, &job.cgroup)?;
        job.cgroup.remove();
        // Fail if the run was aborted meanwhile: `fence::end` then reports the end of the run.
        job.unless_aborted(|| Ok(killed.or(switched_off)))
    }
}

/// Runs the health check that the service's description configures.
fn probe(job: &Job) -> Result<()> {
    let check = &job.spec().check;
    let timeout = Timeout::unless_stopped(check.timeout_ms);
    let asked = match &check.probe {
        None => Ok(()),
        Some(Probe::Exec(command)) => job.command(timeout, &["sh", "-c", command]),
        Some(Probe::Http(url)) => {
            job.command(timeout, &["curl", "-qfsSg", "--noproxy", "*", "-o", "/dev/null", url])
        }
        Some(Probe::Unit(unit)) => unit::check(unit),
        Some(Probe::Tcp(at)) => connect(at, Duration::from_millis(check.timeout_ms)).context(at.clone()),
    };
    asked.context("the check failed")
}

fn connect(at: &str, timeout: Duration) -> std::io::Result<()> {
    let mut result = Err(std::io::ErrorKind::AddrNotAvailable.into());
    for address in at.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout).map(drop));
    }
    result
}
