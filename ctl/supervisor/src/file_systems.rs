//! Checks that the file systems of a run still work.
//!
//! The mount table is not enough. It shows `rw` for a file system that was shut down, and on many kernels for an ext4
//! that has stopped after an error. So each file system is asked, too.

use std::fs;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use blkrepl_cluster::service::{ServiceSpec, VolumeUse};
use blkrepl_host::mounts::{self, Mount};
use rustix::fs::{getxattr, removexattr};
use rustix::io::Errno;

use crate::volumes;

/// An extended attribute that no file has.
const ATTRIBUTE: &str = "trusted.blkrepl.none";
/// How long one check waits for the answer. A file system that is frozen, or waits for a primary, has not failed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The checks of one run, with the answer that an earlier check is still owed.
#[derive(Default)]
pub(super) struct FileSystems(Option<Receiver<Result<()>>>);

impl FileSystems {
    /// Fails if one of the service's file systems is unmounted, has become read-only, or has stopped.
    pub(super) fn check(&mut self, spec: &ServiceSpec) -> Result<()> {
        let mounted = spec.volumes.iter().filter(|used| used.mount.is_some());
        let mounted: Vec<_> = mounted.map(Mounted::find).collect::<Result<_>>()?;
        let answer = match self.0.take() {
            Some(owed) => owed,
            None if mounted.is_empty() => return Ok(()),
            None => {
                let (tell, told) = mpsc::channel();
                let ask = move || drop(tell.send(mounted.iter().try_for_each(Mounted::check)));
                std::thread::Builder::new().spawn(ask)?;
                told
            }
        };
        match answer.recv_timeout(ANSWER_TIMEOUT) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Timeout) => self.0 = Some(answer),
            Err(RecvTimeoutError::Disconnected) => bail!("the check of the file systems has panicked"),
        }
        Ok(())
    }
}

struct Mounted {
    volume: String,
    mount: Mount,
    is_written: bool,
}

impl Mounted {
    fn find(used: &VolumeUse) -> Result<Self> {
        let tree = volumes::find(&used.name)?.map(|mapped| mapped.tree());
        let mount = tree.and_then(|tree| mounts::own().into_iter().find(|mount| tree.shows(mount)));
        let mount = mount.with_context(|| format!("volume {} was unmounted", used.name))?;
        let only_reads = used.options.iter().flat_map(|options| options.split(',')).any(|word| word == "ro")
            || matches!(mount.kind.as_str(), "squashfs" | "erofs" | "iso9660");
        ensure!(
            only_reads || !mount.read_only,
            "the file system of volume {} has become read-only; see `dmesg`",
            used.name
        );
        Ok(Self { volume: used.name.clone(), mount, is_written: !only_reads })
    }

    /// May block.
    fn check(&self) -> Result<()> {
        // After a shutdown, ext4 and XFS fail this before they look for the attribute.
        let mut answer = getxattr(&self.mount.at, ATTRIBUTE, &mut [0u8; 0]).err();
        // An ext4 that has stopped may fail only changes. Even this one, which changes nothing, makes it write to its
        // journal, and that would keep an idle volume busy. So ask only an ext4 that has met an error.
        if answer != Some(Errno::IO) && self.is_written && self.has_ext4_errors() {
            answer = removexattr(&self.mount.at, ATTRIBUTE).err();
        }
        if let Some(error @ (Errno::IO | Errno::ROFS)) = answer {
            bail!("the file system of volume {} has stopped: {error}; see `dmesg`", self.volume);
        }
        Ok(())
    }

    fn has_ext4_errors(&self) -> bool {
        let count = || {
            let device = fs::read_link(format!("/sys/dev/block/{}", self.mount.number)).ok()?;
            fs::read_to_string(format!("/sys/fs/ext4/{}/errors_count", device.file_name()?.display())).ok()
        };
        count().is_some_and(|count| count.trim() != "0")
    }
}
