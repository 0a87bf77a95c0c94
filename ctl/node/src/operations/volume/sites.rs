//! Chooses where new replicas go: their nodes by free room, and on each node a pool or a disk.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use blkrepl_api::request::{NodeReplace, VolumeCreate};
use blkrepl_api::storage::StorageView;
use blkrepl_api::{NodePath, Refusal, RefusalKind};
use blkrepl_cluster::pools::Site;
use blkrepl_cluster::{ClusterState, Level, NodeKind};
use blkrepl_core::types::{NodeId, REPLICAS_MAX, VolumeId};

use crate::cluster::lookup::{check_level, find_node, find_volume};
use crate::operations::{Operations, pools};

/// What an operator has said about the site of a replica.
#[derive(Clone, Copy, Default)]
pub(crate) struct Wish<'a> {
    /// The file or disk, which takes precedence.
    pub disk: Option<&'a NodePath>,
    /// The name of the pool.
    pub pool: Option<&'a str>,
}

impl Wish<'_> {
    /// Whether the operator has named a site. Otherwise, the node's config takes precedence over its pools.
    pub(crate) fn is_named(self) -> bool {
        self.disk.is_some() || self.pool.is_some()
    }

    /// The site on `node`; `None`: the node has no pool. Of several pools, the one is taken in which the existing
    /// `volume` has its other replicas.
    pub(crate) fn site(
        self,
        state: &ClusterState,
        node: NodeId,
        volume: Option<VolumeId>,
    ) -> Result<Option<Site>, Refusal> {
        if self.is_named() {
            check_level(state, Level::HEALTH, "place a replica with --pool or --disk")?;
        }
        let label = state.node_label(node);
        if let Some(NodePath { node: named, path }) = self.disk {
            let site = Site::Disk(path.to_string_lossy().into());
            site.check().map_err(Refusal::invalid)?;
            // `node replace` puts the name of a volume before that of the node.
            if named.rsplit('=').next() != Some(&label) {
                return Err(RefusalKind::Invalid
                    .with(format!("--disk names {named}, and the replica goes to {label}")));
            }
            return Ok(Some(site));
        }
        let all: Vec<_> = state.pools.of(node).collect();
        let used: Vec<&str> =
            volume.into_iter().flat_map(|id| state.pools.sites(id)).filter_map(Site::pool).collect();
        let fits = |name: &str| {
            self.pool.map_or_else(|| all.len() == 1 || used.contains(&name), |pool| pool == name)
        };
        let names = || all.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
        match (all.iter().find(|(name, _)| fits(name)), self.pool) {
            (Some(&(name, backing)), _) => {
                Ok(Some(Site::Pool { name: name.clone(), backing: backing.clone() }))
            }
            (None, None) if all.is_empty() => Ok(None),
            (None, None) => Err(RefusalKind::Invalid
                .with(format!("{label} has the pools {}; choose one with --pool", names()))),
            (None, Some(pool)) => Err(RefusalKind::NotFound.with(format!(
                "{label} has no pool {pool}; see `blkrepl pool list`, and `blkrepl pool add --help`"
            ))),
        }
    }
}

/// The wish of `volume create` for one node.
pub(crate) fn wish_for<'a>(wanted: &'a VolumeCreate, state: &ClusterState, node: NodeId) -> Wish<'a> {
    let label = state.node_label(node);
    Wish { disk: wanted.disks.iter().find(|disk| disk.node == label), pool: wanted.pool.as_deref() }
}

/// The volume that a `--disk` of `node replace` is for, if it says so.
fn volume_of(disk: &NodePath) -> Option<&str> {
    disk.node.split_once('=').map(|(volume, _)| volume)
}

/// The wish of `node replace` for one volume.
pub(crate) fn wish_of_replacement<'a>(request: &'a NodeReplace, volume: &str) -> Wish<'a> {
    let find = |named| request.disks.iter().find(|disk| volume_of(disk) == named);
    Wish { disk: find(Some(volume)).or_else(|| find(None)), pool: request.pool.as_deref() }
}

/// Fails unless each volume that `node replace` has yet to copy has a site, and each `--disk` is for one volume.
pub(crate) fn check_replacement(
    state: &ClusterState,
    request: &NodeReplace,
    old: NodeId,
    new: NodeId,
) -> Result<(), Refusal> {
    let invalid =
        || Err(RefusalKind::Invalid.with("name one disk for each volume, as --disk VOLUME=NODE:PATH"));
    for (at, disk) in request.disks.iter().enumerate() {
        volume_of(disk).map(|name| find_volume(state, name)).transpose()?;
        if request.disks[..at]
            .iter()
            .any(|other| volume_of(other) == volume_of(disk) || other.path == disk.path)
        {
            return invalid();
        }
    }
    let mut unnamed = 0;
    for volume in state.volumes.values().filter(|v| v.replica(old).is_some() && v.replica(new).is_none()) {
        let wish = wish_of_replacement(request, &volume.name);
        unnamed += usize::from(wish.disk.is_some_and(|disk| volume_of(disk).is_none()));
        if wish.is_named() || !request.as_file {
            wish.site(state, new, Some(volume.id))?;
        }
    }
    if unnamed > 1 { invalid() } else { Ok(()) }
}

