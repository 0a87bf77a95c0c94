//! The tables of the database and the transactions on them. Blocking; runs on the database's own thread.
//!
//! Every write that returns `Ok` is durable, except for two hints: the committed index, and the mark on a vote that its
//! candidate has won. After a failed write redb refuses all further writes: a database that failed once is not trusted
//! again.
//!
//! redb keeps its last two commits and falls back to the older commit when the newest is damaged, as it must after a
//! power cut. So data that another node relies on is written to both commits before this node answers
//! ([`WriteDurability::Twice`]). One damaged page then either makes the database unusable or does no harm, but never
//! silently loses a vote or an entry [R13].

use std::io::ErrorKind;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use blkrepl_cluster::codec::{self, CodecError};
use blkrepl_cluster::level::Level;
use blkrepl_cluster::state::{ClusterState, DatabaseId};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{ClusterId, Incarnation};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use super::{DatabaseIdentity, history};
use crate::error::ControlError;
use crate::type_config::{Entry, LogId, SnapshotMeta, StoredMembership, Vote};

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");

const IDENTITY: &str = "identity";
const IDENTITY_BEFORE: &str = "identity-before";
const BOOT: &str = "boot";
const OUTDATED: &str = "outdated";
const CLUSTER: &str = "cluster";
const JOINS: &str = "joins";
const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
const MACHINE: &str = "machine";
const SNAPSHOT: &str = "snapshot";
const PROGRESS: &str = "progress";

/// Size of redb's page cache, in bytes. The database of a small cluster holds a few hundred KiB.
const CACHE_BYTES: usize = 1 << 20;

/// Why a database operation failed.
#[derive(Debug, Error)]
pub(crate) enum DbError {
    #[error("it is open in another process")]
    InUse,
    #[error("database: {0}")]
    Redb(#[from] redb::Error),
    #[error("{0}")]
    Codec(#[from] CodecError),
    #[error("value of `{0}` is missing or makes no sense")]
    Value(String),
}

impl DbError {
    /// Converts this into the error for the database at `path`. A full or failing disk is an I/O error, and does not
    /// mean that the database is damaged.
    pub(crate) fn at(self, path: &Path) -> ControlError {
        let path = path.to_owned();
        match self {
            Self::InUse => ControlError::InUse(path),
            // Missing or invalid bytes count as damage, not as an I/O error.
            Self::Redb(redb::Error::Io(source))
                if !matches!(source.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidData) =>
            {
                ControlError::Io { what: format!("cannot use {}", path.display()), source }
            }
            other => ControlError::Damaged { path, what: other.to_string() },
        }
    }
}

macro_rules! from_redb {
    ($($error:ty),*) => {
        $(impl From<$error> for DbError {
            fn from(e: $error) -> Self {
                Self::Redb(e.into())
            }
        })*
    };
}
from_redb!(redb::StorageError, redb::TableError, redb::TransactionError, redb::CommitError);

impl From<redb::DatabaseError> for DbError {
    fn from(e: redb::DatabaseError) -> Self {
        match e {
            redb::DatabaseError::DatabaseAlreadyOpen => Self::InUse,
            e => Self::Redb(e.into()),
        }
    }
}

impl From<DbError> for std::io::Error {
    fn from(e: DbError) -> Self {
        Self::other(e.to_string())
    }
}

/// How durable a write must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteDurability {
    /// Not flushed. The write becomes durable with the next durable write.
    Soon,
    /// Durable in redb's newest commit only. For writes whose loss is harmless if redb falls back to the previous
    /// commit, such as the applied state, which follows from the log.
    Once,
    /// Durable in both of the last two commits, which redb keeps, so the write survives a fallback to the older commit.
    /// For writes that other nodes rely on.
    Twice,
}

/// The applied state, as it is persisted.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct AppliedState {
    pub(crate) last_applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    pub(crate) state: ClusterState,
}

impl AppliedState {
    /// Index of the last entry applied.
    pub(super) fn index(&self) -> u64 {
        self.last_applied.map_or(0, |id| id.index)
    }
}

/// The log indexes of the stored state, and of the last entry applied. Stored from [`Level::MANY_VOLUMES`] on.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct Progress {
    pub(super) saved: u64,
    pub(super) applied: u64,
}

