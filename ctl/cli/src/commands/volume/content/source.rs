//! The directory of `--from-dir`: how much room it needs, who uses it, and whether it has changed. Only reads.

use std::collections::HashSet;
use std::fs::{self, Metadata};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use blkrepl_api::size::bytes;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_host::{mounts, system_text};

use super::copy::STAGE;

/// The block size of the new file system.
const BLOCK: u64 = 4096;

/// A directory as it was at one time.
#[derive(Debug, Default)]
pub(super) struct Source {
    /// Its path, without symbolic links.
    pub(super) dir: PathBuf,
    /// The room that its copy needs.
    pub(super) bytes: u64,
    /// The device and inode numbers of the directory and of everything in it.
    inodes: HashSet<(u64, u64)>,
    /// Changes when any of these inodes does.
    fingerprint: u64,
    /// The symbolic links that lead to a directory outside, as PostgreSQL's tablespaces do.
    exits: Vec<PathBuf>,
}

impl Source {
    /// Reads a directory tree. Fails if it cannot be copied faithfully now.
    pub(super) fn survey(given: &Path) -> Result<Self, Refusal> {
        let dir = fs::canonicalize(given).map_err(|error| unread(given, &error))?;
        let shown = dir.display();
        if !dir.is_dir() {
            return Err(Refusal::invalid(format!("{shown} is no directory; --adopt takes a file or a disk")));
        }
        if let Some(inner) = mounts::own().iter().find(|mount| mount.at != dir && mount.at.starts_with(&dir))
        {
            let at = inner.at.display();
            return Err(Refusal::invalid(format!(
                "another file system is mounted at {at}, in {shown}; unmount it"
            )));
        }
        if dir.join(STAGE).symlink_metadata().is_ok() {
            return Err(Refusal::invalid(format!("{shown} holds the unfinished copy {STAGE}; remove that")));
        }
        let mut source = Self { dir: dir.clone(), ..Self::default() };
        let mut pending = vec![dir.clone()];
        while let Some(path) = pending.pop() {
            source.visit(&path, &mut pending).map_err(|error| unread(&path, &error))?;
        }
        match source.user() {
            Some(user) => {
                Err(RefusalKind::InUse.with(format!("{shown} is in use: {user}. Stop that program first")))
            }
            None => Ok(source),
        }
    }

    fn visit(&mut self, path: &Path, pending: &mut Vec<PathBuf>) -> std::io::Result<()> {
        let found = path.symlink_metadata()?;
        if !self.inodes.insert((found.dev(), found.ino())) {
            return Ok(());
        }
        let mut hasher = DefaultHasher::new();
        (found.ino(), found.len(), found.ctime(), found.ctime_nsec()).hash(&mut hasher);
        self.fingerprint = self.fingerprint.wrapping_add(hasher.finish());
        self.bytes = self.bytes.saturating_add(room_for(&found));
        if found.is_dir() {
            for entry in fs::read_dir(path)? {
                pending.push(entry?.path());
            }
        } else if found.is_symlink()
            && fs::canonicalize(path).is_ok_and(|to| !to.starts_with(&self.dir) && to.is_dir())
        {
            self.exits.push(path.into());
        }
        Ok(())
    }

    /// Describes a process that has a file of the directory open or mapped, or that works in the directory.
    fn user(&self) -> Option<String> {
        // Look only at descriptors on the directory's file system: `stat` on another one may hang. A container sees
        // that file system under other mount ids.
        let own = mounts::own();
        let number = mounts::at(&own, &self.dir).map(|mount| &mount.number);
        let ids: HashSet<u64> =
            mounts::everywhere().iter().filter(|mount| Some(&mount.number) == number).map(|m| m.id).collect();
        let callers = callers();
        let prefix = format!(" {}/", self.dir.display());
        mounts::processes().find_map(|(pid, process)| {
            let is_inside = |link: &Path| fs::read_link(link).is_ok_and(|to| to.starts_with(&self.dir));
            let is_ours =
                |fd: &Path| fs::metadata(fd).is_ok_and(|it| self.inodes.contains(&(it.dev(), it.ino())));
            let how = if mounts::descriptors(&process)
                .any(|(fd, id)| is_inside(&fd) || ids.contains(&id) && is_ours(&fd))
            {
                "has a file in it open"
            } else if !callers.contains(&pid) && is_inside(&process.join("cwd")) {
                "has its working directory there"
            } else if system_text::read(process.join("maps")).is_ok_and(|maps| maps.contains(&prefix)) {
                "has a file in it mapped"
            } else {
                return None;
            };
            Some(format!("process {pid} ({}) {how}", mounts::name_of(&process)))
        })
    }

    /// Fails unless the directory fits into a volume of `size` bytes. A file system needs up to a tenth for itself.
    pub(super) fn check_fits(&self, size: u64) -> Result<(), Refusal> {
        if self.bytes <= size / 10 * 9 {
            return Ok(());
        }
        Err(Refusal::invalid(format!(
            "{} holds {}, which does not fit into a file system on {}; give a larger --size. Nothing was changed",
            self.dir.display(),
            bytes(self.bytes),
            bytes(size)
        )))
    }

    /// Fails unless the directory fits into a file system with this many free bytes and inodes.
    pub(super) fn check_room(&self, free: u64, inodes: u64) -> Result<(), Refusal> {
        let files = self.inodes.len() as u64;
        if self.bytes <= free && files <= inodes {
            return Ok(());
        }
        Err(Refusal::invalid(format!(
            "{} holds {} in {files} files, which does not fit: the file system takes {} in {inodes} files. Enlarge \
             the volume with `blkrepl volume resize`, and give the new --size",
            self.dir.display(),
            bytes(self.bytes),
            bytes(free)
        )))
    }

    /// Fails if the directory is not as it was, or has a user now.
    pub(super) fn check_unchanged(&self) -> Result<(), Refusal> {
        if Self::survey(&self.dir)?.fingerprint == self.fingerprint {
            return Ok(());
        }
        let dir = self.dir.display();
        Err(RefusalKind::InUse
            .with(format!("{dir} has changed during the copy. Stop the program that writes to it")))
    }

    /// What the new file system holds, to follow the words "its file system".
    pub(super) fn summary(&self) -> String {
        let mut text = format!("holds a copy of {} ({})", self.dir.display(), bytes(self.bytes));
        if let Some(link) = self.exits.iter().min() {
            text += &format!(
                "\nsymbolic links to directories outside the copy: {}, such as {}. What they lead to is not on \
                 the volume",
                self.exits.len(),
                link.display()
            );
        }
        text
    }
}

fn unread(path: &Path, error: &std::io::Error) -> Refusal {
    let kind = match error.kind() {
        std::io::ErrorKind::NotFound => RefusalKind::NotFound,
        std::io::ErrorKind::PermissionDenied => RefusalKind::Denied,
        _ => RefusalKind::Failed,
    };
    kind.with(format!("cannot read {}, of --from-dir: {error}", path.display()))
}

/// The room that the copy of one inode needs. Holes stay holes.
fn room_for(found: &Metadata) -> u64 {
    match found.file_type() {
        kind if kind.is_dir() => BLOCK,
        kind if kind.is_file() => found.len().min(found.blocks().saturating_mul(512)).div_ceil(BLOCK) * BLOCK,
        _ => 0,
    }
}

/// This process and its ancestors, such as the operator's shell.
fn callers() -> Vec<u32> {
    let parent = |pid: &u32| {
        let status = system_text::read(format!("/proc/{pid}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
    };
    std::iter::successors(Some(std::process::id()), parent).collect()
}
