//! Adds, removes and recreates replicas, and deletes volumes. Each request takes the next step according to the cluster
//! state, and the caller repeats it until all is done. So an interrupted command can be repeated on any node.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::backups::Guard;
use blkrepl_api::events::EventKind;
use blkrepl_api::health::listed;
use blkrepl_api::jobs::copies_text;
use blkrepl_api::request::{ReplicaAdd, ReplicaRemove, VolumeDelete, VolumeRecreate};
use blkrepl_api::{Done, Refusal, RefusalKind, ReplicaState, ReplicaView, StatusView, size};
use blkrepl_cluster::planner::Purpose;
use blkrepl_cluster::pools::Location;
use blkrepl_cluster::{ClusterOp, ClusterState, Level, VolumeRecord};
use blkrepl_core::types::{Member, NodeId};
use blkrepl_disks::files::NewVolume;
use blkrepl_disks::inspect::Inspection;
use blkrepl_membership::cluster::lookup::{find_node, find_volume};
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_membership::events::NewEvent;
use blkrepl_replicas::volumes::OldCopy;

use super::handover::{begin_at_primary, do_move};
use super::locations::{self, Named};
use super::removal::{self, RemovalOptions};
use super::users::{let_holder_leave, used_by};
use super::{create, room, stored};
use crate::operations::Operations;
use crate::operations::outcome::{CHANGE_TIMEOUT, done, is_served, not_shown, wait_served};
use crate::operations::poll::Tries;
use crate::operations::status::partial_status;

/// How long a volume may be unserved, or its primary busy with another change, before that is reported to the caller.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two tries.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The operator's options for the file or disk of a new replica.
#[derive(Clone, Copy)]
pub(crate) struct Placing<'a> {
    /// Existing content of the file or disk is discarded.
    pub(crate) overwrite: bool,
    /// The replica may be a file in the node's directory, although other replicas are on disks.
    pub(crate) as_file: bool,
    /// The pool or disk that the operator has named.
    pub(crate) named: Named<'a>,
    /// The cluster has chosen the place, so no operator can add a flag.
    pub(crate) is_own_work: bool,
    /// The replica takes the place of one in a pool.
    pub(crate) leaves_pool: bool,
}

/// Adds a replica. Repeated calls report its progress until it is in sync.
pub(crate) async fn add(ops: &Arc<Operations>, request: &ReplicaAdd) -> Result<Done, Refusal> {
    let ReplicaAdd {
        ref volume,
        ref on,
        overwrite,
        as_file,
        copy_differing,
        ref pool,
        ref disk,
        dry_run: is_dry,
    } = *request;
    let named = Named { disk: disk.as_ref(), pool: pool.as_deref() };
    let placing = Placing { overwrite, as_file, named, is_own_work: false, leaves_pool: false };
    let state = ops.state();
    let on = find_node(&state, on)?;
    let record = find_volume(&state, volume)?;
    // Refuse to copy a volume with known differences only while a repair is possible, which needs all replicas in sync.
    // Otherwise another copy is more urgent than a later repair.
    let may_be_repaired = record.replicas.len() > 1 && record.in_sync.len() == record.replicas.len();
    if may_be_repaired
        && !copy_differing
        && record.replica(on).is_none()
        && let Some(flaws) = removal::flaws(ops, &[record]).await
    {
        return Err(RefusalKind::NotInSync.with(format!(
            "{flaws}. A new replica is a copy of the primary's, and would vote for it in a repair, right or wrong. To \
             add it all the same, add --copy-differing"
        )));
    }
    if let Some(wanted) = pool.as_deref()
        && disk.is_none()
        && record.replica(on).is_some()
        && let Some(has) = state.pool_of(record, on).filter(|has| *has != wanted)
    {
        return Err(RefusalKind::Exists.with(format!(
            "the replica of {volume} on {} lies in pool {has}; remove it first, or see `blkrepl pool empty --help`",
            state.node_label(on)
        )));
    }
    add_on(ops, &state, record, on, placing, is_dry).await
}

