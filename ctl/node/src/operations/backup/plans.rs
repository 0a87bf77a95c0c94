//! `backup plan` and `backup require`. The module `backups` carries the plans out.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::health::listed;
use blkrepl_api::plans::{PlanSpec, PlanView};
use blkrepl_api::{Done, Refusal, RefusalKind, request};
use blkrepl_cluster::mirrors::OutlinedSite;
use blkrepl_cluster::plans::{BackupPlan, PlanOp};
use blkrepl_cluster::{ClusterOp, ClusterState, Level};
use blkrepl_disks::backup_target::{self, IfTaken};
use blkrepl_host::tool;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::JobState;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::{check_level, find_group};
use blkrepl_membership::events::wall_seconds;

use crate::operations::Operations;
use crate::operations::snapshot::freeze::service_of;

/// How long a share may take to answer.
const TARGET_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the far site of a mirror may take to tell the marks of its plans.
const OUTLINE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn set(ops: &Arc<Operations>, request: &request::BackupPlan) -> Result<Done, Refusal> {
    let cluster = &ops.cluster;
    let state = ops.state();
    let name = &request.name;
    let spec = &request.plan;
    check_level(&state, Level::PLANS, "run backups by a plan")?;
    spec.check()?;
    let PlanSpec { service, volumes, labels, settings } = spec.clone();
    let volumes =
        if labels.is_empty() { find_group(&state, service.as_deref(), &volumes)? } else { Vec::new() };
    if settings.freeze {
        volumes.iter().try_for_each(|volume| service_of(&state, &volume.name).map(drop))?;
    }
    let volumes = volumes.iter().map(|volume| volume.id).collect();
    let to = settings.to.clone();
    let former = state
        .plans
        .by_name
        .get(name)
        .filter(|old| old.settings.keep == settings.keep && old.settings.to == to);
    let is_confirmed = request.confirmed && state.level >= Level::BRANCHES;
    let consent = if is_confirmed { Some(wall_seconds()) } else { former.and_then(|old| old.consent) };
    let plan = BackupPlan { service, volumes, labels, settings, consent, ..BackupPlan::default() };
    let replaced =
        request.former.as_ref().filter(|former| *former != name && state.plans.by_name.contains_key(*former));
    let op = |mark| {
        let plan = Box::new(BackupPlan { mark, ..plan.clone() });
        ClusterOp::Plan(match replaced {
            Some(former) => PlanOp::Replace(former.clone(), name.clone(), plan),
            None => PlanOp::Set(name.clone(), plan),
        })
    };
    cluster.judge(op(String::new()))?;
    let old = state.plans.by_name.get(replaced.unwrap_or(name));
    // A repeated command must not mark an empty mount point.
    let kept_mark = old.filter(|old| old.settings.to == to && !request.replaced).map(|old| old.mark.clone());
    // A plan that has left a shared target with its volumes may share it again for other mirrored ones.
    let kept_mark =
        kept_mark.filter(|mark| !mark.is_empty() || is_of_far_site(&state, &plan, mark).is_none());
    if kept_mark.is_none() && !request.replaced {
        check_not_inside(&state, &plan).await?;
    }
    if kept_mark.is_none() && !(request.replaced && request.confirmed) {
        check_mounted(&state, &to).await?;
    }
    if request.dry_run {
        if kept_mark.is_none()
            && let Some(mark) = at_target(&to, backup_target::try_claim).await?
        {
            check_alone(&state, name, &plan, &mark).await?;
        }
        return Ok(Done::of_cluster(spec.summary("would back up", "keep")));
    }
    let mark = match kept_mark {
        Some(mark) => mark,
        None => {
            let mark = claim(cluster, &plan, request.replaced).await?;
            check_alone(&state, name, &plan, &mark).await?;
            mark
        }
    };
    cluster.submit(op(mark)).await?;
    let mut text = spec.summary("the cluster backs up", "keeps");
    let covered = old.filter(|old| old.settings.to == to).map(|old| state.planned_groups(old));
    let covered = covered.unwrap_or_default().into_values().flatten();
    let left =
        covered.filter(|volume| state.planned_place(&plan, volume).is_none()).map(|volume| &volume.name);
    if let left @ [_, ..] = &Vec::from_iter(left)[..] {
        text += &format!(
            "\nTHE PLAN NO LONGER BACKS UP {0}, and no rule removes the backups that have {0}; `blkrepl backup delete` \
             does",
            listed(left)
        );
    }
    let view = PlanView::of(&state, name, &plan);
    if view.groups.is_empty() {
        text += "\nTHE PLAN BACKS NOTHING UP, because no volume has that label yet";
        let is_alike = |(key, value): &(&String, &String)| {
            plan.labels.iter().any(|own| {
                own.0.eq_ignore_ascii_case(key) && own.1.eq_ignore_ascii_case(value) && own != (*key, *value)
            })
        };
        let alike = state
            .volumes
            .values()
            .find_map(|volume| Some((&volume.name, volume.labels.iter().find(is_alike)?)));
        text.extend(
            alike.map(|(name, (key, value))| format!("; case matters, and volume {name} has {key}={value}")),
        );
    } else if view.active().next().is_none() {
        text += "\nthe plan waits while this site is a standby, or a volume is unfinished";
    }
    Ok(Done::of_cluster(text + &reach(cluster, &state, name).await))
}

