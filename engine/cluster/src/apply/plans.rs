//! The commands about backup plans.

use std::collections::BTreeSet;

use super::nodes::check_name;
use crate::level::Level;
use crate::refused::Refused;
use crate::state::backups::Failure;
use crate::state::plans::{BackupPlan, PLANS_MAX, PlanOp};
use crate::state::services::record::short_line;
use crate::state::{ClusterState, labels};

/// The most former names of a plan on record. A job hands their backups over as soon as it finds the target.
const FORMER_NAMES_MAX: usize = 8;

pub(super) fn apply(state: &mut ClusterState, op: PlanOp) -> Result<(), Refused> {
    if state.level < Level::PLANS {
        return Err(Refused::NeedsLevel);
    }
    match op {
        PlanOp::Set(name, mut plan) => {
            check(state, &name, &plan)?;
            if (plan.consent.is_some() || !plan.former.is_empty()) && state.level < Level::BRANCHES {
                return Err(Refused::NeedsLevel);
            }
            super::protection::follow_plan(state, &name, &plan);
            if let Some(old) = state.plans.by_name.remove(&name) {
                // A repeated command must not hide a failure.
                plan.trouble = if old.mark == plan.mark { old.trouble.clone() } else { None };
                plan.former.splice(..0, old.former.iter().filter(|former| **former != name).cloned());
                plan.former.drain(..plan.former.len().saturating_sub(FORMER_NAMES_MAX));
                release(state, &old, Some(&plan).filter(|new| new.mark == old.mark).map(|new| &**new));
            }
            state.plans.by_name.insert(name, *plan);
            state.follow_services();
        }
        PlanOp::Remove(name) => {
            if let Some(old) = state.plans.by_name.remove(&name) {
                release(state, &old, None);
            }
        }
        PlanOp::Trouble(name, trouble) => {
            if let Some(plan) = state.plans.by_name.get_mut(&name) {
                plan.trouble = trouble.map(|trouble| Failure { why: short_line(&trouble.why), ..trouble });
            }
        }
        PlanOp::Require(is_on) => state.plans.are_required = is_on,
        PlanOp::Replace(..) if state.level < Level::BRANCHES => return Err(Refused::NeedsLevel),
        PlanOp::Replace(former, name, mut plan) => {
            plan.former = vec![former.clone()];
            let mut next = state.clone();
            // Under its new name, the plan keeps the records of its targets.
            if let Some(old) = next.plans.by_name.remove(&former)
                && next.plans.by_name.insert(name.clone(), old).is_some()
            {
                return Err(Refused::Exists(format!("a plan named {name} exists")));
            }
            apply(&mut next, PlanOp::Set(name, plan))?;
            *state = next;
        }
    }
    Ok(())
}

fn check(state: &ClusterState, name: &str, plan: &BackupPlan) -> Result<(), Refused> {
    check_name("plan", name)?;
    plan.settings.check()?;
    labels::check(&plan.labels)?;
    let known = BTreeSet::from_iter(plan.volumes.iter().filter(|id| state.volumes.contains_key(id)));
    if known.len() < plan.volumes.len() || known.is_empty() == plan.labels.is_empty() {
        return Err(Refused::NotFound("a plan names a label, or else volumes that exist, each once".into()));
    }
    let others = || state.plans.by_name.iter().filter(|(other, _)| *other != name);
    let writes_to = |plan: &BackupPlan, dir: &str| {
        let to = &plan.settings.to;
        dir == to || !plan.labels.is_empty() && dir.rsplit_once('/').is_some_and(|(above, _)| above == to)
    };
    let meets =
        |other: &BackupPlan| writes_to(other, &plan.settings.to) || writes_to(plan, &other.settings.to);
    if let Some((other, BackupPlan { settings, .. })) = others().find(|(_, other)| meets(other)) {
        return Err(Refused::Exists(format!(
            "plan {other} backs up to {}, and a directory has only one plan; choose another directory",
            settings.to
        )));
    }
    if others().count() >= PLANS_MAX {
        return Err(Refused::maximum(PLANS_MAX, "backup plans"));
    }
    Ok(())
}

