//! Gives the backup plans their turns, on the leader. In a turn, one node after the other works on the plan, until
//! nothing is due.
//!
//! The job decides by the directory, under its lock, what is due. So a turn too many only looks, and a new leader needs
//! to know nothing of the old one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::backups::is_suspended;
use blkrepl_api::plans::{PlanView, is_due};
use blkrepl_api::request::JobEnd;
use blkrepl_cluster::fill::Fill;
use blkrepl_cluster::plans::{BackupPlan, PlanOp};
use blkrepl_cluster::service::ServiceSpec;
use blkrepl_cluster::state::backups::Failure;
use blkrepl_cluster::{ClusterOp, ClusterState, NodeKind, NodeRecord};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_host::task::JoinSet;
use blkrepl_membership::cluster::calls::payload::JobState;
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_membership::events::wall_seconds;
use tokio::time::sleep;

/// Time between two looks at the clock, and at a job.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A plan gets a turn at least so often, which notices files that have vanished, and a check that is due.
const LOOK_INTERVAL: Duration = Duration::from_secs(900);
/// The pause after a first failure. It doubles with each further one, up to [`LOOK_INTERVAL`].
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// How long a node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// A node that is silent for so long is given up. If it has no lease, its job has ended by then.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// The most plans that have a turn at the same time.
const TURNS_MAX: usize = 8;

/// What gives a plan its next turn at once if it changes.
#[derive(PartialEq)]
struct Situation {
    plan: BackupPlan,
    last_due: u64,
    /// The volumes that can be backed up, each with what has last filled it.
    volumes: Vec<(VolumeId, Option<Fill>)>,
    /// Their services, which a backup describes.
    services: Vec<ServiceSpec>,
}

impl Situation {
    fn of(state: &ClusterState, plan: &BackupPlan, now: u64) -> Self {
        let groups = state.planned_groups(plan).into_values();
        let active = groups.filter(|group| !group.iter().any(|volume| is_suspended(state, volume))).flatten();
        let (names, volumes): (BTreeSet<_>, _) =
            active.map(|it| (&it.name, (it.id, it.fill.clone()))).unzip();
        let specs = state.services.by_name.values().map(|service| &service.spec);
        Self {
            plan: BackupPlan { trouble: None, ..plan.clone() },
            last_due: plan.settings.last_due(now),
            volumes,
            services: specs
                .filter(|spec| spec.volumes.iter().any(|used| names.contains(&used.name)))
                .cloned()
                .collect(),
        }
    }
}

/// The last turn of a plan.
struct Turn {
    situation: Situation,
    /// `None` while it lasts.
    ended: Option<Instant>,
    /// The pause after it, if it has failed.
    pause: Option<Duration>,
}

/// While this node leads, carries out the plans. Runs until the task is dropped.
pub(crate) async fn follow(cluster: Arc<Cluster>) {
    let mut states = cluster.control.cluster_state();
    let mut last = BTreeMap::<String, Turn>::new();
    let mut running = JoinSet::<(String, bool)>::new();
    while states.wait_for(|state| !state.plans.by_name.is_empty()).await.is_ok() {
        sleep(POLL_INTERVAL * if cluster.state().has_many_volumes() { 10 } else { 1 }).await;
        if !cluster.leads() {
            last = BTreeMap::new();
            running = JoinSet::new();
            continue;
        }
        while let Some(Ok((name, is_done))) = running.try_join_next() {
            if let Some(turn) = last.get_mut(&name) {
                let longer = turn.pause.map_or(PAUSE_MIN, |pause| (pause * 2).min(LOOK_INTERVAL));
                turn.ended = Some(Instant::now());
                turn.pause = (!is_done).then_some(longer);
            }
        }
        let state = cluster.state();
        let now = wall_seconds();
        last.retain(|name, turn| turn.ended.is_none() || state.plans.by_name.contains_key(name));
        // The plan that has waited longest comes first.
        let mut plans = Vec::from_iter(state.plans.by_name.iter());
        plans.sort_by_key(|(name, _)| last.get(*name).map(|turn| turn.ended));
        for (name, plan) in plans {
            let situation = Situation::of(&state, plan, now);
            let before = last.get(name);
            let look =
                plan.settings.check_every_s.map_or(LOOK_INTERVAL, Duration::from_secs).min(LOOK_INTERVAL);
            let rest = || if is_done(&state, name, now) { look } else { PAUSE_MIN };
            let is_next = before.is_none_or(|turn| {
                let has_rested = |ended: Instant| ended.elapsed() >= turn.pause.unwrap_or_else(rest);
                turn.ended.is_some_and(|ended| turn.situation != situation || has_rested(ended))
            });
            if is_next && !situation.volumes.is_empty() && running.len() < TURNS_MAX {
                let pause = before.filter(|turn| turn.situation == situation).and_then(|turn| turn.pause);
                last.insert(name.clone(), Turn { situation, ended: None, pause });
                let cluster = Arc::clone(&cluster);
                let name = name.clone();
                running.spawn(async move { (name.clone(), turn(&cluster, &name, now).await) });
            }
        }
    }
}

/// True if a plan has no failure on record, and has the backups that were due at the time `begun`.
fn is_done(state: &ClusterState, name: &str, begun: u64) -> bool {
    state.plans.by_name.get(name).is_none_or(|plan| {
        let lacks =
            |last| is_due(&plan.settings, last, begun) && is_due(&plan.settings, last, wall_seconds());
        PlanView::of(state, name, plan).active().all(|group| group.failure.is_none() && !lacks(group.last))
    })
}

/// Returns true if a node has done all that was due.
async fn turn(cluster: &Arc<Cluster>, name: &str, begun: u64) -> bool {
    let state = cluster.state();
    let mut failures = Vec::new();
    let mut has_worked = false;
    let Some(plan) = state.plans.by_name.get(name) else { return true };
    for node in candidates(cluster, &state, name, plan).await {
        let end = work(cluster, node, name).await;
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

/// Has a node work on a plan, and waits for the end.
async fn work(cluster: &Cluster, node: NodeId, plan: &str) -> JobEnd {
    let mut starts = true;
    let mut heard = Instant::now();
    loop {
        match cluster.call(node, calls::BackupJob { plan: plan.into(), starts }, ANSWER_TIMEOUT).await {
            Ok(JobState::Ended(end)) => return end,
            Ok(JobState::Unknown) => return JobEnd::Failed("the node has restarted".into()),
            Ok(JobState::Running) => {
                starts = false;
                heard = Instant::now();
            }
            Err(error) if error.is_unanswered() && heard.elapsed() < SILENCE_TIMEOUT => {}
            Err(error) => return JobEnd::Failed(blkrepl_api::Refusal::from(error).text),
        }
        sleep(POLL_INTERVAL).await;
    }
}
