//! Blocks are changed behind the nodes' backs, and an operator looks at the result.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::verify::{Verifier, VerifierOptions, connect_any};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use serde_json::{Value, json};

use super::{LIMIT, run, scrub, sums, turn_on, wait_covered};

const BLOCK: u64 = 4096;
const GOOD: [u8; 4096] = [7; 4096];

fn options() -> ClusterOptions {
    ClusterOptions { neighbours: false, ..ClusterOptions::sized(64 << 20).long_lease() }
}

fn connect(cluster: &Cluster) -> Result<Link> {
    connect_any(&cluster.targets()?, FAILOVER_LIMIT)
}

/// Fills the first MiB as a client.
fn fill(cluster: &Cluster) -> Result<()> {
    let mut link = connect(cluster)?;
    link.write(0, &GOOD.repeat(256))?;
    link.flush()
}

fn plant(path: &Path, offset: u64, bytes: &[u8]) -> Result<()> {
    let file = File::options().write(true).open(path)?;
    file.write_all_at(bytes, offset)?;
    Ok(file.sync_all()?)
}

fn rot(cluster: &Cluster, node: &str, block: u64) -> Result<()> {
    plant(cluster.node(node)?.data()?, block * BLOCK + 100, b"rot")
}

fn is_refused(link: &mut Link, block: u64) -> bool {
    link.read(block * BLOCK, 4096).is_err_and(|error| format!("{error:#}").contains("EIO"))
}

/// Waits until a node counts so many damaged, healed and bad blocks.
fn expect_counts(cluster: &Cluster, node: &str, counts: [u64; 3]) -> Result<()> {
    wait_for("the counts", LIMIT, || {
        let sums = sums(cluster, node)?;
        let found = ["damaged_blocks", "healed_blocks", "bad_blocks"].map(|key| sums[key].as_u64());
        ensure!(found == counts.map(Some), "{node} has {sums}, not {counts:?}");
        Ok(())
    })
}

fn expect_words(text: &str, words: &[&str]) -> Result<()> {
    ensure!(words.iter().all(|word| text.contains(word)), "not all of {words:?} in: {text}");
    Ok(())
}

#[test]
fn a_wrong_block_is_healed_when_it_is_read_or_verified_and_its_disk_is_named() {
    with_cluster("checksums_heal", ClusterOptions { create_volume: false, ..options() }, |cluster| {
        cluster.wait_formed()?;
        run(cluster, "n1", "volume create vol0 --size 64MiB --replicas n1,n2 --checksums on", 0)?;
        wait_covered(cluster)?;
        fill(cluster)?;
        rot(cluster, "n1", 3)?;
        ensure!(connect(cluster)?.read(0, 1 << 20)? == GOOD.repeat(256), "a wrong byte was served");
        expect_counts(cluster, "n1", [1, 1, 0])?;

        // One block on each copy, a block that was never written, and an extent that the file system has lost.
        rot(cluster, "n1", 10)?;
        rot(cluster, "n2", 11)?;
        rot(cluster, "n2", 9000)?;
        for node in ["n1", "n2"] {
            let file = File::options().write(true).open(cluster.node(node)?.data()?)?;
            let punch = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(&file, punch, if node == "n1" { 20 } else { 21 } * BLOCK, BLOCK)?;
        }
        let ranges = scrub(cluster)?["ranges"].as_array().cloned().unwrap_or_default();
        let brief = |r: &Value| json!([r["offset"], r["length"], r["node"], r["flaw"], r["repaired"]]);
        let wrong = [(10, "n1"), (11, "n2"), (20, "n1"), (21, "n2"), (9000, "n2")];
        let wrong = wrong.map(|(block, node)| json!([block * BLOCK, BLOCK, node, "corrupt", true]));
        ensure!(ranges.iter().map(brief).eq(wrong), "{ranges:#?}");
        cluster.compare_replicas()?;

        cluster.stop()?;
        cluster.start_all()?;
        expect_counts(cluster, "n1", [3, 3, 0])?;
        expect_counts(cluster, "n2", [3, 3, 0])?;
        let shown = run(cluster, "n3", "volume show vol0", 0)?;
        expect_words(&shown, &["checksums on n2: 100 % covered, 3 blocks damaged, 3 healed"])?;
        expect_words(&cluster.cli("n3", &["health"])?.text(), &["on n1 has returned 3 blocks wrong"])
    });
}

