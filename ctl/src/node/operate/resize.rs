//! Growing a volume: every node looks whether it has the room, then all get ready, then the cluster commits [R25].
//!
//! Nothing is changed before all nodes that answer have the room. A replica that gets ready goes on serving what there
//! is; what it prepares stays unused until the commit, so the command may be cut short and repeated at any point.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_engine::control::{ClusterOp, Level, Prepared, VolumeRecord};
use blkrepl_engine::meta::{Area, Growth as MetaGrowth, SUPERBLOCKS_END};
use blkrepl_engine::reactor;
use blkrepl_engine::types::{Epoch, Geometry, Growth, Member, NodeId, ReplicaSlot, VolumeId};
use serde::{Deserialize, Serialize};

use super::{
    CALL_TIMEOUT, CHANGE_TIMEOUT, NodeAnswer, NodeCall, call, check_level, done, find, no_quorum, not_shown,
    submit, wait_for,
};
use crate::admin::events::NewEvent;
use crate::admin::{Done, Refusal, RefusalKind};
use crate::node::daemon::Node;
use crate::node::drbd;
use crate::node::files::{self, Place};
use crate::node::status::node_name;
use crate::node::target::{self, Neighbour};
use crate::process::size::bytes;
use crate::process::task;

/// How long one request waits for replicas to get ready. Whoever asked asks again then.
const READY_PATIENCE: Duration = Duration::from_secs(30);
/// How often they are asked.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// What a node is asked to do about growing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Nothing.
    Look,
    /// Get ready, whatever became of an earlier try.
    Begin,
    /// Go on, unless that has failed.
    GoOn,
    /// Give up what the last try was for. The size is the volume's then.
    GiveUp,
}

/// Why a replica does not get ready for a larger volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Obstacle {
    /// Its disk has not the room: it could never hold the volume. What to do.
    Room(String),
    /// It is out of order, and grows once that is mended.
    State(String),
}

/// What a node says of its replica of a volume that is to grow.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Growing {
    /// The node and its run.
    member: Member,
    /// What is in the way.
    obstacle: Option<Obstacle>,
    /// What an operator should know.
    warning: Option<String>,
    /// How far it is; `None`: it does not run.
    growth: Option<Growth>,
}

/// What all nodes said, or why they did not.
struct Answers<'a> {
    record: &'a VolumeRecord,
    names: BTreeMap<NodeId, String>,
    answers: BTreeMap<NodeId, Result<Growing, String>>,
}

pub(super) async fn resize(node: &Arc<Node>, name: &str, size: u64) -> Result<Done, Refusal> {
    let state = node.state();
    let record = find(&state, name)?;
    let (id, old) = (record.id, record.geometry.size());
    check_level(&state, Level::REPLACING, "grow a volume")?;
    record.geometry.of_size(size).map_err(|error| RefusalKind::Invalid.with(error.to_string()))?;
    if size < old {
        return Err(RefusalKind::Invalid.with(format!(
            "volume {name} has {old} bytes ({}), and a volume only grows. For a smaller one create another volume, and \
             copy the files",
            bytes(old)
        )));
    }
    if size == old {
        return Ok(resized(node, id, size, format!("volume {name} has {size} bytes already")));
    }
    if let Some(why) = no_quorum(node).await {
        return Err(RefusalKind::NoQuorum.with(why));
    }
    ask(node, record, size, Task::Look).await.judge(Task::Look)?;
    let grown = grow_all(node, id, name, size, old).await;
    if grown.as_ref().is_err_and(|refusal| refusal.kind != RefusalKind::Uncertain) {
        // Else they would go on with what nobody wants.
        let _as_far_as_they_answer = ask(node, record, old, Task::GiveUp).await;
    }
    grown
}

