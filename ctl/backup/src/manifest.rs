//! The manifest of a directory of backups: plain data, stored as JSON.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use anyhow::{Result, ensure};
use blkrepl_api::backups::{Fork, MirrorTerm};
use blkrepl_api::plans::GRACE_S;
use blkrepl_api::snapshots::PointId;
use blkrepl_api::time::exact_span;
use blkrepl_cluster::{Level, Retention};
use blkrepl_core::types::VOLUME_SIZE_MAX;
use blkrepl_host::config::check_name;
use serde::{Deserialize, Serialize};

use crate::hash::{BLOCK, ContentHash};

/// The longest manifest that is read or written.
pub(crate) const BYTES_MAX: usize = 256 << 20;
/// A longer manifest is written without indentation, which is quicker to write and to read.
const INDENTED_BYTES_MAX: usize = 512 << 10;
/// No backup begins that takes the compact JSON beyond this. Earlier releases read 64 MiB, and the rest is room to
/// finish, pin and prune backups.
const GROWN_BYTES_MAX: usize = 60 << 20;
/// Each change of the manifest has so many numbers for new images, so that a removed image leaves its number unused.
const NUMBERS_PER_CHANGE: u64 = 4096;

/// The formats of a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Without `sum`, and without a copy. Release 0.4.0 reads it, and drops the fields that it does not know.
    First = 1,
    /// With both.
    Second = 2,
    /// With owners, rules and branches, and with a label beside each image.
    Third = 3,
}

/// A manifest has a format that this release does not know. That is no damage.
#[derive(Debug, thiserror::Error)]
#[error("it has format {0}, which needs a later release of blkrepl")]
pub(crate) struct LaterFormat(u32);

impl Format {
    /// The format for a cluster at this feature level, before it is known who else uses the directory.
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
    pub serial: u64,
    /// Random. It tells directories apart that are mounted at the same path in turn.
    pub id: String,
    /// In the order in which they were made. The images of one backup follow each other.
    pub images: Vec<Image>,
    /// Cluster files that describe the volumes of a backup and their services. Most backups share theirs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) descriptions: BTreeMap<String, String>,
    /// The rule by which each owner has last pruned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) rules: Vec<Rule>,
}

/// Who has made a backup. With the ids of the backup's volumes, which no two clusters share, this is an identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Owner {
    /// The plan with this name.
    Plan(String),
    /// A timer with this interval, in seconds.
    Timer(u64),
    /// `blkrepl backup` without an interval.
    Hand,
    /// The same with this `--keep`, which has taken turns with another one.
    Script(Retention),
    /// `blkrepl backup run` for this plan, or nobody that is known. No rule removes such a backup.
    Run(String),
}

/// How an owner prunes the backups of some volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rule {
    pub(crate) owner: Owner,
    /// Sorted.
    pub(crate) volume_ids: Vec<String>,
    /// `None` keeps all.
    pub(crate) keep: Option<Retention>,
    /// When it has taken its place, in seconds since 1970. An earlier consent was to another change.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) since: u64,
    /// The changed rule that waits for the end of its grace.
    pub(crate) next: Option<NextRule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NextRule {
    pub(crate) keep: Retention,
    /// When it was first used, in seconds since 1970.
    pub(crate) since: u64,
    /// How long it waits from then on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) grace_s: u64,
    /// The number of backups that it removes.
    pub(crate) count: usize,
}

impl NextRule {
    /// The seconds for which it waits: at least a day, whatever the file says.
    pub(crate) fn grace(&self) -> u64 {
        self.grace_s.max(GRACE_S)
    }
}

/// What an image goes on from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Descent {
    /// The id of its branch.
    pub(crate) branch: String,
    /// The backup before it in that branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parent: Option<PointId>,
    /// Where the branch has left another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fork: Option<Fork>,
    /// The id of the cluster that has made it.
    pub(crate) site: String,
    /// Which source of a mirror that cluster was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mirror: Option<MirrorTerm>,
    /// The id of the volume's last rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rollback: Option<PointId>,
}

