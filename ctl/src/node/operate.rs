//! What operators ask for, carried out: promote, demote, move, volume create, status.
//!
//! The node whose admin socket was asked carries the request out. Where an action must start on another
//! node (a move starts at the primary; a new volume's first files are made where it starts), it calls that
//! node over the control plane with a [`NodeCall`]. Every check here only gives a better answer sooner: the
//! control plane and the core check again and have the last word.

mod adopt;
mod again;
mod clients;
mod create;
mod doctor;
mod gather;
mod giving_up;
mod joining;
mod log;
mod nodes;
mod release;
mod rename;
mod replicas;
mod resize;
mod rotate;
mod security;
mod services;
mod settings;
mod stored;
pub mod verify;
mod ways;
mod why;

use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_engine::control::security::SecurityOp;
use blkrepl_engine::control::service::ServiceOp;
use blkrepl_engine::control::{
    Applied, ClusterOp, ClusterState, Level, NodeAddrs, Sent, StoreId, SubmitError, VolumeRecord, only_votes,
};
use blkrepl_engine::types::{LineageId, LogIndex, Member, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::admin::events::NewEvent;

use crate::admin::security::ClientView;
use crate::admin::server::{AdminApi, ReplyFuture, to_reply};
use crate::admin::{Done, Refusal, RefusalBody, RefusalKind, Reply, Request, SharingWord};
use crate::node::daemon::{Node, Opening};
use crate::node::notices::requests as notify;
use crate::node::status::{OwnReplicas, node_name};
use crate::node::target::Findings;
use crate::notify::view::channels;
use crate::process::random::random_id;
use crate::process::size;
pub use create::NewVolume;
pub use joining::{Newcomer, admission, admit, admitted};
pub use resize::{Growing, Task as GrowTask};

use again::while_overtaken;
pub use gather::status;
use gather::{no_quorum, patient_status};
use giving_up::Terms;
use replicas::Placing;
use ways::Way;

/// How long another node may take to say how its replicas are.
const STATUS_CALL_TIMEOUT: Duration = Duration::from_millis(400);
/// How long another node may take for its part of a change.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a change of primary may take until it shows.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Of a replica that has not failed, and does not run.
const NOT_OPEN: &str = "is not open yet; try again once `blkrepl status` shows a Raft leader";

/// What one node asks of another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NodeCall {
    /// How are your replicas? Answer: [`NodeAnswer::Replicas`].
    Replicas,
    /// The same of another node, which the caller does not reach.
    ReplicasOf(NodeId),
    /// How do you stand? Answer: [`NodeAnswer::Standing`]; a node of an earlier release refuses.
    Standing,
    /// For `doctor`; the same.
    Doctor(doctor::Question),
    /// Hand the primary role of a volume to a node.
    Move {
        /// The volume.
        volume: VolumeId,
        /// To whom.
        to: NodeId,
    },
    /// Give the primary role up.
    Demote {
        /// The volume.
        volume: VolumeId,
    },
    /// Look at the place where your replica of a new volume would be, and change nothing. Answer:
    /// [`NodeAnswer::Found`]; a node of the first release refuses, since it does not know the call.
    Examine {
        /// The volume.
        new: Box<NewVolume>,
        /// Its operator gives up what is there.
        overwrite: bool,
    },
    /// About a file or disk that is to be a replica as it is; a node of an earlier release refuses.
    Adopt(adopt::Question),
    /// About a replica that goes back to DRBD; the same.
    Release(release::Question),
    /// Make the files of a volume that is about to be created with you as its first member.
    Prepare(Box<NewVolume>),
    /// The volume was not created: remove the files again.
    Discard(Box<NewVolume>),
    /// Which client hosts may write to a volume that you serve? Answer: [`NodeAnswer::Writers`].
    Writers {
        /// The volume.
        volume: VolumeId,
    },
    /// Close the connections of a client host to a volume that you serve, though it is not attached.
    Dismiss {
        /// The volume.
        volume: VolumeId,
        /// The client host.
        client: String,
    },
    /// Let me into the cluster: from a node that has a token.
    Admit {
        /// The id that the token gives it.
        node: NodeId,
        /// The token's secret.
        secret: u128,
        /// Identity of its Raft state.
        store: StoreId,
        /// Where it is reached.
        addrs: NodeAddrs,
    },
    /// Take a replica out of a volume that you serve.
    Drop {
        /// The volume.
        volume: VolumeId,
        /// The node that holds it.
        node: NodeId,
    },
    /// Look whether your replica can hold a larger volume. Answer: [`NodeAnswer::Growing`].
    Grow {
        /// The volume.
        volume: VolumeId,
        /// Its new size in bytes.
        size: u64,
        /// What to do about it.
        task: GrowTask,
    },
    /// About the verification of a volume; a node of an earlier release refuses.
    Verify(VolumeId, verify::Question),
    /// Where is your replica, and when was it written? Answer: [`NodeAnswer::Stored`]; an earlier release refuses.
    Stored(VolumeId),
    /// Which keys do you have? Make your own if you lack it. Answer: [`NodeAnswer::Keys`].
    Keys,
    /// Get the authority that cluster state names.
    Enrol {
        /// A node that has it.
        from: NodeId,
        /// From this log index on cluster state names it.
        index: LogIndex,
    },
}

