//! Tests of the database: openraft's storage suite, a disk that fails at each write in turn, and missing, foreign and
//! rolled back files.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex};
use std::{fs, io};

use blkrepl_cluster::state::{ClusterState, DatabaseId};
use blkrepl_core::types::{ClusterId, LogIndex, Nanos, NodeId};
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::testing::{StoreBuilder, Suite};
use proptest::prelude::*;
use redb::{BackendError, StorageBackend};

use super::*;
use crate::environment::{BoxFuture, ControlListener, DatabaseFile, Stream, System};
use crate::error::ControlError;
use crate::type_config::{Entry, LogId, StorageError, TypeConfig, Vote};

fn system() -> System {
    System::new(crate::boot_time)
}

fn create(dir: &Path, me: NodeId) -> Result<DatabaseId, ControlError> {
    super::create(&system(), dir, me, None)
}

fn open(dir: &Path, me: NodeId) -> Result<OpenDatabase, ControlError> {
    super::open(&system(), dir, me)
}

fn database_path(dir: &Path) -> PathBuf {
    super::database_path(&system(), dir)
}

fn boot_path(dir: &Path) -> PathBuf {
    system().database_dir(dir).path(boot::FILE)
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(openraft::CommittedLeaderId::new(term, 1), index)
}

fn entry(term: u64, index: u64) -> (u64, Vec<u8>) {
    let entry = Entry::new_blank(log_id(term, index));
    (index, blkrepl_cluster::codec::encode(&entry).unwrap())
}

/// openraft's suite purges entries that it has never applied, so this log takes all entries for applied.
fn log_of_suite(database: DatabaseHandle) -> LogStorage {
    let state = ClusterState { applied: LogIndex(u64::MAX), ..ClusterState::default() };
    LogStorage { database, state: tokio::sync::watch::channel(Arc::new(state)).1 }
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStorage, StateMachine, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStorage, StateMachine), StorageError> {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), NodeId(1)).unwrap();
        let opened = open(dir.path(), NodeId(1)).unwrap();
        let (handle, _) = DatabaseHandle::start(&system(), opened.db).unwrap();
        let (machine, _) = StateMachine::load(Arc::new(system()), handle.clone()).await.unwrap();
        Ok((dir, log_of_suite(handle), machine))
    }
}

#[test]
fn the_database_passes_openrafts_suite() {
    Suite::test_all(Builder).unwrap();
}

/// Builds a database on the simulated `Disk`, with its worker as a task instead of a thread, as the simulator runs it.
struct OnDisk;

impl StoreBuilder<TypeConfig, LogStorage, StateMachine, ()> for OnDisk {
    async fn build(&self) -> Result<((), LogStorage, StateMachine), StorageError> {
        let identity = DatabaseIdentity { database: DatabaseId(1), node: NodeId(1) };
        let backend = FaultBackend::default();
        drop(Db::create_on(backend.clone(), identity).unwrap());
        // Lose all unsynced writes. The new database must survive that.
        backend.0.lock().unwrap().crash(|_| false);
        let (handle, _) = DatabaseHandle::start(&TaskEnv::default(), Db::open_on(backend).unwrap()).unwrap();
        let (machine, _) = StateMachine::load(Arc::new(TaskEnv::default()), handle.clone()).await.unwrap();
        Ok(((), log_of_suite(handle), machine))
    }
}

/// The real operating system, except that the database's worker runs as a task. With `full`, replacing a file fails
/// with ENOSPC.
#[derive(Default)]
struct TaskEnv {
    full: bool,
}

impl Environment for TaskEnv {
    fn now(&self) -> Nanos {
        system().now()
    }

    fn random(&self) -> io::Result<u128> {
        system().random()
    }

    fn connect(&self, node: NodeId, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        system().connect(node, addr)
    }

