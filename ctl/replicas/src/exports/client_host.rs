//! Names clients by the machine that they run on.
//!
//! A client with a certificate has the name that it was given, or the name of its node's machine.
//!
//! Without TLS, NBD has no client names, so only hosts are told apart. Connections over the unix socket and over
//! loopback come from the node's own machine; other connections are identified by their address. A node's address maps
//! to that node's name, so a client on a node's machine has the same name whichever node it reaches, and by whichever
//! route. Nodes with the same control address are on one machine, which has the name of the node with the lowest id
//! among them. An `nbd` address that several machines share (a floating service address) maps to no machine. A host
//! name stands for the result of its last lookup, which [`follow_names`] does. The first release looks up no names. So
//! no node uses host names while a node of that release may become the next primary, which has to know the client by
//! the same name as this node.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::security::Owner;
use blkrepl_cluster::{ClusterState, Level, NodeAddrs, NodeRecord, VolumeRecord};
use blkrepl_core::types::NodeId;
use blkrepl_membership::cluster::Cluster;
use blkrepl_nbd::{Applicant, ClientOrigin};
use blkrepl_raft::names::{self, known_ips};

/// Interval between lookups of the nodes' host names.
const NAMES_INTERVAL: Duration = Duration::from_secs(30);

/// Looks up the host names of all nodes periodically, to keep their cached addresses fresh.
pub async fn follow_names(cluster: Arc<Cluster>) {
    loop {
        for record in cluster.state().nodes.values() {
            for address in [&record.addrs.control, &record.addrs.peer, &record.addrs.nbd] {
                for address in [address.clone()].into_iter().chain(record.addrs.other(address)) {
                    // If the lookup fails, the previous result stays in use.
                    let _unknown = names::lookup(&address).await;
                }
            }
        }
        tokio::time::sleep(NAMES_INTERVAL).await;
    }
}

/// The name of a client of `volume` that has come to the node `here`.
pub(crate) fn applicant_name(
    state: &ClusterState,
    volume: &VolumeRecord,
    here: NodeId,
    client: Applicant,
) -> String {
    match client.key.and_then(|key| state.security.as_ref()?.owner(key)) {
        Some(Owner::Client(name, _)) => name.to_owned(),
        // A client with a node's key gets the same name as a client on that node's unix socket.
        Some(Owner::Node(node)) => client_host(state, node, ClientOrigin::Unix),
        None => client_name(state, volume, here, client.peer),
    }
}

/// The name of a client of `volume` that has connected to the node `here` from `peer`. A client that is attached or
/// granted under its address keeps that name, even if the address is known as a node's by now.
fn client_name(state: &ClusterState, volume: &VolumeRecord, here: NodeId, peer: ClientOrigin) -> String {
    let address = peer.elsewhere().map(|addr| addr.to_string());
    let attached = address.filter(|it| volume.holder() == Some(it.as_str()) || volume.grant_of(it).is_some());
    attached.unwrap_or_else(|| client_host(state, here, peer))
}

/// The name of the clients on a host that an operator has named: a client, a node, or an address.
pub fn named_host(state: &ClusterState, name: &str) -> String {
    let address = name.trim_matches(['[', ']']).parse::<IpAddr>();
    match (state.node_by_name(name), address) {
        (Some(node), _) => machine(state, node),
        (None, Ok(address)) => host_at(state, address.to_canonical()),
        (None, Err(_)) => name.into(),
    }
}

/// The host of a client: a node's name or an address.
fn client_host(state: &ClusterState, here: NodeId, peer: ClientOrigin) -> String {
    let Some(addr) = peer.elsewhere() else {
        let me = state.nodes.get(&here);
        return me.map_or_else(|| state.node_label(here), |node| machine(state, node));
    };
    host_at(state, addr)
}

fn host_at(state: &ClusterState, addr: IpAddr) -> String {
    let with = |of: fn(&NodeAddrs) -> Vec<String>| -> BTreeSet<String> {
        let nodes = state.nodes.values();
        let found =
            nodes.filter(|node| of(&node.addrs).iter().any(|address| ips(state, address).contains(&addr)));
        found.map(|node| machine(state, node)).collect()
    };
    let mut machines =
        with(|at| [at.control.clone(), at.peer.clone()].into_iter().chain(at.other(&at.control)).collect());
    if machines.is_empty() {
        machines = with(|at| vec![at.nbd.clone()]);
    }
    match (machines.pop_first(), machines.is_empty()) {
        (Some(only), true) => only,
        _ => addr.to_string(),
    }
}

/// The name of the machine that a node is on: that of the first node whose control plane has the same address.
fn machine(state: &ClusterState, node: &NodeRecord) -> String {
    let own = ips(state, &node.addrs.control);
    let same = |other: &&NodeRecord| ips(state, &other.addrs.control).iter().any(|ip| own.contains(ip));
    state.nodes.values().find(same).unwrap_or(node).name.clone()
}

