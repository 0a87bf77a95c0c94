//! Tells a series of backups that has another place each time, such as a dated archive, from several fixed places.
//!
//! The record cannot say which is meant. A place that is used regularly is fixed, and is expected to go on.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_cluster::state::backups::{TIMES_MAX, Target};

/// Passes the interval of each former place of a series on to the next place, and ends its failure.
pub(super) fn pass_on(all: &mut BTreeMap<String, Target>, planned: &BTreeSet<&String>) {
    let mut open =
        Vec::from_iter(all.iter_mut().filter(|(place, it)| !planned.contains(place) && !is_fixed(it)));
    open.sort_by_key(|(_, target)| last_run(target));
    // Names come first. Otherwise the next place of one series would also stand in for another series that has ended.
    let mut successors = Vec::from_iter(
        (0..open.len()).map(|at| (at + 1..open.len()).find(|next| is_renumbered(&open[at], &open[*next]))),
    );
    for at in 0..open.len() {
        let Some(next) = successors[at].or_else(|| successor_by_time(&open, &successors, at)) else {
            continue;
        };
        successors[at] = Some(next);
        let interval_s = open[at].1.interval_s.take();
        open[at].1.failed = None;
        open[next].1.interval_s = open[next].1.interval_s.or(interval_s);
    }
}

