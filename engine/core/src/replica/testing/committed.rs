//! The test world's control plane: it commits proposals, promotes replicas, and checks the final state.

use std::time::Duration;

use crate::types::{
    ConfigView, ConfiguredReplica, Epoch, Health, LineageFork, LineageId, LogIndex, Member, Nanos, NodeId,
    Proposal, ProposalKind, ProposalOutcome, Reign, ReplicaSlot, shared_epoch,
};

use super::super::Replica;
use super::world::{BLOCK, Node, World};

impl World {
    pub(super) fn decide(&mut self, from: NodeId, proposal: Proposal) {
        let outcome = self.apply(&proposal);
        let n = self.nodes.get_mut(&from).unwrap();
        if n.replica.is_some() && n.incarnation == proposal.by.incarnation {
            n.outcomes.push_back((proposal.id, outcome));
        }
    }

    pub(super) fn apply(&mut self, proposal: &Proposal) -> ProposalOutcome {
        let config = &self.config;
        if proposal.expected_epoch != config.epoch || config.primary != Some(proposal.by) {
            return ProposalOutcome::Refused("the epoch moved on".into());
        }
        let mut next = config.clone();
        match proposal.kind {
            ProposalKind::Remove(m) if next.in_sync.contains(&m) && m != proposal.by => {
                next.in_sync.retain(|x| *x != m);
            }
            ProposalKind::Join(m) if self.nodes[&m.node].incarnation == m.incarnation => {
                assert!(config.member(m.node).is_none(), "{} joins twice", m.node);
                // Skip the check if the proposer has died or failed. A dead proposer may have left incomplete writes,
                // which its intent map covers, and a failed proposer is about to leave the in-sync set.
                let failed = |r: &Replica| r.status().failure.is_some();
                let failed = self.nodes[&proposal.by.node].replica.as_ref().is_some_and(failed);
                if self.member_now(proposal.by.node) == proposal.by && !failed {
                    self.assert_holds_everything(m.node, proposal.by.node);
                }
                next.in_sync.push(m);
                next.in_sync.sort();
            }
            ProposalKind::Move(m) if next.in_sync.contains(&m) => next.primary = Some(m),
            ProposalKind::Demote => next.primary = None,
            ProposalKind::HandOver(m) if next.in_sync.contains(&m) && m != proposal.by => {
                next.in_sync.retain(|x| *x != proposal.by);
                next.primary = Some(m);
            }
            ProposalKind::Bump => {}
            ProposalKind::DropStore(_) => unreachable!("this world has no store"),
            ProposalKind::Drop(m) if next.in_sync.contains(&m) && m != proposal.by => {
                next.in_sync.retain(|x| *x != m);
                next.replicas.retain(|r| r.node != m.node);
            }
            _ => return ProposalOutcome::Refused("a rule".into()),
        }
        self.commit(next);
        ProposalOutcome::Applied
    }

    /// Design invariant 6 at a join: the joiner differs only where writes are under way.
    fn assert_holds_everything(&self, joiner: NodeId, primary: NodeId) {
        let a = &self.nodes[&joiner].disk;
        let b = &self.nodes[&primary].disk;
        for block in 0..self.blocks() {
            if !self.history.busy(block as u64) && self.nodes[&primary].replica.is_some() {
                let under_way = self.nodes[&primary].asked.len() + self.nodes[&joiner].pending.len() > 0;
                assert!(
                    a.data[block] == b.data[block] || under_way || b.data[block] == super::ROTTEN,
                    "{joiner} joins without block {block}: {} there, {} here",
                    a.data[block],
                    b.data[block]
                );
            }
        }
    }

    /// Commits `next` with the next epoch, and starts a new reign if the primary has changed.
    pub(in crate::replica) fn commit(&mut self, mut next: ConfigView) {
        next.epoch = self.config.epoch.next();
        next.index = LogIndex(self.config.index.0 + 1);
        if next.primary != self.config.primary && next.primary.is_some() {
            next.reign = Reign(next.epoch.0);
        }
        for member in &next.in_sync {
            let replica = next.replicas.iter_mut().find(|r| r.node == member.node).unwrap();
            replica.last_member = Some(member.incarnation);
        }
        self.config = next;
    }

    pub(super) fn set_checksums(&mut self, is_on: bool) {
        let mut next = self.config.clone();
        next.settings.checksums = is_on;
        self.commit(next);
    }

