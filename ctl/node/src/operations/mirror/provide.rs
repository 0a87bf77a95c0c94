//! Gets a standby the volume for one that the source has added to the mirror.
//!
//! A new volume is unfinished until the mirror's record names it. So it admits no client, and is recognised after a
//! crash.

use std::sync::Arc;

use blkrepl_api::request::VolumeCreate;
use blkrepl_api::{OptionsChange, Refusal, SettingsView, SharingWord, VolumeSpec};
use blkrepl_cluster::mirrors::{Mirror, OFFER_LABEL, OutlinedVolume};
use blkrepl_cluster::pools::Location;
use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_core::types::VolumeId;

use crate::operations::Operations;
use crate::operations::volume::create::create;
use crate::operations::volume::users::{CLOSING_TIMEOUT, check_unused};

/// The volume for `wanted`; `None` while its creation goes on. A refusal begins with what to type, because the far site
/// gets only its beginning.
pub(super) async fn provide(
    ops: &Arc<Operations>,
    id: u128,
    wanted: &OutlinedVolume,
) -> Result<Option<VolumeId>, Refusal> {
    let state = ops.state();
    let (name, mirror) = state.mirror_by_id(id).ok_or_else(|| Refusal::failed("the mirror was deleted"))?;
    let is_meant =
        |volume: &&VolumeRecord| !mirror.owns(volume.id) && mirror.may_take(name, wanted.key, volume);
    if let Some(volume) = state.volumes.values().find(is_meant) {
        return check_unused(&ops.cluster, volume, |_| false, CLOSING_TIMEOUT)
            .await
            .map(|()| Some(volume.id));
    }
    let volume = &wanted.name;
    let size = wanted.size;
    let offer = mirror.offer_for(wanted.key);
    let by_hand = |volume: &str| {
        format!("`blkrepl volume create {volume} --size {size} --label {OFFER_LABEL}={offer}`")
    };
    if state.volume_by_name(volume).is_some() {
        let free =
            (2_u32..).map(|n| format!("{volume:.50}-{n}")).find(|name| state.volume_by_name(name).is_none());
        return Err(Refusal::failed(format!(
            "the standby has another volume named {volume}; rename that one, or type there {}",
            by_hand(&free.unwrap_or_default())
        )));
    }
    let created = async { create(ops, &request(&state, name, mirror, wanted)?).await }.await;
    created.map_err(|why| {
        let advice = format!("type there {} with --pool or --disk", by_hand(volume));
        why.reworded(|why| format!("the standby needs a new volume; {advice}, or mend this: {why}"))
    })?;
    Ok(ops.state().volume_by_name(volume).filter(is_meant).map(|volume| volume.id))
}

/// The request for a volume with the nodes, the pool and the settings of the mirror's first volume.
fn request(
    state: &ClusterState,
    name: &str,
    mirror: &Mirror,
    wanted: &OutlinedVolume,
) -> Result<VolumeCreate, Refusal> {
    let model =
        state.volumes.get(&mirror.volumes[0]).ok_or_else(|| Refusal::failed("a volume was deleted"))?;
    if state.pools.locations(model.id).any(|location| location.pool().is_none()) {
        return Err(Refusal::failed(format!(
            "volume {} lies on a disk of its own, so no pool is known",
            model.name
        )));
    }
    let mut nodes = Vec::from_iter(model.replicas.iter().map(|replica| replica.node));
    nodes.sort_by_key(|node| model.primary.is_none_or(|primary| primary.node != *node));
    let pool_on = |node: &_| state.pools.location(model.id, *node).and_then(Location::pool);
    let pool = pool_on(&nodes[0]).filter(|pool| nodes.iter().all(|node| pool_on(node) == Some(pool)));
    // The planner chooses, if the model's nodes are not those that it wishes for, or may get nothing new.
    let wish = state.wish(model);
    let is_open = |node: &_| state.check_open(*node, pool_on(node)).is_ok();
    let is_named = wish.nodes.len() == nodes.len()
        && nodes.iter().all(|node| wish.nodes.contains(node) && is_open(node));
    let copies = if is_named { None } else { u8::try_from(wish.copies).ok() };
    if !is_named {
        nodes.clear();
    }
    Ok(VolumeCreate {
        copies,
        volume: wanted.name.clone(),
        size: wanted.size,
        replicas: nodes.iter().map(|node| state.node_label(*node)).collect(),
        durability: model.settings.durability,
        checksums: Some(model.settings.checksums),
        spec: VolumeSpec {
            change: SettingsView::from(model.settings).as_change(),
            options: OptionsChange {
                sharing: model.shared.then_some(SharingWord::Shared),
                ..Default::default()
            },
            ..VolumeSpec::default()
        },
        pool: pool.map(Into::into),
        fill: Some(mirror.fill_for(name, wanted.key)),
        ..VolumeCreate::default()
    })
}
