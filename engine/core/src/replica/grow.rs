//! Growing a volume: a replica prepares the new space, and then adopts the size from the committed config [R25].
//!
//! A replica prepares while clients are served, in space that is not in use yet: it extends the data object, zeroes the
//! new space, and appends empty groups to the metadata. So a replica adopts the new size as soon as it is committed,
//! and since all replicas hold the same zeroes there is nothing to copy.
//!
//! A replica that was absent, or was reopened since, prepares when it sees the config. Until it is ready it does not
//! act on that config, because its superblock must record the size before any write to the new space.

use super::Replica;
use super::io::{DiskErrorKind, DiskOp, DiskResult, Event, Output};
use super::local::disk::DiskPurpose;
use super::local::flusher::FlushTicket;
use super::zeroing::Zeroing;
use crate::meta::{DataIdentity, GrowthWrites as MetaGrowth};
use crate::replica::error::CommandError;
use crate::types::{BlockRange, ConfigView, Epoch, Geometry, Growth, Nanos, ReplicaSlot, SuperblockTrust};

/// Why `work` exists whenever a step ends: each step waits for one disk operation or flush, and `work` is removed only
/// at the end of a step, even if the growth was cancelled in the meantime.
const IS_GROWING: &str = "a step belongs to work under way";

/// A replica's progress in preparing its data object and metadata for a larger volume.
#[derive(Debug)]
pub(super) struct GrowthProgress {
    /// The geometry that the data object and the metadata are prepared for.
    ready: Geometry,
    /// The slots whose dirty bitmaps are on disk up to `ready`, each with the epoch at which its replica got the slot.
    slots: Vec<(ReplicaSlot, Epoch)>,
    /// The volume size in bytes to prepare for, as requested by an operator or by the config.
    wanted: u64,
    work: Option<GrowWork>,
    failure: Option<String>,
}

#[derive(Debug)]
struct GrowWork {
    to: Geometry,
    slots: Vec<(ReplicaSlot, Epoch)>,
    step: GrowStep,
    /// Progress: `done` of `total` bytes are written.
    done: u64,
    total: u64,
}

#[derive(Debug)]
enum GrowStep {
    /// The data object is being made longer.
    Extend,
    /// The new space is being zeroed, because a device may hold old data there.
    Zero(Zeroing),
    /// The data object is being flushed, so that the zeroes are stable.
    Flush(FlushTicket),
    /// The new bitmap groups are being written to the metadata file.
    Metadata(Box<MetaGrowth>),
}

impl GrowthProgress {
    pub(super) fn new(geometry: Geometry) -> Self {
        Self {
            ready: geometry.with_store(None),
            slots: Vec::new(),
            wanted: geometry.size(),
            work: None,
            failure: None,
        }
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.work.is_some()
    }
}

impl Replica {
    /// Begins to prepare this replica for a volume of `size` bytes. [`Replica::status`] reports the progress.
    ///
    /// # Errors
    /// If this replica has failed, or `size` is not a valid volume size.
    pub fn begin_grow(&mut self, now: Nanos, size: u64) -> Result<(), CommandError> {
        self.advance(now, true);
        if let Some(failure) = self.local.failure.as_ref().map(|why| &why.text) {
            return Err(CommandError::Failed(failure.clone()));
        }
        let to = self.local.geometry.of_size(size)?;
        let committed = self.local.config.as_ref().map_or(0, |config| config.geometry.size());
        self.growing.wanted = to.size().max(committed);
        self.growing.failure = None;
        self.maintain();
        Ok(())
    }

    /// Adopts a larger size from `config` if this replica is prepared for that size, and otherwise begins to prepare.
    pub(super) fn follow_size(&mut self, config: &ConfigView) {
        if !self.local.is_too_small() || self.local.failure.is_some() {
            return;
        }
        if self.growing.ready.size() >= config.geometry.size() {
            return self.take_size(config.geometry.with_store(self.local.geometry.store()));
        }
        self.growing.wanted = self.growing.wanted.max(config.geometry.size());
        self.growing.failure = None;
        self.withdraw("it gets ready for the larger volume first");
    }

    /// Closes the sessions while this replica prepares: a peer that sent a request would wait for the answer so long.
    pub(super) fn withdraw(&mut self, reason: &str) {
        for session in self.local.sessions() {
            self.session_down(session);
            self.local.out.push_back(Output::CloseSession(session, reason.into()));
        }
    }

    /// Adopts the new size. The new space is not used before the superblock that records the size is durable.
    fn take_size(&mut self, to: Geometry) {
        debug_assert!(to.size() > self.local.geometry.size(), "a volume only grows");
        debug_assert!(to.size() <= self.growing.ready.size(), "space is used before it is prepared [R25]");
        self.local.change_sizes(|superblock| superblock.grow(to));
        let layout = self.local.metadata.superblock().layout();
        self.local.metadata.intent_mut().volume.grow(&layout, true);
        for (slot, since) in self.local.metadata.slots_given() {
            let written = self.growing.slots.contains(&(slot, since));
            let Some(bitmap) = self.local.metadata.dirty_mut(slot).map(|b| &mut b.volume) else { continue };
            let before = bitmap.len();
            let lacks_all = bitmap.count() == bitmap.len();
            bitmap.grow(&layout, written);
            if lacks_all {
                // The replica in this slot may have been added when the volume already had this size, so its disk may
                // hold anything in the new space.
                bitmap.set_range(before, bitmap.len() - before);
            }
        }
        self.local.intents.resize(&self.local.metadata);
        self.local.geometry = to;
        self.local.event(Event::Grown { size: to.size() });
    }

