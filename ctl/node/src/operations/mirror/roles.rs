//! `mirror switch`, `follow` and `delete`: checks, says what is at stake, and commits the new role. The leader and the
//! sessions do the rest.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::mirrors::MirrorView;
use blkrepl_api::request::{MirrorDelete, MirrorFollow, MirrorSwitch};
use blkrepl_api::size::bytes;
use blkrepl_api::verify::date;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::mirrors::{Change, Mirror, Role};
use blkrepl_cluster::service::base_name;
use blkrepl_cluster::{ClusterState, Level};
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_membership::cluster::lookup::check_level;
use blkrepl_mirror::Site;

use super::site::{NodeSite, given_up_name};
use super::states::{free_name, keep, whole_states};
use super::{changing, commit, find, volumes_of};
use crate::operations::Operations;
use crate::operations::poll::Tries;
use crate::operations::snapshot::on_all;
use crate::operations::status::partial_status;

/// How long a switch waits for the news that the far site's services were mended, and how often it looks.
const NEWS_TIMEOUT: Duration = Duration::from_secs(6);
const NEWS_INTERVAL: Duration = Duration::from_millis(250);

/// The mirror with what all nodes know of its link.
pub(super) async fn view_of(ops: &Arc<Operations>, name: &str) -> Result<MirrorView, Refusal> {
    let view = partial_status(ops, &[]).await.mirrors.into_iter().find(|view| view.name == name);
    view.ok_or_else(|| RefusalKind::NotFound.with(format!("mirror {name} was deleted meanwhile")))
}

/// Commits the change unless this is a dry run, whose result asks for a confirmation.
pub(super) async fn carry_out(
    ops: &Operations,
    mirror: &Mirror,
    change: Change,
    is_dry: bool,
    plan: String,
) -> Result<Done, Refusal> {
    ops.cluster.check_quorum().await?;
    if is_dry {
        ops.cluster.judge(changing(mirror.id, change))?;
        let size = volumes_of(&ops.state(), mirror).iter().map(|volume| volume.geometry.size()).sum();
        return Ok(Done { size: Some(size), ..Done::of_cluster(plan) });
    }
    commit(&ops.cluster, mirror.id, change).await.map(|()| Done::of_cluster(plan))
}

/// The answer to a command that finds its work begun or done.
pub(super) async fn already(ops: &Operations, text: String) -> Result<Done, Refusal> {
    ops.cluster.check_current().await.map(|()| Done::of_cluster(text))
}

pub(super) fn wrong_role(name: &str, role: Role, advice: &str) -> Refusal {
    Refusal::failed(format!("{}; {advice}", role.sentence(name)))
}

/// The refusal of a site that is leaving.
pub(super) fn in_switch(name: &str, role: Role) -> Refusal {
    wrong_role(name, role, &format!("`blkrepl mirror switch {name} --cancel` gives that up"))
}

/// Fails unless only services use the volumes, and the cluster may stop these. Returns a sentence about them.
async fn services_to_stop(
    ops: &Operations,
    state: &ClusterState,
    mirror: &Mirror,
) -> Result<String, Refusal> {
    let mut idle = volumes_of(state, mirror);
    let mut names = Vec::new();
    for (name, service) in state.services_on(mirror).filter(|(_, service)| service.run.is_some()) {
        let name = base_name(name);
        state.services.check_no_maintenance()?;
        if service.paused {
            return Err(RefusalKind::InUse.with(format!(
                "service {name} is paused for maintenance; `blkrepl maintenance off {name}` first"
            )));
        }
        idle.retain(|volume| service.spec.volumes.iter().all(|used| used.name != volume.name));
        names.push(name);
    }
    idle.retain(|volume| volume.geometry.store().is_some());
    on_all(ops, &idle, SnapshotStep::CheckUnused).await?;
    names.dedup();
    Ok(if names.is_empty() {
        String::new()
    } else {
        format!(" These services stop here: {}.", names.join(", "))
    })
}

