//! Stops the services of the volumes that are restored, and starts them again.

use anyhow::Result;
use blkrepl_api::services::{ServiceAction, ServiceState};
use blkrepl_api::{Refusal, StatusView, request};
use blkrepl_host::console;
use blkrepl_transfer::wait_unused;

use super::super::points::patiently;
use super::{Part, Restore};
use crate::commands::service::action;

impl Restore<'_> {
    /// The services on these volumes that no operator has stopped.
    pub(super) fn enabled_services(&self, status: &StatusView, volumes: &[String]) -> Result<Vec<String>> {
        let stopped = self.invocation.ask(&request::Intent {})?.stopped;
        let users = status
            .services
            .iter()
            .filter(|service| service.volumes.iter().any(|name| volumes.contains(name)));
        Ok(users.map(|service| service.name.clone()).filter(|name| !stopped.contains(name)).collect())
    }

    /// Stops services, and waits until they have left their volumes.
    pub(super) fn stop(&self, services: &[String]) -> Result<()> {
        if !self.args.confirm.is_dry_run() {
            for name in services.iter() {
                self.steer(name, &ServiceAction::Stop)?;
                console::err(format_args!("stopping service {name}"));
                let ended = action::wait(self.invocation, name, &ServiceAction::Stop, None);
                let all = action::all(self.invocation)?;
                let service = action::find(&all, name)?;
                if service.state != ServiceState::Stopped {
                    ended?;
                }
                service
                    .volumes
                    .iter()
                    .try_for_each(|volume| wait_unused(self.invocation, volume, self.interrupt))?;
            }
        }
        Ok(())
    }

    /// Lets the services start as soon as their volumes are whole. If they have to stay stopped, empties the list.
    pub(super) fn start(&self, services: &mut Vec<String>, parts: &[Part<'_>]) -> Result<()> {
        if !self.may_start(parts) {
            services.clear();
        }
        self.enable(services)
    }

    /// As [`Self::start`], whatever the flags say.
    pub(super) fn enable(&self, services: &[String]) -> Result<()> {
        for name in services {
            // The failures that the old content has caused would bar its nodes.
            let steered = [ServiceAction::Start, ServiceAction::Reset]
                .iter()
                .try_for_each(|action| self.steer(name, action));
            steered
                .map_err(|why| why.reworded(|why| format!("service {name} may still be stopped: {why}")))?;
        }
        Ok(())
    }

    /// No service starts by itself on a volume that lacks blocks.
    pub(super) fn may_start(&self, parts: &[Part<'_>]) -> bool {
        !self.args.stopped && !self.args.confirm.is_dry_run() && parts.iter().all(|part| part.loss.is_none())
    }

    /// Waits until a service runs, or Ctrl-C is pressed.
    pub(super) fn await_start(&self, name: &str) -> Result<String, Refusal> {
        self.interrupt.end().map_err(Refusal::failed)?;
        action::wait(self.invocation, name, &ServiceAction::Start, None)
    }

    /// A line for each service of the restored volumes that is not among the `starting` ones.
    pub(super) fn left_stopped(&self, parts: &[Part<'_>], starting: &[String]) -> Result<Vec<String>> {
        let mut all = action::all(self.invocation)?;
        all.retain(|service| parts.iter().any(|part| service.volumes.contains(&part.name)));
        all.retain(|service| service.state == ServiceState::Stopped && !starting.contains(&service.name));
        Ok(all
            .iter()
            .map(|it| format!("service {0} is stopped; `blkrepl service start {0}` starts it", it.name))
            .collect())
    }

    fn steer(&self, name: &str, action: &ServiceAction) -> Result<(), Refusal> {
        let request = request::Service { name: name.into(), action: action.clone() };
        patiently(self.interrupt, || self.invocation.ask(&request)).map(drop)
    }
}
