//! Machines that are restored or cloned, and nodes that rejoin with a new database [R13, R30].
//!
//! A copy is taken at any moment. It starts in a calm: all nodes run, and reach each other for some seconds. What a
//! copy can do while it reaches only some of them is written out in `restored.rs`, and in docs/how-to/operations.md.

use blkrepl_cluster::{ClusterOp, ClusterState, Level, NodeAddrs, NodeKind};
use blkrepl_core::types::NodeId;

use super::super::net::addr_of;
use super::{Broken, CLONES, Faults, Image, Stub, Todo, VOL, World};
use crate::clock::{MS, S, Time};

/// How long no fault comes after a copy has started.
const CALM: Time = 3 * S;
/// What a node says that was found out.
const REFUSED: &str = "rolled back or copied";

/// The state of a run in which machines are restored or cloned, and nodes rejoin with a new database.
pub(super) struct Copies {
    /// An outcast rejoins; else it is removed, and a new node joins.
    pub(super) rejoins: bool,
    pub(super) calm_until: Time,
    backup: Option<(u64, Image)>,
    /// The node that was restored. It is refused, or catches up.
    restored: Option<u64>,
    /// The outcast has its new database.
    prepared: bool,
    rejoined: bool,
}

impl Copies {
    pub(super) fn new(rejoins: bool) -> Self {
        Self { rejoins, calm_until: 0, backup: None, restored: None, prepared: false, rejoined: false }
    }

    /// One database of a run is lost at most.
    pub(super) fn has_lost_a_database(&self) -> bool {
        self.restored.is_some() || self.prepared
    }

    pub(super) fn is_rejoining(&self) -> bool {
        self.prepared && !self.rejoined
    }
}

impl World<'_> {
    /// Begins a calm, if three voters or more run, are registered, and agree.
    fn calm(&mut self) -> bool {
        let Some((_, first)) = self.cluster.ups().next() else { return false };
        let state = first.state.borrow().clone();
        let leader = first.control.leader();
        let agrees = self.cluster.machines.values().all(|m| {
            self.cluster.up(m.id).is_some_and(|up| {
                let is_registered = state.newest(NodeId(m.id)) == Some(up.control.incarnation());
                let is_current = up.state.borrow().applied == state.applied && up.control.leader() == leader;
                is_registered && is_current && !m.paused && up.control.voters().len() >= 3
            })
        });
        let is_whole = self.outcast.is_none() && self.plan.damage() == 0 && state.duties.is_empty();
        if !agrees || !is_whole || leader.is_none() || !state.volumes.contains_key(&VOL) {
            return false;
        }
        self.heal();
        self.cluster.machines.values().for_each(|m| m.disk.set_faults(Faults::default()));
        self.copies.calm_until = self.cluster.now.get() + CALM;
        true
    }

    /// Backs a machine up, or restores the one that has a backup.
    pub(super) fn restore(&mut self, id: u64) {
        let Some((id, image)) = self.copies.backup.clone() else {
            self.copies.backup = Some((id, self.cluster.machines[&id].disk.image()));
            return;
        };
        if self.copies.has_lost_a_database() || !self.calm() {
            return;
        }
        self.say(&format!("n{id} is restored"));
        self.end_process(id, true);
        self.cluster.machines[&id].disk.restore(image);
        self.checks.forget(id);
        self.copies.restored = Some(id);
        let delay = self.rng.skewed(5 * MS, S);
        self.restart_after(id, delay);
    }

    /// A restored node that ends has been found out.
    pub(super) fn restored_ended(&mut self, id: u64, why: &str) {
        if self.copies.restored == Some(id) && why.contains(REFUSED) && !self.copies.prepared {
            *self.faults.entry("restored and refused").or_default() += u64::from(self.outcast.is_none());
            self.outcast = Some(id);
            self.stubs.remove(&id);
        }
    }

    pub(super) fn clone_node(&mut self, id: u64) {
        if self.calm() {
            self.say(&format!("n{id} is cloned"));
            self.cluster.start_clone(id);
        }
    }

    pub(super) fn clone_ended(&mut self, id: u64, why: &str) -> Result<(), Broken> {
        self.remove_clone(id);
        *self.faults.entry("cloned and refused").or_default() += 1;
        if why.contains(REFUSED) {
            return Ok(());
        }
        Err(Broken { what: "R30", text: format!("clone {id} ended without a cause: {why}") })
    }

    pub(super) fn remove_clone(&mut self, id: u64) {
        if self.cluster.machines.contains_key(&id) {
            self.cluster.kill(id, true);
            self.cluster.machines.remove(&id);
            self.checks.forget(id);
        }
    }

    /// No clone outlasts its calm; an outcast whose new database is admitted is none any more.
    pub(super) fn watch_copies(&mut self) -> Result<(), Broken> {
        let is_late = self.cluster.now.get() + S > self.copies.calm_until;
        if let Some((id, _)) = self.cluster.machines.range(CLONES..).next()
            && is_late
        {
            return Err(Broken { what: "R30", text: format!("clone {id} runs beside its original") });
        }
        let Some(id) = self.outcast else { return Ok(()) };
        if !self.copies.is_rejoining() {
            return Ok(());
        }
        let database = self.cluster.machines[&id].database;
        let is_admitted = |state: &ClusterState| {
            state.retired.contains(&NodeId(id))
                || state.nodes.get(&NodeId(id)).is_some_and(|n| n.database == database)
        };
        if self.cluster.ups().any(|(m, up)| m.id != id && is_admitted(&up.state.borrow())) {
            self.outcast = None;
            self.copies.rejoined = true;
            *self.faults.entry("rejoined").or_default() += 1;
        }
        Ok(())
    }

    /// The next step by which the outcast rejoins: a token, a new database, its admission.
    pub(super) fn rejoin(&mut self, at: u64, state: &ClusterState, node: NodeId) {
        let cluster = if state.level >= Level::REJOINING { state.cluster } else { None };
        let Some(cluster) = cluster else { return };
        let key = 9;
        let id = node.0;
        if !state.invitations.contains_key(&node) {
            return self.submit(at, "invite again", ClusterOp::InviteAgain { node, key, expires: 1 });
        }
        if !self.copies.prepared {
            self.end_process(id, true);
            let clock = self.cluster.machines[&id].clock;
            let starts = state.newest(node).map_or(0, |run| run.boot);
            self.cluster.add_joining(id, clock, cluster, starts);
            self.checks.forget(id);
            self.disk_failures.remove(&id);
            self.copies.prepared = true;
            self.outcast_run = None;
            self.rolled_back = None;
            if state.nodes[&node].kind == NodeKind::Data {
                self.stubs.insert(id, Stub::default());
            }
            let delay = self.rng.skewed(10 * MS, 3 * S);
            self.later(delay, Todo::Start(id));
        }
        let addrs = NodeAddrs { control: addr_of(id), ..NodeAddrs::default() };
        let database = self.cluster.machines[&id].database;
        self.submit(at, "admit again", ClusterOp::Admit { node, key, database, addrs, public_key: None });
    }
}
