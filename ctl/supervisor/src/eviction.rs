//! Takes a busy device from its users, when a service ends.
//!
//! Killing the users is not enough: a program that keeps opening files has a new one open at each unmount. So the
//! mounts are detached, after which no path leads to them, and then the processes that still hold them are killed.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use blkrepl_device::device::Mapped;
use blkrepl_device::shutdown::{Machine, ThisMachine};
use blkrepl_host::mounts::{self, Mount};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::process::Signal;

use crate::job::ask;

/// The mounts of one device that have been detached. No mount table has them any more.
#[derive(Default)]
pub(super) struct Eviction(BTreeMap<u64, Mount>);

impl Eviction {
    /// Detaches the device's mounts and kills its users. Call it until the device is free.
    pub(super) fn press(&mut self, mapped: &Mapped) {
        let mut machine = ThisMachine::new(mapped);
        let tree = mapped.tree();
        let shown = mounts::everywhere().into_iter().filter(|mount| tree.shows(mount));
        self.0.extend(shown.map(|mount| (mount.id, mount)));
        let mut users = machine.users();
        let detach = |words: Vec<OsString>| {
            if let Err(error) = ask("umount", &[vec!["--lazy".into()], words].concat()) {
                tracing::warn!("{error:#}");
            }
        };
        let own = machine.mounts().into_iter().rev();
        own.for_each(|at| detach(vec!["--no-canonicalize".into(), at.into()]));
        // Look for copies only now, because most of them have gone with the mounts here.
        unmounts_elsewhere(mapped).into_iter().for_each(detach);
        users.extend(self.holders(|mount| tree.shows(mount)));
        for (pid, name) in users {
            tracing::warn!(
                "process {pid} ({name}) still uses the volume of a service that ends, and is killed"
            );
            machine.signal(pid, Signal::KILL);
        }
    }

    /// The processes that have a file open or mapped on one of the mounts, or a working directory or root there.
    fn holders(&mut self, is_ours: impl Fn(&Mount) -> bool) -> BTreeMap<u32, String> {
        if self.0.is_empty() {
            return BTreeMap::new();
        }
        let others = mounts::processes().filter(|(pid, _)| ![1, std::process::id()].contains(pid));
        let held: Vec<_> = others
            .map(|(pid, process)| (pid, mounts_held(&process), mounts::mapped_from(&process), process))
            .collect();
        // The kernel gives the id and the device number of a mount that has ended to the next one.
        for other in mounts::everywhere().iter().filter(|mount| !is_ours(mount)) {
            self.0.retain(|_, mount| mount.id != other.id && mount.number != other.number);
        }
        let holders = held.into_iter().filter(|(_, ids, numbers, _)| {
            self.0.values().any(|mount| ids.contains(&mount.id) || numbers.contains(&mount.number))
        });
        holders.map(|(pid, _, _, process)| (pid, mounts::name_of(&process))).collect()
    }
}

/// The ids of the mounts of a process's open files, working directory and root. No file server is asked.
fn mounts_held(process: &Path) -> BTreeSet<u64> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
    let places = ["cwd", "root"].map(|name| statx(CWD, process.join(name), flags, StatxFlags::MNT_ID));
    let places = places.into_iter().flatten().map(|found| found.stx_mnt_id);
    mounts::descriptors(process).map(|(_, mount)| mount).chain(places).collect()
}

/// The arguments of `umount` that unmount a device in other mount namespaces. Each namespace that was made while the
/// service ran may have a copy of the mount, which keeps the file system alive.
pub(super) fn unmounts_elsewhere(mapped: &Mapped) -> Vec<Vec<OsString>> {
    let tree = mapped.tree();
    let copies = mounts::elsewhere().into_iter().rev().filter(|(_, mount)| tree.shows(mount));
    let words = |(pid, mount): (u32, Mount)| {
        vec!["--namespace".into(), pid.to_string().into(), "--no-canonicalize".into(), mount.at.into()]
    };
    copies.map(words).collect()
}
