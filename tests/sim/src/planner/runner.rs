//! What the leader's node does for its planner: gathers facts, and takes steps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blkrepl_cluster::jobs::{End, JobOp, Task};
use blkrepl_cluster::planner::{
    Addition, Condition, Facts, Failure, Needs, Obstacle, Purpose, Room, Rooms, Step, VolumeFacts,
};
use blkrepl_cluster::refusal::{Refusal, RefusalKind};
use blkrepl_cluster::{ClusterOp, Duty, Refused, VolumeRecord};
use blkrepl_core::types::{NodeId, ProposalKind};

use super::operator::location;
use super::world::{Checked, Health, Violation, World};

/// The most decisions in one tick.
const ROUNDS_MAX: usize = 8;

impl World {
    pub(super) fn rooms(&self) -> Rooms {
        let mut rooms = Rooms::new();
        for (place, disk) in &self.disks {
            if self.state.nodes.contains_key(&place.0) && !self.away.contains(&place.0) {
                let to_come = |volume: &VolumeRecord| volume.geometry.size() - self.taken(volume, place.0);
                let room = Room {
                    size: disk.size,
                    free: self.free(place),
                    promised: self.volumes_in(place).map(to_come).sum(),
                    file_system: None,
                };
                rooms.entry(place.0).or_default().push((place.1.clone(), Ok(room)));
            }
        }
        rooms
    }

    fn condition(&self, volume: &VolumeRecord, node: NodeId) -> Condition {
        let lag = self.lags.get(&(volume.id, node)).copied().unwrap_or_default();
        let health = self.disks[&self.place_of(volume, node)].health;
        match health {
            _ if self.away.contains(&node) => Condition::Away,
            Health::FailsWrites => Condition::Failed("input/output error".into()),
            _ if volume.member(node).is_some() => Condition::InSync,
            Health::Good if lag.lacks_room => Condition::Failed("no space left".into()),
            Health::Good if lag.is_queued => Condition::Queued,
            _ => Condition::Behind { done: lag.done, lacks: Some(self.data[&volume.id] - lag.done) },
        }
    }

    pub(super) fn facts(&self, needs: &Needs) -> Facts {
        let state = &self.state;
        let asked =
            state.volumes.values().filter(|volume| needs.all_volumes || needs.volumes.contains(&volume.id));
        let of_volume = |volume: &VolumeRecord| VolumeFacts {
            epoch: volume.epoch,
            is_served: self.is_served(volume),
            data: Some(self.data[&volume.id]),
            replicas: volume.nodes().map(|node| (node, self.condition(volume, node))).collect(),
            own_disks: BTreeSet::new(),
        };
        let nodes = || state.nodes.keys().copied();
        Facts {
            answering: nodes().filter(|node| !self.away.contains(node)).collect(),
            voters: nodes().filter(|node| state.duties.get(node) != Some(&Duty::Leaving)).collect(),
            volumes: BTreeMap::from_iter(asked.map(|volume| (volume.id, of_volume(volume)))),
            has_all_volumes: needs.all_volumes,
            rooms: needs.rooms.then(|| self.rooms()),
        }
    }

    /// Lets the planner decide, as often as it wants to within a tick.
    pub(super) fn lead(&mut self) -> Checked {
        for _ in 0..ROUNDS_MAX {
            if self.now < self.due && self.decided == self.state.applied {
                break;
            }
            self.decided = self.state.applied;
            let Some(needs) = self.planner.needs(&self.state) else {
                self.due = Duration::MAX;
                return self.check_waits(&BTreeMap::new());
            };
            self.decide(&needs)?;
        }
        Ok(())
    }

    fn decide(&mut self, needs: &Needs) -> Checked {
        let then = self.state.clone();
        let decision = self.planner.next(&then, &self.facts(needs), self.now);
        self.check_waits(&decision.waits)?;
        self.due = decision.pause.map_or(Duration::MAX, |pause| self.now + pause);
        for report in &decision.reports {
            self.commit(ClusterOp::Job(report.clone()));
            if let JobOp::End(id, _) = report {
                self.check_snapshot_is_gone(*id)?;
            }
            if let JobOp::End(id, End::Done) = report {
                self.note_end(*id)?;
            }
        }
        for step in &decision.steps {
            // Others do not wait for the planner.
            if !self.is_calm && self.rng.chance(50) {
                self.command()?;
            }
            if !decision.holds(step, &then, &self.state) {
                self.count("void step");
                continue;
            }
            self.tell(format_args!("{step:?}"));
            let is_lost = !self.is_calm && self.rng.chance(20);
            let mut result = Ok(());
            if !is_lost || self.rng.chance(500) {
                result = self.take(step)?;
            }
            if is_lost {
                result = Err(Failure::Other(RefusalKind::Uncertain.with("no answer in time").into()));
            }
            if let Err(failure) = &result {
                self.tell(format_args!("{failure:?}"));
            }
            self.planner.note(step, result, self.now);
        }
        Ok(())
    }

