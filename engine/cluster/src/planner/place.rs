//! Chooses the places of new replicas.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use blkrepl_core::types::NodeId;

use super::facts::Place;
use super::ledger::{Account, Ledger, Origin, Size};
use crate::refusal::{Refusal, RefusalKind};
use crate::state::NodeKind;

/// Two places have equal room if they differ by less than this part of their size.
const EQUAL_PART: u64 = 50;

/// Which pool a new replica lies in.
#[derive(Clone, Debug)]
pub enum PoolChoice<'a> {
    /// Only the pools with this name.
    Named(&'a str),
    /// Only the pools with these names, best first. There is at least one.
    Among(Vec<&'a str>),
    /// Only the directory of a node that has no pool.
    Directory,
    /// The pools with these names, best first, before any other.
    Like {
        /// The names.
        used: Vec<&'a str>,
        /// The directory of a node without a pool will not do.
        needs_pool: bool,
    },
}

impl<'a> PoolChoice<'a> {
    /// Only the pools with this name; without a name, only a directory.
    pub(super) fn only(pool: Option<&'a str>) -> Self {
        pool.map_or(Self::Directory, Self::Named)
    }

    /// Only the pools with this name; without a name, any place.
    #[must_use]
    pub fn named_or_any(pool: Option<&'a str>) -> Self {
        pool.map_or(Self::Like { used: Vec::new(), needs_pool: false }, Self::Named)
    }
}

/// How copies to a node have failed lately.
#[derive(Clone, Debug, Default)]
pub struct Failures {
    /// How often. The node comes after all that have failed less often.
    pub count: u32,
    /// While the node is not tried at all: the last failure.
    pub bar: Option<Refusal>,
}

/// The replicas that are wanted of one volume.
#[derive(Clone, Debug)]
pub struct Demand<'a> {
    /// How many.
    pub count: usize,
    /// The size of each.
    pub size: Size,
    /// Who wants them.
    pub origin: Origin,
    /// Their pool.
    pub pool: PoolChoice<'a>,
    /// The nodes of the replicas that stay.
    pub staying: Vec<NodeId>,
    /// The node of the replica that is replaced.
    pub leaving: Option<NodeId>,
    /// The node that gets the first one, if it can.
    pub near: Option<NodeId>,
    /// The nodes to which copies have failed.
    pub failures: BTreeMap<NodeId, Failures>,
}

impl<'a> Demand<'a> {
    /// The replicas of a volume that an operator creates.
    #[must_use]
    pub fn of_new_volume(count: usize, size: Size, pool: PoolChoice<'a>) -> Self {
        let failures = BTreeMap::new();
        Self {
            count,
            size,
            origin: Origin::Operator,
            pool,
            staying: Vec::new(),
            leaving: None,
            near: None,
            failures,
        }
    }

    /// One replica that the cluster adds by itself. The volume's replicas are on `nodes`, including a `leaving` one.
    pub(super) fn of_cluster(
        size: Size,
        pool: PoolChoice<'a>,
        nodes: impl Iterator<Item = NodeId>,
        leaving: Option<NodeId>,
        failures: BTreeMap<NodeId, Failures>,
    ) -> Self {
        let staying = nodes.filter(|node| Some(*node) != leaving).collect();
        Self { count: 1, size, origin: Origin::Cluster, pool, staying, leaving, near: None, failures }
    }
}

/// The answer to a [`Demand`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The places, which may be too few. The first is that of the primary, if the volume is new.
    pub places: Vec<Place>,
    /// If there are too few places: why each other data node cannot take a replica.
    pub unfit: Vec<Refusal>,
}

struct Candidate<'a> {
    node: NodeId,
    pool: Option<&'a str>,
    account: Account,
    /// It is nearly full, or was emptied.
    is_last_resort: bool,
    /// The whole volume does not fit into its free room, and no operator has allowed that.
    is_small: bool,
    /// The volume would take room that others were promised, and no operator has allowed that.
    is_promised: bool,
    /// The position of its pool among those that the volume uses, and how often copies to it have failed.
    demerit: (usize, u32),
}

/// Chooses places [L4]. A place that is nearly full or was emptied comes last. Otherwise it prefers, in this order:
///
/// 1. the volume's own pool;
/// 2. a node to which no copy has failed;
/// 3. a place whose free room holds the whole volume;
/// 4. a second zone;
/// 5. a place that the volume does not overbook;
/// 6. a zone with few of the volume's replicas;
/// 7. a pool to a directory;
/// 8. much room that is not promised;
/// 9. at equal room, a node with few replicas.
#[must_use]
pub fn place(ledger: &Ledger<'_>, demand: &Demand<'_>) -> Choice {
    let state = ledger.state;
    let is_free = |node: &NodeId| !demand.staying.contains(node) && demand.leaving != Some(*node);
    let free = || {
        state.nodes.values().filter(|node| node.kind == NodeKind::Data).map(|node| node.id).filter(is_free)
    };
    let mut fit = Vec::from_iter(free().filter_map(|node| candidate(ledger, demand, node).ok()));
    let mut taken = demand.staying.clone();
    let mut places = Vec::new();
    let mut shortages = Vec::new();
    while places.len() < demand.count
        && let Some(at) = best(ledger, demand, &fit, &taken)
    {
        let chosen = fit.remove(at);
        taken.push(chosen.node);
        shortages.push((chosen.is_last_resort, chosen.is_small, chosen.is_promised));
        places.push((chosen.node, chosen.pool.map(String::from)));
    }
    let primaries = |node: &NodeId| ledger.nodes.get(node).map_or(0, |load| load.primaries);
    let merit = |at: &usize| {
        let (is_last_resort, is_small, is_promised) = shortages[*at];
        let node = places[*at].0;
        (is_last_resort, demand.near != Some(node), is_small, is_promised, primaries(&node))
    };
    let first = (0..places.len()).min_by_key(merit);
    if let Some(first) = first {
        places[..=first].rotate_right(1);
    }
    let mut unfit = Vec::new();
    if places.len() < demand.count {
        unfit.extend(free().filter_map(|node| Some(candidate(ledger, demand, node).err()?())));
    }
    Choice { places, unfit }
}

