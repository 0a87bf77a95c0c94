//! Plans the moves of replicas. A replica weighs its volume's size, so that a plan does not change with each write.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::{NodeId, VolumeId};

use crate::state::ClusterState;
use crate::state::pools::Location;

/// Two places are even if their shares differ by at most this part of the mean share.
const TOLERANCE: f64 = 0.1;
/// This part of a place stays free.
const SPARE_PART: u64 = 20;

/// A node, with one of its pools or else its directory.
pub type Place = (NodeId, Option<String>);

/// What a node has measured of a place, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// All bytes.
    pub size: u64,
    /// The free bytes.
    pub free: u64,
}

/// The move of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The volume.
    pub volume: VolumeId,
    /// The node that loses its replica.
    pub from: NodeId,
    /// Where the new replica lies.
    pub to: Place,
}

/// Where the replicas lie, after the relocations that are under way and the steps that are planned so far.
#[derive(Debug)]
pub struct Layout<'a> {
    pub(super) state: &'a ClusterState,
    /// The places that may get replicas.
    rooms: BTreeMap<Place, Room>,
    /// The bytes that a new replica takes at once, if that is less than its size.
    data: BTreeMap<VolumeId, u64>,
    /// The pool of each replica.
    replicas: BTreeMap<VolumeId, BTreeMap<NodeId, Option<String>>>,
    /// The replicas in each place, with their sizes.
    content: BTreeMap<Place, BTreeSet<(u64, VolumeId)>>,
    /// The sum of those sizes.
    booked: BTreeMap<Place, u128>,
    /// The plan. A step may rely on an earlier step of its volume.
    pub steps: Vec<Step>,
}

impl<'a> Layout<'a> {
    /// The present layout. A replica that `has_own_disk` lies in no place, and moves only when its node is emptied.
    #[must_use]
    pub fn new(
        state: &'a ClusterState,
        mut rooms: BTreeMap<Place, Room>,
        data: BTreeMap<VolumeId, u64>,
        has_own_disk: impl Fn(VolumeId, NodeId) -> bool,
    ) -> Self {
        rooms.retain(|(node, pool), room| {
            let is_for_new = pool.is_some() || state.pools.of(*node).next().is_none();
            is_for_new && state.does_full_part(*node) && room.size > 0
        });
        let mut layout = Self {
            state,
            rooms,
            data,
            replicas: Default::default(),
            content: Default::default(),
            booked: Default::default(),
            steps: Default::default(),
        };
        for volume in state.volumes.values() {
            let nodes = volume.replicas.iter().map(|replica| replica.node);
            for node in nodes.filter(|node| volume.relocation.is_none_or(|it| it.from != *node)) {
                let location = state.pools.location(volume.id, node);
                let pool = location.and_then(Location::pool).map(String::from);
                if pool.is_none() && (location.is_some() || has_own_disk(volume.id, node)) {
                    layout.replicas.entry(volume.id).or_default().insert(node, None);
                } else {
                    layout.put(volume.id, (node, pool));
                }
            }
        }
        layout
    }

    pub(super) fn nodes_of(&self, volume: VolumeId) -> impl Iterator<Item = NodeId> {
        self.replicas[&volume].keys().copied()
    }

    fn size(&self, volume: VolumeId) -> u64 {
        self.state.volumes[&volume].geometry.size()
    }

    fn needed(&self, volume: VolumeId) -> u64 {
        let whole = self.size(volume) + self.state.volumes[&volume].geometry.store_size();
        self.data.get(&volume).copied().unwrap_or(whole)
    }

    fn put(&mut self, volume: VolumeId, place: Place) {
        let size = self.size(volume);
        self.replicas.entry(volume).or_default().insert(place.0, place.1.clone());
        self.content.entry(place.clone()).or_default().insert((size, volume));
        *self.booked.entry(place).or_default() += u128::from(size);
    }

    fn plan(&mut self, step: Step) {
        let size = self.size(step.volume);
        let needed = self.needed(step.volume);
        let left = (step.from, self.replicas.entry(step.volume).or_default().remove(&step.from).flatten());
        if self.content.entry(left.clone()).or_default().remove(&(size, step.volume)) {
            *self.booked.entry(left).or_default() -= u128::from(size);
        }
        self.rooms.entry(step.to.clone()).and_modify(|room| room.free -= needed);
        self.put(step.volume, step.to.clone());
        self.steps.push(step);
    }

    fn booked_with(&self, place: &Place, more: u64) -> u128 {
        self.booked.get(place).unwrap_or(&0) + u128::from(more)
    }

    /// The share of a place that its replicas would book with `more` bytes.
    fn share(&self, place: &Place, more: u64) -> f64 {
        self.booked_with(place, more) as f64 / self.rooms[place].size as f64
    }

    fn fits(&self, volume: VolumeId, place: &Place) -> bool {
        let room = self.rooms[place];
        let limit = place.1.as_ref().and_then(|pool| self.state.pools.limits_of(pool).most_booked(room.size));
        !self.replicas[&volume].contains_key(&place.0)
            && self.needed(volume) <= room.free.saturating_sub(room.size / SPARE_PART)
            && limit.is_none_or(|most| self.booked_with(place, self.size(volume)) <= most.into())
    }

