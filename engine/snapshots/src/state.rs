//! What the tasks of one session share, and the decision whether a request may go to the core.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use blkrepl_core::replica::{ClientError, ClientOp, ClientRequest, ConnId, Cookie, Holder, StoreHold};
use blkrepl_core::types::{BlockRange, Extent, Nanos, NodeId, STORE_START, Store};
use blkrepl_core::wire::Run;

use crate::catalog::Catalog;
use crate::change_set::ChangeSet;
use crate::interface::{Inventory, ListedPoint, Output, PointId, PointKind, Rollback, RoomWish, Ticket};
use crate::layout::{BLOCK, Layout};
use crate::repeats::Repeats;
use crate::table::{Kind, Live, Table};
use crate::waiting::{Waiting, is_write};

/// The most bad blocks of the volume, and of the store, that are traced to snapshots.
const TRACED_BLOCKS_MAX: usize = 1024;
/// The most runs of bad blocks in an inventory.
const LISTED_RUNS_MAX: usize = 32;
/// The most bad blocks of free slots that are overwritten at one time.
const MENDED_BLOCKS_MAX: usize = 64;

/// How much of the store a new copier has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loaded {
    Nothing,
    Catalog,
    All,
}

/// A request of a task to the core.
#[derive(Debug)]
pub(crate) enum Work {
    Read(u64),
    Write { bytes: Vec<u8>, fua: bool },
    Zero(u64),
    Extents { len: u64, max: usize },
    Flush,
}

/// What a task asks the session to do, because only the session has the core and the buffers.
#[derive(Debug)]
pub(crate) enum Action {
    Request {
        cookie: Cookie,
        offset: u64,
        work: Work,
    },
    /// Read a slice of the change map from this block on.
    ReadChanges(Cookie, u64),
    ReplaceChanges(Vec<Run>),
    ListOthers(Cookie),
    /// Read the store as `holder` has it, or else in the ordinary way.
    ReadCopy {
        cookie: Cookie,
        holder: Option<Holder>,
        offset: u64,
        len: u64,
    },
    RelaxHold(StoreHold),
    GiveUp,
    /// Fail the waiting writes of the connections that spare a snapshot.
    Refuse,
    /// Fail a waiting trim, for whose copies the store has no room.
    FailTrim(RequestKey),
    Reply(ConnId, Cookie, Result<Reply, ClientError>),
    Output(Output),
}

/// The result of an [`Action`].
#[derive(Debug)]
pub(crate) enum Reply {
    Done,
    Bytes(Vec<u8>),
    Extents(Vec<Extent>),
    Runs(Vec<Run>),
    Others(Others),
}

/// The other replicas of the volume.
#[derive(Debug, Default)]
pub(crate) struct Others {
    /// Those whose stores are current.
    pub(crate) nodes: Vec<NodeId>,
    /// A replica cannot be asked now.
    pub(crate) is_one_away: bool,
}

/// What the core said before the tasks were last run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct View {
    pub(crate) now: Nanos,
    /// Counts the calls of the driver.
    pub(crate) turn: u64,
    pub(crate) volume_size: u64,
    pub(crate) may_cut: bool,
    /// Writes are held, and all earlier writes have ended [P1].
    pub(crate) is_quiet: bool,
    /// When the oldest write arrived that the core has not ended. Only known while a command runs.
    pub(crate) writing_since: Option<Nanos>,
    pub(crate) repairs: u64,
}

/// A hold for a point in several volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Group {
    /// The hold is asked for, but writes are still under way.
    Asked,
    /// The hold lapses at this time.
    Held(Nanos),
    Cut(Ticket),
    Released,
}

/// The point that keeps content only for this session.
#[derive(Debug)]
pub(crate) struct Transient {
    pub(crate) id: PointId,
    pub(crate) number: u32,
    pub(crate) size: u64,
    /// The blocks that it keeps; all of them until it is recorded.
    pub(crate) blocks: Arc<ChangeSet>,
}

