//! Files and disks that have content become volumes in place, and former disks of DRBD's do, which get back what DRBD
//! needs. DRBD's metadata is made here, as its tools make it; DRBD itself is in `guest::drbd`.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::disk::LoopDisk;
use blkrepl_tests::proc::{Finished, refused, run, run_ok};
use blkrepl_tests::report::{measured, skipped};
use blkrepl_tests::status::numbers_named;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, files, scenario};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 64 * MIB;
const STEP_LIMIT: Duration = Duration::from_secs(30);

/// Two data nodes and a witness without a volume, and a directory for disks, which outlives them.
fn with_nodes(name: &str, body: impl FnOnce(&mut Cluster, &Path) -> Result<()>) {
    let scratch = scratch_dir().unwrap_or_else(|reason| panic!("{reason:#}"));
    let options = ClusterOptions { create_volume: false, ..ClusterOptions::sized(SIZE) };
    scenario(
        name,
        || Cluster::prepare(options),
        |cluster| {
            cluster.start_all()?;
            cluster.wait_formed()?;
            body(cluster, scratch.path())
        },
    );
}

/// The same with a disk for each data node.
fn with_disks(name: &str, body: impl FnOnce(&mut Cluster, &mut [LoopDisk; 2]) -> Result<()>) {
    if let Some(reason) = LoopDisk::unavailable() {
        return skipped(name, &reason);
    }
    let scratch = scratch_dir().unwrap_or_else(|reason| panic!("{reason:#}"));
    let disk = |node| LoopDisk::new(scratch.path(), node, SIZE).unwrap_or_else(|reason| panic!("{reason:#}"));
    let mut disks = ["n1", "n2"].map(disk);
    with_nodes(name, |cluster, _| body(cluster, &mut disks));
}

fn on(node: &str, path: &Path) -> String {
    format!("{node}:{}", path.display())
}

fn adopt(cluster: &Cluster, asked: &str, source: &str, more: &[&str]) -> Result<Finished> {
    cluster.cli(asked, &[&["volume", "create", "vol0", "--adopt", source], more].concat())
}

fn told(done: &Finished, words: &[&str]) -> Result<()> {
    for word in words {
        ensure!(done.stdout.contains(word), "the answer lacks {word:?}: {}", done.stdout);
    }
    Ok(())
}

/// Bytes that the resync of the other data node moved.
fn moved(cluster: &Cluster, name: &str) -> Result<u64> {
    let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
    let resync = cluster.finished_resync(&primary, if primary == "n1" { "n2" } else { "n1" })?;
    let number = |key| numbers_named(&resync, key).pop().context("a number");
    let total = number("total_bytes")?;
    let moved = number("moved_bytes")?;
    measured(name, &format!("{total} bytes compared, {moved} moved"));
    ensure!(total == cluster.size(), "not all was compared: {resync}");
    Ok(moved)
}

fn write(cluster: &Cluster, at: u64, byte: u8) -> Result<()> {
    let mut link = connect_any(&cluster.targets()?, FAILOVER_LIMIT)?;
    link.write(at, &vec![byte; MIB as usize])?;
    link.flush()
}

fn mkfs(disk: &LoopDisk, label: &[u8]) -> Result<()> {
    let device = disk.device()?;
    run_ok(
        "mkfs.ext4",
        &["-q".as_ref(), "-L".as_ref(), OsStr::from_bytes(label), device.as_os_str()],
        STEP_LIMIT,
    )?;
    Ok(File::open(device)?.sync_all()?)
}

fn keep(disk: &Path, as_name: &Path) -> Result<()> {
    std::io::copy(&mut File::open(disk)?, &mut File::create(as_name)?)?;
    Ok(())
}

#[test]
fn a_file_becomes_a_volume_as_it_is() {
    with_nodes("adopted_file", |cluster, dir| {
        let image = dir.join("an image");
        let kept = dir.join("kept");
        let file = File::create(&image)?;
        file.set_len(SIZE)?;
        file.write_all_at(&[7; 5 * MIB as usize], 20 * MIB)?;
        drop(file);
        fs::copy(&image, &kept)?;
        let source = on("n1", &image);
        refused(&adopt(cluster, "n3", &source, &["--size", "32MiB"])?, &["--size", "67108864 bytes"])?;
        refused(&adopt(cluster, "n3", &on("n3", &image), &[])?, &["n3 gets no replica"])?;
        refused(&adopt(cluster, "n3", &on("n1", &dir.join("no such")), &[])?, &["n1: there is no "])?;
        cluster.check_without_vol0()?;
        let done = adopt(cluster, "n3", &source, &["--size", "64MiB"])?.ok()?;
        let meta = cluster.node("n1")?.meta()?.display().to_string();
        told(&done, &["64 MiB", &image.display().to_string(), &meta])?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        files::compare(&image, &kept, SIZE)?;
        files::compare(cluster.node("n2")?.data()?, &kept, SIZE)?;
        ensure!(moved(cluster, "adopted_file")? == 5 * MIB, "more was moved than there is");
        // The file's path was never written into node.toml, and must still be known after a restart.
        cluster.stop()?;
        cluster.start_all()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        write(cluster, 0, 9)?;
        cluster.stop()?;
        files::compare(&image, cluster.node("n2")?.data()?, SIZE)?;
        ensure!(files::compare(&image, &kept, SIZE).is_err(), "it was not written to");
        cluster.start_all()
    });
}

