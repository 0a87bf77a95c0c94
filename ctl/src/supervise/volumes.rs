//! The volumes of a service: mapped, checked and mounted, or behind a socket.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_engine::control::service::{ServiceSpec, VolumeUse};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open};

use super::TICK;
use super::job::{Job, Limit, Program, ask};
use super::relay::{self, Relay};
use crate::map::device::{self, Mapped};
use crate::map::record::{self, RUN_DIR};
use crate::map::shutdown::{Machine, ThisMachine};
use crate::map::users::Tree;
use crate::map::{self, mounts};

/// The control group of the processes that keep the devices on their primaries.
pub(super) const KEEPERS: &str = "keepers";
const LINKS: &str = "/dev/blkrepl";
/// Runs a keeper, and again if a signal has ended it: the device goes on meanwhile.
const KEEP: &str = r#""$@"; while [ $? -gt 128 ]; do sleep 0.2; "$@"; done; exit 1"#;
/// Exit codes of `fsck` below 4 say that the file system is sound now.
const FSCK: &str =
    r#"fsck -T -a "$0" && exit; code=$?; [ $code -lt 4 ] || exit $code; echo "fsck ended with $code""#;
/// `blkid` exits with 2, and says nothing, if it finds no file system. Only `$1` bytes of zeroes are a new volume.
const PROBE: &str = r#"blkid -p -u filesystem "$0" && exit; [ $? = 2 ] || exit 1
    other=$(blkid -p -o value -s TYPE -s PTTYPE "$0")
    if [ -n "$other" ]; then echo "it holds" $other "and no file system; leave mount out, and open it in a step"
    elif cmp -s -n "$1" "$0" /dev/zero; then echo "it is empty; a new volume needs blkrepl map and mkfs first"
    else echo "it holds data, but no file system is found; that may be damaged: map the volume, and try fsck -n"
    fi; exit 1"#;
/// So much is looked at for that. An ext4 has the first copy of its superblock within 128 MiB.
const PROBED_BYTES: u64 = 129 << 20;
/// How long the users of a device are spared in an orderly stop: udev opens it for a moment.
const SPARE_TIME: Duration = Duration::from_secs(2);
/// How long an ended device is waited for. The kernel keeps it until its last user has gone.
const GONE_LIMIT: Duration = Duration::from_secs(20);

/// The name of a volume's device.
pub(super) fn link(volume: &str) -> String {
    format!("{LINKS}/{volume}")
}

fn find(volume: &str) -> Result<Option<Mapped>> {
    Ok(device::all()?.into_iter().find(|mapped| mapped.identity.volume == volume))
}

/// The devices of a service that exist, the last volume first.
fn devices(spec: &ServiceSpec) -> Result<Vec<Mapped>> {
    spec.volumes.iter().rev().filter(|_| spec.map).filter_map(|used| find(&used.name).transpose()).collect()
}

/// Ends a device that nobody uses. `blkrepl unmap` would wait for the node at shut-down, which waits for this.
fn unmap(mapped: &Mapped) -> Result<()> {
    let _claim =
        map::claim(mapped).map_err(|user| anyhow!("{} is in use: {user}", mapped.node().display()))?;
    end(mapped)
}

fn end(mapped: &Mapped) -> Result<()> {
    let volume = &mapped.identity.volume;
    if let Err(error) = map::end(mapped)
        && find(volume)?.is_some()
    {
        return Err(error);
    }
    let _udev_was_first = fs::remove_file(link(volume));
    Ok(())
}