    pub(super) fn pump_growing(&mut self) {
        if self.local.failure.is_some() || !self.local.stop.is_no() {
            return;
        }
        let Some(work) = &mut self.growing.work else {
            return self.begin_growing();
        };
        match &mut work.step {
            GrowStep::Zero(zeroing) => {
                if let Some(op) = zeroing.poll(self.local.now) {
                    self.local.put_disk(op, DiskPurpose::Growing, None);
                }
            }
            GrowStep::Flush(ticket) if self.local.flusher.redeemed(*ticket) => self.write_groups(),
            _ => {}
        }
    }

    fn begin_growing(&mut self) {
        let from = self.growing.ready;
        let wanted = self.growing.wanted;
        if wanted <= from.size() || self.growing.failure.is_some() {
            return;
        }
        let Ok(to) = from.of_size(wanted) else { return };
        self.growing.work = Some(GrowWork {
            to,
            slots: self.local.metadata.slots_given(),
            step: GrowStep::Extend,
            done: 0,
            total: 0,
        });
        self.local.put_disk(DiskOp::Extend { from: from.size(), to }, DiskPurpose::Growing, None);
    }

    /// Handles the completion of a disk operation of the preparation, and advances to the next step.
    pub(super) fn growing_done(&mut self, result: Result<DiskResult, DiskErrorKind>) {
        let result = match result {
            Ok(result) => result,
            Err(kind) => return self.growing_failed(kind),
        };
        if self.growing.work.as_ref().expect(IS_GROWING).to.size() > self.growing.wanted {
            // The growth was cancelled in the meantime. What was written stays unused.
            self.growing.work = None;
            if let DiskResult::Extended { identity, .. } = result {
                self.note_identity(identity);
            }
            return;
        }
        let now = self.local.now;
        let hurries = self.local.must_grow();
        let ready = self.growing.ready;
        let work = self.growing.work.as_mut().expect(IS_GROWING);
        match (&mut work.step, result) {
            (GrowStep::Extend, DiskResult::Extended { identity, zero }) => {
                let next = ready.blocks();
                let end = work.to.blocks();
                if !zero {
                    work.total = (end - next) * u64::from(ready.block_size());
                    work.step = GrowStep::Zero(Zeroing::new(BlockRange::between(next, end), now));
                }
                self.note_identity(identity);
                if zero {
                    self.write_groups();
                }
            }
            (GrowStep::Zero(zeroing), _) => {
                work.done += zeroing.advance(now, hurries) * u64::from(ready.block_size());
                if zeroing.is_done() {
                    work.step = GrowStep::Flush(self.local.flusher.request());
                }
            }
            (GrowStep::Metadata(_), _) => self.write_next_group(),
            (step, result) => panic!("{step:?} completed with {result:?}"),
        }
    }

    /// Records the data object's new identity, which changes if a device is identified partly by its size.
    fn note_identity(&mut self, identity: DataIdentity) {
        if self.local.metadata.trust == SuperblockTrust::Sound {
            self.local.metadata.change_superblock(|sb| sb.identity = identity);
        }
    }

    fn write_groups(&mut self) {
        let superblock = self.local.metadata.superblock();
        let volume = superblock.volume;
        let layout = superblock.layout();
        let work = self.growing.work.as_mut().expect(IS_GROWING);
        let from = layout.grown(&self.growing.ready);
        let to = layout.grown(&work.to);
        let groups = MetaGrowth::new(volume, from, to, &work.slots);
        work.total += groups.byte_len();
        work.step = GrowStep::Metadata(Box::new(groups));
        self.write_next_group();
    }

    fn write_next_group(&mut self) {
        let Some(GrowWork { step: GrowStep::Metadata(groups), done, .. }) = &mut self.growing.work else {
            panic!("groups are written in the last step only");
        };
        let Some((offset, bytes)) = groups.next() else { return self.is_ready() };
        *done += bytes.len() as u64;
        self.local.put_disk(DiskOp::MetaWrite { offset, bytes }, DiskPurpose::Growing, None);
    }

    fn is_ready(&mut self) {
        let GrowWork { to, slots, .. } = self.growing.work.take().expect(IS_GROWING);
        if self.local.geometry.size() == self.growing.ready.size() {
            self.growing.slots = slots;
        } else {
            // Space from an earlier preparation is not in use yet, so only the dirty bitmaps that both preparations
            // extended are complete on disk.
            self.growing.slots.retain(|slot| slots.contains(slot));
        }
        self.growing.ready = to;
        if let Some(config) = self.local.config.clone() {
            self.follow_size(&config);
        }
    }

    fn growing_failed(&mut self, kind: DiskErrorKind) {
        let size = self.growing.work.take().expect(IS_GROWING).to.size();
        if self.local.is_too_small() {
            return self.fail(kind.failure(format!(
                "the volume has grown to {size} bytes, and to make room for that failed: {kind}; free space or enlarge \
                 the disk, and restart the node"
            )));
        }
        self.growing.failure = Some(format!("making room for {size} bytes failed: {kind}"));
    }

    /// The size that this replica is ready for, and the progress towards a larger size.
    pub(super) fn growth(&self) -> Growth {
        let GrowthProgress { ready, work, failure, .. } = &self.growing;
        Growth {
            size: self.local.geometry.size(),
            ready: ready.size(),
            done: work.as_ref().map_or(0, |work| work.done),
            total: work.as_ref().map_or(0, |work| work.total),
            failure: failure.clone(),
        }
    }
}
