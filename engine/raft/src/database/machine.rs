//! openraft's state machine, implemented on the database. After each batch of entries, the cluster state is first made
//! durable, and only then published to the rest of the node.

use std::io::{self, Cursor};
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::apply::apply_under;
use blkrepl_cluster::codec;
use blkrepl_cluster::command::{ClusterOp, Command};
use blkrepl_cluster::level::Level;
use blkrepl_cluster::state::ClusterState;
use blkrepl_core::types::LogIndex;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use tokio::sync::watch;

use super::failovers::Failovers;
use super::log::storage_error;
use super::{AppliedState, DatabaseHandle, Db, DbError};
use crate::environment::Environment;
use crate::runtime::sleep;
use crate::type_config::{
    Entry, LogId, Response, Snapshot, SnapshotMeta, StorageError, StoredMembership, TypeConfig, leadership_of,
};

/// After a batch of more commands than this, the other tasks get their turn.
const COMMANDS_AT_ONCE_MAX: usize = 32;

/// The state machine that openraft drives.
pub(crate) struct StateMachine {
    env: Arc<dyn Environment>,
    database: DatabaseHandle,
    machine: AppliedState,
    published: watch::Sender<Arc<ClusterState>>,
    /// The snapshot that a follower has needed last. Reading it holds up the log, and dozens of followers may need it
    /// at once.
    sent: Option<(SnapshotMeta, Vec<u8>)>,
}

impl StateMachine {
    /// Loads the persisted state. The receiver sees that state and every later state, once it is durable.
    pub(crate) async fn load(
        env: Arc<dyn Environment>,
        database: DatabaseHandle,
    ) -> io::Result<(Self, watch::Receiver<Arc<ClusterState>>)> {
        let machine = database.run(|db| db.machine()).await?;
        let (published, receiver) = watch::channel(Arc::new(machine.state.clone()));
        Ok((Self { env, database, machine, published, sent: None }, receiver))
    }
}

/// Applies an entry, and counts its failovers in `failovers`.
fn apply_entry(machine: &mut AppliedState, entry: Entry, failovers: &mut Failovers) -> Response {
    let index = LogIndex(entry.log_id.index);
    let leadership = leadership_of(&entry.log_id);
    machine.last_applied = Some(entry.log_id);
    machine.state.applied = index;
    let mut has_failovers = false;
    let mut apply = |command: Command| {
        let failover = Failovers::meant_by(&command.op, &machine.state);
        let applied = apply_under(&mut machine.state, index, leadership, command);
        failover.inspect(|failover| failovers.count(*failover, &machine.state));
        has_failovers |= failover.is_some();
        applied
    };
    let response = match entry.payload {
        EntryPayload::Blank => Response::Nothing,
        EntryPayload::Membership(membership) => {
            machine.membership = StoredMembership::new(Some(entry.log_id), membership);
            Response::Nothing
        }
        EntryPayload::Normal(Command { op: ClusterOp::Batch(commands), .. }) => {
            Response::Batch(commands.into_iter().map(apply).collect())
        }
        EntryPayload::Normal(command) => apply(command).map_or(Response::Stale, Response::Applied),
    };
    if has_failovers {
        failovers.forget_gone(&machine.state);
    }
    response
}

/// Applies entries to a stored state while openraft is not running, as a start or a recovery does.
pub(crate) fn apply_offline(machine: &mut AppliedState, entries: Vec<Entry>) {
    for entry in entries {
        apply_entry(machine, entry, &mut Failovers::default());
    }
}

/// Decodes and checks the state in a snapshot.
///
/// # Errors
/// The bytes do not decode as a cluster state, or the state breaks its invariants.
pub(crate) fn decode_snapshot(data: &[u8]) -> io::Result<ClusterState> {
    let mut state: ClusterState = codec::decode_state(data).map_err(io::Error::other)?;
    state.check().map_err(io::Error::other)?;
    state.index_names();
    Ok(state)
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok((self.machine.last_applied, self.machine.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Response>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut next = self.machine.clone();
        let mut responses = Vec::new();
        for entry in entries {
            let response = apply_entry(&mut next, entry, &mut self.database.failovers());
            self.env.applied(&next.state);
            // A node that catches up may have thousands of commands before it, and has to answer heartbeats meanwhile.
            if matches!(&response, Response::Batch(results) if results.len() > COMMANDS_AT_ONCE_MAX) {
                sleep(Duration::from_millis(1)).await;
            }
            responses.push(response);
        }
        let copy = next.clone();
        self.database
            .run(move |db| db.keep_applied(copy))
            .await
            .map_err(storage_error(StorageIOError::write_state_machine))?;
        self.machine = next;
        self.published.send_replace(Arc::new(self.machine.state.clone()));
        Ok(responses)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { database: self.database.clone(), machine: self.machine.clone() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let write_error = |e| storage_error(|s| StorageIOError::write_snapshot(Some(meta.signature()), s))(e);
        let data = snapshot.into_inner();
        let meta = meta.clone();
        let install = move |db: &Db| {
            let state = decode_snapshot(&data).map_err(|e| DbError::Value(format!("snapshot: {e}")))?;
            let machine = AppliedState {
                last_applied: meta.last_log_id,
                membership: meta.last_membership.clone(),
                state,
            };
            let snapshot = (machine.state.level < Level::MANY_VOLUMES).then_some((meta, data));
            db.install(machine.clone(), snapshot).map(|()| machine)
        };
        self.machine = self.database.run(install).await.map_err(write_error)?;
        self.published.send_replace(Arc::new(self.machine.state.clone()));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let sent = self.sent.as_ref().and_then(|(meta, _)| meta.last_log_id).map(|id| id.index);
        let read = move |db: &Db| match db.progress()? {
            Some(progress) if sent == Some(progress.saved) => Ok(None),
            _ => db.snapshot().map(Some),
        };
        let newer = self.database.run(read).await;
        if let Some(newer) = newer.map_err(storage_error(|e| StorageIOError::read_snapshot(None, e)))? {
            self.sent = newer;
        }
        Ok(self.sent.clone().map(|(meta, data)| Snapshot { meta, snapshot: Box::new(Cursor::new(data)) }))
    }
}

/// Builds a snapshot from a copy of the applied state.
pub(crate) struct SnapshotBuilder {
    database: DatabaseHandle,
    machine: AppliedState,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let meta = self.machine.snapshot_meta();
        let machine = self.machine.clone();
        self.database
            .run(move |db| db.keep_snapshot(machine))
            .await
            .map_err(storage_error(|e| StorageIOError::write_snapshot(None, e)))?;
        // openraft keeps only `meta`. It gets the bytes from `get_current_snapshot` when a follower needs them.
        Ok(Snapshot { meta, snapshot: Box::default() })
    }
}
