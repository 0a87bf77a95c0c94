//! Plans the moves of replicas. A replica weighs its volume's size, so that a plan does not change with each write.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blkrepl_core::types::{NodeId, VolumeId};

use super::facts::{Facts, Place};
use super::ledger::{Ledger, Origin, Size, Unfit, whole_size};
use super::memory::Memory;
use super::place::{Demand, PoolChoice, place};
use crate::refusal::Refusal;
use crate::state::findings::{FindingKey, FindingKind, Subject};
use crate::state::{ClusterState, VolumeRecord};

/// Two places are even if their shares differ by at most this part of the mean share.
const TOLERANCE: f64 = 0.1;

/// The move of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The volume.
    pub volume: VolumeId,
    /// The node that loses its replica.
    pub from: NodeId,
    /// Where the new replica lies.
    pub to: Place,
    /// The size of the replica, when the move was planned.
    pub size: Size,
}

/// A replica that no place can take.
#[derive(Debug)]
pub(super) struct Homeless {
    pub(super) volume: VolumeId,
    /// The pool that it needs.
    pub(super) pool: Option<String>,
    /// Why each data node without a replica cannot take it.
    pub(super) unfit: Vec<Refusal>,
}

/// Where the replicas lie, after the replacements that are under way and the moves that are planned so far.
#[derive(Clone, Debug)]
pub(super) struct Layout<'a> {
    pub(super) state: &'a ClusterState,
    facts: &'a Facts,
    memory: &'a Memory,
    now: Duration,
    ledger: Ledger<'a>,
    /// The sizes of the places that may get replicas.
    sizes: BTreeMap<Place, u64>,
    /// The pool of each replica.
    replicas: BTreeMap<VolumeId, BTreeMap<NodeId, Option<String>>>,
    /// The replicas in each place, with their weights. A replica on a disk of its own lies in no place.
    content: BTreeMap<Place, BTreeSet<(u64, VolumeId)>>,
    /// The sum of those weights.
    booked: BTreeMap<Place, u128>,
    /// The node of each primary.
    pub(super) primaries: BTreeMap<VolumeId, NodeId>,
    /// The volumes that the plan leaves alone.
    pub(super) spared: BTreeSet<VolumeId>,
    /// The plan. A move may rely on an earlier move of its volume.
    pub(super) moves: Vec<Move>,
}

impl<'a> Layout<'a> {
    pub(super) fn new(ledger: Ledger<'a>, facts: &'a Facts, memory: &'a Memory, now: Duration) -> Self {
        let state = ledger.state;
        let open = ledger.open_places().filter(|(.., size)| *size > 0);
        let sizes = open.map(|(node, pool, size)| ((node, pool.map(String::from)), size)).collect();
        let mut layout = Self {
            state,
            facts,
            memory,
            now,
            ledger,
            sizes,
            replicas: BTreeMap::new(),
            content: BTreeMap::new(),
            booked: BTreeMap::new(),
            primaries: BTreeMap::new(),
            spared: BTreeSet::new(),
            moves: Vec::new(),
        };
        for volume in state.volumes.values() {
            let leaving = state.replacement(volume).map(|replacement| replacement.from);
            for node in volume.nodes().filter(|node| Some(*node) != leaving) {
                let pool = state.pool_of(volume, node).map(String::from);
                if has_own_disk(state, facts, volume, node) {
                    layout.replicas.entry(volume.id).or_default().insert(node, None);
                } else {
                    layout.put(volume, (node, pool));
                }
            }
            if let Some(primary) = volume.primary {
                layout.primaries.insert(volume.id, primary.node);
                layout.pass_role_on(volume);
            }
        }
        layout
    }

    pub(super) fn nodes_of(&self, volume: VolumeId) -> impl Iterator<Item = NodeId> {
        self.replicas[&volume].keys().copied()
    }

    pub(super) fn lies_in(&self, volume: VolumeId, pool: &str) -> bool {
        self.replicas[&volume].values().any(|own| own.as_deref() == Some(pool))
    }

