//! `volume verify`: the requests, and what nodes ask each other for them (docs/verify.md).
//!
//! Only the primary changes a volume's record, and only after it has asked the other replicas' nodes for a newer one.
//! `drive` does the work.

pub mod drive;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::{ClusterState, VolumeRecord};
use blkrepl_engine::types::{NodeId, VolumeId};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinSet;

use super::{NodeAnswer, NodeCall, call, find, find_node, move_to};
use crate::admin::events::NewEvent;
use crate::admin::verify::{Run, RunState, VerifyView, Wanted};
use crate::admin::{Refusal, RefusalKind};
use crate::node::daemon::Node;
use crate::node::status::node_name;
use crate::node::verify::allocation::Allocation;
use crate::node::verify::record::{Record, Shape, next_run};
use crate::notify::message::now;
use crate::process::task;

/// How long a node may take to give or take a record, or to look for holes.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request waits for the blocks that are being verified.
const TURN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the primary may take for a request.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(28);

/// What one node asks another about a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Question {
    /// Of the primary: begin a run, or go on with one.
    Begin(Wanted),
    /// Of the primary: stop the run.
    Stop,
    /// Which record do you have?
    Show,
    /// Keep this record, or answer with your newer one.
    Keep(Box<Record>),
    /// Where does your copy hold data, from this block on?
    Allocation(u64),
}

/// Answer to a [`Question`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// To all others.
    Record(Option<Box<Record>>),
    /// To [`Question::Allocation`].
    Allocation(Allocation),
}

impl Answer {
    fn record(self) -> Option<Record> {
        match self {
            Self::Record(record) => record.map(|record| *record),
            Self::Allocation(_) => None,
        }
    }
}

/// Begins a run or goes on with one, and does not wait for it.
pub(super) async fn begin(node: &Arc<Node>, wanted: Wanted) -> Result<VerifyView, Refusal> {
    let (state, name) = (node.state(), wanted.volume.clone());
    let volume = find(&state, &name)?;
    let mut primary = primary_of(volume)?;
    check_in_sync(&state, volume).map_err(|refusal| {
        refusal.reworded(|why| {
            format!(
                "{name} cannot be verified: {why}. Wait until `blkrepl status` shows every replica in-sync"
            )
        })
    })?;
    if wanted.repair {
        check_repairable(node, volume).await?;
    }
    if let Some(from) = &wanted.from {
        if !wanted.repair {
            return Err(RefusalKind::Invalid.with("--from names the right copy for --repair; add that"));
        }
        primary = find_node(&state, from)?;
        // What the new primary would refuse moves nothing.
        ask(node, primary, volume.id, Question::Show).await?;
        next_run(show(node, &name).await?.run.as_ref(), &wanted, from, shape(volume), now())?;
        move_to(node, &name, from).await?;
    }
    ask_primary(node, volume, primary, Question::Begin(wanted)).await
}

/// Stops a run once the blocks under way are done.
pub(super) async fn stop(node: &Arc<Node>, name: &str) -> Result<VerifyView, Refusal> {
    let state = node.state();
    let volume = find(&state, name)?;
    ask_primary(node, volume, primary_of(volume)?, Question::Stop).await
}

/// The newest run that a replica's node knows of.
pub(super) async fn show(node: &Arc<Node>, name: &str) -> Result<VerifyView, Refusal> {
    let state = node.state();
    let volume = find(&state, name)?;
    let answers = ask_replicas(node, volume, &Question::Show).await;
    if answers.values().all(Result::is_err) {
        let refusals: Vec<Refusal> = answers.into_values().filter_map(Result::err).collect();
        return Err(Refusal::of_all(&refusals).unwrap_or_else(|| "the volume has no replica".into()));
    }
    let is_primary = |id: NodeId| volume.primary.is_some_and(|primary| primary.node == id);
    let records =
        answers.into_iter().filter_map(|(id, answer)| Some((answer.ok()?.record()?, is_primary(id))));
    let newest = records.max_by_key(|(record, is_primarys)| (record.version, *is_primarys));
    let newest = newest.map(|(mut record, is_primarys)| {
        if record.run.state == RunState::Running && !is_primarys {
            record.run.note = Some("it waits for a primary to go on with it".into());
        }
        record
    });
    Ok(view(volume, newest))
}

fn view(volume: &VolumeRecord, record: Option<Record>) -> VerifyView {
    let version = record.as_ref().map(|record| record.version).unwrap_or_default();
    VerifyView { volume: volume.name.clone(), version, run: record.map(|record| record.run) }
}

