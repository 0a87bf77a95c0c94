//! `blkrepl backup run`: for an operator, and as the job that a node starts for a plan.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_api::health::quoted;
use blkrepl_api::plans::{CHECK_INTERVAL_S, GroupView, PlanView, is_due};
use blkrepl_api::request::JobEnd;
use blkrepl_api::when;
use blkrepl_api::{RefusalKind, client, request};
use blkrepl_backup::{Directory, Format, Options, Wish};
use blkrepl_cluster::Level;
use blkrepl_disks::backup_target;
use blkrepl_host::errors::with_next_step;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::{console, memory};
use blkrepl_transfer::{go_on, is_blank, retold};
use clap::{Args, ValueHint};

use super::description;
use super::job::{Job, Taken, find_volumes};
use super::record::Record;
use crate::help::examples;
use crate::run::Invocation;

/// How often a job asks its node whether it may go on.
const BEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A job ends when its node has not agreed for so long. Soon after, the leader gives the plan to another node.
const CONSENT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a job that has to end may take to remove its unfinished files.
const ENDING_TIMEOUT: Duration = Duration::from_secs(3);

/// Make the backups of a plan now, on this machine, and wait for them.
///
/// The command removes no backup, and the plan does not prune these: they stay until `backup delete`.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("Back up before an upgrade", "blkrepl backup run db")]))]
pub(crate) struct BackupRunArgs {
    /// Name of the plan.
    #[arg(value_hint = ValueHint::Other)]
    plan: String,
    /// Write full images, which rest on no earlier backup.
    #[arg(long)]
    full: bool,
    /// The node has started this process, which does only what is due.
    #[arg(long, hide = true, value_name = "ID")]
    job: Option<String>,
}

impl BackupRunArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        let interrupt = &Interrupt::install().context("cannot handle signals")?;
        let Some(job) = self.job.clone() else { return self.by_hand(invocation, interrupt) };
        memory::step_back();
        let beat = request::BackupJob { job, pid: std::process::id(), end: None };
        let worked = self.as_job(invocation, &beat, interrupt);
        let end = worked.map_or_else(|error| JobEnd::Failed(with_next_step(&error)), |()| JobEnd::Worked);
        Ok(invocation.ask(&request::BackupJob { end: Some(end), ..beat }).map(drop)?)
    }

    fn by_hand(&self, invocation: &Invocation, interrupt: &Interrupt) -> Result<()> {
        let plan = self.plan(invocation)?;
        let mut all = Vec::new();
        let mut failures = Vec::new();
        let idle = "the plan has no volume that can be backed up now; `blkrepl backup plan` tells why";
        ensure!(plan.active().next().is_some(), RefusalKind::InUse.with(idle));
        for group in plan.active() {
            go_on(interrupt)?;
            match self.work(invocation, &plan, group, interrupt) {
                Ok(taken) => all.push(taken),
                Err(error) => {
                    failures.push(retold(&error, |why| format!("{}: {why}", group.volumes.join(","))))
                }
            }
        }
        if !all.is_empty() {
            invocation.print(&all, || Vec::from_iter(all.iter().map(|taken| &*taken.text)).join("\n"))?;
        }
        let last = failures.pop();
        failures.iter().for_each(console::err);
        last.map_or(Ok(()), Err)
    }

    fn as_job(
        &self,
        invocation: &Invocation,
        beat: &request::BackupJob,
        interrupt: &Interrupt,
    ) -> Result<()> {
        let plan = self.plan(invocation)?;
        check_target(&plan)?;
        ensure!(invocation.ask(beat)?, "the plan was changed");
        let socket = invocation.socket.clone();
        let beat = beat.clone();
        let flag = interrupt.clone();
        std::thread::Builder::new().spawn(move || end_without_consent(&socket, &beat, &flag))?;
        for group in plan.active() {
            let text = self
                .work(invocation, &plan, group, interrupt)
                .map_or_else(|why| with_next_step(&why), |it| it.text);
            text.lines().filter(|line| !line.is_empty()).for_each(console::out);
            go_on(interrupt)?;
        }
        Ok(())
    }

    /// The plan, if this machine has the tools for it.
    fn plan(&self, invocation: &Invocation) -> Result<PlanView> {
        invocation.catch_up_or_fail()?;
        let plan = invocation.ask(&request::BackupPlans { name: Some(self.plan.clone()) })?.pop();
        let plan = plan.context("the node has not listed the plan")?;
        blkrepl_backup::check_installed().map(|()| plan)
    }

    /// Works on one directory, and records how that has ended.
    fn work(
        &self,
        invocation: &Invocation,
        plan: &PlanView,
        group: &GroupView,
        interrupt: &Interrupt,
    ) -> Result<Taken> {
        let settings = &plan.spec.settings;
        let to = Path::new(&group.place);
        let open = || {
            check_target(plan)?;
            let directory = Directory::for_writing(to, Format::at(Level::PLANS.into()), interrupt)?;
            // The target may have been unmounted during the wait for the lock.
            check_target(plan).map(|()| directory)
        };
        let directory = open();
        // Only now, because the lock may have taken hours.
        let status = invocation.partial_status(&Vec::from_iter(group.volumes.iter().map(String::as_str)))?;
        let record = Record::of(invocation, &status, &group.volumes, to, interrupt);
        let job = Job {
            invocation,
            interrupt,
            volumes: find_volumes(&status, &group.volumes)?,
            to,
            keep: if self.job.is_some() { settings.keep.as_ref() } else { None },
            wish: Wish { is_full: self.full, full_every_s: settings.full_every() },
            options: Options { compresses: !settings.no_compress, rate: settings.rate },
            every_s: self.job.is_some().then(|| settings.interval()),
            pins: false,
            // A service that runs nowhere has nothing to freeze, and a label also covers volumes without a service.
            freezes: settings.freeze
                && group.volumes.iter().all(|name| {
                    status.services.iter().any(|it| it.volumes.contains(name) && it.place().is_some())
                }),
        };
        let worked = directory.and_then(|directory| {
            let mut directory = record.check_if_touched(directory, open)?;
            record.holdings(&directory, None);
            let newest = job.whole_backups(&directory).pop();
            let last = newest.map(|backup| backup.time());
            let is_outdated = || {
                newest.is_some_and(|backup| {
                    description::is_outdated(invocation, &job.volumes, &directory, backup)
                })
            };
            let mut taken = Taken { skipped: true, time: last, ..Taken::default() };
            if self.job.is_none() || is_due(settings, last, when::now()) || is_outdated() {
                if self.job.is_some() && last.is_none() {
                    check_not_lost(&job, &directory, &plan.name)?;
                }
                taken = job.take(&mut directory)?;
            }
            let pruned = job.prune(&mut directory, &mut taken);
            record.holdings(&directory, None);
            if self.job.is_some() {
                record.check_if_due(directory, settings.check_every_s.unwrap_or(CHECK_INTERVAL_S))?;
            }
            pruned.map(|()| taken)
        });
        match &worked {
            Ok(_) if group.failure.is_some() || plan.trouble.is_some() => record.recovery(),
            Err(error) if !interrupt.is_set() => record.failure(error, None),
            _ => {}
        }
        worked
    }
}

