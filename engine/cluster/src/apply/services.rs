//! The rules about services [R28]. Each command is followed by [`settle`], which marks the runs that have to end.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{LogIndex, Member, NodeId, VolumeId};

use super::nodes::check_name;
use super::volumes::check_newest;
use super::{Effect, clients, grants, instances};
use crate::level::Level;
use crate::refused::Refused;
use crate::service::Author::{Cluster, Supervisor};
use crate::service::{PastRun, Phase, Progress, Run, Service, ServiceOp, ServiceSpec, base_name, short_line};
use crate::state::mirrors::Role;
use crate::state::{ClusterState, Duty};

pub(super) fn apply(state: &mut ClusterState, index: LogIndex, op: ServiceOp) -> Effect {
    if state.level < Level::SERVICES || state.level < Level::HEALTH && op.needs_health_level() {
        return Err(Refused::NeedsLevel);
    }
    if state.level < Level::SNAPSHOTS && op.has_snapshot_hooks()
        || state.level < Level::FLEET && op.asks_for_ublk()
    {
        return Err(Refused::NeedsLevel);
    }
    match op {
        ServiceOp::Create { name, spec, enabled } => create(state, name, *spec, enabled)?,
        ServiceOp::Update { name, spec } => update(state, &name, *spec)?,
        ServiceOp::Delete { name } => {
            delete(state, &name)?;
            state.jobs.release_service(&name);
        }
        ServiceOp::Enable { name, enabled } => {
            state.services.check_no_maintenance()?;
            let parts = find_parts(state, &name)?;
            parts.iter().try_for_each(|part| check_not_paused(&name, part))?;
            parts.into_iter().for_each(|part| {
                part.enabled = enabled;
                part.stranded = false;
            });
            state.jobs.release_service(&name);
        }
        ServiceOp::Pause { name, paused } => {
            // From `Level::REJOINING` on, a service may be paused while it starts, so that the start timeout does not
            // end a long start, such as a crash recovery.
            let may_start = state.level >= Level::REJOINING;
            let parts = find_parts(state, &name)?;
            let is_steady = |run: &Run| run.ending.is_none() && (may_start || run.started.is_some());
            if paused && parts.iter().any(|part| part.incoming.is_some() || !part.run.iter().all(is_steady)) {
                return Err(Refused::WrongState(format!(
                    "service {name} is starting, stopping or moving; begin its maintenance after that"
                )));
            }
            parts.into_iter().for_each(|part| part.paused = paused);
        }
        ServiceOp::Reset { name } => find_parts(state, &name)?.into_iter().for_each(|part| part.reset(None)),
        ServiceOp::ResetOn { name, node } => {
            find_parts(state, &name)?.into_iter().for_each(|part| part.reset(Some(node)));
        }
        ServiceOp::Maintenance { since } => {
            state.services.maintenance = since.map(|now| state.services.maintenance.unwrap_or(now));
        }
        ServiceOp::Forgive { name, nodes, aged } => forgive(find(state, &name)?, &nodes, aged),
        ServiceOp::Move { name, to } => move_group(state, index, &name, to, "by an operator")?,
        ServiceOp::Regroup { name, .. } | ServiceOp::Strand { name }
            if !state.must_regroup(&name, &state.services.group(&name)) =>
        {
            return Err(Refused::WrongState("the group may stay by now".into()));
        }
        ServiceOp::Strand { name } => find(state, &name)?.stranded = true,
        ServiceOp::Regroup { name, to } => {
            move_group(state, index, &name, to, &format!("with service {name}"))?;
        }
        ServiceOp::Offer { by, offers } => {
            check_newest(state, by)?;
            let hosts = &mut state.services.hosts;
            let _changed = if offers { hosts.insert(by.node) } else { hosts.remove(&by.node) };
        }
        ServiceOp::SlowFence { by, seconds } => {
            check_newest(state, by)?;
            state.services.slow_fences.insert(by.node, seconds);
            state.services.slow_fences.retain(|_, seconds| *seconds > 0);
        }
        ServiceOp::Report { name, run, by, time, progress } => {
            report(state, &name, run, by, time, &progress)?
        }
        ServiceOp::Assign { name, node } => assign(state, index, &name, node)?,
        ServiceOp::Lapse { name, run } => {
            let level = state.level;
            find_run(state, &name, run)?.end(level, Cluster, "its node was lost");
            finish(state, &name, run, None)?;
        }
    }
    settle(state);
    Ok(None)
}