    /// The volumes with a replica in the directory of a node that has pools. No share counts such a replica.
    pub(super) fn outside_pools(&self) -> impl Iterator<Item = &'a VolumeRecord> {
        let state = self.state;
        let places = self.content.iter();
        let outside =
            places.filter(move |((node, pool), _)| pool.is_none() && state.pools.of(*node).next().is_some());
        outside.flat_map(|(_, content)| content).map(move |(_, id)| &state.volumes[id])
    }

    /// The nodes to which a rebalance may give a volume's primary. A write fails on a primary whose place is full.
    pub(super) fn hosts_of(&self, volume: &VolumeRecord) -> Vec<NodeId> {
        let is_roomy = |(node, pool): &(&NodeId, &Option<String>)| {
            has_own_disk(self.state, self.facts, volume, **node)
                || !self.ledger.usable(**node, pool.as_deref()).is_ok_and(|it| it.is_nearly_full())
        };
        let open = self.replicas[&volume.id].iter().filter(|(node, _)| self.state.does_full_part(**node));
        let (roomy, full): (Vec<_>, Vec<_>) = open.partition(is_roomy);
        let best = if roomy.is_empty() { full } else { roomy };
        best.into_iter().map(|(node, _)| *node).collect()
    }

    fn put(&mut self, volume: &VolumeRecord, place: Place) {
        let weight = whole_size(volume);
        self.replicas.entry(volume.id).or_default().insert(place.0, place.1.clone());
        self.content.entry(place.clone()).or_default().insert((weight, volume.id));
        *self.booked.entry(place).or_default() += u128::from(weight);
    }

    /// Gives the primary's role to its successor, if its replica is gone.
    fn pass_role_on(&mut self, volume: &VolumeRecord) {
        let state = self.state;
        let has_left = |primary: &NodeId| !self.replicas[&volume.id].contains_key(primary);
        if self.primaries.get(&volume.id).is_some_and(has_left) {
            let merit = |node: &NodeId| (!state.does_full_part(*node), state.successor_rank(volume, *node));
            let successor = self.nodes_of(volume.id).min_by_key(merit);
            self.primaries.extend(successor.map(|node| (volume.id, node)));
        }
    }

    fn plan(&mut self, volume: &VolumeRecord, from: NodeId, to: Place) {
        let size = Size::of(volume, self.facts);
        let left = (from, self.replicas.entry(volume.id).or_default().remove(&from).flatten());
        if self.content.entry(left.clone()).or_default().remove(&(whole_size(volume), volume.id)) {
            self.ledger.release(from, left.1.as_deref(), size);
            *self.booked.entry(left).or_default() -= u128::from(whole_size(volume));
        }
        self.ledger.book(to.0, to.1.as_deref(), size);
        self.put(volume, to.clone());
        self.pass_role_on(volume);
        self.moves.push(Move { volume: volume.id, from, to, size });
    }

    /// The share of a place that its replicas book.
    fn share(&self, place: &Place) -> f64 {
        *self.booked.get(place).unwrap_or(&0) as f64 / self.sizes[place] as f64
    }

    /// How many replicas are in the zone of `node`, apart from the one on `from`.
    fn mates(&self, volume: VolumeId, from: NodeId, node: NodeId) -> usize {
        self.state.zone_mates(node, self.nodes_of(volume).filter(|other| *other != from))
    }

    /// The best new place in the pools of this name, or why there is none.
    fn best_place(
        &self,
        volume: &VolumeRecord,
        from: NodeId,
        pool: Option<&str>,
    ) -> Result<Place, Vec<Refusal>> {
        let size = Size::of(volume, self.facts);
        let failures = self.memory.failures(volume.id, self.now);
        let demand =
            Demand::of_cluster(size, PoolChoice::only(pool), self.nodes_of(volume.id), Some(from), failures);
        let mut choice = place(&self.ledger, &demand);
        choice.places.pop().ok_or(choice.unfit)
    }

    /// Moves all replicas out of the places that `goes` selects, into the pools named `into`, or else into their like.
    /// Returns the replicas that no place can take.
    pub(super) fn empty(
        &mut self,
        goes: impl Fn(NodeId, Option<&str>) -> bool,
        into: Option<&str>,
    ) -> Vec<Homeless> {
        let state = self.state;
        let mut leaving = Vec::new();
        for (id, replicas) in self.replicas.iter().filter(|(id, _)| !self.spared.contains(id)) {
            let here = replicas.iter().filter(|(node, pool)| goes(**node, pool.as_deref()));
            leaving.extend(here.map(|(node, pool)| (&state.volumes[id], *node, pool.clone())));
        }
        // The node that a volume leaves last cannot get it back in another pool, so its zone needs another node.
        let mates = |node: NodeId| state.zone_mates(node, self.sizes.keys().map(|(other, _)| *other));
        let mates = BTreeMap::from_iter(state.nodes.keys().map(|node| (*node, mates(*node))));
        leaving.sort_by_key(|(volume, node, _)| (Reverse(whole_size(volume)), volume.id, mates.get(node)));
        let mut homeless = Vec::new();
        for (volume, from, own) in leaving {
            let pool = into.map(String::from).or(own);
            match self.best_place(volume, from, pool.as_deref()) {
                Ok(to) => self.plan(volume, from, to),
                Err(unfit) => homeless.push(Homeless { volume: volume.id, pool, unfit }),
            }
        }
        homeless
    }

    /// Spreads the replicas of each volume over the zones, and evens out the pools of each name.
    pub(super) fn even_out(&mut self) {
        let mut draft = self.clone();
        draft.improve();
        for Move { volume, from, to, .. } in without_detours(draft.moves) {
            self.plan(&self.state.volumes[&volume], from, to);
        }
    }

    /// One move can make room for another, so all steps are repeated until nothing moves.
    fn improve(&mut self) {
        let state = self.state;
        let mut fixed = state.volumes_of_services();
        fixed.extend(&self.spared);
        let mut relieved = BTreeSet::new();
        loop {
            let planned = self.moves.len();
            for place in Vec::from_iter(self.sizes.keys().cloned()) {
                self.relieve(&place, &fixed, &mut relieved);
            }
            for volume in state.volumes.values() {
                self.spread(volume);
            }
            for pool in BTreeSet::from_iter(self.sizes.keys().map(|(_, pool)| pool.clone())) {
                self.even_pool(&self.places_of(pool.as_deref()), &fixed);
            }
            if self.moves.len() == planned {
                return;
            }
        }
    }

    /// Moves replicas out of a nearly full place, the one with most data first, to places that stay roomy. The shares
    /// do not show such a place if other files fill it. A replica leaves a node only once for this, so that planning
    /// ends.
    fn relieve(
        &mut self,
        from: &Place,
        fixed: &BTreeSet<VolumeId>,
        relieved: &mut BTreeSet<(VolumeId, NodeId)>,
    ) {
        let state = self.state;
        let pool = from.1.as_deref();
        let is_full = |layout: &Self| layout.ledger.usable(from.0, pool).is_ok_and(|it| it.is_nearly_full());
        if !is_full(self) {
            return;
        }
        let here = self.content.get(from).into_iter().flatten().map(|(_, id)| &state.volumes[id]);
        let mut here = Vec::from_iter(here.map(|volume| (volume, Size::of(volume, self.facts))));
        here.retain(|(volume, size)| size.data > 0 && !fixed.contains(&volume.id));
        here.sort_by_key(|(_, size)| Reverse(size.data));
        for (volume, size) in here {
            if is_full(self)
                && let Ok(to) = self.best_place(volume, from.0, pool)
                && self.ledger.usable(to.0, to.1.as_deref()).is_ok_and(|it| it.stays_roomy(size))
                && self.may_move(volume, from.0, to.0)
                && relieved.insert((volume.id, from.0))
            {
                self.plan(volume, from.0, to);
            }
        }
    }

    /// True if a move that nothing forces would cost the volume no zone, and not part it from its writer.
    fn may_move(&self, volume: &VolumeRecord, from: NodeId, to: NodeId) -> bool {
        let id = volume.id;
        !self.replicas[&id].contains_key(&to)
            && self.mates(id, from, to) <= self.mates(id, from, from)
            && self.state.node_of_writer(volume) != Some(from)
            && !(volume.follows_writer && self.primaries.get(&id) == Some(&from))
            && !self.memory.is_barred(id, to, self.now)
    }

    fn places_of(&self, pool: Option<&str>) -> Vec<Place> {
        self.sizes.keys().filter(|place| place.1.as_deref() == pool).cloned().collect()
    }

    fn spread(&mut self, volume: &VolumeRecord) {
        if self.spared.contains(&volume.id)
            || self.state.zones.is_empty()
            || may_share_zone(self.state, volume)
        {
            return;
        }
        let mut places = Vec::from_iter(self.replicas[&volume.id].clone());
        places.retain(|place| {
            self.content.get(place).is_some_and(|all| all.contains(&(whole_size(volume), volume.id)))
        });
        let is_primary = |node| self.primaries.get(&volume.id) == Some(&node);
        places.sort_by_key(|place| (Reverse(self.booked.get(place).copied()), is_primary(place.0)));
        for (from, pool) in places {
            if let Some(to) = self.safer_place(volume, from, pool.as_deref()) {
                self.plan(volume, from, to);
            }
        }
    }

    /// A place for the replica on `from` in a zone that has fewer of the volume's other replicas.
    pub(super) fn safer_place(
        &self,
        volume: &VolumeRecord,
        from: NodeId,
        pool: Option<&str>,
    ) -> Option<Place> {
        let mates = self.mates(volume.id, from, from);
        if mates == 0 {
            return None;
        }
        self.best_place(volume, from, pool).ok().filter(|to| self.mates(volume.id, from, to.0) < mates)
    }

    fn mean_share(&self, places: &[Place]) -> f64 {
        let booked: u128 = places.iter().filter_map(|place| self.booked.get(place)).sum();
        booked as f64 / places.iter().map(|place| self.sizes[place] as f64).sum::<f64>()
    }

    fn by_share<'p>(&self, places: &'p [Place]) -> Vec<(f64, &'p Place)> {
        let mut by_share = Vec::from_iter(places.iter().map(|place| (self.share(place), place)));
        by_share.sort_by(|one, other| one.0.total_cmp(&other.0));
        by_share
    }

    fn even_pool(&mut self, places: &[Place], fixed: &BTreeSet<VolumeId>) {
        let mean = self.mean_share(places);
        let margin = TOLERANCE * mean;
        // The pairs of places between which no replica can move.
        let mut stuck = BTreeSet::new();
        loop {
            let by_share = self.by_share(places);
            let mut pairs = by_share.iter().rev().flat_map(|(high, from)| {
                by_share
                    .iter()
                    .take_while(move |(low, _)| high - low > margin)
                    .map(move |(_, to)| (*from, *to))
            });
            let found = pairs.find_map(|(from, to)| {
                let volume =
                    (!stuck.contains(&(from.0, to.0))).then(|| self.evening_volume(from, to, mean, fixed))?;
                stuck.extend(volume.is_none().then_some((from.0, to.0)));
                Some((volume?, from.0, to.clone()))
            });
            let Some((volume, from, to)) = found else { return };
            self.plan(volume, from, to);
        }
    }

    /// The volume whose move brings two places closest together. It never merely turns their difference around.
    fn evening_volume(
        &self,
        from: &Place,
        to: &Place,
        mean: f64,
        fixed: &BTreeSet<VolumeId>,
    ) -> Option<&'a VolumeRecord> {
        let state = self.state;
        let gap = self.share(from) - self.share(to);
        let per_byte = 1.0 / self.sizes[from] as f64 + 1.0 / self.sizes[to] as f64;
        let source = self.ledger.usable(from.0, from.1.as_deref()).ok();
        // In a thin pool, the place with less booked may have more written.
        let has_room = |size| {
            let account = self.ledger.check(to.0, to.1.as_deref(), size, Origin::Cluster);
            account
                .is_ok_and(|account| source.is_none_or(|source| !account.would_be_worse_than(source, size)))
        };
        let may_move = |id: &VolumeId| {
            let volume = &state.volumes[id];
            !fixed.contains(id)
                && self.may_move(volume, from.0, to.0)
                && has_room(Size::of(volume, self.facts))
        };
        // The nearest replica on each side of the ideal weight. A search of all would cost the square of the volumes.
        let content = self.content.get(from)?;
        // What a small place gets beyond the mean share may be too large to leave it again.
        let lack = (mean - self.share(to)) * self.sizes[to] as f64;
        let weight = if lack > 0.0 { lack.min(gap / per_byte) } else { gap / per_byte };
        let ideal = (weight as u64, VolumeId(u128::MAX));
        let is_light_enough =
            |(weight, _): &&(u64, VolumeId)| *weight as f64 * per_byte < gap * (2.0 - TOLERANCE);
        let lighter = content.range(..=ideal).rev().find(|(_, id)| may_move(id));
        let heavier = content.range(ideal..).take_while(is_light_enough).find(|(_, id)| may_move(id));
        let miss = |(weight, _): &&(u64, VolumeId)| weight.abs_diff(ideal.0);
        lighter.into_iter().chain(heavier).min_by_key(miss).map(|(_, id)| &state.volumes[id])
    }

    /// Why data nodes that answer can take no replica in a pool.
    pub(super) fn unusable(&self) -> Vec<Refusal> {
        let state = self.state;
        let has_pools = state.nodes.keys().any(|node| state.pools.of(*node).next().is_some());
        let mut found = Vec::new();
        for &node in self.ledger.nodes.keys().filter(|node| state.does_full_part(**node)) {
            if has_pools && state.pools.of(node).next().is_none() {
                found.push(Refusal::failed(format!("{} has no pool", state.node_label(node))));
            }
            for (pool, _) in state.pools.of(node) {
                if let Err(unfit @ Unfit::Unusable(_)) = self.ledger.usable(node, Some(pool)) {
                    found.push(self.ledger.explain(node, Some(pool), unfit));
                }
            }
        }
        found
    }

    /// The fullest and the emptiest place of each pool that is not even, each with its share.
    pub(super) fn uneven(&self) -> Vec<[(Place, f64); 2]> {
        let pools = BTreeSet::from_iter(self.sizes.keys().map(|(_, pool)| pool.as_deref()));
        let extremes = |pool| {
            let places = self.places_of(pool);
            let by_share = self.by_share(&places);
            let [(high, fullest), (low, emptiest)] = [*by_share.last()?, *by_share.first()?];
            let is_uneven = high - low > TOLERANCE * self.mean_share(&places).max(1.0);
            is_uneven.then(|| [(fullest.clone(), high), (emptiest.clone(), low)])
        };
        pools.into_iter().filter_map(extremes).collect()
    }
}