    /// The volume gets one more replica, in the first slot that is free.
    pub(in crate::replica) fn add_replica(&mut self, id: NodeId) {
        let held: Vec<ReplicaSlot> = self.config.replicas.iter().map(|r| r.slot).collect();
        let free = (0..8u8).map(ReplicaSlot).find(|slot| !held.contains(slot)).unwrap();
        let since = if self.slots_used.contains(free) { self.config.epoch.next() } else { Epoch(0) };
        self.slots_used.insert(free);
        let mut next = self.config.clone();
        next.replicas.push(ConfiguredReplica { node: id, slot: free, since, last_member: None });
        next.replicas.sort_by_key(|r| r.node);
        self.commit(next);
    }

    /// The number of blocks in the volume.
    pub(super) fn blocks(&self) -> usize {
        usize::try_from(self.config.geometry.blocks()).unwrap()
    }

    /// Asks every running replica to prepare for a volume of `blocks` blocks.
    pub(in crate::replica) fn prepare(&mut self, blocks: u64) {
        let now = Nanos(self.now);
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            if let Some(replica) = self.nodes.get_mut(&id).unwrap().replica.as_mut() {
                // A failed replica refuses, which is fine: it is about to leave the in-sync set.
                let _failed = replica.begin_grow(now, blocks * BLOCK);
                self.collect(id);
            }
        }
    }

    /// Commits a volume size of `blocks` blocks. Returns false if that is no growth, or a member is not ready [R25].
    pub(in crate::replica) fn resize(&mut self, blocks: u64) -> bool {
        let Ok(geometry) = self.config.geometry.of_size(blocks * BLOCK) else { return false };
        let ready = |m: &Member| {
            let n = &self.nodes[&m.node];
            let growth = n.replica.as_ref().map(|replica| replica.status().growth);
            n.incarnation == m.incarnation && growth.is_some_and(|growth| growth.ready >= geometry.size())
        };
        let grows = blocks > self.config.geometry.blocks() && self.config.in_sync.iter().all(ready);
        if grows {
            self.commit(ConfigView { geometry, ..self.config.clone() });
        }
        grows
    }

    /// Grows the volume to the largest size that all running replicas are prepared for, if every member is ready.
    pub(super) fn resize_if_ready(&mut self) {
        let ready =
            self.nodes.values().filter_map(|n| Some(n.replica.as_ref()?.status().growth.ready / BLOCK));
        if let Some(blocks) = ready.min() {
            self.resize(blocks);
        }
    }

    pub(in crate::replica) fn member_now(&self, id: NodeId) -> Member {
        Member { node: id, incarnation: self.nodes[&id].incarnation }
    }

    fn lease_over(&self, id: NodeId) -> bool {
        let n = &self.nodes[&id];
        n.replica.is_none() || n.lease_until <= self.now
    }

    /// Acts as the failover controller. If the primary's lease is over, promotes a live member. If every member has
    /// restarted, promotes one whose superblock shows that it continues that member's content [R6].
    pub(in crate::replica) fn failover(&mut self) -> bool {
        let Some(primary) = self.config.primary else { return false };
        let named = self.nodes[&primary.node].incarnation == primary.incarnation;
        let alive = named && self.nodes[&primary.node].replica.is_some();
        if alive && !self.lease_over(primary.node) {
            return false;
        }
        let candidate = self.config.in_sync.iter().copied().find(|m| {
            let n = &self.nodes[&m.node];
            *m != primary && n.replica.is_some() && !n.cut_off && n.incarnation == m.incarnation
        });
        if let Some(candidate) = candidate {
            let mut next = self.config.clone();
            next.primary = Some(candidate);
            self.commit(next);
            return true;
        }
        self.restart_promotion()
    }

    fn restart_promotion(&mut self) -> bool {
        let all_back = self.config.in_sync.iter().all(|m| {
            let n = &self.nodes[&m.node];
            let healthy = n.replica.as_ref().is_some_and(|r| r.health() == Health::Healthy);
            healthy && n.incarnation != m.incarnation && !n.cut_off
        });
        if !all_back {
            return false;
        }
        let reports =
            self.config.in_sync.iter().map(|m| (m, self.nodes[&m.node].replica.as_ref().unwrap().report()));
        let eligible = reports.filter(|(m, r)| r.member == Some(m.incarnation) && !r.inconsistent);
        let Some((chosen, _)) = eligible.max_by_key(|(_, r)| r.same_os_boot) else { return false };
        let chosen = self.member_now(chosen.node);
        let mut next = self.config.clone();
        next.in_sync = vec![chosen];
        next.primary = Some(chosen);
        self.commit(next);
        true
    }

    pub(in crate::replica) fn force(&mut self, id: NodeId) {
        let forced = self.judge_force(id);
        self.commit(forced);
    }

    /// The config that a forced promotion of this node's current copy would commit.
    pub(in crate::replica) fn judge_force(&self, id: NodeId) -> ConfigView {
        let mut next = self.config.clone();
        let copy = self.nodes[&id].replica.as_ref().unwrap().report();
        let fork_epoch = shared_epoch(next.lineage, &next.history, copy.lineage, copy.epoch);
        for earlier in &mut next.history {
            earlier.fork_epoch = earlier.fork_epoch.min(fork_epoch);
        }
        next.history.push(LineageFork { lineage: next.lineage, fork_epoch });
        next.lineage = LineageId(next.lineage.0 + 1);
        next.in_sync = vec![self.member_now(id)];
        next.primary = Some(self.member_now(id));
        next
    }

    pub(in crate::replica) fn serving(&self) -> Option<NodeId> {
        self.nodes.iter().find(|(_, n)| n.replica.as_ref().is_some_and(Replica::serving)).map(|(id, _)| *id)
    }

    pub(in crate::replica) fn all_in_sync(&self) -> bool {
        let all = self
            .nodes
            .iter()
            .all(|(id, n)| n.replica.is_some() && self.config.in_sync.contains(&self.member_now(*id)));
        all && self.serving().is_some()
    }

    /// Ends all faults, and checks that the volume is served and in sync within a bounded time (design invariant 10),
    /// and that all replicas have the same content (invariant 6).
    pub(in crate::replica) fn converge(&mut self) {
        self.heal();
        self.mend_disks();
        self.hold_proposals = false;
        self.restart_what_is_over();
        // Allow 80 seconds: the longest resync backoff of 60 seconds, plus 20.
        for _ in 0..1600 {
            self.settle();
            self.restart_what_is_over();
            self.failover();
            self.pass(Duration::from_millis(50));
            let stays = |n: &Node| n.asked.is_empty() && !n.replica.as_ref().is_some_and(Replica::stopping);
            if self.all_in_sync() && self.nodes.values().all(stays) {
                break;
            }
        }
        self.run(60);
        assert!(self.all_in_sync(), "not in sync again: {:#?}", self.summary());
        let asked: usize = self.nodes.values().map(|n| n.asked.len()).sum();
        assert_eq!(asked, 0, "requests without an answer: {:#?}", self.summary());
        let data: Vec<_> = self.nodes.values().map(|n| &n.disk.data[..self.blocks()]).collect();
        assert!(data.windows(2).all(|w| w[0] == w[1]), "replicas differ: {data:?}");
        let data = data[0].to_vec();
        for block in self.history.blocks() {
            self.history.check_final(block, data[usize::try_from(block).unwrap()]);
        }
        for (id, n) in &self.nodes {
            assert!(n.bufs.is_empty(), "{id} leaks buffers: {:?}", n.bufs);
            assert!(n.pending.is_empty(), "{id} has disk requests under way: {:?}", n.pending);
        }
    }

    /// Starts every node that is not running, has stopped, or has failed.
    fn restart_what_is_over(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let failed = |r: &Replica| r.status().failure.is_some();
            let n = &self.nodes[&id];
            if n.replica.is_some() && (n.stopped || n.replica.as_ref().is_some_and(failed)) {
                self.crash(id);
            }
            if self.nodes[&id].replica.is_none() {
                self.start(id);
            }
        }
    }

    pub(in crate::replica) fn summary(&self) -> Vec<String> {
        let mut lines = vec![format!("config {:?} {:?}", self.config.primary, self.config.in_sync)];
        for (id, n) in &self.nodes {
            let status = n.replica.as_ref().map(Replica::status);
            lines.push(format!(
                "{id} {:?} asked {:?} pending {} {status:?}",
                n.incarnation,
                n.asked,
                n.pending.len()
            ));
            lines.push(format!("  {:?}", n.events.iter().rev().take(12).collect::<Vec<_>>()));
        }
        lines
    }
}
