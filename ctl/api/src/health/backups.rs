//! The rules for the findings about backups, and about what is not protected.

use std::collections::BTreeSet;

use blkrepl_cluster::Level;
use blkrepl_core::mutation::{Mutation, mutated};

use super::mirrors::{is_standby, mirror_of};
use super::protection::Found;
use super::{FindingKind as K, listed};
use crate::backups::{Former, FormerPlan, Guard, Had, LateTimer, OpenFork, Removal, TargetStatus};
use crate::groups::{Groups, lost_backups};
use crate::services::ServiceView;
use crate::size::bytes;
use crate::time::{exact_span, span};
use crate::{ReplicaState, ReplicaView, StatusView, VolumeView, labels, plans, when};

/// More volumes than this have shared a plan by a label, and not one instant.
const GROUP_MAX: usize = 16;

/// Judges one target of the volume with a name.
type Rule<'a> = &'a dyn Fn(&str, &TargetStatus) -> Option<Found>;

/// The findings about the backups of one volume. Each tells of one target, and names the others with the same trouble.
pub(super) fn of_volume(status: &StatusView, groups: &Groups<'_>, volume: &VolumeView) -> Vec<Found> {
    let name = &volume.name;
    let mut found = Vec::new();
    let has_targets = status.feature_level >= Level::PLANS.into();
    let forks = |_: &str, target: &TargetStatus| forked(status, groups, volume, target);
    let rules: [Rule<'_>; 7] = [&forks, &damaged, &failed, &overdue, &missing, &rule_changed, &room_low];
    for rule in rules {
        let mut all = volume.targets().iter().filter_map(|target| Some((target, rule(name, target)?)));
        let Some((target, (kind, mut text, mut advice))) = all.next() else { continue };
        text.extend(all.map(|(other, _)| format!("; likewise in {}", other.place)));
        if target.plan.is_none() && ![K::BackupsForked, K::BackupRuleChanged].contains(&kind) {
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
    if is_excused() {
        return found;
    }
    found.extend(lost(groups, volume));
    let is_told = volume.lost_protection.contains_key(&Guard::Backups);
    if (status.requires_backups || is_left_out()) && !volume.has_regular_backups() && !is_told {
        let advice = format!("`{}` makes one", groups.plan_command(name, &[name]));
        found.push((K::Unprotected, format!("volume {name} has no backup plan"), advice));
    }
    found
}

/// The finding about the plans whose labels no volume has, as after a typing error.
pub(super) fn of_empty_plans(status: &StatusView) -> Option<Found> {
    // A mirror carries no labels, so such a plan of a standby waits for a switch.
    if status.feature_level < K::BackupPlanEmpty.level().into() || status.mirrors.iter().any(is_standby) {
        return None;
    }
    let (plan, labels) = status.empty_plans.first_key_value()?;
    let labels = labels::text(labels);
    let mut text = format!("backup plan {plan} backs nothing up, because no volume has the label {labels}");
    let others = Vec::from_iter(status.empty_plans.keys().skip(1));
    text.extend((!others.is_empty()).then(|| format!(" (also: {})", listed(&others))));
    let advice = format!(
        "label its volumes with `blkrepl volume set VOLUME --label {}`, or correct the plan with `blkrepl backup plan \
         {plan} --label KEY=VALUE`",
        quoted(&labels)
    );
    Some((K::BackupPlanEmpty, text, advice))
}

/// True if each replica of the volume has failed or is blank, or its node does not answer.
pub fn is_lost(status: &StatusView, volume: &VolumeView) -> bool {
    let is_away =
        |replica: &ReplicaView| status.nodes.iter().any(|it| it.name == replica.node && !it.reachable);
    let is_lost =
        |replica: &ReplicaView| replica.state == ReplicaState::Failed || replica.is_blank || is_away(replica);
    !volume.serving && volume.replicas.iter().all(is_lost)
}

/// A path as a shell takes it.
pub fn quoted(path: &str) -> String {
    let is_plain = path.chars().all(|c| c.is_alphanumeric() || "/._-+@:,=".contains(c));
    if is_plain { path.into() } else { format!("'{}'", path.replace('\'', r"'\''")) }
}

/// " on NODE", for a directory that only this node has.
pub fn on_node(node: Option<&String>) -> String {
    node.map(|node| format!(" on {node}")).unwrap_or_default()
}

/// The settings of the first plan that a volume has lost, and does not have again.
fn lacking_plan(volume: &VolumeView) -> Option<&FormerPlan> {
    let is_back =
        |plan: &FormerPlan| volume.targets().iter().any(|target| target.plan.as_ref() == Some(&plan.name));
    match lost_backups(volume)?.former.as_ref()? {
        Former::Plan(plan) => Some(plan),
        // If the plan that is back has a new name, it is not known which one it replaces.
        Former::Plans(all) if all.iter().any(is_back) => all.iter().find(|plan| !is_back(plan)),
        _ => None,
    }
}

/// The command that gives a volume its lost backup plan back, and the volume from which it takes that plan, if any.
/// `group` has the volumes that have lost the plan together.
fn plan_again(groups: &Groups<'_>, volume: &VolumeView, group: &[&str]) -> (String, Option<String>) {
    let name = &volume.name;
    let lost = &volume.lost_protection;
    if let Some((join, replaced)) = lost.get(&Guard::Group).and_then(|plan| groups.join_command(&plan.words))
    {
        return (join, (!replaced.is_empty()).then(|| replaced.join(",")));
    }
    let Some(FormerPlan { name: plan, labels, settings }) = lacking_plan(volume) else {
        return (groups.plan_command(name, group), None);
    };
    let flags = plans::flags(settings);
    if labels.is_empty() {
        return match groups.move_command(&settings.to, name) {
            Some((command, old)) if group.len() == 1 => (command, Some(old.to_owned())),
            _ => (groups.plan_command(name, group) + &flags, None),
        };
    }
    // The plan may go on with other volumes, and must not lose those.
    let labels = groups.labels_of(plan).unwrap_or(labels);
    let text = quoted(&labels::text(labels));
    if labels.is_empty() {
        (groups.plan_command(name, group) + &flags, None)
    } else if labels.iter().all(|(key, value)| volume.labels.get(key) == Some(value)) {
        (format!("blkrepl backup plan {plan} --label {text} --to DIR{flags}"), None)
    } else {
        (format!("blkrepl volume set {name} --label {text}"), None)
    }
}

/// The `volumes` that have lost something together, if that was at one instant. Or else the volume `alone`.
fn one_group<'a>(volumes: &'a [&'a str], alone: &'a [&'a str]) -> &'a [&'a str] {
    if (1..=GROUP_MAX).contains(&volumes.len()) { volumes } else { alone }
}

fn lost(groups: &Groups<'_>, volume: &VolumeView) -> Option<Found> {
    let name = &volume.name;
    let lost = &volume.lost_protection;
    let alone = [name.as_str()];
    let group = one_group(lost_backups(volume).map_or(&[], |had| groups.without(had)), &alone);
    let (same_plan, taken_from) = plan_again(groups, volume, group);
    let command = |(guard, had): (&Guard, &Had)| match (guard, &had.former) {
        // Several plans are advised one after the other.
        (Guard::Backups | Guard::MoreBackups | Guard::Group, _) => same_plan.clone(),
        (Guard::Schedule, Some(Former::Schedule { keep, with })) => {
            let mut names = BTreeSet::from_iter(with.iter().filter(|it| groups.has(it)).map(String::as_str));
            names.insert(name);
            format!("blkrepl snapshot schedule {} --keep {keep}", Vec::from_iter(names).join(","))
        }
        (Guard::Schedule, _) => format!("blkrepl snapshot schedule {name} --keep RULES"),
        (Guard::Repair, former) => {
            let time =
                if let Some(Former::Repair(seconds)) = former { exact_span(*seconds) } else { "TIME".into() };
            format!("blkrepl volume set {name} --restore-after {time}")
        }
        (Guard::Mirror, _) => match groups.service_of(name) {
            Some(service) => format!("blkrepl mirror create NAME --service {}", service.name),
            None => format!(
                "blkrepl mirror create NAME --volumes {}",
                one_group(groups.without(had), &alone).join(",")
            ),
        },
        (Guard::Grants, _) => format!("blkrepl volume grant {name} --to HOST"),
    };
    let words = |(guard, had): (&Guard, &Had)| match guard {
        Guard::Group => format!("backups at one instant with the other volumes of plan {}", had.words),
        _ => had.words.clone(),
    };
    let all = Vec::from_iter(lost.iter().map(words)).join(", ");
    let text = format!("volume {name} has lost what protected its data: {all}");
    let commands = BTreeSet::from_iter(lost.iter().map(|one| format!("`{}`", command(one))));
    let mut advice = format!("set that up again: {}", Vec::from_iter(commands).join(", "));
    advice.extend(taken_from.map(|old| {
        format!(
            "; that takes the plan from volume {old}, so make a new plan instead if {old} still needs backups"
        )
    }));
    (!lost.is_empty()).then_some((K::ProtectionLost, text, advice))
}

/// The command that backs a volume up to a target now.
fn backup_command(name: &str, target: &TargetStatus) -> String {
    match &target.plan {
        Some(plan) => format!("blkrepl backup run {plan}"),
        None => format!("blkrepl backup {name} --to {}", quoted(&target.place)),
    }
}

fn forked(
    status: &StatusView,
    groups: &Groups<'_>,
    volume: &VolumeView,
    target: &TargetStatus,
) -> Option<Found> {
    let name = &volume.name;
    let OpenFork { own, other, other_place, whole, is_foreign, more } = target.holding.fork.as_deref()?;
    if mirror_of(status, name).is_some_and(is_standby) {
        return None;
    }
    let place = quoted(&target.place);
    let other_place = other_place.as_ref().unwrap_or(&target.place);
    let mut text = format!(
        "volume {name} does not go on from the backup {other} in {other_place}: a machine or the directory has gone \
         back in time, or another site backs up there"
    );
    if *more > 0 {
        text +=
            &format!(". It has {} branches in all, so compare them first in `blkrepl backup list`", more + 2);
    }
    let own = own.as_ref().or(mutated(Mutation::B3).then_some(other));
    let advice = match own {
        Some(own) => format!("if this volume is right, `blkrepl backup choose {place} {own}`"),
        None if target.runs.failure.is_some() => {
            "the next backup that succeeds saves this volume beside that one".into()
        }
        None => format!("`{}` saves this volume beside that backup", backup_command(name, target)),
    };
    // Only the source of a mirror restores.
    let restore = match whole {
        Some(whole) if !target.is_suspended => {
            let mut restore =
                format!("blkrepl restore --from {} --at {whole} --exactly --in-place", quoted(other_place));
            if *is_foreign {
                // Only `--as` confirms that another cluster's volumes may overwrite these.
                restore += &format!(" --volume {0} --as {0}", groups.with_foreign_fork(&target.place));
            }
            if is_lost(status, volume) {
                format!("; if that backup is right and no copy comes back, `{restore} --lost`")
            } else if volume.serving {
                format!("; if that backup is right, `{restore}`")
            } else {
                format!("; if that backup is right, have the volume served, and then type `{restore}`")
            }
        }
        _ => String::new(),
    };
    if *is_foreign {
        let text =
            format!("another cluster has backed up a volume named {name} to {}: {other}", target.place);
        let apart = "if that cluster still runs, give each cluster a directory of its own";
        return Some((K::BackupsForked, text, format!("{apart}. Or else, {advice}{restore}")));
    }
    Some((K::BackupsForked, text, advice + &restore))
}

fn rule_changed(name: &str, target: &TargetStatus) -> Option<Found> {
    let Removal { plan, former, keep, count, time } = target.holding.removal.as_deref()?;
    if target.is_suspended || plan.is_some() && *plan != target.plan {
        return None;
    }
    // After a directory has gone back in time, an unchanged rule waits, too.
    let rule = if former == "all" { "rule" } else { "changed rule" };
    let text = format!(
        "the {rule} --keep {keep} of {} removes {count} of the backups of volume {name} in {} after {}",
        plan.as_ref().map_or("a timer or script".into(), |plan| format!("plan {plan}")),
        target.place,
        when::shown(*time)
    );
    let advice = match plan {
        Some(plan) => format!(
            "`blkrepl backup plan {plan} --keep {former}` keeps them, and `blkrepl backup plan {plan} --yes` removes \
             them now"
        ),
        None => format!("the next run with --keep {former} keeps them, and one with --yes removes them now"),
    };
    Some((K::BackupRuleChanged, text, advice))
}

fn room_low(name: &str, target: &TargetStatus) -> Option<Found> {
    let needed = bytes(target.holding.lacks_room_for?);
    let text =
        format!("{} has no room for the next full backup of volume {name}, about {needed}", target.place);
    let advice =
        "increments go on as long as they fit; enlarge the storage. Removing backups frees only the \
                  files that no other backup rests on"
            .into();
    (!target.is_suspended).then_some((K::BackupRoomLow, text, advice))
}

fn damaged(name: &str, target: &TargetStatus) -> Option<Found> {
    let (damage, node) = target.damage()?;
    let on = on_node(node);
    let text = format!("backups of volume {name} in {}{on} are damaged: {damage}", target.place);
    let advice =
        format!("`blkrepl backup check {}`{on} tells what is left, and what to do", quoted(&target.place));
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
    let timer = format!(
        "check the timer that backs it up to {place}; if that timer has ended on purpose, `blkrepl backup forget \
         {name} --to {}`",
        quoted(place)
    );
    if let Some(LateTimer { interval_s, age_s }) = target.late_timer {
        let text = format!(
            "the timer that backs volume {name} up every {} has made no backup for {}; only others back up to {place}",
            span(interval_s),
            span(age_s)
        );
        return Some((K::BackupOverdue, text, timer));
    }
    let (last, interval) = runs.last.as_ref().zip(runs.interval_s)?;
    let age =
        if last.age_s == 0 { "of the future, so a clock is wrong".into() } else { span(last.age_s) + " old" };
    let text =
        format!("the last good backup of volume {name} is {age}, and one is due every {}", span(interval));
    let advice = match &target.plan {
        _ if runs.failure.is_some() => "mend the cause of the failed backup".into(),
        Some(plan) => format!("{place} may be slow or hang; `blkrepl backup run {plan}` shows that"),
        None => timer,
    };
    Some((K::BackupOverdue, text, advice))
}

fn missing(name: &str, target: &TargetStatus) -> Option<Found> {
    let runs = &target.runs;
    if runs.interval_s.is_none() || runs.last.is_some() || runs.failed.is_some() || target.is_suspended {
        return None;
    }
    let advice = if target.plan.is_some() { "the cluster makes one now" } else { "run the backup" };
    let mut text = format!("volume {name} has no whole backup in {}", target.place);
    if target.holding.count > 0 {
        text += " that it goes on from, as after a restore; `blkrepl backup list` shows the earlier ones";
    }
    Some((K::BackupMissing, text, advice.into()))
}

/// The commands that give a `plan` the `lacking` volumes of a service, and take no other volume from that plan.
fn widen_plan(
    groups: &Groups<'_>,
    plan: &str,
    target: &TargetStatus,
    service: &ServiceView,
    lacking: &str,
) -> String {
    let covered = groups.covered_by(plan);
    if !target.plan_labels.is_empty() {
        let labels = quoted(&labels::text(&target.plan_labels));
        let label = |volume| format!("`blkrepl volume set {volume} --label {labels}`");
        Vec::from_iter(lacking.split(',').map(label)).join(", ")
    } else if covered.iter().all(|volume| service.volumes.iter().any(|used| used == volume)) {
        format!("`blkrepl backup plan {plan} --service {}`", service.name)
    } else {
        format!("`blkrepl backup plan {plan} --volumes {},{lacking}`", covered.join(","))
    }
}

/// The finding about a service whose backups, schedule or mirror do not have all its volumes at one instant.
pub(super) fn of_service(status: &StatusView, groups: &Groups<'_>, service: &ServiceView) -> Option<Found> {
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
                widen_plan(groups, plan, target, service, &names),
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
    use blkrepl_cluster::fill::Fill;
    use blkrepl_cluster::state::protection::more_backups;

    use super::*;
    use crate::fixture::{cluster, mirror, protect};
    use crate::mirrors::MirrorRole;
    use crate::snapshots::PointId;

    #[test]
    fn a_plan_that_has_only_some_volumes_of_a_mirror_leaves_the_others_unprotected() {
        let mut status = cluster(2);
        protect(&mut status.volumes[0]);
        status.mirrors.push(mirror(MirrorRole::Source, Some(45)));
        status.mirrors[0].volumes.push("v01".into());
        for plan in [None, Some("db")] {
            status.volumes[0].backup.as_mut().unwrap().targets[0].plan = plan.map(Into::into);
            assert_eq!(
                of_volume(&status, &Groups::of(&status), &status.volumes[1]).first().map(|it| it.0),
                plan.map(|_| K::Unprotected)
            );
        }
    }

    #[test]
    fn the_advice_after_a_fork_says_what_a_volume_needs_that_is_not_served() {
        let mut status = super::super::samples::with(Some(K::BackupsForked));
        let advice = |status: &StatusView| {
            let volume = status.volumes.iter().find(|volume| !volume.targets().is_empty()).unwrap();
            forked(status, &Groups::of(status), volume, &volume.targets()[0]).unwrap().2
        };
        assert!(advice(&status).contains("; if that backup is right, `blkrepl restore"));
        let mut rebuilt = status.clone();
        for backup in rebuilt.volumes.iter_mut().filter_map(|volume| volume.backup.as_mut()) {
            backup.targets[0].holding.fork.iter_mut().for_each(|fork| fork.is_foreign = true);
        }
        assert!(advice(&rebuilt).ends_with("--in-place --volume v00 --as v00`"), "{}", advice(&rebuilt));
        status.volumes.iter_mut().for_each(|volume| volume.serving = false);
        assert!(advice(&status).contains("have the volume served, and then"));
        status.nodes.iter_mut().for_each(|node| node.reachable = false);
        assert!(advice(&status).ends_with("--in-place --lost`"));
    }

    #[test]
    fn the_advice_after_lost_backups_names_the_whole_group_and_a_free_plan() {
        let mut status = cluster(3);
        for volume in &mut status.volumes[..2] {
            volume.lost_protection.insert(Guard::Backups, String::from("backup plan v00").into());
        }
        let advice = |status: &StatusView| lost(&Groups::of(status), &status.volumes[0]).unwrap().2;
        assert!(advice(&status).contains("`blkrepl backup plan v00 --volumes v00,v01 --to DIR`"));
        protect(&mut status.volumes[2]);
        status.volumes[2].backup.as_mut().unwrap().targets[0].plan = Some("v00".into());
        assert!(advice(&status).contains("`blkrepl backup plan v00-new --volumes v00,v01 --to DIR`"));
        status.volumes[0].lost_protection.insert(Guard::Group, String::from("v00").into());
        assert!(advice(&status).ends_with(": `blkrepl backup plan v00 --volumes v02,v00`"));
    }

    #[test]
    fn the_advice_after_a_lost_mirror_names_the_volumes_of_that_mirror() {
        let mut status = cluster(3);
        for (volume, mirror) in status.volumes.iter_mut().zip(["a", "b", "a"]) {
            volume.lost_protection.insert(Guard::Mirror, format!("the mirror {mirror}").into());
        }
        let advice = lost(&Groups::of(&status), &status.volumes[0]).unwrap().2;
        assert!(advice.ends_with("`blkrepl mirror create NAME --volumes v00,v02`"), "{advice}");
    }

    #[test]
    fn restored_copies_of_a_group_get_one_advice_that_takes_the_plan_from_their_originals() {
        let mut status = cluster(4);
        for n in 0..2 {
            protect(&mut status.volumes[n]);
            status.volumes[n].backup.as_mut().unwrap().targets[0].plan = Some("shop".into());
            status.volumes[n].id = n.to_string();
            let copy = &mut status.volumes[n + 2];
            copy.fill = Some(Fill { original: Some(n.to_string()), ..Fill::new(PointId(1), String::new()) });
            copy.lost_protection.insert(Guard::Group, String::from("shop").into());
        }
        for copy in &status.volumes[2..] {
            let advice = lost(&Groups::of(&status), copy).unwrap().2;
            assert!(
                advice.contains("shop --volumes v02,v03`; that takes the plan from volume v00,v01"),
                "{advice}"
            );
        }
    }

    #[test]
    fn the_advice_after_a_swap_of_names_moves_the_plan() {
        let mut status = cluster(2);
        protect(&mut status.volumes[1]);
        let target = &mut status.volumes[1].backup.as_mut().unwrap().targets[0];
        target.plan = Some("v00".into());
        let settings = plans::PlanSettings { to: target.place.clone(), ..Default::default() };
        let had = Had {
            words: String::new(),
            former: Some(Former::of_plan("v00", &Default::default(), &settings)),
        };
        status.volumes[0].lost_protection.insert(Guard::Backups, had);
        let advice = lost(&Groups::of(&status), &status.volumes[0]).unwrap().2;
        assert!(
            advice.contains("`blkrepl backup plan v00 --volumes v00`; that takes the plan from volume v01")
        );
    }

    #[test]
    fn the_advice_after_a_lost_plan_with_a_label_keeps_the_label() {
        let mut status = cluster(2);
        let labels = labels::parse_new("tier=gold").unwrap();
        let former = Some(Former::of_plan("gold", &labels, &plans::PlanSettings::default()));
        status.volumes[0].lost_protection.insert(Guard::Backups, Had { words: String::new(), former });
        let advice = |status: &StatusView| lost(&Groups::of(status), &status.volumes[0]).unwrap().2;
        assert!(advice(&status).ends_with("`blkrepl volume set v00 --label tier=gold`"));
        status.volumes[0].labels = labels;
        assert!(advice(&status).ends_with("`blkrepl backup plan gold --label tier=gold --to DIR`"));

        protect(&mut status.volumes[1]);
        status.volumes[1].backup.as_mut().unwrap().targets[0].plan = Some("gold".into());
        assert!(advice(&status).ends_with("`blkrepl backup plan v00 --to DIR`"));
        let daily = labels::parse_new("tier=daily").unwrap();
        status.volumes[1].backup.as_mut().unwrap().targets[0].plan_labels = daily;
        assert!(advice(&status).ends_with("`blkrepl volume set v00 --label tier=daily`"));
    }

    #[test]
    fn the_advice_after_two_lost_plans_has_the_settings_of_the_one_that_is_not_back() {
        let mut status = cluster(1);
        let labels = labels::parse_new("tier=gold").unwrap();
        let settings = plans::PlanSettings { keep: "4x1w".parse().ok(), ..Default::default() };
        let plans = ["gold", "offsite"].map(|name| FormerPlan::new(name, &labels, &settings));
        let more = more_backups(plans.into()).unwrap();
        protect(&mut status.volumes[0]);
        status.volumes[0].lost_protection.insert(Guard::MoreBackups, more);
        status.volumes[0].labels = labels;
        for (back, lacking) in [("gold", "offsite"), ("offsite", "gold")] {
            status.volumes[0].backup.as_mut().unwrap().targets[0].plan = Some(back.into());
            let advice = lost(&Groups::of(&status), &status.volumes[0]).unwrap().2;
            let command = format!("`blkrepl backup plan {lacking} --label tier=gold --to DIR --keep 4x1w`");
            assert!(advice.ends_with(&command), "{advice}");
        }
    }

    #[test]
    fn the_advice_after_lost_protection_has_the_former_settings() {
        let mut status = cluster(2);
        let settings = plans::PlanSettings { at_s: 7200, keep: "7x1d".parse().ok(), ..Default::default() };
        let all = [
            (Guard::Backups, Former::of_plan("v00", &Default::default(), &settings)),
            (
                Guard::Schedule,
                Former::Schedule { keep: "3x1h".into(), with: vec!["gone".into(), "v01".into()] },
            ),
            (Guard::Repair, Former::Repair(1800)),
        ];
        status.volumes[0].lost_protection =
            all.map(|(guard, former)| (guard, Had { words: String::new(), former: Some(former) })).into();
        assert_eq!(
            lost(&Groups::of(&status), &status.volumes[0]).unwrap().2,
            "set that up again: `blkrepl backup plan v00 --to DIR --at 02:00 --keep 7x1d`, `blkrepl snapshot schedule \
             v00,v01 --keep 3x1h`, `blkrepl volume set v00 --restore-after 30min`"
        );
    }
}
