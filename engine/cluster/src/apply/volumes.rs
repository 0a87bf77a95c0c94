//! The rules about volumes: who may change what [R2, R6, R9, R10, R17, R18, R25].

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{
    CHANGE_SLOT, ConfiguredReplica, Epoch, Geometry, LineageId, LogIndex, Member, NodeId, Proposal,
    ProposalKind, REPLICAS_MAX, Reign, ReplicaSlot, SlotSet, Store, VolumeId, VolumeSettings,
};

use super::nodes::check_name;
use super::{Effect, pools};
use crate::command::{ClusterOp, Prepared};
use crate::level::Level;
use crate::refused::{Refused, User};
use crate::state::pools::Location;
use crate::state::{ClusterState, NodeKind, Tenure, VolumeRecord, check_settings};

/// Maximum length of `continued_from`: the earlier incarnations of a member that was promoted after restarts.
const CONTINUED_MAX: usize = 16;

pub(super) fn apply(state: &mut ClusterState, index: LogIndex, op: ClusterOp) -> Effect {
    match op {
        ClusterOp::CreateVolume { id, name, geometry, settings, replicas, first, lineage, home } => {
            let new = New { id, name, geometry, settings, replicas, first, lineage, home };
            create(state, index, new)
        }
        ClusterOp::DeleteVolume { volume, expected_epoch, clears } => {
            let record = expect(state, volume, expected_epoch)?;
            state.check_users(record, |user| !user.is_client() || state.level >= Level::REPLACING)?;
            state.check_not_copied(volume, None)?;
            if clears {
                pools::leave_all_unplaced(state, volume)?;
            } else {
                pools::spare_unplaced(state, volume);
            }
            state.volumes.remove(&volume);
            let clients = state.security.as_mut().map(|security| &mut security.clients);
            if let Some(clients) =
                clients.filter(|all| all.values().any(|one| one.volumes.contains_key(&volume)))
            {
                for client in clients.values_mut() {
                    client.volumes.remove(&volume);
                }
            }
            Ok(None)
        }
        ClusterOp::AddReplica { volume, expected_epoch, node } => {
            change(state, index, volume, expected_epoch, |state, v| add_replica(state, v, node))
        }
        ClusterOp::RemoveReplica { volume, expected_epoch, node } => {
            change(state, index, volume, expected_epoch, |state, v| remove_replica(state, v, node))
        }
        ClusterOp::Propose(p) => change(state, index, p.volume, p.expected_epoch, |s, v| propose(s, v, &p)),
        ClusterOp::Promote { volume, expected_epoch, to, operator } => {
            change(state, index, volume, expected_epoch, |s, v| promote(s, v, to, operator))
        }
        ClusterOp::PromoteRestarted { volume, expected_epoch, to, operator } => {
            change(state, index, volume, expected_epoch, |s, v| promote_restarted(s, v, to, operator))
        }
        ClusterOp::ForcePromote { volume, expected_epoch, to, lineage, fork_epoch } => {
            change(state, index, volume, expected_epoch, |s, v| force(s, v, to, lineage, fork_epoch))
        }
        ClusterOp::Resize { volume, expected_epoch, size, prepared } => {
            change(state, index, volume, expected_epoch, |s, v| {
                // A restore enlarges the volume that it has renewed.
                let is_blank = v.unfinished().is_some_and(|fill| fill.before.is_none() && fill.job.is_none());
                if !is_blank || s.level < Level::BRANCHES {
                    v.check_finished()?;
                }
                resize(v, size, &prepared)
            })
        }
        ClusterOp::ChangeSettings { volume, expected_epoch, settings } => {
            change(state, index, volume, expected_epoch, |_, v| {
                check_settings(&settings)?;
                v.settings = settings;
                Ok(())
            })
        }
        ClusterOp::SetStore { volume, expected_epoch, store, prepared } => {
            change(state, index, volume, expected_epoch, |s, v| set_store(s, v, store, &prepared))
        }
        ClusterOp::RenameVolume { volume, from, to } => rename(state, volume, &from, to),
        ClusterOp::InitCluster { .. }
        | ClusterOp::Register { .. }
        | ClusterOp::AddNode(_)
        | ClusterOp::RemoveNode { .. }
        | ClusterOp::Attach { .. }
        | ClusterOp::Detach { .. }
        | ClusterOp::Evict { .. }
        | ClusterOp::Share { .. }
        | ClusterOp::SetLease { .. }
        | ClusterOp::Invite { .. }
        | ClusterOp::InviteAgain { .. }
        | ClusterOp::Revoke { .. }
        | ClusterOp::Wrote { .. }
        | ClusterOp::Batch(_)
        | ClusterOp::Admit { .. }
        | ClusterOp::Schedule(_)
        | ClusterOp::Pool(_)
        | ClusterOp::Security(_)
        | ClusterOp::SetDuty { .. }
        | ClusterOp::Service(_)
        | ClusterOp::Notice(_)
        | ClusterOp::Backup(_)
        | ClusterOp::Plan(_)
        | ClusterOp::ForgetLongLeases { .. }
        | ClusterOp::Grant { .. }
        | ClusterOp::Placement(_)
        | ClusterOp::Job(_)
        | ClusterOp::Life(..)
        | ClusterOp::Mirror(_)
        | ClusterOp::Label(_)
        | ClusterOp::LimitStore { .. }
        | ClusterOp::SetFill { .. }
        | ClusterOp::Together(_)
        | ClusterOp::Health(_)
        | ClusterOp::History(_)
        | ClusterOp::RaiseLevel(_) => unreachable!("not a command about a volume's config"),
    }
}

