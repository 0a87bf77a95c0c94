//! `blkrepl service`: the operator's commands about services, and the wait for their results.

mod args;
pub mod file;

pub use args::ServiceCommand;

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::admin::client::{self, ANSWER_TIMEOUT};
use crate::admin::services::{self, ServiceAction, ServiceState, ServiceView};
use crate::admin::{Done, Refusal, RefusalKind, Request};

/// Pause between two looks at a service that is waited for.
const POLL: Duration = Duration::from_millis(100);
/// How long a service is waited for while no node works on any: longer than a failover takes.
const IDLE_LIMIT: Duration = Duration::from_secs(15);

/// Carries a command out. Returns what to print: as JSON, and as text.
///
/// # Errors
/// It was refused, or the service did not get where it should.
pub fn run(socket: &Path, command: &ServiceCommand) -> Result<(Value, String), Refusal> {
    use ServiceCommand as C;
    let (name, action, waits) = match command {
        C::List => return all(socket).map(|all| (json!(all), services::list(&all))),
        C::Show(args) => return find(&all(socket)?, &args.name).map(|one| (json!(one), services::show(one))),
        C::Create { service, spec, stopped } => (
            &service.name,
            ServiceAction::Create { spec: spec.read()?, stopped: *stopped },
            !service.no_wait && !stopped,
        ),
        C::Update { service, spec } => (&service.name, ServiceAction::Update(spec.read()?), false),
        C::Delete(args) => (&args.name, ServiceAction::Delete, false),
        C::Start(args) => (&args.name, ServiceAction::Start, !args.no_wait),
        C::Stop(args) => (&args.name, ServiceAction::Stop, !args.no_wait),
        C::Move { service, to } => (&service.name, ServiceAction::Move(to.clone()), !service.no_wait),
        C::Pause(args) => (&args.name, ServiceAction::Pause, false),
        C::Resume(args) => (&args.name, ServiceAction::Resume, false),
        C::Reset(args) => (&args.name, ServiceAction::Reset, false),
    };
    let before = if waits { find(&all(socket)?, name).ok().cloned() } else { None };
    let request = Request::Service { name: name.clone(), action: action.clone() };
    let mut done: Done = client::ask(socket, &request, ANSWER_TIMEOUT)?;
    if waits {
        done.text = wait(socket, name, &action, before.as_ref())?;
    }
    Ok((json!(done), done.text))
}

fn all(socket: &Path) -> Result<Vec<ServiceView>, Refusal> {
    Ok(client::ask(socket, &Request::Services {}, ANSWER_TIMEOUT)?)
}

fn find<'a>(all: &'a [ServiceView], name: &str) -> Result<&'a ServiceView, Refusal> {
    all.iter()
        .find(|one| one.name == name)
        .ok_or_else(|| services::not_found(name, all.iter().map(|one| &one.name)))
}

fn failure_count(service: &ServiceView) -> u64 {
    service.failures.iter().map(|failures| u64::from(failures.count)).sum()
}

/// Waits for the result of an action. Starts and stops have limits of their own.
fn wait(
    socket: &Path,
    name: &str,
    action: &ServiceAction,
    before: Option<&ServiceView>,
) -> Result<String, Refusal> {
    use ServiceState as S;
    let (failures, ran) = before.map_or((0, false), |before| (failure_count(before), before.node.is_some()));
    let mut worked = Instant::now();
    loop {
        let all = all(socket)?;
        let service = find(&all, name)?;
        let node = service.node.as_deref().unwrap_or_default();
        let last = service.history.first().map_or("", |run| &run.reason);
        let reason = service.reason.as_deref().unwrap_or(last);
        let was_forced = ran && service.history.first().is_some_and(|run| run.forced);
        match (service.state, action) {
            (S::Stopped, ServiceAction::Stop) if was_forced => {
                return Err(format!("service {name} is stopped, but by force: {last}").into());
            }
            (S::Stopped, ServiceAction::Stop) => return Ok(format!("service {name} is stopped")),
            (S::Stopped, ServiceAction::Move(to)) => {
                return Ok(format!("service {name} is stopped, and starts on {to} next"));
            }
            (S::Stopped, _) | (S::Running, ServiceAction::Stop) => {
                return Err(
                    format!("service {name} is {}: another command came between", service.word()).into()
                );
            }
            (S::Running, ServiceAction::Move(to)) if to != node => {
                return Err(format!("service {name} runs on {node}, not on {to}: {last}").into());
            }
            (S::Running, ServiceAction::Move(_))
                if was_forced && before.is_some_and(|b| b.node != service.node) =>
            {
                return Ok(format!("service {name} runs on {node}. Its last run was ended by force: {last}"));
            }
            (S::Running, _) => return Ok(format!("service {name} runs on {node}")),
            (S::Failed, _) => {
                return Err(format!("service {name} is down: {reason}. Last failure: {last}").into());
            }
            (state, _) if failure_count(service) > failures && *action != ServiceAction::Stop => {
                let why = if state == S::Stopping { reason } else { last };
                return Err(format!(
                    "service {name} has failed: {why}. `blkrepl service show {name}` says how it goes on"
                )
                .into());
            }
            _ => {}
        }
        if all.iter().any(|one| matches!(one.state, S::Starting | S::Stopping | S::Migrating)) {
            worked = Instant::now();
        } else if worked.elapsed() > IDLE_LIMIT {
            return Err(RefusalKind::Uncertain
                .with(format!("service {name} waits, and starts when it can: {reason}")));
        }
        std::thread::sleep(POLL);
    }
}