fn find<'s>(state: &'s mut ClusterState, name: &str) -> Result<&'s mut Service, Refused> {
    if !state.services.by_name.contains_key(name) {
        check_name("service", name)?;
    }
    state
        .services
        .by_name
        .get_mut(name)
        .ok_or_else(|| Refused::NotFound(format!("service {name} does not exist")))
}

/// What an operator's command changes: the service, and its instances if it runs on every node.
fn find_parts<'s>(state: &'s mut ClusterState, name: &str) -> Result<Vec<&'s mut Service>, Refused> {
    check_name("service", name)?;
    let parts = state.services.parts_mut(name);
    if parts.is_empty() {
        return Err(Refused::NotFound(format!("service {name} does not exist")));
    }
    Ok(parts)
}

fn find_run<'s>(state: &'s mut ClusterState, name: &str, id: LogIndex) -> Result<&'s mut Run, Refused> {
    find(state, name)?
        .runs_mut()
        .find(|run| run.id == id)
        .ok_or_else(|| Refused::WrongState(format!("run {id} of {name} is over")))
}

/// Lets `nodes` run the service again, except a node that has failed again since the leader read its failure count.
/// Unless `aged`, the failures stay on record, so the next failure bars the node again.
fn forgive(service: &mut Service, nodes: &[(NodeId, u32)], aged: bool) {
    service.failures.retain(|node, failures| {
        let is_meant = nodes.contains(&(*node, failures.count));
        failures.barred &= !is_meant;
        !(is_meant && aged)
    });
    service.recent.retain(|(node, _)| service.failures.contains_key(node) || !aged);
}

fn check_not_paused(name: &str, service: &Service) -> Result<(), Refused> {
    if service.paused {
        return Err(Refused::Paused(name.into()));
    }
    Ok(())
}

fn create(state: &mut ClusterState, name: String, spec: ServiceSpec, enabled: bool) -> Result<(), Refused> {
    check_name("service", &name)?;
    if state.services.named(&name).is_some() {
        return Err(Refused::Exists(format!(
            "a service named {name} exists; `blkrepl service set` changes it"
        )));
    }
    if state.services.count() >= state.services_max() {
        return Err(Refused::maximum(state.services_max(), "services"));
    }
    check_spec(state, &name, &spec)?;
    replace(state, name, Service { spec, enabled, ..Service::default() });
    Ok(())
}

/// Stores a service that has no run, in place of any service of that name.
fn replace(state: &mut ClusterState, name: String, service: Service) {
    remove(state, &name);
    let services = &mut state.services;
    let all = if service.spec.every_node { &mut services.every_node } else { &mut *services.by_name };
    all.insert(name, service);
}

fn remove(state: &mut ClusterState, name: &str) {
    state.services.every_node.remove(name);
    state.services.by_name.retain(|other, _| base_name(other) != name);
}

