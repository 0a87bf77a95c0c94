//! Nodes that join, or rejoin with a new database: their tokens, and their admission.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::{NodeAdd, NodeRejoin};
use blkrepl_api::security::TokenView;
use blkrepl_api::{Done, Invited, Refusal, RefusalKind};
use blkrepl_cluster::{ClusterOp, ClusterState, Level, NodeKind, NodeRecord};
use blkrepl_core::types::NodeId;
use blkrepl_host::config::check_name;
use blkrepl_host::random::random_id;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::{check_level, find_node};
use blkrepl_membership::cluster::rpc::STATUS_CALL_TIMEOUT;
use blkrepl_membership::events::{NewEvent, wall_seconds};
use blkrepl_membership::peers::tls::enrol::Newcomer;
use blkrepl_raft::join::{Contact, Token, bound_key_of, key_of};
use blkrepl_tls::PublicKey;

use crate::operations::{Operations, security};

/// The default validity of a join token, in seconds.
const TOKEN_SECONDS: u64 = 3600;
/// The longest validity that can be requested for a token.
const TOKEN_SECONDS_MAX: u64 = 7 * 24 * 3600;
/// The most contact nodes that a token lists.
const CONTACTS_MAX: usize = 4;

/// Checks the requested validity of a token, in seconds, and applies the default.
fn validity(wanted: Option<u64>) -> Result<u64, Refusal> {
    let seconds =
        Some(wanted.unwrap_or(TOKEN_SECONDS)).filter(|seconds| (1..=TOKEN_SECONDS_MAX).contains(seconds));
    seconds.ok_or_else(|| Refusal::invalid("a token is valid for one second to seven days"))
}

/// Reserves a name and an id in the cluster for a new node, and returns the node's join token.
pub(crate) async fn add(ops: &Arc<Operations>, request: &NodeAdd) -> Result<Invited, Refusal> {
    let NodeAdd { node: ref name, witness, vote_only, valid_s, ref public_key } = *request;
    let valid_s = validity(valid_s)?;
    check_name(name).map_err(Refusal::invalid)?;
    // This command may follow right after the start of the first node, so wait for the cluster to settle.
    let state = security::settled(ops, Level::REPLACING).await;
    if state.security.is_none() && ops.trust.is_required() {
        return Err(RefusalKind::NoQuorum.with("the cluster is not formed yet; start all its founders"));
    }
    if vote_only {
        check_level(&state, Level::REJOINING, "keep a node to voting")?;
    }
    ops.cluster.check_quorum().await?;
    let kind = if witness || vote_only { NodeKind::Witness } else { NodeKind::Data };
    let secret = random_id().map_err(Refusal::failed)?;
    let now = wall_seconds();
    let key = invitation_key(ops, name, secret, public_key.as_deref()).await?;
    let expires = now + valid_s;
    ops.cluster
        .submit(ClusterOp::Invite { name: name.to_owned(), kind, key, now, expires, vote_only })
        .await?;
    invited(ops, name, secret, key, valid_s)
}

/// Issues the token with which a known node rejoins the cluster under its name, with a new database.
pub(crate) async fn rejoin(ops: &Arc<Operations>, request: &NodeRejoin) -> Result<Invited, Refusal> {
    let NodeRejoin { node: ref name, valid_s, ref public_key } = *request;
    let valid_s = validity(valid_s)?;
    let state = ops.state();
    let id = find_node(&state, name)?;
    check_level(&state, Level::REJOINING, "let a node rejoin")?;
    if ops.cluster.probe(id, STATUS_CALL_TIMEOUT * 2).await.is_ok() {
        return Err(RefusalKind::InUse.with(format!(
            "{name} runs, and need not rejoin. If another machine is to take its place, stop {name} first"
        )));
    }
    ops.cluster.check_quorum().await?;
    let secret = random_id().map_err(Refusal::failed)?;
    let key = invitation_key(ops, name, secret, public_key.as_deref()).await?;
    ops.cluster.submit(ClusterOp::InviteAgain { node: id, key, expires: wall_seconds() + valid_s }).await?;
    invited(ops, name, secret, key, valid_s)
}

