//! Nodes that come, or come back with a new store: their tokens, and their admission.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use blkrepl_engine::control::join::{Contact, Token, key_of};
use blkrepl_engine::control::{ClusterOp, ClusterState, Level, NodeAddrs, NodeKind, NodeRecord, StoreId};
use blkrepl_engine::types::{Fingerprint, NodeId};

use super::nodes::meaning;
use super::{
    NodeAnswer, NodeCall, STATUS_CALL_TIMEOUT, call, check_level, find_node, no_quorum, random_id, security,
    submit,
};
use crate::admin::events::NewEvent;
use crate::admin::security::TokenView;
use crate::admin::{Done, Invited, Refusal, RefusalKind};
use crate::config::check_name;
use crate::node::daemon::Node;

/// How long a token lets a node in, unless another time is asked for.
const TOKEN_SECONDS: u64 = 3600;
/// The longest time that can be.
const TOKEN_SECONDS_MAX: u64 = 7 * 24 * 3600;
/// Nodes that a token names.
const CONTACTS_MAX: usize = 4;

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The seconds for which a token is valid.
fn validity(wanted: Option<u64>) -> Result<u64, Refusal> {
    let seconds =
        Some(wanted.unwrap_or(TOKEN_SECONDS)).filter(|seconds| (1..=TOKEN_SECONDS_MAX).contains(seconds));
    seconds.ok_or_else(|| RefusalKind::Invalid.with("a token is valid for one second to seven days"))
}

/// Keeps a place for a node, and gives the token with which it joins.
pub(super) async fn add(
    node: &Arc<Node>,
    name: &str,
    witness: bool,
    vote_only: bool,
    valid_s: Option<u64>,
) -> Result<Invited, Refusal> {
    let valid_s = validity(valid_s)?;
    check_name(name).map_err(|why| RefusalKind::Invalid.with(why))?;
    // Whoever has just started the first node goes on at once.
    let state = security::settled(node, Level::REPLACING).await;
    if state.security.is_none() && node.trust.is_required() {
        return Err(RefusalKind::NoQuorum.with("the cluster is not formed yet; start all its founders"));
    }
    if vote_only {
        check_level(&state, Level::REJOINING, "keep a node to voting")?;
    }
    if let Some(why) = no_quorum(node).await {
        return Err(RefusalKind::NoQuorum.with(why));
    }
    let kind = if witness || vote_only { NodeKind::Witness } else { NodeKind::Data };
    let (secret, now) = (random_id()?, now());
    let (key, expires) = (key_of(secret), now + valid_s);
    submit(node, ClusterOp::Invite { name: name.to_owned(), kind, key, now, expires, vote_only }).await?;
    invited(node, name, secret, valid_s)
}

/// Gives the token with which a node of the cluster comes back under its name, with a new store.
pub(super) async fn rejoin(node: &Arc<Node>, name: &str, valid_s: Option<u64>) -> Result<Invited, Refusal> {
    let (valid_s, state) = (validity(valid_s)?, node.state());
    let id = find_node(&state, name)?;
    check_level(&state, Level::REJOINING, "let a node rejoin")?;
    if call(node, id, NodeCall::Replicas, STATUS_CALL_TIMEOUT * 2).await.is_ok() {
        return Err(RefusalKind::InUse.with(format!(
            "{name} runs, and need not rejoin. If another machine is to take its place, stop {name} first"
        )));
    }
    if let Some(why) = no_quorum(node).await {
        return Err(RefusalKind::NoQuorum.with(why));
    }
    let secret = random_id()?;
    submit(node, ClusterOp::InviteAgain { node: id, key: key_of(secret), expires: now() + valid_s }).await?;
    invited(node, name, secret, valid_s)
}

