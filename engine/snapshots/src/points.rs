//! The commands that make, delete and compare points. One of them runs at a time.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};

use crate::catalog::{Record, StoredSet};
use crate::change_set::ChangeSet;
use crate::interface::{
    Answer, HOLD_TIMEOUT, NAME_LEN_MAX, NewPoint, Origin, Output, POINTS_MAX, Point, PointId, PointKind,
    SnapshotError, Ticket,
};
use crate::layout::BLOCK;
use crate::state::{Action, Group, Loaded, State, Transient};
use crate::tasks::Shared;

/// How long a command waits for its turn, and then for the members to become equal.
pub(crate) const TURN_TIMEOUT: Duration = Duration::from_secs(8);
/// How long writes are held at most while earlier writes end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A flush that takes no longer has found the caches of the disks nearly empty.
const QUICK_FLUSH_MAX: Duration = Duration::from_millis(5);
/// The most flushes before a point. Under steady writing, no flush is quick.
const FLUSHES_MAX: usize = 4;

pub(crate) type Outcome = Result<Answer, SnapshotError>;

/// Refuses a command that would change the points during a rollback.
fn no_rollback(state: &State) -> Result<(), SnapshotError> {
    state
        .catalog
        .rollback_target()
        .map_or(Ok(()), |target| Err(SnapshotError::RollingBack(target.point.name.clone())))
}

/// Checks that a point can be made. Returns false if it has been made already.
fn is_new(state: &State, new: &NewPoint) -> Result<bool, SnapshotError> {
    let mut points = state.catalog.records.iter().map(|record| &record.point);
    match points.find(|point| point.id == new.id || point.name == new.name) {
        Some(point) if point.id == new.id && point.name == new.name => Ok(false),
        Some(point) => Err(SnapshotError::Exists(point.name.clone())),
        None if !(1..=NAME_LEN_MAX).contains(&new.name.len()) => Err(SnapshotError::BadName),
        None if state.catalog.records.len() >= POINTS_MAX || state.next_number == u32::MAX => {
            Err(SnapshotError::TooMany)
        }
        None => no_rollback(state).map(|()| true),
    }
}

/// Handles `Cut` for a group. Returns the answer, unless the task that holds the writes will give it.
pub(crate) fn cut_group(state: &mut State, id: PointId, ticket: Ticket) -> Option<Outcome> {
    match state.groups.get_mut(&id) {
        Some(group @ Group::Held(_)) => {
            *group = Group::Cut(ticket);
            None
        }
        _ if state.catalog.find(id).is_some() => Some(Ok(Answer::Done)),
        _ => Some(Err(SnapshotError::Lapsed)),
    }
}

impl Shared {
    /// Runs a command when the store has been read and no other command runs.
    pub(crate) async fn in_turn<R>(
        &self,
        command: impl Future<Output = Result<R, SnapshotError>>,
    ) -> Result<R, SnapshotError> {
        let is_free = |state: &mut State| (state.loaded == Loaded::All && !state.is_commanded).then_some(());
        self.until_or(self.now().after(TURN_TIMEOUT), is_free).await.ok_or(SnapshotError::Busy)?;
        self.with(|state| state.is_commanded = true);
        let outcome = command.await;
        self.with(|state| state.is_commanded = false);
        outcome
    }

    /// Waits until all writes that have gone to the core have ended [P1]. The caller holds the further writes.
    pub(crate) async fn drain(&self) -> Result<(), SnapshotError> {
        let is_quiet = |state: &mut State| (state.view.is_quiet || mutated(Mutation::P1)).then_some(());
        self.until_or(self.now().after(DRAIN_TIMEOUT), is_quiet).await.ok_or(SnapshotError::Busy)
    }

    /// Flushes until little is left to flush. Fails if writes hang, so that no other volume of a group is held in vain.
    pub(crate) async fn empty_caches(&self) -> Outcome {
        for _ in 0..FLUSHES_MAX {
            let begun = self.now();
            self.flush().await;
            if self.now().since(begun) <= QUICK_FLUSH_MAX {
                break;
            }
        }
        let asked = self.now();
        let moves = |state: &mut State| {
            (state.view.may_cut && state.view.writing_since.is_none_or(|since| since >= asked))
                .then_some(Answer::Done)
        };
        let probe = async {
            self.breathe().await;
            self.until_or(asked.after(DRAIN_TIMEOUT), moves).await.ok_or(SnapshotError::Busy)
        };
        self.in_turn(probe).await
    }

