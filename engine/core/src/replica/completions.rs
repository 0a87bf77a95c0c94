//! Routes each completed disk operation to the work that asked for it.

use super::Replica;
use super::io::{DiskDone, DiskErrorKind, DiskResult, Event};
use super::local::disk::{DiskLockOwner, DiskPurpose, Summed};
use super::local::range_lock::LockId;
use super::sums::{FileNews, SumsPurpose};
use crate::mutation::{Mutation, mutated};
use crate::types::BlockSums;

impl Replica {
    /// Handles the completion of a disk operation, unless it is to be repeated, or the layer of sums holds it back.
    pub(super) fn disk_done(&mut self, done: DiskDone) {
        if let Err(kind) = done.result {
            if self.local.repeats_later(done.id, kind) {
                return;
            }
            // The only member has made each write stable before it has acknowledged it [R14].
            let may_have_lost = kind == DiskErrorKind::Io && self.local.disk.may_have_lost_blocks(done.id);
            if may_have_lost && !self.local.is_only_member() {
                self.fail(kind.of_writing("data"));
            }
        }
        let Some(watch) = self.local.disk.watch(done.id) else { return self.complete(done, &[]) };
        if let Some((done, checks)) = self.local.sums.handle_done(watch, done) {
            self.complete(done, &checks);
        }
    }

    /// Handles the completions that the layer of sums no longer holds back.
    pub(super) fn release_completions(&mut self) {
        while let Some((done, checks)) = self.local.sums.poll_held(self.local.failure.is_some()) {
            self.complete(done, &checks);
        }
    }

    /// Routes the completion of a disk operation, and releases the operation's disk lock. The operation may outlive the
    /// request that caused it; the buffer of a read is then released too.
    fn complete(&mut self, done: DiskDone, checks: &[BlockSums]) {
        let DiskDone { id, result, sums } = done;
        let (purpose, lock) = self.local.disk.complete(id);
        self.local.news |= result.is_err() || !purpose.is_routine();
        // A failed replica acknowledges nothing more, but still releases its locks.
        self.route(purpose, result, checks, &sums);
        if let Some(lock) = lock {
            self.drop_disk_lock(lock);
        }
    }

    fn route(
        &mut self,
        purpose: DiskPurpose,
        result: Result<DiskResult, DiskErrorKind>,
        checks: &[BlockSums],
        sums: &[u32],
    ) {
        match purpose {
            DiskPurpose::Meta(what) => match result {
                Ok(_) => {
                    if let Some(next) = self.local.metadata.handle_done(what) {
                        self.local.put_meta(next);
                    }
                    self.secondary.intents_changed(&mut self.local);
                }
                Err(kind) => self.fail(kind.of_writing("metadata")),
            },
            DiskPurpose::Sums(purpose) => self.sums_done(purpose, result),
            DiskPurpose::Flush => match result {
                Ok(_) => self.local.flusher.handle_done(),
                Err(_) if mutated(Mutation::IgnoreFlushError) => self.local.flusher.handle_done(),
                // This flush is never retried: the kernel may have dropped the dirty pages that it could not write.
                Err(kind) => self.fail(kind.failure(format!(
                    "flushing the data failed: {kind}; what was unflushed may be gone: mend the disk and restart \
                     the node, it will be resynced"
                ))),
            },
            DiskPurpose::Incoming(id) => {
                if let Err(kind) = self.secondary.incoming_done(&mut self.local, id, result, checks) {
                    self.local.ail(kind, kind.of_writing("data"));
                }
            }
            DiskPurpose::SumsOf(summed) => match (&mut self.primary, summed) {
                (Some(primary), Summed::Remedy(id)) => primary.remedy_summed(&mut self.local, id, sums),
                (Some(primary), Summed::Ballot(request)) => primary.ballot_summed(request, sums),
                (None, _) => {}
            },
            DiskPurpose::Growing => self.growing_done(result),
            DiskPurpose::StoreRoom => self.store_room_done(result),
            DiskPurpose::Primary(purpose) => match &mut self.primary {
                Some(primary) => primary.disk_done(&mut self.local, purpose, result, checks),
                None => self.local.discard_read(result), // this replica is no longer primary
            },
        }
    }

    fn sums_done(&mut self, purpose: SumsPurpose, result: Result<DiskResult, DiskErrorKind>) {
        match self.local.sums.handle_io(purpose, result, self.local.now) {
            FileNews::Nothing => {}
            FileNews::Damaged(pages) => self.local.event(Event::MetadataDamaged(format!(
                "{pages} damaged page(s) of checksums; `blkrepl volume verify` covers their blocks again"
            ))),
            FileNews::NoRoom(part) => self.local.end_sums(part),
            FileNews::WriteFailed(kind) => self.fail(kind.of_writing("metadata")),
        }
        // A round of saving ends here, so that all who wait for it go on after this input.
        self.local.pump_sums();
        if self.local.now < self.local.drains_until && !self.local.stop.is_closing() {
            self.clear_intents(true);
        }
    }

    /// Releases a disk lock, and starts the operations that waited for it.
    fn drop_disk_lock(&mut self, lock: LockId) {
        for owner in self.local.disk.locks.release(lock) {
            self.disk_granted(owner);
        }
    }

    fn disk_granted(&mut self, owner: DiskLockOwner) {
        match owner {
            DiskLockOwner::Local(seq) => {
                if let Some(primary) = &mut self.primary {
                    primary.local_write_granted(&mut self.local, seq);
                }
            }
            DiskLockOwner::Incoming(id) => self.secondary.incoming_granted(&mut self.local, id),
        }
    }
}
