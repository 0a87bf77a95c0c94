//! Returns a volume's disks to DRBD, with identical content on all nodes.
//!
//! All replicas must hold the same content, so the command first waits while a new primary compares them. Then the
//! volume is demoted: every write is on every member, and no more writes come. Each node records what DRBD is to find.
//! Then the volume is deleted. That is the point of no return: no node serves the volume any more, and only now may
//! DRBD have the disks. If the command is interrupted before the deletion, the volume still exists, and `promote`
//! serves it again. If it is interrupted later, the same command completes the work from the records.

mod disk;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::{ClusterOp, ClusterState, NodeKind, VolumeRecord};
use blkrepl_core::types::{NodeId, Reign, ReplicaStatus, VolumeId};
use blkrepl_disks::drbd::{DiskOwner, Parting};
use blkrepl_membership::cluster::calls::payload::Remains;
use blkrepl_membership::cluster::lookup::find_volume;
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_membership::events::NewEvent;
use tokio::time::Instant;

use super::handover::demote;
use super::users::{LEAVING_TIMEOUT, check_unused};
use crate::operations::Operations;
use crate::operations::outcome::{CHANGE_TIMEOUT, done};
use crate::operations::poll::Tries;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The refusal for a node that has not done its part.
fn refusal_of(state: &ClusterState, node: NodeId) -> impl FnOnce(CallError) -> Refusal {
    move |error| error.naming(&state.node_label(node), "give disks back")
}

pub(crate) async fn release(ops: &Arc<Operations>, name: &str, to_drbd: bool) -> Result<Done, Refusal> {
    if !to_drbd {
        return Err(Refusal::invalid("--to-drbd is missing: a volume can be released to DRBD only"));
    }
    ops.cluster.check_quorum().await?;
    let state = ops.state();
    let Ok(record) = find_volume(&state, name) else { return finish(&ops.cluster, &state, name).await };
    let id = record.id;
    // Refuse a renamed volume: a command that is repeated after the deletion can find the disks only by the name of the
    // volume's files.
    if record.file_stem() != name {
        let home = record.file_stem();
        let text =
            format!("{name} was created as {home}: first type `blkrepl volume rename {name} --to {home}`");
        return Err(Refusal::invalid(text));
    }
    check_in_sync(&state, record)?;
    check_unused(&ops.cluster, record, |_| true, LEAVING_TIMEOUT).await?;
    for replica in &record.replicas {
        let looked = ops.cluster.call(replica.node, calls::ReleaseLook { volume: id }, CALL_TIMEOUT).await;
        looked.map_err(refusal_of(&state, replica.node))?;
    }
    let reign = wait_equal(&ops.cluster, id).await?;
    if record.primary.is_some() {
        demote(ops, name).await?;
    }
    let left = leave(&ops.cluster, name, id, reign).await;
    let last = left.map_err(|refusal| {
        refusal.reworded(|why| match ops.state().volumes.contains_key(&id) {
            true => {
                format!(
                    "{why}. Nothing was given back; `blkrepl promote {name}` on a node serves {name} again"
                )
            }
            false => format!("{why}. {name} is deleted; repeat the command"),
        })
    })?;
    let nodes = record.replicas.iter().map(|replica| replica.node);
    let returns = give_back(&ops.cluster, &state, name, id, nodes).await?;
    let text = told(&state, name, &returns, last);
    ops.events.record(Some(name), NewEvent::new(EventKind::Released, text.clone()));
    Ok(done(&ops.cluster, id, text))
}

