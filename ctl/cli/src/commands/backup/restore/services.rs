//! Begins the job of a restore, stops the services of the volumes that are restored, and starts them again.

use anyhow::Result;
use blkrepl_api::health::quoted;
use blkrepl_api::services::{ServiceAction, ServiceState, ServiceView};
use blkrepl_api::verify::date;
use blkrepl_api::{Refusal, StatusView, VolumeView, request};
use blkrepl_host::console;
use blkrepl_transfer::outwait_client;

use super::super::points::patiently;
use super::super::{description, record};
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

    /// Fails if a service of the backup has left all the `volumes` that the parts would overwrite, as for restored
    /// copies. The restore would seem to succeed, and leave the service's data as it is.
    pub(super) fn check_still_used(
        &self,
        status: &StatusView,
        parts: &[Part<'_>],
        volumes: &[&VolumeView],
    ) -> Result<(), Refusal> {
        if self.args.volume.is_some() || self.args.names.is_some() || self.args.exactly {
            return Ok(());
        }
        let described = description::read(self.directory, self.backup).services;
        let is_restored = |name: &String| volumes.iter().any(|volume| volume.name == *name);
        let has_left = |service: &&ServiceView| {
            described.contains_key(&service.name)
                && !service.volumes.is_empty()
                && !service.volumes.iter().any(is_restored)
        };
        let Some(service) = status.services.iter().find(has_left) else { return Ok(()) };
        let copy_of = |part: &Part<'_>| {
            let is_copy = |name: &&String| {
                let fill = status.volume(name).and_then(|volume| volume.fill.as_ref());
                fill.is_some_and(|fill| fill.original.as_ref() == Some(&part.image.volume_id))
            };
            service.volumes.iter().find(is_copy).map(String::as_str)
        };
        let copies = parts.iter().map(copy_of).collect::<Option<Vec<_>>>();
        let former = Vec::from_iter(parts.iter().map(|part| &*part.image.volume)).join(",");
        Err(Refusal::invalid(format!(
            "{} is of {former}, but service {} uses {} now. To return the service to that backup, add --volume \
             {former} --as {}. To overwrite its former volumes instead, add --volume {former}",
            self.which(),
            service.name,
            service.volumes.join(","),
            copies.map_or_else(|| "NAMES".into(), |names| names.join(","))
        )))
    }

    /// The command that goes on with this restore. `--from` comes last, so a text that is cut short is no command.
    fn command(&self, parts: &[Part<'_>]) -> String {
        let args = self.args;
        let mut command = format!("restore --at {} --exactly", date(self.backup.time()));
        command.extend(args.volume.iter().map(|names| format!(" --volume {}", names.join(","))));
        if args.names.is_some() {
            let sources = Vec::from_iter(parts.iter().map(|part| &*part.image.volume));
            command.extend(args.volume.is_none().then(|| format!(" --volume {}", sources.join(","))));
        }
        command.extend(args.names.iter().map(|names| format!(" --as {}", names.join(","))));
        let flags = [
            (args.in_place, " --in-place"),
            (args.lost, " --lost"),
            (args.stopped, " --stopped"),
            (args.despite_damage, " --despite-damage"),
            (args.placement.if_missing, " --if-missing"),
        ];
        command.extend(flags.into_iter().filter_map(|(is_given, flag)| is_given.then_some(flag)));
        format!("{command} --from {}", quoted(&record::place(&args.from)))
    }

    /// Begins the job, stops services, and waits until they have left their volumes, unless those are `lost`. If this
    /// command is killed, the job starts the services again.
    pub(super) fn begin(&self, parts: &[Part<'_>], services: &[String], lost: &[&String]) -> Result<()> {
        if self.args.confirm.is_dry_run() {
            return Ok(());
        }
        let command = self.command(parts);
        let fills = parts.iter().map(|part| part.name.clone()).collect();
        let stops = if self.args.stopped { Vec::new() } else { services.to_vec() };
        self.job.tell("waits until the volumes are free");
        let is_recorded = self.job.begin(request::JobBegin { command, fills, stops, ..Default::default() });
        for name in services {
            if !is_recorded || self.args.stopped {
                self.steer(name, &ServiceAction::Stop)?;
            }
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
                .filter(|volume| !lost.contains(volume))
                .try_for_each(|volume| outwait_client(self.invocation, volume, self.interrupt))?;
        }
        Ok(())
    }

    /// Keeps the job from starting its services, because a volume lacks blocks. This has to come before that volume
    /// admits clients.
    pub(super) fn keep_stopped(&self) -> Result<()> {
        Ok(self.job.stopped().iter().try_for_each(|name| self.steer(name, &ServiceAction::Stop))?)
    }

    /// Lets the services start as soon as their volumes are whole. If they have to stay stopped, empties the list.
    pub(super) fn start(&self, services: &mut Vec<String>, parts: &[Part<'_>]) -> Result<()> {
        if !self.may_start(parts) {
            services.clear();
        }
        self.enable(services)
    }

    /// As [`Self::start`], whatever the flags say. The job starts those that it has stopped when it ends, because only
    /// the job knows whether an operator has stopped them since.
    pub(super) fn enable(&self, services: &[String]) -> Result<()> {
        let of_job = self.job.stopped();
        for name in services {
            let start = (!of_job.contains(name)).then_some(ServiceAction::Start);
            // The failures that the old content has caused would bar its nodes.
            let steered =
                start.iter().chain([&ServiceAction::Reset]).try_for_each(|action| self.steer(name, action));
            steered
                .map_err(|why| why.reworded(|why| format!("service {name} may still be stopped: {why}")))?;
        }
        Ok(())
    }

    /// Takes the services out of a list that an operator has stopped meanwhile.
    pub(super) fn drop_stopped(&self, services: &mut Vec<String>) -> Result<()> {
        let stopped = patiently(self.interrupt, || self.invocation.ask(&request::Intent {}))?.stopped;
        services.retain(|name| !stopped.contains(name));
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
