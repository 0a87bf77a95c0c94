//! Asks the cluster which backups some volumes go on from, and tells it of each backup and restore.

use blkrepl_api::backups::{AncestryView, Deed, Guards};
use blkrepl_api::snapshots::Origin;
use blkrepl_api::{Refusal, StatusView, VolumeView, request};
use blkrepl_backup::{Bookmark, Directory, Evidence};
use blkrepl_cluster::Level;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::points_of;

use super::points::{patiently, prefix};
use crate::run::Invocation;

/// The most volumes in one request.
const IDS_MAX: usize = 64;

/// What the cluster has on record, without the bookmarks. Below feature level 13, that is nothing.
pub(super) fn on_record(
    invocation: &Invocation,
    status: &StatusView,
    volumes: &[&VolumeView],
    directory: &Directory,
    interrupt: &Interrupt,
) -> Result<Vec<Evidence>, Refusal> {
    let bare =
        |it: &&VolumeView| AncestryView { id: it.id.clone(), name: it.name.clone(), ..Default::default() };
    let records = if status.feature_level < Level::BRANCHES.into() {
        volumes.iter().map(bare).collect()
    } else {
        ancestry(invocation, volumes, &directory.manifest().id, interrupt)?
    };
    Ok(records.into_iter().map(|record| Evidence { record, bookmarks: Vec::new() }).collect())
}

/// What a cluster at feature level 13 has on record of these volumes, and the directory with this id.
pub(super) fn ancestry(
    invocation: &Invocation,
    volumes: &[&VolumeView],
    directory: &str,
    interrupt: &Interrupt,
) -> Result<Vec<AncestryView>, Refusal> {
    let mut records = Vec::new();
    for some in volumes.chunks(IDS_MAX) {
        let ids = some.iter().map(|volume| volume.id.clone()).collect();
        let request = request::BackupAncestry { directory: directory.into(), ids };
        records.extend(patiently(interrupt, || invocation.ask(&request))?);
    }
    Ok(records)
}

/// Adds the bookmarks, which only a volume's primary knows.
pub(super) fn add_bookmarks(
    invocation: &Invocation,
    evidence: &mut Evidence,
    directory: &Directory,
    interrupt: &Interrupt,
) -> Result<(), Refusal> {
    let prefix = prefix(directory);
    let points = patiently(interrupt, || points_of(invocation, &evidence.record.name))?.points;
    let points = points.iter().filter(|point| point.origin == Origin::Backup);
    evidence.bookmarks = points
        .map(|it| Bookmark { id: it.id, time: it.time, is_own: it.name.starts_with(&prefix) })
        .collect();
    Ok(())
}

/// Records a deed of the volumes with these ids. Health warns until they have what they `had`. Of a
/// copy, that is expected only when it takes the name of its original.
pub(super) fn tell(
    invocation: &Invocation,
    directory: &Directory,
    ids: Vec<String>,
    deed: Deed,
    had: Guards,
    copy_of: Option<String>,
    interrupt: &Interrupt,
) -> Result<(), Refusal> {
    let request = request::BackupDid { directory: directory.manifest().id.clone(), ids, deed, had, copy_of };
    patiently(interrupt, || invocation.ask(&request)).map(drop)
}
