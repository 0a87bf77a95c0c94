//! Probes the links from this node to the nodes that it works with: voters, and nodes with replicas of its volumes.
//!
//! The round trip is timed with a TCP handshake, which the other kernel answers however busy its node is. The other
//! node does not count a connection that sends nothing as a refusal.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use blkrepl_api::facts::{LinkFacts, micros};
use blkrepl_cluster::{NodeKind, NodeRecord};
use blkrepl_core::types::NodeId;
use blkrepl_host::task::JoinSet;
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_membership::machine::EXAMINATION_TIMEOUT;
use blkrepl_raft::names;
use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::ECHO_TIMEOUT;
use crate::operations::Operations;

/// TCP handshakes per link. The fastest is used.
const HANDSHAKES: usize = 5;
/// Size of a large call: several full packets, even with jumbo frames.
const LARGE_CALL_BYTES: usize = 32 << 10;
/// Limit of links probed at once, because this thread also renews the leases.
const PROBES_MAX: usize = 8;

/// Probes the links, and returns them sorted by node id. A probe that takes too long is left out.
pub(super) async fn look(ops: &Arc<Operations>) -> Vec<LinkFacts> {
    let state = ops.state();
    let voters = ops.cluster.control.voters();
    let me = ops.config.id;
    let shares = |id| state.volumes.values().any(|v| v.replica(id).is_some() && v.replica(me).is_some());
    let works_with = |id| id != me && (voters.contains(&id) || voters.contains(&me) || shares(id));
    let mut tried = JoinSet::new();
    let turns = Arc::new(Semaphore::new(PROBES_MAX));
    for other in state.nodes.values().filter(|other| works_with(other.id)).cloned() {
        let node = Arc::clone(ops);
        let turns = Arc::clone(&turns);
        tried.spawn(timeout(EXAMINATION_TIMEOUT, async move {
            let _turn = turns.acquire().await;
            (other.id, paths(&node.cluster, other).await)
        }));
    }
    let mut links: Vec<_> = tried.join_all().await.into_iter().flatten().collect();
    links.sort_by_key(|(id, _)| *id);
    links.into_iter().flat_map(|(_, paths)| paths).collect()
}

/// Probes each path to a node, the preferred one first.
async fn paths(cluster: &Cluster, other: NodeRecord) -> Vec<LinkFacts> {
    let replicates = cluster.config.kind == NodeKind::Data && other.kind == NodeKind::Data;
    let address = if replicates { &other.addrs.peer } else { &other.addrs.control };
    let path = |address: Option<String>, fallback| {
        let to = other.name.clone();
        async move {
            let mut link = LinkFacts { to, address: address?, fallback, ..LinkFacts::default() };
            link.error = shake_hands(&mut link).await.err().map(|error| error.to_string());
            Some(link)
        }
    };
    let (preferred, fallback) =
        tokio::join!(path(Some(address.clone()), false), path(other.addrs.other(address), true));
    let mut links: Vec<LinkFacts> = preferred.into_iter().chain(fallback).collect();
    if let Some(link) = links.iter_mut().find(|link| link.error.is_none()) {
        link.loses_large_packets = loses_large_packets(cluster, other.id).await;
    }
    links
}

async fn shake_hands(link: &mut LinkFacts) -> io::Result<()> {
    let mut found = names::lookup(&link.address).await?;
    for _ in 0..HANDSHAKES {
        let begun = Instant::now();
        let socket = timeout(ECHO_TIMEOUT, TcpStream::connect(&*found)).await;
        let socket = socket
            .map_err(|_| io::Error::other(format!("no answer within {} s", ECHO_TIMEOUT.as_secs())))??;
        let time = micros(begun.elapsed());
        link.round_trip_us = Some(link.round_trip_us.map_or(time, |best| best.min(time)));
        let reached = socket.peer_addr()?;
        link.mtu = match reached {
            SocketAddr::V4(_) => ip_mtu(&socket).ok(),
            SocketAddr::V6(_) => ipv6_mtu(&socket).ok(),
        };
        found = vec![reached];
    }
    Ok(())
}

/// True if, twice in a row, a large call fails and a small call succeeds. A node that is only busy fails both.
async fn loses_large_packets(cluster: &Cluster, other: NodeId) -> bool {
    for bytes in [LARGE_CALL_BYTES, 0, LARGE_CALL_BYTES, 0] {
        let echo = "x".repeat(bytes);
        if cluster.call(other, calls::DoctorTime { echo }, ECHO_TIMEOUT).await.is_ok() != (bytes == 0) {
            return false;
        }
    }
    true
}