impl NodeCall {
    /// It changes nothing, and costs little.
    fn only_looks(&self) -> bool {
        matches!(self, Self::Replicas | Self::ReplicasOf(_) | Self::Standing)
    }
}

/// Answer to a [`NodeCall`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NodeAnswer {
    /// Done, or begun.
    Ok,
    /// The replicas.
    Replicas(OwnReplicas),
    /// Its run, lease and replicas.
    Standing(Box<why::Standing>),
    /// To [`NodeCall::Doctor`].
    Doctor(doctor::Answer),
    /// What is there.
    Found(Findings),
    /// To [`NodeCall::Adopt`].
    Adopted(adopt::Answer),
    /// To [`NodeCall::Release`].
    Released(release::Answer),
    /// Files are made; this incarnation is the first member.
    Prepared(Member),
    /// The client hosts.
    Writers(Vec<String>),
    /// You are in the cluster, and what your operator should know.
    Admitted(String),
    /// How far the replica is with growing.
    Growing(Box<Growing>),
    /// To [`NodeCall::Verify`].
    Verify(Result<verify::Answer, Refusal>),
    /// To [`NodeCall::Stored`].
    Stored(stored::Stored),
    /// Their fingerprints.
    Keys(security::Keys),
    /// Refused.
    Refused(RefusalBody),
}

fn refused(refusal: impl Into<Refusal>) -> NodeAnswer {
    NodeAnswer::Refused(refusal.into().into())
}

/// Carries out what comes over the admin socket.
pub struct Ops(pub Arc<Node>);

impl AdminApi for Ops {
    fn handle(&self, request: Request) -> ReplyFuture {
        let node = Arc::clone(&self.0);
        Box::pin(async move {
            match request {
                Request::Status {} => to_reply(&status(&node).await),
                Request::PatientStatus { wait_ms } => {
                    to_reply(&patient_status(&node, Duration::from_millis(wait_ms)).await)
                }
                Request::Services {} => reply(services::list(&node).await),
                Request::Why { volume, node: only } => reply(why::why(&node, &volume, only.as_deref()).await),
                Request::NotifyShow {} => to_reply(&channels(&node.state())),
                Request::Events { .. } => Refusal::from("events are answered by the admin server").into(),
                Request::Log { levels, for_s } => reply(log::levels(levels.as_deref(), for_s)),
                Request::Clients {} => to_reply(&ClientView::all(&node.state())),
                Request::Tokens {} => to_reply(&joining::tokens(&node.state())),
                _ if node.trust.only_votes(node.config.id) => {
                    RefusalKind::Denied.with(only_votes(&node.state(), node.config.id)).into()
                }
                request => act(node, request).await,
            }
        })
    }
}

