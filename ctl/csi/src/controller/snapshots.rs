//! Makes and deletes the snapshot of each VolumeSnapshotContent. The cluster's snapshot controller does the rest.

use anyhow::{Context as _, Result};
use serde_json::json;

use super::tasks::{Context, Tasks};
use super::world::World;
use crate::kubernetes::objects::{Object, SnapshotContent};

/// The snapshot controller sets it too, and leaves its removal to the driver.
const FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// The snapshot controller's word that the VolumeSnapshot goes.
const IS_UNUSED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";

pub(super) fn plan(world: &World, tasks: &Tasks) {
    for content in world.contents.iter() {
        let is_unused =
            content.annotation(IS_UNUSED).is_some() || content.spec.volume_snapshot_ref.uid.is_empty();
        if content.is_deleted() && is_unused && content.has_finalizer(FINALIZER) {
            tasks.start("Snapshot", content, delete);
        } else if !content.is_deleted() && content.status.snapshot_handle.is_none() {
            tasks.start("Snapshot", content, create);
        }
    }
}

fn name_for(content: &SnapshotContent) -> String {
    format!("snapshot-{}", content.metadata.uid)
}

fn create(context: &Context, content: &SnapshotContent) -> Result<()> {
    let kube = &context.kube;
    let source = &content.spec.source;
    if !content.has_finalizer(FINALIZER) {
        return create(context, &kube.set_finalizer(content, FINALIZER, true)?);
    }
    kube.check_current(content)?;
    let made = match &source.snapshot_handle {
        Some(id) => context.storage.snapshot(id),
        None => context
            .storage
            .create_snapshot(source.volume_handle.as_ref().context("it has no source")?, &name_for(content)),
    };
    let status = match &made {
        Ok(made) => json!({
            "snapshotHandle": made.id(), "readyToUse": made.is_ready(), "restoreSize": made.point.size,
            "creationTime": made.point.time.saturating_mul(1_000_000_000), "error": null,
        }),
        Err(why) => json!({"readyToUse": false, "error": {"message": why.1}}),
    };
    kube.patch(content, "/status", json!({"status": status}))?;
    Ok(made.map(drop)?)
}

fn delete(context: &Context, content: &SnapshotContent) -> Result<()> {
    if content.spec.deletion_policy == "Delete" {
        let id = match (&content.status.snapshot_handle, &content.spec.source.volume_handle) {
            (None, Some(volume)) => {
                context.storage.snapshot_named(volume, &name_for(content))?.map(|it| it.id())
            }
            (id, _) => id.clone(),
        };
        context.kube.check_current(content)?;
        id.iter().try_for_each(|id| context.storage.delete_snapshot(id))?;
    }
    context.kube.set_finalizer(content, FINALIZER, false).map(drop)
}
