//! The commands about the record of backups.

use std::collections::BTreeMap;

use blkrepl_core::types::{NodeId, VolumeId};

use crate::level::Level;
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::backups::{
    BackupOp, BackupRecord, BackupRun, Removal, Sighting, TARGETS_MAX, TIMES_MAX, Target, place_of,
};
use crate::state::protection::Place;
use crate::state::services::record::short_line;

pub(super) fn apply(state: &mut ClusterState, origin: NodeId, op: BackupOp) -> Result<(), Refused> {
    if state.level < op.level() {
        return Err(Refused::NeedsLevel);
    }
    match op {
        BackupOp::Forget { volume } => {
            let known = state.backups.get(&volume).into_iter().flat_map(|record| record.by_place.keys());
            Vec::from_iter(known.cloned()).iter().for_each(|place| keep_mount(state, volume, place));
            state.backups.remove(&volume);
        }
        BackupOp::ForgetPlace { volume, place }
            if state.level >= Level::BRANCHES
                && planned_places(state, volume).contains(&place_of(&place)) =>
        {
            target(state, volume, &place).timers.clear();
        }
        BackupOp::ForgetPlace { volume, place } => {
            keep_mount(state, volume, &place_of(&place));
            forget_place(state, volume, &place_of(&place));
        }
        BackupOp::Record { volume, .. } if !state.volumes.contains_key(&volume) => {
            return Err(Refused::NoSuchVolume(volume.to_string()));
        }
        BackupOp::Record { volume, run, failure, interval_s } if state.level < Level::PLANS => {
            let run = BackupRun { place: short_line(&run.place), ..run };
            let record = state.backups.get_or_insert_with(volume, Default::default);
            record.interval_s = interval_s.or(record.interval_s);
            match failure {
                Some(why) => record.failed = Some((run, short_line(&why))),
                None => {
                    record.last = Some(run);
                    record.failed = None;
                }
            }
        }
        BackupOp::Record { volume, run, failure, mut interval_s } => {
            if failure.is_none() {
                targets(state, volume).retain(|_, target| !target.is_slip());
            }
            let knows_timers = state.level >= Level::BRANCHES;
            let has_plan = planned_places(state, volume).contains(&place_of(&run.place));
            let target = target(state, volume, &run.place);
            if knows_timers {
                interval_s =
                    interval_s.map(|named| target.note_timer(named, run.time, failure.is_some(), has_plan));
            }
            target.note(run.time, failure.as_deref().map(short_line), interval_s);
        }
        BackupOp::Found { place, mut holdings } => {
            holdings.retain(|(volume, _)| state.volumes.contains_key(volume));
            for (volume, mut holding) in holdings {
                holding.times.drain(..holding.times.len().saturating_sub(TIMES_MAX));
                for text in
                    [&mut holding.damage, &mut holding.directory, &mut holding.mount].into_iter().flatten()
                {
                    *text = short_line(text);
                }
                if let Some(fork) = &mut holding.fork {
                    fork.own
                        .iter_mut()
                        .chain(&mut fork.whole)
                        .chain([&mut fork.other])
                        .for_each(|text| *text = short_line(text));
                    fork.other_place = fork.other_place.as_deref().map(place_of);
                }
                if let Some(Removal { plan, former, keep, .. }) = holding.removal.as_deref_mut() {
                    plan.iter_mut().chain([former, keep]).for_each(|text| *text = short_line(text));
                }
                holding.fit_to(state.level);
                forget_sighting(state, volume, &place_of(&place));
                let has_looks = state.level >= Level::BRANCHES;
                let target = target(state, volume, &place);
                target.seen_by.insert(origin);
                target.holding = holding;
                if has_looks {
                    target.note_look(origin);
                }
            }
        }
        BackupOp::Did { directory, deeds } => {
            for (volume, deed, guards) in deeds {
                let Some(lineage) = state.volumes.get(&volume).map(|record| record.lineage) else { continue };
                let ancestry = state.ancestry.get_or_insert_with(volume, Default::default);
                ancestry.note(short_line(&directory), lineage, deed);
                state.protection.expect(volume, guards);
            }
        }
        BackupOp::RolledBack { volume, id } => {
            if let Some(ancestry) = state.ancestry.get_mut(&volume) {
                ancestry.last_rollback = Some(id);
            }
        }
        BackupOp::Vacant { name, guards } => {
            super::nodes::check_name("volume", &name)?;
            if state.volume_by_name(&name).is_none() {
                let place = Place::Name(name);
                let known = state.protection.fill(&place);
                state.protection.vacate(place, if known.is_empty() { guards } else { known });
            }
        }
    }
    Ok(())
}

