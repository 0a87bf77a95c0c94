//! The life of a replica's store: it is prepared, taken into use, enlarged and given up, as the config says.
//!
//! A store is prepared like the new space of a growing volume (`grow.rs`), and then taken into use when a config names
//! it [R25]. A replica that prepares only when it sees that config is *late*: it was away, is new, or has lost its
//! store. A late replica sets every intent bit of the store, so that its resync compares the whole store.
//!
//! A store that the config no longer names leaves the superblock at once. Its blocks and bitmaps stay until the
//! requests that use them have ended; only then is it removed, or replaced by another store.

use super::Replica;
use super::error::CommandError;
use super::io::{DiskErrorKind, DiskOp, DiskResult, Failure};
use super::local::disk::DiskPurpose;
use super::local::flusher::FlushTicket;
use super::zeroing::Zeroing;
use crate::meta::{DataIdentity, GrowthWrites, STORE_META_START, StoreMark, StoreShape};
use crate::mutation::{Mutation, mutated};
use crate::types::{
    BLOCK_SIZE_DEFAULT, BlockRange, CHANGE_SLOT, ConfigView, Epoch, Nanos, ReplicaSlot, STORE_START, Store,
    StoreGrowth,
};

const BLOCK: u64 = BLOCK_SIZE_DEFAULT as u64;

/// What a replica has prepared of a store, and what it is to prepare.
#[derive(Debug)]
pub(super) struct StoreRoom {
    /// The store that the object and its metadata are prepared for. It may be larger than the store in use.
    ready: Option<Store>,
    identity: DataIdentity,
    /// The slots whose dirty bitmaps are on disk up to `ready`, each with the epoch at which its replica got the slot.
    slots: Vec<(ReplicaSlot, Epoch)>,
    /// The driver may hold an object, even if it is not ready.
    exists: bool,
    /// The other replicas may have written the store before this replica had prepared it.
    is_late: bool,
    wanted: Option<Store>,
    work: Option<Work>,
    failure: Option<Failure>,
}

#[derive(Debug)]
struct Work {
    /// What was ready when the work began, if it enlarges a store.
    from: Option<Store>,
    /// `None` while the store is being removed.
    to: Option<Store>,
    slots: Vec<(ReplicaSlot, Epoch)>,
    step: Step,
    done: u64,
    total: u64,
}

#[derive(Debug)]
enum Step {
    /// The driver makes, extends or removes the object.
    Object,
    Zero(Zeroing),
    Flush(FlushTicket),
    Metadata(Box<GrowthWrites>),
}

fn covers(store: Option<Store>, other: Store) -> bool {
    store.is_some_and(|store| store.covers(other))
}

impl StoreRoom {
    pub(super) fn new(store: Option<Store>, identity: DataIdentity) -> Self {
        let slots = Vec::new();
        let exists = store.is_some();
        Self {
            ready: store,
            identity,
            slots,
            exists,
            is_late: false,
            wanted: store,
            work: None,
            failure: None,
        }
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.work.is_some()
    }

    pub(super) fn growth(&self) -> StoreGrowth {
        let (done, total) = self.work.as_ref().map_or((0, 0), |work| (work.done, work.total));
        StoreGrowth {
            ready: self.ready,
            done,
            total,
            failure: self.failure.as_ref().map(|why| why.text.clone()),
        }
    }
}

impl Replica {
    /// Begins to prepare this replica for a new or larger store; `None` ends a preparation that is not committed.
    /// [`Replica::status`] reports the progress.
    ///
    /// # Errors
    /// If this replica has failed, the size is not valid, or the volume has another store.
    pub fn begin_store(&mut self, now: Nanos, store: Option<Store>) -> Result<(), CommandError> {
        self.advance(now, true);
        if let Some(failure) = self.local.failure.as_ref().map(|why| &why.text) {
            return Err(CommandError::Failed(failure.clone()));
        }
        self.local.geometry.with_store(store).check()?;
        let committed = self.local.named_store().or(self.local.snapshot_store());
        if committed.zip(store).is_some_and(|(committed, store)| committed.id != store.id) {
            return Err(CommandError::OtherStore);
        }
        self.room.wanted = [store, committed].into_iter().flatten().max_by_key(|store| store.size);
        self.room.failure = None;
        self.local.last_active = now;
        self.maintain();
        Ok(())
    }

