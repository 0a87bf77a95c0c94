//! What a directory holds of each volume, as far as lengths and the last check tell. The cluster keeps that on record.

use std::collections::BTreeMap;

use blkrepl_api::backups::{Holding, TIMES_MAX};
use blkrepl_api::protection::is_in_future;
use blkrepl_host::mounts;

use crate::check::Findings;
use crate::directory::Directory;
use crate::manifest::Image;

/// Tells of any volume what a directory holds of it.
pub struct Survey<'d> {
    directory: &'d Directory,
    /// By the id of their volume, oldest first.
    images: BTreeMap<&'d str, Vec<&'d Image>>,
    problems: BTreeMap<&'d str, String>,
    checked: Option<u64>,
    mount: Option<mounts::Mount>,
}

impl<'d> Survey<'d> {
    /// Looks at the directory at the time `now`. `findings` are those of a check that has just ended, which a read-only
    /// directory does not remember.
    pub fn new(directory: &'d Directory, findings: Option<&'d Findings>, now: u64) -> Self {
        let (backups, mut problems) = directory.listing();
        let mut images = BTreeMap::<_, Vec<_>>::new();
        if let Some(findings) = findings {
            problems = findings.losses.iter().map(|(file, loss)| (&**file, loss.why.clone())).collect();
        }
        for image in backups.iter().flat_map(|backup| backup.0) {
            images.entry(&*image.volume_id).or_default().push(image);
        }
        let checked =
            findings.map(|_| now).or_else(|| directory.checked()).filter(|time| !is_in_future(*time, now));
        Self {
            directory,
            images,
            problems,
            checked,
            mount: mounts::at(&mounts::own(), directory.path()).cloned(),
        }
    }

    /// True if a file was neither written nor checked in the `interval` up to `now`.
    pub fn is_check_due(&self, interval: u64, now: u64) -> bool {
        let oldest = self.directory.manifest().needed().iter().map(|image| image.time).min();
        oldest.is_some_and(|oldest| oldest.max(self.checked.unwrap_or(0)).saturating_add(interval) <= now)
    }

    /// What the directory holds of the volume with this id.
    pub fn holding(&self, volume_id: &str) -> Holding {
        let all = self.images.get(volume_id).map_or(&[][..], Vec::as_slice);
        let manifest = self.directory.manifest();
        let whole = Vec::from_iter(all.iter().filter(|image| !self.problems.contains_key(&*image.file)));
        let chain = whole.last().map(|newest| manifest.chain(newest)).unwrap_or_default();
        let lost = all.iter().find_map(|image| self.problems.get(&*image.file));
        let lost = lost.map(|why| {
            format!("{} of {} cannot be restored whole; {why}", all.len() - whole.len(), all.len())
        });
        // Damage that costs no block counts only until a new chain has begun.
        let changed = || chain.iter().find_map(|image| Some(self.directory.mark_of(image)?.sentence(image)));
        // An earlier release did not read a file back.
        let written = chain.iter().map(|image| image.file_hash.map(|_| image.time)).min().flatten();
        Holding {
            times: whole[whole.len().saturating_sub(TIMES_MAX)..].iter().map(|image| image.time).collect(),
            count: whole.len(),
            oldest: whole.iter().map(|image| image.time).min(),
            proven: if whole.is_empty() { None } else { written.max(self.checked) },
            damage: lost.or_else(changed),
            has_vanished: false,
            directory: Some(manifest.id.clone()),
            mount: self.mount.as_ref().map(|mount| mount.at.display().to_string()),
            is_local: self.mount.as_ref().is_some_and(|mount| {
                mount.source.starts_with("/dev/")
                    || mount.is_in_memory()
                    || ["zfs", "overlay"].contains(&&*mount.kind)
            }),
        }
    }
}
