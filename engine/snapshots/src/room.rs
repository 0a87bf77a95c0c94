//! Makes room for a batch of copies when the store is nearly full.
//!
//! The transient point goes first, then the snapshots from the oldest on, and the pinned ones last [P30].

use blkrepl_core::mutation::{Mutation, mutated};

use crate::catalog::{Catalog, Record};
use crate::interface::{Notice, Output, PointId, PointKind};
use crate::state::State;
use crate::table::Kind;
use crate::tasks::Shared;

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

impl Shared {
    /// Makes room for `old`, and drops the chunks from it that no snapshot needs any more. Returns false if that would
    /// take one of the snapshots `spared`, or a pinned snapshot for a write that may fail.
    pub(crate) async fn make_room(&self, old: &mut Vec<(u64, Kind, &[u8])>, spared: &[PointId]) -> bool {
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
            if let Some(next) = next.filter(|next| !next.is_pinned || spared.is_empty()) {
                self.evict(next, old.len() as u32, spared).await;
            } else if !spared.is_empty() {
                return false;
            } else if fits_reserve {
                return true;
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
            let point = &mut catalog.records.get_mut(next.at).filter(|_| is_due)?.point;
            point.kind = PointKind::Evicted;
            Some(point.name.clone())
        };
        if let Some(name) = self.commit(evict).await {
            self.with(|state| state.output(Output::Notice(Notice::Evicted(name))));
        }
    }
}
