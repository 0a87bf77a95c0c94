//! Takes the steps of a plan, one after the other, with the requests that the single commands use.

use std::collections::BTreeSet;
use std::path::PathBuf;

use blkrepl_api::client::{self, ANSWER_TIMEOUT, time_to_create};
use blkrepl_api::health::listed;
use blkrepl_api::request::{ClientAdd, ClientRemove, ClientSet, VolumeCreate};
use blkrepl_api::security::ClientRole;
use blkrepl_api::services::{ServiceAction, ServiceState};
use blkrepl_api::{Done, Refusal, RefusalKind, Request, request};
use blkrepl_host::errors::with_next_step;
use blkrepl_host::signals::Grace;

use crate::commands::client::files;
use crate::commands::service::action;
use crate::run::Invocation;

#[derive(Debug)]
pub(super) enum Step {
    Create(VolumeCreate),
    /// A change of the named volume that is repeated until it is done.
    OnVolume(String, Request),
    /// Any other request that answers with a `Done`.
    Change(Request),
    /// Adds a client, and writes its files to the directory.
    AddClient(ClientAdd, PathBuf),
    /// Stops the services, and waits for that. Those in `back` are started again if a later step fails.
    Stop {
        services: Vec<String>,
        back: Vec<String>,
    },
    /// Starts the services, and waits for those in `awaited`.
    Start {
        services: Vec<String>,
        awaited: Vec<String>,
    },
}

impl Step {
    fn request(&self) -> Option<Request> {
        match self {
            Self::Create(request) => Some(request.clone().into()),
            Self::OnVolume(_, request) | Self::Change(request) => Some(request.clone()),
            Self::AddClient(request, _) => Some(request.clone().into()),
            Self::Stop { .. } | Self::Start { .. } => None,
        }
    }
}

/// For a command on another machine: fails unless its role may take every step, and moves the step to the end that
/// takes its own rights away. So the command is never denied half way. Only an operator gets as far as a plan.
pub(super) fn fit_to_client(steps: &mut [Step], name: &str) -> Result<(), Refusal> {
    let mut denied = BTreeSet::new();
    for request in steps.iter().filter_map(Step::request) {
        if request.check_role(name, ClientRole::Operator).is_err() {
            let fields = serde_json::to_value(&request).map_err(Refusal::failed)?;
            let words =
                ["op", "name", "volume", "pool", "client"].into_iter().filter_map(|key| fields[key].as_str());
            denied.insert(Vec::from_iter(words.take(2)).join(" ").replacen('_', " ", 1));
        }
    }
    if !denied.is_empty() {
        return Err(RefusalKind::Denied.with(format!(
            "the file needs changes that no role may make ({}); type the command on a node. Nothing was changed",
            listed(&Vec::from_iter(denied))
        )));
    }
    steps.sort_by_key(|step| match step {
        Step::Change(
            Request::ClientRemove(ClientRemove { client }) | Request::ClientSet(ClientSet { client, .. }),
        ) => client == name,
        _ => false,
    });
    Ok(())
}

/// Sends a dry run, and fails if the node refuses it.
pub(super) fn try_out(invocation: &Invocation, trial: &Request) -> Result<(), Refusal> {
    let answer = client::ask_as::<Done>(&invocation.socket, trial, ANSWER_TIMEOUT).map_err(Refusal::from);
    let options = match trial {
        Request::VolumeCreate(new) if !new.disks.is_empty() => {
            "; the options are those of `blkrepl volume create`"
        }
        Request::ReplicaAdd(new) if new.disk.is_some() => {
            "; the options are those of `blkrepl volume add-replica`"
        }
        _ => "",
    };
    answer.map(drop).map_err(|refusal| refusal.reworded(|why| format!("{why}\nnothing was changed{options}")))
}

/// Takes the steps until one fails. `tell` gets the result of each.
pub(super) fn take_all(invocation: &Invocation, steps: &[Step], tell: &dyn Fn(&str)) -> Result<(), Refusal> {
    let mut stopped: &[String] = &[];
    let mut grace = None;
    for (at, step) in steps.iter().enumerate() {
        if let Step::Stop { back, .. } = step
            && !back.is_empty()
        {
            stopped = back;
            // A lost terminal must not leave services down that were only to restart.
            grace = Some(
                Grace::begin().map_err(|error| Refusal::failed(format!("cannot handle signals: {error}")))?,
            );
        }
        if let Err(error) = take(invocation, step, tell) {
            let mut refusal =
                error.downcast().unwrap_or_else(|error| Refusal::failed(with_next_step(&error)));
            for name in stopped {
                if let Err(why) = send(invocation, name, ServiceAction::Start) {
                    refusal.text += &format!("\nservice {name} may still be stopped: {why}");
                }
            }
            refusal.text += "\nthe file is not fully applied; mend the cause, and repeat the command";
            return Err(refusal);
        }
        if let Step::Start { .. } = step {
            stopped = &[];
            if grace.take().is_some_and(Grace::end) && at + 1 < steps.len() {
                return Err(Refusal::failed(
                    "interrupted; the file is not fully applied, so repeat the command",
                ));
            }
        }
    }
    Ok(())
}

fn take(invocation: &Invocation, step: &Step, tell: &dyn Fn(&str)) -> anyhow::Result<()> {
    match step {
        Step::Create(request) => {
            let timeout = ANSWER_TIMEOUT + time_to_create(request.size) * 2;
            tell(&invocation.finish(&request.clone().into(), timeout, None)?.text);
        }
        Step::OnVolume(volume, request) => {
            tell(&invocation.finish(request, ANSWER_TIMEOUT, Some(volume))?.text)
        }
        Step::Change(request) => tell(&invocation.finish(request, ANSWER_TIMEOUT, None)?.text),
        Step::AddClient(request, dir) => {
            files::issue(invocation, request, !request.replace, dir, "--client-dir")?;
            tell(&format!(
                "wrote {}; move it to the machine of {}, and to no other",
                dir.display(),
                request.client
            ));
        }
        Step::Stop { services, .. } => steer(invocation, &ServiceAction::Stop, services, services, tell)?,
        Step::Start { services, awaited } => {
            steer(invocation, &ServiceAction::Start, services, awaited, tell)?
        }
    }
    Ok(())
}

fn send(invocation: &Invocation, name: &str, action: ServiceAction) -> Result<Done, Refusal> {
    invocation.ask(&request::Service { name: name.into(), action })
}

/// Starts or stops all `services` at once, and then waits for those in `awaited`.
fn steer(
    invocation: &Invocation,
    action: &ServiceAction,
    services: &[String],
    awaited: &[String],
    tell: &dyn Fn(&str),
) -> Result<(), Refusal> {
    let before = action::all(invocation)?;
    for name in services {
        let done = send(invocation, name, action.clone())?;
        if !awaited.contains(name) {
            tell(&done.text);
        }
    }
    for name in awaited {
        match action::wait(invocation, name, action, action::find(&before, name).ok()) {
            Ok(text) => tell(&text),
            Err(refusal) => {
                // A service that had to be stopped by force is stopped all the same.
                let state = action::find(&action::all(invocation)?, name)?.state;
                if *action != ServiceAction::Stop || state != ServiceState::Stopped {
                    return Err(refusal);
                }
                tell(&refusal.text);
            }
        }
    }
    Ok(())
}
