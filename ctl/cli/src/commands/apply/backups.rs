//! Plans the steps for the tables `[backup.NAME]` and `[health]`.

use std::collections::BTreeMap;

use blkrepl_api::plans::PlanSpec;
use blkrepl_api::request::{BackupPlan, BackupRequire, BackupUnplan};
use blkrepl_cluster::Level;

use super::draft::Draft;
use super::step::Step;

pub(super) fn plan(draft: &mut Draft<'_>) {
    let wanted = draft.wanted;
    let now = &draft.present.setup;
    draft.target.plans = draft.merged("backup", &now.plans, wanted.plans.clone());
    let has_grace = draft.present.status.feature_level >= Level::BRANCHES.into();
    let mut formers = BTreeMap::new();
    for (name, old) in now.plans.iter().filter(|it| draft.options.deletes && !wanted.plans.contains_key(it.0))
    {
        let mut new = wanted.plans.iter().filter(|(name, _)| has_grace && !now.plans.contains_key(*name));
        match new.find(|(_, plan)| plan.settings.to == old.settings.to) {
            Some((heir, _)) => drop(formers.insert(heir, name.clone())),
            None => draft.step(Step::Change(BackupUnplan { name: name.clone() }.into())),
        }
    }
    for (name, plan) in &wanted.plans {
        draft.need_level(&["backup", name], Level::PLANS);
        plan.service.iter().for_each(|service| draft.need_service(&["backup", name, "service"], service));
        plan.volumes.iter().for_each(|volume| draft.need_volume(&["backup", name, "volumes"], volume));
        if draft.target.plans.iter().any(|(other, its)| other != name && its.settings.to == plan.settings.to)
        {
            draft.places.wrong(&["backup", name, "to"], "another plan has this directory");
        }
        let old = now.plans.get(name);
        let earlier = old.or_else(|| now.plans.get(formers.get(name)?));
        if plan.settings.keep.is_some() && earlier.is_some_and(|old| old.settings.keep != plan.settings.keep)
        {
            let when = match (has_grace, draft.present.status.mirrors.is_empty()) {
                (true, true) => " after a day",
                (true, false) => " after a day, or at once if a far site has an earlier release",
                (false, _) => " at once",
            };
            draft.plan.report.remark(
                "backup",
                name,
                format!("deletes the backups that the new rules do not keep{when}"),
            );
        }
        if old != Some(plan) {
            if plan.settings.freeze {
                draft.need_services_to_freeze(&["backup", name], &plan.volumes);
            }
            let former = formers.remove(name);
            let request = BackupPlan {
                name: name.clone(),
                plan: plan.clone(),
                replaced: false,
                confirmed: false,
                former,
                dry_run: false,
            };
            if has_grace && let Some(plan) = for_trial(draft, name, plan) {
                draft.plan.trials.push(BackupPlan { plan, dry_run: true, ..request.clone() }.into());
            }
            draft.step(Step::Change(request.into()));
        }
    }
    let required = if draft.options.deletes { None } else { now.requires_backups };
    let on = wanted.requires_backups.or(required) == Some(true);
    draft.target.requires_backups = on.then_some(true);
    if draft.target.requires_backups != now.requires_backups {
        draft.need_level(&["health"], Level::PLANS);
        draft.step(Step::Change(BackupRequire { on }.into()));
    }
}

/// The plan as a node can judge it before the file's other steps: without the volumes and the service that the file
/// brings. `None` if another plan changes, which may free the directory.
fn for_trial(draft: &Draft<'_>, name: &str, plan: &PlanSpec) -> Option<PlanSpec> {
    let now = &draft.present.setup;
    if now.plans.iter().any(|(other, its)| other != name && draft.target.plans.get(other) != Some(its)) {
        return None;
    }
    let mut trial = plan.clone();
    trial.settings.freeze = false;
    trial.volumes.retain(|volume| now.volumes.contains_key(volume));
    trial.service.take_if(|service| now.services.get(service).is_none_or(|it| it.spec.volumes.is_empty()));
    // Only a plan by labels may cover no volume.
    if trial.volumes.is_empty() && trial.service.is_none() && trial.labels.is_empty() {
        trial.labels.insert("new-in-file".into(), name.into());
    }
    Some(trial)
}
