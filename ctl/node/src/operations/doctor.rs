//! `doctor`: has every node examine its machine and its links, and compares their clocks. The command itself evaluates
//! the results.

mod clocks;
mod links;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_api::facts::{Facts, Survey, Unexamined};
use blkrepl_core::types::NodeId;
use blkrepl_host::config::NodeConfig;
use blkrepl_host::task::JoinSet;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::ClockReading;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::rpc::CallError;
use blkrepl_membership::machine::{self, RunningFacts};

use super::Operations;
use super::status::patient_status;

/// Timeout for an echo call or a TCP handshake with another node.
const ECHO_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait before reporting a node as unreachable, or a volume as not served. Long enough that a machine that
/// is merely busy is not reported.
const PRESENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for a node's facts. The node's own examination times out sooner.
const FACTS_TIMEOUT: Duration = machine::EXAMINATION_TIMEOUT.saturating_add(Duration::from_secs(5));

/// Has all nodes examine themselves in parallel, and returns their facts with the cluster's status.
pub(crate) async fn survey(ops: &Arc<Operations>) -> Survey {
    let state = ops.state();
    let mut ids: Vec<NodeId> = state.nodes.keys().copied().collect();
    // The state does not list this node until the cluster is formed.
    if !ids.contains(&ops.config.id) {
        ids.push(ops.config.id);
    }
    let mut asked = JoinSet::new();
    for id in ids {
        let ops = Arc::clone(ops);
        asked.spawn(async move { (id, facts_of(&ops.cluster, id).await) });
    }
    let (examined, status) = tokio::join!(asked.join_all(), patient_status(ops, PRESENCE_TIMEOUT));
    let mut nodes = Vec::new();
    let mut unexamined = BTreeMap::new();
    for (id, facts) in examined.into_iter().collect::<BTreeMap<_, _>>() {
        match facts {
            Ok(facts) => nodes.push(facts),
            Err(why) => drop(unexamined.insert(state.node_label(id), why)),
        }
    }
    let lease_ms = u64::try_from(state.lease.as_millis()).unwrap_or(u64::MAX);
    Survey { status, lease_ms, nodes, unexamined }
}

async fn facts_of(cluster: &Cluster, id: NodeId) -> Result<Facts, Unexamined> {
    let unexamined = |error| match error {
        CallError::Unanswered(refusal) => Unexamined::Silent(refusal.text),
        CallError::Refused(_) | CallError::Unknown(_) => Unexamined::Earlier,
    };
    // Probe first with a short timeout, so that a node that is switched off causes no long wait.
    cluster
        .call(id, calls::DoctorTime { echo: String::new() }, PRESENCE_TIMEOUT)
        .await
        .map_err(unexamined)?;
    let (facts, clock) =
        tokio::join!(cluster.call(id, calls::DoctorFacts {}, FACTS_TIMEOUT), clocks::compare(cluster, id));
    Ok(Facts { clock, ..*facts.map_err(unexamined)?.map_err(Unexamined::Silent)? })
}

impl Handler<calls::DoctorTime> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::DoctorTime) -> Result<(ClockReading, String), Refusal> {
        Ok((clocks::read_clocks(), call.echo))
    }
}

impl Handler<calls::DoctorFacts> for Operations {
    async fn handle(self: &Arc<Self>, _: calls::DoctorFacts) -> Result<Result<Box<Facts>, String>, Refusal> {
        let state = self.state();
        let here = state.volumes.values().filter(|volume| volume.replica(self.config.id).is_some());
        let mut replicas: Vec<_> = here.map(|v| (v.name.clone(), v.file_stem().to_owned(), v.id)).collect();
        replicas.sort();
        let replica_files = self.volumes.descriptors.taken();
        let is_current = state.is_newest(self.cluster.me());
        let store_flush = self.cluster.control.flush_time();
        let running = RunningFacts { replicas, is_current, replica_files, store_flush };
        let machine = machine::machine(Some(NodeConfig::clone(&self.config)), Some(running));
        let (facts, links) = tokio::join!(machine, links::look(self));
        let facts = facts.map(|facts| Box::new(Facts { links, ..facts }));
        Ok(facts.map_err(|error| format!("it cannot start a thread: {error}")))
    }
}
