//! The change-over of a cluster to TLS, and its clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blkrepl_engine::control::security::{Access, Client, SecurityOp};
use blkrepl_engine::control::{ClusterOp, ClusterState, Level};
use blkrepl_engine::tls::{Key, Subject};
use blkrepl_engine::types::{Fingerprint, LogIndex, NodeId};
use serde::{Deserialize, Serialize};

use super::{CALL_TIMEOUT, NodeAnswer, NodeCall, call, check_level, done, find, submit};
use crate::admin::events::NewEvent;
use crate::admin::security::{ClientFiles, NewClient, grants};
use crate::admin::{Done, Refusal, RefusalKind};
use crate::node::daemon::Node;

/// How long a cluster may take after its start until its state has all that its nodes can do.
const START_PATIENCE: Duration = Duration::from_secs(10);
/// Longest life of a client's certificate that can be asked for, in seconds.
const VALID_S_MAX: u64 = 100 * 365 * 24 * 3600;

/// What a node has.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Keys {
    own: Fingerprint,
    authority: Option<Fingerprint>,
    #[serde(default)]
    pub(super) next: Option<Fingerprint>,
}

pub(super) fn failed(error: impl std::fmt::Display) -> Refusal {
    format!("{error:#}").into()
}

/// Cluster state, once a cluster that has just been founded is at `level` and has entered its keys. After a while as it
/// is: whoever asks says what is missing.
pub(super) async fn settled(node: &Node, level: Level) -> Arc<ClusterState> {
    let has_keys = node.trust.is_required();
    let mut states = node.control.cluster_state();
    let ready = states.wait_for(|state| state.level >= level && (!has_keys || state.security.is_some()));
    let _in_time = tokio::time::timeout(START_PATIENCE, ready).await.is_ok();
    node.state()
}

/// Answers [`NodeCall::Keys`].
pub(super) async fn keys(node: &Node) -> Result<Keys, Refusal> {
    let own = node.trust.key().await.map_err(failed)?.fingerprint();
    let (authority, next) = node.trust.held().map(|held| (held.present(), held.next())).unwrap_or_default();
    Ok(Keys { own, authority, next })
}

/// Answers [`NodeCall::Enrol`].
pub(super) async fn enrol(node: &Node, from: NodeId, index: LogIndex) -> Result<(), Refusal> {
    if !node.applied(index, CALL_TIMEOUT / 2).await {
        return Err(RefusalKind::Unreachable.with("it lags behind the cluster"));
    }
    let has = |key| node.trust.held().is_some_and(|held| held.authority(key).is_some());
    let has_all =
        node.state().security.as_ref().is_some_and(|now| has(now.authority) && now.next.is_none_or(has));
    if has_all { node.trust.adopt([]).await } else { node.trust.fetch_authority(from).await }.map_err(failed)
}

/// Asks a node for its part of the change-over.
pub(super) async fn ask(node: &Arc<Node>, to: NodeId, question: NodeCall) -> Result<NodeAnswer, Refusal> {
    let answer = match call(node, to, question, CALL_TIMEOUT).await {
        Ok(NodeAnswer::Refused(refusal)) => Err(refusal.into()),
        answer => answer,
    };
    let name = node.state().node_label(to);
    answer.map_err(|refusal| {
        refusal.reworded(|why| {
            format!("every node has to take part, and {name} does not: {why}; mend that and repeat")
        })
    })
}

/// What each node has, unless it only votes.
pub(super) async fn all_keys(
    node: &Arc<Node>,
    state: &ClusterState,
) -> Result<BTreeMap<NodeId, Keys>, Refusal> {
    let mut all = BTreeMap::new();
    for &id in state.nodes.keys().filter(|id| !state.only_votes(**id)) {
        let NodeAnswer::Keys(keys) = ask(node, id, NodeCall::Keys).await? else {
            return Err(format!("{} does not name its key", state.node_label(id)).into());
        };
        all.insert(id, keys);
    }
    Ok(all)
}

/// From now on a client without a certificate is served on a node's own machine only if its user may.
pub(super) async fn check_local_users(node: &Arc<Node>) -> Result<Done, Refusal> {
    check_level(&*settled(node, Level::REJOINING).await, Level::REJOINING, "tell local users apart")?;
    secure(node).await?;
    if !node.trust.checks_local_users() {
        submit(node, ClusterOp::Security(SecurityOp::CheckLocalUsers)).await?;
    }
    let text = "without a certificate, a node serves only its operators, and the users in `nbd.local_users` of its \
                node.toml. Connections that are open go on";
    Ok(Done::of_cluster(text.into()))
}

