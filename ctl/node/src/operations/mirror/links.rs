//! What this node knows of each mirror's link, beyond the cluster state.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

use blkrepl_cluster::ClusterState;
use blkrepl_host::sync::lock;
use blkrepl_membership::cluster::reports::{LinkReport, RecoveryAge};
use blkrepl_membership::events::wall_seconds;

/// A report for each mirror, by its id, and when this node first saw the mirror's recovery point.
#[derive(Default)]
pub(crate) struct Links(Mutex<BTreeMap<u128, LinkReport>>, Mutex<BTreeMap<u128, Sighting>>);

/// The wall clock tells only how old a recovery point is when a node first sees it, because that clock may step.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    time: u64,
    age_s: u64,
    at: Instant,
}

impl Sighting {
    /// A time in the future says nothing of the age, and must not count as young for long.
    fn first(time: u64, wall: u64, at: Instant) -> Self {
        Self { time, age_s: wall.abs_diff(time), at }
    }

    fn age(self, now: Instant) -> RecoveryAge {
        let watched_s = now.duration_since(self.at).as_secs();
        RecoveryAge { time: self.time, age_s: self.age_s + watched_s, watched_s }
    }
}

impl Links {
    /// The age of the recovery point that a mirror's record dates to `time`.
    pub(super) fn age(&self, mirror: u128, time: u64) -> RecoveryAge {
        let mut seen = lock(&self.1);
        let now = Instant::now();
        let known = seen.get(&mirror).copied().filter(|known| known.time == time);
        let sighting = known.unwrap_or_else(|| Sighting::first(time, wall_seconds(), now));
        seen.insert(mirror, sighting);
        sighting.age(now)
    }

    /// Notes the ages of all recovery points.
    pub(super) fn watch(&self, state: &ClusterState) {
        lock(&self.1).retain(|id, _| state.mirror_by_id(*id).is_some());
        for mirror in state.mirrors.values() {
            let time = mirror.recovery.map(|recovery| recovery.time).or(mirror.far_time);
            let age = time.map(|time| self.age(mirror.id, time));
            self.of(mirror.id, |link| link.age = age);
        }
    }

    /// Reads or changes the report of a mirror.
    pub(super) fn of<R>(&self, mirror: u128, change: impl FnOnce(&mut LinkReport) -> R) -> R {
        change(lock(&self.0).entry(mirror).or_default())
    }

    /// The reports by the names of their mirrors. Forgets those of deleted mirrors.
    pub(crate) fn reports(&self, state: &ClusterState) -> BTreeMap<String, LinkReport> {
        self.watch(state);
        let mut links = lock(&self.0);
        links.retain(|id, _| state.mirror_by_id(*id).is_some());
        let named =
            |(id, link): (&u128, &LinkReport)| Some((state.mirror_by_id(*id)?.0.to_owned(), link.clone()));
        links.iter().filter_map(named).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_recovery_point_ages_with_the_time_that_passes_whatever_the_wall_clock_says() {
        let links = Links::default();
        let time = wall_seconds() - 100;
        let seen = Instant::now().checked_sub(Duration::from_secs(5)).unwrap();
        // The wall clock has stepped by 95 s since the node saw the point.
        lock(&links.1).insert(1, Sighting::first(time, time + 1, seen));
        assert!((6..60).contains(&links.age(1, time).age_s));
        assert!(links.age(1, time + 86_400).age_s > 80_000, "a point from the future");
    }
}
