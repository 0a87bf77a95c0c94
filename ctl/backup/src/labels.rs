//! The label beside each image, which repeats its entry in the manifest. If both copies of the manifest are lost, the
//! manifest is rebuilt from the labels, and from the headers of the images that have none.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::Result;
use blkrepl_api::snapshots::PointId;
use blkrepl_api::when;
use blkrepl_host::config::check_name;
use blkrepl_host::console;
use serde::{Deserialize, Serialize};

use crate::directory::{Directory, IMAGE_ENDING};
use crate::hash::ContentHash;
use crate::manifest::{BYTES_MAX, Format, Image, Manifest, Owner};
use crate::{judged, qemu};

/// What follows the name of an image in that of its label.
pub(crate) const LABEL_ENDING: &str = ".json";
/// More changes than a manifest gets after its last backup, so that a rebuilt one does not seem to have gone back.
pub(crate) const SERIAL_LEAP: u64 = 1 << 20;
/// If more labels change at once, they are not flushed one by one. A label that is lost costs only its entry's hashes.
const FLUSHED_MAX: usize = 64;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Label {
    format: u32,
    /// The hash of the compact JSON of the other fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sum: Option<ContentHash>,
    /// The id of the manifest.
    directory: String,
    image: Image,
    description: Option<String>,
}

impl Label {
    /// A label says nothing of expiry, so that pruning changes no file.
    fn of(manifest: &Manifest, image: &Image) -> Self {
        Self {
            format: 1,
            sum: None,
            directory: manifest.id.clone(),
            image: Image { kept: true, expired: false, ..image.clone() },
            description: image.description.as_ref().and_then(|key| manifest.descriptions.get(key)).cloned(),
        }
    }

    fn encode(mut self) -> Result<String> {
        self.sum = Some(blake3::hash(&serde_json::to_vec(&self)?).into());
        Ok(serde_json::to_string(&self)? + "\n")
    }

    /// `None` if the label is damaged, or of a later release.
    fn parse(json: &[u8]) -> Option<Self> {
        let mut label = serde_json::from_slice::<Self>(json).ok()?;
        let sum = label.sum.take()?;
        let is_sound = label.format == 1 && label.image.check().is_ok();
        (is_sound && sum == blake3::hash(&serde_json::to_vec(&label).ok()?).into()).then_some(label)
    }
}

pub(crate) fn label_of(image: &Image) -> String {
    image.file.clone() + LABEL_ENDING
}

/// Writes the labels that differ between the directory's manifest and the `next` one. Only those of new backups have to
/// succeed, so that backups can be deleted on a full disk.
pub(crate) fn update(directory: &Directory, next: &Manifest) -> Result<()> {
    let now = directory.manifest();
    let mut olds = now.images.iter().peekable();
    let mut changed = Vec::new();
    let pinned = next.images.iter().rev().filter(|image| image.pinned);
    let last_pins = BTreeSet::from_iter(pinned.take(FLUSHED_MAX).map(|image| image.number));
    for image in &next.images {
        while olds.next_if(|old| old.number < image.number).is_some() {}
        let old = olds.peek().filter(|old| old.file == image.file && old.file_bytes > 0);
        let is_same = |old: &Image| old == image || Label::of(now, old) == Label::of(next, image);
        let is_written = now.has_owners() && old.is_some_and(|old| is_same(old));
        // The disk may have been full when the pin was set.
        let lacks_pin = || !read(directory, &image.file).is_ok_and(|it| it.is_some_and(|it| it.image.pinned));
        if image.file_bytes > 0 && (!is_written || last_pins.contains(&image.number) && lacks_pin()) {
            changed.push((image, old.is_none()));
        }
    }
    for (image, is_new) in &changed {
        let text = Label::of(next, image).encode()?;
        let written = directory.replace(&label_of(image), &text, changed.len() <= FLUSHED_MAX);
        if *is_new {
            written?;
        }
    }
    Ok(())
}

