//! OCF resource agents as steps of a service, called as the OCF Resource Agent API 1.1 says.
//!
//! An agent may start things that no control group of the run holds, such as systemd units, kernel threads or
//! addresses. So a run has ended only when each agent that it started has succeeded with `stop` [R28]. The step's
//! control group exists from before `start` until that success, which tells the fence whom to call, even after a
//! restart of the supervisor.

use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_cluster::service::{OcfAgent, Step, base_name};
use blkrepl_host::child::{self, OnGivingUp};

use crate::cgroup::Cgroup;
use crate::job::{Job, TOOLS, Timeout};

const OCF_ROOT: &str = "/usr/lib/ocf";
/// Minimum timeout of `monitor`, and the timeout of a repeated `stop`, in milliseconds. Most agents ask for this much.
const ACTION_TIMEOUT_MS_MIN: u64 = 20_000;
/// An agent puts this in front of the line that says why it failed.
const REASON_PREFIX: &str = "ocf-exit-reason:";

const SUCCESS: i32 = 0;
const NOT_RUNNING: i32 = 7;
/// The resource runs, but is more likely to fail.
const DEGRADED: i32 = 190;

/// The agent of one step of a run.
pub(super) struct Agent<'j> {
    job: &'j Job,
    agent: &'j OcfAgent,
    /// The step's number, from 1.
    number: usize,
}

/// How an action of an agent ended.
struct Answer {
    status: ExitStatus,
    /// The agent's last lines of output, unless it succeeded.
    said: Vec<String>,
}

/// The agents among the steps of a run, in the order of their start.
pub(super) fn agents(job: &Job) -> impl DoubleEndedIterator<Item = Agent<'_>> {
    job.spec().start.iter().enumerate().filter_map(move |(place, step)| match step {
        Step::Ocf(agent) => Some(Agent::new(job, agent, place)),
        Step::Unit(_) | Step::Exec(_) | Step::Daemon(_) => None,
    })
}

impl<'j> Agent<'j> {
    /// The agent of the step at `place` in the service's `start`.
    pub(super) fn new(job: &'j Job, agent: &'j OcfAgent, place: usize) -> Self {
        Self { job, agent, number: place + 1 }
    }

    pub(super) fn check_installed(&self) -> Result<()> {
        let name = self.agent.name();
        let path = self.path();
        ensure!(
            Path::new(&path).is_file(),
            "{name} is not installed: there is no {path}; most agents are in the package resource-agents"
        );
        Ok(())
    }

    /// Starts the resource. An agent that cannot work with its parameters or on this machine would fail to stop, too,
    /// and that resets the machine. So such an agent does not count as started.
    pub(super) fn start(&self, timeout: Timeout) -> Result<()> {
        let ms = self.job.order(|order| order.spec.start_timeout_ms);
        let found = self.call(TOOLS, "monitor", timeout, ms, 0)?;
        if found.is_unusable() {
            return Err(self.failure("monitor", &found));
        }
        if !found.is(&[NOT_RUNNING]) {
            // What is there already has started without the service's volumes, and `start` would leave it as it is.
            tracing::warn!(
                service = self.job.name(),
                "{} is not stopped yet; stopping it",
                self.agent.name()
            );
            self.must(TOOLS, "stop", timeout, ms, &[SUCCESS, NOT_RUNNING])?;
        }
        let started = self.call(&self.group(), "start", timeout, ms, 0)?;
        if started.is_unusable() {
            let _nothing_runs = self.call_stop(Timeout::firm(ACTION_TIMEOUT_MS_MIN), ACTION_TIMEOUT_MS_MIN);
            self.release()?;
        }
        ensure!(started.is(&[SUCCESS]), self.failure("start", &started));
        Ok(())
    }

    pub(super) fn monitor(&self) -> Result<()> {
        let check = &self.job.spec().check;
        let ms = check.timeout_ms.max(ACTION_TIMEOUT_MS_MIN);
        let answer = self.call(TOOLS, "monitor", Timeout::unless_stopped(ms), ms, check.every_ms)?;
        ensure!(answer.is(&[SUCCESS, DEGRADED]), self.failure("monitor", &answer));
        Ok(())
    }

    /// True if the run has called `start`, and `stop` has not succeeded since.
    pub(super) fn is_started(&self) -> bool {
        self.cgroup().exists()
    }

    /// Stops the resource, if the run has started it.
    pub(super) fn stop(&self, timeout: Timeout) -> Result<()> {
        self.stop_within(timeout, self.job.order(|order| order.spec.stop_timeout_ms))
    }

    /// Repeats a stop that has failed, once the step's processes are killed.
    pub(super) fn stop_again(&self) -> Result<()> {
        let timeout = Timeout::firm(ACTION_TIMEOUT_MS_MIN);
        self.job.wait_empty(timeout, &self.cgroup())?;
        self.stop_within(timeout, ACTION_TIMEOUT_MS_MIN)
    }