/// Carries out what a node that only votes may not.
async fn act(node: Arc<Node>, request: Request) -> Reply {
    let with_services = |done| services::remark(&node.state(), done);
    let result = match request {
        Request::Doctor {} => return to_reply(&doctor::survey(&node).await),
        Request::Service { name, action } => services::change(&node, &name, action).await,
        Request::NotifySet { settings } => notify::set(&node, settings).await,
        Request::NotifyOff {} => notify::off(&node).await,
        Request::NotifyTest {} => notify::test(&node).await,
        Request::VolumeCreate { volume, size, replicas, durability, sharing, overwrite } => {
            let (name, replicas, overwrite) = (&volume, &replicas, &overwrite);
            let wanted = create::Wanted { name, size, replicas, durability, overwrite };
            let created = create::create(&node, wanted).await;
            and_share(&node, &volume, created, sharing).await
        }
        Request::VolumeAdopt(wanted) => {
            let (name, sharing) = (wanted.volume.clone(), wanted.sharing);
            and_share(&node, &name, adopt::create(&node, &wanted).await, sharing).await
        }
        Request::VolumeRelease { volume, to_drbd } => release::release(&node, &volume, to_drbd).await,
        Request::VolumeSet { volume, change, sharing, allow } => {
            let set = || settings::set(&node, &volume, change, sharing, allow.clone());
            while_overtaken(&node, &volume, set).await
        }
        Request::Secure {} => security::secure(&node).await,
        Request::CheckLocalUsers {} => security::check_local_users(&node).await,
        Request::Rotate { force } => rotate::rotate(&node, force).await,
        Request::ClientAdd(new) => return reply(security::add_client(&node, new).await),
        Request::ClientRemove { client } => security::remove_client(&node, client).await,
        Request::VolumeResize { volume, size } => resize::resize(&node, &volume, size).await,
        Request::Verify(wanted) => return reply(verify::begin(&node, wanted).await),
        Request::VerifyStop { volume } => return reply(verify::stop(&node, &volume).await),
        Request::VerifyShow { volume } => return reply(verify::show(&node, &volume).await),
        Request::VolumeRename { volume, to } => rename::rename(&node, &volume, &to).await,
        Request::VolumeRecreate { volume, discard_data, compare, discard_differing } => {
            replicas::recreate(&node, &volume, discard_data, compare, discard_differing).await
        }
        Request::Promote { volume, force, discard_inconsistent } => {
            promote(&node, &volume, force, discard_inconsistent).await.map(with_services)
        }
        Request::Demote { volume } => demote(&node, &volume).await.map(with_services),
        Request::Move { volume, to } => move_to(&node, &volume, &to).await.map(with_services),
        Request::Detach { volume, client } => clients::detach(&node, &volume, &client).await,
        Request::SetLease { ms } => set_lease(&node, ms).await,
        Request::NodeAdd { node: name, witness, vote_only, valid_s } => {
            return reply(joining::add(&node, &name, witness, vote_only, valid_s).await);
        }
        Request::NodeRejoin { node: name, valid_s } => {
            return reply(joining::rejoin(&node, &name, valid_s).await);
        }
        Request::TokenRevoke { node: name } => joining::revoke(&node, &name).await,
        Request::NodeRemove { node: name, lost, discard_differing, dry_run } => {
            nodes::remove(&node, &name, Terms { lost, discard_differing, dry_run }).await
        }
        Request::NodeReplace { node: old, by, lost, discard_differing, as_file } => {
            let terms = Terms { lost, discard_differing, dry_run: false };
            nodes::replace(&node, &old, &by, terms, as_file).await
        }
        Request::NodeDrain { node: name } => nodes::drain(&node, &name).await,
        Request::NodeUndrain { node: name } => nodes::undrain(&node, &name).await,
        Request::ReplicaAdd { volume, on, overwrite, as_file, copy_differing } => {
            let placing = Placing { overwrite, as_file };
            let add = || replicas::add(&node, &volume, &on, placing, copy_differing);
            while_overtaken(&node, &volume, add).await
        }
        Request::ReplicaRemove { volume, on, discard_differing, dry_run } => {
            replicas::remove(&node, &volume, &on, Terms { lost: false, discard_differing, dry_run }).await
        }
        Request::VolumeDelete { volume, lost, dry_run } => {
            while_overtaken(&node, &volume, || replicas::delete(&node, &volume, lost, dry_run)).await
        }
        Request::Status {}
        | Request::PatientStatus { .. }
        | Request::Services {}
        | Request::Why { .. }
        | Request::NotifyShow {}
        | Request::Events { .. }
        | Request::Log { .. }
        | Request::Clients {}
        | Request::Tokens {} => unreachable!("every node answers these"),
    };
    reply(result)
}

fn reply(result: Result<impl Serialize, Refusal>) -> Reply {
    result.map_or_else(Reply::from, |value| to_reply(&value))
}

/// After a creation, the volume is opened to several client hosts if that is asked for.
async fn and_share(
    node: &Arc<Node>,
    volume: &str,
    created: Result<Done, Refusal>,
    sharing: SharingWord,
) -> Result<Done, Refusal> {
    let created = created?;
    if sharing == SharingWord::Exclusive {
        return Ok(created);
    }
    let shared = clients::share(node, volume, sharing).await;
    let but = |why| format!("{}. Its sharing was not changed: {why}", created.text);
    let shared = shared.map_err(|refusal| refusal.reworded(but))?;
    Ok(Done { text: format!("{}; {}", created.text, shared.text), ..shared })
}