/// Waits until all replicas are equal, and returns the reign in which they are. For a demoted volume it fails after
/// `LEAVING_TIMEOUT` if they may still differ, because there is no primary to compare them.
async fn wait_equal(cluster: &Cluster, id: VolumeId) -> Result<Reign, Refusal> {
    let begun = Instant::now();
    let tries = Tries::within(CHANGE_TIMEOUT, POLL_INTERVAL);
    loop {
        let state = cluster.state();
        let record = state.volumes.get(&id).ok_or_else(|| Refusal::failed("the volume is gone"))?;
        let asked = match record.primary {
            Some(primary) => vec![primary.node],
            None => record.replicas.iter().map(|replica| replica.node).collect(),
        };
        let mut differing = None;
        for of in asked {
            let own = cluster.report_on(of, id, CALL_TIMEOUT).await?;
            let status = own.of(id).and_then(|own| own.status.as_ref());
            if !status.is_some_and(|status| are_equal(record, status)) {
                differing = Some(of);
            }
        }
        let Some(of) = differing else { return Ok(record.reign) };
        let of = state.node_label(of);
        let name = &record.name;
        if record.primary.is_none() && begun.elapsed() >= LEAVING_TIMEOUT {
            return Err(RefusalKind::NotInSync.with(format!(
                "{name} was demoted before its replicas were compared, and the one on {of} may differ. Type `blkrepl \
                 promote {name}` on a node, wait a minute, and repeat the command"
            )));
        }
        if !tries.again().await {
            return Err(RefusalKind::NotInSync.with(format!(
                "{of} has become primary of {name} and still compares the replicas; repeat the command in a minute"
            )));
        }
    }
}

/// True if `status` shows that no replicas differ. With a primary, `status` is the primary's and covers all replicas.
/// For a demoted volume, the caller has to check each replica's status.
fn are_equal(record: &VolumeRecord, status: &ReplicaStatus) -> bool {
    match record.primary {
        Some(_) => status.reign == record.reign && status.serving && !status.comparing,
        // Wherever replicas may differ, one of them has an intent bit set [R5].
        None => status.epoch == record.epoch && status.intent_regions == 0,
    }
}

/// Has each replica's node record the DRBD generation for its disk, then deletes the volume. Returns the node that was
/// primary last. `equal`: the reign in which all replicas were equal.
async fn leave(cluster: &Cluster, name: &str, id: VolumeId, equal: Reign) -> Result<Option<NodeId>, Refusal> {
    let state = cluster.state();
    let record = find_volume(&state, name)?;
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
        let leave = calls::ReleaseLeave { volume: id, parting: parting.clone() };
        cluster.call(id_of_node, leave, CALL_TIMEOUT).await.map_err(refusal_of(&state, id_of_node))?;
    }
    cluster
        .submit(ClusterOp::DeleteVolume { volume: id, expected_epoch: record.epoch, clears: false })
        .await?;
    Ok(record.primary_last.map(|member| member.node))
}

