//! PostgreSQL with its address, under pgbench, at default times, through every kind of failure.
//!
//! The hosts share a kernel, which need not have NBD: the file system lies on nbdfuse. `guest::first` has real devices.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{COMMAND_LIMIT, ClusterOptions, scratch_dir};
use blkrepl_tests::disk::Tmpfs;
use blkrepl_tests::netns::Bridge;
use blkrepl_tests::report::{human, measured, skipped};
use blkrepl_tests::services::{Hosts, SERVICE_LIMIT, host_of, with_hosts};
use blkrepl_tests::wait::wait_until;
use blkrepl_tests::{ledger, mount, postgres, proc};
use rustix::process::Signal;

const NAME: &str = "services_database";
const ADDRESS: &str = "10.83.0.100";
const SERVICE: &str = r#"
volume = "vol0"
map = false
address = "10.83.0.100/24"
start = [
    "exec:umount -lcq $DIR/$BLKREPL_NODE.fuse; mkdir -p $DIR/$BLKREPL_NODE.fuse",
    'daemon:exec nbdfuse -C 1 $DIR/$BLKREPL_NODE.fuse "$BLKREPL_URI"',
    "exec:until [ -e $DIR/$BLKREPL_NODE.fuse/nbd ]; do sleep 0.05; done",
    "daemon:exec unshare --mount --ipc sh $DIR/database.sh $DIR $BIN",
]
check = { exec = "$BIN/pg_isready -h 10.83.0.100 -U postgres" }
restarts = 10
stop_timeout = "10s"
"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    FullDisk,
    KilledDatabase,
    KilledNode,
    DeadHost,
    CutBothWays,
    CutOneWay,
}

fn client(program: &str, args: &[&str], limit: Duration) -> Result<String> {
    let mut command = Command::new(postgres::bin_dir().context("no PostgreSQL")?.join(program));
    command.args(["-h", ADDRESS, "-U", "postgres"]).env("PGDATABASE", "postgres").args(args);
    Ok(proc::run(&mut command, limit)?.ok()?.stdout.trim().into())
}

fn sql(text: &str, limit: Duration) -> Result<String> {
    client("psql", &["-qAtX", "-c", text], limit)
}

/// What runs beside the faults.
#[derive(Default)]
struct Load {
    is_over: AtomicBool,
    /// The counter in the database, as far as it was reported committed.
    committed: AtomicU64,
    address_was_twice: AtomicBool,
}