    fn listen(&self, addr: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn ControlListener>>> {
        system().listen(addr)
    }

    fn database_dir(&self, dir: &Path) -> Box<dyn DatabaseDir> {
        let dir = system().database_dir(dir);
        if self.full { Box::new(Filling { dir, left: 0.into() }) } else { dir }
    }

    fn start_database(&self, worker: DatabaseWorker) -> io::Result<()> {
        tokio::spawn(worker.run(|_| tokio::task::yield_now()));
        Ok(())
    }
}

#[test]
fn the_database_passes_openrafts_suite_on_a_disk_with_a_cache_and_as_a_task() {
    Suite::test_all(OnDisk).unwrap();
}

/// A simulated disk with a volatile cache: its durable content, and the writes since the last sync, in order.
#[derive(Debug, Default)]
struct Disk {
    durable: Vec<u8>,
    volatile: Vec<u8>,
    unsynced: Vec<(u64, Vec<u8>)>,
    /// Operations left until everything fails; `None` never fails.
    left: Option<u64>,
    ops: u64,
}

impl Disk {
    fn step(&mut self) -> io::Result<()> {
        self.ops += 1;
        match &mut self.left {
            Some(0) => Err(io::Error::other("the disk failed")),
            Some(n) => {
                *n -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Simulates a power loss. Of the unsynced writes, only those survive whose position `keep` accepts.
    fn crash(&mut self, keep: impl Fn(usize) -> bool) {
        for (i, (offset, data)) in std::mem::take(&mut self.unsynced).into_iter().enumerate() {
            if keep(i) {
                let end = offset as usize + data.len();
                if self.durable.len() < end {
                    self.durable.resize(end, 0);
                }
                self.durable[offset as usize..end].copy_from_slice(&data);
            }
        }
        self.volatile = self.durable.clone();
        self.left = None;
    }
}

#[derive(Clone, Debug, Default)]
struct FaultBackend(Arc<Mutex<Disk>>);

impl StorageBackend for FaultBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().unwrap().volatile.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let disk = self.0.lock().unwrap();
        let end = offset as usize + out.len();
        let Some(data) = disk.volatile.get(offset as usize..end) else {
            return Err(io::Error::from(ErrorKind::UnexpectedEof).into());
        };
        out.copy_from_slice(data);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut disk = self.0.lock().unwrap();
        disk.step()?;
        disk.volatile.resize(len as usize, 0);
        // A file's length is taken to be durable at once; its content is not.
        disk.durable.resize(len as usize, 0);
        disk.unsynced.retain(|(offset, data)| offset + data.len() as u64 <= len);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut disk = self.0.lock().unwrap();
        disk.step()?;
        disk.durable = disk.volatile.clone();
        disk.unsynced.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut disk = self.0.lock().unwrap();
        let failed = disk.step();
        // A write that fails is torn: the first half of its bytes is written.
        let data = if failed.is_err() { &data[..data.len() / 2] } else { data };
        let end = offset as usize + data.len();
        if disk.volatile.len() < end {
            disk.volatile.resize(end, 0);
        }
        disk.volatile[offset as usize..end].copy_from_slice(data);
        disk.unsynced.push((offset, data.to_vec()));
        Ok(failed?)
    }

    fn try_lock_range(&self, _: std::ops::Bound<u64>, _: std::ops::Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }

    fn unlock_range(&self, _: std::ops::Bound<u64>, _: std::ops::Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }
}

/// The writes that the database has acknowledged, and the one operation whose outcome is unknown.
#[derive(Debug, Default)]
struct Promised {
    vote: Option<Vote>,
    entries: BTreeMap<u64, u64>,
    applied: LogIndex,
    /// The operation that failed.
    doubt: Option<usize>,
}

/// Runs `steps` steps of a fixed sequence of database operations, and stops at the first failure.
fn script(db: &Db, steps: u64) -> Promised {
    let mut p = Promised::default();
    let mut machine = AppliedState::default();
    for i in 0..steps {
        let term = 1 + i / 8;
        let done = match i % 4 {
            0 => {
                let vote = Vote::new(term, i);
                db.set_vote(&vote).map(|()| p.vote = Some(vote))
            }
            1 | 2 => {
                let next = p.entries.last_key_value().map_or(1, |(index, _)| index + 1);
                let batch: Vec<_> = (next..next + 3).map(|index| entry(term, index)).collect();
                db.append(&batch).map(|()| p.entries.extend((next..next + 3).map(|index| (index, term))))
            }
            _ if i == 11 => {
                let last = *p.entries.last_key_value().unwrap().0;
                db.truncate(last).map(|()| {
                    p.entries.remove(&last);
                })
            }
            _ => {
                machine.state.applied = LogIndex(i);
                db.set_machine(machine.clone()).map(|()| p.applied = LogIndex(i))
            }
        };
        if done.is_err() {
            p.doubt = Some(i as usize);
            return p;
        }
    }
    p
}

/// The log: the term of each entry.
fn terms(db: &Db) -> BTreeMap<u64, u64> {
    db.entries(..).unwrap().iter().map(|e| (e.log_id.index, e.log_id.leader_id.term)).collect()
}

fn check(p: &Promised, db: &Db, context: &str) {
    // The failed operation may have taken effect, but only completely.
    let doubt = p.doubt.map(|i| i % 4);
    let vote = db.vote().unwrap();
    assert!(vote == p.vote || (doubt == Some(0) && vote > p.vote), "{context}: vote {vote:?}, {p:?}");
    let entries = terms(db);
    let mut promised = p.entries.clone();
    let same = match (doubt, p.doubt) {
        (Some(1 | 2), _) => {
            let extra = entries.len() - promised.len().min(entries.len());
            (extra == 0 || extra == 3) && promised.iter().all(|(i, t)| entries.get(i) == Some(t))
        }
        (_, Some(11)) if entries.len() + 1 == promised.len() => {
            promised.pop_last();
            promised == entries
        }
        _ => promised == entries,
    };
    assert!(same, "{context}: {entries:?}, {p:?}");
    let applied = db.machine().unwrap().state.applied;
    assert!(applied == p.applied || (doubt == Some(3) && applied > p.applied), "{context}: {applied}");
}

/// Every flush delays an election on a slow disk, so recording the winner must not cost one.
#[test]
fn that_a_leader_won_costs_no_flush_and_is_durable_with_its_first_entry() {
    let identity = DatabaseIdentity { database: DatabaseId(1), node: NodeId(1) };
    let backend = FaultBackend::default();
    let db = Db::create_on(backend.clone(), identity).unwrap();
    db.set_vote(&Vote::new(3, 2)).unwrap();
    let before = db.flushes();
    db.set_vote(&Vote::new_committed(3, 2)).unwrap();
    assert_eq!((db.flushes(), db.vote().unwrap()), (before, Some(Vote::new_committed(3, 2))));
    let reopened = |db: Db| {
        // Skip redb's clean shutdown, as a crash would.
        std::mem::forget(db);
        backend.0.lock().unwrap().crash(|_| false);
        Db::open_on(backend.clone()).unwrap()
    };
    let db = reopened(db);
    assert_eq!(db.vote().unwrap(), Some(Vote::new(3, 2)), "the vote itself is never lost");
    db.set_vote(&Vote::new_committed(3, 2)).unwrap();
    db.append(&[entry(3, 1)]).unwrap();
    assert_eq!(reopened(db).vote().unwrap(), Some(Vote::new_committed(3, 2)));
}

#[test]
fn r13_a_database_whose_disk_fails_at_any_write_never_loses_what_it_acknowledged() {
    let identity = DatabaseIdentity { database: DatabaseId(1), node: NodeId(1) };
    let fresh = FaultBackend::default();
    drop(Db::create_on(fresh.clone(), identity).unwrap());
    let base = fresh.0.lock().unwrap().volatile.clone();
    let run = |left: Option<u64>| {
        let disk = Disk { durable: base.clone(), volatile: base.clone(), ..Disk::default() };
        let backend = FaultBackend(Arc::new(Mutex::new(disk)));
        let db = Db::open_on(backend.clone()).unwrap();
        backend.0.lock().unwrap().ops = 0;
        backend.0.lock().unwrap().left = left;
        let promised = script(&db, 24);
        let ops = backend.0.lock().unwrap().ops;
        // Skip redb's clean shutdown, as a crash would.
        std::mem::forget(db);
        (backend, promised, ops)
    };
    let (_, whole, ops) = run(None);
    assert!(whole.doubt.is_none() && ops > 50, "{ops} operations");
    for n in 0..ops {
        for (name, keep) in [
            ("nothing", (|_| false) as fn(usize) -> bool),
            ("everything", |_| true),
            ("odd writes", |i| i % 2 == 1),
            ("even writes", |i| i % 2 == 0),
        ] {
            let (backend, promised, _) = run(Some(n));
            assert!(promised.doubt.is_some());
            backend.0.lock().unwrap().crash(keep);
            let db = Db::open_on(backend).unwrap_or_else(|e| panic!("failure {n}, kept {name}: {e}"));
            check(&promised, &db, &format!("failure {n}, kept {name}"));
        }
    }
}

/// Copies of `image`, each with silent damage to one page or to one bit of the header.
fn damages(image: &[u8]) -> Vec<(String, Vec<u8>)> {
    const PAGE: usize = 4096;
    const HEADER: usize = 320;
    let changed = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut image = image.to_vec();
        change(&mut image);
        image
    };
    let mut out = Vec::new();
    for page in (0..image.len()).step_by(PAGE).filter(|at| image[*at..at + PAGE].iter().any(|b| *b != 0)) {
        out.push((format!("page at {page} is zero"), changed(&|i| i[page..page + PAGE].fill(0))));
        out.push((format!("page at {page} has a changed byte"), changed(&|i| i[page + 40] ^= 0x10)));
        let half = page + PAGE / 2;
        out.push((
            format!("half the page at {page} is noise"),
            changed(&|i| i[half..page + PAGE].fill(0xa5)),
        ));
    }
    for bit in 0..HEADER * 8 {
        out.push((format!("bit {bit} of the header is flipped"), changed(&|i| i[bit / 8] ^= 1 << (bit % 8))));
    }
    out
}

/// redb falls back to its previous commit when the newest is damaged. That must not lose an acknowledged write.
#[test]
fn r13_a_database_with_one_damaged_page_is_refused_or_holds_all_that_was_acknowledged() {
    let identity = DatabaseIdentity { database: DatabaseId(1), node: NodeId(1) };
    let mut refused = 0;
    let mut whole = 0;
    // The cases differ in the last write (vote, entries or applied state), and in whether the process crashed or
    // stopped.
    for (steps, clean) in [(21, false), (22, false), (24, false), (22, true)] {
        let backend = FaultBackend::default();
        let db = Db::create_on(backend.clone(), identity).unwrap();
        let promised = script(&db, steps);
        assert!(promised.doubt.is_none());
        if clean {
            drop(db)
        } else {
            std::mem::forget(db)
        }
        let image = backend.0.lock().unwrap().durable.clone();
        for (what, image) in damages(&image) {
            let disk = Disk { durable: image.clone(), volatile: image, ..Disk::default() };
            let Ok(db) = Db::open_on(FaultBackend(Arc::new(Mutex::new(disk)))) else {
                refused += 1;
                continue;
            };
            let found = (db.vote().unwrap(), terms(&db), db.boot().unwrap());
            assert_eq!(found, (promised.vote, promised.entries.clone(), 0), "after {steps} steps, {what}");
            // The applied state may lack its last write, which is harmless because it follows from the log.
            let applied = db.machine().unwrap().state.applied;
            assert!(applied.0 + 4 >= promised.applied.0, "after {steps} steps, {what}: {applied}");
            whole += 1;
        }
    }
    assert!(refused > 100 && whole > 100, "{refused} refused, {whole} whole");
}

#[test]
fn r13_a_database_is_never_created_by_opening_nor_over_another() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(open(dir.path(), NodeId(1)), Err(ControlError::Missing(_))));
    assert!(!database_path(dir.path()).exists());
    let id = create(dir.path(), NodeId(1)).unwrap();
    assert!(matches!(create(dir.path(), NodeId(1)), Err(ControlError::Exists(_))));
    assert!(matches!(open(dir.path(), NodeId(2)), Err(ControlError::OtherNode { .. })));
    let opened = open(dir.path(), NodeId(1)).unwrap();
    assert_eq!((opened.identity.database, opened.incarnation.boot, opened.cluster), (id, 1, None));
    assert!(matches!(open(dir.path(), NodeId(1)), Err(ControlError::InUse(_))));
    opened.db.adopt_cluster(ClusterId(5)).unwrap();
    opened.db.adopt_cluster(ClusterId(6)).unwrap_err();
    drop(opened);
    let again = open(dir.path(), NodeId(1)).unwrap();
    assert_eq!((again.incarnation.boot, again.cluster), (2, Some(ClusterId(5))));
}

