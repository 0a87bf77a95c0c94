//! Reads a snapshot, or what has changed between two points.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use anyhow::Result;
use blkrepl_api::snapshots::PointView;
use blkrepl_api::{Admin, Refusal};
use blkrepl_core::zeroes::is_zero;
use blkrepl_host::signals::Interrupt;
use blkrepl_nbd::{Handle, NbdError, Request, StatusRun};
use blkrepl_stream::{BLOCK_LEN, DATA_LEN_MAX};

use crate::link::{Connection, Link, Role};
use crate::{Progress, Run, retold};

/// The most bytes that are asked for ahead.
const AHEAD_BYTES_MAX: u64 = 8 << 20;
/// The most pieces that are asked for ahead.
const AHEAD_PIECES_MAX: usize = 64;
/// Data is searched for zeroes in parts of this many bytes. Not every disk reports its holes.
const ZERO_GRAIN: usize = 64 << 10;

/// Yields runs of whole blocks in ascending order. It goes on after a failover, as long as the snapshot is the same.
pub struct PointReader<'a> {
    link: Link<'a>,
    pipeline: Pipeline,
    ready: VecDeque<Run>,
}

impl<'a> PointReader<'a> {
    /// Reads the snapshot `point` of `volume`. Without `since`, the runs cover the whole volume. With it, they cover at
    /// least the blocks that were written or zeroed after that older point.
    pub fn open(
        admin: &'a Admin,
        volume: &str,
        point: &PointView,
        since: Option<&PointView>,
        interrupt: &'a Interrupt,
    ) -> Result<Self> {
        let mut link = Link::new(admin, volume, Role::reader(Some(point), since), interrupt)?;
        link.with(|_| Ok(()))?;
        Ok(Self {
            link,
            pipeline: Pipeline { size: point.size, grain: BLOCK_LEN, ..Pipeline::default() },
            ready: VecDeque::new(),
        })
    }

    /// Leaves out the runs before this offset, which is that of a block.
    pub fn skip_to(&mut self, offset: u64) {
        self.pipeline.done = offset;
        self.pipeline.mapped = offset;
    }

    /// The bytes of the snapshot that are no holes.
    pub fn data_bytes(&mut self) -> Result<u64> {
        self.link.data_bytes(self.pipeline.size, u64::MAX)
    }

    /// Lets the runs begin and end at multiples of `grain`, or at the end of the volume. That is a power of two from
    /// one block to 64 KiB, and must not change after the first run.
    pub fn set_grain(&mut self, grain: u64) {
        self.pipeline.grain = grain;
    }

    /// Names the ranges that the runs have to cover, each with whether it is a hole.
    pub fn each_change(&mut self, each: &mut dyn FnMut(Range<u64>, bool)) -> Result<()> {
        let mut at = 0;
        while at < self.pipeline.size {
            for run in self.status(at)? {
                at += run.len;
                if run.changed {
                    each(at - run.len..at, run.zero);
                }
            }
        }
        Ok(())
    }

    /// The next run; `None` after the last one. A run of data has at most 1 MiB.
    pub fn next_run(&mut self) -> Result<Option<Run>> {
        while self.ready.is_empty() && self.pipeline.done < self.pipeline.size {
            let step = self.link.with(|connection| self.pipeline.advance(connection));
            match step.map_err(|error| located(error, self.pipeline.failed.take()))? {
                Some(Run::Data { offset, data }) => split_zeroes(offset, &data, &mut self.ready),
                zeroes => self.ready.extend(zeroes),
            }
        }
        Ok(self.ready.pop_front())
    }

    /// Passes all runs to `take`, and counts them in `progress`.
    pub fn copy(mut self, progress: &mut Progress, mut take: impl FnMut(Run) -> Result<()>) -> Result<()> {
        while let Some(run) = self.next_run()? {
            progress.count(&run);
            take(run)?;
        }
        Ok(())
    }

    /// Which of the bytes from `offset` on have changed, and which are holes. The answer covers at least one byte.
    pub fn status(&mut self, offset: u64) -> Result<Vec<StatusRun>> {
        self.link.with(|connection| {
            self.pipeline.follow(&connection);
            connection.client.block_status(offset)
        })
    }