impl Transient {
    pub(crate) fn keeps(&self, chunk: u64, chunk_len: u64) -> bool {
        let start = chunk * chunk_len / BLOCK;
        let end = (chunk + 1) * chunk_len / BLOCK;
        (start..end.min(self.size / BLOCK)).any(|block| self.blocks.contains(block))
    }
}

/// Names a waiting request. The pieces of a client's request differ only in their offsets.
pub(crate) type RequestKey = (ConnId, Cookie, u64);

pub(crate) fn key_of(request: &ClientRequest) -> RequestKey {
    (request.conn, request.cookie, request.offset)
}

/// What is known of a waiting request that zeroes or trims.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Zeroing {
    pub(crate) is_trim: bool,
    pub(crate) survey: Survey,
}

/// How far the search for the holes in the range of a [`Zeroing`] is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Survey {
    #[default]
    Due,
    Begun,
    /// The request may have copies made, which take so many slots at most.
    Done(u32),
}

/// The last wish for a larger store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Growth {
    pub(crate) wish: RoomWish,
    /// When it was refused or postponed.
    pub(crate) refused: Option<Nanos>,
    pub(crate) is_postponed: bool,
    /// When writes stop waiting for the answer; `None` until the first one waits.
    pub(crate) wait_until: Option<Nanos>,
}

/// The state of a session.
#[derive(Debug)]
pub(crate) struct State {
    /// The connection on which the tasks ask the core.
    pub(crate) conn: ConnId,
    pub(crate) view: View,
    pub(crate) actions: VecDeque<Action>,
    pub(crate) replies: BTreeMap<Cookie, Result<Reply, ClientError>>,
    pub(crate) next_cookie: u64,
    /// A task has gone on, so that another task or a waiting request may be able to.
    pub(crate) has_moved: bool,
    pub(crate) deadline: Option<Nanos>,

    /// Every node reads version 2 of the store, and the driver enlarges the store.
    pub(crate) has_store_2: bool,
    pub(crate) growth: Option<Growth>,
    pub(crate) loaded: Loaded,
    pub(crate) layout: Layout,
    /// The catalog as both copies in the store have it.
    pub(crate) catalog: Catalog,
    pub(crate) table: Table,
    /// The blocks that the core has no good copy of.
    pub(crate) bad: Vec<BlockRange>,
    pub(crate) next_number: u32,
    /// The number and the volume size of a snapshot that is cut, but not in the catalog yet.
    pub(crate) new_snapshot: Option<(u32, u64)>,
    pub(crate) transient: Option<Transient>,
    /// The connections whose writes fail rather than evict a snapshot, each with that snapshot.
    pub(crate) sparing: BTreeMap<ConnId, PointId>,
    /// The number of a change set that is not in the catalog yet.
    pub(crate) new_set: Option<u32>,
    /// The number and the volume size of the newest snapshot.
    pub(crate) newest: Option<(u32, u64)>,
    /// The blocks that were given to the core to write since the cut that is being recorded.
    pub(crate) since_cut: Option<ChangeSet>,
    /// The blocks that the next point counts as changed, whether or not they are.
    pub(crate) marked: ChangeSet,

