//! The commands about snapshot schedules.

use std::collections::BTreeSet;

use crate::level::Level;
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::schedules::{Schedule, ScheduleOp};

pub(super) fn apply(state: &mut ClusterState, op: ScheduleOp) -> Result<(), Refused> {
    if state.level < Level::SNAPSHOTS {
        return Err(Refused::NeedsLevel);
    }
    match op {
        ScheduleOp::Set(new) => {
            Schedule::check_keep(&new.keep)?;
            let known = new.volumes.iter().filter(|id| state.volumes.contains_key(id));
            if new.volumes.is_empty() || known.collect::<BTreeSet<_>>().len() < new.volumes.len() {
                return Err(Refused::NotFound(
                    "a schedule names each of its volumes once, and they must exist".into(),
                ));
            }
            state.check_splits_no_schedule(&new.volumes)?;
            // A repeated command must not hide that snapshots are overdue.
            if !state.schedules.iter().any(|old| *old == Schedule { since: old.since, ..new.clone() }) {
                state.schedules.retain(|old| !old.volumes.iter().any(|id| new.volumes.contains(id)));
                state.schedules.push(new);
            }
        }
        ScheduleOp::Remove(volumes) => {
            for old in
                state.schedules.iter_mut().filter(|old| old.volumes.iter().any(|id| volumes.contains(id)))
            {
                old.volumes.retain(|id| !volumes.contains(id));
                old.service = None;
            }
        }
    }
    state.follow_services();
    Ok(())
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::VolumeId;

    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL};
    use crate::state::VolumeRecord;

    const WAL: VolumeId = VolumeId(8);

    fn set(volumes: &[VolumeId], keep: &str, since: u64) -> ClusterOp {
        let volumes = volumes.into();
        let keep = keep.parse().unwrap();
        ClusterOp::Schedule(ScheduleOp::Set(Schedule { service: None, volumes, keep, freeze: false, since }))
    }

    #[test]
    fn a_volume_has_one_schedule_which_goes_with_it() {
        let mut c = Cluster::pair();
        assert_eq!(c.refused(set(&[VOL], "2x1h", 1)), Refused::NeedsLevel.to_string());
        c.must(ClusterOp::RaiseLevel(Level::SNAPSHOTS));
        c.state.volumes.insert(WAL, VolumeRecord { id: WAL, name: "wal".into(), ..c.vol().clone() });
        for volumes in [&[][..], &[VOL, VOL], &[VolumeId(9)]] {
            assert!(c.refused(set(volumes, "2x1h", 1)).contains("must exist"));
        }
        assert!(c.refused(set(&[VOL], "200x1h,41x1d", 1)).contains("up to 241"));
        c.must(set(&[VOL], "200x1h,40x1d", 1));
        c.must(set(&[VOL, WAL], "2x1h", 2));
        c.must(set(&[VOL, WAL], "2x1h", 3));
        assert_eq!(Vec::from_iter(c.state.schedules.iter().map(|one| one.since)), [2]);
        let overdue = [None, Some(1), Some(100)].map(|newest| c.state.schedules[0].overdue_at(newest));
        assert_eq!(overdue, [3902, 3902, 4000]);
        assert!(c.refused(set(&[WAL], "2x1d", 4)).contains("have one schedule"));
        c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false });
        assert_eq!(c.state.schedule_of(WAL).unwrap().volumes, [WAL]);
        c.must(ClusterOp::Schedule(ScheduleOp::Remove(vec![WAL])));
        assert_eq!(*c.state.schedules, []);
    }
}
