//! Gathers the input of `status`: each node's own report, and which nodes the asked node cannot reach.
//!
//! A node that does not answer the asked node may answer the others. So the other nodes are asked to relay the question
//! to a silent primary, and a served volume is shown as served whichever link is down.
//!
//! `status` is quick, and treats a slow node as silent. Callers that raise alarms use [`patient_status`]. Callers that
//! need only the nodes or a few volumes use [`partial_status`], whose cost does not grow with the other volumes.

pub(crate) mod foresight;
pub(crate) mod merge;
mod mirrors;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::health::{Risk, judge_with_record};
use blkrepl_api::services::ServiceState;
use blkrepl_api::{MissingView, Refusal, StatusView};
use blkrepl_cluster::health::FindingKey;
use blkrepl_cluster::security::ClientRole;
use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_host::task::{self, JoinSet};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::asker::{self, RoleClient};
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::pages::Scope;
use blkrepl_membership::cluster::reports::OwnReplicas;
use blkrepl_membership::cluster::rpc::STATUS_CALL_TIMEOUT;
use blkrepl_membership::events::wall_seconds;
use tokio::time::{Instant, sleep, timeout_at};

use super::Operations;
use foresight::Sight;
use merge::Gathered;

/// Timeout for a status call that another node relays to a third node.
const RELAYED_CALL_TIMEOUT: Duration = Duration::from_millis(600);
/// How much longer [`status_of_members`] waits.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// Upper limit for the `wait` argument of [`patient_status`].
const WAIT_TIMEOUT_MAX: Duration = Duration::from_secs(20);
/// Pause in [`patient_status`] between a node's answer and the next call to that node.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Merges the cluster state with every node's own report, and judges the result.
pub(crate) async fn status(ops: &Arc<Operations>) -> StatusView {
    status_within(ops, STATUS_CALL_TIMEOUT).await.0
}

/// Like [`status`], but gives each node `limit` to answer. Also returns the cluster state that the status shows.
pub(crate) async fn status_within(ops: &Arc<Operations>, limit: Duration) -> (StatusView, Arc<ClusterState>) {
    let answers = ask_others(ops, &Scope::All, limit).await;
    complete(ops, answers, Scope::All, RELAYED_CALL_TIMEOUT).await
}

/// Like [`status`], but with only these volumes, and without the health.
pub(crate) async fn partial_status(ops: &Arc<Operations>, volumes: &[VolumeId]) -> StatusView {
    let scope = Scope::Only(volumes.to_vec());
    let answers = ask_others(ops, &scope, STATUS_CALL_TIMEOUT).await;
    complete(ops, answers, scope, RELAYED_CALL_TIMEOUT).await.0
}

/// Like [`partial_status`], but waits for a member that is slow. For a decision that needs the word of each member.
pub(crate) async fn status_of_members(ops: &Arc<Operations>, volumes: &[&VolumeRecord]) -> StatusView {
    let scope = Scope::Only(volumes.iter().map(|volume| volume.id).collect());
    let mut answers = ask_others(ops, &scope, STATUS_CALL_TIMEOUT).await;
    let members = volumes.iter().flat_map(|volume| &volume.in_sync).map(|member| member.node);
    let slow = BTreeSet::from_iter(members.filter(|id| *id != ops.config.id && !answers.contains_key(id)));
    answers.extend(
        ops.cluster.reports(slow.into_iter().map(|id| (id, id)).collect(), &scope, MEMBER_TIMEOUT).await,
    );
    complete(ops, answers, scope, RELAYED_CALL_TIMEOUT).await.0
}

/// [`partial_status`] for the volumes with these names.
pub(crate) async fn of_names(ops: &Arc<Operations>, names: &[String]) -> StatusView {
    let state = ops.state();
    let ids: BTreeSet<_> = names.iter().filter_map(|name| Some(state.volume_by_name(name)?.id)).collect();
    partial_status(ops, &Vec::from_iter(ids)).await
}

/// The status for a host or provisioner: its own volumes, or those of them that have these names.
pub(crate) async fn of_asker(ops: &Arc<Operations>, names: Option<&[String]>) -> StatusView {
    let state = ops.state();
    let own =
        state.volumes.values().filter(|it| asker::sees(it) && names.is_none_or(|all| all.contains(&it.name)));
    let mut view = partial_status(ops, &Vec::from_iter(own.map(|volume| volume.id))).await;
    (view.services, view.mirrors, view.jobs, view.tls.ending_clients) = Default::default();
    view.tls.outlasting.clear();
    view.tls.shared_certificates.clear();
    if names.is_none() {
        view.hosts = ops.heartbeats.view(&state);
    }
    if let Some(RoleClient { name: own, role: ClientRole::Host, .. }) = asker::current() {
        view.hosts.retain(|host| host.name == own);
    }
    view
}

