//! Founding a cluster: once, by the data founder with the lowest id, after it has reached all founders and
//! found that none of them belongs to a cluster.
//!
//! A founder that lost its disk never founds a second cluster, because the other founders still belong to the existing
//! cluster [R13].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use blkrepl_cluster::command::{ClusterOp, Command, REJOIN};
use blkrepl_cluster::state::{NodeKind, NodeRecord};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{ClusterId, NodeId};

use super::inner::{FLUSHES_OF_A_COMMAND, Inner};
use crate::error::CallError;
use crate::rpc::Sender;
use crate::runtime::{sleep, spawn, timeout};
use crate::type_config::RaftNode;

/// Pause between two attempts to found the cluster.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a founder's answer to `Identify`.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the cluster's first command, `InitCluster`, may take before it is tried again.
const FIRST_COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// A founder that cannot found the cluster logs the reason once in this many attempts.
const ROUNDS_PER_LOG_LINE: u32 = 50;

/// A founder or voter that this node needs and cannot reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    /// The node.
    pub node: NodeId,
    /// The addresses that were tried.
    pub addr: String,
    /// What went wrong at those addresses.
    pub why: String,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}: {}", self.node, self.addr, self.why)
    }
}

/// Founds the cluster if this node is the data founder with the lowest id. Retries until the Raft group exists.
pub(super) async fn found(inner: Arc<Inner>) {
    let founders = &inner.options.founders;
    let first = founders.iter().filter(|f| f.kind == NodeKind::Data).map(|f| f.id).min();
    let joins = inner.joins && !mutated(Mutation::JoinerFounds);
    if joins || first != Some(inner.me) {
        return;
    }
    for round in 0u32.. {
        if !matches!(inner.raft.is_initialized().await, Ok(false)) {
            return;
        }
        match reach(&inner).await {
            Ok(members) => {
                if let Err(why) = initialise(&inner, members).await {
                    tracing::error!(why = why.to_string(), "could not found the cluster");
                } else {
                    return;
                }
            }
            Err(why) if round % ROUNDS_PER_LOG_LINE == 0 => {
                tracing::info!(node = inner.me.0, why = why.to_string(), "cannot found the cluster yet");
            }
            Err(_) => {}
        }
        sleep(ROUND_INTERVAL).await;
    }
}

async fn reach(inner: &Inner) -> Result<BTreeMap<u64, RaftNode>, Missing> {
    let mut members = BTreeMap::new();
    for founder in &inner.options.founders {
        let sender = if founder.id == inner.me { inner.peers.me() } else { inner.find(founder.id).await? };
        members.insert(
            founder.id.0,
            RaftNode { database: sender.database, addr: founder.addrs.control.clone() },
        );
    }
    Ok(members)
}

async fn initialise(inner: &Inner, members: BTreeMap<u64, RaftNode>) -> io::Result<()> {
    if inner.peers.me().cluster.is_none() {
        let cluster = ClusterId(inner.env.random().map_err(io::Error::other)?);
        let Some(database) = inner.database() else { return Err(io::Error::other("the node is stopping")) };
        database.run(move |db| db.adopt_cluster(cluster)).await.map_err(io::Error::other)?;
        inner.peers.set_cluster(cluster);
    }
    inner.raft.initialize(members).await.map_err(io::Error::other)
}

impl Inner {
    /// Asks a founder or voter for its identity. Fails if that node does not answer, or belongs to another cluster.
    async fn find(&self, node: NodeId) -> Result<Sender, Missing> {
        let missing = |why| Missing { node, addr: self.peers.addrs(node).join(" or "), why };
        let sender = self.peers.identify(node, IDENTIFY_TIMEOUT).await.map_err(|e| match e {
            CallError::Unreachable { what, .. } => missing(what),
            CallError::Timeout(_) => missing("no answer".into()),
            e => missing(e.to_string()),
        })?;
        if sender.node != node {
            return Err(missing(format!("{} answers there", sender.node)));
        }
        // Accept this node's own cluster id: a crash between adopting a new id and initialising Raft leaves this node
        // with a cluster id already.
        match sender.cluster {
            Some(cluster) if self.peers.me().cluster != Some(cluster) => Err(missing(format!(
                "it belongs to cluster {cluster} already; if this node lost its disk, {REJOIN}"
            ))),
            _ => Ok(sender),
        }
    }

    /// The nodes that this node needs and cannot reach: founders until the cluster is formed, and voters from then on.
    pub(super) async fn missing(&self) -> Vec<Missing> {
        let voters =
            self.raft.metrics().borrow().membership_config.membership().voter_ids().map(NodeId).collect();
        let founders = || self.options.founders.iter().map(|f| f.id).collect();
        let needed: Vec<NodeId> = if self.current().cluster.is_some() { voters } else { founders() };
        let asked: Vec<_> = needed
            .into_iter()
            .filter(|id| *id != self.me)
            .filter_map(|id| Some((self.this.upgrade()?, id)))
            .map(|(this, id)| spawn(async move { this.find(id).await.err() }))
            .collect();
        let mut missing = Vec::new();
        for asked in asked {
            // An error means that the node is stopping.
            missing.extend(asked.await.ok().flatten());
        }
        missing
    }

    /// As leader of a cluster whose state is still empty, writes the first command, `InitCluster`. Any leader may do
    /// so, because the command follows from the membership, the config and the adopted cluster id.
    pub(super) async fn found_state(&self) {
        let state = self.current();
        let me = self.peers.me();
        let (None, Some(cluster)) = (state.cluster, me.cluster) else { return };
        let stored = Arc::clone(&self.raft.metrics().borrow().membership_config);
        let nodes = stored.nodes().filter_map(|(id, node)| {
            let founder = self.options.founders.iter().find(|f| f.id == NodeId(*id))?;
            Some(NodeRecord {
                id: founder.id,
                name: founder.name.clone(),
                kind: founder.kind,
                addrs: founder.addrs.at_level(state.level),
                database: node.database,
                incarnation: None,
                os_boot: 0,
            })
        });
        let op = ClusterOp::InitCluster { cluster, lease: self.options.lease, nodes: nodes.collect() };
        let command = Command::new(self.next_request(), op);
        let limit = FIRST_COMMAND_TIMEOUT + self.flush_time() * FLUSHES_OF_A_COMMAND;
        match timeout(limit, self.submit_here(command)).await {
            Ok(reply) => tracing::info!(%cluster, ?reply, "founded the cluster"),
            Err(_) => tracing::debug!(%cluster, "no quorum to found the cluster yet"),
        }
    }
}