    pub(crate) waiting: Waiting,
    /// The number of tasks that hold the clients' writes.
    pub(crate) holds: u32,
    pub(crate) groups: BTreeMap<PointId, Group>,
    /// The chunks whose old content is on its way into the store [P3].
    pub(crate) copying: BTreeSet<u64>,
    /// Chunks that were found to hold only zeroes since the last cut. Those that need a copy have not changed since,
    /// so they can be zeroed without one.
    pub(crate) blank: ChangeSet,
    pub(crate) zeroings: BTreeMap<RequestKey, Zeroing>,
    /// Counts the cuts.
    pub(crate) cuts: u64,
    pub(crate) batches: usize,
    /// The blocks of the table in which the store has provisional entries of slots that are stable by now.
    pub(crate) unconfirmed: BTreeSet<u32>,
    /// The slots from the table's end up to this one have been written with zeroes.
    pub(crate) primed: u32,
    pub(crate) is_commanded: bool,
    pub(crate) is_committing: bool,
    pub(crate) is_broken: bool,
    pub(crate) repeats: Repeats,
    /// When the writes began to wait for a good copy of something.
    pub(crate) searching_since: Option<Nanos>,
    /// The reads of one replica's copy that are not answered yet.
    pub(crate) inspections: BTreeSet<Cookie>,
    /// The last bad run, the bad blocks and the used slots when [`Self::may_have_free_bad`] last looked.
    mended: Option<(BlockRange, u64, u32)>,
    /// The bytes that the rollback has written, and has to write.
    pub(crate) rolled_back: (u64, u64),
    /// The inventory, unless something has changed since it was made.
    pub(crate) inventory: Option<Arc<Inventory>>,
}

impl State {
    pub(crate) fn new(conn: ConnId, store: Store, volume_size: u64) -> Self {
        let layout = Layout::new(store, volume_size);
        Self {
            conn,
            view: View::default(),
            actions: VecDeque::new(),
            replies: BTreeMap::new(),
            next_cookie: 0,
            has_moved: false,
            deadline: None,
            has_store_2: false,
            growth: None,
            loaded: Loaded::Nothing,
            layout,
            catalog: Catalog::empty(layout.chunk as u32),
            table: Table::default(),
            bad: Vec::new(),
            next_number: 1,
            new_snapshot: None,
            transient: None,
            sparing: BTreeMap::new(),
            new_set: None,
            newest: None,
            since_cut: None,
            marked: ChangeSet::default(),
            waiting: Waiting::default(),
            holds: 0,
            groups: BTreeMap::new(),
            copying: BTreeSet::new(),
            blank: ChangeSet::default(),
            zeroings: BTreeMap::new(),
            cuts: 0,
            batches: 0,
            unconfirmed: BTreeSet::new(),
            primed: 0,
            is_commanded: false,
            is_committing: false,
            is_broken: false,
            repeats: Repeats::default(),
            searching_since: None,
            inspections: BTreeSet::new(),
            mended: None,
            rolled_back: (0, 0),
            inventory: None,
        }
    }

    pub(crate) fn output(&mut self, output: Output) {
        self.actions.push_back(Action::Output(output));
    }

    /// Tells the table which points exist, after the catalog, the new snapshot or the new change set has changed.
    pub(crate) fn follow_points(&mut self) {
        let snapshots = self.catalog.snapshots().map(|record| (record.number, record.point.size));
        let snapshots: BTreeMap<u32, u64> = snapshots.chain(self.new_snapshot).collect();
        let stored = self.catalog.records.iter().filter_map(|record| record.set).chain(self.catalog.tail);
        let sets: BTreeSet<u32> = stored.map(|set| set.number).chain(self.new_set).collect();
        self.newest = snapshots.last_key_value().map(|(number, size)| (*number, *size));
        let transient = self.transient.as_ref().map(|transient| transient.number);
        let snapshots: BTreeSet<u32> = snapshots.into_keys().chain(transient).collect();
        self.table
            .set_live(Live { snapshots: snapshots.into_iter().collect(), sets: sets.into_iter().collect() });
    }

    /// Gives up the content of the transient point, if `which` picks it. Returns whether it has.
    pub(crate) fn drop_transient(&mut self, which: impl FnOnce(&mut Transient) -> bool) -> bool {
        let is_dropped = self.transient.take_if(which).is_some();
        if is_dropped {
            self.follow_points();
            self.inventory = None;
        }
        is_dropped
    }

