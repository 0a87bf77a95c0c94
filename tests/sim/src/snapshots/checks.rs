//! The promises about snapshots, checked at each answer, notice and inventory of a copier.
//!
//! Points may be lost only for a cause that the simulator knows of: the store was given up, an operator forced a
//! promotion, a replica that had lost its store became primary, or the catalog or the table was read damaged and no
//! other member had a good copy. No cause excuses wrong content.

use blkrepl_cluster::VolumeRecord;
use blkrepl_core::replica::{ClientError, Flaw, ReplyData, Verified};
use blkrepl_core::types::{BlockRange, NodeId, STORE_START};
use blkrepl_snapshots::{
    Answer, ChangeSet, Command, NewPoint, Notice, Point, PointId, PointKind, SnapshotError,
};

use super::book::{ABSENT, BOOKMARK, EVICTED, SNAPSHOT, State, named, uncovered};
use super::drive::{Asked, Reader, is_trim, may_have_version_1};
use crate::clock::Time;
use crate::content::{BLOCK, ROT, SECTOR, SECTORS, at, differ};
use crate::history::OpKind;
use crate::outcome::Invariant;
use crate::world::{Event, World};

/// The blocks at the beginning of a store that hold the catalog and the table.
pub(super) const DIRECTORY_BLOCKS: u64 = (3 << 19) / BLOCK;
const ANY: u8 = ABSENT | SNAPSHOT | BOOKMARK | EVICTED;

/// A rollback that is on record, and has to end before a client is served.
#[derive(Clone, Copy, Debug)]
pub(super) struct RollingBack {
    point: PointId,
    began: Time,
    reign: u64,
}

impl World {
    /// True if the node is the primary of the committed reign.
    pub(super) fn reigns(&self, id: NodeId) -> bool {
        let n = self.node_ref(id);
        let served = n.replica.as_ref().and_then(|replica| replica.served());
        self.volume()
            .zip(served)
            .is_some_and(|(v, served)| v.reign == served.reign && v.primary == Some(n.me()))
    }

    /// The id of the committed store, if the node reigns and works on it.
    pub(super) fn store_served(&self, id: NodeId) -> Option<u64> {
        let own = self.node_ref(id).replica.as_ref()?.served()?.store?;
        self.geometry().store().map(|store| store.id).filter(|named| *named == own.id && self.reigns(id))
    }

    /// What a node's disk holds. A sector in doubt may yet change without a write, so it matches any content.
    fn state(&self, id: NodeId) -> State {
        let n = self.node_ref(id);
        let blocks = n.replica.as_ref().map_or(0, |replica| replica.geometry().blocks());
        let judged = |(sector, tag)| if self.checksums.is_in_doubt(sector, tag) { tag | ROT } else { tag };
        (0..).zip(n.disk.read(BlockRange::between(0, blocks))).map(judged).collect()
    }

    /// Notes what the volume holds, for each command that may take this instant.
    pub(super) fn note_state(&mut self, id: NodeId) {
        if self.node_ref(id).driver.commands.is_empty() {
            return;
        }
        let state = self.state(id);
        for asked in self.nodes[at(id.0 - 1)].driver.commands.values_mut() {
            let states = match &asked.command {
                Command::Create(new) => &mut self.snapshots.book.point(new.id).states,
                Command::Changes { until: None, .. } => &mut asked.states,
                _ => continue,
            };
            if states.last() != Some(&state) {
                states.push(state.clone());
            }
        }
    }