    /// Makes a point. In a group, `ticket` is answered as soon as writes are held, and replaced by that of the cut.
    pub(crate) async fn create(&self, new: NewPoint, in_group: bool, ticket: &mut Option<Ticket>) -> Outcome {
        if !self.with(|state| is_new(state, &new))? {
            return Ok(Answer::Done);
        }
        let may_cut = |state: &mut State| state.view.may_cut.then_some(());
        self.until_or(self.now().after(TURN_TIMEOUT), may_cut).await.ok_or(SnapshotError::Busy)?;
        self.with(|state| state.holds += 1);
        let mut held = self.drain().await;
        if held.is_ok() && in_group {
            held = self.await_group(new.id, ticket).await;
        }
        self.with(|state| state.holds -= 1);
        held?;
        self.record(new).await
    }

    /// Keeps the writes held until all volumes of the group are held, too [P12].
    async fn await_group(&self, id: PointId, ticket: &mut Option<Ticket>) -> Result<(), SnapshotError> {
        let lapse = self.now().after(HOLD_TIMEOUT);
        self.with(|state| {
            let group = state.groups.get_mut(&id).filter(|group| **group == Group::Asked);
            *group.ok_or(SnapshotError::Lapsed)? = Group::Held(lapse);
            ticket
                .take()
                .into_iter()
                .for_each(|ticket| state.output(Output::Answer(ticket, Ok(Answer::Done))));
            Ok(())
        })?;
        let decided =
            |state: &mut State| state.groups.get(&id).copied().filter(|group| *group != Group::Held(lapse));
        let mut decision = self.until_or(lapse, decided).await;
        if decision.is_none() && mutated(Mutation::P12) {
            self.with(|state| state.holds -= 1);
            decision = Some(self.until(decided).await);
            self.with(|state| state.holds += 1);
        }
        let Some(Group::Cut(cut)) = decision else { return Err(SnapshotError::Lapsed) };
        *ticket = Some(cut);
        Ok(())
    }

    /// Cuts a point at this instant, at which no write is under way, and records it while the writes go on.
    async fn record(&self, new: NewPoint) -> Outcome {
        let NewPoint { id, name, time, origin, group, keeps_content, transient_since, is_pinned } = new;
        let transient_since = if keeps_content { None } else { transient_since };
        let (number, view, earlier) = self.with(|state| {
            let number = state.take_number().ok_or(SnapshotError::TooMany)?;
            state.new_snapshot = keeps_content.then_some((number, state.view.volume_size));
            if transient_since.is_some() {
                let size = state.view.volume_size;
                let blocks = Arc::new(ChangeSet::everything(size / BLOCK));
                state.transient = Some(Transient { id, number, size, blocks });
            }
            state.since_cut = Some(ChangeSet::default());
            state.note_cut();
            state.follow_points();
            let tail = if state.catalog.records.is_empty() { None } else { state.catalog.tail };
            Ok((number, state.view, tail))
        })?;
        let mut changed = if earlier.is_some() { self.change_map().await } else { ChangeSet::default() };
        self.with(|state| std::mem::take(&mut state.marked)).runs(0).for_each(|run| changed.insert(run));
        // The point has the writes before it, so they must be stable before it exists [P2].
        if !mutated(Mutation::P2) {
            self.flush().await;
        }
        let set = self.store_union(changed, &[earlier]).await;
        let kind = if keeps_content { PointKind::Snapshot } else { PointKind::Bookmark };
        let size = view.volume_size;
        let is_pinned = is_pinned && keeps_content;
        let point = Point { id, name, time, origin, group, kind, size, is_pinned };
        self.commit(|_, catalog| {
            catalog.records.push(Record { number, point, set });
            catalog.tail = Some(StoredSet::default());
            Some(())
        })
        .await;
        // Only now that the point has the earlier changes may the change map forget them [P11].
        self.with(|state| {
            state.new_snapshot = None;
            state.new_set = None;
            let later = state.since_cut.take();
            let later = if mutated(Mutation::P11) { Default::default() } else { later.unwrap_or_default() };
            if state.view.repairs == view.repairs {
                state.actions.push_back(Action::ReplaceChanges(later.runs(0).collect()));
            }
        });
        if let Some(since) = transient_since
            && let Ok(Answer::Changes(blocks)) = self.compare(since, Some(id)).await
        {
            self.with(|state| state.transient.iter_mut().for_each(|own| own.blocks = Arc::clone(&blocks)));
        }
        Ok(Answer::Done)
    }

