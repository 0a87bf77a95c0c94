//! A model of `blkrepl supervise` (`ctl/supervisor`), with the programs and the watchdog of its machine.
//!
//! It goes by the last orders, whatever became of the node's process, and keeps its records until a reboot. It uses all
//! that the rule allows: programs start until the service lease ends, and may live [`FENCE_TIME`] longer.

use std::collections::BTreeMap;

use blkrepl_cluster::service::{FENCE_TIME, Phase, Progress};
use blkrepl_core::types::{LogIndex, Nanos, NodeId};

use super::{Env, Output};
use crate::clock::{Clock, MS, S, Time};

/// Longest start, stop or migration.
const STEP_MAX: Time = 3 * S;
/// How long a forced end takes that is stuck: too long, unless the lease comes back.
const STUCK: Time = 5 * S;

/// All that a node wants of its supervisor.
#[derive(Debug, Default)]
pub(super) struct Orders {
    /// The end of the service lease of these runs.
    pub(super) until: Nanos,
    pub(super) runs: BTreeMap<LogIndex, Order>,
}

#[derive(Debug)]
pub(super) struct Order {
    pub(super) service: String,
    pub(super) phase: Phase,
    pub(super) pause_ms: u64,
    pub(super) paused: bool,
    /// It waits for a live migration.
    pub(super) incoming: bool,
    pub(super) migrate_to: Option<(LogIndex, NodeId)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// The pause before the start.
    Waiting,
    /// Ready for a guest from another node.
    Receiving,
    Starting,
    Running,
    Migrating(LogIndex, NodeId),
    /// What is left of it waits for the order to stop.
    Failed,
    /// It stops in order, and then has this to report.
    Stopping(Progress),
    /// It is ended by force, for this reason.
    Fencing(&'static str),
    Ended,
}

/// One run on this machine.
#[derive(Debug)]
pub(super) struct Job {
    node: NodeId,
    pub(super) id: LogIndex,
    pub(super) service: String,
    /// What there is to report, oldest first.
    pub(super) record: Vec<(Time, Progress)>,
    stage: Stage,
    /// The stage lasts until then at least.
    due: Time,
    /// The end of its service lease.
    until: Nanos,
    has_programs: bool,
    /// The last run that it tried to migrate to.
    tried: Option<LogIndex>,
}

#[derive(Debug)]
pub(super) struct Supervisor {
    node: NodeId,
    pub(super) clock: Clock,
    pub(super) orders: Orders,
    pub(super) jobs: BTreeMap<LogIndex, Job>,
    /// Until then it stands still, and its programs do not.
    pub(super) hangs_until: Time,
}

/// The supervisors of the other machines.
type Others = BTreeMap<NodeId, Supervisor>;

impl Supervisor {
    pub(super) fn new(node: NodeId, clock: Clock) -> Self {
        Self { node, clock, orders: Orders::default(), jobs: BTreeMap::new(), hangs_until: 0 }
    }

    /// True once the watchdog has fired. The world resets the machine at the next tick; nothing runs here meanwhile.
    pub(super) fn is_overdue(&self, now: Time) -> bool {
        let now = self.clock.local(now);
        self.jobs.values().any(|job| job.stage != Stage::Ended && now >= job.until.after(FENCE_TIME))
    }

    /// The runs of which a program lives.
    pub(super) fn programs(&self, now: Time) -> impl Iterator<Item = &Job> {
        let is_reset = self.is_overdue(now);
        self.jobs.values().filter(move |job| job.has_programs && !is_reset)
    }

    /// True if a run has started, and nothing is wrong with it.
    pub(super) fn runs(&self, id: LogIndex, now: Time) -> bool {
        now >= self.hangs_until && self.jobs.get(&id).is_some_and(|job| job.stage == Stage::Running)
    }

    /// One look at everything.
    pub(super) fn turn(&mut self, others: &mut Others, env: &mut Env) {
        if env.now < self.hangs_until || self.is_overdue(env.now) {
            return;
        }
        let orders = &self.orders;
        let now = self.clock.local(env.now);
        // An end is remembered until the cluster knows: a run never starts twice.
        self.jobs.retain(|id, job| job.stage != Stage::Ended || orders.runs.contains_key(id));
        for (id, order) in &orders.runs {
            if now < orders.until || order.phase != Phase::Starting {
                self.jobs.entry(*id).or_insert_with(|| Job::begin(self.node, *id, order, env));
            }
        }
        for job in self.jobs.values_mut() {
            if let Some(order) = orders.runs.get(&job.id) {
                job.until = job.until.max(orders.until);
                if now >= job.until {
                    job.abort("its node lost the lease", env);
                }
                job.follow(order, others, env);
            } else {
                job.abort("the cluster has taken it away", env);
            }
            if let Stage::Fencing(reason) = job.stage
                && env.now >= job.due
            {
                job.report(Progress::Aborted(reason.into()), env);
            }
        }
    }