    pub(super) fn check_command(
        &mut self,
        id: NodeId,
        asked: &Asked,
        answer: &Result<Answer, SnapshotError>,
    ) {
        let is_current = self.store_served(id).is_some();
        match (&asked.command, answer) {
            (Command::Hold(new), Ok(_)) => {
                // The other volumes of a group are cut later, so this one must not change any more [P12].
                self.snapshots.book.point(new.id).states = vec![self.state(id)];
                self.check_hold(id);
                let wait = self.group_wait();
                self.schedule(wait, Event::Cut(id, new.id));
            }
            (Command::Create(NewPoint { id: point, .. }) | Command::Cut(point), Ok(_)) if is_current => {
                self.stats.saw(if matches!(asked.command, Command::Cut(_)) {
                    "point of a group made"
                } else {
                    "point made"
                });
                self.snapshots.book.point(*point).fates &= !ABSENT;
            }
            (Command::Delete { id: point, keep_bookmark }, Ok(_)) if is_current => {
                self.stats.saw("point deleted");
                self.snapshots.book.point(*point).fates = if *keep_bookmark { BOOKMARK } else { ABSENT };
            }
            (Command::Rollback(point), Ok(_)) => self.rollback_is_on_record(id, *point),
            (Command::Changes { since, until }, Ok(Answer::Changes(changes))) => {
                self.check_changes(asked, *since, *until, changes);
            }
            (_, Err(SnapshotError::Interrupted)) => self.stats.saw("command interrupted"),
            (_, Err(SnapshotError::Busy)) => self.stats.saw("command timed out"),
            (_, Err(SnapshotError::Lapsed)) => self.stats.saw("hold lapsed"),
            _ => {}
        }
    }

    /// Writes are held for a cut, so all members have to hold the same [P1, P10].
    fn check_hold(&mut self, id: NodeId) {
        let Some(v) = self.volume() else { return };
        if self.store_served(id).is_none() {
            return;
        }
        let state = self.state(id);
        let others = v.in_sync.iter().filter(|m| self.node_ref(m.node).holds_all_of(**m));
        let mut sectors = others.flat_map(|m| (0..).zip(&state).map(|(sector, tag)| (m.node, sector, *tag)));
        let found = sectors.find(|(node, sector, tag)| {
            let disk = &self.node_ref(*node).disk;
            *sector < disk.sectors() && differ(disk.seen(*sector), *tag)
        });
        if let Some((other, sector, _)) = found {
            self.broke(
                Invariant::SnapshotContent,
                format!("{id} would cut while {other} differs in sector {sector}"),
            );
        }
        self.stats.saw("writes held");
    }

    fn check_changes(&mut self, asked: &Asked, since: PointId, until: Option<PointId>, changes: &ChangeSet) {
        let is_exact = changes.next_unchanged(0) < self.geometry().blocks();
        self.stats.saw(if is_exact { "changes told" } else { "changes told as everything" });
        let book = &mut self.snapshots.book;
        let (newer, to) = match until.map(|until| book.point(until)) {
            Some(until) => (until.states.clone(), until.asked),
            None => (asked.states.clone(), asked.at),
        };
        let older = book.point(since);
        let between =
            self.snapshots.repairs.iter().filter(|(began, ended, _)| older.made <= *began && *ended <= to);
        let mut repaired = between.flat_map(|(.., blocks)| blocks.iter()).map(|block| block.0).peekable();
        if repaired.peek().is_some() {
            self.stats.saw("changes told across a repair");
        }
        let missed = uncovered(&older.states, &newer, changes).map(|block| (block, "differs"));
        let unmarked = repaired.find(|block| changes.next_changed(*block) != Some(*block));
        if let Some((block, why)) = missed.or(unmarked.map(|block| (block, "was repaired"))) {
            let until = until.map_or("the live volume".into(), |until| format!("point {}", until.0));
            let text = format!(
                "block {block} {why} between point {} and {until}, and is not among the changes",
                since.0
            );
            self.broke(Invariant::ChangesCover, text);
        }
    }

    /// A verification has ended. A backup may hold the flaws that it has repaired [P16].
    pub(crate) fn verified(&mut self, id: NodeId, verified: &Verified) {
        self.note(id, format_args!("{verified:?}"));
        if self.store_served(id).is_none() {
            return;
        }
        // No backup can hold a block that the primary could not read, or that has failed its checksum.
        let findings = verified.findings.iter().filter(|found| {
            found.flaw != Flaw::Corrupt && (found.node != id || found.flaw != Flaw::Unreadable)
        });
        for found in findings.filter(|found| found.repaired && found.blocks.start.0 < STORE_START) {
            self.snapshots.repairs.push((self.snapshots.verified_at, self.now, found.blocks));
        }
    }

