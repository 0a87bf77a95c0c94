//! Reads one file alone, without its base. So a chain may have any length, and a file that cannot be opened hides no
//! other file.

use std::fs::File;
use std::ops::Range;
use std::rc::Rc;

use anyhow::{Context, Result};
use blkrepl_transfer::{Progress, Run};

use crate::directory::Directory;
use crate::hash::{BLOCK, ContentHash};
use crate::judged;
use crate::manifest::Image;
use crate::qemu::{self, PIECE_BYTES_MAX, Served};
use crate::ranges::{Ranges, divided};
use crate::sums::{Sums, SumsWriter};

/// The most bytes, and the most requests, that are asked of qemu-nbd before its answers are awaited.
const BATCH_BYTES_MAX: u64 = 8 << 20;
const BATCH_PIECES_MAX: usize = 256;

/// Passes the content of ascending ranges to `take`, piece by piece; `None` for a piece that cannot be read. `file` is
/// the image's file, perhaps under its temporary name.
pub(crate) fn scan(
    directory: &Directory,
    (file, image): (&str, &Image),
    ranges: impl Iterator<Item = Range<u64>>,
    mut take: impl FnMut(Range<u64>, Option<Vec<u8>>) -> Result<()>,
) -> Result<()> {
    let mut pieces = ranges.flat_map(|range| divided(range, PIECE_BYTES_MAX)).peekable();
    if pieces.peek().is_none() {
        return Ok(());
    }
    let unreadable = || format!("cannot read {file}");
    let Ok(mut served) = judged(Served::for_reading(directory, file)).with_context(unreadable)? else {
        return pieces.try_for_each(|piece| take(piece, None));
    };
    let mut progress = Progress::new(format!("reading {}", image.file), image.size);
    while pieces.peek().is_some() {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(piece) = pieces.next_if(|_| bytes < BATCH_BYTES_MAX && batch.len() < BATCH_PIECES_MAX)
        {
            bytes += piece.end - piece.start;
            batch.push(piece);
        }
        for (piece, data) in batch.iter().cloned().zip(served.read(&batch).with_context(unreadable)?) {
            if let Some(data) = data {
                let run = Run::Data { offset: piece.start, data };
                progress.count(&run);
                let Run::Data { data, .. } = run else { continue };
                take(piece, Some(data))?;
            } else {
                let blocks = Vec::from_iter(divided(piece, BLOCK));
                let read = served.read(&blocks).with_context(unreadable)?;
                blocks.into_iter().zip(read).try_for_each(|(block, data)| take(block, data))?;
            }
        }
    }
    Ok(())
}

/// The blocks of a file that do not have their hash.
pub(crate) fn wrong_blocks(directory: &Directory, file: (&str, &Image), sums: &Sums) -> Result<Ranges> {
    let mut wrong = Vec::new();
    scan(directory, file, sums.data(), |piece, data| {
        let mut found = data.iter().flat_map(|data| ContentHash::of_blocks(piece.start, data));
        for (block, hash) in divided(piece.clone(), BLOCK).zip(sums.hashes(piece.clone())) {
            if found.next() != Some(hash?) {
                add(&mut wrong, block);
            }
        }
        Ok(())
    })?;
    Ok(Ranges::from_iter(wrong))
}

/// Adds a range to a list, and keeps the list short if the range continues it.
pub(crate) fn add(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if last.end == range.start => last.end = range.end,
        _ => ranges.push(range),
    }
}

/// Computes the sums of what an image's file holds now, right or wrong, at the end of `into`. Also returns the blocks
/// that cannot be read. Fails with [`Damage`](crate::Damage) if it is unknown which blocks the file has.
pub(crate) fn compute_sums(directory: &Directory, image: &Image, into: Rc<File>) -> Result<(Sums, Ranges)> {
    let extents = qemu::extents(directory, &image.file)?;
    let mut unreadable = Vec::new();
    let mut sums = SumsWriter::new(into, image)?;
    let data = extents.iter().filter(|(_, is_data)| *is_data).map(|(range, _)| range.clone());
    let mut zeroes =
        extents.iter().filter(|(_, is_data)| !is_data).map(|(range, _)| range.clone()).peekable();
    let unwritten = || format!("cannot write the sums of {}", image.file);
    scan(directory, (&image.file, image), data, |piece, data| {
        while let Some(before) = zeroes.next_if(|zeroes| zeroes.start < piece.start) {
            sums.add_zeroes(before);
        }
        let data = data.unwrap_or_else(|| {
            add(&mut unreadable, piece.clone());
            vec![0; (piece.end - piece.start) as usize]
        });
        sums.add_data(piece.start, &Vec::from_iter(ContentHash::of_blocks(piece.start, &data)))
            .with_context(unwritten)
    })?;
    zeroes.for_each(|range| sums.add_zeroes(range));
    Ok((sums.finish().with_context(unwritten)?, Ranges::from_iter(unreadable)))
}
