//! The commands about mirrors, as far as they concern more than the mirror's own record.

use std::collections::BTreeSet;

use blkrepl_core::types::{LogIndex, VolumeId};

use super::nodes::check_name;
use super::services;
use crate::level::Level;
use crate::refused::{Refused, User};
use crate::state::ClusterState;
use crate::state::ancestry::{Ancestry, MirrorPart};
use crate::state::mirrors::{Change, MIRRORS_MAX, Mirror, MirrorOp, OFFER_LABEL, Role, Step};

pub(super) fn apply(state: &mut ClusterState, index: LogIndex, op: MirrorOp) -> Result<(), Refused> {
    if state.level < Level::MIRRORS {
        return Err(Refused::NeedsLevel);
    }
    match op {
        // Sessions count on from the log index, so that they lie above those of an earlier record with this id.
        MirrorOp::Create { name, mirror } => create(state, name, Mirror { session: index.0, ..*mirror })?,
        MirrorOp::Change { id, change: wanted } => change(state, id, *wanted)?,
    }
    for id in state.mirrors.values().filter(|it| it.role != Role::Source).flat_map(|it| &it.volumes) {
        if state.volumes.get(id).is_some_and(|volume| volume.life.blank) {
            state.volumes.get_mut(id).into_iter().for_each(|volume| volume.life.blank = false);
        }
    }
    services::settle(state);
    Ok(())
}

fn create(state: &mut ClusterState, name: String, mirror: Mirror) -> Result<(), Refused> {
    check_name("mirror", &name)?;
    mirror.check()?;
    if state.level < Level::MIRROR_CARE && !mirror.roster.is_empty() {
        return Err(Refused::NeedsLevel);
    }
    if state.mirrors.contains_key(&name) || state.mirror_by_id(mirror.id).is_some() {
        return Err(Refused::Exists(format!(
            "a mirror named {name} exists; see `blkrepl mirror show {name}`"
        )));
    }
    if state.mirrors.len() >= MIRRORS_MAX {
        return Err(Refused::maximum(MIRRORS_MAX, "mirrors"));
    }
    let known: BTreeSet<_> = mirror.volumes.iter().filter(|id| state.volumes.contains_key(id)).collect();
    if known.len() < mirror.volumes.len() {
        return Err(Refused::NotFound("a mirror names each of its volumes once, and they must exist".into()));
    }
    known.iter().try_for_each(|id| state.check_users(&state.volumes[*id], User::is_mirror))?;
    known.iter().try_for_each(|id| state.volumes[*id].check_finished())?;
    if mirror.role != Role::Source {
        check_unused(state, &mirror)?;
    }
    state.mirrors.insert(name, mirror);
    Ok(())
}

fn check_unused(state: &ClusterState, mirror: &Mirror) -> Result<(), Refused> {
    state.mirror_user(mirror).map_or(Ok(()), |user| {
        Err(Refused::Busy(format!("{user}; end that first, or wait if it has just ended")))
    })
}

