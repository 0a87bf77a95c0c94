//! A volume that grows: getting ready for more space, and following a config that says there is more [R25].
//!
//! Getting ready happens beside the requests of clients, where nothing is served yet: the data object becomes longer,
//! its new space zeroes, and the metadata gets clear groups behind what it has. So when the new size is committed a
//! replica takes it at once, and since all of them hold the same zeroes there is nothing to copy.
//!
//! A replica that was away, or was opened since, gets ready when it meets the config. Until then it takes no part in
//! what that config says: its superblock does not record the size, and no write to the new space may come before that.

use std::time::Duration;

use crate::meta::{DataIdentity, Growth as MetaGrowth};
use crate::types::{BlockRange, ConfigView, Epoch, Geometry, Growth, Nanos, ReplicaSlot, SuperblockTrust};
use crate::wire::BaseContent;

use super::Replica;
use super::disk::Purpose;
use super::flusher::FlushTicket;
use super::io::{DiskErrorKind, DiskOp, DiskResult, Event, Output};

/// Blocks that are zeroed at once: at first, least and most.
const ZERO_BLOCKS: (u64, u64, u64) = (4096, 256, 1 << 18);
/// How long zeroing so many blocks should take: clients use the same disk.
const ZERO_TIME: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(200));

/// Why there is work whenever a step ends: each step waits for one disk operation or flush, and only the end of a step
/// ends the work, also if the growth was given up meanwhile.
const IS_GROWING: &str = "a step belongs to work under way";

/// How far a replica is with getting ready.
#[derive(Debug)]
pub(super) struct Growing {
    /// What data object and metadata are ready for.
    ready: Geometry,
    /// The replicas whose dirty bitmaps are on the disk up to there, and since when they have the slot.
    slots: Vec<(ReplicaSlot, Epoch)>,
    /// Bytes that an operator or the config wants.
    wanted: u64,
    work: Option<Work>,
    failure: Option<String>,
}

#[derive(Debug)]
struct Work {
    to: Geometry,
    slots: Vec<(ReplicaSlot, Epoch)>,
    step: Step,
    /// Bytes written, of so many.
    done: u64,
    total: u64,
}

#[derive(Debug)]
enum Step {
    /// The data object is being made longer.
    Extend,
    /// What a device holds behind the volume becomes zeroes.
    Zero { next: u64, count: u64, asked: Option<Nanos>, not_before: Nanos },
    /// The zeroes become stable.
    Flush(FlushTicket),
    /// The new groups are being written.
    Metadata(Box<MetaGrowth>),
}

impl Growing {
    pub(super) fn new(geometry: Geometry) -> Self {
        Self { ready: geometry, slots: Vec::new(), wanted: geometry.size(), work: None, failure: None }
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.work.is_some()
    }
}

impl Replica {
    /// Gets ready for a volume of `size` bytes. [`Replica::status`] tells how far that is.
    ///
    /// # Errors
    /// Why it cannot.
    pub fn begin_grow(&mut self, now: Nanos, size: u64) -> Result<(), String> {
        self.advance(now, true);
        if let Some(failure) = &self.failure {
            return Err(format!("it failed: {failure}"));
        }
        let to = self.geometry.of_size(size).map_err(|error| error.to_string())?;
        let committed = self.config.as_ref().map_or(0, |config| config.geometry.size());
        (self.growing.wanted, self.growing.failure) = (to.size().max(committed), None);
        self.maintain();
        Ok(())
    }

    /// The config says that the volume has more space than this replica is ready for.
    pub(super) fn must_grow(&self) -> bool {
        self.config.as_ref().is_some_and(|config| config.geometry.size() > self.geometry.size())
    }

    /// Takes the size that a config gives the volume, or begins to get ready for it.
    pub(super) fn follow_size(&mut self, config: &ConfigView) {
        if !self.must_grow() || self.failure.is_some() {
            return;
        }
        if self.growing.ready.size() >= config.geometry.size() {
            return self.take_size(config.geometry);
        }
        (self.growing.wanted, self.growing.failure) = (self.growing.wanted.max(config.geometry.size()), None);
        // Whoever sends it something would wait for an answer.
        for session in self.sessions() {
            self.session_down(session);
            let reason = "it gets ready for the larger volume first";
            self.out.push_back(Output::CloseSession(session, reason.into()));
        }
    }

    /// The volume has this size from here on. Nothing of it is used before the superblock that says so is durable.
    fn take_size(&mut self, to: Geometry) {
        let doubtful = self.store.trust != SuperblockTrust::Sound;
        self.config_version = self.store.change_superblock(|sb| {
            sb.grow(to);
            if doubtful {
                // It is written anew with that. What it said cannot match the config any more [R16].
                (sb.member, sb.clean, sb.epoch, sb.base) = (None, None, Epoch(0), BaseContent::Unknown);
                sb.chain.clear();
            }
        });
        if doubtful {
            self.store.trust = SuperblockTrust::Sound;
            self.config_version = self.store.rewrite_superblock();
        }
        let layout = self.store.superblock().layout();
        self.store.intent_mut().grow(&layout, true);
        for (slot, since) in self.store.slots_given() {
            let written = self.growing.slots.contains(&(slot, since));
            let Some(bitmap) = self.store.dirty_mut(slot) else { continue };
            let (before, lacks_all) = (bitmap.len(), bitmap.count() == bitmap.len());
            bitmap.grow(&layout, written);
            if lacks_all {
                // Perhaps it was added when the volume had this size already, and its disk may hold anything there.
                bitmap.set_range(before, bitmap.len() - before);
            }
        }
        self.intents.grow(&self.store);
        self.geometry = to;
        self.event(Event::Grown { size: to.size() });
    }