#[test]
fn a_file_that_is_odd_or_in_use_is_refused_and_stays() {
    with_nodes("odd_file", |cluster, dir| {
        let image = dir.join("image");
        files::make_random(&image, 4 * MIB + 512, 1)?;
        let source = on("n1", &image);
        refused(
            &adopt(cluster, "n1", &source, &[])?,
            &["4194816 bytes", "truncate --size=%4096", "3584 zeroes"],
        )?;
        run_ok("truncate", &["--size=%4096".as_ref(), image.as_os_str()], STEP_LIMIT)?;
        let mut reader = Command::new("sleep").arg("60").stdin(Stdio::from(File::open(&image)?)).spawn()?;
        let done = adopt(cluster, "n1", &source, &[]);
        reader.kill()?;
        reader.wait()?;
        refused(&done?, &["in use", "sleep", &reader.id().to_string()])?;
        cluster.check_without_vol0()?;
        // Something is in the metadata's place, on the first node or the second.
        let in_the_way = cluster.node("n1")?.meta()?.to_owned();
        fs::create_dir(&in_the_way)?;
        refused(&adopt(cluster, "n1", &source, &[])?, &["n1: ", "exists", "move it away"])?;
        fs::remove_dir(in_the_way)?;
        let in_the_way = cluster.node("n2")?.data()?.to_owned();
        fs::write(&in_the_way, "precious")?;
        refused(&adopt(cluster, "n1", &source, &[])?, &["n2: ", "may hold data", "--overwrite n2"])?;
        ensure!(fs::read(&in_the_way)? == b"precious", "it was overwritten");
        fs::remove_file(in_the_way)?;
        ensure!(fs::metadata(&image)?.len() == 4 * MIB + 4096, "the file is gone");
        cluster.check_without_vol0()
    });
}

/// Its content may be older than the volume.
#[test]
fn a_file_outlives_the_volume_that_was_made_of_it() {
    with_nodes("outlives", |cluster, dir| {
        let image = dir.join("image");
        let kept = dir.join("kept");
        files::make_random(&image, SIZE, 1)?;
        fs::copy(&image, &kept)?;
        for _ in 0..2 {
            adopt(cluster, "n1", &on("n1", &image), &[])?.ok()?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
            cluster.cli("n2", &["volume", "delete", "vol0"])?.ok()?;
            wait_for("the removal of all but the file", STEP_LIMIT, || cluster.check_without_vol0())?;
            files::compare(&image, &kept, SIZE)?;
        }
        Ok(())
    });
}

#[test]
fn a_disk_becomes_a_volume_and_another_one_is_overwritten_only_if_its_node_is_named() {
    with_disks("adopted_disk", |cluster, disks| {
        let [first, second] = &*disks;
        // One label is Latin-1, and one ends in half a character.
        mkfs(first, b"caf\xe9")?;
        mkfs(second, b"precious \xc3")?;
        let kept = first.image().with_extension("kept");
        keep(&first.device()?, &kept)?;
        let source = on("n1", &first.device()?);
        let other = on("n2", &second.device()?);
        let places = ["--disk", &other];
        refused(&adopt(cluster, "n2", &source, &places)?, &["n2: ", "precious", "--overwrite n2"])?;
        refused(&adopt(cluster, "n2", &other, &["--disk", &other])?, &["one replica"])?;
        cluster.check_without_vol0()?;
        adopt(cluster, "n2", &source, &[&places[..], &["--overwrite", "n2"]].concat())?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        moved(cluster, "adopted_disk")?;
        for disk in [first, second] {
            files::compare(&disk.device()?, &kept, SIZE)?;
        }
        // The udev rule has to know it, though node.toml does not.
        let program = blkrepl_tests::binary::blkrepl()?;
        let mut asking = Command::new(program);
        asking.args(["volume", "on"]).arg(second.device()?).arg("--config").arg(cluster.node("n2")?.config);
        told(&run(&mut asking, STEP_LIMIT)?.ok()?, &["vol0"])?;
        write(cluster, 8 * MIB, 9)?;
        cluster.stop()?;
        files::compare(&first.device()?, &second.device()?, SIZE)?;
        cluster.start_all()
    });
}

