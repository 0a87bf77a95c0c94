//! The volumes of a service: mapped, checked and mounted, or behind a socket.

use std::fs;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_engine::control::service::{ServiceSpec, VolumeUse};
use rustix::process::Signal;

use super::job::{Job, Limit, Program, ask};
use super::relay::{self, Relay};
use crate::map::device::{self, Mapped};
use crate::map::shutdown::{Machine, ThisMachine};
use crate::map::users::Tree;
use crate::map::{self, UnmapArgs, mounts};

/// The control group of the processes that keep the devices on their primaries.
pub(super) const KEEPERS: &str = "keepers";
const LINKS: &str = "/dev/blkrepl";
/// Runs a keeper, and again if a signal has ended it: the device goes on meanwhile.
const KEEP: &str = r#""$@"; while [ $? -gt 128 ]; do sleep 0.2; "$@"; done; exit 1"#;
/// Exit codes of `fsck` below 4 say that the file system is sound now.
const FSCK: &str = r#"fsck -T -a "$0" || [ $? -lt 4 ]"#;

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

fn unmap(mapped: &Mapped, force: bool) -> Result<()> {
    let volume = &mapped.identity.volume;
    if let Err(error) = map::unmap(&UnmapArgs { what: volume.clone(), force })
        && find(volume)?.is_some()
    {
        return Err(error);
    }
    let _udev_was_first = fs::remove_file(link(volume));
    Ok(())
}

/// Kills whoever is left on a device, such as a shell in its file system.
fn kill_users(machine: &mut ThisMachine) {
    for (pid, name) in machine.users() {
        tracing::warn!("process {pid} ({name}) still uses the volume of a service that ends, and is killed");
        machine.signal(pid, Signal::KILL);
    }
}

pub(super) fn check_free(spec: &ServiceSpec) -> Result<()> {
    if let Some(Mapped { identity, .. }) = devices(spec)?.first() {
        bail!("volume {0} is mapped here already; unmount it, then `blkrepl unmap {0}`", identity.volume);
    }
    Ok(())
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
                true => self.map(job, limit, used),
                false => Relay::start(job, limit, place).map(|relay| self.relays.push(relay)),
            };
            attached.with_context(|| format!("volume {}", used.name))?;
        }
        Ok(())
    }

    fn map(&mut self, job: &Job, limit: Limit, used: &VolumeUse) -> Result<()> {
        let (program, config) = (job.site.program.to_string_lossy(), job.site.config.to_string_lossy());
        let words = ["sh", "-c", KEEP, "sh", &program, "map", &used.name, "--config", &config];
        self.keepers.push(job.spawn(KEEPERS, &words)?);
        let is_ready = |mapped: &Mapped| mapped.size > 0 && mapped.node().exists();
        let mapped =
            job.wait(limit, || self.are_kept().and_then(|()| Ok(find(&used.name)?.filter(is_ready))))?;
        let node = mapped.node().display().to_string();
        // udev does the same, but later, and only where its rule is installed.
        fs::create_dir_all(LINKS).with_context(|| format!("cannot make {LINKS}"))?;
        job.tool(limit, &["ln", "-sfn", &node, &link(&used.name)])?;
        let Some(at) = &used.mount else { return Ok(()) };
        job.tool(limit, &["blkid", "-p", "-u", "filesystem", &node])
            .map_err(|_| anyhow!("no file system is found on it; map it by hand, and run mkfs"))?;
        job.command(limit, &["sh", "-c", FSCK, &node]).context("fsck")?;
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
            let mut machine = ThisMachine::new(&mapped);
            job.retry(limit, || {
                let mut mounts = machine.mounts().into_iter().rev();
                mounts
                    .try_for_each(|at| job.tool(limit, &["umount", "--recursive", &at.to_string_lossy()]))
                    .and_then(|()| unmap(&mapped, false))
                    .inspect_err(|_| {
                        if job.aborted().is_none() {
                            kill_users(&mut machine)
                        }
                    })
            })?;
        }
        // A keeper that was still looking for the primary may have found it since.
        let keepers = job.cgroup.child(KEEPERS);
        keepers.kill()?;
        job.wait_empty(limit, &keepers)?;
        cut(job.spec())
    }
}

/// The file systems are still mounted.
pub(super) fn check(spec: &ServiceSpec) -> Result<()> {
    for used in spec.volumes.iter().filter(|used| used.mount.is_some()) {
        let tree = find(&used.name)?.map(|mapped| Tree::with_holders(&mapped));
        let is_mounted = tree.is_some_and(|tree| mounts::own().iter().any(|mount| tree.shows(mount)));
        ensure!(is_mounted, "volume {} was unmounted", used.name);
    }
    Ok(())
}

/// No further write reaches the volumes, and requests that wait fail. A relay ends by itself with its run.
pub(super) fn cut(spec: &ServiceSpec) -> Result<()> {
    devices(spec)?.iter().try_for_each(|mapped| unmap(mapped, true))
}

/// Removes what is left of volumes that were cut off. What stays keeps the next run from starting here, and says so.
pub(super) fn clear(spec: &ServiceSpec) {
    spec.volumes.iter().filter(|_| !spec.map).for_each(|used| relay::remove(&used.name));
    for mapped in devices(spec).unwrap_or_default() {
        let mut machine = ThisMachine::new(&mapped);
        kill_users(&mut machine);
        for at in machine.mounts().iter().rev() {
            if let Err(error) = ask("umount", &["--lazy", "--no-canonicalize", &at.to_string_lossy()]) {
                tracing::warn!("{error:#}");
            }
        }
    }
}
