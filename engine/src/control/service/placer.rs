//! The leader's part: keeps the service leases, lets runs lapse, and chooses nodes. One placer serves one leadership.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::mutation::{Mutation, mutated};
use crate::types::{LogIndex, Member, Nanos, NodeId};

use super::super::lease::{Grant, LeaseTable, with_drift};
use super::super::state::ClusterState;
use super::GRACE;
use super::forgiving::Forgiving;
use super::op::ServiceOp;
use super::record::Service;
use super::relations::Group;

/// Decides about services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placer {
    /// The latest end of a lease that this leadership gave to any incarnation of a node.
    granted: BTreeMap<NodeId, Nanos>,
    /// Runs that were judged to have lapsed, while the state has them.
    lapsed: BTreeSet<LogIndex>,
    forgiving: Forgiving,
    /// The last choice of nodes, and what it went by.
    chosen: Option<(Known, Vec<ServiceOp>)>,
}

/// All that the choice of nodes goes by. It is made anew only when this changes, since leases wait meanwhile.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Known {
    applied: LogIndex,
    alive: BTreeSet<Member>,
    /// The leader is old enough to have heard of every node that is alive.
    knows_all: bool,
}

impl Placer {
    /// Every lease is granted through this, by `grant`, which is [`LeaseTable::grant`] on the same `state` [R28].
    ///
    /// # Errors
    /// Those of `grant`; a run of the node is about to lapse, and a lease would bring it back.
    pub fn grant(
        &mut self,
        state: &ClusterState,
        node: NodeId,
        now: Nanos,
        grant: impl FnOnce() -> Result<Grant, String>,
    ) -> Result<Grant, String> {
        let lapses = state.services.runs_on(node).any(|(_, _, run)| self.lapsed.contains(&run.id));
        if lapses && !mutated(Mutation::LeaseRevivesRun) {
            return Err("its services are being given to other nodes; ask again".into());
        }
        let grant = grant()?;
        let until = self.granted.entry(node).or_default();
        *until = now.after(with_drift(grant.length)).max(*until);
        Ok(grant)
    }

    /// What to propose now, under this leadership alone. Proposing any of it twice, or late, does no harm.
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
        let known = Known { applied: state.applied, alive, knows_all: now >= quiet_until };
        ops.extend(self.forgiving.decide(state, |node| known.is_alive(state, node), now));
        let chosen = self.chosen.take().filter(|(before, _)| *before == known).map(|(_, chosen)| chosen);
        let chosen = chosen.unwrap_or_else(|| Choice { state, known: &known, assigned: Vec::new() }.of_all());
        ops.extend_from_slice(&chosen);
        self.chosen = Some((known, chosen));
        ops
    }
}

impl Known {
    fn is_alive(&self, state: &ClusterState, node: NodeId) -> bool {
        state.newest(node).is_some_and(|incarnation| self.alive.contains(&Member { node, incarnation }))
    }
}

/// One round of choosing nodes.
struct Choice<'a> {
    state: &'a ClusterState,
    known: &'a Known,
    /// The nodes that were chosen in this round.
    assigned: Vec<NodeId>,
}

impl Choice<'_> {
    fn of_all(mut self) -> Vec<ServiceOp> {
        let services = &self.state.services;
        let (mut groups, mut ops) = (Vec::<Group<'_>>::new(), Vec::new());
        for (name, service) in
            services.by_name.iter().filter(|(_, s)| s.enabled && !s.paused && s.run.is_none())
        {
            let found = groups.iter().position(|group| group.contains_key(name));
            let at = found.unwrap_or_else(|| {
                groups.push(services.group(name));
                groups.len() - 1
            });
            ops.extend(self.place(name, service, &groups[at]));
        }
        ops
    }

    fn place(&mut self, name: &str, service: &Service, group: &Group<'_>) -> Option<ServiceOp> {
        let state = self.state;
        if state.must_regroup(name, group) {
            // Without a live node for all, the others stay: a broken web server does not take its database down.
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
        self.assigned.push(node);
        Some(ServiceOp::Assign { name: name.into(), node })
    }

    /// The best live one of `nodes`. `common` are those that suit the whole group.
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
