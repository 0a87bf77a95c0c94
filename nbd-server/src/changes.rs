//! The metadata contexts `qemu:dirty-bitmap:NAME` of a snapshot's export: the blocks that have changed between an older
//! point and the snapshot. Their names, queries and flag are those of QEMU's NBD server. Does no I/O.

use blkrepl_core::types::BLOCK_SIZE_DEFAULT;
use blkrepl_snapshots::ChangeSet;

use crate::context::MetaContext;
use crate::proto::{QEMU_DIRTY_BITMAP, QEMU_STATE_DIRTY};

/// The most dirty bitmaps that one connection may select.
pub const BITMAPS_MAX: usize = 4;

/// The id of the context of a connection's bitmap number `index`. It follows the ids of [`MetaContext`].
pub(crate) fn id(index: usize) -> u32 {
    (MetaContext::ALL.len() + 1 + index) as u32
}

/// True if `query` is the full name of the context for the point `name`.
pub(crate) fn is_named_by(name: &str, query: &str) -> bool {
    query.strip_prefix(QEMU_DIRTY_BITMAP) == Some(name)
}

/// True if a list query matches the context for the point `name`.
pub(crate) fn is_listed_by(name: &str, query: &str) -> bool {
    query == "qemu:" || query == QEMU_DIRTY_BITMAP || is_named_by(name, query)
}

/// The block status descriptors of `len` bytes at `offset`: length and status flags. A descriptor that would be longer
/// than `longest` is cut, and is the last one.
pub(crate) fn descriptors(
    changes: &ChangeSet,
    offset: u64,
    len: u64,
    longest: u64,
) -> impl Iterator<Item = (u64, u32)> {
    let block_len = u64::from(BLOCK_SIZE_DEFAULT);
    let mut at = offset;
    let end = offset.saturating_add(len);
    std::iter::from_fn(move || {
        let block = (at < end).then_some(at / block_len)?;
        let (until, state) = match changes.next_changed(block) {
            Some(changed) if changed == block => (changes.next_unchanged(block), QEMU_STATE_DIRTY),
            changed => (changed.unwrap_or(u64::MAX), 0),
        };
        let len = until.saturating_mul(block_len).min(end) - at;
        at = if len > longest { end } else { at + len };
        Some((len.min(longest), state))
    })
}

#[cfg(test)]
mod tests {
    use blkrepl_core::wire::Run;

    use super::*;

    #[test]
    fn descriptors_begin_and_end_with_the_request_and_at_one_that_is_cut() {
        let mut changes = ChangeSet::default();
        changes.insert(Run { start: 1, count: 2 });
        changes.insert(Run { start: 5, count: 1 });
        let said = |offset, len, longest| descriptors(&changes, offset, len, longest).collect::<Vec<_>>();
        let whole = [(4096, 0), (8192, 1), (8192, 0), (4096, 1), ((1 << 40) - 6 * 4096, 0)];
        assert_eq!(said(0, 1 << 40, u64::MAX), whole);
        assert_eq!(said(4095, 3, u64::MAX), [(1, 0), (2, 1)]);
        assert_eq!(said(5000, 8000, u64::MAX), [(7288, 1), (712, 0)]);
        assert_eq!(said(0, 1 << 40, 4096), [(4096, 0), (4096, 1)]);
    }
}
