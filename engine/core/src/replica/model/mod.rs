//! A model of the data path for exhaustive model checking: one block in one region, on two or three data nodes, with
//! volatile caches, intents, dirty bitmaps on every replica, ack sets, joins, removals, promotions and resync. The
//! checker tests invariants 1, 3, 4 and 6 of docs/internals/rules.md in every state. It also tests that every run ends
//! with a serving volume whose replicas are in sync and equal.
//!
//! The model shares no code with production. `action.rs` names, for each step, the production function that the step
//! stands for. When you change either, check the other.
//!
//! | file | concern |
//! |---|---|
//! | `state` | what is where |
//! | `action` | the steps, and the rules that can be left out |
//! | `step` | what each step does |
//! | `settle` | what follows at once, and the invariants |
//! | `tests` | the bounds, run by stateright |
//!
//! A test of the model itself checks that an invariant breaks without each of R3, R4, R5, R6, R8, R9, R10, R11, R12,
//! R14 and R32.
//!
//! The model merges some production steps into one step. This hides no failure, for these reasons:
//! - *Making the intent durable, writing the block, and counting the answer.* An intent bit without its write only
//!   marks more than necessary. An answer in transit changes nothing at its sender, and for the primary a late answer
//!   is the same as a late write.
//! - *Receiving a message and acting on it.* A session keeps messages in order, so a message's effect depends only on
//!   its content and on the receiver's state. A write carries the missing replicas and the epoch of its start, and the
//!   receiver first gets the config that was sent before the write.
//! - *Clearing an intent bit in memory and on disk.* In between, the disk only marks more than necessary. Saving the
//!   dirty bitmaps is a separate, earlier step.
//! - *Starting a process and registering it.* Until it registers, the cluster knows only the previous incarnation.
//! - *A promotion and the end of the old primary's lease* [R1]. `engine/cluster/src/model` checks that the lease is
//!   over before the promotion.
//! - Set dirty bits reach the disk only when something waits for them, and cleared bits at once. This is the worst
//!   case, because it leaves the fewest bits on disk.
//!
//! blkrepl promises that an acknowledged write survives a single failure, and that a flushed write survives the failure
//! of all nodes. So if several members have all failed, and one of them lost power, the model allows unflushed writes
//! to be lost (`settle.rs::excuse`). It does not allow that for an in-sync set of one member.
//!
//! The model omits moves, forced promotions, disk errors, partial blocks and multiple blocks, which the tests in
//! `testing` and the simulator cover. It also omits a secondary that is two configs behind on a working session.

mod action;
mod settle;
mod state;
mod step;
mod tests;
