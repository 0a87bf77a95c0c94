//! The leader's decisions about services: it tracks the service leases, ends the runs of lost nodes (they "lapse"), and
//! chooses a node for each service. Each leadership has its own placer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{LogIndex, Member, Nanos, NodeId};

use super::GRACE;
use super::forgiving::Forgiving;
use super::relations::ServiceGroup;
use crate::lease::{LeaseGrant, LeaseTable, with_drift};
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::services::op::ServiceOp;
use crate::state::services::record::Service;

/// The most services that one round places, because each costs a search through all services.
const CHOSEN_MAX: usize = 128;

/// Decides on which node each service starts, and when the run of a lost node is over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placer {
    /// For each node: when the last lease ends that this leadership granted to any incarnation of the node.
    granted: BTreeMap<NodeId, Nanos>,
    /// The runs that this leader has decided to end because their service lease is over. While such a run is still in
    /// the cluster state, its node gets no lease.
    lapsed: BTreeSet<LogIndex>,
    forgiving: Forgiving,
    /// The last choice of nodes, cached with its inputs.
    chosen: Option<(PlacementInputs, Vec<ServiceOp>)>,
}

/// All inputs of the choice of nodes for services. Computing that choice holds up lease grants, so it is recomputed
/// only when these inputs change.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PlacementInputs {
    applied: LogIndex,
    alive: BTreeSet<Member>,
    /// This node has led for a whole lease length, so every live node has had time to ask it for a lease.
    knows_all: bool,
}

impl Placer {
    /// Grants a lease by calling `grant`, which must be [`LeaseTable::grant`] on the same `state`. Every lease has to
    /// be granted through this function [R28].
    ///
    /// # Errors
    /// `grant` fails; or the leader has decided to end a service run of the node, and a lease would let that run go on.
    pub fn grant(
        &mut self,
        state: &ClusterState,
        node: NodeId,
        now: Nanos,
        grant: impl FnOnce() -> Result<LeaseGrant, Refused>,
    ) -> Result<LeaseGrant, Refused> {
        let lapses = state.services.runs_on(node).any(|(_, _, run)| self.lapsed.contains(&run.id));
        if lapses && !mutated(Mutation::LeaseRevivesRun) {
            return Err(Refused::WrongState("its services are being given to other nodes; ask again".into()));
        }
        let grant = grant()?;
        let until = self.granted.entry(node).or_default();
        *until = now.after(with_drift(grant.length)).max(*until);
        Ok(grant)
    }

    /// The commands to propose now, valid only under this leadership. Proposing any of them twice, or late, does no
    /// harm.
    pub fn decide(&mut self, state: &ClusterState, leases: &LeaseTable, now: Nanos) -> Vec<ServiceOp> {
        if leases.leadership().is_none() || state.applied < leases.must_apply() {
            return Vec::new();
        }
        let quiet_until = leases.quiet_until(state.lease_longest);
        let mut ops = Vec::new();
        let before = std::mem::take(&mut self.lapsed);
        for (name, _, run) in state.services.runs() {
            let granted = self.granted.get(&run.node).map_or(quiet_until, |until| quiet_until.max(*until));
            let fence_time = state.services.fence_time(run.node);
            let wait = if mutated(Mutation::R28) { GRACE } else { with_drift(GRACE + fence_time) };
            if now >= granted.after(wait) || before.contains(&run.id) {
                self.lapsed.insert(run.id);
                ops.push(ServiceOp::Lapse { name: name.clone(), run: run.id });
            }
        }
        let runs = leases.views().map(|lease| Member { node: lease.node, incarnation: lease.incarnation });
        let alive = runs.filter(|run| leases.is_alive(*run, now)).collect();
        let known = PlacementInputs { applied: state.applied, alive, knows_all: now >= quiet_until };
        ops.extend(self.forgiving.decide(state, |node| known.is_alive(state, node), now));
        let chosen = self.chosen.take().filter(|(before, _)| *before == known).map(|(_, chosen)| chosen);
        let chosen =
            chosen.unwrap_or_else(|| PlacementRound { state, known: &known, assigned: Vec::new() }.of_all());
        ops.extend_from_slice(&chosen);
        self.chosen = Some((known, chosen));
        ops
    }
}

impl PlacementInputs {
    fn is_alive(&self, state: &ClusterState, node: NodeId) -> bool {
        state.newest(node).is_some_and(|incarnation| self.alive.contains(&Member { node, incarnation }))
    }
}

/// One round of choosing nodes.
struct PlacementRound<'a> {
    state: &'a ClusterState,
    known: &'a PlacementInputs,
    /// The nodes that were chosen in this round.
    assigned: Vec<NodeId>,
}

impl PlacementRound<'_> {
    fn of_all(mut self) -> Vec<ServiceOp> {
        let services = &self.state.services;
        let mut groups = Vec::<ServiceGroup<'_>>::new();
        let mut ops = Vec::new();
        for (name, service) in
            services.by_name.iter().filter(|(_, s)| s.enabled && !services.leaves_alone(s) && s.run.is_none())
        {
            // The others get their turn when these commands have changed the state.
            if ops.len() >= CHOSEN_MAX {
                break;
            }
            let found = groups.iter().position(|group| group.contains_key(name));
            let at = found.unwrap_or_else(|| {
                groups.push(services.group(name));
                groups.len() - 1
            });
            ops.extend(self.place(name, service, &groups[at]));
        }
        ops
    }

    fn place(&mut self, name: &str, service: &Service, group: &ServiceGroup<'_>) -> Option<ServiceOp> {
        let state = self.state;
        if state.must_regroup(name, group) {
            // If no live node suits the whole group, the group's other services stay where they are: a broken web
            // server must not take its database down.
            let common = state.hosts_of(name, group);
            return match self.best(service, &common, &common) {
                Some(to) => Some(ServiceOp::Regroup { name: name.into(), to }),
                None => self.known.knows_all.then(|| ServiceOp::Strand { name: name.into() }),
            };
        }
        let is_served = |primary: Option<Member>| primary.is_some_and(|p| self.known.alive.contains(&p));
        if !state.volumes_of(service).all(|volume| is_served(volume.primary)) {
            return None;
        }
        let node = self.best(service, &state.starts_with(name, group).ok()?, &state.hosts_of(name, group))?;
        // Wait for the instances that the service needs on this node, so that their restart does not move the service.
        if state.services.missing_before(service, Some(node)).is_some() {
            return None;
        }
        self.assigned.push(node);
        Some(ServiceOp::Assign { name: name.into(), node })
    }

    /// The best live node among `nodes`. `common` are the nodes that suit the whole group.
    fn best(&self, service: &Service, nodes: &[NodeId], common: &[NodeId]) -> Option<NodeId> {
        let state = self.state;
        let is_alive = |node: &NodeId| self.known.is_alive(state, *node);
        let merit = |&node: &NodeId| {
            let load =
                state.services.runs_on(node).count() + self.assigned.iter().filter(|n| **n == node).count();
            (
                common.contains(&node),
                service.target == Some(node),
                state.does_full_part(node),
                service.home == Some(node),
                state.services.missing_before(service, Some(node)).is_none(),
                state.volumes_of(service).filter(|v| v.primary.is_some_and(|p| p.node == node)).count(),
                state.volumes_of(service).filter(|v| v.member(node).is_some()).count(),
                Reverse((load, node)),
            )
        };
        nodes
            .iter()
            .copied()
            .filter(|node| !self.known.knows_all || is_alive(node))
            .max_by_key(merit)
            .filter(is_alive)
    }
}
