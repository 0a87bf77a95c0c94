//! The identity of a node's Raft database.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Identity of a node's Raft state on disk, drawn once when the database is created. A node that lost its disk has
/// another database id, and is refused until it rejoins [R13].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct DatabaseId(pub u128);

impl fmt::Display for DatabaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for DatabaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StoreId({:032x})", self.0)
    }
}

impl std::str::FromStr for DatabaseId {
    type Err = std::num::ParseIntError;

    /// Reads a hexadecimal number of up to 128 bits; dashes are ignored.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u128::from_str_radix(&text.replace('-', ""), 16).map(Self)
    }
}
