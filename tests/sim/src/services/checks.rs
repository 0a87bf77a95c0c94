//! What must hold of services. Exclusivity goes by the programs that live, never by what a node believes.

use std::collections::BTreeSet;

use blkrepl_cluster::ClusterState;
use blkrepl_cluster::service::{Phase, Progress, Run, Service};
use blkrepl_core::types::{LogIndex, NodeId};

use super::operator::{NAMES, group_of};
use super::supervisor::Supervisor;
use super::{Output, Services};
use crate::clock::{MS, S, Time};
use crate::outcome::Invariant;

/// After the last fault every service runs within this...
const RUNS_BY: Time = 40 * S;
/// ... and has stayed where it is for so long.
const STAYS: Time = S;

#[derive(Default)]
pub(super) struct Checks {
    /// Moves that the operator asked for and that were not seen yet: group and target.
    moves: Vec<(String, NodeId)>,
    /// Runs that failed on their machine.
    failed: BTreeSet<LogIndex>,
    /// Groups, and the nodes that one of their services was ever barred from.
    barred: BTreeSet<(String, NodeId)>,
    /// The first program that lived without a run. It is told last, so that the harm which follows is seen first.
    stray: Option<String>,
    well_since: Option<Time>,
}

impl Checks {
    pub(super) fn note_move(&mut self, name: &str, to: NodeId) {
        self.moves.push((group_of(name).into(), to));
    }

    pub(super) fn note_failures(&mut self, supervisor: &Supervisor) {
        for (id, job) in &supervisor.jobs {
            if job.record.iter().any(|(_, progress)| matches!(progress, Progress::Failed(_))) {
                self.failed.insert(*id);
            }
        }
    }

    /// True if a run has a reason to end, other than a move by the operator.
    fn must_end(&self, state: &ClusterState, name: &str, service: &Service, run: &Run) -> bool {
        !service.enabled
            || self.failed.contains(&run.id)
            || !state.services.hosts.contains(&run.node)
            || service.spec.after.iter().any(|first| !state.services.by_name[first].is_up())
            || self.barred.contains(&(group_of(name).into(), run.node))
    }
}

impl Services {
    /// Invariant 11: a service runs once, and its group on one machine. [R28]: the cluster knows of every program.
    pub(super) fn check_programs(&mut self) {
        let now = self.env.now;
        let live: Vec<_> = self
            .supervisors
            .iter()
            .flat_map(|(node, s)| s.programs(now).map(move |job| (node, job)))
            .collect();
        for (n, (node, job)) in live.iter().enumerate() {
            for (other_node, other) in &live[..n] {
                let is_apart = node != other_node && group_of(&job.service) == group_of(&other.service);
                if is_apart || job.service == other.service {
                    let text = format!("{job} and {other} run at once");
                    self.env.out.push(Output::Broken(Invariant::OneServiceNode, text));
                }
            }
            if self.committed.services.runs().all(|(_, _, run)| run.id != job.id) {
                self.checks
                    .stray
                    .get_or_insert_with(|| format!("{job} lived at {} ms, after its run", now / MS));
            }
        }
    }

    /// Invariant 8: no run is told to end or to migrate without a cause, and a node's return is none.
    pub(super) fn check_change(&mut self, before: &ClusterState) {
        let state = &self.committed;
        let checks = &mut self.checks;
        let out = &mut self.env.out;
        let mut moved = BTreeSet::new();
        for (name, service) in &state.services.by_name {
            let Some(old) = before.services.by_name.get(name) else { continue };
            for node in
                service.failures.keys().filter(|node| service.is_barred(**node) && !old.is_barred(**node))
            {
                checks.barred.insert((group_of(name).into(), *node));
                out.push(Output::Saw("service: barred", format!("{name} from {node}")));
            }
            let has_ended = service.runs().count() < old.runs().count();
            if let Some(past) = service.history.front().filter(|past| has_ended && past.ended.is_none()) {
                out.push(Output::Saw("service: lapsed", format!("{name} on {}", past.node)));
            }
            for run in service.runs().filter(|run| run.id > before.applied) {
                out.push(Output::Saw(
                    "service: assigned",
                    format!("{name} (run {}) to {}", run.id, run.node),
                ));
            }
            if let (None, Some(to)) = (&old.incoming, &service.incoming) {
                moved.insert((group_of(name), Some(to.node)));
            }
            if let (Some(was), Some(run)) = (&old.run, &service.run)
                && (was.id == run.id && was.ending.is_none() && run.ending.is_some())
                && !checks.must_end(state, name, service, run)
            {
                moved.insert((group_of(name), service.target));
            }
        }
        for (group, to) in moved {
            if let Some(asked) =
                checks.moves.iter().position(|(name, node)| name == group && Some(*node) == to)
            {
                checks.moves.swap_remove(asked);
            } else {
                let text =
                    format!("{group} leaves its node for {to:?}, though nothing failed and nobody asked");
                out.push(Output::Broken(Invariant::NoFailback, text));
            }
        }
    }

    pub(super) fn note_health(&mut self) {
        let now = self.env.now;
        let services = &self.committed.services;
        let runs = |(_, service, run): (_, &Service, &Run)| {
            let lives =
                self.supervisors.get(&run.node).is_some_and(|supervisor| supervisor.runs(run.id, now));
            lives && service.is_up() && run.phase == Phase::Running
        };
        let is_well = self.env.healed.is_some()
            && services.maintenance.is_none()
            && services.runs().count() == NAMES.len()
            && services.runs().all(runs);
        self.checks.well_since = is_well.then(|| self.checks.well_since.unwrap_or(now));
        if is_well && let Some(text) = self.checks.stray.take() {
            self.env.out.push(Output::Broken(Invariant::ProgramsHaveRun, text));
        }
    }

    /// Faults are over, and every service runs and stays.
    pub(crate) fn is_well(&self) -> bool {
        self.checks.well_since.is_some_and(|since| self.env.now >= since + STAYS)
    }

    /// Invariant 10 is broken.
    pub(super) fn is_late(&self) -> bool {
        !self.is_well() && self.env.healed.is_some_and(|at| self.env.now > at + RUNS_BY)
    }

    /// What the services are at, for people.
    pub(crate) fn picture(&self) -> String {
        let of = |name| match self.committed.services.by_name.get(name).filter(|s| s.run.is_some()) {
            Some(service) => format!("{name}: {:?}", Vec::from_iter(service.runs())),
            None => format!("{name} waits: {:?}", self.committed.starts_on(name)),
        };
        NAMES.map(of).join("; ")
    }
}