pub(super) fn limit_store(
    state: &mut ClusterState,
    volume: VolumeId,
    limit: Option<u64>,
) -> Result<Option<Epoch>, Refused> {
    if state.level < Level::STORE_2 {
        return Err(Refused::NeedsLevel);
    }
    let missing = || Refused::NoSuchVolume(volume.to_string());
    state.volumes.get_mut(&volume).ok_or_else(missing)?.store_limit = limit;
    Ok(None)
}

/// Compare-and-set: finds the volume at exactly the epoch expected.
fn expect(state: &ClusterState, volume: VolumeId, expected: Epoch) -> Result<&VolumeRecord, Refused> {
    let Some(record) = state.volumes.get(&volume) else {
        return Err(Refused::NoSuchVolume(volume.to_string()));
    };
    if record.epoch != expected {
        return Err(Refused::Overtaken(format!(
            "volume {} is at epoch {}, the request expects {expected}",
            record.name, record.epoch
        )));
    }
    Ok(record)
}

/// Runs `body` on a copy of the volume. Unless `body` refuses, adds one to the epoch and stores the copy. A change of
/// primary begins a new reign. Every change except another promotion after a restart clears `continued_from`.
pub(super) fn change(
    state: &mut ClusterState,
    index: LogIndex,
    volume: VolumeId,
    expected: Epoch,
    body: impl FnOnce(&ClusterState, &mut VolumeRecord) -> Result<(), Refused>,
) -> Effect {
    let before = expect(state, volume, expected)?;
    let mut record = before.clone();
    record.continued_from.clear();
    body(state, &mut record)?;
    record.epoch = before.epoch.next();
    record.index = index;
    if record.primary.is_some() && record.primary != before.primary {
        record.reign = Reign(record.epoch.0);
        record.primary_last = record.primary;
    }
    let epoch = record.epoch;
    pools::leave_unplaced(state, volume, |node| record.replica(node).is_some());
    state.volumes.insert(volume, record);
    Ok(Some(epoch))
}

struct New {
    id: VolumeId,
    name: String,
    geometry: Geometry,
    settings: VolumeSettings,
    replicas: Vec<NodeId>,
    first: Member,
    lineage: LineageId,
    home: Option<String>,
}

