//! Reads the content of an image: each block from the newest file that has it, and compared with its hash.

use std::ops::Range;

use anyhow::{Result, bail};
use blkrepl_api::size::bytes;
use blkrepl_transfer::Run;

use crate::directory::Directory;
use crate::hash::{BLOCK, ContentHash};
use crate::layers::Layers;
use crate::listing::Mark;
use crate::manifest::Image;
use crate::ranges::{Ranges, divided};
use crate::scan::{add, scan};
use crate::sums::{Extent, Sums};
use crate::{Damage, judged, qemu};

/// The most ranges that a text names.
const NAMED_MAX: usize = 3;

/// What a backup of a volume lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// What is wrong with the first damaged file.
    pub why: String,
    /// The blocks that are lost.
    pub blocks: Ranges,
    /// Other blocks are wrong, and no sums tell which.
    pub is_unlocated: bool,
}

impl Loss {
    pub(crate) fn unlocated(why: String) -> Self {
        Self { why, blocks: Ranges::default(), is_unlocated: true }
    }

    pub(crate) fn wrong_hash(image: &Image) -> Self {
        let below = if image.base.is_some() { " or a file below it" } else { "" };
        Self::unlocated(format!("{}{below} is damaged: the content does not have its hash", image.file))
    }
}

impl std::fmt::Display for Loss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let all = self.blocks.all();
        let why = &self.why;
        let named = all
            .iter()
            .take(NAMED_MAX)
            .map(|range| format!("{} at offset {}", bytes(range.end - range.start), range.start));
        let mut parts = Vec::from_iter(named);
        if all.len() > NAMED_MAX {
            parts.push(format!(
                "{} more places, {} in all",
                all.len() - NAMED_MAX,
                bytes(self.blocks.bytes())
            ));
        }
        parts.extend(self.is_unlocated.then(|| "blocks at unknown places".into()));
        write!(f, "{why}. Lost: {}", parts.join(", "))
    }
}

/// What a file that lacks right blocks is accused of.
pub(crate) fn wrong_content(directory: &Directory, image: &Image) -> Result<String> {
    let wrong = || format!("{} is damaged: a block does not have its hash", image.file);
    Ok(judged(directory.check_length(image))?.err().map_or_else(wrong, |damage| damage.0))
}

/// An image with the files below it.
pub struct ImageReader<'d> {
    directory: &'d Directory,
    image: &'d Image,
    /// From the full image on. A file of an earlier release has no sums, and damaged sums are left out.
    files: Vec<(&'d Image, Option<Sums>)>,
    /// By file, the data that no newer file replaces.
    data: Vec<Vec<Range<u64>>>,
    /// A file of which it is unknown which blocks it has.
    unopened: Option<Damage>,
    /// The ranges that are not read.
    skipped: Ranges,
}

impl<'d> ImageReader<'d> {
    /// Finds out where each block is.
    pub fn open(directory: &'d Directory, image: &'d Image) -> Result<Self> {
        let mut files = Vec::new();
        let mut layers = Layers::default();
        let mut unopened = None;
        for file in directory.manifest().chain(image) {
            let sums = file.file_hash.map(|_| judged(directory.sums(file))).transpose()?.and_then(Result::ok);
            if let Some(sums) = &sums {
                layers.push(&sums.extents);
            } else {
                let found =
                    judged(directory.check_length(file).and_then(|()| qemu::extents(directory, &file.file)))?;
                let found = match found {
                    Err(damage) => {
                        unopened.get_or_insert(damage);
                        // A truncated file still has its first blocks.
                        judged(qemu::extents(directory, &file.file))?.unwrap_or_default()
                    }
                    Ok(found) => found,
                };
                let extents =
                    found.into_iter().map(|(range, is_data)| Extent { range, first: is_data.then_some(0) });
                layers.push(&Vec::from_iter(extents));
            }
            files.push((file, sums));
        }
        let mut data = vec![Vec::new(); files.len()];
        layers.within(0..image.size).for_each(|piece| data[piece.layer].push(piece.range));
        Ok(Self { directory, image, files, data, unopened, skipped: Ranges::default() })
    }

    /// From now on, reads only these ranges. The hash of the whole content cannot vouch for them, so read all first.
    pub fn narrow(&mut self, wanted: &Ranges) {
        self.skipped = wanted.gaps(0..self.image.size).collect();
        for ranges in &mut self.data {
            *ranges = ranges.iter().flat_map(|range| self.skipped.gaps(range.clone())).collect();
        }
    }

