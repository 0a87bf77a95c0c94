//! Takes the steps of a plan, one after the other, with the requests that the single commands use.

use std::path::PathBuf;

use blkrepl_api::client::{self, ANSWER_TIMEOUT, time_to_create};
use blkrepl_api::request::{ClientAdd, VolumeCreate};
use blkrepl_api::services::{ServiceAction, ServiceState};
use blkrepl_api::{Done, Refusal, Request, request};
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

/// Sends a dry run, and fails if the node refuses it.
pub(super) fn try_out(invocation: &Invocation, trial: &Request) -> Result<(), Refusal> {
    let answer = client::ask_as::<Done>(&invocation.socket, trial, ANSWER_TIMEOUT).map_err(Refusal::from);
    answer.map(drop).map_err(|refusal| refusal.reworded(|why| format!("{why}\nnothing was changed")))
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
