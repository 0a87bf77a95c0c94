//! The volumes of a service: mapped, checked and mounted, or behind a socket.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_cluster::service::{ServiceSpec, VolumeUse};
use blkrepl_device::child;
use blkrepl_device::device::{self, Mapped};
use blkrepl_device::record::{self, RUN_DIR};
use blkrepl_device::shutdown::{Machine, ThisMachine};
use blkrepl_host::mounts;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::TICK;
use crate::eviction::{Eviction, unmounts_elsewhere};
use crate::job::{Job, KEEPERS, Program, Timeout, ask};
use crate::paths::{DEVICE_DIR, device_link};
use crate::relay::{self, Relay};

/// Runs `fsck`. Exit codes below 4 mean that the file system is clean or has been repaired.
const FSCK: &str =
    r#"fsck -T -a "$0" && exit; code=$?; [ $code -lt 4 ] || exit $code; echo "fsck ended with $code""#;
/// Checks that the device `$0` holds a file system, and otherwise prints advice. `blkid` exits with 2 if it finds none.
/// The script advises `mkfs` only if the first `$1` bytes are all zero.
const PROBE: &str = r#"blkid -p -u filesystem "$0" && exit; [ $? = 2 ] || exit 1
    other=$(blkid -p -o value -s TYPE -s PTTYPE "$0")
    if [ -n "$other" ]; then echo "it holds" $other "and no file system; leave mount out, and open it in a step"
    elif cmp -s -n "$1" "$0" /dev/zero; then echo "it is empty; a new volume needs blkrepl map and mkfs first"
    else echo "it holds data, but no file system is found; that may be damaged: map the volume, and try fsck -n"
    fi; exit 1"#;
/// How many bytes `PROBE` checks for zeroes. An ext4 has its first backup superblock within 128 MiB.
const PROBED_BYTES: u64 = 129 << 20;
/// How long an orderly stop waits before it kills the users of a busy device: udev opens the device for a moment.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a disconnected device to disappear. The kernel keeps the device until its last user has closed
/// it.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn find(volume: &str) -> Result<Option<Mapped>> {
    Ok(device::all()?.into_iter().find(|mapped| mapped.identity.volume == volume))
}

/// The mapped devices of a service's volumes, in reverse order of the volumes.
fn devices(spec: &ServiceSpec) -> Result<Vec<Mapped>> {
    if !spec.map {
        return Ok(Vec::new());
    }
    spec.volumes.iter().rev().filter_map(|used| find(&used.name).transpose()).collect()
}

/// Disconnects an unused device. This cannot use `blkrepl unmap`: at shutdown that command waits for the node, and the
/// node waits for this stop.
fn unmap(mapped: &Mapped) -> Result<()> {
    let _claim = blkrepl_device::claim(mapped)
        .map_err(|user| anyhow!("{} is in use: {user}", mapped.node().display()))?;
    end(mapped)
}

fn end(mapped: &Mapped) -> Result<()> {
    let volume = &mapped.identity.volume;
    if let Err(error) = blkrepl_device::end(mapped)
        && find(volume)?.is_some()
    {
        return Err(error);
    }
    let _udev_was_first = fs::remove_file(device_link(volume));
    Ok(())
}

