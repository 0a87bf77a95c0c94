//! `node remove` and `node replace`.

use std::collections::BTreeSet;
use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::health::listed;
use blkrepl_api::request::{NodeRemove, NodeReplace};
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::jobs::{Removal, Task};
use blkrepl_cluster::planner;
use blkrepl_cluster::{ClusterOp, ClusterState, Duty, VolumeRecord};
use blkrepl_core::types::NodeId;
use blkrepl_membership::cluster::lookup::find_node;
use blkrepl_membership::cluster::rpc::STATUS_CALL_TIMEOUT;
use blkrepl_membership::events::NewEvent;

use super::JobRunner;
use super::attend::Stage;
use super::drain::foresee_services;
use crate::operations::node::join::meaning;
use crate::operations::volume::removal::{self, RemovalOptions};
use crate::operations::volume::{locations, replicas};

fn flags(lost: bool, discard_differing: bool) -> String {
    [lost.then_some(" --lost"), discard_differing.then_some(" --discard-differing")]
        .into_iter()
        .flatten()
        .collect()
}

/// Removes a node, with its replicas, from the cluster.
pub(crate) async fn remove(runner: &Arc<JobRunner>, request: &NodeRemove) -> Result<Done, Refusal> {
    let NodeRemove { node: ref name, lost, discard_differing, dry_run } = *request;
    let command = format!("node remove {name}{}", flags(lost, discard_differing));
    if !dry_run && let Some(stage) = resume(runner, &command, name).await? {
        return Ok(answer(runner, stage, name, lost));
    }
    let state = runner.cluster.state();
    let node = find_node(&state, name)?;
    let removal = Removal { node, is_lost: lost, discards_differing: discard_differing, heir: None };
    check_removal(runner, &state, &removal).await?;
    // Check everything before the first change, so that a node that cannot leave because of one volume or service loses
    // none of its replicas.
    state.check_all_removable(node)?;
    check_equal(runner, &state, &removal).await?;
    let services = if lost { Vec::new() } else { foresee_services(&state, node)? };
    if dry_run {
        runner.try_begin(&command, Task::Remove(removal.clone()))?;
        let all = volumes_on(&state, node);
        let mut kept = all.clone();
        kept.retain(|it| {
            state.keeps_copies_without(it, &removal) && state.wish(it).copies >= it.replicas.len()
        });
        let (facts, rooms) = runner.gather_all(&state).await;
        let found = if lost { Vec::new() } else { planner::successors(&state, node, &kept, &facts, &rooms)? };
        let mut lines = Vec::new();
        for record in all {
            let mut line = replicas::plan(&runner.cluster, &state, record, node).await?;
            match kept.iter().position(|it| it.id == record.id).map(|at| found.get(at)) {
                Some(Some(Ok(to))) if !record.is_first_copy(node) => {
                    line += &format!(
                        "; before that, the cluster would make another copy on {}",
                        state.node_label(*to)
                    );
                }
                Some(Some(Err(why))) => {
                    line += &format!("; {why}. The cluster would make one as soon as a node can")
                }
                Some(_) => line += "; the cluster would make another copy as soon as a node can take it",
                None => {}
            }
            lines.push(line);
        }
        lines.extend(services);
        lines.push(format!("{name} would leave the cluster"));
        lines.extend(meaning(&state, Some(node)).map(|meaning| format!("After that: {meaning}")));
        lines.extend(level_warning(runner, &state, node).map(|warning| format!("WARNING: {warning}")));
        return Ok(Done::of_cluster(lines.join("\n")));
    }
    let warning = if runner.is_working_on(&command) { None } else { level_warning(runner, &state, node) };
    let mut done = answer(runner, runner.begin(&command, Task::Remove(removal)).await?, name, lost);
    done.text.extend(warning.map(|warning| format!("\nWARNING: {warning}")));
    Ok(done)
}

