//! What the cluster knows of each volume's backups. The directories have the truth; the record serves to show it, to
//! warn, and to tell when a plan is due.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_snapshots::PointId;
use serde::{Deserialize, Serialize};

use super::ClusterState;
use super::ancestry::Deed;
use super::protection::Guards;
use crate::level::Level;

/// The most targets on record for one volume. Beyond that, the least used one is forgotten.
pub const TARGETS_MAX: usize = 16;
/// So many of the newest backups in a target have their times on record.
pub const TIMES_MAX: usize = 12;
/// The most timers on record for one target.
const TIMERS_MAX: usize = 8;
/// The longest path of a target on record, in bytes.
const PLACE_BYTES_MAX: usize = 1000;

/// What is known of the backups of one volume. Read it through [`Self::targets`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    /// Below [`Level::PLANS`]: the last backup that has succeeded.
    pub last: Option<BackupRun>,
    /// Below that level: the last backup and the reason, if it has failed.
    pub failed: Option<(BackupRun, String)>,
    /// Below that level: the seconds from one backup to the next, if a backup has named them.
    pub interval_s: Option<u64>,
    /// From that level on: a record for each directory, by its path.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub by_place: BTreeMap<String, Target>,
}

/// One run of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRun {
    /// The instant that it holds or was to hold, in seconds since 1970.
    pub time: u64,
    /// Where it was written.
    pub place: String,
}

/// What is known of the backups of one volume in one directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// What the directory held when a command last looked.
    pub holding: Holding,
    /// The last run, if it has failed.
    pub failed: Option<Failure>,
    /// The seconds from one backup to the next, if a timer has named them.
    pub interval_s: Option<u64>,
    /// The timers that have backed up there, by their intervals, from [`Level::BRANCHES`] on.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub timers: BTreeMap<u64, Timer>,
    /// The nodes that have found backups at this path.
    pub seen_by: BTreeSet<NodeId>,
    /// What each node has last found at this path, from [`Level::BRANCHES`] on. Without a plan, each node may have a
    /// directory of its own there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub looks: BTreeMap<NodeId, Look>,
}

/// What is known of one timer of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timer {
    /// The time of its last backup, or else of its first run, in seconds since 1970.
    pub last: u64,
    /// It has taken turns with another timer or a plan, so it is expected to go on. A timer that only precedes another
    /// one was changed by an operator.
    pub has_taken_turns: bool,
}

/// The directory that one node has found at a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Look {
    /// The id in the directory's manifest.
    pub directory: String,
    /// What is damaged or gone.
    pub damage: Option<String>,
}

/// A run that has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// When, in seconds since 1970.
    pub time: u64,
    /// The reason.
    pub why: String,
    /// The run before it has failed, too.
    pub is_repeated: bool,
}

/// What a directory holds of one volume. Times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Holding {
    /// The times of the newest whole backups that the volume goes on from, in the order in which they were made.
    pub times: Vec<u64>,
    /// The number of whole backups.
    pub count: usize,
    /// The time of the oldest one.
    pub oldest: Option<u64>,
    /// Since this time, each file of the newest backup was read and had its hash.
    pub proven: Option<u64>,
    /// What is damaged or gone.
    pub damage: Option<String>,
    /// The directory has lost all its earlier backups, and was not checked since.
    pub has_vanished: bool,
    /// The id in the directory's manifest; `None` until a command has looked.
    pub directory: Option<String>,
    /// The mount point below which the directory lies.
    pub mount: Option<String>,
    /// The directory is on a disk of the machine that has looked.
    pub is_local: bool,
    /// How often the manifest had been changed. A directory whose count falls has gone back in time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serial: Option<u64>,
    /// The volume's backups have several branches, and no operator has chosen one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fork: Option<Box<OpenFork>>,
    /// A changed rule is about to remove backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removal: Option<Box<Removal>>,
    /// The directory has no room for the next full image, which takes about so many bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lacks_room_for: Option<u64>,
}

