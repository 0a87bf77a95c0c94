//! Brings each volume to its wish: adds missing copies, rebuilds lost ones, and ends each replacement of a replica.
//!
//! A replacement always adds the new replica first. Whichever replica goes afterwards, the copies in sync do not fall
//! below the wish [L1].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{NodeId, VolumeId};

use super::facts::Condition;
use super::layout::{has_own_disk, may_share_zone};
use super::ledger::Size;
use super::memory::{Obstacle, Subject};
use super::place::{Demand, PoolChoice, place, reasons};
use super::round::{Round, Stand};
use super::step::{Addition, Purpose, Step, Wait};
use crate::level::Level;
use crate::refusal::Refusal;
use crate::state::jobs::{Removal, Task};
use crate::state::wish::Replacement;
use crate::state::{ClusterState, NodeKind, VolumeRecord};

/// A new replica that has failed for so long is given up.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(10);
/// A new replica gets at least so long for its first progress, because its node has to make it.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Without `--restore-after`, a new replica that makes no progress is given up after this time.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(600);
/// A script that has removed a lost replica gets so long to add the next one.
const OWN_CHOICE_TIMEOUT: Duration = Duration::from_secs(60);

/// Finds the volumes that differ from their wishes in a way that the cluster mends by itself.
pub(super) struct Inspector<'a> {
    state: &'a ClusterState,
    /// The data nodes in each zone that may get replicas. Empty if there is only one zone, and while a data node has
    /// no zone, because an operator may be in the middle of naming them.
    zones: BTreeMap<&'a str, usize>,
}

impl<'a> Inspector<'a> {
    pub(super) fn new(state: &'a ClusterState) -> Self {
        let data = || state.nodes.values().filter(|node| node.kind == NodeKind::Data).map(|node| node.id);
        let mut zones = BTreeMap::new();
        let has_several = BTreeSet::from_iter(data().map(|node| state.zone_of(node))).len() > 1;
        if has_several && data().all(|node| state.zones.contains_key(&node)) {
            for node in data().filter(|node| state.does_full_part(*node)) {
                *zones.entry(state.zone_of(node)).or_default() += 1;
            }
        }
        Self { state, zones }
    }

    /// The volumes that differ. This runs after each change of an idle cluster, so it looks nothing up for a volume
    /// that is whole.
    pub(super) fn differing(&self) -> BTreeSet<VolumeId> {
        let state = self.state;
        let rebuilt = state.pools.rebuilds.iter().filter(|(_, it)| it.under_way.is_some()).map(|(id, _)| *id);
        let others = state.volumes.values().filter(|volume| self.differs(volume)).map(|volume| volume.id);
        let doomed = doomed(state).map(|(id, _)| id);
        rebuilt.chain(doomed).filter(|id| state.volumes.contains_key(id)).chain(others).collect()
    }

    fn differs(&self, volume: &VolumeRecord) -> bool {
        let state = self.state;
        volume.relocation.is_some()
            || volume.wish.as_ref().is_some_and(|wish| volume.replicas.len() < wish.copies)
            || volume.in_sync.len() < volume.replicas.len() && state.pools.rebuilds.contains_key(&volume.id)
            || volume.in_sync.len() < volume.replicas.len() && unfinished_copy(volume).is_some()
            || self.crowded(volume).next().is_some()
    }

    /// The secondaries whose nodes the cluster has chosen, and that another zone would protect better.
    pub(super) fn crowded<'v>(&'v self, volume: &'v VolumeRecord) -> impl Iterator<Item = NodeId> + 'v {
        let state = self.state;
        volume.nodes().filter(move |&node| {
            if self.zones.is_empty() || volume.wish.as_ref().is_none_or(|wish| wish.nodes.contains(&node)) {
                return false;
            }
            let mates = state.zone_mates(node, volume.nodes()) - 1;
            let has_fewer = |(zone, nodes): (&&str, &usize)| {
                let there = || volume.nodes().filter(|other| state.zone_of(*other) == *zone);
                there().count() < mates
                    && there().filter(|other| state.does_full_part(*other)).count() < *nodes
            };
            mates > 0
                && volume.primary.is_some_and(|primary| primary.node != node)
                && state.is_settled(volume)
                && !may_share_zone(state, volume)
                && self.zones.iter().any(has_fewer)
        })
    }
}

