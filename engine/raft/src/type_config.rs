//! The types that openraft is instantiated with. They stay within this crate.

use std::io::Cursor;

use blkrepl_cluster::command::{Applied, Command, Leadership};
use blkrepl_cluster::state::DatabaseId;
use blkrepl_core::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::runtime::Runtime;

openraft::declare_raft_types!(
    /// Our instantiation of openraft.
    pub(super) TypeConfig:
        D = Command,
        R = Response,
        NodeId = u64,
        Node = RaftNode,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = Runtime,
);

/// A node as the Raft membership records it: its database id, so that another database under the same node id cannot
/// vote in its place [R13], and its address at the time it was added.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct RaftNode {
    #[serde(rename = "store")]
    pub(super) database: DatabaseId,
    pub(super) addr: String,
}

/// The result of applying one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Response {
    /// The entry is one of Raft's own, not a command.
    Nothing,
    /// The command's result.
    Applied(Applied),
    /// The command was decided under another leadership: it has no effect, and may be retried.
    Stale,
    /// The results of the commands of a batch; `None` stands for `Stale`.
    Batch(Vec<Option<Applied>>),
}

pub(super) type Raft = openraft::Raft<TypeConfig>;
pub(super) type Entry = openraft::Entry<TypeConfig>;
pub(super) type LogId = openraft::LogId<u64>;
pub(super) type Vote = openraft::Vote<u64>;
pub(super) type StoredMembership = openraft::StoredMembership<u64, RaftNode>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<u64, RaftNode>;
pub(super) type Snapshot = openraft::Snapshot<TypeConfig>;
pub(super) type StorageError = openraft::StorageError<u64>;

/// The leadership under which an entry was written.
pub(super) fn leadership_of(log_id: &LogId) -> Leadership {
    Leadership { term: log_id.leader_id.term, node: NodeId(log_id.leader_id.node_id) }
}
