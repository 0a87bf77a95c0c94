//! The processes that work on backup plans here. Each is `blkrepl backup run`, so a share that hangs, or a file that
//! breaks qemu, cannot harm the node. A process asks its node every second whether it may go on.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_api::Refusal;
use blkrepl_api::request::{BackupJob, JobEnd};
use blkrepl_cluster::plans::PlanSettings;
use blkrepl_host::random::random_id;
use blkrepl_host::sync::lock;
use blkrepl_host::{child, tool, unconfined};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::JobState;

/// A process that is silent for so long is given up. It first speaks when it has read the mark of its target.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// A job gets the sandbox of the timer's unit.
const TIMER_UNIT: &str = include_str!("../../../dist/blkrepl-backup@.service");

/// The newest job of each plan on this node.
pub(crate) struct Jobs {
    /// Read once, at the start: after a package upgrade, `/proc/self/exe` names the deleted file.
    program: PathBuf,
    by_plan: Mutex<BTreeMap<String, Job>>,
}

struct Job {
    id: String,
    /// The job ends when these change, so that it prunes by no rules that were taken back.
    orders: (PlanSettings, String),
    pid: Option<u32>,
    heard: Instant,
    end: Option<JobEnd>,
    has_exited: bool,
}

fn orders(cluster: &Cluster, plan: &str) -> Option<(PlanSettings, String)> {
    cluster.state().plans.by_name.get(plan).map(|plan| (plan.settings.clone(), plan.mark.clone()))
}

impl Jobs {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            program: std::env::current_exe().unwrap_or_else(|_| "blkrepl".into()),
            by_plan: Mutex::default(),
        })
    }

    /// How far the newest job of a plan is.
    pub(crate) fn state(&self, plan: &str) -> JobState {
        let mut all = lock(&self.by_plan);
        let Some(job) = all.get_mut(plan) else { return JobState::Unknown };
        if job.heard.elapsed() > SILENCE_TIMEOUT {
            job.end.get_or_insert_with(|| JobEnd::Failed(format!("{} does not answer", job.orders.0.to)));
        } else if !job.has_exited {
            return JobState::Running;
        }
        job.end.clone().map_or(JobState::Running, JobState::Ended)
    }

    /// Starts a job, unless the process of the last one is still there.
    pub(crate) fn start(self: &Arc<Self>, cluster: &Cluster, plan: &str) -> Result<(), Refusal> {
        let mut all = lock(&self.by_plan);
        all.retain(|name, job| !job.has_exited || name != plan && orders(cluster, name).is_some());
        if all.contains_key(plan) {
            return Ok(());
        }
        let orders = orders(cluster, plan).ok_or_else(|| Refusal::failed("the plan was removed"))?;
        let id = format!("{:032x}", random_id().map_err(Refusal::failed)?);
        let mut command = Command::new(&self.program);
        let socket = std::path::absolute(&cluster.config.admin).map_err(Refusal::failed)?;
        command.arg("--admin").arg(socket).args(["backup", "run", "--job", &id, "--", plan]);
        let jobs = Arc::clone(self);
        let name = plan.to_owned();
        let thread = std::thread::Builder::new().name("blkrepl-backup".into());
        thread.spawn(move || jobs.run(&name, &mut command)).map_err(Refusal::failed)?;
        all.insert(
            plan.into(),
            Job { id, orders, pid: None, heard: Instant::now(), end: None, has_exited: false },
        );
        Ok(())
    }

    fn run(&self, plan: &str, command: &mut Command) {
        let why = match unconfined::run("backup", command, &sandbox(), child::NO_TIMEOUT) {
            Ok(output) => {
                output.out.lines().for_each(|line| tracing::info!("backup plan {plan}: {line}"));
                let said = tool::excerpt(output.err.lines().last().unwrap_or_default());
                format!("the backup has ended unexpectedly ({}) {said}", output.status)
            }
            Err(error) => format!("cannot run {}: {error}", self.program.display()),
        };
        if let Some(job) = lock(&self.by_plan).get_mut(plan) {
            job.end.get_or_insert(JobEnd::Failed(why.trim_end().into()));
            job.has_exited = true;
        }
    }

    /// Takes a sign of life, and says whether the job may go on. Without a lease, the node cannot tell.
    pub(crate) fn hear(&self, cluster: &Cluster, request: &BackupJob) -> Result<bool, Refusal> {
        let mut all = lock(&self.by_plan);
        let Some((plan, job)) = all.iter_mut().find(|(_, job)| job.id == request.job && job.end.is_none())
        else {
            return Ok(false);
        };
        job.pid = job.pid.or(Some(request.pid));
        job.heard = Instant::now();
        job.end = request.end.clone();
        if !cluster.has_lease() {
            return Err(Refusal::failed("this node has no lease"));
        }
        Ok(!cluster.is_stopping() && orders(cluster, plan).as_ref() == Some(&job.orders))
    }

    /// True if this process works on a plan.
    pub(crate) fn has_process(&self, pid: i32) -> bool {
        lock(&self.by_plan).values().any(|job| !job.has_exited && job.pid.map(i64::from) == Some(pid.into()))
    }
}

/// The properties of a job's unit, under systemd.
fn sandbox() -> Vec<&'static str> {
    let lines = TIMER_UNIT.lines().skip_while(|line| !line.starts_with("# The sandbox"));
    lines.filter(|line| !line.starts_with('#') && line.contains('=')).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_job_gets_the_sandbox_of_the_timer_and_not_its_command() {
        let all = super::sandbox();
        assert!(all.contains(&"NoNewPrivileges=yes") && !all.iter().any(|line| line.starts_with("Exec")));
    }
}
