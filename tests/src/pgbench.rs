//! PostgreSQL under pgbench, with its tables on one volume and its log on another, both through nbdfuse.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::mount::{self, Mount};
use crate::postgres::{self, Postgres};
use crate::proc::{self, Proc, run, run_ok};

const LIMIT: Duration = Duration::from_secs(300);

/// Why it cannot run here; none if it can.
#[must_use]
pub fn unavailable() -> Option<String> {
    mount::unavailable().or_else(postgres::unavailable)
}

/// The database at work. Dropping it is a crash.
pub struct Shop {
    dir: PathBuf,
    pgbench: Option<Proc>,
    server: Option<Postgres>,
    _disks: Vec<Mount>,
}

fn mount(dir: &Path, addresses: [String; 2], prepare: impl Fn(&Mount) -> Result<()>) -> Result<Vec<Mount>> {
    let mount = |(volume, address): (&str, String)| {
        let mut disk = Mount::attach(dir, &address)?;
        prepare(&disk)?;
        disk.mount(&dir.join("live").join(volume))?;
        Ok(disk)
    };
    ["db", "wal"].into_iter().zip(addresses).map(mount).collect()
}

/// Starts the server whose volumes are mounted in `root`, as `db` and `wal`.
pub fn start_server(root: &Path) -> Result<Postgres> {
    // The number in this file may be that of another test's server by now.
    let _absent = fs::remove_file(root.join("db/pg/postmaster.pid"));
    Postgres::start(&root.join("db/pg"), &root.join("run"))
}

/// The transactions of pgbench that are committed.
pub fn transactions(server: &Postgres) -> Result<u64> {
    Ok(server.query("SELECT count(*) FROM pgbench_history")?.parse()?)
}

/// Checks the tables and indexes, that the sums of pgbench agree, and that `committed` transactions are there.
pub fn check(server: &Postgres, committed: u64) -> Result<()> {
    run(server.client("pg_amcheck").args(["--heapallindexed", "postgres"]), LIMIT)?.ok()?;
    let sums = server.query(
        "SELECT sum(abalance) FROM pgbench_accounts UNION SELECT sum(tbalance) FROM pgbench_tellers UNION \
         SELECT sum(bbalance) FROM pgbench_branches UNION SELECT coalesce(sum(delta), 0) FROM pgbench_history",
    )?;
    ensure!(sums.lines().count() == 1, "the sums of pgbench differ: {sums}");
    let found = transactions(server)?;
    ensure!(found >= committed, "it has {found} transactions, and {committed} were committed before it");
    Ok(())
}

/// Runs pgbench as fast as it can, and returns the transactions per second.
pub fn rate(server: &Postgres, seconds: u64) -> Result<f64> {
    let mut command = server.client("pgbench");
    command.args(["--no-vacuum", "--client=8", &format!("--time={}", seconds.max(1)), "postgres"]);
    let said = run(&mut command, LIMIT + Duration::from_secs(seconds))?.ok()?.text();
    let rate = said.split("tps = ").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok());
    rate.with_context(|| format!("pgbench names no rate: {said}"))
}

impl Shop {
    /// Makes the database on the volumes at these addresses, and starts it. The user `postgres` must be able to enter
    /// `dir`. Each unit of `scale` takes 15 MiB.
    pub fn create(dir: &Path, addresses: [String; 2], scale: u64) -> Result<Self> {
        let disks = mount(dir, addresses, Mount::format)?;
        let root = dir.join("live");
        // Both initdb and a recovery would flush each of a thousand files through nbdfuse.
        let new = dir.join("pg");
        Postgres::init(&new)?;
        fs::write(new.join("postgresql.auto.conf"), "recovery_init_sync_method = syncfs\n")?;
        run_ok("mv", &[&new.join("pg_wal"), &root.join("wal")], LIMIT)?;
        // The link is relative, so that a copy of the tables finds the copy of the log.
        std::os::unix::fs::symlink("../../wal/pg_wal", new.join("pg_wal"))?;
        run_ok("mv", &[&new, &root.join("db")], LIMIT)?;
        run_ok("sync", &[Path::new("-f"), &root.join("db"), &root.join("wal")], LIMIT)?;
        let shop = Self::on(dir, disks)?;
        let fill = ["--initialize", "--quiet", &format!("--scale={scale}"), "postgres"];
        run(shop.server().client("pgbench").args(fill), LIMIT)?.ok()?;
        shop.server().query("CREATE EXTENSION amcheck")?;
        Ok(shop)
    }

    /// Starts the database that these volumes have.
    pub fn start(dir: &Path, addresses: [String; 2]) -> Result<Self> {
        Self::on(dir, mount(dir, addresses, |_| Ok(()))?)
    }

    fn on(dir: &Path, disks: Vec<Mount>) -> Result<Self> {
        let server = Some(start_server(&dir.join("live"))?);
        Ok(Self { dir: dir.into(), pgbench: None, server, _disks: disks })
    }

    /// Its server.
    ///
    /// # Panics
    /// Never, since only the drop takes the server.
    #[must_use]
    pub fn server(&self) -> &Postgres {
        self.server.as_ref().expect("the server")
    }

    /// Starts pgbench, with 100 transactions a second.
    pub fn loaded(mut self) -> Result<Self> {
        let mut command = self.server().client("pgbench");
        command.args(["--no-vacuum", "--client=4", "--rate=100", "--time=3600", "postgres"]);
        self.pgbench = Some(Proc::spawn("pgbench", &mut command, &self.dir.join("pgbench.log"))?);
        Ok(self)
    }

    /// The last words of pgbench.
    #[must_use]
    pub fn said(&self) -> String {
        self.pgbench.as_ref().map(|pgbench| proc::tail(&pgbench.output())).unwrap_or_default()
    }
}

impl Drop for Shop {
    fn drop(&mut self) {
        self.pgbench = None;
        if let Some(server) = self.server.take() {
            server.abandon();
        }
    }
}
