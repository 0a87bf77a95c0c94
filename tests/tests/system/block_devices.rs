//! Volumes on block devices: loop devices over files, as many as the disks of a machine, in any order and under any
//! number. What is known of a replica's disk stays with the disk; another one in its place is never taken for it.

use std::cell::RefCell;
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_tests::client::{Link, Request};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::disk::LoopDisk;
use blkrepl_tests::proc::run_ok;
use blkrepl_tests::report::skipped;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, files, scenario};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 32 * MIB;
const BLOCK: usize = 4096;
const STEP_LIMIT: Duration = Duration::from_secs(20);
/// Blocks that [`Machines::format`] writes.
const FORMATTED: u64 = 16;

/// A disk and where it is: node and volume.
type Placed = (&'static str, &'static str, LoopDisk);

/// Two data nodes and a witness with two volumes, each replica on a disk of its own, all of one size.
struct Machines<'a> {
    cluster: &'a mut Cluster,
    disks: &'a mut [Placed],
}

const VOLUMES: [&str; 2] = ["vol0", "vol1"];
const NODES: [&str; 2] = ["n1", "n2"];

fn make_disks(dir: &Path) -> Result<Vec<Placed>> {
    let mut disks = Vec::new();
    for node in NODES {
        for volume in VOLUMES {
            disks.push((node, volume, LoopDisk::new(dir, &format!("{node}.{volume}"), SIZE)?));
        }
    }
    Ok(disks)
}

fn start(disks: &[Placed]) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(ClusterOptions::sized(SIZE))?;
    for (name, volume, disk) in disks {
        let mut file = OpenOptions::new().append(true).open(cluster.node(name)?.config)?;
        write!(file, "\n[volume.{volume}]\ndata = \"{}\"\n", disk.device()?.display())?;
    }
    cluster.start_all()?;
    cluster.create_volume("vol1", SIZE, &NODES)?;
    cluster.wait_volumes_in_sync("n1", &VOLUMES, SYNC_LIMIT)?;
    Ok(cluster)
}

impl Machines<'_> {
    fn disk(&mut self, node: &str, volume: &str) -> Result<&mut LoopDisk> {
        let disk = self.disks.iter_mut().find(|(n, v, _)| (*n, *v) == (node, volume));
        disk.map(|(.., disk)| disk).ok_or_else(|| anyhow!("no disk of {volume} on {node}"))
    }

    fn in_sync(&self) -> Result<()> {
        self.cluster.wait_volumes_in_sync("n1", &VOLUMES, SYNC_LIMIT)
    }

    /// Writes a block of each volume, the whole of it this byte and the volume's number.
    fn write(&self, block: u64, byte: u8) -> Result<()> {
        for (n, volume) in (0..).zip(VOLUMES) {
            let mut link = self.connect(volume)?;
            link.write(block * BLOCK as u64, &[byte + n; BLOCK])?;
            link.flush()?;
        }
        Ok(())
    }

    /// Puts the beginning of a file system on vol0, by which disks show what they hold.
    fn format(&self) -> Result<()> {
        let image = self.cluster.dir().join("ext4");
        File::create(&image)?.set_len(SIZE)?;
        run_ok("mkfs.ext4", &["-q".as_ref(), image.as_os_str()], STEP_LIMIT)?;
        let mut beginning = vec![0; FORMATTED as usize * BLOCK];
        File::open(&image)?.read_exact(&mut beginning)?;
        let mut link = self.connect("vol0")?;
        link.write(0, &beginning)?;
        link.flush()
    }

    /// Puts what the disks of vol0 hold on others, and names those by links below /dev, which are the operator's word.
    fn copy_to_other_disks(&mut self, links: &Path) -> Result<()> {
        for name in NODES {
            let disk = self.disk(name, "vol0")?;
            let old = disk.device()?;
            let dir = disk.image().parent().context("a directory")?;
            let mut copy = LoopDisk::new(dir, &format!("{name}.copy"), SIZE)?;
            let number = copy.unplug()?;
            disk.unplug()?;
            fs::copy(disk.image(), copy.image())?;
            copy.plug(number)?;
            let device = copy.device()?;
            *disk = copy;
            let link = links.join(name);
            symlink(device, &link)?;
            let config = self.cluster.node(name)?.config;
            let text = fs::read_to_string(&config)?;
            let quoted = |path: &Path| format!("\"{}\"", path.display());
            ensure!(text.contains(&quoted(&old)), "{text}");
            fs::write(&config, text.replace(&quoted(&old), &quoted(&link)))?;
        }
        Ok(())
    }

    /// Starts the nodes, which may find nothing in sync.
    fn restart_all(&mut self) -> Result<()> {
        ["n1", "n2", "n3"].iter().try_for_each(|node| self.cluster.restart(node))
    }

    /// Has the copy of vol0 on n1 promoted as soon as the nodes know each other.
    fn force(&self) -> Result<()> {
        wait_for("a forced promotion", FAILOVER_LIMIT, || {
            self.cluster.cli("n1", &["promote", "vol0", "--force"])?.ok().map(drop)
        })
    }

    /// Checks what [`Self::write`] wrote.
    fn check(&self, block: u64, byte: u8) -> Result<()> {
        for (n, volume) in (0..).zip(VOLUMES) {
            let found = self.connect(volume)?.read(block * BLOCK as u64, BLOCK as u32)?;
            ensure!(found == [byte + n; BLOCK], "{volume} has {} at block {block}", found[0]);
        }
        Ok(())
    }

    fn connect(&self, volume: &str) -> Result<Link> {
        let export = |uri: String| uri.replace("vol0", volume);
        let targets: Vec<String> = self.cluster.targets()?.into_iter().map(export).collect();
        connect_any(&targets, FAILOVER_LIMIT)
    }

    /// Each volume has the same content on both nodes, on the disks that it began with.
    fn compare(&mut self) -> Result<()> {
        for volume in VOLUMES {
            let images =
                [self.disk("n1", volume)?.image().to_owned(), self.disk("n2", volume)?.image().to_owned()];
            files::compare(&images[0], &images[1], SIZE)?;
        }
        Ok(())
    }

    /// How often the nodes that run began to compare or copy a whole volume since they were started. When the volumes
    /// are created that is done once for each: nothing is known of a device. A resync that was interrupted counts once.
    fn whole_copies(&self) -> Result<usize> {
        let mut count = 0;
        for node in NODES {
            for event in self.cluster.events(node)? {
                let bytes = event["data"]["bytes"].as_u64().unwrap_or(0);
                let is_resumed = event["data"]["reason"] == "its resync goes on";
                count += usize::from(event["kind"] == "resync_started" && !is_resumed && bytes >= SIZE / 2);
            }
        }
        Ok(count)
    }
}