/// Replaces a node: its replicas are copied to the node `by`, and then the node is removed.
pub(crate) async fn replace(runner: &Arc<JobRunner>, request: &NodeReplace) -> Result<Done, Refusal> {
    let NodeReplace {
        node: ref old,
        ref by,
        lost,
        discard_differing,
        as_file,
        ref pool,
        ref disks,
        no_room_check,
        dry_run,
    } = *request;
    let mut command = format!("node replace {old} --by {by}{}", flags(lost, discard_differing));
    command.extend(as_file.then_some(" --as-file"));
    command.extend(pool.iter().map(|pool| format!(" --pool {pool}")));
    command.extend(disks.iter().map(|disk| format!(" --disk {}", String::from(disk.clone()))));
    if !dry_run && let Some(stage) = resume(runner, &command, old).await? {
        return Ok(answer(runner, stage, old, lost));
    }
    let state = runner.cluster.state();
    let new = state.node_by_name(by).ok_or_else(|| {
        RefusalKind::NotFound.with(format!(
            "no node is named {by}; let it join first: `blkrepl node add {by}` here, then `blkrepl join TOKEN \
             --listen ADDRESS` there"
        ))
    })?;
    let node = find_node(&state, old)?;
    if node == new.id {
        return Err(Refusal::invalid(format!("{old} cannot replace itself")));
    }
    let mut removal = Removal { node, is_lost: lost, discards_differing: discard_differing, heir: None };
    check_removal(runner, &state, &removal).await?;
    if new.incarnation.is_none() {
        let text = format!("{by} has not run yet; start it (`systemctl enable --now blkrepl` there)");
        return Err(RefusalKind::Unreachable.with(text));
    }
    // The job waits some seconds for it, and then fails.
    if dry_run
        && !volumes_on(&state, node).is_empty()
        && runner.cluster.probe(new.id, STATUS_CALL_TIMEOUT * 2).await.is_err()
    {
        return Err(RefusalKind::Unreachable.with(format!("{by} does not answer; start it")));
    }
    check_equal(runner, &state, &removal).await?;
    let heir = locations::heir(&state, request, node, new.id)?;
    let mut warnings = Vec::from_iter(planner::check_heir_services(&state, node, new.id));
    warnings.extend(level_warning(runner, &state, node));
    let is_first = dry_run || !runner.is_working_on(&command);
    if !is_first {
        warnings.clear();
    } else if !no_room_check {
        let (facts, rooms) = runner.gather_all(&state).await;
        warnings.extend(planner::check_heir_room(&state, node, &heir, &facts, &rooms)?);
    }
    removal.heir = Some(heir);
    let mut done = if dry_run {
        runner.try_begin(&command, Task::Remove(removal))?;
        let names = Vec::from_iter(volumes_on(&state, node).into_iter().map(|volume| &volume.name));
        let copies = if names.is_empty() {
            String::new()
        } else {
            format!("{by} would get {}, and then ", listed(&names))
        };
        Done::of_cluster(format!("{copies}{old} would leave the cluster"))
    } else {
        answer(runner, runner.begin(&command, Task::Remove(removal)).await?, old, lost)
    };
    done.text.extend(warnings.iter().map(|warning| format!("\nWARNING: {warning}")));
    Ok(done)
}

/// Goes on with the job of a command, unless that job has removed an earlier node of this `name`.
async fn resume(runner: &JobRunner, command: &str, name: &str) -> Result<Option<Stage>, Refusal> {
    let stage = runner.resume(command).await?;
    Ok(stage.filter(|stage| {
        matches!(stage, Stage::Going(_)) || runner.cluster.state().node_by_name(name).is_none()
    }))
}

fn level_warning(runner: &JobRunner, state: &ClusterState, node: NodeId) -> Option<String> {
    runner.cluster.control.holds_level(node).then(|| {
        format!(
            "without {}, the feature level rises above {1}, and NO NODE CAN BE DOWNGRADED any more. To prevent that, \
             first give another node `feature_level_max = {1}`",
            state.node_label(node),
            u32::from(state.level)
        )
    })
}