    /// The content of up to 32 MiB, apart from the runs.
    pub fn read(&mut self, offset: u64, len: u32) -> Result<Vec<u8>> {
        let read = self.link.with(|connection| {
            self.pipeline.follow(&connection);
            connection.client.call(Request::Read { offset, len })
        });
        read.map_err(|error| located(error, Some(offset..offset + u64::from(len))))
    }
}

/// Adds the range of a read to its error. A refusal is about the whole volume.
fn located(error: anyhow::Error, read: Option<Range<u64>>) -> anyhow::Error {
    let Some(Range { start, end }) = read else { return error };
    if error.is::<Refusal>() {
        return error;
    }
    retold(&error, |why| format!("{why} (in the {} bytes at offset {start})", end - start))
}

/// A range that will be yielded.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Piece {
    range: Range<u64>,
    is_zero: bool,
}

/// The pieces between block status and the caller. All but `done` is given up with the connection.
#[derive(Default)]
struct Pipeline {
    size: u64,
    grain: u64,
    /// Everything below this offset is yielded.
    done: u64,
    /// The status of everything below this offset is known.
    mapped: u64,
    planned: VecDeque<Piece>,
    /// The pieces before the planned ones, with the read of each that has data.
    asked: VecDeque<(Piece, Option<Handle>)>,
    /// Data that has arrived before that of an earlier piece.
    arrived: BTreeMap<Handle, Vec<u8>>,
    /// The read that the server has failed.
    failed: Option<Range<u64>>,
}

impl Pipeline {
    fn follow(&mut self, connection: &Connection<'_>) {
        if connection.is_new {
            *self = Self {
                size: self.size,
                grain: self.grain,
                done: self.done,
                mapped: self.done,
                ..Self::default()
            };
        }
    }

    /// Takes one step. `None` if the step has passed only unchanged blocks.
    fn advance(&mut self, mut connection: Connection<'_>) -> Result<Option<Run>, NbdError> {
        self.follow(&connection);
        if self.planned.is_empty() && self.mapped < self.size {
            let status = connection.client.block_status(self.mapped)?;
            self.mapped = plan(self.mapped..self.size, self.grain, &status, &mut self.planned);
        }
        self.ask(&mut connection)?;
        let Some((Piece { range, .. }, read)) = self.asked.pop_front() else {
            self.done = self.mapped;
            return Ok(None);
        };
        let run = match read {
            None => Run::Zeroes { offset: range.start, len: range.end - range.start },
            Some(read) => loop {
                if let Some(data) = self.arrived.remove(&read) {
                    break Run::Data { offset: range.start, data };
                }
                let answer = connection.answer()?;
                if answer.result.is_err() {
                    let later = self.asked.iter().find(|(_, read)| *read == Some(answer.handle));
                    self.failed = Some(later.map_or(&range, |(piece, _)| &piece.range).clone());
                }
                self.arrived.insert(answer.handle, answer.result.map_err(NbdError::Server)?);
            },
        };
        self.done = range.end;
        Ok(Some(run))
    }

    /// Sends reads for planned pieces, as far as the limits allow.
    fn ask(&mut self, connection: &mut Connection<'_>) -> Result<(), NbdError> {
        let reads = self.asked.iter().filter(|(_, read)| read.is_some());
        let mut ahead: u64 = reads.map(|(piece, _)| piece.range.end - piece.range.start).sum();
        while ahead < AHEAD_BYTES_MAX
            && self.asked.len() < AHEAD_PIECES_MAX
            && let Some(mut piece) = self.planned.pop_front()
        {
            let mut read = None;
            if !piece.is_zero {
                let Range { start, end } = piece.range;
                let len = (end - start).min(DATA_LEN_MAX as u64);
                if start + len < end {
                    self.planned.push_front(Piece { range: start + len..end, is_zero: false });
                }
                piece.range.end = start + len;
                ahead += len;
                read = Some(connection.client.submit(Request::Read { offset: start, len: len as u32 })?);
            }
            self.asked.push_back((piece, read));
        }
        Ok(())
    }
}