/// Writes the label of an image again if it is missing, damaged or outdated, and says so.
pub(crate) fn mend(directory: &Directory, image: &Image) -> Result<()> {
    let manifest = directory.manifest();
    let marks = |image: &Image| (image.pinned, image.owner.clone());
    let is_right = |label: Label| marks(&label.image) == marks(image);
    if manifest.has_owners()
        && !directory.is_rebuilt()
        && !read(directory, &image.file)?.is_some_and(is_right)
    {
        directory.check_current()?;
        directory.replace(&label_of(image), &Label::of(manifest, image).encode()?, true)?;
        console::err(format_args!(
            "{} was missing, damaged or outdated, and is written again",
            label_of(image)
        ));
    }
    Ok(())
}

fn read(directory: &Directory, file: &str) -> Result<Option<Label>> {
    judged(directory.open(&format!("{file}{LABEL_ENDING}")))?.map_or(Ok(None), |found| read_from(found, file))
}

/// `None` unless `label` has a sound label of the image `file`.
fn read_from(label: File, file: &str) -> Result<Option<Label>> {
    let mut json = Vec::new();
    label.take(BYTES_MAX as u64).read_to_end(&mut json)?;
    Ok(Label::parse(&json).filter(|label| label.image.file == file))
}

/// What its label says of the image `file` in a directory that is not open.
pub(crate) fn image_at(dir: &Path, file: &str) -> Option<Image> {
    let label = File::open(dir.join(format!("{file}{LABEL_ENDING}"))).ok()?;
    Some(read_from(label, file).ok()??.image)
}

/// The manifest that the files with these `names` give; `None` if none of them is a backup.
pub(crate) fn rebuild(directory: &Directory, names: &BTreeSet<String>) -> Result<Option<Manifest>> {
    let mut labels = Vec::new();
    let mut bare = Vec::new();
    let files = names.iter().map(|name| name.strip_suffix(LABEL_ENDING).unwrap_or(name));
    for file in BTreeSet::from_iter(files.filter(|file| file.ends_with(IMAGE_ENDING))) {
        match read(directory, file)? {
            Some(label) => labels.push(label),
            None => bare.extend(from_header(directory, file)?),
        }
    }
    Ok(assemble(labels, bare))
}

impl Manifest {
    /// The manifest that these labels give without any file; `None` if none of them is sound.
    pub fn of_labels(labels: &[Vec<u8>]) -> Option<Self> {
        let labels = labels.iter().filter_map(|json| Label::parse(json));
        let by_file = BTreeMap::from_iter(labels.map(|label| (label.image.file.clone(), label)));
        assemble(by_file.into_values().collect(), Vec::new())
    }
}

/// What the name and the header of a file say. No hash vouches for it, and no rule removes it. `None` if it
/// has no header.
fn from_header(directory: &Directory, file: &str) -> Result<Option<Image>> {
    let Some(mut image) = from_name(file) else { return Ok(None) };
    let Ok(header) = judged(qemu::header(directory, file))? else { return Ok(None) };
    image.is_corrupt = judged(qemu::check_tables(directory, file))?.is_err();
    image.base = header.backing_filename;
    image.size = header.virtual_size;
    image.file_bytes = directory.length(&image)?;
    image.kept = true;
    Ok(image.check().is_ok().then_some(image))
}

/// Whether a file is named like an image.
pub(crate) fn is_image(file: &str) -> bool {
    from_name(file).is_some()
}

fn from_name(file: &str) -> Option<Image> {
    let (volume, label) = file.strip_suffix(IMAGE_ENDING)?.split_once('@')?;
    check_name(volume).and(check_name(label)).ok()?;
    let time = when::second(label.split_inclusive('Z').next()?)?;
    let image = Image::new(volume, &format!("unknown-{volume}"), PointId(time.into()), time, 0);
    Some(Image { file: file.into(), lacks_hash: true, owner: Some(Owner::Run(String::new())), ..image })
}

