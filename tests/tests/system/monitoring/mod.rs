//! Metrics, alerts and dashboard with a real Prometheus, and the check for Nagios, all against real nodes.

mod alerts;
mod check;
mod checksums;
mod dashboard;
mod metrics;
mod prometheus;
mod rules;
mod snapshots;

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::claims::free_ports;
use blkrepl_tests::status::ask;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(120);
const SIZE: u64 = 4 << 20;

/// n1, n2 and the witness n3. Memory and a long lease keep a busy machine from moving anything by itself.
fn calm() -> ClusterOptions {
    ClusterOptions { lease_ms: Some(3000), ..ClusterOptions::sized(SIZE) }.in_memory()
}

fn loopback() -> Result<SocketAddr> {
    Ok(([127, 0, 0, 1], free_ports::<1>()?[0]).into())
}

/// Starts a cluster whose nodes serve HTTP; their addresses.
fn start_with_http(cluster: &mut Cluster) -> Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for node in cluster.nodes()? {
        let address = loopback()?;
        let listen = format!("[listen]\nhttp = \"{address}\"");
        fs::write(&node.config, fs::read_to_string(&node.config)?.replace("[listen]", &listen))?;
        addresses.push(address);
    }
    cluster.start_all()?;
    Ok(addresses)
}

/// The body of an answer with status 200.
fn get(address: SocketAddr, target: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    let mut answer = String::new();
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(format!("GET {target} HTTP/1.0\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("no HTTP")?;
    ensure!(head.split(' ').nth(1) == Some("200"), "{target}: {answer}");
    Ok(body.into())
}

/// Runs a command that may be repeated until it succeeds.
fn must(cluster: &Cluster, node: &str, line: &str) -> Result<()> {
    wait_for(line, LIMIT, || cluster.cli(node, &line.split(' ').collect::<Vec<_>>())?.ok().map(drop))
}

/// Tells n1 of a backup of vol0, as a program other than `blkrepl backup` would.
fn record_backup(cluster: &Cluster, mut request: Value) -> Result<()> {
    for (key, value) in [("op", "backup_record"), ("volume", "vol0"), ("place", "/mnt/backup")] {
        request[key] = value.into();
    }
    wait_for("the record of a backup", LIMIT, || ask::<Value>(&cluster.node("n1")?.admin, &request).map(drop))
}

/// Writes eight blocks of vol0, flushes them, and reads two.
fn use_volume(cluster: &Cluster) -> Result<()> {
    let mut link = connect_any(&cluster.targets()?, LIMIT)?;
    (0..8).try_for_each(|block| link.write(block * 4096, &[7; 4096]))?;
    link.flush()?;
    ensure!(link.read(0, 8192)? == [7; 8192], "vol0 has lost a write");
    Ok(())
}