/// The IP addresses that a node's address stands for. At the first feature level a host name yields none, because some
/// nodes may run a release that does not resolve host names.
fn ips(state: &ClusterState, address: &str) -> Vec<IpAddr> {
    let is_name = address.parse::<SocketAddr>().is_err();
    if is_name && state.level == Level::FIRST { Vec::new() } else { known_ips(address) }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::{Attachment, DatabaseId, NodeKind};
    use blkrepl_core::types::LogIndex;
    use blkrepl_membership::cluster::fixture::record;

    use super::*;

    fn node(id: u64, control: &str, nbd: &str) -> (NodeId, NodeRecord) {
        let addrs = NodeAddrs { control: control.into(), nbd: nbd.into(), ..NodeAddrs::default() };
        let record = NodeRecord {
            id: NodeId(id),
            name: format!("n{id}"),
            kind: NodeKind::Data,
            addrs,
            database: DatabaseId(u128::from(id)),
            incarnation: None,
            os_boot: 0,
        };
        (NodeId(id), record)
    }

    fn state(nodes: [(NodeId, NodeRecord); 2]) -> ClusterState {
        ClusterState { nodes: nodes.into(), ..ClusterState::default() }
    }

    fn tcp(remote: &str, local: &str) -> ClientOrigin {
        ClientOrigin::Tcp { remote: remote.parse().unwrap(), local: local.parse().unwrap() }
    }

    #[test]
    fn a_client_on_a_nodes_machine_is_the_same_one_wherever_it_connects() {
        let s = state([
            node(1, "10.0.0.1:7101", "192.0.2.1:10809"),
            node(2, "10.0.0.2:7101", "n2.example:10809"),
        ]);
        let n1 = NodeId(1);
        let n2 = NodeId(2);
        for peer in [ClientOrigin::Unix, tcp("127.0.0.1", "127.0.0.1"), tcp("192.0.2.1", "192.0.2.1")] {
            assert_eq!(client_host(&s, n1, peer), "n1");
        }
        for remote in ["10.0.0.1", "192.0.2.1", "::ffff:10.0.0.1"] {
            assert_eq!(client_host(&s, n2, tcp(remote, "10.0.0.2")), "n1");
        }
        assert_eq!(client_host(&s, n2, ClientOrigin::Unix), "n2");
        assert_eq!(client_host(&s, n1, tcp("10.0.0.2", "10.0.0.1")), "n2");
    }

    #[test]
    fn a_client_on_a_nodes_machine_is_the_same_one_on_the_second_network() {
        let mut first = node(1, "10.0.0.1:7101", "");
        first.1.addrs.second = "10.1.0.1".into();
        let s = state([first, node(2, "10.0.0.2:7101", "")]);
        assert_eq!(client_host(&s, NodeId(2), tcp("10.1.0.1", "10.1.0.2")), "n1");
    }

    #[test]
    fn a_client_elsewhere_has_the_name_of_its_address() {
        let s = state([node(1, "10.0.0.1:7101", ""), node(2, "10.0.0.2:7101", "")]);
        assert_eq!(client_host(&s, NodeId(1), tcp("10.0.0.9", "10.0.0.1")), "10.0.0.9");
        assert_eq!(client_host(&s, NodeId(2), tcp("::ffff:10.0.0.9", "::")), "10.0.0.9");
    }

    #[test]
    fn nodes_on_one_machine_have_the_same_clients() {
        let s = state([node(1, "127.0.0.1:7101", "127.0.0.1:1"), node(2, "127.0.0.1:7201", "127.0.0.1:2")]);
        for here in [NodeId(1), NodeId(2)] {
            assert_eq!(client_host(&s, here, ClientOrigin::Unix), "n1");
            assert_eq!(client_host(&s, here, tcp("127.0.0.1", "127.0.0.1")), "n1");
        }
    }

    /// A client must have the same name on the next primary, even if that node runs the first release.
    #[tokio::test]
    async fn names_are_looked_up_once_every_node_does_and_change_no_client_that_is_attached() {
        // "10.9" counts as a host name here, but the resolver turns it into 10.0.0.9 without a name server.
        let name = "10.9:10809";
        assert_eq!(names::lookup(name).await.unwrap(), ["10.0.0.9:10809".parse().unwrap()]);
        let mut s = state([node(1, "10.0.0.1:7101", name), node(2, "10.0.0.2:7101", "")]);
        let client = tcp("10.0.0.9", "10.0.0.2");
        assert_eq!(client_host(&s, NodeId(2), client), "10.0.0.9");
        s.level = Level::TENURES;
        assert_eq!(client_host(&s, NodeId(2), client), "n1");
        for (holder, called) in [(None, "n1"), (Some("10.0.0.9"), "10.0.0.9"), (Some("10.0.0.8"), "n1")] {
            let attached = holder.map(|client| Attachment { client: client.into(), index: LogIndex(3) });
            let volume = VolumeRecord { attached, ..record() };
            assert_eq!(client_name(&s, &volume, NodeId(2), client), called);
        }
    }

    /// Nodes share an NBD address if it is a floating service address, a loopback address or a wildcard.
    #[test]
    fn an_nbd_address_that_several_machines_have_is_nobodys() {
        for nbd in ["10.0.0.100:10809", "127.0.0.1:10809", "0.0.0.0:10809"] {
            let s = state([node(1, "10.0.0.1:7101", nbd), node(2, "10.0.0.2:7101", nbd)]);
            assert_eq!(client_host(&s, NodeId(2), ClientOrigin::Unix), "n2");
            assert_eq!(client_host(&s, NodeId(2), tcp("127.0.0.1", "127.0.0.1")), "n2");
            assert_eq!(client_host(&s, NodeId(2), tcp("10.0.0.1", "10.0.0.100")), "n1");
            assert_eq!(client_host(&s, NodeId(2), tcp("10.0.0.100", "10.0.0.2")), "10.0.0.100");
        }
    }
}