/// Adds the replica unless it exists, and says how far it is.
async fn add_on(
    ops: &Arc<Operations>,
    state: &ClusterState,
    record: &VolumeRecord,
    on: NodeId,
    placing: Placing<'_>,
    is_dry: bool,
) -> Result<Done, Refusal> {
    let id = record.id;
    let name = &record.name;
    let on_name = state.node_label(on);
    if is_dry && record.replica(on).is_some() {
        return Ok(dry_run(
            &ops.cluster,
            record,
            format!("volume {name} has a replica on {on_name} already"),
        ));
    }
    if record.member(on).is_some_and(|member| state.is_newest(member)) {
        return Ok(done(&ops.cluster, id, format!("volume {name} has a replica in sync on {on_name}")));
    }
    if record.replica(on).is_none() {
        let (location, warning) = examine(&ops.cluster, state, record, on, placing).await?;
        let op = Purpose::Missing.command(state, record, on, location);
        let warning = warning.map_or_else(String::new, |warning| format!(". {warning}"));
        if is_dry {
            room::release(&ops.cluster, &[on], name).await;
            ops.cluster.judge(op)?;
            let text = format!("volume {name} would get a replica on {on_name}{warning}");
            return Ok(dry_run(&ops.cluster, record, text));
        }
        if is_overtaken(&ops.cluster, op).await? {
            return Ok(changing(&ops.cluster, record).going());
        }
        if !ops.cluster.wait_for(id, CHANGE_TIMEOUT, |v| v.replica(on).is_some()).await {
            return Err(not_shown(name, "the new replica"));
        }
        let text = format!("volume {name} gets a replica on {on_name}{warning}");
        ops.events.record(Some(name), NewEvent::new(EventKind::ReplicaAdded, text.clone()));
        return Ok(done(&ops.cluster, id, text).going());
    }
    wait_served(&ops.cluster, id, SERVICE_TIMEOUT).await;
    let view = partial_status(ops, &[id]).await;
    let volume = view.volumes.iter().find(|v| v.name == *name);
    if let Some(note) = volume.and_then(|v| v.note.as_ref()) {
        let text = format!("volume {name} cannot be copied to {on_name} while no node serves it: {note}");
        let is_demoted = volume.is_some_and(|volume| volume.demoted);
        return Err(if is_demoted { RefusalKind::Failed } else { RefusalKind::NotInSync }.with(text));
    }
    let replica = volume.and_then(|v| v.replicas.iter().find(|r| r.node == on_name));
    if let Some(failure) = replica.and_then(|r| r.failure.as_ref()) {
        return Err(Refusal::failed(format!("the replica of {name} on {on_name} cannot be used: {failure}")));
    }
    let how_far = replica.map_or_else(String::new, |replica| how_far(&view, replica));
    Ok(done(&ops.cluster, id, format!("volume {name} is copied to {on_name}{how_far}")).going())
}

/// Submits the change of a step. True if another change of the volume has come first, such as a replica that has become
/// a member; the caller then chooses its step again.
pub(crate) async fn is_overtaken(cluster: &Cluster, op: ClusterOp) -> Result<bool, Refusal> {
    match cluster.submit(op).await {
        Err(Refusal { kind: RefusalKind::Overtaken, .. }) => Ok(true),
        result => result.map(|_| false),
    }
}

/// The result of a step that did nothing, because the volume has changed since the step was chosen.
fn changing(cluster: &Cluster, record: &VolumeRecord) -> Done {
    done(cluster, record.id, format!("volume {} is changing", record.name))
}

/// How far a replica is with its resync, or what is in its way.
pub(crate) fn how_far(view: &StatusView, replica: &ReplicaView) -> String {
    if view.nodes.iter().any(|node| node.name == replica.node && !node.reachable) {
        return format!(": waits, {} does not answer; start it", replica.node);
    }
    if let Some(failure) = &replica.failure {
        return format!(": waits, the replica cannot be used: {failure}");
    }
    if let Some(resync) = replica.resync {
        let percent = (resync.done_bytes * 100).checked_div(resync.total_bytes).unwrap_or(100).min(100);
        let waits = replica.resync_waits.as_ref().map(|waits| format!(", waits: {}", waits.reason));
        let left = waits.or(resync.eta_s.map(|s| format!(", {s} s left"))).unwrap_or_default();
        return format!(": {percent} % of {}{left}", size::bytes(resync.total_bytes));
    }
    match &replica.resync_waits {
        Some(waits) => format!(": waits, {}", waits.reason),
        None if replica.state == ReplicaState::Disconnected => {
            ": waits for its connection to the primary".into()
        }
        None => String::new(),
    }
}

