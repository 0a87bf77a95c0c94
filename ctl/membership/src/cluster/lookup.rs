//! Looks up what a request names in the cluster state, with refusals that say what exists instead.

use blkrepl_api::request::{by_id, id_in};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::{ClusterState, Level, VolumeRecord};
use blkrepl_core::types::NodeId;

use super::asker::sees;
use super::meant;

/// Fails unless the cluster runs at feature level `level` or above.
pub fn check_level(state: &ClusterState, level: Level, what: &str) -> Result<(), Refusal> {
    Refusal::unless_level(state.level.into(), level, what)
}

/// The volume with this name. A volume that the asking client may not see counts as unknown.
pub fn find_volume<'a>(state: &'a ClusterState, name: &str) -> Result<&'a VolumeRecord, Refusal> {
    if let Some(id) = meant::id_of(name) {
        return match state.volumes.get(&id).filter(|volume| sees(volume)) {
            Some(volume) if volume.name == name => Ok(volume),
            Some(volume) => Err(RefusalKind::Overtaken
                .with(format!("volume {name} was renamed to {} meanwhile; repeat the request", volume.name))),
            None => Err(Refusal::unknown_volume_id(id)),
        };
    }
    if let Some(volume) = state.volume_by_name(name).filter(|volume| sees(volume)) {
        return Ok(volume);
    }
    if let Some(id) = id_in(name) {
        return Err(Refusal::unknown_volume_id(id));
    }
    if name.starts_with(&by_id("")) {
        return Err(Refusal::invalid(format!("'{name}' is no id; an id has 32 hexadecimal digits")));
    }
    if let Some(renamed) = renamed_from(state, name).next() {
        return Err(RefusalKind::NotFound.with(format!("volume {name} is named {} now", renamed.name)));
    }
    Err(Refusal::unknown_volume(name, state.volumes.values().filter(|v| sees(v)).map(|v| v.name.as_str())))
}

/// The id of the node with this name.
pub fn find_node(state: &ClusterState, name: &str) -> Result<NodeId, Refusal> {
    state
        .node_by_name(name)
        .map(|n| n.id)
        .ok_or_else(|| Refusal::unknown_node(name, state.nodes.values().map(|n| n.name.as_str())))
}

/// The volumes whose name before their last rename was `name`.
pub fn renamed_from<'a>(state: &'a ClusterState, name: &'a str) -> impl Iterator<Item = &'a VolumeRecord> {
    state.volumes.values().filter(move |volume| volume.formerly.as_deref() == Some(name) && sees(volume))
}

/// Fails while the role of the volume's mirror is changing.
pub fn check_open(state: &ClusterState, volume: &VolumeRecord) -> Result<(), Refusal> {
    state.mirror_closes(volume.id).map_or(Ok(()), |why| Err(RefusalKind::InUse.with(why)))
}

/// The volumes of a service, or else those with these names. They can have a snapshot together.
pub fn find_group<'a>(
    state: &'a ClusterState,
    service: Option<&str>,
    names: &[String],
) -> Result<Vec<&'a VolumeRecord>, Refusal> {
    let mut names = names.to_vec();
    if let Some(name) = service {
        let unknown =
            || blkrepl_api::services::not_found(name, state.services.described().map(|(name, _)| name));
        let used = &state.services.named(name).ok_or_else(unknown)?.1.spec.volumes;
        if used.is_empty() {
            return Err(Refusal::invalid(format!("service {name} has no volume")));
        }
        names = used.iter().map(|used| used.name.clone()).collect();
    }
    blkrepl_api::snapshots::check_volumes(&names)?;
    let volumes = names.iter().map(|name| find_volume(state, name)).collect::<Result<Vec<_>, _>>()?;
    volumes.iter().try_for_each(|volume| volume.check_not_retired())?;
    Ok(volumes)
}
