//! Snapshot schedules, as `snapshot schedule` shows them.

use blkrepl_cluster::{ClusterState, Retention};
use serde::{Deserialize, Serialize};

use crate::table::table;

/// One schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ScheduleView {
    /// The service whose volumes it follows; absent if it names volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Names of its volumes.
    pub volumes: Vec<String>,
    /// Which snapshots are kept.
    pub keep: Retention,
    /// The volumes' services are frozen for each snapshot.
    pub freeze: bool,
    /// When the schedule was made or last changed, in seconds since 1970.
    pub since: u64,
}

impl ScheduleView {
    /// All schedules, sorted by their volumes.
    pub fn all(state: &ClusterState) -> Vec<Self> {
        let views = state.schedules.iter().map(|schedule| Self {
            service: schedule.service.clone(),
            volumes: state.scheduled_names(schedule),
            keep: schedule.keep.clone(),
            freeze: schedule.freeze && can_freeze(state, &state.scheduled_names(schedule)),
            since: schedule.since,
        });
        let mut all: Vec<_> = views.collect();
        all.sort_by(|a, b| a.volumes.cmp(&b.volumes));
        all
    }
}

/// Whether services use all these volumes. A schedule or a plan outlives its service, but freezes nothing then.
pub(crate) fn can_freeze<'a>(state: &ClusterState, names: impl IntoIterator<Item = &'a String>) -> bool {
    let used = || state.services.by_name.values().flat_map(|service| &service.spec.volumes);
    names.into_iter().all(|name| used().any(|used| used.name == *name))
}

/// The schedules as a table.
pub fn list(schedules: &[ScheduleView]) -> String {
    if schedules.is_empty() {
        return "There is no schedule; `blkrepl snapshot schedule VOLUME --keep 24x1h,7x1d` makes one.\n"
            .into();
    }
    let row = |one: &ScheduleView| {
        let freeze = if one.freeze { "yes" } else { "no" };
        let service = one.service.as_ref().map(|name| format!(" (service {name})")).unwrap_or_default();
        vec![one.volumes.join(",") + &service, one.keep.interval_text(), one.keep.to_string(), freeze.into()]
    };
    table(&["VOLUMES", "EVERY", "KEEP", "FREEZE"], &schedules.iter().map(row).collect::<Vec<_>>())
}
