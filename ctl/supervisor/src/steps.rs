//! The steps of a service's `start`: units, commands and resource agents. Each command has a control group of its own.

use anyhow::{Context, Result, ensure};
use blkrepl_cluster::service::Step;

use crate::cgroup::Cgroup;
use crate::job::{Job, Program, Timeout};
use crate::ocf::Agent;
use crate::{step_name, unit};

/// The start steps of a run that have been launched.
#[derive(Default)]
pub(super) struct Steps(Vec<StartedStep>);

struct StartedStep {
    step: Step,
    /// The name of the step in a reason.
    name: String,
    cgroup: Cgroup,
    watched: Watched,
}

/// What has to keep running after a step has started.
enum Watched {
    Nothing,
    Daemon(Program),
    /// The step's control group, in which at least one background process of the command must stay alive.
    Group,
}

impl Steps {
    pub(super) fn start(&mut self, job: &Job, timeout: Timeout) -> Result<()> {
        for (number, step) in job.spec().start.iter().enumerate() {
            let group = format!("step{}", number + 1);
            let cgroup = job.cgroup.child(&group);
            let name = step_name::of(number + 1, step);
            self.0.push(StartedStep {
                step: step.clone(),
                name: name.clone(),
                cgroup: cgroup.clone(),
                watched: Watched::Nothing,
            });
            self.0[number].watched = match step {
                Step::Unit(unit) => unit::start(job, timeout, unit).map(|()| Watched::Nothing)?,
                Step::Ocf(agent) => {
                    Agent::new(job, agent, number).start(timeout).map(|()| Watched::Nothing)?
                }
                Step::Daemon(command) => Watched::Daemon(job.spawn(&group, &["sh", "-c", command])?),
                Step::Exec(command) => {
                    let mut program = job.spawn(&group, &["sh", "-c", command])?;
                    job.wait(timeout, || program.succeeded()).context(name)?;
                    if cgroup.is_populated() { Watched::Group } else { Watched::Nothing }
                }
            };
        }
        Ok(())
    }

    /// Checks that the steps still run. Fails if a daemon has exited, or if a command left background processes and all
    /// of them have exited.
    pub(super) fn run(&mut self) -> Result<()> {
        for StartedStep { name, cgroup, watched, .. } in &mut self.0 {
            match watched {
                Watched::Nothing => {}
                Watched::Daemon(program) => program.runs().with_context(|| name.clone())?,
                Watched::Group => ensure!(cgroup.is_populated(), "{name}: its processes have ended"),
            }
        }
        Ok(())
    }

    /// Stops the steps in reverse order, and kills those that exceed `timeout`. Returns a message about the first
    /// killed step.
    pub(super) fn stop(&self, job: &Job, timeout: Timeout) -> Result<Option<String>> {
        let mut killed = None;
        let is_begun = !self.0.is_empty() || job.spec().start.is_empty();
        if is_begun {
            for command in job.spec().stop.iter() {
                if let Err(error) = job.tool(timeout, &["sh", "-c", command]) {
                    tracing::warn!(service = job.name(), "{error:#}");
                }
            }
        }
        for (number, StartedStep { step, name, cgroup, .. }) in self.0.iter().enumerate().rev() {
            let stopped = match step {
                Step::Unit(unit) => unit::stop(job, timeout, unit),
                Step::Ocf(agent) => Agent::new(job, agent, number).stop(timeout),
                Step::Exec(_) | Step::Daemon(_) => {
                    cgroup.terminate();
                    job.wait_empty(timeout, cgroup)
                }
            };
            let Err(error) = stopped else { continue };
            job.unless_aborted(|| cgroup.kill())?;
            tracing::warn!(service = job.name(), "{name} is killed: {error:#}");
            match step {
                Step::Unit(unit) => unit::kill(&[unit])?,
                Step::Ocf(agent) => Agent::new(job, agent, number).stop_again()?,
                Step::Exec(_) | Step::Daemon(_) => {}
            }
            killed.get_or_insert_with(|| format!("{name} did not stop in order, and was killed"));
        }
        Ok(killed)
    }
}