    pub(super) fn check_read(&mut self, id: NodeId, reader: Reader, result: &Result<ReplyData, ClientError>) {
        let Reader { point, mut first, count } = reader;
        match result {
            Ok(ReplyData::Read { buf, .. }) => {
                self.stats.saw("snapshot read");
                let tags = self.node_ref(id).tags(*buf);
                assert_eq!(tags.len() as u64, count, "a read is answered whole");
                self.check_content(Invariant::SnapshotContent, point, first, &tags);
            }
            Ok(ReplyData::Extents(extents)) => {
                for extent in extents {
                    if extent.hole {
                        self.stats.saw("hole of a snapshot read");
                        self.check_content(
                            Invariant::SnapshotContent,
                            point,
                            first,
                            &vec![0; at(extent.len / SECTOR)],
                        );
                    }
                    first += extent.len / SECTOR;
                }
            }
            other => {
                let inventory = self.node_ref(id).driver.copier.inventory();
                let mut points = inventory.iter().flat_map(|inventory| &inventory.points);
                let is_there = points.any(|p| p.point.id == point && p.point.kind == PointKind::Snapshot);
                if is_there && !self.snapshots.has_gaps && self.store_served(id).is_some() {
                    self.broke(Invariant::SnapshotContent, format!("{id} answers {reader:?} with {other:?}"));
                }
                self.stats.saw("read of a snapshot refused");
            }
        }
    }

    fn check_content(&mut self, invariant: Invariant, point: PointId, first: u64, tags: &[u64]) {
        if let Err((sector, known)) = self.snapshots.book.point(point).holds(first, tags) {
            let found = self.history.describe(tags[at(sector - first)]);
            let known = self.history.describe(known);
            self.broke(
                invariant,
                format!("sector {sector} is {found}, but snapshot {} had {known}", point.0),
            );
        }
    }

    /// True unless the node's copier could have asked for a larger store, and has not [P31].
    fn has_tried_to_grow(&self, id: NodeId) -> bool {
        let n = self.node_ref(id);
        let store = n.replica.as_ref().and_then(|replica| replica.served()?.store);
        n.driver.has_wished || store.is_some_and(may_have_version_1)
    }

    /// True of a trim whose copies may have found no room [P29].
    pub(crate) fn may_fail_as_trim(&self, id: NodeId, op: usize) -> bool {
        self.history.op(op).kind == OpKind::Zero && is_trim(op) && self.has_tried_to_grow(id)
    }

    pub(super) fn check_notice(&mut self, id: NodeId, notice: &Notice) {
        match notice {
            Notice::Evicted(name) => {
                self.stats.saw("snapshot evicted");
                let is_current = self.store_served(id).is_some();
                if is_current && !self.has_tried_to_grow(id) {
                    self.broke(
                        Invariant::PointsStay,
                        format!("{id} evicts point {name} without asking for room"),
                    );
                }
                let fates = &mut self.snapshots.book.point(named(name)).fates;
                *fates = if is_current { *fates & !SNAPSHOT | EVICTED } else { *fates };
            }
            Notice::Damaged(_) => self.stats.saw("damaged store found"),
            Notice::WantsRoom(wish) => {
                self.node(id).driver.wish = Some(*wish);
                self.node(id).driver.has_wished = true;
            }
            Notice::GivenUp => {}
            // A gap excuses only a rollback that reports it.
            Notice::RolledBack { name, unreadable_bytes: 0 } => {
                if self.snapshots.has_gaps && self.reigns(id) && self.store_served(id).is_some() {
                    let state = self.state(id);
                    self.check_content(Invariant::RollbackWhole, named(name), 0, &state);
                }
            }
            Notice::RolledBack { .. } => {
                if !self.snapshots.has_gaps && self.store_served(id).is_some() {
                    self.broke(
                        Invariant::RollbackWhole,
                        format!("{id} reports {notice:?}, though it could read all"),
                    );
                }
            }
        }
    }

    /// The core refuses a request of the copier, which it does only if no other member can carry the request out.
    pub(super) fn check_copier_error(&mut self, id: NodeId, error: ClientError) {
        self.note(id, format_args!("answers its copier with {error:?}"));
        self.stats.saw("error answered to the copier");
        self.snapshots.has_gaps = true;
        self.snapshots.is_damaged |= self.node_ref(id).driver.copier.inventory().is_none();
    }

