//! Tells whether a guest's saved memory still matches its disks. That memory holds caches of the disks, which would
//! destroy what has been written since.
//!
//! A file in the node's directory says when the last use of a volume began on this machine. The memory matches if it
//! was saved after that, and if the cluster knows of no later writer, and of no later grant to this machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

use anyhow::{Result, bail};
use blkrepl_api::{Admin, VolumeView, retry};
use blkrepl_storage::durable;
use serde::{Deserialize, Serialize};

use super::{Disk, Slot, look, node_dir, served};

/// A later release reads this, so fields are only added.
#[derive(Serialize, Deserialize)]
struct LastUse {
    began: SystemTime,
    origin: String,
    tenure: Option<u64>,
    #[serde(default)]
    renewals: Option<u64>,
}

impl LastUse {
    fn read(node_dir: &Path, volume: &str) -> Option<Self> {
        serde_json::from_slice(&fs::read(file(node_dir, volume)).ok()?).ok()
    }

    fn save(&self, node_dir: &Path, volume: &str) -> Result<()> {
        fs::create_dir_all(file(node_dir, ""))?;
        Ok(durable::replace(&file(node_dir, volume), &serde_json::to_vec(self)?)?)
    }
}

fn renewals(volume: &VolumeView) -> Option<u64> {
    volume.tenure.as_ref()?.renewals
}

fn file(node_dir: &Path, volume: &str) -> PathBuf {
    node_dir.join("last-use").join(volume)
}

/// Changes when the content is replaced without a new writer: by a forced promotion, or from a backup.
fn origin(volume: &VolumeView) -> String {
    let fill =
        volume.fill.iter().map(|it| format!(" {} {}", it.source, it.before.as_deref().unwrap_or_default()));
    format!("{} {}{}", volume.id, volume.lineage, String::from_iter(fill))
}

fn writable(disks: &[Disk]) -> impl Iterator<Item = &String> {
    disks.iter().filter(|(name, only_reads)| !only_reads && !name.contains('@')).map(|(name, _)| name)
}

/// Notes a use of activated disks, so that no memory from before it `began` is resumed on them. A failure stops no
/// guest: without the note, no memory is resumed at all.
pub fn note(admin: &Admin, disks: &[Disk], began: SystemTime) {
    for name in writable(disks) {
        if let Err(why) = note_one(admin, name, began) {
            tracing::warn!("cannot note the use of {name}: {why:#}");
        }
    }
}

/// Forgets the earlier use first, which works while the node is down.
fn note_one(admin: &Admin, name: &str, began: SystemTime) -> Result<()> {
    let Some(record) = Slot::at(name).record() else { return Ok(()) };
    let dir = blkrepl_host::config::load(&record.config)?.dir;
    let _may_be_the_first = fs::remove_file(file(&dir, name));
    let volume = look(admin, name)?.1;
    let tenure = volume.tenure.as_ref().map(|it| it.lent.unwrap_or(it.number));
    LastUse { began, origin: origin(&volume), tenure, renewals: renewals(&volume) }.save(&dir, name)
}

/// A device that is no activation may write under a grant that is left over, or as part of a service.
pub(crate) fn forget_unless_activated(node_dir: &Path, name: &str) {
    if Slot::at(name).record().is_none() {
        let _is_no_disk_of_a_guest = fs::remove_file(file(node_dir, name));
    }
}

/// The grant that a starting domain has just taken is no use yet, so its saved memory outlasts a failed start.
pub(super) fn excuse_grant(admin: &Admin, node_dir: &Path, before: &VolumeView) -> Result<()> {
    let name = &before.name;
    match LastUse::read(node_dir, name).filter(|last| last.renewals == renewals(before)) {
        Some(last) => LastUse { renewals: renewals(&look(admin, name)?.1), ..last }.save(node_dir, name),
        None => Ok(()),
    }
}

/// # Errors
/// A disk may have changed since the memory was `saved`.
pub fn check(admin: &Admin, disks: &[Disk], saved: SystemTime, deadline: Instant) -> Result<()> {
    let dir = retry::until(deadline, || node_dir(admin))?;
    for name in writable(disks) {
        let volume = served(admin, name, deadline)?.1;
        let why = match (LastUse::read(&dir, name), &volume.tenure) {
            (Some(last), _) if last.began > saved => format!("this host has used {name}"),
            (Some(last), Some(now)) if Some(now.written) > last.tenure => {
                format!("{} has had {name}", now.client.as_deref().unwrap_or("another host"))
            }
            (Some(last), Some(now)) if now.renewals != last.renewals => format!("{name} has been granted"),
            (Some(last), Some(_)) if last.origin == origin(&volume) => continue,
            _ => format!("{name} may have changed"),
        };
        let all = Vec::from_iter(writable(disks).map(String::as_str)).join(" ");
        bail!(
            "{why} since the domain's memory was saved. Boot it with `virsh start --force-boot`. If you know that the \
             disks match that memory, first type `blkrepl volume activate {all} --for-restore`"
        );
    }
    Ok(())
}