/// The replicas in sync whose files were deleted, of the volumes whose copies the cluster restores. Such a replica ends
/// when its node stops, so it is moved while it can still be read.
fn doomed(state: &ClusterState) -> impl Iterator<Item = (VolumeId, NodeId)> {
    state.lost_files().filter(|(id, node)| {
        state.pools.rebuilds.contains_key(id)
            && state.volumes.get(id).is_some_and(|it| it.member(*node).is_some())
    })
}

/// A replica that has never been in sync, on a node that no operator has named. Another node will do as well.
fn unfinished_copy(volume: &VolumeRecord) -> Option<NodeId> {
    let wish = volume.wish.as_ref().filter(|wish| volume.replicas.len() <= wish.copies)?;
    let new = volume.replicas.iter().filter(|replica| replica.last_member.is_none());
    new.map(|replica| replica.node).find(|node| volume.member(*node).is_none() && !wish.nodes.contains(node))
}

/// A drained node is expected back, unless it was emptied.
fn is_expected_back(state: &ClusterState, node: NodeId) -> bool {
    !state.does_full_part(node) && !state.jobs.emptied.contains(&node)
}

/// The pool in which the cluster puts a new replica of a volume. A pool into which an operator has moved one of its
/// replicas comes after the wished one.
pub(super) fn pool_for<'s>(
    state: &'s ClusterState,
    volume: &'s VolumeRecord,
    purpose: Purpose,
) -> PoolChoice<'s> {
    let own = purpose.replaces().and_then(|node| state.pool_of(volume, node));
    let used =
        Vec::from_iter(own.into_iter().chain(volume.nodes().filter_map(|node| state.pool_of(volume, node))));
    match (volume.wish.as_ref().and_then(|wish| wish.pool.as_deref()), purpose) {
        _ if mutated(Mutation::L4) => PoolChoice::named_or_any(None),
        (Some(pool), _) => PoolChoice::Among([vec![pool], used].concat()),
        (None, Purpose::Move(_)) => PoolChoice::only(own),
        (None, Purpose::Missing) => PoolChoice::Like { needs_pool: !used.is_empty(), used },
        (None, _) => PoolChoice::Like { needs_pool: own.is_some(), used },
    }
}

