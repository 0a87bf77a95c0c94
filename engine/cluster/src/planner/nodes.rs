//! The jobs that take a node out of service: `node drain`, `node remove` and `node replace`.

use std::collections::BTreeSet;

use blkrepl_core::types::NodeId;

use super::memory::Subject;
use super::parting::awaited_spare;
use super::round::{Round, Stand};
use super::step::{Addition, Purpose, Step};
use super::verdict::Verdict;
use crate::command::ClusterOp;
use crate::listing::listed;
use crate::refusal::{Refusal, RefusalKind};
use crate::state::jobs::{Awaited, Heir, Removal};
use crate::state::{ClusterState, Duty, VolumeRecord};

/// Why a drain cannot end: only the drained node can serve these volumes. `outcome` says what follows from that.
#[must_use]
pub fn no_relief(volumes: &[&String], outcome: &str) -> Refusal {
    Refusal::failed(format!(
        "no other node can serve {}, {outcome}. Add a replica (`blkrepl volume add-replica`) or undrain another node, \
         and repeat the command",
        listed(volumes)
    ))
}

/// Who takes the primary's role from a drained node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relief {
    /// This node, at once.
    Ready(NodeId),
    /// This node, when it answers and is in sync.
    Later(NodeId),
    /// No other node may serve the volume.
    None,
}

impl ClusterState {
    /// Who takes a volume from its drained primary on `node`. The dry run and the job both ask this [L7].
    #[must_use]
    pub fn relief(&self, volume: &VolumeRecord, node: NodeId, answering: &BTreeSet<NodeId>) -> Relief {
        // Never move to a node that is drained or being removed: the two would pass the volume back and forth.
        let may_serve = |other: &NodeId| {
            *other != node
                && self.does_full_part(*other)
                && self.jobs.removals().all(|(_, removal)| removal.node != *other)
        };
        // The replica of an idle volume counts as in sync for some seconds after its node has died.
        let mut successors = self.successors(volume, node).into_iter().map(|member| member.node);
        let ready = successors.find(|other| may_serve(other) && answering.contains(other)).map(Relief::Ready);
        ready.or_else(|| volume.nodes().find(may_serve).map(Relief::Later)).unwrap_or(Relief::None)
    }

    /// Fails if a node that is to be removed `answers` although it is declared lost, or is silent although it is not.
    ///
    /// # Errors
    /// Says which flag to add or to leave out.
    pub fn check_presence(&self, removal: &Removal, answers: bool) -> Result<(), Refusal> {
        let name = self.node_label(removal.node);
        match (answers, removal.is_lost) {
            // It may have stopped, and its removal must still finish.
            _ if self.duties.get(&removal.node) == Some(&Duty::Leaving) => Ok(()),
            (true, true) => Err(Refusal::invalid(format!("{name} answers, so it is not lost; leave --lost out"))),
            (false, false) => Err(RefusalKind::Unreachable.with(format!(
                "{name} does not answer. Start it, so that it can hand its volumes over. If it is gone for good, add \
                 --lost"
            ))),
            _ => Ok(()),
        }
    }
}

