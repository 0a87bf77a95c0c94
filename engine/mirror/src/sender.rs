//! The blocks of a pass at the source: reads them in ascending order, compares them if need be, and sends them.

use std::collections::VecDeque;
use std::ops::Range;

use blkrepl_cluster::mirrors::{Cursor, Pass};
use blkrepl_core::wire::Run;
use blkrepl_snapshots::{ChangeSet, PointId};

use crate::blocks::{chosen, runs_from, with_content};
use crate::message::{BLOCK_LEN, Message, Progress, count_of, hashes_of};
use crate::session::{Session, unexpected};
use crate::site::{Access, Cut, Keeps, Link, Site, Volume};
use crate::trouble::Result;

/// The seconds until a session's first voucher, and the most between two. Each may cost a cut. After an interruption,
/// the blocks since the last voucher are compared.
const VOUCHER_INTERVAL_MIN: u64 = 5;
const VOUCHER_INTERVAL_MAX: u64 = 60;

/// How the blocks of a pass are read and sent.
#[derive(Clone, Copy)]
pub(crate) struct Manner {
    pub(crate) access: Access,
    /// Of the blocks before this one, only those are sent whose hashes differ at the standby.
    pub(crate) compares_until: Cursor,
    pub(crate) may_pause: bool,
}

pub(crate) struct Sender<'s, 'a, S, L> {
    session: &'s mut Session<'a, S, L>,
    pass: Pass,
    manner: Manner,
    /// The voucher that the standby has on record, if it keeps one for this pass.
    voucher: Option<PointId>,
    /// When the standby last got a voucher, in seconds since 1970.
    vouched: u64,
    voucher_interval: u64,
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

/// The runs of a set within a range of blocks.
fn runs_of(set: &ChangeSet, Range { start, end }: Range<u64>) -> impl Iterator<Item = Run> + use<'_> {
    let within = set.runs(start).take_while(move |run| run.start < end);
    within.map(move |run| Run { count: run.count.min(end - run.start), ..run })
}

/// How many of the first `blocks` blocks of a volume lie before a cursor.
fn blocks_before(cursor: Cursor, volume: usize, blocks: u64) -> u64 {
    cursor.clamp(Cursor { volume, block: 0 }, Cursor { volume, block: blocks }).block
}

impl Holes {
    /// Whether the block `at` is a hole, and the block up to which that holds.
    async fn at(&mut self, at: u64, reader: &mut impl Volume) -> Result<(bool, u64)> {
        if at >= self.known_until {
            let (runs, until) = reader.holes(at).await?;
            self.runs = runs.into();
            self.known_until = until;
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
        manner: Manner,
        voucher: Option<PointId>,
    ) -> Self {
        Self {
            vouched: session.site.now(),
            voucher_interval: VOUCHER_INTERVAL_MIN,
            session,
            pass,
            manner,
            voucher,
            progress: Progress::default(),
            told: 0,
        }
    }

    /// Sends the `blocks` of each volume that lie at or after the pass's cursor. Returns the voucher of all of them.
    pub(crate) async fn send(mut self, blocks: &[ChangeSet], sizes: &[u64]) -> Result<Option<PointId>> {
        let cursor = self.pass.cursor;
        let rest = |volume: usize| {
            let end = sizes[volume] / BLOCK_LEN;
            blocks_before(cursor, volume, end)..end
        };
        let runs = |volume: usize| runs_of(&blocks[volume], rest(volume));
        let volumes = cursor.volume..blocks.len();
        self.progress.total = volumes.clone().flat_map(runs).map(|run| run.count * BLOCK_LEN).sum();
        self.count(0).await?;
        for volume in volumes.filter(|volume| runs(*volume).next().is_some()) {
            let mut reader = self.session.site.open(volume, self.manner.access).await?;
            let Range { start, end } = rest(volume);
            let middle = blocks_before(self.manner.compares_until, volume, end).max(start);
            for part in [start..middle, middle..end] {
                self.send_runs(volume, &mut reader, runs_of(&blocks[volume], part)).await?;
            }
        }
        self.renew_voucher().await?;
        Ok(self.voucher)
    }

    fn compares(&self, volume: usize, block: u64) -> bool {
        Cursor { volume, block } < self.manner.compares_until
    }

    /// Sends runs that are all compared, or of which none is.
    async fn send_runs(
        &mut self,
        volume: usize,
        reader: &mut S::Volume,
        runs: impl Iterator<Item = Run>,
    ) -> Result<()> {
        let mut runs = runs.peekable();
        let compares = runs.peek().is_some_and(|run| self.compares(volume, run.start));
        let most = if compares { S::WINDOW_BLOCKS } else { S::BATCH_BLOCKS };
        let mut batch = Vec::new();
        let mut room = most;
        let mut holes = Holes::default();
        for run in runs {
            let mut at = run.start;
            let end = run.start + run.count;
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
        let read = reader.read(&runs).await;
        let count = count_of(&runs);
        if read.is_err() && self.manner.access != Access::Live {
            // The next session reads the live volume, in case the point lacks these blocks for good.
            self.session.site.discard(self.pass.point, true).await?;
        }
        let bytes = read?;
        if self.compares(volume, runs[0].start) {
            self.send_differing(volume, runs, &bytes).await?;
        } else {
            self.session.link.send(Message::Data { volume, runs, bytes }).await?;
        }
        self.count(count).await
    }

    async fn send_differing(&mut self, volume: usize, runs: Vec<Run>, bytes: &[u8]) -> Result<()> {
        let blocks = with_content(&runs, bytes);
        let hashes = hashes_of(bytes, self.pass.point);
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

    /// Gives the standby a point that has all writes which the blocks so far may hold [P41]. The last one serves again
    /// if no client has written since.
    async fn renew_voucher(&mut self) -> Result<()> {
        let Some(old) = self.voucher else { return Ok(()) };
        let site = self.session.site;
        let mut point = old;
        if site.written_since(old).await? > 0 {
            point = site.new_id()?;
            site.cut(Cut { id: point, time: site.now(), keeps: Keeps::Nothing }).await?;
        }
        self.session.link.send(Message::Voucher { point }).await?;
        let Message::Ready = self.session.receive().await? else {
            return Err(unexpected("its receipt"));
        };
        self.voucher = Some(point);
        self.vouched = site.now();
        self.voucher_interval = VOUCHER_INTERVAL_MAX.min(2 * self.voucher_interval);
        // The standby has committed the new point, and never comes back to the old one [P19].
        if old != point && old != self.pass.point {
            site.discard(old, false).await?;
        }
        Ok(())
    }

    /// Counts blocks as done, and tells the progress once a second.
    async fn count(&mut self, blocks: u64) -> Result<()> {
        self.session.go_on(self.manner.may_pause)?;
        self.progress.done += blocks * BLOCK_LEN;
        if self.session.site.now().abs_diff(self.vouched) >= self.voucher_interval {
            self.renew_voucher().await?;
        }
        let now = self.session.site.now();
        if std::mem::replace(&mut self.told, now) != now {
            let progress = Progress { unsent: self.session.count_unsent().await, ..self.progress };
            self.session.note_progress(progress);
            self.session.link.send(Message::Progress(progress)).await?;
        }
        Ok(())
    }
}
