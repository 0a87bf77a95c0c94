//! Recovery without a quorum, offline, on one node: a new cluster with this node as its only voter
//! [R17, R19].
//!
//! The operator decides that the other voters are gone or cannot be trusted. Changes that this node's cluster state
//! lacks are lost, so every volume starts a new lineage far above any epoch that the old cluster can have reached. The
//! old voters belong to another cluster from now on and are refused until they are added again. Only an operator starts
//! a recovery. No block data is touched.

use std::collections::BTreeMap;
use std::path::Path;

use blkrepl_cluster::history::{Entry, EntryKind};
use blkrepl_cluster::jobs::End;
use blkrepl_cluster::level::Level;
use blkrepl_cluster::service::Service;
use blkrepl_cluster::state::{ClusterState, DatabaseId, VolumeRecord};
use blkrepl_core::types::{
    ClusterId, Epoch, Incarnation, LineageId, LogIndex, Member, NodeId, Reign, SlotSet, VolumeId,
};
use openraft::Membership;

use crate::database::{self, AppliedState, DbError, apply_offline};
use crate::environment::{Environment, System};
use crate::error::ControlError;
use crate::type_config::{LogId, RaftNode, StoredMembership, Vote};

/// The amount that a recovery adds to each volume's last known epoch. Large enough that the old cluster never reaches
/// the new epochs, even if it still runs somewhere.
pub const RECOVERED_EPOCH_STEP: u64 = 1 << 32;

/// What a recovery did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoverReport {
    /// The id of the old cluster.
    pub old_cluster: Option<ClusterId>,
    /// The new cluster.
    pub cluster: ClusterId,
    /// The new identity of this node's database.
    pub database: DatabaseId,
    /// Volumes of the new cluster.
    pub volumes: Vec<RecoveredVolume>,
    /// Id and name of each volume that has no replica on this node. The new cluster does not have these volumes.
    pub dropped: Vec<(VolumeId, String)>,
    /// Id and name of each other node of the old cluster. These nodes have to be added again.
    pub nodes_lost: Vec<(NodeId, String)>,
    /// The state of the new cluster, before the recovery has entered its history.
    pub state: ClusterState,
}

/// One volume after a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredVolume {
    /// Its id.
    pub id: VolumeId,
    /// Its name.
    pub name: String,
    /// The last epoch of the old lineage whose writes this replica certainly holds; 0 if the replica was not in sync.
    pub fork_epoch: Epoch,
    /// The volume's epoch after the recovery.
    pub epoch: Epoch,
    /// The new lineage.
    pub lineage: LineageId,
    /// This replica was in sync according to this node's last cluster state. If it was not, the writes that it lacks
    /// are lost, and only a forced promotion makes it primary.
    pub was_in_sync: bool,
}

/// Makes a new cluster of this node alone. The node must be stopped.
///
/// # Errors
/// The database is missing, in use, refused, or never belonged to a cluster; I/O errors.
pub fn recover_force(dir: &Path, me: NodeId) -> Result<RecoverReport, ControlError> {
    recover_force_in(&System::new(crate::boot_time), dir, me)
}

/// As [`recover_force`], in another environment.
///
/// # Errors
/// As [`recover_force`].
pub fn recover_force_in(
    env: &dyn Environment,
    dir: &Path,
    me: NodeId,
) -> Result<RecoverReport, ControlError> {
    let (db, _, boot) = database::open_uncounted(env, dir, me)?;
    let path = database::database_path(env, dir);
    let failed = |e: DbError| e.at(&path);
    let mut machine = committed(&db).map_err(failed)?;
    if !machine.state.nodes.contains_key(&me) {
        return Err(ControlError::Options(format!(
            "{me} never belonged to a cluster, so there is nothing to recover; start it with its founders"
        )));
    }
    if machine.state.only_votes(me) {
        return Err(ControlError::Options(format!("{me} only votes; recover the cluster on a data node")));
    }
    let last_term = db.last_entry().map_err(failed)?.map_or(0, |id| id.leader_id.term);
    let vote_term = db.vote().map_err(failed)?.map_or(0, |v| v.leader_id.term);
    let term = last_term.max(vote_term).max(machine.last_applied.map_or(0, |id| id.leader_id.term)) + 1;

    let random = || env.random().map_err(ControlError::io("cannot draw a random number"));
    let cluster = ClusterId(random()?);
    let database = DatabaseId(random()?);
    let old_cluster = machine.state.cluster;
    let mut report = RecoverReport {
        old_cluster,
        cluster,
        database,
        volumes: Vec::new(),
        dropped: Vec::new(),
        nodes_lost: Vec::new(),
        state: ClusterState::default(),
    };
    let mut lineages = Vec::new();
    for _ in 0..machine.state.volumes.len() {
        lineages.push(LineageId(random()?));
    }
    rewrite(&mut machine, cluster, database, me, lineages, &mut report);
    report.state = machine.state.clone();
    tell_history(&mut machine.state, me, &report, env.wall_ms());
    machine
        .state
        .check()
        .map_err(|why| ControlError::Damaged { path: path.clone(), what: why.to_string() })?;
    database::restart_as(
        env.database_dir(dir).as_ref(),
        &db,
        boot,
        database,
        &machine,
        cluster,
        &Vote::new(term, me.0),
    )?;
    Ok(report)
}

