//! The life of the two files of sums.
//!
//! A table exists from the moment at which the superblock in memory names it, and records writes at once. Its file is
//! made afterwards. Until then nothing is saved, so no intent bit is cleared [C1]. A file is replaced or removed only
//! when no operation on the old file is in flight.

use std::time::Duration;

use super::Sums;
use super::saving::SumsIo;
use super::table::Table;
use crate::meta::{Part, RECORD_ROOM, SumsFileId, SumsImage, SumsRecord, sums_file_len};
use crate::replica::io::{DiskErrorKind, DiskOp, DiskResult, SumsOp};
use crate::types::Nanos;

/// After a file could not be made or extended, the replica keeps no sums for that part for so long.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The purpose of an operation on a file of sums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SumsPurpose {
    part: Part,
    /// The generation of the table that asked; 0 for a removal.
    generation: u64,
    work: Work,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    /// The file is made, extended or removed, and has this length afterwards.
    Resize(u64),
    Table(SumsIo),
}

impl SumsPurpose {
    /// True if the operation may take long on a healthy disk.
    pub(crate) fn is_long(self) -> bool {
        matches!(self.work, Work::Resize(_))
    }

    /// True if nothing but a read waits for the operation.
    pub(crate) fn is_routine(self) -> bool {
        matches!(self.work, Work::Table(SumsIo::Read { is_for_saving: false, .. }))
    }
}

/// What the replica has to do about a completed operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileNews {
    Nothing,
    /// So many pages were damaged, and their sums are unknown now.
    Damaged(u64),
    /// The file cannot be made or extended, so the superblock must no longer name it.
    NoRoom(Part),
    /// Sums could not be written, which fails the replica.
    WriteFailed(DiskErrorKind),
}

/// One file of sums, which may not exist.
#[derive(Debug, Default)]
pub(super) struct File {
    pub(super) table: Option<Table>,
    /// The driver may hold a file, perhaps of an earlier table.
    exists: bool,
    in_flight: usize,
    is_resizing: bool,
    /// Why the last attempt to make or extend the file has failed, and when.
    trouble: Option<(DiskErrorKind, Nanos)>,
}

impl File {
    pub(super) fn is_idle(&self) -> bool {
        self.trouble.is_none() && self.table.as_ref().map_or(!self.exists, Table::is_idle)
    }

    pub(super) fn trouble(&self) -> Option<String> {
        self.trouble.map(|(kind, _)| format!("its file of checksums cannot be written: {kind}"))
    }

    fn poll(&mut self, may_write: bool) -> Option<(u64, Work, SumsOp)> {
        let may_resize = may_write && !self.is_resizing;
        let Some(table) = &mut self.table else {
            let is_due = self.exists && may_resize && self.in_flight == 0;
            return is_due.then_some((0, Work::Resize(0), SumsOp::Remove));
        };
        let generation = table.id.generation;
        let len = sums_file_len(table.blocks);
        if table.record.file_len == 0 && may_resize && self.in_flight == 0 {
            let new = SumsRecord::of_new_file(table.record.blank_from, len);
            let copy = SumsRecord { unconverted: table.record.unconverted.clone(), ..new }.encode(table.id);
            let mut head = copy.clone();
            head.resize(usize::try_from(RECORD_ROOM).expect("a record is small"), 0);
            head.extend(copy);
            return Some((generation, Work::Resize(len), SumsOp::Create { len, head, fill: table.fill() }));
        }
        if (1..len).contains(&table.record.file_len) && may_resize {
            let op = SumsOp::Extend { from: table.record.file_len, len, fill: table.fill() };
            return Some((generation, Work::Resize(len), op));
        }
        table.poll(may_write).map(|(io, op)| (generation, Work::Table(io), op))
    }
}

impl Sums {
    /// Takes the table that a starting replica has found.
    pub(crate) fn open(&mut self, part: Part, id: SumsFileId, blocks: u64, image: SumsImage) {
        let table = Some(Table::open(id, blocks, image, self.context.cache.clone()));
        self.files[part as usize] = File { table, exists: true, ..File::default() };
    }