/// Tries once to unmount a device in all mount namespaces, and to unmap it.
fn release(job: &Job, timeout: Timeout, mapped: &Mapped) -> Result<()> {
    blkrepl_device::thaw(mapped);
    let own = ThisMachine::new(mapped).mounts();
    // Sync first: an unmount writes nothing out while anything else holds the file system.
    for at in &own {
        if let Err(error) = job.tool(timeout, &[OsStr::new("sync"), "--file-system".as_ref(), at.as_ref()]) {
            tracing::warn!(service = job.name(), "{error:#}");
        }
    }
    for at in own.iter().rev() {
        job.tool(timeout, &[OsStr::new("umount"), "--recursive".as_ref(), at.as_ref()])?;
    }
    unmap(mapped).or_else(|_| {
        for words in unmounts_elsewhere(mapped) {
            job.tool(timeout, &[vec!["umount".into()], words].concat())?;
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

/// Records whether the service owns its devices. If it does not, `blkrepl unmap` may disconnect them, as it does at
/// shutdown.
pub(super) fn reserve(job: &Job, is_reserved: bool) -> Result<()> {
    let service = is_reserved.then(|| job.name());
    devices(job.spec())?
        .iter()
        .try_for_each(|mapped| record::note_service(Path::new(RUN_DIR), &mapped.identity, service))
}

/// Whether the file system on a device has smaller blocks than the device, as may be so on an adopted disk.
fn needs_small_blocks(mapped: &Mapped) -> Result<bool> {
    let said = ask("blkid", &["-p", "-o", "value", "-s", "BLOCK_SIZE", &mapped.node().to_string_lossy()])?;
    Ok(said.trim().parse().is_ok_and(|size: u32| size < mapped.block_size))
}

/// The keepers and relays that give a run access to its volumes.
#[derive(Default)]
pub(super) struct VolumeAccess {
    keepers: Vec<Program>,
    relays: Vec<Relay>,
}

impl VolumeAccess {
    pub(super) fn attach(&mut self, job: &Arc<Job>, timeout: Timeout) -> Result<()> {
        for (place, used) in job.spec().volumes.iter().enumerate() {
            let attached = match job.spec().map {
                true => self.mount(job, timeout, used),
                false => Relay::start(job, timeout, place).map(|relay| self.relays.push(relay)),
            };
            attached.with_context(|| format!("volume {}", used.name))?;
        }
        Ok(())
    }

    fn map(&mut self, job: &Job, timeout: Timeout, volume: &str, flags: &[&str]) -> Result<Mapped> {
        let program = job.own_node.program.to_string_lossy();
        let config = job.own_node.config.to_string_lossy();
        let mut options = [&["--config", &*config], flags].concat();
        if !job.spec().via.is_nbd() {
            options.push("--via=ublk");
        }
        self.keepers.push(job.spawn(KEEPERS, &child::lasting_keeper(&program, volume, &options))?);
        let is_ready = |mapped: &Mapped| mapped.size > 0 && mapped.node().exists();
        let mapped =
            job.wait(timeout, || self.are_kept().and_then(|()| Ok(find(volume)?.filter(is_ready))))?;
        reserve(job, true)?;
        // Create the device's link here: udev creates it too, but later, and only if blkrepl's rule is installed.
        fs::create_dir_all(DEVICE_DIR).with_context(|| format!("cannot make {DEVICE_DIR}"))?;
        job.tool(timeout, &["ln", "-sfn", &mapped.node().to_string_lossy(), &device_link(volume)])?;
        Ok(mapped)
    }

    /// Undoes the last `map`.
    fn unmap_last(&mut self, job: &Job, timeout: Timeout, mapped: &Mapped) -> Result<()> {
        job.retry(timeout, || unmap(mapped))?;
        if let Some(mut keeper) = self.keepers.pop() {
            job.wait(timeout, || Ok(keeper.runs().err().map(drop)))?;
        }
        job.wait(timeout, || Ok(find(&mapped.identity.volume)?.is_none().then_some(())))
    }

    /// Maps a volume, and mounts it if the service says where.
    fn mount(&mut self, job: &Job, timeout: Timeout, used: &VolumeUse) -> Result<()> {
        let mut mapped = self.map(job, timeout, &used.name, &[])?;
        let Some(at) = &used.mount else { return Ok(()) };
        let probed = mapped.size.min(PROBED_BYTES).to_string();
        job.command(timeout, &["sh", "-c", PROBE, &mapped.node().to_string_lossy(), &probed])
            .context("blkid")?;
        if needs_small_blocks(&mapped)? {
            self.unmap_last(job, timeout, &mapped)?;
            mapped = self.map(job, timeout, &used.name, &["--block-size", "512"])?;
        }
        let node = mapped.node().display().to_string();
        job.command_in("fsck", timeout, &["sh", "-c", FSCK, &node]).context("fsck")?;
        let options = format!("X-mount.mkdir,{}", used.options.as_deref().unwrap_or("defaults"));
        job.tool(timeout, &["mount", "-o", &options, &node, at])
    }

    pub(super) fn are_kept(&mut self) -> Result<()> {
        self.keepers.iter_mut().try_for_each(Program::runs).context("blkrepl map")
    }

    /// Stops the relays, and flushes, unmounts and unmaps the volumes.
    pub(super) fn detach(&mut self, job: &Job, timeout: Timeout) -> Result<()> {
        self.relays.clear();
        for mapped in devices(job.spec())? {
            let mut busy_since = None;
            let mut eviction = Eviction::default();
            job.retry(timeout, || {
                release(job, timeout, &mapped).inspect_err(|_| {
                    let busy_for = busy_since.get_or_insert_with(Instant::now).elapsed();
                    if busy_for >= BUSY_TIMEOUT && job.aborted().is_none() {
                        eviction.press(&mapped);
                    }
                })
            })?;
        }
        // A keeper that was still looking for the primary may have mapped a device meanwhile. So kill the keepers, and
        // disconnect any device that is left.
        let keepers = job.cgroup.child(KEEPERS);
        keepers.kill()?;
        job.wait_empty(timeout, &keepers)?;
        cut(job.spec())?;
        wait_gone(job.spec(), || job.aborted().is_none());
        Ok(())
    }
}

/// Thaws the service's file systems, if another program has frozen them.
pub(super) fn thaw(spec: &ServiceSpec) {
    devices(spec).iter().flatten().for_each(blkrepl_device::thaw);
}

/// The mounts in `table` of those of a service's volumes that are `named`, and of what is built on them.
pub(super) fn mounts_of<'t>(
    spec: &ServiceSpec,
    named: &[String],
    table: &'t [mounts::Mount],
) -> Result<Vec<&'t mounts::Mount>> {
    let mut found = Vec::new();
    for used in spec.volumes.iter().filter(|used| spec.map && named.contains(&used.name)) {
        let tree = find(&used.name)?.map(|mapped| mapped.tree());
        let before = found.len();
        found.extend(table.iter().filter(|mount| tree.as_ref().is_some_and(|tree| tree.shows(mount))));
        ensure!(used.mount.is_none() || found.len() > before, "volume {} was unmounted", used.name);
    }
    Ok(found)
}

/// Duplicates the sockets of the run's keepers, which include the devices' connections.
///
/// The kernel cannot disconnect a device while it is blocked in sending to a primary that does not read, such as a
/// primary without a lease. Only a shutdown of the socket unblocks the kernel, and only the keeper has a descriptor of
/// that socket.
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

/// Disconnects the devices: no further write reaches the volumes, and waiting requests fail. A relay ends by itself
/// with its run.
pub(super) fn cut(spec: &ServiceSpec) -> Result<()> {
    let results: Vec<_> = devices(spec)?.iter().map(end).collect();
    results.into_iter().collect()
}

/// Waits until the disconnected devices are gone, since the next run would take them for another user's mappings.
fn wait_gone(spec: &ServiceSpec, mut goes_on: impl FnMut() -> bool) {
    let begun = Instant::now();
    while devices(spec).is_ok_and(|left| !left.is_empty()) && begun.elapsed() < REMOVAL_TIMEOUT && goes_on() {
        // Disconnect again: requests that arrived after the first disconnect may hold a device, too.
        let _tried_again = cut(spec);
        std::thread::sleep(TICK * 4);
    }
}

/// Removes the relay sockets, mounts and devices that are left after `cut`. Anything that remains makes the next run on
/// this node refuse to start, with the reason.
pub(super) fn clear(spec: &ServiceSpec) {
    if !spec.map {
        spec.volumes.iter().for_each(|used| relay::remove(&used.name));
    }
    let mut evictions = BTreeMap::<_, Eviction>::new();
    wait_gone(spec, || {
        for mapped in devices(spec).iter().flatten() {
            evictions.entry(mapped.id).or_default().press(mapped);
        }
        true
    });
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn what_fsck_says_and_its_exit_code_are_passed_on() {
        let checked = |code: u8| {
            let script = format!("fsck() {{ echo \"$3: checked\"; return {code}; }}\n{FSCK}");
            let said = Command::new("sh").args(["-c", &script, "nbd0"]).output().unwrap();
            (said.status.code().unwrap(), String::from_utf8(said.stdout).unwrap())
        };
        assert_eq!(checked(0), (0, "nbd0: checked\n".into()));
        assert_eq!(checked(1), (0, "nbd0: checked\nfsck ended with 1\n".into()));
        assert_eq!(checked(4), (4, "nbd0: checked\n".into()));
    }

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
