//! `snapshot create`, `list`, `show`, `delete` and `rollback` on real clusters. Content is judged through NBD alone.

mod group;
mod outlive;
mod rollback;
mod room;
mod verbs;

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{COMMAND_LIMIT, Cluster, ClusterOptions, FAILOVER_LIMIT};
use blkrepl_tests::proc::Finished;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use serde_json::Value;

const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;

/// Two data nodes and a witness, with only `vol0`. A healthy primary stays, also on a busy machine.
fn options(size: usize) -> ClusterOptions {
    ClusterOptions { neighbours: false, ..ClusterOptions::sized(size as u64).long_lease() }
}

fn typed(cluster: &Cluster, node: &str, line: &str) -> Result<Finished> {
    cluster.cli(node, &Vec::from_iter(line.split(' ')))
}

fn says(cluster: &Cluster, node: &str, line: &str, words: &[&str]) -> Result<()> {
    let text = typed(cluster, node, line)?.ok()?.text();
    ensure!(words.iter().all(|word| text.contains(word)), "`{line}` does not say {words:?}: {text}");
    Ok(())
}

fn json_of(cluster: &Cluster, node: &str, line: &str) -> Result<Value> {
    Ok(serde_json::from_str(&typed(cluster, node, &format!("{line} --json"))?.ok()?.stdout)?)
}

/// The entry of a volume in `snapshot list`.
fn listed(cluster: &Cluster, node: &str, volume: &str) -> Result<Value> {
    Ok(json_of(cluster, node, &format!("snapshot list {volume}"))?["volumes"][0].take())
}

/// The points of a volume, as `NAME:KIND`.
fn points(cluster: &Cluster, node: &str, volume: &str) -> Result<Vec<String>> {
    let listed = listed(cluster, node, volume)?;
    let line = |point: &Value| format!("{}:{}", point["name"], point["kind"]).replace('"', "");
    Ok(listed["points"].as_array().context("no points")?.iter().map(line).collect())
}

fn request(cluster: &Cluster, node: &str, request: &Value) -> Result<Value> {
    request_at(&cluster.node(node)?.admin, request)
}

/// Sends one request to an admin socket, and returns the result of a request that has succeeded.
fn request_at(socket: &Path, request: &Value) -> Result<Value> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(COMMAND_LIMIT))?;
    writeln!(stream, "{request}")?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    let reply: Value = serde_json::from_str(&line)?;
    reply.get("ok").cloned().with_context(|| format!("{request}: {reply}"))
}

fn wait_event(cluster: &Cluster, kind: &str) -> Result<()> {
    wait_for(kind, FAILOVER_LIMIT, || {
        let events = cluster.nodes()?.into_iter().filter_map(|node| cluster.events(&node.name).ok());
        ensure!(events.flatten().any(|event| event["kind"] == kind), "no node has this event");
        Ok(())
    })
}

/// Overwrites `len` bytes at `offset` with blocks that no other place or `seed` has, in the volume and in its `image`.
fn write(targets: &[String], image: &mut [u8], offset: usize, len: usize, seed: u8) -> Result<()> {
    for (at, block) in image[offset..offset + len].chunks_mut(BLOCK).enumerate() {
        block.copy_from_slice(&[seed; BLOCK]);
        block[..8].copy_from_slice(&((offset + at * BLOCK) as u64).to_le_bytes());
    }
    let mut link = connect_any(targets, FAILOVER_LIMIT)?;
    for (at, piece) in image[offset..offset + len].chunks(MIB).enumerate() {
        link.write((offset + at * MIB) as u64, piece)?;
    }
    link.flush()
}

/// Fails unless the export has exactly the content `image`.
fn check(targets: &[String], image: &[u8]) -> Result<()> {
    let mut link = connect_any(targets, FAILOVER_LIMIT)?;
    ensure!(link.size() == image.len() as u64, "{} has {} bytes", targets[0], link.size());
    for (at, piece) in image.chunks(MIB).enumerate() {
        let found = link.read((at * MIB) as u64, u32::try_from(piece.len())?)?;
        ensure!(found == piece, "{} differs in MiB {at}", targets[0]);
    }
    Ok(())
}