fn create(state: &mut ClusterState, index: LogIndex, new: New) -> Effect {
    check_name("volume", &new.name)?;
    if state.volumes.contains_key(&new.id) {
        return Err(Refused::Exists(format!("volume {} exists; its id is never reused", new.id)));
    }
    if state.volume_by_name(&new.name).is_some() {
        return Err(Refused::name_taken("volume", &new.name));
    }
    if new.home.is_some() && state.level < Level::REPLACING {
        return Err(Refused::NeedsLevel);
    }
    let home = new.home.as_ref().unwrap_or(&new.name);
    check_name("volume", home)?;
    if let Some(other) = state.volume_by_stem(home) {
        return Err(Refused::Overtaken(format!("the files of volume {} have the name {home}", other.name)));
    }
    if state.volumes.len() >= state.volumes_max() {
        return Err(Refused::maximum(state.volumes_max(), "volumes"));
    }
    check_settings(&new.settings)?;
    let g = new.geometry;
    Geometry::new(g.size(), g.block_size(), g.region_size()).map_err(|e| Refused::Invalid(e.to_string()))?;
    let mut nodes = new.replicas;
    nodes.sort_unstable();
    nodes.dedup();
    if nodes.len() > REPLICAS_MAX {
        return Err(Refused::Invalid(format!("a volume has at most {REPLICAS_MAX} replicas")));
    }
    if !nodes.contains(&new.first.node) {
        return Err(Refused::Invalid(format!(
            "{} is to be the first member but holds no replica",
            new.first.node
        )));
    }
    nodes.iter().try_for_each(|node| check_data_node(state, *node))?;
    for &node in &nodes {
        let pool = state.pools.location(new.id, node).and_then(Location::pool);
        let closed = |_| Refused::Overtaken(format!("{} is being emptied", state.node_label(node)));
        state.check_open(node, pool).map_err(closed)?;
    }
    check_newest(state, new.first)?;
    let mut slots_used = SlotSet::default();
    let mut replicas = Vec::with_capacity(nodes.len());
    for (slot, node) in (0u8..).map(ReplicaSlot).zip(nodes) {
        slots_used.insert(slot);
        let last_member = (node == new.first.node).then_some(new.first.incarnation);
        replicas.push(ConfiguredReplica { node, slot, since: Epoch(0), last_member });
    }
    let mut settings = new.settings;
    let old_default = settings.intent_regions_max == VolumeSettings::FIRST_INTENT_REGIONS_MAX;
    if state.level >= Level::TENURES && old_default {
        // The node that built the command did not know yet that the feature level had risen, and used the first
        // release's default limit.
        settings.intent_regions_max = VolumeSettings::default().intent_regions_max;
    }
    let record = VolumeRecord {
        settings,
        replicas,
        slots_used,
        tenure: (state.level >= Level::TENURES).then(|| Tenure::first(None)),
        home: new.home,
        ..VolumeRecord::new(new.id, new.name, new.geometry.with_store(None), new.first, new.lineage, index)
    };
    state.volumes.insert(record.id, record);
    Ok(Some(Epoch(1)))
}

/// Renames a volume. Its files keep their names (`file_stem`). Neither the config nor the epoch changes, because
/// replicas do not know the volume's name.
pub(super) fn rename(state: &mut ClusterState, volume: VolumeId, from: &str, to: String) -> Effect {
    if state.level < Level::REPLACING {
        return Err(Refused::NeedsLevel);
    }
    check_name("volume", &to)?;
    let missing = || Refused::NoSuchVolume(volume.to_string());
    let record = state.volumes.get(&volume).ok_or_else(missing)?;
    if state.volume_by_name(&to).is_some() {
        return Err(Refused::name_taken("volume", &to));
    }
    if record.name != from {
        return Err(Refused::Overtaken(format!("volume {from} is named {} by now", record.name)));
    }
    record.check_not_retired()?;
    // A mirror knows its volumes by their ids.
    state.check_users(record, |user| !user.is_mirror())?;
    let record = state.volumes.get_mut(&volume).ok_or_else(missing)?;
    let home = record.file_stem().to_owned();
    record.home = Some(home).filter(|home| *home != to);
    record.formerly = Some(std::mem::replace(&mut record.name, to));
    Ok(Some(record.epoch))
}

pub(super) fn check_data_node(state: &ClusterState, node: NodeId) -> Result<(), Refused> {
    match state.nodes.get(&node) {
        None => Err(Refused::NoSuchNode(node)),
        Some(record) if record.kind == NodeKind::Witness => Err(Refused::Witness(record.name.clone())),
        Some(_) => Ok(()),
    }
}