impl std::fmt::Display for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Plan(name) => write!(f, "plan {name}"),
            Self::Timer(every_s) => write!(f, "timer {}", exact_span(*every_s)),
            Self::Hand => f.write_str("by hand"),
            Self::Script(keep) => write!(f, "script {keep}"),
            Self::Run(_) => f.write_str("none"),
        }
    }
}

impl Rule {
    /// Whether one rule takes the other's place. A plan has one rule, whichever volumes it gets or loses.
    pub(crate) fn is_for(&self, other: &Self) -> bool {
        let shares = || self.volume_ids.iter().any(|id| other.volume_ids.contains(id));
        self.owner == other.owner
            && if matches!(self.owner, Owner::Plan(_)) {
                shares()
            } else {
                self.volume_ids == other.volume_ids
            }
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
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
    /// Rises with each image. This and the following fields are stored only in the third format.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) number: u64,
    /// Whose rule may remove it; `None` if an earlier release has made it, and no rule has taken it over yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// `None` if an earlier release has made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub descent: Option<Box<Descent>>,
    /// Counts in the newest backup of a branch: the branch was given up. So a further backup opens it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_closed: bool,
    /// Counts in the newest backup of a branch: the volume has gone on from it in another directory of its plan.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_left: bool,
    /// About how long a full image of the same content would be; 0 if that is not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) full_bytes: u64,
    /// It should have been a full image, but there was no room for one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) puts_off_full: bool,
    /// Its entry was lost, and is rebuilt from the file alone. So `hash` says nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_hash: bool,
    /// Its entry is rebuilt from a file that fails `qemu-img check`, as when the file was cut short.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_corrupt: bool,
}

impl Image {
    /// The plan for which it was made, if that is on record.
    pub fn plan(&self) -> Option<&str> {
        match self.owner.as_ref()? {
            Owner::Plan(name) | Owner::Run(name) if !name.is_empty() => Some(name),
            _ => None,
        }
    }

    /// True if the volume held only zeroes.
    pub fn is_blank(&self) -> bool {
        self.hash == ContentHash::default() && !self.lacks_hash
    }

    /// The id of its branch. The images of an earlier release have one branch for each volume.
    pub fn branch(&self) -> &str {
        self.descent.as_ref().map_or(&self.volume_id, |descent| &descent.branch)
    }

    /// The id of the cluster that has made it, unless an earlier release has.
    pub fn site(&self) -> Option<&str> {
        Some(&self.descent.as_ref()?.site)
    }

    pub(crate) fn fork(&self) -> Option<&Fork> {
        self.descent.as_ref()?.fork.as_ref()
    }