/// The token of an invitation that was just made.
fn invited(node: &Node, name: &str, secret: u128, valid_s: u64) -> Result<Invited, Refusal> {
    let state = node.state();
    let invited = state.invitations.iter().find(|(_, invitation)| invitation.key == key_of(secret));
    let (&id, invitation) =
        invited.ok_or_else(|| format!("another operator has just invited {name}; use their token"))?;
    let cluster = state.cluster.ok_or("the cluster is not formed yet")?;
    let can_admit = |contact: &&NodeRecord| contact.id != id && !state.only_votes(contact.id);
    let mut contacts: Vec<&NodeRecord> = state.nodes.values().filter(can_admit).collect();
    // The asked node first: it answers.
    contacts.sort_by_key(|contact| contact.id != node.config.id);
    let key = |n: &NodeRecord| state.security.as_ref()?.nodes.get(&n.id).copied();
    let contact = |n: &NodeRecord| Contact {
        node: n.id,
        store: n.store,
        control: n.addrs.control.clone(),
        key: key(n),
    };
    let token = Token {
        cluster,
        node: id,
        name: name.to_owned(),
        kind: invitation.kind,
        secret,
        authority: state.security.as_ref().map(|security| security.authority),
        contacts: contacts.into_iter().take(CONTACTS_MAX).map(contact).collect(),
        rejoins: state.nodes.get(&id).map(|known| known.incarnation.map_or(0, |run| run.boot)),
    };
    Ok(Invited { node: name.to_owned(), id: id.0, token: token.to_string(), expires_s: valid_s })
}

/// The tokens that would let a node in now.
pub(super) fn tokens(state: &ClusterState) -> Vec<TokenView> {
    let now = now();
    let open = state.invitations.iter().filter(|(_, invitation)| invitation.expires > now);
    open.map(|(id, invitation)| TokenView {
        node: invitation.name.clone(),
        kind: invitation.kind.word().into(),
        vote_only: invitation.vote_only,
        rejoins: state.nodes.contains_key(id),
        issued_by: invitation.by.map(|by| state.node_label(by)),
        expires_s: invitation.expires - now,
    })
    .collect()
}

/// Ends the token for the node with this name, also one that has expired by this node's clock.
pub(super) async fn revoke(node: &Arc<Node>, name: &str) -> Result<Done, Refusal> {
    let state = node.state();
    check_level(&state, Level::REJOINING, "revoke a token")?;
    let Some((&id, _)) = state.invitations.iter().find(|(_, invitation)| invitation.name == name) else {
        return Err(RefusalKind::NotFound.with(match state.node_by_name(name) {
            Some(_) => {
                format!("{name} has joined, and has no token; `blkrepl node remove {name}` shuts it out")
            }
            None => format!("there is no token for {name}; see `blkrepl node tokens`"),
        }));
    };
    submit(node, ClusterOp::Revoke { node: id }).await?;
    Ok(Done::of_cluster(format!("the token for {name} lets nobody in any more")))
}

/// A node that comes with a token.
pub struct Newcomer {
    /// The id that the token gives it.
    pub id: NodeId,
    /// The token's secret.
    pub secret: u128,
    /// Identity of its Raft state.
    pub store: StoreId,
    /// Where it is reached.
    pub addrs: NodeAddrs,
    /// The key that it has shown, in a cluster with TLS.
    pub key: Option<Fingerprint>,
}

