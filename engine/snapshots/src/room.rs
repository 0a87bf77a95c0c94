//! Makes room for a batch of copies when the store is nearly full.
//!
//! The transient point goes first. Then the writes wait for the store to grow [P31]. If it does not, the snapshots go
//! from the oldest on, and the pinned ones last [P30].
//!
//! An ordinary client waits only as long as a guest waits for a disk. A transfer and a rollback have no such client, so
//! they wait for the answer, and outlast a failure that may pass.

use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};

use crate::catalog::{Catalog, Record};
use crate::interface::{Answer, Notice, Output, PointId, PointKind, RoomNeed, RoomWish};
use crate::layout::SLOTS_MAX;
use crate::state::{Growth, State};
use crate::table::Kind;
use crate::tasks::Shared;

/// How long the writes of clients wait for a larger store. Guests commonly wait 30 s for a disk.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(20);
/// For how long the other writes ask again when the growth is postponed.
pub(crate) const POSTPONED_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between two wishes of a write that outlasts a postponement.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two wishes while there is still room.
const EARLY_INTERVAL: Duration = Duration::from_secs(10);

/// The snapshot that is evicted next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Victim {
    is_pinned: bool,
    /// Its place in the catalog.
    at: usize,
}

/// Never the target of a rollback, nor one of `spared`.
fn victim(catalog: &Catalog, spared: &[PointId]) -> Option<Victim> {
    let may_go = |(_, Record { number, point, .. }): &(usize, &Record)| {
        point.kind == PointKind::Snapshot && Some(*number) != catalog.rollback && !spared.contains(&point.id)
    };
    let before_receive = catalog.before_receive();
    let victim = |(at, record): (usize, &Record)| {
        let is_pinned = record.point.is_pinned || Some(record.number) == before_receive;
        Victim { is_pinned: is_pinned && !mutated(Mutation::P30), at }
    };
    catalog.records.iter().enumerate().filter(may_go).map(victim).min()
}

/// What a larger store is needed for at this moment.
pub(crate) fn need(state: &State, spared: &[PointId]) -> RoomNeed {
    let is_receiving = state.has_store_2 && state.catalog.before_receive().is_some();
    if victim(&state.catalog, spared).is_some_and(|next| next.is_pinned) {
        RoomNeed::Pin
    } else if (is_receiving || !spared.is_empty()) && !mutated(Mutation::TransferEvictsFirst) {
        RoomNeed::Transfer
    } else {
        RoomNeed::Writes
    }
}

/// Asks for a larger store, unless that was refused within `pause`. True if an answer is to come.
fn wish(state: &mut State, need: RoomNeed, pause: Duration) -> bool {
    let size = state.layout.store.size;
    // With version 1, only the store of a mirror's standby grows by itself.
    let may_grow = state.has_store_2 || need == RoomNeed::Transfer;
    match state.growth.filter(|last| last.wish.size == size) {
        _ if !may_grow || u64::from(state.table.slots) == SLOTS_MAX || mutated(Mutation::P31) => false,
        Some(Growth { refused: None, .. }) => true,
        Some(Growth { wish, refused: Some(at), .. })
            if wish.need >= need && state.view.now < at.after(pause) =>
        {
            false
        }
        _ => {
            let wish = RoomWish { size, need };
            state.growth = Some(Growth { wish, refused: None, is_postponed: false, wait_until: None });
            state.output(Output::Notice(Notice::WantsRoom(wish)));
            true
        }
    }
}

/// Asks for a larger store in good time, so that no write has to wait for it.
pub(crate) fn wish_early(state: &mut State, spared: &[PointId]) {
    if state.table.used > state.comfort() {
        // A transfer may yet fit within the limit.
        let need = if need(state, spared) == RoomNeed::Pin { RoomNeed::Pin } else { RoomNeed::Writes };
        wish(state, need, EARLY_INTERVAL);
    }
}

/// Notes the driver's answer that the store does not grow.
pub(crate) fn note_refusal(state: &mut State, wish: RoomWish, is_postponed: bool) -> Answer {
    if let Some(last) = state.growth.as_mut().filter(|last| last.wish == wish) {
        last.refused = Some(state.view.now);
        last.is_postponed = is_postponed;
    }
    Answer::Done
}

