//! Replicas that come and go, and volumes that go. Each request takes the next step from what cluster state says, and
//! whoever asked asks again until all is done: so it can be repeated after it was cut short, on any node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_engine::control::{ClusterOp, ClusterState, VolumeRecord};
use blkrepl_engine::types::{Member, NodeId};

use super::giving_up::{self, Terms};
use super::{
    CALL_TIMEOUT, CHANGE_TIMEOUT, NewVolume, NodeAnswer, NodeCall, begin_at_primary, call, do_move, done,
    find, find_node, gather, is_served, not_shown, stored, submit, wait_for, wait_served,
};
use crate::admin::events::NewEvent;
use crate::admin::{Done, Refusal, RefusalKind, ReplicaView, StatusView};
use crate::node::daemon::{Node, OldCopy};
use crate::node::status::node_name;
use crate::node::target::Findings;
use crate::process::size;

/// How long a volume may be without service, or its primary busy with another change, before that is an answer.
const SERVICE_PATIENCE: Duration = Duration::from_secs(10);
/// Pause between two tries.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What an operator allows at the place of a new replica.
#[derive(Clone, Copy)]
pub(super) struct Placing {
    /// What is there is given up.
    pub(super) overwrite: bool,
    /// It may be a file in the node's directory, although other replicas are on disks.
    pub(super) as_file: bool,
}

/// Adds a replica, and says how far it is until it is in sync.
pub(super) async fn add(
    node: &Arc<Node>,
    volume: &str,
    on: &str,
    placing: Placing,
    copy_differing: bool,
) -> Result<Done, Refusal> {
    let state = node.state();
    let on = find_node(&state, on)?;
    let record = find(&state, volume)?;
    // Without all replicas no repair can run, and another copy is needed more.
    let may_be_repaired = record.replicas.len() > 1 && record.in_sync.len() == record.replicas.len();
    if may_be_repaired
        && !copy_differing
        && record.replica(on).is_none()
        && let Some(flaws) = giving_up::flaws(node, &[record]).await
    {
        return Err(RefusalKind::NotInSync.with(format!(
            "{flaws}. A new replica is a copy of the primary's, and would vote for it in a repair, right or wrong. To \
             add it all the same, add --copy-differing"
        )));
    }
    add_on(node, &state, record, on, placing).await
}

/// As [`add`], for whoever has looked the names up.
async fn add_on(
    node: &Arc<Node>,
    state: &ClusterState,
    record: &VolumeRecord,
    on: NodeId,
    placing: Placing,
) -> Result<Done, Refusal> {
    let (id, name, on_name) = (record.id, &record.name, node_name(state, on));
    if record.member(on).is_some_and(|member| state.is_newest(member)) {
        return Ok(done(node, id, format!("volume {name} has a replica in sync on {on_name}")));
    }
    if record.replica(on).is_none() {
        let warning = examine(node, state, record, on, placing).await?;
        submit(node, ClusterOp::AddReplica { volume: id, expected_epoch: record.epoch, node: on }).await?;
        if !wait_for(node, id, CHANGE_TIMEOUT, |v| v.replica(on).is_some()).await {
            return Err(not_shown(name, "the new replica"));
        }
        let warning = warning.map_or_else(String::new, |warning| format!(". {warning}"));
        let text = format!("volume {name} gets a replica on {on_name}{warning}");
        node.events.record(Some(name), NewEvent::new("replica_added", text.clone()));
        return Ok(done(node, id, text).going());
    }
    wait_served(node, id, SERVICE_PATIENCE).await;
    let view = gather::status(node).await;
    let volume = view.volumes.iter().find(|v| v.name == *name);
    if let Some(note) = volume.and_then(|v| v.note.as_ref()) {
        let text = format!("volume {name} cannot be copied to {on_name} while no node serves it: {note}");
        return Err(text.into());
    }
    let replica = volume.and_then(|v| v.replicas.iter().find(|r| r.node == on_name));
    if let Some(failure) = replica.and_then(|r| r.failure.as_ref()) {
        return Err(format!("the replica of {name} on {on_name} cannot be used: {failure}").into());
    }
    let how_far = replica.map_or_else(String::new, how_far);
    Ok(done(node, id, format!("volume {name} is copied to {on_name}{how_far}")).going())
}

