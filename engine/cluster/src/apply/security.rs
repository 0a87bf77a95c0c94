//! The commands about TLS: the certificate authority, the keys of the nodes, and the clients.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::nodes::check_name;
use crate::level::Level;
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::security::{ClientRecord, ClientRole, Issuer, Security, SecurityOp};

pub(super) fn apply(state: &mut ClusterState, op: SecurityOp) -> Result<(), Refused> {
    if state.level < Level::SECURITY {
        return Err(Refused::NeedsLevel);
    }
    let begins = matches!(op, SecurityOp::Begin { .. } | SecurityOp::Switch { .. });
    let next = match (op, state.security.clone()) {
        (SecurityOp::Begin { .. }, Some(Security { required: true, .. })) => {
            return Err(Refused::WrongState("the cluster uses TLS already".into()));
        }
        (SecurityOp::Begin { authority, nodes, required }, _) => {
            let checks_local_users = required && state.level >= Level::REJOINING;
            Security { checks_local_users, ..Security::new(authority, required, nodes) }
        }
        (SecurityOp::CheckLocalUsers, Some(now @ Security { required: true, .. })) => {
            Security { checks_local_users: true, ..now }
        }
        (SecurityOp::Require(authority), Some(now)) if now.authority == authority => {
            Security { required: true, ..now }
        }
        (SecurityOp::Require(_), _) => {
            return Err(Refused::WrongState("another `blkrepl secure` came first; try again".into()));
        }
        (SecurityOp::Rotate(next), Some(now @ Security { required: true, .. })) => {
            Security { next: Some(next), rotated: true, ..now }
        }
        (SecurityOp::Switch { next, force }, Some(now)) if now.next == Some(next) => {
            if let Some(client) = now.clients_left_behind().next()
                && !force
            {
                return Err(Refused::WrongState(format!(
                    "client {client} has a certificate of the old authority; try again"
                )));
            }
            Security { authority: next, next: None, ..now }
        }
        (SecurityOp::Switch { .. }, _) => {
            return Err(Refused::WrongState(
                "another `blkrepl secure --rotate` came first; try again".into(),
            ));
        }
        (op, Some(mut now @ Security { required: true, .. })) => {
            change_clients(state, &mut now.clients, op)?;
            now
        }
        _ => {
            return Err(Refused::WrongState(
                "the cluster does not use TLS; type `blkrepl secure` first".into(),
            ));
        }
    };
    next.check(state)?;
    state.security = Some(next);
    if begins {
        // Expire all invitations: their tokens name no authority, or the old authority.
        state.invitations.values_mut().for_each(|invitation| invitation.expires = 0);
    }
    Ok(())
}

fn change_clients(
    state: &ClusterState,
    all: &mut BTreeMap<String, ClientRecord>,
    op: SecurityOp,
) -> Result<(), Refused> {
    let unknown =
        |name: &str| Refused::NotFound(format!("no client is named '{name}'; see `blkrepl client list`"));
    match op {
        SecurityOp::AddClient { name, mut client, replace } => {
            check_name("client", &name)?;
            // An attachment names a host without a certificate by its address, so a client's name must not be an
            // address.
            if name.parse::<IpAddr>().is_ok() || state.invitations.values().any(|node| node.name == name) {
                return Err(Refused::Invalid(format!(
                    "{name} is an address, or the name of an invited node; choose another name"
                )));
            }
            // The removal of the issuer has overtaken this command, and could not name its certificate.
            if let Some(Issuer::Client(issuer)) = &client.issuer
                && all.get(issuer).is_none_or(|it| it.role != Some(ClientRole::Operator))
            {
                return Err(Refused::WrongState(format!("{issuer} is no operator any more")));
            }
            if let Some(mut old) = all.remove(&name) {
                if !replace {
                    return Err(Refused::Exists(format!(
                        "a client named {name} exists; `blkrepl volume set VOL --allow` gives it more volumes, and \
                         --replace a new certificate"
                    )));
                }
                old.volumes.append(&mut client.volumes);
                client.volumes = old.volumes;
                client.role = client.role.or(old.role);
            }
            all.insert(name, client);
        }
        SecurityOp::RemoveClient(name) => {
            all.remove(&name).ok_or_else(|| unknown(&name))?;
            let issuer = Some(Issuer::Client(name.clone()));
            for client in all.values_mut().filter(|client| client.issuer == issuer) {
                client.issuer = Some(Issuer::Removed(name.clone()));
            }
        }
        SecurityOp::LowerRole(name, role) => {
            let client = all.get_mut(&name).ok_or_else(|| unknown(&name))?;
            if !client.role.is_some_and(|old| old.may_become(role)) {
                return Err(Refused::WrongState(format!(
                    "{name} would get further rights; `blkrepl client add {name} --replace --role ROLE` gives those"
                )));
            }
            client.role = Some(role);
        }
        SecurityOp::Allow { volume, clients } => {
            for client in all.values_mut() {
                client.volumes.remove(&volume);
            }
            for (name, access) in clients {
                all.get_mut(&name).ok_or_else(|| unknown(&name))?.volumes.insert(volume, access);
            }
        }
        SecurityOp::Begin { .. }
        | SecurityOp::Require(_)
        | SecurityOp::CheckLocalUsers
        | SecurityOp::Rotate(_)
        | SecurityOp::Switch { .. } => unreachable!("they concern no client"),
    }
    Ok(())
}

