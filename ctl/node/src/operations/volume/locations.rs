//! Chooses where a new replica lies on its node: in a pool, or on a disk.

use std::collections::BTreeMap;

use blkrepl_api::request::{NodeReplace, VolumeCreate};
use blkrepl_api::{NodePath, Refusal, RefusalKind};
use blkrepl_cluster::jobs::Heir;
use blkrepl_cluster::pools::Location;
use blkrepl_cluster::{ClusterState, Level};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_membership::cluster::lookup::{check_level, find_node, find_volume};

/// What an operator has said about the location of a replica.
#[derive(Clone, Copy, Default)]
pub(crate) struct Named<'a> {
    /// The file or disk, which takes precedence.
    pub disk: Option<&'a NodePath>,
    /// The name of the pool.
    pub pool: Option<&'a str>,
}

impl Named<'_> {
    /// Whether the operator has named a location. Otherwise, the node's config takes precedence over its pools.
    pub(crate) fn is_named(self) -> bool {
        self.disk.is_some() || self.pool.is_some()
    }

    /// The location on `node`; `None`: the node has no pool. Of several pools, the one is taken in which the existing
    /// `volume` has its other replicas.
    pub(crate) fn location(
        self,
        state: &ClusterState,
        node: NodeId,
        volume: Option<VolumeId>,
    ) -> Result<Option<Location>, Refusal> {
        if self.is_named() {
            check_level(state, Level::HEALTH, "place a replica with --pool or --disk")?;
        }
        let label = state.node_label(node);
        if let Some(NodePath { node: named, path }) = self.disk {
            let location = Location::Disk(path.to_string_lossy().into());
            location.check().map_err(Refusal::invalid)?;
            // `node replace` puts the name of a volume before that of the node.
            if named.rsplit('=').next() != Some(&label) {
                return Err(RefusalKind::Invalid
                    .with(format!("--disk names {named}, and the replica goes to {label}")));
            }
            return Ok(Some(location));
        }
        let used = Vec::from_iter(
            volume.into_iter().flat_map(|id| state.pools.locations(id)).filter_map(Location::pool),
        );
        let pool = state.choose_pool((node, &label), self.pool, &used)?;
        Ok(pool.map(|(name, backing)| Location::Pool { name: name.clone(), backing: backing.clone() }))
    }
}

/// Fails if a replica must not be a file in a node's own directory, because that node has lost its last pool.
pub(crate) fn check_directory(state: &ClusterState, node: NodeId) -> Result<(), Refusal> {
    if !state.pools.given_up.contains(&node) {
        return Ok(());
    }
    let name = state.node_label(node);
    Err(RefusalKind::NotFound.with(format!(
        "{name} has no pool any more, and the replica would be a file in its directory. Give it a pool (`blkrepl pool \
         add`), or name a disk with --disk {name}:PATH"
    )))
}

/// What `volume create` names for one node.
pub(crate) fn named_for<'a>(wanted: &'a VolumeCreate, state: &ClusterState, node: NodeId) -> Named<'a> {
    let label = state.node_label(node);
    Named { disk: wanted.disks.iter().find(|disk| disk.node == label), pool: wanted.pool.as_deref() }
}

/// The volume that a `--disk` of `node replace` is for, if it says so.
fn volume_of(disk: &NodePath) -> Option<&str> {
    disk.node.split_once('=').map(|(volume, _)| volume)
}

/// Where the replicas lie that `node replace` has yet to copy. Fails unless each of them has a location, and each
/// `--disk` is for one volume.
pub(crate) fn heir(
    state: &ClusterState,
    request: &NodeReplace,
    old: NodeId,
    new: NodeId,
) -> Result<Heir, Refusal> {
    let invalid = || Err(Refusal::invalid("name one disk for each volume, as --disk VOLUME=NODE:PATH"));
    for (at, disk) in request.disks.iter().enumerate() {
        volume_of(disk).map(|name| find_volume(state, name)).transpose()?;
        if request.disks[..at]
            .iter()
            .any(|other| volume_of(other) == volume_of(disk) || other.path == disk.path)
        {
            return invalid();
        }
    }
    let mut heir =
        Heir { node: new, as_file: request.as_file, pool: request.pool.clone(), disks: Vec::new() };
    let mut unnamed = 0;
    for volume in state.volumes.values().filter(|v| v.replica(old).is_some() && v.replica(new).is_none()) {
        let find = |named| request.disks.iter().find(|disk| volume_of(disk) == named);
        let place =
            Named { disk: find(Some(&volume.name)).or_else(|| find(None)), pool: request.pool.as_deref() };
        unnamed += usize::from(place.disk.is_some_and(|disk| volume_of(disk).is_none()));
        let location = if place.is_named() || !request.as_file {
            place.location(state, new, Some(volume.id))?
        } else {
            None
        };
        state.check_open_at(new, location.as_ref())?;
        if let Some(Location::Disk(path)) = location {
            heir.disks.push((volume.id, path));
        }
    }
    if unnamed > 1 { invalid() } else { Ok(heir) }
}

/// The locations of a new volume's replicas.
pub(crate) fn of_new(
    state: &ClusterState,
    wanted: &VolumeCreate,
    nodes: &[NodeId],
) -> Result<BTreeMap<NodeId, Location>, Refusal> {
    for (at, NodePath { node, .. }) in wanted.disks.iter().enumerate() {
        if !nodes.contains(&find_node(state, node)?) {
            return Err(Refusal::invalid(format!("{node} gets no replica; name it in --replicas, too")));
        }
        if wanted.disks[..at].iter().any(|earlier| earlier.node == *node) {
            return Err(Refusal::invalid(format!("{node} gets one replica; name one file or disk there")));
        }
    }
    let mut locations = BTreeMap::new();
    for &node in nodes {
        let location = named_for(wanted, state, node).location(state, node, None)?;
        state.check_open_at(node, location.as_ref())?;
        locations.extend(location.map(|location| (node, location)));
    }
    Ok(locations)
}
