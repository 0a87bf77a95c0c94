//! Deletes the volume of a released PersistentVolume with the policy `Delete`, and no other.

use anyhow::{Result, ensure};
use blkrepl_host::sync::lock;

use super::claims::{CLUSTER_LABEL, FINALIZER, PROVISIONED_BY};
use super::tasks::{Context, Tasks};
use super::world::World;
use crate::fault::found;
use crate::kubernetes::objects::{Object, Volume};
use crate::names::DRIVER;
use crate::storage::holders;

pub(super) fn plan(world: &World, tasks: &Tasks) {
    for volume in world.volumes.iter().filter(|it| it.id().is_some() && it.status.phase != "Bound") {
        let is_doomed = volume.status.phase == "Released"
            && volume.spec.persistent_volume_reclaim_policy == "Delete"
            && volume.annotation(PROVISIONED_BY) == Some(DRIVER);
        // Grants are taken back only while the PersistentVolume exists.
        let is_granted = world.stored(volume).is_some_and(|it| !holders(it).is_empty());
        let is_open = if volume.is_deleted() { volume.has_finalizer(FINALIZER) } else { is_doomed };
        if is_open && (!is_granted || twin(world, volume).is_some()) {
            tasks.start("VolumeDelete", volume, move |context, volume| {
                if is_doomed {
                    delete(context, volume)?;
                }
                if volume.is_deleted() {
                    context.kube.set_finalizer(volume, FINALIZER, false).map(drop)
                } else {
                    context.kube.delete(volume)
                }
            });
        }
    }
}

/// The name of another PersistentVolume for the same volume.
fn twin(world: &World, volume: &Volume) -> Option<String> {
    world
        .volumes
        .iter()
        .find(|it| it.id() == volume.id() && it.name() != volume.name())
        .map(|it| it.name().into())
}

fn delete(context: &Context, volume: &Volume) -> Result<()> {
    let Some(stored) = found(context.storage.volume(&volume.spec.csi.volume_handle))? else { return Ok(()) };
    let stays = format!("so volume {} stays; give this PersistentVolume the policy Retain", stored.name);
    let twin = twin(&lock(&context.world), volume);
    ensure!(twin.is_none(), "PersistentVolume {} uses it too, {stays}", twin.unwrap_or_default());
    // A PersistentVolume that is restored without its claim counts as released at once.
    ensure!(
        stored.labels.get(CLUSTER_LABEL) == Some(&context.cluster()?),
        "another Kubernetes has made it, {stays}"
    );
    context.kube.check_current(volume)?;
    Ok(context.storage.delete(&stored.id)?)
}