/// Refuses to invite or admit a node while the cluster is changing over to TLS, or if a client has this name.
pub(super) fn check_newcomer(state: &ClusterState, name: &str) -> Result<(), Refused> {
    match &state.security {
        Some(Security { required: false, .. }) => Err(Refused::WrongState(
            "the cluster is changing over to TLS; finish that first: `blkrepl secure`".into(),
        )),
        Some(security) if security.clients.contains_key(name) => Err(Refused::name_taken("client", name)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::{Fingerprint, NodeId, VolumeId};

    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL, record};
    use crate::state::security::{Access, FIRST_CLIENTS_MAX, FIRST_GRANTS_MAX};
    use crate::state::{DatabaseId, NodeAddrs, NodeKind};

    fn key(number: u64) -> Fingerprint {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        Fingerprint(bytes)
    }

    fn begin(authority: u64, nodes: &[u64]) -> ClusterOp {
        let nodes = nodes.iter().map(|id| (NodeId(*id), key(*id))).collect();
        ClusterOp::Security(SecurityOp::Begin { authority: key(authority), nodes, required: false })
    }

    fn secured() -> Cluster {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::SECURITY));
        c.must(begin(100, &[1, 2, 3]));
        c.must(ClusterOp::Security(SecurityOp::Require(key(100))));
        c
    }

    const WRITES: Option<Access> = Some(Access::ReadWrite);

    fn client(number: u64, access: Option<Access>) -> ClientRecord {
        ClientRecord {
            role: None,
            key: key(number),
            expires: None,
            signed_by: None,
            issuer: None,
            volumes: access.map(|a| (VOL, a)).into_iter().collect(),
        }
    }

    fn add(name: &str, number: u64, access: Option<Access>, replace: bool) -> ClusterOp {
        let client = client(number, access);
        ClusterOp::Security(SecurityOp::AddClient { name: name.into(), client, replace })
    }

    fn add_as(name: &str, client: ClientRecord) -> ClusterOp {
        ClusterOp::Security(SecurityOp::AddClient { name: name.into(), client, replace: false })
    }

    fn invite(name: &str) -> ClusterOp {
        ClusterOp::Invite {
            name: name.into(),
            kind: NodeKind::Data,
            key: 7,
            now: 0,
            expires: 3600,
            vote_only: false,
        }
    }

    fn admit(public_key: Option<u64>) -> ClusterOp {
        let database = DatabaseId(4);
        let addrs = NodeAddrs::default();
        ClusterOp::Admit { node: NodeId(4), key: 7, database, addrs, public_key: public_key.map(key) }
    }

    fn access(c: &Cluster, number: u64) -> Option<Access> {
        c.state.security.as_ref().unwrap().access(key(number), VOL)
    }

    #[test]
    fn a_change_over_may_begin_again_until_tls_is_required_and_nobody_joins_meanwhile() {
        let mut c = Cluster::pair();
        c.refused(begin(100, &[1, 2, 3]));
        c.must(ClusterOp::RaiseLevel(Level::SECURITY));
        c.must(invite("n4"));
        assert!(c.refused(begin(100, &[1, 2])).contains("not those of the cluster"));
        c.must(begin(100, &[1, 2, 3]));
        for op in [invite("n5"), admit(None), admit(Some(4)), add("db", 9, None, false)] {
            assert!(c.refused(op).contains("blkrepl secure"));
        }
        c.must(begin(101, &[1, 2, 3]));
        c.refused(ClusterOp::Security(SecurityOp::Require(key(100))));
        c.must(ClusterOp::Security(SecurityOp::Require(key(101))));
        c.refused(begin(102, &[1, 2, 3]));
    }

    #[test]
    fn a_node_joins_with_a_key_of_its_own_and_takes_it_along() {
        let mut c = secured();
        c.refused(ClusterOp::AddNode(record(9, NodeKind::Data)));
        c.must(invite("n4"));
        c.refused(admit(None));
        c.refused(admit(Some(1)));
        c.must(admit(Some(4)));
        c.must(admit(Some(4)));
        assert!(c.refused(admit(Some(5))).contains("used up"), "a store's id is no secret");
        assert_eq!(access(&c, 4), Some(Access::ReadWrite));
        c.must(ClusterOp::RemoveNode { node: NodeId(4) });
        assert_eq!(access(&c, 4), None);
    }

    #[test]
    fn a_node_that_only_votes_may_use_no_volume() {
        let mut c = secured();
        c.must(ClusterOp::RaiseLevel(Level::REJOINING));
        let name = "w".into();
        let kind = NodeKind::Witness;
        c.must(ClusterOp::Invite { name, kind, key: 7, now: 0, expires: 3600, vote_only: true });
        c.must(admit(Some(4)));
        assert!(c.state.only_votes(NodeId(4)) && !c.state.only_votes(NodeId(3)));
        assert_eq!([3, 4].map(|key| access(&c, key)), [Some(Access::ReadWrite), None]);
    }

    #[test]
    fn the_authority_is_replaced_once_no_client_depends_on_the_old_one() {
        let mut c = secured();
        c.must(ClusterOp::RaiseLevel(Level::REJOINING));
        c.must(add("db", 10, None, false));
        let switch = |next, force| ClusterOp::Security(SecurityOp::Switch { next: key(next), force });
        c.must(ClusterOp::Security(SecurityOp::Rotate(key(101))));
        c.must(invite("n4"));
        assert!(c.refused(switch(101, false)).contains("client db"));
        c.refused(switch(102, true));
        let client = ClientRecord { signed_by: Some(key(101)), ..client(11, None) };
        c.must(ClusterOp::Security(SecurityOp::AddClient { name: "db".into(), client, replace: true }));
        c.must(switch(101, false));
        assert_eq!(c.state.invitations[&NodeId(4)].expires, 0, "its token names the old authority");
        assert_eq!(c.state.security.as_ref().map(|now| (now.authority, now.next)), Some((key(101), None)));
    }

    #[test]
    fn a_forced_switch_ends_the_access_of_the_clients_that_it_leaves_behind() {
        let mut c = secured();
        c.must(ClusterOp::RaiseLevel(Level::REJOINING));
        let access = |c: &Cluster, number| c.state.access(key(number), VOL, 0);
        for (number, next) in [(10, 101), (11, 102)] {
            let signed_by = c.state.security.as_ref().unwrap().signer();
            c.must(add_as(&format!("web{number}"), ClientRecord { signed_by, ..client(number, WRITES) }));
            c.must(ClusterOp::Security(SecurityOp::Rotate(key(next))));
            assert_eq!(access(&c, number), WRITES, "both authorities count");
            let renewed = ClientRecord { signed_by: Some(key(next)), ..client(number + 10, WRITES) };
            c.must(add_as(&format!("new{number}"), renewed));
            c.must(ClusterOp::Security(SecurityOp::Switch { next: key(next), force: true }));
            assert_eq!([number, number + 10, 1].map(|key| access(&c, key)), [None, WRITES, WRITES]);
        }
    }

    #[test]
    fn the_end_of_a_certificate_ends_its_role_and_leaves_an_open_connection_its_own_volumes() {
        let mut c = secured();
        c.must(ClusterOp::RaiseLevel(Level::FLEET));
        let role = Some(ClientRole::Operator);
        c.must(add_as("alice", ClientRecord { role, expires: Some(20), ..client(10, None) }));
        c.must(add_as("db", ClientRecord { expires: Some(20), ..client(11, WRITES) }));
        let access = |now| [10, 11].map(|number| c.state.access(key(number), VOL, now));
        assert_eq!(access(20), [WRITES, WRITES]);
        assert_eq!(access(21), [None, WRITES]);
    }

    #[test]
    fn a_removed_issuer_stays_on_record_and_issues_nothing_more() {
        let mut c = secured();
        c.must(ClusterOp::RaiseLevel(Level::ISSUERS));
        let alice = |number| {
            add_as("alice", ClientRecord { role: Some(ClientRole::Operator), ..client(number, None) })
        };
        let by_alice = |name, number| {
            add_as(
                name,
                ClientRecord { issuer: Some(Issuer::Client("alice".into())), ..client(number, None) },
            )
        };
        assert_eq!(by_alice("ci", 11).level(), Level::ISSUERS);
        c.must(alice(10));
        c.must(by_alice("ci", 11));
        c.must(ClusterOp::Security(SecurityOp::RemoveClient("alice".into())));
        assert!(c.refused(by_alice("late", 12)).contains("alice is no operator"));
        c.must(alice(13));
        assert_eq!(c.state.security.unwrap().clients["ci"].issuer, Some(Issuer::Removed("alice".into())));
    }

    #[test]
    fn a_client_may_do_what_was_said_last() {
        let mut c = secured();
        c.must(add("db", 10, Some(Access::ReadWrite), false));
        c.must(add("backup", 11, None, false));
        for name in ["db", "n1", "10.0.0.1", "a b"] {
            c.refused(add(name, 12, None, false));
        }
        c.refused(add("twin", 10, None, false));
        c.refused(invite("db"));
        c.must(add("db", 12, None, true));
        assert_eq!([10, 11, 12].map(|key| access(&c, key)), [None, None, Some(Access::ReadWrite)]);
        let allow = |name: &str| {
            ClusterOp::Security(SecurityOp::Allow {
                volume: VOL,
                clients: [(name.into(), Access::ReadOnly)].into(),
            })
        };
        c.refused(allow("nobody"));
        c.must(allow("backup"));
        assert_eq!([11, 12].map(|key| access(&c, key)), [Some(Access::ReadOnly), None]);
        c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.vol().epoch, clears: false });
        assert_eq!(access(&c, 11), None);
        c.must(ClusterOp::Security(SecurityOp::RemoveClient("backup".into())));
        assert_eq!(c.state.security.unwrap().owner(key(11)), None);
    }

    #[test]
    fn the_most_clients_take_a_small_part_of_a_message() {
        let mut security = secured().state.security.unwrap();
        for number in 0..FIRST_CLIENTS_MAX {
            let volumes = (0..FIRST_GRANTS_MAX / FIRST_CLIENTS_MAX)
                .map(|n| (VolumeId(u128::MAX - n as u128), Access::ReadWrite));
            let key = key(number as u64);
            let expires = Some(u64::MAX);
            let client = ClientRecord {
                expires,
                volumes: volumes.collect(),
                signed_by: Some(key),
                ..client(number as u64, None)
            };
            security.clients.insert(format!("{number:064}"), client);
        }
        assert!(crate::codec::named_len(&security).unwrap() < crate::codec::BODY_LEN_MAX / 6);
    }
}