    /// The bytes that are no holes.
    pub fn data_bytes(&self) -> u64 {
        self.data.iter().flatten().map(|range| range.end - range.start).sum()
    }

    /// Fails if a file that is needed is missing, or if it is unknown which blocks a file has.
    pub fn check_files(&self) -> Result<()> {
        if let Some(damage) = &self.unopened {
            bail!(damage.clone());
        }
        let mut needed = self.files.iter().zip(&self.data).filter(|(_, data)| !data.is_empty());
        needed.try_for_each(|((file, _), _)| self.directory.length(file).map(drop))
    }

    /// Keeps the next backup from resting on a damaged file, unless the directory is read-only. No file above it in
    /// this chain has replaced the damaged block, so their backups lack that block too.
    fn note_damage(&self, file: &Image) {
        for (image, _) in self.files.iter().skip_while(|(image, _)| image.file != file.file) {
            let _read_only = self.directory.mark(image, Some(Mark::Damaged));
        }
    }

    /// Passes each byte of the volume to `take` once, in no order. Fails at the first damage, unless it goes on
    /// `despite_damage`, and passes zeroes for the lost blocks.
    pub fn read(
        &self,
        despite_damage: bool,
        mut take: impl FnMut(Run) -> Result<()>,
    ) -> Result<Option<Loss>> {
        let zeroes = |range: Range<u64>| Run::Zeroes { offset: range.start, len: range.end - range.start };
        let data = Ranges::from_iter(self.data.iter().flatten().chain(self.skipped.all()).cloned());
        data.gaps(0..self.image.size).map(zeroes).try_for_each(&mut take)?;
        let mut hash = ContentHash::default();
        let mut lost = Vec::new();
        let mut why = None;
        for ((file, sums), ranges) in self.files.iter().zip(&self.data) {
            scan(self.directory, (&file.file, file), ranges.iter().cloned(), |piece, data| {
                let wrong = compare(&piece, data.as_deref(), sums.as_ref(), &mut hash)?;
                if let Some(first) = wrong.first()
                    && why.is_none()
                {
                    let text = why.insert(wrong_content(self.directory, file)?);
                    self.note_damage(file);
                    if !despite_damage {
                        bail!(Damage(format!("{text} (at offset {} of the volume)", first.start)));
                    }
                }
                let run = data.map_or_else(
                    || zeroes(piece.clone()),
                    |mut data| {
                        let at = |offset: u64| (offset - piece.start) as usize;
                        wrong.iter().for_each(|block| data[at(block.start)..at(block.end)].fill(0));
                        Run::Data { offset: piece.start, data }
                    },
                );
                wrong.into_iter().for_each(|block| add(&mut lost, block));
                take(run)
            })?;
        }
        let is_unlocated = self.skipped.is_empty()
            && if self.image.lacks_hash { self.unopened.is_some() } else { hash != self.image.hash };
        let why = why.or_else(|| {
            let cause =
                self.unopened.clone().map_or_else(|| Loss::wrong_hash(self.image).why, |damage| damage.0);
            is_unlocated.then_some(cause)
        });
        if is_unlocated {
            self.note_damage(self.image);
        }
        match why {
            Some(why) if !despite_damage => bail!(Damage(why)),
            why => Ok(why.map(|why| Loss { why, blocks: Ranges::from_iter(lost), is_unlocated })),
        }
    }
}

/// The blocks of a piece that are unreadable or wrong. Adds to `hash` what the blocks should be or, where no sums tell
/// that, what they are.
fn compare(
    piece: &Range<u64>,
    data: Option<&[u8]>,
    sums: Option<&Sums>,
    hash: &mut ContentHash,
) -> Result<Vec<Range<u64>>> {
    let mut found = data.into_iter().flat_map(|data| ContentHash::of_blocks(piece.start, data));
    let mut known = sums.into_iter().flat_map(|sums| sums.hashes(piece.clone()));
    let mut wrong = Vec::new();
    for block in divided(piece.clone(), BLOCK) {
        let found = found.next();
        let known = known.next().map(judged).transpose()?.and_then(Result::ok);
        *hash = *hash ^ known.or(found).unwrap_or_default();
        if found.is_none() || known.is_some_and(|known| Some(known) != found) {
            wrong.push(block);
        }
    }
    Ok(wrong)
}