fn with_machines(name: &str, body: impl FnOnce(&mut Machines<'_>) -> Result<()>) {
    if let Some(reason) = LoopDisk::unavailable() {
        return skipped(name, &reason);
    }
    // They go after the cluster, which has them open.
    let dir = scratch_dir().expect("a directory for disks");
    let mut disks = make_disks(dir.path()).expect("disks");
    let disks = RefCell::new(&mut disks[..]);
    scenario(
        name,
        || start(&disks.borrow()),
        |cluster| body(&mut Machines { cluster, disks: &mut disks.borrow_mut() }),
    );
}

/// Numbers are given out in the order in which disks answer. Both nodes are restarted, each with its disks in the other
/// order: each volume goes on with its own content, without a force and without a copy of everything.
#[test]
fn disks_that_come_up_in_another_order_keep_their_volumes() {
    with_machines("disks_in_another_order", |machines| {
        machines.write(0, 0x10)?;
        machines.cluster.stop()?;
        for name in NODES {
            let first = machines.disk(name, "vol0")?.unplug()?;
            let second = machines.disk(name, "vol1")?.unplug()?;
            machines.disk(name, "vol0")?.plug(second)?;
            machines.disk(name, "vol1")?.plug(first)?;
        }
        machines.cluster.start_all()?;
        machines.in_sync()?;
        machines.check(0, 0x10)?;
        ensure!(machines.whole_copies()? == 0, "a volume was copied whole");
        machines.write(1, 0x20)?;
        machines.cluster.stop()?;
        machines.compare()
    });
}

/// A disk under a number that it never had, another one extended, while the node was down.
#[test]
fn a_disk_with_another_number_or_more_room_is_the_same() {
    with_machines("disk_with_another_number", |machines| {
        machines.write(0, 0x10)?;
        machines.cluster.stop()?;
        for name in NODES {
            machines.disk(name, "vol0")?.unplug()?;
            machines.disk(name, "vol0")?.plug(LoopDisk::new_number()?)?;
            machines.disk(name, "vol1")?.extend(2 * SIZE)?;
        }
        machines.cluster.start_all()?;
        machines.in_sync()?;
        machines.check(0, 0x10)?;
        ensure!(machines.whole_copies()? == 0, "a volume was copied whole");
        machines.cluster.stop()?;
        machines.compare()
    });
}

/// A disk that is not there, then an empty one in its place, which is refused by name and not written to. The other
/// volume is none the worse. When the disk returns it gets what it lacks, no more. Given up at last, everything is
/// copied.
#[test]
fn a_disk_that_vanishes_is_replaced_by_no_other_and_returns() {
    with_machines("disk_that_vanishes", |machines| {
        let whole_copies = machines.whole_copies()?;
        machines.write(0, 0x10)?;
        machines.cluster.kill("n2")?;
        machines.write(1, 0x20)?;
        let number = machines.disk("n2", "vol0")?.unplug()?;
        machines.cluster.restart("n2")?;
        machines.cluster.wait_failed("n2", "vol0", &[])?;
        wait_for("the other volume in sync", SYNC_LIMIT, || {
            machines.cluster.status_of("n1")?.volume("vol1")?.all_in_sync()
        })?;
        machines.cluster.kill("n2")?;
        let mut empty = LoopDisk::numbered(machines.cluster.dir(), "empty", SIZE, number)?;
        machines.cluster.restart("n2")?;
        machines.cluster.wait_failed("n2", "vol0", &[&empty.device()?.display().to_string()])?;
        ensure!(empty.used()? == 0, "it was written");
        machines.cluster.kill("n2")?;
        empty.unplug()?;
        machines.disk("n2", "vol0")?.plug(number)?;
        machines.cluster.restart("n2")?;
        machines.in_sync()?;
        machines.check(0, 0x10)?;
        ensure!(machines.whole_copies()? == whole_copies, "a volume was copied whole");
        machines.cluster.cli("n2", &["volume", "recreate", "vol0", "--discard-data"])?.ok()?;
        machines.in_sync()?;
        ensure!(machines.whole_copies()? == whole_copies + 1, "it was not copied whole");
        machines.cluster.stop()?;
        machines.compare()
    });
}

/// The device name in the config leads to a foreign disk, and the replica runs on its own disk, which has another name.
/// An operator who recreates the replica does not thereby give up the foreign disk.
#[test]
fn a_replica_is_not_made_anew_on_the_disk_that_got_its_name() {
    with_machines("recreate_on_another_disk", |machines| {
        machines.cluster.stop_node("n2")?;
        let number = machines.disk("n2", "vol0")?.unplug()?;
        machines.disk("n2", "vol0")?.plug(LoopDisk::new_number()?)?;
        let other = LoopDisk::numbered(machines.cluster.dir(), "other", SIZE, number)?;
        machines.cluster.restart("n2")?;
        machines.in_sync()?;
        for how in ["--discard-data", "--compare"] {
            let done = machines.cluster.cli("n2", &["volume", "recreate", "vol0", how])?;
            ensure!(done.code() == 1 && done.stderr.contains("is another disk"), "{how}: {}", done.text());
        }
        ensure!(other.used()? == 0, "it was written");
        machines.write(0, 0x10)?;
        machines.cluster.stop()?;
        machines.compare()
    });
}

/// What clients discard is given back by the devices of all replicas, and reads as zeroes.
#[test]
fn what_is_discarded_is_given_back_by_the_devices() {
    with_machines("discard_on_devices", |machines| {
        let len = 16 * MIB;
        let mut link = machines.connect("vol0")?;
        for at in (0..len).step_by(MIB as usize) {
            link.write(at, &vec![0x77; MIB as usize])?;
        }
        link.flush()?;
        for node in NODES {
            ensure!(machines.disk(node, "vol0")?.used()? >= len, "written through to the disk of {node}");
        }
        link.call(&Request::Trim { offset: 0, len: u32::try_from(len)? })?;
        link.flush()?;
        ensure!(link.read(0, BLOCK as u32)? == [0; BLOCK], "discarded blocks read as zeroes");
        for node in NODES {
            let left = machines.disk(node, "vol0")?.used()?;
            ensure!(left < MIB, "{node} still uses {left} bytes");
        }
        machines.cluster.stop()?;
        machines.compare()
    });
}

/// Data and metadata of a node are set back to a state of the same run, as a hypervisor or a volume manager does it,
/// while the node is down. Both look whole; the node knows better, and everything is compared.
#[test]
fn a_disk_that_was_set_back_is_not_taken_for_in_sync() {
    with_machines("disk_set_back", |machines| {
        machines.write(0, 0x10)?;
        let image = machines.disk("n2", "vol0")?.image().to_owned();
        let meta = machines.cluster.node("n2")?.meta()?.clone();
        let saved = machines.cluster.dir().join("saved");
        fs::create_dir(&saved)?;
        for file in [&image, &meta] {
            fs::copy(file, saved.join(file.file_name().context("a name")?))?;
        }
        machines.write(0, 0x20)?;
        machines.cluster.stop()?;
        let number = machines.disk("n2", "vol0")?.unplug()?;
        for file in [&image, &meta] {
            // Into the same file: it stays the object that it was.
            fs::copy(saved.join(file.file_name().context("a name")?), file)?;
        }
        machines.disk("n2", "vol0")?.plug(number)?;
        machines.cluster.start_all()?;
        machines.in_sync()?;
        ensure!(machines.whole_copies()? == 1, "one volume is compared whole");
        let events = machines.cluster.events("n2")?;
        let told = |event: &serde_json::Value| event["text"].as_str().is_some_and(|t| t.contains("set back"));
        ensure!(events.iter().any(told), "nothing of it in the events");
        machines.check(0, 0x20)?;
        machines.cluster.stop()?;
        machines.compare()
    });
}

/// The disks of both replicas were copied to others, which the nodes do not know. What is on them is the volume's, so
/// it need not be discarded: the operator says which copy counts.
#[test]
fn replicas_that_were_copied_to_other_disks_are_opened() {
    with_machines("copied_to_other_disks", |machines| {
        machines.format()?;
        machines.write(FORMATTED, 0x10)?;
        machines.cluster.stop()?;
        let links = tempfile::tempdir_in("/dev/shm")?;
        machines.copy_to_other_disks(links.path())?;
        machines.restart_all()?;
        machines.force()?;
        machines.in_sync()?;
        machines.check(FORMATTED, 0x10)?;
        machines.cluster.stop()?;
        machines.compare()
    });
}

/// The same after a cut of power, when nothing tells whose content it is: it is refused, and the way that the refusal
/// names leads back to the volume.
#[test]
fn replicas_that_nobody_can_tell_from_others_are_brought_back_by_hand() {
    with_machines("brought_back_by_hand", |machines| {
        machines.format()?;
        machines.write(FORMATTED, 0x10)?;
        // The witness first: without a quorum no replica can be removed from the in-sync set.
        machines.cluster.kill("n3")?;
        machines.cluster.kill_at_once(&NODES.map(str::to_owned))?;
        let links = tempfile::tempdir_in("/dev/shm")?;
        machines.copy_to_other_disks(links.path())?;
        machines.restart_all()?;
        for name in NODES {
            machines.cluster.wait_failed(name, "vol0", &["ext4", "--compare", "promote vol0 --force"])?;
        }
        machines.cluster.cli("n1", &["volume", "recreate", "vol0", "--compare"])?.ok()?;
        machines.force()?;
        machines.cluster.cli("n2", &["volume", "recreate", "vol0", "--compare"])?.ok()?;
        machines.in_sync()?;
        machines.check(FORMATTED, 0x10)?;
        machines.cluster.stop()?;
        machines.compare()
    });
}

/// A replica is made anew without a word for what is on its disk if that is what it left there: at a start, and when
/// an operator asks for it.
#[test]
fn a_replica_without_its_metadata_is_made_anew_on_its_own_disk() {
    with_machines("metadata_lost", |machines| {
        machines.format()?;
        machines.write(FORMATTED, 0x10)?;
        let meta = machines.cluster.node("n2")?.meta()?.clone();
        let stop = |machines: &mut Machines<'_>| {
            machines.cluster.stop_node("n2")?;
            machines.cluster.wait_removed("n1", &VOLUMES, "n2", FAILOVER_LIMIT)
        };
        stop(machines)?;
        fs::remove_file(&meta)?;
        machines.cluster.restart("n2")?;
        machines.in_sync()?;
        stop(machines)?;
        let number = machines.disk("n2", "vol0")?.unplug()?;
        machines.cluster.restart("n2")?;
        machines.cluster.wait_failed("n2", "vol0", &[])?;
        fs::remove_file(&meta)?;
        machines.disk("n2", "vol0")?.plug(number)?;
        machines.cluster.cli("n2", &["volume", "recreate", "vol0"])?.ok()?;
        machines.in_sync()?;
        machines.check(FORMATTED, 0x10)?;
        machines.cluster.stop()?;
        machines.compare()
    });
}
