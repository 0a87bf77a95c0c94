//! Disks that become replicas. A disk with data that may be needed is refused by name before anything is written
//! anywhere, and overwritten only on the operator's word; a replica that was refused, or whose disk was restored, is
//! made good by `volume recreate`.

use std::fs::{self, File, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, START_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::disk::LoopDisk;
use blkrepl_tests::mount::{self, SmallDisk};
use blkrepl_tests::plan::NodePlan;
use blkrepl_tests::proc::{Finished, refused, run_ok};
use blkrepl_tests::proxy::{Condition, Proxy, Traffic};
use blkrepl_tests::report::{measured, skipped};
use blkrepl_tests::status::numbers_named;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::{wait_for, wait_until};
use blkrepl_tests::{Cluster, ClusterOptions, files, scenario, with_cluster};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 64 * MIB;
const STEP_LIMIT: Duration = Duration::from_secs(30);

/// Puts a file system on a disk.
fn mkfs(disk: &LoopDisk, label: &str) -> Result<()> {
    let device = disk.device()?;
    let args = ["-q".as_ref(), "-L".as_ref(), label.as_ref(), device.as_os_str()];
    run_ok("mkfs.ext4", &args, STEP_LIMIT)?;
    Ok(File::open(device)?.sync_all()?)
}

/// Keeps what a disk holds now, to compare with later.
fn keep(disk: &LoopDisk) -> Result<PathBuf> {
    let kept = disk.image().with_extension("kept");
    std::io::copy(&mut File::open(disk.device()?)?, &mut File::create(&kept)?)?;
    Ok(kept)
}

fn is_as(disk: &LoopDisk, kept: &Path) -> Result<()> {
    files::compare(&disk.device()?, kept, SIZE)
}

fn shown(disk: &LoopDisk) -> Result<String> {
    Ok(disk.device()?.display().to_string())
}

/// Two data nodes and a witness that have formed a cluster without a volume, `disks` under the data nodes named.
fn with_disks(name: &str, nodes: &[&str], body: impl FnOnce(&mut Cluster, &[LoopDisk]) -> Result<()>) {
    if let Some(reason) = mount::unavailable() {
        skipped(name, &reason);
        return;
    }
    // Outlives the cluster.
    let scratch = scratch_dir().unwrap_or_else(|reason| panic!("{reason:#}"));
    let disks =
        nodes.iter().map(|node| LoopDisk::new(scratch.path(), node, SIZE)).collect::<Result<Vec<_>>>();
    let disks = disks.unwrap_or_else(|reason| panic!("{reason:#}"));
    let data_paths = nodes.iter().zip(&disks).map(|(node, disk)| Ok(((*node).to_owned(), disk.device()?)));
    let data_paths = data_paths.collect::<Result<_>>().unwrap_or_else(|reason| panic!("{reason:#}"));
    let options = ClusterOptions { data_paths, create_volume: false, ..ClusterOptions::sized(SIZE) };
    scenario(
        name,
        || Cluster::prepare(options),
        |cluster| {
            cluster.start_all()?;
            cluster.wait_formed()?;
            body(cluster, &disks)
        },
    );
}

fn create(cluster: &Cluster, asked: &str, more: &[&str]) -> Result<Finished> {
    let size = SIZE.to_string();
    let args = [&["volume", "create", "vol0", "--size", &size], more].concat();
    cluster.cli(asked, &args)
}

fn write(cluster: &Cluster, at: u64, count: u64, byte: u8) -> Result<()> {
    let mut link = connect_any(&cluster.targets()?, FAILOVER_LIMIT)?;
    for index in 0..count {
        link.write(at + index * MIB, &vec![byte; MIB as usize])?;
    }
    link.flush()
}

/// What was written last is compared in any case when a replica returns; waits until that is over.
fn wait_for_no_intents(cluster: &Cluster) -> Result<()> {
    wait_for("the intents to go", SYNC_LIMIT, || {
        let shown = cluster.cli("n1", &["volume", "show", "vol0", "--json"])?.ok()?.stdout;
        let regions = numbers_named(&serde_json::from_str(&shown)?, "intent_regions");
        ensure!(regions == [0, 0], "there are some yet: {regions:?}");
        Ok(())
    })
}

#[test]
fn a_disk_with_a_file_system_is_overwritten_only_if_its_node_is_named() {
    with_disks("disk_in_use", &["n2"], |cluster, disks| {
        let disk = &disks[0];
        mkfs(disk, "precious")?;
        let kept = keep(disk)?;
        for asked in ["n1", "n2", "n3"] {
            let words = ["n2: ", &shown(disk)?, "ext4", "precious", "Nothing was changed", "--overwrite n2"];
            refused(&create(cluster, asked, &[])?, &words)?;
        }
        // `--overwrite` for another node does not count.
        refused(&create(cluster, "n1", &["--overwrite", "n1"])?, &["n1 is the first replica"])?;
        refused(&create(cluster, "n1", &["--overwrite", "n3"])?, &["n3 gets no replica"])?;
        cluster.check_without_vol0()?;
        is_as(disk, &kept)?;
        let done = create(cluster, "n3", &["--overwrite", "n2"])?.ok()?;
        ensure!(done.stdout.trim() == "volume vol0 is created", "{}", done.stdout);
        cluster.wait_in_sync(SYNC_LIMIT)?;
        ensure!(is_as(disk, &kept).is_err(), "the file system is still there");
        cluster.compare_replicas()
    });
}

#[test]
fn what_the_first_disk_holds_becomes_the_volume() {
    with_disks("first_disk_counts", &["n1", "n2"], |cluster, disks| {
        mkfs(&disks[0], "precious")?;
        let kept = keep(&disks[0])?;
        let words = ["n1: ", &shown(&disks[0])?, "ext4", "would start from that", "first in --replicas"];
        refused(&create(cluster, "n2", &[])?, &words)?;
        cluster.check_without_vol0()?;
        let done = create(cluster, "n2", &["--replicas", "n1,n2"])?.ok()?;
        for word in [&shown(&disks[0])?, "on n1", "copied to n2", "ext4", "precious"] {
            ensure!(done.stdout.contains(word), "the answer lacks {word:?}: {}", done.stdout);
        }
        cluster.wait_in_sync(SYNC_LIMIT)?;
        is_as(&disks[0], &kept)?;
        is_as(&disks[1], &kept)
    });
}

#[test]
fn blank_disks_need_no_word() {
    with_disks("blank_disks", &["n1", "n2"], |cluster, _| {
        create(cluster, "n1", &["--replicas", "n2,n1"])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        write(cluster, 0, 1, 7)?;
        cluster.compare_replicas()
    });
}

#[test]
fn a_disk_that_somebody_uses_is_refused_whoever_is_named() {
    with_disks("disk_held", &["n2"], |cluster, disks| {
        let disk = &disks[0];
        mkfs(disk, "precious")?;
        let at = disk.image().with_extension("mounted");
        fs::create_dir(&at)?;
        run_ok("mount", &[disk.device()?.as_os_str(), at.as_os_str()], STEP_LIMIT)?;
        let done = create(cluster, "n1", &["--overwrite", "n2"]);
        run_ok("umount", &[at.as_os_str()], STEP_LIMIT)?;
        refused(&done?, &["n2: ", &shown(disk)?, "mounted at", &at.display().to_string()])?;
        cluster.check_without_vol0()
    });
}

#[test]
fn the_disk_of_another_volume_is_refused_whoever_is_named() {
    with_disks("disk_of_another", &["n2"], |cluster, disks| {
        create(cluster, "n1", &[])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let config = cluster.node("n2")?.config;
        let text = fs::read_to_string(&config)?;
        fs::write(&config, format!("{text}\n[volume.vol1]\ndata = \"{}\"\n", shown(&disks[0])?))?;
        cluster.stop_node("n2")?;
        cluster.restart("n2")?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let size = SIZE.to_string();
        let done = cluster.cli("n1", &["volume", "create", "vol1", "--size", &size, "--overwrite", "n2"])?;
        refused(&done, &["n2: ", &shown(&disks[0])?, "belongs to volume vol0"])?;
        ensure!(cluster.status_of("n1")?.volume("vol1").is_err(), "vol1 was created");
        Ok(())
    });
}

/// The disk's node was down when the volume was created, so it could not be asked to check the disk.
#[test]
fn a_node_that_comes_later_refuses_by_itself() {
    with_disks("disk_of_a_late_node", &["n2"], |cluster, disks| {
        let disk = &disks[0];
        mkfs(disk, "precious")?;
        let kept = keep(disk)?;
        cluster.stop_node("n2")?;
        refused(&create(cluster, "n1", &["--overwrite", "n2"])?, &["n2 cannot be reached"])?;
        let done = create(cluster, "n1", &[])?.ok()?;
        ensure!(done.stdout.contains("n2 cannot be reached"), "{}", done.stdout);
        write(cluster, 0, 1, 7)?;
        cluster.restart("n2")?;
        let words = [&shown(disk)?, "ext4", "precious", "volume recreate vol0 --discard-data"];
        let reason = cluster.wait_failed("n2", "vol0", &words)?;
        // Refused in its turn, and that changes nothing.
        refused(&cluster.cli("n2", &["volume", "recreate", "vol0"])?, &["ext4", "--discard-data"])?;
        ensure!(
            cluster.wait_failed("n2", "vol0", &[])? == reason,
            "the refusal took the place of the failure"
        );
        is_as(disk, &kept)?;
        cluster.cli("n2", &["volume", "recreate", "vol0", "--discard-data"])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()
    });
}

/// Stops n2: the volume's only replica in sync is that of n1.
fn n1_alone_in_sync(cluster: &mut Cluster) -> Result<()> {
    cluster.wait_in_sync(SYNC_LIMIT)?;
    cluster.stop_node("n2")?;
    cluster.wait_removed("n1", &["vol0"], "n2", FAILOVER_LIMIT)
}

/// The same, and n1 stops, too.
fn leave_n1_the_last(cluster: &mut Cluster) -> Result<()> {
    n1_alone_in_sync(cluster)?;
    cluster.stop_node("n1")
}

fn lose_metadata(cluster: &Cluster, node: &str) -> Result<()> {
    Ok(fs::remove_file(cluster.node(node)?.meta()?)?)
}

/// No resync would overwrite the disk of the last replica, until another replica is promoted by force.
#[test]
fn the_last_replica_takes_no_disk_that_holds_something_unasked() {
    with_disks("disk_of_the_last", &["n1"], |cluster, disks| {
        let disk = &disks[0];
        create(cluster, "n1", &[])?.ok()?;
        leave_n1_the_last(cluster)?;
        lose_metadata(cluster, "n1")?;
        mkfs(disk, "precious")?;
        let kept = keep(disk)?;
        cluster.restart("n1")?;
        cluster.restart("n2")?;
        let words = [&shown(disk)?, "ext4", "precious", "blkrepl promote vol0 --force"];
        cluster.wait_failed("n1", "vol0", &words)?;
        cluster.cli("n2", &["promote", "vol0", "--force"])?.ok()?;
        write(cluster, 0, 1, 7)?;
        cluster.wait_failed("n1", "vol0", &["precious"])?;
        // Its node has a better copy now, and the word of a force does not count any more.
        refused(&cluster.cli("n1", &["promote", "vol0", "--force"])?, &["precious"])?;
        is_as(disk, &kept)?;
        cluster.cli("n1", &["volume", "recreate", "vol0", "--discard-data"])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()
    });
}

/// A node that was stopped knows its disk by what it left there; one that was killed has to be told.
#[test]
fn the_last_replica_without_its_metadata_is_claimed_by_force() {
    for (name, killed) in [("last_disk_claimed", true), ("last_disk_known", false)] {
        with_disks(name, &["n1", "n2"], |cluster, disks| {
            mkfs(&disks[0], "precious")?;
            let kept = keep(&disks[0])?;
            create(cluster, "n1", &["--replicas", "n1,n2"])?.ok()?;
            n1_alone_in_sync(cluster)?;
            if killed {
                cluster.kill("n1")?
            } else {
                cluster.stop_node("n1")?
            }
            lose_metadata(cluster, "n1")?;
            cluster.restart("n1")?;
            if killed {
                cluster.wait_failed("n1", "vol0", &["precious"])?;
            }
            let words: &[&str] = if killed { &["precious", "--force"] } else { &["--force"] };
            wait_for("the force to be asked for", FAILOVER_LIMIT, || {
                refused(&cluster.cli("n1", &["promote", "vol0"])?, words)
            })?;
            cluster.cli("n1", &["promote", "vol0", "--force"])?.ok()?;
            cluster.restart("n2")?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
            disks.iter().try_for_each(|disk| is_as(disk, &kept))
        });
    }
}

/// The disk of a stopped node is mounted by the UUID of the client's file system. Later it gets another one.
#[test]
fn a_disk_that_found_another_use_is_not_taken_back_and_one_that_was_mounted_is() {
    with_disks("disk_in_other_use", &["n1", "n2"], |cluster, disks| {
        let disk = &disks[1];
        mkfs(&disks[0], "client")?;
        create(cluster, "n1", &["--replicas", "n1,n2"])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.stop_node("n2")?;
        cluster.wait_removed("n1", &["vol0"], "n2", FAILOVER_LIMIT)?;
        let at = disk.image().with_extension("mounted");
        fs::create_dir(&at)?;
        run_ok("mount", &[disk.device()?.as_os_str(), at.as_os_str()], STEP_LIMIT)?;
        run_ok("umount", &[at.as_os_str()], STEP_LIMIT)?;
        cluster.restart("n2")?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        files::compare(&disks[0].device()?, &disk.device()?, SIZE)?;

        cluster.stop_node("n2")?;
        mkfs(disk, "precious")?;
        let kept = keep(disk)?;
        cluster.restart("n2")?;
        let words = [&shown(disk)?, "precious", "volume recreate vol0 --discard-data"];
        cluster.wait_failed("n2", "vol0", &words)?;
        is_as(disk, &kept)?;
        cluster.cli("n2", &["volume", "recreate", "vol0", "--discard-data"])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        files::compare(&disks[0].device()?, &disk.device()?, SIZE)
    });
}

/// A replica was made anew and its primary is away, so nothing is copied to it yet.
#[test]
fn a_disk_that_lay_idle_is_looked_at_again_before_anything_is_copied_to_it() {
    with_disks("idle_disk", &["n2"], |cluster, disks| {
        let disk = &disks[0];
        create(cluster, "n1", &[])?.ok()?;
        leave_n1_the_last(cluster)?;
        mkfs(disk, "given up")?;
        cluster.restart("n2")?;
        wait_for("the replica to be made anew", START_LIMIT, || {
            cluster.cli("n2", &["volume", "recreate", "vol0", "--discard-data"])?.ok()
        })?;
        // The operator's word outlives the run that heard it.
        cluster.stop_node("n2")?;
        cluster.restart("n2")?;
        wait_for("the replica to run", START_LIMIT, || {
            let replica = cluster.status_of("n2")?.volume("vol0")?.replica("n2")?.clone();
            ensure!(replica.more["epoch"].is_u64(), "{replica:?}");
            Ok(())
        })?;
        cluster.stop_node("n2")?;
        mkfs(disk, "precious")?;
        let kept = keep(disk)?;
        cluster.restart("n2")?;
        cluster.restart("n1")?;
        cluster.wait_failed("n2", "vol0", &["precious"])?;
        write(cluster, 0, 1, 7)?;
        is_as(disk, &kept)?;
        cluster.cli("n2", &["volume", "recreate", "vol0", "--discard-data"])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()
    });
}

#[test]
fn a_missing_device_is_no_file_in_memory() {
    let data_paths = [("n2".to_owned(), PathBuf::from("/dev/blkrepl-no-such-disk"))].into();
    let options = ClusterOptions { data_paths, create_volume: false, ..ClusterOptions::sized(SIZE) };
    scenario(
        "missing_device",
        || Cluster::prepare(options),
        |cluster| {
            cluster.start_all()?;
            cluster.wait_formed()?;
            let words = ["n2: there is no device /dev/blkrepl-no-such-disk"];
            refused(&create(cluster, "n1", &[])?, &words)?;
            cluster.check_without_vol0()
        },
    );
}

/// The disk of a secondary is set back to last week while its node is down: the node cannot know.
#[test]
fn a_restored_copy_is_compared_and_gets_what_differs() {
    with_cluster("restored_copy", ClusterOptions::sized(SIZE).brief_intents(), |cluster| {
        write(cluster, 0, 48, 0x11)?;
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        let node = cluster.secondary()?;
        refused(
            &cluster.cli(&primary, &["volume", "recreate", "vol0", "--compare"])?,
            &["is primary of vol0"],
        )?;
        let data = cluster.node(&node)?.data()?.clone();
        wait_for_no_intents(cluster)?;
        cluster.stop_node(&node)?;
        // Else it may be taken for the member that it was, for a moment after its start.
        cluster.wait_removed("n1", &["vol0"], &node, FAILOVER_LIMIT)?;
        let old = vec![0x22; 3 * MIB as usize];
        OpenOptions::new().write(true).open(&data)?.write_all_at(&old, 8 * MIB)?;
        cluster.restart(&node)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        ensure!(cluster.compare_replicas().is_err(), "the old content was noticed");
        let done = cluster.cli(&node, &["volume", "recreate", "vol0", "--compare"])?.ok()?;
        ensure!(done.stdout.contains("compared in full"), "{}", done.stdout);
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()?;
        let last = cluster.finished_resync(&primary, &node)?;
        let numbers = |name| numbers_named(&last, name).pop().unwrap_or_default();
        measured("restored_copy", &last["text"].to_string());
        ensure!(numbers("total_bytes") == SIZE, "not everything was compared: {last}");
        ensure!(numbers("moved_bytes") == 3 * MIB, "what is equal was copied, too: {last}");
        Ok(())
    });
}

/// As a mount does that found the client's file system on the disk of a replica.
#[test]
fn what_was_written_past_a_closed_replica_is_noticed_and_given_up() {
    with_cluster("written_past", ClusterOptions::sized(SIZE).brief_intents(), |cluster| {
        write(cluster, 0, 48, 0x11)?;
        let node = cluster.secondary()?;
        let data = cluster.node(&node)?.data()?.clone();
        wait_for_no_intents(cluster)?;
        cluster.stop_node(&node)?;
        // Else it may be taken for the member that it was, for a moment after its start.
        cluster.wait_removed("n1", &["vol0"], &node, FAILOVER_LIMIT)?;
        let file = OpenOptions::new().write(true).open(&data)?;
        file.write_all_at(&[0x22; 100], 1080)?;
        file.write_all_at(&[0x22; 4096], 40 * MIB)?;
        cluster.restart(&node)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()?;
        let events = cluster.volume_events(&node)?;
        let told =
            |e: &&serde_json::Value| e["text"].as_str().is_some_and(|t| t.contains("past the replication"));
        ensure!(events.iter().find(told).is_some(), "no event tells of it");
        Ok(())
    });
}

/// All nodes stop at once, and the disks of all replicas are mounted by the UUID of the client's file system.
#[test]
fn replicas_that_were_all_written_past_go_on_with_one_content() {
    with_cluster("all_written_past", ClusterOptions::sized(SIZE).brief_intents(), |cluster| {
        write(cluster, 0, 48, 0x11)?;
        wait_for_no_intents(cluster)?;
        cluster.stop()?;
        for (node, byte) in cluster.data_nodes()?.iter().zip([0x22, 0x33]) {
            let file = OpenOptions::new().write(true).open(node.data()?)?;
            file.write_all_at(&[byte; 100], 1080)?;
            file.write_all_at(&[byte; 4096], 40 * MIB)?;
        }
        cluster.start_all()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()
    });
}

/// The config of a node was changed, so that one volume's replica would be made anew in the file of another.
#[test]
fn a_replica_is_not_made_anew_over_another_volume() {
    with_cluster("recreate_over_another", ClusterOptions::sized(SIZE), |cluster| {
        cluster.create_volume("vol1", SIZE, &["n1", "n2"])?;
        cluster.wait_volumes_in_sync("n1", &["vol0", "vol1"], SYNC_LIMIT)?;
        let node = cluster.node("n2")?;
        let text = fs::read_to_string(&node.config)?;
        let data = node.data()?.display().to_string();
        fs::write(&node.config, format!("{text}\n[volume.vol1]\ndata = \"{data}\"\n"))?;
        cluster.stop_node("n2")?;
        cluster.restart("n2")?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        for how in ["--discard-data", "--compare"] {
            let done = cluster.cli("n2", &["volume", "recreate", "vol1", how])?;
            refused(&done, &[&data, "belongs to volume vol0"])?;
        }
        write(cluster, 0, 1, 7)?;
        cluster.compare_replicas()
    });
}

#[test]
fn a_refused_recreation_leaves_the_failure_and_the_files() {
    with_cluster("refused_recreation", ClusterOptions::sized(SIZE), |cluster| {
        let node = cluster.secondary()?;
        let data = cluster.node(&node)?.data()?.clone();
        cluster.kill(&node)?;
        OpenOptions::new().write(true).open(&data)?.set_len(SIZE / 2)?;
        cluster.restart(&node)?;
        let reason = cluster.wait_failed(&node, "vol0", &[])?;
        refused(&cluster.cli(&node, &["volume", "recreate", "vol0"])?, &["--discard-data", "--compare"])?;
        ensure!(
            cluster.wait_failed(&node, "vol0", &[])? == reason,
            "the refusal took the place of the failure"
        );
        // Mended, it goes on from where it was.
        cluster.kill(&node)?;
        OpenOptions::new().write(true).open(&data)?.set_len(SIZE)?;
        cluster.restart(&node)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()
    });
}

#[test]
fn a_volume_that_is_larger_than_the_disk_is_told_of_and_one_without_room_refused() {
    const NAME: &str = "room";
    if let Some(reason) = mount::unavailable() {
        skipped(NAME, &reason);
        return;
    }
    let scratch = scratch_dir().unwrap_or_else(|reason| panic!("{reason:#}"));
    let mut small = None;
    let make = || {
        let disk = SmallDisk::mount(&scratch.path().join("image"), 48 * MIB, &scratch.path().join("small"))?;
        let data_paths = [("n2".to_owned(), disk.path().join("vol0.data"))].into();
        let base = Some(disk.path().to_owned());
        small = Some(disk);
        Cluster::prepare(ClusterOptions {
            data_paths,
            base,
            create_volume: false,
            ..ClusterOptions::sized(SIZE)
        })
    };
    scenario(NAME, make, |cluster| {
        cluster.start_all()?;
        cluster.wait_formed()?;
        let size = |size| cluster.cli("n1", &["volume", "create", "vol0", "--size", size]);
        refused(&size("1TiB")?, &["n1: ", "n2: ", "metadata alone needs", "free some space"])?;
        cluster.check_without_vol0()?;
        let done = size("256MiB")?.ok()?;
        for word in ["n1: ", "n2: ", "may grow to 256 MiB"] {
            ensure!(done.stdout.contains(word), "the answer lacks {word:?}: {}", done.stdout);
        }
        cluster.wait_in_sync(SYNC_LIMIT)?;
        Ok(())
    });
}

#[test]
fn a_replica_without_space_goes_on_by_itself_when_there_is_some() {
    const NAME: &str = "space_again";
    if let Some(reason) = mount::unavailable() {
        skipped(NAME, &reason);
        return;
    }
    let scratch = scratch_dir().unwrap_or_else(|reason| panic!("{reason:#}"));
    let ballast = scratch.path().join("small/ballast");
    let mut small = None;
    let make = || {
        let disk = SmallDisk::mount(&scratch.path().join("image"), 128 * MIB, &scratch.path().join("small"))?;
        files::make_random(&ballast, 80 * MIB, 1)?;
        let data_paths = [("n2".to_owned(), disk.path().join("vol0.data"))].into();
        small = Some(disk);
        Cluster::prepare(ClusterOptions { data_paths, ..ClusterOptions::sized(SIZE) })
    };
    scenario(NAME, make, |cluster| {
        cluster.start_all()?;
        write(cluster, 0, 8, 0x11)?;
        write(cluster, 0, 56, 0x22)?;
        let reason = cluster.wait_failed("n2", "vol0", &["no space left"])?;
        // Refusals have no effect, and a full disk is no reason to throw the copy away.
        refused(&cluster.cli("n2", &["volume", "recreate", "vol0"])?, &["exists and may hold data"])?;
        ensure!(
            cluster.wait_failed("n2", "vol0", &[])? == reason,
            "the refusal took the place of the failure"
        );
        fs::remove_file(&ballast)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()?;
        let events = cluster.volume_events("n1")?;
        let last = events.iter().rev().find(|e| e["kind"] == "resync_started");
        let bytes = last.and_then(|e| numbers_named(e, "bytes").pop());
        measured(NAME, &format!("resync of {bytes:?} bytes"));
        ensure!(bytes.is_some_and(|bytes| bytes < SIZE), "everything was compared: {last:?}");
        Ok(())
    });
}

/// Puts a proxy on each way of control messages from or to n1, and one before each node's sessions.
fn wire_around_n1(plans: &mut [NodePlan], proxies: &mut Vec<Proxy>) -> Result<()> {
    let n1 = plans[0].id;
    let ids = Vec::from_iter(plans.iter().map(|plan| plan.id));
    for plan in plans {
        let mut add = |traffic, to| -> Result<SocketAddr> {
            let proxy = Proxy::start(&plan.name, traffic, (Ipv4Addr::LOCALHOST, 0).into(), to, 1)?;
            Ok(proxies.push_mut(proxy).at())
        };
        for from in ids.iter().filter(|from| (**from == n1) != (plan.id == n1)) {
            plan.control_at.insert(*from, add(Traffic::Control, plan.control_listen())?);
        }
        plan.peer_at = Some(add(Traffic::Peer, plan.peer_listen())?);
    }
    Ok(())
}

/// The primary's proposal of the join is held back on its way to the majority, and arrives after the replica is new.
#[test]
fn a_replica_that_is_recreated_while_it_joins_does_not_fail() -> Result<()> {
    let options = ClusterOptions { lease_ms: Some(30_000), neighbours: false, ..ClusterOptions::sized(MIB) };
    let mut proxies = Vec::new();
    let cluster = Cluster::prepare_wired(options.listed(), |plans| wire_around_n1(plans, &mut proxies))?;
    let of = |traffic| proxies.iter().filter(move |proxy| proxy.traffic() == traffic);
    let hold = |traffic| of(traffic).for_each(|proxy| proxy.set(Condition::black_hole()));
    let release = |traffic| of(traffic).for_each(|proxy| proxy.heal(false));
    let joins = |cluster: &Cluster, said: &str| {
        cluster.log("n1").lines().filter(|line| line.contains(said) && line.contains("Join")).count()
    };
    let recreate =
        |cluster: &Cluster| cluster.cli("n2", &["volume", "recreate", "vol0", "--discard-data"])?.ok();
    scenario(
        "recreated_joining",
        || Ok(cluster),
        |cluster| {
            cluster.start_all()?;
            cluster.cli("n1", &["log", "blkrepl_node::volumes=debug"])?.ok()?;
            ensure!(cluster.wait_primary(SYNC_LIMIT)? == "n1");

            hold(Traffic::Peer);
            recreate(cluster)?;
            let epoch = |node| anyhow::Ok(cluster.status_of(node)?.volume("vol0")?.epoch);
            let newest = epoch("n2")?;
            wait_until("n1 to know the epoch", SYNC_LIMIT, || epoch("n1").is_ok_and(|own| own >= newest))?;
            let proposed = joins(cluster, "proposes a change");
            let applied = joins(cluster, "Applied");
            hold(Traffic::Control);
            release(Traffic::Peer);
            wait_until("the proposal", SYNC_LIMIT, || joins(cluster, "proposes a change") > proposed)?;
            hold(Traffic::Peer);
            wait_for("n2 and n3 to have a leader", FAILOVER_LIMIT, || recreate(cluster))?;
            ensure!(
                joins(cluster, "Applied") == applied && joins(cluster, "Refused") == 0,
                "the join was decided before the replica was new"
            );

            release(Traffic::Control);
            let newest = cluster.status_of("n2")?.volume("vol0")?.epoch;
            wait_for("the end of the proposal", SYNC_LIMIT, || {
                ensure!(cluster.status_of("n1")?.volume("vol0")?.epoch >= newest, "n1 lacks the epoch");
                ensure!(
                    joins(cluster, "has ended") == joins(cluster, "proposes a change"),
                    "it is under way"
                );
                Ok(())
            })?;
            ensure!(joins(cluster, "Applied") == applied, "the empty replica has joined");
            release(Traffic::Peer);
            cluster.wait_in_sync(SYNC_LIMIT)?;
            let log = cluster.log("n2");
            let failure = log.lines().find(|line| line.contains("this replica failed"));
            ensure!(failure.is_none(), "{failure:?}");
            cluster.compare_replicas()
        },
    );
    Ok(())
}

#[test]
fn a_restarted_member_is_not_recreated_until_another_has_taken_over() {
    with_cluster("recreate_restarted", ClusterOptions::sized(4 * MIB), |cluster| {
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        let secondary = cluster.secondary()?;
        // Without the third node, neither member is taken out.
        ["n3", &primary, &secondary].iter().try_for_each(|node| cluster.kill(node))?;
        ["n3", &primary].iter().try_for_each(|node| cluster.restart(node))?;
        wait_for("a refusal", FAILOVER_LIMIT, || {
            let done = cluster.cli(&primary, &["volume", "recreate", "vol0", "--discard-data"])?;
            refused(&done, &["may be the last good one"])
        })?;
        cluster.restart(&secondary)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()
    });
}
