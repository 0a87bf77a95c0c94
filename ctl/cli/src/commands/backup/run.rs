//! `blkrepl backup run`: for an operator, and as the job that a node starts for a plan.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_api::health::quoted;
use blkrepl_api::plans::{CHECK_INTERVAL_S, GroupView, PlanView, is_due};
use blkrepl_api::request::JobEnd;
use blkrepl_api::when;
use blkrepl_api::{Refusal, RefusalKind, StatusView, client, request};
use blkrepl_backup::{Backup, Directory, Format, Options, Owner, Surroundings, Survey, Terms, Wish};
use blkrepl_cluster::Level;
use blkrepl_disks::backup_target;
use blkrepl_host::errors::with_next_step;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::{console, memory};
use blkrepl_transfer::{go_on, is_blank, points_of, retold};
use clap::{Args, ValueHint};

use super::description;
use super::job::{Job, Taken, find_volumes};
use super::record::{self, Record};
use super::rota::{Place, Rota, Work};
use super::siblings::Trails;
use crate::help::examples;
use crate::run::Invocation;

/// How often a job asks its node whether it may go on.
const BEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A job ends when its node has not agreed for so long. Soon after, the leader gives the plan to another node.
const CONSENT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a job that has to end may take to remove its unfinished files.
const ENDING_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a job looks whether more work may begin, and how often it reads its plan again while work lasts.
const ROTA_INTERVAL: Duration = Duration::from_millis(250);
const PLAN_INTERVAL: Duration = Duration::from_secs(30);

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

/// What the work on all directories of a plan has in common.
struct Common {
    options: Options,
    trails: Trails,
}

