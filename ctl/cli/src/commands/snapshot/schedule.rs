//! `blkrepl snapshot schedule`.

use blkrepl_api::snapshots::parse_volumes;
use blkrepl_api::{request, schedules};
use blkrepl_cluster::Retention;
use clap::Args;

use crate::commands::service::action;
use crate::help::examples;
use crate::run::Invocation;

/// Have the cluster take snapshots regularly, and delete the old ones.
///
/// The cluster takes one snapshot in each of the shortest periods of --keep. It deletes only snapshots that a schedule
/// has taken. A volume has one schedule; a new one replaces it. Without --keep or --off, the command lists schedules.
///
/// The units are s, min, h, d, w, mo and y. Days begin at midnight UTC, and weeks on Monday. Missed periods are not
/// made up for. A schedule reserves snapshot space if a volume has none.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Keep 24 hourly and 7 daily snapshots of two volumes", "blkrepl snapshot schedule vol0,data --keep 24x1h,7x1d"),
    ("List all schedules", "blkrepl snapshot schedule"),
    ("Remove the schedule, and keep its snapshots", "blkrepl snapshot schedule vol0,data --off"),
]))]
pub(crate) struct SnapshotScheduleArgs {
    /// The volumes, separated by commas. They are cut at one instant.
    #[arg(value_name = "VOLUMES", group = "subject")]
    volumes: Option<String>,
    /// In place of VOLUMES: the volumes that this service has at the time.
    #[arg(long, group = "subject")]
    service: Option<String>,
    /// How many snapshots to keep for which periods, such as 24x1h,7x1d,4x1w,12x1mo.
    #[arg(long, value_name = "RULES", requires = "subject")]
    keep: Option<Retention>,
    /// Freeze the volumes' service for each snapshot, as `snapshot create --freeze` does.
    #[arg(long, requires = "keep", conflicts_with = "off")]
    freeze: bool,
    /// Take the volumes out of their schedule. Their snapshots stay.
    #[arg(long, requires = "subject", conflicts_with = "keep")]
    off: bool,
}

impl SnapshotScheduleArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let mut volumes = self.volumes.as_deref().map(parse_volumes).transpose()?.unwrap_or_default();
        if let Some(keep) = self.keep.clone() {
            return invocation.change(&request::SnapshotSchedule {
                volumes,
                service: self.service.clone(),
                keep,
                freeze: self.freeze,
            });
        }
        if let Some(name) = &self.service {
            invocation.catch_up();
            volumes.clone_from(&action::find(&action::all(invocation)?, name)?.volumes);
        }
        if self.off {
            return invocation.change(&request::SnapshotUnschedule { volumes });
        }
        invocation.catch_up_or_warn();
        let all = invocation.ask(&request::SnapshotSchedules { volumes })?;
        invocation.print(&all, || schedules::list(&all))
    }
}
