//! Writes one new image: the blocks in which a snapshot differs from the image's base.

use std::ops::Range;

use anyhow::{Result, ensure};
use blkrepl_host::signals::Interrupt;
use blkrepl_nbd::client::Request;
use blkrepl_transfer::Run;

use crate::directory::{Directory, partial};
use crate::hash::{BLOCK_BYTES, ZEROES};
use crate::manifest::Image;
use crate::qemu::{self, Ranges, Served};
use crate::read::pieces;
use crate::{BATCH_BYTES_MAX, BATCH_PIECES_MAX};

/// Takes the new content of ranges that do not overlap. A block that equals the base's is not stored, so blocks that a
/// crash has marked as changed take no room.
pub struct ImageWriter {
    image: Image,
    served: Served,
    /// Where the base may hold other than zeroes.
    base_data: Ranges,
    /// What is still to be written, with its content; none for zeroes.
    batch: Vec<(Range<u64>, Option<Vec<u8>>)>,
    batch_bytes: u64,
    changed_bytes: u64,
}

/// What a block needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Nothing,
    Zeroes,
    Data,
}

impl ImageWriter {
    /// Begins the file under a temporary name. The hash of `image` is still that of its base.
    pub fn begin(directory: &Directory, image: Image, interrupt: &Interrupt) -> Result<Self> {
        let (dir, file) = (directory.path(), partial(&image.file));
        directory.create(&file)?;
        qemu::create(dir, &file, image.size, image.base.as_deref(), interrupt)?;
        let base_data = qemu::layout(dir, &file, interrupt)?.data;
        let served = Served::for_writing(dir, &file, interrupt)?;
        Ok(Self { image, served, base_data, batch: Vec::new(), batch_bytes: 0, changed_bytes: 0 })
    }

    pub fn write(&mut self, run: Run) -> Result<()> {
        let range = run.offset()..run.end();
        match run {
            Run::Data { data, .. } => self.add(range, Some(data)),
            Run::Zeroes { .. } => {
                let covered = Vec::from_iter(self.base_data.within(range));
                covered.into_iter().flat_map(pieces).try_for_each(|piece| self.add(piece, None))
            }
        }
    }

    /// Gives the complete and stable file its name. Returns its description, and the size of the changed blocks.
    pub fn finish(mut self, directory: &Directory) -> Result<(Image, u64)> {
        self.write_batch()?;
        self.served.close()?;
        let file_bytes = directory.rename(&partial(&self.image.file), &self.image.file)?;
        Ok((Image { file_bytes, ..self.image }, self.changed_bytes))
    }

    fn add(&mut self, range: Range<u64>, content: Option<Vec<u8>>) -> Result<()> {
        ensure!(
            (range.start | range.end).is_multiple_of(BLOCK_BYTES as u64),
            "the node has sent a part of a block"
        );
        self.batch_bytes += range.end - range.start;
        self.batch.push((range, content));
        let is_full = self.batch_bytes >= BATCH_BYTES_MAX || self.batch.len() >= BATCH_PIECES_MAX;
        if is_full { self.write_batch() } else { Ok(()) }
    }

    fn write_batch(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        let had_data =
            Vec::from_iter(batch.iter().map(|(range, _)| self.base_data.within(range.clone()).count() > 0));
        let replaced = batch.iter().zip(&had_data).filter(|(_, had_data)| **had_data);
        let replaced = Vec::from_iter(replaced.map(|((range, _), _)| range.clone()));
        let mut olds = self.served.read(&replaced)?.into_iter();
        for ((range, new), had_data) in batch.into_iter().zip(had_data) {
            let old = if had_data { olds.next() } else { None };
            self.write_piece(range, old.as_deref(), new.as_deref())?;
        }
        Ok(())
    }

    /// `None` stands for zeroes.
    fn write_piece(&mut self, range: Range<u64>, old: Option<&[u8]>, new: Option<&[u8]>) -> Result<()> {
        fn block(content: Option<&[u8]>, at: usize) -> &[u8] {
            content.map_or(&ZEROES[..], |content| &content[at..at + BLOCK_BYTES])
        }
        let mut changes = Vec::new();
        for at in (0..(range.end - range.start) as usize).step_by(BLOCK_BYTES) {
            let (old, new) = (block(old, at), block(new, at));
            if old == new {
                changes.push(Change::Nothing);
                continue;
            }
            self.image.hash.toggle(range.start + at as u64, old);
            self.image.hash.toggle(range.start + at as u64, new);
            self.changed_bytes += BLOCK_BYTES as u64;
            changes.push(if new == ZEROES { Change::Zeroes } else { Change::Data });
        }
        let mut at = 0;
        for run in changes.chunk_by(|one, next| one == next) {
            let (offset, len) = (range.start + at as u64, run.len() * BLOCK_BYTES);
            match (run[0], new) {
                (Change::Nothing, _) => {}
                (Change::Data, Some(new)) => {
                    self.served.submit(Request::Write { offset, data: &new[at..at + len], fua: false })?;
                }
                _ => self.served.submit(Request::WriteZeroes {
                    offset,
                    len: len as u32,
                    fua: false,
                    no_hole: false,
                })?,
            }
            at += len;
        }
        Ok(())
    }
}
