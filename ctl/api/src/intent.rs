//! What operators have asked of the cluster and `status` does not show. `export` and `apply` need it.

use std::collections::BTreeMap;

use blkrepl_cluster::ClusterState;
use blkrepl_cluster::notify::Settings;
use blkrepl_cluster::pools::{Backing, Location, PoolLimits};
use serde::{Deserialize, Serialize};

use crate::plans::PlanSpec;
use crate::schedules::ScheduleView;

/// The reply to `intent`. It holds secrets, so only operators get it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct IntentView {
    /// The notification settings, with their secrets; `null`: notifications are off.
    pub notify: Option<Settings>,
    /// The services that are not to run. They may still be stopping. A job's stop is no wish, and does not count.
    pub stopped: Vec<String>,
    /// The exclusive volumes that are shared only until a live migration ends.
    pub shared_for_migration: Vec<String>,
    /// The storage of each pool, by the names of pool and node.
    pub pools: BTreeMap<String, BTreeMap<String, Backing>>,
    /// The limits that are not the default, by the name of their pool.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pool_limits: BTreeMap<String, PoolLimits>,
    /// The pool's name, or the disk's path, of each replica that a command has placed; by volume and node.
    pub places: BTreeMap<String, BTreeMap<String, String>>,
    /// The bytes of snapshot space, by the names of the volumes that have some.
    pub snapshot_space: BTreeMap<String, u64>,
    /// The limit of the snapshot space, by the names of the volumes whose space may grow; 0 for no limit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub snapshot_limit: BTreeMap<String, u64>,
    /// The snapshot schedules.
    pub schedules: Vec<ScheduleView>,
    /// The backup plans, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub plans: BTreeMap<String, PlanSpec>,
    /// The `--alert-after` in seconds, by the names of the mirrors that were given one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub mirror_alerts: BTreeMap<String, u64>,
    /// Why the node has no quorum, so that its view may be out of date; `null` if it has one.
    pub no_quorum: Option<String>,
}

/// The `snapshot_limit` of a volume with `space` bytes of snapshot space, unless `snapshot_space` alone says the same.
pub fn limit_to_tell(limit: Option<u64>, space: u64) -> Option<u64> {
    Some(limit.map_or(0, |limit| limit.max(space))).filter(|limit| *limit != space)
}

impl IntentView {
    /// What a cluster state says.
    pub fn of(state: &ClusterState, no_quorum: Option<String>) -> Self {
        let services = || state.services.described();
        let shared = services().flat_map(|(_, service)| &service.shared);
        let unformed = || "the cluster is not formed yet; see `blkrepl status`".to_owned();
        let mut pools = BTreeMap::<String, BTreeMap<_, _>>::new();
        for (node, own) in &state.pools.by_node {
            for (name, backing) in own {
                pools.entry(name.clone()).or_default().insert(state.node_label(*node), backing.clone());
            }
        }
        let places = state.pools.placed.iter().filter_map(|(id, placement)| {
            let locations = placement.locations.iter().map(|(node, location)| {
                let (Location::Pool { name: place, .. } | Location::Disk(place)) = location;
                (state.node_label(*node), place.clone())
            });
            Some((state.volumes.get(id)?.name.clone(), locations.collect()))
        });
        let has_limits = state.level >= blkrepl_cluster::Level::STORE_2;
        let limits = state.volumes.values().filter_map(|volume| {
            let space = volume.geometry.store_size();
            Some((volume.name.clone(), limit_to_tell(volume.store_limit, space)?))
        });
        Self {
            snapshot_limit: if has_limits { limits.collect() } else { BTreeMap::new() },
            pools,
            pool_limits: state.pools.limits.clone(),
            places: places.collect(),
            snapshot_space: state
                .volumes
                .values()
                .filter_map(|volume| Some((volume.name.clone(), volume.geometry.store()?.size)))
                .collect(),
            schedules: ScheduleView::all(state),
            mirror_alerts: state
                .mirrors
                .iter()
                .filter_map(|(name, it)| Some((name.clone(), it.settings.alert_after_s?)))
                .collect(),
            plans: state
                .plans
                .by_name
                .iter()
                .map(|(name, plan)| (name.clone(), PlanSpec::of(state, plan)))
                .collect(),
            notify: state.outbox.as_ref().map(|outbox| outbox.settings.clone()),
            stopped: services()
                .filter(|(name, service)| !service.enabled && !state.jobs.has_stopped(name))
                .map(|(name, _)| name.clone())
                .collect(),
            shared_for_migration: shared.filter_map(|id| Some(state.volumes.get(id)?.name.clone())).collect(),
            no_quorum: state.cluster.is_none().then(unformed).or(no_quorum),
        }
    }
}
