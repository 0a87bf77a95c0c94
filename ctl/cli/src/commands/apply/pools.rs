//! Plans the steps for the tables `[pool.NAME]`, and says where a new replica will lie.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::NodeKind;
use blkrepl_api::request::{PoolAdd, PoolRemove, PoolSet};
use blkrepl_api::size::bytes;
use blkrepl_cluster::Level;
use blkrepl_cluster::pools::Backing;

use super::draft::Draft;
use super::step::Step;
use crate::commands::cluster_file::Volume;

/// Gives the nodes their new pools.
pub(super) fn add(draft: &mut Draft<'_>) {
    let now = &draft.present.setup.pools;
    for (pool, nodes) in now {
        for (node, backing) in nodes {
            let _valid = draft.model.add_pool(pool, node, backing);
            let is_named = draft.wanted.pools.get(pool).is_some_and(|nodes| nodes.contains_key(node));
            if !is_named && draft.options.deletes {
                continue;
            }
            draft.plan.report.kept.extend((!is_named).then(|| format!("pool {pool} of {node}")));
            draft.target.pools.entry(pool.clone()).or_default().insert(node.clone(), backing.clone());
        }
    }
    for (pool, nodes) in &draft.wanted.pools {
        for (node, backing) in nodes {
            if now.get(pool).and_then(|nodes| nodes.get(node)) == Some(backing) {
                continue;
            }
            let path = ["pool", pool, node];
            draft.need_data_node(&path, node);
            if let Err(why) = draft.model.add_pool(pool, node, backing) {
                draft.places.wrong(&path, why);
            }
            draft.target.pools.entry(pool.clone()).or_default().insert(node.clone(), backing.clone());
            if draft.options.is_dry_run {
                draft.plan.report.remark(
                    "pool",
                    pool,
                    format!("only the real run looks for {backing} on {node}"),
                );
            }
            let (dir, lvm) = match backing {
                Backing::Dir(dir) => (Some(dir.clone()), None),
                Backing::Lvm { .. } => (None, Some(backing.to_string())),
            };
            draft.step(Step::Change(
                PoolAdd { pool: pool.clone(), nodes: vec![node.clone()], dir, lvm, replaced: false }.into(),
            ));
        }
    }
    limit(draft);
}

/// Gives the pools that the file names their limits.
fn limit(draft: &mut Draft<'_>) {
    for pool in draft.target.pools.keys().cloned().collect::<Vec<_>>() {
        let old = draft.present.setup.pool_limits.get(&pool).copied().unwrap_or_default();
        let named = draft.wanted.pools.get(&pool).map(|_| draft.wanted.pool_limits.get(&pool).copied());
        let new = named.map_or(old, Option::unwrap_or_default);
        draft.target.pool_limits.extend((!new.is_default()).then(|| (pool.clone(), new)));
        if new != old {
            if draft.present.status.feature_level < Level::SPECS.into() {
                draft.places.wrong(&["pool", &pool], "limits work only once all nodes run this release");
            }
            let overbook_percent = Some(new.overbook_percent);
            let warn_percent = Some(new.warn_percent);
            draft.step(Step::Change(PoolSet { pool, overbook_percent, warn_percent }.into()));
        }
    }
}

/// Notes a mistake if a pool was emptied on all its nodes. No copy of a volume that is bound to it could be rebuilt.
pub(super) fn check_not_emptied(draft: &mut Draft<'_>, volume: &str, pool: &str) {
    let all = draft.present.status.nodes.iter().flat_map(|node| &node.storage);
    let mut own = all.filter(|storage| storage.pool.as_deref() == Some(pool)).peekable();
    if own.peek().is_some() && own.all(|storage| storage.emptied) {
        let why = format!("pool {pool} was emptied; name another pool, or repeat its `blkrepl pool add`");
        draft.places.wrong(&["volume", volume, "pool"], why);
    }
}

/// Refuses a file whose volumes would overbook a pool that exists.
pub(super) fn check_booking(draft: &mut Draft<'_>) {
    // For each pool with a limit: what each of its nodes has left.
    let mut left = BTreeMap::<&String, Vec<u64>>::new();
    for node in &draft.present.status.nodes {
        for (pool, room) in node.storage.iter().filter_map(|storage| storage.pool.as_ref().zip(storage.room))
        {
            let is_only = node.storage.iter().filter(|storage| storage.pool.is_some()).count() == 1;
            let lies_there = |(name, volume): &(&String, &Volume)| {
                let is_new = !draft.present.setup.volumes.contains_key(*name) && volume.copies.is_none();
                (volume.replicas.contains(&node.name) || is_new && volume.replicas.is_empty())
                    && volume.place(&node.name).map_or(is_new && is_only, |place| place == pool)
            };
            let [before, after] = [&draft.present.setup.volumes, &draft.target.volumes].map(|volumes| {
                volumes
                    .iter()
                    .filter(lies_there)
                    .fold(0, |sum: u64, (_, volume)| sum.saturating_add(volume.size))
            });
            let most =
                draft.target.pool_limits.get(pool).and_then(|limits| limits.most_booked(room.size_bytes));
            if let Some(most) = most {
                left.entry(pool).or_default().push(most.saturating_sub(after));
            }
            if let Some(most) = most.filter(|most| after > before.max(*most)) {
                let name = &node.name;
                let after = bytes(after);
                let most = bytes(most);
                let why = format!("its volumes on {name} would add up to {after}, and its limit is {most}");
                draft.places.wrong(&["pool", pool], why);
            }
        }
    }
    for (pool, left) in left {
        if draft.target.pools.get(pool).is_some_and(|nodes| nodes.len() == left.len()) {
            check_copies(draft, pool, &left);
        }
    }
}

