//! What is left of a service or a volume after each of three disasters: a node dies, the data is ruined, the site is
//! lost. `why`, the page and the live view show it. Pure.

use std::cmp::Reverse;

use blkrepl_cluster::mirrors::ComparisonState;
use serde::Serialize;

use crate::backups::{Guard, TargetStatus};
use crate::groups::Groups;
use crate::health::{Severity, is_lost, is_standby, listed, mirror_of, on_node, quoted};
use crate::mirrors::MirrorRole;
use crate::protection::{DatedPoint, is_in_future};
use crate::services::ServiceView;
use crate::table::table;
use crate::time::span;
use crate::verify::date;
use crate::{StatusView, VolumeView, when, word};

/// The answers for one service, or one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Recovery {
    /// `service` or `volume`.
    pub kind: &'static str,
    /// Its name.
    pub name: String,
    /// The volumes that it needs.
    pub volumes: Vec<String>,
    /// No plan or timer backs up all of them, and this site is no standby.
    pub is_unprotected: bool,
    /// What if any one node dies.
    pub node_dies: Answer,
    /// What if the data is ruined on all replicas, as by a dropped table.
    pub data_ruined: Answer,
    /// What if all nodes are lost.
    pub site_lost: Answer,
    /// The newest points of each kind that have all its volumes, newest first.
    pub points: Vec<RestorePoint>,
    /// The command that gives it a plan.
    #[serde(skip)]
    plan_command: String,
}

/// What one disaster leaves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Answer {
    /// `good`; `warn` if the service stops, or the point is older than it should be; `bad` if nothing is left.
    pub level: Severity,
    /// A few words for a table.
    pub cell: String,
    /// A sentence.
    pub text: String,
    /// The newest point to return to.
    pub point: Option<RestorePoint>,
}

/// A state of all volumes at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RestorePoint {
    /// What keeps it.
    pub kind: Keeper,
    /// The name of the snapshot or mirror, or the directory of the backup.
    pub name: String,
    /// The instant, in seconds since 1970.
    pub time: u64,
    /// The seconds since then.
    pub age_s: u64,
    /// The seconds since it was last read and found right; `null` if that is not known.
    pub proven_age_s: Option<u64>,
    /// It is not on a disk of this cluster's machines.
    pub is_elsewhere: bool,
    /// There should be a newer one by now.
    pub is_overdue: bool,
    /// The command that returns to it.
    pub command: String,
    /// The node on which to type the command, if other nodes have another directory at that path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// What keeps a restore point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the names say it")]
pub enum Keeper {
    Snapshot,
    Backup,
    Mirror,
}

impl Recovery {
    /// The answers for each service with volumes, and then for each other volume.
    pub fn all(status: &StatusView) -> Vec<Self> {
        let groups = Groups::of(status);
        let mut all =
            Vec::from_iter(status.services.iter().filter_map(|it| Self::with_service(status, &groups, it)));
        let others = status
            .volumes
            .iter()
            .filter(|volume| groups.service_of(&volume.name).is_none() && volume.life.retired.is_none());
        all.extend(others.map(|volume| Self::of(status, &groups, "volume", &volume.name, &[volume])));
        all
    }

    /// `None` if there is no such service, or it has no volume.
    pub fn of_service(status: &StatusView, name: &str) -> Option<Self> {
        let service = status.services.iter().find(|service| service.name == name)?;
        Self::with_service(status, &Groups::of(status), service)
    }

    /// The answers for a volume, or for its service, because one volume alone may be of no use.
    pub fn of_volume(status: &StatusView, name: &str) -> Option<Self> {
        let volume = status.volume(name).filter(|volume| volume.life.retired.is_none())?;
        let groups = Groups::of(status);
        match groups.service_of(name) {
            Some(service) => Self::with_service(status, &groups, service),
            None => Some(Self::of(status, &groups, "volume", name, &[volume])),
        }
    }

    fn with_service(status: &StatusView, groups: &Groups<'_>, service: &ServiceView) -> Option<Self> {
        let volumes = service.volumes.iter().map(|name| status.volume(name)).collect::<Option<Vec<_>>>()?;
        (!volumes.is_empty()).then(|| Self::of(status, groups, "service", &service.name, &volumes))
    }