/// The first later place that was begun when the place `at` was due, and that continues no other series.
fn successor_by_time(open: &[Place<'_>], successors: &[Option<usize>], at: usize) -> Option<usize> {
    let former = &*open[at].1;
    // A name that returns after a week, such as `full-DATE`, leaves its successor to the backup of the day before.
    let gap_max = former.interval_s.map_or(u64::MAX, gap_in_time_max);
    let is_taken = |next: usize| {
        let mut others = open.iter().zip(successors);
        others.any(|((_, other), successor)| {
            *successor == Some(next)
                && has_backup(other)
                && gap(other, open[next].1).is_some_and(|gap| gap <= gap_max)
        })
    };
    // Only a place that has a backup uses its successor up. A failure may end with any later backup.
    (at + 1..open.len())
        .find(|next| is_next_due(former, open[*next].1) && !(has_backup(former) && is_taken(*next)))
}

fn has_backup(target: &Target) -> bool {
    !target.holding.times.is_empty()
}

/// The longest gap after which a backup still follows the last one in time.
fn gap_in_time_max(interval: u64) -> u64 {
    interval.saturating_add(interval / 2)
}

fn last_run(target: &Target) -> Option<u64> {
    target.holding.times.last().copied().max(target.failed.as_ref().map(|failed| failed.time))
}

/// True if a backup there has followed another one in time. A repetition in the same night does not count.
fn is_fixed(target: &Target) -> bool {
    let times = &target.holding.times;
    let Some(interval) = target.interval_s else { return times.len() > 1 };
    let in_time = interval / 2..=gap_in_time_max(interval);
    let gaps = || {
        times.iter().flat_map(|one| times.iter().filter(move |next| *next > one).map(move |next| next - one))
    };
    let is_frequent = times.len() == TIMES_MAX && gaps().all(|gap| gap < interval);
    is_frequent || gaps().any(|gap| in_time.contains(&gap))
}

/// A place with its record.
type Place<'a> = (&'a String, &'a mut Target);

/// The seconds from the last run at `former` to the last backup at `next`, if that backup is the later one.
fn gap(former: &Target, next: &Target) -> Option<u64> {
    next.holding.times.last()?.checked_sub(last_run(former)?).filter(|gap| *gap > 0)
}

/// True if `next` continues the series of `former` under a name with other numbers.
fn is_renumbered((place, former): &Place<'_>, (next_place, next): &Place<'_>) -> bool {
    // A retention may leave a fixed directory a single backup, so only a date in its name tells.
    let needs_year = former.holding.directory.is_some() || next.holding.directory.is_some();
    gap(former, next).is_some()
        && without_numbers(place) == without_numbers(next_place)
        && (!needs_year || has_year(place) && has_year(next_place))
}

/// True if another tool has begun `next` when the next backup of `former` was due.
fn is_next_due(former: &Target, next: &Target) -> bool {
    let Some((gap, interval)) = gap(former, next).zip(former.interval_s) else { return false };
    // Two fixed places get their first backups at about the same time.
    gap >= interval / 2
        && next.interval_s.is_none_or(|own| own == interval)
        && former.holding.directory.is_none()
        && next.holding.directory.is_none()
}

fn without_numbers(place: &str) -> String {
    place.replace(|c: char| c.is_ascii_digit(), "")
}

fn has_year(place: &str) -> bool {
    place.as_bytes().windows(4).any(|four| four.iter().all(u8::is_ascii_digit))
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::ClusterOp;
    use blkrepl_cluster::fixture::{Cluster, VOL};
    use blkrepl_cluster::state::backups::{BackupOp, BackupRun, Holding};

    use crate::backups::BackupStatus;

    const DAY: u64 = 86_400;

    struct Tool(Cluster);

    impl Tool {
        fn new() -> Self {
            let mut cluster = Cluster::pair();
            cluster.must(ClusterOp::RaiseLevel(blkrepl_cluster::Level::PLANS));
            Self(cluster)
        }

        fn run(&mut self, place: &str, time: u64, failure: Option<&str>, interval_s: Option<u64>) {
            let run = BackupRun { time, place: place.into() };
            let failure = failure.map(Into::into);
            self.0.must(ClusterOp::Backup(BackupOp::Record { volume: VOL, run, failure, interval_s }));
        }

        /// As a timer of blkrepl that keeps one backup.
        fn run_timer(&mut self, place: &str, time: u64) {
            self.run(place, time, None, Some(DAY));
            let holding = Holding { times: vec![time], directory: Some(place.into()), ..Holding::default() };
            let holdings = vec![(VOL, holding)];
            self.0.must(ClusterOp::Backup(BackupOp::Found { place: place.into(), holdings }));
        }

        /// The places that are overdue or have failed.
        fn troubled(&self, now: u64) -> Vec<String> {
            let mut all = BackupStatus::of(&self.0.state, &self.0.state.volumes[&VOL], now).unwrap().targets;
            all.retain(|it| it.runs.is_overdue || it.runs.failed.is_some());
            all.into_iter().map(|it| it.place).collect()
        }
    }

    #[test]
    fn only_the_newest_place_of_a_series_is_expected() {
        let dated: fn(u64) -> String = |day| format!("s3://shop/db-{day}.tar");
        let weekday: fn(u64) -> String =
            |day| ["mo", "tu", "we", "th", "fr", "sa", "su"][day as usize % 7].into();
        let weekly_full: fn(u64) -> String =
            |day| format!("{}-{day}", if day % 7 == 0 { "full" } else { "incr" });
        let dated_weekday: fn(u64) -> String =
            |day| format!("{}-{day}", ["mo", "tu", "we", "th", "fr", "sa", "su"][day as usize % 7]);
        let series =
            [(dated, true), (dated, false), (weekday, true), (weekly_full, true), (dated_weekday, true)];
        for (place, repeats_interval) in series {
            let mut tool = Tool::new();
            for day in 0..100 {
                let interval = (repeats_interval || day == 0).then_some(DAY);
                tool.run(&place(day), day * DAY, None, interval);
                assert!(tool.troubled(day * DAY + DAY).is_empty(), "{}", place(day));
                assert_eq!(tool.troubled(day * DAY + 2 * DAY), [place(day)]);
            }
        }
    }

    #[test]
    fn the_next_place_of_a_series_ends_a_failure() {
        let mut tool = Tool::new();
        tool.run("/db-1.tar", DAY, None, Some(DAY));
        tool.run("/db-1.tar", DAY + 60, None, Some(DAY));
        tool.run("/db-2.tar", 2 * DAY, Some("full"), Some(DAY));
        assert_eq!(tool.troubled(2 * DAY), ["/db-2.tar"]);
        assert_eq!(tool.troubled(3 * DAY), ["/db-1.tar", "/db-2.tar"]);
        tool.run("/db-3.tar", 2 * DAY + 60, None, Some(DAY));
        assert!(tool.troubled(3 * DAY).is_empty());
    }

    #[test]
    fn one_series_does_not_hide_the_end_of_another() {
        for [local_at, far_at] in [[0, 60], [60, 0]] {
            let mut tool = Tool::new();
            for day in 0..5 {
                tool.run(&format!("/local/db-{day}.tar"), day * DAY + local_at, None, Some(DAY));
                if day < 2 {
                    tool.run(&format!("s3://far/db-{day}.tar"), day * DAY + far_at, None, Some(DAY));
                }
            }
            assert_eq!(tool.troubled(4 * DAY + 60), ["s3://far/db-1.tar"]);
        }
    }

    #[test]
    fn each_fixed_place_is_expected() {
        for (gone, good) in [("/nas1", "/nas2"), ("/nas", "/usb")] {
            for nights in [1, 3] {
                let mut tool = Tool::new();
                for day in 0..nights + 2 {
                    if day < nights {
                        tool.run(gone, day * DAY, None, Some(DAY));
                    }
                    tool.run(good, day * DAY + 60, None, Some(DAY));
                }
                assert_eq!(tool.troubled((nights + 1) * DAY + 60), [gone]);
            }
        }
    }

    #[test]
    fn directories_are_a_series_only_if_they_are_dated() {
        let mut timers = Tool::new();
        timers.run_timer("/disk1", 0);
        timers.run_timer("/disk2", 2 * DAY);
        timers.run_timer("/nas/2026-03-01", 0);
        timers.run_timer("/nas/2026-03-03", 2 * DAY);
        assert_eq!(timers.troubled(2 * DAY), ["/disk1"]);
    }
}
