//! Thaws the file systems of a device that is given up.
//!
//! Programs that write to a frozen file system cannot even be killed. And if it is unmounted while frozen, it keeps its
//! device until the machine restarts.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use blkrepl_host::users::Tree;
use blkrepl_host::{child, mounts};

use crate::device::Mapped;

/// A thaw writes the superblock, and so may wait for a primary.
const THAW_TIMEOUT: Duration = Duration::from_secs(10);

/// Thaws each file system on the device, whichever program has frozen it, and in whichever mount namespace.
pub fn thaw(mapped: &Mapped) {
    thaw_within(&mapped.tree(), THAW_TIMEOUT);
}

/// A thaw that waits for the device goes on after the `timeout`.
pub(crate) fn thaw_within(tree: &Tree, timeout: Duration) {
    let mut seen = BTreeSet::new();
    let own = mounts::own().into_iter().map(|mount| (std::process::id(), mount));
    for (pid, mount) in own.chain(mounts::elsewhere()) {
        if !tree.shows(&mount) || !seen.insert(mount.number) {
            continue;
        }
        let mut path = PathBuf::from(format!("/proc/{pid}/root"));
        path.extend(mount.at.iter().skip(1));
        // It fails if the file system is not frozen.
        let said = child::ask("fsfreeze", &["--unfreeze".as_ref(), path.as_ref()], timeout);
        if said.is_ok_and(|said| said.status.success()) {
            tracing::warn!("{} was frozen by another program, and is thawed", mount.at.display());
        }
    }
}