/// Adds the changed ranges of a block status that begins where the `rest` of the volume does, and returns how far it
/// reaches. A grain that is only partly a hole, only partly changed, or only partly described, is read.
fn plan(rest: Range<u64>, grain: u64, status: &[StatusRun], planned: &mut VecDeque<Piece>) -> u64 {
    let mut at = rest.start;
    let mut mapped = rest.start;
    for (number, run) in status.iter().enumerate() {
        at += run.len;
        if !run.changed && status.get(number + 1).is_some_and(|next| !next.changed) {
            continue;
        }
        let whole = if at == rest.end { at } else { at - at % grain };
        for (end, is_changed, is_zero) in
            [(whole, run.changed, run.zero), (at.next_multiple_of(grain).min(rest.end), true, false)]
        {
            if end > mapped && is_changed {
                planned.push_back(Piece { range: mapped..end, is_zero });
            }
            mapped = mapped.max(end);
        }
    }
    mapped
}

/// Adds data as runs of data and of zeroes.
fn split_zeroes(mut offset: u64, data: &[u8], runs: &mut VecDeque<Run>) {
    for part in data.chunks(ZERO_GRAIN) {
        let size = part.len() as u64;
        match (is_zero(part), runs.back_mut()) {
            (true, Some(Run::Zeroes { len, .. })) => *len += size,
            (true, _) => runs.push_back(Run::Zeroes { offset, len: size }),
            (false, Some(Run::Data { data, .. })) => data.extend_from_slice(part),
            (false, _) => runs.push_back(Run::Data { offset, data: part.to_vec() }),
        }
        offset += size;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(status: &[(u64, bool, bool)]) -> (u64, Vec<(Range<u64>, bool)>) {
        let status = status.iter().map(|&(len, changed, zero)| StatusRun { len, changed, zero });
        let mut pieces = VecDeque::new();
        let mapped = plan(4096..1 << 20, 4096, &Vec::from_iter(status), &mut pieces);
        (mapped, pieces.into_iter().map(|piece| (piece.range, piece.is_zero)).collect())
    }

    #[test]
    fn changed_holes_are_yielded_and_unchanged_blocks_are_not() {
        let status = [(4096, true, true), (4096, false, false), (8192, true, false), (4096, false, true)];
        assert_eq!(planned(&status), (24576, vec![(4096..8192, true), (12288..20480, false)]));
    }

    #[test]
    fn a_block_that_is_partly_a_hole_is_read() {
        let status = [(5120, true, true), (1024, true, false), (6144, true, true), (512, false, true)];
        let pieces =
            vec![(4096..8192, true), (8192..12288, false), (12288..16384, true), (16384..20480, false)];
        assert_eq!(planned(&status), (20480, pieces));
    }

    #[test]
    fn a_grain_that_has_partly_changed_is_read_up_to_the_end_of_the_volume() {
        let status =
            [(4, false, true), (16, false, false), (4, true, false), (44, false, true), (4, true, true)];
        let status = status.map(|(kib, changed, zero)| StatusRun { len: kib << 10, changed, zero });
        let mut pieces = VecDeque::new();
        assert_eq!(plan(0..72 << 10, 16 << 10, &status, &mut pieces), 72 << 10);
        assert_eq!(
            pieces,
            [16 << 10..32 << 10, 64 << 10..72 << 10].map(|range| Piece { range, is_zero: false })
        );
    }

    #[test]
    fn written_zeroes_are_found() {
        let mut data = vec![0; 4 * ZERO_GRAIN + 4096];
        let mut runs = VecDeque::new();
        let grain = ZERO_GRAIN as u64;
        data[2 * ZERO_GRAIN] = 1;
        data[4 * ZERO_GRAIN - 1] = 1;
        split_zeroes(grain, &data, &mut runs);
        let middle = Run::Data { offset: 3 * grain, data: data[2 * ZERO_GRAIN..4 * ZERO_GRAIN].to_vec() };
        let last = Run::Zeroes { offset: 5 * grain, len: 4096 };
        assert_eq!(runs, [Run::Zeroes { offset: grain, len: 2 * grain }, middle, last]);
    }
}