    async fn store_union(&self, set: ChangeSet, stored: &[Option<StoredSet>]) -> Option<StoredSet> {
        self.write_set(&self.union(set, stored).await?).await
    }

    /// Deletes a point, or only its content. The change set of a deleted point joins that of the next point.
    pub(crate) async fn delete(&self, id: PointId, keep_bookmark: bool) -> Outcome {
        let (at, sets) = self.with(|state| {
            no_rollback(state)?;
            let records = &state.catalog.records;
            let at = state.catalog.find(id).ok_or(SnapshotError::NotFound)?;
            let next = records.get(at + 1).map_or(state.catalog.tail, |next| next.set);
            Ok((at, [records[at].set, next]))
        })?;
        if self.with(|state| state.drop_transient(|own| own.id == id)) && keep_bookmark {
            return Ok(Answer::Done);
        }
        // The oldest point has no change set, so neither has the point that takes its place.
        let merged = if keep_bookmark { None } else { self.store_union(ChangeSet::default(), &sets).await };
        self.commit(|_, catalog| {
            if keep_bookmark {
                let point = &mut catalog.records[at].point;
                point.kind = PointKind::Bookmark;
                point.is_pinned = false;
            } else {
                catalog.records.remove(at);
                *catalog.records.get_mut(at).map_or(&mut catalog.tail, |next| &mut next.set) = merged;
            }
            Some(())
        })
        .await;
        self.with(|state| state.new_set = None);
        Ok(Answer::Done)
    }

    /// Deletes a point, or only its content, if a mirror has made it.
    pub(crate) async fn discard(&self, id: PointId, keep_bookmark: bool) -> Outcome {
        let is_meant = |record: &Record| record.point.id == id && record.point.origin == Origin::Mirror;
        if self.with(|state| state.catalog.records.iter().any(is_meant)) {
            return self.delete(id, keep_bookmark).await;
        }
        Ok(Answer::Done)
    }

    /// Gives a point another name and origin.
    pub(crate) async fn rename(&self, id: PointId, name: String, origin: Origin) -> Outcome {
        let at = self.with(|state| {
            no_rollback(state)?;
            if !(1..=NAME_LEN_MAX).contains(&name.len()) {
                return Err(SnapshotError::BadName);
            }
            if state.catalog.records.iter().any(|other| other.point.name == name && other.point.id != id) {
                return Err(SnapshotError::Exists(name.clone()));
            }
            state.catalog.find(id).ok_or(SnapshotError::NotFound)
        })?;
        self.commit(|_, catalog| {
            let point = &mut catalog.records[at].point;
            point.name = name;
            point.origin = origin;
            point.is_pinned &= origin != Origin::Mirror;
            Some(())
        })
        .await;
        Ok(Answer::Done)
    }

    /// Pins a snapshot, or takes the pin away.
    pub(crate) async fn pin(&self, id: PointId, is_pinned: bool) -> Outcome {
        // Checked in the catalog's turn, because a copy that is under way may evict the snapshot.
        let mut outcome = Err(SnapshotError::NotFound);
        self.commit(|_, catalog| {
            let at = catalog.find(id)?;
            let point = &mut catalog.records[at].point;
            if is_pinned && point.kind != PointKind::Snapshot {
                outcome = Err(SnapshotError::Bookmark(point.name.clone()));
                return None;
            }
            outcome = Ok(Answer::Done);
            (std::mem::replace(&mut point.is_pinned, is_pinned) != is_pinned).then_some(())
        })
        .await;
        outcome
    }

    /// The blocks that were written between two points, or since a point.
    pub(crate) async fn compare(&self, since: PointId, until: Option<PointId>) -> Outcome {
        let (sets, size) = self.with(|state| {
            let catalog = &state.catalog;
            let find = |id| state.catalog.find(id).ok_or(SnapshotError::NotFound);
            let from = find(since)?;
            let to = until.map(find).transpose()?;
            let between = catalog.records.get(from + 1..to.map_or(catalog.records.len(), |to| to + 1));
            let sets = between.ok_or(SnapshotError::WrongOrder)?.iter().map(|record| record.set);
            let sets: Vec<_> = sets.chain(to.is_none().then_some(catalog.tail)).collect();
            Ok((sets, to.map_or(state.view.volume_size, |to| catalog.records[to].point.size)))
        })?;
        let live = if until.is_none() { self.change_map().await } else { ChangeSet::default() };
        let set = self.union(live, &sets).await.unwrap_or_else(|| ChangeSet::everything(size / BLOCK));
        Ok(Answer::Changes(Arc::new(set)))
    }
}
