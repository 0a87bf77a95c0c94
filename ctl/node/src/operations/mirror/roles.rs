//! `mirror switch`, `promote`, `follow` and `delete`: checks, says what is at stake, and commits the new role. The
//! leader and the sessions do the rest.

use std::sync::Arc;

use blkrepl_api::mirrors::{MirrorRole, MirrorView};
use blkrepl_api::request::{MirrorDelete, MirrorFollow, MirrorPromote, MirrorSwitch};
use blkrepl_api::size::bytes;
use blkrepl_api::time::span;
use blkrepl_api::verify::date;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::ClusterState;
use blkrepl_cluster::mirrors::{Change, Mirror, Role};
use blkrepl_cluster::service::base_name;
use blkrepl_mirror::Site;

use super::site::{NodeSite, given_up_name};
use super::{commit, find, volumes_of};
use crate::cluster::calls::payload::SnapshotStep;
use crate::operations::Operations;
use crate::operations::snapshot::on_all;
use crate::operations::status::partial_status;

/// The mirror with what all nodes know of its link.
async fn view_of(ops: &Arc<Operations>, name: &str) -> Result<MirrorView, Refusal> {
    let view = partial_status(ops, &[]).await.mirrors.into_iter().find(|view| view.name == name);
    view.ok_or_else(|| RefusalKind::NotFound.with(format!("mirror {name} was deleted meanwhile")))
}

/// Commits the change unless this is a dry run, whose result asks for a confirmation.
async fn carry_out(
    ops: &Operations,
    mirror: &Mirror,
    change: Change,
    is_dry: bool,
    plan: String,
) -> Result<Done, Refusal> {
    ops.cluster.check_quorum().await?;
    if is_dry {
        let size = volumes_of(&ops.state(), mirror).iter().map(|volume| volume.geometry.size()).sum();
        return Ok(Done { size: Some(size), ..Done::of_cluster(plan) });
    }
    commit(&ops.cluster, mirror.id, change).await.map(|()| Done::of_cluster(plan))
}

/// The answer to a command that finds its work begun or done.
async fn already(ops: &Operations, text: String) -> Result<Done, Refusal> {
    ops.cluster.check_current().await.map(|()| Done::of_cluster(text))
}

fn wrong_role(name: &str, role: Role, advice: &str) -> Refusal {
    format!("{}; {advice}", role.sentence(name)).into()
}

