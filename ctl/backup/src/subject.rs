//! Which images an operator means by the name of a volume. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::manifest::{Backup, Image};

/// The images with a name, and those of the same data under another name, as at the far site of a mirror.
#[derive(Debug)]
pub struct Subject<'m> {
    name: String,
    /// The ids of the volumes that are the twin of the last volume with the name, or share a branch with it.
    twins: BTreeSet<&'m str>,
}

impl<'m> Subject<'m> {
    /// What each of these names stands for among `backups`.
    pub fn all(backups: &[Backup<'m>], names: &[String]) -> Vec<Self> {
        let images = || backups.iter().flat_map(|backup| backup.0);
        let last_by_id = BTreeMap::from_iter(images().map(|image| (&*image.volume_id, image)));
        let last_by_name = BTreeMap::from_iter(images().map(|image| (&image.volume, image)));
        let subject = |name: &String| {
            let is_twin = |other: &Image| {
                last_by_name.get(name).is_some_and(|own| {
                    other.volume_id != own.volume_id
                        && !names.contains(&other.volume)
                        && (other.is_same_volume(own) || other.branch() == own.branch())
                })
            };
            let twins = last_by_id.iter().filter(|(_, other)| is_twin(other)).map(|(id, _)| *id).collect();
            Self { name: name.clone(), twins }
        };
        names.iter().map(subject).collect()
    }

    /// Its image in a backup. The sites may use one name for different volumes, so a twin comes first.
    pub fn image_in(&self, backup: Backup<'m>) -> Option<&'m Image> {
        let twin = backup.0.iter().find(|image| self.twins.contains(&*image.volume_id));
        twin.or_else(|| backup.image_of(&self.name))
    }
}