/// Puts images in order, so that each backup is in one piece, and each base comes before the images that rest on it.
fn assemble(mut labels: Vec<Label>, bare: Vec<Image>) -> Option<Manifest> {
    labels.sort_by_key(|label| label.image.number);
    let first = labels.first().map(|label| &label.image).or(bare.first())?;
    let mut manifest =
        Manifest::new(u128::from_le_bytes(blake3::hash(first.file.as_bytes()).as_bytes().as_chunks().0[0]));
    let mut images = Vec::new();
    for Label { directory, image, description, .. } in labels {
        manifest.id = directory;
        manifest.descriptions.extend(image.description.clone().zip(description));
        images.push(image);
    }
    let known = BTreeSet::from_iter(images.iter().chain(&bare).map(|image| image.file.clone()));
    let bases = BTreeSet::from_iter(images.iter().chain(&bare).filter_map(|image| image.base.clone()));
    // A base that is lost gets an entry too, which makes the backups above it count as damaged.
    let lost = Vec::from_iter(bases.difference(&known).filter_map(|file| from_name(file)));
    let mut unlabelled = [bare, lost].concat();
    unlabelled.sort_by_key(|image| image.time);
    for mut image in unlabelled {
        let mate = images.iter().rposition(|other| other.time == image.time && other.kept == image.kept);
        let heir = images.iter().find(|other| other.base.as_ref() == Some(&image.file));
        let base = images.iter().find(|other| Some(&other.file) == image.base.as_ref());
        if let Some(kin) = base.or(heir).filter(|kin| kin.volume == image.volume) {
            image.volume_id.clone_from(&kin.volume_id);
            image.descent.clone_from(&kin.descent);
        }
        image.id = mate.map_or(image.id, |at| images[at].id);
        let later = || images.iter().position(|other| other.time > image.time).unwrap_or(images.len());
        let at = mate.map_or_else(later, |at| at + 1);
        image.number = at.checked_sub(1).map_or(0, |before| images[before].number);
        images.insert(at, image);
    }
    let mut groups = BTreeMap::from_iter(images.chunk_by(|one, next| one.id == next.id).enumerate());
    let all = BTreeSet::from_iter(images.iter().map(|image| &image.file));
    let mut placed = BTreeSet::new();
    // After a step of the clock, a pass may leave some for the next. What no pass can place is left out.
    let mut count = usize::MAX;
    while groups.len() < count {
        count = groups.len();
        groups.retain(|_, group| {
            let waits =
                group.iter().flat_map(|it| &it.base).any(|base| all.contains(base) && !placed.contains(base));
            for image in group.iter().filter(|image| image.base.iter().all(|base| all.contains(base))) {
                if !waits {
                    placed.insert(&image.file);
                    manifest.images.push(image.clone());
                }
            }
            waits
        });
    }
    manifest.adopt_order(Format::Third);
    manifest.serial = manifest.serial.saturating_add(SERIAL_LEAP);
    Some(manifest)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn image(second: u8, base: Option<u8>) -> Image {
        let file = |second| format!("db@2026-03-01T02-00-{second:02}Z.qcow2");
        Image { base: base.map(file), kept: true, ..from_name(&file(second)).unwrap() }
    }

    proptest! {
        #[test]
        fn no_flipped_bit_changes_a_label_unnoticed(at: usize, bit in 0..8u8) {
            let label = || Label::of(&Manifest::new(1), &image(1, None));
            let mut json = label().encode().unwrap().into_bytes();
            prop_assert_eq!(Label::parse(&json), Some(label()));
            let at = at % json.len();
            json[at] ^= 1 << bit;
            prop_assert!(Label::parse(&json).is_none_or(|read| read == label()));
        }

        #[test]
        fn any_files_give_a_manifest_that_can_be_read(
            files in prop::collection::btree_map(0..12u8, (prop::option::of(0..12u8), any::<Option<u8>>()), 1..12),
        ) {
            let mut labels = Vec::new();
            let mut bare = Vec::new();
            for (second, (base, number)) in files {
                match number {
                    Some(number) => {
                        let image = Image { number: number.into(), ..image(second, base) };
                        labels.push(Label::of(&Manifest::new(1), &image));
                    }
                    None => bare.push(image(second, base)),
                }
            }
            let mut manifest = assemble(labels, bare).unwrap();
            prop_assert_eq!(Manifest::parse(manifest.encode(Format::Third).unwrap().as_bytes()).unwrap(), manifest);
        }
    }
}
