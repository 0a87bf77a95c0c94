//! Health on the node: the leader records the findings, operators accept risks, and a node that stops says what stops
//! with it.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::{EventKind, wall_ms};
use blkrepl_api::health::{Finding, what_stops};
use blkrepl_api::{Done, Refusal, services};
use blkrepl_cluster::health::{About, FEW_VOLUMES_MAX, FindingKind, HealthOp, Nature, OpenFinding, Settling};
use blkrepl_cluster::{ClusterOp, ClusterState, Level};
use blkrepl_core::types::{LogIndex, NodeId};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::lookup::{check_level, find_node, find_volume};
use blkrepl_membership::cluster::pages::Scope;
use blkrepl_membership::events::NewEvent;
use blkrepl_raft::boot_time;
use tokio::time::{Instant, sleep, timeout};

use super::Operations;
use super::status::{ask_others, status, status_within};

/// Time between two judgements of the leader.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// So many volumes above [`FEW_VOLUMES_MAX`] add one [`POLL_INTERVAL`] between two judgements of a cluster in which
/// nothing happens.
const VOLUMES_PER_INTERVAL: usize = 32;
/// The longest time between two judgements.
const QUIET_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// How long a node may take to answer the leader. Longer than for `status`, so that a busy node raises no alarm.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long the forecast may delay the stop of a node.
const STOP_TIMEOUT: Duration = Duration::from_millis(1500);

/// While this node leads, records the findings that begin and end. Runs until the task is dropped.
pub(crate) async fn record(ops: Arc<Operations>) {
    let cluster = &ops.cluster;
    let mut settling = Settling::default();
    let mut judged = None;
    loop {
        sleep(POLL_INTERVAL).await;
        if !cluster.leads() || ops.state().level < Level::HEALTH {
            settling = Settling::default();
            judged = None;
            continue;
        }
        let quiet_interval = quiet_interval(ops.state().volumes.len());
        let signs = if quiet_interval.is_zero() { None } else { Some(signs(&ops).await) };
        let is_quiet = |(at, before): &(Instant, _)| *before == signs && at.elapsed() < quiet_interval;
        if judged.as_ref().is_some_and(is_quiet) && !ops.state().burst.is_due(wall_ms()) {
            continue;
        }
        judged = None;
        let (view, state) = status_within(&ops, ANSWER_TIMEOUT).await;
        // A leader that was cut off meanwhile has taken the other nodes for dead.
        let Some(health) = view.health.filter(|health| health.if_it_dies.is_some() && cluster.leads()) else {
            continue;
        };
        let present: Vec<_> = health.open().filter_map(|finding| for_the_record(&state, finding)).collect();
        // Any command ends a burst of events that is over.
        let empty =
            || state.burst.is_due(wall_ms()).then(|| HealthOp::Record { begun: vec![], ended: vec![] });
        let op = settling.decide(&state, &present, boot_time()).or_else(empty);
        judged = (op.is_none() && settling.is_settled()).then(|| (Instant::now(), signs));
        if let Some(op) = op
            && let Err(error) = cluster.control.submit(ClusterOp::Health(op)).await
        {
            tracing::debug!(%error, "findings are not recorded; will try again");
        }
    }
}

/// How long a judgement lasts while the [`signs`] stay the same. It grows with the cost of a judgement.
fn quiet_interval(volumes: usize) -> Duration {
    let intervals =
        u32::try_from(volumes.saturating_sub(FEW_VOLUMES_MAX) / VOLUMES_PER_INTERVAL).unwrap_or(u32::MAX);
    POLL_INTERVAL.saturating_mul(intervals).min(QUIET_INTERVAL_MAX)
}

/// What is cheap to ask, and changes with nearly all trouble: the cluster state, which nodes answer, and their leases.
async fn signs(ops: &Operations) -> (LogIndex, Vec<(NodeId, Option<bool>)>) {
    let answers = ask_others(ops, &Scope::NODES, ANSWER_TIMEOUT).await;
    (ops.state().applied, answers.into_iter().map(|(node, own)| (node, own.has_lease)).collect())
}

fn for_the_record(state: &ClusterState, finding: &Finding) -> Option<OpenFinding> {
    let name = finding.subject.clone().unwrap_or_default();
    // A finding that the cluster's level does not know is shown, but cannot be recorded.
    let kind = finding.known_kind().filter(|kind| kind.level() <= state.level)?;
    let key = state.finding_key(kind, &name, finding.node.as_deref())?;
    // A finding that was taken from the record keeps the name that its texts have, so that they follow a rename later.
    let kept =
        state.findings.get(&key).filter(|open| key.kind.needs_inventory() && open.text == finding.text);
    Some(kept.cloned().unwrap_or_else(|| OpenFinding::new(key, name, &finding.text, &finding.advice)))
}

/// Accepts a risk, or takes the acceptance back.
pub(crate) async fn accept(
    cluster: &Cluster,
    word: &str,
    subject: Option<&str>,
    accepted: bool,
) -> Result<Done, Refusal> {
    let state = cluster.state();
    let is_risk = |kind: &FindingKind| kind.nature() == Nature::Risk;
    let Some(kind) = FindingKind::from_word(&word.replace('-', "_")).filter(is_risk) else {
        let risks: Vec<_> = FindingKind::ALL.iter().copied().filter(is_risk).map(FindingKind::word).collect();
        let text = format!("'{word}' is no risk that can be accepted; these are: {}", risks.join(", "));
        return Err(Refusal::invalid(text));
    };
    let word = kind.word();
    match (kind.about(), subject) {
        (About::Cluster, None) => {}
        (About::Cluster, Some(_)) => {
            return Err(Refusal::invalid(format!("{word} is about the whole cluster; leave the name out")));
        }
        (about, None) => {
            let noun = format!("{about:?}").to_lowercase();
            return Err(Refusal::invalid(format!("{word} is about one {noun}; add the name of the {noun}")));
        }
        (About::Node, Some(name)) => drop(find_node(&state, name)?),
        (About::Volume | About::Replica, Some(name)) => drop(find_volume(&state, name)?),
        (About::Mirror, Some(name)) => drop(super::mirror::find(&state, name)?),
        (About::Service, Some(_)) => {}
    }
    let name = subject.unwrap_or_default();
    let risk = state.finding_key(kind, name, None);
    let risk = risk.ok_or_else(|| services::not_found(name, state.services.by_name.keys()))?;
    check_level(&state, Level::HEALTH, "accept risks")?;
    check_level(&state, kind.level(), "accept this risk")?;
    cluster.submit(ClusterOp::Health(HealthOp::Accept { risk, accepted })).await?;
    let risk = format!("{word} {name}");
    let risk = risk.trim_end();
    Ok(Done::of_cluster(match accepted {
        true => format!("the risk {risk} is accepted; `blkrepl health unaccept {risk}` takes that back"),
        false => format!("the risk {risk} is not accepted"),
    }))
}

/// Before this node stops, records an event about the volumes and services that will stop with it, if there are any.
pub(crate) async fn tell_what_stops(ops: &Arc<Operations>) {
    let name = &ops.config.name;
    if ops.cluster.has_lease()
        && let Ok(view) = timeout(STOP_TIMEOUT, status(ops)).await
        && let Some(what) = what_stops(&view, name)
    {
        let text = format!("without {name}, this stops: {what}. Start {name} again to end that");
        ops.events.record(None, NewEvent::new(EventKind::StopInterrupts, text));
    }
}
