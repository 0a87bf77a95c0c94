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

use super::hashes;
use crate::cluster::calls::payload::Location;
use crate::cluster::calls::{self, Handler};
use crate::operations::Node;

impl Handler<calls::AdoptMeasure> for Node {
    async fn handle(self: &Arc<Self>, call: calls::AdoptMeasure) -> Result<(AdoptedSize, PathBuf), Refusal> {
        let calls::AdoptMeasure { file_stem, data } = call;
        self.blocking(move |node| {
            let place = Place::at(&node.config, &file_stem, Some(&data));
            check_agrees(node, &file_stem, &data)?;
            clear_remains(node, &place)?;
            inspect::check_free(&place, &node.volumes.neighbours(&file_stem))?;
            let meta = place.paths().meta.clone();
            if meta.symlink_metadata().is_ok() {
                let text =
                    format!("{} exists, and may be a replica's metadata; move it away", meta.display());
                return Err(RefusalKind::InUse.with(text));
            }
            let left = left_on(node, &data).and_then(|left| left.deleted);
            Ok((size::measure(&data, left)?, meta))
        })
        .await
    }
}

impl Handler<calls::AdoptLook> for Node {
    async fn handle(self: &Arc<Self>, call: calls::AdoptLook) -> Result<Inspection, Refusal> {
        let calls::AdoptLook { location } = call;
        self.blocking(move |node| {
            let refused = |why| Inspection { refusal: Some(why), ..Inspection::default() };
            Ok(look(node, &place(node, &location), &location).unwrap_or_else(|why| refused(why.text)))
        })
        .await
    }
}

impl Handler<calls::AdoptHash> for Node {
    async fn handle(self: &Arc<Self>, call: calls::AdoptHash) -> Result<Vec<String>, Refusal> {
        let calls::AdoptHash { location, from, len, piece } = call;
        self.blocking(move |node| {
            let place = place(node, &location);
            let data = &place.paths().data;
            Ok(hashes::of(data, from, len, piece)
                .map_err(|e| format!("{} cannot be read: {e}", data.display()))?)
        })
        .await
    }
}

impl Handler<calls::AdoptTake> for Node {
    async fn handle(self: &Arc<Self>, call: calls::AdoptTake) -> Result<(), Refusal> {
        let calls::AdoptTake { location, side, overwrite } = call;
        self.blocking(move |node| {
            let new = &location.new;
            node.volumes.creations.begin(new.id, &new.name)?;
            take(node, &place(node, &location), new, side.as_ref())?;
            if let Err(why) = node.volumes.creations.check_wanted(new.id, &new.name) {
                clear_creation(node, new.file_stem(), new.id)?;
                return Err(why.into());
            }
            if overwrite {
                node.volumes.give_up_content(new.id);
            }
            Ok(())
        })
        .await
    }
}

impl Handler<calls::AdoptUndo> for Node {
    async fn handle(self: &Arc<Self>, call: calls::AdoptUndo) -> Result<(), Refusal> {
        let calls::AdoptUndo { new } = call;
        self.blocking(move |node| {
            if node.state().volumes.contains_key(&new.id) {
                return Err("the volume was created after all".into());
            }
            node.volumes.creations.undo(new.id);
            let place = new.place(&node.config);
            if files::is_of(&place, new.id) {
                // The files were created, but the answer did not reach the leading node in time.
                files::remove_first(&place, &new, node.config.id)?;
            }
            Ok(clear_creation(node, new.file_stem(), new.id)?)
        })
        .await
    }
}

fn place(node: &Node, Location { new, data }: &Location) -> Place {
    Place::at(&node.config, new.file_stem(), data.as_deref()).called(&node.config, &new.name)
}

