//! The table that holds the entries of the cluster's history, by their numbers. The rest of the cluster state is
//! written again and again; an entry is written once, so a command costs no more for a long history.

use blkrepl_cluster::codec;
use blkrepl_cluster::history::History;
use redb::{ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};

use super::db::DbError;

const HISTORY: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("history");

/// Brings the table up to date with `history`, and takes the entries out of `history`. The table must hold an earlier
/// state of the same history.
pub(super) fn move_entries(txn: &WriteTransaction, history: &mut History) -> Result<(), DbError> {
    if history.is_unused() {
        return Ok(());
    }
    let mut table = txn.open_table(HISTORY)?;
    let stored = table.last()?.map_or(0, |(number, _)| number.value());
    for (number, entry) in history.after(stored) {
        table.insert(number, codec::encode_as(codec::NAMED, entry)?.as_slice())?;
    }
    table.retain_in(..=history.dropped(), |_, _| false)?;
    history.set_entries(Vec::new());
    Ok(())
}

/// Gives `history`, as [`move_entries`] has left it, its entries back.
pub(super) fn load_entries(txn: &ReadTransaction, history: &mut History) -> Result<(), DbError> {
    if history.is_unused() {
        return Ok(());
    }
    let mut entries = Vec::new();
    for item in txn.open_table(HISTORY)?.iter()? {
        entries.push(codec::decode(item?.1.value())?);
    }
    history.set_entries(entries);
    Ok(())
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::history::{ENTRIES_MAX, Entry, EntryKind};
    use blkrepl_core::types::NodeId;

    use super::super::{AppliedState, create, open};
    use super::*;
    use crate::environment::System;

    #[test]
    fn the_entries_come_back_and_the_state_is_written_without_them() {
        let dir = tempfile::tempdir().unwrap();
        let env = System::new(crate::boot_time);
        create(&env, dir.path(), NodeId(1), None).unwrap();
        let mut machine = AppliedState::default();
        // The last step leaves nothing of what is stored, as a snapshot may.
        for more in [0, 1, 0, ENTRIES_MAX - 1, 3, ENTRIES_MAX + 7] {
            for time_ms in 0..more as u64 {
                let node = "n1".into();
                let text = format!("{more}");
                machine.state.history.push(Entry {
                    time_ms,
                    kind: EntryKind::Started,
                    node,
                    name: None,
                    text,
                });
            }
            open(&env, dir.path(), NodeId(1)).unwrap().db.set_machine(machine.clone()).unwrap();
            assert!(open(&env, dir.path(), NodeId(1)).unwrap().db.machine().unwrap() == machine, "{more}");
        }
        let db = redb::Database::create(dir.path().join("other")).unwrap();
        move_entries(&db.begin_write().unwrap(), &mut machine.state.history).unwrap();
        assert!(codec::encode(&machine).unwrap().len() < 1000);
    }
}