impl Common {
    fn of(plan: &PlanView) -> Self {
        let settings = &plan.spec.settings;
        let has_directories = !plan.spec.labels.is_empty();
        Self {
            options: Options::new(!settings.no_compress, settings.rate),
            trails: if has_directories { Trails::scan(Path::new(&settings.to)) } else { Trails::default() },
        }
    }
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
        let common = Common::of(&plan);
        common.trails.unread.iter().for_each(console::err);
        let mut all = Vec::new();
        let mut failures = Vec::new();
        let idle = "the plan has no volume that can be backed up now; `blkrepl backup plan` tells why";
        ensure!(plan.active().next().is_some(), RefusalKind::InUse.with(idle));
        for group in plan.active() {
            go_on(interrupt)?;
            match self.work(invocation, &plan, group, &common, interrupt) {
                Ok((taken, _)) => all.push(taken),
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
        self.work_on_all(invocation, plan, interrupt)
    }

    /// Works on the directories in the order that the [`Rota`] gives, each on a thread of its own.
    fn work_on_all(&self, invocation: &Invocation, mut plan: PlanView, interrupt: &Interrupt) -> Result<()> {
        let common = &Common::of(&plan);
        // The node logs what a job prints.
        common.trails.unread.iter().for_each(console::out);
        let started = Instant::now();
        let mut rota = Rota::default();
        let mut unserved = unserved_volumes(invocation, &plan);
        let mut looked = Instant::now();
        let (report, reports) = mpsc::channel();
        std::thread::scope(|scope| {
            loop {
                go_on(interrupt)?;
                let is_troubled = |it: &GroupView| {
                    it.failure.is_some() || it.volumes.iter().any(|name| unserved.contains(name))
                };
                let places =
                    plan.active().map(|group| Place { path: &group.place, is_troubled: is_troubled(group) });
                let period = plan.spec.settings.last_due(when::now());
                if let Some(work) = rota.next(&Vec::from_iter(places), period, started.elapsed()) {
                    let (Work::Backup(place) | Work::Check(place)) = &work;
                    let groups = Vec::from_iter(plan.active().find(|group| group.place == *place).cloned());
                    let part = PlanView { groups, ..plan.clone() };
                    let report = report.clone();
                    std::thread::Builder::new().spawn_scoped(scope, move || {
                        let is_check_due = self.work_on_one(invocation, &part, &work, common, interrupt);
                        let _job_has_ended = report.send((work, is_check_due));
                    })?;
                } else if rota.is_idle() {
                    return Ok(());
                } else if let Ok((work, is_check_due)) = reports.recv_timeout(ROTA_INTERVAL) {
                    rota.end(&work, is_check_due);
                } else if looked.elapsed() >= PLAN_INTERVAL {
                    // Volumes may have come and gone. A change of the settings ends the job.
                    plan = self.plan(invocation).unwrap_or(plan);
                    unserved = unserved_volumes(invocation, &plan);
                    looked = Instant::now();
                }
            }
        })
    }

    /// Does a piece of work on the only directory of `part`. True if that is to be checked.
    fn work_on_one(
        &self,
        invocation: &Invocation,
        part: &PlanView,
        work: &Work,
        common: &Common,
        interrupt: &Interrupt,
    ) -> bool {
        let Some(group) = part.groups.first() else { return false };
        let worked = match work {
            Work::Backup(_) => self.work(invocation, part, group, common, interrupt),
            Work::Check(_) => check(invocation, group, interrupt).map(|()| Default::default()),
        };
        let (text, is_check_due) =
            worked.map_or_else(|why| (with_next_step(&why), false), |(taken, is_due)| (taken.text, is_due));
        text.lines().filter(|line| !line.is_empty()).for_each(console::out);
        is_check_due
    }

    /// The plan, if this machine has the tools for it.
    fn plan(&self, invocation: &Invocation) -> Result<PlanView> {
        invocation.catch_up_or_fail()?;
        let plan = invocation.ask(&request::BackupPlans { name: Some(self.plan.clone()) })?.pop();
        let plan = plan.context("the node has not listed the plan")?;
        blkrepl_backup::check_installed().map(|()| plan)
    }

    /// Works on one directory, and records how that has ended. Also says whether a check is due.
    fn work(
        &self,
        invocation: &Invocation,
        plan: &PlanView,
        group: &GroupView,
        common: &Common,
        interrupt: &Interrupt,
    ) -> Result<(Taken, bool)> {
        let settings = &plan.spec.settings;
        let to = Path::new(&group.place);
        let open = || {
            check_target(plan)?;
            check_own_mount(invocation, plan, group)?;
            let directory = Directory::for_writing(to, Format::at(Level::PLANS.into()), interrupt)?;
            // The target may have been unmounted during the wait for the lock.
            check_target(plan).map(|()| directory)
        };
        let directory = open();
        // Only now, because the lock may have taken hours.
        let status = status_of(invocation, group)?;
        let record = Record::of(invocation, &status, &group.volumes, to, interrupt).among(&common.trails);
        let is_planned = self.job.is_some();
        let owner = if is_planned { Owner::Plan(plan.name.clone()) } else { Owner::Run(plan.name.clone()) };
        let mut job = Job {
            invocation,
            interrupt,
            status: &status,
            volumes: find_volumes(&status, &group.volumes)?,
            evidence: Vec::new(),
            to,
            owner,
            terms: is_planned.then(|| terms_of(plan)),
            has_gone_back: false,
            wish: Wish { is_full: self.full, full_every_s: settings.full_every(), room: None },
            options: common.options.clone(),
            every_s: is_planned.then(|| settings.interval()),
            pins: false,
            // A service that runs nowhere has nothing to freeze, and a label also covers volumes without a service.
            freezes: settings.freeze
                && group.volumes.iter().all(|name| {
                    status.services.iter().any(|it| it.volumes.contains(name) && it.place().is_some())
                }),
        };
        let worked = directory.and_then(|mut directory| {
            directory.set_reserve(record.reserve(&directory));
            record.check_touched(&directory);
            record.holdings(&directory, None);
            job.has_gone_back = record.has_gone_back();
            job.ask_volumes(&mut directory, false)?;
            for former in plan.former.iter().cloned().map(Owner::Plan) {
                if directory.manifest().has_owner(&former) {
                    directory
                        .change(|manifest| manifest.hand_over(&former, &Owner::Plan(plan.name.clone())))?;
                }
            }
            let mut taken = match not_due(&job, &directory, plan)? {
                Some(time) => Taken { skipped: true, time: Some(time), ..Taken::default() },
                // The change has given the plan another turn. A volume that has left must get no newer backup here.
                None if is_planned && has_changed(invocation, plan, group) => return Ok(Default::default()),
                None => job.take(&mut directory)?,
            };
            let pruned = job.prune(&mut directory, &mut taken);
            record.holdings(&directory, None);
            let is_check_due =
                record::is_check_due(&directory, settings.check_every_s.unwrap_or(CHECK_INTERVAL_S));
            pruned.map(|()| (taken, is_check_due))
        });
        match &worked {
            Ok(_) if group.failure.is_some() || plan.trouble.is_some() => record.recovery(),
            Err(error) if !interrupt.is_set() && !has_left(invocation, plan, group) => {
                record.failure(error, None)
            }
            _ => {}
        }
        worked
    }
}

/// Whether the plan was removed or moved during the work. No later backup would then end a failure on record.
fn has_left(invocation: &Invocation, plan: &PlanView, group: &GroupView) -> bool {
    present_groups(invocation, plan).is_ok_and(|all| all.iter().all(|now| now.place != group.place))
}

/// Whether the directory of a `group` is for other volumes now, or for none.
fn has_changed(invocation: &Invocation, plan: &PlanView, group: &GroupView) -> bool {
    let is_same = |now: &GroupView| now.place == group.place && now.volumes == group.volumes;
    present_groups(invocation, plan).is_ok_and(|all| !all.iter().any(is_same))
}

/// The directories that a plan has now; none if it was removed.
fn present_groups(invocation: &Invocation, plan: &PlanView) -> Result<Vec<GroupView>, Refusal> {
    invocation.catch_up();
    let plans = invocation.ask(&request::BackupPlans { name: None })?;
    Ok(plans.into_iter().filter(|now| now.name == plan.name).flat_map(|now| now.groups).collect())
}

/// The rule of a plan.
pub(super) fn terms_of(plan: &PlanView) -> Terms {
    Terms {
        owner: Owner::Plan(plan.name.clone()),
        keep: plan.spec.settings.keep.clone(),
        consent: plan.consent,
        every_s: Some(plan.spec.settings.interval()),
        has_plan: true,
    }
}

fn status_of(invocation: &Invocation, group: &GroupView) -> Result<StatusView, Refusal> {
    invocation.partial_status(&Vec::from_iter(group.volumes.iter().map(String::as_str)))
}

/// Fails if a directory below the target was a mount point, and is empty now. The target's mark does not show that.
fn check_own_mount(invocation: &Invocation, plan: &PlanView, group: &GroupView) -> Result<()> {
    let place = &group.place;
    if *place == plan.spec.settings.to
        || !Path::new(place).exists()
        || !Directory::is_absent(Path::new(place))
    {
        return Ok(());
    }
    let status = status_of(invocation, group)?;
    let mut known = status.volumes.iter().flat_map(|volume| volume.targets()).filter(|it| it.place == *place);
    let own = Path::new(place).canonicalize()?.display().to_string();
    if known.any(|it| it.holding.mount.as_ref() == Some(&own)) && record::mount_of(place) != Some(own) {
        bail!(
            "{place} was a mount point, and is empty now; mount it, or remove that directory to start again"
        );
    }
    Ok(())
}

/// The volumes that are not served, if the plan has several directories.
fn unserved_volumes(invocation: &Invocation, plan: &PlanView) -> BTreeSet<String> {
    let status = if plan.groups.len() > 1 { invocation.status().ok() } else { None };
    status.into_iter().flat_map(|it| it.volumes).filter(|it| !it.serving).map(|it| it.name).collect()
}

/// The time of the backup that makes another one needless; `None` if one is due, or an operator asks for it.
fn not_due(job: &Job<'_>, directory: &Directory, plan: &PlanView) -> Result<Option<u64>> {
    let Some(terms) = &job.terms else { return Ok(None) };
    let survey = Survey::new(directory.listing(), Surroundings::default(), when::now());
    if survey.newest(&job.evidence, |_| true).is_none() {
        check_not_lost(job, directory, &plan.name)?;
    }
    let newest = survey.last_lasting(&job.evidence, terms).filter(|backup| {
        !is_due(&plan.spec.settings, Some(backup.time()), when::now())
            && !is_rolled_back(job, *backup)
            && !description::is_outdated(job.invocation, &job.volumes, directory, *backup)
    });
    Ok(newest.map(Backup::time))
}

/// Whether a rollback of one of the job's volumes has followed the `backup`, and has ended.
fn is_rolled_back(job: &Job<'_>, backup: Backup<'_>) -> bool {
    let has_ended = |name| points_of(job.invocation, name).is_ok_and(|points| points.rollback.is_none());
    job.evidence.iter().any(|evidence| backup.0.iter().any(|image| evidence.was_rolled_back_since(image)))
        && job.evidence.iter().all(|evidence| has_ended(&evidence.record.name))
}

/// Checks one directory, and records how that has ended.
fn check(invocation: &Invocation, group: &GroupView, interrupt: &Interrupt) -> Result<()> {
    let to = Path::new(&group.place);
    let checked = record::check(invocation, &group.volumes, to, interrupt);
    if let Err(error) = &checked
        && !interrupt.is_set()
    {
        Record::of(invocation, &status_of(invocation, group)?, &group.volumes, to, interrupt)
            .failure(error, None);
    }
    checked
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