/// The state with all entries applied that are known to be committed. Later entries of the log may never have been
/// committed.
pub(super) fn committed(db: &database::Db) -> Result<AppliedState, DbError> {
    let mut machine = db.machine()?;
    let applied = machine.last_applied.map_or(0, |id| id.index);
    let committed = db.committed()?.map_or(0, |id| id.index);
    apply_offline(&mut machine, db.entries(applied + 1..committed.max(applied) + 1)?);
    Ok(machine)
}

/// The new cluster keeps the history of the old one, and adds the recovery to it.
fn tell_history(state: &mut ClusterState, me: NodeId, report: &RecoverReport, time_ms: u64) {
    if state.level < Level::HEALTH {
        return;
    }
    let node = state.node_label(me);
    let lost: Vec<&str> = report.nodes_lost.iter().map(|(_, name)| name.as_str()).collect();
    let lost = if lost.is_empty() { String::new() } else { format!(", without {}", lost.join(", ")) };
    let text = format!("an operator has recovered the cluster on {node}{lost}");
    state.history.keep_nodes(|other| other == me);
    state.history.push(Entry { time_ms, kind: EntryKind::Recovered, node, name: None, text });
}

fn rewrite(
    machine: &mut AppliedState,
    cluster: ClusterId,
    database: DatabaseId,
    me: NodeId,
    lineages: Vec<LineageId>,
    report: &mut RecoverReport,
) {
    let state: &mut ClusterState = &mut machine.state;
    let addr = state.nodes.get(&me).map(|n| n.addrs.control.clone()).unwrap_or_default();
    state.cluster = Some(cluster);
    state.recent.clear();
    state.proposed.clear();
    // Node ids that the old cluster retired may be used again in the new cluster.
    state.retired.clear();
    let (mine, lost): (BTreeMap<_, _>, BTreeMap<_, _>) =
        std::mem::take(&mut state.nodes).into_iter().partition(|(id, _)| *id == me);
    state.nodes = mine;
    state.zones.retain(|node, _| *node == me);
    state.duties.retain(|node, _| *node == me);
    state.jobs.emptied.retain(|node| *node == me);
    state.jobs.emptied_pools.retain(|(node, _)| *node == me);
    state.jobs.end(|_| true, &End::Cancelled("by the recovery of the cluster".into()));
    // A clone whose volume is left goes on without its record.
    state.jobs.clones.clear();
    state.written.values_mut().for_each(|counts| counts.retain(|node, _| *node == me));
    state.written.retain(|_, counts| !counts.is_empty());
    state.invitations.clear();
    if let Some(security) = &mut state.security {
        security.nodes.retain(|node, _| *node == me);
        security.vote_only.clear();
    }
    // Disable all services. The old cluster may still run them, since the new cluster's leases do not bind it, and only
    // an operator can know that it does not [R28].
    state.services.hosts.retain(|node| *node == me);
    state.services.slow_fences.retain(|node, _| *node == me);
    state.services.maintenance = None;
    state.services.by_name.retain(|_, service| service.only_on.is_none());
    for service in state.services.by_name.values_mut().chain(state.services.every_node.values_mut()) {
        let Service { spec, history, shared, .. } = std::mem::take(service);
        state
            .volumes
            .values_mut()
            .filter(|v| shared.contains(&v.id))
            .for_each(|v| v.end_migration(state.applied, false));
        *service = Service { spec, history, ..Service::default() };
    }
    if let Some(outbox) = &mut state.outbox {
        outbox.forget_nodes();
    }
    lost.values().for_each(|node| state.forget_host(&node.name));
    report.nodes_lost = lost.into_iter().map(|(id, node)| (id, node.name)).collect();
    if let Some(node) = state.nodes.get_mut(&me) {
        node.database = database;
    }
    // The recovery gets a log index of its own, so that the configs before and after it have different indexes.
    let last = machine.last_applied.unwrap_or_default();
    let next = LogId::new(last.leader_id, last.index + 1);
    machine.last_applied = Some(next);
    state.applied = LogIndex(next.index);
    let volumes = std::mem::take(&mut state.volumes);
    for ((&id, volume), lineage) in volumes.iter().zip(lineages) {
        let name = volume.name.clone();
        match recover_volume(volume.clone(), me, lineage, state.applied) {
            Some((mut volume, recovered)) => {
                volume.relocation = None;
                if let Some(wish) = &mut volume.wish {
                    wish.copies = 1;
                    wish.nodes = [me].into();
                }
                doubt_bitmaps(&mut volume, state.level);
                state.volumes.insert(id, volume);
                report.volumes.push(recovered);
            }
            None => report.dropped.push((id, name)),
        }
    }
    state.follow_services();
    state.forget_gone_mirrors();
    for client in state.security.iter_mut().flat_map(|security| security.clients.values_mut()) {
        client.volumes.retain(|volume, _| state.volumes.contains_key(volume));
    }
    state.pools.keep_only(me, |volume| state.volumes.contains_key(volume));
    // The files of a replica that was removed from a volume are now the last copy of that volume.
    state.pools.leftovers.retain(|left| !volumes.contains_key(&left.volume));
    state.ancestry.retain(|volume, _| state.volumes.contains_key(volume));
    state.backups.retain(|volume, _| state.volumes.contains_key(volume));
    state.written.retain(|volume, _| state.volumes.contains_key(volume));
    let nodes = BTreeMap::from([(me.0, RaftNode { database, addr })]);
    let membership = Membership::new(vec![[me.0].into()], nodes);
    machine.membership = StoredMembership::new(Some(next), membership);
}