/// Has all replicas get ready, and the cluster commit the size.
async fn grow_all(node: &Arc<Node>, id: VolumeId, name: &str, size: u64, old: u64) -> Result<Done, Refusal> {
    let gone = || RefusalKind::NotFound.with(format!("volume {name} was deleted meanwhile"));
    let end = Instant::now() + READY_PATIENCE;
    let mut task = Task::Begin;
    let remarks = loop {
        let state = node.state();
        // By its id: it may get another name meanwhile, and its name another volume.
        let record = state.volumes.get(&id).ok_or_else(gone)?;
        if record.geometry.size() >= size {
            break String::new();
        }
        let asked = ask(node, record, size, task).await;
        asked.judge(task)?;
        task = Task::GoOn;
        if let Some(left) = asked.left(size) {
            if Instant::now() >= end {
                let text = format!("volume {name} is getting ready for {}: {left}", bytes(size));
                return Ok(resized(node, id, record.geometry.size(), text).going());
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
            continue;
        }
        let op =
            ClusterOp::Resize { volume: id, expected_epoch: record.epoch, size, prepared: asked.prepared() };
        match submit(node, op).await {
            Ok(_) => break asked.remarks(),
            // The members changed meanwhile, most likely.
            Err(refusal) if refusal.kind != RefusalKind::Uncertain && Instant::now() < end => {
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
            Err(refusal) => return Err(refusal),
        }
    };
    if !wait_for(node, id, CHANGE_TIMEOUT, |v| v.geometry.size() >= size).await {
        return Err(not_shown(name, "the new size"));
    }
    wait_served(node, id, size).await;
    // Another command may have made it larger still.
    let size = node.state().volumes.get(&id).ok_or_else(gone)?.geometry.size();
    let text = format!(
        "volume {name} has {} now (before: {}). Devices of `blkrepl map` grow at once, other clients see the new size \
         when they connect again{remarks}",
        bytes(size),
        bytes(old)
    );
    node.events.record(Some(name), NewEvent::new("resized", text.clone()));
    Ok(resized(node, id, size, text))
}

fn resized(node: &Node, id: VolumeId, size: u64, text: String) -> Done {
    Done { size: Some(size), ..done(node, id, text) }
}

/// Waits until the primary tells its clients of the new size.
async fn wait_served(node: &Arc<Node>, id: VolumeId, size: u64) {
    let end = Instant::now() + CALL_TIMEOUT;
    while Instant::now() < end {
        let Some(primary) = node.state().volumes.get(&id).and_then(|v| v.primary) else { return };
        let grow = NodeCall::Grow { volume: id, size, task: Task::Look };
        if let Ok(NodeAnswer::Growing(answer)) = call(node, primary.node, grow, CALL_TIMEOUT).await
            && answer.growth.is_some_and(|growth| growth.size >= size)
        {
            return;
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Asks all nodes with a replica at once.
async fn ask<'a>(node: &Arc<Node>, record: &'a VolumeRecord, size: u64, task: Task) -> Answers<'a> {
    let state = node.state();
    let mut asking = tokio::task::JoinSet::new();
    for id in record.replicas.iter().map(|replica| replica.node) {
        let (node, volume) = (Arc::clone(node), record.id);
        asking.spawn(async move {
            let answer = call(&node, id, NodeCall::Grow { volume, size, task }, CALL_TIMEOUT).await;
            let answer = match answer {
                Ok(NodeAnswer::Growing(growing)) => Ok(*growing),
                Ok(NodeAnswer::Refused(refusal)) => Err(refusal.text().to_owned()),
                Err(refusal) => Err(refusal.text),
                Ok(other) => Err(format!("unexpected answer {other:?}")),
            };
            (id, answer)
        });
    }
    let names = record.replicas.iter().map(|r| (r.node, node_name(&state, r.node))).collect();
    let mut answers = BTreeMap::new();
    while let Some(answered) = asking.join_next().await {
        answers.extend(answered.ok());
    }
    Answers { record, names, answers }
}

impl Answers<'_> {
    fn is_member(&self, node: NodeId) -> bool {
        self.record.member(node).is_some()
    }

    /// Fails if a replica has no room, or if one that is needed does not answer. Names all reasons. What failed before
    /// the task was given does not count.
    fn judge(&self, task: Task) -> Result<(), String> {
        let mut reasons = Vec::new();
        for (node, answer) in &self.answers {
            let name = &self.names[node];
            match answer {
                Ok(Growing { obstacle: Some(Obstacle::Room(why)), .. }) => reasons.push(format!("{name}: {why}")),
                Ok(Growing { obstacle: Some(Obstacle::State(why)), .. }) if self.is_member(*node) => {
                    reasons.push(format!("{name}: {why}"));
                }
                Ok(Growing { growth: Some(Growth { failure: Some(why), .. }), .. }) if task == Task::GoOn => {
                    reasons.push(format!("{name}: {why}; its log says more"));
                }
                Ok(Growing { growth: None, .. }) if self.is_member(*node) => reasons.push(format!(
                    "{name}: its replica is in sync by the committed state and does not run; see `blkrepl status`"
                )),
                Err(why) if self.is_member(*node) => reasons.push(format!(
                    "{why}, and it is in sync: wait until it answers, or is taken out of the in-sync set"
                )),
                _ => {}
            }
        }
        if reasons.is_empty() {
            return Ok(());
        }
        Err(format!("{}. Volume {} keeps its size", reasons.join("; "), self.record.name))
    }

    fn growths(&self) -> impl Iterator<Item = (NodeId, &Growing, &Growth)> {
        let running = |(node, answer): (&NodeId, _)| {
            let growing: &Growing = Result::as_ref(answer).ok()?;
            Some((*node, growing, growing.growth.as_ref()?))
        };
        self.answers.iter().filter_map(running)
    }

    /// Who is still getting ready, and how far; `None`: nobody.
    fn left(&self, size: u64) -> Option<String> {
        let comes = |growing: &Growing| growing.obstacle.is_none();
        let left = self.growths().filter(|(_, growing, growth)| growth.ready < size && comes(growing));
        let left: Vec<String> = left
            .map(|(node, _, g)| format!("{} has {} of {}", self.names[&node], bytes(g.done), bytes(g.total)))
            .collect();
        (!left.is_empty()).then(|| left.join(", "))
    }

    fn prepared(&self) -> Vec<Prepared> {
        self.growths().map(|(_, growing, g)| Prepared { member: growing.member, size: g.ready }).collect()
    }

    /// What the operator should know. Begins with a full stop, if there is anything.
    fn remarks(&self) -> String {
        let mut text = String::new();
        for (node, answer) in &self.answers {
            let name = &self.names[node];
            match answer {
                Ok(Growing { obstacle: Some(Obstacle::State(why)), .. }) => {
                    text += &format!(". {name}: {why}; its replica grows once that is mended");
                }
                Ok(Growing { growth: None, .. }) => {
                    text += &format!(". The replica on {name} does not run; it grows when it does");
                }
                Ok(Growing { warning: Some(warning), .. }) => text += &format!(". {name}: {warning}"),
                Err(why) => text += &format!(". {why}; it grows when it is back, if its disk has the room"),
                Ok(_) => {}
            }
        }
        text
    }
}

/// Looks whether the replica here can hold a larger volume, and has it get ready.
pub(super) async fn grow(
    node: &Arc<Node>,
    volume: VolumeId,
    size: u64,
    task: Task,
) -> Result<Growing, String> {
    let state = node.state();
    let record =
        state.volumes.get(&volume).ok_or_else(|| format!("{} knows no such volume", node.config.name))?;
    let to = record.geometry.of_size(size).map_err(|error| error.to_string())?;
    let me = node.config.id;
    let others = record.replicas.iter().filter(|replica| replica.node != me);
    let others: Vec<_> = others.map(|replica| (replica.slot, Epoch(0))).collect();
    let (place, neighbours) = (node.place(record), node.neighbours(record.home()));
    let looking = task::spawn_blocking(move || look(&place, &to, &others, &neighbours, task));
    let looked = looking.await.map_err(|error| format!("looking at its disk panicked: {error}"))?;
    let handle = node.handle(volume).filter(|handle| !handle.is_stopped());
    let mut growing = Growing { member: node.me(), obstacle: None, warning: None, growth: None };
    match looked {
        Ok(warning) => growing.warning = warning,
        Err(obstacle) => growing.obstacle = Some(obstacle),
    }
    let Some(handle) = handle else { return Ok(growing) };
    let begins = match task {
        Task::Look => false,
        Task::Begin | Task::GiveUp => true,
        // Its process may have been restarted since it began.
        Task::GoOn => handle.status().growth.failure.is_none(),
    };
    let needed = task == Task::GiveUp || handle.status().growth.ready < size;
    if begins && growing.obstacle.is_none() && needed {
        let (reply, begun) = tokio::sync::oneshot::channel();
        handle.begin_grow(size, move |result| {
            // Nobody waits any more if the call timed out.
            let _late = reply.send(result);
        });
        let begun = begun.await.unwrap_or_else(|_| Err("its thread has ended".into()));
        growing.obstacle = begun.err().map(Obstacle::State);
    }
    growing.growth = Some(handle.status().growth.clone());
    Ok(growing)
}

/// What there is to say of a disk on which a replica is to grow.
///
/// # Errors
/// What is in the way.
fn look(
    place: &Place,
    to: &Geometry,
    others: &[(ReplicaSlot, Epoch)],
    neighbours: &[Neighbour],
    task: Task,
) -> Result<Option<String>, Obstacle> {
    let state = |error: &dyn std::error::Error| Obstacle::State(error.to_string());
    let paths = place.paths();
    let superblock = reactor::superblock_of(paths).map_err(|error| state(&error))?;
    if superblock.geometry.size() >= to.size() {
        return Ok(None);
    }
    let (from, layout) = (superblock.layout(), superblock.layout().grown(to));
    let metadata = MetaGrowth::new(superblock.volume, from, layout, others).byte_len();
    // Once it has begun, the room for what is written is taken. What an earlier try has written counts as well.
    if task != Task::GoOn {
        let has = std::fs::metadata(&paths.meta).map_or(0, |found| found.blocks() * 512);
        let areas = others.iter().map(|(slot, _)| Area::Dirty(*slot)).chain([Area::Intent]);
        let used: u64 = areas.map(|area| from.area(area).byte_len()).sum();
        let left = metadata.saturating_sub(has.saturating_sub(used + SUPERBLOCKS_END));
        check_free(&paths.meta, left + target::ROOM_MIN).map_err(Obstacle::Room)?;
    }
    let data = reactor::data_path_now(&paths.data, &superblock, &target::places(neighbours))
        .map_err(|error| state(&error))?;
    if files::is_block_device(&data) {
        check_device(&data, to.size()).map_err(Obstacle::Room)?;
        let size = superblock.geometry.size();
        return Ok(drbd::is_outgrown(place.drbd(), superblock.volume, size, to.size()).then(|| {
            format!(
                "the volume takes the place of DRBD's metadata on {}; a way back to DRBD needs a `meta-disk` \
                 elsewhere, or a copy",
                data.display()
            )
        }));
    }
    check_free(&data, target::ROOM_MIN).map_err(Obstacle::Room)?;
    let (dir, free) = target::room(&data).map_err(Obstacle::State)?;
    let taken = std::fs::metadata(&data).map_or(0, |found| found.blocks() * 512);
    let may_need = to.size().saturating_sub(taken);
    Ok((free < may_need).then(|| {
        format!(
            "{} has {} free, and the volume may come to need {} more. Make sure that there is space in time",
            dir.display(),
            bytes(free),
            bytes(may_need)
        )
    }))
}

fn check_free(file: &Path, needed: u64) -> Result<(), String> {
    let (dir, free) = target::room(file)?;
    if free >= needed {
        return Ok(());
    }
    let (file, dir) = (file.display(), dir.display());
    Err(format!(
        "{file} has to grow, and {dir} has {} free, not {}; free some space",
        bytes(free),
        bytes(needed)
    ))
}

fn check_device(device: &Path, needed: u64) -> Result<(), String> {
    let shown = device.display();
    let found = File::open(device).and_then(|mut file| file.seek(SeekFrom::End(0)));
    let found = found.map_err(|error| format!("{shown} cannot be measured: {error}"))?;
    if found >= needed {
        return Ok(());
    }
    Err(format!(
        "{shown} has {found} bytes, and the volume needs {needed}; enlarge it first (a logical volume with `lvextend`)"
    ))
}

#[cfg(test)]
mod tests {
    use blkrepl_engine::types::Incarnation;

    use super::*;
    use crate::node::status::tests::record;

    /// Both replicas are in sync.
    fn answers(
        record: &VolumeRecord,
        one: Result<Growing, String>,
        two: Result<Growing, String>,
    ) -> Answers<'_> {
        let names = [(NodeId(1), "n1".into()), (NodeId(2), "n2".into())].into();
        Answers { record, names, answers: [(NodeId(1), one), (NodeId(2), two)].into() }
    }

    fn growing(ready: u64) -> Growing {
        let member = Member { node: NodeId(1), incarnation: Incarnation { boot: 1, nonce: 1 } };
        let growth = Growth { size: 5, ready, done: 2048, total: 4096, failure: None };
        Growing { member, obstacle: None, warning: None, growth: Some(growth) }
    }

    #[test]
    fn every_member_has_to_have_the_room_and_all_reasons_are_named() {
        let record = record();
        let refused =
            Growing { obstacle: Some(Obstacle::Room("/dev/sdb is too small".into())), ..growing(5) };
        let why =
            answers(&record, Ok(refused), Err("n2 cannot be reached".into())).judge(Task::Look).unwrap_err();
        assert!(why.contains("n1: /dev/sdb is too small; n2 cannot be reached, and it is in sync"), "{why}");
        assert!(why.ends_with("Volume vol0 keeps its size"), "{why}");
        let stands_still = Growing { growth: None, ..growing(5) };
        assert!(answers(&record, Ok(growing(5)), Ok(stands_still)).judge(Task::Look).is_err());
    }

    #[test]
    fn a_failure_counts_against_the_try_that_it_ended() {
        let record = record();
        let failed = || {
            let mut growing = growing(5);
            growing.growth.as_mut().unwrap().failure = Some("no space left".into());
            growing
        };
        let judged = |task| answers(&record, Ok(growing(9)), Ok(failed())).judge(task);
        assert_eq!([judged(Task::Look), judged(Task::Begin)], [Ok(()), Ok(())]);
        assert!(judged(Task::GoOn).unwrap_err().contains("n2: no space left"));
    }

    #[test]
    fn one_that_is_away_grows_later() {
        let mut record = record();
        record.in_sync.retain(|member| member.node == NodeId(1));
        let asked = answers(&record, Ok(growing(9)), Err("n2 did not answer".into()));
        assert_eq!((asked.judge(Task::GoOn), asked.left(9)), (Ok(()), None));
        assert_eq!(asked.prepared().iter().map(|p| p.size).collect::<Vec<_>>(), [9]);
        let broken = |obstacle| Growing { obstacle: Some(obstacle), ..growing(5) };
        let failed = broken(Obstacle::State("its disk is gone".into()));
        let asked_failed = answers(&record, Ok(growing(9)), Ok(failed));
        assert_eq!((asked_failed.judge(Task::Begin), asked_failed.left(9)), (Ok(()), None));
        assert!(asked_failed.remarks().contains("n2: its disk is gone; its replica grows once"));
        let small = broken(Obstacle::Room("/dev/sdb is too small".into()));
        assert!(answers(&record, Ok(growing(9)), Ok(small)).judge(Task::Look).is_err());
        assert_eq!(
            asked.remarks(),
            ". n2 did not answer; it grows when it is back, if its disk has the room"
        );
    }

    #[test]
    fn who_is_not_ready_is_named_with_what_is_done() {
        let record = record();
        let asked = answers(&record, Ok(growing(9)), Ok(growing(8)));
        assert_eq!(asked.left(9).as_deref(), Some("n2 has 2 KiB of 4 KiB"));
    }

    #[test]
    fn a_disk_that_is_too_small_is_told_with_both_sizes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4096).unwrap();
        assert_eq!(check_device(file.path(), 4096), Ok(()));
        let why = check_device(file.path(), 8192).unwrap_err();
        assert!(why.contains("has 4096 bytes") && why.contains("needs 8192"), "{why}");
        assert!(check_free(file.path(), u64::MAX).unwrap_err().contains("free some space"));
    }
}
