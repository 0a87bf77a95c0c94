//! The memory that the replicas of a node share for the sums that they have read.
//!
//! While the total is within the limit, any table may grow. Beyond the limit, the tables that hold more than an equal
//! share give groups up.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use crate::meta::META_GROUP_LEN;

/// The smallest default size of a node's cache of sums, in bytes.
const DEFAULT_MIN: u64 = 256 << 20;

#[derive(Debug)]
struct Totals {
    limit: usize,
    /// The groups that all tables hold.
    groups: AtomicUsize,
    /// The tables that hold any group.
    holders: AtomicUsize,
}

/// The limit on the sums that a node keeps in memory. Clones share the limit.
#[derive(Clone, Debug)]
pub struct SumsCache(Arc<Totals>);

impl SumsCache {
    /// The default limit of a node that may use so many bytes of memory.
    #[must_use]
    pub fn for_memory(bytes: u64) -> Self {
        Self::new(DEFAULT_MIN.max(bytes / 32))
    }

    /// A limit of so many bytes.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        let limit = usize::try_from(bytes).unwrap_or(usize::MAX) / META_GROUP_LEN;
        Self(Arc::new(Totals { limit, groups: AtomicUsize::new(0), holders: AtomicUsize::new(0) }))
    }
}

impl Default for SumsCache {
    fn default() -> Self {
        Self::for_memory(0)
    }
}

/// One table's part of a [`SumsCache`].
#[derive(Debug)]
pub(crate) struct Share {
    cache: SumsCache,
    groups: usize,
}

impl Share {
    pub(crate) fn new(cache: SumsCache) -> Self {
        Self { cache, groups: 0 }
    }

    pub(crate) fn groups(&self) -> usize {
        self.groups
    }

    /// Records that the table holds so many groups now.
    pub(crate) fn set(&mut self, groups: usize) {
        let totals = &self.cache.0;
        let before = std::mem::replace(&mut self.groups, groups);
        totals.groups.fetch_add(groups.wrapping_sub(before), Relaxed);
        totals.holders.fetch_add(usize::from(groups > 0).wrapping_sub(usize::from(before > 0)), Relaxed);
    }

    /// True if the table has to give up groups.
    pub(crate) fn is_exceeded(&self) -> bool {
        let Totals { limit, groups, holders } = &*self.cache.0;
        groups.load(Relaxed) > *limit && self.groups > limit / holders.load(Relaxed).max(1)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_table_with_more_than_its_share_gives_way_and_only_beyond_the_limit() {
        let cache = SumsCache::new(100 * 4096);
        let mut large = Share::new(cache.clone());
        let mut small = Share::new(cache);
        large.set(90);
        small.set(10);
        assert!(!large.is_exceeded() && !small.is_exceeded());
        small.set(11);
        assert!(large.is_exceeded() && !small.is_exceeded());
        drop(large);
        small.set(100);
        assert!(!small.is_exceeded());
    }
}