/// Kills whoever is left on a device, such as a shell in its file system, or a process that has a file mapped.
fn kill_users(mapped: &Mapped) {
    let (mut machine, tree) = (ThisMachine::new(mapped), Tree::with_holders(mapped));
    let shown = mounts::everywhere().into_iter().filter(|mount| tree.shows(mount));
    let numbers: BTreeSet<String> = shown.map(|mount| mount.number).collect();
    let mut users = machine.users();
    let others = mounts::processes().filter(|(pid, _)| ![1, std::process::id()].contains(pid));
    let mappers = others
        .filter(|(_, process)| !numbers.is_empty() && !mounts::mapped_from(process).is_disjoint(&numbers));
    users.extend(mappers.map(|(pid, process)| (pid, mounts::name_of(&process))));
    for (pid, name) in users {
        tracing::warn!("process {pid} ({name}) still uses the volume of a service that ends, and is killed");
        machine.signal(pid, Signal::KILL);
    }
}

/// The words that unmount a device in other mount namespaces. Each namespace that was made while the service ran may
/// have a copy of the mount, which keeps the file system alive.
fn unmounts_elsewhere(mapped: &Mapped) -> Vec<Vec<OsString>> {
    let tree = Tree::with_holders(mapped);
    let copies = mounts::elsewhere().into_iter().rev().filter(|(_, mount)| tree.shows(mount));
    let words = |(pid, mount): (u32, mounts::Mount)| {
        vec!["--namespace".into(), pid.to_string().into(), "--no-canonicalize".into(), mount.at.into()]
    };
    copies.map(words).collect()
}

/// One try to unmount a device everywhere, and to end it.
fn release(job: &Job, limit: Limit, mapped: &Mapped) -> Result<()> {
    let own = ThisMachine::new(mapped).mounts();
    // First: an unmount writes nothing out while anything else holds the file system.
    for at in &own {
        if let Err(error) = job.tool(limit, &[OsStr::new("sync"), "--file-system".as_ref(), at.as_ref()]) {
            tracing::warn!(service = job.name(), "{error:#}");
        }
    }
    for at in own.iter().rev() {
        job.tool(limit, &[OsStr::new("umount"), "--recursive".as_ref(), at.as_ref()])?;
    }
    unmap(mapped).or_else(|_| {
        for words in unmounts_elsewhere(mapped) {
            job.tool(limit, &[vec!["umount".into()], words].concat())?;
        }
        unmap(mapped)
    })
}

pub(super) fn check_free(spec: &ServiceSpec) -> Result<()> {
    if let Some(Mapped { identity, .. }) = devices(spec)?.first() {
        bail!("volume {0} is mapped here already; unmount it, then `blkrepl unmap {0}`", identity.volume);
    }
    Ok(())
}

/// Says whether the service ends its devices. If not, `blkrepl unmap` may, as it does at shut-down.
pub(super) fn reserve(job: &Job, is_reserved: bool) -> Result<()> {
    let service = is_reserved.then(|| job.name());
    devices(job.spec())?
        .iter()
        .try_for_each(|mapped| record::note_service(Path::new(RUN_DIR), &mapped.identity, service))
}

/// The file system on a device has smaller blocks than the device, as that of an adopted disk may.
fn needs_small_blocks(mapped: &Mapped) -> Result<bool> {
    let said = ask("blkid", &["-p", "-o", "value", "-s", "BLOCK_SIZE", &mapped.node().to_string_lossy()])?;
    Ok(said.trim().parse().is_ok_and(|size: u32| size < mapped.block_size))
}

/// What keeps the volumes of a run within reach.
#[derive(Default)]
pub(super) struct Volumes {
    keepers: Vec<Program>,
    relays: Vec<Relay>,
}

impl Volumes {
    pub(super) fn attach(&mut self, job: &Arc<Job>, limit: Limit) -> Result<()> {
        for (place, used) in job.spec().volumes.iter().enumerate() {
            let attached = match job.spec().map {
                true => self.mount(job, limit, used),
                false => Relay::start(job, limit, place).map(|relay| self.relays.push(relay)),
            };
            attached.with_context(|| format!("volume {}", used.name))?;
        }
        Ok(())
    }

