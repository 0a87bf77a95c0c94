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
    let mut rest = &mut open[..];
    while let [(place, former), later @ ..] = rest {
        let next = later.iter_mut().find(|(next_place, next)| follows(place, former, next_place, next));
        if let Some((_, next)) = next {
            next.interval_s = next.interval_s.or(former.interval_s);
            former.interval_s = None;
            former.failed = None;
        }
        rest = later;
    }
}

fn last_run(target: &Target) -> Option<u64> {
    target.holding.times.last().copied().max(target.failed.as_ref().map(|failed| failed.time))
}

/// True if a backup there has followed another one in time. A repetition in the same night does not count.
fn is_fixed(target: &Target) -> bool {
    let times = &target.holding.times;
    let Some(interval) = target.interval_s else { return times.len() > 1 };
    let in_time = interval / 2..=interval.saturating_add(interval / 2);
    let gaps = || {
        times.iter().flat_map(|one| times.iter().filter(move |next| *next > one).map(move |next| next - one))
    };
    let is_frequent = times.len() == TIMES_MAX && gaps().all(|gap| gap < interval);
    is_frequent || gaps().any(|gap| in_time.contains(&gap))
}

/// True if the last backup of `next` continues the series of `former`.
fn follows(place: &str, former: &Target, next_place: &str, next: &Target) -> bool {
    let Some((then, now)) = last_run(former).zip(next.holding.times.last().copied()) else { return false };
    if now <= then {
        return false;
    }
    let is_renumbered = without_numbers(place) == without_numbers(next_place);
    // A retention may leave a fixed directory a single backup, so only a date in its name tells.
    if former.holding.directory.is_some() || next.holding.directory.is_some() {
        return is_renumbered && has_year(place) && has_year(next_place);
    }
    // Two fixed places get their first backups at about the same time.
    let is_next_due = former.interval_s.is_some_and(|interval| {
        now - then >= interval / 2 && next.interval_s.is_none_or(|own| own == interval)
    });
    is_renumbered || is_next_due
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
        for (place, repeats_interval) in [(dated, true), (dated, false), (weekday, true)] {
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
