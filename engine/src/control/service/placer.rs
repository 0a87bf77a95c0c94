//! The leader's part: keeps the service leases, lets runs lapse, and chooses nodes. One placer serves one leadership.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::mutation::{Mutation, mutated};
use crate::types::{LogIndex, Member, Nanos, NodeId};

use super::super::lease::{Grant, LeaseTable, with_drift};
use super::super::state::ClusterState;
use super::op::ServiceOp;
use super::record::Service;
use super::{FENCE_TIME, GRACE};

/// Decides about services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placer {
    /// The latest end of a lease that this leadership gave to any incarnation of a node.
    granted: BTreeMap<NodeId, Nanos>,
    /// Runs that were judged to have lapsed, while the state has them.
    lapsed: BTreeSet<LogIndex>,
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
            let wait = if mutated(Mutation::R28) { GRACE } else { with_drift(GRACE + FENCE_TIME) };
            if now >= granted.after(wait) || before.contains(&run.id) {
                self.lapsed.insert(run.id);
                ops.push(ServiceOp::Lapse { name: name.clone(), run: run.id });
            }
        }
        let mut choice = Choice { state, leases, now, knows_all: now >= quiet_until, assigned: Vec::new() };
        let waiting =
            state.services.by_name.iter().filter(|(_, s)| s.enabled && !s.paused && s.run.is_none());
        ops.extend(waiting.filter_map(|(name, service)| choice.place(name, service)));
        ops
    }
}

/// What the choice of nodes goes by.
struct Choice<'a> {
    state: &'a ClusterState,
    leases: &'a LeaseTable,
    now: Nanos,
    /// The leader is old enough to have heard of every node that is alive.
    knows_all: bool,
    /// The nodes that were chosen in this round.
    assigned: Vec<NodeId>,
}

impl Choice<'_> {
    fn place(&mut self, name: &str, service: &Service) -> Option<ServiceOp> {
        let state = self.state;
        let common = state.hosts_of_group(name);
        if state.must_regroup(name) {
            // Without a live node for all, the others stay: a broken web server does not take its database down.
            return match self.best(service, &common, &common) {
                Some(to) => Some(ServiceOp::Regroup { name: name.into(), to }),
                None => self.knows_all.then(|| ServiceOp::Strand { name: name.into() }),
            };
        }
        let is_served = |primary: Option<Member>| primary.is_some_and(|p| self.leases.is_alive(p, self.now));
        if !state.volumes_of(service).all(|volume| is_served(volume.primary)) {
            return None;
        }
        let node = self.best(service, &state.starts_on(name).ok()?, &common)?;
        self.assigned.push(node);
        Some(ServiceOp::Assign { name: name.into(), node })
    }

    /// The best live one of `nodes`. `common` are those that suit the whole group.
    fn best(&self, service: &Service, nodes: &[NodeId], common: &[NodeId]) -> Option<NodeId> {
        let state = self.state;
        let is_alive = |node: &NodeId| {
            let member = state.newest(*node).map(|incarnation| Member { node: *node, incarnation });
            member.is_some_and(|member| self.leases.is_alive(member, self.now))
        };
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
            .filter(|node| !self.knows_all || is_alive(node))
            .max_by_key(merit)
            .filter(is_alive)
    }
}
