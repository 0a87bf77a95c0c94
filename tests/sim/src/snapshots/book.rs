//! What is known of each point that the operator has asked for: what it may hold, and what may have become of it.
//!
//! A point holds one of the *states* that the primary's disk had between the command and its answer. Each read of the
//! snapshot strikes out the states that do not fit, so a snapshot that changes is left with none.

use blkrepl_snapshots::{ChangeSet, Command, Inventory, PointId, PointKind};

use crate::clock::{NEVER, Time};
use crate::content::{ROT, SECTORS, at, differ};

/// The tags of all sectors of the volume at one instant. Space that is added later holds zeroes.
pub(super) type State = Vec<u64>;

/// Bits for the *fates* of a point: the ways in which an inventory may show it.
pub(super) const ABSENT: u8 = 1;
pub(super) const SNAPSHOT: u8 = 2;
pub(super) const BOOKMARK: u8 = 4;
pub(super) const EVICTED: u8 = 8;

/// One point. Its id is its place in the book, and its name is that number.
#[derive(Debug)]
pub(super) struct Known {
    /// The fate with which it begins.
    kind: u8,
    /// The id of the store in which it was asked for.
    store: u64,
    pub(super) states: Vec<State>,
    pub(super) fates: u8,
    /// The copier has begun to write a catalog in which the point is evicted.
    pub(super) is_being_evicted: bool,
    pub(super) asked: Time,
    /// When an inventory first showed it.
    pub(super) made: Time,
}

/// Every point of a run.
#[derive(Debug, Default)]
pub(super) struct Book(Vec<Known>);

fn tag_at(state: &[u64], sector: u64) -> u64 {
    state.get(at(sector)).copied().unwrap_or(0)
}

/// The point that has this name.
pub(super) fn named(name: &str) -> PointId {
    PointId(name.parse().expect("the name of a point is its id"))
}

/// A block that is not in `changes`, though it differs between whichever of the older and of the newer states.
pub(super) fn uncovered(older: &[State], newer: &[State], changes: &ChangeSet) -> Option<u64> {
    let missed = |(old, new): (&State, &State)| {
        let differing = (0..new.len() as u64).filter(|s| differ(tag_at(old, *s), new[at(*s)]));
        differing.map(|sector| sector / SECTORS).find(|block| changes.next_changed(*block) != Some(*block))
    };
    let pairs = older.iter().flat_map(|old| newer.iter().map(move |new| (old, new)));
    pairs.map(missed).collect::<Option<Vec<u64>>>()?.pop()
}

impl Book {
    pub(super) fn add(&mut self, store: u64, keeps_content: bool, now: Time) -> PointId {
        let kind = if keeps_content { SNAPSHOT } else { BOOKMARK };
        self.0.push(Known {
            kind,
            store,
            states: Vec::new(),
            fates: ABSENT,
            is_being_evicted: false,
            asked: now,
            made: NEVER,
        });
        PointId(self.0.len() as u128 - 1)
    }

    pub(super) fn point(&mut self, id: PointId) -> &mut Known {
        &mut self.0[usize::try_from(id.0).expect("an id is a place in the book")]
    }

    /// A command may take effect from now on.
    pub(super) fn expect(&mut self, command: &Command) {
        let (id, fate) = match command {
            Command::Create(new) => (new.id, self.point(new.id).kind),
            Command::Cut(id) => (*id, self.point(*id).kind),
            Command::Delete { id, keep_bookmark } => (*id, if *keep_bookmark { BOOKMARK } else { ABSENT }),
            _ => return,
        };
        self.point(id).fates |= fate;
    }

    /// Something has happened after which each point that has one of the fates `of` may have one of `further`.
    pub(super) fn allow(&mut self, of: u8, further: u8) {
        self.0.iter_mut().filter(|point| point.fates & of != 0).for_each(|point| point.fates |= further);
    }