/// Inspects the file or disk for a new replica on the node `on`. Fails if that file or disk is unfit, or holds content
/// that the operator has not agreed to overwrite. Returns the location, and a warning for the operator.
pub(crate) async fn examine(
    cluster: &Cluster,
    state: &ClusterState,
    record: &VolumeRecord,
    on: NodeId,
    placing: Placing<'_>,
) -> Result<(Option<Location>, Option<String>), Refusal> {
    let name = &record.name;
    let on_name = state.node_label(on);
    let Placing { overwrite, as_file, named, leaves_pool, .. } = placing;
    let location =
        if as_file && !named.is_named() { None } else { named.location(state, on, Some(record.id))? };
    state.check_open_at(on, location.as_ref())?;
    let mut replicas: Vec<NodeId> = record.replicas.iter().map(|r| r.node).chain([on]).collect();
    replicas.sort_unstable();
    let mut new = NewVolume {
        id: record.id,
        name: name.clone(),
        geometry: record.geometry,
        replicas,
        lineage: record.lineage,
        adopted: false,
        home: record.home.clone(),
        locations: location.map(|location| (on, location)).into_iter().collect(),
        known: state.pools.leftover(record.id, on).map(|_| state.applied),
    };
    let call = calls::Examine { new: Box::new(new.clone()), overwrite };
    let findings = cluster.call(on, call, create::examine_timeout(&new)).await?;
    create::settle_location(&mut new, state, on, named, &findings)?;
    match findings {
        Inspection { refusal: Some(refusal), .. } => Err(Refusal::failed(format!("{on_name}: {refusal}"))),
        Inspection { content: Some(content), .. } if !overwrite => {
            let location = match new.locations.get(&on) {
                Some(Location::Disk(path)) => format!(" --disk {on_name}:{path}"),
                _ => named.pool.map_or_else(String::new, |pool| format!(" --pool {pool}")),
            };
            Err(RefusalKind::InUse.with(format!(
                "{on_name}: {content}, and would be overwritten with volume {name}. Nothing was changed there. To \
                 give up what is there: `blkrepl volume add-replica {name} --on {on_name}{location} --overwrite`"
            )))
        }
        Inspection { warning, is_unnamed, .. } => {
            if is_unnamed
                && !as_file
                && let Some((other, _)) =
                    stored::of_members(cluster, record).await.iter().find(|(_, s)| s.on_device)
            {
                let flags = format!(", or with --disk {on_name}:PATH; or add --as-file");
                let flags = if placing.is_own_work { "" } else { &flags };
                return Err(Refusal::failed(format!(
                    "volume {name} is on a disk on {}, but would be a file in the directory of {on_name}. Give that \
                     node a pool (`blkrepl pool add`), or name a disk as `data` under [volume.{}] in its \
                     node.toml{flags}",
                    state.node_label(*other),
                    record.file_stem()
                )));
            }
            if is_unnamed && !as_file && leaves_pool {
                let or = if placing.is_own_work { "" } else { ", or add --as-file" };
                return Err(Refusal::failed(format!(
                    "volume {name} is in a pool, but would be a file in the directory of {on_name}. Give that node a \
                     pool (`blkrepl pool add`){or}"
                )));
            }
            if is_unnamed && !as_file {
                locations::check_directory(state, on)
                    .map_err(|why| why.reworded(|why| why + ", or add --as-file"))?;
            }
            let location = new.locations.remove(&on);
            if location.is_some() || is_unnamed {
                let bytes = room::taken_by_primary(cluster, record).await.unwrap_or(0);
                room::claim(cluster, on, name, location.as_ref(), record.geometry.size(), bytes).await?;
            }
            Ok((location, warning.map(|warning| format!("{on_name}: {warning}"))))
        }
    }
}

