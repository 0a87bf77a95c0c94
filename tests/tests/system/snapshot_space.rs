//! The life of a volume's snapshot space: reserved, enlarged, lost, verified and given up, and on a disk that is full.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::mount::{self, SmallDisk};
use blkrepl_tests::proc;
use blkrepl_tests::report::skipped;
use blkrepl_tests::verify::{Verifier, VerifierOptions, connect_any};
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::Value;

const MIB: u64 = 1 << 20;
/// A store's file has a header of this size.
const HEADER: u64 = MIB;

fn must(fleet: &Fleet, line: &str) -> Result<String> {
    Ok(fleet.ask("n1", &line.split(' ').collect::<Vec<_>>())?.ok()?.stdout)
}

fn says(fleet: &Fleet, line: &str, words: &[&str]) -> Result<()> {
    let said = must(fleet, line)?;
    ensure!(words.iter().all(|word| said.contains(word)), "`{line}` does not say {words:?}: {said}");
    Ok(())
}

fn refused(fleet: &Fleet, line: &str, words: &[&str]) -> Result<()> {
    proc::refused(&fleet.ask("n1", &line.split(' ').collect::<Vec<_>>())?, words)
}

/// Waits until exactly these nodes are in sync, and returns what `volume show` says then.
fn in_sync(fleet: &Fleet, nodes: &[&str]) -> Result<Value> {
    wait_for(&format!("{nodes:?} in sync"), SYNC_LIMIT, || {
        let shown: Value = serde_json::from_str(&must(fleet, "volume show db --json")?)?;
        ensure!(shown["in_sync"] == Value::from(nodes) && shown["serving"] == true, "{shown}");
        Ok(shown)
    })
}

/// Stops a node that is in sync, and waits until the other nodes go on without it.
fn stop(fleet: &mut Fleet, node: &str, others: &[&str]) -> Result<()> {
    fleet.end(node, Signal::TERM)?;
    in_sync(fleet, others).map(drop)
}

fn is_reserved(store: &Path, size: u64) -> Result<()> {
    let taken = fs::metadata(store).with_context(|| store.display().to_string())?.blocks() * 512;
    ensure!((size..size + 2 * HEADER).contains(&taken), "{} takes {taken} bytes", store.display());
    Ok(())
}

/// Waits until no file in these directories belongs to a store.
fn no_store_in(dirs: &[&Path]) -> Result<()> {
    wait_for("the removal of the snapshot space", FAILOVER_LIMIT, || {
        for dir in dirs {
            let names = fs::read_dir(dir)?.flatten().map(|entry| entry.file_name());
            let left: Vec<_> = names.filter(|name| name.to_string_lossy().contains("store")).collect();
            ensure!(left.is_empty(), "{left:?} in {}", dir.display());
        }
        Ok(())
    })
}

fn write(fleet: &Fleet, byte: u8) -> Result<()> {
    let mut client = connect_any(&fleet.targets_of("db", &["n1"]), FAILOVER_LIMIT)?;
    client.write(0, &vec![byte; 1 << 20])?;
    client.flush()
}

fn has_primary(fleet: &Fleet, node: &str) -> Result<()> {
    wait_for("a move", FAILOVER_LIMIT, || must(fleet, &format!("move db --to {node}"))).map(drop)
}

/// Checks that the snapshot `db@one` is whole on a node, which is primary meanwhile.
fn has_snapshot(fleet: &Fleet, node: &str) -> Result<()> {
    has_primary(fleet, node)?;
    let read = connect_any(&fleet.targets_of("db@one", &[node]), FAILOVER_LIMIT)?.read(0, 1 << 20)?;
    ensure!(read.iter().all(|byte| *byte == 1), "the snapshot has changed on {node}");
    has_primary(fleet, "n1")
}

