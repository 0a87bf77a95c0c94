//! Which volumes belong together. Advice about a volume names those that are backed up or restored with it.

use std::collections::BTreeMap;

use blkrepl_cluster::state::NAME_LEN_MAX;

use crate::backups::{Guard, Had, TargetStatus};
use crate::labels::Labels;
use crate::services::ServiceView;
use crate::{StatusView, VolumeView};

/// An index of a status. Without it, advice for each of many volumes would cost the square of their number.
#[derive(Default)]
pub struct Groups<'a> {
    /// All volumes, by their names.
    volumes: BTreeMap<&'a str, &'a VolumeView>,
    /// The service of each volume.
    users: BTreeMap<&'a str, &'a ServiceView>,
    /// The names of the volumes that each plan covers.
    plans: BTreeMap<&'a str, Vec<&'a str>>,
    /// The volumes that are backed up to each place.
    by_place: BTreeMap<&'a str, Vec<(&'a VolumeView, &'a TargetStatus)>>,
    /// The names of the volumes that have lost the same backups or the same mirror, by the words for that.
    by_loss: BTreeMap<&'a str, Vec<&'a str>>,
    /// The volumes that are missing from the group of each plan.
    outside: BTreeMap<&'a str, Vec<&'a VolumeView>>,
}

/// The backups that a volume has lost.
pub(crate) fn lost_backups(volume: &VolumeView) -> Option<&Had> {
    let lost = &volume.lost_protection;
    lost.get(&Guard::Backups).or(lost.get(&Guard::MoreBackups))
}

impl<'a> Groups<'a> {
    /// Reads a status once.
    pub fn of(status: &'a StatusView) -> Self {
        let mut groups = Self::default();
        for service in &status.services {
            for volume in &service.volumes {
                groups.users.entry(volume).or_insert(service);
            }
        }
        for volume in &status.volumes {
            groups.volumes.insert(&volume.name, volume);
            for target in volume.targets() {
                if let Some(plan) = &target.plan {
                    groups.plans.entry(plan).or_default().push(&volume.name);
                }
                groups.by_place.entry(&target.place).or_default().push((volume, target));
            }
            for lost in lost_backups(volume).into_iter().chain(volume.lost_protection.get(&Guard::Mirror)) {
                groups.by_loss.entry(&lost.words).or_default().push(&volume.name);
            }
            if let Some(plan) = volume.lost_protection.get(&Guard::Group) {
                groups.outside.entry(&plan.words).or_default().push(volume);
            }
        }
        groups
    }

    pub(crate) fn has(&self, volume: &str) -> bool {
        self.volumes.contains_key(volume)
    }