fn shape(volume: &VolumeRecord) -> Shape {
    Shape { size: volume.geometry.size(), replicas: volume.replicas.len() }
}

fn primary_of(volume: &VolumeRecord) -> Result<NodeId, Refusal> {
    let name = &volume.name;
    let none =
        || format!("volume {name} has no primary (demoted): use `blkrepl promote {name}` on a node").into();
    volume.primary.map(|primary| primary.node).ok_or_else(none)
}

fn check_in_sync(state: &ClusterState, volume: &VolumeRecord) -> Result<(), Refusal> {
    let mut nodes = volume.replicas.iter().map(|replica| replica.node);
    match nodes.find(|id| !volume.member(*id).is_some_and(|member| state.is_newest(member))) {
        Some(id) => Err(RefusalKind::NotInSync.with(format!("{} is not in sync", node_name(state, id)))),
        None => Ok(()),
    }
}

/// An earlier release takes a repair for a write, and a failover would then carry its flaws to the good copy.
async fn check_repairable(node: &Arc<Node>, volume: &VolumeRecord) -> Result<(), Refusal> {
    let mut answers = ask_replicas(node, volume, &Question::Show).await.into_values();
    answers
        .try_for_each(|answer| answer.map(drop))
        .map_err(|refusal| refusal.reworded(|why| format!("{} cannot be repaired: {why}", volume.name)))
}

async fn ask(node: &Arc<Node>, to: NodeId, volume: VolumeId, question: Question) -> Result<Answer, Refusal> {
    let is_request = matches!(question, Question::Begin(_) | Question::Stop);
    let limit = if is_request { PRIMARY_TIMEOUT } else { RECORD_TIMEOUT };
    let name = || node_name(&node.state(), to);
    let answer = call(node, to, NodeCall::Verify(volume, question), limit).await;
    match answer.map_err(|refusal| refusal.reworded(|why| format!("{why}; see `blkrepl status`")))? {
        NodeAnswer::Verify(answer) => answer,
        // Only a node that does not know the call refuses it as a whole.
        NodeAnswer::Refused(_) => Err(RefusalKind::Unsupported
            .with(format!("the release on {} cannot verify; install this one there", name()))),
        other => Err(format!("unexpected answer {other:?} from {}", name()).into()),
    }
}

async fn ask_primary(
    node: &Arc<Node>,
    volume: &VolumeRecord,
    primary: NodeId,
    question: Question,
) -> Result<VerifyView, Refusal> {
    Ok(view(volume, ask(node, primary, volume.id, question).await?.record()))
}

/// Asks the nodes of all replicas at once.
async fn ask_replicas(
    node: &Arc<Node>,
    volume: &VolumeRecord,
    question: &Question,
) -> BTreeMap<NodeId, Result<Answer, Refusal>> {
    let mut asked = JoinSet::new();
    for replica in &volume.replicas {
        spawn_question(&mut asked, Arc::clone(node), replica.node, volume.id, question.clone());
    }
    asked.join_all().await.into_iter().collect()
}

/// No async function: the answer to a question may ask others.
fn spawn_question(
    asked: &mut JoinSet<(NodeId, Result<Answer, Refusal>)>,
    node: Arc<Node>,
    to: NodeId,
    volume: VolumeId,
    question: Question,
) {
    asked.spawn(async move { (to, ask(&node, to, volume, question).await) });
}

/// Answers another node, or this one.
pub(super) async fn answer(node: &Arc<Node>, id: VolumeId, question: Question) -> Result<Answer, Refusal> {
    let (state, records) = (node.state(), &node.verifications);
    let volume = replica_here(node, &state, id)?;
    match question {
        Question::Begin(wanted) => begin_here(node, id, &wanted).await?,
        Question::Stop => stop_here(node, id).await?,
        Question::Show => {}
        Question::Keep(record) => {
            let version = record.version;
            keep(node, id, Some(*record)).await;
            return Ok(Answer::Record(records.get(id).filter(|own| own.version > version).map(Box::new)));
        }
        Question::Allocation(from) => {
            let (path, geometry) = (node.place(volume).paths().data.clone(), volume.geometry);
            let found = task::spawn_blocking(move || Allocation::of(&path, geometry, from)).await;
            return Ok(Answer::Allocation(found.map_err(|error| error.to_string())?));
        }
    }
    Ok(Answer::Record(records.get(id).map(Box::new)))
}

