//! The manifest of a directory of backups: plain data, stored as JSON.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use blkrepl_api::snapshots::PointId;
use blkrepl_cluster::Level;
use blkrepl_core::types::VOLUME_SIZE_MAX;
use blkrepl_host::config::check_name;
use serde::{Deserialize, Serialize};

use crate::hash::{BLOCK, ContentHash};

/// The longest manifest that is read or written.
pub(crate) const BYTES_MAX: usize = 256 << 20;
/// The longest manifest that earlier releases read. They could write a longer one.
const RELEASED_BYTES_MAX: usize = 64 << 20;
/// No backup begins that takes the compact JSON beyond this. The rest is room to finish, pin and prune backups.
const GROWN_BYTES_MAX: usize = 60 << 20;

/// The formats of a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Without `sum`, and without a copy. Release 0.4.0 reads it, and drops the fields that it does not know.
    First = 1,
    /// With both.
    Second = 2,
}

impl Format {
    /// The newest format that every release reads which can run at this feature level.
    pub fn at(level: u32) -> Self {
        if level < Level::PLANS.into() { Self::First } else { Self::Second }
    }
}

/// What a directory holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    format: u32,
    /// Only in the file: the hash of the compact JSON of the other fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sum: Option<ContentHash>,
    /// Counts the changes, so that the newer one of two copies is known.
    #[serde(default)]
    pub(crate) serial: u64,
    /// Random. It tells directories apart that are mounted at the same path in turn.
    pub id: String,
    /// In the order in which they were made. The images of one backup follow each other.
    pub images: Vec<Image>,
    /// Cluster files that describe the volumes of a backup and their services. Most backups share theirs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) descriptions: BTreeMap<String, String>,
}

/// One qcow2 file: the content of one volume at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The name of the file.
    pub file: String,
    /// The backing file; `None` for a full image.
    pub base: Option<String>,
    /// False for a file that is no backup, because it is unfinished, expired or deleted. It goes as soon as it can.
    pub kept: bool,
    /// A retention has given it up. While the file is there, it can stand in for a damaged backup that rests on it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expired: bool,
    /// No retention gives it up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// The name that the volume had.
    pub volume: String,
    /// What tells the volume from others of that name.
    pub volume_id: String,
    /// The id of the snapshot, which the images of one backup share.
    pub id: PointId,
    /// When the snapshot was taken, in seconds since 1970.
    pub time: u64,
    /// The interval of the schedule that has made it, in seconds; `None` if it was made by hand.
    pub every_s: Option<u64>,
    /// If the volume had been restored in place: the name of the snapshot before the last such restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<String>,
    /// The size of the volume.
    pub size: u64,
    /// The length of the file.
    pub file_bytes: u64,
    /// The BLAKE3 hash of the file. An image that has one also has sums.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_hash: Option<ContentHash>,
    /// The hash of the volume's whole content.
    pub hash: ContentHash,
    /// The key of its backup's description.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
}

impl Image {
    /// True if the volume held only zeroes.
    pub fn is_blank(&self) -> bool {
        self.hash == ContentHash::default()
    }

    /// The image of a snapshot that is still to be planned.
    pub fn new(volume: &str, volume_id: &str, id: PointId, time: u64, size: u64) -> Self {
        let volume = volume.into();
        let volume_id = volume_id.into();
        Self {
            file: Default::default(),
            base: Default::default(),
            kept: Default::default(),
            expired: Default::default(),
            pinned: Default::default(),
            volume,
            volume_id,
            id,
            time,
            every_s: Default::default(),
            size,
            file_bytes: Default::default(),
            file_hash: Default::default(),
            hash: Default::default(),
            restore: None,
            description: None,
        }
    }
}

/// The images that were taken at one instant; at least one.
#[derive(Clone, Copy, Debug)]
pub struct Backup<'m>(pub &'m [Image]);

impl<'m> Backup<'m> {
    /// The id of its snapshot.
    pub fn id(self) -> PointId {
        self.0[0].id
    }

    /// When its snapshot was taken, in seconds since 1970.
    pub fn time(self) -> u64 {
        self.0[0].time
    }

    /// The image of the volume that had this name.
    pub fn image_of(self, volume: &str) -> Option<&'m Image> {
        self.0.iter().find(|image| image.volume == volume)
    }

    /// Whether it has volumes of all these names.
    pub fn covers(self, volumes: &[String]) -> bool {
        volumes.iter().all(|volume| self.image_of(volume).is_some())
    }
}

impl Manifest {
    pub(crate) fn new(id: u128) -> Self {
        Self {
            format: Format::First as u32,
            sum: None,
            serial: 0,
            id: format!("{id:032x}"),
            images: Vec::new(),
            descriptions: BTreeMap::new(),
        }
    }

    /// The cluster file that describes a backup's volumes and their services; `None` for one of an earlier release.
    pub fn description(&self, backup: Backup<'_>) -> Option<&str> {
        self.descriptions.get(backup.0[0].description.as_ref()?).map(String::as_str)
    }

    /// Whether release 0.4.0 can read and change it.
    pub fn is_old(&self) -> bool {
        self.format == Format::First as u32
    }