pub(crate) async fn switch(ops: &Arc<Operations>, request: &MirrorSwitch) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.mirror;
    let mirror = find(&state, name)?;
    match (mirror.role, request.cancel) {
        (Role::Leaving { .. }, true) => {
            let plan = format!("the switch of mirror {name} is given up; this site stays the source");
            return carry_out(ops, mirror, Change::Stay, request.dry_run, plan).await;
        }
        (Role::Standby { has_handed: true }, true) => {
            return Err(Refusal::failed(format!(
                "this site has handed mirror {name} over, so the far site may be the source by now. If that site is \
                 gone, type `blkrepl mirror takeover {name} --force`"
            )));
        }
        (role, true) | (role @ Role::Leaving { .. }, false) => {
            return already(ops, role.sentence(name)).await;
        }
        (role @ Role::Standby { .. }, false) => {
            let text =
                format!("{} already; a switch to this site is typed at the far site", role.sentence(name));
            return already(ops, text).await;
        }
        (Role::Source, false) => {}
        (role, false) => return Err(wrong_role(name, role, &format!("see `blkrepl mirror show {name}`"))),
    }
    let mut view = view_of(ops, name).await?;
    let tries = Tries::within(NEWS_TIMEOUT, NEWS_INTERVAL);
    let is_barred = |view: &MirrorView| !request.despite_services && !view.service_warnings().is_empty();
    while is_barred(&view) && tries.again().await {
        view = view_of(ops, name).await?;
    }
    if let Some((kind, why)) = view.obstacle() {
        return Err(kind.with(format!("mirror {name} cannot be switched now: {why}")));
    }
    if is_barred(&view) {
        return Err(RefusalKind::InUse.with(format!(
            "mirror {name} is not switched.{} To switch all the same, add --despite-services",
            view.service_warnings()
        )));
    }
    let mut services = services_to_stop(ops, &state, mirror).await?;
    if !services.is_empty() && view.far_services.is_none() {
        services += " Check that the far site has them: below feature level 12, the sites cannot tell.";
    }
    services += &view.service_warnings();
    let rest = view.unsent_bytes.map(|unsent| format!(" (about {})", bytes(unsent))).unwrap_or_default();
    let plan = format!(
        "This site sends the rest of mirror {name}{rest}, and the far site becomes the source.{services}{} Both sites \
         refuse writes meanwhile",
        view.warning()
    );
    carry_out(ops, mirror, Change::Leave, request.dry_run, plan).await
}

pub(crate) async fn follow(ops: &Arc<Operations>, request: &MirrorFollow) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.mirror;
    let mirror = find(&state, name)?;
    match mirror.role {
        Role::Superseded => {}
        Role::Standby { .. } if view_of(ops, name).await?.diverged.is_some() => {
            return give_up_recovery(ops, request, mirror).await;
        }
        role @ (Role::Yielding { .. } | Role::Standby { .. }) => {
            return already(ops, role.sentence(name)).await;
        }
        role => {
            let advice =
                format!("it can follow once it has learned of a takeover. See `blkrepl mirror show {name}`");
            return Err(wrong_role(name, role, &advice));
        }
    }
    let services = services_to_stop(ops, &state, mirror).await?;
    let site = NodeSite::new(ops, mirror.id);
    let amount = match site.written_since_oldest().await {
        Some((written, time)) => format!(
            "at most {}, written here after {}, or more if it was restored from an image",
            bytes(written),
            date(time)
        ),
        None => "what it has not sent".into(),
    };
    let volumes = volumes_of(&state, mirror);
    let [finished, unfinished] = [false, true].map(|is_so| {
        let alike = volumes.iter().filter(|volume| volume.unfinished().is_some() == is_so);
        Vec::from_iter(alike.map(|volume| volume.name.as_str())).join(",")
    });
    let snapshot = free_name(ops, &volumes, &given_up_name(mirror.era), None).await?;
    let kept =
        (!finished.is_empty()).then(|| format!("Its content stays as the snapshot {finished}@{snapshot}"));
    let lost =
        (!unfinished.is_empty()).then(|| format!("The unfinished content of {unfinished} is not kept"));
    let plan = format!(
        "This site becomes the standby of mirror {name}, and gives up {amount}.{services} {}",
        Vec::from_iter(kept.into_iter().chain(lost)).join(". ")
    );
    carry_out(ops, mirror, Change::Yield, request.dry_run, plan).await
}

