//! An ordered map whose copies share their contents, for the parts of the cluster state that grow with the volumes.
//!
//! A copy costs nothing. A change copies the changed value, one run of at most [`RUN_MAX`] pointers, and the list of
//! the runs. [`SharedMap::differences`] skips whatever two maps still share. The map is encoded like a `BTreeMap`.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fmt, ops, slice};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Most entries of a run.
const RUN_MAX: usize = 64;

/// Neighbouring entries, sorted by key. Never empty.
type Run<K, V> = Arc<Vec<Arc<(K, V)>>>;

/// The map. Its methods are those of `BTreeMap`.
pub struct SharedMap<K, V> {
    runs: Arc<Vec<Run<K, V>>>,
    len: usize,
}

/// The entries of a [`SharedMap`], by key.
#[derive(Debug)]
pub struct Iter<'a, K, V> {
    runs: slice::Iter<'a, Run<K, V>>,
    run: slice::Iter<'a, Arc<(K, V)>>,
    left: usize,
}

#[allow(missing_docs, reason = "as in `BTreeMap`")]
impl<K, V> SharedMap<K, V> {
    #[must_use]
    pub fn new() -> Self {
        Self { runs: Arc::default(), len: 0 }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    #[must_use]
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { runs: self.runs.iter(), run: [].iter(), left: self.len }
    }

    pub fn keys(&self) -> impl ExactSizeIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl ExactSizeIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// True if one map is a copy of the other, and neither has been changed since. Takes no time.
    #[must_use]
    pub fn is_copy_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.runs, &other.runs) || self.len + other.len == 0
    }

    /// The run in which `key` belongs, and the result of searching that run.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let run = self.runs.partition_point(|run| run[0].0.borrow() <= key).saturating_sub(1);
        let search = |run: &Run<K, V>| run.binary_search_by(|entry| entry.0.borrow().cmp(key));
        (run, self.runs.get(run).map_or(Err(0), search))
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (run, at) = self.find(key);
        at.ok().map(|at| &self.runs[run][at].1)
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).1.is_ok()
    }
}

#[allow(missing_docs, reason = "as in `BTreeMap`")]
impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    fn run_mut(&mut self, run: usize) -> &mut Vec<Arc<(K, V)>> {
        Arc::make_mut(&mut Arc::make_mut(&mut self.runs)[run])
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (run, at) = self.find(key);
        at.ok().map(|at| &mut Arc::make_mut(&mut self.run_mut(run)[at]).1)
    }

    /// The value under `key`, which `new` makes if there is none.
    pub fn get_or_insert_with(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        if !self.contains_key(&key) {
            self.insert(key.clone(), new());
        }
        let (run, Ok(at) | Err(at)) = self.find(&key);
        &mut Arc::make_mut(&mut self.run_mut(run)[at]).1
    }

    /// Sets the value under `key`.
    pub fn insert(&mut self, key: K, value: V) {
        let (run, at) = self.find(&key);
        let entry = Arc::new((key, value));
        if self.runs.is_empty() {
            self.runs = Arc::new(vec![Run::default()]);
        }
        let entries = self.run_mut(run);
        match at {
            Ok(at) => entries[at] = entry,
            Err(at) => entries.insert(at, entry),
        }
        if entries.len() > RUN_MAX {
            let upper = Arc::new(entries.split_off(RUN_MAX / 2));
            Arc::make_mut(&mut self.runs).insert(run + 1, upper);
        }
        self.len += usize::from(at.is_err());
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (run, at) = self.find(key);
        let entry = at.ok().map(|at| self.run_mut(run).remove(at))?;
        self.len -= 1;
        if self.runs[run].is_empty() {
            Arc::make_mut(&mut self.runs).remove(run);
        }
        Some(Arc::unwrap_or_clone(entry).1)
    }

    /// Copies every value that is shared; where few values change, `get_mut` is cheaper.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        let entries = Arc::make_mut(&mut self.runs).iter_mut().flat_map(|run| Arc::make_mut(run).iter_mut());
        entries.map(|entry| &mut Arc::make_mut(entry).1)
    }

    /// Removes the entries that `stays` does not select.
    pub fn retain(&mut self, mut stays: impl FnMut(&K, &V) -> bool) {
        let gone: Vec<K> = self.iter().filter(|(k, v)| !stays(k, v)).map(|(key, _)| key.clone()).collect();
        for key in gone {
            self.remove(&key);
        }
    }
}

impl<K: Ord, V: PartialEq> SharedMap<K, V> {
    /// Each key whose value differs from that in `before`, in order, with its value before and its value now. If both
    /// maps stem from one map, the cost is that of the changes since.
    pub fn differences<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
        let runs = |map: &'a Self| if self.is_copy_of(before) { &[] } else { &map.runs[..] };
        let mut old = Cursor { runs: runs(before), at: 0 };
        let mut new = Cursor { runs: runs(self), at: 0 };
        std::iter::from_fn(move || {
            loop {
                let order = match (old.runs.first(), new.runs.first()) {
                    (None, None) => return None,
                    (Some(a), Some(b)) if Arc::ptr_eq(a, b) && old.at == new.at => {
                        old.skip_run();
                        new.skip_run();
                        continue;
                    }
                    (Some(a), Some(b)) => a[old.at].0.cmp(&b[new.at].0),
                    (Some(_), None) => Ordering::Less,
                    (None, Some(_)) => Ordering::Greater,
                };
                let a = order.is_le().then(|| old.advance());
                let b = order.is_ge().then(|| new.advance());
                if !a.zip(b).is_some_and(|(a, b)| std::ptr::eq(a, b) || a.1 == b.1) {
                    return Some((&a.or(b)?.0, a.map(|a| &a.1), b.map(|b| &b.1)));
                }
            }
        })
    }
}