fn replica_here<'a>(node: &Node, state: &'a ClusterState, id: VolumeId) -> Result<&'a VolumeRecord, Refusal> {
    let volume = state.volumes.get(&id).filter(|volume| volume.replica(node.config.id).is_some());
    volume.ok_or_else(|| format!("{} holds no replica of the volume", node.config.name).into())
}

/// Waits until nobody else changes the record, and gives the volume as it is then.
async fn take_turn(node: &Node, id: VolumeId) -> Result<(OwnedMutexGuard<()>, VolumeRecord), Refusal> {
    let turn = tokio::time::timeout(TURN_TIMEOUT, node.verifications.turn(id).lock_owned()).await;
    let turn = turn.map_err(|_| "a disk does not answer the verification under way; see `blkrepl status`")?;
    let is_primary = |volume: &VolumeRecord| volume.primary == Some(node.me());
    // The node that asks may have heard of a move sooner.
    super::wait_for(node, id, RECORD_TIMEOUT, is_primary).await;
    let volume = node.state().volumes.get(&id).filter(|volume| is_primary(volume)).cloned();
    let volume = volume.ok_or_else(|| format!("{} is not primary any more; try again", node.config.name))?;
    Ok((turn, volume))
}

async fn begin_here(node: &Arc<Node>, id: VolumeId, wanted: &Wanted) -> Result<(), Refusal> {
    let (_turn, volume) = take_turn(node, id).await?;
    catch_up(node, &volume).await?;
    let before = node.verifications.get(id);
    let earlier = before.as_ref().map(|record| &record.run);
    if let Some(run) = next_run(earlier, wanted, &node.config.name, shape(&volume), now())? {
        change(node, &volume, before.as_ref(), run);
        publish(node, &volume).await;
    }
    Ok(())
}

async fn stop_here(node: &Arc<Node>, id: VolumeId) -> Result<(), Refusal> {
    let (_turn, volume) = take_turn(node, id).await?;
    // A run can be stopped while it waits for a node.
    let _away = catch_up(node, &volume).await;
    if let Some(record) = node.verifications.get(id).filter(|record| record.run.state == RunState::Running) {
        let run = Run { state: RunState::Stopped, note: None, updated: now(), ..record.run.clone() };
        change(node, &volume, Some(&record), run);
        publish(node, &volume).await;
    }
    Ok(())
}

/// Keeps another node's record if it is newer.
async fn keep(node: &Node, id: VolumeId, record: Option<Record>) {
    if record.is_some_and(|record| record.volume == id && node.verifications.take(record)) {
        node.verifications.save(id).await;
    }
}

/// Gets the newest record. Fails if a node that may have it does not answer.
async fn catch_up(node: &Arc<Node>, volume: &VolumeRecord) -> Result<(), Refusal> {
    let mut result = Ok(());
    for answer in ask_replicas(node, volume, &Question::Show).await.into_values() {
        match answer {
            Ok(answer) => keep(node, volume.id, answer.record()).await,
            Err(refusal) if refusal.kind == RefusalKind::Unsupported => {}
            Err(refusal) => result = Err(refusal),
        }
    }
    result
}

/// Changes the record in memory, as the primary, unless a later primary has done so. The end of a run is an event.
fn change(node: &Node, volume: &VolumeRecord, before: Option<&Record>, run: Run) {
    let (name, found) = (&volume.name, run.found);
    let event = match run.state {
        RunState::Running => None,
        _ if found.remains() => Some(NewEvent::new(
            "copies_differ",
            format!(
                "the copies of {name} are not right ({}); see `blkrepl volume verify {name} --status`",
                run.line()
            ),
        )),
        RunState::Stopped => Some(NewEvent::new("verify_stopped", run.line())),
        RunState::Finished => Some(NewEvent::new("verified", run.line())),
    };
    if node.verifications.take(Record::after(before, volume.id, volume.reign.0, run))
        && let Some(event) = event
    {
        let data = json!(found).as_object().cloned().unwrap_or_default();
        node.events.record(Some(name), NewEvent { data, ..event });
    }
}

/// Saves the record here, and on the other replicas' nodes as far as they answer.
async fn publish(node: &Arc<Node>, volume: &VolumeRecord) {
    node.verifications.save(volume.id).await;
    if let Some(record) = node.verifications.get(volume.id) {
        ask_replicas(node, volume, &Question::Keep(Box::new(record))).await;
    }
}
