//! A node's directory: its lock, and the process that holds the lock.
//!
//! The running node locks the file `pid` in the directory with flock, and writes its process id into that file. Other
//! processes trust this id only while the lock is held. The supervisor and `blkrepl dev` lock their directories in the
//! same way, under other file names.
//!
//! An operator may take such a file for stale and delete it. So its holder also locks the directory itself.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};
use thiserror::Error;

/// Lock and pid file of a node's directory.
pub const PID_FILE: &str = "pid";
/// How long to retry a lock that is held: a process that only probes the lock holds it for an instant.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a holder that was killed. It keeps the lock until its requests to the disk have ended.
const DYING_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a directory cannot be used.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum DirError {
    /// Another process holds the directory's lock.
    #[error(
        "this {what} is locked out of directory {dir}: process {pid} already runs in it; stop that one \
        first or use another directory"
    )]
    Locked {
        /// The kind of process that tried to take the lock.
        what: &'static str,
        /// The directory.
        dir: PathBuf,
        /// The process id of the lock's holder.
        pid: String,
    },
    /// The lock file cannot be opened or locked.
    #[error("cannot use directory {dir}: {source}; check that it exists, is writable and has space")]
    Io {
        /// The directory.
        dir: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
}

/// A directory that this process has locked. The lock ends with the process or with this value.
#[derive(Debug)]
pub struct DirLock {
    file: File,
    _dir: Option<File>,
}

impl DirLock {
    /// Locks `dir` through the file `name` in it, and writes the process id into that file. `what` names the kind of
    /// process in the error message ("daemon", "dev").
    ///
    /// # Errors
    /// [`DirError::Locked`] if another process holds the lock.
    pub fn take(dir: &Path, name: &str, what: &'static str) -> Result<Self, DirError> {
        let whole = File::open(dir).map_err(|source| DirError::Io { dir: dir.to_path_buf(), source })?;
        Self::take_with(dir, name, what, Some(whole))
    }

    /// As [`Self::take`], in a directory with several holders. Deleting the file `name` lets a second process in.
    ///
    /// # Errors
    /// [`DirError::Locked`] if another process holds the lock.
    pub fn take_file(dir: &Path, name: &str, what: &'static str) -> Result<Self, DirError> {
        Self::take_with(dir, name, what, None)
    }

    fn take_with(dir: &Path, name: &str, what: &'static str, whole: Option<File>) -> Result<Self, DirError> {
        let io = |source| DirError::Io { dir: dir.to_path_buf(), source };
        let path = dir.join(name);
        let mut file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path).map_err(io)?;
        let begun = Instant::now();
        let mut limit = LOCK_TIMEOUT;
        while let Err(error) = try_lock(&file, whole.as_ref()) {
            if error != rustix::io::Errno::WOULDBLOCK {
                return Err(io(error.into()));
            }
            let pid = read_pid(&mut file);
            if pid.is_some_and(is_dying) {
                limit = DYING_TIMEOUT.min(begun.elapsed() + LOCK_TIMEOUT);
            }
            if begun.elapsed() >= limit {
                let pid = pid.map_or_else(|| "(unknown)".to_string(), |pid| pid.to_string());
                return Err(DirError::Locked { what, dir: dir.to_path_buf(), pid });
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let pid = std::process::id();
        let written = file.set_len(0).and_then(|()| file.rewind()).and_then(|()| writeln!(file, "{pid}"));
        if let Err(error) = written {
            // The disk is probably full. The lock still holds; other processes just cannot tell who has it.
            tracing::warn!("cannot write the process id to {}: {error}; free some space", path.display());
        }
        Ok(Self { file, _dir: whole })
    }
}

fn try_lock(file: &File, dir: Option<&File>) -> rustix::io::Result<()> {
    flock(file, FlockOperation::NonBlockingLockExclusive)?;
    match dir.map(|dir| flock(dir, FlockOperation::NonBlockingLockExclusive)) {
        Some(Err(rustix::io::Errno::WOULDBLOCK)) => Err(rustix::io::Errno::WOULDBLOCK),
        // Not every file system can lock a directory.
        _ => Ok(()),
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // An empty file means no holder. A failure is harmless, because readers trust the pid only while the lock is
        // held.
        if let Err(error) = self.file.set_len(0) {
            tracing::debug!("cannot clear the pid file: {error}");
        }
    }
}

/// The process that holds the lock file `name` of `dir` at the moment, if any.
pub fn holder(dir: &Path, name: &str) -> Option<u32> {
    let mut file = OpenOptions::new().read(true).write(true).open(dir.join(name)).ok()?;
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => None,
        Err(_) => read_pid(&mut file).filter(|&pid| is_running(pid)),
    }
}