#[test]
fn r13_what_stands_in_the_way_of_a_creation_is_named_and_one_that_was_cut_short_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), NodeId(1)).unwrap();
    let path = database_path(dir.path());
    let Err(ControlError::Exists(named)) = create(dir.path(), NodeId(1)) else { panic!("created twice") };
    assert_eq!(named, path);
    // An interrupted creation: the boot file exists and counts no start, and the database is missing.
    fs::remove_file(&path).unwrap();
    create(dir.path(), NodeId(1)).unwrap();
    drop(open(dir.path(), NodeId(1)).unwrap());
    // The database is lost after the node has run, so the node may have voted.
    fs::remove_file(&path).unwrap();
    let Err(ControlError::Exists(named)) = create(dir.path(), NodeId(1)) else { panic!("made anew") };
    assert_eq!(named, boot_path(dir.path()));
}

#[test]
fn r19_a_recovery_that_dies_before_the_boot_file_is_written_is_whole() {
    let dir = tempfile::tempdir().unwrap();
    let old = create(dir.path(), NodeId(1)).unwrap();
    drop(open(dir.path(), NodeId(1)).unwrap());
    let before = fs::read(boot_path(dir.path())).unwrap();
    let new = DatabaseId(old.0 ^ 1);
    let cluster = ClusterId(9);
    let (db, _, boot) = open_uncounted(&system(), dir.path(), NodeId(1)).unwrap();
    let files = system().database_dir(dir.path());
    restart_as(files.as_ref(), &db, boot, new, &AppliedState::default(), cluster, &Vote::new(3, 1)).unwrap();
    drop(db);
    fs::write(boot_path(dir.path()), before).unwrap();
    drop(open_uncounted(&system(), dir.path(), NodeId(1)).unwrap());
    let opened = open(dir.path(), NodeId(1)).unwrap();
    assert_eq!((opened.identity.database, opened.cluster), (new, Some(cluster)));
    assert_eq!(
        (opened.incarnation.boot, boot::read(system().database_dir(dir.path()).as_ref()).unwrap()),
        (2, (new, 2))
    );
    assert_eq!(opened.db.vote().unwrap(), Some(Vote::new(3, 1)));
    // The boot file of an unrelated database is still refused.
    drop(opened);
    let other = tempfile::tempdir().unwrap();
    create(other.path(), NodeId(1)).unwrap();
    fs::copy(boot_path(other.path()), boot_path(dir.path())).unwrap();
    assert!(matches!(open(dir.path(), NodeId(1)), Err(ControlError::Damaged { .. })));
}