    /// Begins a new table. `is_blank`: all blocks hold zeroes.
    pub(crate) fn begin(&mut self, part: Part, id: SumsFileId, blocks: u64, is_blank: bool) {
        let blank_from = if is_blank { 0 } else { blocks };
        let mut table = Table::new(id, blocks, blank_from, self.context.cache.clone());
        if self.may_hash {
            table.begin_hashing(0);
        }
        self.files[part as usize].table = Some(table);
    }

    /// Makes the present tables and all later ones record hashes [C13].
    pub(crate) fn allow_hashes(&mut self) {
        self.may_hash = true;
        self.files
            .iter_mut()
            .flat_map(|file| &mut file.table)
            .for_each(|table| table.begin_hashing(table.blocks));
    }

    /// Makes a part follow the superblock, which names this `generation` and so many blocks.
    pub(crate) fn follow(&mut self, part: Part, generation: u64, blocks: u64) {
        let file = &mut self.files[part as usize];
        if file.table.take_if(|table| table.id.generation != generation).is_some() {
            self.end_doubt(part.span());
            self.has_news = true;
        } else if let Some(table) = &mut file.table {
            table.blocks = blocks;
        }
    }

    /// True unless an attempt to make the part's file has failed a short time ago.
    pub(crate) fn may_begin(&self, part: Part, now: Nanos) -> bool {
        self.files[part as usize].trouble.is_none_or(|(_, at)| now.since(at) >= RETRY_INTERVAL)
    }

    /// Forgets a failed attempt, because the part is to have no sums.
    pub(crate) fn forget_trouble(&mut self, part: Part) {
        self.files[part as usize].trouble = None;
    }

    /// The next operation on a file. Without `may_write`, only the reads that others wait for.
    pub(crate) fn poll_io(&mut self, may_write: bool) -> Option<(SumsPurpose, DiskOp)> {
        if self.files.iter().all(|file| file.table.is_none() && !file.exists) {
            return None;
        }
        Part::ALL.into_iter().zip(&mut self.files).find_map(|(part, file)| {
            let rounds = |file: &File| file.table.as_ref().map(|table| table.saving.rounds_done());
            let before = rounds(file);
            let polled = file.poll(may_write);
            self.has_news |= rounds(file) != before;
            let (generation, work, op) = polled?;
            file.in_flight += 1;
            file.is_resizing |= matches!(work, Work::Resize(_));
            Some((SumsPurpose { part, generation, work }, DiskOp::Sums { part, op }))
        })
    }

    /// True if the table that has asked for this operation is gone.
    pub(crate) fn is_stale(&self, SumsPurpose { part, generation, .. }: SumsPurpose) -> bool {
        self.files[part as usize].table.as_ref().is_none_or(|table| table.id.generation != generation)
    }

    /// Handles the completion of an operation on a file.
    pub(crate) fn handle_io(
        &mut self,
        SumsPurpose { part, generation, work }: SumsPurpose,
        result: Result<DiskResult, DiskErrorKind>,
        now: Nanos,
    ) -> FileNews {
        // Evict first, so that a group is not evicted before the read that has wanted it completes.
        self.evict(false);
        self.has_news = true;
        let file = &mut self.files[part as usize];
        file.in_flight -= 1;
        if let Work::Resize(len) = work {
            file.is_resizing = false;
            file.exists = len > 0;
        }
        let Some(table) = file.table.as_mut().filter(|table| table.id.generation == generation) else {
            return FileNews::Nothing;
        };
        match (work, result) {
            (Work::Resize(len), Ok(_)) => {
                table.is_record_unsaved |= std::mem::replace(&mut table.record.file_len, len) > 0;
                file.trouble = None;
                FileNews::Nothing
            }
            (Work::Resize(_), Err(kind)) => {
                file.trouble = Some((kind, now));
                FileNews::NoRoom(part)
            }
            (Work::Table(io), result) => match (table.handle_done(io, result), table.damaged_pages) {
                (Err(kind), _) => FileNews::WriteFailed(kind),
                (Ok(()), 0) => FileNews::Nothing,
                (Ok(()), _) => FileNews::Damaged(std::mem::take(&mut table.damaged_pages)),
            },
        }
    }
}