    fn of(
        status: &StatusView,
        groups: &Groups<'_>,
        kind: &'static str,
        name: &str,
        volumes: &[&VolumeView],
    ) -> Self {
        let mut points = snapshots(volumes);
        if kind == "service" {
            for RestorePoint { command, .. } in points.iter_mut() {
                *command =
                    format!("blkrepl service stop {name} && {command} && blkrepl service start {name}");
            }
        }
        let lost = if volumes.iter().any(|volume| needs_backup(status, volume)) { " --lost" } else { "" };
        let standby = mirror_of(status, &volumes[0].name).filter(|mirror| is_standby(mirror));
        let restore = |place: &str, time| {
            let names = match kind {
                "service" => Vec::from_iter(volumes.iter().map(|it| &*it.name)).join(","),
                _ => groups.backed_up_with(volumes[0], place, time),
            };
            let command = restore_command(place, &names, time);
            // Only the source of a mirror overwrites its volumes.
            if standby.is_some() {
                return format!("{command} --exactly --as {}", groups.names_of_copies(&names));
            }
            command + " --exactly --in-place" + lost
        };
        points.extend(volumes[0].targets().iter().flat_map(|target| backups(volumes, target, restore)));
        points.extend(mirrored(status, volumes));
        points.sort_by_key(|point| Reverse(point.time));
        let ruined = points.iter().find(|point| point.kind != Keeper::Mirror);
        let mut data_ruined = Answer::of(ruined, "no known snapshot or backup has all its data");
        let is_in_place = standby.is_none() && ruined.is_some_and(|point| point.kind == Keeper::Backup);
        if is_in_place && lost.is_empty() && volumes.iter().any(|volume| !volume.serving) {
            data_ruined.text += "; have it served first";
        }
        let mut unfinished =
            volumes.iter().filter_map(|volume| volume.fill.as_ref().filter(|fill| !fill.is_finished));
        if let Some(before) = unfinished.find_map(|fill| fill.before.as_ref()) {
            data_ruined.text +=
                &format!("; the snapshot {before} may have what the unfinished restore overwrites");
        }
        data_ruined.text.extend(volumes.iter().find_map(|volume| other_branch(volume)));
        if ruined.is_none()
            && let Some(had) = volumes.iter().find_map(|volume| volume.lost_protection.get(&Guard::Backups))
        {
            data_ruined.text += &format!("; older backups may be left of {}", had.words);
        }
        let far = points.iter().find(|point| point.is_elsewhere).cloned().map(|point| match point.kind {
            Keeper::Backup => {
                RestorePoint { command: format!("blkrepl restore --from {}", quoted(&point.name)), ..point }
            }
            _ => point,
        });
        let near = points.iter().find(|point| point.kind == Keeper::Backup);
        let why =
            near.map(|near| format!("{} is on a disk of a node, and no other copy is known", near.name));
        let mut site_lost =
            Answer::of(far.as_ref(), why.as_deref().unwrap_or("no mirror or backup has all its data"));
        if far.is_some_and(|point| point.kind == Keeper::Backup) {
            site_lost.text += ", if that storage outlives the site";
        }
        if let Some(mirror) = standby {
            let text = format!("the source of mirror {} has the data", mirror.name);
            site_lost = Answer { level: Severity::Good, cell: "the source has it".into(), text, point: None };
        }
        Self {
            kind,
            name: name.into(),
            volumes: volumes.iter().map(|volume| volume.name.clone()).collect(),
            is_unprotected: standby.is_none() && !volumes.iter().all(|volume| volume.has_regular_backups()),
            node_dies: node_dies(status, (kind == "service").then_some(name), volumes),
            data_ruined,
            site_lost,
            points,
            plan_command: groups.plan_command(&volumes[0].name, &[&volumes[0].name]),
        }
    }

