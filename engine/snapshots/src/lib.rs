//! The *copier*, which keeps the snapshots and bookmarks of a volume. It does no I/O.
//!
//! The copier runs on the primary, between the clients and the core. Before a write first changes a chunk of a
//! snapshot, the copier copies the old chunk into a slot of the volume's store. It reads and writes the store as a
//! client of the core, so the store is replicated like the volume, and a failover is to the copier what a crash is.
//! docs/internals/snapshots.md has the format, and the rules that tags such as [P3] refer to.
//!
//! ```text
//! copier -> session -> load -> mend, rollback -> points, read, keep, sets -> zeroes -> room -> store, elsewhere
//!        -> tasks -> state -> waiting, repeats, table, catalog -> interface, layout, stretches -> change_set
//! ```
//!
//! | module | concern |
//! |---|---|
//! | `copier` | what a driver calls; begins and ends a session with the reign and the store |
//! | `session` | runs the tasks, and lets waiting writes go on |
//! | `load`, `rollback`, `points`, `read`, `keep` | the tasks: one function for each piece of work, from start to end |
//! | `zeroes` | keeps zeroes from taking room, and trims from costing a snapshot |
//! | `room` | makes room in a store that is nearly full |
//! | `sets`, `store` | steps that the tasks share: change sets, slots and the catalog |
//! | `repeats` | repeats the writes to the store that fail |
//! | `mend` | puts a good catalog and table together from the copies of the replicas |
//! | `elsewhere` | reads the copy of one replica, and waits for one that is away |
//! | `tasks`, `state` | how a task waits, and what the tasks share |
//! | `waiting`, `table`, `stretches`, `catalog`, `layout`, `change_set` | data structures, and their bytes |

#![forbid(unsafe_code)]

mod catalog;
mod change_set;
mod copier;
mod elsewhere;
mod interface;
mod keep;
mod layout;
mod load;
mod mend;
mod points;
mod read;
mod repeats;
mod rollback;
mod room;
mod session;
mod sets;
mod state;
mod store;
mod stretches;
mod table;
mod tasks;
#[cfg(test)]
mod tests;
mod waiting;
mod zeroes;

pub use catalog::Catalog;
pub use change_set::ChangeSet;
pub use copier::Copier;
pub use interface::{
    Answer, Command, HOLD_TIMEOUT, Inventory, ListedPoint, NAME_LEN_MAX, NewPoint, Notice, Origin, Output,
    POINTS_MAX, Point, PointId, PointKind, Rollback, RoomNeed, RoomWish, SnapshotError, Ticket,
    UNFINISHED_SUFFIX,
};
pub use layout::{STORE_SIZE_MIN, chunk_len_for};
pub use session::{Engine, Memory};
pub use table::decode_page as decode_table_page;
