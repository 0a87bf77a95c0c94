//! The routines of a node: snapshot schedules and backup plans on the leader, and clones on their primaries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_cluster::{ClusterState, Schedule, VolumeRecord};
use blkrepl_core::types::VolumeId;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::task::JoinSet;
use blkrepl_membership::events::wall_seconds;

use super::JobRunner;
use super::queue::{Pace, Turn, Wanted};
use super::routine::{Agenda, Routine, run};
use crate::backups::turns;
use crate::operations::clone::job as clone;
use crate::operations::snapshot::scheduler;

/// Starts all routines.
pub(crate) fn start(runner: &Arc<JobRunner>, tasks: &mut JoinSet<()>) {
    let cluster = || Arc::clone(&runner.cluster);
    tasks.spawn(run(cluster(), Schedules(Arc::clone(runner))));
    tasks.spawn(run(cluster(), BackupPlans(Arc::clone(runner))));
    for copies in [false, true] {
        let clones =
            Clones { runner: Arc::clone(runner), copies, due: BTreeSet::new(), seen: Arc::default() };
        tasks.spawn(run(cluster(), clones));
    }
}

struct Schedules(Arc<JobRunner>);

impl Routine for Schedules {
    /// The first volume of a schedule.
    type Key = VolumeId;
    /// The schedule, and the beginning of its present period.
    type Situation = (Schedule, u64);

    fn pace(&self) -> Pace {
        Pace { turns_max: 16, slow: None, pause: (Duration::from_secs(5), Duration::from_secs(600)) }
    }

    fn agenda(&mut self, state: &Arc<ClusterState>) -> Agenda<Self> {
        let now = wall_seconds();
        let of_schedule = |schedule: &Schedule| {
            let situation = (schedule.clone(), schedule.keep.period_start(now));
            Some(Wanted { key: *schedule.volumes.first()?, situation, rest: None })
        };
        let mut wanted = Vec::new();
        if self.0.cluster.leads() {
            wanted.extend(state.schedules.iter().filter_map(of_schedule));
        }
        Agenda { wanted, interval: (!state.schedules.is_empty()).then_some(Duration::from_millis(200)) }
    }

    /// The turn of a schedule that was changed finishes its snapshot first.
    fn collides((one, _): &Self::Situation, (other, _): &Self::Situation) -> bool {
        one.volumes.iter().any(|volume| other.volumes.contains(volume))
    }

    fn work(
        &self,
        turn: Turn<Self::Key, Self::Situation>,
        _: Interrupt,
    ) -> impl Future<Output = Result<(), Refusal>> + 'static {
        let ops = Arc::clone(&self.0.ops);
        let (schedule, period) = turn.situation;
        async move { scheduler::run(&ops, &schedule, period, turn.last_failure).await }
    }
}

struct BackupPlans(Arc<JobRunner>);

impl BackupPlans {
    const PAUSE_MIN: Duration = Duration::from_secs(5);
    const PAUSE_MAX: Duration = Duration::from_mins(15);

    /// A plan gets a turn at least so often, which notices files that have vanished, and a check that is due. Each turn
    /// reads the plan's directories, so a cluster with many planned volumes looks less often.
    fn look_interval(planned_volumes: usize) -> Duration {
        Duration::from_secs(5 * planned_volumes as u64).clamp(Duration::from_mins(1), Self::PAUSE_MAX)
    }
}

impl Routine for BackupPlans {
    /// The name of a plan.
    type Key = String;
    type Situation = turns::Situation;

    fn pace(&self) -> Pace {
        Pace { turns_max: 8, slow: Some(Duration::from_secs(30)), pause: (Self::PAUSE_MIN, Self::PAUSE_MAX) }
    }