/// A plan no longer backs the volume up to this place. Only a sighting stays of the record, unless a timer is expected
/// to go on there.
pub(super) fn leave_place(state: &mut ClusterState, volume: VolumeId, place: &str) {
    let known = state.backups.get(&volume).and_then(|record| record.by_place.get(place));
    if known.is_none_or(|known| known.expected_timers().next().is_none()) {
        keep_sighting(state, volume, place, |sighting| sighting);
        forget_place(state, volume, place);
    }
}

/// An operator gives the backups at this place up. A later backup must still not land in the empty mount point.
fn keep_mount(state: &mut ClusterState, volume: VolumeId, place: &str) {
    keep_sighting(state, volume, place, |sighting| Sighting { serial: None, ..sighting });
}

fn keep_sighting(state: &mut ClusterState, volume: VolumeId, place: &str, reduce: fn(Sighting) -> Sighting) {
    let sighting = state.backups.get(&volume).and_then(|record| record.by_place.get(place)?.sighting(place));
    if let Some(sighting) = sighting
        && state.level >= Level::BRANCHES
    {
        let left = &mut state.ancestry.get_or_insert_with(volume, Default::default).left;
        left.retain(|other| other.place != place);
        left.push(reduce(sighting));
        left.drain(..left.len().saturating_sub(TARGETS_MAX));
    }
}

/// The place has a record again, which is newer.
fn forget_sighting(state: &mut ClusterState, volume: VolumeId, place: &str) {
    if let Some(ancestry) = state.ancestry.get_mut(&volume) {
        ancestry.left.retain(|left| left.place != place);
    }
}

fn forget_place(state: &mut ClusterState, volume: VolumeId, place: &str) {
    let all = targets(state, volume);
    all.remove(place);
    if all.is_empty() {
        state.backups.remove(&volume);
    }
}

fn targets(state: &mut ClusterState, volume: VolumeId) -> &mut BTreeMap<String, Target> {
    let record = state.backups.get_or_insert_with(volume, Default::default);
    *record = BackupRecord { by_place: record.targets().into_owned(), ..BackupRecord::default() };
    &mut record.by_place
}

fn planned_places(state: &ClusterState, volume: VolumeId) -> Vec<String> {
    let plans = state.plans.by_name.values();
    plans.filter_map(|plan| state.planned_place(plan, state.volumes.get(&volume)?)).collect()
}

