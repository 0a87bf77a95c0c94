//! Notices after a command that a volume has taken the place of a protected one, or has lost its plan.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::VolumeId;

use crate::level::Level;
use crate::service::Service;
use crate::state::labels::Labels;
use crate::state::mirrors::Mirror;
use crate::state::plans::{BackupPlan, PlanSettings};
use crate::state::protection::{Former, Guard, Guards, Had, Place};
use crate::state::{ClusterState, VolumeRecord};

/// Follows the change of one volume. The plans and schedules of a deleted volume must still be there.
pub(super) fn follow_volume(
    state: &mut ClusterState,
    old: Option<&VolumeRecord>,
    new: Option<&VolumeRecord>,
) {
    let has_kept_name = old.zip(new).is_some_and(|(old, new)| old.name == new.name);
    if let Some(old) = old
        && !has_kept_name
    {
        let guards = state.bequest(old);
        state.protection.vacate(Place::Name(old.name.clone()), guards);
        if state.backups.contains_key(&old.id) || state.ancestry.contains_key(&old.id) {
            state.protection.free_name(old.name.clone(), old.id);
        }
    }
    let Some(new) = new else { return };
    if !has_kept_name {
        let guards = state.protection.fill(&Place::Name(new.name.clone()));
        // A provisioner gives the names of its volumes out again, to guests that have nothing in common.
        if old.is_some() || new.fill.is_some() || new.life.owner.is_none() {
            state.protection.expect(new.id, guards);
        }
    } else if let Some(old) = old.filter(|old| old.labels != new.labels && new.life.retired.is_none()) {
        let guards = backups_of(state, old);
        state.protection.expect(new.id, guards);
    }
}

/// The plan with this name is about to become `new`. Each volume that it leaves out should still get backups, unless
/// the plan goes to the volume that has taken its place.
pub(super) fn follow_plan(state: &mut ClusterState, name: &str, new: &BackupPlan) {
    if state.level < Level::BRANCHES {
        return;
    }
    let Some(old) = state.plans.by_name.get(name) else { return };
    let covers = |plan, volume: &VolumeRecord| state.planned_place(plan, volume).is_some();
    let is_heir = |volume: &&VolumeRecord| {
        let lost = state.protection.lost.get(&volume.id);
        lost.is_some_and(|lost| lost.contains_key(&Guard::Backups)) && !covers(old, volume)
    };
    let heirs = Vec::from_iter(state.planned_groups(new).into_values().flatten().filter(is_heir));
    if old.volumes.len() == 1 && new.volumes.len() == 1 && !heirs.is_empty() {
        return;
    }
    let kin = state.kin(&Vec::from_iter(heirs.iter().map(|heir| heir.id)));
    let renamed =
        BTreeSet::from_iter(heirs.iter().flat_map(|heir| state.protection.predecessors(&heir.name)));
    let has_heir = |id| renamed.contains(&id) || state.is_replaced(id, &kin);
    let covered = state.planned_groups(old).into_values().flatten();
    let left = covered.filter(|volume| !covers(new, volume) && !has_heir(volume.id));
    for (id, guards) in Vec::from_iter(left.map(|volume| (volume.id, backups_of(state, volume)))) {
        state.protection.expect(id, guards);
    }
}

fn backups_of(state: &ClusterState, volume: &VolumeRecord) -> Guards {
    let mut guards = state.guards(volume);
    guards.retain(|guard, _| matches!(guard, Guard::Backups | Guard::MoreBackups));
    guards
}

/// The backups and the schedule of a volume, which it should have without its partners, too.
fn kept_alone(state: &ClusterState, volume: &VolumeRecord) -> Guards {
    let mut guards = state.guards(volume);
    guards.retain(|guard, _| matches!(guard, Guard::Backups | Guard::MoreBackups | Guard::Schedule));
    if let Some(Had { former: Some(Former::Schedule { with, .. }), .. }) = guards.get_mut(&Guard::Schedule) {
        with.clear();
    }
    guards
}

