//! Plans the steps for the tables `[schedule.VOLUME]`.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::request::{SnapshotSchedule, SnapshotUnschedule};
use blkrepl_cluster::Level;

use super::draft::Draft;
use super::step::Step;
use crate::commands::cluster_file::{Schedule, Setup};

/// The volumes that a schedule has once the services are as in `setup`.
fn volumes_in(setup: &Setup, first: &str, schedule: &Schedule) -> Vec<String> {
    let of_service =
        schedule.service.as_ref().map(|name| setup.volumes_of(name)).filter(|all| !all.is_empty());
    of_service.unwrap_or_else(|| [&[first.to_owned()], &schedule.with[..]].concat())
}

pub(super) fn plan(draft: &mut Draft<'_>) {
    let now = &draft.present.setup.schedules;
    let target = draft.target.clone();
    let volumes = |first: &str, schedule: &Schedule| volumes_in(&target, first, schedule);
    let mut wanted = BTreeMap::new();
    for (name, schedule) in &draft.wanted.schedules {
        schedule
            .service
            .iter()
            .for_each(|service| draft.need_service(&["schedule", name, "service"], service));
        // The cluster knows the schedule of a service by the first volume that it has.
        let old = now.iter().find(|(_, old)| old.service.is_some() && old.service == schedule.service);
        let first = old.map_or_else(|| volumes(name, schedule).swap_remove(0), |(first, _)| first.clone());
        if wanted.insert(first.clone(), schedule.clone()).is_some() {
            draft.places.wrong(
                &["schedule", name],
                format!("volume {first} is named twice; a volume has one schedule"),
            );
        }
    }
    let wanted = &wanted;
    draft.target.schedules.clone_from(wanted);
    let mut scheduled = BTreeSet::new();
    for (first, schedule) in wanted {
        for volume in volumes(first, schedule) {
            let path: &[&str] = if schedule.with.contains(&volume) {
                &["schedule", first, "with"]
            } else {
                &["schedule", first]
            };
            draft.need_volume(path, &volume);
            // A volume with a schedule of its own stays there when it joins a service.
            let is_settled = schedule.service.is_some() && now.get(first) == Some(schedule);
            if !is_settled && !scheduled.insert(volume.clone()) {
                let why = format!("volume {volume} is named twice; a volume has one schedule");
                draft.places.wrong(&["schedule", first], why);
            }
        }
    }
    for (first, old) in now {
        let volumes = volumes(first, old);
        let is_replaced = wanted.iter().any(|(first, new)| {
            volumes.iter().all(|volume| volumes_in(&target, first, new).contains(volume))
        });
        if is_replaced {
            continue;
        }
        // A schedule that the file regroups has to go first.
        if draft.options.deletes || volumes.iter().any(|volume| scheduled.contains(volume)) {
            draft.step(Step::Change(SnapshotUnschedule { volumes }.into()));
        } else {
            draft.plan.report.kept.push(format!("schedule {first}"));
            draft.target.schedules.insert(first.clone(), old.clone());
        }
    }
    for (first, new) in wanted.iter().filter(|(first, new)| now.get(*first) != Some(*new)) {
        let path = ["schedule", first.as_str()];
        let volumes = volumes(first, new);
        if draft.present.status.feature_level < u32::from(Level::SNAPSHOTS) {
            draft.places.wrong(&path, "the cluster can take snapshots only once all nodes run this release");
        }
        if new.freeze {
            draft.need_services_to_freeze(&path, &volumes);
        }
        if now.get(first).is_some_and(|old| old.keep != new.keep) {
            draft.plan.report.remark(
                "schedule",
                first,
                "deletes the snapshots that the new rules do not keep".into(),
            );
        }
        if let Some(keep) = new.keep.clone() {
            draft.step(Step::Change(
                SnapshotSchedule { volumes, service: new.service.clone(), keep, freeze: new.freeze }.into(),
            ));
        }
    }
}
