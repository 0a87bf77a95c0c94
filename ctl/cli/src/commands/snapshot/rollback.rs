//! `blkrepl snapshot rollback`.

use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::snapshots::{PointName, text};
use blkrepl_api::{Done, Refusal, RefusalKind, VolumeView, render, request};
use blkrepl_host::console;
use blkrepl_host::progress::ProgressLine;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::outwait_restore;
use clap::Args;

use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};

/// Pause between two looks at the progress: initial value and maximum.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));

/// Return a volume to a snapshot, and discard what was written since.
///
/// The volume must not be in use, and admits no client until the rollback has ended. The cluster finishes a rollback
/// by itself, also after a crash or Ctrl-C; repeat the command to wait for it. Newer snapshots stay, as far as the
/// snapshot space has room for them.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("See what a rollback would discard", "blkrepl snapshot rollback vol0@before-upgrade --dry-run"),
    ("Return two volumes to one instant without asking", "blkrepl snapshot rollback vol0,data@monday --yes"),
]))]
pub(crate) struct SnapshotRollbackArgs {
    /// The volumes, separated by commas, and the name of the snapshot.
    #[arg(value_name = "VOLUMES@NAME")]
    point: PointName,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl SnapshotRollbackArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let PointName { volumes, name } = &self.point;
        // Health advises this command after a restore has died.
        let found = volumes.iter().filter_map(|volume| invocation.volume_by_name_or_id(volume).ok());
        for volume in found.filter(|volume| volume.unfinished().is_some()) {
            let _the_node_refuses = outwait_restore(invocation, &volume, &Interrupt::default());
        }
        let request = self.confirm.confirmed(invocation, |dry_run| request::SnapshotRollback {
            volumes: volumes.clone(),
            name: name.clone(),
            dry_run,
        })?;
        let mut done = invocation.ask(&request)?;
        if !request.dry_run {
            console::err(&done.text);
            for volume in volumes {
                self.wait_for_end(invocation, volume)?;
            }
            for volume in volumes {
                check_complete(invocation, volume)?;
            }
            let subject = if volumes.len() == 1 { "volume" } else { "volumes" };
            done = Done { text: format!("rolled {subject} {} back to {name}", volumes.join(", ")), ..done };
        }
        invocation.print(&done, || render::done(&done))
    }

    fn wait_for_end(&self, invocation: &Invocation, volume: &str) -> Result<(), Refusal> {
        let mut progress = ProgressLine::default();
        let mut pause = POLL_INTERVAL.0;
        loop {
            let snapshots = invocation.snapshots(volume).map_err(|why| {
                RefusalKind::Uncertain.with(format!(
                    "the rollback has begun, but its end is not known: {why}. It goes on when the volume is served; \
                     `blkrepl snapshot list {volume}` shows it"
                ))
            })?;
            match &snapshots.rollback {
                Some(rollback) if rollback.is_stuck => {
                    return Err(Refusal::failed(text::rollback(volume, rollback)));
                }
                // A short rollback needs no progress.
                Some(_) if pause < POLL_INTERVAL.1 => {}
                Some(rollback) => progress.tell(&text::rollback(volume, rollback)),
                None if snapshots.point(&self.point.name).is_ok() => return Ok(()),
                None => {
                    return Err(RefusalKind::Uncertain.with(format!(
                        "{volume}@{} is gone, so the rollback may not have ended; see `blkrepl events`",
                        self.point.name
                    )));
                }
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(POLL_INTERVAL.1);
        }
    }
}

/// Fails if the volume's last rollback has left out a part of the snapshot. Only the primary's events tell that.
fn check_complete(invocation: &Invocation, volume: &str) -> Result<(), Refusal> {
    let VolumeView { name, primary, .. } = invocation.volume_by_name_or_id(volume)?;
    let events =
        primary.and_then(|node| invocation.ask(&request::EventsOf { node }).ok()).unwrap_or_default();
    let ends = [EventKind::RolledBack, EventKind::RollbackIncomplete];
    match events.iter().rfind(|event| event.volume.as_ref() == Some(&name) && ends.contains(&event.kind)) {
        Some(end) if end.kind == EventKind::RollbackIncomplete => {
            Err(Refusal::failed(format!("volume {name}: {}", end.text)))
        }
        _ => Ok(()),
    }
}
