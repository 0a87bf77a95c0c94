//! The turn of a backup plan, on the leader. In a turn, one node after the other works on the plan, until
//! nothing is due.
//!
//! The job decides by the directory, under its lock, what is due. So a turn too many only looks, and a new leader needs
//! to know nothing of the old one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::backups::{groups_here, is_suspended};
use blkrepl_api::plans::{PlanView, is_due};
use blkrepl_api::request::JobEnd;
use blkrepl_api::snapshots::PointId;
use blkrepl_cluster::fill::Fill;
use blkrepl_cluster::plans::{BackupPlan, PlanOp};
use blkrepl_cluster::service::ServiceSpec;
use blkrepl_cluster::state::backups::Failure;
use blkrepl_cluster::{ClusterOp, ClusterState, NodeKind, NodeRecord};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_host::signals::Interrupt;
use blkrepl_membership::cluster::calls::payload::JobState;
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_membership::events::wall_seconds;
use tokio::time::sleep;

/// Time between two looks at a job.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// A node that is silent for so long is given up. If it has no lease, its job has ended by then.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// What gives a plan its next turn at once if it changes.
#[derive(Clone, PartialEq)]
pub(crate) struct Situation {
    plan: BackupPlan,
    last_due: u64,
    /// The volumes that can be backed up, each with what has last filled it, and the id of its last rollback.
    volumes: Vec<(VolumeId, Option<Fill>, Option<PointId>)>,
    /// Their services, which a backup describes.
    services: Vec<ServiceSpec>,
}

impl Situation {
    /// `None` if the plan has nothing to back up.
    pub(crate) fn of(state: &ClusterState, plan: &BackupPlan, now: u64) -> Option<Self> {
        let groups = groups_here(state, plan).into_values();
        let active = groups.filter(|group| !group.iter().any(|volume| is_suspended(state, volume))).flatten();
        let last_rollback = |id| state.ancestry.get(id).and_then(|ancestry| ancestry.last_rollback);
        let (names, volumes): (BTreeSet<_>, _) =
            active.map(|it| (&it.name, (it.id, it.fill.clone(), last_rollback(&it.id)))).unzip();
        let specs = state.services.by_name.values().map(|service| &service.spec);
        (!names.is_empty()).then(|| Self {
            plan: BackupPlan { trouble: None, ..plan.clone() },
            last_due: plan.settings.last_due(now),
            volumes,
            services: specs
                .filter(|spec| spec.volumes.iter().any(|used| names.contains(&used.name)))
                .cloned()
                .collect(),
        })
    }
}

/// True if a plan has no failure on record, and has the backups that were due at the time `begun`.
pub(crate) fn is_done(state: &ClusterState, name: &str, begun: u64) -> bool {
    state.plans.by_name.get(name).is_none_or(|plan| {
        let lacks =
            |last| is_due(&plan.settings, last, begun) && is_due(&plan.settings, last, wall_seconds());
        PlanView::of(state, name, plan).active().all(|group| group.failure.is_none() && !lacks(group.last))
    })
}

/// Returns true if a node has done all that was due.
pub(crate) async fn turn(cluster: &Arc<Cluster>, name: &str, begun: u64, unwanted: &Interrupt) -> bool {
    let state = cluster.state();
    let mut failures = Vec::new();
    let mut has_worked = false;
    let Some(plan) = state.plans.by_name.get(name) else { return true };
    for node in candidates(cluster, &state, name, plan).await {
        let Some(end) = work(cluster, node, name, unwanted).await else { return false };
        let state = cluster.state();
        if state
            .plans
            .by_name
            .get(name)
            .is_none_or(|now| (&now.settings, &now.mark) != (&plan.settings, &plan.mark))
        {
            return false;
        }
        match end {
            JobEnd::Failed(why) => failures.push(format!("{}: {why}", state.node_label(node))),
            JobEnd::Worked => has_worked = true,
        }
        if has_worked && is_done(&state, name, begun) {
            break;
        }
    }
    failures.iter().for_each(|why| tracing::warn!("backup plan {name} has failed on {why}"));
    let why = if has_worked { None } else { failures.first().map(|why| format!("no node can; {why}")) };
    let state = cluster.state();
    let why = why.as_deref().map(blkrepl_cluster::service::short_line);
    let known = state.plans.by_name.get(name).and_then(|plan| Some(plan.trouble.as_ref()?.why.clone()));
    if why != known {
        let trouble = why.map(|why| Failure { time: wall_seconds(), why, is_repeated: known.is_some() });
        has_worked &= cluster.submit(ClusterOp::Plan(PlanOp::Trouble(name.into(), trouble))).await.is_ok();
    }
    has_worked && is_done(&state, name, begun)
}

/// The nodes that answer. One that works on the plan already comes first, and then one that need not read over the
/// network.
async fn candidates(
    cluster: &Arc<Cluster>,
    state: &ClusterState,
    name: &str,
    plan: &BackupPlan,
) -> Vec<NodeId> {
    let nodes = state.nodes.keys().filter(|id| !state.only_votes(**id));
    let calls = nodes.map(|id| (*id, *id, calls::BackupJob { plan: name.into(), starts: false })).collect();
    let first = state.planned_groups(plan).into_values().flatten().next();
    let primary = first.and_then(|volume| Some(volume.primary?.node));
    let rank = |node: &NodeRecord, job: JobState| {
        let is_witness = node.kind == NodeKind::Witness;
        (
            job != JobState::Running,
            state.duties.contains_key(&node.id),
            primary != Some(node.id),
            is_witness,
            node.id,
        )
    };
    let answers = cluster.call_all(calls, ANSWER_TIMEOUT).await.into_iter();
    let mut ranked =
        Vec::from_iter(answers.filter_map(|(id, job)| Some(rank(state.nodes.get(&id)?, job.ok()?))));
    ranked.sort_unstable();
    ranked.into_iter().map(|(.., id)| id).collect()
}

/// Has a node work on a plan, and waits for the end. `None` if the turn is no longer wanted.
async fn work(cluster: &Cluster, node: NodeId, plan: &str, unwanted: &Interrupt) -> Option<JobEnd> {
    let mut starts = true;
    let mut heard = Instant::now();
    while !unwanted.is_set() {
        match cluster.call(node, calls::BackupJob { plan: plan.into(), starts }, ANSWER_TIMEOUT).await {
            Ok(JobState::Ended(end)) => return Some(end),
            Ok(JobState::Unknown) => return Some(JobEnd::Failed("the node has restarted".into())),
            Ok(JobState::Running) => {
                starts = false;
                heard = Instant::now();
            }
            Err(error) if error.is_unanswered() && heard.elapsed() < SILENCE_TIMEOUT => {}
            Err(error) => return Some(JobEnd::Failed(blkrepl_api::Refusal::from(error).text)),
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}
