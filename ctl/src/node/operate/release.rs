//! Giving a volume's disks back to DRBD, equal on all sides.
//!
//! All replicas have to hold the same: a new primary compares them while it serves, and is waited for. Then the volume
//! is demoted: all that was written is on every member, and nobody writes more. Each node notes what DRBD is to find.
//! Then the volume is deleted, which is the point of no return: nobody serves it any more, and only now DRBD may have
//! the disks. Cut short before that, it is still there, and `promote` serves it again. Cut short after it, the same
//! command ends what was begun, from the notes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::{ClusterOp, ClusterState, NodeKind, VolumeRecord};
use blkrepl_engine::reactor::{self, Expected, Known};
use blkrepl_engine::types::{LogIndex, NodeId, Reign, ReplicaStatus, VolumeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    CALL_TIMEOUT, CHANGE_TIMEOUT, NodeAnswer, NodeCall, adopt, call, demote, done, find, no_quorum, submit,
};
use crate::admin::events::NewEvent;
use crate::admin::{Done, Refusal, RefusalKind};
use crate::node::daemon::Node;
use crate::node::drbd::{self, Parting, Stage};
use crate::node::files::{self, Place};
use crate::node::status::node_name;
use crate::node::target::{self, Neighbour};
use crate::process::task;

/// How long an attachment may take to end whose client has just left.
const LEAVING_PATIENCE: Duration = Duration::from_secs(8);
const LEAVING_POLL: Duration = Duration::from_millis(200);
/// How long a replica may take to close after its volume was deleted.
const CLOSING_PATIENCE: Duration = Duration::from_secs(15);

/// What a node is asked whose replica goes back to DRBD.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Question {
    /// Who is connected to a volume that you serve?
    Clients(VolumeId),
    /// Can DRBD have your replica?
    Look(VolumeId),
    /// It can as soon as the volume is deleted: note what it is to find.
    Leave(VolumeId, Parting),
    /// What is left of a deleted volume of this name?
    Remains(String),
    /// The volume is deleted, or was never created, as everybody knows who has applied this entry: DRBD can have the
    /// disk.
    Return(String, VolumeId, LogIndex),
}

/// The answers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// Client hosts.
    Clients(Vec<String>),
    /// DRBD has the disk, with its metadata from before.
    Replica {
        /// Else DRBD needs new metadata there.
        returns: bool,
    },
    /// What is left.
    Remains(Option<Remains>),
    /// Done.
    Done,
    /// Why not.
    Refused(Refusal),
}

/// What is left of a volume on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remains {
    volume: VolumeId,
    stage: Stage,
    /// The last reign that its replica heard of; none if it has no metadata any more.
    reign: Option<Reign>,
}

pub(super) async fn release(node: &Arc<Node>, name: &str, to_drbd: bool) -> Result<Done, Refusal> {
    if !to_drbd {
        return Err(RefusalKind::Invalid.with("--to-drbd is missing: a volume can be released to DRBD only"));
    }
    if let Some(why) = no_quorum(node).await {
        return Err(RefusalKind::NoQuorum.with(why));
    }
    let state = node.state();
    let Ok(record) = find(&state, name) else { return finish(node, &state, name).await };
    let id = record.id;
    // Repeated when the volume is gone, this finds what is left by the name that the files have.
    if record.home() != name {
        let home = record.home();
        let text =
            format!("{name} was created as {home}: first type `blkrepl volume rename {name} --to {home}`");
        return Err(RefusalKind::Invalid.with(text));
    }
    check_in_sync(&state, record)?;
    check_unused(node, record, LEAVING_PATIENCE).await?;
    for replica in &record.replicas {
        ask(node, &state, replica.node, Question::Look(id), CALL_TIMEOUT).await?;
    }
    let reign = wait_equal(node, id).await?;
    if record.primary.is_some() {
        demote(node, name).await?;
    }
    let left = leave(node, name, id, reign).await;
    let last = left.map_err(|refusal| {
        refusal.reworded(|why| match node.state().volumes.contains_key(&id) {
            true => {
                format!(
                    "{why}. Nothing was given back; `blkrepl promote {name}` on a node serves {name} again"
                )
            }
            false => format!("{why}. {name} is deleted; repeat the command"),
        })
    })?;
    let nodes = record.replicas.iter().map(|replica| replica.node);
    let returns = give_back(node, &state, name, id, nodes).await?;
    let text = told(&state, name, &returns, last);
    node.events.record(Some(name), NewEvent::new("released", text.clone()));
    Ok(done(node, id, text))
}