    /// The copier gets no copy from one replica. A resync may have given a member the sum of a bad block [C9], so with
    /// checksums a member can lack a good copy although its disk has harmed nothing.
    pub(super) fn inspection_has_failed(&mut self) {
        if self.options.checksums {
            self.snapshots.keepers.clear();
        }
    }

    /// A disk fails a read of these blocks, or has falsified them.
    pub(crate) fn disk_withholds(&mut self, id: NodeId, blocks: BlockRange) {
        if (STORE_START..STORE_START + DIRECTORY_BLOCKS).contains(&blocks.start.0) {
            self.snapshots.is_damaged = true;
            self.snapshots.keepers.retain(|keeper| keeper.node != id);
        }
    }

    /// A disk gives these blocks to its replica.
    pub(crate) fn disk_gives(&mut self, id: NodeId, blocks: BlockRange, tags: &[u64]) {
        if blocks.start.0 < STORE_START || tags.iter().all(|tag| tag & ROT == 0) {
            return;
        }
        let is_served = !self.options.checksums || tags.iter().any(|tag| self.checksums.excuses(*tag));
        if blocks.start.0 < STORE_START + DIRECTORY_BLOCKS {
            self.disk_withholds(id, blocks);
        } else if is_served {
            // A new copier notices the damage if the slot's entry is provisional, and does not serve that slot.
            self.snapshots.has_gaps |=
                self.nodes.iter().any(|n| n.serves() && n.driver.copier.inventory().is_none());
        }
    }

    /// If the catalog or the table was read damaged, and no member is left that could have mended it, snapshots may
    /// become bookmarks [P14]. With both copies of the catalog, all points and a rollback are forgotten.
    fn excuse_damage(&mut self) {
        if self.snapshots.is_damaged && self.snapshots.keepers.is_empty() {
            self.snapshots.book.allow(SNAPSHOT, EVICTED);
            self.snapshots.book.allow(ANY, ABSENT);
            self.snapshots.rolling_back = None;
        }
    }

    /// A primary proposes to give its store up.
    pub(crate) fn check_drop_store(&mut self, id: NodeId) {
        let n = self.node_ref(id);
        if !n.driver.store_failed {
            self.broke(
                Invariant::PointsStay,
                format!("{id} gives its store up, though its disk has refused nothing"),
            );
        }
    }

    pub(super) fn check_inventory(&mut self, id: NodeId) {
        let Some(inventory) = self.node_ref(id).driver.copier.inventory() else { return };
        if let Some(rollback) = &inventory.rollback {
            self.rollback_is_on_record(id, named(&rollback.name));
        }
        let Some(store) = self.store_served(id) else { return };
        // Whatever this primary has lost, its present store is the volume's now.
        self.snapshots.lost_stores.remove(&id);
        let reign = self.volume().map_or(0, |v| v.reign.0);
        let is_new = std::mem::replace(&mut self.node(id).driver.listed_in, reign) != reign;
        if is_new {
            self.excuse_damage();
        }
        self.snapshots.is_damaged = false;
        let driver = &mut self.nodes[at(id.0 - 1)].driver;
        let book = &mut self.snapshots.book;
        if is_new {
            book.allow_begun_evictions();
        }
        let listed = book.listed(store, &inventory, self.now);
        driver.commands.values().for_each(|asked| book.expect(&asked.command));
        if let Err(text) = listed {
            self.broke(Invariant::PointsStay, format!("at {id}, {text}"));
        }
        if inventory.rollback.is_none() {
            self.check_rolled_back(id);
        }
    }