/// Takes one step of removing a replica. If the replica is the primary, that role moves to another member first.
pub(crate) async fn remove(ops: &Arc<Operations>, request: &ReplicaRemove) -> Result<Done, Refusal> {
    let ReplicaRemove { ref volume, on: ref on_name, discard_differing, dry_run: is_dry } = *request;
    let terms = RemovalOptions { lost: false, discard_differing, dry_run: is_dry };
    let state = ops.state();
    let on = find_node(&state, on_name)?;
    let record = find_volume(&state, volume)?;
    if record.replica(on).is_some() {
        state.check_removable(record, on)?;
        removal::check_equal(ops, &[record], on_name, terms).await?;
        if terms.dry_run {
            let text = plan(&ops.cluster, &state, record, on).await? + &lowered_wish(&state, record, on);
            return Ok(dry_run(&ops.cluster, record, text));
        }
    }
    let mut done = remove_from(ops, record, on).await?;
    if !done.again {
        done.text += &lowered_wish(&state, record, on);
    }
    Ok(done)
}

/// A remark about a copy that the cluster would have made without the removal of a replica.
fn lowered_wish(state: &ClusterState, record: &VolumeRecord, on: NodeId) -> String {
    let (Some(wish), Some(_)) = (&record.wish, record.replica(on)) else { return String::new() };
    if state.replacement(record).is_none() && state.would_rebuild(record, on) {
        return format!(
            ". Unless you add a replica within a minute, the cluster makes up for it on another node; `blkrepl volume \
             set {} --copies {}` calls that off",
            record.name,
            wish.copies - 1
        );
    }
    let left = record.replicas.len() - 1;
    let is_replaced = state.pools.rebuilds.contains_key(&record.id) || !wish.nodes.contains(&on);
    let is_due = wish.copies > record.replicas.len()
        || wish.copies > left && record.member(on).is_none() && is_replaced;
    if !is_due || state.replacement(record).is_some() {
        return String::new();
    }
    format!(
        ". From then on it keeps only {}; `blkrepl volume set {} --copies {}` has the cluster make up for that",
        copies_text(wish.copies - 1),
        record.name,
        wish.copies
    )
}

/// What [`remove_from`] would do.
pub(crate) async fn plan(
    cluster: &Cluster,
    state: &ClusterState,
    record: &VolumeRecord,
    on: NodeId,
) -> Result<String, Refusal> {
    let (primary, successor) = state.check_removable(record, on)?;
    let left = record.replicas.iter().filter(|r| r.node != on).map(|r| state.node_label(r.node));
    let left = left.collect::<Vec<_>>().join(", ");
    let mut text = removal::describe(cluster, record).await;
    if primary.node == on {
        text += &format!(" would move to {}, and", state.node_label(successor.node));
    }
    Ok(format!("{text} would lose its copy on {}; left: {left}", state.node_label(on)))
}

fn dry_run(cluster: &Cluster, record: &VolumeRecord, text: String) -> Done {
    Done { size: Some(record.geometry.size()), ..done(cluster, record.id, text) }
}

/// Like [`remove`], for a caller that has already resolved the names. Does nothing if `record` is out of date, because
/// the copies on which the caller relies may have left the in-sync set.
pub(crate) async fn remove_from(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
    on: NodeId,
) -> Result<Done, Refusal> {
    let state = &ops.state();
    if state.volumes.get(&record.id).is_none_or(|now| now.epoch != record.epoch) {
        return Ok(changing(&ops.cluster, record).going());
    }
    let id = record.id;
    let name = &record.name;
    let on_name = state.node_label(on);
    if record.replica(on).is_none() {
        return Ok(done(&ops.cluster, id, format!("volume {name} has no replica on {on_name}")));
    }
    let (primary, successor) = state.check_removable(record, on)?;
    if primary.node == on {
        return Ok(hand_over(ops, record, primary, successor.node).await?.going());
    }
    if record.member(on).is_some() {
        let begin =
            || begin_at_primary(&ops.cluster, record, primary, calls::DropReplica { volume: id, node: on });
        if insist(&ops.cluster, record, |_| true, begin).await?.is_none() {
            return Ok(changing(&ops.cluster, record).going());
        }
    } else {
        // If the volume is not served, its members may be gone, and this copy may be the last one.
        if !is_served(&ops.cluster, id, primary).await {
            return Err(Refusal::failed(format!(
                "volume {name} is not served at the moment, so the copy on {on_name} may be the last one. Repeat the \
                 command when `blkrepl status` shows the volume as serving"
            )));
        }
        let op = ClusterOp::RemoveReplica { volume: id, expected_epoch: record.epoch, node: on };
        if is_overtaken(&ops.cluster, op).await? {
            return Ok(changing(&ops.cluster, record).going());
        }
    }
    if !ops.cluster.wait_for(id, SERVICE_TIMEOUT, |v| v.replica(on).is_none()).await {
        // Another change of the config may have overtaken the removal, so the caller tries again.
        return Ok(done(&ops.cluster, id, format!("volume {name} still has a replica on {on_name}")).going());
    }
    let late = removal::wait_gone(&ops.cluster, id, &[on]).await;
    let text = format!("volume {name} has no replica on {on_name} any more{late}");
    ops.events.record(Some(name), NewEvent::new(EventKind::ReplicaRemoved, text.clone()));
    Ok(done(&ops.cluster, id, text))
}

