//! Errors of the control plane, by what the caller can do about them.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use blkrepl_cluster::Refused;
use blkrepl_cluster::codec::CodecError;
use blkrepl_cluster::command::REJOIN;
use blkrepl_cluster::state::DatabaseId;
use blkrepl_core::types::{ClusterId, Incarnation, NodeId};
use thiserror::Error;

/// Why the control plane cannot be created, opened or started.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ControlError {
    /// `init` found an existing database, or the `boot` file of a lost database. Holds the path of the file that was
    /// found.
    #[error(
        "{0} exists: this node has a cluster state, or had one, and that is created once and never over \
         another; start the node as it is; if its cluster state is lost, {REJOIN}"
    )]
    Exists(PathBuf),
    /// `open` found no database. A database is never created silently, since a node that lost its votes must not vote
    /// again [R13].
    #[error(
        "{0} does not exist; on a new node create it with `blkrepl init --config FILE`; if this node lost its \
         disk, {REJOIN}"
    )]
    Missing(PathBuf),
    /// Another process has the database open.
    #[error("{0} is open in another process; stop that one first")]
    InUse(PathBuf),
    /// The database belongs to another node.
    #[error("{path} belongs to {found}, this is {me}; check `id` in the node's config")]
    OtherNode {
        /// The database.
        path: PathBuf,
        /// The node that the database belongs to.
        found: NodeId,
        /// The node that opens the database.
        me: NodeId,
    },
    /// The database was rolled back: it records fewer starts of the node than the file `boot` does [R13].
    #[error(
        "{path} was rolled back: it counts {database} starts, the file `boot` beside it {file}; it may have \
         forgotten votes and is refused; {REJOIN}"
    )]
    RolledBack {
        /// The database.
        path: PathBuf,
        /// Number of starts that the database records.
        database: u64,
        /// Number of starts that the file `boot` records.
        file: u64,
    },
    /// The cluster knows a newer incarnation of this database, so the database was rolled back or copied [R13].
    #[error(
        "{path} was rolled back or copied: the cluster knows more of this node, as of run {newest}, than this \
         file remembers. It may have forgotten votes and is refused. If the node runs on another machine, leave this \
         copy off. Else {REJOIN}. If the other nodes have no quorum, see \"A restored machine\" in \
         docs/how-to/operations.md"
    )]
    Outdated {
        /// The database.
        path: PathBuf,
        /// The incarnation that the cluster knows.
        newest: Incarnation,
    },
    /// The file is damaged, or is not a Raft database [R13].
    #[error("{path} is damaged ({what}) and is refused; {REJOIN}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What was found.
        what: String,
    },
    /// An I/O operation failed.
    #[error("{what}: {source}")]
    Io {
        /// What was tried, with the path or address.
        what: String,
        /// The cause.
        source: io::Error,
    },
    /// The control plane's address cannot be used.
    #[error(
        "cannot listen on {addr}: {source}; if another process has the port, stop it (`ss -ltnp` shows it), \
         else change [listen] control in node.toml"
    )]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// The options contradict themselves or the database.
    #[error("{0}")]
    Options(String),
    /// Raft did not start.
    #[error("Raft did not start: {0}; the log above says why, restart the node after it is repaired")]
    Raft(String),
}

impl ControlError {
    pub(super) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }
}

/// Why a request to the cluster did not take effect.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum SubmitError {
    /// The request had no effect, and will never take effect.
    #[error("{0}")]
    Refused(Refused),
    /// The outcome is unknown: no leader answered in time. The request may still take effect.
    #[error(
        "no answer from a leader in time ({0}); look at `blkrepl status`, the request may still take effect"
    )]
    Unknown(String),
}

/// Why a call to another node failed. Nothing is known about its effect.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum CallError {
    /// The node could not be connected, the connection failed, or the next attempt to connect is not due yet.
    #[error("{node} at {addr} is not reachable: {what}")]
    Unreachable {
        /// The node.
        node: NodeId,
        /// Its address.
        addr: String,
        /// The cause.
        what: String,
    },
    /// No answer in time.
    #[error("{0} did not answer in time")]
    Timeout(NodeId),
    /// The other side answered something that is not a valid message.
    #[error("{node}: {source}")]
    Codec {
        /// The node.
        node: NodeId,
        /// The cause.
        source: CodecError,
    },
    /// The other side refused the request.
    #[error("{node} refused: {reason}")]
    Refused {
        /// The node.
        node: NodeId,
        /// The reason that the node gave.
        reason: String,
    },
    /// The node that answered does not have the database, cluster or incarnation that this node expects [R13].
    #[error("{node} answered with state id {found} of cluster {cluster:?}, expected was {expected}; {what}")]
    Impostor {
        /// The node that was meant.
        node: NodeId,
        /// The database expected.
        expected: DatabaseId,
        /// The database that answered.
        found: DatabaseId,
        /// The cluster that answered.
        cluster: Option<ClusterId>,
        /// Why the identity in the answer was refused.
        what: String,
    },
}