/// The reports of the other nodes that answer.
pub(super) async fn ask_others(
    ops: &Operations,
    scope: &Scope,
    limit: Duration,
) -> BTreeMap<NodeId, OwnReplicas> {
    let asked = others(&ops.cluster).into_iter().map(|id| (id, id)).collect();
    ops.cluster.reports(asked, scope, limit).await
}

/// Like [`status`], but waits up to `wait` until every node has answered and everything is served. If a primary does
/// not answer, the relayed call to it adds up to a quarter of `wait` or [`RELAYED_CALL_TIMEOUT`], whichever is longer.
///
/// The nodes are polled meanwhile, because a report from before a failover does not fit the cluster state after it.
pub(crate) async fn patient_status(ops: &Arc<Operations>, wait: Duration) -> StatusView {
    let wait = wait.clamp(STATUS_CALL_TIMEOUT, WAIT_TIMEOUT_MAX);
    let give_up = Instant::now() + wait;
    let others = others(&ops.cluster);
    let question = |of, pause| {
        let ops = Arc::clone(ops);
        async move {
            sleep(pause).await;
            (of, ops.cluster.report_via(of, of, &Scope::All, wait).await)
        }
    };
    let mut asked: JoinSet<_> = others.iter().map(|of| question(*of, Duration::ZERO)).collect();
    let mut answers = BTreeMap::new();
    while let Ok(Some(Ok((of, answer)))) = timeout_at(give_up, asked.join_next()).await {
        if let Ok(replicas) = answer {
            answers.insert(of, replicas);
        }
        if answers.len() == others.len() && is_all_served(ops, answers.clone()).await {
            break;
        }
        asked.spawn(question(of, POLL_INTERVAL));
    }
    drop(asked);
    complete(ops, answers, Scope::All, RELAYED_CALL_TIMEOUT.max(wait / 4)).await.0
}

fn others(cluster: &Cluster) -> Vec<NodeId> {
    cluster.state().nodes.keys().copied().filter(|id| *id != cluster.config.id).collect()
}

/// True if, according to the other nodes' answers, every volume is served or demoted, and no service is on its way.
async fn is_all_served(ops: &Arc<Operations>, answers: BTreeMap<NodeId, OwnReplicas>) -> bool {
    let (view, _) = merged(ops, answers, &Scope::All).await;
    let on_its_way = [ServiceState::Waiting, ServiceState::Starting, ServiceState::Stopping];
    view.volumes.iter().all(|v| v.serving || v.demoted)
        && !view.services.iter().any(|s| on_its_way.contains(&s.state))
}

async fn merged(
    ops: &Arc<Operations>,
    mut answers: BTreeMap<NodeId, OwnReplicas>,
    scope: &Scope,
) -> (StatusView, Sight) {
    let mut own = match scope {
        Scope::All => ops.own_replicas(),
        Scope::Only(ids) => ops.own_replicas_of(&ids.iter().copied().collect()),
    };
    own.sort();
    answers.insert(ops.config.id, own);
    // Read the state last: changes that the answers show may have been applied here meanwhile.
    let state = ops.state();
    let name = ops.config.name.clone();
    let leader = ops.cluster.control.leader();
    let voters = ops.cluster.control.settled_voters();
    let scope = scope.clone();
    let me = ops.cluster.me();
    let now = wall_seconds();
    let is_long = matches!(scope, Scope::All) && state.has_many_volumes();
    let merge = move || {
        let said: Vec<_> = answers.iter().map(|(node, own)| (*node, None, own.has_lease, own)).collect();
        let sight = Sight::new(Arc::clone(&state), voters.clone(), &said);
        let gathered = Gathered { state: &state, me, my_name: &name, leader, voters, answers, now };
        let view = match scope {
            Scope::All => gathered.view(),
            Scope::Only(ids) => gathered.view_of(ids.iter().filter_map(|id| state.volumes.get(id))),
        };
        (view, sight)
    };
    task::compute(is_long, merge).await
}

