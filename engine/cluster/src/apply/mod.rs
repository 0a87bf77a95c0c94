//! Applies a command to the cluster state. Pure: the same state, index and command give the same result
//! on every node and in the simulator.
//!
//! A command takes effect completely or not at all; a refusal is a value with a reason. Every change of a volume's
//! config adds one to its epoch; a change of primary sets the reign to the new epoch. The volume rules are in
//! [`volumes`], and the node rules in [`nodes`] and [`joining`]. The rules about clients, which change no config and no
//! epoch, are in [`clients`]. [`level`] initialises the state of a new feature level.

mod backups;
mod clients;
mod fill;
mod fill_jobs;
mod findings;
mod grants;
mod history;
mod instances;
mod jobs;
mod joining;
mod labels;
mod level;
mod life;
#[cfg(test)]
mod life_tests;
#[cfg(test)]
mod many_tests;
mod mirrors;
mod nodes;
mod notices;
mod placement;
mod plans;
mod pools;
mod protection;
#[cfg(test)]
mod refusal_tests;
mod results;
mod schedules;
mod security;
mod services;
#[cfg(test)]
mod store_tests;
#[cfg(test)]
mod tests;
mod tidy;
mod volumes;
mod wishes;
mod written;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{Epoch, LogIndex, NodeId, Reign};

use crate::command::{Applied, ClusterOp, Command, Leadership};
use crate::level::Level;
use crate::notify;
use crate::refused::Refused;
use crate::state::jobs::JobOp;
use crate::state::security::SecurityOp;
use crate::state::{ClusterState, FIRST_VOLUMES_MAX, Invitation};
use tidy::Earlier;

/// The result of applying a command. On success it holds the volume's epoch after the change, if the command is about a
/// volume that still exists.
type Effect = Result<Option<Epoch>, Refused>;

/// Applies one committed command. Returns the remembered result if this request was applied before.
pub fn apply(state: &mut ClusterState, index: LogIndex, command: Command) -> Applied {
    state.applied = index;
    let request = command.request;
    let volume = results::volume_of(&command);
    if let Some(applied) = results::known(state, request, volume) {
        return applied.clone();
    }
    // A recovery removes nodes and volumes without a command, so a start looks for what is gone, too.
    let looks_anyway = state.level < Level::MANY_VOLUMES || matches!(command.op, ClusterOp::Register { .. });
    let earlier = Earlier::of(state, &command.op);
    let before = notify::Before::of(state, &command.op);
    let for_history = crate::history::Before::of(state, &command);
    let applied = match apply_op(state, index, request.node, command.op) {
        Ok(epoch) => Applied::Done { index, epoch },
        Err(reason) if state.level < Level::REASONS => {
            Applied::Refused(Refused::Sentence(reason.to_string()))
        }
        Err(reason) => Applied::Refused(reason),
    };
    let may_have_lost = earlier.tidy(state);
    if let Some(before) = before {
        before.compare(state);
    }
    if may_have_lost || looks_anyway {
        notify::findings::forget_gone(state);
    }
    if let Some(before) = for_history {
        before.compare(state);
    }
    // The check reads every volume, so a large state is checked only now and then.
    if state.volumes.len() <= FIRST_VOLUMES_MAX || request.number % 256 == 255 {
        debug_assert_eq!(state.check(), Ok(()), "a command broke an invariant of the cluster state");
    }
    results::remember(state, request, volume, applied.clone());
    applied
}

/// Says whether `state` would refuse one of these operations of the node `origin`, and changes nothing. Returns
/// the state that would follow.
///
/// # Errors
/// The refusal that [`apply`] would give, as a value at any feature level.
pub fn judge(state: &ClusterState, origin: NodeId, ops: Vec<ClusterOp>) -> Result<ClusterState, Refused> {
    on_copy(state, LogIndex(state.applied.0 + 1), origin, ops).map(|(_, copy)| copy)
}

/// Applies operations to a copy of the state. Returns the last epoch that one of them has named, and the copy.
fn on_copy(
    state: &ClusterState,
    index: LogIndex,
    origin: NodeId,
    ops: Vec<ClusterOp>,
) -> Result<(Option<Epoch>, ClusterState), Refused> {
    let mut epoch = None;
    let mut copy = state.clone();
    for op in ops {
        if copy.cluster.is_some() && copy.level < op.level() {
            return Err(Refused::NeedsLevel);
        }
        epoch = apply_op(&mut copy, index, origin, op)?.or(epoch);
    }
    Ok((epoch, copy))
}

/// Applies one committed command that was written under `leadership`. `None` if the command was decided under another
/// leadership: it has no effect, and because no result is remembered, the request may be retried [R1].
pub fn apply_under(
    state: &mut ClusterState,
    index: LogIndex,
    leadership: Leadership,
    command: Command,
) -> Option<Applied> {
    if command.only_under.is_some_and(|wanted| wanted != leadership) {
        state.applied = index;
        return None;
    }
    let applied = apply(state, index, command);
    if mutated(Mutation::FenceByTerm) {
        fence_by_term(state, index, leadership);
    }
    Some(applied)
}

/// Only for the mutation `FenceByTerm`: a new primary gets the Raft term as its reign.
fn fence_by_term(state: &mut ClusterState, index: LogIndex, leadership: Leadership) {
    for v in state.volumes.values_mut().filter(|v| v.index == index && v.reign.0 == v.epoch.0) {
        v.reign = Reign(leadership.term.min(v.epoch.0));
    }
}

