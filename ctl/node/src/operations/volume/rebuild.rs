//! Restores the copies of volumes that ask for it, after a node has been away or a replica has failed for too long. The
//! Raft leader does that.
//!
//! A new replica is added first, on the node with the most room. Once it is in sync, the replica of the absent node is
//! removed. If that node catches up sooner, the new replica is removed instead. A new leader restarts the time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::events::EventKind;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::pools::Rebuild;
use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_membership::cluster::calls;
use blkrepl_membership::cluster::pages::Scope;
use blkrepl_membership::events::NewEvent;

use super::locations::Wish;
use super::placement::Measured;
use super::removal::{self, RemovalOptions};
use super::replicas::{self, Placing};
use super::room;
use crate::operations::Operations;
use crate::operations::outcome::is_served;

/// Interval at which the leader asks the nodes that have fallen out of sync, and how long it waits for their answers.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause after a step has failed.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// What to do next about a volume.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Add a replica in place of the one on this node.
    AddFor(NodeId),
    /// Remove the replica on this node.
    Remove(NodeId),
}

/// `is_gone`: whether a node has been away, or its replica has been failed, for the volume's time.
fn next_step(volume: &VolumeRecord, rebuild: Rebuild, is_gone: impl Fn(NodeId) -> bool) -> Option<Step> {
    let is_member = |node| volume.member(node).is_some();
    let is_primary = |node| volume.primary.is_some_and(|primary| primary.node == node);
    match rebuild.under_way {
        Some((old, new)) if is_member(old) => Some(Step::Remove(if is_primary(new) { old } else { new })),
        Some((old, new)) if is_member(new) => Some(Step::Remove(old)),
        Some((_, new)) => is_gone(new).then_some(Step::Remove(new)),
        None => {
            let gone = volume.replicas.iter().map(|r| r.node).find(|n| !is_member(*n) && is_gone(*n))?;
            // A relocation has added a replica already.
            volume.relocation.map_or(Some(Step::AddFor(gone)), |it| {
                (it.to == gone || is_member(it.to)).then_some(Step::Remove(gone))
            })
        }
    }
}

/// Restores copies while this node is the leader, until the task is dropped.
pub(crate) async fn follow(ops: Arc<Operations>) {
    let mut silent: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let mut broken: BTreeMap<(VolumeId, NodeId), Instant> = BTreeMap::new();
    // For each volume whose last step has failed: when, and why.
    let mut failed = BTreeMap::new();
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let state = ops.state();
        let leads = ops.cluster.control.leader() == Some(ops.config.id) && ops.cluster.has_lease();
        let mut volumes = Vec::new();
        if leads && state.services.maintenance.is_none() {
            let wishes = state.pools.rebuilds.iter();
            volumes.extend(wishes.filter_map(|(id, rebuild)| Some((state.volumes.get(id)?, *rebuild))));
        }
        let replicas = volumes.iter().flat_map(|(v, _)| v.replicas.iter().map(move |r| (*v, r.node)));
        // A drained node is expected back, and a leaving one is an operator's matter.
        let behind = replicas.filter(|(v, node)| v.member(*node).is_none() && state.does_full_part(*node));
        let behind: BTreeSet<NodeId> = behind.map(|(_, node)| node).collect();
        let asked =
            behind.into_iter().map(|node| (node, node, calls::Serves { volume: VolumeId(0) })).collect();
        let answers = ops.cluster.call_all(asked, PROBE_INTERVAL).await;
        let away =
            answers.into_iter().filter(|(_, answer)| answer.as_ref().is_err_and(|e| e.is_unanswered()));
        silent =
            away.map(|(node, _)| (node, silent.get(&node).copied().unwrap_or_else(Instant::now))).collect();
        let is_suspect = |volume: &VolumeRecord, node| {
            volume.member(node).is_none() && state.does_full_part(node) && !silent.contains_key(&node)
        };
        let suspects = volumes
            .iter()
            .flat_map(|(v, _)| v.replicas.iter().filter(|r| is_suspect(v, r.node)).map(|r| (v.id, r.node)))
            .collect();
        let now_broken = failed_replicas(&ops, suspects).await.into_iter();
        broken =
            now_broken.map(|key| (key, broken.get(&key).copied().unwrap_or_else(Instant::now))).collect();
        let mut before = std::mem::take(&mut failed);
        for (volume, rebuild) in volumes {
            let after = Duration::from_secs(rebuild.after_s);
            let is_gone = |node| {
                silent
                    .get(&node)
                    .or(broken.get(&(volume.id, node)))
                    .is_some_and(|since| since.elapsed() >= after)
            };
            let Some(step) = next_step(volume, rebuild, is_gone) else { continue };
            let last: Option<(Instant, String)> = before.remove(&volume.id);
            if last.as_ref().is_some_and(|(at, _)| at.elapsed() < after.min(RETRY_INTERVAL_MAX)) {
                failed.extend(last.map(|last| (volume.id, last)));
            } else if let Err(why) = take(&ops, &state, volume, step).await {
                if last.is_none_or(|(_, told)| told != why.text) {
                    let text = format!("its copies cannot be restored yet: {why}");
                    ops.events.record(Some(&volume.name), NewEvent::new(EventKind::RestoreWaits, text));
                }
                failed.insert(volume.id, (Instant::now(), why.text));
            }
        }
    }
}

