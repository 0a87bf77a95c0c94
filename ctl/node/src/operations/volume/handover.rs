//! `move` and `demote`: the primary gives its role to another node, or gives it up. Both begin at the primary.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::events::EventKind;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::VolumeRecord;
use blkrepl_core::replica::HANDOVER_TIMEOUT;
use blkrepl_core::types::{Member, NodeId, VolumeId};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::{self, Call, Handler};
use blkrepl_membership::cluster::lookup::{find_node, find_volume};
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};
use blkrepl_membership::events::NewEvent;
use blkrepl_replicas::exports::attachments::sweep::end_left_of;
use tokio::sync::oneshot;

use crate::operations::Operations;
use crate::operations::outcome::{CHANGE_TIMEOUT, done, not_shown, wait_served};

/// Interval at which the primary is asked again for a handover that has not taken effect.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a command waits for a new primary to take over, before it passes that node's refusal on.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn demote(ops: &Arc<Operations>, name: &str) -> Result<Done, Refusal> {
    let state = ops.state();
    let record = find_volume(&state, name)?;
    let id = record.id;
    let Some(primary) = record.primary else {
        ops.cluster.check_current().await?;
        return Ok(done(&ops.cluster, id, format!("volume {name} is demoted already")));
    };
    let after = carry_out(&ops.cluster, record, primary, calls::Demote { volume: id }, None).await?;
    if after.primary.is_some() {
        return Err(overtaken(name, "the demotion"));
    }
    let text = format!("volume {name} has no primary now; `blkrepl promote {name}` on a node gives it one");
    ops.events.record(Some(name), NewEvent::new(EventKind::Demoted, text.clone()));
    Ok(done(&ops.cluster, id, text))
}

pub(crate) async fn move_to(ops: &Arc<Operations>, name: &str, to: &str) -> Result<Done, Refusal> {
    let state = ops.state();
    let to = find_node(&state, to)?;
    let record = find_volume(&state, name)?;
    let Some(primary) = record.primary else {
        let text = format!("volume {name} has no primary (demoted): use `blkrepl promote {name}` on a node");
        return Err(Refusal::failed(text));
    };
    let mut done = do_move(ops, record, primary, to).await?;
    let returns = record.follows_writer && state.node_of_writer(record).is_some_and(|node| node != to);
    done.text.extend(returns.then_some("; with follow-writer, the primary returns to the writer's machine"));
    Ok(done)
}

pub(crate) async fn do_move(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
    primary: Member,
    to: NodeId,
) -> Result<Done, Refusal> {
    let state = ops.state();
    let id = record.id;
    let name = record.name.clone();
    let to_name = state.node_label(to);
    if primary.node == to {
        ops.cluster.check_current().await?;
        return Ok(done(&ops.cluster, id, format!("{to_name} is primary of {name} already")));
    }
    if record.replica(to).is_none() {
        return Err(RefusalKind::NotFound.with(format!("{to_name} holds no replica of {name}")));
    }
    if !record.member(to).is_some_and(|m| state.is_newest(m)) {
        return Err(RefusalKind::NotInSync.with(format!(
            "{to_name} is not in sync with {name}. Start the node if it is down. Wait until its resync has ended and \
             `blkrepl status` shows it in-sync, then repeat the command"
        )));
    }
    let begun = Instant::now();
    let after = carry_out(&ops.cluster, record, primary, calls::Move { volume: id, to }, Some(to)).await?;
    match after.primary.map(|member| member.node) {
        Some(now) if now == to => {}
        Some(now) if now == primary.node => {
            return Err(RefusalKind::NotInSync
                .with(format!("{to_name} left the in-sync set during the move; {name} stays where it is")));
        }
        _ => return Err(overtaken(&name, "the move")),
    }
    let from = state.node_label(primary.node);
    let text = format!(
        "{to_name} is primary of {name} now (before: {from}), after {} ms",
        begun.elapsed().as_millis()
    );
    ops.events.record(Some(&name), NewEvent::new(EventKind::Moved, text.clone()));
    Ok(done(&ops.cluster, id, text))
}