#[test]
fn snapshot_space_follows_its_replicas() {
    with_fleet("snapshot_space", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        fleet.serve("n1")?;
        fleet.join("n2", "n1", &[])?;
        fleet.join("n3", "n1", &[])?;
        fleet.wait_whole("n1")?;
        let pool = fleet.home("pool");
        fs::create_dir(&pool)?;
        let add = format!("pool add fast --on n3 --dir {}", pool.display());
        wait_for("the feature level", FAILOVER_LIMIT, || must(fleet, &add))?;
        must(fleet, "volume create db --size 4MiB --replicas n1,n2 --sharing shared --checksums off")?;
        in_sync(fleet, &["n1", "n2"])?;
        reserving(fleet).context("reserving")?;
        a_further_replica(fleet).context("a further replica")?;
        a_lost_file(fleet).context("a lost file")?;
        a_rotten_header(fleet).context("a rotten header")?;
        a_flipped_bit(fleet).context("a flipped bit")?;
        verifying(fleet).context("verifying")?;
        giving_up(fleet).context("giving up")
    });
}

fn store(fleet: &Fleet, node: &str) -> PathBuf {
    fleet.home(node).join("db.store")
}

fn reserving(fleet: &mut Fleet) -> Result<()> {
    let one = store(fleet, "n1");
    let two = store(fleet, "n2");
    refused(fleet, "volume set db --snapshot-space 1MiB", &["at least 8 MiB"])?;
    refused(
        fleet,
        "volume set db --snapshot-space 60TiB",
        &["n1: there is room for", "n2: there is room for"],
    )?;
    fs::write(&two, "precious")?;
    refused(fleet, "volume set db --snapshot-space 8MiB", &["n2:", "may hold data", "`store`"])?;
    ensure!(fs::read(&two)? == b"precious" && !one.exists());
    fs::remove_file(&two)?;
    // n2 has the room, but fails while it prepares. Both nodes free what they took.
    let in_the_way = fleet.home("n2/db.meta-store");
    fs::create_dir(&in_the_way)?;
    refused(fleet, "volume set db --snapshot-space 8MiB", &["n2:", "its log says more"])?;
    fs::remove_dir(&in_the_way)?;
    no_store_in(&[&fleet.home("n1"), &fleet.home("n2")])?;
    says(fleet, "volume set db --snapshot-space 8MiB --dry-run", &["would have 8 MiB"])?;
    ensure!(!one.exists());
    write(fleet, 1)?;
    stop(fleet, "n2", &["n1"])?;
    says(fleet, "snapshot create db@one", &["13 MiB", &one.to_string_lossy(), "on n2 reserves"])?;
    is_reserved(&one, 13 * MIB)?;
    write(fleet, 2)?;
    fleet.serve("n2")?;
    in_sync(fleet, &["n1", "n2"])?;
    is_reserved(&two, 13 * MIB)?;
    stop(fleet, "n2", &["n1"])?;
    let enlarge = "volume set db --snapshot-space 16MiB";
    says(fleet, &format!("{enlarge} --resync-latency 20ms"), &["new settings", "(before: 13 MiB)"])?;
    says(fleet, enlarge, &["already"])?;
    refused(fleet, "volume set db --snapshot-space 8MiB", &["cannot shrink", "--snapshot-space none"])?;
    fleet.serve("n2")?;
    in_sync(fleet, &["n1", "n2"])?;
    is_reserved(&two, 16 * MIB)?;
    says(fleet, "export", &["snapshot_space = \"16MiB\""])?;
    has_snapshot(fleet, "n2")
}

fn a_further_replica(fleet: &Fleet) -> Result<()> {
    must(fleet, "volume add-replica db --on n3")?;
    let data = wait_for("the capacity to count the snapshot space", FAILOVER_LIMIT, || {
        let place = in_sync(fleet, &["n1", "n2", "n3"])?["replicas"][2]["place"].clone();
        ensure!(place["taken_bytes"].as_u64() > Some(16 * MIB), "{place}");
        place["path"].as_str().map(PathBuf::from).context("no path")
    })?;
    is_reserved(&data.with_extension("store"), 16 * MIB)?;
    has_snapshot(fleet, "n3")?;
    must(fleet, "volume remove-replica db --on n3")?;
    no_store_in(&[&fleet.home("pool"), &fleet.home("n3")])
}

