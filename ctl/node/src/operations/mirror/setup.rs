//! `mirror create`, `token`, `join`, `set`, `pause` and `resume`.

use std::sync::Arc;

use blkrepl_api::mirrors::MirrorInvited;
use blkrepl_api::request::{MirrorCreate, MirrorJoin, MirrorSet, MirrorToken};
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::check_volumes;
use blkrepl_api::time::span;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::mirrors::{Adjustment, Change, Dials, FarSite, Mirror, MirrorOp, MirrorSettings, Role};
use blkrepl_cluster::{ClusterOp, ClusterState, Level, User, VolumeRecord};
use blkrepl_host::config::check_name;
use blkrepl_host::random::random_id;
use blkrepl_membership::cluster::lookup::{check_level, find_group, find_volume};
use blkrepl_membership::events::wall_seconds;
use blkrepl_mirror::{Release, Token, TokenVolume, hash_of};

use super::roles::view_of;
use super::states::keep_content;
use super::{changing, commit, find, volumes_of};
use crate::operations::Operations;
use crate::operations::snapshot::reserve_missing_space;
use crate::operations::volume::users::{CLOSING_TIMEOUT, check_unused};

/// Fails unless this cluster can have mirrors.
fn check_able(state: &ClusterState) -> Result<(), Refusal> {
    check_level(state, Level::MIRRORS, "mirror volumes")?;
    if !state.security.as_ref().is_some_and(|security| security.required) {
        return Err(Refusal::failed("a mirror needs a cluster with TLS; type `blkrepl secure` first"));
    }
    Ok(())
}

/// The volumes for a new mirror with this name.
fn free_volumes<'a>(
    state: &'a ClusterState,
    name: &str,
    names: &[String],
) -> Result<Vec<&'a VolumeRecord>, Refusal> {
    check_name(name).map_err(Refusal::invalid)?;
    check_free(state, name)?;
    check_volumes(names)?;
    let volumes: Vec<_> = names.iter().map(|name| find_volume(state, name)).collect::<Result<_, _>>()?;
    volumes.iter().try_for_each(|volume| state.check_users(volume, User::is_mirror))?;
    Ok(volumes)
}

/// The volumes that a request names, itself or through a service.
fn named_volumes(
    state: &ClusterState,
    volumes: &[String],
    service: Option<&String>,
) -> Result<Vec<String>, Refusal> {
    let Some(name) = service else { return Ok(volumes.to_vec()) };
    if !volumes.is_empty() {
        return Err(Refusal::invalid("give either --volumes or --service"));
    }
    check_level(state, Level::MIRROR_CARE, "let a mirror follow a service")?;
    Ok(find_group(state, Some(name), &[])?.iter().map(|volume| volume.name.clone()).collect())
}

fn check_free(state: &ClusterState, name: &str) -> Result<(), Refusal> {
    if state.mirrors.contains_key(name) {
        return Err(RefusalKind::Exists
            .with(format!("a mirror named {name} exists; see `blkrepl mirror show {name}`")));
    }
    Ok(())
}

fn creation(name: &str, mirror: &Mirror) -> ClusterOp {
    ClusterOp::Mirror(MirrorOp::Create { name: name.into(), mirror: Box::new(mirror.clone()) })
}

/// Gives the volumes snapshot space, and then makes the mirror. A standby that is not blank keeps its content first.
async fn make(
    ops: &Arc<Operations>,
    name: &str,
    volumes: &[&VolumeRecord],
    mut mirror: Mirror,
    mut text: String,
) -> Result<Done, Refusal> {
    // Neither snapshot space nor a snapshot is to be left by a mirror that the cluster refuses.
    ops.cluster.judge(creation(name, &mirror))?;
    ops.cluster.check_quorum().await?;
    let (mut lines, again) = reserve_missing_space(ops, volumes).await?;
    if !again {
        if mirror.role.is_standby() && !mirror.is_blank {
            let (snapshot, recovery) = keep_content(ops, volumes).await?;
            let names = Vec::from_iter(volumes.iter().map(|volume| volume.name.as_str())).join(",");
            text = format!("{text}. Their present content stays as the snapshot {names}@{snapshot}");
            mirror.recovery = Some(recovery);
        }
        ops.cluster.submit(creation(name, &mirror)).await?;
        lines.push(text);
    }
    Ok(Done { again, ..Done::of_cluster(lines.join("\n")) })
}