/// Which directory was at a path when a command last looked. It outlasts the plan of that directory, so that a later
/// plan notices an older copy of the directory, or a missing mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    /// The path.
    pub place: String,
    /// The id in the directory's manifest.
    pub directory: String,
    /// How often the manifest had been changed.
    pub serial: Option<u64>,
    /// The mount point below which the directory lay.
    pub mount: Option<String>,
}

/// Two branches of a volume's backups, each by the file of its newest backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OpenFork {
    /// The branch of this site's volume; `null` until that has a backup.
    pub own: Option<String>,
    /// The other branch.
    pub other: String,
    /// The directory of the other branch, if that is another directory of the same plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_place: Option<String>,
    /// The newest whole backup of the other branch; `null` if all are damaged.
    pub whole: Option<String>,
    /// The other branch is of another cluster's volume, which has only the same name.
    #[serde(default)]
    pub is_foreign: bool,
    /// The number of further open branches.
    #[serde(default)]
    pub more: usize,
}

/// What a changed rule removes when its grace ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Removal {
    /// The plan whose rule it is; `null` for a timer or a command.
    pub plan: Option<String>,
    /// The former rule, as `--keep` takes it.
    pub former: String,
    /// The new rule.
    pub keep: String,
    /// The number of backups that only the former rule keeps.
    pub count: usize,
    /// When the grace ends, in seconds since 1970.
    pub time: u64,
}

impl Holding {
    /// Drops what the cluster state cannot have below [`Level::BRANCHES`].
    pub fn fit_to(&mut self, level: Level) {
        if level < Level::BRANCHES {
            self.serial = None;
            self.fork = None;
            self.removal = None;
            self.lacks_room_for = None;
        }
    }

    /// True if this is an earlier state of the directory that `other` tells of.
    #[must_use]
    pub fn is_behind(&self, other: &Self) -> bool {
        self.directory == other.directory && self.serial.zip(other.serial).is_some_and(|(own, its)| own < its)
    }
}

/// A change of the record of backups. Repeating it changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum BackupOp {
    /// A backup has ended; with a `failure`, it has failed. Without `interval_s`, the known interval stays.
    Record { volume: VolumeId, run: BackupRun, failure: Option<String>, interval_s: Option<u64> },
    /// The volume is no longer backed up.
    Forget { volume: VolumeId },
    /// The volume is no longer backed up to this directory. If a plan does that, only the timers beside it have ended.
    ForgetPlace { volume: VolumeId, place: String },
    /// The requesting node has found this in a directory.
    Found { place: String, holdings: Vec<(VolumeId, Holding)> },
    /// These volumes were backed up to the directory with this id, or restored from there. Each is to have the guards.
    Did { directory: String, deeds: Vec<(VolumeId, Deed, Guards)> },
    /// A backup of a volume with this name was restored under another name. The volume that takes the name is to have
    /// the guards, unless the name is in use or the cluster knows what it had.
    Vacant { name: String, guards: Guards },
    /// A rollback of the volume with this id has begun, so earlier backups may hold what an operator has rejected.
    RolledBack { volume: VolumeId, id: PointId },
}

impl BackupOp {
    pub(crate) fn level(&self) -> Level {
        match self {
            Self::Record { .. } | Self::Forget { .. } => Level::SNAPSHOTS,
            Self::ForgetPlace { .. } | Self::Found { .. } => Level::PLANS,
            Self::Did { .. } | Self::Vacant { .. } | Self::RolledBack { .. } => Level::BRANCHES,
        }
    }
}

/// A path as the record has it.
#[must_use]
pub fn place_of(path: &str) -> String {
    let path = path[..path.floor_char_boundary(PLACE_BYTES_MAX)].replace(char::is_control, " ");
    let parts = std::path::Path::new(&path).components();
    if path.starts_with('/') { std::path::PathBuf::from_iter(parts).display().to_string() } else { path }
}

impl BackupRecord {
    /// The record of each directory, by its path, at any feature level.
    #[must_use]
    pub fn targets(&self) -> Cow<'_, BTreeMap<String, Target>> {
        let mut all = Cow::Borrowed(&self.by_place);
        let mut interval_s = self.interval_s;
        let runs = self.last.iter().map(|run| (run, None));
        for (run, why) in runs.chain(self.failed.iter().map(|(run, why)| (run, Some(why.clone())))) {
            all.to_mut().entry(place_of(&run.place)).or_default().note(run.time, why, interval_s.take());
        }
        all
    }
}

