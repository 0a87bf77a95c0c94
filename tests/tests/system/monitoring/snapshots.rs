//! Snapshots and the last backup in `status`, `check`, the page, the metrics and the history, and the findings about
//! them.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};
use serde_json::{Value, json};

use super::metrics::expect;
use super::{LIMIT, calm, get, must, record_backup, start_with_http};

const SIZE: u64 = 16 << 20;
const PIECE: u64 = 64 << 10;
const DAY: u64 = 86_400;

/// The kinds of findings that are caused here, and the words by which summaries name them.
const KINDS: [(&str, &str); 4] = [
    ("backup_failed", "backup failed: vol0"),
    ("backup_overdue", "backup overdue: vol0"),
    ("snapshot_evicted", "snapshot evicted: vol0"),
    ("snapshot_space_low", "snapshot space low: vol0"),
];

/// The output of a command on the witness, whatever its exit code.
fn said(cluster: &Cluster, line: &str) -> Result<String> {
    Ok(cluster.cli("n3", &line.split(' ').collect::<Vec<_>>())?.stdout)
}

/// Writes `len` bytes from `offset` on. It goes backwards, so that no old content is kept ahead of the writes.
fn write(cluster: &Cluster, offset: u64, len: u64, byte: u8) -> Result<()> {
    let mut link = connect_any(&cluster.targets()?, LIMIT)?;
    for piece in (offset / PIECE..(offset + len) / PIECE).rev() {
        link.write(piece * PIECE, &vec![byte; PIECE as usize])?;
    }
    link.flush()
}

/// Waits until each view shows these kinds of findings, and no other of [`KINDS`].
fn shown(cluster: &Cluster, witness: SocketAddr, kinds: &[&str]) -> Result<()> {
    wait_for("the findings on record", LIMIT, || {
        let metrics = get(witness, "/metrics")?;
        for (kind, _) in KINDS {
            let series = format!("kind=\"{kind}\",subject=\"vol0\"");
            ensure!(metrics.contains(&series) == kinds.contains(&kind), "{series} in the metrics");
        }
        Ok(())
    })?;
    wait_for("the findings in every view", LIMIT, || {
        let check = cluster.cli("n3", &["check", "vol0"])?;
        ensure!(check.code() == i32::from(!kinds.is_empty()), "{}", check.text());
        for view in [check.stdout, said(cluster, "status")?, get(witness, "/page/now")?] {
            for (kind, words) in KINDS {
                ensure!(view.contains(words) == kinds.contains(&kind), "'{words}' in {view}");
            }
        }
        Ok(())
    })
}

fn says(cluster: &Cluster, line: &str, all: &[&str]) -> Result<()> {
    wait_for(line, LIMIT, || {
        let text = said(cluster, line)?;
        ensure!(all.iter().all(|words| text.contains(words)), "not all of {all:?} in {text}");
        Ok(())
    })
}

/// Fills 85% of the room with the snapshot `first`. Returns the room.
fn fill(cluster: &Cluster) -> Result<u64> {
    write(cluster, 0, SIZE, 1)?;
    must(cluster, "n1", "volume set vol0 --snapshot-space 8MiB")?;
    must(cluster, "n1", "snapshot create vol0@first")?;
    let (used, room) = wait_for("the room", LIMIT, || {
        let volume: Value = serde_json::from_str(&said(cluster, "--json volume show vol0")?)?;
        let bytes = |key: &str| volume["snapshots"]["points"][key].as_u64().context("not known");
        Ok((bytes("used_bytes")?, bytes("room_bytes")?))
    })?;
    write(cluster, 0, room * 85 / 100 - used, 2)?;
    Ok(room)
}

#[test]
fn findings_about_snapshots_and_backups_begin_and_end_in_every_view() {
    let options = || ClusterOptions { size: SIZE, neighbours: false, ..calm() };
    let body = |cluster: &mut Cluster| {
        let nodes = start_with_http(cluster)?;
        let witness = nodes[2];
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        cluster.wait_in_sync(LIMIT)?;
        let plain = said(cluster, "--json volume show vol0")?;
        ensure!(!plain.contains("\"snapshots\"") && !plain.contains("\"backup\""), "{plain}");

        let room = fill(cluster)?;
        record_backup(cluster, json!({"time": now - 2 * DAY, "due_within": DAY}))?;
        record_backup(cluster, json!({"time": now, "failure": "the disk is full"}))?;
        shown(cluster, witness, &["backup_failed", "backup_overdue", "snapshot_space_low"])?;
        says(cluster, "health", &["vol0@first is evicted", "--snapshot-space 16MiB", "the disk is full"])?;
        says(
            cluster,
            "volume show vol0",
            &["snapshots: 1, the newest is first", "2 days ago, to /mnt/backup"],
        )?;

        // Without a primary nobody knows what the space holds, and the finding lasts.
        must(cluster, "n1", "demote vol0")?;
        says(cluster, "status", &["snapshots: not reported", "snapshot space low: vol0"])?;
        must(cluster, "n2", "promote vol0")?;

        must(cluster, "n1", "snapshot create vol0@second")?;
        write(cluster, SIZE / 2, room / 4, 3)?;
        record_backup(cluster, json!({"time": now}))?;
        shown(cluster, witness, &["snapshot_evicted"])?;
        says(cluster, "health", &["`blkrepl snapshot delete vol0@first`"])?;
        let primary = nodes[usize::from(cluster.wait_primary(LIMIT)? == "n2")];
        let counts =
            ["snapshots", "bookmarks", "snapshots_evicted"].map(|name| (name, "volume=vol0", Some(1)));
        expect(primary, &counts)?;
        let known = [("backup_timestamp_seconds", "", Some(u32::try_from(now)?)), ("snapshots", "", None)];
        expect(witness, &known)?;

        for line in
            ["snapshot delete vol0@first", "volume set vol0 --snapshot-space 16MiB", "backup forget vol0"]
        {
            must(cluster, "n1", line)?;
        }
        shown(cluster, witness, &[])?;
        ensure!(!said(cluster, "status")?.contains("last backup"), "the backup is still on record");
        let history = said(cluster, "events")?;
        for (words, count) in [
            ("has 8 MiB of snapshot space", 1),
            ("has 16 MiB of snapshot space", 1),
            ("snapshot first has become a bookmark", 1),
            ("warning: the snapshots of volume vol0", 1),
            ("resolved: ", KINDS.len()),
        ] {
            let is_ours = |line: &&str| line.contains("snapshot") || line.contains("backup");
            let found = history.lines().filter(is_ours).filter(|line| line.contains(words)).count();
            ensure!(found == count, "'{words}' is {found} times in {history}");
        }
        Ok(())
    };
    scenario("monitoring_snapshots", || Cluster::prepare(options()), body);
}
