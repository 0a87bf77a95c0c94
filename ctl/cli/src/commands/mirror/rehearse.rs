//! `blkrepl mirror test`.

use anyhow::{Result, ensure};
use blkrepl_api::mirrors::{MirrorRole, MirrorView};
use blkrepl_api::snapshots::{Origin, PointName};
use blkrepl_api::verify::date;
use blkrepl_api::{Done, Refusal, RefusalKind, render, request};
use blkrepl_host::config::check_name;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{points_of, retold};
use clap::Args;

use super::wait::find;
use crate::commands::volume::clone;
use crate::commands::volume::placement::PlacementArgs;
use crate::help::examples;
use crate::run::{Invocation, OwnJob};

/// The snapshot that holds the recovery point while it is copied.
const HELD: &str = "mirror-test";

/// Rehearse a disaster at the standby: copy the recovery point into new, writable volumes.
///
/// The mirror goes on meanwhile. The copies are ordinary volumes, with the flags of `volume create`; delete them when
/// the rehearsal is over.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("Make the volumes db-test and wal-test", "blkrepl mirror test shop")]))]
pub(crate) struct MirrorTestArgs {
    /// Name of the mirror.
    mirror: String,
    /// What is appended to the names of the volumes.
    #[arg(long, value_name = "TEXT", default_value = "-test", allow_hyphen_values = true)]
    suffix: String,
    #[command(flatten)]
    placement: PlacementArgs,
}

impl MirrorTestArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        let view = find(invocation, &self.mirror)?;
        ensure!(
            matches!(view.role, MirrorRole::Standby | MirrorRole::HandedOver),
            "this site is not the standby of mirror {}; a rehearsal is typed at the standby",
            view.name
        );
        let names: Vec<String> =
            view.volumes.iter().map(|volume| format!("{volume}{}", self.suffix)).collect();
        for name in &names {
            check_name(name).map_err(Refusal::invalid)?;
            let text = format!("a volume named {name} exists; delete it, or choose another --suffix");
            ensure!(
                self.placement.if_missing || invocation.volume(name).is_err(),
                RefusalKind::Exists.with(text)
            );
        }
        let job = OwnJob::new(invocation)?;
        let snapshot = Some(PointName { volumes: view.volumes.clone(), name: HELD.into() }.to_string());
        job.tell("waits for the copies");
        job.begin(request::JobBegin {
            command: format!("mirror test {}", view.name),
            fills: names.clone(),
            snapshot,
            ..Default::default()
        });
        let time = job.end(self.rehearse(invocation, &view, &names, job.interrupt()))?;
        let done = Done::of_cluster(format!(
            "the writable volumes {} hold the state of {}; delete them afterwards with `blkrepl volume delete`",
            names.join(", "),
            date(time)
        ));
        invocation.print(&done, || render::done(&done))
    }

    /// Makes the copies. Returns the time of their content.
    fn rehearse(
        &self,
        invocation: &Invocation,
        view: &MirrorView,
        names: &[String],
        interrupt: &Interrupt,
    ) -> Result<u64> {
        let new =
            Vec::from_iter(names.iter().map(String::as_str).filter(|name| invocation.volume(name).is_err()));
        let (snapshot, time) = hold(invocation, view)?;
        // All copies begin at once, so that the nodes can finish them without this command.
        let mut begun = Vec::new();
        let mut copied = view.volumes.iter().zip(names).try_for_each(|(volume, name)| {
            let request = self.placement.request(name, 0);
            let from = format!("{volume}@{snapshot}");
            clone::begin(invocation, &self.placement, request, &from, interrupt).map(|copy| begun.push(copy))
        });
        let give_up = Interrupt::default();
        give_up.set();
        for copy in begun {
            let ended = copy.wait(invocation, if copied.is_ok() { interrupt } else { &give_up });
            copied = copied.and(ended.map(drop));
        }
        let released = release(invocation, view);
        let made = Vec::from_iter(new.into_iter().filter(|name| invocation.volume(name).is_ok()));
        copied.and(released).map_err(|error| match made[..] {
            [] => error,
            _ => {
                retold(&error, |why| format!("{why}. Delete the copies that were made: {}", made.join(", ")))
            }
        })?;
        Ok(time)
    }
}

/// Keeps the recovery point from being replaced by the next. Returns the name of its snapshot, and its time.
fn hold(invocation: &Invocation, view: &MirrorView) -> Result<(String, u64)> {
    release(invocation, view)?;
    let wanted =
        request::SnapshotCreate { volumes: view.volumes.clone(), name: HELD.into(), ..Default::default() };
    let held = invocation.ask(&wanted);
    // An operator or a schedule may keep that point already.
    let recovery = find(invocation, &view.name)?.recovery.and_then(|recovery| recovery.snapshot);
    let points = points_of(invocation, &view.volumes[0])?.points;
    let kept = points
        .iter()
        .rfind(|point| point.origin != Origin::Mirror && (point.name == HELD || Some(point.id) == recovery));
    match (kept, held) {
        (Some(point), _) => Ok((point.name.clone(), point.time)),
        (None, Err(refusal)) => Err(refusal.into()),
        (None, Ok(_)) => anyhow::bail!("another rehearsal has begun meanwhile"),
    }
}

/// Deletes the snapshot of this rehearsal, or of one that was killed, unless the nodes still copy from it.
fn release(invocation: &Invocation, view: &MirrorView) -> Result<()> {
    let request =
        request::SnapshotDelete { volumes: view.volumes.clone(), name: HELD.into(), ..Default::default() };
    match invocation.ask(&request) {
        Err(refusal) if !matches!(refusal.kind, RefusalKind::NotFound | RefusalKind::InUse) => {
            Err(refusal.into())
        }
        _ => Ok(()),
    }
}
