//! When a file of sums is read and written.
//!
//! Sums are written in two ways. A *sweep of the table* writes all unsaved groups in ascending order and flushes
//! nothing: it frees memory, and narrows what a crash leaves in doubt. A *round* makes chosen groups and the record
//! stable, because something waits for that. Its steps are: write the groups, flush the file, write the first copy of
//! the record, write the second. Each group has at most one operation in flight.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use super::groups::{blocks_of, groups_of};
use super::table::Table;
use crate::meta::{META_GROUP_LEN, RECORD_ROOM, SumsRecord, group_offset};
use crate::replica::io::{DiskErrorKind, DiskResult, SumsOp};
use crate::types::{BlockRange, BlockSet, Nanos};

/// Sums wait this long before they are written, while at most [`FEW_GROUPS_MAX`] groups are unsaved. A record that only
/// has new counts waits as long.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// 32 MiB of sums, which cover 31.5 GiB.
const FEW_GROUPS_MAX: usize = 8192;
/// With more unsaved groups, sums wait this long, so that each write of a group carries more changes.
const MANY_GROUPS_INTERVAL: Duration = Duration::from_secs(60);
/// Sums are written at once if so many changes wait for their groups, or so many groups are unsaved. At twice as many,
/// writes wait.
const BACKLOG_MAX: (usize, usize) = (1 << 20, 1 << 18);
/// The most groups in one read or write.
const RUN_GROUPS_MAX: u64 = 64;
/// The most operations in flight that save groups.
const SAVES_MAX: usize = 16;

/// Names an operation on a file of sums when it completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SumsIo {
    /// Reads `count` groups from `first` on.
    Read {
        first: u64,
        count: u64,
        is_for_saving: bool,
    },
    Write {
        first: u64,
        count: u64,
    },
    Flush,
    Record,
}

#[derive(Debug)]
enum RoundStep {
    Groups,
    /// The flush is in flight.
    Flush,
    Flushed,
    /// A copy of this record is in flight, or with `is_written` has been written.
    Record {
        bytes: Vec<u8>,
        bad: BlockSet,
        copy: u64,
        is_written: bool,
    },
}

/// The state of the reads and writes of one table.
#[derive(Debug)]
pub(super) struct Saving {
    /// The groups with an operation in flight.
    busy: BTreeSet<u64>,
    /// The groups to be saved now.
    queue: BTreeSet<u64>,
    /// The groups that enter `queue` when their operation completes.
    waiting: BTreeSet<u64>,
    /// The groups that are read singly, because a longer read has failed.
    single: BTreeSet<u64>,
    saves: usize,
    /// The next group of the running sweep of the table.
    cursor: Option<u64>,
    /// The recent map waits for the end of that sweep [C17].
    pub(super) is_sweep_awaited: bool,
    /// Since when there have been unsaved groups, and since when the record has been unsaved.
    unsaved_since: [Option<Nanos>; 2],
    /// The groups for the next round, if one is wanted.
    asked: Option<BTreeSet<u64>>,
    round: Option<RoundStep>,
    rounds_done: u64,
    /// The file may have writes that are not stable. These may be the writes of the previous incarnation.
    is_unflushed: bool,
}

impl Saving {
    pub(super) fn new() -> Self {
        Self {
            busy: Default::default(),
            queue: Default::default(),
            waiting: Default::default(),
            single: Default::default(),
            saves: 0,
            cursor: None,
            is_sweep_awaited: false,
            unsaved_since: [None; 2],
            asked: None,
            round: None,
            rounds_done: 0,
            is_unflushed: true,
        }
    }

    pub(super) fn rounds_done(&self) -> u64 {
        self.rounds_done
    }

    fn has_work(&self) -> bool {
        self.asked.is_some() || self.round.is_some() || self.cursor.is_some() || !self.queue.is_empty()
    }
}

impl Table {
    /// Has the sums of `blocks` and the record made stable. Returns the number of the round after which they are.
    pub(super) fn save(&mut self, blocks: BlockRange) -> u64 {
        let mut unsaved = self.groups.unsaved().range(groups_of(blocks)).peekable();
        let saving = &mut self.saving;
        let is_stable = unsaved.peek().is_none() && !saving.is_unflushed && !self.is_record_unsaved;
        if !is_stable {
            saving.asked.get_or_insert_default().extend(unsaved);
        }
        saving.rounds_done + u64::from(saving.round.is_some()) + u64::from(!is_stable)
    }

    /// Begins a sweep at the start of the table, in place of the next one that would be due.
    pub(super) fn begin_sweep(&mut self) {
        self.saving.cursor = Some(0);
        self.saving.is_sweep_awaited = true;
        self.saving.unsaved_since[0] = None;
    }

    /// Has the groups made stable that are written or queued. Returns the number of the round after which they are.
    pub(super) fn flush(&mut self) -> u64 {
        let saving = &mut self.saving;
        saving.asked.get_or_insert_default();
        saving.rounds_done + u64::from(saving.round.is_some()) + 1
    }