/// A directory in which `replace` succeeds `left` more times, and then fails with ENOSPC.
struct Filling {
    dir: Box<dyn DatabaseDir>,
    left: std::cell::Cell<u32>,
}

impl DatabaseDir for Filling {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path(name)
    }
    fn create_dir(&self) -> io::Result<()> {
        self.dir.create_dir()
    }
    fn exists(&self, name: &str) -> bool {
        self.dir.exists(name)
    }
    fn len(&self, name: &str) -> io::Result<u64> {
        self.dir.len(name)
    }
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        self.dir.read(name)
    }
    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let left = self.left.get().checked_sub(1).ok_or(ErrorKind::StorageFull)?;
        self.left.set(left);
        self.dir.replace(name, bytes)
    }
    fn create(&self, name: &str) -> io::Result<DatabaseFile> {
        self.dir.create(name)
    }
    fn open(&self, name: &str) -> io::Result<DatabaseFile> {
        self.dir.open(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.dir.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.dir.remove(name)
    }
}

#[test]
fn r19_recoveries_that_die_before_the_boot_file_is_written_leave_a_database_that_opens() {
    for room in [0, 1] {
        let dir = tempfile::tempdir().unwrap();
        let old = create(dir.path(), NodeId(1)).unwrap();
        drop(open(dir.path(), NodeId(1)).unwrap());
        for attempt in 1..=3 {
            let (db, _, boot) = open_uncounted(&system(), dir.path(), NodeId(1)).unwrap();
            let full = Filling { dir: system().database_dir(dir.path()), left: room.into() };
            let new = DatabaseId(old.0 ^ attempt);
            let cluster = ClusterId(attempt);
            let tried =
                restart_as(&full, &db, boot, new, &AppliedState::default(), cluster, &Vote::new(3, 1));
            assert!(matches!(tried, Err(ControlError::Io { .. })), "{tried:?}");
        }
        let opened = open(dir.path(), NodeId(1)).unwrap();
        // If not even the first write of the boot file succeeded, the recovery changed nothing.
        assert_eq!(opened.cluster, (room > 0).then_some(ClusterId(3)));
    }
}