    fn compute_sum(&self) -> Result<ContentHash> {
        Ok(blake3::hash(&serde_json::to_vec(self)?).into())
    }

    /// Counts a change, and returns the content of the file, at least in `format`. Fails if it could not be read.
    pub(crate) fn encode(&mut self, format: Format) -> Result<String> {
        self.check()?;
        let used = BTreeSet::from_iter(self.images.iter().flat_map(|image| &image.description));
        self.descriptions.retain(|key, _| used.contains(key));
        self.format = self.format.max(format as u32);
        self.serial = self.serial.saturating_add(1);
        if !self.is_old() {
            self.sum = Some(self.compute_sum()?);
        }
        let text = self.text(RELEASED_BYTES_MAX);
        self.sum = None;
        text
    }

    /// Indented if that takes at most `indented_max` bytes, and otherwise compact.
    fn text(&self, indented_max: usize) -> Result<String> {
        let mut text = serde_json::to_string_pretty(self)?;
        if text.len() >= indented_max {
            text = serde_json::to_string(self)?;
        }
        ensure!(text.len() < BYTES_MAX, "the manifest would have over {} MiB", BYTES_MAX >> 20);
        Ok(text + "\n")
    }

    /// Fails if the manifest lists too much, now that it has the images of a new backup.
    pub(crate) fn check_room(&self) -> Result<()> {
        ensure!(
            serde_json::to_vec(self)?.len() <= GROWN_BYTES_MAX,
            "the directory has too many backups: its manifest would have over {} MiB. Remove some with --keep or \
             `blkrepl backup delete`, or back up to another directory",
            GROWN_BYTES_MAX >> 20
        );
        Ok(())
    }

    /// Reads a manifest.
    pub(crate) fn parse(json: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        ensure!(json.len() <= BYTES_MAX, "it has over {} MiB", BYTES_MAX >> 20);
        let parsed = serde_json::from_slice::<Self>(json);
        let format = match &parsed {
            Ok(manifest) => manifest.format,
            Err(_) => serde_json::from_slice::<Head>(json)?.format,
        };
        ensure!(
            (1..=Format::Second as u32).contains(&format),
            "it has format {format}, which needs a later release of blkrepl"
        );
        let mut manifest = parsed?;
        let sum = manifest.sum.take();
        ensure!(
            sum == (!manifest.is_old()).then(|| manifest.compute_sum()).transpose()?,
            "it does not have its hash"
        );
        manifest.check()?;
        Ok(manifest)
    }

    /// Fails unless every name is a plain file name, and every chain has an end.
    fn check(&self) -> Result<()> {
        let mut files = BTreeSet::new();
        for Image { file, base, volume, size, .. } in &self.images {
            check_name(volume)?;
            let label = file.strip_prefix(&format!("{volume}@")).and_then(|rest| rest.strip_suffix(".qcow2"));
            ensure!(label.is_some_and(|label| check_name(label).is_ok()), "'{file}' is no name of a backup");
            ensure!(size % BLOCK == 0 && *size <= VOLUME_SIZE_MAX, "{file} has an impossible size");
            ensure!(
                base.as_ref().is_none_or(|base| files.contains(base)),
                "the base of {file} is not listed"
            );
            ensure!(files.insert(file), "{file} is listed twice");
        }
        Ok(())
    }

    /// The images by their instants, oldest first.
    pub(crate) fn groups(&self) -> impl Iterator<Item = Backup<'_>> {
        self.images.chunk_by(|one, next| one.id == next.id).map(Backup)
    }

    /// The backups that are kept, oldest first.
    pub(crate) fn backups(&self) -> Vec<Backup<'_>> {
        self.groups().filter(|backup| backup.0.iter().all(|image| image.kept)).collect()
    }

    /// The files of an image: the full image first, and the image itself last.
    pub(crate) fn chain(&self, image: &Image) -> Vec<&Image> {
        let mut wanted = Some(&image.file);
        let mut chain = Vec::new();
        for other in self.images.iter().rev() {
            if wanted == Some(&other.file) {
                wanted = other.base.as_ref();
                chain.push(other);
            }
        }
        chain.reverse();
        chain
    }

    /// The images that are kept, and those that they rest on, oldest first.
    pub(crate) fn needed(&self) -> Vec<&Image> {
        let mut needed = Vec::new();
        let mut bases = BTreeSet::new();
        for image in self.images.iter().rev() {
            if image.kept || bases.contains(&image.file) {
                bases.extend(&image.base);
                needed.push(image);
            }
        }
        needed.reverse();
        needed
    }

    /// Release 0.4.0 prunes by merging an increment into its base, and renaming the base. Records the merges that have
    /// ended after the manifest was last written. `length` is that of a file, if it exists.
    pub(crate) fn note_merges(&mut self, length: impl Fn(&str) -> Option<u64>) {
        for file in
            Vec::from_iter(self.images.iter().filter(|image| !image.kept).map(|image| image.file.clone()))
        {
            let Some(at) = self.images.iter().position(|image| image.file == file) else { continue };
            let base = self.images[at].base.clone();
            let mut tops = self.images.iter_mut().filter(|image| image.base.as_ref() == Some(&file));
            if let (Some(top), None, None) = (tops.next(), tops.next(), length(&file))
                && let Some(file_bytes) = length(&top.file)
                // Otherwise the file is as it was written, and its base is lost.
                && (top.file_hash.is_none() || file_bytes != top.file_bytes)
            {
                top.base = base;
                top.file_bytes = file_bytes;
                top.file_hash = None;
                self.images.remove(at);
            }
        }
    }
}