    pub(super) fn save_interval(&self) -> Duration {
        if self.groups.unsaved().len() <= FEW_GROUPS_MAX { SAVE_INTERVAL } else { MANY_GROUPS_INTERVAL }
    }

    /// True if more than `factor` times the usual amount waits to be written.
    pub(super) fn has_backlog(&self, factor: usize) -> bool {
        self.groups.waiting_changes() >= factor * BACKLOG_MAX.0
            || self.groups.unsaved().len() >= factor * BACKLOG_MAX.1
    }

    pub(super) fn is_idle(&self) -> bool {
        self.groups.is_empty() && !self.is_record_unsaved && !self.saving.has_work()
    }

    /// Begins the saving that is due by now.
    pub(super) fn tick(&mut self, now: Nanos) {
        let unsaved = self.groups.unsaved().len();
        let interval = self.save_interval();
        let [groups, record] = &mut self.saving.unsaved_since;
        let is_due = |since: &mut Option<Nanos>, is_unsaved: bool, interval| {
            *since = is_unsaved.then(|| since.unwrap_or(now));
            since.take_if(|since| now.since(*since) >= interval).is_some()
        };
        if is_due(groups, unsaved > 0, interval) || unsaved > 0 && self.groups.is_over_budget() {
            self.saving.cursor.get_or_insert(0);
        }
        if is_due(record, self.is_record_unsaved, SAVE_INTERVAL) {
            self.saving.asked.get_or_insert_default();
        }
    }

    /// Evicts groups as [`Groups::evict`](super::groups::Groups::evict) does. A group that is being written stays.
    pub(super) fn evict(&mut self, all: bool, is_needed: impl Fn(u64) -> bool) {
        self.groups.evict(all, |group| self.saving.busy.contains(&group) || is_needed(group));
    }

    /// The next operation on the file. Without `may_write`, only the reads that others wait for.
    pub(super) fn poll(&mut self, may_write: bool) -> Option<(SumsIo, SumsOp)> {
        while let Some(first) = self.wanted.pop_first() {
            if self.is_unread(first) {
                let groups =
                    self.take_run(first, |table, next| table.is_unread(next) && table.wanted.remove(&next));
                return Some(read(groups, false));
            }
        }
        if self.has_backlog(1) {
            self.saving.cursor.get_or_insert(0);
        }
        if !may_write || !self.saving.has_work() || self.record.file_len == 0 {
            return None;
        }
        loop {
            if let Some(io) = self.poll_queue().or_else(|| self.poll_round()) {
                return Some(io);
            }
            if !self.fill_queue() {
                return None;
            }
        }
    }

    fn is_unread(&self, group: u64) -> bool {
        self.groups.peek(group).is_none() && !self.saving.busy.contains(&group)
    }

    /// Marks the groups from `first` on as busy, for as long as each `belongs` to the run.
    fn take_run(&mut self, first: u64, mut belongs: impl FnMut(&mut Self, u64) -> bool) -> Range<u64> {
        let most = if self.saving.single.remove(&first) { 1 } else { RUN_GROUPS_MAX };
        let end = (first + 1..first + most).find(|next| !self.has_room(*next) || !belongs(self, *next));
        let groups = first..end.unwrap_or(first + most);
        self.saving.busy.extend(groups.clone());
        groups
    }

    /// Begins a round that is wanted, or else queues the next groups of the sweep. False if there is nothing to begin.
    fn fill_queue(&mut self) -> bool {
        let saving = &mut self.saving;
        if saving.round.is_some() {
            return false;
        }
        if let Some(asked) = saving.asked.take() {
            saving.queue.extend(asked.into_iter().chain(std::mem::take(&mut self.filled)));
            saving.round = Some(RoundStep::Groups);
            return true;
        }
        let Some(cursor) = saving.cursor else { return false };
        if !saving.queue.is_empty() {
            return false;
        }
        saving.queue.extend(self.groups.unsaved().range(cursor..).take(256));
        saving.cursor = saving.queue.last().map(|last| last + 1);
        saving.is_sweep_awaited &= saving.cursor.is_some();
        saving.cursor.is_some()
    }