/// Follows a change of the services, which were `earlier`. Returns true if a service has other volumes now.
pub(super) fn follow_services(state: &mut ClusterState, earlier: &BTreeMap<String, Service>) -> bool {
    let volumes = |service: Option<&Service>| {
        BTreeSet::from_iter(service.iter().flat_map(|it| &it.spec.volumes).map(|used| used.name.clone()))
    };
    let mut has_changed = false;
    let present = state.services.by_name.clone();
    for name in BTreeSet::from_iter(earlier.keys().chain(present.keys())) {
        let old = volumes(earlier.get(name));
        let new = volumes(present.get(name));
        if old == new {
            continue;
        }
        has_changed = true;
        let place = Place::Service(name.clone());
        let mut guards = state.protection.fill(&place);
        let id = |name: &String| Some(state.volume_by_name(name)?.id);
        let left = Vec::from_iter(old.difference(&new).filter_map(id));
        let added = Vec::from_iter(new.difference(&old).filter_map(id));
        guards.extend(left.iter().flat_map(|id| state.bequest(&state.volumes[id])));
        // The service's new volumes stand in for those that it has left, also as the partners in a schedule.
        if let Some(Had { former: Some(Former::Schedule { with, .. }), .. }) =
            guards.get_mut(&Guard::Schedule)
            && with.extract_if(.., |name| old.contains(name) && !new.contains(name)).count() > 0
        {
            with.extend(new.difference(&old).cloned());
        }
        // The plans and schedules of a service drop the volumes that it gives up, unless it has none left.
        let kin = state.kin(&added);
        for id in left {
            if !new.is_empty() && !state.is_replaced(id, &kin) {
                let guards = kept_alone(state, &state.volumes[&id]);
                state.protection.expect(id, guards);
            }
        }
        for id in added {
            state.protection.expect(id, guards.clone());
        }
        if new.is_empty() {
            state.protection.vacate(place, guards);
        }
    }
    has_changed
}

/// This site has become the source of a mirror, or has ended it as the standby,
/// so its volumes should have what those of the far site had.
pub(super) fn follow_promotion(state: &mut ClusterState, mirror: &Mirror) {
    let Some(outline) = &mirror.roster.far else { return };
    let told = |key| outline.volumes.iter().find(|volume| volume.key == key).map(|volume| &volume.guards);
    let had = |words: &str, former| Had { words: format!("{words} at the far site"), former };
    // A mirror carries no labels. So the plan that is meant for these volumes may cover nothing here: the only plan by
    // label, or one that shares its target with the far site.
    let is_shared =
        |plan: &BackupPlan| outline.site.as_ref().is_some_and(|site| site.marks.contains(&plan.mark));
    let labelled = Vec::from_iter(state.plans.by_name.iter().filter(|(_, plan)| !plan.labels.is_empty()));
    let by_label = labelled.iter().find(|(_, plan)| labelled.len() == 1 || is_shared(plan));
    let by_label = by_label.map(|(name, plan)| Former::of_plan(name, &plan.labels, &plan.settings));
    for (key, id) in mirror.keyed() {
        let Some(far) = told(key) else { continue };
        let plan = far.plan.clone().map(|(every_s, keep)| {
            let settings = PlanSettings { every_s, keep, ..PlanSettings::default() };
            by_label.clone().unwrap_or_else(|| Former::of_plan("", &Labels::new(), &settings))
        });
        let schedule = far.schedule.as_ref().map(|(keep, _)| {
            let is_with = |other| other != key && told(other).is_some_and(|its| its.schedule == far.schedule);
            let with = mirror.keyed().into_iter().filter(|(other, _)| is_with(*other));
            let with = with.filter_map(|(_, id)| Some(state.volumes.get(&id)?.name.clone())).collect();
            had("a snapshot schedule", Some(Former::Schedule { keep: keep.to_string(), with }))
        });
        let all = [
            (Guard::Backups, far.has_backups.then(|| had("regular backups", plan))),
            (Guard::MoreBackups, far.has_more_backups.then(|| had("backups by several plans", None))),
            (Guard::Schedule, schedule),
            (Guard::Grants, far.has_grants.then(|| had("grants", None))),
        ];
        state.protection.expect(id, all.into_iter().filter_map(|(guard, had)| Some((guard, had?))).collect());
    }
}

