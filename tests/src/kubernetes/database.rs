//! PostgreSQL in a StatefulSet, with a client that knows which rows were committed.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::json;

use super::{Kubernetes, LIMIT, claim, number, pod, stateful_set};
use crate::netns::Bridge;
use crate::postgres::bin_dir;
use crate::proc::{Proc, run};

/// The name of the pod.
pub const POD: &str = "db-0";
const INSERT: &str = "insert into rows select count(*) + 1 from rows returning n";

fn psql(cluster: &Kubernetes) -> Result<Command> {
    let mut psql = Command::new(bin_dir().context("no psql")?.join("psql"));
    psql.args(["-qAtXU", "postgres", "-h", &Bridge::addr(number(&cluster.machine_of(POD)?)).to_string()]);
    psql.env("PGCONNECT_TIMEOUT", "2");
    Ok(psql)
}

/// Waits until a statement succeeds, and returns its result.
fn query(cluster: &Kubernetes, sql: &str) -> Result<String> {
    let mut said = String::new();
    cluster.until(sql, || {
        said = run(psql(cluster)?.args(["-c", sql]), LIMIT)?.ok()?.stdout;
        Ok(true)
    })?;
    Ok(said.trim().into())
}

/// Starts the database, and waits until it has its table.
pub fn create(cluster: &Kubernetes) -> Result<()> {
    let mut pod = pod("db", "none", "db", "PGDATA=/data/pg exec postgres");
    pod["spec"]["containers"][0]["image"] = json!("postgres:15");
    cluster.create(
        "persistentvolumeclaims",
        &claim("db", &json!({"resources": {"requests": {"storage": "256Mi"}}})),
    )?;
    cluster.create("statefulsets", &stateful_set(&pod))?;
    query(cluster, "create table if not exists rows (n int primary key)").map(drop)
}

/// A client that commits a row every 20 ms, until its connection breaks.
pub struct Writer(Proc);

impl Writer {
    /// Returns when the first rows are committed.
    pub fn start(cluster: &Kubernetes) -> Result<Self> {
        let script = cluster.dir().join("state/rows.sql");
        std::fs::write(&script, format!("{INSERT} \\watch 0.02"))?;
        let writer = Self(Proc::spawn(
            "psql",
            psql(cluster)?.arg("-f").arg(script),
            &cluster.dir().join("logs/rows"),
        )?);
        writer.goes_on(cluster).map(|()| writer)
    }

    fn committed(&self) -> u64 {
        self.0.output().lines().rev().find_map(|line| line.parse().ok()).unwrap_or(0)
    }

    /// Waits for further commits on the first connection.
    pub fn goes_on(&self, cluster: &Kubernetes) -> Result<()> {
        let before = self.0.output().lines().count();
        cluster.until("commits", || Ok(self.0.output().lines().count() > before + 20))
    }

    /// Waits until the database commits, and fails if it lacks a row that this client has seen committed.
    pub fn check(mut self, cluster: &Kubernetes) -> Result<()> {
        self.0.end(Signal::KILL, LIMIT)?;
        let next = query(cluster, INSERT)?.parse::<u64>()?;
        let committed = self.committed();
        ensure!(
            next > committed && committed > 0,
            "{committed} rows were committed, and {} are left",
            next - 1
        );
        Ok(())
    }
}

/// Kills the database's machine under load, and boots it after the failover. Returns the time until the next commit.
pub fn lose_machine(cluster: &mut Kubernetes) -> Result<Duration> {
    let writer = Writer::start(cluster)?;
    let machine = cluster.machine_of(POD)?;
    let begun = Instant::now();
    cluster.kill(&machine)?;
    cluster.until("another machine", || Ok(cluster.machine_of(POD)? != machine))?;
    writer.check(cluster)?;
    let took = begun.elapsed();
    cluster.boot(&machine).and_then(|()| cluster.until_whole()).map(|()| took)
}
