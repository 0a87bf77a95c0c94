//! An exhaustively checked model of the control plane: config, leases, incarnations and restarts of Raft for two data
//! nodes and a witness, with renewals that are lost, late, or answered by former leaders. Invariants 1, 2, 7 and 8 of
//! docs/internals/rules.md are checked in every state. Invariant 10, that the volume is served again within a bounded
//! time, is checked from every state in which the last fault was used.
//!
//! The production code makes the decisions: `apply`, `LeaseTable`, `NodeLease`, `Failover`. `step.rs` repeats the order
//! of the asynchronous code around them (`raft/src/node`), and names the function that each step stands for. Raft is
//! reduced to its guarantees: one log, a newest leader, and uncommitted entries that may be lost with that leader. The
//! data path is reduced to which of the two data nodes hold every acknowledged write; `replica/model` models the data
//! path itself.
//!
//! | file | concern |
//! |---|---|
//! | `state` | the state of the model |
//! | `step` | the steps, what each does, and what can be left out |
//! | `fair` | the schedule in which nothing fails any more |
//! | `tests` | the bounds, run by stateright |
//!
//! Time: the clock stands still and all stored times move back, in ticks of one lease; what has expired is forgotten.
//! So neither time nor the number of lost messages is bounded. The bounds apply to crashes, elections against a live
//! leader, removals of a live member, and promotions.
//!
//! Steps that are merged, and why no behaviour is lost by that:
//! - *Entries that change no volume* are committed and applied at once: applying one late equals proposing it late.
//! - *A renewal by a node that does not consider itself primary*: it only tells the leader that the node is alive.
//! - *Confirming and granting*, when no other leader can come any more.
//! - A renewal whose lease would be over when it is answered is lost.
//!
//! Not modelled: moves, forced promotions, demotions, failing disks, clock drift, a takeover that takes time (a node
//! with the role and a lease counts as serving at once), and changes of the lease's length. `lease/tests.rs`,
//! `raft/src/node/tests.rs` and the simulator cover these.

mod fair;
mod state;
mod step;
mod tests;
