//! The jobs that move replicas to places that the planner chooses: `rebalance`, `node empty` and `pool empty`.
//!
//! A job follows its plan as long as each move is still possible. When the plan is used up, it plans again, until
//! nothing is left to move.

use std::collections::{BTreeSet, VecDeque};

use blkrepl_core::types::{NodeId, VolumeId};

use super::facts::{Condition, Facts};
use super::layout::Move;
use super::ledger::{Origin, Size};
use super::memory::{Obstacle, Subject};
use super::outlook::Outlook;
use super::round::{Round, Stand};
use super::step::{Addition, Purpose, Step};
use super::verdict::Verdict;
use crate::refusal::RefusalKind;
use crate::state::VolumeRecord;
use crate::state::jobs::{Awaited, Job, Task};

/// What is left of a job's plan.
#[derive(Clone, Debug, Default)]
pub(super) struct Plan {
    moves: VecDeque<Move>,
    primaries: VecDeque<(VolumeId, NodeId)>,
    /// The volumes of which the job has tried to move a replica or the primary, each with the node.
    tried: BTreeSet<(VolumeId, NodeId)>,
    /// Only the first plan is made while replicas are on their way.
    was_made: bool,
}

/// True if no volume takes a step or is being copied.
fn are_all_held(stands: &[(&VolumeRecord, Stand)]) -> bool {
    stands.iter().all(|(_, stand)| matches!(stand, Stand::Held(_)))
}

impl<'a> Round<'a> {
    /// How many more replicas may begin to move. Each takes twice its room meanwhile.
    pub(super) fn free_slots(&self) -> usize {
        let most: usize = if self.state.has_many_volumes() { 64 } else { 16 };
        let is_active = |(id, stand): &(&VolumeId, &Stand)| match stand {
            Stand::Acts(_) => true,
            Stand::Awaits(node) => !self.memory.is_stalled(**id, *node),
            Stand::Held(_) => false,
        };
        most.saturating_sub(self.stands.iter().filter(is_active).count())
    }

    /// Returns how many parts are left, and what the job does.
    pub(super) fn move_replicas(&mut self, job: &Job, plan: &mut Plan) -> (usize, Verdict) {
        let task = &job.order.task;
        let mut stands = self.under_way(task);
        let is_idle = are_all_held(&stands);
        if plan.moves.is_empty() && plan.primaries.is_empty() && (is_idle || !plan.was_made) {
            if is_idle && let Some(verdict) = self.await_recovery(job) {
                return (stands.len().max(1), verdict);
            }
            match self.plan_again(task, plan, &mut stands) {
                Some(verdict) if is_idle => return (stands.len(), verdict),
                _ => {}
            }
        }
        self.begin_moves(plan, &mut stands);
        if plan.moves.is_empty() && are_all_held(&stands) {
            self.move_primaries(plan, &mut stands);
        }
        let left = stands.len() + plan.moves.len() + plan.primaries.len();
        let verdict = self.sum_up(&stands).filter(|verdict| !matches!(verdict, Verdict::Held(_)));
        (left, verdict.unwrap_or_else(|| self.ask_for_plan()))
    }

    /// The replacements that a job has to wait for.
    fn under_way(&self, task: &Task) -> Vec<(&'a VolumeRecord, Stand)> {
        let state = self.state;
        let mut stands = Vec::new();
        for (volume, stand) in self.stands.iter().map(|(id, stand)| (&state.volumes[id], stand)) {
            let counts = match task {
                Task::Rebalance { only_primaries } => !only_primaries && volume.relocation.is_some(),
                _ => volume.nodes().any(|node| task.empties(node, state.pool_of(volume, node))),
            };
            match stand {
                _ if !counts => {}
                Stand::Awaits(node) if self.condition(volume, *node) == Some(&Condition::Away) => {
                    let how = if volume.is_first_copy(*node) { "drain" } else { "empty" };
                    let text = format!(
                        "{}, or give that copy up with `blkrepl node {how} {}`",
                        self.words(volume, stand),
                        state.node_label(*node)
                    );
                    stands.push((volume, Stand::Held(RefusalKind::NotInSync.with(text).into())));
                }
                _ => stands.push((volume, stand.clone())),
            }
        }
        stands
    }

