//! A model of what nodes and disks do by themselves: writes, failovers and resyncs. And their faults.

use std::collections::BTreeMap;
use std::time::Duration;

use blkrepl_cluster::planner::{Place, Planner};
use blkrepl_cluster::pools::PoolOp;
use blkrepl_cluster::{ClusterOp, VolumeRecord};
use blkrepl_core::types::{NodeId, ProposalKind, VolumeId};

use super::world::{Checked, Health, Lag, World};

pub(super) const MIB: u64 = 1 << 20;
/// The resyncs that a node sends at once. The others wait in its queue.
const RESYNCS_MAX: usize = 2;
/// The bytes of a resync in one tick.
const RESYNC_BYTES: u64 = 4 * MIB;

impl World {
    /// One second of the cluster, or longer if it is calm and only waits.
    pub(super) fn tick(&mut self) -> Checked {
        self.now += Duration::from_secs(if self.is_calm && !self.is_busy { 30 } else { 1 });
        let before = self.state.applied;
        self.is_busy = false;
        let leftovers = self.state.pools.leftovers.clone();
        for left in leftovers.iter() {
            self.clear(left.volume, left.node);
        }
        let mut sending = BTreeMap::new();
        for id in Vec::from_iter(self.state.volumes.keys().copied()) {
            // Failures are noticed a little later.
            if self.is_calm || self.rng.chance(400) {
                self.fail_over(id);
            }
            self.resync(id, &mut sending);
        }
        self.go_on_filling()?;
        self.lead()?;
        self.check_clones()?;
        self.is_busy |= self.state.applied != before;
        Ok(())
    }

    /// Has a node that answers clear what it has left of a volume.
    pub(super) fn clear(&mut self, volume: VolumeId, node: NodeId) {
        if !self.away.contains(&node) && self.state.pools.leftover(volume, node).is_some() {
            let _cannot_fail = self.commit_as(node, ClusterOp::Pool(PoolOp::Cleared { volume }));
        }
    }

    /// Promotes a member if the primary is gone, and has the primary remove the members that are gone.
    fn fail_over(&mut self, id: VolumeId) {
        let volume = self.state.volumes[&id].clone();
        let (good, bad): (Vec<_>, Vec<_>) =
            volume.in_sync.iter().partition(|it| self.works(&volume, it.node));
        let Some(&&to) = good.first() else { return };
        if !self.is_served(&volume) {
            self.commit(ClusterOp::Promote { volume: id, expected_epoch: volume.epoch, to, operator: false });
        }
        for &member in bad {
            self.drop_out(id, member.node);
        }
    }

    fn drop_out(&mut self, id: VolumeId, node: NodeId) {
        self.lags.insert((id, node), Lag { taken: self.data[&id], ..Lag::default() });
        self.propose(id, ProposalKind::Remove(self.member(node)));
    }

    fn resync(&mut self, id: VolumeId, sending: &mut BTreeMap<NodeId, usize>) {
        let volume = &self.state.volumes[&id];
        if volume.in_sync.len() == volume.replicas.len() || !self.is_served(volume) {
            return;
        }
        let volume = volume.clone();
        let Some(primary) = volume.primary else { return };
        for node in volume.nodes().filter(|node| volume.member(*node).is_none()) {
            if !self.works(&volume, node) {
                continue;
            }
            let mut lag = self.lags.get(&(id, node)).copied().unwrap_or_default();
            let done = self.data[&id].min(lag.done + RESYNC_BYTES);
            lag.lacks_room = done.saturating_sub(lag.taken) > self.free(&self.place_of(&volume, node));
            let running = sending.entry(primary.node).or_default();
            lag.is_queued = *running >= RESYNCS_MAX;
            if !lag.is_queued && !lag.lacks_room {
                *running += 1;
                lag.done = done;
                lag.taken = lag.taken.max(done);
                self.is_busy = true;
                if done == self.data[&id] {
                    self.lags.remove(&(id, node));
                    self.propose(id, ProposalKind::Join(self.member(node)));
                    continue;
                }
            }
            self.lags.insert((id, node), lag);
        }
    }

    /// A client writes new blocks. That fails only on a disk that somebody other than the planner has overbooked [L2].
    pub(super) fn write(&mut self) -> Checked {
        let is_open =
            |world: &Self, volume: &VolumeRecord| world.is_served(volume) && volume.unfinished().is_none();
        let Some(volume) = self.any_volume().filter(|volume| is_open(self, volume)) else { return Ok(()) };
        let bytes = (volume.geometry.size() - self.data[&volume.id]).min(self.rng.between(1, 4) * MIB);
        let places = volume.in_sync.iter().map(|member| self.place_of(&volume, member.node));
        if let Some(full) = Vec::from_iter(places).into_iter().find(|place| self.free(place) < bytes) {
            self.count("write refused");
            return self.demand(
                self.disks[&full].may_fill,
                "L2",
                format_args!("{} fills {full:?}", volume.name),
            );
        }
        *self.data.entry(volume.id).or_default() += bytes;
        Ok(())
    }

    /// Begins or ends a fault.
    pub(super) fn strike(&mut self) {
        let node = self.any_node();
        let places = Vec::from_iter(self.disks.keys().filter(|place| place.0 == node).cloned());
        let place: Place = places[self.rng.below(places.len() as u64) as usize].clone();
        let fault = self.rng.below(10);
        self.tell(format_args!("fault {fault} at {place:?}"));
        match fault {
            0 | 1 => drop(self.away.insert(node)),
            2 => self.set_health(&place, Health::Hangs),
            3 => self.set_health(&place, Health::FailsWrites),
            4 => {
                let bytes = self.rng.between(0, self.free(&place) / MIB) * MIB;
                self.disks.entry(place).and_modify(|disk| disk.foreign += bytes);
                self.excuse_overbooked();
            }
            5 => self.elect(),
            _ => self.heal(node),
        }
        if fault < 4 && self.doomed.len() < 2 && self.rng.chance(250) {
            self.tell(format_args!("{node} stays so"));
            self.doomed.insert(node);
        }
    }

    /// Another node leads, and knows nothing of what its predecessor has seen.
    pub(super) fn elect(&mut self) {
        self.planner = Planner::default();
        self.due = self.now;
    }

    fn set_health(&mut self, place: &Place, health: Health) {
        self.disks.entry(place.clone()).and_modify(|disk| disk.health = health);
    }

    fn heal(&mut self, node: NodeId) {
        if !self.doomed.contains(&node) {
            self.away.remove(&node);
            self.disks
                .iter_mut()
                .filter(|(place, _)| place.0 == node)
                .for_each(|(_, disk)| disk.health = Health::Good);
        }
    }

    /// Ends all faults that end at all.
    pub(super) fn calm_down(&mut self) {
        self.tell(format_args!("the faults stop"));
        Vec::from_iter(self.state.nodes.keys().copied()).into_iter().for_each(|node| self.heal(node));
        self.is_calm = true;
        self.is_busy = true;
    }
}