/// [R2, R10]: only the newest registered incarnation of a node may enter a config.
pub(super) fn check_newest(state: &ClusterState, member: Member) -> Result<(), Refused> {
    match state.newest(member.node) {
        Some(newest) if newest == member.incarnation || mutated(Mutation::R2) => Ok(()),
        Some(newest) => Err(Refused::Overtaken(format!(
            "{} runs as {newest} now, the request names run {}",
            member.node, member.incarnation
        ))),
        None => Err(Refused::WrongState(format!("{} has not registered; start it first", member.node))),
    }
}

fn check_member(v: &VolumeRecord, member: Member) -> Result<(), Refused> {
    match v.member(member.node) {
        Some(named) if named == member || mutated(Mutation::R10) => Ok(()),
        Some(named) => Err(Refused::NotInSync(format!(
            "{} is in sync as run {}, the request names run {}",
            member.node, named.incarnation, member.incarnation
        ))),
        None => {
            Err(Refused::NotInSync(format!("{} is not in the in-sync set of volume {}", member.node, v.name)))
        }
    }
}

fn insert_member(v: &mut VolumeRecord, member: Member) -> Result<(), Refused> {
    let Some(replica) = v.replicas.iter_mut().find(|r| r.node == member.node) else {
        return Err(Refused::NotFound(format!("{} holds no replica of volume {}", member.node, v.name)));
    };
    replica.last_member = Some(member.incarnation);
    v.in_sync.push(member);
    v.in_sync.sort_unstable();
    Ok(())
}

fn add_replica(state: &ClusterState, v: &mut VolumeRecord, node: NodeId) -> Result<(), Refused> {
    check_data_node(state, node)?;
    if v.replica(node).is_some() {
        return Err(Refused::Exists(format!("{node} holds a replica of volume {} already", v.name)));
    }
    state.check_open(node, None)?;
    if state.pools.leftover(v.id, node).is_some() {
        let node = state.node_label(node);
        return Err(Refused::Busy(format!(
            "{node} still has to remove its last replica of {}, and does so while the volume is served; try \
             again. If that replica's pool is dead, first forget it with `blkrepl pool remove`",
            v.name
        )));
    }
    let Some((slot, since)) = v.free_slot(state.level) else {
        return Err(if v.geometry.store().is_some() {
            Refused::NoRoom(format!(
                "volume {} has the {} replicas that snapshots allow; remove one first",
                v.name,
                REPLICAS_MAX - 1
            ))
        } else if state.level < Level::REPLACING {
            Refused::NoRoom(format!(
                "volume {} has given out all of its {REPLICAS_MAX} replica slots, and none is reused",
                v.name
            ))
        } else {
            Refused::NoRoom(format!(
                "volume {} has its maximum of {REPLICAS_MAX} replicas; remove one first",
                v.name
            ))
        });
    };
    v.slots_used.insert(slot);
    v.replicas.push(ConfiguredReplica { node, slot, since, last_member: None });
    v.replicas.sort_unstable_by_key(|r| r.node);
    Ok(())
}

pub(super) fn remove_replica(
    state: &ClusterState,
    v: &mut VolumeRecord,
    node: NodeId,
) -> Result<(), Refused> {
    if v.replica(node).is_none() {
        return Err(Refused::NotFound(format!("{node} holds no replica of volume {}", v.name)));
    }
    if v.member(node).is_some() {
        return Err(Refused::WrongState(format!(
            "{node} is in sync for volume {}; stop it first, or move the primary",
            v.name
        )));
    }
    forget_replica(state, v, node);
    Ok(())
}

fn forget_replica(state: &ClusterState, v: &mut VolumeRecord, node: NodeId) {
    v.replicas.retain(|r| r.node != node);
    v.relocation = None;
    // After a forced promotion, an out-of-sync replica may hold writes that the volume has discarded, and the dirty
    // bitmaps of the leaving replica may be the only record of those writes. So out-of-sync replicas are compared in
    // full when they return [R17]. A replica that was never in sync is left alone: it is compared in full anyway, and
    // its resync must not start over.
    if state.level >= Level::REPLACING && !v.history.is_empty() {
        let here: Vec<NodeId> = v.in_sync.iter().map(|m| m.node).collect();
        v.begin_anew(v.epoch.next(), |r| r.last_member.is_some() && !here.contains(&r.node));
    }
}