fn update(state: &mut ClusterState, name: &str, spec: ServiceSpec) -> Result<(), Refused> {
    let times_change = state.level >= Level::REJOINING;
    let parts = find_parts(state, name)?;
    let service = &parts[0];
    let runs = parts.iter().any(|part| part.run.is_some());
    let enabled = service.enabled;
    let paused = service.paused;
    // A run must be stopped with the description that started it, so only a few fields may change meanwhile.
    let mut same = ServiceSpec { nodes: spec.nodes.clone(), restarts: spec.restarts, ..service.spec.clone() };
    same.snapshot.clone_from(&spec.snapshot);
    if times_change {
        same.start_timeout_ms = spec.start_timeout_ms;
        same.stop_timeout_ms = spec.stop_timeout_ms;
    }
    if runs && same != spec {
        return Err(Refused::Busy(format!(
            "only `nodes`, `restarts`, `snapshot` and the time-outs change while {name} runs; `blkrepl service stop \
             {name}` first"
        )));
    }
    check_spec(state, name, &spec)?;
    if same.every_node == spec.every_node {
        find_parts(state, name)?.into_iter().for_each(|part| {
            part.spec = spec.clone();
            part.stranded = false;
        });
    } else {
        replace(state, name.into(), Service { spec, enabled, paused, ..Service::default() });
    }
    Ok(())
}

fn check_spec(state: &ClusterState, name: &str, spec: &ServiceSpec) -> Result<(), Refused> {
    spec.validate()?;
    let services = &state.services;
    if let Some(used) = spec.volumes.iter().find(|used| state.volume_by_name(&used.name).is_none()) {
        return Err(Refused::NotFound(format!(
            "no volume is named {:?}; see `blkrepl volume list`",
            used.name
        )));
    }
    for volume in spec.volumes.iter().filter_map(|used| state.volume_by_name(&used.name)) {
        if !state.is_migrating(volume.id) {
            grants::check_none(volume, "a service uses it")?;
        }
    }
    if let Some(node) = spec.nodes.iter().find(|node| state.node_by_name(node).is_none()) {
        return Err(Refused::NotFound(format!("no node is named {node:?}; see `blkrepl node list`")));
    }
    let is_unknown =
        |other: &&String| *other == name || services.described().all(|(known, _)| known != *other);
    if let Some(other) = spec.after.iter().chain(&spec.with).find(is_unknown) {
        return Err(Refused::NotFound(format!("no other service is named {other:?}; create that one first")));
    }
    if let Some(other) = services.downstream(name).keys().find(|other| spec.after.contains(other)) {
        return Err(Refused::Invalid(format!(
            "service {other} starts after {name}, so {name} cannot start after it"
        )));
    }
    instances::check(state, name, spec)?;
    let mut group = BTreeMap::new();
    for other in &spec.with {
        if !group.contains_key(other) {
            group.append(&mut services.group(other));
        }
    }
    let is_joined = services.by_name.values().any(|other| other.spec.with.iter().any(|n| n == name));
    if group.values().any(|other| other.spec.migrate.is_some()) || is_joined && spec.migrate.is_some() {
        return Err(Refused::Invalid(
            "a service with `migrate` moves alone; leave `with` or `migrate` out".into(),
        ));
    }
    let own = services.group(name);
    let members = group.values().chain(own.values());
    let nodes: Vec<_> = members.filter_map(|member| Some(member.run.as_ref()?.node)).collect();
    if nodes.iter().any(|node| *node != nodes[0]) {
        return Err(Refused::WrongState(
            "the services of its group run on several nodes; move them to one first".into(),
        ));
    }
    let wanted: Vec<_> = spec.resources().collect();
    for (other, service) in services.described().filter(|(other, _)| *other != name) {
        if let Some(resource) = service.spec.resources().find(|resource| wanted.contains(resource)) {
            return Err(Refused::Busy(format!(
                "{resource} belongs to service {other}; use it through `after` and `with`"
            )));
        }
    }
    Ok(())
}

fn delete(state: &mut ClusterState, name: &str) -> Result<(), Refused> {
    if find_parts(state, name)?.iter().any(|part| part.run.is_some()) {
        return Err(Refused::Busy(format!("service {name} runs; `blkrepl service stop {name}` first")));
    }
    let names_it = |spec: &ServiceSpec| spec.after.iter().chain(&spec.with).any(|other| other == name);
    if let Some((other, _)) = state.services.described().find(|(_, other)| names_it(&other.spec)) {
        return Err(Refused::Busy(format!(
            "service {other} names {name} in `after` or `with`; delete or update it first"
        )));
    }
    remove(state, name);
    Ok(())
}