pub(crate) async fn create(ops: &Arc<Operations>, request: &MirrorCreate) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.mirror;
    check_able(&state)?;
    let MirrorCreate { every_s, alert_after_s, rate, .. } = *request;
    let rate = rate.filter(|rate| *rate > 0);
    let settings = MirrorSettings { alert_after_s, rate, ..MirrorSettings::every(every_s) };
    settings.check().map_err(Refusal::invalid)?;
    let names = named_volumes(&state, &request.volumes, request.service.as_ref())?;
    let text = format!("mirror {name} sends {} every {}", names.join(","), span(every_s));
    // The command may be repeated until a site has joined, because its token may have been lost.
    let is_unjoined = |old: &&Mirror| {
        old.far.nodes.is_empty()
            && state.mirrored_names(old) == names
            && old.roster.service == request.service
    };
    if let Some(old) = state.mirrors.get(name).filter(is_unjoined) {
        let every_s = Some(every_s);
        let rate = rate.or(Some(0));
        let adjustment = Adjustment { every_s, alert_after_s, rate, ..Adjustment::default() };
        return commit(&ops.cluster, old.id, Change::Adjust(adjustment))
            .await
            .map(|()| Done::of_cluster(text));
    }
    let volumes = free_volumes(&state, name, &names)?;
    let id = random_id().map_err(Refusal::failed)?;
    let ids = volumes.iter().map(|volume| volume.id).collect();
    let far = FarSite { nodes: Vec::new(), dials: Dials::Never, pairing: None };
    let mut mirror = Mirror::new(id, ids, settings, far, Role::Source);
    mirror.roster.service.clone_from(&request.service);
    make(ops, name, &volumes, mirror, text).await
}

pub(crate) async fn token(ops: &Arc<Operations>, request: &MirrorToken) -> Result<MirrorInvited, Refusal> {
    let state = ops.state();
    let name = &request.mirror;
    let mirror = find(&state, name)?;
    let (dials, far_dials) = match (&request.dial[..], &request.addresses[..]) {
        // The present far site has to stay in reach, in case the token is never used.
        ([], []) if matches!(mirror.far.dials, Dials::At(_)) => (mirror.far.dials.clone(), Dials::Never),
        ([], []) => (mirror.far.dials.clone(), Dials::Nodes),
        ([], addresses) => (Dials::Never, Dials::At(addresses.to_vec())),
        (addresses, []) => (Dials::At(addresses.to_vec()), Dials::Never),
        _ => return Err(Refusal::invalid("only one site dials; give either --address or --dial")),
    };
    let view = view_of(ops, name).await?;
    let is_for_far_site = view.link.node.is_some() && !request.replace;
    let far = view.far_nodes.join(", ");
    let note = (!far.is_empty()).then(|| match is_for_far_site {
        true => format!(
            "The far site ({far}) is connected, so the token admits no other site unless you add --replace"
        ),
        false => {
            format!("A new site that joins replaces the far site ({far}), which then gets no further pass")
        }
    });
    let volume =
        |volume: &VolumeRecord| TokenVolume { name: volume.name.clone(), size: volume.geometry.size() };
    let token = Token {
        release: if mirror.roster.keys.is_empty() { Release::ours() } else { Release::with_keys() },
        keys: mirror.roster.keys.clone(),
        id: mirror.id,
        name: name.clone(),
        volumes: volumes_of(&state, mirror).into_iter().map(volume).collect(),
        settings: mirror.settings,
        is_source: mirror.role == Role::Source,
        nodes: state.link_nodes(mirror),
        dials: far_dials,
        secret: random_id().map_err(Refusal::failed)?,
        is_for_far_site,
    };
    token.far_site().check().map_err(Refusal::invalid)?;
    // The present far site is known by its keys, and needs no valid secret.
    let expires = if is_for_far_site { 0 } else { wall_seconds().saturating_add(request.valid_s) };
    commit(&ops.cluster, mirror.id, Change::Invite { hash: hash_of(token.secret), expires, dials }).await?;
    Ok(MirrorInvited { mirror: name.clone(), token: token.to_string(), expires_s: request.valid_s, note })
}

