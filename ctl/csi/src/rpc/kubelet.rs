//! The kubelet's view of the file systems.
//!
//! The agent mounts in its container, and the pod gets what the kubelet sees at the same place. If the mount does not
//! reach the kubelet, the pod gets an empty directory of the machine's own disk, and no call fails. So the agent looks
//! through the calling process's root, which it can do because it shares the machine's process ids.

use std::fs::File;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags};

use crate::fault::{Code, Fault, Result};

/// The process that has made a call.
pub(super) struct Kubelet<'a> {
    /// Its root directory.
    root: File,
    /// Where the agent sees the chart's `kubeletDirectory`.
    dir: &'a Path,
}

impl<'a> Kubelet<'a> {
    /// A caller whose process the agent cannot see counts as sharing the mounts of the machine's first process.
    pub(super) fn of(pid: Option<i32>, dir: &'a Path) -> Result<Self> {
        let root = format!("/proc/{}/root", pid.filter(|pid| *pid > 0).unwrap_or(1));
        let opened = File::open(&root)
            .map_err(|why| Fault(Code::Internal, format!("cannot look at the kubelet's {root}: {why}")));
        Ok(Self { root: opened?, dir })
    }

    /// True if the kubelet's path `far` and the agent's path `own` lead to the same file.
    fn is_same(&self, far: &Path, own: &Path) -> bool {
        // A symbolic link on the way counts from the kubelet's root.
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let far = rustix::fs::openat2(&self.root, far, flags, Mode::empty(), ResolveFlags::IN_ROOT);
        match (far.and_then(rustix::fs::fstat), rustix::fs::stat(own)) {
            (Ok(far), Ok(own)) => (far.st_dev, far.st_ino) == (own.st_dev, own.st_ino),
            _ => false,
        }
    }

    /// The agent's path for a path of the kubelet. They differ if `kubeletDirectory` is a symbolic link to the
    /// kubelet's directory, as on MicroK8s. Does not touch `path` itself, which may be a mount that hangs.
    pub(super) fn own_path(&self, path: &Path) -> PathBuf {
        let top = path.ancestors().skip(1).find(|top| self.is_same(top, self.dir));
        top.and_then(|top| path.strip_prefix(top).ok())
            .map_or_else(|| path.into(), |rest| self.dir.join(rest))
    }

    /// Fails unless the kubelet and the agent see the same file at this path of the kubelet.
    pub(super) fn check_shares(&self, path: &Path) -> Result<()> {
        if self.is_same(path, &self.own_path(path)) {
            return Ok(());
        }
        let is_part = |part: &&Path| part.ends_with("pods") || part.ends_with("plugins");
        let dir = path.ancestors().find(is_part).and_then(Path::parent).unwrap_or(self.dir);
        let text = format!(
            "the kubelet would not see a mount at {}, so the pod would write to the machine's own disk. Set the \
             chart's value kubeletDirectory to {}. Its folders pods and plugins must be no symbolic links, and their \
             mounts must be shared: mount --make-rshared {1}",
            path.display(),
            dir.display()
        );
        Err(Fault(Code::FailedPrecondition, text))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    /// A machine whose kubelet has the directory /snap/kubelet, with one pod. /var/kubelet is a link to it.
    fn machine() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for dir in ["snap/kubelet/pods/a", "var", "elsewhere/pods/a"] {
            fs::create_dir_all(root.path().join(dir)).unwrap();
        }
        symlink("/snap/kubelet", root.path().join("var/kubelet")).unwrap();
        root
    }

    #[test]
    fn a_path_is_found_under_either_name_of_the_kubelets_directory() {
        let machine = machine();
        let dir = machine.path().join("snap/kubelet");
        let kubelet = Kubelet { root: File::open(machine.path()).unwrap(), dir: &dir };
        for path in ["/snap/kubelet/pods/a", "/var/kubelet/pods/a"].map(Path::new) {
            assert_eq!(kubelet.own_path(&path.join("mount")), dir.join("pods/a/mount"));
            kubelet.check_shares(path).unwrap();
        }
    }

    #[test]
    fn a_path_that_the_agent_does_not_share_is_refused_with_the_value_to_set() {
        let machine = machine();
        let dir = machine.path().join("snap/kubelet");
        let kubelet = Kubelet { root: File::open(machine.path()).unwrap(), dir: &dir };
        let refusal = |path: &str| kubelet.check_shares(path.as_ref()).unwrap_err().1;
        assert!(refusal("/elsewhere/pods/a").contains("kubeletDirectory to /elsewhere."));

        fs::remove_dir_all(dir.join("pods")).unwrap();
        symlink("/elsewhere/pods", dir.join("pods")).unwrap();
        assert!(refusal("/snap/kubelet/pods/a").contains("no symbolic links"));
    }
}