/// The store's file is deleted, and node.toml names another place for it.
fn a_lost_file(fleet: &mut Fleet) -> Result<()> {
    let config = fleet.home("n2/node.toml");
    let named = fleet.home("named/space");
    let before = fs::read_to_string(&config)?;
    for (text, path) in
        [(format!("{before}\n[volume.db]\nstore = {named:?}\n"), named), (before, store(fleet, "n2"))]
    {
        stop(fleet, "n2", &["n1"])?;
        let _there_only_once = fs::remove_file(store(fleet, "n2"));
        fs::write(&config, text)?;
        fleet.serve("n2")?;
        in_sync(fleet, &["n1", "n2"])?;
        is_reserved(&path, 16 * MIB)?;
        has_snapshot(fleet, "n2")?;
    }
    Ok(())
}

fn a_rotten_header(fleet: &mut Fleet) -> Result<()> {
    stop(fleet, "n2", &["n1"])?;
    OpenOptions::new().write(true).open(store(fleet, "n2"))?.write_all_at(&[0x77; 4096], 0)?;
    fleet.serve("n2")?;
    wait_for("the remedy", FAILOVER_LIMIT, || says(fleet, "health", &["may hold data; move it away"]))?;
    fs::rename(store(fleet, "n2"), fleet.home("rotten"))?;
    in_sync(fleet, &["n1", "n2"])?;
    has_snapshot(fleet, "n2")
}

/// The page of the table that has the snapshot's entries rots on the node that becomes primary.
fn a_flipped_bit(fleet: &Fleet) -> Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(store(fleet, "n2"))?;
    let at = HEADER + MIB / 2 + 40;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&[byte[0] ^ 1], at)?;
    file.sync_all()?;
    has_snapshot(fleet, "n2")
}

/// The secondary's table is damaged, and the primary dies. One volume has checksums, and the other has none.
#[test]
fn snapshots_outlive_damage_on_the_secondary_while_the_primary_is_away() {
    const VOLUMES: [(&str, &str); 2] = [("db", "off"), ("wal", "on")];
    with_fleet("snapshot_damage", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        fleet.serve("n1")?;
        fleet.join("n2", "n1", &[])?;
        fleet.join("n3", "n1", &["--witness"])?;
        fleet.wait_whole("n1")?;
        for (volume, checksums) in VOLUMES {
            let create =
                format!("volume create {volume} --size 4MiB --sharing shared --checksums {checksums}");
            wait_for("a volume", FAILOVER_LIMIT, || must(fleet, &create))?;
            wait_for("a move", SYNC_LIMIT, || must(fleet, &format!("move {volume} --to n1")))?;
        }
        for (volume, _) in VOLUMES {
            let mut client = connect_any(&fleet.targets_of(volume, &["n1"]), FAILOVER_LIMIT)?;
            client.write(0, &vec![1; 1 << 20])?;
            wait_for("the feature level", FAILOVER_LIMIT, || {
                must(fleet, &format!("snapshot create {volume}@one"))
            })?;
            client.write(0, &vec![2; 1 << 20])?;
        }
        for (volume, _) in VOLUMES {
            let file =
                OpenOptions::new().write(true).open(fleet.home("n2").join(format!("{volume}.store")))?;
            // A used page, and two pages that were never written. A single bit is corrected without the other replica.
            for (at, bytes) in [(40, &[0x77; 8][..]), (4096, &[0x77; 8]), (8192 + 100, &[1])] {
                file.write_all_at(bytes, HEADER + MIB / 2 + at)?;
            }
            file.sync_all()?;
        }
        fleet.end("n1", Signal::KILL)?;
        // Reads of the volume do not wait for the table.
        for (volume, _) in VOLUMES {
            connect_any(&fleet.targets_of(volume, &["n2"]), FAILOVER_LIMIT)?.read(0, 4096)?;
        }
        fleet.serve("n1")?;
        for node in ["n2", "n1"] {
            for (volume, _) in VOLUMES {
                wait_for("a move", SYNC_LIMIT, || must(fleet, &format!("move {volume} --to {node}")))?;
                let snapshot = fleet.targets_of(&format!("{volume}@one"), &[node]);
                let read = connect_any(&snapshot, FAILOVER_LIMIT)?.read(0, 1 << 20)?;
                ensure!(read.iter().all(|byte| *byte == 1), "{volume}@one has changed on {node}");
            }
        }
        Ok(())
    });
}