    /// The three answers, and the restore points.
    pub fn text(&self) -> String {
        let mut text = format!("What is left of {} {}:\n", self.kind, self.name);
        let questions = ["a node dies", "the data is ruined", "the site is lost"];
        for (question, answer) in questions.iter().zip([&self.node_dies, &self.data_ruined, &self.site_lost])
        {
            text += &format!("  if {question}: {}\n", answer.text);
            text.extend(answer.point.iter().map(|point| format!("      {}\n", point.command)));
        }
        if self.is_unprotected {
            text += &format!("  It is unprotected: `{}` backs it up.\n", self.plan_command);
        }
        if !self.points.is_empty() {
            let row = |it: &RestorePoint| {
                vec![when::shown(it.time), span(it.age_s), word(it.kind), it.name.clone()]
            };
            text += "\nThe newest restore points; `blkrepl snapshot list` and `blkrepl backup list DIR` have all:\n";
            text += &table(&["TIME", "AGE", "KIND", "WHERE"], &Vec::from_iter(self.points.iter().map(row)));
        }
        text
    }
}

/// True if no replica of the volume runs, and the cluster could restore it in place.
fn needs_backup(status: &StatusView, volume: &VolumeView) -> bool {
    status.feature_level >= blkrepl_cluster::Level::BRANCHES.into()
        && status.leader.is_some()
        && is_lost(status, volume)
        && mirror_of(status, &volume.name).is_none_or(|mirror| mirror.role == MirrorRole::Source)
}

/// How a volume of which no copy is left gets its data back; `None` if a replica runs, or nothing can be committed.
pub fn way_back(status: &StatusView, groups: &Groups<'_>, volume: &VolumeView) -> Option<String> {
    if !needs_backup(status, volume) {
        return None;
    }
    let command = |target: &TargetStatus| {
        let last = target.runs.last.as_ref()?;
        let names = groups.backed_up_with(volume, &last.place, last.time);
        let command = restore_command(&last.place, &names, last.time);
        Some(format!("`{command} --in-place --lost`{}", on_node(target.only_on())))
    };
    let mut targets = Vec::from_iter(volume.targets().iter().filter(|target| target.runs.last.is_some()));
    targets.sort_by_key(|target| Reverse(target.runs.last.as_ref().map(|run| run.time)));
    // The newest backup may have died with the replicas.
    let other =
        targets.iter().skip(1).min_by_key(|target| target.holding.is_local).and_then(|it| command(it));
    let other = other.map(|other| format!("; if that directory is lost too, {other}")).unwrap_or_default();
    let newest = targets.first()?;
    let far = newer_at_far_site(status, volume, newest.runs.last.as_ref()?.time);
    let far = far.map(|far| format!("{far}. Or else ")).unwrap_or_default();
    let fork = other_branch(volume).unwrap_or_default();
    Some(format!("if no copy comes back, {far}{}{other}{fork}", command(newest)?))
}

/// A warning beside the advice to restore, which knows only the volume's own branch.
fn other_branch(volume: &VolumeView) -> Option<String> {
    volume.targets().iter().find_map(|target| {
        let fork = target.holding.fork.as_ref()?;
        let place = fork.other_place.as_ref().unwrap_or(&target.place);
        Some(format!(
            "; THE BACKUPS HAVE FORKED, so {} in {place} may have the right data instead",
            fork.other
        ))
    })
}

/// Says how to use the far site's copy of a volume, if that is newer than a backup of this `time`.
pub fn newer_at_far_site(status: &StatusView, volume: &VolumeView, time: u64) -> Option<String> {
    let point = mirrored(status, &[volume]).filter(|point| point.is_elsewhere && point.time > time)?;
    Some(format!("the far site has newer data, of {} ago: type `{}` there", span(point.age_s), point.command))
}

/// The answers of several as a table.
pub fn list(all: &[Recovery]) -> String {
    let row = |one: &Recovery| {
        let mut row = vec![one.name.clone(), one.kind.into()];
        row.push(if one.is_unprotected { "unprotected" } else { "yes" }.into());
        row.extend([&one.node_dies, &one.data_ruined, &one.site_lost].map(|answer| answer.cell.clone()));
        row
    };
    let heads = ["NAME", "KIND", "PROTECTED", "A NODE DIES", "THE DATA IS RUINED", "THE SITE IS LOST"];
    table(&heads, &Vec::from_iter(all.iter().map(row)))
}