/// Those of these replicas that have failed, as their nodes say.
async fn failed_replicas(ops: &Operations, mut replicas: Vec<(VolumeId, NodeId)>) -> Vec<(VolumeId, NodeId)> {
    let (volumes, nodes): (BTreeSet<_>, BTreeSet<_>) = replicas.iter().copied().unzip();
    let asked = nodes.into_iter().map(|node| (node, node)).collect();
    let scope = Scope::Only(Vec::from_iter(volumes));
    let reports = ops.cluster.reports(asked, &scope, PROBE_INTERVAL).await;
    replicas.retain(|(volume, node)| {
        let own = reports.get(node).and_then(|report| report.of(*volume));
        own.is_some_and(|own| {
            own.failure.is_some() || own.status.as_ref().is_some_and(|it| it.failure.is_some())
        })
    });
    replicas
}

async fn take(
    ops: &Arc<Operations>,
    state: &ClusterState,
    volume: &VolumeRecord,
    step: Step,
) -> Result<(), Refusal> {
    let primary = volume.primary.ok_or_else(|| Refusal::failed("it is demoted"))?;
    if !is_served(&ops.cluster, volume.id, primary).await {
        return Err(Refusal::failed("no node serves it"));
    }
    let away = match step {
        Step::AddFor(away) => away,
        Step::Remove(node) => {
            let terms = RemovalOptions { lost: false, discard_differing: false, dry_run: false };
            removal::check_equal(ops, &[volume], &state.node_label(node), terms).await?;
            return replicas::remove_from(ops, volume, node).await.map(drop);
        }
    };
    let wish = Wish::default();
    let is_free = |node| volume.replica(node).is_none();
    let whole = volume.geometry.size() + volume.geometry.store_size();
    let needed = room::taken_by_primary(&ops.cluster, volume).await.unwrap_or(whole);
    let measured = Measured::now(ops, is_free).await;
    let leaves_pool = state.pools.location(volume.id, away).is_some_and(|location| location.pool().is_some());
    let (mut fit, unfit) =
        measured.rank(state, wish, Some(volume.id), (volume.geometry.size(), needed), &[], is_free);
    let mut reasons = Vec::from_iter(unfit.into_iter().map(|why| why.text));
    let stay = || volume.replicas.iter().map(|replica| replica.node).filter(|node| *node != away);
    fit.sort_by_key(|node| state.zone_mates(*node, stay()));
    for node in fit {
        let placing = Placing { overwrite: false, as_file: false, wish, instead_of: Some(away), leaves_pool };
        match replicas::add_on(ops, state, volume, node, placing).await {
            Ok(_) => return Ok(()),
            // No figures: a reason that changes would be recorded again at each try.
            Err(Refusal { kind: RefusalKind::NoRoom, .. }) => {
                reasons.push(format!("{} has no room for it", state.node_label(node)))
            }
            Err(why) => reasons.push(why.text),
        }
    }
    let none =
        format!("the replica on {} is lost, and no other data node can take one", state.node_label(away));
    Err(Refusal::failed([none].into_iter().chain(reasons).collect::<Vec<_>>().join("; ")))
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::{ConfiguredReplica, Member};
    use blkrepl_membership::cluster::fixture::record;

    use super::*;

    #[test]
    fn the_copy_stays_that_is_in_sync_first() {
        let old = NodeId(2);
        let new = NodeId(4);
        let step = |in_sync: &[NodeId], under_way: bool, gone: &[NodeId]| {
            let mut volume = record();
            let primary = volume.primary.unwrap();
            volume
                .replicas
                .extend(under_way.then_some(ConfiguredReplica { node: new, ..volume.replicas[0] }));
            volume.in_sync =
                in_sync.iter().map(|node| Member { node: *node, ..primary }).chain([primary]).collect();
            let rebuild = Rebuild { after_s: 60, under_way: under_way.then_some((old, new)) };
            next_step(&volume, rebuild, |node| gone.contains(&node))
        };
        assert_eq!([step(&[], false, &[]), step(&[old], false, &[old])], [None, None]);
        assert_eq!([step(&[], false, &[old]), step(&[], true, &[old])], [Some(Step::AddFor(old)), None]);
        assert_eq!(step(&[new], true, &[]), Some(Step::Remove(old)));
        for (in_sync, gone) in [(&[old][..], &[][..]), (&[old, new], &[]), (&[], &[old, new])] {
            assert_eq!(step(in_sync, true, gone), Some(Step::Remove(new)));
        }
    }
}