/// Answers another node.
pub async fn answer(node: Arc<Node>, from: NodeId, call: Vec<u8>) -> Vec<u8> {
    let answer = match serde_json::from_slice::<NodeCall>(&call) {
        Ok(call) if node.trust.only_votes(from) && !call.only_looks() => {
            refused(RefusalKind::Denied.with(only_votes(&node.state(), from)))
        }
        Ok(call) => carry_out(&node, call).await,
        Err(error) => refused(RefusalKind::Unsupported.with(format!(
            "{} does not understand the call ({error}); run one version of blkrepl on all nodes",
            node.config.name
        ))),
    };
    let answer = match answer {
        NodeAnswer::Refused(refusal) if node.state().level == Level::FIRST => {
            NodeAnswer::Refused(refusal.without_kind())
        }
        answer => answer,
    };
    serde_json::to_vec(&answer).unwrap_or_default()
}

async fn carry_out(node: &Arc<Node>, call: NodeCall) -> NodeAnswer {
    match call {
        NodeCall::Replicas => NodeAnswer::Replicas(node.own_replicas()),
        NodeCall::ReplicasOf(of) => {
            let answer = self::call(node, of, NodeCall::Replicas, STATUS_CALL_TIMEOUT).await;
            answer.unwrap_or_else(refused)
        }
        NodeCall::Standing => NodeAnswer::Standing(Box::new(why::Standing::of(node))),
        NodeCall::Doctor(question) => NodeAnswer::Doctor(doctor::answer(node, question).await),
        NodeCall::Move { volume, to } => begin(node, volume, Begin::Move(to)).await,
        NodeCall::Demote { volume } => begin(node, volume, Begin::Demotion).await,
        NodeCall::Examine { new, overwrite } => {
            NodeAnswer::Found(create::examine(node, *new, overwrite).await)
        }
        NodeCall::Adopt(question) => NodeAnswer::Adopted(adopt::answer(node, question).await),
        NodeCall::Release(question) => NodeAnswer::Released(release::answer(node, question).await),
        NodeCall::Prepare(new) => {
            create::prepare(node, *new).await.map_or_else(refused, NodeAnswer::Prepared)
        }
        NodeCall::Discard(new) => {
            let removed = create::discard(node, *new).await;
            removed.map_or_else(refused, |()| NodeAnswer::Ok)
        }
        NodeCall::Admit { node: id, secret, store, addrs } => {
            let admitted = admit(node, Newcomer { id, secret, store, addrs, key: None }).await;
            admitted.map_or_else(refused, NodeAnswer::Admitted)
        }
        NodeCall::Verify(volume, question) => {
            NodeAnswer::Verify(verify::answer(node, volume, question).await)
        }
        NodeCall::Stored(volume) => stored::here(node, volume).await.map_or_else(refused, NodeAnswer::Stored),
        NodeCall::Keys => security::keys(node).await.map_or_else(refused, NodeAnswer::Keys),
        NodeCall::Enrol { from, index } => {
            security::enrol(node, from, index).await.map_or_else(refused, |()| NodeAnswer::Ok)
        }
        NodeCall::Drop { volume, node: from } => begin(node, volume, Begin::Removal(from)).await,
        NodeCall::Writers { volume } => NodeAnswer::Writers(node.attachments.writers(volume)),
        NodeCall::Grow { volume, size, task } => {
            let growing = resize::grow(node, volume, size, task).await;
            growing.map_or_else(refused, |growing| NodeAnswer::Growing(Box::new(growing)))
        }
        NodeCall::Dismiss { volume, client } => {
            if node.attachments.dismiss(node, volume, &client) {
                NodeAnswer::Ok
            } else {
                refused(format!("{client} is not connected to {}", node.config.name))
            }
        }
    }
}

/// What the primary of a volume begins.
enum Begin {
    Move(NodeId),
    Demotion,
    Removal(NodeId),
}

async fn begin(node: &Arc<Node>, volume: VolumeId, what: Begin) -> NodeAnswer {
    let Some(handle) = node.handle(volume) else {
        return refused(format!("the volume does not run on {}", node.config.name));
    };
    let (reply, begun) = tokio::sync::oneshot::channel();
    let reply = move |result| {
        // Nobody waits any more if the call timed out.
        let _late = reply.send(result);
    };
    match what {
        Begin::Move(to) => handle.begin_move(to, reply),
        Begin::Demotion => handle.begin_demote(reply),
        Begin::Removal(from) => handle.begin_removal(from, reply),
    }
    match begun.await {
        Ok(Ok(())) => NodeAnswer::Ok,
        Ok(Err(reason)) => refused(reason),
        Err(_) => refused(format!("the volume's thread on {} has ended", node.config.name)),
    }
}