    /// A number for a new point or change set; `None` after four billion of them.
    pub(crate) fn take_number(&mut self) -> Option<u32> {
        let next = self.next_number.checked_add(1)?;
        Some(std::mem::replace(&mut self.next_number, next))
    }

    /// The slots that old chunks may fill. The last tenth is left for change sets, which never wait for an eviction.
    pub(crate) fn room(&self) -> u32 {
        self.table.slots - self.table.slots / 10
    }

    /// The slots that trims may fill. When writes fill more, the store is to grow.
    pub(crate) fn comfort(&self) -> u32 {
        self.room() - self.room() / 4
    }

    /// True if a snapshot or the transient point reads this chunk from the live volume.
    pub(crate) fn needs_copy(&self, chunk: u64) -> bool {
        let reads_it = |transient: &Transient| {
            transient.keeps(chunk, self.layout.chunk) && self.table.find(chunk, transient.number).is_none()
        };
        self.needs_stable_copy(chunk) || self.transient.as_ref().is_some_and(reads_it)
    }

    /// True if a snapshot reads this chunk from the live volume. If any does, the newest does.
    pub(crate) fn needs_stable_copy(&self, chunk: u64) -> bool {
        let reads_it =
            |(number, size)| chunk * self.layout.chunk < size && self.table.find(chunk, number).is_none();
        self.newest.is_some_and(reads_it)
    }