    /// The check of a run fails.
    pub(super) fn fail(&mut self, id: LogIndex, env: &mut Env) {
        let is_checked =
            self.runs(id, env.now) && self.orders.runs.get(&id).is_some_and(|order| !order.paused);
        if let Some(job) = self.jobs.get_mut(&id)
            && is_checked
        {
            job.fail("the check failed", env);
        }
    }

    /// The supervisor dies, and its successor ends every run.
    pub(super) fn restart(&mut self, env: &mut Env) {
        for job in self.jobs.values_mut().filter(|job| job.stage != Stage::Ended) {
            job.fail("its supervisor died", env);
            job.abort("its supervisor died", env);
        }
    }

    /// Takes a guest, if this run is ready for one.
    fn receive(&mut self, id: LogIndex) -> bool {
        let ready = self.jobs.get_mut(&id).filter(|job| job.stage == Stage::Receiving);
        ready.map(|job| job.has_programs = true).is_some()
    }
}

impl Job {
    fn begin(node: NodeId, id: LogIndex, order: &Order, env: &mut Env) -> Self {
        let mut job = Self {
            node,
            id,
            service: order.service.clone(),
            record: Vec::new(),
            stage: Stage::Waiting,
            due: env.now + order.pause_ms * MS,
            until: Nanos(0),
            has_programs: false,
            tried: None,
        };
        if order.phase != Phase::Starting {
            job.report(Progress::Aborted("its machine restarted".into()), env);
        }
        job
    }

    /// The orderly life of a run.
    fn follow(&mut self, order: &Order, others: &mut Others, env: &mut Env) {
        match self.stage.clone() {
            Stage::Fencing(_) | Stage::Ended => {}
            Stage::Stopping(_) if env.now < self.due => {}
            Stage::Stopping(_) if env.strikes(50) => self.abort("it could not be stopped in order", env),
            Stage::Stopping(end) => self.report(end, env),
            _ if order.phase == Phase::Stopping => self.enter(Stage::Stopping(Progress::Stopped), env),
            _ if env.now < self.due => {}
            Stage::Waiting if order.incoming => {
                self.stage = Stage::Receiving;
                self.report(Progress::Prepared, env);
            }
            Stage::Receiving if order.incoming => {}
            Stage::Waiting | Stage::Receiving => {
                self.has_programs = true;
                self.enter(Stage::Starting, env);
                self.say("service: starts", "", env);
            }
            Stage::Starting if env.strikes(50) => self.fail("it did not start", env),
            Stage::Starting => {
                self.stage = Stage::Running;
                self.report(Progress::Started, env);
            }
            Stage::Running => {
                if let Some((to, node)) = order.migrate_to
                    && self.tried.replace(to) != Some(to)
                {
                    self.enter(Stage::Migrating(to, node), env);
                }
            }
            Stage::Migrating(to, node) => {
                let goes_on = order.migrate_to == Some((to, node)) && !env.strikes(200);
                if goes_on && others.get_mut(&node).is_some_and(|target| target.receive(to)) {
                    self.has_programs = false;
                    self.enter(Stage::Stopping(Progress::Migrated), env);
                } else {
                    self.stage = Stage::Running;
                    self.report(Progress::NotMigrated(to, "no live migration".into()), env);
                }
            }
            Stage::Failed => {}
        }
    }

    fn enter(&mut self, stage: Stage, env: &mut Env) {
        self.stage = stage;
        self.due = env.within(STEP_MAX);
    }

    fn fail(&mut self, reason: &str, env: &mut Env) {
        self.stage = Stage::Failed;
        self.report(Progress::Failed(reason.into()), env);
    }

    fn abort(&mut self, reason: &'static str, env: &mut Env) {
        if !matches!(self.stage, Stage::Fencing(_) | Stage::Ended) {
            self.stage = Stage::Fencing(reason);
            self.due = if env.strikes(200) { env.now + STUCK } else { env.within(2 * S) };
        }
    }

    fn report(&mut self, progress: Progress, env: &mut Env) {
        let (what, reason) = match &progress {
            Progress::Prepared => ("service: prepared", ""),
            Progress::Started => ("service: started", ""),
            Progress::Failed(reason) => ("service: failed", reason.as_str()),
            Progress::NotMigrated(..) => ("service: not migrated", ""),
            Progress::Migrated => ("service: migrated", ""),
            Progress::Stopped | Progress::Unstarted => ("service: stopped", ""),
            Progress::Aborted(reason) => ("service: aborted", reason.as_str()),
        };
        self.say(what, reason, env);
        if progress.is_end() {
            self.stage = Stage::Ended;
            self.has_programs = false;
        }
        self.record.push((env.now, progress));
    }

    fn say(&self, what: &'static str, reason: &str, env: &mut Env) {
        env.out.push(Output::Saw(what, format!("{self} {reason}")));
    }
}

impl std::fmt::Display for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} (run {}) on {}", self.service, self.id, self.node)
    }
}
