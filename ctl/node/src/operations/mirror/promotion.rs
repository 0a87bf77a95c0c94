//! `mirror takeover`: chooses the state to which a standby returns, and says what is lost.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::mirrors::{MirrorRole, MirrorView};
use blkrepl_api::request::MirrorPromote;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::{Origin, PointView};
use blkrepl_api::time::span;
use blkrepl_api::verify::date;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::ClusterState;
use blkrepl_cluster::Level;
use blkrepl_cluster::mirrors::{Change, Mirror, RecoveryPoint, Role};
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_membership::cluster::lookup::check_level;
use blkrepl_membership::events::wall_seconds;
use blkrepl_mirror::Site;
use blkrepl_snapshots::PointId;

use super::roles::{already, carry_out, in_switch, view_of, wrong_role};
use super::site::NodeSite;
use super::states::{keep, whole_states};
use super::{find, volumes_of};
use crate::operations::Operations;
use crate::operations::snapshot::{lost_in_store, on_all, snapshots_of};

/// How often a pass may replace the recovery point while the command runs.
const ATTEMPTS_MAX: usize = 10;
/// For how long the old content that a promotion needs is read beforehand. The rollback reports damage in the rest.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// The state to which a promotion returns, if that is not the recovery point.
struct OtherState {
    chosen: PointView,
    /// The recovery point, unless its snapshot is lost.
    newest: Option<PointView>,
}

pub(crate) async fn promote(ops: &Arc<Operations>, request: &MirrorPromote) -> Result<Done, Refusal> {
    let mut attempts = 0;
    loop {
        let state = ops.state();
        let mirror = find(&state, &request.mirror)?;
        let promoted = attempt(ops, request, mirror).await;
        attempts += 1;
        if promoted.is_ok() || !has_arrived(ops, mirror) || attempts == ATTEMPTS_MAX {
            return promoted;
        }
    }
}

/// True if a pass has replaced the recovery point since `mirror` was read.
fn has_arrived(ops: &Operations, mirror: &Mirror) -> bool {
    let is_newer = |now: &Mirror| now.role == mirror.role && now.recovery != mirror.recovery;
    ops.state().mirror_by_id(mirror.id).is_some_and(|(_, now)| is_newer(now))
}

async fn attempt(ops: &Arc<Operations>, request: &MirrorPromote, mirror: &Mirror) -> Result<Done, Refusal> {
    let name = &request.mirror;
    let (mut plan, other) = match mirror.role {
        Role::Source if request.to.is_some() => {
            let text = "nothing is changed, because this site is the source already. To return to another snapshot, \
                        use `blkrepl snapshot rollback`";
            return already(ops, text.into()).await;
        }
        Role::Source => {
            let text = "nothing is changed. If the far site has taken over, repeat the command when the sites have met";
            return already(ops, text.into()).await;
        }
        role @ (Role::Standby { .. } | Role::Promoting) => match choose(ops, request, mirror).await {
            Ok(None) if role == Role::Promoting => return already(ops, role.sentence(name)).await,
            Err(why)
                if role == Role::Promoting && request.to.is_none() && why.kind != RefusalKind::NotInSync =>
            {
                return already(ops, role.sentence(name)).await;
            }
            other => {
                let other = other?;
                let damage = damage(ops, request, mirror, other.as_ref()).await?;
                (loss(ops, name, other.as_ref()).await? + &damage, other)
            }
        },
        role @ Role::Superseded if request.to.is_some() => {
            return Err(wrong_role(
                name,
                role,
                "take over without --to, and then use `blkrepl snapshot rollback`",
            ));
        }
        Role::Superseded => {
            let plan = format!(
                "This site becomes the source of mirror {name} again, with the content that it has.{} What was \
                 written at the far site since its takeover is not here",
                view_of(ops, name).await?.service_warnings()
            );
            (plan, None)
        }
        role @ Role::Leaving { .. } => return Err(in_switch(name, role)),
        role => return Err(wrong_role(name, role, "wait until that has ended")),
    };
    if let Some(command) = ends_maintenance(&ops.state(), mirror) {
        plan += &format!(". WARNING: a service starts here only after `{command}`");
    }
    let mut taken = None;
    if let Some(newest) = other.as_ref().and_then(|other| other.newest.as_ref()) {
        taken = (newest.origin == Origin::Mirror && !request.dry_run).then_some(newest.id);
        let kept = keep(ops, mirror, newest, "promote", request.dry_run || !request.force).await?;
        plan = format!("{plan}. The data of {} stays as the snapshot {kept}", date(newest.time));
    }
    if !request.force && !request.dry_run {
        return Err(RefusalKind::InUse.with(format!(
            "{plan}. To accept that, add --force. If the far site works, type `blkrepl mirror switch {name}` there \
             instead, which loses nothing"
        )));
    }
    let change = other.map_or(Change::Promote, |OtherState { chosen, .. }| {
        let chosen = RecoveryPoint { point: chosen.id, time: chosen.time, is_given_up: false };
        Change::PromoteTo { chosen, instead_of: mirror.recovery.map(|recovery| recovery.point) }
    });
    let done = carry_out(ops, mirror, change, request.dry_run, plan).await;
    if let Some(id) = taken
        && done.is_err()
        && has_arrived(ops, mirror)
    {
        // The next attempt keeps the newer recovery point instead.
        on_all(ops, &volumes_of(&ops.state(), mirror), SnapshotStep::Delete { id, keep_bookmark: false })
            .await?;
    }
    done
}