/// Applies one operation. `origin` is the node that requested it.
fn apply_op(state: &mut ClusterState, index: LogIndex, origin: NodeId, op: ClusterOp) -> Effect {
    if !matches!(op, ClusterOp::InitCluster { .. }) && state.cluster.is_none() {
        return Err(Refused::NotFormed);
    }
    match op {
        ClusterOp::InitCluster { cluster, lease, nodes } => nodes::init_cluster(state, cluster, lease, nodes),
        ClusterOp::Register { node, incarnation, os_boot, addrs } => {
            nodes::register(state, node, incarnation, os_boot, addrs)
        }
        ClusterOp::AddNode(record) => nodes::add(state, record),
        ClusterOp::RemoveNode { node } => nodes::remove(state, node),
        ClusterOp::SetLease { lease } => nodes::set_lease(state, index, lease),
        ClusterOp::ForgetLongLeases { changed } => nodes::forget_long_leases(state, changed),
        ClusterOp::Invite { name, kind, key, now, expires, vote_only } => {
            let by = (state.level >= Level::REJOINING).then_some(origin);
            joining::invite(state, now, Invitation { name, kind, key, expires, by, vote_only })
        }
        ClusterOp::InviteAgain { node, key, expires } => {
            joining::invite_again(state, origin, node, key, expires)
        }
        ClusterOp::Batch(_) => Err(Refused::Invalid("a batch is no command of its own".into())),
        ClusterOp::Revoke { node } => joining::revoke(state, node),
        ClusterOp::Wrote { by, replicas } => written::note(state, by, replicas),
        ClusterOp::Admit { node, key, database, addrs, public_key } => {
            joining::admit(state, node, key, database, addrs, public_key)
        }
        ClusterOp::Pool(op) => pools::apply(state, index, origin, op),
        ClusterOp::SetDuty { node, duty } => joining::set_duty(state, node, duty).inspect(|_| {
            if duty.is_none() {
                jobs::follow_undrain(state, node);
            }
            // A node that leaves the cluster stops its instances of the services that run on every node.
            if !state.services.every_node.is_empty() {
                services::settle(state);
            }
        }),
        ClusterOp::Attach { volume, client, by, tenure, writes } => {
            clients::attach(state, index, volume, client, by, tenure, writes)
        }
        ClusterOp::Detach { volume, attachment, by } => clients::detach(state, volume, &attachment, by),
        ClusterOp::Evict { volume, client } => clients::evict(state, volume, client),
        ClusterOp::Share { volume, shared } => clients::share(state, volume, shared),
        ClusterOp::Grant { volume, op } => grants::apply(state, index, volume, op),
        ClusterOp::Placement(op) => placement::apply(state, index, op),
        ClusterOp::Job(JobOp::Begin(order)) if order.task.fills() => {
            fill_jobs::begin(state, index, *order).map(|()| None)
        }
        ClusterOp::Job(op) => {
            if let JobOp::End(id, end) = &op {
                fill_jobs::wind_up(state, *id, end);
            }
            jobs::apply(state, op).map(|()| None)
        }
        ClusterOp::Life(volume, op) => life::apply(state, volume, op).map(|()| None),
        ClusterOp::RaiseLevel(level) => level::raise(state, index, level),
        ClusterOp::Service(op) => services::apply(state, index, op),
        ClusterOp::Schedule(op) => schedules::apply(state, op).map(|()| None),
        ClusterOp::Notice(op) => notices::apply(state, index, op).map(|()| None),
        ClusterOp::Backup(op) => backups::apply(state, origin, op).map(|()| None),
        ClusterOp::Plan(op) => plans::apply(state, op).map(|()| None),
        ClusterOp::Label(op) => labels::apply(state, &op).map(|()| None),
        ClusterOp::LimitStore { volume, limit } => volumes::limit_store(state, volume, limit),
        ClusterOp::SetFill { volume, unfinished, fill } => {
            fill::set(state, volume, unfinished, fill).inspect(|_| state.settle_mirrors())
        }
        ClusterOp::Together(ops) if !ops.iter().all(ClusterOp::describes_a_volume) => {
            Err(Refused::Invalid("only the parts of a volume's description go together".into()))
        }
        ClusterOp::Together(ops) => {
            let (epoch, next) = on_copy(state, index, origin, ops)?;
            *state = next;
            Ok(epoch)
        }
        ClusterOp::Mirror(op) => mirrors::apply(state, index, op).map(|()| None),
        ClusterOp::Health(op) => findings::apply(state, op).map(|()| None),
        ClusterOp::History(report) => history::add(state, report),
        ClusterOp::Security(SecurityOp::RemoveClient(name)) => {
            security::apply(state, SecurityOp::RemoveClient(name.clone()))?;
            state.forget_host(&name);
            Ok(None)
        }
        ClusterOp::Security(op) => security::apply(state, op).map(|()| None),
        ClusterOp::CreateVolume { id, .. } if state.pools.abandoned.contains(&id) => {
            Err(Refused::WrongState("this creation was given up, or a later one has taken its place".into()))
        }
        ClusterOp::CreateVolume { .. }
        | ClusterOp::DeleteVolume { .. }
        | ClusterOp::AddReplica { .. }
        | ClusterOp::RemoveReplica { .. }
        | ClusterOp::Propose(_)
        | ClusterOp::Promote { .. }
        | ClusterOp::PromoteRestarted { .. }
        | ClusterOp::ForcePromote { .. }
        | ClusterOp::Resize { .. }
        | ClusterOp::ChangeSettings { .. }
        | ClusterOp::SetStore { .. }
        | ClusterOp::RenameVolume { .. } => volumes::apply(state, index, op),
    }
}
