//! What a node keeps of the Raft group on disk: `control.redb`, written through redb, and `boot` beside it.
//!
//! Votes and log entries are durable before this node acknowledges them. So is the cluster state before this node uses
//! it (`checkpoint`), and it is available at once after a start. A database is created by an explicit step only, and a
//! database that is missing, damaged or rolled back is refused [R13].

mod backend;
mod boot;
mod checkpoint;
mod db;
mod failovers;
mod history;
mod log;
mod machine;
mod pace;
#[cfg(test)]
mod tests;
mod worker;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use blkrepl_cluster::state::DatabaseId;
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{ClusterId, Incarnation, NodeId};
use blkrepl_storage::durable;

use crate::environment::{DatabaseDir, Environment};
use crate::error::ControlError;
use crate::type_config::{LogId, Vote};
use backend::Backend;
pub(super) use db::{AppliedState, Db, DbError};
pub(super) use log::LogStorage;
pub(super) use machine::{StateMachine, apply_offline, decode_snapshot};
pub use worker::DatabaseWorker;
pub(super) use worker::{Closed, DatabaseHandle};

/// File name of the database.
pub const DATABASE_FILE: &str = "control.redb";
/// The file beside the database that each start replaces.
pub const BOOT_FILE: &str = boot::FILE;
/// File name of the database while it is being created.
const DATABASE_FILE_NEW: &str = "control.redb.new";

/// The id of a database, and the node that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct DatabaseIdentity {
    #[serde(rename = "store")]
    pub(super) database: DatabaseId,
    pub(super) node: NodeId,
}

/// A database, opened for one incarnation of the node.
pub(super) struct OpenDatabase {
    pub(super) db: Db,
    pub(super) identity: DatabaseIdentity,
    pub(super) incarnation: Incarnation,
    pub(super) cluster: Option<ClusterId>,
    /// The database was created for a node that joins a cluster, so the node never founds a cluster.
    pub(super) joins: bool,
    pub(super) remembers: Remembers,
}

/// The Raft vote and last log id that a database holds when it is opened.
#[derive(Clone, Copy, Debug)]
pub(super) struct Remembers {
    pub(super) vote: Vote,
    pub(super) last_entry: Option<LogId>,
}

/// The initial content of a joining node's database.
#[derive(Clone, Copy, Debug)]
pub(super) struct Joins {
    pub(super) cluster: ClusterId,
    /// For a node that rejoins: how often it has started with its earlier databases. Otherwise 0.
    pub(super) starts: u64,
}

/// Path of the database in a node's directory.
pub(super) fn database_path(env: &dyn Environment, dir: &Path) -> PathBuf {
    env.database_dir(dir).path(DATABASE_FILE)
}

/// Creates the database of a new node, with a random database id.
pub(super) fn create(
    env: &dyn Environment,
    dir: &Path,
    me: NodeId,
    joins: Option<Joins>,
) -> Result<DatabaseId, ControlError> {
    let files = env.database_dir(dir);
    let files = files.as_ref();
    let path = files.path(DATABASE_FILE);
    if files.exists(DATABASE_FILE) {
        return Err(ControlError::Exists(path));
    }
    // The boot file is written before the database is renamed into place, so a boot file that counts no start and has
    // no database beside it is left over from an interrupted creation. If it counts a start, or is unreadable, a
    // database existed here and is lost [R13].
    if files.exists(boot::FILE) && !matches!(boot::read(files), Ok((_, 0))) {
        return Err(ControlError::Exists(files.path(boot::FILE)));
    }
    if me == NodeId(0) {
        return Err(ControlError::Options("node ids start at 1".into()));
    }
    files.create_dir().map_err(ControlError::io(format!("cannot create {}", dir.display())))?;
    let random = env.random().map_err(ControlError::io("cannot draw a random number"))?;
    let identity = DatabaseIdentity { database: DatabaseId(random), node: me };
    // Create the database under a temporary name and rename it last, so that it exists completely or not at all.
    let temp = files.path(DATABASE_FILE_NEW);
    let file = files
        .create(DATABASE_FILE_NEW)
        .map_err(ControlError::io(format!("cannot create {}", temp.display())))?;
    let failed = |e: DbError| e.at(&temp);
    let db = Db::create_on(Backend::new(file).map_err(failed)?, identity).map_err(failed)?;
    if let Some(Joins { cluster, starts }) = joins {
        db.join_cluster(cluster).map_err(failed)?;
        if starts > 0 {
            db.set_boot(starts).map_err(failed)?;
        }
    }
    drop(db);
    boot::write(files, identity.database, 0)?;
    files
        .rename(DATABASE_FILE_NEW, DATABASE_FILE)
        .map_err(ControlError::io(format!("cannot create {}", path.display())))?;
    Ok(identity.database)
}

/// Replaces any database in `dir` by the database in `from`, which has never started. If this is interrupted, `dir` has
/// its old database or a damaged database, and the call can be repeated.
pub(super) fn replace_by(dir: &Path, from: &Path) -> Result<(), ControlError> {
    let new = from.join(DATABASE_FILE);
    let path = dir.join(DATABASE_FILE);
    std::fs::read(from.join(boot::FILE))
        .and_then(|bytes| durable::replace(&dir.join(boot::FILE), &bytes))
        .and_then(|()| durable::rename(&new, &path))
        .map_err(ControlError::io(format!("cannot replace {}", path.display())))
}

/// Removes the database if it has never started, since no other node knows such a database. True if it was removed.
pub(super) fn remove_unused(env: &dyn Environment, dir: &Path, me: NodeId) -> Result<bool, ControlError> {
    let (db, _, boot) = open_uncounted(env, dir, me)?;
    if boot > 0 {
        return Ok(false);
    }
    drop(db);
    remove(env, dir)?;
    Ok(true)
}

