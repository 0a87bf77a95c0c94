//! Decides where replicas go, and the next steps to get them there (docs/internals/planner.md). Pure.
//!
//! ```text
//! facts      what the nodes report              ledger     whether a replica fits into a place
//! place      chooses places                     memory     stalls, and where copies have failed
//! layout     plans moves of replicas            primaries  plans moves of primaries
//! outlook    a job's whole plan, and a dry run  members    which replica can go, and who takes over
//! step       what the runner is asked to do     round      one decision while it is made
//! repair     brings a volume to its wish        verdict    what becomes of a job
//! capacity   the room that a platform is told   parting    what a node's removal will do
//! imports, moving, nodes, services              the steps of each kind of job
//! ```

mod capacity;
mod facts;
mod imports;
mod layout;
mod ledger;
mod members;
mod memory;
mod moving;
mod nodes;
mod outlook;
mod parting;
mod place;
mod primaries;
mod repair;
mod round;
mod services;
mod step;
#[cfg(test)]
mod tests;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blkrepl_core::types::VolumeId;

pub use self::capacity::{Capacity, capacity, spread};
pub use self::facts::{Condition, Facts, Needs, Place, Room, Rooms, VolumeFacts};
use self::imports::Watch;
pub use self::layout::Move;
pub use self::ledger::{Ledger, Origin, Size, reserve};
pub use self::memory::Obstacle;
use self::memory::{Memory, Subject};
use self::moving::Plan;
pub use self::nodes::{Relief, no_relief};
pub use self::outlook::{Outlook, foresee};
pub use self::parting::{check_heir_room, check_heir_services, successors};
pub use self::place::{Choice, Demand, Failures, PoolChoice, place};
use self::repair::Inspector;
use self::round::Round;
pub use self::step::{Addition, Decision, Failure, Purpose, Step, Wait};
use self::verdict::Verdict;
use crate::level::Level;
use crate::state::ClusterState;
use crate::state::jobs::{Awaited, End, Job, JobOp, Progress, Task};

/// The time between two decisions while a job moves something, and while volumes or commands are only watched.
const JOB_INTERVAL: Duration = Duration::from_millis(500);
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);
/// A job reports an obstacle that may pass only after this time.
const PASSING_TIMEOUT: Duration = Duration::from_secs(10);
/// A job that is held up tries again after a tenth of the time so far, within these bounds.
const RETRY_INTERVAL: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));
/// A job that has waited so long for the same thing, other than a replica, counts as stalled.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// The planner of one leader. Times are those of any clock that does not go back.
#[derive(Clone, Debug, Default)]
pub struct Planner {
    /// It only works on the job that [`ClusterState::with_job`] has added, and begins no repair.
    is_guest: bool,
    memory: Memory,
    jobs: BTreeMap<u64, Work>,
    lacks: Needs,
    watched: BTreeSet<VolumeId>,
}

/// What the planner remembers of a job.
#[derive(Clone, Debug, Default)]
struct Work {
    plan: Plan,
    watch: Watch,
    progress: Progress,
    /// When the progress has last changed.
    changed: Duration,
    /// The fewest parts that were left since the job has last waited for something under way.
    least_left: Option<usize>,
    /// While the job is held up: since when, and when it tries again.
    held: Option<(Duration, Duration)>,
}

impl Planner {
    /// A planner for a node that need not lead. It works on the job that [`ClusterState::with_job`] has added.
    #[must_use]
    pub fn for_one_job() -> Self {
        Self { is_guest: true, ..Self::default() }
    }

