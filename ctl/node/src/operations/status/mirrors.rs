//! The mirrors in the status: the cluster state, merged with what each node reports of the link.

mod services;

use std::collections::BTreeMap;

use blkrepl_api::comparison::ComparisonView;
use blkrepl_api::mirrors::{
    FarFindingView, FarServiceView, LinkView, MirrorView, PassView, REDIAL_TIME_S, RecoveryView, ServiceGap,
};
use blkrepl_cluster::ClusterState;
use blkrepl_cluster::mirrors::{Mirror, Outline, OutlinedService, Role, VolumeKey};
use blkrepl_core::types::NodeId;
use blkrepl_membership::cluster::reports::{LinkReport, OwnReplicas};
use blkrepl_mirror::{Report, Trouble, TroubleKind};

use self::services::Sites;

/// All mirrors. `now` is in seconds since 1970.
pub(super) fn all(
    state: &ClusterState,
    answers: &BTreeMap<NodeId, OwnReplicas>,
    now: u64,
) -> Vec<MirrorView> {
    let one = |(name, mirror): (&String, &Mirror)| {
        let links: Vec<_> =
            answers.iter().filter_map(|(node, own)| Some((*node, own.links.get(name)?))).collect();
        view(state, name, mirror, &links, now)
    };
    state.mirrors.iter().map(one).collect()
}

fn view(
    state: &ClusterState,
    name: &str,
    mirror: &Mirror,
    links: &[(NodeId, &LinkReport)],
    now: u64,
) -> MirrorView {
    let current = links.iter().find(|(_, link)| link.session == Some(mirror.session));
    let last =
        current.or_else(|| links.iter().max_by_key(|(_, link)| link.report.heard)).map(|(_, link)| *link);
    let report = last.map_or_else(Report::default, |link| link.report.clone());
    let contact = report.heard.max(mirror.contact);
    // A report outlasts the role in which it was made, until the next session.
    let protects = mirror.role == Role::Standby { has_handed: false }
        && mirror.recovery.is_some_and(|at| !at.is_given_up && report.recovery == Some(at.point));
    let sends = matches!(mirror.role, Role::Source | Role::Leaving { .. });
    let is_diverged = |why: &Trouble| why.kind == TroubleKind::Diverged;
    let trouble_there = if sends { report.far_trouble.clone() } else { None };
    let trouble_here = if protects { report.trouble.clone() } else { None };
    let standbys = [trouble_here, trouble_there];
    let diverged = standbys.into_iter().flatten().find(is_diverged).map(|why| why.text);
    let far_trouble = report.far_trouble.map(|why| why.kind.with(format!("at the far site: {why}")));
    let troubles = [report.trouble, far_trouble].into_iter().flatten().filter(|why| !is_diverged(why));
    let (blocked, others): (Vec<_>, Vec<_>) = troubles.partition(|why| why.kind == TroubleKind::Blocked);
    let stuck =
        links.iter().find_map(|(_, link)| link.stuck.clone().filter(|(role, _)| *role == mirror.role));
    let is_stopping =
        matches!(mirror.role, Role::Leaving { is_closed: false } | Role::Yielding { is_closed: false });
    let user = if is_stopping { state.mirror_user(mirror) } else { None };
    let waits = user.or(stuck.map(|(_, why)| why));
    let age = |time| {
        let measured = links.iter().filter_map(|(_, link)| link.age).filter(|age| age.time == time);
        measured.max_by_key(|age| age.watched_s).map_or(now.abs_diff(time), |age| age.age_s)
    };
    let dated = |time, snapshot, is_given_up| RecoveryView { time, age_s: age(time), snapshot, is_given_up };
    let own = mirror.recovery.map(|at| dated(at.time, Some(at.point), at.is_given_up));
    let was_just_heard = contact.is_some_and(|contact| now.abs_diff(contact.time) <= REDIAL_TIME_S);
    let sum = |of: fn(&LinkReport) -> u64| links.iter().map(|(_, link)| of(link)).sum();
    MirrorView {
        name: name.into(),
        volumes: state.mirrored_names(mirror),
        service: mirror.roster.service.clone(),
        joining: mirror.joining().filter_map(|id| Some(state.volumes.get(&id)?.name.clone())).collect(),
        change: change(state, mirror),
        waits: unfinished(state, mirror),
        far_services: mirror.roster.far.as_ref().map(far_services),
        service_gaps: service_gaps(state, name, mirror),
        role: mirror.role.into(),
        far_role: report.far_role.map(Into::into),
        far_nodes: mirror.far.nodes.iter().map(|node| node.name.clone()).collect(),
        dials: mirror.far.addresses().into_iter().map(Into::into).collect(),
        every_s: mirror.settings.every_s,
        alert_after_s: mirror.settings.promised_age(),
        rate: mirror.settings.rate,
        is_paused: mirror.settings.is_paused,
        recovery: own.or(mirror.far_time.map(|time| dated(time, None, false))),
        unsent_bytes: contact.and_then(|contact| contact.unsent),
        pass: current
            .and(report.pass)
            .map(|pass| PassView { done_bytes: pass.done, total_bytes: pass.total }),
        link: LinkView {
            node: current.map(|(node, _)| state.node_label(*node)),
            silent_s: contact.map(|contact| now.saturating_sub(contact.time)),
            failure: if current.is_none() {
                links.iter().filter_map(|(_, link)| link.failure.clone()).max().map(|(_, why)| why)
            } else {
                None
            },
            congestion: current.and_then(|(_, link)| link.congestion.clone()),
            sent_bytes: sum(|link| link.sent_bytes),
            received_bytes: sum(|link| link.received_bytes),
            passes: sum(|link| link.report.passes),
        },
        blocked: blocked.into_iter().next().map(|why| why.text),
        diverged,
        far_findings: if current.is_some() || was_just_heard {
            report.far_findings.map(|all| {
                all.into_iter()
                    .map(|finding| FarFindingView { kind: finding.kind, text: finding.text })
                    .collect()
            })
        } else {
            None
        },
        comparison: mirror
            .comparison
            .as_ref()
            .map(|comparison| ComparisonView::of(comparison, state, mirror)),
        trouble: waits.or(others.into_iter().next().map(|why| why.text)),
    }
}

