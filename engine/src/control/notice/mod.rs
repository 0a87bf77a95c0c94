//! Notices: the events that somebody is told of (docs/notify.md). Pure.
//!
//! - `settings`: where they go; `derive`: which commands cause one; `outbox`: those that wait, and who sends them.
//!
//! A notice enters the outbox with the command that causes it, so no death of a node loses it. A node claims a channel
//! before it sends, so no two nodes send the same notice. While nothing is configured, there is no outbox.

mod derive;
mod outbox;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::{LogIndex, Member, NodeId};

use super::command::NOT_YET;
use super::level::Level;
use super::state::{ClusterState, NAME_LEN_MAX};

pub(super) use derive::{Before, change_of_volume};
pub use outbox::{Outbox, Queue};
pub use settings::{Channel, INTERVAL_DEFAULT, Secret, Settings, url_parts};

/// Longest text of a notice or a failure, in bytes.
const TEXT_BYTES_MAX: usize = 600;

/// What happened. A full outbox drops the earlier kinds first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "docs/notify.md has the table")]
pub enum Kind {
    Test,
    InSync,
    QuorumBack,
    ServiceFailed,
    ServiceMoved,
    Degraded,
    Failover,
    DiskFailing,
    ServiceGivenUp,
    QuorumLost,
}

/// One event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// What happened.
    pub kind: Kind,
    /// The name of the volume, service or node that it is about.
    pub name: String,
    /// One line for people.
    pub text: String,
    /// Seconds since 1970. Cluster state has no clock, so the first claim fills it in.
    pub time: Option<u64>,
}

impl Notice {
    /// A notice of bounded size.
    #[must_use]
    pub fn new(kind: Kind, name: &str, text: &str, time: Option<u64>) -> Self {
        Self { kind, name: line(name, NAME_LEN_MAX), text: line(text, TEXT_BYTES_MAX), time }
    }
}

fn line(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].replace(char::is_control, " ")
}

/// A change of the settings or the outbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum NoticeOp {
    /// Replace the settings. What waits for a channel that stays goes to its new receiver.
    Set(Box<Settings>),
    /// Forget the settings, and all that waits.
    Off,
    /// Add what only one node knows. `serial` grows within its incarnation, so a repetition has no effect.
    Post { by: Member, serial: u64, notice: Notice },
    /// A node is about to send. Compare-and-set on [`Queue::turn`]. `seen`: when it first saw notices, by number.
    Claim { channel: Channel, turn: LogIndex, by: NodeId, seen: BTreeMap<u64, u64> },
    /// End the claim that began `turn`, with the number of the last notice sent, or the failure.
    Release { channel: Channel, turn: LogIndex, result: Result<u64, String> },
}

pub(super) fn apply(state: &mut ClusterState, index: LogIndex, op: NoticeOp) -> Result<(), String> {
    if state.level < Level::SERVICES {
        return Err(NOT_YET.into());
    }
    match (op, &mut state.outbox) {
        (NoticeOp::Set(settings), outbox) => {
            settings.validate()?;
            outbox.get_or_insert_with(|| Outbox::new(index)).configure(*settings, index);
        }
        (NoticeOp::Off, outbox) => *outbox = None,
        (_, None) => return Err("notifications are off".into()),
        (NoticeOp::Post { by, serial, notice }, Some(outbox)) => {
            outbox.post(by, serial, &notice);
            outbox.posted.retain(|node, _| state.nodes.contains_key(node));
        }
        (NoticeOp::Claim { channel, turn, by, seen }, Some(outbox)) => {
            let queue = outbox.next_turn(channel, turn, index)?;
            (queue.sender, queue.claimed) = (Some(by), true);
            for (number, notice) in &mut outbox.notices {
                notice.time = notice.time.or_else(|| seen.get(number).copied());
            }
        }
        (NoticeOp::Release { channel, turn, result }, Some(outbox)) => {
            let result = result.map(|sent| sent.min(outbox.last));
            outbox.next_turn(channel, turn, index)?.release(result);
            outbox.forget_sent();
        }
    }
    Ok(())
}