/// One step of moving the replicas of the node `old` to `new`; `None` when it has none. A volume that cannot go on
/// holds up no other one: after a loss, each of them waits with a copy less.
pub(super) async fn pass_on(
    node: &Arc<Node>,
    state: &ClusterState,
    old: NodeId,
    new: NodeId,
    lost: bool,
    as_file: bool,
) -> Result<Option<Done>, Refusal> {
    let serves = |view: &StatusView, record: &VolumeRecord| {
        view.volumes.iter().any(|v| v.name == record.name && v.serving)
    };
    let mut view = gather::status(node).await;
    let here = state.volumes.values().filter(|v| v.replica(old).is_some());
    let (served, unserved): (Vec<_>, Vec<_>) = here.partition(|record| serves(&view, record));
    let mut held = Vec::new();
    for record in served {
        let step = if record.member(new).is_some_and(|member| state.is_newest(member)) {
            remove_from(node, state, record, old).await
        } else {
            add_on(node, state, record, new, Placing { overwrite: false, as_file }).await
        };
        match step {
            // The other kinds are about a node or the cluster, and each volume would meet them.
            Err(refusal) if matches!(refusal.kind, RefusalKind::InUse | RefusalKind::Failed) => {
                held.push((record, refusal));
            }
            step => return step.map(Some),
        }
    }
    // A failover may be under way.
    let give_up = Instant::now() + SERVICE_PATIENCE;
    while !unserved.is_empty() && Instant::now() < give_up {
        tokio::time::sleep(RETRY_PAUSE).await;
        view = gather::status(node).await;
        let now = node.state();
        let is_over = |v: &VolumeRecord| now.volumes.get(&v.id).is_none_or(|now| serves(&view, now));
        if let Some(record) = unserved.iter().find(|record| is_over(record)) {
            return Ok(Some(done(node, record.id, format!("volume {} is changing", record.name))));
        }
    }
    for record in unserved {
        let (name, old_name) = (&record.name, node_name(state, old));
        let note = view.volumes.iter().find(|v| v.name == *name).and_then(|v| v.note.as_ref());
        let mut text = format!("volume {name} cannot leave {old_name} while no node serves it");
        text.extend(note.map(|note| format!(": {note}")));
        if lost && successor(state, record, old).is_none() {
            text += &format!(". {}", after_loss(record, &old_name));
        }
        held.push((record, text.into()));
    }
    none_held_up(held).map(|()| None)
}

/// The refusal of the first volume, with the names of the others.
pub(super) fn none_held_up<'a>(
    held: impl IntoIterator<Item = (&'a VolumeRecord, Refusal)>,
) -> Result<(), Refusal> {
    let mut held: Vec<_> = held.into_iter().collect();
    held.sort_by_key(|(record, _)| record.name.as_str());
    let others: Vec<&str> = held.iter().skip(1).map(|(record, _)| record.name.as_str()).collect();
    match held.into_iter().next() {
        None => Ok(()),
        Some((_, refusal)) if others.is_empty() => Err(refusal),
        Some((_, refusal)) => {
            Err(refusal.reworded(|why| format!("{why}. Also held up: {}", others.join(", "))))
        }
    }
}

/// What to do with a volume whose last good copy was on a node that is lost.
fn after_loss(record: &VolumeRecord, lost: &str) -> String {
    let name = &record.name;
    if record.replicas.len() == 1 {
        return format!(
            "If {lost} is gone for good, so is the volume: `blkrepl volume delete {name} --lost`"
        );
    }
    format!(
        "If {lost} is gone for good, `blkrepl promote {name} --force` on another node continues with that node's copy"
    )
}

/// How far a replica is with its resync.
fn how_far(replica: &ReplicaView) -> String {
    if let Some(resync) = replica.resync {
        let percent = (resync.done_bytes * 100).checked_div(resync.total_bytes).unwrap_or(100).min(100);
        let waits = replica.resync_waits.as_ref().map(|waits| format!(", waits: {}", waits.reason));
        let left = waits.or(resync.eta_s.map(|s| format!(", {s} s left"))).unwrap_or_default();
        return format!(": {percent} % of {}{left}", size::bytes(resync.total_bytes));
    }
    match &replica.resync_waits {
        Some(waits) => format!(": waits, {}", waits.reason),
        None if replica.state == "disconnected" => ": it is not connected yet".into(),
        None => String::new(),
    }
}