/// Lets a standby take the passes of a source that does not go on from its recovery point [P26].
async fn give_up_recovery(
    ops: &Arc<Operations>,
    MirrorFollow { mirror: name, dry_run }: &MirrorFollow,
    mirror: &Mirror,
) -> Result<Done, Refusal> {
    check_level(&ops.state(), Level::MIRROR_CHOICES, "let a standby follow a source with older data")?;
    let states = whole_states(ops, mirror).await?;
    let recovery = mirror.recovery.map(|recovery| recovery.point);
    let point = states.iter().find(|point| Some(point.id) == recovery);
    let point =
        point.ok_or_else(|| RefusalKind::NotInSync.with("the recovery point has changed; try again"))?;
    let plan = format!(
        "This site gives up its data of {}, which the source of mirror {name} may lack, and takes the source's data. \
         Its content stays as the snapshot {}",
        date(point.time),
        keep(ops, mirror, point, "follow", *dry_run).await?
    );
    carry_out(ops, mirror, Change::GiveUp(point.id), *dry_run, plan).await
}

/// What becomes of the volumes of a standby whose mirror is deleted, in words.
async fn fate_of_standby(ops: &Arc<Operations>, mirror: &Mirror, is_lost: bool) -> String {
    if is_lost {
        return "admit clients as they are, perhaps with half a pass. Their snapshots stay, for `blkrepl snapshot \
                rollback`"
            .into();
    }
    // A volume that does not answer now may still have the recovery point when it is back.
    let states = whole_states(ops, mirror).await.ok();
    let has_moved =
        ops.state().mirror_by_id(mirror.id).is_some_and(|(_, now)| now.recovery != mirror.recovery);
    let is_kept = |id| has_moved || states.as_ref().is_none_or(|all| all.iter().any(|point| point.id == id));
    match (mirror.recovery.filter(|recovery| is_kept(recovery.point)), states.iter().flatten().next_back()) {
        (Some(recovery), _) => {
            format!("return to the recovery point of {}, and admit clients", date(recovery.time))
        }
        (None, Some(older)) => format!(
            "admit clients, although they hold NO whole state. The snapshot {} stays, for `blkrepl snapshot rollback`",
            older.name
        ),
        (None, None) => "admit clients, although they hold NO whole state".into(),
    }
}

pub(crate) async fn delete(ops: &Arc<Operations>, request: &MirrorDelete) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.mirror;
    let mirror = find(&state, name)?;
    let content = match mirror.role {
        role @ Role::Leaving { .. } => return Err(in_switch(name, role)),
        role if role.is_standby() => fate_of_standby(ops, mirror, request.lost).await,
        _ => "stay as they are".into(),
    };
    let held =
        state.services_on(mirror).any(|(_, service)| service.run.is_none()) && mirror.role != Role::Source;
    let services = if held { " Their services stay stopped until `blkrepl service start`." } else { "" };
    let plan = format!(
        "Mirror {name} is deleted at this site, and the volumes {} {content}.{services} The far site keeps its side \
         until it is deleted there, too",
        state.mirrored_names(mirror).join(",")
    );
    let done = carry_out(ops, mirror, Change::Delete, request.dry_run, plan).await?;
    if !request.dry_run && request.lost && mirror.role.is_standby() {
        let ended = commit(&ops.cluster, mirror.id, Change::RolledBack { era: mirror.era }).await;
        ended.or_else(|why| ops.state().mirror_by_id(mirror.id).map_or(Ok(()), |_| Err(why)))?;
    } else if !request.dry_run && !request.lost && !mirror.role.is_standby() {
        let former = mirror.roster.former.iter().map(|(_, id)| *id).filter(|id| !mirror.owns(*id));
        NodeSite::new(ops, mirror.id).release(former.collect()).await;
        let discarded = NodeSite::discard_all(ops, &volumes_of(&state, mirror)).await;
        discarded.map_err(|why| {
            why.reworded(|why| {
                format!("mirror {name} is deleted, but not its bookmarks: {why}. See `blkrepl snapshot list`")
            })
        })?;
    }
    Ok(done)
}
