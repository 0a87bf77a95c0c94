//! Protection that was there and is gone. Plans, schedules and mirrors belong to a volume's id and to one site, so a
//! volume that takes the place of another has none of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use blkrepl_core::types::VolumeId;
use serde::{Deserialize, Serialize};

use super::labels::Labels;
use super::plan_settings::PlanSettings;
use super::services::record::short_line;
use super::{ClusterState, VolumeRecord};
use crate::level::Level;
use crate::listing::listed;
use crate::shared::Shared;

/// The most vacant places that are remembered.
const VACANT_MAX: usize = 256;

/// One kind of protection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Guard {
    /// A plan or a timer backs the volume up.
    Backups,
    /// A schedule takes snapshots.
    Schedule,
    /// A mirror keeps a copy at another site.
    Mirror,
    /// Only some hosts may write.
    Grants,
    /// Several plans back the volume up.
    MoreBackups,
    /// A plan backs the volume up at one instant with others. Its words are the plan's name.
    Group,
    /// The cluster rebuilds its lost copies.
    Repair,
}

/// What a volume has or had of one kind of protection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Had {
    /// In words, such as "the backup plan db".
    pub words: String,
    /// Its settings, if they are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<Former>,
}

/// The settings that bring a protection back as it was.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Former {
    /// Those of a backup plan.
    Plan(FormerPlan),
    /// Those of each of several backup plans.
    Plans(Vec<FormerPlan>),
    /// Those of a snapshot schedule.
    Schedule {
        /// Its rule.
        keep: String,
        /// The names of its other volumes.
        with: Vec<String>,
    },
    /// The seconds of `--restore-after`.
    Repair(u64),
}

/// A backup plan as it was.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FormerPlan {
    /// Its name; empty if it is the far site's.
    pub name: String,
    /// The labels of the volumes that it covers; none if it names its volumes.
    pub labels: Labels,
    /// Its other settings.
    pub settings: Box<PlanSettings>,
}

impl FormerPlan {
    /// The settings of the plan with this name.
    #[must_use]
    pub fn new(name: &str, labels: &Labels, settings: &PlanSettings) -> Self {
        Self { name: name.into(), labels: labels.clone(), settings: Box::new(settings.clone()) }
    }
}

impl Former {
    /// The settings of the plan with this name.
    #[must_use]
    pub fn of_plan(name: &str, labels: &Labels, settings: &PlanSettings) -> Self {
        Self::Plan(FormerPlan::new(name, labels, settings))
    }
}

/// Some kinds of protection.
pub type Guards = BTreeMap<Guard, Had>;

impl From<String> for Had {
    fn from(words: String) -> Self {
        Self { words, former: None }
    }
}

impl Had {
    /// The other volumes that are protected at the same instant.
    fn with(&self) -> &[String] {
        if let Some(Former::Schedule { with, .. }) = &self.former { with } else { &[] }
    }
}

/// What [`Guard::MoreBackups`] has for these plans; `None` unless they are several.
#[must_use]
pub fn more_backups(plans: Vec<FormerPlan>) -> Option<Had> {
    let words = format!(
        "backups by several plans ({})",
        listed(&Vec::from_iter(plans.iter().map(|plan| &plan.name)))
    );
    (plans.len() > 1).then_some(Had { words, former: Some(Former::Plans(plans)) })
}

/// What a volume was known by.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Place {
    Name(String),
    Service(String),
}

/// What the cluster remembers of protection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// What each volume lacks that its predecessor had, until it has that again or an operator accepts the loss.
    pub lost: Shared<BTreeMap<VolumeId, Guards>>,
    /// The names and services that protected volumes have left, oldest first.
    vacant: Shared<VecDeque<(Place, Guards)>>,
    /// The names that volumes with backups have left, oldest first.
    #[serde(default)]
    former_names: Shared<VecDeque<(String, VolumeId)>>,
}

impl Protection {
    pub(super) fn is_unused(&self) -> bool {
        self.lost.is_empty() && self.vacant.is_empty() && self.former_names.is_empty()
    }

    /// Notes that a volume with backups has been deleted or renamed.
    pub(crate) fn free_name(&mut self, name: String, volume: VolumeId) {
        if self.former_names.len() >= VACANT_MAX {
            self.former_names.pop_front();
        }
        self.former_names.push_back((name, volume));
    }

    /// The volumes with backups that have had this name before.
    pub fn predecessors(&self, name: &str) -> impl Iterator<Item = VolumeId> {
        self.former_names.iter().filter(move |(former, _)| former == name).map(|(_, volume)| *volume)
    }

    /// Notes that a volume with these `guards` has left a place.
    pub(crate) fn vacate(&mut self, place: Place, guards: Guards) {
        self.fill(&place);
        if !guards.is_empty() {
            self.vacant.push_back((place, guards));
            if self.vacant.len() > VACANT_MAX {
                self.vacant.pop_front();
            }
        }
    }

    /// Notes that a place is taken, and returns what its last volume had.
    pub(crate) fn fill(&mut self, place: &Place) -> Guards {
        let at = self.vacant.iter().position(|(other, _)| other == place);
        at.and_then(|at| self.vacant.remove(at)).map(|(_, guards)| guards).unwrap_or_default()
    }

