//! Memory settings for a process that the kernel's writeback depends on.
//!
//! If a node and a device that it serves are on one machine, the kernel may have to write back pages of that device to
//! free memory, and waits for the node to do so. If the node then waits for memory itself, both deadlock. So the
//! process locks its pages, and marks itself as an I/O flusher: its allocations never wait for writeback, and may use
//! the reserves that the kernel keeps for such processes.
//!
//! Best effort: without the privilege the process runs on, and says once what is missing.

use std::fs;
use std::path::Path;

use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Resource, configure_io_flusher_behavior, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};

/// Sets the I/O flusher flag and locks the memory. Call it while the process has one thread: later threads inherit the
/// flag.
pub fn hold_for_block_io() {
    // PR_SET_IO_FLUSHER (Linux 5.6): needs CAP_SYS_RESOURCE.
    if let Err(error) = configure_io_flusher_behavior(true) {
        tracing::info!(
            "not marked as serving block I/O ({error}); run as root, or with CAP_SYS_RESOURCE, where this machine also \
             maps the volume"
        );
    }
    if !may_lock_all() {
        tracing::info!(
            "memory is not locked; raise the limit (LimitMEMLOCK=infinity, ulimit -l unlimited), where this machine \
             also maps the volume"
        );
        return;
    }
    // glibc cannot give back locked pages of a thread's heap, so each heap keeps the most that it ever held. By default
    // there are eight for each processor, and short-lived threads fill one after the other.
    crate::kernel::limit_heaps(std::thread::available_parallelism().map_or(2, usize::from).max(2));
    // With ONFAULT, a page is locked only when it is first touched, so reserved but unused memory takes no RAM.
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    if let Err(error) = mlockall(flags) {
        tracing::info!("memory is not locked: {error}");
    }
}

/// Gives up the flag that a child of a node has inherited, and lets other processes go first.
pub fn step_back() {
    let _best_effort = (configure_io_flusher_behavior(false), rustix::process::nice(10));
}

/// The bytes of memory that this process may use: the machine's, or the limit of a cgroup that it is in.
#[must_use]
pub fn usable() -> u64 {
    let machine = rustix::system::sysinfo();
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let all = machine.totalram.saturating_mul(machine.mem_unit.into());
    cgroup_limit(Path::new("/sys/fs/cgroup"), &groups).map_or(all, |limit| limit.min(all))
}

/// The lowest limit of the cgroup that `groups` names, and of those above it.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let own = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    let limit =
        |group: &Path| fs::read_to_string(root.join(group).join("memory.max")).ok()?.trim().parse().ok();
    own.ancestors().filter_map(limit).min()
}

/// Whether the process may lock memory without a limit. Under a finite `RLIMIT_MEMLOCK`, `mlockall` could make later
/// allocations fail, because reserved but unused memory counts against the limit too.
fn may_lock_all() -> bool {
    let privileged = capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK));
    privileged || getrlimit(Resource::Memlock).current.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_the_own_cgroup_counts() {
        let root = tempfile::tempdir().unwrap();
        for (group, limit) in [("", "900"), ("a", "500"), ("a/b", "max"), ("c", "1")] {
            fs::create_dir_all(root.path().join(group)).unwrap();
            fs::write(root.path().join(group).join("memory.max"), format!("{limit}\n")).unwrap();
        }
        let limits = ["0::/a/b\n", "0::/\n", "4:memory:/c\n"].map(|groups| cgroup_limit(root.path(), groups));
        assert_eq!(limits, [Some(500), Some(900), None]);
    }
}
