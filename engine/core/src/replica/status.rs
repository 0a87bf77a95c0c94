//! The health, report and status that a replica publishes.

use super::Replica;
use crate::meta::Superblock;
use crate::types::{
    ConfigView, Epoch, Health, NodeId, PeerStatus, Reign, ReplicaReport, ReplicaState, ReplicaStatus,
    ResyncWait, Role,
};
use crate::wire::BaseContent;

impl Replica {
    /// The committed config that this replica follows.
    #[must_use]
    pub fn config(&self) -> Option<&ConfigView> {
        self.local.config.as_ref()
    }

    /// Whether this replica is healthy enough to be promoted.
    #[must_use]
    pub fn health(&self) -> Health {
        if let Some(reason) =
            self.local.failure.as_ref().map(|why| &*why.text).or_else(|| self.local.why_unfit())
        {
            return Health::Unhealthy(reason.into());
        }
        // Report unhealthy until the superblock records this incarnation. Until then the replica's report is
        // incomplete, and the failover controller could prefer a worse replica that started sooner [R6].
        if !self.local.metadata.superblock_durable(self.local.opened_version) {
            return Health::Unhealthy("it has just started and records its start".into());
        }
        let limit = self.local.settings().disk_timeout;
        if self.local.disk.overdue(self.local.now, limit) {
            let reason = format!("a disk request is unanswered for more than {} s", limit.as_secs());
            return Health::Unhealthy(reason);
        }
        Health::Healthy
    }

    /// What the superblock records, for the failover controller [R6].
    #[must_use]
    pub fn report(&self) -> ReplicaReport {
        let superblock = self.local.metadata.superblock();
        ReplicaReport {
            trust: self.local.metadata.trust,
            epoch: superblock.epoch,
            reign: superblock.reign,
            lineage: superblock.lineage,
            member: if self.local.metadata.superblock_durable(self.local.opened_version) {
                self.local.claimed_member()
            } else {
                None
            },
            inconsistent: superblock.inconsistent.is_some(),
            clean: self.local.was_clean,
            same_os_boot: self.local.same_os_boot,
        }
    }

    /// A snapshot of this replica's state, for the status output.
    #[must_use]
    pub fn status(&self) -> ReplicaStatus {
        let state = if self.local.failure.is_some() {
            ReplicaState::Failed
        } else if self.local.is_member() {
            ReplicaState::InSync
        } else if self.secondary.confirmed.is_some() {
            ReplicaState::Resyncing
        } else {
            ReplicaState::Disconnected
        };
        ReplicaStatus {
            node: self.local.me.node,
            epoch: self.local.config.as_ref().map_or(Epoch(0), |c| c.epoch),
            reign: self.local.config.as_ref().map_or(Reign(0), |c| c.reign),
            role: if self.primary.is_some() { Role::Primary } else { Role::Secondary },
            state,
            health: self.health(),
            serving: self.primary.as_ref().is_some_and(|primary| primary.in_service(&self.local)),
            writes_acked: self.local.writes_acked,
            intent_regions: self.local.metadata.intent().count(),
            intent_hits: self.local.intents.hits,
            intent_misses: self.local.intents.misses,
            peers: self.local.peers.keys().map(|node| self.peer_status(*node)).collect(),
            report: self.report(),
            growth: self.growth(),
            store_growth: self.room.growth(),
            comparing: self.primary.as_ref().is_some_and(|primary| !primary.unequal.is_empty()),
            is_blank: matches!(
                self.local.metadata.superblock(),
                Superblock { member: None, inconsistent: None, base: BaseContent::Zero, .. }
            ),
            write_trouble: self.primary.as_ref().and_then(|_| self.local.write_trouble()),
            checksums: self.local.settings().checksums.then(|| self.local.sums.status(&self.local.geometry)),
            failure: self.local.failure.as_ref().map(|why| why.text.clone()),
            failure_cause: self.local.failure.as_ref().map(|why| why.cause),
        }
    }

    fn peer_status(&self, node: NodeId) -> PeerStatus {
        let peer = &self.local.peers[&node];
        let connected = peer.session.is_some();
        let named = self.local.config.as_ref().and_then(|c| c.member(node));
        let member = named.is_some_and(|m| peer.session.is_none_or(|s| s.incarnation == m.incarnation));
        let target = self.primary.as_ref().and_then(|p| p.targets.get(&node));
        let state = match (&peer.failed, connected, member) {
            (Some(_), ..) => ReplicaState::Failed,
            (None, true, true) => ReplicaState::InSync,
            (None, true, false) if peer.refused.is_some() => ReplicaState::Failed,
            (None, true, false) => ReplicaState::Resyncing,
            (None, false, _) => ReplicaState::Disconnected,
        };
        let resync_claim = self.primary.as_ref().and_then(|p| p.resync_claim(&self.local, node));
        let lacks_turn = self.primary.as_ref().is_some_and(|p| p.lacks_turn(&self.local, node));
        PeerStatus {
            node,
            connected,
            state,
            // A member lacks no acknowledged write, even while it is being compared.
            dirty_bytes: if member { 0 } else { self.local.dirty_bytes(node) },
            resync: target.map(|t| t.progress),
            resync_claim,
            resync_waits: if resync_claim.is_some() && lacks_turn {
                Some(ResyncWait { reason: "it is queued".into(), seconds_left: None, ahead: Some(0) })
            } else if target.is_none() && state == ReplicaState::Resyncing {
                self.primary.as_ref().and_then(|_| self.local.resync_wait(node))
            } else {
                target.and_then(|target| target.obstacle(&self.local))
            },
        }
    }

    /// True if this replica is primary and may start client requests at this moment.
    #[must_use]
    pub fn serving(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.may_start(&self.local))
    }
}
