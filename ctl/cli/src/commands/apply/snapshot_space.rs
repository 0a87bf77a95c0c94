//! Plans the steps for the keys `snapshot_space` and `snapshot_limit` of a volume.

use std::collections::BTreeSet;

use blkrepl_api::Request;
use blkrepl_api::intent::limit_to_tell;
use blkrepl_api::request::{SnapshotLimit, SnapshotSpace};
use blkrepl_api::size::{bytes, exact_size};
use blkrepl_cluster::Level;
use blkrepl_core::types::VOLUME_SIZE_MAX;
use blkrepl_snapshots::STORE_SIZE_MIN;

use super::draft::Draft;
use super::step::Step;
use crate::commands::cluster_file::{Setup, Volume};

/// A file that names neither key leaves both as they are, because the first snapshot reserves space without a word in
/// the file.
pub(super) fn plan(draft: &mut Draft<'_>, name: &str, old: &Volume, new: &Volume) {
    let had = old.snapshot_space.unwrap_or(0);
    let mut size = new.snapshot_space.unwrap_or(had);
    if size == 0 && had > 0 && !draft.options.deletes {
        draft.plan.report.kept.push(format!("snapshot space of {name}"));
        size = had;
    }
    // The space may have grown by itself since the file was written.
    if size > 0 && old.snapshot_limit.or(new.snapshot_limit).is_some() {
        size = size.max(had);
    }
    if size != had {
        resize(draft, name, had, size);
    }
    let path = ["volume", name, "snapshot_limit"];
    let can_grow = draft.present.status.feature_level >= u32::from(Level::STORE_2);
    let follows = match old.snapshot_limit.unwrap_or(had) {
        _ if size == 0 && had > 0 => 0,
        0 if had == 0 => size,
        0 => 0,
        limit => limit.max(size),
    };
    // A limit below the space means the same as one that equals it.
    let limit = new.snapshot_limit.map_or(follows, |limit| if limit > 0 { limit.max(size) } else { 0 });
    if limit != follows {
        if !can_grow {
            draft.places.wrong(&path, "snapshot space grows only once all nodes run this release");
        } else if (1..STORE_SIZE_MIN).contains(&limit) {
            draft.places.wrong(&path, too_small());
        }
        let request = SnapshotLimit { volume: name.into(), size: limit, dry_run: false };
        draft.step(Step::OnVolume(name.into(), request.into()));
    }
    if let Some(target) = draft.target.volumes.get_mut(name) {
        target.snapshot_space = Some(size).filter(|size| *size > 0);
        target.snapshot_limit = limit_to_tell(Some(limit).filter(|limit| *limit > 0), size);
    }
}

fn too_small() -> String {
    format!("write \"{}\" or more, or \"none\"", exact_size(STORE_SIZE_MIN))
}

/// Reserves, enlarges or gives up the space.
fn resize(draft: &mut Draft<'_>, name: &str, had: u64, size: u64) {
    let path = ["volume", name, "snapshot_space"];
    let request = |dry_run| SnapshotSpace { volume: name.into(), size, dry_run }.into();
    if draft.present.status.feature_level < u32::from(Level::SNAPSHOTS) {
        draft.places.wrong(&path, "snapshots work only once all nodes run this release");
    } else if size == 0 {
        draft.plan.report.remark("volume", name, "deletes all its snapshots and bookmarks".into());
        draft.plan.trials.push(request(true));
    } else if size < had {
        draft
            .places
            .wrong(&path, format!("snapshot space cannot shrink; write \"{}\" or more", exact_size(had)));
    } else if size < STORE_SIZE_MIN {
        draft.places.wrong(&path, too_small());
    } else if size > VOLUME_SIZE_MAX {
        draft.places.wrong(&path, format!("write \"{}\" or less", exact_size(VOLUME_SIZE_MAX)));
    } else if draft.target.pools == draft.present.setup.pools {
        check_room(draft, name, size, request(true));
    }
    draft.step(Step::OnVolume(name.into(), request(false)));
}

/// Has the nodes try the space of a volume that stays where it is. Of any other volume, only this much is known
/// beforehand: its space must not exceed the largest storage, if all nodes have told theirs.
fn check_room(draft: &mut Draft<'_>, name: &str, size: u64, trial: Request) {
    let nodes_of =
        |setup: &Setup| setup.volumes.get(name).map(|volume| BTreeSet::from_iter(volume.replicas.clone()));
    let nodes = nodes_of(&draft.present.setup);
    if nodes.is_some() && nodes == nodes_of(&draft.target) {
        return draft.plan.trials.push(trial);
    }
    let rooms = draft.present.status.nodes.iter().flat_map(|node| &node.storage).filter_map(|it| it.room);
    let has_own_disks = draft.wanted.volumes.get(name).is_some_and(|volume| !volume.storage.is_empty());
    if let Some(largest) = rooms.map(|room| room.size_bytes).max()
        && size > largest
        && !has_own_disks
        && draft.present.status.nodes.iter().all(|node| node.reachable)
    {
        let why = format!("no node has storage of more than {}", bytes(largest));
        draft.places.wrong(&["volume", name, "snapshot_space"], why);
    }
}
