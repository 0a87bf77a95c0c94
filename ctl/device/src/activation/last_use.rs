//! Tells whether a guest's saved memory still matches its disks. That memory holds caches of the disks, which would
//! destroy what has been written since.
//!
//! A file in the node's directory says when the last use of a volume began on this machine. The memory matches if it
//! was saved after that, and if the cluster knows of no later writer.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

use anyhow::{Result, bail};
use blkrepl_api::{Admin, VolumeView};
use blkrepl_storage::durable;
use serde::{Deserialize, Serialize};

use super::{Disk, node_dir, served};

/// A later release reads this, so fields are only added.
#[derive(Serialize, Deserialize)]
struct LastUse {
    began: SystemTime,
    origin: String,
    tenure: Option<u64>,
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

fn note_one(admin: &Admin, name: &str, began: SystemTime) -> Result<()> {
    let Some(record) = super::Slot::at(name).record() else { return Ok(()) };
    let dir = blkrepl_host::config::load(&record.config)?.dir;
    let _may_be_the_first = fs::remove_file(file(&dir, name));
    let volume = super::look(admin, name)?.1;
    let tenure = volume.tenure.as_ref().map(|it| it.lent.unwrap_or(it.number));
    fs::create_dir_all(file(&dir, ""))?;
    Ok(durable::replace(
        &file(&dir, name),
        &serde_json::to_vec(&LastUse { began, origin: origin(&volume), tenure })?,
    )?)
}

/// # Errors
/// A disk may have changed since the memory was `saved`.
pub fn check(admin: &Admin, disks: &[Disk], saved: SystemTime, deadline: Instant) -> Result<()> {
    for name in writable(disks) {
        let volume = served(admin, name, deadline)?.1;
        let last = fs::read(file(&node_dir(admin)?, name)).unwrap_or_default();
        let why = match (serde_json::from_slice::<LastUse>(&last), &volume.tenure) {
            (Ok(last), _) if last.began > saved => format!("this host has used {name}"),
            (Ok(last), Some(now)) if Some(now.written) > last.tenure => {
                format!("{} has had {name}", now.client.as_deref().unwrap_or("another host"))
            }
            (Ok(last), Some(_)) if last.origin == origin(&volume) => continue,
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
