//! Backup plans: what the cluster backs up, where to, and how often. [`backups`](super::backups) has the results.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use blkrepl_core::types::VolumeId;
use serde::{Deserialize, Serialize};

use super::backups::{Failure, place_of};
use super::labels::Labels;
use super::plan_settings::DAY;
pub use super::plan_settings::{PlanSettings, backup_interval};
use super::services::every_node::base_name;
use super::{ClusterState, RATE_MIN, VolumeRecord};
use crate::level::Level;
use crate::refused::Mistake;
use crate::shared::Shared;

/// The most plans in a cluster.
pub const PLANS_MAX: usize = 256;
/// The seconds from one backup to the next, and from one check to the next.
pub const EVERY_S: RangeInclusive<u64> = 1..=366 * DAY;
/// The seconds from one check of a target to the next, unless a plan says otherwise.
pub const CHECK_INTERVAL_S: u64 = 7 * DAY;
/// The longest path of a plan's target, in bytes.
const TO_BYTES_MAX: usize = 512;

/// The backup plans of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plans {
    /// The plans.
    pub by_name: Shared<BTreeMap<String, BackupPlan>>,
    /// A volume without regular backups is a finding.
    pub are_required: bool,
}

/// One plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPlan {
    /// The service whose volumes the plan follows.
    pub service: Option<String>,
    /// The volumes, which are backed up at one instant. Empty exactly if the plan has `labels`.
    pub volumes: Vec<VolumeId>,
    /// The plan covers each volume that has all these labels.
    pub labels: Labels,
    /// Where to, how often, and what to keep.
    pub settings: PlanSettings,
    /// What the mark in the target says. A directory without it is not the target, whatever its path.
    pub mark: String,
    /// Why no node could work on the plan at its last turn.
    pub trouble: Option<Failure>,
    /// When an operator has agreed that the present rule removes backups without grace; `None` below
    /// [`Level::BRANCHES`](crate::Level::BRANCHES).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consent: Option<u64>,
    /// The names that the plan had before, oldest first. The backups of those names in its target are the plan's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<String>,
}

/// A change of plans.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlanOp {
    /// Add a plan, or replace the one of this name.
    Set(String, Box<BackupPlan>),
    /// Remove the plan of this name, if there is one.
    Remove(String),
    /// Set [`BackupPlan::trouble`].
    Trouble(String, Option<Failure>),
    /// Set [`Plans::are_required`].
    Require(bool),
    /// Give the plan of the first name the second name, and set it.
    Replace(String, String, Box<BackupPlan>),
}

impl Plans {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

impl PlanSettings {
    /// Checks what can be checked without the cluster.
    ///
    /// # Errors
    /// Names the wrong setting.
    pub fn check(&self) -> Result<(), Mistake> {
        let to = &self.to;
        let is_plain = to.starts_with('/') && *to == place_of(to) && to.split('/').all(|part| part != "..");
        if !is_plain || !(2..=TO_BYTES_MAX).contains(&to.len()) {
            let why = format!(
                "`to` must be a whole path of at most {TO_BYTES_MAX} bytes without '..', such as /mnt/backup/db"
            );
            return Err(Mistake::new(&["to"], why));
        }
        let is_out_of_range = |period: Option<u64>| period.is_some_and(|seconds| !EVERY_S.contains(&seconds));
        let times = [
            (&["every"], is_out_of_range(self.every_s)),
            (&["check_every"], is_out_of_range(self.check_every_s)),
            (&["at"], self.at_s >= DAY),
        ];
        if let Some((keys, _)) = times.into_iter().find(|(_, is_wrong)| *is_wrong) {
            return Err(Mistake::new(
                keys,
                "`every` and `check_every` lie between 1s and 366d, and `at` within a day",
            ));
        }
        if (1..RATE_MIN).contains(&self.rate) {
            let why = format!("`rate` is {} bytes a second; add a unit, such as 50MB", self.rate);
            return Err(Mistake::new(&["rate"], why));
        }
        Ok(())
    }
}

/// The directory of a volume in the target `to` of a plan by label. The volumes of a `service` share one directory.
/// `has_namesake` tells if a service of other covered volumes has the volume's name. No name has an `@`.
pub fn place_by_label(
    to: &str,
    volume: &str,
    service: Option<&str>,
    has_namesake: impl FnOnce() -> bool,
) -> String {
    match service {
        Some(service) => format!("{to}/{service}"),
        None if has_namesake() => format!("{to}/{volume}@volume"),
        None => format!("{to}/{volume}"),
    }
}

impl ClusterState {
    /// The directory to which a plan backs a volume up; `None` if it does not cover the volume. A plan with labels
    /// gives each service, and each other volume, a directory of its own.
    #[must_use]
    pub fn planned_place(&self, plan: &BackupPlan, volume: &VolumeRecord) -> Option<String> {
        volume.check_not_retired().ok()?;
        if plan.labels.is_empty() {
            return plan.volumes.contains(&volume.id).then(|| plan.settings.to.clone());
        }
        let is_covered = |volume: &VolumeRecord| {
            plan.labels.iter().all(|(key, value)| volume.labels.get(key) == Some(value))
        };
        let has_namesake = || {
            let service = self.services.named(&volume.name);
            self.level >= Level::BRANCHES
                && service.is_some_and(|(_, service)| self.volumes_of(service).any(is_covered))
        };
        is_covered(volume).then(|| {
            let mut services = self.services.by_name.iter();
            let user = services
                .find(|(_, service)| service.spec.volumes.iter().any(|used| used.name == volume.name));
            let service = user.map(|(service, _)| base_name(service));
            place_by_label(&plan.settings.to, &volume.name, service, has_namesake)
        })
    }

    /// The plans that cover no volume, by their names. Only a plan with labels can be one.
    pub fn empty_plans(&self) -> impl Iterator<Item = (&String, &BackupPlan)> {
        self.plans.by_name.iter().filter(|(_, plan)| {
            !plan.labels.is_empty()
                && self.volumes.values().all(|volume| self.planned_place(plan, volume).is_none())
        })
    }

    /// The directories of a plan, each with the volumes that are backed up there at one instant.
    #[must_use]
    pub fn planned_groups(&self, plan: &BackupPlan) -> BTreeMap<String, Vec<&VolumeRecord>> {
        let listed = plan.volumes.iter().filter_map(|id| self.volumes.get(id));
        let labelled = (!plan.labels.is_empty()).then(|| self.volumes.values());
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for volume in listed.chain(labelled.into_iter().flatten()) {
            if let Some(place) = self.planned_place(plan, volume) {
                groups.entry(place).or_default().push(volume);
            }
        }
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_once_in_each_interval_at_its_time_of_day() {
        // Friday, 16 February 2024, 00:00.
        const FRIDAY: u64 = 1_708_041_600;
        let plan = |keep: &str, every_s, at_s| PlanSettings {
            keep: keep.parse().ok(),
            every_s,
            at_s,
            ..Default::default()
        };
        let nightly = plan("12x1mo", None, 7200);
        assert_eq!(
            [7199, 7200].map(|time| nightly.last_due(FRIDAY + time)),
            [FRIDAY + 7200 - DAY, FRIDAY + 7200]
        );
        assert_eq!(plan("7x1d,24x1h", None, 600).last_due(FRIDAY + 9000), FRIDAY + 7800);
        assert_eq!(plan("", Some(7 * DAY), 0).last_due(FRIDAY), FRIDAY - 4 * DAY);
        assert_eq!(nightly.last_due(5), 0);
    }
}
