//! Each node's part of an adoption: measures, inspects and hashes its file or disk, takes it from DRBD, and undoes
//! that.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_core::types::VolumeId;
use blkrepl_disks::drbd::{self, Side};
use blkrepl_disks::files::{self, NewVolume, Place, given};
use blkrepl_disks::inspect::{self, Inspection};
use blkrepl_disks::size::{self, AdoptedSize};
use blkrepl_disks::{boot_mounts, file_users, orphan_files};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::Location;
use blkrepl_membership::cluster::calls::{self, Handler};

use super::hashes;
use crate::operations::Operations;

impl Handler<calls::AdoptMeasure> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::AdoptMeasure) -> Result<(AdoptedSize, PathBuf), Refusal> {
        let calls::AdoptMeasure { file_stem, data } = call;
        self.volumes.clear_home(&file_stem).await;
        self.blocking(move |ops| {
            let place = Place::at(&ops.config, &file_stem, Some(&data));
            check_agrees(&ops.cluster, &file_stem, &data)?;
            clear_remains(ops, &place)?;
            inspect::check_free(&place, &ops.volumes.neighbours(&file_stem))?;
            let meta = place.paths().meta.clone();
            if meta.symlink_metadata().is_ok() {
                let text =
                    format!("{} exists, and may be a replica's metadata; move it away", meta.display());
                return Err(RefusalKind::InUse.with(text));
            }
            let left = left_on(&ops.cluster, &data).and_then(|left| left.deleted);
            Ok((size::measure(&data, left)?, meta))
        })
        .await
    }
}

impl Handler<calls::AdoptLook> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::AdoptLook) -> Result<Inspection, Refusal> {
        let calls::AdoptLook { location } = call;
        self.volumes.clear_home(location.new.file_stem()).await;
        self.blocking(move |ops| {
            let refused = |why| Inspection { refusal: Some(why), ..Inspection::default() };
            Ok(look(ops, &place(ops, &location), &location).unwrap_or_else(|why| refused(why.text)))
        })
        .await
    }
}

impl Handler<calls::AdoptHash> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::AdoptHash) -> Result<Vec<String>, Refusal> {
        let calls::AdoptHash { location, from, len, piece } = call;
        self.blocking(move |ops| {
            let place = place(ops, &location);
            let data = &place.paths().data;
            hashes::of(data, from, len, piece)
                .map_err(|e| Refusal::failed(format!("{} cannot be read: {e}", data.display())))
        })
        .await
    }
}

impl Handler<calls::AdoptTake> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::AdoptTake) -> Result<(), Refusal> {
        let calls::AdoptTake { location, side, overwrite } = call;
        self.blocking(move |ops| {
            let new = &location.new;
            ops.volumes.creations.begin(new.id, &new.name)?;
            take(&ops.cluster, &place(ops, &location), new, side.as_ref())?;
            if let Err(why) = ops.volumes.creations.check_wanted(new.id, &new.name) {
                clear_creation(ops, new.file_stem(), new.id)?;
                return Err(why);
            }
            if overwrite {
                ops.volumes.give_up_content(new.id);
            }
            Ok(())
        })
        .await
    }
}

impl Handler<calls::AdoptUndo> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::AdoptUndo) -> Result<(), Refusal> {
        let calls::AdoptUndo { new } = call;
        self.blocking(move |ops| {
            if ops.state().volumes.contains_key(&new.id) {
                return Err(Refusal::failed("the volume was created after all"));
            }
            ops.volumes.creations.undo(new.id);
            let place = new.place(&ops.config);
            if files::is_of(&place, new.id) {
                // Remove the first member's files: they were created, but the coordinating node did not get the answer
                // in time.
                files::remove_first(&place, &new, ops.config.id)?;
            }
            clear_creation(ops, new.file_stem(), new.id)
        })
        .await
    }
}

fn place(ops: &Operations, Location { new, data }: &Location) -> Place {
    Place::at(&ops.config, new.file_stem(), data.as_deref()).called(&ops.config, &new.name)
}