/// Fails if there is anything on a node where the replica would be. Gives what an operator should know of the place.
async fn examine(
    node: &Arc<Node>,
    state: &ClusterState,
    record: &VolumeRecord,
    on: NodeId,
    placing: Placing,
) -> Result<Option<String>, Refusal> {
    let (name, on_name) = (&record.name, node_name(state, on));
    let Placing { overwrite, as_file } = placing;
    let mut replicas: Vec<NodeId> = record.replicas.iter().map(|r| r.node).chain([on]).collect();
    replicas.sort_unstable();
    let new = NewVolume {
        id: record.id,
        name: name.clone(),
        geometry: record.geometry,
        replicas,
        lineage: record.lineage,
        adopted: false,
        home: record.home.clone(),
    };
    match call(node, on, NodeCall::Examine { new: Box::new(new), overwrite }, CALL_TIMEOUT).await? {
        NodeAnswer::Found(Findings { refusal: Some(refusal), .. }) => {
            Err(format!("{on_name}: {refusal}").into())
        }
        NodeAnswer::Found(Findings { content: Some(content), .. }) if !overwrite => {
            Err(RefusalKind::InUse.with(format!(
                "{on_name}: {content}, and would be overwritten with volume {name}. Nothing was changed there. To \
                 give up what is there: `blkrepl volume add-replica {name} --on {on_name} --overwrite`"
            )))
        }
        NodeAnswer::Found(Findings { warning, is_unnamed, .. }) => {
            if is_unnamed && !as_file
                && let Some((other, _)) = stored::of_members(node, record).await.iter().find(|(_, s)| s.on_device)
            {
                return Err(format!(
                    "volume {name} is on a disk on {}, but would be a file in the directory of {on_name}. Name a disk \
                     as `data` under [volume.{}] in node.toml of {on_name}, and restart that node; or add --as-file",
                    node_name(state, *other),
                    record.home()
                )
                .into());
            }
            Ok(warning.map(|warning| format!("{on_name}: {warning}")))
        }
        NodeAnswer::Refused(refusal) => Err(refusal.into()),
        other => Err(format!("unexpected answer {other:?} from {on_name}").into()),
    }
}

/// Takes a replica out, whatever its role.
pub(super) async fn remove(
    node: &Arc<Node>,
    volume: &str,
    on_name: &str,
    terms: Terms,
) -> Result<Done, Refusal> {
    let state = node.state();
    let on = find_node(&state, on_name)?;
    let record = find(&state, volume)?;
    if record.replica(on).is_some() {
        check_removable(&state, record, on)?;
        giving_up::check_equal(node, &[record], on_name, terms).await?;
        if terms.dry_run {
            return Ok(dry_run(node, record, plan(node, &state, record, on).await?));
        }
    }
    remove_from(node, &state, record, on).await
}

/// What [`remove_from`] would do.
pub(super) async fn plan(
    node: &Arc<Node>,
    state: &ClusterState,
    record: &VolumeRecord,
    on: NodeId,
) -> Result<String, Refusal> {
    let (primary, successor) = check_removable(state, record, on)?;
    let left = record.replicas.iter().filter(|r| r.node != on).map(|r| node_name(state, r.node));
    let left = left.collect::<Vec<_>>().join(", ");
    let mut text = giving_up::describe(node, record).await;
    if primary.node == on {
        text += &format!(" would move to {}, and", node_name(state, successor.node));
    }
    Ok(format!("{text} would lose its copy on {}; left: {left}", node_name(state, on)))
}

fn dry_run(node: &Arc<Node>, record: &VolumeRecord, text: String) -> Done {
    Done { size: Some(record.geometry.size()), ..done(node, record.id, text) }
}

