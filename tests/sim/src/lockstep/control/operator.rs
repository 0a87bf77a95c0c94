//! The operator of the control plane alone: promotes, changes settings, and has nodes come and go.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::{ClusterOp, ClusterState, Duty, NodeAddrs, NodeKind};
use blkrepl_core::types::{Geometry, LineageId, Member, NodeId, VolumeSettings};

use super::super::net::addr_of;
use super::{Stub, Todo, VOL, World};
use crate::clock::{Clock, MS, S};

impl World<'_> {
    /// What the operator does next, at a node that runs.
    pub(super) fn operate(&mut self) {
        let pause = if self.faulty { self.rng.skewed(200 * MS, 5 * S) } else { S };
        self.later(pause, Todo::Operate);
        let ids = self.awake();
        if ids.is_empty() {
            return;
        }
        let at = self.rng.pick(&ids);
        let Some(up) = self.cluster.up(at) else { return };
        let state = Arc::clone(&up.state.borrow());
        if state.nodes.is_empty() {
            return;
        }
        let Some(v) = state.volumes.get(&VOL) else { return self.create(at, &state) };
        let data: Vec<u64> = self.stubs.keys().copied().collect();
        let node = NodeId(self.rng.pick(&data));
        let newest = state.newest(node).map(|incarnation| Member { node, incarnation });
        let volume = VOL;
        let expected_epoch = v.epoch;
        // Once faults have ended the operator only gives a volume a primary that has none.
        let choice = if self.faulty { self.rng.below(100) } else { 100 };
        match choice {
            0..20 => {
                let Some(to) = v.member(node) else { return };
                self.submit(at, "promote", ClusterOp::Promote { volume, expected_epoch, to, operator: true });
            }
            20..26 => {
                let Some(to) = newest else { return };
                let op = ClusterOp::PromoteRestarted { volume, expected_epoch, to, operator: true };
                self.submit(at, "promote restarted", op);
            }
            26..32 if self.plan.has_forces() => {
                let Some(to) = newest else { return };
                let lineage = LineageId(u128::from(self.rng.next()));
                let op = ClusterOp::ForcePromote { volume, expected_epoch, to, lineage, fork_epoch: v.epoch };
                self.submit(at, "force", op);
            }
            32..36 => {
                let ms = self.rng.pick(&[100, 500, 1500, 4000]);
                let lease = Duration::from_millis(ms);
                self.submit(at, "set lease", ClusterOp::SetLease { lease });
            }
            36..42 => {
                let settings = VolumeSettings {
                    peer_timeout: Duration::from_millis(self.rng.between(500, 9000)),
                    ..v.settings
                };
                self.submit(at, "settings", ClusterOp::ChangeSettings { volume, expected_epoch, settings });
            }
            42..60 if self.outcast.is_some() => self.replace(at, &state),
            60..75 => self.change_nodes(at, &state),
            75..80 => {
                let from = v.name.clone();
                let to = self.rng.pick(&["vol0", "db"]).into();
                self.submit(at, "rename", ClusterOp::RenameVolume { volume, from, to });
            }
            100 if self.is_hopeless(v, &state) => {
                let Some(to) = newest else { return };
                let lineage = LineageId(u128::from(self.rng.next()));
                let op = ClusterOp::ForcePromote { volume, expected_epoch, to, lineage, fork_epoch: v.epoch };
                self.submit(at, "force", op);
            }
            100 if v.primary.is_none() => {
                let Some(to) = newest else { return };
                let op = match v.member(node) {
                    Some(named) if named == to => {
                        ClusterOp::Promote { volume, expected_epoch, to, operator: true }
                    }
                    _ => ClusterOp::PromoteRestarted { volume, expected_epoch, to, operator: true },
                };
                self.submit(at, "promote", op);
            }
            100 if self.outcast.is_some() => self.replace(at, &state),
            _ => {}
        }
    }

    /// No node serves, and none is eligible: one member is an outcast, or every member is lost (retired, or restarted
    /// with a superblock that does not say that it is a member) [R6].
    fn is_hopeless(&self, v: &blkrepl_cluster::VolumeRecord, state: &ClusterState) -> bool {
        let lost = |m: &Member| {
            Some(m.node.0) == self.outcast
                || state.retired.contains(&m.node)
                || (state.has_restarted(*m)
                    && self.stubs.get(&m.node.0).is_none_or(|s| {
                        let run = s.report().1.member;
                        !run.is_some_and(|run| run == m.incarnation || v.continued_from.contains(&run))
                    }))
        };
        let idle = self.serving().is_empty();
        let out = |m: &Member| Some(m.node.0) == self.outcast;
        idle && (v.in_sync.iter().any(out) || v.in_sync.iter().all(lost))
    }

    fn create(&mut self, at: u64, state: &ClusterState) {
        let replicas: Vec<NodeId> = self.stubs.keys().map(|id| NodeId(*id)).collect();
        let node = self.rng.pick(&replicas);
        let Some(incarnation) = state.newest(node) else { return };
        let op = ClusterOp::CreateVolume {
            id: VOL,
            name: "vol0".into(),
            geometry: Geometry::new(1 << 20, 4096, 65536).expect("a geometry that fits"),
            settings: VolumeSettings::default(),
            replicas,
            first: Member { node, incarnation },
            lineage: LineageId(1),
            home: None,
        };
        self.submit(at, "create", op);
    }

    /// The outcast is removed, and a new node joins in its place [R13].
    fn replace(&mut self, at: u64, state: &ClusterState) {
        let Some(outcast) = self.outcast else { return };
        let node = NodeId(outcast);
        if self.copies.rejoins && state.nodes.contains_key(&node) {
            return self.rejoin(at, state, node);
        }
        let Some(v) = state.volumes.get(&VOL) else { return };
        if v.replica(node).is_some() {
            let op = ClusterOp::RemoveReplica { volume: VOL, expected_epoch: v.epoch, node };
            return self.submit(at, "remove replica", op);
        }
        if state.nodes.contains_key(&node) {
            return self.remove(at, state, node);
        }
        let new = state.nodes.keys().find(|new| new.0 > 3 && v.replica(**new).is_none());
        let Some(node) = new.copied() else { return self.invite(at, state) };
        let op = ClusterOp::AddReplica { volume: VOL, expected_epoch: v.epoch, node };
        self.submit(at, "add replica", op);
    }

    /// A node without replicas goes: first its vote, then what is known of it.
    fn remove(&mut self, at: u64, state: &ClusterState, node: NodeId) {
        if state.duties.get(&node) != Some(&Duty::Leaving) {
            return self.submit(at, "leave", ClusterOp::SetDuty { node, duty: Some(Duty::Leaving) });
        }
        let votes = self.cluster.up(at).is_none_or(|up| up.control.voters().contains(&node));
        if !votes {
            self.submit(at, "remove node", ClusterOp::RemoveNode { node });
        }
    }

    /// A new node gets its place, then a machine, then it is let in.
    fn invite(&mut self, at: u64, state: &ClusterState) {
        let (Some(cluster), key) = (state.cluster, 7) else { return };
        let Some(id) = state.invitations.keys().copied().find(|id| !state.nodes.contains_key(id)) else {
            let name = format!("late{}", state.applied);
            let op =
                ClusterOp::Invite { name, kind: NodeKind::Data, key, now: 0, expires: 1, vote_only: false };
            return self.submit(at, "invite", op);
        };
        // With the database that it has now and an unused token, it would be a new node and no outcast.
        if self.outcast == Some(id.0) {
            return;
        }
        if !self.cluster.machines.contains_key(&id.0) {
            let clock = Clock::new(self.cluster.now.get(), S, 0);
            self.cluster.add_joining(id.0, clock, cluster, 0);
            self.stubs.insert(id.0, Stub::default());
            // Before or after it is let in.
            let delay = self.rng.skewed(10 * MS, 5 * S);
            self.later(delay, Todo::Start(id.0));
            self.later(delay, Todo::Stub(id.0));
        }
        let addrs = NodeAddrs { control: addr_of(id.0), ..NodeAddrs::default() };
        let database = self.cluster.machines[&id.0].database;
        self.submit(at, "admit", ClusterOp::Admit { node: id, key, database, addrs, public_key: None });
    }

    /// A further node comes, one is serviced, or one without a replica goes for good.
    fn change_nodes(&mut self, at: u64, state: &ClusterState) {
        let Some(v) = state.volumes.get(&VOL) else { return };
        let ids: Vec<NodeId> = state.nodes.keys().copied().collect();
        let node = self.rng.pick(&ids);
        let free = v.replica(node).is_none() && node.0 != at && ids.len() > 3 && self.outcast.is_none();
        match self.rng.below(4) {
            0 | 1 if ids.len() < 5 => self.invite(at, state),
            2 if free => self.remove(at, state, node),
            2 => self.submit(at, "drain", ClusterOp::SetDuty { node, duty: Some(Duty::Drained) }),
            _ => self.submit(at, "undrain", ClusterOp::SetDuty { node, duty: None }),
        }
    }
}