/// Whether no process of any PID namespace holds the lock file; `None` if it cannot be opened.
pub fn is_abandoned(dir: &Path, name: &str) -> Option<bool> {
    File::open(dir.join(name)).ok().map(|file| flock(&file, FlockOperation::NonBlockingLockShared).is_ok())
}

fn read_pid(file: &mut File) -> Option<u32> {
    let mut text = String::new();
    file.rewind().ok()?;
    file.take(32).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// True if the process exists and is not a zombie.
pub fn is_running(pid: u32) -> bool {
    let Ok(stat) = crate::system_text::read(format!("/proc/{pid}/stat")) else { return false };
    // The state letter follows the command name, which ends with the last closing parenthesis.
    stat.rsplit(')')
        .next()
        .and_then(|rest| rest.trim_start().chars().next())
        .is_some_and(|s| s != 'Z' && s != 'X')
}

/// True if the process was killed, and some thread of it has not ended or its parent has not reaped it.
fn is_dying(pid: u32) -> bool {
    let Ok(status) = crate::system_text::read(format!("/proc/{pid}/status")) else { return false };
    let pending =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("ShdPnd:")?.trim(), 16).ok());
    pending.is_some_and(|signals| signals & 1 << (Signal::KILL.as_raw() - 1) != 0)
}

/// Sends a signal to a process. Returns false if the process does not exist, or may not be signalled.
pub fn signal(pid: u32, signal: Signal) -> bool {
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return false };
    kill_process(pid, signal).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_taker_is_locked_out_and_names_the_first() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(holder(dir.path(), PID_FILE), None);
        let lock = DirLock::take(dir.path(), PID_FILE, "daemon").unwrap();
        assert_eq!(holder(dir.path(), PID_FILE), Some(std::process::id()));
        let error = DirLock::take(dir.path(), PID_FILE, "daemon").unwrap_err().to_string();
        assert!(error.contains("this daemon") && error.contains(&std::process::id().to_string()), "{error}");
        drop(lock);
        assert_eq!(holder(dir.path(), PID_FILE), None);
        drop(DirLock::take(dir.path(), PID_FILE, "daemon").unwrap());
    }

    #[test]
    fn deleting_the_file_lets_no_second_taker_in() {
        for name in [PID_FILE, "supervisor.pid"] {
            let dir = tempfile::tempdir().unwrap();
            let _lock = DirLock::take(dir.path(), name, "first").unwrap();
            std::fs::remove_file(dir.path().join(name)).unwrap();
            assert!(matches!(DirLock::take(dir.path(), name, "second"), Err(DirError::Locked { .. })));
        }
    }

    #[test]
    fn a_start_right_after_a_kill_waits_until_the_killed_process_has_let_go() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirLock::take(dir.path(), PID_FILE, "daemon").unwrap();
        let mut killed = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        assert!(!is_dying(killed.id()));
        killed.kill().unwrap();
        std::fs::write(dir.path().join(PID_FILE), killed.id().to_string()).unwrap();
        let holder = std::thread::spawn(move || {
            std::thread::sleep(2 * LOCK_TIMEOUT);
            drop(lock);
        });
        DirLock::take(dir.path(), PID_FILE, "daemon").unwrap();
        holder.join().unwrap();
        killed.wait().unwrap();
    }

    #[test]
    fn a_full_disk_keeps_nobody_from_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/dev/full", dir.path().join(PID_FILE)).unwrap();
        let _lock = DirLock::take(dir.path(), PID_FILE, "daemon").unwrap();
        assert_eq!(holder(dir.path(), PID_FILE), None);
    }

    #[test]
    fn running_means_alive() {
        assert!(is_running(std::process::id()));
        assert!(!is_running(u32::MAX));
    }
}