    /// The chunks that `request` cannot change before a copy is made.
    pub(crate) fn awaited(&self, request: &ClientRequest) -> impl Iterator<Item = u64> + use<'_> {
        let chunks = self.layout.chunks(request.offset, request.len);
        let zeroes = request.op == ClientOp::Zero;
        let next = move |from| if zeroes { self.blank.next_unchanged(from) } else { from };
        std::iter::successors(Some(next(chunks.start)), move |chunk| Some(next(chunk + 1)))
            .take_while(move |chunk| *chunk < chunks.end)
            .filter(|chunk| self.needs_copy(*chunk))
    }

    /// Forgets what is known of zeroes, because a new point needs copies of chunks that have changed since.
    pub(crate) fn note_cut(&mut self) {
        self.blank = ChangeSet::default();
        self.cuts += 1;
        self.zeroings.values_mut().for_each(|zeroing| zeroing.survey = Survey::Due);
    }

    /// Removes the waiting requests of a connection.
    pub(crate) fn take_waiting(&mut self, conn: ConnId) -> Vec<ClientRequest> {
        self.zeroings.retain(|(of, ..), _| *of != conn);
        self.waiting.take_of(conn)
    }

    /// True if the request may go to the core now.
    pub(crate) fn admits(&self, request: &ClientRequest) -> bool {
        let is_client = request.conn != self.conn;
        if is_client && (self.loaded == Loaded::Nothing || self.catalog.rollback.is_some()) {
            return false;
        }
        if !is_write(request) {
            return true;
        }
        if is_client && self.holds > 0 || self.waiting.is_behind(request) {
            return false;
        }
        let chunks = self.layout.chunks(request.offset, request.len);
        let is_copied = || self.copying.range(chunks.start..).next().is_some_and(|chunk| *chunk < chunks.end);
        self.newest.is_none() && self.transient.is_none() && self.copying.is_empty()
            || self.loaded == Loaded::All && !is_copied() && self.awaited(request).next().is_none()
    }

    /// Notes a request that goes to the core.
    pub(crate) fn passes(&mut self, request: &ClientRequest) {
        if let Some(set) = self.since_cut.as_mut()
            && is_write(request)
        {
            let start = request.offset / BLOCK;
            set.insert(Run { start, count: (request.offset + request.len).div_ceil(BLOCK) - start });
        }
        if request.op == ClientOp::Zero {
            self.zeroings.remove(&key_of(request));
        }
    }

    /// True if the store has been read, or if a rollback is stuck, which an operator has to see.
    pub(crate) fn is_listable(&self) -> bool {
        self.loaded == Loaded::All || self.is_broken && self.catalog.rollback.is_some()
    }

    /// The offsets of the first bad blocks of the store, or else of the volume.
    fn bad_offsets(&self, in_store: bool) -> impl Iterator<Item = u64> + use<'_> {
        let runs = self.bad.iter().filter(move |run| (run.start.0 >= STORE_START) == in_store);
        runs.flat_map(|run| run.start.0..run.end()).take(TRACED_BLOCKS_MAX).map(|block| block * BLOCK)
    }

    /// True once for each change of the bad blocks, and of the used slots while there are bad blocks in the store.
    pub(crate) fn may_have_free_bad(&mut self) -> bool {
        let Some(last) = self.bad.last().filter(|last| last.start.0 >= STORE_START) else { return false };
        let seen = Some((*last, self.bad.iter().map(|run| run.count).sum(), self.table.used));
        self.loaded == Loaded::All && std::mem::replace(&mut self.mended, seen) != seen
    }

    /// The offsets of the first bad blocks in free slots.
    pub(crate) fn free_bad(&self) -> Vec<u64> {
        let is_free =
            |offset: &u64| self.layout.slot_at(*offset).is_some_and(|slot| self.table.is_free(slot));
        self.bad_offsets(true).filter(is_free).take(MENDED_BLOCKS_MAX).collect()
    }

    /// The bytes of the chunks that are known to be unreadable in a snapshot.
    fn lost_bytes(&self, number: u32, size: u64) -> u64 {
        let slots = self.bad_offsets(true).filter_map(|offset| self.layout.slot_at(offset));
        let kept = slots.map(|slot| self.table.entry(slot)).filter_map(|entry| {
            (entry.kind == Kind::Content && (entry.first..=entry.last).contains(&number))
                .then_some(entry.chunk.into())
        });
        let live =
            self.bad_offsets(false).filter(|offset| *offset < size).map(|offset| offset / self.layout.chunk);
        let chunks: BTreeSet<u64> =
            live.filter(|chunk| self.table.find(*chunk, number).is_none()).chain(kept).collect();
        (chunks.len() as u64 + u64::from(self.table.lost(number))) * self.layout.chunk
    }

    pub(crate) fn inventory(&mut self) -> Arc<Inventory> {
        if let Some(known) = &self.inventory {
            return Arc::clone(known);
        }
        let usage = self.table.usage();
        let bytes = |slots: u32| u64::from(slots) * self.layout.chunk;
        let points = self.catalog.records.iter().map(|record| {
            let (own, kept) = usage.get(&record.number).copied().unwrap_or_default();
            let changed_bytes = record.set.map(|set| set.blocks.saturating_mul(BLOCK));
            let is_snapshot = record.point.kind == PointKind::Snapshot;
            ListedPoint {
                point: record.point.clone(),
                own_bytes: bytes(own),
                kept_bytes: bytes(kept),
                changed_bytes,
                lost_bytes: if is_snapshot { self.lost_bytes(record.number, record.point.size) } else { 0 },
                is_transient: self.transient.as_ref().is_some_and(|own| own.number == record.number),
            }
        });
        let (done_bytes, total_bytes) = self.rolled_back;
        let rollback = self.catalog.rollback_target().map(|target| Rollback {
            name: target.point.name.clone(),
            done_bytes,
            total_bytes,
            is_stuck: self.is_broken,
        });
        let bad = self.bad.iter().map(|run| run.start.0..run.end()).filter(|run| run.start < STORE_START);
        let inventory = Inventory {
            points: points.collect(),
            used_bytes: bytes(self.table.used),
            room_bytes: bytes(self.room()),
            chunk_bytes: self.catalog.chunk,
            rollback,
            bad_blocks: bad.take(LISTED_RUNS_MAX).collect(),
        };
        Arc::clone(self.inventory.insert(Arc::new(inventory)))
    }
}
