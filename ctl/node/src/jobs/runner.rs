//! The leader's loop: gathers facts, lets the planner decide, takes its steps, and waits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_cluster::planner::{Decision, Needs, Planner};
use blkrepl_cluster::{ClusterOp, ClusterState};
use blkrepl_core::types::VolumeId;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::events::NewEvent;
use tokio::time::{sleep, timeout};

use super::JobRunner;

/// How often a node looks whether it leads, and a leader without work whether the state has changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// The same while a job runs.
const JOB_INTERVAL: Duration = Duration::from_millis(250);
/// The least time between two decisions.
const PAUSE_MIN: Duration = Duration::from_millis(10);

impl JobRunner {
    /// Gathers the facts that the planner `needs`, and lets it decide. With many volumes, that takes too long for the
    /// thread that renews the leases.
    pub(super) async fn decide(
        &self,
        planner: &mut Planner,
        state: &Arc<ClusterState>,
        needs: &Needs,
    ) -> Decision {
        let facts = self.gather(state, needs).await;
        let now = self.now();
        let state = Arc::clone(state);
        let mut own = std::mem::take(planner);
        let decide = move || (own.next(&state, &facts, now), own);
        let decision;
        (decision, *planner) = task::compute(self.cluster.state().has_many_volumes(), decide).await;
        decision
    }

    /// Takes the steps of a decision, and tells the planner what has become of them.
    pub(super) async fn act(
        self: &Arc<Self>,
        planner: &mut Planner,
        state: &Arc<ClusterState>,
        decision: &Arc<Decision>,
    ) {
        for (step, result) in decision.steps.iter().zip(self.take_steps(state, decision).await) {
            if let Err(failure) = &result {
                tracing::info!(?step, ?failure, "a step has failed");
            }
            planner.note(step, result, self.now());
        }
    }

    /// Shows what the volumes wait for. `told` has the reason of each volume's last event.
    fn publish(&self, state: &ClusterState, decision: &Decision, told: &mut BTreeMap<VolumeId, String>) {
        told.retain(|id, _| decision.waits.contains_key(id));
        for (id, wait) in decision.waits.iter().filter(|(_, wait)| wait.blocks_rebuild) {
            if told.insert(*id, wait.text.clone()).as_ref() != Some(&wait.text) {
                let text = format!("its copies cannot be restored yet: {}", wait.text);
                self.events
                    .record(Some(&state.volumes[id].name), NewEvent::new(EventKind::RestoreWaits, text));
            }
        }
        *lock(&self.ops.waits) = decision.waits.iter().map(|(id, wait)| (*id, wait.text.clone())).collect();
    }
}

/// While this node leads, carries out the jobs, and brings the volumes to their wishes. Runs until the task is dropped.
pub(crate) async fn run(runner: Arc<JobRunner>) {
    let cluster = &runner.cluster;
    let mut states = cluster.control.cluster_state();
    let mut planner = Planner::default();
    let mut told = BTreeMap::new();
    // The state in which there was nothing to decide.
    let mut idle_at = None;
    loop {
        let state = Arc::clone(&states.borrow_and_update());
        if cluster.control.leader() != Some(cluster.config.id) {
            planner = Planner::default();
        }
        let mut needs = None;
        if cluster.leads() && idle_at != Some(state.applied) {
            needs = planner.needs(&state);
            idle_at = needs.is_none().then_some(state.applied);
        }
        let mut decision = Arc::new(Decision::default());
        if let Some(needs) = &needs {
            decision = Arc::new(runner.decide(&mut planner, &state, needs).await);
        }
        runner.publish(&state, &decision, &mut told);
        // A leader that was cut off meanwhile has taken the other nodes for dead.
        if cluster.leads() {
            for report in &decision.reports {
                if let Err(why) = cluster.submit(ClusterOp::Job(report.clone())).await {
                    tracing::debug!("the progress of a job is not recorded; will try again: {why}");
                }
            }
            runner.act(&mut planner, &state, &decision).await;
        }
        let has_jobs = state.jobs.moving().next().is_some();
        let pause = decision.pause.unwrap_or(if has_jobs { JOB_INTERVAL } else { IDLE_INTERVAL });
        if needs.is_some() {
            sleep(PAUSE_MIN).await;
        }
        // A job goes on as soon as a replica is in sync. Repairs can wait for the clock, whatever else happens.
        let is_news =
            |now: &Arc<ClusterState>| now.applied != state.applied && now.jobs.moving().next().is_some();
        if matches!(timeout(pause, states.wait_for(is_news)).await, Ok(Err(_))) {
            return;
        }
    }
}
