//! The phases of a clean stop, which decide what each role may still begin. `../stop.rs` advances them.

use super::flusher::FlushTicket;
use super::metadata::MetaTicket;
use crate::replica::sums::SumsTicket;
use crate::types::Nanos;

/// The current phase of a clean stop.
#[derive(Debug)]
pub(crate) enum Stop {
    No,
    /// A primary hands its role over, and a secondary waits until the primary has removed it from the in-sync set.
    /// `told`: the stop was announced to the peers.
    Leaving {
        until: Nanos,
        told: bool,
    },
    Draining {
        until: Nanos,
    },
    /// The local data and its sums are being flushed. `clean` is true if no write is pending, so that the clean mark
    /// may be set.
    Flushing {
        flush: FlushTicket,
        sums: Vec<SumsTicket>,
        clean: bool,
    },
    Saving {
        tickets: Vec<MetaTicket>,
        clean: bool,
    },
    Marking {
        version: u64,
    },
    Done,
}

impl Stop {
    pub(crate) fn is_no(&self) -> bool {
        matches!(self, Self::No)
    }

    /// True while the stop still allows new requests to start.
    pub(crate) fn may_serve(&self) -> bool {
        matches!(self, Self::No | Self::Leaving { .. })
    }

    /// True once the final flush has been requested. No data may be written after that.
    pub(crate) fn is_closing(&self) -> bool {
        !matches!(self, Self::No | Self::Leaving { .. } | Self::Draining { .. })
    }
}