#[test]
fn a_bad_block_heals_by_itself_when_the_replica_with_its_content_is_back() {
    with_cluster("checksums_back", options(), |cluster| {
        fill(cluster)?;
        turn_on(cluster)?;
        cluster.stop_node("n2")?;
        cluster.wait_removed("n1", &["vol0"], "n2", LIMIT)?;
        rot(cluster, "n1", 5)?;
        ensure!(is_refused(&mut connect(cluster)?, 5));
        expect_counts(cluster, "n1", [1, 0, 1])?;
        cluster.start_all()?;
        expect_counts(cluster, "n1", [1, 1, 0])?;
        cluster.compare_replicas()
    });
}

#[test]
fn a_block_without_a_good_copy_is_an_error_everywhere_until_it_is_overwritten_or_accepted() {
    with_cluster("checksums_bad", options(), |cluster| {
        fill(cluster)?;
        turn_on(cluster)?;
        for (node, block) in [("n1", 5), ("n2", 5), ("n1", 8), ("n2", 8)] {
            rot(cluster, node, block)?;
        }
        let mut link = connect(cluster)?;
        ensure!(
            is_refused(&mut link, 5)
                && link.read(4 * BLOCK, 4096)? == GOOD
                && link.read(6 * BLOCK, 4096)? == GOOD
        );
        ensure!(
            link.write(5 * BLOCK, &[1; 512]).is_err(),
            "a partial write has blessed the rest of its block"
        );
        drop(link);
        expect_words(&run(cluster, "n2", "volume verify vol0", 1)?, &["corrupt", "--accept"])?;
        expect_words(
            &cluster.cli("n3", &["health"])?.text(),
            &["no good copy of 2 blocks, from offset 20480"],
        )?;
        expect_words(&cluster.cli("n3", &["why", "vol0"])?.text(), &["but it has no good copy of 2 blocks"])?;
        for command in ["node show n2", "node drain n2 --dry-run", "node drain n2"] {
            let warning =
                "vol0 has blocks that fail their checksum; read `blkrepl health` before you stop n2";
            expect_words(&run(cluster, "n1", command, 0)?, &[warning])?;
        }
        run(cluster, "n1", "node undrain n2", 0)?;
        expect_words(
            &run(cluster, "n2", "volume set vol0 --checksums off", 1)?,
            &["no good copy of 2 blocks"],
        )?;
        let backup = cluster.dir().join("backup");
        let failed = run(cluster, "n1", &format!("backup vol0 --to {}", backup.display()), 1)?;
        expect_words(&failed, &["bytes at offset 0)"])?;

        // A replica that is away may have the right content.
        cluster.stop_node("n2")?;
        cluster.wait_removed("n1", &["vol0"], "n2", LIMIT)?;
        expect_words(
            &run(cluster, "n1", "volume verify vol0 --accept", 1)?,
            &["n2 is not in sync", "--from n1"],
        )?;
        let removal = run(cluster, "n1", "volume remove-replica vol0 --on n2 --yes", 1)?;
        expect_words(&removal, &["fail their checksum", "--discard-differing"])?;
        cluster.start_all()?;

        // A new replica must not get the wrong content, or zeroes, as right.
        run(cluster, "n2", "volume recreate vol0 --discard-data", 0)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        run(cluster, "n2", "move vol0 --to n2", 0)?;
        let mut link = connect(cluster)?;
        ensure!(is_refused(&mut link, 5) && is_refused(&mut link, 8) && link.read(6 * BLOCK, 4096)? == GOOD);
        link.write(5 * BLOCK, &GOOD)?;
        ensure!(link.read(5 * BLOCK, 4096)? == GOOD);
        drop(link);

        expect_words(&run(cluster, "n3", "volume verify vol0 --accept --from n1", 0)?, &["32768", "4096"])?;
        ensure!(connect(cluster)?.read(8 * BLOCK + 99, 5)? == b"\x07rot\x07");
        scrub(cluster)?;
        cluster.compare_replicas()?;
        run(cluster, "n2", "volume set vol0 --checksums off", 0)?;
        wait_for("the files of checksums to go", LIMIT, || {
            for node in cluster.data_nodes()? {
                let version = fs::read(node.meta()?)?[8];
                let has_file = node.meta()?.with_extension("meta-sums").exists();
                ensure!(version < 3 && !has_file, "{} has superblock {version}", node.name);
            }
            Ok(())
        })
    });
}

