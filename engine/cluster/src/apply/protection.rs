//! Notices after a command that a volume has taken the place of a protected one, or has lost its plan.

use std::collections::{BTreeMap, BTreeSet};

use crate::level::Level;
use crate::service::Service;
use crate::state::mirrors::Mirror;
use crate::state::plans::BackupPlan;
use crate::state::protection::{Guard, Guards, Place};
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

/// The plan with this name is about to become `new`. The volumes that it leaves out should still get backups, unless it
/// goes to a volume that has taken their place.
pub(super) fn follow_plan(state: &mut ClusterState, name: &str, new: &BackupPlan) {
    if state.level < Level::BRANCHES {
        return;
    }
    let Some(old) = state.plans.by_name.get(name) else { return };
    let covers = |plan, volume: &VolumeRecord| state.planned_place(plan, volume).is_some();
    let is_heir = |volume: &VolumeRecord| {
        let lost = state.protection.lost.get(&volume.id);
        lost.is_some_and(|lost| lost.contains_key(&Guard::Backups)) && !covers(old, volume)
    };
    if state.planned_groups(new).into_values().flatten().any(is_heir) {
        return;
    }
    let left = state.planned_groups(old).into_values().flatten().filter(|volume| !covers(new, volume));
    for (id, guards) in Vec::from_iter(left.map(|volume| (volume.id, backups_of(state, volume)))) {
        state.protection.expect(id, guards);
    }
}

fn backups_of(state: &ClusterState, volume: &VolumeRecord) -> Guards {
    let mut guards = state.guards(volume);
    guards.retain(|guard, _| matches!(guard, Guard::Backups | Guard::MoreBackups));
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
        let left = old.difference(&new).filter_map(|name| state.volume_by_name(name));
        guards.extend(left.flat_map(|volume| state.bequest(volume)));
        let added = new.difference(&old).filter_map(|name| Some(state.volume_by_name(name)?.id));
        for id in Vec::from_iter(added) {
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
    for (key, id) in mirror.keyed() {
        let mut far = mirror.roster.far.iter().flat_map(|far| &far.volumes);
        let Some(far) = far.find(|volume| volume.key == key) else { continue };
        let all = [
            (far.guards.has_backups, Guard::Backups, "regular backups at the far site"),
            (far.guards.has_schedule, Guard::Schedule, "a snapshot schedule at the far site"),
            (far.guards.has_grants, Guard::Grants, "grants at the far site"),
        ];
        let had = all
            .into_iter()
            .filter(|(had, ..)| *had)
            .map(|(_, guard, words)| (guard, String::from(words).into()));
        state.protection.expect(id, Guards::from_iter(had));
    }
}

/// A standby has ended its mirror. A plan that has shared its target with the far site stays out of that target, until
/// an operator says that this site replaces the other.
pub(super) fn leave_shared_targets(state: &mut ClusterState, mirror: &Mirror) {
    let Some(far) = mirror.roster.far.as_ref().and_then(|far| far.site.as_ref()) else { return };
    let covers = |plan: &BackupPlan| {
        let mut volumes = mirror.owned().filter_map(|id| state.volumes.get(&id));
        volumes.any(|volume| state.planned_place(plan, volume).is_some())
    };
    let shared =
        state.plans.by_name.iter().filter(|(_, plan)| far.marks.contains(&plan.mark) && covers(plan));
    for name in Vec::from_iter(shared.map(|(name, _)| name.clone())) {
        state.plans.by_name.entry(name).and_modify(|plan| plan.mark.clear());
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::VolumeId;

    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL};
    use crate::service::VolumeUse;
    use crate::state::findings::{FindingKey, FindingKind, HealthOp, Subject};
    use crate::state::plans::{PlanOp, PlanSettings};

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
