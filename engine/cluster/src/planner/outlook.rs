//! The whole plan of a job that moves replicas. A dry run prints it, and the job follows it [L7].

use std::collections::BTreeSet;
use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{NodeId, VolumeId};

use super::facts::{Facts, Rooms};
use super::layout::{Homeless, Layout, Move, has_own_disk, may_share_zone};
use super::ledger::Ledger;
use super::memory::{Memory, Subject};
use super::place::reasons;
use super::primaries::even_primaries;
use super::repair::Inspector;
use crate::listing::listed;
use crate::refusal::{Refusal, RefusalKind};
use crate::state::jobs::Task;
use crate::state::{ClusterState, NodeKind, VolumeRecord};

/// What a job would do, if nothing came in between.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The moves of replicas, in order.
    pub moves: Vec<Move>,
    /// The volumes that get another primary afterwards, with its node.
    pub primaries: Vec<(VolumeId, NodeId)>,
    /// Why some replicas find no place.
    pub obstacle: Option<Refusal>,
    /// What is not as it should be in the end.
    pub warnings: Vec<String>,
}

/// The plan of a task that empties or rebalances. `facts` has to cover all volumes.
///
/// # Errors
/// A data node does not answer.
pub fn foresee(state: &ClusterState, task: &Task, facts: &Facts, rooms: &Rooms) -> Result<Outlook, Refusal> {
    Outlook::of(&state.with_job(task.clone()), task, facts, rooms, &Memory::default(), Duration::ZERO)
}

impl Outlook {
    pub(super) fn of(
        state: &ClusterState,
        task: &Task,
        facts: &Facts,
        rooms: &Rooms,
        memory: &Memory,
        now: Duration,
    ) -> Result<Self, Refusal> {
        check_answered(state, rooms)?;
        let mut layout = Layout::new(Ledger::with_copies(state, rooms, facts), facts, memory, now);
        let held = state.volumes.keys().filter(|id| memory.pause(Subject::Volume(**id), now).is_some());
        layout.spared.extend(held);
        let mut outlook = Self::default();
        match task {
            Task::EmptyNode { into, .. } | Task::EmptyPool { into, .. } => {
                let homeless = layout.empty(|node, pool| task.empties(node, pool), into.as_deref());
                outlook.obstacle = no_place(state, &homeless, into.as_deref());
                outlook.warnings.extend(into.as_deref().and_then(|into| in_two_pools(&layout, into)));
            }
            Task::Rebalance { only_primaries } => outlook.rebalance(&mut layout, *only_primaries),
            Task::Drain(_) | Task::Remove(_) | Task::Clone(_) | Task::Import(_) => {}
        }
        let zones = |volume: &VolumeRecord| -> BTreeSet<&str> {
            if mutated(Mutation::L7) {
                return volume.nodes().map(|node| state.zone_of(node)).collect();
            }
            layout.nodes_of(volume.id).map(|node| state.zone_of(node)).collect()
        };
        let is_narrow = |volume: &&VolumeRecord| {
            layout.nodes_of(volume.id).count() > 1
                && zones(volume).len() == 1
                && !may_share_zone(state, volume)
        };
        let is_fixed =
            |volume: &&VolumeRecord| volume.nodes().all(|node| has_own_disk(state, facts, volume, node));
        let (fixed, narrow): (Vec<_>, Vec<_>) = state.volumes.values().filter(is_narrow).partition(is_fixed);
        let ways = [
            (
                narrow,
                "A rebalance spreads them if a data node in another zone has their pool and room, and is not drained",
            ),
            (
                fixed,
                "No rebalance moves them, because they have disks of their own; use `blkrepl volume add-replica` and \
                 `remove-replica`",
            ),
        ];
        let has_zones = !state.nodes_by_zone().is_empty();
        for (volumes, way) in ways.into_iter().filter(|(volumes, _)| has_zones && !volumes.is_empty()) {
            outlook.warnings.push(format!("in one zone: {}. {way}", names(volumes.into_iter())));
        }
        Ok(Self { moves: layout.moves, ..outlook })
    }