/// Invalidates all dirty bitmaps of the volume, and marks all replica slots as used. Without this node's knowledge, the
/// old cluster may have removed this replica, and stopped marking the blocks that the replica lacks. The old cluster
/// may also have given any other slot to another replica.
fn doubt_bitmaps(v: &mut VolumeRecord, level: Level) {
    if level >= Level::REPLACING {
        v.begin_anew(v.epoch, |_| true);
        v.slots_used = SlotSet(u8::MAX);
    }
}

/// Rewrites a volume for the new cluster. Returns `None` if this node has no replica of the volume.
fn recover_volume(
    mut v: VolumeRecord,
    me: NodeId,
    lineage: LineageId,
    index: LogIndex,
) -> Option<(VolumeRecord, RecoveredVolume)> {
    v.replica(me)?;
    let known_epoch = v.epoch;
    let named = v.member(me);
    // If this replica was not in sync, this node does not know up to which epoch the replica has all writes, so no
    // epoch is known to be shared with the other replicas. The content of other replicas then counts as foreign, and is
    // compared [R17].
    let fork_epoch = if named.is_some() { known_epoch } else { Epoch(0) };
    // A replica that was not in sync gets an incarnation that no superblock records: the replica may have been a member
    // before, and must not be taken for a member now. Only a forced promotion makes it primary [R6].
    let incarnation = named.map_or_else(Incarnation::default, |m| m.incarnation);
    let member = Member { node: me, incarnation };
    v.fork(lineage, fork_epoch);
    v.epoch = Epoch(known_epoch.0.saturating_add(RECOVERED_EPOCH_STEP));
    v.reign = Reign(v.epoch.0);
    v.index = index;
    v.in_sync = vec![member];
    // The nodes of the other replicas are gone, and new nodes that get their ids must not inherit the replicas.
    v.replicas.retain(|replica| replica.node == me);
    if named.is_none() {
        v.continued_from.clear();
    }
    // An operator who recovers wants the volume served, but a demoted volume stays demoted.
    v.primary = (!v.demoted).then_some(member);
    v.primary_last = Some(member);
    let recovered = RecoveredVolume {
        id: v.id,
        name: v.name.clone(),
        fork_epoch,
        epoch: v.epoch,
        lineage,
        was_in_sync: named.is_some(),
    };
    Some((v, recovered))
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::failover::eligible_restarted;
    use blkrepl_cluster::fixture::{Cluster, VOL, member};
    use blkrepl_core::types::{ConfiguredReplica, LineageFork, ProposalKind, ReplicaSlot, Written};

    use super::*;

    /// A replica that was removed from the in-sync set while its node was down still has a superblock that says it is a
    /// member.
    #[test]
    fn r6_r17_a_copy_that_was_not_in_sync_is_promoted_by_force_only_and_shares_no_epoch_for_certain() {
        let mut c = Cluster::pair();
        let stale = c.report(member(2, 1).incarnation);
        c.propose_ok(member(1, 1), ProposalKind::Remove(member(2, 1)));
        let before = c.vol().clone();
        let (v, report) = recover_volume(before.clone(), NodeId(2), LineageId(9), LogIndex(50)).unwrap();
        assert!(!report.was_in_sync);
        eligible_restarted(&v, v.member(NodeId(2)).unwrap(), &stale).unwrap_err();
        assert_eq!(v.history, [LineageFork { lineage: before.lineage, fork_epoch: Epoch(0) }]);
        assert_eq!(v.epoch.0, before.epoch.0 + RECOVERED_EPOCH_STEP);
        // A replica that was in sync can be promoted without force, and the lineage forks at the last epoch that this
        // node knows.
        let (v, report) = recover_volume(before.clone(), NodeId(1), LineageId(9), LogIndex(50)).unwrap();
        assert!(report.was_in_sync);
        let mine = c.report(member(1, 1).incarnation);
        eligible_restarted(&v, v.member(NodeId(1)).unwrap(), &mine).unwrap();
        assert_eq!(v.history, [LineageFork { lineage: before.lineage, fork_epoch: before.epoch }]);
    }

    /// The new cluster gives out the ids of the lost nodes again.
    #[test]
    fn r19_a_new_node_inherits_neither_write_counts_nor_the_fence_time_of_a_lost_node() {
        let me = NodeId(1);
        let lost = NodeId(2);
        let written = Written { boot: 7, epoch: Epoch(2), writes: 900 };
        let mut machine = AppliedState { state: Cluster::pair().state, ..AppliedState::default() };
        machine.state.written.insert(VOL, [(me, written), (lost, written)].into());
        machine.state.services.slow_fences = [(me, 3), (lost, 4)].into();
        let services = &mut machine.state.services;
        let whole = Service { enabled: true, ..Service::default() };
        services.by_name.insert("log@n2".into(), Service { only_on: Some(lost), ..whole.clone() });
        services.every_node = [("log".into(), whole)].into();
        services.maintenance = Some(1);
        let cluster = ClusterId(5);
        let database = DatabaseId(6);
        let mut report = RecoverReport {
            old_cluster: None,
            cluster,
            database,
            volumes: Vec::new(),
            dropped: Vec::new(),
            nodes_lost: Vec::new(),
            state: ClusterState::default(),
        };
        rewrite(&mut machine, cluster, database, me, vec![LineageId(9)], &mut report);
        assert_eq!((machine.state.written(VOL, me), machine.state.written(VOL, lost)), (Some(written), None));
        assert_eq!(machine.state.services.slow_fences, [(me, 3)].into());
        let services = &machine.state.services;
        assert!(services.by_name.is_empty() && services.maintenance.is_none());
        assert!(!services.every_node["log"].enabled);
    }

    #[test]
    fn r12_a_recovered_copy_and_whoever_had_another_slot_may_have_been_replaced_unheard() {
        let before = Cluster::pair().vol().clone();
        let recovered = |level| {
            let (mut v, _) = recover_volume(before.clone(), NodeId(1), LineageId(9), LogIndex(50)).unwrap();
            doubt_bitmaps(&mut v, level);
            v
        };
        let v = recovered(Level::TENURES);
        assert_eq!((v.replicas.len(), v.replicas[0].since), (1, Epoch(0)));
        assert_eq!(v.free_slot(Level::TENURES), Some((ReplicaSlot(2), Epoch(0))));
        let mut v = recovered(Level::REPLACING);
        assert_eq!((v.replicas.len(), v.replicas[0].since), (1, v.epoch));
        // Every free slot counts as reused, even one that was never used as far as this node knows.
        for slot in (1..8).map(ReplicaSlot) {
            assert_eq!(v.free_slot(Level::REPLACING), Some((slot, v.epoch.next())));
            v.replicas.push(ConfiguredReplica { node: NodeId(9), slot, since: v.epoch, last_member: None });
        }
    }
}
