//! Reads images, and compares their content with the hashes of the manifest.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{Progress, Run};

use crate::directory::Directory;
use crate::hash::ContentHash;
use crate::manifest::Image;
use crate::qemu::{self, Ranges, Served};
use crate::{BATCH_BYTES_MAX, BATCH_PIECES_MAX, PIECE_BYTES_MAX};

/// Divides a range into requests.
pub(crate) fn pieces(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(PIECE_BYTES_MAX as usize).map(move |start| start..end.min(start + PIECE_BYTES_MAX))
}

/// Toggles the content of `ranges` in `hash`, and passes it to `take`.
fn read(
    directory: &Directory,
    file: &str,
    ranges: &Ranges,
    hash: &mut ContentHash,
    interrupt: &Interrupt,
    mut take: impl FnMut(Run) -> Result<()>,
) -> Result<()> {
    let unreadable = || format!("{file} cannot be read");
    let mut served = Served::for_reading(directory.path(), file, interrupt).with_context(unreadable)?;
    let mut pieces = ranges.0.iter().cloned().flat_map(pieces).peekable();
    while pieces.peek().is_some() {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(piece) = pieces.next_if(|_| bytes < BATCH_BYTES_MAX && batch.len() < BATCH_PIECES_MAX)
        {
            bytes += piece.end - piece.start;
            batch.push(piece);
        }
        for (piece, data) in batch.iter().zip(served.read(&batch).with_context(unreadable)?) {
            hash.toggle(piece.start, &data);
            take(Run::Data { offset: piece.start, data })?;
        }
    }
    Ok(())
}

fn check_hash(image: &Image, found: ContentHash) -> Result<()> {
    let below = if image.base.is_some() { " or a file below it" } else { "" };
    ensure!(found == image.hash, "{}{below} is damaged: the content does not have its hash", image.file);
    Ok(())
}

/// The bytes of an image that are no holes.
pub fn data_bytes(directory: &Directory, image: &Image, interrupt: &Interrupt) -> Result<u64> {
    let data = qemu::layout(directory.path(), &image.file, interrupt)?.data;
    Ok(data.0.iter().map(|range| range.end - range.start).sum())
}

/// Passes the whole content of an image to `take`, in ascending order. Then fails if that was not the right content.
pub fn read_whole(
    directory: &Directory,
    image: &Image,
    interrupt: &Interrupt,
    mut take: impl FnMut(Run) -> Result<()>,
) -> Result<()> {
    let data = qemu::layout(directory.path(), &image.file, interrupt)?.data;
    let (mut hash, mut at) = (ContentHash::default(), 0);
    let hole = |offset: u64, end: u64| (offset < end).then(|| Run::Zeroes { offset, len: end - offset });
    read(directory, &image.file, &data, &mut hash, interrupt, |run| {
        let before = hole(std::mem::replace(&mut at, run.end()), run.offset());
        before.into_iter().chain([run]).try_for_each(&mut take)
    })?;
    check_hash(image, hash)?;
    hole(at, image.size).map_or(Ok(()), take)
}

/// Checks the images of a directory, each after its base. For an increment, it reads only the increment's blocks and
/// those that they replace.
#[derive(Default)]
pub struct Checker {
    /// By file, the hash of the content that was found, right or wrong.
    found: BTreeMap<String, ContentHash>,
}

impl Checker {
    /// A checker that takes `base` for intact, and so can check an increment on it alone.
    pub(crate) fn trusting(base: &Image) -> Self {
        Self { found: BTreeMap::from([(base.file.clone(), base.hash)]) }
    }

    /// Fails if the image cannot be restored.
    pub fn check(&mut self, directory: &Directory, image: &Image, interrupt: &Interrupt) -> Result<()> {
        directory.check_headers(image, interrupt)?;
        let layout = qemu::layout(directory.path(), &image.file, interrupt)?;
        let mut parts = vec![(&image.file, layout.data.common(&layout.own))];
        let mut hash = ContentHash::default();
        if let Some(base) = &image.base {
            hash = *self.found.get(base).ok_or_else(|| anyhow!("its base {base} cannot be read"))?;
            parts.push((base, qemu::layout(directory.path(), base, interrupt)?.data.common(&layout.own)));
        }
        for (file, ranges) in parts.iter().filter(|(_, ranges)| !ranges.0.is_empty()) {
            let mut progress = Progress::new(format!("reading {file}"), image.size);
            read(directory, file, ranges, &mut hash, interrupt, |run| {
                progress.count(&run);
                Ok(())
            })?;
        }
        self.found.insert(image.file.clone(), hash);
        check_hash(image, hash)
    }
}