impl Answer {
    fn of(point: Option<&RestorePoint>, why_none: &str) -> Self {
        let Some(point) = point else {
            let text = format!("nothing, because {why_none}");
            return Self { level: Severity::Bad, cell: "all is lost".into(), text, point: None };
        };
        let proven = match point.proven_age_s {
            Some(age) if age > point.age_s => format!("its base proven {} ago", span(age)),
            Some(age) => format!("proven {} ago", span(age)),
            None => "not proven".into(),
        };
        let name = &point.name;
        let age = span(point.age_s);
        let what = match point.kind {
            Keeper::Snapshot => format!("the snapshot {name}"),
            Keeper::Backup => format!("the backup in {name}{}", on_node(point.node.as_ref())),
            Keeper::Mirror => format!("at the far site, the recovery point of mirror {name}"),
        };
        Self {
            level: if point.is_overdue { Severity::Warn } else { Severity::Good },
            cell: format!("{} {age} old, {proven}", word(point.kind)),
            text: format!("{what} of {} ({age} old, {proven})", when::shown(point.time)),
            point: Some(point.clone()),
        }
    }
}

fn node_dies(status: &StatusView, service: Option<&str>, volumes: &[&VolumeView]) -> Answer {
    let answer = |level, cell: &str, text: String| Answer { level, cell: cell.into(), text, point: None };
    let losses = status.health.as_ref().and_then(|health| health.if_it_dies.as_ref());
    let Some(losses) = losses.filter(|all| !all.is_empty() && volumes.iter().all(|volume| volume.serving))
    else {
        return answer(Severity::Warn, "not known", "not known, because it is not served now".into());
    };
    if let Some(volume) = volumes.iter().find(|it| it.in_sync.len() == 1) {
        let only = &volume.in_sync[0];
        return answer(
            Severity::Bad,
            &format!("lost with {only}"),
            format!("only {only} has the newest data of {}", volume.name),
        );
    }
    if let Some(volume) = volumes.iter().find(|volume| volume.has_bad_blocks()) {
        let text = format!("not all data, because {} has bad blocks; see `blkrepl health`", volume.name);
        return answer(Severity::Bad, "bad blocks", text);
    }
    let fatal = losses.iter().filter(|(_, loss)| {
        loss.quorum
            || service.is_some_and(|name| loss.services.contains_key(name))
            || volumes.iter().any(|volume| loss.volumes.binary_search(&volume.name).is_ok())
    });
    match &Vec::from_iter(fatal.map(|(node, _)| node.as_str()))[..] {
        [] => answer(Severity::Good, "goes on", "all data, and it goes on by itself".into()),
        nodes => {
            answer(Severity::Warn, "may stop", format!("all data, but it needs {} to go on", listed(nodes)))
        }
    }
}

fn snapshots(volumes: &[&VolumeView]) -> Vec<RestorePoint> {
    fn recent(volume: &VolumeView) -> &[DatedPoint] {
        volume.snapshots.as_ref().and_then(|all| all.points.as_ref()).map_or(&[], |points| &points.recent)
    }
    let is_common =
        |point: &&DatedPoint| volumes.iter().all(|it| recent(it).iter().any(|its| its.id == point.id));
    // A verification reads the snapshot space, too.
    let verified =
        volumes.iter().map(|it| it.verify?.last.filter(|last| !last.found.remains()).map(|last| last.time));
    let verified = verified.min().flatten();
    let names = Vec::from_iter(volumes.iter().map(|it| &*it.name)).join(",");
    let point = |&DatedPoint { ref name, time, age_s, .. }: &DatedPoint| RestorePoint {
        kind: Keeper::Snapshot,
        name: name.clone(),
        time,
        age_s,
        proven_age_s: verified.and_then(|verified| Some(age_s.saturating_sub(verified.checked_sub(time)?))),
        is_elsewhere: false,
        is_overdue: volumes[0].schedule.as_ref().is_some_and(|schedule| schedule.is_overdue),
        command: format!("blkrepl snapshot rollback {names}@{name}"),
        node: None,
    };
    recent(volumes[0]).iter().rev().filter(is_common).map(point).collect()
}