    /// Gives up, takes or begins to prepare a store, as `config` says.
    pub(super) fn follow_store(&mut self, config: &ConfigView) {
        if self.local.knows_newer_store() || self.local.failure.is_some() {
            return;
        }
        let named = config.geometry.store();
        // A forced promotion of a copy that is a mix of old and new, or of unknown content: its store describes other
        // content than the copy has [P15].
        let superblock = self.local.metadata.superblock();
        let is_forced = config.in_sync == [self.local.me] && config.lineage != superblock.lineage;
        let is_spoiled = is_forced && (superblock.inconsistent.is_some() || superblock.member.is_none());
        let is_named = |own: Store| named.is_some_and(|named| named.id == own.id);
        if self
            .local
            .snapshot_store()
            .is_some_and(|own| !is_named(own) || is_spoiled && !mutated(Mutation::P15))
        {
            self.local.change_sizes(|superblock| superblock.set_store(None));
            self.local.follow_sums(false);
            self.room.ready = None;
            self.room.wanted = None;
            self.room.failure = None;
        }
        let lacking = if self.local.lacks_store() { named } else { None };
        let Some(named) = lacking else {
            if named.is_none() && self.local.broken_store.take().is_some() {
                self.room.wanted = None;
            }
            return;
        };
        if covers(self.room.ready, named) {
            // The primary does not wait for a replica outside the in-sync set, so its writes to an earlier store may
            // still be on their way. They must not land in the new store.
            if self.local.geometry.store().is_none() && !config.in_sync.contains(&self.local.me) {
                self.withdraw("it begins to use new snapshot space");
            }
            return self.take_store();
        }
        self.room.is_late |= self.room.ready.is_none_or(|ready| ready.id != named.id);
        self.room.wanted = self.room.wanted.filter(|wanted| wanted.covers(named)).or(Some(named));
        self.room.failure = None;
        self.withdraw("it gets its snapshot space ready first");
    }

    /// Takes the store of the config into use, if it is prepared.
    fn take_store(&mut self) {
        let named = self.local.named_store().filter(|named| covers(self.room.ready, *named));
        let Some(store) = named else { return };
        if !self.local.lacks_store() {
            return;
        }
        let is_new = self.local.geometry.store().is_none();
        self.local.metadata.take_store(store, &self.room.slots);
        // The superblock in memory must have the store before its regions are marked: marks end where it ends.
        let epoch = self.local.config.as_ref().map_or(Epoch(0), |config| config.epoch);
        let mark = StoreMark { epoch, identity: self.room.identity };
        self.local.change_sizes(|superblock| superblock.set_store(Some((store, mark))));
        if is_new {
            // A broken store that was only enlarged is still broken.
            self.local.broken_store = None;
        }
        if is_new && self.room.is_late {
            self.local
                .metadata
                .intent_mut()
                .set_range(STORE_START / self.local.geometry.blocks_per_region(), u64::MAX);
            for slot in self.local.metadata.slots().into_iter().filter(|slot| *slot != CHANGE_SLOT) {
                self.local.mark_intents_for(slot);
            }
            let tickets = self.local.metadata.save_all();
            self.local.metadata.hold_superblock_until(tickets);
        }
        self.local.follow_sums(is_new);
        self.local.geometry = self.local.geometry.with_store(Some(store));
        self.local.intents.resize(&self.local.metadata);
    }

    /// Forgets the blocks and bitmaps of a store that was given up, once no request uses them.
    fn end_store(&mut self) {
        let is_used = self.secondary.uses_store() || self.primary.as_ref().is_some_and(|p| p.uses_store());
        if is_used {
            return;
        }
        if let Some(primary) = &mut self.primary {
            primary.drop_all_targets(&mut self.local);
            primary.end_pass(&mut self.local, Some("the snapshot space was given up"));
        }
        self.local.metadata.drop_store();
        self.local.geometry = self.local.geometry.with_store(None);
        self.local.intents.resize(&self.local.metadata);
    }

    pub(super) fn pump_store_room(&mut self) {
        if self.local.failure.is_some() || !self.local.stop.is_no() {
            return;
        }
        if self.local.geometry.store() != self.local.snapshot_store() {
            self.end_store();
        }
        match self.room.work.as_mut().map(|work| &mut work.step) {
            None if self.local.geometry.store() == self.local.snapshot_store() => self.begin_work(),
            Some(Step::Zero(zeroing)) => {
                if let Some(op) = zeroing.poll(self.local.now) {
                    self.local.put_disk(op, DiskPurpose::StoreRoom, None);
                }
            }
            Some(Step::Flush(ticket)) if self.local.flusher.redeemed(*ticket) => self.write_store_groups(),
            _ => {}
        }
        // A replica that may still become primary waits, because a primary gives the store up instead of failing.
        let may_serve = self.local.config.as_ref().is_some_and(|c| c.member(self.local.me.node).is_some());
        if let Some(why) = self.room.failure.as_ref()
            && self.local.lacks_store()
            && !may_serve
        {
            let text =
                format!("{}; mend the cause, which the node's log names, and restart the node", why.text);
            self.fail(Failure { text, ..*why });
        }
    }