fn move_group(
    state: &mut ClusterState,
    index: LogIndex,
    name: &str,
    to: NodeId,
    why: &str,
) -> Result<(), Refused> {
    state.services.check_no_maintenance()?;
    let level = state.level;
    if state.services.every_node.contains_key(base_name(name)) {
        return Err(Refused::Invalid(format!(
            "service {name} runs on every node; its `nodes` can leave a node out"
        )));
    }
    if let Service { run: Some(run), incoming: Some(incoming), .. } = find(state, name)? {
        if run.node != to {
            return Err(Refused::WrongState(format!(
                "service {name} is migrating; a move to the node that it leaves cancels that"
            )));
        }
        incoming.end(level, Cluster, "the migration was cancelled");
        return Ok(());
    }
    let label = state.node_label(to);
    if !state.services.hosts.contains(&to) {
        return Err(Refused::WrongState(format!(
            "{label} runs no services: it is stopped, or has no [services] in node.toml"
        )));
    }
    for (other, member) in state.services.group(name) {
        check_not_paused(other, member)?;
        if (member.enabled || other == name) && !state.may_run(member, to) {
            return Err(if member.is_barred(to) {
                Refused::WrongState(format!(
                    "service {other} failed too often on {label}; `blkrepl service reset {other}` first"
                ))
            } else if let Some(first) = state.lacks_on(member, to) {
                Refused::WrongState(format!(
                    "service {other} starts after {first}, which may not run on {label}"
                ))
            } else {
                Refused::WrongState(format!("{label} is not among the `nodes` of service {other}"))
            });
        }
    }
    let service = find(state, name)?;
    if service.spec.migrate.is_some() && service.is_up() && service.runs().all(|run| run.node != to) {
        return begin_migration(state, index, name, to);
    }
    for_group(state, name, |member| {
        let stays = member.run.as_ref().is_some_and(|run| run.node == to);
        member.target = (!stays).then_some(to);
        member.stranded = false;
        if !stays {
            member.runs_mut().for_each(|run| run.end(level, Cluster, &format!("moved to {label} {why}")));
        }
    });
    Ok(())
}

fn for_group(state: &mut ClusterState, name: &str, change: impl FnMut(&mut Service)) {
    let group: BTreeSet<String> = state.services.group(name).into_keys().cloned().collect();
    state
        .services
        .by_name
        .iter_mut()
        .filter(|(name, _)| group.contains(*name))
        .map(|(_, s)| s)
        .for_each(change);
}

fn begin_migration(state: &mut ClusterState, index: LogIndex, name: &str, to: NodeId) -> Result<(), Refused> {
    let volumes = state.volumes_of(&state.services.by_name[name]);
    let shared: Vec<_> = volumes.filter(|volume| !volume.shared).map(|volume| volume.id).collect();
    let from = state.services.by_name[name].run.as_ref().map(|run| run.node);
    let hosts = from.and_then(|from| host_name(state, from)).zip(host_name(state, to));
    for volume in &shared {
        match (hosts.clone(), state.volumes.get_mut(volume)) {
            (Some((from, to)), Some(record)) if record.holder().is_none_or(|holder| holder == from) => {
                grants::begin_pair(record, from, to);
            }
            _ => drop(clients::share(state, *volume, true)?),
        }
    }
    let service = find(state, name)?;
    service.incoming = Some(Run::new(index, to, 0));
    service.shared = shared;
    Ok(())
}

/// The name under which every primary knows the clients on a node. That is certain only if they have the node's
/// certificate, and no other node is on the machine.
fn host_name(state: &ClusterState, node: NodeId) -> Option<String> {
    let machine = |node: &NodeId| state.nodes.get(node)?.addrs.control.rsplit_once(':').map(|(host, _)| host);
    let is_alone = state.nodes.keys().all(|other| *other == node || machine(other) != machine(&node));
    let has_tls = state.security.as_ref().is_some_and(|security| security.required);
    (state.level >= Level::FLEET && has_tls && is_alone).then(|| state.node_label(node))
}

