//! Turns the description of a volume into the operations that the cluster commits together.

use blkrepl_api::{OptionsView, Refusal, VolumeSpec};
use blkrepl_cluster::labels::LabelOp;
use blkrepl_cluster::life::LifeOp;
use blkrepl_cluster::mirrors::{Mirror, OFFER_LABEL};
use blkrepl_cluster::security::SecurityOp;
use blkrepl_cluster::{ClusterOp, ClusterState, Level};
use blkrepl_core::types::VolumeId;
use blkrepl_membership::cluster::lookup::check_level;

use crate::operations::Operations;
use crate::operations::security::certificates;

/// Fails for the label with which a mirror takes a volume. Only a new, empty volume is known to hold no last copy.
pub(super) fn check_not_offered(state: &ClusterState, name: &str, spec: &VolumeSpec) -> Result<(), Refusal> {
    let Some(Some(value)) = spec.labels.get(OFFER_LABEL) else { return Ok(()) };
    let asks =
        |it: &Mirror| it.roster.far.iter().flat_map(|far| far.keys()).any(|key| it.offer_for(key) == *value);
    if state.mirrors.values().any(asks) {
        let why = format!("the mirror would overwrite {name}; create an empty volume with this label");
        return Err(Refusal::invalid(why));
    }
    Ok(())
}

/// The operations for all but the settings, which are part of the volume's config. Fails if the cluster cannot keep a
/// part of the description.
pub(super) async fn parts(
    ops: &Operations,
    volume: VolumeId,
    spec: &VolumeSpec,
) -> Result<Vec<ClusterOp>, Refusal> {
    let VolumeSpec { change, options, allow, owner, labels } = spec.clone();
    let state = ops.state();
    let level = state.level.into();
    if let Some((_, why)) = change.beyond(level).into_iter().chain(options.beyond(level)).next() {
        return Err(why);
    }
    if change.checksums == Some(true) {
        check_level(&state, Level::CHECKSUMS, "keep checksums")?;
    }
    let has = state.volumes.get(&volume).map(|record| OptionsView::of(&state, record));
    let mut parts = options.operations(volume, has.unwrap_or_default());
    if let Some(clients) = allow {
        certificates::check_clients(ops, clients.keys()).await?;
        parts.push(ClusterOp::Security(SecurityOp::Allow { volume, clients }));
    }
    if let Some(owner) = owner {
        check_level(&state, Level::FLEET, "record the owner of a volume")?;
        parts.push(ClusterOp::Life(volume, LifeOp::Own(Some(owner).filter(|name| name != "none"))));
    }
    if !labels.is_empty() {
        check_level(&state, Level::MANY_VOLUMES, "keep labels")?;
        parts.push(ClusterOp::Label(LabelOp { volume, change: labels }));
    }
    Ok(parts)
}