/// Lets a node in that has a token. Gives what its operator should know.
///
/// # Errors
/// It is refused, or ([`RefusalKind::Uncertain`]) this node cannot say.
pub async fn admit(node: &Arc<Node>, new: Newcomer) -> Result<String, Refusal> {
    let Newcomer { id, secret, store, addrs, key: public_key } = new;
    let (state, key) = (node.state(), key_of(secret));
    let known_key = state.security.as_ref().and_then(|security| security.nodes.get(&id).copied());
    let is_known = state.nodes.get(&id).is_some_and(|known| known.store == store) && known_key == public_key;
    let refuse = |reason, kind: RefusalKind, why: &str| {
        node.refusals.note(reason, format_args!("a new {id}: {why}"));
        let command = if state.nodes.contains_key(&id) {
            "add`, or for the same node with `blkrepl node rejoin"
        } else {
            "add"
        };
        Err(kind.with(format!("{why}; get a new one with `blkrepl node {command}`")))
    };
    // Judged here first, so that a stranger puts nothing into the log.
    if !is_known && state.invitations.get(&id).is_none_or(|invitation| invitation.key != key) {
        let may_lag =
            state.nodes.keys().chain(&state.retired).chain(state.invitations.keys()).all(|known| *known < id);
        let kind = if may_lag { RefusalKind::Uncertain } else { RefusalKind::Failed };
        return refuse("used_token", kind, "this token is used up or revoked, or a later one took its place");
    }
    if !is_known && has_expired(&state, id, now()) {
        let is_void = state.invitations.get(&id).is_some_and(|invitation| invitation.expires == 0);
        let why = if is_void {
            "this token has expired with the cluster's authority"
        } else {
            "this token has expired"
        };
        return refuse("late_token", RefusalKind::Failed, why);
    }
    // A new node waits to be called, at the address with which it was let in.
    let waiting = state.nodes.get(&id).filter(|known| is_known && known.incarnation.is_none());
    if let Some(NodeRecord { name, addrs: old, .. }) =
        waiting.filter(|known| known.addrs.control != addrs.control)
    {
        return Err(RefusalKind::Exists.with(format!(
            "{name} has joined with the address {}. For another one, type `blkrepl node remove {name} --lost` and \
             `blkrepl node add {name}` on a node of the cluster, and join with the new token",
            old.control
        )));
    }
    // The address of a lost node is free for the machine that replaces it.
    for other in state.nodes.values().filter(|other| !is_known && other.addrs.control == addrs.control) {
        if call(node, other.id, NodeCall::Replicas, STATUS_CALL_TIMEOUT * 2).await.is_ok() {
            return Err(RefusalKind::InUse.with(format!(
                "{} runs at {}; repeat the command with this machine's own address. The token is still valid",
                other.name, addrs.control
            )));
        }
    }
    let verb = if state.nodes.contains_key(&id) { "rejoins" } else { "joins" };
    submit(node, ClusterOp::Admit { node: id, key, store, addrs, public_key }).await?;
    let state = node.state();
    if !is_known {
        let text = format!("{} {verb} the cluster", state.node_label(id));
        node.events.record(None, NewEvent::new("node_joined", text));
    }
    Ok(meaning(&state).unwrap_or_default())
}

/// Whether the token of a node that is yet to join has ended.
fn has_expired(state: &ClusterState, id: NodeId, now: u64) -> bool {
    state.invitations.get(&id).is_some_and(|invitation| invitation.expires <= now)
}

/// What the new node asks with its token.
pub fn admission(token: &Token, store: StoreId, addrs: NodeAddrs) -> Result<Vec<u8>, String> {
    let call = NodeCall::Admit { node: token.node, secret: token.secret, store, addrs };
    serde_json::to_vec(&call).map_err(|e| e.to_string())
}

/// The answer to that: what its operator should know, or why it was not let in.
///
/// # Errors
/// Nobody knows whether it was.
pub fn admitted(answer: &[u8]) -> Result<Result<String, String>, String> {
    match serde_json::from_slice(answer) {
        Ok(NodeAnswer::Admitted(text)) => Ok(Ok(text)),
        Ok(NodeAnswer::Refused(refusal)) => match Refusal::from(refusal) {
            Refusal { kind: RefusalKind::Uncertain, text } => Err(text),
            Refusal { text, .. } => Ok(Err(text)),
        },
        Ok(other) => Err(format!("the cluster answered {other:?}")),
        Err(e) => Err(format!("cannot read the cluster's answer: {e}")),
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_engine::control::state::Invitation;

    use super::*;

    #[test]
    fn a_token_holds_until_its_time_is_over() {
        let invitation = Invitation {
            name: "db2".into(),
            kind: NodeKind::Data,
            key: 7,
            expires: 3600,
            by: None,
            vote_only: false,
        };
        let state = ClusterState { invitations: [(NodeId(2), invitation)].into(), ..ClusterState::default() };
        assert_eq!([0, 3599, 3600].map(|now| has_expired(&state, NodeId(2), now)), [false, false, true]);
        assert!(!has_expired(&state, NodeId(3), 3600), "it has none");
    }
}
