//! The rules L1 to L7, judged by the world as it really is, and not by the planner's facts.

use std::collections::BTreeMap;

use blkrepl_cluster::VolumeRecord;
use blkrepl_cluster::jobs::{Awaited, Task};
use blkrepl_cluster::planner::{Outlook, Place, Purpose, Wait};
use blkrepl_core::types::{NodeId, VolumeId};

use super::world::{Checked, Health, World};

impl World {
    /// L1: a removal leaves the wished copies in sync, or as many as there were before their replacement began. Only an
    /// operator who removes a node gives a copy up: for good if the volume names that node and is never rebuilt, and
    /// otherwise until there is a place for the copy.
    pub(super) fn check_removal(&mut self, volume: &VolumeRecord, node: NodeId) -> Checked {
        let replacement = self.state.replacement(volume);
        let given_up = self.state.jobs.removals().map(|(_, removal)| removal).find(|removal| {
            let has_heir = |heir: NodeId| volume.member(heir).is_some() && replacement.is_none();
            removal.node == node && removal.heir.as_ref().is_none_or(|heir| has_heir(heir.node))
        });
        if let Some(removal) = given_up {
            let is_named = self.state.wish(volume).nodes.contains(&node);
            if removal.heir.is_none() && is_named && !self.state.pools.rebuilds.contains_key(&volume.id) {
                self.wanted.remove(&volume.id);
            }
            return Ok(());
        }
        let before = volume.replicas.len() - usize::from(replacement.is_some());
        let needed = self.state.wish(volume).copies.min(before);
        let holds = volume.member(node).is_none() || volume.in_sync.len() > needed;
        self.demand(
            holds,
            "L1",
            format_args!("{} loses {node}, and needs {needed}: {:?}", volume.name, volume.in_sync),
        )
    }

    fn is_open(&self, (node, pool): &Place) -> bool {
        let state = &self.state;
        !state.duties.contains_key(node)
            && state.jobs.running().all(|job| !job.order.task.empties(*node, pool.as_deref()))
    }

    fn was_emptied(&self, (node, pool): &Place) -> bool {
        pool.as_ref().is_some_and(|pool| self.state.jobs.has_emptied(*node, pool))
    }

    /// L5: what is drained or being emptied is not chosen.
    pub(super) fn check_open(&self, place: &Place) -> Checked {
        self.demand(self.is_open(place), "L5", format_args!("{place:?} is chosen"))
    }

    /// The most that the volumes in a place may add up to, if an operator has set a limit.
    fn limit(&self, place: &Place) -> Option<u64> {
        self.state.pools.limits_of(place.1.as_deref()?).most_booked(self.disks[place].size)
    }

    /// L2, L4 and L5 for a replica that the planner has just added in a place of its choice.
    pub(super) fn check_addition(&self, volume: &VolumeRecord, place: &Place, purpose: Purpose) -> Checked {
        self.check_open(place)?;
        self.demand(!self.was_emptied(place), "L5", format_args!("{place:?} is filled again"))?;
        let fits =
            !self.is_overbooked(place, 0) || self.limit(place).is_some_and(|most| self.booked(place) <= most);
        self.demand(fits, "L2", format_args!("{} overbooks {place:?}", volume.name))?;
        // A job may name another pool, which the volume's repairs may then use, too.
        let wished = &self.state.wish(volume).pool;
        let mut others = volume.nodes().filter(|node| *node != place.0);
        let is_used =
            others.any(|node| place.1.is_some() && self.state.pool_of(volume, node) == place.1.as_deref());
        self.demand(
            wished.is_none() || *wished == place.1 || is_used || matches!(purpose, Purpose::Move(_)),
            "L4",
            format_args!("{} lands in {place:?}", volume.name),
        )
    }

    /// L6: a volume that lacks a copy, or whose replica is being replaced, says what it waits for.
    pub(super) fn check_waits(&self, waits: &BTreeMap<VolumeId, Wait>) -> Checked {
        self.state.volumes.values().try_for_each(|volume| {
            let is_rebuilt = self.state.pools.rebuilds.contains_key(&volume.id);
            let differs = self.state.replacement(volume).is_some()
                || volume.replicas.len() < self.state.wish(volume).copies
                || is_rebuilt && volume.in_sync.len() < volume.replicas.len();
            let says = waits.get(&volume.id).is_some_and(|wait| !wait.text.is_empty());
            self.demand(says || !differs, "L6", format_args!("{} waits without a word", volume.name))
        })
    }

    /// A job that is done has achieved its task.
    pub(super) fn check_done(&self, task: &Task) -> Checked {
        self.state.volumes.values().try_for_each(|volume| {
            let serves = volume.primary.is_some_and(|primary| *task == Task::Drain(primary.node));
            let stays = volume.nodes().any(|node| task.empties(node, self.state.pool_of(volume, node)));
            self.demand(
                !serves && !stays,
                "L3",
                format_args!("{task:?} is done, but not for {}", volume.name),
            )
        })
    }

