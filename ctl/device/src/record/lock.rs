//! Allows one keeper for each volume, and tells whether it runs.

use std::collections::BTreeSet;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use blkrepl_host::node_dir::{self, DirLock};
use blkrepl_host::system_text;

use super::{end_of, read};

const SOCKET_PREFIX: &str = "blkrepl-map/";

fn lock_of(volume: &str) -> String {
    format!("{volume}.pid")
}

/// The lock that allows one keeper for each volume. Released when this value is dropped or the process ends.
#[derive(Debug)]
pub(super) struct KeeperLock {
    dir: PathBuf,
    volume: String,
    file: DirLock,
}

impl KeeperLock {
    /// Makes the file again if it is lost.
    pub(super) fn remake_files(&mut self) {
        let name = lock_of(&self.volume);
        if !self.dir.join(&name).exists()
            && std::fs::create_dir_all(&self.dir).is_ok()
            && let Ok(file) = DirLock::take_file(&self.dir, &name, "blkrepl map")
        {
            self.file = file;
        }
    }
}

/// Makes the caller the one keeper of a volume among the processes that share `dir`.
///
/// # Errors
/// Another keeper runs, or a file cannot be created. The message names the process or the file.
pub(super) fn lock(dir: &Path, volume: &str) -> anyhow::Result<KeeperLock> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
    // The keeper of a device that has just been unmapped is about to end.
    let is_ending = |_: &u32| {
        end_of(dir, volume).exists()
            && read(dir, volume).is_none_or(|it| it.primary.is_none())
            && keeper(dir, volume).is_some()
    };
    (0..30).take_while(is_ending).for_each(|_| std::thread::sleep(Duration::from_millis(100)));
    let file = match DirLock::take_file(dir, &lock_of(volume), "blkrepl map") {
        Err(node_dir::DirError::Locked { pid, .. }) => anyhow::bail!(
            "process {pid} already runs `blkrepl map {volume}`. To change its options, end that process first; its \
             device stays. `blkrepl unmap {volume}` removes the device"
        ),
        other => other.context("`blkrepl map` needs root")?,
    };
    Ok(KeeperLock { dir: dir.into(), volume: volume.into(), file })
}

/// Binds an abstract socket named after the volume, which acts as a lock in the network namespace. A container that can
/// create NBD devices shares that namespace, even though it has its own `dir`.
///
/// # Errors
/// Another keeper runs.
pub(crate) fn announce(dir: &Path, volume: &str) -> anyhow::Result<Option<UnixListener>> {
    let Ok(address) = SocketAddr::from_abstract_name(format!("{SOCKET_PREFIX}{volume}")) else {
        // Only the name of a snapshot can be too long for an address. Two keepers of a snapshot cannot harm any data.
        return Ok(None);
    };
    match UnixListener::bind_addr(&address) {
        Ok(name) => Ok(Some(name)),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            match owner(&address) {
                Some((pid, uid)) if uid == 0 || uid == rustix::process::geteuid().as_raw() => anyhow::bail!(
                    "volume {volume} is kept by another `blkrepl map` on this machine, with a {} of its own (process \
                     {pid}; 0: in a container); end that one first",
                    dir.display()
                ),
                // Any user can bind an abstract name, but only root can keep a device, so this holder is not a keeper.
                _ => tracing::warn!(
                    "another user has bound @{SOCKET_PREFIX}{volume}, so a keeper in a container goes unnoticed"
                ),
            }
            Ok(None)
        }
        Err(error) => Err(error).context("cannot tell other keepers that this one is there"),
    }
}

/// The pid and uid of the process that listens at an address. The pid is 0 if the process is in another PID namespace.
fn owner(address: &SocketAddr) -> Option<(u32, u32)> {
    blkrepl_reactor::ublk::peer(&UnixStream::connect_addr(address).ok()?)
}

/// Whether the volume's keeper has ended; `None` if its file is lost, or lies in another /run.
pub(crate) fn is_abandoned(dir: &Path, volume: &str) -> Option<bool> {
    node_dir::is_abandoned(dir, &lock_of(volume))
}

/// The volumes that have a keeper, whichever /run that uses. `None` without udev, as in a container, whose network
/// namespace may not be the keepers'.
pub(crate) fn announced() -> Option<BTreeSet<String>> {
    let sockets = Path::new("/run/udev").exists().then(|| system_text::read("/proc/net/unix"))?.ok()?;
    let volume = |line: &str| Some(line.split_once(" @")?.1.strip_prefix(SOCKET_PREFIX)?.to_owned());
    Some(sockets.lines().filter_map(volume).collect())
}

/// The process id of the volume's keeper, if one is running.
pub(crate) fn keeper(dir: &Path, volume: &str) -> Option<u32> {
    node_dir::holder(dir, &lock_of(volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_keeper_keeps_a_volume() {
        let dir = tempfile::tempdir().unwrap();
        let held = lock(dir.path(), "one").unwrap();
        assert_eq!(keeper(dir.path(), "one"), Some(std::process::id()));
        assert!(lock(dir.path(), "one").is_err());
        lock(dir.path(), "other").unwrap();
        drop(held);
        assert_eq!(keeper(dir.path(), "one"), None);
    }

    #[test]
    fn a_keeper_with_another_run_directory_is_a_second_one_as_well() {
        let here = tempfile::tempdir().unwrap();
        let container = tempfile::tempdir().unwrap();
        // No other run of this test uses that name.
        let volume = format!("shared-{}", std::process::id());
        let held = announce(here.path(), &volume).unwrap();
        let refused = announce(container.path(), &volume).unwrap_err().to_string();
        assert!(refused.contains(&format!("process {}", std::process::id())), "{refused}");
        drop(held);
        announce(container.path(), &volume).unwrap();
    }
}
