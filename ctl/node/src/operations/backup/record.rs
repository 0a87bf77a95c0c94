//! Records a volume's backups in the cluster state, and forgets them.

use blkrepl_api::backups::{AncestryView, BackupStatus, place_of};
use blkrepl_api::request::{BackupAncestry, BackupDid, BackupForget, BackupFound, BackupRecord};
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::plans::PlanOp;
use blkrepl_cluster::state::backups::{BackupOp, BackupRun};
use blkrepl_cluster::{ClusterOp, ClusterState, Level};
use blkrepl_core::types::VolumeId;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::lookup::{check_level, find_volume};
use blkrepl_membership::events::wall_seconds;

use crate::operations::outcome::done;

/// Texts are cut to this many characters, so that the command is not too large. The cluster state keeps fewer.
const TEXT_CHARS_MAX: usize = 1000;

pub(crate) async fn record(cluster: &Cluster, request: &BackupRecord) -> Result<Done, Refusal> {
    let state = cluster.state();
    let name = &request.volume;
    let record = find_volume(&state, name)?;
    record.check_not_retired()?;
    let volume = record.id;
    check_level(&state, Level::SNAPSHOTS, "record backups")?;
    let interval_s = request.due_within.map(|time| time.as_secs());
    if interval_s == Some(0) {
        return Err(Refusal::invalid("the time between two backups is at least a second"));
    }
    let cut = |text: &str| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
    // A time in the future would put off the warning about the next backup.
    let run = BackupRun { time: request.time.min(wall_seconds()), place: cut(&request.place) };
    let failure = request.failure.as_deref().map(cut);
    let what = if failure.is_some() { "failed backup" } else { "backup" };
    cluster.submit(ClusterOp::Backup(BackupOp::Record { volume, run, failure, interval_s })).await?;
    // A plan that has worked by hand need not wait for its next turn to be well again.
    let is_over = |plan| {
        request.failure.is_none() && state.planned_place(plan, record) == Some(place_of(&request.place))
    };
    for (plan, _) in state.plans.by_name.iter().filter(|(_, plan)| plan.trouble.is_some() && is_over(plan)) {
        cluster.submit(ClusterOp::Plan(PlanOp::Trouble(plan.clone(), None))).await?;
    }
    Ok(done(cluster, volume, format!("the {what} of {name} is on record")))
}

pub(crate) async fn found(cluster: &Cluster, request: &BackupFound) -> Result<Done, Refusal> {
    check_level(&cluster.state(), Level::PLANS, "record what a directory holds")?;
    let mut holdings = Vec::new();
    for (id, holding) in &request.holdings {
        let mut holding = holding.clone();
        holding.fit_to(cluster.state().level);
        holdings.push((parse_id(id)?, holding));
    }
    let place = place_of(&request.place);
    cluster.submit(ClusterOp::Backup(BackupOp::Found { place: place.clone(), holdings })).await?;
    Ok(Done::of_cluster(format!("what {place} holds is on record")))
}

fn parse_id(id: &str) -> Result<VolumeId, Refusal> {
    u128::from_str_radix(id, 16)
        .map(VolumeId)
        .map_err(|_| Refusal::invalid(format!("'{id}' is no id of a volume")))
}

pub(crate) fn ancestry(state: &ClusterState, request: &BackupAncestry) -> Result<Vec<AncestryView>, Refusal> {
    let view = |id: &String| {
        let volume = state.volumes.get(&parse_id(id)?);
        let volume = volume.ok_or_else(|| RefusalKind::NotFound.with(format!("volume {id} was deleted")))?;
        Ok(AncestryView::of(state, volume, &request.directory))
    };
    request.ids.iter().map(view).collect()
}

pub(crate) async fn did(cluster: &Cluster, request: &BackupDid) -> Result<Done, Refusal> {
    check_level(&cluster.state(), Level::BRANCHES, "record the history of backups")?;
    let mut had = request.had.clone();
    if let Some(name) = request.copy_of.clone() {
        cluster
            .submit(ClusterOp::Backup(BackupOp::Vacant { name, guards: std::mem::take(&mut had) }))
            .await?;
    }
    let deed = |id: &String| Ok((parse_id(id)?, request.deed.clone(), had.clone()));
    let deeds = request.ids.iter().map(deed).collect::<Result<_, Refusal>>()?;
    cluster.submit(ClusterOp::Backup(BackupOp::Did { directory: request.directory.clone(), deeds })).await?;
    // The command's next request relies on it.
    cluster.catch_up().await?;
    Ok(Done::of_cluster("that is on record".into()))
}

pub(crate) async fn forget(cluster: &Cluster, request: &BackupForget) -> Result<Done, Refusal> {
    let state = cluster.state();
    let name = &request.volume;
    let place = request.place.as_deref().map(place_of);
    let record = find_volume(&state, name)?;
    check_level(&state, Level::SNAPSHOTS, "record backups")?;
    let targets = BackupStatus::of(&state, record, 0).map(|status| status.targets).unwrap_or_default();
    let mut meant = targets.iter().filter(|target| place.as_ref().is_none_or(|place| *place == target.place));
    let plan = meant.find_map(|target| target.plan.as_ref());
    let known = place.as_ref().and_then(|place| state.backups.get(&record.id)?.by_place.get(place));
    let has_timers = known.is_some_and(|known| known.expected_timers().next().is_some());
    if let Some(plan) = plan
        && !has_timers
    {
        return Err(RefusalKind::InUse.with(format!(
            "plan {plan} backs up volume {name}; `blkrepl backup plan {plan} --off` ends that, and `--to DIR` forgets \
             another directory"
        )));
    }
    let volume = record.id;
    let mut which = name.clone();
    // Submit the command even if this node's state has no record: that state may be out of date.
    let mut op = BackupOp::Forget { volume };
    if let Some(place) = place {
        check_level(&state, Level::PLANS, "forget one directory")?;
        which += &format!(" in {place}");
        op = BackupOp::ForgetPlace { volume, place };
    }
    cluster.submit(ClusterOp::Backup(op)).await?;
    let text = match plan {
        Some(plan) => format!("no timer's backup of {which} is expected any more, and plan {plan} goes on"),
        None => format!("no backup of {which} is on record or expected any more"),
    };
    Ok(done(cluster, volume, text + "; no backup file was changed"))
}
