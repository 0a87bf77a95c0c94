//! The orderly life of a run, on a thread of its own: start, watch, stop. It may wait for anything, since safety is the
//! fence's part.

use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_engine::control::service::{Probe, Progress};

use super::job::{Job, Limit};
use super::steps::Steps;
use super::volumes::Volumes;
use super::{TICK, address, domain, unit, volumes};
use crate::map::shutdown;

/// Least time for unmounting, in milliseconds: a short `stop_timeout` is meant for programs.
const UNMOUNT_MS_MIN: u64 = 30_000;

pub(super) fn run(job: &Arc<Job>) {
    let due = Instant::now() + Duration::from_millis(job.order(|order| order.pause_ms));
    if !idle(job, || Instant::now() >= due && !job.order(|order| order.held)) {
        return job.report(Progress::Unstarted);
    }
    // What is there already is somebody else's, and the stop would take it away.
    let free = volumes::check_free(job.spec())
        .and_then(|()| address::check_free(job.spec()))
        .and_then(|()| unit::check_free(job))
        .and_then(|()| domain::check_free(job.spec()))
        .and_then(|()| job.unless_aborted(|| job.cgroup.create()));
    if let Err(error) = free {
        return job.refuse(format!("{error:#}"));
    }
    let mut runner = Runner { job, volumes: Volumes::default(), steps: Steps::default() };
    let end = runner.start().and_then(|()| runner.watch()).unwrap_or_else(|error| {
        // A machine that shuts down ends programs itself, and its node is about to give the service away.
        if !job.is_ending() && !shutdown::is_under_way() {
            job.report(Progress::Failed(format!("{error:#}")));
        }
        // Services after this one stop first.
        idle(job, || false);
        Progress::Stopped
    });
    match runner.stop() {
        Ok(None) => job.report(end),
        Ok(Some(forced)) => job.report(Progress::Aborted(forced)),
        Err(error) => job.abort(&format!("it could not be stopped in order: {error:#}")),
    }
}

/// Waits for something without a limit. False if the run is ending.
fn idle(job: &Job, is_over: impl Fn() -> bool) -> bool {
    while !job.is_ending() && !is_over() {
        std::thread::sleep(TICK);
    }
    !job.is_ending()
}

struct Runner<'j> {
    job: &'j Arc<Job>,
    volumes: Volumes,
    steps: Steps,
}

impl Runner<'_> {
    fn start(&mut self) -> Result<()> {
        let job = self.job;
        let mut limit = Limit::of_start();
        self.volumes.attach(job, limit)?;
        if job.order(|order| order.incoming) {
            job.report(Progress::Prepared);
            ensure!(idle(job, || !job.order(|order| order.incoming || order.held)), "the migration is over");
            limit = Limit::of_start();
        }
        address::add(job, limit)?;
        domain::start(job, limit)?;
        self.steps.start(job, limit)?;
        // Only its own check may take a while to pass.
        job.retry(limit, || match self.processes_run().and_then(|()| parts_are_up(job)) {
            Ok(()) => probe(job).map(Ok),
            broken => Ok(broken),
        })??;
        job.report(Progress::Started);
        Ok(())
    }

    /// What is known without asking anybody.
    fn processes_run(&mut self) -> Result<()> {
        self.volumes.are_kept().and_then(|()| domain::runs(self.job.spec())).and_then(|()| self.steps.run())
    }

    /// Watches until the run is to end, and says how it ends.
    fn watch(&mut self) -> Result<Progress> {
        let (job, check) = (self.job, &self.job.spec().check);
        let (mut checked, mut misses, mut tried) = (Instant::now(), 0, None);
        let is_paused = || job.order(|order| order.paused);
        while !job.is_ending() {
            if is_paused() {
                // The node does not stop a paused service, so a shut-down has to unmount it.
                volumes::reserve(job, false)?;
                idle(job, || !is_paused());
                volumes::reserve(job, true)?;
                continue;
            }
            if let Some((run, node)) = job.order(|order| order.migrate_to.clone())
                && tried.replace(run) != Some(run)
            {
                match domain::migrate(job, run, &node) {
                    Ok(()) => return Ok(Progress::Migrated),
                    Err(error) => {
                        job.report(Progress::NotMigrated(run, format!("no live migration: {error:#}")))
                    }
                }
            }
            self.processes_run()?;
            if checked.elapsed() >= Duration::from_millis(check.every_ms) {
                match parts_are_up(job).and_then(|()| probe(job)) {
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

    /// Says what had to be ended by force. The volumes are written out all the same.
    fn stop(mut self) -> Result<Option<String>> {
        let (job, timeout_ms) = (self.job, self.job.order(|order| order.spec.stop_timeout_ms));
        job.unless_aborted(|| Ok(()))?;
        let limit = Limit::firm(timeout_ms);
        let killed = self.steps.stop(job, limit)?;
        let switched_off = domain::stop(job, limit)?;
        job.unless_aborted(|| Ok(()))?;
        address::remove(job.spec())?;
        let limit = Limit::firm(timeout_ms.max(UNMOUNT_MS_MIN));
        self.volumes.detach(job, limit)?;
        job.cgroup.kill()?;
        job.wait_empty(limit, &job.cgroup)?;
        job.cgroup.remove();
        // After an abort only the fence reports.
        job.unless_aborted(|| Ok(killed.or(switched_off)))
    }
}

fn parts_are_up(job: &Job) -> Result<()> {
    let spec = job.spec();
    volumes::check(spec)?;
    address::check(spec)?;
    domain::check(spec)?;
    spec.units().try_for_each(unit::check)
}

/// The service's own check.
fn probe(job: &Job) -> Result<()> {
    let check = &job.spec().check;
    let limit = Limit::unless_stopped(check.timeout_ms);
    let asked = match &check.probe {
        None => Ok(()),
        Some(Probe::Exec(command)) => job.command(limit, &["sh", "-c", command]),
        Some(Probe::Http(url)) => {
            job.command(limit, &["curl", "-qfsSg", "--noproxy", "*", "-o", "/dev/null", url])
        }
        Some(Probe::Unit(unit)) => unit::check(unit),
        Some(Probe::Tcp(at)) => connect(at, Duration::from_millis(check.timeout_ms)).context(at.clone()),
    };
    asked.context("the check failed")
}

fn connect(at: &str, limit: Duration) -> std::io::Result<()> {
    let mut result = Err(std::io::ErrorKind::AddrNotAvailable.into());
    for address in at.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, limit).map(drop));
    }
    result
}
