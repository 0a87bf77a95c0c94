//! Snapshot schedules. The cluster state holds only what the operator has asked for; the volumes' catalogs say which
//! snapshots exist.

use std::collections::BTreeSet;

use blkrepl_core::types::VolumeId;
use serde::{Deserialize, Serialize};

use super::ClusterState;
use crate::level::Level;
use crate::refused::Refused;
use crate::retention::Retention;

/// The highest sum of the counts in a schedule's retention. The rest of a volume's 256 points is left to operators and
/// backups.
pub const SCHEDULED_MAX: usize = 240;
/// How long a snapshot may take, with hooks and a failover, before it counts as missing; in seconds.
const LATENESS_MAX: u64 = 300;

/// One snapshot of these volumes in each of the retention's shortest periods. A volume has at most one schedule.
///
/// A view finds a volume's schedule with [`ClusterState::schedule_of`], and raises a finding once the time is past
/// [`Self::overdue_at`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The service whose volumes the schedule follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The volumes, which are cut at one instant. Never empty.
    pub volumes: Vec<VolumeId>,
    /// Which of its snapshots are kept.
    pub keep: Retention,
    /// The volumes' services are frozen for each snapshot.
    pub freeze: bool,
    /// When the schedule was made or last changed, in seconds since 1970.
    pub since: u64,
}

/// A change of schedules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleOp {
    /// Add a schedule. It replaces the schedules whose volumes it all has.
    Set(Schedule),
    /// Take these volumes out of their schedules.
    Remove(Vec<VolumeId>),
}

impl Schedule {
    /// When a whole period has passed without a snapshot. `newest` is the time of the volume's newest point of the
    /// origin `Schedule`, if it has one.
    #[must_use]
    pub fn overdue_at(&self, newest: Option<u64>) -> u64 {
        newest.unwrap_or(0).max(self.since).saturating_add(self.keep.interval() + LATENESS_MAX)
    }

    /// Checks that a volume can hold all snapshots that `keep` keeps.
    ///
    /// # Errors
    /// It cannot.
    pub fn check_keep(keep: &Retention) -> Result<(), Refused> {
        match keep.kept_max() - 1 {
            ..=SCHEDULED_MAX => Ok(()),
            count => Err(Refused::Invalid(format!(
                "{keep} keeps up to {count} snapshots, and a schedule may keep {SCHEDULED_MAX}; lower the counts"
            ))),
        }
    }
}

impl ClusterState {
    /// The schedule that takes snapshots of a volume.
    #[must_use]
    pub fn schedule_of(&self, volume: VolumeId) -> Option<&Schedule> {
        self.schedules.iter().find(|schedule| schedule.volumes.contains(&volume))
    }

    /// The names of a schedule's volumes.
    #[must_use]
    pub fn scheduled_names(&self, schedule: &Schedule) -> Vec<String> {
        schedule.volumes.iter().filter_map(|id| Some(self.volumes.get(id)?.name.clone())).collect()
    }

    /// Checks that a schedule for `volumes` would not split the volumes of another schedule.
    ///
    /// # Errors
    /// It would.
    pub fn check_splits_no_schedule(&self, volumes: &[VolumeId]) -> Result<(), Refused> {
        let mut others = volumes.iter().filter_map(|id| self.schedule_of(*id));
        let Some(split) = others.find(|other| !other.volumes.iter().all(|id| volumes.contains(id))) else {
            return Ok(());
        };
        Err(Refused::Invalid(format!(
            "the volumes {0} have one schedule; name all of them, or first remove it with `blkrepl snapshot \
             schedule {0} --off`",
            self.scheduled_names(split).join(",")
        )))
    }

    /// Takes the volumes that no longer exist out of their schedules.
    pub(super) fn forget_gone_schedules(&mut self) {
        let volumes = &self.volumes;
        self.schedules.retain_mut(|schedule| {
            schedule.volumes.retain(|id| volumes.contains_key(id));
            !schedule.volumes.is_empty()
        });
    }

    pub(super) fn check_schedules(&self) -> Result<(), Refused> {
        let mut seen = BTreeSet::new();
        for schedule in &self.schedules {
            Schedule::check_keep(&schedule.keep)?;
            let is_sound = self.level >= Level::SNAPSHOTS
                && !schedule.volumes.is_empty()
                && schedule.volumes.iter().all(|id| self.volumes.contains_key(id) && seen.insert(*id));
            if !is_sound {
                return Err(Refused::Invalid("a schedule does not fit the level or the volumes".into()));
            }
        }
        Ok(())
    }
}