    fn rebalance(&mut self, layout: &mut Layout<'_>, only_primaries: bool) {
        let state = layout.state;
        let unsettled = || state.volumes.values().filter(|volume| !state.is_settled(volume));
        layout.spared.extend(unsettled().map(|volume| volume.id));
        // Another job moves these.
        let is_leaving = |volume: &&VolumeRecord| {
            volume.nodes().any(|node| {
                state.jobs.running().any(|job| job.order.task.empties(node, state.pool_of(volume, node)))
            })
        };
        layout.spared.extend(state.volumes.values().filter(is_leaving).map(|volume| volume.id));
        let left_out = names(unsettled());
        if !left_out.is_empty() {
            self.warnings.push(format!("left out, because demoted or not in sync: {left_out}"));
        }
        if !only_primaries {
            let place =
                |(node, pool): &(NodeId, String)| format!("pool {pool} of {}", state.node_label(*node));
            let emptied = Vec::from_iter(state.jobs.emptied_pools.iter().map(place));
            if !emptied.is_empty() {
                self.warnings.push(format!(
                    "left out until its `blkrepl pool add` is repeated, because emptied: {}",
                    listed(&emptied)
                ));
            }
            let unusable = layout.unusable();
            if !unusable.is_empty() {
                self.warnings.push(format!("some places get no replica from a pool{}", reasons(&unusable)));
            }
            let inspector = Inspector::new(state);
            let will_spread = |volume: &&VolumeRecord| {
                let mut crowded = inspector.crowded(volume);
                crowded.any(|node| layout.safer_place(volume, node, state.pool_of(volume, node)).is_some())
            };
            let crowded = names(state.volumes.values().filter(will_spread));
            if !crowded.is_empty() {
                self.warnings.push(format!(
                    "the cluster moves replicas of {crowded} to other zones by itself, so this plan may change; repeat \
                     the command when that is done"
                ));
            }
            layout.even_out();
            let outside = names(layout.outside_pools());
            if !outside.is_empty() {
                self.warnings.push(format!(
                    "not counted, because in the directory of a node that has pools: {outside}. `blkrepl node empty \
                     NODE --into POOL` moves them"
                ));
            }
            for [(fullest, high), (emptiest, low)] in layout.uneven() {
                let what = fullest
                    .1
                    .map_or("the nodes' directories stay".into(), |pool| format!("pool {pool} stays"));
                let [fullest, emptiest] = [fullest.0, emptiest.0].map(|node| state.node_label(node));
                self.warnings.push(format!(
                    "{what} uneven: volumes book {:.0}% on {fullest}, and {:.0}% on {emptiest}. The replicas on \
                     {fullest} are too large to move, would share a zone, or belong to a service or a writer there",
                    high * 100.0,
                    low * 100.0
                ));
            }
        }
        self.primaries = even_primaries(layout);
    }

    /// True if nothing is to move.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.moves.is_empty() && self.primaries.is_empty()
    }
}

fn names<'a>(volumes: impl Iterator<Item = &'a VolumeRecord>) -> String {
    listed(&Vec::from_iter(BTreeSet::from_iter(volumes.map(|volume| &volume.name))))
}

/// Fails if a node is silent. It may be away only for a moment, and be the best place.
fn check_answered(state: &ClusterState, rooms: &Rooms) -> Result<(), Refusal> {
    let data = state.nodes.values().filter(|node| node.kind == NodeKind::Data);
    let mut open =
        data.filter(|node| state.does_full_part(node.id) && state.check_open(node.id, None).is_ok());
    let Some(silent) = open.find(|node| !rooms.contains_key(&node.id)) else { return Ok(()) };
    let name = &silent.name;
    let text =
        format!("{name} does not answer; start it, or drain it to leave it out, and repeat the command");
    Err(RefusalKind::Unreachable.with(text))
}

/// Why replicas find no place. The advice is for the first of them, so it names only the volumes that are like it.
fn no_place(state: &ClusterState, homeless: &[Homeless], into: Option<&str>) -> Option<Refusal> {
    let first = homeless.first()?;
    let (alike, others): (Vec<_>, Vec<_>) = homeless
        .iter()
        .partition(|one| one.pool == first.pool && one.unfit.is_empty() == first.unfit.is_empty());
    let [alike, others] = [alike, others].map(|all| names(all.iter().map(|one| &state.volumes[&one.volume])));
    let place = first.pool.as_ref().map_or("no pools".into(), |pool| format!("a pool {pool}"));
    let way = if !first.unfit.is_empty() && into.is_none() {
        ", or name another pool with --into"
    } else if state.volumes[&first.volume].replicas.len() > 1 {
        ", or do with a copy less for a while: `volume remove-replica`, then `volume add-replica --pool POOL` there"
    } else {
        ""
    };
    let mut text = format!(
        "no node can take a replica of {alike}. That needs a running data node with {place} and with room, which is \
         not drained and has no replica of the volume. Add one{way}{}",
        reasons(&first.unfit)
    );
    if !others.is_empty() {
        text += &format!(". Also without a place: {others}");
    }
    Some(RefusalKind::NoRoom.with(text))
}

/// Warns of the volumes that end with replicas both in the pool `into` and in the pool of their wish.
fn in_two_pools(layout: &Layout<'_>, into: &str) -> Option<String> {
    let is_split = |volume: &&VolumeRecord| {
        let wished = volume.wish.as_ref().and_then(|wish| wish.pool.as_deref());
        wished.is_some_and(|pool| pool != into && layout.lies_in(volume.id, pool))
            && layout.lies_in(volume.id, into)
    };
    let split = names(layout.state.volumes.values().filter(is_split));
    (!split.is_empty()).then(|| {
        format!("partly in pool {into}, and partly in their own: {split}. A write waits for the slower pool")
    })
}
