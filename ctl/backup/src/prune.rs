//! Removes backups, and the files that no backup needs. No file is changed.
//!
//! A backup first leaves the list. Its file stays for as long as a listed backup rests on it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use blkrepl_api::snapshots::PointId;
use blkrepl_cluster::Retention;
use blkrepl_host::console;

use crate::check::check;
use crate::directory::Directory;
use crate::judged;
use crate::manifest::{Backup, Image, Manifest};

/// The backups that a run may prune.
#[derive(Clone, Copy, Debug)]
pub struct Scope<'a> {
    /// The ids of its volumes. A backup with any other volume stays, whatever that volume's name.
    pub volume_ids: &'a [&'a str],
    /// The run belongs to a schedule, so the backups that were made by hand stay.
    pub is_scheduled: bool,
}

/// Removes the backups that `keep` does not keep at the time `now`, and returns their times.
pub fn prune(directory: &mut Directory, scope: Scope<'_>, keep: &Retention, now: u64) -> Result<Vec<u64>> {
    let mut next = pruned(directory, scope, keep, now);
    if !has_intact_heirs(directory, &next)? {
        for sentence in check(directory)?.files {
            console::err(format_args!("{sentence}; `blkrepl backup check` names the backups that need it"));
        }
        next = pruned(directory, scope, keep, now);
    }
    let staying = BTreeSet::from_iter(next.backups().into_iter().map(Backup::id));
    let going = directory.manifest().backups().into_iter().filter(|backup| !staying.contains(&backup.id()));
    let times = going.map(Backup::time).collect();
    if next != *directory.manifest() {
        directory.change(|manifest| *manifest = next)?;
    }
    delete_unneeded(directory).map(|()| times)
}

/// The manifest in which the backups that go have expired.
fn pruned(directory: &Directory, scope: Scope<'_>, keep: &Retention, now: u64) -> Manifest {
    let is_meant = |image: &Image| {
        scope.volume_ids.contains(&&*image.volume_id) && (image.every_s.is_some() || !scope.is_scheduled)
    };
    let (mut all, problems) = directory.listing();
    all.retain(|backup| backup.0.iter().all(is_meant));
    let kept_of = |backups: &[Backup<'_>]| -> Vec<PointId> {
        let keeps = keep.keeps(&Vec::from_iter(backups.iter().map(|backup| backup.time())), now);
        // The last one is the base of the next backup, even if the clock was set back.
        let kept = backups.iter().zip(keeps).filter_map(|(backup, is_kept)| is_kept.then_some(backup));
        kept.chain(backups.last()).map(|backup| backup.id()).collect()
    };
    // A backup that lacks a volume or is damaged must not take the place of a whole one.
    let mut whole = all.clone();
    whole.retain(|backup| {
        backup.0.len() == scope.volume_ids.len()
            && backup.0.iter().all(|image| !problems.contains_key(&*image.file))
    });
    let kept = BTreeSet::from_iter([kept_of(&all), kept_of(&whole)].concat());
    let all = BTreeSet::from_iter(all.into_iter().map(Backup::id));
    let mut next = directory.manifest().clone();
    for image in next.images.iter_mut().filter(|image| all.contains(&image.id)) {
        image.kept = image.pinned || kept.contains(&image.id);
        image.expired = !image.kept;
    }
    next
}

/// When a backup expires, the next newer backup of its volume has to prove that it is as good. Before its file is
/// removed, all newer ones have to. The files that they share with it do not count. False if only a check can tell.
fn has_intact_heirs(directory: &Directory, next: &Manifest) -> Result<bool> {
    let needed = BTreeSet::from_iter(next.needed().into_iter().map(|image| &image.file));
    let mut unproven = BTreeMap::new();
    for (at, going) in next.images.iter().enumerate().filter(|(_, image)| image.expired) {
        let count = if needed.contains(&going.file) {
            directory.manifest().images[at].kept.into()
        } else {
            usize::MAX
        };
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
    let listed = BTreeSet::from_iter(directory.backups().into_iter().map(Backup::id));
    directory.change(|manifest| {
        for image in manifest.images.iter_mut().filter(|image| listed.contains(&image.id)) {
            image.kept = !ids.contains(&image.id);
            image.expired = false;
        }
    })?;
    delete_unneeded(directory)
}

/// Deletes the files that no kept backup needs. They go before the manifest is written, which needs room.
pub fn delete_unneeded(directory: &mut Directory) -> Result<()> {
    let manifest = directory.manifest();
    let needed = BTreeSet::from_iter(manifest.needed().into_iter().map(|image| image.file.clone()));
    let unneeded =
        Vec::from_iter(manifest.images.iter().rev().filter(|image| !needed.contains(&image.file)).cloned());
    if unneeded.is_empty() {
        return Ok(());
    }
    directory.remove(&unneeded)?;
    let broken = BTreeSet::from_iter(unneeded.iter().map(|image| image.id));
    directory.change(|manifest| {
        manifest.images.retain(|image| needed.contains(&image.file));
        // Without one of its volumes, an expired backup can stand in for no other.
        manifest.images.iter_mut().for_each(|image| image.expired &= !broken.contains(&image.id));
    })
}
