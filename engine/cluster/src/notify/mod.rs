//! Notices: the events that operators are notified of (docs/how-to/notify.md). Pure.
//!
//! `derive` decides which commands cause a notice, and `findings` has those of findings. The settings and the outbox
//! are in `state/notices`.
//!
//! A notice enters the outbox, which is part of the cluster state, together with the command that causes it. So the
//! notice is not lost when a node dies. A node claims a channel (command, webhook or mail) before it sends, so that two
//! nodes do not both send a notice. While notifications are off, there is no outbox.

mod derive;
pub(crate) mod findings;
#[cfg(test)]
mod tests;

pub use crate::state::notices::{
    INTERVAL_DEFAULT, Notice, NoticeKind, NoticeOp, NotifyChannel, Outbox, Queue, Secret, Settings, url_parts,
};
pub use derive::change_of_volume;
pub(super) use derive::{Before, store_dropped};
