//! Returns the volume to a snapshot.
//!
//! A rollback is ordinary writing: the newer snapshots keep what it overwrites, and the change map marks it. The
//! catalog records the target first, and forgets it only after a flush. Until then no client is served, and any new
//! primary begins the rollback again [P8].

use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::zeroes::is_zero;

use crate::catalog::Record;
use crate::interface::{Answer, Notice, Output, PointId, PointKind, SnapshotError};
use crate::layout::BLOCK;
use crate::points::Outcome;
use crate::state::Work;
use crate::table::Kind;
use crate::tasks::Shared;

/// The most bytes that one round of a rollback writes.
const ROUND_LEN_MAX: u64 = 4 << 20;
/// The most slots or chunks that are searched for one round.
const ROUND_SLOTS_MAX: u32 = 1 << 16;
/// The pause after a write to the volume has failed, for example because its disk is full.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Shared {
    /// Records the rollback. Returns true unless it was on record already. The caller holds the clients' writes.
    pub(crate) async fn begin_rollback(&self, id: PointId) -> Result<bool, SnapshotError> {
        if let Some(target) =
            self.with(|state| state.catalog.rollback_target().map(|target| target.point.clone()))
        {
            return if target.id == id { Ok(false) } else { Err(SnapshotError::RollingBack(target.name)) };
        }
        self.drain().await?;
        // Checked in the catalog's turn, because a copy that is under way may evict the snapshot.
        let mut refusal: Outcome = Ok(Answer::Done);
        self.commit(|_, catalog| {
            match catalog.find(id).map(|at| &catalog.records[at]) {
                Some(Record { number, point, .. }) if point.kind == PointKind::Snapshot => {
                    catalog.rollback = Some(*number)
                }
                Some(record) => refusal = Err(SnapshotError::Bookmark(record.point.name.clone())),
                None => refusal = Err(SnapshotError::NotFound),
            }
            catalog.rollback
        })
        .await;
        refusal.map(|_| true)
    }

    /// Carries out the rollback that is on record, if there is one.
    pub(crate) async fn roll_back(&self) {
        let Some(target) = self.with(|state| state.catalog.rollback_target().cloned()) else { return };
        let number = target.number;
        let size = target.point.size;
        if target.point.kind != PointKind::Snapshot {
            return self.give_up().await;
        }
        if mutated(Mutation::P8) {
            self.commit(|_, catalog| catalog.rollback.take()).await;
        }
        let (chunk_len, volume_size) = self.with(|state| {
            let kept = u64::from(state.table.usage()[&number].1) * state.layout.chunk;
            state.rolled_back = (0, kept + state.view.volume_size.saturating_sub(size));
            state.output(Output::CloseLive);
            (state.layout.chunk, state.view.volume_size)
        });
        // The volume may have grown since. It keeps its size, and the new space reads as zeroes again.
        for offset in (size..volume_size).step_by(ROUND_LEN_MAX as usize) {
            self.write_back(&[(offset, ROUND_LEN_MAX.min(volume_size - offset), None)]).await;
        }
        let mut slot = 0;
        let mut unreadable_bytes = 0;
        while slot < self.with(|state| state.table.end()) {
            let mut round = Vec::new();
            for (offset, len) in self.next_round(&mut slot, number, size) {
                if let Some(bytes) = self.read_snapshot(number, offset, len).await {
                    round.extend(split_zeroes(offset, &bytes, chunk_len));
                    continue;
                }
                for at in (offset..offset + len).step_by(chunk_len as usize) {
                    let len = chunk_len.min(offset + len - at);
                    match self.read_snapshot(number, at, len).await {
                        Some(bytes) => round.extend(split_zeroes(at, &bytes, chunk_len)),
                        None => unreadable_bytes += len,
                    }
                }
            }
            self.write_back(&round).await;
            self.breathe().await;
        }
        if self.with(|state| state.table.stretches.may_serve(number)) {
            self.zero_stretches(&target).await;
        }
        self.flush().await;
        self.commit(|_, catalog| catalog.rollback.take()).await;
        let name = target.point.name;
        self.with(|state| state.output(Output::Notice(Notice::RolledBack { name, unreadable_bytes })));
    }

    /// Zeroes the chunks that the target has in stretches. A stretch is mostly untouched, so this follows the changes.
    async fn zero_stretches(&self, target: &Record) {
        // Until the members are equal, another one may have a write that is not among this one's changes [P10].
        self.until(|state| state.view.may_cut.then_some(())).await;
        let Ok(Answer::Changes(changes)) = self.compare(target.point.id, None).await else {
            return self.give_up().await;
        };
        let layout = self.with(|state| state.layout);
        let size = target.point.size;
        let mut from = 0;
        while from < size {
            let mut chunks = Vec::new();
            let mut looks = 0;
            while from < size
                && looks < ROUND_SLOTS_MAX
                && (chunks.len() as u64) < ROUND_LEN_MAX / layout.chunk
            {
                let Some(block) = changes.next_changed(from / BLOCK).filter(|block| block * BLOCK < size)
                else {
                    from = size;
                    break;
                };
                let chunk = block * BLOCK / layout.chunk;
                if let Some((_, Kind::Stretch)) = self.with(|state| state.table.find(chunk, target.number)) {
                    chunks.push(chunk);
                }
                from = (chunk + 1) * layout.chunk;
                looks += 1;
            }
            let round = layout.ranges(chunks.into_iter(), size);
            self.with(|state| state.rolled_back.1 += round.iter().map(|(_, len)| len).sum::<u64>());
            self.write_back(&Vec::from_iter(round.into_iter().map(|(offset, len)| (offset, len, None))))
                .await;
            self.breathe().await;
        }
    }

    /// The next ranges of the volume that snapshot `number` has in the store, from `slot` on.
    fn next_round(&self, slot: &mut u32, number: u32, size: u64) -> Vec<(u64, u64)> {
        self.with(|state| {
            let mut ranges = Vec::<(u64, u64)>::new();
            let mut total = 0;
            let end = state.table.end().min(*slot + ROUND_SLOTS_MAX);
            while *slot < end && total < ROUND_LEN_MAX {
                let entry = state.table.entry(*slot);
                let offset = u64::from(entry.chunk) * state.layout.chunk;
                let is_chunk = matches!(entry.kind, Kind::Content | Kind::Zeroes | Kind::Unreadable);
                if is_chunk && (entry.first..=entry.last).contains(&number) && offset < size {
                    let len = state.layout.chunk.min(size - offset);
                    match ranges.last_mut() {
                        Some((start, so_far)) if *start + *so_far == offset => *so_far += len,
                        _ => ranges.push((offset, len)),
                    }
                    total += len;
                }
                *slot += 1;
            }
            ranges
        })
    }

    /// Writes ranges of the live volume, and repeats that until it succeeds.
    async fn write_back(&self, ranges: &[OldRange]) {
        loop {
            let ask = |(offset, len, bytes): &OldRange| {
                self.ask(
                    *offset,
                    bytes.clone().map_or(Work::Zero(*len), |bytes| Work::Write { bytes, fua: false }),
                )
            };
            let mut is_done = true;
            for asked in ranges.iter().map(ask).collect::<Vec<_>>() {
                is_done &= self.reply(asked).await.is_ok();
            }
            if is_done {
                let len: u64 = ranges.iter().map(|(_, len, _)| len).sum();
                return self
                    .with(|state| state.rolled_back.0 = state.rolled_back.1.min(state.rolled_back.0 + len));
            }
            self.until_or(self.now().after(RETRY_INTERVAL), |_| None::<()>).await;
        }
    }
}

/// The offset and length of a range, and its content unless that is zeroes.
type OldRange = (u64, u64, Option<Vec<u8>>);

/// Splits content into ranges of zeroes and of data, so that the holes of a snapshot become holes again.
fn split_zeroes(offset: u64, bytes: &[u8], chunk_len: u64) -> Vec<OldRange> {
    let mut ranges: Vec<OldRange> = Vec::new();
    for (at, content) in (offset..).step_by(chunk_len as usize).zip(bytes.chunks(chunk_len as usize)) {
        let is_hole = is_zero(content);
        if ranges.last().is_none_or(|(.., data)| data.is_none() != is_hole) {
            ranges.push((at, 0, (!is_hole).then(Vec::new)));
        }
        let (_, len, data) = ranges.last_mut().expect("a range was just begun");
        *len += content.len() as u64;
        data.iter_mut().for_each(|data| data.extend_from_slice(content));
    }
    ranges
}
