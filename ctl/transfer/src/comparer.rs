//! Compares a live volume with the content that it is to get.

use std::ops::Range;

use anyhow::Result;
use blkrepl_api::Admin;
use blkrepl_api::snapshots::PointView;
use blkrepl_core::zeroes::is_zero;
use blkrepl_host::signals::Interrupt;
use blkrepl_nbd::{NbdErrno, NbdError, Request};
use blkrepl_stream::{BLOCK_LEN, DATA_LEN_MAX};

use crate::Run;
use crate::link::{Link, Role};

/// Reads a volume that no client writes meanwhile. It reads no holes.
pub struct Comparer<'a> {
    link: Link<'a>,
    /// What is no hole, in ascending order.
    data: Vec<Range<u64>>,
}

/// Whether an export of this size holds only zeroes.
pub fn is_blank(admin: &Admin, export: &str, size: u64, interrupt: &Interrupt) -> Result<bool> {
    Comparer::open(admin, export, size, interrupt)?.is_blank()
}

impl<'a> Comparer<'a> {
    /// Connects to an export of this size.
    pub fn open(admin: &'a Admin, export: &str, size: u64, interrupt: &'a Interrupt) -> Result<Self> {
        Self::on(Link::new(admin, export, Role::reader(None, None), interrupt)?, size)
    }

    /// Connects to a snapshot of a volume.
    pub fn of_snapshot(
        admin: &'a Admin,
        volume: &str,
        point: &PointView,
        interrupt: &'a Interrupt,
    ) -> Result<Self> {
        Self::on(Link::new(admin, volume, Role::reader(Some(point), None), interrupt)?, point.size)
    }

    fn on(link: Link<'a>, size: u64) -> Result<Self> {
        let mut comparer = Self { link, data: Vec::new() };
        let mut at = 0;
        while at < size {
            for run in comparer.link.with(|connection| connection.client.block_status(at))? {
                let blocks = at / BLOCK_LEN * BLOCK_LEN..(at + run.len).next_multiple_of(BLOCK_LEN);
                comparer.data.extend((!run.zero).then_some(blocks));
                at += run.len;
            }
        }
        Ok(comparer)
    }

    /// Whether it holds only zeroes.
    pub fn is_blank(mut self) -> Result<bool> {
        for piece in self.pieces(0..u64::MAX) {
            if !self.read(&piece)?.is_some_and(|data| is_zero(&data)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Names the blocks of `run` in which the volume differs or cannot be read, each with whether it holds data now.
    pub fn differences(&mut self, run: &Run, mut each: impl FnMut(Range<u64>, bool)) -> Result<()> {
        let whole = run.offset()..run.end();
        let (pieces, wanted) = match run {
            Run::Data { data, .. } => {
                (Box::new(std::iter::once(whole)) as Box<dyn Iterator<Item = _>>, Some(data))
            }
            Run::Zeroes { .. } => (Box::new(self.pieces(whole)) as _, None),
        };
        for piece in pieces {
            let found = self.read(&piece)?;
            for (start, at) in piece.step_by(BLOCK_LEN as usize).zip((0..).step_by(BLOCK_LEN as usize)) {
                let [found, wanted] =
                    [found.as_ref(), wanted].map(|data| data?.get(at..at + BLOCK_LEN as usize));
                let has_data = !found.is_some_and(is_zero);
                if wanted.map_or(has_data, |wanted| found != Some(wanted)) {
                    each(start..start + BLOCK_LEN, has_data);
                }
            }
        }
        Ok(())
    }

    /// The bytes of `range` that lie in holes.
    pub fn holes_in(&self, range: Range<u64>) -> u64 {
        let len = range.end - range.start;
        len - self.pieces(range).map(|piece| piece.end - piece.start).sum::<u64>()
    }

    /// The bytes that are no holes.
    pub fn data_bytes(&self) -> u64 {
        self.data.iter().map(|range| range.end - range.start).sum()
    }

    /// The parts of `range` that are no holes, each short enough for one read.
    fn pieces(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> + use<> {
        let from = self.data[self.data.partition_point(|data| data.end <= range.start)..].iter();
        Vec::from_iter(from.take_while(|data| data.start < range.end).cloned()).into_iter().flat_map(
            move |data| {
                let end = data.end.min(range.end);
                (data.start.max(range.start)..end)
                    .step_by(DATA_LEN_MAX)
                    .map(move |at| at..end.min(at + DATA_LEN_MAX as u64))
            },
        )
    }

    /// `None` if no replica can read it.
    fn read(&mut self, piece: &Range<u64>) -> Result<Option<Vec<u8>>> {
        let offset = piece.start;
        let len = u32::try_from(piece.end - piece.start)?;
        self.link.with(|connection| match connection.client.call(Request::Read { offset, len }) {
            Err(NbdError::Server(NbdErrno::Io)) => Ok(None),
            read => read.map(Some),
        })
    }
}

impl Drop for Comparer<'_> {
    fn drop(&mut self) {
        self.link.close();
    }
}
