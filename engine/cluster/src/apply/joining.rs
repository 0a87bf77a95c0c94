//! The rules about nodes that are invited, join, are drained, or are leaving.

use blkrepl_core::types::{Fingerprint, NodeId};

use super::{Effect, nodes, security};
use crate::refused::Refused;
use crate::state::{ClusterState, DatabaseId, Duty, INVITATIONS_MAX, Invitation, NodeAddrs, NodeRecord};

/// Adds an invitation under the next node id. The caller finds that id by looking up the invitation's name.
pub(super) fn invite(state: &mut ClusterState, now: u64, new: Invitation) -> Effect {
    nodes::check_name("node", &new.name)?;
    security::check_newcomer(state, &new.name)?;
    if state.node_by_name(&new.name).is_some() {
        return Err(Refused::Exists(format!(
            "a node named {0} exists; choose another name. If its machine was restored or reinstalled, type \
             `blkrepl node rejoin {0}`",
            new.name
        )));
    }
    if new.vote_only && state.security.is_none() {
        return Err(Refused::WrongState(
            "only TLS can keep a node to voting; type `blkrepl secure` first".into(),
        ));
    }
    let mut kept = state.invitations.clone();
    kept.retain(|_, old| old.expires > now && old.name != new.name);
    if kept.len() >= INVITATIONS_MAX {
        return Err(Refused::NoRoom(format!(
            "{INVITATIONS_MAX} join tokens are valid already; withdraw one with `blkrepl node revoke`"
        )));
    }
    kept.insert(state.next_node(), new);
    state.invitations = kept;
    Ok(None)
}

/// Invites an existing node to rejoin with a new database. This replaces any earlier invitation of that node.
pub(super) fn invite_again(
    state: &mut ClusterState,
    by: NodeId,
    id: NodeId,
    key: u128,
    expires: u64,
) -> Effect {
    let node = state.nodes.get(&id).ok_or(Refused::NoSuchNode(id))?;
    security::check_newcomer(state, &node.name)?;
    let name = node.name.clone();
    let kind = node.kind;
    let vote_only = state.only_votes(id);
    state.invitations.insert(id, Invitation { name, kind, key, expires, by: Some(by), vote_only });
    Ok(None)
}

pub(super) fn revoke(state: &mut ClusterState, id: NodeId) -> Effect {
    state
        .invitations
        .get_mut(&id)
        .ok_or_else(|| Refused::NotFound("the token is used up already".into()))?
        .revoke();
    Ok(None)
}

/// Admits the node that has the token's secret, and uses up the invitation. A repeated request with the same database
/// id and public key succeeds without a change, because the first answer may have been lost.
pub(super) fn admit(
    state: &mut ClusterState,
    id: NodeId,
    key: u128,
    database: DatabaseId,
    addrs: NodeAddrs,
    public_key: Option<Fingerprint>,
) -> Effect {
    let known_key = state.security.as_ref().and_then(|security| security.nodes.get(&id).copied());
    if state.nodes.get(&id).is_some_and(|node| node.database == database) && known_key == public_key {
        return Ok(None);
    }
    let Some(invitation) = state.invitations.get(&id).filter(|invitation| invitation.key == key) else {
        let why = "this token is used up or revoked, or a later one took its place; get a new one with \
                   `blkrepl node add`";
        return Err(Refused::WrongState(why.into()));
    };
    let name = invitation.name.clone();
    let kind = invitation.kind;
    let vote_only = invitation.vote_only;
    // A node that rejoins keeps its last incarnation, so its boot counter continues.
    let record = NodeRecord { id, name, kind, addrs, database, incarnation: state.newest(id), os_boot: 0 };
    if state.nodes.contains_key(&id) {
        nodes::check_addrs(&record.addrs)?;
    } else {
        nodes::check_new(state, &record)?;
    }
    security::check_newcomer(state, &record.name)?;
    match (&mut state.security, public_key) {
        (None, None) => {}
        (Some(security), Some(key)) if security.owner(key).is_none() => {
            security.nodes.insert(id, key);
            security.vote_only.extend(vote_only.then_some(id));
        }
        _ => {
            return Err(Refused::WrongState(
                "this node brings no key of its own; get a new token with `blkrepl node add`".into(),
            ));
        }
    }
    state.invitations.remove(&id);
    nodes::insert(state, record);
    Ok(None)
}

