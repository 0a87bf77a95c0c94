//! The commands about the record of backups.

use crate::level::Level;
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::backups::{BackupOp, BackupRun};
use crate::state::services::record::short_line;

pub(super) fn apply(state: &mut ClusterState, op: BackupOp) -> Result<(), Refused> {
    if state.level < Level::SNAPSHOTS {
        return Err(Refused::NeedsLevel);
    }
    match op {
        BackupOp::Forget { volume } => drop(state.backups.remove(&volume)),
        BackupOp::Record { volume, run, failure, interval_s } => {
            if !state.volumes.contains_key(&volume) {
                return Err(Refused::NoSuchVolume(volume.to_string()));
            }
            let run = BackupRun { place: short_line(&run.place), ..run };
            let record = state.backups.get_or_insert_with(volume, Default::default);
            record.interval_s = interval_s.or(record.interval_s);
            match failure {
                Some(why) => record.failed = Some((run, short_line(&why))),
                None => (record.last, record.failed) = (Some(run), None),
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL};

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
        assert_eq!((known.overdue_at(), run.place.as_str(), why.len()), (Some(1150), "/mnt/ backup", 300));
        c.must(record(1200, None, None));
        let known = &c.state.backups[&VOL];
        assert_eq!((known.overdue_at(), &known.failed), (Some(1350), &None));
        c.must(record(u64::MAX, None, Some(u64::MAX)));
        assert_eq!(c.state.backups[&VOL].overdue_at(), Some(u64::MAX));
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
