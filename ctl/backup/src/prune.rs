//! Removes backups, and the files that no backup needs. No file is changed.
//!
//! A backup first leaves the list. Its file stays for as long as a listed backup rests on it, or a restore reads it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use blkrepl_api::snapshots::PointId;
use blkrepl_host::console;

use crate::check::check;
use crate::directory::Directory;
use crate::history::Evidence;
use crate::judged;
use crate::keeping::{Pruning, Terms};
use crate::manifest::{Backup, Manifest};

/// Removes the backups of these `volumes` that the `terms` do not keep at the time `now`.
pub fn prune(directory: &mut Directory, terms: &Terms, volumes: &[Evidence], now: u64) -> Result<Pruning> {
    let mut pruning = Pruning::of(&directory.listing(), terms, volumes, now);
    if !has_intact_heirs(directory, &pruning)? {
        for sentence in check(directory)?.files {
            console::err(format_args!("{sentence}; `blkrepl backup check` names the backups that need it"));
        }
        pruning = Pruning::of(&directory.listing(), terms, volumes, now);
    }
    if pruning.changes(directory.manifest()) {
        directory.change(|manifest| pruning.apply(manifest))?;
    }
    delete_unneeded(directory).map(|()| pruning)
}

/// When a backup expires, the next newer backup of its volume has to prove that it is as good. Before its file is
/// removed, all newer ones have to. The files that they share with it do not count. False if only a check can tell.
fn has_intact_heirs(directory: &Directory, pruning: &Pruning) -> Result<bool> {
    let now = directory.manifest();
    let mut changed = None;
    if pruning.changes(now) {
        pruning.apply(changed.insert(now.clone()));
    }
    let next = changed.as_ref().unwrap_or(now);
    let unneeded = BTreeSet::from_iter(next.unneeded().into_iter().map(|image| &image.file));
    let mut unproven = BTreeMap::new();
    for (at, going) in next.images.iter().enumerate().filter(|(_, image)| image.expired) {
        let count = if unneeded.contains(&going.file) { usize::MAX } else { now.images[at].kept.into() };
        let heirs = next.images[at..].iter().filter(|heir| heir.kept && heir.volume_id == going.volume_id);
        for heir in heirs.take(count) {
            let shared = next.chain(going);
            let own =
                next.chain(heir).into_iter().enumerate().filter(|(at, file)| shared.get(*at) != Some(file));
            unproven.extend(own.map(|(_, image)| (&image.file, image)));
        }
    }
    // A marked file counts too: a restore marks it, but not all backups that rest on it.
    for image in unproven.values() {
        let Some(hash) = image.file_hash else { return Ok(false) };
        if !judged(directory.hash_file(&image.file))?.is_ok_and(|found| found.1 == hash) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Removes these backups. An expired backup that stands in for a damaged one is kept again.
pub fn delete(directory: &mut Directory, ids: &[PointId]) -> Result<()> {
    let listed = BTreeSet::from_iter(directory.listing().backups.into_iter().map(Backup::id));
    directory.change(|manifest| manifest.delete(&listed, ids))?;
    delete_unneeded(directory)
}

/// Deletes the files that no kept backup needs. They go before the manifest is written, which needs room.
pub fn delete_unneeded(directory: &mut Directory) -> Result<()> {
    let mut read = BTreeSet::new();
    let mut gone = Vec::new();
    for image in directory.manifest().unneeded().into_iter().rev() {
        if read.contains(&image.file) || directory.is_held(image) {
            read.extend(&image.base);
        } else {
            gone.push(image.clone());
        }
    }
    if gone.is_empty() {
        return Ok(());
    }
    directory.remove(&gone)?;
    directory.change(|manifest: &mut Manifest| manifest.forget(&gone))
}
