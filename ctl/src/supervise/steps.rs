//! The steps of a service's `start`: units and commands. Each command has a control group of its own.

use anyhow::{Context, Result, ensure};
use blkrepl_engine::control::service::Step;

use super::cgroup::Cgroup;
use super::job::{Job, Limit, Program};
use super::unit;

/// The steps that were begun.
#[derive(Default)]
pub(super) struct Steps(Vec<Begun>);

struct Begun {
    step: Step,
    cgroup: Cgroup,
    watched: Watched,
}

/// What has to stay of a step.
enum Watched {
    Nothing,
    Daemon(Program),
    /// Any of the processes that a command left.
    Group,
}

impl Steps {
    pub(super) fn start(&mut self, job: &Job, limit: Limit) -> Result<()> {
        for (number, step) in job.spec().start.iter().enumerate() {
            let group = format!("step{}", number + 1);
            let cgroup = job.cgroup.child(&group);
            self.0.push(Begun { step: step.clone(), cgroup: cgroup.clone(), watched: Watched::Nothing });
            self.0[number].watched = match step {
                Step::Unit(unit) => unit::start(job, limit, unit).map(|()| Watched::Nothing)?,
                Step::Daemon(command) => Watched::Daemon(job.spawn(&group, &["sh", "-c", command])?),
                Step::Exec(command) => {
                    let mut program = job.spawn(&group, &["sh", "-c", command])?;
                    job.wait(limit, || program.succeeded()).with_context(|| label(step))?;
                    if cgroup.is_populated() { Watched::Group } else { Watched::Nothing }
                }
            };
        }
        Ok(())
    }

    /// Fails if a command's processes have ended.
    pub(super) fn run(&mut self) -> Result<()> {
        for Begun { step, cgroup, watched } in &mut self.0 {
            match watched {
                Watched::Nothing => {}
                Watched::Daemon(program) => program.runs().with_context(|| label(step))?,
                Watched::Group => ensure!(cgroup.is_populated(), "{}: its processes have ended", label(step)),
            }
        }
        Ok(())
    }

    /// Stops them backwards. What takes longer than `limit` is killed; says so of the first.
    pub(super) fn stop(&self, job: &Job, limit: Limit) -> Result<Option<String>> {
        let mut killed = None;
        let is_begun = !self.0.is_empty() || job.spec().start.is_empty();
        for command in job.spec().stop.iter().filter(|_| is_begun) {
            if let Err(error) = job.tool(limit, &["sh", "-c", command]) {
                tracing::warn!(service = job.name(), "{error:#}");
            }
        }
        for Begun { step, cgroup, .. } in self.0.iter().rev() {
            let stopped = match step {
                Step::Unit(unit) => unit::stop(job, limit, unit),
                Step::Exec(_) | Step::Daemon(_) => {
                    cgroup.terminate();
                    job.wait_empty(limit, cgroup)
                }
            };
            let Err(error) = stopped else { continue };
            job.unless_aborted(|| cgroup.kill())?;
            tracing::warn!(service = job.name(), "{} is killed: {error:#}", label(step));
            if let Step::Unit(unit) = step {
                unit::kill(&[unit])?;
            }
            killed.get_or_insert_with(|| format!("{} did not stop in order, and was killed", label(step)));
        }
        Ok(killed)
    }
}

/// A step in a reason, which others may read: its program without the arguments.
fn label(step: &Step) -> String {
    step.to_string().split([' ', '=', '\n']).next().unwrap_or_default().into()
}
