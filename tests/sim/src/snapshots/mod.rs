//! Snapshots in the simulated cluster: the production copier on every node, an operator who uses it, and the checks.
//!
//! All choices here come from a stream of numbers of their own, and nothing here happens without the option
//! `snapshots`. So a seed without that option means the same run as if this folder were not there.
//!
//! | file | concern |
//! |---|---|
//! | `operator`, `space` | what the operator asks, and when; reserving, enlarging and giving up the store |
//! | `faults` | the faults that strike only a store |
//! | `drive`, `memory` | the driver's side of the contract with the copier; content as bytes |
//! | `checks`, `book` | the promises; what is known of each point, and what may have become of it |

mod book;
mod checks;
mod drive;
mod faults;
mod memory;
mod operator;
mod space;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use blkrepl_core::types::{BlockRange, Member, NodeId, Store};

use self::book::Book;
use self::checks::RollingBack;
pub(crate) use self::drive::Driver;
use self::memory::Pages;
use crate::clock::Time;
use crate::rng::Rng;

/// What a run knows of snapshots, beside what its nodes do.
#[derive(Debug)]
pub(crate) struct Snapshots {
    rng: Rng,
    pages: Pages,
    book: Book,
    next_ticket: u64,
    /// The store that the operator has the replicas prepare, and until when.
    wanted: Option<(Store, Time)>,
    rolling_back: Option<RollingBack>,
    /// When the last verification began.
    verified_at: Time,
    /// The blocks that verifications have repaired in this lineage, and between which times.
    repairs: Vec<(Time, Time, BlockRange)>,
    /// The nodes that have lost their store and have not been resynced since, with the last run that had the store.
    lost_stores: BTreeMap<NodeId, u64>,
    /// No member could read something that a copier asked for, so the snapshots of this store may lack chunks.
    has_gaps: bool,
    /// The catalog or the table was read damaged since a primary last listed the points.
    is_damaged: bool,
    /// The secondaries that have been members since the reign began, and whose disks have given no such damage.
    keepers: Vec<Member>,
    /// The operator has read everything once more, after the clients have stopped.
    is_read_out: bool,
}

impl Snapshots {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed ^ 0x736e_6170),
            pages: Pages::default(),
            book: Book::default(),
            next_ticket: 0,
            wanted: None,
            rolling_back: None,
            verified_at: 0,
            repairs: Vec::new(),
            lost_stores: BTreeMap::new(),
            has_gaps: false,
            is_damaged: false,
            keepers: Vec::new(),
            is_read_out: false,
        }
    }

    /// True once the operator has begun a verification.
    pub(crate) fn has_verified(&self) -> bool {
        self.verified_at > 0
    }
}