    /// How many replicas are in the zone of `node`, apart from the one on `from`.
    fn mates(&self, volume: VolumeId, from: NodeId, node: NodeId) -> usize {
        self.state.zone_mates(node, self.nodes_of(volume).filter(|other| *other != from))
    }

    /// The best move of a replica to a place that `is_wanted`: by zone, and then by share.
    fn best_step(&self, volume: VolumeId, from: NodeId, is_wanted: impl Fn(&Place) -> bool) -> Option<Step> {
        let places = self.rooms.keys().filter(|place| is_wanted(place) && self.fits(volume, place));
        // The bits of positive numbers have their order.
        let merit = |place: &&Place| {
            (self.mates(volume, from, place.0), self.share(place, self.size(volume)).to_bits())
        };
        places.min_by_key(merit).map(|to| Step { volume, from, to: to.clone() })
    }

    /// Moves all replicas out of the places that `goes` selects, into the pools named `into`, or else into their like.
    /// Returns the replicas that no place can take.
    pub fn empty(&mut self, goes: impl Fn(&Place) -> bool, into: Option<&str>) -> Vec<(VolumeId, Place)> {
        let all =
            self.replicas.iter().flat_map(|(id, all)| all.clone().into_iter().map(|place| (*id, place)));
        let mut left = Vec::from_iter(all.filter(|(_, place)| goes(place)));
        left.sort_by_key(|(volume, _)| std::cmp::Reverse(self.size(*volume)));
        left.retain(|(volume, (from, pool))| {
            let is_wanted = |place: &Place| !goes(place) && place.1.as_deref() == into.or(pool.as_deref());
            self.best_step(*volume, *from, is_wanted).map(|step| self.plan(step)).is_none()
        });
        left
    }

    /// Spreads the replicas of each volume over the zones, and then evens out the pools of each name.
    pub fn even_out(&mut self) {
        let state = self.state;
        for volume in state.volumes.values().filter(|volume| state.is_settled(volume)) {
            let mut places = Vec::from_iter(self.replicas[&volume.id].clone());
            places.retain(|place| {
                self.content.get(place).is_some_and(|all| all.contains(&(self.size(volume.id), volume.id)))
            });
            let is_primary = |node| volume.primary.is_some_and(|primary| primary.node == node);
            places.sort_by_key(|place| (std::cmp::Reverse(self.booked_with(place, 0)), is_primary(place.0)));
            for (from, pool) in places {
                let mates = self.mates(volume.id, from, from);
                let is_better =
                    |to: &Place| to.1 == pool && mates > 0 && self.mates(volume.id, from, to.0) < mates;
                self.best_step(volume.id, from, is_better).into_iter().for_each(|step| self.plan(step));
            }
        }
        let mut fixed = state.volumes_of_services();
        fixed.extend(
            state.volumes.values().filter(|volume| !state.is_settled(volume)).map(|volume| volume.id),
        );
        for pool in BTreeSet::from_iter(self.rooms.keys().map(|(_, pool)| pool.clone())) {
            self.even_pool(self.rooms.keys().filter(|place| place.1 == pool).cloned().collect(), &fixed);
        }
    }

    fn even_pool(&mut self, places: Vec<Place>, fixed: &BTreeSet<VolumeId>) {
        let booked: u128 = places.iter().map(|place| self.booked_with(place, 0)).sum();
        let margin =
            TOLERANCE * booked as f64 / places.iter().map(|it| self.rooms[it].size as f64).sum::<f64>();
        // The pairs of places between which no replica can move.
        let mut stuck = BTreeSet::new();
        loop {
            let mut by_share = Vec::from_iter(places.iter().map(|place| (self.share(place, 0), place)));
            by_share.sort_by(|one, other| one.0.total_cmp(&other.0));
            let mut pairs = by_share.iter().rev().flat_map(|(high, from)| {
                by_share
                    .iter()
                    .take_while(move |(low, _)| high - low > margin)
                    .map(move |(_, to)| (*from, *to))
            });
            let step = pairs.find_map(|(from, to)| {
                let step = (!stuck.contains(&(from.0, to.0))).then(|| self.evening_step(from, to, fixed))?;
                stuck.extend(step.is_none().then_some((from.0, to.0)));
                step
            });
            let Some(step) = step else { return };
            self.plan(step);
        }
    }

    /// The move that brings two places closest together. It never merely turns their difference around.
    fn evening_step(&self, from: &Place, to: &Place, fixed: &BTreeSet<VolumeId>) -> Option<Step> {
        let gap = self.share(from, 0) - self.share(to, 0);
        let weight = 1.0 / self.rooms[from].size as f64 + 1.0 / self.rooms[to].size as f64;
        let may_move = |(size, id): &&(u64, VolumeId)| {
            *size as f64 * weight < gap * (2.0 - TOLERANCE)
                && !fixed.contains(id)
                && self.fits(*id, to)
                && self.mates(*id, from.0, to.0) <= self.mates(*id, from.0, from.0)
                && self.state.node_of_writer(&self.state.volumes[id]) != Some(from.0)
        };
        let merit = |(size, id): &&(u64, VolumeId)| {
            let is_primary = self.state.volumes[id].primary.is_some_and(|primary| primary.node == from.0);
            ((gap - *size as f64 * weight).abs().to_bits(), is_primary)
        };
        let (_, volume) = *self.content.get(from)?.iter().filter(may_move).min_by_key(merit)?;
        Some(Step { volume, from: from.0, to: to.clone() })
    }
}