fn change(state: &mut ClusterState, id: u128, change: Change) -> Result<(), Refused> {
    let (name, mirror) =
        state.mirror_by_id(id).ok_or_else(|| Refused::NotFound("the mirror was deleted".into()))?;
    if state.level < change.level() {
        return Err(Refused::NeedsLevel);
    }
    if change == Change::Close {
        check_unused(state, mirror)?;
    }
    let mut next = mirror.changed(name, change.clone())?;
    if let Some(next) = next.as_mut().filter(|next| next.era > mirror.era)
        && matches!(change, Change::Promote | Change::PromoteTo { .. })
        && state.level >= Level::BRANCHES
    {
        next.takeover_era = Some(next.era);
    }
    let added = Vec::from_iter(next.iter().flat_map(Mirror::owned).filter(|id| !mirror.owns(*id)));
    state.check_free_for(mirror, &added)?;
    if let Some(next) = next.as_ref().filter(|next| next.role.is_standby()) {
        check_offered(state, name, next, &added)?;
    }
    // The far site runs these services. They must not start here, too, only because a volume has left the mirror.
    let leaves =
        |id: &VolumeId| change == Change::Delete || next.as_ref().is_some_and(|next| !next.owns(*id));
    let left = Vec::from_iter(mirror.owned().filter(|id| mirror.role != Role::Source && leaves(id)));
    let idle = state.services_on(mirror).filter(|(_, service)| {
        service.run.as_ref().is_none_or(|run| run.ending.is_some())
            && state.volumes_of(service).any(|volume| left.contains(&volume.id))
    });
    let idle: Vec<String> = idle.map(|(name, _)| name.clone()).collect();
    let parts = Vec::from_iter(MirrorPart::all(mirror).filter(|(id, _)| leaves(id)));
    let old = mirror.clone();
    let name = name.to_owned();
    for (id, part) in parts {
        if state.level >= Level::BRANCHES && state.volumes.contains_key(&id) {
            state.ancestry.get_or_insert_with(id, Default::default).former_part = Some(part);
        }
    }
    if let Some(next) = next.as_ref().filter(|next| next.role.is_standby()) {
        mark_volumes(state, &name, &old, next, &change);
    }
    let promoted = next.as_ref().filter(|next| old.role == Role::Promoting && next.role == Role::Source);
    if let Some(next) = promoted {
        super::protection::follow_promotion(state, next);
    }
    let follows = matches!(change, Change::Follow { .. });
    if promoted.is_some() || follows {
        let forget = if follows { Ancestry::forget_deeds } else { Ancestry::forget_restores };
        old.owned().for_each(|id| state.ancestry.get_mut(&id).into_iter().for_each(forget));
    }
    if change == Change::Delete && old.role != Role::Source && state.level >= Level::BRANCHES {
        super::protection::follow_promotion(state, &old);
    }
    super::protection::leave_shared_targets(state, &old, &left);
    match next {
        Some(next) => state.mirrors.insert(name, next),
        None => state.mirrors.remove(&name),
    };
    for name in idle {
        state
            .services
            .parts_mut(crate::service::base_name(&name))
            .into_iter()
            .for_each(|part| part.enabled = false);
    }
    Ok(())
}

/// Fails unless the volumes that a standby is about to overwrite were made or labelled for that, and are not in use.
fn check_offered(state: &ClusterState, name: &str, next: &Mirror, added: &[VolumeId]) -> Result<(), Refused> {
    for (key, id) in next.carried().into_iter().filter(|(_, id)| added.contains(id)) {
        let volume = &state.volumes[&id];
        if !next.may_take(name, key, volume) {
            return Err(Refused::WrongState(format!(
                "volume {} is not meant for mirror {name}",
                volume.name
            )));
        }
        state.check_users(volume, |user| !matches!(user, User::Service(_)))?;
    }
    Ok(())
}