    /// Fails unless the name is a plain file name, and the size is that of a volume.
    pub(crate) fn check(&self) -> Result<()> {
        let Self { file, volume, size, .. } = self;
        check_name(volume)?;
        let label = file.strip_prefix(volume).and_then(|rest| rest.strip_prefix('@')?.strip_suffix(".qcow2"));
        ensure!(label.is_some_and(|label| check_name(label).is_ok()), "'{file}' is no name of a backup");
        ensure!(size % BLOCK == 0 && *size <= VOLUME_SIZE_MAX, "{file} has an impossible size");
        Ok(())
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
            number: 0,
            owner: None,
            descent: None,
            is_closed: false,
            is_left: false,
            full_bytes: 0,
            puts_off_full: false,
            lacks_hash: false,
            is_corrupt: false,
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
            rules: Vec::new(),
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

    /// Whether it records owners, rules and branches.
    pub fn has_owners(&self) -> bool {
        self.format >= Format::Third as u32
    }

    /// Raises the format, and numbers the images in their order. The numbers that rise already stay.
    pub(crate) fn adopt_order(&mut self, format: Format) {
        self.format = self.format.max(format as u32);
        let mut last = 0u64;
        for image in &mut self.images {
            image.number = image.number.max(last.saturating_add(1));
            last = image.number;
        }
        self.serial = self.serial.max(last / NUMBERS_PER_CHANGE);
    }

    /// Adds the image of a backup that begins.
    pub(crate) fn add(&mut self, image: Image) {
        let last = self.images.last().map_or(0, |last| last.number);
        let number = self.serial.saturating_mul(NUMBERS_PER_CHANGE).max(last.saturating_add(1));
        self.images.push(Image { number, ..image });
    }

    /// Ends the backup that was added last. It closes the branches whose heads are in these files.
    pub(crate) fn finish(&mut self, images: &[Image], closes: &[String]) {
        for (begun, image) in self.images.iter_mut().rev().zip(images.iter().rev()) {
            *begun = Image { number: begun.number, ..image.clone() };
        }
        // The head of a closed branch was promised to stay, and an outdated machine has now gone on from it.
        let parents = Vec::from_iter(images.iter().filter_map(|image| image.descent.as_ref()?.parent));
        let reopened = self.images.iter().filter(|image| image.is_closed && parents.contains(&image.id));
        let reopened = Vec::from_iter(reopened.map(|image| image.id));
        for image in &mut self.images {
            image.pinned |= reopened.contains(&image.id);
            image.is_closed |= closes.contains(&image.file);
        }
    }

    /// Counts a change, and drops what no image needs, or the format cannot have. The format is at least `format`.
    pub(crate) fn settle(&mut self, format: Format) {
        let used = BTreeSet::from_iter(self.images.iter().flat_map(|image| &image.description));
        self.descriptions.retain(|key, _| used.contains(key));
        self.rules.retain(|rule| {
            let mut owned =
                self.images.iter().rev().filter(|image| image.owner.as_ref() == Some(&rule.owner));
            owned.any(|image| rule.volume_ids.contains(&image.volume_id))
        });
        self.format = self.format.max(format as u32);
        self.serial = self.serial.saturating_add(1);
        if !self.has_owners() {
            self.rules.clear();
            for image in &mut self.images {
                image.number = 0;
                image.owner = None;
                image.descent = None;
                image.is_closed = false;
                image.is_left = false;
                image.full_bytes = 0;
                image.puts_off_full = false;
            }
        }
    }

    /// Settles a change, and returns the content of the file. Fails if that could not be read.
    pub fn encode(&mut self, format: Format) -> Result<String> {
        self.check()?;
        self.settle(format);
        let mut text = serde_json::to_string(self)?;
        self.sum = (!self.is_old()).then(|| blake3::hash(text.as_bytes()).into());
        if text.len() <= INDENTED_BYTES_MAX {
            text = serde_json::to_string_pretty(self)?;
        } else if let Some(sum) = self.sum {
            text.insert_str(opening(self.format).len(), &sum_field(sum)?);
        }
        self.sum = None;
        self.number_in_memory();
        ensure!(text.len() < BYTES_MAX, "the manifest would have over {} MiB", BYTES_MAX >> 20);
        text.push('\n');
        Ok(text)
    }

    /// The older formats store no numbers.
    pub(crate) fn number_in_memory(&mut self) {
        if !self.has_owners() {
            self.images.iter_mut().zip(1..).for_each(|(image, number)| image.number = number);
        }
    }

    /// Fails if a manifest of this length lists too much, now that it has the images of a new backup.
    pub(crate) fn check_room(json: &str) -> Result<()> {
        ensure!(
            json.len() <= GROWN_BYTES_MAX,
            "the directory has too many backups: its manifest would have over {} MiB. Remove some with --keep or \
             `blkrepl backup delete`, or back up to another directory",
            GROWN_BYTES_MAX >> 20
        );
        Ok(())
    }

    /// Reads a manifest.
    pub fn parse(json: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        ensure!(json.len() <= BYTES_MAX, "it has over {} MiB", BYTES_MAX >> 20);
        let parsed = serde_json::from_slice::<Self>(str::from_utf8(json)?.as_bytes());
        let format = match &parsed {
            Ok(manifest) => manifest.format,
            Err(_) => serde_json::from_slice::<Head>(json)?.format,
        };
        ensure!((1..=Format::Third as u32).contains(&format), LaterFormat(format));
        let mut manifest = parsed?;
        let has_sum = match manifest.sum.take() {
            Some(sum) => !manifest.is_old() && manifest.has_sum(json, sum)?,
            None => manifest.is_old(),
        };
        ensure!(has_sum, "it does not have its hash");
        manifest.check()?;
        manifest.number_in_memory();
        Ok(manifest)
    }

    /// A compact file is what was hashed, with the sum put in.
    fn has_sum(&self, json: &[u8], sum: ContentHash) -> Result<bool> {
        let opening = opening(self.format);
        let rest = json.trim_ascii_end().strip_prefix((opening.clone() + &sum_field(sum)?).as_bytes());
        let hash_of = |rest| {
            ContentHash::from(blake3::Hasher::new().update(opening.as_bytes()).update(rest).finalize())
        };
        Ok(rest.map(hash_of) == Some(sum) || sum == blake3::hash(&serde_json::to_vec(self)?).into())
    }

    /// Fails unless every name is a plain file name, and every chain has an end.
    fn check(&self) -> Result<()> {
        let mut files = HashSet::with_capacity(self.images.len());
        for image @ Image { file, base, .. } in &self.images {
            image.check()?;
            ensure!(
                base.as_ref().is_none_or(|base| files.contains(base)),
                "the base of {file} is not listed"
            );
            ensure!(files.insert(file), "{file} is listed twice");
        }
        Ok(())
    }

    /// The images by their instants, oldest first.
    pub fn groups(&self) -> impl Iterator<Item = Backup<'_>> {
        self.images.chunk_by(|one, next| one.id == next.id).map(Backup)
    }

