//! Plans the steps for the tables `[volume.NAME]`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use blkrepl_api::jobs::copies_text;
use blkrepl_api::request::{
    ReplicaAdd, ReplicaRemove, VolumeCopies, VolumeCreate, VolumeDelete, VolumeResize, VolumeSet,
};
use blkrepl_api::size::exact_size;
use blkrepl_api::{NodeKind, NodePath, VolumeSpec, labels, word};
use blkrepl_cluster::{Level, Mistake};
use blkrepl_core::types::REPLICAS_MAX;

use super::draft::Draft;
use super::step::Step;
use super::{owners, pools, snapshot_space, zones};
use crate::commands::cluster_file::{Mirror, Volume};

/// Checks every volume's settings, and creates the new volumes.
pub(super) fn create(draft: &mut Draft<'_>) {
    let wanted = &draft.wanted.volumes;
    let now = &draft.present.setup.volumes;
    // The new volumes come last, so that one of them is blamed if there are too many.
    let new = || wanted.iter().filter(|(name, _)| !now.contains_key(*name));
    let old = now.iter().map(|(name, old)| (name, wanted.get(name).unwrap_or(old)));
    for (name, volume) in old.chain(new()) {
        if let Err(why) = draft.model.add_volume(name, volume) {
            draft.places.wrong_in(&["volume", name], &why);
        }
    }
    for (name, volume) in wanted {
        volume.storage.keys().for_each(|node| draft.need_data_node(&["volume", name, "storage"], node));
        let level = draft.present.status.feature_level;
        let initial = Volume::default();
        let settings = initial.settings.change_to(volume.settings).beyond(level);
        for (key, why) in settings.into_iter().chain(initial.options.change_to(volume.options).beyond(level))
        {
            draft.places.wrong(&["volume", name, &key], why);
        }
        let uses_pools = volume.copies.is_some() || !volume.storage.is_empty();
        if uses_pools && level < u32::from(Level::HEALTH) {
            let why = "`copies` and `storage` work only once all nodes run this release";
            draft.places.wrong_in(&["volume", name], &Mistake::new(&["copies", "storage"], why));
        }
        if volume.checksums == Some(true) && level < u32::from(Level::CHECKSUMS) {
            draft
                .places
                .wrong(&["volume", name, "checksums"], "checksums work only once all nodes run this release");
        }
        if !volume.labels.is_empty() && level < u32::from(Level::MANY_VOLUMES) {
            draft
                .places
                .wrong(&["volume", name, "labels"], "labels work only once all nodes run this release");
        }
    }
    let has_its_places = draft.plan.steps.is_empty();
    // The volumes that may lie anywhere come last, the largest first, so that they take no room that others need.
    let mut in_order = Vec::from_iter(new());
    in_order.sort_by_key(|(_, volume)| volume.copies.map(|_| Reverse(volume.size)));
    for (name, volume) in in_order {
        create_one(draft, name, volume);
    }
    if has_its_places {
        try_creations(draft);
    } else if draft.options.is_dry_run {
        for (name, _) in new() {
            let text = "its room is checked only by the real run, after the pools and zones are set";
            draft.plan.report.remark("volume", name, text.into());
        }
    }
}

/// True if the nodes are to judge a new replica, because only they know their disks. The real run would examine each
/// place twice, so it asks only about a disk that the file names, which may hold data.
fn may_try(draft: &Draft<'_>, names_disk: bool) -> bool {
    (draft.options.is_dry_run || names_disk) && draft.present.status.feature_level >= u32::from(Level::JOBS)
}

fn try_creations(draft: &mut Draft<'_>) {
    for step in &draft.plan.steps {
        if let Step::Create(request) = step
            && may_try(draft, !request.disks.is_empty())
        {
            draft.plan.trials.push(VolumeCreate { dry_run: true, ..request.clone() }.into());
        }
    }
}