/// As [`remove`], for whoever has looked the names up.
pub(super) async fn remove_from(
    node: &Arc<Node>,
    state: &ClusterState,
    record: &VolumeRecord,
    on: NodeId,
) -> Result<Done, Refusal> {
    let (id, name, on_name) = (record.id, &record.name, node_name(state, on));
    if record.replica(on).is_none() {
        return Ok(done(node, id, format!("volume {name} has no replica on {on_name}")));
    }
    let (primary, successor) = check_removable(state, record, on)?;
    if primary.node == on {
        return Ok(hand_over(node, record, primary, successor.node).await?.going());
    }
    if record.member(on).is_some() {
        let begin = || begin_at_primary(node, record, primary, NodeCall::Drop { volume: id, node: on });
        if insist(node, record, |_| true, begin).await?.is_none() {
            return Ok(done(node, id, format!("volume {name} is changing")).going());
        }
    } else {
        // Else it may be the last copy that is left: who is in sync may be gone.
        if !is_served(node, id, primary).await {
            return Err(format!(
                "volume {name} is not served at the moment, so the copy on {on_name} may be the last one. Repeat the \
                 command when `blkrepl status` shows the volume as serving"
            )
            .into());
        }
        let op = ClusterOp::RemoveReplica { volume: id, expected_epoch: record.epoch, node: on };
        if let Err(refusal) = submit(node, op).await {
            // It may have become a member, or anything else have changed.
            let changed = node.state().volumes.get(&id).is_some_and(|v| v.epoch != record.epoch);
            return if changed { Ok(done(node, id, refusal.text).going()) } else { Err(refusal) };
        }
    }
    if !wait_for(node, id, SERVICE_PATIENCE, |v| v.replica(on).is_none()).await {
        // Another change may have come first.
        return Ok(done(node, id, format!("volume {name} still has a replica on {on_name}")).going());
    }
    let late = giving_up::wait_gone(node, id, &[on]).await;
    let text = format!("volume {name} has no replica on {on_name} any more{late}");
    node.events.record(Some(name), NewEvent::new("replica_removed", text.clone()));
    Ok(done(node, id, text))
}

/// Refuses to take out a replica that the volume cannot do without. Gives the primary, and a member that stays.
pub(super) fn check_removable(
    state: &ClusterState,
    record: &VolumeRecord,
    on: NodeId,
) -> Result<(Member, Member), Refusal> {
    let (name, on_name) = (&record.name, node_name(state, on));
    let successor = successor(state, record, on).ok_or_else(|| {
        RefusalKind::NotInSync.with(format!(
            "{on_name} has the last good copy of volume {name}. Wait until another replica is in sync, or add one: \
             `blkrepl volume add-replica {name} --on NODE`. {}",
            after_loss(record, &on_name)
        ))
    })?;
    let Some(primary) = record.primary else {
        let text =
            format!("volume {name} is demoted, and only a primary can remove a replica; promote it first");
        return Err(text.into());
    };
    Ok((primary, successor))
}

/// Asks a volume's primary until it agrees: it may have only just taken over, or have another change under way. `None`
/// if the volume's config has changed meanwhile: then another look at it is due.
async fn insist<T, F: Future<Output = Result<T, Refusal>>>(
    node: &Arc<Node>,
    record: &VolumeRecord,
    may_pass: fn(&Refusal) -> bool,
    ask: impl Fn() -> F,
) -> Result<Option<T>, Refusal> {
    let give_up = Instant::now() + SERVICE_PATIENCE;
    loop {
        match ask().await {
            Err(why) if may_pass(&why) && Instant::now() < give_up => tokio::time::sleep(RETRY_PAUSE).await,
            answer => return answer.map(Some),
        }
        if node.state().volumes.get(&record.id).is_none_or(|v| v.epoch != record.epoch) {
            return Ok(None);
        }
    }
}

/// Moves a volume, and waits until it is served again. If its config changes first, another look at it is due.
pub(super) async fn hand_over(
    node: &Arc<Node>,
    record: &VolumeRecord,
    primary: Member,
    to: NodeId,
) -> Result<Done, Refusal> {
    let (id, name) = (record.id, &record.name);
    let may_pass = |refusal: &Refusal| refusal.kind == RefusalKind::Failed;
    match insist(node, record, may_pass, || do_move(node, record, primary, to)).await {
        Ok(Some(moved)) => {
            wait_served(node, id, SERVICE_PATIENCE).await;
            Ok(moved)
        }
        Ok(None) => Ok(done(node, id, format!("volume {name} is changing"))),
        Err(refusal) if may_pass(&refusal) => {
            let to = node_name(&node.state(), to);
            Err(refusal.reworded(|why| format!("volume {name} cannot move to {to}: {why}")))
        }
        Err(refusal) => Err(refusal),
    }
}

/// The members on other nodes that run, best first: rather one that does its full part.
pub(super) fn successors(state: &ClusterState, record: &VolumeRecord, than: NodeId) -> Vec<Member> {
    let mut others: Vec<Member> =
        record.in_sync.iter().filter(|m| m.node != than && state.is_newest(**m)).copied().collect();
    others.sort_by_key(|m| (!state.does_full_part(m.node), record.primary != Some(*m), m.node));
    others
}