fn assign(state: &mut ClusterState, index: LogIndex, name: &str, node: NodeId) -> Result<(), Refused> {
    let former = find(state, name)?.former;
    let is_early = state.services.missing_before(&state.services.by_name[name], Some(node)).is_some();
    if !state.starts_on(name)?.contains(&node) || is_early {
        return Err(Refused::WrongState(format!("service {name} cannot start on {node} any more")));
    }
    if let Some(former) = former.filter(|former| *former != node) {
        for volume in attached_to(state, name, former) {
            clients::evict(state, volume, state.node_label(former))?;
        }
    }
    let service = find(state, name)?;
    service.stranded = false;
    let pause_ms = std::mem::take(&mut service.pause_ms);
    service.run = Some(Run::new(index, node, if service.home == Some(node) { pause_ms } else { 0 }));
    for_group(state, name, |member| {
        member.home = Some(node);
        member.target = None;
    });
    Ok(())
}

/// The volumes of a service that are attached to a node.
fn attached_to(state: &ClusterState, name: &str, node: NodeId) -> Vec<VolumeId> {
    let label = state.node_label(node);
    let volumes = state.volumes_of(&state.services.by_name[name]);
    volumes.filter(|volume| volume.holder() == Some(&label)).map(|volume| volume.id).collect()
}

fn report(
    state: &mut ClusterState,
    name: &str,
    id: LogIndex,
    by: Member,
    time: u64,
    progress: &Progress,
) -> Result<(), Refused> {
    // Refuse a report from an earlier incarnation of the node. The report may be out of date: after a reboot, the new
    // incarnation starts every run that the cluster state assigns to the node.
    check_newest(state, by)?;
    let is_incoming = find(state, name)?.incoming.as_ref().is_some_and(|run| run.id == id);
    let level = state.level;
    let is_watched = state.services.maintenance.is_none();
    let run = find_run(state, name, id)?;
    if run.node != by.node {
        return Err(Refused::WrongState(format!("run {id} of {name} is not on {}", by.node)));
    }
    match progress {
        Progress::Prepared => run.phase = run.phase.max(Phase::Prepared),
        Progress::Started => {
            run.phase = run.phase.max(Phase::Running);
            run.started.get_or_insert(time);
        }
        Progress::Failed(why) => {
            let counts = run.ending.is_none() && !is_incoming && is_watched;
            run.end(level, Supervisor, why);
            if counts {
                find(state, name)?.count_failure(by.node, time);
            }
        }
        Progress::NotMigrated(to, why) => {
            let incoming = find(state, name)?.incoming.iter_mut();
            incoming.filter(|run| run.id == *to).for_each(|run| run.end(level, Supervisor, why));
        }
        Progress::Migrated => {
            run.end(level, Cluster, "migrated live");
            find(state, name)?.incoming.iter_mut().for_each(|run| run.started = Some(time));
        }
        Progress::Stopped | Progress::Unstarted => run.end(level, Supervisor, "stopped"),
        Progress::Aborted(why) => run.end(level, Supervisor, why),
    }
    if progress.is_end() {
        finish(state, name, id, Some(time))?;
    }
    // The history shows only the first reason for which a run was to end, so an abort during a stop would look like an
    // orderly stop. Add the abort to the history entry.
    if let Progress::Aborted(why) = progress
        && state.level >= Level::REJOINING
        && let Some(past) = find(state, name)?.history.front_mut()
    {
        past.forced = true;
        past.author = past.author.map(|_| Supervisor);
        if past.reason != short_line(why) {
            past.reason = short_line(&format!("{}; {why}", past.reason));
        }
    }
    if *progress == Progress::Stopped && !is_incoming {
        // The run has closed its NBD connections, so end its attachments here. Otherwise, after a change of primary,
        // the new primary would wait a minute for those connections to return.
        for volume in attached_to(state, name, by.node) {
            state.volumes.get_mut(&volume).into_iter().for_each(|volume| volume.attached = None);
        }
    }
    if matches!(progress, Progress::Stopped | Progress::Unstarted) && !is_incoming {
        // From now on, an attachment from this node belongs to another client, and must not be evicted.
        find(state, name)?.former = None;
    }
    Ok(())
}

