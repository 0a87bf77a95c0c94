//! The manifest of a directory of backups: plain data, stored as JSON.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use blkrepl_api::snapshots::PointId;
use blkrepl_core::types::VOLUME_SIZE_MAX;
use blkrepl_host::config::check_name;
use serde::{Deserialize, Serialize};

use crate::hash::{BLOCK_BYTES, ContentHash};

const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    format: u32,
    /// Random. It tells directories apart that are mounted at the same path in turn.
    pub id: String,
    /// In the order in which they were made. The images of one backup follow each other.
    pub images: Vec<Image>,
}

/// One qcow2 file: the content of one volume at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub file: String,
    /// The backing file; `None` for a full image.
    pub base: Option<String>,
    /// False for a file that is no backup, because it is unfinished or pruned. It goes as soon as it can.
    pub kept: bool,
    pub volume: String,
    pub volume_id: String,
    /// The id of the snapshot, which the images of one backup share.
    pub id: PointId,
    /// When the snapshot was taken, in seconds since 1970.
    pub time: u64,
    /// The value of `--every` with which it was made, in seconds.
    pub every_s: Option<u64>,
    /// The size of the volume.
    pub size: u64,
    /// The length of the file.
    pub file_bytes: u64,
    /// The hash of the volume's whole content.
    pub hash: ContentHash,
}

/// The images that were taken at one instant; at least one.
#[derive(Clone, Copy, Debug)]
pub struct Backup<'m>(pub &'m [Image]);

impl<'m> Backup<'m> {
    pub fn id(self) -> PointId {
        self.0[0].id
    }

    pub fn time(self) -> u64 {
        self.0[0].time
    }

    pub fn image_of(self, volume: &str) -> Option<&'m Image> {
        self.0.iter().find(|image| image.volume == volume)
    }

    /// Whether it has all these volumes.
    pub fn covers(self, volumes: &[String]) -> bool {
        volumes.iter().all(|volume| self.image_of(volume).is_some())
    }
}

impl Manifest {
    pub(crate) fn new(id: u128) -> Self {
        Self { format: FORMAT, id: format!("{id:032x}"), images: Vec::new() }
    }

    /// Reads a manifest. Afterwards every name is a plain file name, and every chain has an end.
    pub(crate) fn parse(json: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let Head { format } = serde_json::from_slice(json)?;
        ensure!(format == FORMAT, "it has format {format}, which needs a later release of blkrepl");
        let manifest: Self = serde_json::from_slice(json)?;
        let mut files = BTreeSet::new();
        for Image { file, base, volume, size, .. } in &manifest.images {
            check_name(volume)?;
            let label = file.strip_prefix(&format!("{volume}@")).and_then(|rest| rest.strip_suffix(".qcow2"));
            ensure!(label.is_some_and(|label| check_name(label).is_ok()), "'{file}' is no name of a backup");
            ensure!(
                size % BLOCK_BYTES as u64 == 0 && *size <= VOLUME_SIZE_MAX,
                "{file} has an impossible size"
            );
            ensure!(
                base.as_ref().is_none_or(|base| files.contains(base)),
                "the base of {file} is not listed"
            );
            ensure!(files.insert(file), "{file} is listed twice");
        }
        Ok(manifest)
    }

    /// The backups, oldest first.
    pub fn backups(&self) -> Vec<Backup<'_>> {
        let groups = self.images.chunk_by(|one, next| one.id == next.id);
        groups.filter(|images| images.iter().all(|image| image.kept)).map(Backup).collect()
    }

    /// An image, its base, and so on down to the full image.
    pub(crate) fn chain<'m>(&'m self, image: &'m Image) -> impl Iterator<Item = &'m Image> {
        std::iter::successors(Some(image), |image| {
            let base = image.base.as_ref()?;
            self.images.iter().find(|other| other.file == *base)
        })
    }

    /// The images whose base is `image`.
    pub(crate) fn resting_on(&self, image: &Image) -> Vec<&Image> {
        self.images.iter().filter(|other| other.base.as_ref() == Some(&image.file)).collect()
    }

    /// Records that `base` has taken the content and the name of the one image that rested on it.
    pub(crate) fn note_merged(&mut self, base: &Image, file_bytes: u64) {
        self.images.retain(|image| image.file != base.file);
        for image in self.images.iter_mut().filter(|image| image.base.as_ref() == Some(&base.file)) {
            (image.base, image.file_bytes) = (base.base.clone(), file_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// As the first release with backups writes it.
    const STORED: &str = r#"{"format": 1, "id": "01", "images": [
        {"file": "db@a.qcow2", "base": null, "kept": true, "volume": "db", "volume_id": "7", "id": "0a", "time": 5,
         "every_s": null, "size": 8192, "file_bytes": 9,
         "hash": "0000000000000000000000000000000000000000000000000000000000000001"},
        {"file": "db@b.qcow2", "base": "db@a.qcow2", "kept": true, "volume": "db", "volume_id": "7", "id": "0b",
         "time": 6, "every_s": 60, "size": 8192, "file_bytes": 9,
         "hash": "0000000000000000000000000000000000000000000000000000000000000002"}]}"#;

    #[test]
    fn a_manifest_names_only_files_of_its_directory_and_has_no_circle() {
        assert_eq!(Manifest::parse(STORED.as_bytes()).unwrap().backups().len(), 2);
        for (from, to, words) in [
            (r#""format": 1"#, r#""format": 2"#, "later release"),
            ("db@b.qcow2", "db@../b.qcow2", "no name of a backup"),
            ("db@b.qcow2", "db@a.qcow2", "twice"),
            (r#""base": null"#, r#""base": "db@b.qcow2""#, "not listed"),
            ("8192", "8191", "impossible size"),
        ] {
            let error = Manifest::parse(STORED.replace(from, to).as_bytes()).unwrap_err().to_string();
            assert!(error.contains(words), "{to}: {error}");
        }
    }

    proptest! {
        #[test]
        fn a_damaged_manifest_is_refused_or_has_chains_that_end(at in 0..STORED.len(), byte: u8) {
            let mut json = STORED.as_bytes().to_vec();
            json[at] = byte;
            if let Ok(manifest) = Manifest::parse(&json) {
                prop_assert!(manifest.images.iter().all(|image| manifest.chain(image).take(3).count() < 3));
            }
        }
    }
}
