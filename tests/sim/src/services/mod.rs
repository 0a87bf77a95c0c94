//! Services, over any control plane: what nodes, their supervisors and an operator do, and what must hold [R28].
//!
//! - `agent`: the part of the node's process: gives orders, and reports;
//! - `supervisor`: the programs of one machine, which outlive that process;
//! - `operator`: describes the services, and interferes;
//! - `faults`: what only services suffer, and outages so long that runs lapse;
//! - `checks`: one node at a time, no fail-back, all runs again;
//! - `world`: how the whole cluster drives this; `lockstep::control` does so, too.
//!
//! Placer, state machine and the end of a service lease are those of production. Chance is a stream of its own, and a
//! run without services draws nothing here.

mod agent;
mod checks;
mod faults;
mod operator;
mod supervisor;
#[cfg(test)]
mod tests;
mod world;

use std::collections::BTreeMap;
use std::sync::Arc;

use blkrepl_cluster::service::{ServiceOp, lease_end};
use blkrepl_cluster::{ClusterState, LeaseSnapshot};
use blkrepl_core::types::{Member, NodeId};

use crate::clock::{Clock, MS, Time};
use crate::outcome::Invariant;
use crate::rng::Rng;
use agent::Agent;
use checks::Checks;
pub(crate) use faults::Outage;
use supervisor::Supervisor;

/// How often [`Services::tick`] is to be called.
pub(crate) const TICK: Time = 50 * MS;
/// Sets the chance of services apart from that of the seed's world.
const STREAM: u64 = 0x7365_7276_6963_6573;

/// What the world is to do.
#[derive(Debug)]
pub(crate) enum Output {
    /// Hand a command to a node, without waiting for the answer.
    Submit(NodeId, ServiceOp),
    /// The watchdog resets this machine.
    Reset(NodeId),
    /// A node is away for so long.
    Outage(NodeId, Outage, Time),
    /// Something for the trace, and the name under which it is counted.
    Saw(&'static str, String),
    /// A promise is broken.
    Broken(Invariant, String),
}

/// What all parts use.
struct Env {
    now: Time,
    rng: Rng,
    /// When faults ended.
    healed: Option<Time>,
    out: Vec<Output>,
}

impl Env {
    /// True `permille` times of a thousand, until faults end.
    fn strikes(&mut self, permille: u64) -> bool {
        self.healed.is_none() && self.rng.chance(permille)
    }

    /// The end of something that is mostly quick.
    fn within(&mut self, longest: Time) -> Time {
        self.now + self.rng.skewed(10 * MS, longest)
    }
}

/// Simulates what nodes, supervisors and an operator do with services, and checks what must hold.
pub(crate) struct Services {
    env: Env,
    committed: Arc<ClusterState>,
    /// One for each process that has had a lease.
    agents: BTreeMap<NodeId, Agent>,
    /// One for each machine that has had orders since its boot.
    supervisors: BTreeMap<NodeId, Supervisor>,
    checks: Checks,
    /// When the operator acts next.
    next_command: Time,
    /// How much goes wrong in this run, from 0 to 3.
    trouble: u64,
    /// The service that has the one volume.
    on_volume: &'static str,
}

impl Services {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ STREAM);
        Self {
            trouble: rng.below(4),
            on_volume: rng.pick(&["db", "vm"]),
            env: Env { now: 0, rng, healed: None, out: Vec::new() },
            committed: Arc::default(),
            agents: BTreeMap::new(),
            supervisors: BTreeMap::new(),
            checks: Checks::default(),
            next_command: 0,
        }
    }

    /// What a node's process knows. Its supervisor looks at once: a wrong order may stand for a moment only.
    pub(crate) fn hear(
        &mut self,
        now: Time,
        me: Member,
        clock: Clock,
        state: &Arc<ClusterState>,
        lease: &LeaseSnapshot,
    ) {
        let Some(until) = lease_end(lease) else { return };
        self.env.now = now;
        let agent = self.agents.entry(me.node).or_insert_with(|| Agent::new(me));
        if let Some(orders) = agent.hear(state, until) {
            self.supervisors.entry(me.node).or_insert_with(|| Supervisor::new(me.node, clock)).orders =
                orders;
            self.turn(me.node);
            self.check_programs();
        }
    }

    /// The state after an entry that some node has applied.
    pub(crate) fn commit(&mut self, now: Time, state: &Arc<ClusterState>) {
        if state.applied > self.committed.applied {
            self.env.now = now;
            let before = std::mem::replace(&mut self.committed, Arc::clone(state));
            self.check_change(&before);
            self.check_programs();
            self.strike_new_runs(&before);
        }
    }

    /// A node's process is gone; with the power, its programs and their records are, too.
    pub(crate) fn crash(&mut self, node: NodeId, power: bool) {
        self.agents.remove(&node);
        if power {
            self.supervisors.remove(&node);
        }
    }

    /// Time goes on. `awake` are the nodes of the cluster whose processes run and are not paused.
    pub(crate) fn tick(&mut self, now: Time, awake: &[NodeId]) {
        self.env.now = now;
        for node in self.supervisors.keys().copied().collect::<Vec<_>>() {
            self.turn(node);
            let supervisor = &self.supervisors[&node];
            if supervisor.is_overdue(now) {
                self.env
                    .out
                    .extend([Output::Saw("service: watchdog fired", node.to_string()), Output::Reset(node)]);
            } else if let Some(agent) = self.agents.get_mut(&node)
                && awake.contains(&node)
            {
                agent.report(supervisor, &mut self.env);
            }
        }
        self.check_programs();
        self.note_health();
        self.operate(awake);
        self.strike();
    }

    fn turn(&mut self, node: NodeId) {
        if let Some(mut supervisor) = self.supervisors.remove(&node) {
            supervisor.turn(&mut self.supervisors, &mut self.env);
            self.checks.note_failures(&supervisor);
            self.supervisors.insert(node, supervisor);
        }
    }

    /// Faults are over. What hangs or is slow takes its time.
    pub(crate) fn heal(&mut self, now: Time) {
        self.env.healed = Some(now);
        self.next_command = now;
    }

    /// What the world is to do, in this order.
    pub(crate) fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.env.out)
    }
}
