//! What the source does between two passes, with the standby's errands: it heals its own bad blocks, and compares the
//! sites.
//!
//! Both rest on one fact. A block that the source has not written since the standby's recovery point has the same
//! content in the live volumes of both sites, whatever passes have begun since. If a forced promotion has lost writes
//! that a pass had brought, only the recovery point has that content, and the standby supplies it from there.

use std::collections::BTreeMap;
use std::ops::Range;

use blkrepl_cluster::mirrors::{CommonPoint, Comparison, ComparisonState, Cursor, Mirror, Role, Step};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::wire::Run;
use blkrepl_snapshots::{ChangeSet, PointId};

use crate::blocks::{blocks_in, chosen, read_readable, runs_from};
use crate::errands::hole_at;
use crate::message::{BAD_RUNS_MAX, BLOCK_LEN, Message, Standing, count_of, hashes_of};
use crate::session::{Session, unexpected};
use crate::site::{Access, Blocks, Link, Site};
use crate::trouble::{Result, Trouble};

/// How long each kind of care may delay a pass, and how often the source looks for bad blocks, in seconds.
const SLICE_TIME: u64 = 5;
/// How often the source tries again to heal the same bad blocks, in seconds.
const HEAL_INTERVAL: u64 = 60;
/// A slice of a comparison ends once it has found so many blocks.
const FOUND_MAX: usize = 1 << 18;

/// What the source may ask in a round.
#[derive(Clone, Copy)]
pub(crate) struct Errands {
    /// The source's half of the common point.
    since: PointId,
    /// The standby has no writes of its own since then, as it may have after it has begun to follow.
    may_compare: bool,
}

impl Errands {
    pub(crate) fn allowed(source: &Standing, standby: &Standing) -> Option<Self> {
        let since = standby.common.map(CommonPoint::flipped).or(source.common)?.own;
        let may_compare = standby.recovery_age.is_some() && standby.common.is_some();
        let is_steady = source.role == Role::Source && !source.settings.is_paused && !standby.is_changing();
        (is_steady && source.care.is_some() && standby.care.is_some()).then_some(Self { since, may_compare })
    }
}

/// A slice of a comparison that counts only once a pass has brought `blocks` to the standby [P35].
pub(crate) struct Repair {
    pub(crate) comparison: Comparison,
    pub(crate) blocks: Blocks,
}

/// What is wrong with a block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Differs,
    UnreadableHere,
    UnreadableThere,
}

fn range_of(run: Run) -> Range<u64> {
    run.start..run.start + run.count
}