/// The change of the volumes that the recovery point does not have yet, in words.
fn change(state: &ClusterState, mirror: &Mirror) -> Option<String> {
    type Named<'a> = Vec<(VolumeKey, &'a str)>;
    let named =
        |(key, id)| (key, state.volumes.get(&id).map_or("a deleted volume", |volume| volume.name.as_str()));
    let roster = &mirror.roster;
    let own = Named::from_iter(mirror.keyed().into_iter().map(named));
    let (old, new): (Named<'_>, Named<'_>) = match &roster.far {
        Some(far)
            if matches!(mirror.role, Role::Standby { .. }) && own.iter().map(|one| one.0).ne(far.keys()) =>
        {
            (own, far.volumes.iter().map(|volume| (volume.key, volume.name.as_str())).collect())
        }
        _ if !roster.former.is_empty() => (roster.former.iter().copied().map(named).collect(), own),
        _ => return None,
    };
    let only_in = |verb: &str, these: &Named<'_>, those: &Named<'_>| {
        let only = these.iter().filter(|one| those.iter().all(|other| other.0 != one.0));
        let names = Vec::from_iter(only.map(|one| one.1));
        (!names.is_empty()).then(|| format!("{verb} {}", names.join(",")))
    };
    let parts = Vec::from_iter(only_in("adds", &new, &old).into_iter().chain(only_in("drops", &old, &new)));
    Some(if parts.is_empty() { "rearranges them".into() } else { parts.join(" and ") })
}

/// Why the source sends no pass, if a command is overwriting one of its volumes.
fn unfinished(state: &ClusterState, mirror: &Mirror) -> Option<String> {
    let name = if mirror.role.is_standby() {
        &mirror.roster.far.as_ref()?.volumes.iter().find(|volume| volume.is_unfinished)?.name
    } else {
        &state.volumes.get(mirror.roster.unfinished.first()?)?.name
    };
    Some(format!(
        "volume {name} is unfinished at the source; the passes go on when the command that fills it has ended, so \
         repeat that command if it was interrupted"
    ))
}

fn far_services(far: &Outline) -> Vec<FarServiceView> {
    let view = |one: &OutlinedService| FarServiceView {
        name: one.name.clone(),
        volumes: far.names_for(one),
        is_enabled: one.is_enabled,
    };
    far.services.iter().filter(|service| service.is_bound).map(view).collect()
}

/// A superseded site counts as the standby, because a promotion would move the services to it.
fn service_gaps(state: &ClusterState, name: &str, mirror: &Mirror) -> Vec<ServiceGap> {
    let own = &state.outline(mirror);
    let far = mirror.roster.far.as_ref();
    match (mirror.role, far) {
        (Role::Source | Role::Leaving { .. }, standby) => {
            Sites { name, source: own, standby, called: ["this site", "the far site"] }.gaps()
        }
        (Role::Dissolving, _) | (_, None) => Vec::new(),
        (_, Some(source)) => {
            Sites { name, source, standby: Some(own), called: ["the far site", "this site"] }.gaps()
        }
    }
}
