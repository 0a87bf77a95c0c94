//! A volume's backups, as the status shows them.

mod series;

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_cluster::Retention;
use blkrepl_cluster::mirrors::Role;
use blkrepl_cluster::state::ancestry::MirrorPart;
pub use blkrepl_cluster::state::ancestry::{Deed, Fork, Latest, Restored};
use blkrepl_cluster::state::backups::Target;
pub use blkrepl_cluster::state::backups::{Holding, Look, OpenFork, Removal, TIMES_MAX, place_of};
use blkrepl_cluster::state::labels::Labels;
use blkrepl_cluster::state::plans::BackupPlan;
pub use blkrepl_cluster::state::protection::{Former, FormerPlan, Guard, Guards, Had};
use blkrepl_cluster::{ClusterState, Level, VolumeRecord};
use serde::{Deserialize, Serialize};

use crate::protection::is_in_future;
use crate::snapshots::PointId;
use crate::time::span;

/// The backup of a plan may be late by at least so many seconds, which a change of node can take.
const LATENESS_MIN: u64 = 60;

/// What the cluster knows about the backups of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupStatus {
    /// The newest backup of all targets, and the trouble of any.
    #[serde(flatten)]
    pub runs: BackupRuns,
    /// Each directory that has backups of the volume, or is to get some. Empty from a node of an earlier release.
    #[serde(default)]
    pub targets: Vec<TargetStatus>,
}

/// How the last backups have gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupRuns {
    /// The newest backup that is whole.
    pub last: Option<DatedBackup>,
    /// The last run, if it has failed.
    pub failed: Option<DatedBackup>,
    /// Why it has failed.
    pub failure: Option<String>,
    /// The seconds from one backup to the next, if a plan or a timer makes them.
    pub interval_s: Option<u64>,
    /// The next backup should have ended by now.
    pub is_overdue: bool,
}

/// The backups of a volume in one directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TargetStatus {
    /// The path of the directory.
    pub place: String,
    /// The plan that backs up there.
    pub plan: Option<String>,
    /// The labels by which that plan chooses its volumes; absent if it names them.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub plan_labels: Labels,
    /// No backup is expected now: the volume is unfinished, or this site is not the source of its mirror.
    pub is_suspended: bool,
    /// How the last backups have gone.
    #[serde(flatten)]
    pub runs: BackupRuns,
    /// A timer whose backup is overdue, although a plan or another timer still backs up there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late_timer: Option<LateTimer>,
    /// What the directory holds.
    #[serde(flatten)]
    pub holding: Holding,
    /// The nodes that have found backups at this path.
    pub seen_by: Vec<String>,
    /// The directory that each node has last found at this path; absent if all nodes have found the same one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub by_node: BTreeMap<String, Look>,
}

/// A timer that has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LateTimer {
    /// Its interval, in seconds.
    pub interval_s: u64,
    /// The seconds since its last backup.
    pub age_s: u64,
}

/// One run of a backup, and its age.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DatedBackup {
    /// Where it was written.
    pub place: String,
    /// The instant that it holds, or at which it has failed, in seconds since 1970.
    pub time: u64,
    /// The seconds since then.
    pub age_s: u64,
}

/// Which backups of one directory a volume goes on from, as far as the cluster knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AncestryView {
    /// The id of the volume.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The id of the cluster.
    pub site: String,
    /// The last backups that were made of it in its present lineage, oldest first.
    pub made: Vec<PointId>,
    /// The finished restore that no backup has followed.
    pub restored: Option<Restored>,
    /// The name of the snapshot before the volume's last finished restore in place. Each later backup records it.
    #[serde(default)]
    pub last_restore: Option<String>,
    /// The id of its last rollback. Each later backup records it.
    #[serde(default)]
    pub last_rollback: Option<PointId>,
    /// It was restored since this site has last become the source of its mirror.
    #[serde(default)]
    pub has_restored_as_source: bool,
    /// The ids of the volumes of this cluster that have had its name, and backups.
    pub predecessors: Vec<String>,
    /// Its part in its mirror, or else in the last one that it had.
    pub mirror: Option<MirrorTerm>,
    /// The era of the mirror's last takeover. The volume may lack what the backups of earlier eras hold.
    pub takeover_era: Option<u64>,
    /// The id of the mirror's other cluster, if that has told it.
    pub far_site: Option<String>,
    /// The last backups that the volume of that cluster goes on from.
    pub far: Latest,
    /// No backup is expected now: the volume is unfinished, or this site is not the source of its mirror.
    pub is_suspended: bool,
    /// Every release that may share the directory reads owners and branches.
    pub may_record: bool,
    /// How often the directory's manifest had been changed, by the newest of its copies that the cluster has seen.
    #[serde(default)]
    pub serial: Option<u64>,
    /// The mount points below which it has had backups in any directory.
    #[serde(default)]
    pub mounts: BTreeSet<String>,
}

