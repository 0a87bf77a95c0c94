//! Newtypes for ids, counters and times, so that the compiler keeps them apart. They offer only the operations that
//! make sense for their meaning.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::mutation::{Mutation, mutated};

/// The most replicas that one volume can have. With this limit, a [`SlotSet`] fits in one byte.
pub const REPLICAS_MAX: usize = 8;

/// The id of a node in its cluster: 1 or more, and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.0)
    }
}

/// One run of a node's process, identified by a boot counter and a random number. The node makes the counter durable
/// before it sends any message. Incarnations are ordered by the counter. Two incarnations with the same counter but
/// different random numbers come from two different Raft databases, and are never both valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Incarnation {
    /// Counts the starts of this node's process, from 1.
    pub boot: u64,
    /// A random number, drawn at each start.
    pub nonce: u64,
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:08x}", self.boot, self.nonce >> 32)
    }
}

macro_rules! id128 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:032x})"), self.0)
            }
        }

        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;

            /// Reads 32 hexadecimal digits; dashes are ignored.
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                u128::from_str_radix(&text.replace('-', ""), 16).map(Self)
            }
        }
    };
}

id128! {
    /// The id of a cluster. A recovery without a quorum creates a new id.
    ClusterId
}
id128! {
    /// The id of a volume. Unlike the volume's name, it is never reused.
    VolumeId
}
id128! {
    /// The id of one history of a volume's content. Only a forced promotion or a cluster recovery starts a new lineage.
    LineageId
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
        )]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

number! {
    /// Counts the committed changes of one volume's config. Starts at 1.
    Epoch
}
number! {
    /// The epoch at which the current primary took over. It is the fencing token of the data path.
    Reign
}
number! {
    /// Position in the Raft log.
    LogIndex
}

impl Incarnation {
    /// The incarnation for the `boot`-th start of a node's store. The caller makes that count durable first, so the
    /// incarnation is unique and newer than every earlier one [R2].
    #[must_use]
    pub fn of_start(boot: u64, nonce: u64) -> Self {
        if mutated(Mutation::ReuseIncarnation) {
            return Self { boot: 1, nonce: 1 };
        }
        Self { boot, nonce }
    }
}

impl Epoch {
    /// The epoch after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// A point in time: nanoseconds on CLOCK_BOOTTIME (virtual nanoseconds in a simulator). Comparable
/// only within one run of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Nanos(pub u64);

impl Nanos {
    /// This time plus `d`, saturating.
    #[must_use]
    #[inline]
    pub fn after(self, d: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// The earlier one of two deadlines, either of which may be missing.
    #[must_use]
    #[inline]
    pub fn earlier(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        match (one, other) {
            (Some(one), Some(other)) => Some(one.min(other)),
            _ => one.or(other),
        }
    }

    /// This time less `d`, saturating.
    #[must_use]
    #[inline]
    pub fn before(self, d: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// The time from `earlier` to `self`; zero if `self` is before `earlier`.
    #[must_use]
    #[inline]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// The index of a replica within its volume, 0 to 7. A slot can be reused after its replica has left the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct ReplicaSlot(pub u8);

/// A set of replica slots in one byte. Each replicated write carries one, to name the replicas that are not in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct SlotSet(pub u8);

impl SlotSet {
    /// True if `slot` is in the set.
    #[must_use]
    pub fn contains(self, slot: ReplicaSlot) -> bool {
        self.0 & (1 << slot.0) != 0
    }

    /// Adds `slot`.
    pub fn insert(&mut self, slot: ReplicaSlot) {
        assert!(usize::from(slot.0) < REPLICAS_MAX, "replica slot {} out of range", slot.0);
        self.0 |= 1 << slot.0;
    }

    /// The slots that are in either set.
    #[must_use]
    pub(crate) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The slots in the set, ascending.
    pub fn iter(self) -> impl Iterator<Item = ReplicaSlot> {
        (0..8u8).map(ReplicaSlot).filter(move |slot| self.contains(*slot))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_id_is_read_as_it_is_shown(id in any::<u128>(), dashes in prop::collection::vec(0usize..33, 0..6)) {
            let shown = LineageId(id).to_string();
            prop_assert_eq!(shown.len(), 32);
            let mut written = shown.to_uppercase();
            for at in dashes {
                written.insert(at.min(written.len()), '-');
            }
            prop_assert_eq!(shown.parse(), Ok(LineageId(id)));
            prop_assert_eq!(written.parse(), Ok(LineageId(id)));
            let longer = format!("{shown}0").parse::<LineageId>();
            prop_assert!(longer.is_err() || id >> 124 == 0);
        }

        #[test]
        fn a_slot_set_is_a_set(slots in prop::collection::vec(0u8..8, 0..12)) {
            let mut set = SlotSet::default();
            let mut model = BTreeSet::new();
            for slot in slots {
                set.insert(ReplicaSlot(slot));
                model.insert(ReplicaSlot(slot));
                prop_assert_eq!(set.iter().collect::<BTreeSet<_>>(), model.clone());
                prop_assert!(set.iter().is_sorted());
                prop_assert!((0..8).map(ReplicaSlot).all(|s| set.contains(s) == model.contains(&s)));
            }
        }

        /// `after` saturates instead of overflowing, and `since` returns zero for a later time.
        #[test]
        fn times_saturate(at in any::<u64>(), by in any::<u64>()) {
            let later = Nanos(at).after(Duration::from_nanos(by));
            prop_assert_eq!(u128::from(later.0), (u128::from(at) + u128::from(by)).min(u128::from(u64::MAX)));
            prop_assert_eq!(later.since(Nanos(at)), Duration::from_nanos(later.0 - at));
            prop_assert_eq!(Nanos(at).since(later), Duration::ZERO);
        }
    }
}