/// Waits until all replicas hold the same, and gives the reign in which they do. After a demotion nobody compares them.
async fn wait_equal(node: &Arc<Node>, id: VolumeId) -> Result<Reign, Refusal> {
    let begun = Instant::now();
    loop {
        let state = node.state();
        let record = state.volumes.get(&id).ok_or("the volume is gone")?;
        let asked = match record.primary {
            Some(primary) => vec![primary.node],
            None => record.replicas.iter().map(|replica| replica.node).collect(),
        };
        let mut differing = None;
        for of in asked {
            let NodeAnswer::Replicas(own) = call(node, of, NodeCall::Replicas, CALL_TIMEOUT).await? else {
                return Err(format!("{} does not report its replicas", node_name(&state, of)).into());
            };
            let status = own.of(id).and_then(|own| own.status.as_ref());
            if !status.is_some_and(|status| are_equal(record, status)) {
                differing = Some(of);
            }
        }
        let Some(of) = differing else { return Ok(record.reign) };
        let (of, name) = (node_name(&state, of), &record.name);
        if record.primary.is_none() && begun.elapsed() >= LEAVING_PATIENCE {
            return Err(RefusalKind::NotInSync.with(format!(
                "{name} was demoted before its replicas were compared, and the one on {of} may differ. Type `blkrepl \
                 promote {name}` on a node, wait a minute, and repeat the command"
            )));
        }
        if begun.elapsed() >= CHANGE_TIMEOUT {
            return Err(RefusalKind::NotInSync.with(format!(
                "{of} has become primary of {name} and still compares the replicas; repeat the command in a minute"
            )));
        }
        tokio::time::sleep(LEAVING_POLL).await;
    }
}

/// What a primary says of all replicas, or a replica of a demoted volume of itself.
fn are_equal(record: &VolumeRecord, status: &ReplicaStatus) -> bool {
    match record.primary {
        Some(_) => status.reign == record.reign && status.serving && !status.comparing,
        // Where replicas may differ, one of them has an intent [R5].
        None => status.epoch == record.epoch && status.intent_regions == 0,
    }
}

/// Has every node note what DRBD is to find, then the volume deleted. Gives the node that was primary last. `equal`:
/// the reign in which all replicas held the same.
async fn leave(node: &Arc<Node>, name: &str, id: VolumeId, equal: Reign) -> Result<Option<NodeId>, Refusal> {
    let state = node.state();
    let record = find(&state, name)?;
    if !record.demoted {
        return Err(RefusalKind::InUse.with(format!("{name} was promoted again")));
    }
    if record.reign != equal {
        return Err(RefusalKind::NotInSync.with(format!("{name} got another primary meanwhile")));
    }
    check_in_sync(&state, record)?;
    if let Some(client) = record.holder() {
        return Err(RefusalKind::InUse.with(format!("{client} has attached to {name} meanwhile")));
    }
    let nodes: Vec<NodeId> = record.replicas.iter().map(|replica| replica.node).collect();
    let parting = Parting { generation: generation(record), reign: record.reign, nodes: nodes.clone() };
    for id_of_node in nodes {
        ask(node, &state, id_of_node, Question::Leave(id, parting.clone()), CALL_TIMEOUT).await?;
    }
    submit(node, ClusterOp::DeleteVolume { volume: id, expected_epoch: record.epoch }).await?;
    Ok(record.primary_last.map(|member| member.node))
}