/// Asks a node (itself without the network).
async fn call(node: &Arc<Node>, to: NodeId, call: NodeCall, limit: Duration) -> Result<NodeAnswer, Refusal> {
    if to == node.config.id {
        return Ok(Box::pin(carry_out(node, call)).await);
    }
    let bytes = serde_json::to_vec(&call).map_err(|e| e.to_string())?;
    let name = node_name(&node.state(), to);
    let unreachable = |text| RefusalKind::Unreachable.with(text);
    let sent = if call.only_looks() { Sent::Repeatably } else { Sent::Once };
    match tokio::time::timeout(limit, node.control.call_within(to, bytes, sent, limit)).await {
        Err(_) => Err(unreachable(format!("{name} did not answer within {} ms", limit.as_millis()))),
        Ok(Err(error)) => Err(unreachable(format!("{name} cannot be reached: {error}"))),
        Ok(Ok(bytes)) => {
            Ok(serde_json::from_slice(&bytes)
                .map_err(|e| format!("cannot read the answer of {name}: {e}"))?)
        }
    }
}

/// Fails if not all nodes know what `level` has brought.
pub(super) fn check_level(state: &ClusterState, level: Level, what: &str) -> Result<(), Refusal> {
    if state.level >= level {
        return Ok(());
    }
    Err(RefusalKind::Unsupported.with(format!(
        "some nodes of this cluster run an earlier release, which cannot {what}. Install this release on every node, \
         and try again (feature level {} of {level})",
        state.level
    )))
}

fn find<'a>(state: &'a ClusterState, name: &str) -> Result<&'a VolumeRecord, Refusal> {
    state.volume_by_name(name).ok_or_else(|| {
        if let Some(renamed) = rename::from(state, name).next() {
            return RefusalKind::NotFound.with(format!("volume {name} is named {} now", renamed.name));
        }
        let mut known: Vec<&str> = state.volumes.values().map(|v| v.name.as_str()).collect();
        known.sort_unstable();
        RefusalKind::NotFound.with(if known.is_empty() {
            format!("no volume is named '{name}'; there are none yet (blkrepl volume create)")
        } else {
            format!("no volume is named '{name}'; there are: {}", known.join(", "))
        })
    })
}

fn find_node(state: &ClusterState, name: &str) -> Result<NodeId, Refusal> {
    state.node_by_name(name).map(|n| n.id).ok_or_else(|| {
        let known: Vec<&str> = state.nodes.values().map(|n| n.name.as_str()).collect();
        RefusalKind::NotFound.with(format!("no node is named '{name}'; there are: {}", known.join(", ")))
    })
}

fn done(node: &Node, volume: VolumeId, text: String) -> Done {
    let state = node.state();
    let record = state.volumes.get(&volume);
    Done {
        volume: record.map(|v| v.name.clone()),
        epoch: record.map(|v| v.epoch.0),
        primary: record.and_then(|v| v.primary).map(|m| node_name(&state, m.node)),
        size: None,
        text,
        again: false,
    }
}

/// Has a command applied. [`RefusalKind::Uncertain`]: nobody knows whether it was, or will be.
pub(super) async fn submit(node: &Node, op: ClusterOp) -> Result<Applied, Refusal> {
    match node.control.submit(op.clone()).await {
        Ok(Applied::Refused(why)) | Err(SubmitError::Refused(why)) => {
            Err(kind_of_refused(&op, &node.state()).with(why))
        }
        Ok(applied) => Ok(applied),
        Err(unknown) => {
            let why = match no_quorum(node).await {
                Some(why) => format!("no answer from a leader in time: {why}"),
                None => format!("{unknown}; a quorum of nodes has to run"),
            };
            Err(RefusalKind::Uncertain.with(why))
        }
    }
}

/// What the cluster's refusal of a command is, where the command and the state leave only one reason.
fn kind_of_refused(op: &ClusterOp, state: &ClusterState) -> RefusalKind {
    let is_attached = |volume: &VolumeId| state.volumes.get(volume).is_some_and(|v| v.attached.is_some());
    match op {
        ClusterOp::CreateVolume { name, .. } if state.volume_by_name(name).is_some() => RefusalKind::Exists,
        ClusterOp::Invite { name, .. } if state.node_by_name(name).is_some() => RefusalKind::Exists,
        ClusterOp::RenameVolume { to, .. } if state.volume_by_name(to).is_some() => RefusalKind::Exists,
        ClusterOp::RenameVolume { volume, .. } if is_attached(volume) => RefusalKind::InUse,
        ClusterOp::Service(ServiceOp::Create { name, .. }) if state.services.by_name.contains_key(name) => {
            RefusalKind::Exists
        }
        ClusterOp::Service(ServiceOp::Delete { .. }) => RefusalKind::InUse,
        ClusterOp::Security(SecurityOp::AddClient { name, replace: false, .. })
            if state.security.as_ref().is_some_and(|all| all.clients.contains_key(name)) =>
        {
            RefusalKind::Exists
        }
        ClusterOp::Evict { .. } => RefusalKind::NotFound,
        ClusterOp::SetLease { .. } => RefusalKind::Invalid,
        _ => RefusalKind::Failed,
    }
}

