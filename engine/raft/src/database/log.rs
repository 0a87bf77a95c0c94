//! openraft's log storage, implemented on the database. Votes and entries are durable before this node acknowledges
//! them.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use blkrepl_cluster::codec;
use blkrepl_cluster::state::ClusterState;
use blkrepl_core::mutation::{Mutation, mutated};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, LogState, OptionalSend, RaftLogReader, StorageIOError};
use tokio::sync::watch;

use super::DatabaseHandle;
use crate::type_config::{Entry, LogId, StorageError, TypeConfig, Vote};

/// An append to a follower ends with the entry that exceeds this size. openraft waits only one heartbeat interval for
/// the answer, and then sends the same entries again.
const APPEND_BYTES_MAX: usize = 32 << 10;

/// The log that openraft writes and reads.
#[derive(Clone)]
pub(crate) struct LogStorage {
    pub(crate) database: DatabaseHandle,
    /// The cluster state that is durable.
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
}

pub(super) fn storage_error(
    make: impl FnOnce(AnyError) -> StorageIOError<u64>,
) -> impl FnOnce(io::Error) -> StorageError {
    move |e| StorageError::IO { source: make(AnyError::new(&e)) }
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let bounds: (Bound<u64>, Bound<u64>) = (range.start_bound().cloned(), range.end_bound().cloned());
        self.database
            .run(move |db| db.entries(bounds))
            .await
            .map_err(storage_error(StorageIOError::read_logs))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        let read = self.database.run(move |db| db.first_entries(start..end, APPEND_BYTES_MAX));
        read.await.map_err(storage_error(StorageIOError::read_logs))
    }
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let (purged, last) = self
            .database
            .run(|db| Ok((db.purged()?, db.last_entry()?)))
            .await
            .map_err(storage_error(StorageIOError::read_logs))?;
        Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        self.database.keep_vote(*vote).await.map_err(storage_error(StorageIOError::write_vote))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.database.run(|db| db.vote()).await.map_err(storage_error(StorageIOError::read_vote))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.database.keep_committed(committed).await.map_err(storage_error(StorageIOError::write))
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        self.database.run(|db| db.committed()).await.map_err(storage_error(StorageIOError::read))
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let encode = |e: Entry| codec::encode(&e).map(|bytes| (e.log_id.index, bytes));
        let entries: Result<Vec<_>, _> = entries.into_iter().map(encode).collect();
        let entries = entries.map_err(io::Error::other).map_err(storage_error(StorageIOError::write_logs))?;
        // Reads are queued behind this write, so the entries are readable from here on.
        self.database
            .post(move |db| db.append(&entries), |done| callback.log_io_completed(done))
            .await
            .map_err(storage_error(StorageIOError::write_logs))
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.database
            .run(move |db| db.truncate(log_id.index))
            .await
            .map_err(storage_error(StorageIOError::write_logs))
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        // openraft asks for this as soon as a snapshot arrives from the leader, and installs it in another task. A
        // crash must not leave the node with neither the entries nor the snapshot [R13].
        if !mutated(Mutation::PurgeUnsaved) {
            let installed = self.state.wait_for(|state| state.applied.0 >= log_id.index).await.map(drop);
            let failed = |_| io::Error::other("the snapshot that replaces the entries is not stored");
            installed.map_err(failed).map_err(storage_error(StorageIOError::write_logs))?;
        }
        self.database
            .run(move |db| db.purge(&log_id))
            .await
            .map_err(storage_error(StorageIOError::write_logs))
    }
}
