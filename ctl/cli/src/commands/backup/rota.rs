//! Decides on which directory of a plan its job begins to work next, so that no directory holds up the others. Pure:
//! times are those of any clock that does not go back.
//!
//! The job backs up one directory at a time. Only a backup that lasts gets company, and a check runs beside them all.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The next backup begins when all that run have lasted so long.
const SLOW_MIN: Duration = Duration::from_secs(10);
/// The most backups at one time. Half of them are kept for directories without trouble.
const BACKUPS_MAX: usize = 8;
/// While slow work lasts, the other directories get a look this often, or one each second if there are more.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);

/// One piece of work on the directory at a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Work {
    /// Backs up if that is due, and prunes.
    Backup(String),
    Check(String),
}

/// A directory that can be backed up.
pub(super) struct Place<'a> {
    pub(super) path: &'a str,
    /// A volume is not served, or the last backup has failed.
    pub(super) is_troubled: bool,
}

#[derive(Default)]
pub(super) struct Rota {
    running: BTreeMap<Work, Duration>,
    /// When the last backup of each directory has begun, and for which period of the plan.
    begun: BTreeMap<String, (Duration, u64)>,
    checks: VecDeque<String>,
}

impl Rota {
    /// Begins the next piece of work, if any may begin. `period` tells one period of the plan from the next.
    pub(super) fn next(&mut self, places: &[Place<'_>], period: u64, now: Duration) -> Option<Work> {
        let work = self.next_backup(places, period, now).or_else(|| {
            let is_checking = self.running.keys().any(|work| matches!(work, Work::Check(_)));
            if is_checking { None } else { self.checks.pop_front().map(Work::Check) }
        })?;
        if let Work::Backup(path) = &work {
            self.begun.insert(path.clone(), (now, period));
        }
        self.running.insert(work.clone(), now);
        Some(work)
    }

    fn next_backup(&self, places: &[Place<'_>], period: u64, now: Duration) -> Option<Work> {
        let backups = self.running.iter().filter(|(work, _)| matches!(work, Work::Backup(_)));
        let count = backups.clone().count();
        if count >= BACKUPS_MAX || backups.clone().any(|(_, begun)| now < *begun + SLOW_MIN) {
            return None;
        }
        // Otherwise the job ends, and the plan's next turn begins another.
        let repeats = !self.running.is_empty();
        let interval = LOOK_INTERVAL.max(Duration::from_secs(places.len() as u64));
        let is_due = |place: &&Place<'_>| {
            let is_new = |(at, its): &(Duration, u64)| repeats && (*its != period || now >= *at + interval);
            self.begun.get(place.path).is_none_or(is_new)
                && (!place.is_troubled || count < BACKUPS_MAX / 2)
                && !self.running.contains_key(&Work::Backup(place.path.into()))
        };
        let first =
            places.iter().filter(is_due).min_by_key(|place| (place.is_troubled, self.begun.get(place.path)));
        first.map(|place| Work::Backup(place.path.into()))
    }

    /// Notes the end of a piece of work.
    pub(super) fn end(&mut self, work: &Work, is_check_due: bool) {
        self.running.remove(work);
        if let Work::Backup(path) = work
            && is_check_due
            && !self.checks.contains(path)
            && !self.running.contains_key(&Work::Check(path.clone()))
        {
            self.checks.push_back(path.clone());
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Directories with a capital have trouble.
    fn next(rota: &mut Rota, paths: &str, period: u64, second: u64) -> Option<Work> {
        let places = paths.split(' ').map(|path| Place { path, is_troubled: path.to_lowercase() != path });
        rota.next(&Vec::from_iter(places), period, Duration::from_secs(second))
    }

    fn backup(path: &str) -> Work {
        Work::Backup(path.into())
    }

    #[test]
    fn backups_go_on_during_a_check_and_the_job_ends_with_it() {
        let mut rota = Rota::default();
        assert_eq!(next(&mut rota, "a", 1, 0), Some(backup("a")));
        rota.end(&backup("a"), true);
        let check = next(&mut rota, "a", 1, 1).unwrap();
        assert_eq!((&check, next(&mut rota, "a", 1, 2)), (&Work::Check("a".into()), None));
        assert_eq!(next(&mut rota, "a", 2, 3), Some(backup("a")));
        rota.end(&backup("a"), true);
        rota.end(&check, false);
        assert!(next(&mut rota, "a", 3, 4).is_none() && rota.is_idle());
    }

    #[test]
    fn directories_that_hang_come_last_and_leave_room_for_the_others() {
        let mut rota = Rota::default();
        let mut begun = String::new();
        for second in 0..100 {
            if let Some(Work::Backup(path)) = next(&mut rota, "A B C D E F x", second / 50, second) {
                begun += &format!("{path}{second} ");
                if path == "x" {
                    rota.end(&backup("x"), false);
                }
            }
        }
        assert_eq!(begun, "x0 A1 B11 C21 D31 x50 ");
    }
}