/// Data files beside the database may fill the disk, so the database preallocates its space.
#[test]
fn a_database_has_room_of_its_own_and_opens_on_a_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let room = || fs::metadata(database_path(dir.path())).unwrap().blocks() * 512;
    create(dir.path(), NodeId(1)).unwrap();
    assert!(room() >= backend::ROOM, "{}", room());
    let full = TaskEnv { full: true };
    for boot in 1..4 {
        let opened = super::open(&full, dir.path(), NodeId(1)).unwrap();
        assert_eq!(opened.incarnation.boot, boot);
        opened.db.set_vote(&Vote::new(boot, 1)).unwrap();
        assert!(room() >= backend::ROOM, "{}", room());
    }
    // Once the disk has room again, the boot file catches up with the starts that it missed.
    drop(open(dir.path(), NodeId(1)).unwrap());
    assert_eq!(boot::read(system().database_dir(dir.path()).as_ref()).unwrap().1, 4);
}

#[test]
fn a_full_disk_is_not_taken_for_damage() {
    let path = Path::new("/d/control.redb");
    let of = |kind: ErrorKind| DbError::Redb(redb::Error::Io(kind.into())).at(path);
    assert!(matches!(of(ErrorKind::StorageFull), ControlError::Io { .. }));
    assert!(matches!(of(ErrorKind::UnexpectedEof), ControlError::Damaged { .. }));
    assert!(of(ErrorKind::StorageFull).to_string().contains("control.redb"));
}