/// Asks the primary to hand its role to `to`, or to give it up. Returns the volume's record as soon as the primary's
/// node has lost the role, in whichever way, or `to` has left the in-sync set.
///
/// A primary abandons a handover that another change of the volume overtakes, and tells no caller. So the request is
/// repeated: a primary that is still handing over refuses the request, and a primary that serves again restarts the
/// handover. A handover that lasts until [`HANDOVER_TIMEOUT`] is not restarted, or clients would be held again.
async fn carry_out(
    cluster: &Cluster,
    record: &VolumeRecord,
    primary: Member,
    call: impl Call<Answer = ()> + Clone,
    to: Option<NodeId>,
) -> Result<VolumeRecord, Refusal> {
    let mut begun = Instant::now();
    begin_at_primary(cluster, record, primary, call.clone()).await?;
    let mut after = None;
    let decided = cluster.wait_for(record.id, CHANGE_TIMEOUT, |v| {
        let has_role = v.primary.is_some_and(|member| member.node == primary.node);
        after = (!has_role || to.is_some_and(|to| v.member(to).is_none())).then(|| v.clone());
        after.is_some()
    });
    let repeat = async move {
        loop {
            tokio::time::sleep(REPEAT_INTERVAL).await;
            let asked = Instant::now();
            if asked - begun < HANDOVER_TIMEOUT - REPEAT_INTERVAL
                && cluster.call(primary.node, call.clone(), CALL_TIMEOUT).await.is_ok()
            {
                begun = asked;
            }
        }
    };
    let mut states = cluster.control.cluster_state();
    let deleted = async { states.wait_for(|state| !state.volumes.contains_key(&record.id)).await.is_ok() };
    tokio::select! {
        biased;
        _ = decided => {}
        true = deleted => {
            return Err(RefusalKind::NotFound.with(format!("volume {} was deleted meanwhile", record.name)));
        }
        () = repeat => {}
    }
    after.ok_or_else(|| not_shown(&record.name, if to.is_some() { "the move" } else { "the demotion" }))
}

fn overtaken(name: &str, what: &str) -> Refusal {
    Refusal::failed(format!(
        "another change of the primary of {name} came before {what}; see `blkrepl status`, and repeat the command"
    ))
}

/// Asks the primary of a volume to begin a change.
pub(crate) async fn begin_at_primary(
    cluster: &Cluster,
    record: &VolumeRecord,
    primary: Member,
    call: impl Call<Answer = ()> + Clone,
) -> Result<(), Refusal> {
    let mut answer = cluster.call(primary.node, call.clone(), CALL_TIMEOUT).await;
    // A node that has just become primary may learn of that later than this one.
    if matches!(answer, Err(CallError::Refused(_))) && wait_served(cluster, record.id, TAKEOVER_TIMEOUT).await
    {
        answer = cluster.call(primary.node, call, CALL_TIMEOUT).await;
    }
    answer.map_err(|error| match error {
        CallError::Unanswered(refusal) => refusal.reworded(|reason| {
            format!(
                "the primary of {} has to take part: {reason}. If it is gone, an in-sync replica takes over by itself \
                 when the primary's lease has expired",
                record.name
            )
        }),
        refused => refused.into(),
    })
}

impl Handler<calls::Move> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Move) -> Result<(), Refusal> {
        begin(self, call.volume, RoleChange::Move(call.to)).await
    }
}

impl Handler<calls::Demote> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Demote) -> Result<(), Refusal> {
        begin(self, call.volume, RoleChange::Demotion).await
    }
}

impl Handler<calls::DropReplica> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::DropReplica) -> Result<(), Refusal> {
        begin(self, call.volume, RoleChange::Removal(call.node)).await
    }
}

/// An operation that has to start on the volume's primary: a move, a demotion, or the removal of a replica.
enum RoleChange {
    Move(NodeId),
    Demotion,
    Removal(NodeId),
}

async fn begin(ops: &Operations, volume: VolumeId, change: RoleChange) -> Result<(), Refusal> {
    let name = &ops.config.name;
    let handle = ops
        .volumes
        .handle(volume)
        .ok_or_else(|| Refusal::failed(format!("the volume does not run on {name}")))?;
    if !matches!(change, RoleChange::Removal(_)) {
        end_left_of(&ops.attachments, volume).await;
    }
    let (reply, begun) = oneshot::channel();
    let reply = move |result| {
        // The receiver is gone if the call timed out.
        let _late = reply.send(result);
    };
    match change {
        RoleChange::Move(to) => handle.begin_move(to, reply),
        RoleChange::Demotion => handle.begin_demote(reply),
        RoleChange::Removal(from) => handle.begin_removal(from, reply),
    }
    Ok(begun.await.map_err(|_| Refusal::failed(format!("the volume's thread on {name} has ended")))??)
}