/// Fails unless only services use the volumes, and the cluster may stop these. Returns a sentence about them.
async fn services_to_stop(
    ops: &Operations,
    state: &ClusterState,
    mirror: &Mirror,
) -> Result<String, Refusal> {
    let (mut idle, mut names) = (volumes_of(state, mirror), Vec::new());
    for (name, service) in state.services_on(mirror).filter(|(_, service)| service.run.is_some()) {
        let name = base_name(name);
        state.services.maintenance_refusal().map_or(Ok(()), Err)?;
        if service.paused {
            return Err(RefusalKind::InUse
                .with(format!("service {name} is paused; `blkrepl service resume {name}` first")));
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
    let (state, name) = (ops.state(), &request.mirror);
    let mirror = find(&state, name)?;
    match (mirror.role, request.cancel) {
        (Role::Leaving { .. }, true) => {
            let plan = format!("the switch of mirror {name} is given up; this site stays the source");
            return carry_out(ops, mirror, Change::Stay, request.dry_run, plan).await;
        }
        (Role::Standby { has_handed: true }, true) => {
            return Err(format!(
                "this site has handed mirror {name} over, so the far site may be the source by now. If that site is \
                 gone, type `blkrepl mirror promote {name} --force`"
            )
            .into());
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
    let view = view_of(ops, name).await?;
    let obstacle = match () {
        () if view.link.node.is_none() => {
            Some((RefusalKind::Unreachable, format!("the link is {}", view.link_words())))
        }
        () if view.is_paused => {
            Some((RefusalKind::Failed, format!("it is paused; `blkrepl mirror resume {name}` first")))
        }
        () if view.far_role != Some(MirrorRole::Standby) || view.age_s().is_none() => {
            Some((RefusalKind::NotInSync, "the far site has no whole copy yet".into()))
        }
        () => view.blocked.clone().map(|why| (RefusalKind::NotInSync, why)),
    };
    if let Some((kind, why)) = obstacle {
        return Err(kind.with(format!("mirror {name} cannot be switched now: {why}")));
    }
    let services = services_to_stop(ops, &state, mirror).await?;
    let rest = view.unsent_bytes.map(|unsent| format!(" (about {})", bytes(unsent))).unwrap_or_default();
    let plan = format!(
        "This site sends the rest of mirror {name}{rest}, and the far site becomes the source.{services} Both sites \
         refuse writes meanwhile"
    );
    carry_out(ops, mirror, Change::Leave, request.dry_run, plan).await
}

pub(crate) async fn promote(ops: &Arc<Operations>, request: &MirrorPromote) -> Result<Done, Refusal> {
    let (state, name) = (ops.state(), &request.mirror);
    let mirror = find(&state, name)?;
    let plan = match mirror.role {
        Role::Source => {
            let text = "nothing is changed. If the far site was promoted, repeat the command when the sites have met";
            return already(ops, text.into()).await;
        }
        role @ Role::Promoting => return already(ops, role.sentence(name)).await,
        Role::Standby { .. } => loss(ops, name, mirror).await?,
        Role::Superseded => format!(
            "This site becomes the source of mirror {name} again, with the content that it has. What was written at \
             the far site since its promotion is not here"
        ),
        role @ Role::Leaving { .. } => {
            return Err(wrong_role(
                name,
                role,
                &format!("`blkrepl mirror switch {name} --cancel` gives that up"),
            ));
        }
        role => return Err(wrong_role(name, role, "wait until that has ended")),
    };
    if !request.force && !request.dry_run {
        return Err(RefusalKind::InUse.with(format!(
            "{plan}. To accept that, add --force. If the far site works, type `blkrepl mirror switch {name}` there \
             instead, which loses nothing"
        )));
    }
    carry_out(ops, mirror, Change::Promote, request.dry_run, plan).await
}

/// What a promotion of a standby keeps and loses, in words. Fails if the standby has no whole state.
async fn loss(ops: &Arc<Operations>, name: &str, mirror: &Mirror) -> Result<String, Refusal> {
    let points = NodeSite::new(ops, mirror.id).points().await.map_err(Refusal::failed)?;
    let view = view_of(ops, name).await?;
    let is_kept = mirror.recovery.is_some_and(|recovery| points.has_content(recovery.point));
    // A pass may have ended since the record was read.
    let has_moved =
        view.recovery.as_ref().and_then(|now| now.snapshot) != mirror.recovery.map(|then| then.point);
    let Some(recovery) = view.recovery.as_ref().filter(|_| is_kept || has_moved) else {
        return Err(RefusalKind::NotInSync.with(format!(
            "this site has no whole state of mirror {name}: the first copy has not ended, or the snapshot of the \
             recovery point is lost. `blkrepl mirror delete {name}` opens the volumes as they are"
        )));
    };
    let contact = match (&view.link.node, view.link.silent_s) {
        (Some(_), _) => "The far site is CONNECTED now".into(),
        (None, Some(age)) => format!("The far site was last heard {} ago", span(age)),
        (None, None) => "The far site was never heard".into(),
    };
    let unsent = match view.unsent_bytes {
        _ if view.role == MirrorRole::HandedOver => ", and may have taken over since".into(),
        Some(0) => ", and had nothing to send at its last count".into(),
        Some(unsent) => format!(", and had not sent {} by then", bytes(unsent)),
        None => "; how much it had not sent is not known".to_owned(),
    };
    Ok(format!(
        "This site becomes the source of mirror {name}, with the data of {} ({} ago). All later writes are missing \
         here. {contact}{unsent}",
        date(recovery.time),
        span(recovery.age_s)
    ))
}

pub(crate) async fn follow(ops: &Arc<Operations>, request: &MirrorFollow) -> Result<Done, Refusal> {
    let (state, name) = (ops.state(), &request.mirror);
    let mirror = find(&state, name)?;
    match mirror.role {
        Role::Superseded => {}
        role @ (Role::Yielding { .. } | Role::Standby { .. }) => {
            return already(ops, role.sentence(name)).await;
        }
        role => {
            let advice =
                format!("it can follow once it has learned of a promotion. See `blkrepl mirror show {name}`");
            return Err(wrong_role(name, role, &advice));
        }
    }
    let services = services_to_stop(ops, &state, mirror).await?;
    let site = NodeSite::new(ops, mirror.id);
    let amount = match site.written_since_oldest().await {
        Some((written, time)) => format!("at most {}, written here after {}", bytes(written), date(time)),
        None => "what it has not sent".into(),
    };
    let plan = format!(
        "This site becomes the standby of mirror {name}, and gives up {amount}.{services} Its content stays as the \
         snapshot {}@{}",
        state.mirrored_names(mirror).join(","),
        given_up_name(mirror.era)
    );
    carry_out(ops, mirror, Change::Yield, request.dry_run, plan).await
}

pub(crate) async fn delete(ops: &Arc<Operations>, request: &MirrorDelete) -> Result<Done, Refusal> {
    let (state, name) = (ops.state(), &request.mirror);
    let mirror = find(&state, name)?;
    let content = match (mirror.role, mirror.recovery) {
        (role @ Role::Leaving { .. }, _) => {
            return Err(wrong_role(
                name,
                role,
                &format!("`blkrepl mirror switch {name} --cancel` gives that up"),
            ));
        }
        (role, _) if !role.is_standby() => "stay as they are".into(),
        (_, Some(recovery)) => {
            format!("return to the recovery point of {}, and admit clients", date(recovery.time))
        }
        (_, None) => "admit clients, although they hold NO whole state".into(),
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
    if !request.dry_run && !mirror.role.is_standby() {
        let discarded = NodeSite::discard_all(ops, &volumes_of(&state, mirror)).await;
        discarded.map_err(|why| {
            why.reworded(|why| {
                format!("mirror {name} is deleted, but not its bookmarks: {why}. See `blkrepl snapshot list`")
            })
        })?;
    }
    Ok(done)
}
