//! The rules about nodes, registrations and leases.

use std::time::Duration;

use blkrepl_core::types::{ClusterId, Incarnation, LogIndex, NodeId};

use super::{Effect, jobs};
use crate::command::{REJOIN, RequestId};
use crate::level::Level;
use crate::refused::Refused;
use crate::state::{
    ADDR_LEN_MAX, ClusterState, FIRST_NODES_MAX, Invitation, LEASE_MAX, LEASE_MIN, NAME_LEN_MAX, NodeAddrs,
    NodeRecord,
};

/// Checks a name that an operator chose.
pub(super) fn check_name(what: &str, name: &str) -> Result<(), Refused> {
    let ok = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.is_empty() || name.len() > NAME_LEN_MAX || !name.chars().all(ok) {
        return Err(Refused::Invalid(format!(
            "{what} name must be 1 to {NAME_LEN_MAX} letters, digits, '-', '_' or '.'; choose another"
        )));
    }
    Ok(())
}

pub(super) fn check_addrs(addrs: &NodeAddrs) -> Result<(), Refused> {
    if [&addrs.control, &addrs.peer, &addrs.nbd, &addrs.second].iter().any(|a| a.len() > ADDR_LEN_MAX) {
        return Err(Refused::Invalid(format!(
            "an address is longer than {ADDR_LEN_MAX} bytes; check the node's config"
        )));
    }
    Ok(())
}

fn check_lease(lease: Duration) -> Result<(), Refused> {
    if !(LEASE_MIN..=LEASE_MAX).contains(&lease) {
        return Err(Refused::Invalid(format!(
            "lease {lease:?} is not between {LEASE_MIN:?} and {LEASE_MAX:?}"
        )));
    }
    Ok(())
}

pub(super) fn check_new(state: &ClusterState, record: &NodeRecord) -> Result<(), Refused> {
    let id = record.id;
    check_name("node", &record.name)?;
    check_addrs(&record.addrs)?;
    if id == NodeId(0) {
        return Err(Refused::Invalid("node ids start at 1".into()));
    }
    if state.retired.contains(&id) {
        return Err(Refused::WrongState(format!(
            "{id} was removed and an id is never reused; choose another id"
        )));
    }
    if let Some(old) = state.nodes.get(&id) {
        return Err(Refused::Exists(format!(
            "{id} exists with state id {}; if it lost its disk, {REJOIN}",
            old.database
        )));
    }
    if state.node_by_name(&record.name).is_some() {
        return Err(Refused::name_taken("node", &record.name));
    }
    let most = state.nodes_max();
    if state.nodes.len() >= most {
        return Err(Refused::maximum(most, "nodes"));
    }
    Ok(())
}

/// Adds a node that has passed the checks.
pub(super) fn insert(state: &mut ClusterState, record: NodeRecord) {
    state.nodes.insert(record.id, record);
    if state.nodes.len() <= FIRST_NODES_MAX {
        return;
    }
    // The new node lowers the per-node limit on remembered results, so drop the oldest results above the limit.
    let most = state.requests_remembered();
    let ClusterState { volumes, recent, .. } = state;
    let is_own = |id: &RequestId| id.volume.is_none_or(|volume| !volumes.contains_key(&volume));
    for results in recent.values_mut() {
        let mut excess = results.iter().filter(|(id, _)| is_own(id)).count().saturating_sub(most);
        results.retain(|(id, _)| {
            let goes = excess > 0 && is_own(id);
            excess -= usize::from(goes);
            !goes
        });
    }
}

pub(super) fn init_cluster(
    state: &mut ClusterState,
    cluster: ClusterId,
    lease: Duration,
    nodes: Vec<NodeRecord>,
) -> Effect {
    if let Some(old) = state.cluster {
        return Err(Refused::WrongState(format!("the cluster is initialised already, as {old}")));
    }
    check_lease(lease)?;
    if nodes.is_empty() {
        return Err(Refused::Invalid("a cluster needs at least one node".into()));
    }
    let mut next = ClusterState { cluster: Some(cluster), lease, lease_longest: lease, ..state.clone() };
    for mut record in nodes {
        check_new(&next, &record)?;
        record.incarnation = None;
        next.nodes.insert(record.id, record);
    }
    *state = next;
    Ok(None)
}

