//! The cluster's history, which `blkrepl events` shows (docs/internals/decisions/history.md). Pure.
//!
//! `derive` finds the entries that a command causes. They are committed with that command, and get the time that the
//! leader has put into it. What only one node knows arrives as a [`Report`]. The data is in `state/history.rs`.

mod derive;
#[cfg(test)]
mod tests;

pub use crate::state::history::{BYTES_MAX, ENTRIES_MAX, Entry, EntryKind, History, Report, TEXT_BYTES_MAX};
pub(super) use derive::Before;