fn check_target(plan: &PlanView) -> Result<()> {
    Ok(backup_target::check(Path::new(&plan.spec.settings.to), &plan.name, &plan.mark)?)
}

/// Fails if an empty volume has taken the name of one with data in the directory, as after `apply` in a new cluster.
/// A backup of it would make health say that all is well.
fn check_not_lost(job: &Job<'_>, directory: &Directory, plan: &str) -> Result<()> {
    for volume in &job.volumes {
        let mut images = directory.manifest().images.iter().filter(|image| image.kept && !image.is_blank());
        if images.any(|image| image.volume == volume.name && image.volume_id != volume.id)
            && volume.fill.is_none()
            && is_blank(job.invocation, &volume.name, volume.size, job.interrupt)?
        {
            bail!(
                "{0} is empty, and an earlier {0} has backups: `blkrepl restore --from {1}` brings its data back, and \
                 `blkrepl backup run {plan}` backs up the empty volume",
                volume.name,
                quoted(&job.to.to_string_lossy())
            );
        }
    }
    Ok(())
}

/// Ends this process when its node no longer agrees to the job, or is gone.
fn end_without_consent(socket: &Path, beat: &request::BackupJob, interrupt: &Interrupt) {
    let mut agreed = Instant::now();
    while agreed.elapsed() < CONSENT_TIMEOUT {
        std::thread::sleep(BEAT_INTERVAL);
        match client::ask(socket, beat, BEAT_INTERVAL * 2) {
            Ok(true) => agreed = Instant::now(),
            Ok(false) | Err(client::ClientError::Connect { .. }) => break,
            Err(_) => {}
        }
    }
    interrupt.set();
    std::thread::sleep(ENDING_TIMEOUT);
    std::process::exit(1);
}