impl<S: Site, L: Link> Session<'_, S, L> {
    /// Stops a comparison of an era that neither site has reached: the site that has asked for it was set back. It
    /// would never go on, or repair in whichever direction that era has next time.
    pub(crate) async fn stop_orphaned_comparison(&self, record: &Mirror) -> Result<()> {
        match &record.comparison {
            Some(last) if last.is_running() && last.era > record.era => {
                self.commit(Step::Compared(Comparison { state: ComparisonState::Stopped, ..last.clone() }))
                    .await
            }
            _ => Ok(()),
        }
    }

    /// Takes the steps that are due.
    pub(crate) async fn tend(
        &mut self,
        record: &Mirror,
        Errands { since, may_compare }: Errands,
    ) -> Result<Option<Repair>> {
        let running = record
            .comparison
            .clone()
            .filter(|last| last.is_running() && last.era == record.era && may_compare);
        let now = self.site.now();
        if running.is_none() && now.abs_diff(self.looked) < SLICE_TIME {
            return Ok(None);
        }
        self.looked = now;
        let points = self.site.points().await?;
        let Some(held) = points.find(since) else { return Ok(None) };
        let ends = Vec::from_iter(held.iter().map(|point| point.size / BLOCK_LEN));
        let bad = points.bad();
        if bad != self.tried.1 || now.abs_diff(self.tried.0) >= HEAL_INTERVAL {
            for of_volume in bad.chunk_by(|a, b| a.0 == b.0) {
                let volume = of_volume[0].0;
                let changed = self.site.changes(volume, since, None).await?;
                let blocks = of_volume.iter().flat_map(|(_, run)| run.start..run.end.min(ends[volume]));
                let blocks = blocks.filter(|block| !changed.contains(*block)).take(FOUND_MAX);
                self.heal(volume, &runs_from(blocks)).await?;
            }
            self.tried = (now, bad);
        }
        let Some(mut comparison) = running else { return Ok(None) };
        let blocks = self.compare_slice(&mut comparison, since, &ends, PointId(record.id)).await?;
        Ok(Some(Repair { comparison, blocks }))
    }

    /// Fetches blocks from the standby, and offers them to the volume, which takes those with the right sums [P33].
    async fn heal(&mut self, volume: usize, runs: &[Run]) -> Result<()> {
        if !mutated(Mutation::P33) {
            for run in runs.iter() {
                for start in range_of(*run).step_by(S::BATCH_BLOCKS as usize) {
                    let count = S::BATCH_BLOCKS.min(run.start + run.count - start);
                    self.link.send(Message::Fetch { volume, start, count }).await?;
                    match self.receive().await? {
                        Message::Rest => {}
                        Message::Data { runs, bytes, .. }
                            if blocks_in(&runs).all(|at| (start..start + count).contains(&at)) =>
                        {
                            self.site.offer(volume, runs, bytes).await?;
                        }
                        _ => return Err(unexpected("the blocks that were asked for")),
                    }
                    self.go_on(true)?;
                }
            }
        }
        Ok(())
    }

    /// Compares for some seconds within one volume. Returns the blocks that the standby is to get.
    async fn compare_slice(
        &mut self,
        comparison: &mut Comparison,
        since: PointId,
        ends: &[u64],
        key: PointId,
    ) -> Result<Blocks> {
        let Cursor { volume, block: mut at } = comparison.cursor;
        let begun = self.site.now();
        let end = ends.get(volume).copied().unwrap_or(0);
        let mut found = Vec::new();
        let mut wanted = Vec::new();
        if at < end {
            let mut reader = self.site.open(volume, Access::Live).await?;
            loop {
                at = self.compare_window(volume, &mut reader, at..end, key, &mut found).await?;
                self.go_on(true)?;
                if at >= end || found.len() >= FOUND_MAX || self.site.now().abs_diff(begun) >= SLICE_TIME {
                    break;
                }
            }
            // Asked for after the reads, so that it has every write that they may have seen [P34].
            let changed = match found.is_empty() || mutated(Mutation::P34) {
                true => ChangeSet::default(),
                false => self.site.changes(volume, since, None).await?,
            };
            found.retain(|(block, what)| *what == Found::UnreadableHere || !changed.contains(*block));
            for alike in found.chunk_by(|a, b| a.1 == b.1 && a.0 + 1 == b.0) {
                let run = Run { start: alike[0].0, count: alike.len() as u64 };
                let repaired = match alike[0].1 {
                    Found::Differs if !comparison.repairs => {
                        comparison.note(&range_of(run), false);
                        0
                    }
                    Found::UnreadableHere => {
                        let unchanged = runs_from(range_of(run).filter(|block| !changed.contains(*block)));
                        self.heal(volume, &unchanged).await?;
                        let left = self.unreadable(&mut reader, run).await?;
                        left.iter().for_each(|run| comparison.note(&range_of(*run), true));
                        run.count - count_of(&left)
                    }
                    _ if wanted.len() == BAD_RUNS_MAX => {
                        at = run.start;
                        break;
                    }
                    _ => {
                        wanted.push((volume, range_of(run)));
                        run.count
                    }
                };
                comparison.repaired = comparison.repaired.saturating_add(repaired);
            }
        }
        comparison.time = self.site.now();
        comparison.done = comparison.done.saturating_add(at - comparison.cursor.block);
        comparison.cursor = if at < end {
            Cursor { volume, block: at }
        } else {
            Cursor { volume: volume.saturating_add(1), block: 0 }
        };
        if comparison.cursor.volume >= ends.len() {
            comparison.state = ComparisonState::Finished;
        }
        Ok(wanted)
    }

    /// The blocks of `run` that this site cannot read.
    async fn unreadable(&self, reader: &mut S::Volume, run: Run) -> Result<Vec<Run>> {
        let mut left = Vec::new();
        for start in range_of(run).step_by(S::WINDOW_BLOCKS as usize) {
            let window = Run { start, count: S::WINDOW_BLOCKS.min(run.start + run.count - start) };
            left.extend(missing(window, &read_readable(reader, &[window]).await?.0));
        }
        Ok(runs_from(left))
    }

    /// Compares the first of `blocks`, or skips a hole that both sites have there. Returns the next block.
    async fn compare_window(
        &mut self,
        volume: usize,
        reader: &mut S::Volume,
        blocks: Range<u64>,
        key: PointId,
        found: &mut Vec<(u64, Found)>,
    ) -> Result<u64> {
        let start = blocks.start;
        let left = blocks.end - blocks.start;
        let window = Run { start, count: left.min(S::WINDOW_BLOCKS) };
        let hole = hole_at(reader, Run { start, count: left }).await?;
        if hole >= window.count {
            self.link.send(Message::Zeroes { volume, start, count: hole }).await?;
            match self.receive().await? {
                Message::Zeroes { count, .. } if count > hole => {
                    return Err(Trouble::violation("its hole is too long"));
                }
                Message::Zeroes { count, .. } if count >= window.count => return Ok(start + count),
                Message::Zeroes { .. } => {}
                _ => return Err(unexpected("its hole")),
            }
        }
        let (runs, bytes) = read_readable(reader, &[window]).await?;
        let mut flaws = BTreeMap::from_iter(missing(window, &runs).map(|at| (at, Found::UnreadableHere)));
        if !runs.is_empty() {
            let blocks = Vec::from_iter(blocks_in(&runs));
            let hashes = hashes_of(&bytes, key);
            self.link.send(Message::Hashes { volume, runs, hashes }).await?;
            for what in [Found::Differs, Found::UnreadableThere] {
                let Message::Differ(bits) = self.receive().await? else {
                    return Err(unexpected("its comparison"));
                };
                flaws.extend(chosen(blocks.clone(), &bits)?.into_iter().map(|block| (block, what)));
            }
        }
        found.extend(flaws);
        Ok(start + window.count)
    }
}

/// The blocks of `window` that are in none of the ascending `runs`.
fn missing(window: Run, runs: &[Run]) -> impl Iterator<Item = u64> + use<'_> {
    let mut present = blocks_in(runs).peekable();
    range_of(window).filter(move |block| present.next_if_eq(block).is_none())
}
