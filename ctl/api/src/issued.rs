//! What an operator on another machine has handed out, and what therefore outlasts that operator's own certificate.
//!
//! These things are named and not revoked, because the machines that use them belong to the cluster's owner.

use blkrepl_cluster::ClusterState;
use blkrepl_cluster::mirrors::Pairing;
use blkrepl_cluster::security::{ClientRole, Issuer};
use serde::{Deserialize, Serialize};

/// What a client has issued, and is still valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Issued {
    /// The name of that client.
    pub by: String,
    /// The clients whose certificates it has issued.
    pub clients: Vec<String>,
    /// The clients whose certificates it may have issued, because they are from before feature level 13.
    pub unrecorded_clients: Vec<String>,
    /// The mirrors that have a far site or a valid token. The cluster does not record who has made a token.
    pub mirrors: Vec<String>,
}

impl Issued {
    /// What the client `name` has issued. Only an operator may have issued what has no issuer on record.
    pub fn by(state: &ClusterState, name: &str, was_operator: bool, now: u64) -> Self {
        let mut issued = Self { by: name.into(), ..Self::default() };
        let Some(security) = &state.security else { return issued };
        for (other, client) in security.clients.iter().filter(|(other, _)| *other != name) {
            match &client.issuer {
                _ if security.has_lapsed(client, now) => {}
                Some(Issuer::Client(by) | Issuer::Removed(by)) if by == name => {
                    issued.clients.push(other.clone())
                }
                None if was_operator && client.role != Some(ClientRole::Operator) => {
                    issued.unrecorded_clients.push(other.clone());
                }
                _ => {}
            }
        }
        if was_operator {
            issued.mirrors = open_mirrors(state, now);
        }
        issued
    }

    /// The same for each operator whose certificate has expired or is shut out, if anything is left of it.
    pub fn by_lapsed_operators(state: &ClusterState, now: u64) -> Vec<Self> {
        let Some(security) = &state.security else { return Vec::new() };
        let operators =
            security.clients.iter().filter(|(_, client)| client.role == Some(ClientRole::Operator));
        let lapsed = operators.filter(|(_, client)| security.has_lapsed(client, now));
        lapsed
            .map(|(name, _)| Self::by(state, name, true, now))
            .filter(|it| it.names().next().is_some())
            .collect()
    }

    /// The names of the clients and mirrors.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.clients.iter().chain(&self.unrecorded_clients).chain(&self.mirrors)
    }

    /// A sentence for each kind, with the command that ends it.
    pub fn lines(&self) -> Vec<String> {
        let remove = "`blkrepl client remove NAME` shuts one out";
        let kinds = [
            (&self.clients, "has issued these certificates, which stay valid", remove),
            (&self.unrecorded_clients, "may have issued these certificates, which stay valid", remove),
            (
                &self.mirrors,
                "may have had the token of these mirrors",
                "check the far site with `blkrepl mirror show NAME`, and void an unused token with `blkrepl mirror \
                 token NAME`",
            ),
        ];
        let present = kinds.into_iter().filter(|(names, ..)| !names.is_empty());
        present
            .map(|(names, what, advice)| format!("{} {what}: {}; {advice}", self.by, names.join(", ")))
            .collect()
    }
}

/// The mirrors that admit a far site, by its keys or by a token that is still valid.
pub fn open_mirrors(state: &ClusterState, now: u64) -> Vec<String> {
    let is_valid = |pairing| matches!(pairing, Pairing::Invited { expires, .. } if now <= expires);
    let open = state
        .mirrors
        .iter()
        .filter(|(_, it)| !it.far.nodes.is_empty() || it.far.pairing.is_some_and(is_valid));
    open.map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::mirrors::{Dials, FarSite, Mirror, MirrorSettings, Role};
    use blkrepl_cluster::security::{ClientRecord, Security};
    use blkrepl_core::types::Fingerprint;

    use super::*;

    /// The operator alice, whose certificate ends at 20, and what it may have left.
    fn state() -> ClusterState {
        let key = Fingerprint([0; 32]);
        let mut security = Security::new(key, true, [].into());
        let alice = Some(Issuer::Client("alice".into()));
        let operator = Some(ClientRole::Operator);
        for (name, role, expires, issuer) in [
            ("alice", operator, Some(20), None),
            ("bob", operator, None, None),
            ("ci", Some(ClientRole::Provisioner), None, alice.clone()),
            ("guest", None, Some(25), alice),
            ("old", None, None, None),
            ("web", None, None, Some(Issuer::Node)),
        ] {
            let client = ClientRecord { key, expires, volumes: [].into(), signed_by: None, role, issuer };
            security.clients.insert(name.into(), client);
        }
        let pairing = Some(Pairing::Invited { hash: 1, expires: 25 });
        let far = FarSite { nodes: Vec::new(), dials: Dials::Never, pairing };
        let mirror = Mirror::new(1, Vec::new(), MirrorSettings::every(60), far, Role::Source);
        ClusterState {
            security: Some(security),
            mirrors: [("dr".into(), mirror)].into(),
            ..ClusterState::default()
        }
    }

    #[test]
    fn what_outlasts_an_expired_operator_is_named_while_it_is_valid() {
        let named = |now| {
            let all = Issued::by_lapsed_operators(&state(), now);
            Vec::from_iter(all.iter().flat_map(Issued::names).cloned()).join(" ")
        };
        assert_eq!([20, 21, 26].map(named), ["", "ci guest old dr", "ci old"]);
    }

    #[test]
    fn a_client_that_was_no_operator_leaves_nothing() {
        assert_eq!(Issued::by(&state(), "web", false, 0).lines(), [""; 0]);
        let lines = Issued::by(&state(), "bob", true, 26).lines();
        assert!(
            matches!(&lines[..], [one] if one.starts_with("bob may have issued") && one.contains(": old;"))
        );
    }
}