/// Removes whichever files of a database exist.
pub(super) fn remove(env: &dyn Environment, dir: &Path) -> Result<(), ControlError> {
    let files = env.database_dir(dir);
    // Remove `boot` last. If a crash leaves only `boot` and that file counts a start, `create` refuses to make a new
    // database, which could vote a second time.
    [DATABASE_FILE, boot::FILE].into_iter().try_for_each(|name| {
        files.remove(name).map_err(ControlError::io(format!("cannot remove {}", files.path(name).display())))
    })
}

/// Opens the database of an existing database and checks that it was not rolled back. Does not count a start.
pub(super) fn open_uncounted(
    env: &dyn Environment,
    dir: &Path,
    me: NodeId,
) -> Result<(Db, DatabaseIdentity, u64), ControlError> {
    let files = env.database_dir(dir);
    let files = files.as_ref();
    let path = files.path(DATABASE_FILE);
    match files.len(DATABASE_FILE) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Err(ControlError::Missing(path)),
        Err(e) => return Err(ControlError::io(format!("cannot read {}", path.display()))(e)),
        // Refuse an empty file: redb would silently initialise it as a new database.
        Ok(0) => {
            return Err(ControlError::Damaged { path, what: "it is empty".into() });
        }
        Ok(_) => {}
    }
    let (boot_database, boot_file) = boot::read(files)?;
    let failed = |e: DbError| e.at(&path);
    let file =
        files.open(DATABASE_FILE).map_err(ControlError::io(format!("cannot open {}", path.display())))?;
    let db = Backend::new(file).and_then(Db::open_on).map_err(failed)?;
    let identity = db.identity().map_err(failed)?;
    if identity.node != me {
        return Err(ControlError::OtherNode { path: path.clone(), found: identity.node, me });
    }
    // If the process died right after a recovery, the file `boot` still names the identity from before the recovery.
    let before = db.identity_before().map_err(failed)?;
    if identity.database != boot_database && before != Some(boot_database) {
        let what = format!("the file `boot` beside it belongs to state id {boot_database}");
        return Err(ControlError::Damaged { path, what });
    }
    let boot = db.boot().map_err(failed)?;
    if boot < boot_file && !mutated(Mutation::R13) {
        return Err(ControlError::RolledBack { path, database: boot, file: boot_file });
    }
    Ok((db, identity, boot))
}

/// Opens an existing database for a new incarnation: counts the start durably, then derives the incarnation. Never
/// creates a database.
pub(super) fn open(env: &dyn Environment, dir: &Path, me: NodeId) -> Result<OpenDatabase, ControlError> {
    let (db, identity, boot) = open_uncounted(env, dir, me)?;
    let path = database_path(env, dir);
    let failed = |e: DbError| e.at(&path);
    if let Some(newest) = db.outdated().map_err(failed)? {
        return Err(ControlError::Outdated { path, newest });
    }
    // Earlier releases dropped the log before they had stored the leader's snapshot, and may have crashed in between.
    if let Some(purged) = db.purged().map_err(failed)?
        && purged.index > db.saved_index().map_err(failed)?
    {
        let what = format!("it has neither the log up to entry {}, nor a snapshot of it", purged.index);
        return Err(ControlError::Damaged { path, what });
    }
    let boot = boot.checked_add(1).ok_or_else(|| failed(DbError::Value("boot counter".into())))?;
    // Count the start in the database first. If the process dies before the file `boot` is written, that file lags
    // behind, which is harmless.
    db.set_boot(boot).map_err(failed)?;
    match boot::write(env.database_dir(dir).as_ref(), identity.database, boot) {
        // Tolerate a full disk: it must not keep the node from serving its other volumes, or from voting.
        Err(ControlError::Io { what, source })
            if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
        {
            tracing::warn!("{what}: {source}; the node keeps running; free some space");
        }
        written => written?,
    }
    let cluster = db.cluster().map_err(failed)?;
    let joins = db.joins().map_err(failed)?;
    let mut vote = db.vote().map_err(failed)?.unwrap_or_default();
    // If this node was the leader, clear the mark that it won its election. Otherwise openraft would resume leading in
    // the old term, even from a copy or a backup that lacks the last entries [R30].
    if vote.is_committed() && vote.leader_id.node_id == me.0 && !mutated(Mutation::ResumeLeading) {
        vote = Vote::new(vote.leader_id.term, me.0);
        db.set_vote(&vote).map_err(failed)?;
    }
    let last_entry = db.last_entry().map_err(failed)?.max(db.purged().map_err(failed)?);
    let remembers = Remembers { vote, last_entry };
    let random = env.random().map_err(ControlError::io("cannot draw a random number"))?;
    let nonce = random as u64;
    Ok(OpenDatabase {
        db,
        identity,
        incarnation: Incarnation::of_start(boot, nonce),
        cluster,
        joins,
        remembers,
    })
}

/// Starts an existing database over under a new identity, in a new cluster [R13, R19].
pub(super) fn restart_as(
    files: &dyn DatabaseDir,
    db: &Db,
    boot: u64,
    database: DatabaseId,
    machine: &AppliedState,
    cluster: ClusterId,
    vote: &Vote,
) -> Result<(), ControlError> {
    let failed = |e: DbError| e.at(&files.path(DATABASE_FILE));
    // Update `boot` first: it may still name the identity from before an earlier recovery, and the database remembers
    // only one previous identity.
    boot::write(files, db.identity().map_err(failed)?.database, boot)?;
    // One transaction, so the database belongs either to the old cluster or to the new cluster. The file `boot` is
    // updated afterwards; until then it names the previous database id, which `open_uncounted` also accepts.
    db.restart_from(machine, cluster, vote, database).map_err(failed)?;
    boot::write(files, database, boot)
}
