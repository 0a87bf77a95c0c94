//! Which backups a directory offers, by its manifest and by what is known of its files. Pure.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::snapshots::PointId;
use blkrepl_host::mounts::Mount;

use crate::manifest::{Backup, Image, Manifest};

/// What a check has found of an image. An empty file beside the image says it, because a check may not change the
/// manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// The backup lacks blocks.
    Damaged,
    /// The backup is whole, but its file or its sums are not what was written.
    Changed,
}

impl Mark {
    pub(crate) const ALL: [Self; 2] = [Self::Damaged, Self::Changed];

    pub(crate) fn sentence(self, Image { file, base, .. }: &Image) -> String {
        match (self, base) {
            (Self::Damaged, None) => format!("a check has found {file} damaged"),
            (Self::Damaged, Some(_)) => format!("a check has found {file} or a file below it damaged"),
            (Self::Changed, _) => format!("a check has found {file} or its sums changed"),
        }
    }

    pub(crate) fn ending(self) -> &'static str {
        if self == Self::Damaged { ".damaged" } else { ".changed" }
    }

    pub(crate) fn file(self, image: &Image) -> String {
        image.file.clone() + self.ending()
    }
}

/// What is known to be wrong with the files of images, by their names.
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults {
    /// Why a file that is missing or too short cannot be used.
    pub(crate) short: BTreeMap<String, String>,
    pub(crate) marks: BTreeMap<String, Mark>,
}

/// The backups of a directory.
pub struct Listing<'m> {
    /// The manifest.
    pub manifest: &'m Manifest,
    /// Oldest first. If one is damaged, the newest whole backup below it is among them, even if it has expired.
    pub backups: Vec<Backup<'m>>,
    /// By file: why the backup in it cannot be restored, as far as lengths and the marks of the last check tell.
    pub problems: BTreeMap<&'m str, String>,
    pub(crate) marks: BTreeMap<String, Mark>,
    /// The next manifest records owners, rules and branches.
    pub(crate) has_owners: bool,
}

/// What is known of a directory beside its backups.
#[derive(Clone, Debug, Default)]
pub struct Surroundings {
    /// When the last check has ended, in seconds since 1970.
    pub checked: Option<u64>,
    /// The file system that has the directory.
    pub mount: Option<Mount>,
    /// The bytes that backups may still take there; `None` if that is not known.
    pub room: Option<u64>,
}

impl<'m> Listing<'m> {
    pub(crate) fn of(manifest: &'m Manifest, faults: &Faults, has_owners: bool) -> Self {
        let mut problems = BTreeMap::new();
        let mut short = BTreeMap::<&str, String>::new();
        for image in &manifest.images {
            let below = || short.get(image.base.as_deref()?);
            if let Some(why) = faults.short.get(&image.file).or_else(below).cloned() {
                short.insert(&image.file, why);
            } else if faults.marks.get(&image.file) == Some(&Mark::Damaged) {
                problems.insert(&*image.file, Mark::Damaged.sentence(image));
            }
        }
        problems.extend(short);
        let stand_ins = stand_ins(manifest, &problems);
        let is_listed =
            |backup: &Backup<'_>| backup.0.iter().all(|image| image.kept) || stand_ins.contains(&backup.id());
        let backups = manifest.groups().filter(is_listed).collect();
        Self { manifest, backups, problems, marks: faults.marks.clone(), has_owners }
    }

    /// Whether the image is not known to be damaged.
    pub fn is_whole(&self, image: &Image) -> bool {
        !self.problems.contains_key(&*image.file)
    }
}

/// For each damaged backup, the newest whole one that it rests on.
fn stand_ins(manifest: &Manifest, problems: &BTreeMap<&str, String>) -> BTreeSet<PointId> {
    let is_damaged = |image: &&Image| image.kept && problems.contains_key(&*image.file);
    let damaged = Vec::from_iter(manifest.images.iter().filter(is_damaged));
    if damaged.is_empty() {
        return BTreeSet::new();
    }
    // A file that no backup needs never counts again, because a writer that hangs may be about to remove it.
    let needed = BTreeSet::from_iter(manifest.needed().into_iter().map(|image| &image.file));
    let is_whole = |image: &Image| {
        (image.kept || image.expired) && needed.contains(&image.file) && !problems.contains_key(&*image.file)
    };
    let whole =
        BTreeSet::from_iter(manifest.groups().filter(|group| group.0.iter().all(is_whole)).map(Backup::id));
    let mut newest_whole = BTreeMap::new();
    for image in &manifest.images {
        let below = || newest_whole.get(image.base.as_ref()?).copied();
        let found = whole.get(&image.id).copied().or_else(below);
        newest_whole.extend(found.map(|id| (&image.file, id)));
    }
    damaged.into_iter().filter_map(|image| newest_whole.get(&image.file).copied()).collect()
}