/// The volumes that have a replica on a node, sorted by name.
fn volumes_on(state: &ClusterState, id: NodeId) -> Vec<&VolumeRecord> {
    let mut here: Vec<_> = state.volumes.values().filter(|v| v.replica(id).is_some()).collect();
    here.sort_by_key(|record| &record.name);
    here
}

async fn check_equal(runner: &JobRunner, state: &ClusterState, removal: &Removal) -> Result<(), Refusal> {
    let terms = RemovalOptions {
        lost: removal.is_lost,
        discard_differing: removal.discards_differing,
        dry_run: false,
    };
    removal::check_equal(
        &runner.ops,
        &volumes_on(state, removal.node),
        &state.node_label(removal.node),
        terms,
    )
    .await
}

async fn check_removal(runner: &JobRunner, state: &ClusterState, removal: &Removal) -> Result<(), Refusal> {
    let cluster = &runner.cluster;
    let node = removal.node;
    let name = state.node_label(node);
    if state.nodes.len() == 1 {
        let text = format!("{name} is the only node; to end the cluster, stop it and remove its files");
        return Err(Refusal::invalid(text));
    }
    if node == cluster.config.id {
        return Err(Refusal::invalid(format!(
            "{name} cannot remove itself; run the command on another node"
        )));
    }
    let inherits = |other: &Removal| other.heir.as_ref().is_some_and(|heir| heir.node == node);
    if let Some((job, _)) = state.jobs.removals().find(|(_, other)| inherits(other) && !removal.is_lost) {
        return Err(RefusalKind::InUse.with(format!(
            "job {0}, `{1}`, copies replicas to {name}; wait for it, or type `blkrepl job cancel {0}`",
            job.id, job.order.command
        )));
    }
    cluster.judge(ClusterOp::SetDuty { node, duty: Some(Duty::Leaving) })?;
    cluster.check_quorum().await?;
    state.check_presence(removal, cluster.probe(node, STATUS_CALL_TIMEOUT * 2).await.is_ok())
}

fn answer(runner: &JobRunner, stage: Stage, name: &str, lost: bool) -> Done {
    if let Stage::Going(done) = stage {
        return done;
    }
    let state = runner.cluster.state();
    let text = format!("{name} is no longer part of the cluster");
    runner.events.record(None, NewEvent::new(EventKind::NodeRemoved, text.clone()));
    // A node that runs deletes its keys when it learns of its removal.
    let warning = (lost && state.security.is_some()).then(|| {
        "Unless it only voted, it has the key of the certificate authority; if its disk may be in the wrong hands, \
         type `blkrepl secure --rotate`"
            .into()
    });
    let sentences = Vec::from_iter(
        [Some(text), warning, missing_copies(&state), single_copies(&state), meaning(&state, None)]
            .into_iter()
            .flatten(),
    );
    Done::of_cluster(sentences.join(". "))
}

/// The names of the volumes that `which` selects; `None` if there are none.
fn names(state: &ClusterState, which: impl Fn(&VolumeRecord) -> bool) -> Option<Vec<&str>> {
    let names = BTreeSet::from_iter(state.volumes.values().filter(|it| which(it)).map(|it| it.name.as_str()));
    (!names.is_empty()).then(|| Vec::from_iter(names))
}

/// Names the volumes that have fewer replicas than they wish for.
fn missing_copies(state: &ClusterState) -> Option<String> {
    let names = listed(&names(state, |volume| volume.replicas.len() < state.wish(volume).copies)?);
    Some(format!("The cluster adds the missing copies of {names} as soon as a node can take them"))
}

/// Names the volumes that have only one replica, and wish for no more.
fn single_copies(state: &ClusterState) -> Option<String> {
    let names =
        names(state, |volume| volume.replicas.len() == 1 && state.wish(volume).copies == 1)?.join(", ");
    Some(format!("There is only one copy of {names}; `blkrepl volume add-replica` makes another"))
}