impl Load {
    fn repeat(&self, act: impl Fn()) {
        let begun = Instant::now();
        while !self.is_over.load(SeqCst) && begun.elapsed() < Duration::from_secs(800) {
            act();
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn count(&self) {
        let next = self.committed.load(SeqCst) + 1;
        let row = format!("INSERT INTO counter VALUES ({next}, current_setting('cluster_name')::int)");
        if sql(&format!("{row} ON CONFLICT (n) DO UPDATE SET n = {next}"), Duration::from_secs(1)).is_ok() {
            self.committed.store(next, SeqCst);
        }
    }

    fn watch_address(&self, bridge: &Bridge) {
        let has = |host| bridge.host(host).within(|| Ok(std::net::UdpSocket::bind((ADDRESS, 0))?)).is_ok();
        self.address_was_twice.fetch_or(has(1) && has(2) && has(1), SeqCst);
    }

    fn wait_commit(&self) -> Result<()> {
        let before = self.committed.load(SeqCst);
        wait_until("a commit", SERVICE_LIMIT, || self.committed.load(SeqCst) > before)
    }
}

fn suffer(hosts: &mut Hosts<'_>, load: &Load, room: &Tmpfs, fault: Fault) -> Result<()> {
    let before = hosts.wait("db", |db| db["state"] == "running")?;
    let (node, other) = if before["node"] == "n1" { ("n1", "n2") } else { ("n2", "n1") };
    let begun = Instant::now();
    match fault {
        Fault::FullDisk => {
            room.fill()?;
            let _may_fail =
                sql("CREATE TABLE big AS SELECT generate_series(1, 200000)", Duration::from_secs(5));
        }
        Fault::KilledDatabase => {
            let pid = fs::read_to_string(hosts.cluster.dir().join("pid"))?.trim().parse()?;
            proc::signal_pid(pid, "postgres", Signal::KILL)?;
        }
        Fault::KilledNode => hosts.cluster.kill(node)?,
        Fault::DeadHost => hosts.power_off(node)?,
        Fault::CutBothWays => hosts.bridge.cut(host_of(node))?,
        Fault::CutOneWay => {
            [host_of(other), 3].iter().try_for_each(|to| hosts.bridge.cut_one_way(host_of(node), *to))?
        }
    }
    // nbdfuse does not connect again, so the full disk of the primary costs a restart.
    let heir = if matches!(fault, Fault::FullDisk | Fault::KilledDatabase) { node } else { other };
    hosts.wait("db", |db| {
        db["state"] == "running" && db["node"] == heir && db["history"] != before["history"]
    })?;
    load.wait_commit()?;
    measured(NAME, &format!("{fault:?}: the next commit after {}", human(begun.elapsed())));
    room.free();
    hosts.bridge.heal()?;
    if !hosts.cluster.runs(node)? {
        hosts.cluster.restart(node)?;
    }
    hosts.cluster.wait_in_sync(SERVICE_LIMIT)?;
    load.wait_commit()?;
    let after = hosts.show("db")?;
    ensure!(after["node"] != if heir == node { other } else { node }, "it moved by itself: {after}");
    Ok(())
}

#[test]
fn r28_postgresql_runs_once_and_loses_nothing() -> Result<()> {
    if let Some(reason) = postgres::unavailable().or_else(mount::unavailable) {
        skipped(NAME, &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let room = Tmpfs::mount(&scratch.path().join("room"))?;
    let data_paths = [("n1".to_owned(), room.path().join("vol0.data"))].into();
    with_hosts(NAME, ClusterOptions { data_paths, ..ClusterOptions::sized(94 << 20) }, |hosts| {
        fs::write(hosts.cluster.dir().join("database.sh"), include_str!("database.sh"))?;
        let bin = postgres::bin_dir().context("no PostgreSQL")?;
        hosts.create("db", &SERVICE.replace("$BIN", &bin.to_string_lossy()))?.ok()?;
        client("pgbench", &["-iq"], COMMAND_LIMIT)?;
        sql("CREATE TABLE counter(n int PRIMARY KEY, instance int)", COMMAND_LIMIT)?;
        let load = Load::default();
        let bridge = hosts.bridge;
        std::thread::scope(|scope| {
            use Fault::*;
            scope.spawn(|| load.repeat(|| load.count()));
            scope.spawn(|| load.repeat(|| load.watch_address(bridge)));
            scope.spawn(|| {
                load.repeat(|| drop(client("pgbench", &["-nc2", "-R40", "-T2"], Duration::from_secs(3))))
            });
            let faults = [FullDisk, KilledDatabase, KilledNode, DeadHost, CutBothWays, CutOneWay];
            let result =
                faults.iter().try_for_each(|f| suffer(hosts, &load, &room, *f).context(format!("{f:?}")));
            load.is_over.store(true, SeqCst);
            result
        })?;
        ensure!(!load.address_was_twice.load(SeqCst), "two hosts had the address");
        let starts = fs::read_to_string(hosts.cluster.dir().join("starts"))?;
        let numbers: Vec<u32> =
            starts.lines().map(str::parse).collect::<Result<_, _>>().context(starts.clone())?;
        ensure!(numbers.len() > 6 && numbers.is_sorted_by(|a, b| a < b), "instances: {starts}");
        let found = sql("SELECT count(*) || ' ' || max(n) FROM counter", COMMAND_LIMIT)?;
        ledger::check_counts(&found, load.committed.load(SeqCst))?;
        for holds in [
            "bool_and(a.instance <= b.instance) FROM counter a JOIN counter b ON b.n = a.n + 1",
            "sum(delta) = (SELECT sum(abalance) FROM pgbench_accounts) FROM pgbench_history",
        ] {
            ensure!(sql(&format!("SELECT {holds}"), COMMAND_LIMIT)? == "t", "it does not hold: {holds}");
        }
        hosts.must("stop db")
    });
    Ok(())
}