/// [R9]: only the incarnation that the config names as primary changes membership, and only while no newer incarnation
/// of its node has registered.
fn propose(state: &ClusterState, v: &mut VolumeRecord, p: &Proposal) -> Result<(), Refused> {
    if v.primary != Some(p.by) {
        let who = v.primary.map_or("none".into(), |m| format!("{} run {}", m.node, m.incarnation));
        return Err(Refused::WrongState(format!(
            "the primary of volume {} is {who}, not {} run {}",
            v.name, p.by.node, p.by.incarnation
        )));
    }
    check_newest(state, p.by)?;
    match p.kind {
        ProposalKind::Remove(m) => remove_member(v, m, p.by)?,
        ProposalKind::Join(m) => {
            check_newest(state, m)?;
            if let Some(named) = v.member(m.node) {
                return Err(Refused::WrongState(format!(
                    "{} is in sync already, as run {}; that one must be removed first",
                    m.node, named.incarnation
                )));
            }
            insert_member(v, m)?;
        }
        ProposalKind::Move(to) => take_role(state, v, to)?,
        ProposalKind::HandOver(to) => {
            take_role(state, v, to)?;
            v.in_sync.retain(|x| *x != p.by);
        }
        ProposalKind::Demote => {
            v.primary = None;
            v.demoted = true;
        }
        ProposalKind::Bump => {}
        ProposalKind::DropStore(id) if v.geometry.store().is_some_and(|store| store.id == id) => {
            set_store(state, v, None, &[])?
        }
        ProposalKind::DropStore(_) => {
            return Err(Refused::NotFound(format!("volume {} has no such snapshot space", v.name)));
        }
        ProposalKind::Drop(_) if state.level < Level::REPLACING => return Err(Refused::NeedsLevel),
        ProposalKind::Drop(m) => {
            remove_member(v, m, p.by)?;
            if !mutated(Mutation::DropKeepsReplica) {
                forget_replica(state, v, m.node);
            }
        }
    }
    Ok(())
}

fn remove_member(v: &mut VolumeRecord, member: Member, by: Member) -> Result<(), Refused> {
    check_member(v, member)?;
    if member.node == by.node {
        return Err(Refused::Invalid("a primary cannot remove itself; it hands over".into()));
    }
    v.in_sync.retain(|m| *m != member);
    Ok(())
}

fn take_role(state: &ClusterState, v: &mut VolumeRecord, to: Member) -> Result<(), Refused> {
    if v.primary == Some(to) {
        return Err(Refused::WrongState(format!("{} is the primary of volume {} already", to.node, v.name)));
    }
    check_member(v, to)?;
    check_newest(state, to)?;
    v.primary = Some(to);
    v.demoted = false;
    Ok(())
}

fn check_demoted(v: &VolumeRecord, operator: bool) -> Result<(), Refused> {
    if v.demoted && !operator {
        return Err(Refused::WrongState(format!(
            "volume {} was demoted by an operator; only `promote` gives it a primary",
            v.name
        )));
    }
    Ok(())
}

fn promote(state: &ClusterState, v: &mut VolumeRecord, to: Member, operator: bool) -> Result<(), Refused> {
    check_demoted(v, operator)?;
    take_role(state, v, to)
}

/// [R6]: after every member has restarted, the new incarnation of one member takes over as the only member. A demoted
/// volume was drained and flushed on all members, so any restarted member holds every write, and need not wait for the
/// others.
fn promote_restarted(
    state: &ClusterState,
    v: &mut VolumeRecord,
    to: Member,
    operator: bool,
) -> Result<(), Refused> {
    check_demoted(v, operator)?;
    let still = v.in_sync.iter().find(|m| !state.has_restarted(**m));
    if let Some(m) = still
        && !v.demoted
    {
        return Err(Refused::NotInSync(format!(
            "{} is in sync as run {} and is not known to have restarted; wait for it, or force",
            m.node, m.incarnation
        )));
    }
    let Some(named) = v.member(to.node) else {
        return Err(Refused::NotInSync(format!(
            "{} is not in the in-sync set of volume {}",
            to.node, v.name
        )));
    };
    if !state.has_restarted(named) {
        return Err(Refused::NotInSync(format!(
            "{} has not restarted; promote the run that is in sync",
            to.node
        )));
    }
    check_newest(state, to)?;
    let chain = v.in_sync.len() == 1;
    let mut continued = if chain { expect(state, v.id, v.epoch)?.continued_from.clone() } else { Vec::new() };
    continued.push(named.incarnation);
    if continued.len() > CONTINUED_MAX {
        continued.remove(0);
    }
    v.in_sync.clear();
    insert_member(v, to)?;
    v.continued_from = continued;
    v.primary = Some(to);
    v.demoted = false;
    Ok(())
}