#[test]
fn a_volume_on_a_disk_gets_a_replica_in_a_file_only_on_request() {
    with_disks("disk_to_file", |cluster, disks| {
        adopt(cluster, "n1", &on("n1", &disks[0].device()?), &["--replicas", "n1"])?.ok()?;
        let add = ["volume", "add-replica", "vol0", "--on", "n2"];
        for command in [add, ["node", "replace", "n1", "--by", "n2"]] {
            refused(&cluster.cli("n3", &command)?, &["on a disk on n1", "[volume.vol0]", "--as-file"])?;
        }
        ensure!(!cluster.node("n2")?.data()?.exists(), "n2 has made a file");
        cluster.cli("n3", &[&add[..], &["--as-file"]].concat())?.ok()?;
        files::compare(&disks[0].device()?, cluster.node("n2")?.data()?, SIZE)
    });
}

/// As the kubelet holds the disk of a pod.
#[test]
fn a_disk_that_a_loop_device_holds_by_a_path_outside_dev_is_in_use() {
    with_disks("held_by_another_path", |cluster, disks| {
        let disk = disks[0].device()?;
        let bound = disks[0].image().with_extension("bound");
        File::create(&bound)?;
        run_ok("mount", &["--bind".as_ref(), disk.as_os_str(), bound.as_os_str()], STEP_LIMIT)?;
        let holder = format!("/dev/loop{}", LoopDisk::new_number()?);
        let held = run_ok("losetup", &[holder.as_ref(), bound.as_os_str()], STEP_LIMIT);
        let done = adopt(cluster, "n1", &on("n1", &disk), &["--replicas", "n1"]);
        let freed = held.and_then(|_| run_ok("losetup", &["--detach", &holder], STEP_LIMIT));
        run_ok("umount", &["--lazy".as_ref(), bound.as_os_str()], STEP_LIMIT).and(freed)?;
        refused(&done?, &[&format!("{holder} shows it")])
    });
}

/// node.toml takes precedence, and no disk is taken over silently.
#[test]
fn a_place_that_node_toml_contradicts_is_told_of() {
    with_disks("contradicted_place", |cluster, disks| {
        let [first, second] = &*disks;
        let config = cluster.node("n1")?.config;
        let text = fs::read_to_string(&config)?;
        // Below /dev it is the operator's word.
        let links = tempfile::tempdir_in("/dev/shm")?;
        let link = links.path().join("second");
        std::os::unix::fs::symlink(second.device()?, &link)?;
        let with_second = format!("{text}\n[volume.vol0]\ndata = \"{}\"\n", link.display());
        fs::write(&config, &with_second)?;
        let again = |cluster: &mut Cluster| {
            cluster.stop_node("n1")?;
            cluster.restart("n1")?;
            cluster.wait_formed()
        };
        again(cluster)?;
        let source = on("n1", &first.device()?);
        refused(&adopt(cluster, "n2", &source, &[])?, &["node.toml puts vol0 on", "not on"])?;
        fs::write(&config, &text)?;
        again(cluster)?;
        mkfs(first, b"client")?;
        adopt(cluster, "n2", &source, &[])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        fs::write(&config, &with_second)?;
        cluster.stop_node("n1")?;
        cluster.restart("n1")?;
        cluster.wait_failed("n1", "vol0", &["node.toml puts vol0 on", "vol0.place", "--discard-data"])?;
        ensure!(second.used()? == 0, "it was written");
        cluster.cli("n1", &["volume", "recreate", "vol0", "--discard-data"])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        files::compare(&first.device()?, &second.device()?, SIZE)
    });
}

/// What DRBD 8.4 has behind the content of a disk: a superblock, a log, and a bitmap of one block.
const METADATA: u64 = SIZE - 72 * 512 - 4096;
const SUPERBLOCK: u64 = SIZE - 4096;

