//! `snapshot create --freeze` with a real ext4, which the service mounts from nbdfuse.
//!
//! The file system lies on the volume `near`, on n1. The volume `far` is only on n2, so a snapshot of it keeps the file
//! system frozen while n2 is stopped.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, anyhow, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{COMMAND_LIMIT, Cluster};
use blkrepl_tests::mount;
use blkrepl_tests::proc::{self, Finished, refused};
use blkrepl_tests::report::skipped;
use blkrepl_tests::services::{Hosts, SERVICE_LIMIT};
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;

use super::with_calm_hosts;

const NAME: &str = "services_freezing";
/// The first hook leaves a file in the page cache. The second hook writes, so it hangs unless the thaw came first.
const SERVICE: &str = r#"
volumes = ["near", "far"]
map = false
nodes = "n1"
restarts = 10
start = [
    "exec:umount -lcq $DIR/srv $DIR/fuse; mkdir -p $DIR/fuse",
    'daemon:exec nbdfuse -C 1 $DIR/fuse "$BLKREPL_URI"',
    "exec:until [ -e $DIR/fuse/nbd ]; do sleep 0.05; done",
    "exec:mkfs.ext4 -qF -b 4096 $DIR/fuse/nbd && mount -o loop,X-mount.mkdir $DIR/fuse/nbd $DIR/srv",
]
stop = "umount $DIR/srv"

[snapshot]
mounts = "$DIR/srv"
before = """cd $DIR; echo $BLKREPL_SNAPSHOT >srv/name; echo +$BLKREPL_SNAPSHOT >>hooks
    while [ -e wait ]; do sleep 0.02; done; [ $BLKREPL_SNAPSHOT != sick-before ]"""
after = "cd $DIR; echo live >srv/name; echo -$BLKREPL_SNAPSHOT >>hooks; [ $BLKREPL_SNAPSHOT != sick-after ]"
"#;

fn create(cluster: &Cluster, point: &str) -> Result<Finished> {
    cluster.cli("n3", &["snapshot", "create", point, "--freeze"])
}

fn exists(cluster: &Cluster, point: &str) -> Result<bool> {
    Ok(cluster.cli("n3", &["snapshot", "list"])?.ok()?.stdout.contains(&format!("{point} ")))
}

/// Waits until exactly these hooks have run since the last call.
fn noted(cluster: &Cluster, wanted: &str) -> Result<()> {
    let file = cluster.dir().join("hooks");
    wait_for(wanted, SERVICE_LIMIT, || {
        let notes = fs::read_to_string(&file)?.trim().replace('\n', " ");
        ensure!(notes == wanted, "the hooks have noted: {notes}");
        Ok(())
    })?;
    Ok(fs::write(file, "")?)
}

/// Whether the journal of the ext4 in `image` needs no recovery. While it is mounted, only a freeze does that.
fn is_clean(image: &Path) -> Result<bool> {
    let mut features = [0];
    File::open(image)?.read_exact_at(&mut features, 1024 + 0x60)?;
    Ok(features[0] & 4 == 0)
}

/// The service's file system, also after it is unmounted. Dropping it thaws what a failed test has left frozen.
struct Mounted(File);

impl Mounted {
    fn open(cluster: &Cluster) -> Result<Self> {
        let root = format!("/proc/{}/root{}", cluster.process("n1")?, cluster.dir().display());
        // Only the service's own file system has this directory.
        Ok(Self(File::open(format!("{root}/srv/lost+found"))?))
    }

    /// Returns whether the file system was frozen.
    fn thaw(&self) -> Result<bool> {
        let path = format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd());
        let done = proc::run(
            Command::new("fsfreeze").args(["--unfreeze", &path]).env("LC_ALL", "C"),
            COMMAND_LIMIT,
        )?;
        if done.stderr.contains("Invalid argument") { Ok(false) } else { done.ok().map(|_| true) }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _was_thawed = self.thaw();
    }
}

