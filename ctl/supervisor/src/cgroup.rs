//! Control groups (version 2): they hold the processes of a run, however these fork, so that one write kills all.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use blkrepl_host::mounts;
use blkrepl_host::node_dir::signal;
use rustix::process::Signal;

/// The mount point of the cgroup v2 hierarchy.
pub(super) fn root() -> Result<PathBuf> {
    let mount = mounts::own().into_iter().rfind(|mount| mount.kind == "cgroup2");
    Ok(mount.context("cgroup v2 is not mounted; services need it")?.at)
}

/// Moves this process out of the node's group, which a service manager kills with the node. Returns the directory for
/// the groups of runs.
pub(super) fn leave_node() -> Result<PathBuf> {
    let base = root()?.join("blkrepl");
    let own = Cgroup(base.join("supervisor"));
    own.add(std::process::id())?;
    ensure!(
        own.0.join("cgroup.kill").exists(),
        "this kernel cannot kill a control group; services need Linux 5.14"
    );
    Ok(base)
}

/// A control group, which need not exist.
#[derive(Clone, Debug)]
pub(super) struct Cgroup(PathBuf);

impl Cgroup {
    pub(super) fn at(path: PathBuf) -> Self {
        Self(path)
    }

    pub(super) fn child(&self, name: &str) -> Self {
        Self(self.0.join(name))
    }

    pub(super) fn exists(&self) -> bool {
        self.0.exists()
    }

    pub(super) fn create(&self) -> Result<()> {
        fs::create_dir_all(&self.0).with_context(|| format!("cannot make {}", self.0.display()))
    }

    pub(super) fn add(&self, pid: u32) -> Result<()> {
        self.create()?;
        fs::write(self.0.join("cgroup.procs"), pid.to_string())
            .with_context(|| format!("cannot move a process to {}", self.0.display()))
    }

    /// Whether this group or a descendant has a process.
    pub(super) fn is_populated(&self) -> bool {
        fs::read_to_string(self.0.join("cgroup.events")).is_ok_and(|events| events.contains("populated 1"))
    }

    /// The processes of this group, without those of its descendants.
    pub(super) fn processes(&self) -> Vec<u32> {
        let pids = fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default();
        pids.lines().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Sends SIGTERM to the processes of this group, and SIGCONT in case they are stopped.
    pub(super) fn terminate(&self) {
        for pid in self.processes() {
            let _lives = signal(pid, Signal::TERM) && signal(pid, Signal::CONT);
        }
    }

    /// Kills all processes in this group and its descendants. No process runs its own code after that, however long it
    /// takes to exit.
    pub(super) fn kill(&self) -> Result<()> {
        match fs::write(self.0.join("cgroup.kill"), "1") {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            killed => killed.with_context(|| format!("cannot kill {}", self.0.display())),
        }
    }

    /// Removes this group and its descendants, as far as they are empty.
    pub(super) fn remove(&self) {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path());
        entries.filter(|path| path.is_dir()).for_each(|path| Self(path).remove());
        let _busy = fs::remove_dir(&self.0);
    }
}