/// Fails if a new target would lie in an empty mount point, below which the cluster has seen backups.
async fn check_mounted(state: &ClusterState, to: &str) -> Result<(), Refusal> {
    let sightings = state.volumes.keys().flat_map(|id| state.sightings(*id));
    let points = BTreeSet::from_iter(sightings.filter_map(|it| it.mount.map(PathBuf::from)));
    let Some(point) = at_target(to, move |dir| backup_target::lacking_mount(dir, &points)).await? else {
        return Ok(());
    };
    Err(Refusal::failed(format!(
        "{} was a mount point with backups, and is none now. Mount the storage first. To back up to the disk below \
         it, add --replaced --yes to `blkrepl backup plan`",
        point.display()
    )))
}

/// Fails if a new target is one of the directories of another cluster's plan with a label, which have no own mark.
async fn check_not_inside(state: &ClusterState, plan: &BackupPlan) -> Result<(), Refusal> {
    let owner = state.cluster.map_or(0, |id| id.0);
    let to = &plan.settings.to;
    let mark_above = move |dir: &Path| {
        let is_used = dir.join("manifest.json").exists() && !backup_target::is_marked(dir);
        Ok(if is_used { backup_target::foreign_mark(&dir.join(".."), owner) } else { None })
    };
    let mut known = state.volumes.keys().flat_map(|id| state.sightings(*id));
    match at_target(to, mark_above).await? {
        Some(mark) if is_of_far_site(state, plan, &mark) != Some(true) && known.all(|it| it.place != *to) => {
            Err(RefusalKind::Exists.with(format!(
                "{to} is part of another cluster's target; choose another directory, or add --replaced if this cluster \
                 replaces that one"
            )))
        }
        _ => Ok(()),
    }
}

/// The mark for a new plan. It is that of another cluster only if that cluster is the far site of its volumes.
async fn claim(cluster: &Cluster, plan: &BackupPlan, is_replaced: bool) -> Result<String, Refusal> {
    let owner = cluster.state().cluster.map_or(0, |id| id.0);
    let to = &plan.settings.to;
    let mut is_shared = false;
    if let Some(mark) = at_target(to, move |dir| Ok(backup_target::foreign_mark(dir, owner))).await? {
        // The far site tells of a plan that it has just got in its next round.
        let mut states = cluster.control.cluster_state();
        let is_told = states.wait_for(|state| is_of_far_site(state, plan, &mark) != Some(false));
        let _unconfirmed = tokio::time::timeout(OUTLINE_TIMEOUT, is_told).await.map(drop);
        is_shared = is_of_far_site(&cluster.state(), plan, &mark) == Some(true);
    }
    let if_taken = match (is_shared, is_replaced) {
        (true, _) => IfTaken::Share,
        (false, true) => IfTaken::TakeOver,
        (false, false) => IfTaken::StayOut,
    };
    at_target(to, move |dir| backup_target::claim(dir, owner, if_taken)).await
}

/// Whether a `mark` is the far site's; `None` if the plan has no mirrored volume. A site of an earlier release cannot
/// tell, and is believed. A mirror carries no labels, so a plan that covers nothing yet may be meant for any mirror.
fn is_of_far_site(state: &ClusterState, plan: &BackupPlan, mark: &str) -> Option<bool> {
    let mut volumes = Vec::from_iter(state.planned_groups(plan).into_values().flatten());
    if volumes.is_empty() {
        volumes.extend(state.volumes.values());
    }
    let mirrors = volumes.iter().filter_map(|it| state.mirror_of(it.id));
    let has_it =
        |site: &OutlinedSite| site.marks.contains(mark) || backup_target::is_of(mark, site.cluster.0);
    let paired = mirrors.filter(|(_, mirror)| !mirror.far.nodes.is_empty());
    paired.map(|(_, it)| it.roster.far.as_ref().is_some_and(|far| far.site.as_ref().is_none_or(has_it))).max()
}

/// Fails if another plan has the same directory under another path.
async fn check_alone(state: &ClusterState, name: &str, plan: &BackupPlan, mark: &str) -> Result<(), Refusal> {
    let identity = |dir: &Path| Ok(std::fs::metadata(dir).ok().map(|it| (it.dev(), it.ino())));
    let to = &plan.settings.to;
    for (other, its) in state.plans.by_name.iter().filter(|(other, its)| *other != name && its.mark == mark) {
        let its = &its.settings.to;
        if at_target(its, identity).await? == at_target(to, identity).await? {
            return Err(RefusalKind::Exists.with(format!(
                "{to} is {its}, to which plan {other} backs up, and a directory has only one plan; choose another \
                 directory"
            )));
        }
    }
    Ok(())
}