fn verifying(fleet: &Fleet) -> Result<()> {
    says(fleet, "volume verify db", &["4 MiB and 16 MiB of snapshot space", "no difference"])?;
    let file = OpenOptions::new().write(true).open(store(fleet, "n2"))?;
    file.write_all_at(&[0x77; 4096], HEADER + 15 * MIB)?;
    file.sync_all()?;
    let found = fleet.ask("n1", &["volume", "verify", "db"])?;
    let line =
        found.stdout.lines().last().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(line == "15728640 4096 n2 differs from n1, in the snapshot space", "{}", found.stdout);
    says(fleet, "volume verify db --repair", &["4 KiB repaired"])?;
    says(fleet, "volume verify db", &["no difference"])
}

fn giving_up(fleet: &mut Fleet) -> Result<()> {
    let [one, two] = ["n1", "n2"].map(|node| fleet.home(node));
    says(fleet, "volume resize db --size 64MiB", &["is small", "--snapshot-space 88MiB"])?;
    says(
        fleet,
        "volume set db --snapshot-space 0 --dry-run",
        &["would lose its 16 MiB", "1 snapshot (one)"],
    )?;
    stop(fleet, "n2", &["n1"])?;
    says(fleet, "volume set db --snapshot-space none", &["has given up", "1 snapshot (one)"])?;
    says(fleet, "volume set db --snapshot-space none", &["has no snapshot space"])?;
    no_store_in(&[&one])?;
    fleet.serve("n2")?;
    in_sync(fleet, &["n1", "n2"])?;
    no_store_in(&[&two])?;
    must(fleet, "volume set db --snapshot-space 8MiB")?;
    ensure!(!must(fleet, "snapshot list db")?.contains("db@one"));
    fleet.ask("n2", &["volume", "recreate", "db", "--discard-data"])?.ok()?;
    in_sync(fleet, &["n1", "n2"])?;
    is_reserved(&store(fleet, "n2"), 8 * MIB)?;
    wait_for("the client to have left", FAILOVER_LIMIT, || must(fleet, "volume delete db"))?;
    no_store_in(&[&one, &two])
}

/// The directory of each node's `store` stands for a file system, which is missing at some starts.
#[test]
fn snapshot_space_that_is_not_mounted_is_waited_for() {
    const BOTH: [&str; 2] = ["n1", "n2"];
    with_fleet("snapshot_space_away", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        fleet.serve("n1")?;
        fleet.join("n2", "n1", &[])?;
        fleet.join("n3", "n1", &["--witness"])?;
        fleet.wait_whole("n1")?;
        let [at, away] = ["space", "away"].map(|name| BOTH.map(|node| fleet.home(node).join(name)));
        let restart = |fleet: &mut Fleet, which: &[usize], between: &dyn Fn(usize) -> std::io::Result<()>| {
            which.iter().try_for_each(|n| fleet.end(BOTH[*n], Signal::KILL))?;
            which.iter().try_for_each(|n| between(*n))?;
            which.iter().try_for_each(|n| fleet.serve(BOTH[*n]))
        };
        let configs = BOTH.map(|node| fleet.home(node).join("node.toml"));
        restart(fleet, &[0, 1], &|n| {
            let mut config = OpenOptions::new().append(true).open(&configs[n])?;
            writeln!(config, "\n[volume.db]\nstore = {:?}", at[n].join("db.store"))
        })?;
        let create = "volume create db --size 4MiB --sharing shared";
        wait_for("a volume", FAILOVER_LIMIT, || must(fleet, create))?;
        in_sync(fleet, &BOTH)?;
        has_primary(fleet, "n1")?;
        write(fleet, 1)?;
        wait_for("the feature level", FAILOVER_LIMIT, || must(fleet, "snapshot create db@one"))?;
        write(fleet, 2)?;

        let unmount = |n: usize| fs::rename(&at[n], &away[n]).and_then(|()| fs::create_dir(&at[n]));
        let waits = |fleet: &Fleet, node: &str| {
            wait_for("a replica that waits", FAILOVER_LIMIT, || {
                let health = fleet.ask("n1", &["health"])?.text();
                ensure!(health.contains(&format!("Mount or connect its disk on {node}")), "{health}");
                Ok(())
            })
        };
        for which in [&[0, 1][..], &[1]] {
            restart(fleet, which, &unmount)?;
            which.iter().try_for_each(|n| waits(fleet, BOTH[*n]))?;
            // Only an empty directory can be replaced.
            which.iter().try_for_each(|n| fs::rename(&away[*n], &at[*n]))?;
            in_sync(fleet, &BOTH)?;
            has_snapshot(fleet, "n2")?;
        }

        restart(fleet, &[1], &unmount)?;
        waits(fleet, "n2")?;
        File::create(at[1].join("db.store"))?;
        in_sync(fleet, &BOTH)?;
        has_snapshot(fleet, "n2")?;

        // One space is lost and the other is late. The replica with the empty file must not serve first.
        fs::remove_dir_all(&away[1])?;
        restart(fleet, &[0, 1], &|n| {
            if n == 0 { File::create(at[0].join("db.store")).map(drop) } else { unmount(1) }
        })?;
        waits(fleet, "n2")?;
        wait_for("the other replica to wait", FAILOVER_LIMIT, || {
            let health = fleet.ask("n1", &["health"])?.text();
            ensure!(health.contains("when another replica in sync serves"), "{health}");
            Ok(())
        })?;
        fs::rename(&away[1], &at[1])?;
        in_sync(fleet, &BOTH)?;
        has_snapshot(fleet, "n1")?;

        restart(fleet, &[0, 1], &|n| fs::remove_file(at[n].join("db.store")))?;
        BOTH.iter().try_for_each(|node| waits(fleet, node))?;
        must(fleet, "volume set db --snapshot-space none")?;
        in_sync(fleet, &BOTH).map(drop)
    });
}