/// The DRBD generation for the content as of the volume's reign. Each attempt to release it computes the same number.
fn generation(record: &VolumeRecord) -> u64 {
    let text = format!("{} {} {}", record.id, record.lineage, record.reign);
    let hash = blake3::hash(text.as_bytes());
    let number = hash.as_bytes()[..8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    // Set the top bit and clear the lowest: DRBD reserves small numbers, and uses the lowest bit as a flag.
    (number | 1 << 63) & !1
}

/// Gives DRBD the disks on these nodes. Returns for each node whether DRBD's earlier metadata was restored.
async fn give_back(
    cluster: &Cluster,
    state: &ClusterState,
    name: &str,
    id: VolumeId,
    nodes: impl Iterator<Item = NodeId>,
) -> Result<BTreeMap<NodeId, bool>, Refusal> {
    let known = cluster.state().applied;
    let mut reasons: Vec<Refusal> = Vec::new();
    let mut returns = BTreeMap::new();
    for of in nodes {
        let give = calls::ReleaseReturn { name: name.to_string(), volume: id, known };
        match cluster.call(of, give, CHANGE_TIMEOUT).await {
            Ok(here) => drop(returns.insert(of, here)),
            Err(error) => reasons.push(refusal_of(state, of)(error)),
        }
    }
    let Some(refusal) = Refusal::of_all(&reasons) else { return Ok(returns) };
    Err(refusal.reworded(|why| format!("not all disks of {name} are DRBD's yet: {why}. Repeat the command")))
}

/// Completes an interrupted release or adoption of a volume that does not exist.
async fn finish(cluster: &Cluster, state: &ClusterState, name: &str) -> Result<Done, Refusal> {
    let mut remains = BTreeMap::new();
    let mut away: Vec<Refusal> = Vec::new();
    for of in state.nodes.values().filter(|of| of.kind == NodeKind::Data) {
        match cluster.call(of.id, calls::ReleaseRemains { name: name.to_string() }, CALL_TIMEOUT).await {
            Ok(found) => remains.extend(found.map(|found| (of.id, found))),
            Err(error) => away.push(refusal_of(state, of.id)(error)),
        }
    }
    if remains.is_empty() {
        return Err(find_volume(state, name)
            .err()
            .unwrap_or_else(|| Refusal::failed("the volume was created just now")));
    }
    let agreed = agreed(&remains);
    if agreed.as_ref().is_none_or(|agreed| agreed.is_done)
        && let Some(id) = never_created(&remains)
    {
        // The creation may still be uncommitted in some node's Raft log. Committing a later entry settles that.
        cluster.submit(ClusterOp::SetLease { lease: cluster.state().lease }).await?;
        if cluster.state().volumes.contains_key(&id) {
            return Err(RefusalKind::Exists.with(format!("volume {name} was created after all")));
        }
        let of_it = remains.iter().filter(|(_, found)| found.volume == id).map(|(of, _)| *of);
        give_back(cluster, state, name, id, of_it).await?;
        let text = format!("volume {name} was never created, and DRBD has its disks again as they were");
        return Ok(Done::of_cluster(text));
    }
    let Agreed { volume: id, nodes, .. } = agreed.ok_or_else(|| {
        let away = Refusal::of_all(&away).map_or_else(String::new, |why| format!(" ({why})"));
        Refusal::failed(format!(
            "volume {name} is deleted, and not all of its nodes know that it was to go back to DRBD{away}. Repeat the \
             command when all nodes answer. If one never will, make new metadata on each disk: `drbdadm create-md \
             RESOURCE`"
        ))
    })?;
    let returns = give_back(cluster, state, name, id, nodes.into_iter()).await?;
    Ok(Done::of_cluster(told(state, name, &returns, None)))
}

/// Finds a volume for which disks were taken from DRBD, but which was never created: its record is still at the stage
/// `Taken` on every node that has one.
fn never_created(remains: &BTreeMap<NodeId, Remains>) -> Option<VolumeId> {
    let taken = |found: &Remains| found.stage == DiskOwner::Taken;
    let of = |id| remains.values().filter(move |found| found.volume == id);
    remains.values().filter(|found| taken(found)).map(|found| found.volume).find(|id| of(*id).all(taken))
}

/// A deleted volume that is to go back to DRBD.
struct Agreed {
    volume: VolumeId,
    nodes: Vec<NodeId>,
    /// All of the volume's nodes that have reported a record have already returned their disks to DRBD.
    is_done: bool,
}

/// Finds, in the nodes' records, a deleted volume whose disks may go back to DRBD. They may if one node has already
/// given its disk back. Otherwise all of the volume's nodes must have the same record, and the volume must not have
/// been served since they wrote it. Records of earlier volumes of the same name are ignored.
fn agreed(remains: &BTreeMap<NodeId, Remains>) -> Option<Agreed> {
    let judged = remains.values().filter_map(|one| {
        let (DiskOwner::Leaving(parting) | DiskOwner::Returned(parting)) = &one.stage else { return None };
        let of_it = |of| remains.get(of).filter(|found| found.volume == one.volume);
        let known: Vec<&Remains> = parting.nodes.iter().filter_map(of_it).collect();
        let leaving = DiskOwner::Leaving(parting.clone());
        let returned = DiskOwner::Returned(parting.clone());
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

/// The success message of a release, with the `drbdadm` commands to type next.
fn told(state: &ClusterState, name: &str, returns: &BTreeMap<NodeId, bool>, last: Option<NodeId>) -> String {
    let names = |which: bool| {
        let nodes =
            returns.iter().filter(|(_, returns)| **returns == which).map(|(id, _)| state.node_label(*id));
        nodes.collect::<Vec<_>>().join(" and ")
    };
    let old = names(true);
    let new = names(false);
    let first = last.map_or_else(|| "one of them".to_string(), |last| state.node_label(last));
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

/// Fails unless every replica has all writes.
fn check_in_sync(state: &ClusterState, record: &VolumeRecord) -> Result<(), Refusal> {
    let is_in_sync = |node| {
        let member = record.member(node);
        // A member that has restarted does not count as in sync, unless the volume is demoted. In that case the
        // member's own node checks the replica before it releases the disk.
        member.is_some_and(|member| record.demoted || state.is_newest(member))
    };
    let missing = record.replicas.iter().map(|replica| replica.node).find(|node| !is_in_sync(*node));
    missing.map_or(Ok(()), |node| {
        Err(RefusalKind::NotInSync.with(format!(
            "{} is not in sync with {name}, and DRBD would not know what it lacks. Wait until `blkrepl status` shows \
             it in sync{}",
            state.node_label(node),
            if record.demoted { format!(", after `blkrepl promote {}`", record.name) } else { String::new() },
            name = record.name
        )))
    })
}

#[cfg(test)]
mod tests {
    use blkrepl_membership::cluster::fixture::record;

    use super::*;

    fn parting(reign: u64) -> Parting {
        Parting { generation: 8, reign: Reign(reign), nodes: vec![NodeId(1), NodeId(2)] }
    }

    fn left(stage: DiskOwner, reign: Option<u64>) -> Remains {
        Remains { volume: VolumeId(7), stage, reign: reign.map(Reign) }
    }

    #[test]
    fn a_deleted_volume_goes_back_only_if_that_was_agreed_on() {
        let leaving = |reign| left(DiskOwner::Leaving(parting(3)), Some(reign));
        let returned = left(DiskOwner::Returned(parting(3)), None);
        let agreed = |one: &Remains, two: Option<&Remains>| {
            let all = [(NodeId(1), Some(one)), (NodeId(2), two)];
            agreed(&all.into_iter().filter_map(|(id, found)| Some((id, found?.clone()))).collect()).is_some()
        };
        assert!(agreed(&leaving(3), Some(&leaving(3))));
        assert!(agreed(&returned, Some(&leaving(3))) && agreed(&leaving(3), Some(&returned)));
        assert!(agreed(&returned, None) && agreed(&returned, Some(&returned)));
        assert!(!agreed(&leaving(3), None), "it may have been served without this one");
        assert!(!agreed(&leaving(3), Some(&leaving(4))), "it was served again");
        assert!(!agreed(&leaving(3), Some(&left(DiskOwner::InUse, Some(3)))));
        assert!(!agreed(&returned, Some(&left(DiskOwner::Leaving(parting(5)), Some(5)))));
    }

    #[test]
    fn what_is_left_of_earlier_volumes_of_the_name_does_not_count() {
        let leaving = left(DiskOwner::Leaving(parting(3)), Some(3));
        let old = |stage| Remains { volume: VolumeId(6), ..left(stage, None) };
        let returned = Parting { nodes: vec![NodeId(1), NodeId(3)], ..parting(2) };
        for stage in [DiskOwner::InUse, DiskOwner::Taken, DiskOwner::Returned(returned)] {
            let all = [(NodeId(1), leaving.clone()), (NodeId(2), leaving.clone()), (NodeId(3), old(stage))];
            let found = agreed(&all.into()).unwrap();
            assert_eq!((found.volume, found.nodes.len(), found.is_done), (VolumeId(7), 2, false));
        }
    }

    #[test]
    fn replicas_that_a_new_primary_still_compares_are_not_equal() {
        let mut volume = record();
        let status = |change: fn(&mut ReplicaStatus)| {
            let mut status = blkrepl_membership::cluster::fixture::replica_status(true);
            status.epoch = record().epoch;
            status.reign = record().reign;
            status.intent_regions = 3;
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
        let taken = |volume| Remains { volume: VolumeId(volume), ..left(DiskOwner::Taken, None) };
        let of = |all: &[Remains]| never_created(&(1..).map(NodeId).zip(all.iter().cloned()).collect());
        assert_eq!(of(&[taken(7), taken(7)]), Some(VolumeId(7)));
        assert_eq!(of(&[taken(7), left(DiskOwner::InUse, Some(3))]), None, "it was, and is deleted");
        assert_eq!(
            of(&[left(DiskOwner::InUse, None), taken(8)]),
            Some(VolumeId(8)),
            "another one had the name"
        );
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