/// Retries a request to a volume's primary, which may have only just taken over, or have another change in progress.
/// Returns `None` if the volume's config has changed meanwhile; the caller then has to check it again.
async fn insist<T, F: Future<Output = Result<T, Refusal>>>(
    cluster: &Cluster,
    record: &VolumeRecord,
    may_pass: fn(&Refusal) -> bool,
    ask: impl Fn() -> F,
) -> Result<Option<T>, Refusal> {
    let tries = Tries::within(SERVICE_TIMEOUT, RETRY_INTERVAL);
    loop {
        match ask().await {
            Err(why) if may_pass(&why) && tries.again().await => {}
            answer => return answer.map(Some),
        }
        if cluster.state().volumes.get(&record.id).is_none_or(|v| v.epoch != record.epoch) {
            return Ok(None);
        }
    }
}

/// Moves a volume, and waits until it is served again. If its config changes first, or `to` is no longer in sync, the
/// volume stays where it is, and the caller has to choose again.
pub(crate) async fn hand_over(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
    primary: Member,
    to: NodeId,
) -> Result<Done, Refusal> {
    let id = record.id;
    let name = &record.name;
    let may_pass = |refusal: &Refusal| refusal.kind == RefusalKind::Failed;
    match insist(&ops.cluster, record, may_pass, || do_move(ops, record, primary, to)).await {
        Ok(Some(moved)) => {
            wait_served(&ops.cluster, id, SERVICE_TIMEOUT).await;
            Ok(moved)
        }
        Ok(None) => Ok(changing(&ops.cluster, record)),
        // The successor has restarted or failed since the caller chose it.
        Err(refusal) if refusal.kind == RefusalKind::NotInSync => Ok(changing(&ops.cluster, record)),
        Err(refusal) if may_pass(&refusal) => {
            let to = ops.state().node_label(to);
            Err(refusal.reworded(|why| format!("volume {name} cannot move to {to}: {why}")))
        }
        Err(refusal) => Err(refusal),
    }
}

/// Recreates the replica on this node.
pub(crate) async fn recreate(ops: &Arc<Operations>, request: &VolumeRecreate) -> Result<Done, Refusal> {
    let VolumeRecreate { volume: ref name, discard_data: discard, compare, discard_differing } = *request;
    let old_copy = match (discard, compare) {
        (true, true) => return Err(Refusal::invalid("a copy is given up or compared, not both")),
        (true, false) => OldCopy::Discarded,
        (false, true) => OldCopy::Compared,
        (false, false) => OldCopy::Lost,
    };
    let state = ops.state();
    let record = find_volume(&state, name)?;
    if compare && record.replica(ops.config.id).is_some() {
        let terms = RemovalOptions { lost: false, discard_differing, dry_run: false };
        removal::check_equal(ops, &[record], &ops.config.name, terms).await?;
    }
    ops.volumes.recreate(record.id, old_copy).await?;
    let what = match old_copy {
        OldCopy::Compared => "is compared in full with the primary's; the resync copies what differs",
        OldCopy::Discarded | OldCopy::Lost => "is recreated; the resync copies everything to it",
    };
    let text = format!("the replica of {name} on {} {what}", ops.config.name);
    ops.events.record(Some(name), NewEvent::new(EventKind::Recreated, text.clone()));
    Ok(done(&ops.cluster, record.id, text))
}

