//! The directory in /run of one ublk device. It has what the kernel keeps for an nbd device, but not for this one.
//!
//! A removed ublk device leaves sysfs at once, even while it is mounted. Its entry then stands in for sysfs, so that
//! its users are still found. A later release reads these files.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use blkrepl_host::ublk::{self, DIR};
use blkrepl_host::users;
use blkrepl_reactor::ublk::Control;
use blkrepl_storage::durable;

/// The number that the kernel keeps for the device of a volume.
pub(crate) fn mark_of(volume: &str) -> u64 {
    let hash = blake3::derive_key("blkrepl ublk device", volume.as_bytes());
    u64::from_le_bytes(std::array::from_fn(|at| hash[at]))
}

pub(crate) struct Entry {
    index: u32,
    pub dir: PathBuf,
}

impl Entry {
    pub(crate) fn of(index: u32) -> Self {
        Self { index, dir: Path::new(DIR).join(format!("ublkb{index}")) }
    }

    pub(crate) fn read(&self, file: &str) -> io::Result<String> {
        fs::read_to_string(self.dir.join(file))
    }

    pub(crate) fn write(&self, file: &str, content: impl AsRef<[u8]>) -> io::Result<()> {
        durable::replace(&self.dir.join(file), content.as_ref())
            .map_err(|error| io::Error::new(error.kind(), format!("{DIR}: {error}")))
    }

    /// Replaces the entry of an earlier device.
    pub(crate) fn create(&self, identity: &str, mark: u64) -> io::Result<()> {
        let _may_be_the_first = fs::remove_dir_all(&self.dir);
        fs::create_dir_all(self.dir.join("queue"))?;
        self.write("backend", identity)?;
        self.write("mark", mark.to_string())?;
        self.write("stamp", ublk::stamp(self.index)?)
    }

    /// Fails as not found unless the entry's device still exists.
    pub(crate) fn identity(&self) -> io::Result<String> {
        let stamp = self.read("stamp")?;
        let exists = ublk::stamp(self.index).map_or_else(|_| self.is_still_open(&stamp), |now| now == stamp);
        if exists { self.read("backend") } else { Err(io::ErrorKind::NotFound.into()) }
    }

    /// Asks the kernel about a removed device, until it is gone. The entry stays, as a new device may just replace it.
    fn is_still_open(&self, stamp: &str) -> bool {
        if self.read("gone").is_ok_and(|gone| gone == stamp) {
            return false;
        }
        let info = Control::open().and_then(|mut control| control.info(self.index));
        if info.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::ENODEV)) {
            let _is_asked_again = fs::write(self.dir.join("gone"), stamp);
        }
        info.is_ok_and(|info| self.read("mark").is_ok_and(|mark| mark == info.mark.to_string()))
    }

    /// Copies from sysfs what is needed after the removal.
    pub(crate) fn keep_remains(&self) {
        let disk = PathBuf::from(format!("/sys/block/ublkb{}", self.index));
        let keep = |from: PathBuf, to: &str| {
            let _is_gone_already = fs::read(from).map(|content| {
                self.dir.join(to).parent().map(fs::create_dir);
                self.write(to, content)
            });
        };
        let name = |dir: &Path| dir.file_name().unwrap_or_default().display().to_string();
        for file in ["dev", "size", "queue/logical_block_size"] {
            keep(disk.join(file), file);
        }
        // Not their numbers: the kernel gives that of an unused partition to the next device.
        for partition in users::partitions(&disk) {
            keep(partition.join("partition"), &format!("{}/partition", name(&partition)));
        }
        for holder in users::holders(&disk) {
            keep(holder.join("diskseq"), &format!("built_on/{}", name(&holder)));
        }
    }

    /// Describes a device that was built on this one at its removal, and is still there. A later device may have that
    /// name, but never its `diskseq`.
    pub(crate) fn built_on(&self) -> Option<String> {
        fs::read_dir(self.dir.join("built_on")).ok()?.flatten().find_map(|kept| {
            let name = kept.file_name();
            let sysfs = Path::new("/sys/block").join(kept.file_name());
            (fs::read(sysfs.join("diskseq")).ok()? == fs::read(kept.path()).ok()?).then_some(())?;
            // LVM can no longer read its volume group from a removed device.
            let hint = fs::read_to_string(sysfs.join("dm/name"))
                .map(|table| format!("; `dmsetup remove {}` ends that", table.trim_end()));
            Some(format!("{} is built on it{}", name.display(), hint.unwrap_or_default()))
        })
    }

    /// Where the holder of the queue takes orders.
    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.join("holder")
    }

    /// Saves the directory and the arguments of this keeper. A full /run must not stop a keeper.
    pub(crate) fn save_command(&self) {
        let dir = std::env::current_dir().unwrap_or_else(|_| "/".into());
        let words = [dir.into_os_string()].into_iter().chain(std::env::args_os().skip(1));
        if let Err(error) = self.write("command", Vec::from_iter(words.map(OsString::into_vec)).join(&0)) {
            tracing::warn!("the device may have no keeper at a shutdown: {error}");
        }
    }

    pub(crate) fn command(&self) -> io::Result<(OsString, Vec<OsString>)> {
        let bytes = fs::read(self.dir.join("command"))?;
        let mut words =
            bytes.split(|byte| *byte == 0).map(|word| std::ffi::OsStr::from_bytes(word).to_owned());
        Ok((words.next().unwrap_or_default(), words.collect()))
    }
}