/// One period in which a site is the source of a mirrored volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MirrorTerm {
    /// The mirror's id and the volume's key, which are the same at both sites.
    pub volume: String,
    /// Rises with each switch and each takeover.
    pub era: u64,
}

impl AncestryView {
    /// What the cluster state says of a volume and the directory with this id.
    pub fn of(state: &ClusterState, volume: &VolumeRecord, directory: &str) -> Self {
        let ancestry = state.ancestry.get(&volume.id);
        let fill = volume.fill.as_ref().filter(|fill| fill.is_finished);
        let is_filled = |restored: &&Restored| fill.is_some_and(|fill| fill.source == restored.source);
        let mirror = state.mirror_of(volume.id).map(|(_, mirror)| mirror);
        let part = mirror.and_then(|mirror| MirrorPart::all(mirror).find(|(id, _)| *id == volume.id));
        let part = part.map(|(_, part)| part).or_else(|| ancestry?.former_part.clone());
        let far = mirror.and_then(|mirror| mirror.roster.far.as_ref());
        let sightings = state.sightings(volume.id).filter(|it| it.directory == directory);
        Self {
            id: volume.id.to_string(),
            name: volume.name.clone(),
            site: state.cluster.map(|id| id.to_string()).unwrap_or_default(),
            made: ancestry.map(|it| it.made(directory, volume.lineage).to_vec()).unwrap_or_default(),
            restored: ancestry
                .and_then(|it| it.restored(directory, volume.lineage))
                .filter(is_filled)
                .cloned(),
            last_restore: fill.and_then(|fill| fill.before.clone()),
            last_rollback: ancestry.and_then(|it| it.last_rollback),
            has_restored_as_source: ancestry.is_some_and(|it| it.has_restored_as_source),
            predecessors: state.protection.predecessors(&volume.name).map(|id| id.to_string()).collect(),
            mirror: part.as_ref().map(|part| MirrorTerm { volume: part.volume.clone(), era: part.era }),
            takeover_era: part.as_ref().and_then(|part| part.takeover_era),
            far: part.as_ref().map(|part| part.far.clone()).unwrap_or_default(),
            far_site: part.and_then(|part| part.far_site),
            is_suspended: is_suspended(state, volume),
            may_record: state.level >= Level::BRANCHES && far.is_none_or(|far| far.site.is_some()),
            serial: sightings.filter_map(|it| it.serial).max(),
            mounts: state.sightings(volume.id).filter_map(|it| it.mount).collect(),
        }
    }
}

/// True while no backup of a volume can be made, and none is expected.
pub fn is_suspended(state: &ClusterState, volume: &VolumeRecord) -> bool {
    volume.unfinished().is_some() || is_left_to_source(state, volume)
}

fn is_left_to_source(state: &ClusterState, volume: &VolumeRecord) -> bool {
    state.mirror_of(volume.id).is_some_and(|(_, mirror)| mirror.role != Role::Source)
}

/// The directories of a plan, each with the volumes that this site backs up there. A standby leaves its mirrored
/// volumes to the source, and goes on with the others. A directory without others keeps its volumes, and waits.
pub fn groups_here<'s>(
    state: &'s ClusterState,
    plan: &BackupPlan,
) -> BTreeMap<String, Vec<&'s VolumeRecord>> {
    let mut groups = state.planned_groups(plan);
    for volumes in groups.values_mut() {
        if !plan.labels.is_empty() && volumes.len() > 1 {
            // `restore --as` takes the volumes in the order of their backup, and an operator knows that of the service.
            let mut lists = state.services.by_name.values().map(|service| &service.spec.volumes);
            if let Some(list) = lists.find(|list| list.iter().any(|used| used.name == volumes[0].name)) {
                volumes.sort_by_key(|volume| list.iter().position(|used| used.name == volume.name));
            }
        }
        if !volumes.iter().all(|volume| is_left_to_source(state, volume)) {
            volumes.retain(|volume| !is_left_to_source(state, volume));
        }
    }
    groups
}

