//! The blocks of a pass at the source: reads them in ascending order, compares them if need be, and sends them.

use std::collections::VecDeque;

use blkrepl_cluster::mirrors::Pass;
use blkrepl_core::wire::Run;
use blkrepl_snapshots::ChangeSet;

use crate::blocks::{chosen, runs_from, with_content};
use crate::message::{BLOCK_LEN, Message, Progress, count_of, hashes_of};
use crate::session::{Session, unexpected};
use crate::site::{Access, Link, Site, Volume};
use crate::trouble::Result;

pub(crate) struct Sender<'s, 'a, S, L> {
    session: &'s mut Session<'a, S, L>,
    pass: Pass,
    access: Access,
    /// Only the blocks whose hashes differ at the standby are sent.
    compares: bool,
    may_pause: bool,
    progress: Progress,
    /// When the progress was last told, in seconds since 1970.
    told: u64,
}

/// The holes of a volume, as far as they have been asked for.
#[derive(Default)]
struct Holes {
    runs: VecDeque<Run>,
    known_until: u64,
}

/// The runs of a set from the block `from` on, in a volume of `size` bytes.
fn runs_of(set: &ChangeSet, from: u64, size: u64) -> impl Iterator<Item = Run> + use<'_> {
    let end = size / BLOCK_LEN;
    let within = set.runs(from).take_while(move |run| run.start < end);
    within.map(move |run| Run { count: run.count.min(end - run.start), ..run })
}

impl Holes {
    /// Whether the block `at` is a hole, and the block up to which that holds.
    async fn at(&mut self, at: u64, reader: &mut impl Volume) -> Result<(bool, u64)> {
        if at >= self.known_until {
            let (runs, until) = reader.holes(at).await?;
            (self.runs, self.known_until) = (runs.into(), until);
        }
        while self.runs.pop_front_if(|hole| hole.start + hole.count <= at).is_some() {}
        Ok(match self.runs.front() {
            Some(hole) if hole.start <= at => (true, hole.start + hole.count),
            Some(hole) => (false, hole.start),
            None => (false, self.known_until),
        })
    }
}

impl<'s, 'a, S: Site, L: Link> Sender<'s, 'a, S, L> {
    pub(crate) fn new(
        session: &'s mut Session<'a, S, L>,
        pass: Pass,
        access: Access,
        compares: bool,
        may_pause: bool,
    ) -> Self {
        Self { session, pass, access, compares, may_pause, progress: Progress::default(), told: 0 }
    }

    /// Sends the `blocks` of each volume that lie at or after the pass's cursor.
    pub(crate) async fn send(mut self, blocks: &[ChangeSet], sizes: &[u64]) -> Result<()> {
        let cursor = self.pass.cursor;
        let runs = |volume: usize| {
            runs_of(&blocks[volume], if volume == cursor.volume { cursor.block } else { 0 }, sizes[volume])
        };
        let volumes = cursor.volume..blocks.len();
        self.progress.total = volumes.clone().flat_map(runs).map(|run| run.count * BLOCK_LEN).sum();
        self.count(0).await?;
        for volume in volumes.filter(|volume| runs(*volume).next().is_some()) {
            let mut reader = self.session.site.open(volume, self.access).await?;
            self.send_volume(volume, &mut reader, runs(volume)).await?;
        }
        Ok(())
    }

    async fn send_volume(
        &mut self,
        volume: usize,
        reader: &mut S::Volume,
        runs: impl Iterator<Item = Run>,
    ) -> Result<()> {
        let most = if self.compares { S::WINDOW_BLOCKS } else { S::BATCH_BLOCKS };
        let (mut batch, mut room, mut holes) = (Vec::new(), most, Holes::default());
        for run in runs {
            let (mut at, end) = (run.start, run.start + run.count);
            while at < end {
                let (is_hole, until) =
                    if run.count >= S::WINDOW_BLOCKS { holes.at(at, reader).await? } else { (false, end) };
                let count = if is_hole { until.min(end) - at } else { room.min(until.min(end) - at) };
                if !is_hole {
                    batch.push(Run { start: at, count });
                    room -= count;
                }
                if is_hole || room == 0 {
                    self.send_batch(volume, reader, std::mem::take(&mut batch)).await?;
                    room = most;
                }
                if is_hole {
                    self.session.link.send(Message::Zeroes { volume, start: at, count }).await?;
                    self.count(count).await?;
                }
                at += count;
            }
        }
        self.send_batch(volume, reader, batch).await
    }

    async fn send_batch(&mut self, volume: usize, reader: &mut S::Volume, runs: Vec<Run>) -> Result<()> {
        if runs.is_empty() {
            return Ok(());
        }
        let (read, count) = (reader.read(&runs).await, count_of(&runs));
        if read.is_err() && self.access != Access::Live {
            // The next session reads the live volume, in case the point lacks these blocks for good.
            self.session.site.discard(self.pass.point, true).await?;
        }
        let bytes = read?;
        if self.compares {
            self.send_differing(volume, runs, &bytes).await?;
        } else {
            self.session.link.send(Message::Data { volume, runs, bytes }).await?;
        }
        self.count(count).await
    }

    async fn send_differing(&mut self, volume: usize, runs: Vec<Run>, bytes: &[u8]) -> Result<()> {
        let (blocks, hashes) = (with_content(&runs, bytes), hashes_of(bytes, self.pass.point));
        self.session.link.send(Message::Hashes { volume, runs, hashes }).await?;
        let Message::Differ(bits) = self.session.receive().await? else {
            return Err(unexpected("its comparison"));
        };
        for batch in chosen(blocks, &bits)?.chunks(S::BATCH_BLOCKS as usize) {
            let runs = runs_from(batch.iter().map(|(block, _)| *block));
            let bytes = batch.iter().map(|(_, content)| *content).collect::<Vec<_>>().concat();
            self.session.link.send(Message::Data { volume, runs, bytes }).await?;
        }
        Ok(())
    }

    /// Counts blocks as done, and tells the progress once a second.
    async fn count(&mut self, blocks: u64) -> Result<()> {
        self.session.go_on(self.may_pause)?;
        self.progress.done += blocks * BLOCK_LEN;
        let now = self.session.site.now();
        if std::mem::replace(&mut self.told, now) != now {
            let progress = Progress { unsent: self.session.count_unsent().await, ..self.progress };
            self.session.note_progress(progress);
            self.session.link.send(Message::Progress(progress)).await?;
        }
        Ok(())
    }
}