/// Builds a status from the other nodes' answers. The nodes that answered relay the question to any silent primary.
async fn complete(
    ops: &Arc<Operations>,
    mut answers: BTreeMap<NodeId, OwnReplicas>,
    scope: Scope,
    relay_limit: Duration,
) -> (StatusView, Arc<ClusterState>) {
    let mut relays = Vec::new();
    for of in silent_primaries(&ops.state(), &answers, ops.config.id) {
        relays.extend(answers.keys().map(|via| (*via, of)));
    }
    let relayed = ops.cluster.reports(relays, &scope, relay_limit).await;
    let silent: BTreeSet<u64> = relayed.keys().map(|id| id.0).collect();
    answers.extend(relayed);
    let (mut view, sight) = merged(ops, answers, &scope).await;
    // Take the TLS state from this node: founders use TLS before the cluster state says so.
    view.tls.on = ops.trust.is_required();
    view.tls.checks_local_users = ops.trust.checks_local_users();
    view.tls.digest = ops.trust.digest();
    for node in view.nodes.iter_mut().filter(|node| silent.contains(&node.id)) {
        // The node answered only through a relay.
        node.reachable = false;
    }
    if !ops.cluster.has_service_lease() {
        let why = format!("this is out of date: {} has no lease, and runs no service", view.asked);
        view.services.iter_mut().for_each(|service| service.reason = Some(why.clone()));
    }
    if view.volumes.iter().any(|v| !v.serving && !v.demoted)
        && let Some(why) = ops.cluster.missing_quorum().await
    {
        let idle = view.volumes.iter_mut().filter(|v| !v.serving && !v.demoted);
        idle.for_each(|v| v.note = Some(why.clone()));
    }
    if view.cluster.is_none() {
        view.missing = missing_founders(&ops.cluster).await;
    }
    if matches!(scope, Scope::Only(_)) {
        return (view, sight.state);
    }
    view.hosts = ops.heartbeats.view(&sight.state);
    view.tls.shared_certificates.extend(ops.senders.view(&sight.state));
    let losses = ops.foresight.losses(&sight).await;
    let state = sight.state;
    let is_long = state.has_many_volumes();
    let judge = move || {
        let open = state.findings.open.iter();
        let recorded: Vec<_> =
            open.filter_map(|open| Some((state.name_of(&open.key.subject)?, open))).collect();
        view.health = Some(judge_with_record(&view, losses, accepted_risks(&state), &recorded));
        (view, state)
    };
    task::compute(is_long, judge).await
}

fn accepted_risks(state: &ClusterState) -> Vec<Risk> {
    let risk = |key: &FindingKey| Risk {
        kind: key.kind.word().into(),
        subject: state.name_of(&key.subject).filter(|name| !name.is_empty()).map(Into::into),
    };
    state.findings.accepted.iter().map(risk).collect()
}

/// The founders that this node cannot reach, while the cluster is not formed yet. A node that has joined needs no
/// founders; there, the node itself is missing.
async fn missing_founders(cluster: &Cluster) -> Vec<MissingView> {
    if let Some(me) = cluster.unreached() {
        return vec![me];
    }
    let name = |id: NodeId| {
        let founder = cluster.config.founders.iter().find(|f| f.id == id);
        founder.map_or_else(|| id.to_string(), |f| f.name.clone())
    };
    let missing = cluster.control.missing().await.into_iter();
    missing.map(|m| MissingView { node: name(m.node), control: m.addr, why: m.why }).collect()
}

/// The other nodes that are primary of a volume and did not answer.
fn silent_primaries(
    state: &ClusterState,
    answers: &BTreeMap<NodeId, OwnReplicas>,
    me: NodeId,
) -> BTreeSet<NodeId> {
    let primaries = state.volumes.values().filter_map(|v| v.primary).map(|m| m.node);
    primaries.filter(|id| *id != me && !answers.contains_key(id)).collect()
}

impl Handler<calls::Replicas> for Operations {
    async fn handle(self: &Arc<Self>, _: calls::Replicas) -> Result<OwnReplicas, Refusal> {
        Ok(self.own_replicas())
    }
}

impl Handler<calls::ReplicasOf> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::ReplicasOf) -> Result<OwnReplicas, Refusal> {
        Ok(self.cluster.call(call.of, calls::Replicas {}, STATUS_CALL_TIMEOUT).await?)
    }
}

impl Handler<calls::ReportPage> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::ReportPage) -> Result<OwnReplicas, Refusal> {
        if call.of == self.config.id {
            return Ok(self.own_replicas_of(&call.volumes.into_iter().collect()));
        }
        Ok(self.cluster.call(call.of, call, STATUS_CALL_TIMEOUT).await?)
    }
}