/// Only the snapshot space is on the small disk: a volume in a sparse file would need room for its own writes.
#[test]
fn a_client_sees_no_error_with_the_space_and_its_disk_full() {
    let name = "snapshot_space_full";
    if let Some(reason) = mount::unavailable() {
        return skipped(name, &reason);
    }
    let scratch = scratch_dir().expect("a directory for the disk");
    let disk = SmallDisk::mount(&scratch.path().join("image"), 48 * MIB, &scratch.path().join("small"));
    let disk = disk.expect("a small disk");
    with_fleet(name, |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        let mut config = OpenOptions::new().append(true).open(fleet.home("n1/node.toml"))?;
        writeln!(config, "\n[volume.db]\nstore = {:?}", disk.path().join("db.store"))?;
        fleet.serve("n1")?;
        wait_for("a volume", FAILOVER_LIMIT, || must(fleet, "volume create db --size 16MiB"))?;
        wait_for("the feature level", FAILOVER_LIMIT, || {
            refused(fleet, "volume set db --snapshot-space 48MiB", &["there is room for", "free some space"])
        })?;
        says(fleet, "snapshot create db@first", &["less than usual"])?;
        must(fleet, "volume set db --snapshot-space none")?;
        no_store_in(&[disk.path()])?;
        must(fleet, "volume set db --snapshot-space 8MiB")?;
        let options =
            VerifierOptions { workers: 2, private_units: 1792, trims: false, ..VerifierOptions::default() };
        let mut verifier = Verifier::new(fleet.targets_of("db", &["n1"]), options);
        let load = verifier.start();
        load.wait_progress(2000, SYNC_LIMIT)?;
        disk.fill()?;
        for round in 1..=2 {
            must(fleet, &format!("snapshot create db@round{round}"))?;
            wait_for("an eviction", SYNC_LIMIT, || {
                load.wait_progress(300, SYNC_LIMIT)?;
                let listed: Value = serde_json::from_str(&must(fleet, "snapshot list db --json")?)?;
                ensure!(listed["volumes"][0]["points"][round - 1]["kind"] == "evicted", "{listed}");
                Ok(())
            })?;
        }
        refused(fleet, "volume set db --snapshot-space 16MiB", &["there is room for"])?;
        load.stop()?;
        verifier.verify()
    });
}