/// Lines that say which nodes can work on a plan.
async fn reach(cluster: &Arc<Cluster>, state: &ClusterState, plan: &str) -> String {
    let nodes = state.nodes.values().filter(|node| !state.only_votes(node.id));
    let calls =
        nodes.map(|node| (node.name.clone(), node.id, calls::FindTarget { plan: plan.into() })).collect();
    let mut answers = cluster.call_all(calls, TARGET_TIMEOUT / 4).await;
    answers.sort_by(|one, other| one.0.cmp(&other.0));
    let mut able = Vec::new();
    let mut text = String::new();
    for (node, answer) in answers {
        match answer {
            Ok(()) => able.push(node),
            Err(why) => text += &format!("\n{node} cannot make them now: {}", Refusal::from(why)),
        }
    }
    match &able[..] {
        [] => format!("\nNO NODE can make these backups{text}"),
        [only] => format!("\nonly {only} can make these backups{text}"),
        _ => format!("\n{} can make these backups{text}", listed(&able)),
    }
}

/// Does `work` on a thread of its own, which a share that hangs may keep for good.
async fn at_target<T: Send + 'static>(
    to: &str,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, Refusal> {
    let (answer, answered) = tokio::sync::oneshot::channel();
    let dir = to.to_owned();
    std::thread::Builder::new()
        .spawn(move || drop(answer.send(work(Path::new(&dir)))))
        .map_err(Refusal::failed)?;
    let result = tokio::time::timeout(TARGET_TIMEOUT, answered).await.ok().and_then(Result::ok);
    result
        .ok_or_else(|| Refusal::failed(format!("{to} does not answer; check its server")))?
        .map_err(Refusal::failed)
}

pub(crate) async fn remove(cluster: &Cluster, name: &str) -> Result<Done, Refusal> {
    let to = find(&cluster.state(), name)?.settings.to.clone();
    cluster.submit(ClusterOp::Plan(PlanOp::Remove(name.into()))).await?;
    Ok(Done::of_cluster(format!(
        "plan {name} is removed; its backups stay in {to}, and nothing checks them any more"
    )))
}

fn find<'s>(state: &'s ClusterState, name: &str) -> Result<&'s BackupPlan, Refusal> {
    let unknown = || {
        RefusalKind::NotFound
            .with(format!("no backup plan is named '{name}'; `blkrepl backup plan` lists them"))
    };
    state.plans.by_name.get(name).ok_or_else(unknown)
}

/// The plan with this name, or all plans.
pub(crate) fn list(state: &ClusterState, name: Option<&str>) -> Result<Vec<PlanView>, Refusal> {
    Ok(match name {
        Some(name) => vec![PlanView::of(state, name, find(state, name)?)],
        None => state.plans.by_name.iter().map(|(name, plan)| PlanView::of(state, name, plan)).collect(),
    })
}

pub(crate) async fn require(cluster: &Cluster, is_on: bool) -> Result<Done, Refusal> {
    check_level(&cluster.state(), Level::PLANS, "require backups")?;
    cluster.submit(ClusterOp::Plan(PlanOp::Require(is_on))).await?;
    Ok(Done::of_cluster(String::from(match is_on {
        true => {
            "health warns of volumes without regular backups; `blkrepl health accept unprotected VOLUME` excuses one"
        }
        false => "health does not warn of volumes without backups",
    })))
}

pub(crate) fn hear(ops: &Operations, request: &request::BackupJob) -> Result<bool, Refusal> {
    ops.backup_jobs.hear(&ops.cluster, request)
}

/// True if this process works on a plan for this node.
pub(crate) fn is_job(ops: &Operations, pid: i32) -> bool {
    ops.backup_jobs.has_process(pid)
}

impl Handler<calls::BackupJob> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::BackupJob) -> Result<JobState, Refusal> {
        if call.starts {
            self.cluster.catch_up().await?;
            self.backup_jobs.start(&self.cluster, &call.plan)?;
        }
        Ok(self.backup_jobs.state(&call.plan))
    }
}

impl Handler<calls::FindTarget> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::FindTarget) -> Result<(), Refusal> {
        self.cluster.catch_up().await?;
        let BackupPlan { settings, mark, .. } = find(&self.state(), &call.plan)?.clone();
        at_target(&settings.to, move |dir| backup_target::check(dir, &call.plan, &mark)).await?;
        tool::check_installed("qemu-nbd", "qemu-utils")
            .map_err(|_| Refusal::failed("install qemu-utils there"))
    }
}