/// Makes a disk a side of a pair that was in use: its generation, and the one that its peer was left behind with.
fn make_side(disk: &LoopDisk, generation: u64, left_behind: u64) -> Result<()> {
    let file = OpenOptions::new().write(true).open(disk.device()?)?;
    let mut superblock = [0; 4096];
    let mut put = |at: usize, bytes: &[u8]| superblock[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &(METADATA / 512).to_be_bytes());
    put(8, &generation.to_be_bytes());
    put(16, &left_behind.to_be_bytes());
    let negative = |sectors: i32| (-sectors).cast_unsigned();
    // Consistent and up to date; magic number, sectors, places of log and bitmap, bytes for a bit.
    for (at, value) in
        [(56, 0x11), (60, 0x8374_026c), (64, 80), (68, negative(64)), (76, negative(72)), (80, 4096)]
    {
        put(at, &u32::to_be_bytes(value));
    }
    file.write_all_at(&superblock, SUPERBLOCK)?;
    file.write_all_at(&[if left_behind == 0 { 0 } else { 0xff }; 512], METADATA)?;
    Ok(file.sync_all()?)
}

/// The generation that DRBD finds, if it finds any, and whether its bitmap is clear.
fn side(disk: &LoopDisk) -> Result<Option<(u64, bool)>> {
    let mut superblock = [0; 4096];
    let mut bitmap = [0; 4096];
    let device = File::open(disk.device()?)?;
    device.read_exact_at(&mut superblock, SUPERBLOCK)?;
    device.read_exact_at(&mut bitmap, METADATA)?;
    let is_there = superblock[60..64] == 0x8374_026c_u32.to_be_bytes();
    let generation = u64::from_be_bytes(superblock[8..16].try_into()?);
    Ok(is_there.then_some((generation, bitmap == [0; 4096])))
}

/// A pair whose second side lacks one megabyte, or nothing.
fn make_pair(disks: &[LoopDisk; 2], generations: [(u64, u64); 2], lacks: bool) -> Result<()> {
    mkfs(&disks[0], b"client")?;
    std::io::copy(
        &mut File::open(disks[0].device()?)?,
        &mut OpenOptions::new().write(true).open(disks[1].device()?)?,
    )?;
    for (disk, (generation, left_behind)) in disks.iter().zip(generations) {
        make_side(disk, generation, left_behind)?;
    }
    if lacks {
        let newer = OpenOptions::new().write(true).open(disks[0].device()?)?;
        newer.write_all_at(&[7; MIB as usize], 40 * MIB)?;
        newer.sync_all()?;
    }
    Ok(())
}

fn sources(disks: &[LoopDisk; 2]) -> Result<[String; 2]> {
    Ok([on("n1", &disks[0].device()?), on("n2", &disks[1].device()?)])
}

#[test]
fn a_pair_of_drbd_is_taken_over_without_a_copy_and_given_back() {
    with_disks("drbd_pair", |cluster, disks| {
        make_pair(disks, [(0x1111, 0), (0x1110, 0)], false)?;
        let [first, second] = sources(disks)?;
        // The size is DRBD's, and it is not taken for any other disk.
        refused(
            &adopt(cluster, "n3", &first, &["--disk", &second, "--size", "64MiB"])?,
            &["does not agree"],
        )?;
        ensure!(side(&disks[0])? == Some((0x1111, true)), "DRBD's metadata was changed");
        let done = adopt(cluster, "n3", &first, &["--disk", &second])?.ok()?;
        told(&done, &["vol0 is created", "n2 gets what differs"])?;
        let volume = cluster.wait_in_sync(SYNC_LIMIT)?;
        ensure!(volume.size == METADATA, "it has {} bytes", volume.size);
        let resync = cluster.finished_resync("n1", "n2")?;
        measured("drbd_pair", &resync["text"].to_string());
        ensure!(numbers_named(&resync, "moved_bytes") == [0], "equal sides were copied: {resync}");
        for disk in &*disks {
            ensure!(side(disk)?.is_none(), "DRBD could take the disk again");
        }
        write(cluster, 0, 9)?;
        let release =
            |cluster: &Cluster, asked| cluster.cli(asked, &["volume", "release", "vol0", "--to-drbd"]);
        told(&release(cluster, "n3")?.ok()?, &["DRBD's again", "equal on n1 and n2", "drbdadm up"])?;
        let sides = [side(&disks[0])?, side(&disks[1])?];
        ensure!(sides[0] == sides[1] && sides[0].is_some_and(|(_, clear)| clear), "{sides:?}");
        ensure!(
            sides[0].is_some_and(|(generation, _)| generation != 0x1110),
            "the old generation: {sides:?}"
        );
        told(&release(cluster, "n2")?.ok()?, &["DRBD's again"])?;
        files::compare(&disks[0].device()?, &disks[1].device()?, METADATA)?;
        // A second conversion begins like the first.
        adopt(cluster, "n2", &second, &["--disk", &first])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        ensure!(cluster.wait_primary(FAILOVER_LIMIT)? == "n2", "the other one was named");
        Ok(())
    });
}