fn take(cluster: &Cluster, place: &Place, new: &NewVolume, side: Option<&Side>) -> Result<(), Refusal> {
    let data = &place.paths().data;
    let name = &new.name;
    if cluster.state().volume_by_name(name).is_some() {
        // Refuse before writing anything, or the existing volume's records of its path and disk would be overwritten.
        return Err(RefusalKind::Exists.with(format!("a volume named '{name}' exists; choose another name")));
    }
    // Hold the disk exclusively until its DRBD magic number is removed.
    let _held = files::is_block_device(data).then(|| inspect::hold(data)).transpose()?;
    if let Some(user) = user_of_file(data) {
        return Err(RefusalKind::InUse.with(user));
    }
    // Check again, because the comparison may have taken hours.
    if drbd::of(data)?.map(|found| found.superblock.side()).as_ref() != side {
        let text = format!("{} was used by DRBD meanwhile; repeat the command", data.display());
        return Err(RefusalKind::InUse.with(text));
    }
    let given = place.give_to(new.id);
    given.map_err(|error| {
        Refusal::failed(format!("cannot write to {}: {error}", cluster.config.dir.display()))
    })?;
    Ok(drbd::take(place.drbd(), new.id, data, left_on(cluster, data))?)
}

/// The saved DRBD metadata of a disk whose earlier volume has been deleted; see [`drbd::left_on`].
fn left_on(cluster: &Cluster, data: &Path) -> Option<drbd::SavedMetadata> {
    let state = cluster.state();
    drbd::left_on(&cluster.config.dir, data, |volume| state.volumes.contains_key(&volume))
}

/// Fails if node.toml configures a data path other than `data` for the volume.
fn check_agrees(cluster: &Cluster, home: &str, data: &Path) -> Result<(), Refusal> {
    let configured = cluster.config.volumes.get(home).and_then(|paths| paths.data.as_deref());
    match configured.filter(|configured| !inspect::is_same(configured, data)) {
        Some(configured) => Err(Refusal::failed(format!(
            "{} puts {home} on {}, not on {}; correct it, or leave `data` out, and reload the node",
            cluster.config.file.display(),
            configured.display(),
            data.display()
        ))),
        None => Ok(()),
    }
}

/// Cleans up the files and records that interrupted volume creations have left for this file or disk.
fn clear_remains(ops: &Operations, place: &Place) -> Result<(), Refusal> {
    let state = ops.state();
    let data = &place.paths().data;
    let exists = |volume| state.volumes.contains_key(&volume);
    let given = given::all(&ops.config.dir).into_iter();
    let given: Vec<_> =
        given.filter(|(_, volume, there)| !exists(*volume) && inspect::is_same(there, data)).collect();
    let taken = drbd::taken_for(&ops.config.dir, data)?;
    for volume in given.iter().map(|(_, volume, _)| *volume).chain(taken).filter(|volume| !exists(*volume)) {
        ops.volumes.creations.check_idle(volume)?;
    }
    // Also search the DRBD records by disk: `given` lacks a disk that node.toml names, or whose path has changed.
    drbd::undo_for(&ops.config.dir, data, exists)?;
    for (home, volume, _) in given {
        clear_creation(ops, &home, volume)?;
    }
    if let Some(cluster) = state.cluster {
        let removed = orphan_files::remove(place, cluster, ops.config.id, &state);
        tracing::debug!(data = %data.display(), ?removed, "files of an earlier creation");
    }
    Ok(())
}

/// Undoes what is left of the creation of a volume that does not exist.
pub(crate) fn clear_creation(ops: &Operations, home: &str, volume: VolumeId) -> Result<(), Refusal> {
    ops.volumes.creations.undo(volume);
    let place = Place::of(&ops.config, home, volume);
    drbd::undo(place.drbd(), volume)?;
    let state = ops.state();
    let cluster = state.cluster.ok_or_else(|| Refusal::failed("the cluster is not formed yet"))?;
    let removed = orphan_files::remove(&place, cluster, ops.config.id, &state);
    removed.map_err(Refusal::failed)?;
    place.take_from(volume).map_err(Refusal::failed)
}

fn look(ops: &Operations, place: &Place, Location { new, data }: &Location) -> Result<Inspection, Refusal> {
    if let Some(data) = data {
        check_agrees(&ops.cluster, new.file_stem(), data)?;
    }
    let data = &place.paths().data;
    clear_remains(ops, place)?;
    let others = new.replicas.len().saturating_sub(1);
    let mut findings =
        inspect::examine(place, &new.geometry, others, &ops.volumes.neighbours(new.file_stem()));
    if findings.refusal.is_none() {
        findings.drbd = drbd::of(data)?.map(|found| found.superblock.side());
        findings.refusal = user_of_file(data).or_else(|| boot_mounts::of(data, &new.name));
    }
    Ok(findings)
}

/// Describes the user of a regular file, without a final full stop. A disk's user is detected when the disk is opened.
fn user_of_file(data: &Path) -> Option<String> {
    if !data.is_file() {
        return None;
    }
    let user = file_users::user_of(data)?;
    Some(format!("{} is in use: {user}", data.display()))
}
