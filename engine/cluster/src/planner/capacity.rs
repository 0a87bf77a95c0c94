//! How much a platform may still create, when each volume has several copies.

use super::ledger::{Account, Ledger, Size};
use super::place::{Demand, PoolChoice, place};

/// The room of a pool, in bytes of volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// The nodes that can take a replica now, and so the most copies of a new volume.
    pub nodes: usize,
    /// What the pool holds when it is empty.
    pub size: u64,
    /// What can still be written to new volumes.
    pub free: u64,
    /// The new volumes that fit together, without overbooking the pool beyond its limit.
    pub available: u64,
    /// The largest such volume.
    pub largest: u64,
}

/// The room in the places that [`place`] would choose from. If there are fewer than `copies`, a volume is taken to have
/// a copy in each.
#[must_use]
pub fn capacity(ledger: &Ledger<'_>, pool: Option<&str>, copies: usize) -> Capacity {
    let nothing = Size { volume: 0, whole: 0, data: 0 };
    let places =
        place(ledger, &Demand::of_new_volume(usize::MAX, nothing, PoolChoice::named_or_any(pool))).places;
    let accounts =
        Vec::from_iter(places.iter().filter_map(|(node, pool)| ledger.usable(*node, pool.as_deref()).ok()));
    let copies = copies.min(accounts.len());
    let of = |bytes: fn(&Account) -> u64| spread(accounts.iter().copied().map(bytes).collect(), copies);
    let (available, largest) = of(Account::available);
    Capacity {
        nodes: accounts.len(),
        size: of(|it| it.size).0,
        free: of(Account::writable).0,
        available,
        largest,
    }
}

/// The bytes of all volumes together, and of the largest one, if each node offers one of these `rooms`. A node holds
/// one copy at most, so the smaller nodes must hold all copies that the larger ones cannot.
#[must_use]
pub fn spread(mut rooms: Vec<u64>, copies: usize) -> (u64, u64) {
    let copies = copies.max(1);
    rooms.sort_unstable_by(|a, b| b.cmp(a));
    let without =
        |large| rooms.iter().skip(large).copied().fold(0, u64::saturating_add) / (copies - large) as u64;
    ((0..copies).map(without).min().unwrap_or(0), rooms.get(copies - 1).copied().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_copy_needs_a_node_of_its_own() {
        let rooms = [vec![10, 10, 10], vec![1, 100, 2], vec![100]];
        assert_eq!(rooms.map(|rooms| super::spread(rooms, 2)), [(15, 10), (3, 2), (0, 0)]);
    }
}