    /// The places that beyond doubt can take a replica of a volume in the pools of this name.
    fn homes(&self, volume: &VolumeRecord, pool: Option<&str>) -> Vec<NodeId> {
        let state = &self.state;
        let size = volume.geometry.size();
        let is_home = |place: &&Place| {
            let (node, name) = place;
            let is_heir =
                state.jobs.removals().any(|(_, it)| it.heir.as_ref().is_some_and(|heir| heir.node == *node));
            state.nodes.contains_key(node)
                && name.as_deref() == pool
                && (pool.is_some() || state.pools.of(*node).next().is_none())
                && volume.replica(*node).is_none()
                && !self.doomed.contains(node)
                && !is_heir
                && self.is_open(place)
                && !self.was_emptied(place)
                && !self.is_overbooked(place, size + self.disks[*place].size / 20)
                && self.limit(place).is_none_or(|most| self.booked(place) + size <= most)
        };
        self.disks.keys().filter(is_home).map(|(node, _)| *node).collect()
    }

    /// L3, L4 and L6, after the faults have stopped.
    pub(super) fn check_rest(&mut self) -> Checked {
        for volume in self.state.volumes.values().filter(|volume| self.is_served(volume)) {
            self.check_volume(volume)?;
        }
        for job in self.state.jobs.running() {
            // A job may just have begun another try on a disk that is bad.
            let retries = self.disks.values().any(|disk| disk.health != Health::Good || disk.may_fill);
            // Health warns of a clone that no node serves.
            let is_unserved = |id| self.state.volumes.get(&id).is_some_and(|volume| !self.is_served(volume));
            let warns = job.progress.obstacle.is_some()
                || job.progress.is_stalled
                || matches!(job.progress.awaited, Some(Awaited::Clone(id)) if is_unserved(id));
            self.demand(
                warns || retries && !job.progress.text.is_empty(),
                "L6",
                format_args!("{job:?} never ends"),
            )?;
        }
        if self.planner.needs(&self.state).is_none() {
            let before = self.state.applied;
            self.elect();
            (0..10).try_for_each(|_| self.tick())?;
            self.demand(self.state.applied == before, "L3", format_args!("a new leader moves something"))?;
        }
        Ok(())
    }

    fn check_volume(&self, volume: &VolumeRecord) -> Checked {
        let state = &self.state;
        let name = &volume.name;
        let wish = state.wish(volume);
        let wanted = self.wanted.get(&volume.id).copied();
        let is_kept = wanted.is_none_or(|copies| copies == wish.copies);
        self.demand(is_kept, "L4", format_args!("{name} was to have {wanted:?} copies: {wish:?}"))?;
        let out = Vec::from_iter(volume.nodes().filter(|node| volume.member(*node).is_none()));
        let in_job = state.jobs.removals().any(|(_, removal)| volume.replica(removal.node).is_some());
        let pool_like = |node| wish.pool.as_deref().or(state.pool_of(volume, node));
        if let [first, ..] = out[..] {
            let is_lost = |node: &NodeId| {
                state.does_full_part(*node) && !self.homes(volume, pool_like(*node)).is_empty()
            };
            let is_due = state.pools.rebuilds.contains_key(&volume.id) && out.iter().all(is_lost) && !in_job;
            let is_short = volume.in_sync.len() < wish.copies;
            return self.demand(
                !(is_due && is_short),
                "L3",
                format_args!("{name} still lacks its copy on {first}"),
            );
        }
        self.demand(
            state.replacement(volume).is_none(),
            "L3",
            format_args!("{name} still replaces a replica"),
        )?;
        let is_home = |node: &NodeId| wish.shunned() != Some(*node);
        let has_home = volume.nodes().all(|node| self.homes(volume, pool_like(node)).iter().any(is_home));
        let is_right =
            volume.replicas.len() == wish.copies || volume.replicas.len() < wish.copies && !has_home;
        self.demand(is_right, "L4", format_args!("{name} has {:?}, and wishes {wish:?}", volume.in_sync))?;
        if state.zones.is_empty()
            || state.jobs.running().next().is_some()
            || volume.replicas.len() < wish.copies
        {
            return Ok(());
        }
        let is_free =
            |node: &NodeId| !wish.nodes.contains(node) && volume.primary.is_some_and(|it| it.node != *node);
        volume.nodes().filter(is_free).try_for_each(|from| {
            let mates = |node| state.zone_mates(node, volume.nodes().filter(|other| *other != from));
            let better = self.homes(volume, pool_like(from)).into_iter().find(|to| mates(*to) < mates(from));
            self.demand(
                better.is_none(),
                "L4",
                format_args!("{name} stays on {from}, and could reach {better:?}"),
            )
        })
    }

    /// L7: the job has made the moves of its dry run, and ends with its warnings.
    pub(super) fn check_outlook(&mut self, task: &Task, told: &Outlook) -> Checked {
        let Some(end) = self.at_end_of_job.take() else {
            return self.demand(false, "L7", format_args!("{task:?} does not end"));
        };
        let present = std::mem::replace(&mut self.state, end);
        let mut planned = Vec::from_iter(told.moves.iter().map(|one| (one.volume, one.from, one.to.clone())));
        planned.sort();
        self.moves.sort();
        self.demand(
            planned == self.moves,
            "L7",
            format_args!("it has told {planned:?}, and made {:?}", self.moves),
        )?;
        for (id, node) in &told.primaries {
            let primary = self.state.volumes[id].primary.map(|primary| primary.node);
            self.demand(
                primary == Some(*node),
                "L7",
                format_args!("the primary of {id} is {primary:?}, not {node}"),
            )?;
        }
        let after = self.foresee(task).map(|outlook| (outlook.is_empty(), outlook.warnings));
        self.state = present;
        let is_same = after == Some((true, told.warnings.clone()));
        self.demand(
            is_same,
            "L7",
            format_args!("it has warned of {:?}, and ends with {after:?}", told.warnings),
        )
    }
}