/// Forgets the targets that `old` has served, unless `new` goes on with them. Nobody would keep their record true.
fn release(state: &mut ClusterState, old: &BackupPlan, new: Option<&BackupPlan>) {
    let mut left = Vec::new();
    for (place, volumes) in state.planned_groups(old) {
        let goes_on = |volume| new.and_then(|new| state.planned_place(new, volume)).as_ref() == Some(&place);
        left.extend(
            volumes.into_iter().filter(|volume| !goes_on(volume)).map(|volume| (volume.id, place.clone())),
        );
    }
    left.into_iter().for_each(|(volume, place)| super::backups::leave_place(state, volume, &place));
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::VolumeId;

    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL};
    use crate::service::{Service, VolumeUse};
    use crate::state::VolumeRecord;
    use crate::state::backups::{BackupOp, Holding, TARGETS_MAX};
    use crate::state::plans::PlanSettings;
    use crate::state::schedules::{Schedule, ScheduleOp};

    const WAL: VolumeId = VolumeId(8);

    fn plan(to: &str) -> BackupPlan {
        let settings = PlanSettings { to: to.into(), ..Default::default() };
        BackupPlan { volumes: vec![VOL], settings, mark: "1".into(), ..Default::default() }
    }

    fn set(name: &str, plan: BackupPlan) -> ClusterOp {
        ClusterOp::Plan(PlanOp::Set(name.into(), Box::new(plan)))
    }

    /// A cluster with the volumes vol0 and wal.
    fn cluster() -> Cluster {
        let mut c = Cluster::pair();
        assert_eq!(c.refused(set("a", plan("/a"))), Refused::NeedsLevel.to_string());
        c.state.volumes.insert(WAL, VolumeRecord { id: WAL, name: "wal".into(), ..c.vol().clone() });
        c.must(ClusterOp::RaiseLevel(Level::PLANS));
        c
    }

    fn describe(c: &mut Cluster, volumes: &[&str]) {
        let mut service = Service::default();
        service.spec.volumes =
            volumes.iter().map(|name| VolumeUse { name: (*name).into(), ..Default::default() }).collect();
        service.spec.start = vec!["a".parse().unwrap()];
        c.state.services.by_name.insert("shop".into(), service);
        c.state.follow_services();
    }

    #[test]
    fn a_plan_by_label_keeps_a_service_apart_from_a_volume_of_its_name() {
        let mut c = cluster();
        c.must(ClusterOp::RaiseLevel(Level::BRANCHES));
        describe(&mut c, &["vol0"]);
        let labels = labels::Labels::from([("tier".into(), "gold".into())]);
        let plan = BackupPlan { labels: labels.clone(), volumes: Vec::new(), ..plan("/a") };
        let places = |c: &Cluster| Vec::from_iter(c.state.planned_groups(&plan).into_keys());
        let other = c.state.volumes.get_mut(&WAL).unwrap();
        other.name = "shop".into();
        other.labels = labels.clone();
        assert_eq!(places(&c), ["/a/shop"]);
        c.state.volumes.get_mut(&VOL).unwrap().labels = labels;
        assert_eq!(places(&c), ["/a/shop", "/a/shop@volume"]);
    }

    #[test]
    fn a_plan_and_a_schedule_follow_their_service_and_outlast_it() {
        let mut c = cluster();
        describe(&mut c, &["vol0"]);
        let schedule = |service: Option<&str>, volume| {
            let service = service.map(Into::into);
            let keep = "2x1h".parse().unwrap();
            ClusterOp::Schedule(ScheduleOp::Set(Schedule {
                service,
                volumes: vec![volume],
                keep,
                freeze: false,
                since: 0,
            }))
        };
        c.must(set("a", BackupPlan { service: Some("shop".into()), ..plan("/a") }));
        c.must(schedule(Some("shop"), VOL));
        c.must(schedule(None, WAL));
        let covered =
            |c: &Cluster| (c.state.plans.by_name["a"].volumes.clone(), c.state.schedules[0].volumes.clone());
        describe(&mut c, &["vol0", "wal"]);
        assert_eq!(covered(&c), (vec![VOL, WAL], vec![VOL]), "wal has a schedule of its own");
        c.must(ClusterOp::Schedule(ScheduleOp::Remove(vec![WAL])));
        assert_eq!(covered(&c).1, [VOL, WAL]);
        describe(&mut c, &["vol0"]);
        c.state.services.by_name.clear();
        c.state.follow_services();
        assert_eq!(covered(&c), (vec![VOL], vec![VOL]));
        assert_eq!((&c.state.plans.by_name["a"].service, &c.state.schedules[0].service), (&None, &None));
        c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false });
        assert!(c.state.plans.by_name.is_empty() && c.state.schedules.is_empty());
    }

    #[test]
    fn a_plan_takes_the_place_of_another_one_in_one_step() {
        let mut c = cluster();
        c.must(set("a", plan("/a")));
        let replace =
            |name: &str| ClusterOp::Plan(PlanOp::Replace("a".into(), name.into(), Box::new(plan("/a"))));
        assert_eq!(c.refused(replace("b")), Refused::NeedsLevel.to_string());
        c.must(ClusterOp::RaiseLevel(Level::BRANCHES));
        c.refused(replace("no name"));
        assert_eq!(Vec::from_iter(c.state.plans.by_name.keys()), ["a"]);
        c.state
            .backups
            .get_or_insert_with(VOL, Default::default)
            .by_place
            .insert("/a".into(), Default::default());
        c.must(replace("b"));
        assert!(c.state.backups[&VOL].by_place.contains_key("/a"));
        assert_eq!(Vec::from_iter(c.state.plans.by_name.keys()), ["b"]);
        c.must(set("b", plan("/a")));
        assert_eq!(c.state.plans.by_name["b"].former, ["a"]);
        c.must(ClusterOp::Plan(PlanOp::Replace("b".into(), "c".into(), Box::new(plan("/a")))));
        assert_eq!(c.state.plans.by_name["c"].former, ["a", "b"]);
    }

    #[test]
    fn a_target_that_its_plan_has_left_is_remembered_until_a_command_looks_there_again() {
        let mut c = cluster();
        c.must(ClusterOp::RaiseLevel(Level::BRANCHES));
        let found = |place: &str, serial| {
            let holding = Holding { directory: Some("d".into()), serial: Some(serial), ..Holding::default() };
            ClusterOp::Backup(BackupOp::Found { place: place.into(), holdings: vec![(VOL, holding)] })
        };
        let seen = |c: &Cluster| Vec::from_iter(c.state.sightings(VOL).map(|it| (it.place, it.serial)));
        c.must(set("a", plan("/a")));
        c.must(found("/a", 7));
        c.must(ClusterOp::Plan(PlanOp::Remove("a".into())));
        assert!(c.state.backups.is_empty());
        assert_eq!(seen(&c), [("/a".into(), Some(7))]);
        c.must(found("/a", 3));
        assert_eq!(seen(&c), [("/a".into(), Some(3))]);

        for number in 0..2 * TARGETS_MAX {
            let place = format!("/{number}");
            c.must(set("a", plan(&place)));
            c.must(found(&place, 1));
        }
        assert_eq!(c.state.ancestry[&VOL].left.len(), TARGETS_MAX);
    }

    #[test]
    fn a_label_keeps_a_services_volumes_together_and_no_two_plans_share_a_directory() {
        let mut c = cluster();
        let gold =
            BackupPlan { volumes: vec![], labels: [("tier".into(), "gold".into())].into(), ..plan("/a") };
        c.must(set("gold", gold.clone()));
        let places = |c: &Cluster| Vec::from_iter(c.state.planned_groups(&gold).into_keys()).join(" ");
        assert_eq!(places(&c), "");
        c.state.volumes.values_mut().for_each(|volume| volume.labels = gold.labels.clone());
        assert_eq!(places(&c), "/a/vol0 /a/wal");
        describe(&mut c, &["vol0", "wal"]);
        assert_eq!(places(&c), "/a/shop");
        for (to, why) in [
            ("/a", "one plan"),
            ("/a/db", "one plan"),
            ("b", "whole path"),
            ("/b/", "whole"),
            ("/b/../a", "whole"),
        ] {
            assert!(c.refused(set("b", plan(to))).contains(why), "{to}");
        }
        c.must(set("b", plan("/ab")));
    }
}
