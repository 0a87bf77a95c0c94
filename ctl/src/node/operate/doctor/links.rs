//! Tries the ways from this node to those that it works with: voters, and nodes with replicas of its volumes.
//!
//! The round trip is that of a TCP handshake, which the other kernel answers however busy its node is. A connection
//! that says nothing counts as no refusal there.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use blkrepl_engine::control::{NodeKind, NodeRecord, names};
use blkrepl_engine::types::NodeId;
use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{QUICK, Question, ask};
use crate::admin::facts::{Link, micros};
use crate::node::daemon::Node;
use crate::node::examine::PATIENCE;

/// Handshakes of which the quickest counts.
const HANDSHAKES: usize = 5;
/// Bytes of a large call: some full packets also of jumbo frames.
const LARGE: usize = 32 << 10;
/// Links that are tried at once: this thread keeps the leases, too.
const AT_ONCE: usize = 8;

/// By the ids of the other nodes. What takes too long is left out.
pub(super) async fn look(node: &Arc<Node>) -> Vec<Link> {
    let (state, voters, me) = (node.state(), node.control.voters(), node.config.id);
    let shares = |id| state.volumes.values().any(|v| v.replica(id).is_some() && v.replica(me).is_some());
    let works_with = |id| id != me && (voters.contains(&id) || voters.contains(&me) || shares(id));
    let (mut tried, turns) = (JoinSet::new(), Arc::new(Semaphore::new(AT_ONCE)));
    for other in state.nodes.values().filter(|other| works_with(other.id)).cloned() {
        let (node, turns) = (Arc::clone(node), Arc::clone(&turns));
        tried.spawn(timeout(PATIENCE, async move {
            let _turn = turns.acquire().await;
            (other.id, link(&node, other).await)
        }));
    }
    let mut links: Vec<_> = tried.join_all().await.into_iter().flatten().collect();
    links.sort_by_key(|(id, _)| *id);
    links.into_iter().map(|(_, link)| link).collect()
}

async fn link(node: &Arc<Node>, other: NodeRecord) -> Link {
    let replicates = node.config.kind == NodeKind::Data && other.kind == NodeKind::Data;
    let address = if replicates { other.addrs.peer } else { other.addrs.control };
    let mut link = Link { to: other.name, address, ..Link::default() };
    match shake_hands(&mut link).await {
        Ok(()) => link.loses_large_packets = loses_large_packets(node, other.id).await,
        Err(error) => link.error = Some(error.to_string()),
    }
    link
}

async fn shake_hands(link: &mut Link) -> io::Result<()> {
    let mut found = names::lookup(&link.address).await?;
    for _ in 0..HANDSHAKES {
        let begun = Instant::now();
        let socket = timeout(QUICK, TcpStream::connect(&*found)).await;
        let socket =
            socket.map_err(|_| io::Error::other(format!("no answer within {} s", QUICK.as_secs())))??;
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

/// Twice in turn a large call fails and a small one does not: a node that is only busy fails both.
async fn loses_large_packets(node: &Arc<Node>, other: NodeId) -> bool {
    for bytes in [LARGE, 0, LARGE, 0] {
        if ask(node, other, Question::Time("x".repeat(bytes)), QUICK).await.is_ok() != (bytes == 0) {
            return false;
        }
    }
    true
}
