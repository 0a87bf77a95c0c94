//! The rules for the findings about mirrors, and what a mirror means for its volumes and services.

use std::collections::BTreeSet;

use super::protection::Found;
use super::{FindingKind as K, Severity};
use crate::StatusView;
use crate::mirrors::{MirrorRole as Role, MirrorView};
use crate::services::ServiceView;
use crate::size::bytes;
use crate::time::span;

/// The findings about one mirror.
pub(super) fn of(mirror: &MirrorView) -> impl Iterator<Item = Found> {
    [split, diverged, switching, differs, far_site, blocked, behind, incomplete, services, paused]
        .into_iter()
        .filter_map(move |rule| rule(mirror))
}

/// The mirror that has this volume.
pub fn mirror_of<'a>(status: &'a StatusView, volume: &str) -> Option<&'a MirrorView> {
    status
        .mirrors
        .iter()
        .find(|mirror| mirror.volumes.iter().chain(&mirror.joining).any(|name| name == volume))
}

/// True if the mirror's volumes admit no client at this site.
pub fn is_standby(mirror: &MirrorView) -> bool {
    matches!(mirror.role, Role::Standby | Role::HandedOver | Role::Promoting | Role::Deleting)
}

/// What a mirror means for one of its volumes, such as "mirror shop: standby, so the volume admits no client".
pub fn mirror_line(mirror: &MirrorView) -> String {
    let effect = match mirror.role {
        Role::Source => "",
        _ if is_standby(mirror) => ", so the volume admits no client",
        _ => ", so the volume admits no new writer",
    };
    format!("mirror {}: {}{effect}", mirror.name, mirror.role.words())
}

/// True if a mirror stops the service, or one that it starts after.
pub(super) fn stops(status: &StatusView, service: &ServiceView) -> bool {
    let mut open = vec![service];
    let mut seen = BTreeSet::new();
    while let Some(next) = open.pop() {
        let Some(spec) = &next.spec else { continue };
        let mut mirrors = spec.volumes.iter().filter_map(|used| mirror_of(status, &used.name));
        if mirrors.any(|mirror| mirror.role != Role::Source) {
            return true;
        }
        let earlier = status.services.iter().filter(|other| spec.after.contains(&other.name));
        open.extend(earlier.filter(|other| seen.insert(other.name.clone())));
    }
    false
}

fn split(mirror: &MirrorView) -> Option<Found> {
    let name = &mirror.name;
    (mirror.role == Role::Superseded).then(|| {
        let text = format!("the far site of mirror {name} has taken over, so this site admits no new writer");
        let advice = format!(
            "`blkrepl mirror follow {name}` gives up this site's later writes, and keeps them as a snapshot; \
             `blkrepl mirror takeover {name} --force` makes this site the source again"
        );
        (K::MirrorSplit, text, advice)
    })
}

fn diverged(mirror: &MirrorView) -> Option<Found> {
    let name = &mirror.name;
    let why = mirror.diverged.as_ref()?;
    let standby = standby(mirror);
    let age = mirror
        .age_s()
        .map(|age| format!(", and the recovery point is {} old", span(age)))
        .unwrap_or_default();
    let text = format!(
        "mirror {name} has stopped, because {standby} may have newer data than the source: {why}{age}. One of the \
         sites was probably restored from an image, or had a volume promoted by force"
    );
    let advice = format!(
        "choose at {standby}: `blkrepl mirror follow {name}` takes the source's data, and keeps the standby's as a \
         snapshot; only if the source has lost data, `blkrepl mirror takeover {name} --force` makes the standby's count"
    );
    Some((K::MirrorDiverged, text, advice))
}