/// [R17]: a forced promotion. Makes the replica that an operator chose the primary and only member, and begins a new
/// lineage.
fn force(
    state: &ClusterState,
    v: &mut VolumeRecord,
    to: Member,
    lineage: LineageId,
    fork_epoch: Epoch,
) -> Result<(), Refused> {
    check_newest(state, to)?;
    if v.lineage == lineage || v.history.iter().any(|fork| fork.lineage == lineage) {
        return Err(Refused::WrongState(format!("lineage {lineage} is not new; draw another and retry")));
    }
    if fork_epoch > v.epoch {
        return Err(Refused::Invalid(format!(
            "fork epoch {fork_epoch} lies beyond the volume's epoch {}",
            v.epoch
        )));
    }
    if !mutated(Mutation::R17) {
        v.fork(lineage, fork_epoch);
    }
    v.in_sync.clear();
    insert_member(v, to)?;
    // Set the reign here, so that a forced promotion of the current primary begins a new reign, too.
    v.primary = Some(to);
    v.demoted = false;
    v.reign = Reign(v.epoch.next().0);
    v.primary_last = Some(to);
    Ok(())
}

/// [R25]: a volume can only grow, and only if every member has prepared space and metadata for the new size.
fn resize(v: &mut VolumeRecord, size: u64, prepared: &[Prepared]) -> Result<(), Refused> {
    let old = v.geometry;
    if size <= old.size() {
        return Err(Refused::Invalid(format!(
            "volume {} has {} bytes and only grows; ask for more",
            v.name,
            old.size()
        )));
    }
    for m in &v.in_sync {
        let ready = prepared.iter().find(|p| p.member == *m).map_or(0, |p| p.size);
        if ready < size && !mutated(Mutation::R25) {
            return Err(Refused::NotInSync(format!(
                "{} is ready for {ready} bytes, not for {size}; prepare space and metadata on it first",
                m.node
            )));
        }
    }
    v.geometry = old.of_size(size).map_err(|e| Refused::Invalid(e.to_string()))?;
    Ok(())
}

/// [R25]: a store is made or enlarged only if every member has prepared it, and never shrinks. Its change map takes a
/// replica slot.
fn set_store(
    state: &ClusterState,
    v: &mut VolumeRecord,
    store: Option<Store>,
    prepared: &[Member],
) -> Result<(), Refused> {
    if state.level < Level::SNAPSHOTS {
        return Err(Refused::NeedsLevel);
    }
    if store.is_none() {
        state.check_users(v, User::is_mirror)?;
    }
    let geometry = v.geometry.with_store(store);
    geometry.check().map_err(|e| Refused::Invalid(e.to_string()))?;
    if let Some(store) = store {
        if let Some(old) = v.geometry.store().filter(|old| !store.covers(*old)) {
            return Err(Refused::Invalid(format!(
                "volume {} has {} bytes of snapshot space, which only grows",
                v.name, old.size
            )));
        }
        if let Some(replica) = v.replicas.iter().find(|r| r.slot == CHANGE_SLOT) {
            let name = &v.name;
            let node = state.node_label(replica.node);
            return Err(Refused::Invalid(format!(
                "snapshots need the replica slot that {node} has in volume {name}; remove that replica, and add it \
                 again if the volume then has fewer than 7"
            )));
        }
        if let Some(member) = v.in_sync.iter().find(|m| !prepared.contains(m)) {
            return Err(Refused::Overtaken(format!("{} has not prepared the snapshot space", member.node)));
        }
        v.slots_used.insert(CHANGE_SLOT);
    }
    v.geometry = geometry;
    Ok(())
}