/// Registers an incarnation of a node. An incarnation that is older than the registered incarnation, or differs from it
/// but has the same boot counter, is refused: it comes from a database that was rolled back or copied [R2, R10, R13].
pub(super) fn register(
    state: &mut ClusterState,
    node: NodeId,
    incarnation: Incarnation,
    os_boot: u128,
    addrs: NodeAddrs,
) -> Effect {
    check_addrs(&addrs)?;
    let Some(record) = state.nodes.get_mut(&node) else {
        return Err(Refused::WrongState(format!(
            "{node} is not in this cluster; its config names nodes of another one"
        )));
    };
    if let Some(newest) = record.incarnation
        && newest != incarnation
        && newest.boot >= incarnation.boot
    {
        return Err(Refused::WrongState(format!(
            "{node} registered run {newest} already, so run {incarnation} is from a cluster state that was rolled \
             back or copied; {REJOIN}"
        )));
    }
    if record.incarnation.replace(incarnation) != Some(incarnation) {
        state.jobs.forget_drain(node);
    }
    record.os_boot = os_boot;
    record.addrs = addrs;
    // A rejoin token records the node's last boot counter, so a new start invalidates the token.
    state.invitations.remove(&node);
    Ok(None)
}

pub(super) fn add(state: &mut ClusterState, mut record: NodeRecord) -> Effect {
    if state.security.is_some() {
        return Err(Refused::WrongState(
            "a node needs a key in this cluster; let it join with `blkrepl node add`".into(),
        ));
    }
    check_new(state, &record)?;
    record.incarnation = None;
    insert(state, record);
    Ok(None)
}

pub(super) fn remove(state: &mut ClusterState, node: NodeId) -> Effect {
    if !state.nodes.contains_key(&node) {
        return Err(Refused::NoSuchNode(node));
    }
    if let Some(volume) = state.volumes.values().find(|v| v.replica(node).is_some()) {
        return Err(Refused::Busy(format!(
            "{node} holds a replica of volume {}; remove the replica first",
            volume.name
        )));
    }
    if state.is_last_node(node) {
        return Err(Refused::LastNode(node.to_string()));
    }
    // The leader may have proposed this just before an operator cancelled the job.
    if state.jobs.has_given_up_removal(node) {
        return Err(Refused::Overtaken(format!("the removal of {} was cancelled", state.node_label(node))));
    }
    if let Some((name, ..)) = state.services.runs_on(node).next() {
        return Err(Refused::Busy(format!(
            "{} runs service {name}; move or stop it first",
            state.node_label(node)
        )));
    }
    state.services.forget(node, &state.node_label(node));
    jobs::follow_removal(state, node);
    let removed = state.nodes.remove(&node);
    state.recent.remove(&node);
    state.zones.remove(&node);
    state.duties.remove(&node);
    state.retired.insert(node);
    if let Some(security) = &mut state.security {
        security.nodes.remove(&node);
        security.vote_only.remove(&node);
    }
    state.invitations.remove(&node);
    state.invitations.values_mut().filter(|token| token.by == Some(node)).for_each(Invitation::revoke);
    // End the attachments that the removed node held as a client host: no client returns under that node's name.
    if let Some(name) = removed.map(|node| node.name)
        && state.level >= Level::REPLACING
    {
        state.forget_host(&name);
        for volume in state.volumes.values_mut().filter(|v| v.holder() == Some(&name)) {
            volume.attached = None;
        }
    }
    Ok(None)
}

pub(super) fn set_lease(state: &mut ClusterState, index: LogIndex, lease: Duration) -> Effect {
    check_lease(lease)?;
    if state.lease != lease && state.level >= Level::SHORTER_LEASES {
        state.lease_changed = Some(index);
    }
    state.lease = lease;
    state.lease_longest = state.lease_longest.max(lease);
    Ok(None)
}

pub(super) fn forget_long_leases(state: &mut ClusterState, changed: Option<LogIndex>) -> Effect {
    if state.lease_changed != changed {
        return Err(Refused::WrongState("the lease was changed again".into()));
    }
    state.lease_longest = state.lease;
    Ok(None)
}