#[test]
fn r13_a_database_that_was_rolled_back_damaged_or_mixed_up_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), NodeId(1)).unwrap();
    let path = database_path(dir.path());
    drop(open(dir.path(), NodeId(1)).unwrap());
    let backup = fs::read(&path).unwrap();
    drop(open(dir.path(), NodeId(1)).unwrap());
    let current = fs::read(&path).unwrap();
    fs::write(&path, &backup).unwrap();
    assert!(matches!(
        open(dir.path(), NodeId(1)),
        Err(ControlError::RolledBack { database: 1, file: 2, .. })
    ));
    fs::write(&path, b"").unwrap();
    assert!(matches!(open(dir.path(), NodeId(1)), Err(ControlError::Damaged { .. })));
    fs::write(&path, vec![0x55; current.len()]).unwrap();
    assert!(matches!(open(dir.path(), NodeId(1)), Err(ControlError::Damaged { .. })));
    fs::write(&path, &current).unwrap();
    drop(open(dir.path(), NodeId(1)).unwrap());
    // The database is also refused with the boot file of another database, and without a boot file.
    let other = tempfile::tempdir().unwrap();
    create(other.path(), NodeId(1)).unwrap();
    fs::copy(boot_path(other.path()), boot_path(dir.path())).unwrap();
    assert!(matches!(open(dir.path(), NodeId(1)), Err(ControlError::Damaged { .. })));
    fs::remove_file(boot_path(dir.path())).unwrap();
    assert!(matches!(open(dir.path(), NodeId(1)), Err(ControlError::Damaged { .. })));
}

#[tokio::test]
async fn a_checkpoint_is_read_once_for_all_followers() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), NodeId(1)).unwrap();
    let (database, _) = DatabaseHandle::start(&system(), open(dir.path(), NodeId(1)).unwrap().db).unwrap();
    let (mut machine, _) = StateMachine::load(Arc::new(system()), database.clone()).await.unwrap();
    // No real checkpoint changes at its index, so the lease shows which one was read.
    let mut sent_lease = async |index, seconds| {
        let lease = std::time::Duration::from_secs(seconds);
        let level = blkrepl_cluster::Level::NEWEST;
        let state = ClusterState { applied: LogIndex(index), level, lease, ..ClusterState::default() };
        let saved = AppliedState { last_applied: Some(log_id(1, index)), state, ..AppliedState::default() };
        database.run(move |db| db.keep_snapshot(saved)).await.unwrap();
        let sent = machine.get_current_snapshot().await.unwrap().unwrap().snapshot.into_inner();
        blkrepl_cluster::codec::decode_state::<ClusterState>(&sent).unwrap().lease.as_secs()
    };
    assert_eq!([sent_lease(50, 2).await, sent_lease(50, 3).await, sent_lease(60, 4).await], [2, 2, 4]);
}