    /// The files of an image: the full image first, and the image itself last.
    pub(crate) fn chain(&self, image: &Image) -> Vec<&Image> {
        let mut wanted = Some(&image.file);
        let mut chain = Vec::new();
        let mut earlier = self.images.iter().rev();
        while let Some(other) = wanted.and_then(|file| earlier.find(|other| other.file == *file)) {
            wanted = other.base.as_ref();
            chain.push(other);
        }
        chain.reverse();
        chain
    }

    /// The images that are kept, and those that they rest on, oldest first.
    pub(crate) fn needed(&self) -> Vec<&Image> {
        self.by_need(true)
    }

    /// The other images, oldest first.
    pub(crate) fn unneeded(&self) -> Vec<&Image> {
        self.by_need(false)
    }

    fn by_need(&self, wanted: bool) -> Vec<&Image> {
        let mut found = Vec::new();
        let mut bases = BTreeSet::new();
        for image in self.images.iter().rev() {
            let is_needed = bases.remove(&image.file) || image.kept;
            if is_needed {
                bases.extend(&image.base);
            }
            found.extend((is_needed == wanted).then_some(image));
        }
        found.reverse();
        found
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

/// How the compact JSON of a manifest begins.
fn opening(format: u32) -> String {
    format!(r#"{{"format":{format},"#)
}

/// What follows there in the file.
fn sum_field(sum: ContentHash) -> Result<String> {
    Ok(format!(r#""sum":{},"#, serde_json::to_string(&sum)?))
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
        assert_eq!(Manifest::parse(STORED.as_bytes()).unwrap().needed().len(), 2);
        for (from, to, words) in [
            (r#""format": 1"#, r#""format": 4"#, "later release"),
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
    fn a_long_manifest_is_written_without_indentation_and_has_the_same_sum() {
        for format in [Format::Second, Format::Third] {
            let mut manifest = Manifest::new(1);
            (0..3000)
                .for_each(|at| manifest.add(Image { file: format!("db@{at}.qcow2"), ..Image::sample() }));
            let compact = manifest.encode(format).unwrap();
            assert_eq!(compact.lines().count(), 1);
            let indented =
                serde_json::to_vec_pretty(&serde_json::from_str::<Manifest>(&compact).unwrap()).unwrap();
            assert_eq!(Manifest::parse(compact.as_bytes()).unwrap(), manifest);
            assert_eq!(Manifest::parse(&indented).unwrap(), manifest);
            assert!(Manifest::parse(compact.replace("db@2999", "db@3000").as_bytes()).is_err());
        }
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