impl Round<'_> {
    /// Takes the next step of a volume that differs from its wish, or notes what it waits for.
    pub(super) fn tend(&mut self, inspector: &Inspector<'_>, volume: &VolumeRecord) {
        let state = self.state;
        let replacement = state.replacement(volume);
        let is_wanted = replacement.is_some() && state.jobs.moving().next().is_some();
        let stand = if state.services.maintenance.is_some() && !is_wanted {
            Some(Stand::Held(Refusal::failed("maintenance mode is on").into()))
        } else if self.facts_of(volume).is_none() {
            Some(Stand::Acts(format!("volume {} is changing", volume.name)))
        } else if let Some(replacement) = replacement {
            Some(self.finish(volume, replacement))
        } else {
            self.mend(inspector, volume)
        };
        let Some(stand) = stand else { return };
        let is_held = matches!(stand, Stand::Held(_));
        if !(is_held && mutated(Mutation::L6)) {
            let blocks_rebuild = is_held && self.lost(volume).next().is_some();
            let text = match stand {
                Stand::Awaits(node) => {
                    let name = state.node_label(node);
                    let or = if replacement.is_some() || self.restore_after(volume).is_none() {
                        String::new()
                    } else if is_expected_back(state, node) && self.removal_of(node).is_none() {
                        format!(
                            "; it is not replaced while {name} is drained. If {name} is gone, type \
                             `blkrepl node undrain {name}`"
                        )
                    } else {
                        ", or the cluster replaces it after the restore-after time".into()
                    };
                    format!("the replica on {name} has to get in sync{or}")
                }
                _ => self.words(volume, &stand),
            };
            self.decision.waits.insert(volume.id, Wait { text, blocks_rebuild });
        }
        if replacement.is_some() || matches!(stand, Stand::Acts(_)) {
            self.stands.insert(volume.id, stand);
        }
    }

    fn restore_after(&self, volume: &VolumeRecord) -> Option<Duration> {
        self.state.pools.rebuilds.get(&volume.id).map(|rebuild| Duration::from_secs(rebuild.after_s))
    }

    /// The removal of a node that a job is working on.
    pub(super) fn removal_of(&self, node: NodeId) -> Option<&Removal> {
        self.state.jobs.removals().map(|(_, removal)| removal).find(|removal| removal.node == node)
    }

    /// True if a replica has been out of sync and without progress for `limit`.
    fn is_overdue(&self, volume: &VolumeRecord, node: NodeId, limit: Duration) -> bool {
        let is_starting = volume.is_first_copy(node)
            && matches!(self.condition(volume, node), Some(Condition::Behind { .. }));
        let limit = if is_starting { limit.max(START_TIMEOUT) } else { limit };
        volume.member(node).is_none()
            && self.memory.stall(volume.id, node).is_some_and(|stall| stall >= limit)
    }

    /// The replicas that count as lost [L3]. A job that removes a node sees to its replicas, as long as it can.
    fn lost<'v>(&'v self, volume: &'v VolumeRecord) -> impl Iterator<Item = NodeId> + 'v {
        let state = self.state;
        volume.nodes().filter(move |&node| {
            self.restore_after(volume).is_some_and(|after| self.is_overdue(volume, node, after))
                && !is_expected_back(state, node)
                && !state.jobs.removals().any(|(job, it)| it.node == node && job.progress.obstacle.is_none())
        })
    }

    fn well(&self, volume: &VolumeRecord, without: &[NodeId]) -> usize {
        volume.nodes().filter(|node| !without.contains(node) && self.is_well(volume, *node)).count()
    }

    /// True if the copies in sync are enough without the one on `node` [L1].
    fn may_lose(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        let needed = self.state.wish(volume).copies.min(volume.replicas.len() - 1);
        self.well(volume, &[node]) >= needed || mutated(Mutation::L1)
    }

    /// Waits for the first replica that is neither in sync nor one of these.
    fn await_other(&self, volume: &VolumeRecord, than: &[NodeId]) -> Stand {
        match volume.nodes().find(|node| !than.contains(node) && !self.is_well(volume, *node)) {
            Some(node) => Stand::Awaits(node),
            None => Stand::Acts(format!("volume {} is changing", volume.name)),
        }
    }

    /// The next step of a volume in which no replica is being replaced.
    fn mend(&mut self, inspector: &Inspector<'_>, volume: &VolumeRecord) -> Option<Stand> {
        let copies = self.state.wish(volume).copies;
        let lost = Vec::from_iter(self.lost(volume));
        if let Some(&first) = lost.first() {
            // An operator may have added a replica in its place.
            return Some(if volume.replicas.len() - lost.len() < copies {
                self.add(volume, &Vec::from_iter(lost.into_iter().map(Purpose::Rebuild)))
            } else if self.well(volume, &[]) >= copies {
                self.remove(volume, first, false)
            } else {
                self.await_other(volume, &lost)
            });
        }
        if volume.replicas.len() < copies {
            let discarded = self.state.wish(volume).discarded;
            let waited = discarded.and_then(|node| self.memory.since_discard(volume.id, node, self.now));
            if waited
                .zip(self.restore_after(volume))
                .is_some_and(|(it, after)| it < after.min(OWN_CHOICE_TIMEOUT))
            {
                let text = "the cluster adds its missing copy within a minute, unless an operator does";
                return Some(Stand::Held(Obstacle { refusal: Refusal::failed(text), may_pass: true }));
            }
            return Some(self.add(volume, &[Purpose::Missing]));
        }
        let deleted = doomed(self.state).filter(|(id, _)| *id == volume.id);
        if let moves @ [_, ..] = &Vec::from_iter(deleted.map(|(_, node)| Purpose::Move(node)))[..] {
            return Some(self.add(volume, moves));
        }
        let is_bound = |node: &NodeId| {
            has_own_disk(self.state, self.facts, volume, *node)
                || self.state.node_of_writer(volume) == Some(*node)
        };
        if let Some(node) =
            unfinished_copy(volume).filter(|node| !is_bound(node) && self.removal_of(*node).is_none())
            && self.gives_up(volume, node)
        {
            return Some(self.add(volume, &[Purpose::Move(node)]));
        }
        let has_moves = self.state.jobs.moving().any(|job| !matches!(job.order.task, Task::Drain(_)));
        let moves =
            Vec::from_iter(inspector.crowded(volume).filter(|node| !is_bound(node)).map(Purpose::Move));
        if !moves.is_empty() {
            if has_moves || self.free_slots() == 0 {
                return Some(Stand::Held(
                    Refusal::failed("it reaches another zone after other moves").into(),
                ));
            }
            return Some(self.add(volume, &moves));
        }
        let out = volume.nodes().find(|node| volume.member(*node).is_none())?;
        Some(Stand::Awaits(out))
    }

    /// Adds a replica for the first purpose that finds a place. The replicas to replace may lie in different pools.
    fn add(&mut self, volume: &VolumeRecord, purposes: &[Purpose]) -> Stand {
        if let Some(obstacle) = self.pause_of(volume) {
            return Stand::Held(obstacle);
        }
        if !self.facts_of(volume).is_some_and(|facts| facts.is_served) {
            return Stand::Held(Obstacle { refusal: Refusal::failed("no node serves it"), may_pass: true });
        }
        let mut first = None;
        for &purpose in purposes {
            match self.add_for(volume, purpose) {
                Stand::Held(obstacle) => first = first.or(Some(obstacle)),
                stand => return stand,
            }
        }
        let obstacle = first.unwrap_or_else(|| Refusal::failed("no replica is due").into());
        self.memory.fail(Subject::Volume(volume.id), obstacle.clone(), self.now);
        Stand::Held(obstacle)
    }

    /// Adds a replica in the best place.
    pub(super) fn add_for(&mut self, volume: &VolumeRecord, purpose: Purpose) -> Stand {
        let state = self.state;
        let wish = state.wish(volume);
        let leaving = purpose.replaces();
        let pool = pool_for(state, volume, purpose);
        let size = Size::of(volume, self.facts);
        let mut failures = self.memory.failures(volume.id, self.now);
        let shunned = match purpose {
            Purpose::Missing => wish.shunned(),
            Purpose::Move(from) if self.removal_of(from).is_some() => wish.discarded,
            _ => None,
        };
        if let Some(node) = shunned {
            failures.entry(node).or_default().bar = Some(Refusal::failed(format!(
                "an operator has removed the replica on {}; `blkrepl volume set {} --copies {}` allows that node again",
                state.node_label(node),
                volume.name,
                wish.copies
            )));
        }
        let demand = Demand::of_cluster(size, pool, volume.nodes(), leaving, failures);
        // Outside a job, a sound replica in sync moves only to a better zone.
        let crowded = leaving.filter(|node| {
            matches!(purpose, Purpose::Move(_))
                && self.removal_of(*node).is_none()
                && volume.member(*node).is_some()
                && !state.has_lost_file(volume.id, *node)
        });
        let looks = Stand::Acts(format!("volume {} looks for a place", volume.name));
        if !self.may_step(volume) {
            return looks;
        }
        let Some(ledger) = self.ledger() else { return looks };
        let mut choice = place(ledger, &demand);
        let mates = |node| state.zone_mates(node, demand.staying.iter().copied());
        choice.places.retain(|(node, _)| crowded.is_none_or(|from| mates(*node) < mates(from)));
        let Some((node, pool)) = choice.places.pop() else {
            let what = match purpose {
                Purpose::Rebuild(lost) => {
                    format!(
                        "the replica on {} is lost, and no other data node can take one",
                        state.node_label(lost)
                    )
                }
                _ if crowded.is_some() => "no node of another zone can take a replica".into(),
                _ => "no other data node can take a replica".into(),
            };
            return Stand::Held(Refusal::failed(what + &reasons(&choice.unfit)).into());
        };
        ledger.book(node, pool.as_deref(), size);
        self.take(
            volume,
            Step::Add(Addition { volume: volume.id, node, pool, disk: None, as_file: false, purpose }),
        )
    }

    /// The next step of a replacement.
    fn finish(&mut self, volume: &VolumeRecord, replacement: Replacement) -> Stand {
        let Replacement { from, to, is_rebuild } = replacement;
        let copies = self.state.wish(volume).copies;
        let discards =
            self.removal_of(from).is_some_and(|removal| removal.is_lost || removal.discards_differing);
        let is_needless = is_rebuild && self.well(volume, &[to]) >= copies;
        if self.is_unwanted(volume, replacement) {
            return self.remove(volume, to, true);
        }
        if volume.member(to).is_none() {
            if is_needless
                || is_rebuild && self.is_well(volume, from)
                || self.misses_heir(volume, replacement)
            {
                return self.remove(volume, to, true);
            }
            return self.await_new(volume, replacement);
        }
        if !self.is_well(volume, to) {
            return Stand::Awaits(to);
        }
        let is_primary = volume.primary.is_some_and(|primary| primary.node == to);
        if is_needless && !is_primary {
            return self.remove(volume, to, false);
        }
        let lost = Vec::from_iter(self.lost(volume).filter(|node| *node != from));
        if volume.member(from).is_none() {
            // The replica that an operator has added meanwhile is to stay, if it gets in sync.
            if is_rebuild && !is_needless && volume.replicas.len() - 2 - lost.len() >= copies {
                return self.await_other(volume, &[&[from], &lost[..]].concat());
            }
            return self.remove(volume, from, discards);
        }
        if self.may_lose(volume, from) {
            return self.remove(volume, from, discards);
        }
        // The job that empties a dead node cannot begin its own move before this one has ended.
        let is_given_up = |node: &NodeId| {
            *node != from
                && volume.member(*node).is_none()
                && self.state.jobs.emptied.contains(node)
                && self.condition(volume, *node).is_some_and(Condition::is_down)
        };
        match lost.first().copied().or_else(|| volume.nodes().find(is_given_up)) {
            // Below this level, the removal of a third replica would not end the rebuild.
            _ if is_rebuild && self.state.level < Level::JOBS => self.remove(volume, to, false),
            // The new replica stands in for that one.
            Some(lost) => self.remove(volume, lost, false),
            None => self.await_other(volume, &[from]),
        }
    }

    /// True if a move can be given up, and an operator has called it off, or it would leave the volume only on drained
    /// nodes. The node of the new replica was then drained after the move had begun, and its operator takes it to be
    /// safe to stop. A node that a command has named is what was asked for.
    fn is_unwanted(&self, volume: &VolumeRecord, Replacement { from, to, is_rebuild }: Replacement) -> bool {
        let state = self.state;
        let is_called_off =
            volume.relocation.is_some_and(|it| it.is_called_off && !state.has_to_move(volume, from));
        let is_named = self.removal_of(from).is_some_and(|removal| removal.heir.is_some());
        let would_strand =
            !is_named && volume.nodes().all(|node| node == from || !state.does_full_part(node));
        !is_rebuild
            && (is_called_off || would_strand)
            && self.is_well(volume, from)
            && (volume.member(to).is_none() || self.may_lose(volume, to))
            && volume.primary.is_some_and(|primary| primary.node != to)
    }

    /// True if an operator has named another node for the replica, after its copy had begun. A rebuild goes on while
    /// its node answers, because the volume lacks a copy meanwhile. So does the move of a job that empties the
    /// replica's place, because that job would begin the move again.
    fn misses_heir(&self, volume: &VolumeRecord, Replacement { from, to, is_rebuild }: Replacement) -> bool {
        let heir = self.removal_of(from).and_then(|removal| removal.heir.as_ref());
        let mut tasks = self.state.jobs.moving().map(|job| &job.order.task);
        let pool = self.state.pool_of(volume, from);
        heir.is_some_and(|heir| volume.replica(heir.node).is_none())
            && !tasks.any(|task| !matches!(task, Task::Remove(_)) && task.empties(from, pool))
            && (!is_rebuild || self.condition(volume, to) == Some(&Condition::Away))
    }

    /// Waits for the new replica of a replacement, or gives it up and remembers its node.
    fn await_new(&mut self, volume: &VolumeRecord, Replacement { from, to, .. }: Replacement) -> Stand {
        // The operator has chosen that node, so there is no other to try.
        if self.removal_of(from).and_then(|removal| removal.heir.as_ref()).is_some_and(|heir| heir.node == to)
        {
            return self.await_named(volume, to);
        }
        if self.gives_up(volume, to) { self.remove(volume, to, true) } else { Stand::Awaits(to) }
    }

    /// True if the copy to a node has failed or makes no progress, which is then held against that node. Also true if
    /// the node is away, and an operator has drained it.
    fn gives_up(&mut self, volume: &VolumeRecord, to: NodeId) -> bool {
        let failure = match self.condition(volume, to) {
            Some(Condition::Away) if !self.state.does_full_part(to) => return true,
            Some(Condition::Failed(why)) => Some(why),
            _ => None,
        };
        let timeout = self.restore_after(volume).unwrap_or(PROGRESS_TIMEOUT);
        let timeout = if failure.is_some() { timeout.min(FAILURE_TIMEOUT) } else { timeout };
        if !self.is_overdue(volume, to, timeout) {
            return false;
        }
        let why = failure.map_or_else(|| "has made no progress".into(), |why| format!("has failed: {why}"));
        let text = format!("the copy of {} to {} {why}", volume.name, self.state.node_label(to));
        self.memory.blame(volume.id, to, Refusal::failed(text).into(), self.now);
        true
    }

    /// Waits for a new replica on a node that an operator has named.
    pub(super) fn await_named(&self, volume: &VolumeRecord, node: NodeId) -> Stand {
        let Some(Condition::Failed(why)) = self.condition(volume, node) else { return Stand::Awaits(node) };
        let text = format!(
            "the replica of {} on {} cannot be used: {why}",
            volume.name,
            self.state.node_label(node)
        );
        Stand::Held(Refusal::failed(text).into())
    }
}
