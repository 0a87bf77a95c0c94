//! How many bytes of volumes fit into a pool, when each volume has several copies.

use crate::NodeView;
use crate::storage::Room;

/// The bytes of all volumes together, and of the largest one, if each node offers these `bytes` of its room. Without a
/// `pool`, a node offers its pool, or else its directory.
pub fn of(nodes: &[NodeView], pool: Option<&str>, copies: u8, bytes: impl Fn(Room) -> u64) -> (u64, u64) {
    let rooms = nodes.iter().filter_map(|node| {
        let fits = node.storage.iter().filter(|it| pool.is_none() || it.pool.as_deref() == pool);
        fits.max_by_key(|it| it.pool.is_some())?.room
    });
    spread(rooms.map(bytes).collect(), copies.max(1).into())
}

/// A node holds one copy at most, so the smaller nodes must hold all copies that the larger ones cannot.
fn spread(mut rooms: Vec<u64>, copies: usize) -> (u64, u64) {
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