/// The snapshot that the operator names, or the newest whole state if the recovery point is lost. `None` stands for the
/// recovery point.
async fn choose(
    ops: &Arc<Operations>,
    request: &MirrorPromote,
    mirror: &Mirror,
) -> Result<Option<OtherState>, Refusal> {
    let name = &request.mirror;
    // Gives a volume snapshot space that has lost it, so that it can be listed.
    NodeSite::new(ops, mirror.id).points().await.map_err(Refusal::failed)?;
    let states = whole_states(ops, mirror).await?;
    let recovery = mirror.recovery.map(|recovery| recovery.point);
    let newest = states.iter().find(|point| Some(point.id) == recovery).cloned();
    // A pass, or the promotion, may have ended since the record was read.
    let has_moved = find(&ops.state(), name)?.recovery != mirror.recovery;
    let chosen = match &request.to {
        None if newest.is_some() || has_moved => return Ok(None),
        None => states.last().ok_or_else(|| {
            RefusalKind::NotInSync.with(format!(
                "this site has no whole state of mirror {name}: the first copy has not ended, or its snapshots are \
                 lost. `blkrepl mirror delete {name}` opens the volumes as they are"
            ))
        })?,
        Some(label) => {
            let wanted = label.rsplit('@').next().unwrap_or(label);
            states.iter().find(|point| point.name == wanted).ok_or_else(|| {
                RefusalKind::NotFound.with(format!(
                    "not all volumes of mirror {name} have a snapshot named {wanted}; see `blkrepl snapshot list`"
                ))
            })?
        }
    };
    if Some(chosen.id) == recovery {
        return Ok(None);
    }
    check_level(&ops.state(), Level::MIRROR_CHOICES, "take over with another state than the recovery point")?;
    Ok(Some(OtherState { chosen: chosen.clone(), newest }))
}

/// A sentence, with a full stop before it, if the rollback would leave blocks of a later pass in the volumes. Fails
/// instead unless the operator has named the state.
async fn damage(
    ops: &Arc<Operations>,
    request: &MirrorPromote,
    mirror: &Mirror,
    other: Option<&OtherState>,
) -> Result<String, Refusal> {
    let state = ops.state();
    let name = &request.mirror;
    let end = Instant::now() + CHECK_TIMEOUT;
    let id = other.map(|other| other.chosen.id).or(mirror.recovery.map(|recovery| recovery.point));
    let Some(id) = id else { return Ok(String::new()) };
    if state.level < Level::STORE_2 {
        return Ok(String::new());
    }
    let mut lost = Vec::new();
    for volume in volumes_of(&state, mirror) {
        let len = lost_in_store(ops, volume, id, end).await?;
        lost.extend((len > 0).then(|| format!("{} of {}", bytes(len), volume.name)));
    }
    let text = format!(
        "is DAMAGED: {} cannot be read, and would keep the blocks of a later pass",
        lost.join(" and ")
    );
    match request.to {
        _ if lost.is_empty() => bad_blocks(ops, mirror, id).await,
        Some(_) => Ok(format!(". That state {text}")),
        None => Err(RefusalKind::InUse.with(format!(
            "the newest state of mirror {name} {text}. Choose a snapshot of `blkrepl snapshot list` with --to: an \
             older one, or the damaged one all the same"
        ))),
    }
}