    fn begin_work(&mut self) {
        let room = &mut self.room;
        let to = if room.failure.is_none() { room.wanted } else { None };
        let from = room.ready.filter(|ready| to.is_some_and(|to| to.id == ready.id));
        let op = match to {
            Some(to) if !covers(from, to) => DiskOp::ProvideStore { from, to },
            None if room.exists && self.local.geometry.store().is_none() => DiskOp::RemoveStore,
            _ => return,
        };
        if from.is_none() {
            room.ready = None;
            room.exists = to.is_some();
            room.is_late = !self.local.is_member() || self.local.named_store().is_some();
        }
        let slots =
            self.local.metadata.slots_given().into_iter().filter(|(slot, _)| *slot != CHANGE_SLOT).collect();
        room.work = Some(Work { from, to, slots, step: Step::Object, done: 0, total: 0 });
        self.local.put_disk(op, DiskPurpose::StoreRoom, None);
    }

    /// Handles the completion of a disk operation of the preparation, and advances to the next step.
    pub(super) fn store_room_done(&mut self, result: Result<DiskResult, DiskErrorKind>) {
        let now = self.local.now;
        let hurries = self.local.must_grow();
        let Some((mut work, to)) = self.take_work() else { return };
        match (&mut work.step, result) {
            (_, Err(kind)) => {
                self.room.failure = Some(
                    kind.failure(format!("making room for {} bytes of snapshots failed: {kind}", to.size)),
                );
                if self.local.lacks_store() {
                    self.local.broken_store = Some(to.id);
                }
                return;
            }
            (Step::Object, Ok(DiskResult::Extended { identity, zero })) => {
                self.room.identity = identity;
                let from = work.from.map_or(0, |from| from.size);
                if !zero {
                    let new = BlockRange::between(STORE_START + from / BLOCK, STORE_START + to.size / BLOCK);
                    work.total = to.size - from;
                    work.step = Step::Zero(Zeroing::new(new, now));
                }
            }
            (Step::Zero(zeroing), Ok(_)) => {
                work.done += zeroing.advance(now, hurries) * BLOCK;
                if zeroing.is_done() {
                    work.step = Step::Flush(self.local.flusher.request());
                }
            }
            (Step::Metadata(_), Ok(_)) => {}
            (step, result) => panic!("{step:?} completed with {result:?}"),
        }
        let writes_groups = matches!(work.step, Step::Object | Step::Metadata(_));
        self.room.work = Some(work);
        if writes_groups {
            self.write_store_groups();
        }
    }

    /// Takes the work and its goal, unless it was a removal or is no longer wanted. What it has written stays unused.
    fn take_work(&mut self) -> Option<(Work, Store)> {
        let work = self.room.work.take()?;
        let to = work.to.filter(|to| covers(self.room.wanted, *to) && work.from == self.room.ready)?;
        Some((work, to))
    }

    /// Writes the next groups of the store's bitmaps. After the last, the store is ready.
    fn write_store_groups(&mut self) {
        let Some((mut work, to)) = self.take_work() else { return };
        if !matches!(work.step, Step::Metadata(_)) {
            let shape =
                |store| StoreShape::new(self.local.metadata.superblock().volume, &self.local.geometry, store);
            let from = work.from.map(|from| shape(from).layout);
            let groups = GrowthWrites::from_optional(shape(to).salt, from, shape(to).layout, &work.slots);
            work.total += groups.byte_len();
            work.step = Step::Metadata(Box::new(groups));
        }
        if let Step::Metadata(groups) = &mut work.step
            && let Some((offset, bytes)) = groups.next()
        {
            work.done += bytes.len() as u64;
            self.room.work = Some(work);
            let op = DiskOp::MetaWrite { offset: STORE_META_START + offset, bytes };
            return self.local.put_disk(op, DiskPurpose::StoreRoom, None);
        }
        // If space from an earlier preparation is not in use yet, only the dirty bitmaps that both preparations have
        // written are complete on disk.
        if work.from == self.local.geometry.store() {
            self.room.slots = work.slots;
        } else {
            self.room.slots.retain(|slot| work.slots.contains(slot));
        }
        self.room.ready = Some(to);
        self.take_store();
    }
}
