//! Removes the backups that a retention does not keep, and the files of runs that were cut short.
//!
//! A backup first leaves the manifest. Then its file is deleted if no other file rests on it. If one does, that file is
//! committed into it, and it is renamed over that file. So the work is the size of an increment, no header changes, and
//! every kept backup reads the same after each step. Any later run goes on where this one was cut short.

use anyhow::{Context, Result};
use blkrepl_api::snapshots::PointId;
use blkrepl_cluster::Retention;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::go_on;

use crate::directory::Directory;
use crate::manifest::{Backup, Image};
use crate::qemu;
use crate::read::Checker;

/// Prunes the backups that hold no other volumes than `volumes`. Returns the times of those that it has removed.
pub fn prune(
    directory: &mut Directory,
    volumes: &[String],
    keep: Option<&Retention>,
    now: u64,
    interrupt: &Interrupt,
) -> Result<Vec<u64>> {
    if let Some(keep) = keep {
        check_heirs(directory, &expired(directory, volumes, keep, now), interrupt)?;
    }
    let expired = keep.map(|keep| expired(directory, volumes, keep, now)).unwrap_or_default();
    if !expired.is_empty() {
        directory.change(|manifest| {
            for image in &mut manifest.images {
                image.kept &= expired.iter().all(|(id, _)| *id != image.id);
            }
        })?;
    }
    delete_unneeded(directory)?;
    let pruned = directory.manifest().images.iter().filter(|image| !image.kept);
    // Oldest first, so that each increment is written once.
    for file in Vec::from_iter(pruned.map(|image| image.file.clone())) {
        merge(directory, &file, interrupt).with_context(|| format!("cannot prune {file}"))?;
    }
    Ok(expired.into_iter().map(|(_, time)| time).collect())
}

/// The ids and times of the backups that go.
fn expired(directory: &Directory, volumes: &[String], keep: &Retention, now: u64) -> Vec<(PointId, u64)> {
    let mut all = directory.manifest().backups();
    all.retain(|backup| backup.0.iter().all(|image| volumes.contains(&image.volume)));
    let kept_of = |backups: &[Backup<'_>]| -> Vec<PointId> {
        let keeps = keep.keeps(&Vec::from_iter(backups.iter().map(|backup| backup.time())), now);
        // The last one is the base of the next backup, even if the clock was set back.
        let kept = backups.iter().zip(keeps).filter_map(|(backup, is_kept)| is_kept.then_some(backup));
        kept.chain(backups.last()).map(|backup| backup.id()).collect()
    };
    // A backup that lacks a volume or is damaged must not take the place of a whole one.
    let mut whole = all.clone();
    whole.retain(|backup| {
        backup.covers(volumes) && backup.0.iter().all(|image| directory.check_known(image).is_ok())
    });
    let kept = [kept_of(&all), kept_of(&whole)].concat();
    all.iter().map(|backup| (backup.id(), backup.time())).filter(|(id, _)| !kept.contains(id)).collect()
}

/// Checks the increments into which the `expired` backups would be merged. A damaged one is marked, with all that rest
/// on it, so that none of them takes the place of an intact backup.
fn check_heirs(directory: &Directory, expired: &[(PointId, u64)], interrupt: &Interrupt) -> Result<()> {
    let manifest = directory.manifest();
    for base in manifest.images.iter().filter(|image| expired.iter().any(|(id, _)| *id == image.id)) {
        for top in manifest.resting_on(base).into_iter().filter(|top| directory.check_known(top).is_ok()) {
            let Err(flaw) = Checker::trusting(base).check(directory, top, interrupt) else { continue };
            go_on(interrupt)?;
            console::err(format_args!("{flaw:#}; the next backup will be a full image"));
            let needs_top = |image: &&Image| manifest.chain(image).any(|below| below.file == top.file);
            manifest
                .images
                .iter()
                .filter(needs_top)
                .try_for_each(|image| directory.note_check(image, false))?;
        }
    }
    Ok(())
}

/// Deletes the files that no kept backup needs. They go before the manifest is written, which needs room.
pub fn delete_unneeded(directory: &mut Directory) -> Result<()> {
    let (mut needed, mut unneeded) = (Vec::<&Image>::new(), Vec::new());
    for image in directory.manifest().images.iter().rev() {
        if image.kept || needed.iter().any(|top| top.base.as_ref() == Some(&image.file)) {
            needed.push(image);
        } else {
            directory.remove(image)?;
            unneeded.push(image.file.clone());
        }
    }
    if unneeded.is_empty() {
        return Ok(());
    }
    directory.change(|manifest| manifest.images.retain(|image| !unneeded.contains(&image.file)))
}

/// Merges a pruned file with the one that rests on it. It stays while several do, or while the chain is damaged.
fn merge(directory: &mut Directory, file: &str, interrupt: &Interrupt) -> Result<()> {
    let manifest = directory.manifest();
    let Some(base) = manifest.images.iter().find(|image| image.file == file).cloned() else { return Ok(()) };
    let [top] = manifest.resting_on(&base)[..] else { return Ok(()) };
    if let Err(flaw) = directory.check_headers(top, interrupt) {
        go_on(interrupt)?;
        console::err(format_args!("{file} is not pruned yet: {flaw:#}"));
        return Ok(());
    }
    console::err(format_args!("merging {file} into {}", top.file));
    qemu::commit(directory.path(), &top.file, interrupt)?;
    directory.note_check(&base, true)?;
    let file_bytes = directory.rename(file, &top.file)?;
    directory.change(|manifest| manifest.note_merged(&base, file_bytes))
}