pub(crate) struct Db {
    db: Database,
    /// Number of flushes since the database was opened.
    flushes: AtomicU32,
}

impl Db {
    fn builder() -> redb::Builder {
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        // Check even after a clean stop, so that a page that has gone bad since is found now and not by a later read.
        builder.set_check_integrity_on_open(true);
        builder
    }

    fn on(backend: impl StorageBackend) -> Result<Self, DbError> {
        Ok(Self { db: Self::builder().create_with_backend(backend)?, flushes: AtomicU32::new(0) })
    }

    /// Number of flushes since the database was opened.
    pub(super) fn flushes(&self) -> u32 {
        self.flushes.load(Ordering::Relaxed)
    }

    pub(crate) fn create_on(
        backend: impl StorageBackend,
        identity: DatabaseIdentity,
    ) -> Result<Self, DbError> {
        let this = Self::on(backend)?;
        let identity = codec::encode(&identity)?;
        let boot = codec::encode(&0u64)?;
        this.write(WriteDurability::Twice, |txn| {
            txn.open_table(LOG)?;
            let mut meta = txn.open_table(META)?;
            meta.insert(IDENTITY, identity.as_slice())?;
            meta.insert(BOOT, boot.as_slice())?;
            Ok(())
        })?;
        Ok(this)
    }

    pub(crate) fn open_on(backend: impl StorageBackend) -> Result<Self, DbError> {
        let this = Self::on(backend)?;
        this.identity()?;
        Ok(this)
    }

    fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, DbError> {
        let txn = self.db.begin_read()?;
        let table = txn.open_table(META)?;
        let Some(bytes) = table.get(key)? else { return Ok(None) };
        Ok(Some(codec::decode_state(bytes.value())?))
    }

    fn put<T: Serialize>(&self, kept: WriteDurability, key: &str, value: &T) -> Result<(), DbError> {
        let bytes = codec::encode(value)?;
        self.write(kept, |txn| {
            txn.open_table(META)?.insert(key, bytes.as_slice())?;
            Ok(())
        })
    }