    fn poll_queue(&mut self) -> Option<(SumsIo, SumsOp)> {
        while self.saving.saves < SAVES_MAX {
            let first = self.saving.queue.first().copied().filter(|first| self.has_room(*first))?;
            self.saving.queue.remove(&first);
            if !self.groups.unsaved().contains(&first) {
                continue;
            }
            if self.saving.busy.contains(&first) {
                self.saving.waiting.insert(first);
                continue;
            }
            let is_loaded = self.groups.peek(first).is_some();
            let groups = self.take_run(first, |table, next| {
                let is_alike = table.groups.unsaved().contains(&next)
                    && table.groups.peek(next).is_some() == is_loaded
                    && !table.saving.busy.contains(&next);
                is_alike && table.saving.queue.remove(&next)
            });
            self.saving.saves += 1;
            if !is_loaded {
                self.saving.waiting.extend(groups.clone());
                return Some(read(groups, true));
            }
            let count = groups.end - first;
            let mut bytes = Vec::new();
            groups.for_each(|group| self.id.encode_group(group, self.groups.begin_write(group), &mut bytes));
            self.saving.is_unflushed = true;
            let write = SumsOp::Write { offset: group_offset(first), bytes, durable: false };
            return Some((SumsIo::Write { first, count }, write));
        }
        None
    }

    /// Takes the next step of the running round.
    fn poll_round(&mut self) -> Option<(SumsIo, SumsOp)> {
        let saving = &mut self.saving;
        let step = saving.round.as_mut()?;
        if matches!(step, RoundStep::Groups)
            && saving.queue.is_empty()
            && saving.waiting.is_empty()
            && saving.saves == 0
        {
            if std::mem::take(&mut saving.is_unflushed) {
                *step = RoundStep::Flush;
                return Some((SumsIo::Flush, SumsOp::Flush));
            }
            *step = RoundStep::Flushed;
        }
        match step {
            RoundStep::Flushed if self.is_record_unsaved => {
                // The record claims no coverage that the file does not have yet.
                let filled = self.filled.iter().map(|group| self.clipped(blocks_of(*group)));
                let uncovered = self.record.uncovered.runs().chain(filled).collect();
                let record = SumsRecord { uncovered, ..self.record.clone() };
                let bytes = record.encode(self.id);
                self.is_record_unsaved = !self.filled.is_empty();
                let write = SumsOp::Write { offset: 0, bytes: bytes.clone(), durable: true };
                self.saving.round =
                    Some(RoundStep::Record { bytes, bad: record.bad, copy: 0, is_written: false });
                return Some((SumsIo::Record, write));
            }
            RoundStep::Record { bytes, copy: copy @ 0, is_written: is_written @ true, .. } => {
                *copy = 1;
                *is_written = false;
                let write =
                    SumsOp::Write { offset: RECORD_ROOM, bytes: std::mem::take(bytes), durable: true };
                return Some((SumsIo::Record, write));
            }
            RoundStep::Record { bad, is_written: true, .. } => {
                self.listed = bad.runs().chain(self.record.bad.runs()).collect();
            }
            RoundStep::Flushed => {}
            RoundStep::Groups | RoundStep::Flush | RoundStep::Record { .. } => return None,
        }
        saving.round = None;
        saving.rounds_done += 1;
        None
    }

    /// Handles the completion of an operation. An error means that sums could not be written.
    pub(super) fn handle_done(
        &mut self,
        io: SumsIo,
        result: Result<DiskResult, DiskErrorKind>,
    ) -> Result<(), DiskErrorKind> {
        match (io, &mut self.saving.round) {
            (SumsIo::Read { first, count, is_for_saving }, _) => {
                self.saving.saves -= usize::from(is_for_saving);
                self.groups_read(first..first + count, result);
                return Ok(());
            }
            (SumsIo::Write { first, count }, _) => {
                self.saving.saves -= 1;
                (first..first + count).for_each(|group| self.groups.line_up(group));
                self.end_run(first..first + count);
            }
            (SumsIo::Flush, Some(step)) => *step = RoundStep::Flushed,
            (SumsIo::Record, Some(RoundStep::Record { is_written, .. })) => *is_written = true,
            (io, round) => panic!("{io:?} completed during {round:?}"),
        }
        result.map(drop)
    }

    fn groups_read(&mut self, groups: Range<u64>, result: Result<DiskResult, DiskErrorKind>) {
        match result {
            Ok(DiskResult::Bytes(bytes)) => {
                groups
                    .clone()
                    .zip(bytes.chunks(META_GROUP_LEN))
                    .for_each(|(n, bytes)| self.load(n, Some(bytes)));
            }
            Ok(other) => panic!("a read of sums completed with {other:?}"),
            Err(_) if groups.end - groups.start == 1 => self.load(groups.start, None),
            Err(_) => self.saving.single.extend(groups.clone()),
        }
        self.end_run(groups);
    }

    fn end_run(&mut self, groups: Range<u64>) {
        for group in groups {
            self.saving.busy.remove(&group);
            if self.saving.waiting.remove(&group) {
                self.saving.queue.insert(group);
            }
        }
    }
}

fn read(groups: Range<u64>, is_for_saving: bool) -> (SumsIo, SumsOp) {
    let first = groups.start;
    let count = groups.end - groups.start;
    let len = usize::try_from(count).expect("a run is short") * META_GROUP_LEN;
    (SumsIo::Read { first, count, is_for_saving }, SumsOp::Read { offset: group_offset(first), len })
}