/// Takes the snapshot `far@NAME`, and calls `meanwhile` between the freeze and the cut.
fn interrupted(
    hosts: &mut Hosts<'_>,
    name: &str,
    meanwhile: impl FnOnce(&mut Hosts<'_>) -> Result<()>,
) -> Result<Finished> {
    let wait = hosts.cluster.dir().join("wait");
    let replica = hosts.cluster.node("n1")?;
    let replica = replica.data()?.with_file_name("near.data");
    let mut command = Command::new(blkrepl()?);
    command.arg("--admin").arg(hosts.cluster.node("n3")?.admin);
    command.args(["snapshot", "create", &format!("far@{name}"), "--freeze"]);
    fs::write(&wait, "")?;
    std::thread::scope(|scope| {
        let creating = scope.spawn(|| proc::run(&mut command, SERVICE_LIMIT));
        noted(hosts.cluster, &format!("+{name}"))?;
        hosts.cluster.signal("n2", Signal::STOP)?;
        fs::remove_file(&wait)?;
        let is_frozen = || is_clean(&replica)?.then_some(()).ok_or_else(|| anyhow!("it is not frozen"));
        let acted = wait_for("the freeze", SERVICE_LIMIT, is_frozen).and_then(|()| meanwhile(hosts));
        hosts.cluster.signal("n2", Signal::CONT)?;
        acted.and(creating.join().map_err(|_| anyhow!("a thread has panicked"))?)
    })
}

fn between_hooks(hosts: &Hosts<'_>) -> Result<()> {
    let cluster = &*hosts.cluster;
    create(cluster, "near,far@good")?.ok()?;
    noted(cluster, "+good -good")?;
    let image = cluster.dir().join("good.img").display().to_string();
    let uri = cluster.node("n1")?.unix()?.replacen("///vol0", "///near@good", 1);
    proc::run_ok("nbdcopy", &[&uri, &image], COMMAND_LIMIT)?;
    ensure!(is_clean(Path::new(&image))?, "the snapshot's journal needs recovery");
    let name = proc::run_ok("debugfs", &["-R", "cat name", &image], COMMAND_LIMIT)?.stdout;
    ensure!(name == "good\n", "the snapshot has {name:?}");

    refused(&create(cluster, "near@sick-before")?, &["no snapshot was made", "snapshot.before"])?;
    noted(cluster, "+sick-before -sick-before")?;
    refused(&create(cluster, "near@sick-after")?, &["made snapshot near@sick-after", "snapshot.after"])?;
    noted(cluster, "+sick-after -sick-after")?;
    ensure!(!exists(cluster, "near@sick-before")? && exists(cluster, "near@sick-after")?);
    refused(&create(cluster, "vol0@x")?, &["no service uses volume vol0"])?;
    refused(&create(cluster, "archive@x")?, &["nothing to freeze"])
}

fn with_faults(hosts: &mut Hosts<'_>) -> Result<()> {
    let mounted = Mounted::open(hosts.cluster)?;
    let thaw = |_: &mut Hosts<'_>| {
        wait_for("a thaw", COMMAND_LIMIT, || {
            mounted.thaw()?.then_some(()).ok_or_else(|| anyhow!("it is not frozen"))
        })
    };
    refused(&interrupted(hosts, "early", thaw)?, &["no snapshot was made", "ended early"])?;
    noted(hosts.cluster, "-early")?;
    ensure!(!exists(hosts.cluster, "far@early")?, "a snapshot without its freeze was kept");

    // Nobody tells the supervisor of this death, so its timeout thaws.
    interrupted(hosts, "leaderless", |hosts| hosts.cluster.kill("n3"))?;
    hosts.cluster.restart("n3")?;
    noted(hosts.cluster, "-leaderless")?;

    refused(&interrupted(hosts, "orphan", |hosts| hosts.kill_supervisor("n1"))?, &["supervisor has ended"])?;
    hosts.wait("db", |db| db["state"] == "running" && db["history"][0]["reason"].is_string())?;
    ensure!(!mounted.thaw()?, "the next supervisor has left the file system frozen");
    drop(mounted);

    interrupted(hosts, "stopped", |hosts| hosts.cluster.kill("n3"))?;
    hosts.cluster.cli("n1", &["service", "stop", "db"])?.ok()?;
    noted(hosts.cluster, "-stopped")?;
    hosts.cluster.restart("n3")?;
    wait_for("n3", SERVICE_LIMIT, || refused(&create(hosts.cluster, "near@x")?, &["service db does not run"]))
}

#[test]
fn a_file_system_is_frozen_between_the_hooks_and_never_stays_frozen() {
    if let Some(reason) = mount::unavailable().or_else(|| proc::missing(&["fsfreeze", "nbdcopy", "debugfs"]))
    {
        return skipped(NAME, &reason);
    }
    // Outlives the hosts. If nbdfuse were the last to leave the namespace after a failure, it would unmount the ext4,
    // and wait for its own answers for ever.
    let mut namespaces = Vec::new();
    with_calm_hosts(NAME, |hosts| {
        namespaces.push(File::open(format!("/proc/{}/ns/mnt", hosts.cluster.process("n1")?))?);
        hosts.cluster.create_volume("near", 16 << 20, &["n1"])?;
        hosts.cluster.create_volume("far", 1 << 20, &["n2"])?;
        hosts.create("db", SERVICE)?.ok()?;
        between_hooks(hosts)?;
        with_faults(hosts)
    });
}
