//! `blkrepl mirror test`.

use anyhow::{Context, Result, ensure};
use blkrepl_api::mirrors::{MirrorRole, MirrorView};
use blkrepl_api::snapshots::{Origin, PointName};
use blkrepl_api::verify::date;
use blkrepl_api::{Done, Refusal, RefusalKind, render, request};
use blkrepl_host::config::check_name;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{points_of, retold};
use clap::Args;

use super::wait::find;
use crate::commands::volume::from_snapshot::copy;
use crate::commands::volume::placement::PlacementArgs;
use crate::help::examples;
use crate::run::Invocation;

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
        let interrupt = Interrupt::install().context("cannot handle signals")?;
        let (snapshot, time) = hold(invocation, &view)?;
        let copied = view.volumes.iter().zip(&names).try_for_each(|(volume, name)| {
            let from = PointName { volumes: vec![volume.clone()], name: snapshot.clone() };
            copy(invocation, name, &self.placement, &from, &interrupt).map(drop)
        });
        let released = release(invocation, &view);
        let made =
            Vec::from_iter(names.iter().map(String::as_str).filter(|name| invocation.volume(name).is_ok()));
        copied.and(released).map_err(|error| match made[..] {
            [] => error,
            _ => {
                retold(&error, |why| format!("{why}. Delete the copies that were made: {}", made.join(", ")))
            }
        })?;
        let done = Done::of_cluster(format!(
            "the writable volumes {} hold the state of {}; delete them afterwards with `blkrepl volume delete`",
            names.join(", "),
            date(time)
        ));
        invocation.print(&done, || render::done(&done))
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

/// Deletes the snapshot of this rehearsal, or of one that was killed.
fn release(invocation: &Invocation, view: &MirrorView) -> Result<()> {
    let request =
        request::SnapshotDelete { volumes: view.volumes.clone(), name: HELD.into(), ..Default::default() };
    match invocation.ask(&request) {
        Err(refusal) if refusal.kind != RefusalKind::NotFound => Err(refusal.into()),
        _ => Ok(()),
    }
}