    fn map(&mut self, job: &Job, limit: Limit, volume: &str, flags: &[&str]) -> Result<Mapped> {
        let (program, config) = (job.site.program.to_string_lossy(), job.site.config.to_string_lossy());
        let words = ["sh", "-c", KEEP, "sh", &program, "map", volume, "--config", &config];
        self.keepers.push(job.spawn(KEEPERS, &[&words, flags].concat())?);
        let is_ready = |mapped: &Mapped| mapped.size > 0 && mapped.node().exists();
        let mapped = job.wait(limit, || self.are_kept().and_then(|()| Ok(find(volume)?.filter(is_ready))))?;
        reserve(job, true)?;
        // udev does the same, but later, and only where its rule is installed.
        fs::create_dir_all(LINKS).with_context(|| format!("cannot make {LINKS}"))?;
        job.tool(limit, &["ln", "-sfn", &mapped.node().to_string_lossy(), &link(volume)])?;
        Ok(mapped)
    }

    /// Undoes the last `map`.
    fn unmap_last(&mut self, job: &Job, limit: Limit, mapped: &Mapped) -> Result<()> {
        job.retry(limit, || unmap(mapped))?;
        if let Some(mut keeper) = self.keepers.pop() {
            job.wait(limit, || Ok(keeper.runs().err().map(drop)))?;
        }
        job.wait(limit, || Ok(find(&mapped.identity.volume)?.is_none().then_some(())))
    }

    /// Maps a volume, and mounts it if the service says where.
    fn mount(&mut self, job: &Job, limit: Limit, used: &VolumeUse) -> Result<()> {
        let mut mapped = self.map(job, limit, &used.name, &[])?;
        let Some(at) = &used.mount else { return Ok(()) };
        let probed = mapped.size.min(PROBED_BYTES).to_string();
        job.command(limit, &["sh", "-c", PROBE, &mapped.node().to_string_lossy(), &probed])
            .context("blkid")?;
        if needs_small_blocks(&mapped)? {
            self.unmap_last(job, limit, &mapped)?;
            mapped = self.map(job, limit, &used.name, &["--block-size", "512"])?;
        }
        let node = mapped.node().display().to_string();
        job.command_in("fsck", limit, &["sh", "-c", FSCK, &node]).context("fsck")?;
        let options = format!("X-mount.mkdir,{}", used.options.as_deref().unwrap_or("defaults"));
        job.tool(limit, &["mount", "-o", &options, &node, at])
    }

    pub(super) fn are_kept(&mut self) -> Result<()> {
        self.keepers.iter_mut().try_for_each(Program::runs).context("blkrepl map")
    }

    /// Unmounts and unmaps, with everything written out.
    pub(super) fn detach(&mut self, job: &Job, limit: Limit) -> Result<()> {
        self.relays.clear();
        for mapped in devices(job.spec())? {
            let mut busy_since = None;
            job.retry(limit, || {
                release(job, limit, &mapped).inspect_err(|_| {
                    let busy_for = busy_since.get_or_insert_with(Instant::now).elapsed();
                    if busy_for >= SPARE_TIME && job.aborted().is_none() {
                        kill_users(&mapped)
                    }
                })
            })?;
        }
        // A keeper that was still looking for the primary may have found it since.
        let keepers = job.cgroup.child(KEEPERS);
        keepers.kill()?;
        job.wait_empty(limit, &keepers)?;
        cut(job.spec())?;
        wait_gone(job.spec(), || job.aborted().is_none());
        Ok(())
    }
}

/// The file systems are still mounted, and take writes.
pub(super) fn check(spec: &ServiceSpec) -> Result<()> {
    for used in spec.volumes.iter().filter(|used| used.mount.is_some()) {
        let tree = find(&used.name)?.map(|mapped| Tree::with_holders(&mapped));
        let mount = tree.and_then(|tree| mounts::own().into_iter().find(|mount| tree.shows(mount)));
        let mount = mount.with_context(|| format!("volume {} was unmounted", used.name))?;
        let is_wanted =
            used.options.iter().flat_map(|options| options.split(',')).any(|option| option == "ro");
        // Some kinds are never anything else.
        let can_write = !matches!(mount.kind.as_str(), "squashfs" | "erofs" | "iso9660");
        ensure!(
            !mount.read_only || is_wanted || !can_write,
            "the file system of volume {} has become read-only; see `dmesg`",
            used.name
        );
    }
    Ok(())
}