/// Gives every node a key and the authority, then has them speak TLS only. Goes on where an earlier try has ended.
pub(super) async fn secure(node: &Arc<Node>) -> Result<Done, Refusal> {
    let state = settled(node, Level::SECURITY).await;
    if node.trust.is_required() {
        return Ok(Done::of_cluster("the nodes use TLS already".into()));
    }
    check_level(&state, Level::SECURITY, "use TLS")?;
    let all = all_keys(node, &state).await?;
    let nodes: BTreeMap<NodeId, Fingerprint> = all.iter().map(|(id, keys)| (*id, keys.own)).collect();
    let begun = state.security.as_ref().filter(|begun| begun.nodes == nodes).and_then(|begun| {
        let holder = all.iter().find(|(_, keys)| keys.authority == Some(begun.authority))?;
        Some((begun.authority, *holder.0))
    });
    let (authority, holder) = match begun {
        Some(begun) => begun,
        None => {
            let key = Key::new().map_err(failed)?;
            let authority = key.fingerprint();
            submit(node, ClusterOp::Security(SecurityOp::Begin { authority, nodes, required: false }))
                .await?;
            node.trust.adopt([key]).await.map_err(failed)?;
            (authority, node.config.id)
        }
    };
    let index = node.state().applied;
    for (&id, _) in all.iter().filter(|(id, keys)| **id != holder && keys.authority != Some(authority)) {
        ask(node, id, NodeCall::Enrol { from: holder, index }).await?;
    }
    submit(node, ClusterOp::Security(SecurityOp::Require(authority))).await?;
    let text = format!("the nodes use TLS with each other, under the authority {authority}");
    node.events.record(None, NewEvent::new("secured", text.clone()));
    Ok(Done::of_cluster(format!("{text}\n`blkrepl status` shows where clients are still served without TLS")))
}

pub(super) async fn add_client(node: &Arc<Node>, new: NewClient) -> Result<ClientFiles, Refusal> {
    let NewClient { client: name, volumes, valid_s, replace } = new;
    crate::config::check_name(&name).map_err(|why| RefusalKind::Invalid.with(why))?;
    if name == "none" {
        return Err(RefusalKind::Invalid.with("`--allow none` means no client; choose another name"));
    }
    if valid_s.is_some_and(|seconds| !(1..=VALID_S_MAX).contains(&seconds)) {
        return Err(RefusalKind::Invalid.with("a certificate is valid for one second to 100 years"));
    }
    let state = secured(node).await?;
    let security = state.security.as_ref().ok_or("the cluster is not formed yet")?;
    let held = node.trust.held().ok_or("this node lacks the authority")?;
    let authority = held.authority(security.next.unwrap_or(security.authority));
    let authority = authority.ok_or("this node lacks the new authority; repeat `blkrepl secure --rotate`")?;
    let ids = volumes.iter().map(|(volume, access)| Ok((find(&state, volume)?.id, *access)));
    let volumes = ids.collect::<Result<_, Refusal>>()?;
    let key = Key::new().map_err(failed)?;
    let mut end = valid_s.map(|seconds| SystemTime::now() + Duration::from_secs(seconds));
    if replace {
        // With a mistyped name, the key that was to be shut out would stay valid.
        check_clients(node, [&name].into_iter()).await?;
        let before = security.clients.get(&name).and_then(|client| client.expires);
        end = end.or(before.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds))));
        if valid_s.is_none() && end.is_some_and(|end| end <= SystemTime::now()) {
            let text = format!("the certificate of {name} has ended; give the new one its time with --valid");
            return Err(RefusalKind::Invalid.with(text));
        }
    }
    let certificate = authority.issue(Subject::Client(&name), &key, end).map_err(failed)?;
    let expires = end.map(|end| end.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
    let client = Client { key: key.fingerprint(), expires, volumes, signed_by: security.signer() };
    submit(node, ClusterOp::Security(SecurityOp::AddClient { name, client, replace })).await?;
    Ok(ClientFiles { ca_cert: held.trusted(), client_cert: certificate.to_pem(), client_key: key.to_pem() })
}

/// The state of a cluster that uses TLS.
pub(super) async fn secured(node: &Node) -> Result<Arc<ClusterState>, Refusal> {
    if !node.trust.is_required() {
        return Err(
            RefusalKind::Unsupported.with("the cluster does not use TLS; type `blkrepl secure` first")
        );
    }
    Ok(settled(node, Level::SECURITY).await)
}

/// Fails unless all these clients exist.
pub(super) async fn check_clients(
    node: &Node,
    mut names: impl Iterator<Item = &String>,
) -> Result<(), Refusal> {
    let state = secured(node).await?;
    let is_known = |name: &String| state.security.as_ref().is_some_and(|all| all.clients.contains_key(name));
    names.find(|name| !is_known(name)).map_or(Ok(()), |name| {
        Err(RefusalKind::NotFound.with(format!("no client is named '{name}'; see `blkrepl client list`")))
    })
}

pub(super) async fn remove_client(node: &Arc<Node>, name: String) -> Result<Done, Refusal> {
    check_clients(node, [&name].into_iter()).await?;
    let text = format!("client {name} is shut out");
    submit(node, ClusterOp::Security(SecurityOp::RemoveClient(name))).await?;
    Ok(Done::of_cluster(text))
}

/// Names all clients that may use a volume.
pub(super) async fn allow(
    node: &Arc<Node>,
    name: &str,
    clients: BTreeMap<String, Access>,
) -> Result<Done, Refusal> {
    let volume = find(&node.state(), name)?.id;
    let text = format!("clients of volume {name}: {}", grants(&clients));
    submit(node, ClusterOp::Security(SecurityOp::Allow { volume, clients })).await?;
    Ok(done(node, volume, text))
}