/// What the cluster keeps of a token's secret. With a public key, only its holder can use the token.
async fn invitation_key(
    ops: &Arc<Operations>,
    name: &str,
    secret: u128,
    pem: Option<&str>,
) -> Result<u128, Refusal> {
    let Some(pem) = pem else { return Ok(key_of(secret)) };
    let state = security::secured(ops).await?;
    check_level(&state, Level::FLEET, "admit a node by its key")?;
    let public = PublicKey::from_pem(pem).map_err(Refusal::invalid)?.fingerprint();
    security::check_key_unused(&state, public, name)?;
    Ok(bound_key_of(secret, public))
}

/// The token of an invitation that was just made.
fn invited(ops: &Operations, name: &str, secret: u128, key: u128, valid_s: u64) -> Result<Invited, Refusal> {
    let state = ops.state();
    let invited = state.invitations.iter().find(|(_, invitation)| invitation.key == key);
    let (&id, invitation) = invited.ok_or_else(|| {
        Refusal::failed(format!("another operator has just invited {name}; use their token"))
    })?;
    let cluster = state.cluster.ok_or_else(|| Refusal::failed("the cluster is not formed yet"))?;
    let can_admit = |contact: &&NodeRecord| contact.id != id && !state.only_votes(contact.id);
    let mut contacts: Vec<&NodeRecord> = state.nodes.values().filter(can_admit).collect();
    // List this node first, because it is known to be up.
    contacts.sort_by_key(|contact| contact.id != ops.config.id);
    let key = |n: &NodeRecord| state.security.as_ref()?.nodes.get(&n.id).copied();
    let contact = |n: &NodeRecord| {
        let addresses = [n.addrs.control.clone()].into_iter().chain(n.addrs.other(&n.addrs.control));
        addresses
            .map(|control| Contact { node: n.id, database: n.database, control, key: key(n) })
            .collect::<Vec<_>>()
    };
    let token = Token {
        cluster,
        node: id,
        name: name.to_owned(),
        kind: invitation.kind,
        secret,
        authority: state.security.as_ref().map(|security| security.authority),
        contacts: contacts.into_iter().take(CONTACTS_MAX).flat_map(contact).collect(),
        rejoins: state.nodes.get(&id).map(|known| known.incarnation.map_or(0, |run| run.boot)),
    };
    Ok(Invited { node: name.to_owned(), id: id.0, token: token.to_string(), expires_s: valid_s })
}

/// The join tokens that are unused and have not expired.
pub(crate) fn tokens(state: &ClusterState) -> Vec<TokenView> {
    let now = wall_seconds();
    let open = state.invitations.iter().filter(|(_, invitation)| invitation.expires > now);
    open.map(|(id, invitation)| TokenView {
        node: invitation.name.clone(),
        kind: invitation.kind,
        vote_only: invitation.vote_only,
        rejoins: state.nodes.contains_key(id),
        issued_by: invitation.by.map(|by| state.node_label(by)),
        expires_s: invitation.expires - now,
    })
    .collect()
}

/// Revokes the join token for the node with this name, even if it has expired by this node's clock.
pub(crate) async fn revoke(cluster: &Cluster, name: &str) -> Result<Done, Refusal> {
    let state = cluster.state();
    check_level(&state, Level::REJOINING, "revoke a token")?;
    let Some((&id, _)) = state.invitations.iter().find(|(_, invitation)| invitation.name == name) else {
        return Err(RefusalKind::NotFound.with(match state.node_by_name(name) {
            Some(_) => {
                format!("{name} has joined, and has no token; `blkrepl node remove {name}` shuts it out")
            }
            None => format!("there is no token for {name}; see `blkrepl node tokens`"),
        }));
    };
    cluster.submit(ClusterOp::Revoke { node: id }).await?;
    Ok(Done::of_cluster(format!("the token for {name} is revoked, and admits no node any more")))
}