pub(super) fn set_duty(state: &mut ClusterState, node: NodeId, duty: Option<Duty>) -> Effect {
    if !state.nodes.contains_key(&node) {
        return Err(Refused::NoSuchNode(node));
    }
    match duty {
        Some(Duty::Leaving) if state.is_last_node(node) => {
            return Err(Refused::LastNode(state.node_label(node)));
        }
        Some(duty) => drop(state.duties.insert(node, duty)),
        None => drop(state.duties.remove(&node)),
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL, member};
    use crate::level::Level;
    use crate::state::NodeKind;

    fn cluster() -> Cluster {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::REPLACING));
        c
    }

    fn invite(name: &str, key: u128, now: u64) -> ClusterOp {
        ClusterOp::Invite {
            name: name.into(),
            kind: NodeKind::Data,
            key,
            now,
            expires: now + 3600,
            vote_only: false,
        }
    }

    fn admit(node: u64, key: u128, database: u128) -> ClusterOp {
        ClusterOp::Admit {
            node: NodeId(node),
            key,
            database: DatabaseId(database),
            addrs: NodeAddrs::default(),
            public_key: None,
        }
    }

    #[test]
    fn a_token_admits_one_database_and_no_other() {
        let mut c = cluster();
        c.must(invite("n4", 77, 0));
        c.refused(admit(4, 78, 1));
        c.refused(admit(5, 77, 1));
        c.must(admit(4, 77, 1));
        assert_eq!(c.state.nodes[&NodeId(4)].name, "n4");
        c.must(admit(4, 77, 1));
        c.refused(admit(4, 77, 2));
        assert!(c.refused(invite("n4", 9, 0)).contains("exists"));
    }

    #[test]
    fn r13_an_id_is_given_out_once_also_to_whoever_never_came() {
        let mut c = cluster();
        c.must(invite("a", 1, 0));
        c.must(invite("b", 2, 0));
        c.must(invite("a", 3, 0));
        assert_eq!(c.state.invitations.keys().map(|id| id.0).collect::<Vec<_>>(), [5, 6]);
        assert!(c.refused(admit(4, 1, 1)).contains("used up"));
        c.must(admit(6, 3, 1));
        c.must(ClusterOp::RemoveNode { node: NodeId(6) });
        c.must(invite("a", 4, 5000));
        assert_eq!(c.state.invitations.keys().map(|id| id.0).collect::<Vec<_>>(), [7], "b's time is over");
    }

    #[test]
    fn r13_a_node_rejoins_once_and_not_after_its_old_database_has_started() {
        let mut c = cluster();
        c.must(ClusterOp::RaiseLevel(Level::REJOINING));
        let again = |key| ClusterOp::InviteAgain { node: NodeId(2), key, expires: 3600 };
        c.must(again(7));
        c.register(2, 2);
        c.refused(admit(2, 7, 55));
        c.must(again(8));
        let before = c.vol().clone();
        c.must(admit(2, 8, 55));
        c.refused(admit(2, 8, 56));
        let node = &c.state.nodes[&NodeId(2)];
        assert_eq!((node.database, node.incarnation), (DatabaseId(55), Some(member(2, 2).incarnation)));
        assert_eq!(*c.vol(), before);
    }

    #[test]
    fn a_token_ends_when_it_is_revoked_and_with_the_node_that_issued_it() {
        let mut c = cluster();
        c.must(ClusterOp::RaiseLevel(Level::REJOINING));
        for (name, key) in [("a", 1), ("b", 2), ("c", 3)] {
            c.must(invite(name, key, 0));
        }
        c.must(ClusterOp::Revoke { node: NodeId(4) });
        c.state.invitations.entry(NodeId(5)).and_modify(|invitation| invitation.by = Some(NodeId(3)));
        c.must(ClusterOp::RemoveNode { node: NodeId(3) });
        c.refused(admit(4, 1, 1));
        c.refused(admit(5, 2, 1));
        c.must(admit(6, 3, 1));
    }

    #[test]
    fn what_a_removed_node_had_attached_is_free_again() {
        let mut c = cluster();
        c.must(invite("n4", 1, 0));
        c.must(admit(4, 1, 1));
        let by = member(1, 1);
        c.must(ClusterOp::Attach { volume: VOL, client: "n4".into(), by, tenure: None, writes: true });
        c.must(ClusterOp::SetDuty { node: NodeId(4), duty: Some(Duty::Leaving) });
        c.must(ClusterOp::RemoveNode { node: NodeId(4) });
        assert_eq!((c.vol().holder(), c.state.duties.len()), (None, 0));
    }
}