impl ClusterState {
    /// What is known of a volume's present targets, and of those that its plans have left.
    pub fn sightings(&self, volume: VolumeId) -> impl Iterator<Item = Sighting> {
        let present = self.backups.get(&volume).into_iter().flat_map(|record| &record.by_place);
        let left = self.ancestry.get(&volume).into_iter().flat_map(|ancestry| &ancestry.left);
        present.filter_map(|(place, target)| target.sighting(place)).chain(left.cloned())
    }
}

impl Target {
    /// `None` until a command has looked.
    pub(crate) fn sighting(&self, place: &str) -> Option<Sighting> {
        let Holding { directory, serial, mount, .. } = &self.holding;
        Some(Sighting {
            place: place.into(),
            directory: directory.clone()?,
            serial: *serial,
            mount: mount.clone(),
        })
    }

    /// Records that a `node` has found the present holding. That holds for all nodes that share its directory.
    pub(crate) fn note_look(&mut self, node: NodeId) {
        let Some(directory) = self.holding.directory.clone() else { return };
        let look = Look { directory, damage: self.holding.damage.clone() };
        let former = self.looks.remove(&node).map(|former| former.directory);
        // It is not known which directory those nodes have now that have shared the former one.
        self.looks.retain(|_, other| {
            other.directory == look.directory || Some(&other.directory) != former.as_ref()
        });
        for other in self.looks.values_mut().filter(|other| other.directory == look.directory) {
            other.damage.clone_from(&look.damage);
        }
        self.looks.insert(node, look);
    }

    /// Records the run of a timer with this interval, and returns the interval that is due from now on. A slower timer
    /// that takes turns with a faster one must not hide that the faster one has died.
    pub(crate) fn note_timer(&mut self, interval_s: u64, time: u64, has_failed: bool, has_plan: bool) -> u64 {
        let known = self.timers.remove(&interval_s);
        let has_taken_turns = known.is_some_and(|own| {
            own.has_taken_turns || has_plan || self.timers.values().any(|other| other.last > own.last)
        });
        let last = match known {
            Some(known) if has_failed => known.last,
            _ => time,
        };
        if self.timers.len() >= TIMERS_MAX
            && let Some((oldest, _)) = self.timers.iter().min_by_key(|(_, timer)| timer.last)
        {
            self.timers.remove(&oldest.clone());
        }
        self.timers.insert(interval_s, Timer { last, has_taken_turns });
        self.expected_timers().map(|(interval_s, _)| interval_s).fold(interval_s, u64::min)
    }

    /// The interval and the last backup of each timer that has taken turns.
    pub fn expected_timers(&self) -> impl Iterator<Item = (u64, u64)> {
        let expected = self.timers.iter().filter(|(_, timer)| timer.has_taken_turns);
        expected.map(|(interval_s, timer)| (*interval_s, timer.last))
    }

    /// Records the end of a run.
    pub(crate) fn note(&mut self, time: u64, failure: Option<String>, interval_s: Option<u64>) {
        let Holding { times, count, oldest, .. } = &mut self.holding;
        if failure.is_none() && !times.contains(&time) {
            times.push(time);
            times.drain(..times.len().saturating_sub(TIMES_MAX));
            *count = count.saturating_add(1);
            *oldest = oldest.or(Some(time));
        }
        let is_repeated = self.failed.as_ref().is_some_and(|last| last.is_repeated || last.time != time);
        self.failed = failure.map(|why| Failure { time, why, is_repeated });
        self.interval_s = interval_s.or(self.interval_s);
    }

    /// True if all that is known is one failed command, as after a typing error.
    pub(crate) fn is_slip(&self) -> bool {
        self.failed.as_ref().is_some_and(|failed| !failed.is_repeated)
            && (self.interval_s, &self.holding) == (None, &Holding::default())
    }
}