#[test]
fn a_disk_with_many_wrong_blocks_is_scrubbed_and_is_not_left_as_the_only_copy_before() {
    with_cluster("checksums_suspect", ClusterOptions { data_nodes: 3, ..options() }, |cluster| {
        turn_on(cluster)?;
        connect(cluster)?.write(0, &GOOD.repeat(512))?;
        // No verification begins while a replica is away.
        cluster.stop_node("n3")?;
        cluster.wait_removed("n1", &["vol0"], "n3", LIMIT)?;
        // The times of damage and of verifications have whole seconds.
        std::thread::sleep(std::time::Duration::from_secs(4));
        plant(cluster.node("n1")?.data()?, 0, &vec![9; 2 << 20])?;
        ensure!(connect(cluster)?.read(0, 1 << 20)? == GOOD.repeat(256));
        expect_counts(cluster, "n1", [256, 256, 0])?;
        let remove = |node| format!("volume remove-replica vol0 --on {node} --dry-run");
        expect_words(
            &run(cluster, "n1", &remove("n2"), 1)?,
            &["on n1 returns many wrong", "--discard-differing"],
        )?;
        run(cluster, "n1", &remove("n3"), 0)?;
        cluster.start_all()?;
        expect_counts(cluster, "n1", [512, 512, 0])
    });
}

#[test]
fn checksums_are_turned_on_under_load_and_cover_new_space_and_snapshots() {
    with_cluster("checksums_on", options(), |cluster| {
        run(cluster, "n1", "volume set vol0 --sharing shared", 0)?;
        fill(cluster)?;
        let area =
            VerifierOptions { offset: 1 << 20, unit_len: 512, workers: 2, ..VerifierOptions::default() };
        let mut verifier = Verifier::new(cluster.targets()?, area);
        let load = verifier.start();
        load.wait_progress(200, LIMIT)?;
        turn_on(cluster)?;
        run(cluster, "n2", "volume resize vol0 --size 96MiB", 0)?;
        run(cluster, "n2", "snapshot create vol0@old", 0)?;
        load.wait_progress(200, LIMIT)?;
        load.stop()?;
        verifier.verify()?;
        connect(cluster)?.write(0, &[9; 1 << 20])?;
        wait_covered(cluster)?;
        expect_counts(cluster, "n1", [0; 3])?;

        let store = cluster.node("n1")?.data()?.with_extension("store");
        let kept = fs::read(&store)?.chunks(4096).position(|block| block == GOOD);
        plant(&store, kept.map_or(u64::MAX, |block| block as u64 * BLOCK), b"rot")?;
        let read = connect_any(&cluster.targets_of("vol0@old")?, LIMIT)?.read(0, 1 << 20)?;
        ensure!(read == GOOD.repeat(256), "a snapshot has served a wrong byte");
        expect_counts(cluster, "n1", [1, 1, 0])?;
        rot(cluster, "n1", 20_000)?;
        ensure!(connect(cluster)?.read(20_000 * BLOCK, 4096)? == [0; 4096]);
        expect_counts(cluster, "n2", [0; 3])
    });
}