/// The record of a target, which is made if need be.
fn target<'s>(state: &'s mut ClusterState, volume: VolumeId, place: &str) -> &'s mut Target {
    let planned = planned_places(state, volume);
    let all = targets(state, volume);
    let place = place_of(place);
    let worth =
        |(_, target): &(_, &Target)| (target.interval_s.is_some(), target.holding.times.last().copied());
    if all.len() >= TARGETS_MAX
        && !all.contains_key(&place)
        && let Some((least, _)) = all.iter().filter(|(place, _)| !planned.contains(place)).min_by_key(worth)
    {
        all.remove(&least.clone());
    }
    all.entry(place).or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL};
    use crate::state::backups::Holding;
    use crate::state::plans::{BackupPlan, PlanOp, PlanSettings};

    fn record(time: u64, failure: Option<&str>, interval_s: Option<u64>) -> ClusterOp {
        let run = BackupRun { time, place: "/mnt/\nbackup".into() };
        ClusterOp::Backup(BackupOp::Record { volume: VOL, run, failure: failure.map(Into::into), interval_s })
    }

    #[test]
    fn a_failure_keeps_the_last_backup_and_a_success_ends_the_failure() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::HEALTH));
        assert_eq!(c.refused(record(1, None, None)), Refused::NeedsLevel.to_string());
        c.must(ClusterOp::RaiseLevel(Level::SNAPSHOTS));
        c.must(record(1000, None, Some(100)));
        c.must(record(1100, Some(&"full ".repeat(999)), None));
        let known = &c.state.backups[&VOL];
        let (run, why) = known.failed.as_ref().unwrap();
        assert_eq!((known.interval_s, run.place.as_str(), why.len()), (Some(100), "/mnt/ backup", 300));
        c.must(record(1200, None, None));
        let known = &c.state.backups[&VOL];
        assert_eq!((known.last.as_ref().map(|run| run.time), &known.failed), (Some(1200), &None));
    }

    #[test]
    fn a_slower_timer_hides_no_faster_one_but_a_changed_timer_has_its_new_interval() {
        let due_after = |named: &[u64]| {
            let mut c = Cluster::pair();
            c.must(ClusterOp::RaiseLevel(Level::BRANCHES));
            for (time, interval_s) in (1..).zip(named) {
                c.must(record(time, None, Some(*interval_s)));
            }
            c.state.backups[&VOL].by_place.values().next().unwrap().interval_s.unwrap()
        };
        assert_eq!(due_after(&[1, 1, 24]), 24);
        assert_eq!(due_after(&[24, 1]), 1);
        assert_eq!(due_after(&[24, 1, 1, 24]), 24);
        assert_eq!(due_after(&[1, 168, 1, 168, 168]), 1);
        assert_eq!(due_after(&[1, 24, 1, 168, 1, 24, 168]), 1);
    }

    #[test]
    fn a_timer_that_has_run_twice_beside_a_plan_is_expected_until_it_is_forgotten() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::BRANCHES));
        let settings = PlanSettings { to: "/mnt/ backup".into(), ..Default::default() };
        let plan = BackupPlan { volumes: vec![VOL], settings, ..Default::default() };
        c.state.plans.by_name.insert("db".into(), plan);
        let mut expected_after = |op| {
            c.must(op);
            Vec::from_iter(c.state.backups[&VOL].by_place["/mnt/ backup"].expected_timers())
        };
        assert_eq!(expected_after(record(1, None, Some(7))), []);
        assert_eq!(expected_after(record(8, None, Some(7))), [(7, 8)]);
        assert_eq!(expected_after(record(15, Some("full"), Some(7))), [(7, 8)]);
        let forget = BackupOp::ForgetPlace { volume: VOL, place: "/mnt/ backup".into() };
        assert_eq!(expected_after(ClusterOp::Backup(forget)), []);
    }

    #[test]
    fn a_timer_beside_a_plan_is_still_expected_when_the_plan_ends_or_moves() {
        let plan = |to: &str| {
            let settings = PlanSettings { to: to.into(), ..Default::default() };
            PlanOp::Set(
                "db".into(),
                Box::new(BackupPlan { volumes: vec![VOL], settings, ..Default::default() }),
            )
        };
        for end in [PlanOp::Remove("db".into()), plan("/other")] {
            let mut c = Cluster::pair();
            c.must(ClusterOp::RaiseLevel(Level::BRANCHES));
            c.must(ClusterOp::Plan(plan("/mnt/ backup")));
            [1, 8].into_iter().for_each(|time| c.must(record(time, None, Some(7))));
            c.must(ClusterOp::Plan(end));
            assert_eq!(c.state.backups[&VOL].by_place["/mnt/ backup"].interval_s, Some(7));
        }
    }

    #[test]
    fn a_backup_to_another_directory_ends_no_failure_but_that_of_a_typing_error() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::SNAPSHOTS));
        c.must(record(1, Some("full"), Some(100)));
        c.must(ClusterOp::RaiseLevel(Level::PLANS));
        let mut to = |place: &str, time, failure: Option<&str>| {
            let run = BackupRun { time, place: place.into() };
            let failure = failure.map(Into::into);
            c.must(ClusterOp::Backup(BackupOp::Record { volume: VOL, run, failure, interval_s: None }));
            let all = c.state.backups[&VOL].targets();
            let failed =
                all.iter().filter(|(_, target)| target.failed.is_some()).map(|(place, _)| place.clone());
            (all.len(), Vec::from_iter(failed).join(","))
        };
        for (place, time) in [("/cron", 2), ("/cron/", 3), ("/typo", 4)] {
            to(place, time, Some("missing"));
        }
        assert_eq!(to("/other", 5, None), (3, "/cron,/mnt/ backup".into()));
        let dated = Vec::from_iter((6..99).map(|day| to(&format!("/dated/{day}"), day, None)));
        assert_eq!(dated.last(), Some(&(TARGETS_MAX, "/mnt/ backup".into())));
    }

    #[test]
    fn damage_stays_on_record_until_a_node_looks_at_that_directory_or_its_successor() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::BRANCHES));
        let mut damaged_after = |node, directory: &str, damage: Option<&str>| {
            let holding = Holding {
                directory: Some(directory.into()),
                damage: damage.map(Into::into),
                ..Holding::default()
            };
            let op = BackupOp::Found { place: "/a".into(), holdings: vec![(VOL, holding)] };
            apply(&mut c.state, NodeId(node), op).unwrap();
            let looks = c.state.backups[&VOL].by_place["/a"].looks.iter();
            Vec::from_iter(looks.filter(|(_, look)| look.damage.is_some()).map(|(node, _)| node.0))
        };
        assert_eq!(damaged_after(2, "two", Some("torn")), [2]);
        assert_eq!(damaged_after(1, "one", None), [2]);
        assert_eq!(damaged_after(3, "two", Some("torn")), [2, 3]);
        assert!(damaged_after(3, "new", None).is_empty());
    }

    #[test]
    fn the_record_outlasts_a_rename_and_goes_with_its_volume_or_on_request() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::SNAPSHOTS));
        c.must(record(1, None, None));
        (0..2).for_each(|_| c.must(ClusterOp::Backup(BackupOp::Forget { volume: VOL })));
        assert!(c.state.backups.is_empty());
        c.must(record(1, None, None));
        c.must(ClusterOp::RenameVolume { volume: VOL, from: "vol0".into(), to: "db".into() });
        assert_eq!(c.state.backups.len(), 1);
        c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false });
        c.refused(record(2, None, None));
        assert!(c.state.backups.is_empty());
    }
}