/// Deletes a volume, unless a service, a mirror or a client that may write uses it. Its nodes remove their files.
pub(crate) async fn delete(ops: &Arc<Operations>, request: &VolumeDelete) -> Result<Done, Refusal> {
    let VolumeDelete { volume: ref name, lost, dry_run: is_dry, .. } = *request;
    if !lost {
        let_holder_leave(&ops.cluster, find_volume(&ops.state(), name)?.id).await;
    }
    let state = ops.state();
    let record = find_volume(&state, name)?;
    // If a lost node comes back after all, its operator may be glad of the last copy.
    let clears = !lost && state.level >= Level::LEFTOVERS;
    let op = ClusterOp::DeleteVolume { volume: record.id, expected_epoch: record.epoch, clears };
    ops.cluster.judge(op.clone())?;
    if let Some(primary) = record.primary {
        let primary_name = state.node_label(primary.node);
        let is_last = state.successors(record, primary.node).is_empty();
        match ops.cluster.call(primary.node, calls::Writers { volume: record.id }, CALL_TIMEOUT).await {
            Ok(_) | Err(CallError::Refused(_) | CallError::Unknown(_)) if lost => {
                let text = format!("{primary_name} answers, so volume {name} is not lost; leave --lost out");
                return Err(Refusal::invalid(text));
            }
            Ok(writers) => {
                if let Some(host) = record.holder().or(writers.first().map(String::as_str)) {
                    return Err(used_by(record, host));
                }
            }
            Err(CallError::Refused(why) | CallError::Unknown(why)) => {
                return Err(Refusal::failed(format!("the primary does not say who uses {name}: {why}")));
            }
            Err(CallError::Unanswered(refusal))
                if lost && is_last && refusal.kind == RefusalKind::Unreachable => {}
            Err(CallError::Unanswered(refusal)) => {
                let advice = if is_last { "add --lost" } else { "promote another replica first" };
                return Err(refusal.reworded(|why| {
                    format!("its primary has to say who uses volume {name}: {why}. If it is gone for good, {advice}")
                }));
            }
        }
    }
    let nodes: Vec<NodeId> = record.replicas.iter().map(|r| r.node).collect();
    let with_points = removal::with_points(&ops.cluster, record).await;
    let guards = Vec::from_iter(
        state
            .guards(record)
            .into_iter()
            .filter(|it| !matches!(it.0, Guard::Grants | Guard::Group | Guard::Repair))
            .map(|it| it.1.words),
    );
    let ends = if guards.is_empty() { String::new() } else { format!("; it leaves {}", listed(&guards)) };
    if is_dry {
        let on: Vec<String> = nodes.iter().map(|id| state.node_label(*id)).collect();
        let text = removal::describe(&ops.cluster, record).await;
        let readers = removal::readers(&ops.cluster, record).await;
        let text = format!("{text} would be deleted on {}{with_points}{ends}{readers}", on.join(", "));
        return Ok(dry_run(&ops.cluster, record, text));
    }
    if !lost {
        super::readers::end_activations(&ops.cluster, &[record], None).await?;
    }
    let answers = partial_status(ops, &[]).await;
    let (away, present): (Vec<NodeId>, Vec<NodeId>) =
        nodes.iter().partition(|id| answers.nodes.iter().any(|n| n.id == id.0 && !n.reachable));
    let unopened = removal::unopened(&ops.cluster, record, &present).await;
    let (later, away): (Vec<NodeId>, Vec<NodeId>) =
        away.iter().partition(|id| clears || state.pools.location(record.id, **id).is_some());
    let [later, away] =
        [later, away].map(|ids| ids.into_iter().map(|id| state.node_label(id)).collect::<Vec<_>>());
    ops.cluster.submit(op).await?;
    let mut text = format!(
        "volume {name} is deleted{with_points}{}{unopened}{ends}",
        removal::wait_gone(&ops.cluster, record.id, &nodes).await
    );
    if !later.is_empty() {
        text += &format!("; its replica on {} is removed when that node is back", later.join(", "));
    }
    if !away.is_empty() {
        text +=
            &format!("; its files stay on {}, which did not answer: remove them by hand", away.join(", "));
    }
    ops.events.record(Some(name), NewEvent::new(EventKind::Deleted, text.clone()));
    Ok(Done { volume: Some(name.to_owned()), ..Done::of_cluster(text) })
}