fn best(ledger: &Ledger<'_>, demand: &Demand<'_>, fit: &[Candidate<'_>], taken: &[NodeId]) -> Option<usize> {
    let class = |one: &Candidate<'_>| {
        let mates = ledger.state.zone_mates(one.node, taken.iter().copied());
        let is_only_zone = mates == taken.len();
        (
            one.is_last_resort,
            demand.near != Some(one.node),
            one.demerit,
            one.is_small,
            is_only_zone,
            one.is_promised,
            mates,
            one.pool.is_none(),
        )
    };
    let classes = Vec::from_iter(fit.iter().map(class));
    let roomiest = (0..fit.len()).min_by_key(|at| (classes[*at], Reverse(fit[*at].account.unpromised)))?;
    let most = fit[roomiest].account;
    let enough = most.unpromised - i128::from(most.size / EQUAL_PART);
    let equal = (0..fit.len())
        .filter(|at| classes[*at] == classes[roomiest] && fit[*at].account.unpromised >= enough);
    let replicas = |node: &NodeId| ledger.nodes.get(node).map_or(0, |load| load.replicas);
    equal.min_by_key(|at| (replicas(&fit[*at].node), Reverse(fit[*at].account.unpromised)))
}

/// Puts a reason into words. Most reasons are never told.
type Reason<'a> = Box<dyn FnOnce() -> Refusal + 'a>;

fn candidate<'a>(
    ledger: &'a Ledger<'_>,
    demand: &'a Demand<'_>,
    node: NodeId,
) -> Result<Candidate<'a>, Reason<'a>> {
    let state = ledger.state;
    let name = state.nodes[&node].name.as_str();
    let because =
        |what: &'static str| -> Reason<'a> { Box::new(move || Refusal::failed(format!("{name} {what}"))) };
    let is_open =
        |pool: &&str| state.pools.of(node).any(|(own, _)| own == pool) && !state.jobs.has_emptied(node, pool);
    let (named, used) = match &demand.pool {
        PoolChoice::Named(pool) => (Some(*pool), &[][..]),
        PoolChoice::Among(pools) => {
            (pools.iter().copied().find(is_open).or(pools.first().copied()), &pools[..])
        }
        PoolChoice::Directory if state.pools.of(node).next().is_some() => return Err(because("has pools")),
        PoolChoice::Directory => (None, &[][..]),
        PoolChoice::Like { used, .. } => (used.iter().copied().find(is_open), &used[..]),
    };
    let chosen = state.choose_pool((node, name), named, used);
    let pool =
        chosen.map_err(|why| -> Reason<'a> { Box::new(|| why.into()) })?.map(|(pool, _)| pool.as_str());
    if pool.is_none() && matches!(demand.pool, PoolChoice::Like { needs_pool: true, .. }) {
        return Err(because("has no pool"));
    }
    if inherits(ledger, &demand.staying, node) {
        return Err(because("is about to get another replica of the volume"));
    }
    let checked = ledger.check(node, pool, demand.size, demand.origin);
    let account =
        *checked.map_err(|unfit| -> Reason<'a> { Box::new(move || ledger.explain(node, pool, unfit)) })?;
    let failures = demand.failures.get(&node);
    if let Some(why) = failures.and_then(|failures| failures.bar.as_ref()) {
        return Err(Box::new(|| why.clone()));
    }
    let strangeness = used.iter().position(|name| Some(*name) == pool).unwrap_or(used.len());
    Ok(Candidate {
        node,
        pool,
        account,
        is_last_resort: account.is_emptied || account.is_tight(demand.size),
        is_small: account.is_small(demand.size),
        is_promised: account.is_promised(demand.size),
        demerit: (strangeness, failures.map_or(0, |failures| failures.count)),
    })
}

/// True if `node` replaces one of the nodes in `staying`. A replica there would make the volume lose a copy.
fn inherits(ledger: &Ledger<'_>, staying: &[NodeId], node: NodeId) -> bool {
    ledger.heirs.iter().any(|(old, heir)| *heir == node && staying.contains(old))
}

/// Why nodes cannot take a replica, to be appended to a sentence. Those that lack room come first.
pub(super) fn reasons(unfit: &[Refusal]) -> String {
    /// The most reasons that are told.
    const TOLD_MAX: usize = 4;
    let mut unfit = Vec::from_iter(unfit);
    unfit.sort_by_key(|why| why.kind != RefusalKind::NoRoom);
    let more = unfit.split_off(unfit.len().min(TOLD_MAX)).len();
    let told = unfit.iter().map(|why| format!("; {why}"));
    told.chain((more > 0).then(|| format!("; nor can {more} more nodes"))).collect()
}