/// Moves a run from the state to the service's history. If that run was the source of a live migration, the run on the
/// target node becomes the service's run.
fn finish(state: &mut ClusterState, name: &str, id: LogIndex, ended: Option<u64>) -> Result<(), Refused> {
    let run = find_run(state, name, id)?.clone();
    let node = state.node_label(run.node);
    let service = find(state, name)?;
    let incoming = service.incoming.take();
    let has_moved = incoming.as_ref().is_none_or(|incoming| incoming.id != id);
    if has_moved {
        service.home = incoming.as_ref().map(|run| run.node).or(service.home);
        service.run = incoming;
        service.former = Some(run.node);
    }
    let reason = run.ending.unwrap_or_default();
    service.remember(PastRun {
        node,
        started: run.started,
        ended,
        reason,
        forced: false,
        author: run.author,
    });
    for volume in std::mem::take(&mut service.shared) {
        state
            .volumes
            .get_mut(&volume)
            .into_iter()
            .for_each(|volume| volume.end_migration(state.applied, has_moved));
    }
    Ok(())
}

/// Marks every run that has to end. Such a run enters `Stopping` once the services that name its service in `after`
/// have stopped. In maintenance mode, all that waits until the mode is turned off.
pub(super) fn settle(state: &mut ClusterState) {
    instances::adjust(state);
    state.settle_mirrors();
    if state.services.maintenance.is_some() {
        return;
    }
    loop {
        let open = state.services.runs().filter(|(_, service, run)| !service.paused && run.ending.is_none());
        let due: Vec<_> =
            open.filter_map(|(_, service, run)| Some((run.id, must_end(state, service, run)?))).collect();
        if due.is_empty() {
            break;
        }
        for run in state.services.by_name.values_mut().flat_map(Service::runs_mut) {
            if let Some((_, why)) = due.iter().find(|(id, _)| *id == run.id) {
                run.end(state.level, Cluster, why);
            }
        }
    }
    let services = &mut state.services;
    let may_stop = |(name, service, run): &(&String, &Service, &Run)| {
        run.ending.is_some()
            && !service.paused
            && (service.incoming.as_ref() == Some(*run) || services.running_after(name).is_none())
    };
    let stopping: Vec<_> = services.runs().filter(may_stop).map(|(_, _, run)| run.id).collect();
    for service in services.by_name.values_mut() {
        service
            .runs_mut()
            .filter(|run| stopping.contains(&run.id))
            .for_each(|run| run.phase = Phase::Stopping);
        if mutated(Mutation::StartBeforeStop) {
            service.run.take_if(|run| run.phase == Phase::Stopping);
        }
    }
}

fn must_end(state: &ClusterState, service: &Service, run: &Run) -> Option<String> {
    if !service.enabled {
        Some("stopped by an operator".into())
    } else if let Some((name, mirror)) = state
        .mirror_holding(service)
        .filter(|(_, m)| m.role != Role::Superseded || state.level >= Level::MIRROR_CHOICES)
    {
        Some(mirror.role.sentence(name))
    } else if !state.services.hosts.contains(&run.node) {
        Some("its node was stopped".into())
    } else if service.only_on.is_some() && state.duties.get(&run.node) == Some(&Duty::Leaving) {
        Some("its node was told to leave the cluster".into())
    } else if !state.is_meant_for(service, run.node) || service.is_barred(run.node) {
        Some("its node was taken out of its `nodes`".into())
    } else {
        state
            .services
            .missing_before(service, Some(run.node))
            .map(|before| format!("service {before} went down"))
    }
}