    pub(super) fn pump_growing(&mut self) {
        if self.failure.is_some() || !self.stop.is_no() {
            return;
        }
        let Some(work) = &mut self.growing.work else {
            return self.begin_growing();
        };
        match &mut work.step {
            Step::Zero { next, count, asked, not_before } if asked.is_none() && *not_before <= self.now => {
                *asked = Some(self.now);
                let blocks = BlockRange::between(*next, work.to.blocks().min(*next + *count));
                self.put_disk(DiskOp::Zero { blocks, durable: false }, Purpose::Growing, None);
            }
            Step::Flush(ticket) if self.flusher.redeemed(*ticket) => self.write_groups(),
            _ => {}
        }
    }

    fn begin_growing(&mut self) {
        let (from, wanted) = (self.growing.ready, self.growing.wanted);
        if wanted <= from.size() || self.growing.failure.is_some() {
            return;
        }
        let Ok(to) = from.of_size(wanted) else { return };
        self.growing.work =
            Some(Work { to, slots: self.store.slots_given(), step: Step::Extend, done: 0, total: 0 });
        self.put_disk(DiskOp::Extend { from: from.size(), to }, Purpose::Growing, None);
    }

    /// A step has ended.
    pub(super) fn growing_done(&mut self, result: Result<DiskResult, DiskErrorKind>) {
        let result = match result {
            Ok(result) => result,
            Err(kind) => return self.growing_failed(kind),
        };
        if self.growing.work.as_ref().expect(IS_GROWING).to.size() > self.growing.wanted {
            // Given up meanwhile. What was written stays unused.
            self.growing.work = None;
            if let DiskResult::Extended { identity, .. } = result {
                self.note_identity(identity);
            }
            return;
        }
        let (now, hurries, ready) = (self.now, self.must_grow(), self.growing.ready);
        let work = self.growing.work.as_mut().expect(IS_GROWING);
        match (&mut work.step, result) {
            (Step::Extend, DiskResult::Extended { identity, zero }) => {
                let (next, end) = (ready.blocks(), work.to.blocks());
                if !zero {
                    work.total = (end - next) * u64::from(ready.block_size());
                    work.step = Step::Zero { next, count: ZERO_BLOCKS.0, asked: None, not_before: now };
                }
                self.note_identity(identity);
                if zero {
                    self.write_groups();
                }
            }
            (Step::Zero { next, count, asked, not_before }, _) => {
                let took = now.since(asked.take().unwrap_or(now));
                let end = work.to.blocks().min(*next + *count);
                work.done += (end - *next) * u64::from(ready.block_size());
                *next = end;
                *count = match took {
                    took if took < ZERO_TIME.0 => (*count * 2).min(ZERO_BLOCKS.2),
                    took if took > ZERO_TIME.1 => (*count / 2).max(ZERO_BLOCKS.1),
                    _ => *count,
                };
                // Half of the disk's time is left to the clients, unless they wait for this.
                *not_before = if hurries { now } else { now.after(took) };
                if end == work.to.blocks() {
                    work.step = Step::Flush(self.flusher.request());
                }
            }
            (Step::Metadata(_), _) => self.write_next_group(),
            (step, result) => panic!("{step:?} completed with {result:?}"),
        }
    }

    /// A device that is known by its size, too, has got another one.
    fn note_identity(&mut self, identity: DataIdentity) {
        if self.store.trust == SuperblockTrust::Sound {
            self.store.change_superblock(|sb| sb.identity = identity);
        }
    }

    fn write_groups(&mut self) {
        let superblock = self.store.superblock();
        let (volume, layout) = (superblock.volume, superblock.layout());
        let work = self.growing.work.as_mut().expect(IS_GROWING);
        let (from, to) = (layout.grown(&self.growing.ready), layout.grown(&work.to));
        let groups = MetaGrowth::new(volume, from, to, &work.slots);
        work.total += groups.byte_len();
        work.step = Step::Metadata(Box::new(groups));
        self.write_next_group();
    }

    fn write_next_group(&mut self) {
        let Some(Work { step: Step::Metadata(groups), done, .. }) = &mut self.growing.work else {
            panic!("groups are written in the last step only");
        };
        let Some((offset, bytes)) = groups.next() else { return self.is_ready() };
        *done += bytes.len() as u64;
        self.put_disk(DiskOp::MetaWrite { offset, bytes }, Purpose::Growing, None);
    }

    fn is_ready(&mut self) {
        let Work { to, slots, .. } = self.growing.work.take().expect(IS_GROWING);
        if self.geometry == self.growing.ready {
            self.growing.slots = slots;
        } else {
            // Some of what it was ready for before is not in use yet.
            self.growing.slots.retain(|slot| slots.contains(slot));
        }
        self.growing.ready = to;
        if let Some(config) = self.config.clone() {
            self.follow_size(&config);
        }
    }

    fn growing_failed(&mut self, kind: DiskErrorKind) {
        let size = self.growing.work.take().expect(IS_GROWING).to.size();
        if self.must_grow() {
            return self.fail(format!(
                "the volume has grown to {size} bytes, and to make room for that failed: {kind}; free space or enlarge \
                 the disk, and restart the node"
            ));
        }
        self.growing.failure = Some(format!("making room for {size} bytes failed: {kind}"));
    }

    /// What it is ready for, and how far it is with more.
    pub(super) fn growth(&self) -> Growth {
        let Growing { ready, work, failure, .. } = &self.growing;
        Growth {
            size: self.geometry.size(),
            ready: ready.size(),
            done: work.as_ref().map_or(0, |work| work.done),
            total: work.as_ref().map_or(0, |work| work.total),
            failure: failure.clone(),
        }
    }
}