    /// An eviction is decided when the copier first writes a catalog that has it. The store has to be full then [P31].
    pub(super) fn check_evictions(&mut self, id: NodeId) {
        let catalogs = std::mem::take(&mut self.node(id).driver.written_catalogs);
        // A copier without an inventory is loading its store, and drops only what is damaged.
        let Some(inventory) = self.node_ref(id).driver.copier.inventory() else { return };
        let is_snapshot = |point: &&Point| {
            inventory.points.iter().any(|it| it.point.id == point.id && it.point.kind == PointKind::Snapshot)
        };
        // An eviction needs a batch that does not fit, and a batch takes at most a sixteenth of the slots.
        let is_full = inventory.used_bytes + inventory.room_bytes / 8 > inventory.room_bytes;
        for catalog in catalogs {
            let is_repeated = self.node_ref(id).driver.checked_catalog.as_ref() == Some(&catalog);
            for point in catalog.points().filter(|point| point.kind == PointKind::Evicted).filter(is_snapshot)
            {
                self.snapshots.book.point(point.id).is_being_evicted = true;
                if is_repeated {
                    continue;
                }
                self.note(id, format_args!("begins to evict point {}", point.name));
                if !is_full {
                    self.broke(
                        Invariant::PointsStay,
                        format!("{id} evicts point {}, and has room", point.name),
                    );
                }
            }
            self.node(id).driver.checked_catalog = Some(catalog);
        }
    }

    fn rollback_is_on_record(&mut self, id: NodeId, point: PointId) {
        let reign = self.volume().map_or(0, |v| v.reign.0);
        if !self.reigns(id) {
            return;
        }
        if let Some(known) = &mut self.snapshots.rolling_back {
            if std::mem::replace(&mut known.reign, reign) != reign {
                self.stats.saw("rollback resumed");
            }
            return;
        }
        // A read that was answered in the same batch, and so at the same instant, came before the rollback.
        self.history.promise_ends(self.now + 1, true);
        self.snapshots.rolling_back =
            self.store_served(id).map(|_| RollingBack { point, began: self.now, reign });
    }

    /// The primary says that no rollback is under way, or answers a client. So the last rollback must be whole [P8].
    pub(crate) fn check_rolled_back(&mut self, id: NodeId) {
        if self.node_ref(id).driver.copier.inventory().is_none() {
            self.excuse_damage();
        }
        let Some(RollingBack { point, began, .. }) = self.snapshots.rolling_back.take() else { return };
        let state = self.state(id);
        if self.snapshots.has_gaps {
            return;
        }
        self.stats.saw("rolled back");
        self.check_content(Invariant::RollbackWhole, point, 0, &state);
        let disk = &self.node_ref(id).disk;
        if let Some(sector) = (0..state.len() as u64).find(|s| differ(disk.seen(*s), disk.stable(*s))) {
            let block = sector / SECTORS;
            self.broke(
                Invariant::RollbackWhole,
                format!("{id} ends a rollback before block {block} is stable"),
            );
        }
        self.history.rolled_back(began, state);
    }

    /// A change of the volume is committed.
    pub(crate) fn follow_stores(&mut self, old: &VolumeRecord, new: &VolumeRecord) {
        let store = |v: &VolumeRecord| v.geometry.store().map(|store| store.id);
        self.snapshots.keepers.retain(|keeper| new.in_sync.contains(keeper));
        if old.reign != new.reign {
            self.excuse_damage();
            self.snapshots.keepers =
                new.in_sync.iter().copied().filter(|member| Some(*member) != new.primary).collect();
        }
        let snapshots = &mut self.snapshots;
        if store(old) != store(new) {
            snapshots.rolling_back = None;
            snapshots.has_gaps = false;
            snapshots.lost_stores.clear();
            // The id of a store that was given up is never used again.
            snapshots.wanted.take_if(|(wanted, _)| Some(wanted.id) == store(old));
        }
        if new.lineage != old.lineage {
            // The points of the promoted replica count, also those that were deleted while it was away.
            snapshots.book.allow(ANY, ANY);
            snapshots.repairs.clear();
            snapshots.rolling_back = None;
        }
        let primary = new.primary.map(|primary| primary.node);
        if primary.is_some_and(|primary| snapshots.lost_stores.contains_key(&primary))
            && old.reign != new.reign
        {
            self.stats.saw("promoted without its store");
            snapshots.book.allow(ANY, ABSENT);
            snapshots.rolling_back = None;
        }
        let has_joined =
            |node: NodeId, boot: u64| new.member(node).is_some_and(|m| m.incarnation.boot > boot);
        snapshots.lost_stores.retain(|node, boot| primary == Some(*node) || !has_joined(*node, *boot));
    }
}
