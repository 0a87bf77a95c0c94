//! Moves the services off a node that is drained or leaves.

use std::cmp::Reverse;

use blkrepl_core::types::NodeId;

use super::memory::Subject;
use super::round::Round;
use super::step::Step;
use super::verdict::Verdict;
use crate::command::ClusterOp;
use crate::refusal::{Refusal, RefusalKind};
use crate::service::{Run, Service, ServiceOp};
use crate::state::jobs::Awaited;
use crate::state::{ClusterState, Duty};

impl ClusterState {
    /// Fails if maintenance mode keeps a service from leaving the node `from`.
    ///
    /// # Errors
    /// [`RefusalKind::InUse`].
    pub fn check_services_may_leave(&self, from: NodeId) -> Result<(), Refusal> {
        let has_to_move = self.services.runs_on(from).any(|(_, service, _)| service.only_on.is_none());
        let refusal = if has_to_move { self.services.check_no_maintenance().err() } else { None };
        refusal.map_or(Ok(()), |why| Err(RefusalKind::InUse.with(why.to_string())))
    }

    /// The services that have to move if the node `from` leaves.
    ///
    /// # Errors
    /// No other node may run one of them.
    pub fn services_to_move(&self, from: NodeId) -> Result<Vec<&str>, Refusal> {
        let may_go =
            |name: &str| self.hosts_of_group(name).iter().any(|to| *to != from && self.does_full_part(*to));
        self.check_services_may_leave(from)?;
        let movable = self.services.runs_on(from).filter(|(_, service, _)| service.only_on.is_none());
        let names = movable.map(|(name, ..)| name.as_str());
        let (going, stuck): (Vec<_>, Vec<_>) = names.partition(|name| may_go(name));
        if stuck.is_empty() { Ok(going) } else { Err(no_taker(&stuck, &self.node_label(from))) }
    }
}

impl Round<'_> {
    /// Commits a command for a job, unless its last one has just failed.
    pub(super) fn commit(&mut self, job: u64, op: ClusterOp, text: String) -> Verdict {
        self.take_for(job, Step::Commit(job, Box::new(op)), text)
    }

    /// Takes a step of a job that concerns no volume, unless its last one has just failed.
    pub(super) fn take_for(&mut self, job: u64, step: Step, text: String) -> Verdict {
        if let Some(obstacle) = self.memory.pause(Subject::Job(job), self.now) {
            return Verdict::Held(obstacle.clone());
        }
        self.decision.steps.push(step);
        Verdict::Acts(text)
    }

    /// Adds the node `new` to the `nodes` of a service that lists the node `old`; `None` if there is no such service.
    pub(super) fn pass_services_on(&mut self, job: u64, old: NodeId, new: NodeId) -> Option<Verdict> {
        let [old, new] = [old, new].map(|node| self.state.node_label(node));
        let mut all = self.state.services.described();
        let (name, service) =
            all.find(|(_, it)| it.spec.nodes.contains(&old) && !it.spec.nodes.contains(&new))?;
        let text = format!("service {name} may run on {new}");
        let mut spec = Box::new(service.spec.clone());
        spec.nodes.push(new);
        Some(self.commit(job, ClusterOp::Service(ServiceOp::Update { name: name.clone(), spec }), text))
    }

    /// Takes one step of moving the services off the node `from`. Returns `None` when that node runs no service, and no
    /// service that has left it is still starting. A service that runs on every node stays, unless the node leaves the
    /// cluster.
    pub(super) fn move_services(&mut self, job: u64, from: NodeId) -> Option<Verdict> {
        let state = self.state;
        let label = state.node_label(from);
        let awaits = |name: &String| {
            Some(Verdict::Awaits(format!("waits for service {name}"), Some(Awaited::Service(name.clone()))))
        };
        if let Err(refusal) = state.check_services_may_leave(from) {
            return Some(Verdict::Held(refusal.into()));
        }
        let mut stuck = Vec::new();
        for (name, service, run) in state.services.runs_on(from) {
            if service.only_on.is_some() {
                if state.duties.get(&from) != Some(&Duty::Leaving) {
                    continue;
                }
                if state.services.leaves_alone(service) {
                    let text = format!(
                        "service {name} has to stop, but is in maintenance; end that, and repeat the command"
                    );
                    return Some(Verdict::Held(RefusalKind::InUse.with(text).into()));
                }
                return awaits(name);
            }
            if !service.paused && (run.ending.is_some() || service.incoming.is_some()) {
                return awaits(name);
            }
            let Some(to) = self.taker(name, service, run) else {
                stuck.push(name.as_str());
                continue;
            };
            let op = ClusterOp::Service(ServiceOp::Move { name: name.clone(), to });
            return Some(self.commit(job, op, format!("service {name} leaves {label}")));
        }
        if !stuck.is_empty() {
            return Some(Verdict::Held(no_taker(&stuck, &label).into()));
        }
        // A service that cannot start elsewhere comes back, so the node is free only when all its services are up.
        let (name, _) = state.services.by_name.iter().find(|(name, service)| {
            !service.is_up()
                && service.only_on.is_none()
                && service.history.iter().any(|past| past.node == label)
                && (service.run.is_some() && !state.services.leaves_alone(service)
                    || state.starts_on(name).is_ok())
        })?;
        awaits(name)
    }

    /// The best node to take a service over.
    fn taker(&self, name: &str, service: &Service, run: &Run) -> Option<NodeId> {
        let state = self.state;
        let can_take = |to: &NodeId| {
            // Skip a target to which a live migration has already failed, or the drain would retry it for ever.
            let has_failed = service.spec.migrate.is_some()
                && service.history.iter().any(|past| {
                    past.started.is_none()
                        && past.ended.is_none_or(|at| Some(at) >= run.started)
                        && past.node == state.node_label(*to)
                });
            *to != run.node && state.does_full_part(*to) && !has_failed && self.facts.answering.contains(to)
        };
        let merit = |to: &NodeId| {
            let copies = state.volumes_of(service).filter(|volume| volume.member(*to).is_some()).count();
            (copies, Reverse(state.services.runs_on(*to).count()))
        };
        state.hosts_of_group(name).into_iter().filter(can_take).max_by_key(merit)
    }
}

fn no_taker(stuck: &[&str], label: &str) -> Refusal {
    RefusalKind::InUse.with(format!(
        "no other node can take over {} from {label}. See `blkrepl service show`, move or stop what is left, and \
         repeat the command",
        stuck.join(", ")
    ))
}