/// Takes the marks off the volumes that a standby's role guards from now on, and marks those as unfinished that leave
/// it without a whole state.
fn mark_volumes(state: &mut ClusterState, name: &str, old: &Mirror, next: &Mirror, change: &Change) {
    for id in next.owned().filter(|id| !old.owns(*id) || old.roster.unfinished.contains(id)) {
        if let Some(volume) = state.volumes.get_mut(&id) {
            volume.fill = None;
            volume.labels.remove(OFFER_LABEL);
        }
    }
    let is_partial = |id: &VolumeId| {
        !old.volumes.contains(id)
            || matches!(change, Change::Step { step: Step::Arrive { partial, .. }, .. } if partial.contains(id))
    };
    for (key, id) in old.all_keyed().into_iter().filter(|(_, id)| !next.owns(*id) && is_partial(id)) {
        if let Some(volume) = state.volumes.get_mut(&id) {
            volume.fill = Some(old.fill_for(name, key));
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::{Fingerprint, LineageId, NodeId};
    use blkrepl_snapshots::PointId;

    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, MIRROR, VOL, create_mirror, member};
    use crate::service::{ServiceOp, ServiceSpec, VolumeUse};
    use crate::state::mirrors::{Adjustment, CommonPoint, FarNode, Position, RecoveryPoint, Start};
    use crate::state::plans::BackupPlan;

    fn change(change: Change) -> ClusterOp {
        ClusterOp::Mirror(MirrorOp::Change { id: MIRROR, change: Box::new(change) })
    }

    fn mirrored() -> Cluster {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::SNAPSHOTS));
        assert_eq!(c.refused(create_mirror("shop")), Refused::NeedsLevel.to_string());
        c.must(ClusterOp::RaiseLevel(Level::MIRRORS));
        c.must(create_mirror("shop"));
        c
    }

    fn begin(c: &Cluster, key: u8, hash: Option<u128>, now: u64) -> ClusterOp {
        let session = c.state.mirrors["shop"].session + 1;
        let key = Fingerprint([key; 32]);
        let nodes = vec![FarNode { name: "far".into(), key, address: "10.0.0.1:7000".into() }];
        change(Change::Begin { session, key, hash, now, nodes })
    }

    fn attach(c: &Cluster, client: &str) -> ClusterOp {
        let by = c.vol().primary.unwrap();
        ClusterOp::Attach { volume: VOL, client: client.into(), by, tenure: None, writes: true }
    }

    const NEW: VolumeId = VolumeId(4242);

    fn shop(c: &Cluster) -> &Mirror {
        &c.state.mirrors["shop"]
    }

    fn step(c: &Cluster, step: Step) -> ClusterOp {
        change(Change::Step { session: shop(c).session, step })
    }

    fn spec(volume: &str) -> Box<ServiceSpec> {
        let volumes = vec![VolumeUse { name: volume.into(), ..VolumeUse::default() }];
        Box::new(ServiceSpec { volumes, ..ServiceSpec::default() })
    }

    fn move_service(c: &mut Cluster, volume: &str) {
        c.must(ClusterOp::Service(ServiceOp::Update { name: "pg".into(), spec: spec(volume) }));
    }

    /// A source that follows the service `pg`, and has the further volume `new`.
    fn following() -> Cluster {
        let mut c = mirrored();
        c.must(ClusterOp::RaiseLevel(Level::MIRROR_CARE));
        c.must(ClusterOp::CreateVolume {
            id: NEW,
            name: "new".into(),
            geometry: c.vol().geometry,
            settings: c.vol().settings,
            replicas: vec![NodeId(1)],
            first: member(1, 1),
            lineage: LineageId(2),
            home: None,
        });
        c.must(ClusterOp::Service(ServiceOp::Create {
            name: "pg".into(),
            spec: spec("vol0"),
            enabled: true,
        }));
        c.must(change(Change::SetVolumes { volumes: vec![VOL], service: Some("pg".into()) }));
        c
    }

    fn arrive(c: &mut Cluster, point: PointId) {
        let position = Position {
            source_lineages: vec![],
            standby_lineages: vec![],
            start: Start::Base(point),
            pass: None,
            voucher: None,
        };
        let recovery = RecoveryPoint { point, time: 1, is_given_up: false };
        let common = CommonPoint { own: point, far: point };
        c.must(step(c, Step::Arrive { position: Box::new(position), recovery, common, partial: vec![] }));
    }

    /// A standby that is about to replace its volume by `new`.
    fn expecting() -> Cluster {
        let mut c = following();
        c.state.mirrors.get_mut("shop").unwrap().role = Role::Standby { has_handed: false };
        arrive(&mut c, PointId(1));
        let expect = step(&c, Step::Expect(vec![(9, NEW)]));
        assert!(c.refused(expect.clone()).contains("volume new is not meant for mirror shop"));
        c.must(ClusterOp::SetFill {
            volume: NEW,
            unfinished: None,
            fill: Some(shop(&c).fill_for("shop", 9)),
        });
        c.must(expect);
        assert!(c.state.mirror_bars(NEW).is_some() && c.state.volumes[&NEW].fill.is_none());
        c
    }

    #[test]
    fn a_source_follows_its_service_once_the_far_site_can_and_a_volume_that_returns_keeps_its_key() {
        let mut c = following();
        c.must(begin(&c, 1, Some(5), 1));
        assert!(
            c.refused(change(Change::SetVolumes { volumes: vec![NEW], service: None })).contains("upgrade")
        );
        move_service(&mut c, "new");
        assert_eq!(shop(&c).volumes, [VOL]);
        c.must(step(&c, Step::Outlined(Some(c.state.outline(shop(&c))))));
        assert_eq!(shop(&c).volumes, [NEW]);
        assert!(c.refused(change(Change::Leave)).contains("being changed"));
        move_service(&mut c, "vol0");
        assert_eq!(shop(&c).keyed(), [(0, VOL)]);
        for volumes in [vec![], vec![NEW, NEW], vec![VolumeId(404)]] {
            c.refused(change(Change::SetVolumes { volumes, service: None }));
        }
        c.must(step(&c, Step::Settle));
        c.must(change(Change::Leave));
    }

    #[test]
    fn a_volume_that_leaves_the_mirror_with_its_service_lacks_the_mirror_until_it_returns() {
        let mut c = following();
        c.must(ClusterOp::RaiseLevel(Level::BRANCHES));
        c.must(begin(&c, 1, Some(5), 1));
        c.must(step(&c, Step::Outlined(Some(c.state.outline(shop(&c))))));
        move_service(&mut c, "new");
        assert_eq!(Vec::from_iter(c.state.protection.lost.keys()), [&VOL]);
        move_service(&mut c, "vol0");
        assert_eq!(Vec::from_iter(c.state.protection.lost.keys()), [&NEW]);
    }

    #[test]
    fn an_outline_lacks_the_mark_of_a_plan_for_another_mirror() {
        let mut c = following();
        c.must(ClusterOp::RaiseLevel(Level::BRANCHES));
        for (name, volume) in [("a", VOL), ("b", NEW)] {
            let plan = BackupPlan { volumes: vec![volume], mark: name.into(), ..Default::default() };
            c.state.plans.by_name.insert(name.into(), plan);
        }
        let marks = |c: &Cluster| Vec::from_iter(c.state.outline(shop(c)).site.unwrap().marks);
        assert_eq!(marks(&c), ["a", "b"]);
        let other = Mirror { volumes: vec![NEW], ..shop(&c).clone() };
        c.state.mirrors.insert("other".into(), other);
        assert_eq!(marks(&c), ["a"]);
    }

    #[test]
    fn a_new_service_of_the_same_name_does_not_take_the_mirror_along() {
        let mut c = following();
        c.must(begin(&c, 1, Some(5), 1));
        c.must(step(&c, Step::Outlined(Some(c.state.outline(shop(&c))))));
        let deleted = c.state.services.by_name.remove("pg").unwrap();
        c.state.settle_mirrors();
        c.state.services.by_name.insert("pg".into(), deleted);
        move_service(&mut c, "new");
        assert_eq!(shop(&c).volumes, [VOL]);
    }

    #[test]
    fn p36_a_promotion_during_a_change_keeps_the_old_volumes_and_opens_no_partial_copy() {
        let mut c = expecting();
        c.must(change(Change::Promote));
        assert_eq!(Vec::from_iter(shop(&c).owned()), [VOL]);
        assert!(c.state.volumes[&NEW].unfinished().is_some() && c.state.services.by_name["pg"].enabled);
    }

    #[test]
    fn the_service_of_a_volume_that_has_left_stays_stopped_and_does_not_pull_the_mirror_back() {
        let mut c = expecting();
        arrive(&mut c, PointId(2));
        assert!(c.state.mirror_of(VOL).is_none() && c.vol().fill.is_none());
        assert!(!c.state.services.by_name["pg"].enabled);
        c.must(change(Change::Promote));
        c.must(change(Change::RolledBack { era: 1 }));
        assert_eq!(shop(&c).keyed(), [(9, NEW)]);
    }

    #[test]
    fn p40_an_unfinished_volume_ends_the_session_bars_a_switch_and_is_no_state_to_return_to() {
        let mut c = following();
        let late = step(&c, Step::Settle);
        let fill = shop(&c).fill_for("other", 1);
        c.state.volumes.get_mut(&VOL).unwrap().fill = Some(fill);
        c.state.settle_mirrors();
        c.refused(late);
        c.refused(change(Change::Leave));
        c.must(step(&c, Step::Supersede { era: 1 }));
        let recovery = RecoveryPoint { point: PointId(1), time: 1, is_given_up: true };
        for next in [Change::Yield, Change::Close, Change::Follow { era: 1, recovery }] {
            c.must(change(next));
        }
        assert!(shop(&c).recovery.is_none() && c.vol().fill.is_none());
    }

    #[test]
    fn an_outline_with_a_name_that_is_not_plain_is_not_stored() {
        let mut c = following();
        let mut outline = c.state.outline(shop(&c));
        outline.services[0].name = "pg; reboot".into();
        c.refused(step(&c, Step::Outlined(Some(outline))));
    }

    #[test]
    fn a_token_admits_one_site_once_and_only_in_time() {
        let mut c = mirrored();
        for (hash, now) in [(None, 1), (Some(6), 1), (Some(5), 101)] {
            assert!(c.refused(begin(&c, 1, hash, now)).contains("token"));
        }
        c.must(begin(&c, 1, Some(5), 100));
        assert!(c.refused(begin(&c, 2, Some(5), 1)).contains("token"));
        c.must(begin(&c, 1, None, 999));
    }

    #[test]
    fn p20_a_new_session_ends_the_steps_of_the_old_one() {
        let mut c = mirrored();
        c.must(begin(&c, 1, Some(5), 1));
        let old = c.state.mirrors["shop"].session;
        c.must(begin(&c, 1, None, 1));
        c.refused(change(Change::Step { session: old, step: Step::Supersede { era: 1 } }));
        c.must(change(Change::Step { session: old + 1, step: Step::Supersede { era: 1 } }));
        assert!(c.refused(attach(&c, "h1")).contains("the far site of mirror shop has taken over"));
    }

    #[test]
    fn a_switch_keeps_the_writer_that_it_finds_and_closes_only_after_it() {
        let mut c = mirrored();
        c.must(attach(&c, "h1"));
        c.must(change(Change::Leave));
        c.must(attach(&c, "h1"));
        assert!(c.refused(change(Change::Close)).contains("a client still uses volume"));
        c.must(ClusterOp::Evict { volume: VOL, client: "h1".into() });
        c.must(change(Change::Close));
        assert!(c.refused(attach(&c, "h1")).contains("admits no new writer"));
        assert!(c.refused(change(Change::Delete)).contains("is being switched"));
        c.must(change(Change::Stay));
        c.must(attach(&c, "h2"));
    }

    #[test]
    fn settings_that_were_changed_at_both_sites_are_merged_one_by_one() {
        let changed = |adjustments: &[Adjustment]| {
            let mut c = mirrored();
            adjustments.iter().for_each(|one| c.must(change(Change::Adjust(one.clone()))));
            c.state.mirrors["shop"].settings
        };
        let every = |seconds| Adjustment { every_s: Some(seconds), ..Adjustment::default() };
        let here = changed(&[every(900), every(300)]);
        let rate = Some(1 << 20);
        let is_paused = Some(true);
        let alert_after_s = Some(200);
        let there = changed(&[Adjustment { rate, is_paused, alert_after_s, ..every(100) }]);
        let both = here.merged(there);
        assert_eq!((both.every_s, both.rate, both.is_paused, both.alert_after_s), (300, rate, true, None));
        assert_eq!([there.merged(here), both.merged(there), there.merged(both)], [both; 3]);
    }

    #[test]
    fn a_volume_is_in_one_mirror_and_outlasts_it() {
        let mut c = mirrored();
        assert!(c.refused(create_mirror("other")).contains("exists"));
        let delete = ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false };
        assert!(c.refused(delete.clone()).contains("belongs to mirror shop"));
        c.refused(change(Change::Adjust(Adjustment { every_s: Some(0), ..Adjustment::default() })));
        c.must(change(Change::Delete));
        c.must(delete);
    }
}
