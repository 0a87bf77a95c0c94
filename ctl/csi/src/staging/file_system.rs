//! Makes, mounts and grows file systems with their own tools. No tool has a time limit: it may wait for a primary, and
//! the caller's next request is refused as `Aborted` meanwhile.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use blkrepl_api::word;
use blkrepl_host::mounts::{self, Mount};
use blkrepl_host::{child, tool};
use rustix::fs::{StatVfsMountFlags, statvfs};

use crate::fault::{Result, require};
use crate::storage::wish::{Content, Usage};

pub(super) fn run(program: &str, arguments: impl FnOnce(&mut Command) -> &mut Command) -> Result<()> {
    Ok(tool::run(program, arguments(&mut tool::tied(program)), |_| Ok(()))?)
}

/// Overwrites whatever the device holds, and flushes.
pub(super) fn format(device: &Path, content: Content) -> Result<()> {
    match content {
        Content::Block => return Ok(()),
        Content::Ext4 => run("mkfs.ext4", |it| it.args(["-qF", "-m0", "-b4096", "-Enodiscard"]).arg(device))?,
        Content::Xfs => run("mkfs.xfs", |it| it.arg("-qfK").arg(device))?,
    }
    Ok(File::open(device)?.sync_all()?)
}

pub(super) fn mount(device: &Path, at: &Path, usage: &Usage, only_reads: bool) -> Result<()> {
    if usage.content == Content::Ext4 && !only_reads {
        let done = child::ask("e2fsck", &["-p".as_ref(), device.as_ref()], child::NO_TIMEOUT)?;
        let said = tool::excerpt(&(done.err + &done.out));
        // 1 and 2 say that it has mended something.
        require!(
            matches!(done.status.code(), Some(0..4)),
            Internal,
            "the volume has no sound ext4, and stays as it is (docs/how-to/kubernetes.md has the repair): {said}"
        );
    }
    // A clone has the UUID of its source.
    let own = [(usage.content == Content::Xfs).then_some("nouuid"), only_reads.then_some("ro")];
    let options = usage.options.iter().map(String::as_str).chain(own.into_iter().flatten());
    fs::create_dir_all(at)?;
    run("mount", |it| {
        it.args(["-t", &word(usage.content)]).args(options.flat_map(|it| ["-o", it])).args([device, at])
    })
}

/// Does nothing if the file system fills its device.
pub(super) fn grow(device: &Path, at: &Path, content: Content) -> Result<()> {
    match content {
        Content::Ext4 if !is_read_only(at) => run("resize2fs", |it| it.arg(device)),
        Content::Xfs if !is_read_only(at) => run("xfs_growfs", |it| it.arg("-d").arg(at)),
        _ => Ok(()),
    }
}

pub(super) fn bind(source: &Path, target: &Path, options: &str) -> Result<()> {
    if source.is_dir() {
        fs::create_dir_all(target)?;
    } else {
        File::options().create(true).append(true).open(target)?;
    }
    run("mount", |it| it.args(["-o", options]).args([source, target]))
}

pub(super) fn is_read_only(at: &Path) -> bool {
    statvfs(at).is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Does not touch the mount point itself, which may hang or fail.
fn resolved(at: &Path) -> Option<PathBuf> {
    Some(at.parent()?.canonicalize().ok()?.join(at.file_name()?))
}

pub(super) fn mounted(at: &Path) -> Option<Mount> {
    let at = resolved(at)?;
    mounts::own().into_iter().rfind(|mount| mount.at == at)
}

pub(super) fn unmount(at: &Path) -> Result<()> {
    while let Some(mount) = mounted(at) {
        run("umount", |it| it.arg("--no-canonicalize").arg(mount.at))?;
    }
    Ok(())
}

/// Undoes [`bind`]. A mount point that holds data stays.
pub(super) fn unbind(target: &Path) -> Result<()> {
    unmount(target)?;
    match fs::symlink_metadata(target) {
        Ok(found) if found.is_dir() => Ok(fs::remove_dir(target)?),
        Ok(found) if found.is_file() && found.len() == 0 => Ok(fs::remove_file(target)?),
        _ => Ok(()),
    }
}
