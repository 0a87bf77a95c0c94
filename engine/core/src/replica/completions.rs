//! Routes each completed disk operation to the work that asked for it.

use super::Replica;
use super::io::{DiskDone, DiskErrorKind, DiskResult};
use super::local::disk::{DiskLockOwner, DiskPurpose};
use super::local::range_lock::LockId;
use crate::mutation::{Mutation, mutated};

impl Replica {
    /// Routes the completion of a disk operation, and releases the operation's disk lock. The operation may outlive the
    /// request that caused it; the buffer of a read is then released too.
    pub(super) fn disk_done(&mut self, done: DiskDone) {
        let DiskDone { id, result } = done;
        let (purpose, lock) = self.local.disk.complete(id);
        self.local.news |= result.is_err() || !purpose.is_routine();
        // A failed replica acknowledges nothing more, but still releases its locks.
        self.route(purpose, result);
        if let Some(lock) = lock {
            self.drop_disk_lock(lock);
        }
    }

    fn route(&mut self, purpose: DiskPurpose, result: Result<DiskResult, DiskErrorKind>) {
        match purpose {
            DiskPurpose::Meta(what) => match result {
                Ok(_) => {
                    if let Some(next) = self.local.store.handle_done(what) {
                        self.local.put_meta(next);
                    }
                    self.secondary.intents_changed(&mut self.local);
                }
                Err(kind) => self.fail(format!(
                    "writing metadata failed: {kind}; mend the disk (or free space) and restart the node"
                )),
            },
            DiskPurpose::Flush => match result {
                Ok(_) => self.local.flusher.handle_done(),
                Err(_) if mutated(Mutation::IgnoreFlushError) => self.local.flusher.handle_done(),
                // A failed flush is never retried: the kernel may have dropped the dirty pages that it could not write.
                Err(kind) => self.fail(format!(
                    "flushing the data failed: {kind}; what was unflushed may be gone: mend the disk and restart \
                     the node, it will be resynced"
                )),
            },
            DiskPurpose::Incoming(id) => {
                if let Err(kind) = self.secondary.incoming_done(&mut self.local, id, result) {
                    self.incoming_failed(kind);
                }
            }
            DiskPurpose::Growing => self.growing_done(result),
            DiskPurpose::StoreRoom => self.store_room_done(result),
            DiskPurpose::Primary(purpose) => match &mut self.primary {
                Some(primary) => primary.disk_done(&mut self.local, purpose, result),
                None => self.local.discard_read(result), // this replica is no longer primary
            },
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

    fn incoming_failed(&mut self, kind: DiskErrorKind) {
        self.fail(format!("writing data failed: {kind}; this replica is taken out, {}", kind.remedy()));
    }
}