/// The sites of a new volume's replicas.
pub(crate) fn of_new(
    state: &ClusterState,
    wanted: &VolumeCreate,
    nodes: &[NodeId],
) -> Result<BTreeMap<NodeId, Site>, Refusal> {
    for (at, NodePath { node, .. }) in wanted.disks.iter().enumerate() {
        if !nodes.contains(&find_node(state, node)?) {
            return Err(
                RefusalKind::Invalid.with(format!("{node} gets no replica; name it in --replicas, too"))
            );
        }
        if wanted.disks[..at].iter().any(|earlier| earlier.node == *node) {
            return Err(
                RefusalKind::Invalid.with(format!("{node} gets one replica; name one file or disk there"))
            );
        }
    }
    let mut sites = BTreeMap::new();
    for &node in nodes {
        sites.extend(wish_for(wanted, state, node).site(state, node, None)?.map(|site| (node, site)));
    }
    Ok(sites)
}

/// The names of the nodes for `volume create --copies`: those that `--disk` names, then those with the most room.
pub(crate) async fn for_copies(
    ops: &Arc<Operations>,
    state: &ClusterState,
    wanted: &VolumeCreate,
    copies: usize,
) -> Result<Vec<String>, Refusal> {
    if !wanted.replicas.is_empty() || !(wanted.disks.len().max(1)..=REPLICAS_MAX).contains(&copies) {
        return Err(RefusalKind::Invalid.with(format!(
            "--copies takes 1 to {REPLICAS_MAX}, at least one for each --disk, and does not go with --replicas"
        )));
    }
    check_level(state, Level::HEALTH, "choose nodes by their room")?;
    let mut chosen: Vec<String> = wanted.disks.iter().map(|disk| disk.node.clone()).collect();
    let wish = Wish { disk: None, pool: wanted.pool.as_deref() };
    let (fit, unfit) =
        by_room(ops, state, wish, None, 0, |node| !chosen.contains(&state.node_label(node))).await;
    chosen.extend(fit.into_iter().map(|node| state.node_label(node)));
    if chosen.len() < copies {
        let can = if chosen.is_empty() { "no node".into() } else { format!("only {}", chosen.join(" and ")) };
        let text = [format!("{copies} copies need {copies} data nodes, and {can} can take one")];
        return Err(text.into_iter().chain(unfit).collect::<Vec<_>>().join("; ").into());
    }
    chosen.truncate(copies);
    Ok(chosen)
}

/// The data nodes that can take a replica, best first, and why the others cannot. Nodes with a pool come first. Among
/// them, the room counts that stays free when the replicas that are there have written all their blocks. A node is
/// unfit unless it has `needed` bytes free now.
pub(crate) async fn by_room(
    ops: &Arc<Operations>,
    state: &ClusterState,
    wish: Wish<'_>,
    volume: Option<VolumeId>,
    needed: u64,
    is_wanted: impl Fn(NodeId) -> bool,
) -> (Vec<NodeId>, Vec<String>) {
    let data = state.nodes.values().filter(|node| node.kind == NodeKind::Data && is_wanted(node.id));
    let nodes: Vec<NodeId> = data.map(|node| node.id).collect();
    let measured: BTreeMap<_, _> = pools::measure(ops, &nodes, state.applied).await.into_iter().collect();
    let (mut fit, mut unfit) = (Vec::new(), Vec::new());
    for node in nodes {
        match room_of(state, node, measured.get(&node), wish.site(state, node, volume), needed) {
            Ok(room) => fit.push((Reverse(room), node)),
            Err(why) => unfit.push(why.text),
        }
    }
    fit.sort_unstable();
    (fit.into_iter().map(|(_, node)| node).collect(), unfit)
}

/// Whether the replica would be in a pool, and the bytes that are neither taken nor promised there.
fn room_of(
    state: &ClusterState,
    node: NodeId,
    measured: Option<&Vec<StorageView>>,
    site: Result<Option<Site>, Refusal>,
    needed: u64,
) -> Result<(bool, i128), Refusal> {
    let (label, site) = (state.node_label(node), site?);
    if !state.does_full_part(node) {
        return Err(format!("{label} is drained or leaving").into());
    }
    let pool = site.as_ref().and_then(Site::pool);
    let storage = measured.into_iter().flatten().find(|storage| storage.pool.as_deref() == pool);
    let storage = storage.ok_or_else(|| format!("{label} does not answer"))?;
    let room =
        storage.room.ok_or_else(|| format!("{label}: {}", storage.error.clone().unwrap_or_default()))?;
    if room.free_bytes < needed {
        // No figures: a reason that changes would be recorded again at each try.
        return Err(format!("{label} has too little free room; see `blkrepl status`").into());
    }
    Ok((pool.is_some(), room.unpromised()))
}

#[cfg(test)]
mod tests {
    use blkrepl_api::storage::{Room, StorageKind};

    use super::*;
    use crate::cluster::fixture::cluster;

    #[test]
    fn a_node_without_the_room_for_a_copy_is_unfit() {
        let room = Some(Room { size_bytes: 8 << 20, free_bytes: 1 << 20, ..Room::default() });
        let storage =
            StorageView { pool: None, kind: StorageKind::Dir, path: "/srv".into(), room, error: None };
        let measured = vec![storage];
        let room = |needed| room_of(&cluster(&[1, 2]), NodeId(2), Some(&measured), Ok(None), needed);
        assert_eq!(room(1 << 20).unwrap(), (false, 1 << 20));
        assert!(room(2 << 20).unwrap_err().text.starts_with("n2 has too little free room"));
    }
}
