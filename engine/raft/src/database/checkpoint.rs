//! How the applied state is kept durable.
//!
//! Below [`Level::MANY_VOLUMES`] the whole state is written after each batch of entries, as earlier releases expect.
//! From that level on, only the index of the last applied entry is. The state is written when the log is compacted, and
//! this *checkpoint* also serves as the Raft snapshot. Reading the state applies the log from the checkpoint up to that
//! index, so the log must always hold these entries.

use blkrepl_cluster::codec;
use blkrepl_cluster::level::Level;

use super::db::{AppliedState, Db, DbError, Progress};
use super::machine::apply_offline;
use crate::type_config::SnapshotMeta;

impl AppliedState {
    /// The description of a snapshot of this state.
    pub(super) fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: self.membership.clone(),
            // The last log id is enough as an id, because two snapshots at the same log position have the same bytes.
            snapshot_id: self.last_applied.map_or_else(|| "none".into(), |id| id.to_string()),
        }
    }
}

impl Db {
    /// The state that was last kept with [`Self::keep_applied`].
    pub(crate) fn machine(&self) -> Result<AppliedState, DbError> {
        let mut machine = self.saved_machine()?;
        if let Some(Progress { saved, applied }) = self.progress()? {
            let entries = self.entries(saved.saturating_add(1)..applied.max(saved).saturating_add(1))?;
            if machine.index() != saved || entries.len() as u64 != applied.saturating_sub(saved) {
                return Err(DbError::Value(format!("log entries from {saved} to {applied}")));
            }
            apply_offline(&mut machine, entries);
        }
        Ok(machine)
    }

    /// The index of the last entry that the state, as it was last written whole, has applied.
    pub(super) fn saved_index(&self) -> Result<u64, DbError> {
        self.progress()?.map_or_else(|| Ok(self.saved_machine()?.index()), |progress| Ok(progress.saved))
    }

    /// Makes it durable that the log is applied up to `machine`.
    pub(super) fn keep_applied(&self, machine: AppliedState) -> Result<(), DbError> {
        match self.progress()? {
            Some(progress) => self.set_progress(Progress { applied: machine.index(), ..progress }),
            None => self.set_machine(machine),
        }
    }

    /// Stores a snapshot of `machine`.
    pub(super) fn keep_snapshot(&self, machine: AppliedState) -> Result<(), DbError> {
        if machine.state.level < Level::MANY_VOLUMES {
            return self.set_snapshot(&(machine.snapshot_meta(), codec::encode(&machine.state)?));
        }
        // A snapshot from the leader may have overtaken this one.
        if self.progress()?.is_some_and(|progress| progress.saved > machine.index()) {
            return Ok(());
        }
        self.install(machine, None)
    }

    /// The newest snapshot.
    pub(super) fn snapshot(&self) -> Result<Option<(SnapshotMeta, Vec<u8>)>, DbError> {
        match self.saved_snapshot()? {
            None if self.progress()?.is_some() => {
                let machine = self.saved_machine()?;
                Ok(Some((machine.snapshot_meta(), codec::encode_state(&machine.state)?)))
            }
            saved => Ok(saved),
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::command::{ClusterOp, Command, RequestId};
    use blkrepl_cluster::fixture::{Cluster, VOL, member};
    use blkrepl_core::types::{LogIndex, NodeId};
    use openraft::{CommittedLeaderId, EntryPayload};

    use super::super::{create, open};
    use super::*;
    use crate::environment::System;
    use crate::type_config::{Entry, LogId};

    struct Rig {
        dir: tempfile::TempDir,
        machine: AppliedState,
    }

    fn id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(1, 1), index)
    }

    impl Rig {
        fn new(level: Level) -> Self {
            let mut c = Cluster::pair();
            c.must(ClusterOp::RaiseLevel(level));
            c.state.applied = LogIndex(10);
            let machine =
                AppliedState { last_applied: Some(id(10)), state: c.state, ..AppliedState::default() };
            let rig = Self { dir: tempfile::tempdir().unwrap(), machine };
            create(&System::new(crate::boot_time), rig.dir.path(), NodeId(1), None).unwrap();
            rig.db().keep_applied(rig.machine.clone()).unwrap();
            rig
        }

        /// Opens the database again, as after a restart.
        fn db(&self) -> Db {
            open(&System::new(crate::boot_time), self.dir.path(), NodeId(1)).unwrap().db
        }

        /// Appends a rename to the log.
        fn append(&self, db: &Db) -> Entry {
            let number = self.machine.index() + 1;
            let by = member(1, 1);
            let from = self.machine.state.volumes[&VOL].name.clone();
            let op = ClusterOp::RenameVolume { volume: VOL, from, to: format!("v{number}") };
            let request = RequestId { node: by.node, incarnation: by.incarnation, volume: None, number };
            let command = Command::new(request, op).timed(Level::NEWEST, number);
            let entry = Entry { log_id: id(number), payload: EntryPayload::Normal(command) };
            db.append(&[(number, codec::encode(&entry).unwrap())]).unwrap();
            entry
        }

        fn apply(&mut self, count: usize) {
            let db = self.db();
            for _ in 0..count {
                let entry = self.append(&db);
                apply_offline(&mut self.machine, vec![entry]);
                db.keep_applied(self.machine.clone()).unwrap();
            }
        }
    }

    #[test]
    fn a_command_writes_the_state_only_where_an_earlier_release_may_read_it() {
        for (level, saved) in [(Level::SENTRIES, 13), (Level::MANY_VOLUMES, 10)] {
            let mut rig = Rig::new(level);
            rig.apply(3);
            rig.append(&rig.db());
            let db = rig.db();
            assert_eq!(db.saved_machine().unwrap().index(), saved);
            assert_eq!(db.machine().unwrap(), rig.machine, "the last entry may not be committed");
        }
    }

    #[test]
    fn a_snapshot_of_an_earlier_state_loses_no_later_entry() {
        let mut rig = Rig::new(Level::MANY_VOLUMES);
        rig.apply(1);
        let overtaken = rig.machine.clone();
        rig.apply(2);
        let earlier = rig.machine.clone();
        rig.apply(2);
        let db = rig.db();
        db.keep_snapshot(earlier.clone()).unwrap();
        db.keep_snapshot(overtaken).unwrap();
        db.purge(&id(13)).unwrap();
        assert_eq!(db.machine().unwrap(), rig.machine);
        let (meta, data) = db.snapshot().unwrap().unwrap();
        assert_eq!((meta, codec::decode_state(&data)), (earlier.snapshot_meta(), Ok(earlier.state)));
    }

    #[test]
    fn r13_a_log_that_lacks_applied_entries_is_refused() {
        let mut rig = Rig::new(Level::MANY_VOLUMES);
        rig.apply(3);
        let db = rig.db();
        db.truncate(13).unwrap();
        assert!(matches!(db.machine(), Err(DbError::Value(_))));
    }
}