pub(crate) async fn join(ops: &Arc<Operations>, request: &MirrorJoin) -> Result<Done, Refusal> {
    let state = ops.state();
    let token = request.token.parse::<Token>().map_err(Refusal::invalid)?;
    let name = &token.name;
    check_able(&state)?;
    if token.nodes.iter().any(|node| state.security.as_ref().is_some_and(|own| own.owner(node.key).is_some()))
    {
        return Err(Refusal::invalid("this cluster has made the token; type the command at the other site"));
    }
    if let Some((name, mirror)) = state.mirror_by_id(token.id) {
        if !request.dry_run {
            commit(&ops.cluster, mirror.id, Change::Rejoin(token.far_site())).await?;
        }
        let text =
            format!("this site has mirror {name} already, and takes the far site's keys from the token");
        return Ok(Done { volume: state.mirrored_names(mirror).pop(), ..Done::of_cluster(text) });
    }
    if token.is_for_far_site {
        return Err(RefusalKind::InUse.with(format!(
            "mirror {name} has a far site already, and a mirror has only one. To replace that site by this one, make \
             the token with `blkrepl mirror token {name} --replace`"
        )));
    }
    if !token.is_source {
        return Err(Refusal::invalid(format!(
            "the site that has made the token is not the source of mirror {name}, so it has nothing to send; take \
             over at that site first"
        )));
    }
    check_free(&state, name)?;
    if !token.keys.is_empty() {
        check_level(&state, Level::MIRROR_CARE, "join a mirror whose volumes were changed")?;
    }
    let plan = Done::of_cluster(format!("this site would be the standby of mirror {name}"));
    // Without `reuse`, the caller creates the volumes after its dry run.
    if request.dry_run && !request.reuse {
        return Ok(plan);
    }
    let volumes = free_volumes(&state, name, &request.volumes)?;
    if volumes.len() != token.volumes.len() {
        return Err(Refusal::invalid(format!(
            "mirror {name} has {} volumes; name as many",
            token.volumes.len()
        )));
    }
    let ids = volumes.iter().map(|volume| volume.id).collect();
    let role = Role::Standby { has_handed: false };
    let mut mirror = Mirror::new(token.id, ids, token.settings, token.far_site(), role);
    mirror.roster.keys.clone_from(&token.keys);
    for volume in &volumes {
        check_unused(&ops.cluster, volume, |_| false, CLOSING_TIMEOUT).await?;
    }
    if request.dry_run {
        return ops.cluster.judge(creation(name, &mirror)).map(|()| plan);
    }
    let text = format!("this site is the standby of mirror {name}, with {}", request.volumes.join(","));
    make(ops, name, &volumes, Mirror { is_blank: !request.reuse, ..mirror }, text).await
}

/// Gives the volumes that a request names snapshot space, and then makes them the mirror's.
async fn set_volumes(ops: &Arc<Operations>, request: &MirrorSet, mirror: &Mirror) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.mirror;
    let service = request.service.as_ref();
    check_level(&state, Level::MIRROR_CARE, "change the volumes of a mirror")?;
    let names = named_volumes(&state, request.volumes.as_deref().unwrap_or_default(), service)?;
    check_volumes(&names)?;
    let volumes: Vec<_> = names.iter().map(|name| find_volume(&state, name)).collect::<Result<_, _>>()?;
    volumes.iter().filter(|volume| !mirror.owns(volume.id)).try_for_each(|volume| volume.check_finished())?;
    let mut ids = Vec::from_iter(volumes.iter().map(|volume| volume.id));
    let left = Vec::from_iter(state.mirrored_names(mirror).into_iter().filter(|old| !names.contains(old)));
    if service.is_some() && left.is_empty() && ids.len() == mirror.volumes.len() {
        ids.clone_from(&mirror.volumes);
    }
    let follows = service.map(|service| format!(", and follows service {service}")).unwrap_or_default();
    let mut text = format!("mirror {name} sends {}{follows}", names.join(","));
    if ids != mirror.volumes {
        text += &format!("; `blkrepl mirror show {name}` shows the change until the standby has it");
    }
    if !left.is_empty() {
        text += &format!(". No longer mirrored, and kept at both sites: {}", left.join(","));
    }
    let change = Change::SetVolumes { volumes: ids, service: service.cloned() };
    ops.cluster.judge(changing(mirror.id, change.clone()))?;
    ops.cluster.check_quorum().await?;
    let (mut lines, again) = reserve_missing_space(ops, &volumes).await?;
    if !again {
        commit(&ops.cluster, mirror.id, change).await?;
        lines.push(text);
    }
    Ok(Done { again, ..Done::of_cluster(lines.join("\n")) })
}

pub(crate) async fn set(ops: &Arc<Operations>, request: &MirrorSet) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.mirror;
    let mirror = find(&state, name)?;
    let MirrorSet { every_s, alert_after_s, rate, paused, .. } = *request;
    let dials = request.dial.clone().map(|at| if at.is_empty() { Dials::Never } else { Dials::At(at) });
    let change = Change::Adjust(Adjustment { every_s, alert_after_s, rate, is_paused: paused, dials });
    mirror.changed(name, change.clone())?;
    let mut told = String::new();
    if request.volumes.is_some() || request.service.is_some() {
        let done = set_volumes(ops, request, mirror).await?;
        if done.again || change == Change::Adjust(Adjustment::default()) {
            return Ok(done);
        }
        told = done.text + "\n";
    }
    commit(&ops.cluster, mirror.id, change).await?;
    let settings = find(&ops.state(), name)?.settings;
    let limit = settings
        .rate
        .map_or_else(|| "without a limit".into(), |rate| format!("at most {} a second", bytes(rate)));
    let every = span(settings.every_s);
    let late = span(settings.promised_age());
    let text = match paused {
        Some(true) => format!("mirror {name} is paused; changes are tracked, and the recovery point ages"),
        Some(false) => format!("mirror {name} goes on"),
        None => format!("mirror {name} sends every {every}, {limit}, and is behind after {late}"),
    };
    Ok(Done::of_cluster(told + &text))
}