fn successor(state: &ClusterState, record: &VolumeRecord, than: NodeId) -> Option<Member> {
    successors(state, record, than).first().copied()
}

/// Recreates the replica on this node.
pub(super) async fn recreate(
    node: &Arc<Node>,
    name: &str,
    discard: bool,
    compare: bool,
    discard_differing: bool,
) -> Result<Done, Refusal> {
    let old_copy = match (discard, compare) {
        (true, true) => return Err(RefusalKind::Invalid.with("a copy is given up or compared, not both")),
        (true, false) => OldCopy::Discarded,
        (false, true) => OldCopy::Compared,
        (false, false) => OldCopy::Lost,
    };
    let state = node.state();
    let record = find(&state, name)?;
    if compare && record.replica(node.config.id).is_some() {
        let terms = Terms { lost: false, discard_differing, dry_run: false };
        giving_up::check_equal(node, &[record], &node.config.name, terms).await?;
    }
    node.recreate(record.id, old_copy).await?;
    let what = match old_copy {
        OldCopy::Compared => "is compared in full with the primary's; the resync copies what differs",
        OldCopy::Discarded | OldCopy::Lost => "is recreated; the resync copies everything to it",
    };
    let text = format!("the replica of {name} on {} {what}", node.config.name);
    node.events.record(Some(name), NewEvent::new("recreated", text.clone()));
    Ok(done(node, record.id, text))
}

/// Deletes a volume that no client uses. Its nodes remove the files of their replicas. `lost`: its primary never comes
/// back, and cannot say who uses it.
pub(super) async fn delete(node: &Arc<Node>, name: &str, lost: bool, is_dry: bool) -> Result<Done, Refusal> {
    let state = node.state();
    let record = find(&state, name)?;
    let mut users: Vec<String> = record.holder().map(str::to_owned).into_iter().collect();
    if let Some(primary) = record.primary {
        let primary_name = node_name(&state, primary.node);
        let is_last = successor(&state, record, primary.node).is_none();
        match call(node, primary.node, NodeCall::Writers { volume: record.id }, CALL_TIMEOUT).await {
            Ok(_) if lost => {
                let text = format!("{primary_name} answers, so volume {name} is not lost; leave --lost out");
                return Err(RefusalKind::Invalid.with(text));
            }
            Err(refusal) if lost && is_last && refusal.kind == RefusalKind::Unreachable => {}
            Ok(NodeAnswer::Writers(writers)) => {
                users.extend(writers.into_iter().filter(|writer| record.holder() != Some(writer)));
            }
            Ok(other) => return Err(format!("the primary does not say who uses {name}: {other:?}").into()),
            Err(refusal) => {
                let advice = if is_last { "add --lost" } else { "promote another replica first" };
                return Err(refusal.reworded(|why| {
                    format!("its primary has to say who uses volume {name}: {why}. If it is gone for good, {advice}")
                }));
            }
        }
    }
    if !users.is_empty() {
        return Err(RefusalKind::InUse.with(format!(
            "volume {name} is in use by {}. Type `blkrepl unmap {name}` there first. If that client is gone for good: \
             `blkrepl detach {name} --client HOST`",
            users.join(", ")
        )));
    }
    let nodes: Vec<NodeId> = record.replicas.iter().map(|r| r.node).collect();
    if is_dry {
        let on: Vec<String> = nodes.iter().map(|id| node_name(&state, *id)).collect();
        let text = giving_up::describe(node, record).await;
        return Ok(dry_run(node, record, format!("{text} would be deleted on {}", on.join(", "))));
    }
    let answers = gather::status(node).await;
    let away = record.replicas.iter().map(|r| node_name(&state, r.node));
    let away: Vec<String> =
        away.filter(|name| answers.nodes.iter().any(|n| n.name == *name && !n.reachable)).collect();
    submit(node, ClusterOp::DeleteVolume { volume: record.id, expected_epoch: record.epoch }).await?;
    let mut text = format!("volume {name} is deleted{}", giving_up::wait_gone(node, record.id, &nodes).await);
    if !away.is_empty() {
        text +=
            &format!("; its files stay on {}, which did not answer: remove them by hand", away.join(", "));
    }
    node.events.record(Some(name), NewEvent::new("deleted", text.clone()));
    Ok(Done { volume: Some(name.to_owned()), ..Done::of_cluster(text) })
}