    /// Notes that a volume is expected to have these `guards`.
    pub(crate) fn expect(&mut self, volume: VolumeId, guards: Guards) {
        if !guards.is_empty() {
            let guards =
                guards.into_iter().map(|(guard, had)| (guard, Had { words: short_line(&had.words), ..had }));
            self.lost.entry(volume).or_default().extend(guards);
        }
    }
}

impl ClusterState {
    /// What protects a volume now.
    #[must_use]
    pub fn guards(&self, volume: &VolumeRecord) -> Guards {
        let plans = self.plans.by_name.iter();
        let plans = Vec::from_iter(
            plans.filter_map(|(name, plan)| Some((name, plan, self.planned_place(plan, volume)?))),
        );
        let planned = plans.first().map(|(name, plan, place)| Had {
            words: format!("the backup plan {name} to {place}"),
            former: Some(Former::of_plan(name, &plan.labels, &plan.settings)),
        });
        let more = more_backups(
            plans.iter().map(|(name, plan, _)| FormerPlan::new(name, &plan.labels, &plan.settings)).collect(),
        );
        let group =
            plans.iter().find(|(_, plan, _)| plan.volumes.len() > 1).map(|(name, ..)| (*name).clone().into());
        let timed = || {
            let targets = self.backups.get(&volume.id)?.targets();
            let (place, _) = targets.iter().find(|(_, target)| target.interval_s.is_some())?;
            Some(format!("regular backups to {place}").into())
        };
        let schedule = self.schedule_of(volume.id).map(|schedule| {
            let mut with = self.scheduled_names(schedule);
            with.retain(|name| *name != volume.name);
            let keep = schedule.keep.to_string();
            Had {
                words: format!("a snapshot schedule that keeps {keep}"),
                former: Some(Former::Schedule { keep, with }),
            }
        });
        let repair = self.pools.rebuilds.get(&volume.id).map(|rebuild| Had {
            words: "the rebuild of lost copies".into(),
            former: Some(Former::Repair(rebuild.after_s)),
        });
        let all = [
            (Guard::Backups, planned.or_else(timed)),
            (Guard::Schedule, schedule),
            (Guard::Mirror, self.mirror_of(volume.id).map(|(name, _)| format!("the mirror {name}").into())),
            (Guard::MoreBackups, more),
            (Guard::Group, group),
            (Guard::Grants, volume.grants.as_ref().map(|_| String::from("grants").into())),
            (Guard::Repair, repair),
        ];
        all.into_iter().filter_map(|(guard, had)| Some((guard, had?))).collect()
    }

    /// What a successor of this volume should have. Grants come and go with the guests that use a name. So do
    /// volumes whose copies are merely rebuilt.
    pub(crate) fn bequest(&self, volume: &VolumeRecord) -> Guards {
        let mut guards = self.protection.lost.get(&volume.id).cloned().unwrap_or_default();
        guards.extend(self.guards(volume));
        guards.remove(&Guard::Grants);
        if guards.keys().eq([&Guard::Repair]) {
            guards.clear();
        }
        guards
    }

    /// The ids of these volumes, and of the originals of which they are copies.
    pub(crate) fn kin(&self, ids: &[VolumeId]) -> BTreeSet<String> {
        let original = |id| self.volumes.get(id)?.fill.as_ref()?.original.clone();
        ids.iter().filter_map(original).chain(ids.iter().map(ToString::to_string)).collect()
    }

    /// True if a volume that has `left` a service or plan is replaced by one that was added: by its copy, its original,
    /// or another copy of that. Any other volume has other data, so `left` still needs its protection.
    pub(crate) fn is_replaced(&self, left: VolumeId, kin_of_added: &BTreeSet<String>) -> bool {
        !self.kin(&[left]).is_disjoint(kin_of_added)
    }

    /// A mirror has followed its service from the `old` volumes to the `new` ones.
    pub(crate) fn miss_mirror(&mut self, name: &str, old: &[VolumeId], new: &[VolumeId]) {
        let lacking = |all: &[VolumeId], others: &[VolumeId]| {
            Vec::from_iter(all.iter().copied().filter(|id| !others.contains(id)))
        };
        let added = self.kin(&lacking(new, old));
        for id in lacking(old, new) {
            if self.level >= Level::BRANCHES && !self.is_replaced(id, &added) {
                self.protection.expect(id, [(Guard::Mirror, format!("the mirror {name}").into())].into());
            }
        }
    }

    /// Forgets each loss that was made good, or whose volume is gone.
    pub(crate) fn settle_protection(&mut self) {
        let still_lost = |(id, lost): (&VolumeId, &Guards)| {
            let present = self.guards(self.volumes.get(id)?);
            let mut lost = lost.clone();
            lost.retain(|guard, had| {
                let mut with =
                    had.with().iter().filter(|name| self.volume_by_name(name).is_some_and(|it| it.id != *id));
                present.get(guard).is_none_or(|now| with.any(|name| !now.with().contains(name)))
            });
            (!lost.is_empty()).then_some((*id, lost))
        };
        let lost = BTreeMap::from_iter(self.protection.lost.iter().filter_map(still_lost));
        if lost != *self.protection.lost {
            *self.protection.lost = lost;
        }
    }
}
