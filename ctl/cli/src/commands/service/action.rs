//! Looks services up, sends an action on a service to the node, and waits for its result.

use std::time::{Duration, Instant};

use blkrepl_api::services::{self, ServiceAction, ServiceState, ServiceView};
use blkrepl_api::{Refusal, RefusalKind, request};
use blkrepl_cluster::service::{ServiceSpec, base_name};
use blkrepl_host::progress::ProgressLine;
use clap::Args;
use serde_json::json;

use crate::run::Invocation;

/// Pause between two polls of a service that is waited for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of the wait while no service is starting, stopping or migrating. It is longer than a failover takes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before a waiting command begins to print progress.
const PROGRESS_DELAY: Duration = Duration::from_secs(3);
/// How long a service that runs on some of its nodes is awaited on the others, which may be down.
const INSTANCES_TIMEOUT: Duration = Duration::from_secs(3);

/// Names a service whose change takes a while.
#[derive(Debug, Args)]
pub(super) struct AwaitedArgs {
    /// Name of the service.
    name: String,
    /// Return as soon as the cluster has accepted the command.
    #[arg(long)]
    no_wait: bool,
}

impl AwaitedArgs {
    pub(super) fn send(&self, invocation: &Invocation, action: &ServiceAction) -> anyhow::Result<()> {
        send(invocation, &self.name, action, !self.no_wait)
    }
}

/// Sends an action and prints its result. With `waits`, the command fails unless the service reaches the requested
/// state.
pub(crate) fn send(
    invocation: &Invocation,
    name: &str,
    action: &ServiceAction,
    waits: bool,
) -> anyhow::Result<()> {
    let before = if waits { find(&all(invocation)?, name).ok().cloned() } else { None };
    let mut done = invocation.ask(&request::Service { name: name.into(), action: action.clone() })?;
    if waits {
        done.text = wait(invocation, name, action, before.as_ref())?;
    }
    invocation.print(&json!(done), || done.text)
}

pub(crate) fn all(invocation: &Invocation) -> Result<Vec<ServiceView>, Refusal> {
    invocation.ask(&request::Services {})
}

/// The service of that name. `NAME@NODE` stands for the service NAME if that runs on every node.
pub(crate) fn find<'a>(all: &'a [ServiceView], name: &str) -> Result<&'a ServiceView, Refusal> {
    all.iter()
        .find(|one| one.name == name || one.instances.is_some() && one.name == base_name(name))
        .ok_or_else(|| services::not_found(name, all.iter().map(|one| &one.name)))
}

/// The service's description. Fails for a caller who is not an operator: a description may hold passwords, so the node
/// withholds it.
pub(super) fn spec_of(service: &ServiceView) -> Result<&ServiceSpec, Refusal> {
    let text = "only an operator of this node may read the description of a service; ask as root";
    service.spec.as_ref().ok_or_else(|| RefusalKind::Denied.with(text))
}

fn failure_count(service: &ServiceView) -> u64 {
    service.failures.iter().map(|failures| u64::from(failures.count)).sum()
}

/// Waits for the result of an action. Gives up once no service in the cluster has been starting, stopping or migrating
/// for [`IDLE_TIMEOUT`]. Starts and stops have timeouts of their own.
pub(crate) fn wait(
    invocation: &Invocation,
    name: &str,
    action: &ServiceAction,
    before: Option<&ServiceView>,
) -> Result<String, Refusal> {
    use ServiceState as S;
    let (failures, ran) =
        before.map_or((0, false), |before| (failure_count(before), before.place().is_some()));
    let begun = Instant::now();
    let mut worked = Instant::now();
    let mut progress = ProgressLine::default();
    loop {
        let all = all(invocation)?;
        let service = find(&all, name)?;
        let node = service.place().unwrap_or_default();
        let has_failed = failure_count(service) > failures;
        let lacks_node = service.instances.iter().flatten().any(|one| one.state != S::Running);
        let last = service.history.first().map_or("", |run| &run.reason);
        let reason = service.reason.as_deref().unwrap_or(last);
        let was_forced = ran && service.history.first().is_some_and(|run| run.forced);
        match (service.state, action) {
            (S::Stopped, ServiceAction::Stop) if was_forced => {
                return Err(Refusal::failed(format!("service {name} is stopped, but by force: {last}")));
            }
            (S::Stopped, ServiceAction::Stop) => return Ok(format!("service {name} is stopped")),
            (S::Stopped, ServiceAction::Move(to)) => {
                return Ok(format!("service {name} is stopped, and starts on {to} next"));
            }
            // A mirror holds the service back.
            (S::Stopped, _) if service.reason.is_some() => {
                return Ok(format!("service {name} stays stopped, because {reason}"));
            }
            (S::Stopped, _) | (S::Running, ServiceAction::Stop) => {
                return Err(Refusal::failed(format!(
                    "service {name} is {}: another command changed it meanwhile",
                    service.word()
                )));
            }
            (S::Running, ServiceAction::Move(to)) if *to != node => {
                return Err(Refusal::failed(format!("service {name} runs on {node}, not on {to}: {last}")));
            }
            (S::Waiting, _) if service.maintenance => return Ok(service.sentence()),
            (S::Running, _) if lacks_node && has_failed => {
                return Err(Refusal::failed(format!(
                    "service {name} runs on {node}, but has failed elsewhere: {last}"
                )));
            }
            (S::Running, _) if lacks_node && worked.elapsed() < INSTANCES_TIMEOUT => {}
            (S::Running, _) if lacks_node => return Ok(format!("service {name} runs on {node}; {reason}")),
            (S::Running, ServiceAction::Move(_) | ServiceAction::Restart)
                if was_forced
                    && (*action == ServiceAction::Restart
                        || before.is_some_and(|b| b.node != service.node)) =>
            {
                return Ok(format!("service {name} runs on {node}. Its last run was ended by force: {last}"));
            }
            (S::Running, _) => return Ok(format!("service {name} runs on {node}")),
            (S::Failed, _) => {
                return Err(Refusal::failed(format!(
                    "service {name} is down: {reason}. Last failure: {last}"
                )));
            }
            (state, _) if has_failed && *action != ServiceAction::Stop => {
                let why = if state == S::Stopping { reason } else { last };
                return Err(Refusal::failed(format!(
                    "service {name} has failed: {why}. `blkrepl service show {name}` says what happens next"
                )));
            }
            _ => {}
        }
        if begun.elapsed() > PROGRESS_DELAY {
            progress.tell(&service.sentence());
        }
        if all.iter().any(|one| matches!(one.state, S::Starting | S::Stopping | S::Migrating)) {
            worked = Instant::now();
        } else if worked.elapsed() > IDLE_TIMEOUT {
            return Err(RefusalKind::Uncertain
                .with(format!("service {name} waits, and starts when it can: {reason}")));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