/// A sentence, with a full stop before it, if a state shares blocks with the live volumes that are known to be bad.
async fn bad_blocks(ops: &Arc<Operations>, mirror: &Mirror, id: PointId) -> Result<String, Refusal> {
    let all = snapshots_of(ops, &volumes_of(&ops.state(), mirror)).await?;
    let is_damaged = |point: &PointView| point.id == id && point.lost_bytes.is_some();
    let damaged = all.iter().filter(|volume| volume.points.iter().any(is_damaged));
    Ok(match Vec::from_iter(damaged.map(|volume| volume.volume.as_str())).join(",") {
        names if names.is_empty() => names,
        names => format!(". That state is DAMAGED: reading the bad blocks of {names} will be an I/O error"),
    })
}

/// What a promotion of a standby keeps and loses, in words.
async fn loss(ops: &Arc<Operations>, name: &str, other: Option<&OtherState>) -> Result<String, Refusal> {
    let view = view_of(ops, name).await?;
    // The age of the recovery point is measured, and so is right after the clock has stepped.
    let now = view.recovery.as_ref().map_or_else(wall_seconds, |at| at.time.saturating_add(at.age_s));
    let data = |time: u64| format!("the data of {} ({} ago)", date(time), span(now.saturating_sub(time)));
    let data = match (other, &view.recovery) {
        (Some(OtherState { chosen, newest }), _) => {
            let why = if newest.is_none() { ", because it has no recovery point" } else { "" };
            format!("{}, from the snapshot {}{why}", data(chosen.time), chosen.name)
        }
        (None, Some(recovery)) if recovery.is_given_up => format!(
            "its OWN content from before it began to follow, kept as {}, because no whole state of the far site has \
             arrived since",
            data(recovery.time)
        ),
        (None, Some(recovery)) => data(recovery.time),
        (None, None) => return Err(RefusalKind::NotInSync.with("the recovery point has changed; try again")),
    };
    let contact = match (&view.link.node, view.link.silent_s) {
        (Some(_), _) => "The far site is CONNECTED now".into(),
        (None, Some(age)) => format!("The far site was last heard {} ago", span(age)),
        (None, None) => "The far site was never heard".into(),
    };
    let unsent = match view.unsent_bytes {
        _ if view.role == MirrorRole::HandedOver => ", and may have taken over since".into(),
        _ if view.diverged.is_some() => ", and its data does not go on from this site's".into(),
        _ if other.is_some() => String::new(),
        Some(0) => ", and had nothing to send at its last count".into(),
        Some(unsent) => format!(", and had not sent {} by then", bytes(unsent)),
        None => "; how much it had not sent is not known".to_owned(),
    };
    let state = ops.state();
    let far = state.mirrors.get(name).and_then(|mirror| mirror.roster.far.as_ref());
    let has_backups = far.is_some_and(|far| far.volumes.iter().any(|volume| volume.guards.has_backups));
    let backups =
        if has_backups { " A backup of the far site may have them; see `blkrepl backup list`." } else { "" };
    Ok(format!(
        "This site becomes the source of mirror {name}, with {data}. All later writes are missing here.{backups}{} \
         {contact}{unsent}",
        view.warning() + &unfinished_change(&view) + &view.service_warnings()
    ))
}

/// Sentences, with a blank before them, if the promotion gives a change of the volumes up.
fn unfinished_change(view: &MirrorView) -> String {
    let Some(change) = &view.change else { return String::new() };
    let partial = match view.joining.join(",") {
        names if names.is_empty() => names,
        names => format!(" No client or service can use the unfinished {names}; delete that afterwards."),
    };
    let volumes = view.volumes.join(",");
    format!(" A change of the volumes has NOT arrived ({change}), so the mirror keeps {volumes}.{partial}")
}

/// The command that ends the maintenance which would keep a service of the mirror from starting.
fn ends_maintenance(state: &ClusterState, mirror: &Mirror) -> Option<String> {
    state.services_on(mirror).find_map(|(name, service)| match state.services.maintenance {
        Some(_) => Some("blkrepl maintenance off".into()),
        None => service.paused.then(|| format!("blkrepl maintenance off {name}")),
    })
}