fn create_one(draft: &mut Draft<'_>, name: &str, volume: &Volume) {
    let nodes = &draft.present.status.nodes;
    let mut replicas = volume.replicas.clone();
    if replicas.is_empty() {
        let open = nodes.iter().filter(|node| node.kind == NodeKind::Data && !node.closed);
        replicas.extend(open.map(|node| node.name.clone()));
    }
    if let Some(copies) = volume.copies {
        let has_pool = |node: &String, pool: &String| {
            draft.target.pools.get(pool).is_some_and(|on| on.contains_key(node))
        };
        let fit = replicas.iter().filter(|node| volume.pool.iter().all(|pool| has_pool(node, pool))).count();
        if fit < usize::from(copies) {
            draft.places.wrong(&["volume", name, "copies"], format!("only {fit} nodes can take a copy"));
        } else if volume.pool.is_none()
            && replicas.iter().filter(|node| !pools::has_choice(draft, node)).count() < usize::from(copies)
        {
            draft.places.wrong(&["volume", name], "the nodes have several pools; choose one with `pool`");
        }
        volume.pool.iter().for_each(|pool| pools::check_not_emptied(draft, name, pool));
        replicas.clear();
    }
    replicas.iter().for_each(|node| check_takes(draft, name, node));
    check_count(draft, name, replicas.len());
    // The first node becomes primary, so it has to be there.
    replicas.sort_by_key(|name| !nodes.iter().any(|n| n.name == *name && n.reachable && n.duty.is_none()));
    for node in &replicas {
        pools::place(draft, name, volume, node, &[]);
    }
    // One request names one pool. The replicas in other pools are added afterwards.
    let pool = replicas.iter().find_map(|node| location(volume, node).0).or_else(|| volume.pool.clone());
    let (replicas, later): (Vec<String>, Vec<String>) = replicas
        .into_iter()
        .partition(|node| matches!(location(volume, node), (own, disk) if own == pool || disk.is_some()));
    let mut spec = change_of(&Volume::default(), volume);
    // An older node takes the rest only in a request of its own.
    let is_old = draft.present.status.feature_level < u32::from(Level::SPECS);
    let checksums = spec.change.checksums.take().filter(|is_on| *is_on || !is_old);
    let mut rest = VolumeSpec::default();
    if is_old {
        rest.change = std::mem::take(&mut spec.change);
        rest.options = std::mem::take(&mut spec.options);
        spec.options.sharing = rest.options.sharing.take();
    }
    draft.step(Step::Create(VolumeCreate {
        volume: name.into(),
        size: volume.size,
        disks: replicas.iter().filter_map(|node| location(volume, node).1).collect(),
        replicas,
        durability: volume.durability,
        checksums,
        spec,
        pool,
        copies: volume.copies,
        ..Default::default()
    }));
    set(draft, name, rest);
    later.iter().for_each(|node| add_replica(draft, name, volume, node));
    snapshot_space::plan(draft, name, &Volume::default(), volume);
}

/// Notes a mistake unless a node may get a replica.
fn check_takes(draft: &mut Draft<'_>, volume: &str, node: &str) {
    let path = ["volume", volume, "replicas"];
    draft.need_data_node(&path, node);
    let status = &draft.present.status;
    if status.nodes.iter().any(|it| it.name == node && it.closed) {
        let why = match status.jobs.iter().find(|job| job.node.as_deref() == Some(node)) {
            Some(job) => format!("{}, takes the replicas off {node}; name another node", job.title()),
            None => format!(
                "{node} is emptied, and gets no replica; name another node, or type `blkrepl node undrain {node}`"
            ),
        };
        draft.places.wrong(&path, why);
    }
}

/// The pool or the disk that the file names for the replica on `node`.
fn location(volume: &Volume, node: &str) -> (Option<String>, Option<NodePath>) {
    match volume.place(node) {
        Some(path) if path.starts_with('/') => {
            (None, Some(NodePath { node: node.into(), path: path.into() }))
        }
        pool => (pool.cloned(), None),
    }
}

/// Adds a replica unless it exists, and waits until it is in sync.
fn add_replica(draft: &mut Draft<'_>, name: &str, volume: &Volume, on: &str) {
    if draft.present.status.nodes.iter().any(|node| node.name == on && !node.reachable) {
        let why = format!("{on} does not answer, so its replica cannot get in sync; start that node");
        draft.places.wrong(&["volume", name, "replicas"], why);
    }
    let (pool, disk) = location(volume, on);
    let request = ReplicaAdd {
        volume: name.into(),
        on: on.into(),
        overwrite: false,
        as_file: false,
        copy_differing: false,
        pool,
        disk,
        dry_run: false,
    };
    let has_its_places = draft.target.pools == draft.present.setup.pools;
    if may_try(draft, request.disk.is_some())
        && has_its_places
        && draft.present.setup.volumes.contains_key(name)
    {
        draft.plan.trials.push(ReplicaAdd { dry_run: true, ..request.clone() }.into());
    }
    draft.step(Step::OnVolume(name.into(), request.into()));
}