/// True if the writes need not keep to [`GROWTH_TIMEOUT`].
fn is_patient(state: &State, need: RoomNeed) -> bool {
    need > RoomNeed::Writes || state.catalog.rollback.is_some()
}

fn is_postponed(state: &State) -> bool {
    state.growth.is_some_and(|last| last.is_postponed && last.wish.size == state.layout.store.size)
}

impl Shared {
    /// Waits for a larger store, unless its growth has just been postponed. True if it has come.
    ///
    /// No earlier refusal counts, because an operator may have raised the limit or freed space since.
    pub(crate) async fn grow(&self, need: RoomNeed) -> bool {
        self.with(|state| state.growth.take_if(|last| last.refused.is_some() && !last.is_postponed));
        let size = self.with(|state| state.layout.store.size);
        let has_grown = |state: &State| state.layout.store.size != size;
        while self.with(|state| !has_grown(state) && wish(state, need, RETRY_INTERVAL)) {
            let is_answered = |state: &mut State| {
                (has_grown(state) || state.growth.is_none_or(|last| last.refused.is_some())).then_some(())
            };
            let limit = self.with(|state| {
                let limit = state.view.now.after(GROWTH_TIMEOUT);
                state.growth.as_mut().map_or(limit, |last| *last.wait_until.get_or_insert(limit))
            });
            if self.with(|state| is_patient(state, need)) {
                self.until(is_answered).await;
            } else if self.until_or(limit, is_answered).await.is_none() {
                break;
            }
        }
        self.with(|state| has_grown(state))
    }

    /// Makes room for `old`, and drops the chunks from it that no snapshot needs any more. Returns false if that would
    /// take the target of a rollback or one of the snapshots `spared`, or if no write waits for the room any more.
    ///
    /// The writes that spare a snapshot may fail. So they evict no pinned snapshot, and none while growth is postponed.
    pub(crate) async fn make_room(&self, old: &mut Vec<(u64, Kind, &[u8])>, spared: &[PointId]) -> bool {
        // The greatest need for which the store has failed to grow.
        let mut refused = None;
        let patience_ends = self.now().after(POSTPONED_TIMEOUT);
        loop {
            let (fits, fits_reserve) = self.with(|state| {
                old.retain(|(chunk, ..)| state.needs_copy(*chunk));
                let used = state.table.used + old.len() as u32;
                (old.is_empty() || used <= state.room(), used <= state.table.slots)
            });
            if fits {
                return true;
            }
            if self.with(|state| state.drop_transient(|_| true)) {
                continue;
            }
            let next = self.with(|state| victim(&state.catalog, spared));
            let need = self.with(|state| need(state, spared));
            let may_grow_later = self.with(|state| is_postponed(state) && is_patient(state, need));
            if self.with(|state| state.waiting.is_empty()) {
                return false;
            } else if refused < Some(need) {
                refused = (!self.grow(need).await).then_some(need);
            } else if may_grow_later && !spared.is_empty() {
                return false;
            } else if may_grow_later && self.now() < patience_ends {
                self.until_or(self.now().after(RETRY_INTERVAL), |_| None::<()>).await;
                refused = None;
            } else if let Some(next) = next.filter(|next| !next.is_pinned || spared.is_empty()) {
                self.evict(next, old.len() as u32, spared).await;
            } else if !spared.is_empty() {
                return false;
            } else if fits_reserve {
                return true;
            } else if self.with(|state| state.catalog.rollback.is_some()) {
                // Only the target is left, and it needs copies only for clients, whose connections the rollback ends.
                return false;
            } else if self.with(|state| state.new_snapshot.is_some()) {
                self.until(|state| state.new_snapshot.is_none().then_some(())).await;
            } else {
                self.give_up::<()>().await;
            }
        }
    }

    /// Makes `next` a bookmark, if it is still the next victim and `needed` slots still do not fit.
    async fn evict(&self, next: Victim, needed: u32, spared: &[PointId]) {
        let evict = |state: &State, catalog: &mut Catalog| {
            let is_due = victim(catalog, spared) == Some(next) && state.table.used + needed > state.room();
            if !is_due {
                return None;
            }
            let point = &mut catalog.records.get_mut(next.at)?.point;
            point.kind = PointKind::Evicted;
            Some(point.name.clone())
        };
        if let Some(name) = self.commit(evict).await {
            self.with(|state| state.output(Output::Notice(Notice::Evicted(name))));
        }
    }
}