/// The files in which a node marks the recent writes of its replicas.
fn recent_maps(cluster: &Cluster, node: &str) -> Result<Vec<PathBuf>> {
    let meta = cluster.node(node)?.meta()?.clone();
    let dir = format!("/dev/shm/blkrepl-{}", rustix::process::geteuid().as_raw());
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let links = paths.filter(|path| fs::read_link(path).is_ok_and(|target| target == meta));
    Ok(links.map(|link| link.with_extension("")).collect())
}

/// Waits until a node has forgotten its writes, which takes about 5 s.
fn wait_forgotten(cluster: &Cluster, node: &str) -> Result<()> {
    wait_for("an empty map of recent writes", LIMIT, || {
        recent_maps(cluster, node)?.iter().try_for_each(|map| {
            ensure!(fs::read(map)?[64..].iter().all(|byte| *byte == 0), "{} has marks", map.display());
            Ok(())
        })
    })
}

/// Kills all nodes with a replica just after a write. Other blocks of that region rot on each of them.
fn crash_with_rot(cluster: &mut Cluster, nodes: &[&str]) -> Result<()> {
    turn_on(cluster)?;
    fill(cluster)?;
    nodes.iter().try_for_each(|node| wait_forgotten(cluster, node))?;
    let mut link = connect(cluster)?;
    link.write(4 * BLOCK, &[8; 4096])?;
    for node in nodes {
        cluster.kill(node)?;
        rot(cluster, node, 3)?;
    }
    cluster.start_all()?;
    cluster.wait_in_sync(SYNC_LIMIT)?;
    let mut link = connect(cluster)?;
    ensure!(is_refused(&mut link, 3), "a block that was flushed long before the crash is served wrong");
    ensure!(link.read(4 * BLOCK, 8192)? == [[8; 4096], GOOD].concat());
    expect_words(&run(cluster, "n1", "volume verify vol0", 1)?, &["corrupt"])?;
    wait_for("a finding", LIMIT, || {
        expect_words(&cluster.cli("n1", &["--json", "health"])?.text(), &["bad_blocks"])
    })?;
    wait_covered(cluster)?;
    cluster.stop()?;
    ensure!(recent_maps(cluster, "n1")?.is_empty(), "a clean stop has left the map of recent writes");
    Ok(())
}

#[test]
fn rot_beside_the_last_write_before_a_crash_is_not_served_by_the_only_copy() {
    let options = ClusterOptions { data_nodes: 1, witness: false, ..options() };
    with_cluster("checksums_crash_single", options, |cluster| crash_with_rot(cluster, &["n1"]));
}

#[test]
fn rot_beside_the_last_write_is_not_served_after_all_replicas_have_crashed() {
    with_cluster("checksums_crash_all", options(), |cluster| crash_with_rot(cluster, &["n2", "n1"]));
}

#[test]
fn the_monthly_run_scrubs_a_volume_with_one_copy() {
    with_cluster(
        "checksums_single",
        ClusterOptions { data_nodes: 1, witness: false, ..options() },
        |cluster| {
            fill(cluster)?;
            turn_on(cluster)?;
            run(cluster, "n1", "volume verify --all", 0)?;
            rot(cluster, "n1", 2)?;
            expect_words(&run(cluster, "n1", "volume verify --all", 1)?, &["corrupt"])?;
            // A crash must not make the block count as one that was being written.
            connect(cluster)?.write(0, &GOOD)?;
            cluster.kill("n1")?;
            cluster.start_all()?;
            ensure!(is_refused(&mut connect(cluster)?, 2));
            expect_counts(cluster, "n1", [1, 0, 1])?;
            // Neither must a change while the node is stopped, which also breaks the seal.
            cluster.stop()?;
            rot(cluster, "n1", 1)?;
            cluster.start_all()?;
            ensure!(is_refused(&mut connect(cluster)?, 1));
            expect_counts(cluster, "n1", [2, 0, 2])
        },
    );
}