impl BackupStatus {
    /// The status of a volume's backups; `None` if none is on record or planned. `now` is in seconds since 1970.
    pub fn of(state: &ClusterState, volume: &VolumeRecord, now: u64) -> Option<Self> {
        let plans = state.plans.by_name.iter();
        let plans =
            BTreeMap::from_iter(plans.filter_map(|plan| Some((state.planned_place(plan.1, volume)?, plan))));
        let mut all =
            state.backups.get(&volume.id).map(|record| record.targets().into_owned()).unwrap_or_default();
        series::pass_on(&mut all, &plans.keys().collect());
        for (place, (_, plan)) in &plans {
            let target = all.entry(place.clone()).or_default();
            target.interval_s = Some(plan.settings.interval());
            target.failed = plan.trouble.clone().or(target.failed.take());
        }
        let status = |(place, target): (String, Target)| {
            let seen_by =
                target.seen_by.iter().filter_map(|id| Some(state.nodes.get(id)?.name.clone())).collect();
            let plan = plans.get(&place).map(|(name, _)| (*name).clone());
            let named = |(id, look): (_, &Look)| Some((state.nodes.get(id)?.name.clone(), look.clone()));
            let mut by_node = BTreeMap::from_iter(target.looks.iter().filter_map(named));
            // The nodes of a plan share one directory.
            if plan.is_some()
                || by_node.values().all(|look| target.holding.directory.as_ref() == Some(&look.directory))
            {
                by_node.clear();
            }
            TargetStatus {
                plan_labels: plans.get(&place).map(|(_, plan)| plan.labels.clone()).unwrap_or_default(),
                seen_by,
                by_node,
                ..TargetStatus::of(place, plan, target, is_suspended(state, volume), now)
            }
        };
        (!all.is_empty()).then(|| Self::sum(all.into_iter().map(status).collect()))
    }

    /// The status of a volume with these targets.
    pub fn sum(targets: Vec<TargetStatus>) -> Self {
        let all = || targets.iter().map(|target| &target.runs);
        let failed = all().max_by_key(|runs| runs.failed.as_ref().map(|run| run.time));
        let runs = BackupRuns {
            last: all().filter_map(|runs| runs.last.clone()).max_by_key(|run| run.time),
            failed: failed.and_then(|runs| runs.failed.clone()),
            failure: failed.and_then(|runs| runs.failure.clone()),
            interval_s: all().filter_map(|runs| runs.interval_s).min(),
            is_overdue: all().any(|runs| runs.is_overdue),
        };
        Self { runs, targets }
    }

    /// One line, such as "last backup: 3 h 5 min ago, to /mnt/backup".
    pub fn line(&self) -> String {
        let told = |run: &DatedBackup| format!("{} ago, to {}", span(run.age_s), run.place);
        let mut line =
            format!("last backup: {}", self.runs.last.as_ref().map_or_else(|| "none".into(), told));
        if self.runs.is_overdue {
            line += "; the next is overdue";
        }
        if let Some(failed) = &self.runs.failed {
            line += &format!("; an attempt failed {} ago", span(failed.age_s));
        }
        if self.targets.iter().any(|target| target.holding.fork.is_some()) {
            line += "; the backups have forked";
        }
        if self.is_damaged() {
            line += "; backups are damaged";
        }
        line
    }

    /// The same for a table, such as "3 h 5 min ago".
    pub fn cell(&self) -> String {
        match &self.runs.last {
            _ if self.runs.failed.is_some() => "failed".into(),
            _ if self.is_damaged() => "damaged".into(),
            Some(last) => format!("{} ago", span(last.age_s)),
            None => "none yet".into(),
        }
    }

    fn is_damaged(&self) -> bool {
        self.targets.iter().any(|target| target.damage().is_some())
    }
}

