//! Operators take a replica out of the volume and add one on the same node, once or many times in a row, at any moment.
//! The node may keep its old files, or have a new disk.
//!
//! A member is taken out by its primary, any other by a command; a primary gives its role away first. The node hears of
//! it some time later, or only that there is a replica again.

use blkrepl_cluster::ClusterOp;
use blkrepl_cluster::pools::PoolOp;
use blkrepl_core::types::{Health, Member, NodeId, ReplicaReport};

use crate::clock::{MS, Time};
use crate::node::Phase;
use crate::rng::Rng;
use crate::world::{Stage, World};

/// How long an answer is waited for before the next try.
const REPLY_TIMEOUT: Time = 400 * MS;

/// A replica that is being replaced.
#[derive(Debug)]
pub(crate) struct Replacing {
    /// How often it is still to be taken out.
    rounds: u64,
    out: bool,
    next: Time,
    rng: Rng,
}

impl World {
    /// Begins to replace the replica on a node.
    pub(crate) fn ask_replace(&mut self, id: NodeId, rng: &mut Rng) -> bool {
        if self.volume().is_none() || self.operator.replacing.contains_key(&id) {
            return false;
        }
        // Its slot is given out again each time.
        let rounds = rng.pick(&[1, 2, 12]);
        let replacing = Replacing { rounds, out: false, next: 0, rng: rng.fork() };
        self.operator.replacing.insert(id, replacing);
        true
    }

    /// The next step of every replacement. When faults are over only what is missing is added.
    pub(crate) fn replace(&mut self) {
        let goes_on = matches!(self.stage, Stage::Faults { .. });
        for id in self.ids().collect::<Vec<_>>() {
            let Some(present) = self.volume().map(|v| v.replica(id).is_some()) else { return };
            let known = self.operator.replacing.remove(&id);
            if known.is_none() && present {
                continue;
            }
            // One that was asked for before may take effect after all are done.
            let rng = &mut self.rng;
            let mut replacing =
                known.unwrap_or_else(|| Replacing { rounds: 0, out: true, next: 0, rng: rng.fork() });
            if !goes_on {
                replacing.rounds = 0;
            }
            if present && replacing.out {
                replacing.rounds = replacing.rounds.saturating_sub(1);
            }
            replacing.out = !present;
            if present && replacing.rounds == 0 {
                continue;
            }
            if replacing.next <= self.now {
                replacing.next = self.now + REPLY_TIMEOUT;
                if present {
                    self.take_out(id);
                } else {
                    self.add_again(id, &mut replacing.rng);
                }
            }
            self.operator.replacing.insert(id, replacing);
        }
    }

    fn take_out(&mut self, id: NodeId) {
        let Some(v) = self.volume().cloned() else { return };
        // As `blkrepl` refuses it: another copy has to be whole.
        let whole = |m: &&Member| {
            let n = self.node_ref(m.node);
            m.node != id && n.lives_as(**m) && n.holds_all_of(**m)
        };
        let Some(other) = v.in_sync.iter().find(whole).copied() else { return };
        if v.primary.is_some_and(|p| p.node == id) {
            self.ask_move(other.node);
        } else if v.member(id).is_none() {
            let op = ClusterOp::RemoveReplica { volume: self.volume_id, expected_epoch: v.epoch, node: id };
            self.submit_anywhere("remove replica", op);
        } else if self.may_lose_copy(id) {
            self.at_primary("take out", |r, now| r.begin_removal(now, id));
        }
    }

    fn add_again(&mut self, id: NodeId, rng: &mut Rng) {
        if self.committed.pools.leftover(self.volume_id, id).is_some() {
            // The files stay, as they do if the node cannot remove them.
            if self.is_able(id) {
                self.submit(id, "cleared", ClusterOp::Pool(PoolOp::Cleared { volume: self.volume_id }));
            }
            return;
        }
        let Some(v) = self.volume() else { return };
        let op = ClusterOp::AddReplica { volume: self.volume_id, expected_epoch: v.epoch, node: id };
        let ended = matches!(self.node_ref(id).phase, Phase::Down | Phase::Waiting);
        if ended && self.node_ref(id).disk.has_files() && rng.chance(500) {
            self.note("OPERATOR", format_args!("{id} gets a new disk"));
            self.empty_disk(id);
        }
        self.submit_anywhere("add replica", op);
    }

    fn is_able(&self, id: NodeId) -> bool {
        let n = self.node_ref(id);
        n.is_up() && n.paused_until <= self.now
    }

    pub(crate) fn submit_anywhere(&mut self, what: &'static str, op: ClusterOp) {
        let able = self.ids().find(|id| self.is_able(*id));
        if let Some(at) = able {
            self.submit(at, what, op);
        }
    }

    /// The node hears that it has no replica any more: what runs here ends, its files stay.
    pub(crate) fn leaves_volume(&mut self, id: NodeId) {
        if matches!(self.node_ref(id).phase, Phase::Waiting | Phase::Stopped) {
            return;
        }
        self.note(id, format_args!("holds no replica any more"));
        self.end_replica(id);
        let n = self.node(id);
        n.failed_before = None;
        n.phase = Phase::Waiting;
        let none = Health::Unhealthy("no replica here".into());
        self.control().set_report(self.now, id, self.volume_id, none, ReplicaReport::of_nothing());
    }

    /// The node dials every replica that it is to dial.
    pub(crate) fn dial_new(&mut self, id: NodeId) {
        let n = self.node_ref(id);
        let Some(v) = n.state.as_ref().and_then(|s| s.volumes.get(&self.volume_id)) else {
            return;
        };
        if n.replica.is_none() {
            return;
        }
        let new = |peer: &NodeId| *peer > id && !n.dialing.contains_key(peer);
        let peers: Vec<NodeId> = v.replicas.iter().map(|r| r.node).filter(new).collect();
        for peer in peers {
            self.node(id).dialing.insert(peer, crate::drive::REDIAL_MIN);
            self.dial_after(MS / 10, id, peer);
        }
    }
}
