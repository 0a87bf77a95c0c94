//! Plans the steps for the tables `[volume.NAME]`.

use blkrepl_api::request::{ReplicaAdd, ReplicaRemove, VolumeCreate, VolumeDelete, VolumeResize, VolumeSet};
use blkrepl_api::{NodeKind, word};
use blkrepl_core::types::REPLICAS_MAX;

use super::plan::Draft;
use super::step::Step;
use crate::commands::cluster_file::Volume;
use crate::commands::cluster_file::print::exact_size;

/// Checks every volume's settings, and creates the new volumes.
pub(super) fn create(draft: &mut Draft<'_>) {
    let (wanted, now) = (&draft.wanted.volumes, &draft.present.setup.volumes);
    // The new volumes come last, so that one of them is blamed if there are too many.
    let new = || wanted.iter().filter(|(name, _)| !now.contains_key(*name));
    let old = now.iter().map(|(name, old)| (name, wanted.get(name).unwrap_or(old)));
    for (name, volume) in old.chain(new()) {
        if let Err(why) = draft.model.add_volume(name, volume) {
            draft.places.wrong_in(&["volume", name], why);
        }
    }
    for (name, volume) in new() {
        let nodes = &draft.present.status.nodes;
        let mut replicas = volume.replicas.clone();
        if replicas.is_empty() {
            let data = nodes.iter().filter(|node| node.kind == NodeKind::Data);
            check_count(draft, name, data.count());
        }
        check_nodes(draft, name, &replicas);
        check_count(draft, name, replicas.len());
        // The first node becomes primary, so it has to be there.
        replicas
            .sort_by_key(|name| !nodes.iter().any(|n| n.name == *name && n.reachable && n.duty.is_none()));
        let Volume { size, durability, sharing, .. } = *volume;
        let overwrite = Vec::new();
        draft.step(Step::Create(VolumeCreate {
            volume: name.clone(),
            size,
            replicas,
            durability,
            sharing,
            overwrite,
            pool: None,
            disks: Vec::new(),
            copies: None,
        }));
        set(draft, name, &Volume { sharing, ..Volume::default() }, volume);
    }
}

/// Changes the volumes that exist.
pub(super) fn change(draft: &mut Draft<'_>) {
    for (name, new) in &draft.wanted.volumes {
        let Some(old) = draft.present.setup.volumes.get(name) else { continue };
        if new.durability != old.durability {
            let why = format!("a volume's durability cannot change; write \"{}\"", word(old.durability));
            draft.places.wrong(&["volume", name, "durability"], why);
        }
        if new.size < old.size {
            let why = format!("a volume cannot shrink; write \"{}\" or more", exact_size(old.size));
            draft.places.wrong(&["volume", name, "size"], why);
        }
        set(draft, name, old, new);
        // Replicas move before the volume grows, because the disk that is left may be too small.
        let replicas = move_replicas(draft, name, &old.replicas, &new.replicas);
        draft.target.volumes.insert(name.clone(), Volume { replicas, ..new.clone() });
        if new.size > old.size {
            draft.step(Step::OnVolume(
                name.clone(),
                VolumeResize { volume: name.clone(), size: new.size }.into(),
            ));
        }
    }
}

/// Deletes the volumes that the target lacks.
pub(super) fn delete(draft: &mut Draft<'_>) {
    let now = &draft.present.setup;
    for name in now.volumes.keys() {
        if draft.target.volumes.contains_key(name) {
            continue;
        }
        let request = |dry_run| VolumeDelete { volume: name.clone(), lost: false, dry_run }.into();
        // A node would refuse the dry run for a volume whose service is not deleted or changed yet.
        if now.services.values().flat_map(|service| &service.spec.volumes).all(|used| used.name != *name) {
            draft.plan.trials.push(request(true));
        }
        draft.step(Step::Change(request(false)));
    }
}

fn set(draft: &mut Draft<'_>, name: &str, old: &Volume, new: &Volume) {
    let sharing = (new.sharing != old.sharing).then_some(new.sharing);
    if sharing.is_some() || new.settings != old.settings {
        let request = VolumeSet {
            volume: name.into(),
            change: new.settings_change(),
            sharing,
            allow: None,
            restore_after_s: None,
        };
        draft.step(Step::Change(request.into()));
    }
}

/// Adds and removes replicas. Returns the nodes that have one afterwards.
fn move_replicas(draft: &mut Draft<'_>, name: &str, old: &[String], new: &[String]) -> Vec<String> {
    if new.is_empty() {
        return old.to_vec();
    }
    let status = &draft.present.status;
    let added: Vec<String> = new.iter().filter(|node| !old.contains(node)).cloned().collect();
    let mut removed: Vec<&String> = old.iter().filter(|node| !new.contains(node)).collect();
    check_nodes(draft, name, &added);
    check_count(draft, name, old.len() + added.len());
    if !draft.options.deletes {
        draft.plan.report.kept.extend(removed.drain(..).map(|node| format!("replica of {name} on {node}")));
    }
    // Before a replica goes, all that stay have to be in sync: an earlier run may have been cut short while it copied.
    // Adding a replica that exists only waits for that.
    let in_sync = status.volumes.iter().find(|view| view.name == name).map(|view| &view.in_sync);
    let lags = |node: &String| !removed.is_empty() && in_sync.is_some_and(|nodes| !nodes.contains(node));
    let filled: Vec<&String> = new.iter().filter(|node| added.contains(node) || lags(node)).collect();
    for on in &filled {
        if status.nodes.iter().any(|node| node.name == **on && !node.reachable) {
            let why = format!("{on} does not answer, so its replica cannot get in sync; start that node");
            draft.places.wrong(&["volume", name, "replicas"], why);
        }
        let (volume, on) = (name.to_owned(), (*on).clone());
        let request = ReplicaAdd {
            volume,
            on,
            overwrite: false,
            as_file: false,
            copy_differing: false,
            pool: None,
            disk: None,
        };
        draft.step(Step::OnVolume(name.into(), request.into()));
    }
    for on in &removed {
        let request = |dry_run| {
            ReplicaRemove { volume: name.into(), on: (*on).clone(), discard_differing: false, dry_run }.into()
        };
        if filled.is_empty() {
            draft.plan.trials.push(request(true));
        }
        draft.step(Step::OnVolume(name.into(), request(false)));
    }
    let mut after: Vec<String> =
        old.iter().filter(|node| !removed.contains(node)).chain(&added).cloned().collect();
    after.sort_unstable();
    after
}

fn check_nodes(draft: &mut Draft<'_>, volume: &str, nodes: &[String]) {
    let path = ["volume", volume, "replicas"];
    for name in nodes {
        draft.need_node(&path, name);
        if draft.present.status.nodes.iter().any(|node| node.name == *name && node.kind == NodeKind::Witness)
        {
            draft.places.wrong(&path, format!("{name} is a witness and stores no blocks; name data nodes"));
        }
    }
}

fn check_count(draft: &mut Draft<'_>, volume: &str, replicas: usize) {
    if replicas > REPLICAS_MAX {
        let why = format!("the volume would have {replicas} replicas at once, and may have {REPLICAS_MAX}");
        draft.places.wrong(&["volume", volume, "replicas"], why);
    }
}