/// Lets a replica that would move twice go to its last place at once. It still moves twice if a move in between has
/// left that node, because the replica may need the room.
fn without_detours(moves: Vec<Move>) -> Vec<Move> {
    let mut direct = Vec::<Move>::new();
    // The positions of the move that has brought each replica, and of the last move away from each node.
    let mut arrivals = BTreeMap::new();
    let mut departures = BTreeMap::new();
    for one in moves {
        let earlier = arrivals.remove(&(one.volume, one.from));
        let at = earlier.filter(|at| departures.get(&one.to.0) < Some(at)).unwrap_or(direct.len());
        arrivals.insert((one.volume, one.to.0), at);
        if let Some(first) = direct.get_mut(at) {
            first.to = one.to;
        } else {
            departures.insert(one.from, at);
            direct.push(one);
        }
    }
    direct
}

/// True if an operator has accepted that a volume lies in one zone.
pub(super) fn may_share_zone(state: &ClusterState, volume: &VolumeRecord) -> bool {
    let risk = FindingKey { kind: FindingKind::OneZone, subject: Subject::Volume(volume.id) };
    state.findings.accepted.contains(&risk)
}

/// True if a replica lies on a file or disk that an operator has provided. It moves only when its node is emptied.
pub(super) fn has_own_disk(state: &ClusterState, facts: &Facts, volume: &VolumeRecord, node: NodeId) -> bool {
    match state.pools.location(volume.id, node) {
        Some(location) => location.pool().is_none(),
        None => facts.volumes.get(&volume.id).is_some_and(|facts| facts.own_disks.contains(&node)),
    }
}