    fn agenda(&mut self, state: &Arc<ClusterState>) -> Agenda<Self> {
        let now = wall_seconds();
        let mut wanted = Vec::new();
        if self.0.cluster.leads() {
            let groups =
                state.plans.by_name.values().flat_map(|plan| state.planned_groups(plan).into_values());
            let look = Self::look_interval(groups.flatten().count());
            for (name, plan) in state.plans.by_name.iter() {
                let check = plan.settings.check_every_s.map_or(Duration::MAX, Duration::from_secs);
                let rest = if turns::is_done(state, name, now) { check.min(look) } else { Self::PAUSE_MIN };
                let situation = turns::Situation::of(state, plan, now);
                wanted.extend(situation.map(|situation| Wanted {
                    key: name.clone(),
                    situation,
                    rest: Some(rest),
                }));
            }
        }
        let interval = Duration::from_millis(if state.has_many_volumes() { 5000 } else { 500 });
        Agenda { wanted, interval: (!state.plans.by_name.is_empty()).then_some(interval) }
    }

    fn work(
        &self,
        turn: Turn<Self::Key, Self::Situation>,
        unwanted: Interrupt,
    ) -> impl Future<Output = Result<(), Refusal>> + 'static {
        let cluster = Arc::clone(&self.0.cluster);
        async move {
            let is_done = turns::turn(&cluster, &turn.key, wall_seconds(), &unwanted).await;
            is_done.then_some(()).ok_or_else(|| Refusal::failed("a backup is still due"))
        }
    }
}

/// The clones whose primary is here. The quick steps before and after a copy are a routine of their own, so that a live
/// volume is cloned as it is now, however many copies wait.
struct Clones {
    runner: Arc<JobRunner>,
    /// This is the routine that copies the data.
    copies: bool,
    /// The volumes that have such a step next, in the state `seen`.
    due: BTreeSet<VolumeId>,
    seen: Arc<ClusterState>,
}

impl Clones {
    const RETRY_INTERVAL: Duration = Duration::from_secs(1);
    /// A clone is given up after so many failures without progress. A try waits 90 s for a missing primary.
    const TRIES_MAX: u32 = 10;
}

impl Routine for Clones {
    type Key = VolumeId;
    /// The bytes that are copied, and whether this node has a lease. Failures without a lease do not count.
    type Situation = (u64, bool);

    fn pace(&self) -> Pace {
        // Each copy keeps up to 64 MiB in memory.
        Pace {
            turns_max: if self.copies { 2 } else { 64 },
            slow: None,
            pause: (Self::RETRY_INTERVAL, Self::RETRY_INTERVAL),
        }
    }

    fn agenda(&mut self, state: &Arc<ClusterState>) -> Agenda<Self> {
        let cluster = &self.runner.cluster;
        let is_due = |volume: &VolumeRecord| {
            volume.primary == Some(cluster.me()) && clone::has_to_copy(volume) == Some(self.copies)
        };
        for id in state.volumes_changed_since(&self.seen) {
            let _was_known = if state.volumes.get(&id).is_some_and(is_due) {
                self.due.insert(id)
            } else {
                self.due.remove(&id)
            };
        }
        self.seen = Arc::clone(state);
        let has_lease = cluster.has_lease();
        let of_volume = |id: &VolumeId| {
            let situation = (state.volumes.get(id)?.copy_job()?.done_bytes, has_lease);
            Some(Wanted { key: *id, situation, rest: Some(Self::RETRY_INTERVAL) })
        };
        let interval = (!self.due.is_empty()).then_some(Duration::from_millis(100));
        Agenda { wanted: self.due.iter().filter_map(of_volume).collect(), interval }
    }

    fn work(
        &self,
        turn: Turn<Self::Key, Self::Situation>,
        unwanted: Interrupt,
    ) -> impl Future<Output = Result<(), Refusal>> + 'static {
        let ops = Arc::clone(&self.runner.ops);
        let record = self.seen.volumes[&turn.key].clone();
        let (_, has_lease) = turn.situation;
        let is_last = has_lease && turn.failures + 1 >= Self::TRIES_MAX;
        async move { clone::run(&ops, &record, is_last, &unwanted).await }
    }
}