fn switching(mirror: &MirrorView) -> Option<Found> {
    let name = &mirror.name;
    let goes_on = "the switch goes on by itself while the link is up";
    let wait = || format!("that ends by itself; see `blkrepl mirror show {name}`");
    let (what, advice) = match mirror.role {
        Role::Source | Role::Standby | Role::Superseded => return None,
        Role::Leaving => (
            "is being switched to the far site",
            format!("{goes_on}; `blkrepl mirror switch {name} --cancel` keeps this site the source"),
        ),
        Role::HandedOver => (
            "is handed over, and the far site has not said that it has taken over",
            format!("{goes_on}; if the far site is lost, run `blkrepl mirror takeover {name} --force`"),
        ),
        Role::Promoting => ("is making this site the source", wait()),
        Role::Yielding => ("is making this site the standby", wait()),
        Role::Deleting => (
            "is being deleted",
            format!("{}. If a volume is lost, run `blkrepl mirror delete {name} --lost`", wait()),
        ),
    };
    let lacks_link = matches!(mirror.role, Role::Leaving | Role::HandedOver) && mirror.link.node.is_none();
    let why = mirror.trouble.clone().or_else(|| lacks_link.then(|| link_down(mirror)));
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    Some((K::MirrorSwitching, format!("mirror {name} {what}{why}"), advice))
}

fn differs(mirror: &MirrorView) -> Option<Found> {
    let name = &mirror.name;
    let comparison = mirror.comparison.as_ref()?;
    let text = format!("the sites of mirror {name} differ in {}", bytes(comparison.differing_bytes));
    Some((K::MirrorDiffers, text, comparison.advice(name)?))
}

/// The far site's lesser findings are only shown with the mirror: a restart of a node there is no alarm here.
fn far_site(mirror: &MirrorView) -> Option<Found> {
    let is_grave = |kind: K| kind.severity() == Severity::Bad || kind == K::CopiesDiffer;
    let grave =
        mirror.far_findings.iter().flatten().find(|far| K::from_word(&far.kind).is_some_and(is_grave))?;
    let text = format!("the far site of mirror {} reports: {}", mirror.name, grave.text);
    Some((K::MirrorFarSite, text, "follow the advice of health at the far site".into()))
}

fn blocked(mirror: &MirrorView) -> Option<Found> {
    let name = &mirror.name;
    let why = mirror.blocked.as_ref()?;
    let text = format!("mirror {name} is blocked, because the standby has no room for a pass: {why}");
    Some((K::MirrorBlocked, text, free_space(mirror)))
}

fn behind(mirror: &MirrorView) -> Option<Found> {
    let name = &mirror.name;
    if !mirror.is_behind() {
        return None;
    }
    let age = span(mirror.age_s()?);
    let (why, advice) = obstacle(mirror).unwrap_or_else(|| match (mirror.pass, mirror.rate) {
        (Some(pass), Some(rate)) => (
            format!("a pass is at {}, limited to {} a second", pass.words(), bytes(rate)),
            format!("raise --rate or --alert-after with `blkrepl mirror set {name}`"),
        ),
        (Some(pass), None) => (
            format!("the link is slow for the changes; a pass is at {}", pass.words()),
            format!("use a faster link, or raise --alert-after with `blkrepl mirror set {name}`"),
        ),
        (None, _) => ("no pass is under way".into(), show(mirror)),
    });
    let promise = span(mirror.alert_after_s);
    let text = format!("the recovery point of mirror {name} is {age} old, and {promise} are promised: {why}");
    Some((K::MirrorBehind, text, advice))
}

fn incomplete(mirror: &MirrorView) -> Option<Found> {
    if !matches!(mirror.role, Role::Source | Role::Standby)
        || mirror.age_s().is_some() && mirror.change.is_none()
    {
        return None;
    }
    let (why, advice) = obstacle(mirror).unwrap_or_else(|| {
        let far = mirror.pass.map(|pass| format!(", at {}", pass.words())).unwrap_or_default();
        (format!("the first pass is under way{far}"), format!("wait until it has ended; {}", show(mirror)))
    });
    let of =
        mirror.change.as_ref().map(|change| format!(" of its new volumes ({change})")).unwrap_or_default();
    let text = format!("mirror {} has no whole copy{of} at {} yet: {why}", mirror.name, standby(mirror));
    Some((K::MirrorIncomplete, text, advice))
}

