//! openraft's state machine, implemented on the store. After each batch of entries, the cluster state is first written
//! to disk, and only then published to the rest of the node.

use std::io::{self, Cursor};
use std::sync::Arc;

use blkrepl_cluster::apply::apply_under;
use blkrepl_cluster::codec;
use blkrepl_cluster::state::ClusterState;
use blkrepl_core::types::LogIndex;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use tokio::sync::watch;

use super::failovers::Failovers;
use super::log::storage_error;
use super::{AppliedState, StoreHandle};
use crate::environment::Environment;
use crate::type_config::{
    Entry, LogId, Response, Snapshot, SnapshotMeta, StorageError, StoredMembership, TypeConfig, leadership_of,
};

/// The state machine that openraft drives.
pub(crate) struct StateMachine {
    env: Arc<dyn Environment>,
    store: StoreHandle,
    machine: AppliedState,
    published: watch::Sender<Arc<ClusterState>>,
}

impl StateMachine {
    /// Loads the persisted state. The receiver sees that state and every later state, once it is durable.
    pub(crate) async fn load(
        env: Arc<dyn Environment>,
        store: StoreHandle,
    ) -> io::Result<(Self, watch::Receiver<Arc<ClusterState>>)> {
        let machine = store.run(|db| db.machine()).await?;
        let (published, receiver) = watch::channel(Arc::new(machine.state.clone()));
        Ok((Self { env, store, machine, published }, receiver))
    }

    fn apply_entry(machine: &mut AppliedState, entry: Entry) -> Response {
        let index = LogIndex(entry.log_id.index);
        machine.last_applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => {
                machine.state.applied = index;
                Response::Nothing
            }
            EntryPayload::Membership(membership) => {
                machine.state.applied = index;
                machine.membership = StoredMembership::new(Some(entry.log_id), membership);
                Response::Nothing
            }
            EntryPayload::Normal(command) => {
                match apply_under(&mut machine.state, index, leadership_of(&entry.log_id), command) {
                    Some(applied) => Response::Applied(applied),
                    None => Response::Stale,
                }
            }
        }
    }
}

/// Applies entries to a stored state while openraft is not running, as a recovery does.
pub(crate) fn apply_offline(machine: &mut AppliedState, entries: Vec<Entry>) {
    for entry in entries {
        StateMachine::apply_entry(machine, entry);
    }
}

/// Decodes and checks the state in a snapshot.
///
/// # Errors
/// The bytes do not decode as a cluster state, or the state breaks its invariants.
pub(crate) fn decode_snapshot(data: &[u8]) -> io::Result<ClusterState> {
    let state: ClusterState = codec::decode(data).map_err(io::Error::other)?;
    state.check().map_err(io::Error::other)?;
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
            let failover = Failovers::meant_by(&entry, &next.state);
            responses.push(Self::apply_entry(&mut next, entry));
            if let Some(failover) = failover {
                self.store.failovers().count(failover, &next.state);
            }
            self.env.applied(&next.state);
        }
        let copy = next.clone();
        self.store
            .run(move |db| db.set_machine(copy))
            .await
            .map_err(storage_error(StorageIOError::write_state_machine))?;
        self.machine = next;
        self.published.send_replace(Arc::new(self.machine.state.clone()));
        Ok(responses)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { store: self.store.clone(), machine: self.machine.clone() }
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
        let state = decode_snapshot(&data).map_err(write_error)?;
        let machine =
            AppliedState { last_applied: meta.last_log_id, membership: meta.last_membership.clone(), state };
        let (copy, stored) = (machine.clone(), (meta.clone(), data));
        self.store.run(move |db| db.install(&copy, &stored)).await.map_err(write_error)?;
        self.machine = machine;
        self.published.send_replace(Arc::new(self.machine.state.clone()));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let stored = self
            .store
            .run(|db| db.snapshot())
            .await
            .map_err(storage_error(|e| StorageIOError::read_snapshot(None, e)))?;
        Ok(stored.map(|(meta, data)| Snapshot { meta, snapshot: Box::new(Cursor::new(data)) }))
    }
}

/// Builds a snapshot from a copy of the applied state.
pub(crate) struct SnapshotBuilder {
    store: StoreHandle,
    machine: AppliedState,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let machine = &self.machine;
        let data = codec::encode(&machine.state)
            .map_err(io::Error::other)
            .map_err(storage_error(StorageIOError::read_state_machine))?;
        let at = machine.last_applied.map_or_else(|| "none".into(), |id| id.to_string());
        let meta = SnapshotMeta {
            last_log_id: machine.last_applied,
            last_membership: machine.membership.clone(),
            // The last log id is enough as an id, because two snapshots at the same log position have the same bytes.
            snapshot_id: at,
        };
        let stored = (meta.clone(), data.clone());
        self.store
            .run(move |db| db.set_snapshot(&stored))
            .await
            .map_err(storage_error(|e| StorageIOError::write_snapshot(None, e)))?;
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(data)) })
    }
}