    /// Another copier takes over. The last one may have ended between the write of an eviction and its notice.
    pub(super) fn allow_begun_evictions(&mut self) {
        for point in &mut self.0 {
            if std::mem::take(&mut point.is_being_evicted) && point.fates & SNAPSHOT != 0 {
                point.fates |= EVICTED;
            }
        }
    }

    /// Compares the inventory of a store with the book. From now on each point has the fate that it has there.
    pub(super) fn listed(&mut self, store: u64, inventory: &Inventory, now: Time) -> Result<(), String> {
        for (id, point) in (0..).zip(&mut self.0) {
            let listed = inventory.points.iter().find(|listed| listed.point.id == PointId(id));
            let kind = listed.map(|listed| listed.point.kind);
            let fate = kind.map_or(ABSENT, |kind| match kind {
                PointKind::Snapshot => SNAPSHOT,
                PointKind::Bookmark => BOOKMARK,
                PointKind::Evicted => EVICTED,
            });
            let fates = if point.store == store { point.fates } else { ABSENT };
            if fates & fate == 0 {
                let names = [
                    (ABSENT, "absent"),
                    (SNAPSHOT, "a snapshot"),
                    (BOOKMARK, "a bookmark"),
                    (EVICTED, "evicted"),
                ];
                let say = |fates: u8| {
                    names
                        .iter()
                        .filter(|(bit, _)| fates & bit != 0)
                        .map(|(_, name)| *name)
                        .collect::<Vec<_>>()
                };
                return Err(format!(
                    "point {id} is {}, and not {}",
                    say(fate).concat(),
                    say(fates).join(" or ")
                ));
            }
            point.fates = fate;
            point.made = if listed.is_some() { point.made.min(now) } else { point.made };
        }
        Ok(())
    }
}

impl Known {
    /// The snapshot has these tags from sector `first` on. If no state has, returns where the last state differs, and
    /// what that state has there.
    pub(super) fn holds(&mut self, first: u64, tags: &[u64]) -> Result<(), (u64, u64)> {
        let mut misfit = (first, 0);
        self.states.retain(|state| {
            let found = (first..).zip(tags).find(|(sector, tag)| differ(tag_at(state, *sector), **tag));
            found.inspect(|(sector, _)| misfit = (*sector, tag_at(state, *sector))).is_none()
        });
        // What the primary's disk had falsified may have been read from another disk, and then has to stay.
        for state in &mut self.states {
            let known = state.iter_mut().skip(at(first)).zip(tags);
            known.filter(|(known, _)| **known & ROT != 0).for_each(|(known, tag)| *known = *tag);
        }
        if self.states.is_empty() { Err(misfit) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_core::wire::Run;

    use super::*;

    #[test]
    fn a_snapshot_is_one_state_and_no_mix_of_two() {
        let mut book = Book::default();
        let id = book.add(1, true, 0);
        book.point(id).states = vec![vec![1, 2, ROT], vec![3, 4, ROT]];
        assert_eq!(book.point(id).holds(0, &[1]), Ok(()));
        assert_eq!(book.point(id).holds(1, &[ROT, 5, 0]), Ok(()));
        assert_eq!(book.point(id).holds(1, &[4]), Err((1, 2)));
    }

    #[test]
    fn a_point_that_must_exist_is_missed_unless_it_is_of_another_store() {
        let mut book = Book::default();
        let id = book.add(1, true, 0);
        book.point(id).fates = SNAPSHOT;
        assert!(book.listed(1, &Inventory::default(), 0).is_err());
        assert!(book.listed(2, &Inventory::default(), 0).is_ok());
    }

    #[test]
    fn changes_have_to_cover_one_pair_of_states() {
        let state = |first: u64, second: u64| [[first; 8], [second; 8]].concat();
        let mut changes = ChangeSet::default();
        changes.insert(Run { start: 0, count: 1 });
        assert_eq!(uncovered(&[state(1, 1)], &[state(2, 2)], &changes), Some(1));
        assert_eq!(uncovered(&[state(1, 1)], &[state(2, 2), state(2, 1)], &changes), None);
    }
}