    fn write(
        &self,
        kept: WriteDurability,
        body: impl FnOnce(&redb::WriteTransaction) -> Result<(), DbError>,
    ) -> Result<(), DbError> {
        let mut txn = self.db.begin_write()?;
        let durability = if kept == WriteDurability::Soon { Durability::None } else { Durability::Immediate };
        txn.set_durability(durability).map_err(|e| DbError::Value(e.to_string()))?;
        body(&txn)?;
        txn.commit()?;
        self.flushes.fetch_add(u32::from(kept != WriteDurability::Soon), Ordering::Relaxed);
        if kept == WriteDurability::Twice && !mutated(Mutation::R13) {
            // An empty commit, so that the older of redb's two commits holds this write, too.
            self.db.begin_write()?.commit()?;
            self.flushes.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(crate) fn identity(&self) -> Result<DatabaseIdentity, DbError> {
        self.get(IDENTITY)?.ok_or_else(|| DbError::Value(IDENTITY.into()))
    }

    /// The database id before the last recovery; `None` if there was no recovery.
    pub(crate) fn identity_before(&self) -> Result<Option<DatabaseId>, DbError> {
        self.get(IDENTITY_BEFORE)
    }

    pub(crate) fn boot(&self) -> Result<u64, DbError> {
        self.get(BOOT)?.ok_or_else(|| DbError::Value(BOOT.into()))
    }

    pub(crate) fn set_boot(&self, boot: u64) -> Result<(), DbError> {
        self.put(WriteDurability::Twice, BOOT, &boot)
    }

    /// The newer incarnation of this database that the cluster knows, if this node was ever told of one.
    pub(crate) fn outdated(&self) -> Result<Option<Incarnation>, DbError> {
        self.get(OUTDATED)
    }

    /// Records permanently that this database was rolled back or copied. Otherwise further starts would raise its boot
    /// counter until the cluster accepts it again [R13].
    pub(crate) fn set_outdated(&self, newest: Incarnation) -> Result<(), DbError> {
        self.put(WriteDurability::Twice, OUTDATED, &newest)
    }

    pub(crate) fn cluster(&self) -> Result<Option<ClusterId>, DbError> {
        self.get(CLUSTER)
    }

    /// Records that this database belongs to `cluster`. Fails if it already belongs to another cluster [R13].
    pub(crate) fn adopt_cluster(&self, cluster: ClusterId) -> Result<(), DbError> {
        match self.cluster()? {
            None => self.put(WriteDurability::Twice, CLUSTER, &cluster),
            Some(mine) if mine == cluster => Ok(()),
            Some(mine) => Err(DbError::Value(format!("cluster: it is {mine} already, not {cluster}"))),
        }
    }

    /// Records that this node joins `cluster`, so that it never founds a cluster, whatever its config says.
    pub(crate) fn join_cluster(&self, cluster: ClusterId) -> Result<(), DbError> {
        self.put(WriteDurability::Once, JOINS, &true)?;
        self.adopt_cluster(cluster)
    }

    pub(crate) fn joins(&self) -> Result<bool, DbError> {
        Ok(self.get(JOINS)?.unwrap_or(false))
    }

    pub(crate) fn vote(&self) -> Result<Option<Vote>, DbError> {
        self.get(VOTE)
    }

    pub(crate) fn set_vote(&self, vote: &Vote) -> Result<(), DbError> {
        // A vote is normally flushed at once. A vote for the same term and candidate as the stored vote only records
        // that the candidate has won. It promises nothing new, so it may reach the disk with the next durable write.
        let won = self.vote()?.is_some_and(|last| last.leader_id == vote.leader_id);
        self.put(if won { WriteDurability::Soon } else { WriteDurability::Twice }, VOTE, vote)
    }

    pub(crate) fn committed(&self) -> Result<Option<LogId>, DbError> {
        Ok(self.get::<Option<LogId>>(COMMITTED)?.flatten())
    }

    /// Records the committed index without a flush. It is only a hint, and the applied state is stored durably anyway.
    pub(crate) fn set_committed(&self, committed: Option<LogId>) -> Result<(), DbError> {
        self.put(WriteDurability::Soon, COMMITTED, &committed)
    }

    pub(crate) fn purged(&self) -> Result<Option<LogId>, DbError> {
        self.get(PURGED)
    }

    /// Id of the last entry, if there is any.
    pub(crate) fn last_entry(&self) -> Result<Option<LogId>, DbError> {
        let txn = self.db.begin_read()?;
        let table = txn.open_table(LOG)?;
        let Some((_, bytes)) = table.last()? else { return Ok(None) };
        Ok(Some(codec::decode::<Entry>(bytes.value())?.log_id))
    }

    pub(crate) fn entries(&self, range: impl RangeBounds<u64>) -> Result<Vec<Entry>, DbError> {
        self.first_entries(range, usize::MAX)
    }

    /// The entries of a range, until they take more than `bytes_max` as they are stored.
    pub(super) fn first_entries(
        &self,
        range: impl RangeBounds<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, DbError> {
        let mut total = 0;
        let txn = self.db.begin_read()?;
        let table = txn.open_table(LOG)?;
        let mut out = Vec::new();
        for item in table.range((range.start_bound().cloned(), range.end_bound().cloned()))? {
            let (index, bytes) = item?;
            let entry: Entry = codec::decode(bytes.value())?;
            if entry.log_id.index != index.value() {
                return Err(DbError::Value(format!("log entry {}", index.value())));
            }
            out.push(entry);
            total += bytes.value().len();
            if total > bytes_max {
                break;
            }
        }
        Ok(out)
    }

    pub(crate) fn append(&self, entries: &[(u64, Vec<u8>)]) -> Result<(), DbError> {
        self.write(WriteDurability::Twice, |txn| {
            let mut table = txn.open_table(LOG)?;
            for (index, bytes) in entries {
                table.insert(index, bytes.as_slice())?;
            }
            Ok(())
        })
    }

    /// Drops the entries from `index` on.
    pub(crate) fn truncate(&self, index: u64) -> Result<(), DbError> {
        self.write(WriteDurability::Once, |txn| {
            txn.open_table(LOG)?.retain_in(index.., |_, _| false)?;
            Ok(())
        })
    }

    /// Drops the entries up to and including `log_id`.
    pub(crate) fn purge(&self, log_id: &LogId) -> Result<(), DbError> {
        let purged = codec::encode(log_id)?;
        self.write(WriteDurability::Once, |txn| {
            txn.open_table(LOG)?.retain_in(..=log_id.index, |_, _| false)?;
            txn.open_table(META)?.insert(PURGED, purged.as_slice())?;
            Ok(())
        })
    }

    pub(super) fn progress(&self) -> Result<Option<Progress>, DbError> {
        self.get(PROGRESS)
    }

    pub(super) fn set_progress(&self, progress: Progress) -> Result<(), DbError> {
        self.put(WriteDurability::Once, PROGRESS, &progress)
    }

    /// The state as it was last written whole.
    pub(super) fn saved_machine(&self) -> Result<AppliedState, DbError> {
        let mut machine: AppliedState = self.get(MACHINE)?.unwrap_or_default();
        history::load_entries(&self.db.begin_read()?, &mut machine.state.history)?;
        machine.state.check().map_err(|why| DbError::Value(why.to_string()))?;
        machine.state.index_names();
        Ok(machine)
    }

    pub(crate) fn set_machine(&self, machine: AppliedState) -> Result<(), DbError> {
        self.write(WriteDurability::Once, |txn| Self::put_machine(txn, machine))
    }

    fn put_machine(txn: &redb::WriteTransaction, mut machine: AppliedState) -> Result<(), DbError> {
        history::move_entries(txn, &mut machine.state.history)?;
        let mut meta = txn.open_table(META)?;
        meta.insert(MACHINE, codec::encode_state(&machine)?.as_slice())?;
        if machine.state.level >= Level::MANY_VOLUMES {
            let before =
                meta.get(PROGRESS)?.map(|bytes| codec::decode::<Progress>(bytes.value())).transpose()?;
            let saved = machine.index();
            let progress =
                Progress { saved, applied: before.map_or(saved, |before| before.applied.max(saved)) };
            meta.insert(PROGRESS, codec::encode(&progress)?.as_slice())?;
        }
        Ok(())
    }

    pub(super) fn saved_snapshot(&self) -> Result<Option<(SnapshotMeta, Vec<u8>)>, DbError> {
        self.get(SNAPSHOT)
    }

    pub(crate) fn set_snapshot(&self, snapshot: &(SnapshotMeta, Vec<u8>)) -> Result<(), DbError> {
        self.put(WriteDurability::Once, SNAPSHOT, snapshot)
    }

    /// Replaces the stored state and the snapshot, in one transaction. Without `snapshot`, the state serves as that.
    pub(super) fn install(
        &self,
        machine: AppliedState,
        snapshot: Option<(SnapshotMeta, Vec<u8>)>,
    ) -> Result<(), DbError> {
        let snapshot = snapshot.as_ref().map(codec::encode).transpose()?;
        self.write(WriteDurability::Twice, |txn| {
            Self::put_machine(txn, machine)?;
            let mut meta = txn.open_table(META)?;
            match snapshot {
                Some(snapshot) => meta.insert(SNAPSHOT, snapshot.as_slice())?,
                None => meta.remove(SNAPSHOT)?,
            };
            Ok(())
        })
    }

    /// For a recovery: in one transaction, drops the log and the snapshot, and sets the applied state, cluster id, vote
    /// and database id to the given values [R19].
    pub(crate) fn restart_from(
        &self,
        machine: &AppliedState,
        cluster: ClusterId,
        vote: &Vote,
        database: DatabaseId,
    ) -> Result<(), DbError> {
        let before = self.identity()?;
        let purged = machine.last_applied.map(|id| codec::encode(&id)).transpose()?;
        let values = [
            (IDENTITY, codec::encode(&DatabaseIdentity { database, ..before })?),
            (IDENTITY_BEFORE, codec::encode(&before.database)?),
            (CLUSTER, codec::encode(&cluster)?),
            (VOTE, codec::encode(vote)?),
            (COMMITTED, codec::encode(&machine.last_applied)?),
        ];
        self.write(WriteDurability::Twice, |txn| {
            txn.open_table(LOG)?.retain(|_, _| false)?;
            Self::put_machine(txn, machine.clone())?;
            let mut meta = txn.open_table(META)?;
            meta.remove(SNAPSHOT)?;
            meta.remove(OUTDATED)?;
            for (key, bytes) in &values {
                meta.insert(*key, bytes.as_slice())?;
            }
            if let Some(purged) = &purged {
                meta.insert(PURGED, purged.as_slice())?;
            }
            Ok(())
        })
    }
}
