//! `rebalance`, `node empty` and `pool empty`. Each request takes one step, and the caller repeats it until all is
//! done. A volume that is held up does not hold up the others; the command fails for it at the end.

use std::collections::BTreeSet;
use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::health::listed;
use blkrepl_api::request::{NodeEmpty, PoolEmpty, Rebalance};
use blkrepl_api::size::bytes;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::balance::{Place, Step, even_primaries};
use blkrepl_cluster::{ClusterOp, ClusterState, Duty, Level, NodeKind, VolumeRecord};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_membership::cluster::lookup::{check_level, find_node};
use blkrepl_membership::events::NewEvent;
use tokio::time::Instant;

use super::relocation;
use super::survey::Survey;
use crate::operations::Operations;
use crate::operations::volume::{batch, replicas};

/// So many replicas begin to move together. The next ones are planned when these have arrived.
const ROUND_MAX: usize = 16;

/// One step of a command.
struct Round<'a> {
    ops: &'a Arc<Operations>,
    is_dry: bool,
    /// Why volumes are held up.
    held: Vec<Refusal>,
}

impl<'a> Round<'a> {
    fn new(ops: &'a Arc<Operations>, is_dry: bool) -> Result<Self, Refusal> {
        check_level(&ops.state(), Level::FLEET, "move replicas")?;
        Ok(Self { ops, is_dry, held: Vec::new() })
    }

    /// The progress to report, if any of these jobs has made some.
    fn progress(&mut self, results: Vec<Result<Done, Refusal>>) -> Option<Done> {
        let (done, held): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
        self.held.extend(held.into_iter().filter_map(Result::err));
        batch::sum_up(done).ok().flatten().map(Done::going)
    }

    /// Advances the moves that are under way.
    async fn advance(&mut self) -> Option<Done> {
        let state = self.ops.state();
        let moving = Vec::from_iter(state.volumes.values().filter(|it| it.relocation.is_some()));
        if moving.is_empty() || self.is_dry {
            return None;
        }
        self.progress(relocation::advance(self.ops, &moving).await)
    }

    /// Begins the next round of a plan.
    async fn begin(&mut self, state: &Arc<ClusterState>, mut steps: Vec<Step>) -> Option<Done> {
        let mut volumes = BTreeSet::new();
        let begun = Instant::now();
        steps.retain(|step| volumes.insert(step.volume) && state.volumes[&step.volume].relocation.is_none());
        for round in steps.chunks(ROUND_MAX) {
            let job = |step: &Step| relocation::begin(Arc::clone(self.ops), Arc::clone(state), step.clone());
            let results = batch::run(begun, round.iter().map(job).collect()).await;
            if let Some(done) = self.progress(results) {
                return Some(done);
            }
        }
        // Another command may have begun a move meanwhile.
        if self.ops.state().volumes.values().any(|it| it.relocation.is_some()) {
            self.advance().await
        } else {
            None
        }
    }

    fn end(self, mut text: String) -> Result<Done, Refusal> {
        let state = self.ops.state();
        let zones = |it: &VolumeRecord| {
            BTreeSet::from_iter(it.replicas.iter().map(|one| state.zone_of(one.node))).len()
        };
        let narrow = Vec::from_iter(
            state.volumes.values().filter(|it| it.replicas.len() > 1 && zones(it) == 1).map(|it| &it.name),
        );
        if !self.is_dry && !narrow.is_empty() && !state.nodes_by_zone().is_empty() {
            text += &format!(
                "\nin one zone: {}. To spread them, `blkrepl rebalance` needs a data node in another zone that has \
                 their pool and room, and is not drained",
                listed(&narrow)
            );
        }
        self.held.into_iter().next().map_or_else(|| Ok(Done::of_cluster(text)), Err)
    }
}

/// The answer of a dry run.
fn would(state: &ClusterState, steps: &[Step], primaries: &[(VolumeId, NodeId)]) -> String {
    let size = steps
        .iter()
        .fold(0, |sum: u64, step| sum.saturating_add(state.volumes[&step.volume].geometry.size()));
    let primary = |(id, to): &(VolumeId, NodeId)| {
        format!("the primary of {} to {}", state.volumes[id].name, state.node_label(*to))
    };
    let moves =
        steps.iter().map(|step| relocation::describe(state, step)).chain(primaries.iter().map(primary));
    let sum = format!("replicas to move: {}, with up to {}", steps.len(), bytes(size));
    Vec::from_iter(moves.map(|what| format!("would move {what}")).chain([sum])).join("\n")
}

