//! PostgreSQL under pgbench, with its tables on one volume and its log on another. Both get a snapshot every few
//! seconds, while nodes are killed, resynced and replaced, primaries move, and all nodes die at once. PostgreSQL must
//! start from a copy of every snapshot, and no snapshot may ever change.
//!
//! nbdfuse does not follow a primary, so each fault is also a crash of the database, which is then started again.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_nbd::Request;
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::depth;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::mount::SmallDisk;
use blkrepl_tests::pgbench::{self, Shop, start_server, transactions};
use blkrepl_tests::proc::{self, Proc, run_ok};
use blkrepl_tests::report::{human, measured, skipped, step};
use blkrepl_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;

use super::{LIMIT, WITNESS, command, found, move_to, must, reader, served};

const NAME: &str = "snapshots_of_postgresql";
const VOLUMES: [&str; 2] = ["db", "wal"];
/// The transactions of pgbench before each snapshot. It runs 100 a second.
const TRANSACTIONS: u64 = 50;

/// A snapshot of both volumes.
struct Taken {
    name: String,
    hashes: [blake3::Hash; 2],
    /// The transactions that were committed before the snapshot was asked for.
    committed: u64,
}

struct Scene<'a> {
    fleet: &'a mut Fleet,
    dir: PathBuf,
    /// The two data nodes.
    nodes: [String; 2],
    load: Option<Shop>,
    taken: Vec<Taken>,
    named: u64,
    began: Instant,
}

/// A hash of an export's content, which does not depend on whether zeroes are stored as holes.
fn hash(address: &str) -> Result<blake3::Hash> {
    let mut client = reader(address, None)?;
    let mut hasher = blake3::Hasher::new();
    let mut at = 0;
    while at < client.size() {
        for run in client.block_status(at)? {
            let end = at + run.len;
            if !run.zero {
                for offset in (at..end).step_by(1 << 20) {
                    let data =
                        client.call(Request::Read { offset, len: (end - offset).min(1 << 20) as u32 })?;
                    for (n, block) in data.chunks(4096).enumerate().filter(|(_, block)| **block != [0; 4096])
                    {
                        hasher.update(&(offset / 4096 + n as u64).to_be_bytes()).update(block);
                    }
                }
            }
            at = end;
        }
    }
    Ok(hasher.update(&at.to_be_bytes()).finalize())
}