/// `restore` gives the command for a place and a time.
fn backups(
    volumes: &[&VolumeView],
    target: &TargetStatus,
    restore: impl Fn(&str, u64) -> String,
) -> Vec<RestorePoint> {
    let all = volumes.iter().map(|volume| volume.targets().iter().find(|its| its.place == target.place));
    let (Some(all), Some(last)) = (all.collect::<Option<Vec<_>>>(), &target.runs.last) else {
        return Vec::new();
    };
    let now = last.time.saturating_add(last.age_s);
    let proven = all.iter().map(|its| its.holding.proven).min().flatten();
    let is_common =
        |time: &u64| all.iter().all(|its| its.holding.times.contains(time)) && !is_in_future(*time, now);
    let point = |time| RestorePoint {
        kind: Keeper::Backup,
        name: target.place.clone(),
        time,
        age_s: now.saturating_sub(time),
        proven_age_s: if time == last.time && target.runs.failed.is_none() {
            proven.map(|proven| now.saturating_sub(proven))
        } else {
            None
        },
        is_elsewhere: !target.holding.is_local,
        is_overdue: target.runs.is_overdue || target.runs.failed.is_some(),
        command: restore(&target.place, time),
        node: target.only_on().cloned(),
    };
    target.holding.times.iter().copied().filter(is_common).map(point).collect()
}

fn restore_command(place: &str, names: &str, time: u64) -> String {
    format!("blkrepl restore --from {} --volume {names} --at {}", quoted(place), date(time))
}

