//! Plans the steps for the tables `[schedule.VOLUME]`.

use std::collections::BTreeSet;

use blkrepl_api::request::{SnapshotSchedule, SnapshotUnschedule};
use blkrepl_cluster::Level;

use super::draft::Draft;
use super::step::Step;
use crate::commands::cluster_file::Schedule;

fn volumes(first: &str, schedule: &Schedule) -> Vec<String> {
    [&[first.to_owned()], &schedule.with[..]].concat()
}

pub(super) fn plan(draft: &mut Draft<'_>) {
    let (wanted, now) = (&draft.wanted.schedules, &draft.present.setup.schedules);
    draft.target.schedules.clone_from(wanted);
    let mut scheduled = BTreeSet::new();
    for (first, schedule) in wanted {
        for volume in volumes(first, schedule) {
            draft.need_volume(&["schedule", first], &volume);
            if !scheduled.insert(volume.clone()) {
                let why = format!("volume {volume} is named twice; a volume has one schedule");
                draft.places.wrong(&["schedule", first], why);
            }
        }
    }
    for (first, old) in now {
        let volumes = volumes(first, old);
        let is_replaced = wanted
            .iter()
            .any(|(first, new)| volumes.iter().all(|volume| volume == first || new.with.contains(volume)));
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
        let (path, volumes) = (["schedule", first.as_str()], volumes(first, new));
        if draft.present.status.feature_level < u32::from(Level::SNAPSHOTS) {
            draft.places.wrong(&path, "the cluster can take snapshots only once all nodes run this release");
        }
        let services = || draft.target.services.values().flat_map(|service| &service.spec.volumes);
        let unused = volumes.iter().find(|volume| services().all(|used| used.name != **volume));
        if let Some(volume) = unused.filter(|_| new.freeze) {
            draft.places.wrong(&path, format!("`freeze` needs a service that uses volume {volume}"));
        }
        if now.get(first).is_some_and(|old| old.keep != new.keep) {
            draft.plan.report.remark(
                "schedule",
                first,
                "deletes the snapshots that the new rules do not keep".into(),
            );
        }
        if let Some(keep) = new.keep.clone() {
            draft.step(Step::Change(SnapshotSchedule { volumes, keep, freeze: new.freeze }.into()));
        }
    }
}
