//! Files that stand where a device belongs.
//!
//! A program such as `dd` makes a plain file in /dev if it writes to a device that is not there. Neither the kernel nor
//! udev replaces that file, so all later writes would go to this machine's memory instead of the volume.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Result, ensure};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use crate::device::DeviceId;

/// How many files of one name are kept.
const KEPT_MAX: u32 = 1000;

fn is_stray(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_file())
}

fn describe(path: &Path) -> String {
    format!("{} is a plain file, which a program has made while no device was there", path.display())
}

/// Makes room for a device or link that is about to appear. The file may have the only copy of its data, so it is kept.
pub(crate) fn set_aside(path: &Path) -> io::Result<()> {
    if !is_stray(path) {
        return Ok(());
    }
    let rename = |number| {
        let aside = PathBuf::from(format!("{}~{number}", path.display()));
        renameat_with(CWD, path, CWD, &aside, RenameFlags::NOREPLACE).map(|()| aside)
    };
    let renamed = (1..=KEPT_MAX).map(rename).find(|result| *result != Err(Errno::EXIST));
    let aside = renamed.unwrap_or(Err(Errno::EXIST)).map_err(|error| {
        io::Error::other(format!("{}, and cannot be renamed: {error}. Move it away", describe(path)))
    })?;
    tracing::warn!("{}. It is {} now; its data is in no volume", describe(path), aside.display());
    Ok(())
}

/// Fails if a file has kept the kernel from making the node of a device. The map unit may not make nodes.
pub(crate) fn check_node(id: DeviceId) -> Result<()> {
    let node = id.node();
    let number = fs::read_to_string(id.sysfs().join("dev")).unwrap_or_default();
    ensure!(
        !is_stray(&node),
        "{}. Move it away, and type `mknod -m 660 /dev/{id} b {}`",
        describe(&node),
        number.trim().replace(':', " ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_is_kept_under_a_name_of_its_own_and_a_link_stays() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for text in ["first", "second"] {
            fs::write(at("db"), text).unwrap();
            set_aside(&at("db")).unwrap();
        }
        set_aside(&at("db")).unwrap();
        std::os::unix::fs::symlink(at("db~1"), at("db")).unwrap();
        set_aside(&at("db")).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
        assert_eq!(["db", "db~2"].map(|name| fs::read_to_string(at(name)).unwrap()), ["first", "second"]);
    }
}