fn services(mirror: &MirrorView) -> Option<Found> {
    let (first, others) = mirror.service_gaps.split_first()?;
    let more =
        if others.is_empty() { String::new() } else { format!("; for other services, {}", show(mirror)) };
    Some((
        K::MirrorServices,
        format!("mirror {}: {}", mirror.name, first.text),
        format!("{}{more}", first.advice),
    ))
}

fn paused(mirror: &MirrorView) -> Option<Found> {
    let name = &mirror.name;
    mirror.is_paused.then(|| (K::MirrorPaused, format!("mirror {name} is paused"), resume(mirror)))
}

/// What most likely keeps the passes from ending, and what to do about it.
fn obstacle(mirror: &MirrorView) -> Option<(String, String)> {
    let name = &mirror.name;
    Some(if mirror.far_nodes.is_empty() {
        let advice = format!(
            "run `blkrepl mirror join` at the far site, with a token of `blkrepl mirror token {name}`"
        );
        ("no site has joined".into(), advice)
    } else if mirror.role == Role::Superseded {
        ("the far site has taken over".into(), show(mirror))
    } else if mirror.far_role == Some(Role::Superseded) {
        let advice = format!("run `blkrepl mirror follow {name}` at the far site");
        ("the far site has not followed since the takeover".into(), advice)
    } else if mirror.diverged.is_some() {
        ("the sites have diverged".into(), "see the finding `mirror_diverged`".into())
    } else if mirror.is_paused {
        ("it is paused".into(), resume(mirror))
    } else if mirror.link.node.is_none() && !mirror.is_failing() {
        (
            link_down(mirror),
            format!("unless a refusal is named, start the far site or repair the network; {}", show(mirror)),
        )
    } else if mirror.blocked.is_some() {
        ("the standby has no room for a pass".into(), free_space(mirror))
    } else {
        (mirror.waits.as_ref().or(mirror.trouble.as_ref())?.clone(), show(mirror))
    })
}

fn link_down(mirror: &MirrorView) -> String {
    format!("the link is {}", mirror.link_words())
}

fn standby(mirror: &MirrorView) -> &'static str {
    if is_standby(mirror) { "this site" } else { "the far site" }
}

fn free_space(mirror: &MirrorView) -> String {
    format!(
        "free disk space at {}, or delete pinned snapshots there; the mirror then goes on by itself",
        standby(mirror)
    )
}

fn resume(mirror: &MirrorView) -> String {
    format!("`blkrepl mirror resume {}` ends the pause", mirror.name)
}