fn take(node: &Node, place: &Place, new: &NewVolume, side: Option<&Side>) -> Result<(), Refusal> {
    let (data, name) = (&place.paths().data, &new.name);
    if node.state().volume_by_name(name).is_some() {
        // Keep the existing volume's records of its place and its disk.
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
    given.map_err(|error| format!("cannot write to {}: {error}", node.config.dir.display()))?;
    Ok(drbd::take(place.drbd(), new.id, data, left_on(node, data))?)
}

/// The saved DRBD metadata of a disk whose earlier volume has been deleted; see [`drbd::left_on`].
fn left_on(node: &Node, data: &Path) -> Option<drbd::SavedMetadata> {
    let state = node.state();
    drbd::left_on(&node.config.dir, data, |volume| state.volumes.contains_key(&volume))
}

/// Fails if node.toml has another place for the volume.
fn check_agrees(node: &Node, home: &str, data: &Path) -> Result<(), Refusal> {
    let configured = node.config.volumes.get(home).and_then(|paths| paths.data.as_deref());
    match configured.filter(|configured| !inspect::is_same(configured, data)) {
        Some(configured) => Err(Refusal::failed(format!(
            "{} puts {home} on {}, not on {}; correct it, or leave `data` out, and restart the node",
            node.config.file.display(),
            configured.display(),
            data.display()
        ))),
        None => Ok(()),
    }
}

/// Cleans up what interrupted creations have left at a place.
fn clear_remains(node: &Node, place: &Place) -> Result<(), Refusal> {
    let (state, data) = (node.state(), &place.paths().data);
    let exists = |volume| state.volumes.contains_key(&volume);
    let given = given::all(&node.config.dir).into_iter();
    let given: Vec<_> =
        given.filter(|(_, volume, there)| !exists(*volume) && inspect::is_same(there, data)).collect();
    let taken = drbd::taken_for(&node.config.dir, data)?;
    for volume in given.iter().map(|(_, volume, _)| *volume).chain(taken).filter(|volume| !exists(*volume)) {
        node.volumes.creations.check_idle(volume)?;
    }
    // Also search the DRBD records by disk: `given` lacks a disk that node.toml names, or whose path has changed.
    drbd::undo_for(&node.config.dir, data, exists)?;
    for (home, volume, _) in given {
        clear_creation(node, &home, volume)?;
    }
    if let Some(cluster) = state.cluster {
        let removed = orphan_files::remove(place, cluster, node.config.id, &state);
        tracing::debug!(data = %data.display(), ?removed, "files of an earlier creation");
    }
    Ok(())
}

/// Undoes what is left of the creation of a volume that does not exist.
pub(crate) fn clear_creation(node: &Node, home: &str, volume: VolumeId) -> Result<(), Refusal> {
    node.volumes.creations.undo(volume);
    let place = Place::of(&node.config, home, volume);
    drbd::undo(place.drbd(), volume)?;
    let state = node.state();
    let cluster = state.cluster.ok_or("the cluster is not formed yet")?;
    let removed = orphan_files::remove(&place, cluster, node.config.id, &state);
    removed.map_err(Refusal::failed)?;
    place.take_from(volume).map_err(Refusal::failed)
}

fn look(node: &Node, place: &Place, Location { new, data }: &Location) -> Result<Inspection, Refusal> {
    if let Some(data) = data {
        check_agrees(node, new.file_stem(), data)?;
    }
    let data = &place.paths().data;
    clear_remains(node, place)?;
    let others = new.replicas.len().saturating_sub(1);
    let mut findings =
        inspect::examine(place, &new.geometry, others, &node.volumes.neighbours(new.file_stem()));
    if findings.refusal.is_none() {
        findings.drbd = drbd::of(data)?.map(|found| found.superblock.side());
        findings.refusal = user_of_file(data).or_else(|| boot_mounts::of(data, &new.name));
    }
    Ok(findings)
}

/// Describes the user of a regular file, without a final full stop. A disk's user is detected when the disk is opened.
fn user_of_file(data: &Path) -> Option<String> {
    let user = file_users::user_of(data).filter(|_| data.is_file())?;
    Some(format!("{} is in use: {user}", data.display()))
}