    pub(crate) fn service_of(&self, volume: &str) -> Option<&'a ServiceView> {
        self.users.get(volume).copied()
    }

    /// The names of the volumes that a plan covers.
    pub(crate) fn covered_by(&self, plan: &str) -> &[&'a str] {
        self.plans.get(plan).map_or(&[], Vec::as_slice)
    }

    /// The labels by which a plan chooses its volumes, if it covers any volume.
    pub(crate) fn labels_of(&self, plan: &str) -> Option<&'a Labels> {
        let targets = self.volumes.get(self.covered_by(plan).first()?)?.targets();
        Some(&targets.iter().find(|target| target.plan.as_deref() == Some(plan))?.plan_labels)
    }

    /// The command that gives a plan all volumes that are missing from its group; `None` if there is no such plan. A
    /// restored copy takes the place of its original, unless a service uses that. Also returns these originals.
    pub(crate) fn join_command(&self, plan: &str) -> Option<(String, Vec<&'a str>)> {
        let joining = self.outside.get(plan)?;
        let is_replaced = |name: &&str| {
            let id = self.volumes.get(name).map(|volume| &volume.id);
            let mut originals = joining.iter().filter_map(|volume| volume.fill.as_ref()?.original.as_ref());
            self.service_of(name).is_none() && originals.any(|original| Some(original) == id)
        };
        let (replaced, mut names): (Vec<_>, Vec<_>) =
            self.plans.get(plan)?.iter().copied().partition(is_replaced);
        names.extend(joining.iter().map(|volume| &*volume.name));
        Some((format!("blkrepl backup plan {plan} --volumes {}", names.join(",")), replaced))
    }

    /// The command that moves the plan with this target to a volume, and the one volume that the plan covers now.
    pub(crate) fn move_command(&self, place: &str, volume: &str) -> Option<(String, &'a str)> {
        let plan = self.by_place.get(place)?.iter().find_map(|(_, target)| target.plan.as_deref())?;
        let [old] = self.plans.get(plan)?[..] else { return None };
        let has_service = self.service_of(old).or(self.service_of(volume)).is_some();
        (!has_service && old != volume)
            .then(|| (format!("blkrepl backup plan {plan} --volumes {volume}"), old))
    }

    /// The command that makes a new plan for the service of the volume `name`, or else for these `volumes`.
    pub(crate) fn plan_command(&self, name: &str, volumes: &[&str]) -> String {
        let user = self.service_of(name);
        // All volumes of a group get the same advice.
        let subject = user.map_or(volumes.first().copied().unwrap_or(name), |user| &user.name);
        // A plan keeps its name when its volume is renamed.
        let mut plan = subject.to_owned();
        while self.plans.contains_key(&*plan) {
            plan += "-new";
        }
        let flag = match user {
            Some(_) if plan != subject => format!(" --service {subject}"),
            None if plan != subject || volumes.len() > 1 => format!(" --volumes {}", volumes.join(",")),
            _ => String::new(),
        };
        format!("blkrepl backup plan {plan}{flag} --to DIR")
    }

    /// Free names for copies of these `volumes`. Both lists are separated by commas.
    pub(crate) fn names_of_copies(&self, volumes: &str) -> String {
        let mut names = Vec::<String>::new();
        for volume in volumes.split(',') {
            let name = |number: usize| {
                let ending = if number == 1 { "-restored".into() } else { format!("-restored-{number}") };
                format!("{volume:.0$}{ending}", NAME_LEN_MAX - ending.len())
            };
            let free = (1..=usize::MAX).map(name).find(|name| !self.has(name) && !names.contains(name));
            names.extend(free);
        }
        names.join(",")
    }

    /// The volumes that have lost these backups, or this mirror.
    pub(crate) fn without(&self, lost: &Had) -> &[&'a str] {
        self.by_loss.get(&*lost.words).map_or(&[], Vec::as_slice)
    }

    /// The volumes under whose names another cluster has backed up to this place, separated by commas.
    pub(crate) fn with_foreign_fork(&self, place: &str) -> String {
        let all = self.by_place.get(place).into_iter().flatten();
        let forked =
            all.filter(|(_, target)| target.holding.fork.as_ref().is_some_and(|fork| fork.is_foreign));
        Vec::from_iter(forked.map(|(volume, _)| &*volume.name)).join(",")
    }

    /// The volume, and those that have to go back with it: they are of its service or its plan, and in its backup.
    pub(crate) fn backed_up_with(&self, volume: &VolumeView, place: &str, time: u64) -> String {
        let user = self.service_of(&volume.name);
        let is_suspended = volume.targets().iter().any(|target| target.is_suspended);
        let belongs = |(other, target): &&(&VolumeView, &TargetStatus)| {
            // A standby cannot restore its mirrored volumes.
            if target.is_suspended && !is_suspended && other.unfinished().is_none() {
                return false;
            }
            let is_used = user.is_some_and(|user| user.volumes.contains(&other.name));
            other.id == volume.id
                || target.holding.times.contains(&time) && (is_used || target.plan.is_some())
        };
        let all = self.by_place.get(place).into_iter().flatten();
        Vec::from_iter(all.filter(belongs).map(|(other, _)| &*other.name)).join(",")
    }
}