/// These volumes have `left` a standby's mirror, or the mirror has ended. A plan that has shared its target with the
/// far site, and has no mirrored volume now, stays out of that target until an operator says that this site replaces
/// the other.
pub(super) fn leave_shared_targets(state: &mut ClusterState, mirror: &Mirror, left: &[VolumeId]) {
    let Some(far) = mirror.roster.far.as_ref().and_then(|far| far.site.as_ref()) else { return };
    let has_left = |plan: &BackupPlan| {
        let is_covered = |id: &VolumeId| {
            state.volumes.get(id).is_some_and(|volume| state.planned_place(plan, volume).is_some())
        };
        left.iter().any(is_covered) && mirror.owned().filter(is_covered).all(|id| left.contains(&id))
    };
    let shared =
        state.plans.by_name.iter().filter(|(_, plan)| far.marks.contains(&plan.mark) && has_left(plan));
    for name in Vec::from_iter(shared.map(|(name, _)| name.clone())) {
        state.plans.by_name.entry(name).and_modify(|plan| plan.mark.clear());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL};
    use crate::service::{ServiceOp, ServiceSpec, VolumeUse};
    use crate::state::fill::Fill;
    use crate::state::findings::{FindingKey, FindingKind, HealthOp, Subject};
    use crate::state::labels::LabelOp;
    use crate::state::plans::PlanOp;

    const COPY: VolumeId = VolumeId(8);

    fn plan(name: &str, volume: VolumeId) -> ClusterOp {
        let settings = PlanSettings { to: format!("/{name}"), ..Default::default() };
        let plan = BackupPlan { volumes: vec![volume], settings, ..Default::default() };
        ClusterOp::Plan(PlanOp::Set(name.into(), Box::new(plan)))
    }

    /// The volume vol0 has a plan, and the volume copy has none.
    fn cluster() -> Cluster {
        let mut c = Cluster::pair();
        c.state.volumes.insert(COPY, VolumeRecord { id: COPY, name: "copy".into(), ..c.vol().clone() });
        c.must(ClusterOp::RaiseLevel(Level::BRANCHES));
        c.must(plan("a", VOL));
        c
    }

    fn lost(c: &Cluster) -> Vec<(VolumeId, String)> {
        let all = c.state.protection.lost.iter();
        all.flat_map(|(id, guards)| guards.values().map(|had| (*id, had.words.clone()))).collect()
    }

    #[test]
    fn a_volume_that_takes_the_name_of_a_protected_one_lacks_its_plan_until_it_has_one() {
        let rename = |volume, from: &str, to: &str| ClusterOp::RenameVolume {
            volume,
            from: from.into(),
            to: to.into(),
        };
        for deletes_first in [false, true] {
            let mut c = cluster();
            c.must(if deletes_first {
                ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false }
            } else {
                rename(VOL, "vol0", "old")
            });
            assert_eq!(lost(&c), []);
            c.must(rename(COPY, "copy", "vol0"));
            assert_eq!(lost(&c), [(COPY, "the backup plan a to /a".into())]);
            c.must(plan("b", COPY));
            c.must(ClusterOp::Plan(PlanOp::Remove("b".into())));
            assert_eq!(lost(&c), [], "an operator has ended this plan");
        }
    }

    #[test]
    fn a_volume_that_its_plan_leaves_out_lacks_it_unless_the_plan_goes_to_its_successor() {
        let mut c = cluster();
        c.must(plan("a", COPY));
        assert_eq!(lost(&c), [(VOL, "the backup plan a to /a".into())]);
        c.must(plan("a", VOL));
        assert_eq!(lost(&c), []);
    }

    #[test]
    fn a_plan_that_follows_one_volume_to_a_new_label_does_not_drop_another_silently() {
        let mut c = cluster();
        let labels = |tier: &str| Labels::from([("tier".into(), tier.into())]);
        let by_label = |tier| {
            let settings = PlanSettings { to: "/a".into(), ..Default::default() };
            let plan = BackupPlan { labels: labels(tier), settings, ..Default::default() };
            ClusterOp::Plan(PlanOp::Set("a".into(), Box::new(plan)))
        };
        let label = |volume, tier: &str| {
            ClusterOp::Label(LabelOp { volume, change: [("tier".into(), Some(tier.into()))].into() })
        };
        for op in [label(VOL, "gold"), label(COPY, "gold"), by_label("gold"), label(VOL, "daily")] {
            c.must(op);
        }
        assert_eq!(lost(&c), [(VOL, "the backup plan a to /a/vol0".into())]);
        c.must(by_label("daily"));
        assert_eq!(lost(&c), [(COPY, "the backup plan a to /a/copy".into())]);
    }

    #[test]
    fn a_restored_copy_lacks_the_plan_of_its_backup_once_it_takes_the_name() {
        let mut c = cluster();
        let guards = [(Guard::Backups, String::from("the backup plan shop").into())].into();
        c.must(ClusterOp::Backup(crate::state::backups::BackupOp::Vacant { name: "shop".into(), guards }));
        assert_eq!(lost(&c), []);
        c.must(ClusterOp::RenameVolume { volume: COPY, from: "copy".into(), to: "shop".into() });
        assert_eq!(lost(&c), [(COPY, "the backup plan shop".into())]);
    }

    #[test]
    fn one_new_plan_makes_up_neither_for_two_nor_for_a_group() {
        let mut c = cluster();
        let other = VolumeId(9);
        c.state.volumes.insert(other, VolumeRecord { id: other, name: "wal".into(), ..c.vol().clone() });
        c.must(plan("b", VOL));
        c.state.plans.by_name.entry("b".into()).and_modify(|plan| plan.volumes.push(other));
        for (volume, from, to) in [(VOL, "vol0", "old"), (COPY, "copy", "vol0")] {
            c.must(ClusterOp::RenameVolume { volume, from: from.into(), to: to.into() });
        }
        c.must(plan("c", COPY));
        assert_eq!(lost(&c), [(COPY, "backups by several plans (a, b)".into()), (COPY, "b".into())]);
    }

    #[test]
    fn a_volume_that_its_service_gives_up_lacks_the_plan_unless_a_copy_replaces_it() {
        let spec = |name: &str| {
            let volumes = vec![VolumeUse { name: name.into(), ..Default::default() }];
            Box::new(ServiceSpec { volumes, ..Default::default() })
        };
        let fill = |original: Option<String>| {
            let fill = Fill::new(blkrepl_snapshots::PointId(1), "a backup".into());
            Some(Fill { is_finished: true, original, ..fill })
        };
        let third = || Some("a third volume".to_owned());
        // The originals of the volume that leaves, and of the one that comes.
        for (of_old, of_new, is_copy) in [
            (None, None, false),
            (None, third(), false),
            (None, Some(VOL.to_string()), true),
            (Some(COPY.to_string()), None, true),
            (third(), third(), true),
        ] {
            let mut c = cluster();
            c.state.volumes.get_mut(&VOL).unwrap().fill = fill(of_old);
            c.state.volumes.get_mut(&COPY).unwrap().fill = fill(of_new);
            c.must(ClusterOp::Service(ServiceOp::Create {
                name: "shop".into(),
                spec: spec("vol0"),
                enabled: false,
            }));
            c.state.plans.by_name.get_mut("a").unwrap().service = Some("shop".into());
            c.must(ClusterOp::Service(ServiceOp::Update { name: "shop".into(), spec: spec("copy") }));
            assert_eq!(c.state.plans.by_name["a"].volumes, [COPY]);
            assert_eq!(lost(&c), Vec::from_iter((!is_copy).then(|| (VOL, "the backup plan a to /a".into()))));
        }
    }

    #[test]
    fn a_service_that_gets_another_volume_lacks_the_plan_until_an_operator_accepts_that() {
        let mut c = cluster();
        for volume in [Some("vol0"), None, Some("copy")] {
            let earlier = c.state.services.by_name.clone();
            let mut service = Service::default();
            service
                .spec
                .volumes
                .extend(volume.map(|name| VolumeUse { name: name.into(), ..Default::default() }));
            c.state.services.by_name.insert("shop".into(), service);
            assert!(follow_services(&mut c.state, &earlier));
        }
        c.state.services.by_name.clear();
        assert_eq!(lost(&c).len(), 1);
        let risk = FindingKey { kind: FindingKind::ProtectionLost, subject: Subject::Volume(COPY) };
        c.must(ClusterOp::Health(HealthOp::Accept { risk, accepted: true }));
        assert!(lost(&c).is_empty() && c.state.findings.accepted.is_empty(), "the next loss warns again");
    }
}