/// A position in a map: entry `at` of the first of `runs`.
struct Cursor<'a, K, V> {
    runs: &'a [Run<K, V>],
    at: usize,
}

impl<'a, K, V> Cursor<'a, K, V> {
    fn skip_run(&mut self) {
        self.runs = &self.runs[1..];
        self.at = 0;
    }

    fn advance(&mut self) -> &'a (K, V) {
        let run = &self.runs[0];
        let at = self.at;
        self.at += 1;
        if self.at == run.len() {
            self.skip_run();
        }
        &run[at]
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.run.len() == 0 {
            self.run = self.runs.next()?.iter();
        }
        self.left -= 1;
        self.run.next().map(|entry| (&entry.0, &entry.1))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl<K, V> ExactSizeIterator for Iter<'_, K, V> {}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { runs: self.runs.clone(), run: self.run.clone(), left: self.left }
    }
}

impl<'a, K, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<K, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self { runs: Arc::clone(&self.runs), len: self.len }
    }
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.differences(other).next().is_none()
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Borrow<Q>, Q: Ord + ?Sized, V> ops::Index<&Q> for SharedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).unwrap_or_else(|| panic!("the map has no such key"))
    }
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for SharedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        entries.into_iter().for_each(|(key, value)| self.insert(key, value));
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord + Clone, V: Clone, const N: usize> From<[(K, V); N]> for SharedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K: Serialize, V: Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_map(self)
    }
}

impl<'de, K: Ord + Clone + Deserialize<'de>, V: Clone + Deserialize<'de>> Deserialize<'de>
    for SharedMap<K, V>
{
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::deserialize(from)?.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::codec;

    type Both = (SharedMap<u16, u8>, BTreeMap<u16, u8>);

    fn change((map, plain): &mut Both, steps: Vec<(u8, u16, u8)>) {
        for (what, key, value) in steps {
            match what {
                0 => assert_eq!(map.remove(&key), plain.remove(&key)),
                1 => {
                    *map.get_or_insert_with(key, || 7) ^= value;
                    *plain.entry(key).or_insert(7) ^= value;
                }
                2 if value == 0 => {
                    map.retain(|other, _| other.abs_diff(key) > 60);
                    plain.retain(|other, _| other.abs_diff(key) > 60);
                }
                _ => {
                    map.insert(key, value);
                    plain.insert(key, value);
                }
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn the_map_behaves_like_a_plain_one_and_its_copies_stay_as_they_were(
            first in proptest::collection::vec((0..9u8, 0..600u16, 0..9u8), 0..900),
            then in proptest::collection::vec((0..4u8, 0..600u16, 0..3u8), 0..40),
        ) {
            let mut old = Both::default();
            change(&mut old, first);
            let mut new = old.clone();
            change(&mut new, then);
            for (map, plain) in [&old, &new] {
                prop_assert!(map.iter().eq(plain) && map.len() == plain.len());
                prop_assert!((0..600).all(|key| map.get(&key) == plain.get(&key)));
                for version in [codec::COMPACT, codec::NAMED] {
                    let bytes = codec::encode_as(version, plain).unwrap();
                    prop_assert_eq!(&codec::encode_as(version, map).unwrap(), &bytes);
                    prop_assert_eq!(&codec::decode::<SharedMap<u16, u8>>(&bytes).unwrap(), map);
                }
            }
            let keys: BTreeSet<_> = old.1.keys().chain(new.1.keys()).collect();
            let all = keys.into_iter().map(|key| (key, old.1.get(key), new.1.get(key)));
            prop_assert!(new.0.differences(&old.0).eq(all.filter(|(_, old, new)| old != new)));
        }
    }

    thread_local!(static TOUCHED: Cell<usize> = const { Cell::new(0) });

    /// Counts how often it is copied or compared.
    struct Counted(u32);

    impl Clone for Counted {
        fn clone(&self) -> Self {
            TOUCHED.set(TOUCHED.get() + 1);
            Self(self.0)
        }
    }

    impl PartialEq for Counted {
        fn eq(&self, other: &Self) -> bool {
            TOUCHED.set(TOUCHED.get() + 1);
            self.0 == other.0
        }
    }

    #[test]
    fn a_change_and_the_search_for_it_touch_only_the_changed_value() {
        let before: SharedMap<u32, Counted> = (0..4096).map(|n| (n, Counted(n))).collect();
        let mut now = before.clone();
        assert!(now.get_mut(&5000).is_none() && now.is_copy_of(&before));
        now.get_mut(&2000).unwrap().0 = 1;
        assert!(now.differences(&before).map(|(key, ..)| *key).eq([2000]));
        assert_eq!(TOUCHED.get(), 2);
    }
}