/// Admits a node that has a token, and returns a note for its operator.
///
/// # Errors
/// The node is refused, or ([`RefusalKind::Uncertain`]) this node cannot tell.
pub(crate) async fn admit(ops: &Arc<Operations>, new: Newcomer) -> Result<String, Refusal> {
    let Newcomer { id, secret, database, addrs, key: public_key } = new;
    let state = ops.state();
    let bound = public_key.map(|key| bound_key_of(secret, key));
    let key = bound
        .filter(|key| state.invitations.get(&id).is_some_and(|it| it.key == *key))
        .unwrap_or(key_of(secret));
    let known_key = state.security.as_ref().and_then(|security| security.nodes.get(&id).copied());
    let is_known =
        state.nodes.get(&id).is_some_and(|known| known.database == database) && known_key == public_key;
    let refuse = |reason, kind: RefusalKind, why: &str| {
        ops.trust.refusals.note(reason, format_args!("a new {id}: {why}"));
        let command = if state.nodes.contains_key(&id) {
            "add`, or for the same node with `blkrepl node rejoin"
        } else {
            "add"
        };
        Err(kind.with(format!("{why}; get a new one with `blkrepl node {command}`")))
    };
    // Check the token here first, so that an unauthorized caller cannot add entries to the Raft log.
    if !is_known && state.invitations.get(&id).is_none_or(|invitation| invitation.key != key) {
        let may_lag =
            state.nodes.keys().chain(&state.retired).chain(state.invitations.keys()).all(|known| *known < id);
        let kind = if may_lag { RefusalKind::Uncertain } else { RefusalKind::Failed };
        let why =
            "this token is used up or revoked, or a later one took its place, or it needs another --key";
        return refuse("used_token", kind, why);
    }
    if !is_known && has_expired(&state, id, wall_seconds()) {
        let is_void = state.invitations.get(&id).is_some_and(|invitation| invitation.expires == 0);
        let why = if is_void {
            "this token has expired with the cluster's authority"
        } else {
            "this token has expired"
        };
        return refuse("late_token", RefusalKind::Failed, why);
    }
    // A node that was admitted but has never run cannot change its address: the cluster keeps contacting it at the
    // address with which it was admitted.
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
    // Refuse the address of another node only if that node answers: a replacement may reuse the address of a lost node.
    for other in state.nodes.values().filter(|other| !is_known && other.addrs.control == addrs.control) {
        if ops.cluster.probe(other.id, STATUS_CALL_TIMEOUT * 2).await.is_ok() {
            return Err(RefusalKind::InUse.with(format!(
                "{} runs at {}; repeat the command with this machine's own address. The token is still valid",
                other.name, addrs.control
            )));
        }
    }
    let verb = if state.nodes.contains_key(&id) { "rejoins" } else { "joins" };
    let addrs = addrs.at_level(state.level);
    ops.cluster.submit(ClusterOp::Admit { node: id, key, database, addrs, public_key }).await?;
    let state = ops.state();
    if !is_known {
        let text = format!("{} {verb} the cluster", state.node_label(id));
        ops.events.record(None, NewEvent::new(EventKind::NodeJoined, text));
    }
    Ok(meaning(&state, None).unwrap_or_default())
}

/// Whether the join token for the node `id` has expired.
fn has_expired(state: &ClusterState, id: NodeId, now: u64) -> bool {
    state.invitations.get(&id).is_some_and(|invitation| invitation.expires <= now)
}

impl Handler<calls::Admit> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Admit) -> Result<String, Refusal> {
        let calls::Admit { node: id, secret, database, addrs } = call;
        admit(self, Newcomer { id, secret, database, addrs, key: None }).await
    }
}

/// A warning about the limits of a cluster with only one or two nodes.
pub(crate) fn meaning(state: &ClusterState, without: Option<NodeId>) -> Option<String> {
    let nodes = state.nodes.values().filter(|node| Some(node.id) != without);
    let names = Vec::from_iter(nodes.map(|node| node.name.as_str()));
    match names[..] {
        [one] => Some(format!("{one} is the only node now: no other node takes over when it fails")),
        [one, other] => Some(format!(
            "The cluster has two nodes, {one} and {other}. One of them votes. When that one fails, the other does not \
             take over. Add a third node, which may be a small one that only votes: `blkrepl node add NAME {}`",
            if state.security.is_some() { "--vote-only" } else { "--witness" }
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::state::Invitation;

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
