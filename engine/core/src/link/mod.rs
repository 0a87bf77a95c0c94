//! The rules by which the sessions of many volumes share a *link*: one connection between two reactors, which carries
//! the sessions' small frames. One send and one receive then serve all volumes that had something to say in a turn.
//!
//! A reactor has one [`Switchboard`], and each of its sessions has a [`Detour`]. Both only decide. The driver owns the
//! connections and the frames, and no replica knows of links.

mod detour;
mod switchboard;

pub use detour::{Batch, Detour, Misplaced, Route};
pub use switchboard::{FarEnd, Lane, Switchboard};