    fn jobs_of<'a>(&self, state: &'a ClusterState) -> Vec<&'a Job> {
        state.jobs.running().filter(|job| !self.is_guest || job.id == 0).collect()
    }

    fn differing(&self, state: &ClusterState, inspector: &Inspector<'_>) -> BTreeSet<VolumeId> {
        let mut all = inspector.differing();
        all.retain(|id| !self.is_guest || state.replacement(&state.volumes[id]).is_some());
        all
    }

    /// The facts that [`Self::next`] needs; `None` if it would have nothing to decide.
    #[must_use]
    pub fn needs(&mut self, state: &ClusterState) -> Option<Needs> {
        let mut volumes = self.differing(state, &Inspector::new(state));
        if volumes.is_empty() && self.jobs_of(state).is_empty() {
            self.memory.forget_stalls();
            return None;
        }
        volumes.extend(self.watched.iter().filter(|id| state.volumes.contains_key(id)));
        Some(Needs { volumes, ..self.lacks.clone() })
    }

    /// Decides the next step of each job, and of each volume that differs from its wish.
    pub fn next(&mut self, state: &ClusterState, facts: &Facts, now: Duration) -> Decision {
        let inspector = Inspector::new(state);
        let differing = self.differing(state, &inspector);
        let jobs = self.jobs_of(state);
        self.memory.observe(state, facts, now);
        self.jobs.retain(|id, _| jobs.iter().any(|job| job.id == *id));
        if jobs.iter().any(|job| !job.order.task.fills() && !self.jobs.contains_key(&job.id)) {
            self.memory.forgive_all();
        }
        let mut round = Round::new(state, facts, &mut self.memory, now);
        // What is under way comes first. Then the volumes with the fewest copies get the first room.
        let mut volumes = Vec::from_iter(differing.iter().map(|id| &state.volumes[id]));
        volumes.sort_by_key(|volume| (state.replacement(volume).is_none(), volume.in_sync.len()));
        volumes.into_iter().for_each(|volume| round.tend(&inspector, volume));
        for job in &jobs {
            let new = || Work { progress: job.progress.clone(), changed: now, ..Work::default() };
            self.jobs.entry(job.id).or_insert_with(new).advance(&mut round, job);
        }
        let Round { mut decision, lacks, watched, .. } = round;
        if !self.is_guest && state.level >= Level::JOBS {
            decision.reports.extend(self.memory.outages(state, facts).map(JobOp::Outages));
        }
        let has_work = !decision.steps.is_empty() || lacks != Needs::default();
        decision.pause = if has_work {
            Some(Duration::ZERO)
        } else if jobs.iter().any(|job| !job.order.task.fills()) {
            Some(JOB_INTERVAL)
        } else {
            (!jobs.is_empty() || !differing.is_empty()).then_some(REPAIR_INTERVAL)
        };
        self.lacks = lacks;
        self.watched = watched;
        decision
    }

    /// Notes what has become of a step.
    pub fn note(&mut self, step: &Step, result: Result<(), Failure>, now: Duration) {
        let subject = match (step, &result) {
            (Step::Add(new), Err(Failure::OfNode(_))) => Subject::Replica(new.volume, new.node),
            (
                Step::Add(Addition { volume, .. })
                | Step::HandOver { volume, .. }
                | Step::Remove { volume, .. },
                _,
            ) => Subject::Volume(*volume),
            (Step::Commit(job, _) | Step::DeleteSnapshot(job, _), _) => Subject::Job(*job),
        };
        if let (Step::DeleteSnapshot(job, _), Ok(())) = (step, &result) {
            self.jobs.entry(*job).and_modify(|work| work.watch.is_snapshot_gone = true);
        }
        match result {
            Ok(()) => self.memory.forgive(subject),
            Err(Failure::OfNode(obstacle) | Failure::Other(obstacle)) => {
                self.memory.fail(subject, obstacle, now)
            }
        }
    }
}

impl Work {
    /// Takes the next steps of a job, and reports what has changed.
    fn advance(&mut self, round: &mut Round<'_>, job: &Job) {
        let now = round.now;
        if job.order.task.fills() && self.watch.hears(job, now) {
            self.progress = job.progress.clone();
            self.held = None;
            return;
        }
        // Also while the job is held up, or the planner would forget which of them make no progress.
        let fallen_out = round.fallen_out(job);
        round.watched.extend(fallen_out.iter().map(|volume| volume.id));
        if self.held.is_none_or(|(_, retry)| retry <= now) {
            let (left, verdict) = match &job.order.task {
                Task::Drain(node) => round.drain(job.id, *node),
                Task::Remove(removal) => round.remove_node(job.id, removal),
                Task::Import(import) => (job.progress.left, round.conclude(job.id, import, &self.watch)),
                _ => round.move_replicas(job, &mut self.plan),
            };
            if verdict == Verdict::Done {
                let end =
                    job.order.task.import().map_or(End::Done, |import| imports::end_of(round.state, import));
                return round.decision.reports.push(JobOp::End(job.id, end));
            }
            self.follow(round, left, verdict);
        }
        if let Some(Awaited::Replica(volume, _)) = self.progress.awaited {
            round.watched.insert(volume);
        }
        if self.progress != job.progress {
            round.decision.reports.push(JobOp::Report(job.id, Box::new(self.progress.clone())));
        }
    }

    /// An obstacle stays on record while the job only tries again, so that health does not flap.
    fn follow(&mut self, round: &Round<'_>, left: usize, verdict: Verdict) {
        let now = round.now;
        let old = &self.progress;
        let mut new = Progress { left, ..Progress::default() };
        // Volumes that fail in turn make the count go up and down, which is no progress.
        let least = self.least_left.unwrap_or(old.left);
        match verdict {
            Verdict::Acts(_) if (self.held.is_some() || old.is_stalled) && left >= least => return,
            // Nothing is counted while the job waits for facts.
            Verdict::Acts(_) if round.lacks.all_volumes && !old.text.is_empty() => return,
            Verdict::Done => return,
            Verdict::Acts(text) => {
                self.held = None;
                self.least_left = Some(left);
                new.text = text;
            }
            Verdict::Awaits(text, awaited) => {
                self.held = None;
                self.least_left = None;
                new.is_stalled = match awaited {
                    Some(Awaited::Replica(volume, node)) => round.memory.is_stalled(volume, node),
                    // A clone that makes no progress is given up by its primary.
                    Some(Awaited::Clone(_)) => false,
                    _ => text == old.text && (old.is_stalled || now >= self.changed + WAIT_TIMEOUT),
                };
                new.text = text;
                new.awaited = awaited;
            }
            Verdict::Held(Obstacle { refusal, may_pass }) => {
                let since = self.held.map_or(now, |(since, _)| since);
                let pause = (now.saturating_sub(since) / 10).clamp(RETRY_INTERVAL.0, RETRY_INTERVAL.1);
                self.held = Some((since, now + pause));
                new.left = left.max(1);
                new.text.clone_from(&refusal.text);
                new.obstacle = (!may_pass || now >= since + PASSING_TIMEOUT).then_some(refusal);
            }
        }
        if new != self.progress {
            self.progress = new;
            self.changed = now;
        }
    }
}
