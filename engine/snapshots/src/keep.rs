//! Keeps the old content of chunks that waiting writes are about to change.
//!
//! The chunks of all waiting writes are copied together, as one *batch*, so that they share the stable writes that a
//! copy takes: first the slots, then their entries. Only then do the writes start [P3]. A small batch writes slots and
//! provisional entries at once. A batch that serves only the transient point takes one plain write, and its entries
//! stay in memory.

use std::collections::{BTreeMap, VecDeque};

use blkrepl_core::replica::ClientOp;
use blkrepl_core::types::BlockRange;
use blkrepl_core::wire::Run;
use blkrepl_core::zeroes::is_zero;

use crate::interface::PointId;
use crate::layout::{BLOCK, BLOCK_ENTRIES};
use crate::repeats::REPEAT_TIMEOUT;
use crate::room::wish_early;
use crate::state::{Action, Loaded, State, Work};
use crate::table::{ContentHash, Kind};
use crate::tasks::Shared;
use crate::waiting::is_write;
use crate::zeroes::awaits_survey;

/// The most batches under way. Writes that arrive meanwhile share the next batch.
const BATCHES_MAX: usize = 3;
/// The most old content in one batch, in bytes.
const BATCH_LEN_MAX: u64 = 4 << 20;
/// A batch with at most this many bytes is small: its time goes into waiting for the disks, and hashing it costs
/// little.
const SMALL_BATCH_LEN_MAX: usize = 64 << 10;
/// The most that is copied ahead of a sequential writer, in bytes.
const AHEAD_LEN_MAX: u64 = 1 << 20;
/// The number of sequential writers that are recognised at one time.
const STREAMS_MAX: usize = 8;

/// The chunks of a batch. The value is true if the chunk is only to be zeroed.
pub(crate) type Batch = BTreeMap<u64, bool>;

/// Recognises sequential writers: for each, the chunk after those that were copied for it, and how many that were.
#[derive(Debug, Default)]
pub(crate) struct Streams(VecDeque<(u64, u64)>);

impl Streams {
    /// Notes that the chunks `start .. end` are copied, and returns up to which chunk the copy is to go on.
    fn follow(&mut self, start: u64, end: u64, ahead_max: u64) -> u64 {
        let stream = self.0.iter().position(|(next, _)| *next == start).and_then(|at| self.0.remove(at));
        let before = stream.map_or(0, |(_, count)| count);
        let until = end + before.min(ahead_max);
        self.0.truncate(STREAMS_MAX - 1);
        self.0.push_front((until, before + until - start));
        until
    }
}

/// Chooses the chunks of the next batch, if one is due, and marks them as being copied.
pub(crate) fn next_batch(state: &mut State, streams: &mut Streams) -> Option<Batch> {
    if state.batches >= BATCHES_MAX || state.loaded != Loaded::All {
        return None;
    }
    // A batch takes little of a small store, so that it evicts no more than its writes need.
    let most = (BATCH_LEN_MAX / state.layout.chunk).min(u64::from(state.table.slots / 16)).max(1);
    let mut batch = Batch::new();
    let is_open = |chunk: &u64| !state.copying.contains(chunk);
    for request in state.waiting.iter().filter(|request| is_write(request) && !awaits_survey(state, request))
    {
        let room = most as usize - batch.len();
        if room == 0 {
            break;
        }
        let chunks = state.awaited(request).filter(|chunk| is_open(chunk) && !batch.contains_key(chunk));
        let chunks: Vec<u64> = chunks.take(room).collect();
        let zeroes = request.op == ClientOp::Zero;
        batch.extend(chunks.iter().map(|chunk| (*chunk, zeroes)));
        if let (false, Some(first), Some(last)) = (zeroes, chunks.first(), chunks.last()) {
            let ahead_max = (AHEAD_LEN_MAX / state.layout.chunk).min((room - chunks.len()) as u64);
            let ahead = last + 1..streams.follow(*first, last + 1, ahead_max);
            batch.extend(
                ahead.filter(|chunk| is_open(chunk) && state.needs_copy(*chunk)).map(|chunk| (chunk, false)),
            );
        }
    }
    state.copying.extend(batch.keys());
    state.batches += usize::from(!batch.is_empty());
    (!batch.is_empty()).then_some(batch)
}

impl Shared {
    /// The task that copies one batch. It evicts none of the snapshots `spared`, even if the connection that spares
    /// them ends meanwhile.
    pub(crate) async fn keep(self, batch: Batch, spared: Vec<PointId>) {
        let (chunk_len, ranges) = self.with(|state| {
            (state.layout.chunk, state.layout.ranges(batch.keys().copied(), state.view.volume_size))
        });
        let pieces = self.read_old(ranges, chunk_len).await;

        let mut old = Vec::<(u64, Kind, &[u8])>::new();
        let mut blank = Vec::new();
        for (offset, bytes) in &pieces {
            let Some(bytes) = bytes else {
                old.push((offset / chunk_len, Kind::Unreadable, &[]));
                continue;
            };
            for (chunk, content) in (offset / chunk_len..).zip(bytes.chunks(chunk_len as usize)) {
                match (is_zero(content), batch[&chunk]) {
                    (true, true) => blank.push(chunk),
                    (true, false) => old.push((chunk, Kind::Zeroes, &[])),
                    (false, _) => old.push((chunk, Kind::Content, content)),
                }
            }
        }
        if let Some((chunk, ..)) = old.iter().find(|(_, kind, _)| *kind == Kind::Unreadable) {
            self.damage(format!(
                "no replica could read the {chunk_len} bytes at offset {} before they were overwritten, so the \
                 snapshots that shared them with the volume have lost them",
                chunk * chunk_len
            ));
        }
        self.keep_zeroes(Vec::from_iter(old.iter().filter(|old| old.1 == Kind::Zeroes).map(|old| old.0)))
            .await;
        let has_room = self.make_room(&mut old, &spared).await;
        let is_small = (1..=SMALL_BATCH_LEN_MAX).contains(&old.iter().map(|old| old.2.len()).sum());
        let at_once = has_room && is_small && self.serves_snapshot(&old);
        if at_once {
            self.store_at_once(&old).await;
        } else if has_room {
            self.store_old(&old).await;
        } else {
            self.with(|state| state.actions.push_back(Action::Refuse));
        }
        self.with(|state| {
            state.copying.retain(|chunk| !batch.contains_key(chunk));
            blank.into_iter().for_each(|start| state.blank.insert(Run { start, count: 1 }));
            state.batches -= 1;
            wish_early(state, &spared);
        });
        if at_once {
            self.prime_slots().await;
        }
        if self.with(|state| !state.table.replaced.is_empty()) {
            self.write_entries([]).await;
        }
    }