/// Copies of the keepers' sockets, among them the connections of the devices.
///
/// The kernel cannot end a device while it sends to a primary that does not read, such as one without a lease. Only the
/// end of the connection stops that, and only a keeper has a descriptor of it.
pub(super) fn connections(job: &Job) -> Vec<OwnedFd> {
    let sockets_of = |pid: u32| {
        let process = pidfd_open(Pid::from_raw(pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
        let is_socket = |fd: &fs::DirEntry| {
            fs::read_link(fd.path()).is_ok_and(|to| to.to_string_lossy().starts_with("socket:"))
        };
        let sockets = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().filter(is_socket);
        let numbers = sockets.filter_map(|fd| fd.file_name().to_str()?.parse().ok());
        Some(numbers.filter_map(move |fd| pidfd_getfd(&process, fd, PidfdGetfdFlags::empty()).ok()))
    };
    job.cgroup.child(KEEPERS).processes().into_iter().filter_map(sockets_of).flatten().collect()
}

/// No further write reaches the volumes, and requests that wait fail. A relay ends by itself with its run.
pub(super) fn cut(spec: &ServiceSpec) -> Result<()> {
    let results: Vec<_> = devices(spec)?.iter().map(end).collect();
    results.into_iter().collect()
}

/// Waits until the ended devices have gone, since the next run would take them for somebody else's.
fn wait_gone(spec: &ServiceSpec, goes_on: impl Fn() -> bool) {
    let begun = Instant::now();
    while devices(spec).is_ok_and(|left| !left.is_empty()) && begun.elapsed() < GONE_LIMIT && goes_on() {
        // Requests that came after the end may hold a device, too.
        let _tried_again = cut(spec);
        std::thread::sleep(TICK * 4);
    }
}

/// Removes what is left of volumes that were cut off. What stays keeps the next run from starting here, and says so.
pub(super) fn clear(spec: &ServiceSpec) {
    spec.volumes.iter().filter(|_| !spec.map).for_each(|used| relay::remove(&used.name));
    for mapped in devices(spec).unwrap_or_default() {
        kill_users(&mapped);
        let unmount = |words: Vec<OsString>| {
            if let Err(error) = ask("umount", &[vec!["--lazy".into()], words].concat()) {
                tracing::warn!("{error:#}");
            }
        };
        let own = ThisMachine::new(&mapped).mounts().into_iter().rev();
        own.for_each(|at| unmount(vec!["--no-canonicalize".into(), at.into()]));
        unmounts_elsewhere(&mapped).into_iter().for_each(unmount);
    }
    wait_gone(spec, || true);
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_a_volume_of_zeroes_is_to_get_a_new_file_system() {
        let advice = |signature: &str, last: u8| {
            let disk = tempfile::NamedTempFile::new().unwrap();
            fs::write(&disk, [&[0; 8191][..], &[last]].concat()).unwrap();
            let blkid = format!("blkid() {{ [ \"$2\" = -u ] || printf '{signature}'; return 2; }}\n{PROBE}");
            let said = Command::new("sh").args(["-c", &blkid]).arg(disk.path()).arg("8192").output().unwrap();
            assert_eq!(said.status.code(), Some(1));
            String::from_utf8(said.stdout).unwrap()
        };
        assert!(advice("", 0).contains("mkfs"));
        for (said, word) in [(advice("crypto_LUKS", 1), "holds crypto_LUKS and"), (advice("", 1), "fsck -n")]
        {
            assert!(said.contains(word) && !said.contains("mkfs"), "{said}");
        }
    }
}