impl TargetStatus {
    /// The status of one target on record, at the time `now`.
    pub fn of(place: String, plan: Option<String>, target: Target, is_suspended: bool, now: u64) -> Self {
        let timers = Vec::from_iter(target.expected_timers());
        let Target { mut holding, failed, interval_s, .. } = target;
        // The first run after the grace removes these backups. If that run does not come, the rule is no longer in use.
        holding.removal.take_if(|removal| {
            let period = removal.keep.parse().map_or(0, |keep: Retention| keep.interval());
            removal.time.saturating_add(interval_s.unwrap_or(period).saturating_mul(2)) <= now
        });
        let dated = |time| DatedBackup { place: place.clone(), time, age_s: now.saturating_sub(time) };
        let last = holding.times.last().copied();
        let failed = if is_suspended { None } else { failed };
        // A backup takes time, and timers are not exact, so it may be late by half the interval.
        let is_late = |(last, interval): (u64, u64)| {
            let lateness = (interval / 2).max(if plan.is_some() { LATENESS_MIN } else { 0 });
            now > last.saturating_add(interval).saturating_add(lateness) || is_in_future(last, now)
        };
        let is_overdue = !is_suspended && last.zip(interval_s).is_some_and(is_late);
        let late = timers.into_iter().find(|(interval_s, last)| is_late((*last, *interval_s)));
        let late_timer = match late {
            Some((interval_s, last)) if !is_suspended && !is_overdue => {
                Some(LateTimer { interval_s, age_s: now.saturating_sub(last) })
            }
            _ => None,
        };
        let runs = BackupRuns {
            last: last.map(dated),
            failed: failed.as_ref().map(|failed| dated(failed.time)),
            failure: failed.map(|failed| failed.why),
            interval_s,
            is_overdue: is_overdue || late_timer.is_some(),
        };
        Self {
            place,
            plan,
            plan_labels: Labels::new(),
            is_suspended,
            runs,
            late_timer,
            holding,
            seen_by: Vec::new(),
            by_node: BTreeMap::new(),
        }
    }

    /// A node that has the directory, if some nodes have another one at its path.
    pub fn only_on(&self) -> Option<&String> {
        let has_it = |(_, look): &(_, &Look)| self.holding.directory.as_ref() == Some(&look.directory);
        self.by_node.iter().find(has_it).map(|(node, _)| node)
    }

    /// What is damaged at this path, and the node whose own directory that is.
    pub fn damage(&self) -> Option<(&String, Option<&String>)> {
        let own = self.holding.damage.as_ref().map(|damage| (damage, self.only_on()));
        own.or_else(|| self.by_node.iter().find_map(|(node, look)| Some((look.damage.as_ref()?, Some(node)))))
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::state::backups::Timer;

    use super::*;
    use crate::fixture::backup;

    #[test]
    fn a_backup_may_be_late_by_half_its_interval() {
        let told = |status: BackupStatus| format!("{} | {}", status.cell(), status.line());
        assert_eq!(
            told(backup(129_600, None)),
            "36 h 0 min ago | last backup: 36 h 0 min ago, to /mnt/backup"
        );
        assert!(told(backup(129_601, None)).ends_with("; the next is overdue"));
        assert_eq!(
            told(backup(50, Some("full"))),
            "failed | last backup: 50 s ago, to /mnt/backup; an attempt failed 0 s ago"
        );
    }

    #[test]
    fn a_weekly_timer_is_overdue_beside_a_daily_one() {
        let late_at = |now| {
            let holding = Holding { times: vec![now], ..Holding::default() };
            let timers = [(700, Timer { last: 1000, has_taken_turns: true })].into();
            let target = Target { holding, interval_s: Some(100), timers, ..Target::default() };
            let status = TargetStatus::of("/mnt".into(), None, target, false, now);
            (status.runs.is_overdue, status.late_timer)
        };
        assert_eq!(late_at(2050), (false, None));
        assert_eq!(late_at(2051), (true, Some(LateTimer { interval_s: 700, age_s: 1051 })));
    }

    #[test]
    fn a_backup_of_the_future_is_overdue_and_none_is_at_a_standby() {
        let is_overdue = |time, interval, is_suspended| {
            let holding = Holding { times: vec![time], ..Holding::default() };
            let target = Target { holding, interval_s: Some(interval), ..Target::default() };
            TargetStatus::of("/mnt".into(), None, target, is_suspended, 1000).runs.is_overdue
        };
        assert!(
            is_overdue(u64::MAX, u64::MAX, false) && is_overdue(0, 60, false) && !is_overdue(0, 60, true)
        );
    }
}