impl Scene<'_> {
    fn step(&self, what: &str) {
        step(NAME, &format!("after {}: {what}", human(self.began.elapsed())));
    }

    fn addresses(&self) -> Result<[String; 2]> {
        Ok([served(self.fleet, "db")?, served(self.fleet, "wal")?])
    }

    fn create_database(&mut self) -> Result<()> {
        self.load = Some(Shop::create(&self.dir, self.addresses()?, 1)?.loaded()?);
        Ok(())
    }

    fn restart_database(&mut self) -> Result<()> {
        self.load = None;
        self.load = Some(Shop::start(&self.dir, self.addresses()?)?.loaded()?);
        Ok(())
    }

    /// Waits for further transactions. Returns a name for the next snapshot, and the number of all transactions.
    fn work(&mut self) -> Result<(String, u64)> {
        let shop = self.load.as_ref().context("the database does not run")?;
        let server = shop.server();
        let wanted = transactions(server)? + TRANSACTIONS;
        let mut now = Ok(0);
        let waited = wait_until("further transactions", LIMIT, || {
            std::thread::sleep(Duration::from_millis(200));
            now = transactions(server);
            !now.as_ref().is_ok_and(|now| *now < wanted)
        });
        let committed = waited.and(now).with_context(|| shop.said())?;
        self.named += 1;
        if self.named.is_multiple_of(2) {
            // So that pages of the tables are on their way to the disk, too.
            server.query("CHECKPOINT")?;
        }
        Ok((format!("s{}", self.named), committed))
    }

    fn hashes(&self, name: &str) -> Result<[blake3::Hash; 2]> {
        let [db, wal] = VOLUMES.map(|volume| hash(&served(self.fleet, &format!("{volume}@{name}"))?));
        Ok([db?, wal?])
    }

    fn record(&mut self, name: String, committed: u64) -> Result<()> {
        let hashes = self.hashes(&name)?;
        self.taken.push(Taken { name, hashes, committed });
        Ok(())
    }

    fn snapshot(&mut self) -> Result<()> {
        let (name, committed) = self.work()?;
        // A busy machine may not hold both volumes within the second that a group has. The command says so.
        wait_for("a snapshot of both volumes", LIMIT, || {
            let done = self.fleet.ask(WITNESS, &["snapshot", "create", &format!("db,wal@{name}")])?;
            ensure!(!done.stderr.contains("at one instant"), "{}", done.text());
            Ok(done)
        })?
        .ok()?;
        self.record(name, committed)
    }

    /// Causes a fault under load, while a snapshot is asked for. That snapshot counts if its command reports success.
    fn fault(&mut self, what: &str, fault: impl FnOnce(&mut Fleet) -> Result<()>) -> Result<()> {
        self.step(what);
        let (name, committed) = self.work()?;
        let mut create = command(self.fleet, &format!("snapshot create db,wal@{name}"))?;
        let mut racing = Proc::spawn("snapshot create", &mut create, &self.dir.join("racing.log"))?;
        std::thread::sleep(Duration::from_millis(self.named * depth::seed() % 8 * 10));
        fault(self.fleet).with_context(|| what.to_owned())?;
        self.restart_database().with_context(|| format!("the database after: {what}"))?;
        self.check_hashes(self.taken.len().saturating_sub(1)).with_context(|| format!("after: {what}"))?;
        if racing.wait(LIMIT)?.success() {
            self.record(name, committed)?;
        }
        self.snapshot()
    }

    /// Checks that the snapshots from number `first` on are as they were.
    fn check_hashes(&self, first: usize) -> Result<()> {
        for Taken { name, hashes, .. } in &self.taken[first..] {
            ensure!(self.hashes(name)? == *hashes, "db,wal@{name} has changed");
        }
        Ok(())
    }

    /// Starts PostgreSQL from a copy of a snapshot, and checks the database.
    fn check_copy(&self, Taken { name, committed, .. }: &Taken) -> Result<()> {
        let root = self.dir.join("copy");
        fs::create_dir_all(&root)?;
        let mount = |volume: &&str| {
            let image = root.join(format!("{volume}.img"));
            let source = format!("{volume}@{name}");
            let _absent = fs::remove_file(&image);
            run_ok("nbdcopy", &[Path::new(&served(self.fleet, &source)?), &image], LIMIT)?;
            SmallDisk::mount_image(&image, &root.join(volume))
        };
        let _disks = VOLUMES.iter().map(mount).collect::<Result<Vec<_>>>()?;
        let server = start_server(&root)?;
        let checked = pgbench::check(&server, *committed);
        server.abandon();
        checked
    }

    /// One of each fault, with snapshots between them. Before and after, the first data node is primary of `db`, and
    /// the second of `wal`.
    fn round(&mut self, round: u64) -> Result<()> {
        let [first, second] = self.nodes.clone();
        let new = format!("db{}", 4 + round);
        self.snapshot()?;
        self.fault("a primary is killed", |fleet| fleet.end(&first, Signal::KILL))?;
        self.step("its node returns, and is resynced");
        self.fleet.serve(&first)?;
        self.snapshot()?;
        self.fleet.wait_whole(WITNESS)?;
        self.fault("both primaries move", |fleet| {
            VOLUMES.iter().try_for_each(|v| move_to(fleet, v, &first))
        })?;
        self.fleet.wait_whole(WITNESS)?;
        self.fault("the machine of both primaries is lost", |fleet| fleet.destroy(&first))?;
        self.step("another machine replaces it");
        self.fleet.join(&new, WITNESS, &[])?;
        must(self.fleet, &format!("node replace {first} --by {new} --lost"))?;
        self.fleet.wait_whole(WITNESS)?;
        self.snapshot()?;
        self.fault("all nodes die at once", |fleet| {
            fleet.running.values_mut().try_for_each(|node| node.signal(Signal::KILL))?;
            fleet.running.clear();
            [WITNESS, &second, &new].into_iter().try_for_each(|node| fleet.serve(node))
        })?;
        self.load = None;
        self.step("all snapshots are checked");

        // Every snapshot is read from both replicas. One of them has got the older snapshots through a resync only.
        for node in [&second, &new] {
            VOLUMES.iter().try_for_each(|volume| move_to(self.fleet, volume, node))?;
            self.check_hashes(0).with_context(|| format!("on {node}"))?;
        }
        for taken in &self.taken {
            self.check_copy(taken).with_context(|| format!("a copy of db,wal@{}", taken.name))?;
        }
        measured(NAME, &format!("PostgreSQL has started from {} snapshots", self.taken.len()));
        self.nodes = [second, new];
        Ok(())
    }

    /// Makes room for the snapshots of another round. The newest snapshot stays, and is checked again.
    fn prepare_round(&mut self) -> Result<()> {
        let older = self.taken.len().saturating_sub(1);
        for Taken { name, .. } in self.taken.drain(..older) {
            must(self.fleet, &format!("snapshot delete db,wal@{name} --yes"))?;
        }
        VOLUMES.iter().zip(&self.nodes).try_for_each(|(volume, node)| move_to(self.fleet, volume, node))
    }
}

#[test]
fn postgresql_starts_from_every_snapshot_of_two_volumes_whatever_happens_between_them() {
    let lack = pgbench::unavailable().or_else(|| proc::missing(&["nbdcopy"]));
    if let Some(reason) = lack {
        return skipped(NAME, &reason);
    }
    with_fleet(NAME, |fleet| {
        let dir = scratch_dir()?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
        found(fleet, &[("db", "128MiB", "128MiB"), ("wal", "128MiB", "96MiB")])?;
        let nodes = ["db1", "db2"].map(str::to_owned);
        let mut scene = Scene {
            fleet,
            dir: dir.path().into(),
            nodes,
            load: None,
            taken: Vec::new(),
            named: 0,
            began: Instant::now(),
        };
        for round in 0..depth::rounds(1) {
            scene.prepare_round()?;
            if round == 0 { scene.create_database() } else { scene.restart_database() }?;
            scene.round(round).with_context(|| format!("round {round}"))?;
        }
        Ok(())
    });
}