#[test]
fn of_unequal_sides_the_newer_one_counts_and_the_other_is_not_overwritten_unasked() {
    with_disks("drbd_unequal", |cluster, disks| {
        make_pair(disks, [(0x2222, 0x1110), (0x1110, 0)], true)?;
        let [newer, older] = sources(disks)?;
        refused(
            &adopt(cluster, "n1", &older, &["--disk", &newer, "--overwrite", "n1"])?,
            &["out of date", "n1"],
        )?;
        let words = ["n2: 1048576 of 67067904 bytes differ", "--overwrite n2"];
        refused(&adopt(cluster, "n1", &newer, &["--disk", &older])?, &words)?;
        cluster.check_without_vol0()?;
        ensure!(side(&disks[0])?.is_some() && side(&disks[1])?.is_some(), "DRBD lost its metadata");
        adopt(cluster, "n1", &newer, &["--disk", &older, "--overwrite", "n2"])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        files::compare(&disks[0].device()?, &disks[1].device()?, METADATA)?;
        // An administrator gives the first disk to DRBD, bypassing the nodes.
        cluster.stop_node("n2")?;
        cluster.wait_removed("n1", &["vol0"], "n2", FAILOVER_LIMIT)?;
        make_side(&disks[1], 0x3333, 0)?;
        cluster.restart("n2")?;
        cluster.wait_failed("n2", "vol0", &["DRBD", "--compare"])?;
        cluster.cli("n2", &["volume", "recreate", "vol0", "--compare"])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        ensure!(side(&disks[1])?.is_none(), "DRBD could take the disk again");
        Ok(())
    });
}

/// A volume in use, or with a replica that lacks something, stays; what was begun is ended by the same command.
#[test]
fn a_volume_goes_back_only_whole_and_unused() {
    with_disks("drbd_not_yet", |cluster, disks| {
        make_pair(disks, [(0x1110, 0), (0x1110, 0)], false)?;
        let [first, second] = sources(disks)?;
        adopt(cluster, "n1", &first, &["--disk", &second])?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let release = |cluster: &Cluster| cluster.cli("n1", &["volume", "release", "vol0", "--to-drbd"]);
        let link = connect_any(&cluster.targets()?, FAILOVER_LIMIT)?;
        refused(&release(cluster)?, &["uses volume vol0", "detach vol0"])?;
        drop(link);
        cluster.stop_node("n2")?;
        cluster.wait_removed("n1", &["vol0"], "n2", FAILOVER_LIMIT)?;
        refused(&release(cluster)?, &["n2 is not in sync"])?;
        ensure!(side(&disks[0])?.is_none(), "DRBD got a disk");
        cluster.restart("n2")?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        wait_for("the client's attachment to end", FAILOVER_LIMIT, || {
            let status = cluster.status_of("n1")?;
            let attached = status.volume("vol0")?.more.get("attached");
            ensure!(attached.is_some_and(serde_json::Value::is_null), "attached: {attached:?}");
            Ok(())
        })?;
        // Demoted, and no further: the volume is still there, and so is the way back.
        cluster.cli("n1", &["demote", "vol0"])?.ok()?;
        told(&release(cluster)?.ok()?, &["DRBD's again"])?;
        ensure!(side(&disks[0])? == side(&disks[1])?, "the sides differ");
        Ok(())
    });
}

/// A volume that was never DRBD's can go there, too, with new metadata; one in files cannot.
#[test]
fn disks_that_were_never_drbds_are_left_with_what_to_type() {
    with_disks("never_drbds", |cluster, disks| {
        mkfs(&disks[0], b"client")?;
        let [first, second] = sources(disks)?;
        let kept = disks[0].image().with_extension("kept");
        keep(&disks[0].device()?, &kept)?;
        adopt(cluster, "n1", &first, &["--disk", &second])?.ok()?;
        cluster.create_volume("vol1", MIB, &["n1", "n2"])?;
        cluster.wait_volumes_in_sync("n1", &["vol0", "vol1"], SYNC_LIMIT)?;
        let release = |volume| cluster.cli("n1", &["volume", "release", volume, "--to-drbd"]);
        refused(&release("vol1")?, &["is a file"])?;
        told(&release("vol0")?.ok()?, &["create-md", "--clear-bitmap"])?;
        let paths: [PathBuf; 2] = [disks[0].device()?, disks[1].device()?];
        paths.iter().try_for_each(|disk| files::compare(disk, &kept, SIZE))?;
        ensure!(cluster.status_of("n2")?.volume("vol0").is_err(), "vol0 is still there");
        Ok(())
    });
}
