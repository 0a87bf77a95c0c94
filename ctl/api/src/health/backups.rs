//! The rules for the findings about backups, and about what is not protected.

use blkrepl_cluster::Level;

use super::FindingKind as K;
use super::mirrors::{is_standby, mirror_of};
use super::protection::Found;
use crate::backups::TargetStatus;
use crate::services::ServiceView;
use crate::time::span;
use crate::{StatusView, VolumeView};

/// The findings about the backups of one volume. Each tells of one target, and names the others with the same trouble.
pub(super) fn of_volume(status: &StatusView, volume: &VolumeView) -> Vec<Found> {
    let name = &volume.name;
    let mut found = Vec::new();
    let has_targets = status.feature_level >= Level::PLANS.into();
    for rule in [damaged, failed, overdue, missing] {
        let mut all = volume.targets().iter().filter_map(|target| Some((target, rule(name, target)?)));
        let Some((target, (kind, mut text, mut advice))) = all.next() else { continue };
        text.extend(all.map(|(other, _)| format!("; likewise in {}", other.place)));
        if target.plan.is_none() {
            let place = if has_targets { format!(" --to {}", quoted(&target.place)) } else { String::new() };
            advice += &format!("; if these backups are given up, `blkrepl backup forget {name}{place}`");
        }
        found.push((kind, text, advice));
    }
    let is_excused = || {
        volume.unfinished().is_some()
            || volume.life.retired.is_some()
            || mirror_of(status, name).is_some_and(is_standby)
    };
    // Such as a volume that has joined the mirror while this site was its standby.
    let is_left_out = || {
        let all = mirror_of(status, name).into_iter().flat_map(|mirror| &mirror.volumes);
        all.filter_map(|other| status.volume(other)).flat_map(VolumeView::targets).any(|it| it.plan.is_some())
    };
    if (status.requires_backups || is_left_out()) && !volume.has_regular_backups() && !is_excused() {
        let user = status.services.iter().find(|service| service.volumes.contains(name));
        let advice =
            format!("`blkrepl backup plan {} --to DIR` makes one", user.map_or(name, |user| &user.name));
        found.push((K::Unprotected, format!("volume {name} has no backup plan"), advice));
    }
    found
}

/// A path as a shell takes it.
pub fn quoted(path: &str) -> String {
    let is_plain = path.chars().all(|c| c.is_alphanumeric() || "/._-+@:,=".contains(c));
    if is_plain { path.into() } else { format!("'{}'", path.replace('\'', r"'\''")) }
}

fn damaged(name: &str, target: &TargetStatus) -> Option<Found> {
    let text = format!(
        "backups of volume {name} in {} are damaged: {}",
        target.place,
        target.holding.damage.as_ref()?
    );
    let advice =
        format!("`blkrepl backup check {}` tells what is left, and what to do", quoted(&target.place));
    Some((K::BackupDamaged, text, advice))
}

fn failed(name: &str, target: &TargetStatus) -> Option<Found> {
    let why = target.runs.failure.as_ref()?;
    let text = format!("the last backup of volume {name}, to {}, has failed: {why}", target.place);
    let advice = match &target.plan {
        Some(plan) => {
            format!("mend the cause; the cluster tries again, and `blkrepl backup run {plan}` does so now")
        }
        None => "mend the cause, and run the backup again".into(),
    };
    Some((K::BackupFailed, text, advice))
}

fn overdue(name: &str, target: &TargetStatus) -> Option<Found> {
    let runs = &target.runs;
    let place = &target.place;
    if !runs.is_overdue {
        return None;
    }
    let (last, interval) = runs.last.as_ref().zip(runs.interval_s)?;
    let age =
        if last.age_s == 0 { "of the future, so a clock is wrong".into() } else { span(last.age_s) + " old" };
    let text =
        format!("the last good backup of volume {name} is {age}, and one is due every {}", span(interval));
    let advice = match &target.plan {
        Some(plan) => format!("{place} may be slow or hang; `blkrepl backup run {plan}` shows that"),
        None => format!("check the timer that backs it up to {place}"),
    };
    Some((K::BackupOverdue, text, advice))
}

