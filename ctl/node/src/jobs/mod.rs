//! Carries out what the planner decides (docs/internals/planner.md), and answers the commands that begin jobs.
//!
//! ```text
//! runner                 on the leader: gathers facts, lets the planner decide, takes its steps, and waits
//! facts, steps           asks the nodes what the planner needs to know; takes one step
//! routine, queue         gives recurring work its turns, within limits and with pauses after failures
//! routines               that work: snapshot schedules, backup plans and clones
//! attend                 begins the job of a command, and tells the command how far the job is
//! drain, remove, moves   the checks before each kind of job, and the answer after it
//! imports                the jobs whose commands do the work themselves
//! record                 `job list`, `job watch` and `job cancel`
//! ```

mod attend;
pub(crate) mod drain;
mod facts;
pub(crate) mod imports;
pub(crate) mod moves;
mod queue;
pub(crate) mod record;
pub(crate) mod remove;
mod routine;
pub(crate) mod routines;
pub(crate) mod runner;
mod steps;

use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::events::EventLog;

use crate::operations::Operations;

/// The parts of the node that jobs use.
pub(crate) struct JobRunner {
    ops: Arc<Operations>,
    cluster: Arc<Cluster>,
    events: Arc<EventLog>,
    commands: attend::Commands,
    started: Instant,
}

impl JobRunner {
    pub(crate) fn new(ops: &Arc<Operations>, cluster: &Arc<Cluster>, events: &Arc<EventLog>) -> Arc<Self> {
        Arc::new(Self {
            ops: Arc::clone(ops),
            cluster: Arc::clone(cluster),
            events: Arc::clone(events),
            commands: attend::Commands::default(),
            started: Instant::now(),
        })
    }

    /// The planner's clock.
    fn now(&self) -> Duration {
        self.started.elapsed()
    }
}