/// Changes the volumes that exist.
pub(super) fn change(draft: &mut Draft<'_>) {
    for (name, new) in &draft.wanted.volumes {
        let Some(old) = draft.present.setup.volumes.get(name) else { continue };
        let new = &owners::wanted_of(draft, name, old, new);
        if new.durability != old.durability {
            let why = format!("a volume's durability cannot change; write \"{}\"", word(old.durability));
            draft.places.wrong(&["volume", name, "durability"], why);
        }
        if new.size < old.size {
            let why = format!("a volume cannot shrink; write \"{}\" or more", exact_size(old.size));
            draft.places.wrong(&["volume", name, "size"], why);
        }
        set(draft, name, change_of(old, new));
        let checksums = new.checksums.or(old.checksums);
        // Replicas move before the volume grows, because the disk that is left may be too small.
        let replicas = move_replicas(draft, name, old, new);
        draft
            .target
            .volumes
            .insert(name.clone(), Volume { checksums, ..new.clone() }.with_replicas(replicas));
        if new.size > old.size {
            draft.step(Step::OnVolume(
                name.clone(),
                VolumeResize { volume: name.clone(), size: new.size, unfinished: None }.into(),
            ));
        }
        snapshot_space::plan(draft, name, old, new);
    }
}

/// Deletes the volumes that the target lacks.
pub(super) fn delete(draft: &mut Draft<'_>) {
    let now = &draft.present.setup;
    for name in now.volumes.keys() {
        if draft.target.volumes.contains_key(name) {
            continue;
        }
        let request =
            |dry_run| VolumeDelete { volume: name.clone(), lost: false, keep_pinned: false, dry_run }.into();
        // A node would refuse the dry run for a volume whose service or mirror is not deleted or changed yet.
        let has_it = |mirror: &Mirror| mirror.volumes.contains(name);
        let leaves_mirror = now.mirrors.values().any(has_it) && !draft.target.mirrors.values().any(has_it);
        if !leaves_mirror
            && now.services.values().flat_map(|service| &service.spec.volumes).all(|used| used.name != *name)
        {
            draft.plan.trials.push(request(true));
        }
        draft.step(Step::Change(request(false)));
    }
}

/// The parts of the description that differ.
fn change_of(old: &Volume, new: &Volume) -> VolumeSpec {
    let labels = labels::difference(&old.labels, &new.labels);
    let mut change = if new.settings == old.settings { Default::default() } else { new.settings.as_change() };
    change.checksums = new.checksums.filter(|is_on| Some(*is_on) != old.checksums);
    VolumeSpec { change, options: old.options.change_to(new.options), labels, ..VolumeSpec::default() }
}

fn set(draft: &mut Draft<'_>, name: &str, spec: VolumeSpec) {
    if !spec.is_empty() {
        draft.step(Step::Change(VolumeSet { volume: name.into(), spec, dry_run: false }.into()));
    }
}