    fn note_end(&mut self, id: u64) -> Checked {
        let Some(task) = self.state.jobs.get(id).map(|job| job.order.task.clone()) else { return Ok(()) };
        self.count(match task {
            Task::Drain(_) => "done: drain",
            Task::EmptyNode { .. } => "done: empty node",
            Task::EmptyPool { .. } => "done: empty pool",
            Task::Rebalance { .. } => "done: rebalance",
            Task::Remove(_) => "done: remove",
            Task::Clone(_) | Task::Import(_) => "done: fill",
        });
        self.at_end_of_job.get_or_insert_with(|| self.state.clone());
        self.check_done(&task)
    }

    fn take(&mut self, step: &Step) -> Result<Result<(), Failure>, Violation> {
        let failed = |why: Refused| Failure::Other(Refusal::from(why).into());
        if let Step::Commit(job, op) = step {
            let result = self.commit_as(NodeId(1), (**op).clone());
            if result.is_ok() && matches!(**op, ClusterOp::RemoveNode { .. }) {
                self.note_end(*job)?;
            }
            return Ok(result.map_err(failed));
        }
        if let Step::DeleteSnapshot(job, _) = step {
            return self.delete_snapshot(*job).map(Ok);
        }
        let Some(volume) = step.volume().and_then(|id| self.state.volumes.get(&id)).cloned() else {
            return Ok(Ok(()));
        };
        if !self.is_served(&volume) {
            return Ok(Err(Failure::Other(Obstacle {
                refusal: Refusal::failed("no node serves it"),
                may_pass: true,
            })));
        }
        match *step {
            Step::Add(ref new) => return self.add(&volume, new),
            Step::HandOver { to, .. } if !self.works(&volume, to) => {
                return Ok(Err(Failure::Other(
                    RefusalKind::NotInSync.with("it has left the in-sync set").into(),
                )));
            }
            Step::HandOver { to, .. } => drop(self.propose(volume.id, ProposalKind::Move(self.member(to)))),
            Step::Remove { node, .. } => {
                self.check_removal(&volume, node)?;
                if self
                    .state
                    .replacement(&volume)
                    .is_some_and(|it| it.to == node && volume.member(node).is_none())
                {
                    self.count("copy given up");
                }
                match volume.member(node) {
                    Some(member) => self.propose(volume.id, ProposalKind::Drop(member)),
                    None => self.commit(ClusterOp::RemoveReplica {
                        volume: volume.id,
                        expected_epoch: volume.epoch,
                        node,
                    }),
                };
            }
            Step::Commit(..) | Step::DeleteSnapshot(..) => {}
        }
        Ok(Ok(()))
    }

    /// The pool that a node takes for a replica.
    pub(super) fn usual_pool(
        &self,
        volume: &VolumeRecord,
        node: NodeId,
        named: Option<&str>,
    ) -> Result<Option<String>, Refused> {
        let used = Vec::from_iter(volume.nodes().filter_map(|other| self.state.pool_of(volume, other)));
        Ok(self.state.choose_pool((node, "it"), named, &used)?.map(|(name, _)| name.clone()))
    }

    fn add(&mut self, volume: &VolumeRecord, new: &Addition) -> Result<Result<(), Failure>, Violation> {
        let refused = |refusal: Refusal| Ok(Err(Failure::OfNode(refusal.into())));
        if self.away.contains(&new.node) {
            return refused(RefusalKind::Unreachable.with("it does not answer"));
        }
        let place = match self.usual_pool(volume, new.node, new.pool.as_deref()) {
            Ok(pool) => (new.node, pool),
            Err(why) => return refused(why.into()),
        };
        if self.free(&place) < self.data[&volume.id] {
            return refused(RefusalKind::NoRoom.with("its data does not fit"));
        }
        self.clear(volume.id, new.node);
        self.lags.remove(&(volume.id, new.node));
        let op = new.purpose.command(&self.state, volume, new.node, location(place.1.as_deref()));
        if let Err(why) = self.commit_as(NodeId(1), op) {
            return refused(why.into());
        }
        self.count(match new.purpose {
            Purpose::Missing => "add: missing",
            Purpose::Rebuild(_) => "add: rebuild",
            Purpose::Move(_) => "add: move",
            Purpose::Inherit(_) => "add: inherit",
        });
        match new.purpose {
            // The operator has chosen that node.
            Purpose::Inherit(_) => self.excuse_overbooked(),
            _ => self.check_addition(volume, &place, new.purpose)?,
        }
        if let Purpose::Move(from) = new.purpose
            && self.at_end_of_job.is_none()
        {
            self.moves.push((volume.id, from, place));
        }
        Ok(Ok(()))
    }
}