fn mirrored(status: &StatusView, volumes: &[&VolumeView]) -> Option<RestorePoint> {
    let mirror = mirror_of(status, &volumes[0].name)?;
    let has_all =
        mirror.change.is_none() && volumes.iter().all(|volume| mirror.volumes.contains(&volume.name));
    let point = mirror.recovery.as_ref().filter(|point| has_all && !point.is_given_up)?;
    let compared = mirror
        .comparison
        .as_ref()
        .filter(|it| it.state == ComparisonState::Finished && it.differing_bytes == 0);
    Some(RestorePoint {
        kind: Keeper::Mirror,
        name: mirror.name.clone(),
        time: point.time,
        age_s: point.age_s,
        proven_age_s: compared.map(|it| point.time.saturating_add(point.age_s).saturating_sub(it.updated)),
        is_elsewhere: !is_standby(mirror),
        is_overdue: point.age_s > mirror.alert_after_s,
        command: format!("blkrepl mirror takeover {} --force", mirror.name),
        node: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, mirror, protect};
    use crate::health::{FindingKind, samples};

    fn cells(status: &StatusView) -> String {
        let one = Recovery::of_volume(status, "v00").unwrap();
        format!(
            "{} | {} | {} | {}",
            one.is_unprotected, one.node_dies.cell, one.data_ruined.cell, one.site_lost.cell
        )
    }

    #[test]
    fn a_restore_is_advised_as_it_can_succeed() {
        let mut status = samples::with(None);
        protect(&mut status.volumes[0]);
        status.volumes[0].snapshots = None;
        let ruined = |status: &StatusView| Recovery::of_volume(status, "v00").unwrap().data_ruined;
        assert!(!ruined(&status).text.contains("served"));
        status.volumes[0].serving = false;
        assert!(ruined(&status).text.ends_with("have it served first"));
        status.mirrors.push(mirror(MirrorRole::Standby, Some(45)));
        assert!(ruined(&status).point.unwrap().command.ends_with("--exactly --as v00-restored"));
        status.volumes.push(VolumeView { name: "v00-restored".into(), ..cluster(1).volumes.remove(0) });
        assert!(ruined(&status).point.unwrap().command.ends_with("--exactly --as v00-restored-2"));
    }

    #[test]
    fn the_advice_to_restore_names_the_other_branch_of_a_fork() {
        let mut status = samples::with(Some(FindingKind::BackupsForked));
        let other = "FORKED, so v00@a.qcow2 in /mnt/backup may have the right data";
        let text = Recovery::of_volume(&status, "v00").unwrap().data_ruined.text;
        assert!(text.contains(other), "{text}");
        status.feature_level = blkrepl_cluster::Level::NEWEST.into();
        status.volumes[0].serving = false;
        status.nodes.iter_mut().for_each(|node| node.reachable = false);
        let text = way_back(&status, &Groups::of(&status), &status.volumes[0]).unwrap();
        assert!(text.contains(other), "{text}");
    }

    #[test]
    fn a_backup_in_the_own_directory_of_a_node_is_named_with_that_node() {
        let mut status = samples::with(None);
        protect(&mut status.volumes[0]);
        status.volumes[0].snapshots = None;
        let target = &mut status.volumes[0].backup.as_mut().unwrap().targets[0];
        target.holding.directory = Some("two".into());
        for (node, directory) in [("n1", "one"), ("n2", "two")] {
            target
                .by_node
                .insert(node.into(), crate::backups::Look { directory: directory.into(), damage: None });
        }
        let text = Recovery::of_volume(&status, "v00").unwrap().data_ruined.text;
        assert!(text.starts_with("the backup in /mnt/backup on n2 of"), "{text}");
    }

    #[test]
    fn each_disaster_gets_the_newest_point_that_survives_it() {
        let mut status = samples::with(None);
        assert_eq!(cells(&status), "true | goes on | all is lost | all is lost");
        assert!(cells(&samples::with(Some(FindingKind::NoTakeover))).contains("may stop"));
        assert!(cells(&samples::with(Some(FindingKind::Degraded))).contains("lost with n1"));
        assert!(cells(&samples::with(Some(FindingKind::BadBlocks))).contains("bad blocks"));
        status.mirrors.push(mirror(MirrorRole::Source, Some(45)));
        assert_eq!(cells(&status), "true | goes on | all is lost | mirror 45 s old, not proven");
        status.mirrors.clear();
        protect(&mut status.volumes[0]);
        let backup = "backup 3 h 5 min old, proven 3 h 5 min ago";
        assert_eq!(cells(&status), format!("false | goes on | snapshot 5 min old, not proven | {backup}"));
        status.volumes[0].snapshots = None;
        status.volumes[0].backup.as_mut().unwrap().targets[0].holding.is_local = true;
        assert_eq!(cells(&status), format!("false | goes on | {backup} | all is lost"));
    }

    #[test]
    fn the_volumes_of_one_plan_are_restored_together() {
        let mut status = cluster(2);
        status.volumes.iter_mut().for_each(protect);
        let command =
            |status: &StatusView| Recovery::of_volume(status, "v01").unwrap().points.pop().unwrap().command;
        for volume in &mut status.volumes {
            volume.snapshots = None;
            volume.backup.as_mut().unwrap().targets[0].plan = Some("both".into());
        }
        assert!(command(&status).contains(" --volume v00,v01 "), "{}", command(&status));
        status.volumes[0].backup.as_mut().unwrap().targets[0].place = "/other".into();
        assert!(command(&status).contains(" --volume v01 "));
    }

    #[test]
    fn a_point_counts_for_a_service_only_if_it_has_all_volumes_at_one_instant() {
        let mut status = StatusView { volumes: cluster(2).volumes, ..samples::with(None) };
        status.services[0].volumes = vec!["v00".into(), "v01".into()];
        status.mirrors.push(mirror(MirrorRole::Source, Some(45)));
        status.volumes.iter_mut().for_each(protect);
        let kinds = |status: &StatusView| {
            Vec::from_iter(Recovery::all(status)[0].points.iter().map(|point| point.kind))
        };
        assert_eq!(kinds(&status), [Keeper::Snapshot, Keeper::Snapshot, Keeper::Backup]);
        let other = &mut status.volumes[1];
        other.backup.as_mut().unwrap().targets[0].holding.times[0] += 1;
        other.snapshots.as_mut().unwrap().points.as_mut().unwrap().recent[1].id = None;
        assert_eq!(kinds(&status), [Keeper::Snapshot]);
    }
}