/// Names what was written in a reign and before: each attempt to give it back finds the same number.
fn generation(record: &VolumeRecord) -> u64 {
    let text = format!("{} {} {}", record.id, record.lineage, record.reign);
    let hash = blake3::hash(text.as_bytes());
    let number = hash.as_bytes()[..8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    // DRBD has a use of its own for small numbers, and for the lowest bit.
    (number | 1 << 63) & !1
}

/// Gives DRBD the disks on these nodes. Says of each whether DRBD has its metadata from before there.
async fn give_back(
    node: &Arc<Node>,
    state: &ClusterState,
    name: &str,
    id: VolumeId,
    nodes: impl Iterator<Item = NodeId>,
) -> Result<BTreeMap<NodeId, bool>, Refusal> {
    let known = node.state().applied;
    let mut reasons: Vec<Refusal> = Vec::new();
    let mut returns = BTreeMap::new();
    for of in nodes {
        let question = Question::Return(name.to_string(), id, known);
        match ask(node, state, of, question, CHANGE_TIMEOUT).await {
            Ok(Answer::Replica { returns: here }) => drop(returns.insert(of, here)),
            Ok(other) => reasons.push(format!("unexpected answer {other:?}").into()),
            Err(why) => reasons.push(why),
        }
    }
    let Some(refusal) = Refusal::of_all(&reasons) else { return Ok(returns) };
    Err(refusal.reworded(|why| format!("not all disks of {name} are DRBD's yet: {why}. Repeat the command")))
}

/// Ends what was begun before the volume was gone.
async fn finish(node: &Arc<Node>, state: &ClusterState, name: &str) -> Result<Done, Refusal> {
    let mut remains = BTreeMap::new();
    let mut away: Vec<Refusal> = Vec::new();
    for of in state.nodes.values().filter(|of| of.kind == NodeKind::Data) {
        match ask(node, state, of.id, Question::Remains(name.to_string()), CALL_TIMEOUT).await {
            Ok(Answer::Remains(Some(found))) => drop(remains.insert(of.id, found)),
            Ok(_) => {}
            Err(why) => away.push(why),
        }
    }
    if remains.is_empty() {
        return Err(find(state, name).err().unwrap_or_else(|| "the volume was created just now".into()));
    }
    let agreed = agreed(&remains);
    if agreed.as_ref().is_none_or(|agreed| agreed.is_done)
        && let Some(id) = never_created(&remains)
    {
        // Its creation may still be in somebody's log. It is not once a later entry is committed.
        submit(node, ClusterOp::SetLease { lease: node.state().lease }).await?;
        if node.state().volumes.contains_key(&id) {
            return Err(RefusalKind::Exists.with(format!("volume {name} was created after all")));
        }
        let of_it = remains.iter().filter(|(_, found)| found.volume == id).map(|(of, _)| *of);
        give_back(node, state, name, id, of_it).await?;
        let text = format!("volume {name} was never created, and DRBD has its disks again as they were");
        return Ok(Done::of_cluster(text));
    }
    let Agreed { volume: id, nodes, .. } = agreed.ok_or_else(|| {
        let away = Refusal::of_all(&away).map_or_else(String::new, |why| format!(" ({why})"));
        format!(
            "volume {name} is deleted, and not all of its nodes know that it was to go back to DRBD{away}. Repeat the \
             command when all nodes answer. If one never will, make new metadata on each disk: `drbdadm create-md \
             RESOURCE`"
        )
    })?;
    let returns = give_back(node, state, name, id, nodes.into_iter()).await?;
    Ok(Done::of_cluster(told(state, name, &returns, None)))
}

/// A volume for which disks were taken from DRBD, and of which no node knows more.
fn never_created(remains: &BTreeMap<NodeId, Remains>) -> Option<VolumeId> {
    let taken = |found: &Remains| found.stage == Stage::Taken;
    let of = |id| remains.values().filter(move |found| found.volume == id);
    remains.values().filter(|found| taken(found)).map(|found| found.volume).find(|id| of(*id).all(taken))
}

/// A deleted volume that is to go back to DRBD.
struct Agreed {
    volume: VolumeId,
    nodes: Vec<NodeId>,
    /// No node is known to have a disk left to give.
    is_done: bool,
}

/// The volume that was deleted in order to go back to DRBD. A node that has given its disk back knows that; else all of
/// its nodes have to say the same, and that nobody served the volume after they had noted it. What is left of earlier
/// volumes of the name does not count.
fn agreed(remains: &BTreeMap<NodeId, Remains>) -> Option<Agreed> {
    let judged = remains.values().filter_map(|one| {
        let (Stage::Leaving(parting) | Stage::Returned(parting)) = &one.stage else { return None };
        let of_it = |of| remains.get(of).filter(|found| found.volume == one.volume);
        let known: Vec<&Remains> = parting.nodes.iter().filter_map(of_it).collect();
        let (leaving, returned) = (Stage::Leaving(parting.clone()), Stage::Returned(parting.clone()));
        let missing = parting.nodes.len() - known.len();
        let is_agreed = if known.iter().any(|found| found.stage == returned) {
            known.iter().all(|found| found.stage == returned || found.stage == leaving)
        } else {
            let unserved = |found: &&Remains| found.stage == leaving && found.reign == Some(parting.reign);
            missing == 0 && known.iter().all(unserved)
        };
        let is_done = known.iter().all(|found| found.stage == returned);
        let agreed = Agreed { volume: one.volume, nodes: parting.nodes.clone(), is_done };
        is_agreed.then_some((missing, agreed))
    });
    judged.min_by_key(|(missing, agreed)| (agreed.is_done, *missing)).map(|(_, agreed)| agreed)
}

/// What was done, and what to type next.
fn told(state: &ClusterState, name: &str, returns: &BTreeMap<NodeId, bool>, last: Option<NodeId>) -> String {
    let names = |which: bool| {
        let nodes =
            returns.iter().filter(|(_, returns)| **returns == which).map(|(id, _)| node_name(state, *id));
        nodes.collect::<Vec<_>>().join(" and ")
    };
    let (old, new) = (names(true), names(false));
    let first = last.map_or_else(|| "one of them".to_string(), |last| node_name(state, last));
    let primary = format!("then `drbdadm primary RESOURCE` on {first}");
    if new.is_empty() {
        return format!(
            "volume {name} is DRBD's again, equal on {old}. Type `drbdadm up RESOURCE` on each, {primary}"
        );
    }
    if old.is_empty() {
        return format!(
            "volume {name} is deleted; its disks stay as they are, equal on {new}. DRBD needs a `meta-disk` elsewhere. \
             Type `drbdadm create-md RESOURCE` and `drbdadm up RESOURCE` on each, `drbdadm new-current-uuid \
             --clear-bitmap RESOURCE` on one, {primary}"
        );
    }
    format!(
        "volume {name} is DRBD's again on {old}; what DRBD had on {new} is lost. Type `drbdadm create-md RESOURCE` on \
         {new}, `drbdadm up RESOURCE` on each, {primary}: DRBD copies everything to {new}"
    )
}

/// Every replica has all that was written.
fn check_in_sync(state: &ClusterState, record: &VolumeRecord) -> Result<(), Refusal> {
    let is_in_sync = |node| {
        let member = record.member(node);
        // A member that restarted since a demotion is looked at by its node.
        member.is_some_and(|member| record.demoted || state.is_newest(member))
    };
    let missing = record.replicas.iter().map(|replica| replica.node).find(|node| !is_in_sync(*node));
    missing.map_or(Ok(()), |node| {
        Err(RefusalKind::NotInSync.with(format!(
            "{} is not in sync with {name}, and DRBD would not know what it lacks. Wait until `blkrepl status` shows \
             it in sync{}",
            node_name(state, node),
            if record.demoted { format!(", after `blkrepl promote {}`", record.name) } else { String::new() },
            name = record.name
        )))
    })
}

/// Nobody uses the volume. `patience`: how long those may take to leave who are connected.
pub(super) async fn check_unused(
    node: &Arc<Node>,
    record: &VolumeRecord,
    patience: Duration,
) -> Result<(), Refusal> {
    let begun = Instant::now();
    loop {
        let state = node.state();
        let Some(now) = state.volumes.get(&record.id) else { return Ok(()) };
        let mut users: Vec<String> = now.holder().map(str::to_owned).into_iter().collect();
        let mut limit = LEAVING_PATIENCE;
        if let Some(primary) = now.primary {
            match ask(node, &state, primary.node, Question::Clients(record.id), CALL_TIMEOUT).await? {
                Answer::Clients(clients) if clients.is_empty() => {}
                Answer::Clients(clients) => {
                    users.extend(clients);
                    limit = patience;
                }
                other => return Err(format!("unexpected answer {other:?}").into()),
            }
        }
        users.sort_unstable();
        users.dedup();
        let Some(user) = users.first() else { return Ok(()) };
        if begun.elapsed() >= limit {
            let name = &record.name;
            return Err(RefusalKind::InUse.with(format!(
                "{} uses {name}. Unmount it there and type `blkrepl unmap {name}`. If that host is gone: `blkrepl \
                 detach {name} --client {user}`",
                users.join(" and ")
            )));
        }
        tokio::time::sleep(LEAVING_POLL).await;
    }
}

/// Asks a node that has to know the question.
async fn ask(
    node: &Arc<Node>,
    state: &ClusterState,
    whom: NodeId,
    question: Question,
    limit: Duration,
) -> Result<Answer, Refusal> {
    let name = node_name(state, whom);
    match call(node, whom, NodeCall::Release(question), limit).await? {
        NodeAnswer::Released(Answer::Refused(refusal)) => {
            Err(refusal.reworded(|why| format!("{name}: {why}")))
        }
        NodeAnswer::Released(answer) => Ok(answer),
        _ => Err(RefusalKind::Unsupported.with(format!(
            "{name} runs an earlier release, which cannot give disks back; install this release on every node, and \
             try again"
        ))),
    }
}

/// Answers another node.
pub(super) async fn answer(node: &Arc<Node>, question: Question) -> Answer {
    let answer = match question {
        Question::Clients(volume) => Ok(Answer::Clients(node.attachments.clients(volume))),
        Question::Look(volume) => on_disk(node, volume, None).await,
        Question::Leave(volume, parting) => on_disk(node, volume, Some(parting)).await,
        Question::Remains(name) => in_background(node, move |node| remains(node, &name)).await,
        Question::Return(name, volume, known) if is_gone(node, volume, known).await => {
            in_background(node, move |node| take_leave(node, &name, volume)).await
        }
        Question::Return(..) => Err("the volume is still there".into()),
    };
    answer.unwrap_or_else(Answer::Refused)
}

/// Waits until this node knows what is `known`, and that a volume does not exist.
async fn is_gone(node: &Node, volume: VolumeId, known: LogIndex) -> bool {
    node.applied(known, CALL_TIMEOUT).await && !node.state().volumes.contains_key(&volume)
}

async fn in_background(
    node: &Arc<Node>,
    work: impl FnOnce(&Node) -> Result<Answer, Refusal> + Send + 'static,
) -> Result<Answer, Refusal> {
    let at_work = Arc::clone(node);
    let done = task::spawn_blocking(move || work(&at_work)).await;
    done.unwrap_or_else(|_| Err(format!("{} panicked; see its log", node.config.name).into()))
}

/// Looks at a replica that is to go back to DRBD; with a parting it is noted.
async fn on_disk(node: &Arc<Node>, volume: VolumeId, parting: Option<Parting>) -> Result<Answer, Refusal> {
    let state = node.state();
    let record = state.volumes.get(&volume).ok_or("the volume is gone")?;
    let handle = node.handle(volume).ok_or_else(|| {
        node.failure(volume).unwrap_or_else(|| "its replica is not open yet; try again".to_string())
    })?;
    let status = handle.status();
    let (report, named) = (status.report, record.member(node.config.id));
    let restarted = named != Some(node.me());
    let is_whole = report.member == named.map(|member| member.incarnation) && !report.inconsistent;
    // What a node did not see its replica's disk go through may have been written past the replication.
    if !is_whole || status.failure.is_some() || (restarted && !report.clean && !report.same_os_boot) {
        return Err(RefusalKind::NotInSync.with(format!(
            "its replica may lack data; `blkrepl promote {}` on a node has it compared",
            record.name
        )));
    }
    if status.growth.ready > status.growth.size || status.growth.total > status.growth.done {
        return Err(RefusalKind::InUse.with(format!(
            "its replica has begun to grow, which may overwrite DRBD's metadata. Let `blkrepl volume resize {}` end. \
             If that was given up, restart the node",
            record.name
        )));
    }
    let (place, size) = (node.place(record), record.geometry.size());
    let neighbours = node.neighbours(record.home());
    in_background(node, move |_| {
        let data = data_now(&place, &neighbours)?;
        if data.is_file() {
            let data = data.display();
            return Err(
                format!("{data} is a file, and DRBD takes disks only; copy the volume as a client").into()
            );
        }
        if let Some(parting) = parting {
            drbd::leave(place.drbd(), volume, &data, size, parting)?;
        }
        Ok(Answer::Done)
    })
    .await
}

/// What the replica's disk is called now.
fn data_now(place: &Place, neighbours: &[Neighbour]) -> Result<PathBuf, String> {
    let superblock = reactor::superblock_of(place.paths()).map_err(|error| error.to_string())?;
    let now = reactor::data_path_now(&place.paths().data, &superblock, &target::places(neighbours));
    now.map_err(|error| error.to_string())
}

fn remains(node: &Node, name: &str) -> Result<Answer, Refusal> {
    let memory = drbd::Memory::new(&node.config.dir, name);
    let record = memory.read()?.filter(|record| !node.state().volumes.contains_key(&record.volume));
    Ok(Answer::Remains(record.map(|record| {
        let place = Place::of(&node.config, name, record.volume);
        let superblock = reactor::superblock_of(place.paths()).ok();
        let reign = superblock.filter(|found| found.volume == record.volume).map(|found| found.reign);
        Remains { volume: record.volume, stage: record.stage, reign }
    })))
}

/// Gives a disk to DRBD, and removes what this node had of the replica. May be repeated.
fn take_leave(node: &Node, name: &str, volume: VolumeId) -> Result<Answer, Refusal> {
    let place = Place::of(&node.config, name, volume);
    let record = place.drbd().of(volume)?.ok_or("this node has no record of the volume")?;
    let parting = match record.stage {
        Stage::Taken => {
            node.creations.check_over(volume)?;
            adopt::clear_creation(node, name, volume)?;
            return Ok(Answer::Replica { returns: true });
        }
        Stage::InUse => return Err("its disk was not released to DRBD".into()),
        Stage::Returned(_) => {
            // This was cut short.
            if files::is_of(&place, volume) {
                files::remove_all_but_data(&place)?;
            }
            return Ok(Answer::Replica { returns: record.kept.is_some() });
        }
        Stage::Leaving(parting) => parting,
    };
    let found = reactor::superblock_of(place.paths()).ok().filter(|found| found.volume == volume);
    let found = found.ok_or_else(|| {
        format!(
            "{} is no longer the replica's metadata, which says what disk it has. Make new metadata for DRBD with \
             `drbdadm create-md RESOURCE`, then remove {}",
            place.paths().meta.display(),
            place.drbd().path().display()
        )
    })?;
    let expected = Expected {
        cluster: None,
        volume,
        node: node.config.id,
        geometry: found.geometry,
        other_slots: Vec::new(),
    };
    let known = Known { others: target::places(&node.neighbours(name)), written: Vec::new() };
    // Its thread may still be closing it. As long as it is held here, DRBD does not get it.
    let open = reactor::open_knowing(place.paths(), &expected, &known, CLOSING_PATIENCE);
    let open = open.map_err(|error| error.to_string())?;
    let data = open.files.data_path();
    if open.identity_changed {
        return Err(format!("{} is not the replica's disk", data.display()).into());
    }
    let returns = drbd::give_back(place.drbd(), volume, &parting, data, found.geometry.size())?;
    files::remove_all_but_data(&place)?;
    Ok(Answer::Replica { returns })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::status::tests::record;

    fn parting(reign: u64) -> Parting {
        Parting { generation: 8, reign: Reign(reign), nodes: vec![NodeId(1), NodeId(2)] }
    }

    fn left(stage: Stage, reign: Option<u64>) -> Remains {
        Remains { volume: VolumeId(7), stage, reign: reign.map(Reign) }
    }

    #[test]
    fn a_deleted_volume_goes_back_only_if_that_was_agreed_on() {
        let leaving = |reign| left(Stage::Leaving(parting(3)), Some(reign));
        let returned = left(Stage::Returned(parting(3)), None);
        let agreed = |one: &Remains, two: Option<&Remains>| {
            let all = [(NodeId(1), Some(one)), (NodeId(2), two)];
            agreed(&all.into_iter().filter_map(|(id, found)| Some((id, found?.clone()))).collect()).is_some()
        };
        assert!(agreed(&leaving(3), Some(&leaving(3))));
        assert!(agreed(&returned, Some(&leaving(3))) && agreed(&leaving(3), Some(&returned)));
        assert!(agreed(&returned, None) && agreed(&returned, Some(&returned)));
        assert!(!agreed(&leaving(3), None), "it may have been served without this one");
        assert!(!agreed(&leaving(3), Some(&leaving(4))), "it was served again");
        assert!(!agreed(&leaving(3), Some(&left(Stage::InUse, Some(3)))));
        assert!(!agreed(&returned, Some(&left(Stage::Leaving(parting(5)), Some(5)))));
    }

    #[test]
    fn what_is_left_of_earlier_volumes_of_the_name_does_not_count() {
        let leaving = left(Stage::Leaving(parting(3)), Some(3));
        let old = |stage| Remains { volume: VolumeId(6), ..left(stage, None) };
        let returned = Parting { nodes: vec![NodeId(1), NodeId(3)], ..parting(2) };
        for stage in [Stage::InUse, Stage::Taken, Stage::Returned(returned)] {
            let all = [(NodeId(1), leaving.clone()), (NodeId(2), leaving.clone()), (NodeId(3), old(stage))];
            let found = agreed(&all.into()).unwrap();
            assert_eq!((found.volume, found.nodes.len(), found.is_done), (VolumeId(7), 2, false));
        }
    }

    #[test]
    fn replicas_that_a_new_primary_still_compares_are_not_equal() {
        let mut volume = record();
        let status = |change: fn(&mut ReplicaStatus)| {
            let mut status = crate::node::status::tests::replica_status(true);
            (status.epoch, status.reign, status.intent_regions) = (record().epoch, record().reign, 3);
            change(&mut status);
            status
        };
        assert!(volume.primary.is_some() && are_equal(&volume, &status(|_| {})));
        assert!(!are_equal(&volume, &status(|s| s.comparing = true)));
        assert!(!are_equal(&volume, &status(|s| s.reign = Reign(s.reign.0 + 1))));
        volume.primary = None;
        assert!(!are_equal(&volume, &status(|_| {})), "an intent is left");
        assert!(are_equal(&volume, &status(|s| s.intent_regions = 0)));
    }

    #[test]
    fn a_volume_was_never_created_if_no_node_used_its_disk() {
        let taken = |volume| Remains { volume: VolumeId(volume), ..left(Stage::Taken, None) };
        let of = |all: &[Remains]| never_created(&(1..).map(NodeId).zip(all.iter().cloned()).collect());
        assert_eq!(of(&[taken(7), taken(7)]), Some(VolumeId(7)));
        assert_eq!(of(&[taken(7), left(Stage::InUse, Some(3))]), None, "it was, and is deleted");
        assert_eq!(of(&[left(Stage::InUse, None), taken(8)]), Some(VolumeId(8)), "another one had the name");
        assert_eq!(of(&[]), None);
    }

    #[test]
    fn a_generation_is_that_of_a_reign() {
        let mut volume = record();
        let first = generation(&volume);
        volume.epoch = volume.epoch.next();
        assert_eq!(generation(&volume), first, "no write came since");
        volume.reign = Reign(volume.reign.0 + 1);
        assert_ne!(generation(&volume), first);
        assert_eq!(generation(&volume) & 1, 0);
    }

    #[test]
    fn what_to_type_next_depends_on_what_drbd_finds() {
        let state = ClusterState::default();
        let told =
            |one, two| told(&state, "db", &[(NodeId(1), one), (NodeId(2), two)].into(), Some(NodeId(2)));
        assert!(!told(true, true).contains("create-md"));
        assert!(told(true, false).contains("copies everything"));
        let new = told(false, false);
        assert!(new.contains("create-md") && new.contains("--clear-bitmap"), "{new}");
    }
}