impl Round<'_> {
    /// Moves the services of a drained node, and then its primaries.
    pub(super) fn drain(&mut self, job: u64, node: NodeId) -> (usize, Verdict) {
        let state = self.state;
        let name = state.node_label(node);
        let is_here = |volume: &&VolumeRecord| volume.primary.is_some_and(|primary| primary.node == node);
        let here = Vec::from_iter(state.volumes.values().filter(is_here));
        let left =
            here.len() + state.services.runs_on(node).filter(|(_, it, _)| it.only_on.is_none()).count();
        if let Some(verdict) = self.move_services(job, node) {
            return (left, verdict);
        }
        let mut stands = Vec::new();
        let mut stuck = Vec::new();
        for volume in here {
            match state.relief(volume, node, &self.facts.answering) {
                Relief::Ready(to) => {
                    stands.push((volume, self.take(volume, Step::HandOver { volume: volume.id, to })))
                }
                Relief::Later(other) => {
                    self.watched.insert(volume.id);
                    stands.push((volume, Stand::Awaits(other)));
                }
                Relief::None => stuck.push(&volume.name),
            }
        }
        let verdict = match self.sum_up(&stands) {
            Some(Verdict::Awaits(text, awaited)) => {
                let names = listed(&Vec::from_iter(stands.iter().map(|(volume, _)| &volume.name)));
                Verdict::Awaits(
                    format!("{name} still serves {names}: no other replica is in sync yet; {text}"),
                    awaited,
                )
            }
            Some(verdict) => verdict,
            None if stuck.is_empty() => Verdict::Done,
            None => {
                let outcome = format!("so {name} still does. All other volumes have moved");
                Verdict::Held(no_relief(&stuck, &outcome).into())
            }
        };
        (left, verdict)
    }

    /// Takes a node's replicas away, and then the node.
    pub(super) fn remove_node(&mut self, job: u64, removal: &Removal) -> (usize, Verdict) {
        let state = self.state;
        let node = removal.node;
        let here = Vec::from_iter(state.volumes.values().filter(|volume| volume.replica(node).is_some()));
        let left = here.len() + 1;
        let answers = self.facts.answering.contains(&node);
        // A node that has come back may be silent again for a reboot, which must not remove it.
        let is_back = Refusal::invalid(format!(
            "{} has answered, so it is not lost; repeat the command, and leave --lost out unless it is lost again",
            state.node_label(node)
        ));
        let was_back =
            state.jobs.get(job).is_some_and(|job| job.progress.obstacle.as_ref() == Some(&is_back));
        let mut checked = state.check_presence(removal, answers || was_back);
        if removal.is_lost {
            checked = checked.map_err(|_| is_back);
        }
        if removal.heir.is_none() {
            // A node that has to stay for one volume loses none of its replicas.
            checked = checked.and_then(|()| state.check_all_removable(node));
        }
        if let Err(refusal) = checked {
            return (left, Verdict::Held(refusal.into()));
        }
        let mut slots = self.free_slots();
        let mut stands = Vec::new();
        for volume in here {
            let stand = match &removal.heir {
                Some(heir) => self.pass_on(volume, removal, heir, &mut slots),
                None => self.take_off(volume, removal, &mut slots),
            };
            stands.extend(stand.map(|stand| (volume, stand)));
        }
        let verdict = match self.sum_up(&stands) {
            Some(Verdict::Held(_)) | None if stands.len() + 1 < left => {
                Verdict::Awaits("waits for the copies of other volumes".into(), None)
            }
            Some(Verdict::Awaits(text, awaited @ Some(Awaited::Replica(_, on))))
                if removal.heir.as_ref().is_some_and(|heir| heir.node == on)
                    && !self.facts.answering.contains(&on) =>
            {
                Verdict::Awaits(
                    format!("{text}, or repeat the command with another node after --by"),
                    awaited,
                )
            }
            Some(verdict) => verdict,
            None => self.leave(job, removal),
        };
        (left, verdict)
    }

    /// The next step of a replica that no heir takes; `None` while too many others are on their way. A volume that
    /// keeps its copies first gets one elsewhere [L1]. Without a place for it, the replica goes, and the copy counts as
    /// missing. But the second copy is not given up for a fault that may pass, such as a restart of the leaving node.
    fn take_off(&mut self, volume: &VolumeRecord, removal: &Removal, slots: &mut usize) -> Option<Stand> {
        let state = self.state;
        let node = removal.node;
        if !removal.is_lost && !volume.is_first_copy(node) && state.keeps_copies_without(volume, removal) {
            if let Some(stand) = self.stands.get(&volume.id) {
                return Some(stand.clone());
            }
            if state.wish(volume).copies >= volume.replicas.len() && self.pause_of(volume).is_none() {
                self.watched.insert(volume.id);
                *slots = slots.checked_sub(1)?;
                match self.add_for(volume, Purpose::Move(node)) {
                    Stand::Held(_) => *slots += 1,
                    stand => return Some(stand),
                }
            }
            if volume.replicas.len() == 2 && state.wish(volume).copies >= 2 {
                let Some(ledger) = self.ledger() else {
                    return Some(Stand::Acts(format!("volume {} looks for a place", volume.name)));
                };
                if let Some(refusal) = awaited_spare(ledger, volume) {
                    return Some(Stand::Held(refusal.into()));
                }
            }
        }
        Some(self.remove(volume, node, removal.is_lost || removal.discards_differing))
    }

    /// The next step of giving a replica to the heir; `None` while too many others are on their way.
    fn pass_on(
        &mut self,
        volume: &VolumeRecord,
        removal: &Removal,
        heir: &Heir,
        slots: &mut usize,
    ) -> Option<Stand> {
        if let Some(stand) = self.stands.get(&volume.id) {
            return Some(stand.clone());
        }
        if volume.member(heir.node).is_some_and(|member| self.state.is_newest(member)) {
            return self.take_off(volume, removal, slots);
        }
        if volume.replica(heir.node).is_some() {
            self.watched.insert(volume.id);
            return Some(self.await_named(volume, heir.node));
        }
        let refused = self.memory.pause(Subject::Replica(volume.id, heir.node), self.now).cloned();
        if let Some(obstacle) = refused.or_else(|| self.pause_of(volume)) {
            return Some(Stand::Held(obstacle));
        }
        *slots = slots.checked_sub(1)?;
        let new = Addition {
            volume: volume.id,
            node: heir.node,
            pool: heir.pool.clone(),
            disk: heir.disks.iter().find(|(id, _)| *id == volume.id).map(|(_, path)| path.clone()),
            as_file: heir.as_file,
            purpose: Purpose::Inherit(removal.node),
        };
        Some(self.take(volume, Step::Add(new)))
    }

    /// The last steps for a node without replicas: its services move away, another node takes over its vote, and then
    /// the cluster forgets the node.
    fn leave(&mut self, job: u64, removal: &Removal) -> Verdict {
        let state = self.state;
        let node = removal.node;
        let name = state.node_label(node);
        if let Some(verdict) =
            removal.heir.as_ref().and_then(|heir| self.pass_services_on(job, node, heir.node))
        {
            return verdict;
        }
        if state.duties.get(&node) != Some(&Duty::Leaving) {
            let op = ClusterOp::SetDuty { node, duty: Some(Duty::Leaving) };
            return self.commit(job, op, format!("{name} is being taken out"));
        }
        if let Some(verdict) = self.move_services(job, node) {
            return verdict;
        }
        if self.facts.voters.contains(&node) {
            let mut text =
                format!("{name} hands its vote over, as soon as the new voters answer and hold the Raft log");
            let silent = state
                .nodes
                .values()
                .filter(|other| other.id != node && !self.facts.answering.contains(&other.id));
            text.extend(silent.map(|other| format!("; {} does not answer", other.name)));
            return Verdict::Awaits(text, None);
        }
        self.commit(job, ClusterOp::RemoveNode { node }, format!("{name} leaves the cluster"))
    }
}