    /// The volumes that have fallen out of sync since a rebalance began, as after a node's restart.
    pub(super) fn fallen_out(&self, job: &Job) -> Vec<&'a VolumeRecord> {
        let state = self.state;
        if !matches!(job.order.task, Task::Rebalance { .. }) {
            return Vec::new();
        }
        let has_fallen_out = |volume: &&VolumeRecord| {
            !state.is_settled(volume)
                && !volume.demoted
                && state.replacement(volume).is_none()
                && !job.left_out.contains(&volume.id)
        };
        state.volumes.values().filter(has_fallen_out).collect()
    }

    /// A rebalance waits for these volumes while they recover. Otherwise it would end with uneven nodes.
    fn await_recovery(&self, job: &Job) -> Option<Verdict> {
        self.fallen_out(job).into_iter().find_map(|volume| {
            let text = format!("volume {} has to get in sync again", volume.name);
            if self.facts_of(volume).is_none() {
                return Some(Verdict::Acts(text));
            }
            let recovers = |node: &NodeId| {
                matches!(self.condition(volume, *node), Some(Condition::Behind { .. } | Condition::Queued))
                    && !self.memory.is_stalled(volume.id, *node)
            };
            let node = volume.nodes().find(recovers)?;
            Some(Verdict::Awaits(text, Some(Awaited::Replica(volume.id, node))))
        })
    }

    fn ask_for_plan(&mut self) -> Verdict {
        self.lacks.all_volumes = true;
        self.lacks.rooms = true;
        Verdict::Acts("looks for what has to move".into())
    }

    /// Makes a new plan. Returns a verdict if there is nothing in it.
    fn plan_again(
        &mut self,
        task: &Task,
        plan: &mut Plan,
        stands: &mut Vec<(&'a VolumeRecord, Stand)>,
    ) -> Option<Verdict> {
        let state = self.state;
        let is_idle = are_all_held(stands);
        let (Some(rooms), true) = (&self.facts.rooms, self.facts.has_all_volumes) else {
            return Some(self.ask_for_plan());
        };
        plan.was_made = true;
        let outlook = match Outlook::of(state, task, self.facts, rooms, self.memory, self.now) {
            Ok(outlook) => outlook,
            Err(refusal) => return Some(Verdict::Held(refusal.into())),
        };
        plan.moves = outlook.moves.into();
        plan.primaries = outlook.primaries.into();
        let can_begin = |one: &Move| !stands.iter().any(|(volume, _)| volume.id == one.volume);
        if !is_idle || plan.moves.iter().any(can_begin) || plan.moves.is_empty() && !plan.primaries.is_empty()
        {
            return None;
        }
        plan.moves.clear();
        plan.primaries.clear();
        for volume in state.volumes.values() {
            let is_due = volume.nodes().any(|node| task.empties(node, state.pool_of(volume, node)));
            let held = self.obstacle_of(volume, plan, is_due, matches!(task, Task::Rebalance { .. }));
            if let Some(obstacle) = held
                && stands.iter().all(|(other, _)| other.id != volume.id)
            {
                stands.push((volume, Stand::Held(obstacle)));
            }
        }
        let homeless = outlook.obstacle.map(|refusal| Verdict::Held(refusal.into()));
        Some(self.sum_up(stands).or(homeless).unwrap_or(Verdict::Done))
    }

    /// The failure for which the plan has left a volume out. A rebalance also fails for a place that it wanted in vain.
    fn obstacle_of(
        &self,
        volume: &VolumeRecord,
        plan: &Plan,
        is_due: bool,
        is_rebalance: bool,
    ) -> Option<Obstacle> {
        let mut tried = plan.tried.range((volume.id, NodeId(0))..=(volume.id, NodeId(u64::MAX))).peekable();
        if !(is_due || is_rebalance && tried.peek().is_some()) {
            return None;
        }
        let subjects = tried.filter(|(_, node)| volume.replica(*node).is_none());
        let mut subjects =
            subjects.flat_map(|(id, node)| [Subject::Replica(*id, *node), Subject::Node(*node)]);
        self.pause_of(volume)
            .or_else(|| subjects.find_map(|subject| self.memory.pause(subject, self.now).cloned()))
    }

    fn begin_moves(&mut self, plan: &mut Plan, stands: &mut Vec<(&'a VolumeRecord, Stand)>) {
        let state = self.state;
        let mut slots = self.free_slots();
        // The volumes with an earlier move that has to wait.
        let mut waiting = BTreeSet::new();
        let mut later = VecDeque::new();
        while slots > 0
            && let Some(one) = plan.moves.pop_front()
        {
            let Some(volume) = state.volumes.get(&one.volume) else { continue };
            let is_busy = !are_all_held(stands);
            let node = one.to.0;
            let pool = one.to.1.as_deref();
            if let Some(stand) = self.stands.get(&volume.id) {
                if is_busy && !matches!(stand, Stand::Held(_)) {
                    later.push_back(one);
                }
                continue;
            }
            if waiting.contains(&volume.id) {
                later.push_back(one);
                continue;
            }
            let is_barred = self.memory.is_barred(volume.id, node, self.now);
            let is_void = volume.replica(one.from).is_none() || volume.replica(node).is_some();
            if is_void || is_barred || self.pause_of(volume).is_some() || !self.keeps_plan_valid(volume, &one)
            {
                continue;
            }
            let ledger = if self.may_step(volume) { self.ledger() } else { None };
            let Some(ledger) = ledger else {
                stands.push((volume, Stand::Acts(format!("volume {} is about to move", volume.name))));
                later.push_back(one);
                break;
            };
            let size = Size { data: one.size.data, ..Size::of(volume, &Facts::default()) };
            if ledger.check(node, pool, size, Origin::Cluster).is_err() {
                // Another move may free the room.
                waiting.insert(volume.id);
                later.push_back(one);
                continue;
            }
            ledger.book(node, pool, size);
            plan.tried.insert((volume.id, node));
            let purpose = Purpose::Move(one.from);
            let new =
                Addition { volume: volume.id, node, pool: one.to.1, disk: None, as_file: false, purpose };
            let stand = self.take(volume, Step::Add(new));
            self.stands.insert(volume.id, stand.clone());
            stands.push((volume, stand));
            slots -= 1;
        }
        if are_all_held(stands) {
            later.retain(|one| !waiting.contains(&one.volume));
        }
        later.append(&mut plan.moves);
        plan.moves = later;
    }

    /// False if a job that began after the plan is about to give the node another replica of the volume.
    fn keeps_plan_valid(&self, volume: &VolumeRecord, one: &Move) -> bool {
        let mut removals = self.state.jobs.removals().map(|(_, removal)| removal);
        !removals.any(|removal| {
            removal.heir.as_ref().is_some_and(|heir| heir.node == one.to.0)
                && removal.node != one.from
                && volume.replica(removal.node).is_some()
        })
    }

    fn move_primaries(&mut self, plan: &mut Plan, stands: &mut Vec<(&'a VolumeRecord, Stand)>) {
        let state = self.state;
        while let Some(&(id, to)) = plan.primaries.front() {
            let volume = state
                .volumes
                .get(&id)
                .filter(|volume| state.is_settled(volume) && volume.member(to).is_some());
            if let Some(volume) = volume
                && volume.primary.is_some_and(|primary| primary.node != to)
                && state.does_full_part(to)
            {
                if !self.may_step(volume) {
                    stands.push((volume, Stand::Acts(format!("volume {} is about to move", volume.name))));
                    return;
                }
                plan.tried.insert((id, to));
                stands.push((volume, self.take(volume, Step::HandOver { volume: id, to })));
            }
            plan.primaries.pop_front();
        }
    }
}