/// Refuses new `copies` that no choice of nodes can fit into a pool, whose nodes have these bytes `left`.
fn check_copies(draft: &mut Draft<'_>, pool: &String, left: &[u64]) {
    let is_only = draft.target.pools.len() == 1
        && draft.present.status.nodes.iter().filter(|node| node.kind == NodeKind::Data).count() == left.len();
    let more = draft.target.volumes.iter().filter_map(|(name, volume)| {
        let wished = draft.wishes.get(name.as_str()).map_or(0, |wish| wish.copies);
        let has = draft.present.setup.volumes.get(name).map_or(0, |old| old.replicas.len());
        let more = usize::from(draft.wanted.volumes.get(name)?.copies?).saturating_sub(wished.max(has));
        let lies_there = volume.pool.as_ref().map_or(is_only, |own| own == pool);
        (lies_there && more > 0).then_some((volume.size, more as u64))
    });
    let mut volumes = Vec::from_iter(more);
    volumes.sort_unstable_by(|a, b| b.cmp(a));
    let sum = |numbers: &mut dyn Iterator<Item = u64>| numbers.fold(0, u64::saturating_add);
    let needed = sum(&mut volumes.iter().map(|(size, copies)| size.saturating_mul(*copies)));
    let room = sum(&mut left.iter().copied());
    // The copies that have at least a volume's size need as many gaps of that size.
    let mut count = 0;
    let lacks_gaps = volumes.iter().any(|(size, copies)| {
        count += copies;
        count > sum(&mut left.iter().map(|bytes| bytes / (*size).max(1)))
    });
    if needed > room || lacks_gaps {
        let [needed, room] = [needed, room].map(bytes);
        let pieces = if lacks_gaps { ", in pieces that are too small" } else { "" };
        let why = format!("its new copies add up to {needed}, and its limit leaves {room}{pieces}");
        draft.places.wrong(&["pool", pool], why);
    }
}

/// Takes the pools away that the target lacks.
pub(super) fn remove(draft: &mut Draft<'_>) {
    for (pool, nodes) in &draft.present.setup.pools {
        for node in nodes.keys() {
            if has(draft, node, pool) {
                continue;
            }
            let lies_there =
                |volume: &Volume| volume.replicas.contains(node) && volume.place(node) == Some(pool);
            for (name, _) in draft.target.volumes.iter().filter(|(_, volume)| lies_there(volume)) {
                let why = format!(
                    "its replica on {node} lies in pool {pool}; add that to the file as [pool.{pool}]"
                );
                draft.places.wrong(&["volume", name], why);
            }
            draft.step(Step::Change(PoolRemove { pool: pool.clone(), nodes: vec![node.clone()] }.into()));
        }
    }
}

fn has(draft: &Draft<'_>, node: &str, pool: &str) -> bool {
    draft.target.pools.get(pool).is_some_and(|nodes| nodes.contains_key(node))
}

fn is_emptied(draft: &Draft<'_>, node: &str, pool: &str) -> bool {
    let nodes = draft.present.status.nodes.iter().filter(|it| it.name == node);
    nodes.flat_map(|it| &it.storage).any(|it| it.emptied && it.pool.as_deref() == Some(pool))
}

/// The pools of a node. A pool that is to be deleted counts, too: it goes only in the last step.
fn pools_of<'d>(draft: &'d Draft<'_>, node: &str) -> BTreeSet<&'d String> {
    let all = draft.target.pools.iter().chain(&draft.present.setup.pools);
    all.filter(|(_, nodes)| nodes.contains_key(node)).map(|(pool, _)| pool).collect()
}

/// The only pool of a node, or the only one that was not emptied.
fn only_pool<'d>(draft: &'d Draft<'_>, node: &str) -> Option<&'d String> {
    let mut own = pools_of(draft, node);
    if own.len() > 1 {
        own.retain(|pool| !is_emptied(draft, node, pool));
    }
    if own.len() == 1 { own.pop_first() } else { None }
}

/// True if a node takes a replica of a new volume only if that volume names its pool.
pub(super) fn has_choice(draft: &Draft<'_>, node: &str) -> bool {
    !pools_of(draft, node).is_empty() && only_pool(draft, node).is_none()
}

/// The pool or disk in which `node` makes its new replica of the volume `name`; `None` if the node has no pool. `used`
/// are the places of the other replicas.
pub(super) fn place(
    draft: &mut Draft<'_>,
    name: &str,
    volume: &Volume,
    node: &str,
    used: &[&String],
) -> Option<String> {
    if let Some(place) = volume.place(node) {
        if !place.starts_with('/') && !has(draft, node, place) {
            let key = if volume.storage.contains_key(node) { "storage" } else { "pool" };
            draft.places.wrong(&["volume", name, key], format!("the file gives {node} no pool {place}"));
        }
        if is_emptied(draft, node, place) {
            let why = format!(
                "pool {place} of {node} was emptied; name another pool, or repeat its `blkrepl pool add`"
            );
            draft.places.wrong(&["volume", name], why);
        }
        return Some(place.clone());
    }
    let own = pools_of(draft, node);
    let chosen = own.iter().find(|pool| used.contains(pool)).copied().or(only_pool(draft, node)).cloned();
    if chosen.is_none() && !own.is_empty() {
        draft.places.wrong(&["volume", name], format!("{node} has several pools; choose one with `pool`"));
    }
    chosen
}