#[cfg(test)]
impl Image {
    pub(crate) fn sample() -> Self {
        Self { file: "db@a.qcow2".into(), ..Self::new("db", "", PointId(10), 0, 0) }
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
            (r#""format": 1"#, r#""format": 3"#, "later release"),
            (r#""format": 1"#, r#""format": 2"#, "its hash"),
            ("db@b.qcow2", "db@../b.qcow2", "no name of a backup"),
            ("db@b.qcow2", "db@a.qcow2", "twice"),
            (r#""base": null"#, r#""base": "db@b.qcow2""#, "not listed"),
            ("8192", "8191", "impossible size"),
        ] {
            let error = Manifest::parse(STORED.replace(from, to).as_bytes()).unwrap_err().to_string();
            assert!(error.contains(words), "{to}: {error}");
        }
    }

    /// Directories hold such manifests, so the sum must never change.
    #[test]
    fn the_sum_is_that_of_the_compact_text() {
        let mut manifest = Manifest { images: vec![Image::sample()], ..Manifest::new(1) };
        let zeroes = "0".repeat(64);
        let compact = format!(
            r#"{{"format":2,"serial":1,
            "id":"{:032x}","images":[{{"file":"db@a.qcow2","base":null,"kept":false,"volume":"db",
            "volume_id":"","id":"{:032x}","time":0,"every_s":null,"size":0,"file_bytes":0,"hash":"{zeroes}"}}]}}"#,
            1, 10
        );
        let sum = blake3::hash(String::from_iter(compact.split_whitespace()).as_bytes());
        assert!(manifest.encode(Format::Second).unwrap().contains(&format!(r#""sum": "{sum}""#)));
    }

    #[test]
    fn a_merge_that_an_earlier_release_has_not_recorded_is_noticed() {
        let cut_short = Manifest::parse(STORED.replacen("true", "false", 1).as_bytes()).unwrap();
        let mut before = cut_short.clone();
        let mut after = cut_short.clone();
        before.note_merges(|_| Some(9));
        after.note_merges(|file| (file == "db@b.qcow2").then_some(77));
        assert_eq!(before, cut_short);
        assert_eq!(after.images, [Image { base: None, file_bytes: 77, ..cut_short.images[1].clone() }]);
    }

    #[test]
    fn a_file_with_a_hash_counts_as_merged_only_if_it_has_changed() {
        let mut lost = Manifest::parse(STORED.replacen("true", "false", 1).as_bytes()).unwrap();
        lost.images[1].file_hash = Some(ContentHash::default());
        let mut noted = lost.clone();
        noted.note_merges(|file| (file == "db@b.qcow2").then_some(9));
        assert_eq!(noted, lost);
        noted.note_merges(|file| (file == "db@b.qcow2").then_some(77));
        assert_eq!(
            noted.images,
            [Image { base: None, file_bytes: 77, file_hash: None, ..lost.images[1].clone() }]
        );
    }

    #[test]
    fn a_manifest_that_would_be_refused_is_not_written() {
        let mut twice = Manifest { images: vec![Image::sample(); 2], ..Manifest::new(1) };
        assert!(twice.encode(Format::Second).unwrap_err().to_string().contains("twice"));
    }

    #[test]
    fn a_long_manifest_is_written_without_indentation() {
        let manifest = Manifest::parse(STORED.as_bytes()).unwrap();
        let indented = manifest.text(usize::MAX).unwrap();
        assert_eq!(manifest.text(indented.len()).unwrap(), indented);
        let compact = manifest.text(indented.len() - 1).unwrap();
        assert!(compact.len() < indented.len());
        assert_eq!(Manifest::parse(compact.as_bytes()).unwrap(), manifest);
    }

    proptest! {
        #[test]
        fn no_flipped_bit_changes_a_manifest_unnoticed(at: usize, bit in 0..8u8) {
            let mut manifest = Manifest::parse(STORED.as_bytes()).unwrap();
            manifest.images[0].pinned = true;
            let mut json = manifest.encode(Format::Second).unwrap().into_bytes();
            let at = at % json.len();
            json[at] ^= 1 << bit;
            prop_assert!(Manifest::parse(&json).ok().is_none_or(|read| read == manifest));
        }

        #[test]
        fn a_damaged_manifest_is_refused_or_has_chains_that_end(at in 0..STORED.len(), byte: u8) {
            let mut json = STORED.as_bytes().to_vec();
            json[at] = byte;
            if let Ok(manifest) = Manifest::parse(&json) {
                prop_assert!(manifest.images.iter().all(|image| manifest.chain(image)[0].base.is_none()));
            }
        }
    }
}