#[tokio::test]
async fn r13_the_log_is_dropped_only_after_the_leaders_snapshot_is_stored() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), NodeId(1)).unwrap();
    let (database, _) = DatabaseHandle::start(&system(), open(dir.path(), NodeId(1)).unwrap().db).unwrap();
    let (mut machine, state) = StateMachine::load(Arc::new(system()), database.clone()).await.unwrap();
    let purge = |index| {
        let mut log = LogStorage { database: database.clone(), state: state.clone() };
        tokio::spawn(async move { log.purge(log_id(1, index)).await.is_ok() })
    };
    let purged = async || {
        tokio::task::yield_now().await;
        database.run(|db| db.purged()).await.unwrap()
    };

    let purging = purge(50);
    assert_eq!(purged().await, None);
    let state = ClusterState { applied: LogIndex(50), ..ClusterState::default() };
    let leaders = AppliedState { last_applied: Some(log_id(1, 50)), state, ..AppliedState::default() };
    let bytes = blkrepl_cluster::codec::encode_state(&leaders.state).unwrap();
    machine.install_snapshot(&leaders.snapshot_meta(), Box::new(io::Cursor::new(bytes))).await.unwrap();
    assert!(purging.await.unwrap());
    assert_eq!(purged().await, Some(log_id(1, 50)));

    // openraft drops the state machine when an installation fails.
    let purging = purge(90);
    drop(machine);
    assert!(!purging.await.unwrap());
    assert_eq!(purged().await, Some(log_id(1, 50)));
}

#[test]
fn r13_a_database_with_neither_the_log_nor_its_snapshot_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), NodeId(1)).unwrap();
    open(dir.path(), NodeId(1)).unwrap().db.purge(&log_id(1, 50)).unwrap();
    assert!(matches!(open(dir.path(), NodeId(1)), Err(ControlError::Damaged { .. })));
}

/// An operation on the Raft log, or a power loss that drops some of the unsynced writes.
#[derive(Clone, Debug)]
enum LogStep {
    Append(u64, u64),
    Truncate(u64),
    Purge(u64),
    Crash(u8),
}

fn log_step() -> impl Strategy<Value = LogStep> {
    prop_oneof![
        4 => (1u64..4, 1u64..6).prop_map(|(term, count)| LogStep::Append(term, count)),
        2 => (1u64..12).prop_map(LogStep::Truncate),
        2 => (0u64..4).prop_map(LogStep::Purge),
        1 => any::<u8>().prop_map(LogStep::Crash),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    /// The model of the log is a map from index to term, and the last index that was purged.
    #[test]
    fn the_log_is_a_map_that_outlives_power_loss(
        steps in proptest::collection::vec(log_step(), 1..25), range in (0u64..30, 0u64..30),
    ) {
        let identity = DatabaseIdentity { database: DatabaseId(1), node: NodeId(1) };
        let backend = FaultBackend::default();
        let mut db = Db::create_on(backend.clone(), identity).unwrap();
        let mut model = BTreeMap::new();
        let mut purged = None;
        let mut next = 1;
        for step in steps {
            match step {
                LogStep::Append(term, count) => {
                    let batch: Vec<_> = (next..next + count).map(|index| entry(term, index)).collect();
                    db.append(&batch).unwrap();
                    model.extend((next..next + count).map(|index| (index, term)));
                    next += count;
                }
                LogStep::Truncate(back) => {
                    // Raft never truncates what it has purged.
                    next = next.saturating_sub(back).max(purged.map_or(1, |id: LogId| id.index + 1));
                    db.truncate(next).unwrap();
                    model.retain(|index, _| *index < next);
                }
                LogStep::Purge(at) => if let Some((index, term)) = model.iter().nth(at as usize) {
                    let id = log_id(*term, *index);
                    db.purge(&id).unwrap();
                    purged = Some(id);
                    model.retain(|index, _| *index > id.index);
                },
                LogStep::Crash(keep) => {
                    std::mem::forget(db);
                    backend.0.lock().unwrap().crash(|at| keep & (1 << (at % 8)) != 0);
                    db = Db::open_on(backend.clone()).unwrap();
                }
            }
            let found = |entries: Vec<Entry>| -> BTreeMap<u64, u64> {
                entries.iter().map(|e| (e.log_id.index, e.log_id.leader_id.term)).collect()
            };
            prop_assert_eq!(found(db.entries(..).unwrap()), model.clone());
            let from = range.0.min(range.1);
            let to = range.0.max(range.1);
            let part: BTreeMap<u64, u64> = model.range(from..to).map(|(i, t)| (*i, *t)).collect();
            prop_assert_eq!(found(db.entries(from..to).unwrap()), part);
            let last = model.last_key_value().map(|(index, term)| log_id(*term, *index));
            prop_assert_eq!((db.last_entry().unwrap(), db.purged().unwrap()), (last, purged));
        }
    }
}