/// Adds and removes replicas. Returns the nodes that have one afterwards, each with its pool or disk.
fn move_replicas(
    draft: &mut Draft<'_>,
    name: &str,
    old: &Volume,
    new: &Volume,
) -> BTreeMap<String, Option<String>> {
    // The file is compared with the volume's wish. The cluster may have rebuilt a lost replica on another node.
    let wish = draft.wishes.get(name).copied();
    let copies = wish.map_or(old.replicas.len(), |wish| wish.copies);
    let is_wished = wish.is_some_and(|wish| wish.names(&new.replicas));
    if is_wished && new.replicas.iter().any(|node| !old.replicas.contains(node)) {
        let note =
            format!("volume {name}: a lost replica was rebuilt, so it lies on {}", old.replicas.join(", "));
        draft.plan.report.notes.push(note);
    }
    let nodes = if new.replicas.is_empty() || is_wished { &old.replicas } else { &new.replicas };
    let added: Vec<&String> = nodes.iter().filter(|node| !old.replicas.contains(node)).collect();
    let mut removed: Vec<&String> = old.replicas.iter().filter(|node| !nodes.contains(node)).collect();
    check_count(draft, name, old.replicas.len() + added.len());
    if !draft.options.deletes {
        draft.plan.report.kept.extend(removed.drain(..).map(|node| format!("replica of {name} on {node}")));
    }
    // A file that has matched a volume of an earlier release still does, whether it names the nodes or not.
    let stated = wish.filter(|wish| !wish.inferred);
    let names_all = stated.is_some_and(|wish| wish.names(&wish.nodes));
    // A pool that the replicas merely lie in does not bind a repair, and one that the file names does.
    let binds = stated.is_some_and(|wish| wish.pool != new.pool);
    let pool = if binds { new.pool.clone() } else { None };
    if let Some(wanted) =
        new.copies.filter(|wanted| usize::from(*wanted) != copies || names_all || pool.is_some())
    {
        if let Some(pool) = &pool {
            match draft.target.pools.get(pool).map(BTreeMap::len) {
                None => draft.places.wrong(&["volume", name, "pool"], format!("no pool is named '{pool}'")),
                Some(nodes) if nodes < wanted.into() => {
                    let why =
                        format!("{wanted} copies need {wanted} nodes with pool {pool}, and it has {nodes}");
                    draft.places.wrong(&["volume", name, "pool"], why);
                }
                Some(_) => {}
            }
            pools::check_not_emptied(draft, name, pool);
        }
        let has = old.replicas.len();
        // A wish for more copies than there are falls as far as it can.
        if usize::from(wanted) < has && has < copies {
            change_copies(draft, name, has.try_into().unwrap_or(u8::MAX), None, has);
        }
        change_copies(draft, name, wanted, pool, has);
    }
    let mut after = BTreeMap::new();
    for node in old.replicas.iter().filter(|node| !removed.contains(node)) {
        // A job may have moved some of the replicas out of the wished pool.
        let is_in_pool = old.replicas.iter().any(|node| old.place(node) == new.pool.as_ref());
        let is_as_wished =
            new.copies.is_some() && new.storage.is_empty() && stated.is_some() && !binds && is_in_pool;
        let differs = new.place(node).is_some_and(|place| Some(place) != old.place(node));
        if nodes.contains(node) && differs && !is_as_wished {
            let note = format!(
                "volume {name}: its replica on {node} stays where it is; to move it, use `blkrepl volume \
                 add-replica` with --pool or --disk on a free node, and then `remove-replica`"
            );
            draft.plan.report.notes.push(note);
        }
        after.insert(node.clone(), old.place(node).cloned());
    }
    let used: Vec<&String> = old.replicas.iter().filter_map(|node| old.place(node)).collect();
    for node in &added {
        check_takes(draft, name, node);
        after.insert((*node).clone(), pools::place(draft, name, new, node, &used));
    }
    if !removed.is_empty() {
        zones::foretell(draft, name, &old.replicas, &Vec::from_iter(after.keys().cloned()));
    }
    // Before a replica goes, all that stay have to be in sync: an earlier run may have been cut short while it copied.
    let in_sync =
        || draft.present.status.volumes.iter().find(|view| view.name == name).map(|view| &view.in_sync);
    let lags = |node: &String| !removed.is_empty() && in_sync().is_some_and(|nodes| !nodes.contains(node));
    let filled: Vec<&String> = nodes.iter().filter(|node| added.contains(node) || lags(node)).collect();
    for on in &filled {
        add_replica(draft, name, if added.contains(on) { new } else { old }, on);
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
    // A wish that names the present nodes follows the additions and removals by itself.
    let lags_behind = stated.is_some_and(|wish| !wish.names(&old.replicas));
    if lags_behind && !is_wished && after.len() == new.replicas.len() {
        name_nodes(draft, name, &new.replicas);
    }
    after
}

/// Records the nodes of a volume's replicas as its wish.
fn name_nodes(draft: &mut Draft<'_>, name: &str, nodes: &[String]) {
    draft.plan.report.remark(
        "volume",
        name,
        format!("keeps its replicas on {} from now on", nodes.join(", ")),
    );
    let copies = nodes.len().try_into().unwrap_or(u8::MAX);
    let request =
        VolumeCopies { volume: name.into(), copies, nodes: nodes.to_vec(), pool: None, dry_run: false };
    draft.step(Step::Change(request.into()));
}

/// Lets a volume that `has` so many replicas wish for another number. Only an operator chooses a replica that goes.
fn change_copies(draft: &mut Draft<'_>, name: &str, copies: u8, pool: Option<String>, has: usize) {
    let why = if draft.present.status.feature_level < u32::from(Level::JOBS) {
        "below feature level 13, `copies` applies only to a new volume"
    } else if usize::from(copies) < has {
        "`copies` removes no replica"
    } else {
        let mut text =
            format!("keeps {} from now on, on nodes that the cluster chooses", copies_text(copies.into()));
        text.extend(pool.iter().map(|pool| format!(", and only in pool {pool}")));
        let nodes =
            draft.present.status.nodes.iter().filter(|it| it.kind == NodeKind::Data && !it.closed).count();
        text.extend((nodes < copies.into()).then(|| format!("; but ONLY {nodes} nodes can have a copy")));
        draft.plan.report.remark("volume", name, text);
        let request = VolumeCopies { volume: name.into(), copies, nodes: Vec::new(), pool, dry_run: false };
        return draft.step(Step::Change(request.into()));
    };
    draft
        .plan
        .report
        .notes
        .push(format!("volume {name} keeps its {has} replicas: {why}; name its nodes in `replicas`"));
}

fn check_count(draft: &mut Draft<'_>, volume: &str, replicas: usize) {
    if replicas > REPLICAS_MAX {
        let why = format!("the volume would have {replicas} replicas at once, and may have {REPLICAS_MAX}");
        draft.places.wrong(&["volume", volume, "replicas"], why);
    }
}