pub(crate) async fn rebalance(ops: &Arc<Operations>, request: &Rebalance) -> Result<Done, Refusal> {
    let mut round = Round::new(ops, request.dry_run)?;
    let only_primaries = request.primaries;
    if !only_primaries && let Some(progress) = round.advance().await {
        return Ok(progress);
    }
    let survey = Survey::now(ops).await;
    let state = Arc::clone(&survey.state);
    survey.check_answered(None)?;
    let is_dry = round.is_dry;
    let (steps, primaries) = survey
        .plan(move |mut layout| {
            let now = even_primaries(&layout);
            if !only_primaries {
                layout.even_out();
            }
            let primaries = if is_dry { even_primaries(&layout) } else { now };
            (layout.steps, primaries)
        })
        .await;
    let left = Vec::from_iter(state.volumes.values().filter(|it| !state.is_settled(it)).map(|it| &it.name));
    let left = if left.is_empty() {
        String::new()
    } else {
        format!("\nleft out, because demoted or not in sync: {}", listed(&left))
    };
    if is_dry {
        return round.end(would(&state, &steps, &primaries) + &left);
    }
    if let Some(progress) = round.begin(&state, steps).await {
        return Ok(progress);
    }
    let job = |(id, to)| {
        let ops = Arc::clone(ops);
        let record = state.volumes[&id].clone();
        record.primary.map(|primary| async move { replicas::hand_over(&ops, &record, primary, to).await })
    };
    let moved = batch::run(Instant::now(), primaries.into_iter().filter_map(job).collect()).await;
    // Stop at a failure: the other moves of its chain could go back and forth.
    match batch::sum_up(moved)? {
        Some(progress) => Ok(progress.going()),
        None => round.end(format!("no further move makes the nodes more even{left}")),
    }
}

pub(crate) async fn empty_node(ops: &Arc<Operations>, request: &NodeEmpty) -> Result<Done, Refusal> {
    let NodeEmpty { node: name, into, dry_run } = request;
    let round = Round::new(ops, *dry_run)?;
    let node = find_node(&ops.state(), name)?;
    let text = format!("{name} has no replica, and gets none until `blkrepl node undrain {name}`");
    empty(round, move |place| place.0 == node, into.clone(), Some(node), text).await
}

pub(crate) async fn empty_pool(ops: &Arc<Operations>, request: &PoolEmpty) -> Result<Done, Refusal> {
    let PoolEmpty { pool, nodes: names, into, dry_run } = request.clone();
    let state = ops.state();
    let round = Round::new(ops, dry_run)?;
    let nodes = names.iter().map(|name| find_node(&state, name.trim())).collect::<Result<Vec<_>, _>>()?;
    check_pool(&state, &pool, None)?;
    nodes.iter().try_for_each(|node| check_pool(&state, &pool, Some(*node)))?;
    if nodes.is_empty() && into.as_ref().is_none_or(|into| *into == pool) {
        return Err(Refusal::invalid("name another pool with --into, or the nodes to empty with --on"));
    }
    let on = if names.is_empty() { String::new() } else { format!(" --on {}", names.join(",")) };
    let text = format!("the replicas have moved; `blkrepl pool remove {pool}{on}` keeps new ones out");
    let goes =
        move |(node, its): &Place| its.as_ref() == Some(&pool) && (nodes.is_empty() || nodes.contains(node));
    empty(round, goes, into, None, text).await
}

/// Fails unless this node, or else any node, has the pool.
fn check_pool(state: &ClusterState, pool: &str, node: Option<NodeId>) -> Result<(), Refusal> {
    let mut all = state.pools.by_node.iter();
    if all.any(|(of, pools)| node.is_none_or(|node| node == *of) && pools.contains_key(pool)) {
        return Ok(());
    }
    let who = node.map_or_else(|| "the cluster".into(), |node| state.node_label(node));
    Err(RefusalKind::NotFound.with(format!("{who} has no pool {pool}; see `blkrepl pool list`")))
}

/// Moves the replicas out of the places that `goes` selects, if all of them find a place. `drains` gets no new ones.
async fn empty(
    mut round: Round<'_>,
    goes: impl Fn(&Place) -> bool + Send + 'static,
    into: Option<String>,
    drains: Option<NodeId>,
    text: String,
) -> Result<Done, Refusal> {
    into.iter().try_for_each(|pool| check_pool(&round.ops.state(), pool, None))?;
    if let Some(progress) = round.advance().await {
        return Ok(progress);
    }
    let survey = Survey::now(round.ops).await;
    let pool = into.clone();
    let state = Arc::clone(&survey.state);
    survey.check_answered(drains)?;
    let (stuck, steps) =
        survey.plan(move |mut layout| (layout.empty(goes, pool.as_deref()), layout.steps)).await;
    if let Some((first, (_, own))) = stuck.first() {
        let names = Vec::from_iter(BTreeSet::from_iter(stuck.iter().map(|(id, _)| &state.volumes[id].name)));
        let place = into.as_ref().or(own.as_ref()).map_or("no pools".into(), |pool| format!("a pool {pool}"));
        let nodes = state.nodes.values().filter(|node| node.kind == NodeKind::Data).count();
        let other = if state.volumes[first].replicas.len() < nodes {
            "name another pool with --into"
        } else {
            "do with a copy less for a while: `volume remove-replica`, then `volume add-replica`"
        };
        return Err(RefusalKind::NoRoom.with(format!(
            "no node can take a replica of {}. That needs a running data node with {place} and with room, which is \
             not drained and has no replica of the volume. Add one, or {other}",
            listed(&names)
        )));
    }
    if round.is_dry {
        return round.end(would(&state, &steps, &[]));
    }
    if let Some(node) = drains.filter(|node| state.does_full_part(*node)) {
        round.ops.cluster.submit(ClusterOp::SetDuty { node, duty: Some(Duty::Drained) }).await?;
        let text = format!("{} is drained", state.node_label(node));
        round.ops.events.record(None, NewEvent::new(EventKind::NodeDrained, text.clone()));
        return Ok(Done::of_cluster(text).going());
    }
    round.begin(&state, steps).await.map_or_else(|| round.end(text), Ok)
}