    /// Calls `stop` outside the run, which is aborted. For the fence.
    pub(super) fn stop_aborted(&self) -> Result<()> {
        let name = self.agent.name();
        let said = child::in_memory("")?;
        let mut command = Command::new(self.path());
        command.arg("stop").envs(self.job.environment()).envs(self.variables(ACTION_TIMEOUT_MS_MIN, 0));
        command.env_remove("NOTIFY_SOCKET").current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(said.try_clone()?);
        let in_time = |age| child::check_timeout(&name, age, Duration::from_millis(ACTION_TIMEOUT_MS_MIN));
        let status = child::run(&mut command, OnGivingUp::KillGroup, in_time)
            .with_context(|| format!("{name} stop"))?;
        let said = child::read_output(said).unwrap_or_default();
        let answer = Answer { status, said: said.lines().map(String::from).collect() };
        ensure!(answer.is(&[SUCCESS, NOT_RUNNING]), self.failure("stop", &answer));
        Ok(())
    }

    fn stop_within(&self, timeout: Timeout, ms: u64) -> Result<()> {
        if self.is_started() {
            self.call_stop(timeout, ms)?;
            self.release()?;
        }
        Ok(())
    }

    fn call_stop(&self, timeout: Timeout, ms: u64) -> Result<()> {
        self.must(&self.group(), "stop", timeout, ms, &[SUCCESS, NOT_RUNNING])
    }

    /// Kills what the agent has left behind, and records that it needs no further `stop`.
    fn release(&self) -> Result<()> {
        let cgroup = self.cgroup();
        cgroup.kill()?;
        self.job.wait_empty(Timeout::firm(ACTION_TIMEOUT_MS_MIN), &cgroup)?;
        cgroup.remove();
        Ok(())
    }

    fn group(&self) -> String {
        format!("step{}", self.number)
    }

    fn cgroup(&self) -> Cgroup {
        self.job.cgroup.child(&self.group())
    }

    fn path(&self) -> String {
        format!("{OCF_ROOT}/resource.d/{}/{}", self.agent.provider, self.agent.kind)
    }

    /// The agent's environment. Agents read the two `CRM_meta` values, in milliseconds, although only Pacemaker defines
    /// them. An interval of 0 marks a `monitor` that expects a stopped resource.
    fn variables(&self, timeout_ms: u64, interval_ms: u64) -> Vec<(String, String)> {
        let OcfAgent { provider, kind, instance, parameters } = self.agent;
        let instance =
            instance.clone().unwrap_or_else(|| format!("{}-{}", base_name(self.job.name()), self.number));
        let own = [
            ("ROOT", OCF_ROOT.into()),
            ("RA_VERSION_MAJOR", "1".into()),
            ("RA_VERSION_MINOR", "1".into()),
            ("RESOURCE_INSTANCE", instance),
            ("RESOURCE_PROVIDER", provider.clone()),
            ("RESOURCE_TYPE", kind.clone()),
            ("EXIT_REASON_PREFIX", REASON_PREFIX.into()),
            ("RESKEY_CRM_meta_timeout", timeout_ms.to_string()),
            ("RESKEY_CRM_meta_interval", interval_ms.to_string()),
        ];
        let given = parameters.iter().map(|(name, value)| (format!("OCF_RESKEY_{name}"), value.clone()));
        own.into_iter().map(|(name, value)| (format!("OCF_{name}"), value)).chain(given).collect()
    }

    fn call(&self, group: &str, action: &str, timeout: Timeout, ms: u64, interval_ms: u64) -> Result<Answer> {
        let words = [self.path(), action.into()];
        let mut program = self.job.spawn_with(group, &words, &self.variables(ms, interval_ms))?;
        let status = self.job.wait(timeout, || Ok(program.status()));
        program.kill();
        let status = status.with_context(|| format!("{} {action}", self.agent.name()))?;
        Ok(Answer { status, said: if status.success() { Vec::new() } else { program.last_lines() } })
    }

    fn must(&self, group: &str, action: &str, timeout: Timeout, ms: u64, good: &[i32]) -> Result<()> {
        let answer = self.call(group, action, timeout, ms, 0)?;
        ensure!(answer.is(good), self.failure(action, &answer));
        Ok(())
    }

    fn failure(&self, action: &str, answer: &Answer) -> anyhow::Error {
        anyhow!("{} {action}: {}", self.agent.name(), answer.text())
    }
}

impl Answer {
    fn is(&self, codes: &[i32]) -> bool {
        self.status.code().is_some_and(|code| codes.contains(&code))
    }

    /// True if the agent cannot work with its parameters or on this machine, or if the shell could not run it.
    fn is_unusable(&self) -> bool {
        matches!(self.status.code(), Some(2..=6 | 126 | 127))
    }

    /// The meaning of the exit code, with the agent's own reason or else its last line.
    fn text(&self) -> String {
        let meaning = match self.status.code() {
            Some(2) => "invalid parameter",
            Some(3) => "not implemented",
            Some(4) => "not permitted",
            Some(5) => "not installed",
            Some(6) => "not configured",
            Some(NOT_RUNNING) => "not running",
            _ => "failed",
        };
        let reason = self.said.iter().rev().find_map(|line| line.strip_prefix(REASON_PREFIX));
        let said = reason.or_else(|| self.said.last().map(String::as_str));
        format!("{meaning} ({}){}", self.status, said.map(|line| format!("; {line}")).unwrap_or_default())
    }
}
