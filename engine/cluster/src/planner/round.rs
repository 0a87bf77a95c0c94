//! One decision while it is made: what is known, and the steps so far.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blkrepl_core::types::{NodeId, VolumeId};

use super::facts::{Condition, Facts, Needs, VolumeFacts};
use super::ledger::Ledger;
use super::memory::{Memory, Obstacle, Subject};
use super::step::{Decision, Step};
use crate::state::{ClusterState, VolumeRecord};

/// The most steps of one decision. The next decision waits for them.
const STEPS_MAX: usize = 64;

/// What becomes of a volume in this round.
#[derive(Clone, Debug)]
pub(super) enum Stand {
    /// It takes a step, or will as soon as more facts are there. The text says which.
    Acts(String),
    /// It waits for its replica on this node.
    Awaits(NodeId),
    /// It cannot go on.
    Held(Obstacle),
}

pub(super) struct Round<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) facts: &'a Facts,
    pub(super) memory: &'a mut Memory,
    pub(super) now: Duration,
    pub(super) decision: Decision,
    /// The facts that were missing.
    pub(super) lacks: Needs,
    /// The volumes that are being repaired or moved.
    pub(super) stands: BTreeMap<VolumeId, Stand>,
    /// Further volumes whose facts the next round needs.
    pub(super) watched: BTreeSet<VolumeId>,
    stepped: BTreeSet<VolumeId>,
    ledger: Option<Ledger<'a>>,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        state: &'a ClusterState,
        facts: &'a Facts,
        memory: &'a mut Memory,
        now: Duration,
    ) -> Self {
        Self {
            state,
            facts,
            memory,
            now,
            decision: Decision::default(),
            lacks: Needs::default(),
            stands: BTreeMap::new(),
            watched: BTreeSet::new(),
            stepped: BTreeSet::new(),
            ledger: None,
        }
    }

    /// The room, with the steps so far. Without it, the next round gets it.
    pub(super) fn ledger(&mut self) -> Option<&mut Ledger<'a>> {
        let Some(rooms) = &self.facts.rooms else {
            self.lacks.rooms = true;
            return None;
        };
        Some(self.ledger.get_or_insert_with(|| Ledger::with_copies(self.state, rooms, self.facts)))
    }

    /// The facts of a volume, unless they belong to another epoch.
    pub(super) fn facts_of(&self, volume: &VolumeRecord) -> Option<&'a VolumeFacts> {
        self.facts.volumes.get(&volume.id).filter(|facts| facts.epoch == volume.epoch)
    }

    pub(super) fn condition(&self, volume: &VolumeRecord, node: NodeId) -> Option<&'a Condition> {
        self.facts_of(volume)?.replicas.get(&node)
    }

    /// True if both the state and the nodes say that a replica is in sync.
    pub(super) fn is_well(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        volume.member(node).is_some_and(|member| self.state.is_newest(member))
            && self.condition(volume, node) == Some(&Condition::InSync)
    }

    /// The last failure of a volume's step, while the pause after it lasts.
    pub(super) fn pause_of(&self, volume: &VolumeRecord) -> Option<Obstacle> {
        self.memory.pause(Subject::Volume(volume.id), self.now).cloned()
    }

    /// True if a volume may still get a step in this round.
    pub(super) fn may_step(&self, volume: &VolumeRecord) -> bool {
        self.stepped.len() < STEPS_MAX && !self.stepped.contains(&volume.id)
    }

    /// Takes a step of a volume, or leaves it to a later round.
    pub(super) fn take(&mut self, volume: &VolumeRecord, step: Step) -> Stand {
        if let Some(obstacle) = self.pause_of(volume) {
            return Stand::Held(obstacle);
        }
        let name = &volume.name;
        let text = match &step {
            Step::Add(new) => format!("volume {name} gets a replica on {}", self.state.node_label(new.node)),
            Step::HandOver { to, .. } => {
                format!("the primary of {name} moves to {}", self.state.node_label(*to))
            }
            Step::Remove { node, .. } => {
                format!("volume {name} loses its replica on {}", self.state.node_label(*node))
            }
            Step::Commit(..) | Step::DeleteSnapshot(..) => String::new(),
        };
        if self.may_step(volume) {
            self.stepped.insert(volume.id);
            self.decision.steps.push(step);
        }
        Stand::Acts(text)
    }

    /// Takes the next step of removing a replica. A primary first hands its role to a member that answers.
    pub(super) fn remove(&mut self, volume: &VolumeRecord, node: NodeId, discards_differing: bool) -> Stand {
        let (primary, best) = match self.state.check_removable(volume, node) {
            Ok(found) => found,
            Err(refusal) => return Stand::Held(refusal.into()),
        };
        if primary.node != node {
            return self.take(volume, Step::Remove { volume: volume.id, node, discards_differing });
        }
        let mut successors = self.state.successors(volume, node).into_iter();
        match successors.find(|member| self.facts.answering.contains(&member.node)) {
            Some(successor) => self.take(volume, Step::HandOver { volume: volume.id, to: successor.node }),
            None => Stand::Awaits(best.node),
        }
    }

    /// A stand in words. To a wait for a replica whose node answers, the runner appends how far that replica is.
    pub(super) fn words(&self, volume: &VolumeRecord, stand: &Stand) -> String {
        match stand {
            Stand::Acts(text) => text.clone(),
            Stand::Awaits(node) => {
                let name = self.state.node_label(*node);
                let text = format!("volume {} is copied to {name}", volume.name);
                if self.facts.answering.contains(node) {
                    return text;
                }
                format!("{text}: waits, {name} does not answer; start it")
            }
            Stand::Held(obstacle) => obstacle.refusal.text.clone(),
        }
    }
}