/// Waits until cluster state as applied here shows what was asked for.
async fn wait_for(
    node: &Node,
    volume: VolumeId,
    limit: Duration,
    mut shown: impl FnMut(&VolumeRecord) -> bool,
) -> bool {
    let mut states = node.control.cluster_state();
    let wait = states.wait_for(|s| s.volumes.get(&volume).is_some_and(&mut shown));
    matches!(tokio::time::timeout(limit, wait).await, Ok(Ok(_)))
}

async fn set_lease(node: &Node, ms: u64) -> Result<Done, Refusal> {
    let lease = Duration::from_millis(ms);
    if node.state().lease != lease {
        submit(node, ClusterOp::SetLease { lease }).await?;
    }
    Ok(Done::of_cluster(format!("the lease length is {ms} ms")))
}

/// The primary says that it serves.
async fn is_served(node: &Arc<Node>, volume: VolumeId, primary: Member) -> bool {
    let answer = call(node, primary.node, NodeCall::Replicas, STATUS_CALL_TIMEOUT).await;
    let Ok(NodeAnswer::Replicas(own)) = answer else { return false };
    own.replicas.iter().any(|r| r.volume == volume && r.status.as_ref().is_some_and(|s| s.serving))
}

/// Waits until the primary says that it serves.
async fn wait_served(node: &Arc<Node>, volume: VolumeId, limit: Duration) {
    let give_up = Instant::now() + limit;
    while Instant::now() < give_up {
        let primary = node.state().volumes.get(&volume).and_then(|v| v.primary);
        if let Some(primary) = primary
            && is_served(node, volume, primary).await
        {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn demote(node: &Arc<Node>, name: &str) -> Result<Done, Refusal> {
    let state = node.state();
    let record = find(&state, name)?;
    let id = record.id;
    let Some(primary) = record.primary else {
        return Ok(done(node, id, format!("volume {name} is demoted already")));
    };
    begin_at_primary(node, record, primary, NodeCall::Demote { volume: id }).await?;
    if !wait_for(node, id, CHANGE_TIMEOUT, |v| v.primary.is_none()).await {
        return Err(not_shown(name, "the demotion"));
    }
    let text = format!("volume {name} has no primary now; `blkrepl promote {name}` on a node gives it one");
    node.events.record(Some(name), NewEvent::new("demoted", text.clone()));
    Ok(done(node, id, text))
}

pub(super) async fn move_to(node: &Arc<Node>, name: &str, to: &str) -> Result<Done, Refusal> {
    let state = node.state();
    let to = find_node(&state, to)?;
    let record = find(&state, name)?;
    let Some(primary) = record.primary else {
        let text = format!("volume {name} has no primary (demoted): use `blkrepl promote {name}` on a node");
        return Err(text.into());
    };
    do_move(node, record, primary, to).await
}

async fn do_move(
    node: &Arc<Node>,
    record: &VolumeRecord,
    primary: Member,
    to: NodeId,
) -> Result<Done, Refusal> {
    let state = node.state();
    let (id, name, to_name) = (record.id, record.name.clone(), node_name(&state, to));
    if primary.node == to {
        return Ok(done(node, id, format!("{to_name} is primary of {name} already")));
    }
    if record.replica(to).is_none() {
        return Err(RefusalKind::NotFound.with(format!("{to_name} holds no replica of {name}")));
    }
    if !record.member(to).is_some_and(|m| state.is_newest(m)) {
        return Err(RefusalKind::NotInSync.with(format!(
            "{to_name} is not in sync with {name}. Wait until its resync has ended and `blkrepl status` shows it \
             in-sync, then repeat the command"
        )));
    }
    let begun = Instant::now();
    begin_at_primary(node, record, primary, NodeCall::Move { volume: id, to }).await?;
    let mut voided = false;
    let shown = wait_for(node, id, CHANGE_TIMEOUT, |v| {
        // A later change that leaves the old primary in place voided the move, unless it is another kind.
        voided = v.epoch > record.epoch && v.primary == Some(primary) && v.member(to).is_none();
        voided || v.primary.is_some_and(|p| p.node == to)
    })
    .await;
    if voided {
        return Err(RefusalKind::NotInSync
            .with(format!("{to_name} left the in-sync set during the move; {name} stays where it is")));
    }
    if !shown {
        return Err(not_shown(&name, "the move"));
    }
    let from = node_name(&state, primary.node);
    let text = format!(
        "{to_name} is primary of {name} now (before: {from}), after {} ms",
        begun.elapsed().as_millis()
    );
    node.events.record(Some(&name), NewEvent::new("moved", text.clone()));
    Ok(done(node, id, text))
}

async fn begin_at_primary(
    node: &Arc<Node>,
    record: &VolumeRecord,
    primary: Member,
    what: NodeCall,
) -> Result<(), Refusal> {
    let name = node_name(&node.state(), primary.node);
    match call(node, primary.node, what, CALL_TIMEOUT).await {
        Ok(NodeAnswer::Ok) => Ok(()),
        Ok(NodeAnswer::Refused(refusal)) => Err(refusal.into()),
        Ok(other) => Err(format!("unexpected answer {other:?} from {name}").into()),
        Err(refusal) => Err(refusal.reworded(|reason| {
            format!(
                "the primary of {} has to take part: {reason}. If it is gone, an in-sync replica takes over by itself \
                 when the primary's lease has expired",
                record.name
            )
        })),
    }
}

fn not_shown(name: &str, what: &str) -> Refusal {
    RefusalKind::Uncertain.with(format!(
        "{what} of {name} did not take effect within {} s, but it still may. See `blkrepl status` and `blkrepl \
         events`",
        CHANGE_TIMEOUT.as_secs()
    ))
}

async fn promote(
    node: &Arc<Node>,
    name: &str,
    force: bool,
    discard_inconsistent: bool,
) -> Result<Done, Refusal> {
    let me = node.me();
    if !node.state().is_newest(me) && no_quorum(node).await.is_none() {
        node.wait_registered(me).await;
    }
    let state = node.state();
    let record = find(&state, name)?;
    let my_name = &node.config.name;
    let way = Way::of(&state, record, me);
    if way == Way::NoReplica {
        return Err(RefusalKind::NotFound
            .with(format!("{my_name} holds no replica of {name}; ask a node that does (--admin)")));
    }
    let already = || Ok(done(node, record.id, format!("{my_name} is primary of {name} already")));
    // Whoever repeats the command gets the same answer. A force is asked for by somebody who misses something.
    if way == Way::Already && !force {
        return already();
    }
    // Nor by force: it is a decision, too.
    if let Some(why) = no_quorum(node).await {
        return Err(
            RefusalKind::NoQuorum.with(format!("{my_name} cannot become or stay primary of {name}: {why}"))
        );
    }
    let (volume, expected_epoch, text) = (record.id, record.epoch, format!("{my_name} is primary of {name}"));
    match way {
        Way::Already => return already(),
        Way::Move(primary) => return do_move(node, record, primary, me.node).await,
        Way::Vacant => {
            let op = ClusterOp::Promote { volume, expected_epoch, to: me, operator: true };
            return commit_promotion(node, record, op, text).await;
        }
        Way::Restarted if !force => {
            eligible(node, record)?;
            let op = ClusterOp::PromoteRestarted { volume, expected_epoch, to: me, operator: true };
            return commit_promotion(node, record, op, text).await;
        }
        Way::Restarted | Way::Force | Way::NoReplica => {}
    }
    let loss = loss(node, record).await;
    if !force {
        return Err(RefusalKind::NotInSync.with(format!(
            "{my_name} is not in sync with {name}{}: {loss}. Wait for the resync. To accept the loss and start a new \
             lineage: `blkrepl promote {name} --force`",
            why_not(node, record)
        )));
    }
    force_promote(node, record, discard_inconsistent, &loss).await
}

/// After every member restarted: whether this one continues from where the config says [R6].
fn eligible(node: &Node, record: &VolumeRecord) -> Result<(), Refusal> {
    let handle = node
        .handle(record.id)
        .ok_or_else(|| node.failure(record.id).unwrap_or_else(|| format!("the replica here {NOT_OPEN}")))?;
    if !ways::continues(record, node.config.id, &handle.status().report) {
        return Err(RefusalKind::NotInSync.with(format!(
            "every in-sync replica of {} restarted, and this one does not continue from the incarnation that the \
             config names. Promote another replica, or use --force",
            record.name
        )));
    }
    Ok(())
}

fn why_not(node: &Node, record: &VolumeRecord) -> String {
    let Some(handle) = node.handle(record.id) else {
        return node
            .failure(record.id)
            .map_or_else(String::new, |reason| format!(" (its replica failed: {reason})"));
    };
    let status = handle.status();
    if status.report.inconsistent {
        return " (a resync into it has begun and not ended)".to_string();
    }
    let restarted = record.member(node.config.id).is_some();
    if restarted { " (it restarted since it was)".to_string() } else { String::new() }
}

/// What a forced promotion of this node would discard.
async fn loss(node: &Arc<Node>, record: &VolumeRecord) -> String {
    let me = node.config.id;
    let view = status(node).await;
    let my_view = view.volumes.iter().find(|v| v.name == record.name);
    let mine = my_view.and_then(|v| v.replicas.iter().find(|r| r.node == node.config.name));
    let holders: Vec<String> =
        record.in_sync.iter().filter(|m| m.node != me).map(|m| node_name(&node.state(), m.node)).collect();
    let holders = if holders.is_empty() { "no other node".to_string() } else { holders.join(", ") };
    let answered = my_view.is_some_and(|v| {
        let knows = |name: &str| record.in_sync.iter().any(|m| node_name(&node.state(), m.node) == name);
        v.replicas.iter().any(|r| r.node != node.config.name && knows(&r.node) && r.epoch.is_some())
    });
    match mine.and_then(|r| r.dirty_bytes).filter(|_| answered) {
        Some(bytes) => format!(
            "--force would discard up to {bytes} bytes ({}) that {holders} holds and {} lacks",
            size::bytes(bytes),
            node.config.name
        ),
        None => format!(
            "--force would discard an unknown number of bytes that {holders} may hold and {} lacks (no in-sync \
             replica answers)",
            node.config.name
        ),
    }
}

async fn force_promote(
    node: &Arc<Node>,
    record: &VolumeRecord,
    discard_inconsistent: bool,
    loss: &str,
) -> Result<Done, Refusal> {
    let (name, my_name) = (&record.name, &node.config.name);
    if node.handle(record.id).is_none() {
        node.open_again(record.home(), Opening::Claimed).await;
    }
    let handle = node.handle(record.id).ok_or_else(|| {
        format!(
            "the replica of {name} on {my_name} does not run, so even --force cannot promote it: {}",
            node.failure(record.id).unwrap_or_else(|| format!("it {NOT_OPEN}"))
        )
    })?;
    let (reply, judged) = tokio::sync::oneshot::channel();
    handle.begin_force(discard_inconsistent, move |result| {
        // Nobody waits any more if the caller is gone.
        let _late = reply.send(result);
    });
    let ended = || format!("the volume's thread on {my_name} has ended");
    let report = judged.await.map_err(|_| ended())?;
    let report = report.map_err(|why| format!("{name} on {my_name} cannot be promoted: {why}. {loss}"))?;
    let op = ClusterOp::ForcePromote {
        volume: record.id,
        expected_epoch: record.epoch,
        to: node.me(),
        lineage: LineageId(random_id()?),
        fork_epoch: record.shared_epoch(&report),
    };
    let text = format!(
        "{my_name} is primary of {name} by force, in a new lineage; {}",
        loss.replacen("--force would discard", "discarded:", 1)
    );
    if let Err(refusal) = submit(node, op).await {
        // If nobody knows, a newer epoch ends it, or time.
        if refusal.kind != RefusalKind::Uncertain {
            handle.end_force();
        }
        return Err(refusal);
    }
    promoted(node, record, text).await
}

async fn commit_promotion(
    node: &Arc<Node>,
    record: &VolumeRecord,
    op: ClusterOp,
    text: String,
) -> Result<Done, Refusal> {
    submit(node, op).await?;
    promoted(node, record, text).await
}

/// Waits until a promotion of this node that was applied shows here.
async fn promoted(node: &Arc<Node>, record: &VolumeRecord, text: String) -> Result<Done, Refusal> {
    let me = node.config.id;
    if !wait_for(node, record.id, CHANGE_TIMEOUT, |v| v.primary.is_some_and(|p| p.node == me)).await {
        return Err(not_shown(&record.name, "the promotion"));
    }
    node.events.record(Some(&record.name), NewEvent::new("promoted", text.clone()));
    wait_served(node, record.id, Duration::from_secs(5)).await;
    Ok(done(node, record.id, text))
}