fn missing(name: &str, target: &TargetStatus) -> Option<Found> {
    let runs = &target.runs;
    if runs.interval_s.is_none() || runs.last.is_some() || runs.failed.is_some() || target.is_suspended {
        return None;
    }
    let advice = if target.plan.is_some() { "the cluster makes one now" } else { "run the backup" };
    Some((K::BackupMissing, format!("volume {name} has no whole backup in {}", target.place), advice.into()))
}

/// The finding about a service whose backups, schedule or mirror do not have all its volumes at one instant.
pub(super) fn of_service(status: &StatusView, service: &ServiceView) -> Option<Found> {
    if service.volumes.len() < 2 || status.feature_level < K::HalfProtected.level().into() {
        return None;
    }
    let volumes = Vec::from_iter(service.volumes.iter().filter_map(|name| status.volume(name)));
    let name = &service.name;
    let lacking = |covers: &dyn Fn(&VolumeView) -> bool| {
        let names =
            Vec::from_iter(volumes.iter().filter(|volume| !covers(volume)).map(|volume| &*volume.name));
        (!names.is_empty()).then(|| names.join(","))
    };
    let targets = || volumes.iter().flat_map(|volume| volume.targets()).filter(|target| !target.is_suspended);
    let gap = |target: &TargetStatus| {
        let is_alike = |other: &TargetStatus| match &target.plan {
            Some(_) => other.plan == target.plan,
            None => {
                let has_instant = target.holding.times.iter().any(|time| other.holding.times.contains(time));
                other.place == target.place && (has_instant || target.holding.times.is_empty())
            }
        };
        lacking(&|volume| volume.targets().iter().any(is_alike))
    };
    // Beside backups of the whole service, one of a single volume that was made by hand does no harm.
    let has_whole = targets().any(|target| gap(target).is_none());
    let counts =
        |target: &&TargetStatus| target.runs.interval_s.is_some() || !has_whole && target.runs.last.is_some();
    let backup = targets().filter(counts).find_map(|target| {
        let place = quoted(&target.place);
        let names = gap(target)?;
        Some(match &target.plan {
            Some(plan) => (
                format!("backup plan {plan} lacks {names}"),
                format!("`blkrepl backup plan {plan} --service {name}`"),
            ),
            None => (
                format!("the backups in {place} lack {names}"),
                format!("`blkrepl backup {} --to {place}`", service.volumes.join(",")),
            ),
        })
    });
    let schedule = volumes.iter().find_map(|first| {
        let schedule = first.schedule.as_ref()?;
        let names = lacking(&|volume| volume.name == first.name || schedule.with.contains(&volume.name))?;
        let advice = format!("`blkrepl snapshot schedule --service {name} --keep {}`", schedule.keep);
        Some((format!("the snapshot schedule of {} lacks {names}", first.name), advice))
    });
    let mirror = volumes.iter().find_map(|first| {
        let mirror = mirror_of(status, &first.name)?;
        let names = lacking(&|volume| mirror.volumes.contains(&volume.name))?;
        let advice = format!("at the source `blkrepl mirror set {} --service {name}`", mirror.name);
        Some((format!("mirror {} lacks {names}", mirror.name), advice))
    });
    let (gaps, advice): (Vec<_>, Vec<_>) = [backup, schedule, mirror].into_iter().flatten().unzip();
    let text = format!(
        "service {name} needs {} of one instant, but {}",
        service.volumes.join(","),
        gaps.join(", and ")
    );
    (!gaps.is_empty())
        .then(|| (K::HalfProtected, text, format!("cover all its volumes: {}", advice.join("; "))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, mirror, protect};
    use crate::mirrors::MirrorRole;

    #[test]
    fn a_plan_that_has_only_some_volumes_of_a_mirror_leaves_the_others_unprotected() {
        let mut status = cluster(2);
        protect(&mut status.volumes[0]);
        status.mirrors.push(mirror(MirrorRole::Source, Some(45)));
        status.mirrors[0].volumes.push("v01".into());
        for plan in [None, Some("db")] {
            status.volumes[0].backup.as_mut().unwrap().targets[0].plan = plan.map(Into::into);
            assert_eq!(
                of_volume(&status, &status.volumes[1]).first().map(|it| it.0),
                plan.map(|_| K::Unprotected)
            );
        }
    }
}