    fn serves_snapshot(&self, old: &[(u64, Kind, &[u8])]) -> bool {
        self.with(|state| old.iter().any(|old| state.needs_stable_copy(old.0)))
    }

    /// Writes old chunks to free slots, and their provisional entries at the same time.
    async fn store_at_once(&self, old: &[(u64, Kind, &[u8])]) {
        let slots = self.reserve(old.len()).await;
        let kept = || slots.iter().copied().zip(old);
        self.with(|state| {
            for (slot, (chunk, kind, content)) in kept() {
                let entry = state.table.entry_for(*chunk, *kind).unwrap_or_default();
                state
                    .table
                    .announce(slot, (entry, (entry.kind == Kind::Content).then(|| ContentHash::of(content))));
            }
        });
        let entries = self.ask_entries(slots.iter().copied());
        let contents = kept().filter(|(_, old)| old.1 == Kind::Content).map(|(slot, old)| (slot, old.2));
        self.write_slots(contents, true).await;
        self.stored(entries).await;
        let outdated: Vec<u32> = self.with(|state| {
            state.unconfirmed.extend(slots.iter().map(|slot| slot / BLOCK_ENTRIES));
            let fill = |(slot, (chunk, kind, _)): (u32, &(u64, Kind, &[u8]))| {
                let entry = state.table.entry_for(*chunk, *kind).unwrap_or_default();
                state.table.fill(slot, entry);
                (state.table.take_announced(slot) != Some(entry)).then_some(slot)
            };
            kept().filter_map(fill).collect()
        });
        // The copies serve a snapshot that was cut meanwhile, too.
        if !outdated.is_empty() {
            self.write_entries(outdated).await;
        }
    }

    /// Writes old chunks to free slots, and gives the slots their entries.
    async fn store_old(&self, old: &[(u64, Kind, &[u8])]) {
        let slots = self.reserve(old.len()).await;
        let kept = || slots.iter().copied().zip(old);
        let mut is_stable = self.serves_snapshot(old);
        let contents = kept().filter(|(_, old)| old.1 == Kind::Content).map(|(slot, old)| (slot, old.2));
        self.write_slots(contents, is_stable).await;
        // No write has changed the chunks since they were read, so the copies serve a snapshot cut meanwhile, too.
        if !is_stable && self.serves_snapshot(old) {
            self.flush().await;
            is_stable = true;
        }
        self.with(|state| {
            for (slot, (chunk, kind, _)) in kept() {
                state.table.fill(slot, state.table.entry_for(*chunk, *kind).unwrap_or_default());
            }
        });
        if is_stable {
            self.write_entries(slots).await;
        }
    }

    /// Reads one chunk whose read has failed. The write would destroy it, so this waits for an error that may pass, and
    /// for a replica that is away [P14].
    async fn read_again(&self, offset: u64, len: u64) -> Option<Vec<u8>> {
        let blocks = BlockRange::between(offset / BLOCK, (offset + len) / BLOCK);
        let mut has_waited = false;
        loop {
            let others = self.others().await;
            if let Some(bytes) = self.read(offset, len).await {
                if has_waited {
                    self.with(|state| state.searching_since = None);
                }
                return Some(bytes);
            }
            let is_known_bad = self.with(|state| state.bad.iter().any(|bad| bad.overlaps(&blocks)));
            if is_known_bad && !others.is_one_away || !self.pause_within(REPEAT_TIMEOUT).await {
                return None;
            }
            has_waited = true;
        }
    }

    /// Reads ranges of chunks. A range that cannot be read is read chunk by chunk; `None` stands for one bad chunk.
    async fn read_old(&self, ranges: Vec<(u64, u64)>, chunk_len: u64) -> Vec<(u64, Option<Vec<u8>>)> {
        let asked: Vec<_> = ranges.iter().map(|(offset, len)| self.ask(*offset, Work::Read(*len))).collect();
        let mut pieces = Vec::new();
        for ((offset, len), asked) in ranges.into_iter().zip(asked) {
            match self.bytes(asked).await {
                None => {
                    for at in (offset..offset + len).step_by(chunk_len as usize) {
                        pieces.push((at, self.read_again(at, chunk_len.min(offset + len - at)).await));
                    }
                }
                bytes => pieces.push((offset, bytes)),
            }
        }
        pieces
    }
}
