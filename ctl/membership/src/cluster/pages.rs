//! Asks nodes for their reports. The report of a node with many replicas exceeds a message, so it comes in pages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::Level;
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_host::task::JoinSet;

use super::reports::OwnReplicas;
use super::rpc::{CallError, answered};
use super::{Cluster, calls};

/// Most replicas in one answer, which may have 1 MiB. The report of a replica has 1 to 4 KiB.
const PAGE_REPLICAS_MAX: usize = 192;

/// The volumes that a report is to cover.
#[derive(Clone, Debug)]
pub enum Scope {
    /// All volumes that the node has a replica of.
    All,
    /// A node of an earlier release reports on all volumes anyway.
    Only(Vec<VolumeId>),
}

impl Scope {
    /// Only what a node says of itself.
    pub const NODES: Self = Self::Only(Vec::new());
}

impl Cluster {
    /// The report of the node `of`. If `via` is another node, that node relays the question. `limit` is for each page.
    pub async fn report_via(
        &self,
        via: NodeId,
        of: NodeId,
        scope: &Scope,
        limit: Duration,
    ) -> Result<OwnReplicas, CallError> {
        // The leader knows of every volume why it has no primary.
        let state = self.state();
        let leads = self.control.leader() == Some(of);
        let mut report = if state.level >= Level::MANY_VOLUMES {
            let ids: Vec<_> = match scope {
                Scope::All => state
                    .volumes
                    .values()
                    .filter(|v| leads || v.replica(of).is_some())
                    .map(|v| v.id)
                    .collect(),
                Scope::Only(ids) => ids.clone(),
            };
            let page = |ids: &[_]| self.call(via, calls::ReportPage { of, volumes: ids.to_vec() }, limit);
            let mut pages = ids.chunks(PAGE_REPLICAS_MAX);
            let mut report = page(pages.next().unwrap_or_default()).await?;
            for ids in pages {
                report.append(page(ids).await?);
            }
            report
        } else if via == of {
            self.call(of, calls::Replicas {}, limit).await?
        } else {
            self.call(via, calls::ReplicasOf { of }, limit).await?
        };
        report.sort();
        Ok(report)
    }

    /// The report of a node on its replica of one volume.
    pub async fn report_on(
        &self,
        of: NodeId,
        volume: VolumeId,
        limit: Duration,
    ) -> Result<OwnReplicas, CallError> {
        self.report_via(of, of, &Scope::Only(vec![volume]), limit).await
    }

    /// Asks for reports at the same time, each given as `(via, of)`. Returns those that arrive.
    pub async fn reports(
        self: &Arc<Self>,
        asked: Vec<(NodeId, NodeId)>,
        scope: &Scope,
        limit: Duration,
    ) -> BTreeMap<NodeId, OwnReplicas> {
        let mut tasks = JoinSet::new();
        for (via, of) in asked {
            let cluster = Arc::clone(self);
            let scope = scope.clone();
            tasks.spawn(async move { (of, cluster.report_via(via, of, &scope, limit).await) });
        }
        answered(tasks.join_all().await)
    }
}