fn show(mirror: &MirrorView) -> String {
    format!("see `blkrepl mirror show {}`", mirror.name)
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::service::{ServiceSpec, VolumeUse};
    use blkrepl_snapshots::{Origin, PointKind};

    use super::*;
    use crate::fixture::{inventory, mirror, snapshots};
    use crate::health::{judge, samples};
    use crate::mirrors::PassView;
    use crate::services::ServiceState;

    type Change = fn(&mut MirrorView);

    /// The text and the advice of the finding of this kind.
    fn told(mirror: &MirrorView, kind: K) -> String {
        let found = of(mirror).find(|found| found.0 == kind);
        found.map(|(_, text, advice)| format!("{text} -> {advice}")).unwrap_or_default()
    }

    fn phrases(status: &StatusView) -> Vec<String> {
        judge(status, None, Vec::new()).phrases()
    }

    #[test]
    fn a_mirror_that_keeps_its_promise_is_no_finding_at_either_site() {
        for role in [Role::Source, Role::Standby] {
            let mut sound = mirror(role, Some(600));
            sound.link.node = None;
            assert_eq!(of(&sound).count(), 0, "{role:?}");
        }
    }

    #[test]
    fn a_mirror_that_is_behind_or_incomplete_names_the_likely_cause() {
        let cases: [(Change, &str); 7] = [
            (|m| m.far_nodes.clear(), "no site has joined -> run `blkrepl mirror join`"),
            (|m| m.far_role = Some(Role::Superseded), "run `blkrepl mirror follow shop` at the far site"),
            (|m| m.is_paused = true, "it is paused -> `blkrepl mirror resume shop`"),
            (|m| m.link.node = None, "the link is down; the far site was last heard 1 s ago"),
            (|m| m.blocked = Some("full".into()), "free disk space at the far site"),
            (|m| m.trouble = Some("a read has failed".into()), ": a read has failed -> see"),
            (|m| m.pass = Some(PassView { done_bytes: 1 << 20, total_bytes: 4 << 20 }), "at 1 MiB of 4 MiB"),
        ];
        for (change, cause) in cases {
            for (age_s, kind, begins) in [
                (
                    Some(900),
                    K::MirrorBehind,
                    "the recovery point of mirror shop is 15 min old, and 10 min are",
                ),
                (None, K::MirrorIncomplete, "mirror shop has no whole copy at the far site yet"),
            ] {
                let mut late = mirror(Role::Source, age_s);
                change(&mut late);
                let told = told(&late, kind);
                assert!(told.starts_with(begins) && told.contains(cause), "{told}");
            }
        }
    }

    #[test]
    fn what_a_site_gave_up_is_no_copy_of_the_source() {
        let mut follower = mirror(Role::Standby, Some(9000));
        follower.recovery.as_mut().unwrap().is_given_up = true;
        assert_eq!(of(&follower).map(|found| found.0).collect::<Vec<_>>(), [K::MirrorIncomplete]);
    }

    #[test]
    fn a_switch_offers_only_the_way_out_that_works() {
        for role in [Role::Leaving, Role::HandedOver, Role::Promoting, Role::Yielding, Role::Deleting] {
            let passing = MirrorView { trouble: Some("db has not stopped".into()), ..mirror(role, Some(5)) };
            let told = told(&passing, K::MirrorSwitching);
            assert!(told.contains(": db has not stopped -> "), "{told}");
            assert_eq!(told.contains("--cancel"), role == Role::Leaving, "{told}");
            assert_eq!(told.contains("--force"), role == Role::HandedOver, "{told}");
        }
    }

    #[test]
    fn services_that_a_mirror_stops_are_no_finding() {
        let mut status = samples::with(None);
        status.services[0].state = ServiceState::Stopping;
        let mut web = ServiceView { name: "web".into(), ..status.services[0].clone() };
        web.spec = Some(ServiceSpec { after: vec!["db".into()], ..ServiceSpec::default() });
        let volumes = vec![VolumeUse { name: "v00".into(), ..VolumeUse::default() }];
        status.services[0].spec = Some(ServiceSpec { volumes, ..ServiceSpec::default() });
        status.services.push(web);
        status.mirrors = vec![mirror(Role::Source, Some(5))];
        assert_eq!(phrases(&status), ["service not ready: db, web"]);
        status.mirrors[0].role = Role::Leaving;
        assert_eq!(phrases(&status), ["mirror changes direction: shop"]);
        status.mirrors[0].role = Role::Standby;
        status.services.iter_mut().for_each(|service| service.state = ServiceState::Stopped);
        assert_eq!(phrases(&status), [""; 0]);
    }

    #[test]
    fn only_an_operators_snapshots_can_run_out_of_room_at_a_standby() {
        use Origin::{Manual, Mirror, Schedule};
        use PointKind::{Evicted, Snapshot};
        let found = |kinds: &[PointKind], origins: &[Origin]| {
            let mut status = samples::with(None);
            let mut all = inventory(kinds, 95 << 20);
            all.points.iter_mut().zip(origins).for_each(|(listed, origin)| listed.point.origin = *origin);
            status.volumes[0].snapshots = Some(snapshots(&all));
            status.mirrors = vec![mirror(Role::Standby, Some(5))];
            phrases(&status).join("; ")
        };
        assert_eq!(found(&[Evicted, Snapshot, Snapshot], &[Mirror; 3]), "");
        assert_eq!(found(&[Snapshot], &[Schedule]), "", "the only snapshot is the recovery point");
        assert_eq!(found(&[Snapshot; 2], &[Manual, Mirror]), "snapshot space low: v00");
        assert_eq!(found(&[Evicted, Snapshot], &[Manual, Mirror]), "snapshot evicted: v00");
    }
}
