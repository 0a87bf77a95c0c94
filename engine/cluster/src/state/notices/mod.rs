//! What the cluster state holds about notifications: `settings` say where notices go, and `outbox` queues them.

mod outbox;
pub(crate) mod settings;

use std::collections::BTreeMap;

use blkrepl_core::types::{LogIndex, Member, NodeId};
use serde::{Deserialize, Serialize};

use super::NAME_LEN_MAX;
use super::findings::FindingKind;
pub use outbox::{Outbox, Queue};
pub use settings::{INTERVAL_DEFAULT, NotifyChannel, Secret, Settings, url_parts};

/// Longest text of a notice or a failure, in bytes.
const TEXT_BYTES_MAX: usize = 600;

/// The kind of an event, from least to most severe. A full outbox uses this order to choose which notice to drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "docs/how-to/notify.md has the table")]
pub enum NoticeKind {
    Test,
    Resolved,
    Note,
    InSync,
    QuorumBack,
    ServiceFailed,
    ServiceMoved,
    Warning,
    Degraded,
    Failover,
    DiskFailing,
    Critical,
    ServiceGivenUp,
    QuorumLost,
}

/// One event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// What happened.
    pub kind: NoticeKind,
    /// The name of the volume, service or node that it is about.
    pub name: String,
    /// One line for people.
    pub text: String,
    /// When the event happened, in seconds since 1970. The cluster state has no clock, so if this is `None`, the first
    /// node that claims a channel fills in when it saw the notice.
    pub time: Option<u64>,
    /// The kind of the finding that has begun or ended, if the event is that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finding: Option<FindingKind>,
}

impl Notice {
    /// Creates a notice. Truncates `name` and `text`, and replaces their control characters.
    #[must_use]
    pub fn new(kind: NoticeKind, name: &str, text: &str, time: Option<u64>) -> Self {
        Self { kind, name: line(name, NAME_LEN_MAX), text: line(text, TEXT_BYTES_MAX), time, finding: None }
    }
}

fn line(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].replace(char::is_control, " ")
}

/// A change of the settings or the outbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum NoticeOp {
    /// Replace the settings. If a channel stays configured, its queued notices go to the new recipient.
    Set(Box<Settings>),
    /// Delete the settings and all queued notices.
    Off,
    /// Add a notice of an event that only one node knows. `serial` grows within that node's incarnation, so a repeated
    /// command has no effect.
    Post { by: Member, serial: u64, notice: Notice },
    /// Reserve a channel for the node `by`, which is about to send. Refused unless `turn` equals [`Queue::turn`].
    /// `seen`: when the node first saw each notice, by notice number.
    Claim { channel: NotifyChannel, turn: LogIndex, by: NodeId, seen: BTreeMap<u64, u64> },
    /// End the claim that was made at log index `turn`. `result` is the number of the last notice sent, or the error.
    Release { channel: NotifyChannel, turn: LogIndex, result: Result<u64, String> },
}
